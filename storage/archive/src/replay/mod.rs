//! Replay: a table's items at one time, in key order, from the archive alone.
//!
//! ```text
//!   segments ─► scan: check the hash chains ─► sort by key and time ─┐
//!                                                                    ├─► merge: the last write wins ─► Items
//!   the newest snapshot at or before the time ───────────────────────┘
//! ```
//!
//! Memory is bounded by [`Limits`](crate::archive::Limits). Temporary files hold the writes since the snapshot. This
//! code shares nothing with the storage engine, so it can serve as the reference replica.

mod scan;

use crate::sort::{Merger, Sorted};
use forebay_core::digest::Digest;
use forebay_core::global::item_of;
use forebay_core::key::hash_hint;
use forebay_core::routing::KeyRange;
use scan::Piece;
use serde::{Deserialize, Serialize};

use crate::archive::Archive;
use crate::error::Error;
use crate::findings::Mismatch;
use crate::format::Batch;
use crate::layout::Folder;
use crate::snapshot::{Anchor, Chunks, LiveDigest, Reader, Snapshot, Totals, chunk_path};
use crate::timeline::Timeline;

/// The first and the last hash of a whole table's keys.
pub const ALL_HASHES: (u64, u64) = (0, u64::MAX);

/// What the replay of a hash range has read of its snapshot. It cannot compare that with the manifest by itself.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SnapshotShare {
    /// The snapshot's items in the range.
    pub read: Totals,
    /// All its items, according to the manifest.
    pub of: Totals,
}

impl SnapshotShare {
    /// Whether the shares of all ranges contradict the manifest. Shares of different snapshots prove nothing.
    #[must_use]
    pub fn contradict(shares: &[SnapshotShare]) -> bool {
        let read: Digest = shares.iter().map(|it| it.read.digest).sum();
        shares.iter().all(|it| it.of == shares[0].of && it.of.digest != read)
    }
}

/// A table, or a hash range of it, at one time, ready to be read any number of times.
pub struct Replay {
    source: Source,
    totals: Totals,
    share: SnapshotShare,
}

impl Archive {
    /// Prepares the table's items at a time. This reads every object that they need, so missing data fails here.
    pub async fn replay(&self, timeline: &Timeline, time_micros: u64) -> Result<Replay, Error> {
        self.replay_range(timeline, time_micros, ALL_HASHES).await
    }

    /// The same for a hash range. It reads all segments since the snapshot, but only the range's chunks.
    pub async fn replay_range(
        &self,
        timeline: &Timeline,
        time_micros: u64,
        hashes: (u64, u64),
    ) -> Result<Replay, Error> {
        Replay::measure(Source::scan_range(self, timeline, time_micros, hashes).await?).await
    }
}

impl Replay {
    async fn measure(source: Source) -> Result<Replay, Error> {
        let mut items = source.items(&[]).await?;
        items.snapshot_totals = (source.hashes != ALL_HASHES).then(Totals::default);
        while items.next_batch().await?.is_some() {}
        let of = source.snapshot.as_ref().map(|it| it.totals).unwrap_or_default();
        let share = SnapshotShare { read: items.snapshot_totals.unwrap_or(of), of };
        Ok(Replay { totals: items.plain_totals, share, source })
    }

    /// Keeps only a range within its own. It reads that range for the totals.
    pub async fn narrow(self, hashes: (u64, u64)) -> Result<Replay, Error> {
        if hashes == self.source.hashes {
            return Ok(self);
        }
        Replay::measure(Source { hashes, ..self.source }).await
    }

    /// See [`SnapshotShare`].
    #[must_use]
    pub fn snapshot_share(&self) -> SnapshotShare {
        self.share
    }

    pub(crate) fn of_snapshot(archive: &Archive, snapshot: &Snapshot, parent: &str) -> Replay {
        let range = KeyRange::ALL;
        let source = Source {
            archive: archive.patient(),
            time_micros: snapshot.name.micros,
            hashes: ALL_HASHES,
            snapshot: Some(snapshot.chunks_in(parent)),
            pieces: vec![Piece { range, starts_at_snapshot: true, live: None }],
            writes: Vec::new(),
            anchors: Vec::new(),
            cost_bytes: 0,
        };
        let share = SnapshotShare { read: snapshot.totals, of: snapshot.totals };
        Replay { source, totals: snapshot.plain_totals(), share }
    }

    /// The time of the items.
    #[must_use]
    pub fn time_micros(&self) -> u64 {
        self.source.time_micros
    }

    /// The count, size and digest of all items.
    #[must_use]
    pub fn totals(&self) -> Totals {
        self.totals
    }

    /// The items in key order: all, or those after an encoded key. A global table's have no versions, and there are no
    /// tombstones.
    pub async fn items(&self, after: Option<&[u8]>) -> Result<Items, Error> {
        Ok(Items { is_plain: true, ..self.source.items(after.unwrap_or_default()).await? })
    }
}

/// The inputs of a merge.
pub(crate) struct Source {
    archive: Archive,
    time_micros: u64,
    hashes: (u64, u64),
    snapshot: Option<Chunks>,
    pieces: Vec<Piece>,
    writes: Vec<Sorted>,
    anchors: Vec<Anchor>,
    /// What reading the segments since the snapshot cost, in bytes.
    pub(crate) cost_bytes: u64,
}

impl Source {
    pub(crate) async fn scan(
        archive: &Archive,
        timeline: &Timeline,
        time_micros: u64,
    ) -> Result<Source, Error> {
        Source::scan_range(archive, timeline, time_micros, ALL_HASHES).await
    }

    async fn scan_range(
        archive: &Archive,
        timeline: &Timeline,
        time_micros: u64,
        hashes: (u64, u64),
    ) -> Result<Source, Error> {
        let (plan, archive) = (timeline.plan(time_micros)?, archive.patient());
        let scan::Scanned { pieces, writes, anchors, cost_bytes } =
            scan::scan(&archive, timeline, &plan, hashes).await?;
        let snapshot = plan.snapshot.filter(|_| pieces.iter().any(|it| it.starts_at_snapshot));
        let snapshot = snapshot.map(|it| it.chunks_in(&timeline.table.folder(Folder::Chunks)));
        Ok(Source { archive, time_micros, hashes, snapshot, pieces, writes, anchors, cost_bytes })
    }

    pub(crate) async fn items(&self, after: &[u8]) -> Result<Items, Error> {
        // Every key is longer than its hash, and sorts after it.
        let start = self.hashes.0.to_be_bytes();
        let after = if self.hashes.0 == 0 { after } else { after.max(&start[..]) };
        let snapshot = match &self.snapshot {
            Some(chunks) => chunks.read(&self.archive, after).await?,
            None => Reader::empty(),
        };
        let mut writes = Merger::new(&self.writes)?;
        while writes.peek().is_some_and(|write| write.key <= after) {
            writes.advance()?;
        }
        Ok(Items {
            snapshot,
            writes,
            pieces: self.pieces.iter().map(|piece| (piece.clone(), Digest::EMPTY)).collect(),
            piece: 0,
            hash_last: self.hashes.1,
            snapshot_totals: None,
            batch_bytes: self.archive.limits.chunk_bytes.max(1),
            is_plain: false,
            totals: Totals::default(),
            plain_totals: Totals::default(),
        })
    }

    /// Writes all of `items` as chunks in a new folder in `parent`, and returns the manifest for the caller to store.
    pub(crate) async fn write_chunks(
        &self,
        items: &mut Items,
        parent: &str,
    ) -> Result<Snapshot, Error> {
        let name = self.archive.name_at(self.time_micros);
        let (folder, mut chunks, mut stored_bytes) = (format!("{parent}/{name}"), 0, 0);
        let written = async {
            while let Some(batch) = items.next_batch().await? {
                let path = chunk_path(&folder, chunks);
                stored_bytes += self.archive.put_verified(&path, batch.bytes()).await?;
                chunks += 1;
            }
            Ok(())
        };
        if let Err(error) = written.await {
            // Retention, or the backup's deletion, removes what stays.
            let _ = self.archive.clear(&folder).await;
            return Err(error);
        }
        let (totals, anchors) = (items.totals, self.anchors.clone());
        let plain_totals = Some(items.plain_totals).filter(|plain| *plain != totals);
        Ok(Snapshot { name, chunks, stored_bytes, totals, plain_totals, anchors })
    }
}

/// A stream of items in key order. After an error, open another one after the last key received.
pub struct Items {
    snapshot: Reader,
    writes: Merger,
    /// Each with the digest of its items so far, as of the slot of its live digest.
    pieces: Vec<(Piece, Digest)>,
    piece: usize,
    hash_last: u64,
    /// Of the snapshot's items so far, if they are counted.
    snapshot_totals: Option<Totals>,
    batch_bytes: usize,
    /// It yields what clients read, instead of the stored values.
    is_plain: bool,
    /// Of the stored values.
    totals: Totals,
    pub(crate) plain_totals: Totals,
}

impl Items {
    /// The next one or more items; None at the end.
    pub async fn next_batch(&mut self) -> Result<Option<Batch>, Error> {
        let (mut batch, mut key, mut item) = (Batch::default(), Vec::new(), Vec::new());
        while batch.bytes().len() < self.batch_bytes {
            self.snapshot.fill().await?;
            let next = [self.snapshot.peek().map(|it| it.0), self.writes.peek().map(|it| it.key)];
            let least = next.into_iter().flatten().min();
            let Some(least) = least.filter(|it| hash_hint(it) <= self.hash_last) else { break };
            least.clone_into(&mut key);
            self.merge_key(&key, &mut item)?;
            let value = if self.is_plain { item_of(&item) } else { Some(&item[..]) };
            if let Some(value) = value.filter(|value| !value.is_empty()) {
                batch.push(&key, value);
            }
        }
        Ok(Some(batch).filter(|batch| !batch.bytes().is_empty()))
    }

    /// Of the items that this stream has yielded.
    #[must_use]
    pub fn totals(&self) -> Totals {
        if self.is_plain { self.plain_totals } else { self.totals }
    }

    /// Consumes all versions of `key`, and leaves the last in `item`: empty if the key is absent.
    fn merge_key(&mut self, key: &[u8], item: &mut Vec<u8>) -> Result<(), Error> {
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
            if let Some(totals) = &mut self.snapshot_totals {
                totals.add(key, stored);
            }
            self.snapshot.advance();
        }
        let mut at_live_slot = None;
        while let Some(write) = self.writes.peek().filter(|write| write.key == key) {
            if at_live_slot.is_none() && piece.live.is_some_and(|(_, live)| write.slot > live.slot)
            {
                at_live_slot =
                    Some(if item.is_empty() { Digest::EMPTY } else { Digest::of(key, item) });
            }
            write.item.unwrap_or_default().clone_into(item);
            self.writes.advance()?;
        }
        let last = if item.is_empty() { Digest::EMPTY } else { self.totals.add(key, item) };
        *digest += at_live_slot.unwrap_or(last);
        match item_of(item).filter(|plain| !plain.is_empty()) {
            Some(plain) if plain.len() == item.len() => self.plain_totals.count(key, plain, last),
            Some(plain) => _ = self.plain_totals.add(key, plain),
            None => {}
        }
        Ok(())
    }

    /// For each partition, once all items are read: None if it has no live digest to compare with.
    pub(crate) fn comparisons(&self) -> impl Iterator<Item = Option<Result<(), Mismatch>>> {
        self.pieces.iter().map(|(piece, archived)| {
            let (group, LiveDigest { slot, digest: live }) = piece.live?;
            let mismatch =
                Mismatch { group, range: piece.range.clone(), slot, live, archived: *archived };
            Some(if live == *archived { Ok(()) } else { Err(mismatch) })
        })
    }
}
