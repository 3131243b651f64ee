//! The copy's main loop: it alternates between the stream and the scan, judges differences, and reports.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use forebay_core::item::{Item, ItemRef};
use forebay_server::console;
use forebay_server::exit::{Exit, Failure};

use super::scan::{Pace, Pass};
use super::state::{State, StateDirectory};
use super::stream::{CURRENT_LAG_SECONDS, Follower, Polled};
use super::table::Table;
use super::{Args, Result, definition};

/// DynamoDB throttles a shard that is polled much more often.
const POLL_INTERVAL: Duration = Duration::from_millis(250);
const REPORT_INTERVAL: Duration = Duration::from_secs(5);
/// With so many, a verification waits for their verdict.
const SUSPECTS_MAX: usize = 10_000;
const DIFFERENCES_SHOWN: u64 = 100;

struct Rounds<'a> {
    args: &'a Args,
    tables: [&'a Table<'a>; 2],
    state: State,
    follower: Follower<'a>,
    pace: Pace,
    /// The source's.
    ttl_attribute: Option<String>,
    polled: Polled,
    poll_at: Instant,
    /// Applied by this process.
    records: u64,
    /// When the stream last had a write or was behind.
    written_at: Instant,
    /// When the last suspect was found.
    suspected_at: Instant,
    /// This process has begun a comparison since the last write.
    has_compared: bool,
}

pub(super) async fn run<'a>(
    args: &'a Args,
    tables @ [source, target]: [&'a Table<'a>; 2],
    mut state: State,
    directory: &'a StateDirectory,
) -> Result<()> {
    if args.verify && !args.finish {
        state.verify();
    }
    let share = definition::read_capacity(&source.description) * f64::from(args.share) / 100.0;
    let (units, now) = (args.read_units.map_or(share, f64::from), Instant::now());
    if args.verify || !state.scans.is_empty() {
        console::note(&format!("using up to {units} read units a second of {source}"));
    }
    let mut rounds = Rounds {
        args,
        tables,
        state,
        follower: Follower { source, target, directory, listed_at: None },
        pace: Pace::new(units, now),
        ttl_attribute: definition::ttl_attribute(source).await?,
        polled: Polled::default(),
        poll_at: now,
        records: 0,
        written_at: now,
        suspected_at: now,
        has_compared: false,
    };
    rounds.run(directory).await?;
    let Rounds { state, has_compared, .. } = rounds;
    let contents = match state.shards {
        _ if has_compared => "the source's items",
        Some(_) => "the source's items and the changes that its stream has shown (not verified)",
        None => "the source's items, unless they were written after the copy began",
    };
    if args.finish {
        console::note(
            "assumed: the source's writers have stopped, and nothing else writes to the target",
        );
        if !has_compared {
            console::note(&format!(
                "assumed: the stream shows each write within {} s",
                args.stream_delay
            ));
        }
        definition::finish(source, target, state.stream_view.as_deref()).await?;
        directory.save(&State { is_finished: true, ..state })?;
        console::print(&format!("safe to switch: {target} has {contents}\n"));
    } else {
        console::print(&format!(
            "copied: {target} has {contents}; its TTL and stream stay off until --finish\n"
        ));
    }
    Ok(())
}

impl Rounds<'_> {
    async fn run(&mut self, directory: &StateDirectory) -> Result<()> {
        let (mut reported_at, mut is_in_sync) = (Instant::now(), false);
        loop {
            let began = Instant::now();
            let is_quiet = began >= self.poll_at && self.poll().await?;
            if is_quiet && self.must_compare() && self.state.is_scanned() {
                (self.has_compared, is_in_sync) = (true, false);
                self.state.verify();
            }
            if self.may_scan() && began >= self.pace.ready_at {
                self.scan().await?;
            }
            self.pace.pay(self.tables[0].read_units.get(), began);
            directory.save(&self.state)?;
            let is_scanned = self.state.is_scanned() && !self.must_compare();
            if !is_in_sync && is_scanned && !self.polled.is_behind {
                is_in_sync = true;
                self.announce(directory)?;
            }
            if is_in_sync && if self.args.finish { is_quiet } else { !self.args.follow } {
                return Ok(());
            }
            if reported_at.elapsed() >= REPORT_INTERVAL {
                reported_at = Instant::now();
                console::note(&self.progress());
            }
            let scan_at = if self.may_scan() { self.pace.ready_at } else { self.poll_at };
            tokio::time::sleep_until(self.poll_at.min(scan_at).into()).await;
        }
    }

    /// Only an unbroken stream, or a comparison after the last write, makes a switch safe.
    fn must_compare(&self) -> bool {
        self.args.finish
            && !self.has_compared
            && (self.args.verify || !self.state.has_all_changes())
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
        let delay = Duration::from_secs(self.args.stream_delay.into());
        let may_judge = !self.state.suspects.is_empty() && self.suspected_at.elapsed() >= delay;
        let may_end =
            self.args.finish && self.state.is_scanned() && self.written_at.elapsed() >= delay;
        let Some(shards) = &mut self.state.shards else {
            return self.judge().await.map(|()| true);
        };
        if may_judge || may_end {
            self.follower.await_writes(shards).await?;
        }
        let was_unbroken = shards.is_unbroken;
        self.polled = self.follower.poll(shards, &mut self.state.suspects).await?;
        self.records += self.polled.records;
        self.has_compared &= !self.polled.has_writes;
        if was_unbroken && !shards.is_unbroken {
            console::note(
                "the stream no longer proves that all changes have arrived, so --finish will compare both tables",
            );
        }
        if self.polled.has_backlog {
            self.poll_at = Instant::now();
        }
        if may_judge && !self.polled.is_behind {
            self.judge().await?;
        }
        let is_busy = self.polled.has_writes || self.polled.is_behind;
        if is_busy {
            self.written_at = Instant::now();
        }
        Ok(may_end && !is_busy)
    }

    async fn scan(&mut self) -> Result<()> {
        let scan = &mut self.state.scans[0];
        let differing = scan
            .round(self.tables, self.args.segments, self.ttl_attribute.as_deref(), &mut self.pace)
            .await?;
        if !differing.is_empty() {
            self.suspected_at = Instant::now();
            self.state.suspects.extend(differing);
        }
        if scan.is_done() {
            console::note(&format!("{}: done, {} item(s)", scan.pass.label(), scan.items));
            self.state.scans.pop_front();
        }
        Ok(())
    }

    /// Counts the suspects as differences, and names the first ones.
    async fn judge(&mut self) -> Result<()> {
        let Some(count) = &mut self.state.differences else { return Ok(()) };
        for key in std::mem::take(&mut self.state.suspects) {
            if *count < DIFFERENCES_SHOWN {
                let mut items = [None, None];
                for (item, table) in items.iter_mut().zip(self.tables) {
                    let found = table.get_batch(vec![key.clone()]).await?.remove(&key);
                    *item = found.map(|it| Item::from(ItemRef::trusted(&it)));
                }
                let Some(how) = difference(&items) else { continue };
                console::print(&format!("differs: {key} {how}\n"));
            }
            *count += 1;
        }
        Ok(())
    }

    fn announce(&self, directory: &StateDirectory) -> Result<()> {
        match self.state.differences {
            None => {}
            Some(0) if self.args.verify || self.has_compared => {
                console::print("verified: no item differed\n")
            }
            Some(0) => {}
            Some(count) => {
                let message = format!(
                    "{count} item(s) differ, so do not switch. Correct them and repeat with --verify; or, {}",
                    directory.how_to_restart()
                );
                return Err(Failure::new(Exit::Damage, message));
            }
        }
        if self.args.follow && !self.args.finish {
            console::print(
                "in sync: to switch, stop the source's writers, press Ctrl-C, and repeat the command with --finish; \
                 --verify then compares both tables once more\n",
            );
        }
        Ok(())
    }

    fn progress(&self) -> String {
        let step = match self.state.scans.front() {
            Some(scan) => {
                // DynamoDB updates the count every six hours.
                let table = self.tables[usize::from(scan.pass == Pass::Prune)];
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
                format!("{step}; {} change(s), lag {} s", self.records, self.polled.lag_seconds)
            }
            None => step,
        }
    }
}

/// How the source's and the target's item differ, if they do.
fn difference(items: &[Option<Item>; 2]) -> Option<String> {
    match items {
        [None, None] => None,
        [Some(_), None] => Some("is missing in the target".to_owned()),
        [None, Some(_)] => Some("is only in the target".to_owned()),
        [Some(Item(source)), Some(Item(target))] => {
            let names = source.keys().chain(target.keys());
            let names = BTreeSet::from_iter(names.filter(|it| source.get(*it) != target.get(*it)));
            (!names.is_empty()).then(|| format!("in the attributes {:?}", Vec::from_iter(names)))
        }
    }
}
