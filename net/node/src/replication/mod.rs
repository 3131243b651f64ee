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
//! Replication is a state machine, like the shard that owns it: it makes no system calls, and takes time and randomness
//! as arguments.
//!
//! [`Replication`] only connects the parts in the table below. This module has the methods that run in each turn. The
//! modules `dispatch`, `requests` and `control` have all other methods of `Replication`. Each part owns its state,
//! takes what else it needs as arguments, and does not see `Replication`.
//!
//! | part | job | modules |
//! |---|---|---|
//! | `Members` | runs the Paxos replicas | `member`, `outbox`, `arrivals`, `elections`, `round_trips`, `trim` |
//! | | handles slow, full or unreachable shards | `conditions`, `flow`, `followers`, `full_disks`, `reachability` |
//! | | changes a group's members, and splits groups | `membership`, `splitting`, `halves`, `checkpoint_requests` |
//! | `Mesh` | keeps the node list, and decides which shards have links | `mesh`, `partners`, `roster` |
//! | `StateTransfers` | copies data to new, outdated or corrupt replicas | [`state_transfer`], `repair` |
//! | `Comparisons` | finds replicas whose contents differ | `compare` |
//! | `WalCheck`, `Shutdown` | detect a rolled-back WAL; stop a node gracefully | `wal_check`, `shutdown` |
//! | `Handoffs` | completes a replica's move between two shards of one node | `within_node` |
//! | `BrokenLinks`, `Risks`, `QuorumLoss` | missing members | `broken_links`, `risks`, `quorum_loss`, `forced` |
//!
//! # The order of a turn
//! 1. Events, such as [`Replication::received`]. Their effects on the store happen at once, because the next
//!    message may depend on them. Outgoing messages are encoded at once and queued, because the links to
//!    the peers are still borrowed for delivering the event.
//! 2. [`Replication::begin_turn`]: heartbeats; timers, unless the process was just paused
//!    ([`crate::link::PauseGuard`]); the store's reports; and a slice of the groups' work.
//! 3. The shard serves requests, and proposes writes.
//! 4. [`Replication::propose_all`]: each group with new entries sends them and appends them to the WAL, before
//!    [`Store::turn`] seals the batch. So the leader's and the followers' WALs are written in parallel.
//! 5. [`Replication::end_turn`]: the links pass their outgoing bytes to the event loop, which sends them.
//!
//! # Thousands of groups
//! When a shard fails or returns, all groups with a member on that shard have work at once. A turn handles a bounded
//! number of messages ([`Links::take_waiting`]), store reports and ticks (`TURN_STEPS_MAX`). Heartbeats never queue
//! behind that work: late heartbeats would let leases expire, which would cause even more work. A group with new writes
//! goes before groups that were only woken by a timer or by a change of a peer's state. Module `elections` limits the
//! elections that run at once.
//!
//! # Reads
//! **Rule (leases).** A strong read is served between two lease checks. [`Replication::may_read`] checks before
//! the read, with the turn's time. [`Replication::reads_stand`] checks after all reads of the turn and before
//! any response leaves, with a fresh clock reading. Only this thread changes the state in between. A node
//! whose clock can stop also waits for a round of heartbeats (module `confirmation`).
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

mod arrivals;
mod broken_links;
mod checkpoint_requests;
mod compare;
mod conditions;
mod confirmation;
mod control;
mod dispatch;
mod elections;
mod flow;
mod followers;
mod forced;
mod full_disks;
mod halves;
mod identity;
mod ignored;
mod member;
mod membership;
mod mesh;
mod outbox;
mod partners;
mod proposal;
mod quorum_loss;
mod reachability;
mod repair;
mod requests;
mod risks;
mod roster;
mod round_trips;
mod shutdown;
mod splitting;
mod staleness;
pub mod state_transfer;
mod status;
#[cfg(test)]
pub(crate) mod tests;
mod trim;
mod wal_check;
mod within_node;

use std::ops::Range;
use std::sync::Arc;

use forebay_core::ids::{GroupId, Slot, TableId};
use forebay_core::liveness::{Liveness, LivenessSettings, PairEffect, Peer};
use forebay_core::message::peer::{Authentication, ClockStep, Identity, MemberStep, StepKind};
use forebay_core::paxos::{Configuration, MemberId, MemberRole, Replica, Settings};
use forebay_core::time::{Nanos, earliest};
use forebay_core::version::ClusterVersion;
use forebay_storage::marks;
use forebay_storage::store::{GroupOrdinal, MemberDescriptor, Refused, Store, Ticket};

use crate::link::{LinkEvent, LinkSettings, Links};
use crate::machine::{ConnId, Effects};
use compare::Comparisons;
use flow::Flow;
use member::Members;
use shutdown::Shutdown;
use state_transfer::StateTransfers;

pub use crate::admin::{ComparisonStatus, CopyStatus};
pub use crate::cluster::security::encryption::NodeEncryption;
pub use crate::condition::{Cause, Condition, Stall};
pub use compare::{CompareSettings, Comparison, Difference};
pub use identity::ReplicationIdentity;
pub use ignored::IgnoredMessages;
pub use member::NotProposed;
pub use membership::MemberState;
pub use proposal::Proposal;
pub use risks::Risk;
pub use shutdown::Leave;
pub use splitting::{NotDivided, SplitOrder};
pub use state_transfer::{Promotion, SnapshotSettings};
pub use status::MemberStatus;

// The node list, from which replication learns its peers.
pub use crate::cluster::{
    ClusterSettings, DEAD_AFTER_NANOS, FileSettings, Joined, Leadership, LeadershipChange, Lineage,
    Location, MEMBERS_WANTED, Resize, Setting, SettingsChange, Topology, TopologyError,
    TopologyNode, Value, Values, peer_of,
};

/// The most reports from the store (such as "this WAL record is durable") that one turn passes to the Paxos replicas.
/// Each report takes a few microseconds. With this limit, a turn stays far shorter than the heartbeat interval, even on
/// an oversubscribed machine.
const TURN_STEPS_MAX: usize = 1024;

/// An event for the shard.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Event {
    /// Every slot of the group up to and including the given slot is chosen and applied. The responses that wait for
    /// those slots may be sent.
    Applied(GroupOrdinal, Slot),
    /// The group's member on this shard has become the leader, and may now serve requests.
    Leads(GroupOrdinal),
    /// The group's member on this shard has lost leadership. The outcome of the writes that it has proposed but not
    /// responded to is unknown.
    StepsDown(GroupOrdinal),
    /// The group with the first ordinal was split. The second ordinal is that of the new child group, or None if the
    /// child has no member on this shard.
    Divided(GroupOrdinal, Option<GroupOrdinal>),
    /// A step of a table's creation or deletion arrived.
    Table {
        /// The sending shard.
        from: Peer,
        /// The kind of step: a command from the system group's leader, or a shard's confirmation that it has carried
        /// out such a command.
        step: StepKind,
        /// The table's id.
        table: TableId,
        /// The table's encoded description, not yet validated.
        description: Vec<u8>,
    },
    /// A peer has sent a message about a change of a group's members, or about nodes that join the cluster.
    Member(Peer, MemberStep),
    /// A probe of this node's clock, or the response to one, arrived.
    Clock(Peer, ClockStep),
    /// A comparison of the group's replicas has found that their contents differ.
    Differs(GroupOrdinal, Difference),
    /// The group's member on this shard has a chosen entry in the given slot, but the group's leader has a different
    /// entry in that slot, or none.
    Contradicted(GroupOrdinal, Slot),
}

/// All of one shard's replication state.
#[derive(Debug)]
pub struct Replication {
    me: ReplicationIdentity,
    /// The groups' members on this shard.
    pub members: Members,
    /// The other shards, and the links to them.
    pub mesh: mesh::Mesh,
    /// Rebuilds and snapshots.
    pub transfers: StateTransfers,
    /// The periodic comparisons of replicas.
    pub comparisons: Comparisons,
    /// The check for a rolled-back WAL after a restart.
    pub wal_check: wal_check::WalCheck,
    /// Graceful shutdown.
    pub leaving: Shutdown,
    /// The detection of groups that can never elect a leader.
    pub quorum_loss: quorum_loss::QuorumLoss,
    risks: risks::Risks,
    reporting: membership::Reporting,
    broken_links: broken_links::BrokenLinks,
    checkpoint_requests: checkpoint_requests::CheckpointRequests,
    handoffs: within_node::Handoffs,
    confirmations: confirmation::Confirmations,
    /// The earliest expiry of the leases under which this turn has served reads. None if no read has needed a lease.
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
            version: ClusterVersion::OLDEST,
        };
        let settings = LivenessSettings::DEFAULT;
        let is_new = store.is_new();
        let liveness = Liveness::new(me.peer, store.wal.incarnation(), settings, is_new, now);
        let window_bytes = store.checkpointer.follower_window_bytes();
        let mut replication = Replication {
            me,
            members: Members::new(liveness, Flow::new(me.peer, window_bytes), seed),
            mesh: mesh::Mesh::new(me.peer, Links::new(identity, LinkSettings::DEFAULT)),
            wal_check: Default::default(),
            quorum_loss: Default::default(),
            risks: Default::default(),
            reporting: Default::default(),
            broken_links: Default::default(),
            transfers: StateTransfers::new(SnapshotSettings::DEFAULT, seed.rotate_left(31)),
            comparisons: Comparisons::new(CompareSettings::DEFAULT),
            checkpoint_requests: Default::default(),
            leaving: Shutdown::default(),
            handoffs: Default::default(),
            confirmations: Default::default(),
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
        let Replication { members, mesh, wal_check, .. } = self;
        let (lease_nanos, longest_nanos) = topology.leadership.leases_nanos();
        members.liveness.set_lease(lease_nanos, longest_nanos);
        mesh.set_topology(members, topology, now);
        wal_check.list_observers(members, mesh);
    }

    /// The cluster's list of nodes, once it is known.
    #[must_use]
    pub fn topology(&self) -> Option<&Arc<Topology>> {
        self.mesh.topology.as_ref()
    }

    /// The active cluster version, which limits what may be sent and stored.
    #[must_use]
    pub fn version(&self) -> ClusterVersion {
        self.mesh.version()
    }

    /// This shard's identity in the cluster.
    #[must_use]
    pub fn me(&self) -> &ReplicationIdentity {
        &self.me
    }

    /// Creates, on this shard, one of the initial members of a new group.
    ///
    /// # Errors
    /// Returns [`Refused`] if the store rejects the group; nothing has changed then.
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

    /// Forgets a group that was dropped from this shard.
    pub fn remove(&mut self, group: GroupOrdinal) {
        self.members.remove(group);
        self.transfers.forget(group);
        self.comparisons.forget(group);
    }

    /// Stops all Paxos members on this shard, because the shard's WAL has failed. **Rule (failed write or flush).**
    /// After such a failure, the shard serves nothing until it has recovered.
    pub fn fail(&mut self, store: &mut Store, now: Nanos) {
        self.members.fail(store, now);
    }

    /// Takes the events for the shard, in order.
    pub fn take_events(&mut self, events: &mut Vec<Event>) {
        events.append(&mut self.members.events);
    }

    /// Sets whether the shard has neither served nor replicated applications' requests lately. An idle shard sends fewer
    /// heartbeats and probes.
    pub fn set_idle(&mut self, is_idle: bool) {
        self.members.liveness.set_idle(is_idle);
        self.mesh.links.set_idle(is_idle);
    }

    /// The time from the last heartbeat to the next, while the shard sends fewer of them because it is idle.
    #[inline]
    #[must_use]
    pub fn idle_pause(&self) -> Option<Range<Nanos>> {
        self.members.liveness.idle_pause()
    }

    /// Whether the connection belongs to a link to another shard, and not to a client.
    #[must_use]
    pub fn owns(&self, conn: ConnId) -> bool {
        self.mesh.links.owns(conn)
    }

    /// Handles heartbeats, timers, the store's reports, and a slice of the groups' work.
    pub fn begin_turn(&mut self, store: &mut Store, now: Nanos, fx: &mut Effects) {
        self.members.begin_turn();
        if self.mesh.links.may_judge(now) {
            let Members { liveness, partners, list, pair_effects, .. } = &mut self.members;
            liveness.tick_asking(now, |peer| partners.followers_of(peer, list), pair_effects);
            let random = self.members.draw();
            self.mesh.links.tick(now, random, fx);
            let awaits_copy = || self.transfers.receivers().next().is_some();
            self.members.check_conditions(&mut self.mesh, store, awaits_copy, now);
        } else {
            self.members.liveness.beat(now, &mut self.members.pair_effects);
            fx.run_again = true;
        }
        for event in Vec::from_iter(self.mesh.links.take_events()) {
            let peer = match event {
                LinkEvent::Up(peer) => {
                    self.mesh.greeted.push(peer);
                    self.wal_check.untold.push(peer);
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
            self.mesh.link_changed(&mut self.members, peer, now);
            self.members.liveness.end_idle_pause();
            self.members.pair_effects.push(PairEffect::Changed { peer });
        }
        self.run_mesh(store, now);
        for effect in std::mem::take(&mut self.members.pair_effects) {
            match effect {
                PairEffect::Send { to, message } => self.mesh.links.send_pair(to, &message),
                PairEffect::Changed { peer } => self.members.wake_all_on(peer),
                PairEffect::Doubted { peer } => self.members.wake_led_by(peer),
            }
        }
        self.wal_check.report_positions(&mut self.mesh, store);
        self.wal_check.end_wait_if_due(&self.mesh, store, now);
        self.members.take_done(store, now);
        let has_backlog = self.take_waiting(store, now);
        fx.run_again |= has_backlog;
        let takes_part = !self.wal_check.waits();
        if takes_part {
            self.members.take_late(store, now);
            self.members.wake_due(now);
            self.members.tick_woken(store, has_backlog, now);
            self.members.tick_touched(store, now);
        }
        let (members, links) = (&mut self.members, &mut self.mesh.links);
        fx.run_again |= self.transfers.turn(members, store, links, now);
        self.checkpoint_requests.send_for_wal(members, links, store, now);
        if self.mesh.topology.is_some() {
            self.comparisons.turn(members, store, links, now);
        }
        // Take the store's reports again, so that entries which have just been chosen are applied in this turn. An
        // entry can be chosen by a follower's acknowledgement, or by the WAL write alone in a group of one.
        self.members.take_done(store, now);
        self.handoffs.turn(&mut self.members, &self.mesh, &self.leaving, store, now);
        self.members.look_at_logs(now);
        self.members.yield_if_slow(store, now);
        self.members.withdraw_if_blocked(store, now);
        self.leaving.turn(&self.members, &mut self.mesh, now);
        self.end_rounds(now);
    }

    /// Sends this turn's proposals to the followers, and appends them to the WAL.
    pub fn propose_all(&mut self, store: &mut Store, now: Nanos) {
        if !self.wal_check.waits() {
            self.members.tick_touched(store, now);
        }
    }

    /// Passes the links' outgoing buffers to the event loop through `fx`, and sets the next wake-up time.
    pub fn end_turn(&mut self, now: Nanos, fx: &mut Effects) {
        self.mesh.link_new_partners(&mut self.members, now);
        fx.wake_at = earliest([fx.wake_at, self.begin_rounds(now)]);
        self.members.outbox.send(&mut self.mesh.links);
        self.mesh.links.flush(now, fx);
        let mesh = self.mesh.links.next_due().min(self.members.liveness.next_due());
        // A standalone node compares no replicas, so their due time stays in the past, and the shard would never sleep.
        let compare = self.comparisons.next_due().filter(|_| self.mesh.topology.is_some());
        let flow = self.members.next_look();
        let waits = self.wal_check.waits();
        let members = if waits { self.wal_check.next_due() } else { self.members.next_due() };
        let (transfers, leaving) = (self.transfers.next_due(), self.leaving.next_due());
        fx.wake_at = earliest([fx.wake_at, Some(mesh), members, transfers, compare, flow, leaving]);
        // The wake-up time is missing if no timer is set, as on a standalone node.
        let wake_at = fx.wake_at.unwrap_or(Nanos(u64::MAX));
        fx.run_again |= !self.members.events.is_empty() || (self.members.is_behind() && !waits);
        fx.run_again |= self.members.outbox.may_read();
        self.mesh.links.sleeps_until(if fx.run_again { now } else { wake_at.max(now) });
    }
}
