//! The chosen history of all partitions, from which the table's items at any time follow.
//!
//! It is built from the entries that replicas apply, not from feeds. A write without a record counts from just after
//! its partition's last record. So if a feed misses a write, restores to later times differ from this history.

use std::collections::{BTreeMap, BTreeSet};

use forebay_core::changes::feed::ArchiveRecord;
use forebay_core::digest::Digest;
use forebay_core::entry::Write;
use forebay_core::ids::{GroupId, Slot};
use forebay_core::split::Origin;
use forebay_storage::store::ChosenEntry;

/// A table's items, in short.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Contents {
    pub(super) items: u64,
    pub(super) digest: Digest,
}

/// One write of a key.
#[derive(Clone, Copy, Debug)]
pub(super) struct PastWrite {
    slot: Slot,
    /// When it takes effect.
    pub(super) micros: u64,
    /// None for a delete.
    pub(super) item: Option<Digest>,
}

#[derive(Debug, Default)]
struct Group {
    origin: Option<Origin>,
    entries: BTreeMap<Slot, ChosenEntry>,
}

/// The records that each partition has chosen.
#[derive(Debug, Default)]
pub(crate) struct Chosen {
    groups: BTreeMap<GroupId, Group>,
}

impl Chosen {
    /// A member has applied this entry. `origin` is the split that created its group.
    pub(crate) fn applied(
        &mut self,
        entry: &ChosenEntry,
        origin: Option<Origin>,
    ) -> Result<(), String> {
        let group = self.groups.entry(entry.group).or_default();
        group.origin = group.origin.or(origin);
        if group.entries.insert(entry.slot, entry.clone()).is_some() {
            return Ok(());
        }
        let mut earlier = group.entries.range(..entry.slot).rev();
        let before = entry.time_micros.and_then(|_| earlier.find_map(|(_, it)| it.time_micros));
        match before.zip(entry.time_micros) {
            Some((before, time)) if time <= before => Err(format!(
                "group {} at slot {}: the timestamp {time} follows {before}",
                entry.group, entry.slot
            )),
            _ => Ok(()),
        }
    }

    /// Each item in a slice of a base must be the last one chosen for its key (**Rule (base copy)**). A restore would
    /// show a stale one only until the key's next write.
    pub(super) fn check_copy(&self, id: GroupId, copy: ArchiveRecord<'_>) -> Result<(), String> {
        let Some(group) = self.groups.get(&id) else { return Ok(()) };
        let digests =
            |it: Write<'_>| Some((Digest::of(it.key, &[]).0, Digest::of(it.key, it.item?).0));
        let mut copied: BTreeMap<u128, u128> = copy.writes().filter_map(digests).collect();
        for (slot, entry) in group.entries.range(..copy.slot()).rev() {
            let item = entry.key_digest.and_then(|key| copied.remove(&key.0));
            if item.is_some_and(|item| item != entry.digest) {
                return Err(format!(
                    "group {id} at slot {}: a base has an item that slot {slot} has replaced",
                    copy.slot()
                ));
            }
        }
        Ok(())
    }

    /// Whether a split has created the group.
    pub(super) fn is_child(&self, id: GroupId) -> bool {
        self.groups.get(&id).is_some_and(|group| group.origin.is_some())
    }

    /// A write whose record is after the first time, and that takes effect by the second.
    pub(super) fn write_between(
        &self,
        id: GroupId,
        after_micros: u64,
        until_micros: u64,
    ) -> Option<Slot> {
        let writes = self.groups.get(&id)?.entries.values().filter(|it| it.key_digest.is_some());
        let mut later = writes.filter(|it| it.time_micros > Some(after_micros));
        Some(later.find(|it| it.effective_micros.is_some_and(|it| it <= until_micros))?.slot)
    }

    /// The commit times of transactions. The records of their writes are later.
    pub(super) fn commit_times(&self) -> Vec<u64> {
        let entries = self.groups.values().flat_map(|group| group.entries.values());
        let committed = entries.filter(|entry| entry.effective_micros < entry.time_micros);
        committed.filter_map(|entry| entry.effective_micros).collect()
    }

    /// The items at `time_micros` of the table that began with these groups.
    pub(super) fn contents_at(&self, founded: &BTreeSet<GroupId>, time_micros: u64) -> Contents {
        let writes = self.writes(founded).into_values();
        let items = writes.filter_map(|all| all.iter().rfind(|it| it.micros <= time_micros)?.item);
        items.fold(Contents::default(), |sum, item| Contents {
            items: sum.items + 1,
            digest: sum.digest + item,
        })
    }

    /// That table's writes, in order, by the digest of their key.
    pub(super) fn writes(&self, founded: &BTreeSet<GroupId>) -> BTreeMap<u128, Vec<PastWrite>> {
        let mut writes = BTreeMap::<u128, Vec<PastWrite>>::new();
        let mut groups: Vec<(GroupId, u64)> = founded.iter().map(|group| (*group, 0)).collect();
        while let Some((id, mut counts_from)) = groups.pop() {
            let begins_at = counts_from;
            let entries = self.groups.get(&id).into_iter().flat_map(|group| group.entries.values());
            let mut times = Vec::new();
            for entry in entries {
                let time = entry.effective_micros.unwrap_or(counts_from);
                counts_from = entry.time_micros.map_or(counts_from, |time| time + 1);
                times.push((entry.slot, counts_from));
                if let Some(key) = entry.key_digest {
                    let item = entry.stores.then_some(Digest(entry.digest));
                    writes.entry(key.0).or_default().push(PastWrite {
                        slot: entry.slot,
                        micros: time,
                        item,
                    });
                }
            }
            for (child, group) in &self.groups {
                if let Some(origin) = group.origin.filter(|origin| origin.parent == id) {
                    let before = times.iter().rfind(|(slot, _)| *slot < origin.slot);
                    groups.push((*child, before.map_or(begins_at, |(_, time)| *time)));
                }
            }
        }
        // A child's slots follow its parent's.
        writes.values_mut().for_each(|all| all.sort_by_key(|it| it.slot));
        writes
    }
}
