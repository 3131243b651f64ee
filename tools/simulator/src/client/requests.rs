//! How a client builds its requests, as real frames.

use forebay_core::ids::GroupId;
use forebay_core::message::{
    BatchGetRequest, BatchOperation, BatchWriteRequest, CreateTableRequest, DeleteRequest,
    DescribeTableRequest, Eventual, GetRequest, PutRequest, ReturnValues, UpdateRequest,
};

use super::super::history::Call;
use super::super::items::{self, Name, PK, entry_name, register_name};
use super::super::workload::{Part, REGISTERS, Target, Workload};
use super::{BATCH_MAX, Client, Request, STALENESS_MILLIS, TABLE};

/// Whom a request may be sent to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Of {
    /// The leader of a group.
    Leader,
    /// Any member.
    Any,
    /// This node alone, whatever it says.
    Node(usize),
}

impl Client {
    /// Asks for the table or to make it, by chance.
    pub(super) fn ask_for_table(&mut self, now: u64, work: &mut Workload) {
        if self.random.chance(1, 2) {
            let create = CreateTableRequest {
                name: TABLE,
                partition_key: PK,
                partition_key_type: b'S',
                sort_key: "",
                sort_key_type: 0,
                partitions: work.first_partitions,
            };
            self.ask(GroupId::SYSTEM, Of::Leader, &create, Request::Table, now, work);
        } else {
            self.describe_table(now, work);
        }
    }

    /// The table is to be described, for the first time or again.
    pub(super) fn describe_table(&mut self, now: u64, work: &mut Workload) {
        let describe = DescribeTableRequest { name: TABLE };
        self.ask(GroupId::SYSTEM, Of::Leader, &describe, Request::Table, now, work);
    }

    pub(super) fn operate(
        &mut self,
        what: usize,
        key: usize,
        target: Target,
        now: u64,
        work: &mut Workload,
    ) {
        match what {
            0..18 => self.put(key, now, work),
            18..40 => self.swap(key, now, work),
            40..50 => self.exchange(key, now, work),
            50..57 => self.delete(key, now, work),
            70..85 => self.put_entry(now, work),
            57..62 | 85..89 => self.get(target, false, now, work),
            62..70 | 89..92 => self.get_eventually(target, Of::Any, now, work),
            92..96 => self.write_batch(key, now, work),
            _ => self.get_batch(key, now, work),
        }
    }

    fn put(&mut self, key: usize, now: u64, work: &mut Workload) {
        let value = work.value();
        let name = work.history.begin(self.number, key, Call::Write(value), now);
        self.send_put((&register_name(key), value), None, Part::Register(name), now, work);
    }

    fn swap(&mut self, key: usize, now: u64, work: &mut Workload) {
        let (from, to) = (work.guess(key, &mut self.random), work.value());
        let name = work.history.begin(self.number, key, Call::Swap { from, to }, now);
        let part = Part::Register(name);
        self.send_put((&register_name(key), to), Some(from), part, now, work);
    }

    fn put_entry(&mut self, now: u64, work: &mut Workload) {
        let entry = work.ledger.ask(self.number, now);
        let part = Part::EntryWrite(entry);
        self.send_put((&entry_name(entry), entry as u64), None, part, now, work);
    }

    fn send_put(
        &mut self,
        (name, value): (&str, u64),
        only_if: Option<Option<u64>>,
        part: Part,
        now: u64,
        work: &mut Workload,
    ) {
        let (group, epoch) = self.route(part.target(), work);
        let mut bytes = std::mem::take(&mut self.item);
        let put = PutRequest {
            table: work.table_id(),
            epoch,
            item: items::item(&mut bytes, name, value),
            condition: only_if.map(items::is),
            return_values: ReturnValues::None,
            return_old_on_failure: only_if.is_some(),
        };
        self.ask(group, Of::Leader, &put, Request::One(part), now, work);
        self.item = bytes;
    }

    fn exchange(&mut self, key: usize, now: u64, work: &mut Workload) {
        let value = work.value();
        let name = work.history.begin(self.number, key, Call::Exchange(value), now);
        let (group, epoch) = self.route(Target::Register(key), work);
        let mut bytes = std::mem::take(&mut self.item);
        let update = UpdateRequest {
            table: work.table_id(),
            epoch,
            key: items::key_item(&mut bytes, &register_name(key)),
            update: items::exchange(value),
            condition: None,
            return_values: ReturnValues::AllOld,
            return_old_on_failure: false,
        };
        let request = Request::One(Part::Register(name));
        self.ask(group, Of::Leader, &update, request, now, work);
        self.item = bytes;
    }

    fn delete(&mut self, key: usize, now: u64, work: &mut Workload) {
        let name = work.history.begin(self.number, key, Call::Delete, now);
        let (group, epoch) = self.route(Target::Register(key), work);
        let mut bytes = std::mem::take(&mut self.item);
        let delete = DeleteRequest {
            table: work.table_id(),
            epoch,
            key: items::key_item(&mut bytes, &register_name(key)),
            condition: None,
            return_values: ReturnValues::None,
            return_old_on_failure: false,
        };
        let request = Request::One(Part::Register(name));
        self.ask(group, Of::Leader, &delete, request, now, work);
        self.item = bytes;
    }

    fn part_of(&self, target: Target, now: u64, work: &mut Workload) -> (Part, Name) {
        match target {
            Target::Register(key) => {
                let name = work.history.begin(self.number, key, Call::Read, now);
                (Part::Register(name), register_name(key))
            }
            Target::Entry(entry) => (Part::EntryRead(work.ledger.read(entry)), entry_name(entry)),
        }
    }

    pub(super) fn get(&mut self, target: Target, audits: bool, now: u64, work: &mut Workload) {
        let (part, name) = self.part_of(target, now, work);
        let (group, epoch) = self.route(target, work);
        let mut bytes = std::mem::take(&mut self.item);
        let get = GetRequest {
            table: work.table_id(),
            epoch,
            key: items::key_item(&mut bytes, &name),
            projection: None,
            consistent: true,
        };
        let request = Request::Get { part, target, audits };
        self.ask(group, Of::Leader, &get, request, now, work);
        self.item = bytes;
    }

    /// One of a single node is part of the last reading.
    pub(super) fn get_eventually(&mut self, target: Target, of: Of, now: u64, work: &mut Workload) {
        let name = match target {
            Target::Register(key) => register_name(key),
            Target::Entry(entry) => entry_name(entry),
        };
        let (group, epoch) = self.route(target, work);
        let mut bytes = std::mem::take(&mut self.item);
        let read = GetRequest {
            table: work.table_id(),
            epoch,
            key: items::key_item(&mut bytes, &name),
            projection: None,
            consistent: false,
        };
        let age_max = STALENESS_MILLIS[self.random.below(STALENESS_MILLIS.len())];
        let eventual = Eventual { read, staleness_max_millis: age_max };
        let request = Request::Eventual { target, age_max };
        self.ask(group, of, &eventual, request, now, work);
        self.item = bytes;
    }

    /// Where a batch goes. Of several partitions it names none's epoch.
    fn route_all(&mut self, parts: &[Part], work: &Workload) -> (GroupId, u64) {
        let (group, epoch) = self.route(parts[0].target(), work);
        let is_one = parts.iter().all(|part| self.route(part.target(), work).0 == group);
        (group, if is_one { epoch } else { 0 })
    }

    fn write_batch(&mut self, key: usize, now: u64, work: &mut Workload) {
        let count = 2 + self.random.below(BATCH_MAX - 1);
        let (mut parts, mut bytes) = (Vec::new(), Vec::new());
        for index in 0..count {
            let mut item = Vec::new();
            if index % 2 == 1 {
                let entry = work.ledger.ask(self.number, now);
                items::item(&mut item, &entry_name(entry), entry as u64);
                bytes.push((false, item));
                parts.push(Part::EntryWrite(entry));
                continue;
            }
            // No key twice.
            let key = (key + index) % REGISTERS;
            let delete = self.random.chance(1, 4);
            let call = if delete { Call::Delete } else { Call::Write(work.value()) };
            match call {
                Call::Write(value) => items::item(&mut item, &register_name(key), value),
                _ => items::key_item(&mut item, &register_name(key)),
            };
            bytes.push((delete, item));
            parts.push(Part::Register(work.history.begin(self.number, key, call, now)));
        }
        let operations =
            bytes.iter().map(|(delete, bytes)| BatchOperation { delete: *delete, bytes }).collect();
        let (group, epoch) = self.route_all(&parts, work);
        let batch = BatchWriteRequest { table: work.table_id(), epoch, operations };
        self.ask(group, Of::Leader, &batch, Request::Many(parts), now, work);
    }

    fn get_batch(&mut self, key: usize, now: u64, work: &mut Workload) {
        let mut targets = vec![Target::Register(key), Target::Register((key + 1) % REGISTERS)];
        if work.ledger.len() > 0 {
            targets.push(Target::Entry(self.random.below(work.ledger.len())));
        }
        let (mut parts, mut keys) = (Vec::new(), Vec::new());
        for target in targets {
            let (part, name) = self.part_of(target, now, work);
            let mut bytes = Vec::new();
            items::key_item(&mut bytes, &name);
            keys.push(bytes);
            parts.push(part);
        }
        let keys = keys.iter().map(Vec::as_slice).collect();
        let (group, epoch) = self.route_all(&parts, work);
        let batch = BatchGetRequest { table: work.table_id(), epoch, keys, projection: None };
        self.ask(group, Of::Leader, &batch, Request::Many(parts), now, work);
    }
}
