//! The sweeper against a model of a partition.

use std::collections::BTreeMap;
use std::ops::Bound;

use super::deferral::DAY_MICROS;
use super::*;

const INDEX: Config = Config::Index { floor: 1, oldest: 1 };
const ROW_BYTES: u64 = 100_000;

struct Partition {
    sweeper: Sweeper,
    rows: BTreeMap<Vec<u8>, Due>,
    in_flight: Vec<(Vec<u8>, Due)>,
    applied: Slot,
    now: Nanos,
    rows_read: usize,
    row_bytes: u64,
    is_large: bool,
}

fn key(number: u64) -> Vec<u8> {
    number.to_be_bytes().to_vec()
}

fn at(time: u64) -> Horizon {
    Horizon { now_micros: time, floor: time + 1 }
}

impl Partition {
    fn new(memory_bytes: usize) -> Partition {
        Partition {
            sweeper: Sweeper::new(&INDEX, memory_bytes, Nanos(0)).unwrap(),
            rows: (0..1_000).map(|number| (key(number), Due::NEVER)).collect(),
            in_flight: Vec::new(),
            applied: Slot(1),
            now: Nanos::default(),
            rows_read: 0,
            row_bytes: ROW_BYTES,
            is_large: false,
        }
    }

    fn propose(&mut self, number: u64, due: Due) {
        self.sweeper.note_write(
            (&key(number), self.row_bytes),
            due,
            self.applied.next(),
            self.applied,
            self.now,
        );
        self.in_flight.push((key(number), due));
    }

    fn apply(&mut self) {
        self.rows.extend(self.in_flight.drain(..));
        self.applied = self.applied.next();
    }

    fn slice(&mut self, horizon: Horizon) {
        let Some((after, end)) = self.sweeper.next_slice(horizon, self.now) else { return };
        let bounds =
            (Bound::Excluded(after.clone()), end.clone().map_or(Bound::Unbounded, Bound::Included));
        let (count, mut kept) = (if self.is_large { 250 } else { 10 }, Vec::new());
        let rows: Vec<_> =
            self.rows.range(bounds).take(count).map(|(key, due)| (key.clone(), *due)).collect();
        let mut swept = Swept {
            after,
            last: rows.get(count - 1).map(|it| it.0.clone()).or(end),
            ..Swept::default()
        };
        self.rows_read += rows.len();
        for (key, due) in rows {
            if due.is_past(horizon) {
                self.rows.remove(&key);
                swept.deleted_bytes += self.row_bytes;
            } else {
                (swept.due, swept.kept_bytes) =
                    (swept.due.min(due), swept.kept_bytes + self.row_bytes);
                swept.dead_bytes += due.dead_bytes(&key);
                kept.extend(self.is_large.then_some((due.time_micros, self.row_bytes)));
            }
        }
        swept.deferral = Deferral::of(kept, horizon.now_micros);
        self.sweeper.note_swept(swept, self.applied, self.now);
    }

    /// Sweeps until nothing is due. Returns the rows that slices have read.
    fn sweep(&mut self, horizon: Horizon) -> usize {
        let rows_read = self.sweep_what_is_due(horizon);
        assert!(!self.rows.values().any(|due| due.is_past(horizon)));
        rows_read
    }

    fn sweep_what_is_due(&mut self, horizon: Horizon) -> usize {
        self.apply();
        for key in self.sweeper.purgeable(horizon).map(<[u8]>::to_vec).collect::<Vec<_>>() {
            self.rows.retain(|its, due| *its != key || !due.is_past(horizon));
            self.sweeper.note_purged(false);
        }
        while self.sweeper.urgency(horizon, self.now.max(self.sweeper.rests_until)).is_some() {
            self.slice(horizon);
        }
        std::mem::take(&mut self.rows_read)
    }
}

#[test]
fn only_the_spans_in_which_something_has_expired_are_read_again() {
    let mut partition = Partition::new(1 << 20);
    partition.rows.insert(key(333), Due::at(20));
    assert_eq!(partition.sweep(at(1)), 1_000);
    partition.propose(777, Due::at(10));
    assert_eq!([9, 10, 19, 20, 99].map(|time| partition.sweep(at(time))), [0, 10, 0, 10, 0]);
}

#[test]
fn tombstones_are_purged_without_a_search() {
    let mut partition = Partition::new(1 << 20);
    partition.sweep(at(1));
    (0..100).for_each(|number| partition.propose(10 * number, Due { version: 5, ..Due::NEVER }));
    assert_eq!((partition.sweep(at(4)), partition.rows.len()), (0, 1_000));
    assert_eq!((partition.sweep(at(5)), partition.rows.len()), (0, 900));
}

fn tombstone(version: u64) -> Due {
    Due { version, ..Due::NEVER }
}

fn busy_index(row_bytes: u64) -> Partition {
    let mut partition = Partition { row_bytes, ..Partition::new(1 << 20) };
    partition.sweep(at(1));
    (1..BUSY_TOMBSTONES_MIN).for_each(|number| partition.propose(2_000 + number, tombstone(1)));
    assert_eq!(partition.sweep(at(1)), 0);
    partition
}

#[test]
fn a_busy_index_leaves_scattered_tombstones_to_its_writes_until_it_is_idle() {
    let mut partition = busy_index(32);
    for _ in 0..20 {
        partition.sweeper.note_purged_by_write(5, &key(500));
        partition.propose(500, tombstone(5));
    }
    (0..100).for_each(|number| partition.propose(10 * number, tombstone(5)));
    assert_eq!((partition.sweep_what_is_due(at(5)), partition.rows.len()), (0, 1_000));
    assert_eq!(partition.sweeper.idle_nanos(at(5), partition.now), IDLE_NANOS);
    partition.now = partition.now + IDLE_NANOS;
    assert_eq!((partition.sweep(at(5)), partition.rows.len()), (1_000, 900));
}

#[test]
fn a_busy_index_purges_the_tombstones_of_a_queue() {
    let mut partition = busy_index(32);
    (300..330).for_each(|number| partition.propose(number, tombstone(number)));
    assert_eq!([299, 311, 329].map(|time| partition.sweep(at(time))), [0, 20, 18]);
}

#[test]
fn a_busy_index_purges_an_emptied_range_of_large_rows() {
    let mut partition = busy_index(1_000);
    for number in 300..330 {
        partition.propose(number, tombstone(5));
        partition.sweeper.note_resized(&key(number), -984);
    }
    assert_eq!(partition.sweep(at(5)), 30);
}

#[test]
fn a_trickle_of_tombstones_does_not_keep_an_index_busy() {
    let mut partition = busy_index(1_000);
    let busy = [1, 2, 3].map(|number| {
        partition.propose(number, tombstone(5));
        partition.now = partition.now + IDLE_NANOS * 2 / 5;
        partition.sweeper.is_busy(partition.now)
    });
    assert_eq!(busy, [true, true, false]);
}

#[test]
fn a_slice_does_not_forget_a_write_in_flight() {
    let mut partition = Partition::new(1 << 20);
    partition.propose(3, Due::at(10));
    partition.slice(at(1));
    partition.sweep(at(10));
    assert_eq!(partition.rows.len(), 999);
}

#[test]
fn a_sweeper_with_little_memory_misses_nothing() {
    let mut partition = Partition::new(1_000);
    partition.sweeper.resume(key(500));
    for time in 1..3_000 {
        let (number, later) = (time * 7_919 % 1_200, time + time * 31 % 200);
        let dues = [Due::at(later), Due { version: later, ..Due::NEVER }, Due::NEVER];
        partition.propose(number, dues[time as usize % 3]);
        match time % 50 {
            0 => _ = partition.sweep(at(time)),
            7 | 19 | 33 => partition.apply(),
            _ => partition.slice(at(time)),
        }
        assert!(partition.sweeper.spans.len() < 16 && partition.sweeper.tombstones.len() < 16);
        assert!(partition.sweeper.new_tombstones.len() < 16);
    }
}

#[test]
fn passes_that_delete_little_are_spaced_out() {
    let mut partition = Partition::new(1 << 20);
    let mut rest_after = |time: u64, step: usize| {
        partition.sweeper.spans.iter_mut().for_each(|span| span.due = Due::UNREAD);
        (0..1_000).step_by(step).for_each(|number| partition.propose(number, Due::at(time)));
        partition.sweep(at(time));
        partition.sweeper.rest_seconds
    };
    assert_eq!([1, 2, 3, 4, 5, 6].map(|time| rest_after(time, 100)), [1, 3, 7, 15, 31, 47]);
    assert_eq!(rest_after(7, 4), 0);
}

#[test]
fn a_rebuild_or_a_corrected_clock_needs_a_new_sweeper() {
    let mut sweeper = Sweeper::new(&INDEX, 0, Nanos(0)).unwrap();
    assert!(sweeper.follows(&Config::Index { floor: 9, oldest: 1 }, CLOCK_STEP_MICROS));
    assert!(!sweeper.follows(&Config::Index { floor: 9, oldest: 9 }, CLOCK_STEP_MICROS));
    assert!(!sweeper.follows(&INDEX, 0));
}

#[test]
fn a_late_offer_does_not_shorten_a_streams_retention() {
    let stream = |retention_micros, revision| Config::Stream { retention_micros, revision };
    let (default, short, raised) = (stream(90, None), stream(10, Some(1)), stream(90, Some(2)));
    assert_eq!(crate::table::to_json(&default), r#"{"Stream":{"retention_micros":90}}"#);
    for (own, offered) in [(&default, &short), (&short, &raised), (&default, &raised)] {
        assert_eq!(own.updated(offered).as_ref(), Some(offered));
    }
    assert_eq!([raised.updated(&short), raised.updated(&default)], [None, None]);
    assert_eq!(short.updated(&default).unwrap().updated(&short), Some(short));
}

const MINUTE_MICROS: u64 = DAY_MICROS / 1_440;
const LARGE_ROWS: u64 = 30_000;

/// Its rows expire at random times within `ttl_days`.
fn large(ttl_days: u64, memory_bytes: usize) -> Partition {
    let due = |key: &[u8]| Due::at(xxhash_rust::xxh3::xxh3_64(key) % (ttl_days * DAY_MICROS));
    let rows = (0..LARGE_ROWS).map(|number| (key(number), due(&key(number)))).collect();
    Partition { rows, is_large: true, ..Partition::new(memory_bytes) }
}

#[test]
fn a_large_partition_reads_thirty_times_what_it_deletes_or_once_a_day() {
    for (ttl_days, memory_bytes) in
        [365, 30, 8].into_iter().flat_map(|it| [(it, 1 << 20), (it, 2_000)])
    {
        let mut partition = large(ttl_days, memory_bytes);
        partition.sweep(at(1));
        let read: usize =
            (1..=5 * 144).map(|it| partition.sweep_what_is_due(at(10 * it * MINUTE_MICROS))).sum();
        let allowed = (30 * (LARGE_ROWS - partition.rows.len() as u64)).max(5 * LARGE_ROWS);
        assert!(
            read as u64 <= allowed * 5 / 4,
            "{ttl_days} days, {memory_bytes} B: {read} {allowed}"
        );
        assert!(!partition.rows.values().any(|due| due.is_past(at(3 * DAY_MICROS))));
    }
}

#[test]
fn a_large_partition_defers_a_single_item_but_no_collection_that_expires_together() {
    let mut partition = large(365, 1 << 20);
    partition.rows.extend((20_000..20_100).map(|it| (key(it), Due::at(MINUTE_MICROS))));
    partition.sweep(at(1));
    (9_000..9_100).chain([77]).for_each(|it| partition.propose(it, Due::at(2 * MINUTE_MICROS)));
    let left = [1, 2, 1_441].map(|minutes| {
        partition.sweep_what_is_due(at(minutes * MINUTE_MICROS));
        [20_050, 9_050, 77].map(|it| partition.rows.contains_key(&key(it)))
    });
    assert_eq!(left, [[false, true, true], [false, false, true], [false; 3]]);
}
