//! Moves writes into *bins*, and reads one range's bin.
//!
//! A bin is a folder of parcels: sorted writes, or chunks of a base. A parcel's name has its author and its checksum,
//! so a task that is repeated stores the same objects again. The coordinator knows the sum of the names' hashes, which
//! reveals a missing or a foreign parcel.

use std::collections::BTreeMap;
use std::sync::{Arc, OnceLock};

use forebay_core::routing::KeyRange;
use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::xxh3_64;

use crate::archive::Archive;
use crate::chunks::{Chunks, Reader};
use crate::error::Error;
use crate::format::{Batch, json};
use crate::layout::Name;
use crate::replay::{Items, Piece, Recipe, Scan, Seen, sort_base};
use crate::sort::{Change, Merger, Sorter};
use crate::totals::Totals;
use crate::transfers::{Downloads, Uploads};

/// Of a key's writes that are older by this than the recipe, only the last is kept, or a hot key would swell its range.
/// Later ones are needed to reproduce the digest of a partition's last checkpoint.
const UNSETTLED_MICROS: u64 = 900_000_000;
/// A part of a base that is so many times smaller than a chunk is not worth an object.
const BASE_FRACTION: usize = 64;
const BASE: &str = "base";
const GROUP: &str = "group";

/// How a job cuts a table.
#[derive(Serialize, Deserialize)]
pub(super) struct Layout {
    pub(super) id: u64,
    /// They cover all keys, in order.
    pub(super) ranges: Vec<json::Keys>,
    /// The ranges in a group; 1 if writes go straight to their ranges.
    pub(super) group_ranges: usize,
    pub(super) range_bytes: u64,
    pub(super) chunk_bytes: usize,
}

impl Layout {
    fn range_of(&self, key: &[u8]) -> usize {
        self.ranges.partition_point(|it| it.0.first().as_bytes() <= key).saturating_sub(1)
    }
}

/// What a worker keeps from one task of a stage to the next. A layout grows with its table.
#[derive(Clone, Default)]
pub struct StageCache(Arc<OnceLock<(Layout, Recipe)>>);

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Bin {
    folder: String,
    sum: u64,
}

impl Bin {
    /// The paths and sizes of its chunks, in key order, and of its writes.
    async fn list(&self, archive: &Archive) -> Result<[Vec<(String, u64)>; 2], Error> {
        let (mut sum, mut parcels) = (0_u64, [Vec::new(), Vec::new()]);
        for entry in archive.store.list(&self.folder).await? {
            sum = sum.wrapping_add(xxh3_64(entry.name.as_bytes()));
            let path = format!("{}/{}", self.folder, entry.name);
            parcels[usize::from(!entry.name.starts_with(BASE))].push((path, entry.bytes));
        }
        if sum == self.sum { Ok(parcels) } else { Err(Error::malformed(&self.folder)) }
    }
}

/// The paths of each author's parcels in a bin, by the sum of their names' hashes.
pub(super) async fn parcels_by_sum(
    archive: &Archive,
    bin: &str,
) -> Result<BTreeMap<u64, Vec<String>>, Error> {
    let (entries, mut authors) =
        (archive.store.list(bin).await?, BTreeMap::<_, (u64, Vec<_>)>::new());
    for entry in &entries {
        let (sum, paths) = authors.entry(entry.name.rsplit('-').nth(2)).or_default();
        *sum = sum.wrapping_add(xxh3_64(entry.name.as_bytes()));
        paths.push(format!("{bin}/{}", entry.name));
    }
    Ok(authors.into_values().collect())
}

/// The sums of bins, by name.
#[derive(Default, Serialize, Deserialize)]
pub(super) struct Bins(BTreeMap<String, u64>);

impl Bins {
    fn count(&mut self, name: String, hash: u64) {
        let sum = self.0.entry(name).or_default();
        *sum = sum.wrapping_add(hash);
    }

    pub(super) fn add(&mut self, other: Bins) {
        other.0.into_iter().for_each(|(name, sum)| self.count(name, sum));
    }

    pub(super) fn of_range(&self, parent: &str, range: usize) -> Option<Bin> {
        Some(Bin { folder: format!("{parent}/{range}"), sum: *self.0.get(&range.to_string())? })
    }

    pub(super) fn take_groups(&mut self, parent: &str) -> Vec<Bin> {
        let groups = self.0.extract_if(.., |name, _| name.starts_with(GROUP));
        groups.map(|(name, sum)| Bin { folder: format!("{parent}/{name}"), sum }).collect()
    }
}

/// One task's output.
pub(super) struct Packer<'a> {
    archive: &'a Archive,
    folder: &'a str,
    layout: &'a Layout,
    scan: Scan,
    author: u64,
    parcels: u64,
    /// Names the groups' bins; None if writes go to their ranges.
    team: Option<&'a str>,
    sorter: Sorter,
    /// What was read since the sorter was last emptied.
    read_bytes: u64,
    uploads: Uploads<'a>,
    bins: Bins,
}

impl<'a> Packer<'a> {
    pub(super) async fn new(
        archive: &'a Archive,
        folder: &'a str,
        task: &impl Serialize,
        cache: &'a StageCache,
    ) -> Result<Packer<'a>, Error> {
        let (layout, recipe) = match cache.0.get() {
            Some(known) => known,
            None => {
                let read = archive.store.get_json(&format!("{folder}/layout")).await?;
                cache.0.get_or_init(|| read)
            }
        };
        let settled_micros = recipe.time_micros.saturating_sub(UNSETTLED_MICROS);
        Ok(Packer {
            archive,
            folder,
            layout,
            scan: Scan { settled_micros, ..Scan::new(recipe.clone()) },
            author: xxh3_64(&json::encode(task)),
            parcels: 0,
            team: None,
            sorter: archive.sorter(),
            read_bytes: 0,
            uploads: Uploads::new(archive, false),
            bins: Bins::default(),
        })
    }

    pub(super) async fn scan(
        mut self,
        team: &'a str,
        segments: &[(Name, u64)],
    ) -> Result<(Seen, Bins), Error> {
        self.team = (self.layout.group_ranges > 1).then_some(team);
        let table = self.scan.recipe.table;
        let wanted = segments.iter().map(|&(name, bytes)| (name, table.segment(name), bytes));
        let mut segments = Downloads::of(self.archive, wanted);
        while let Some((name, _, body)) = segments.next().await? {
            let bytes = body.as_ref().map_or(0, Vec::len);
            for (position, base) in self.scan.take_segment(name, body, &mut self.sorter)? {
                match base.bytes().len() < self.layout.chunk_bytes / BASE_FRACTION {
                    true => sort_base(&base, &mut self.sorter)?,
                    false => self.put_base(position, base.iter()).await?,
                }
            }
            self.count_read(bytes).await?;
        }
        Ok((std::mem::take(&mut self.scan.seen), self.finish().await?))
    }

    /// Moves a group's writes to their ranges.
    pub(super) async fn spread(mut self, bin: &Bin) -> Result<Bins, Error> {
        let [_, writes] = bin.list(self.archive).await?;
        let mut parcels =
            Downloads::of(self.archive, writes.into_iter().map(|it| ((), it.0, it.1)));
        while let Some(((), path, body)) = parcels.next().await? {
            let bytes = sort_parcel(&path, &body?, &mut self.sorter)?;
            self.count_read(bytes).await?;
        }
        self.finish().await
    }

    /// Treats a part of a snapshot without ranges as a base.
    pub(super) async fn recut(mut self, chunks: &Chunks) -> Result<(Totals, Bins), Error> {
        let mut reader = Reader::of(self.archive, vec![chunks.clone()], &[], None);
        let recipe = self.scan.recipe.clone();
        let is_needed = |key: &[u8]| recipe.lineage_of(key).is_some_and(|it| it.starts_at_snapshot);
        while let Some(chunk) = reader.next_chunk().await? {
            self.put_base(chunks.numbers.start, chunk.iter().filter(|it| is_needed(it.0))).await?;
        }
        Ok((reader.read, self.finish().await?))
    }

    /// Bounds the scratch space, also if the task is larger than it was estimated.
    async fn count_read(&mut self, bytes: usize) -> Result<(), Error> {
        self.read_bytes += bytes as u64;
        if self.read_bytes > self.layout.range_bytes * 3 / 2 {
            self.put_writes().await
        } else {
            Ok(())
        }
    }

    async fn finish(mut self) -> Result<Bins, Error> {
        self.put_writes().await?;
        self.uploads.finish().await.map(|_| self.bins)
    }

    async fn put(&mut self, bin: String, kind: &str, body: Vec<u8>) -> Result<(), Error> {
        self.parcels += 1;
        let name = format!("{kind}-{:x}-{:08}-{:x}", self.author, self.parcels, xxh3_64(&body));
        let path = format!("{}/{bin}/{name}", self.folder);
        self.bins.count(bin, xxh3_64(name.as_bytes()));
        self.uploads.put(path, body).await
    }

    /// A base's keys ascend with its positions, so the names put a range's chunks in key order.
    async fn put_base(
        &mut self,
        position: u64,
        items: impl Iterator<Item = (&[u8], &[u8])>,
    ) -> Result<(), Error> {
        let (kind, mut items) = (format!("{BASE}-{position:016x}"), items.peekable());
        while let Some(range) = items.peek().map(|(key, _)| self.layout.range_of(key)) {
            let mut chunk = Batch::default();
            while chunk.bytes().len() <= self.layout.chunk_bytes
                && let Some((key, item)) = items.next_if(|it| self.layout.range_of(it.0) == range)
            {
                chunk.push(key, item);
            }
            self.put(range.to_string(), &kind, chunk.into_bytes()).await?;
        }
        Ok(())
    }

    async fn put_writes(&mut self) -> Result<(), Error> {
        let mut writes =
            Merger::new(&std::mem::replace(&mut self.sorter, self.archive.sorter()).finish()?)?;
        let ranges = if self.team.is_some() { self.layout.group_ranges } else { 1 };
        self.read_bytes = 0;
        while let Some(bin) = writes.peek().map(|it| self.layout.range_of(it.key) / ranges) {
            let (mut parcel, mut last) = (Vec::new(), 0);
            while parcel.len() <= self.layout.chunk_bytes
                && let Some(write) =
                    writes.peek().filter(|it| self.layout.range_of(it.key) / ranges == bin)
            {
                if write.time_micros < self.scan.settled_micros
                    && Change::decode(&parcel[last..]).is_some_and(|it| it.key == write.key)
                {
                    parcel.truncate(last);
                }
                last = parcel.len();
                write.encode(&mut parcel)?;
                writes.advance()?;
            }
            let bin = self.team.map_or(bin.to_string(), |team| format!("{GROUP}-{bin}-{team}"));
            self.put(bin, "writes", parcel).await?;
        }
        Ok(())
    }
}

/// Returns its size.
fn sort_parcel(path: &str, parcel: &[u8], sorter: &mut Sorter) -> Result<usize, Error> {
    let mut rest = parcel;
    while !rest.is_empty() {
        let write = Change::decode(rest).ok_or_else(|| Error::malformed(path))?;
        sorter.push(write)?;
        rest = &rest[write.encoded_bytes()..];
    }
    Ok(parcel.len())
}

/// One key range of a table at one time. It can be read on any node, until its [`Work`](super::Work) is cleared.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Part {
    pub(crate) piece: Piece,
    /// Empty if it starts with a base.
    pub(super) chunks: Vec<Chunks>,
    pub(super) bin: Option<Bin>,
    pub(super) chunk_bytes: usize,
}

impl Part {
    /// Its keys.
    #[must_use]
    pub fn keys(&self) -> &KeyRange {
        &self.piece.range
    }

    /// Its items, as [`Replay::items`](crate::Replay::items) yields them. It reads each object once.
    pub async fn items(&self, archive: &Archive) -> Result<Items, Error> {
        Ok(self.stored_items(&archive.patient()).await?.plain())
    }

    pub(super) async fn stored_items(&self, archive: &Archive) -> Result<Items, Error> {
        let [base, writes] = match &self.bin {
            Some(bin) => bin.list(archive).await?,
            None => Default::default(),
        };
        let mut parcels = Downloads::of(archive, writes.into_iter().map(|it| ((), it.0, it.1)));
        let (mut sorter, keys) = (archive.sorter(), self.keys());
        while let Some(((), path, body)) = parcels.next().await? {
            sort_parcel(&path, &body?, &mut sorter)?;
        }
        let reader = match self.chunks.is_empty() {
            true => {
                Reader::new(Downloads::of(archive, base.into_iter().map(|it| (None, it.0, it.1))))
            }
            false => Reader::of(archive, self.chunks.clone(), keys.first().as_bytes(), keys.end()),
        };
        let piece = Piece { starts_at_snapshot: true, ..self.piece.clone() };
        Ok(Items::new(reader, Merger::new(&sorter.finish()?)?, &[piece], self.chunk_bytes))
    }
}
