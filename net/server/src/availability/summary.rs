//! Sums the reports of a period. The result is the JSON of `forebay availability`.

use std::collections::BTreeMap;

use forebay_net::client::availability::{
    ANY_REGION, Alarm, BUCKET_SECONDS, Counts, Outcome, Report, RequestCounts, View, bucket_of,
    is_internal_table,
};
use serde::Serialize;

use super::add_firing;
use super::incidents::{Incident, Incidents};

/// The default goal, in percent.
pub const GOAL_PERCENT: f64 = 99.99;
/// The least goal of a client that may use any region of a global table.
pub(crate) const GLOBAL_GOAL_PERCENT: f64 = 99.999;

/// The availability of a period.
#[derive(Debug, Serialize)]
pub struct Availability {
    pub since: u64,
    pub until: u64,
    pub goal_percent: f64,
    /// The alarms that are firing.
    pub alarms: Vec<Alarm>,
    pub service: Vec<Line>,
    pub tables: Vec<Line>,
    pub zones: Vec<Line>,
    pub endpoints: Vec<Line>,
    /// Of clients that may use any region. Their requests are in no other section, and their budget is of their own goal.
    pub global_tables: Vec<Line>,
    pub global_goal_percent: f64,
    /// Every bucket, also those without data.
    pub buckets: Vec<Bucket>,
    pub incidents: Vec<Incident>,
}

/// One view of the service, or of a table, a zone or an endpoint.
#[derive(Debug, Serialize)]
pub struct Line {
    pub(crate) name: String,
    pub(crate) view: View,
    #[serde(flatten)]
    pub(crate) shares: Shares,
    /// The share of requests whose first try succeeded. Servers do not know it.
    pub(crate) first_try: Option<f64>,
    /// 1 without failures, 0 at the goal, and negative beyond it.
    pub(crate) budget_left: Option<f64>,
}

/// Counts with their availability, which is None without requests.
#[derive(Clone, Copy, Debug, Serialize)]
pub struct Shares {
    pub(crate) read_availability: Option<f64>,
    pub(crate) write_availability: Option<f64>,
    #[serde(flatten)]
    pub counts: RequestCounts,
}

/// Five minutes.
#[derive(Debug, Serialize)]
pub struct Bucket {
    pub(crate) start: u64,
    /// Canaries and applications.
    pub clients: Shares,
    /// Shards. Routers would count the same requests again.
    pub(crate) shards: Shares,
}

impl From<RequestCounts> for Shares {
    fn from(counts: RequestCounts) -> Shares {
        let (reads, writes) = (counts.reads.availability(), counts.writes.availability());
        Shares { read_availability: reads, write_availability: writes, counts }
    }
}

impl Availability {
    /// Whether these requests miss the goal; None if there are none.
    pub fn misses_goal(&self, counts: &Counts) -> Option<bool> {
        budget_left(counts, self.goal_percent).map(|left| left < 0.0)
    }
}

fn budget_left(counts: &Counts, goal_percent: f64) -> Option<f64> {
    let budget = counts.eligible() as f64 * (100.0 - goal_percent) / 100.0;
    (budget > 0.0).then(|| 1.0 - counts.failed() as f64 / budget)
}

type Section = BTreeMap<(String, View), RequestCounts>;

/// Takes reports one by one, so that a month of them need not fit in memory.
#[derive(Debug, Default)]
pub struct Summary {
    since: u64,
    now: u64,
    /// Only this table's requests.
    table: Option<String>,
    alarms: Vec<Alarm>,
    /// Service, tables, zones and endpoints.
    sections: [Section; 4],
    global_tables: Section,
    /// Clients and shards, by the bucket's start.
    buckets: BTreeMap<u64, [RequestCounts; 2]>,
    incidents: Incidents,
}

impl Summary {
    /// For the buckets that cover the last `seconds`.
    pub fn new(now: u64, seconds: u64, table: Option<String>) -> Summary {
        let since = bucket_of(now.saturating_sub(seconds));
        let starts = (since..=now).step_by(BUCKET_SECONDS as usize);
        let buckets = starts.map(|start| (start, Default::default())).collect();
        Summary { since, now, table, buckets, ..Summary::default() }
    }

    /// The start of the first bucket.
    pub fn since(&self) -> u64 {
        self.since
    }

    pub fn add(&mut self, report: &Report) {
        add_firing(&mut self.alarms, report, self.now);
        let Some([clients, shards]) = self.buckets.get_mut(&report.start) else { return };
        let is_wanted =
            |table: Option<&String>| self.table.is_none() || table == self.table.as_ref();
        for row in report.rows.iter().filter(|row| is_wanted(Some(&row.scope.table))) {
            if row.scope.endpoint.as_deref() == Some(ANY_REGION) {
                *self
                    .global_tables
                    .entry((row.scope.table.clone(), row.scope.view))
                    .or_default() += row.counts;
                continue;
            }
            let names = [
                Some("service".to_owned()),
                Some(row.scope.table.clone()).filter(|table| !is_internal_table(table)),
                report.zone.map(|zone| zone.to_string()),
                row.scope.endpoint.clone(),
            ];
            for (section, name) in self.sections.iter_mut().zip(names) {
                if let Some(name) = name {
                    *section.entry((name, row.scope.view)).or_default() += row.counts;
                }
            }
            match row.scope.view {
                View::Canaries | View::Applications => *clients += row.counts,
                View::Shards => *shards += row.counts,
                View::Routers => {}
            }
            self.incidents.add_row(report, row);
        }
        for alarm in report.alarms.iter().filter(|alarm| is_wanted(alarm.table.as_ref())) {
            self.incidents.add_alarm(alarm);
        }
    }

    pub fn finish(self, goal_percent: f64) -> Availability {
        let line = |((name, view), counts): ((String, View), RequestCounts), goal_percent| {
            let both = counts.both();
            let first_try = both.availability().filter(|_| view.is_client());
            let first_try =
                first_try.map(|_| both[Outcome::Succeeded] as f64 / both.eligible() as f64);
            let budget_left = budget_left(&both, goal_percent);
            Line { name, view, shares: counts.into(), first_try, budget_left }
        };
        let [service, tables, zones, endpoints] = self
            .sections
            .map(|section| section.into_iter().map(|it| line(it, goal_percent)).collect());
        let global_goal_percent = goal_percent.max(GLOBAL_GOAL_PERCENT);
        let global_tables =
            self.global_tables.into_iter().map(|it| line(it, global_goal_percent)).collect();
        let bucket = |(start, [clients, shards]): (u64, [RequestCounts; 2])| Bucket {
            start,
            clients: clients.into(),
            shards: shards.into(),
        };
        Availability {
            since: self.since,
            until: self.now,
            goal_percent,
            alarms: self.alarms,
            service,
            tables,
            zones,
            endpoints,
            global_tables,
            global_goal_percent,
            buckets: self.buckets.into_iter().map(bucket).collect(),
            incidents: self.incidents.finish(),
        }
    }
}

impl Line {
    /// The titles of [`Line::cells`], after that of the name.
    pub const COLUMNS: [&str; 7] =
        ["seen by", "reads", "writes", "first try", "requests", "failed", "budget left"];

    /// The line of a table, for people.
    pub fn cells(&self) -> Vec<String> {
        let share = |share: Option<f64>| share.map_or("-".to_owned(), |_| super::percent(share));
        let both = self.shares.counts.both();
        vec![
            self.name.clone(),
            self.view.name().to_owned(),
            share(self.shares.read_availability),
            share(self.shares.write_availability),
            share(self.first_try),
            both.eligible().to_string(),
            both.failed().to_string(),
            match self.budget_left {
                None => "-".to_owned(),
                Some(..0.0) => "none".to_owned(),
                Some(left) => format!("{:.0} %", (left * 100.0).floor()),
            },
        ]
    }
}

#[cfg(test)]
mod tests {
    use forebay_net::client::availability::{CANARY_TABLE, Journal, Scope};

    use super::super::percent;
    use super::*;

    fn writes(journal: &mut Journal, now: u64, view: View, outcome: Outcome, count: u64) {
        let (table, endpoint) = match view {
            View::Canaries => (CANARY_TABLE, Some("node a".to_owned())),
            _ => ("shop", None),
        };
        let mut counts = RequestCounts::default();
        counts.writes[outcome] = count;
        journal.add(now, Scope { view, table: table.to_owned(), endpoint }, counts);
    }

    fn summarize(journal: &Journal, now: u64, table: Option<&str>) -> Availability {
        let mut summary = Summary::new(now, now, table.map(str::to_owned));
        journal.unsent().iter().for_each(|report| summary.add(report));
        summary.finish(GOAL_PERCENT)
    }

    #[test]
    fn the_budget_counts_failures_and_a_bucket_without_data_is_unknown() {
        let mut journal = Journal::new(Some(1), Vec::new());
        writes(&mut journal, 10, View::Applications, Outcome::Succeeded, 39_999);
        writes(&mut journal, 10, View::Applications, Outcome::Throttled, 500);
        writes(&mut journal, 10, View::Canaries, Outcome::Retried, 7);
        writes(&mut journal, 700, View::Applications, Outcome::Overloaded, 1);
        let all = summarize(&journal, 899, None);
        let buckets = all.buckets.iter().map(|bucket| bucket.clients.write_availability);
        assert_eq!(buckets.collect::<Vec<_>>(), [Some(1.0), None, Some(0.0)]);
        assert_eq!(all.service[0].cells()[1..5], ["canaries", "-", "100 %", "0.000 %"]);
        assert!((all.tables[0].budget_left.unwrap() - 0.75).abs() < 1e-6);
        assert_eq!(
            all.tables[0].cells()[..7],
            ["shop", "applications", "-", "99.997 %", "99.997 %", "40000", "1"]
        );
        let shop = summarize(&journal, 899, Some("shop"));
        assert_eq!((shop.service.len(), shop.endpoints.len()), (1, 0));
        assert_eq!(percent(Some(1.0 - 1e-15)), "99.999 %");
    }

    #[test]
    fn a_client_of_any_region_has_a_tenth_of_the_budget() {
        let (mut journal, mut counts) = (Journal::new(None, Vec::new()), RequestCounts::default());
        (counts.writes[Outcome::Retried], counts.writes[Outcome::Timeout]) = (399_999, 1);
        let endpoint = Some(ANY_REGION.to_owned());
        journal.add(
            10,
            Scope { view: View::Applications, table: "shop".to_owned(), endpoint },
            counts,
        );
        let all = summarize(&journal, 20, None);
        assert!((all.global_tables[0].budget_left.unwrap() - 0.75).abs() < 1e-6);
        assert!(all.service.is_empty() && all.endpoints.is_empty());
    }

    #[test]
    fn failures_across_a_buckets_end_are_one_incident_and_later_ones_another() {
        let mut journal = Journal::new(Some(1), Vec::new());
        writes(&mut journal, 280, View::Canaries, Outcome::NoLeader, 3);
        journal.note_nodes_down(280, ["node b".to_owned()].into_iter());
        writes(&mut journal, 320, View::Canaries, Outcome::NoLeader, 4);
        writes(&mut journal, 700, View::Applications, Outcome::Timeout, 9);
        writes(&mut journal, 701, View::Shards, Outcome::DiskFull, 2);
        let [first, second] = &summarize(&journal, 899, None).incidents[..] else { panic!("two") };
        assert_eq!((first.since, first.until, first.failed[&View::Canaries]), (280, 320, 7));
        let expected = "partitions have no leader, at node a, seen from zone 1; down: node b";
        assert_eq!(first.likely_cause, expected);
        assert_eq!(second.likely_cause, "a disk is full, seen from zone 1");
    }

    #[test]
    fn an_alarm_fires_until_it_is_cleared_or_its_canary_is_silent_and_stays_as_an_incident() {
        let (endpoint, message) = (Some("router a".to_owned()), "it fails".to_owned());
        let (view, zone) = (View::Canaries, Some(1));
        let alarm = Alarm {
            table: None,
            endpoint,
            view,
            zone,
            message,
            since: 250,
            until: 290,
            is_firing: true,
        };
        let mut journal = Journal::new(zone, Vec::new());
        [295, 305]
            .into_iter()
            .for_each(|now| journal.set_alarms(now, std::slice::from_ref(&alarm)));
        assert_eq!(summarize(&journal, 310, None).alarms, [alarm]);
        assert_eq!(summarize(&journal, 400, None).alarms, []);
        journal.set_alarms(315, &[]);
        let after = summarize(&journal, 320, None);
        assert_eq!((after.alarms.len(), after.incidents.len()), (0, 1));
        assert_eq!(after.incidents[0].likely_cause, "it fails");
    }
}
