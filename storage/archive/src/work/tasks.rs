//! The tasks that need only the archive. Later releases must read them, and their results.

use std::ops::Range;

use forebay_core::digest::Digest;
use futures_util::TryStreamExt;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::Work;
use super::regroup::{Bin, Packer, Part, StageCache};
use super::write::write_chunks;
use crate::archive::Archive;
use crate::chunks::{Chunks, Reader};
use crate::error::Error;
use crate::format::json::digest;
use crate::index::Index;
use crate::layout::{Name, TableKey};
use crate::totals::Totals;

/// A task that a coordinator in this crate has stored.
#[derive(Debug, Serialize, Deserialize)]
pub struct ArchiveTask(Task);

#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Task {
    /// Checks segments, and regroups their writes by the layout in `folder`.
    Scan {
        folder: String,
        team: String,
        segments: Vec<(Name, u64)>,
    },
    Spread {
        folder: String,
        bin: Bin,
    },
    Recut {
        folder: String,
        chunks: Chunks,
    },
    /// Merges one range, and writes it to a snapshot's folder, if there is one.
    Rebuild {
        part: Part,
        folder: Option<String>,
        range_bytes: u64,
    },
    /// Reads chunks for their totals.
    Check(Chunks),
    /// Reads segments for an index of them.
    Index {
        table: TableKey,
        first: Name,
        last: Name,
    },
}

/// The result of [`Task::Rebuild`].
#[derive(Serialize, Deserialize)]
pub(crate) struct Rebuilt {
    pub(crate) totals: Totals,
    pub(crate) plain_totals: Totals,
    pub(crate) snapshot_totals: Totals,
    /// As of the slot of its partition's live digest.
    #[serde(with = "digest")]
    pub(crate) digest: Digest,
    pub(crate) ranges: Vec<Chunks>,
    pub(crate) stored_bytes: u64,
}

impl ArchiveTask {
    /// Returns the result, for [`Archive::put_result`].
    pub async fn perform(&self, archive: &Archive, cache: &StageCache) -> Result<Value, Error> {
        self.0.perform(&archive.patient(), cache).await
    }
}

impl Task {
    fn perform<'a>(
        &'a self,
        archive: &'a Archive,
        cache: &'a StageCache,
    ) -> crate::LocalBoxFuture<'a, Result<Value, Error>> {
        Box::pin(async move {
            let packer = |folder| Packer::new(archive, folder, self, cache);
            Ok(match self {
                Task::Scan { folder, team, segments } => {
                    json!(packer(folder).await?.scan(team, segments).await?)
                }
                Task::Spread { folder, bin } => json!(packer(folder).await?.spread(bin).await?),
                Task::Recut { folder, chunks } => json!(packer(folder).await?.recut(chunks).await?),
                Task::Rebuild { part, folder, range_bytes } => {
                    let attempt = |salt| {
                        rebuild(archive, part, folder.as_deref().map(|it| (it, salt)), *range_bytes)
                    };
                    // Another release may cut the chunks differently.
                    let salt = xxhash_rust::xxh3::xxh3_64(env!("CARGO_PKG_VERSION").as_bytes());
                    json!(match attempt(salt).await {
                        // A chunk with other contents is never replaced.
                        Err(error) if folder.as_ref().is_some_and(|it| error.is_loss_in(it)) =>
                            attempt(archive.runtime().random()).await?,
                        rebuilt => rebuilt?,
                    })
                }
                Task::Check(chunks) => {
                    let mut reader = Reader::of(archive, vec![chunks.clone()], &[], None);
                    while reader.next_chunk().await?.is_some() {}
                    json!(reader.read)
                }
                Task::Index { table, first, last } => {
                    let (mut listed, mut segments) =
                        (archive.table_folder(*table).segments(first.micros).await?, Vec::new());
                    while let Some(segment) = listed.try_next().await?.filter(|it| it.0 <= *last) {
                        segments.extend((segment.0 >= *first).then_some(segment));
                    }
                    let mut index = Index::default();
                    index.add_segments(archive, *table, &segments, &Default::default()).await?;
                    json!((index.runs, index.corrupt))
                }
            })
        })
    }

    /// Has the crew run the tasks, or else runs them here. `take` gets their results in order.
    pub(crate) async fn perform_all<R: DeserializeOwned>(
        tasks: &[Task],
        archive: &Archive,
        work: Option<&Work>,
        span: Range<f64>,
        mut take: impl FnMut(R),
    ) -> Result<(), Error> {
        let Some(work) = work else {
            for task in tasks {
                take(
                    serde_json::from_value(task.perform(archive, &StageCache::default()).await?)
                        .expect("it was just encoded"),
                );
            }
            return Ok(());
        };
        let stage = work.stage(tasks).await?;
        work.run(&stage, span).await?;
        let mut results = work.results(&stage);
        while let Some(result) = results.try_next().await? {
            take(result);
        }
        Ok(())
    }
}

async fn rebuild(
    archive: &Archive,
    part: &Part,
    target: Option<(&str, u64)>,
    range_bytes: u64,
) -> Result<Rebuilt, Error> {
    let mut items = part.stored_items(archive).await?;
    let (ranges, stored_bytes) = match target {
        Some(target) => {
            write_chunks(archive, &mut items, part.keys(), target, 2 * range_bytes).await?
        }
        None => Default::default(),
    };
    while items.next_batch().await?.is_some() {}
    Ok(Rebuilt {
        totals: items.totals(),
        plain_totals: items.plain_totals,
        snapshot_totals: items.snapshot_totals(),
        digest: items.digests().sum(),
        ranges,
        stored_bytes,
    })
}
