//! A *recipe* names what one state of a table is made of. It needs no timeline, so jobs and backups store it.

use std::collections::BTreeMap;

use forebay_core::routing::KeyRange;
use serde::{Deserialize, Serialize};

use crate::archive::Archive;
use crate::error::Error;
use crate::format::{Mark, RunId, json};
use crate::layout::{Folder, HOUR_MICROS, Name, TableKey};
use crate::owner::Owner;
use crate::snapshot::{Comparable, Snapshot, Stored};
use crate::timeline::{Leg, Timeline};
use crate::totals::Totals;

/// The snapshot and the records that give a table's items at one time. Later releases must read it.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Recipe {
    pub(crate) table: TableKey,
    pub(crate) time_micros: u64,
    pub(crate) snapshot: Option<Stored>,
    /// In key order.
    pub(crate) lineages: Vec<Lineage>,
    /// By run. A complete backup has none.
    pub(crate) starts: Vec<Start>,
    /// It needs no segment or snapshot with an earlier name.
    pub(crate) from_micros: u64,
    /// About the size of its segments, as stored and uncompressed.
    pub(crate) log_bytes: (u64, u64),
    /// The backup whose pin has kept its objects.
    #[serde(skip)]
    pub(crate) held_by: Option<Owner>,
}

/// The runs that have written a key range.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Lineage {
    #[serde(with = "json::range")]
    pub(crate) range: KeyRange,
    /// Otherwise it starts with the base of its first run.
    pub(crate) starts_at_snapshot: bool,
    /// Ancestors first. An unlogged base precedes its run.
    pub(crate) runs: Vec<RunId>,
    /// About how many of their records it needs.
    pub(crate) records: u64,
}

/// The part of a run that a recipe may need.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Start {
    pub(crate) run: RunId,
    pub(crate) mark: Mark,
    /// The last record that any lineage needs, if that is known.
    pub(crate) end_position: u64,
    /// No segment with a later name can continue the run.
    pub(crate) segment_micros_max: u64,
    pub(crate) comparable: Option<Comparable>,
}

impl Archive {
    /// [`Timeline::recipe`] with a closer estimate. An index counts whole hours, and so also segments that the
    /// snapshot has replaced.
    pub async fn recipe(&self, timeline: &Timeline, time_micros: u64) -> Result<Recipe, Error> {
        let mut recipe = timeline.recipe(time_micros)?;
        let (stored, plain) = recipe.log_bytes;
        if recipe.snapshot.is_some() && plain > self.limits.small_bytes() {
            let hour = recipe.from_micros / HOUR_MICROS;
            let mut first = self.store.list(&recipe.table.hour(hour)).await?;
            first.retain(|it| {
                Name::parse(&it.name).is_some_and(|it| it.micros >= recipe.from_micros)
            });
            let later = timeline.index.log_bytes_between((hour + 1) * HOUR_MICROS, time_micros).0;
            let needed = stored.min(later + first.iter().map(|it| it.bytes).sum::<u64>());
            recipe.log_bytes =
                (needed, (plain as f64 * needed as f64 / stored.max(1) as f64) as u64);
        }
        Ok(recipe)
    }
}

impl Timeline {
    /// Fails with [`Error::NotRestorable`] unless the time is restorable.
    pub fn recipe(&self, time_micros: u64) -> Result<Recipe, Error> {
        self.recipe_since(time_micros, time_micros)
    }

    /// The same with the records of all writes after `since_micros`.
    pub fn recipe_since(&self, since_micros: u64, time_micros: u64) -> Result<Recipe, Error> {
        let plan = self.plan_since(since_micros, time_micros)?;
        let (mut starts, mut from_micros) = (BTreeMap::new(), time_micros);
        for leg in plan.pieces.iter().flat_map(|(_, route)| &route.legs) {
            let anchored = plan.snapshot.and_then(|it| Some((it.name.micros, it.anchor(leg.run)?)));
            let start_micros = anchored.map_or(leg.start.closed_micros(), |(micros, _)| micros);
            from_micros = from_micros.min(start_micros);
            let start = starts.entry(leg.run).or_insert_with(|| Start {
                run: leg.run,
                mark: leg.start,
                end_position: leg.start.position,
                segment_micros_max: self.index.run(leg.run).map_or(0, |it| it.segment_micros_max),
                comparable: anchored.and_then(|(_, anchor)| anchor.comparable.clone()),
            });
            if start_micros < time_micros {
                start.end_position = start.end_position.max(leg.end_position.unwrap_or(u64::MAX));
            }
        }
        let records = |leg: &Leg| {
            let last = self.index.run(leg.run).and_then(|it| it.end()).map(|it| it.position);
            leg.end_position.or(last).unwrap_or(0).saturating_sub(leg.start.position)
        };
        let lineages = Vec::from_iter(plan.pieces.into_iter().map(|(range, route)| Lineage {
            range,
            starts_at_snapshot: route.starts_at_snapshot,
            runs: route.legs.iter().map(|leg| leg.run).collect(),
            records: route.legs.iter().map(records).sum(),
        }));
        let snapshot = plan.snapshot.filter(|_| lineages.iter().any(|it| it.starts_at_snapshot));
        let from_micros = from_micros.max(self.index.expired_micros);
        Ok(Recipe {
            table: self.table,
            time_micros,
            snapshot: snapshot.map(|it| it.stored_in(&self.table.folder(Folder::Chunks))),
            lineages,
            starts: starts.into_values().collect(),
            from_micros,
            held_by: None,
            log_bytes: self.index.log_bytes_between(from_micros, time_micros),
        })
    }
}

impl Recipe {
    pub(crate) fn of_snapshot(table: TableKey, snapshot: &Snapshot, parent: &str) -> Recipe {
        let all = Lineage {
            range: KeyRange::ALL,
            starts_at_snapshot: true,
            runs: Vec::new(),
            records: 0,
        };
        Recipe {
            table,
            time_micros: snapshot.name.micros,
            snapshot: Some(snapshot.stored_in(parent)),
            lineages: vec![all],
            starts: Vec::new(),
            from_micros: u64::MAX,
            held_by: None,
            log_bytes: (0, 0),
        }
    }

    /// The time of the items.
    #[must_use]
    pub fn time_micros(&self) -> u64 {
        self.time_micros
    }

    /// The time of the oldest object that it needs.
    #[must_use]
    pub fn start_micros(&self) -> u64 {
        self.from_micros
    }

    /// The size of the snapshot's items or of the later records, whichever is larger.
    #[must_use]
    pub fn estimated_bytes(&self) -> u64 {
        self.snapshot.as_ref().map_or(0, |it| it.totals.bytes).max(self.log_bytes.1)
    }

    /// Compares the sum of all parts' [`Items::snapshot_totals`](crate::Items::snapshot_totals) with the manifest. That
    /// proves nothing if some keys start with a base.
    pub fn check_snapshot(&self, read: Totals) -> Result<(), Error> {
        let snapshot =
            self.snapshot.as_ref().filter(|_| self.lineages.iter().all(|it| it.starts_at_snapshot));
        snapshot.map_or(Ok(()), |it| it.check_totals(read))
    }

    pub(crate) fn lineage_of(&self, key: &[u8]) -> Option<&Lineage> {
        let after = self.lineages.partition_point(|it| it.range.first().as_bytes() <= key);
        self.lineages[..after].last().filter(|it| it.range.contains(key))
    }
}
