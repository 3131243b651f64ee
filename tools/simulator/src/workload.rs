//! The state that all clients of a run share: the table, its description, and the recorded responses.

use std::collections::BTreeMap;

use forebay_core::ids::GroupId;
use forebay_core::key::KeyBuf;
use forebay_core::routing::KeyRange;
use forebay_core::split::Split;
use forebay_core::table::{PartitionDescription, TableDescription};
use forebay_storage::sim_disk::SimRandom;

use super::client::{Passing, Spending};
use super::history::{Call, History, OpName, Outcome};
use super::items::{Name, entry_name, register_name};
use super::ledger::{Ledger, Reading};
use super::staleness::Staleness;

/// Keys that are written again and again. Few, so that clients meet.
pub(super) const REGISTERS: usize = 12;

/// What a run is doing.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Stage {
    /// The first client makes the table.
    Setup,
    /// All work, and things go wrong.
    Work,
    /// What is under way ends; nothing new begins.
    Drain,
    /// Every key is read once more.
    Audit,
    /// All is read.
    Over,
}

/// A key to be read in the end.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Target {
    Register(usize),
    Entry(usize),
}

impl Target {
    pub(super) fn name(self) -> Name {
        match self {
            Target::Register(key) => register_name(key),
            Target::Entry(entry) => entry_name(entry),
        }
    }
}

/// What a request does to one key.
#[derive(Clone, Copy, Debug)]
pub(super) enum Part {
    Register(OpName),
    EntryWrite(usize),
    EntryRead(Reading),
}

impl Part {
    pub(super) fn target(self) -> Target {
        match self {
            Part::Register(name) => Target::Register(name.key),
            Part::EntryWrite(entry) => Target::Entry(entry),
            Part::EntryRead(reading) => Target::Entry(reading.entry),
        }
    }

    /// The key that it is about.
    pub(super) fn name(self) -> Name {
        self.target().name()
    }
}

/// Counts for people.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Operations {
    /// Clients wanted so many.
    pub wanted: u64,
    /// No connection was open, or too much was under way.
    pub not_sent: u64,
    /// Answered.
    pub answered: u64,
    /// Refused without effect.
    pub refused: u64,
    /// Nobody knows.
    pub unknown: u64,
    /// Pages of range reads that were answered.
    pub pages: u64,
    /// Eventual reads that were answered.
    pub eventual: u64,
    /// Eventual reads that a replica refused because its state was too old.
    pub too_stale: u64,
}

/// The table and the history that all clients share.
#[derive(Debug)]
pub(super) struct Workload {
    pub(super) stage: Stage,
    pub(super) table: Option<TableDescription>,
    pub(super) history: History,
    pub(super) ledger: Ledger,
    pub(super) staleness: Staleness,
    pub(super) operations: Operations,
    /// What each register held when somebody last heard of it.
    last_seen: Vec<Option<u64>>,
    next_value: u64,
    /// Keys to be read in the end, and those under way.
    pub(super) targets: Vec<Target>,
    pub(super) auditing: usize,
    /// Whose replicas are read in the end, whoever leads.
    pub(super) reread: Option<usize>,
    /// The first thing that must not be.
    pub(super) violation: Option<String>,
    /// Refusals by code, for people.
    pub(super) refusals: BTreeMap<&'static str, u64>,
    /// The latest beginning of a write, and of a read, that succeeded.
    pub(super) last_write: u64,
    pub(super) last_read: u64,
    /// Of a table that comes and goes.
    pub(super) passing: Passing,
    /// Of a table that has a limit.
    pub(super) spending: Spending,
    /// How many partitions the table is created with.
    pub(super) first_partitions: u32,
    /// The clients begin no writes.
    pub(super) is_paused: bool,
    /// As they are by now, in key order.
    pub(super) partitions: Vec<Partition>,
}

/// As a new table has them.
pub(super) fn partitions_of(table: &TableDescription) -> Vec<Partition> {
    let partition = |founded: &PartitionDescription| Partition {
        group: founded.group,
        range: KeyRange::of_hashes(founded.hash_first, founded.hash_last),
        written: 0,
    };
    table.partitions.iter().map(partition).collect()
}

/// A partition of a table.
#[derive(Debug)]
pub(super) struct Partition {
    group: GroupId,
    pub(super) range: KeyRange,
    /// The latest beginning of a write that succeeded.
    pub(super) written: u64,
}

impl Partition {
    /// Whether this group has it.
    pub(super) fn is_of(&self, group: GroupId) -> bool {
        self.group == group
    }
}

impl Workload {
    pub(super) fn new() -> Workload {
        Workload {
            stage: Stage::Setup,
            table: None,
            history: History::new(REGISTERS),
            ledger: Ledger::default(),
            staleness: Staleness::default(),
            operations: Operations::default(),
            last_seen: vec![None; REGISTERS],
            next_value: 1,
            targets: Vec::new(),
            auditing: 0,
            reread: None,
            violation: None,
            refusals: BTreeMap::new(),
            last_write: 0,
            last_read: 0,
            passing: Passing::default(),
            spending: Spending::default(),
            first_partitions: 0,
            is_paused: false,
            partitions: Vec::new(),
        }
    }

    /// As it was when it was made.
    pub(super) fn table(&self) -> &TableDescription {
        self.table.as_ref().expect("the work begins when the table is there")
    }

    pub(super) fn table_id(&self) -> u64 {
        self.table().id.0
    }

    /// As it is ordered among all keys of the table.
    pub(super) fn encoded(&self, target: Target) -> KeyBuf {
        let mut key = KeyBuf::new();
        let name = target.name();
        key.set_partition(&self.table().hash_seed, name.as_bytes()).expect("a short name");
        key
    }

    /// The table is there.
    pub(super) fn made_table(&mut self, table: TableDescription) {
        self.partitions = partitions_of(&table);
        self.table = Some(table);
    }

    /// Whether it is a group of the table, or the system group.
    pub(super) fn has_group(&self, group: GroupId) -> bool {
        let mut partitions = self.partitions.iter().chain(&self.spending.partitions);
        group == GroupId::SYSTEM || partitions.any(|one| one.group == group)
    }

    /// A member has applied this split of a group's partition. Whether that is news.
    pub(super) fn divide(&mut self, parent: GroupId, split: &Split) -> bool {
        let is_meant = |one: &Partition| one.group == parent && one.range == *split.range();
        let lists = [&mut self.partitions, &mut self.spending.partitions];
        let found =
            lists.into_iter().find_map(|list| Some((list.iter().position(is_meant)?, list)));
        let Some((at, partitions)) = found else { return false };
        let group = split.child(parent).expect("it was divided").group;
        let written = partitions[at].written;
        partitions[at].range = split.lower();
        partitions.insert(at + 1, Partition { group, range: split.upper(), written });
        true
    }

    /// A value that was never used.
    pub(super) fn value(&mut self) -> u64 {
        self.next_value += 1;
        self.next_value
    }

    /// What a swap should expect: often what is there.
    pub(super) fn guess(&self, key: usize, random: &mut SimRandom) -> Option<u64> {
        if random.chance(1, 16) { None } else { self.last_seen[key] }
    }

    pub(super) fn broken(&mut self, what: Result<(), String>) {
        if let Err(what) = what {
            self.violation.get_or_insert(what);
        }
    }

    /// Something is known of a part of a request that began at `began`.
    pub(super) fn ended(&mut self, part: Part, outcome: Outcome, began: u64, now: u64) {
        match outcome {
            Outcome::Unknown => self.operations.unknown += 1,
            Outcome::NoEffect => self.operations.refused += 1,
            Outcome::Found(_) | Outcome::Done => {
                self.operations.answered += 1;
                let is_write = match part {
                    Part::Register(name) => self.history.call(name) != Call::Read,
                    Part::EntryWrite(_) => true,
                    Part::EntryRead(_) => false,
                };
                let last = if is_write { &mut self.last_write } else { &mut self.last_read };
                *last = began.max(*last);
                if is_write {
                    let key = self.encoded(part.target());
                    let mut partitions = self.partitions.iter_mut();
                    let partition = partitions.find(|one| one.range.contains(key.as_bytes()));
                    let written = &mut partition.expect("every key is held").written;
                    *written = began.max(*written);
                }
            }
        }
        match part {
            Part::Register(name) => {
                let call = self.history.call(name);
                self.history.end(name, outcome, now);
                match outcome {
                    Outcome::Found(found) if matches!(call, Call::Read | Call::Swap { .. }) => {
                        self.last_seen[name.key] = found;
                    }
                    Outcome::Found(_) | Outcome::Done => {
                        self.last_seen[name.key] = call.leaves().flatten();
                    }
                    Outcome::Unknown | Outcome::NoEffect => {}
                }
            }
            Part::EntryWrite(entry) => {
                let known = match outcome {
                    Outcome::Done => self.ledger.acknowledged(entry, now),
                    Outcome::NoEffect => self.ledger.refused(entry),
                    Outcome::Unknown => Ok(()),
                    Outcome::Found(_) => unreachable!("a put finds nothing"),
                };
                self.broken(known);
            }
            Part::EntryRead(reading) => {
                if let Outcome::Found(found) = outcome {
                    let known = self.ledger.found(reading, found.is_some(), now);
                    self.broken(known);
                }
            }
        }
    }

    /// What is to be read in the end.
    pub(super) fn begin_audit(&mut self) {
        self.targets.extend((0..self.ledger.len()).map(Target::Entry));
        self.targets.extend((0..REGISTERS).map(Target::Register));
        self.stage = Stage::Audit;
    }

    /// Everything is to be read once more, of this node's replicas.
    pub(super) fn begin_to_reread(&mut self, node: usize) {
        self.reread = Some(node);
        self.begin_audit();
    }

    /// Whether all was read.
    pub(super) fn audit_is_over(&self) -> bool {
        self.stage == Stage::Audit && self.targets.is_empty() && self.auditing == 0
    }
}
