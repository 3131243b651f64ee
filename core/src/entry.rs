//! The entries of a group's Paxos log, and their encoding in WAL records and in messages between the group's members.
//! Two kinds of entries hold a record of the partition's change log, together with the writes that the record
//! describes. A *compound* entry holds a record of the change feed, which the archive reads. A *queued* entry holds a
//! record of the change queue, which indexes, the stream and other regions read.
//!
//! | kind byte | entry | payload |
//! |---|---|---|
//! | 1 | put | `key_bytes` (2, little-endian), the encoded key, the encoded item |
//! | 2 | delete | the encoded key |
//! | 7 | no-op | none |
//! | 8 | membership change | [`Configuration::encode`](crate::paxos::Configuration::encode) |
//! | 12 | split | [`Split::to_bytes`](crate::split::Split::to_bytes) |
//! | 14 | compound | an [`ArchiveRecord`] of the change feed; it determines [what is written](crate::changes::rows) |
//! | 15 | queued | a [record](changes::Record) of the change queue; it also determines the rows to write |
//! | 16 | write with an id for retries | a [`RetryRecord`], then the kind byte and payload of kind 1, 2, 14 or 15 |
//!
//! A WAL record has the kind byte in its header. Kind bytes that are not in the table denote WAL records that are not
//! entries. A message carries the same payload with an [`EntryKind`], which does not distinguish puts, deletes,
//! compound entries and queued entries. In a message, the first two bytes therefore tell these apart. A put begins with
//! `key_bytes`, and a delete with `key_bytes` whose highest bit is set. A compound entry begins with FF FF, and a
//! queued entry with FE FF. The bytes FD FF and a retry record may precede any of these four. The checksum of the WAL
//! record or of the message's frame covers the payload.

use crate::changes;
use crate::changes::feed::ArchiveRecord;
use crate::limits::{ENCODED_ITEM_BYTES_MAX, ENCODED_KEY_BYTES_MAX};
use crate::paxos::EntryKind;
use crate::retry::RetryRecord;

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
/// Kind byte of a compound entry, which holds a change record for the archive.
pub const COMPOUND: u8 = 14;
/// Kind byte of a queued entry, which holds a change record for indexes, the stream and other regions.
pub const QUEUED: u8 = 15;
/// Kind byte of an entry with a retry record, by which a leader recognises a later retry of the same write.
pub const WITH_RETRY_RECORD: u8 = 16;

/// The bit that marks a delete in a message between members. The bit is set in the entry's first two bytes, which hold
/// the key's length (`key_bytes`).
const DELETES: u16 = 1 << 15;
/// The first two bytes of a compound entry (`Entry::Compound`) in a message between members. They distinguish the entry
/// from a put or a delete, which has its key's length in these bytes.
const COMPOUND_HEAD: u16 = u16::MAX;
/// The first two bytes of a queued entry (`Entry::Queued`) in a message between members. They distinguish the entry
/// from a put or a delete, which has its key's length in these bytes.
const QUEUED_HEAD: u16 = u16::MAX - 1;
/// The two bytes that introduce a retry record in a message between members. They distinguish the record from a put or
/// a delete, which has its key's length in these bytes.
const RETRY_RECORD_HEAD: u16 = u16::MAX - 2;

const _: () = assert!(ENCODED_KEY_BYTES_MAX < (RETRY_RECORD_HEAD & !DELETES) as usize);

/// A put or a delete. Conditions and updates are already evaluated, so the item's bytes are final.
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

/// An entry of a group's Paxos log. The entry borrows from the buffer that it was decoded from. This module does not
/// validate the bytes of a membership change or a split; the code that decodes those bytes does.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Entry<'a> {
    /// Every leader's first entry. It changes nothing.
    NoOp,
    /// Changes an item.
    Write(Write<'a>),
    /// Appends a record to the change feed, and applies the writes that the record contains. The change feed is the
    /// part of the partition's change log that the archive reads.
    Compound(ArchiveRecord<'a>),
    /// Appends a record to the change queue, and applies the write that the record contains. The change queue is the
    /// part of the partition's change log that indexes, the stream and other regions read.
    Queued(changes::Record<'a>),
    /// Changes the membership.
    Configuration(&'a [u8]),
    /// Splits the partition.
    Split(&'a [u8]),
}

/// The Paxos entry kind for this kind byte; None if the byte does not denote an entry.
#[must_use]
pub fn kind_of(kind_byte: u8) -> Option<EntryKind> {
    match kind_byte {
        PUT | DELETE | COMPOUND | QUEUED | WITH_RETRY_RECORD => Some(EntryKind::Data),
        NO_OP => Some(EntryKind::NoOp),
        CONFIGURATION => Some(EntryKind::Configuration),
        SPLIT => Some(EntryKind::Split),
        _ => None,
    }
}

impl<'a> Entry<'a> {
    /// The entry's kind, as Paxos sees it.
    #[must_use]
    pub fn kind(self) -> EntryKind {
        self.encode(|kind_byte, _| kind_of(kind_byte)).expect("every entry has a kind")
    }

    /// Encodes the entry for a WAL record, and passes the kind byte and the payload to `take`. The payload is passed as
    /// a list of slices, so that `take` can copy them directly to their destination.
    #[inline]
    pub fn encode<T>(self, take: impl FnOnce(u8, &[&[u8]]) -> T) -> T {
        match self {
            Entry::NoOp => take(NO_OP, &[]),
            Entry::Write(write @ Write { key, item: Some(item) }) => {
                take(PUT, &[&write.key_bytes().to_le_bytes(), key, item])
            }
            Entry::Write(Write { key, item: None }) => take(DELETE, &[key]),
            Entry::Compound(record) => take(COMPOUND, &[record.bytes()]),
            Entry::Queued(record) => take(QUEUED, &[record.bytes()]),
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

    /// Decodes the payload of a WAL record. None if the payload is not a valid entry. Also None if the entry has a
    /// retry record, because only [`LoggedEntry::decode`] decodes such entries.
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
            COMPOUND => return ArchiveRecord::parse(payload).map(Entry::Compound),
            QUEUED => return changes::Record::parse(payload).map(Entry::Queued),
            NO_OP => return Some(Entry::NoOp),
            CONFIGURATION => return Some(Entry::Configuration(payload)),
            SPLIT => return Some(Entry::Split(payload)),
            _ => return None,
        };
        let fits = key.len() <= ENCODED_KEY_BYTES_MAX
            && item.is_none_or(|item| item.len() <= ENCODED_ITEM_BYTES_MAX);
        fits.then_some(Entry::Write(Write { key, item }))
    }

    /// Appends the entry to `to`, in the encoding for messages between members.
    #[inline]
    pub fn append_to_message(self, to: &mut Vec<u8>) {
        match self {
            Entry::Write(write @ Write { item: None, .. }) => {
                to.extend_from_slice(&(write.key_bytes() | DELETES).to_le_bytes());
            }
            Entry::Compound(_) => to.extend_from_slice(&COMPOUND_HEAD.to_le_bytes()),
            Entry::Queued(_) => to.extend_from_slice(&QUEUED_HEAD.to_le_bytes()),
            _ => {}
        }
        self.encode(|_, parts| parts.iter().for_each(|part| to.extend_from_slice(part)));
    }

    /// Decodes an entry from a message; None if the bytes are invalid.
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
                if head >= QUEUED_HEAD {
                    return Entry::decode(
                        if head == QUEUED_HEAD { QUEUED } else { COMPOUND },
                        rest,
                    );
                }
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

/// An entry with its optional retry record, as members write it to the WAL and send it to each other. B-trees, change
/// logs and the archive get only the entry, without the retry record.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LoggedEntry<'a> {
    /// The record by which a leader recognises a later retry of this write. Only a write of the DynamoDB API has a
    /// retry record.
    pub retry_record: Option<RetryRecord<'a>>,
    /// The entry without its retry record.
    pub entry: Entry<'a>,
}

impl<'a> LoggedEntry<'a> {
    /// Passes the kind byte and the payload's parts to `take`, like [`Entry::encode`].
    #[inline]
    pub fn encode<T>(self, take: impl FnOnce(u8, &[&[u8]]) -> T) -> T {
        self.entry.encode(|kind_byte, parts| {
            let Some(retry_record) = self.retry_record else { return take(kind_byte, parts) };
            let mut all: [&[u8]; 5] = [retry_record.bytes(), &[kind_byte], &[], &[], &[]];
            all[2..][..parts.len()].copy_from_slice(parts);
            take(WITH_RETRY_RECORD, &all[..2 + parts.len()])
        })
    }

    /// Decodes a WAL record's payload; None if it is not a valid entry.
    #[inline]
    #[must_use]
    pub fn decode(kind_byte: u8, payload: &'a [u8]) -> Option<LoggedEntry<'a>> {
        if kind_byte != WITH_RETRY_RECORD {
            return Some(LoggedEntry {
                retry_record: None,
                entry: Entry::decode(kind_byte, payload)?,
            });
        }
        let (retry_record, rest) = RetryRecord::split(payload)?;
        let (kind_byte, payload) = rest.split_first()?;
        let entry = Entry::decode(*kind_byte, payload).filter(|it| it.kind() == EntryKind::Data)?;
        Some(LoggedEntry { retry_record: Some(retry_record), entry })
    }

    /// Appends the retry record, if there is one, and then the entry to `to`, in the encoding for messages between
    /// members.
    #[inline]
    pub fn append_to_message(self, to: &mut Vec<u8>) {
        if let Some(retry_record) = self.retry_record {
            to.extend_from_slice(&RETRY_RECORD_HEAD.to_le_bytes());
            to.extend_from_slice(retry_record.bytes());
        }
        self.entry.append_to_message(to);
    }

    /// Decodes an entry and its retry record from a message; None if the bytes are invalid.
    #[inline]
    #[must_use]
    pub fn from_message(kind: EntryKind, bytes: &'a [u8]) -> Option<LoggedEntry<'a>> {
        let (retry_record, bytes) = match bytes.strip_prefix(&RETRY_RECORD_HEAD.to_le_bytes()) {
            Some(rest) if kind == EntryKind::Data => {
                RetryRecord::split(rest).map(|(it, rest)| (Some(it), rest))?
            }
            _ => (None, bytes),
        };
        Some(LoggedEntry { retry_record, entry: Entry::from_message(kind, bytes)? })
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
