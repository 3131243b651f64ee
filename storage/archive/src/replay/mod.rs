//! Replay: rebuilds a table's items as of one point in time, in key order, from the archive alone.
//!
//! ```text
//!   segments ─► scan: check the hash chains ─► sort by key and time ─┐
//!                                                                    ├─► merge: the last write wins ─► Items
//!   the newest snapshot at or before the time ───────────────────────┘
//! ```
//!
//! Memory is bounded by [`Limits`](crate::archive::Limits). Temporary files hold the writes since the snapshot. This
//! code shares nothing with the storage engine, so its result is an independent reference against which the live
//! replicas are verified. [`Work`](crate::Work) spreads the same steps over key ranges and nodes.

mod differences;
mod keys;
mod recipe;
mod scan;
mod trace;

use forebay_core::digest::Digest;
use forebay_core::global::item_of;

use crate::archive::Archive;
use crate::chunks::Reader;
use crate::error::Error;
use crate::format::Batch;
use crate::snapshot::{Snapshot, Stored};
use crate::sort::{Merger, Sorted};
use crate::timeline::Timeline;
use crate::totals::Totals;
pub use differences::Difference;
pub use recipe::Recipe;
pub(crate) use scan::{Piece, Scan, Scanned, Seen, sort_base};

/// The lowest and the highest key hash, as an inclusive range that covers a whole table.
pub const ALL_HASHES: (u64, u64) = (0, u64::MAX);

/// A table's items as of one point in time, prepared from the archive so that they can be read any number of times.
pub struct Replay {
    source: Source,
    totals: Totals,
}

impl Archive {
    /// Prepares a replay of the table's items as of `time_micros`. This reads every archive object that the items need,
    /// so missing data causes an error here, and not in a later read.
    pub async fn replay(&self, timeline: &Timeline, time_micros: u64) -> Result<Replay, Error> {
        self.replay_recipe(&timeline.recipe(time_micros)?).await
    }

    /// Like [`Archive::replay`], but the caller supplies the `recipe`. A *recipe* names the snapshot and the archived
    /// records that together give the table's items at one time.
    pub async fn replay_recipe(&self, recipe: &Recipe) -> Result<Replay, Error> {
        let (source, _) = Source::scan(self, recipe).await?;
        let mut items = source.items(&[]).await?;
        while items.next_batch().await?.is_some() {}
        Ok(Replay { totals: items.plain_totals, source })
    }

    /// Streams the values that `recipe` describes, starting after the key `after`. A *recipe* names the snapshot and
    /// the archived records that together give the table's items at one time. The values come in the form in which
    /// replicas store them. For a global table, that form includes versions and tombstones.
    pub async fn stored_items(&self, recipe: &Recipe, after: &[u8]) -> Result<Items, Error> {
        Source::scan(self, recipe).await?.0.items(after).await
    }
}

impl Replay {
    pub(crate) fn of_snapshot(archive: &Archive, snapshot: &Snapshot, parent: &str) -> Replay {
        let range = forebay_core::routing::KeyRange::ALL;
        let source = Source {
            archive: archive.patient(),
            time_micros: snapshot.name.micros,
            snapshot: Some(snapshot.stored_in(parent)),
            pieces: vec![Piece { range, starts_at_snapshot: true, live: None }],
            writes: Vec::new(),
        };
        Replay { source, totals: snapshot.plain_totals() }
    }

    /// The point in time that the replay shows.
    #[must_use]
    pub fn time_micros(&self) -> u64 {
        self.source.time_micros
    }

    /// The count, size and digest of all items.
    #[must_use]
    pub fn totals(&self) -> Totals {
        self.totals
    }

    /// The items in key order: all of them, or those after an encoded key. A global table's items come without versions
    /// and tombstones.
    pub async fn items(&self, after: Option<&[u8]>) -> Result<Items, Error> {
        Ok(self.source.items(after.unwrap_or_default()).await?.plain())
    }
}

/// The inputs from which a replay merges the items: a snapshot, and the sorted writes since that snapshot.
pub(crate) struct Source {
    archive: Archive,
    time_micros: u64,
    snapshot: Option<Stored>,
    pieces: Vec<Piece>,
    writes: Vec<Sorted>,
}

impl Source {
    pub(crate) async fn scan(
        archive: &Archive,
        recipe: &Recipe,
    ) -> Result<(Source, Scanned), Error> {
        let (archive, mut sorter) = (archive.patient(), archive.sorter());
        let scanned = Scan::new(recipe.clone()).run(&archive, &mut sorter).await?;
        let (time_micros, snapshot) = (recipe.time_micros, recipe.snapshot.clone());
        let (pieces, writes) = (scanned.pieces.clone(), sorter.finish()?);
        Ok((Source { archive, time_micros, snapshot, pieces, writes }, scanned))
    }

    pub(crate) async fn items(&self, after: &[u8]) -> Result<Items, Error> {
        let ranges = match &self.snapshot {
            Some(snapshot) => snapshot.ranges(&self.archive).await?,
            None => Vec::new(),
        };
        let from = if after.is_empty() { Vec::new() } else { [after, &[0]].concat() };
        let mut reader = Reader::of(&self.archive, ranges, &from, None);
        reader.expected =
            self.snapshot.clone().filter(|_| after.is_empty()).map(|it| (it.totals, it.folder));
        let mut writes = Merger::new(&self.writes)?;
        while writes.peek().is_some_and(|write| write.key <= after) {
            writes.advance()?;
        }
        Ok(Items::new(reader, writes, &self.pieces, self.archive.limits.chunk_bytes))
    }
}

/// A stream of items in key order. After an error, the caller should open a new stream that starts after the last key
/// received.
pub struct Items {
    snapshot: Reader,
    writes: Merger,
    /// The key ranges, each with a running digest of the items read from it so far. A replica in the cluster may have
    /// reported its own digest of the range at some slot. The running digest then covers the items as of that slot, so
    /// that the two digests can be compared.
    pieces: Vec<(Piece, Digest)>,
    piece: usize,
    batch_bytes: usize,
    /// Whether the stream yields items as clients see them. If false, it yields the values as replicas store them,
    /// which for a global table include versions and tombstones.
    is_plain: bool,
    /// The count, size and digest of the values read so far, in the form in which replicas store them.
    totals: Totals,
    pub(crate) plain_totals: Totals,
}

impl Items {
    pub(crate) fn new(
        snapshot: Reader,
        writes: Merger,
        pieces: &[Piece],
        batch_bytes: usize,
    ) -> Items {
        Items {
            snapshot,
            writes,
            pieces: pieces.iter().map(|piece| (piece.clone(), Digest::EMPTY)).collect(),
            piece: 0,
            batch_bytes: batch_bytes.max(1),
            is_plain: false,
            totals: Totals::default(),
            plain_totals: Totals::default(),
        }
    }

    pub(crate) fn plain(self) -> Items {
        Items { is_plain: true, ..self }
    }

    /// The next one or more items; None at the end.
    pub async fn next_batch(&mut self) -> Result<Option<Batch>, Error> {
        let (mut batch, mut key, mut item) = (Batch::default(), Vec::new(), Vec::new());
        while batch.bytes().len() < self.batch_bytes {
            self.snapshot.fill().await?;
            let Some(least) = self.next_key() else { break };
            least.clone_into(&mut key);
            self.merge_key(&key, &mut item)?;
            let value = if self.is_plain { item_of(&item) } else { Some(&item[..]) };
            if let Some(value) = value.filter(|value| !value.is_empty()) {
                batch.push(&key, value);
            }
        }
        Ok(Some(batch).filter(|batch| !batch.bytes().is_empty()))
    }

    /// The count, size and digest of the items that this stream has yielded.
    #[must_use]
    pub fn totals(&self) -> Totals {
        if self.is_plain { self.plain_totals } else { self.totals }
    }

    /// The smaller of the snapshot's next key and the writes' next key. None at the end of both. The caller must first
    /// call `fill` on the snapshot's reader.
    fn next_key(&self) -> Option<&[u8]> {
        self.snapshot
            .peek()
            .map(|it| it.0)
            .into_iter()
            .chain(self.writes.peek().map(|it| it.key))
            .min()
    }

    /// Consumes all versions of `key`, and leaves the newest in `item`. `item` is empty if the key is absent. Returns
    /// the time of the key's last write, or None if there was no write since the snapshot.
    fn merge_key(&mut self, key: &[u8], item: &mut Vec<u8>) -> Result<Option<u64>, Error> {
        let starts_by = |(piece, _): &(Piece, Digest)| piece.range.first().as_bytes() <= key;
        while self.pieces.get(self.piece + 1).is_some_and(starts_by) {
            self.piece += 1;
        }
        let (piece, digest) = &mut self.pieces[self.piece];
        item.clear();
        if let Some((_, stored)) = self.snapshot.peek().filter(|(found, _)| *found == key) {
            if piece.starts_at_snapshot {
                item.extend_from_slice(stored);
            }
            self.snapshot.advance();
        }
        let (mut at_live_slot, mut written_micros) = (None, None);
        while let Some(write) = self.writes.peek().filter(|write| write.key == key) {
            if at_live_slot.is_none() && piece.live.is_some_and(|(_, live)| write.slot > live.slot)
            {
                at_live_slot =
                    Some(if item.is_empty() { Digest::EMPTY } else { Digest::of(key, item) });
            }
            write.item.unwrap_or_default().clone_into(item);
            written_micros = Some(write.time_micros);
            self.writes.advance()?;
        }
        let last = if item.is_empty() { Digest::EMPTY } else { self.totals.add(key, item) };
        *digest += at_live_slot.unwrap_or(last);
        match item_of(item).filter(|plain| !plain.is_empty()) {
            Some(plain) if plain.len() == item.len() => self.plain_totals.count(key, plain, last),
            Some(plain) => _ = self.plain_totals.add(key, plain),
            None => {}
        }
        Ok(written_micros)
    }

    /// The count, size and digest of the items that the stream has read so far from its snapshot, before later writes
    /// are merged in.
    #[must_use]
    pub fn snapshot_totals(&self) -> Totals {
        self.snapshot.taken
    }

    /// For each key range, the digest that the range's replica in the cluster should have reported, according to the
    /// archive. The digests are valid only once all items are read.
    pub(crate) fn digests(&self) -> impl Iterator<Item = Digest> {
        self.pieces.iter().map(|(_, digest)| *digest)
    }
}
