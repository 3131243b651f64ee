//! The control plane's queries, and its calls that involve several parts of replication.

use std::collections::BTreeSet;
use std::net::SocketAddr;

use forebay_core::ids::{Ballot, GroupId, ShardId, Slot, TableId};
use forebay_core::limits::REPORTED_SHARDS_MAX;
use forebay_core::liveness::Peer;
use forebay_core::message::peer::{ClockStep, GroupReport, MemberStep};
use forebay_core::paxos::{Change, ConfigurationAt, Member, MemberId, NotSplit, Replica};
use forebay_core::routing::Separator;
use forebay_core::time::Nanos;
use forebay_storage::store::{GroupOrdinal, Store};

use super::risks::{self, Risk};
use super::roster::DOWN_NANOS;
use super::{
    Comparison, CopyStatus, MemberState, NotDivided, Promotion, Replication, SplitOrder, halves,
    reachability,
};
use crate::cluster::{Seen, node_of, peer_of};
use crate::condition::Cause;
use crate::rejections::RefusalDetails;

impl Replication {
    /// For simulations: drops a peer and adds it again. Safety must not depend on when peers are dropped.
    pub fn drop_peer_briefly(&mut self, peer: Peer, now: Nanos) {
        if self.members.liveness.knows(peer) {
            self.members.liveness.remove_peer(peer);
            self.members.liveness.add_peer(peer, now);
        }
    }

    /// The linked shards of other nodes.
    pub fn linked_elsewhere(&self) -> impl Iterator<Item = Peer> + '_ {
        self.linked().filter(|peer| node_of(*peer) != node_of(self.me.peer))
    }

    /// Reads the other nodes' clocks. Shard 0 does that for its node, so another shard asks its partners only for its
    /// first reading, or while shard 0 is absent.
    pub fn probe_clocks(&mut self, is_first_reading: bool, now: Nanos) {
        if is_first_reading || !self.mesh.links.is_up(self.me.peer.first_shard()) {
            let mut peers: Vec<Peer> = self.linked_elsewhere().collect();
            peers.dedup_by_key(|peer| node_of(*peer));
            peers.into_iter().for_each(|peer| self.mesh.send_clock(peer, ClockStep::probe(now)));
        }
    }

    /// The connected shards with heartbeats: the partners, and on shard 0, shard 0 of every node.
    pub fn linked(&self) -> impl Iterator<Item = Peer> + '_ {
        self.members.liveness.peers().filter(|peer| self.mesh.links.is_up(*peer))
    }

    /// What this shard knows of another one, or of itself, for [`crate::cluster`]. `reached` are the
    /// shards that this one reaches.
    #[must_use]
    pub(crate) fn see<'a>(&'a self, peer: Peer, reached: &'a [Peer], now: Nanos) -> Seen<'a> {
        let reaches = match peer == self.me.peer {
            true => reached,
            false => self.members.liveness.reached_by(peer, now),
        };
        let missed_nanos = self.missed_nanos(peer, now);
        let unreached = if missed_nanos == 0 { self.mesh.roster.unreached_by(peer) } else { &[] };
        let stall = self
            .members
            .conditions
            .disk_stall(peer)
            .map(|(fault, since)| (fault, now.since(since)));
        Seen { missed_nanos, stall, reaches, unreached: self.mesh.is_sparse.then_some(unreached) }
    }

    /// The shards that this one reaches.
    #[must_use]
    pub fn reached(&self, now: Nanos) -> Vec<Peer> {
        let liveness = &self.members.liveness;
        liveness.peers().filter(|peer| liveness.reaches(*peer, now)).collect()
    }

    /// The ids of the nodes that have been missed for [`DOWN_NANOS`].
    pub(crate) fn nodes_down(&self, now: Nanos) -> Vec<[u8; 16]> {
        let nodes = self.mesh.topology.iter().flat_map(|it| it.nodes.iter().enumerate());
        let is_down = |place| self.missed_nanos(peer_of(place, ShardId(0)), now) >= DOWN_NANOS;
        nodes.filter(|(place, _)| is_down(*place)).map(|(_, node)| node.node_id).collect()
    }

    /// The newest incarnation of a shard, which may be this one, that this shard knows of; 0 if none.
    pub(crate) fn incarnation_of(&self, peer: Peer) -> u64 {
        let liveness = &self.members.liveness;
        if peer == self.me().peer {
            liveness.incarnation()
        } else {
            liveness.heard_incarnation(peer).max(self.mesh.roster.incarnation_of(peer))
        }
    }

    /// Lets a log replica of a group that this member leads become one that keeps state. See
    /// [`super::state_transfer`].
    ///
    /// # Errors
    /// The reason, for operators.
    pub fn begin_promotion(
        &mut self,
        group: GroupOrdinal,
        member: MemberId,
        now: Nanos,
    ) -> Result<(), String> {
        match self.members.promotion(group, member) {
            Promotion::NotHere => {
                Err(format!("this shard does not lead, or member {} is not known", member.0))
            }
            Promotion::Waiting => {
                self.transfers.offers.add(group, member, now);
                Ok(())
            }
            Promotion::CatchingUp { .. } | Promotion::Ready => Ok(()),
        }
    }

    /// What the last comparison of the group's replicas came to, if the member here leads.
    #[must_use]
    pub fn comparison(&self, group: GroupOrdinal) -> Option<Comparison> {
        let member = self.members.lookup(group)?;
        member.compared.last.filter(|_| member.serves)
    }

    /// Takes the log details of the connections and messages that were rejected.
    pub(crate) fn take_refusals(&mut self, words: &mut RefusalDetails) {
        words.append(self.mesh.links.words());
        words.append(self.members.ignored.words());
    }

    /// For simulations: starts an election even if the leader is alive. Safety must not depend on when
    /// elections start.
    pub fn stand(&mut self, store: &mut Store, group: GroupId, now: Nanos) {
        let ordinal = self.members.ordinal(group);
        if let Some(ordinal) = ordinal.filter(|_| !self.wal_check.waits()) {
            self.members.command(store, ordinal, now, Replica::stand);
        }
    }

    /// Starts the check of this shard's WAL. Call it once, after a restart.
    pub fn begin_wal_check(&mut self, now: Nanos) {
        self.wal_check.begin(&mut self.members, &mut self.mesh, now);
    }

    /// How long a shard has been silent; 0 while it is live, and for this one.
    pub fn missed_nanos(&self, peer: Peer, now: Nanos) -> u64 {
        self.mesh.missed_nanos(&self.members, peer, now)
    }

    /// How long ago this shard last heard most nodes, counting its own. 0 while it hears them.
    #[must_use]
    pub fn majority_silence_nanos(&self, now: Nanos) -> u64 {
        self.mesh.majority_silence_nanos(&self.members, now)
    }

    /// Transfers the leadership of groups with a member that only other members reach. Call it periodically.
    pub fn yield_leads(&mut self, store: &mut Store, now: Nanos) {
        self.broken_links.yield_leads(&mut self.members, store, now);
    }

    /// Adds the reports that are due for the system group's leader, each with its recipient.
    pub fn reports(&mut self, now: Nanos, reports: &mut Vec<(Peer, GroupReport)>) {
        self.reporting.reports(&mut self.members, &self.mesh, now, reports);
    }

    /// The identity of this shard's member, and its state.
    #[must_use]
    pub fn member(&self, group: GroupOrdinal) -> (MemberId, MemberState) {
        let member = self.members.get(group);
        (member.id, member.state())
    }

    /// The ballot of a group that is led here.
    #[must_use]
    pub fn ballot(&self, group: GroupOrdinal) -> Ballot {
        self.members.get(group).replica.figures().promised
    }

    /// The group's members as the one here knows them, whether it leads or not, and the ballot if it does.
    #[must_use]
    pub fn known(&self, group: GroupOrdinal) -> Option<(GroupId, Ballot, ConfigurationAt)> {
        let member = self.members.lookup(group)?;
        let ballot = if member.serves { member.replica.figures().promised } else { Ballot(0) };
        Some((member.group, ballot, *member.replica.configuration()?))
    }

    /// An upper bound of the members' ordinals.
    #[must_use]
    pub fn places(&self) -> u32 {
        self.members.list.len() as u32
    }

    /// Proposes a membership change of a group that is led here. It was planned for the configuration of `slot`.
    ///
    /// # Errors
    /// Why nothing was proposed.
    pub fn change(
        &mut self,
        store: &mut Store,
        group: GroupOrdinal,
        slot: Slot,
        change: Change,
        now: Nanos,
    ) -> Result<(), String> {
        self.members.change(store, group, slot, change, self.mesh.azs(), now)
    }

    /// Notifies the peers if this shard's disk is full, and expires their notices. Call it in every turn.
    pub fn exchange_full_disks(&mut self, store: &mut Store, now: Nanos) {
        self.members.full_disks.exchange(&mut self.mesh, &self.members.liveness, store, now);
    }

    /// Passes a router's report on to those of the shards that are running, and returns them.
    pub fn relay_unreachable(
        &mut self,
        router: u64,
        shards: &[SocketAddr],
        now: Nanos,
    ) -> BTreeSet<SocketAddr> {
        let reported = BTreeSet::from_iter(shards.iter().take(REPORTED_SHARDS_MAX));
        let Some(topology) = self.mesh.topology.clone() else { return BTreeSet::new() };
        let nodes = topology.nodes.iter().enumerate();
        let mut running = BTreeSet::new();
        for (peer, at) in nodes.flat_map(|(place, it)| topology.peers_of(place).zip(&it.native)) {
            if reported.contains(at) && peer != self.me.peer && self.missed_nanos(peer, now) == 0 {
                running.insert(*at);
                self.mesh.send_member(peer, &MemberStep::RouterFails { router });
            }
        }
        running
    }

    /// Whether several routers cannot reach this shard.
    #[must_use]
    pub fn is_unreachable(&self) -> bool {
        self.members.reachability.failing_routers(self.me.peer) > 0
    }

    /// Notifies the partners and transfers leadership while routers cannot reach this shard. Call it periodically.
    pub fn yield_if_unreachable(&mut self, store: &mut Store, now: Nanos) {
        reachability::yield_if_unreachable(&mut self.members, &mut self.mesh, store, now);
    }

    /// Whether the group has no leader and, as far as this shard knows, can never elect one.
    pub fn has_lost_quorum(&self, group: GroupOrdinal, now: Nanos) -> bool {
        self.quorum_loss.has_lost_quorum(&self.members, &self.mesh, group, now)
    }

    /// Logs a warning when more groups have lost their quorum. Call it periodically.
    pub fn log_quorum_loss(&mut self, now: Nanos) {
        self.quorum_loss.log(&self.members, &self.mesh, now);
    }

    /// Handles a shard's notice that it has no such member. `split` is the slot of the split that it was asked about.
    pub fn absent(
        &mut self,
        store: &Store,
        from: Peer,
        member: (GroupId, MemberId),
        split: Slot,
        start: Option<(TableId, Separator)>,
        now: Nanos,
    ) {
        if let Some(origin) = halves::absent(&mut self.members, store, from, member, split, now) {
            let (group, member) = member;
            self.mesh.send_member(from, &MemberStep::Unborn { group, member, origin, start });
        }
    }

    /// How far the member's copy is, if it needs one.
    #[must_use]
    pub fn copy_status(&self, group: GroupOrdinal) -> Option<CopyStatus> {
        self.transfers.status(self.members.get(group), group)
    }

    /// The copy that this shard receives, and then those that wait for it.
    pub fn copies(&self) -> impl Iterator<Item = CopyStatus> + '_ {
        self.transfers.receivers().filter_map(|group| self.copy_status(group))
    }
    /// Splits the partition of a group that is led here. It has happened when [`super::Event::Divided`] says so.
    ///
    /// # Errors
    /// Returns [`NotDivided`] if the split cannot start; nothing was proposed then.
    pub fn split(
        &mut self,
        store: &mut Store,
        group: GroupOrdinal,
        order: SplitOrder,
        now: Nanos,
    ) -> Result<Slot, NotDivided> {
        let begun = self.members.split(store, group, order, now);
        if let Err(NotDivided::NotNow(NotSplit::NotDurable { since, .. })) = begun {
            self.checkpoint_requests.send_for_split(
                &self.members,
                &mut self.mesh.links,
                store,
                group,
                since,
                now,
            );
        }
        if let Err(NotDivided::NotNow(NotSplit::Moving { .. })) = begun {
            self.members.report_waiting_split(group);
        }
        begun
    }

    /// Starts to replace the voter on the learner's node. Returns false if there is none, so that the learner can be
    /// promoted at once. The system group repeats its order until the group is healthy enough.
    pub fn displace_voter(
        &mut self,
        store: &mut Store,
        group: GroupOrdinal,
        learner: MemberId,
        now: Nanos,
    ) -> bool {
        self.handoffs.displace_voter(&mut self.members, &self.leaving, store, group, learner, now)
    }

    /// If the group is led here: the shards of the members that cannot acknowledge its entries.
    pub fn unreached_members(&self, group: GroupOrdinal, now: Nanos) -> impl Iterator<Item = Peer> {
        let leader = self.members.get(group);
        let is_unreached = move |other: &&Member| {
            let cause = risks::problem_of(&self.members, leader, other, Slot(0), now);
            leader.serves && cause.is_some_and(Cause::blocks_entries)
        };
        self.members_of(group).filter(is_unreached).map(|other| other.peer)
    }

    /// Why groups that are led here are at risk, and since when. Call it periodically.
    pub fn risks(&mut self, now: Nanos) -> impl Iterator<Item = &Risk> {
        self.risks.update(&mut self.members, self.mesh.topology.as_deref(), now)
    }

    /// How many groups the last call of [`Replication::risks`] found at risk, each counted once.
    #[must_use]
    pub fn groups_at_risk(&self) -> u64 {
        self.risks.groups
    }

    /// How many groups that call found with a quorum in one zone.
    #[must_use]
    pub fn groups_in_one_zone(&self) -> u64 {
        self.risks.groups_in_one_zone
    }

    /// Stops the corrupt states of groups that are no longer needed, so that checkpoints do not wait for them.
    pub fn stop_unneeded(&mut self, store: &mut Store, is_unneeded: impl Fn(GroupId) -> bool) {
        self.transfers.repairs.stop_unneeded(&mut self.members, store, is_unneeded);
    }
}
