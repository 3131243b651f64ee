//! Formats before 4: replays a standalone node's groups, and gives each its single member.
//!
//! Before format 4, such groups had no member. Their slots continue after the upgrade.
//!
//! ```text
//!   GROUP_CREATE  PUT 1  PUT 2 … PUT n │ MEMBER_CREATE │ PROMISE  NO_OP n+2  PUT n+3 …
//!         durable is chosen            │  slot n+1     │ as in every group
//! ```
//!
//! One record upgrades a group, so a crash leaves the group either as it was or with its member. A recovery
//! from the older superblock replays both parts in order. The records are durable before the node serves.

use forebay_core::ids::{Ballot, GroupId, Lsn, Slot};
use forebay_core::paxos::{Configuration, ConfigurationAt, MemberId, MemberNumber, MemberRole};
use forebay_core::time::Nanos;

use super::{BlockingDisk, OpenError, Opening, entry_of, undecodable};
use crate::log::{LogRecord, MemberCreate, RecordKind};
use crate::overlay::KeyHash;
use crate::space::Runs;
use crate::store::groups::{GroupState, MemberState};
use crate::store::wal::PendingEntry;
use crate::store::{GroupOrdinal, Store};

impl Opening {
    /// Replays the creation or a write of a group without a member. Returns false if there was nothing to apply.
    pub(super) fn replay_memberless(&mut self, record: &LogRecord<'_>) -> Result<bool, OpenError> {
        let (header, known) = (record.header, self.groups.find(record.header.group));
        if header.kind == RecordKind::GROUP_CREATE {
            if known.is_some() {
                return Ok(false);
            }
            let mut state = GroupState::new(header.group, record.payload.to_vec());
            state.changed = true;
            self.groups.insert(header.group, state);
            return Ok(true);
        }
        let (key, item) = entry_of(record).ok_or_else(|| undecodable(record))?;
        let Some(group) = known else {
            // A group dropped before the checkpoint has no entries behind it.
            let (group, found) = (header.group, header.slot);
            return Err(OpenError::Gap { group, expected: Slot(0), found });
        };
        let state = self.groups.get_mut(group);
        // Dropped, or the tree has the entry.
        if state.dropped || header.slot <= state.memberless_slot {
            return Ok(false);
        }
        let expected = state.memberless_slot.next();
        if header.slot != expected {
            let (group, found) = (header.group, header.slot);
            return Err(OpenError::Gap { group, expected, found });
        }
        state.memberless_slot = expected;
        state.changed = true;
        let number = self.groups.in_overlay(group);
        let staged = self.overlay.stage(number, header.slot, key, item).map_err(|full| {
            OpenError::Memory { bytes: 8 * (full.active_bytes + full.needed_bytes) as u64 }
        })?;
        self.overlay.apply(staged, KeyHash::of(number, key));
        let runs = Runs::of(key, item);
        if !runs.is_none() {
            self.runs.push(runs);
        }
        Ok(true)
    }
}

impl GroupState {
    /// The group gets its only member, which has everything that is here.
    pub(super) fn begin_member(&mut self, id: MemberId, configuration: Configuration, lsn: Lsn) {
        assert!(self.member.is_none(), "a group has one member here");
        let at = ConfigurationAt { slot: self.memberless_slot.next(), configuration };
        let promised = Ballot::of(1, MemberNumber(1));
        self.member = Some(Box::new(MemberState::sole(id, promised, at, lsn)));
        self.changed = true;
    }
}

/// Gives each group without a member its single member. Returns the position of the last record.
pub(super) fn upgrade_memberless(
    store: &mut Store,
    member: &dyn Fn(GroupId) -> MemberId,
    sole: impl Fn(MemberId) -> Configuration,
    disk: &mut dyn BlockingDisk,
    now: &mut Nanos,
) -> Result<Option<Lsn>, OpenError> {
    let memberless: Vec<GroupOrdinal> = store.groups.without_member().collect();
    let mut last = None;
    for group in memberless {
        let id = store.groups.id(group);
        let (member, role, payload) = (member(id), MemberRole::Storage, &[][..]);
        let configuration = sole(member);
        let create = MemberCreate { member, role, configuration: Some(configuration), payload };
        let (kind, slot) = (RecordKind::MEMBER_CREATE, Slot(0));
        let position = store.append_blocking(group, (kind, slot), &create.prefix(), disk, now)?;
        store.groups.get_mut(group).begin_member(member, configuration, position);
        store.groups.count_member();
        store.wal.enqueue(position, group, PendingEntry::GroupCreate);
        last = Some(position);
    }
    Ok(last)
}
