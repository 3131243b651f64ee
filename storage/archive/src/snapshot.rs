//! Snapshots: a table's items at one time, in [chunks](crate::chunks). The manifest is written last, after every chunk was
//! read back. A backup's contents are a snapshot in another folder.

use forebay_core::digest::Digest;
use forebay_core::routing::KeyRange;
use serde::{Deserialize, Serialize};

use crate::archive::Archive;
use crate::chunks::Chunks;
use crate::error::Error;
use crate::format::{Mark, RunId, json};
use crate::layout::Name;
use crate::totals::Totals;

/// A snapshot's manifest.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Snapshot {
    /// Its time is that of the items.
    pub(crate) name: Name,
    pub(crate) chunks: u64,
    pub(crate) stored_bytes: u64,
    pub(crate) totals: Totals,
    /// The same without a global table's versions and tombstones, if it has any.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) plain_totals: Option<Totals>,
    /// By run.
    pub(crate) anchors: Vec<Anchor>,
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(crate) has_ranges: bool,
}

/// A run's last record at or before a snapshot's time. The snapshot also includes later records of transactions that had
/// committed by then, and a replay applies these again.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Anchor {
    pub(crate) run: RunId,
    pub(crate) mark: Mark,
    pub(crate) comparable: Option<Comparable>,
}

/// A replay can reproduce the run's digests of `range` from this slot on.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Comparable {
    #[serde(with = "json::range")]
    pub(crate) range: KeyRange,
    pub(crate) from_slot: u64,
    /// The newest such digest.
    pub(crate) live: Option<LiveDigest>,
}

/// A digest that a partition's leader logged.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct LiveDigest {
    pub(crate) slot: u64,
    #[serde(with = "json::digest")]
    pub(crate) digest: Digest,
}

impl Snapshot {
    pub(crate) fn plain_totals(&self) -> Totals {
        self.plain_totals.unwrap_or(self.totals)
    }

    pub(crate) fn anchor(&self, run: RunId) -> Option<&Anchor> {
        self.anchors.binary_search_by_key(&run, |it| it.run).ok().map(|at| &self.anchors[at])
    }

    /// `parent` holds a folder of chunks for each snapshot.
    pub(crate) fn stored_in(&self, parent: &str) -> Stored {
        let Snapshot { name, chunks, totals, has_ranges, .. } = *self;
        Stored { folder: format!("{parent}/{name}"), name, chunks, totals, has_ranges }
    }
}

/// Where a snapshot's items are, and what they must add up to.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Stored {
    pub(crate) folder: String,
    pub(crate) name: Name,
    chunks: u64,
    pub(crate) totals: Totals,
    pub(crate) has_ranges: bool,
}

impl Stored {
    /// In key order.
    pub(crate) async fn ranges(&self, archive: &Archive) -> Result<Vec<Chunks>, Error> {
        let (folder, bytes) = (self.folder.clone(), self.totals.bytes);
        if !self.has_ranges {
            return Ok(vec![Chunks {
                folder,
                numbers: 0..self.chunks,
                keys: KeyRange::ALL,
                bytes,
                has_list: false,
            }]);
        }
        let path = format!("{folder}/ranges");
        let ranges: Vec<Chunks> = archive.store.get_json(&path).await?;
        let is_complete = ranges.iter().map(|it| it.bytes).sum::<u64>() == bytes;
        if is_complete { Ok(ranges) } else { Err(Error::malformed(&path)) }
    }

    /// Its chunks, in portions for one task each.
    pub(crate) async fn slices(&self, archive: &Archive) -> Result<Vec<Chunks>, Error> {
        let ranges = self.ranges(archive).await?;
        let Some(all) = ranges.first().filter(|_| !self.has_ranges) else { return Ok(ranges) };
        let step = (self.chunks / (1 + all.bytes / archive.limits.range_bytes)).max(1);
        let slice = |first| Chunks { numbers: first..self.chunks.min(first + step), ..all.clone() };
        Ok((0..self.chunks).step_by(step as usize).map(slice).collect())
    }

    pub(crate) fn check_totals(&self, read: Totals) -> Result<(), Error> {
        if read == self.totals { Ok(()) } else { Err(Error::malformed(&self.folder)) }
    }
}
