//! The first half of a router's handling of a request: accepts a client's frame, and resolves its key to a route, from
//! the cache or from MemDS. The module `forward` then sends the request.

use std::cmp::Reverse;
use std::sync::Arc;

use forebay_core::item::ItemRef;
use forebay_core::message::{
    AnswerState, ArchivedLookupReply, Envelope, ErrorCode, Kind, RouteAnswer, Tag, version_of,
};
use forebay_core::table::{TableDescription, TableRecord, TableStatus};
use forebay_core::time::Nanos;
use forebay_wire::guard;

use super::batch::Batch;
use super::http::health;
use super::keys::{self, Keys};
use super::lookups::{Asked, What};
use super::names::Names;
use super::refusal::RouterRefusal;
use super::requests::{Caller, Origin, Search, Stage};
use super::routes::Route;
use super::unrouted::{NO_ROUTE_NANOS, no_route_yet};
use super::{Router, describe, lookahead};
use crate::frame::{FRAME_ALIGN, Frame, PAYLOAD_BYTES_MAX};
use crate::machine::ConnId;
use crate::metrics::table_of;

/// The time limit for a request that reads or writes items. Clients normally time out sooner.
const REQUEST_NANOS: u64 = 10 * Nanos::PER_SECOND;
/// The time limit for a request that manages a table. It is long because such a request is slow for a table with many
/// partitions.
const TABLE_NANOS: u64 = 60 * Nanos::PER_SECOND;
/// The longest time for which the router delays its response about a new table until the MemDS servers have the table's
/// routes.
const PRESENCE_NANOS_MAX: u64 = 2 * Nanos::PER_SECOND;
/// The interval between MemDS lookups while the router waits for a new table's routes.
const PRESENCE_PAUSE_NANOS: u64 = 5 * Nanos::PER_MILLI;

impl Router {
    /// Handles a complete frame from a client.
    pub(super) fn request(&mut self, conn: ConnId, frame: &Frame<'_>, envelope: &Envelope<'_>) {
        self.clients.asked(conn);
        let kind = Kind::from_wire(frame.kind).filter(|kind| kind.is_request());
        let caller = Caller {
            origin: Origin::Native,
            conn,
            correlation: frame.correlation,
            kind: kind.unwrap_or(Kind::ErrorReply),
            version: frame.message_version,
            table: kind.map_or(0, |kind| table_of(kind, frame.message_version, frame.payload)),
            asked_at: self.now,
            report: envelope.report,
            budget: envelope.budget,
            is_sheddable: false,
        };
        self.context.metrics.asked(caller.kind);
        if guard::is_request(frame) {
            self.context.metrics.answered();
            return self.clients.identify(conn, &self.identity());
        }
        if let Err(refusal) = self.take_in(caller, frame, envelope) {
            self.deliver_refusal(&caller, &refusal);
        }
    }

    fn take_in(
        &mut self,
        caller: Caller,
        frame: &Frame<'_>,
        envelope: &Envelope<'_>,
    ) -> Result<(), RouterRefusal> {
        let kind = match caller.kind {
            // `Feed`, `Restore`, `Change` and `Grants` requests need an operator's rights. The router rejects them,
            // because it would forward them under its own certificate, which would give any client those rights.
            Kind::ErrorReply
            | Kind::Lookup
            | Kind::Feed
            | Kind::Restore
            | Kind::Change
            | Kind::Grants => {
                let words = format!("a router does not serve message kind {}", frame.kind);
                return Err(RouterRefusal::new(ErrorCode::UnknownKind, words));
            }
            Kind::Admin => {
                let words =
                    "this is a router, which does not serve admin commands; send them to a node";
                return Err(RouterRefusal::constant(ErrorCode::InvalidRequest, words));
            }
            kind => kind,
        };
        let has_routers_fields = envelope.stamp.is_some() || envelope.tag.is_some();
        if !kind.has_layout(caller.version) || !envelope.suits(kind) || has_routers_fields {
            let words = kind.unsupported(caller.version, "router");
            return Err(RouterRefusal::new(ErrorCode::UnsupportedVersion, words));
        }
        if self.stop_by.is_some() {
            return Err(RouterRefusal::constant(ErrorCode::ShuttingDown, "the router is stopping"));
        }
        if kind == Kind::DescribeNode {
            let description = self.description();
            self.clients.reply(caller.conn, caller.correlation, &description);
            self.context.metrics.answered();
            return Ok(());
        }
        // A transaction's steps go on to the shards, which let it end.
        if self.contact.is_cut_off
            && kind != Kind::Transact
            && self.senders.is_application(caller.conn)
        {
            let refusal = RouterRefusal::constant(ErrorCode::Overloaded, super::contact::CUT_OFF);
            return Err(refusal.retry_after(Nanos::PER_SECOND));
        }
        self.submit(caller, frame.payload);
        Ok(())
    }

    /// Routes a request from a native client or from the DynamoDB API. Exactly one reply is delivered for it.
    pub(super) fn submit(&mut self, caller: Caller, payload: &[u8]) {
        let sender = self.senders.tag(&caller, self.now);
        let envelope_bytes = sender.as_deref().map_or(0, |it| Tag(it).encoded_bytes())
            + caller.budget.map_or(0, |_| FRAME_ALIGN);
        if payload.len() + envelope_bytes > PAYLOAD_BYTES_MAX {
            let words =
                "the request exceeds 16 MB in the item encoding; send fewer items at a time";
            return self.deliver_refusal(
                &caller,
                &RouterRefusal::constant(ErrorCode::InvalidRequest, words),
            );
        }
        if let Some(slot) = self.begin(caller, payload) {
            self.requests.at(slot).sender = sender;
            self.locate(slot);
        }
    }

    /// Stores the request in the table of requests in flight, and returns its slot. If the table is full, sends the
    /// client an `Overloaded` error and returns None.
    pub(super) fn begin(&mut self, caller: Caller, payload: &[u8]) -> Option<u32> {
        let patience = match caller.origin {
            Origin::Probe => health::PROBE_NANOS,
            _ if caller.kind.is_about_tables() => TABLE_NANOS,
            Origin::Http if caller.is_probe() => lookahead::PATIENCE_NANOS,
            _ => REQUEST_NANOS,
        };
        let slot = self.requests.begin(caller, payload, self.now + patience);
        if slot.is_none() {
            let refusal = RouterRefusal::constant(
                ErrorCode::Overloaded,
                "the router has too many requests in flight",
            );
            self.deliver_refusal(&caller, &refusal.retry_after(10 * Nanos::PER_MILLI));
        }
        slot
    }

    /// Extracts the request's keys and looks each one up on MemDS. Forwards the request at once if all routes are
    /// cached.
    pub(super) fn locate(&mut self, slot: u32) {
        let request = self.requests.at(slot);
        let caller = request.caller;
        let (payload, key) = (&request.payload, &mut request.key);
        let subject = keys::read(
            caller.kind,
            caller.is_eventual(),
            payload,
            &self.routes,
            key,
            &mut request.validated,
        );
        let subject = match subject {
            Ok(subject) => subject,
            Err(refusal) => return self.refuse(slot, &refusal),
        };
        let (table, ticket) = (subject.table, request.ticket);
        // In `forebay dev`, reads of the DynamoDB API always go to the leader, because tests written for DynamoDB Local
        // expect to read their own writes.
        let is_dev = caller.origin == Origin::Http && self.staleness_max_millis.is_none();
        let needs_leader = subject.needs_leader || is_dev;
        (request.table, request.needs_leader) = (table, needs_leader);
        request.search = Search::default();
        let is_asked = |known: &Option<_>| known.is_none() || !self.context.asks_on_miss_only;
        match subject.keys {
            Keys::Unknown => {
                request.stage = Stage::Table;
                self.lookups
                    .ask(Asked { slot, ticket, table, what: What::Table, known: None }, &[]);
            }
            Keys::Unfinished => {
                request.stage = Stage::Validation;
                self.pauses.push(Reverse((self.now + 1, slot, ticket)));
            }
            Keys::One => {
                request.stage = Stage::Route;
                let known = self.routes.find(table, request.key.as_bytes()).cloned();
                request.route.clone_from(&known);
                let what = What::Key(0);
                let is_known = known.is_some();
                if is_asked(&known) {
                    self.lookups
                        .ask(Asked { slot, ticket, table, what, known }, request.key.as_bytes());
                }
                self.count_known(is_known);
                if is_known {
                    self.start(slot);
                }
            }
            Keys::Several(keys) => {
                request.stage = Stage::Route;
                let mut batch = Box::new(Batch::new(keys));
                for (wanted, number) in batch.wanted.iter_mut().zip(0..) {
                    let known = self.routes.find(table, wanted.key.as_bytes()).cloned();
                    wanted.route.clone_from(&known);
                    let is_known = known.is_some();
                    if is_asked(&known) {
                        let asked = Asked { slot, ticket, table, what: What::Key(number), known };
                        self.lookups.ask(asked, wanted.key.as_bytes());
                    }
                    self.count_known(is_known);
                }
                self.requests.at(slot).batch = Some(batch);
                self.divide(slot);
            }
        }
    }

    fn count_known(&self, is_known: bool) {
        let metrics = &self.context.metrics;
        let counter = if is_known { &metrics.routes_known } else { &metrics.routes_awaited };
        counter.add(1);
    }

    /// Sends the pending MemDS lookups at the end of a turn of the event loop. If no MemDS server is connected, the
    /// requests without a cached route fail at once.
    pub(super) fn send_questions(&mut self) {
        let mut alone = Vec::new();
        let (requests, metrics) = (&mut self.requests, &self.context.metrics);
        let frames = self.lookups.send(&mut self.upstreams, self.now, |asked, servers| {
            if asked.what != What::Completeness {
                metrics.lookups.add(servers.into());
            }
            if asked.known.is_some() {
                return;
            }
            if let Some(search) = requests.search(asked) {
                search.asked += servers;
                if servers == 0 {
                    alone.push(asked.clone());
                }
            }
        });
        metrics.lookup_frames.add(frames);
        metrics.lookups_waiting.set(self.lookups.waiting() as u64);
        alone.iter().for_each(|asked| self.settle(asked));
    }

    /// Handles a MemDS server's response. Returns false if it is invalid.
    pub(super) fn server_frame(&mut self, at: u32, frame: &Frame<'_>) -> bool {
        let is_poll = match Kind::from_wire(frame.kind) {
            Some(Kind::AdminReply) => true,
            Some(Kind::ErrorReply) => !self.lookups.awaits(at, frame.correlation),
            _ => false,
        };
        if is_poll {
            self.upstreams.answered(at);
            self.keys_polled(frame);
            return true;
        }
        if frame.kind != Kind::LookupReply as u16
            || frame.message_version != version_of(Kind::LookupReply)
        {
            return false;
        }
        let Some(reply) = frame.message::<ArchivedLookupReply<'_>>() else { return false };
        let answers = &reply.answers;
        let Some(asked) = self.lookups.answered(at, frame.correlation, answers.len()) else {
            return false;
        };
        self.upstreams.answered(at);
        self.context.metrics.lookup_answers.add(answers.len() as u64);
        for (asked, answer) in asked.iter().zip(reply.resolved()) {
            if asked.what == What::Completeness {
                self.completeness(at, answer.state == AnswerState::Unknown as u8);
            } else {
                self.answer(asked, answer);
            }
        }
        self.lookups.keep(asked);
        true
    }

    fn completeness(&mut self, at: u32, is_complete: bool) {
        let has_been_ready = &self.context.metrics.has_been_ready;
        let awaits_policies =
            self.http.access.as_ref().is_some_and(|it| it.is_dev && !it.has_keys());
        if is_complete && !self.complete.contains(&true) && has_been_ready.get() > 0 {
            // A MemDS server is *complete* (knows all tables and partitions) again, after a period in which no server
            // was complete. The cluster may have been restored from backups during that period, so drop the cached
            // routes and table names. The restored cluster's routes would have lower ballots and epochs (versions of
            // their key ranges) than the cached routes. The cache would therefore take them for outdated, and ignore
            // them.
            self.routes.forget_ranges();
            self.names = Names::default();
        }
        self.complete[at as usize] = is_complete;
        self.observe();
        // A test suite calls `dev` as soon as it is ready, and may not retry.
        if is_complete && !awaits_policies {
            has_been_ready.set(1);
        }
    }

    /// Asks MemDS whether a cached table still exists. If it does not, the response removes the table from the cache.
    /// No request waits for this lookup.
    pub(super) fn check_table(&mut self, table: u64) {
        let what = What::CachedTable;
        self.lookups.ask(Asked { slot: u32::MAX, ticket: 0, table, what, known: None }, &[]);
    }

    /// Removes a table from the caches, because a MemDS server has responded that it no longer exists.
    pub(super) fn deny_table(&mut self, id: u64) {
        if let Some(table) = self.routes.table(id) {
            self.names.forget(&table.name);
        }
        self.routes.deny_table(id, self.now);
    }

    /// Handles a shard's rejection that may mean that the table was deleted. A node that was absent during the deletion
    /// still has a replica of the table, and that replica keeps redirecting requests. At a request's first such
    /// rejection, the router therefore asks MemDS whether the table exists. If it does not, MemDS's response removes
    /// the table's routes from the cache. At a later rejection, a request whose route is no longer cached waits for a
    /// new MemDS lookup, instead of trying further replicas. Returns true only if the request now waits for that
    /// lookup.
    pub(super) fn confirms_table(&mut self, slot: u32, code: ErrorCode) -> bool {
        let request = self.requests.at(slot);
        let (table, ticket) = (request.table, request.ticket);
        let is_suspect = matches!(code, ErrorCode::UnknownTable | ErrorCode::TooStale);
        if !request.has_checked_table {
            request.has_checked_table = is_suspect && table != 0;
            if request.has_checked_table {
                self.check_table(table);
            }
            return false;
        }
        let key = request.key.as_bytes();
        if !(is_suspect || code == ErrorCode::NotLeader) || self.routes.find(table, key).is_some() {
            return false;
        }
        self.lookups.ask(Asked { slot, ticket, table, what: What::Key(0), known: None }, key);
        (request.stage, request.route, request.search) = (Stage::Route, None, Search::default());
        true
    }

    fn answer(&mut self, asked: &Asked, answer: RouteAnswer<'_>) {
        if matches!(asked.what, What::Name | What::CachedName) {
            if !self.name_answered(asked, answer.table) {
                self.count_answer(asked, answer);
            }
            return;
        }
        if let What::FallbackName(table) = asked.what {
            self.fallback_name_answered(table, &answer);
            return self.count_answer(asked, answer);
        }
        if asked.what == What::CachedTable {
            if answer.state == AnswerState::Unknown as u8 {
                self.deny_table(asked.table);
            }
            return;
        }
        if matches!(asked.what, What::Boundaries | What::CachedBoundaries) {
            if !self.boundaries_answered(asked, answer) {
                self.count_answer(asked, answer);
            }
            return;
        }
        let (leader, partition) = (answer.leader, answer.partition);
        if let Some(known) = &asked.known
            && known.is_of(leader, partition)
        {
            return;
        }
        let route = self.learn(asked.table, leader, partition);
        if asked.known.is_some() {
            return;
        }
        if !answer.table.is_empty() && self.routes.table(asked.table).is_none() {
            self.routes.learn_table(asked.table, answer.table);
        }
        let has_table = self.routes.table(asked.table).is_some();
        let Some(request) = self.requests.get(asked.slot, asked.ticket) else { return };
        match (asked.what, request.stage, route) {
            (What::Table, Stage::Table, _) if has_table => return self.locate(asked.slot),
            (What::Key(number), Stage::Route, Some(route)) => {
                return self.found(asked.slot, number, route);
            }
            _ => {}
        }
        self.count_answer(asked, answer);
    }

    /// Counts a MemDS server's response that has not given the waiting request a route to proceed with. Once all
    /// queried servers have responded, `settle` decides whether the request completes, keeps waiting or fails.
    fn count_answer(&mut self, asked: &Asked, answer: RouteAnswer<'_>) {
        let Some(search) = self.requests.search(asked) else { return };
        search.has_table |= matches!(asked.what, What::Key(_)) && is_live_table(answer.table);
        match AnswerState::from_wire(answer.state) {
            Some(AnswerState::Known) if asked.what == What::Presence => search.known += 1,
            Some(AnswerState::Unknown) => search.unknown += 1,
            _ => search.silent += 1,
        }
        self.settle(asked);
    }

    fn learn(&mut self, table: u64, leader: u32, partition: &[u8]) -> Option<Arc<Route>> {
        if partition.is_empty() {
            return None;
        }
        let upstreams = &mut self.upstreams;
        let learned =
            self.routes.learn(table, leader, partition, |address| upstreams.shard(address));
        learned.iter().for_each(|route| self.paths.learn(route.record()));
        let metrics = &self.context.metrics;
        let counter =
            if learned.is_some() { &metrics.routes_learned } else { &metrics.records_refused };
        counter.add(1);
        learned
    }

    pub(super) fn found(&mut self, slot: u32, number: u16, route: Arc<Route>) {
        let request = self.requests.at(slot);
        match &mut request.batch {
            Some(batch) => {
                batch.wanted[usize::from(number)].route.get_or_insert(route);
                self.divide(slot);
            }
            None => {
                request.route = Some(route);
                self.start(slot);
            }
        }
    }

    /// Handles a lookup whose MemDS server disconnected before it responded.
    pub(super) fn unanswered(&mut self, asked: &Asked) {
        if asked.known.is_some() {
            return;
        }
        if let Some(search) = self.requests.search(asked) {
            search.silent += 1;
            self.settle(asked);
        }
    }

    /// Concludes a MemDS lookup that has not given its request a route, once all queried servers have responded or
    /// disconnected. Depending on their responses, the request completes, keeps waiting or fails.
    fn settle(&mut self, asked: &Asked) {
        let quorum = self.lookups.quorum();
        let Some(search) = self.requests.search(asked).copied().filter(Search::is_over) else {
            return;
        };
        if let What::FallbackName(_) = asked.what {
            let request = self.requests.at(asked.slot);
            return request.name_check.iter_mut().for_each(|it| it.until = self.now);
        }
        if asked.what == What::Presence {
            return match search.known == search.asked {
                true => self.present(asked.slot),
                false => self.look_for_presence_later(asked.slot),
            };
        }
        if search.has_table {
            return self.await_route(asked.clone());
        }
        let refusal = if search.unknown >= quorum && quorum > 0 {
            let words = "no table with this id exists";
            RouterRefusal::constant(ErrorCode::UnknownTable, words)
        } else if search.asked == 0 {
            let words = "the route to this key is not cached, and no MemDS server can be reached; keys with a \
                cached route are still served";
            RouterRefusal::constant(ErrorCode::Overloaded, words).retry_after(NO_ROUTE_NANOS)
        } else {
            no_route_yet()
        };
        self.refuse(asked.slot, &refusal);
    }

    /// Handles a table description that a node has returned for a client. The router delays this response until it can
    /// route requests to the table, because MemDS servers learn of a new table only some milliseconds after its
    /// creation.
    pub(super) fn described(&mut self, slot: u32, payload: &[u8]) {
        let Some(table) = describe::described(payload) else {
            let words = "the table's description has a newer format than this router supports; upgrade the router";
            return self
                .refuse(slot, &RouterRefusal::constant(ErrorCode::UnsupportedVersion, words));
        };
        let (id, kind) = (table.id.0, self.requests.at(slot).caller.kind);
        let is_new = self.routes.table(id).is_none();
        if kind != Kind::DescribeTable {
            self.names.forget(&table.name);
        }
        if kind == Kind::DeleteTable {
            self.routes.forget_table(id);
        } else if is_new {
            self.routes.know_table(table.record());
        }
        let keys = keys_to_look_for(&table, kind, is_new);
        let threads = self.context.ports.len();
        self.requests.replace_payload(slot, describe::for_clients(table, threads));
        if keys.is_empty() {
            return self.present(slot);
        }
        let until = self.now + PRESENCE_NANOS_MAX;
        let request = self.requests.at(slot);
        (request.table, request.stage, request.until) = (id, Stage::Presence, until);
        request.batch = Some(Box::new(Batch::new(keys)));
        self.look_for_presence(slot);
    }

    /// Asks MemDS for the route of every partition of a new table, to find out whether the MemDS servers know the table
    /// yet.
    fn look_for_presence(&mut self, slot: u32) {
        let request = self.requests.at(slot);
        request.search = Search::default();
        let (ticket, table, what) = (request.ticket, request.table, What::Presence);
        for wanted in request.batch.iter().flat_map(|batch| &batch.wanted) {
            let asked = Asked { slot, ticket, table, what, known: None };
            self.lookups.ask(asked, wanted.key.as_bytes());
        }
    }

    fn look_for_presence_later(&mut self, slot: u32) {
        let now = self.now;
        let request = self.requests.at(slot);
        if request.search.asked == 0 || now >= request.until {
            return self.present(slot);
        }
        self.pauses.push(Reverse((now + PRESENCE_PAUSE_NANOS, slot, request.ticket)));
    }

    /// Resumes a request after its retry delay.
    pub(super) fn pause_over(&mut self, slot: u32, ticket: u32) {
        match self.requests.get(slot, ticket).map(|request| request.stage) {
            Some(Stage::Validation) => self.locate(slot),
            Some(Stage::Pause) => self.start_again(slot),
            Some(Stage::Presence) => self.look_for_presence(slot),
            _ => {}
        }
    }
}

/// Whether `bytes` is a valid encoded `TableRecord`, and its table is not being deleted.
fn is_live_table(bytes: &[u8]) -> bool {
    let table = ItemRef::validate(bytes).ok().and_then(|item| TableRecord::from_item(item).ok());
    table.is_some_and(|table| table.status != TableStatus::Deleting)
}

/// Returns the keys whose routes MemDS must have before the client gets this table description. After a table was
/// created or configured, there is one key for each partition. After DescribeTable, there is a single key if the table
/// is new to this router (`is_new`).
fn keys_to_look_for(
    table: &TableDescription,
    kind: Kind,
    is_new: bool,
) -> Vec<forebay_core::key::KeyBuf> {
    let count = match kind {
        _ if table.status != TableStatus::Active => 0,
        Kind::CreateTable | Kind::ConfigureTable => table.partitions.len(),
        Kind::DescribeTable if is_new => 1,
        _ => 0,
    };
    let first_key = |hash: u64| {
        let mut key = forebay_core::key::KeyBuf::new();
        key.set_hash_bound(hash);
        key
    };
    table.partitions.iter().take(count).map(|range| first_key(range.hash_first)).collect()
}
