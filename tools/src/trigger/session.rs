//! One lease of a process: it renews that lease, finds new shards, and runs a task for each shard that it holds.

use std::cell::Cell;
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::{Duration, Instant};

use forebay_server::console;
use rand::seq::SliceRandom as _;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::sleep;
use xxhash_rust::xxh3::xxh3_64;

use super::leases::{Beats, Rows};
use super::store::{Definition, Store};
use super::{Args, Result, Trigger, shard, usage};
use crate::api::stream::{Listed, PAGE_SHARDS, POLL_INTERVAL, Stream};

const REVIEW_INTERVAL: Duration = Duration::from_secs(1);
/// For each page of a listing and each process, so that a large stream costs no more requests a second.
const LIST_INTERVAL: Duration = Duration::from_secs(2);
/// One listing may lack a shard by chance.
const ABSENCES_MAX: u32 = 3;

/// What a shard's task knows of its process.
pub(super) struct Session {
    pub(super) trigger: Rc<Trigger>,
    pub(super) id: String,
    /// No other process can have taken a shard before then.
    pub(super) valid_until: Cell<Instant>,
    /// A renewal was late, so those of the other processes may have been too.
    has_lapsed: Cell<bool>,
}

fn handler_hash(args: &Args) -> u64 {
    xxh3_64(args.url.as_str().as_bytes())
}

/// The stored definition, unless the trigger is new.
pub(super) async fn stored_definition(store: &Store, args: &Args) -> Result<Option<Definition>> {
    match store.definition().await? {
        // Each handler would get only a part of the records.
        Some(it) if it.handler != handler_hash(args) && args.name.is_none() => Err(usage(
            "the table's default trigger began with another --url: add --name NAME for a second trigger, or \
             --name default to continue that one",
        )),
        found => Ok(found),
    }
}

/// Stores where a new trigger starts, and returns the stored definition.
pub(super) async fn define(store: &Store, arn: &str, args: &Args) -> Result<Definition> {
    let endpoint = &store.endpoint;
    loop {
        if let Some(definition) = stored_definition(store, args).await? {
            return Ok(definition);
        }
        let stream = Stream { endpoint, arn };
        let listed = stream.list().await?.shards;
        let now = endpoint.responded_unix_seconds.get().unwrap_or_else(|| endpoint.unix_seconds());
        let start = if args.latest { now } else { 0 };
        // What has expired before the trigger began is no gap.
        for mut shard in listed {
            let mut is_done = args.latest && shard.is_closed;
            let mut expired_micros = 0;
            if let Some(first) = shard.first.as_ref().filter(|_| !is_done)
                && !stream.reaches_back(&shard.id, first).await?
            {
                shard.first = None;
                match stream.after_expired(&shard.id).await {
                    Err(error) if error.is_gap() => is_done = shard.is_closed,
                    found => expired_micros = found?.map_or(0, |it| it.0),
                }
            }
            store.add_shard_after(&shard, is_done, expired_micros).await?;
        }
        let listed = stream.list().await?.shards;
        for parent in
            store.rows().await?.missing_parents().filter(|id| listed.iter().all(|it| it.id != **id))
        {
            store.add_shard(&Listed { id: parent.clone(), ..Listed::default() }, true).await?;
        }
        store.define(start, handler_hash(args)).await?;
    }
}

/// Begins a new session whenever the other processes have ended one. Returns at a signal, or at the stream's end.
pub(super) async fn run(trigger: &Rc<Trigger>, should_stop: &impl Fn() -> bool) -> Result<()> {
    let Args { url, filter, lease, .. } = &trigger.args;
    let options = xxh3_64(format!("{url} {filter:?}").as_bytes());
    if trigger.store.rows().await?.processes.values().any(|it| it.options != options) {
        console::note(
            "warning: another process of this trigger has another --url or --filter, and each gets only some shards",
        );
    }
    loop {
        let (id, valid_until) = (format!("{:016x}", rand::random::<u64>()), Instant::now().into());
        let session = Rc::new(Session {
            trigger: Rc::clone(trigger),
            id,
            valid_until,
            has_lapsed: false.into(),
        });
        trigger.store.add_process(&session.id, *lease, options).await?;
        // Without the endpoint, nothing can be handed over.
        let abandoned = async {
            while !should_stop() || session.valid_until.get().elapsed() < REVIEW_INTERVAL {
                sleep(POLL_INTERVAL).await;
            }
        };
        tokio::select! {
            () = abandoned => return Ok(()),
            lost = session.renew() => lost?,
            ended = Tasks::default().run(&session, should_stop) => {
                ended?;
                return trigger.store.remove_process(&session.id, u64::MAX).await.map(drop);
            }
        }
        trigger.report.stats().reached.clear();
        console::note(
            "this process was silent for longer than --lease, and has lost its shards; joining again",
        );
    }
}

impl Session {
    /// Returns when the lease is lost.
    async fn renew(&self) -> Result<()> {
        let lease = Duration::from_secs(self.trigger.args.lease.into());
        loop {
            let sent_at = Instant::now();
            if !self.trigger.store.beat(&self.id).await? {
                return Ok(());
            }
            self.has_lapsed.update(|it| it || Instant::now() > self.valid_until.get());
            // The other half is for the last invocations to end.
            self.valid_until.set(sent_at + lease / 2);
            self.trigger.report.stats().leased_until = Some(sent_at + lease);
            sleep(lease / 6).await;
        }
    }
}

#[derive(Default)]
struct Tasks {
    /// Each returns its shard's id.
    running: JoinSet<Result<String>>,
    /// By shard. True asks the task to give it up.
    stops: BTreeMap<String, watch::Sender<bool>>,
    beats: Beats,
    /// How many listings in a row have lacked an awaited parent.
    absences: BTreeMap<String, u32>,
}

impl Tasks {
    async fn run(mut self, session: &Rc<Session>, should_stop: impl Fn() -> bool) -> Result<()> {
        let (trigger, mut review_at, mut list_at) =
            (&session.trigger, Instant::now(), Instant::now());
        while !should_stop() {
            while let Some(ended) = self.running.try_join_next() {
                self.stops.remove(&ended.expect("a shard's task has panicked")?);
                review_at = Instant::now();
            }
            if Instant::now() >= review_at {
                let mut rows = trigger.store.rows().await?;
                let pages = 1 + (rows.shards.len() / PAGE_SHARDS) as u32;
                review_at = Instant::now() + REVIEW_INTERVAL * pages.min(10);
                self.balance(session, &mut rows).await?;
                if Instant::now() >= list_at {
                    if self.discover(trigger, &rows).await? {
                        break;
                    }
                    if rows.shards.is_empty() {
                        review_at = Instant::now();
                    }
                    list_at = Instant::now() + LIST_INTERVAL * pages * rows.processes.len() as u32;
                }
            }
            sleep(POLL_INTERVAL).await;
        }
        if should_stop() {
            console::note("stopping after the running invocations; a second signal stops at once");
        }
        self.stops.values().for_each(|it| _ = it.send_replace(true));
        self.running.join_all().await.into_iter().try_for_each(|it| it.map(drop))
    }

    async fn balance(&mut self, session: &Rc<Session>, rows: &mut Rows) -> Result<()> {
        let Trigger { store, report, .. } = &*session.trigger;
        if session.has_lapsed.take() || Instant::now() > session.valid_until.get() {
            self.beats = Beats::default();
        }
        for (id, beat) in self.beats.expired(rows, Instant::now()) {
            if id != session.id && store.remove_process(&id, beat).await? {
                console::note(&format!("process {id} is silent, so its shards are free"));
                rows.processes.remove(&id);
            }
        }
        let share = rows.share();
        self.stops
            .values()
            .filter(|it| !*it.borrow())
            .skip(share)
            .for_each(|it| _ = it.send_replace(true));
        let mut free = Vec::from_iter(
            rows.available(&session.id).filter(|(id, _)| !self.stops.contains_key(*id)),
        );
        // Processes that start together then rarely want the same shard.
        free.shuffle(&mut rand::rng());
        while self.stops.len() < share
            && let Some((id, row)) = free.pop()
        {
            let Some(row) = store.claim(id, row, &session.id).await? else { continue };
            let (stop, stopped) = watch::channel(false);
            self.stops.insert(id.clone(), stop);
            self.running.spawn_local(shard::run(Rc::clone(session), id.clone(), row, stopped));
        }
        report.stats().unclaimed = free.len() as u64;
        Ok(())
    }

    /// Gives every shard a row. Returns whether the stream has ended, and all of it is delivered.
    async fn discover(&mut self, trigger: &Trigger, rows: &Rows) -> Result<bool> {
        let (store, listing) = (&trigger.store, trigger.stream().list().await?);
        let (new, is_break) = rows.additions(&listing.shards);
        if is_break {
            trigger
                .report_gap(
                    &new[0].id,
                    "the stream has restarted, as after a recovery, and may lack writes",
                )
                .await?;
        }
        for shard in &new {
            store.add_shard(shard, false).await?;
        }
        self.absences = rows
            .missing_parents()
            .map(|id| (id.clone(), self.absences.get(id).unwrap_or(&0) + 1))
            .collect();
        // The task that takes such a shard reports the gap.
        for (id, _) in self.absences.iter().filter(|(_, count)| **count >= ABSENCES_MAX) {
            store.add_shard(&Listed { id: id.clone(), ..Listed::default() }, false).await?;
        }
        for id in rows.obsolete(&listing.shards, store.endpoint.unix_seconds()) {
            store.remove_shard(id).await?;
        }
        Ok(listing.status == "DISABLED"
            && new.is_empty()
            && rows.shards.values().all(|it| it.done_unix_seconds.is_some()))
    }
}
