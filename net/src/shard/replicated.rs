//! A shard's groups: each is one of several members, or of one on a node that stands alone, and what they do is
//! the same.
//!
//! ```text
//!   write ─► propose ─► slot ──► queue of the group ── applied ──► reply
//!                                       └── stepped down ──► LeadershipLost: the outcome is unknown
//!   read ──► lease ─► state ─► outbox ── lease again, by a fresh clock ──► sent
//! ```

use core::net::SocketAddr;
use std::collections::VecDeque;
use std::sync::Arc;

use forebay_core::admission::Units;
use forebay_core::ids::{GroupId, ShardId, Slot, TableId};
use forebay_core::item::ItemRef;
use forebay_core::liveness::Peer;
use forebay_core::message::peer::StepKind;
use forebay_core::message::{BatchWriteReply, ErrorCode, Lag};
use forebay_core::paxos::{Az, Configuration, MemberId};
use forebay_core::planted::{self, Flaw};
use forebay_core::table::PartitionDescription;
use forebay_core::time::Nanos;
use forebay_storage::store::{GroupOrdinal, Refused, Ticket};

use super::mail::ShardMail;
use super::observe::observe_leave;
use super::read::Consistency;
use super::refusal::{FORSAKEN, RETRY_NANOS, Refusal};
use super::{Asker, Mail, Shard, WaitingReply};
use crate::machine::{ConnId, Effects};
use crate::replication::{Event, NotProposed, Replication, ReplicationIdentity, Topology, peer_of};
use crate::system::{capacity_bytes, part_bytes, read_capacity, read_part};

/// How long a stopping shard tries to hand over what it leads.
const HAND_OVER_NANOS_MAX: u64 = 500 * Nanos::PER_MILLI;

/// What a shard of a cluster is told at its start. Who is in the cluster, and who it is itself there, it
/// hears later ([`ShardMail::Topology`]); until then it refuses everything as if it led nothing.
#[derive(Clone, Debug)]
pub struct ClusterContext {
    /// Where the node stands.
    pub az: u16,
    /// Where each shard of the node listens for peers, by shard number.
    pub peer: Vec<SocketAddr>,
    /// The shard's clock, for a look between a read and its reply.
    pub clock: Clock,
    /// Whether nodes may join: all addresses stay what they are.
    pub grows: bool,
    /// The cluster that the data directory belongs to, if it says so.
    pub belongs_to: Option<[u8; 16]>,
}

/// A clock that can be read in the middle of a turn.
#[derive(Clone)]
pub struct Clock(pub Arc<dyn Fn() -> Nanos + Send + Sync>);

impl std::fmt::Debug for Clock {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Clock")
    }
}

/// What a reply waits for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Mark {
    /// Everything up to this ticket is in the log: a group was created, or dropped.
    Ticket(Ticket),
    /// Everything up to this slot of a replicated group is applied, and this member has led it ever
    /// since: the same slot under another leader is another entry.
    Slot(GroupOrdinal, Slot, Reign),
}

/// One unbroken lead of a group by this member.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Reign(u32);

/// A reply that waits for a slot.
#[derive(Debug)]
struct Waiting {
    slot: Slot,
    asker: Asker,
    reply: WaitingReply,
}

/// The replies that wait for slots, by group.
#[derive(Debug, Default)]
pub(super) struct SlotQueues {
    queues: Vec<(Reign, VecDeque<Waiting>)>,
    count: usize,
}

impl SlotQueues {
    pub(super) fn len(&self) -> usize {
        self.count
    }

    /// The lead that the group is under, or will be next.
    fn reign(&self, group: GroupOrdinal) -> Reign {
        self.queues.get(group.0 as usize).map_or(Reign::default(), |(reign, _)| *reign)
    }

    fn of(&mut self, group: GroupOrdinal) -> &mut (Reign, VecDeque<Waiting>) {
        let index = group.0 as usize;
        if self.queues.len() <= index {
            self.queues.resize_with(index + 1, Default::default);
        }
        &mut self.queues[index]
    }

    /// The lead is over; nothing waits for its slots any more.
    fn end_reign(&mut self, group: GroupOrdinal) {
        let (reign, queue) = self.of(group);
        assert!(queue.is_empty(), "who waited was told");
        reign.0 = reign.0.wrapping_add(1);
    }

    fn push(&mut self, group: GroupOrdinal, mut waiting: Waiting) {
        let (_, queue) = self.of(group);
        // What depends on an older slot only goes behind the queue all the same.
        waiting.slot = queue.back().map_or(waiting.slot, |last| last.slot.max(waiting.slot));
        queue.push_back(waiting);
        self.count += 1;
    }

    fn pop(&mut self, group: GroupOrdinal, upto: Slot) -> Option<(Asker, WaitingReply)> {
        let (_, queue) = self.queues.get_mut(group.0 as usize)?;
        let waiting = queue.pop_front_if(|waiting| waiting.slot <= upto)?;
        self.count -= 1;
        Some((waiting.asker, waiting.reply))
    }

    /// Takes any reply: the shard has failed.
    pub(super) fn pop_any(&mut self) -> Option<(Asker, WaitingReply)> {
        let waiting = self.queues.iter_mut().find_map(|(_, queue)| queue.pop_front())?;
        self.count -= 1;
        Some((waiting.asker, waiting.reply))
    }
}

pub(super) fn lost() -> Refusal {
    Refusal::constant(
        ErrorCode::LeadershipLost,
        "this member stopped leading before the write was chosen; its outcome is not known",
    )
}

impl Shard {
    /// Whether this node is one of a cluster.
    #[inline]
    pub(super) fn is_clustered(&self) -> bool {
        self.context.cluster.is_some()
    }

    /// Its part in a cluster, once it knows who is in it.
    pub(super) fn cluster(&self) -> Option<&Replication> {
        self.replication.as_deref().filter(|known| known.topology().is_some())
    }

    /// The same, to be told something.
    pub(super) fn cluster_mut(&mut self) -> Option<&mut Replication> {
        self.replication.as_deref_mut().filter(|known| known.topology().is_some())
    }

    /// Whether all members here lead.
    pub(super) fn leads_all(&self) -> bool {
        self.replication.as_deref().is_some_and(Replication::leads_all)
    }

    /// Whether members here began to keep their groups while the node stood alone.
    pub(super) fn began_alone(&self) -> bool {
        let me = ReplicationIdentity::alone(self.context.node_id, self.context.shard);
        let mut members = self.store.members();
        members.any(|(group, id, _)| me.sole_member(self.store.group_id(group)).0 == id)
    }

    /// This shard's number among those that it exchanges messages with.
    pub(super) fn me(&self) -> Peer {
        match &self.replication {
            Some(replication) => replication.me().peer,
            None => peer_of(0, self.context.shard),
        }
    }

    /// Begins a put of `self.key`, or a delete, and says what it consumes; None if there is no room for the
    /// moment, or the group's members or its leader are changing: the write waits, so that clients see of a heal
    /// nothing, and of a hand-over no more than its milliseconds.
    #[inline]
    pub(super) fn begin_write(
        &mut self,
        asker: Asker,
        group: GroupOrdinal,
        item: Option<&[u8]>,
    ) -> Result<Option<(Mark, Units)>, Refusal> {
        let old_bytes = self.old_bytes(asker, group);
        let key = self.key.as_bytes();
        let Some(replication) = self.replication.as_deref_mut() else {
            return Err(self.not_leader(group));
        };
        let is_fenced =
            |replication: &Replication| replication.fence(group).is_some_and(|cut| cut <= key);
        if replication.holds_writes() && replication.leads(group) {
            return if is_fenced(replication) { Err(Refusal::at_fence(group)) } else { Ok(None) };
        }
        match replication.propose(&mut self.store, group, key, item) {
            Ok(slot) => {
                let new_bytes = item.map_or(0, |item| ItemRef::trusted(item).size_bytes());
                let consumed = match self.system.group == Some(group) {
                    true => Units::ZERO,
                    false => self.metering.wrote(group, old_bytes, new_bytes),
                };
                Ok(Some((Mark::Slot(group, slot, self.slots.reign(group)), consumed)))
            }
            Err(NotProposed::Changing) if is_fenced(replication) => Err(Refusal::at_fence(group)),
            Err(NotProposed::Refused(Refused::Overloaded) | NotProposed::Changing) => Ok(None),
            Err(NotProposed::Refused(Refused::Failed)) => Err(self.not_begun()),
            Err(NotProposed::Refused(Refused::DiskFull { .. }))
                if replication.yields_when_full(&mut self.store, group, self.now) =>
            {
                Ok(None)
            }
            Err(NotProposed::Refused(refused)) => Err(refused.into()),
            Err(NotProposed::NotLeading) if self.expects_lead(group) => {
                Err(Refusal::at_fence(group))
            }
            Err(NotProposed::NotLeading) if self.takes_over(group) => Ok(None),
            Err(NotProposed::NotLeading) => Err(self.not_leader(group)),
            Err(NotProposed::NotNow) => Err(Refusal::constant(
                ErrorCode::Overloaded,
                "as many writes as may wait for the group's other members do",
            )
            .retry_after(RETRY_NANOS)),
        }
    }

    /// What whoever asks a failed shard is told, if nothing of the request was begun.
    pub(super) fn not_begun(&self) -> Refusal {
        if self.is_clustered() { Refusal::failed_elsewhere() } else { Refusal::failed() }
    }

    /// Whether writes that wait may go on.
    pub(super) fn has_room(&self) -> bool {
        let replication = self.replication.as_deref();
        !replication.is_some_and(Replication::holds_writes) && self.store.has_room()
    }

    /// Whether the member here is about to lead: what it is asked may wait for that.
    pub(super) fn takes_over(&self, group: GroupOrdinal) -> bool {
        let replication = self.replication.as_deref();
        replication.is_some_and(|replication| replication.takes_over(group, self.now))
    }

    /// Everything that has been begun in the group: what was read of it depends on no more.
    pub(super) fn last_mark(&self, group: GroupOrdinal) -> Mark {
        match &self.replication {
            Some(replication) => {
                Mark::Slot(group, replication.last_slot(group), self.slots.reign(group))
            }
            None => Mark::Ticket(self.store.last_ticket()),
        }
    }

    /// Whether the mark is still to come.
    pub(super) fn is_ahead(&self, mark: Mark) -> bool {
        match mark {
            Mark::Ticket(ticket) => ticket > self.store.durable_ticket(),
            Mark::Slot(group, slot, _) => slot > self.store.applied_slot(group),
        }
    }

    /// Whether what the mark stands for is applied, under the lead that proposed it.
    pub(super) fn is_settled(&self, mark: Mark) -> bool {
        let is_of_this_lead = match mark {
            Mark::Ticket(_) => true,
            Mark::Slot(group, _, reign) => self.slots.reign(group) == reign,
        };
        is_of_this_lead && !self.is_ahead(mark)
    }

    /// Leave to read the group's state in this turn.
    #[inline]
    pub(super) fn readable(&mut self, group: GroupOrdinal) -> Result<(), Refusal> {
        let replication = self.replication.as_deref_mut();
        match replication.map(|replication| replication.may_read(group, self.now)) {
            Some(Ok(())) => Ok(()),
            _ if self.expects_lead(group) => Err(Refusal::at_fence(group)),
            _ => Err(Refusal { passes: self.takes_over(group), ..self.not_leader(group) }),
        }
    }

    /// The same, of what it has under `self.key`.
    #[inline]
    pub(super) fn readable_key(&mut self, group: GroupOrdinal) -> Result<(), Refusal> {
        self.readable(group)?;
        if self.is_fenced(group) { Err(Refusal::at_fence(group)) } else { Ok(()) }
    }

    /// Whether a read is answered by the leader: where there is one copy, every one is.
    pub(super) fn is_strong(&self, consistency: Consistency) -> bool {
        consistency == Consistency::Strong || !self.is_clustered()
    }

    /// Leave to read what the group has under `self.key` as the reader wants it.
    #[inline]
    pub(super) fn readable_key_as(
        &mut self,
        group: GroupOrdinal,
        consistency: Consistency,
    ) -> Result<Lag, Refusal> {
        let lag = self.readable_as(group, consistency)?;
        match self.is_strong(consistency) && self.is_fenced(group) {
            true => Err(Refusal::at_fence(group)),
            false => Ok(lag),
        }
    }

    /// Leave to read the group's state in this turn as the reader wants it; how far behind it may be.
    #[inline]
    pub(super) fn readable_as(
        &mut self,
        group: GroupOrdinal,
        consistency: Consistency,
    ) -> Result<Lag, Refusal> {
        let millis = match consistency {
            Consistency::Within { millis } if self.is_clustered() => millis,
            // Where there is one copy, every read is answered in the same way.
            _ => return self.readable(group).map(|()| Lag::NONE),
        };
        let now = self.now;
        let lag = self.replication.as_deref_mut().and_then(|members| members.lag(group, now));
        let lag = lag.ok_or_else(|| self.not_leader(group))?;
        if millis > 0 && lag.age_millis > u64::from(millis) {
            let words = match lag.age_millis {
                Lag::UNKNOWN_AGE => format!(
                    "this replica has not heard from a leader yet; at most {millis} ms are asked for"
                ),
                age => format!(
                    "this replica was up to date {age} ms ago; at most {millis} ms are asked for"
                ),
            };
            return Err(Refusal::new(ErrorCode::TooStale, words));
        }
        Ok(lag)
    }

    /// "The leader is …"
    pub(super) fn not_leader(&self, group: GroupOrdinal) -> Refusal {
        let replication = self.replication.as_deref();
        let leader = replication.and_then(|replication| {
            let leader = replication.leader(group, self.now);
            let peer = leader.filter(|peer| *peer != replication.me().peer)?;
            replication.topology()?.native(peer)
        });
        let is_forsaken = |replication: &Replication| replication.is_forsaken(group, self.now);
        let words = match leader.is_none() && replication.is_some_and(is_forsaken) {
            true => FORSAKEN,
            false => "this member does not lead the group",
        };
        let mut refusal = Refusal::constant(ErrorCode::NotLeader, words);
        refusal.leader = leader;
        if leader.is_none() { refusal.retry_after(RETRY_NANOS) } else { refusal }
    }

    /// Answers when the slot is applied; at once if the lead that it was proposed under is over.
    pub(super) fn answer_at(
        &mut self,
        (group, slot, reign): (GroupOrdinal, Slot, Reign),
        asker: Asker,
        reply: WaitingReply,
    ) {
        if planted::has(Flaw::ReplyUnchosen) {
            self.parking.hold(reply.bytes());
            return self.release_one(asker, reply, self.now);
        }
        if self.slots.reign(group) != reign {
            return self.refuse_lost(group, asker, reply, &lost());
        }
        self.parking.hold(reply.bytes());
        self.slots.push(group, Waiting { slot, asker, reply });
    }

    /// Whether a connection belongs to the links.
    pub(super) fn is_link(&self, conn: ConnId) -> bool {
        self.replication.as_deref().is_some_and(|replication| replication.owns(conn))
    }

    /// What the peers, the log and time have brought.
    pub(super) fn begin_replicating(&mut self, now: Nanos, fx: &mut Effects) {
        let Some(replication) = self.replication.as_deref_mut() else { return };
        replication.begin_turn(&mut self.store, now, fx);
        self.metering.admission.follow(replication.taken_in());
        observe_leave(&self.context.metrics, replication);
        if self.stopping {
            let until = *self.hand_over_until.get_or_insert(now + HAND_OVER_NANOS_MAX);
            if now < until && replication.hand_over_all(&mut self.store, now) == 0 {
                self.hand_over_until = Some(now);
            }
        }
        self.take_events(now);
    }

    /// The shard's log failed: no member here takes part any more.
    pub(super) fn fail_replicas(&mut self, now: Nanos) {
        if let Some(replication) = self.replication.as_deref_mut() {
            replication.fail(&mut self.store, now);
        }
    }

    fn take_events(&mut self, now: Nanos) {
        let Some(replication) = self.replication.as_deref_mut() else { return };
        let mut events = std::mem::take(&mut self.events);
        replication.take_events(&mut events);
        for event in events.drain(..) {
            match event {
                Event::Applied(group, slot) => {
                    while let Some((asker, reply)) = self.slots.pop(group, slot) {
                        self.release_one(asker, reply, now);
                    }
                }
                Event::Leads(group) => {
                    self.tables.follow(&self.store, group);
                    self.lead_changed(group);
                    self.context.metrics.leads_won.add(1);
                    if self.system.group == Some(group) {
                        self.system.forget();
                    }
                }
                Event::StepsDown(group) => {
                    self.lead_changed(group);
                    self.context.metrics.leads_lost.add(1);
                    self.lose(group);
                }
                Event::Table { from, step, table, description } => {
                    self.table_step(from, step, table, &description, now);
                }
                Event::Member(from, step) => self.member_step(from, step, now),
                Event::Divided(parent, child) => {
                    self.passed_split(parent, child);
                    let leads = self.replication.as_deref().is_some_and(|r| r.leads(parent));
                    self.context.metrics.partitions_divided.add(leads.into());
                    if let Some(child) = child.filter(|_| leads) {
                        self.expect_lead(child);
                    }
                }
                Event::Differs(group, difference) => self.say_difference(group, &difference),
                Event::Contradicted(group, slot) => self.say_contradiction(group, slot),
            }
        }
        self.events = events;
    }

    /// Answers who waited for entries of a lead that is over.
    fn refuse_lost(
        &mut self,
        group: GroupOrdinal,
        asker: Asker,
        reply: WaitingReply,
        lost: &Refusal,
    ) {
        match reply {
            WaitingReply::System(_) => {}
            // Nothing was begun for it.
            WaitingReply::Again(_) | WaitingReply::Derived(_) => {
                let refusal = self.not_leader(group);
                self.refuse(asker, &refusal);
            }
            // **Rule S11 (what waited).**
            WaitingReply::Batch(mut outcomes, _) => {
                let begun = outcomes.iter_mut().filter(|outcome| **outcome == 0);
                begun.for_each(|outcome| *outcome = lost.code as u16);
                self.connections.answer(asker, &BatchWriteReply { outcomes });
                self.answered(asker);
            }
            _ => self.refuse(asker, lost),
        }
    }

    /// This member does not lead the group any more.
    fn lose(&mut self, group: GroupOrdinal) {
        if planted::has(Flaw::KeepWaitingAfterLead) {
            return;
        }
        let lost = match planted::has(Flaw::LostIsRefused) {
            true => self.not_leader(group),
            false => lost(),
        };
        while let Some((asker, reply)) = self.slots.pop(group, Slot(u64::MAX)) {
            self.parking.let_go(reply.bytes());
            self.refuse_lost(group, asker, reply, &lost);
        }
        self.slots.end_reign(group);
        if self.system.group == Some(group) {
            self.refuse_changes(&lost);
            self.system.forget();
        }
    }

    /// Sends what was proposed; before the log's batch begins.
    pub(super) fn propose_all(&mut self, now: Nanos) {
        if let Some(replication) = self.replication.as_deref_mut() {
            replication.propose_all(&mut self.store, now);
        }
    }

    /// Hands out what peers are to get, and takes back replies to reads that may be too late.
    pub(super) fn end_replicating(&mut self, now: Nanos, fx: &mut Effects) {
        let Some(replication) = self.replication.as_deref_mut() else { return };
        if let Some(cluster) = &self.context.cluster {
            let Clock(clock) = &cluster.clock;
            if !replication.reads_stand(|| clock()) {
                // This process was stopped in the middle of the turn. What is in the outboxes may
                // be old by now: the peers connect and ask again.
                self.connections.cut_unsent();
            }
        }
        fx.run_again |= self.store.has_reports();
        replication.end_turn(now, fx);
    }

    /// In what time every page is read from the disk once; None: pages that nobody asks for are not read.
    pub fn set_scrub_period(&mut self, nanos: Option<u64>) {
        self.store.set_scrub_period(nanos);
    }

    /// How often the replicas of each group are compared at most; None: never.
    pub fn set_compare_period(&mut self, nanos: Option<u64>) {
        self.comparisons.period_nanos = nanos;
        if let Some(replication) = self.replication.as_deref_mut() {
            replication.set_compare_settings(self.comparisons);
        }
    }

    /// How fast snapshots for members of replicated groups are served and fetched.
    pub fn set_snapshot_bytes_per_second(&mut self, bytes_per_second: u64) {
        self.snapshots.bytes_per_second = bytes_per_second;
        if let Some(replication) = self.replication.as_deref_mut() {
            replication.set_snapshot_settings(self.snapshots);
        }
    }

    /// Learns who is in the cluster; with `bootstrap` the cluster is new, and its founders create
    /// the system group.
    pub(super) fn learn_topology(&mut self, topology: Arc<Topology>, bootstrap: bool, now: Nanos) {
        let founders = topology.system_founders();
        let begins = self.replication.is_none();
        if begins {
            let place = topology.nodes.iter().position(|node| node.node_id == self.context.node_id);
            let Some(place) = place.filter(|_| self.is_clustered()) else { return };
            let identity = ReplicationIdentity {
                cluster_id: topology.cluster_id,
                node_id: self.context.node_id,
                peer: peer_of(place, self.context.shard),
                shard: self.context.shard.0,
                az: topology.nodes[place].az,
            };
            let seed = self.context.random_seed;
            let mut replication = Replication::new(identity, &self.store, seed, now);
            replication.set_snapshot_settings(self.snapshots);
            replication.set_compare_settings(self.comparisons);
            if self.certified.is_some() {
                replication.demand_certificates();
            }
            if self.accepts_plain_text {
                replication.accept_plain_text();
            }
            self.replication = Some(Box::new(replication));
        }
        let Some(replication) = self.replication.as_deref_mut() else { return };
        let is_news = replication.topology().is_none_or(|known| **known != *topology);
        replication.set_topology(topology, now);
        // Also as a founder: what says that the cluster is new may be as old as the rest of a copy.
        if begins {
            replication.ask_witnesses(now);
        }
        if is_news {
            self.nodes_changed();
        }
        let Some(replication) = self.replication.as_deref_mut() else { return };
        let me = replication.me().peer;
        let Some((id, _, _)) = founders.iter().find(|(_, peer, _)| *peer == me).copied() else {
            return;
        };
        if !bootstrap || self.system.group.is_some() || self.store.logs_lost() > 0 {
            return;
        }
        match create(replication, &mut self.store, GroupId::SYSTEM, id, &founders, &[]) {
            Ok((group, _)) => self.system.group = Some(group),
            Err(_) => assert!(self.store.failure().is_some(), "a fresh store has room"),
        }
    }

    /// Creates this shard's member of a partition's group, if it founds one.
    pub(super) fn create_founder(
        &mut self,
        partition: &PartitionDescription,
        payload: &[u8],
    ) -> Option<Result<(GroupOrdinal, Ticket), Refused>> {
        if self.store.logs_lost() > 0 {
            // It may have been founded here before, in the part of the log that is lost, and no identity
            // comes back (**Rule (identity)**). The other founders replace this one.
            return None;
        }
        if partition.founders().next().is_none() {
            let begins_here = partition.founding_peers().any(|peer| peer == self.me());
            return begins_here.then(|| self.create_alone(partition.group, payload));
        }
        let replication = self.replication.as_deref_mut()?;
        let me = replication.me().peer;
        let id = partition.founders().find(|founder| founder.peer == me)?.id;
        let founders = partition.founders().map(|founder| (founder.id, founder.peer, founder.az));
        let founders: Vec<_> = founders.collect();
        Some(create(replication, &mut self.store, partition.group, id, &founders, payload))
    }

    /// Creates the only member of a group.
    pub(super) fn create_alone(
        &mut self,
        group: GroupId,
        payload: &[u8],
    ) -> Result<(GroupOrdinal, Ticket), Refused> {
        let replication = self.replication.as_deref_mut().expect("it has its part");
        let (id, configuration) = replication.me().sole_member(group);
        replication.create(&mut self.store, group, id, configuration, payload)
    }

    /// Sends a shard its part of a table's creation or deletion, or says that it is done.
    pub(super) fn post(&mut self, to: Peer, message: ShardMail, now: Nanos) {
        let me = self.me();
        if to == me {
            return self.mail(message, now);
        }
        let Some(replication) = self.cluster_mut() else {
            let to = ShardId(to.0 as u16);
            return self.mail.push(Mail { to, message });
        };
        match message {
            ShardMail::CreatePartitions { description, .. } => {
                let bytes = description.to_item().to_bytes();
                let bytes = bytes.expect("a description has a bounded number of ranges");
                replication.send_table(to, StepKind::Create, description.id, &bytes);
            }
            ShardMail::PartitionsCreated { table, part, .. } => {
                replication.send_table(to, StepKind::Created, table, &part_bytes(part));
            }
            ShardMail::DropPartitions { table, .. } => {
                replication.send_table(to, StepKind::Drop, table, &[]);
            }
            ShardMail::PartitionsDropped { table, .. } => {
                replication.send_table(to, StepKind::Dropped, table, &[]);
            }
            ShardMail::Capacity { table, capacity, partitions } => {
                let bytes = capacity_bytes(capacity, partitions);
                replication.send_table(to, StepKind::Capacity, table, &bytes);
            }
            ShardMail::Topology { .. } | ShardMail::Leave => {
                unreachable!("the node tells its shards itself")
            }
        }
    }

    fn table_step(
        &mut self,
        from: Peer,
        step: StepKind,
        table: TableId,
        description: &[u8],
        now: Nanos,
    ) {
        let message = match step {
            StepKind::Create => {
                // What a peer of another version describes is left alone: it will ask again.
                let Some(description) = super::system::read_description(description) else {
                    return;
                };
                ShardMail::CreatePartitions { description: Box::new(description), from }
            }
            StepKind::Created => {
                ShardMail::PartitionsCreated { table, part: read_part(description), from }
            }
            StepKind::Drop => ShardMail::DropPartitions { table, from },
            StepKind::Dropped => ShardMail::PartitionsDropped { table, from },
            StepKind::Capacity => {
                let Some((capacity, partitions)) = read_capacity(description) else { return };
                ShardMail::Capacity { table, capacity, partitions }
            }
        };
        self.mail(message, now);
    }
}

fn create(
    replication: &mut Replication,
    store: &mut forebay_storage::store::Store,
    group: GroupId,
    id: MemberId,
    founders: &[(MemberId, Peer, Az)],
    payload: &[u8],
) -> Result<(GroupOrdinal, Ticket), Refused> {
    let mut azs: Vec<Az> = founders.iter().map(|(_, _, az)| *az).collect();
    azs.sort_unstable();
    azs.dedup();
    let configuration = Configuration::bootstrap(founders, azs.len() as u16);
    let configuration = configuration.expect("the leader placed the members by the same rules");
    replication.create(store, group, id, configuration, payload)
}
