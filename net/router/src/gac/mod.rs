//! The GAC (global admission control) server, which distributes each table's capacity among the
//! shards that use it. It has no persistent state, so any server may fail.
//!
//! ```text
//!   every 100 ms   GAC server ── grants ─────────► every shard of the cluster
//!                             ◄─ demand reports ──
//! ```
//!
//! [`forebay_core::admission::GrantServer`] computes the grants, and this module exchanges them
//! with the shards. A server discovers all shards from any one address. Shards need no
//! configuration, because they accept grants from any server that polls them. With several servers,
//! each polls every shard, and a shard uses the grants of two.
//!
//! If no table has a limit, a server polls only once a second, and nearly as rarely while all such tables are idle.
//! A server on standby does not poll at all.
//!
//! Servers also tell all shards which shards are saturated, because a burst of writes loads every
//! replica of a group.

mod metrics;
mod pages;

use std::collections::BTreeMap;
use std::hash::{BuildHasher, RandomState};
use std::net::SocketAddr;
use std::sync::{Arc, Mutex};

use forebay_core::admission::GrantServer;
use forebay_core::liveness::Peer;
use forebay_core::message::{
    ArchivedErrorReply, ArchivedGrantsReply, ErrorCode, ErrorReply, GrantsRequest, Kind, version_of,
};
use forebay_core::time::Nanos;
use forebay_wire::guard::SharedGuard;

use crate::clients::Clients;
use crate::frame::{self, Frame, SIGN_OF_LIFE};
use crate::machine::{CloseReason, ConnId, Effects, Machine, SendBuf};
use crate::ring;
use crate::role::sources::{At, ShardReport, Source, Sources, Trouble};
use crate::role::{
    Change, Poller, RoleConfig, RoleError, RoleMachine, RoleMetrics as _, RoleServer,
};
pub use metrics::GacMetrics;

/// The interval between polls, and the interval while no table has a limit.
const POLL_NANOS: u64 = 100 * Nanos::PER_MILLI;
const LOOK_NANOS_CALM: u64 = Nanos::PER_SECOND;
/// The interval while all tables are idle. It is shorter than the silence after which a shard counts as missing.
const POLL_NANOS_IDLE: u64 = 800 * Nanos::PER_MILLI;
/// The interval while a shard has not reported yet.
const LOOK_NANOS_FIRST: u64 = 20 * Nanos::PER_MILLI;
/// How long a stopping server waits for rejected clients to read their errors.
const STOP_NANOS_MAX: u64 = Nanos::PER_SECOND;
/// A server sends each shard only one kind of request.
const GRANTS: usize = 0;
const WHAT_IT_IS: &str =
    "this is a GAC server, which serves no requests; send requests to a router or a storage node";

/// A GAC server's configuration.
pub type GacConfig = RoleConfig;
/// A running GAC server.
pub type GacServer = RoleServer<Poller<GacMetrics>>;

impl GacServer {
    /// Starts a GAC server.
    ///
    /// # Errors
    /// A required resource is missing or in use. Nothing is left running.
    pub fn start(config: GacConfig) -> Result<GacServer, RoleError> {
        let metrics = Arc::new(GacMetrics::default());
        let seed = RandomState::new().hash_one(config.listen);
        let gac = Gac::new(config.nodes.clone(), Arc::clone(&metrics), seed, ring::now())
            .guarded(config.guard.clone());
        let (report, list) = (Arc::clone(&gac.report), gac.configured());
        RoleServer::run(config, vec![gac], metrics, report, list)
    }

    /// Stops or resumes polling, within a second.
    pub fn set_standby(&self, is_standby: bool) {
        self.metrics().standby.set(is_standby.into());
    }
}

/// A GAC server's state machine.
#[derive(Debug)]
pub struct Gac {
    /// The server's id, chosen at random when it starts.
    id: u64,
    clients: Clients,
    sources: Sources,
    grants: GrantServer,
    exchanges: BTreeMap<Peer, pages::Exchange>,
    /// A shard has just sent a page that is not its last.
    has_more: bool,
    metrics: Arc<GacMetrics>,
    report: Arc<Mutex<Vec<ShardReport>>>,
    is_standby: bool,
    is_whole: bool,
    tables: usize,
    now: Nanos,
    poll_at: Nanos,
    stop_by: Option<Nanos>,
}

impl Gac {
    /// Creates a server that knows only the addresses of some shards.
    #[must_use]
    pub fn new(given: Vec<SocketAddr>, metrics: Arc<GacMetrics>, seed: u64, now: Nanos) -> Gac {
        Gac {
            id: seed | 1,
            clients: Clients::default(),
            sources: Sources::new(given, seed, now),
            grants: GrantServer::default(),
            exchanges: BTreeMap::new(),
            has_more: false,
            metrics,
            report: Arc::default(),
            is_standby: false,
            is_whole: false,
            tables: 0,
            now,
            poll_at: now,
            stop_by: None,
        }
    }

    /// The list that replaces its configured nodes when it is set.
    #[must_use]
    pub fn configured(&self) -> Arc<crate::role::AddressList> {
        Arc::clone(&self.sources.updates)
    }

    /// Uses only the cluster that `guard` admits. Call it before the first turn.
    #[must_use]
    pub fn guarded(mut self, guard: SharedGuard) -> Gac {
        self.sources.set_guard(guard);
        self
    }

    fn forget_demand(&mut self) {
        self.grants = GrantServer::default();
        self.exchanges.clear();
    }

    fn receive_from_shard(&mut self, at: At, bytes: &[u8]) {
        let mut inbox = self.sources.take_inbox(at);
        let mut heard = Ok(());
        let received = inbox.receive_while(bytes, true, |frame| {
            heard = self.hear(at, &frame);
            heard.is_ok()
        });
        if !self.sources.restore_inbox(at, inbox, received, heard, self.now) {
            self.metrics.answers_refused.add(1);
        }
    }

    /// Handles a shard's response.
    fn hear(&mut self, at: At, frame: &Frame<'_>) -> Result<(), Trouble> {
        if frame.correlation == SIGN_OF_LIFE {
            self.poll_at = self.poll_at.min(self.now + LOOK_NANOS_FIRST);
            return self.sources.identified(at, frame, self.now);
        }
        let kind = Kind::from_wire(frame.kind).filter(|_| frame.correlation == GRANTS as u64);
        match kind {
            Some(Kind::GrantsReply) if frame.message_version == version_of(Kind::GrantsReply) => {
                let reply = frame.message::<ArchivedGrantsReply>().ok_or(Trouble::Nonsense)?;
                self.take(at, reply)
            }
            Some(Kind::ErrorReply) => {
                let error = frame.message::<ArchivedErrorReply<'_>>().ok_or(Trouble::Nonsense)?;
                let pause_nanos = (LOOK_NANOS_CALM, LOOK_NANOS_CALM);
                self.sources.refused(at, GRANTS, error, pause_nanos, self.now);
                Ok(())
            }
            _ => Err(Trouble::Nonsense),
        }
    }

    /// Records a shard's demand.
    fn take(&mut self, at: At, reply: &ArchivedGrantsReply) -> Result<(), Trouble> {
        let (now, by) = (self.now, Peer(reply.peer.to_native()));
        let nodes = reply.nodes.to_native();
        if let Some(shards) = self.sources.learn(at, reply.cluster, nodes, &reply.shards, now)? {
            self.grants.set_shards(shards.into_iter().map(|(peer, _)| peer), now);
        }
        self.metrics.reports.add(reply.reports.len() as u64);
        let reports = reply.reports.iter().map(|report| report.to_report());
        match self.exchanges.entry(by).or_default().reply(reports.collect()) {
            Some(reports) => self.grants.report(by, reply.has_room, reports.into_iter(), now),
            None => self.has_more = true,
        }
        if !reply.reports.is_empty() && !self.grants.is_idle(now) {
            // There is capacity to distribute, perhaps after a pause.
            self.poll_at = self.poll_at.min(now + POLL_NANOS);
        }
        self.sources.answered(at, GRANTS, by, now);
        Ok(())
    }

    /// Computes the grants, and sends every shard its own.
    fn poll(&mut self, fx: &mut Effects) {
        if self.is_standby != self.metrics.is_standby() {
            self.is_standby = !self.is_standby;
            self.sources.reset(self.is_standby, self.now);
            self.forget_demand();
        }
        self.is_whole = self.is_standby || self.grants.distribute(self.now);
        self.tables = self.grants.tables();
        self.metrics.looks.add(1);
        self.send(true, fx);
        self.observe();
    }

    /// Sends each shard its next page, and if `begins` also its first.
    fn send(&mut self, begins: bool, fx: &mut Effects) {
        let first = pages::Exchange::default();
        let (id, nodes, grants, metrics) =
            (self.id, self.sources.nodes(), &self.grants, &self.metrics);
        let crowded: Vec<u32> = grants.saturated().map(|peer| peer.0).collect();
        self.sources.step(self.now, fx, |source, number, out| {
            let exchange = source.peer.and_then(|peer| self.exchanges.get(&peer)).unwrap_or(&first);
            if number != GRANTS || !(begins || exchange.is_under_way()) {
                return false;
            }
            let granted = source.peer.map_or(&[][..], |peer| grants.grants(peer));
            let grants = exchange.request(granted);
            metrics.grants.add(grants.len() as u64 - 1);
            let crowded = crowded.clone();
            frame::append(
                out,
                GRANTS as u64,
                &GrantsRequest { server: id, nodes, grants, crowded },
            );
            true
        });
    }

    fn observe(&self) {
        let metrics = &self.metrics;
        let shard = |source: &Source| ShardReport {
            native: source.address.to_string(),
            partitions: 0,
            is_whole: source.trouble.is_none() && source.peer.is_some(),
            trouble: source.trouble.as_ref().map(ToString::to_string),
        };
        let shards: Vec<ShardReport> = self.sources.wanted().map(shard).collect();
        metrics.complete.set(u64::from(self.is_whole));
        metrics.tables.set(self.tables as u64);
        metrics.shards.set(shards.len() as u64);
        metrics.shards_whole.set(shards.iter().filter(|shard| shard.is_whole).count() as u64);
        // If a reader holds the lock, skip this update: the next one replaces it anyway.
        if let Ok(mut report) = self.report.try_lock() {
            *report = shards;
        }
    }
}

impl RoleMachine for Gac {
    fn stop(&mut self) {
        let by = self.now + STOP_NANOS_MAX;
        self.stop_by.get_or_insert(by);
    }
}

impl Machine for Gac {
    fn connected(&mut self, conn: ConnId, _listener: usize, token: Option<u64>, now: Nanos) {
        match token {
            Some(token) => {
                self.sources.connected(token, conn);
                self.poll_at = self.poll_at.min(now + LOOK_NANOS_FIRST);
            }
            None => self.clients.opened(conn),
        }
    }

    fn connect_failed(&mut self, token: u64, _errno: i32, now: Nanos) {
        if self.sources.connect_failed(token, now) {
            self.metrics.connections_lost.add(1);
        }
    }

    fn received(&mut self, conn: ConnId, bytes: &[u8], now: Nanos, _fx: &mut Effects) {
        self.now = now;
        match self.sources.of(conn) {
            Some(at) => self.receive_from_shard(at, bytes),
            None => {
                self.metrics.requests_refused.add(1);
                let (code, message) = (ErrorCode::UnknownKind as u16, WHAT_IT_IS);
                let refusal = ErrorReply { code, retry_after_micros: 0, message, item: None };
                self.clients.refuse(conn, &refusal);
            }
        }
    }

    fn sent(&mut self, conn: ConnId, buf: SendBuf, _now: Nanos) {
        match self.sources.of(conn) {
            Some(at) => self.sources.sent(at),
            None => self.clients.sent(conn, buf),
        }
    }

    fn closed(&mut self, conn: ConnId, _reason: CloseReason, now: Nanos) {
        match self.sources.of(conn) {
            Some(at) => {
                self.sources.closed(at, now);
                self.metrics.connections_lost.add(1);
            }
            None => self.clients.closed(conn),
        }
    }

    fn turn(&mut self, now: Nanos, fx: &mut Effects) {
        self.now = now;
        if self.sources.follow_guard(now) == Some(Change::Replaced) {
            self.forget_demand();
        }
        if now >= self.poll_at {
            self.poll(fx);
            let pause = match (self.is_whole, self.tables) {
                (false, _) => LOOK_NANOS_FIRST,
                (true, 0) => LOOK_NANOS_CALM,
                (true, _) if self.grants.is_idle(now) => POLL_NANOS_IDLE,
                (true, _) => POLL_NANOS,
            };
            // Keep a fixed cadence, because a grant is valid for just over three intervals.
            self.poll_at = if now.since(self.poll_at) < pause { self.poll_at } else { now } + pause;
        }
        if std::mem::take(&mut self.has_more) {
            self.send(false, fx);
        }
        if let Some(by) = self.stop_by {
            self.clients.end_all();
            fx.stop |= !self.clients.has_unsent() || now >= by;
        }
        self.clients.flush(fx);
        fx.wake_at = Some(fx.wake_at.map_or(self.poll_at, |at| at.min(self.poll_at)));
    }
}
