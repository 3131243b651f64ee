//! `ReturnItemCollectionMetrics` and `ItemCollectionMetrics`.
//!
//! No shard counts the size of an *item collection*, the items of one partition key. After the writes, a Query for
//! [`PageContent::Totals`] reads the checkpointed size of each partition that holds a part of it. Their sum bounds the
//! collection, and each local index is at most as large again.

use forebay_core::item::{ItemRef, ItemWriter};
use forebay_core::message::PageContent;
use forebay_core::table::TableRecord;

use super::key::key_of_batch_item;
use super::page_request::PageRequest;
use super::{Context, Next};
use crate::error::Result;
use crate::json::{ObjectWriter, Params};
use crate::native::{NativeReply, NativeRequest};

const GIGABYTE: u64 = 1 << 30;

#[derive(Debug)]
struct Collection {
    /// Its place in [`Context::tables`].
    table: usize,
    /// The `ItemCollectionKey`.
    attribute: Vec<u8>,
    /// The same in key form.
    partition_key: Vec<u8>,
    /// The table and its local indexes.
    copies: u64,
    /// Of the partitions so far; None if one was unavailable. The writes stand, so that is no error.
    bytes: Option<u64>,
}

/// Measures the collections that a request has written to. Without `SIZE` or a local index, it does nothing.
#[derive(Debug, Default)]
pub(super) struct CollectionMetrics {
    pub(super) is_wanted: bool,
    collections: Vec<Collection>,
    /// The collection of each request in the last round, and the replies that are outstanding.
    round: Vec<usize>,
    outstanding: usize,
    /// The collections for the next round, with the keys to resume at.
    unfinished: Vec<(usize, Option<Vec<u8>>)>,
}

impl CollectionMetrics {
    pub(super) fn read(params: &mut Params<'_>) -> Result<CollectionMetrics> {
        let choice = params.choice("ReturnItemCollectionMetrics", &["SIZE", "NONE"])?;
        Ok(CollectionMetrics { is_wanted: choice == Some("SIZE"), ..CollectionMetrics::default() })
    }

    /// Notes a write that took effect. `attributes` are its item or key.
    pub(super) fn add(&mut self, context: &Context, table: usize, attributes: &[u8]) {
        let record = &context.tables[table];
        let local = context.indexes_of(record).iter().filter(|index| index.is_local).count();
        if !self.is_wanted || local == 0 {
            return;
        }
        let (attribute, partition_key) =
            collection_key(record, attributes).expect("the key was checked");
        if !self.collections.iter().any(|it| it.table == table && it.attribute == attribute) {
            let copies = 1 + local as u64;
            self.unfinished.push((self.collections.len(), None));
            self.collections.push(Collection {
                table,
                attribute,
                partition_key,
                copies,
                bytes: Some(0),
            });
        }
    }

    /// Whether the next reply is for [`CollectionMetrics::reply`].
    pub(super) fn is_measuring(&self) -> bool {
        self.outstanding > 0
    }

    pub(super) fn reply(&mut self, index: usize, reply: &NativeReply) {
        self.outstanding -= 1;
        let (place, page) = (self.round[index], reply.read_page(String::new).ok());
        let bytes = &mut self.collections[place].bytes;
        *bytes = bytes.zip(page).map(|(sum, (_, more))| sum.saturating_add(more));
        let resume = page.and_then(|(page, _)| page.resume.as_ref());
        self.unfinished.extend(resume.map(|key| (place, Some(key.to_vec()))));
    }

    /// What to do once all writes are complete, and after each reply. None when all sizes are known.
    pub(super) fn next(&mut self, context: &Context) -> Option<Next> {
        if self.is_measuring() {
            return Some(Next::Wait);
        }
        let query = |(place, resume): (usize, Option<Vec<u8>>)| {
            let Collection { table, partition_key, .. } = &self.collections[place];
            let request = PageRequest::without_items(
                context.tables[*table].id.0,
                PageContent::Totals,
                resume.as_deref(),
            );
            (place, request.query(partition_key, None, false))
        };
        let requests: Vec<NativeRequest>;
        (self.round, requests) = self.unfinished.drain(..).map(query).unzip();
        self.outstanding = requests.len();
        self.is_measuring().then_some(Next::Send(requests))
    }

    /// The member in the response to a single write.
    pub(super) fn write(&self, body: &mut ObjectWriter) {
        if let Some(entry) = self.entries(0).next() {
            body.object("ItemCollectionMetrics", entry);
        }
    }

    /// The same for a batch: a list for each table.
    pub(super) fn write_all(&self, body: &mut ObjectWriter, table_names: &[String]) {
        if !self.is_wanted {
            return;
        }
        let mut tables = ObjectWriter::new();
        for (table, name) in table_names.iter().enumerate() {
            if self.collections.iter().any(|it| it.table == table) {
                tables
                    .list(name, self.entries(table), |entry, out| out.append(&mut entry.finish()));
            }
        }
        body.object("ItemCollectionMetrics", tables);
    }

    fn entries(&self, table: usize) -> impl Iterator<Item = ObjectWriter> {
        self.collections.iter().filter(move |it| it.table == table).map(|collection| {
            let mut entry = ObjectWriter::new();
            entry.item("ItemCollectionKey", ItemRef::trusted(&collection.attribute));
            if let Some(bytes) = collection.bytes {
                let upper = bytes.saturating_mul(collection.copies) / GIGABYTE + 1;
                entry.literal("SizeEstimateRangeGB", format_args!("[0.0,{upper}.0]"));
            }
            entry
        })
    }
}

/// An item of only the partition key, and that in key form.
fn collection_key(table: &TableRecord, attributes: &[u8]) -> Option<(Vec<u8>, Vec<u8>)> {
    let (name, mut item) = (&table.schema.partition.name, Vec::new());
    let mut writer = ItemWriter::new(&mut item);
    writer.push_encoded(name, ItemRef::trusted(attributes).get_encoded(name)?).ok()?;
    writer.finish().ok()?;
    Some((item, key_of_batch_item(table, attributes).ok()?.as_key().partition_key().to_vec()))
}
