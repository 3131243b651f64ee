//! A cursor for each consumer, shared rows, and what may be trimmed.

use super::*;
use crate::changes::feed::{Feed, RecordStamp};
use crate::changes::rows;
use crate::ids::Slot;
use crate::table::{Index, Projected};
use crate::trim::Trim;

const SLOW: Consumer = Consumer::Index(11);
const FAST: [Consumer; 2] = [Consumer::Stream, Consumer::LocalIndexes];

/// With a stream, a local index, and so many global ones.
fn indexed(globals: u64) -> Config {
    let Config::Base(mut base) = config(5 + globals) else { unreachable!() };
    base.indexes.extend((10..=10 + globals).map(|table| {
        let (name, schema) =
            (format!("index-{table}"), KeySchema::partition_only("a", KeyType::S).into());
        let index = Index {
            name,
            schema,
            projected: Projected::All,
            is_local: table == 10,
            declared_capacity: None,
        };
        IndexTarget { index, table, backfill: 0 }
    }));
    Config::Base(base)
}

fn new_queue() -> Queue {
    let mut queue = Queue::new(7, Place::default(), State::default(), indexed(1));
    log(&mut queue, 0, |queue, to| queue.configure(&indexed(1), 1, 0, to));
    queue
}

fn deliver_fast(queue: &mut Queue, place: Place) {
    FAST.into_iter().for_each(|consumer| queue.note_delivered(consumer, place, 0));
}

fn next_leader(queue: &mut Queue) -> Queue {
    let last = log(queue, 0, |queue, to| queue.progress(0, to));
    Queue::resume(7, Record::trusted(&last).into(), queue.state().clone(), queue.config().clone())
}

/// Logs a write for the archive too.
fn share(queue: &mut Queue, feed: &mut Feed, held_bytes_max: u64) -> Vec<u8> {
    let (stamp, mut bytes) =
        (RecordStamp { slot: Slot(1), now_micros: 0, times: Default::default() }, Vec::new());
    let archived = feed.write(stamp, WRITE, &mut bytes);
    feed.proposed(archived);
    let change = Change { archived: Some(archived), ..CHANGE };
    log(queue, 0, |queue, to| queue.change(queue.with_stream(change), Some(held_bytes_max), 0, to))
}

fn keys_of(record: &[u8]) -> Vec<Vec<u8>> {
    let mut keys = Vec::new();
    let visited = Compound::Queue(Record::trusted(record)).for_each::<()>(GroupId(7), |row| {
        keys.push(row.key.to_vec());
        Ok(())
    });
    visited.map(|()| keys).unwrap()
}

#[test]
fn a_slow_index_holds_the_rows_and_the_writes_but_no_other_consumer() {
    let mut queue = new_queue();
    queue.upgrade();
    let last = [(); 300].map(|()| write(&mut queue, SECOND))[299];
    deliver_fast(&mut queue, last);
    for consumer in FAST {
        assert_eq!(queue.barrier_cursor(consumer.barrier_number()), last);
        assert!(queue.status(SECOND).has_delivered(consumer, last.position), "a child may go on");
    }
    assert_eq!([0, SLOW.barrier_number()].map(|it| queue.barrier_cursor(it).position), [0, 0]);
    assert!(queue.is_settled() && !queue.status(SECOND).has_delivered(SLOW, 1));
    assert_eq!((queue.trimmable().rows(), queue.throttled_by(SECOND)), (0, Some(SLOW)));
    let (message, detail) = SLOW.throttle(queue.config());
    assert_eq!(detail.index.as_deref(), Some("index-11"));
    assert!(message.contains("index-11 lags"), "{message}");
    assert_eq!(next_leader(&mut queue).cursor(Consumer::Stream), Some(last));

    log(&mut queue, 0, |queue, to| queue.configure(&indexed(2), 1, 0, to));
    let added = next_leader(&mut queue).cursor(Consumer::Index(12)).unwrap();
    assert_eq!(added.position, last.position + 1, "its backfill covers the backlog");
    log(&mut queue, 0, |queue, to| queue.configure(&indexed(0), 1, 0, to));
    assert_eq!((queue.trimmable().last, queue.throttled_by(SECOND)), (last, None));
}

#[test]
fn a_configuration_waits_for_the_stream_but_for_no_index() {
    for stream_table in [None, Some(9)] {
        let base = BaseConfig { stream_table, ..indexed(1).base().unwrap().clone() };
        let head = Place { position: 5, ..Place::default() };
        let mut queue = Queue::new(7, head, State::default(), Config::Base(base.into()));
        queue.note_applied(head);
        assert!(!queue.is_settled());
        queue.upgrade();
        assert_eq!(queue.is_settled(), stream_table.is_none());
    }
}

#[test]
fn at_the_switch_each_consumer_continues_from_the_common_cursor() {
    let (mut queue, mut feed) = (new_queue(), Feed::default());
    let delivered = write(&mut queue, 0);
    queue.note_delivered(Consumer::All, delivered, 0);
    for _ in 0..3 {
        let old = share(&mut queue, &mut feed, u64::MAX);
        assert_eq!((old[0], keys_of(&old).len()), (1, 3), "earlier releases apply it");
    }
    assert!(next_leader(&mut queue).behind().eq([Consumer::All]));
    queue.upgrade();
    assert_eq!([FAST[0], FAST[1], SLOW].map(|it| queue.cursor(it)), [Some(delivered); 3]);
    let new = share(&mut queue, &mut feed, u64::MAX);
    assert_eq!((new[0], &new[25..34]), (0x81, &b"\x04\0\0\0\0\0\0\0\x02"[..]));
    assert_eq!(keys_of(&new), [&rows::queue_key(GroupId(7), 7)[..], WRITE.key]);
    assert_eq!(Record::trusted(&new).shared().map(|it| it.position()), Some(4));
}

#[test]
fn a_trim_passes_over_the_rows_that_a_stalled_archive_holds() {
    let (mut queue, mut feed) = (new_queue(), Feed::default());
    queue.upgrade();
    let records = [(); 100].map(|()| share(&mut queue, &mut feed, 200));
    queue.note_delivered(Consumer::All, Record::trusted(&records[99]).place(), 0);
    let trim = |queue: &mut Queue| {
        let last = queue.trimmable().last;
        let record = log(queue, 0, |queue, to| queue.trim(last, 0, to));
        queue.note_trimmed(last);
        let key = keys_of(&record).pop().unwrap();
        let trim = Trim::of(Write { key: &key, item: None }).unwrap();
        let mut covered = (1..200).filter(|at| trim.covers(&rows::queue_key(GroupId(7), *at)));
        (record[0], covered.clone().next().unwrap(), covered.next_back().unwrap())
    };
    assert_eq!([trim(&mut queue), trim(&mut queue)], [(0x82, 1, 1), (0x83, 4, 101)]);
    assert_eq!(queue.trimmable().rows(), 0);
    queue.set_held(None);
    assert_eq!(trim(&mut queue), (0x82, 1, 101));
}

#[test]
fn a_search_finds_each_feed_position_among_other_rows_and_gaps() {
    let (mut queue, mut feed) = (new_queue(), Feed::default());
    queue.upgrade();
    let records = Vec::from_iter((0..1_000u64).map(|at| match (at / 50 % 3, at % 7) {
        (1, _) | (_, 3) => log(&mut queue, 0, |queue, to| queue.tick(0, to)),
        (_, turn) => share(&mut queue, &mut feed, if turn == 5 { 0 } else { u64::MAX }),
    }));
    let kept = records[30..400].iter().chain(&records[600..]);
    let rows = Vec::from_iter(kept.map(|it| Record::trusted(it)));
    let from = |position: u64| rows[rows.partition_point(|it| it.place().position < position)];
    for target in 1..=queue.shared_position() {
        let mut search = Search::new(target, 1_001);
        for _ in 0..16 {
            if !search.is_done() {
                search.narrow(from(search.position()));
            }
        }
        let expected = rows.iter().find(|it| it.shared_position() >= target);
        assert!(search.is_done() && expected == Some(&from(search.position())), "{target}");
    }
}

#[test]
fn only_a_stream_shard_with_records_is_closed_by_age_also_under_a_new_leader() {
    let (mut queue, late) = (new_queue(), 2 * Limits::default().shard_micros);
    assert!(!queue.is_shard_over(1, late));
    let stored = queue.state().clone();
    let last = log(&mut queue, 0, |queue, to| queue.change(queue.with_stream(CHANGE), None, 0, to));
    let next = Queue::resume(7, Record::trusted(&last).into(), stored, indexed(1));
    assert!(
        queue.is_shard_over(1, late)
            && next.is_shard_over(1, late)
            && !next.is_shard_over(1, SECOND)
    );
}
