//! Gives the stream of the [sessions](super::sessions) the shortest retention, so that it is trimmed during the run.
//!
//! The auditor checks each gap (**Rule (stream checkpoints)**), and fills it with the rows that the pumps have sent.
//! The result must equal the chosen writes, like any other stream.

use forebay_archive::{Runtime, timeout};
use forebay_core::derived::stream::{Entry, RETENTION_MICROS_MIN, entry_of, stored_micros};
use forebay_core::item::Item;
use forebay_core::key::KeyRef;
use forebay_core::message::{ConfigureTableRequest, ConfigureTarget};

use super::auditor::{Auditor, RETRY, TIMEOUT};
use super::compare::Rows;
use super::sessions;

/// Tries to set the retention until `until_micros`. It never ends.
pub(super) async fn shorten(auditor: Auditor, until_micros: u64) {
    while auditor.0.now_micros() < until_micros && try_shorten(&auditor).await.is_none() {
        auditor.0.sleep(5 * RETRY).await;
    }
    std::future::pending().await
}

async fn try_shorten(auditor: &Auditor) -> Option<()> {
    let (table, mut settings) = auditor.describe(sessions::TABLE).await?;
    let seconds = &mut settings.extended.get_or_insert_default().stream_retention_seconds;
    if seconds.replace(RETENTION_MICROS_MIN / 1_000_000).is_some() {
        return Some(());
    }
    settings.revision += 1;
    let request = ConfigureTableRequest {
        table: ConfigureTarget::Existing(table.id.0),
        settings: &settings.add_to(Item::new()).to_bytes().expect("they are small"),
        enforce_capacity: false,
    };
    timeout(&*auditor.0, TIMEOUT, auditor.0.send(auditor.system_leader()?, &request)).await;
    None
}

/// The timestamp of a row that is a record, and no stub.
fn record_micros(key: &[u8], value: &[u8]) -> Option<u64> {
    let Entry::Record(record) = entry_of(key, value)? else { return None };
    (!record.is_stub()).then_some(record.time_micros)
}

/// Whether each shard has at most one of the records that were due at `micros`. [`fill_gaps`] checks the stubs.
pub(super) fn is_trimmed(rows: &Rows, retention_micros: u64, micros: u64) -> bool {
    let is_due = |time: u64| time + stored_micros(retention_micros) <= micros;
    let due = rows.iter().filter(|(key, value)| record_micros(key, value).is_some_and(is_due));
    due.map(|(key, _)| KeyRef::trusted(key).partition_prefix()).is_sorted_by(|a, b| a < b)
}

/// Puts back the `sent` records that a stream's rows lack, and returns their number. Each must have expired, and a
/// reader that has not read it must meet a stub.
pub(super) fn fill_gaps(rows: &mut Rows, sent: &Rows, horizon_micros: u64) -> Result<u64, String> {
    let mut count = 0;
    for (key, value) in sent {
        let shard = KeyRef::trusted(key).partition_prefix();
        let mut later =
            rows.range(key.clone()..).take_while(|it| it.0.starts_with(shard)).peekable();
        // Without a later row, it is another table's, or the comparison will miss it.
        if later.peek().is_none_or(|it| *it == (key, value)) {
            continue;
        }
        let Some(time) = record_micros(key, value) else { continue };
        if time >= horizon_micros {
            return Err(format!("the stream loses a record before its expiry, at {time} µs"));
        }
        if !later.any(|(key, value)| entry_of(key, value).and_then(Entry::stub_micros).is_some()) {
            return Err(format!("the stream has a gap without a stub, at {time} µs"));
        }
        rows.insert(key.clone(), value.clone());
        count += 1;
    }
    Ok(count)
}
