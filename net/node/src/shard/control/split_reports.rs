//! Reports splits to the system group's leader, until it has recorded them.
//!
//! ```text
//!   a member here applies a split ─┐                          ┌─► Partition ─► the system group's leader
//!   recovery finds split groups ───┴─► open ─ a few per turn ─┤
//!                                        └────── closed ◄─────┴── Recorded ◄─┘
//! ```
//!
//! Every member reports, not only the leader. A split is chosen, so all reports agree, and the
//! system group learns of a child before it has a leader. The acknowledgement tells the shard that
//! the table's description is current.
//!
//! The shard rejects outdated descriptions only after a delay. Released clients refresh a
//! description once per operation, so the one they fetch must still be accepted when they retry,
//! even if the partition has split again.

use std::collections::{BTreeSet, VecDeque};
use std::ops::Bound;

use forebay_core::ids::GroupId;
use forebay_core::liveness::Peer;
use forebay_core::message::peer::MemberStep;
use forebay_core::routing::PartitionRecord;
use forebay_core::time::Nanos;
use forebay_storage::store::GroupOrdinal;

use super::Control;
use crate::cluster::SplitVerdict;
use crate::shard::groups::Groups;
use crate::shard::message::ShardMessage;
use crate::shard::request::Requests;

/// An unacknowledged report is repeated after this long.
const AGAIN_NANOS: u64 = 200 * Nanos::PER_MILLI;
/// How long an outdated description stays valid: far longer than a client needs from fetching it
/// to reaching the shard.
const DESCRIBED_NANOS: u64 = 2 * Nanos::PER_SECOND;
/// The most partitions reported at a time.
const AT_ONCE: usize = 64;

/// The splits that the system group has not recorded yet.
#[derive(Debug, Default)]
pub(in crate::shard) struct SplitReports {
    open: BTreeSet<GroupOrdinal>,
    /// The last group that was reported.
    last: Option<GroupOrdinal>,
    tell_at: Nanos,
    /// Recorded partitions, each with its epoch and the time at which earlier epochs expire.
    described: VecDeque<(GroupId, u64, Nanos)>,
}

impl SplitReports {
    /// Marks a group that has split, or was created by a split, as needing a report.
    pub(in crate::shard) fn add(&mut self, group: GroupOrdinal) {
        self.open.insert(group);
        self.tell_at = Nanos(0);
    }

    /// Whether the system group has yet to record the partition's current state.
    pub(super) fn is_open(&self, group: GroupOrdinal) -> bool {
        self.open.contains(&group)
    }

    /// The current step of the group's split, for operators. `None` if no split is in progress.
    pub(super) fn step(&self, groups: &Groups, group: GroupOrdinal) -> Option<&'static str> {
        let replication = groups.replication.as_deref()?;
        if replication.leads(group) && replication.is_dividing(group) {
            return Some("proposed");
        }
        if groups.store.groups.is_splitting(group) {
            return Some("cutting");
        }
        (groups.is_clustered() && self.is_open(group)).then_some("recording")
    }

    /// Handles the acknowledgement that the system group has recorded the partition at `epoch`.
    pub(in crate::shard) fn recorded(&mut self, groups: &Groups, group: GroupId, epoch: u64) {
        self.described.push_back((group, epoch, groups.now + DESCRIBED_NANOS));
        let Some(group) = groups.store.groups.ordinal(group) else { return };
        let known = groups.tables.partition_of(group);
        if known.is_none_or(|(_, _, own)| own <= epoch) {
            self.open.remove(&group);
        }
    }
}

impl Control {
    /// Handles a split that a member on this shard has applied. `child` is the upper half's
    /// member, if this shard has one.
    pub(in crate::shard) fn passed_split(
        &mut self,
        groups: &mut Groups,
        parent: GroupOrdinal,
        child: Option<GroupOrdinal>,
    ) {
        if groups.tables.partition_of(parent).is_some() {
            groups.tables.apply_split(&groups.store, parent, child);
            self.split_reports.add(parent);
            self.publisher.leadership_changed(parent);
        } else if let Some(child) = child {
            // The parent is gone from this shard. If its table was deleted too, the response to
            // the child's report says so.
            let descriptor = groups.store.groups.list().find(|(group, _)| *group == child);
            let payload = descriptor.map(|(_, descriptor)| descriptor.payload.to_vec());
            let (id, payload) = (groups.store.groups.id(child), payload.unwrap_or_default());
            let _ = self.adopt(groups, child, id, &payload);
            self.orders.drop_late_child(groups, child);
        }
        if let Some(child) = child {
            self.split_reports.add(child);
        }
    }

    /// Expires outdated descriptions, and reports some splits. Returns when to run again.
    pub(in crate::shard) fn report_splits(
        &mut self,
        groups: &mut Groups,
        requests: &mut Requests,
        now: Nanos,
    ) -> Option<Nanos> {
        let is_due = |(_, _, at): &mut (GroupId, u64, Nanos)| *at <= now;
        while let Some((group, epoch, _)) = self.split_reports.described.pop_front_if(is_due) {
            if let Some(group) = groups.store.groups.ordinal(group) {
                groups.tables.described(group, epoch);
            }
        }
        let described = self.split_reports.described.front().map(|(_, _, at)| *at);
        [self.send_split_reports(groups, requests, now), described].into_iter().flatten().min()
    }

    fn send_split_reports(
        &mut self,
        groups: &mut Groups,
        requests: &mut Requests,
        now: Nanos,
    ) -> Option<Nanos> {
        // On a standalone node, both halves stay on the same shard, which routes by key, so no
        // report is needed.
        if self.split_reports.open.is_empty() || groups.stopping || !groups.is_clustered() {
            return None;
        }
        if now < self.split_reports.tell_at {
            return Some(self.split_reports.tell_at);
        }
        self.split_reports.tell_at = now + AGAIN_NANOS;
        let to =
            groups.replication.as_deref().and_then(|replication| replication.mesh.roster.watcher());
        let Some(to) = to else { return Some(self.split_reports.tell_at) };
        let SplitReports { open, last, .. } = &self.split_reports;
        let behind = last.map_or(Bound::Unbounded, Bound::Excluded);
        let in_turn = open.range((behind, Bound::Unbounded)).chain(open);
        let some: Vec<GroupOrdinal> = in_turn.take(AT_ONCE.min(open.len())).copied().collect();
        self.split_reports.last = some.last().copied();
        for group in some {
            match groups.partition_record(group) {
                Some(record) => {
                    let step = MemberStep::Partition(Box::new(record));
                    self.send_step(groups, requests, to, step, now);
                }
                // The partition was dropped with its table.
                None => _ = self.split_reports.open.remove(&group),
            }
        }
        Some(self.split_reports.tell_at)
    }

    /// Handles another shard's report, on the system group's leader.
    pub(super) fn handle_split_report(
        &mut self,
        groups: &mut Groups,
        requests: &mut Requests,
        from: Peer,
        record: PartitionRecord,
        now: Nanos,
    ) {
        let (table, group) = (record.table, record.group);
        let Some(lead) = self.system.leader_mut() else { return };
        match lead.divided(record) {
            SplitVerdict::Later => {}
            SplitVerdict::Recorded(epoch) => {
                self.send_step(groups, requests, from, MemberStep::Recorded { group, epoch }, now)
            }
            SplitVerdict::Gone => {
                // Without the lease, another shard may lead the system group by now, and may know
                // the table.
                let replication = groups.replication.as_deref();
                let holds =
                    |system| replication.is_some_and(|known| known.holds_lease(system, now));
                if self.system.group.is_some_and(holds) {
                    let from_me = groups.me();
                    let message = ShardMessage::DropPartitions { table, from: from_me };
                    self.post(groups, requests, from, message, now);
                }
            }
        }
    }
}

impl Groups {
    /// The report on a partition, from this shard's member.
    pub(super) fn partition_record(&self, group: GroupOrdinal) -> Option<PartitionRecord> {
        let (table, range, epoch) = self.tables.partition_of(group)?;
        let (id, ballot, members) = self.replication.as_deref()?.known(group)?;
        let addresses = Vec::new();
        Some(PartitionRecord { table, range, epoch, group: id, ballot, members, addresses })
    }
}
