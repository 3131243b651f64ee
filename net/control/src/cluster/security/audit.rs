//! Appends to the audit log, whose records are items of the system group.
//!
//! An entry of the system group's Paxos log writes only one item, so a change and a separate audit record cannot be
//! written atomically. Instead, the item that a request changes carries the request's record in its attribute `audit`.
//! The next entries then *file* the record: they store it as an item of its own. A new leader that finds an unfiled
//! record files it before any other write. No change is therefore chosen without its record, and no record of a change
//! without that change.

use std::collections::BTreeMap;

use forebay_core::ids::TableId;
use forebay_core::item::{Item, ItemRef, ValueRef};
use forebay_core::key::{KeyBuf, KeyRef};
use forebay_core::liveness::Peer;
use forebay_core::time::Nanos;

use crate::audit::{Log, Record};
use crate::cluster::items::{AUDIT_KEY, NODES_KEY, audit_key, json_item};
use crate::cluster::{Context, Write, system_key};

/// The number of records that each of the two audit logs keeps. One log has the accepted changes, and the other has the
/// denied and failed requests.
pub(crate) const RECORDS_MAX: u64 = 50_000;
/// The rate limit for audit records of denied or failed requests, as the average time between two such records. A
/// cluster thus records at most five such requests a second.
const REFUSAL_NANOS: u64 = 200 * Nanos::PER_MILLI;
const ATTRIBUTE: &str = "audit";

/// The state that the system group's leader keeps in order to append to the audit log.
#[derive(Debug, Default)]
pub struct Auditing {
    /// The last sequence number in each of the two audit logs, indexed by `Log`.
    last: [u64; 2],
    /// The audit record of the request that is being handled. The field becomes None when the record is attached to the
    /// request's first write.
    pub request: Option<Record>,
    /// Audit records that are attached to queued writes, each with the item key and the table of its write. The next
    /// item that is written under that key carries the record in its attribute `audit`.
    bound: Vec<(KeyBuf, TableId, Record)>,
    /// The newest audit record found in the attribute `audit` of any item. Used only while a new leader loads the
    /// items.
    carried: Option<Record>,
    /// For each shard and each of the two audit logs, the id of the last batch of records that was accepted from that
    /// shard. The id is kept to recognise a repeated batch.
    batches: BTreeMap<(Peer, Log), u64>,
    /// The time before which the rate limit admits no further records of denied or failed requests.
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

    /// Attaches the current request's audit record to the item of a new table. That item is not the request's first
    /// write, because it is written after the items of the table's partitions.
    pub(crate) fn bind_creation(&mut self, table: TableId, name: &str) {
        let Some(record) = self.request.take() else { return };
        let mut key = KeyBuf::new();
        system_key(name, &mut key);
        self.bound.push((key, table, record));
    }

    /// Removes and returns the audit record that was attached to a table's creation, after that creation was cancelled.
    pub fn unbind(&mut self, table: TableId) -> Option<Record> {
        self.bound.extract_if(.., |it| it.1 == table).next().map(|it| it.2)
    }

    /// Returns a copy of `item` whose attribute `audit` holds the audit record that is attached to the write of `key`.
    /// None if no record is attached, or if the item would become too large. In the second case, the record is stored
    /// only as an item of its own.
    pub fn stamp(&self, key: &KeyBuf, item: &[u8]) -> Option<Vec<u8>> {
        let bound = self.bound.iter().find(|it| it.0 == *key).map(|it| &it.2);
        let record = bound.or(self.request.as_ref().filter(|_| is_node_list(key)))?;
        let record = Record { sequence: self.last[Log::Changes as usize] + 1, ..record.clone() };
        let json = serde_json::to_vec(&record).expect("plain data serializes");
        Item::from(ItemRef::trusted(item)).with(ATTRIBUTE, json).to_bytes().ok()
    }
}

impl Context {
    /// Attaches the current request's audit record to the request's first write. Only writes whose effect later
    /// requests can see (`shows`) count. No such write was queued when the request began, so the first one in the queue
    /// belongs to this request.
    pub fn bind_request(&mut self) {
        if self.audit.request.is_some()
            && let Some(write) = self.writes.iter().find(|it| it.shows && it.item.is_some())
            && let Some(record) = self.audit.request.take()
        {
            self.audit.bound.push((write.key.clone(), write.table, record));
        }
    }

    /// Attaches an audit record to the write that was queued last. This is for changes that the cluster makes by
    /// itself, without a request.
    pub(crate) fn bind_own_change(&mut self, action: &str, detail: &str, now: Nanos) {
        let unix_millis = self.unix_millis(now);
        let sender = crate::audit::Sender::new("cluster", None);
        let record = Record { unix_millis, sender, ..Record::new(action, "", detail) };
        self.audit.bound.extend(self.writes.back().map(|it| (it.key.clone(), it.table, record)));
    }

    /// Called after the item with this key was proposed. Queues all audit records that were attached to the key, to be
    /// stored as items of their own. If a record stayed attached, the key's next write would carry it instead of its
    /// own record.
    pub fn proposed(&mut self, key: &KeyBuf) {
        let bound = self.audit.bound.extract_if(.., |it| it.0 == *key).map(|it| it.2);
        let records = bound.chain(self.audit.request.take_if(|_| is_node_list(key))).collect();
        self.file(records);
    }

    /// Called when a new leader has loaded all items. If an item carries an audit record that the previous leader did
    /// not store as an item of its own, queues that write.
    pub(crate) fn file_carried(&mut self) {
        let last = self.audit.last[Log::Changes as usize];
        let unfiled = self.audit.carried.take().filter(|it| it.sequence > last);
        self.file(unfiled.into_iter().collect());
    }

    /// Queues the writes for a batch of audit records that the shard `from` has sent. `id` identifies the batch. Does
    /// nothing while a change that later requests can see is still queued. Also does nothing if the batch has denied or
    /// failed requests, and their rate limit admits none yet. Returns true only if the batch is empty, or an earlier
    /// call has already queued it. The call that queues the batch returns false, so the batch is confirmed only by a
    /// later call.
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

    /// Numbers the audit records, and queues their writes ahead of all other writes. The queue holds no write of an
    /// earlier audit record, so the records stay in order.
    fn file(&mut self, records: Vec<Record>) {
        let write = |key, item| Write { key, item, table: TableId(0), then: None, shows: true };
        let mut writes = Vec::new();
        for mut record in records {
            let log = record.log();
            self.audit.last[log as usize] += 1;
            record.sequence = self.audit.last[log as usize];
            // If the audit log is full, delete its oldest record. The deletion comes before the new record, so that a
            // change of leader between the two writes cannot skip the deletion.
            if record.sequence > RECORDS_MAX {
                writes.push(write(audit_key(log, record.sequence - RECORDS_MAX), None));
            }
            let item = json_item(AUDIT_KEY, &record).expect("a record's texts are bounded");
            writes.push(write(audit_key(log, record.sequence), Some(item)));
        }
        writes.into_iter().rev().for_each(|write| self.writes.push_front(write));
    }
}

/// Whether this is the key of the node list's item. That item bypasses the write queue: the shard proposes it directly,
/// while the request is being handled.
fn is_node_list(key: &KeyBuf) -> bool {
    KeyRef::trusted(key.as_bytes()).partition_key() == NODES_KEY.as_bytes()
}
