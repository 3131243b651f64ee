//! MemDS: an in-memory directory that tells routers which partition holds a key. It stores nothing on disk, and any
//! server may fail.
//!
//! ```text
//!   router ── one lookup per key ──► Clients ─► Directory ─► results, in order
//!                                                  ▲ claims, withdrawals, tables
//!   every shard of the cluster ◄── "what is new?" ─┴─ Sources
//! ```
//!
//! | file | contents |
//! |---|---|
//! | `list` | a copy of the partitions or tables that one shard reports, checked by count and hash every second |
//! | `directory` | the reports of all shards combined, and the route lookups in them |
//! | `metrics` | the server's counters and gauges |
//!
//! The shards are the only source of truth, so a server rebuilds its state from them within a few seconds of starting.
//! A server needs the address of only one node, from which it discovers all the others.
//!
//! # Completeness
//! A server is *complete* once one shard has reported all tables to it, and every shard has reported all partitions
//! that it leads. Only a complete server responds "no such table". An incomplete server responds "not yet" instead.
//!
//! **A shard that is silent for 3 s** does not keep a server from being complete. By then the shard's groups usually
//! have no leader, or have new leaders that report them. The silent shard may still lead its groups if the leader lease
//! is longer than 3 s, or if the shard is cut off only from this server. In that case the shard's earlier reports stay
//! valid, and routers get the routes that this server lacks from a second server. But a server that reaches no
//! shard at all is not complete.
//!
//! # Access keys
//! Once a router has asked for the access keys of the DynamoDB API, the MemDS server polls the system group's leader
//! for those keys. It signals each change to its routers; see `access_keys`.
//!
//! # Limits
//! Memory grows only with the number of partitions and tables. Clients that do not read their responses are paused,
//! and a frame has at most [`QUESTIONS_MAX`] lookups.
//!
//! # Threads
//! All threads share the port and one directory, which they lock once for each frame of lookups. Only the first thread
//! polls the shards, so further threads add no load to the cluster.

mod directory;
mod list;
mod metrics;
#[cfg(test)]
mod tests;

use std::hash::{BuildHasher, RandomState};
use std::net::SocketAddr;
use std::sync::{Arc, Mutex, RwLock, RwLockReadGuard, RwLockWriteGuard};

use forebay_core::liveness::Peer;
use forebay_core::message::{
    AdminReply, ArchivedAdminRequest, ArchivedErrorReply, ArchivedLookupRequest,
    ArchivedRoutesReply, DescribeNodeReply, Envelope, ErrorCode, ErrorReply, IdentityReply, Kind,
    UNDECODABLE, version_of,
};
use forebay_core::plural::counted;
use forebay_core::time::Nanos;
use forebay_dynamodb::auth::AccessAnswer;
use forebay_wire::guard::{self, SharedGuard};
use forebay_wire::tls::Role;

use crate::access_keys::{AccessCache, Revisions, SIGNALLED_POLL_NANOS, is_settled};
use crate::admin::{AdminAnswer, AdminCommand, KeyCommand, RoutesPage, SECRETS_DENIED};
use crate::audit::Sender;
use crate::clients::{self, Clients, Kept};
use crate::frame::{self, Frame, PROTOCOL_VERSION, SIGN_OF_LIFE};
use crate::machine::{CloseReason, ConnId, Effects, Machine, SendBuf};
use crate::ring;
pub use crate::role::sources::ShardReport;
use crate::role::sources::{At, Source, Sources, Trouble};
use crate::role::{Change, Poller, RoleConfig, RoleError, RoleMachine, RoleServer};
use directory::Directory;
pub use metrics::MemdsMetrics;

/// The correlation ids of the three kinds of poll that the server sends to shards: for partitions, for tables and for
/// access keys.
const PARTITIONS: usize = 0;
const TABLES: usize = 1;
const KEYS: usize = 2;
/// The interval between polls for access keys, unless the leader signals changes.
const KEYS_PAUSE_NANOS: u64 = 100 * Nanos::PER_MILLI;
/// The limit on lookups in one frame.
pub const QUESTIONS_MAX: usize = 4096;
/// How often the server checks which shards are due for a poll. `CHECK_NANOS_COMPLETE` applies while the server is
/// *complete*: it knows all tables, and every responding shard has reported its partitions. `CHECK_NANOS` applies
/// otherwise.
const CHECK_NANOS: u64 = 20 * Nanos::PER_MILLI;
const CHECK_NANOS_COMPLETE: u64 = 250 * Nanos::PER_MILLI;
/// The number of shards that lengthen the minimum pause between two checks for due polls by one millisecond. A check
/// visits every shard, so a larger cluster is checked less often.
const SHARDS_PER_PAUSE_MILLI: usize = 256;
/// How often the metrics and the status report are updated.
const REPORT_NANOS: u64 = Nanos::PER_SECOND / 4;
/// The minimum and maximum retry delay after a shard rejected a poll.
const REFUSED_NANOS: (u64, u64) = (50 * Nanos::PER_MILLI, Nanos::PER_SECOND);
/// How long shutdown waits for clients to read their responses.
const STOP_NANOS_MAX: u64 = Nanos::PER_SECOND;
const WHAT_IT_IS: &str = "this is a MemDS server, which only serves route lookups; send requests to a router, or \
    to a storage node";
const MALFORMED: (ErrorCode, &str) = (ErrorCode::MalformedMessage, UNDECODABLE);

/// A MemDS server's configuration.
pub type MemdsConfig = RoleConfig;
/// A running MemDS server.
pub type MemdsServer = RoleServer<Poller<MemdsMetrics>>;

impl MemdsServer {
    /// Starts a MemDS server.
    ///
    /// # Errors
    /// The configuration is invalid, or a resource is missing or in use. Nothing is left running.
    pub fn start(config: MemdsConfig) -> Result<MemdsServer, RoleError> {
        MemdsServer::start_threads(config, 1)
    }

    /// Like [`MemdsServer::start`], with this many threads.
    pub fn start_threads(config: MemdsConfig, threads: u16) -> Result<MemdsServer, RoleError> {
        let metrics = Arc::new(MemdsMetrics::default());
        let seed = RandomState::new().hash_one(config.listen);
        let memds = Memds::new(config.nodes.clone(), Arc::clone(&metrics), seed, ring::now())
            .guarded(config.guard.clone());
        let (report, list) = (memds.report(), memds.configured());
        let further = |_| Memds {
            shared: memds.shared.clone(),
            polls: false,
            ..Memds::new(Vec::new(), Arc::clone(&metrics), seed, memds.now)
                .guarded(config.guard.clone())
        };
        let mut machines: Vec<Memds> = (1..threads).map(further).collect();
        machines.insert(0, memds);
        RoleServer::run(config, machines, metrics, report, list)
    }
}

impl RoleMachine for Memds {
    fn stop(&mut self) {
        Memds::stop(self);
    }
}

/// A server's state for each client.
#[derive(Debug, Default)]
struct Client {
    /// Whether the server withholds secret access keys from this client. It does so if the client's certificate is not
    /// a node's certificate.
    denies_secrets: bool,
}

impl Kept for Client {}

/// The data that all threads of a MemDS server share, and use to respond to requests.
#[derive(Debug, Default)]
struct Known {
    directory: Directory,
    /// The access keys. None until a router asks for them.
    keys: Option<AccessCache>,
    is_complete: bool,
    /// The generation of the `SharedGuard` under which this data was collected. The guard decides which cluster this
    /// server uses, and its generation rises when it switches to another cluster. The data is then discarded.
    generation: u64,
}

#[derive(Clone, Debug, Default)]
struct Shared(Arc<RwLock<Known>>);

impl Shared {
    fn read(&self) -> RwLockReadGuard<'_, Known> {
        self.0.read().expect("no thread has panicked during an update")
    }

    fn write(&self) -> RwLockWriteGuard<'_, Known> {
        self.0.write().expect("no thread has panicked during an update")
    }
}

/// The state machine of a MemDS server's thread.
#[derive(Debug)]
pub struct Memds {
    clients: Clients<Client>,
    /// The amounts that this thread has added to two gauges that all threads share: open connections, and paused
    /// connections.
    counted: [u64; 2],
    /// Whether this is the server's first thread. Only that thread polls the shards.
    polls: bool,
    sources: Sources,
    shared: Shared,
    metrics: Arc<MemdsMetrics>,
    report: Arc<Mutex<Vec<ShardReport>>>,
    has_been_complete: bool,
    /// The access keys that this thread's clients were last notified of.
    signalled: Option<Revisions>,
    now: Nanos,
    check_at: Nanos,
    /// The earliest time at which the server may check again which shards are due for a poll.
    paused_until: Nanos,
    report_at: Nanos,
    stop_by: Option<Nanos>,
}

impl Memds {
    /// Creates an empty server, which discovers the cluster by contacting the shards at the addresses in `given`.
    #[must_use]
    pub fn new(given: Vec<SocketAddr>, metrics: Arc<MemdsMetrics>, seed: u64, now: Nanos) -> Memds {
        Memds {
            clients: Clients::default(),
            sources: Sources::new(given, seed, now),
            counted: [0; 2],
            polls: true,
            shared: Shared::default(),
            paused_until: Nanos(0),
            metrics,
            report: Arc::default(),
            has_been_complete: false,
            signalled: None,
            now,
            check_at: now,
            report_at: now,
            stop_by: None,
        }
    }

    /// Returns a shared list through which the caller can replace the node addresses that the server was configured
    /// with.
    #[must_use]
    pub fn configured(&self) -> Arc<crate::role::AddressList> {
        Arc::clone(&self.sources.updates)
    }

    /// Restricts the server to the one cluster that `guard` accepts. Call this before the server's event loop starts.
    #[must_use]
    pub fn guarded(mut self, guard: SharedGuard) -> Memds {
        self.sources.set_guard(guard);
        self
    }

    /// Begins a graceful shutdown: stops reading requests, and ends once the responses are sent.
    pub fn stop(&mut self) {
        let by = self.now + STOP_NANOS_MAX;
        self.stop_by.get_or_insert(by);
    }

    /// Returns a shared list with this server's view of each shard that it polls. The server updates the list a few
    /// times a second.
    #[must_use]
    pub fn report(&self) -> Arc<Mutex<Vec<ShardReport>>> {
        Arc::clone(&self.report)
    }

    fn identity(&self) -> IdentityReply {
        let node = DescribeNodeReply {
            node_id: [0; 16],
            shards: Vec::new(),
            protocol_version: PROTOCOL_VERSION,
        };
        IdentityReply { node, affiliation: self.sources.watch.affiliation.clone() }
    }

    /// Reacts to a change of the cluster guard, which decides which cluster this server uses. If the cluster's identity
    /// was only updated, the clients are notified. If another cluster has replaced it, all clients are disconnected,
    /// and the first thread to notice clears the state that the threads share.
    fn follow_guard(&mut self) {
        match self.sources.follow_guard(self.now) {
            None => {}
            Some(Change::Updated) => self.clients.announce(&self.identity()),
            Some(Change::Replaced) => {
                // Discard the unsent responses. They may already hold routes of the new cluster, while the clients
                // still expect the old one.
                self.clients.cut_unsent();
                self.clients.end_all();
                let (mut known, generation) = (self.shared.write(), self.sources.watch.generation);
                if known.generation < generation {
                    *known = Known { generation, ..Known::default() };
                }
            }
        }
    }

    /// Makes the routers poll for the access keys, if those have changed.
    fn signal_keys(&mut self) {
        let revisions = self.shared.read().keys.as_ref().map(AccessCache::revisions);
        if std::mem::replace(&mut self.signalled, revisions) != revisions {
            self.clients.announce(&self.identity());
        }
    }

    fn receive_from_client(&mut self, conn: ConnId, bytes: &[u8]) {
        let handle = |memds: &mut Memds, frame: &Frame<'_>, envelope: &Envelope<'_>| {
            memds.answer(conn, frame, envelope)
        };
        if clients::receive(self, |memds| &mut memds.clients, conn, bytes, handle).is_some() {
            self.metrics.requests_refused.add_shared(1);
        }
    }

    /// Responds to a complete frame from a client.
    fn answer(&mut self, conn: ConnId, frame: &Frame<'_>, envelope: &Envelope<'_>) {
        self.clients.asked(conn);
        if guard::is_request(frame) {
            return self.clients.identify(conn, &self.identity());
        }
        let kind = Kind::from_wire(frame.kind);
        let answered = match kind {
            Some(kind)
                if [Kind::Lookup, Kind::Admin].contains(&kind)
                    && frame.message_version != version_of(kind) =>
            {
                Err((
                    ErrorCode::UnsupportedVersion,
                    "this MemDS server supports only message version 1",
                ))
            }
            Some(Kind::Lookup) => self.look_up(conn, frame, envelope.takes_references),
            Some(Kind::Admin) => self.command(conn, frame),
            _ => Err((ErrorCode::UnknownKind, WHAT_IT_IS)),
        };
        if let Err((code, words)) = answered {
            self.metrics.requests_refused.add_shared(1);
            if (code, words) == MALFORMED {
                return self.clients.reply_undecodable(conn, frame.correlation);
            }
            let refusal =
                ErrorReply { code: code as u16, retry_after_micros: 0, message: words, item: None };
            self.clients.reply(conn, frame.correlation, &refusal);
        }
    }

    fn look_up(
        &mut self,
        conn: ConnId,
        frame: &Frame<'_>,
        takes_references: bool,
    ) -> Result<(), (ErrorCode, &'static str)> {
        let request = frame.message::<ArchivedLookupRequest<'_>>().ok_or(MALFORMED)?;
        if request.questions.len() > QUESTIONS_MAX {
            return Err((ErrorCode::InvalidRequest, "a frame may have at most 4096 lookups"));
        }
        self.metrics.lookup_frames.add_shared(1);
        self.metrics.lookups.add_shared(request.questions.len() as u64);
        let Known { directory, is_complete, .. } = &*self.shared.read();

        directory.answer(request, *is_complete, takes_references, |reply| {
            self.clients.reply(conn, frame.correlation, reply)
        });
        Ok(())
    }

    /// Handles an operator's query for routes, or a router's poll for access keys.
    fn command(
        &mut self,
        conn: ConnId,
        frame: &Frame<'_>,
    ) -> Result<(), (ErrorCode, &'static str)> {
        let request = frame.message::<ArchivedAdminRequest<'_>>().ok_or(MALFORMED)?;
        let answer = match AdminCommand::from_json(&request.command) {
            Ok(AdminCommand::Routes { table, behind }) => {
                let known = self.shared.read();
                let page = known.directory.describe(table.as_deref(), behind.as_deref());
                AdminAnswer::Routes(RoutesPage { complete: Some(known.is_complete), ..page })
            }
            Ok(AdminCommand::Keys(KeyCommand::Fetch { after: Some(after), .. })) => {
                if self.clients.kept(conn).is_none_or(|client| client.denies_secrets) {
                    return Err((ErrorCode::AccessDenied, SECRETS_DENIED));
                }
                // Take the write lock only if the key cache does not exist yet. Every router thread sends this poll,
                // and a thread that waits for the write lock would block all lookups.
                if self.shared.read().keys.is_none() {
                    self.shared.write().keys.get_or_insert_default();
                }
                let list = self
                    .shared
                    .read()
                    .keys
                    .as_ref()
                    .and_then(|it| it.follower.page(after, self.now));
                let not_yet = || AdminAnswer::Refused("no access keys have arrived yet".to_owned());
                list.map_or_else(not_yet, |it| AdminAnswer::Access(AccessAnswer::Page(it)))
            }
            _ => return Err((ErrorCode::UnknownKind, WHAT_IT_IS)),
        };
        let answer = answer.to_json();
        self.clients.reply(conn, frame.correlation, &AdminReply { answer: &answer });
        Ok(())
    }

    fn receive_from_shard(&mut self, at: At, bytes: &[u8]) {
        let mut inbox = self.sources.take_inbox(at);
        let mut handled = Ok(());
        let received = inbox.receive_while(bytes, true, |frame| {
            handled = self.handle_response(at, &frame);
            handled.is_ok()
        });
        // Check the shards again at once, because the next poll may be due now that this response has arrived.
        self.check_at = self.now;
        if !self.sources.restore_inbox(at, inbox, received, handled, self.now) {
            self.metrics.answers_refused.add(1);
        }
    }

    /// Handles a shard's response.
    fn handle_response(&mut self, at: At, frame: &Frame<'_>) -> Result<(), Trouble> {
        if frame.correlation == SIGN_OF_LIFE {
            return self.sources.identified(at, frame, self.now);
        }
        let list = frame.correlation as usize;
        if list == KEYS {
            return self.take_keys(at, frame);
        }
        let kind =
            Kind::from_wire(frame.kind).filter(|_| list <= TABLES).ok_or(Trouble::Nonsense)?;
        let now = self.now;
        match kind {
            Kind::RoutesReply if frame.message_version == version_of(kind) => {
                let reply = frame.message::<ArchivedRoutesReply<'_>>().ok_or(Trouble::Nonsense)?;
                self.take(at, list, reply)
            }
            // The shard has just lost the leadership of the system group.
            Kind::NotLeaderReply => {
                self.sources.get(at).answered(list, now, REFUSED_NANOS.0);
                Ok(())
            }
            Kind::ErrorReply => {
                let error = frame.message::<ArchivedErrorReply<'_>>().ok_or(Trouble::Nonsense)?;
                self.sources.refused(at, list, error, REFUSED_NANOS, now);
                Ok(())
            }
            _ => Err(Trouble::Nonsense),
        }
    }

    /// Handles a shard's response to a poll for access keys. An error response leaves the cached keys unchanged. It
    /// means that the shard no longer leads the system group.
    fn take_keys(&mut self, at: At, frame: &Frame<'_>) -> Result<(), Trouble> {
        let source = self.sources.get(at);
        let asked_at = source.asked_at(KEYS).ok_or(Trouble::Nonsense)?;
        let polled = AdminAnswer::in_frame(frame);
        // Each response with the tables hastens the poll, and there is one every second.
        let pause_nanos = match polled.as_ref().is_some_and(is_settled) {
            true => 2 * SIGNALLED_POLL_NANOS,
            false => KEYS_PAUSE_NANOS,
        };
        let is_paging = polled
            .zip(self.shared.write().keys.as_mut())
            .is_some_and(|(answer, keys)| keys.update(answer, asked_at, self.now).1);
        source.answered(KEYS, self.now, if is_paging { 0 } else { pause_nanos });
        Ok(())
    }

    /// Applies a shard's response to the directory. `list` says what the response updates: the partitions that the
    /// shard leads (`PARTITIONS`), or the tables (`TABLES`).
    fn take(
        &mut self,
        at: At,
        list: usize,
        reply: &ArchivedRoutesReply<'_>,
    ) -> Result<(), Trouble> {
        let (now, by) = (self.now, Peer(reply.peer.to_native()));
        let nodes = reply.nodes.to_native();
        let directory = &mut self.shared.write().directory;
        if let Some(shards) = self.sources.learn(at, reply.cluster, nodes, &reply.shards, now)? {
            directory.set_addresses(shards.into_iter());
        }
        let taken = match list {
            PARTITIONS => directory.update_partitions(by, reply),
            _ => directory.update_tables(by, reply),
        };
        self.metrics.lists_taken.add(1);
        self.metrics.lists_again.add(u64::from(taken.is_err()));
        self.sources.answered(at, list, by, now);
        if list == TABLES {
            self.sources.get(at).hasten(KEYS);
        }
        Ok(())
    }

    /// Sends the polls that are due to the shards. Then recomputes whether the server is *complete*, which means that
    /// it knows all tables and that every responding shard has reported its partitions.
    fn check_shards(&mut self, fx: &mut Effects) {
        let known = self.shared.read();
        let (now, directory, nodes) = (self.now, &known.directory, self.sources.nodes());
        let system_leader = directory.system_leader();
        self.sources.step(now, fx, |source, list, out| {
            let leads_system = source.peer.is_some() && source.peer == system_leader;
            match (list, &known.keys) {
                // Poll the system group's leader for the access keys, but only while no problem (`trouble`) is recorded
                // for that shard. A shard without a recorded problem has shown that it belongs to this cluster.
                (KEYS, Some(keys)) if leads_system && source.trouble.is_none() => {
                    AdminCommand::Keys(keys.poll()).append_to(out, KEYS as u64);
                }
                (PARTITIONS | TABLES, _) if list == PARTITIONS || leads_system => {
                    let question = directory.question(source.peer, nodes, list == TABLES);
                    frame::append(out, list as u64, &question);
                }
                _ => return false,
            }
            true
        });
        let has_reported = |source: &Source| {
            source.peer.is_some_and(|peer| directory.is_whole(peer)) || source.is_missing(now)
        };
        let is_complete = nodes > 0
            && directory.knows_tables()
            && self.sources.wanted().all(has_reported)
            && self.sources.wanted().any(|source| !source.is_missing(now));
        let (was_complete, partitions) = (known.is_complete, directory.partitions());
        drop(known);
        let pause_millis = (self.sources.wanted().count() / SHARDS_PER_PAUSE_MILLI) as u64;
        self.paused_until = now + pause_millis * Nanos::PER_MILLI;
        self.check_at = now + if is_complete { CHECK_NANOS_COMPLETE } else { CHECK_NANOS };
        if is_complete != was_complete {
            self.shared.write().is_complete = is_complete;
            match is_complete {
                // Log nothing when the server becomes complete for the first time, because the startup message that the
                // server is ready already says so.
                true if !std::mem::replace(&mut self.has_been_complete, true) => {}
                true => {
                    tracing::info!("MemDS is complete again: {}", counted(partitions, "partition"))
                }
                false => tracing::info!(
                    "MemDS is no longer complete: a shard has not reported its partitions, or none responds"
                ),
            }
            // The server's readiness is read from its metrics, so update the metrics now.
            self.report_at = now;
        }
        if now >= self.report_at {
            self.report_at = now + REPORT_NANOS;
            self.observe();
        }
    }

    fn observe(&mut self) {
        let known = self.shared.read();
        let (metrics, directory) = (&self.metrics, &known.directory);
        let shard = |source: &Source| ShardReport {
            native: source.address.to_string(),
            partitions: source.peer.map_or(0, |peer| directory.led_by(peer) as u64),
            is_whole: source.peer.is_some_and(|peer| directory.is_whole(peer)),
            trouble: source.trouble.as_ref().map(ToString::to_string),
        };
        let shards: Vec<ShardReport> = self.sources.wanted().map(shard).collect();
        metrics.complete.set(u64::from(known.is_complete));
        metrics.partitions.set(directory.partitions() as u64);
        metrics.tables.set(directory.tables() as u64);
        metrics.shards.set(shards.len() as u64);
        metrics.shards_whole.set(shards.iter().filter(|shard| shard.is_whole).count() as u64);
        metrics.records_refused.set_total(directory.refused);
        // If a reader holds the lock, skip this update.
        if let Ok(mut report) = self.report.try_lock() {
            *report = shards;
        }
    }
}

impl Machine for Memds {
    fn connected(&mut self, conn: ConnId, _listener: usize, token: Option<u64>, now: Nanos) {
        match token {
            Some(token) => self.sources.connected(token, conn),
            None => self.clients.opened(conn),
        }
        self.check_at = now;
    }

    /// Rejects a connection whose certificate has the client role. Routes contain partition boundaries, which can be
    /// the keys of items, and this server cannot check which tables a client may read.
    fn identify(&mut self, conn: ConnId, sender: Sender) {
        if sender.identity.starts_with(Role::Client.prefix()) {
            self.metrics.requests_refused.add_shared(1);
            let (code, message) = (ErrorCode::AccessDenied as u16, WHAT_IT_IS);
            self.clients
                .refuse(conn, &ErrorReply { code, retry_after_micros: 0, message, item: None });
        }
    }

    fn restrict(&mut self, conn: ConnId) {
        if let Some(client) = self.clients.kept_mut(conn) {
            client.denies_secrets = true;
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
            None => self.receive_from_client(conn, bytes),
        }
    }

    fn sent(&mut self, conn: ConnId, buf: SendBuf, now: Nanos) {
        match self.sources.of(conn) {
            Some(at) => {
                self.sources.sent(at);
                self.check_at = now;
            }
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
        while let Some(conn) = self.clients.next_resumed() {
            self.receive_from_client(conn, &[]);
        }
        self.follow_guard();
        self.check_at = self.check_at.max(self.paused_until);
        if now >= self.check_at {
            self.signal_keys();
            if self.polls {
                self.check_shards(fx);
            } else {
                self.check_at = now + CHECK_NANOS_COMPLETE;
            }
        }
        let [open, paused] = &mut self.counted;
        self.metrics.connections_open.set_part(open, self.clients.open_count() as u64);
        self.metrics.connections_paused.set_part(paused, self.clients.paused_count() as u64);
        if let Some(by) = self.stop_by {
            self.clients.end_all();
            fx.stop |= !self.clients.has_unsent() || now >= by;
        }
        self.clients.flush(fx);
        fx.wake_at = Some(fx.wake_at.map_or(self.check_at, |at| at.min(self.check_at)));
    }
}
