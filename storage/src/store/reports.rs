//! The events that the store reports to the replicas: durable records, applied slots, checkpoints, digests and
//! splits.
//!
//! The store's parts add events, and the replication layer takes them each turn. Events of one kind stay in
//! order, and consecutive durability or apply events of one group are merged into the latest.
//!
//! Simulations can also watch every chosen entry, to check that two members never differ in a slot. In
//! production that costs one branch per entry.

use forebay_core::changes::{Body, rows};
use forebay_core::digest::Digest;
use forebay_core::entry::Entry;
use forebay_core::ids::{GroupId, Slot};
use forebay_core::paxos::{EntryKind, PersistId};
use forebay_core::trim::Trim;

use super::{DigestAt, Divided, GroupOrdinal};

/// A summary of an entry that a member knows to be chosen.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ChosenEntry {
    /// Of which group.
    pub group: GroupId,
    /// Where in its log.
    pub slot: Slot,
    /// Of its contents. If it stores an item, this is the item's content digest.
    pub digest: u128,
    /// It stores an item.
    pub stores: bool,
    /// Of the key that it writes, if it changes an item.
    pub key_digest: Option<Digest>,
    /// Its timestamp, if it is a record of a feed.
    pub time_micros: Option<u64>,
    /// When that record takes effect in a restore.
    pub effective_micros: Option<u64>,
    /// The key of the item or the reserved row that it writes; otherwise empty.
    pub key: Vec<u8>,
    /// The key's new value, unless it deletes the key.
    pub item: Option<Vec<u8>>,
}

impl ChosenEntry {
    /// A client's write has the same digest with a record and without.
    pub(super) fn of(
        group: GroupId,
        slot: Slot,
        kind: EntryKind,
        entry: Option<Entry<'_>>,
    ) -> ChosenEntry {
        let (write, bytes, record) = match entry {
            Some(Entry::Write(write)) => (Some(write), &[][..], None),
            Some(Entry::Compound(record)) if record.changes_items() => {
                (record.writes().next(), &[][..], Some(record))
            }
            Some(Entry::Compound(record)) => (None, record.bytes(), Some(record)),
            Some(Entry::Queued(record)) => match record.body() {
                Body::Change(it) => (Some(it.write), &[][..], it.archived),
                Body::Control(_) => (None, record.bytes(), None),
            },
            Some(Entry::Split(bytes) | Entry::Configuration(bytes)) => (None, bytes, None),
            Some(Entry::NoOp) | None => (None, &[][..], None),
        };
        let key_digest = write.map(|write| Digest::of(write.key, &[]));
        let item = write.and_then(|write| Some(Digest::of(write.key, write.item?)));
        let digest = item.or(key_digest).unwrap_or_else(|| Digest::of(&[kind as u8], bytes)).0;
        let is_item =
            write.is_some_and(|write| !rows::is_reserved(write.key) && Trim::of(write).is_none());
        ChosenEntry {
            group,
            slot,
            digest,
            stores: is_item && item.is_some(),
            key_digest: key_digest.filter(|_| is_item),
            time_micros: record.map(|it| it.time_micros()),
            effective_micros: record.map(|it| it.effective_micros()),
            key: write.map_or(Vec::new(), |write| write.key.to_vec()),
            item: write.and_then(|write| write.item.map(<[u8]>::to_vec)),
        }
    }
}

/// The events that the replicas have yet to take.
#[derive(Debug, Default)]
pub struct Reports {
    persisted: Vec<(GroupOrdinal, PersistId)>,
    applied: Vec<(GroupOrdinal, Slot)>,
    checkpointed: Vec<(GroupOrdinal, Slot)>,
    digests: Vec<DigestAt>,
    divided: Vec<Divided>,
    /// None unless a simulation watches.
    watched: Option<Vec<ChosenEntry>>,
}

/// Reports of durable records, and of checkpoints.
type Extracted = (Vec<(GroupOrdinal, PersistId)>, Vec<(GroupOrdinal, Slot)>);

impl Reports {
    pub(super) fn note_checkpointed(&mut self, group: GroupOrdinal, slot: Slot) {
        self.checkpointed.push((group, slot));
    }

    pub(super) fn note_digest(&mut self, digest: DigestAt) {
        self.digests.push(digest);
    }

    pub(super) fn note_split(&mut self, split: Divided) {
        self.divided.push(split);
    }

    pub(super) fn watched_mut(&mut self) -> Option<&mut Vec<ChosenEntry>> {
        self.watched.as_mut()
    }

    /// Withdraws the reports about the state of a member that was demoted.
    pub(super) fn forget_state(&mut self, group: GroupOrdinal) {
        self.forget_applied(|of| of == group);
        self.checkpointed.retain(|(of, _)| *of != group);
    }

    pub(super) fn forget_applied(&mut self, selects: impl Fn(GroupOrdinal) -> bool) {
        self.applied.retain(|(group, _)| !selects(*group));
    }

    /// Takes the reports of the selected groups, and leaves the others.
    pub(super) fn extract(&mut self, selects: impl Fn(GroupOrdinal) -> bool) -> Extracted {
        let persisted = self.persisted.extract_if(.., |(group, _)| selects(*group)).collect();
        (persisted, self.checkpointed.extract_if(.., |(group, _)| selects(*group)).collect())
    }

    /// Whether any event waits to be taken.
    #[must_use]
    pub fn any(&self) -> bool {
        !(self.persisted.is_empty()
            && self.applied.is_empty()
            && self.checkpointed.is_empty()
            && self.digests.is_empty()
            && self.divided.is_empty())
    }

    /// Takes the persist requests that have become durable, in order.
    #[inline]
    pub fn take_persisted(&mut self, persisted: &mut Vec<(GroupOrdinal, PersistId)>) {
        super::move_all(&mut self.persisted, persisted);
    }

    /// Takes the storage replicas that have applied entries, each with its applied slot.
    #[inline]
    pub fn take_applied(&mut self, applied: &mut Vec<(GroupOrdinal, Slot)>) {
        super::move_all(&mut self.applied, applied);
    }

    /// Takes the storage replicas that a new checkpoint contains, each with its checkpoint slot.
    #[inline]
    pub fn take_checkpointed(&mut self, checkpointed: &mut Vec<(GroupOrdinal, Slot)>) {
        super::move_all(&mut self.checkpointed, checkpointed);
    }

    /// Takes the results of [`Store::request_digest`](crate::store::Store::request_digest).
    pub fn take_digests(&mut self, digests: &mut Vec<DigestAt>) {
        digests.append(&mut self.digests);
    }

    /// Takes the splits that members have applied.
    #[inline]
    pub fn take_splits(&mut self, divided: &mut Vec<Divided>) {
        super::move_all(&mut self.divided, divided);
    }

    /// From now on, entries that members here learn to be chosen are kept for
    /// [`Reports::take_watched`].
    pub fn watch_chosen(&mut self) {
        self.watched.get_or_insert_default();
    }

    /// Takes the watched entries, in the order in which they were applied.
    pub fn take_watched(&mut self) -> impl Iterator<Item = ChosenEntry> {
        self.watched.iter_mut().flat_map(|watched| watched.drain(..))
    }

    pub(super) fn note_persisted(&mut self, group: GroupOrdinal, id: PersistId) {
        match self.persisted.last_mut() {
            Some((last, upto)) if *last == group => *upto = id,
            _ => self.persisted.push((group, id)),
        }
    }

    pub(super) fn note_applied(&mut self, group: GroupOrdinal, applied: Slot) {
        match self.applied.last_mut() {
            Some((last, slot)) if *last == group => *slot = applied,
            _ => self.applied.push((group, applied)),
        }
    }
}
