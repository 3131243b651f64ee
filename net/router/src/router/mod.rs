//! The router: a stateless proxy that gives clients one address for a whole cluster.
//!
//! ```text
//!   client ──frames──► thread ──same payload, own correlation──► shard that leads the key's partition
//!                        │
//!                        └─ every request, known route or not ─► one lookup per key to two MemDS servers
//! ```
//!
//! Clients of any version see a single node, whose shards are the router's threads (`describe`).
//! [`forebay_core::routing`] decides how a failed request is retried: a write that may have reached a shard is
//! sent again only if it has an id (`retry`).
//!
//! | file | contents |
//! |---|---|
//! | `resolve` | the first half of a request: from a client's frame to a route |
//! | `forward` | the second half: from the route to the response |
//! | `retry` | the ids and retries of the DynamoDB API's writes |
//! | `staleness` | the limit on the age of its eventually consistent reads |
//! | `keys` | extracts the key that selects a request's partition |
//! | `routes` | the cache of tables and routes |
//! | `lookups` | batched lookups on MemDS servers |
//! | `discovery` | the current list of MemDS servers |
//! | `batch` | batches that span several partitions |
//! | `upstreams` | connections to shards and MemDS servers |
//! | `identity` | the check that they belong to the router's cluster |
//! | `unreachable` | reports of the shards that it cannot connect to |
//! | `paths` | probes for a network that loses large packets |
//! | `drain` | leaving a load balancer before a stop |
//! | `senders` | clients' identities, for rights and the audit log |
//! | `contact` | refusing applications while the router is cut off |
//! | `limit` | the limit on client connections |
//! | `throttles` | token buckets for the tables and partitions that shards throttle |
//! | `requests` | the table of requests in flight |
//! | `describe` | table descriptions for clients |
//! | `api`, `http`, `names` | the DynamoDB API: its port; connections, access keys and calls; tables by name |
//! | `server`, `status` | configuration and startup; health, status and metrics |
//!
//! Requests in flight, their bytes, unsent replies and cached routes are all bounded. A request that does not fit
//! is rejected with `Overloaded` and a retry delay.

mod api;
mod batch;
mod contact;
mod describe;
mod discovery;
mod drain;
mod forward;
mod http;
mod identity;
mod keys;
mod limit;
mod lookahead;
mod lookups;
mod metrics;
mod names;
mod paths;
mod refusal;
mod requests;
mod resolve;
mod retry;
mod routes;
mod senders;
mod server;
mod staleness;
mod status;
#[cfg(test)]
mod tests;
mod throttles;
mod unreachable;
mod unrouted;
mod upstreams;

use std::cmp::Reverse;
use std::collections::BinaryHeap;
use std::net::SocketAddr;
use std::sync::Arc;

use forebay_core::message::{DescribeNodeReply, Envelope, ShardAddress};
use forebay_core::random;
use forebay_core::time::Nanos;
use forebay_wire::availability::OTHER_TABLES;

use crate::audit::Sender;
use crate::clients::{self, Clients};
use crate::frame::{Frame, PROTOCOL_VERSION, SIGN_OF_LIFE};
use crate::machine::{CloseReason, ConnId, Effects, Machine, SendBuf};
use crate::metrics::TableCounter;
use crate::ring::RingCounters;
pub use crate::role::DynamoDbEndpoint;
use crate::role::{RoleMachine, Watch};
pub use api::DynamoDbConfig;
use http::Http;
use http::access::Access;
pub use http::dev::DevHooks;
use lookups::{Asked, Lookups, What};
pub use metrics::RouterMetrics;
use names::Names;
use paths::Paths;
use requests::Requests;
use routes::Routes;
pub use server::{RouterConfig, RouterServer};
pub use staleness::STALENESS_MAX_MILLIS;
pub use status::RouterRole;
use upstreams::{At, Ended, Upstreams};

/// How often deadlines and connection timeouts are checked while requests are in flight.
const LOOK_NANOS: u64 = 50 * Nanos::PER_MILLI;
/// How often the router checks whether its MemDS servers are complete.
const COMPLETE_NANOS: u64 = Nanos::PER_SECOND;
/// The same interval, until the first server is complete.
const COMPLETE_NANOS_FIRST: u64 = 20 * Nanos::PER_MILLI;
/// No table has this id.
const NO_TABLE: u64 = u64::MAX;

/// In `dev`, router and shards share a process: silence means that the machine stalls, not that a shard is gone.
/// Giving up after half a second would make the outcomes of writes unknown.
const DEV_EXTRA_SILENCE_NANOS: u64 = 8 * Nanos::PER_SECOND;

/// The configuration of one router thread.
#[derive(Clone, Debug)]
pub struct RouterContext {
    /// Random id of the router, the same for all its threads.
    pub node_id: [u8; 16],
    /// Where each thread listens.
    pub ports: Vec<u16>,
    /// The MemDS servers.
    pub memds: Vec<SocketAddr>,
    /// The router's availability zone. Eventually consistent reads prefer a replica in it.
    pub zone: Option<u16>,
    /// For benchmarks: the route cache is cleared at this interval. 0 disables the cache.
    pub forget_nanos: Option<u64>,
    /// For a benchmark's control run: look up only routes that are not cached. Never set in production.
    pub asks_on_miss_only: bool,
    /// The seed for jitter.
    pub random_seed: u64,
    /// The thread's metrics.
    pub metrics: Arc<RouterMetrics>,
}

/// One thread of a router.
#[derive(Debug)]
pub struct Router {
    context: RouterContext,
    clients: Clients,
    limit: limit::ConnectionLimit,
    ring: Arc<RingCounters>,
    http: Http,
    names: Names,
    senders: senders::Senders,
    contact: contact::Contact,
    upstreams: Upstreams,
    watch: Watch,
    routes: Routes,
    lookups: Lookups,
    /// Replaces `context.memds` whenever it changes.
    memds_list: Arc<crate::role::AddressList>,
    memds_list_version: u64,
    requests: Requests,
    throttles: throttles::Throttles,
    by_table: TableCounter,
    /// Requests that wait for a retry: time, slot, ticket.
    pauses: BinaryHeap<Reverse<(Nanos, u32, u32)>>,
    now: Nanos,
    look_at: Nanos,
    complete_at: Nanos,
    /// Whether each MemDS server reports itself complete, by upstream index.
    complete: Vec<bool>,
    random: u64,
    /// A round-robin counter for reads that any replica may serve.
    turn: usize,
    /// See [`Router::limit_staleness`].
    staleness_max_millis: Option<u32>,
    stop_by: Option<Nanos>,
    ended: Vec<Ended>,
    late: Vec<(u32, u32)>,
    unrouted: unrouted::Unrouted,
    unreachable: unreachable::Reports,
    paths: Paths,
    /// The router was idle at the last timeout check, and nothing has happened since.
    is_calm: bool,
}

impl Router {
    /// Creates a thread's state machine, with an empty cache.
    #[must_use]
    pub fn new(context: RouterContext) -> Router {
        let mut upstreams = Upstreams::default();
        let servers: Vec<At> = context.memds.iter().map(|at| upstreams.server(*at)).collect();
        Router {
            clients: Clients::default(),
            limit: limit::ConnectionLimit::default(),
            ring: Arc::default(),
            http: Http::default(),
            names: Names::default(),
            senders: senders::Senders::default(),
            contact: contact::Contact::default(),
            routes: Routes::new(context.zone, context.forget_nanos),
            complete: vec![false; servers.len()],
            lookups: Lookups::new(servers, context.random_seed),
            memds_list: Arc::default(),
            memds_list_version: 0,
            upstreams,
            watch: Watch::default(),
            requests: Requests::default(),
            throttles: throttles::Throttles::default(),
            pauses: BinaryHeap::new(),
            now: Nanos(0),
            look_at: Nanos(0),
            complete_at: Nanos(0),
            by_table: TableCounter::default(),
            random: context.random_seed,
            turn: 0,
            staleness_max_millis: None,
            stop_by: None,
            ended: Vec::new(),
            late: Vec::new(),
            unrouted: unrouted::Unrouted::default(),
            unreachable: unreachable::Reports::default(),
            paths: Paths::default(),
            is_calm: false,
            context,
        }
    }

    /// Configures the DynamoDB API, which is served on the thread's second listener.
    pub fn serve_dynamodb(&mut self, config: &DynamoDbConfig) {
        self.http.options = forebay_dynamodb::Options {
            accepts_encryption: config.is_dev,
            compares_reports: config.is_dev,
            starts_archive: config.starts_archive,
            separates_tables: config.separates_tables,
            is_like_local: config.is_like_local,
            enforce_capacity: config.enforce_capacity,
            consistent_indexes: config.is_dev,
            policy: config.policy,
        };
        self.http.is_https = config.https.is_some();
        self.http.faults = config.is_dev.then(Default::default);
        self.http.allowed_origins.clone_from(&config.allowed_origins);
        self.http.unix_micros = Some(api::unix_micros);
        self.staleness_max_millis = config.staleness_max_millis;
        match config.is_dev {
            true => self.upstreams.extra_silence_nanos = DEV_EXTRA_SILENCE_NANOS,
            false => self.http.access = Some(Access::new(api::unix_seconds)),
        }
    }

    /// Begins a graceful shutdown: finishes the requests in flight, and then stops.
    pub fn stop(&mut self) {
        let by = self.now + self.http.drain.grace_nanos();
        self.stop_by.get_or_insert(by);
    }

    fn random(&mut self) -> u64 {
        random::next(&mut self.random)
    }

    /// Describes the router to clients as if it were a node.
    fn description(&self) -> DescribeNodeReply {
        let threads = self.context.ports.iter().zip(0..);
        DescribeNodeReply {
            node_id: self.context.node_id,
            shards: threads.map(|(port, shard)| ShardAddress { shard, port: *port }).collect(),
            protocol_version: PROTOCOL_VERSION,
        }
    }

    /// Handles a client's bytes, until the client is paused.
    fn receive_from_client(&mut self, conn: ConnId, bytes: &[u8]) {
        let handle = |router: &mut Router, frame: &Frame<'_>, envelope: &Envelope<'_>| {
            router.request(conn, frame, envelope)
        };
        if let Some(code) =
            clients::receive(self, |router| &mut router.clients, conn, bytes, handle)
        {
            self.context.metrics.refused(code);
        }
    }

    /// Handles bytes from a shard or a MemDS server.
    fn receive_from_upstream(&mut self, at: At, conn: ConnId, bytes: &[u8]) {
        let mut inbox = self.upstreams.take_inbox(at, self.now);
        let is_server = self.upstreams.is_server(at);
        let (mut is_sound, mut is_admitted, mut has_stopped) = (true, true, false);
        let received = inbox.receive_arrivals(bytes, true, |arrival| {
            let Some((frame, envelope)) = &mut arrival.open() else {
                is_sound = false;
                return false;
            };
            if frame.correlation == SIGN_OF_LIFE {
                is_admitted = self.upstream_identified(at, frame, envelope);
                return is_admitted;
            }
            match is_server {
                true => is_sound = self.server_frame(at, frame),
                false if forward::is_stop_notice(frame) => has_stopped = true,
                false => self.shard_frame(at, frame, envelope),
            }
            is_sound
        });
        self.upstreams.restore_inbox(conn, inbox);
        if received.is_err() || !is_sound || !is_admitted || has_stopped {
            self.context.metrics.records_refused.add(u64::from(is_server && is_admitted));
            let random = self.random();
            let ended = self.upstreams.drop_connection(at, self.now, random);
            self.ended(if has_stopped { Ended { flushed: 0, ..ended } } else { ended });
        }
    }

    /// Handles the loss of a connection to a shard or a MemDS server.
    fn ended(&mut self, ended: Ended) {
        self.context.metrics.connections_lost.add(1);
        if self.upstreams.is_server(ended.at) {
            self.complete[ended.at as usize] = false;
            self.keys_signalled();
            for asked in self.lookups.lost(ended.at) {
                self.context.metrics.lookups_lost.add(1);
                self.unanswered(&asked);
            }
            return;
        }
        for (slot, ticket, number) in self.requests.sent_to(ended.at) {
            if self.requests.get(slot, ticket).is_some() {
                self.connection_ended(slot, &ended, number <= ended.flushed);
            }
        }
    }

    /// The periodic check of connection timeouts and request deadlines.
    fn look(&mut self) {
        self.follow_memds_list();
        let now = self.now;
        let random = self.random();
        let mut ended = std::mem::take(&mut self.ended);
        self.upstreams.listen(now, random, &mut ended);
        ended.drain(..).for_each(|ended| self.ended(ended));
        self.ended = ended;
        let mut late = std::mem::take(&mut self.late);
        self.requests.late(now, &mut late);
        for (slot, ticket) in late.drain(..) {
            if self.requests.get(slot, ticket).is_some() {
                self.late(slot);
            }
        }
        self.late = late;
        self.throttles.tick(now);
        self.find_crowding_table();
        self.poll_policy();
        self.follow_contact();
        self.report_denials();
        self.report_unreachable();
        self.is_calm = self.requests.count() == 0 && !self.upstreams.is_busy();
        self.report_refused();
        self.observe();
    }

    /// Returns when the probes need another turn.
    fn probe_paths(&mut self, fx: &mut Effects) -> Option<Nanos> {
        if !self.paths.probes {
            return None;
        }
        let is_checked = self.http.drain.is_checked(self.now) && self.stop_by.is_none();
        self.paths.run(is_checked, self.now, self.context.random_seed, fx)
    }

    fn observe(&self) {
        let metrics = &self.context.metrics;
        metrics.memds_wanted.set(self.lookups.quorum().into());
        metrics.turn_recent_max_microseconds.set(self.ring.recent_turn_micros_max());
        metrics.nodes_losing_large_packets.set(self.paths.losing() as u64);
        metrics.routes.set(self.routes.count() as u64);
        metrics.connections_open.set(self.clients.open_count() as u64);
        metrics.connections_paused.set(self.clients.paused_count() as u64);
        metrics.connections_outward.set(self.upstreams.open_count() as u64);
        metrics.requests_under_way.set(self.requests.count() as u64);
        metrics
            .memds_complete
            .set(self.complete.iter().filter(|complete| **complete).count() as u64);
    }

    /// Periodically looks up a table that cannot exist. Only a complete MemDS server responds "unknown".
    fn ask_for_completeness(&mut self) {
        if self.now < self.complete_at {
            return;
        }
        let was_ready = self.context.metrics.has_been_ready.get() > 0;
        let pause = if was_ready { COMPLETE_NANOS } else { COMPLETE_NANOS_FIRST };
        self.complete_at = self.now + pause;
        // Without MemDS a router fails requests for tables whose names it has yet to learn.
        let name_of = |id| Some(self.routes.table(id).map_or(OTHER_TABLES, |table| &table.name));
        self.by_table.publish(&self.context.metrics.tables, name_of, self.routes.table_names());
        if let Some(table) = self.routes.next_to_check() {
            self.check_table(table);
        }
        let (table, what) = (NO_TABLE, What::Completeness);
        self.lookups.ask(Asked { slot: 0, ticket: 0, table, what, known: None }, &[]);
    }

    /// Whether shutdown is finished: all responses are sent, or the deadline has passed.
    fn has_stopped(&mut self) -> bool {
        let Some(by) = self.stop_by else { return false };
        if (self.requests.count() > 0 || self.http.is_busy()) && self.now < by {
            return false;
        }
        self.clients.end_all();
        !self.clients.has_unsent() || self.now >= by
    }

    fn wake_at(&self) -> Nanos {
        let is_calm = self.is_calm && self.stop_by.is_none();
        let look_at = if is_calm { self.complete_at } else { self.look_at.min(self.complete_at) };
        let pause = self.pauses.peek().map_or(look_at, |Reverse((at, ..))| *at);
        let pause = pause.min(self.http.wake_at(self.now).unwrap_or(pause));
        let pause = pause.min(self.unrouted.due_at().unwrap_or(pause));
        pause.min(self.lookups.due_at().unwrap_or(look_at)).min(look_at)
    }
}

impl RoleMachine for Router {
    fn stop(&mut self) {
        Router::stop(self);
    }

    fn runs_on(&mut self, counters: Arc<RingCounters>, slots: u32) {
        self.ring = counters;
        // The limit of open files may leave fewer slots than were configured.
        let usable = (slots - limit::SPARE_CONNECTIONS.min(slots / 8)) as usize;
        self.limit.connections_max = self.limit.connections_max.map(|max| max.min(usable));
    }
}

impl Machine for Router {
    fn connected(&mut self, conn: ConnId, listener: usize, token: Option<u64>, now: Nanos) {
        self.is_calm = false;
        match token {
            Some(token) if Paths::owns_token(token) => self.paths.dialed(token, Some(conn)),
            Some(token) => self.upstreams.connected(token, conn, now),
            None => self.accept(conn, listener, now),
        }
    }

    fn identify(&mut self, conn: ConnId, sender: Sender) {
        self.add_sender(conn, sender);
    }

    fn connect_failed(&mut self, token: u64, _errno: i32, now: Nanos) {
        (self.now, self.is_calm) = (now, false);
        if Paths::owns_token(token) {
            return self.paths.dialed(token, None);
        }
        let random = self.random();
        if let Some(ended) = self.upstreams.connect_failed(token, now, random) {
            self.watch.guard.with(|it| it.unreachable(self.upstreams.address(ended.at)));
            self.ended(ended);
        }
    }

    fn received(&mut self, conn: ConnId, bytes: &[u8], now: Nanos, _fx: &mut Effects) {
        (self.now, self.is_calm) = (now, false);
        match self.upstreams.of(conn) {
            Some(at) => self.receive_from_upstream(at, conn, bytes),
            None if self.http.owns(conn) => self.http.received(conn, bytes, now),
            None if self.paths.owns(conn) => self.paths.received(conn, bytes),
            None => self.receive_from_client(conn, bytes),
        }
    }

    fn input_ended(&mut self, conn: ConnId) -> bool {
        self.http.input_ended(conn, self.now)
    }

    fn sent(&mut self, conn: ConnId, buf: SendBuf, now: Nanos) {
        match self.upstreams.of(conn) {
            Some(at) => self.upstreams.sent(at, buf),
            None if self.http.owns(conn) => self.http.sent(conn, buf, now),
            None if self.paths.owns(conn) => self.paths.sent(conn),
            None => self.clients.sent(conn, buf),
        }
    }

    fn closed(&mut self, conn: ConnId, _reason: CloseReason, now: Nanos) {
        self.senders.closed(conn);
        (self.now, self.is_calm) = (now, false);
        match self.upstreams.of(conn) {
            Some(at) => {
                let random = self.random();
                let ended = self.upstreams.closed(at, now, random);
                self.ended(ended);
            }
            None if self.http.owns(conn) => self.http.closed(conn, self.now),
            None if self.paths.owns(conn) => self.paths.closed(conn),
            None => self.clients.closed(conn),
        }
    }

    fn turn(&mut self, now: Nanos, fx: &mut Effects) {
        self.now = now;
        self.follow_guard();
        self.routes.forget_all(now);
        while let Some(conn) = self.clients.next_resumed() {
            self.receive_from_client(conn, &[]);
        }
        while let Some(Reverse((at, slot, ticket))) = self.pauses.peek().copied()
            && at <= now
        {
            self.pauses.pop();
            self.pause_over(slot, ticket);
        }
        self.look_for_routes();
        if now >= self.look_at {
            self.upstreams.excuse_silence(now.since(self.look_at).saturating_sub(LOOK_NANOS), now);
            self.look_at = now + LOOK_NANOS;
            self.look();
        }
        self.serve_http(fx);
        fx.wants_backlog = true;
        self.is_calm &= self.requests.count() == 0;
        self.ask_for_completeness();
        self.send_questions();
        fx.stop |= self.has_stopped();
        self.upstreams.flush(now, fx);
        self.clients.flush(fx);
        let wake_at = self.probe_paths(fx).into_iter().fold(self.wake_at(), Nanos::min);
        fx.wake_at = Some(fx.wake_at.map_or(wake_at, |at| at.min(wake_at)));
    }
}
