//! Writes stream records to the target, so that none replaces a newer item.
//!
//! A scan can overtake the stream, and a resumed copy repeats records. So a record's image is used only if the record
//! is later than the last read of its item. Otherwise the item is read again.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;

use forebay_core::changes::TTL_AGE_SECONDS_MAX;
use forebay_core::item::ItemRef;
use forebay_core::sweep::ttl_seconds;
use forebay_dynamodb::item_to_json;
use serde::Deserialize;
use serde_json::Value;
use serde_json::value::RawValue;
use xxhash_rust::xxh3::xxh3_64;

use super::Result;
use super::table::{Table, delete, put};
use crate::api::endpoint::SKEW_SECONDS_MAX;

/// Keys that share a slot cause only needless reads.
const SLOTS: usize = 1 << 20;

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Record {
    event_name: String,
    /// Only a deletion by this region's TTL has one.
    user_identity: Option<Value>,
    pub(super) dynamodb: Change,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(super) struct Change {
    /// Rounded down.
    pub(super) approximate_creation_date_time: f64,
    pub(super) sequence_number: String,
    keys: Box<RawValue>,
    new_image: Option<Box<RawValue>>,
}

/// The two tables of a copy.
pub(super) struct Pair<'a> {
    pub(super) source: &'a Table<'a>,
    pub(super) target: &'a Table<'a>,
    /// The source's.
    ttl_attribute: Option<String>,
    /// By a key's hash, the source's time at which its item was last read and copied. Empty without a stream.
    read_unix_seconds: RefCell<Vec<u32>>,
    /// Any item of the target may be as new as this.
    floor_unix_seconds: Cell<u64>,
}

fn slot(key: &str) -> usize {
    xxh3_64(key.as_bytes()) as usize % SLOTS
}

impl<'a> Pair<'a> {
    pub(super) fn new(
        [source, target]: [&'a Table<'a>; 2],
        ttl_attribute: Option<String>,
        has_stream: bool,
    ) -> Pair<'a> {
        let read_unix_seconds = vec![0; if has_stream { SLOTS } else { 0 }].into();
        Pair {
            source,
            target,
            ttl_attribute,
            read_unix_seconds,
            floor_unix_seconds: source.endpoint.unix_seconds().into(),
        }
    }

    /// For a reader that may get records again.
    pub(super) fn distrust_earlier_records(&self) {
        self.floor_unix_seconds.set(self.source.endpoint.unix_seconds());
    }

    fn note_read(&self, key: &str) {
        if let Some(slot) = self.read_unix_seconds.borrow_mut().get_mut(slot(key)) {
            *slot = self.source.endpoint.unix_seconds() as u32;
        }
    }

    /// Writes items that a scan has just returned.
    pub(super) async fn put_scanned(&self, items: &[Box<RawValue>]) -> Result<()> {
        if !self.read_unix_seconds.borrow().is_empty() {
            for item in items {
                self.note_read(&self.source.decode(item)?.0);
            }
        }
        self.target.write(&Vec::from_iter(items.iter().map(|it| put(it.get())))).await
    }

    /// Writes each item's last state, and returns the keys.
    pub(super) async fn apply(&self, records: &[Record]) -> Result<Vec<String>> {
        let (last, mut writes, mut doubtful) =
            (self.last_of_each(records)?, Vec::new(), Vec::new());
        for (key, record) in &last {
            let read = self
                .floor_unix_seconds
                .get()
                .max(self.read_unix_seconds.borrow()[slot(key)].into());
            let is_later =
                record.dynamodb.approximate_creation_date_time as u64 > read + SKEW_SECONDS_MAX + 1;
            match &record.dynamodb.new_image {
                _ if is_later && record.event_name == "REMOVE" => writes.push(delete(key)),
                Some(image) if is_later => writes.push(put(image.get())),
                _ => doubtful.push(key.clone()),
            }
        }
        self.target.write(&writes).await?;
        self.copy_again(&doubtful, |key| last[key].dynamodb.new_image.as_deref()).await?;
        Ok(last.into_keys().collect())
    }

    fn last_of_each<'r>(
        &self,
        records: impl IntoIterator<Item = &'r Record>,
    ) -> Result<BTreeMap<String, &'r Record>> {
        records.into_iter().map(|it| Ok((self.source.decode(&it.dynamodb.keys)?.0, it))).collect()
    }

    /// Copies the present items of distinct keys. One that equals its last record's `image` is not ahead of the stream.
    pub(super) async fn copy_again<'r>(
        &self,
        keys: &[String],
        image: impl Fn(&str) -> Option<&'r RawValue>,
    ) -> Result<()> {
        let copy = self.source.get(keys, async |keys, items| {
            let mut writes = Vec::new();
            for key in keys {
                let (item, image) =
                    (items.get(key), image(key).map(|it| self.source.decode(it)).transpose()?);
                if image.is_none_or(|(_, image)| item != Some(&image)) {
                    self.note_read(key);
                }
                writes.push(
                    item.map_or_else(|| delete(key), |it| put(&item_to_json(ItemRef::trusted(it)))),
                );
            }
            self.target.write(&writes).await
        });
        copy.await
    }

    /// Whether records that are not applied yet include more than deletions by TTL. Those of a global table's other
    /// regions look like a client's, so the target's item decides.
    pub(super) async fn has_writes(&self, records: &[Record]) -> Result<bool> {
        let unmarked = || records.iter().filter(|it| it.user_identity.is_none());
        if unmarked().any(|it| it.event_name != "REMOVE" || self.ttl_attribute.is_none()) {
            return Ok(true);
        }
        let (keys, has_writes) =
            (Vec::from_iter(self.last_of_each(unmarked())?.into_keys()), Cell::new(false));
        let check = self.target.get(&keys, async |_, items| {
            has_writes.update(|it| it || items.values().any(|item| !self.is_expired(item)));
            Ok(())
        });
        check.await.map(|()| has_writes.get())
    }

    /// The source's TTL may delete such an item after its writers have stopped, and the target's will do the same.
    pub(super) fn is_expired(&self, item: &[u8]) -> bool {
        let ttl = self.ttl_attribute.as_ref().and_then(|name| ttl_seconds(item, name));
        let age_seconds = ttl.and_then(|ttl| self.source.endpoint.unix_seconds().checked_sub(ttl));
        age_seconds.is_some_and(|age| age < TTL_AGE_SECONDS_MAX)
    }
}
