//! Computes the index rows for a change or an item.

use std::borrow::Cow;

use forebay_core::changes::{BaseConfig, Body, Change, IndexTarget, Record};
use forebay_core::derived::Row;
use forebay_core::global::item_of;
use forebay_core::item::ItemRef;
use forebay_core::table::Index;

use crate::runtime::client::Rows;

/// Computes the key and the payload of the row that represents `item` in `index`. `key` is the item's key in the base
/// table. Returns None if the item is absent, or does not belong in the index.
pub(crate) fn index_row<'a>(
    config: &BaseConfig,
    index: &Index,
    key: &[u8],
    item: Option<&'a [u8]>,
) -> Option<(Vec<u8>, Cow<'a, [u8]>)> {
    let item = ItemRef::validate(item_of(item?)?).ok()?;
    Some((index.row_key(&config.hash_seed, key, item).ok()?, index.payload(&config.schema, item)))
}

/// Computes the rows of `index` for items that were read from the base table. `version` is the timestamp of the last
/// change that the read has seen, and becomes the version of each row. An index keeps the row with the newest version,
/// so later changes replace these rows.
pub(crate) fn of_items(config: &BaseConfig, index: &Index, items: &Rows, version: u64) -> Rows {
    let rows = items.iter().filter_map(|(key, item)| index_row(config, index, key, Some(item)));
    rows.map(|(key, payload)| (key, Row { version, payload: &payload }.to_bytes())).collect()
}

/// Computes the index rows for change records. A change yields a row under the item's new index key, if the item is in
/// the index. It also yields a tombstone under the old index key, if that key has changed or is gone. A change that
/// does not affect the index yields nothing.
pub(crate) fn of_changes(
    config: &BaseConfig,
    target: &IndexTarget,
    records: &[Record<'_>],
) -> Rows {
    let mut rows = Vec::new();
    for record in records {
        let Body::Change(change @ Change { write, old, .. }) = record.body() else { continue };
        let [old, new] =
            [old, change.new_image()].map(|item| index_row(config, &target.index, write.key, item));
        if !change.changed_indexes.map_or(old != new, |it| it.contains(target.table)) {
            continue;
        }
        let version = record.place().time_micros;
        let gone = old.filter(|(old, _)| new.as_ref().is_none_or(|(new, _)| new != old));
        rows.extend(gone.map(|(key, _)| (key, Row { version, payload: &[] }.to_bytes())));
        rows.extend(new.map(|(key, payload)| (key, Row { version, payload: &payload }.to_bytes())));
    }
    rows
}

#[cfg(test)]
mod tests {
    use forebay_core::changes::{
        Cause, ChangeLog, Config, LeaderWrite, Limits, Place, Queue, QueuePhase, State,
    };
    use forebay_core::entry::Write;
    use forebay_core::item::{Item, Value};
    use forebay_core::table::{KeySchema, KeyType, Projected, Stream, StreamView};

    use super::*;

    const KEY: &[u8] = b"hashhash\x00\x01k";

    fn change_log(view: StreamView, index_count: u64) -> ChangeLog {
        let indexes = [
            ("a", Projected::All, false),
            ("a", Projected::KeysOnly, false),
            ("b", Projected::Include(vec!["c".to_owned()]), false),
            ("b", Projected::KeysOnly, true),
            ("id", Projected::All, false),
        ];
        let indexes = (1..=index_count).zip(indexes).map(|(table, (key, projected, is_local))| {
            let (name, schema) =
                (format!("{table}"), KeySchema::partition_only(key, KeyType::S).into());
            let index = Index { name, schema, projected, is_local, declared_capacity: None };
            IndexTarget { index, table, backfill: 0 }
        });
        let config = Config::Base(Box::new(BaseConfig {
            revision: 1,
            schema: KeySchema::partition_only("id", KeyType::S),
            hash_seed: [7; 16],
            indexes: indexes.collect(),
            ttl_attribute: None,
            stream: Some(Stream { created: 1, view, disabled: None }),
            stream_table: Some(9),
            regions: None,
            limits: Limits::default(),
        }));
        let mut queue = Queue::new(1, Place::default(), State::default(), config.clone());
        queue.proposed(queue.configure(&config, 1, 0, &mut Vec::new()), 0);
        ChangeLog { phase: QueuePhase::Running(Box::new(queue)), ..ChangeLog::default() }
    }

    /// The rows of each index, and the size of the record.
    fn rows(log: &ChangeLog, [stored, item]: [Option<&[u8]>; 2]) -> (Vec<Rows>, usize) {
        let (write, cause, to) = (Write { key: KEY, item }, Cause::Client, &mut Default::default());
        let input =
            LeaderWrite { write, stored, cause, now_micros: 1, stamp: None, may_share: false };
        let record = Record::parse(log.record_of(input, to).unwrap().bytes()).unwrap();
        let config = log.base().unwrap();
        let rows = config.indexes.iter().map(|it| of_changes(config, it, &[record]));
        (rows.collect(), record.bytes().len())
    }

    /// A transaction commits such an item if the index was added after its prepare.
    #[test]
    fn an_item_with_an_index_key_of_another_type_has_no_row() {
        let (log, item) = (change_log(StreamView::NewImage, 1), || Item::new().with("id", "k"));
        let [fit, unfit] =
            [item().with("a", "x"), item().with("a", 1)].map(|it| it.to_bytes().unwrap());
        let payloads = |old: Option<&[u8]>, new: &[u8]| -> Vec<Vec<u8>> {
            let (rows, _) = rows(&log, [old, Some(new)]);
            rows[0].iter().map(|(_, row)| Row::parse(row).unwrap().payload.to_vec()).collect()
        };
        assert!(payloads(None, &unfit).is_empty());
        assert_eq!(payloads(Some(&fit), &unfit), [b""], "the old row gets a tombstone");
        assert_eq!(payloads(Some(&unfit), &fit), [&fit[..]]);
        let (config, items) = (log.base().unwrap(), vec![(KEY.to_vec(), unfit)]);
        assert!(of_items(config, &config.indexes[0].index, &items, 1).is_empty());
    }

    #[test]
    fn a_reduced_old_image_gives_every_index_the_same_rows_as_the_entire_one() {
        let values = ["x".into(), "y".repeat(99).into(), Value::from(1)];
        let mut items = vec![Item::new().with("id", "k")];
        for (name, count) in [("a", 3), ("b", 2), ("c", 2), ("z", 2)] {
            for item in items.clone() {
                items.extend(values[..count].iter().map(|it| item.clone().with(name, it.clone())));
            }
        }
        let images = Vec::from_iter(items.iter().map(|it| it.to_bytes().ok()).chain([None]));
        for (view, index_count) in StreamView::ALL.into_iter().zip([1, 5, 1, 1]) {
            let logs = [StreamView::NewAndOldImages, view].map(|it| change_log(it, index_count));
            let mut saved_bytes = 0;
            for old in &images {
                for new in images.iter().filter(|it| *it != old) {
                    let change = [old.as_deref(), new.as_deref()];
                    let [entire, reduced] = logs.each_ref().map(|it| rows(it, change));
                    assert_eq!(entire.0, reduced.0, "{view:?}: {change:?}");
                    saved_bytes += entire.1.checked_sub(reduced.1).expect("no record grows");
                }
            }
            assert_eq!(saved_bytes == 0, view.has_old_image());
        }
    }
}
