//! The life of the dictionaries for [packed items](crate::tree::pack): when one is trained, which replicas use it, and
//! how the [catalog](super::catalog) stores it.
//!
//! A replica's merge samples its items once the replica has reached a size, and again each time that the replica has
//! written its own size. Dictionaries are numbered by shard, so the halves of a split share theirs, and a read needs
//! only the entry.
//!
//! **Rule (dictionary lifetime).** A dictionary is immutable. The checkpoint that first uses it stores it twice. It
//! lives as long as a replica lists it, and a split's child lists all those of its parent. Freeing a tree needs none.
//!
//! Reads use the dictionary in memory, so nothing would notice its copies decay. After each pass of the scrubber,
//! checkpoints therefore store all dictionaries again, a few at a time.
//!
//! **Rule (packed corruption).** If both copies are lost, only the replicas that list the dictionary are corrupt. A
//! rebuild compares digests, which would not show that loss, so it discards the replica's items first.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use forebay_core::ids::GroupId;

use super::Groups;
use super::catalog::{
    DICTIONARY_COPIES, DictionaryRow, dictionary_key, dictionary_list_key, dictionary_of,
    dictionary_row, dictionary_value,
};
use super::checkpoint::CatalogChange;
use crate::tree::PageRef;
use crate::tree::merge::MergeStep;
use crate::tree::pack::{Dictionaries, Dictionary, Packer, Sample};

/// The default of [`StoreConfig::pack_from_bytes`](super::StoreConfig::pack_from_bytes).
pub const PACK_FROM_BYTES: u64 = 4 << 20;
/// Stands for a corrupt page where a packed item cannot be decoded. Its block is a superblock's, so no page has it.
pub(super) const UNDECODABLE: PageRef = PageRef { id: 0, crc: 0, blocks: 0, level: 0 };

const SAMPLE_BYTES_MAX: u64 = 128 << 10;
const REPLICA_DICTIONARIES_MAX: usize = 15;
/// A dictionary's bytes, and zstd's tables with their copy of them.
const DICTIONARY_MEMORY_BYTES: usize = 58 << 10;
/// A shard's dictionaries take at most this part of the cache's size, but any shard may have [`SHARD_DICTIONARIES_MIN`].
const CACHE_PART: usize = 64;
const SHARD_DICTIONARIES_MIN: usize = 32;
/// Admission reserves no space for dictionaries, so the standing reserve must hold those of one checkpoint.
const UNSTORED_MAX: usize = 8;

/// The dictionaries that a replica's tree may need.
#[derive(Clone, Debug, Default)]
pub struct ReplicaDictionaries {
    /// New items use the last.
    list: Vec<Arc<Dictionary>>,
    /// What the replica has yet to write before its next sample.
    until_sample_bytes: u64,
    /// One of its packed items cannot be decoded.
    pub(super) is_corrupt: bool,
}

impl ReplicaDictionaries {
    /// Oldest first.
    pub fn iter(&self) -> impl Iterator<Item = &Arc<Dictionary>> {
        self.list.iter()
    }

    /// The dictionaries of a replica of `tree_bytes` were loaded. It samples again when it has written as much.
    pub(super) fn resume(self, tree_bytes: u64) -> ReplicaDictionaries {
        let is_corrupt = self.list.iter().any(|it| it.is_lost());
        ReplicaDictionaries { until_sample_bytes: tree_bytes, is_corrupt, ..self }
    }

    /// For a salvage, after which no item needs a lost dictionary.
    pub(super) fn forget_lost(&mut self) {
        self.list.retain(|it| !it.is_lost());
        self.is_corrupt = false;
    }
}

/// A shard's dictionaries.
#[derive(Default)]
pub(super) struct Packing {
    pub(super) dictionaries: Dictionaries,
    /// The dictionaries of which the catalog lacks a copy.
    unstored: BTreeSet<u16>,
    /// Those that wait for their turn to be stored again.
    aged: Vec<u16>,
    /// See [`StoreConfig::pack_from_bytes`](super::StoreConfig::pack_from_bytes).
    from_bytes: Option<u64>,
    count_max: usize,
}

impl Packing {
    pub(super) fn configure(&mut self, from_bytes: Option<u64>, cache_bytes: usize) {
        let count_max = cache_bytes / CACHE_PART / DICTIONARY_MEMORY_BYTES;
        (self.from_bytes, self.count_max) = (from_bytes, count_max.max(SHARD_DICTIONARIES_MIN));
    }

    /// Prepares a new merge for a replica of `replica_bytes`. A full disk may have no space for a new dictionary.
    pub(super) fn begin(
        &self,
        packer: &mut Packer,
        replica: &ReplicaDictionaries,
        replica_bytes: u64,
        is_disk_full: bool,
    ) {
        let Some(from_bytes) = self.from_bytes else { return };
        packer.set_dictionary(replica.list.last().cloned());
        // Half of the shard's limit is kept for first dictionaries, which save the most.
        let count_max = if replica.list.is_empty() { self.count_max } else { self.count_max / 2 };
        if replica.list.len() < REPLICA_DICTIONARIES_MAX
            && self.dictionaries.by_number.len() < count_max
            && self.unstored.len() < UNSTORED_MAX
            && !is_disk_full
        {
            let sample = Sample::new(SAMPLE_BYTES_MAX.min(from_bytes) as usize);
            let wait = from_bytes.saturating_sub(replica_bytes).max(replica.until_sample_bytes);
            packer.sample = Some((sample, wait));
        }
    }

    /// Call it after each step of the merge. Trains a dictionary if the sample is complete.
    pub(super) fn follow(
        &mut self,
        packer: &mut Packer,
        replica: &mut ReplicaDictionaries,
        replica_bytes: u64,
        step: MergeStep,
    ) {
        let is_done = matches!(step, MergeStep::Done(_));
        let is_ready = |(it, _): &mut (Sample, u64)| it.is_full() || is_done && it.is_usable();
        if let Some((sample, _)) = packer.sample.take_if(is_ready) {
            // A small replica that is overwritten all the time would spend too much of it on training.
            let least = 4 * self.from_bytes.unwrap_or_default();
            replica.until_sample_bytes =
                least.max(replica_bytes + std::mem::take(&mut packer.written_bytes));
            let current = replica.list.last().filter(|it| !it.is_lost());
            if let Some(new) = sample.train(current.map(|it| &**it)).and_then(|it| self.add(it)) {
                replica.list.push(new.clone());
                packer.set_dictionary(Some(new));
            }
        }
        if is_done {
            replica.until_sample_bytes =
                replica.until_sample_bytes.saturating_sub(packer.written_bytes);
            packer.reset();
        }
    }

    fn add(&mut self, bytes: Vec<u8>) -> Option<Arc<Dictionary>> {
        let by_number = &mut self.dictionaries.by_number;
        let number = (0..=u16::MAX).find(|number| !by_number.contains_key(number))?;
        self.unstored.insert(number);
        Some(by_number.entry(number).or_insert(Arc::new(Dictionary::new(number, bytes))).clone())
    }

    /// Schedules all dictionaries to be stored again, unless the last round is unfinished.
    pub(super) fn begin_refresh(&mut self) {
        if self.aged.is_empty() {
            self.aged.extend(self.dictionaries.by_number.keys());
        }
    }

    /// Gives the next checkpoint some aged dictionaries to store. Returns whether it took any.
    pub(super) fn refresh(&mut self, groups: &mut Groups) -> bool {
        if self.aged.is_empty() || !self.unstored.is_empty() {
            return false;
        }
        // The other half is for new dictionaries.
        let next = self.aged.drain(self.aged.len().saturating_sub(UNSTORED_MAX / 2)..);
        let by_number = &self.dictionaries.by_number;
        self.unstored.extend(next.filter(|it| by_number.get(it).is_some_and(|it| !it.is_lost())));
        for (_, state) in groups.iter_mut() {
            state.changed |= self.lacks_copy(&state.dictionaries);
        }
        true
    }

    /// Whether the next checkpoint should store one of the replica's dictionaries.
    pub(super) fn lacks_copy(&self, replica: &ReplicaDictionaries) -> bool {
        replica.list.iter().any(|it| self.unstored.contains(&it.number()))
    }

    /// Adds the catalog's changes for a group whose entry is written or deleted.
    pub(super) fn list_group(
        &mut self,
        group: GroupId,
        replica: &ReplicaDictionaries,
        changes: &mut Vec<CatalogChange>,
    ) {
        // No group has a list then.
        if self.dictionaries.by_number.is_empty() {
            return;
        }
        let numbers = Vec::from_iter(replica.iter().flat_map(|it| it.number().to_le_bytes()));
        changes.push((dictionary_list_key(group), (!numbers.is_empty()).then_some(numbers)));
        for new in replica.iter().filter(|it| self.unstored.remove(&it.number())) {
            let keys = (0..DICTIONARY_COPIES).map(|copy| dictionary_key(new.number(), copy));
            changes.extend(keys.map(|key| (key, Some(dictionary_value(new.bytes())))));
        }
    }

    /// Deletes the dictionaries that no replica, snapshot or merge holds.
    pub(super) fn list_unused(&mut self, changes: &mut Vec<CatalogChange>) {
        let by_number = &mut self.dictionaries.by_number;
        for (number, _) in by_number.extract_if(.., |_, it| Arc::strong_count(it) == 1) {
            self.unstored.remove(&number);
            changes.extend((0..DICTIONARY_COPIES).map(|copy| (dictionary_key(number, copy), None)));
        }
    }
}

/// Collects a catalog's rows about dictionaries.
#[derive(Debug, Default)]
pub struct StoredDictionaries {
    /// Each dictionary, and its intact copies.
    copies: BTreeMap<u16, (Arc<Dictionary>, u8)>,
    lists: BTreeMap<GroupId, Vec<u16>>,
}

impl StoredDictionaries {
    /// Takes a row of the catalog, and returns false if it is about something else. A copy that cannot be read is
    /// passed as empty, or not at all.
    pub fn add(&mut self, key: &[u8], value: &[u8]) -> bool {
        match dictionary_row(key) {
            Some(DictionaryRow::List(group)) if value.len().is_multiple_of(2) => {
                let numbers = value.as_chunks().0.iter().map(|it| u16::from_le_bytes(*it));
                self.lists.insert(group, numbers.collect());
            }
            Some(DictionaryRow::Copy(number)) => {
                let (copy, (kept, intact)) = (
                    Dictionary::new(number, dictionary_of(value).unwrap_or_default().to_vec()),
                    self.entry(number),
                );
                if !copy.is_lost() {
                    (*kept, *intact) = (Arc::new(copy), intact.saturating_add(1));
                }
            }
            _ => return false,
        }
        true
    }

    fn entry(&mut self, number: u16) -> &mut (Arc<Dictionary>, u8) {
        let lost = || (Arc::new(Dictionary::new(number, Vec::new())), 0);
        self.copies.entry(number).or_insert_with(lost)
    }

    /// The dictionaries that the group lists, lost ones too. Call it after the last row.
    pub fn of(&mut self, group: GroupId) -> Option<ReplicaDictionaries> {
        let numbers = self.lists.get(&group)?.clone();
        let list = numbers.into_iter().map(|number| self.entry(number).0.clone()).collect();
        Some(ReplicaDictionaries { list, ..ReplicaDictionaries::default() })
    }

    pub(super) fn into_packing(self) -> Packing {
        let lacks_copy = |intact: &u8| (1..DICTIONARY_COPIES).contains(intact);
        let unstored = self.copies.iter().filter(|(_, (_, intact))| lacks_copy(intact));
        Packing {
            unstored: unstored.map(|(number, _)| *number).collect(),
            dictionaries: self.copies.into_values().map(|(dictionary, _)| dictionary).collect(),
            ..Packing::default()
        }
    }
}
