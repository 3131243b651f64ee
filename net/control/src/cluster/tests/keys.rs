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
    let mut world = World::new(ClusterVersion::NEWEST);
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
fn a_key_is_rejected_before_the_upgrade_under_a_taken_name_and_beyond_the_items_size() {
    let error = |world: &mut World, key| {
        world.create_key(key, NOW).err().map_or(String::new(), |it| it.message)
    };
    assert!(error(&mut World::new(ClusterVersion(7)), key("a", 1)).contains("finish-upgrade"));
    let mut world = World::new(ClusterVersion(16));
    assert!(error(&mut world, key("a b", 1)).contains("name has 1 to 64"));
    (0..15).for_each(|n| assert_eq!(error(&mut world, key(&n.to_string(), n)), ""));
    assert!(error(&mut world, key("0", 77)).contains("a key named 0 exists"));
    assert!(error(&mut world, key("last", 77)).contains("400 KB"));
    assert_eq!(world.state.credentials.access_keys().keys.len(), 15);
}

#[test]
fn the_state_machine_requires_the_versions_that_admin_operations_declare() {
    use crate::admin::{AdminCommand, KeyCommand};
    let (mut world, node_id) = (World::new(ClusterVersion::FIRST), [1; 16]);
    let check = |command: AdminCommand, error: String| {
        assert!(error.contains(&format!("version {} (", command.operation().since)), "{error}");
    };
    let error = world.create_key(key("a", 1), NOW).unwrap_err();
    check(AdminCommand::Keys(KeyCommand::Create(Box::new(key("a", 1)))), error.message);
    let error = world.drain(&node_id, false).unwrap_err();
    check(AdminCommand::Drain { node_id, cancel: false }, error);
    let error = world.maintain(&node_id, NOW, NOW).unwrap_err();
    check(AdminCommand::Maintenance { node_id, seconds: 0 }, error);
}
