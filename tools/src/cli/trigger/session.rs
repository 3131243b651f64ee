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
use super::store::Store;
use super::{Args, Result, Trigger, shard, usage};
use crate::cli::api::stream::{PAGE_SHARDS, POLL_INTERVAL, Stream};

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
}

/// Stores where a new trigger starts, and returns the stored time.
pub(super) async fn define(store: &Store, arn: &str, args: &Args) -> Result<u64> {
    let (endpoint, handler) = (&store.endpoint, xxh3_64(args.url.as_str().as_bytes()));
    loop {
        match store.definition().await? {
            Some((start, its)) if its == handler || args.name.is_some() => return Ok(start),
            // Each handler would get only a part of the records.
            Some(_) => {
                return Err(usage(
                    "the table's default trigger began with another --url: add --name NAME for a second trigger, or \
                     --name default to continue that one",
                ));
            }
            None => {}
        }
        let listed = Stream { endpoint, arn }.list().await?.shards;
        let start = if args.latest { endpoint.unix_seconds() } else { 0 };
        for shard in &listed {
            store
                .add_shard(&shard.id, shard.parent.as_deref(), args.latest && shard.is_closed)
                .await?;
        }
        // These have expired before the trigger began, so they are no gap.
        for parent in store.rows().await?.missing_parents() {
            store.add_shard(parent, None, true).await?;
        }
        store.define(start, handler).await?;
    }
}

/// Begins a new session whenever the other processes have ended one.
pub(super) async fn run(trigger: &Rc<Trigger>, is_signalled: impl Fn() -> bool) -> Result<()> {
    let is_stopping = Cell::new(false);
    let should_stop = || {
        is_stopping.update(|it| it || is_signalled());
        is_stopping.get()
    };
    loop {
        let id = format!("{:016x}", rand::random::<u64>());
        let session = Rc::new(Session {
            trigger: Rc::clone(trigger),
            id,
            valid_until: Instant::now().into(),
        });
        trigger.store.add_process(&session.id, trigger.args.lease).await?;
        tokio::select! {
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
                        console::note("the stream is disabled, and has no more records");
                        break;
                    }
                    list_at = Instant::now() + LIST_INTERVAL * pages * rows.processes.len() as u32;
                }
            }
            sleep(POLL_INTERVAL).await;
        }
        self.stops.values().for_each(|it| _ = it.send_replace(true));
        self.running.join_all().await.into_iter().try_for_each(|it| it.map(drop))
    }

    async fn balance(&mut self, session: &Rc<Session>, rows: &mut Rows) -> Result<()> {
        let Trigger { store, report, .. } = &*session.trigger;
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
            let Some(checkpoint) = store.claim(id, row, &session.id).await? else { continue };
            let (stop, stopped) = watch::channel(false);
            self.stops.insert(id.clone(), stop);
            self.running.spawn_local(shard::run(
                Rc::clone(session),
                id.clone(),
                checkpoint,
                stopped,
            ));
        }
        report.stats().unclaimed = free.len() as u64;
        Ok(())
    }

    /// Gives every shard a row. Returns whether the stream has ended, and all of it is delivered.
    async fn discover(&mut self, trigger: &Trigger, rows: &Rows) -> Result<bool> {
        let (store, listing) = (&trigger.store, trigger.stream().list().await?);
        let new =
            Vec::from_iter(listing.shards.iter().filter(|it| !rows.shards.contains_key(&it.id)));
        for shard in &new {
            store.add_shard(&shard.id, shard.parent.as_deref(), false).await?;
        }
        self.absences = rows
            .missing_parents()
            .map(|id| (id.clone(), self.absences.get(id).unwrap_or(&0) + 1))
            .collect();
        // The task that takes such a shard reports the gap.
        for (id, _) in self.absences.iter().filter(|(_, count)| **count >= ABSENCES_MAX) {
            store.add_shard(id, None, false).await?;
        }
        for id in rows.obsolete(&listing.shards, store.endpoint.unix_seconds()) {
            store.remove_shard(id).await?;
        }
        Ok(listing.status == "DISABLED"
            && new.is_empty()
            && rows.shards.values().all(|it| it.done_unix_seconds.is_some()))
    }
}
