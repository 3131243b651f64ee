//! Delivers one shard's records, a batch at a time.

use std::rc::Rc;
use std::time::{Duration, Instant};

use forebay_core::limits::ITEM_BYTES_MAX;
use forebay_core::plural::counted;
use forebay_server::console;
use serde_json::{Value, json};
use tokio::sync::watch;

use super::handler::Doubt;
use super::leases::ShardRow;
use super::queue::{Pending, Queue};
use super::session::Session;
use super::{Result, Trigger};
use crate::api::endpoint::Rejection;
use crate::api::stream::{
    PAGE_RECORDS_MAX, POLL_INTERVAL, Position, RETAINED_SECONDS, retained_seconds,
};

/// Leaves space for a failure's other attributes.
const STORED_BYTES_MAX: usize = ITEM_BYTES_MAX - 8 * 1024;
/// How often a shard without records is marked as read.
const SEEN_SECONDS: u64 = 3600;
const EXPIRED: &str = "records may have expired before their delivery";

struct Delivery<'a> {
    session: &'a Session,
    trigger: &'a Trigger,
    id: &'a str,
    stopped: watch::Receiver<bool>,
    iterator: Option<String>,
    /// The sequence numbers of the last record that was read, and of the last one that is dealt with.
    read: Option<String>,
    handled: Option<String>,
    has_ended: bool,
    queue: Queue,
    row: ShardRow,
    /// A gap is reported, and the read has not continued yet.
    is_in_gap: bool,
    doubt: Doubt,
    /// When the batch window of the queued records ends.
    due_at: Instant,
}

/// Returns the id when the shard is finished, given up or lost.
pub(super) async fn run(
    session: Rc<Session>,
    id: String,
    row: ShardRow,
    stopped: watch::Receiver<bool>,
) -> Result<String> {
    let trigger = &*session.trigger;
    let mut delivery = Delivery {
        session: &session,
        trigger,
        id: &id,
        stopped,
        iterator: None,
        read: row.checkpoint.clone(),
        handled: row.checkpoint.clone(),
        row,
        is_in_gap: false,
        doubt: Doubt::default(),
        has_ended: false,
        queue: Queue::new(trigger.args.batch_size.into()),
        due_at: Instant::now(),
    };
    delivery.note_lag(None);
    delivery.run().await?;
    trigger.report.stats().reached.remove(&id);
    Ok(id)
}

impl Delivery<'_> {
    async fn run(&mut self) -> Result<()> {
        let (store, id, own) = (&self.trigger.store, self.id, &self.session.id);
        let mut checkpoint = self.handled.clone();
        while !*self.stopped.borrow() {
            let is_idle = !self.has_ended && !self.queue.is_full() && !self.fetch().await?;
            let mut pause = if is_idle { POLL_INTERVAL } else { Duration::ZERO };
            if !self.queue.records.is_empty()
                && (self.queue.is_full() || self.has_ended || Instant::now() >= self.due_at)
            {
                pause = self.deliver().await?;
            }
            if self.queue.records.is_empty() {
                self.handled.clone_from(&self.read);
            }
            if checkpoint != self.handled {
                checkpoint.clone_from(&self.handled);
                if !store.set(id, own, "checkpoint", json!(checkpoint)).await? {
                    return Ok(());
                }
            }
            if self.has_ended && self.queue.records.is_empty() {
                for child in self.trigger.stream().children(id).await? {
                    store.add_shard(&child, false).await?;
                }
                return store
                    .set(id, own, "done", json!(store.endpoint.unix_seconds()))
                    .await
                    .map(drop);
            }
            if !pause.is_zero() {
                let _ = tokio::time::timeout(pause, self.stopped.changed()).await;
            }
        }
        store.set(id, own, "owner", Value::Null).await.map(drop)
    }

    /// Queues a page's records, and returns whether it had any.
    async fn fetch(&mut self) -> Result<bool> {
        let Trigger { args, arn, report, start_unix_seconds, .. } = self.trigger;
        if self.read.is_none() && self.iterator.is_none() {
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
            after: self.read.as_deref(),
        };
        let limit = usize::from(args.batch_size).clamp(100, PAGE_RECORDS_MAX);
        let page = match self.trigger.stream().read::<Value>(position, limit).await {
            Err(error) if error.is_gap() => return self.pass_gap(error).await.map(|()| false),
            page => page?,
        };
        if self.read.is_none() {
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
        if self.queue.records.is_empty() {
            self.due_at =
                Instant::now() + Duration::from_secs(args.batch_window.unwrap_or(0).into());
        }
        let mut newest = None;
        for mut record in page.records {
            let change = &record["dynamodb"];
            let (Some(sequence_number), Some(created_unix_seconds)) = (
                change["SequenceNumber"].as_str().map(str::to_owned),
                change["ApproximateCreationDateTime"].as_f64().map(|it| it as u64),
            ) else {
                let problem = "a stream record lacks its sequence number or its time";
                return Err(self.trigger.store.endpoint.malformed(problem).into());
            };
            (self.read, newest) = (Some(sequence_number.clone()), Some(created_unix_seconds));
            // In these two members, Lambda's event differs from the Streams API.
            record["eventSourceARN"] = json!(arn);
            if let Some(identity) = record.get_mut("userIdentity") {
                *identity =
                    json!({ "type": identity["Type"], "principalId": identity["PrincipalId"] });
            }
            let is_wanted =
                args.filter.is_empty() || args.filter.iter().any(|it| it.matches(Some(&record)));
            if is_wanted && created_unix_seconds >= *start_unix_seconds {
                self.queue.records.push(Pending {
                    sequence_number,
                    created_unix_seconds,
                    json: record.to_string(),
                });
            } else {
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
        if !self.queue.records.is_empty() {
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
        let place = self.read.clone().unwrap_or_else(|| now.to_string());
        self.report_gap(&place, &format!("{EXPIRED} ({})", error.message)).await?;
        (self.read, self.has_ended) = (None, !is_listed);
        Ok(())
    }

    /// Invokes the handler once, and returns the pause that follows.
    async fn deliver(&mut self) -> Result<Duration> {
        let Trigger { args, handler, report, .. } = self.trigger;
        let permit = handler.permits.acquire().await;
        if *self.stopped.borrow() || Instant::now() >= self.session.valid_until.get() {
            return Ok(POLL_INTERVAL);
        }
        let (fault, problem) =
            handler.invoke(self.queue.batch(), &mut self.doubt).await.err().unzip();
        drop(permit);
        let mut settled = self.queue.settle(fault);
        self.doubt.note_delivered(settled.len());
        report.invoked(settled.len(), problem.as_deref());
        if u32::try_from(args.retries).is_ok_and(|retries| self.queue.attempts > retries) {
            self.give_up(&self.queue.records[0], &problem.unwrap_or_default()).await?;
            (settled, self.doubt) = (self.queue.remove(1), Doubt::default());
        }
        if let Some(last) = settled.pop() {
            self.note_lag(Some(last.created_unix_seconds));
            self.handled = Some(last.sequence_number);
        }
        Ok(self.queue.pause())
    }

    async fn give_up(&self, record: &Pending, problem: &str) -> Result<()> {
        let (id, attempts) =
            (format!("{}/{}", self.id, record.sequence_number), self.queue.attempts);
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
            self.trigger.args.failure_table
        ));
        Ok(())
    }

    /// The lag is the age of the first queued record, or else of the last one that was `seen`.
    fn note_lag(&self, seen: Option<u64>) {
        let oldest = self.queue.records.first().map(|it| it.created_unix_seconds).or(seen);
        let seconds =
            oldest.map_or(0, |it| self.trigger.store.endpoint.unix_seconds().saturating_sub(it));
        self.trigger.report.stats().reached.insert(self.id.to_owned(), (seconds, Instant::now()));
    }
}
