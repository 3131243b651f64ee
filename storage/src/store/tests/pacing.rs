//! Writes faster than device and log can take them: slowed by the checkpoint, not stopped.
//!
//! A device of a fixed speed, one operation after the other, in simulated time; and a client that
//! always has another write to begin. Waiting is counted for each write, from its first refusal
//! until it is taken.

use std::collections::VecDeque;

use forebay_core::testing::or_soak;

use super::*;
use crate::cache::{WRITE_BLOCKS, WRITES_MAX};
use crate::store::checkpoint::Phase;

/// Simulated time between two turns while nothing ends.
const TURN_NANOS: u64 = 100_000;

/// A device that works on one operation at a time.
#[derive(Clone, Copy, Debug)]
struct Device {
    /// Of any operation.
    nanos_each: u64,
    bytes_per_second: u64,
    flush_nanos: u64,
}

impl Device {
    fn nanos(&self, op: &DiskOp) -> u64 {
        let bytes = match op {
            DiskOp::Read { buf, .. } => buf.len(),
            DiskOp::Write { bytes, .. } => *bytes,
            DiskOp::Flush { .. } => return self.flush_nanos,
            DiskOp::Grow { .. } | DiskOp::Punch { .. } => 0,
        };
        self.nanos_each + bytes as u64 * Nanos::PER_SECOND / self.bytes_per_second
    }
}

/// What the client saw.
#[derive(Debug, Default)]
struct Seen {
    /// Longest time that a write was refused.
    wait_nanos_max: u64,
    /// Writes taken in each tenth of a second.
    taken: Vec<u64>,
    checkpoints: u64,
    checkpoint_nanos_max: u64,
    /// Writes of pages, and their blocks.
    page_writes: (u64, u64),
}

struct Client {
    rig: Rig,
    group: u64,
    device: Device,
    in_flight: VecDeque<(OpId, u64)>,
    busy_until: u64,
    page_writes: (u64, u64),
    /// The most page reads that one turn has started.
    reads_max: usize,
    keys: usize,
    item_bytes: usize,
}

impl Client {
    fn new(config: StoreConfig, device: Device, keys: usize, item_bytes: usize) -> Client {
        let mut rig = Rig::new(config, 2);
        let group = rig.create();
        rig.settle();
        let (in_flight, busy_until, page_writes) = (VecDeque::new(), 0, (0, 0));
        Client {
            rig,
            group,
            device,
            in_flight,
            busy_until,
            page_writes,
            reads_max: 0,
            keys,
            item_bytes,
        }
    }

    /// A turn, and the ends of operations until the next one.
    fn turn(&mut self) {
        let rig = &mut self.rig;
        rig.now.0 += TURN_NANOS;
        while let Some((op, at)) = self.in_flight.front().copied()
            && at <= rig.now.0
        {
            self.in_flight.pop_front();
            let done = rig.disk.complete(op).expect("in flight");
            rig.store.disk_done(done, rig.now);
            rig.advance();
        }
        rig.store.turn(rig.now, &mut rig.ops);
        let is_read = |op: &&DiskOp| matches!(op, DiskOp::Read { file: ShardFile::Pages, .. });
        self.reads_max = self.reads_max.max(rig.ops.iter().filter(is_read).count());
        for op in rig.ops.drain(..) {
            if let DiskOp::Write { bytes, file: ShardFile::Pages, .. } = &op {
                self.page_writes.0 += 1;
                self.page_writes.1 += (*bytes / BLOCK_BYTES) as u64;
            }
            self.busy_until = self.busy_until.max(rig.now.0) + self.device.nanos(&op);
            rig.disk.submit(op);
            let id = rig.disk.in_flight().last().expect("just submitted");
            self.in_flight.push_back((id, self.busy_until));
        }
    }

    /// Up to `each_turn` writes a turn for this long.
    fn run(&mut self, millis: u64, each_turn: usize) -> Seen {
        let began = self.rig.now.0;
        let end = began + millis * Nanos::PER_MILLI;
        let mut seen = Seen::default();
        let mut refused_at = None;
        let first = self.rig.store.checkpointer.number();
        while self.rig.now.0 < end {
            let window = ((self.rig.now.0 - began) / (100 * Nanos::PER_MILLI)) as usize;
            seen.taken.resize(window + 1, 0);
            for _ in 0..each_turn {
                let number = self.rig.random.below(self.keys);
                let put = self.put(number);
                match put {
                    Ok(_) => {
                        let now = self.rig.now.0;
                        let waited = refused_at.take().map_or(0, |at| now - at);
                        seen.wait_nanos_max = seen.wait_nanos_max.max(waited);
                        seen.taken[window] += 1;
                    }
                    Err(Refused::Overloaded) => {
                        refused_at.get_or_insert(self.rig.now.0);
                        break;
                    }
                    Err(other) => panic!("{other}"),
                }
            }
            self.turn();
            let stuck = refused_at.is_some_and(|at| self.rig.now.0 - at > 5 * Nanos::PER_SECOND);
            assert!(!stuck, "{}", self.rig.store.checkpoint_phase());
            let last = self.rig.store.stats().checkpoint_nanos;
            seen.checkpoint_nanos_max = seen.checkpoint_nanos_max.max(last);
        }
        seen.page_writes = std::mem::take(&mut self.page_writes);
        seen.checkpoints = self.rig.store.checkpointer.number() - first;
        seen
    }

    fn put(&mut self, number: usize) -> Result<Ticket, Refused> {
        let mut key = SimRandom::new(number as u64).bits().to_be_bytes().to_vec();
        key.extend_from_slice(&(number as u64).to_be_bytes());
        self.rig.put(self.group, &key, self.item_bytes)
    }

    /// What the device needs for the most that can be before a log write: page writes, batches of
    /// the log, and a checkpoint's flushes and superblock.
    fn in_flight_nanos(&self) -> u64 {
        let log = &self.rig.config.log;
        let operations = WRITES_MAX as u64 + u64::from(log.in_flight_max) + 1;
        let bytes = WRITES_MAX * WRITE_BLOCKS * BLOCK_BYTES
            + log.in_flight_max as usize * log.batch_bytes_max as usize
            + BLOCK_BYTES;
        operations * self.device.nanos_each
            + bytes as u64 * Nanos::PER_SECOND / self.device.bytes_per_second
            + 2 * self.device.flush_nanos
            + 10 * TURN_NANOS
    }

    /// Ends the load, and finds everything again.
    fn end(mut self) {
        self.in_flight.clear();
        self.rig.settle();
        self.rig.reopen();
    }
}

/// Memory for a few megabytes of entries, a log of four.
fn config() -> StoreConfig {
    let mut config = tiny();
    config.log.segment_bytes = 1 << 20;
    config.log.segments = 4;
    config.log.batch_bytes_max = 64 << 10;
    config.overlay_generation_bytes = 8 << 20;
    config.cache_bytes = 16 << 20;
    config.checkpoint_rest_nanos = 4 * Nanos::PER_MILLI;
    config.checkpoint_interval_nanos = 3_600 * Nanos::PER_SECOND;
    config
}

#[test]
fn writes_beyond_the_devices_speed_are_slowed_by_the_checkpoint_and_not_stopped() {
    let device = Device { nanos_each: 60_000, bytes_per_second: 20 << 20, flush_nanos: 3_000_000 };
    let mut client = Client::new(config(), device, 20_000, 300);
    client.run(8_000, 64);
    let seen = client.run(8_000, 64);
    let mean = seen.taken.iter().sum::<u64>() / seen.taken.len() as u64;
    let least = seen.taken.iter().min().expect("eighty windows");
    println!("{seen:?}, mean {mean}");
    assert!(seen.checkpoints >= 10 && seen.checkpoint_nanos_max > 300 * Nanos::PER_MILLI);
    assert!(seen.wait_nanos_max <= 30 * Nanos::PER_MILLI);
    assert!(least * 3 >= 2 * mean, "{least} writes in one tenth of a second, {mean} in most");
    client.end();
}

/// Here the overlay is the limit, not the log, and it takes its memory in chunks of 2,000 entries.
#[test]
fn saturated_writes_to_a_table_larger_than_memory_are_even() {
    let device =
        Device { nanos_each: 20_000, bytes_per_second: 400 << 20, flush_nanos: 10_000_000 };
    let mut config = StoreConfig { overlay_generation_bytes: 16 << 20, ..config() };
    (config.log.segments, config.cache_bytes, config.overlay_fill_percent) = (80, 8 << 20, 75);
    let mut client = Client::new(config, device, 60_000, 900);
    client.run(2_500, 64);
    let seen = client.run(2_500, 64);
    let mean = seen.taken.iter().sum::<u64>() / seen.taken.len() as u64;
    assert!(
        seen.checkpoints >= 3 && seen.checkpoint_nanos_max > 300 * Nanos::PER_MILLI,
        "{seen:?}"
    );
    assert!(seen.wait_nanos_max <= 15 * Nanos::PER_MILLI, "{seen:?}");
    assert!(seen.taken.iter().all(|taken| taken.abs_diff(mean) <= mean / 3), "{seen:?}");
    client.end();
}

#[test]
fn writes_are_called_pressed_before_they_wait_and_not_where_the_device_has_time() {
    let device = Device { nanos_each: 60_000, bytes_per_second: 20 << 20, flush_nanos: 3_000_000 };
    // Of eight seconds with writes in one of every so many milliseconds: those that were called pressed, and those in
    // which a write waited for the checkpoint, with a warning before and without.
    let seen = |each_turn: usize, every: u64| {
        let mut client = Client::new(config(), device, 20_000, 300);
        client.run(2_000, 64);
        client.run(2_000, 0);
        let (first, mut pressed, mut waited) = (client.rig.store.checkpointer.number(), 0, [0, 0]);
        for millis in 0..8_000_u64 {
            let was_pressed = client.rig.store.are_writes_pressed();
            client.run(1, if millis.is_multiple_of(every) { each_turn } else { 0 });
            pressed += u64::from(was_pressed);
            waited[usize::from(!was_pressed)] += u64::from(
                client
                    .rig
                    .store
                    .checkpointer
                    .admit_at_pace(
                        Tenant::default(),
                        &client.rig.store.wal,
                        &client.rig.store.memtable,
                    )
                    .is_err(),
            );
        }
        assert!(client.rig.store.checkpointer.number() >= first + 2);
        (pressed, waited)
    };
    let (pressed, [warned, unwarned]) = seen(64, 1);
    assert!(pressed > 4_000 && warned > 100 * unwarned.max(1), "{pressed} {warned} {unwarned}");
    assert_eq!(seen(1, 20), (0, [0, 0]));
}

/// Bitmaps and superblocks, which are written one by one, count as well. Measured: 26 and 14 blocks a
/// write; when pages of a merge did not wait for their neighbours, it was 10 where all are rewritten.
#[test]
fn pages_leave_in_long_writes_also_where_few_are_rewritten() {
    let device = Device { nanos_each: 60_000, bytes_per_second: 20 << 20, flush_nanos: 3_000_000 };
    let mut client = Client::new(config(), device, 20_000, 300);
    client.run(3_000, 64);
    let (writes, blocks) = client.run(3_000, 64).page_writes;
    println!("all: {:.1} blocks a write", blocks as f64 / writes as f64);
    assert!(blocks > 20 * writes);
    client.end();

    let interval = Nanos::PER_SECOND / 2;
    let config = StoreConfig { checkpoint_interval_nanos: interval, ..config() };
    let mut client = Client::new(config, device, 60_000, 300);
    client.run(4_000, 64);
    client.run(10_000, 1);
    let (writes, blocks) = client.run(2_000, 1).page_writes;
    println!("few: {:.1} blocks a write", blocks as f64 / writes as f64);
    assert!(blocks > 7 * writes);
    client.end();
}

/// A device and a load of any speed, with checkpoints that begin when `log_fill_percent` of the log
/// is in use: the longest wait, as a part of what the device needs for what may be in flight.
fn longest_wait(seed: u64, log_fill_percent: u8) -> f64 {
    let mut random = SimRandom::new(seed);
    let device = Device {
        nanos_each: 20_000 + random.below(200_000) as u64,
        bytes_per_second: (5 + random.below(95) as u64) << 20,
        flush_nanos: random.below(20_000_000) as u64,
    };
    let mut config = config();
    config.log.segments = 3 + random.below(4) as u32;
    config.log_fill_percent = log_fill_percent;
    config.overlay_fill_percent = [25, 50, 90][random.below(3)];
    let keys = 500 + random.below(20_000);
    let mut client = Client::new(config, device, keys, 50 + random.below(900));
    let each_turn = 1 + random.below(64);
    client.run(1_000, each_turn);
    let (seen, bound) = (client.run(2_000, each_turn), client.in_flight_nanos());
    let part = seen.wait_nanos_max as f64 / bound as f64;
    println!("seed {seed}: {part:.2} of {:.1} ms, {device:?} {seen:?}", bound as f64 / 1e6);
    assert!(seen.taken.iter().sum::<u64>() > 0);
    client.end();
    part
}

#[test]
fn at_any_speed_a_write_waits_at_most_for_what_the_device_has_in_flight() {
    let waits = (0..or_soak(1, 14)).map(|seed| longest_wait(seed, [25, 50][seed as usize % 2]));
    let longest = waits.fold(0.0, f64::max);
    println!("longest wait: {longest:.2} of what may be in flight");
    assert!(longest <= 1.0);
}

/// Then there is little room to spread the writes over that come meanwhile.
#[test]
fn checkpoints_that_begin_in_a_nearly_full_log_make_writes_wait_longer_but_nothing_is_stuck() {
    let seeds = [23, 36, 57].into_iter().take(or_soak(1, 3));
    let longest = seeds.map(|seed| longest_wait(seed, 90)).fold(0.0, f64::max);
    println!("longest wait: {longest:.2} of what may be in flight");
    assert!(longest < 4.0);
}

#[test]
fn pages_hurry_where_the_log_is_tight_although_no_write_waits_yet() {
    let most_in_flight = |free_percent: u64| {
        let device = Device { nanos_each: 60_000, bytes_per_second: 20 << 20, flush_nanos: 0 };
        let mut client = Client::new(config(), device, 20_000, 300);
        let all = client.rig.config.log.client_bytes();
        // No checkpoint begins beside one that is under way, and this one is far from its end.
        client.rig.store.checkpointer.force_phase(Phase::Committing);
        client.rig.store.checkpointer.force_blocked(true);
        while client.rig.store.wal.log().free_bytes() * 100 > all * free_percent {
            client.run(1, 2);
        }
        client.run(20, 0);
        client.rig.store.checkpointer.force_phase(Phase::Idle);
        client.rig.store.checkpointer.force_blocked(false);
        client.rig.store.checkpointer.want();
        client.turn();
        let mut most = 0;
        while !client.rig.store.checkpointer.is_idle() {
            client.turn();
            most = most.max(client.rig.store.checkpointer.page_writes());
        }
        client.end();
        most
    };
    let (roomy, tight) = (most_in_flight(50), most_in_flight(15));
    assert!(tight >= 2 * roomy, "{roomy} and {tight} writes");
}

/// A fast device, and a log of 32 MB that is far from full.
fn roomy(checkpoint_rest_nanos: u64) -> Client {
    let device = Device { nanos_each: 10_000, bytes_per_second: 1 << 30, flush_nanos: 0 };
    let mut config = StoreConfig { checkpoint_rest_nanos, ..config() };
    (config.log.segments, config.checkpoint_interval_nanos) = (32, Nanos::PER_SECOND);
    config.overlay_generation_bytes = 128 << 20;
    let mut client = Client::new(config, device, 10_000, 300);
    client.run(20, 64);
    while client.rig.store.checkpointer.is_idle() {
        client.run(1, 1);
        client.run(20, 0);
    }
    client
}

/// Until the checkpoint under way is over, with so many writes a turn for one of every `every` milliseconds: how many
/// milliseconds that takes, and the most blocks of pages that were written in one of them.
fn rest_of_checkpoint(mut client: Client, each_turn: usize, every: u64) -> (u64, u64) {
    let (number, mut millis, mut most) = (client.rig.store.checkpointer.number(), 0_u64, 0);
    while client.rig.store.checkpointer.number() == number {
        let each_turn = if millis.is_multiple_of(every) { each_turn } else { 0 };
        let seen = client.run(1, each_turn);
        // Writes wait for moments while the file grows, but never for a rest.
        assert!(seen.wait_nanos_max <= 3 * TURN_NANOS, "after {millis} ms: {seen:?}");
        assert!(seen.taken[0] >= 5 * each_turn as u64, "after {millis} ms: {seen:?}");
        (millis, most) = (millis + 1, most.max(seen.page_writes.1));
    }
    client.end();
    (millis, most)
}

#[test]
fn a_checkpoint_takes_its_time_only_while_clients_write_and_nobody_waits_for_it() {
    const REST_NANOS: u64 = 8 * Nanos::PER_MILLI;
    let (leisurely_millis, most) = rest_of_checkpoint(roomy(REST_NANOS), 1, 20);
    assert!(
        leisurely_millis > 100 && most <= 2 * WRITE_BLOCKS as u64,
        "{leisurely_millis} ms, {most}"
    );
    let mut wanted = roomy(REST_NANOS);
    wanted.rig.store.checkpointer.want();
    for (why, client, each_turn, every) in [
        ("it is wanted", wanted, 1, 20),
        ("nothing is written", roomy(REST_NANOS), 0, 1),
        ("writes use up the room", roomy(REST_NANOS), 16, 1),
    ] {
        let (millis, _) = rest_of_checkpoint(client, each_turn, every);
        assert!(2 * millis < leisurely_millis, "{why}: {millis} of {leisurely_millis} ms");
    }
}

#[test]
fn a_throttled_checkpoint_ends_within_its_interval_however_long_its_pauses_are() {
    let (millis, _) = rest_of_checkpoint(roomy(200 * Nanos::PER_MILLI), 1, 45);
    assert!((500..1_100).contains(&millis), "{millis} ms");
}

#[test]
fn a_checkpoint_does_not_pause_while_writes_wait_for_it() {
    let [plain, resting] = [0, 20].map(|millis| {
        let device = Device { nanos_each: 20_000, bytes_per_second: 100 << 20, flush_nanos: 0 };
        let config = StoreConfig { checkpoint_rest_nanos: millis * Nanos::PER_MILLI, ..config() };
        let mut client = Client::new(config, device, 20_000, 300);
        client.run(500, 64);
        client.run(1_000, 64).taken.iter().sum::<u64>()
    });
    println!("{resting} writes with pauses, {plain} without");
    assert!(resting * 100 >= plain * 99);
}

#[test]
fn large_values_are_read_side_by_side_for_snapshots_and_ranges() {
    for descending in [None, Some(false), Some(true)] {
        let mut rig = Rig::new(tiny(), 2);
        let id = rig.create();
        (0..20_u64).for_each(|number| rig.put_patiently(id, &number.to_be_bytes(), 4_000));
        rig.checkpoint_if_changed();
        rig.cold_start();
        let (group, now) = (rig.ordinal(id), rig.now);
        let (pin, _) = rig.store.pin_snapshot(group, forebay_core::ids::Slot(1), now).unwrap();
        let is_read = |store: &mut Store| match descending {
            None => matches!(
                store.read_snapshot(pin, &[], now),
                crate::store::SnapshotRead::Part { .. }
            ),
            Some(descending) => match store.range(
                group,
                Bound::Unbounded,
                Bound::Unbounded,
                descending,
                &mut |_, _| Visit::Continue,
            ) {
                RangeEnd::Wait(page) => {
                    store.fetch(page);
                    false
                }
                end => matches!(end, RangeEnd::Exhausted),
            },
        };
        let mut waits = 0;
        while !is_read(&mut rig.store) {
            rig.settle();
            waits += 1;
            assert!(waits < 8, "{descending:?}");
        }
        assert!(waits > 1, "the cache was cold");
    }
}

#[test]
fn the_rest_of_a_batch_is_not_paced_but_cannot_overfill_the_log() {
    let device = Device { nanos_each: 60_000, bytes_per_second: 20 << 20, flush_nanos: 3_000_000 };
    let mut client = Client::new(config(), device, 20_000, 300);
    let burst = |client: &mut Client| (0..20_000).take_while(|it| client.put(*it).is_ok()).count();
    while client.rig.store.checkpointer.is_idle() {
        client.run(1, 2);
    }
    // Until the pacer, and not a lack of the log's buffers, has ended a burst.
    let has_passed = (0..2_000).any(|_| {
        client.turn();
        burst(&mut client);
        client.rig.store.checkpointer.set_within_batch(true);
        let rest = burst(&mut client);
        client.rig.store.checkpointer.set_within_batch(false);
        assert!(rest < 20_000);
        rest > 0
    });
    assert!(has_passed);
    client.run(100, 1);
    client.end();
}

#[test]
fn merges_start_few_reads_at_once_while_requests_read_pages() {
    let device = Device { nanos_each: 20_000, bytes_per_second: 400 << 20, flush_nanos: 1_000_000 };
    let mut client =
        Client::new(StoreConfig { cache_bytes: 8 << 20, ..config() }, device, 60_000, 900);
    client.run(2_000, 64);
    client.rig.store.pages.put_requests_first(client.rig.now);
    let [yielding, afterwards] = [(); 2].map(|()| {
        client.reads_max = 0;
        client.run(900, 64);
        client.reads_max
    });
    assert!(yielding > 0 && 2 * yielding <= afterwards, "{yielding} and {afterwards} reads");
}
