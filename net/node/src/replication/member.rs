//! The members on this shard: steps each group's Paxos replica, and executes its effects on the store and the
//! outbox.
//!
//! A Put enters at [`Members::propose`], and a peer's message at [`Members::receive`]. Elections start from *ticks*
//! ([`Members::tick_woken`]), the calls that let a Paxos replica act on its timers and pending work. All three paths
//! end in [`Members::carry_out`].

mod leadership;
mod reads;

use std::collections::{BTreeMap, BTreeSet, HashSet, VecDeque};

use forebay_core::ids::{GroupId, IdMap, Slot};
use forebay_core::liveness::{Liveness, PairEffect, Peer};
use forebay_core::message::peer::{GroupMessage, Route};
use forebay_core::paxos::{
    At, BallotRefusal, Campaign, Effect, Input, MemberId, MemberRole, Message,
    NotProposed as Unready, Offered, PersistId, Replica,
};
use forebay_core::retry::RetryRecord;
use forebay_core::space::Claim;
use forebay_core::split::Lineage;
use forebay_core::time::Nanos;
use forebay_storage::store::{AcceptedEntry, GroupOrdinal, Refused, Store};

use super::arrivals::{Arrivals, Late};
use super::compare::Compared;
use super::conditions::Conditions;
use super::elections::{Elections, RUNNING_MAX};
use super::flow::Flow;
use super::followers::Ahead;
use super::full_disks::FullDisks;
use super::halves::settle_origin;
use super::ignored::IgnoredMessages;
use super::membership::Watched;
use super::outbox::Outbox;
use super::partners::Partners;
use super::reachability::Reachability;
use super::risks::ChosenEarlier;
use super::round_trips::RoundTrips;
use super::staleness::Staleness;
use super::state_transfer::{Progress, Want};
use super::trim::Trimming;
use super::{Event, TURN_STEPS_MAX};

/// The most senders that a member remembers although they are in no membership configuration that the member knows. The
/// member needs their addresses to respond.
const STRANGERS_MAX: usize = 4;

/// The most woken members that are ticked in one turn. A member is woken when its timer is due or a peer's state has
/// changed. The number is limited because each tick may cause several messages, and as many responses.
const TICKS_MAX: usize = TURN_STEPS_MAX / 4;
/// The most woken members that are ticked in a turn in which received messages are still waiting. This limit is lower
/// than `TICKS_MAX`, because a tick could time out a request whose response is among the waiting messages.
const BACKLOG_TICKS_MAX: usize = TURN_STEPS_MAX / 32;

/// Why a write was not proposed. The write had no effect.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum NotProposed {
    /// The store has rejected the write.
    Refused(Refused),
    /// Another member leads, or none does at the moment.
    NotLeading,
    /// This member leads, but a membership change, a split or a leader transfer is in progress. After a few
    /// round trips it accepts writes again, or is no longer the leader.
    Changing,
    /// This member is the leader, but its Paxos replica accepts no further proposal at the moment. The client gets
    /// `Overloaded`, with a retry delay.
    NotNow,
}

#[derive(Debug)]
pub(super) struct Member {
    pub(super) group: GroupId,
    pub(super) id: MemberId,
    /// Whether the member is a storage replica or a log replica.
    pub(super) role: MemberRole,
    pub(super) watched: Watched,
    pub(super) replica: Replica,
    pub(super) may_trim: Slot,
    pub(super) checkpoint: Slot,
    pub(super) serves: bool,
    /// The rebuild or snapshot that the member needs in order to get the group's data. None if it needs neither.
    pub(super) want: Option<Want>,
    pub(super) progress: Option<Box<Progress>>,
    /// Whether the member's data is corrupt, and waits to be replaced with a copy from another replica.
    pub(super) stopped: bool,
    /// The earliest time for the next attempt to transfer leadership.
    pub(super) hand_over_at: Nanos,
    touched: bool,
    due: Option<Nanos>,
    /// The cached result of the last lease check: the time of that check, and the time at which the lease ends.
    lease: (Nanos, Nanos),
    /// The recent senders that are in no membership configuration that this member knows. Each is stored with its
    /// shard, so that responses can reach it.
    pub(super) strangers: Vec<(MemberId, Peer)>,
    /// The shards that have members of this group, as last registered in [`Partners`].
    pub(super) partners: Vec<Peer>,
    pub(super) chosen_earlier: ChosenEarlier,
    fresh: Staleness,
    pub(super) compared: Compared,
    pub(super) ahead: Ahead,
    /// The received Accept messages whose entries the store has not admitted yet, in order of arrival.
    pub(super) late: VecDeque<Late>,
}

/// Reused buffers for what the store reports about the groups: which WAL records are durable, and which slots are
/// applied, checkpointed or unreadable.
#[derive(Debug, Default)]
struct Reported {
    persisted: Vec<(GroupOrdinal, PersistId)>,
    applied: Vec<(GroupOrdinal, Slot)>,
    checkpointed: Vec<(GroupOrdinal, Slot)>,
    unreadable: Vec<(GroupOrdinal, Slot)>,
}

/// The Paxos replicas on this shard, with their timers, leases and message queues.
#[derive(Debug)]
pub struct Members {
    pub(super) liveness: Liveness,
    pub(super) partners: Partners,
    pub(super) pair_effects: Vec<PairEffect>,
    pub(super) events: Vec<Event>,
    /// The members, indexed by their groups' ordinals. An ordinal is a small number that identifies a group within this
    /// shard.
    pub(super) list: Vec<Option<Box<Member>>>,
    pub(super) by_group: IdMap<GroupId, GroupOrdinal>,
    /// The groups whose member on this shard has started to need a snapshot since this list was last processed.
    pub(super) snapshot_needs: Vec<GroupOrdinal>,
    /// Makes every state transfer a snapshot, which otherwise needs a group that cannot spare the replica's state.
    #[cfg(test)]
    pub(super) only_snapshots: bool,
    /// The groups whose storage replica on this shard has asked for a snapshot since this list was last processed.
    /// Unlike `snapshot_needs`, this list also gets a group whose replica had asked before. `StateTransfers` checks
    /// whether each of these replicas can discard its outdated data.
    pub(super) outdated: Vec<GroupOrdinal>,
    /// The groups that this shard leads, and whose state may have changed since their last status report.
    pub(super) news: Vec<GroupOrdinal>,
    /// The groups to tick before this turn ends, for example because they have new proposals.
    touched: Vec<GroupOrdinal>,
    /// The groups to tick because a timer is due or a peer's state has changed. Each turn ticks only a bounded number
    /// of them.
    woken: VecDeque<GroupOrdinal>,
    /// Whether each group is in `woken`, by ordinal.
    is_woken: Vec<bool>,
    elections: Elections,
    /// Whether, since the shard started, any member on it has had a chosen entry that its leader's log contradicts.
    pub(super) has_contradicted: bool,
    due: BTreeSet<(Nanos, GroupOrdinal)>,
    pub(super) effects: Vec<Effect>,
    /// The group's split history, while a `Trimmed` message is being handled. With that message, the leader says that
    /// it has deleted the start of its log. The history names the splits in the deleted entries, whose children this
    /// shard may still have to create. None at all other times.
    passing: Option<Lineage>,
    /// A reused buffer for a message's entries. It is empty between two messages.
    pub(super) offered: Vec<Offered<'static>>,
    pub(super) arrivals: Arrivals,
    pub(super) outbox: Outbox,
    pub(super) flow: Flow,
    /// The groups that this shard leads, and that have proposed entries which some member has not written to its WAL
    /// yet. Flow control measures how far those members lag.
    pub(super) ahead: Vec<GroupOrdinal>,
    pub(super) yield_at: Nanos,
    /// The observations from which this shard decides which shards are stalled: running, but unable to follow their
    /// leaders.
    pub conditions: Conditions,
    /// The recent round-trip times to each peer.
    pub round_trips: RoundTrips,
    /// For each peer, a time at which this shard sent it a [heartbeat](crate::link::Sink::caught_up). It is the latest
    /// heartbeat for which this holds: all Paxos messages that the peer had queued when it acknowledged the heartbeat
    /// have arrived on this shard.
    pub(super) caught_up_at: BTreeMap<Peer, Nanos>,
    /// For each peer, when an acknowledgement last arrived after its support had lapsed. Earlier heartbeats do not
    /// count for `caught_up_at` ([`super::staleness`]).
    pub(super) late_ack_at: BTreeMap<Peer, Nanos>,
    /// The peers with full disks.
    pub full_disks: FullDisks,
    /// The shards that routers cannot reach.
    pub reachability: Reachability,
    /// The store's reports of durable WAL records that have not been passed to the Paxos replicas yet.
    persisted: VecDeque<(GroupOrdinal, PersistId)>,
    pub(super) checkpointed: VecDeque<(GroupOrdinal, Slot)>,
    /// Reused buffers, which are empty between two polls of the store.
    reported: Reported,
    /// The number of store reports handled in this turn.
    steps: usize,
    pub(super) trimming: Trimming,
    /// Counts of the peers' messages that were ignored.
    pub ignored: IgnoredMessages,
    /// After a restart, the peers that have reported how far they had seen this shard's WAL, which [would reveal a
    /// rollback](super::wal_check). The members exchange Paxos messages only with these peers. None if no such check
    /// has begun; then all peers are allowed.
    pub(super) checked_peers: Option<HashSet<Peer>>,
    /// The number of times that a member on this shard has become its group's leader and begun to serve.
    pub terms: u64,
    /// The received messages that were addressed to a member which this shard does not have: each one's sender, group
    /// and addressee.
    pub(super) absent: Vec<(Peer, GroupId, MemberId)>,
    /// The index in `list` at which [`Members::relics`] continues its routine search for obsolete members, which the
    /// system group may tell this shard to drop. Each call checks only a few members, in rotation.
    pub(super) asked_next: usize,
    random: u64,
}

pub(super) const A_MEMBER: &str = "the group has a member here";

/// Empties `offered`, and returns it with a new lifetime parameter. The allocation is kept, so that one buffer can be
/// reused for messages that borrow from different input.
pub(super) fn emptied<'a>(mut offered: Vec<Offered<'_>>) -> Vec<Offered<'a>> {
    offered.clear();
    offered.into_iter().map(|_| unreachable!("it was emptied")).collect()
}

impl Members {
    pub(super) fn new(liveness: Liveness, flow: Flow, seed: u64) -> Members {
        Members {
            liveness,
            partners: Partners::default(),
            pair_effects: Vec::new(),
            events: Vec::new(),
            list: Vec::new(),
            by_group: IdMap::default(),
            snapshot_needs: Vec::new(),
            #[cfg(test)]
            only_snapshots: false,
            outdated: Vec::new(),
            news: Vec::new(),
            touched: Vec::new(),
            woken: VecDeque::new(),
            is_woken: Vec::new(),
            elections: Elections::default(),
            has_contradicted: false,
            due: BTreeSet::new(),
            effects: Vec::new(),
            passing: None,
            offered: Vec::new(),
            arrivals: Arrivals::default(),
            outbox: Outbox::default(),
            flow,
            ahead: Vec::new(),
            yield_at: Nanos(0),
            conditions: Conditions::default(),
            round_trips: RoundTrips::default(),
            caught_up_at: BTreeMap::new(),
            late_ack_at: BTreeMap::new(),
            full_disks: FullDisks::default(),
            reachability: Reachability::default(),
            persisted: VecDeque::new(),
            checkpointed: VecDeque::new(),
            reported: Reported::default(),
            steps: 0,
            trimming: Trimming::default(),
            ignored: IgnoredMessages::default(),
            checked_peers: None,
            terms: 0,
            absent: Vec::new(),
            asked_next: 0,
            random: seed | 1,
        }
    }

    pub(super) fn insert(
        &mut self,
        group: GroupId,
        ordinal: GroupOrdinal,
        role: MemberRole,
        mut replica: Replica,
        may_trim: Slot,
    ) {
        if role == MemberRole::Log {
            replica.drop_state();
        }
        let index = ordinal.0 as usize;
        if self.list.len() <= index {
            self.list.resize_with(index + 1, || None);
            self.is_woken.resize(index + 1, false);
        }
        if let Some(replaced) = &self.list[index] {
            self.partners.remove(ordinal, &replaced.partners);
        }
        let member = self.list[index].insert(Box::new(Member {
            group,
            id: replica.id(),
            role,
            watched: Watched::default(),
            replica,
            may_trim,
            checkpoint: Slot(0),
            serves: false,
            want: None,
            progress: None,
            stopped: false,
            hand_over_at: Nanos(0),
            touched: false,
            due: None,
            lease: (Nanos(0), Nanos(0)),
            strangers: Vec::new(),
            partners: Vec::new(),
            chosen_earlier: ChosenEarlier::default(),
            fresh: Staleness::default(),
            compared: Compared::default(),
            ahead: Ahead::default(),
            late: VecDeque::new(),
        }));
        self.partners.update(ordinal, member);
        self.by_group.insert(group, ordinal);
        self.touch(ordinal);
    }

    pub(super) fn remove(&mut self, ordinal: GroupOrdinal) {
        self.forget_late(ordinal);
        self.outbox.forget(ordinal);
        let Some(member) = self.list.get_mut(ordinal.0 as usize).and_then(Option::take) else {
            return;
        };
        self.partners.remove(ordinal, &member.partners);
        self.elections.update(ordinal, Campaign::Idle);
        self.by_group.remove(&member.group);
        self.ahead.retain(|ahead| *ahead != ordinal);
        // Drop the group's queued reports, because another group may soon reuse the ordinal.
        self.persisted.retain(|(of, _)| *of != ordinal);
        self.checkpointed.retain(|(of, _)| *of != ordinal);
        if let Some(due) = member.due {
            self.due.remove(&(due, ordinal));
        }
        if member.serves {
            self.events.push(Event::StepsDown(ordinal));
        }
    }

    pub(super) fn find(&mut self, ordinal: GroupOrdinal) -> Option<&mut Member> {
        self.list.get_mut(ordinal.0 as usize)?.as_deref_mut()
    }

    pub(super) fn may_exchange_with(&self, peer: Peer) -> bool {
        self.checked_peers.as_ref().is_none_or(|it| it.contains(&peer))
    }

    pub(super) fn lookup(&self, ordinal: GroupOrdinal) -> Option<&Member> {
        self.list.get(ordinal.0 as usize)?.as_deref()
    }

    pub(super) fn get(&self, ordinal: GroupOrdinal) -> &Member {
        self.list[ordinal.0 as usize].as_deref().expect(A_MEMBER)
    }

    pub(super) fn ordinal(&self, group: GroupId) -> Option<GroupOrdinal> {
        self.by_group.get(&group).copied()
    }

    /// Returns the next pseudo-random number from the generator that this shard's replicas and links share.
    pub(super) fn draw(&mut self) -> u64 {
        self.random = self.random.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695);
        self.random >> 16
    }

    pub(super) fn next_due(&self) -> Option<Nanos> {
        self.due.first().map(|(due, _)| *due)
    }

    pub(super) fn leader(&self, ordinal: GroupOrdinal, now: Nanos) -> Option<Peer> {
        let replica = &self.get(ordinal).replica;
        replica.peer_of(replica.leader().or_else(|| replica.successor(now))?)
    }

    /// Schedules a tick of the group before the turn ends.
    pub(super) fn touch(&mut self, ordinal: GroupOrdinal) {
        let Some(member) = self.find(ordinal) else { return };
        if !std::mem::replace(&mut member.touched, true) {
            self.touched.push(ordinal);
        }
    }

    /// Schedules a tick of the group in this turn or a later one.
    fn wake(&mut self, ordinal: GroupOrdinal) {
        if !std::mem::replace(&mut self.is_woken[ordinal.0 as usize], true) {
            self.woken.push_back(ordinal);
        }
    }

    /// Handles a new link to `peer`: leaders resend what the old link may have lost.
    pub(super) fn reconnected(&mut self, peer: Peer) {
        for ordinal in self.partners.groups_with(peer) {
            self.list[ordinal.0 as usize].as_deref_mut().expect(A_MEMBER).replica.reconnected(peer);
        }
    }

    pub(super) fn wake_all_on(&mut self, peer: Peer) {
        self.wake_shared_with(peer, |_, _| true);
    }

    /// Wakes the members whose leader is on `peer`, and those that know no leader, so that they can start an election.
    pub(super) fn wake_led_by(&mut self, peer: Peer) {
        self.wake_shared_with(peer, |partners, ordinal| partners.may_follow(ordinal, peer));
    }

    fn wake_shared_with(
        &mut self,
        peer: Peer,
        is_affected: impl Fn(&Partners, GroupOrdinal) -> bool,
    ) {
        for ordinal in self.partners.groups_with(peer) {
            if is_affected(&self.partners, ordinal)
                && !self.elections.is_deferred(ordinal)
                && !std::mem::replace(&mut self.is_woken[ordinal.0 as usize], true)
            {
                self.woken.push_back(ordinal);
            }
        }
    }

    /// Wakes the members whose timers are due.
    pub(super) fn wake_due(&mut self, now: Nanos) {
        while let Some(&(due, ordinal)) = self.due.first()
            && due <= now
        {
            self.due.pop_first();
            self.find(ordinal).expect(A_MEMBER).due = None;
            self.wake(ordinal);
        }
    }

    /// Starts the deferred elections that may run now, and ticks a bounded number of woken members.
    pub(super) fn tick_woken(&mut self, store: &mut Store, has_backlog: bool, now: Nanos) {
        self.elections.expire(now);
        self.elections.note_load(self.by_group.len(), self.woken.len() > TICKS_MAX, now);
        for _ in 0..RUNNING_MAX {
            let Some(ordinal) = self.elections.take_next() else { break };
            self.step_deferring(store, ordinal, Input::Tick, false, now);
        }
        let ticks_max = if has_backlog { BACKLOG_TICKS_MAX } else { TICKS_MAX };
        for _ in 0..ticks_max {
            let Some(ordinal) = self.woken.pop_front() else { return };
            self.is_woken[ordinal.0 as usize] = false;
            self.step(store, ordinal, Input::Tick, now);
        }
    }

    /// Whether work is left for the next turn.
    pub(super) fn is_behind(&self) -> bool {
        !self.woken.is_empty()
            || !self.persisted.is_empty()
            || !self.checkpointed.is_empty()
            || self.elections.has_next()
    }

    pub(super) fn tick_touched(&mut self, store: &mut Store, now: Nanos) {
        while let Some(ordinal) = self.touched.pop() {
            let Some(member) = self.find(ordinal) else { continue };
            member.touched = false;
            self.step(store, ordinal, Input::Tick, now);
        }
    }

    /// Resets the count of store reports handled in this turn, which `TURN_STEPS_MAX` limits.
    pub(super) fn begin_turn(&mut self) {
        self.steps = 0;
    }

    /// Passes the store's reports to the replicas. Reports of applied slots are passed on at once, because responses
    /// wait for them. Durability and checkpoint reports may cover thousands of groups, so they are spread over several
    /// turns. A checkpoint is never reported before its slots are reported as applied.
    pub(super) fn take_done(&mut self, store: &mut Store, now: Nanos) {
        while let Some(past) = store.wal_reader.take_read_entries() {
            self.outbox.read(&past);
        }
        store.wal_reader.take_unreadable(&mut self.reported.unreadable);
        while let Some((ordinal, slot)) = self.reported.unreadable.pop() {
            self.step(store, ordinal, Input::Unreadable { slot }, now);
        }
        self.outbox.read_on(store);
        loop {
            if store.reports.any() {
                self.take_reports(store, now);
            }
            if self.steps >= TURN_STEPS_MAX {
                break;
            }
            if let Some((ordinal, upto)) = self.persisted.pop_front() {
                self.step(store, ordinal, Input::Persisted { upto }, now);
            } else if let Some((ordinal, slot)) = self.checkpointed.pop_front() {
                // A reported checkpoint allows the log to be trimmed up to its slot. But the entries from a split on
                // must stay until the split's child has durable data too. `vouch` updates the highest slot that the
                // member may therefore report. Call it before the replica learns of the checkpoint, because an idle
                // group reports each checkpoint to its leader only once.
                self.vouch(store, ordinal);
                self.step(store, ordinal, Input::Checkpointed { slot }, now);
                if let Some(member) = self.find(ordinal) {
                    member.checkpoint = slot;
                }
                self.trimming.is_due = true;
            } else {
                break;
            }
            self.steps += 1;
        }
        if self.checkpointed.is_empty() {
            self.trim_if_due(store, now);
        }
    }

    fn take_reports(&mut self, store: &mut Store, now: Nanos) {
        let mut reported = std::mem::take(&mut self.reported);
        store.reports.take_persisted(&mut reported.persisted);
        store.reports.take_applied(&mut reported.applied);
        store.reports.take_checkpointed(&mut reported.checkpointed);
        self.persisted.extend(reported.persisted.drain(..));
        self.checkpointed.extend(reported.checkpointed.drain(..));
        for (ordinal, slot) in reported.applied.drain(..) {
            // Queue `Applied` before stepping the replica. The step may complete a leader transfer that waited for this
            // slot, and the shard must see the slot as applied before it sees the step-down.
            self.events.push(Event::Applied(ordinal, slot));
            self.step(store, ordinal, Input::Applied { slot }, now);
            if self.find(ordinal).is_some_and(|member| member.fresh.waits_for(slot)) {
                self.settle_fresh(ordinal, now);
            }
        }
        self.reported = reported;
        self.take_divided(store, now);
    }

    /// Stages a write in the store's memory, and gives it the group's next slot. The group's tick at the end of the
    /// turn sends the entry to the followers and appends it to the WAL.
    pub(super) fn propose(
        &mut self,
        store: &mut Store,
        ordinal: GroupOrdinal,
        proposal: super::Proposal<'_>,
        retry_record: Option<RetryRecord<'_>>,
    ) -> Result<Slot, NotProposed> {
        let member = self.find(ordinal).ok_or(NotProposed::NotLeading)?;
        if !member.serves {
            return Err(NotProposed::NotLeading);
        }
        if proposal.has_key(|key| member.replica.is_fenced(key)) {
            return Err(NotProposed::Changing);
        }
        let handle = proposal.stage(store, ordinal, retry_record).map_err(NotProposed::Refused)?;
        let bytes = proposal.bytes() + retry_record.map_or(0, |it| it.bytes().len());
        match member.replica.propose(handle, bytes as u32) {
            Ok(slot) => {
                store.memtable.propose(handle, slot);
                let has_followers = !member.replica.is_sole();
                self.touch(ordinal);
                if has_followers {
                    self.wrote(ordinal, bytes, proposal.claim(store) == Claim::Growth);
                }
                Ok(slot)
            }
            Err(reason) => {
                store.discard(handle);
                Err(match reason {
                    Unready::NotLeading => NotProposed::NotLeading,
                    Unready::Changing | Unready::HandingOver => NotProposed::Changing,
                    _ => NotProposed::NotNow,
                })
            }
        }
    }

    pub(super) fn fail(&mut self, store: &mut Store, now: Nanos) {
        for index in 0..self.list.len() {
            self.step(store, GroupOrdinal(index as u32), Input::LogFailed, now);
        }
    }

    /// Handles a peer's message for one group. The message is dropped if its addressee is not a member on this shard,
    /// or if its sender is known to be on a shard other than `from`. Otherwise this function passes the message to the
    /// Paxos replica, and updates the bound on how stale the member's data can be.
    pub(super) fn receive(
        &mut self,
        store: &mut Store,
        from: Peer,
        arrived: &GroupMessage<'_>,
        now: Nanos,
    ) {
        let GroupMessage { route, message, entries } = arrived;
        let ordinal = self.by_group.get(&route.group).copied();
        let member = ordinal.and_then(|ordinal| self.find(ordinal));
        let Some(member) = member.filter(|member| member.id == route.to) else {
            return self.note_misdirected(from, route.group, route.to);
        };
        let lives_on = member.replica.peer_of(route.from);
        if lives_on.is_some_and(|peer| peer != from) {
            return self.ignored.note_false_sender(from, route.group, route.from);
        }
        member.watched.heard(route.from);
        if lives_on.is_none() {
            member.strangers.retain(|(id, _)| *id != route.from);
            member.strangers.truncate(STRANGERS_MAX - 1);
            member.strangers.insert(0, (route.from, from));
        }
        // A log replica is a member that has the group's log but no data. A `Trimmed` message moves the start of its
        // log forward. Ignore the message while a snapshot is being committed on this member. Otherwise the log could
        // begin after the snapshot's slot, and the entries in between would be missing.
        let moves_log =
            matches!(message, Message::Trimmed { .. }) && member.role == MemberRole::Log;
        let ordinal = ordinal.expect("just found");
        if moves_log && store.receiver.is_committing(ordinal) {
            return;
        }
        if matches!(message, Message::Prepare { .. }) && self.full_disks.abstains(ordinal, now) {
            return;
        }
        let count = entries.len();
        let (from, peer) = (route.from, from);
        if let Message::Trimmed { lineage, .. } = message {
            self.passing = Lineage::decode(lineage);
        }
        self.hand_in(store, ordinal, (from, peer), message, entries.clone(), now);
        self.passing = None;
        let (ballot, told, is_whole) = match *message {
            Message::Accept { ballot, first, chosen, .. } => {
                let last = Slot((first.0 + count as u64).saturating_sub(1));
                (ballot, chosen.max(last), entries.clone().any(|entry| entry.origin == ballot))
            }
            Message::Chosen { ballot, chosen, last, .. } => (ballot, chosen.max(last), true),
            _ => return,
        };
        let lead = self.lead_of(from, peer, now);
        if let Some(member) = self.find(ordinal)
            && member.replica.follows() == Some(from)
        {
            member.fresh.told(lead, ballot, told, is_whole);
            self.settle_fresh(ordinal, now);
        }
    }

    /// Gives the replica one input, and executes the effects.
    pub(super) fn step(
        &mut self,
        store: &mut Store,
        ordinal: GroupOrdinal,
        input: Input<'_>,
        now: Nanos,
    ) {
        self.step_deferring(store, ordinal, input, self.elections.defers(), now);
    }

    #[inline]
    fn step_deferring(
        &mut self,
        store: &mut Store,
        ordinal: GroupOrdinal,
        input: Input<'_>,
        defers_election: bool,
        now: Nanos,
    ) {
        let (random, stretch) = (self.draw(), self.elections.stretch(now));
        let Members { liveness, list, effects, .. } = self;
        let Some(member) = list.get_mut(ordinal.0 as usize).and_then(Option::as_deref_mut) else {
            return;
        };
        let at = At { now, liveness, random };
        member.replica.defer_elections(defers_election && member.group != GroupId::SYSTEM);
        member.replica.stretch_timeouts(stretch);
        member.replica.step(input, at, effects);
        self.carry_out(store, ordinal);
        store.groups.set_time(ordinal, now);
    }

    /// Gives the replica a command, such as a leader transfer, and executes the effects.
    pub(super) fn command<T>(
        &mut self,
        store: &mut Store,
        ordinal: GroupOrdinal,
        now: Nanos,
        command: impl FnOnce(&mut Replica, At<'_>, &mut Vec<Effect>) -> T,
    ) -> T {
        let Members { liveness, list, effects, .. } = self;
        let member = list[ordinal.0 as usize].as_deref_mut().expect(A_MEMBER);
        let result = command(&mut member.replica, At { now, liveness, random: 0 }, effects);
        self.carry_out(store, ordinal);
        result
    }

    /// Executes the replica's effects in order, and reschedules its timer.
    pub(super) fn carry_out(&mut self, store: &mut Store, ordinal: GroupOrdinal) {
        let mut effects = std::mem::take(&mut self.effects);
        for effect in effects.drain(..) {
            self.carry_out_one(store, ordinal, effect);
        }
        self.effects = effects;
        let member = self.list[ordinal.0 as usize].as_deref_mut().expect(A_MEMBER);
        self.partners.update(ordinal, member);
        self.elections.update(ordinal, member.replica.campaign());
        member.lease = (Nanos(0), Nanos(0));
        let (before, due) = (member.due, member.replica.next_due());
        member.due = due;
        // The group's membership lists this member as a storage replica (one with data), but the member discarded its
        // data before a restart, and now has only its log. No leader offers such a member a snapshot, so the member
        // asks for one.
        if member.role == MemberRole::Log && member.want.is_none() && member.is_promoted() {
            self.wants(
                ordinal,
                Want { from: None, at_least: store.groups.trimmed_slot(ordinal).max(Slot(1)) },
            );
        }
        if before != due {
            if let Some(before) = before {
                self.due.remove(&(before, ordinal));
            }
            self.due.extend(due.map(|due| (due, ordinal)));
        }
        self.queue_report(ordinal);
    }

    fn carry_out_one(&mut self, store: &mut Store, ordinal: GroupOrdinal, effect: Effect) {
        let Members { list, outbox, checked_peers, .. } = self;
        let member = list[ordinal.0 as usize].as_deref_mut().expect(A_MEMBER);
        match effect {
            Effect::PersistPromise { id, ballot } => store.persist_promise(ordinal, id, ballot),
            Effect::PersistBase { id, base, configuration } => {
                // **Rule (every path).** A member that gets past a split must create its member of the split's child,
                // even if it skips the split's entry. Here the log is about to begin after `base`, so this member never
                // applies the split entries up to that slot. Create the children of those splits now.
                if let Some(lineage) = self.passing.take() {
                    store.pass_splits(ordinal, lineage, base);
                }
                store.persist_base(ordinal, id, base, *configuration);
            }
            Effect::PersistEntries { id, ballot, first, last } => {
                let replica = &member.replica;
                store.persist_entries(ordinal, id, ballot, (first, last), |slot| {
                    let held = replica.held(slot).expect("what is to be logged is held");
                    let configuration = replica.configuration_entry(slot);
                    let (kind, handle, origin) = (held.kind, held.handle, held.origin);
                    AcceptedEntry { kind, handle, configuration, origin }
                });
            }
            Effect::Send { to, message, last } => {
                if let Message::Refused { ballot, reason: BallotRefusal::Promised, .. } = message {
                    self.ignored.note_stale_ballot(member.group, to, ballot);
                }
                let is_checked =
                    |peer: &Peer| checked_peers.as_ref().is_none_or(|it| it.contains(peer));
                let Some(peer) = member.peer_of(to).filter(is_checked) else {
                    return;
                };
                let route = Route { group: member.group, from: member.id, to };
                outbox.queue(store, (ordinal, &member.replica), (peer, route), message, last);
            }
            Effect::Chosen { slot } => store.choose(ordinal, slot),
            Effect::Discard { handle } => store.discard(handle),
            Effect::MayTrim { slot } => {
                member.may_trim = slot;
                self.trimming.is_due |= !store.may_keep(ordinal);
                settle_origin(store, ordinal, slot);
            }
            Effect::Leads { .. } => {
                member.serves = true;
                self.terms += 1;
                self.events.push(Event::Leads(ordinal));
            }
            Effect::StepsDown { .. } => {
                member.serves = false;
                outbox.forget(ordinal);
                self.events.push(Event::StepsDown(ordinal));
            }
            Effect::NeedsSnapshot { from, at_least } => {
                self.wants(ordinal, Want { from: Some(from), at_least });
            }
            Effect::Contradicted { slot } => {
                (member.watched.contradicted, self.has_contradicted) = (true, true);
                self.events.push(Event::Contradicted(ordinal, slot));
            }
            Effect::Removed { .. } => {
                member.serves = false;
                member.watched.removed = true;
            }
        }
    }
}
