//! What a partition does for its table's features. The coordinator makes it, and the partition logs it as JSON.

use serde::{Deserialize, Serialize};

use crate::derived::stream::stored_micros;
use crate::global::Regions;
use crate::item::{ItemRef, Number, ValueRef};
use crate::table::{Index, KeySchema, Stream, TableSettings};

/// DynamoDB takes an older TTL for a mistake, such as another unit, and keeps the item.
pub const TTL_AGE_SECONDS_MAX: u64 = 5 * 365 * 86_400;

/// Whether a TTL on `attribute` would delete the item at that time.
#[must_use]
pub fn has_expired(item: ItemRef<'_>, attribute: &str, now_seconds: u64) -> bool {
    let Some(ValueRef::N(expiry)) = item.get(attribute) else { return false };
    (Number::from(now_seconds.saturating_sub(TTL_AGE_SECONDS_MAX))..=Number::from(now_seconds))
        .contains(&expiry.to_number())
}

/// A partition's consumers and expiry rules, by the kind of its table.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Config {
    /// Of a base table's partition.
    Base(Box<BaseConfig>),
    /// Of an index's partition.
    Index {
        /// Every change below this version was delivered. Apply ignores them, so their tombstones can go
        /// (**Rule (index floor)**).
        floor: u64,
        /// A complete backfill has given all rows at least this version. Older ones are left over, and go.
        oldest: u64,
    },
    /// Of a stream table's partition.
    Stream {
        /// How long records stay.
        retention_micros: u64,
        /// That of the table's settings, if those have a retention.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        revision: Option<u64>,
    },
}

/// See [`Config::Base`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct BaseConfig {
    /// The [revision](crate::table::FeatureState::revision) of the features.
    pub revision: u64,
    /// The table's.
    pub schema: KeySchema,
    /// The table's, and its derived tables'.
    pub hash_seed: [u8; 16],
    /// All indexes.
    pub indexes: Vec<IndexTarget>,
    /// See [`Features::ttl_attribute`](crate::table::Features::ttl_attribute).
    pub ttl_attribute: Option<String>,
    /// The enabled stream.
    pub stream: Option<Stream>,
    /// The stream table's id. It outlives a stream, whose last changes may still be queued.
    pub stream_table: Option<u64>,
    /// When writes are slowed.
    pub limits: Limits,
    /// Of a table that is or was global.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub regions: Option<Regions>,
}

/// An index, and where it is.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct IndexTarget {
    /// Its definition.
    pub index: Index,
    /// The id of its derived table. No namesake has the same (**Rule (cursors)**).
    pub table: u64,
    /// See [`IndexState::backfill`](crate::table::IndexState::backfill).
    pub backfill: u64,
}

/// The limits of one partition's queue.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Limits {
    /// When a change has waited so long, the writes that are ahead of the deliveries are throttled.
    pub lag_micros: u64,
    /// Beyond this backlog, writes are rejected. Another region's cursor is dropped instead.
    pub backlog_bytes: u64,
    /// A stream shard is closed after so many bytes of records, so that no partition key grows without end.
    pub shard_bytes: u64,
    /// A stream shard with records is closed at this age.
    #[serde(default = "default_shard_micros", skip_serializing_if = "is_default_shard_micros")]
    pub shard_micros: u64,
}

/// Four hours, as in DynamoDB.
fn default_shard_micros() -> u64 {
    4 * 3_600 * 1_000_000
}

fn is_default_shard_micros(micros: &u64) -> bool {
    *micros == default_shard_micros()
}

impl Default for Limits {
    fn default() -> Limits {
        Limits {
            lag_micros: 30_000_000,
            backlog_bytes: 1 << 30,
            shard_bytes: 1 << 30,
            shard_micros: default_shard_micros(),
        }
    }
}

impl BaseConfig {
    /// Whether writes need records.
    #[must_use]
    pub fn queues_changes(&self) -> bool {
        !self.indexes.is_empty() || self.stream.is_some() || self.origin().is_some()
    }

    /// The [origin](crate::global::Version::origin) of the writes here, if they need versions.
    #[must_use]
    pub fn origin(&self) -> Option<u64> {
        self.regions.as_ref().filter(|it| it.has_peers()).map(|it| it.table)
    }

    /// The latest backfill that any index needs; 0 without indexes.
    #[must_use]
    pub fn backfill(&self) -> u64 {
        self.indexes.iter().map(|target| target.backfill).max().unwrap_or(0)
    }
}

impl Config {
    /// Of the stream table of a table with these settings.
    #[must_use]
    pub fn of_stream(settings: &TableSettings) -> Config {
        let seconds = settings.extended.as_ref().and_then(|it| it.stream_retention_seconds);
        Config::Stream {
            retention_micros: stored_micros(settings.stream_retention_micros()),
            revision: seconds.map(|_| settings.revision),
        }
    }

    /// The base table's configuration, if it is one.
    #[inline]
    #[must_use]
    pub fn base(&self) -> Option<&BaseConfig> {
        if let Config::Base(base) = self { Some(base) } else { None }
    }

    /// Those of a base table that is or was global.
    #[must_use]
    pub fn regions(&self) -> Option<&Regions> {
        self.base()?.regions.as_ref()
    }

    /// What a partition that has `self` logs when it is offered `offered`. None if that is no news: a coordinator that
    /// was paused must not undo a later one's work.
    #[must_use]
    pub fn updated(&self, offered: &Config) -> Option<Config> {
        let updated = match (self, offered) {
            (Config::Base(own), Config::Base(new)) if new.revision > own.revision => {
                offered.clone()
            }
            (
                &Config::Index { floor, oldest },
                &Config::Index { floor: new_floor, oldest: new_oldest },
            ) => Config::Index { floor: floor.max(new_floor), oldest: oldest.max(new_oldest) },
            // A longer retention deletes nothing, so it may come from settings that were put back.
            (
                &Config::Stream { retention_micros: own_micros, revision: own },
                &Config::Stream { retention_micros, revision },
            ) if revision >= own || retention_micros > own_micros => {
                Config::Stream { retention_micros, revision: revision.max(own) }
            }
            _ => return None,
        };
        (updated != *self).then_some(updated)
    }
}
