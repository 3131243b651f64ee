//! The table services' health, status and metrics, which their threads publish for the node's operator port.

use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard, PoisonError};

use forebay_core::global::PeerState;
use forebay_net::operator::status::Health;
use forebay_net::operator::{Family, Labelled, RoleSource};
use forebay_services::{
    CoordinatorStats, IndexStats, PeerStats, PumpStats, RecoveryStats, TableStats,
};
use serde_json::json;

/// By thread.
#[derive(Debug, Default)]
pub(super) struct Report(Mutex<BTreeMap<usize, State>>);

#[derive(Debug, Default)]
struct State {
    pump: PumpStats,
    /// Empty unless this node leads the system group.
    coordinator: CoordinatorStats,
    recovery: RecoveryStats,
    /// When the certificate for each paired region expires. Empty unless this node leads the system group.
    certificates: Vec<(String, u64)>,
    /// Why the thread waits for its restart.
    failure: Option<String>,
}

impl Report {
    fn threads(&self) -> MutexGuard<'_, BTreeMap<usize, State>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// The statistics of all threads together.
    fn state(&self) -> State {
        let (mut sum, mut tables, threads) = (State::default(), BTreeMap::new(), self.threads());
        for State { pump, recovery, .. } in threads.values() {
            sum.recovery.committed += recovery.committed;
            sum.recovery.aborted += recovery.aborted;
            sum.pump.clock_problems.extend(pump.clock_problems.clone());
            for table in &pump.tables {
                tables
                    .entry(&table.name)
                    .and_modify(|it| add(it, table))
                    .or_insert_with(|| table.clone());
            }
        }
        sum.certificates = threads.values().flat_map(|it| it.certificates.clone()).collect();
        sum.pump.tables = tables.into_values().collect();
        sum.coordinator = threads.get(&0).map(|it| it.coordinator.clone()).unwrap_or_default();
        sum
    }

    pub(super) fn set_stats(
        &self,
        worker: usize,
        pump: PumpStats,
        coordinator: CoordinatorStats,
        recovery: RecoveryStats,
    ) {
        let mut threads = self.threads();
        let state = threads.entry(worker).or_default();
        *state = State { pump, coordinator, recovery, failure: None, ..std::mem::take(state) };
    }

    pub(super) fn set_certificates(&self, certificates: Vec<(String, u64)>) {
        self.threads().entry(0).or_default().certificates = certificates;
    }

    pub(super) fn set_failure(&self, worker: usize, failure: Option<String>) {
        self.threads().entry(worker).or_default().failure = failure;
    }
}

fn add(sum: &mut TableStats, table: &TableStats) {
    let TableStats { name: _, lag_micros, backlog_bytes, delivered_changes, expired_items, peers } =
        table;
    sum.lag_micros = sum.lag_micros.max(*lag_micros);
    sum.backlog_bytes += backlog_bytes;
    sum.delivered_changes += delivered_changes;
    sum.expired_items += expired_items;
    for (region, PeerStats { lag_micros, backlog_bytes, copies }) in peers {
        let sum = sum.peers.entry(region.clone()).or_default();
        sum.lag_micros = sum.lag_micros.max(*lag_micros);
        sum.backlog_bytes += backlog_bytes;
        sum.copies += copies;
    }
}

/// 100 unless a backfill is under way.
fn backfill_percent(IndexStats { state, .. }: &IndexStats) -> u64 {
    if state.progress.backfilled < state.backfill { state.progress.percent.into() } else { 100 }
}

impl RoleSource for Report {
    fn role(&self) -> &'static str {
        "indexer"
    }

    fn health(&self) -> Health {
        let problem = |it: &State| it.failure.clone().or_else(|| it.pump.last_error.clone());
        let reason = self.threads().values().find_map(problem);
        let word = if reason.is_some() { "failing" } else { "running" };
        Health { ready: reason.is_none(), state: word.to_owned(), reason, at_risk: None }
    }

    fn status(&self) -> serde_json::Value {
        let (health, state) = (self.health(), self.state());
        let tables = || state.pump.tables.iter();
        let mut status = json!({
            "role": self.role(),
            "health": health,
            "lag_milliseconds": tables().map(|it| it.lag_micros / 1000).max().unwrap_or(0),
            "backlog_bytes": tables().map(|it| it.backlog_bytes).sum::<u64>(),
        });
        if !state.pump.clock_problems.is_empty() {
            status["clock_problems"] = state.pump.clock_problems.values().cloned().collect();
        }
        status
    }

    fn metrics(&self) -> Vec<Family> {
        let (problems, state) = (u64::from(!self.health().ready), self.state());
        let by_table = |value: fn(&TableStats) -> u64| {
            let labelled = |it: &TableStats| Labelled {
                labels: vec![("table", it.name.clone())],
                value: value(it),
            };
            state.pump.tables.iter().map(labelled).collect()
        };
        let by_index = |value: fn(&IndexStats) -> u64| {
            let labelled = |it: &IndexStats| Labelled {
                labels: vec![("table", it.table.clone()), ("index", it.name.clone())],
                value: value(it),
            };
            state.coordinator.indexes.iter().map(labelled).collect()
        };
        let of_peer = |table: &String, region: &String, value| Labelled {
            labels: vec![("table", table.clone()), ("region", region.clone())],
            value,
        };
        let by_link = |value: fn(&PeerStats) -> u64| {
            let links = state
                .pump
                .tables
                .iter()
                .flat_map(|table| table.peers.iter().map(move |peer| (table, peer)));
            links.map(|(table, (region, it))| of_peer(&table.name, region, value(it))).collect()
        };
        let by_peer = |value: fn(&PeerState) -> u64| {
            state
                .coordinator
                .peers
                .iter()
                .map(|(table, region, it)| of_peer(table, region, value(it)))
                .collect()
        };
        let certificates = state.certificates.iter().map(|(region, ends_at)| Labelled {
            labels: vec![("region", region.clone())],
            value: *ends_at,
        });
        let RecoveryStats { committed, aborted } = state.recovery;
        let recovered = [("committed", committed), ("aborted", aborted)]
            .map(|(outcome, value)| Labelled { labels: vec![("outcome", outcome.into())], value });
        let gauge = |name, help, values| Family { name, help, is_counter: false, values };
        let counter = |name, help, values| Family { name, help, is_counter: true, values };
        vec![
            gauge(
                "problems",
                "Whether work on indexes, streams, TTL or transactions is failing on this node",
                vec![Labelled { labels: Vec::new(), value: problems }],
            ),
            gauge(
                "region_certificate_ends_unix_seconds",
                "When the certificate that a paired region has issued for this one expires, in seconds since 1970",
                certificates.collect(),
            ),
            gauge(
                "lag_milliseconds",
                "How long the oldest change of a partition led here has waited for the indexes and the stream",
                by_table(|it| it.lag_micros / 1000),
            ),
            gauge("backlog_bytes", "The changes that wait", by_table(|it| it.backlog_bytes)),
            counter(
                "delivered_changes",
                "Changes that this node delivered to indexes and streams",
                by_table(|it| it.delivered_changes),
            ),
            counter("expired_items", "Items that TTL deleted", by_table(|it| it.expired_items)),
            gauge("backfill_percent", "How far an index is built", by_index(backfill_percent)),
            gauge(
                "differences",
                "Rows that an index's last verification found missing, wrong or left over",
                by_index(|it| it.state.progress.differences),
            ),
            gauge(
                "verified_unix_seconds",
                "The time up to which that verification covers the writes; 0 before the first",
                by_index(|it| it.state.progress.verified_micros / 1_000_000),
            ),
            gauge(
                "region_lag_milliseconds",
                "How long the oldest write of a partition led here has waited for another region",
                by_link(|it| it.lag_micros / 1000),
            ),
            gauge(
                "region_backlog_bytes",
                "The writes that wait for it",
                by_link(|it| it.backlog_bytes),
            ),
            gauge(
                "region_copies",
                "Partitions led here that have to be copied to it",
                by_link(|it| it.copies),
            ),
            gauge(
                "region_problems",
                "Whether another region is unreachable, or refuses its replica",
                by_peer(|it| it.refusal.is_some().into()),
            ),
            gauge(
                "region_differences",
                "Keys whose items differed in the last verification against another region",
                by_peer(|it| it.differences),
            ),
            gauge(
                "region_differing_settings",
                "Parts of the table's definition that differ in another region",
                by_peer(|it| it.differing_parts.len() as u64),
            ),
            gauge(
                "region_verified_unix_seconds",
                "When that verification ended",
                by_peer(|it| it.verified_micros / 1_000_000),
            ),
            counter(
                "recovered_transactions",
                "Abandoned transactions that this node committed or aborted, once for each partition",
                recovered.into(),
            ),
        ]
    }
}
