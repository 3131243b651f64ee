//! A table's index: a summary of its segments, so that readers download only those that arrived after it.
//!
//! The index is a cache. Without it, a reader gets the same summary from all the segments. A large segment has an
//! *outline*, which its pump has made, so that one node need not download the writes of all.
//!
//! A segment may appear long after segments with later names, for example if its pump was paused. The index therefore
//! lists from the time up to which all keys are covered: a segment that adds anything has a later record than that,
//! and so a later name. Runs that a recovery has [superseded](crate::index::histories) cover nothing. Nor does a run
//! that may still get an unlogged base, because the run's own records can overtake that base's segments.

pub(crate) mod histories;
mod recoveries;

use std::collections::{BTreeMap, BTreeSet};
use std::future::ready;
use std::ops::Range;

use forebay_core::routing::{KeyRange, Separator};
use futures_util::TryStreamExt;
use serde::{Deserialize, Serialize};

use crate::archive::Archive;
use crate::error::Error;
use crate::format::{Needs, RunId, Section, json};
use crate::layout::{Folder, HOUR_MICROS, Name, TableKey};
use crate::run::{GapCause, Run};
use crate::snapshot::Snapshot;
use crate::transfers::Downloads;
use histories::Exclusions;
use recoveries::RecordedRecovery;

/// A summary of a table's segments and snapshots.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Index {
    /// By id.
    pub(crate) runs: Vec<Run>,
    /// By time.
    pub(crate) snapshots: Vec<Snapshot>,
    /// Retention has deleted what is older.
    pub(crate) expired_micros: u64,
    /// Segments with earlier names add nothing.
    settled_micros: u64,
    /// The segments since then that the index includes.
    included: BTreeSet<Name>,
    /// The stored size of the segments, by hour.
    pub(crate) log_bytes: BTreeMap<u64, u64>,
    /// The same before compression. Earlier releases do not count it.
    #[serde(default)]
    body_bytes: BTreeMap<u64, u64>,
    /// The errors of corrupt segments and manifests.
    pub(crate) corrupt: Vec<(Name, String)>,
    /// By time.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(crate) recoveries: Vec<RecordedRecovery>,
    /// The times of the recoveries that the index knew at its last listing of segments.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    listed_recovery_micros: BTreeSet<u64>,
}

/// What the index needs of one segment.
#[derive(Serialize, Deserialize)]
struct Outline {
    body_bytes: u64,
    runs: Vec<Run>,
}

impl Archive {
    fn deserves_outline(&self, bytes: u64) -> bool {
        bytes >= self.limits.chunk_bytes as u64 / 16
    }

    /// Stores a segment's outline, if the segment is large.
    pub async fn put_outline(&self, table: TableKey, name: Name, body: &[u8]) -> Result<(), Error> {
        let (body_bytes, mut index) = (body.len() as u64, Index::default());
        if self.deserves_outline(body_bytes) {
            index.add_segment(table, name, body)?;
            let outline = json::encode(&Outline { body_bytes, runs: index.runs });
            self.store.put(&table.hourly(Folder::Outlines, name), &outline).await?;
        }
        Ok(())
    }

    /// A handle for the segments and outlines that hold or complete an unlogged base. Earlier releases reject what it
    /// writes.
    #[must_use]
    pub fn for_unlogged_bases(&self) -> Archive {
        Archive { store: self.store.needing(Needs::UnloggedBases), ..self.clone() }
    }

    /// Every reader of a table begins with its index. So this keeps earlier releases from reading ranges or unlogged
    /// bases, and from deleting what is pinned.
    pub(crate) async fn put_index(&self, table: TableKey, index: &Index) -> Result<(), Error> {
        let is_unlogged = |run: &Run| run.id.is_unlogged_base() || run.unlogged_base_end.is_some();
        let needs = if index.runs.iter().any(is_unlogged) {
            Needs::UnloggedBases
        } else if index.snapshots.iter().any(|it| it.has_ranges)
            || self.table_folder(table).is_pinned().await?
        {
            Needs::Ranges
        } else {
            Needs::Nothing
        };
        let folder = table.folder(Folder::Indexes);
        self.store.needing(needs).put_version(&folder, index).await?;
        if needs == Needs::Nothing && self.table_folder(table).is_pinned().await? {
            // It may have replaced the index of a new pin.
            self.store.needing(Needs::Ranges).put_version(&folder, index).await?;
        }
        self.store.prune(&folder).await
    }
}

impl Index {
    pub(crate) fn run(&self, id: RunId) -> Option<&Run> {
        self.runs.binary_search_by_key(&id, |run| run.id).ok().map(|at| &self.runs[at])
    }

    pub(crate) fn run_mut(&mut self, id: RunId) -> &mut Run {
        let at = self.runs.binary_search_by_key(&id, |run| run.id).unwrap_or_else(|at| {
            self.runs.insert(at, Run::new(id));
            at
        });
        &mut self.runs[at]
    }

    /// The stored size of the segments from the hour of this time on.
    pub(crate) fn log_bytes_since(&self, micros: u64) -> u64 {
        self.log_bytes.range(micros / HOUR_MICROS..).map(|(_, bytes)| bytes).sum()
    }

    /// The stored and the uncompressed size of the segments in the hours of these times, and between them.
    pub(crate) fn log_bytes_between(&self, from_micros: u64, until_micros: u64) -> (u64, u64) {
        let hours = self.log_bytes.range(from_micros / HOUR_MICROS..);
        hours.take_while(|it| *it.0 <= until_micros / HOUR_MICROS).fold(
            (0, 0),
            |sum, (hour, bytes)| {
                (
                    sum.0 + bytes,
                    sum.1 + self.body_bytes.get(hour).map_or(2 * bytes, |it| *it.max(bytes)),
                )
            },
        )
    }

    /// Catches up with the archive.
    pub(crate) async fn refresh(
        &mut self,
        archive: &Archive,
        table: TableKey,
    ) -> Result<(), Error> {
        self.refresh_snapshots(archive, table).await?;
        self.refresh_segments(archive, table).await?;
        self.refresh_recoveries(archive, table).await?;
        // Last, because retention writes this marker before it deletes anything.
        let expired = archive.store.names(&table.folder(Folder::Expired)).await?;
        self.expire(expired.last().map_or(0, |name| name.micros));
        Ok(())
    }

    pub(crate) async fn refresh_snapshots(
        &mut self,
        archive: &Archive,
        table: TableKey,
    ) -> Result<(), Error> {
        let mut known: BTreeMap<_, _> = self.snapshots.drain(..).map(|it| (it.name, it)).collect();
        for name in archive.store.names(&table.folder(Folder::Snapshots)).await? {
            let snapshot = match known.remove(&name) {
                Some(snapshot) => Ok(snapshot),
                None => archive.store.get_json(&table.path(Folder::Snapshots, name)).await,
            };
            match snapshot {
                Ok(snapshot) => self.snapshots.push(snapshot),
                Err(error) => self.tolerate(name, error)?,
            }
        }
        Ok(())
    }

    async fn refresh_segments(&mut self, archive: &Archive, table: TableKey) -> Result<(), Error> {
        // Taken before the listing, which may show a segment and miss one that was stored just before it.
        let (covered_micros, superseded_micros) = self.covered_micros();
        // Lost members may have advanced it before the index knew of their recovery.
        let recovery_micros = BTreeSet::from_iter(self.recovered_ranges().map(|it| it.micros));
        let first_new = recovery_micros.difference(&self.listed_recovery_micros).next();
        self.settled_micros =
            self.settled_micros.min(superseded_micros).min(*first_new.unwrap_or(&u64::MAX));
        let settled_micros = covered_micros.max(self.settled_micros);
        let listed = archive.table_folder(table).segments(self.settled_micros).await?;
        let new = listed.try_filter(|(name, _)| ready(!self.included.contains(name)));
        let (segments, mut outlined): (Vec<_>, _) = (new.try_collect().await?, BTreeSet::new());
        if let Some((first, _)) =
            segments.iter().find(|(_, bytes)| archive.deserves_outline(*bytes))
        {
            let outlines =
                archive.table_folder(table).hourly(Folder::Outlines, first.micros).await?;
            outlined = outlines.map_ok(|(name, _)| name).try_collect().await?;
        }
        self.add_segments(archive, table, &segments, &outlined).await?;
        (self.settled_micros, self.listed_recovery_micros) = (settled_micros, recovery_micros);
        self.included.retain(|name| name.micros >= settled_micros);
        Ok(())
    }

    pub(crate) async fn add_segments(
        &mut self,
        archive: &Archive,
        table: TableKey,
        segments: &[(Name, u64)],
        outlined: &BTreeSet<Name>,
    ) -> Result<(), Error> {
        let wanted = segments.iter().map(|&(name, bytes)| match outlined.contains(&name) {
            true => ((name, bytes), table.hourly(Folder::Outlines, name), 0),
            false => ((name, bytes), table.segment(name), bytes),
        });
        let mut objects = Downloads::of(archive, wanted);
        while let Some(((name, bytes), _, body)) = objects.next().await? {
            let added = if !outlined.contains(&name) {
                body.and_then(|it| self.add_segment(table, name, &it))
            } else if let Some(body_bytes) = body.ok().and_then(|it| self.add_outline(&it)) {
                Ok(body_bytes)
            } else {
                archive
                    .store
                    .get(&table.segment(name))
                    .await
                    .and_then(|it| self.add_segment(table, name, &it))
            };
            // It is deleted, or else the next listing has it again.
            if let Err(Error::Missing { .. }) = added {
                continue;
            }
            let body_bytes = added.or_else(|error| self.tolerate(name, error).map(|()| 0))?;
            self.included.insert(name);
            *self.log_bytes.entry(name.micros / HOUR_MICROS).or_default() += bytes;
            *self.body_bytes.entry(name.micros / HOUR_MICROS).or_default() += body_bytes;
        }
        Ok(())
    }

    /// Returns the body's size.
    fn add_segment(&mut self, table: TableKey, name: Name, body: &[u8]) -> Result<u64, Error> {
        for section in
            Section::parse_all(body).ok_or_else(|| Error::malformed(&table.segment(name)))?
        {
            self.run_mut(section.run).add(&section, name.micros);
        }
        Ok(body.len() as u64)
    }

    /// The same; None if the segment repeats records, which only its body lets the index compare.
    fn add_outline(&mut self, body: &[u8]) -> Option<u64> {
        let Outline { body_bytes, runs } = serde_json::from_slice(body).ok()?;
        runs.iter().all(|new| self.run(new.id).is_none_or(|it| it.precedes(new))).then_some(())?;
        runs.into_iter().for_each(|new| self.run_mut(new.id).merge(new));
        Some(body_bytes)
    }

    /// An unreadable object leaves a gap, unless another has the same records.
    pub(crate) fn tolerate(&mut self, name: Name, error: Error) -> Result<(), Error> {
        match error {
            Error::Corrupt { .. } if self.corrupt.iter().all(|(known, _)| *known != name) => {
                self.corrupt.push((name, error.to_string()));
            }
            Error::Corrupt { .. } | Error::Missing { .. } => {}
            error => return Err(error),
        }
        Ok(())
    }

    fn expire(&mut self, before_micros: u64) {
        self.expired_micros = before_micros;
        self.snapshots.retain(|snapshot| snapshot.name.micros >= before_micros);
        self.corrupt.retain(|(name, _)| name.micros >= before_micros);
        self.log_bytes.retain(|hour, _| *hour >= before_micros / HOUR_MICROS);
        self.body_bytes.retain(|hour, _| *hour >= before_micros / HOUR_MICROS);
        let oldest = self.snapshots.first();
        self.runs.retain(|run| {
            run.end().is_some_and(|end| end.time_micros >= before_micros)
                || oldest.is_some_and(|snapshot| snapshot.anchor(run.id).is_some())
        });
    }

    /// The time until which some run covers each key, and the same for only the keys that have a superseded run.
    fn covered_micros(&self) -> (u64, u64) {
        let exclusions = Exclusions::new(self, None);
        let slices = Slices::new(&self.runs, exclusions.ranges());
        let mut by_slice = vec![(0, false); slices.count()];
        for run in self.runs.iter().filter(|run| !run.may_await_unlogged_base()) {
            for coverage in &run.coverage {
                for at in slices.of(&coverage.range) {
                    let exclusion = exclusions.of(run.id, slices.first(at));
                    let limit = exclusion.filter(|it| it.cause == GapCause::Recovered);
                    let limit = limit.map(|it| it.from_micros.saturating_sub(1));
                    let (until_micros, has_superseded) = &mut by_slice[at];
                    *until_micros =
                        coverage.until_micros.min(limit.unwrap_or(u64::MAX)).max(*until_micros);
                    *has_superseded |= limit.is_some();
                }
            }
        }
        let superseded = by_slice.iter().filter(|it| it.1).map(|it| it.0).min();
        (by_slice.iter().map(|it| it.0).min().unwrap_or(0), superseded.unwrap_or(u64::MAX))
    }
}

/// The key space, cut at every boundary that any run has had, and at those of some other ranges.
pub(crate) struct Slices(Vec<Separator>);

impl Slices {
    pub(crate) fn new<'a>(runs: &'a [Run], others: impl Iterator<Item = &'a KeyRange>) -> Slices {
        let ranges = runs.iter().flat_map(|run| &run.coverage).map(|coverage| &coverage.range);
        let bounds =
            ranges.chain(others).flat_map(|range| [Some(range.first()), range.end()]).flatten();
        let bounds: BTreeSet<_> = bounds.cloned().chain([Separator::START]).collect();
        Slices(bounds.into_iter().collect())
    }

    pub(crate) fn count(&self) -> usize {
        self.0.len()
    }

    pub(crate) fn first(&self, slice: usize) -> &Separator {
        &self.0[slice]
    }

    /// The slices that make up a run's range.
    pub(crate) fn of(&self, range: &KeyRange) -> Range<usize> {
        let at = |bound| self.0.partition_point(|first| first < bound);
        at(range.first())..range.end().map_or(self.0.len(), at)
    }

    /// The keys of one or more adjacent slices.
    pub(crate) fn range(&self, slices: Range<usize>) -> KeyRange {
        KeyRange::new(self.0[slices.start].clone(), self.0.get(slices.end).cloned())
            .expect("bounds ascend")
    }
}
