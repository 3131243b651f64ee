//! One turn of the event loop. [`Shard::run_turn`] lists its steps in order.
//!
//! Before a turn, the event loop (io_uring or the simulator) delivers all network data and disk completions that are
//! ready. The turn then does the work that they made possible, and leaves its sends, disk operations and next wake-up
//! time in [`Effects`].

use forebay_core::message::ErrorCode;
use forebay_core::time::{Nanos, earliest};
use forebay_storage::store::StoreFailure;

use super::observe::observe_leave;
use super::request::waiting::Wait;
use super::{Clock, Shard};
use crate::machine::Effects;
use crate::partition::{Mark, Partition};
use crate::refusal::Refusal;
use crate::replication::Event;

/// How long a stopping shard tries to transfer its leaderships.
const HAND_OVER_NANOS_MAX: u64 = 500 * Nanos::PER_MILLI;
/// How long a stopping shard waits for clients to read their last responses.
const STOP_SEND_NANOS_MAX: u64 = Nanos::PER_SECOND;

impl Shard {
    /// Runs one turn. The order of the steps matters: for example, Gets are served before a split
    /// can be proposed, and leases are checked again before any response is sent.
    pub(super) fn run_turn(&mut self, now: Nanos, fx: &mut Effects) {
        self.groups.now = now;
        self.requests.set_time(now);
        self.read_coalesced();
        self.collect_loaded_pages();
        let fence_at = if self.groups.store.failure().is_some() {
            self.fail_everything(now);
            None
        } else {
            self.serve_lanes_before_followers();
            self.begin_replicating(now, fx);
            self.resume_waiting_requests(now)
        };
        let control_at = self.run_control_plane(now);
        self.serve_unpaused_connections(now);
        let sweeps_at = self.groups.check_sweeps();
        let queues_at = earliest([
            self.groups.load_new_partitions(),
            self.groups.tidy_logs(),
            self.resume_queue_waits(),
        ]);
        let locks_at = self.resume_lock_waits();
        let lanes_at = self.lanes_due_at();
        let store_at = self.write_proposals(now, fx);
        fx.wake_at =
            earliest([store_at, control_at, fence_at, sweeps_at, queues_at, locks_at, lanes_at]);
        self.run_again_if_work_remains(now, fx);
        self.stop_if_drained(now, fx);
        self.end_replicating(now, fx);
        let Shard { control, groups, requests, .. } = self;
        control.publisher.publish_routes(&control.system, groups, requests, now, fx);
        fx.run_again |= !self.groups.tables.publish();
        self.send_responses(now, fx);
        self.stop_if_writes_were_lost(fx);
        self.publish_metrics(now, fx);
    }

    fn collect_loaded_pages(&mut self) {
        self.groups.store.pages.take_loaded(&mut self.arrived);
    }

    /// Stops the Paxos members and fails every waiting request, after a store failure.
    fn fail_everything(&mut self, now: Nanos) {
        self.arrived.clear();
        self.groups.fail_replicas(now);
        self.requests.fail_all(&self.groups.not_started());
        self.observer.report_failure(&self.groups);
    }

    /// Feeds peer messages, WAL completions and timers to the Paxos members, and handles the
    /// resulting events.
    fn begin_replicating(&mut self, now: Nanos, fx: &mut Effects) {
        let Some(replication) = self.groups.replication.as_deref_mut() else { return };
        replication.begin_turn(&mut self.groups.store, now, fx);
        self.items.metering.admission.count_replicated(replication.members.taken_in());
        observe_leave(&self.groups.context.metrics, replication);
        if self.groups.stopping {
            let until = *self.hand_over_until.get_or_insert(now + HAND_OVER_NANOS_MAX);
            if now < until && replication.members.hand_over_all(&mut self.groups.store, now) == 0 {
                self.hand_over_until = Some(now);
            }
        }
        self.take_events(now);
        if let Some(replication) = self.groups.replication.as_deref_mut() {
            self.groups.clock.probe(replication, now);
        }
    }

    fn take_events(&mut self, now: Nanos) {
        let Some(replication) = self.groups.replication.as_deref_mut() else { return };
        let mut events = std::mem::take(&mut self.events);
        replication.take_events(&mut events);
        for event in events.drain(..) {
            match event {
                Event::Applied(group, slot) => {
                    self.groups.notify_services(group);
                    self.observer.note_applied(&mut self.groups, group);
                    self.groups.agenda.has_news |= self.control.system.group == Some(group);
                    self.groups.visit(group, Partition::tidy_soon);
                    self.resume_all(Wait::Chosen(Mark::Slot(group, slot, self.groups.term(group))));
                }
                Event::Leads(group) => {
                    self.groups.partitions.unloaded.push(group);
                    self.groups.watch.touched.insert(group);
                    self.groups.tables.follow(&self.groups.store, group);
                    self.control.publisher.leadership_changed(group);
                    self.items.metering.leadership_changed(&self.groups, group);
                    self.groups.agenda.feed_news.note(group, self.groups.now);
                    self.groups.context.metrics.leads_won.add(1);
                    if self.control.system.group == Some(group) {
                        self.control.system.forget();
                    }
                }
                Event::StepsDown(group) => {
                    self.control.publisher.leadership_changed(group);
                    self.items.metering.leadership_changed(&self.groups, group);
                    self.groups.context.metrics.leads_lost.add(1);
                    self.on_step_down(group);
                }
                Event::Table { from, step, table, description } => {
                    self.control.table_step(
                        &mut self.groups,
                        &mut self.requests,
                        from,
                        (step, table),
                        &description,
                        now,
                    );
                }
                Event::Member(from, step) => {
                    self.control.member_step(&mut self.groups, &mut self.requests, from, step, now)
                }
                Event::Divided(parent, child) => {
                    self.control.passed_split(&mut self.groups, parent, child);
                    let leads = self.groups.leads(parent);
                    self.groups.context.metrics.partitions_divided.add(leads.into());
                    if let Some(child) = child.filter(|_| leads) {
                        self.groups.expect_leader(child);
                    }
                }
                Event::Clock(from, step) => self.groups.clock_step(from, step),
                Event::Differs(group, difference) => self.groups.log_difference(group, &difference),
                Event::Contradicted(group, slot) => self.groups.log_contradiction(group, slot),
            }
        }
        self.events = events;
    }

    /// Resumes the requests and control-plane steps whose wait has ended. Returns the time at which requests next stop
    /// waiting for the first election in a split's child group, or None if there is no such wait.
    fn resume_waiting_requests(&mut self, now: Nanos) -> Option<Nanos> {
        self.control.load_system(&mut self.groups, &self.arrived, now);
        self.resume_page_waits();
        let fence_at = self.resume_fenced();
        self.resume_all(Wait::Chosen(Mark::Ticket(self.groups.store.wal.durable_ticket())));
        self.control.resume_system(&mut self.groups, &mut self.requests, now);
        self.serve_lanes();
        self.resume_slices();
        fence_at
    }

    /// Runs the control plane's periodic work. Returns when to run it again.
    fn run_control_plane(&mut self, now: Nanos) -> Option<Nanos> {
        let partitions_at = self.maintain_partitions(now);
        self.control.follow_policy(&mut self.groups, &mut self.requests, now);
        let audit_at = self.control.send_records(&mut self.groups, &mut self.requests, now);
        let system_at = self.control.run_system(&mut self.groups, &mut self.requests, now);
        let drops_at = self.control.confirm_drops(&mut self.groups, &mut self.requests, now);
        self.control.report_usage(
            &mut self.groups,
            &mut self.requests,
            &mut self.items.metering,
            now,
        );
        self.apply_capacities();
        let usage_at = self.items.metering.quotas.report_at();
        let warm_at = self.items.metering.warm.run(&mut self.groups, now);
        let relay_at =
            self.control.relay.run(&self.control.system, &self.groups, &mut self.requests, now);
        earliest([partitions_at, system_at, drops_at, warm_at, relay_at, audit_at, usage_at])
    }

    /// Replaces lost replicas, reports loads, and starts and reports splits.
    fn maintain_partitions(&mut self, now: Nanos) -> Option<Nanos> {
        let Shard { control, groups, requests, items, .. } = self;
        if groups.store.failure().is_some() {
            return None;
        }
        let heal_at = control.heal(groups, requests, now);
        control.report_loads(groups, requests, &items.metering, now);
        let split_at = control.size_splits.split_large(groups, now);
        if !groups.stopping {
            items.metering.split_hot(groups, now);
        }
        let report_at = control.report_splits(groups, requests, now);
        let closed_at = control.ask_about_closed(groups, requests, now);
        earliest([heal_at, split_at, report_at, closed_at])
    }

    /// Passes the changes of capacities and quotas that the control plane has received to admission control.
    pub(super) fn apply_capacities(&mut self) {
        for (table, notice) in self.control.capacities.drain(..) {
            self.items.metering.set_capacity(&self.groups, table, notice);
        }
        if let Some(states) = self.control.quota_states.take() {
            let metering = &mut self.items.metering;
            metering.quotas.apply(&mut metering.admission, &mut self.groups, states);
        }
    }

    /// Handles the buffered requests of connections whose backpressure has ended.
    fn serve_unpaused_connections(&mut self, now: Nanos) {
        while let Some(conn) = self.requests.connections.next_resumed() {
            self.receive_requests(conn, &[], now);
        }
        self.read_coalesced();
    }

    /// Queues this turn's proposals for the followers, and lets the store start its WAL batch and
    /// its background work. Returns when the store needs another turn.
    fn write_proposals(&mut self, now: Nanos, fx: &mut Effects) -> Option<Nanos> {
        self.groups.propose_all(now);
        let earlier = fx.disk.len();
        let work = self.groups.store.turn(now, &mut fx.disk);
        self.observer.wal.submitted(&fx.disk[earlier..], now);
        fx.run_again |= work.run_again;
        work.wake_at
    }

    /// Asks for another turn at once if the control plane or a request can make progress.
    fn run_again_if_work_remains(&mut self, now: Nanos, fx: &mut Effects) {
        fx.run_again |= self.control.has_work(&self.groups, now);
        // A page that a request waits for may have been loaded during this turn by another user of the page cache.
        self.collect_loaded_pages();
        let is_queued =
            self.requests.controller.end_turn(self.items.metering.admission.served_halves());
        fx.run_again |= is_queued || !self.arrived.is_empty();
        fx.run_again |= self.requests.waiting.counts().turn > 0;
        fx.run_again |= self.groups.agenda.holds.forget_ended();
    }

    /// Ends a clean stop once all requests have responses and the store is closed. Clients get a
    /// limited time to read their last responses.
    fn stop_if_drained(&mut self, now: Nanos, fx: &mut Effects) {
        let is_drained = self.groups.stopping
            && self.requests.waiting.is_drained()
            && self.groups.store.is_closed();
        if !is_drained {
            return;
        }
        let deadline = match self.stop_deadline {
            Some(deadline) => deadline,
            None => {
                self.requests.refuse_changes(&Refusal::constant(
                    ErrorCode::TableNotActive,
                    "the node is stopping; it completes the table's change after it restarts",
                ));
                *self.stop_deadline.insert(now + STOP_SEND_NANOS_MAX)
            }
        };
        // Close the client connections in every turn of the shutdown, and not only in the first, because routers
        // reconnect.
        self.requests.connections.end_all_with_notice();
        fx.stop = self.requests.connections.open_count() == 0 || now >= deadline;
        fx.wake_at = Some(deadline);
    }

    /// Sends the messages for peers. Also checks the leases a second time. If a lease may have expired since a read of
    /// this turn, the responses that relied on a lease are replaced by errors before they are sent.
    fn end_replicating(&mut self, now: Nanos, fx: &mut Effects) {
        let Some(replication) = self.groups.replication.as_deref_mut() else { return };
        if let Some(cluster) = &self.groups.context.cluster {
            let Clock(clock) = &cluster.clock;
            // Check the leases against a fresh clock reading. The check fails only if the thread was suspended during
            // the turn, so that a lease has expired after a read relied on it.
            let stand = replication.reads_stand(|| clock());
            self.requests.settle_leased(stand);
            if !stand {
                self.groups.context.metrics.turns_beyond_lease.add(1);
            }
        }
        fx.run_again |= self.groups.store.reports.any();
        replication.end_turn(now, fx);
    }

    /// Sends the responses of this turn, with any keepalives and throttling errors that are due.
    fn send_responses(&mut self, now: Nanos, fx: &mut Effects) {
        let frames_at = self.requests.admit_large_frames(now);
        let throttles_at = self.requests.connections.release_throttles(now);
        fx.wake_at = earliest([fx.wake_at, frames_at, throttles_at]);
        self.requests.connections.flush(fx);
        debug_assert!(
            self.requests.controller.has_ended_all() || !self.requests.waiting.is_drained()
        );
    }

    /// Stops the shard if a peer has seen a later state of this shard's WAL, which proves that the WAL has lost writes.
    /// The event loop that drives the shard then reopens the store.
    fn stop_if_writes_were_lost(&self, fx: &mut Effects) {
        let has_lost_writes =
            matches!(self.groups.store.failure(), Some(StoreFailure::Forgotten { .. }));
        fx.stop |= has_lost_writes && self.groups.store.has_ended();
    }

    /// Publishes the metrics if they are due. Otherwise schedules a turn for that, so that this
    /// turn's changes become visible even if the shard then goes idle.
    fn publish_metrics(&mut self, now: Nanos, fx: &mut Effects) {
        self.observe();
        if !self.published_at(now) || self.observer.owes_walk {
            let publish_at = self.groups.defer_if_idle(self.observer.publish_at);
            fx.wake_at = earliest([fx.wake_at, Some(publish_at)]);
        }
    }
}
