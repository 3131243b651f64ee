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
//! **A follower that stalls** for [`STUCK_NANOS`] may have a brief disk pause. Writes continue evenly, by
//! [`STUCK_WINDOWS`] more windows, until it counts as lost.
//!
//! **Writes do not wait for a lost follower.** A follower is lost if it acknowledges nothing for
//! [`LOST_NANOS`], or is far slower than the others. Waiting writes hide the others' speed, so after
//! [`ALONE_NANOS`] of waiting for one follower, the leader probes without it for [`PROBE_NANOS`]. A stalled
//! follower counts again when it acknowledges. A slow one counts again when it is within the window, or reaches
//! half of the others' speed. The liveness protocol handles unreachable shards.
//!
//! **The leader's own WAL** is judged by the same rules. If it stalls or is far slower than a quorum of others,
//! leadership should move ([`Flow::own_trouble`]).

use forebay_core::liveness::Peer;
use forebay_core::time::Nanos;

/// A follower that has acknowledged nothing for so long stands still.
const STUCK_NANOS: u64 = 300 * Nanos::PER_MILLI;
/// By so many windows writes go on meanwhile. With the first one that is a third of what a default log keeps.
const STUCK_WINDOWS: u64 = 2;
/// Between two looks while writes wait for their part of that.
const STUCK_LOOK_NANOS: u64 = 10 * Nanos::PER_MILLI;
/// And counts as lost after so long.
const LOST_NANOS: u64 = 3 * Nanos::PER_SECOND;
/// The own log stands still for so long before others should lead: longer than a device that lives takes
/// for a flush, shorter than clients' patience.
const OWN_STUCK_NANOS: u64 = Nanos::PER_SECOND;
/// After writes have waited so long for one follower alone, it is looked at how fast the others are.
const ALONE_NANOS: u64 = 3 * Nanos::PER_SECOND;
const PROBE_NANOS: u64 = 100 * Nanos::PER_MILLI;
/// So many times slower than the others is far slower.
const FAR_SLOWER: u64 = 4;
/// Who was called slow is compared again, over so long, and is not if it is slower by less than this.
const AGAIN_NANOS: u64 = Nanos::PER_SECOND;
const HARDLY_SLOWER: u64 = 2;
/// The part of its window that others may be behind while one is called the only one.
const OTHERS_PART: u64 = 4;

/// Elastic work waits while a WAL lacks this much, or a quarter of the window. A client's write then queues behind little.
const SLACK_BYTES: u64 = 128 << 10;

/// The parts of a window that one group may borrow, and that all may.
const GROUP_CREDIT_PART: u64 = 8;
const CREDIT_PART: u64 = 2;

/// Why a shard's WAL counts as lost.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Trouble {
    /// It takes nothing: the disk is full, or hangs.
    Stuck,
    /// It is far slower than the others.
    Slow,
}

/// A shard's log, as this one's groups see it.
#[derive(Debug)]
struct Log {
    peer: Peer,
    /// Whether it is heard and hears, or is the own.
    reached: bool,
    /// What it lacks, of all groups that are led here.
    behind_bytes: u64,
    /// What it has acknowledged since the last look.
    moved_bytes: u64,
    /// When it last did, or began to have something to acknowledge.
    moved_at: Nanos,
    /// What it lacked at the last look before it stood still.
    stood_bytes: u64,
    /// It lacked something at the last look.
    was_behind: bool,
    /// What writes may use although it is more than a window behind.
    credit_bytes: u64,
    /// For so long it alone was behind, and acknowledged so much meanwhile.
    alone_nanos: u64,
    alone_bytes: u64,
    probe: Option<Probe>,
    /// Since it is called slow, and nobody waits for it: since when, what it has taken, and what the fastest has.
    slow: (Nanos, u64, u64),
    trouble: Option<(Trouble, Nanos)>,
}

/// A moment in which writes do not wait for one WAL, to measure the others' speed.
#[derive(Clone, Copy, Debug)]
struct Probe {
    since: Nanos,
    /// What the fastest of them has taken.
    others_bytes: u64,
    /// It lacked so much then.
    behind_bytes: u64,
}

/// Each WAL's lag, and the bytes that writes may still add.
#[derive(Debug)]
pub(super) struct Flow {
    me: Peer,
    window_bytes: u64,
    logs: Vec<Log>,
    looked_at: Nanos,
    /// Writes may take so much until the next look.
    room_bytes: u64,
    /// What the slowest WAL that is not lost lacked at the last look, and the writes since.
    ahead_bytes: u64,
    /// All writes so far.
    pub(super) proposed_bytes: u64,
    /// The sum of the groups' loans.
    pub(super) lent_bytes: u64,
    /// When to measure again, while a WAL lags.
    due: Option<Nanos>,
}

impl Flow {
    pub(super) fn new(me: Peer, window_bytes: u64, now: Nanos) -> Flow {
        Flow {
            me,
            window_bytes,
            logs: Vec::new(),
            looked_at: now,
            room_bytes: u64::MAX,
            ahead_bytes: 0,
            proposed_bytes: 0,
            lent_bytes: 0,
            due: None,
        }
    }

    /// Begins a new measurement of all WALs' lag.
    pub(super) fn begin_look(&mut self) {
        self.lent_bytes = 0;
        // A measurement costs only the peers with writes in flight.
        self.logs.retain(|log| log.reached || log.behind_bytes > 0 || log.trouble.is_some());
        for log in &mut self.logs {
            (log.behind_bytes, log.moved_bytes, log.reached) = (0, 0, false);
        }
    }

    /// Of one group: what the log of `peer` lacks, and what it has acknowledged since the last look.
    pub(super) fn see(&mut self, peer: Peer, reached: bool, behind_bytes: u64, moved_bytes: u64) {
        let at = self.logs.iter().position(|log| log.peer == peer).unwrap_or_else(|| {
            self.logs.push(Log {
                peer,
                reached,
                behind_bytes: 0,
                moved_bytes: 0,
                moved_at: self.looked_at,
                stood_bytes: 0,
                was_behind: false,
                credit_bytes: 0,
                alone_nanos: 0,
                alone_bytes: 0,
                probe: None,
                slow: (self.looked_at, 0, 0),
                trouble: None,
            });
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
        self.looked_at = now;
        self.due = None;
        // Of those that are behind: if it is one only, it keeps the others waiting.
        let mut behind = self.logs.iter().filter(|log| log.is_far_behind(window / OTHERS_PART));
        let alone = behind.next().filter(|_| behind.next().is_none()).map(|log| log.peer);
        // What the fastest has taken, and the next one.
        let (mut fastest, mut next) = ((0, None), 0);
        for log in &self.logs {
            if log.moved_bytes >= fastest.0 {
                next = std::mem::replace(&mut fastest, (log.moved_bytes, Some(log.peer))).0;
            } else {
                next = next.max(log.moved_bytes);
            }
        }
        let (mut room, mut due) = (u64::MAX, u64::MAX);
        for log in &mut self.logs {
            let is_own = log.peer == self.me;
            let is_behind = log.is_far_behind(0);
            // The time before it lacked anything is not held against it.
            let goes_on = std::mem::replace(&mut log.was_behind, is_behind) && is_behind;
            if !goes_on || log.moved_bytes > 0 {
                log.moved_at = now;
            }
            if alone == Some(log.peer) && goes_on && log.trouble.is_none() {
                log.alone_nanos += passed;
                log.alone_bytes += log.moved_bytes;
            } else if !log.is_far_behind(window / OTHERS_PART) {
                (log.alone_nanos, log.alone_bytes, log.probe) = (0, 0, None);
            }
            let others = if fastest.1 == Some(log.peer) { next } else { fastest.0 };
            let is_slow = log.is_far_slower(others, is_own, window, now);
            let keeps_up = log.keeps_up(others, now);
            log.judge(is_own, (is_slow, keeps_up), window, now);
            let still = now.since(log.moved_at);
            if log.behind_bytes > 0 {
                let mut later = [STUCK_NANOS, OWN_STUCK_NANOS, LOST_NANOS].into_iter();
                let next = later.find(|at| *at > still);
                due = due.min(next.map_or(u64::MAX, |at| log.moved_at.0 + at));
            }
            if is_own || !log.reached || log.trouble.is_some() {
                continue;
            }
            if let Some(stuck) = still.checked_sub(STUCK_NANOS) {
                let more = STUCK_WINDOWS * window * stuck / (LOST_NANOS - STUCK_NANOS);
                let allowed = log.stood_bytes.max(window) + more;
                room = room.min(allowed.saturating_sub(log.behind_bytes));
                due = due.min(now.0 + STUCK_LOOK_NANOS);
                continue;
            }
            log.stood_bytes = log.behind_bytes;
            if let Some(probe) = log.probe {
                room = room.min((probe.behind_bytes + window).saturating_sub(log.behind_bytes));
                continue;
            }
            room = room.min(log.room_bytes(window));
        }
        self.room_bytes = room;
        let counted = self.logs.iter().filter(|log| log.reached && log.trouble.is_none());
        self.ahead_bytes = counted.map(|log| log.behind_bytes).max().unwrap_or(0);
        self.due = (due < u64::MAX).then_some(Nanos(due));
    }

    /// Charges a proposed write.
    pub(super) fn wrote(&mut self, bytes: u64) {
        self.ahead_bytes += bytes;
        self.proposed_bytes += bytes;
        if self.room_bytes < u64::MAX {
            self.room_bytes = self.room_bytes.saturating_sub(bytes);
            for log in self.logs.iter_mut().filter(|log| log.behind_bytes >= self.window_bytes) {
                log.credit_bytes = log.credit_bytes.saturating_sub(bytes);
            }
        }
    }

    /// Whether writes wait for a follower.
    pub(super) fn holds(&self) -> bool {
        self.room_bytes == 0
    }

    /// Whether every WAL keeps up so well that elastic work may write. What a WAL in a far zone lacks is mostly on the
    /// wire, where no client's write queues behind it.
    pub(super) fn has_slack(&self, is_far: bool) -> bool {
        self.ahead_bytes < self.window_bytes / OTHERS_PART
            && (is_far || self.ahead_bytes < SLACK_BYTES)
    }

    /// Whether a group that has borrowed so much may write although the window is full.
    pub(super) fn lends(&self, borrowed_bytes: u64) -> bool {
        borrowed_bytes < self.window_bytes / GROUP_CREDIT_PART
            && self.lent_bytes < self.window_bytes / CREDIT_PART
    }

    /// No WAL lags.
    pub(super) fn rest(&mut self) {
        (self.due, self.ahead_bytes) = (None, 0);
    }

    /// To look again by then, though nothing arrives.
    pub(super) fn next_due(&self) -> Option<Nanos> {
        self.due
    }

    /// Why the log of `peer` counts as lost, and since when.
    pub(super) fn trouble(&self, peer: Peer) -> Option<(Trouble, Nanos)> {
        self.logs.iter().find(|log| log.peer == peer).and_then(|log| log.trouble)
    }

    /// Why others should lead what is led here.
    pub(super) fn own_trouble(&self) -> Option<Trouble> {
        self.trouble(self.me).map(|(trouble, _)| trouble)
    }

    /// Whether the log of `peer` lacks more than writes may be ahead. The lag of an unreachable peer does not count,
    /// because it is not measured again until the next write.
    pub(super) fn is_far_behind(&self, peer: Peer) -> bool {
        let window = self.window_bytes;
        self.logs.iter().any(|log| log.peer == peer && log.is_far_behind(2 * window))
    }

    /// Whether the log of `peer` is heard, and moves.
    pub(super) fn is_well(&self, peer: Peer) -> bool {
        let log = self.logs.iter().find(|log| log.peer == peer);
        log.is_none_or(|log| {
            log.trouble.is_none() && self.looked_at.since(log.moved_at) < STUCK_NANOS
        })
    }
}

impl Log {
    fn is_far_behind(&self, bytes: u64) -> bool {
        self.reached && self.behind_bytes >= bytes.max(1)
    }

    /// What writes may take until the next look, for this log's sake.
    fn room_bytes(&mut self, window: u64) -> u64 {
        if self.behind_bytes < window {
            self.credit_bytes = 0;
            return window - self.behind_bytes;
        }
        self.credit_bytes = (self.credit_bytes + self.moved_bytes / 2).min(window / OTHERS_PART);
        self.credit_bytes
    }

    /// Whether it has kept far faster logs waiting. `others` is what the fastest of them has taken since the last
    /// look.
    fn is_far_slower(&mut self, others: u64, is_own: bool, window: u64, now: Nanos) -> bool {
        if self.alone_nanos < ALONE_NANOS {
            return false;
        }
        if is_own {
            // It slows itself: what is written here waits for it in any case.
            return true;
        }
        let Some(probe) = &mut self.probe else {
            let behind_bytes = self.behind_bytes;
            self.probe = Some(Probe { since: now, others_bytes: 0, behind_bytes });
            return false;
        };
        probe.others_bytes += others;
        let probed_nanos = now.since(probe.since);
        // Writes may go a window farther, and would wait there for this one: half of that is enough to see.
        let is_seen = self.behind_bytes >= probe.behind_bytes + window / 2;
        if probed_nanos == 0 || (probed_nanos < PROBE_NANOS && !is_seen) {
            return false;
        }
        // Bytes by time, compared without a division.
        let others = u128::from(probe.others_bytes) * u128::from(self.alone_nanos);
        let own = u128::from(self.alone_bytes) * u128::from(probed_nanos);
        (self.alone_nanos, self.alone_bytes, self.probe) = (0, 0, None);
        others > u128::from(FAR_SLOWER) * own
    }

    /// Whether a WAL that counts as slow keeps up, now that writes do not wait for it.
    fn keeps_up(&mut self, others: u64, now: Nanos) -> bool {
        let (since, own_bytes, others_bytes) = &mut self.slow;
        if self.trouble.is_none_or(|(trouble, _)| trouble != Trouble::Slow) {
            self.slow = (now, 0, 0);
            return false;
        }
        *own_bytes += self.moved_bytes;
        *others_bytes += others;
        if now.since(*since) < AGAIN_NANOS {
            return false;
        }
        let keeps_up = *others_bytes < HARDLY_SLOWER * *own_bytes;
        self.slow = (now, 0, 0);
        keeps_up
    }

    fn judge(&mut self, is_own: bool, (is_slow, keeps_up): (bool, bool), window: u64, now: Nanos) {
        let is_back = match self.trouble {
            Some((Trouble::Stuck, _)) => self.moved_at == now,
            _ => keeps_up || self.behind_bytes < window / 2,
        };
        if is_back || !self.reached {
            self.trouble = None;
        }
        let lost_nanos = if is_own { OWN_STUCK_NANOS } else { LOST_NANOS };
        let found = match now.since(self.moved_at) >= lost_nanos {
            true => Trouble::Stuck,
            false if is_slow => Trouble::Slow,
            false => return,
        };
        self.trouble.get_or_insert((found, now));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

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
    }

    impl Logs {
        fn new(speeds: [u64; 3]) -> Logs {
            let now = Nanos(Nanos::PER_SECOND);
            Logs { flow: Flow::new(ME, WINDOW, now), speeds, behind: [0; 3], now, written: 0 }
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
                for _ in 0..offered / 1000 {
                    if !self.flow.holds() {
                        self.flow.wrote(1000);
                        self.behind.iter_mut().for_each(|behind| *behind += 1000);
                        self.written += 1000;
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
        assert_eq!((logs.flow.own_trouble(), logs.flow.trouble(Peer(2))), (None, None));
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
        assert_eq!(logs.flow.trouble(Peer(1)), None);
        logs.run(200, 100_000);
        assert_eq!(logs.run(1_000, 100_000), 1_000 * 100_000, "it slows nobody");
        assert!(matches!(logs.flow.trouble(Peer(1)), Some((Trouble::Stuck, _))));
        assert!(!logs.flow.is_well(Peer(1)) && logs.flow.is_well(Peer(2)));
        // It comes back, and catches up while writes go on.
        logs.speeds[1] = 200_000;
        logs.run(10_000, 100_000);
        assert_eq!(logs.flow.trouble(Peer(1)), None);
        assert!(logs.behind[1] < WINDOW);
    }

    #[test]
    fn writes_go_on_at_half_the_speed_of_a_follower_that_is_windows_behind() {
        let mut logs = Logs::new([200_000; 3]);
        logs.behind[1] = 5 * WINDOW;
        assert_eq!(logs.run(20, 150_000), 20 * 100_000);
    }

    #[test]
    fn a_follower_that_is_far_slower_slows_nobody_for_long() {
        let mut logs = Logs::new([200_000, 200_000, 10_000]);
        logs.run(10_000, 100_000);
        assert!(matches!(logs.flow.trouble(Peer(2)), Some((Trouble::Slow, _))));
        assert_eq!(logs.run(1_000, 100_000), 1_000 * 100_000);
        // It is a little slower only: it is waited for again, and gets everything.
        logs.speeds[2] = 90_000;
        logs.run(20_000, 100_000);
        assert_eq!(logs.flow.trouble(Peer(2)), None);
        assert!(logs.behind[2] <= 2 * WINDOW + 1000, "{} bytes behind", logs.behind[2]);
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
            assert_eq!(logs.flow.own_trouble(), None);
        }
        logs.speeds[0] = 0;
        logs.run(900, 10_000);
        assert_eq!(logs.flow.own_trouble(), None);
        logs.run(200, 10_000);
        assert_eq!(logs.flow.own_trouble(), Some(Trouble::Stuck));
    }
}
