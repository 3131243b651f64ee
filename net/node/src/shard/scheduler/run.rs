//! The shard's side of the [`Controller`](super::controller::Controller): queues requests, reports each resource's
//! space, and runs or refuses the requests that the controller returns.

use forebay_core::message::Kind;
use forebay_core::overload::{Bottleneck, Overload};
use forebay_core::time::Nanos;
use forebay_storage::store::GroupOrdinal;

use super::controller::{Entry, Started, Supply};
use super::{Class, Lane};
use crate::metrics::Stage;
use crate::refusal::Refusal;
use crate::replication::Replication;
use crate::shard::groups::Groups;
use crate::shard::request::Requests;
use crate::shard::request::dispatch::{Outcome, Payload, is_read, is_write};
use crate::shard::request::waiting::{Request, Then, Wait};
use crate::shard::{Caller, Shard};

/// How often a lane looks for slack or for a brake's release, if nothing else causes a turn.
const LOOK_NANOS: u64 = 2 * Nanos::PER_MILLI;
/// The wait after which a service's request is overdue. It is well within the service's timeout.
const PATIENCE_NANOS: u64 = 500 * Nanos::PER_MILLI;

/// A request in a lane.
#[derive(Debug)]
pub(in crate::shard) struct Queued {
    /// [`Wait::Share`] or [`Wait::Stalled`].
    wait: Wait,
    pub(in crate::shard) request: Request,
    /// The group whose brake has stopped the request. It does not run again while that brake holds.
    braked: Option<GroupOrdinal>,
}

impl Groups {
    /// Whether [elastic work](Class::Elastic) may write so many bytes now.
    pub(in crate::shard) fn admits_elastic(&mut self, bytes: usize) -> bool {
        self.replication.as_deref_mut().is_none_or(|it| it.admits_elastic(&self.store, bytes))
    }

    /// Whether a service's request has waited so long that it must make progress, or report the progress so far.
    pub(in crate::shard) fn is_overdue(&self, caller: Caller) -> bool {
        self.now.since(caller.arrived_at) >= PATIENCE_NANOS || self.stopping
    }

    /// The resource that has no space for any of the lane's writes.
    fn exhausted_for(&self, lane: Lane) -> Option<Bottleneck> {
        let is_held = self.replication.as_deref().is_some_and(Replication::holds_writes);
        if !self.store.has_room(lane.tenant) {
            return Some(Bottleneck::Checkpoint);
        }
        (is_held && !self.store.checkpointer.shares.is_within_share(lane.tenant))
            .then_some(Bottleneck::Follower)
    }
}

impl Requests {
    /// The wait of a write behind those in the lane, if there are any. A wait for the CPU is no stall.
    pub(in crate::shard) fn wait_behind(&self, lane: Lane) -> Option<Wait> {
        match self.controller.bottleneck(lane) {
            Some(Bottleneck::Cpu) => Some(Wait::Share(lane)),
            _ => self.controller.has(lane).then_some(Wait::Stalled(lane)),
        }
    }

    /// Puts a request into its lane. `bottleneck` has just stopped it.
    pub(in crate::shard) fn enqueue(
        &mut self,
        wait: Wait,
        request: Request,
        bottleneck: Option<Bottleneck>,
    ) {
        let (Wait::Share(lane) | Wait::Stalled(lane)) = wait else {
            unreachable!("only these have a lane")
        };
        if wait.is_client_stall() {
            self.begin_stall(request.caller);
        }
        let entry = self.entry(wait, request);
        self.controller.push(lane, entry, bottleneck);
    }

    /// A write that has read a page counts as started, because reads for refused writes would keep the device from all
    /// others. One with any progress may have locked or written.
    fn entry(&mut self, wait: Wait, request: Request) -> Entry<Queued> {
        let caller = request.caller;
        let has_started =
            caller.waited_nanos(Stage::PageRead) > 0 || !matches!(request.then, Then::Run(_, None));
        self.waiting.count(wait, &request);
        let table = caller.is_timed.then_some(caller.table);
        let (unstarted, resumed) = if has_started { (None, table) } else { (table, None) };
        let request = Queued { wait, request, braked: None };
        Entry { since: caller.queued_since(), unstarted, resumed, request }
    }

    /// Stops timing a write that waits for an election, a split or a lock, because that is no overload.
    pub(in crate::shard) fn untime(&mut self, caller: &mut Caller) {
        if std::mem::take(&mut caller.is_timed) {
            self.controller.end(caller.table, false, self.now);
        }
    }

    /// Refuses a write because of overload.
    pub(in crate::shard) fn shed(
        &mut self,
        caller: Caller,
        payload: Payload<'_>,
        overload: Option<Overload>,
    ) {
        let refusal = Refusal::shed(overload).retry_after(self.controller.target_nanos / 4);
        self.metrics.writes_shed.add(1);
        overload.inspect(|it| self.metrics.bottlenecks[it.bottleneck as usize].add(1));
        match caller.may_be_shed {
            // A router holds a native client's write after this error, also a transaction's step.
            false => self.send_refusal(caller, &refusal),
            true => self.refuse_unstarted(caller, payload.bytes(), refusal),
        }
        self.done_with(payload);
    }

    /// Counts a client's write that begins to wait for space. A service's request does not count, because it pauses no
    /// connection, and waits on purpose.
    fn begin_stall(&mut self, caller: Caller) {
        self.connections.stalled(caller.conn, self.waiting.is_crowded());
        self.metrics.writes_stalled.add(1);
    }

    fn end_stall(&mut self, caller: Caller) {
        self.connections.unstalled(caller.conn, self.waiting.is_crowded());
        // Arrival approximates the start of the stall: a write stalls in its first turn, or as soon as its page is
        // read.
        self.metrics.writes_stalled_nanoseconds.add(self.now.since(caller.arrived_at));
    }
}

impl Shard {
    /// Where an arriving request has to wait, if it cannot run at once. `is_gated` is the controller's verdict on a
    /// timed write.
    #[inline]
    pub(in crate::shard) fn wait_on_arrival(
        &self,
        caller: Caller,
        payload: &[u8],
        is_gated: bool,
    ) -> Option<Wait> {
        let (Requests { controller, connections, .. }, is_read) =
            (&self.requests, is_read(caller.kind));
        let is_busy =
            controller.is_busy(self.items.metering.admission.served_halves(), caller.is_timed);
        let is_backlogged = is_read && connections.is_backlogged_router(caller.conn);
        if !(is_busy || is_gated || is_backlogged) && controller.is_idle()
            || !(is_read || is_write(caller.kind) || caller.is_timed)
        {
            return None;
        }
        let lane = Lane::of(&self.groups, caller, payload);
        if is_read {
            let replies = lane.of_replies(caller);
            return match is_backlogged || controller.has(replies) {
                true => Some(Wait::Share(replies)),
                false => (is_busy || controller.has(lane)).then_some(Wait::Share(lane)),
            };
        }
        let by_cpu = (is_busy && caller.kind != Kind::Restore).then_some(Wait::Share(lane));
        self.requests.wait_behind(lane).or(is_gated.then_some(Wait::Stalled(lane))).or(by_cpu)
    }

    /// Whether the partitions of the lane's requests may need a split: a second shard would serve them sooner.
    pub(in crate::shard) fn suggests_split(&self, wait: Wait) -> bool {
        match wait {
            Wait::Stalled(lane) => {
                self.requests.controller.bottleneck(lane) == Some(Bottleneck::Index)
            }
            _ => matches!(wait, Wait::Share(Lane { class: Class::Client | Class::Read, .. })),
        }
    }

    /// Refuses the writes that are too late, and runs queued requests while there is space.
    pub(in crate::shard) fn serve_lanes(&mut self) {
        if self.requests.controller.is_idle() {
            return;
        }
        let has_only_read = |it: &Queued| matches!(it.request.then, Then::Run(_, None));
        for (Queued { wait, mut request, .. }, overload) in
            self.requests.controller.expire(self.groups.now, has_only_read)
        {
            self.requests.waiting.uncount(wait, &mut request);
            let Request { caller, then: Then::Run(payload, _) } = request else {
                unreachable!("only requests are queued, never responses")
            };
            if wait.is_client_stall() {
                self.requests.end_stall(caller);
            }
            self.requests.shed(caller, Payload::Copied(payload), Some(overload));
        }
        self.requests.controller.begin_pass();
        while let Some((lane, entry)) = self.next_in_lanes() {
            self.serve(lane, entry.request);
        }
    }

    fn next_in_lanes(&mut self) -> Option<(Lane, Entry<Queued>)> {
        let (groups, Requests { controller, connections, waiting, .. }) =
            (&mut self.groups, &mut self.requests);
        let reads_most = waiting.counts().page > waiting.counts().chosen;
        let started = Started {
            bottleneck: if reads_most { Bottleneck::PageReads } else { Bottleneck::Follower },
            transit_nanos: groups.replication.as_deref().map_or(0, Replication::round_trip_nanos),
        };
        controller.next(started, |lane, Queued { request: Request { caller, .. }, braked, .. }| {
            match lane.class {
                Class::Replies(_)
                    if connections.is_backlogged_router(caller.conn) && !groups.stopping =>
                {
                    Supply::Exhausted(None)
                }
                Class::Read | Class::Replies(_) => Supply::Available,
                _ if let Some(bottleneck) = groups.exhausted_for(lane) => {
                    Supply::Exhausted(Some(bottleneck))
                }
                _ if braked.is_some_and(|it| groups.is_braked(it)) => Supply::Braked,
                Class::Elastic if !groups.is_overdue(*caller) && !groups.admits_elastic(0) => {
                    Supply::Exhausted(None)
                }
                _ => Supply::Available,
            }
        })
    }

    /// Runs one request of a lane.
    fn serve(&mut self, lane: Lane, Queued { wait, mut request, .. }: Queued) {
        self.requests.waiting.uncount(wait, &mut request);
        if lane.class == Class::Read
            && self.requests.connections.is_backlogged_router(request.caller.conn)
        {
            // A router that reads slowly must not hold up the table's reads from other routers.
            self.requests.enqueue(Wait::Share(lane.of_replies(request.caller)), request, None);
            return self.requests.controller.served(lane, 0);
        }
        let Request { mut caller, then: Then::Run(payload, progress) } = request else {
            unreachable!("only requests are queued, never responses")
        };
        let before = self.items.metering.admission.served_halves();
        let progress =
            match self.dispatch(caller, &payload, progress).or_else(Outcome::wait_if_temporary) {
                Ok(Outcome::Wait(Wait::Space, progress)) => progress,
                outcome => {
                    self.apply_outcome(caller, Payload::Copied(payload), outcome);
                    if wait.is_client_stall() {
                        self.requests.end_stall(caller);
                    }
                    let cost = self.items.metering.admission.served_halves() - before;
                    return self.requests.controller.served(lane, cost);
                }
            };
        let (bottleneck, group) = self.groups.agenda.bottleneck.take().unzip();
        if bottleneck.is_none() {
            self.requests.untime(&mut caller);
        }
        if !wait.is_client_stall() && Wait::Stalled(lane).is_client_stall() {
            self.requests.begin_stall(caller);
        }
        let mut entry = self
            .requests
            .entry(Wait::Stalled(lane), Request { caller, then: Then::Run(payload, progress) });
        entry.request.braked = group.filter(|_| bottleneck == Some(Bottleneck::Index));
        self.requests.controller.put_back(lane, entry, bottleneck);
    }

    /// Serves the lanes if it is their turn to go before the entries that followers here have buffered.
    pub(in crate::shard) fn serve_lanes_before_followers(&mut self) {
        let due = self.groups.replication.as_deref().filter(|it| it.members.do_leaders_go_first());
        let Some(before_bytes) = due.map(Replication::proposed_bytes) else { return };
        self.serve_lanes();
        let replication = self.groups.replication.as_deref_mut().expect("it was just found");
        replication.members.count_gone_first(replication.proposed_bytes() - before_bytes);
    }

    /// When the lanes need a turn although nothing arrives.
    pub(in crate::shard) fn lanes_due_at(&self) -> Option<Nanos> {
        self.requests.controller.needs_timer().then(|| self.groups.now + LOOK_NANOS)
    }
}
