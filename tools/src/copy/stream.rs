//! Follows the source's stream, and notices when it no longer proves that every change has arrived.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use forebay_server::exit::{Exit, Failure};
use futures_util::{StreamExt as _, TryStreamExt as _, stream};

use super::Result;
use super::apply::{Pair, Record};
use super::shards::{Gap, Shard, Shards};
use super::state::StateDirectory;
use crate::api::endpoint::Rejection;
use crate::api::stream::{
    Listing, PAGE_RECORDS_MAX, Page, Position, Stream, is_of_aws, retained_seconds,
};

const SHARDS_AT_ONCE: usize = 64;
/// For [`Reach::End`] without a backlog, whose pages are nearly all empty.
const QUIET_SHARDS_AT_ONCE: usize = 256;
/// With records, of one shard in one poll. A poll of all shards can take longer than a busy one needs to fill a page.
const PAGES_MAX: usize = 16;
/// DynamoDB returns empty pages before a shard's end too, and documents no bound. So many in a row count as the end.
pub(super) const EMPTY_PAGES: usize = 16;
const LIST_INTERVAL: Duration = Duration::from_secs(10);
/// After a longer pause, DynamoDB can have any number of empty pages.
const PAUSE_SECONDS_MAX: u64 = 60;
/// A page of this size may have been cut off: a record can fill 800 KB of its 1 MB.
const FULL_BYTES: usize = 200_000;
/// Some servers round a record's time down to a minute.
pub(super) const CURRENT_LAG_SECONDS: u64 = 65;

/// How far a poll reads.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Reach {
    /// A page of each shard, and more of a backlog.
    Next,
    /// Unless it ends [behind](Polled::is_behind), every record that the stream showed when it began.
    End,
}

/// What a poll has found.
#[derive(Default)]
pub(super) struct Polled {
    pub(super) records: u64,
    /// Only for `--finish`. Deletions by TTL do not count: they go on after the writers have stopped.
    pub(super) has_writes: bool,
    /// More records are waiting.
    pub(super) has_backlog: bool,
    /// More records may be waiting.
    pub(super) is_behind: bool,
    pub(super) lag_seconds: u64,
    /// A reader has lost its place: it may have missed expired records, or face any number of empty pages.
    has_rewound: bool,
}

/// Finds the stream's present end.
pub(super) async fn begin(stream: Stream<'_>) -> Result<Shards> {
    let began = Instant::now();
    let mut shards = loop {
        let now = stream.endpoint.unix_seconds();
        match stream.list().await {
            Ok(all) if all.status == "ENABLED" && all.shards.iter().any(|it| !it.is_closed) => {
                break Shards::new(stream.arn.to_owned(), &all.shards, now);
            }
            Err(error) if !error.is_gap() => return Err(error.into()),
            _ => stream.endpoint.pause(began, "the source's stream is not ENABLED").await?,
        }
    };
    shards.polled_unix_seconds = stream.endpoint.unix_seconds();
    let open = async |(id, shard): (&String, &mut Shard)| {
        stream.latest(id).await.map(|it| shard.iterator = Some(it))
    };
    stream::iter(shards.readable())
        .map(&open)
        .buffer_unordered(SHARDS_AT_ONCE)
        .try_collect::<()>()
        .await?;
    Ok(shards)
}

/// Applies the source's stream to the target.
pub(super) struct Follower<'a> {
    pair: &'a Pair<'a>,
    directory: &'a StateDirectory,
    is_finishing: bool,
    /// The last poll found few records.
    is_quiet: bool,
    /// The listing under way, and the source's time at its start.
    listing: Option<(Listing, u64)>,
    listed_at: Option<Instant>,
}

impl<'a> Follower<'a> {
    pub(super) fn new(
        pair: &'a Pair<'a>,
        directory: &'a StateDirectory,
        is_finishing: bool,
    ) -> Follower<'a> {
        Follower { pair, directory, is_finishing, is_quiet: false, listing: None, listed_at: None }
    }

    /// Applies the next pages of each readable shard, and passes the keys to `changed`.
    pub(super) async fn poll(
        &mut self,
        shards: &mut Shards,
        reach: Reach,
        mut changed: impl FnMut(String),
    ) -> Result<Polled> {
        let (endpoint, arn) = (self.pair.source.endpoint, &shards.arn.clone());
        let (stream, began) = (Stream { endpoint, arn }, endpoint.unix_seconds());
        if reach == Reach::End
            && let Some((id, _)) = shards.readable().first()
        {
            stream.latest(id).await.map_err(|it| self.failure(it))?;
        }
        let has_paused = |shards: &Shards| {
            endpoint.unix_seconds() > shards.polled_unix_seconds + PAUSE_SECONDS_MAX
        };
        self.list(
            stream,
            shards,
            reach == Reach::End || has_paused(shards) || self.listed_at.is_none(),
        )
        .await?;
        let (mut all, mut read) = (Polled::default(), BTreeSet::new());
        // The shards that have ended are followed by their children.
        for generation in 0..PAGES_MAX {
            let (unopened_since, mut due) = (shards.unopened_since(), shards.readable());
            due.retain(|(id, _)| read.insert((*id).clone()));
            if due.is_empty() && generation > 0 {
                break;
            }
            let unopened = due.iter_mut().filter(|(_, it)| it.iterator.is_none());
            let unopened =
                Vec::from_iter(unopened.map(|(id, it)| ((*id).clone(), it.first.take())));
            let add = |(one, keys): (Polled, Vec<String>)| {
                all.records += one.records;
                all.has_writes |= one.has_writes;
                all.has_backlog |= one.has_backlog;
                all.has_rewound |= one.has_rewound;
                all.lag_seconds = all.lag_seconds.max(one.lag_seconds);
                keys.into_iter().for_each(&mut changed);
                std::future::ready(Ok(()))
            };
            let until = (reach == Reach::End).then_some(began);
            let pages = stream::iter(due).map(|(id, it)| self.apply_pages(stream, id, it, until));
            let at_once = if until.is_some() && self.is_quiet {
                QUIET_SHARDS_AT_ONCE
            } else {
                SHARDS_AT_ONCE
            };
            pages.buffer_unordered(at_once).try_for_each(add).await?;
            // Forebay's shards keep their first sequence number.
            if unopened_since
                .is_some_and(|at| at + retained_seconds(arn) <= endpoint.unix_seconds())
            {
                for (id, first) in unopened {
                    shards.is_unbroken &= match first.filter(|_| !is_of_aws(arn)) {
                        Some(first) => stream.reaches_back(&id, &first).await?,
                        None => false,
                    };
                }
            }
            self.find_children(stream, shards).await?;
        }
        shards.is_unbroken &= !(all.has_rewound || is_of_aws(arn) && has_paused(shards));
        shards.polled_unix_seconds = endpoint.unix_seconds();
        self.is_quiet = all.records < SHARDS_AT_ONCE as u64;
        all.is_behind = all.has_backlog || !shards.is_at_open_shards();
        Ok(all)
    }

    /// A large stream takes seconds to list. So unless that is urgent, each poll adds one page.
    async fn list(
        &mut self,
        stream: Stream<'_>,
        shards: &mut Shards,
        is_urgent: bool,
    ) -> Result<()> {
        if !is_urgent && self.listed_at.is_some_and(|at| at.elapsed() < LIST_INTERVAL) {
            return Ok(());
        }
        let begun = self.listing.take().filter(|_| !is_urgent);
        let (mut listing, began) =
            begun.unwrap_or_else(|| (Listing::default(), stream.endpoint.unix_seconds()));
        let disabled = || Gap("it was disabled".to_owned());
        loop {
            match stream.list_page(&mut listing).await {
                Err(error) if error.is_gap() => return Err(self.gap(disabled())),
                Err(error) => return Err(error.into()),
                Ok(_) if listing.status != "ENABLED" => return Err(self.gap(disabled())),
                Ok(true) => break,
                Ok(false) if is_urgent => {}
                Ok(false) => {
                    self.listing = Some((listing, began));
                    return Ok(());
                }
            }
        }
        self.listed_at = Some(Instant::now());
        shards.update(&listing.shards, began).map_err(|it| self.gap(it))
    }

    /// Takes whichever needs fewer requests: one for each shard that has ended, or a listing.
    async fn find_children(&mut self, stream: Stream<'_>, shards: &mut Shards) -> Result<()> {
        let ended = shards.childless();
        if ended.len() >= shards.listing_pages() {
            return self.list(stream, shards, true).await;
        }
        for parent in ended {
            shards.add(&stream.children(&parent).await?);
        }
        Ok(())
    }

    /// Reads until the shard has no backlog, or shows nothing more from before `until`. Also returns the changed keys.
    async fn apply_pages(
        &self,
        stream: Stream<'_>,
        id: &str,
        shard: &mut Shard,
        until: Option<u64>,
    ) -> Result<(Polled, Vec<String>)> {
        let (mut polled, mut keys) = (Polled::default(), Vec::new());
        let (mut pages, mut empty_pages) = (0, 0);
        while pages < PAGES_MAX && empty_pages < EMPTY_PAGES {
            let now = stream.endpoint.unix_seconds();
            let Page { records, next_shard_iterator, bytes, .. } =
                self.read_page(stream, id, shard, &mut polled).await?;
            polled.has_writes =
                polled.has_writes || self.is_finishing && self.pair.has_writes(&records).await?;
            keys.extend(self.pair.apply(&records).await?);
            let last = records.last().map(|it| &it.dynamodb);
            let created = last.map(|it| it.approximate_creation_date_time as u64);
            shard.advance(
                next_shard_iterator,
                last.map(|it| it.sequence_number.clone()).zip(created),
                now,
            );
            (pages, empty_pages) =
                if records.is_empty() { (pages, empty_pages + 1) } else { (pages + 1, 0) };
            polled.records += records.len() as u64;
            polled.lag_seconds = now.saturating_sub(created.unwrap_or(now));
            let is_full = records.len() >= PAGE_RECORDS_MAX || bytes >= FULL_BYTES;
            let may_hide = until.is_some()
                && is_of_aws(stream.arn)
                && created < until
                && empty_pages < EMPTY_PAGES;
            polled.has_backlog = !shard.is_done
                && (shard.is_closed
                    || is_full
                    || may_hide
                    || polled.lag_seconds > CURRENT_LAG_SECONDS);
            if !polled.has_backlog {
                break;
            }
        }
        Ok((polled, keys))
    }

    async fn read_page(
        &self,
        stream: Stream<'_>,
        id: &str,
        shard: &Shard,
        polled: &mut Polled,
    ) -> Result<Page<Record>> {
        let after = shard.last.as_ref().map(|(number, _)| number.as_str());
        let position = Position { shard: id, iterator: shard.iterator.as_deref(), after };
        let may_restart = || shard.may_start_at_horizon(stream.endpoint.unix_seconds());
        let (page, has_rewound) = match stream.read(position, PAGE_RECORDS_MAX).await {
            Err(error) if error.is_gap() && after.is_some() && may_restart() => (
                stream
                    .read(Position { shard: id, iterator: None, after: None }, PAGE_RECORDS_MAX)
                    .await,
                true,
            ),
            Ok(page) if after.is_none() && (page.has_expired || shard.iterator.is_none()) => {
                if !may_restart() {
                    return Err(self.gap(Gap(format!("{id} was trimmed"))));
                }
                (Ok(page), shard.iterator.is_some())
            }
            page => (page, false),
        };
        let page = page.map_err(|it| self.failure(it))?;
        // DynamoDB repeats all the empty pages since the last record.
        polled.has_rewound |= has_rewound || page.has_expired && is_of_aws(stream.arn);
        Ok(page)
    }

    fn failure(&self, error: Rejection) -> Failure {
        if error.is_gap() {
            self.gap(Gap(format!("a shard was trimmed or is gone; {}", error.message)))
        } else {
            error.into()
        }
    }

    fn gap(&self, Gap(cause): Gap) -> Failure {
        let advice = self.directory.how_to_restart();
        let message = format!(
            "the source's stream no longer has all changes ({cause}), so do not switch. Repeat with --verify --repair; or, {advice}"
        );
        Failure::new(Exit::Damage, message)
    }
}
