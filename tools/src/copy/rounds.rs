//! The copy's main loop: it alternates between the stream and the scan, judges differences, and reports.
//!
//! *Invariant*: a switch is called safe only after a comparison that began when the writes had ended. `--trust-stream`
//! finishes without one, and without that verdict, if the stream is unbroken since before the scan or a comparison.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use forebay_core::plural::counted;
use forebay_server::console;
use forebay_server::exit::{Exit, Failure};

use super::apply::Pair;
use super::scan::{Pace, Pass};
use super::state::{State, StateDirectory};
use super::stream::{self, CURRENT_LAG_SECONDS, EMPTY_PAGES, Follower, Polled, Reach};
use super::table::Table;
use super::{Args, Result, definition, differences};
use crate::api::stream::is_of_aws;
use crate::api::stream::{POLL_INTERVAL, Stream};

const REPORT_INTERVAL: Duration = Duration::from_secs(5);
/// With so many, a verification waits for their verdict.
const SUSPECTS_MAX: usize = 10_000;
const DIFFERENCES_SHOWN: u64 = 100;
/// Bounds the pause at the switch, and the state's size, however long the copy has followed.
const RECHECKED_MAX: usize = 2_000;

struct Rounds<'a> {
    args: &'a Args,
    pair: &'a Pair<'a>,
    state: State,
    follower: Follower<'a>,
    pace: Pace,
    polled: Polled,
    poll_at: Instant,
    /// Applied by this process.
    records: u64,
    /// When the stream last had a write.
    written_at: Instant,
    /// When the last suspect was found.
    suspected_at: Instant,
    /// This process has begun a comparison since the last write.
    has_compared: bool,
    may_repair: bool,
}

pub(super) async fn run(
    args: &Args,
    tables @ [source, target]: [&Table<'_>; 2],
    mut state: State,
    directory: &StateDirectory,
) -> Result<()> {
    if args.verify && state.differences > Some(0) {
        // The items that were named may have been corrected.
        state.abandon_verification();
    }
    if args.verify && !args.finish {
        state.verify();
    }
    let share = definition::read_capacity(&source.description) * f64::from(args.share) / 100.0;
    let (units, now) = (args.read_units.map_or(share, f64::from), Instant::now());
    if args.verify || args.finish || !state.scans.is_empty() {
        console::note(&format!("using up to {units} read units a second of {source}"));
    }
    let ttl_attribute = definition::ttl_attribute(source).await?;
    // A TTL of the target may have deleted items that the source keeps.
    if let Some(shards) = &mut state.shards {
        shards.is_unbroken &= definition::ttl_attribute(target).await?.is_none();
    }
    let pair = &Pair::new(tables, ttl_attribute, state.shards.is_some());
    let mut rounds = Rounds {
        args,
        pair,
        state,
        follower: Follower::new(pair, directory, args.finish),
        pace: Pace::new(units, now),
        polled: Polled::default(),
        poll_at: now,
        records: 0,
        written_at: now,
        suspected_at: now,
        has_compared: false,
        may_repair: args.repair,
    };
    rounds.run(directory).await?;
    let Rounds { state, has_compared, .. } = rounds;
    let contents = match (&state.shards, state.differences) {
        _ if has_compared => "the source's items",
        (Some(_), Some(_)) => {
            "the source's items as verified, and the changes that its stream has shown since"
        }
        (Some(_), None) => {
            "the source's items and the changes that its stream has shown (not verified)"
        }
        (None, _) => "the source's items, unless they were written after the copy began",
    };
    if !args.finish {
        for table in tables {
            table.describe_again().await?;
        }
        console::print(&format!(
            "copied: {target} has {contents}; its TTL and stream stay off until --finish\n"
        ));
        return Ok(());
    }
    definition::finish(source, target, state.stream_view.as_deref()).await?;
    differences::print_definitions(source, target).await?;
    console::note(
        "assumed: the source's writers have stopped, and nothing else writes to the target",
    );
    if let Some(shards) = state.shards.as_ref().filter(|_| !has_compared) {
        console::note(&format!(
            "assumed: the stream shows each write within {} s",
            args.stream_delay
        ));
        if is_of_aws(&shards.arn) {
            console::note(&format!(
                "assumed: a stream shard that returns {EMPTY_PAGES} empty pages in a row has no more records"
            ));
        }
    }
    directory.save(&State { is_finished: true, ..state })?;
    let verdict = if has_compared { "safe to switch" } else { "finished without a comparison" };
    console::print(&format!("{verdict}: {target} has {contents}\n"));
    Ok(())
}

impl Rounds<'_> {
    async fn run(&mut self, directory: &StateDirectory) -> Result<()> {
        let (mut reported_at, mut is_in_sync) = (Instant::now(), false);
        loop {
            let began = Instant::now();
            let is_quiet = began >= self.poll_at && self.poll().await?;
            if is_quiet && self.args.finish && self.state.is_scanned() {
                // Without a stream, only a comparison that finds nothing shows that the writers have stopped.
                if self.has_compared && self.state.repairs > 0 && self.state.shards.is_none() {
                    console::note(&format!(
                        "copied {} again; comparing once more",
                        counted(self.state.repairs, "item")
                    ));
                    (self.has_compared, self.may_repair) = (false, false);
                    // A slow writer would not show in a short comparison.
                    tokio::time::sleep(Duration::from_secs(self.args.stream_delay.into())).await;
                }
                if self.must_compare() {
                    self.has_compared = true;
                    self.state.verify();
                } else if self.has_compared
                    || self.state.differences > Some(0)
                    || self.recheck().await?
                {
                    directory.save(&self.state)?;
                    return self.announce(directory);
                }
            }
            if self.may_scan() && began >= self.pace.ready_at {
                self.scan().await?;
            }
            self.pace.pay(self.pair.source.read_units.get(), began);
            directory.save(&self.state)?;
            if !self.args.finish && !is_in_sync && self.state.is_scanned() && !self.polled.is_behind
            {
                is_in_sync = true;
                self.announce(directory)?;
                if !self.args.follow {
                    return Ok(());
                }
            }
            if reported_at.elapsed() >= REPORT_INTERVAL {
                reported_at = Instant::now();
                console::note(&self.progress());
            }
            let scan_at = if self.may_scan() { self.pace.ready_at } else { self.poll_at };
            tokio::time::sleep_until(self.poll_at.min(scan_at).into()).await;
        }
    }

    fn must_compare(&self) -> bool {
        !(self.has_compared || self.args.trust_stream && self.state.has_all_changes())
    }

    /// A stream that falls behind goes first, because its records expire.
    fn may_scan(&self) -> bool {
        !self.state.scans.is_empty()
            && (!self.polled.has_backlog || self.polled.lag_seconds <= CURRENT_LAG_SECONDS)
            && self.state.suspects.len() < SUSPECTS_MAX
    }

    /// Follows the stream, and judges the suspects that it does not explain. Returns whether the writes have ended.
    async fn poll(&mut self) -> Result<bool> {
        self.poll_at = Instant::now() + POLL_INTERVAL;
        if self.state.shards.is_none() {
            return self.judge().await.map(|()| true);
        }
        let delay = Duration::from_secs(self.args.stream_delay.into());
        let may_judge = !self.state.suspects.is_empty() && self.suspected_at.elapsed() >= delay;
        let may_end =
            self.args.finish && self.state.is_scanned() && self.written_at.elapsed() >= delay;
        self.follow(if may_judge || may_end { Reach::End } else { Reach::Next }).await?;
        if may_judge && !self.polled.is_behind {
            self.judge().await?;
        }
        Ok(may_end && !self.polled.has_writes && !self.polled.is_behind)
    }

    async fn follow(&mut self, reach: Reach) -> Result<()> {
        let State { shards: Some(shards), suspects, changed, .. } = &mut self.state else {
            return Ok(());
        };
        let was_unbroken = shards.is_unbroken;
        let mut latest = BTreeSet::new();
        let note = |key| {
            suspects.remove(&key);
            latest.extend((latest.len() < RECHECKED_MAX).then_some(key));
        };
        self.polled = match self.follower.poll(shards, reach, note).await {
            Err(gap) if gap.exit == Exit::Damage && self.may_repair => {
                return self.pass_gap().await;
            }
            polled => polled?,
        };
        changed.retain(|key| !latest.contains(key));
        changed.extend(latest);
        changed.drain(..changed.len().saturating_sub(RECHECKED_MAX));
        self.records += self.polled.records;
        if was_unbroken && !shards.is_unbroken {
            console::note(
                "the stream no longer proves that all changes have arrived, so a new comparison must precede the switch",
            );
        }
        if self.polled.has_writes {
            (self.has_compared, self.written_at) = (false, Instant::now());
        }
        if self.polled.has_backlog {
            self.poll_at = Instant::now();
        }
        Ok(())
    }

    async fn scan(&mut self) -> Result<()> {
        if self.state.scans[0].begins_comparison() {
            self.mend_stream().await?;
            self.state.changed.clear();
        }
        let scan = &mut self.state.scans[0];
        let differing = scan.round(self.pair, self.args.segments, &mut self.pace).await?;
        if scan.is_done() {
            console::note(&format!("{}: done, {}", scan.pass.label(), counted(scan.items, "item")));
            self.state.scans.pop_front();
        }
        if self.may_repair {
            return self.repair(&differing).await;
        }
        self.suspect(differing);
        Ok(())
    }

    /// Restarts reading a broken stream at its current end. The comparison that follows covers everything before that.
    async fn mend_stream(&mut self) -> Result<()> {
        let Some(old) = self.state.shards.as_ref().filter(|it| !it.is_unbroken) else {
            return Ok(());
        };
        let new =
            stream::begin(Stream { endpoint: self.pair.source.endpoint, arn: &old.arn }).await?;
        // What the old readers can still find would otherwise be a difference.
        self.follow(Reach::End).await?;
        while self.polled.is_behind {
            tokio::time::sleep(POLL_INTERVAL).await;
            self.follow(Reach::End).await?;
        }
        self.pair.distrust_earlier_records();
        self.state.shards = Some(new);
        Ok(())
    }

    /// Follows the table's present stream from its end, and leaves the missing changes to a new comparison.
    async fn pass_gap(&mut self) -> Result<()> {
        console::note(
            "the source's stream no longer has all changes, so the comparison starts again",
        );
        let arn = &definition::stream_arn(self.pair.source).await?;
        self.state.shards =
            Some(stream::begin(Stream { endpoint: self.pair.source.endpoint, arn }).await?);
        self.pair.distrust_earlier_records();
        self.state.abandon_verification();
        self.state.verify();
        (self.polled, self.has_compared) = (Polled::default(), false);
        Ok(())
    }

    async fn repair(&mut self, keys: &[String]) -> Result<()> {
        self.state.repairs += keys.len() as u64;
        self.pair.copy_again(keys, |_| None).await
    }

    fn suspect(&mut self, keys: Vec<String>) {
        if !keys.is_empty() {
            self.suspected_at = Instant::now();
            self.state.suspects.extend(keys);
        }
    }

    /// Compares the items that changed last, and returns whether they are equal. They are the likeliest to show a writer
    /// that has not stopped, or a stream that is later than assumed.
    async fn recheck(&mut self) -> Result<bool> {
        let keys = Vec::from_iter(self.state.changed.iter().cloned());
        let differing = differences::of_items(self.pair, &keys).await?;
        console::note(&format!(
            "rechecked the {} that changed last: {} differed",
            counted(keys.len(), "item"),
            differing.len()
        ));
        self.suspect(differing.into_keys().collect());
        Ok(self.state.suspects.is_empty())
    }

    /// Counts the suspects that still differ, and names the first ones.
    async fn judge(&mut self) -> Result<()> {
        let keys = Vec::from_iter(std::mem::take(&mut self.state.suspects));
        if self.may_repair {
            return self.repair(&keys).await;
        }
        for (key, how) in differences::of_items(self.pair, &keys).await? {
            let count = self.state.differences.get_or_insert(0);
            *count += 1;
            if *count <= DIFFERENCES_SHOWN {
                console::print(&format!("differs: {key} {how}\n"));
            }
        }
        Ok(())
    }

    fn announce(&self, directory: &StateDirectory) -> Result<()> {
        if let Some(count @ 1..) = self.state.differences {
            let message = format!(
                "the tables differ in {}, so do not switch. Look for a forgotten writer of either table, and then repeat with --verify --repair; or, {}",
                counted(count, "item"),
                directory.how_to_restart()
            );
            return Err(Failure::new(Exit::Damage, message));
        }
        match self.state.repairs {
            _ if !self.args.verify && !self.has_compared => {}
            0 => console::print("verified: no item differed\n"),
            count => console::print(&format!(
                "verified, after a second copy of {} that differed or changed\n",
                counted(count, "item")
            )),
        }
        if self.args.follow && !self.args.finish {
            console::print(
                "in sync: to switch, stop the source's writers, press Ctrl-C, and repeat the command with --finish, which compares both tables\n",
            );
        }
        Ok(())
    }

    fn progress(&self) -> String {
        let step = match self.state.scans.front() {
            Some(scan) => {
                // DynamoDB updates the count every six hours.
                let table =
                    if scan.pass == Pass::Prune { self.pair.target } else { self.pair.source };
                let total = table.description["ItemCount"].as_u64().filter(|it| *it > scan.items);
                let total = total.map(|it| format!(" of about {it}")).unwrap_or_default();
                format!("{}: {}{total} items", scan.pass.label(), scan.items)
            }
            None if self.polled.is_behind => "catching up with the stream's shards".to_owned(),
            None if !self.state.suspects.is_empty() => "checking items that differed".to_owned(),
            None if self.args.finish => "waiting for the source's writes to end".to_owned(),
            None => "following".to_owned(),
        };
        match self.state.shards {
            Some(_) => {
                format!(
                    "{step}; {}, lag {} s",
                    counted(self.records, "change"),
                    self.polled.lag_seconds
                )
            }
            None => step,
        }
    }
}
