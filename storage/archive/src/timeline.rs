//! Which times of a table are restorable, and from which objects.
//!
//! ```text
//!   keys ▲  child            ┌─ via parent ─┬─ own base ──────────────────────┐
//!        │  parent  ┌────────┴──────────────┴───────┐ stop    ┌─ new run ──────────┐
//!        └──────────┴───────────────────────────────┴─────────┴───────────────┴────┴─► time
//!                   └─────────── window ────────────┘   gap   └─── window ────┘ watermark
//! ```
//!
//! A *route* gives a run's items over a stretch of time: it starts at the newest snapshot or at a complete base, and
//! follows consecutive records, through splits if necessary (**Rule (restorable times)**). A time is restorable if
//! routes cover every key then (**Rule (coverage)**). A route ends at the closed time of its last record, since a
//! transaction that has locks there may still commit at any later time (**Rule (closed time)**). A
//! [heartbeat](crate::Heartbeat) for that record extends it. After a recovery, the runs of the lost members are
//! [excluded](crate::index::histories) (**Rule (one history)**). If a run's base is
//! [unlogged](RunId::unlogged_base), the route passes through all of that base first (**Rule (unlogged base)**).

use std::collections::{BTreeMap, BTreeSet};

use forebay_core::planted::{self, Bug};
use forebay_core::routing::{KeyRange, Separator};
use serde::{Deserialize, Serialize};

use crate::archive::Archive;
use crate::error::{Error, time};
use crate::findings::{Finding, Mismatch};
use crate::format::{Heartbeats, Idle, Mark, RunId, json};
use crate::index::histories::{Exclusion, Exclusions, HistoryChoice};
use crate::index::{Index, Slices};
use crate::layout::{Folder, TableKey};
pub use crate::run::Window;
use crate::run::{GapCause, Run};
use crate::snapshot::Snapshot;

/// An ambiguous run is the only one left when it has outlasted its rivals by this time.
const OUTLASTED_MICROS: u64 = 60_000_000;

/// Times after a window that are not restorable.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Gap {
    /// The first.
    pub from_micros: u64,
    /// The last; None if no window follows yet.
    pub until_micros: Option<u64>,
    /// Keys whose state is unknown at its start.
    #[serde(with = "json::range")]
    pub range: KeyRange,
    /// Why.
    pub cause: GapCause,
}

/// The records of one run on a route.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Leg {
    pub(crate) run: RunId,
    pub(crate) start: Mark,
    /// Of an ancestor: its last record before the split. Of an idle run or an unlogged base: its last record.
    pub(crate) end_position: Option<u64>,
}

#[derive(Clone, Debug)]
pub(crate) struct Route {
    /// Otherwise the route starts with the base of its first leg.
    pub(crate) starts_at_snapshot: bool,
    /// Ancestors first.
    pub(crate) legs: Vec<Leg>,
    window: Window,
    reach_position: u64,
}

/// How to get the table's items at one time.
#[derive(Debug)]
pub(crate) struct Plan<'a> {
    pub(crate) snapshot: Option<&'a Snapshot>,
    /// In key order.
    pub(crate) pieces: Vec<(KeyRange, Route)>,
}

/// What the archive held of a table when [`Archive::timeline`] read it.
#[derive(Clone, Debug)]
pub struct Timeline {
    /// The table.
    pub table: TableKey,
    /// With the findings applied.
    pub(crate) index: Index,
    pub(crate) findings: Vec<Finding>,
    pub(crate) unreadable_findings: Vec<String>,
    /// Until when heartbeats vouch for a run, by the hash of its last record then.
    pub(crate) idle_micros: BTreeMap<(RunId, u64), u64>,
    choice: Option<HistoryChoice>,
    exclusions: Exclusions,
    windows: Vec<Window>,
}

impl Archive {
    /// Reads the table's newest index, the segments after it, and the heartbeats.
    pub async fn timeline(&self, table: TableKey) -> Result<Timeline, Error> {
        let mut index = self.stored_index(table).await?;
        self.refreshed_timeline(table, &mut index).await
    }

    /// The newest intact index, or else an empty one.
    pub async fn stored_index(&self, table: TableKey) -> Result<Index, Error> {
        match self.store.newest(&table.folder(Folder::Indexes)).await {
            Err(Error::Corrupt { .. } | Error::Missing { .. }) => Ok(Index::default()),
            index => Ok(index?.unwrap_or_default()),
        }
    }

    /// [`Archive::timeline`] for a caller that polls: it downloads only the segments that `index` lacks.
    pub async fn refreshed_timeline(
        &self,
        table: TableKey,
        index: &mut Index,
    ) -> Result<Timeline, Error> {
        let shared = self.heartbeats(table.cluster, 0).await?;
        let kept = self.kept_heartbeats(table).await?;
        Ok(self.logged_timeline(table, index).await?.with_heartbeats([&*shared, &kept]))
    }

    /// The times that records alone prove.
    pub async fn logged_timeline(
        &self,
        table: TableKey,
        index: &mut Index,
    ) -> Result<Timeline, Error> {
        index.refresh(self, table).await?;
        // A listing is not atomic, so a second one may fill a hole.
        let has_hole = |run: &Run| {
            run.spans.len() > 1 || run.begin.is_none() || index.lacks_unlogged_base(run)
        };
        if index.runs.iter().any(has_hole) {
            index.refresh(self, table).await?;
        }
        let (findings, unreadable) = self.table_folder(table).findings().await?;
        let mut timeline =
            Timeline::choosing(table, index.clone(), findings, unreadable, self.history_choice);
        let mut vanished = self.vanished(&timeline);
        vanished.retain(|it| !timeline.findings.contains(it));
        timeline.findings.extend(vanished);
        Ok(timeline)
    }

    /// Compares the times that records prove with what the cluster [remembers](Archive::remembering).
    pub(crate) fn vanished(&self, logged: &Timeline) -> Vec<Finding> {
        let is_gone = |it: &u64| {
            logged.first_from(*it) != Some(*it)
                && logged.index.expired_micros <= *it
                && logged.hiding(*it).next().is_none()
        };
        let gone = self.remembered.times(logged.table.id).filter(is_gone);
        gone.map(|from_micros| Finding::Vanished { from_micros }).collect()
    }
}

/// See [`Timeline::last_write`].
#[derive(Clone, Copy, Debug)]
pub struct LastWrite {
    /// In microseconds since 1970.
    pub time_micros: u64,
    /// Of that record, or of a later tick.
    pub position: u64,
    /// Of the record at that position, and thereby of all before it.
    pub hash: u64,
    /// The group's later writes have no records.
    pub is_stopped: bool,
}

impl Timeline {
    pub(crate) fn new(
        table: TableKey,
        index: Index,
        findings: Vec<Finding>,
        unreadable_findings: Vec<String>,
    ) -> Timeline {
        Timeline::choosing(table, index, findings, unreadable_findings, None)
    }

    fn choosing(
        table: TableKey,
        mut index: Index,
        findings: Vec<Finding>,
        unreadable_findings: Vec<String>,
        choice: Option<HistoryChoice>,
    ) -> Timeline {
        for finding in &findings {
            match finding {
                Finding::Break { run, at, .. } => index.run_mut(*run).add_break(*at),
                Finding::Snapshot { name, .. } => index.snapshots.retain(|it| it.name != *name),
                Finding::Mismatch(_) | Finding::Vanished { .. } => {}
            }
        }
        let exclusions = Exclusions::new(&index, choice);
        // A snapshot with the lost members' items must not replace the recovered range's records. Once retention has
        // relied on it, it is the only source of the other keys.
        let mut snapshots = std::mem::take(&mut index.snapshots);
        snapshots.retain(|Snapshot { name, anchors, .. }| {
            let mut runs = anchors.iter().filter_map(|it| index.run(it.run));
            name.micros <= index.expired_micros
                || runs.all(|run| exclusions.hiding(run, name.micros).next().is_none())
        });
        index.snapshots = snapshots;
        let mut timeline = Timeline {
            table,
            index,
            findings,
            unreadable_findings,
            idle_micros: BTreeMap::new(),
            choice,
            exclusions,
            windows: Vec::new(),
        };
        timeline.windows = timeline.find_windows();
        timeline
    }

    /// Adds the idle times to a timeline of records (**Rule (idle)**).
    pub(crate) fn with_heartbeats(mut self, all: [&Heartbeats; 2]) -> Timeline {
        let mut by_start: Vec<&Run> = self.index.runs.iter().collect();
        by_start.sort_by_key(|run| run.start_micros());
        let id = self.table.id;
        let claims = all.into_iter().flat_map(|it| it.of(id));
        let claims: Vec<&Idle> = claims.filter(|it| self.admits(it, &by_start)).collect();
        for Idle { run, mark, range, until_micros, recovered_micros } in claims {
            let known = self.idle_micros.entry((*run, mark.hash)).or_default();
            *known = (*known).max(*until_micros);
            let run = self.index.run_mut(*run);
            run.cover(range.clone(), *until_micros);
            run.recovered_micros = run.recovered_micros.max(*recovered_micros);
            // No later segment will reveal that the last ones are lost.
            if run.end().is_none_or(|end| end.position < mark.position) {
                run.spans.push((*mark, *mark));
            }
        }
        self.index.corrupt.extend(all.into_iter().flat_map(|it| it.corrupt.iter().cloned()));
        if !self.idle_micros.is_empty() {
            self.exclusions = Exclusions::new(&self.index, self.choice);
            self.windows = self.find_windows();
        }
        self
    }

    /// Records outrank a heartbeat. They contradict one if all nodes have restarted with clocks that had fallen.
    /// The records of another history say nothing about it.
    fn admits(&self, idle: &Idle, by_start: &[&Run]) -> bool {
        let Idle { mark, range, until_micros, .. } = idle;

        let later =
            &by_start[by_start.partition_point(|it| it.start_micros() < mark.time_micros)..];
        let is_replaced = (later.iter().take_while(|it| it.start_micros() < *until_micros))
            .filter(|run| run.recovered_micros == idle.recovered_micros)
            .flat_map(|run| &run.coverage)
            .any(|it| it.range.overlaps(range));
        !is_replaced
            && match self.index.run(idle.run).and_then(Run::end) {
                Some(end) if end.position > mark.position => end.time_micros > *until_micros,
                Some(end) if end.position == mark.position => end == *mark,
                _ => mark.time_micros >= self.index.expired_micros,
            }
    }

    /// The timeline of only these keys. A replay from it may also yield other keys, with wrong items.
    #[must_use]
    pub fn narrowed(&self, range: &KeyRange) -> Timeline {
        // Extends a part of these keys over all others on its side, and returns false for any other range.
        let stretch = |part: &mut KeyRange| {
            let is_inside =
                |key: &&Separator| *key > range.first() && range.contains(key.as_bytes());
            let overlaps = part.overlaps(range);
            if overlaps {
                let [first, end] =
                    [Some(part.first()), part.end()].map(|it| it.filter(is_inside).cloned());
                *part = KeyRange::new(first.unwrap_or(Separator::START), end)
                    .expect("it has only grown");
            }
            overlaps
        };
        let mut narrowed = self.clone();
        narrowed.index.runs.retain_mut(|run| {
            run.coverage.retain_mut(|it| stretch(&mut it.range));
            !run.coverage.is_empty() || run.id.is_unlogged_base()
        });
        for exclusions in narrowed.exclusions.0.values_mut() {
            exclusions.retain_mut(|(part, _)| stretch(part));
        }
        narrowed.windows = narrowed.find_windows();
        narrowed
    }

    /// The time of the newest record that is no tick, of a group that has had the keys `held`, and of the groups that
    /// have taken or kept any of the keys `wanted`.
    #[must_use]
    pub fn written_micros(&self, group: u64, held: &KeyRange, wanted: &KeyRange) -> u64 {
        let is_child = |range: &KeyRange| range.first() > held.first() && range.overlaps(wanted);
        let runs = self.index.runs.iter().filter(|run| {
            run.id.group == group
                || run.coverage.iter().any(|it| is_child(&it.range))
                || run.coverage.last().is_some_and(|it| it.range.overlaps(wanted))
        });
        runs.map(|run| self.clamped(run, run.written_micros)).max().unwrap_or(0)
    }

    /// The time of one of the run's records, or the last time before a recovery superseded the run.
    fn clamped(&self, run: &Run, micros: u64) -> u64 {
        let superseded_micros = self.exclusions.superseded_micros(run);
        superseded_micros.map_or(micros, |it| micros.min(it.saturating_sub(1)))
    }

    /// The [time](forebay_core::changes::feed::RunUpdate::recovered_micros) of the last recovery of any of these keys.
    #[must_use]
    pub fn recovered_micros(&self, range: &KeyRange) -> u64 {
        let recoveries = self.index.recovered_ranges().filter(|it| it.range.overlaps(range));
        recoveries.map(|it| it.micros).max().unwrap_or(0)
    }

    /// The doubt that an unfinished `forebay admin recover` has stored for the next recovery of these keys.
    #[must_use]
    pub fn pending_doubt_micros(&self, range: &KeyRange) -> Option<u64> {
        self.index.pending_doubt(range, self.recovered_micros(range))
    }

    fn hiding(&self, time_micros: u64) -> impl Iterator<Item = Exclusion> {
        let runs = self.exclusions.0.keys().filter_map(|id| self.index.run(*id));
        runs.flat_map(move |run| self.exclusions.hiding(run, time_micros))
    }

    /// Whether release 0.3.0 may have read the lost members' items for this time, and so have put them into a backup.
    #[must_use]
    pub fn has_misled_older_releases(&self, time_micros: u64) -> bool {
        self.hiding(time_micros).any(|it| it.is_inferred)
    }

    /// Fails if the archive has later times than the latest restorable one, and only a [`HistoryChoice`] is missing.
    pub fn check_latest(&self) -> Result<(), Error> {
        let next_micros = self.latest_micros().map_or(0, |it| it.saturating_add(1));
        let ambiguous =
            self.ambiguous_runs().filter(|(.., times)| times.until_micros >= next_micros);
        let first_micros = ambiguous.map(|(.., times)| times.from_micros.max(next_micros)).min();
        first_micros.map_or(Ok(()), |it| self.check(it))
    }

    /// Each with the keys and the times for which it has a rival.
    fn ambiguous_runs(&self) -> impl Iterator<Item = (&Run, &KeyRange, Window)> {
        let runs =
            self.exclusions.0.iter().filter_map(|(id, all)| Some((self.index.run(*id)?, all)));
        runs.flat_map(|(run, all)| {
            let ambiguous = all.iter().filter(|(_, it)| it.cause == GapCause::Ambiguous);
            ambiguous.filter_map(move |(range, exclusion)| {
                let until_micros =
                    run.coverage.iter().rfind(|it| it.range.overlaps(range))?.until_micros;
                Some((run, range, Window { from_micros: exclusion.from_micros, until_micros }))
            })
        })
    }

    /// The group's newest record that is no tick.
    #[must_use]
    pub fn last_write(&self, group: u64) -> Option<LastWrite> {
        let runs = self.index.runs.iter().filter(|run| run.id.group == group);
        let run =
            runs.max_by_key(|run| (run.recovered_micros, self.clamped(run, run.written_micros)))?;
        let (position, hash) = run.written.or(run.end().map(|it| (it.position, it.hash)))?;
        Some(LastWrite {
            time_micros: self.clamped(run, run.written_micros),
            position,
            hash,
            is_stopped: run.stop.is_some(),
        })
    }

    /// The start of the group's first run that begins after this time.
    #[must_use]
    pub fn next_run_micros(&self, group: u64, after_micros: u64) -> Option<u64> {
        let runs = self.index.runs.iter().filter(|run| run.id.group == group);
        let runs = runs.filter(|run| self.clamped(run, run.start_micros()) == run.start_micros());
        runs.map(Run::start_micros).filter(|it| *it > after_micros).min()
    }

    /// The restorable times, oldest first.
    #[must_use]
    pub fn windows(&self) -> &[Window] {
        &self.windows
    }

    /// The earliest restorable time.
    #[must_use]
    pub fn earliest_micros(&self) -> Option<u64> {
        self.windows.first().map(|window| window.from_micros)
    }

    /// The latest restorable time: the watermark, unless the table is in a gap.
    #[must_use]
    pub fn latest_micros(&self) -> Option<u64> {
        self.windows.last().map(|window| window.until_micros)
    }

    /// The first restorable time from `from_micros` on.
    pub fn first_from(&self, from_micros: u64) -> Option<u64> {
        let window = self.windows.iter().find(|window| window.until_micros >= from_micros);
        window.map(|window| window.from_micros.max(from_micros))
    }

    /// The timestamp of the newest record of any partition.
    #[must_use]
    pub fn newest_record_micros(&self) -> Option<u64> {
        self.index
            .runs
            .iter()
            .filter(|run| !run.id.is_unlogged_base())
            .filter_map(|run| Some(self.clamped(run, run.end()?.time_micros)))
            .max()
    }

    /// Fails with [`Error::NotRestorable`] unless the time is restorable.
    pub fn check(&self, time_micros: u64) -> Result<(), Error> {
        self.plan(time_micros).map(drop)
    }

    /// The gaps between the windows, and after the last one unless the pumps have merely not delivered more.
    #[must_use]
    pub fn gaps(&self) -> Vec<Gap> {
        let gap = |(at, window): (usize, &Window)| {
            let from_micros = window.until_micros.saturating_add(1);
            let until_micros = self
                .windows
                .get(at + 1)
                .map(|next| next.from_micros - 1)
                .or(self.lost_end_micros());
            let Err(Error::NotRestorable { range, cause, .. }) = self.plan(from_micros) else {
                return None;
            };
            let is_gap = until_micros.is_some() || cause != GapCause::NotYetArchived;
            is_gap.then_some(Gap { from_micros, until_micros, range, cause })
        };
        let earliest_micros = self.earliest_micros();
        let vanished =
            self.vanished_micros().filter(|from| earliest_micros.is_none_or(|it| it > *from));
        let vanished = vanished.map(|from_micros| Gap {
            from_micros,
            until_micros: earliest_micros.map(|it| it - 1),
            range: KeyRange::ALL,
            cause: GapCause::Lost,
        });
        vanished.into_iter().chain(self.windows.iter().enumerate().filter_map(gap)).collect()
    }

    /// The earliest time that has vanished from the store.
    #[must_use]
    pub fn vanished_micros(&self) -> Option<u64> {
        let from = |finding: &Finding| match finding {
            Finding::Vanished { from_micros } => Some(*from_micros),
            _ => None,
        };
        self.findings.iter().filter_map(from).min()
    }

    /// A time that was restorable, and is later than all that are now.
    #[must_use]
    pub fn lost_end_micros(&self) -> Option<u64> {
        let latest_micros = self.latest_micros()?;
        let later = self.findings.iter().filter_map(|finding| match *finding {
            Finding::Vanished { from_micros } if from_micros > latest_micros => Some(from_micros),
            _ => None,
        });
        later.max()
    }

    /// The mismatches that no operator has cleared.
    #[must_use]
    pub fn mismatches(&self) -> Vec<Mismatch> {
        let mismatch = |finding: &Finding| match finding {
            Finding::Mismatch(mismatch) => Some(mismatch.clone()),
            _ => None,
        };
        self.findings.iter().filter_map(mismatch).collect()
    }

    /// The known missing, corrupt and conflicting objects, as messages.
    #[must_use]
    pub fn problems(&self) -> Vec<String> {
        let mut problems = self.unreadable_findings.clone();
        problems.extend(self.index.corrupt.iter().map(|(_, error)| error.clone()));
        problems.extend(self.vanished_micros().map(|micros| {
            format!(
                "the table was restorable at {}, but objects have vanished from the store",
                time(micros)
            )
        }));
        problems.extend(self.check_latest().err().map(|it| it.to_string()));
        for finding in &self.findings {
            if let Finding::Break { error, .. } | Finding::Snapshot { error, .. } = finding {
                problems.push(error.clone());
            }
        }
        for run in self.index.runs.iter().filter(|run| !run.id.is_unlogged_base()) {
            if self.index.lacks_unlogged_base(run) {
                problems.push(format!("{}: the base of group {}", GapCause::Lost, run.id.group));
            }
            let holes = run.spans.iter().rev().skip(1).map(|(_, end)| (*end, GapCause::Lost));
            for (after, cause) in holes.chain(run.breaks.iter().map(|it| (it.after, it.cause))) {
                let is_found = self.findings.iter().any(
                    |it| matches!(it, Finding::Break { at, .. } if at.after.hash == after.hash),
                );
                let is_needed = after.time_micros >= self.index.expired_micros
                    && self
                        .exclusions
                        .superseded_micros(run)
                        .is_none_or(|it| after.time_micros < it);
                if !is_found && is_needed {
                    let (group, position, time) =
                        (run.id.group, after.position, time(after.time_micros));
                    problems
                        .push(format!("{cause}: group {group} after record {position}, {time}"));
                }
            }
        }
        problems
    }

    /// The runs that may still grow, but whose new records no route will ever reach.
    pub fn broken_runs(&self) -> Vec<RunId> {
        let is_broken = |run: &&Run| {
            let anchor = self.index.snapshots.last().and_then(|it| it.anchor(run.id));
            let begin = self.index.begin_of(run).filter(|_| !self.index.lacks_unlogged_base(run));
            let start = anchor.map(|anchor| anchor.mark).or(begin);
            let reach = start.map(|start| run.reach(start).position);
            run.stop.is_none() && reach < run.end().map(|end| end.position)
        };
        let groups = self.index.runs.chunk_by(|a, b| a.id.group == b.id.group);
        let is_current = |run: &&Run| {
            !run.id.is_unlogged_base() && self.exclusions.superseded_micros(run).is_none()
        };
        let newest = groups
            .filter_map(|runs| runs.iter().filter(is_current).max_by_key(|run| run.start_micros()));
        // While its rival continues, a new run would be ambiguous too.
        let ambiguous = Vec::from_iter(self.ambiguous_runs());
        let last = ambiguous.iter().filter(|(run, range, times)| {
            let mut rivals = ambiguous.iter().filter(|it| it.1 == *range && it.0.id != run.id);
            run.stop.is_none()
                && rivals.all(|it| {
                    it.2.until_micros.saturating_add(OUTLASTED_MICROS) < times.until_micros
                })
        });
        let broken = newest.filter(is_broken).chain(last.map(|it| it.0));
        Vec::from_iter(BTreeSet::from_iter(broken.map(|run| run.id)))
    }

    /// The routes to the run's items while `snapshot` is the newest, shortest first.
    fn routes(&self, run: &Run, snapshot: Option<&Snapshot>) -> Vec<Route> {
        let is_careless = planted::has(Bug::RestoreIncomplete);
        let route = |starts_at_snapshot, mut legs: Vec<Leg>, start, from_micros: u64| {
            let reach = run.reach(start);
            let idle_micros = self.idle_micros.get(&(run.id, reach.hash)).copied();
            legs.push(Leg {
                run: run.id,
                start,
                end_position: idle_micros.map(|_| reach.position),
            });
            let floor_micros = if starts_at_snapshot { from_micros } else { 0 };
            let window = Window {
                from_micros,
                until_micros: reach.closed_micros().max(floor_micros).max(idle_micros.unwrap_or(0)),
            };
            Route { starts_at_snapshot, legs, window, reach_position: reach.position }
        };
        if let Some((snapshot, anchor)) = snapshot.and_then(|it| Some((it, it.anchor(run.id)?))) {
            return vec![route(true, Vec::new(), anchor.mark, snapshot.name.micros)];
        }
        let Some(start) = self.index.begin_of(run) else { return Vec::new() };
        let complete_micros =
            if is_careless { Some(start.time_micros) } else { run.complete_micros };
        let own = complete_micros.zip(self.index.base_legs(run));
        let mut routes = Vec::from_iter(own.map(|(from, legs)| route(false, legs, start, from)));

        let Some(split) = run.begin.and_then(|begin| begin.parent) else { return routes };
        let parent = self.index.run(split.run).filter(|it| it.start_micros() < start.time_micros);
        for mut inherited in parent.map_or(Vec::new(), |parent| self.routes(parent, snapshot)) {
            // A base that the parent completes after the split lacks the child's keys.
            let Route { starts_at_snapshot, window: Window { from_micros, .. }, .. } = inherited;
            let limit = if starts_at_snapshot { start.time_micros } else { split.time_micros };
            if from_micros <= limit && inherited.reach_position >= split.position {
                let last = inherited.legs.last_mut().expect("a route has a leg");
                last.end_position = Some(split.position);
                routes.push(route(starts_at_snapshot, inherited.legs, start, from_micros));
            }
        }
        routes
    }

    fn find_windows(&self) -> Vec<Window> {
        let Index { runs, snapshots, expired_micros, .. } = &self.index;
        let slices = Slices::new(runs, self.exclusions.ranges());
        let mut by_slice = vec![Vec::new(); slices.count()];
        for next in 0..=snapshots.len() {
            let snapshot = next.checked_sub(1).map(|at| &snapshots[at]);
            let from_micros = snapshot.map_or(*expired_micros, |it| it.name.micros);
            let until_micros =
                snapshots.get(next).map_or(u64::MAX, |it| it.name.micros.saturating_sub(1));
            for run in runs {
                for route in self.routes(run, snapshot) {
                    for coverage in &run.coverage {
                        for at in slices.of(&coverage.range) {
                            let limit = self.exclusions.until_micros(run.id, slices.first(at));
                            let until_micros = until_micros.min(coverage.until_micros).min(limit);
                            by_slice[at].extend(overlap(
                                route.window,
                                Window { from_micros, until_micros },
                            ));
                        }
                    }
                }
            }
        }
        let by_slice = by_slice.into_iter();
        if planted::has(Bug::IgnoreUncovered) {
            return union(by_slice.flatten().collect());
        }
        let intersect = |a: Vec<Window>, b: Vec<Window>| {
            a.iter().flat_map(|a| b.iter().filter_map(|b| overlap(*a, *b))).collect()
        };
        by_slice.map(union).reduce(intersect).unwrap_or_default()
    }

    pub(crate) fn plan(&self, time_micros: u64) -> Result<Plan<'_>, Error> {
        self.plan_since(time_micros, time_micros)
    }

    /// The same from a snapshot that is no newer than `since_micros`.
    pub(crate) fn plan_since(
        &self,
        since_micros: u64,
        time_micros: u64,
    ) -> Result<Plan<'_>, Error> {
        let Index { runs, snapshots, expired_micros, .. } = &self.index;
        let snapshot = snapshots.iter().rfind(|it| it.name.micros <= since_micros);
        let slices = Slices::new(runs, self.exclusions.ranges());
        let (mut owners, mut routes) = (vec![None; slices.count()], BTreeMap::new());
        let mut oldest_first: Vec<_> =
            runs.iter().filter(|_| time_micros >= *expired_micros).collect();
        oldest_first.sort_by_key(|run| run.start_micros());
        for run in oldest_first {
            let coverage = run.coverage.iter().find(|it| it.until_micros >= time_micros);
            let has_time = |route: &Route| {
                (route.window.from_micros..=route.window.until_micros).contains(&time_micros)
            };
            let route = self.routes(run, snapshot).into_iter().find(has_time);
            if let Some((coverage, route)) = coverage.zip(route) {
                for at in slices.of(&coverage.range) {
                    if time_micros <= self.exclusions.until_micros(run.id, slices.first(at)) {
                        owners[at].get_or_insert(run.id);
                    }
                }
                routes.insert(run.id, route);
            }
        }

        let (mut pieces, mut uncovered, mut first) = (Vec::new(), Vec::new(), 0);
        for same in owners.chunk_by(|a, b| a == b) {
            let range = slices.range(first..first + same.len());
            first += same.len();
            match same[0] {
                Some(run) => pieces.push((range, routes[&run].clone())),
                None => uncovered.push((self.explain(&range, time_micros), range)),
            }
        }
        let is_careless = planted::has(Bug::IgnoreUncovered) && !pieces.is_empty();
        match uncovered.into_iter().max_by_key(|(cause, _)| *cause).filter(|_| !is_careless) {
            None => Ok(Plan { snapshot, pieces }),
            Some((cause, range)) => {
                let nearest = self
                    .windows
                    .iter()
                    .map(|it| time_micros.clamp(it.from_micros, it.until_micros));
                let nearest_micros = nearest.min_by_key(|it| it.abs_diff(time_micros));
                Err(Error::NotRestorable { time_micros, range, cause, nearest_micros })
            }
        }
    }

    /// Why no route has the first key of `range` at that time.
    fn explain(&self, range: &KeyRange, time_micros: u64) -> GapCause {
        if time_micros < self.index.expired_micros {
            return GapCause::Expired;
        }
        if self.vanished_micros().is_some_and(|it| it <= time_micros)
            && self.earliest_micros() > Some(time_micros)
            || self.latest_micros() < Some(time_micros)
                && self.lost_end_micros() >= Some(time_micros)
        {
            return GapCause::Lost;
        }
        let key = range.first().as_bytes();
        let covered_micros = |run: &Run| {
            run.coverage.iter().rfind(|it| it.range.contains(key)).map(|it| it.until_micros)
        };
        let runs = self.index.runs.iter().filter(|run| covered_micros(run).is_some());
        let exclusion = |run: &Run| {
            let known_micros = time_micros.max(run.start_micros());
            self.exclusions.of(run.id, range.first()).filter(|it| it.from_micros <= known_micros)
        };
        let (excluded, runs): (Vec<_>, Vec<_>) = runs.partition(|it| exclusion(it).is_some());
        let (begun, later): (Vec<_>, Vec<_>) =
            runs.into_iter().partition(|it| it.start_micros() < time_micros);
        let exclusions = excluded.into_iter().filter_map(exclusion);
        let last =
            exclusions.filter(|it| it.from_micros <= time_micros).max_by_key(|it| it.from_micros);
        if let Some(last) =
            last.filter(|it| begun.iter().all(|run| run.start_micros() + 1 < it.from_micros))
        {
            return last.cause;
        }
        let next = later.into_iter().min_by_key(|run| run.start_micros());
        let Some(run) = begun.into_iter().max_by_key(|run| run.start_micros()) else {
            return match next {
                None => GapCause::NotYetArchived,
                Some(next) if next.begin.is_none() => GapCause::Lost,
                Some(_) => GapCause::NotBegun,
            };
        };
        // A snapshot bridges the breaks before it.
        let snapshot = self.index.snapshots.iter().rfind(|it| it.name.micros <= time_micros);
        let first = snapshot.and_then(|it| it.anchor(run.id)).map_or(0, |it| it.mark.position);
        let mut breaks = run.breaks.iter().filter(|it| it.after.position >= first);
        if let Some(found) = breaks.rfind(|it| it.after.closed_micros() < time_micros) {
            return found.cause;
        }
        if covered_micros(run) >= Some(time_micros) {
            let is_copying = run.complete_micros.is_none_or(|it| it > time_micros);
            let is_intact = run.begin.is_some() && run.spans.len() == 1;
            return if is_copying && is_intact { GapCause::BaseIncomplete } else { GapCause::Lost };
        }
        let unfinished = match next.map(|next| next.begin) {
            None => GapCause::NotYetArchived,
            Some(None) => GapCause::Lost,
            Some(Some(begin)) => begin.previous_stop.unwrap_or(GapCause::BaseIncomplete),
        };
        run.stop.unwrap_or(unfinished)
    }
}

impl Index {
    /// Before the run's first record, unless that has expired.
    pub(crate) fn begin_of(&self, run: &Run) -> Option<Mark> {
        let start = run.begin?.start;
        (start.time_micros.saturating_add(1) >= self.expired_micros).then_some(start)
    }

    /// What a route from the run's base reads before the run itself: the unlogged base, if the run has one. None if
    /// records of that base are missing.
    fn base_legs(&self, run: &Run) -> Option<Vec<Leg>> {
        let Some(end_position) = run.unlogged_base_end else { return Some(Vec::new()) };
        let base = self.run(run.id.unlogged_base())?;
        let start = self.begin_of(base).filter(|it| base.reach(*it).position >= end_position)?;
        Some(vec![Leg { run: base.id, start, end_position: Some(end_position) }])
    }

    /// Whether records of the run's unlogged base are missing, although the run's start has not expired.
    fn lacks_unlogged_base(&self, run: &Run) -> bool {
        self.begin_of(run).is_some() && self.base_legs(run).is_none()
    }
}

fn overlap(a: Window, b: Window) -> Option<Window> {
    let from_micros = a.from_micros.max(b.from_micros);
    let until_micros = a.until_micros.min(b.until_micros);
    (from_micros <= until_micros).then_some(Window { from_micros, until_micros })
}

pub(crate) fn union(mut windows: Vec<Window>) -> Vec<Window> {
    windows.sort();
    windows.dedup_by(|next, kept| {
        let touches = next.from_micros <= kept.until_micros.saturating_add(1);
        if touches {
            kept.until_micros = kept.until_micros.max(next.until_micros);
        }
        touches
    });
    windows
}
