//! Snapshots: a table's items at one time, in numbered chunks. The manifest is written last, after every chunk was
//! read back. A backup's contents are a snapshot in another folder.

use forebay_core::digest::Digest;
use forebay_core::routing::KeyRange;
use futures_util::stream::{self, LocalBoxStream};
use futures_util::{StreamExt, TryStreamExt};
use serde::{Deserialize, Serialize};

use crate::archive::Archive;
use crate::error::Error;
use crate::format::{Batch, Mark, RunId, json};
use crate::layout::Name;

/// The size and digest of a set of items.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Totals {
    /// How many.
    pub items: u64,
    /// Of their encoded keys and items.
    pub bytes: u64,
    /// Their content digest.
    #[serde(with = "json::digest")]
    pub digest: Digest,
}

impl Totals {
    /// Counts one more item, and returns its digest.
    pub fn add(&mut self, key: &[u8], item: &[u8]) -> Digest {
        let digest = Digest::of(key, item);
        self.count(key, item, digest);
        digest
    }

    pub(crate) fn count(&mut self, key: &[u8], item: &[u8], digest: Digest) {
        self.items += 1;
        self.bytes += (key.len() + item.len()) as u64;
        self.digest += digest;
    }
}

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
    pub(crate) fn chunks_in(&self, parent: &str) -> Chunks {
        Chunks {
            folder: format!("{parent}/{}", self.name),
            count: self.chunks,
            totals: self.totals,
        }
    }
}

pub(crate) fn chunk_path(folder: &str, number: u64) -> String {
    format!("{folder}/{number:08}")
}

/// Where a snapshot's items are, and what they must add up to.
#[derive(Clone, Debug)]
pub(crate) struct Chunks {
    folder: String,
    count: u64,
    pub(crate) totals: Totals,
}

impl Chunks {
    async fn get(&self, archive: &Archive, number: u64) -> Result<Batch, Error> {
        let path = chunk_path(&self.folder, number);
        Batch::parse(archive.get(&path).await?).ok_or_else(|| Error::malformed(&path))
    }

    /// Reads the items whose keys are above `after`, or all if it is empty.
    pub(crate) async fn read(&self, archive: &Archive, after: &[u8]) -> Result<Reader, Error> {
        let (mut first, mut end) = (0, self.count);
        while !after.is_empty() && first + 1 < end {
            let middle = first.midpoint(end);
            let chunk = self.get(archive, middle).await?;
            let starts_above = chunk.iter().next().is_some_and(|(key, _)| key > after);
            *(if starts_above { &mut end } else { &mut first }) = middle;
        }
        let (chunks, archive) = (self.clone(), archive.clone());
        let get = move |number| {
            let (chunks, archive) = (chunks.clone(), archive.clone());
            async move { chunks.get(&archive, number).await }
        };
        let mut reader = Reader {
            rest: stream::iter(first..self.count).map(get).buffered(4).boxed_local(),
            expected: (first == 0).then(|| (self.clone(), Totals::default())),
            ..Reader::empty()
        };
        while reader.fill().await? && reader.peek().is_some_and(|(key, _)| key <= after) {
            reader.advance();
        }
        Ok(reader)
    }

    /// Reads every chunk, and compares the totals with the manifest's.
    pub(crate) async fn check(&self, archive: &Archive) -> Result<(), Error> {
        let mut reader = self.read(archive, &[]).await?;
        while reader.fill().await? {
            reader.advance();
        }
        Ok(())
    }
}

/// A cursor over a snapshot's items.
pub(crate) struct Reader {
    rest: LocalBoxStream<'static, Result<Batch, Error>>,
    chunk: Batch,
    offset: usize,
    /// The manifest, and the totals so far, if the reader began with the first chunk.
    expected: Option<(Chunks, Totals)>,
}

impl Reader {
    pub(crate) fn empty() -> Reader {
        let rest = stream::empty().boxed_local();
        Reader { rest, chunk: Batch::default(), offset: 0, expected: None }
    }

    /// Loads the next chunk if this one is used up. False at the end.
    pub(crate) async fn fill(&mut self) -> Result<bool, Error> {
        if self.offset < self.chunk.bytes().len() {
            return Ok(true);
        }
        let Some(chunk) = self.rest.try_next().await? else {
            return match &self.expected {
                Some((chunks, read)) if chunks.totals != *read => {
                    Err(Error::malformed(&chunks.folder))
                }
                _ => Ok(false),
            };
        };
        if let Some((_, read)) = &mut self.expected {
            chunk.iter().for_each(|(key, item)| _ = read.add(key, item));
        }
        (self.chunk, self.offset) = (chunk, 0);
        Ok(true)
    }

    pub(crate) fn peek(&self) -> Option<(&[u8], &[u8])> {
        self.chunk.next_at(&mut { self.offset })
    }

    pub(crate) fn advance(&mut self) {
        self.chunk.next_at(&mut self.offset);
    }
}
