//! The verdict on each shard: current, slow, stalled or unreachable. Leadership, `/health`, the status and the alerts
//! all use [`Members::condition`].
//!
//! Placement and the published routes act only after a timeout, so they read how long a shard has been silent
//! (`Replication::missed_nanos`). Unlike the verdict, that duration also covers shards with which this one exchanges no
//! heartbeats. Placement reads the same notices of stalled disks as the verdict does.
//!
//! | condition | evidence | leads | its replicas |
//! |---|---|---|---|
//! | unreachable | it acknowledges no heartbeats | no | are replaced |
//! | stalled: large packets | the same, and its links complete only their handshakes | no | are replaced |
//! | stalled: a full or hung disk | its notice that it has been unable to follow for [`STALL_NANOS`] | no | are replaced |
//! | stalled: unexplained | it acknowledges no entries ([`flow`](super::flow)), and sends no notice | no | stay |
//! | slow | it acknowledges entries far more slowly than the others | no | stay |
//!
//! A leader sees that a follower makes no progress, but not why: an overloaded follower looks like one with a hung
//! disk. The leader of an idle group sees nothing at all. So only the shard's own notice, which it sends to its partners
//! and to the system group's leader, lets a reachable shard be replaced.
//!
//! **Rule (healing).** A group gives up a member only while the other voters have a quorum without a stalled one. The
//! change could not be chosen otherwise, and would block the group even after the absent member has returned.

use std::collections::{BTreeMap, BTreeSet};

use forebay_core::liveness::{Liveness, Peer};
use forebay_core::message::peer::{DiskFault, MemberStep};
use forebay_core::paxos::Configuration;
use forebay_core::time::Nanos;
use forebay_storage::store::Store;

use super::member::Members;
use super::mesh::Mesh;
use crate::condition::{Condition, Stall};

/// A shard is stalled once a disk operation, a leader's entry or its acknowledgement has waited this long. A full disk
/// ends its stall after as long with free space, because each checkpoint frees a little.
pub(super) const STALL_NANOS: u64 = 3 * Nanos::PER_SECOND;
/// The interval of checks, and of a stalled shard's notices.
const CHECK_NANOS: u64 = 250 * Nanos::PER_MILLI;
/// A notice that is not repeated expires after this long.
const NOTICE_NANOS: u64 = 2 * Nanos::PER_SECOND;
/// Operators see a verdict once it has lasted this long, which hides restarts and new links.
const REPORTED_AFTER_NANOS: u64 = 2 * Nanos::PER_SECOND;

/// A shard's report of its stalled disk.
#[derive(Clone, Copy, Debug)]
struct Notice {
    fault: DiskFault,
    since: Nanos,
    received_at: Nanos,
}

/// Decides whether a full disk stalls this shard.
#[derive(Debug, Default)]
struct FullDisk {
    /// Since when every check has found work that waits for disk space.
    blocked_since: Option<Nanos>,
    /// The start of the stall, and the last check that found the disk full.
    stall: Option<(Nanos, Nanos)>,
}

impl FullDisk {
    /// Returns the start of the stall. It lasts while the disk is full, even when the leaders have stopped sending entries.
    fn check(&mut self, is_blocked: bool, is_full: bool, now: Nanos) -> Option<Nanos> {
        self.blocked_since = is_blocked.then(|| self.blocked_since.unwrap_or(now));
        if self.blocked_since.is_some_and(|since| now.since(since) >= STALL_NANOS) {
            self.stall.get_or_insert((now, now));
        }
        if let Some((_, full_at)) = self.stall.as_mut().filter(|_| is_blocked || is_full) {
            *full_at = now;
        }
        self.stall.take_if(|(_, full_at)| now.since(*full_at) >= STALL_NANOS);
        self.stall.map(|(since, _)| since)
    }
}

/// Decides whether this shard's disk hangs.
#[derive(Debug, Default)]
struct HungDisk {
    /// When the oldest operation in flight was handed out, and the first check that found it.
    oldest: Option<(Nanos, Nanos)>,
}

impl HungDisk {
    /// Returns the start of the stall. An operation's wait counts from the first check that finds it, because the
    /// process may have been paused before it submitted the operation.
    fn check(&mut self, oldest_op_at: Option<Nanos>, now: Nanos) -> Option<Nanos> {
        self.oldest =
            oldest_op_at.map(|at| self.oldest.filter(|it| it.0 == at).unwrap_or((at, now)));
        self.oldest.map(|(_, found_at)| found_at + STALL_NANOS).filter(|since| *since <= now)
    }
}

/// The evidence for the verdicts, apart from heartbeats and flow control.
#[derive(Debug, Default)]
pub struct Conditions {
    /// By shard, including this one.
    notices: BTreeMap<Peer, Notice>,
    /// The unreachable peers whose links lose large packets.
    lossy_links: BTreeSet<Peer>,
    /// The store has had no disk space for a leader's entry since the last check.
    pub(super) has_refused_entry: bool,
    full_disk: FullDisk,
    hung_disk: HungDisk,
    /// Every verdict of the last check but [`Condition::Current`], and since when it holds.
    verdicts: BTreeMap<Peer, (Condition, Nanos)>,
    check_at: Nanos,
}

impl Conditions {
    /// Records a shard's notice that its disk has stalled it for this long.
    pub fn note_stall(&mut self, peer: Peer, fault: DiskFault, nanos: u64, now: Nanos) {
        let since = Nanos(now.0.saturating_sub(nanos));
        self.notices.insert(peer, Notice { fault, since, received_at: now });
    }

    /// The fault that stalls the shard's disk, and since when.
    pub(super) fn disk_stall(&self, peer: Peer) -> Option<(DiskFault, Nanos)> {
        self.notices.get(&peer).map(|notice| (notice.fault, notice.since))
    }

    pub(super) fn disk_hangs(&self, peer: Peer) -> bool {
        matches!(self.disk_stall(peer), Some((DiskFault::Hung, _)))
    }

    /// The shards whose disks stall them.
    pub(super) fn stalled(&self) -> impl Iterator<Item = Peer> {
        self.notices.keys().copied()
    }

    /// Whether the group treats its member on this shard like an unreachable one (**Rule (healing)**).
    pub(super) fn does_without(
        &self,
        configuration: &Configuration,
        peer: Peer,
        liveness: &Liveness,
        now: Nanos,
    ) -> bool {
        let works = |peer| {
            !self.notices.contains_key(&peer)
                && (peer == liveness.me() || liveness.reaches(peer, now))
        };
        self.notices.contains_key(&peer) && configuration.has_quorum(|it| works(it.peer))
    }

    /// This shard and those of its peers that have not been current for a while, each with its verdict and that
    /// verdict's start.
    pub fn reported(&self, now: Nanos) -> impl Iterator<Item = (Peer, Condition, Nanos)> {
        let all =
            self.verdicts.iter().map(|(peer, (condition, since))| (*peer, *condition, *since));
        all.filter(move |(.., since)| now.since(*since) >= REPORTED_AFTER_NANOS)
    }
}

impl Members {
    /// The verdict on this shard, or on a peer with which it exchanges heartbeats.
    #[must_use]
    pub fn condition(&self, peer: Peer, now: Nanos) -> Condition {
        if peer != self.liveness.me() && !self.liveness.reaches(peer, now) {
            return match self.conditions.lossy_links.contains(&peer) {
                true => Condition::Stalled(Stall::LargePackets),
                false => Condition::Unreachable,
            };
        }
        match self.conditions.disk_stall(peer) {
            Some((fault, _)) => Condition::Stalled(Stall::Disk(fault)),
            None => self.flow.verdict(peer).map_or(Condition::Current, |(condition, _)| condition),
        }
    }

    /// Checks this shard's disk, sends its notice, and updates the verdicts. `awaits_copy` is true while a member here
    /// needs a rebuild.
    pub(super) fn check_conditions(
        &mut self,
        mesh: &mut Mesh,
        store: &Store,
        awaits_copy: impl FnOnce() -> bool,
        now: Nanos,
    ) {
        let Members { conditions, liveness, .. } = self;
        if now < conditions.check_at || mesh.topology.is_none() {
            return;
        }
        conditions.check_at = now + CHECK_NANOS;
        conditions
            .notices
            .retain(|peer, it| *peer != mesh.me && now.since(it.received_at) < NOTICE_NANOS);
        let rejects = store.rejected_claim().is_some();
        let is_blocked =
            std::mem::take(&mut conditions.has_refused_entry) || rejects && awaits_copy();
        let is_full = rejects || store.pages.is_short_of_space(now);
        let full_since = conditions.full_disk.check(is_blocked, is_full, now);
        let hung_since = conditions.hung_disk.check(store.disk.oldest_in_flight(), now);
        let hung = hung_since.map(|since| (DiskFault::Hung, since));
        if let Some((fault, since)) = hung.or(full_since.map(|since| (DiskFault::Full, since))) {
            let nanos = now.since(since);
            conditions.note_stall(mesh.me, fault, nanos, now);
            let notice = MemberStep::Stalled { fault, nanos };
            mesh.broadcast(liveness, &notice);
            let watcher = mesh.roster.watcher().filter(|it| *it != mesh.me && !liveness.knows(*it));
            watcher.into_iter().for_each(|watcher| mesh.send_member(watcher, &notice));
        }
        conditions.lossy_links =
            liveness.peers().filter(|peer| mesh.links.loses_large_packets(*peer, now)).collect();
        let verdict = |peer: Peer| {
            let condition =
                Some(self.condition(peer, now)).filter(|it| *it != Condition::Current)?;
            let known = self.conditions.verdicts.get(&peer).filter(|it| it.0 == condition);
            Some((peer, known.copied().unwrap_or((condition, now))))
        };
        // A former partner may end its heartbeats before this shard does.
        let peers = self.liveness.peers().filter(|peer| mesh.watches(self, *peer));
        self.conditions.verdicts = peers.chain([mesh.me]).filter_map(verdict).collect();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_disk_hangs_once_two_checks_three_seconds_apart_have_found_the_same_operation() {
        let mut disk = HungDisk::default();
        let at = |second: u64| Nanos(second * Nanos::PER_SECOND);
        for (second, oldest, hung_since) in [
            // The process was paused.
            (20, Some(1), None),
            (21, Some(21), None),
            (23, Some(21), None),
            (25, Some(21), Some(24)),
            (26, None, None),
        ] {
            assert_eq!(disk.check(oldest.map(at), at(second)), hung_since.map(at), "{second}");
        }
    }

    #[test]
    fn a_full_disk_stalls_once_entries_have_waited_and_until_it_has_had_space_for_a_while() {
        let mut disk = FullDisk::default();
        for (second, is_blocked, is_full, stalled_since) in [
            (1, false, true, None),
            (9, true, true, None),
            (10, false, true, None),
            (11, true, true, None),
            (13, true, true, None),
            (14, true, true, Some(14)),
            (60, false, true, Some(14)),
            (62, false, false, Some(14)),
            (63, false, false, None),
            (64, false, true, None),
        ] {
            let at = |second: u64| Nanos(second * Nanos::PER_SECOND);
            assert_eq!(
                disk.check(is_blocked, is_full, at(second)),
                stalled_since.map(at),
                "{second}"
            );
        }
    }
}
