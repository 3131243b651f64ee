//! Shards and GAC servers together, in simulated time.

use std::cmp::Reverse;
use std::collections::BinaryHeap;

use super::*;
use crate::ids::TableId;
use crate::liveness::Peer;
use crate::time::Nanos;

const MILLI: u64 = Nanos::PER_MILLI;
const SECOND: u64 = Nanos::PER_SECOND;
const TABLE: TableId = TableId(77);

/// A linear congruential generator: the same numbers in every run.
struct Random(u64);

impl Random {
    fn below(&mut self, end: u64) -> u64 {
        self.0 =
            self.0.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        (self.0 >> 33) % end.max(1)
    }

    /// Between two events of so many a second.
    fn pause(&mut self, a_second: f64) -> u64 {
        let unit = (self.below(1 << 30) + 1) as f64 / f64::from(1 << 30);
        (-unit.ln() / a_second * SECOND as f64) as u64
    }
}

/// A cluster whose clients ask for writes of one unit.
struct World {
    random: Random,
    shards: Vec<Admission>,
    /// Each shard's clock runs by so many millionths too fast.
    drift: Vec<i64>,
    servers: Vec<(GrantServer, bool)>,
    /// What was served, by hundredths of a second.
    served: Vec<u32>,
    throttled: u64,
    asked: u32,
    /// Those who were sent away: when they come back, to which shard, and who they are.
    back: BinaryHeap<Reverse<(u64, usize, u32)>>,
    now: u64,
}

impl World {
    fn new(shards: usize, write_units: u64, seed: u64) -> World {
        World::with_servers(2, shards, write_units, seed)
    }

    fn with_servers(servers: usize, shards: usize, write_units: u64, seed: u64) -> World {
        let capacity = Capacity::Provisioned { read_units: 1, write_units };
        let part = (1, shards as u64);
        let shard = |_| {
            let mut shard = Admission::new(Caps::default(), Nanos(SECOND));
            shard.set_capacity(TABLE, capacity, [part; 2], Nanos(SECOND));
            shard
        };
        let servers = (0..servers).map(|_| {
            let mut server = GrantServer::default();
            server.set_shards((0..shards as u32).map(Peer), Nanos(SECOND));
            (server, true)
        });
        World {
            random: Random(seed),
            shards: (0..shards).map(shard).collect(),
            drift: (0..shards as i64).map(|shard| 300 * (shard - 1)).collect(),
            servers: servers.collect(),
            served: Vec::new(),
            throttled: 0,
            asked: 0,
            back: BinaryHeap::new(),
            now: SECOND,
        }
    }

    fn clock(&self, shard: usize) -> Nanos {
        Nanos(self.now.saturating_add_signed(self.now as i64 / 1_000_000 * self.drift[shard]))
    }

    /// Sets the table's limit, and tells each shard which of the partitions it leads.
    fn configure(&mut self, write_units: u64, leaders: &[usize]) {
        let capacity = Capacity::Provisioned { read_units: 1, write_units };
        for shard in 0..self.shards.len() {
            let led = leaders.iter().filter(|leader| **leader == shard).count();
            let (part, clock) = ((led as u64, leaders.len() as u64), self.clock(shard));
            self.shards[shard].set_capacity(TABLE, capacity, [part; 2], clock);
        }
    }

    /// Write units that all shards together have saved.
    fn saved(&mut self) -> i64 {
        let mut saved = 0;
        for shard in 0..self.shards.len() {
            let clock = self.clock(shard);
            saved += self.shards[shard].reports(clock)[1].saved;
        }
        saved / 1000
    }

    /// When each server looks next.
    fn looks(&self) -> Vec<u64> {
        (0..self.servers.len() as u64).map(|at| self.now + (13 + 55 * at) % 100 * MILLI).collect()
    }

    /// One look of a server: what every shard says, and what each is told; some of it is lost.
    fn look(&mut self, server: usize) {
        let now = Nanos(self.now);
        if !self.servers[server].1 {
            return;
        }
        self.servers[server].0.distribute(now);
        for shard in 0..self.shards.len() {
            if self.random.below(50) == 0 {
                continue;
            }
            let (clock, peer) = (self.clock(shard), Peer(shard as u32));
            for grant in self.servers[server].0.grants(peer) {
                self.shards[shard].apply_grant(server as u64 + 1, grant, clock);
            }
            let reports = self.shards[shard].reports(clock);
            self.servers[server].0.report(peer, true, reports.into_iter(), now);
        }
    }

    /// Clients ask each shard for so much a second, over its two partitions. With `honours` they come back when
    /// they are told to; otherwise they go.
    fn run(&mut self, seconds: u64, wanted: &[f64], honours: bool) {
        let end = self.now + seconds * SECOND;
        let mut next: Vec<u64> =
            wanted.iter().map(|wanted| self.now + self.random.pause(*wanted)).collect();
        let mut looks = self.looks();
        while self.now < end {
            let new = (0..next.len()).min_by_key(|shard| next[*shard]).expect("shards");
            let look = (0..looks.len()).min_by_key(|at| looks[*at]).expect("servers");
            let again = self.back.peek().map_or(u64::MAX, |Reverse((at, ..))| *at);
            if looks[look] <= next[new].min(again) {
                self.now = looks[look];
                self.look(look);
                looks[look] += 100 * MILLI;
                continue;
            }
            let (shard, request_hash) = if again <= next[new] {
                let Reverse((at, shard, request_hash)) = self.back.pop().expect("just seen");
                self.now = at;
                (shard, request_hash)
            } else {
                self.now = next[new];
                next[new] += self.random.pause(wanted[new]).max(1);
                self.asked += 1;
                (new, self.asked)
            };
            if let Err(nanos) = self.write(shard, request_hash % 2, request_hash)
                && honours
            {
                let jitter = self.random.below(nanos / 8);
                self.back.push(Reverse((self.now + nanos + jitter, shard, request_hash)));
            }
        }
    }

    /// Clients that ask for the next write when one is served, and come back when they are told to: while they wait
    /// at one shard they ask no other. Requests go to the partitions alike, and `leaders` are the shards of those.
    fn run_closed(&mut self, seconds: u64, clients: usize, leaders: &[usize]) {
        let end = self.now + seconds * SECOND;
        let mut looks = self.looks();
        while self.back.len() < clients {
            self.ask_next(leaders.len());
        }
        while self.now < end {
            let look = (0..looks.len()).min_by_key(|at| looks[*at]).expect("servers");
            let Reverse((at, partition, request_hash)) = *self.back.peek().expect("clients");
            self.now = at.min(looks[look]);
            if looks[look] <= at {
                self.look(look);
                looks[look] += 100 * MILLI;
                continue;
            }
            self.back.pop();
            match self.write(leaders[partition], partition as u32, request_hash) {
                Ok(()) => self.ask_next(leaders.len()),
                Err(nanos) => {
                    let jitter = self.random.below((nanos / 4).min(100 * MILLI));
                    self.back.push(Reverse((self.now + nanos + jitter, partition, request_hash)));
                }
            }
        }
    }

    fn ask_next(&mut self, partitions: usize) {
        self.asked += 1;
        let at = self.now + MILLI + self.random.below(4 * MILLI);
        self.back.push(Reverse((at, self.random.below(partitions as u64) as usize, self.asked)));
    }

    /// One write; after how long it shall come back, if it is not served.
    fn write(&mut self, shard: usize, group: u32, request_hash: u32) -> Result<(), u64> {
        let (entry, clock) = (one_write(TABLE.0, group, request_hash), self.clock(shard));
        if let Err(throttle) = self.shards[shard].admit(&entry, clock) {
            self.throttled += 1;
            return Err(throttle.retry_after_nanos);
        }
        self.shards[shard].settle(group, entry.operation, entry.minimum, entry.minimum);
        let slot = (self.now / (10 * MILLI)) as usize;
        self.served.resize(self.served.len().max(slot + 1), 0);
        self.served[slot] += 1;
        Ok(())
    }

    /// Units a second that were served since `from`.
    fn rate_since(&self, from: u64) -> f64 {
        let served: u32 = self.served.iter().skip((from / (10 * MILLI)) as usize).sum();
        f64::from(served) * SECOND as f64 / (self.now - from) as f64
    }

    /// The least and the most that was served in any ten seconds since `from`, a second.
    fn any_ten_seconds(&self, from: u64) -> (f64, f64) {
        let since = &self.served[(from / (10 * MILLI)) as usize..];
        let sums = since.windows(1000).map(|slots| slots.iter().sum::<u32>());
        let (least, most) =
            sums.fold((u32::MAX, 0), |(least, most), sum| (least.min(sum), most.max(sum)));
        (f64::from(least) / 10.0, f64::from(most) / 10.0)
    }
}

#[test]
fn a_table_gets_its_limit_and_no_more_wherever_its_traffic_is() {
    for (seed, honours) in [(1, false), (2, true), (3, true), (4, true), (5, false), (6, true)] {
        let mut world = World::new(4, 2000, seed);
        // Until what was there at the beginning is used up.
        world.run(40, &[1500.0, 900.0, 300.0, 60.0], honours);
        let from = world.now;
        world.run(20, &[1500.0, 900.0, 300.0, 60.0], honours);
        // One server dies, the other one, and each comes back knowing nothing.
        for server in [0, 1] {
            world.servers[server] = (GrantServer::default(), false);
            world.run(5, &[1500.0, 900.0, 300.0, 60.0], honours);
            world.servers[server].1 = true;
            let now = Nanos(world.now);
            world.servers[server].0.set_shards((0..4).map(Peer), now);
            world.run(5, &[1500.0, 900.0, 300.0, 60.0], honours);
        }
        let (least, most) = world.any_ten_seconds(from);
        assert!(most <= 2000.0 * 1.007, "seed {seed}: {most} units a second");
        assert!(least >= 2000.0 * 0.995, "seed {seed}: {least} units a second");
    }
}

#[test]
fn a_limit_stays_exact_when_a_lead_moves() {
    for (seed, after) in [(1, [0, 0, 1, 1, 1, 1, 2, 2]), (2, [0, 0, 2, 1, 1, 1, 2, 2])] {
        let mut world = World::new(3, 2000, seed);
        world.run_closed(22, 480, &[0, 0, 0, 1, 1, 1, 2, 2]);
        let from = world.now - 12 * SECOND;
        world.run_closed(20, 480, &after);
        let (least, most) = world.any_ten_seconds(from);
        assert!(least >= 2000.0 * 0.99 && most <= 2000.0 * 1.01, "seed {seed}: {least} to {most}");
    }
}

#[test]
fn of_two_servers_the_one_that_grants_less_over_time_counts() {
    // Of 1,000 units a second for 20 s. Each server grants so many sixteenths in turn, the second 50 ms after the first.
    let saved = |parts: [&[u64]; 2]| {
        let mut shard = Admission::new(Caps::default(), Nanos(0));
        let capacity = Capacity::Provisioned { read_units: 1, write_units: 1000 };
        shard.set_capacity(TABLE, capacity, [(0, 1); 2], Nanos(0));
        for look in 0..400 {
            let own = parts[look % 2];
            let part = own[look / 2 % own.len()] << 28;
            let grant = Grant { table: TABLE.0, operation: Operation::Write, part, moved: 0 };
            shard.apply_grant(look as u64 % 2, &grant, Nanos(look as u64 * 50 * MILLI));
        }
        shard.reports(Nanos(20 * SECOND))[1].saved / 1000
    };
    for parts in [[&[16][..], &[8]], [&[8], &[16]], [&[8, 7, 9], &[8, 7, 9]]] {
        assert!((9_900..=10_100).contains(&saved(parts)), "{parts:?}: {}", saved(parts));
    }
}

#[test]
fn a_short_gap_in_grants_changes_no_part() {
    let mut world = World::new(4, 2000, 5);
    let wanted = [1800.0, 900.0, 300.0, 60.0];
    world.run(15, &wanted, true);
    let from = world.now;
    for (lives, seconds) in [(false, 1), (true, 10)] {
        world.servers.iter_mut().for_each(|server| server.1 = lives);
        world.run(seconds, &wanted, true);
    }
    let (least, most) = world.any_ten_seconds(from);
    assert!(most <= 2040.0 && least >= 1940.0, "{least} to {most}");
}

#[track_caller]
fn assert_near(rate: f64, limit: u64, case: &str) {
    assert!((rate / limit as f64 - 1.0).abs() <= 0.04, "{case}: {rate} of {limit} units a second");
}

#[test]
fn a_table_keeps_its_capacity_after_the_last_gac_server_dies_and_leaders_change() {
    for (seed, servers) in [(1, 1), (2, 1), (3, 3), (4, 20)] {
        let mut world = World::with_servers(servers, 3, 300, seed);
        world.run_closed(20, 8, &[0, 1, 2]);
        world.servers.iter_mut().for_each(|server| server.1 = false);
        for leaders in [[0, 1, 2], [0, 0, 2], [1, 1, 1]] {
            world.configure(300, &leaders);
            world.run_closed(10, 8, &leaders);
            let from = world.now;
            world.run_closed(40, 8, &leaders);
            assert_near(world.rate_since(from), 300, &format!("seed {seed}, {leaders:?}"));
        }
    }
}

#[test]
fn a_table_keeps_its_capacity_while_many_gac_servers_come_and_go() {
    for (seed, servers) in [(1, 3), (2, 20)] {
        let mut world = World::with_servers(servers, 4, 1000, seed);
        let wanted = [900.0, 450.0, 150.0, 30.0];
        world.run(20, &wanted, false);
        let from = world.now;
        for _ in 0..20 {
            let restarted = world.random.below(servers as u64) as usize;
            let mut server = GrantServer::default();
            server.set_shards((0..4).map(Peer), Nanos(world.now));
            world.servers[restarted] = (server, false);
            world.run(1, &wanted, false);
            world.servers[restarted].1 = true;
            world.run(1, &wanted, false);
        }
        let (least, most) = world.any_ten_seconds(from);
        assert!(least >= 980.0 && most <= 1020.0, "{servers} servers: {least} to {most}");
    }
}

#[test]
fn a_table_gets_its_capacity_after_every_change_up_or_down() {
    for (seed, lives, leaders) in [(1, true, [0, 1, 2]), (2, true, [0; 3]), (3, false, [0, 1, 1])] {
        let mut world = World::with_servers(3, 3, 300, seed);
        world.servers.iter_mut().for_each(|server| server.1 = lives);
        for (limit, seconds) in [(300, 40), (1200, 20), (5, 400), (600, 20), (50, 100)] {
            world.configure(limit, &leaders);
            world.run_closed(12, 16, &leaders);
            let (from, saved) = (world.now, world.saved());
            world.run_closed(seconds, 16, &leaders);
            // Savings from a higher limit may still be spent.
            let from_savings = (saved - world.saved()).max(0) as f64 / seconds as f64;
            assert_near(world.rate_since(from) - from_savings, limit, &format!("seed {seed}"));
        }
    }
}

#[test]
fn a_table_gets_all_that_its_equal_partitions_give() {
    for lives in [true, false] {
        let mut world = World::new(3, 3000, 8);
        world.servers.iter_mut().for_each(|server| server.1 = lives);
        world.run_closed(10, 32, &[0, 1, 2]);
        let from = world.now;
        world.run_closed(20, 32, &[0, 1, 2]);
        assert_near(world.rate_since(from), 3000, &format!("GAC {lives}"));
    }
}

#[test]
fn savings_never_exceed_five_minutes_of_the_present_capacity() {
    for lives in [true, false] {
        let mut world = World::new(3, 100, 6);
        world.servers.iter_mut().for_each(|server| server.1 = lives);
        world.run(320, &[1.0; 3], false);
        assert!(world.saved() >= 290 * 100, "{} units", world.saved());
        // The traffic moves from shard to shard with the leadership, and then the limit is lowered.
        for (limit, leader) in [(100, 0), (100, 1), (10, 1), (10, 2)] {
            let mut wanted = [0.1; 3];
            wanted[leader] = 0.4 * limit as f64;
            for _ in 0..60 {
                world.configure(limit, &[leader]);
                let seconds = world.saved() / limit as i64;
                assert!(seconds <= 312, "GAC {lives}, shard {leader}: {seconds} s of {limit}");
                world.run(10, &wanted, false);
            }
        }
    }
}

#[test]
fn a_debt_outlives_a_leader_change_and_throttles_do_not_understate_it() {
    let mut world = World::new(3, 1, 7);
    world.configure(1, &[0]);
    world.run(5, &[1e-6; 3], false);
    let (began, clock) = (world.now, world.clock(0));
    world.shards[0].admit(&one_write(TABLE.0, 0, 0), clock).unwrap();
    world.shards[0].settle_write(0, 0, 400 * 1024);
    world.configure(1, &[1]);
    // The client's next write goes to the new leader.
    let (mut looks, mut waits) = (world.now, Vec::new());
    world.now += SECOND;
    loop {
        let back_at = world.now;
        while looks < back_at {
            world.now = looks;
            (0..2).for_each(|server| world.look(server));
            looks += 100 * MILLI;
        }
        world.now = back_at;
        let Err(nanos) = world.write(1, 0, 1) else { break };
        waits.push(nanos / MILLI);
        world.now += nanos;
    }
    let seconds = (world.now - began) / SECOND;
    assert!((385..=415).contains(&seconds), "served after {seconds} s: {waits:?}");
    let short = waits.iter().filter(|millis| **millis < 10_000).count();
    assert!(short <= 4, "{waits:?}");
}

#[test]
fn a_table_under_its_limit_is_never_throttled() {
    // Its partitions could not have that, if each had its even part.
    let mut world = World::new(4, 2000, 9);
    world.run(60, &[900.0, 500.0, 300.0, 100.0], true);
    assert_eq!(world.throttled, 0);
}

#[test]
fn what_was_saved_goes_where_it_is_wanted_and_is_no_more_than_that() {
    let mut world = World::new(4, 200, 11);
    world.run(400, &[1.0, 1.0, 1.0, 1.0], true);
    let from = (world.now / (10 * MILLI)) as usize;
    let saved = world.saved();
    assert!((290 * 200..309 * 200).contains(&saved), "{saved} units are saved");
    world.run(200, &[1900.0, 1.0, 1.0, 1.0], false);
    let served: u32 = world.served[from..].iter().sum();
    let all = saved + 200 * 200;
    assert!(f64::from(served) <= all as f64 * 1.01, "{served} of {all}");
    assert!(f64::from(served) >= all as f64 * 0.98, "{served} of {all}");
}

#[test]
fn a_table_is_not_throttled_for_long_beside_what_other_shards_have_saved() {
    let mut world = World::new(4, 400, 12);
    world.run(10, &[1.0; 4], true);
    let wanted = [1500.0, 1.0, 1.0, 1.0];
    world.run(15, &wanted, false);
    let from = world.now;
    world.run(11, &wanted, false);
    let (_, most) = world.any_ten_seconds(from);
    assert!(most <= 400.0 * 1.01, "savings still arrive: {most} units a second");
}

#[test]
fn a_throttle_names_its_cause_and_limit() {
    let mut shard = Admission::new(Caps::default(), Nanos(0));
    let capacity = Capacity::Provisioned { read_units: 6000, write_units: 10 };
    shard.set_capacity(TABLE, capacity, [(1, 1); 2], Nanos(0));
    let mut first = |operation, minimum, request_hash| {
        let replicas_allow_burst = true;
        let entry = Arrival {
            table: TABLE,
            group: 3,
            operation,
            minimum,
            replicas_allow_burst,
            request_hash,
        };
        loop {
            if let Err(throttle) = shard.admit(&entry, Nanos(0)) {
                return throttle;
            }
            shard.settle(3, operation, minimum, minimum);
        }
    };
    let write = first(Operation::Write, Units::write(0, 1), 1);
    assert_eq!(
        (write.cause, write.limit, write.retry_after_nanos),
        (Cause::Provisioned, 10, SECOND / 10)
    );
    let name = "TableWriteProvisionedThroughputExceeded";
    assert_eq!(write.cause.name(write.operation), name);
    let read = first(Operation::Read, Units::strong_read(1), 2);
    assert_eq!((read.cause, read.limit), (Cause::KeyRange, 3000));
    let consumed = shard.consumed(3);
    assert_eq!(consumed.units.map(|units| units.as_f64()), [3000.0, 10.0]);
    assert_eq!(consumed.throttled, [1, 1]);
    let by_cause: Vec<_> = consumed.by_cause().collect();
    assert_eq!(by_cause, [("TableReadKeyRangeThroughputExceeded", 1), (name, 1)]);
    shard.set_capacity(TABLE, Capacity::Unmetered, [(1, 1); 2], Nanos(0));
    let entry = Arrival {
        table: TABLE,
        group: 3,
        operation: Operation::Write,
        minimum: Units::write(0, 1),
        replicas_allow_burst: true,
        request_hash: 4,
    };
    assert_eq!(shard.admit(&entry, Nanos(0)), Ok(()));
}

#[test]
fn new_caps_bind_a_partition_that_is_in_use() {
    let caps = |partition_write_units| Caps { partition_write_units, ..Caps::default() };
    let mut shard = Admission::new(caps(100), Nanos(0));
    shard.set_capacity(TABLE, Capacity::OnDemand, [(1, 1); 2], Nanos(0));
    let entry = Arrival {
        table: TABLE,
        group: 3,
        operation: Operation::Write,
        minimum: Units::write(0, 1),
        replicas_allow_burst: false,
        request_hash: 1,
    };
    for (step, units) in (0..).zip([100, 10, 500]) {
        shard.set_caps(caps(units), Nanos(2 * step * SECOND));
        let mut served = |now| (0..).take_while(|_| shard.admit(&entry, now).is_ok()).count();
        served(Nanos(2 * step * SECOND));
        assert_eq!(served(Nanos((2 * step + 1) * SECOND)) as u64, units);
    }
}

#[test]
fn what_a_partition_saved_waits_while_a_member_elsewhere_has_no_room() {
    let caps = Caps { partition_write_units: 10, shard_units: 300, ..Caps::default() };
    let mut shard = Admission::new(caps, Nanos(0));
    let capacity = Capacity::Provisioned { read_units: 1, write_units: 1000 };
    shard.set_capacity(TABLE, capacity, [(1, 1); 2], Nanos(0));
    let minimum = Units::write(0, 1);
    let served = |shard: &mut Admission, replicas_allow_burst, now| {
        let operation = Operation::Write;
        let entry = Arrival {
            table: TABLE,
            group: 3,
            operation,
            minimum,
            replicas_allow_burst,
            request_hash: 1,
        };
        (0..).take_while(|_| shard.admit(&entry, now).is_ok()).count()
    };
    served(&mut shard, true, Nanos(0));
    let now = Nanos(20 * SECOND);
    assert_eq!(served(&mut shard, false, now), 10);
    assert!((180..=200).contains(&served(&mut shard, true, now)));

    // What it takes in for others needs its room as well.
    assert!(shard.has_spare_throughput(now));
    shard.count_replicated(Units::write(0, 100 * WRITE_UNIT_BYTES));
    assert!(!shard.has_spare_throughput(now) && shard.has_spare_throughput(now + SECOND));

    let mut server = GrantServer::default();
    server.set_shards((0..3).map(Peer), now);
    server.report(Peer(1), false, std::iter::empty(), now);
    server.report(Peer(2), true, std::iter::empty(), now);
    shard.set_saturated(server.saturated(), now);
    assert_eq!(shard.saturated(now), [Peer(1)]);
    assert!(shard.saturated(now + SECOND).is_empty(), "it was not said again");
}

#[test]
fn grants_may_be_late_only_once_every_shard_has_saved_a_second_of_the_whole_capacity() {
    let (mut server, at) = (GrantServer::default(), |second| Nanos(second * SECOND));
    server.set_shards((0..3).map(Peer), at(0));
    let idle = Report { table: TABLE.0, operation: Operation::Write, wanted: 5, saved: 0 };
    let (wanted, in_debt) = (Report { wanted: 500, ..idle }, Report { saved: -1, ..idle });
    for (start, has_room, report) in [(10, true, wanted), (20, true, in_debt), (30, false, idle)] {
        assert!(server.is_idle(at(start)));
        server.report(Peer(1), has_room, std::iter::once(report), at(start));
        server.report(Peer(1), true, std::iter::once(idle), at(start + 2));
        assert!(!server.is_idle(at(start + 3)) && server.is_idle(at(start + 4)));
    }
}

fn on_demand(now: Nanos) -> Admission {
    let mut shard = Admission::new(Caps::default(), now);
    shard.set_capacity(TABLE, Capacity::OnDemand, [(1, 1); 2], now);
    shard
}

#[test]
fn old_items_are_looked_for_as_long_as_some_cost_more_than_the_new_ones() {
    let looks = |shard: &mut Admission, large_every: usize| {
        let write = |number: &usize| {
            let looks = shard.wants_old_size(0);
            let old_bytes = if looks && number.is_multiple_of(large_every) { 5_000 } else { 0 };
            shard.settle_write(0, old_bytes, 100);
            looks
        };
        (1..=20_000).filter(write).count()
    };
    for mut shard in [on_demand(Nanos(SECOND)), Admission::new(Caps::default(), Nanos(SECOND))] {
        assert_eq!(looks(&mut shard, usize::MAX), 1_024);
        shard.end_second();
        assert_eq!(looks(&mut shard, 1_000), 20_000);
    }
}

#[test]
fn what_was_used_without_a_limit_is_no_debt() {
    let now = Nanos(SECOND);
    let mut shard = on_demand(now);
    let (operation, minimum) = (Operation::Write, Units::write(0, 0));
    let entry = Arrival {
        table: TABLE,
        group: 0,
        operation,
        minimum,
        replicas_allow_burst: true,
        request_hash: 0,
    };
    assert_eq!(shard.admit(&entry, now), Ok(()));
    shard.set_capacity(TABLE, Capacity::Unmetered, [(1, 1); 2], now);
    for _ in 0..100 {
        shard.settle_write(0, 0, 400_000);
    }
    shard.set_capacity(TABLE, Capacity::OnDemand, [(1, 1); 2], now);
    assert_eq!(shard.admit(&entry, now), Ok(()));
}

fn one_write(table: u64, group: u32, request_hash: u32) -> Arrival {
    let (table, operation, minimum) = (TableId(table), Operation::Write, Units::write(0, 0));
    Arrival { table, group, operation, minimum, replicas_allow_burst: true, request_hash }
}

fn provision(shard: &mut Admission, table: u64, write_units: u64, now: Nanos) {
    let capacity = Capacity::Provisioned { read_units: 1, write_units };
    shard.set_capacity(TableId(table), capacity, [(1, 1); 2], now);
}

#[test]
fn entering_freely_changes_no_answer() {
    for seed in 0..20 {
        let (mut random, mut now, mut free) = (Random(seed), Nanos(SECOND), 0);
        let caps = Caps { partition_write_units: 300, shard_units: 2_000, ..Caps::default() };
        let mut shards = [(); 2].map(|()| Admission::new(caps, now));
        for request_hash in 0..5_000 {
            if random.below(10) == 0 {
                now = now + random.below(40 * MILLI);
            }
            let group = random.below(4) as u32;
            let entry = one_write(u64::from(group % 3), group, request_hash % 50);
            if random.below(100) == 0 {
                let write_units = 20 + random.below(400);
                let capacity = match random.below(5) {
                    0 => Capacity::Unmetered,
                    1 => Capacity::OnDemand,
                    _ => Capacity::Provisioned { read_units: 1, write_units },
                };
                for shard in &mut shards {
                    shard.set_capacity(entry.table, capacity, [(1, 1); 2], now);
                }
            }
            let [fast, slow] = &mut shards;
            let is_free =
                fast.admit_fast((entry.table, group), entry.operation, entry.minimum, now);
            let entered = if is_free { Ok(()) } else { fast.admit(&entry, now) };
            assert_eq!(entered, slow.admit(&entry, now), "seed {seed}, request {request_hash}");
            free += u32::from(is_free);
            if entered.is_ok() {
                let bytes = random.below(4_000) as usize;
                shards.iter_mut().for_each(|shard| _ = shard.settle_write(group, 0, bytes));
            }
        }
        let throttled = shards[0].consumed_by_all().throttled[1];
        assert!(free > 300 && throttled > 30, "seed {seed}: {free} free, {throttled} throttled");
    }
}

#[test]
fn a_table_pays_for_no_other() {
    let now = Nanos(SECOND);
    let mut shard = Admission::new(Caps::default(), now);
    let write = |shard: &mut Admission, table, group, bytes| {
        let entered = shard.admit(&one_write(table, group, 0), now);
        entered.map(|()| shard.settle_write(group, 0, bytes)).is_ok()
    };
    for table in 0..3 {
        provision(&mut shard, table, 10 * (table + 1), now);
        assert!(write(&mut shard, table, table as u32, 0));
    }
    // The last table takes the place of the first, and a group without a limit the number of the second's.
    shard.set_capacity(TableId(0), Capacity::Unmetered, [(1, 1); 2], now);
    assert!(write(&mut shard, 0, 1, 400_000));
    let mut left = |table, group| (0..).take_while(|_| write(&mut shard, table, group, 0)).count();
    assert_eq!([left(1, 5), left(2, 2)], [19, 29]);
}

crate::catches! {
    GrantTwice => a_table_gets_its_limit_and_no_more_wherever_its_traffic_is,
}
