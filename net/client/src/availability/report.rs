//! [`Report`]: what one process saw in one five-minute bucket. [`Journal`]: the reports that it has yet to store.

use std::collections::{BTreeSet, VecDeque};

use serde::{Deserialize, Serialize};

use super::{OTHER_TABLES, RequestCounts};
use crate::deadline::random;

/// The length of a bucket.
pub const BUCKET_SECONDS: u64 = 300;
/// With these two limits, a report fits an item even if all names are as long as they can be.
const ROWS_MAX: usize = 400;
const ALARMS_MAX: usize = 32;
/// A journal keeps two days of an outage.
const CLOSED_MAX: usize = 2 * 86_400 / BUCKET_SECONDS as usize;

/// The start of the bucket that contains this time.
#[must_use]
pub fn bucket_of(unix_seconds: u64) -> u64 {
    unix_seconds - unix_seconds % BUCKET_SECONDS
}

/// Who counted.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[expect(missing_docs, reason = "the names say it")]
pub enum View {
    Canaries,
    Applications,
    Routers,
    Shards,
}

impl View {
    /// Its name in reports.
    #[must_use]
    pub fn name(self) -> &'static str {
        ["canaries", "applications", "routers", "shards"][self as usize]
    }

    /// Whether it is a view of clients rather than servers.
    #[must_use]
    pub fn is_client(self) -> bool {
        matches!(self, View::Canaries | View::Applications)
    }
}

/// The requests that a row counts.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Scope {
    /// Who counted them.
    pub view: View,
    /// Their table.
    pub table: String,
    /// Where they went, such as `router 10.0.0.1:4500`. Applications name none, or [`ANY_REGION`](super::ANY_REGION).
    pub endpoint: Option<String>,
}

/// One scope's requests in a bucket.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Row {
    /// Which requests.
    pub scope: Scope,
    /// How they ended.
    pub counts: RequestCounts,
    /// The times of the first and the last failure, in seconds since 1970.
    pub failed_between: Option<(u64, u64)>,
}

/// Failures that have lasted above a threshold.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Alarm {
    /// The table whose requests fail.
    pub table: Option<String>,
    /// The endpoint whose requests fail. Without table and endpoint, the alarm is about the service.
    pub endpoint: Option<String>,
    /// Who sees the failures.
    pub view: View,
    /// The zone of the canary that sees them.
    pub zone: Option<u16>,
    /// What fails, for people.
    pub message: String,
    /// When the failures began, in seconds since 1970.
    pub since: u64,
    /// The time of the latest failure.
    pub until: u64,
    /// Whether it has not been cleared yet.
    pub is_firing: bool,
}

impl Alarm {
    /// Whether both are about the same requests.
    #[must_use]
    pub fn has_subject_of(&self, other: &Alarm) -> bool {
        (&self.table, &self.endpoint, self.view, self.zone)
            == (&other.table, &other.endpoint, other.view, other.zone)
    }
}

/// An item of the history. Its process rewrites it until the bucket ends.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Report {
    /// The start of its bucket, in seconds since 1970.
    pub start: u64,
    /// Random, so that no two processes write the same item.
    pub id: u64,
    /// Grows with each change, so that a late write cannot replace a newer one.
    pub revision: u64,
    /// The time of the last change.
    pub updated: u64,
    /// The zone of its process.
    pub zone: Option<u16>,
    /// Sorted by scope.
    pub rows: Vec<Row>,
    /// The alarms that a canary had in this bucket.
    pub alarms: Vec<Alarm>,
    /// The nodes that were down when a canary's request failed.
    pub nodes_down: BTreeSet<String>,
}

/// One process's reports that the history does not have yet. Times are in seconds since 1970.
#[derive(Debug)]
pub struct Journal {
    zone: Option<u16>,
    /// The current bucket's report, and its revision in the history.
    open: Option<(Report, u64)>,
    /// Oldest first. They never change.
    closed: VecDeque<Report>,
}

impl Journal {
    /// A journal that begins with the `unsent` reports of an earlier process, newest first.
    #[must_use]
    pub fn new(zone: Option<u16>, unsent: Vec<Report>) -> Journal {
        Journal { zone, open: None, closed: unsent.into_iter().take(CLOSED_MAX).rev().collect() }
    }

    /// Adds requests that have just ended.
    pub fn add(&mut self, now: u64, mut scope: Scope, counts: RequestCounts) {
        let rows = &mut self.change(now).rows;
        let find = |rows: &[Row], scope: &Scope| rows.binary_search_by(|row| row.scope.cmp(scope));
        if rows.len() >= ROWS_MAX && find(rows, &scope).is_err() {
            (scope.table, scope.endpoint) = (OTHER_TABLES.to_owned(), None);
        }
        let at = find(rows, &scope).unwrap_or_else(|at| {
            rows.insert(at, Row { scope, counts: RequestCounts::default(), failed_between: None });
            at
        });
        let row = &mut rows[at];
        row.counts += counts;
        if counts.both().failed() > 0 {
            row.failed_between = Some((row.failed_between.map_or(now, |(first, _)| first), now));
        }
    }

    /// Notes the nodes that are down at a failure.
    pub fn note_nodes_down(&mut self, now: u64, nodes: impl Iterator<Item = String>) {
        self.change(now).nodes_down.extend(nodes);
    }

    /// Replaces the alarms that are firing. The others stay in the report as cleared.
    pub fn set_alarms(&mut self, now: u64, firing: &[Alarm]) {
        let alarms = &mut self.change(now).alarms;
        alarms
            .retain(|old| !firing.iter().any(|it| it.has_subject_of(old) && it.since == old.since));
        alarms.iter_mut().for_each(|old| old.is_firing = false);
        alarms.splice(0..0, firing.iter().cloned());
        alarms.truncate(ALARMS_MAX);
    }

    /// The report of the bucket that contains `now`, at a new revision.
    fn change(&mut self, now: u64) -> &mut Report {
        let start = bucket_of(now);
        if let Some((mut report, _)) = self.open.take_if(|(report, _)| report.start != start) {
            // The next report has the alarms that still fire.
            report.alarms.iter_mut().for_each(|alarm| alarm.is_firing = false);
            report.revision += 1;
            self.closed.push_back(report);
            self.closed.drain(..self.closed.len().saturating_sub(CLOSED_MAX));
        }
        let (report, _) = self.open.get_or_insert_with(|| {
            let (rows, alarms, nodes_down) = Default::default();
            let (id, zone) = (random(), self.zone);
            (Report { start, id, revision: 0, updated: now, zone, rows, alarms, nodes_down }, 0)
        });
        (report.revision, report.updated) = (report.revision + 1, now);
        report
    }

    /// The reports to store, newest first.
    #[must_use]
    pub fn unsent(&self) -> Vec<Report> {
        let open = self.open.iter().filter(|(report, stored)| report.revision > *stored);
        open.map(|(report, _)| report).chain(self.closed.iter().rev()).cloned().collect()
    }

    /// The history has this revision of the report.
    pub fn stored(&mut self, report: &Report) {
        self.closed.retain(|closed| (closed.id, closed.revision) != (report.id, report.revision));
        if let Some((_, stored)) = self.open.as_mut().filter(|(open, _)| open.id == report.id) {
            *stored = report.revision;
        }
    }
}

#[cfg(test)]
mod tests {
    use forebay_core::limits::ITEM_BYTES_MAX;

    use super::super::{Operation, Outcome};
    use super::*;
    use crate::{from_item, to_item};

    fn add(journal: &mut Journal, now: u64, table: &str, outcome: Outcome) {
        let scope = Scope { view: View::Applications, table: table.to_owned(), endpoint: None };
        journal.add(now, scope, RequestCounts::one(Operation::Write, outcome));
    }

    #[test]
    fn a_report_is_unsent_until_its_last_revision_is_stored() {
        let mut journal = Journal::new(None, Vec::new());
        add(&mut journal, 290, "shop", Outcome::Timeout);
        let in_flight = journal.unsent().remove(0);
        add(&mut journal, 299, "shop", Outcome::Timeout);
        add(&mut journal, 300, "shop", Outcome::Succeeded);
        journal.stored(&in_flight);
        let unsent = journal.unsent();
        assert_eq!(unsent.iter().map(|report| report.start).collect::<Vec<_>>(), [300, 0]);
        assert_eq!(unsent[1].rows[0].failed_between, Some((290, 299)));
        assert_eq!(Journal::new(None, unsent.clone()).unsent(), unsent);
        unsent.iter().for_each(|report| journal.stored(report));
        assert_eq!(journal.unsent(), []);
    }

    #[test]
    fn a_long_outage_keeps_the_newest_reports() {
        let mut journal = Journal::new(None, Vec::new());
        (0..1000).for_each(|at| add(&mut journal, at * BUCKET_SECONDS, "shop", Outcome::Timeout));
        let unsent = journal.unsent();
        assert_eq!((unsent.len(), unsent[0].start), (CLOSED_MAX + 1, 999 * BUCKET_SECONDS));
    }

    #[test]
    fn a_report_of_any_number_of_tables_loses_no_request_and_fits_an_item() {
        let mut journal = Journal::new(Some(1), Vec::new());
        (0..2000).for_each(|at| add(&mut journal, 7, &format!("{at:0255}"), Outcome::Timeout));
        let report = journal.unsent().remove(0);
        assert_eq!(report.rows.iter().map(|row| row.counts.writes.failed()).sum::<u64>(), 2000);
        let item = to_item(&report).unwrap();
        assert!(item.to_bytes().unwrap().len() < ITEM_BYTES_MAX * 2 / 3);
        assert_eq!(from_item::<Report>(item).unwrap(), report);
    }
}
