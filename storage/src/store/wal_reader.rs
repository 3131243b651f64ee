//! The WAL reader: reads back entries that have left memory, for a follower that fell behind and for catch-up.
//!
//! ```text
//!   searches    a b  c        d                                 e
//!   WAL      ───┴─┴──┴────────┴─────────────────────────────────┴──────┤
//!               └ 256 KiB ┘ ─► serves a, b and c, later d too   └ a second pass, far ahead
//! ```
//!
//! A shard that was away lacks entries of all its groups, which are interleaved in the WAL. So each request is a
//! *search*, and one *pass* serves all searches whose position it crosses. The pass always continues at the lowest
//! position, which gathers the searches. A second pass serves the highest one if that is far ahead, so that a follower
//! that lacks little does not wait for one that lacks much.
//!
//! A search returns a gapless, possibly empty prefix of its range: each entry under the ballot that this member
//! last accepted, as far as the WAL has it durably and intact. The result may be outdated when it arrives, so
//! the caller checks whether it still needs it. A request for the rest continues where the search ended.
//!
//! **Corruption.** If the next entry's batch is unreadable, [`WalReader::take_unreadable`] reports it, and the
//! follower needs a snapshot. The next checkpoint makes that range unnecessary for recovery.

use std::collections::BTreeMap;
use std::ops::Range;

use forebay_core::entry::{Entry, LoggedEntry};
use forebay_core::ids::{Ballot, GroupId, Lsn, Slot};

use super::disk_queue::DiskQueue;
use super::{Checkpointer, GroupOrdinal, Groups, Repair, Wal};
use crate::block::{DiskDone, OpId};
use crate::log::reader::{ChainStep, LogFrom};
use crate::log::{LogConfig, LogRecord, RecordKind};
use crate::notice;

/// The token of catch-up's reads, which no caller uses.
pub(super) const OWN_TOKEN: u64 = u64::MAX;
/// The searches return their entries when they have found so much together.
const ENTRIES_BYTES_MAX: usize = 1 << 20;
/// And after so many disk reads, so that followers make steady progress where their entries are rare.
const READS_MAX: u32 = 32;
/// A search that is so far ahead of the first pass gets the second.
const FAR_BYTES: u64 = 16 << 20;

/// What [`Store::read_entries`](crate::store::Store::read_entries) found.
#[derive(Debug)]
pub struct PastEntries {
    /// The group.
    pub group: GroupOrdinal,
    /// As it was asked with.
    pub token: u64,
    /// The first slot asked for.
    pub first: Slot,
    /// Of each slot from there on: what its record was, its origin, and where its payload is.
    found: Vec<(RecordKind, Ballot, Range<usize>)>,
    bytes: Vec<u8>,
}

impl PastEntries {
    /// The entry of a slot, if it was found.
    #[must_use]
    pub fn get(&self, slot: Slot) -> Option<Entry<'_>> {
        self.logged_entry(slot).map(|it| it.entry)
    }

    /// The same with its retry record.
    #[must_use]
    pub fn logged_entry(&self, slot: Slot) -> Option<LoggedEntry<'_>> {
        let index = slot.0.checked_sub(self.first.0)?;
        let (kind, _, at) = self.found.get(usize::try_from(index).ok()?)?;
        LoggedEntry::decode(kind.0, &self.bytes[at.clone()])
    }

    /// Under which the entry of a slot that was found was proposed for the first time.
    #[must_use]
    pub fn origin(&self, slot: Slot) -> Option<Ballot> {
        let index = slot.0.checked_sub(self.first.0)?;
        Some(self.found.get(usize::try_from(index).ok()?)?.1)
    }

    /// How many entries were found, from the first slot on.
    #[must_use]
    pub fn count(&self) -> usize {
        self.found.len()
    }
}

/// Where a group's next entry is looked for.
#[derive(Clone, Copy, Debug)]
struct Position {
    slot: Slot,
    ballot: Ballot,
    /// The last slot that lies from `run_lsn` on under that ballot.
    run_last: Slot,
    run_lsn: Lsn,
    /// The first batch that may hold the entry.
    lsn: Lsn,
}

impl Position {
    /// The start of the slot's run, or further on if an `earlier` search has come there.
    fn find(
        groups: &Groups,
        group: GroupOrdinal,
        slot: Slot,
        earlier: Option<Position>,
    ) -> Option<Position> {
        let (run_lsn, ballot, run_last) =
            groups.get(group).member.as_ref()?.positions.find(slot)?;
        let same = earlier.filter(|it| (it.slot, it.ballot, it.run_lsn) == (slot, ballot, run_lsn));
        Some(Position { slot, ballot, run_last, run_lsn, lsn: same.map_or(run_lsn, |it| it.lsn) })
    }
}

/// One request, and what was found for it.
#[derive(Debug)]
struct Search {
    past: PastEntries,
    last: Slot,
    next: Position,
    /// The batches that are being parsed began at or before its position.
    is_served: bool,
    is_done: bool,
}

impl Search {
    /// Takes a record of its group from the batch at `lsn`, if that is the next entry.
    fn take(&mut self, record: &LogRecord<'_>, lsn: Lsn, groups: &Groups) {
        let (header, next, past) = (&record.header, &mut self.next, &mut self.past);
        if !self.is_served
            || lsn < next.lsn
            || (header.slot, header.ballot) != (next.slot, next.ballot)
        {
            return;
        }
        let at = past.bytes.len();
        past.bytes.extend_from_slice(record.payload);
        past.found.push((header.kind, header.origin, at..past.bytes.len()));
        (next.slot, next.lsn) = (next.slot.next(), lsn);
        self.is_done = next.slot > self.last;
        if !self.is_done && next.slot > next.run_last {
            match Position::find(groups, past.group, next.slot, Some(*next)) {
                Some(found) => *next = found,
                None => self.is_done = true,
            }
            // After compaction, a later slot can lie earlier in the WAL.
            self.is_served = next.lsn > lsn;
        }
        self.is_served &= !self.is_done;
    }
}

/// A sequential read of the WAL.
#[derive(Debug, Default)]
struct Pass {
    log: Option<LogFrom>,
    /// The disk read in flight.
    op: Option<OpId>,
}

/// Reads past entries from the WAL.
#[derive(Debug)]
pub struct WalReader {
    log_config: LogConfig,
    /// By group and token.
    searches: BTreeMap<(GroupId, u64), Search>,
    /// Where each group's last search ended.
    ended_at: BTreeMap<GroupOrdinal, Position>,
    passes: [Pass; 2],
    /// A search was added, or a disk read has finished.
    is_due: bool,
    /// Disk reads since the searches last returned their entries.
    reads: u32,
    /// Results for the shell.
    past_entries: Vec<PastEntries>,
    /// The result of the read with [`OWN_TOKEN`].
    catch_up_entries: Option<PastEntries>,
    /// See [`WalReader::take_unreadable`].
    unreadable: Vec<(GroupOrdinal, Slot)>,
}

impl WalReader {
    pub(super) fn new(log_config: LogConfig) -> WalReader {
        WalReader {
            log_config,
            searches: BTreeMap::new(),
            ended_at: BTreeMap::new(),
            passes: Default::default(),
            is_due: false,
            reads: 0,
            past_entries: Vec::new(),
            catch_up_entries: None,
            unreadable: Vec::new(),
        }
    }

    pub(super) fn take_catch_up_entries(&mut self) -> Option<PastEntries> {
        self.catch_up_entries.take()
    }

    /// The group leaves this shard.
    pub(super) fn forget(&mut self, group: GroupOrdinal) {
        self.finish(|search| search.past.group == group);
        self.ended_at.remove(&group);
        self.unreadable.retain(|(of, _)| *of != group);
    }

    /// See [`Store::read_entries`](crate::store::Store::read_entries).
    pub(super) fn read_entries(
        &mut self,
        group: GroupOrdinal,
        (first, last): (Slot, Slot),
        token: u64,
        groups: &Groups,
        wal: &Wal,
    ) -> bool {
        let next = Position::find(groups, group, first, self.ended_at.remove(&group));
        let Some(next) = next.filter(|it| it.lsn < wal.log().durable_lsn()) else { return false };
        let past = PastEntries { group, token, first, found: Vec::new(), bytes: Vec::new() };
        let search = Search { past, last, next, is_served: false, is_done: false };
        self.searches.insert((groups.id(group), token), search);
        self.is_due = true;
        true
    }

    /// Starts the next disk reads. It runs at the end of a turn, so that they serve all of the turn's requests.
    pub(super) fn step(&mut self, wal: &mut Wal, disk: &mut DiskQueue) {
        if !std::mem::take(&mut self.is_due) {
            return;
        }
        let positions = || self.searches.values().map(|search| search.next.lsn);
        let lowest = positions().min();
        let far = positions().max().filter(|lsn| Some(*lsn) > lowest.map(|it| it.after(FAR_BYTES)));
        let run_bytes = self.log_config.run_bytes();
        let ends = self.searches.values().map(|Search { last, next, .. }| {
            if *last <= next.run_last { next.run_lsn.after(run_bytes) } else { Lsn(u64::MAX) }
        });
        let limits = (ends.max().unwrap_or_default(), wal.log().durable_lsn());
        for (index, from) in [lowest, far].into_iter().enumerate() {
            let pass = &mut self.passes[index];
            if pass.op.is_some() {
                continue;
            }
            if let Some(log) = pass.log.take_if(|log| !from.is_some_and(|lsn| log.brings(lsn))) {
                log.end(wal.spare_bufs());
            }
            let Some(from) = from else { continue };
            let log = pass.log.get_or_insert_with(|| LogFrom::batch(self.log_config, from));
            let op = disk.next_op();
            if let Some(read) = log.read(limits, op, wal.spare_bufs()) {
                disk.push(read);
                pass.op = Some(op);
            } else {
                // The batch claims to extend beyond the durable WAL.
                (pass.log, self.is_due) = (None, true);
                self.finish(|search| search.next.lsn == from);
            }
        }
    }

    /// Whether the operation is one of these reads.
    pub(super) fn owns(&self, op: OpId) -> bool {
        self.passes.iter().any(|pass| pass.op == Some(op))
    }

    /// A piece of the log is here.
    pub(super) fn read_done(
        &mut self,
        done: DiskDone,
        groups: &mut Groups,
        wal: &mut Wal,
        checkpointer: &mut Checkpointer,
        repair: &mut Repair,
        disk: &DiskQueue,
    ) {
        let index =
            self.passes.iter().position(|it| it.op == Some(done.op)).expect("it owns the read");
        let mut log = std::mem::take(&mut self.passes[index]).log.expect("it was reading");
        self.searches.values_mut().for_each(|it| it.is_served = it.next.lsn >= log.lsn());
        let is_intact = match (done.result, done.buf, disk.failure()) {
            (Ok(()), Some(buf), None) => {
                log.give(buf, wal.spare_bufs());
                self.parse(&mut log, groups)
            }
            _ => false,
        };
        let (end, config) = (log.lsn(), self.log_config);
        let is_corrupt = !is_intact && !disk.has_failed() && wal.log().still_holds(end);
        for search in self.searches.values_mut().filter(|it| it.is_served && it.next.lsn <= end) {
            search.next.lsn = end;
            let is_past_run = end >= search.next.run_lsn.after(config.run_bytes());
            search.is_done = !is_intact || is_past_run;
            let group = search.past.group;
            if is_corrupt
                && !is_past_run
                && let Some(upto) = mark_unreadable(groups, group, search.next)
            {
                self.unreadable.push((group, upto));
                repair.note_log_damage(checkpointer);
                notice::say(format_args!(
                    "shard {}: the WAL is corrupt at or before slot {upto} of group {}; followers that need \
                     those entries get a snapshot",
                    config.shard,
                    groups.id(group)
                ));
            }
        }
        self.passes[index].log = is_intact.then_some(log);
        self.is_due = true;

        let found_bytes: usize = self.searches.values().map(|it| it.past.bytes.len()).sum();
        let returns_all = found_bytes >= ENTRIES_BYTES_MAX || self.reads >= READS_MAX;
        self.reads = if returns_all || found_bytes == 0 { 0 } else { self.reads + 1 };
        let durable_lsn = wal.log().durable_lsn();
        self.finish(|it| {
            it.is_done || it.next.lsn >= durable_lsn || (returns_all && it.past.count() > 0)
        });
    }

    /// Offers the complete batches' entries to their groups' searches. Returns false at a bad batch.
    fn parse(&mut self, log: &mut LogFrom, groups: &Groups) -> bool {
        loop {
            let lsn = log.lsn();
            let batch = match log.next() {
                ChainStep::Batch(batch) => batch,
                ChainStep::More => return true,
                ChainStep::Bad(_) => return false,
            };
            for record in batch.records().filter(|record| record.header.kind.is_entry()) {
                let group = record.header.group;
                for (_, search) in self.searches.range_mut((group, 0)..=(group, u64::MAX)) {
                    search.take(&record, lsn, groups);
                }
            }
        }
    }

    /// Returns the results of the searches that end.
    fn finish(&mut self, ends: impl Fn(&Search) -> bool) {
        for (_, Search { past, next, .. }) in self.searches.extract_if(.., |_, it| ends(it)) {
            if past.count() > 0 {
                self.ended_at.insert(past.group, next);
            }
            if past.token == OWN_TOKEN {
                self.catch_up_entries = Some(past);
            } else {
                self.past_entries.push(past);
            }
        }
    }

    /// Takes the result of a finished read.
    pub fn take_read_entries(&mut self) -> Option<PastEntries> {
        self.past_entries.pop()
    }

    /// Takes the members for which a read found the WAL corrupt, each with the last slot that may be affected.
    #[inline]
    pub fn take_unreadable(&mut self, unreadable: &mut Vec<(GroupOrdinal, Slot)>) {
        super::move_all(&mut self.unreadable, unreadable);
    }
}

/// Marks a run as unreadable, and returns its last slot. None if that is known, or the run was trimmed or copied.
fn mark_unreadable(groups: &mut Groups, group: GroupOrdinal, at: Position) -> Option<Slot> {
    let member = groups.get_mut(group).member.as_deref_mut()?;
    let (run_lsn, _, run_last) = member.positions.find(at.slot)?;
    // Later entries are still in memory.
    let upto = run_last.min(member.released());
    if run_lsn != at.run_lsn || upto <= member.unreadable {
        return None;
    }
    member.unreadable = upto;
    Some(upto)
}
