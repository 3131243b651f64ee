//! The receiver of a snapshot: requests one part after the other, and hands each to the store.

use forebay_core::ids::Slot;
use forebay_core::message::peer::{NoteKind, SnapshotAsk, SnapshotHead, SnapshotMessage};
use forebay_core::split::Lineage;
use forebay_storage::store::InstallError;

use super::transfer::{Ends, Interruption, Retries, Shard};
use crate::link::Links;

/// A snapshot that is being fetched.
#[derive(Debug)]
pub(super) struct Fetch {
    ends: Ends,
    number: u64,
    /// Once the first part has come.
    head: Option<SnapshotHead>,
    part: u32,
    /// The last part has come.
    complete: bool,
    retries: Retries,
}

impl Fetch {
    pub(super) fn new(ends: Ends, number: u64) -> Fetch {
        Fetch { ends, number, head: None, part: 0, complete: false, retries: Retries::default() }
    }

    /// Requests the next part when the store has room for it. A snapshot before `at_least` is of no use.
    pub(super) fn step(
        &mut self,
        shard: &mut Shard<'_>,
        links: &mut Links,
        at_least: Slot,
    ) -> Result<(), Interruption> {
        if self.head.is_some_and(|head| head.slot < at_least) {
            return Err(Interruption::Overtaken);
        }
        let is_full = self.complete || (self.head.is_some() && !shard.store.receiver.wants_part());
        if is_full || !self.retries.is_due(shard)? {
            return Ok(());
        }
        if let Some((route, peer)) = self.ends.route(shard) {
            let ask = SnapshotAsk {
                group: route.group.0,
                from: route.from.0,
                to: route.to.0,
                transfer: self.number,
                at_least: at_least.0,
                part: self.part,
                after: if self.head.is_some() { shard.store.receiver.last_key() } else { &[] },
            };
            links.send_large(peer, &ask);
        }
        Ok(())
    }

    pub(super) fn receive(
        &mut self,
        shard: &mut Shard<'_>,
        number: u64,
        response: SnapshotMessage<'_>,
    ) -> Result<(), Interruption> {
        if number != self.number || self.complete {
            return Ok(());
        }
        match response {
            SnapshotMessage::Part { head, lineage, part, last, entries } if part == self.part => {
                self.install(shard, (head, lineage), entries, last)
            }
            SnapshotMessage::Note { note: NoteKind::NotYet | NoteKind::Busy, .. } => {
                self.retries.defer(shard.now)
            }
            SnapshotMessage::Note { note: NoteKind::Unknown, .. } => Err(Interruption::Released),
            SnapshotMessage::Note { .. } => Err(Interruption::Unavailable),
            _ => Ok(()),
        }
    }

    fn install(
        &mut self,
        shard: &mut Shard<'_>,
        (head, lineage): (SnapshotHead, &[u8]),
        entries: &[u8],
        last: bool,
    ) -> Result<(), Interruption> {
        let (group, store) = (self.ends.group, &mut *shard.store);
        if self.head.is_none() {
            match store.begin_install(group, head) {
                Err(InstallError::Busy) => return Ok(()),
                begun => begun?,
            }
            self.head = Some(head);
            Lineage::decode(lineage)
                .into_iter()
                .for_each(|lineage| store.receiver.describe_install(lineage));
            shard.rate.begin_copy(shard.now);
        }
        if self.head != Some(head) {
            return Err(Interruption::BadResponse);
        }
        if !store.receiver.wants_part() {
            return Ok(());
        }
        store.install_part(entries, last).inspect_err(|_| _ = store.receiver.take_failure())?;
        (self.part, self.complete, self.retries) = (self.part + 1, last, Retries::default());
        shard.count(group, entries.len(), entries.len());
        if last {
            self.release_source(shard);
        }
        Ok(())
    }

    fn release_source(&self, shard: &mut Shard<'_>) {
        if let Some(to) = self.ends.route(shard) {
            shard.agenda.note(to, self.number, NoteKind::Done, Slot(0));
        }
    }

    /// Discards what has arrived; whether that was anything.
    pub(super) fn cancel(&self, shard: &mut Shard<'_>) -> bool {
        self.release_source(shard);
        shard.store.cancel_install(self.ends.group);
        self.head.is_some()
    }
}
