//! The format of a queue's records. The same bytes are a log entry's payload and a queue row.
//!
//! | bytes | field | meaning |
//! |---|---|---|
//! | 1 | kind | 1 change, 2 control, 3 control that keeps the rows before its trim; plus 128 if `shared` is present |
//! | 24 | place | position from 1, timestamp, and the bytes of all earlier records |
//! | 8 | shared | [`Record::shared_position`], unless that is 0 |
//!
//! A change goes on with:
//!
//! | bytes | field | meaning |
//! |---|---|---|
//! | 1 | flags | 1: the item has expired; 2: the write is a feed record; 4: it came from another region; 8: the old image is reduced |
//! | 1 | view | the stream's [`StreamView`]; 0 without a stream |
//! | 8 | shard | when its stream shard was opened |
//! | 4 + n | old image | empty if there was no item |
//! | 4 + n | indexes | with flag 8: the [`ChangedIndexes`] |
//! | the rest | write | a [feed record](feed::ArchiveRecord) of one write; or the key (4 + n) and the new image |
//!
//! A control record goes on with:
//!
//! | bytes | field | meaning |
//! |---|---|---|
//! | 16 | trim | it deletes the rows after the first position, up to the second |
//! | 4 + n | state | the [`State`](super::State) from here on, in JSON |
//! | 4 + n | configuration | a new [`Config`](super::Config) in JSON, or nothing |
//! | the rest | note | a [`Note`] in JSON, or nothing |
//!
//! Integers are little-endian. Replicas store the JSON as it is, and only leaders and pumps read it.
//! Kinds other than 1 and 2, and trims of more than [`TRIM_ROWS_MAX`] rows, need cluster version 14; flag 8 needs 15.

use serde::{Deserialize, Serialize};

use super::{ChangedIndexes, push_part, take_part};
use crate::changes::feed;
use crate::derived::stream::Shard;
use crate::entry::Write;
use crate::global::item_of;
use crate::key::KeyRef;
use crate::limits::ENCODED_ITEM_BYTES_MAX;
use crate::table::StreamView;

/// Rows that one record deletes at most before cluster version 14.
pub const TRIM_ROWS_MAX: u64 = feed::TRIM_ROWS_MAX as u64;

const CHANGE: u8 = 1;
const CONTROL: u8 = 2;
const KEEPING_CONTROL: u8 = 3;
const HAS_SHARED: u8 = 128;
const HEADER_BYTES: usize = 25;
const EXPIRED: u8 = 1;
const ARCHIVED: u8 = 2;
const REMOTE: u8 = 4;
const REDUCED: u8 = 8;

/// Where a record ends in its queue. The default precedes the first record.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Place {
    /// From 1, without gaps.
    pub position: u64,
    /// In microseconds since 1970. It rises with every record, and along a lineage (**Rule (rising timestamps)**).
    pub time_micros: u64,
    /// Bytes of the records up to here.
    pub offset_bytes: u64,
}

/// A write that changes an item.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Change<'a> {
    /// The key and the new value, which in a global table is [versioned](crate::global::Versioned).
    pub write: Write<'a>,
    /// The item that it replaces.
    pub old: Option<&'a [u8]>,
    /// If present, no other index needs the change, and `old` has only the key attributes of these.
    pub changed_indexes: Option<ChangedIndexes<'a>>,
    /// The item's TTL had passed.
    pub is_expiry: bool,
    /// Another region has sent the write, so this one does not send it on.
    pub is_remote: bool,
    /// The stream's view, and when the change's shard was opened.
    pub stream: Option<(StreamView, u64)>,
    /// The archive's record of the write, while the feed runs.
    pub archived: Option<feed::ArchiveRecord<'a>>,
}

impl<'a> Change<'a> {
    /// The item that it leaves.
    #[must_use]
    pub fn new_image(&self) -> Option<&'a [u8]> {
        self.write.item.and_then(item_of)
    }
}

/// A change of the queue's own state.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Control<'a> {
    /// It deletes the rows after the first position, up to the second.
    pub trim: (u64, u64),
    /// The archive still needs rows before those.
    pub keeps_earlier: bool,
    /// JSON.
    pub state: &'a [u8],
    /// JSON, or empty.
    pub config: &'a [u8],
    /// JSON, or empty.
    pub note: &'a [u8],
}

/// What a pump has to do for a control record.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Note {
    /// Wait until this group, the parent, has delivered up to this position.
    pub after: Option<(u64, u64)>,
    /// Close this stream shard.
    pub closed: Option<Shard>,
    /// Open this one.
    pub opened: Option<Shard>,
}

/// What a record says.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Body<'a> {
    /// A write.
    Change(Change<'a>),
    /// A new state, configuration or trim.
    Control(Control<'a>),
}

/// A valid record, read in place.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Record<'a>(&'a [u8]);

fn take_number(bytes: &mut &[u8]) -> Option<u64> {
    Some(u64::from_le_bytes(bytes.split_off(..8)?.try_into().ok()?))
}

impl<'a> Record<'a> {
    /// Replaces the contents of `to` with the record that follows `previous`.
    pub(super) fn encode(
        previous: Place,
        shared_position: u64,
        time_micros: u64,
        body: Body<'_>,
        to: &'a mut Vec<u8>,
    ) -> Record<'a> {
        let push = |number: u64, to: &mut Vec<u8>| to.extend_from_slice(&number.to_le_bytes());
        to.clear();
        let kind = match body {
            Body::Change(_) => CHANGE,
            Body::Control(control) if control.keeps_earlier => KEEPING_CONTROL,
            Body::Control(_) => CONTROL,
        };
        to.push(kind);
        for number in [previous.position + 1, time_micros, previous.offset_bytes] {
            push(number, to);
        }
        if shared_position > 0 {
            to[0] |= HAS_SHARED;
            push(shared_position, to);
        }
        match body {
            Body::Change(change) => {
                let Change { write, old, changed_indexes, is_expiry, is_remote, stream, archived } =
                    change;
                let flags = (u8::from(is_expiry) * EXPIRED)
                    | (u8::from(is_remote) * REMOTE)
                    | (u8::from(changed_indexes.is_some()) * REDUCED)
                    | (u8::from(archived.is_some()) * ARCHIVED);
                to.extend([flags, stream.map_or(0, |(view, _)| view as u8)]);
                push(stream.map_or(0, |(_, shard)| shard), to);
                push_part(old.unwrap_or_default(), to);
                if let Some(ChangedIndexes(tables)) = changed_indexes {
                    push_part(tables.as_flattened(), to);
                }
                if let Some(archived) = archived {
                    to.extend_from_slice(archived.bytes());
                } else {
                    push_part(write.key, to);
                    to.extend_from_slice(write.item.unwrap_or_default());
                }
            }
            Body::Control(Control { trim, state, config, note, .. }) => {
                push(trim.0, to);
                push(trim.1, to);
                push_part(state, to);
                push_part(config, to);
                to.extend_from_slice(note);
            }
        }
        Record(to)
    }

    /// Checks the record's structure and key, but not its items or its JSON.
    #[must_use]
    pub fn parse(bytes: &'a [u8]) -> Option<Record<'a>> {
        let record = Record(bytes);
        let is_valid = match record.decode(feed::ArchiveRecord::parse)? {
            Body::Change(change) => KeyRef::validate(change.write.key).is_ok(),
            Body::Control(Control { trim: (after, last), state, .. }) => {
                after <= last && last < record.place().position && !state.is_empty()
            }
        };
        (is_valid && bytes.len() <= ENCODED_ITEM_BYTES_MAX).then_some(record)
    }

    /// A record that was parsed earlier. Its methods panic if it was not.
    #[inline]
    #[must_use]
    pub fn trusted(bytes: &'a [u8]) -> Record<'a> {
        Record(bytes)
    }

    #[inline]
    fn decode(
        &self,
        feed_record: impl FnOnce(&'a [u8]) -> Option<feed::ArchiveRecord<'a>>,
    ) -> Option<Body<'a>> {
        let (&[first, ..], mut rest) = self.0.split_first_chunk::<HEADER_BYTES>()?;
        if first & HAS_SHARED != 0 {
            take_number(&mut rest).filter(|position| *position > 0)?;
        }
        let kind = first & !HAS_SHARED;
        if matches!(kind, CONTROL | KEEPING_CONTROL) {
            let keeps_earlier = kind == KEEPING_CONTROL;
            let trim = (take_number(&mut rest)?, take_number(&mut rest)?);
            let (state, config) = (take_part(&mut rest)?, take_part(&mut rest)?);
            return Some(Body::Control(Control { trim, keeps_earlier, state, config, note: rest }));
        }
        let (CHANGE, &[flags @ 0..16, view @ 0..5]) = (kind, rest.split_off(..2)?) else {
            return None;
        };
        let view = StreamView::ALL.into_iter().find(|it| *it as u8 == view);
        let stream = view.zip(Some(take_number(&mut rest)?));
        let image = |bytes: &'a [u8]| Some(bytes).filter(|it| !it.is_empty());
        let old = image(take_part(&mut rest)?);
        let changed_indexes = if flags & REDUCED == 0 {
            None
        } else {
            let (tables, []) = take_part(&mut rest)?.as_chunks() else { return None };
            Some(ChangedIndexes(tables))
        };
        let (write, archived) = if flags & ARCHIVED == 0 {
            (Write { key: take_part(&mut rest)?, item: image(rest) }, None)
        } else {
            let archived = feed_record(rest).filter(|it| it.changes_items())?;
            (archived.writes().next()?, Some(archived))
        };
        let (is_expiry, is_remote) = (flags & EXPIRED != 0, flags & REMOTE != 0);
        let change = Change { write, old, changed_indexes, is_expiry, is_remote, stream, archived };
        Some(Body::Change(change))
    }

    /// Its encoding.
    #[must_use]
    pub fn bytes(&self) -> &'a [u8] {
        self.0
    }

    /// What it says.
    #[must_use]
    pub fn body(&self) -> Body<'a> {
        self.decode(|bytes| Some(feed::ArchiveRecord::trusted(bytes)))
            .expect("the record was parsed")
    }

    /// The write of a change.
    #[must_use]
    pub fn write(&self) -> Option<Write<'a>> {
        if let Body::Change(change) = self.body() { Some(change.write) } else { None }
    }

    /// The feed position of the last [shared](Record::shared) change up to this record, or 0. It never falls, so a
    /// search finds the archive's place among the rows.
    #[inline]
    #[must_use]
    pub fn shared_position(&self) -> u64 {
        match self.0[0] & HAS_SHARED {
            0 => 0,
            _ => take_number(&mut &self.0[HEADER_BYTES..]).expect("it has a header"),
        }
    }

    /// The archive's record of a change, if no other row stores it.
    #[must_use]
    pub fn shared(&self) -> Option<feed::ArchiveRecord<'a>> {
        let Body::Change(change) = self.body() else { return None };
        change.archived.filter(|it| it.position() == self.shared_position())
    }

    /// Whether consumers need it. A record that only logs their progress needs no delivery, or those would never end.
    #[must_use]
    pub fn is_due(&self) -> bool {
        !matches!(self.body(), Body::Control(Control { note: [], .. }))
    }

    /// Where it starts. The time of the record before it is unknown, and given as 0.
    #[must_use]
    pub fn start(&self) -> Place {
        let Place { position, offset_bytes, .. } = self.place();
        let offset_bytes = offset_bytes.wrapping_sub(self.0.len() as u64);
        Place { position: position.saturating_sub(1), time_micros: 0, offset_bytes }
    }

    /// Where it ends.
    #[must_use]
    pub fn place(&self) -> Place {
        let mut header = &self.0[1..];
        let [position, time_micros, before] =
            [(); 3].map(|()| take_number(&mut header).expect("it has a header"));
        Place { position, time_micros, offset_bytes: before.wrapping_add(self.0.len() as u64) }
    }
}
