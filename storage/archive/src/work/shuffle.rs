//! Moves the items of an import from the tasks that parse them to the tasks that load their key ranges.
//!
//! Two attempts at a task may cut their batches differently. So each has a random *author*, and a range takes only the
//! batches of the attempts that have succeeded. Its object `authors` names them, each with its number of batches.

use std::ops::Range;
use std::pin::pin;

use futures_util::{Stream, StreamExt as _, stream};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use super::Work;
use crate::archive::Archive;
use crate::error::Error;
use crate::format::{Batch, json};
use crate::objects::Entry;
use crate::sort::write_order;
use crate::transfers::{Downloads, Uploads};

pub(super) const SHUFFLE: &str = "shuffle";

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
}

impl Work {
    /// It is deleted with the job's folder.
    #[must_use]
    pub fn shuffle(&self, ranges: usize) -> Shuffle {
        Shuffle { folder: format!("{}/{SHUFFLE}", self.folder), ranges }
    }

    /// [`Work::map_shown`] for tasks that [write](Shuffle::write) to the shuffle, and return an `R` and a [`Shuffled`].
    /// The results are remembered, so that the next coordinator offers the loads again before their workers give up.
    pub async fn fill<R: Serialize + DeserializeOwned>(
        &self,
        shuffle: &Shuffle,
        tasks: &[impl Serialize],
        span: Range<f64>,
        show: impl Fn(R),
    ) -> Result<Vec<R>, Error> {
        let fill = async {
            self.note_writer(SHUFFLE, &self.stage(tasks).await?).await?;
            let all = self.map_shown(tasks, span, |it: (R, Shuffled)| show(it.0)).await?;
            let mut uploads = Uploads::new(&self.archive, false);
            for range in 0..shuffle.ranges {
                let authors = all.iter().map(|(_, it)| (it.author, it.batches[range]));
                let authors = Vec::from_iter(authors.filter(|it| it.1 > 0));
                uploads.put(shuffle.folder_of(range) + "/authors", json::encode(&authors)).await?;
            }
            uploads.finish().await.map(|_| all.into_iter().map(|it| it.0).collect())
        };
        self.remember(SHUFFLE, fill).await
    }
}

/// Whether the sorted listing of a range lacks a batch of that [`Shuffled`].
pub(super) fn lacks_batch(shuffled: &serde_json::Value, range: &str, listed: &[Entry]) -> bool {
    let (Ok(Shuffled { author, batches }), Ok(range)) =
        (Shuffled::deserialize(shuffled), range.parse::<usize>())
    else {
        return false;
    };
    let mut names = (0..batches[range]).map(|it| path("", author, it));
    names.any(|name| listed.binary_search_by(|it| it.name[..].cmp(&name[1..])).is_err())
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
        let (author, mut batches) = (archive.runtime().random(), vec![0; self.ranges]);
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

    /// They can be read after [`Work::fill`].
    pub fn ranges(&self) -> impl Iterator<Item = ShuffledRange> {
        (0..self.ranges).map(|range| ShuffledRange { folder: self.folder_of(range) })
    }
}

impl ShuffledRange {
    /// Its batches, which have about `batch_bytes` each.
    pub async fn read(
        &self,
        archive: &Archive,
        batch_bytes: u64,
    ) -> Result<impl Stream<Item = Result<Batch, Error>>, Error> {
        let authors: Vec<(u64, u32)> =
            archive.store.get_json(&format!("{}/authors", self.folder)).await?;
        let paths =
            authors.into_iter().flat_map(|(author, count)| (0..count).map(move |it| (author, it)));
        let wanted = paths
            .map(move |(author, number)| ((), path(&self.folder, author, number), batch_bytes));
        Ok(stream::try_unfold(Downloads::of(archive, wanted), |mut rest| async move {
            let Some(((), path, body)) = rest.next().await? else { return Ok(None) };
            Ok(Some((Batch::parse(body?).ok_or_else(|| Error::malformed(&path))?, rest)))
        }))
    }
}
