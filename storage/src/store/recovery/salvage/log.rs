//! Salvages the WAL: reads every intact record, also after a corrupt range.
//!
//! ```text
//!        history      │ from the checkpoint's point on
//!   ─────┬────────────┼───────────────────┬─────────┬──────────────┐
//!        │ entries    │ every record      │ damage  │ every record │
//!        └────────────┴───────────────────┴─────────┴──────────────┘
//! ```

use std::collections::VecDeque;

use forebay_core::entry;
use forebay_core::ids::{Ballot, GroupId, Lsn, Slot};
use forebay_core::split::{Lineage, Split};

use super::{Entry, Salvage, stage};
use crate::block::{BLOCK_BYTES, BlockBuf, DiskOp, OpId, ShardFile};
use crate::log::format::BatchHeader;
use crate::log::reader::{ChainReader, ChainStep, is_of_log};
use crate::log::recovery::READ_BYTES;
use crate::log::{
    LogConfig, LogRecord, LogScan, MemberBirth, MemberCreate, RecordKind, ScanError, ScanStart,
    ScanStep,
};
use crate::store::MarkWriter;
use crate::store::disk_queue::ops;
use crate::store::recovery::{BlockingDisk, OpenError, RecoveryProgress};

/// Which records count.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Part {
    /// Before the checkpoint's point: entries only, because the catalog knows the rest.
    History,
    /// Behind it.
    Chain,
}

impl Salvage {
    pub(super) fn read_log(
        &mut self,
        disk: &mut dyn BlockingDisk,
        progress: &mut dyn FnMut(RecoveryProgress),
    ) -> Result<(), OpenError> {
        let superblock = &self.opening.superblock;
        let (start, point) = (superblock.history_start(), superblock.log_start);
        let (config, durable_lsn) = (self.opening.config.log, superblock.durable_lsn);
        self.read_pieces(Part::History, start, point.lsn, disk)?;
        self.apply_chosen_all();
        let marked = MarkWriter::read(&config, false, disk).seen();
        let mut scan =
            LogScan::new(config, ScanStart { point, durable_lsn, marked, reach: None }, ops::LOG);
        let (mut queue, mut begun) = (VecDeque::new(), Vec::new());
        let (mut entries, mut failed) = (0, None);
        let damage = loop {
            let step = scan.advance(&mut begun, |_, record| {
                if failed.is_none() {
                    entries += 1;
                    failed = self.take(Part::Chain, &record).err();
                }
            });
            if let Some(error) = failed {
                return Err(error);
            }
            let at = scan.progress();
            let (done_bytes, total_bytes) = (at.bytes_scanned, at.bytes_total);
            progress(RecoveryProgress { done_bytes, total_bytes, entries });
            match step {
                Ok(ScanStep::Finished(recovered)) => {
                    self.log_end = self.log_end.max(recovered.point.lsn);
                    self.incarnation = self.incarnation.max(recovered.point.incarnation);
                    return Ok(());
                }
                Ok(ScanStep::Waiting) => {
                    queue.extend(begun.drain(..));
                    let op = queue.pop_front().expect("a waiting scan has operations in flight");
                    scan.done(disk.carry_out(op));
                }
                Err(ScanError::Damage(damage)) => break damage,
                Err(error) => return Err(error.into()),
            }
        };
        // The corrupt range is lost. The records after it are newer, so keep them.
        self.damage = Some(damage);
        self.log_end = self.log_end.max(damage.durable_lsn);
        self.incarnation = self.incarnation.max(damage.incarnation);
        let lap_end = point.lsn.after(config.capacity_bytes());
        let end = end_of_life(&config, damage.incarnation, (damage.lsn, lap_end), disk);
        self.read_pieces(Part::Chain, damage.lsn, end, disk)
    }

    /// Every batch from `from` to `end` that can be read.
    fn read_pieces(
        &mut self,
        part: Part,
        from: Lsn,
        end: Lsn,
        disk: &mut dyn BlockingDisk,
    ) -> Result<(), OpenError> {
        let config = self.opening.config.log;
        let mut reader = ChainReader::entered(config, from, end);
        let (mut at, mut least) = (from, 0);
        loop {
            match reader.next() {
                ChainStep::Batch(batch) => {
                    let (incarnation, next) = (batch.header.incarnation, batch.header.next_lsn());
                    if incarnation < least {
                        continue;
                    }
                    least = incarnation;
                    for record in batch.records() {
                        self.take(part, &record)?;
                    }
                    self.log_end = self.log_end.max(next);
                }
                ChainStep::Bad(_) => reader.skip_block(),
                ChainStep::More if at < end => {
                    let offset_bytes = config.offset_bytes(at);
                    let in_file = config.capacity_bytes() - offset_bytes;
                    let bytes = READ_BYTES.min(in_file).min(end.0 - at.0);
                    let buf = BlockBuf::zeroed(bytes as usize / BLOCK_BYTES);
                    let (op, file) = (OpId(ops::OTHER), ShardFile::Log);
                    let done = disk.carry_out(DiskOp::Read { op, file, offset_bytes, buf });
                    reader.feed(&done.buf.expect("a read brings its buffer back"));
                    at = at.after(bytes);
                }
                ChainStep::More => break,
            }
        }
        Ok(())
    }

    fn take(&mut self, part: Part, record: &LogRecord<'_>) -> Result<(), OpenError> {
        let header = record.header;
        let kind = header.kind;
        if kind.is_entry() {
            return self.take_entry(record);
        }
        if part == Part::History {
            return Ok(());
        }
        match kind {
            RecordKind::GROUP_CREATE if !self.found.contains_key(&header.group) => {
                self.add(header.group, record.payload, false, record.lsn);
            }
            RecordKind::MEMBER_CREATE => self.take_member(record),
            RecordKind::BIRTH => self.take_birth(record),
            RecordKind::GROUP_DROP => {
                if let Some(found) = self.found.get_mut(&header.group) {
                    found.dropped = true;
                    for entry in std::mem::take(&mut found.entries).into_values() {
                        entry
                            .staged
                            .into_iter()
                            .for_each(|(at, _)| self.opening.overlay.abandon(at));
                    }
                }
            }
            RecordKind::PROMISE => {
                if let Some(found) = self.found.get_mut(&header.group) {
                    found.promised = found.promised.max(header.ballot);
                }
            }
            RecordKind::CHOSEN => {
                if let Some(found) = self.found.get_mut(&header.group) {
                    found.chosen = found.chosen.max(header.slot);
                    self.apply_chosen(header.group);
                }
            }
            RecordKind::BASE => self.take_base(header.group, header.slot),
            _ => {}
        }
        Ok(())
    }

    /// A member was created, perhaps with the state of one that was lost.
    fn take_member(&mut self, record: &LogRecord<'_>) {
        let Some(create) = MemberCreate::decode(record.payload) else {
            self.strays += 1;
            return;
        };
        let group = record.header.group;
        match self.found.get_mut(&group) {
            None => {
                self.add(group, create.payload, true, record.lsn);
                let found = self.found.get_mut(&group).expect("just added");
                found.keeps_state = create.configuration.is_some();
                let own = create.configuration.as_ref().and_then(|all| all.find(create.member));
                found.az = own.map(|own| own.az);
            }
            Some(found) if !found.dropped && !found.replicated => {
                // Its first member takes the next slot.
                let last = found.entries.last_key_value().map_or(found.applied, |(slot, _)| *slot);
                let slot = last.next();
                found
                    .entries
                    .insert(slot, Entry { ballot: Ballot(0), staged: Vec::new(), split: None });
                (found.chosen, found.replicated) = (found.chosen.max(slot), true);
                let own = create.configuration.as_ref().and_then(|all| all.find(create.member));
                found.az = own.map(|own| own.az);
                self.apply_chosen(group);
            }
            Some(found) if !found.dropped => {
                found.created_lsn = record.lsn;
                let state = self.opening.groups.get_mut(found.ordinal);
                state.payload = create.payload.to_vec();
            }
            Some(_) => {}
        }
    }

    /// A member began by a split: what that says of the parent comes first.
    fn take_birth(&mut self, record: &LogRecord<'_>) {
        let Some(birth) = MemberBirth::decode(record.payload) else {
            self.strays += 1;
            return;
        };
        let (child, slot) = (record.header.group, record.header.slot);
        let MemberBirth { parent, has_items, split, payload, .. } = birth;
        if let Some(found) = self.found.get_mut(&parent)
            && !found.dropped
            && found.applied < slot
            && (has_items || found.entries.get(&slot).is_some_and(|entry| entry.split.is_some()))
        {
            found.chosen = found.chosen.max(slot);
            self.settle_upto(parent, slot);
            let found = self.found.get_mut(&parent).expect("just looked");
            // The entry itself cannot be read.
            found.missing += slot.0 - found.applied.0;
            found.applied = slot;
            self.divide(parent, slot, &split);
        }
        if !self.found.contains_key(&child) {
            self.add(child, payload, true, record.lsn);
            let found = self.found.get_mut(&child).expect("just added");
            (found.keeps_state, found.begins_after) = (false, slot);
            (found.applied, found.chosen, found.last) = (slot, slot, slot);
            let state = self.opening.groups.get_mut(found.ordinal);
            state.lineage = Some(Box::new(Lineage::of_child(parent, slot, &split)));
        }
        let found = self.found.get_mut(&child).expect("it is here by now");
        found.created_lsn = record.lsn;
    }

    /// The entries of a log replica begin later: what it had before may never have been chosen. The state
    /// of a storage replica has all of it.
    fn take_base(&mut self, group: GroupId, base: Slot) {
        let Some(found) = self.found.get_mut(&group) else { return };
        if found.keeps_state || found.dropped || base <= found.applied {
            return;
        }
        let after = found.entries.split_off(&base.next());
        for entry in std::mem::replace(&mut found.entries, after).into_values() {
            entry.staged.into_iter().for_each(|(at, _)| self.opening.overlay.abandon(at));
        }
        (found.begins_after, found.applied) = (base, base);
        found.chosen = found.chosen.max(base);
    }

    fn take_entry(&mut self, record: &LogRecord<'_>) -> Result<(), OpenError> {
        let header = record.header;
        let (slot, ballot) = (header.slot, header.ballot);
        let Some(found) = self.found.get_mut(&header.group) else {
            self.strays += 1;
            return Ok(());
        };
        if found.dropped || record.lsn < found.created_lsn || slot <= found.applied {
            return Ok(());
        }
        found.promised = found.promised.max(ballot);
        if found.entries.get(&slot).is_some_and(|held| held.ballot > ballot) {
            return Ok(());
        }
        let (mut writes, mut split) = (Vec::new(), None);
        if header.kind == RecordKind::SPLIT {
            split = Split::from_bytes(record.payload).map(Box::new);
            self.strays += u64::from(split.is_none());
        }
        match entry::LoggedEntry::decode(header.kind.0, record.payload).map(|it| it.entry) {
            Some(entry::Entry::Write(write)) => {
                self.opening.groups.get_mut(found.ordinal).has_reserved |=
                    forebay_core::changes::rows::is_reserved(write.key);
                writes.push(write);
            }
            Some(entry::Entry::Compound(compound)) => {
                self.opening.groups.get_mut(found.ordinal).has_reserved = true;
                writes.extend(compound.writes().filter(|_| compound.changes_items()));
            }
            Some(entry::Entry::Queued(record)) => {
                self.opening.groups.get_mut(found.ordinal).has_reserved = true;
                writes.extend(record.write());
            }
            Some(_) => {}
            None => {
                self.strays += 1;
                return Ok(());
            }
        }
        let staged =
            writes.iter().map(|it| stage(&mut self.opening, found.ordinal, slot, it.key, it.item));
        let staged = staged.collect::<Result<_, _>>()?;
        if let Some(gone) = found.entries.insert(slot, Entry { ballot, staged, split }) {
            gone.staged.into_iter().for_each(|(at, _)| self.opening.overlay.abandon(at));
        }
        if !found.replicated {
            // Durable is chosen.
            found.chosen = found.chosen.max(slot);
            self.apply_chosen(header.group);
        }
        Ok(())
    }

    fn apply_chosen_all(&mut self) {
        let groups: Vec<GroupId> = self.found.keys().copied().collect();
        groups.into_iter().for_each(|group| self.apply_chosen(group));
    }

    /// Applies what is known to be chosen as far as nothing lacks: it need not be kept apart any more.
    fn apply_chosen(&mut self, group: GroupId) {
        while let Some(found) = self.found.get_mut(&group)
            && let Some(first) = found.entries.first_entry()
            && *first.key() == found.applied.next()
            && *first.key() <= found.chosen
        {
            let (slot, entry) = first.remove_entry();
            found.applied = slot;
            self.apply(group, slot, entry);
        }
    }
}

/// Where the last batch ends that was written in this life of the log, between two positions; the first
/// position if none was. What lies beyond was cut by the recovery that this life began with, or before: it
/// was never acknowledged, and other entries have taken its slots since.
fn end_of_life(
    config: &LogConfig,
    incarnation: u64,
    (from, to): (Lsn, Lsn),
    disk: &mut dyn BlockingDisk,
) -> Lsn {
    let (mut at, mut end) = (from, from);
    while at < to {
        let offset_bytes = config.offset_bytes(at);
        let bytes = READ_BYTES.min(config.capacity_bytes() - offset_bytes).min(to.0 - at.0);
        let buf = BlockBuf::zeroed(bytes as usize / BLOCK_BYTES);
        let (op, file) = (OpId(ops::OTHER), ShardFile::Log);
        let done = disk.carry_out(DiskOp::Read { op, file, offset_bytes, buf });
        let buf = done.buf.expect("a read brings its buffer back");
        for block in buf.chunks_exact(BLOCK_BYTES) {
            if let Ok((header, _)) = BatchHeader::decode(block)
                && (header.lsn, header.incarnation) == (at, incarnation)
                && is_of_log(config, &header).is_ok()
            {
                end = end.max(header.next_lsn());
            }
            at = at.after(BLOCK_BYTES as u64);
        }
    }
    end
}
