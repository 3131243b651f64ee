//! Stores a canary's reports, keeps them in a file while the cluster cannot, and reads those of the others.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::io::{self, ErrorKind, Write as _};
use std::path::Path;

use forebay_client::availability::{
    BUCKET_SECONDS, History, OTHER_TABLES, Report, RequestCounts, Scope, View, is_internal_table,
    lock, unix_seconds,
};
use forebay_client::{ClientError, ErrorCode, Item};
use forebay_core::table::validate_table_name;

use super::Shared;
use super::alarms::{Clue, FRESH_SECONDS, Subject, add_firing, first_fresh_bucket};

/// How often a report is stored that has gained only successful probes. It must stay fresh. All canaries store at
/// the same times, so that most reads find no change.
const QUIET_SECONDS: u64 = FRESH_SECONDS / 2;

/// Counts by report and row.
type Rows = HashMap<u64, Vec<(Scope, RequestCounts)>>;

#[derive(Debug, Default)]
pub(super) struct Reports {
    /// The last store failed, which the log has said.
    is_failing: bool,
    /// Likewise for the spool.
    cannot_spool: bool,
    /// When the last store succeeded.
    stored_at: Option<u64>,
    /// The newest reports, and their revisions from just before they were read.
    newest: (Vec<Report>, Vec<Item>),
    /// The tables' counts at the last read, and its time.
    known: Option<(u64, Rows)>,
}

impl Reports {
    /// Whether the reports should be stored now.
    pub(super) fn is_due(&self, shared: &Shared) -> bool {
        std::mem::take(&mut lock(&shared.state).has_news)
            || self.stored_at.is_none_or(|at| at / QUIET_SECONDS != unix_seconds() / QUIET_SECONDS)
    }

    /// Returns whether the history has every report that was unsent.
    pub(super) async fn store(&mut self, shared: &Shared) -> bool {
        self.stored_at = None;
        let Some(history) = lock(&shared.state).history.clone() else { return false };
        let stored = history.store(&shared.journal).await;
        match (&stored, std::mem::replace(&mut self.is_failing, stored.is_err())) {
            (Err(error), false) => tracing::warn!(
                "the canary cannot store its reports, and keeps them in {}: {error}",
                shared.config.spool.display()
            ),
            (Ok(()), true) => tracing::info!("the canary stores its reports again"),
            _ => {}
        }
        self.stored_at = stored.is_ok().then(unix_seconds);
        stored.is_ok()
    }

    /// Writes the unsent reports to the spool, or removes it once they are stored.
    pub(super) async fn spool(&mut self, shared: &Shared, is_stored: bool) {
        let unsent = if is_stored { Vec::new() } else { lock(&shared.journal).unsent() };
        let path = shared.config.spool.clone();
        let written = tokio::task::spawn_blocking(move || write_spool(&path, &unsent)).await;
        let written = written.unwrap_or_else(|panic| Err(panic.into()));
        if let (Err(error), false) = (&written, self.cannot_spool) {
            let path = shared.config.spool.display();
            tracing::warn!(
                "the canary cannot write {path}, so a restart loses its reports: {error}"
            );
        }
        self.cannot_spool = written.is_err();
    }

    /// Reads the newest reports again, if any has changed. After an error there are none.
    async fn refresh(&mut self, history: &History, start: u64) -> Result<(), ClientError> {
        let (mut reports, known) = std::mem::take(&mut self.newest);
        let revisions = match history.revisions(start).await {
            Err(error) if error.code() == Some(ErrorCode::UnknownTable) => Vec::new(),
            revisions => revisions?,
        };
        if revisions != known {
            reports.clear();
            history.read(start, |report| reports.push(report)).await?;
        }
        self.newest = (reports, revisions);
        Ok(())
    }

    /// Takes the alarms of all canaries from the newest reports, and counts what those have added for each table.
    pub(super) async fn read(&mut self, shared: &Shared) {
        let Some(history) = lock(&shared.state).history.clone() else { return };
        let (mut alarms, mut rows, now) = (Vec::new(), Rows::new(), unix_seconds());
        let mut probing_nodes = BTreeMap::<_, BTreeSet<_>>::new();
        let read = self.refresh(&history, first_fresh_bucket(now)).await;
        for report in &self.newest.0 {
            if let Some(node) = probing_node(report, now) {
                let probes = report.rows.iter().filter(|row| row.scope.view == View::Canaries);
                let endpoints = probes.filter_map(|row| row.scope.endpoint.clone());
                probing_nodes.entry(node).or_default().extend(endpoints);
            }
            add_firing(&mut alarms, report, now);
            let of_tables = report.rows.iter().filter(|row| is_users_table(&row.scope.table));
            rows.insert(report.id, of_tables.map(|row| (row.scope.clone(), row.counts)).collect());
        }
        let mut state = lock(&shared.state);
        (state.alarms_of_all, state.probing_nodes) = (alarms, probing_nodes);
        if read.is_err() || !shared.config.probes {
            return;
        }
        // Deleted tables must not keep new ones out of the metrics.
        let reported =
            BTreeSet::from_iter(rows.values().flatten().map(|(scope, _)| scope.table.as_str()));
        state.applications.make_space(|table| reported.contains(table));
        let known = self.known.take().filter(|(at, _)| now.abs_diff(*at) < BUCKET_SECONDS);
        for (scope, counts) in known.iter().flat_map(|(_, known)| added(known, &rows)) {
            if scope.view == View::Applications {
                state.applications.add(&scope.table, counts);
            }
            let subject = Subject::Table(scope.table.clone(), scope.view);
            state.alarms.record(unix_seconds(), subject, counts.both(), &Clue::default());
        }
        self.known = Some((now, rows));
    }
}

/// The node whose canary has written the report, if that canary probes and has not stopped.
fn probing_node(report: &Report, now: u64) -> Option<String> {
    let row = |view| report.rows.iter().find(|row| row.scope.view == view);
    row(View::Canaries).filter(|_| now.abs_diff(report.updated) <= FRESH_SECONDS)?;
    row(View::Shards)?.scope.endpoint.clone()
}

/// Any client can write a report, and these names become labels of metrics.
fn is_users_table(name: &str) -> bool {
    name == OTHER_TABLES || (validate_table_name(name).is_ok() && !is_internal_table(name))
}

fn added<'a>(before: &'a Rows, now: &'a Rows) -> impl Iterator<Item = (&'a Scope, RequestCounts)> {
    now.iter().flat_map(move |(id, rows)| {
        let before = before.get(id).map_or(&[][..], Vec::as_slice);
        rows.iter().map(move |(scope, counts)| {
            let known = before.binary_search_by(|(other, _)| other.cmp(scope));
            (scope, known.map_or(*counts, |at| counts.since(&before[at].1)))
        })
    })
}

/// The reports that an earlier process could not store.
pub(super) fn read_spool(path: &Path) -> Vec<Report> {
    match std::fs::read(path).and_then(|bytes| Ok(serde_json::from_slice(&bytes)?)) {
        Ok(reports) => reports,
        Err(error) => {
            if error.kind() != ErrorKind::NotFound {
                tracing::warn!("the canary drops the reports in {}: {error}", path.display());
            }
            Vec::new()
        }
    }
}

/// Replaces the file atomically. Without reports there is no file.
fn write_spool(path: &Path, reports: &[Report]) -> io::Result<()> {
    if reports.is_empty() {
        return if path.exists() { std::fs::remove_file(path) } else { Ok(()) };
    }
    let new = path.with_added_extension("new");
    let mut file = std::fs::File::create(&new)?;
    file.write_all(&serde_json::to_vec(reports)?)?;
    file.sync_all()?;
    std::fs::rename(new, path)
}
