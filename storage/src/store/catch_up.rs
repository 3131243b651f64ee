//! Catch-up: applies entries from the member's own WAL to a state that is behind its released slot.
//!
//! ```text
//!      state (snapshot)        released                 last
//!   ──────┤  chosen, in the log only │  in memory         │
//!         └── read again, applied ──►└── applied as it is chosen, once the state has come here
//! ```
//!
//! This happens when a snapshot makes a log replica a storage replica, and after a restart during catch-up. The
//! [WAL reader](super::wal_reader) supplies the entries, and each passes admission like a write.
//!
//! Catch-up fails if the WAL has lost the entries, or if the member has passed a split since the state's slot.
//! [`CatchUp::take_lost_states`] then reports that the member needs another snapshot.
//!
//! One read is in flight at a time, and members take turns.

use forebay_core::entry::Entry;
use forebay_core::ids::Slot;
use forebay_core::time::Nanos;

use super::items::GroupItems;
use super::wal_reader::OWN_TOKEN;
use super::{GroupOrdinal, Groups, PastEntries, Reports, Wal, WalReader, Work};

/// Entries applied in one turn.
const TURN_ENTRIES: usize = 256;
/// When there was no room, or nothing could be read.
const RETRY_NANOS: u64 = 5 * Nanos::PER_MILLI;
/// Reads in a row that find nothing before the log is taken to have lost it.
const FRUITLESS_MAX: u32 = 200;

/// The members whose state is behind, and the entries being applied.
#[derive(Debug, Default)]
pub struct CatchUp {
    queue: Vec<GroupOrdinal>,
    reading: bool,
    past: Option<PastEntries>,
    fruitless: u32,
    retry_at: Nanos,
    lost: Vec<(GroupOrdinal, Slot)>,
}

impl CatchUp {
    pub(super) fn add(&mut self, group: GroupOrdinal) {
        if !self.queue.contains(&group) {
            self.queue.push(group);
        }
    }

    pub(super) fn forget(&mut self, group: GroupOrdinal) {
        self.queue.retain(|other| *other != group);
        self.lost.retain(|(other, _)| *other != group);
        if self.past.as_ref().is_some_and(|past| past.group == group) {
            self.past = None;
        }
    }

    fn next(&mut self) {
        self.queue.rotate_left(1);
        self.fruitless = 0;
    }

    /// Members whose state cannot go on from their own log, and the slot that a snapshot must have at
    /// least.
    #[inline]
    pub fn take_lost_states(&mut self, lost: &mut Vec<(GroupOrdinal, Slot)>) {
        super::move_all(&mut self.lost, lost);
    }

    /// Lists every member whose state is behind, after recovery.
    pub(super) fn list_behind(&mut self, groups: &Groups) {
        for (group, _) in groups.iter() {
            if groups.is_behind(group) {
                self.add(group);
            }
        }
    }

    /// Starts the next WAL read, or returns entries that are ready to be applied.
    pub(super) fn step(
        &mut self,
        now: Nanos,
        work: &mut Work,
        groups: &Groups,
        wal: &Wal,
        wal_reader: &mut WalReader,
    ) -> Option<PastEntries> {
        if let Some(past) = wal_reader.take_catch_up_entries() {
            self.read_done(past);
        }
        let group = *self.queue.first()?;
        if now < self.retry_at {
            work.wake_by(self.retry_at);
            return None;
        }
        if self.past.is_some() {
            return self.past.take();
        }
        if self.reading {
            return None;
        }
        if !groups.is_behind(group) {
            self.queue.remove(0);
            work.run_again = true;
            return None;
        }
        let member = groups.member(group);
        let (first, last) = (member.applied().next(), member.released());
        // What left the group at a split that this member has passed is another member's by now.
        let lineage = groups.get(group).lineage.as_deref();
        let is_divided = lineage.is_some_and(|lineage| lineage.divided_at() >= first);
        if first <= member.trimmed || is_divided || self.fruitless > FRUITLESS_MAX {
            self.queue.remove(0);
            self.fruitless = 0;
            self.lost.push((group, last));
            return None;
        }
        if wal_reader.read_entries(group, (first, last), OWN_TOKEN, groups, wal) {
            self.reading = true;
        } else {
            self.read_nothing(now, work);
        }
        None
    }

    fn read_nothing(&mut self, now: Nanos, work: &mut Work) {
        self.fruitless += 1;
        self.retry_at = now + RETRY_NANOS;
        work.wake_by(self.retry_at);
    }

    /// A read of this module ended.
    fn read_done(&mut self, past: PastEntries) {
        self.reading = false;
        if self.queue.contains(&past.group) {
            self.past = Some(past);
        }
    }

    /// Applies a slice of the entries that were read.
    pub(super) fn apply(
        &mut self,
        past: PastEntries,
        mut items: GroupItems<'_>,
        now: Nanos,
        work: &mut Work,
        wal: &Wal,
        reports: &mut Reports,
    ) {
        let group = past.group;
        if past.count() == 0 {
            return self.read_nothing(now, work);
        }
        let before = items.member().applied();
        let mut waits = false;
        for _ in 0..TURN_ENTRIES {
            let member = items.member();
            let slot = member.applied().next();
            // What is in memory comes by itself, once the state is there.
            if slot > member.released() {
                break;
            }
            let Some(entry) = past.get(slot) else { break };
            if let Entry::Split(_) = entry {
                // It has been passed: the next look finds that this state is of no use.
                return self.next();
            }
            if items.apply(slot, entry, wal).is_err() {
                waits = true;
                break;
            }
            items.set_applied(slot);
        }
        let applied = items.member().applied();
        if applied > before {
            reports.note_applied(group, applied);
            self.fruitless = 0;
        }
        if waits {
            self.retry_at = now + RETRY_NANOS;
            work.wake_by(self.retry_at);
        } else {
            work.run_again = true;
        }
        if past.get(applied.next()).is_some() && items.is_behind() {
            self.past = Some(past);
        } else {
            self.next();
        }
    }
}
