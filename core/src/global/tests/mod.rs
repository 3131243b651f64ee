//! The order of versioned values, and the merging of replicas.

mod upgraded;

use super::*;
use crate::changes::{BaseConfig, Change, Config, Consumer, Limits, Place, Queue, State};
use crate::entry::Write;
use crate::item::Item;
use crate::table::{FeatureState, KeySchema, KeyType};

fn encoded(time_micros: u64, origin: u64, content: Content<'_>) -> Vec<u8> {
    let mut bytes = Vec::new();
    Versioned { version: Version { time_micros, origin }, content }.encode(&mut bytes);
    bytes
}

#[test]
fn values_rank_by_time_and_origin_and_an_expiry_outranks_only_its_item() {
    let item = Item::new().with("id", "a").to_bytes().unwrap();
    let ascending = [
        (item.clone(), true),
        (encoded(5, 1, Content::Item(&item)), true),
        (encoded(5, 1, Content::Tombstone { deleted_micros: 90 }), false),
        (encoded(5, 2, Content::Item(&item)), true),
        (encoded(6, 1, Content::Tombstone { deleted_micros: 6 }), false),
    ];
    for (at, (value, is_item)) in ascending.iter().enumerate() {
        assert_eq!(item_of(value), is_item.then_some(&item[..]));
        for (other_at, (other, _)) in ascending.iter().enumerate() {
            let value = Versioned::validate(value).unwrap();
            assert_eq!(value.outranks(&Versioned::of(other)), at > other_at);
        }
    }
    for invalid in [
        encoded(u64::MAX, 1, Content::Item(&item)),
        encoded(5, 1, Content::Item(b"x")),
        vec![254; 20],
    ] {
        assert_eq!(Versioned::validate(&invalid), None);
    }
}

/// Adds a region, and leaves the replicas as format 12 stores them: without safeguards and shared settings.
fn add(state: &mut FeatureState, table: u64, own: &str, region: &str) -> Greeting {
    let change = ReplicaChange::Add { own: own.to_owned(), region: region.to_owned() };
    state.change_replicas(table, &change, 1_000_000).unwrap();
    let replicas = state.replicas.as_mut().unwrap();
    (replicas.safeguards, replicas.sharing) = (None, None);
    replicas.greeting()
}

fn greet(from: &Replicas, to: &mut Replicas) {
    to.change(&ReplicaChange::Merge(from.greeting()), 2_000_000);
}

/// The replicas in the regions a and b, with the tables 1 and 2.
fn pair() -> (Replicas, Replicas) {
    let mut state = FeatureState::default();
    let b = Replicas::joining(&add(&mut state, 1, "a", "b"), "b", 2, 1).unwrap();
    let mut a = state.replicas.unwrap();
    greet(&b, &mut a);
    (a, b)
}

#[test]
fn a_removed_replica_learns_of_it_and_changes_nothing_any_more() {
    let (mut a, mut b) = pair();
    assert_eq!(a.regions.members, b.regions.members);
    assert_eq!((a.is_filling(), b.is_filling()), (false, true));
    assert_eq!(
        Replicas::joining(&a.greeting(), "b", 3, 1),
        None,
        "a lost table is not created again"
    );

    a.change(&ReplicaChange::Remove("b".to_owned()), 3_000_000);
    b.change(&ReplicaChange::Add { own: "b".to_owned(), region: "c".to_owned() }, 3_000_000);
    greet(&b, &mut a);
    assert!(!a.regions.has_peers());
    greet(&a, &mut b);
    assert!(b.regions.is_detached() && !b.regions.has_peers());
}

#[test]
fn a_replica_whose_addition_was_lost_does_not_pass_for_a_later_one() {
    let (mut a, mut b) = pair();
    let add = |own: &str| ReplicaChange::Add { own: own.to_owned(), region: "c".to_owned() };
    b.change(&add("b"), 3_000_000);
    let mut orphan = Replicas::joining(&b.greeting(), "c", 3, 3_000_000).unwrap();
    assert!(orphan.is_known_to(&b.greeting()) && !orphan.is_known_to(&a.greeting()));

    a.change(&ReplicaChange::Remove("b".to_owned()), 4_000_000);
    a.change(&add("a"), 5_000_000);
    assert!(!a.knows(&orphan.greeting()));
    greet(&a, &mut orphan);
    assert!(orphan.regions.is_detached());
}

#[test]
fn a_floor_counts_only_for_the_members_with_which_it_was_computed() {
    let (mut a, _) = pair();
    let copy = a.regions.copy;
    a.change(&ReplicaChange::RaiseFloor { copy, floor_micros: 7 }, 3_000_000);
    assert_eq!((a.regions.copy, a.regions.floor_micros), (copy, 7));
    for _ in 0..2 {
        a.change(&ReplicaChange::Resync { after: copy, has_lost_values: false }, 4_000_000);
    }
    a.change(&ReplicaChange::RaiseFloor { copy, floor_micros: 9 }, 5_000_000);
    assert_eq!(
        (a.regions.copy, a.regions.floor_micros, a.regions.members["a"].resyncs),
        (4_000_000, 7, 1)
    );
}

#[test]
fn a_peer_holds_the_backlog_until_its_cursor_is_dropped_and_a_new_copy_restarts_it() {
    let config = |regions: &Regions| {
        Config::Base(Box::new(BaseConfig {
            revision: regions.copy,
            schema: KeySchema::partition_only("id", KeyType::S),
            hash_seed: [7; 16],
            indexes: Vec::new(),
            ttl_attribute: None,
            stream: None,
            stream_table: None,
            limits: Limits { backlog_bytes: 2_000, ..Limits::default() },
            regions: Some(regions.clone()),
        }))
    };
    let (mut regions, mut bytes) = (pair().0.regions, Vec::new());
    let mut queue = Queue::new(1, Place::default(), State::default(), config(&regions));
    let record = queue.configure(&config(&regions), 1, 1, &mut bytes);
    queue.proposed(record, 1);
    let first = record.place();
    queue.note_shipped(2, first);
    assert_eq!(queue.state().cursors[&2].watermark_micros(), None);
    queue.note_copied(2, regions.copy, None);
    assert_eq!(queue.state().cursors[&2].watermark_micros(), Some(first.time_micros));

    for (position, is_dropped) in [(2, false), (3, true)] {
        let write = Write { key: b"key", item: Some(&[1; 1_200]) };
        let change = Change {
            write,
            old: None,
            is_expiry: false,
            is_remote: false,
            stream: None,
            archived: None,
            changed_indexes: None,
        };
        let record = queue.change(queue.with_stream(change), None, 1, &mut bytes);
        queue.proposed(record, 1);
        queue.note_delivered(Consumer::All, record.place(), 1);
        queue.drop_cursors(1);
        assert!(queue.throttled_by(60_000_000).is_none(), "no write waits for a peer");
        assert_eq!(queue.trimmable().last.position, if is_dropped { position } else { 1 });
    }
    assert_eq!(queue.state().cursors[&2].watermark_micros(), None);

    regions.copy += 1;
    let record = queue.configure(&config(&regions), 1, 1, &mut bytes);
    queue.proposed(record, 1);
    let cursor = &queue.state().cursors[&2];
    assert_eq!(
        (cursor.delivered.map(|it| it.position), cursor.copy_after.as_deref()),
        (Some(3), Some(&[][..]))
    );
    let next_leader = Queue::new(1, record.place(), queue.state().clone(), config(&regions));
    assert_eq!(next_leader.delivered().position, 3, "the indexes do not get the backlog again");
}
