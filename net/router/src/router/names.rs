//! The cache of tables by name, for the DynamoDB API. As with keys, every request looks each name up on MemDS, and
//! waits for the result only on a cache miss.

use std::collections::HashMap;
use std::sync::Arc;

use forebay_core::item::ItemRef;
use forebay_core::message::{ArchivedSettingsReply, ErrorCode, Question};
use forebay_core::table::{Derived, IndexKey, TableRecord, TableStatus};
use forebay_core::transaction::HOME_TABLE;
use forebay_dynamodb::Completion;

use super::Router;
use super::keys::message;
use super::lookups::{Asked, What};
use super::refusal::RouterRefusal;
use super::requests::{Caller, Stage};

/// A full cache is emptied.
const NAMES_MAX: usize = 64 * 1024;

/// A table's record, its indexes' keys, and what it holds if it is a derived table.
#[derive(Clone, Debug)]
struct Entry {
    /// As MemDS sent it.
    bytes: Arc<[u8]>,
    record: Arc<TableRecord>,
    index_keys: Arc<[IndexKey]>,
    derived: Option<Arc<Derived>>,
}

impl Entry {
    fn completion(&self) -> Completion {
        let record = Arc::clone(&self.record);
        match &self.derived {
            Some(derived) => Completion::Derived(record, Arc::clone(derived)),
            None if self.index_keys.is_empty() => Completion::Table(record),
            None => Completion::Indexed(record, Arc::clone(&self.index_keys)),
        }
    }
}

/// The cache. An entry may be stale; a [`Call`](forebay_dynamodb::Call) that notices asks for a fresh one.
#[derive(Debug, Default)]
pub(super) struct Names {
    tables: HashMap<String, Entry>,
    /// The base table and the derived table that were learned last: most answers repeat one.
    last: [Option<Entry>; 2],
}

impl Names {
    /// Takes in a record from MemDS. None if the bytes are no record.
    fn learn(&mut self, bytes: &[u8]) -> Option<&Entry> {
        let is_same = |entry: &Entry| *entry.bytes == *bytes;
        if let Some(at) = self.last.iter().position(|last| last.as_ref().is_some_and(is_same)) {
            return self.last[at].as_ref();
        }
        let item = ItemRef::validate(bytes).ok()?;
        let entry = match self.tables.get(TableRecord::name_in(item)?) {
            Some(known) if is_same(known) => known.clone(),
            _ => self.replace(item)?,
        };
        Some(self.last[usize::from(entry.derived.is_some())].insert(entry))
    }

    /// Decodes and caches a record that is new or has changed.
    fn replace(&mut self, item: ItemRef<'_>) -> Option<Entry> {
        let entry = Entry {
            bytes: item.bytes().into(),
            record: Arc::new(TableRecord::from_item(item).ok()?),
            index_keys: IndexKey::read_all(item).ok()?.into(),
            derived: Derived::from_item(item).ok()?.map(Arc::new),
        };
        self.forget(&entry.record.name);
        if self.tables.len() >= NAMES_MAX {
            *self = Names::default();
        }
        if entry.record.status != TableStatus::Deleting {
            self.tables.insert(entry.record.name.clone(), entry.clone());
        }
        Some(entry)
    }

    /// Forgets the table of a [`SettingsReply`](forebay_core::message::SettingsReply). Its indexes may have changed.
    pub(super) fn forget_configured(&mut self, payload: &[u8]) {
        let reply = message::<ArchivedSettingsReply<'_>>(payload).ok();
        let item = reply.and_then(|reply| ItemRef::validate(&reply.table).ok());
        if let Some(record) = item.and_then(|item| TableRecord::from_item(item).ok()) {
            self.forget(&record.name);
        }
    }

    pub(super) fn forget(&mut self, name: &str) {
        self.tables.remove(name);
        for last in &mut self.last {
            last.take_if(|entry| entry.record.name == name);
        }
    }
}

impl Router {
    /// Completes an HTTP call's task with the table of this name.
    pub(super) fn resolve(&mut self, caller: Caller, name: &str, is_fresh: bool) {
        if is_fresh {
            self.names.forget(name);
        }
        // With a cached name, no request waits for the answer.
        let mut asked = Asked {
            slot: u32::MAX,
            ticket: 0,
            table: Question::BY_NAME,
            what: What::CachedName,
            known: None,
        };
        if let Some(entry) = self.names.tables.get(name) {
            self.http.complete(&caller, entry.completion());
        } else {
            let Some(slot) = self.begin(caller, &[]) else { return };
            let request = self.requests.at(slot);
            request.stage = Stage::Table;
            asked = Asked { slot, ticket: request.ticket, what: What::Name, ..asked };
        }
        self.lookups.ask(asked, name.as_bytes());
    }

    /// Takes in the table of a MemDS server's answer about a name. False if the answer has none.
    pub(super) fn name_answered(&mut self, asked: &Asked, record: &[u8]) -> bool {
        let Some(entry) = self.names.learn(record) else { return false };
        let table = &entry.record;
        let Some(request) = self.requests.get(asked.slot, asked.ticket) else { return true };
        // The table of homes still answers retries while it drains.
        if table.status == TableStatus::Deleting && table.name != HOME_TABLE {
            self.refuse(
                asked.slot,
                &RouterRefusal::constant(ErrorCode::UnknownTable, "the table is being deleted"),
            );
            return true;
        }
        let caller = request.caller;
        self.requests.end(asked.slot);
        if self.routes.table(table.id.0).is_none() {
            self.routes.know_table(TableRecord::clone(table));
        }
        self.http.complete(&caller, entry.completion());
        true
    }
}

#[cfg(test)]
mod tests {
    use forebay_core::ids::TableId;
    use forebay_core::message::SettingsReply;
    use forebay_core::table::{Index, KeySchema, KeyType, Projected};

    use super::*;

    #[test]
    fn an_entry_follows_its_tables_indexes_and_ends_with_a_change_of_settings() {
        let schema = KeySchema::partition_only("id", KeyType::S);
        let record = TableRecord {
            id: TableId(1),
            name: "things".to_owned(),
            schema: schema.clone(),
            hash_seed: [1; 16],
            status: TableStatus::Active,
            created_unix_millis: 0,
            founded: false,
            capacity: None,
        };
        let (name, projected) = ("by-id".to_owned(), Projected::All);
        let index = Index {
            name,
            schema: schema.into(),
            projected,
            is_local: false,
            declared_capacity: None,
        };
        let mut names = Names::default();
        for indexes in [vec![], vec![index], vec![]] {
            names.learn(&IndexKey::add_all(&indexes, record.to_item()).to_bytes().unwrap());
            assert_eq!(names.tables["things"].index_keys.len(), indexes.len());
        }
        let reply = SettingsReply { table: &record.to_item().to_bytes().unwrap() };
        names.forget_configured(&rkyv::to_bytes::<rkyv::rancor::Failure>(&reply).unwrap());
        assert!(names.tables.is_empty());
    }
}
