//! An entry of a group's log, and its bytes: in a log record, and in a message between members.
//!
//! | kind byte | entry | payload |
//! |---|---|---|
//! | 1 | put | `key_bytes` (2, little-endian), the encoded key, the encoded item |
//! | 2 | delete | the encoded key |
//! | 7 | no-op | none |
//! | 8 | configuration | [`Configuration::encode`](crate::paxos::Configuration::encode) |
//! | 12 | split | [`Split::to_bytes`](crate::split::Split::to_bytes) |
//!
//! A log record has the kind byte in its header; the other numbers are records that are no entries. A message
//! carries the same payload beside an [`EntryKind`], which is all that Paxos tells apart. So there a delete has
//! `key_bytes` too, with the highest bit set. The record's or frame's checksum covers the bytes.

use crate::limits::{ENCODED_ITEM_BYTES_MAX, ENCODED_KEY_BYTES_MAX};
use crate::paxos::EntryKind;

/// Kind byte of a put.
pub const PUT: u8 = 1;
/// Kind byte of a delete.
pub const DELETE: u8 = 2;
/// Kind byte of a no-op.
pub const NO_OP: u8 = 7;
/// Kind byte of a membership change.
pub const CONFIGURATION: u8 = 8;
/// Kind byte of a split.
pub const SPLIT: u8 = 12;

/// In a message's `key_bytes`: the key is deleted.
const DELETES: u16 = 1 << 15;

const _: () = assert!(ENCODED_KEY_BYTES_MAX < DELETES as usize);

/// A put or a delete of final bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Write<'a> {
    /// The encoded key.
    pub key: &'a [u8],
    /// The encoded item; None deletes the key.
    pub item: Option<&'a [u8]>,
}

impl Write<'_> {
    #[inline]
    fn key_bytes(self) -> u16 {
        u16::try_from(self.key.len()).expect("an encoded key is within the limits")
    }
}

/// An entry, read in place. Configurations and splits are checked by whoever decodes their bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Entry<'a> {
    /// Changes nothing: every leader's first.
    NoOp,
    /// Changes an item.
    Write(Write<'a>),
    /// Changes the membership.
    Configuration(&'a [u8]),
    /// Divides the partition.
    Split(&'a [u8]),
}

/// What Paxos knows of entries with this kind byte; None if no entry has it.
#[must_use]
pub fn kind_of(kind_byte: u8) -> Option<EntryKind> {
    match kind_byte {
        PUT | DELETE => Some(EntryKind::Data),
        NO_OP => Some(EntryKind::NoOp),
        CONFIGURATION => Some(EntryKind::Configuration),
        SPLIT => Some(EntryKind::Split),
        _ => None,
    }
}

impl<'a> Entry<'a> {
    /// What Paxos knows of it.
    #[must_use]
    pub fn kind(self) -> EntryKind {
        self.encode(|kind_byte, _| kind_of(kind_byte)).expect("every entry has a kind")
    }

    /// Hands `take` the kind byte, and the payload in parts, so that it is copied once.
    #[inline]
    pub fn encode<T>(self, take: impl FnOnce(u8, &[&[u8]]) -> T) -> T {
        match self {
            Entry::NoOp => take(NO_OP, &[]),
            Entry::Write(write @ Write { key, item: Some(item) }) => {
                take(PUT, &[&write.key_bytes().to_le_bytes(), key, item])
            }
            Entry::Write(Write { key, item: None }) => take(DELETE, &[key]),
            Entry::Configuration(bytes) => take(CONFIGURATION, &[bytes]),
            Entry::Split(bytes) => take(SPLIT, &[bytes]),
        }
    }

    /// Length of the payload.
    #[inline]
    #[must_use]
    pub fn payload_bytes(self) -> usize {
        self.encode(|_, parts| parts.iter().map(|part| part.len()).sum())
    }

    /// Reads a log record's payload; None if it is no entry.
    #[inline]
    #[must_use]
    pub fn decode(kind_byte: u8, payload: &'a [u8]) -> Option<Entry<'a>> {
        let (key, item) = match kind_byte {
            PUT => {
                let (key_bytes, rest) = payload.split_first_chunk()?;
                let (key, item) = rest.split_at_checked(u16::from_le_bytes(*key_bytes).into())?;
                (key, Some(item))
            }
            DELETE => (payload, None),
            NO_OP => return Some(Entry::NoOp),
            CONFIGURATION => return Some(Entry::Configuration(payload)),
            SPLIT => return Some(Entry::Split(payload)),
            _ => return None,
        };
        let fits = key.len() <= ENCODED_KEY_BYTES_MAX
            && item.is_none_or(|item| item.len() <= ENCODED_ITEM_BYTES_MAX);
        fits.then_some(Entry::Write(Write { key, item }))
    }

    /// Appends its bytes as a message has them.
    #[inline]
    pub fn append_to_message(self, to: &mut Vec<u8>) {
        if let Entry::Write(write @ Write { item: None, .. }) = self {
            to.extend_from_slice(&(write.key_bytes() | DELETES).to_le_bytes());
        }
        self.encode(|_, parts| parts.iter().for_each(|part| to.extend_from_slice(part)));
    }

    /// Reads an entry of a message; None if the bytes are none.
    #[inline]
    #[must_use]
    pub fn from_message(kind: EntryKind, bytes: &'a [u8]) -> Option<Entry<'a>> {
        match kind {
            EntryKind::NoOp => Entry::decode(NO_OP, bytes),
            EntryKind::Configuration => Entry::decode(CONFIGURATION, bytes),
            EntryKind::Split => Entry::decode(SPLIT, bytes),
            EntryKind::Unknown => None,
            EntryKind::Data => {
                let (head, rest) = bytes.split_first_chunk()?;
                let head = u16::from_le_bytes(*head);
                let item_bytes = rest.len().checked_sub((head & !DELETES).into())?;
                match (head & DELETES != 0, item_bytes) {
                    (true, 0) => Entry::decode(DELETE, rest),
                    (false, 1..) => Entry::decode(PUT, bytes),
                    _ => None,
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_layouts_are_fixed() {
        let golden: [(Entry<'_>, u8, &[u8], &[u8]); 5] = [
            (
                Entry::Write(Write { key: b"ab", item: Some(b"c") }),
                1,
                b"\x02\x00abc",
                b"\x02\x00abc",
            ),
            (Entry::Write(Write { key: b"ab", item: None }), 2, b"ab", b"\x02\x80ab"),
            (Entry::NoOp, 7, b"", b""),
            (Entry::Configuration(b"who"), 8, b"who", b"who"),
            (Entry::Split(b"where"), 12, b"where", b"where"),
        ];
        for (entry, kind_byte, logged, sent) in golden {
            assert_eq!(
                entry.encode(|kind, parts| (kind, parts.concat())),
                (kind_byte, logged.to_vec())
            );
            assert_eq!(entry.payload_bytes(), logged.len());
            assert_eq!(Entry::decode(kind_byte, logged), Some(entry));
            let mut message = Vec::new();
            entry.append_to_message(&mut message);
            assert_eq!(message, sent);
            assert_eq!(Entry::from_message(entry.kind(), sent), Some(entry));
        }
    }

    #[test]
    fn what_is_no_entry_is_refused() {
        for bytes in [&b""[..], b"\x01", b"\x03\x00ab", b"\x02\x00ab", b"\x02\x80abc", b"\xff\x7fa"]
        {
            assert_eq!(Entry::from_message(EntryKind::Data, bytes), None, "{bytes:?}");
        }
        assert_eq!(Entry::decode(3, b""), None);
        assert_eq!(Entry::decode(PUT, b"\x03\x00ab"), None);
        assert_eq!(Entry::decode(DELETE, &[0; ENCODED_KEY_BYTES_MAX + 1]), None);
    }
}
