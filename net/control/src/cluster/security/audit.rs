//! Appends to the audit log, whose records are items of the system group.
//!
//! An entry writes one item. So the item that a request changes carries the request's record, in its attribute `audit`,
//! and the next entries *file* the record as an item of its own. A new leader that finds a record unfiled does that
//! before any other write. No change is therefore chosen without its record, and no such record without its change.

use std::collections::BTreeMap;

use forebay_core::ids::TableId;
use forebay_core::item::{Item, ItemRef, ValueRef};
use forebay_core::key::{KeyBuf, KeyRef};
use forebay_core::liveness::Peer;
use forebay_core::time::Nanos;

use crate::audit::{Log, Record};
use crate::cluster::items::{AUDIT_KEY, NODES_KEY, audit_key, json_item};
use crate::cluster::{Context, Write, system_key};

/// The number of records that each log keeps.
pub(crate) const RECORDS_MAX: u64 = 50_000;
/// The rate limit's interval for recorded denials and failures: a cluster records at most five a second.
const REFUSAL_NANOS: u64 = 200 * Nanos::PER_MILLI;
const ATTRIBUTE: &str = "audit";

/// The leader's state of the audit log.
#[derive(Debug, Default)]
pub struct Auditing {
    /// Each log's last sequence number.
    last: [u64; 2],
    /// The record of the request whose handler is running, until that changes an item.
    pub request: Option<Record>,
    /// Records that the next write of this key, for this table, will carry.
    bound: Vec<(KeyBuf, TableId, Record)>,
    /// The newest record that an item carries. Used only while loading.
    carried: Option<Record>,
    /// The id of each shard's last batch.
    batches: BTreeMap<(Peer, Log), u64>,
    /// The time before which no further denials are accepted.
    refusals_at: Nanos,
}

impl Auditing {
    pub(crate) fn load_filed(&mut self, record: &Record) {
        let last = &mut self.last[record.log() as usize];
        *last = record.sequence.max(*last);
    }

    pub(crate) fn load_carried(&mut self, item: ItemRef<'_>) {
        if let Some(ValueRef::B(json)) = item.get(ATTRIBUTE)
            && let Ok(record) = serde_json::from_slice::<Record>(json)
            && self.carried.as_ref().is_none_or(|it| it.sequence < record.sequence)
        {
            self.carried = Some(record);
        }
    }

    /// Binds the running request's record to a new table's item, which is written only after its partitions' items.
    pub(crate) fn bind_creation(&mut self, table: TableId, name: &str) {
        let Some(record) = self.request.take() else { return };
        let mut key = KeyBuf::new();
        system_key(name, &mut key);
        self.bound.push((key, table, record));
    }

    /// Takes the record of a creation that was given up.
    pub fn unbind(&mut self, table: TableId) -> Option<Record> {
        self.bound.extract_if(.., |it| it.1 == table).next().map(|it| it.2)
    }

    /// Returns the item with the audit record that it must carry, if there is one. A record that does not fit is only
    /// stored as an item of its own.
    pub fn stamp(&self, key: &KeyBuf, item: &[u8]) -> Option<Vec<u8>> {
        let bound = self.bound.iter().find(|it| it.0 == *key).map(|it| &it.2);
        let record = bound.or(self.request.as_ref().filter(|_| is_node_list(key)))?;
        let record = Record { sequence: self.last[Log::Changes as usize] + 1, ..record.clone() };
        let json = serde_json::to_vec(&record).expect("plain data serializes");
        Item::from(ItemRef::trusted(item)).with(ATTRIBUTE, json).to_bytes().ok()
    }
}

impl Context {
    /// Binds the running request's record to its first write. No client-visible write was queued when the request
    /// began.
    pub fn bind_request(&mut self) {
        if self.audit.request.is_some()
            && let Some(write) = self.writes.iter().find(|it| it.shows && it.item.is_some())
            && let Some(record) = self.audit.request.take()
        {
            self.audit.bound.push((write.key.clone(), write.table, record));
        }
    }

    /// Binds a record to the write that was queued last, which no request has asked for.
    pub(crate) fn bind_own_change(&mut self, action: &str, detail: &str, now: Nanos) {
        let unix_millis = self.unix_millis(now);
        let sender = crate::audit::Sender::new("cluster", None);
        let record = Record { unix_millis, sender, ..Record::new(action, "", detail) };
        self.audit.bound.extend(self.writes.back().map(|it| (it.key.clone(), it.table, record)));
    }

    /// Files all records that are bound to this key, after its item was proposed. A record that stayed bound would
    /// displace that of the next change.
    pub fn proposed(&mut self, key: &KeyBuf) {
        let bound = self.audit.bound.extract_if(.., |it| it.0 == *key).map(|it| it.2);
        let records = bound.chain(self.audit.request.take_if(|_| is_node_list(key))).collect();
        self.file(records);
    }

    /// Files the record that the previous leader left unfiled, at the end of loading.
    pub(crate) fn file_carried(&mut self) {
        let last = self.audit.last[Log::Changes as usize];
        let unfiled = self.audit.carried.take().filter(|it| it.sequence > last);
        self.file(unfiled.into_iter().collect());
    }

    /// Stores a shard's batch of audit records, unless the rate limit or a full log forbids that. Returns true if an
    /// earlier call has stored it.
    pub fn file_batch(&mut self, from: Peer, id: u64, records: Vec<Record>, now: Nanos) -> bool {
        let Some(log) = records.first().map(Record::log) else { return true };
        if self.audit.batches.get(&(from, log)) == Some(&id) {
            return true;
        }
        if self.has_writes() || log == Log::Refusals && now < self.audit.refusals_at {
            return false;
        }
        if log == Log::Refusals {
            self.audit.refusals_at = now + records.len() as u64 * REFUSAL_NANOS;
        }
        self.audit.batches.insert((from, log), id);
        self.file(records);
        false
    }

    /// Queues the records' writes ahead of all other writes. None of those others files a record.
    fn file(&mut self, records: Vec<Record>) {
        let write = |key, item| Write { key, item, table: TableId(0), then: None, shows: true };
        let mut writes = Vec::new();
        for mut record in records {
            let log = record.log();
            self.audit.last[log as usize] += 1;
            record.sequence = self.audit.last[log as usize];
            // The deletion comes first, so that a change of leader cannot skip it.
            if record.sequence > RECORDS_MAX {
                writes.push(write(audit_key(log, record.sequence - RECORDS_MAX), None));
            }
            let item = json_item(AUDIT_KEY, &record).expect("a record's texts are bounded");
            writes.push(write(audit_key(log, record.sequence), Some(item)));
        }
        writes.into_iter().rev().for_each(|write| self.writes.push_front(write));
    }
}

/// Whether this is the node list's key. The shard proposes that item itself, while the request's handler runs.
fn is_node_list(key: &KeyBuf) -> bool {
    KeyRef::trusted(key.as_bytes()).partition_key() == NODES_KEY.as_bytes()
}
