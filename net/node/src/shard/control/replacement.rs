//! Replaces lost replicas: this shard's side of the protocol with the system group's leader.
//!
//! ```text
//!   every shard                                   the system group's leader
//!     │  reports on the groups that it leads ───► SystemState decides, and records each group's members
//!     │ ◄── orders: create, add, promote, remove ──┘
//!     │  "may I drop this removed replica?" ────► yes, once the removal is chosen and the group is complete
//! ```
//!
//! [`crate::cluster`] decides what to replace, and [`crate::replication`] copies the data. Moves use
//! the same orders. A *relic* is a removed member's data, which stays until its group no longer
//! needs it.
//!
//! **Members that were lost with a shard's WAL** never use their ids again. The shard reports them
//! to their groups, which remove them. New members on the same shard start from the surviving data,
//! and data that is not needed is dropped like any other relic.

use forebay_core::ids::{GroupId, Slot};
use forebay_core::liveness::Peer;
use forebay_core::message::peer::{GroupReport, MemberStep};
use forebay_core::paxos::{Change, MemberId};
use forebay_core::time::Nanos;
use forebay_storage::store::{GroupOrdinal, LostMember, Refused};

use super::table_changes::Step;
use super::{Control, System};
use crate::partition::Mark;
use crate::replication::{MemberState, Promotion};
use crate::shard::groups::Groups;
use crate::shard::request::Requests;

/// The interval for sending reports and orders.
const TICK_NANOS: u64 = 100 * Nanos::PER_MILLI;
/// The interval while the system group's leader has more groups to check than fit in one turn.
const TICK_NANOS_BUSY: u64 = 2 * Nanos::PER_MILLI;
/// How often the system group's leader announces itself.
const WATCH_NANOS: u64 = Nanos::PER_SECOND;
/// How often a shard asks whether it may drop its relics.
const HOLDS_NANOS: u64 = 2 * Nanos::PER_SECOND;
/// The most relics asked about at a time.
const HOLDS_MAX: usize = 64;
/// How often a shard reports members that were lost with its WAL. It must be shorter than the time
/// after which a group's leader forgets the report.
const LOST_NANOS: u64 = 400 * Nanos::PER_MILLI;
/// The most lost members reported at a time. The rest follow when these are replaced.
const LOST_MAX: usize = 1024;

/// The deadlines of the periodic tasks.
#[derive(Debug, Default)]
pub(in crate::shard) struct ReplacementTimers {
    tick_at: Nanos,
    watch_at: Nanos,
    holds_at: Nanos,
    lost_at: Nanos,
}

impl System {
    /// Whether this shard leads the system group with a lease, and knows all tables.
    fn heals(&mut self, groups: &Groups, now: Nanos) -> bool {
        let (Some(group), Some(replication)) = (self.group, groups.replication.as_deref()) else {
            return false;
        };
        let ballot = replication.ballot(group);
        let Some(lead) = self.leader_mut().filter(|_| replication.leads(group)) else {
            return false;
        };
        if lead.ballot != ballot {
            self.forget();
            return false;
        }
        if !replication.holds_lease(group, now) {
            lead.placement.health.reset_link_ages();
            return false;
        }
        true
    }

    /// Whether the member's data is no longer needed.
    fn may_drop(&self, groups: &Groups, group: GroupId, member: MemberId, slot: Slot) -> bool {
        let (Some(lead), Some(replication)) = (self.leader(), &groups.replication) else {
            return false;
        };
        // Without the lease, another shard may lead the system group by now, and may have added
        // the member to its group.
        let leads = |system| replication.holds_lease(system, groups.now);
        self.group.is_some_and(leads) && lead.may_drop(group, member, slot)
    }

    /// Drops a member that is no longer needed, or never held any data.
    pub(super) fn drop_relic(&mut self, groups: &mut Groups, group: GroupId, member: MemberId) {
        let Some(ordinal) = groups.store.groups.ordinal(group) else {
            // If the store refuses now, the order will be repeated.
            let _ = groups.store.drop_lost(group, member);
            return;
        };
        let Some(replication) = groups.replication.as_deref_mut() else { return };
        let is_it = replication.has_member(ordinal) && replication.member(ordinal).0 == member;
        if !is_it || replication.leads(ordinal) {
            return;
        }
        if groups.store.drop_group(ordinal).is_ok() {
            replication.remove(ordinal);
            self.group_gone(groups, ordinal);
        } else {
            // The order will be repeated. The WAL may be full because a checkpoint waits for a
            // page of this replica that will never arrive, so cancel that wait.
            replication.stop_unneeded(&mut groups.store, |unneeded| unneeded == group);
        }
    }

    /// Stops serving a group on this shard.
    pub(super) fn group_gone(&mut self, groups: &mut Groups, ordinal: GroupOrdinal) {
        groups.tables.remove_group(ordinal);
        if self.group == Some(ordinal) {
            self.group = None;
            self.forget();
        }
    }
}

impl ReplacementTimers {
    /// Announces this shard to all others as the recipient of reports, and sends the node list's
    /// digest.
    fn announce_leader(&mut self, system: &System, groups: &mut Groups, now: Nanos) {
        if now < self.watch_at {
            return;
        }
        self.watch_at = now + WATCH_NANOS;
        let Some(replication) = groups.replication.as_deref_mut() else { return };
        let ballot = replication.ballot(system.group.expect("it is led here"));
        let me = replication.me().peer;
        replication.mesh.roster.watched_by(me, ballot);
        let linked: Vec<Peer> = replication.linked().collect();
        for peer in linked {
            replication.mesh.send_member(peer, &MemberStep::Watch { ballot });
        }
        groups.send_list_digest(None);
    }

    /// Reports members that were lost with this shard's WAL, or have stopped permanently, to their
    /// groups.
    fn report_lost_members(&mut self, groups: &mut Groups, now: Nanos) {
        if now < self.lost_at {
            return;
        }
        self.lost_at = now + LOST_NANOS;
        let (me, Some(replication)) = (groups.me(), groups.replication.as_deref_mut()) else {
            return;
        };
        if groups.store.is_driveless
            && let Some(watcher) = replication.mesh.roster.watcher()
        {
            replication.mesh.send_member(watcher, &MemberStep::NoDrive);
        }
        let split = Slot(0);
        for LostMember { group, member, configuration } in
            groups.store.groups.lost_members().take(LOST_MAX)
        {
            let known = configuration.iter().flat_map(|known| known.configuration.members());
            for peer in known.map(|other| other.peer).filter(|peer| *peer != me) {
                replication.mesh.send_member(peer, &MemberStep::Absent { group, member, split });
            }
        }
        let stopped: Vec<_> = replication.members.contradicted().take(LOST_MAX).collect();
        for (group, member, others) in stopped {
            for peer in others {
                replication.mesh.send_member(peer, &MemberStep::Absent { group, member, split });
            }
        }
    }

    fn change(&mut self, groups: &mut Groups, id: GroupId, slot: Slot, change: Change, now: Nanos) {
        let Some(group) = groups.running(id) else { return };
        let Some(replication) = groups.replication.as_deref_mut() else { return };
        if let Change::Promote { id } = change {
            if replication.members.promotion(group, id) != Promotion::Ready {
                // Start offering the member a snapshot. If this shard has no lease, the order goes
                // to another leader later.
                let _ = replication.begin_promotion(group, id, now);
                return;
            }
            replication.transfers.end_promotion(group, id);
            if replication.displace_voter(&mut groups.store, group, id, now) {
                return;
            }
        }
        // If the change cannot start, the system group's leader repeats the order while it is
        // still needed.
        let begun = replication.change(&mut groups.store, group, slot, change, now);
        if begun.is_ok() {
            self.tick_at = now;
        }
    }
}

impl Control {
    /// Runs the periodic tasks that are due. Returns when to run again.
    pub(in crate::shard) fn heal(
        &mut self,
        groups: &mut Groups,
        requests: &mut Requests,
        now: Nanos,
    ) -> Option<Nanos> {
        groups.cluster()?;
        groups.replication.as_deref_mut()?.exchange_full_disks(&mut groups.store, now);
        self.node_list.handle_new_links(groups);
        if now < self.replacement.tick_at || groups.stopping {
            return (!groups.stopping).then_some(self.replacement.tick_at);
        }
        self.replacement.tick_at = groups.defer_if_idle(now + TICK_NANOS);
        if self.system.heals(groups, now) {
            self.replacement.announce_leader(&self.system, groups, now);
            self.place_members(groups, requests, now);
            self.system.record_drained_shards(groups, requests);
        }
        if let Some(replication) = groups.replication.as_deref_mut() {
            replication.yield_if_unreachable(&mut groups.store, now);
            replication.yield_leads(&mut groups.store, now);
            replication.log_quorum_loss(now);
        }
        self.report_groups(groups, requests, now);
        self.ask_about_relics(groups, requests, now);
        self.replacement.report_lost_members(groups, now);
        Some(self.replacement.tick_at)
    }

    fn place_members(&mut self, groups: &mut Groups, requests: &mut Requests, now: Nanos) {
        let Some(lead) = self.system.leader_mut() else { return };
        let replication = groups.replication.as_deref().expect("it leads");
        let reached = replication.reached(now);
        lead.placement.set_shares_zones(self.settings.shares_zones);
        let (orders, goes_on) =
            lead.placement.heal(&mut lead.context, &lead.catalog, now, |peer| {
                replication.see(peer, &reached, now)
            });
        if goes_on {
            self.replacement.tick_at = now + TICK_NANOS_BUSY;
        }
        for (to, order) in orders {
            self.send_step(groups, requests, to, order, now);
        }
    }

    /// Sends a step to a shard, or handles it directly if it is for this shard.
    pub(super) fn send_step(
        &mut self,
        groups: &mut Groups,
        requests: &mut Requests,
        to: Peer,
        step: MemberStep,
        now: Nanos,
    ) {
        if to == groups.me() {
            return self.member_step(groups, requests, to, step, now);
        }
        if let Some(replication) = groups.replication.as_deref_mut() {
            replication.mesh.send_member(to, &step);
        }
    }

    fn report_groups(&mut self, groups: &mut Groups, requests: &mut Requests, now: Nanos) {
        let mut reports = Vec::new();
        let Some(replication) = groups.replication.as_deref_mut() else { return };
        replication.reports(now, &mut reports);
        let split = Slot(0);
        for (from, group, member) in replication.members.take_absent() {
            replication.mesh.send_member(from, &MemberStep::Absent { group, member, split });
        }
        for (to, report) in reports {
            self.send_step(groups, requests, to, MemberStep::Report(report), now);
        }
    }

    fn ask_about_relics(&mut self, groups: &mut Groups, requests: &mut Requests, now: Nanos) {
        if now < self.replacement.holds_at {
            return;
        }
        self.replacement.holds_at = now + HOLDS_NANOS.max(groups.walk_pause_nanos());
        let Some(replication) = groups.replication.as_deref_mut() else { return };
        let mut relics = replication.members.relics(now);
        // **Rule (unknown groups).** Do not ask about a group that the system group has not
        // recorded yet.
        let is_open = |id| {
            groups.store.groups.ordinal(id).is_some_and(|group| self.split_reports.is_open(group))
        };
        relics.retain(|(group, ..)| !is_open(*group));
        relics.extend(groups.store.groups.lost_members().map(|lost| {
            let slot = lost.configuration.map_or(Slot(0), |known| known.slot);
            (lost.group, lost.member, slot)
        }));
        let Some(watcher) = replication.mesh.roster.watcher() else { return };
        let mut unsettled = replication.members.unsettled(&groups.store);
        // The system group takes a child that it does not know for one that a recovery has replaced.
        unsettled
            .retain(|it| !matches!(it, MemberStep::Unsettled { group, .. } if is_open(*group)));
        unsettled.truncate(HOLDS_MAX);
        let holds = |(group, member, slot)| MemberStep::Holds { group, member, slot };
        let holds = relics.into_iter().map(holds);
        let steps: Vec<MemberStep> = holds.take(HOLDS_MAX).chain(unsettled).collect();
        for step in steps {
            self.send_step(groups, requests, watcher, step, now);
        }
    }

    /// Handles a shard's question whether enough replicas have checkpointed a split's child. The
    /// system group's leader forwards it to the child's leader.
    fn unsettled(
        &mut self,
        groups: &mut Groups,
        requests: &mut Requests,
        split: (GroupId, Slot),
        child: GroupId,
        caller: Peer,
        now: Nanos,
    ) {
        let (group, slot) = split;
        let replication = groups.replication.as_deref().expect("the step came to it");
        if let Some(here) = groups.running(child) {
            if replication.members.has_roots(&groups.store, here) {
                self.send_step(groups, requests, caller, MemberStep::Settled { group, slot }, now);
            }
            return;
        }
        let is_replaced = self.system.group.is_some_and(|it| replication.holds_lease(it, now))
            && self.system.leader().is_some_and(|it| {
                it.catalog.record_of(group).is_some() && it.catalog.record_of(child).is_none()
            });
        if is_replaced {
            let step = MemberStep::Settled { group, slot };
            return self.send_step(groups, requests, caller, step, now);
        }
        let leader = self.system.leader().and_then(|lead| lead.placement.groups.leader(child));
        if let Some(leader) = leader.filter(|leader| *leader != groups.me()) {
            let step = MemberStep::Unsettled { group, slot, child, caller };
            self.send_step(groups, requests, leader, step, now);
        }
    }

    /// A step arrived; see [`MemberStep`].
    pub(in crate::shard) fn member_step(
        &mut self,
        groups: &mut Groups,
        requests: &mut Requests,
        from: Peer,
        step: MemberStep,
        now: Nanos,
    ) {
        let Some(replication) = groups.replication.as_deref_mut() else { return };
        match step {
            MemberStep::Watch { ballot } => replication.mesh.roster.watched_by(from, ballot),
            MemberStep::DiskFull { rejected, run_blocks_max } => {
                replication.members.full_disks.note_full_disk(from, rejected, run_blocks_max, now)
            }
            MemberStep::RouterFails { router } => {
                replication.members.reachability.note_failing_router(router, now)
            }
            MemberStep::Unreachable { routers } => {
                replication.members.reachability.note_unreachable(from, routers, now)
            }
            MemberStep::Stalled { fault, nanos } => {
                replication.members.conditions.note_stall(from, fault, nanos, now)
            }
            MemberStep::NoDrive => {
                if let Some(lead) = self.system.leader_mut() {
                    lead.placement.absences.note_driveless(from, now);
                }
            }
            MemberStep::Report(report) => {
                let GroupReport { group, ballot, at, marks } = report;
                if self.system.leader_mut().is_some_and(|lead| lead.reported(from, report)) {
                    let step = MemberStep::Noted { group, ballot, slot: at.slot, marks };
                    self.send_step(groups, requests, from, step, now);
                }
            }
            MemberStep::Noted { group, ballot, slot, marks } => {
                replication.members.noted(from, group, ballot, slot, marks);
            }
            MemberStep::Create { group, member, payload } => {
                self.create_spare(groups, requests, from, (group, member), &payload, now);
            }
            MemberStep::Created { group, member } => {
                if let Some(lead) = self.system.leader_mut() {
                    lead.placement.created(group, member, from);
                    // The next order need not wait.
                    self.replacement.tick_at = now;
                }
            }
            MemberStep::Occupied { group, .. } => {
                if let Some(lead) = self.system.leader_mut() {
                    lead.placement.occupied(group, from, now);
                }
            }
            MemberStep::Add { group, slot, member: id, peer, az } => self.replacement.change(
                groups,
                group,
                slot,
                Change::AddLogReplica { id, peer, az },
                now,
            ),
            MemberStep::Learn { group, slot, member: id, peer, az } => self.replacement.change(
                groups,
                group,
                slot,
                Change::AddLearner { id, peer, az },
                now,
            ),
            MemberStep::Remove { group, slot, member: id } => {
                self.replacement.change(groups, group, slot, Change::Remove { id }, now)
            }
            MemberStep::Promote { group, slot, member: id } => {
                self.replacement.change(groups, group, slot, Change::Promote { id }, now)
            }
            MemberStep::Demote { group, slot, member: id } => {
                self.replacement.change(groups, group, slot, Change::Demote { id }, now)
            }
            MemberStep::SetAz { group, slot, member: id, az } => {
                self.replacement.change(groups, group, slot, Change::SetAz { id, az }, now)
            }
            MemberStep::Holds { group, member, slot } => {
                if self.system.may_drop(groups, group, member, slot) {
                    self.send_step(groups, requests, from, MemberStep::Drop { group, member }, now);
                }
            }
            MemberStep::Drop { group, member } => self.system.drop_relic(groups, group, member),
            MemberStep::Absent { group, member, split } => {
                let known = groups
                    .store
                    .groups
                    .ordinal(group)
                    .and_then(|it| groups.tables.partition_of(it));
                let start = known.map(|(table, range, _)| (table, range.first().clone()));
                replication.absent(&groups.store, from, (group, member), split, start, now);
            }
            MemberStep::Unborn { group, member, origin, start } => {
                let answer = replication.members.unborn(&groups.store, (group, member), origin);
                let may_come = start.is_some_and(|it| groups.has_earlier_ancestor(&it, origin));
                if let Some(answer) = answer.filter(|_| !may_come) {
                    self.send_step(groups, requests, from, answer, now);
                }
            }
            MemberStep::Unsettled { group, slot, child, caller } => {
                self.unsettled(groups, requests, (group, slot), child, caller, now);
            }
            MemberStep::Settled { group, slot } => {
                replication.members.settled(&mut groups.store, group, slot);
            }
            MemberStep::HandOver { group, slot, to } => {
                groups.transfer_leadership(group, slot, to, now)
            }
            MemberStep::Topology { nodes, mark, json } => {
                self.node_list.handle_gossip(groups, from, (nodes, mark), &json);
            }
            MemberStep::Partition(record) => {
                self.handle_split_report(groups, requests, from, *record, now)
            }
            MemberStep::Loads { room_bytes, drive_bytes, drive, loads } => {
                if let Some(lead) = self.system.leader_mut() {
                    lead.placement.weigh(from, (drive, room_bytes, drive_bytes), &loads);
                }
            }
            MemberStep::Recorded { group, epoch } => {
                self.split_reports.recorded(groups, group, epoch)
            }
        }
    }

    /// Creates an empty log replica as a spare, or responds that the shard already has a member of
    /// the group.
    fn create_spare(
        &mut self,
        groups: &mut Groups,
        requests: &mut Requests,
        from: Peer,
        id: (GroupId, MemberId),
        payload: &[u8],
        now: Nanos,
    ) {
        let (group, member) = id;
        if groups.store.is_driveless {
            let step = MemberStep::Occupied { group, member };
            return self.send_step(groups, requests, from, step, now);
        }
        let replication = groups.replication.as_deref_mut().expect("the step came to it");
        if let Some(ordinal) = groups.store.groups.ordinal(group) {
            if !replication.has_member(ordinal) {
                // See `Groups::running`. The order will be repeated.
                return;
            }
            let (earlier, state) = replication.member(ordinal);
            if earlier == member {
                let mark = Mark::Ticket(groups.store.wal.last_ticket());
                return requests.step_later(mark, Step::SpareCreated(group, member, from));
            }
            if replication.members.is_stray(&groups.store, ordinal, now) {
                // Drop the stray member now. Otherwise, if no other shard is free, there is a
                // deadlock: relics are dropped only when the group is complete, and the group needs
                // the new member for that.
                return self.system.drop_relic(groups, group, earlier);
            }
            // A split creates the child's member even if the child has removed that member in the
            // meantime.
            let was_born_late =
                state == MemberState::Removed && !groups.store.groups.is_splitting(ordinal);
            if (was_born_late || groups.store.repair.logs_lost() > 0)
                && groups.store.may_be_recreated(ordinal)
            {
                // The same deadlock, but with data worth keeping: the new member takes it over.
                replication.remove(ordinal);
                groups.store.abandon_member(ordinal);
                self.system.group_gone(groups, ordinal);
                return self.create_spare(groups, requests, from, id, payload, now);
            }
            let step = MemberStep::Occupied { group, member: earlier };
            return self.send_step(groups, requests, from, step, now);
        }
        let created = replication.members.create_joining(&mut groups.store, group, member, payload);
        match created {
            Ok((ordinal, ticket)) => {
                if group == GroupId::SYSTEM {
                    self.system.group = Some(ordinal);
                } else if self.adopt(groups, ordinal, group, payload).is_none() {
                    // This release cannot read the description, which came from another release.
                    // The sender may order something else.
                    return self.system.drop_relic(groups, group, member);
                }
                let mark = Mark::Ticket(ticket);
                requests.step_later(mark, Step::SpareCreated(group, member, from));
            }
            // The order will be repeated.
            Err(Refused::Overloaded | Refused::DiskFull { .. } | Refused::TooLarge { .. }) => {}
            Err(Refused::Closing | Refused::Failed) => {}
        }
    }
}

impl Groups {
    /// Transfers the group's leadership to a shard that leads fewer groups.
    fn transfer_leadership(&mut self, group: GroupId, slot: Slot, to: Peer, now: Nanos) {
        let Some(group) = self.store.groups.ordinal(group) else { return };
        let Some(replication) = self.replication.as_deref_mut() else { return };
        let known = replication.lead(group).is_some_and(|(_, _, members)| members.slot == slot);
        if known {
            replication.members.hand_over_if_current(&mut self.store, group, to, now);
        }
    }
}
