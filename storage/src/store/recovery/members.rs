//! Replays members' WAL records during recovery.
//!
//! ```text
//!        history                    │ from the checkpoint's point on
//!   ─────┬─────────────┬────────────┼──────────────────────────────────────┐
//!        │ entries that members     │ entries, promises, chosen records,   │
//!        │ still need               │ bases, member creations              │
//!        └──────────────────────────┴──────────────────────────────────────┘
//!      corruption makes these unknown   corruption loses the members: it may hide a promise
//! ```
//!
//! For the history, the catalog has everything except the entries: promise, chosen slot, configurations and
//! slot range. So a corrupt batch there loses only entries. Those up to the chosen slot are in the state, and
//! count as trimmed. Later ones become *unknown*, and so does every entry read before the corrupt batch, which
//! may have overwritten it (**Rule (identity)**: "unknown", never "empty").
//!
//! Corruption after the checkpoint's point may have destroyed a promise, so all members of the shard are
//! removed and added again ([`crate::store::repair`]).
//!
//! Recovery applies an entry when a record says that it is chosen. The compactor copies only current entries,
//! so such a record never refers to an entry that is overwritten later.

use forebay_core::changes::rows;
use forebay_core::entry::{self, Entry, Write};
use forebay_core::ids::{GroupId, Lsn, Slot};
use forebay_core::paxos::{Configuration, ConfigurationAt, EntryKind, Handle, MemberId};
use forebay_core::planted::{self, Bug};
use forebay_core::split::{Lineage, Split};

use super::{BlockingDisk, OpenError, Opening, undecodable};
use crate::block::{BLOCK_BYTES, BlockBuf, DiskOp, OpId, ShardFile};
use crate::log::format::record_bytes;
use crate::log::reader::{ChainReader, ChainStep};
use crate::log::recovery::READ_BYTES;
use crate::log::{LogDamage, LogRecord, MemberBirth, MemberCreate, RecordKind, RecoveredLog};
use crate::space::Runs;
use crate::store::GroupOrdinal;
use crate::store::disk_queue::ops;
use crate::store::groups::{Accepted, GroupState, MemberState, Upper, staged_split};
use crate::store::memtable::{Chain, Part, StagedEntry};
use crate::store::write::A_MEMBER;

/// The payload of [`RecordKind::BASE`].
fn decode_base(payload: &[u8]) -> Option<(ConfigurationAt, Option<Lineage>)> {
    let (at, taken) = ConfigurationAt::decode_prefix(payload)?;
    let lineage = match &payload[taken..] {
        [] => None,
        lineage => Some(Lineage::decode(lineage)?),
    };
    Some((at, lineage))
}

impl Opening {
    /// Replays the entries before the checkpoint's point.
    pub(super) fn replay_history(&mut self, disk: &mut dyn BlockingDisk) -> Result<(), OpenError> {
        let (start, end) = (self.superblock.history_start(), self.superblock.log_start.lsn);
        if start == end {
            return Ok(());
        }
        let config = self.config.log;
        let mut reader = ChainReader::entered(config, start, end);
        let mut at = start;
        let mut damaged = false;
        loop {
            match reader.next() {
                ChainStep::Batch(batch) => {
                    let lsn = batch.header.lsn;
                    for record in batch.records() {
                        self.replay_entry(&record, lsn, true)?;
                    }
                }
                ChainStep::Bad(_) => {
                    self.history_damaged();
                    damaged = true;
                    reader.skip_block();
                }
                ChainStep::More if at < end => {
                    let offset_bytes = config.offset_bytes(at);
                    let bytes =
                        READ_BYTES.min(config.capacity_bytes() - offset_bytes).min(end.0 - at.0);
                    let buf = BlockBuf::zeroed(bytes as usize / BLOCK_BYTES);
                    let (op, file) = (OpId(ops::OTHER), ShardFile::Log);
                    let done = disk.carry_out(DiskOp::Read { op, file, offset_bytes, buf });
                    let mut buf = done.buf.expect("a read brings its buffer back");
                    if done.result.is_err() {
                        // Treat an unreadable range as corrupt.
                        buf.fill(0);
                    }
                    reader.feed(&buf);
                    at = at.after(bytes);
                }
                ChainStep::More => break,
            }
        }
        if reader.point().lsn != end {
            self.history_damaged();
            damaged = true;
        }
        self.history_lost |= damaged;
        Ok(())
    }

    /// Marks all entries read so far as unknown, because the corrupt batch may have overwritten them.
    fn history_damaged(&mut self) {
        let members = self.groups.iter_mut().filter_map(|(_, state)| state.member.as_deref_mut());
        for member in members {
            member.positions.lose();
            for entry in member.lose() {
                self.staged.remove(entry.handle).for_each(|row| self.overlay.abandon(row.staged));
            }
        }
    }

    /// Replays a member's record after the checkpoint's point. Returns false if it had no effect.
    pub(super) fn replay_member(
        &mut self,
        record: &LogRecord<'_>,
        batch: Lsn,
    ) -> Result<bool, OpenError> {
        let header = record.header;
        let known = self.groups.find(header.group);
        if header.kind == RecordKind::BIRTH {
            return self.replay_birth(record);
        }
        if header.kind == RecordKind::MEMBER_CREATE {
            let create = MemberCreate::decode(record.payload).ok_or_else(|| undecodable(record))?;
            if let Some(group) = known {
                return self.replay_recreation(group, record, &create);
            }
            let mut state = GroupState::new(header.group, create.payload.to_vec());
            let member = MemberState::new(create.member, create.role, record.lsn, create.first());
            (state.member, state.changed) = (Some(Box::new(member)), true);
            self.groups.insert(header.group, state);
            return Ok(true);
        }
        let Some(group) = known else {
            let (group, found) = (header.group, header.slot);
            return Err(OpenError::Gap { group, expected: Slot(0), found });
        };
        // Corruption also leaves gaps, and **Rule (both or neither)** forbids a demotion during a split. Such a
        // member keeps a state that is older than its log: it serves nothing, and asks for a rebuild again.
        let may_demote = header.kind == RecordKind::BASE
            && !self.history_lost
            && !self.groups.is_splitting(group);
        let state = self.groups.get_mut(group);
        let Some(member) = state.member.as_deref_mut() else { return Err(undecodable(record)) };
        if state.dropped {
            return Ok(false);
        }
        match header.kind {
            RecordKind::PROMISE => member.promised = member.promised.max(header.ballot),
            RecordKind::CHOSEN => {
                member.chosen = member.chosen.max(header.slot);
                member.noted = member.noted.max(header.slot);
                self.apply_replayed(group);
            }
            RecordKind::BASE => {
                let base = decode_base(record.payload).filter(|(at, _)| at.slot <= header.slot);
                let (at, lineage) = base.ok_or_else(|| undecodable(record))?;
                if header.slot < member.trimmed {
                    return Ok(false);
                }
                // **Rule (incomplete replicas).** A demotion has no record, but only a log replica skips entries.
                // Its key range follows the log from here on, so its items are no longer the state of any slot.
                // A group of one logs a base only to change its zone.
                let skips = header.slot > member.released() && !at.configuration.is_sole(member.id);
                if skips && may_demote && member.keeps_state() {
                    member.demote();
                    (state.frozen_slot, state.checkpoint_slot) = (Slot(0), Slot(0));
                }
                let gone = member.begin_after(header.slot, at);
                if let Some(lineage) = lineage {
                    state.lineage = Some(Box::new(lineage));
                }
                self.let_go(gone);
            }
            _ => return self.replay_entry(record, batch, false),
        }
        self.groups.get_mut(group).changed = true;
        Ok(true)
    }

    /// Replays the creation of a member in an existing group: the successor of a lost member, or the group's
    /// first member.
    fn replay_recreation(
        &mut self,
        group: GroupOrdinal,
        record: &LogRecord<'_>,
        create: &MemberCreate<'_>,
    ) -> Result<bool, OpenError> {
        let state = self.groups.get_mut(group);
        let Some(member) = state.member.as_deref_mut() else {
            let configuration = create.configuration.filter(|_| create.payload.is_empty());
            let configuration = configuration.ok_or_else(|| undecodable(record))?;
            if !state.dropped {
                state.begin_member(create.member, configuration, record.lsn);
            }
            return Ok(true);
        };
        if state.dropped || member.id == create.member {
            return Ok(false);
        }
        if !member.may_be_recreated() {
            // The writer never creates a member beside one that votes.
            return Err(undecodable(record));
        }
        let gone = member.recreate(create.member, record.lsn);
        (state.payload, state.changed) = (create.payload.to_vec(), true);
        self.let_go(gone);
        Ok(true)
    }

    /// Replays an accepted entry. Returns false if it had no effect.
    fn replay_entry(
        &mut self,
        record: &LogRecord<'_>,
        batch: Lsn,
        history: bool,
    ) -> Result<bool, OpenError> {
        let header = record.header;
        let Some(kind) = entry::kind_of(header.kind.0) else {
            return if history { Ok(false) } else { Err(undecodable(record)) };
        };
        let Some(group) = self.groups.find(header.group) else { return Ok(false) };
        let state = self.groups.get_mut(group);
        let Some(member) = state.member.as_deref_mut() else { return Ok(false) };
        if record.lsn < member.created_lsn || header.slot <= member.trimmed {
            return Ok(false);
        }
        let bytes = record_bytes(record.payload.len() + header.origin_bytes()) as u64;
        member.positions.note(&self.config.log, header.slot, header.ballot, batch, bytes);
        member.promised = member.promised.max(header.ballot);
        state.changed = true;
        if header.slot <= member.released() {
            return Ok(false);
        }
        if member.get(header.slot).is_some_and(|held| held.ballot > header.ballot) {
            // The writer never logs a lower ballot after a higher one.
            return Err(undecodable(record));
        }
        let mut handle = Handle::NONE;
        let mut configuration = None;
        match kind {
            EntryKind::Data => {
                let keeps_state = member.keeps_state();
                let decoded = entry::LoggedEntry::decode(header.kind.0, record.payload);
                handle = match decoded.map(|it| it.entry) {
                    Some(Entry::Write(Write { key, item })) => {
                        self.stage_replayed(group, header.slot, key, item, keeps_state)?
                    }
                    Some(entry) if let Some(compound) = rows::Compound::of(entry) => {
                        let mut chain = Chain::EMPTY;
                        compound.for_each(header.group, |Write { key, item }| {
                            let row =
                                self.stage_replayed(group, header.slot, key, item, keeps_state)?;
                            chain.push(row, &mut self.staged);
                            Ok::<(), OpenError>(())
                        })?;
                        chain.first
                    }
                    _ => return Err(undecodable(record)),
                };
                if let Some(retry_record) = decoded.and_then(|it| it.retry_record) {
                    self.staged.set_retry_record(handle, retry_record, 0);
                }
            }
            EntryKind::Split => {
                let split = Some(record.payload).filter(|bytes| Split::from_bytes(bytes).is_some());
                let split = split.ok_or_else(|| undecodable(record))?;
                handle = self.stage_replayed(group, header.slot, &[], Some(split), false)?;
            }
            EntryKind::Configuration => {
                let decoded = Configuration::decode(record.payload);
                configuration = Some(decoded.ok_or_else(|| undecodable(record))?);
            }
            _ => {}
        }
        let (ballot, origin) = (header.ballot, header.origin);
        let entry = Accepted { ballot, origin, handle, kind, logged: true };
        let member = self.groups.get_mut(group).member.as_deref_mut().expect(A_MEMBER);
        let replaced = member.put(header.slot, entry);
        member.accept_configuration(header.slot, configuration.as_ref());
        self.let_go(replaced.into_iter().collect());
        self.apply_replayed(group);
        Ok(true)
    }

    fn stage_replayed(
        &mut self,
        group: GroupOrdinal,
        slot: Slot,
        key: &[u8],
        item: Option<&[u8]>,
        keeps_state: bool,
    ) -> Result<Handle, OpenError> {
        let number = self.groups.in_overlay(group);
        let staged = self.overlay.stage(number, slot, key, item);
        let staged = staged.map_err(|full| OpenError::Memory {
            bytes: 8 * (full.active_bytes + full.needed_bytes) as u64,
        })?;
        let runs = if keeps_state { Runs::of(key, item) } else { Runs::default() };
        Ok(self.staged.insert(StagedEntry::new(group, staged, &self.overlay, runs)))
    }

    fn let_go(&mut self, entries: Vec<Accepted>) {
        for entry in entries {
            self.staged.remove(entry.handle).for_each(|row| self.overlay.abandon(row.staged));
        }
    }

    /// Applies the chosen entries. A log replica releases them instead.
    pub(super) fn apply_replayed(&mut self, group: GroupOrdinal) {
        loop {
            let member = self.groups.get_mut(group).member.as_deref_mut().expect(A_MEMBER);
            let Some((slot, accepted, follows)) = member.pop_chosen() else { return };
            if let Some(retry_record) = self.staged.retry_record(accepted.handle) {
                self.recent.append(retry_record);
            }
            let mut split = None;
            for row in self.staged.remove(accepted.handle) {
                let is_record = row.part == Part::Record;
                self.groups.get_mut(group).has_reserved |= row.is_reserved;
                if accepted.kind == EntryKind::Split {
                    split = Some(staged_split(&self.overlay, row.staged));
                    self.overlay.abandon(row.staged);
                } else if follows && !(is_record && planted::has(Bug::ReplayWithoutRecord)) {
                    self.groups.replay_row(group, row.staged, row.hash, &mut self.overlay);
                    if !row.runs.is_none() {
                        self.runs.push(row.runs);
                    }
                } else {
                    self.overlay.abandon(row.staged);
                }
            }
            if let Some(split) = split {
                self.divide(group, slot, &split, follows);
            }
        }
    }

    /// Ends the replay: slots that were not found become unknown.
    pub(super) fn finish_members(&mut self) -> Result<(), OpenError> {
        self.restate_members();
        let mut lost = Vec::new();
        for (_, state) in self.groups.iter_mut() {
            let id = state.id;
            let Some(member) = state.member.as_deref_mut() else { continue };
            if state.dropped {
                continue;
            }
            self.members += 1;
            if member.released() < member.chosen {
                let upto = member.chosen;
                if !member.keeps_state() {
                    while let Some(gone) = member.pop_upto(upto) {
                        lost.push(gone);
                    }
                } else if self.history_lost {
                    // These entries are unknown here, so the leader must send them again.
                    member.chosen = member.released();
                } else {
                    let (expected, found) = (member.released().next(), member.chosen);
                    return Err(OpenError::Gap { group: id, expected, found });
                }
            }
            member.fill_unknown();
            // No peer can send them again, so the group would stall silently.
            if let Some((slot, _)) =
                member.held(EntryKind::Unknown).next().filter(|_| member.is_sole())
            {
                return Err(OpenError::Gap {
                    group: id,
                    expected: slot,
                    found: member.last().next(),
                });
            }
            // Slots that the state has and the WAL lacks count as trimmed. Peers get them elsewhere.
            let missing = member.positions.last_lost(member.released());
            let ends_early = member.positions.last() < member.released();
            let missing = if ends_early { Some(member.released()) } else { missing };
            self.members_without_entries += u64::from(missing.is_some());
            if let Some(missing) = missing {
                member.trim(missing);
                state.changed = true;
            }
        }
        self.let_go(lost);
        Ok(())
    }

    /// Releases the entries of a dropped member.
    pub(super) fn drop_replayed(&mut self, group: GroupOrdinal) {
        for handle in self.staged.of_group(group) {
            self.staged.remove(handle).for_each(|row| self.overlay.abandon(row.staged));
        }
    }

    /// Reserves runs for the entries that are not chosen yet. The merge allocates any run that is not available
    /// now.
    pub(super) fn set_aside_staged(&mut self) {
        for entry in self.staged.iter_mut() {
            if !entry.runs.is_none() && !self.space.set_aside(entry.runs, true) {
                entry.runs = Runs::default();
            }
        }
    }
}

impl Opening {
    /// Whether every group here has other members to recover from. If no group is known, the lost WAL may have
    /// had any, so this holds only for a shard that has seen peers.
    pub(super) fn has_peers(&self) -> bool {
        // A replayed split may leave an orphan, and a replayed drop a group of one. Neither has data to keep.
        self.has_members() && self.groups.iter().all(|(_, it)| it.has_others() || it.dropped)
    }

    /// Whether any group here has other members.
    pub(super) fn has_members(&self) -> bool {
        self.has_heard_others || self.groups.iter().any(|(_, state)| state.has_others())
    }

    /// Abandons the WAL and marks all members as lost. They keep what was replayed (**Rule (whole disk)**): the
    /// WAL up to any batch is what a crash at that moment would have left.
    pub(super) fn lose_log(&mut self, damage: &LogDamage) -> RecoveredLog {
        let recovered =
            RecoveredLog::after_loss(&self.config.log, self.superblock.log_start.lsn, damage);
        self.overlay.set_generation_bytes_max(self.config.overlay_generation_bytes);
        let mut gone = Vec::new();
        self.members = 0;
        for (_, state) in self.groups.iter_mut().filter(|(_, state)| !state.dropped) {
            let member = state.member.as_deref_mut().expect("every group has peers");
            gone.extend(member.lose_log());
            // The checkpoint that follows records a split's child.
            (state.changed, state.birth) = (true, None);
            self.members += 1;
        }
        self.let_go(gone);
        let lsn: Lsn = recovered.point.lsn;
        self.superblock.log_start = recovered.point;
        self.superblock.history_bytes = 0;
        self.superblock.durable_lsn = lsn;
        self.superblock.logs_lost += 1;
        self.trim_lsn = lsn;
        recovered
    }
}

impl Opening {
    /// Replays a split.
    fn divide(&mut self, parent: GroupOrdinal, slot: Slot, split: &Split, follows: bool) {
        if let Upper::Orphan(upper) = self.groups.divide(parent, slot, split, follows) {
            self.groups.drop_entries(upper, &mut self.overlay);
        }
    }

    /// Replays a birth record, which first proves the parent's slots up to the split chosen.
    fn replay_birth(&mut self, record: &LogRecord<'_>) -> Result<bool, OpenError> {
        let birth = MemberBirth::decode(record.payload).ok_or_else(|| undecodable(record))?;
        let MemberBirth { parent, member, has_items, split, payload } = birth;
        let (group, slot) = (record.header.group, record.header.slot);
        let own = split.member(parent, member).ok_or_else(|| undecodable(record))?;
        let proves = has_items && !planted::has(Bug::BirthProvesNothing);
        if self.groups.find(group).is_none() && proves {
            self.replay_upto(parent, member, slot);
        }
        let child = match self.groups.find(group) {
            Some(child) => child,
            None => {
                // The parent's items are no longer available here.
                let state = self.groups.give_birth(parent, member, (slot, &split), payload, false);
                let state = state.ok_or_else(|| undecodable(record))?;
                let child = self.groups.insert_nameless(state, None);
                self.groups.name(group, child);
                child
            }
        };
        let state = self.groups.get_mut(child);
        let is_unsaid = state.birth.take().is_some();
        if let Some(member) = state.member.as_deref_mut().filter(|child| child.id == own)
            && is_unsaid
        {
            member.created_lsn = record.lsn;
        }
        Ok(is_unsaid)
    }

    /// The parent's slots up to the split are chosen.
    fn replay_upto(&mut self, parent: GroupId, id: MemberId, slot: Slot) {
        let Some(parent) = self.groups.find(parent) else { return };
        let member = self.groups.get_mut(parent).member.as_deref_mut();
        if let Some(member) = member.filter(|member| member.id == id && !member.lost) {
            member.choose_held(slot);
            self.apply_replayed(parent);
        }
    }

    /// Applies the configuration effect of the splits that are accepted but not known to be chosen.
    fn restate_members(&mut self) {
        let (overlay, staged) = (&self.overlay, &self.staged);
        // What a dropped one held is gone from memory.
        for (_, state) in self.groups.iter_mut().filter(|(_, state)| !state.dropped) {
            let Some(member) = state.member.as_deref_mut() else { continue };
            let splits: Vec<(Slot, Handle)> = member.held(EntryKind::Split).collect();
            for (slot, handle) in splits {
                member.restate(slot, &staged_split(overlay, staged.bytes_at(handle)));
            }
        }
    }
}
