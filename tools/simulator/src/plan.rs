//! The fault plan: all faults of a run, generated from its seed before it begins.
//!
//! ```text
//!   seed ─► Plan: fault 0 at 7.1 s for 1.2 s, fault 1 at 7.9 s …      (drop any of them: the others
//!             │                                                        stay as they are)
//!             └► Schedule: begin 0, begin 1, end 0, …
//! ```
//!
//! Because the plan is drawn first, and from a generator of its own, a failing run can be tried
//! again without some of its faults: that is how a trace is made small. Faults may overlap. All of
//! them have ended [`HEALED_BEFORE_END_NANOS`] before the end of the run, and from then on clients
//! must succeed.
//!
//! What damages a disk's contents for good is drawn for one node of a run at most, and only where
//! other nodes hold the same data ([`super::Options::damage`]).
//!
//! How often each fault is drawn ([`DRAWN`]), in fifty-two, and its longest time:
//!
//! | fault | drawn | lasts | what the world does |
//! |---|---|---|---|
//! | power cut | 6 | 8 s | any part of what was not flushed is gone, torn at sectors; the clock starts anew |
//! | blackout | 2 | 8 s | the same, of all nodes at once; half the time after their disks stood still for up to 200 ms |
//! | kill | 4 | 8 s | writes in flight happened or not |
//! | pause | 5 | 4 s | nothing is handled; half of them stop between a client's read and its reply, often for about a lease |
//! | long pause | 1 | 12 s | the same, beyond every lease and deadline |
//! | one-way cut | 4 | 8 s | nothing passes in one direction |
//! | cut | 3 | 8 s | nor in the other: a partial partition |
//! | isolation | 3 | 8 s | nothing passes to or from a node |
//! | severing | 3 | 8 s | nor between it and other nodes, though its clients reach it |
//! | slow link | 3 | 8 s | up to 300 ms more in one direction |
//! | reset | 2 | | every connection between two breaks: what is under way is lost |
//! | flaky link | 2 | 8 s | connections between two break again and again, and messages with them |
//! | garbled bytes | 1 | | one bit of what arrives next is wrong |
//! | clock drift | 2 | 8 s | a clock's rate is wrong by up to 0.45 % |
//! | slow disk | 1 | 8 s | 5, 50 or 300 times as slow |
//! | stuck disk | 1 | 4 s | no operation ends |
//! | full disk | 1 | 8 s | the pages file cannot grow |
//! | failed flush | 1 | | `EIO`, and what it should have covered is doomed |
//! | failed write | 1 | | `EIO`, and any part of it may be there |
//! | bad sectors | 1 | 8 s | up to 40 blocks of the pages cannot be read until written again |
//! | plot | 16 | 3.5 s | it waits for the moment that a Rule is about ([`super::scenarios`]) |
//! | absence | 3 | 25 s | a kill, power cut, isolation or severing that lasts until its node counts as dead, and beyond what small logs reach |
//! | data deleted | 2 | | as soon as the rules allow it ([`super::membership`]): the node starts with nothing, as another one |
//!
//! Besides, up to four times in a run of several nodes, an operator moves the leads of all groups; in
//! one run of three a device loses the end of a log that it had called durable, in some of them when all
//! nodes lose power; in one of three a directory or a machine is put back from an older copy; in one of
//! three clocks are corrected as fast as they may be: one is slowed down, all others gain, and the slow node
//! is severed from them up to three times meanwhile; in one of three an impatient script restarts one node after
//! the other, in half of those at other addresses; and in one of four a member's state silently becomes
//! another one, which no checksum shows. In every run of several nodes partitions divide, and things happen in
//! the middle of that (module `splits`).
//! In a cluster of four nodes one or two more of the last two are drawn: its dead members are replaced.
//!
//! Messages are duplicated and reordered by what links do about lost ones: they travel in streams,
//! and a stream only ends. With damage, one fault in four is instead a flipped
//! bit or a bad sector (three fifths), a write that is lost or one that lands elsewhere, on the frail
//! disk; in the log they hit what is durable and still needed.
//!
//! In runs with routers more goes wrong with these (module `roles`).
//!
//! A plan of gray failures ([`super::Options::gray`]) breaks one link at a time, in one direction or
//! both, slowly or again and again, for less than the time after which a leader hands over because of it,
//! and nothing else: no leader may change because of it.

mod fault;

use forebay_net::replication::MEMBERS_WANTED;
use forebay_storage::block::ShardFile;
use forebay_storage::sim_disk::SimRandom;

use super::clock::PPM_MAX;
use super::scenarios::{PLOT_NANOS, Plot};
use super::splits::{CHILDREN_HEAL, add_splits};
use super::{between, mixed};
pub use fault::Fault;

const SECOND: u64 = 1_000_000_000;
const MILLI: u64 = 1_000_000;

/// The first fault is no earlier: the cluster boots and the table is made before.
pub(super) const FIRST_FAULT_NANOS: u64 = 3 * SECOND;
/// Everything is whole again so long before the clients stop.
pub(super) const HEALED_BEFORE_END_NANOS: u64 = 8 * SECOND;
/// The shortest run that has room for faults.
pub const NANOS_MIN: u64 = 20 * SECOND;
/// A link is broken for so long at most in a run of gray failures: a leader that alone misses a member for
/// five seconds hands over, and a slow link may take two of them to be heard again.
const GRAY_NANOS_MAX: u64 = 2_500 * MILLI;
/// Names the random stream of corrected clocks.
const SLEWS: u64 = 0x73_6c65_7773;
/// Faults of a run of sixty seconds at least.
pub const FAULTS_PER_MINUTE_MIN: u64 = 5;

/// The part of a seed that draws [`Fault::Forge`].
const FORGED_PART: u64 = 0x666f_7267_6564;

/// A place on the network: a node by its number; behind the nodes all clients together; then each server without
/// data.
pub(super) type Place = usize;

/// A fault and its time.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Planned {
    /// When it begins, in nanoseconds of the run.
    pub at: u64,
    /// How long it lasts; what is over at once still has a length here.
    pub nanos: u64,
    /// What it is.
    pub fault: Fault,
}

/// The faults of one run, with their times.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Plan {
    /// In the order of their beginnings.
    pub faults: Vec<Planned>,
}

impl Plan {
    /// The plan of a seed.
    #[must_use]
    pub fn draw(seed: u64, nodes: usize, nanos: u64, damage: bool) -> Plan {
        assert!(nanos >= NANOS_MIN, "a run of {nanos} ns has no room for faults");
        let mut random = SimRandom::new(seed ^ 0x6661_756c_7473);
        let least = (FAULTS_PER_MINUTE_MIN * nanos).div_ceil(60 * SECOND);
        let count = least + between(&mut random, 0, 3 * least);
        let end = nanos - HEALED_BEFORE_END_NANOS;
        // One node's disk at most may lose what it holds.
        let frail = random.below(nodes);
        let damage = damage && nodes > 1;
        let mut faults: Vec<Planned> = (0..count)
            .map(|_| {
                let at = between(&mut random, FIRST_FAULT_NANOS, end - SECOND / 2);
                let (fault, away) = draw(&mut random, nodes, damage.then_some(frail));
                let (least, longest) = match fault {
                    _ if away => (6 * SECOND, 25 * SECOND),
                    Fault::Pause { long: true, .. } => (4 * SECOND, 12 * SECOND),
                    Fault::Pause { .. } | Fault::StuckDisk { .. } => (MILLI, 4 * SECOND),
                    Fault::Blackout { .. } => (300 * MILLI, 8 * SECOND),
                    Fault::Plot { .. } => PLOT_NANOS,
                    Fault::DeleteData { .. } => (4 * SECOND, 10 * SECOND),
                    _ => (MILLI, 8 * SECOND),
                };
                let longest = longest.min(end - at);
                if away || matches!(fault, Fault::Plot { .. }) {
                    let nanos = between(&mut random, least.min(longest), longest);
                    return Planned { at, nanos, fault };
                }
                // Short ones as often as long ones: what matters here has lengths from 1 ms on.
                let scale = *pick(&mut random, &[20 * MILLI, 500 * MILLI, longest]);
                // A stop in the middle of a turn matters if it outlasts a lease, but no client.
                if matches!(fault, Fault::Pause { inside: true, long: false, .. })
                    && random.chance(1, 2)
                {
                    let nanos = between(&mut random, 600 * MILLI, 1_400 * MILLI);
                    return Planned { at, nanos: nanos.min(longest), fault };
                }
                let most = scale.min(longest).max(least.min(longest)).max(2 * MILLI);
                let nanos = between(&mut random, least.min(most), most);
                Planned { at, nanos, fault }
            })
            .collect();
        if nodes > MEMBERS_WANTED {
            for _ in 0..between(&mut random, 1, 2) {
                let at = between(&mut random, FIRST_FAULT_NANOS, end - SECOND / 2);
                let node = if damage { frail } else { random.below(nodes) };
                let fault = match random.below(3) {
                    0 => Fault::DeleteData { node },
                    1 => Fault::Sever { node },
                    _ => Fault::Kill { place: node },
                };
                let nanos = between(&mut random, 6 * SECOND, 25 * SECOND).min(end - at);
                faults.push(Planned { at, nanos, fault });
            }
        }
        if nodes > 1 {
            for _ in 0..between(&mut random, 0, 4) {
                let at = between(&mut random, FIRST_FAULT_NANOS, end - SECOND / 2);
                let fault = Fault::HandOver { roll: random.bits() };
                faults.push(Planned { at, nanos: MILLI, fault });
            }
            draw_slews(seed, nodes, end, &mut faults);
        }
        if nodes > 1 {
            // From a generator of their own, so that the other faults of a seed stay what they are.
            let mut random = SimRandom::new(mixed(seed, 77));
            if random.chance(1, 3) {
                let at = between(&mut random, FIRST_FAULT_NANOS, end - SECOND / 2);
                let node = if damage { frail } else { random.below(nodes) };
                // Near the end as often as anywhere, and sometimes all of it.
                let from = between(&mut random, 0, 999_999);
                let from = *pick(&mut random, &[0, from, 900_000 + from / 10, 999_999]);
                let everywhere = random.chance(1, 3);
                let fault = Fault::LoseLogEnd { node, at: from, everywhere };
                let nanos = between(&mut random, 4 * SECOND, 10 * SECOND).min(end - at);
                faults.push(Planned { at, nanos, fault });
            }
            if random.chance(1, 3) {
                let at = between(&mut random, FIRST_FAULT_NANOS, end - SECOND / 2);
                let node = if damage { frail } else { random.below(nodes) };
                let fault = Fault::PutBack { node, runs: random.chance(1, 2) };
                let nanos = between(&mut random, 6 * SECOND, 25 * SECOND).min(end - at);
                faults.push(Planned { at, nanos, fault });
            }
        }
        if nodes > 1 {
            Plan::add_restarts(&mut faults, seed, end);
        }
        // Drawn apart: the rest of a plan is the same with and without it.
        let mut random = SimRandom::new(mixed(seed, FORGED_PART));
        if nodes > 1 && random.chance(1, 4) {
            let at = between(&mut random, FIRST_FAULT_NANOS, end - SECOND / 2);
            let fault = Fault::Forge { node: random.below(nodes) };
            faults.push(Planned { at, nanos: MILLI, fault });
        }
        if nodes > 1 && (CHILDREN_HEAL || nodes == MEMBERS_WANTED) {
            add_splits(&mut faults, seed, FIRST_FAULT_NANOS, end);
        }
        faults.sort_by_key(|planned| planned.at);
        Plan { faults }
    }

    /// One broken link at a time, and time to recover from it.
    #[must_use]
    pub fn draw_gray(seed: u64, nodes: usize, nanos: u64) -> Plan {
        assert!(nodes >= 3 && nanos >= NANOS_MIN);
        let mut random = SimRandom::new(seed ^ 0x67_7261_7973);
        let (mut at, end) = (FIRST_FAULT_NANOS, nanos - HEALED_BEFORE_END_NANOS);
        let mut faults = Vec::new();
        loop {
            at += between(&mut random, SECOND, 3 * SECOND);
            let nanos = between(&mut random, 5 * MILLI, GRAY_NANOS_MAX);
            if at + nanos >= end {
                return Plan { faults };
            }
            let (a, b) = two(&mut random, nodes - 1);
            let fault = match random.below(8) {
                0..3 => Fault::Cut { from: a, to: b },
                3..5 => Fault::CutBothWays { a, b },
                5 => Fault::SlowLink {
                    from: a,
                    to: b,
                    nanos: between(&mut random, MILLI, 2 * SECOND),
                },
                6 => Fault::Flaky { a, b, one_in: 1 + random.below(20) },
                _ => Fault::Reset { a, b },
            };
            faults.push(Planned { at, nanos, fault });
            at += nanos;
        }
    }

    /// When the last fault has ended.
    #[must_use]
    pub fn healed_at(&self) -> u64 {
        self.faults.iter().map(|planned| planned.at + planned.nanos).max().unwrap_or(0)
    }
}

/// Clocks that are corrected, in some runs. Drawn apart, so that other faults are what they were without.
fn draw_slews(seed: u64, nodes: usize, end: u64, faults: &mut Vec<Planned>) {
    let mut random = SimRandom::new(mixed(seed, SLEWS));
    if !random.chance(1, 3) {
        return;
    }
    let at = between(&mut random, FIRST_FAULT_NANOS, end - 2 * SECOND);
    let nanos = between(&mut random, 2 * SECOND, 10 * SECOND).min(end - at);
    let (slow, ppm) = (random.below(nodes), between(&mut random, 50_000, PPM_MAX as u64) as i64);
    faults.push(Planned { at, nanos, fault: Fault::Slew { slow, ppm } });
    for _ in 0..between(&mut random, 1, 3) {
        // Long enough for the others to elect while it may believe that it leads.
        let lasts = between(&mut random, 400 * MILLI, 900 * MILLI);
        let at = at + between(&mut random, 0, nanos - lasts);
        faults.push(Planned { at, nanos: lasts, fault: Fault::Sever { node: slow } });
    }
}

fn pick<'a, T>(random: &mut SimRandom, from: &'a [T]) -> &'a T {
    &from[random.below(from.len())]
}

/// Two different places: numbers up to `last`.
fn two(random: &mut SimRandom, last: Place) -> (Place, Place) {
    let a = random.below(last + 1);
    let b = random.below(last);
    (a, if b >= a { b + 1 } else { b })
}

/// Kinds of faults, and how often each is drawn.
const DRAWN: [(u32, Kind); 23] = [
    (6, Kind::PowerCut),
    (2, Kind::Blackout),
    (4, Kind::Kill),
    (5, Kind::Pause),
    (1, Kind::LongPause),
    (4, Kind::Cut),
    (3, Kind::CutBothWays),
    (3, Kind::Isolate),
    (3, Kind::Sever),
    (3, Kind::SlowLink),
    (2, Kind::Reset),
    (2, Kind::Flaky),
    (1, Kind::Garble),
    (2, Kind::Drift),
    (1, Kind::SlowDisk),
    (1, Kind::StuckDisk),
    (1, Kind::FullDisk),
    (1, Kind::FailFlush),
    (1, Kind::FailWrite),
    (1, Kind::BadSectors),
    (16, Kind::Plot),
    (3, Kind::Away),
    (2, Kind::DeleteData),
];

#[derive(Clone, Copy, Debug)]
enum Kind {
    PowerCut,
    Blackout,
    Kill,
    Pause,
    LongPause,
    Cut,
    CutBothWays,
    Isolate,
    Sever,
    SlowLink,
    Reset,
    Flaky,
    Garble,
    Drift,
    SlowDisk,
    StuckDisk,
    FullDisk,
    FailFlush,
    FailWrite,
    BadSectors,
    Plot,
    Away,
    DeleteData,
}

fn draw_kind(random: &mut SimRandom) -> Kind {
    let all: u32 = DRAWN.iter().map(|(times, _)| times).sum();
    let mut left = random.below(all as usize) as u32;
    for (times, kind) in DRAWN {
        match left.checked_sub(times) {
            Some(rest) => left = rest,
            None => return kind,
        }
    }
    unreachable!("less than all")
}

/// A fault, and whether it is to last until its node counts as dead, and longer.
fn draw(random: &mut SimRandom, nodes: usize, frail: Option<usize>) -> (Fault, bool) {
    let node = random.below(nodes);
    let (a, b) = two(random, nodes);
    let file = *pick(random, &[ShardFile::Log, ShardFile::Pages]);
    let at = between(random, 0, 999_999);
    if let Some(node) = frail.filter(|_| random.chance(1, 4)) {
        let fault = match random.below(5) {
            0 => Fault::LoseWrite { node },
            1 => Fault::MisdirectWrite { node, at },
            2 if file == ShardFile::Log => {
                Fault::BadSectors { node, file, at, blocks: between(random, 1, 8) }
            }
            _ => Fault::FlipBit { node, file, at, bit: random.below(8) as u8 },
        };
        return (fault, false);
    }
    let inside = random.chance(1, 2);
    let kind = draw_kind(random);
    let fault = match kind {
        Kind::PowerCut => Fault::PowerCut { node },
        Kind::Blackout => {
            Fault::Blackout { stuck: between(random, 0, 1) * between(random, 0, 200 * MILLI) }
        }
        Kind::Plot => Fault::Plot { plot: *pick(random, &Plot::ALL), roll: random.bits() },
        Kind::Sever => Fault::Sever { node },
        Kind::Kill => Fault::Kill { place: node },
        Kind::Pause => Fault::Pause { place: node, inside, long: false },
        Kind::LongPause => Fault::Pause { place: node, inside, long: true },
        Kind::Cut => Fault::Cut { from: a, to: b },
        Kind::CutBothWays => Fault::CutBothWays { a, b },
        Kind::Isolate => Fault::Isolate { node },
        Kind::SlowLink => {
            Fault::SlowLink { from: a, to: b, nanos: between(random, MILLI, 300 * MILLI) }
        }
        Kind::Reset => Fault::Reset { a, b },
        Kind::Flaky => Fault::Flaky { a, b, one_in: 1 + random.below(200) },
        Kind::Garble if nodes > 1 => {
            let (from, to) = two(random, nodes - 1);
            Fault::Garble { from, to }
        }
        Kind::Garble => Fault::Reset { a, b },
        // Against a peer at the other end of the range, still less than the bound of leases.
        Kind::Drift => Fault::Drift { place: node, ppm: between(random, 0, 9_000) as i64 - 4_500 },
        Kind::SlowDisk => Fault::SlowDisk { node, times: *pick(random, &[5, 50, 300]) },
        Kind::StuckDisk => Fault::StuckDisk { node },
        Kind::FullDisk => Fault::FullDisk { node },
        Kind::FailFlush => Fault::FailFlush { node },
        Kind::FailWrite => Fault::FailWrite { node, file },
        Kind::BadSectors => {
            Fault::BadSectors { node, file: ShardFile::Pages, at, blocks: between(random, 1, 40) }
        }
        Kind::Away | Kind::DeleteData if nodes == 1 => Fault::Kill { place: node },
        Kind::Away => match random.below(4) {
            0 => Fault::Kill { place: node },
            1 => Fault::PowerCut { node },
            2 => Fault::Isolate { node },
            _ => Fault::Sever { node },
        },
        // Where a disk loses something by damage, no other one may.
        Kind::DeleteData => Fault::DeleteData { node: frail.unwrap_or(node) },
    };
    (fault, matches!(kind, Kind::Away) && nodes > 1)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_plan_has_enough_faults_and_ends_in_time() {
        for seed in 0..2_000 {
            for (nodes, nanos) in
                [(1, 60 * SECOND), (3, 60 * SECOND), (3, NANOS_MIN), (4, NANOS_MIN)]
            {
                let plan = Plan::draw(seed, nodes, nanos, true);
                let minutes = nanos.div_ceil(60 * SECOND);
                let least = if nanos < 60 * SECOND { 1 } else { FAULTS_PER_MINUTE_MIN * minutes };
                assert!(plan.faults.len() as u64 >= least);
                assert!(plan.healed_at() <= nanos - HEALED_BEFORE_END_NANOS);
                assert_eq!(plan, Plan::draw(seed, nodes, nanos, true));
            }
        }
    }
}
