//! The route table: every partition's record, indexed by table and key, merged from the claims of
//! leading shards.
//!
//! ```text
//!   shard 1 claims group 7 ─┐                            table ─► first key ─► group
//!   shard 257 claims it too ┼─► the newest claim counts ─► its record, and who leads
//!   shard 1 withdraws ──────┘   (only its own)
//! ```
//!
//! During a leader change, two shards may claim a group, or none. If none does, the last record
//! stays without a leader, because its members are still the right nodes to ask.
//!
//! A key belongs to the last partition that starts at or before it. If that partition ends before
//! the key, the map has a gap. This happens after a split whose upper half is not yet known, and
//! the lower half's leader can then redirect.
//!
//! Each table has one sorted map. Records are stored as [bare
//! bytes](PartitionRecord::to_bare_bytes), from which responses are built directly.

use core::ops::Bound;
use std::collections::BTreeMap;
use std::collections::btree_map::Entry as Place;

use super::{PartitionRecord, Separator};
use crate::ids::{GroupId, IdMap, TableId};
use crate::liveness::Peer;

/// The placeholder for "no leader".
const NO_LEADER: Peer = Peer(u32::MAX);
const A_RECORD: &str = "only records are kept";

/// A partition and its group's leader.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Route<'a> {
    /// None if no shard currently claims the group.
    pub leader: Option<Peer>,
    /// See [`PartitionRecord::from_bare_bytes`].
    pub record: &'a [u8],
}

#[derive(Debug, Default)]
struct Entry {
    record: Box<[u8]>,
    leader: Peer,
}

impl Entry {
    fn read(&self) -> PartitionRecord {
        PartitionRecord::from_bare_bytes(&self.record).expect(A_RECORD)
    }

    fn route(&self) -> Route<'_> {
        let leader = Some(self.leader).filter(|leader| *leader != NO_LEADER);
        Route { leader, record: &self.record }
    }
}

/// The newest known record of each partition, by table and key.
#[derive(Debug, Default)]
pub struct RouteMap {
    /// For each table, the indexes of its entries, by the first key of each partition.
    tables: IdMap<TableId, BTreeMap<Separator, u32>>,
    groups: IdMap<GroupId, u32>,
    entries: Vec<Entry>,
    /// Free entry indexes.
    free: Vec<u32>,
    /// Competing claims, other than the newest.
    others: BTreeMap<(GroupId, Peer), Box<[u8]>>,
    /// Entries that are shadowed by a more recent partition with the same first key.
    hidden: Vec<u32>,
}

impl RouteMap {
    /// The number of known partitions.
    #[must_use]
    pub fn len(&self) -> usize {
        self.groups.len()
    }

    /// Whether no partition is known.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.groups.is_empty()
    }

    /// Records that `by` leads the group whose record is in these bare bytes. Returns the group, or
    /// None if the bytes are invalid.
    pub fn claim(&mut self, by: Peer, bytes: &[u8]) -> Option<GroupId> {
        let record = PartitionRecord::from_bare_bytes(bytes)?;
        let group = record.group;
        if record.ballot.era() > 0 {
            self.forget_within(&record);
        }
        let Some(at) = self.groups.get(&group).copied() else {
            let at = self.free.pop().unwrap_or_else(|| {
                self.entries.push(Entry::default());
                self.entries.len() as u32 - 1
            });
            self.entries[at as usize] = Entry { record: bytes.into(), leader: by };
            self.groups.insert(group, at);
            self.show(at);
            return Some(group);
        };
        let leader = self.entries[at as usize].leader;
        self.others.insert((group, by), bytes.into());
        if ![by, NO_LEADER].contains(&leader) {
            let before = self.entries[at as usize].record.clone();
            self.others.insert((group, leader), before);
        }
        self.elect(group, at);
        Some(group)
    }

    /// Records that `by` no longer leads the group. If no other shard claims it, the record stays
    /// only if `keeps` returns true for its table.
    pub fn withdraw(&mut self, by: Peer, group: GroupId, keeps: impl FnOnce(TableId) -> bool) {
        let Some(at) = self.groups.get(&group).copied() else { return };
        if self.others.remove(&(group, by)).is_some() || self.entries[at as usize].leader != by {
            return;
        }
        if self.elect(group, at) {
            return;
        }
        if keeps(self.entries[at as usize].read().table) {
            let record = self.entries[at as usize].record.clone();
            return self.replace(at, Entry { record, leader: NO_LEADER });
        }
        self.remove(group, at);
    }

    /// Forgets a table's unclaimed partitions. The others are forgotten when their claims are
    /// withdrawn.
    pub fn forget(&mut self, table: TableId) {
        let places = self.tables.get(&table).into_iter().flat_map(BTreeMap::values);
        let places = places.chain(&self.hidden).copied();
        let entry = |at: u32| &self.entries[at as usize];
        let left =
            places.filter(|at| entry(*at).leader == NO_LEADER).map(|at| (at, entry(at).read()));
        let left: Vec<_> = left.filter(|(_, record)| record.table == table).collect();
        for (at, record) in left {
            self.remove(record.group, at);
        }
    }

    /// The partition that contains the encoded key. If the key is in a gap, the partition before
    /// the gap.
    #[must_use]
    pub fn find(&self, table: TableId, key: &[u8]) -> Option<Route<'_>> {
        let upto = (Bound::Unbounded, Bound::Included(key));
        let (_, at) = self.tables.get(&table)?.range::<[u8], _>(upto).next_back()?;
        Some(self.entries[*at as usize].route())
    }

    /// The table's partitions that start after the given position, in key order; all of them if
    /// there is no position.
    pub fn partitions<'a>(
        &'a self,
        table: TableId,
        behind: Option<&[u8]>,
    ) -> impl Iterator<Item = Route<'a>> {
        let behind = behind.map_or(Bound::Unbounded, Bound::Excluded);
        let places = self.tables.get(&table).into_iter();
        let places =
            places.flat_map(move |places| places.range::<[u8], _>((behind, Bound::Unbounded)));
        places.map(|(_, at)| self.entries[*at as usize].route())
    }

    /// Forgets the unclaimed partitions that start inside a recovered one. It has replaced them, or lost their splits.
    fn forget_within(&mut self, recovered: &PartitionRecord) {
        let later = self.partitions(recovered.table, Some(recovered.range.first().as_bytes()));
        let later = later
            .map(|it| (it.leader, PartitionRecord::from_bare_bytes(it.record).expect(A_RECORD)));
        let within =
            later.take_while(|(_, it)| recovered.range.contains(it.range.first().as_bytes()));
        for (_, lost) in Vec::from_iter(within.filter(|(leader, _)| leader.is_none())) {
            self.remove(lost.group, self.groups[&lost.group]);
        }
        for at in self.hidden.clone() {
            let (leader, replaced) =
                (self.entries[at as usize].leader, self.entries[at as usize].read());
            if leader == NO_LEADER
                && replaced.table == recovered.table
                && replaced.range.overlaps(&recovered.range)
            {
                self.remove(replaced.group, at);
            }
        }
    }

    /// Replaces the current claim with the newest competing one. Returns false if there is none.
    fn elect(&mut self, group: GroupId, at: u32) -> bool {
        let claims = self.others.range((group, Peer(0))..=(group, NO_LEADER));
        let read = |bytes: &[u8]| PartitionRecord::from_bare_bytes(bytes).expect(A_RECORD);
        let claims = claims.map(|((_, by), bytes)| (*by, read(bytes)));
        let newest =
            claims.reduce(|best, next| if best.1.is_newer_than(&next.1) { best } else { next });
        let Some((leader, _)) = newest else { return false };
        let record = self.others.remove(&(group, leader)).expect("just found");
        self.replace(at, Entry { record, leader });
        true
    }

    fn replace(&mut self, at: u32, entry: Entry) {
        let place = |entry: &Entry| {
            let record = entry.read();
            (record.table, record.range.first().clone())
        };
        let stays = self.hidden.is_empty() && place(&self.entries[at as usize]) == place(&entry);
        if !stays {
            self.hide(at);
        }
        self.entries[at as usize] = entry;
        if !stays {
            self.show(at);
        }
    }

    fn remove(&mut self, group: GroupId, at: u32) {
        self.hide(at);
        self.groups.remove(&group);
        self.entries[at as usize] = Entry::default();
        self.free.push(at);
    }

    /// Adds the entry to its table's index, unless a more recent partition has the same first key.
    fn show(&mut self, at: u32) {
        let record = self.entries[at as usize].read();
        match self.tables.entry(record.table).or_default().entry(record.range.first().clone()) {
            Place::Vacant(place) => _ = place.insert(at),
            Place::Occupied(mut place) => {
                let rank = |at: u32| {
                    let entry = &self.entries[at as usize];
                    let record = entry.read();
                    (entry.leader != NO_LEADER, record.epoch, record.group)
                };
                let shown = *place.get();
                if rank(at) > rank(shown) {
                    place.insert(at);
                }
                self.hidden.push(if rank(at) > rank(shown) { shown } else { at });
            }
        }
    }

    /// Removes the entry from its table's index, and reveals any partition that it shadowed.
    fn hide(&mut self, at: u32) {
        if let Some(index) = self.hidden.iter().position(|hidden| *hidden == at) {
            self.hidden.swap_remove(index);
            return;
        }
        let record = self.entries[at as usize].read();
        let table = self.tables.get_mut(&record.table).expect("it was shown");
        table.remove(record.range.first());
        if table.is_empty() {
            self.tables.remove(&record.table);
        }
        let begins_there = |at: &u32| {
            let other = self.entries[*at as usize].read();
            (other.table, other.range.first()) == (record.table, record.range.first())
        };
        let found: Vec<u32> = self.hidden.iter().copied().filter(begins_there).collect();
        self.hidden.retain(|hidden| !found.contains(hidden));
        found.into_iter().for_each(|at| self.show(at));
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::ids::{Ballot, Slot};
    use crate::paxos::{Az, Configuration, ConfigurationAt, MemberId};
    use crate::routing::KeyRange;

    /// Two hashes, and places inside the first one.
    const BORDERS: [&[u8]; 6] =
        [b"", b"a", b"aaaaaaaa\0", b"aaaaaaaa\x01k", b"aaaaaaaa\x01kk", b"b"];

    fn record(table: u64, group: u64, first: usize, epoch: u64, ballot: u64) -> PartitionRecord {
        let members = [(MemberId(1 + group), Peer(1), Az(1))];
        let configuration = Configuration::bootstrap(&members, 1).unwrap();
        let border = |at: usize| Separator::from_bytes(BORDERS.get(at)?);
        PartitionRecord {
            table: TableId(table),
            range: KeyRange::new(border(first).unwrap(), border(first + 1)).unwrap(),
            epoch,
            group: GroupId(group),
            ballot: Ballot(ballot),
            members: ConfigurationAt { slot: Slot(0), configuration },
            addresses: Vec::new(),
        }
    }

    #[test]
    fn a_withdrawal_takes_back_the_shards_own_claim_only() {
        let mut map = RouteMap::default();
        let (old, new) = (record(1, 7, 0, 1, 1), record(1, 7, 0, 1, 2));
        for (by, record) in [(Peer(1), &old), (Peer(257), &new), (Peer(1), &old)] {
            assert_eq!(map.claim(by, &record.to_bare_bytes()), Some(GroupId(7)));
        }
        let leader = |map: &RouteMap| map.find(TableId(1), b"a").map(|route| route.leader);
        assert_eq!(leader(&map), Some(Some(Peer(257))), "a paused leader never wins");
        map.withdraw(Peer(1), GroupId(7), |_| true);
        assert_eq!(leader(&map), Some(Some(Peer(257))));
        map.withdraw(Peer(257), GroupId(7), |_| true);
        assert_eq!(leader(&map), Some(None));
        map.forget(TableId(1));
        assert!(map.is_empty() && leader(&map).is_none());
        assert_eq!(map.claim(Peer(1), b"no record"), None);
    }

    #[test]
    fn a_recovered_parent_that_missed_its_split_takes_the_lost_childs_keys() {
        let mut map = RouteMap::default();
        map.claim(Peer(1), &record(1, 8, 5, 2, 1).to_bare_bytes());
        map.withdraw(Peer(1), GroupId(8), |_| true);
        for (ballot, leader) in [(1, None), (1 << 48, Some(Peer(257)))] {
            let parent = PartitionRecord { range: KeyRange::ALL, ..record(1, 7, 0, 1, ballot) };
            map.claim(Peer(257), &parent.to_bare_bytes());
            assert_eq!(map.find(TableId(1), b"z").unwrap().leader, leader);
        }
    }

    #[test]
    fn a_key_in_a_gap_belongs_to_the_partition_before_it() {
        let mut map = RouteMap::default();
        for (group, first) in [(1, 1), (2, 5)] {
            map.claim(Peer(1), &record(1, group, first, 1, 1).to_bare_bytes());
        }
        let group = |key: &[u8]| {
            let route = map.find(TableId(1), key)?;
            Some(PartitionRecord::from_bare_bytes(route.record)?.group.0)
        };
        assert_eq!(
            [&b"a"[..], b"aaaaaaaa\x01k", b"b", b"z"].map(group),
            [Some(1), Some(1), Some(2), Some(2)]
        );
        assert_eq!(group(b"A"), None);
        assert_eq!(map.partitions(TableId(1), None).count(), 2);
        assert_eq!(map.partitions(TableId(1), Some(b"a")).count(), 1);
    }

    #[derive(Clone, Debug)]
    enum Step {
        Claim { by: u32, table: u64, group: u64, first: usize, epoch: u64, ballot: u64 },
        Withdraw { by: u32, group: u64, keeps: bool },
        Forget { table: u64 },
    }

    fn steps() -> impl Strategy<Value = Vec<Step>> {
        let claim = (0..4_u32, 1..3_u64, 0..5_u64, 0..BORDERS.len(), 0..3_u64, 0..3_u64);
        let claim = claim.prop_map(|(by, table, group, first, epoch, ballot)| Step::Claim {
            by,
            table,
            group,
            first,
            epoch,
            ballot,
        });
        let withdraw = (0..4_u32, 0..5_u64, any::<bool>());
        let withdraw = withdraw.prop_map(|(by, group, keeps)| Step::Withdraw { by, group, keeps });
        let forget = (1..3_u64).prop_map(|table| Step::Forget { table });
        proptest::collection::vec(prop_oneof![6 => claim, 4 => withdraw, 1 => forget], 0..40)
    }

    /// All claims, and what is left of groups that have none.
    #[derive(Debug, Default)]
    struct Model {
        claims: BTreeMap<(u64, u32), PartitionRecord>,
        left: BTreeMap<u64, PartitionRecord>,
    }

    impl Model {
        fn take(&mut self, step: &Step) {
            match *step {
                Step::Claim { by, table, group, first, epoch, ballot } => {
                    self.left.remove(&group);
                    self.claims.insert((group, by), record(table, group, first, epoch, ballot));
                }
                Step::Withdraw { by, group, keeps } => {
                    let Some(record) = self.claims.remove(&(group, by)) else { return };
                    if keeps && self.claims.keys().all(|(other, _)| *other != group) {
                        self.left.insert(group, record);
                    }
                }
                Step::Forget { table } => self.left.retain(|_, record| record.table.0 != table),
            }
        }

        /// What counts of each group.
        fn groups(&self) -> Vec<(Option<Peer>, PartitionRecord)> {
            let mut groups: BTreeMap<u64, (Option<Peer>, PartitionRecord)> = BTreeMap::new();
            for ((group, by), record) in &self.claims {
                if groups.get(group).is_none_or(|(_, best)| !best.is_newer_than(record)) {
                    groups.insert(*group, (Some(Peer(*by)), record.clone()));
                }
            }
            let left = self.left.values().map(|record| (None, record.clone()));
            groups.into_values().chain(left).collect()
        }

        fn find(&self, table: u64, key: &[u8]) -> Option<(Option<Peer>, PartitionRecord)> {
            let groups = self.groups().into_iter();
            let before = groups.filter(|(_, record)| {
                record.table.0 == table && record.range.first().as_bytes() <= key
            });
            before.max_by_key(|(leader, record)| {
                (record.range.first().clone(), leader.is_some(), record.epoch, record.group)
            })
        }
    }

    proptest! {
        #[test]
        fn finds_what_a_plain_model_finds(steps in steps()) {
            let (mut map, mut model) = (RouteMap::default(), Model::default());
            for step in steps {
                model.take(&step);
                match step {
                    Step::Claim { by, table, group, first, epoch, ballot } => {
                        let bytes = record(table, group, first, epoch, ballot).to_bare_bytes();
                        prop_assert_eq!(map.claim(Peer(by), &bytes), Some(GroupId(group)));
                    }
                    Step::Withdraw { by, group, keeps } => {
                        map.withdraw(Peer(by), GroupId(group), |_| keeps);
                    }
                    Step::Forget { table } => map.forget(TableId(table)),
                }
                prop_assert_eq!(map.len(), model.groups().len());
                for (table, border) in (1..3).flat_map(|table| BORDERS.map(|at| (table, at))) {
                    for key in [border.to_vec(), [border, b"\0"].concat(), [border, b"~"].concat()] {
                        let found = map.find(TableId(table), &key).map(|route| {
                            let record = PartitionRecord::from_bare_bytes(route.record).unwrap();
                            (route.leader, record)
                        });
                        prop_assert_eq!(found, model.find(table, &key));
                    }
                }
            }
        }
    }
}
