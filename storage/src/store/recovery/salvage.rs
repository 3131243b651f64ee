//! Salvage, for `forebay recover`: reads what is left of a shard that has lost its peers or the end of its WAL,
//! and makes it the start of a new cluster.
//!
//! ```text
//!   superblock ─► catalog ─► the groups' trees ─┐
//!   WAL ─► every readable entry ────────────────┴─► Salvage      nothing is written so far
//!                                                      │ refound
//!                                                      ▼
//!                       one checkpoint with new ids: this shard is each group's only member
//! ```
//!
//! Normal recovery applies only entries known to be chosen, and refuses a corrupt WAL. Salvage runs when no
//! better source exists and the operator has accepted possible loss, so it keeps everything readable. An
//! accepted entry may have been acknowledged, and entries after a corrupt range are newer than that range. Each
//! entry holds an item's final bytes, so it is valid alone. A log replica's entries are kept too.
//!
//! **Splits.** Salvage repeats the splits since the last checkpoint, and its one checkpoint separates the
//! trees. A birth record proves the parent's entries up to the split chosen, and describes the split if that
//! entry is corrupt.
//!
//! **Feeds.** Salvage may miss entries, and keeps some that were never chosen. So it takes only the item writes of
//! compound entries, and deletes each feed's state, which ends its run (**Rule (recovered runs)**).
//!
//! **Undo.** Salvage does not write to the WAL file. Its checkpoint uses no block that either superblock refers
//! to, and replaces the older superblock. So restoring both superblocks undoes it, until the shard writes
//! again. For that reason [`Salvage::refound`] makes exactly one checkpoint.
//!
//! **Old records cannot reappear.** The WAL continues in the same file with a new id, beyond every old
//! position.
//!
//! A corrupt catalog, a corrupt space map, or two corrupt superblocks end the salvage with a specific error.

mod log;
mod pages;

use std::collections::BTreeMap;

use forebay_core::changes::rows;
use forebay_core::ids::{Ballot, GroupId, Lsn, Slot};
use forebay_core::liveness::Peer;
use forebay_core::paxos::{Az, Configuration, ConfigurationAt, MemberId, MemberNumber};
use forebay_core::planted::{self, Bug};
use forebay_core::routing::KeyRange;
use forebay_core::split::Split;
use forebay_core::time::Nanos;

use super::{BlockingDisk, OpenError, Opening, RecoveryProgress, read_block};
use crate::block::{BLOCK_BYTES, BlockBuf, DiskDone, DiskError, DiskOp, ShardFile};
use crate::log::{LogDamage, LogPoint, RecoveredLog};
use crate::overlay::{KeyHash, Staged};
use crate::store::groups::MemberState;
use crate::store::{GroupOrdinal, MarkWriter, StoreConfig};
use crate::superblock;

pub use pages::PagesProgress;

/// Turns without anything to do after which the checkpoint is not going to come.
const IDLE_TURNS_MAX: u32 = 10_000;

/// A group as it was found.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SalvagedGroup {
    /// Which.
    pub group: GroupId,
    /// The shard's own description of it.
    pub payload: Vec<u8>,
    /// It had other members.
    pub replicated: bool,
    /// Where this member stood, if it was one of several.
    pub az: Option<Az>,
    /// Everything up to this slot is missing, because this member kept no state but the log after it.
    pub log_only_after: Option<Slot>,
    /// What this shard knows to be chosen.
    pub chosen_slot: Slot,
    /// Entries beyond that: they may have been acknowledged, or not.
    pub in_doubt: u64,
    /// Entries before the last one that cannot be read.
    pub missing: u64,
    /// Items in the tree; what the log adds is not counted.
    pub items: u64,
    /// Pages that cannot be read, if they were checked ([`Salvage::check_pages`]).
    pub damaged_pages: u64,
    /// Items on them.
    pub damaged_items: u64,
    /// The keys that it holds, and its epoch, if it was ever divided: then its description does not say it.
    pub holds: Option<(KeyRange, u64)>,
}

/// Whose the shard is from now on.
pub struct NewIdentity<'a> {
    /// The node's, other than before.
    pub node_id: u128,
    /// The log's, other than before.
    pub log_id: u64,
    /// Where the only member of each replicated group stands.
    pub peer: Peer,
    /// See `peer`.
    pub az: Az,
    /// The member's identity: the same at every call, and no old one.
    pub member: &'a dyn Fn(GroupId) -> MemberId,
}

/// An entry whose turn to be applied has not come.
#[derive(Clone, Debug)]
struct Entry {
    ballot: Ballot,
    /// The items that it writes.
    staged: Vec<(Staged, KeyHash)>,
    split: Option<Box<Split>>,
}

/// What is known of a group.
#[derive(Debug)]
struct Found {
    ordinal: GroupOrdinal,
    replicated: bool,
    az: Option<Az>,
    keeps_state: bool,
    /// Where the entries of a log replica begin.
    begins_after: Slot,
    /// In the tree or in the overlay.
    applied: Slot,
    chosen: Slot,
    /// The last one that ever was here.
    last: Slot,
    promised: Ballot,
    /// Records of the group before it are another member's.
    created_lsn: Lsn,
    entries: BTreeMap<Slot, Entry>,
    in_doubt: u64,
    missing: u64,
    dropped: bool,
    /// In the part of a tree that is its own; None: all of it is.
    items: Option<u64>,
    damaged_pages: u64,
    damaged_items: u64,
}

/// What could be read of a shard that cannot recover.
pub struct Salvage {
    opening: Opening,
    found: BTreeMap<GroupId, Found>,
    /// Beyond every position that the log names, and the highest incarnation.
    log_end: Lsn,
    incarnation: u64,
    damage: Option<LogDamage>,
    /// Records that belong to nothing that is known, or cannot be decoded.
    strays: u64,
}

impl Salvage {
    /// Reads what there is of the shard that `config.log` names. Nothing is written.
    ///
    /// # Errors
    /// See [`OpenError`].
    pub fn read(
        config: StoreConfig,
        node_id: u128,
        disk: &mut dyn BlockingDisk,
        progress: &mut dyn FnMut(RecoveryProgress),
    ) -> Result<Salvage, OpenError> {
        let disk = &mut OnlyReads(disk);
        let blocks = [read_block(disk, 0)?, read_block(disk, 1)?];
        let chosen = superblock::choose([&blocks[0], &blocks[1]], config.log.shard)?;
        let mut opening = Opening::new(config, node_id, Some(&chosen), disk)?;
        // What was in memory when the shard ended, in both generations and on its way there.
        opening.overlay.set_generation_bytes_max(4 * config.log.capacity_bytes() as usize);
        let found = opening
            .groups
            .iter()
            .map(|(ordinal, state)| (state.id, Found::in_catalog(ordinal, state)));
        let mut remains = Salvage {
            found: found.collect(),
            log_end: opening.superblock.durable_lsn,
            incarnation: opening.superblock.log_start.incarnation,
            opening,
            damage: None,
            strays: 0,
        };
        remains.read_log(disk, progress)?;
        remains.settle();
        remains.count_halves(disk);
        Ok(remains)
    }

    /// Applies everything that was read, in order, and counts what lacks.
    fn settle(&mut self) {
        // What begins by a split on the way has nothing beyond that.
        let groups: Vec<GroupId> = self.found.keys().copied().collect();
        for group in groups {
            self.settle_upto(group, Slot(u64::MAX));
            let found = self.found.get_mut(&group).expect("it was found");
            if !found.dropped {
                found.last = found.last.max(found.chosen).max(found.applied);
                found.missing += found.last.0 - found.applied.0;
                found.applied = found.last;
            }
        }
    }

    fn settle_upto(&mut self, group: GroupId, upto: Slot) {
        while let Some(found) = self.found.get_mut(&group).filter(|found| !found.dropped)
            && let Some(first) = found.entries.first_entry().filter(|first| *first.key() <= upto)
        {
            let (slot, entry) = first.remove_entry();
            found.missing += slot.0 - found.applied.0 - 1;
            found.in_doubt += u64::from(slot > found.chosen);
            found.applied = slot;
            self.apply(group, slot, entry);
        }
    }

    fn apply(&mut self, group: GroupId, slot: Slot, entry: Entry) {
        for (staged, hash) in entry.staged {
            let Opening { groups, overlay, .. } = &mut self.opening;
            groups.replay_row(self.found[&group].ordinal, staged, hash, overlay);
        }
        if let Some(split) = entry.split {
            self.divide(group, slot, &split);
        }
    }

    /// What the group has from the cut on is another group's, unless that is here already.
    fn divide(&mut self, group: GroupId, slot: Slot, split: &Split) {
        let parent = &self.found[&group];
        let child = split.child(group).map(|child| child.group);
        let Some(child) = child.filter(|child| !self.found.contains_key(child)) else { return };
        let Some(ordinal) = self.opening.groups.halve(parent.ordinal, slot, split) else {
            self.strays += 1;
            return;
        };
        let mut half = Found::new(ordinal, true);
        (half.keeps_state, half.begins_after) = (parent.keeps_state, parent.begins_after);
        (half.applied, half.chosen, half.last) = (slot, slot, slot);
        half.az = parent.az;
        self.found.insert(child, half);
    }

    /// Drops the groups that are not to be kept.
    pub fn retain(&mut self, keeps: impl Fn(GroupId) -> bool) {
        for (group, found) in &mut self.found {
            found.dropped |= !keeps(*group);
        }
    }

    /// The groups, by their ids.
    pub fn groups(&self) -> impl Iterator<Item = SalvagedGroup> + '_ {
        let here = self.found.iter().filter(|(_, found)| !found.dropped);
        here.map(|(group, found)| {
            let state = self.opening.groups.get(found.ordinal);
            SalvagedGroup {
                group: *group,
                payload: state.payload.clone(),
                replicated: found.replicated,
                az: found.az,
                log_only_after: (!found.keeps_state).then_some(found.begins_after),
                chosen_slot: found.chosen,
                in_doubt: found.in_doubt,
                missing: found.missing,
                items: found.items.unwrap_or_else(|| state.tree.totals().items),
                damaged_pages: found.damaged_pages,
                damaged_items: found.damaged_items,
                holds: state.lineage.as_ref().map(|held| (held.range().clone(), held.epoch())),
            }
        })
    }

    /// Where the log is damaged, if it is.
    #[must_use]
    pub fn log_damage(&self) -> Option<&LogDamage> {
        self.damage.as_ref()
    }

    /// WAL records that belong to no known group.
    #[must_use]
    pub fn strays(&self) -> u64 {
        self.strays
    }

    /// A group that is not here begins, with one member and without items.
    pub fn create(&mut self, group: GroupId, payload: &[u8]) {
        self.add(group, payload, true, Lsn(0));
    }

    fn add(&mut self, group: GroupId, payload: &[u8], replicated: bool, created_lsn: Lsn) {
        let state = super::GroupState::new(group, payload.to_vec());
        let ordinal = self.opening.groups.insert(group, state);
        let mut found = Found::new(ordinal, replicated);
        found.created_lsn = created_lsn;
        self.found.insert(group, found);
    }

    /// Writes an item of a group, or deletes it, as its next entry.
    ///
    /// # Errors
    /// If there is no memory for it.
    ///
    /// # Panics
    /// If the group is not here.
    pub fn write(
        &mut self,
        group: GroupId,
        key: &[u8],
        item: Option<&[u8]>,
    ) -> Result<(), OpenError> {
        let found = self.found.get_mut(&group).expect("the group is here");
        let slot = found.last.next();
        let staged = stage(&mut self.opening, found.ordinal, slot, key, item)?;
        self.opening.groups.replay_row(
            found.ordinal,
            staged.0,
            staged.1,
            &mut self.opening.overlay,
        );
        (found.last, found.applied) = (slot, slot);
        Ok(())
    }

    /// Has a partition reject writes until its change queue is configured again. It fails and panics like
    /// [`Salvage::write`].
    pub fn hold_writes(&mut self, group: GroupId) -> Result<(), OpenError> {
        self.opening.groups.get_mut(self.found[&group].ordinal).has_reserved = true;
        self.write(group, &rows::config_key(group), Some(rows::CONFIG_AWAITED))
    }

    /// Makes this shard the only member of every group that is here, under new identities, with everything
    /// that was read. Before this ends well, the shard is what it was; after it, an ordinary opening under
    /// the new identity finds it.
    ///
    /// # Errors
    /// The shard is what it was. See [`OpenError`].
    pub fn refound(
        mut self,
        identity: &NewIdentity<'_>,
        disk: &mut dyn BlockingDisk,
        mut now: Nanos,
    ) -> Result<(), OpenError> {
        assert!(identity.node_id != self.opening.node_id, "an identity never comes back");
        self.replace_damaged_trees(disk)?;
        self.end_feeds()?;
        let recovered = self.fresh_log();
        let Salvage { mut opening, found, .. } = self;
        opening.node_id = identity.node_id;
        opening.config.log.log_id = identity.log_id;
        let lsn = recovered.point.lsn;
        opening.superblock.log_start = recovered.point;
        opening.superblock.durable_lsn = lsn;
        opening.superblock.history_bytes = 0;
        opening.superblock.logs_lost = 0;
        opening.trim_lsn = lsn;
        for (group, found) in &found {
            let state = opening.groups.get_mut(found.ordinal);
            state.changed = true;
            if found.dropped {
                (state.dropped, state.drop_chosen) = (true, true);
                opening.groups.drop_entries(found.ordinal, &mut opening.overlay);
                continue;
            }
            if !found.replicated {
                state.memberless_slot = found.last;
                continue;
            }
            let id = (identity.member)(*group);
            let sole = [(id, identity.peer, identity.az)];
            let configuration = Configuration::bootstrap(&sole, 1).expect("one storage replica");
            // The entry that made it so.
            let at = ConfigurationAt { slot: found.last.next(), configuration };
            let promised = found.promised.max(Ballot::of(1, MemberNumber(1)));
            state.member = Some(Box::new(MemberState::sole(id, promised, at, lsn)));
            opening.members += 1;
        }
        let batch_blocks = opening.config.log.batch_bytes_max as usize / BLOCK_BYTES;
        let buffers = vec![BlockBuf::zeroed(batch_blocks)];
        // The marks that are there are another log's from here on, and stay as they are for the way back.
        let mut mark_writer = MarkWriter::read(&opening.config.log, false, &mut OnlyReads(disk));
        mark_writer.assume_marked(lsn);
        let mut store = opening.into_store(&recovered, mark_writer, buffers, now);
        // At once, and without one before it that only clears space: that would be a second one.
        store.checkpointer.schedule.skip_clearing();
        let (before, mut idle) = (store.checkpointer.number(), 0);
        while store.checkpointer.number() == before {
            let mut begun = Vec::new();
            let work = store.turn(now, &mut begun);
            idle = if begun.is_empty() && !work.run_again { idle + 1 } else { 0 };
            if idle > 0 {
                now = now + Nanos::PER_MILLI;
            }
            if idle > IDLE_TURNS_MAX {
                return Err(OpenError::NoRoomForLoss);
            }
            for op in begun {
                let done = disk.carry_out(op);
                let result = done.result;
                store.disk_done(done, now);
                if store.failure().is_some() {
                    result?;
                }
            }
        }
        Ok(())
    }

    fn end_feeds(&mut self) -> Result<(), OpenError> {
        let kept = self.found.iter().filter(|(_, found)| !found.dropped);
        for (group, ordinal) in kept.map(|(id, found)| (*id, found.ordinal)).collect::<Vec<_>>() {
            let state = self.opening.groups.get_mut(ordinal);
            let is_heir = state.lineage.as_ref().is_some_and(|it| it.inherited_queue().is_some());
            state.has_reserved |=
                is_heir || state.lineage.as_ref().is_some_and(|it| it.inherited_feed().is_some());
            if state.has_reserved && !planted::has(Bug::KeepFeedAfterRecover) {
                self.write(group, &rows::state_key(group), None)?;
                // If the table is still known as deleted, the system group retires it again.
                self.write(group, &rows::retired_key(group), None)?;
                // A split's child without this row would take itself for new, and trust its indexes.
                self.write(group, &rows::queue_state_key(group), is_heir.then_some(b"null"))?;
            }
        }
        Ok(())
    }

    /// The log from here on: beyond every position that the old one may have used.
    fn fresh_log(&self) -> RecoveredLog {
        let (config, start) = (&self.opening.config.log, self.opening.superblock.log_start.lsn);
        let seen = self.log_end.max(start.after(config.capacity_bytes()));
        let lsn = Lsn(seen.0.next_multiple_of(config.segment_bytes));
        let point = LogPoint { lsn, previous_checksum: 0, incarnation: self.incarnation + 1 };
        RecoveredLog { point, segments: vec![point], ..RecoveredLog::brand_new() }
    }
}

impl Found {
    fn new(ordinal: GroupOrdinal, replicated: bool) -> Found {
        Found {
            ordinal,
            replicated,
            az: None,
            keeps_state: true,
            begins_after: Slot(0),
            applied: Slot(0),
            chosen: Slot(0),
            last: Slot(0),
            promised: Ballot(0),
            created_lsn: Lsn(0),
            entries: BTreeMap::new(),
            in_doubt: 0,
            missing: 0,
            dropped: false,
            items: None,
            damaged_pages: 0,
            damaged_items: 0,
        }
    }

    fn in_catalog(ordinal: GroupOrdinal, state: &super::GroupState) -> Found {
        let mut found = Found::new(ordinal, state.member.is_some());
        (found.applied, found.chosen) = (state.applied_slot(), state.chosen_slot());
        if let Some(member) = &state.member {
            found.keeps_state = member.keeps_state();
            if !found.keeps_state {
                (found.begins_after, found.applied) = (member.trimmed, member.trimmed);
            }
            found.last = member.last_in_log();
            found.promised = member.promised;
            found.created_lsn = member.created_lsn;
            let known = member.newest_configuration();
            let own = known.as_ref().and_then(|known| known.configuration.find(member.id));
            found.az = own.map(|own| own.az);
        }
        found
    }
}

/// Takes the bytes of an entry into memory.
fn stage(
    opening: &mut Opening,
    group: GroupOrdinal,
    slot: Slot,
    key: &[u8],
    item: Option<&[u8]>,
) -> Result<(Staged, KeyHash), OpenError> {
    let number = opening.groups.in_overlay(group);
    let staged = opening.overlay.stage(number, slot, key, item);
    let staged = staged.map_err(|full| OpenError::Memory {
        bytes: 8 * (full.active_bytes + full.needed_bytes) as u64,
    })?;
    Ok((staged, KeyHash::of(number, key)))
}

/// A disk that is read only. Blocks of the log that it does not give read as zeros, and so as damage.
struct OnlyReads<'a>(&'a mut dyn BlockingDisk);

impl BlockingDisk for OnlyReads<'_> {
    fn carry_out(&mut self, op: DiskOp) -> DiskDone {
        match op {
            DiskOp::Read { op, file: ShardFile::Log, offset_bytes, buf } => {
                let read = DiskOp::Read { op, file: ShardFile::Log, offset_bytes, buf };
                let done = self.0.carry_out(read);
                if done.result.is_ok() {
                    return done;
                }
                let mut buf = done.buf.expect("a read brings its buffer back");
                for (index, block) in buf.chunks_exact_mut(BLOCK_BYTES).enumerate() {
                    let offset_bytes = offset_bytes + (index * BLOCK_BYTES) as u64;
                    let (file, one) = (ShardFile::Log, BlockBuf::zeroed(1));
                    let read = self.0.carry_out(DiskOp::Read { op, file, offset_bytes, buf: one });
                    match read.buf.filter(|_| read.result.is_ok()) {
                        Some(one) => block.copy_from_slice(&one),
                        None => block.fill(0),
                    }
                }
                DiskDone { op, buf: Some(buf), result: Ok(()) }
            }
            read @ DiskOp::Read { .. } => self.0.carry_out(read),
            // Nothing is built upon what is read.
            DiskOp::Flush { op, .. } => DiskDone { op, buf: None, result: Ok(()) },
            DiskOp::Write { op, buf, .. } => {
                DiskDone { op, buf: Some(buf), result: Err(DiskError { errno: libc::EROFS }) }
            }
            DiskOp::Grow { op, .. } | DiskOp::Punch { op, .. } => {
                DiskDone { op, buf: None, result: Err(DiskError { errno: libc::EROFS }) }
            }
        }
    }
}
