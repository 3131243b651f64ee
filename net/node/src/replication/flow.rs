//! Flow control: a leader slows writes before a live follower falls out of the WAL's range.
//!
//! ```text
//!   written here ─────────────────────────────────────────────────┤
//!   durable on a follower ──────────────────┤ ◄─ at most a window ─►│   beyond it, writes wait
//! ```
//!
//! Two of three WALs acknowledge a write. Without flow control, the third would fall behind until it needed a
//! full copy, and the loss of another member would then stop the group. A new leader also serves only when two
//! members have all its entries, so a follower's lag prolongs a failover.
//!
//! **The window** covers all groups that this shard leads, per peer shard, because a shard has one WAL.
//! Acknowledgements admit further writes, so writes slow evenly to the follower's rate. A follower that returns
//! more than a window behind admits half of what it acknowledges, so it catches up while writes continue.
//!
//! **Credit.** A follower admits each group's entries at its table's own pace, so the window fills with the entries of
//! the busiest tables. A group whose table is within its share may therefore borrow beyond a full window. Only that
//! group's acknowledgements repay the loan, and all loans together add at most half a window.
//!
//! **A follower that pauses** for [`PAUSE_NANOS`] may have a brief disk stall. Writes continue evenly, by
//! [`BUFFER_WINDOWS`] more windows, until it counts as stalled.
//!
//! **Writes do not wait for a stalled or slow follower** ([`Flow::verdict`]). A follower is stalled while it has
//! acknowledged nothing for [`STALL_NANOS`]. Waiting writes hide the others' speed, so after as long a wait for one
//! follower alone, the leader probes without it, and compares the speeds. The liveness protocol handles unreachable
//! shards. The leader's own WAL gets a verdict too, so that leadership can move.
//!
//! **Elastic work** (backfills, restores, imports and sweeps) writes while every WAL keeps up. Otherwise it gets a
//! fixed part of what the leaders write.

use forebay_core::liveness::Peer;
use forebay_core::time::Nanos;

use super::conditions::STALL_NANOS;
use crate::condition::{Condition, Stall};

/// A WAL that has acknowledged nothing for this long has paused.
const PAUSE_NANOS: u64 = 300 * Nanos::PER_MILLI;
/// Longer than any flush of a healthy device. The leader's own WAL is stalled after this time without progress, and a
/// slow WAL's speed is measured over this time.
const FLUSH_NANOS_MAX: u64 = Nanos::PER_SECOND;
/// The longest time for which writes run ahead of a follower, to show the others' speed.
const PROBE_NANOS: u64 = 100 * Nanos::PER_MILLI;
/// A WAL becomes slow if the others are this many times faster, and stays slow down to half of this factor.
const FAR_SLOWER: f64 = 4.0;
/// The windows of entries that a follower [buffers](super::arrivals).
const BUFFER_WINDOWS: u64 = 2;
/// The part of a limit that counts as small. A WAL keeps up if it lacks less than this part of the window.
const SMALL_PART: u64 = 4;
/// The bytes of another class of work behind which a client's write may queue.
const SLACK_BYTES: u64 = 128 << 10;
/// Elastic work earns this part of the bytes that the leaders write.
const ELASTIC_PART: u64 = 8;

/// A shard's WAL, as the groups that are led here see it.
#[derive(Debug, Default)]
struct Log {
    peer: Peer,
    /// Whether heartbeats pass in both directions, or the WAL is this shard's.
    reached: bool,
    /// What it lacks, of all groups that are led here.
    behind_bytes: u64,
    /// What it has acknowledged since the last look.
    moved_bytes: u64,
    /// Since when it has lacked entries, and acknowledged none.
    still_since: Option<Nanos>,
    /// What writes may add although it is more than a window behind. While it pauses, a large write leaves a debt.
    credit_bytes: i64,
    race: Race,
    /// Why writes do not wait for it, and since when they have not.
    verdict: Option<(Condition, Nanos)>,
}

/// Compares a lagging WAL's speed with that of the fastest other one. Both are pairs of bytes and nanoseconds.
#[derive(Debug, Default)]
struct Race {
    /// The result of the last comparison.
    is_slow: bool,
    own: (u64, u64),
    /// Measured only while writes do not wait for this WAL.
    others: (u64, u64),
    /// What the WAL lacked when the current probe began.
    probe_bytes: Option<u64>,
}

/// Each WAL's lag, and the bytes that writes may still add.
#[derive(Debug, Default)]
pub(super) struct Flow {
    me: Peer,
    window_bytes: u64,
    logs: Vec<Log>,
    pub(super) looked_at: Nanos,
    /// Writes may take so much until the next look.
    room_bytes: u64,
    /// What the slowest WAL without a verdict lacked at the last look, and the writes since.
    ahead_bytes: u64,
    /// What elastic work has earned.
    elastic_bytes: i64,
    /// All writes so far.
    pub(super) proposed_bytes: u64,
    /// The sum of the groups' loans.
    pub(super) lent_bytes: u64,
}

impl Flow {
    pub(super) fn new(me: Peer, window_bytes: u64) -> Flow {
        Flow { me, window_bytes, room_bytes: window_bytes, ..Flow::default() }
    }

    /// Begins a new measurement of all WALs' lag.
    pub(super) fn begin_look(&mut self) {
        self.lent_bytes = 0;
        // A measurement costs only the peers with writes in flight.
        self.logs.retain(|log| log.reached);
        for log in &mut self.logs {
            (log.behind_bytes, log.moved_bytes, log.reached) = (0, 0, false);
        }
    }

    /// Of one group: what the log of `peer` lacks, and what it has acknowledged since the last look.
    pub(super) fn see(&mut self, peer: Peer, reached: bool, behind_bytes: u64, moved_bytes: u64) {
        let at = self.logs.iter().position(|log| log.peer == peer).unwrap_or_else(|| {
            self.logs.push(Log { peer, ..Log::default() });
            self.logs.len() - 1
        });
        let log = &mut self.logs[at];
        log.reached = reached;
        log.behind_bytes += behind_bytes;
        log.moved_bytes += moved_bytes;
    }

    /// Judges the measurement, and sets how much writes may add until the next one.
    pub(super) fn end_look(&mut self, now: Nanos) {
        let (window, passed) = (self.window_bytes, now.since(self.looked_at));
        (self.looked_at, self.room_bytes, self.ahead_bytes) = (now, u64::MAX, 0);
        let lagging = self.logs.iter().filter(|log| log.lacks(window / SMALL_PART)).count();
        for at in 0..self.logs.len() {
            let others = self.logs.iter().filter(|log| log.peer != self.logs[at].peer);
            let lags = self.logs[at].lacks(window / SMALL_PART);
            let others = lags.then(|| others.map(|log| log.moved_bytes).max().unwrap_or(0));
            let log = &mut self.logs[at];
            let is_own = log.peer == self.me;
            // The time before it lacked anything is not held against it.
            let passed = log.still_since.map_or(0, |_| passed);
            let still_since = log.still_since.filter(|_| log.moved_bytes == 0);
            log.still_since = log.lacks(1).then(|| still_since.unwrap_or(now));
            let is_stalled = log.is_still(if is_own { FLUSH_NANOS_MAX } else { STALL_NANOS }, now);
            // A stall says nothing about the speed afterwards.
            match others.filter(|_| !is_stalled) {
                Some(others) => log.compare(others, passed, lagging == 1, is_own, window),
                None => log.race = Race::default(),
            }
            let condition = match is_stalled {
                true => Some(Condition::Stalled(Stall::Unexplained)),
                false => log.race.is_slow.then_some(Condition::Slow),
            };
            log.verdict = condition.map(|it| (it, log.verdict.map_or(now, |(_, since)| since)));
            if log.reached && log.verdict.is_none() {
                self.ahead_bytes = self.ahead_bytes.max(log.behind_bytes);
                if !is_own {
                    self.room_bytes = self.room_bytes.min(log.room_bytes(window, passed, now));
                }
            }
        }
    }

    /// Charges a proposed write. Returns the bytes that its group has borrowed.
    pub(super) fn wrote(&mut self, bytes: u64) -> u64 {
        self.ahead_bytes += bytes;
        self.proposed_bytes += bytes;
        let earned = self.elastic_bytes + (bytes / ELASTIC_PART) as i64;
        self.elastic_bytes = earned.min((SLACK_BYTES / SMALL_PART) as i64);
        if self.holds() {
            self.lent_bytes += bytes;
            return bytes;
        }
        self.room_bytes = self.room_bytes.saturating_sub(bytes);
        for log in self.logs.iter_mut().filter(|log| log.credit_bytes > 0) {
            log.credit_bytes -= bytes as i64;
        }
        0
    }

    /// Whether writes wait for a follower.
    pub(super) fn holds(&self) -> bool {
        self.room_bytes == 0
    }

    /// Whether writes wait while a WAL has paused, so that no acknowledgement causes the next look.
    pub(super) fn needs_timer(&self) -> bool {
        self.holds() && self.logs.iter().any(|log| log.is_still(PAUSE_NANOS, self.looked_at))
    }

    /// Whether no WAL lacks anything.
    pub(super) fn is_idle(&self) -> bool {
        self.ahead_bytes == 0 && !self.logs.iter().any(|log| log.lacks(1))
    }

    /// Whether elastic work may write so many bytes. What a WAL in a far zone lacks is mostly on the wire, where no
    /// client's write queues behind it.
    pub(super) fn admits_elastic(&mut self, bytes: usize, is_pressed: bool, is_far: bool) -> bool {
        let has_slack = !is_pressed
            && self.ahead_bytes < self.window_bytes / SMALL_PART
            && (is_far || self.ahead_bytes < SLACK_BYTES);
        let uses_credit = !has_slack && self.elastic_bytes > 0;
        self.elastic_bytes -= if uses_credit { bytes as i64 } else { 0 };
        has_slack || uses_credit
    }

    /// The bytes that a follower buffers. The entries of tables within their share may use the space for loans too.
    pub(super) fn buffer_bytes(&self, is_within_share: bool) -> u64 {
        BUFFER_WINDOWS * self.window_bytes + if is_within_share { self.loans_bytes() } else { 0 }
    }

    fn loans_bytes(&self) -> u64 {
        BUFFER_WINDOWS * self.window_bytes / SMALL_PART
    }

    /// Whether a group that has borrowed so much may write although the window is full.
    pub(super) fn lends(&self, borrowed_bytes: u64) -> bool {
        borrowed_bytes < self.loans_bytes() / SMALL_PART && self.lent_bytes < self.loans_bytes()
    }

    /// Whether the WAL of `peer` is stalled or slow, and since when.
    pub(super) fn verdict(&self, peer: Peer) -> Option<(Condition, Nanos)> {
        self.logs.iter().find(|log| log.peer == peer)?.verdict
    }

    /// Whether the log of `peer` lacks more than writes may be ahead. The lag of an unreachable peer does not count,
    /// because it is not measured again until the next write.
    pub(super) fn is_far_behind(&self, peer: Peer) -> bool {
        self.logs.iter().any(|log| log.peer == peer && log.lacks(self.buffer_bytes(false)))
    }

    /// Whether the WAL of `peer` is neither slow nor paused.
    pub(super) fn is_well(&self, peer: Peer) -> bool {
        let log = self.logs.iter().find(|log| log.peer == peer);
        log.is_none_or(|log| log.verdict.is_none() && !log.is_still(PAUSE_NANOS, self.looked_at))
    }
}

impl Log {
    fn lacks(&self, bytes: u64) -> bool {
        self.reached && self.behind_bytes >= bytes
    }

    fn is_still(&self, nanos: u64, now: Nanos) -> bool {
        self.still_since.is_some_and(|since| now.since(since) >= nanos)
    }

    /// What writes may take until the next look, for this log's sake.
    fn room_bytes(&mut self, window: u64, passed: u64, now: Nanos) -> u64 {
        let limit_bytes = window + self.race.probe_bytes.unwrap_or(0);
        if self.behind_bytes < limit_bytes {
            self.credit_bytes = 0;
            return limit_bytes - self.behind_bytes;
        }
        let earned = match self.is_still(PAUSE_NANOS, now) {
            true => BUFFER_WINDOWS * window * passed / STALL_NANOS,
            // Each acknowledgement admits at least one write, so a light load does not queue behind a slow catch-up.
            false => self.moved_bytes / 2 + self.credit_bytes.min(0).unsigned_abs(),
        };
        self.credit_bytes = (self.credit_bytes + earned as i64).min((window / SMALL_PART) as i64);
        self.credit_bytes.max(0) as u64
    }

    /// Continues the race of a lagging WAL. `others` is what the fastest other one has taken in the `passed` time.
    fn compare(&mut self, others: u64, passed: u64, is_alone: bool, is_own: bool, window: u64) {
        let race = &mut self.race;
        // Every write waits for the own WAL, so the others cannot show their speed. It is slow for as long as it lags.
        if is_own && race.is_slow {
            return;
        }
        let runs_free = race.is_slow || race.probe_bytes.is_some();
        if is_alone || runs_free {
            race.own = (race.own.0 + self.moved_bytes, race.own.1 + passed);
        }
        if !runs_free {
            match race.own.1 >= STALL_NANOS {
                // The own WAL needs no probe, because every write waits for it in any case.
                true if is_own => *race = Race { is_slow: true, ..Race::default() },
                true => race.probe_bytes = Some(self.behind_bytes),
                false => {}
            }
            return;
        }
        race.others = (race.others.0 + others, race.others.1 + passed);
        // A probe may add a window, and would then wait for this WAL again. So it ends half way.
        let is_seen = race.probe_bytes.is_some_and(|it| self.behind_bytes >= it + window / 2);
        let (nanos, factor) = match race.is_slow {
            true => (FLUSH_NANOS_MAX, FAR_SLOWER / 2.0),
            false => (if is_seen { 1 } else { PROBE_NANOS }, FAR_SLOWER),
        };
        if race.others.1 >= nanos {
            let [own, others] = [race.own, race.others].map(|it| it.0 as f64 / it.1 as f64);
            *race = Race { is_slow: others > factor * own, ..Race::default() };
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const STALLED: Condition = Condition::Stalled(Stall::Unexplained);
    const ME: Peer = Peer(0);
    const WINDOW: u64 = 1_000_000;
    const MILLI: u64 = Nanos::PER_MILLI;

    /// A leader with two followers. Each log takes so many bytes a millisecond.
    struct Logs {
        flow: Flow,
        speeds: [u64; 3],
        behind: [u64; 3],
        now: Nanos,
        written: u64,
        write_bytes: u64,
    }

    impl Logs {
        fn new(speeds: [u64; 3]) -> Logs {
            let now = Nanos(Nanos::PER_SECOND);
            Logs {
                flow: Flow::new(ME, WINDOW),
                speeds,
                behind: [0; 3],
                now,
                written: 0,
                write_bytes: 1_000,
            }
        }

        /// Clients write as fast as they may; says how much.
        fn run(&mut self, millis: u64, offered: u64) -> u64 {
            let before = self.written;
            for _ in 0..millis {
                self.now = self.now + MILLI;
                self.flow.begin_look();
                for (peer, (behind, speed)) in (0..).zip(self.behind.iter_mut().zip(self.speeds)) {
                    let moved = (*behind).min(speed);
                    *behind -= moved;
                    self.flow.see(Peer(peer), true, *behind, moved);
                }
                self.flow.end_look(self.now);
                for _ in 0..offered / self.write_bytes {
                    if !self.flow.holds() {
                        self.flow.wrote(self.write_bytes);
                        self.behind.iter_mut().for_each(|behind| *behind += self.write_bytes);
                        self.written += self.write_bytes;
                    }
                }
            }
            self.written - before
        }
    }

    #[test]
    fn writes_slow_down_to_the_slower_follower_and_keep_it_within_the_window() {
        let mut logs = Logs::new([200_000, 200_000, 100_000]);
        logs.run(1_000, 150_000);
        for _ in 0..5 {
            let written = logs.run(2_000, 150_000) / 2_000;
            assert!((95_000..105_000).contains(&written), "{written} bytes a millisecond");
            // A window more while it is looked at how fast the others are.
            assert!(logs.behind[2] <= 2 * WINDOW + 1000);
        }
        assert_eq!((logs.flow.verdict(ME), logs.flow.verdict(Peer(2))), (None, None));
        logs.speeds[2] = 200_000;
        logs.run(500, 150_000);
        assert_eq!(logs.run(200, 150_000), 200 * 150_000, "nobody is waited for without need");
    }

    #[test]
    fn a_follower_that_stands_still_stays_within_reach_until_it_is_lost_after_seconds() {
        let mut logs = Logs::new([200_000; 3]);
        logs.run(100, 100_000);
        logs.speeds[1] = 0;
        logs.run(300, 100_000);
        for _ in 0..26 {
            assert!(logs.run(100, 100_000) > 0, "writes go on");
        }
        assert!(logs.behind[1] <= 3 * WINDOW, "{} bytes behind", logs.behind[1]);
        assert_eq!(logs.flow.verdict(Peer(1)), None);
        logs.run(200, 100_000);
        assert_eq!(logs.run(1_000, 100_000), 1_000 * 100_000, "it slows nobody");
        assert!(matches!(logs.flow.verdict(Peer(1)), Some((STALLED, _))));
        assert!(!logs.flow.is_well(Peer(1)) && logs.flow.is_well(Peer(2)));
        // It comes back, and catches up while writes go on.
        logs.speeds[1] = 200_000;
        logs.run(10_000, 100_000);
        assert_eq!(logs.flow.verdict(Peer(1)), None);
        assert!(logs.behind[1] < WINDOW);
    }

    #[test]
    fn writes_go_on_at_half_the_speed_of_a_follower_that_is_windows_behind() {
        let mut logs = Logs::new([200_000; 3]);
        logs.behind[1] = 5 * WINDOW;
        assert_eq!(logs.run(20, 150_000), 20 * 100_000);
    }

    #[test]
    fn a_follower_that_is_windows_behind_admits_a_write_for_each_small_acknowledgement() {
        let mut logs = Logs::new([200_000, 1_000, 200_000]);
        logs.behind[1] = 5 * WINDOW;
        assert_eq!(logs.run(20, 1_000), 20 * 1_000);
    }

    #[test]
    fn a_follower_that_is_far_slower_slows_nobody_for_long() {
        let mut logs = Logs::new([200_000, 200_000, 10_000]);
        logs.run(10_000, 100_000);
        assert!(matches!(logs.flow.verdict(Peer(2)), Some((Condition::Slow, _))));
        assert_eq!(logs.run(1_000, 100_000), 1_000 * 100_000);
        // It is a little slower only: it is waited for again, and gets everything.
        logs.speeds[2] = 90_000;
        logs.run(20_000, 100_000);
        assert_eq!(logs.flow.verdict(Peer(2)), None);
        assert!(logs.behind[2] <= 2 * WINDOW + 1000, "{} bytes behind", logs.behind[2]);
    }

    #[test]
    fn writes_wait_again_for_a_follower_that_returns_from_a_stall_at_a_moderate_speed() {
        let mut logs = Logs::new([200_000, 0, 200_000]);
        logs.run(4_000, 100_000);
        logs.speeds[1] = 40_000;
        logs.run(2_000, 100_000);
        assert_eq!(logs.flow.verdict(Peer(1)), None);
    }

    #[test]
    fn the_lag_of_an_unreachable_follower_does_not_outlast_its_absence() {
        for is_reached in [true, false] {
            let Logs { mut flow, now, .. } = Logs::new([0; 3]);
            flow.begin_look();
            flow.see(Peer(1), is_reached, 3 * WINDOW, 0);
            flow.end_look(now);
            assert_eq!(flow.is_far_behind(Peer(1)), is_reached);
        }
    }

    #[test]
    fn an_own_log_that_stands_still_is_noticed_after_a_second_and_idle_time_counts_for_nothing() {
        let mut logs = Logs::new([200_000; 3]);
        for _ in 0..5 {
            logs.run(20, 10_000);
            logs.run(20, 0);
            logs.now = logs.now + 60 * Nanos::PER_SECOND;
            assert_eq!(logs.run(1, 10_000), 10_000);
            assert_eq!(logs.flow.verdict(ME), None);
        }
        logs.speeds[0] = 0;
        logs.run(900, 10_000);
        assert_eq!(logs.flow.verdict(ME), None);
        logs.run(200, 10_000);
        assert!(matches!(logs.flow.verdict(ME), Some((STALLED, _))));
    }

    #[test]
    fn an_own_wal_that_alone_lags_for_three_seconds_is_slow_until_it_has_caught_up() {
        let mut logs = Logs::new([90_000, 200_000, 200_000]);
        for millis in [3_100, 1_500, 1_500] {
            logs.run(millis, 100_000);
            assert!(matches!(logs.flow.verdict(ME), Some((Condition::Slow, _))));
        }
        logs.speeds[0] = 1_000 * WINDOW;
        logs.run(1, 100_000);
        assert_eq!(logs.flow.verdict(ME), None);
    }

    #[test]
    fn large_writes_do_not_run_away_from_a_paused_follower() {
        let mut logs = Logs::new([WINDOW, 0, WINDOW]);
        logs.write_bytes = 400_000;
        logs.run(2_900, 400_000);
        assert!((2 * WINDOW..4 * WINDOW).contains(&logs.behind[1]), "{:?}", logs.behind);
        assert!(logs.flow.needs_timer());
    }

    #[test]
    fn elastic_work_runs_ahead_by_little_unless_the_lag_is_on_the_wire() {
        let rows = [false, true].map(|is_far| {
            let mut flow = Flow::new(ME, 6 * WINDOW);
            let admits = || flow.admits_elastic(1_000, false, is_far).then(|| flow.wrote(1_000));
            std::iter::from_fn(admits).count()
        });
        assert!(rows[0] < 200 && (1_500..1_600).contains(&rows[1]), "{rows:?}");
    }

    #[test]
    fn elastic_work_gets_an_eighth_of_a_saturated_shard_and_saves_little() {
        let mut flow = Flow::new(ME, WINDOW);
        let mut rows_after = |client_bytes: u64| {
            flow.wrote(client_bytes);
            let admits = || flow.admits_elastic(1_000, true, false).then(|| flow.wrote(1_000));
            std::iter::from_fn(admits).count()
        };
        assert!(rows_after(1 << 40) <= 40);
        assert_eq!((0..7_000).map(|_| rows_after(1_000)).sum::<usize>(), 1_000);
    }
}
