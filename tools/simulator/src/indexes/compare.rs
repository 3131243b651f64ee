//! Compares indexes with their table's items, and a stream with the chosen writes.

use std::collections::{BTreeMap, BTreeSet};

use forebay_core::derived::Row;
use forebay_core::derived::stream::{
    Entry, Event, Record, Shard, ShardId, records_key, shards_key,
};
use forebay_core::digest::Digest;
use forebay_core::ids::Slot;
use forebay_core::item::ItemRef;
use forebay_core::key::KeyRef;
use forebay_core::table::{Index, TableRecord, from_json};
use forebay_storage::store::ChosenEntry;

use super::sessions;

/// A table's values by their encoded keys.
pub(crate) type Rows = BTreeMap<Vec<u8>, Vec<u8>>;
/// A stream's shards with their records, each parent before its children.
type Lineage<'a> = BTreeMap<ShardId, (Shard, Vec<Record<'a>>)>;

/// What was found to be right.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Compared {
    pub(super) index_rows: u64,
    pub(super) stream_records: u64,
    pub(super) stream_shards: u64,
    pub(super) trimmed_records: u64,
    pub(super) expired_items: u64,
    pub(super) forged_rows: u64,
}

/// A chosen write.
#[derive(Clone, Copy, Debug)]
struct Written {
    /// None for a deletion.
    item: Option<Digest>,
    /// It was chosen after every partition had enabled the stream.
    is_streamed: bool,
}

/// The writes that replicas have applied, by their keys' digests. A child's slots follow its parent's.
#[derive(Debug, Default)]
pub(super) struct Writes {
    by_key: BTreeMap<u128, BTreeMap<Slot, Written>>,
    /// The streams must have every write from now on.
    pub(super) is_streamed: bool,
}

impl Writes {
    pub(super) fn applied(&mut self, entry: &ChosenEntry) {
        let Some(key) = entry.key_digest else { return };
        let item = entry.stores.then_some(Digest(entry.digest));
        let written = Written { item, is_streamed: self.is_streamed };
        self.by_key.entry(key.0).or_default().entry(entry.slot).or_insert(written);
    }

    /// The states of an item, from its absence before the first write. Deleting an absent item changes nothing.
    fn states(&self, key: &[u8]) -> Vec<Written> {
        let mut states = vec![Written { item: None, is_streamed: false }];
        states.extend(
            self.by_key.get(&Digest::of(key, &[]).0).into_iter().flat_map(BTreeMap::values),
        );
        states.dedup_by_key(|written| written.item);
        states
    }
}

pub(crate) fn name(key: &[u8]) -> String {
    String::from_utf8_lossy(KeyRef::trusted(key).partition_key()).into_owned()
}

/// The keys and payloads of a derived table, without its tombstones.
fn payloads(rows: &Rows) -> impl Iterator<Item = (&[u8], &[u8])> {
    let rows = rows
        .iter()
        .map(|(key, row)| (&key[..], Row::parse(row).expect("a row has a version").payload));
    rows.filter(|(_, payload)| !payload.is_empty())
}

pub(super) fn has_tombstones(rows: &Rows) -> bool {
    payloads(rows).count() < rows.len()
}

/// Checks that the index has each item's projection, and nothing else. Returns the number of rows.
pub(crate) fn index(
    table: &TableRecord,
    index: &Index,
    items: &Rows,
    rows: &Rows,
) -> Result<u64, String> {
    let mut rows: BTreeMap<_, _> = payloads(rows).collect();
    for (key, item) in items {
        let item = ItemRef::trusted(item);
        let row_key =
            index.row_key(&table.hash_seed, key, item).expect("every item has the index's key");
        let problem = match rows.remove(&row_key[..]) {
            Some(payload) if *payload == *index.payload(&table.schema, item) => continue,
            Some(_) => "has a wrong row for",
            None => "lacks",
        };
        return Err(format!("the index {} {problem} {}", index.name, name(key)));
    }
    match rows.len() {
        0 => Ok(items.len() as u64),
        count => Err(format!("the index {} has {count} rows without an item", index.name)),
    }
}

/// Reads a stream's shards. Checks that exactly the closed ones end, and that only those have children.
pub(super) fn lineage(stream: u64, rows: &Rows) -> Result<Lineage<'_>, String> {
    let mut by_partition: BTreeMap<&[u8], Vec<&[u8]>> = BTreeMap::new();
    for (key, payload) in payloads(rows) {
        by_partition.entry(KeyRef::trusted(key).partition_key()).or_default().push(payload);
    }
    let mut take = |key: Vec<u8>| by_partition.remove(&key[..]).unwrap_or_default();
    let mut lineage = Lineage::new();
    for json in take(shards_key(stream)) {
        let shard: Shard = from_json(json).ok_or("a stream shard's row is malformed")?;
        let is_closed = |id| lineage.get(&id).is_some_and(|(it, _)| it.closed_micros.is_some());
        if !shard.parent.is_none_or(is_closed) {
            return Err(format!("the stream has no closed parent of {shard:?}"));
        }
        let mut entries: Vec<_> =
            take(records_key(shard.id)).into_iter().map(Entry::parse).collect();
        let ends = entries.pop_if(|last| *last == Some(Entry::End)).is_some();
        let records = entries.into_iter().map(|entry| match entry {
            Some(Entry::Record(record)) => Some(record),
            _ => None,
        });
        let records =
            records.collect::<Option<_>>().filter(|_| ends == shard.closed_micros.is_some());
        let records = records.ok_or_else(|| format!("the stream has a wrong end of {shard:?}"))?;
        lineage.insert(shard.id, (shard, records));
    }
    match by_partition.len() {
        0 => Ok(lineage),
        count => Err(format!("the stream has records of {count} shards that it does not list")),
    }
}

/// Checks that each item's records are its last chosen changes, and lead to the table's item. Returns their number.
/// The stream also owes the changes of `keys`, which may be absent now.
pub(super) fn stream(
    lineage: &Lineage<'_>,
    items: &Rows,
    keys: &BTreeSet<Vec<u8>>,
    writes: &Writes,
) -> Result<u64, String> {
    let mut by_key: BTreeMap<&[u8], Vec<(ShardId, Record<'_>)>> = BTreeMap::new();
    for (id, (_, records)) in lineage {
        let ancestors: BTreeSet<_> =
            std::iter::successors(Some(*id), |id| lineage[id].0.parent).collect();
        for record in records {
            let earlier = by_key.entry(record.key).or_default();
            if earlier.last().is_some_and(|(shard, _)| !ancestors.contains(shard)) {
                return Err(format!("the stream has {} in two unrelated shards", name(record.key)));
            }
            earlier.push((*id, *record));
        }
    }
    for key in items.keys().chain(keys) {
        by_key.entry(key).or_default();
    }
    for (key, records) in &by_key {
        let records: Vec<_> = records.iter().map(|(_, record)| *record).collect();
        check_item(key, &records, items.get(*key).map(Vec::as_slice), &writes.states(key))
            .map_err(|problem| format!("the stream of {} {problem}", name(key)))?;
    }
    Ok(by_key.values().map(|records| records.len() as u64).sum())
}

fn check_item(
    key: &[u8],
    records: &[Record<'_>],
    item: Option<&[u8]>,
    states: &[Written],
) -> Result<(), String> {
    if records.last().is_some_and(|last| last.new != item) {
        return Err("does not lead to the table's item".to_owned());
    }
    let owed = states.iter().filter(|state| state.is_streamed).count();
    if !(owed..states.len()).contains(&records.len()) {
        let (found, chosen) = (records.len(), states.len() - 1);
        return Err(format!(
            "has {found} records of {chosen} changes, {owed} of them since it was enabled"
        ));
    }
    let digest = |image: Option<&[u8]>| image.map(|image| Digest::of(key, image));
    for (record, change) in records.iter().rev().zip(states.windows(2).rev()) {
        let event = match (change[0].item, change[1].item) {
            (None, _) => Event::Insert,
            // Users delete no sessions, and only sessions have a TTL.
            (_, None) if record.old.is_some_and(|old| sessions::is_expired(old, u64::MAX)) => {
                Event::Expire
            }
            (_, None) => Event::Remove,
            _ => Event::Modify,
        };
        let is_due = |old| sessions::is_expired(old, record.time_micros);
        if event == Event::Expire && !record.old.is_some_and(is_due) {
            return Err(format!("loses an item before its expiry, at {} µs", record.time_micros));
        }
        let checks = [
            (digest(record.new) == change[1].item, "new image"),
            (digest(record.old) == change[0].item, "old image"),
            (record.event == event, "event"),
        ];
        if let Some((_, what)) = checks.into_iter().find(|(is_right, _)| !is_right) {
            return Err(format!("has a wrong {what} at {} µs", record.time_micros));
        }
    }
    Ok(())
}
