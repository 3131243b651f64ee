//! Counts an application's operations, and stores the counts from a background task.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};

use super::{
    History, Journal, Operation, Outcome, RequestCounts, Scope, TableCounts, View,
    is_internal_table, traced, unix_seconds,
};
use crate::transport::lock;
use crate::{BatchResult, Client, ClientError, Table};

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
struct Shared {
    client: Client,
    journal: Mutex<Journal>,
    history: History,
}

impl Client {
    /// Starts to report the operations of this client, its clones and their tables. `zone` is the availability zone in
    /// which the application runs.
    ///
    /// # Panics
    /// Outside a tokio runtime.
    pub fn report_availability(&self, zone: Option<u16>) -> Reporter {
        self.inner.counts.get_or_init(Mutex::default);
        let journal = Mutex::new(Journal::new(zone, Vec::new()));
        let shared =
            Arc::new(Shared { client: self.clone(), journal, history: History::new(self) });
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
                let _ = writer.history.store(&writer.journal).await;
            }
        });
        Reporter { shared, _tasks: tasks }
    }
}

impl Reporter {
    /// Stores all counts now.
    ///
    /// # Errors
    /// The cluster is unavailable. The reporter keeps the counts, and tries again.
    pub async fn flush(&self) -> Result<(), ClientError> {
        self.shared.collect();
        self.shared.history.store(&self.shared.journal).await
    }
}

impl Shared {
    fn collect(&self) {
        let mut journal = lock(&self.journal);
        let counts =
            self.client.inner.counts.get().map(|counts| std::mem::take(&mut *lock(counts)));
        for (table, counts) in counts.iter().flat_map(TableCounts::iter) {
            let scope = Scope { view: View::Applications, table: table.to_owned(), endpoint: None };
            journal.add(unix_seconds(), scope, counts);
        }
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
        self.counted_by(operation, run, Outcome::of_error)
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
                Err(error) => outcomes.count(operation, Outcome::of_error(error)),
                Ok(results) => results.iter().for_each(|result| {
                    let error = result.as_ref().err().map(|error| Outcome::of_error(error));
                    outcomes.count(operation, error.unwrap_or(Outcome::Succeeded));
                }),
            }
        }
        results
    }
}
