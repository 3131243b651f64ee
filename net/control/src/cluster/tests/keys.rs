//! Access keys in the system group.

use forebay_dynamodb::auth::{AccessKey, Rights};

use super::*;

const NOW: Nanos = Nanos(5 * Nanos::PER_SECOND);

impl World {
    pub(super) fn create_key(&mut self, key: AccessKey, now: Nanos) -> Result<(), Rejected> {
        self.state.credentials.create_key(&mut self.state.context, &self.state.archiving, key, now)
    }
}

fn key(name: &str, mut seed: u64) -> AccessKey {
    let rights = Rights { read: vec!["x".repeat(255); 100], ..Rights::default() };
    AccessKey::generate(name.to_owned(), rights, 0, || random::next(&mut seed) as u8)
}

#[test]
fn keys_survive_a_leader_change_and_every_change_has_a_higher_revision() {
    let mut world = World::new();
    let mut revision = 0;
    let mut stored = |world: &mut World| {
        assert_eq!(world.state.context.writes.len(), 1, "a repeated request writes nothing");
        world.turn();
        world.lead_anew();
        let stored = &world.state.credentials;
        assert!(std::mem::replace(&mut revision, stored.revision()) < stored.revision());
        Vec::from_iter(stored.keys().into_iter().cloned())
    };
    (0..2).for_each(|_| world.create_key(key("a", 1), NOW).unwrap());
    assert_eq!(stored(&mut world), [key("a", 1)]);
    (0..2).for_each(|_| world.create_key(key("b", 2), NOW).unwrap());
    assert_eq!(stored(&mut world), [key("a", 1), key("b", 2)]);
    (0..2).for_each(|_| {
        world
            .state
            .credentials
            .revoke_key(&mut world.state.context, &key("a", 1).info.id, Nanos(0))
            .unwrap()
    });
    assert_eq!(stored(&mut world), [key("b", 2)]);
}

#[test]
fn a_key_with_an_invalid_or_taken_name_is_rejected() {
    let error = |world: &mut World, key| {
        world.create_key(key, NOW).err().map_or(String::new(), |it| it.message)
    };
    let mut world = World::new();
    assert!(error(&mut world, key("a b", 1)).contains("name has 1 to 64"));
    (0..15).for_each(|n| assert_eq!(error(&mut world, key(&n.to_string(), n)), ""));
    assert!(error(&mut world, key("0", 77)).contains("a key named 0 exists"));
    assert_eq!(world.state.credentials.keys().len(), 15);
}
