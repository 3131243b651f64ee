//! Chooses a table's key ranges, and has each write of its log moved to its range.
//!
//! ```text
//!   segments ─► Scan tasks ─┬─ bases, as they are ─────────────────────────────────┬─► a bin for each range
//!                           ├─ writes, if the ranges are few ──────────────────────┤
//!                           ├─ or else ─► a bin for each group of ranges ─► Spread ┘
//!                           └─ traces ─► the coordinator proves that no record is missing
//! ```

use std::collections::BTreeSet;
use std::ops::Range;

use forebay_core::routing::{KeyRange, Separator};
use futures_util::TryStreamExt;
use serde::{Deserialize, Serialize};

use super::regroup::{Bins, Layout, Part};
use super::tasks::Task;
use super::{Stage, Work, split};
use crate::chunks::{Chunks, overlaps};
use crate::error::Error;
use crate::format::json;
use crate::layout::Name;
use crate::replay::{Piece, Recipe, Scan, Scanned, Seen};
use crate::store::REQUEST_COST_BYTES;
use crate::totals::Totals;

/// A table gets at least about so many ranges, unless they would be small, so that all nodes have work.
const RANGES_MIN: u64 = 32;
/// A range has at least so many chunks, since two ranges may both have to read the one at their border.
const RANGE_CHUNKS_MIN: u64 = 16;

/// A state in ranges.
pub(crate) struct Division {
    /// Random, and the same in every run of the job.
    pub(crate) id: u64,
    pub(crate) range_bytes: u64,
    pub(crate) parts: Vec<Part>,
    pub(crate) scanned: Scanned,
}

/// Some consecutive segments.
#[derive(Serialize, Deserialize)]
struct Round {
    stage: Stage,
    last: Option<Name>,
}

/// What scanning a segment of this stored size costs, in uncompressed bytes.
fn weight(recipe: &Recipe, stored_bytes: u64, range_bytes: u64) -> u64 {
    let ratio = recipe.log_bytes.1 as f64 / recipe.log_bytes.0.max(1) as f64;
    ((stored_bytes as f64 * ratio.max(1.0)) as u64).max(REQUEST_COST_BYTES.min(range_bytes / 64))
}

impl Work {
    /// Cuts the states into the same key ranges, and regroups their logs. Returns each state's parts, in key order.
    pub async fn divide(
        &self,
        recipes: &[Recipe],
        span: Range<f64>,
    ) -> Result<Vec<Vec<Part>>, Error> {
        Ok(Box::pin(self.divisions(recipes, span)).await?.into_iter().map(|it| it.parts).collect())
    }

    pub(crate) async fn divisions(
        &self,
        recipes: &[Recipe],
        mut span: Range<f64>,
    ) -> Result<Vec<Division>, Error> {
        let name = format!("layout-{:032x}", xxhash_rust::xxh3::xxh3_128(&json::encode(&recipes)));
        let layout = self.remember(&name, Box::pin(self.lay_out(recipes))).await?;
        let mut divisions = Vec::new();
        for (number, recipe) in recipes.iter().enumerate() {
            let (name, own) = (format!("{:016x}-{number}", layout.id), span.clone());
            let [own, rest] = split(&own, 1.0 / (recipes.len() - number) as f64);
            span = rest;
            let (scanned, bins) =
                self.remember(&name, Box::pin(self.regroup(&name, &layout, recipe, own))).await?;
            let (ranges, mut parts) = (self.ranges_of(recipe).await?, Vec::new());
            for (at, keys) in layout.ranges.iter().map(|it| &it.0).enumerate() {
                let after = scanned.pieces.partition_point(|it| it.range.first() <= keys.first());
                let piece = Piece {
                    range: keys.clone(),
                    ..scanned.pieces[after.saturating_sub(1)].clone()
                };
                let chunks =
                    within(&ranges, keys).filter(|it| it.has_list && piece.starts_at_snapshot);
                let (chunks, bin) = (
                    chunks.cloned().collect(),
                    bins.of_range(&format!("{}/{name}", self.folder), at),
                );
                parts.push(Part { piece, chunks, bin, chunk_bytes: layout.chunk_bytes });
            }
            divisions.push(Division {
                id: layout.id,
                range_bytes: layout.range_bytes,
                parts,
                scanned,
            });
        }
        Ok(divisions)
    }

    async fn ranges_of(&self, recipe: &Recipe) -> Result<Vec<Chunks>, Error> {
        match &recipe.snapshot {
            Some(snapshot) => snapshot.ranges(&self.archive).await,
            None => Ok(Vec::new()),
        }
    }

    async fn lay_out(&self, recipes: &[Recipe]) -> Result<Layout, Error> {
        let limits = self.archive.limits;
        let bytes = recipes.iter().map(Recipe::estimated_bytes).max().unwrap_or(0);
        let range_bytes = (bytes / RANGES_MIN).clamp(limits.small_bytes(), limits.range_bytes);
        let (mut cuts, mut log_bytes_max) = (BTreeSet::from([Separator::START]), 0);
        for recipe in recipes {
            let mut segments =
                self.archive.table_folder(recipe.table).segments(recipe.from_micros).await?;
            let mut log_bytes = 0;
            while let Some((name, bytes)) = segments.try_next().await?
                && name.micros <= recipe.time_micros
            {
                log_bytes += weight(recipe, bytes, 0);
            }
            cuts.extend(cut(recipe, &self.ranges_of(recipe).await?, log_bytes, range_bytes));
            log_bytes_max = log_bytes_max.max(log_bytes);
        }
        let ends = cuts.iter().skip(1).cloned().map(Some).chain([None]);
        let ranges =
            cuts.iter().cloned().zip(ends).filter_map(|(first, end)| KeyRange::new(first, end));
        // With one step, the objects would grow with the square of the table's size.
        let has_groups = cuts.len() > limits.bins_max && log_bytes_max > 2 * range_bytes;
        let chunk_bytes = limits.chunk_bytes.min(limits.sort_bytes / 8) as u64;
        Ok(Layout {
            id: self.archive.runtime().random(),
            ranges: ranges.map(json::Keys).collect(),
            group_ranges: if has_groups { cuts.len().isqrt() } else { 1 },
            range_bytes,
            chunk_bytes: chunk_bytes
                .min(range_bytes / RANGE_CHUNKS_MIN)
                .max(limits.chunk_bytes as u64 / 16) as usize,
        })
    }

    async fn regroup(
        &self,
        name: &str,
        layout: &Layout,
        recipe: &Recipe,
        span: Range<f64>,
    ) -> Result<(Scanned, Bins), Error> {
        let (archive, folder) = (&self.archive, format!("{}/{name}", self.folder));
        archive.store.put(&format!("{folder}/layout"), &json::encode(&(layout, recipe))).await?;
        let [mut scanning, spreading] =
            split(&span, if layout.group_ranges > 1 { 0.5 } else { 1.0 });
        let (mut scan, mut bins) = (Scan::new(recipe.clone()), Bins::default());
        // A snapshot without ranges would have to be searched for each range.
        if let Some(snapshot) = recipe.snapshot.as_ref().filter(|it| !it.has_ranges) {
            let (own, mut read);
            ([own, scanning], read) = (split(&scanning, 0.5), Totals::default());
            let slices = snapshot.slices(archive).await?.into_iter();
            let tasks =
                Vec::from_iter(slices.map(|chunks| Task::Recut { folder: folder.clone(), chunks }));
            self.note_writer(name, &self.stage(&tasks).await?).await?;
            for (totals, filled) in self.map::<(Totals, Bins)>(&tasks, own).await? {
                read = read + totals;
                bins.add(filled);
            }
            snapshot.check_totals(read)?;
        }

        let (mut stages, mut after) = (Vec::new(), None::<Name>);
        while scan.awaits(after.map_or(0, |it| it.micros)) {
            let plan = || Box::pin(self.plan_round(&folder, layout, recipe, after, stages.len()));
            let Round { stage, last } =
                self.remember(&format!("{name}-{}", stages.len()), plan()).await?;
            if last.is_none() {
                break;
            }
            // The same plan stores lost tasks again.
            if !self.has_tasks(&stage).await? && plan().await?.stage.folder != stage.folder {
                self.restart().await?;
                return Err(Error::Repeating { path: stage.folder, is_restarted: true });
            }
            self.note_writer(name, &stage).await?;
            let own;
            [own, scanning] = split(&scanning, 0.95);
            self.run(&stage, own).await?;
            let mut results = self.results::<(Seen, Bins)>(&stage);
            while let Some((seen, filled)) = results.try_next().await? {
                scan.add(seen);
                bins.add(filled);
            }
            stages.push(stage.clone());
            after = last;
        }
        for stage in stages.iter().filter(|_| scan.has_loose_ends()) {
            let mut results = self.results::<(Seen, Bins)>(stage);
            while let Some((seen, _)) = results.try_next().await? {
                scan.check_loose_ends(archive, &seen.visits).await?;
            }
        }
        let scanned = match scan.finish() {
            Ok(scanned) => scanned,
            // The next run must read the segments again, since an operator may have put them back.
            Err(error) => return self.restart().await.and(Err(error)),
        };

        let groups = bins.take_groups(&folder).into_iter();
        let tasks = Vec::from_iter(groups.map(|bin| Task::Spread { folder: folder.clone(), bin }));
        if !tasks.is_empty() {
            let stage = self.stage(&tasks).await?;
            self.note_writer(name, &stage).await?;
            self.run(&stage, spreading).await?;
            let mut results = self.results(&stage);
            while let Some(filled) = results.try_next().await? {
                bins.add(filled);
            }
        }
        Ok((scanned, bins))
    }

    /// The segments up to the recipe's time, and some more. Only their records show how many more are needed, so each
    /// round takes twice as many.
    async fn plan_round(
        &self,
        folder: &str,
        layout: &Layout,
        recipe: &Recipe,
        after: Option<Name>,
        round: usize,
    ) -> Result<Round, Error> {
        let from_micros = after.map_or(recipe.from_micros, |it| it.micros);
        let until_micros = recipe.starts.iter().map(|it| it.segment_micros_max).max().unwrap_or(0);
        let mut listed = self.archive.table_folder(recipe.table).segments(from_micros).await?;
        let (mut batches, mut last) = (Vec::<(u64, Vec<_>)>::new(), None);
        let mut spare_bytes = layout.range_bytes << round.min(16);
        while spare_bytes > 0
            && let Some((name, bytes)) = listed.try_next().await?
            && name.micros <= until_micros
        {
            if Some(name) <= after {
                continue;
            }
            let weight = weight(recipe, bytes, layout.range_bytes);
            match batches.last_mut().filter(|(sum, _)| *sum < layout.range_bytes) {
                Some((sum, segments)) => {
                    *sum += weight;
                    segments.push((name, bytes));
                }
                None => batches.push((weight, vec![(name, bytes)])),
            }
            if name.micros > recipe.time_micros {
                spare_bytes = spare_bytes.saturating_sub(weight);
            }
            last = Some(name);
        }
        // So many tasks together give each group about as much as one of them has read.
        let groups = layout.ranges.len().div_ceil(layout.group_ranges);
        let tasks = batches.into_iter().enumerate().map(|(at, (_, segments))| Task::Scan {
            folder: folder.to_owned(),
            team: format!("{round}-{}", at / groups),
            segments,
        });
        Ok(Round { stage: self.stage(&Vec::from_iter(tasks)).await?, last })
    }
}

/// Those of a snapshot's ranges that have any of these keys.
fn within<'a>(ranges: &'a [Chunks], keys: &'a KeyRange) -> impl Iterator<Item = &'a Chunks> {
    let from = keys.first().as_bytes();
    let first = ranges.partition_point(|it| !overlaps(&it.keys, from, None));
    ranges[first..].iter().take_while(move |it| overlaps(&it.keys, from, keys.end()))
}

/// The first keys of ranges with about `range_bytes` of snapshot, and of log. The snapshot's ranges and the partitions
/// show where the items are; between their borders, hashes spread them evenly.
fn cut(recipe: &Recipe, ranges: &[Chunks], log_bytes: u64, range_bytes: u64) -> Vec<Separator> {
    let width = |keys: &KeyRange| (keys.hashes().1 - keys.hashes().0) as f64 + 1.0;
    let mut cuts = Vec::new();
    let records = 1.0 + recipe.lineages.iter().map(|it| it.records as f64).sum::<f64>();
    for lineage in &recipe.lineages {
        let whole = &lineage.range;
        let borders =
            within(ranges, whole).map(|it| it.keys.first()).filter(|it| *it > whole.first());
        let firsts = Vec::from_iter([whole.first()].into_iter().chain(borders));
        // A narrow partition has split because it is large or busy.
        let share = (width(whole) / width(&KeyRange::ALL))
            .max(1.0 / recipe.lineages.len() as f64)
            .max(lineage.records as f64 / records);
        let mut filled = f64::INFINITY;
        for (at, first) in firsts.iter().enumerate() {
            let end = firsts.get(at + 1).copied().or(whole.end()).cloned();
            let keys = KeyRange::new((*first).clone(), end).expect("borders ascend");
            let stored = within(ranges, &keys)
                .map(|it| it.bytes as f64 * (width(&keys) / width(&it.keys)).min(1.0));
            let logged = log_bytes as f64 * share * width(&keys) / width(whole);
            let size = logged.max(stored.sum()) / range_bytes as f64;
            if filled + size > 1.0 {
                cuts.push(keys.first().clone());
                filled = 0.0;
            }
            filled += size;
            let ((low, high), count) = (keys.hashes(), size.round() as u64);
            let hashes = (1..count).map(|at| low + (high - low) / count * at);
            cuts.extend(hashes.filter(|it| *it > low).map(Separator::before_hash));
        }
    }
    cuts
}
