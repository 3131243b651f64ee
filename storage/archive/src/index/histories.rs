//! Decides which runs belong to a table's history after a recovery (**Rule (one history)**).
//!
//! Lost members that are only cut off keep their quorum, and nothing can stop their uploads. They tick, expire items,
//! split, and begin new runs. So readers *exclude* their runs from the recovery on:
//!
//! ```text
//!   lost members     ═══════════════╪─ ─ ─ ─ excluded ─ ─ ─ ─ ─ ─ ─ ─ ─ ─ ─►
//!   recovered range                 │   ├─ base ─╪══════════════════════════►
//!                                   └──── gap ───┘
//! ```
//!
//! | evidence | what it excludes |
//! |---|---|
//! | A run [names a recovery](forebay_core::changes::feed::RunUpdate::recovered_micros), or the command has [recorded one](super::recoveries). | On those keys and from that time on, all runs that name an earlier recovery or none. The lost members' clocks play no part. |
//! | Before cluster version 16: a run's first record says that a recovery has ended the group's previous run. | The runs that began before it, with their splits' children. |
//! | Before cluster version 16: two other runs have the same keys at the same time, and only a recovery can explain that. | Both, unless the operator makes a [`HistoryChoice`]. |
//!
//! Without a recovery, runs overlap only if a stopped partition splits under a wrong clock. That child has another first
//! key than its parent, and the older run counts.

use std::collections::BTreeMap;

use forebay_core::clock::SKEW_MICROS_MAX;
use forebay_core::planted::{self, Bug};
use forebay_core::routing::{KeyRange, Separator};

use crate::archive::Archive;
use crate::format::RunId;
use crate::index::recoveries::RecoveredRange;
use crate::index::{Index, Slices};
use crate::run::{GapCause, Run};

/// Which of two runs to read if the archive does not show which is right.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum HistoryChoice {
    /// The run that began first, as release 0.3.0 does.
    Older,
    /// The run that began later.
    Newer,
}

impl Archive {
    /// The same archive, whose timelines settle [`GapCause::Ambiguous`] with this choice.
    #[must_use]
    pub fn choosing(mut self, choice: Option<HistoryChoice>) -> Archive {
        self.history_choice = choice;
        self
    }
}

/// From when on a run does not count for some keys, and why.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Exclusion {
    pub(crate) from_micros: u64,
    pub(crate) cause: GapCause,
    /// The recovery was made before cluster version 16.
    pub(crate) is_inferred: bool,
}

/// By run, and in key order. A run that has ended in time has none.
#[derive(Clone, Debug, Default)]
pub(crate) struct Exclusions(pub(crate) BTreeMap<RunId, Vec<(KeyRange, Exclusion)>>);

/// The runs of one incarnation on one slice of the keys: a run, and the children of its splits.
struct Family<'a> {
    /// Each with the time until which it covers the slice.
    runs: Vec<(&'a Run, u64)>,
    from_micros: u64,
    until_micros: u64,
    exclusion: Option<Exclusion>,
}

impl Family<'_> {
    fn recovered_micros(&self) -> u64 {
        self.runs[0].0.recovered_micros
    }

    fn follows_recovery(&self) -> bool {
        let mut begins = self.runs.iter().filter_map(|(run, _)| run.begin);
        begins.any(|it| it.previous_stop == Some(GapCause::Recovered))
    }

    /// In one history, a first key belongs to one group, whose runs follow each other.
    fn shares_first_key(&self, other: &Family<'_>) -> bool {
        let is_shared = |key| other.runs.iter().any(|(run, _)| run.first_key() == key);
        self.runs.iter().any(|(run, _)| is_shared(run.first_key()))
    }

    fn exclude(&mut self, exclusion: Exclusion) {
        if self.exclusion.is_none_or(|it| exclusion.from_micros < it.from_micros) {
            self.exclusion = Some(exclusion);
        }
    }
}

impl Exclusions {
    pub(crate) fn new(index: &Index, choice: Option<HistoryChoice>) -> Exclusions {
        if planted::has(Bug::ReadSupersededRun) {
            return Exclusions::default();
        }
        let recoveries = Vec::from_iter(index.recovered_ranges());
        let slices = Slices::new(&index.runs, recoveries.iter().map(|it| it.range));
        let mut by_slice = vec![(Vec::new(), Vec::<(&Run, u64)>::new()); slices.count()];
        for recovery in recoveries {
            by_slice[slices.of(recovery.range)].iter_mut().for_each(|(all, _)| all.push(recovery));
        }
        for run in &index.runs {
            for coverage in &run.coverage {
                for (_, runs) in &mut by_slice[slices.of(&coverage.range)] {
                    runs.pop_if(|(last, _)| last.id == run.id);
                    runs.push((run, coverage.until_micros));
                }
            }
        }
        // A recovered range may split before its next run, and that child's first record shows no recovery.
        let mut begins = index.runs.iter().filter_map(|run| run.begin);
        let has_recovery = begins.any(|it| it.previous_stop == Some(GapCause::Recovered));
        let mut all = BTreeMap::<RunId, Vec<_>>::new();
        for (at, (recoveries, runs)) in by_slice.into_iter().enumerate() {
            if recoveries.is_empty() && runs.len() < 2 {
                continue;
            }
            let mut families = families_of(runs);
            exclude_superseded(&mut families, &recoveries);
            exclude_inferred(&mut families, has_recovery, choice);
            for Family { runs, exclusion, .. } in families {
                let Some(exclusion) = exclusion else { continue };
                for (run, _) in runs.iter().filter(|it| it.1 >= exclusion.from_micros) {
                    all.entry(run.id).or_default().push((slices.range(at..at + 1), exclusion));
                }
            }
        }
        Exclusions(all)
    }

    pub(crate) fn ranges(&self) -> impl Iterator<Item = &KeyRange> {
        self.0.values().flatten().map(|(range, _)| range)
    }

    pub(crate) fn of(&self, run: RunId, key: &Separator) -> Option<Exclusion> {
        let all = self.0.get(&run)?;
        let (range, exclusion) = all[..all.partition_point(|it| it.0.first() <= key)].last()?;
        range.end().is_none_or(|end| key < end).then_some(*exclusion)
    }

    /// The last time at which the run can count for this key.
    pub(crate) fn until_micros(&self, run: RunId, key: &Separator) -> u64 {
        self.of(run, key).map_or(u64::MAX, |it| it.from_micros.saturating_sub(1))
    }

    /// When a recovery has replaced the run's group, if the run has continued after that.
    pub(crate) fn superseded_micros(&self, run: &Run) -> Option<u64> {
        let exclusion = self.of(run.id, run.first_key()?)?;
        (exclusion.cause == GapCause::Recovered).then_some(exclusion.from_micros)
    }

    /// Those that keep readers from keys that the run has at this time.
    pub(crate) fn hiding(&self, run: &Run, time_micros: u64) -> impl Iterator<Item = Exclusion> {
        let covered = run.coverage.iter().find(|it| it.until_micros >= time_micros);
        let all = self.0.get(&run.id).into_iter().flatten();
        all.filter(move |(range, exclusion)| {
            exclusion.from_micros <= time_micros
                && covered.is_some_and(|it| it.range.overlaps(range))
        })
        .map(|(_, exclusion)| *exclusion)
    }
}

/// Oldest first.
fn families_of(mut runs: Vec<(&Run, u64)>) -> Vec<Family<'_>> {
    runs.sort_by_key(|(run, _)| (run.id.incarnation, run.start_micros()));
    let groups = runs.chunk_by(|a, b| a.0.id.incarnation == b.0.id.incarnation);
    let mut families = Vec::from_iter(groups.map(|runs| Family {
        runs: runs.to_vec(),
        from_micros: runs[0].0.start_micros(),
        until_micros: runs.iter().map(|it| it.1).max().unwrap_or(0),
        exclusion: None,
    }));
    families.sort_by_key(|it| it.from_micros);
    families
}

fn exclude_superseded(families: &mut [Family<'_>], recoveries: &[RecoveredRange<'_>]) {
    for family in families {
        let later = recoveries.iter().filter(|it| it.micros > family.recovered_micros());
        if let Some(from_micros) = later.map(|it| it.from_micros).min() {
            family.exclude(Exclusion {
                from_micros,
                cause: GapCause::Recovered,
                is_inferred: false,
            });
        }
    }
}

/// Judges the runs that name no recovery, because none was made or because it was made before cluster version 16.
fn exclude_inferred(
    families: &mut [Family<'_>],
    has_recovery: bool,
    choice: Option<HistoryChoice>,
) {
    let inferred = |from_micros, cause| Exclusion { from_micros, cause, is_inferred: true };
    let mut families = Vec::from_iter(families.iter_mut().filter(|it| it.recovered_micros() == 0));
    let mut next_recovery_micros = None;
    for family in families.iter_mut().rev() {
        if let Some(from_micros) = next_recovery_micros {
            family.exclude(inferred(from_micros, GapCause::Recovered));
        }
        if family.follows_recovery() {
            next_recovery_micros = Some(family.from_micros);
        }
    }
    let ends = Vec::from_iter(families.iter().map(|it| {
        it.until_micros.min(it.exclusion.map_or(u64::MAX, |it| it.from_micros.saturating_sub(1)))
    }));
    for older in 0..families.len() {
        for newer in older + 1..families.len() {
            let from_micros = families[newer].from_micros;
            if from_micros >= ends[older] {
                break;
            }
            let overlap_micros = ends[older].min(ends[newer]).saturating_sub(from_micros);
            let are_rivals = overlap_micros > 0
                && families[older].shares_first_key(families[newer])
                || overlap_micros > 2 * SKEW_MICROS_MAX && has_recovery;
            let (excluded, cause): (&[usize], _) = match choice {
                _ if !are_rivals => continue,
                None => (&[older, newer], GapCause::Ambiguous),
                Some(HistoryChoice::Older) => (&[newer], GapCause::Recovered),
                Some(HistoryChoice::Newer) => (&[older], GapCause::Recovered),
            };
            excluded.iter().for_each(|at| families[*at].exclude(inferred(from_micros, cause)));
        }
    }
}
