//! A segment's body: one section for each run, one after the other.
//!
//! | offset | bytes | field | meaning |
//! |---|---|---|---|
//! | 0 | 8 | group | 2^64 - 2 for an [unlogged base](RunId::unlogged_base), since cluster version 18 |
//! | 8 | 8 | incarnation | of the run |
//! | 16 | 4 | n | |
//! | 20 | n | records | one or more consecutive [`Records`] |

use forebay_core::changes::feed::{ArchiveRecord, Head, Records};
use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::{json, take};

/// The group in the id of every unlogged base, so that no reader takes a base for one of its partition's runs. No real
/// group has this id, because all partitions have odd ones.
const UNLOGGED_BASES: u64 = u64::MAX - 1;

/// Identifies a run of a partition's feed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct RunId {
    /// The partition's group.
    pub group: u64,
    /// Random; a split's child shares its parent's.
    pub incarnation: u64,
}

impl RunId {
    /// The id under which the archive stores this run's [unlogged base](forebay_core::changes::feed::UnloggedBase).
    #[must_use]
    pub fn unlogged_base(self) -> RunId {
        let incarnation = xxh3_64_with_seed(&self.group.to_le_bytes(), self.incarnation);
        RunId { group: UNLOGGED_BASES, incarnation }
    }

    pub(crate) fn is_unlogged_base(self) -> bool {
        self.group == UNLOGGED_BASES
    }
}

/// A place in a run: just after a record.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Mark {
    /// Of that record.
    pub position: u64,
    /// All later records have later times.
    pub time_micros: u64,
    /// Of that record, and thereby of all before it.
    pub hash: u64,
    /// How far the closed time is behind its time. It is 0 unless a transaction has a lock there.
    #[serde(default, skip_serializing_if = "json::is_zero")]
    pub open_micros: u64,
}

impl Mark {
    pub(crate) fn before(record: ArchiveRecord<'_>) -> Mark {
        let time_micros = record.time_micros().saturating_sub(1);
        let closed_micros = record.closed_micros().min(record.effective_micros().saturating_sub(1));
        Mark {
            position: record.position() - 1,
            time_micros,
            hash: record.previous_hash(),
            open_micros: time_micros - closed_micros,
        }
    }

    /// The place just after `record`.
    pub fn after(record: ArchiveRecord<'_>) -> Mark {
        let Head { position, time_micros, hash, .. } = record.head();
        Mark { position, time_micros, hash, open_micros: time_micros - record.closed_micros() }
    }

    /// The writes of all later records take effect after this time (**Rule (closed time)**).
    pub fn closed_micros(self) -> u64 {
        self.time_micros.saturating_sub(self.open_micros)
    }

    /// Whether `record` is the next one: by position, hash chain and rising time (**Rule (rising timestamps)**).
    pub fn precedes(self, record: ArchiveRecord<'_>) -> bool {
        let before = Mark::before(record);
        (before.position, before.hash) == (self.position, self.hash)
            && record.time_micros() > self.time_micros
    }
}

/// Consecutive records of one run, with an intact hash chain.
#[derive(Clone, Copy, Debug)]
pub struct Section<'a> {
    /// Their run.
    pub run: RunId,
    /// Before the first record.
    pub start: Mark,
    /// After the last record.
    pub end: Mark,
    records: &'a [u8],
}

impl<'a> Section<'a> {
    /// Appends a section to a segment's body.
    pub fn encode(run: RunId, records: &[u8], body: &mut Vec<u8>) {
        body.extend_from_slice(&run.group.to_le_bytes());
        body.extend_from_slice(&run.incarnation.to_le_bytes());
        body.extend_from_slice(&(records.len() as u32).to_le_bytes());
        body.extend_from_slice(records);
    }

    /// The sections of a segment's body. None if any is malformed.
    #[must_use]
    pub fn parse_all(mut body: &'a [u8]) -> Option<Vec<Section<'a>>> {
        let mut sections = Vec::new();
        while !body.is_empty() {
            let group = u64::from_le_bytes(take(&mut body)?);
            let incarnation = u64::from_le_bytes(take(&mut body)?);
            let bytes = u32::from_le_bytes(take(&mut body)?) as usize;
            let records = body.split_off(..bytes)?;
            let start = Mark::before(Records(records).next()??);
            let end = Records(records).try_fold(start, |mark, record| {
                record.filter(|record| mark.precedes(*record)).map(Mark::after)
            })?;
            sections.push(Section { run: RunId { group, incarnation }, start, end, records });
        }
        Some(sections)
    }

    /// Its records, in order.
    pub fn records(&self) -> impl Iterator<Item = ArchiveRecord<'a>> + use<'a> {
        Records(self.records).flatten()
    }

    /// Whether the section has another record at the mark's position, or continues another.
    pub(crate) fn contradicts(&self, mark: Mark) -> bool {
        let hash = match mark.position {
            position if position == self.end.position => Some(self.end.hash),
            position if position < self.start.position || position > self.end.position => None,
            position => {
                let next = self.records().nth((position - self.start.position) as usize);
                next.map(|record| record.previous_hash())
            }
        };
        // Times rise with positions, unless a data directory was put back.
        let is_repeated =
            self.end.position < mark.position && self.end.time_micros > mark.time_micros;
        is_repeated || hash.is_some_and(|hash| hash != mark.hash)
    }
}
