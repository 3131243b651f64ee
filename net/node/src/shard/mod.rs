//! A shard: the state machine of one event loop, with its own connections, partitions and storage.
//!
//! ```text
//!   frame ─► request ─► admission ─► items ─► groups ─► partition ─► Paxos, WAL, overlay, B-tree
//!                                     ▲  │ needs a page, space, a split to end, or a quorum
//!                           run again │  ▼
//!   response ◄─────────────────── request::waiting
//! ```
//!
//! | module | state | job |
//! |---|---|---|
//! | `request` | `Requests` | connections, dispatch, waiting requests, responses |
//! | `admission` | `Metering` | capacity units, throttling, hot partitions |
//! | `scheduler` | `Controller` | orders the waiting requests; refuses writes under overload |
//! | `items` | `Items` | handlers for reads and writes |
//! | `groups` | `Groups` | the store, the Paxos members and their leases; finds the partition of a key |
//! | `control` | `Control` | the control plane: tables, nodes, replica replacement, splits, routes, admin commands |
//! | `observe` | `Observer` | metrics and status |
//! | `turn` | | the steps of one iteration of the event loop |
//! | `commands`, `message` | | calls from the node and the simulator; messages from the node's other shards |
//!
//! [`Shard`] owns the objects in the table's `state` column. When it calls one of them, it passes the others that the
//! call needs as arguments.
//!
//! The shard makes no system calls and never blocks, so either io_uring or the simulator can drive it through
//! [`Machine`]. Once its buffers have grown, a shard allocates nothing for a Put or a Get. Functions on the path of
//! those two requests are `#[inline(always)]` if they return a `Refusal` or take a `Request`. Both types are large, and
//! without inlining, copying them through memory was measured to cost several percent.

mod admission;
mod commands;
mod control;
mod groups;
mod items;
mod message;
mod observe;
mod request;
mod scheduler;
mod turn;

use core::net::SocketAddr;
use std::sync::Arc;

use forebay_core::ids::{GroupId, ShardId};
use forebay_core::time::Nanos;
use forebay_storage::block::DiskDone;
use forebay_storage::store::{PageId, Store};

pub use crate::cluster::CapacityNotice;
pub use crate::metrics::METRIC_NAMES;
pub use groups::siblings::Siblings;
pub use message::{Mail, ShardMessage};
pub(crate) use scheduler::controller::TARGET_MILLIS as WRITE_QUEUE_MILLIS;

use crate::machine::{CloseReason, ConnId, Effects, Machine, SendBuf};
use crate::metrics::ShardMetrics;
use crate::replication::Event;
use control::Control;
use groups::Groups;
use items::Items;
use observe::Observer;
use request::Requests;
use request::caller::Caller;

pub use crate::machine::PEER_LISTENER;

/// The facts about its node that a shard starts with.
#[derive(Clone, Debug)]
pub struct ShardContext {
    /// The shard's number on its node.
    pub shard: ShardId,
    /// Random id of the node.
    pub node_id: [u8; 16],
    /// The port of each shard of the node, by shard number.
    pub ports: Vec<u16>,
    /// Seed of the shard's random numbers (table ids, hash seeds).
    pub random_seed: u64,
    /// The wall-clock time at which the shard's monotonic clock read zero, in milliseconds since 1970.
    /// [`Shard::set_wall_clock`] can correct it later.
    pub unix_millis_at_zero: u64,
    /// The shard's metrics.
    pub metrics: Arc<ShardMetrics>,
    /// The cluster settings. `None` on a standalone node.
    pub cluster: Option<ClusterContext>,
}

/// The cluster settings that a shard starts with. The topology and the shard's own peer id arrive
/// later, in [`ShardMessage::Topology`]. Until then, the shard responds to requests with
/// `NotLeader`.
#[derive(Clone, Debug)]
pub struct ClusterContext {
    /// The node's availability zone.
    pub az: u16,
    /// Where each shard of the node listens for peers, by shard number.
    pub peer: Vec<SocketAddr>,
    /// The shard's clock. A leader checks its lease when it serves a read, and uses this clock to check the lease again
    /// just before it sends the response.
    pub clock: Clock,
    /// The cluster id recorded in the data directory, if any.
    pub belongs_to: Option<[u8; 16]>,
}

/// A clock that gives a fresh reading in the middle of a turn. The rest of the shard uses the time that the event loop
/// has passed in.
#[derive(Clone)]
pub struct Clock(pub Arc<dyn Fn() -> Nanos + Send + Sync>);

impl std::fmt::Debug for Clock {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Clock")
    }
}

/// An error at startup: the recovered data has valid checksums, but the shard cannot decode it. Either another release
/// wrote the data, or the running release has a bug. The shard stops without serving or changing anything. The operator
/// should run the release that wrote the data, or restore the data directory from a backup.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Unreadable {
    /// A group's table description is invalid, or does not list the group.
    #[error(
        "the table description of group {group} cannot be read, although its checksum is valid: \
         a different or faulty release wrote it; run that release, or restore the data directory \
         from a backup"
    )]
    Group {
        /// The group's id.
        group: GroupId,
    },
    /// An item in the system group is not a valid table record.
    #[error(
        "item {number} of the system group cannot be read as a table, although its checksum is \
         valid: a different or faulty release wrote it; run that release, or restore the data \
         directory from a backup"
    )]
    Table {
        /// The item's position in key order, from 1.
        number: usize,
    },
}

/// One core's part of a node, driven as a [`Machine`].
#[derive(Debug)]
pub struct Shard {
    requests: Requests,
    items: Items,
    groups: Groups,
    control: Control,
    observer: Observer,
    /// The events that the Paxos members have reported in this turn.
    events: Vec<Event>,
    /// The B-tree pages whose disk reads have ended since the last turn.
    arrived: Vec<PageId>,
    /// The time until which a stopping shard tries to transfer the leadership of its groups to other members.
    hand_over_until: Option<Nanos>,
    /// The time at which a stopping shard stops even if clients have not read their last responses.
    stop_deadline: Option<Nanos>,
}

impl Shard {
    /// Creates a shard over a recovered store. If the store has data that this release cannot decode,
    /// [`Shard::unreadable`] says so.
    #[must_use]
    pub fn new(context: ShardContext, store: Store, now: Nanos) -> Shard {
        let requests = Requests::new(Arc::clone(&context.metrics), now);
        let mut control = Control::new(context.random_seed);
        let mut groups = Groups::new(context, store, now);
        control.adopt_groups(&mut groups);
        Shard {
            requests,
            items: Items::new(now),
            groups,
            control,
            observer: Observer::default(),
            events: Vec::new(),
            arrived: Vec::new(),
            hand_over_until: None,
            stop_deadline: None,
        }
    }

    /// The estimated [work](forebay_core::expression::work) of all requests so far. Simulations convert it to time.
    #[must_use]
    pub fn work_steps(&self) -> u64 {
        self.items.budget.total_steps
    }

    /// Begins a clean stop. The shard rejects new requests. It asks its event loop to stop once all accepted requests
    /// have responses, and a final checkpoint is durable.
    pub fn stop(&mut self) {
        self.groups.close();
    }
}

/// The identity in the certificate of a connection's other end.
#[derive(Clone, Copy, Debug)]
pub struct Shown<'a> {
    /// The name in the certificate.
    pub name: &'a str,
    /// Whether the certificate's holder may send admin commands.
    pub operates: bool,
    /// Whether the other end is a node, or another server with a node's certificate.
    pub is_node: bool,
    /// Whether the other end is another region of a global table, which may only replicate. `name` is then the region's
    /// name.
    pub is_region: bool,
    /// Whether the certificate has no rights until an operator grants some.
    pub needs_grant: bool,
    /// The other end's address.
    pub source: Option<SocketAddr>,
}

impl Machine for Shard {
    fn connected(&mut self, conn: ConnId, listener: usize, token: Option<u64>, now: Nanos) {
        self.connected_as(conn, listener, token, None, now);
    }

    fn connect_failed(&mut self, token: u64, _errno: i32, now: Nanos) {
        let replication = self.groups.replication.as_deref_mut();
        replication.expect("only links open connections").mesh.links.connect_failed(token, now);
    }

    fn received(&mut self, conn: ConnId, bytes: &[u8], now: Nanos, _fx: &mut Effects) {
        self.groups.now = now;
        self.requests.set_time(now);
        if self.groups.is_link(conn) {
            let replication = self.groups.replication.as_deref_mut().expect("it has links");
            return replication.received(&mut self.groups.store, conn, bytes, now);
        }
        self.groups.context.metrics.received_bytes.add(bytes.len() as u64);
        self.receive_requests(conn, bytes, now);
    }

    fn sent(&mut self, conn: ConnId, buf: SendBuf, _now: Nanos) {
        if self.groups.is_link(conn) {
            let replication = self.groups.replication.as_deref_mut().expect("it has links");
            return replication.mesh.links.sent(conn, buf);
        }
        self.groups.context.metrics.sent_bytes.add(buf.len() as u64);
        self.requests.connections.sent(conn, buf);
    }

    fn closed(&mut self, conn: ConnId, reason: CloseReason, now: Nanos) {
        if self.groups.is_link(conn) {
            let replication = self.groups.replication.as_deref_mut().expect("it has links");
            return replication.mesh.links.closed(conn, reason, now);
        }
        self.requests.forget_connection(conn);
    }

    fn disk_done(&mut self, done: DiskDone, now: Nanos) {
        self.observer.wal.completed(done.op, now, &self.groups.context.metrics.timings);
        self.groups.store.disk_done(done, now);
    }

    fn turn(&mut self, now: Nanos, fx: &mut Effects) {
        self.run_turn(now, fx);
    }
}

impl Shard {
    /// Like [`Machine::connected`], with the other end's identity if it presented a certificate.
    pub fn connected_as(
        &mut self,
        conn: ConnId,
        listener: usize,
        token: Option<u64>,
        shown: Option<Shown<'_>>,
        now: Nanos,
    ) {
        let is_peer = token.is_some() || listener == PEER_LISTENER;
        if let Some(replication) = self.groups.replication.as_deref_mut().filter(|_| is_peer) {
            let name = shown.map(|shown| shown.name);
            return replication.mesh.connected(conn, token, name, now);
        }
        self.requests.connections.opened(conn);
        if let Some(shown) = shown {
            self.requests.connections.limit_to(conn, shown);
            self.requests.set_time(now);
            self.requests.apply_policy(conn);
        }
        if is_peer {
            // Close the peer's connection. The shard has not received the cluster's topology yet, so it has no
            // replication state to which it could pass the connection.
            return self.requests.connections.end(conn);
        }
        self.groups.context.metrics.connections_accepted.add(1);
        if self.stop_deadline.is_some() {
            self.requests.connections.end(conn);
        }
    }
}
