//! Forges rows of an index at rest. Verification must count each of them, and a rebuild must remove them.

use forebay_core::derived::{Row, index_table_name};
use forebay_core::item::{Item, ItemRef};
use forebay_core::key::KeyBuf;
use forebay_core::message::{CatalogRequest, ChangeRequest, PartitionRequest};
use forebay_core::table::{Index, TableRecord};

use super::super::items::PK;
use super::auditor::Auditor;
use super::compare::{self, Rows};

/// Changes one row, deletes one and adds one. Returns their number, once the index is right again.
pub(super) async fn run(
    auditor: &Auditor,
    table: &TableRecord,
    index: &Index,
) -> Result<u64, String> {
    let name = index_table_name(&table.name, &index.name);
    let read = async |name: &str| auditor.until(name, async || auditor.read(name).await).await;
    let items = read(&table.name).await;
    let Some(forged) = payloads(table, index, &read(&name).await) else { return Ok(0) };
    auditor.until("the forged rows", async || store(auditor, table, &name, &forged).await).await;

    let state =
        async || auditor.describe(&table.name).await?.1.feature_state.indexes.remove(&index.name);
    let alarm = async || state().await.filter(|it| it.progress.differences == forged.len() as u64);
    let before = auditor.until("the alarm about the forged rows", alarm).await.backfill;
    let rebuilt = async || {
        let state = state().await?;
        if state.backfill == before {
            let rebuild =
                CatalogRequest::Rebuild { table: table.id.0, index: Some(index.name.clone()) };
            auditor.call(auditor.system_leader()?, ChangeRequest::Catalog(rebuild)).await;
            return None;
        }
        (state.progress.verified_micros > 0).then_some(state.progress.differences)
    };
    let differences = auditor.until("the verification of the rebuilt index", rebuilt).await;
    if differences > 0 {
        return Err(format!("verification finds {differences} differences after a rebuild"));
    }
    let is_equal = async || compare::index(table, index, &items, &auditor.read(&name).await?).ok();
    auditor.until("the removal of the forged rows", is_equal).await;
    Ok(forged.len() as u64)
}

/// The forged payloads by their keys; None if the index is too small.
fn payloads(table: &TableRecord, index: &Index, rows: &Rows) -> Option<Rows> {
    // A forged row must be newer than the true one.
    let mut rows: Vec<_> =
        rows.iter().filter_map(|(key, row)| Some((key, Row::parse(row)?))).collect();
    rows.sort_by_key(|(_, row)| row.version);
    let [(changed, row), (missing, _), ..] = rows[..] else { return None };
    let bytes = |item: Item| item.to_bytes().expect("it is small");
    let extra = bytes(Item::new().with(PK, "nobody").with("v", 0));
    let mut key = KeyBuf::new();
    key.set_partition(&table.hash_seed, b"nobody").expect("a short name");
    let extra_key = index.row_key(&table.hash_seed, key.as_bytes(), ItemRef::trusted(&extra));
    Some(Rows::from([
        (changed.clone(), bytes(Item::from(ItemRef::trusted(row.payload)).with("forged", true))),
        (missing.clone(), Vec::new()),
        (extra_key.expect("it has the index's key"), extra),
    ]))
}

/// Stores the payloads at a version that every partition of the table has passed. Some, if the index has them.
async fn store(auditor: &Auditor, table: &TableRecord, index: &str, forged: &Rows) -> Option<()> {
    let mut version = u64::MAX;
    for (shard, partition) in auditor.partitions(table.id.0).await? {
        let fetch = PartitionRequest::Fetch { keys: Vec::new() };
        let reply = auditor.call(shard, ChangeRequest::Partition(partition.group, fetch)).await?;
        version = version.min(reply.version);
    }
    for (shard, partition) in auditor.partitions(auditor.describe(index).await?.0.id.0).await? {
        let is_own = |key: &Vec<u8>| {
            partition.first <= *key && partition.end.as_ref().is_none_or(|end| key < end)
        };
        let own = forged.iter().filter(|(key, _)| is_own(key));
        let rows = own.map(|(key, payload)| (key.clone(), Row { version, payload }.to_bytes()));
        let apply = PartitionRequest::Apply { rows: rows.collect() };
        auditor.call(shard, ChangeRequest::Partition(partition.group, apply)).await?;
    }
    let rows = auditor.read(index).await?;
    let found =
        |key| rows.get(key).and_then(|row| Row::parse(row)).map_or(&[][..], |row| row.payload);
    forged.iter().all(|(key, payload)| found(key) == payload).then_some(())
}
