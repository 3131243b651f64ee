//! Partition splits: the log entry, and the result that every member derives from it.
//!
//! ```text
//!   parent's log   … 97  98 │ 99: split at K │ 100 …             child's log   │ 100 …
//!   keys below K   |──────── parent, epoch 7 |── parent, epoch 8 ──────────────────────
//!   keys from K on |──────── parent, epoch 7 |── child, epoch 8 ───────────────────────
//! ```
//!
//! One entry in a group's log splits its partition. The parent keeps its group and the lower half.
//! The upper half becomes a new group, the *child*, whose members are on the same shards and start
//! after the entry's slot. No data is copied, and nothing else has to be stored: the ids of the
//! child and its members are derived from the parent's random ids and its epoch. Every member that
//! applies the entry therefore creates the same child, whenever it does so.
//!
//! The entry names the epoch, range and members for which it was proposed. If they have changed,
//! it has no effect on any member. The entry also counts as a configuration that restates the
//! members from its slot on. That way, even a log replica that joined late knows whether another
//! split came in between ([`crate::paxos`]).
//!
//! A [`Lineage`] is stored with a group's items, and holds its key range, epoch and most recent
//! splits. A member that passes a split by snapshot learns from it which children it still has to
//! create. The lineage also names the split that created the group, because only the parent's
//! member on a shard knows whether that shard will still create a member of the child by applying
//! that split.
//!
//! # Bytes of an entry
//!
//! | offset | bytes | field | meaning |
//! |---|---|---|---|
//! | 0 | 1 | version | 1 |
//! | 1 | 1 | flags | 1: the partition has a running change feed; 2: it has a change queue; 4: it has served transactions; 8: its keys were recovered; 16: the lineage keeps all its splits (since cluster version 17) |
//! | 2 | 2 | zero | |
//! | 4 | 2 | n | bytes of the first key |
//! | 6 | 2 | m | bytes of the end key; 0: to the end of the order |
//! | 8 | 8 | epoch | of the partition that is divided |
//! | 16 | 16 + 24 × members | members | a [configuration with its slot](ConfigurationAt) |
//! | after it | 32 | inheritance | with flag 1: the child's [`ParentRun`] |
//! | | 48 | inheritance | with flag 2: [that of its queue](changes::Inheritance) |
//! | | 16 | inheritance | with flag 4: [that of its transactions](transaction::Inheritance) |
//! | | 8 | recovery | with flag 8: [the last one of its keys](changes::feed::RunUpdate::recovered_micros) |
//! | | n | first key | inclusive |
//! | | m | end key | exclusive |
//! | | the rest | cut | the first key of the upper half |
//!
//! Integers are little-endian. A decoder takes only what an encoder writes.
//!
//! A returning node takes its place in up to 255 children of one partition, or at least 13 if their borders are long
//! keys. Beyond that, the older children first replace their replicas on that node, and need both other replicas until
//! then.

mod lineage;

use xxhash_rust::xxh3::xxh3_64_with_seed;

use crate::changes;
use crate::changes::feed::{ParentRun, take_numbers};
use crate::ids::GroupId;
use crate::paxos::{CONFIGURATION_AT_BYTES_MAX, Configuration, ConfigurationAt, MemberId};
use crate::routing::{KeyRange, SEPARATOR_BYTES_MAX, Separator};
use crate::transaction;

pub use lineage::{Lineage, Origin};

const VERSION: u8 = 1;
const HEADER_BYTES: usize = 16;
/// Bytes of the longest entry.
pub const SPLIT_BYTES_MAX: usize = HEADER_BYTES
    + CONFIGURATION_AT_BYTES_MAX
    + size_of::<ParentRun>()
    + size_of::<changes::Inheritance>()
    + size_of::<transaction::Inheritance>()
    + size_of::<u64>()
    + 3 * SEPARATOR_BYTES_MAX;

/// "fb-split": the ids of children are part of the format.
const SEED: u64 = u64::from_le_bytes(*b"fb-split");

/// The log entry that gives the upper part of a partition's keys to a new group.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Split {
    epoch: u64,
    range: KeyRange,
    members: ConfigurationAt,
    cut: Separator,
    feed: Option<ParentRun>,
    queue: Option<changes::Inheritance>,
    transactions: Option<transaction::Inheritance>,
    recovered_micros: u64,
    keeps_splits: bool,
}

/// The initial state of the upper half's group.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Child {
    /// The group.
    pub group: GroupId,
    /// Its members, in the order of the parent's.
    pub configuration: Configuration,
}

impl Split {
    /// A split before `cut` of the partition with this range, epoch and members. Returns `None`
    /// unless `cut` lies between two of its keys.
    #[must_use]
    pub fn new(
        epoch: u64,
        range: KeyRange,
        members: ConfigurationAt,
        cut: Separator,
    ) -> Option<Split> {
        let inside = cut > *range.first() && range.end().is_none_or(|end| cut < *end);
        (inside && epoch < u64::MAX).then_some(Split {
            epoch,
            range,
            members,
            cut,
            feed: None,
            queue: None,
            transactions: None,
            recovered_micros: 0,
            keeps_splits: false,
        })
    }

    /// The same split, whose child continues the parent's change feed.
    #[must_use]
    pub fn with_feed(self, feed: Option<ParentRun>) -> Split {
        Split { feed, ..self }
    }

    /// The same split, whose child continues the parent's change queue.
    #[must_use]
    pub fn with_queue(self, queue: Option<changes::Inheritance>) -> Split {
        Split { queue, ..self }
    }

    /// The same split, whose child refers transactions to the parent's receipts.
    #[must_use]
    pub fn with_transactions(self, transactions: Option<transaction::Inheritance>) -> Split {
        Split { transactions, ..self }
    }

    /// The same split, whose child's runs [name this recovery](changes::feed::RunUpdate::recovered_micros).
    #[must_use]
    pub fn with_recovery(self, recovered_micros: u64) -> Split {
        Split { recovered_micros, ..self }
    }

    /// The same split, after which the parent's [`Lineage`] forgets no earlier one, because a member may still have to
    /// pass them.
    #[must_use]
    pub fn keeping_splits(self, keeps_splits: bool) -> Split {
        Split { keeps_splits, ..self }
    }

    /// The epoch of the partition to split.
    #[must_use]
    pub fn epoch(&self) -> u64 {
        self.epoch
    }

    /// The key range to split.
    #[must_use]
    pub fn range(&self) -> &KeyRange {
        &self.range
    }

    /// The members of the parent, and of the child.
    #[must_use]
    pub fn members(&self) -> &ConfigurationAt {
        &self.members
    }

    /// The first key of the upper half, or a place before it.
    #[must_use]
    pub fn cut(&self) -> &Separator {
        &self.cut
    }

    /// The parent's keys from then on.
    #[must_use]
    pub fn lower(&self) -> KeyRange {
        let lower = KeyRange::new(self.range.first().clone(), Some(self.cut.clone()));
        lower.expect("the cut lies inside")
    }

    /// The child's keys.
    #[must_use]
    pub fn upper(&self) -> KeyRange {
        KeyRange::new(self.cut.clone(), self.range.end().cloned()).expect("the cut lies inside")
    }

    /// The child that this entry creates in the log of `parent`. Returns `None` if two derived ids
    /// collide (1 in 2^60), in which case the split is not proposed.
    #[must_use]
    pub fn child(&self, parent: GroupId) -> Option<Child> {
        // Like a random group id, it is never the system group's.
        let group = GroupId(derived(parent, self.epoch, parent.0) | 1);
        let member = |id: MemberId| derived_member(group, self.epoch, id);
        let configuration = self.members.configuration.renamed(member)?;
        (group != parent).then_some(Child { group, configuration })
    }

    /// The id that a member of the parent has in the child.
    #[must_use]
    pub fn member(&self, parent: GroupId, id: MemberId) -> Option<MemberId> {
        let place = self.members.configuration.members().iter().position(|m| m.id == id)?;
        Some(self.child(parent)?.configuration.members()[place].id)
    }

    /// Its bytes.
    #[must_use]
    pub fn to_bytes(&self) -> Vec<u8> {
        let mut bytes = Vec::with_capacity(HEADER_BYTES + CONFIGURATION_AT_BYTES_MAX);
        let flags = u8::from(self.feed.is_some())
            | u8::from(self.queue.is_some()) << 1
            | u8::from(self.transactions.is_some()) << 2
            | u8::from(self.recovered_micros > 0) << 3
            | u8::from(self.keeps_splits) << 4;
        bytes.extend_from_slice(&[VERSION, flags, 0, 0]);
        bytes.extend_from_slice(&self.range.lengths());
        bytes.extend_from_slice(&self.epoch.to_le_bytes());
        self.members.encode(&mut bytes);
        self.feed.iter().for_each(|feed| feed.encode(&mut bytes));
        self.queue.iter().for_each(|queue| queue.encode(&mut bytes));
        self.transactions.iter().for_each(|it| it.encode(&mut bytes));
        push_recovery(self.recovered_micros, &mut bytes);
        self.range.append_to(&mut bytes);
        bytes.extend_from_slice(self.cut.as_bytes());
        bytes
    }

    /// Decodes an entry. Returns `None` unless this release could have written it.
    #[must_use]
    pub fn from_bytes(bytes: &[u8]) -> Option<Split> {
        let (header, rest) = bytes.split_first_chunk::<HEADER_BYTES>()?;
        let [VERSION, flags @ 0..32, 0, 0, a, b, c, d, epoch @ ..] = *header else { return None };
        let (members, taken) = ConfigurationAt::decode_prefix(rest)?;
        let mut rest = &rest[taken..];
        let feed = if flags & 1 != 0 { Some(ParentRun::take(&mut rest)?) } else { None };
        let queue =
            if flags & 2 != 0 { Some(changes::Inheritance::take(&mut rest)?) } else { None };
        let transactions =
            if flags & 4 != 0 { Some(transaction::Inheritance::take(&mut rest)?) } else { None };
        let recovered_micros = if flags & 8 != 0 { take_recovery(&mut rest)? } else { 0 };
        let (range, cut) = KeyRange::read([a, b, c, d], rest)?;
        let split =
            Split::new(u64::from_le_bytes(epoch), range, members, Separator::from_bytes(cut)?);
        let keeps_splits = flags & 16 != 0;
        Some(Split { feed, queue, transactions, recovered_micros, keeps_splits, ..split? })
    }
}

fn push_recovery(recovered_micros: u64, to: &mut Vec<u8>) {
    if recovered_micros > 0 {
        to.extend_from_slice(&recovered_micros.to_le_bytes());
    }
}

fn take_recovery(bytes: &mut &[u8]) -> Option<u64> {
    take_numbers(bytes).map(|[micros]| micros).filter(|it| *it > 0)
}

/// The id of the child's member on the same shard as the parent's member `id`.
fn derived_member(child: GroupId, epoch: u64, id: MemberId) -> MemberId {
    MemberId(derived(child, epoch, id.0) | 1)
}

fn derived(group: GroupId, epoch: u64, id: u64) -> u64 {
    let mut bytes = [0; 24];
    bytes[..8].copy_from_slice(&group.0.to_le_bytes());
    bytes[8..16].copy_from_slice(&epoch.to_le_bytes());
    bytes[16..].copy_from_slice(&id.to_le_bytes());
    xxh3_64_with_seed(&bytes, SEED)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ids::Slot;
    use crate::key::KeyBuf;
    use crate::liveness::Peer;
    use crate::paxos::{Az, Change};

    pub(super) fn members(slot: u64) -> ConfigurationAt {
        let founders = [(MemberId(0x11), Peer(1), Az(1)), (MemberId(0x22), Peer(257), Az(2))];
        let configuration = Configuration::bootstrap(&founders, 2).unwrap();
        ConfigurationAt { slot: Slot(slot), configuration }
    }

    fn split() -> Split {
        let range = KeyRange::of_hashes(0x40 << 56, (0x80 << 56) - 1);
        Split::new(7, range, members(9), Separator::before_hash(0x5060 << 48)).unwrap()
    }

    #[test]
    fn golden_bytes_of_a_split_and_ids_of_its_child() {
        let hex: String = split().to_bytes().iter().map(|byte| format!("{byte:02x}")).collect();
        let golden = concat!(
            "01000000",         // version
            "01000100",         // bytes of the partition's borders
            "0700000000000000", // epoch
            "0900000000000000", // slot of the configuration
            "0102000003000000", // version, members, next number
            "1100000000000000",
            "01000000010000000100000000000000",
            "2200000000000000",
            "02000000010100000200000000000000",
            "40",   // first key
            "80",   // end key
            "5060", // cut
        );
        assert_eq!(hex, golden);
        let mut keeping = split().to_bytes();
        keeping[1] = 16;
        assert_eq!(split().keeping_splits(true).to_bytes(), keeping);
        let child = split().child(GroupId(0x0b)).unwrap();
        let ids: Vec<u64> = child.configuration.members().iter().map(|m| m.id.0).collect();
        assert_eq!((child.group.0, &ids[..]), GOLDEN_IDS, "{:#x} {ids:#x?}", child.group.0);
    }

    /// Nodes of different versions make the same child.
    const GOLDEN_IDS: (u64, &[u64]) =
        (0x39d8_0be7_b12e_85db, &[0x5c44_5deb_ce3c_696f, 0x4be6_1014_0fe8_0f65]);

    #[test]
    fn splits_come_back_and_nothing_else_is_taken() {
        let mut key = KeyBuf::new();
        key.set(&[7; 16], b"customer", b"m").unwrap();
        key.advance_past_key();
        let inside_a_key = Separator::from_bytes(key.as_bytes()).unwrap();
        let deep = Split::new(1, KeyRange::ALL, members(0), inside_a_key).unwrap();
        let feed = ParentRun { incarnation: 1, position: 2, time_micros: 3, budget_bytes: 4 };
        let floor = transaction::Inheritance { floor_micros: 5, split_micros: 6 };
        let inheriting = split().with_feed(Some(feed)).with_transactions(Some(floor));
        for split in
            [split(), inheriting.clone().with_recovery(8), inheriting, deep.keeping_splits(true)]
        {
            let bytes = split.to_bytes();
            assert!(bytes.len() <= SPLIT_BYTES_MAX);
            assert_eq!(Split::from_bytes(&bytes).as_ref(), Some(&split));
            for at in 0..bytes.len() {
                let shorter = Split::from_bytes(&bytes[..at]);
                assert!(shorter.is_none_or(|other| other.to_bytes() == bytes[..at]), "cut at {at}");
                for bit in 0..8 {
                    let mut flipped = bytes.clone();
                    flipped[at] ^= 1 << bit;
                    let decoded = Split::from_bytes(&flipped);
                    assert!(decoded.is_none_or(|other| other.to_bytes() == flipped), "byte {at}");
                }
            }
        }
    }

    #[test]
    fn the_stored_lineage_of_a_child_names_its_parents_recovery() {
        let (child, mut bytes) =
            (Lineage::of_child(GroupId(5), Slot(10), &split().with_recovery(8)), Vec::new());
        child.encode(&mut bytes);
        assert_eq!(Lineage::decode(&bytes).map(|it| it.inherited_recovery_micros()), Some(8));
    }

    #[test]
    fn a_cut_lies_between_two_keys_of_the_partition() {
        let range = KeyRange::of_hashes(100, 200);
        let at =
            |hash| Split::new(1, range.clone(), members(0), Separator::before_hash(hash)).is_some();
        assert_eq!([99, 100, 101, 200, 201, 202].map(at), [false, false, true, true, false, false]);
        let split = split();
        let (lower, upper) = (split.lower(), split.upper());
        assert_eq!(lower.end(), Some(upper.first()));
        assert_eq!((lower.first(), upper.end()), (split.range().first(), split.range().end()));
    }

    #[test]
    fn a_child_has_the_parents_shards_and_ids_of_its_own() {
        let parent = GroupId(5);
        let add = Change::AddLogReplica { id: MemberId(0x33), peer: Peer(9), az: Az(3) };
        let mut members = members(9);
        members.configuration = members.configuration.changed(add, 3).unwrap();
        let split = |epoch| {
            let cut = Separator::before_hash(1 << 40);
            Split::new(epoch, KeyRange::ALL, members, cut).unwrap()
        };
        let (child, later) = (split(1).child(parent).unwrap(), split(2).child(parent).unwrap());
        let old = members.configuration.members();
        for (old, new) in old.iter().zip(child.configuration.members()) {
            assert_eq!((old.peer, old.az, old.role, old.number), {
                (new.peer, new.az, new.role, new.number)
            });
            assert_eq!(split(1).member(parent, old.id), Some(new.id));
            assert!(members.configuration.find(new.id).is_none());
            assert!(later.configuration.find(new.id).is_none());
        }
        assert!(child.group != parent && child.group != later.group);
        assert_eq!(split(1).member(parent, MemberId(0x44)), None);
    }
}
