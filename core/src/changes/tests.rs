//! The leader's state machine, and what expires.

mod cursors;

use super::*;
use crate::changes::rows::Compound;
use crate::derived::Row;
use crate::entry::{Entry, Write};
use crate::ids::GroupId;
use crate::item::Item;
use crate::sweep::{Due, Horizon};
use crate::table::{Index, KeySchema, KeyType, Projected, Stream, StreamView, from_json};

const SECOND: u64 = 1_000_000;
const WRITE: Write<'_> = Write { key: b"hashhash\x00\x01k", item: Some(b"new") };
const CHANGE: Change<'_> = Change {
    write: WRITE,
    old: Some(b"old"),
    is_expiry: false,
    is_remote: false,
    stream: None,
    archived: None,
    changed_indexes: None,
};

fn config(revision: u64) -> Config {
    Config::Base(Box::new(BaseConfig {
        revision,
        schema: KeySchema::partition_only("id", KeyType::S),
        hash_seed: [0; 16],
        indexes: Vec::new(),
        ttl_attribute: Some("ends".to_owned()),
        stream: Some(Stream { created: 5, view: StreamView::NewImage, disabled: None }),
        stream_table: Some(9),
        regions: None,
        limits: Limits { backlog_bytes: 10_000, ..Limits::default() },
    }))
}

fn log(
    queue: &mut Queue,
    now_micros: u64,
    make: impl for<'a> FnOnce(&Queue, &'a mut Vec<u8>) -> Record<'a>,
) -> Vec<u8> {
    let mut bytes = Vec::new();
    make(queue, &mut bytes);
    queue.proposed(Record::parse(&bytes).unwrap(), now_micros);
    bytes
}

fn write(queue: &mut Queue, now_micros: u64) -> Place {
    Record::trusted(&log(queue, now_micros, |queue, to| {
        queue.change(queue.with_stream(CHANGE), None, now_micros, to)
    }))
    .place()
}

fn configured() -> (Queue, Vec<u8>) {
    let mut queue = Queue::new(7, Place::default(), State::default(), config(5));
    let record = log(&mut queue, 0, |queue, to| queue.configure(&config(5), 1, 0, to));
    (queue, record)
}

fn note(record: Record<'_>) -> Note {
    let Body::Control(control) = record.body() else { panic!("it is a change") };
    from_json(control.note).unwrap()
}

#[test]
fn the_layout_of_a_change_is_fixed_and_damaged_records_never_panic() {
    let (mut queue, control) = configured();
    let change =
        log(&mut queue, 0, |queue, to| queue.change(queue.with_stream(CHANGE), None, 0, to));
    assert_eq!(change[..17], *b"\x01\x02\0\0\0\0\0\0\0\x06\0\0\0\0\0\0\0");
    assert_eq!(
        change[25..],
        *b"\0\x02\x05\0\0\0\0\0\0\0\x03\0\0\0old\x0b\0\0\0hashhash\x00\x01knew"
    );
    let changed_indexes = Some(ChangedIndexes(&[*b"table id"]));
    let reduced = log(&mut queue, 0, |queue, to| {
        queue.change(Change { changed_indexes, ..CHANGE }, None, 0, to)
    });
    assert_eq!(reduced[25..54], *b"\x08\0\0\0\0\0\0\0\0\0\x03\0\0\0old\x08\0\0\0table id");
    for bytes in [change, reduced, control] {
        let (entry, mut message) = (Entry::Queued(Record::trusted(&bytes)), Vec::new());
        entry.append_to_message(&mut message);
        assert_eq!(Entry::from_message(entry.kind(), &message), Some(entry));
        for at in 0..bytes.len() {
            let mut flipped = bytes.clone();
            flipped[at] ^= 0x81;
            for record in [&flipped[..], &bytes[..at]].into_iter().filter_map(Record::parse) {
                Compound::Queue(record).for_each::<()>(GroupId(7), |_| Ok(())).unwrap();
            }
        }
    }
}

#[test]
fn a_child_continues_its_parents_time_and_shard() {
    let (mut parent, _) = configured();
    let last = write(&mut parent, 900);
    let (shard, inheritance, mut bytes) =
        (parent.state().shard.unwrap(), parent.inheritance(), Vec::new());
    assert!(!inheritance.admits(&config(4)) && inheritance.admits(&config(6)));
    let (_, begin) = Queue::inherit((8, 2), (7, inheritance), &config(5), 100, &mut bytes);
    assert_eq!(begin.place().time_micros, 901);
    assert_eq!(
        (note(begin).after, note(begin).opened.unwrap().parent),
        (Some((7, last.position)), Some(shard.id))
    );

    assert!(!parent.is_shard_over(1, 1_000) && parent.is_shard_over(2, 1_000));
    let rolled = note(parent.configure(&config(5), 2, 1_000, &mut bytes));
    assert_eq!(
        (rolled.closed.unwrap().id, rolled.opened.unwrap().parent),
        (shard.id, Some(shard.id))
    );
}

#[test]
fn a_lag_slows_writes_and_a_full_backlog_rejects_them() {
    let (mut queue, _) = configured();
    let places = [(); 3].map(|()| write(&mut queue, 29 * SECOND));
    assert!(queue.throttled_by(29 * SECOND).is_none());
    write(&mut queue, 31 * SECOND);
    assert!(queue.throttled_by(31 * SECOND).is_some() && queue.throttled_by(32 * SECOND).is_none());
    queue.note_delivered(Consumer::All, places[0], 0);
    queue.update_brake(Consumer::All, 2, true, 31 * SECOND);
    assert!(queue.throttled_by(31 * SECOND + 1).is_none());
    write(&mut queue, 31 * SECOND);
    assert!(queue.throttled_by(31 * SECOND + 1).is_some());

    let last =
        (0..200).map(|_| write(&mut queue, 31 * SECOND)).max_by_key(|it| it.position).unwrap();
    assert!(queue.throttled_by(40 * SECOND).is_some());
    queue.note_delivered(Consumer::All, last, 40 * SECOND);
    assert!(queue.throttled_by(40 * SECOND).is_none() && queue.status(50 * SECOND).lag_micros == 0);
}

#[test]
fn a_change_that_alters_no_index_is_queued_only_for_a_stream() {
    let item = |by: &str, count: i32| {
        let item = Item::new().with("id", "k").with("by", by).with("count", count);
        item.to_bytes().unwrap()
    };
    let is_queued = |has_stream: bool, new: Option<&[u8]>| {
        let Config::Base(mut base) = config(5) else { unreachable!() };
        let (name, schema) = ("by".to_owned(), KeySchema::partition_only("by", KeyType::S).into());
        let projected = Projected::KeysOnly;
        let index = Index { name, schema, projected, is_local: false, declared_capacity: None };
        base.indexes.push(IndexTarget { index, table: 2, backfill: 0 });
        base.stream = base.stream.filter(|_| has_stream);
        let queue = Queue::new(7, Place::default(), State::default(), Config::Base(base));
        let log = ChangeLog { phase: QueuePhase::Running(Box::new(queue)), ..ChangeLog::default() };
        let (write, stored) = (Write { item: new, ..WRITE }, Some(&item("a", 1)[..]));
        let cause = Cause::Client;
        let input =
            LeaderWrite { write, stored, cause, now_micros: 1, stamp: None, may_share: false };
        log.record_of(input, &mut RecordBuffers::default()).is_some()
    };
    assert!(!is_queued(false, Some(&item("a", 2))));
    assert!(is_queued(true, Some(&item("a", 2))));
    assert!(is_queued(false, Some(&item("b", 1))) && is_queued(false, None));
}

#[test]
fn an_outdated_configuration_changes_nothing() {
    assert_eq!(
        (config(5).updated(&config(4)), config(5).updated(&config(6))),
        (None, Some(config(6)))
    );
    let index = |floor, oldest| Config::Index { floor, oldest };
    assert_eq!(
        (index(9, 2).updated(&index(8, 2)), index(9, 2).updated(&index(8, 3))),
        (None, Some(index(9, 3)))
    );
}

#[test]
fn only_a_recent_number_expires_and_only_old_tombstones_go() {
    let now = 1_700_000_000u64;
    let is_past = |config: &Config, value: &[u8], now_micros| {
        Due::of(config, &[], value, now_micros).is_past(Horizon::of(config, now_micros))
    };
    let is_expired = |item: Item| is_past(&config(5), &item.to_bytes().unwrap(), now * SECOND);
    assert_eq!(
        [now - 1, now + 1, now * 1_000, 7].map(|ends| is_expired(Item::new().with("ends", ends))),
        [true, false, false, false]
    );
    assert!(!is_expired(Item::new().with("ends", "1699999999")));

    let index = Config::Index { floor: 10, oldest: 5 };
    let goes =
        |(version, payload): (u64, &[u8])| is_past(&index, &Row { version, payload }.to_bytes(), 0);
    assert_eq!(
        [(9, &b""[..]), (10, b""), (9, b"row"), (4, b"row")].map(goes),
        [true, false, false, true]
    );
}
