//! The table of reports. All have one partition key, and their sort keys begin with their bucket, so one Query reads
//! any period. Every process that stores reports also deletes expired ones.

use std::sync::Mutex;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

use super::HISTORY_TABLE;
use super::report::{Journal, Report};
use crate::{
    BatchWrite, Client, ClientError, Comparison, ConditionExpression, ErrorCode, Item,
    KeyAttribute, KeySchema, KeyType, Operand, SortKey, Table, from_item, to_item,
};
use forebay_wire::lock;

/// How long reports are kept: an error budget's 30 days, and a margin.
pub const RETENTION_SECONDS: u64 = 35 * 86_400;
/// Expired reports that a process deletes in each bucket. It adds only one.
const EXPIRED_AT_ONCE: u32 = 200;

const KIND: &str = "kind";
const REPORT: &str = "report";
const AT: &str = "at";

/// A cluster's reports.
#[derive(Debug)]
pub struct History {
    client: Client,
    /// The newest bucket for which expired reports were deleted.
    pruned: AtomicU64,
}

impl History {
    /// The history of the client's cluster. The first report creates its table.
    #[must_use]
    pub fn new(client: &Client) -> History {
        History { client: client.clone(), pruned: AtomicU64::new(0) }
    }

    /// Stores the journal's unsent reports. Storing one twice is harmless.
    ///
    /// # Errors
    /// The first error; the journal keeps what was not stored.
    pub async fn store(&self, journal: &Mutex<Journal>) -> Result<(), ClientError> {
        let unsent = lock(journal).unsent();
        let Some(newest) = unsent.first().map(|report| report.start) else { return Ok(()) };
        let table = open_or_create(&self.client).await?;
        for report in unsent {
            if let Err(error) = put(&table, &report).await {
                // The table may have been deleted; the next call looks it up again.
                self.client.tables().remove(HISTORY_TABLE);
                return Err(error);
            }
            lock(journal).stored(&report);
        }
        if self.pruned.swap(newest, Relaxed) != newest {
            // After an error, the next bucket deletes them.
            let _ = prune(&table, newest).await;
        }
        Ok(())
    }

    /// Calls `each` for the reports of the buckets from `start` on, oldest first. Skips items that are not reports.
    ///
    /// # Errors
    /// The table cannot be read. A missing table is an empty history.
    pub async fn read(&self, start: u64, mut each: impl FnMut(Report)) -> Result<(), ClientError> {
        let read = async {
            let table = self.client.table(HISTORY_TABLE).await?;
            let from = SortKey::greater_or_equal(prefix(start));
            let mut items = table.query(REPORT).sort_key(from).items();
            while let Some(item) = items.next().await? {
                from_item(item).into_iter().for_each(&mut each);
            }
            Ok::<_, ClientError>(())
        };
        match read.await {
            Err(error) if error.code() == Some(ErrorCode::UnknownTable) => Ok(()),
            read => read,
        }
    }

    /// The key and the revision of each item that [`History::read`] would read. They are far smaller than the reports,
    /// and stay the same as long as the reports do.
    ///
    /// # Errors
    /// The table is missing, or cannot be read.
    pub async fn revisions(&self, start: u64) -> Result<Vec<Item>, ClientError> {
        let (table, mut revisions) = (self.client.table(HISTORY_TABLE).await?, Vec::new());
        let query = table.query(REPORT).sort_key(SortKey::greater_or_equal(prefix(start)));
        let mut items = query.projection([AT, "revision"]).items();
        while let Some(item) = items.next().await? {
            revisions.push(item);
        }
        Ok(revisions)
    }
}

/// Several processes may be creating the table at once.
async fn open_or_create(client: &Client) -> Result<Table, ClientError> {
    match client.table(HISTORY_TABLE).await {
        Err(error) if error.code() == Some(ErrorCode::UnknownTable) => {}
        opened => return opened,
    }
    let partition = KeyAttribute::new(KIND, KeyType::S);
    let schema = KeySchema { partition, sort: Some(KeyAttribute::new(AT, KeyType::S)) };
    match client.create_table(HISTORY_TABLE, schema).partitions(1).send().await {
        Err(error) if error.code() == Some(ErrorCode::TableExists) => {
            client.table(HISTORY_TABLE).await
        }
        created => created,
    }
}

fn prefix(start: u64) -> String {
    format!("{start:012}")
}

async fn put(table: &Table, report: &Report) -> Result<(), ClientError> {
    let at = format!("{}/{:016x}", prefix(report.start), report.id);
    let item = to_item(report).expect("a report is a struct").with(KIND, REPORT).with(AT, at);
    let (stored, own) = (Operand::path("revision"), Operand::value(report.revision));
    let is_older = ConditionExpression::compare(stored, Comparison::Less, own);
    match table.put(&item).condition(ConditionExpression::not_exists(AT).or(is_older)).send().await
    {
        Err(error) if !error.condition_failed() => Err(error),
        _ => Ok(()),
    }
}

async fn prune(table: &Table, now: u64) -> Result<(), ClientError> {
    let expired = SortKey::less(prefix(now.saturating_sub(RETENTION_SECONDS)));
    let keys = table.query(REPORT).sort_key(expired).projection([KIND, AT]).limit(EXPIRED_AT_ONCE);
    let deletes: Vec<_> = keys.send().await?.items.into_iter().map(BatchWrite::Delete).collect();
    table.batch_write(&deletes).await.map(drop)
}
