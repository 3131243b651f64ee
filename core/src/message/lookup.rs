//! Route lookups, with which routers ask MemDS servers for a key's partition and leader.
//!
//! ```text
//!   router ── LookupRequest: one lookup per key, batched per turn ──► MemDS server
//!          ◄─ LookupReply: one result per lookup, in the same order ─
//! ```
//!
//! An unchanged route has the same bytes, so a router checks its cache with one comparison.
//!
//! # References
//! If a request's envelope has [`takes_references`](super::Envelope::takes_references), the reply carries each record
//! once. A later result has two bytes in its place: the little-endian index of the first result with that record. No
//! record is so short.

use rkyv::with::InlineAsBox;
use rkyv::{Archive, Serialize};

/// Ask who has these keys.
#[derive(Debug, Archive, Serialize)]
pub struct LookupRequest<'a> {
    /// Answered in this order.
    pub questions: Vec<Question<'a>>,
}

/// Who has this key?
#[derive(Clone, Copy, Debug, PartialEq, Eq, Archive, Serialize)]
pub struct Question<'a> {
    /// Table id; 0 is the system group, whose leader answers requests about tables.
    pub table: u64,
    /// The encoded key ([`crate::key`]), or as many of its first bytes as tell partitions apart. Empty asks for
    /// the table alone.
    #[rkyv(with = InlineAsBox)]
    pub key: &'a [u8],
}

impl Question<'_> {
    /// In place of a table id: `key` is a table's name, and the answer has that table's record. Table ids are odd.
    pub const BY_NAME: u64 = 2;
    /// In place of a table id: `key` is a [`BoundaryQuery`](crate::routing::BoundaryQuery), and
    /// [`RouteAnswer::partition`] is its result.
    pub const BOUNDARIES: u64 = 4;
}

/// The answers to a [`LookupRequest`].
#[derive(Debug, Archive, Serialize)]
pub struct LookupReply<'a> {
    /// In the order of the questions.
    pub answers: Vec<RouteAnswer<'a>>,
}

impl ArchivedLookupReply<'_> {
    /// The results, with references replaced by their records. A dangling reference stays, and is no valid record.
    pub fn resolved(&self) -> impl Iterator<Item = RouteAnswer<'_>> {
        let target = |field: &[u8]| {
            self.answers.get(usize::from(u16::from_le_bytes(field.try_into().ok()?)))
        };
        self.answers.iter().map(move |answer| RouteAnswer {
            state: answer.state,
            leader: answer.leader.to_native(),
            table: &target(&answer.table).unwrap_or(answer).table,
            partition: &target(&answer.partition).unwrap_or(answer).partition,
        })
    }
}

/// Who has the key, as far as this server knows.
///
/// | offset | bytes | field | meaning |
/// |---|---|---|---|
/// | 0 | 1 | `state` | an [`AnswerState`] |
/// | 1 | 3 | | zero |
/// | 4 | 4 | `leader` | number of the shard that leads ([`crate::liveness::Peer`]); all ones: none has said so |
/// | 8 | 8 | `table` | where the table's record is, and its length |
/// | 16 | 8 | `partition` | where the partition's record is, and its length |
///
/// A key in a gap between two partitions gets the one before it, whose leader knows who serves it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Archive, Serialize)]
pub struct RouteAnswer<'a> {
    /// See the table.
    pub state: u8,
    /// See the table.
    pub leader: u32,
    /// An item encoding ([`crate::table::TableRecord`]); empty for the system group.
    #[rkyv(with = InlineAsBox)]
    pub table: &'a [u8],
    /// A [`crate::routing::PartitionRecord`] with addresses; empty if the key was, or if nobody has it.
    #[rkyv(with = InlineAsBox)]
    pub partition: &'a [u8],
}

const _: () = {
    assert!(size_of::<ArchivedRouteAnswer<'_>>() == 24);
    assert!(core::mem::offset_of!(ArchivedRouteAnswer<'_>, leader) == 4);
    assert!(core::mem::offset_of!(ArchivedRouteAnswer<'_>, table) == 8);
    assert!(core::mem::offset_of!(ArchivedRouteAnswer<'_>, partition) == 16);
};

impl RouteAnswer<'_> {
    /// In place of a leader that has not said so.
    pub const NO_LEADER: u32 = u32::MAX;

    /// Nothing but how it stands.
    #[must_use]
    pub fn empty(state: AnswerState) -> RouteAnswer<'static> {
        let leader = RouteAnswer::NO_LEADER;
        RouteAnswer { state: state as u8, leader, table: &[], partition: &[] }
    }
}

/// What an answer is worth. The numbers are the wire's; they are never reused.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[repr(u8)]
pub enum AnswerState {
    /// Here it is.
    Known = 0,
    /// There is none: this server knows everything.
    Unknown = 1,
    /// This server does not know it, and not yet everything. Ask another one.
    NotYet = 2,
}

impl AnswerState {
    /// The state with this number, if there is one.
    #[must_use]
    pub fn from_wire(number: u8) -> Option<AnswerState> {
        let all = [AnswerState::Known, AnswerState::Unknown, AnswerState::NotYet];
        all.into_iter().find(|state| *state as u8 == number)
    }
}

#[cfg(test)]
mod tests {
    use rkyv::rancor::Failure;

    use super::*;

    fn hex(bytes: &[u8]) -> String {
        bytes.iter().map(|byte| format!("{byte:02x}")).collect()
    }

    #[test]
    fn golden_bytes_of_questions() {
        let questions =
            vec![Question { table: 7, key: &[0xaa; 3] }, Question { table: 0, key: &[] }];
        let bytes = rkyv::to_bytes::<Failure>(&LookupRequest { questions }).unwrap();
        let golden = [
            "aaaaaa",           // a key
            "0000000000",       // padding
            "0700000000000000", // table
            "f0ffffff",         // key: 16 back
            "03000000",         // its length
            "0000000000000000", // the system group
            "e3ffffff",         // no key: behind the one before
            "00000000",         // its length
            "e0ffffff",         // questions: 32 back
            "02000000",         // how many
        ];
        assert_eq!(hex(&bytes), golden.concat());
        let read = rkyv::access::<ArchivedLookupRequest<'_>, Failure>(&bytes).unwrap();
        let first = &read.questions[0];
        assert_eq!((first.table.to_native(), &first.key[..]), (7, &[0xaa; 3][..]));
    }

    #[test]
    fn golden_bytes_of_answers() {
        let known = RouteAnswer { state: 0, leader: 257, table: &[0xbb; 4], partition: &[0xcc; 2] };
        let answers = vec![known, RouteAnswer::empty(AnswerState::NotYet)];
        let bytes = rkyv::to_bytes::<Failure>(&LookupReply { answers }).unwrap();
        let golden = [
            "bbbbbbbb", // table
            "cccc",     // partition
            "0000",     // padding
            "00000000", // known
            "01010000", // leader
            "f0ffffff", // table: 16 back
            "04000000", // its length
            "ecffffff", // partition: 20 back
            "02000000", // its length
            "02000000", // not yet
            "ffffffff", // no leader
            "deffffff", // no table: behind the records before
            "00000000", // its length
            "d6ffffff", // no partition
            "00000000", // its length
            "d0ffffff", // answers: 48 back
            "02000000", // how many
        ];
        assert_eq!(hex(&bytes), golden.concat());
        let read = rkyv::access::<ArchivedLookupReply<'_>, Failure>(&bytes).unwrap();
        let states = read.answers.iter().map(|answer| AnswerState::from_wire(answer.state));
        assert!(states.eq([Some(AnswerState::Known), Some(AnswerState::NotYet)]));
        assert_eq!(AnswerState::from_wire(3), None);
    }
}
