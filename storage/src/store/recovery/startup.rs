//! The writes that a store makes between its recovery and the first request.

use forebay_core::ids::{Ballot, GroupId, Lsn, Slot};
use forebay_core::liveness::Peer;
use forebay_core::paxos::{Az, Configuration, ConfigurationAt, EntryKind, MemberId};
use forebay_core::time::Nanos;

use super::{BlockingDisk, OpenError, migrate};
use crate::block::DiskOp;
use crate::log::{AppendError, LogFailed, RecordHeader, RecordKind, opening_block};
use crate::store::checkpoint::first_blocks;
use crate::store::groups::{Accepted, GroupState};
use crate::store::wal::Append;
use crate::store::{GroupOrdinal, Store, Work};

/// Turns without progress, after which space in the WAL or on the disk is not going to come.
const WAIT_TURNS_MAX: u32 = 10_000;

impl Store {
    /// Writes the opening block, so that batches which recovery cut cannot reappear (**Rule (opening block)**).
    pub(super) fn mark_opening(&mut self, disk: &mut dyn BlockingDisk) -> Result<(), LogFailed> {
        let (point, op) = (self.wal.log().durable_point(), self.disk.next_op());
        match opening_block(&self.config.log, point, self.wal.log().trim_lsn(), op) {
            Some(write) => disk
                .carry_out(write)
                .result
                .map_err(|error| LogFailed { lsn: point.lsn, errno: error.errno }),
            None => Ok(()),
        }
    }

    /// Writes a new shard's first checkpoint. From then on, blank superblocks mean corruption.
    pub(super) fn format(
        &mut self,
        disk: &mut dyn BlockingDisk,
        now: Nanos,
    ) -> Result<(), OpenError> {
        while self.pages.space().file_blocks() == 0 {
            let (op, blocks) = (self.disk.next_op(), first_blocks(&self.memtable, &self.pages));
            let grow = self.pages.space_mut().grow(blocks, blocks, op);
            let grow = grow.expect("one growth at a time");
            self.pages.space_mut().grown(disk.carry_out(grow).result)?;
        }
        while self.checkpointer.number() == 0 {
            self.turn_blocking(disk, now)?;
        }
        Ok(())
    }

    /// Logs the birth records that recovery found missing.
    pub(super) fn log_births(&mut self) {
        let unsaid = self.groups.iter().filter(|(_, state)| state.birth.is_some());
        let unsaid: Vec<GroupOrdinal> = unsaid.map(|(group, _)| group).collect();
        for group in unsaid {
            self.append_or_queue(group, Append::Birth);
        }
    }

    /// Gives each group without a member its single member, and moves all single members to this shard's zone,
    /// which may have changed if the node starts a cluster. Call it right after [`crate::store::open`], before
    /// any peer knows these members. Its records are durable when it returns.
    ///
    /// # Errors
    /// Call it again after the next opening.
    pub fn add_first_members(
        &mut self,
        member: &dyn Fn(GroupId) -> MemberId,
        (peer, az): (Peer, Az),
        disk: &mut dyn BlockingDisk,
        mut now: Nanos,
    ) -> Result<(), OpenError> {
        let sole = |id| Configuration::bootstrap(&[(id, peer, az)], 1).expect("it keeps state");
        let mut last = migrate::upgrade_memberless(self, member, sole, disk, &mut now)?;
        let stands_elsewhere = |(group, state): (GroupOrdinal, &GroupState)| {
            let member = state.member.as_ref().filter(|member| member.is_sole())?;
            let known = member.newest_configuration()?.configuration;
            let moved = known.members()[0].az != az && !state.dropped;
            moved.then(|| (group, member.released(), sole(member.id)))
        };
        let moved: Vec<_> = self.groups.iter().filter_map(stands_elsewhere).collect();
        for (group, slot, configuration) in moved {
            let (at, mut bytes) = (ConfigurationAt { slot, configuration }, Vec::new());
            at.encode(&mut bytes);
            let record = (RecordKind::BASE, slot);
            last = Some(self.append_blocking(group, record, &bytes, disk, &mut now)?);
            let state = self.groups.get_mut(group);
            state.changed = true;
            let member = state.member.as_deref_mut().expect("just looked");
            let before = member.history_bytes();
            let gone = member.begin_after(slot, at);
            assert!(gone.is_empty(), "what is released is not in memory");
            self.groups.history_changed(group, before);
        }
        let mut idle = 0;
        while last.is_some_and(|last| last >= self.wal.log().durable_lsn()) {
            self.wait_blocking(&mut idle, disk, &mut now)?;
        }
        Ok(())
    }

    /// Appends a record of the group, and runs turns until the WAL has space.
    pub(super) fn append_blocking(
        &mut self,
        group: GroupOrdinal,
        (kind, slot): (RecordKind, Slot),
        payload: &[u8],
        disk: &mut dyn BlockingDisk,
        now: &mut Nanos,
    ) -> Result<Lsn, OpenError> {
        let (group, none) = (self.groups.id(group), Ballot(0));
        let header = RecordHeader { kind, group, slot, ballot: none, origin: none };
        let mut idle = 0;
        loop {
            match self.wal.log_mut().append_reserved(&header, &[payload]) {
                Ok(position) => return Ok(position),
                Err(AppendError::Failed(failed)) => return Err(failed.into()),
                Err(AppendError::TooLarge { .. }) => unreachable!("it has no item"),
                Err(AppendError::Full { .. }) => self.checkpointer.schedule.hasten(),
                Err(AppendError::Busy { .. }) => {}
            }
            self.wait_blocking(&mut idle, disk, now)?;
        }
    }

    /// Runs one turn. Fails after too many consecutive turns without disk operations.
    fn wait_blocking(
        &mut self,
        idle: &mut u32,
        disk: &mut dyn BlockingDisk,
        now: &mut Nanos,
    ) -> Result<(), OpenError> {
        let worked = self.turn_blocking(disk, *now)?;
        if let Some(failure) = self.disk.failure() {
            return Err(OpenError::Failed(failure));
        }
        *idle = if worked { 0 } else { *idle + 1 };
        if *idle > 0 {
            *now = *now + Nanos::PER_MILLI;
        }
        if *idle > WAIT_TURNS_MAX { Err(OpenError::NoRoomForMembers) } else { Ok(()) }
    }

    /// Runs one turn and executes its disk operations. Returns whether there were any.
    pub(in crate::store) fn turn_blocking(
        &mut self,
        disk: &mut dyn BlockingDisk,
        now: Nanos,
    ) -> Result<bool, OpenError> {
        let mut begun = Vec::new();
        self.turn(now, &mut begun);
        carry_out(self, begun, disk, now)
    }
}

/// Writes the checkpoint that records the lost members, with all that they have replayed, before the shard serves.
pub(super) fn checkpoint_log_loss(
    store: &mut Store,
    disk: &mut dyn BlockingDisk,
    now: Nanos,
) -> Result<(), OpenError> {
    store.repair.count_log_range();
    log_accepted_again(store, disk, now)?;
    let (before, mut blocked) = (store.checkpointer.number(), 0);
    // An empty checkpoint would store the new WAL's position with the old members.
    store.checkpointer.schedule.skip_clearing();
    while store.checkpointer.number() == before {
        store.turn_blocking(disk, now)?;
        if store.checkpointer.is_blocked() {
            // No time passes here, and only a second read shows that a page is corrupt.
            store.pages.expire_failures(Nanos(u64::MAX));
            blocked += 1;
        }
        if blocked > WAIT_TURNS_MAX {
            return Err(OpenError::NoRoomForLoss);
        }
    }
    Ok(())
}

/// Executes the store's disk operations. Returns whether there were any.
fn carry_out(
    store: &mut Store,
    begun: Vec<DiskOp>,
    disk: &mut dyn BlockingDisk,
    now: Nanos,
) -> Result<bool, OpenError> {
    let any = !begun.is_empty();
    for op in begun {
        let done = disk.carry_out(op);
        let result = done.result;
        store.disk_done(done, now);
        if store.disk.has_failed() {
            result?;
        }
    }
    Ok(any)
}

/// Appends the lost members' unapplied entries to the new WAL. It runs no whole turn, because a checkpoint that began
/// meanwhile would give up the old WAL too early.
fn log_accepted_again(
    store: &mut Store,
    disk: &mut dyn BlockingDisk,
    now: Nanos,
) -> Result<(), OpenError> {
    let mut appends = Vec::new();
    for (group, member) in store.groups.live_members() {
        for (slot, entry) in (member.released().0 + 1..).map(Slot).zip(member.accepted()) {
            let Accepted { ballot, origin, handle, kind, .. } = *entry;
            let at = member.configurations.iter().find(|at| at.slot == slot);
            let configuration = at.map(|at| Box::new(at.configuration));
            let append = Append::Entry { slot, ballot, origin, kind, handle, configuration };
            appends.extend((kind != EntryKind::Unknown).then_some((group, append)));
        }
    }
    appends.into_iter().for_each(|(group, append)| store.append_or_queue(group, append));
    loop {
        store.append_queued();
        let Store { wal, marks, checkpointer, disk: queue, .. } = store;
        let (mut work, mut begun) = (Work::default(), Vec::new());
        wal.seal(now, &mut work, queue);
        marks.step(now, &mut work, wal, checkpointer, queue);
        queue.hand_out(&mut begun, now);
        if !carry_out(store, begun, disk, now)? {
            return Ok(());
        }
    }
}
