//! The rows that a change or an item gives in an index.

use std::borrow::Cow;

use forebay_core::changes::{BaseConfig, Body, Change, Record};
use forebay_core::derived::Row;
use forebay_core::global::item_of;
use forebay_core::item::ItemRef;
use forebay_core::table::Index;

use crate::runtime::client::Rows;

/// The key and the payload of an item's row; None if the item is absent, or not in the index.
pub(crate) fn index_row<'a>(
    config: &BaseConfig,
    index: &Index,
    key: &[u8],
    item: Option<&'a [u8]>,
) -> Option<(Vec<u8>, Cow<'a, [u8]>)> {
    let item = ItemRef::validate(item_of(item?)?).ok()?;
    Some((index.row_key(&config.hash_seed, key, item).ok()?, index.payload(&config.schema, item)))
}

/// The rows of items that were read at `version`.
pub(crate) fn of_items(config: &BaseConfig, index: &Index, items: &Rows, version: u64) -> Rows {
    let rows = items.iter().filter_map(|(key, item)| index_row(config, index, key, Some(item)));
    rows.map(|(key, payload)| (key, Row { version, payload: &payload }.to_bytes())).collect()
}

/// For each change, a tombstone under the old index key and a row under the new one, as far as they differ.
pub(crate) fn of_changes(config: &BaseConfig, index: &Index, records: &[Record<'_>]) -> Rows {
    let mut rows = Vec::new();
    for record in records {
        let Body::Change(change @ Change { write, old, .. }) = record.body() else { continue };
        let [old, new] =
            [old, change.new_image()].map(|item| index_row(config, index, write.key, item));
        if old == new {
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
    use forebay_core::changes::{Config, Limits, Place, Queue, State};
    use forebay_core::entry::Write;
    use forebay_core::item::Item;
    use forebay_core::key::KeyBuf;
    use forebay_core::table::{KeySchema, KeyType, Projected};

    use super::*;

    /// A transaction commits such an item if the index was added after its prepare.
    #[test]
    fn an_item_with_an_index_key_of_another_type_has_no_row() {
        let index = Index {
            name: "by-size".to_owned(),
            schema: KeySchema::partition_only("size", KeyType::N).into(),
            projected: Projected::All,
            is_local: false,
            declared_capacity: None,
        };
        let config = BaseConfig {
            revision: 1,
            schema: KeySchema::partition_only("id", KeyType::S),
            hash_seed: [7; 16],
            indexes: Vec::new(),
            ttl_attribute: None,
            stream: None,
            stream_table: None,
            regions: None,
            limits: Limits::default(),
        };
        let mut key = KeyBuf::new();
        key.set(&config.hash_seed, b"a", &[]).unwrap();
        let (key, item) = (key.as_bytes(), || Item::new().with("id", "a"));
        let [fit, unfit] =
            [item().with("size", 1), item().with("size", "large")].map(|it| it.to_bytes().unwrap());
        let queue =
            Queue::new(1, Place::default(), State::default(), Config::Base(config.clone().into()));
        let payloads = |old: Option<&[u8]>, new: &[u8]| -> Vec<Vec<u8>> {
            let (write, mut bytes) = (Write { key, item: Some(new) }, Vec::new());
            let change = Change {
                write,
                old,
                is_expiry: false,
                is_remote: false,
                stream: None,
                archived: None,
            };
            let rows = of_changes(&config, &index, &[queue.change(change, None, 1, &mut bytes)]);
            rows.iter().map(|(_, row)| Row::parse(row).unwrap().payload.to_vec()).collect()
        };
        assert!(payloads(None, &unfit).is_empty());
        assert_eq!(payloads(Some(&fit), &unfit), [b""], "the old row gets a tombstone");
        assert_eq!(payloads(Some(&unfit), &fit), [&fit[..]]);
        assert!(of_items(&config, &index, &vec![(key.to_vec(), unfit)], 1).is_empty());
    }
}
