//! Probes a transaction, an index and a stream, which can each fail while plain requests succeed.
//!
//! | endpoint | probe |
//! |---|---|
//! | `transactions` | adds 1 to a counter in each of the canary's two tables, with a token, and reads both |
//! | `indexes`, `streams` | adds 1 to a counter, and waits until the index or the stream has that count |
//!
//! Each zone has its own items. Counters only grow, so the checks hold if canaries share them.

use std::hash::{BuildHasher, RandomState};
use std::time::Duration;

use forebay_client::availability::{CANARY_FEATURES_TABLE, Outcome, lock, unix_seconds};
use forebay_client::{
    Client, ClientError, ErrorCode, Item, KeySchema, KeyType, StreamStart, Table, TransactionError,
    UpdateExpression, UpdateReturn, Value,
};
use forebay_core::table::{Index, Projected, StreamView, TableStatus};
use tokio::time::{MissedTickBehavior, interval, sleep, timeout};

use super::Shared;
use super::alarms::Clue;
use super::probe::{COUNTER, Fault, KEY, Step, record};

/// The probes count as endpoints with these names.
pub(super) const NAMES: [&str; 3] = ["transactions", "indexes", "streams"];
/// One probe for each slice of the alarms. The canaries take turns while nothing fails.
const INTERVAL: Duration = Duration::from_secs(10);
/// For each try. Deliveries pause for a few seconds after a failover.
const TRY_TIMEOUT: Duration = Duration::from_secs(5);
const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// The name of the index, and of its key attribute.
const INDEXED: &str = "indexed";
const RETENTION_SECONDS: u64 = 600;
/// An index or a stream that is not ready this long after its table's creation is failing.
const SETUP_SECONDS: u64 = 60;

/// Never returns.
pub(super) async fn run(shared: &Shared) {
    let [transactions, indexes, streams] = NAMES;
    let (mut ticks, mut skipped) = (interval(INTERVAL), 0);
    let mut has_probed = false;
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        ticks.tick().await;
        let plan = lock(&shared.state).plan.clone();
        let period = (unix_seconds() / INTERVAL.as_secs()) as usize;
        let is_due = !has_probed || skipped > 0 || lock(&shared.state).is_troubled();
        let plan = plan.filter(|it| is_due || it.share.in_cluster.owns(0, period));
        let Some((plain, _)) = plan.and_then(|it| it.table.clone()) else { continue };
        let prepared = Box::pin(prepare(&plain.client().with_request_timeout(TRY_TIMEOUT))).await;
        let Ok(Some(table)) = prepared else {
            skipped += 1;
            // Otherwise all three probes could stop unnoticed.
            if skipped * INTERVAL.as_secs() > 2 * SETUP_SECONDS {
                let cause =
                    prepared.err().map_or("it is not active".to_owned(), |it| it.to_string());
                let error = format!("cannot open table {CANARY_FEATURES_TABLE}: {cause}");
                let (failed, clue) = (Outcome::ServerError, Clue { leader_zone: None, error });
                record(
                    shared,
                    Some(transactions.to_owned()),
                    Step::Write,
                    [failed; 2],
                    &clue,
                    true,
                );
            }
            continue;
        };
        (skipped, has_probed) = (0, true);
        let zone = shared.config.zone.map_or_else(String::new, |it| it.to_string());
        let [a, b, c] = ["transaction", "index", "stream"].map(|it| format!("{it} {zone}"));
        tokio::join!(
            probe(shared, transactions, Step::Write, || transaction([&table, &plain], &a)),
            probe(shared, indexes, Step::EventualRead, || index(&table, &b)),
            probe(shared, streams, Step::EventualRead, || stream(&table, &c)),
        );
    }
}

/// Creates what is missing, as other canaries may at the same time. None while that is in progress.
async fn prepare(client: &Client) -> Result<Option<Table>, ClientError> {
    let schema = |name| KeySchema::partition_only(name, KeyType::S);
    let table = match client.describe_table(CANARY_FEATURES_TABLE).await {
        Ok(table) if table.status != TableStatus::Active => return Ok(None),
        Ok(_) => client.table(CANARY_FEATURES_TABLE).await?,
        Err(error) if error.code() == Some(ErrorCode::UnknownTable) => {
            match client.create_table(CANARY_FEATURES_TABLE, schema(KEY)).partitions(1).send().await
            {
                Err(error) if error.code() == Some(ErrorCode::TableExists) => return Ok(None),
                created => created?,
            }
        }
        Err(error) => return Err(error),
    };
    let (record, settings) = table.settings().await?;
    if settings.features.index(INDEXED).is_none() || settings.features.stream_view.is_none() {
        let configured = table.configure(|_, settings| {
            settings.features.indexes = vec![Index {
                name: INDEXED.to_owned(),
                schema: schema(INDEXED).into(),
                projected: Projected::All,
                is_local: false,
                declared_capacity: None,
            }];
            settings.features.stream_view = Some(StreamView::NewImage);
            settings.extended.get_or_insert_default().stream_retention_seconds =
                Some(RETENTION_SECONDS);
            Ok(())
        });
        return configured.await.map(|()| None);
    }
    let state = settings.feature_state;
    let is_ready = state.applied >= state.revision
        && state.indexes.get(INDEXED).is_some_and(|it| it.is_ready());
    let is_due = unix_seconds() >= record.created_unix_millis / 1000 + SETUP_SECONDS;
    Ok((is_ready || is_due).then_some(table))
}

async fn probe<F>(shared: &Shared, name: &str, step: Step, attempt: impl Fn() -> F)
where
    F: Future<Output = Result<(), Fault>>,
{
    // The client's futures are large. Nested by value, they overflow the thread's stack.
    let attempt = || Box::pin(attempt());
    let late = |_| Err(fault(Outcome::Timeout, format!("no result within {TRY_TIMEOUT:?}")));
    let (first, error) = match timeout(TRY_TIMEOUT, attempt()).await.unwrap_or_else(late) {
        Ok(()) => (Outcome::Succeeded, String::new()),
        Err(fault) => (fault.outcome, fault.message),
    };
    let mut last = first;
    if first.is_failure() && first != Outcome::WrongData {
        let retry = timeout(TRY_TIMEOUT, attempt()).await.unwrap_or_else(late);
        last = retry.map_or_else(|fault| fault.outcome, |()| Outcome::Retried);
    }
    record(
        shared,
        Some(name.to_owned()),
        step,
        [first, last],
        &Clue { leader_zone: None, error },
        true,
    );
}

fn fault(outcome: Outcome, message: String) -> Fault {
    Fault { outcome, message, is_refused: false }
}

/// The canary's requests are valid, so a rejection is the cluster's failure, unless a table is being recreated.
fn blame(error: ClientError) -> Fault {
    let is_excused = error.code() == Some(ErrorCode::UnknownTable);
    match Fault::from(error) {
        it if it.outcome == Outcome::Rejected && !is_excused => {
            fault(Outcome::ServerError, it.message)
        }
        it => it,
    }
}

fn count(item: Option<Item>) -> i64 {
    item.and_then(|it| it.get(COUNTER)?.as_i64()).unwrap_or(0)
}

fn add_one() -> UpdateExpression {
    UpdateExpression::new().add(COUNTER, 1)
}

async fn increment(table: &Table, id: &str, update: UpdateExpression) -> Result<i64, Fault> {
    let update = table.update(&Item::new().with(KEY, id), update);
    Ok(count(update.returning(UpdateReturn::AllNew).send().await?))
}

async fn transaction(tables: [&Table; 2], id: &str) -> Result<(), Fault> {
    let (key, mut before) = (Item::new().with(KEY, id), Vec::new());
    // Random tokens reach every partition of the table of transactions.
    let token = format!("canary-{:x}", RandomState::new().hash_one(id));
    let mut write = tables[0].client().transact_write().token(token).timeout(TRY_TIMEOUT / 2);
    for table in tables {
        before
            .push((count(table.get(&key).consistent(true).send().await?), table.description().id));
        write = write.action(table.update(&key, add_one()));
    }
    match write.send().await {
        Ok(_) => {}
        Err(TransactionError::Client(error)) => return Err(blame(error)),
        // A conflict with another canary ends before the retry. A lock that is never released does not.
        Err(error) => {
            sleep(POLL_INTERVAL).await;
            return Err(fault(Outcome::ServerError, error.to_string()));
        }
    }
    for (table, (before, table_id)) in tables.into_iter().zip(before) {
        let after = count(table.get(&key).consistent(true).send().await?);
        if after <= before && table.description().id == table_id {
            let message =
                format!("key {id} has count {after} after a transaction added 1 to {before}");
            tracing::error!("the canary read wrong data in table {}: {message}", table.name());
            return Err(fault(Outcome::WrongData, message));
        }
    }
    Ok(())
}

async fn index(table: &Table, id: &str) -> Result<(), Fault> {
    let index = table.index(INDEXED).await.map_err(blame)?;
    let written = increment(table, id, add_one().set(INDEXED, Value::from(id))).await?;
    loop {
        sleep(POLL_INTERVAL).await;
        if count(index.query(id).items().next().await.map_err(blame)?) >= written {
            return Ok(());
        }
    }
}

async fn stream(table: &Table, id: &str) -> Result<(), Fault> {
    let mut follower = table.follow(StreamStart::Latest).await.map_err(blame)?;
    let written = increment(table, id, add_one()).await?;
    sleep(POLL_INTERVAL).await;
    while let Some(record) = follower.next().await.map_err(blame)? {
        if record.key.get(KEY) == Some(&id.into()) && count(record.new) >= written {
            return Ok(());
        }
    }
    Err(fault(Outcome::Rejected, "the stream was disabled".to_owned()))
}
