//! Replication on one shard: connects the Paxos replicas and the liveness protocol to the store and the peer
//! links.
//!
//! ```text
//!   links ──► Sink ─┬─ pair ──► Liveness ──┐                      ┌─► Store: stage, persist, choose
//!                   └─ group ─► Replica ───┼─► effects, in order ─┤
//!   Store ─► persisted, applied, … ────────┘                      ├─► Outbox ─► links
//!   shard ─► propose ─► tick at the turn's end                    └─► Event ─► shard
//! ```
//!
//! It is a state machine, like the shard that owns it: it makes no system calls, and takes time and randomness
//! as arguments.
//!
//! | topic | modules |
//! |---|---|
//! | a Put, an election | `member` steps the replicas, `outbox` sends, `dispatch` and `arrivals` receive |
//! | which shards have links | `partners`, `mesh`, `roster` |
//! | slow followers | `flow`, `followers`, `full_disks` |
//! | a lost or corrupt replica | `membership`, `repair`, [`state_transfer`], `compare`, `quorum_loss` |
//! | a move between a node's shards | `within_node` |
//! | a leader that routers cannot reach | `reachability` |
//! | restarts | `wal_check`, `shutdown` |
//! | splits | `splitting`, `halves` |
//!
//! # The order of a turn
//! 1. Events, such as [`Replication::received`]. Their effects on the store happen at once, because the next
//!    message may depend on them. Outgoing messages are encoded at once and queued, because the links are busy
//!    delivering.
//! 2. [`Replication::begin_turn`]: heartbeats; timers, unless the process was just paused
//!    ([`crate::link::PauseGuard`]); the store's reports; and a slice of the groups' work.
//! 3. The shard serves requests, and proposes writes.
//! 4. [`Replication::propose_all`]: each group with new entries sends them and appends them to the WAL, before
//!    [`Store::turn`] seals the batch. So the leader's and the followers' WALs are written in parallel.
//! 5. [`Replication::end_turn`]: the links hand out their buffers.
//!
//! # Thousands of groups
//! When a shard fails or returns, all groups with a member there have work at once. A turn handles a bounded
//! number of messages ([`Links::take_waiting`]), store reports and ticks (`TURN_STEPS_MAX`). Heartbeats never
//! queue behind that work, because lapsed leases would cause more of it. A group with new writes goes before
//! groups that were only woken. Module `elections` limits the elections that run at once.
//!
//! # Reads
//! **Rule (leases).** A strong read is served between two lease checks. [`Replication::may_read`] checks before
//! the read, with the turn's time. [`Replication::reads_stand`] checks after all reads of the turn and before
//! any response leaves, with a fresh clock reading. Only this thread changes the state in between.
//!
//! An eventually consistent read needs no lease. Any storage replica serves it from its applied state, and
//! reports a bound on its staleness ([`Replication::lag`], module `staleness`).
//!
//! # Trimming
//! A group's entries may leave the WAL when two storage replicas' checkpoints contain them. They stay, for
//! followers that fall behind, until they take too much space ([`Store::may_keep`]) or would need compaction
//! ([`Store::old_slots`]). A member that needs trimmed entries gets a rebuild or a snapshot ([`state_transfer`]).
//!
//! # Diverged replicas
//! Leaders periodically compare their replicas' contents, and replace a replica that differs (module
//! `compare`). A member whose log contradicts its leader's stops, and keeps its data
//! ([`forebay_core::paxos::Effect::Contradicted`]).

mod admin;
mod arrivals;
mod compare;
mod dispatch;
mod elections;
mod flow;
mod followers;
mod full_disks;
mod halves;
mod identity;
mod ignored;
mod member;
mod membership;
mod mesh;
mod names;
mod outbox;
mod partners;
mod proposal;
mod quorum_loss;
mod reachability;
mod repair;
mod risks;
mod roster;
mod shutdown;
mod splitting;
mod staleness;
pub mod state_transfer;
mod status;
#[cfg(test)]
mod tests;
mod trim;
mod wal_check;
mod within_node;

use std::sync::Arc;

use forebay_core::admission::Units;
use forebay_core::ids::{GroupId, Slot, TableId};
use forebay_core::liveness::{Liveness, LivenessSettings, PairEffect, Peer};
use forebay_core::message::Lag;
use forebay_core::message::peer::{
    Authentication, ClockStep, Identity, MemberStep, StepKind, TableStep,
};
use forebay_core::paxos::{
    At, Configuration, Member, MemberId, MemberRole, NotServed, Replica, Settings,
};
use forebay_core::planted::{self, Bug};
use forebay_core::time::Nanos;
use forebay_core::version::ClusterVersion;
use forebay_storage::marks;
use forebay_storage::store::{GroupOrdinal, MemberDescriptor, Refused, Store, Ticket};

use crate::cluster::node_of;
use crate::link::{LinkCounters, LinkEvent, LinkSettings, Links, NOBODY};
use crate::machine::{CloseReason, ConnId, Effects, SendBuf};
use crate::refusals::RefusalDetails;
use arrivals::Arrivals;
use compare::{Comparisons, SPOKEN_SINCE};
use flow::Flow;
use member::Members;
use shutdown::Shutdown;
use state_transfer::Snapshots;

pub use crate::cluster::archive::protocol::*;
pub use crate::cluster::regions::pairings::{
    Pairing, Pairings, PeerLoad, RegionCommand, RegionTls,
};
pub use crate::cluster::security::encryption::NodeEncryption;
pub use admin::*;
pub use compare::{CompareSettings, Comparison, ComparisonStatus, Difference};
pub use identity::ReplicationIdentity;
pub use ignored::IgnoredMessages;
pub use member::NotProposed;
pub use membership::MemberState;
pub use names::NameError;
pub use proposal::Proposal;
pub(crate) use reachability::REPORTED_SHARDS_MAX;
pub use risks::{Cause, Risk};
pub use shutdown::Leave;
pub use splitting::{NotDivided, SplitOrder};
pub use state_transfer::{CopyStatus, Promotion, SnapshotSettings};
pub use status::MemberStatus;

// Who is in the cluster: what operators and nodes say to each other is made of it.
pub use crate::cluster::{
    DEAD_AFTER_NANOS, Joined, Lineage, Location, MEMBERS_WANTED, Resize, Topology, TopologyError,
    TopologyNode, peer_of,
};

/// The limit per turn of store reports. At a few microseconds each, a turn stays
/// far shorter than the heartbeat interval, even on an oversubscribed machine.
const TURN_STEPS_MAX: usize = 1024;

/// An event for the shard.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Event {
    /// Every slot up to this one is chosen and applied, so the responses that wait for it may be sent.
    Applied(GroupOrdinal, Slot),
    /// This member has become the group's serving leader.
    Leads(GroupOrdinal),
    /// This member has lost leadership. The outcome of its unanswered writes is unknown.
    StepsDown(GroupOrdinal),
    /// The group was split. The second ordinal is the child's member here, if there is one.
    Divided(GroupOrdinal, Option<GroupOrdinal>),
    /// A step of a table's creation or deletion arrived.
    Table {
        /// From which shard.
        from: Peer,
        /// What is to be done, or was.
        step: StepKind,
        /// Of which table.
        table: TableId,
        /// Its description, not validated.
        description: Vec<u8>,
    },
    /// A step of a group's membership, or of the cluster's growth, arrived.
    Member(Peer, MemberStep),
    /// A probe of this node's clock, or the response to one, arrived.
    Clock(Peer, ClockStep),
    /// Members of the group have different contents.
    Differs(GroupOrdinal, Difference),
    /// The group's leader has another entry than the member here in this slot, which is chosen, or none.
    Contradicted(GroupOrdinal, Slot),
}

/// See the module's docs.
#[derive(Debug)]
pub struct Replication {
    me: ReplicationIdentity,
    topology: Option<Arc<Topology>>,
    links: Links,
    mesh: mesh::Mesh,
    roster: roster::Roster,
    members: Members,
    watcher: Option<membership::Watcher>,
    /// The conditions under which the last reports were made.
    reporting: membership::Reporting,
    /// Shards that this one does not reach, and since when.
    unreached: Vec<(Peer, Nanos)>,
    /// Those among them that another shard reaches, and since when.
    reached_elsewhere: Vec<(Peer, Nanos)>,
    quorum_loss: quorum_loss::QuorumLoss,
    /// Peers whose links came up.
    greeted: Vec<Peer>,
    /// Linked peers that have yet to be sent what this shard remembers of their WALs.
    untold: Vec<Peer>,
    scratch: Vec<u8>,
    snapshots: Snapshots,
    comparisons: Comparisons,
    /// Groups whose replicas were asked for checkpoints lately, and when.
    hastened: Vec<(GroupOrdinal, Nanos)>,
    leaving: Shutdown,
    handoffs: Vec<within_node::Handoff>,
    /// The earliest end of a lease that a read of this turn rests on.
    reads_stand_until: Option<Nanos>,
}

impl Replication {
    /// Creates the replicas of the store's members. Call it right after the store is opened.
    #[must_use]
    pub fn new(me: ReplicationIdentity, store: &Store, seed: u64, now: Nanos) -> Replication {
        let identity = Identity {
            cluster_id: me.cluster_id,
            node_id: me.node_id,
            peer: me.peer.0,
            shard: me.shard,
            az: me.az,
            incarnation: store.wal.incarnation(),
            authentication: Authentication::Dev,
            version: ClusterVersion::FIRST,
        };
        let settings = LivenessSettings::DEFAULT;
        let is_new = store.is_new();
        let liveness = Liveness::new(me.peer, store.wal.incarnation(), settings, is_new, now);
        let window_bytes = store.checkpointer.follower_window_bytes();
        let mut replication = Replication {
            me,
            topology: None,
            links: Links::new(identity, LinkSettings::DEFAULT),
            members: Members::new(
                liveness,
                (Flow::new(me.peer, window_bytes, now), Arrivals::new(2 * window_bytes)),
                seed,
            ),
            mesh: mesh::Mesh::default(),
            roster: roster::Roster::default(),
            watcher: None,
            reporting: membership::Reporting::default(),
            unreached: Vec::new(),
            reached_elsewhere: Vec::new(),
            quorum_loss: quorum_loss::QuorumLoss::default(),
            greeted: Vec::new(),
            untold: Vec::new(),
            scratch: Vec::new(),
            snapshots: Snapshots::new(SnapshotSettings::DEFAULT, seed.rotate_left(31)),
            comparisons: Comparisons::new(CompareSettings::DEFAULT),
            hastened: Vec::new(),
            leaving: Shutdown::default(),
            handoffs: Vec::new(),
            reads_stand_until: None,
        };
        for (group, id, role) in store.groups.members() {
            let recovered = store.recovered(group);
            let may_trim = recovered.trimmed;
            let replica = Replica::recover(id, Settings::DEFAULT, recovered);
            replication.members.insert(store.groups.id(group), group, role, replica, may_trim);
        }
        replication.members.vouch_all(store);
        replication
    }

    /// Sets the cluster's list of nodes.
    pub fn set_topology(&mut self, topology: Arc<Topology>, now: Nanos) {
        let told = self.tells_witnesses();
        self.drop_unlisted(&topology, now);
        self.links.set_version(topology.version, now);
        self.links.set_former(topology.former().map(|node| node.node_id).collect());
        self.learn_names(&topology, now);
        self.link_listed(&topology, now);
        self.snapshots.version = topology.version;
        self.topology = Some(topology);
        self.list_witnesses();
        if !told && self.tells_witnesses() {
            self.untold = self.all_peers().filter(|peer| self.links.is_up(*peer)).collect();
        }
    }

    /// The cluster's list of nodes, once it is known.
    #[must_use]
    pub fn topology(&self) -> Option<&Arc<Topology>> {
        self.topology.as_ref()
    }

    /// The active cluster version, which limits what may be sent and stored.
    #[must_use]
    pub fn version(&self) -> ClusterVersion {
        self.topology.as_ref().map_or(ClusterVersion::FIRST, |topology| topology.version)
    }

    /// The newest version that the node at `place` announced in its last handshakes. None if it
    /// has not connected since this shard started.
    #[must_use]
    pub fn shown(&self, place: usize) -> Option<ClusterVersion> {
        if place == node_of(self.me.peer) {
            return Some(ClusterVersion::NEWEST);
        }
        let mut shards = self.topology.as_ref()?.peers_of(place);
        if self.mesh.is_sparse {
            // Only shard 0 has a link to every node, but every node supports the active version.
            let least = (!self.me.peer.is_first_shard()).then(|| self.version());
            return self.links.shown(shards.next()?).max(least);
        }
        shards.map(|peer| self.links.shown(peer)).min().flatten()
    }

    /// Whether a peer has reported, since the last call, that this node was removed from the cluster.
    pub fn take_former(&mut self) -> bool {
        self.links.take_former()
    }

    /// This shard.
    #[must_use]
    pub fn me(&self) -> &ReplicationIdentity {
        &self.me
    }

    /// Creates a founding member of a group here.
    ///
    /// # Errors
    /// Nothing was begun; see [`Refused`].
    pub fn create(
        &mut self,
        store: &mut Store,
        group: GroupId,
        member: MemberId,
        configuration: Configuration,
        payload: &[u8],
    ) -> Result<(GroupOrdinal, Ticket), Refused> {
        let role = MemberRole::Storage;
        let configuration_of = Some(configuration);
        let descriptor =
            MemberDescriptor { group, member, role, configuration: configuration_of, payload };
        let (ordinal, ticket) = store.create_member(descriptor)?;
        let replica = Replica::bootstrap(member, Settings::DEFAULT, configuration);
        self.members.insert(group, ordinal, role, replica, Slot(0));
        Ok((ordinal, ticket))
    }

    /// The group is dropped from this shard.
    pub fn remove(&mut self, group: GroupOrdinal) {
        self.members.remove(group);
        self.snapshots.forget(group);
        self.comparisons.forget(group);
    }

    /// Stages an entry, and proposes it. Returns the slot that it takes if it is chosen.
    ///
    /// # Errors
    /// Nothing was taken; see [`NotProposed`].
    pub fn propose(
        &mut self,
        store: &mut Store,
        group: GroupOrdinal,
        proposal: Proposal<'_>,
    ) -> Result<Slot, NotProposed> {
        self.members.propose(store, group, proposal)
    }

    /// The member's last slot. A result derived from in-flight entries depends on no later one.
    #[must_use]
    pub fn last_slot(&self, group: GroupOrdinal) -> Slot {
        self.members.get(group).replica.figures().last_slot
    }

    /// The first lease check: permits strong reads of the group's applied state in this turn.
    ///
    /// # Errors
    /// If this member may not serve strong reads now.
    pub fn may_read(&mut self, group: GroupOrdinal, now: Nanos) -> Result<(), NotServed> {
        let until = self.members.may_read(group, now)?;
        let before = self.reads_stand_until.unwrap_or(until);
        self.reads_stand_until = Some(until.min(before));
        Ok(())
    }

    /// The second lease check: whether all reads since the last call may be answered. It reads `clock` only if
    /// there were any.
    pub fn reads_stand(&mut self, clock: impl FnOnce() -> Nanos) -> bool {
        let until = self.reads_stand_until.take();
        planted::has(Bug::SkipSecondLook) || until.is_none_or(|until| clock() < until)
    }

    /// How stale the state here may be, for an eventually consistent read. None if the member has no readable
    /// state.
    pub fn lag(&mut self, group: GroupOrdinal, now: Nanos) -> Option<Lag> {
        self.members.lag(group, now)
    }

    /// Whether this member leads the group and serves.
    #[must_use]
    pub fn leads(&self, group: GroupOrdinal) -> bool {
        self.members.get(group).serves
    }

    /// Whether all members here lead, and serve.
    #[must_use]
    pub fn leads_all(&self) -> bool {
        self.members.list.iter().flatten().all(|member| member.serves)
    }

    /// How often members here have begun to serve as leaders, ever.
    #[must_use]
    pub fn terms(&self) -> u64 {
        self.members.terms
    }

    /// The shard that leads the group or is taking over its leadership, as far as this member knows. Without a quorum, a
    /// member keeps following a leader whose node is lost for good, which counts as none.
    #[must_use]
    pub fn leader(&self, group: GroupOrdinal, now: Nanos) -> Option<Peer> {
        self.members.leader(group, now).filter(|peer| !self.is_gone(*peer, now))
    }

    /// Whether this member is the target of a leader transfer, and is about to serve.
    #[must_use]
    pub fn takes_over(&self, group: GroupOrdinal, now: Nanos) -> bool {
        self.members.takes_over(group, now)
    }

    /// How fast snapshots are served and fetched.
    pub fn set_snapshot_settings(&mut self, settings: SnapshotSettings) {
        self.snapshots.set_settings(settings);
    }

    /// How often replicas are compared.
    pub fn set_compare_settings(&mut self, settings: CompareSettings) {
        self.comparisons.set_settings(settings);
    }

    /// Comparisons of groups led here that came to something, and those that found a difference.
    #[must_use]
    pub fn compared(&self) -> (u64, u64) {
        (self.comparisons.ended, self.comparisons.different)
    }

    /// What the last comparison of the group's replicas came to, if the member here leads.
    #[must_use]
    pub fn comparison(&self, group: GroupOrdinal) -> Option<Comparison> {
        let member = self.members.list.get(group.0 as usize)?.as_deref()?;
        member.compared.last.filter(|_| member.serves)
    }

    /// Lets a log replica of a group that this member leads become one that keeps state. See
    /// [`state_transfer`].
    ///
    /// # Errors
    /// Why not, for people.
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
                self.snapshots.offers.add(group, member, now);
                Ok(())
            }
            Promotion::CatchingUp { .. } | Promotion::Ready => Ok(()),
        }
    }

    /// How far a log replica is on its way.
    #[must_use]
    pub fn promotion(&self, group: GroupOrdinal, member: MemberId) -> Promotion {
        self.members.promotion(group, member)
    }

    /// Stops offering the member a copy. A copy that has begun continues.
    pub fn end_promotion(&mut self, group: GroupOrdinal, member: MemberId) {
        self.snapshots.offers.withdraw(group, member);
    }

    /// Whether this member leads the group and holds the lease at this moment.
    #[must_use]
    pub fn holds_lease(&self, group: GroupOrdinal, now: Nanos) -> bool {
        let at = At { now, liveness: &self.members.liveness, random: 0 };
        self.members.get(group).replica.holds_lease(at)
    }

    /// The group's members, by the newest configuration that is known to be chosen.
    pub fn members_of(&self, group: GroupOrdinal) -> impl Iterator<Item = &Member> {
        let known = self.members.get(group).replica.configuration();
        known.into_iter().flat_map(|known| known.configuration.members())
    }

    /// Transfers the group's leadership to the member on shard `to`.
    ///
    /// # Errors
    /// Why not, for people.
    pub fn hand_over(
        &mut self,
        store: &mut Store,
        group: GroupOrdinal,
        to: Peer,
        now: Nanos,
    ) -> Result<(), String> {
        self.members.hand_over(store, group, to, now)
    }

    /// For simulations: starts an election even if the leader is alive. Safety must not depend on when
    /// elections start.
    pub fn stand(&mut self, store: &mut Store, group: GroupId, now: Nanos) {
        let ordinal = self.members.ordinal(group);
        if let Some(ordinal) = ordinal.filter(|_| !self.members.witnesses.waits()) {
            self.members.stand(store, ordinal, now);
        }
    }

    /// Transfers the leadership of every group to a live member, so that no group waits for a lease to expire.
    /// Returns how many groups this shard still leads.
    pub fn hand_over_all(&mut self, store: &mut Store, now: Nanos) -> usize {
        self.members.hand_over_all(store, now)
    }

    /// The shard's WAL has failed (**Rule (failed write or flush)**), so all members here stop.
    pub fn fail(&mut self, store: &mut Store, now: Nanos) {
        self.members.fail(store, now);
    }

    /// What the links have counted.
    #[must_use]
    pub fn links(&self) -> &Links {
        &self.links
    }

    /// Counts of the peers' messages that were ignored.
    #[must_use]
    pub fn ignored(&self) -> &IgnoredMessages {
        &self.members.ignored
    }

    /// Takes the log details of the connections and messages that were rejected.
    pub(crate) fn take_refusals(&mut self, words: &mut RefusalDetails) {
        words.append(self.links.words());
        words.append(self.members.ignored.words());
    }

    /// Takes the events for the shard, in order.
    pub fn take_events(&mut self, events: &mut Vec<Event>) {
        events.append(&mut self.members.events);
    }

    /// The newest incarnation of a shard, which may be this one, that this shard knows of; 0 if none.
    pub(crate) fn incarnation_of(&self, peer: Peer) -> u64 {
        let liveness = &self.members.liveness;
        if peer == self.me().peer {
            liveness.incarnation()
        } else {
            liveness.heard_incarnation(peer).max(self.roster.incarnation_of(peer))
        }
    }

    /// Sends a step of a table's creation or deletion; it may be lost.
    pub fn send_table(&mut self, to: Peer, step: StepKind, table: TableId, description: &[u8]) {
        let step = TableStep { step: step as u8, table: table.0, description };
        match self.mesh.is_sparse {
            true => self.links.send_routed(to, &step),
            false => _ = self.links.send_large(to, &step),
        }
    }

    /// Sends a probe of a node's clock, or the response to one; it may be lost.
    pub fn send_clock(&mut self, to: Peer, step: ClockStep) {
        self.links.send_urgent(to, &step);
    }

    /// A connection is open: accepted on the peers' listener, or dialed by a link.
    ///
    /// `name` is the peer's in its certificate, if it has shown one. A name that no node of the cluster
    /// has belongs to no greeting, and is refused with it.
    pub fn connected(&mut self, conn: ConnId, token: Option<u64>, name: Option<&str>, now: Nanos) {
        let topology = self.topology.as_deref();
        let certified = name.map(|name| {
            let node = topology.and_then(|topology| topology.certified(name));
            node.map_or(NOBODY, |node| node.node_id)
        });
        self.links.connected(conn, token, certified, now);
    }

    /// What the links have counted.
    #[must_use]
    pub fn link_counters(&self) -> &LinkCounters {
        self.links.counters()
    }

    /// A link's dial failed.
    pub fn connect_failed(&mut self, token: u64, now: Nanos) {
        self.links.connect_failed(token, now);
    }

    /// Whether the connection is a link's.
    #[must_use]
    pub fn owns(&self, conn: ConnId) -> bool {
        self.links.owns(conn)
    }

    /// The write units of the entries that followers here have staged since the last call.
    pub fn taken_in(&mut self) -> Units {
        self.members.taken_in()
    }

    /// A buffer of a link came back.
    pub fn sent(&mut self, conn: ConnId, buffer: SendBuf) {
        self.links.sent(conn, buffer);
    }

    /// A link's connection is gone.
    pub fn closed(&mut self, conn: ConnId, reason: CloseReason, now: Nanos) {
        self.links.closed(conn, reason, now);
    }

    /// Step 2 of a turn; see the module's docs.
    pub fn begin_turn(&mut self, store: &mut Store, now: Nanos, fx: &mut Effects) {
        self.members.begin_turn();
        if self.links.may_judge(now) {
            let Members { liveness, partners, list, pair_effects, .. } = &mut self.members;
            liveness.tick_asking(now, |peer| partners.followers_of(peer, list), pair_effects);
            let random = self.members.draw();
            self.links.tick(now, random, fx);
        } else {
            self.members.liveness.beat(now, &mut self.members.pair_effects);
            fx.run_again = true;
        }
        for event in Vec::from_iter(self.links.take_events()) {
            let peer = match event {
                LinkEvent::Up(peer) => {
                    self.greeted.push(peer);
                    self.untold.push(peer);
                    self.members.reconnected(peer);
                    peer
                }
                LinkEvent::Down(peer) => peer,
                LinkEvent::Outlived(peer) => {
                    let incarnation = store.wal.incarnation() + 1;
                    store.compare_with(peer, marks::Seen { incarnation, ..marks::Seen::default() });
                    continue;
                }
            };
            self.link_changed(peer, now);
            self.members.pair_effects.push(PairEffect::Changed { peer });
        }
        self.run_mesh(store, now);
        for effect in std::mem::take(&mut self.members.pair_effects) {
            match effect {
                PairEffect::Send { to, message } => self.links.send_pair(to, &message),
                PairEffect::Changed { peer } => self.members.wake_all_on(peer),
                PairEffect::Doubted { peer } => self.members.wake_led_by(peer),
            }
        }
        self.tell_witnesses(store);
        self.look_for_witnesses(store, now);
        self.members.take_done(store, now);
        let has_backlog = self.take_waiting(store, now);
        fx.run_again |= has_backlog;
        let takes_part = !self.members.witnesses.waits();
        if takes_part {
            self.members.take_late(store, now);
            self.members.wake_due(now);
            self.members.tick_woken(store, has_backlog, now);
            self.members.tick_touched(store, now);
        }
        let speaks_of_digests = self.version() >= SPOKEN_SINCE;
        let (members, links) = (&mut self.members, &mut self.links);
        fx.run_again |= self.snapshots.turn(members, store, links, now);
        if speaks_of_digests {
            self.comparisons.turn(members, store, links, now);
        }
        // Apply in this turn what a single member's write or the last acknowledgement has chosen.
        self.members.take_done(store, now);
        self.continue_handoffs(store, now);
        self.members.look_at_logs(now);
        self.members.yield_if_slow(store, now);
        self.members.withdraw_if_blocked(store, now);
        self.look_at_leaving(now);
    }

    /// Call it when a full disk has rejected a write. Returns whether leadership is moving to a member that may
    /// have space, in which case the write should wait.
    pub fn yields_when_full(
        &mut self,
        store: &mut Store,
        group: GroupOrdinal,
        proposal: Proposal<'_>,
        now: Nanos,
    ) -> bool {
        let others_have_space = self.others_have_space(group, now);
        let claim = proposal.claim(store);
        self.members.yield_if_full(store, group, claim, others_have_space, now)
    }

    /// Whether clients' writes wait for a follower that would fall too far behind (module `flow`).
    #[must_use]
    pub fn holds_writes(&self) -> bool {
        self.members.flow.holds()
    }

    /// Sends this turn's proposals to the followers, and appends them to the WAL.
    pub fn propose_all(&mut self, store: &mut Store, now: Nanos) {
        if !self.members.witnesses.waits() {
            self.members.tick_touched(store, now);
        }
    }

    /// Whether a link has something to hand out at a turn's end.
    #[must_use]
    pub fn has_unsent(&self) -> bool {
        self.links.has_unsent()
    }

    /// Hands out the outgoing buffers, and sets the next wake-up time.
    pub fn end_turn(&mut self, now: Nanos, fx: &mut Effects) {
        self.link_new_partners(now);
        self.members.outbox.send(&mut self.links);
        self.links.flush(now, fx);
        let due = [self.links.next_due(), self.members.liveness.next_due()];
        // Where comparisons do not run, their due time stays in the past.
        let compares = self.version() >= SPOKEN_SINCE;
        let compare = self.comparisons.next_due().filter(|_| compares);
        let flow = self.members.next_look();
        let waits = self.members.witnesses.waits();
        let members =
            if waits { self.members.witnesses.next_due() } else { self.members.next_due() };
        let others = [members, self.snapshots.next_due(), compare, flow, self.leaving.next_due()];
        let others = others.into_iter().flatten();
        let due = due.into_iter().chain(others).min().expect("there are two");
        let wake_at = fx.wake_at.map_or(due, |at| at.min(due));
        // A standalone node has no timers.
        fx.wake_at = Some(wake_at).filter(|at| *at < Nanos(u64::MAX));
        fx.run_again |= self.members.has_events() || (self.members.is_behind() && !waits);
        fx.run_again |= self.members.outbox.may_read();
        self.links.sleeps_until(if fx.run_again { now } else { wake_at.max(now) });
    }
}
