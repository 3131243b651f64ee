//! Replays only some partition keys. It reads the log since the snapshot, but only those chunks that may have the keys.

use super::{Items, Recipe, Scan};
use crate::archive::Archive;
use crate::chunks::Reader;
use crate::error::Error;
use crate::partition_keys::PartitionKeys;
use crate::sort::Merger;

impl Recipe {
    /// The items, as [`Replay::items`](super::Replay::items) yields them: of the partition keys with these
    /// [prefixes](forebay_core::key::KeyRef::partition_prefix), or of all if there are none. It reads each object once.
    pub async fn items(&self, archive: &Archive, prefixes: &[Vec<u8>]) -> Result<Items, Error> {
        if prefixes.is_empty() {
            return Ok(archive.stored_items(self, &[]).await?.plain());
        }
        let (keys, archive) = (PartitionKeys::new(prefixes), archive.patient());
        let (mut sorter, scan) =
            (archive.sorter(), Scan { only: Some(keys.clone()), ..Scan::new(self.clone()) });
        let pieces = scan.run(&archive, &mut sorter).await?.pieces;
        let ranges = match &self.snapshot {
            Some(snapshot) => snapshot.ranges(&archive).await?,
            None => Vec::new(),
        };
        let (reader, writes) =
            (Reader::of_keys(&archive, ranges, keys), Merger::new(&sorter.finish()?)?);
        Ok(Items::new(reader, writes, &pieces, archive.limits.chunk_bytes).plain())
    }
}
