//! The activation of cluster keys, wrapped secrets, and the drives' state.

use forebay_core::keyring::{KeyId, Keyring};
use forebay_dynamodb::auth::{AccessKey, Rights};

use super::*;
use crate::cluster::archive::protocol::ArchiverReport;
use crate::cluster::regions::pairings::{Pairing, RegionCommand, RegionTls};
use crate::cluster::security::encryption::NodeEncryption;

/// A node with one key for each of these digits.
fn node(digits: &str) -> NodeEncryption {
    let text: String = digits.chars().map(|it| it.to_string().repeat(64) + "\n").collect();
    NodeEncryption {
        keys: Keyring::parse(&text, || [0; 32]).unwrap_or_default(),
        drives_encrypted: false,
    }
}

fn id(digit: &str) -> Option<KeyId> {
    node(digit).keys.ids().pop()
}

fn key(mut seed: u64) -> AccessKey {
    AccessKey::generate(seed.to_string(), Rights::default(), 0, || random::next(&mut seed) as u8)
}

impl World {
    /// The first of these nodes becomes the leader, and all of them report. Returns the active key.
    fn restart_with(&mut self, nodes: &[NodeEncryption]) -> Option<KeyId> {
        self.turn();
        self.state = begin(2);
        self.state.credentials.node = nodes[0].clone();
        self.load();
        self.report_keys(nodes)
    }

    /// The first nodes report these files. Returns the active key.
    fn report_keys(&mut self, nodes: &[NodeEncryption]) -> Option<KeyId> {
        for (place, node) in (0..).zip(nodes) {
            let report = ArchiverReport {
                node_id: [place; 16],
                encryption: node.report(),
                ..Default::default()
            };
            self.state.note_archiver(report, self.now).unwrap();
        }
        self.state.credentials.encryption_state().key
    }

    fn stores_text(&mut self, text: &str) -> bool {
        self.turn();
        self.items.values().any(|item| String::from_utf8_lossy(item).contains(text))
    }
}

#[test]
fn a_key_becomes_active_once_all_nodes_have_it_and_then_wraps_every_secret() {
    let mut world = World::new();
    let (authority, certificate) = Default::default();
    let tls =
        Some(RegionTls { authority, certificate, key: "PRIVATE".into(), ends_unix_seconds: None });
    let pairing = Pairing { tls, ..Pairing::default() };
    for command in
        [RegionCommand::Name("eu".into()), RegionCommand::Add("us".into(), pairing.clone())]
    {
        let SystemState { credentials, context, archiving, catalog, .. } = &mut world.state;
        assert!(credentials.change_pairings(context, archiving, catalog, command).is_ok());
    }
    world.create_key(key(1), world.now).unwrap();
    for files in [&["1", "1"][..], &["1", "1", ""], &["", "1", "1"], &["1", "1", "2"]] {
        assert_eq!(world.restart_with(&Vec::from_iter(files.iter().copied().map(node))), None);
        let rejected = world.create_key(key(2), world.now).unwrap_err();
        assert!(rejected.is_temporary && rejected.message.ends_with("try again"));
    }
    assert!(world.stores_text(key(1).secret.expose()) && world.stores_text("PRIVATE"));

    for (files, active) in
        [(["1"; 3], "1"), (["12", "12", "1"], "1"), (["12"; 3], "2"), (["2"; 3], "2")]
    {
        assert_eq!(world.restart_with(&files.map(node)), id(active));
        world.create_key(key(2), world.now).unwrap();
        assert_eq!(world.state.credentials.keys(), [&key(1), &key(2)]);
        assert_eq!(world.state.credentials.pairings().peers["us"], pairing);
        for secret in [key(1).secret.expose(), key(2).secret.expose(), "PRIVATE"] {
            assert!(!world.stores_text(secret));
        }
    }
    assert!(world.stores_text(r#""cluster_key":["#) && world.stores_text(r#""secret":"wrapped:"#));
}

#[test]
fn a_key_becomes_active_while_one_node_stays_silent_but_not_while_two_do_or_one_disagrees() {
    for (files, active) in [(&["1", "1"][..], id("1")), (&["1"], None), (&["1", "1", ""], None)] {
        let mut world = World::new();
        let nodes = Vec::from_iter(files.iter().copied().map(node));
        world.restart_with(&nodes);
        for second in 1..30 {
            world.now = world.now + Nanos::PER_SECOND;
            assert_eq!(world.report_keys(&nodes), active.filter(|_| second >= 10), "{files:?}");
        }
    }
}

#[test]
fn a_second_silent_node_does_not_restart_the_wait_for_the_first() {
    let (mut world, nodes) = (World::new(), [node("1"), node("1")]);
    world.restart_with(&nodes[..1]);
    world.now = world.now + 10 * Nanos::PER_SECOND;
    assert_eq!(world.report_keys(&nodes[..1]), None);
    assert_eq!(world.report_keys(&nodes), id("1"));
}

#[test]
fn the_wait_for_one_silent_node_does_not_count_for_another() {
    let mut world = World::new();
    world.restart_with(&[node("1"), node("2")]);
    // Node 2 has been silent all along, and returns just as node 1 falls silent.
    for _ in 0..30 {
        world.now = world.now + Nanos::PER_SECOND;
        world.report_keys(&[node("1"), node("2")]);
    }
    world.now = world.now + 600 * Nanos::PER_SECOND;
    for place in [2, 0] {
        let (node_id, encryption) = ([place; 16], node("1").report());
        let report = ArchiverReport { node_id, encryption, ..Default::default() };
        world.state.note_archiver(report, world.now).unwrap();
    }
    assert_eq!(world.state.credentials.encryption_state().key, None);
}

#[test]
fn a_leader_without_the_key_loses_no_secret_and_stores_none_unwrapped() {
    let mut world = World::new();
    world.restart_with(&["1"; 3].map(node));
    (1..=3).for_each(|seed| world.create_key(key(seed), world.now).unwrap());
    for (file, revoked) in [("", 1), ("2", 2)] {
        assert_eq!(world.restart_with(&[file; 3].map(node)), id("1"));
        assert!(
            world
                .state
                .credentials
                .encryption_state()
                .problem
                .unwrap()
                .contains("lacks the cluster key")
        );
        assert!(world.create_key(key(4), world.now).is_err());
        world
            .state
            .credentials
            .revoke_key(&mut world.state.context, &key(revoked).info.id, world.now)
            .unwrap();
    }
    world.restart_with(&[node("1")]);
    assert_eq!(world.state.credentials.keys(), [&key(3)]);

    // The key is lost for good.
    world.restart_with(&["2"; 3].map(node));
    world
        .state
        .credentials
        .revoke_key(&mut world.state.context, &key(3).info.id, world.now)
        .unwrap();
    world.state.credentials.settle_encryption(
        &mut world.state.context,
        &world.state.archiving,
        world.now,
    );
    assert_eq!(world.state.credentials.encryption_state().key, id("2"));
}

#[test]
fn a_file_without_the_active_key_gets_no_key_activated_until_the_archive_stops() {
    let mut world = World::new();
    super::archive::start(&mut world, "/a", 35).unwrap();
    for (file, active) in [("1", "1"), ("12", "2"), ("1", "2"), ("3", "2")] {
        assert_eq!(world.restart_with(&[file; 3].map(node)), id(active), "{file}");
    }
    world.state.archiving.stop(&mut world.state.context).unwrap();
    assert_eq!(world.restart_with(&["3"; 3].map(node)), id("3"));
}

#[test]
fn the_report_that_activates_a_key_displaces_no_later_audit_record() {
    let mut world = World::new();
    let carried = |state: &mut SystemState, action: &str| {
        state.context.audit.request = Some(crate::audit::Record::new(action, "", ""));
        state.context.bind_request();
        let mut items = Vec::new();
        while let Some(Write { key, item, .. }) = state.context.next_write() {
            items.extend(
                item.and_then(|it| state.context.audit.stamp(&key, &it)).unwrap_or_default(),
            );
            state.context.proposed(&key);
        }
        String::from_utf8_lossy(&items).into_owned()
    };
    world.restart_with(&["1"; 3].map(node));
    assert!(carried(&mut world.state, "FollowNode").contains("ActivateClusterKey"));
    world.create_key(key(1), world.now).unwrap();
    assert!(carried(&mut world.state, "CreateKey").contains("CreateKey"));
}

#[test]
fn drives_count_as_encrypted_from_all_nodes_reports_until_one_denies_it() {
    let mut world = World::new();
    for (drives, expected) in
        [(&[true; 2][..], false), (&[true; 3], true), (&[true], true), (&[true, false], false)]
    {
        let nodes = drives.iter().map(|it| NodeEncryption { drives_encrypted: *it, ..node("") });
        world.restart_with(&Vec::from_iter(nodes));
        assert_eq!(
            world.state.credentials.encryption_state().drives_encrypted,
            expected,
            "{drives:?}"
        );
    }
}
