//! Policies, roles and resource policies in the system group.

use forebay_dynamodb::auth::{
    AccessAnswer, AccessCommand, AccessKey, Entry, Grants, Resource, Rights, Secret,
};

use super::*;
use crate::cluster::security::access;
use crate::cluster::security::keys::AccessKeys;

const DENY: &str = r#"{"Statement":{"Effect":"Deny","Action":"*","Resource":"*"}}"#;

fn key(name: &str, mut seed: u64) -> AccessKey {
    AccessKey::generate(name.to_owned(), Rights::default(), 0, || random::next(&mut seed) as u8)
}

fn put_role(id: &str, principal: &str) -> AccessCommand {
    let trust = format!(
        r#"{{"Statement":{{"Effect":"Allow","Action":"sts:*","Principal":{{"AWS":"{principal}"}}}}}}"#
    );
    AccessCommand::PutRole {
        id: id.to_owned(),
        name: "r".to_owned(),
        trust: Some(trust),
        session_seconds_max: None,
    }
}

impl World {
    /// Runs a command as the shard does: again once its writes are chosen, which must then change nothing.
    fn access(&mut self, command: AccessCommand) -> Result<Option<AccessAnswer>, String> {
        access::settle(&mut self.state, self.now);
        access::run(&mut self.state, command.clone(), self.now).map_err(|it| it.message)?;
        self.turn();
        self.lead_anew();
        let answer = access::run(&mut self.state, command, self.now).unwrap();
        assert!(!self.state.context.has_writes());
        Ok(answer)
    }
}

#[test]
fn keys_move_to_their_own_items_even_if_the_leader_changes_midway() {
    let mut world = World::new();
    let keys = Vec::from_iter((0..3).map(|it| key(&it.to_string(), it)));
    let SystemState { credentials, context, .. } = &mut world.state;
    let old_item = AccessKeys { keys, ..AccessKeys::default() };
    credentials.store_keys_item(context, old_item, world.now).unwrap();
    let put = || AccessCommand::PutPolicy { name: "p".to_owned(), text: DENY.to_owned() };
    world.turn();
    world.lead_anew();
    access::settle(&mut world.state, world.now);
    world.state.context.writes.truncate(1);
    world.turn();
    world.lead_anew();
    assert!(!world.state.credentials.has_access_list());
    world.access(put()).unwrap();
    assert!(world.state.credentials.has_access_list());
    assert_eq!(world.state.credentials.keys(), [&key("0", 0), &key("1", 1), &key("2", 2)]);
    (3..10_000).for_each(|it| world.create_key(key(&it.to_string(), it), world.now).unwrap());
}

#[test]
fn policies_stay_while_they_are_attached_and_principals_bind_to_ids() {
    let mut world = World::new();
    let grants = Grants { policies: vec!["p".to_owned()], ..Grants::default() };
    let create = || AccessCommand::CreateKey(key("a", 1), grants.clone());
    assert!(world.access(create()).unwrap_err().contains("no policy has the name p"));
    assert!(
        world
            .access(put_role("ONE", "arn:aws:iam::000000000000:user/a"))
            .unwrap_err()
            .contains("user/a does not exist")
    );
    world.access(AccessCommand::PutPolicy { name: "p".to_owned(), text: DENY.to_owned() }).unwrap();
    world.access(create()).unwrap();
    assert!(
        world
            .access(AccessCommand::Delete("policy/p".to_owned()))
            .unwrap_err()
            .contains("the key a has")
    );
    for id in ["ONE", "TWO"] {
        world.access(put_role(id, "arn:aws:iam::000000000000:user/a")).unwrap();
    }
    let Some(Entry::Role(role, _)) = world.state.credentials.access().get("role/r") else {
        panic!()
    };
    assert_eq!((&*role.id, &role.trust.principals["user/a"]), ("ONE", &key("a", 1).info.id));
    let listed =
        format!("{:?}", serde_json::to_string(&world.access(AccessCommand::List(0)).unwrap()));
    assert!(listed.contains(&key("a", 1).info.id) && !listed.contains(key("a", 1).secret.expose()));
}

#[test]
fn the_session_key_rotates_daily_keeps_its_predecessor_and_is_never_restored() {
    let mut world = World::new();
    let offer = |world: &mut World, byte: u8, hours: u64| {
        world.now = world.now + hours * 3600 * Nanos::PER_SECOND;
        world.access(AccessCommand::OfferSessionKey(Secret::generate(|| byte))).unwrap();
        world
            .state
            .credentials
            .access()
            .get(Entry::SESSION_KEYS)
            .map_or(Vec::new(), |it| it.secrets().to_vec())
    };
    assert_eq!(offer(&mut world, 0, 0), [], "no role exists");
    world.access(put_role("ONE", "*")).unwrap();
    for (byte, hours, kept) in [(1, 0, &[1][..]), (2, 23, &[1]), (3, 2, &[3, 1]), (4, 25, &[4, 3])]
    {
        assert_eq!(
            offer(&mut world, byte, hours),
            Vec::from_iter(kept.iter().map(|it| Secret::generate(|| *it)))
        );
    }
    let keys = world.state.credentials.access().get(Entry::SESSION_KEYS).unwrap().clone();
    assert!(World::new().access(AccessCommand::Restore(keys)).is_err());
}

#[test]
fn a_resource_policy_awaits_its_table_for_a_minute_and_no_namesake_inherits_it() {
    let mut world = World::new();
    let resource = |table: &str| Resource { table: table.to_owned(), is_stream: false };
    let put = |table, is_new| {
        let text = DENY.replace("{\"Effect", "{\"Principal\":\"*\",\"Effect");
        AccessCommand::PutResourcePolicy { resource: resource(table), text, expected: None, is_new }
    };
    let guarded = |world: &mut World| {
        access::settle(&mut world.state, world.now);
        Vec::from_iter(world.state.credentials.access().entries("table/").map(Entry::name))
    };
    assert_eq!(world.access(put("made", false)), Ok(Some(AccessAnswer::NoTable)));
    for it in ["made", "never"] {
        world.access(put(it, true)).unwrap();
    }
    let mut rival = put("made", true);
    if let AccessCommand::PutResourcePolicy { text, .. } = &mut rival {
        *text = text.replace("Deny", "Allow");
    }
    assert_eq!(
        world.access(rival),
        Ok(Some(AccessAnswer::TableExists)),
        "a concurrent CreateTable"
    );
    let Ok(Some(AccessAnswer::ResourcePolicy(Some((_, revision))))) =
        world.access(put("made", true))
    else {
        panic!("a repetition finds the policy");
    };
    let now_millis = world.state.context.unix_millis(world.now);
    let may_create = |revision, later_millis: u64| {
        access::may_create(&world.state, "made", revision, now_millis + later_millis)
    };
    assert!(may_create(Some(revision), 0));
    assert!(!may_create(None, 0) && !may_create(Some(revision + 1), 0), "another creator");
    assert!(may_create(None, 60_000) && !may_create(Some(revision), 60_000), "it has expired");
    let id = world.create("made", 1);
    (0..20).for_each(|_| world.turn());
    assert_eq!(guarded(&mut world), ["table/made", "table/never"]);
    world.now = world.now + 61 * Nanos::PER_SECOND;
    assert_eq!(guarded(&mut world), ["table/made"]);
    let mut namesake = world.state.catalog.remove(id).unwrap();
    namesake.record.id = TableId(id.0 + 1);
    world.state.catalog.insert(namesake);
    assert!(guarded(&mut world).is_empty());

    world.access(put("late", true)).unwrap();
    world.now = world.now + 60 * Nanos::PER_SECOND;
    let id = world.create("late", 1);
    assert_eq!(guarded(&mut world), ["table/late"], "its table may have begun in time");
    (0..20).for_each(|_| world.turn());
    let mut late = world.state.catalog.remove(id).unwrap();
    late.record.created_unix_millis = world.state.context.unix_millis(world.now);
    world.state.catalog.insert(late);
    assert!(guarded(&mut world).is_empty(), "the policy had expired");
}

#[test]
fn the_list_has_the_tags_of_all_tables_while_a_policy_exists() {
    let mut world = World::new();
    let listed = |world: &mut World| {
        access::settle(&mut world.state, world.now);
        world.turn();
        access::settle(&mut world.state, world.now);
        assert!(!world.state.context.has_writes());
        Vec::from_iter(world.state.credentials.access().entries(Entry::TAGS).map(|it| match it {
            Entry::Tags(it) => (it.id, it.tags.len()),
            other => panic!("{other:?}"),
        }))
    };
    let [a, b, c] = ["aaa", "bbb", "ccc"].map(|it| world.create(it, 1));
    world.settle();
    assert_eq!(listed(&mut world), []);
    world.access(AccessCommand::PutPolicy { name: "p".to_owned(), text: DENY.to_owned() }).unwrap();
    assert_eq!(listed(&mut world), [(a.0, 0), (b.0, 0), (c.0, 0)]);
    world.state.catalog.get_mut(b).unwrap().settings.tags.insert("k".to_owned(), "v".to_owned());
    world.state.catalog.retire(a);
    let mut namesake = world.state.catalog.remove(c).unwrap();
    namesake.record.id = TableId(c.0 + 1);
    world.state.catalog.insert(namesake);
    assert_eq!(listed(&mut world), [(b.0, 1), (c.0 + 1, 0)]);
    access::run(&mut world.state, AccessCommand::Delete("policy/p".to_owned()), world.now).unwrap();
    assert_eq!(listed(&mut world), []);
}
