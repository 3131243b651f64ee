//! The start of the request path: checks a frame, applies admission control, and calls the
//! request's handler.
//!
//! ```text
//!   frame ─► envelope, kind ─► rights ─► admit ─► overload ─► throttle ─► lane ─► handler ─► Outcome
//! ```
//!
//! Responses on one connection can be sent in any order. Writes start in the order in which they were sent, unless a
//! write has to wait, or is queued behind another write that waits. A client that needs an order must wait for the
//! first response before it sends the second request.

use forebay_core::expression::work::Evaluation;
use forebay_core::ids::{GroupId, TableId};
use forebay_core::message::{
    ArchivedBatchGetRequest, ArchivedChangeRequest, ArchivedDescribeNodeRequest, ArchivedEventual,
    ArchivedFeedRequest, ArchivedGetRequest, ArchivedGrantsRequest, ArchivedQueryRequest,
    ArchivedRestoreRequest, ArchivedRoutesRequest, ArchivedScanRequest, BatchGetRequest,
    ChangeRequest, EVENTUAL_VERSION, Envelope, ErrorCode, GetRequest, Kind, QueryRequest,
    ScanRequest,
};
use forebay_core::retry::{LeaderTerm, Stamp};
use forebay_core::time::Nanos;
use forebay_core::transaction::Slices;
use forebay_storage::tree::PageRef;
use forebay_wire::guard;
use rkyv::Portable;
use rkyv::api::high::HighValidator;
use rkyv::bytecheck::CheckBytes;
use rkyv::rancor::Failure;

use super::caller::Mode;
use super::waiting::{HELD_BYTES_MAX, IN_FLIGHT_MAX};
use super::waiting::{Request, Wait};
use crate::audit::Sender;
use crate::frame::{Arrival, Frame};
use crate::machine::{ConnId, SendBuf};
use crate::metrics::table_of;
use crate::partition::{Blocked, Hold, Mark};
use crate::refusal::Refusal;
use crate::shard::control::identity;
use crate::shard::items::feed;
use crate::shard::items::query::PageBuilder;
use crate::shard::items::read::{Consistency, Gets};
use crate::shard::items::restore::not_an_operator;
use crate::shard::items::rows::StoredRows;
use crate::shard::items::transact::Extents;
use crate::shard::items::write::BatchProgress;
use crate::shard::scheduler::{Class, Lane};
use crate::shard::{Caller, Shard};

/// The result of a handler: what the shard does next with the request.
pub(in crate::shard) enum Outcome {
    /// The handler has responded, or has queued the request itself.
    Done,
    /// Read this page from disk, then run the request again from its saved progress.
    Fetch(PageRef, Option<Box<Progress>>),
    /// Run the request again from its saved progress when the wait ends.
    Wait(Wait, Option<Box<Progress>>),
    /// Send the response once the WAL or the group's log has reached the position that the [`Mark`] names.
    Answer(Mark, Request),
}

impl Outcome {
    /// Converts the reason why a request is blocked into a wait, or into an error.
    pub(in crate::shard) fn after(
        blocked: Blocked,
        progress: Option<Progress>,
    ) -> Result<Outcome, Refusal> {
        let progress = progress.map(Box::new);
        match blocked {
            Blocked::Page(page) => Ok(Outcome::Fetch(page, progress)),
            _ => blocked.may_wait().map(|()| Outcome::Wait(Wait::Space, progress)),
        }
    }

    /// The outcome that continues the request in a later turn, because this turn's budget is spent.
    pub(in crate::shard) fn next_turn(caller: Caller, progress: Option<Progress>) -> Outcome {
        Outcome::Wait(Wait::Turn(caller.table), progress.map(Box::new))
    }

    /// Converts a temporary error into a wait, so that the client does not see the error. Any other error is returned
    /// unchanged.
    pub(in crate::shard) fn wait_if_temporary(refusal: Refusal) -> Result<Outcome, Refusal> {
        match refusal.fence {
            Some(group) => Ok(Outcome::Wait(Wait::Fence(group), None)),
            None if refusal.is_temporary => Ok(Outcome::Wait(Wait::Space, None)),
            None => Err(refusal),
        }
    }
}

/// The saved progress of a request that has to wait.
#[derive(Debug)]
#[allow(clippy::large_enum_variant, reason = "it waits in a box")]
pub(in crate::shard) enum Progress {
    /// The page of results that a Query or a Scan has built so far.
    Page(PageBuilder),
    /// The items that a BatchGet has read so far.
    Gets(Gets),
    /// The operations that a BatchWrite has proposed so far.
    Writes(BatchProgress),
    /// The partly evaluated condition of a Put, a Delete or an Update. The `Hold`, if any, reserves the item's key, so
    /// that no other write changes the item until the evaluation continues.
    Condition(Evaluation, Option<Hold>),
    /// A partly executed step of a transaction. The `Hold`, if any, reserves the step's keys, so that no other write
    /// changes their items until the step continues.
    Transact(Slices, Extents, Option<Hold>),
    /// The progress of a partly executed batch of rows for an index or a stream, or from another region: how many rows
    /// the shard has proposed, or has skipped as outdated.
    Rows(StoredRows),
    /// The sender of a request that may get an audit record. It is saved because the connection may close while the
    /// request waits.
    Audited(Sender),
}

impl Progress {
    pub(in crate::shard) fn bytes(&self) -> usize {
        match self {
            Progress::Page(page) => page.held_bytes(),
            Progress::Gets(gets) => gets.items.len(),
            Progress::Transact(slices, extents, _) => slices.held_bytes() + extents.bytes(),
            Progress::Writes(_)
            | Progress::Condition(..)
            | Progress::Rows(_)
            | Progress::Audited(_) => 0,
        }
    }

    /// Whether a read has gathered enough for a partial response.
    pub(super) fn has_read(&self) -> bool {
        matches!(self, Progress::Page(page) if page.is_started())
            || matches!(self, Progress::Gets(gets) if gets.is_started())
    }

    /// Whether any of the request's writes has taken effect, or still may.
    pub(in crate::shard) fn has_written(&self) -> bool {
        matches!(self, Progress::Writes(batch) if batch.has_begun())
    }
}

/// A request's payload, while a handler runs.
pub(in crate::shard) enum Payload<'a> {
    /// The payload is still in the connection's buffer.
    Arrived(&'a [u8]),
    /// A copy, made when the request had to wait.
    Copied(SendBuf),
}

impl Payload<'_> {
    pub(in crate::shard) fn bytes(&self) -> &[u8] {
        match self {
            Payload::Arrived(bytes) => bytes,
            Payload::Copied(copy) => copy,
        }
    }

    pub(in crate::shard) fn len(&self) -> usize {
        self.bytes().len()
    }
}

pub(in crate::shard) fn message<T>(payload: &[u8]) -> Result<&T, Refusal>
where
    T: Portable + for<'c> CheckBytes<HighValidator<'c, Failure>>,
{
    rkyv::access::<T, Failure>(payload).map_err(|_| Refusal::malformed())
}

/// The id of the table that a client's request or a restore request addresses; 0 for other requests.
pub(in crate::shard) fn table_named(caller: Caller, payload: &[u8]) -> Result<u64, Refusal> {
    Ok(match caller.kind {
        Kind::Restore => match message::<ArchivedRestoreRequest<'_>>(payload)? {
            ArchivedRestoreRequest::Digest(scan) => scan.table.to_native(),
            ArchivedRestoreRequest::Load { batch, .. }
            | ArchivedRestoreRequest::Replace { batch, .. } => batch.table.to_native(),
        },
        _ => caller.table,
    })
}

pub(in crate::shard) fn is_read(kind: Kind) -> bool {
    matches!(kind, Kind::Get | Kind::BatchGet | Kind::Query | Kind::Scan)
}

pub(in crate::shard) fn is_write(kind: Kind) -> bool {
    matches!(kind, Kind::Put | Kind::Delete | Kind::Update | Kind::BatchWrite | Kind::Restore)
}

impl Shard {
    /// Handles the complete frames that a connection has sent, until backpressure pauses it.
    pub(in crate::shard) fn receive_requests(&mut self, conn: ConnId, bytes: &[u8], now: Nanos) {
        let Some(mut inbox) = self.requests.connections.take_inbox(conn) else { return };
        let mut wanted = self.requests.connections.wants_requests(conn);
        while wanted && let Some(request) = self.requests.next_deferred(conn) {
            self.resume(request);
            wanted = self.requests.connections.wants_requests(conn);
        }
        let mut handled = false;
        let result = inbox.receive_arrivals(bytes, wanted, |arrival| {
            handled = true;
            match arrival.has_no_envelope() {
                true => self.handle_frame(conn, &arrival.frame, &Envelope::EMPTY, now),
                false => self.open_frame(conn, arrival, now),
            }
            self.requests.connections.wants_requests(conn)
        });
        let has_room = self.requests.connections.restore_inbox(conn, inbox, handled, now);
        match result {
            Ok(()) if has_room => {}
            Ok(()) => self.requests.refuse_for_memory(conn),
            Err(error) => self.requests.refuse_stream(conn, error),
        }
    }

    /// Handles a frame that may have an *envelope*: optional fields around the message, such as a write's stamp.
    /// Rejects the frame if the envelope is malformed.
    #[inline(never)]
    fn open_frame(&mut self, conn: ConnId, arrival: &Arrival<'_>, now: Nanos) {
        if let Some((frame, envelope)) = &arrival.open() {
            return self.handle_frame(conn, frame, envelope, now);
        }
        let caller = Caller {
            conn,
            correlation: arrival.frame.correlation,
            arrived_at: now,
            ..Caller::internal()
        };
        self.requests.connections.asked(conn);
        self.requests.count_request(caller.kind);
        self.requests.refuse(caller, &Refusal::malformed());
    }

    /// Handles one complete frame.
    fn handle_frame(
        &mut self,
        conn: ConnId,
        frame: &Frame<'_>,
        envelope: &Envelope<'_>,
        now: Nanos,
    ) {
        self.requests.connections.asked(conn);
        let (kind, tag) =
            (Kind::from_wire(frame.kind).filter(|kind| kind.is_request()), envelope.tag);
        let table = kind.map_or(0, |kind| table_of(kind, frame.message_version, frame.payload));
        let mut caller = Caller {
            conn,
            correlation: frame.correlation,
            kind: kind.unwrap_or(Kind::ErrorReply),
            table,
            mode: match &envelope.stamp {
                None if frame.message_version == EVENTUAL_VERSION => Mode::Eventual,
                None => Mode::Plain,
                Some(stamp) => {
                    self.items.stamp = *stamp;
                    if stamp.term == LeaderTerm::NONE { Mode::Lookup } else { Mode::Stamped }
                }
            },
            report: envelope.report,
            budget: envelope.budget,
            may_be_shed: envelope.is_sheddable && self.requests.connections.is_router(conn),
            is_timed: false,
            queued_millis: envelope.queued_millis,
            has_saved_stamp: false,
            consumed_halves: 0,
            arrived_at: now,
            waited: Default::default(),
        };
        if caller.kind == Kind::DescribeNode {
            if self.requests.connections.refuses_old_client(conn, frame) {
                return;
            }
            // Answer a handshake before admission control can reject it. A client refuses a server that does not
            // show its identity.
            if guard::is_request(frame) {
                return self.handshake(caller, frame);
            }
        }
        self.requests.count_request(caller.kind);
        self.requests.connections.note_table(conn, table);
        let Some(kind) = kind else {
            let words = format!("unknown request kind {}", frame.kind);
            return self.requests.refuse(caller, &Refusal::new(ErrorCode::UnknownKind, words));
        };
        if !kind.has_layout(frame.message_version)
            || !envelope.suits(kind)
            || caller.is_stamped() && !self.requests.connections.is_node(conn)
        {
            let words = kind.unsupported(frame.message_version, "server");
            return self
                .requests
                .refuse(caller, &Refusal::new(ErrorCode::UnsupportedVersion, words));
        }
        if (tag.is_some() || self.requests.connections.is_limited(conn))
            && !self.authorize(caller, tag, frame.payload)
        {
            return;
        }
        if now >= self.control.contact.serves_until
            && let Some(refusal) = self.refuse_if_cut_off(caller, tag, frame.payload)
        {
            return self.requests.refuse(caller, &refusal);
        }
        if let Err(refusal) = self.admit(kind) {
            return self.requests.refuse(caller, &refusal);
        }
        if caller.mode == Mode::Lookup {
            return self.run(caller, Payload::Arrived(frame.payload), None);
        }
        let mut is_gated = false;
        if caller.may_be_shed && Class::of(kind, frame.payload) == Class::Client {
            match self.requests.controller.admit(table, caller.queued_since(), now) {
                Ok(must_wait) => (caller.is_timed, is_gated) = (true, must_wait),
                Err(overload) => {
                    return self.requests.shed(
                        caller,
                        Payload::Arrived(frame.payload),
                        Some(overload),
                    );
                }
            }
        }
        let wait = self.wait_on_arrival(caller, frame.payload, is_gated);
        let Shard { items, groups, requests, .. } = self;
        items.begin_request(frame.payload.len(), None);
        groups.begin_handler(now);
        // Fast paths: Gets and Puts are most of the load, so they look up their partition only
        // once, for both throttling and the handler.
        let outcome = match kind {
            Kind::Get if wait.is_none() && !caller.is_eventual() && !caller.reports_consumed() => {
                items.queue_get(groups, requests, caller, frame.payload)
            }
            Kind::Put if wait.is_none() => {
                items.throttle_and_put(groups, requests, caller, frame.payload)
            }
            // Reject an unauthorized restore request now, before it can be queued to wait for space. If it were
            // rejected after a wait, its connection might be closed by then, and the audit log could not name the
            // sender.
            Kind::Restore if !requests.connections.takes_commands(conn) => Err(not_an_operator()),
            _ if requests.recorder.watches(kind, frame.payload) => {
                let progress = Progress::Audited(requests.connections.sender(conn, tag));
                return self.run(caller, Payload::Arrived(frame.payload), Some(Box::new(progress)));
            }
            _ => return self.throttle_and_run(caller, frame.payload, wait),
        };
        if outcome.as_ref().is_err_and(|refusal| refusal.code == ErrorCode::UnknownTable) {
            // The fast paths know only this shard's tables. Run the request again on the general path, which redirects
            // it if another shard of this node has the table.
            return self.run(caller, Payload::Arrived(frame.payload), None);
        }
        self.apply_outcome(caller, Payload::Arrived(frame.payload), outcome);
        if self.items.coalesced.is_full() {
            self.read_coalesced();
        }
    }

    /// Responds to a connection's first frame.
    fn handshake(&mut self, caller: Caller, frame: &Frame<'_>) {
        let Shard { requests, groups, .. } = self;
        requests.connections.identify(caller.conn, &identity::reply(groups));
        // A router repeats the handshake to probe its network path. Those repetitions are not counted as requests.
        if !requests.connections.is_router(caller.conn) {
            requests.connections.set_router(caller.conn, frame);
            requests.count_request(caller.kind);
            requests.answered(caller);
        }
    }

    /// The general path: throttles the request, and then queues or runs it.
    fn throttle_and_run(&mut self, caller: Caller, payload: &[u8], wait: Option<Wait>) {
        let target = match self.items.throttle(&self.groups, caller, payload) {
            Ok(target) => target,
            Err(refusal) => return self.requests.refuse(caller, &refusal),
        };
        if let Some(wait @ (Wait::Share(lane) | Wait::Stalled(lane))) = wait {
            let mut is_exempt = false;
            if self.suggests_split(wait) {
                match target.or_else(|| self.items.target_of(&self.groups, caller, payload)) {
                    // Count the queued request for its partition. A high count suggests a split.
                    Some(target) => self.items.metering.admission.count_queued(target.group.0),
                    // The request consumes no capacity, is invalid, or is for another shard. It skips the queue, unless
                    // it is a write that the scheduler already tracks as in flight (`is_timed`).
                    None => is_exempt = !caller.is_timed,
                }
            }
            // The request waits if the limits on waiting requests allow it, or if earlier requests wait in its own lane
            // (the scheduler's queue for its table and class of request). If neither holds, other lanes alone have used
            // up the limits. The request is then served at once instead of being rejected.
            let may_wait = self.requests.waiting.can_queue(wait, payload.len())
                || self.requests.controller.has(lane);
            if may_wait && !is_exempt {
                return self.suspend(wait, caller, Payload::Arrived(payload), None);
            }
        }
        self.run(caller, Payload::Arrived(payload), None);
    }

    /// Rejects a request of any kind if the shard is stopping, has failed, or has full queues. The throughput limits of
    /// the table and the partition are checked later, by `Items::throttle`.
    fn admit(&self, kind: Kind) -> Result<(), Refusal> {
        if self.groups.stopping {
            return Err(Refusal::constant(ErrorCode::ShuttingDown, "the node is stopping"));
        }
        if self.groups.store.failure().is_some() {
            // `not_started` redirects the client to another replica. `DescribeNode` and admin commands concern this
            // particular node, so a redirect would not help them, and they get a plain failure.
            return Err(match kind {
                Kind::DescribeNode | Kind::Admin => Refusal::failed(),
                _ => self.groups.not_started(),
            });
        }
        if self.requests.waiting.counts().chosen >= IN_FLIGHT_MAX {
            return Err(Refusal::constant(ErrorCode::Overloaded, "too many writes in flight")
                .retry_after(10 * Nanos::PER_MILLI));
        }
        if self.requests.waiting.counts().held_bytes >= HELD_BYTES_MAX {
            return Err(Refusal::constant(
                ErrorCode::Overloaded,
                "the memory for waiting requests and responses is full",
            )
            .retry_after(10 * Nanos::PER_MILLI));
        }
        Ok(())
    }

    pub(in crate::shard) fn run(
        &mut self,
        caller: Caller,
        payload: Payload<'_>,
        progress: Option<Box<Progress>>,
    ) {
        // If other writes wait in this write's lane (the scheduler's queue for its table and class), queue this write
        // behind them, even if it has already waited for something else. Otherwise this write could take store space
        // that the scheduler would give to higher-priority writes (`Class::Owed`), or to another table.
        if !self.requests.controller.is_idle()
            && is_write(caller.kind)
            && caller.mode != Mode::Lookup
        {
            let lane = Lane::of(&self.groups, caller, payload.bytes());
            if let Some(wait) = self.requests.wait_behind(lane) {
                return self.suspend(wait, caller, payload, progress);
            }
        }
        let outcome = self.dispatch(caller, payload.bytes(), progress);
        self.apply_outcome(caller, payload, outcome);
    }

    pub(in crate::shard) fn dispatch(
        &mut self,
        caller: Caller,
        payload: &[u8],
        mut progress: Option<Box<Progress>>,
    ) -> Result<Outcome, Refusal> {
        self.groups.begin_handler(caller.arrived_at);
        if let Some(Progress::Audited(sender)) = progress.as_deref_mut() {
            return self.run_audited(caller, payload, std::mem::take(sender));
        }
        if let Some(Progress::Condition(_, hold) | Progress::Transact(.., hold)) =
            progress.as_deref_mut()
        {
            // While the request waited, its `Hold` reserved its keys against all writes. Release the keys now, or the
            // request would block its own write.
            drop(hold.take());
        }
        let table = TableId(table_named(caller, payload)?);
        if !self.groups.tables.add_foreign(table)? {
            return self.call_handler(caller, payload, progress);
        }
        let outcome = self.call_handler(caller, payload, progress);
        self.groups.tables.remove(table);
        outcome
    }

    pub(in crate::shard) fn call_handler(
        &mut self,
        caller: Caller,
        payload: &[u8],
        progress: Option<Box<Progress>>,
    ) -> Result<Outcome, Refusal> {
        // A batch is not charged to the turn's CPU budget here. The batch's handler charges for each item when it
        // validates that item.
        let is_batch = matches!(caller.kind, Kind::BatchWrite | Kind::Restore);
        self.items.begin_request(if is_batch { 0 } else { payload.len() }, progress.as_deref());
        if caller.has_saved_stamp {
            self.items.stamp =
                Stamp::from_bytes(payload.first_chunk().expect("`keep` has saved it"));
        }
        let progress = match progress {
            None if let Some(budget) = caller.budget => {
                Some(self.items.budgeted_page(budget, payload)?)
            }
            progress => progress,
        };
        if caller.is_eventual() {
            return self.dispatch_eventual(caller, payload, progress);
        }
        let Shard { items, control, groups, requests, .. } = self;
        match caller.kind {
            Kind::Put => items.put(groups, requests, caller, message(payload)?),
            Kind::Get => {
                let request = message::<ArchivedGetRequest<'_>>(payload)?;
                items.get(groups, requests, caller, request, Consistency::asked(request.consistent))
            }
            Kind::Delete => items.delete(groups, requests, caller, message(payload)?),
            Kind::Update => items.update(groups, requests, caller, message(payload)?),
            Kind::Query => {
                let request = message::<ArchivedQueryRequest<'_>>(payload)?;
                let consistency = Consistency::asked(request.consistent);
                items.query(groups, requests, caller, request, consistency, progress)
            }
            Kind::Scan => {
                let request = message::<ArchivedScanRequest<'_>>(payload)?;
                items.scan(groups, requests, caller, request, Consistency::Strong, progress)
            }
            Kind::BatchGet => {
                let request = message::<ArchivedBatchGetRequest<'_>>(payload)?;
                items.batch_get(groups, requests, caller, request, Consistency::Strong, progress)
            }
            Kind::BatchWrite => items.batch_write(groups, caller, message(payload)?, &[], progress),
            Kind::Restore => items.restore(groups, requests, caller, message(payload)?, progress),
            Kind::CreateTable => control.create_table(groups, requests, caller, message(payload)?),
            Kind::DescribeTable => {
                control.system.describe_table(groups, requests, caller, message(payload)?)
            }
            Kind::ListTables => {
                control.system.list_tables(groups, requests, caller, message(payload)?)
            }
            Kind::DeleteTable => control.delete_table(groups, requests, caller, message(payload)?),
            Kind::DescribeSettings => {
                control.system.describe_settings(groups, requests, caller, message(payload)?)
            }
            Kind::ConfigureTable => {
                let caps = items.metering.admission.caps();
                control.configure_table(groups, requests, caps, caller, message(payload)?)
            }
            Kind::Admin => {
                // Serve the queued Gets first. The admin command may split a partition, and Gets that arrived before
                // the command must be served before the split.
                self.read_coalesced();
                let Shard { items, control, groups, requests, .. } = self;
                groups.begin_handler(caller.arrived_at);
                control.admin(groups, requests, &items.metering, caller, message(payload)?)
            }
            Kind::DescribeNode => {
                message::<ArchivedDescribeNodeRequest>(payload)?;
                self.describe_node(caller);
                Ok(Outcome::Done)
            }
            Kind::Routes => {
                let request = message::<ArchivedRoutesRequest>(payload)?;
                control.publisher.handle_routes(&control.system, groups, caller, request)
            }
            Kind::Grants => {
                let request = message::<ArchivedGrantsRequest>(payload)?;
                items.metering.handle_grants(groups, requests, caller, request)
            }
            Kind::Feed => {
                let request =
                    rkyv::deserialize::<_, Failure>(message::<ArchivedFeedRequest>(payload)?);
                let request = request.map_err(|_| Refusal::malformed())?;
                feed::handle(groups, requests, caller, request)
            }
            Kind::Change => {
                if requests.connections.region(caller.conn).is_none() {
                    feed::check_certificate(requests, caller)?;
                }
                let request = message::<ArchivedChangeRequest>(payload)?;
                // Pass a request for a partition to its handler in serialized form. The request may be a batch of rows,
                // whose handler runs again after each wait, and deserializing the batch every time would be wasteful.
                if let ArchivedChangeRequest::Partition(group, request) = request {
                    let request = (GroupId(group.to_native()), request);
                    return items.change_partition(groups, requests, caller, request, progress);
                }
                match rkyv::deserialize::<_, Failure>(request).map_err(|_| Refusal::malformed())? {
                    ChangeRequest::Catalog(request) => {
                        let caps = items.metering.admission.caps();
                        control.system.change_catalog(groups, requests, caps, caller, request)
                    }
                    request => items.change(groups, requests, caller, request),
                }
            }
            Kind::Transact => items.transact(groups, requests, caller, message(payload)?, progress),
            Kind::Lookup => Err(Refusal::constant(
                ErrorCode::UnknownKind,
                "this is a storage node; send route lookups to a MemDS server",
            )),
            _ => {
                Err(Refusal::constant(ErrorCode::UnknownKind, "this message kind is not a request"))
            }
        }
    }

    /// Dispatches an eventually consistent read, which any storage replica may serve.
    fn dispatch_eventual(
        &mut self,
        caller: Caller,
        payload: &[u8],
        progress: Option<Box<Progress>>,
    ) -> Result<Outcome, Refusal> {
        let Shard { items, groups, requests, .. } = self;
        match caller.kind {
            Kind::Get => {
                let asked = message::<ArchivedEventual<GetRequest<'_>>>(payload)?;
                let consistency = Consistency::within(asked.staleness_max_millis);
                items.get(groups, requests, caller, &asked.read, consistency)
            }
            Kind::Query => {
                let asked = message::<ArchivedEventual<QueryRequest<'_>>>(payload)?;
                let consistency = Consistency::within(asked.staleness_max_millis);
                items.query(groups, requests, caller, &asked.read, consistency, progress)
            }
            Kind::Scan => {
                let asked = message::<ArchivedEventual<ScanRequest<'_>>>(payload)?;
                let consistency = Consistency::within(asked.staleness_max_millis);
                items.scan(groups, requests, caller, &asked.read, consistency, progress)
            }
            Kind::BatchGet => {
                let asked = message::<ArchivedEventual<BatchGetRequest<'_>>>(payload)?;
                let consistency = Consistency::within(asked.staleness_max_millis);
                items.batch_get(groups, requests, caller, &asked.read, consistency, progress)
            }
            _ => Err(Refusal::constant(
                ErrorCode::UnsupportedVersion,
                "only reads can be eventually consistent",
            )),
        }
    }

    fn describe_node(&mut self, caller: Caller) {
        let reply = self.groups.description();
        self.requests.connections.reply(caller.conn, caller.correlation, &reply);
        self.requests.answered(caller);
    }
}
