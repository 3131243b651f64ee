//! The keys and rows of a table's streams.
//!
//! A [`Shard`] holds the changes of one partition for a while. It is closed when it is large or old, after its partition
//! has split, and when its stream is disabled. Its children follow it.
//!
//! | partition key | sort key | payload |
//! |---|---|---|
//! | [`shards_key`] of a stream | [`ShardId::to_bytes`] | a [`Shard`], in JSON |
//! | [`records_key`] of a shard | a timestamp, 8 bytes, big-endian | an [`Entry`] |
//!
//! Timestamps rise along a lineage, and serve as sequence numbers. A shard's entries become visible in their order,
//! after the shard's own row, and that after its parent's. Rows expire when their version is older than the table's
//! retention, except those of open shards. They are [deleted a little later](stored_micros), so readers hide them.
//!
//! **Rule (stream checkpoints).** Before a partition deletes a shard's records, it replaces the last of them with a
//! *stub*, which has no key and no images. A reader thus meets a stub exactly if it has missed a deleted record,
//! whatever retention it assumes. A closed shard stays listed for [`STORED_MICROS`], so that a slow reader finds it.
//!
//! | bytes | field of an entry |
//! |---|---|
//! | 1 | the [`Event`]; 0 and nothing else for [`Entry::End`] |
//! | 8 | timestamp |
//! | 4 + n | the item's encoded key |
//! | 4 + n | the old image, or nothing |
//! | the rest | the new image, or nothing |

use serde::{Deserialize, Serialize};

use super::Row;
use crate::changes::{push_part, take_part};
use crate::expression::SortKeyCondition;
use crate::key::KeyRef;

/// How long a stream keeps a record, by default and at most.
pub const RETENTION_MICROS: u64 = 24 * 3_600 * 1_000_000;
/// The shortest retention that a table can have.
pub const RETENTION_MICROS_MIN: u64 = 10 * 1_000_000;
/// How long a stub and a shard's end are stored.
pub const STUB_MICROS: u64 = 366 * RETENTION_MICROS;
/// How long a reader may go on from a position that had not expired when it last read.
pub const ITERATOR_LIFETIME_MICROS: u64 = 15 * 60 * 1_000_000;
/// A reader that finds the cluster's time further behind its own keeps looking it up: after a long outage, that time
/// catches up in one step.
pub const CLOCK_LAG_MICROS_MAX: i64 = 60_000_000;
/// How long a row is stored. A reader that has fallen behind thus finds the expired record, and reports it instead of
/// skipping it. The last ten minutes allow for clock skew.
pub const STORED_MICROS: u64 = RETENTION_MICROS + ITERATOR_LIFETIME_MICROS + 600 * 1_000_000;
/// The version of an open shard's row, which never expires.
pub const OPEN_VERSION: u64 = 1;

/// [`ITERATOR_LIFETIME_MICROS`] for any retention.
#[must_use]
pub fn iterator_lifetime_micros(retention_micros: u64) -> u64 {
    ITERATOR_LIFETIME_MICROS.min(retention_micros / 2)
}

/// [`STORED_MICROS`] for any retention.
#[must_use]
pub fn stored_micros(retention_micros: u64) -> u64 {
    retention_micros + iterator_lifetime_micros(retention_micros) * 5 / 3
}

/// The last part of the ARN of a stream that was [created](crate::table::Stream::created) then. Labels sort by time.
#[must_use]
pub fn label(created_micros: u64) -> String {
    let time = crate::calendar::utc(created_micros / 1_000_000);
    format!("{}.{:03}", time.trim_end_matches('Z'), created_micros / 1000 % 1000)
}

/// The entry in a stream table's row, unless that is a shard's own.
#[must_use]
pub fn entry_of<'a>(key: &[u8], value: &'a [u8]) -> Option<Entry<'a>> {
    let is_entry = KeyRef::trusted(key).partition_key().starts_with(b"r");
    Entry::parse(Row::parse(value).filter(|_| is_entry)?.payload)
}

/// Selects a shard's entries from this timestamp on, stubs included.
#[must_use]
pub fn entries_from(time_micros: u64) -> SortKeyCondition {
    SortKeyCondition::Between(time_micros.to_be_bytes().to_vec(), u64::MAX.to_be_bytes().to_vec())
}

/// Identifies a shard among all of a table's streams.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct ShardId {
    /// When it was opened. All its entries are later.
    pub opened_micros: u64,
    /// Its partition's group.
    pub group: u64,
}

impl ShardId {
    /// Both fields, big-endian. A parent sorts before its children.
    #[must_use]
    pub fn to_bytes(self) -> [u8; 16] {
        (u128::from(self.opened_micros) << 64 | u128::from(self.group)).to_be_bytes()
    }
}

/// A stream shard: the changes of one partition during one period.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Shard {
    /// Its stream's [`created`](crate::table::Stream::created).
    pub stream: u64,
    /// Its id.
    pub id: ShardId,
    /// The shard that has the earlier changes of its items.
    pub parent: Option<ShardId>,
    /// The timestamp of its [`Entry::End`].
    pub closed_micros: Option<u64>,
}

/// The partition key of a stream's shards.
#[must_use]
pub fn shards_key(stream: u64) -> Vec<u8> {
    [&b"s"[..], &stream.to_be_bytes()].concat()
}

/// The partition key of a shard's entries.
#[must_use]
pub fn records_key(shard: ShardId) -> Vec<u8> {
    [&b"r"[..], &shard.to_bytes()].concat()
}

/// What happened to an item.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Event {
    /// It was created.
    Insert = 1,
    /// It was changed.
    Modify = 2,
    /// A client deleted it.
    Remove = 3,
    /// Its TTL had passed.
    Expire = 4,
}

impl Event {
    /// The name in capitals. DynamoDB has the same, except for `EXPIRE`.
    #[must_use]
    pub fn name(self) -> &'static str {
        ["INSERT", "MODIFY", "REMOVE", "EXPIRE"][self as usize - 1]
    }
}

/// One change in a stream.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Record<'a> {
    /// What happened.
    pub event: Event,
    /// When, in microseconds since 1970.
    pub time_micros: u64,
    /// The item's encoded key in the base table.
    pub key: &'a [u8],
    /// The item before, if there was one and the stream's view has it.
    pub old: Option<&'a [u8]>,
    /// The item after, likewise.
    pub new: Option<&'a [u8]>,
}

impl Record<'_> {
    /// The record without its key and images, which marks the end of deleted records.
    #[must_use]
    pub fn stub(self) -> Record<'static> {
        Record { event: self.event, time_micros: self.time_micros, key: &[], old: None, new: None }
    }

    /// Whether it is one.
    #[must_use]
    pub fn is_stub(self) -> bool {
        self.key.is_empty()
    }
}

/// A row of a shard.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Entry<'a> {
    /// A change.
    Record(Record<'a>),
    /// The shard is closed: no entry follows.
    End,
}

impl<'a> Entry<'a> {
    /// Its timestamp, if it is a stub.
    #[must_use]
    pub fn stub_micros(self) -> Option<u64> {
        let Entry::Record(record) = self else { return None };
        record.is_stub().then_some(record.time_micros)
    }

    /// Its encoding.
    #[must_use]
    pub fn to_bytes(self) -> Vec<u8> {
        let Entry::Record(Record { event, time_micros, key, old, new }) = self else {
            return vec![0];
        };
        let mut bytes = vec![event as u8];
        bytes.extend_from_slice(&time_micros.to_le_bytes());
        push_part(key, &mut bytes);
        push_part(old.unwrap_or_default(), &mut bytes);
        bytes.extend_from_slice(new.unwrap_or_default());
        bytes
    }

    /// Checks the structure, but not the key and the images.
    #[must_use]
    pub fn parse(bytes: &'a [u8]) -> Option<Entry<'a>> {
        if bytes == [0] {
            return Some(Entry::End);
        }
        let (&[code, ref time @ ..], mut rest) = bytes.split_first_chunk::<9>()?;
        let events = [Event::Insert, Event::Modify, Event::Remove, Event::Expire];
        let event = events.into_iter().find(|event| *event as u8 == code)?;
        let (key, old) = (take_part(&mut rest)?, take_part(&mut rest)?);
        let [old, new] = [old, rest].map(|image| Some(image).filter(|it| !it.is_empty()));
        Some(Entry::Record(Record { event, time_micros: u64::from_le_bytes(*time), key, old, new }))
    }
}
