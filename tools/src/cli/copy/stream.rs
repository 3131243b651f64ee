//! Reads the source's stream, and applies its records to the target.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use forebay_core::derived::stream::RETENTION_MICROS_MIN;
use forebay_core::item::ItemRef;
use forebay_dynamodb::item_to_json;
use forebay_server::exit::{Exit, Failure};
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use serde::Deserialize;
use serde_json::value::RawValue;
use serde_json::{Value, json};

use super::endpoint::Rejection;
use super::shards::{Gap, Listed, RETAINED_SECONDS, Shard, Shards};
use super::state::StateDirectory;
use super::table::{Table, delete, elements, put};
use super::{Result, definition};

const SHARDS_AT_ONCE: usize = 32;
/// Of one shard in one poll. A poll of all shards can take longer than a busy one needs to fill a page.
const PAGES_MAX: usize = 16;
const LIST_INTERVAL: Duration = Duration::from_secs(10);
/// After a longer pause, DynamoDB's empty pages do not show that the reader has caught up.
const PAUSE_SECONDS_MAX: u64 = 60;
/// While a closed shard's children are awaited.
const LIST_INTERVAL_SHORT: Duration = Duration::from_secs(1);
/// A page of either size may have been cut off: a record can fill 800 KB of its 1 MB.
const FULL_RECORDS: usize = 1000;
const FULL_BYTES: usize = 200_000;
/// Some servers round a record's time down to a minute.
pub(super) const CURRENT_LAG_SECONDS: u64 = 65;

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Page {
    records: Vec<Record>,
    next_shard_iterator: Option<String>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Record {
    event_name: String,
    /// Only a deletion by TTL has one.
    user_identity: Option<Value>,
    dynamodb: Change,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Change {
    approximate_creation_date_time: f64,
    sequence_number: String,
    keys: Box<RawValue>,
    new_image: Option<Box<RawValue>>,
}

/// What a poll has found.
#[derive(Default)]
pub(super) struct Polled {
    pub(super) records: u64,
    /// Deletions by TTL do not count: they go on after the writers have stopped.
    pub(super) has_writes: bool,
    /// More records are waiting.
    pub(super) has_backlog: bool,
    /// More records may be waiting.
    pub(super) is_behind: bool,
    pub(super) lag_seconds: u64,
    /// An iterator had expired. Any number of empty pages can follow the older position that replaces it.
    has_expired: bool,
}

impl Polled {
    fn add(&mut self, other: &Polled) {
        self.records += other.records;
        self.has_writes |= other.has_writes;
        self.has_backlog |= other.has_backlog;
        self.has_expired |= other.has_expired;
        self.lag_seconds = self.lag_seconds.max(other.lag_seconds);
    }
}

/// Enables the stream if necessary, and finds its present end.
pub(super) async fn begin(source: &Table<'_>) -> Result<Shards> {
    let table = match definition::stream_view(&source.description) {
        Some(_) => source.description.clone(),
        None => definition::enable_stream(source, "NEW_IMAGE").await?,
    };
    let (arn, began) = (table["LatestStreamArn"].as_str().unwrap_or_default(), Instant::now());
    let listed = loop {
        match list(source, arn).await?.filter(|all| all.iter().any(|it| !it.is_closed)) {
            Some(listed) => break listed,
            None => source.endpoint.pause(began, "the source's stream is not ENABLED").await?,
        }
    };
    let mut shards = Shards::new(arn.to_owned(), &listed, source.endpoint.unix_seconds());
    for (id, shard) in shards.readable() {
        shard.iterator = Some(iterator(source, [arn, id, "LATEST"], None).await?);
    }
    Ok(shards)
}

/// None unless the stream is enabled.
async fn list(source: &Table<'_>, arn: &str) -> Result<Option<Vec<Listed>>> {
    let (mut listed, mut request) = (Vec::new(), json!({ "StreamArn": arn }));
    loop {
        let page = match source.endpoint.ask("DescribeStream", &request).await {
            Err(error) if error.kind == "ResourceNotFound" => return Ok(None),
            page => page?,
        };
        let page = &page["StreamDescription"];
        listed.extend(elements(&page["Shards"]).map(|shard| Listed {
            id: shard["ShardId"].as_str().unwrap_or_default().to_owned(),
            parent: shard["ParentShardId"].as_str().map(str::to_owned),
            is_closed: shard["SequenceNumberRange"]["EndingSequenceNumber"].is_string(),
        }));
        match page["LastEvaluatedShardId"].as_str() {
            Some(last) => request["ExclusiveStartShardId"] = json!(last),
            None => return Ok((page["StreamStatus"] == "ENABLED").then_some(listed)),
        }
    }
}

async fn iterator(
    source: &Table<'_>,
    [arn, id, kind]: [&str; 3],
    sequence_number: Option<&str>,
) -> std::result::Result<String, Rejection> {
    let mut request = json!({ "StreamArn": arn, "ShardId": id, "ShardIteratorType": kind });
    if let Some(number) = sequence_number {
        request["SequenceNumber"] = json!(number);
    }
    let response = source.endpoint.ask("GetShardIterator", &request).await?;
    Ok(response["ShardIterator"].as_str().unwrap_or_default().to_owned())
}

/// Applies the source's stream to the target.
pub(super) struct Follower<'a> {
    pub(super) source: &'a Table<'a>,
    pub(super) target: &'a Table<'a>,
    pub(super) directory: &'a StateDirectory,
    pub(super) listed_at: Option<Instant>,
}

impl Follower<'_> {
    /// Makes the next poll see all acknowledged writes, if the source is Forebay: see
    /// [`AWAIT_STREAM`](forebay_dynamodb::http::AWAIT_STREAM).
    pub(super) async fn await_writes(&mut self, shards: &mut Shards) -> Result<()> {
        let arn = shards.arn.clone();
        if let Some((id, _)) = shards.readable().first() {
            iterator(self.source, [&arn, id, "LATEST"], None)
                .await
                .map_err(|it| self.failure(it))?;
        }
        self.listed_at = None;
        Ok(())
    }

    /// Applies the next pages of each readable shard, and removes the changed keys from `suspects`.
    pub(super) async fn poll(
        &mut self,
        shards: &mut Shards,
        suspects: &mut BTreeSet<String>,
    ) -> Result<Polled> {
        let arn = shards.arn.clone();
        let interval = if shards.is_at_open_shards() { LIST_INTERVAL } else { LIST_INTERVAL_SHORT };
        if self.listed_at.is_none_or(|at| at.elapsed() >= interval) {
            let listed = list(self.source, &arn).await?.ok_or(Gap("it was disabled".to_owned()));
            let now = self.source.endpoint.unix_seconds();
            let has_paused = now > shards.listed_unix_seconds + PAUSE_SECONDS_MAX;
            shards.is_unbroken &= !(has_paused && self.source.endpoint.is_aws());
            listed.and_then(|listed| shards.update(&listed, now)).map_err(|it| self.gap(it))?;
            self.listed_at = Some(Instant::now());
        }
        let (mut all, unopened_since) = (Polled::default(), shards.unopened_since());
        let add = |(page, keys): (Polled, Vec<String>)| {
            all.add(&page);
            keys.iter().for_each(|key| _ = suspects.remove(key));
            std::future::ready(Ok(()))
        };
        let pages = stream::iter(shards.readable()).map(|(id, it)| self.apply_pages(&arn, id, it));
        pages.buffer_unordered(SHARDS_AT_ONCE).try_for_each(add).await?;
        // A reader that starts at the oldest record is not told of expired ones, and no API reports the retention.
        let endpoint = self.source.endpoint;
        let retained_seconds =
            if endpoint.is_aws() { RETAINED_SECONDS } else { RETENTION_MICROS_MIN / 1_000_000 };
        let is_late =
            unopened_since.is_some_and(|at| at + retained_seconds <= endpoint.unix_seconds());
        shards.is_unbroken &= !is_late && !all.has_expired;
        all.is_behind =
            all.has_backlog || all.lag_seconds > CURRENT_LAG_SECONDS || !shards.is_at_open_shards();
        Ok(all)
    }

    /// Reads until the shard has no backlog. Also returns the changed keys.
    async fn apply_pages(
        &self,
        arn: &str,
        id: &str,
        shard: &mut Shard,
    ) -> Result<(Polled, Vec<String>)> {
        let (mut all, mut keys) = (Polled::default(), Vec::new());
        for _ in 0..PAGES_MAX {
            let (page, changed) = self.apply_page(arn, id, shard).await?;
            all.add(&page);
            (all.has_backlog, all.lag_seconds) = (page.has_backlog, page.lag_seconds);
            keys.extend(changed);
            if shard.is_done || !page.has_backlog {
                break;
            }
        }
        Ok((all, keys))
    }

    async fn apply_page(
        &self,
        arn: &str,
        id: &str,
        shard: &mut Shard,
    ) -> Result<(Polled, Vec<String>)> {
        let now = self.source.endpoint.unix_seconds();
        let (text, has_expired) = self.read_page(arn, id, shard).await?;
        let Page { records, next_shard_iterator } = self.source.endpoint.parse(&text)?;
        let keys = self.apply(&records, shard.rewound_unix_seconds).await?;
        let last = records.last().map(|it| &it.dynamodb);
        let last =
            last.map(|it| (it.sequence_number.clone(), it.approximate_creation_date_time as u64));
        let reached = last.as_ref().map_or(now, |(_, at)| now.min(*at));
        shard.is_done = next_shard_iterator.is_none();
        shard.is_closed |= shard.is_done;
        // DynamoDB also returns empty pages in the middle of a closed shard.
        if last.is_some() || !shard.is_closed {
            shard.complete_unix_seconds = reached;
        }
        (shard.iterator, shard.last) = (next_shard_iterator, last.or(shard.last.take()));
        let polled = Polled {
            records: records.len() as u64,
            has_writes: records.iter().any(|it| it.user_identity.is_none()),
            has_backlog: shard.is_closed
                || records.len() >= FULL_RECORDS
                || text.len() >= FULL_BYTES,
            lag_seconds: now - reached,
            has_expired,
            ..Polled::default()
        };
        Ok((polled, keys))
    }

    /// Also returns whether the iterator had expired.
    async fn read_page(&self, arn: &str, id: &str, shard: &mut Shard) -> Result<(String, bool)> {
        let read = async |iterator: &str| {
            let request = json!({ "ShardIterator": iterator }).to_string();
            self.source.endpoint.call("GetRecords", &request).await
        };
        if let Some(iterator) = &shard.iterator {
            match read(iterator).await {
                Err(error) if error.kind == "ExpiredIterator" => {}
                page => return page.map(|it| (it, false)).map_err(|it| self.failure(it)),
            }
        }
        let (mut found, has_expired) = (None, shard.iterator.is_some());
        if let Some((number, _)) = &shard.last {
            let after =
                iterator(self.source, [arn, id, "AFTER_SEQUENCE_NUMBER"], Some(number)).await;
            found =
                Some(after).filter(|it| !matches!(it, Err(it) if it.kind == "TrimmedDataAccess"));
        }
        let found = match found {
            Some(found) => found,
            None if shard.may_start_at_horizon(self.source.endpoint.unix_seconds()) => {
                shard.rewound_unix_seconds =
                    has_expired.then(|| self.source.endpoint.unix_seconds());
                iterator(self.source, [arn, id, "TRIM_HORIZON"], None).await
            }
            None => return Err(self.gap(Gap(format!("{id} was trimmed")))),
        };
        async { Ok((read(&found?).await?, has_expired)) }.await.map_err(|it| self.failure(it))
    }

    /// Writes each item's last state, and returns the keys.
    async fn apply(&self, records: &[Record], rewound_at: Option<u64>) -> Result<Vec<String>> {
        let (mut last, mut writes, mut without_image) = (BTreeMap::new(), Vec::new(), Vec::new());
        for record in records {
            last.insert(self.source.decode(&record.dynamodb.keys)?.0, record);
        }
        for (key, record) in &last {
            let created = record.dynamodb.approximate_creation_date_time as u64;
            match &record.dynamodb.new_image {
                _ if rewound_at.is_some_and(|at| created <= at + CURRENT_LAG_SECONDS) => {
                    without_image.push(key.clone())
                }
                _ if record.event_name == "REMOVE" => writes.push(delete(key)),
                Some(image) => writes.push(put(image.get())),
                None => without_image.push(key.clone()),
            }
        }
        self.target.write(&writes).await?;
        let copy = self.source.get(&without_image, async |keys, items| {
            let write = |key: &String| match items.get(key) {
                Some(item) => put(&item_to_json(ItemRef::trusted(item))),
                None => delete(key),
            };
            self.target.write(&Vec::from_iter(keys.iter().map(write))).await
        });
        copy.await.map(|()| last.into_keys().collect())
    }

    fn failure(&self, error: Rejection) -> Failure {
        match &*error.kind {
            "TrimmedDataAccess" | "ResourceNotFound" => self.gap(Gap(error.message)),
            _ => error.into(),
        }
    }

    fn gap(&self, Gap(cause): Gap) -> Failure {
        let advice = self.directory.how_to_restart();
        let message = format!(
            "the source's stream no longer has all changes ({cause}), so do not switch; {advice}"
        );
        Failure::new(Exit::Damage, message)
    }
}
