//! Counts an application's operations, and stores the counts from a background task.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use tokio::sync::OnceCell;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};

use super::{
    ANY_REGION, History, Journal, Operation, Outcome, RequestCounts, Scope, TableCounts, View,
    is_internal_table, traced, unix_seconds,
};
use crate::{BatchResult, Client, ClientError, Regions, Table};
use forebay_wire::lock;

/// The precision of the times in reports.
const COLLECT_INTERVAL: Duration = Duration::from_secs(1);
const STORE_INTERVAL: Duration = Duration::from_secs(10);
/// An operation that its caller drops after this time has timed out. An earlier drop is not counted.
const ABANDONED_AFTER: Duration = Duration::from_secs(1);

/// Reports the outcomes of a client's operations to its cluster, for `forebay availability` and the alarms. It stops
/// when it is dropped.
///
/// ```no_run
/// # async fn example(client: forebay_client::Client) -> Result<(), forebay_client::ClientError> {
/// let reporter = client.report_availability(Some(1));
/// // Use the client and its tables as usual. Before the process exits:
/// reporter.flush().await?;
/// # Ok(())
/// # }
/// ```
///
/// An operation only increments a counter. A background task stores the counts every ten seconds, and keeps them in
/// memory for up to two days while the cluster is unavailable.
#[derive(Debug)]
#[must_use = "reporting stops when the reporter is dropped"]
pub struct Reporter {
    shared: Arc<Shared>,
    _tasks: JoinSet<()>,
}

#[derive(Debug)]
enum Source {
    Cluster(Client),
    Regions(Regions),
}

#[derive(Debug)]
struct Shared {
    source: Source,
    /// For each of the source's clusters.
    sinks: Vec<(Mutex<Journal>, OnceCell<History>)>,
}

impl Client {
    /// Starts to report the operations of this client, its clones and their tables. `zone` is the availability zone in
    /// which the application runs.
    ///
    /// # Panics
    /// Outside a tokio runtime.
    pub fn report_availability(&self, zone: Option<u16>) -> Reporter {
        self.inner.counts.get_or_init(Mutex::default);
        Reporter::start(Source::Cluster(self.clone()), 1, zone)
    }
}

impl Regions {
    /// Starts to report to every region. An operation counts as served if any region has served it.
    ///
    /// # Panics
    /// Outside a tokio runtime.
    pub fn report_availability(&self) -> Reporter {
        self.counts.get_or_init(Mutex::default);
        Reporter::start(Source::Regions(self.clone()), self.regions.len(), None)
    }
}

impl Reporter {
    fn start(source: Source, clusters: usize, zone: Option<u16>) -> Reporter {
        let sink = |_| (Mutex::new(Journal::new(zone, Vec::new())), OnceCell::new());
        let shared = Arc::new(Shared { source, sinks: (0..clusters).map(sink).collect() });
        let (mut tasks, collector, writer) = (JoinSet::new(), shared.clone(), shared.clone());
        tasks.spawn(async move {
            loop {
                sleep(COLLECT_INTERVAL).await;
                collector.collect();
            }
        });
        tasks.spawn(async move {
            loop {
                sleep(STORE_INTERVAL).await;
                // After an error the journal keeps the reports for the next time.
                let _ = writer.store().await;
            }
        });
        Reporter { shared, _tasks: tasks }
    }

    /// Stores all counts now.
    ///
    /// # Errors
    /// A cluster is unavailable. The reporter keeps the counts, and tries again.
    pub async fn flush(&self) -> Result<(), ClientError> {
        self.shared.collect();
        self.shared.store().await
    }
}

impl Shared {
    fn collect(&self) {
        let mut journals: Vec<_> = self.sinks.iter().map(|(journal, _)| lock(journal)).collect();
        let (counts, endpoint) = match &self.source {
            Source::Cluster(client) => (client.inner.counts.get(), None),
            Source::Regions(regions) => (regions.counts.get(), Some(ANY_REGION.to_owned())),
        };
        let counts = counts.map(|counts| std::mem::take(&mut *lock(counts)));
        for (table, counts) in counts.iter().flat_map(TableCounts::iter) {
            let (table, endpoint) = (table.to_owned(), endpoint.clone());
            let scope = Scope { view: View::Applications, table, endpoint };
            journals.iter_mut().for_each(|it| it.add(unix_seconds(), scope.clone(), counts));
        }
    }

    async fn store(&self) -> Result<(), ClientError> {
        let mut result = Ok(());
        for (at, (journal, history)) in self.sinks.iter().enumerate() {
            let stored = async {
                let client = match &self.source {
                    Source::Cluster(client) => client,
                    Source::Regions(regions) => regions.regions[at].client().await?,
                };
                history.get_or_init(|| async { History::new(client) }).await.store(journal).await
            };
            let stored = stored.await;
            result = result.and(stored);
        }
        result
    }
}

/// An operation that has begun and is not counted yet.
struct Pending<'a> {
    counts: &'a Mutex<TableCounts>,
    table: &'a str,
    operation: Operation,
    began: Instant,
    outcomes: Option<RequestCounts>,
}

impl Drop for Pending<'_> {
    fn drop(&mut self) {
        let abandoned = || {
            let is_late = self.began.elapsed() >= ABANDONED_AFTER;
            is_late.then(|| RequestCounts::one(self.operation, Outcome::Timeout))
        };
        if let Some(outcomes) = self.outcomes.or_else(abandoned) {
            lock(self.counts).add(self.table, outcomes);
        }
    }
}

impl Table {
    /// None unless the client reports.
    fn pending(&self, operation: Operation) -> Option<Pending<'_>> {
        let (counts, table) = (self.client().inner.counts.get()?, self.name());
        let began = Instant::now();
        (!is_internal_table(table)).then(|| Pending {
            counts,
            table,
            operation,
            began,
            outcomes: None,
        })
    }

    /// Runs an operation on one item or page, and counts it.
    pub(crate) fn counted<T>(
        &self,
        operation: Operation,
        run: impl Future<Output = Result<T, ClientError>>,
    ) -> impl Future<Output = Result<T, ClientError>> {
        self.counted_by(operation, run, ClientError::outcome)
    }

    /// Like [`Table::counted`], for any type of error.
    pub(crate) async fn counted_by<T, E>(
        &self,
        operation: Operation,
        run: impl Future<Output = Result<T, E>>,
        of_error: fn(&E) -> Outcome,
    ) -> Result<T, E> {
        let Some(mut pending) = self.pending(operation) else { return run.await };
        let (result, trace) = traced(run).await;
        let outcome = result.as_ref().map_or_else(of_error, |_| trace.success());
        pending.outcomes = Some(RequestCounts::one(operation, outcome));
        result
    }

    /// Runs a batch, and counts each of its keys or writes.
    pub(crate) async fn counted_each<T>(
        &self,
        operation: Operation,
        run: impl Future<Output = Result<Vec<BatchResult<T>>, ClientError>>,
    ) -> Result<Vec<BatchResult<T>>, ClientError> {
        let pending = self.pending(operation);
        let results = run.await;
        if let Some(mut pending) = pending {
            let outcomes = pending.outcomes.insert(RequestCounts::default());
            match &results {
                Err(error) => outcomes.count(operation, error.outcome()),
                Ok(results) => results.iter().for_each(|result| {
                    let error = result.as_ref().err().map(|error| error.outcome());
                    outcomes.count(operation, error.unwrap_or(Outcome::Succeeded));
                }),
            }
        }
        results
    }
}
