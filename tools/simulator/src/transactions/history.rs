//! What clients asked and were told, what replicas applied, and the checks that compare the two.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write as _;

use forebay_core::changes::rows::{self, TransactionRow};
use forebay_core::ids::{GroupId, Slot};
use forebay_core::key::KeyRef;
use forebay_storage::store::ChosenEntry;

use super::graph::{self, Anomaly, Id, Operation, Version};
use super::keys::{self, ACCOUNTS, Change, Content, FLAGS, SPREAD_ACCOUNTS, Write};

/// How one request for a write has ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Answer {
    /// This request took effect.
    Committed,
    /// An earlier one with its token did.
    Replayed,
    /// No request with its token has taken effect so far.
    Cancelled,
    /// This request took no effect.
    Failed,
    /// The same, because another operation has its token.
    Mismatch,
    /// Also while it is under way, and after its client has died.
    Unknown,
}

/// An operation, as its client knows it.
#[derive(Debug, Default)]
struct Record {
    operation: Operation,
    writes: Vec<Write>,
    /// When each began, and its answer.
    requests: Vec<(u64, Answer)>,
    /// An earlier operation with the same token.
    rival: Option<Id>,
    /// For people: since the run began.
    began_millis: u64,
}

/// A chosen write of a key.
#[derive(Clone, Copy, Debug)]
struct Chosen {
    /// None for a deletion.
    content: Option<Content>,
    group: GroupId,
    effective_micros: Option<u64>,
    /// When a replica first applied it.
    applied: u64,
}

/// The requests, responses and applied writes of a run's transactions.
#[derive(Debug)]
pub(super) struct History {
    /// Orders events by true time, which no process's clock shows.
    ticks: u64,
    /// By id. The first stands for no operation.
    records: Vec<Record>,
    /// By key. A child's slots follow its parent's.
    chosen: Vec<BTreeMap<Slot, Chosen>>,
    /// By a key and the writer that the deletion expects.
    deleters: BTreeMap<(usize, Id), Id>,
    /// The last slot that has written each lock and each unfinished commit.
    attempt_slots: BTreeMap<Vec<u8>, Slot>,
    /// Those that exist: since when, and in which group.
    attempt_rows: BTreeMap<Vec<u8>, (u64, GroupId)>,
    /// The slots that have deleted a receipt.
    pub(super) expired_receipts: BTreeSet<(GroupId, Slot)>,
}

impl Default for History {
    fn default() -> History {
        let (ticks, deleters, attempt_slots, attempt_rows, expired_receipts) = Default::default();
        let (records, chosen) = (vec![Record::default()], vec![BTreeMap::new(); keys::COUNT]);
        History { ticks, records, chosen, deleters, attempt_slots, attempt_rows, expired_receipts }
    }
}

impl History {
    fn tick(&mut self) -> u64 {
        self.ticks += 1;
        self.ticks
    }

    /// Begins an operation: a read, if it has no writes. A deleted item names no writer, so only one operation may
    /// delete each version. Any other deletion becomes a put.
    pub(super) fn begin(&mut self, writes: &mut [Write], began_millis: u64) -> Id {
        let id = self.records.len();
        for write in writes.iter_mut().filter(|write| write.change == Change::Delete) {
            let version = write.expects.flatten().map(|writer| (write.key, writer));
            if version.is_none_or(|it| *self.deleters.entry(it).or_insert(id) != id) {
                write.change = Change::Put;
            }
        }
        let operation = Operation { began: self.tick(), ..Operation::default() };
        let (writes, requests) = (writes.to_vec(), Vec::new());
        self.records.push(Record { operation, writes, requests, rival: None, began_millis });
        id
    }

    /// Notes that an operation uses the token of an earlier one.
    pub(super) fn share_token(&mut self, id: Id, earlier: Id) {
        self.records[id].rival = Some(earlier);
    }

    /// Begins a request for a write, and returns its number.
    pub(super) fn request(&mut self, id: Id) -> usize {
        let began = self.tick();
        self.records[id].requests.push((began, Answer::Unknown));
        self.records[id].requests.len() - 1
    }

    pub(super) fn answer(&mut self, id: Id, request: usize, answer: Answer) {
        let (now, record) = (self.tick(), &mut self.records[id]);
        record.requests[request].1 = answer;
        if matches!(answer, Answer::Committed | Answer::Replayed) {
            record.operation.ended.get_or_insert(now);
        }
    }

    /// Ends a read.
    pub(super) fn found(&mut self, id: Id, items: &[(usize, Option<Content>)], is_plain: bool) {
        let (now, operation) = (self.tick(), &mut self.records[id].operation);
        let traceable = items.iter().filter(|(key, _)| !FLAGS.contains(key));
        operation.reads = traceable.map(|(key, it)| (*key, it.map(|it| it.writer))).collect();
        (operation.ended, operation.is_plain_read) = (Some(now), is_plain);
    }

    /// The writer of the key's item, for a condition that likely holds.
    pub(super) fn last_writer(&self, key: usize) -> Option<Id> {
        Some(self.chosen[key].last_key_value()?.1.content?.writer)
    }

    /// A member has applied this entry. Returns whether it writes one of the [`keys`].
    pub(super) fn applied(&mut self, entry: &ChosenEntry, now_nanos: u64) -> bool {
        let ChosenEntry { group, slot, effective_micros, .. } = *entry;
        match rows::transaction_row(&entry.key) {
            Some(TransactionRow::Attempt(_))
                if self.attempt_slots.get(&entry.key) < Some(&slot) =>
            {
                self.attempt_slots.insert(entry.key.clone(), slot);
                match entry.item {
                    Some(_) => self.attempt_rows.insert(entry.key.clone(), (now_nanos, group)),
                    None => self.attempt_rows.remove(&entry.key),
                };
            }
            Some(TransactionRow::Receipt(_)) if entry.item.is_none() => {
                self.expired_receipts.insert((group, slot));
            }
            _ => {}
        }
        // An index's row may have the same partition key, but has a sort key too.
        let key = KeyRef::validate(&entry.key).ok().filter(|it| it.sort_key().is_empty());
        let Some(key) = key.and_then(|it| keys::number(it.partition_key())) else { return false };
        let (content, applied) = (entry.item.as_ref().map(|it| Content::of(key, it)), self.tick());
        self.chosen[key].entry(slot).or_insert(Chosen {
            content,
            group,
            effective_micros,
            applied,
        });
        true
    }

    /// When the oldest lock or unfinished commit was applied, and its group.
    pub(super) fn oldest_attempt(&self) -> Option<(u64, GroupId)> {
        self.attempt_rows.values().copied().min()
    }

    fn describe(&self, id: Id) -> String {
        let Record { operation, writes, requests, began_millis, .. } = &self.records[id];
        let answers = Vec::from_iter(requests.iter().map(|(_, answer)| answer));
        match &operation.reads {
            reads if writes.is_empty() => format!("read {id} (at {began_millis} ms, {reads:?})"),
            _ => format!("operation {id} (at {began_millis} ms, {writes:?}, answered {answers:?})"),
        }
    }

    /// A key's writes, each with its operation. A Commit that was interrupted may write the same bytes again.
    fn writes_of(&self, key: usize) -> Result<Vec<(Id, Chosen)>, String> {
        let mut all: Vec<Chosen> = self.chosen[key].values().copied().collect();
        all.dedup_by_key(|chosen| chosen.content);
        let mut writes: Vec<(Id, Chosen)> = Vec::new();
        for chosen in all {
            let deleter = || self.deleters.get(&(key, writes.last()?.0)).copied();
            let id = chosen.content.map(|it| it.writer).or_else(deleter);
            let name = keys::name(key);
            writes.push((id.ok_or(format!("{name} is deleted against a condition"))?, chosen));
        }
        Ok(writes)
    }

    /// Checks everything. Unless `is_settled`, transactions may still be under way.
    pub(super) fn check(&self, is_settled: bool) -> Result<(), String> {
        let mut versions = vec![Vec::new(); keys::COUNT];
        let mut effects = vec![Vec::new(); self.records.len()];
        for key in (0..keys::COUNT).filter(|key| !FLAGS.contains(key)) {
            let writes = self.writes_of(key)?;
            self.check_times(key, &writes)?;
            for (writer, chosen) in writes {
                versions[key].push(Version { writer, is_deletion: chosen.content.is_none() });
                effects[writer].push((key, chosen));
            }
        }
        let took_effect =
            |id: Id| self.records[id].operation.ended.is_some() || !effects[id].is_empty();
        let mut operations = Vec::new();
        for (id, (record, effects)) in self.records.iter().zip(&effects).enumerate() {
            let checked = record.check(effects, is_settled);
            checked.map_err(|problem| format!("{} {problem}", self.describe(id)))?;
            if let Some(rival) = record.rival.filter(|it| took_effect(*it) && took_effect(id)) {
                let [first, second] = [rival, id].map(|it| self.describe(it));
                return Err(format!("one token has committed both {first} and {second}"));
            }
            let mut operation = record.operation.clone();
            if operation.ended.is_some() || !effects.is_empty() {
                let checks = record.writes.iter().filter_map(|it| Some((it.key, it.expects?)));
                let updates =
                    effects.iter().filter_map(|(key, it)| Some((*key, it.content?.from?)));
                operation.reads.extend(checks.chain(updates));
            }
            operations.push(operation);
        }
        graph::check(&operations, &versions).map_err(|anomaly| self.explain(&anomaly))?;
        for set in [ACCOUNTS, FLAGS, SPREAD_ACCOUNTS].into_iter().filter(|_| is_settled) {
            let last = |key: usize| self.chosen[key].last_key_value()?.1.content;
            keys::check_invariant(&set, &Vec::from_iter(set.clone().map(last)))
                .map_err(|problem| format!("the run ends with {problem}"))?;
        }
        Ok(())
    }

    /// **Rule (commit time).** No restore has a write without the one before it.
    fn check_times(&self, key: usize, writes: &[(Id, Chosen)]) -> Result<(), String> {
        for ((_, earlier), (id, later)) in writes.iter().zip(writes.iter().skip(1)) {
            let times = earlier.effective_micros.zip(later.effective_micros);
            if earlier.group == later.group && times.is_some_and(|(a, b)| a >= b) {
                let (operation, name) = (self.describe(*id), keys::name(key));
                return Err(format!("{operation} is dated before the previous write of {name}"));
            }
        }
        Ok(())
    }

    fn explain(&self, anomaly: &Anomaly) -> String {
        match anomaly {
            Anomaly::Unwritten(id, key) => {
                let (operation, name) = (self.describe(*id), keys::name(*key));
                format!("{operation} has found a state that {name} did not have meanwhile")
            }
            Anomaly::Cycle(cycle) => {
                let mut words = "the dependency graph has a cycle:".to_owned();
                for (id, edge) in cycle {
                    let _ = write!(words, "\n  {}, then by {edge:?}", self.describe(*id));
                }
                words
            }
        }
    }
}

impl Record {
    /// Compares the answers with the operation's chosen writes, which are in key order.
    fn check(&self, effects: &[(usize, Chosen)], is_settled: bool) -> Result<(), &'static str> {
        let count = |wanted| self.requests.iter().filter(|(_, answer)| *answer == wanted).count();
        if count(Answer::Committed) > 1 || effects.windows(2).any(|it| it[0].0 == it[1].0) {
            return Err("has taken effect twice");
        }
        let expected = self.writes.iter().filter(|write| write.is_traceable()).count();
        let first = effects.iter().map(|(_, it)| it.applied).chain(self.operation.ended).min();
        let Some(first) = first.filter(|_| !self.writes.is_empty()) else { return Ok(()) };
        let is_denial = |&(began, answer): &(u64, _)| answer == Answer::Cancelled && began > first;
        let times = Vec::from_iter(effects.iter().filter_map(|(_, it)| it.effective_micros));
        if count(Answer::Committed) + count(Answer::Unknown) == 0 {
            Err("has taken effect, although no request did")
        } else if self.requests.iter().any(is_denial) {
            Err("was cancelled after it had taken effect")
        } else if is_settled && effects.len() != expected {
            Err("is not whole")
        } else if times.iter().any(|time| *time != times[0]) {
            Err("has writes with different commit times")
        } else {
            Ok(())
        }
    }
}

#[cfg(test)]
mod tests {
    use super::Answer::{Cancelled, Committed, Failed, Replayed, Unknown};
    use super::*;

    /// Checks a transaction on keys 0 and 1 that wrote `keys` at tick 10. Its requests began at ticks 0 and 20.
    fn check(answers: &[Answer], keys: &[usize]) -> Result<(), &'static str> {
        let write = |key| Write { key, change: Change::Put, expects: None };
        let mut record = Record { writes: vec![write(0), write(1)], ..Record::default() };
        record.requests = (0..).step_by(20).zip(answers.iter().copied()).collect();
        record.operation.ended = answers.contains(&Committed).then_some(99);
        let chosen =
            Chosen { content: None, group: GroupId(7), effective_micros: None, applied: 10 };
        record.check(&Vec::from_iter(keys.iter().map(|key| (*key, chosen))), true)
    }

    #[test]
    fn answers_must_agree_with_the_chosen_writes() {
        for answers in [&[Committed][..], &[Unknown, Failed], &[Unknown, Replayed]] {
            assert_eq!(check(answers, &[0, 1]), Ok(()));
            assert_eq!(check(answers, &[1]), Err("is not whole"));
            assert_eq!(check(answers, &[0, 0, 1]), Err("has taken effect twice"));
        }
        assert_eq!(check(&[Unknown, Cancelled], &[]), Ok(()));
        assert_eq!(check(&[Committed], &[]), Err("is not whole"));
        assert_eq!(check(&[Committed, Committed], &[0, 1]), Err("has taken effect twice"));
        assert!(check(&[Failed], &[0, 1]).is_err() && check(&[Cancelled], &[0, 1]).is_err());
        assert!(check(&[Unknown, Cancelled], &[0, 1]).is_err());
    }
}
