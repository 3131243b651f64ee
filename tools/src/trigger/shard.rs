//! Delivers one shard's records, a batch at a time in each of its [lanes](super::lanes).

use std::rc::Rc;
use std::time::{Duration, Instant};

use forebay_core::limits::ITEM_BYTES_MAX;
use forebay_core::plural::counted;
use forebay_server::console;
use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt as _, StreamExt as _};
use serde_json::{Value, json};
use tokio::sync::watch;
use tokio::task::{JoinHandle, spawn_local};
use tokio::time::sleep_until;

use super::handler::{Doubt, Invoked};
use super::lanes::Lanes;
use super::leases::ShardRow;
use super::queue::{Pending, Queue};
use super::report::Reached;
use super::response::Fault;
use super::session::Session;
use super::{Args, Result, Trigger};
use crate::api::endpoint::Rejection;
use crate::api::stream::{
    PAGE_RECORDS_MAX, POLL_INTERVAL, Position, RETAINED_SECONDS, retained_seconds,
};

/// Leaves space for a failure's other attributes.
const STORED_BYTES_MAX: usize = ITEM_BYTES_MAX - 8 * 1024;
/// How often a shard without records is marked as read.
const SEEN_SECONDS: u64 = 3600;
const EXPIRED: &str = "records may have expired before their delivery";

/// An invocation's lane, that lane's doubt, and the result. None if the handler was not invoked.
type Ended = (usize, Doubt, Option<Invoked>);

struct Delivery<'a> {
    session: &'a Rc<Session>,
    trigger: &'a Trigger,
    id: &'a str,
    stopped: watch::Receiver<bool>,
    iterator: Option<String>,
    /// When the next page may be read.
    fetch_at: Instant,
    has_ended: bool,
    lanes: Lanes,
    /// These tasks outlive a delivery that is dropped, so a handler that is still working keeps its permit.
    running: FuturesUnordered<JoinHandle<Ended>>,
    row: ShardRow,
    /// A gap is reported, and the read has not continued yet.
    is_in_gap: bool,
}

/// Returns the id when the shard is finished, given up or lost.
pub(super) async fn run(
    session: Rc<Session>,
    id: String,
    row: ShardRow,
    stopped: watch::Receiver<bool>,
) -> Result<String> {
    let (trigger, now) = (&*session.trigger, Instant::now());
    let Args { parallelization_factor, batch_size, batch_window, .. } = trigger.args;
    let window = Duration::from_secs(batch_window.unwrap_or(0).into());
    let mut lanes = Lanes::new(parallelization_factor.into(), batch_size.into(), window, now);
    lanes.read.clone_from(&row.checkpoint);
    let mut delivery = Delivery {
        session: &session,
        trigger,
        id: &id,
        stopped,
        iterator: None,
        fetch_at: now,
        has_ended: false,
        lanes,
        running: FuturesUnordered::new(),
        row,
        is_in_gap: false,
    };
    delivery.note_lag(None);
    delivery.run().await?;
    trigger.report.stats().reached.remove(&id);
    Ok(id)
}

impl Delivery<'_> {
    async fn run(&mut self) -> Result<()> {
        let (store, id, own) = (&self.trigger.store, self.id, &self.session.id);
        loop {
            if self.row.checkpoint != *self.lanes.checkpoint() {
                self.row.checkpoint.clone_from(self.lanes.checkpoint());
                if !store.set(id, own, "checkpoint", json!(self.row.checkpoint)).await? {
                    return Ok(());
                }
            }
            if self.has_ended && self.lanes.oldest().is_none() {
                for child in self.trigger.stream().children(id).await? {
                    store.add_shard(&child, false).await?;
                }
                return store
                    .set(id, own, "done", json!(store.endpoint.unix_seconds()))
                    .await
                    .map(drop);
            }
            let is_stopped = *self.stopped.borrow();
            if is_stopped && self.running.is_empty() {
                return store.set(id, own, "owner", Value::Null).await.map(drop);
            }
            let wake_at = if is_stopped { None } else { self.start_work().await? };
            let mut ended = tokio::select! {
                biased;
                Some(ended) = self.running.next() => Some(ended),
                () = sleep_until(wake_at.unwrap_or(self.fetch_at).into()), if wake_at.is_some() => None,
                _ = self.stopped.changed(), if !is_stopped => None,
            };
            while let Some(invocation) = ended {
                self.settle(invocation.expect("an invocation's task has panicked")).await?;
                ended = self.running.next().now_or_never().flatten();
            }
        }
    }

    /// Reads a page and starts invocations, as far as they are due. Returns when there is more to do, unless that
    /// depends on a running invocation.
    async fn start_work(&mut self) -> Result<Option<Instant>> {
        let fetches = self.next_fetch().is_some_and(|at| at <= Instant::now());
        // With many backlogged shards, further pages would only fill the memory.
        let is_backed_up =
            !self.running.is_empty() && self.trigger.handler.permits.available_permits() == 0;
        if fetches && (is_backed_up || !self.fetch().await?) {
            self.fetch_at = Instant::now() + POLL_INTERVAL;
        }
        let now = Instant::now();
        while let Some((_, index)) = self.lanes.next_due(self.has_ended).filter(|it| it.0 <= now) {
            self.invoke(index);
        }
        let due_at = self.lanes.next_due(self.has_ended).map(|(at, _)| at);
        let finish_at = (self.has_ended && self.lanes.oldest().is_none()).then_some(now);
        Ok([due_at, self.next_fetch(), finish_at].into_iter().flatten().min())
    }

    fn next_fetch(&self) -> Option<Instant> {
        (!self.has_ended && self.lanes.wants_records()).then_some(self.fetch_at)
    }

    /// Queues a page's records, and returns whether it had any.
    async fn fetch(&mut self) -> Result<bool> {
        let Trigger { args, arn, report, store, start_unix_seconds, .. } = self.trigger;
        if self.lanes.read.is_none() && self.iterator.is_none() {
            let found = match self.trigger.stream().after_expired(self.id).await {
                Err(error) if error.is_gap() => return self.pass_gap(error).await.map(|()| false),
                found => found?,
            };
            if let Some((expired_micros, iterator)) = found {
                self.check_expired(expired_micros).await?;
                self.iterator = Some(iterator);
            }
        }
        let position = Position {
            shard: self.id,
            iterator: self.iterator.as_deref(),
            after: self.lanes.read.as_deref(),
        };
        let limit =
            (usize::from(args.batch_size) * self.lanes.all.len()).clamp(100, PAGE_RECORDS_MAX);
        let page = match self.trigger.stream().read::<Value>(position, limit).await {
            Err(error) if error.is_gap() => return self.pass_gap(error).await.map(|()| false),
            page => page?,
        };
        if self.lanes.read.is_none() {
            // The new iterator has skipped whatever has expired meanwhile.
            if page.has_expired {
                self.iterator = None;
                return Ok(false);
            }
            self.check_start(self.iterator.is_none()).await?;
        }
        self.is_in_gap = false;
        (self.has_ended, self.iterator) =
            (page.next_shard_iterator.is_none(), page.next_shard_iterator);
        let malformed =
            || store.endpoint.malformed("a stream record lacks its sequence number or its time");
        let (mut newest, now) = (None, Instant::now());
        for mut record in page.records {
            // Indexing any other value would panic.
            record.as_object().ok_or_else(malformed)?;
            // In these two members, Lambda's event differs from the Streams API.
            record["eventSourceARN"] = json!(arn);
            if let Some(identity) = record.get_mut("userIdentity") {
                *identity =
                    json!({ "type": identity["Type"], "principalId": identity["PrincipalId"] });
            }
            let is_wanted =
                args.filter.is_empty() || args.filter.iter().any(|it| it.matches(Some(&record)));
            let record = Pending::new(&record).ok_or_else(malformed)?;
            newest = Some(record.created_unix_seconds);
            if is_wanted && record.created_unix_seconds >= *start_unix_seconds {
                self.lanes.push(record, now);
            } else {
                self.lanes.read = Some(record.sequence_number);
                report.stats().filtered += 1;
            }
        }
        self.note_lag(newest);
        Ok(newest.is_some())
    }

    /// Reports a gap if the shard's last expired record was to be delivered.
    async fn check_expired(&mut self, micros: u64) -> Result<()> {
        // Before cluster version 14, records were deleted without a trace, but only long after their shard had closed.
        if self.trigger.store.endpoint.unix_seconds()
            >= self.row.seen_unix_seconds + RETAINED_SECONDS
            && self
                .trigger
                .stream()
                .list()
                .await?
                .shards
                .iter()
                .any(|it| it.id == self.id && !it.is_closed)
        {
            self.mark_seen().await?;
        }
        if micros <= self.row.expired_micros || micros / 1_000_000 < self.trigger.start_unix_seconds
        {
            return Ok(());
        }
        self.report_gap(&micros.to_string(), EXPIRED).await?;
        self.row.expired_micros = micros;
        self.trigger.store.set(self.id, &self.session.id, "expired", json!(micros)).await.map(drop)
    }

    /// For servers that name no expired record. If the reader `has_begun` at the oldest record, only the shard's first
    /// sequence number or a short absence rules out a gap. That number is valid for a day.
    async fn check_start(&mut self, has_begun: bool) -> Result<()> {
        let (store, row) = (&self.trigger.store, &self.row);
        let now = store.endpoint.unix_seconds();
        let is_intact = match row
            .first
            .as_ref()
            .filter(|_| has_begun && now < row.added_unix_seconds + RETAINED_SECONDS)
        {
            Some(first) => self.trigger.stream().reaches_back(self.id, first).await?,
            None if has_begun => now < row.seen_unix_seconds + retained_seconds(&self.trigger.arn),
            None => now < row.seen_unix_seconds + RETAINED_SECONDS,
        };
        if !is_intact {
            self.report_gap(&now.to_string(), EXPIRED).await?;
        } else if now >= row.seen_unix_seconds + SEEN_SECONDS {
            self.mark_seen().await?;
        }
        Ok(())
    }

    /// Reports a gap once. `place` tells it from the shard's other gaps.
    async fn report_gap(&mut self, place: &str, cause: &str) -> Result<()> {
        if !std::mem::replace(&mut self.is_in_gap, true) {
            self.trigger.report_gap(&format!("{}/{place}", self.id), cause).await?;
        }
        self.row.first = None;
        self.trigger.store.set(self.id, &self.session.id, "first", Value::Null).await?;
        self.mark_seen().await
    }

    async fn mark_seen(&mut self) -> Result<()> {
        let store = &self.trigger.store;
        self.row.seen_unix_seconds = store.endpoint.unix_seconds();
        store
            .set(self.id, &self.session.id, "seen", json!(self.row.seen_unix_seconds))
            .await
            .map(drop)
    }

    /// As in Lambda, delivery goes on with the oldest record that is left.
    async fn pass_gap(&mut self, error: Rejection) -> Result<()> {
        if self.lanes.oldest().is_some() {
            return Ok(());
        }
        // This fails if the whole stream is gone.
        let is_listed =
            self.trigger.stream().list().await?.shards.iter().any(|it| it.id == self.id);
        self.iterator = None;
        if is_listed && error.kind == "ResourceNotFound" {
            return Ok(());
        }
        let now = self.trigger.store.endpoint.unix_seconds();
        let place = self.lanes.read.clone().unwrap_or_else(|| now.to_string());
        self.report_gap(&place, &format!("{EXPIRED} ({})", error.message)).await?;
        (self.lanes.read, self.has_ended) = (None, !is_listed);
        Ok(())
    }

    /// Starts the invocation of a lane's next batch.
    fn invoke(&mut self, index: usize) {
        let (session, stopped) = (Rc::clone(self.session), self.stopped.clone());
        let lane = &mut self.lanes.all[index];
        let (batch, mut doubt) = (lane.queue.batch().to_vec(), std::mem::take(&mut lane.doubt));
        lane.sent = batch.len();
        self.running.push(spawn_local(async move {
            let handler = &session.trigger.handler;
            let _permit = handler.permits.acquire().await;
            // The channel closes when the session drops the shard.
            let is_held = stopped.has_changed().is_ok()
                && !*stopped.borrow()
                && Instant::now() < session.valid_until.get();
            let invoked =
                if is_held { Some(handler.invoke(&batch, &mut doubt).await) } else { None };
            (index, doubt, invoked)
        }));
    }

    /// Takes an invocation's result.
    async fn settle(&mut self, (index, doubt, invoked): Ended) -> Result<()> {
        let (lane, report) = (&mut self.lanes.all[index], &self.trigger.report);
        let sent = std::mem::take(&mut lane.sent);
        lane.doubt = doubt;
        let Some(invoked) = invoked else {
            lane.retry_at = Instant::now() + POLL_INTERVAL;
            return Ok(());
        };
        let (fault, problem) = invoked.err().unzip();
        let was_stuck = lane.queue.is_stuck();
        let mut settled = lane.queue.settle(sent, fault);
        lane.doubt.note_delivered(settled.len());
        report.invoked(settled.len(), problem.as_ref().map(|it| &*it.summary));
        let problem = problem.unwrap_or_default();
        // A failed batch is first halved, until the record to blame is alone.
        let has_failed = fault.is_some_and(|it| it != Fault::Batch || sent == 1);
        if has_failed && self.should_give_up(&self.lanes.all[index].queue).await? {
            self.give_up(&self.lanes.all[index].queue, &problem.with_body()).await?;
            let lane = &mut self.lanes.all[index];
            (settled, lane.doubt) = (lane.queue.remove(1), Doubt::default());
        }
        let (lane, id) = (&mut self.lanes.all[index], self.id);
        lane.retry_at = Instant::now() + lane.queue.pause();
        match (was_stuck, lane.queue.is_stuck()) {
            (false, true) => console::note(&format!(
                "lane {index} of {id} is stuck at record {}, and its later records wait; repair the handler: {}",
                lane.queue.records[0].sequence_number, problem.summary
            )),
            (true, false) => console::note(&format!("lane {index} of {id} is no longer stuck")),
            _ => {}
        }
        if !settled.is_empty() {
            self.fetch_at = Instant::now();
        }
        self.note_lag(settled.last().map(|it| it.created_unix_seconds));
        Ok(())
    }

    /// Whether the queue's first record, which has just failed, has expired or has used up `--retries`.
    async fn should_give_up(&self, queue: &Queue) -> Result<bool> {
        let (Trigger { args, arn, store, .. }, record) = (self.trigger, &queue.records[0]);
        let now = store.endpoint.unix_seconds();
        if u32::try_from(args.retries).is_ok_and(|retries| queue.attempts > retries)
            || record.is_about_to_expire(now)
        {
            return Ok(true);
        }
        // No API reports a shorter retention, so ask whether the stream still has the record.
        Ok(now >= record.created_unix_seconds + retained_seconds(arn)
            && self.trigger.stream().has_trimmed(self.id, &record.sequence_number).await?)
    }

    /// Writes the queue's first record to the failure table.
    async fn give_up(&self, queue: &Queue, problem: &str) -> Result<()> {
        let (record, attempts) = (&queue.records[0], queue.attempts);
        let id = format!("{}/{}", self.id, record.sequence_number);
        let mut stored: Value = self.trigger.store.endpoint.parse(&record.json)?;
        let is_cut = record.json.len() > STORED_BYTES_MAX;
        if let Some(change) = stored["dynamodb"].as_object_mut().filter(|_| is_cut) {
            change.retain(|name, _| !name.ends_with("Image"));
        }
        let omitted = is_cut.then_some("images");
        let row = json!({ "record": stored.to_string(), "omitted": omitted, "attempts": attempts, "error": problem });
        self.trigger.store.add_failure(&id, row).await?;
        self.trigger.report.stats().failed += 1;
        console::note(&format!(
            "gave up on {id} after {}; it is in table {}",
            counted(attempts, "attempt"),
            self.trigger.store.failure_table
        ));
        Ok(())
    }

    /// The lag is the age of the oldest queued record, or else of the last one that was `seen`.
    fn note_lag(&self, seen: Option<u64>) {
        let oldest = self.lanes.oldest().map(|it| it.created_unix_seconds).or(seen);
        let lag_seconds =
            oldest.map_or(0, |it| self.trigger.store.endpoint.unix_seconds().saturating_sub(it));
        let stuck_lanes = self.lanes.all.iter().filter(|it| it.queue.is_stuck()).count() as u64;
        let reached = Reached { lag_seconds, at: Instant::now(), stuck_lanes };
        self.trigger.report.stats().reached.insert(self.id.to_owned(), reached);
    }
}
