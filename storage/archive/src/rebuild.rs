//! Merges all items of a state, for a verification or a backup: a small table here, a large one by ranges on all nodes.

use std::ops::Range;

use forebay_core::digest::Digest;

use crate::archive::Archive;
use crate::error::Error;
use crate::findings::Mismatch;
use crate::layout::Name;
use crate::replay::{Recipe, Scanned, Source};
use crate::snapshot::{LiveDigest, Snapshot, Stored};
use crate::totals::Totals;
use crate::transfers::Uploads;
use crate::work::tasks::{Rebuilt, Task};
use crate::work::{Part, Work, split};

/// A state whose log is read and checked.
pub(crate) struct Rebuild<'a> {
    archive: Archive,
    name: Name,
    pub(crate) scanned: Scanned,
    inputs: Inputs<'a>,
}

enum Inputs<'a> {
    Here(Box<Source>),
    Ranges {
        work: &'a Work,
        recipe: &'a Recipe,
        parts: Vec<Part>,
        range_bytes: u64,
        span: Range<f64>,
    },
}

impl<'a> Rebuild<'a> {
    pub(crate) async fn new(
        archive: &Archive,
        recipe: &'a Recipe,
        work: Option<&'a Work>,
        span: Range<f64>,
    ) -> Result<Rebuild<'a>, Error> {
        let (archive, micros) = (archive.patient(), recipe.time_micros);
        let Some(work) = work else {
            let (source, scanned) = Source::scan(&archive, recipe).await?;
            let (name, inputs) = (archive.store.name_at(micros), Inputs::Here(Box::new(source)));
            return Ok(Rebuild { archive, name, scanned, inputs });
        };
        let [dividing, span] = split(&span, 0.4);
        let division = work.divisions(std::slice::from_ref(recipe), dividing).await?.remove(0);
        let inputs = Inputs::Ranges {
            work,
            recipe,
            parts: division.parts,
            range_bytes: division.range_bytes,
            span,
        };
        Ok(Rebuild {
            archive,
            name: Name { micros, random: division.id },
            scanned: division.scanned,
            inputs,
        })
    }

    /// Writes the items to a new folder in `parent`, if there is one. Returns the manifest, for the caller to store, and
    /// the partitions that differ from their live digests.
    pub(crate) async fn run(
        self,
        parent: Option<&str>,
    ) -> Result<(Snapshot, Vec<Mismatch>), Error> {
        let Rebuild { archive, name, scanned: Scanned { pieces, anchors, .. }, inputs } = self;
        let folder = parent.map(|parent| format!("{parent}/{name}"));
        let (chunks, stored_bytes, totals, plain_totals, has_ranges) = Default::default();
        let mut snapshot =
            Snapshot { name, chunks, stored_bytes, totals, plain_totals, anchors, has_ranges };
        let (mut digests, mut plain_totals) =
            (vec![Digest::EMPTY; pieces.len()], Totals::default());
        match inputs {
            Inputs::Here(source) => {
                let mut items = source.items(&[]).await?;
                let written = async {
                    let mut uploads = Uploads::new(&archive, true);
                    while let Some(batch) = items.next_batch().await? {
                        if let Some(folder) = &folder {
                            uploads
                                .put(format!("{folder}/{:08}", snapshot.chunks), batch.into_bytes())
                                .await?;
                            snapshot.chunks += 1;
                        }
                    }
                    uploads.finish().await
                };
                let written = written.await;
                if let (Err(_), Some(folder)) = (&written, &folder) {
                    // Retention, or the backup's deletion, removes what stays.
                    let _ = archive.store.clear(folder).await;
                }
                (snapshot.stored_bytes, snapshot.totals) = (written?, items.totals());
                (digests, plain_totals) = (items.digests().collect(), items.plain_totals);
            }
            Inputs::Ranges { work, recipe, parts, range_bytes, span } => {
                let piece_of = |part: &Part| {
                    pieces.partition_point(|it| it.range.first() <= part.keys().first())
                };
                let mut owners = Vec::from_iter(parts.iter().map(piece_of)).into_iter();
                let task = |part| Task::Rebuild { part, folder: folder.clone(), range_bytes };
                let (tasks, mut ranges) = (Vec::from_iter(parts.into_iter().map(task)), Vec::new());
                let mut read = Totals::default();
                let take = |rebuilt: Rebuilt| {
                    read = read + rebuilt.snapshot_totals;
                    digests[owners.next().unwrap_or(0).saturating_sub(1)] += rebuilt.digest;
                    snapshot.totals = snapshot.totals + rebuilt.totals;
                    plain_totals = plain_totals + rebuilt.plain_totals;
                    snapshot.stored_bytes += rebuilt.stored_bytes;
                    ranges.extend(rebuilt.ranges);
                };
                Task::perform_all(&tasks, &archive, Some(work), span, take).await?;
                recipe.check_snapshot(read)?;
                (snapshot.chunks, snapshot.has_ranges) =
                    (ranges.iter().map(|it| it.numbers.end).sum(), true);
                if let Some(folder) = folder
                    && !archive.store.put_ranges(&folder, &ranges).await?
                {
                    work.restart().await?;
                    return Err(Error::Behind(
                        "another run of the job has replaced this one".into(),
                    ));
                }
            }
        }
        snapshot.plain_totals = Some(plain_totals).filter(|it| *it != snapshot.totals);
        let mismatches = pieces.into_iter().zip(digests).filter_map(|(piece, archived)| {
            let (group, LiveDigest { slot, digest: live }) = piece.live?;
            (live != archived).then_some(Mismatch {
                group,
                range: piece.range,
                slot,
                live,
                archived,
            })
        });
        Ok((snapshot, mismatches.collect()))
    }
}

impl Stored {
    /// Reads every chunk, and compares the totals with the manifest's.
    pub(crate) async fn check(
        &self,
        archive: &Archive,
        work: Option<&Work>,
        span: Range<f64>,
    ) -> Result<(), Error> {
        let tasks = Vec::from_iter(self.slices(archive).await?.into_iter().map(Task::Check));
        let work = work.filter(|_| self.totals.bytes > archive.limits.small_bytes());
        let mut read = Totals::default();
        Task::perform_all(&tasks, archive, work, span, |it: Totals| read = read + it).await?;
        self.check_totals(read)
    }
}
