//! The bytes of a request's [`Stamp`], of the response [`Absent`], and of a log entry's [`RetryRecord`].
//!
//! Their numbers are little-endian. A stamp and a retry record begin alike:
//!
//! | offset | bytes | field of the [`WriteAttempt`] |
//! |---|---|---|
//! | 0 | 16 | `id` |
//! | 16 | 4 | `nonce` |
//! | 20 | 1 | `number` |

use super::{LeaderTerm, WriteAttempt};
use crate::admission::Units;
use crate::digest::Digest;
use crate::ids::Ballot;

/// The most bytes of returned attributes that a retry record holds.
pub const RETURNED_BYTES_MAX: usize = 1024;

#[inline]
fn field<const N: usize>(bytes: &[u8], offset: usize) -> [u8; N] {
    *bytes[offset..].first_chunk().expect("the length was checked")
}

impl WriteAttempt {
    /// The start of a stamp or a retry record, followed by zeros.
    #[inline]
    fn to_bytes<const N: usize>(self) -> [u8; N] {
        let mut bytes = [0; N];
        bytes[..16].copy_from_slice(&self.id.to_le_bytes());
        bytes[16..20].copy_from_slice(&self.nonce.to_le_bytes());
        bytes[20] = self.number;
        bytes
    }

    #[inline]
    fn read(bytes: &[u8]) -> WriteAttempt {
        let (id, nonce) = (field(bytes, 0), field(bytes, 16));
        WriteAttempt {
            id: u128::from_le_bytes(id),
            nonce: u32::from_le_bytes(nonce),
            number: bytes[20],
        }
    }
}

impl LeaderTerm {
    #[inline]
    fn write(self, bytes: &mut [u8]) {
        bytes[..8].copy_from_slice(&self.epoch.to_le_bytes());
        bytes[8..16].copy_from_slice(&self.ballot.0.to_le_bytes());
    }

    #[inline]
    fn read(bytes: &[u8]) -> LeaderTerm {
        let (epoch, ballot) = (field(bytes, 0), field(bytes, 8));
        LeaderTerm { epoch: u64::from_le_bytes(epoch), ballot: Ballot(u64::from_le_bytes(ballot)) }
    }
}

/// The id of a router's write, and the term in which it may be executed.
///
/// | offset | bytes | field |
/// |---|---|---|
/// | 21 | 11 | zero |
/// | 32 | 8 | the term's epoch |
/// | 40 | 8 | its ballot |
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Stamp {
    /// Which write it is.
    pub attempt: WriteAttempt,
    /// The only term in which it may be executed.
    pub term: LeaderTerm,
}

impl Stamp {
    /// The length of the encoding.
    pub const BYTES: usize = 48;

    /// Its encoding.
    #[inline]
    #[must_use]
    pub fn to_bytes(self) -> [u8; Stamp::BYTES] {
        let mut bytes = self.attempt.to_bytes();
        self.term.write(&mut bytes[32..]);
        bytes
    }

    /// Decodes a stamp.
    #[inline]
    #[must_use]
    pub fn from_bytes(bytes: &[u8; Stamp::BYTES]) -> Stamp {
        Stamp { attempt: WriteAttempt::read(bytes), term: LeaderTerm::read(&bytes[32..]) }
    }
}

/// A leader has not executed a stamped write, and has no earlier response to it. The encoding is the term's epoch, its
/// ballot, and `complete_nanos`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Absent {
    /// The leader's term.
    pub term: LeaderTerm,
    /// No attempt that was sent within so long before this response has taken effect, by the leader's clock.
    pub complete_nanos: u64,
}

impl Absent {
    /// The length of the encoding.
    pub const BYTES: usize = 24;
    /// The response to an attempt that a later one has overtaken. It must never be executed.
    pub const SUPERSEDED: Absent = Absent { term: LeaderTerm::NONE, complete_nanos: 0 };

    /// Its encoding.
    #[must_use]
    pub fn to_bytes(self) -> [u8; Absent::BYTES] {
        let mut bytes = [0; Absent::BYTES];
        self.term.write(&mut bytes);
        bytes[16..].copy_from_slice(&self.complete_nanos.to_le_bytes());
        bytes
    }

    /// Decodes a response.
    #[must_use]
    pub fn from_bytes(bytes: &[u8; Absent::BYTES]) -> Absent {
        let complete_nanos = u64::from_le_bytes(field(bytes, 16));
        Absent { term: LeaderTerm::read(bytes), complete_nanos }
    }
}

/// What a write has returned to its client.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Returned<'a> {
    /// No attributes.
    Nothing,
    /// These attributes, as an item's encoding.
    Attributes(&'a [u8]),
    /// More than [`RETURNED_BYTES_MAX`], which were taken from an item with this digest.
    FromItem(Digest),
}

impl<'a> Returned<'a> {
    /// For `attributes` that were taken from `item`.
    #[must_use]
    pub fn of(attributes: &'a [u8], key: &[u8], item: &[u8]) -> Returned<'a> {
        match attributes.len() {
            ..=RETURNED_BYTES_MAX => Returned::Attributes(attributes),
            _ => Returned::FromItem(Digest::of(key, item)),
        }
    }
}

/// A write's id and its response, which travel with its [log entry](crate::entry::LoggedEntry).
///
/// | offset | bytes | field |
/// |---|---|---|
/// | 21 | 1 | the variant of [`Returned`]: 0, 1 or 2 |
/// | 22 | 2 | the consumed capacity, in half units |
/// | 24 | 2 | n |
/// | 26 | n | the attributes, or the digest |
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RetryRecord<'a>(&'a [u8]);

impl<'a> RetryRecord<'a> {
    /// The length of one that returns nothing.
    pub(super) const HEADER_BYTES: usize = 26;

    /// Encodes a retry record into `buffer`.
    #[inline]
    pub fn new(
        attempt: WriteAttempt,
        consumed: Units,
        returned: Returned<'_>,
        buffer: &'a mut Vec<u8>,
    ) -> RetryRecord<'a> {
        let (variant, rest): (u8, &[u8]) = match returned {
            Returned::Nothing => (0, &[]),
            Returned::Attributes(bytes) => (1, bytes),
            Returned::FromItem(digest) => (2, &digest.to_bytes()),
        };
        assert!(rest.len() <= RETURNED_BYTES_MAX);
        let mut header: [u8; RetryRecord::HEADER_BYTES] = attempt.to_bytes();
        header[21] = variant;
        header[22..24]
            .copy_from_slice(&u16::try_from(consumed.halves).unwrap_or(u16::MAX).to_le_bytes());
        header[24..].copy_from_slice(&(rest.len() as u16).to_le_bytes());
        buffer.clear();
        buffer.extend_from_slice(&header);
        buffer.extend_from_slice(rest);
        RetryRecord(buffer)
    }

    /// The retry record at the start of `bytes`, and what follows it; None if there is no valid one.
    #[inline]
    #[must_use]
    pub fn split(bytes: &'a [u8]) -> Option<(RetryRecord<'a>, &'a [u8])> {
        let header: &[u8; RetryRecord::HEADER_BYTES] = bytes.first_chunk()?;
        let length = usize::from(u16::from_le_bytes(field(header, 24)));
        let (own, rest) = bytes.split_at_checked(header.len() + length)?;
        matches!((header[21], length), (0, 0) | (1, ..=RETURNED_BYTES_MAX) | (2, 16))
            .then_some((RetryRecord(own), rest))
    }

    /// From a copy of [`RetryRecord::bytes`].
    #[inline]
    #[must_use]
    pub fn trusted(bytes: &'a [u8]) -> RetryRecord<'a> {
        RetryRecord(bytes)
    }

    /// Its encoding.
    #[inline]
    #[must_use]
    pub fn bytes(self) -> &'a [u8] {
        self.0
    }

    /// The attempt that was executed.
    #[inline]
    #[must_use]
    pub fn attempt(self) -> WriteAttempt {
        WriteAttempt::read(self.0)
    }

    /// What the write has cost its table.
    #[must_use]
    pub fn consumed(self) -> Units {
        Units { halves: u16::from_le_bytes(field(self.0, 22)).into() }
    }

    /// What it has returned.
    #[must_use]
    pub fn returned(self) -> Returned<'a> {
        let rest = &self.0[RetryRecord::HEADER_BYTES..];
        match self.0[21] {
            0 => Returned::Nothing,
            1 => Returned::Attributes(rest),
            _ => Returned::FromItem(Digest::from_bytes(field(rest, 0))),
        }
    }
}
