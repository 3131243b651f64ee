//! Follows a table's stream by polling its [stream table](forebay_core::derived::stream).

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::{SystemTime, UNIX_EPOCH};

use forebay_core::changes::Consumer;
use forebay_core::derived::stream::{
    CLOCK_LAG_MICROS_MAX, Entry, Event, Record, Shard, ShardId, iterator_lifetime_micros,
    records_key, shards_key,
};
use forebay_core::derived::stream_table_name;
use forebay_core::item::{Item, ItemRef, Value};
use forebay_core::key::KeyRef;
use forebay_core::message::{ErrorCode, Kind};
use forebay_core::table::from_json;

use super::error::{ClientError, ProtocolError};
use super::expression::SortKey;
use super::features::{POLL_INTERVAL, invalid};
use super::page::{PAYLOAD, Query};
use super::table::Table;
use super::wire::item;

const MALFORMED: ClientError =
    ClientError::Protocol(ProtocolError::Malformed { kind: Kind::PageReply as u16 });
/// The position in a shard that has been read to its end.
const ENDED: u64 = u64::MAX;

/// Where a [`Follower`] starts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum StreamStart {
    /// At the oldest record, which is at most 24 hours old.
    Oldest,
    /// After the last record that has reached the stream.
    Latest,
}

/// One change of an item.
#[derive(Clone, Debug, PartialEq)]
#[non_exhaustive]
pub struct StreamRecord {
    /// What happened.
    pub event: Event,
    /// When, in microseconds since 1970. It rises with each change of an item.
    pub time_micros: u64,
    /// The item's key attributes.
    pub key: Item,
    /// The item before, if there was one and the stream's view has it.
    pub old: Option<Item>,
    /// The item after, likewise.
    pub new: Option<Item>,
}

/// Reads all shards of a stream, parents before their children, so each item's changes arrive in order.
///
/// A follower that falls further behind than the stream's retention may have missed records. [`Follower::next`] then always fails with
/// [`ErrorCode::TooStale`], and a new follower continues at [`StreamStart::Oldest`]. It fails in the same way if
/// the table was put back to before a record that it has returned.
#[derive(Debug)]
pub struct Follower {
    table: Table,
    rows: Table,
    /// The stream's [`created`](forebay_core::table::Stream::created).
    stream: u64,
    /// The timestamp of each shard's last record that was read, or [`ENDED`].
    positions: BTreeMap<ShardId, u64>,
    /// The shards that had not ended at the last poll.
    open: BTreeSet<ShardId>,
    /// How far the cluster's time, by which records expire, is ahead of this machine's.
    offset_micros: i64,
    /// The table's, when the follower started.
    retention_micros: u64,
    /// Records up to this time had expired when the follower started.
    start_micros: u64,
    /// Every record up to this time was read, or is before the start.
    read_micros: u64,
    records: VecDeque<StreamRecord>,
    /// The stream is disabled, and has received all its records.
    is_complete: bool,
}

impl Table {
    /// Follows the stream that is enabled. See [`Table::set_stream_view`].
    pub async fn follow(&self, start: StreamStart) -> Result<Follower, ClientError> {
        let ((_, settings), now_micros) = self.settings_and_time().await?;
        let stream = settings.feature_state.stream();
        let no_stream = || format!("table {} has no stream; call set_stream_view", self.name());
        let now_micros = now_micros.unwrap_or_else(unix_micros);
        let offset_micros = now_micros.wrapping_sub(unix_micros()) as i64;
        let retention_micros = settings.stream_retention_micros();
        let start_micros = now_micros.saturating_sub(retention_micros);
        let mut follower = Follower {
            table: self.clone(),
            stream: stream.ok_or_else(|| invalid(no_stream()))?.created,
            rows: self.derived(&stream_table_name(self.name())).await?,
            positions: BTreeMap::new(),
            open: BTreeSet::new(),
            offset_micros,
            retention_micros,
            start_micros,
            read_micros: if start == StreamStart::Latest { now_micros } else { start_micros },
            records: VecDeque::new(),
            is_complete: false,
        };
        if start == StreamStart::Latest {
            for shard in follower.shards().await? {
                let last = follower.entries(shard.id).descending().limit(1).items().next().await?;
                if let Some(row) = last {
                    follower.positions.insert(shard.id, position(entry(&row)?));
                }
            }
        }
        Ok(follower)
    }
}

impl Follower {
    /// Waits for the next record; None after the last one of a stream that was disabled. No record is lost if the call
    /// fails or is cancelled, so it can be repeated.
    pub async fn next(&mut self) -> Result<Option<StreamRecord>, ClientError> {
        while self.records.is_empty() {
            let has_open_shards = self.poll().await?;
            if !self.records.is_empty() || (self.is_complete && !has_open_shards) {
                break;
            }
            if self.offset_micros < -CLOCK_LAG_MICROS_MAX
                && let Ok((_, Some(now_micros))) = self.table.settings_and_time().await
            {
                // The poll has found no record, so the step skips none.
                let step_micros = now_micros.wrapping_sub(self.now_micros()) as i64;
                self.offset_micros = self.offset_micros.saturating_add(step_micros);
                self.read_micros = self.read_micros.saturating_add_signed(step_micros);
            }
            if !has_open_shards {
                let state = self.table.settings().await?.1.feature_state;
                if state.applied >= state.revision
                    && state.stream().is_none_or(|enabled| enabled.created != self.stream)
                {
                    // The child of a recent split may not have delivered its shard yet.
                    self.table.scan().await_delivery(Consumer::Stream).await?;
                    self.is_complete = true;
                }
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        Ok(self.records.pop_front())
    }

    /// Reads one page of each shard whose parent has ended. Returns whether any shard has not ended.
    async fn poll(&mut self) -> Result<bool, ClientError> {
        let mut read_micros = self.now_micros();
        let horizon_micros =
            self.start_micros.max(read_micros.saturating_sub(self.retention_micros));
        let (shards, mut open) = (self.shards().await?, BTreeSet::new());
        self.check_not_trimmed()?;
        let is_listed = |id: &ShardId| shards.binary_search_by_key(id, |shard| shard.id).is_ok();
        if !self.open.iter().all(is_listed) {
            return Err(self.rolled_back());
        }
        self.positions.retain(|id, _| is_listed(id));
        for Shard { id, parent, closed_micros, .. } in shards {
            let mut after =
                self.positions.get(&id).map_or(self.start_micros, |it| self.start_micros.max(*it));
            // The end of a shard expires like its records.
            if after == ENDED || closed_micros.is_some_and(|closed| closed <= self.start_micros) {
                continue;
            }
            if parent.is_none_or(|parent| !open.contains(&parent)) {
                // **Rule (fork).** The last record is read again, unless it may have expired.
                let is_at_record = after > horizon_micros;
                // Only a range with two bounds returns stubs.
                let [first, last] =
                    [after + u64::from(!is_at_record), ENDED].map(|it| it.to_be_bytes().to_vec());
                let mut pages = self.entries(id).sort_key(SortKey::between(first, last)).pages();
                // After the retention was raised, the oldest record follows a stub that has not expired.
                let is_before_start = |time| {
                    after == self.start_micros && time < self.start_micros + self.retention_micros
                };
                let mut rows = Vec::new();
                // A page that ends at a partition's border can be empty.
                while rows.len() <= usize::from(is_at_record)
                    && let Some(page) = pages.next().await?
                {
                    for row in page.items {
                        match entry(&row)?.stub_micros() {
                            Some(time) if rows.is_empty() && is_before_start(time) => {}
                            Some(time) if time != after => return Err(self.fell_behind()),
                            _ => rows.push(row),
                        }
                    }
                }
                self.check_not_trimmed()?;
                if is_at_record && (rows.is_empty() || position(entry(&rows.remove(0))?) != after) {
                    return Err(self.rolled_back());
                }
                for row in &rows {
                    let entry = entry(row)?;
                    if let Entry::Record(record) = entry {
                        self.records.push_back(self.decode(record).ok_or(MALFORMED)?);
                    }
                    after = position(entry);
                    self.positions.insert(id, after);
                }
                if !rows.is_empty() {
                    // After its end, a shard's children may have more.
                    let closed_micros = closed_micros.filter(|_| after == ENDED);
                    read_micros = read_micros.min(closed_micros.unwrap_or(after));
                }
            }
            if after != ENDED {
                open.insert(id);
            }
        }
        (self.read_micros, self.open) = (read_micros, open);
        Ok(!self.open.is_empty())
    }

    fn now_micros(&self) -> u64 {
        unix_micros().saturating_add_signed(self.offset_micros)
    }

    fn rolled_back(&self) -> ClientError {
        let message = format!(
            "table {} was put back to before records that were read from its stream; read the table again",
            self.table.name()
        );
        ClientError::refused(ErrorCode::TooStale, message)
    }

    /// Fails if the stream may have deleted a record that was not read.
    fn check_not_trimmed(&self) -> Result<(), ClientError> {
        if self.now_micros().saturating_sub(self.read_micros)
            <= self.retention_micros + iterator_lifetime_micros(self.retention_micros)
        {
            return Ok(());
        }
        Err(self.fell_behind())
    }

    fn fell_behind(&self) -> ClientError {
        let message = format!(
            "the reader of table {}'s stream fell further behind than its retention, and may have missed records; \
             start again at the oldest record",
            self.table.name()
        );
        ClientError::refused(ErrorCode::TooStale, message)
    }

    /// In the order of their ids, which puts a parent before its children.
    async fn shards(&self) -> Result<Vec<Shard>, ClientError> {
        let mut rows = self.rows.query(shards_key(self.stream)).payloads().items();
        let mut shards = Vec::new();
        while let Some(row) = rows.next().await? {
            shards.push(payload(&row).and_then(from_json).ok_or(MALFORMED)?);
        }
        Ok(shards)
    }

    fn entries(&self, shard: ShardId) -> Query<'_> {
        self.rows.query(records_key(shard)).payloads()
    }

    fn decode(&self, record: Record<'_>) -> Option<StreamRecord> {
        let mut key = Vec::new();
        let encoded = KeyRef::validate(record.key).ok()?;
        self.table.description().schema.write_key(encoded, &mut key).ok()?;
        Some(StreamRecord {
            event: record.event,
            time_micros: record.time_micros,
            key: ItemRef::trusted(&key).into(),
            old: item(record.old, Kind::PageReply).ok()?,
            new: item(record.new, Kind::PageReply).ok()?,
        })
    }
}

fn unix_micros() -> u64 {
    SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_micros() as u64
}

fn payload(row: &Item) -> Option<&[u8]> {
    match row.get(PAYLOAD)? {
        Value::B(bytes) => Some(bytes),
        _ => None,
    }
}

fn entry(row: &Item) -> Result<Entry<'_>, ClientError> {
    payload(row).and_then(Entry::parse).ok_or(MALFORMED)
}

fn position(entry: Entry<'_>) -> u64 {
    match entry {
        Entry::Record(record) => record.time_micros,
        Entry::End => ENDED,
    }
}
