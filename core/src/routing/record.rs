//! A partition's record: its key range, and the members that store it.
//!
//! ```text
//!   key order   |────── first ≤ key < end ──────|      hash, partition key, sort key
//!               group 7, epoch 3, members at slot 12 ─► shard, address, zone, kind of each
//! ```
//!
//! The system group stores one record per partition. MemDS servers, routers and clients keep
//! copies.
//!
//! **Ordering.** The newer of two records is the one with the higher epoch, then the later
//! configuration, then the higher ballot ([`PartitionRecord::is_newer_than`]). A leader that was
//! paused therefore never overrides its successor.
//!
//! # Ranges
//! Ranges cover the whole key order of [`crate::key`]. Their boundaries are *separators*: byte
//! strings that need not be keys. A separator between two hashes has at most 8 bytes and no
//! trailing zero, because every key is longer and compares the same without it. A longer separator
//! falls within one hash, between partition keys or between sort keys.
//!
//! # Bytes
//!
//! | offset | bytes | field | meaning |
//! |---|---|---|---|
//! | 0 | 1 | version | 1 |
//! | 1 | 3 | zero | |
//! | 4 | 2 | n | length of the first key |
//! | 6 | 2 | m | length of the end key; 0: the range has no upper bound |
//! | 8 | 8 | table | |
//! | 16 | 8 | group | |
//! | 24 | 8 | epoch | |
//! | 32 | 8 | ballot | of the leader that reported the members |
//! | 40 | n | first key | inclusive |
//! | 40+n | m | end key | exclusive |
//! | 40+n+m | 16 + 24 × members | members | a [configuration with its slot](crate::paxos::ConfigurationAt) |
//! | after it | 18 × members | addresses | for clients: IPv6, or IPv4 mapped into it; port |
//!
//! Integers are little-endian, except for ports, which are big-endian as in a socket address. An
//! all-zero address means unknown. The decoder accepts only what the encoder writes.

use core::borrow::Borrow;
use core::net::{IpAddr, Ipv6Addr, SocketAddr};

use crate::ids::{Ballot, GroupId, ShardId, TableId};
use crate::key::{KEY_HASH_BYTES, KeyRef, hash_hint};
use crate::limits::{ENCODED_KEY_BYTES_MAX, SORT_KEY_BYTES_MAX};
use crate::liveness::Peer;
use crate::paxos::{ConfigurationAt, MEMBERS_MAX};

const VERSION: u8 = 1;
const HEADER_BYTES: usize = 40;
const ADDRESS_BYTES: usize = 18;
/// The longest separator: the longest key, plus one zero byte to sort just after it.
pub const SEPARATOR_BYTES_MAX: usize = ENCODED_KEY_BYTES_MAX + 1;

const _: () = assert!(SEPARATOR_BYTES_MAX <= u16::MAX as usize);

/// A boundary between keys, which compares like a key. A separator between hashes needs no
/// allocation.
#[derive(Clone)]
pub struct Separator(Bytes);

#[derive(Clone)]
enum Bytes {
    Short { len: u8, bytes: [u8; KEY_HASH_BYTES] },
    Long(Box<[u8]>),
}

impl Separator {
    /// Before all keys.
    pub const START: Separator = Separator(Bytes::Short { len: 0, bytes: [0; KEY_HASH_BYTES] });

    /// Before all keys of this hash.
    #[must_use]
    pub fn before_hash(hash: u64) -> Separator {
        let bytes = hash.to_be_bytes();
        let len = KEY_HASH_BYTES - hash.trailing_zeros().min(u64::BITS) as usize / 8;
        Separator(Bytes::Short { len: len as u8, bytes })
    }

    /// The separator with these bytes; None if they are too long, or not in the shortest form.
    #[must_use]
    pub fn from_bytes(bytes: &[u8]) -> Option<Separator> {
        if bytes.len() > KEY_HASH_BYTES {
            let fits = bytes.len() <= SEPARATOR_BYTES_MAX;
            return fits.then(|| Separator(Bytes::Long(bytes.into())));
        }
        let short = Separator::before_hash(hash_hint(bytes));
        (short.as_bytes() == bytes).then_some(short)
    }

    /// The separator just after this key, before every later key, including those with the same
    /// partition key. None after a sort key of maximum length, where no key could represent the
    /// position.
    #[must_use]
    pub fn behind_key(key: KeyRef<'_>) -> Option<Separator> {
        let mut bytes = Vec::with_capacity(key.as_bytes().len() + 1);
        bytes.extend_from_slice(key.as_bytes());
        bytes.push(0);
        KeyRef::validate(&bytes).ok().filter(|_| key.sort_key().len() != SORT_KEY_BYTES_MAX)?;
        Separator::from_bytes(&bytes)
    }

    /// The inverse of [`Separator::behind_key`]. None if the separator lies between hashes.
    #[must_use]
    pub fn key_before(&self) -> Option<KeyRef<'_>> {
        let (0, before) = self.as_bytes().split_last()? else { return None };
        KeyRef::validate(self.as_bytes()).ok()?;
        KeyRef::validate(before).ok()
    }

    /// The bytes that are compared with keys.
    #[must_use]
    pub fn as_bytes(&self) -> &[u8] {
        match &self.0 {
            Bytes::Short { len, bytes } => &bytes[..usize::from(*len)],
            Bytes::Long(bytes) => bytes,
        }
    }

    /// The hash of the first key after it.
    #[must_use]
    pub fn hash(&self) -> u64 {
        hash_hint(self.as_bytes())
    }

    /// Whether keys of one hash lie on both sides of it.
    #[must_use]
    pub fn divides_hash(&self) -> bool {
        self.as_bytes().len() > KEY_HASH_BYTES
    }
}

impl Borrow<[u8]> for Separator {
    fn borrow(&self) -> &[u8] {
        self.as_bytes()
    }
}

impl PartialEq for Separator {
    fn eq(&self, other: &Separator) -> bool {
        self.as_bytes() == other.as_bytes()
    }
}

impl Eq for Separator {}

impl PartialOrd for Separator {
    fn partial_cmp(&self, other: &Separator) -> Option<std::cmp::Ordering> {
        Some(self.cmp(other))
    }
}

impl Ord for Separator {
    fn cmp(&self, other: &Separator) -> std::cmp::Ordering {
        self.as_bytes().cmp(other.as_bytes())
    }
}

impl std::fmt::Debug for Separator {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.as_bytes().iter().try_for_each(|byte| write!(f, "{byte:02x}"))
    }
}

/// Keys from one separator up to another. Never empty.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct KeyRange {
    first: Separator,
    end: Option<Separator>,
}

impl KeyRange {
    /// All keys.
    pub const ALL: KeyRange = KeyRange { first: Separator::START, end: None };

    /// The keys from `first` (inclusive) to `end` (exclusive); None if that range is empty.
    #[must_use]
    pub fn new(first: Separator, end: Option<Separator>) -> Option<KeyRange> {
        let is_empty = end.as_ref().is_some_and(|end| *end <= first);
        (!is_empty).then_some(KeyRange { first, end })
    }

    /// Whether every key is in at least one of the ranges.
    pub fn cover_all<'a>(ranges: impl IntoIterator<Item = &'a KeyRange>) -> bool {
        let mut ranges = Vec::from_iter(ranges);
        ranges.sort_unstable_by_key(|range| range.first());
        let mut reached = &Separator::START;
        for range in ranges {
            match range.end() {
                _ if range.first() > reached => return false,
                Some(end) => reached = reached.max(end),
                None => return true,
            }
        }
        false
    }

    /// The keys of these hashes, the last one included.
    ///
    /// # Panics
    /// If the last one is below the first.
    #[must_use]
    pub fn of_hashes(first: u64, last: u64) -> KeyRange {
        let end = last.checked_add(1).map(Separator::before_hash);
        KeyRange::new(Separator::before_hash(first), end).expect("hashes in order")
    }

    /// Inclusive.
    #[must_use]
    pub fn first(&self) -> &Separator {
        &self.first
    }

    /// Exclusive; None is the end of the order.
    #[must_use]
    pub fn end(&self) -> Option<&Separator> {
        self.end.as_ref()
    }

    /// The lengths of both boundaries, which records store ahead of the bytes from
    /// [`KeyRange::append_to`].
    pub(crate) fn lengths(&self) -> [u8; 4] {
        let [first, end] = self.borders().map(|border| (border.len() as u16).to_le_bytes());
        [first[0], first[1], end[0], end[1]]
    }

    /// Appends both boundaries. An unbounded end has no bytes.
    pub(crate) fn append_to(&self, bytes: &mut Vec<u8>) {
        self.borders().iter().for_each(|border| bytes.extend_from_slice(border));
    }

    fn borders(&self) -> [&[u8]; 2] {
        [self.first.as_bytes(), self.end.as_ref().map_or(&[][..], Separator::as_bytes)]
    }

    /// Decodes a range from the start of `bytes`, and returns it with the remaining bytes. None if
    /// the encoding is not canonical.
    pub(crate) fn read(lengths: [u8; 4], bytes: &[u8]) -> Option<(KeyRange, &[u8])> {
        let [first_low, first_high, end_low, end_high] = lengths;
        let (first, rest) =
            bytes.split_at_checked(u16::from_le_bytes([first_low, first_high]).into())?;
        let (end, rest) = rest.split_at_checked(u16::from_le_bytes([end_low, end_high]).into())?;
        let end = match end {
            [] => None,
            end => Some(Separator::from_bytes(end)?),
        };
        Some((KeyRange::new(Separator::from_bytes(first)?, end)?, rest))
    }

    /// Whether the encoded key lies in it.
    #[must_use]
    pub fn contains(&self, key: &[u8]) -> bool {
        self.first.as_bytes() <= key && self.end.as_ref().is_none_or(|end| key < end.as_bytes())
    }

    /// Whether both ranges have a key in common.
    #[must_use]
    pub fn overlaps(&self, other: &KeyRange) -> bool {
        self.contains(other.first().as_bytes()) || other.contains(self.first().as_bytes())
    }

    /// The lowest and highest hash of its keys, both inclusive. Adjacent ranges share a hash if
    /// their boundary lies within it.
    #[must_use]
    pub fn hashes(&self) -> (u64, u64) {
        let last = self
            .end
            .as_ref()
            .map_or(u64::MAX, |end| if end.divides_hash() { end.hash() } else { end.hash() - 1 });
        (self.first.hash(), last)
    }
}

/// A partition's key range, members and leader.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PartitionRecord {
    /// The table.
    pub table: TableId,
    /// The keys that belong here.
    pub range: KeyRange,
    /// Incremented whenever the range changes.
    pub epoch: u64,
    /// The group that stores the partition.
    pub group: GroupId,
    /// The ballot of the leader that reported the members; 0 before the first report.
    pub ballot: Ballot,
    /// The members, with the slot of their configuration. Slot 0 denotes the group's initial
    /// members.
    pub members: ConfigurationAt,
    /// The client address of each member's shard, in member order. Empty if the record's holder
    /// knows the cluster's nodes itself, because addresses can change after the record is written.
    pub addresses: Vec<Option<SocketAddr>>,
}

impl PartitionRecord {
    /// Whether this record supersedes `other`, which must be of the same group.
    #[must_use]
    pub fn is_newer_than(&self, other: &PartitionRecord) -> bool {
        let order = |record: &PartitionRecord| {
            (record.ballot.era(), record.epoch, record.members.slot, record.ballot)
        };
        order(self) > order(other)
    }

    /// The shard number that most voters have, or the lowest of several such numbers.
    #[must_use]
    pub fn shard(&self) -> ShardId {
        let numbers = self.members.configuration.voters().map(|member| member.peer.shard());
        let others = |number: ShardId| numbers.clone().filter(|other| *other != number).count();
        numbers.clone().min_by_key(|number| (others(*number), *number)).unwrap_or(ShardId(0))
    }

    /// Updates the members from the leader's report. Returns whether the report was newer.
    pub fn learn_members(&mut self, ballot: Ballot, at: &ConfigurationAt) -> bool {
        // A record written by a standalone node has no id for its member.
        let is_nameless = |at: &ConfigurationAt| at.configuration.members()[0].id.0 == 0;
        let is_named = is_nameless(&self.members) && !is_nameless(at);
        let is_news = (ballot.era(), at.slot) > (self.ballot.era(), self.members.slot)
            || (is_named && at.slot == self.members.slot);
        if is_news {
            (self.ballot, self.members) = (ballot, *at);
            self.addresses.clear();
        }
        is_news
    }

    /// Encodes the record.
    #[must_use]
    pub fn to_bytes(&self) -> Vec<u8> {
        let mut bytes = self.to_bare_bytes();
        for place in 0..self.members.configuration.members().len() {
            bytes.extend_from_slice(&address_bytes(self.addresses.get(place).copied().flatten()));
        }
        bytes
    }

    /// Encodes the record without addresses, for holders that know the cluster's nodes
    /// ([`PartitionRecord::locate`]).
    #[must_use]
    pub fn to_bare_bytes(&self) -> Vec<u8> {
        let members = self.members.configuration.members().len();
        let borders: usize = self.range.borders().iter().map(|border| border.len()).sum();
        let mut bytes = Vec::with_capacity(HEADER_BYTES + borders + 16 + 42 * members);
        bytes.extend_from_slice(&[VERSION, 0, 0, 0]);
        bytes.extend_from_slice(&self.range.lengths());
        for number in [self.table.0, self.group.0, self.epoch, self.ballot.0] {
            bytes.extend_from_slice(&number.to_le_bytes());
        }
        self.range.append_to(&mut bytes);
        self.members.encode(&mut bytes);
        bytes
    }

    /// Appends the record whose bare bytes are `bare`, with each member's address added.
    pub fn locate(bare: &[u8], address: impl Fn(Peer) -> Option<SocketAddr>, to: &mut Vec<u8>) {
        to.extend_from_slice(bare);
        let length = |at: usize| usize::from(u16::from_le_bytes([bare[at], bare[at + 1]]));
        let members = bare.get(HEADER_BYTES + length(4) + length(6)..).unwrap_or_default();
        let members = ConfigurationAt::decode_prefix(members);
        for member in members.iter().flat_map(|(at, _)| at.configuration.members()) {
            to.extend_from_slice(&address_bytes(address(member.peer)));
        }
    }

    /// Decodes a record; None if the bytes are invalid.
    #[must_use]
    pub fn from_bytes(bytes: &[u8]) -> Option<PartitionRecord> {
        let (mut record, rest) = PartitionRecord::read(bytes)?;
        if rest.len() != ADDRESS_BYTES * record.members.configuration.members().len() {
            return None;
        }
        record.addresses.reserve(MEMBERS_MAX);
        for bytes in rest.chunks_exact(ADDRESS_BYTES) {
            record.addresses.push(read_address(bytes.try_into().ok()?)?);
        }
        if record.addresses.iter().all(Option::is_none) {
            record.addresses.clear();
        }
        Some(record)
    }

    /// Decodes a record without addresses; None if the bytes are invalid.
    #[must_use]
    pub fn from_bare_bytes(bytes: &[u8]) -> Option<PartitionRecord> {
        let (record, rest) = PartitionRecord::read(bytes)?;
        rest.is_empty().then_some(record)
    }

    /// Decodes everything except the addresses, and returns the remaining bytes.
    fn read(bytes: &[u8]) -> Option<(PartitionRecord, &[u8])> {
        let (header, rest) = bytes.split_first_chunk::<HEADER_BYTES>()?;
        let [VERSION, 0, 0, 0, lengths @ ..] = header else { return None };
        let number = |at: usize| {
            let bytes = header[at..].first_chunk().expect("the header has four numbers");
            u64::from_le_bytes(*bytes)
        };
        let (range, rest) = KeyRange::read(*lengths.first_chunk()?, rest)?;
        let (members, taken) = ConfigurationAt::decode_prefix(rest)?;
        let record = PartitionRecord {
            table: TableId(number(8)),
            group: GroupId(number(16)),
            epoch: number(24),
            ballot: Ballot(number(32)),
            range,
            members,
            addresses: Vec::new(),
        };
        Some((record, &rest[taken..]))
    }
}

fn address_bytes(address: Option<SocketAddr>) -> [u8; ADDRESS_BYTES] {
    let mut bytes = [0; ADDRESS_BYTES];
    if let Some(at) = address.filter(|at| at.port() != 0 && !at.ip().is_unspecified()) {
        let ip = match at.ip() {
            IpAddr::V4(ip) => ip.to_ipv6_mapped(),
            IpAddr::V6(ip) => ip,
        };
        bytes[..16].copy_from_slice(&ip.octets());
        bytes[16..].copy_from_slice(&at.port().to_be_bytes());
    }
    bytes
}

/// Decodes an address. `Some(None)` means that it is unknown.
fn read_address(bytes: [u8; ADDRESS_BYTES]) -> Option<Option<SocketAddr>> {
    let (ip, port) = bytes.split_first_chunk::<16>()?;
    let port = u16::from_be_bytes(port.try_into().ok()?);
    if (*ip, port) == ([0; 16], 0) {
        return Some(None);
    }
    let ip = Ipv6Addr::from(*ip).to_canonical();
    (port != 0 && !ip.is_unspecified()).then(|| Some(SocketAddr::new(ip, port)))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::ids::Slot;
    use crate::key::KeyBuf;
    use crate::paxos::{Az, Configuration, MemberId};

    fn record() -> PartitionRecord {
        let members = [(MemberId(0x11), Peer(1), Az(1)), (MemberId(0x22), Peer(257), Az(2))];
        let configuration = Configuration::bootstrap(&members, 2).unwrap();
        PartitionRecord {
            table: TableId(0x0a),
            range: KeyRange::of_hashes(0x40 << 56, (0x80 << 56) - 1),
            epoch: 3,
            group: GroupId(0x0b),
            ballot: Ballot(0x0c),
            members: ConfigurationAt { slot: Slot(9), configuration },
            addresses: vec![Some(SocketAddr::from(([10, 0, 0, 1], 4700))), None],
        }
    }

    #[test]
    fn a_place_inside_a_partition_key_is_named_by_the_key_before_it() {
        let mut key = KeyBuf::new();
        for sort_key in [&b""[..], b"m", b"m\0", &[7; 1023]] {
            key.set(&[7; 16], b"customer", sort_key).unwrap();
            let place = Separator::behind_key(key.as_key()).unwrap();
            assert!(key.as_bytes() < place.as_bytes() && place.divides_hash());
            assert_eq!(place.key_before(), Some(key.as_key()));
        }
        key.set(&[7; 16], b"customer", &[7; 1024]).unwrap();
        assert_eq!(Separator::behind_key(key.as_key()), None);
        let others = [Separator::START, Separator::before_hash(1 << 40), Separator::before_hash(3)];
        assert!(others.iter().all(|place| place.key_before().is_none()));
        assert_eq!(Separator::from_bytes(key.as_bytes()).unwrap().key_before(), None);
    }

    #[test]
    fn golden_bytes_of_a_record() {
        let hex: String = record().to_bytes().iter().map(|byte| format!("{byte:02x}")).collect();
        let golden = concat!(
            "01000000",         // version
            "01000100",         // bytes of the two borders
            "0a00000000000000", // table
            "0b00000000000000", // group
            "0300000000000000", // epoch
            "0c00000000000000", // ballot
            "40",               // first key
            "80",               // end key
            "0900000000000000", // slot of the configuration
            "0102000003000000", // version, members, next number
            "1100000000000000",
            "01000000010000000100000000000000",
            "2200000000000000",
            "02000000010100000200000000000000",
            "00000000000000000000ffff0a000001125c",
            "000000000000000000000000000000000000",
        );
        assert_eq!(hex, golden);
        assert_eq!(PartitionRecord::from_bytes(&record().to_bytes()), Some(record()));
    }

    #[test]
    fn whoever_knows_the_nodes_puts_addresses_to_bare_bytes() {
        let mut bare = record();
        bare.addresses.clear();
        let bytes = bare.to_bare_bytes();
        assert_eq!(PartitionRecord::from_bare_bytes(&bytes), Some(bare));
        assert_eq!(PartitionRecord::from_bare_bytes(&record().to_bytes()), None);
        assert_eq!(PartitionRecord::from_bytes(&bytes), None);
        let first = record().addresses[0];
        let mut located = vec![7];
        PartitionRecord::locate(&bytes, |peer| first.filter(|_| peer == Peer(1)), &mut located);
        assert_eq!(located[1..], record().to_bytes());
    }

    #[test]
    fn cut_or_longer_bytes_and_empty_ranges_are_no_record() {
        let mut bytes = record().to_bytes();
        for end in 0..bytes.len() {
            assert_eq!(PartitionRecord::from_bytes(&bytes[..end]), None, "cut at {end}");
        }
        bytes.push(0);
        assert_eq!(PartitionRecord::from_bytes(&bytes), None);
        bytes.pop();
        bytes[HEADER_BYTES] = 0x80;
        assert_eq!(PartitionRecord::from_bytes(&bytes), None);
    }

    #[test]
    fn epoch_goes_before_configuration_and_that_before_ballot() {
        let at = |epoch, slot, ballot| {
            let mut record = PartitionRecord { epoch, ballot: Ballot(ballot), ..record() };
            record.members.slot = Slot(slot);
            record
        };
        let ordered = [at(1, 9, 9), at(2, 1, 9), at(2, 2, 1), at(2, 2, 2)];
        for (index, older) in ordered.iter().enumerate() {
            assert!(ordered[index + 1..].iter().all(|newer| newer.is_newer_than(older)));
            assert!(ordered[..=index].iter().all(|newer| !newer.is_newer_than(older)));
        }
    }

    #[test]
    fn a_range_can_end_inside_a_partition_key() {
        let mut key = KeyBuf::new();
        key.set(&[7; 16], b"customer", b"m").unwrap();
        let hash = key.as_key().hash();
        let mut cut = key.clone();
        cut.advance_past_key();
        let cut = Separator::from_bytes(cut.as_bytes()).unwrap();
        let lower = KeyRange::new(Separator::START, Some(cut.clone())).unwrap();
        let upper = KeyRange::new(cut, None).unwrap();
        assert!(lower.contains(key.as_bytes()) && !upper.contains(key.as_bytes()));
        key.set(&[7; 16], b"customer", b"ma").unwrap();
        assert!(upper.contains(key.as_bytes()) && !lower.contains(key.as_bytes()));
        assert_eq!((lower.hashes(), upper.hashes()), ((0, hash), (hash, u64::MAX)));
    }

    proptest! {
        #[test]
        fn ranges_of_hashes_hold_the_keys_of_these_hashes(
            a in any::<u64>(), b in any::<u64>(), hash in any::<u64>(), shift in 0..64_u32,
        ) {
            let (a, b) = (a >> shift << shift, b >> shift << shift);
            let (first, last) = (a.min(b), a.max(b));
            let range = KeyRange::of_hashes(first, last);
            prop_assert_eq!(range.hashes(), (first, last));
            for hash in [hash, first, last, first.wrapping_sub(1), last.wrapping_add(1)] {
                let mut key = hash.to_be_bytes().to_vec();
                key.extend_from_slice(&[0, 1, 0]);
                prop_assert_eq!(range.contains(&key), (first..=last).contains(&hash));
            }
        }

        #[test]
        fn records_survive_their_bytes_and_nothing_else_is_taken(
            first in proptest::collection::vec(any::<u8>(), 0..20),
            end in proptest::collection::vec(any::<u8>(), 0..20),
            numbers in any::<[u64; 5]>(),
            flipped in any::<prop::sample::Index>(),
            bit in 0..8_u32,
        ) {
            let border = |bytes: &[u8]| {
                Separator::from_bytes(bytes).unwrap_or_else(|| Separator::before_hash(hash_hint(bytes)))
            };
            let (first, end) = (border(&first), Some(border(&end)).filter(|end| *end > border(&first)));
            let [table, group, epoch, ballot, slot] = numbers;
            let mut record = PartitionRecord {
                table: TableId(table),
                group: GroupId(group),
                epoch,
                ballot: Ballot(ballot),
                range: KeyRange::new(first, end).unwrap(),
                ..record()
            };
            record.members.slot = Slot(slot);
            let mut bytes = record.to_bytes();
            prop_assert_eq!(PartitionRecord::from_bytes(&bytes), Some(record));
            let at = flipped.index(bytes.len());
            bytes[at] ^= 1 << bit;
            if let Some(other) = PartitionRecord::from_bytes(&bytes) {
                prop_assert_eq!(other.to_bytes(), bytes);
            }
        }
    }
}
