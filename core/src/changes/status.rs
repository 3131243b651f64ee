//! What a leader reports of its change log, as JSON.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::{Config, Consumer, Place, State};

/// A queue, as its leader reports it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct QueueStatus {
    /// As proposed.
    pub config: Config,
    /// As proposed.
    pub state: State,
    /// The record that logged the configuration is applied, and its stream shard is visible.
    pub is_settled: bool,
    /// The last record that all derived tables have. Every later change of the partition's keys is newer.
    pub delivered: Place,
    /// The time of the last change, or a later one.
    pub changed_micros: u64,
    /// How long the oldest undelivered record has waited.
    pub lag_micros: u64,
    /// Bytes of the undelivered records.
    pub backlog_bytes: u64,
    /// See [`QueueStatus::consumers`].
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub by_consumer: Vec<ConsumerStatus>,
    /// None unless a sweep is due. The shard fills this in.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub sweep: Option<crate::sweep::Urgency>,
    /// Of an index: about how many tombstones wait for a higher floor, if the leader knows any. The shard fills this in.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub tombstones: Option<u64>,
    /// The partition's items and their bytes, as of its last checkpoint. The shard fills this in.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub size: Option<(u64, u64)>,
    /// Full disks leave the partition no majority with space. The shard fills this in.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_disk_full: bool,
    /// The unfinished verifications. The shard fills this in.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub checks: Option<Vec<super::check::Order>>,
    /// The peers that lack records, by their tables' ids.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub peers: BTreeMap<u64, Lag>,
    /// Of a replica that is being removed: the position after which none of this region's writes can follow.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub final_position: Option<u64>,
}

/// One consumer in a [`QueueStatus`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ConsumerStatus {
    /// Which one.
    pub consumer: Consumer,
    /// The last record that it has.
    pub delivered: Place,
    /// Its bytes are 0 exactly if no record waits.
    pub lag: Lag,
}

impl QueueStatus {
    fn slowest(&self) -> ConsumerStatus {
        // A backlog that is not measured yet must not look empty.
        let bytes = self.backlog_bytes.max((!self.is_settled).into());
        let lag = Lag { micros: self.lag_micros, bytes };
        ConsumerStatus { consumer: Consumer::All, delivered: self.delivered, lag }
    }

    /// The consumers of the derived tables: at least one.
    pub fn consumers(&self) -> impl Iterator<Item = ConsumerStatus> {
        self.by_consumer.iter().copied().chain(self.by_consumer.is_empty().then(|| self.slowest()))
    }

    /// That consumer, or the slowest if it has no cursor of its own.
    #[must_use]
    pub fn consumer(&self, consumer: Consumer) -> ConsumerStatus {
        self.consumers().find(|it| it.consumer == consumer).unwrap_or_else(|| self.slowest())
    }

    /// The last record that the consumer has.
    #[must_use]
    pub fn delivered_to(&self, consumer: Consumer) -> Place {
        self.consumer(consumer).delivered
    }

    /// Whether the consumer has all records up to `position` that exist. `forebay recover` can take the last ones.
    #[must_use]
    pub fn has_delivered(&self, consumer: Consumer, position: u64) -> bool {
        let ConsumerStatus { delivered, lag, .. } = self.consumer(consumer);
        delivered.position >= position || lag.bytes == 0
    }

    /// Each peer's region, its lag, and whether the partition has to be copied to it.
    pub fn peer_regions(&self) -> impl Iterator<Item = (&str, Lag, bool)> {
        self.state.cursors.iter().filter_map(|(peer, cursor)| {
            let region = self.config.regions()?.region_of(*peer)?;
            let lag = self.peers.get(peer).copied().unwrap_or_default();
            Some((region, lag, cursor.watermark_micros().is_none()))
        })
    }
}

/// How far a consumer or another region is behind.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Lag {
    /// How long the oldest record has waited.
    pub micros: u64,
    /// Bytes of the records that wait.
    pub bytes: u64,
}
