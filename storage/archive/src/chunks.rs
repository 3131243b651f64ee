//! Reads and writes a snapshot's items. Each key range has a folder of numbered chunks, and a list of them, so that any
//! part of it can be read and checked by itself. A small or older snapshot has one folder, and no list.

use std::ops::Range;

use forebay_core::routing::{KeyRange, Separator};
use futures_util::{StreamExt, TryStreamExt, stream};
use serde::{Deserialize, Serialize};

use crate::archive::Archive;
use crate::error::Error;
use crate::format::{Batch, json};
use crate::partition_keys::PartitionKeys;
use crate::totals::Totals;
use crate::transfers::Downloads;

/// Consecutive chunks in one folder.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Chunks {
    pub(crate) folder: String,
    pub(crate) numbers: Range<u64>,
    #[serde(with = "json::range")]
    pub(crate) keys: KeyRange,
    /// Of their items.
    pub(crate) bytes: u64,
    pub(crate) has_list: bool,
}

/// A chunk in its range's list.
#[derive(Serialize, Deserialize)]
pub(crate) struct Listed {
    #[serde(with = "json::range")]
    pub(crate) keys: KeyRange,
    pub(crate) totals: Totals,
}

/// Whether the keys from `from` up to `end` include one of the range's.
pub(crate) fn overlaps(range: &KeyRange, from: &[u8], end: Option<&Separator>) -> bool {
    range.end().is_none_or(|it| it.as_bytes() > from) && end.is_none_or(|it| it > range.first())
}

impl Chunks {
    pub(crate) fn path(&self, number: u64) -> String {
        format!("{}/{number:08}", self.folder)
    }

    /// The chunks that may have keys from `from` up to `end`, with what they must add up to.
    async fn find(
        &self,
        archive: &Archive,
        from: &[u8],
        end: Option<&Separator>,
    ) -> Result<Vec<(Option<Totals>, String, u64)>, Error> {
        if self.has_list {
            return self.listed(archive, |it| overlaps(it, from, end)).await;
        }
        let Range { start: mut first, mut end } = self.numbers;
        while !from.is_empty() && first + 1 < end {
            let middle = first.midpoint(end);
            let path = self.path(middle);
            let chunk = Batch::parse(archive.store.get(&path).await?)
                .ok_or_else(|| Error::malformed(&path))?;
            let starts_above = chunk.iter().next().is_some_and(|(key, _)| key > from);
            *(if starts_above { &mut end } else { &mut first }) = middle;
        }
        let bytes = archive.limits.chunk_bytes as u64;
        Ok((first..self.numbers.end).map(|at| (None, self.path(at), bytes)).collect())
    }

    /// The same for some partition keys. Without a list, all chunks may have them.
    async fn find_keys(
        &self,
        archive: &Archive,
        keys: &PartitionKeys,
    ) -> Result<Vec<(Option<Totals>, String, u64)>, Error> {
        match self.has_list {
            true => self.listed(archive, |it| keys.overlap(it)).await,
            false => self.find(archive, &[], None).await,
        }
    }

    async fn listed(
        &self,
        archive: &Archive,
        is_wanted: impl Fn(&KeyRange) -> bool,
    ) -> Result<Vec<(Option<Totals>, String, u64)>, Error> {
        let list: Vec<Listed> = archive.store.get_json(&format!("{}/list", self.folder)).await?;
        let wanted = (0..).zip(list).filter(|(_, it)| is_wanted(&it.keys));
        Ok(wanted.map(|(at, it)| (Some(it.totals), self.path(at), it.totals.bytes)).collect())
    }
}

/// A cursor over the items of chunks. It skips the keys that an earlier chunk has passed.
pub(crate) struct Reader {
    rest: Downloads<'static, Option<Totals>>,
    chunk: Batch,
    /// What is left of it.
    offsets: Range<usize>,
    from: Vec<u8>,
    end: Option<Separator>,
    /// The keys that it yields, unless it yields all.
    only: Option<PartitionKeys>,
    /// Of the entire chunks so far.
    pub(crate) read: Totals,
    /// Of their wanted items.
    pub(crate) taken: Totals,
    /// What `read` must be at the end, and the folder.
    pub(crate) expected: Option<(Totals, String)>,
}

impl Reader {
    pub(crate) fn new(rest: Downloads<'static, Option<Totals>>) -> Reader {
        let (chunk, offsets, from, end, read, taken, expected) = Default::default();
        Reader { rest, chunk, offsets, from, end, only: None, read, taken, expected }
    }

    /// Reads some partition keys.
    pub(crate) fn of_keys(
        archive: &Archive,
        mut ranges: Vec<Chunks>,
        keys: PartitionKeys,
    ) -> Reader {
        ranges.retain(|it| keys.overlap(&it.keys));
        let shared = (archive.clone(), keys.clone());
        let find = move |range: Chunks| {
            let (archive, keys) = shared.clone();
            async move { range.find_keys(&archive, &keys).await }
        };
        let found = stream::iter(ranges).then(find).map_ok(|it| stream::iter(it).map(Ok));
        Reader { only: Some(keys), ..Reader::new(Downloads::new(archive, found.try_flatten())) }
    }

    /// Reads the keys from `from` up to `end`.
    pub(crate) fn of(
        archive: &Archive,
        mut ranges: Vec<Chunks>,
        from: &[u8],
        end: Option<&Separator>,
    ) -> Reader {
        ranges.retain(|it| overlaps(&it.keys, from, end));
        let (from, end) = (from.to_vec(), end.cloned());
        let shared = (archive.clone(), from.clone(), end.clone());
        let find = move |range: Chunks| {
            let (archive, from, end) = shared.clone();
            async move { range.find(&archive, &from, end.as_ref()).await }
        };
        let found = stream::iter(ranges).then(find).map_ok(|it| stream::iter(it).map(Ok));
        Reader { from, end, ..Reader::new(Downloads::new(archive, found.try_flatten())) }
    }

    /// Loads the next chunk if this one is used up. False at the end.
    pub(crate) async fn fill(&mut self) -> Result<bool, Error> {
        while self.offsets.is_empty() {
            self.chunk = Batch::default();
            let Some((listed, path, body)) = self.rest.next().await? else {
                return match &self.expected {
                    Some((totals, folder)) if *totals != self.read => Err(Error::malformed(folder)),
                    _ => Ok(false),
                };
            };
            self.chunk = Batch::parse(body?).ok_or_else(|| Error::malformed(&path))?;
            let (mut totals, mut offset, mut wanted, mut last) = (Totals::default(), 0, 0..0, None);
            while let Some((key, item)) = self.chunk.next_at(&mut offset) {
                let digest = totals.add(key, item);
                if *key < *self.from {
                    wanted.start = offset;
                } else if self.end.as_ref().is_none_or(|end| key < end.as_bytes()) {
                    self.taken.count(key, item, digest);
                    (wanted.end, last) = (offset, Some(key));
                }
            }
            if listed.is_some_and(|it| it != totals) {
                return Err(Error::malformed(&path));
            }
            if let Some(last) = last {
                self.from = [last, &[0]].concat();
            }
            if let Some(only) = &self.only {
                let mut kept = Batch::default();
                while wanted.start < wanted.end
                    && let Some((key, item)) = self.chunk.next_at(&mut wanted.start)
                {
                    if only.contains(key) {
                        kept.push(key, item);
                    }
                }
                (wanted, self.chunk) = (0..kept.bytes().len(), kept);
            }
            (self.offsets, self.read) = (wanted, self.read + totals);
        }
        Ok(true)
    }

    /// The next entire chunk, for a reader of all keys.
    pub(crate) async fn next_chunk(&mut self) -> Result<Option<&Batch>, Error> {
        self.offsets = 0..0;
        Ok(self.fill().await?.then_some(&self.chunk))
    }

    pub(crate) fn peek(&self) -> Option<(&[u8], &[u8])> {
        self.chunk.next_at(&mut self.offsets.clone().next()?)
    }

    pub(crate) fn advance(&mut self) {
        self.chunk.next_at(&mut self.offsets.start);
    }
}
