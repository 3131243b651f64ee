//! A table's index: a summary of its segments, so that readers download only those that arrived after it.
//!
//! The index is a cache. Without it, a reader gets the same summary from all the segments.
//!
//! A segment may appear long after segments with later names, for example if its pump was paused. The index therefore
//! lists from the time up to which all keys are covered: a segment that adds anything has a later record than that,
//! and so a later name.

use std::collections::{BTreeMap, BTreeSet};
use std::future::ready;
use std::ops::Range;

use forebay_core::routing::{KeyRange, Separator};
use futures_util::TryStreamExt;
use serde::{Deserialize, Serialize};

use crate::archive::{Archive, REQUESTS_MAX};
use crate::error::Error;
use crate::format::{RunId, Section};
use crate::layout::{Folder, HOUR_MICROS, Name, TableKey};
use crate::run::Run;
use crate::snapshot::Snapshot;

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
    /// The errors of corrupt segments and manifests.
    pub(crate) corrupt: Vec<(Name, String)>,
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

    /// Catches up with the archive.
    pub(crate) async fn refresh(
        &mut self,
        archive: &Archive,
        table: TableKey,
    ) -> Result<(), Error> {
        self.refresh_snapshots(archive, table).await?;
        self.refresh_segments(archive, table).await?;
        // Last, because retention writes this marker before it deletes anything.
        let expired = archive.names(&table.folder(Folder::Expired)).await?;
        self.expire(expired.last().map_or(0, |name| name.micros));
        Ok(())
    }

    async fn refresh_snapshots(&mut self, archive: &Archive, table: TableKey) -> Result<(), Error> {
        let mut known: BTreeMap<_, _> = self.snapshots.drain(..).map(|it| (it.name, it)).collect();
        for name in archive.names(&table.folder(Folder::Snapshots)).await? {
            let snapshot = match known.remove(&name) {
                Some(snapshot) => Ok(snapshot),
                None => archive.get_json(&table.path(Folder::Snapshots, name)).await,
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
        let settled_micros = self.covered_micros().max(self.settled_micros);
        let included = self.included.clone();
        let mut segments = (archive.segments(table, self.settled_micros).await?)
            .try_filter(|(name, _)| ready(!included.contains(name)))
            .map_ok(|(name, bytes)| async move {
                Ok((name, bytes, archive.get(&table.segment(name)).await))
            })
            .try_buffered(REQUESTS_MAX);
        while let Some((name, bytes, body)) = segments.try_next().await? {
            let added = body.and_then(|body| {
                let malformed = || Error::malformed(&table.segment(name));
                for section in Section::parse_all(&body).ok_or_else(malformed)? {
                    self.run_mut(section.run).add(&section, name.micros);
                }
                Ok(())
            });
            added.or_else(|error| self.tolerate(name, error))?;
            self.included.insert(name);
            *self.log_bytes.entry(name.micros / HOUR_MICROS).or_default() += bytes;
        }
        self.settled_micros = settled_micros;
        self.included.retain(|name| name.micros >= settled_micros);
        Ok(())
    }

    /// An unreadable object leaves a gap, unless another has the same records.
    fn tolerate(&mut self, name: Name, error: Error) -> Result<(), Error> {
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
        let oldest = self.snapshots.first();
        self.runs.retain(|run| {
            run.end().is_some_and(|end| end.time_micros >= before_micros)
                || oldest.is_some_and(|snapshot| snapshot.anchor(run.id).is_some())
        });
    }

    /// The time until which some run covers each key.
    fn covered_micros(&self) -> u64 {
        let slices = Slices::new(&self.runs);
        let mut until_micros = vec![0; slices.count()];
        for coverage in self.runs.iter().flat_map(|run| &run.coverage) {
            for until in &mut until_micros[slices.of(&coverage.range)] {
                *until = coverage.until_micros.max(*until);
            }
        }
        until_micros.into_iter().min().unwrap_or(0)
    }
}

/// The key space, cut at every boundary that any run has had.
pub(crate) struct Slices(Vec<Separator>);

impl Slices {
    pub(crate) fn new(runs: &[Run]) -> Slices {
        let ranges = runs.iter().flat_map(|run| &run.coverage).map(|coverage| &coverage.range);
        let bounds = ranges.flat_map(|range| [Some(range.first()), range.end()]).flatten();
        let bounds: BTreeSet<_> = bounds.cloned().chain([Separator::START]).collect();
        Slices(bounds.into_iter().collect())
    }

    pub(crate) fn count(&self) -> usize {
        self.0.len()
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
