//! The store's entry points for state transfer: serving and installing snapshots, and rebuilding replicas.
//!
//! [`super::state_transfer`] describes the mechanisms. Calls that need no other part of the store go directly to
//! [`Store::receiver`].

use forebay_core::ids::Slot;
use forebay_core::message::peer::SnapshotHead;
use forebay_core::time::Nanos;

use super::{
    GroupOrdinal, InstallError, NotPinned, RebuildNeed, RebuildPurpose, SnapshotPin, SnapshotRead,
    Store,
};

impl Store {
    /// Keeps the group's tree in the newest durable checkpoint for reading, if that contains
    /// `at_least` (and anything at all).
    ///
    /// # Errors
    /// Nothing was pinned; see [`NotPinned`].
    pub fn pin_snapshot(
        &mut self,
        group: GroupOrdinal,
        at_least: Slot,
        now: Nanos,
    ) -> Result<(SnapshotPin, SnapshotHead), NotPinned> {
        self.sender.pin(
            group,
            at_least,
            now,
            &self.groups,
            &mut self.pages,
            &mut self.checkpointer,
            &self.disk,
        )
    }

    /// Ends a pin, if it is still held.
    pub fn release_snapshot(&mut self, id: SnapshotPin) {
        self.sender.release(id, &mut self.pages);
    }

    /// The part of a pinned snapshot that begins after this key; with the empty key, the first.
    pub fn read_snapshot(&mut self, id: SnapshotPin, after: &[u8], now: Nanos) -> SnapshotRead<'_> {
        self.sender.read(id, after, now, &self.groups, &mut self.pages, &mut self.disk)
    }

    /// Begins to install a snapshot of the group. Its parts come by [`Store::install_part`].
    ///
    /// # Errors
    /// Returns [`InstallError`] if the transfer cannot start.
    pub fn begin_install(
        &mut self,
        group: GroupOrdinal,
        head: SnapshotHead,
    ) -> Result<(), InstallError> {
        self.receiver.begin_install(
            group,
            head,
            &mut self.groups,
            &self.memtable,
            &self.pages,
            &self.checkpointer,
            &self.disk,
        )
    }

    /// Takes the next part, which begins after [`SnapshotReceiver::last_key`](crate::store::SnapshotReceiver::last_key).
    ///
    /// # Errors
    /// The install is given up.
    pub fn install_part(&mut self, part: &[u8], last: bool) -> Result<(), InstallError> {
        self.receiver.install_part(part, last, &self.memtable, &mut self.pages)
    }

    /// Gives up the install of a group, unless a checkpoint has it already.
    pub fn cancel_install(&mut self, group: GroupOrdinal) {
        self.receiver.cancel_install(group, &mut self.pages);
    }

    /// Begins to rebuild a log replica, in place of another group's rebuild, or goes on with it.
    ///
    /// # Errors
    /// Returns [`InstallError`] if the transfer cannot start.
    pub fn begin_rebuild(
        &mut self,
        group: GroupOrdinal,
        purpose: RebuildPurpose,
    ) -> Result<(), InstallError> {
        self.receiver.begin_rebuild(group, purpose, &mut self.groups, &self.wal, &self.disk)
    }

    /// Stops the rebuild, if there is one. The member stays a log replica, and keeps the items for the next one.
    pub fn end_rebuild(&mut self) {
        self.receiver.end_rebuild(&mut self.groups);
    }

    /// What the source is to be asked. A response should have about `response_bytes`.
    #[must_use]
    pub fn rebuild_need(&self, response_bytes: u64) -> RebuildNeed<'_> {
        self.receiver.rebuild_need(response_bytes, &self.pages)
    }

    /// Has the rebuilt state's digest computed at `lead_slots` after the last applied entry, and returns that slot.
    /// The caller gets a complete replica's digest there for [`SnapshotReceiver::confirm_rebuild`](crate::store::SnapshotReceiver::confirm_rebuild).
    pub fn verify_rebuild(&mut self, lead_slots: u64) -> Option<Slot> {
        self.receiver.verify_rebuild(lead_slots, &mut self.groups)
    }
}
