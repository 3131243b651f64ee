//! The shard's replica groups: the interface through which request handlers propose writes and get
//! permission to read.
//!
//! A standalone node uses the same code, with one member in each group.
//!
//! ```text
//!   write ─► propose ─► slot ──► group's queue ── applied ──► response
//!                                     └── leadership lost ──► LeadershipLost: the outcome is unknown
//!   read ──► check lease ─► read state ─► outbox ── check lease again, with a fresh clock ──► sent
//! ```
//!
//! [`tables`] maps keys to groups, and [`siblings`] to other shards of the node.
//! [`partitions`] passes writes to the [partitions](crate::partition) that are led here, and [`watch`] notifies the
//! services of their changes. [`locks`] has what waits for transactions, and [`retired`] closes deleted tables.
//! [`clock`] keeps the time of day, and [`divergence`] logs replicas that disagree.

mod clock;
mod divergence;
pub(super) mod locks;
mod partitions;
mod retired;
pub(super) mod siblings;
pub(super) mod tables;
pub(super) mod watch;

use std::cell::Cell;

use forebay_core::ids::GroupId;
use forebay_core::liveness::Peer;
use forebay_core::message::{ErrorCode, Lag};
use forebay_core::paxos::{Az, Configuration, MemberId};
use forebay_core::planted::{self, Bug};
use forebay_core::table::PartitionDescription;
use forebay_core::time::Nanos;
use forebay_core::version::ClusterVersion;
use forebay_storage::store::{GroupOrdinal, Refused, Ticket};

use crate::frame::PROTOCOL_VERSION;
use crate::machine::ConnId;
use crate::partition::{Agenda, Mark, Term};
use crate::refusal::Refusal;
use crate::replication::{MemberState, Replication, ReplicationIdentity, peer_of};
use crate::shard::ShardContext;
use crate::shard::items::read::Consistency;
use forebay_core::message::{DescribeNodeReply, ShardAddress};
use forebay_storage::store::Store;
use locks::LockWaits;
use tables::Tables;

/// How long requests wait for a split's child to elect its first leader. The member on the parent
/// leader's shard usually wins within milliseconds.
const FIRST_ELECTION_NANOS_MAX: u64 = 500 * Nanos::PER_MILLI;

/// A shard's store, its Paxos members, and the partitions that they lead.
#[derive(Debug)]
pub(super) struct Groups {
    pub(super) context: ShardContext,
    pub(super) store: Store,
    /// The Paxos members. In a cluster, this is `None` until the shard knows the topology.
    pub(super) replication: Option<Box<Replication>>,
    pub(super) tables: Tables,
    pub(super) partitions: partitions::Partitions,
    pub(super) agenda: Agenda,
    pub(super) watch: watch::Watch,
    pub(super) lock_waits: LockWaits,
    pub(super) clock: clock::Timekeeping,
    /// Each group's current term, by ordinal.
    terms: Vec<Term>,
    /// Children of splits that this shard led, each with the deadline for its first election.
    new_children: Vec<(GroupOrdinal, Nanos)>,
    /// [`Groups::began_alone`] was false in a cluster, and so stays false.
    began_clustered: Cell<bool>,
    /// The running handler has passed [`Groups::readable`], so its response rests on a lease.
    pub(super) has_checked_lease: bool,
    /// The node's clock stops while its hypervisor pauses it.
    pub(super) clock_may_stop: bool,
    /// When the running handler's request arrived, if the clock may stop.
    pub(super) request_arrived_at: Option<Nanos>,
    pub(super) stopping: bool,
    /// Time of the event being handled.
    pub(super) now: Nanos,
}

/// Lets the store write the formats of the active cluster version. The data directory must be marked with that version
/// first, so that no older binary opens it.
pub(super) fn allow_current_formats(store: &mut Store, version: ClusterVersion) {
    store.holes.allow(true);
    store.checkpointer.allow_background_freeing();
    store.pages.allow_version_4();
    if version >= ClusterVersion::V18 {
        store.pages.allow_version_5();
    }
}

impl Groups {
    pub(super) fn new(context: ShardContext, mut store: Store, now: Nanos) -> Groups {
        let replication = context.cluster.is_none().then(|| {
            store.groups.set_standalone();
            allow_current_formats(&mut store, ClusterVersion::NEWEST);
            let me = ReplicationIdentity::alone(context.node_id, context.shard);
            Box::new(Replication::new(me, &store, context.random_seed, now))
        });
        let (tables, partitions, agenda, lock_waits, terms, new_children) = Default::default();
        Groups {
            watch: watch::Watch::new(context.random_seed ^ now.0),
            context,
            store,
            replication,
            tables,
            partitions,
            agenda,
            lock_waits,
            clock: clock::Timekeeping::default(),
            terms,
            new_children,
            began_clustered: Cell::new(false),
            has_checked_lease: false,
            clock_may_stop: false,
            request_arrived_at: None,
            stopping: false,
            now,
        }
    }

    /// Whether this node is configured for a cluster.
    #[inline]
    pub(super) fn is_clustered(&self) -> bool {
        self.context.cluster.is_some()
    }

    /// The replication state, if the shard is in a cluster and knows the topology.
    pub(super) fn cluster(&self) -> Option<&Replication> {
        self.replication.as_deref().filter(|known| known.topology().is_some())
    }

    /// The mutable form of [`Groups::cluster`].
    pub(super) fn cluster_mut(&mut self) -> Option<&mut Replication> {
        self.replication.as_deref_mut().filter(|known| known.topology().is_some())
    }

    /// Whether all members here lead.
    pub(super) fn leads_all(&self) -> bool {
        self.replication.as_deref().is_some_and(Replication::leads_all)
    }

    /// Finds a group whose member on this shard is running. When a snapshot passes a split, the
    /// child is in the store from the start of the checkpoint, but its member runs only once that
    /// checkpoint is durable.
    pub(super) fn running(&self, group: GroupId) -> Option<GroupOrdinal> {
        self.store.groups.ordinal(group).filter(|group| self.members_with(*group).is_some())
    }

    /// Whether any member was created while the node was standalone.
    pub(super) fn began_alone(&self) -> bool {
        let me = ReplicationIdentity::alone(self.context.node_id, self.context.shard);
        let mut members = self.store.groups.members();
        let has_any = !self.began_clustered.get()
            && members.any(|(group, id, _)| me.sole_member(self.store.groups.id(group)).0 == id);
        self.began_clustered.set(!has_any && self.cluster().is_some());
        has_any
    }

    /// This shard's peer id.
    pub(super) fn me(&self) -> Peer {
        match &self.replication {
            Some(replication) => replication.me().peer,
            None => peer_of(0, self.context.shard),
        }
    }

    /// The current term, or the next one if this member is not the leader.
    #[inline]
    pub(super) fn term(&self, group: GroupOrdinal) -> Term {
        self.terms.get(group.0 as usize).copied().unwrap_or_default()
    }

    /// Ends the current term, so that its marks are never reached.
    pub(super) fn end_term(&mut self, group: GroupOrdinal) {
        self.partitions.remove(group, &mut self.agenda);
        self.agenda.report_status(group);
        self.agenda.feed_news.note_loss(self.now);
        let index = group.0 as usize;
        if self.terms.len() <= index {
            self.terms.resize(index + 1, Term::default());
        }
        self.terms[index].0 = self.terms[index].0.wrapping_add(1);
    }

    /// The error that a failed shard returns for a request that it has not started.
    pub(super) fn not_started(&self) -> Refusal {
        Refusal::not_started(self.is_clustered())
    }

    /// Whether this member is about to become the leader, so that requests can wait for it.
    pub(super) fn takes_over(&self, group: GroupOrdinal) -> bool {
        self.members_with(group).is_some_and(|members| members.takes_over(group, self.now))
    }

    /// The mark of the group's last proposal. It covers everything that a read of in-flight state
    /// can have seen.
    pub(super) fn last_mark(&self, group: GroupOrdinal) -> Mark {
        match &self.replication {
            Some(replication) => Mark::Slot(group, replication.last_slot(group), self.term(group)),
            None => Mark::Ticket(self.store.wal.last_ticket()),
        }
    }

    /// Whether the mark has not been reached yet.
    pub(super) fn is_ahead(&self, mark: Mark) -> bool {
        match mark {
            Mark::Ticket(ticket) => ticket > self.store.wal.durable_ticket(),
            Mark::Slot(group, slot, _) => slot > self.store.groups.applied_slot(group),
        }
    }

    /// Whether the mark was reached within the term that proposed it.
    pub(super) fn is_settled(&self, mark: Mark) -> bool {
        let is_of_this_lead = match mark {
            Mark::Ticket(_) => true,
            Mark::Slot(group, _, term) => self.term(group) == term,
        };
        is_of_this_lead && !self.is_ahead(mark)
    }

    /// Checks that this member may serve strongly consistent reads in this turn: it leads, and
    /// holds the lease.
    #[inline(always)]
    pub(super) fn readable(&mut self, group: GroupOrdinal) -> Result<(), Refusal> {
        let replication = self.replication.as_deref_mut();
        match replication.map(|replication| replication.may_read(group, self.now)) {
            Some(Ok(())) => {
                self.confirm([group])?;
                self.has_checked_lease = self.is_clustered();
                self.check_retirement_is_known(group)
            }
            _ => Err(self.not_readable(group)),
        }
    }

    /// Resets what the last handler has left, before the handler of a request that arrived then.
    #[inline(always)]
    pub(super) fn begin_handler(&mut self, arrived_at: Nanos) {
        (self.has_checked_lease, self.agenda.bottleneck) = (false, None);
        if self.clock_may_stop && !planted::has(Bug::TrustStoppedClock) {
            self.request_arrived_at = Some(arrived_at);
        }
    }

    /// **Rule (stopped clock).** Makes the request wait until heartbeats have confirmed the leases of these groups. A
    /// handler that would pass over an error of [`Groups::readable`] calls this first.
    #[inline(always)]
    pub(super) fn confirm(
        &mut self,
        groups: impl IntoIterator<Item = GroupOrdinal>,
    ) -> Result<(), Refusal> {
        let Some(arrived_at) = self.request_arrived_at else { return Ok(()) };
        let Some(replication) = self.replication.as_deref_mut() else { return Ok(()) };
        let waiting =
            groups.into_iter().filter(|it| replication.needs_round(*it, arrived_at, self.now));
        // `max` visits all groups, so that their rounds run at once.
        waiting.max().map_or(Ok(()), |group| Err(Refusal::unconfirmed(group)))
    }

    #[cold]
    fn not_readable(&self, group: GroupOrdinal) -> Refusal {
        match self.expects_leader(group) {
            true => Refusal::at_fence(group),
            false => Refusal { is_temporary: self.takes_over(group), ..self.not_leader(group) },
        }
    }

    /// Like [`Groups::readable`], and also checks that `key` is not behind a split's fence.
    #[inline(always)]
    pub(super) fn readable_key(&mut self, group: GroupOrdinal, key: &[u8]) -> Result<(), Refusal> {
        self.readable(group)?;
        if self.replica(group).is_fenced(key) { Err(Refusal::at_fence(group)) } else { Ok(()) }
    }

    /// Whether a read needs the leader. On a standalone node, every read does.
    pub(super) fn is_strong(&self, consistency: Consistency) -> bool {
        consistency == Consistency::Strong || !self.is_clustered()
    }

    /// Like [`Groups::readable_as`], and also checks the fence for strongly consistent reads.
    #[inline]
    pub(super) fn readable_key_as(
        &mut self,
        group: GroupOrdinal,
        key: &[u8],
        consistency: Consistency,
    ) -> Result<Lag, Refusal> {
        let lag = self.readable_as(group, consistency)?;
        match self.is_strong(consistency) && self.replica(group).is_fenced(key) {
            true => Err(Refusal::at_fence(group)),
            false => Ok(lag),
        }
    }

    /// Checks that this member may serve a read with this consistency in this turn. Returns how
    /// stale its state may be.
    #[inline]
    pub(super) fn readable_as(
        &mut self,
        group: GroupOrdinal,
        consistency: Consistency,
    ) -> Result<Lag, Refusal> {
        let millis = match consistency {
            Consistency::Within { millis } if self.is_clustered() => millis,
            // On a standalone node, every read is strongly consistent.
            _ => return self.readable(group).map(|()| Lag::NONE),
        };
        let now = self.now;
        let lag = self.replication.as_deref_mut().and_then(|members| members.lag(group, now));
        let lag = lag.ok_or_else(|| self.not_leader(group))?;
        if millis > 0 && lag.age_millis > u64::from(millis) {
            let words = match lag.age_millis {
                Lag::UNKNOWN_AGE => format!(
                    "this replica has had no contact with a leader yet; the request allows at \
                     most {millis} ms of staleness"
                ),
                age => format!(
                    "this replica was up to date {age} ms ago; the request allows at most \
                     {millis} ms of staleness"
                ),
            };
            return Err(Refusal::new(ErrorCode::TooStale, words));
        }
        // The leader's freshness rests on its lease.
        if millis > 0 && lag == Lag::NONE {
            self.confirm([group])?;
        }
        // A reader with a limit tries another replica, instead of waiting for a page that never arrives.
        if millis > 0 && lag != Lag::NONE && self.cluster().is_some_and(Replication::disk_hangs) {
            return Err(Refusal::constant(ErrorCode::TooStale, "this replica's disk hangs"));
        }
        Ok(lag)
    }

    /// The `NotLeader` error for the group, with the leader's address if it is known.
    pub(super) fn not_leader(&self, group: GroupOrdinal) -> Refusal {
        let replication = self.members_with(group);
        if replication.is_some_and(|it| it.member(group).1 == MemberState::Removed)
            && let Some(redirect) = self.tables.redirect_to_successor(group)
        {
            return redirect;
        }
        let leader = replication.and_then(|replication| {
            let leader = replication.leader(group, self.now);
            let peer = leader.filter(|peer| *peer != replication.me().peer)?;
            replication.topology()?.native(peer)
        });
        let has_lost_quorum =
            |replication: &Replication| replication.has_lost_quorum(group, self.now);
        match leader.is_none() && replication.is_some_and(has_lost_quorum) {
            true => Refusal::quorum_lost(),
            false => Refusal::not_leader(leader),
        }
    }

    /// Whether a connection is a peer link, not a client's.
    pub(super) fn is_link(&self, conn: ConnId) -> bool {
        self.replication.as_deref().is_some_and(|replication| replication.owns(conn))
    }

    /// Stops all members on this shard after a WAL failure.
    pub(super) fn fail_replicas(&mut self, now: Nanos) {
        if let Some(replication) = self.replication.as_deref_mut() {
            replication.fail(&mut self.store, now);
        }
    }

    /// Sends this turn's proposals to the followers. Must run before the WAL batch starts.
    pub(super) fn propose_all(&mut self, now: Nanos) {
        if let Some(replication) = self.replication.as_deref_mut() {
            replication.propose_all(&mut self.store, now);
        }
    }

    /// Creates this shard's member of a partition's group, if it founds one. No incarnation before
    /// `first_incarnation` was asked to.
    pub(super) fn create_founder(
        &mut self,
        partition: &PartitionDescription,
        payload: &[u8],
        first_incarnation: u64,
    ) -> Option<Result<(GroupOrdinal, Ticket), Refused>> {
        if self.store.is_driveless {
            return None;
        }
        if self.store.repair.logs_lost() > 0 && first_incarnation != self.store.wal.incarnation() {
            // The lost part of the WAL may already have created this member, and a member id must
            // never be reused (**Rule (identity)**). The other founders will replace this member.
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
        let replication = self.replication.as_deref_mut().expect("replication is running");
        let (id, configuration) = replication.me().sole_member(group);
        replication.create(&mut self.store, group, id, configuration, payload)
    }

    /// Records that a partition led here has split. The child `group` is about to elect its first
    /// leader.
    pub(super) fn expect_leader(&mut self, group: GroupOrdinal) {
        self.new_children.push((group, self.now + FIRST_ELECTION_NANOS_MAX));
    }

    /// Whether a split's child is still waiting for its first leader, which is most likely this
    /// member.
    #[inline]
    pub(super) fn expects_leader(&self, group: GroupOrdinal) -> bool {
        !self.new_children.is_empty() && self.awaits_leader(group)
    }

    fn awaits_leader(&self, group: GroupOrdinal) -> bool {
        let is_awaited = |(new_children, until): &(GroupOrdinal, Nanos)| {
            *new_children == group && self.now < *until
        };
        let Some(replication) = self.members_with(group) else { return false };
        let leads_elsewhere = || {
            let leader = replication.leader(group, self.now);
            leader.is_some_and(|leader| leader != replication.me().peer)
        };
        self.new_children.iter().any(is_awaited) && !replication.leads(group) && !leads_elsewhere()
    }

    /// Stops waiting for first elections that are overdue. Returns the next deadline.
    pub(super) fn expire_first_elections(&mut self) -> Option<Nanos> {
        let now = self.now;
        self.new_children.retain(|(_, until)| now < *until);
        self.new_children.iter().map(|(_, until)| *until).min()
    }

    /// Whether the member here leads its group.
    #[inline]
    pub(super) fn leads(&self, group: GroupOrdinal) -> bool {
        self.members_with(group).is_some_and(|members| members.leads(group))
    }

    /// The replication state, if the group still has a member on this shard.
    fn members_with(&self, group: GroupOrdinal) -> Option<&Replication> {
        self.replication.as_deref().filter(|members| members.has_member(group))
    }

    /// Begins a clean stop.
    pub(super) fn close(&mut self) {
        self.stopping = true;
        self.store.close();
    }

    /// The response to `DescribeNode`.
    pub(super) fn description(&self) -> DescribeNodeReply {
        // Numbers that this node lacks get the ports of other shards, which redirect.
        let topology = self.cluster().and_then(Replication::topology);
        let count = topology.map_or(0, |it| it.published_shards()).max(self.context.ports.len());
        let shards = self.context.ports.iter().cycle().take(count).enumerate();
        DescribeNodeReply {
            node_id: self.context.node_id,
            shards: shards
                .map(|(shard, port)| ShardAddress { shard: shard as u16, port: *port })
                .collect(),
            protocol_version: PROTOCOL_VERSION,
        }
    }
}

pub(super) fn create(
    replication: &mut Replication,
    store: &mut Store,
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
