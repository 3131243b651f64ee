//! An archiver's health, status and metrics, which its threads publish for the node's operator port.

use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use forebay_archive::{GapCause, PinStatus, TableStatus, TrafficCounter, Waits};
use forebay_core::archive::Traffic;
use forebay_core::size::duration;
use forebay_net::client::availability::unix_seconds;
use forebay_net::operator::status::Health;
use forebay_net::operator::{Family, Labelled, RoleSource};
use forebay_services::archiver::{Maintenance, PumpStats, TableStats};
use serde_json::json;

/// How long a gap that has ended counts as recent.
const RECENT_GAP_SECONDS: u64 = 3600;

/// A request hangs after so long without progress. An upload to S3 shows none until its response.
const HUNG: Duration = Duration::from_secs(20);
const HANG_LOOK: Duration = Duration::from_secs(1);

/// The archiver's latest statistics and problems.
#[derive(Debug, Default)]
pub(super) struct Report(Mutex<State>);

#[derive(Debug, Default)]
struct State {
    /// The archive's URL, and whether it is on.
    location: Option<(String, bool)>,
    /// By their source. The library logs those of the pump and of maintenance itself.
    problems: BTreeMap<&'static str, String>,
    /// For `forebay jobs`. They do not keep the node from archiving.
    backup_problems: Vec<String>,
    has_plans: bool,
    pump: PumpStats,
    /// Since the start, in the order of [`counters`].
    totals: [u64; 3],
    /// Empty unless this node does the maintenance.
    tables: Vec<TableStatus>,
    overdue_micros: u64,
    pins: Vec<PinStatus>,
    unexplained_backups: usize,
    maintenance_error: Option<String>,
    /// With the time when the node began to archive.
    traffic: Option<(TrafficCounter, Instant)>,
    waits: Waits,
    /// The time of the last look for a hang, and whether a request was overdue then.
    hang_look: Option<(Instant, bool)>,
    /// Since when a request hangs, and which.
    hang: Option<(Instant, String)>,
}

/// Gaps that no operator asked for, uploaded segments, and their bytes.
fn counters(table: &TableStats) -> [u64; 3] {
    let gaps = table.gaps.iter().filter(|(cause, _)| **cause != GapCause::TurnedOff);
    [gaps.map(|(_, count)| count).sum(), table.uploaded_segments, table.uploaded_bytes]
}

fn describe_hang((since, what): &(Instant, String), now: Instant) -> String {
    let time = duration(now.duration_since(*since).as_secs_f64());
    format!(
        "the archive hangs: {what} has made no progress for {time}; check its file system or server"
    )
}

impl Report {
    fn state(&self) -> MutexGuard<'_, State> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn traffic_counter(&self) -> TrafficCounter {
        let State { traffic, waits, .. } = &mut *self.state();
        let begin = || (TrafficCounter::watching(waits.clone()), Instant::now());
        traffic.get_or_insert_with(begin).0.clone()
    }

    /// The node's requests to the archive that are in flight.
    pub(super) fn waits(&self) -> Waits {
        self.state().waits.clone()
    }

    /// Logs the start and the end of a hang. Call it often, from a thread that never uses the archive.
    pub(super) fn look_for_hang(&self, now: Instant) {
        let state = &mut *self.state();
        if state.hang_look.is_some_and(|(at, _)| now < at + HANG_LOOK) {
            return;
        }
        let overdue = state.waits.longest().filter(|(since, _)| now >= *since + HUNG);
        // After a pause of the process, this thread may run before the request has seen its response.
        let is_confirmed = state.hang_look.replace((now, overdue.is_some())).is_some_and(|it| it.1);
        let hang = overdue.filter(|_| is_confirmed);
        match (&state.hang, &hang) {
            (None, Some(hang)) => tracing::warn!("{}", describe_hang(hang, now)),
            (Some((since, _)), None) => {
                let time = duration(now.duration_since(*since).as_secs_f64());
                tracing::info!("the archive's hang has ended after {time}");
            }
            _ => {}
        }
        state.hang = hang;
    }

    /// The node's requests to the archive, and the seconds in which it has counted them.
    pub(super) fn traffic(&self) -> Option<(Traffic, u64)> {
        self.state()
            .traffic
            .as_ref()
            .map(|(counter, since)| (counter.get(), since.elapsed().as_secs()))
    }

    /// Whether there is anything to show.
    pub(super) fn is_active(&self) -> bool {
        self.state().location.is_some()
    }

    pub(super) fn set_location(&self, url: &str, is_on: bool) {
        let before = self.state().location.replace((url.to_owned(), is_on));
        if !is_on && before.is_some_and(|(_, was_on)| was_on) {
            tracing::warn!("archiving to {url} is stopped");
        }
    }

    /// Logs a problem when it begins, changes or ends.
    pub(super) fn set_problem(&self, source: &'static str, problem: Option<String>) {
        let problems = &mut self.state().problems;
        match problem {
            Some(problem) if problems.get(source) != Some(&problem) => {
                tracing::warn!("archive: {problem}");
                problems.insert(source, problem);
            }
            None if problems.remove(source).is_some() => {
                tracing::info!("archive: the {source} problem is resolved")
            }
            _ => {}
        }
    }

    pub(super) fn set_backup_problems(&self, problems: Vec<String>) {
        self.state().backup_problems = problems;
    }

    pub(super) fn set_has_plans(&self, has_plans: bool) {
        self.state().has_plans = has_plans;
    }

    pub(super) fn set_pump(&self, stats: PumpStats) {
        let State { pump, totals, .. } = &mut *self.state();
        for table in &stats.tables {
            let known = pump.tables.binary_search_by_key(&table.id, |it| it.id);
            let before = known.map_or([0; 3], |at| counters(&pump.tables[at]));
            for ((total, now), before) in totals.iter_mut().zip(counters(table)).zip(before) {
                // A table's counters restart when the node has not led it for a moment.
                *total += now.checked_sub(before).unwrap_or(now);
            }
        }
        *pump = stats;
    }

    /// None if another node does it.
    pub(super) fn set_maintenance(&self, maintenance: Option<&Maintenance>) {
        let read = maintenance.map(|it| (it.statuses(), it.overdue_micros(), it.last_error()));
        let state = &mut *self.state();
        (state.tables, state.overdue_micros, state.maintenance_error) = read.unwrap_or_default();
        state.pins = maintenance.map(Maintenance::pins).unwrap_or_default();
        state.unexplained_backups = maintenance.map_or(0, |it| it.unexplained_backups().len());
    }

    /// What an operator has to fix; of the tables' errors only the first.
    pub(super) fn problems(&self) -> Vec<String> {
        let state = self.state();
        let of_table = |table: &TableStats| {
            Some(format!("table {}: {}", table.name, table.last_error.as_ref()?))
        };
        let pump = state.pump.tables.iter().find_map(of_table).or(state.pump.last_error.clone());
        let maintenance =
            state.maintenance_error.as_ref().map(|error| format!("verification: {error}"));
        let hang = state.hang.as_ref().map(|it| describe_hang(it, Instant::now()));
        state
            .problems
            .values()
            .cloned()
            .chain([hang, pump, maintenance].into_iter().flatten())
            .collect()
    }
}

impl State {
    fn backup_problems(&self) -> Vec<String> {
        let is_stopped = self.has_plans && self.location.as_ref().is_some_and(|(_, is_on)| !is_on);
        let stopped =
            is_stopped.then(|| "no backup plan runs, because archiving is stopped".to_owned());
        self.backup_problems.iter().cloned().chain(stopped).collect()
    }

    fn lag_seconds(&self) -> u64 {
        self.pump.tables.iter().map(|table| table.lag_micros / 1_000_000).max().unwrap_or(0)
    }

    fn led(&self, value: fn(&TableStats) -> u64) -> u64 {
        self.pump.tables.iter().map(value).sum()
    }

    fn stored(&self, value: impl Fn(&TableStatus) -> usize) -> u64 {
        self.tables.iter().map(value).sum::<usize>() as u64
    }
}

impl RoleSource for Report {
    fn role(&self) -> &'static str {
        "archive"
    }

    fn health(&self) -> Health {
        let (problems, is_on) =
            (self.problems(), self.state().location.as_ref().is_some_and(|(_, is_on)| *is_on));
        let state = match (problems.is_empty(), is_on) {
            (false, _) => "failing",
            (true, true) => "archiving",
            (true, false) => "stopped",
        };
        let reason = (!problems.is_empty()).then(|| problems.join("; "));
        Health { ready: problems.is_empty(), state: state.to_owned(), reason, at_risk: None }
    }

    fn status(&self) -> serde_json::Value {
        let (health, state) = (self.health(), self.state());
        json!({
            "role": self.role(),
            "health": health,
            "url": state.location.as_ref().map(|(url, _)| url),
            "lag_seconds": state.lag_seconds(),
            "backup_problems": state.backup_problems(),
            "backlog_bytes": state.led(|table| table.backlog_bytes),
        })
    }

    fn metrics(&self) -> Vec<Family> {
        let (problems, state, now) = (self.problems().len() as u64, self.state(), unix_seconds());
        let age_seconds = |micros: u64| now.saturating_sub(micros / 1_000_000);
        let budget_used =
            state.pump.tables.iter().map(|table| table.budget_used).fold(0.0, f64::max);
        let recent_gaps = |table: &TableStatus| {
            let unwanted = table.gaps.iter().filter(|gap| gap.cause != GapCause::TurnedOff);
            // A table that is no longer archived has an open gap for ever.
            let is_open = table.deleted_micros.is_none() && !table.archive_disabled;
            unwanted
                .filter(|gap| {
                    gap.until_micros.map_or(is_open, |it| age_seconds(it) < RECENT_GAP_SECONDS)
                })
                .count()
        };
        let window_lag = state.tables.iter().filter_map(|table| table.lag_micros).max();
        let verified = state
            .tables
            .iter()
            .filter_map(|table| Some(table.verification.as_ref()?.finished_micros))
            .min();
        let gauges = [
            ("problems", "Problems that keep this node from archiving as configured", problems),
            (
                "hung_seconds",
                "For how long a request to the archive has made no progress, if that is over 20 s",
                state.hang.as_ref().map_or(0, |(since, _)| since.elapsed().as_secs()),
            ),
            (
                "lag_seconds",
                "The longest time for which a partition led here is not archived",
                state.lag_seconds(),
            ),
            (
                "backlog_bytes",
                "Feed records that the partitions led here store",
                state.led(|it| it.backlog_bytes),
            ),
            (
                "backlog_budget_percent",
                "The fullest backlog; a gap begins at 100",
                (budget_used * 100.0) as u64,
            ),
            (
                "copying_partitions",
                "Partitions led here whose base is incomplete",
                state.led(|it| it.copying_partitions),
            ),
            (
                "window_lag_seconds",
                "The greatest age of a table's last restorable time",
                window_lag.unwrap_or(0) / 1_000_000,
            ),
            (
                "recent_gaps",
                "Gaps that are open or ended within an hour",
                state.stored(recent_gaps),
            ),
            (
                "mismatches",
                "Partitions that differ from their reference replicas",
                state.stored(|it| it.mismatches.len()),
            ),
            (
                "corrupt_objects",
                "Missing, corrupt and conflicting objects",
                state.stored(|it| it.problems.len()),
            ),
            (
                "stored_bytes",
                "Segments and snapshots in the archive",
                state.stored(|it| (it.log_bytes + it.snapshot_bytes) as usize),
            ),
            (
                "verification_age_seconds",
                "The greatest age of a table's last verification",
                verified.map_or(0, age_seconds),
            ),
            (
                "verification_overdue_seconds",
                "The longest time for which a table's verification or snapshot has been due",
                state.overdue_micros / 1_000_000,
            ),
            (
                "pins",
                "Pins of backups and jobs, which keep objects from expiring",
                state.pins.len() as u64,
            ),
            (
                "pin_age_seconds",
                "The age of the oldest pin",
                state.pins.iter().filter_map(|it| it.created_micros).min().map_or(0, age_seconds),
            ),
            (
                "unexplained_backups",
                "Backups that have chunks or a pin, but neither a manifest nor a record of their deletion",
                state.unexplained_backups as u64,
            ),
            (
                "backup_problems",
                "Backup plans whose run is missed, partial or failing, and backups that have failed",
                state.backup_problems().len() as u64,
            ),
            (
                "unread_objects",
                "Logs, snapshots and backups that the last verifications could not read",
                state
                    .tables
                    .iter()
                    .flat_map(|it| &it.verification)
                    .map(|it| it.unread.len() as u64)
                    .sum(),
            ),
        ];
        let [gaps, segments, bytes] = state.totals;
        let counters = [
            ("gaps", "Feeds led here that stopped unasked", gaps),
            ("uploaded_segments", "Segments that this node uploaded", segments),
            ("uploaded_bytes", "Their stored bytes", bytes),
        ];
        let family = |is_counter| {
            move |(name, help, value)| Family {
                name,
                help,
                is_counter,
                values: vec![Labelled { labels: Vec::new(), value }],
            }
        };
        gauges
            .into_iter()
            .map(family(false))
            .chain(counters.into_iter().map(family(true)))
            .collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_request_that_is_overdue_at_two_looks_is_a_problem_until_it_ends() {
        let (report, start) = (Report::default(), Instant::now());
        let look = |seconds| {
            report.look_for_hang(start + Duration::from_secs(seconds));
            report.health().reason
        };
        report.traffic_counter().waits().watch_blocking("the upload of x", || {
            assert_eq!([10, 100].map(look), [None, None]);
            assert!(look(101).unwrap().starts_with("the archive hangs: the upload of x has"));
        });
        assert_eq!(look(102), None);
    }

    #[test]
    fn counters_only_rise_and_count_no_gap_that_an_operator_asked_for() {
        let report = Report::default();
        for (budget, bytes) in [(0, 100), (1, 150), (0, 20)] {
            let gaps = [(GapCause::Budget, budget), (GapCause::TurnedOff, 5)].into();
            let table = TableStats { gaps, uploaded_bytes: bytes, ..TableStats::default() };
            report.set_pump(PumpStats { tables: vec![table], ..PumpStats::default() });
        }
        report.set_pump(PumpStats::default());
        assert_eq!(report.state().totals, [1, 0, 170]);
    }
}
