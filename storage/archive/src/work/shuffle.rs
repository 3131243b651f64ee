//! Moves the items of an import from the tasks that parse them to the tasks that load their key ranges.
//!
//! Two attempts at a task may cut their batches differently. So each has a random *author*, and a range takes only the
//! batches of the attempts that have succeeded.

use std::pin::pin;

use futures_util::{Stream, StreamExt as _, stream};
use serde::{Deserialize, Serialize};

use super::Work;
use crate::archive::Archive;
use crate::error::Error;
use crate::format::Batch;
use crate::sort::write_order;
use crate::transfers::{Downloads, Uploads};

/// A folder for each of some equal ranges of [`write_order`].
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Shuffle {
    folder: String,
    ranges: usize,
}

/// What one attempt has stored.
#[derive(Debug, Serialize, Deserialize)]
pub struct Shuffled {
    author: u64,
    /// By range.
    batches: Vec<u32>,
}

/// What all tasks have stored for one range.
#[derive(Debug, Serialize, Deserialize)]
pub struct ShuffledRange {
    folder: String,
    /// Each author, with the number of its batches.
    authors: Vec<(u64, u32)>,
}

impl Work {
    /// It is deleted with the job's folder.
    #[must_use]
    pub fn shuffle(&self, ranges: usize) -> Shuffle {
        Shuffle { folder: format!("{}/shuffle", self.folder), ranges }
    }
}

fn path(folder: &str, author: u64, number: u32) -> String {
    format!("{folder}/{author:016x}-{number}")
}

impl Shuffle {
    /// Stores the [batches](crate::SortedRun::next_batch) of sorted runs.
    pub async fn write(
        &self,
        archive: &Archive,
        sorted: impl Stream<Item = Vec<(Vec<u8>, Vec<u8>)>>,
    ) -> Result<Shuffled, Error> {
        let range_of =
            |key: &[u8]| ((u128::from(write_order(key)) * self.ranges as u128) >> 64) as usize;
        let (author, mut batches) = (archive.runtime.random(), vec![0; self.ranges]);
        let (mut sorted, mut uploads) = (pin!(sorted), Uploads::new(archive, false));
        while let Some(mut rows) = sorted.next().await {
            rows.sort_by_key(|(key, _)| range_of(key));
            for rows in rows.chunk_by(|a, b| range_of(&a.0) == range_of(&b.0)) {
                let (range, mut batch) = (range_of(&rows[0].0), Batch::default());
                rows.iter().for_each(|(key, item)| batch.push(key, item));
                uploads
                    .put(path(&self.folder_of(range), author, batches[range]), batch.into_bytes())
                    .await?;
                batches[range] += 1;
            }
        }
        uploads.finish().await.map(|_| Shuffled { author, batches })
    }

    fn folder_of(&self, range: usize) -> String {
        format!("{}/{range}", self.folder)
    }

    /// The ranges, given one result of each task.
    pub fn ranges(&self, all: &[Shuffled]) -> impl Iterator<Item = ShuffledRange> {
        (0..self.ranges).map(move |range| {
            let authors = all.iter().map(|it| (it.author, it.batches[range])).filter(|it| it.1 > 0);
            ShuffledRange { folder: self.folder_of(range), authors: authors.collect() }
        })
    }
}

impl ShuffledRange {
    /// Its batches, which have about `batch_bytes` each.
    pub fn read(
        &self,
        archive: &Archive,
        batch_bytes: u64,
    ) -> impl Stream<Item = Result<Batch, Error>> {
        let paths =
            self.authors.iter().flat_map(|&(author, count)| (0..count).map(move |it| (author, it)));
        let wanted = paths
            .map(move |(author, number)| ((), path(&self.folder, author, number), batch_bytes));
        stream::try_unfold(Downloads::of(archive, wanted), |mut rest| async move {
            let Some(((), path, body)) = rest.next().await? else { return Ok(None) };
            Ok(Some((Batch::parse(body?).ok_or_else(|| Error::malformed(&path))?, rest)))
        })
    }
}
