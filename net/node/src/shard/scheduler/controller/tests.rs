//! Golden traces of the controller's decisions, in `testdata/`.
//!
//! A line that begins with `>` is a command for a model of a shard, and the lines below it are the output.
//! `FOREBAY_UPDATE_PAGES=1` rewrites the output.
//!
//! | command | meaning |
//! |---|---|
//! | `offer TABLE RATE` | an application sends so many timed writes a second |
//! | `load TABLE WRITES` | a loader keeps so many timed writes in flight |
//! | `owe TABLE RATE` | so many index rows arrive each second |
//! | `checkpoint RATE` | the checkpoint makes space for so many writes a second |
//! | `quorum RATE` | the followers acknowledge so many writes a second |
//! | `elect MILLIS` | no write can be proposed for so long |
//! | `run MILLIS` | time passes; prints what each lane has seen |

use std::fmt::Write as _;

use forebay_storage::store::Tenant;

use super::*;

const WRITE_COST: u64 = 6;

#[derive(Clone, Copy, Debug)]
struct Write {
    lane: Lane,
    since: Nanos,
    is_timed: bool,
}

#[derive(Default)]
struct Source {
    per_second: u64,
    concurrency: u64,
    in_flight: u64,
}

#[derive(Default)]
struct Seen {
    completed: u64,
    refused: u64,
    expired: u64,
    millis_max: u64,
    overload: Option<Overload>,
}

/// A shard in steps of a millisecond.
#[derive(Default)]
struct Model {
    controller: Controller<Write>,
    now: Nanos,
    sources: BTreeMap<Lane, Source>,
    seen: BTreeMap<Lane, Seen>,
    checkpoint_rate: u64,
    quorum_rate: u64,
    elected_at: Nanos,
    proposed: VecDeque<Write>,
}

impl Model {
    /// The events of this millisecond, at so many a second.
    fn due(&self, per_second: u64) -> u64 {
        let millis = self.now.0 / Nanos::PER_MILLI;
        millis * per_second / 1_000 - (millis - 1) * per_second / 1_000
    }

    fn arrive(&mut self, lane: Lane) {
        let (write, table) =
            (Write { lane, since: self.now, is_timed: lane.class == Class::Client }, lane.tenant.0);
        if write.is_timed
            && let Err(overload) = self.controller.admit(table, self.now, self.now)
        {
            let seen = self.seen.entry(lane).or_default();
            return (seen.refused, seen.overload) = (seen.refused + 1, Some(overload));
        }
        self.sources.entry(lane).or_default().in_flight += 1;
        let entry = Entry {
            since: self.now,
            unstarted: write.is_timed.then_some(table),
            resumed: None,
            request: write,
        };
        self.controller.push(lane, entry, None);
    }

    fn end(&mut self, write: Write, is_completed: bool) -> &mut Seen {
        if write.is_timed {
            self.controller.end(write.lane.tenant.0, is_completed, self.now);
        }
        self.sources.entry(write.lane).or_default().in_flight -= 1;
        self.seen.entry(write.lane).or_default()
    }

    fn step(&mut self) {
        self.now = self.now + Nanos::PER_MILLI;
        for _ in 0..self.due(self.quorum_rate) {
            let Some(write) = self.proposed.pop_front() else { break };
            let millis = self.now.since(write.since) / Nanos::PER_MILLI;
            let seen = self.end(write, true);
            (seen.completed, seen.millis_max) = (seen.completed + 1, seen.millis_max.max(millis));
        }
        for lane in Vec::from_iter(self.sources.keys().copied()) {
            let Source { per_second, concurrency, in_flight } = self.sources[&lane];
            (0..self.due(per_second) + concurrency.saturating_sub(in_flight))
                .for_each(|_| self.arrive(lane));
        }
        for (write, overload) in self.controller.expire(self.now, |_| true) {
            let seen = self.end(write, false);
            (seen.expired, seen.overload) = (seen.expired + 1, Some(overload));
        }
        self.pass();
        self.controller.end_turn(0);
    }

    fn pass(&mut self) {
        let (mut space, is_electing) = (self.due(self.checkpoint_rate), self.now < self.elected_at);
        let started = Started { bottleneck: Bottleneck::Follower, transit_nanos: 0 };
        let supply = |space| {
            if space > 0 {
                Supply::Available
            } else {
                Supply::Exhausted(Some(Bottleneck::Checkpoint))
            }
        };
        self.controller.begin_pass();
        while let Some((lane, mut entry)) = self.controller.next(started, |_, _| supply(space)) {
            if is_electing {
                if let Some(table) = entry.unstarted.take() {
                    self.controller.end(table, false, self.now);
                    entry.request.is_timed = false;
                }
                self.controller.put_back(lane, entry, None);
            } else {
                space -= 1;
                self.proposed.push_back(entry.request);
                self.controller.served(lane, WRITE_COST);
            }
        }
    }

    fn command(&mut self, line: &str, out: &mut String) {
        let words = Vec::from_iter(line.split(' '));
        let number: u64 = words[words.len() - 1].parse().unwrap();
        let lane = |class| Lane { tenant: Tenant(words[1].as_bytes()[0].into()), class };
        match words[0] {
            "offer" => self.sources.entry(lane(Class::Client)).or_default().per_second = number,
            "load" => self.sources.entry(lane(Class::Client)).or_default().concurrency = number,
            "owe" => self.sources.entry(lane(Class::Owed)).or_default().per_second = number,
            "checkpoint" => self.checkpoint_rate = number,
            "quorum" => self.quorum_rate = number,
            "elect" => self.elected_at = self.now + number * Nanos::PER_MILLI,
            "run" => {
                (0..number).for_each(|_| self.step());
                for (Lane { tenant, class }, seen) in std::mem::take(&mut self.seen) {
                    let Seen { completed, refused, expired, millis_max, overload } = seen;
                    let (table, rate) = (char::from(tenant.0 as u8), completed * 1_000 / number);
                    write!(out, "{table} {class:?}: {rate}/s within {millis_max} ms").unwrap();
                    if let Some(Overload { bottleneck, rate_percent }) = overload {
                        let refusals =
                            format!("{refused} refused on arrival, {expired} in the queue");
                        write!(out, "; {refusals}; {bottleneck:?}, send {rate_percent} %").unwrap();
                    }
                    out.push('\n');
                }
            }
            other => panic!("unknown command {other}"),
        }
    }
}

#[test]
fn the_controller_decides_as_its_traces_show() {
    let folder = concat!(env!("CARGO_MANIFEST_DIR"), "/src/shard/scheduler/controller/testdata");
    for path in std::fs::read_dir(folder).unwrap().map(|it| it.unwrap().path()) {
        let (golden, mut out) = (std::fs::read_to_string(&path).unwrap(), String::new());
        let mut model =
            Model { checkpoint_rate: 1_000_000, quorum_rate: 1_000_000, ..Model::default() };
        for line in golden.lines().filter(|it| it.is_empty() || it.starts_with(['#', '>'])) {
            writeln!(out, "{line}").unwrap();
            line.strip_prefix("> ").into_iter().for_each(|it| model.command(it, &mut out));
        }
        match std::env::var_os("FOREBAY_UPDATE_PAGES") {
            Some(_) => std::fs::write(&path, out).unwrap(),
            None => assert!(out == golden, "{} is now:\n{out}", path.display()),
        }
    }
}

#[test]
fn writes_that_return_from_page_reads_do_not_block_the_unstarted_ones_before_them() {
    let (mut controller, now) = (Controller::<()>::default(), Nanos(0));
    let lane = Lane { tenant: Tenant(1), class: Class::Client };
    for number in 0..200 {
        controller.admit(1, now, now).unwrap();
        let (unstarted, resumed) = if number < 115 { (Some(1), None) } else { (None, Some(1)) };
        controller.push(lane, Entry { since: now, unstarted, resumed, request: () }, None);
    }
    let started = Started { bottleneck: Bottleneck::PageReads, transit_nanos: 0 };
    for _ in 0..10 {
        controller.begin_pass();
        let mut served = 0;
        while controller.next(started, |_, _| Supply::Available).is_some() {
            controller.served(lane, WRITE_COST);
            served += 1;
        }
        (0..served).for_each(|_| controller.end(1, true, now));
        controller.end_turn(0);
    }
    assert!(controller.is_idle() && controller.has_ended_all());
}

/// Queues so many timed writes of one table, which have all arrived at time 0.
fn lane_of(writes: u32) -> (Controller<u32>, Lane) {
    let (mut controller, since) = (Controller::default(), Nanos(0));
    let lane = Lane { tenant: Tenant(1), class: Class::Client };
    for request in 0..writes {
        controller.admit(1, since, since).unwrap();
        controller.push(lane, Entry { since, unstarted: Some(1), resumed: None, request }, None);
    }
    (controller, lane)
}

#[test]
fn more_writes_start_if_they_spend_their_time_on_the_wire() {
    let counts = [0, 100].map(|millis| {
        let (mut controller, lane) = lane_of(400);
        // The table completes 300 writes a second.
        let load = controller.loads.get_mut(&1).unwrap();
        (load.completed, load.nanos) = (300.0, Nanos::PER_SECOND as f64);
        let started =
            Started { bottleneck: Bottleneck::Follower, transit_nanos: millis * Nanos::PER_MILLI };
        controller.begin_pass();
        let serve = || {
            controller.next(started, |_, _| Supply::Available).map(|_| controller.served(lane, 1))
        };
        std::iter::from_fn(serve).count()
    });
    assert!(counts[0].abs_diff(50) <= 1 && counts[1].abs_diff(80) <= 1, "{counts:?}");
}

#[test]
fn a_pass_skips_braked_writes_and_goes_on_after_a_stalled_one_unless_a_follower_has_stalled_it() {
    let (mut controller, lane) = lane_of(5);
    let started = Started { bottleneck: Bottleneck::Follower, transit_nanos: 0 };
    let supply = |_, request: &u32| if *request == 0 { Supply::Braked } else { Supply::Available };
    let mut tried = Vec::new();
    controller.begin_pass();
    while let Some((_, entry)) = controller.next(started, supply) {
        tried.push(entry.request);
        let bottleneck =
            if entry.request < 3 { Bottleneck::Checkpoint } else { Bottleneck::Follower };
        controller.put_back(lane, entry, Some(bottleneck));
    }
    assert_eq!(tried, [1, 2, 3]);
    assert_eq!(Vec::from_iter(controller.drain()), [0, 1, 2, 3, 4]);
}

#[test]
fn an_arriving_write_waits_once_more_than_a_loaders_writes_have_started_and_are_slow() {
    let (mut controller, now) = (Controller::<()>::default(), Nanos(0));
    let waits = (0..1_000).position(|_| controller.admit(1, now, now).unwrap());
    assert_eq!(waits, Some(LOADER_WRITES as usize));
}

#[test]
fn a_write_that_has_only_read_a_page_is_refused_after_the_whole_target_time() {
    let (mut controller, since) = (Controller::default(), Nanos(0));
    let lane = Lane { tenant: Tenant(1), class: Class::Client };
    for request in 0..300 {
        controller.admit(1, since, since).unwrap();
        let entry = Entry { since, unstarted: None, resumed: Some(1), request };
        controller.push(lane, entry, Some(Bottleneck::Checkpoint));
    }
    let expired = [499, 501]
        .map(|millis| controller.expire(since + millis * Nanos::PER_MILLI, |it| *it < 100).len());
    assert_eq!(expired, [0, 100]);
}

#[test]
fn only_a_lane_that_waits_for_slack_or_for_a_brake_needs_a_timer() {
    for (class, bottleneck, needs_timer) in [
        (Class::Elastic, None, true),
        (Class::Client, Some(Bottleneck::Index), true),
        (Class::Client, Some(Bottleneck::Checkpoint), false),
        (Class::Owed, Some(Bottleneck::Follower), false),
    ] {
        let mut controller = Controller::default();
        let entry = Entry { since: Nanos(0), unstarted: None, resumed: None, request: () };
        controller.push(Lane { tenant: Tenant(1), class }, entry, bottleneck);
        assert_eq!(controller.needs_timer(), needs_timer, "{class:?}, {bottleneck:?}");
    }
}

#[test]
fn a_loaders_writes_behind_a_lagging_index_are_refused_before_their_router_gives_up() {
    let (mut controller, since) = (Controller::default(), Nanos(0));
    let lane = Lane { tenant: Tenant(1), class: Class::Client };
    for request in 0..25 {
        controller.admit(1, since, since).unwrap();
        let (unstarted, resumed) = if request < 20 { (Some(1), None) } else { (None, Some(1)) };
        controller.push(
            lane,
            Entry { since, unstarted, resumed, request },
            Some(Bottleneck::Index),
        );
    }
    // The last write has had an effect.
    let expired = [4_999, 5_001]
        .map(|millis| controller.expire(since + millis * Nanos::PER_MILLI, |it| *it < 24).len());
    assert_eq!(expired, [0, 24]);
}
