//! A router thread's cache of tables and routes.
//!
//! ```text
//!   table 7 ─► schema, hash seed                        never change under one id
//!           └► ranges by first key ─► Route ─► leader, members, nearest first
//! ```
//!
//! Every request's lookup refreshes its route, and shards' redirects correct the leader. A full cache is simply
//! cleared. That adds no load on MemDS, because cached routes are looked up as well.
//!
//! *Invariant*: the ranges of one table do not overlap.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::ops::Bound;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, AtomicU64, Ordering::Relaxed};

use forebay_core::ids::{Ballot, IdMap};
use forebay_core::item::ItemRef;
use forebay_core::message::transact::Address;
use forebay_core::paxos::MemberRole;
use forebay_core::retry::LeaderTerm;
use forebay_core::routing::PartitionRecord;
use forebay_core::table::TableRecord;
use forebay_core::time::Nanos;

use super::upstreams::At;

/// Routes of one thread; each takes about half a kilobyte.
const ROUTES_MAX: usize = 128 * 1024;
const TABLES_MAX: usize = 64 * 1024;
/// A cache with more tables looks for deleted ones.
const UNCHECKED_TABLES_MAX: usize = 32;
/// How long the denial of a table is remembered: longer than any request lasts.
const DENIAL_KEPT_NANOS: u64 = 60 * Nanos::PER_SECOND;
const NOBODY: u32 = u32::MAX;

/// One partition's record, and its members' upstreams.
#[derive(Debug)]
pub(super) struct Route {
    /// The record as MemDS sent it.
    bytes: Box<[u8]>,
    /// The leader according to MemDS.
    told: u32,
    record: PartitionRecord,
    /// Storage replicas before log replicas. Within each kind, those in the router's zone come first.
    members: Vec<Member>,
    /// The leader according to the latest response from a shard.
    leader: AtomicU32,
    /// The leader's epoch and ballot: the record's, until a shard corrects them.
    term: [AtomicU64; 2],
}

#[derive(Clone, Copy, Debug)]
struct Member {
    at: At,
    serves: bool,
    is_near: bool,
}

impl Route {
    /// Whether this route was built from the same MemDS result.
    pub(super) fn is_of(&self, told: u32, bytes: &[u8]) -> bool {
        self.told == told && *self.bytes == *bytes
    }

    pub(super) fn record(&self) -> &PartitionRecord {
        &self.record
    }

    pub(super) fn leader(&self) -> Option<At> {
        Some(self.leader.load(Relaxed)).filter(|at| *at != NOBODY)
    }

    pub(super) fn leads(&self, at: At) {
        self.leader.store(at, Relaxed);
    }

    pub(super) fn term(&self) -> LeaderTerm {
        LeaderTerm { epoch: self.term[0].load(Relaxed), ballot: Ballot(self.term[1].load(Relaxed)) }
    }

    pub(super) fn leads_in(&self, at: At, term: LeaderTerm) {
        self.leads(at);
        self.term[0].store(term.epoch, Relaxed);
        self.term[1].store(term.ballot.0, Relaxed);
    }

    pub(super) fn does_not_lead(&self, at: At) {
        if self.leader() == Some(at) {
            self.leader.store(NOBODY, Relaxed);
        }
    }

    pub(super) fn member_count(&self) -> usize {
        self.members.len()
    }

    /// The number of storage replicas, which are the first members.
    pub(super) fn storage_count(&self) -> usize {
        self.members.partition_point(|member| member.serves)
    }

    pub(super) fn member(&self, number: usize) -> Option<At> {
        self.members.get(number).map(|member| member.at)
    }

    /// Whether a storage replica is in the router's zone.
    pub(super) fn is_near(&self) -> bool {
        self.members.first().is_some_and(|member| member.serves && member.is_near)
    }

    /// Whether this route is newer than `other`, whose range overlaps it.
    fn outlives(&self, other: &Route) -> bool {
        match self.record.group == other.record.group {
            true => self.record.is_newer_than(&other.record),
            // A forced recovery may have undone the split.
            false => {
                self.record.epoch > other.record.epoch
                    && self.record.ballot.era() >= other.record.ballot.era()
            }
        }
    }
}

/// The cache.
#[derive(Debug)]
pub(super) struct Routes {
    zone: Option<u16>,
    /// For benchmarks: the routes are cleared at this interval. 0 disables caching.
    forget_nanos: Option<u64>,
    forget_at: Nanos,
    tables: IdMap<u64, Arc<TableRecord>>,
    ranges: IdMap<u64, BTreeMap<Box<[u8]>, Arc<Route>>>,
    count: usize,
    /// The tables that the search for deleted ones has yet to check.
    unchecked: Vec<u64>,
    /// When a MemDS server last responded that a table does not exist, for the recent ones.
    denied_at: IdMap<u64, Nanos>,
}

impl Routes {
    pub(super) fn new(zone: Option<u16>, forget_nanos: Option<u64>) -> Routes {
        Routes {
            zone,
            forget_nanos,
            forget_at: Nanos(0),
            tables: IdMap::default(),
            ranges: IdMap::default(),
            count: 0,
            unchecked: Vec::new(),
            denied_at: IdMap::default(),
        }
    }

    pub(super) fn count(&self) -> usize {
        self.count
    }

    pub(super) fn table(&self, id: u64) -> Option<&Arc<TableRecord>> {
        self.tables.get(&id)
    }

    pub(super) fn table_names(&self) -> impl Iterator<Item = &str> {
        self.tables.values().map(|table| table.name.as_str())
    }

    /// Caches a table.
    pub(super) fn know_table(&mut self, table: TableRecord) {
        if self.tables.len() >= TABLES_MAX {
            self.tables.clear();
        }
        self.tables.insert(table.id.0, Arc::new(table));
    }

    /// Caches a table from a MemDS result, if it is valid and has the expected id.
    pub(super) fn learn_table(&mut self, id: u64, bytes: &[u8]) {
        let table =
            ItemRef::validate(bytes).ok().and_then(|item| TableRecord::from_item(item).ok());
        table.filter(|table| table.id.0 == id).into_iter().for_each(|table| self.know_table(table));
    }

    /// The next table to look up, in turns. Only the thread that has served a DeleteTable knows of it, and in the others
    /// deleted tables would keep new ones out of the metrics.
    pub(super) fn next_to_check(&mut self) -> Option<u64> {
        if self.unchecked.is_empty() && self.tables.len() > UNCHECKED_TABLES_MAX {
            self.unchecked.extend(self.tables.keys());
        }
        self.unchecked.pop()
    }

    /// Removes a deleted table and its routes.
    pub(super) fn forget_table(&mut self, id: u64) {
        self.tables.remove(&id);
        self.count -= self.ranges.remove(&id).map_or(0, |ranges| ranges.len());
    }

    /// Forgets a table that a MemDS server does not know, and remembers that response. A returning node's own MemDS
    /// server may still know the table, and bring its routes back.
    pub(super) fn deny_table(&mut self, id: u64, now: Nanos) {
        self.forget_table(id);
        if self.denied_at.insert(id, now).is_none() {
            self.denied_at.retain(|_, at| now.since(*at) < DENIAL_KEPT_NANOS);
        }
    }

    /// Whether a MemDS server has responded at or after `since` that the table does not exist.
    pub(super) fn is_denied(&self, id: u64, since: Nanos) -> bool {
        self.denied_at.get(&id).is_some_and(|at| *at >= since)
    }

    /// The cached route for a key.
    pub(super) fn find(&self, table: u64, key: &[u8]) -> Option<&Arc<Route>> {
        let before = (Bound::Unbounded, Bound::Included(key));
        let (_, route) = self.ranges.get(&table)?.range::<[u8], _>(before).next_back()?;
        route.record.range.contains(key).then_some(route)
    }

    /// The cached route of a table's partition, by a linear search.
    pub(super) fn find_group(&self, table: u64, group: u64) -> Option<&Arc<Route>> {
        self.ranges.get(&table)?.values().find(|route| route.record.group.0 == group)
    }

    /// Up to `count` partitions of tables, spread evenly over the cache.
    pub(super) fn sample(&self, count: usize, random: u64) -> Vec<Address> {
        let stride = self.count.div_ceil(count).max(1);
        let tables = self.ranges.iter().filter(|(table, _)| **table != 0);
        let all = tables.flat_map(|(table, ranges)| ranges.keys().map(move |key| (*table, key)));
        let chosen = all.skip(random as usize % stride).step_by(stride);
        chosen.map(|(table, key)| Address { table, key: key.to_vec() }).collect()
    }

    /// Removes a route whose shards no longer have the partition.
    pub(super) fn forget(&mut self, route: &Arc<Route>) {
        let first = route.record.range.first().as_bytes();
        let Some(ranges) = self.ranges.get_mut(&route.record.table.0) else { return };
        if ranges.get(first).is_some_and(|known| Arc::ptr_eq(known, route)) {
            ranges.remove(first);
            self.count -= 1;
        }
    }

    /// Clears the routes if the benchmark interval has passed.
    pub(super) fn forget_all(&mut self, now: Nanos) {
        if let Some(nanos) = self.forget_nanos.filter(|_| now >= self.forget_at) {
            self.forget_at = now + nanos;
            self.forget_ranges();
        }
    }

    pub(super) fn forget_ranges(&mut self) {
        self.ranges.clear();
        self.count = 0;
    }

    /// Builds a route from a MemDS result, and caches it unless a newer one is cached. Returns it in either case,
    /// or None if the bytes are not a partition record of this table.
    pub(super) fn learn(
        &mut self,
        table: u64,
        told: u32,
        bytes: &[u8],
        mut place: impl FnMut(SocketAddr) -> Option<At>,
    ) -> Option<Arc<Route>> {
        let record = PartitionRecord::from_bytes(bytes).filter(|record| record.table.0 == table)?;
        let (mut members, mut leader) = (Vec::new(), None);
        for (index, member) in record.members.configuration.members().iter().enumerate() {
            let address = record.addresses.get(index).copied().flatten();
            let Some(at) = address.and_then(&mut place) else { continue };
            if member.peer.0 == told {
                leader = Some(at);
            }
            let serves = member.role == MemberRole::Storage;
            members.push(Member { at, serves, is_near: self.zone == Some(member.az.0) });
        }
        members.sort_by_key(|member| (!member.serves, !member.is_near));
        let leader = AtomicU32::new(leader.unwrap_or(NOBODY));
        let term = [record.epoch, record.ballot.0].map(AtomicU64::new);
        let route = Arc::new(Route { bytes: bytes.into(), told, record, members, leader, term });
        if self.forget_nanos != Some(0) {
            self.keep(&route);
        }
        Some(route)
    }

    fn keep(&mut self, route: &Arc<Route>) {
        if self.count >= ROUTES_MAX {
            self.forget_ranges();
        }
        let range = &route.record.range;
        let first = range.first().as_bytes();
        let end = range.end().map_or(Bound::Unbounded, |end| Bound::Excluded(end.as_bytes()));
        let ranges = self.ranges.entry(route.record.table.0).or_default();
        let reaches =
            |known: &Route| known.record.range.end().is_none_or(|end| end.as_bytes() > first);
        let shared = ranges.range::<[u8], _>((Bound::Unbounded, end)).rev();
        let shared: Vec<Arc<Route>> =
            shared.map(|(_, known)| known).take_while(|known| reaches(known)).cloned().collect();
        if shared.iter().any(|known| known.outlives(route)) {
            return;
        }
        for known in &shared {
            ranges.remove(known.record.range.first().as_bytes());
            if route.leader().is_none()
                && known.record.group == route.record.group
                && let Some(leader) = known.leader()
            {
                route.leads(leader);
            }
        }
        ranges.insert(first.into(), Arc::clone(route));
        self.count = self.count + 1 - shared.len();
    }
}

#[cfg(test)]
mod tests {
    use forebay_core::ids::{Ballot, GroupId, Slot, TableId};
    use forebay_core::liveness::Peer;
    use forebay_core::paxos::{Az, Configuration, ConfigurationAt, MemberId};
    use forebay_core::routing::{KeyRange, Separator};

    use super::*;

    fn record(group: u64, epoch: u64, ballot: u64, (first, end): (u8, u8)) -> PartitionRecord {
        let members = [0, 1, 2].map(|n| (MemberId(n + 1), Peer(256 * n as u32), Az(n as u16)));
        let configuration = Configuration::bootstrap(&members, 3).unwrap();
        let border = |at: u8| Separator::from_bytes(&[at][usize::from(at == 0)..]);
        PartitionRecord {
            table: TableId(7),
            range: KeyRange::new(border(first).unwrap(), border(end).filter(|_| end > 0)).unwrap(),
            epoch,
            group: GroupId(group),
            ballot: Ballot(ballot),
            members: ConfigurationAt { slot: Slot(1), configuration },
            addresses: (1..4).map(|port| Some(SocketAddr::from(([10, 0, 0, 1], port)))).collect(),
        }
    }

    fn learn(routes: &mut Routes, told: u32, record: &PartitionRecord) {
        let place = |address: SocketAddr| Some(u32::from(address.port()));
        routes.learn(7, told, &record.to_bytes(), place).expect("a record");
    }

    fn group_of(routes: &Routes, key: u8) -> Option<u64> {
        routes.find(7, &[key, 1]).map(|route| route.record.group.0)
    }

    #[test]
    fn halves_replace_their_parent_and_it_does_not_come_back() {
        let mut routes = Routes::new(None, None);
        let parent = record(1, 3, 9, (0, 0));
        learn(&mut routes, 0, &parent);
        assert_eq!(group_of(&routes, 200), Some(1));
        learn(&mut routes, 0, &record(2, 4, 1, (128, 0)));
        assert_eq!((group_of(&routes, 127), group_of(&routes, 128)), (None, Some(2)));
        learn(&mut routes, 0, &parent);
        assert_eq!((group_of(&routes, 127), group_of(&routes, 128)), (None, Some(2)));
        learn(&mut routes, 0, &record(1, 4, 9, (0, 128)));
        assert_eq!((group_of(&routes, 127), group_of(&routes, 128)), (Some(1), Some(2)));
        assert_eq!(routes.count(), 2);
    }

    #[test]
    fn a_shards_word_about_the_leader_outlives_the_same_record_and_ends_with_a_newer_one() {
        let mut routes = Routes::new(Some(2), None);
        let old = record(1, 1, 5, (0, 0));
        learn(&mut routes, 256, &old);
        let route = Arc::clone(routes.find(7, &[1]).unwrap());
        assert_eq!((route.leader(), route.member(0), route.is_near()), (Some(2), Some(3), true));
        route.leads(3);
        assert!(route.is_of(256, &old.to_bytes()), "so nothing is learned from it");
        learn(&mut routes, 0, &record(1, 1, 4, (0, 0)));
        assert_eq!(routes.find(7, &[1]).unwrap().leader(), Some(3), "that ballot is older");
        learn(&mut routes, 0, &record(1, 1, 6, (0, 0)));
        assert_eq!(routes.find(7, &[1]).unwrap().leader(), Some(1));
    }

    #[test]
    fn without_a_cache_nothing_is_kept() {
        let mut routes = Routes::new(None, Some(0));
        learn(&mut routes, 0, &record(1, 1, 1, (0, 0)));
        assert_eq!((group_of(&routes, 1), routes.count()), (None, 0));
    }
}
