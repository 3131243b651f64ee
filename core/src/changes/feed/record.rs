//! The format of feed records. The same bytes are a compound entry's payload, a feed row, and a record in the archive.
//!
//! | offset | bytes | field | meaning |
//! |---|---|---|---|
//! | 0 | 1 | kind | 1 writes, 2 begin, 3 copy, 4 tick, 5 stop, 6 base stored (since cluster version 18); plus 128 if it has [transaction times](Times) |
//! | 1 | 8 | position | from 1, without gaps in a group |
//! | 9 | 8 | slot | of its entry in the group's log |
//! | 17 | 8 | time | microseconds since 1970; rises with every record |
//! | 25 | 8 | offset | bytes of all earlier records of the group |
//! | 33 | 8 | previous | [`Head::hash`] of the record before it |
//! | 41 | 16 | times | with 128 in the kind: the closed time, and the commit time or 0 |
//! | | | control | unless the kind is 1 |
//! | | the rest | writes | each: key bytes (2), item bytes (4; all ones for a delete), key, item |
//!
//! The control part:
//!
//! | bytes | field | meaning |
//! |---|---|---|
//! | 2 | n | bytes of the state |
//! | n | state | the [`RunState`] after this record |
//! | 4 + m | range | the partition's keys: lengths of the first key and the end, then both |
//! | 2 | trimmed rows | unless it is 0, this record deletes the rows up to [`RunState::trimmed`]: their number, or 64 for more. Plus 32,768 if the next field is present |
//! | 8 | recovery | [`RunUpdate::recovered_micros`], unless that is 0 |
//! | 1 | flag | of begin and tick only: 1 if the next field is present |
//! | 40 | inheritance | of begin: parent group, and its incarnation, position, time and budget |
//! | 24 | digest | of tick: slot, and the content digest of the items at that slot |
//! | 8 | base end | of base stored: the position of the [unlogged base](super::UnloggedBase)'s last record |
//!
//! Integers are little-endian. A decoder takes only what an encoder writes.

use xxhash_rust::xxh3::xxh3_64;

use super::{RunState, TRIM_ROWS_MAX};
use crate::digest::Digest;
use crate::entry::Write;
use crate::ids::{GroupId, Slot};
use crate::key::KeyRef;
use crate::limits::ENCODED_ITEM_BYTES_MAX;
use crate::routing::KeyRange;

const WRITES: u8 = 1;
const BEGIN: u8 = 2;
const COPY: u8 = 3;
const TICK: u8 = 4;
const STOP: u8 = 5;
const BASE_STORED: u8 = 6;
const TIMED: u8 = 128;
const RECOVERED: u16 = 1 << 15;
const TIMES_BYTES: usize = 16;
const HEADER_BYTES: usize = 41;
const DELETED: u32 = u32::MAX;

/// Where a feed ends: what the next record continues. The default precedes the first record.
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, rkyv::Archive, rkyv::Serialize, rkyv::Deserialize,
)]
pub struct Head {
    /// Of the last record.
    pub position: u64,
    /// Of the last record, in microseconds since 1970.
    pub time_micros: u64,
    /// Bytes of all records so far.
    pub offset_bytes: u64,
    /// Of the last record's bytes, which include the hash before it.
    pub hash: u64,
}

/// What the child of a split takes over from its parent's feed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ParentRun {
    /// Of the parent's run, and of the child's first one.
    pub incarnation: u64,
    /// The parent's last record before the split. Later ones write no key of the child.
    pub position: u64,
    /// Of that record. All of the child's records are later.
    pub time_micros: u64,
    /// The [budget](RunState::budget_bytes) of both.
    pub budget_bytes: u64,
}

impl ParentRun {
    pub(crate) fn encode(&self, to: &mut Vec<u8>) {
        push_numbers(&[self.incarnation, self.position, self.time_micros, self.budget_bytes], to);
    }

    pub(crate) fn take(bytes: &mut &[u8]) -> Option<ParentRun> {
        let [incarnation, position, time_micros, budget_bytes] = take_numbers(bytes)?;
        Some(ParentRun { incarnation, position, time_micros, budget_bytes })
    }
}

/// What a record says about [transactions](crate::transaction). The default is that of a partition without locks.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Times {
    /// The earliest prepare time of the locks that are open, including that of a committed write itself.
    pub open_since_micros: Option<u64>,
    /// Of the transaction that makes the write.
    pub commit_micros: Option<u64>,
}

/// Why a control record was written.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Event {
    /// A run begins. A split's child names its parent.
    Begin(Option<(GroupId, ParentRun)>),
    /// The record's writes are current items, for the base. They change nothing.
    Copy,
    /// Time has passed, or the cursor has moved. It may carry the digest of the items right after an earlier slot.
    Tick(Option<(Slot, Digest)>),
    /// The run ends: later writes have no records.
    Stop,
    /// The archive has stored the run's [unlogged base](super::UnloggedBase), whose last record is at this position.
    /// A replay takes the base from there, and ignores the run's own copies.
    BaseStored(u64),
}

/// What every record but a client's write carries.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RunUpdate {
    /// Why it was written.
    pub event: Event,
    /// The feed's state from this record on.
    pub state: RunState,
    /// The partition's keys. Unless the feed is stopped, every write to them until now has a record, here or in an
    /// ancestor (**Rule (coverage)**).
    pub range: KeyRange,
    /// How many feed rows it deletes, or [`TRIM_ROWS_MAX`] for more. The last one is at [`RunState::trimmed`].
    pub trimmed_rows: u16,
    /// Identifies the last `admin recover` of these keys by its first timestamp; 0 if there was none. From that time
    /// on, the run supersedes all runs with a lower value (**Rule (one history)**).
    pub recovered_micros: u64,
}

impl RunUpdate {
    fn kind(&self) -> u8 {
        match self.event {
            Event::Begin(_) => BEGIN,
            Event::Copy => COPY,
            Event::Tick(_) => TICK,
            Event::Stop => STOP,
            Event::BaseStored(_) => BASE_STORED,
        }
    }

    fn encode(&self, to: &mut Vec<u8>) {
        let state = self.state.to_bytes();
        to.extend_from_slice(&(state.len() as u16).to_le_bytes());
        to.extend_from_slice(&state);
        to.extend_from_slice(&self.range.lengths());
        self.range.append_to(to);
        if self.recovered_micros == 0 {
            to.extend_from_slice(&self.trimmed_rows.to_le_bytes());
        } else {
            to.extend_from_slice(&(self.trimmed_rows | RECOVERED).to_le_bytes());
            push_numbers(&[self.recovered_micros], to);
        }
        match self.event {
            Event::Begin(None) | Event::Tick(None) => to.push(0),
            Event::Begin(Some((parent, inheritance))) => {
                to.push(1);
                push_numbers(&[parent.0], to);
                inheritance.encode(to);
            }
            Event::Tick(Some((slot, digest))) => {
                to.push(1);
                push_numbers(&[slot.0], to);
                to.extend_from_slice(&digest.to_bytes());
            }
            Event::BaseStored(position) => push_numbers(&[position], to),
            Event::Copy | Event::Stop => {}
        }
    }

    fn take(kind: u8, bytes: &mut &[u8]) -> Option<RunUpdate> {
        let state_bytes = u16::from_le_bytes(take(bytes)?);
        let state = RunState::from_bytes(bytes.split_off(..usize::from(state_bytes))?)?;
        let lengths = take(bytes)?;
        let (range, rest) = KeyRange::read(lengths, bytes)?;
        *bytes = rest;
        let number = |bytes: &mut &[u8]| take(bytes).map(u64::from_le_bytes);
        let (trimmed_rows, recovered_micros) = match u16::from_le_bytes(take(bytes)?) {
            rows if rows & RECOVERED == 0 => (rows, 0),
            rows => (rows & !RECOVERED, number(bytes).filter(|it| *it > 0)?),
        };
        let flag = if matches!(kind, BEGIN | TICK) { take::<1>(bytes)?[0] } else { 0 };
        let event = match (kind, flag) {
            (BEGIN, 0) => Event::Begin(None),
            (BEGIN, 1) => Event::Begin(Some((GroupId(number(bytes)?), ParentRun::take(bytes)?))),
            (COPY, _) => Event::Copy,
            (TICK, 0) => Event::Tick(None),
            (TICK, 1) => {
                Event::Tick(Some((Slot(number(bytes)?), Digest::from_bytes(take(bytes)?))))
            }
            (STOP, _) => Event::Stop,
            (BASE_STORED, _) => Event::BaseStored(number(bytes)?),
            _ => return None,
        };
        let fits = trimmed_rows <= TRIM_ROWS_MAX && u64::from(trimmed_rows) <= state.trimmed;
        fits.then_some(RunUpdate { event, state, range, trimmed_rows, recovered_micros })
    }
}

/// A valid record, read in place.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ArchiveRecord<'a> {
    bytes: &'a [u8],
    writes_at: usize,
}

impl<'a> ArchiveRecord<'a> {
    /// Replaces the contents of `to` with the record that follows `previous`.
    pub(super) fn encode<'w>(
        previous: Head,
        (slot, time_micros, times): (Slot, u64, Times),
        control: Option<&RunUpdate>,
        writes: impl IntoIterator<Item = Write<'w>>,
        to: &'a mut Vec<u8>,
    ) -> ArchiveRecord<'a> {
        to.clear();
        let is_timed = times != Times::default();
        to.push(control.map_or(WRITES, RunUpdate::kind) | if is_timed { TIMED } else { 0 });
        let Head { position, offset_bytes, hash, .. } = previous;
        push_numbers(&[position + 1, slot.0, time_micros, offset_bytes, hash], to);
        if is_timed {
            let closed_micros =
                times.open_since_micros.map_or(time_micros, |it| it.min(time_micros));
            push_numbers(&[closed_micros, times.commit_micros.unwrap_or(0)], to);
        }
        control.into_iter().for_each(|control| control.encode(to));
        let writes_at = to.len();
        for Write { key, item } in writes {
            to.extend_from_slice(&(key.len() as u16).to_le_bytes());
            to.extend_from_slice(&item.map_or(DELETED, |item| item.len() as u32).to_le_bytes());
            to.extend_from_slice(key);
            to.extend_from_slice(item.unwrap_or_default());
        }
        ArchiveRecord { bytes: to, writes_at }
    }

    /// Checks the record's structure and keys, but not its items. None if this release could not have written it.
    #[must_use]
    pub fn parse(bytes: &'a [u8]) -> Option<ArchiveRecord<'a>> {
        let first = *bytes.first().filter(|_| bytes.len() <= ENCODED_ITEM_BYTES_MAX)?;
        let (kind, mut rest) = (first & !TIMED, bytes.get(header_bytes(first)..)?);
        let control = if kind == WRITES { None } else { Some(RunUpdate::take(kind, &mut rest)?) };
        let record = ArchiveRecord { bytes, writes_at: bytes.len() - rest.len() };
        let mut writes = record.writes();
        let are_valid = writes.all(|write| {
            KeyRef::validate(write.key).is_ok()
                && (kind == WRITES || kind == COPY && write.item.is_some())
        });
        let follows_trimmed =
            control.map_or(0, |control| control.state.trimmed) < record.position();
        let has_order =
            record.closed_micros().max(record.effective_micros()) <= record.time_micros();
        (are_valid && writes.0.is_empty() && follows_trimmed && has_order).then_some(record)
    }

    /// A record that was parsed earlier.
    ///
    /// # Panics
    /// Here or in any method, if it was not.
    #[inline]
    #[must_use]
    pub fn trusted(bytes: &'a [u8]) -> ArchiveRecord<'a> {
        match bytes[0] & !TIMED {
            WRITES => ArchiveRecord { bytes, writes_at: header_bytes(bytes[0]) },
            _ => ArchiveRecord::parse(bytes).expect("the record was parsed"),
        }
    }

    /// Its encoding.
    #[must_use]
    pub fn bytes(&self) -> &'a [u8] {
        self.bytes
    }

    fn number(&self, index: usize) -> u64 {
        u64::from_le_bytes(*self.bytes[1 + 8 * index..].first_chunk().expect("it has a header"))
    }

    /// Its place in the group's feed.
    #[must_use]
    pub fn position(&self) -> u64 {
        self.number(0)
    }

    /// Of its entry in the group's log.
    #[must_use]
    pub fn slot(&self) -> Slot {
        Slot(self.number(1))
    }

    /// The leader's timestamp, in microseconds since 1970.
    #[must_use]
    pub fn time_micros(&self) -> u64 {
        self.number(2)
    }

    /// Every write that takes effect up to this time is in this record or an earlier one (**Rule (closed time)**).
    #[must_use]
    pub fn closed_micros(&self) -> u64 {
        if self.bytes[0] & TIMED == 0 { self.time_micros() } else { self.number(5) }
    }

    /// When its writes take effect in a restore: at their transaction's commit time, or else at its own time.
    #[must_use]
    pub fn effective_micros(&self) -> u64 {
        let commit_micros = (self.bytes[0] & TIMED != 0).then(|| self.number(6));
        commit_micros.filter(|it| *it != 0).unwrap_or(self.time_micros())
    }

    /// The [`Head::hash`] that it continues.
    #[must_use]
    pub fn previous_hash(&self) -> u64 {
        self.number(4)
    }

    /// The feed's head, if this is its last record. It hashes the record.
    #[must_use]
    pub fn head(&self) -> Head {
        Head {
            position: self.position(),
            time_micros: self.time_micros(),
            offset_bytes: self.number(3).wrapping_add(self.bytes.len() as u64),
            hash: xxh3_64(self.bytes),
        }
    }

    /// Whether its writes change items. A copy's do not.
    #[must_use]
    pub fn changes_items(&self) -> bool {
        self.bytes[0] & !TIMED == WRITES
    }

    /// None for a client's write.
    #[must_use]
    pub fn control(&self) -> Option<RunUpdate> {
        let mut control = &self.bytes[header_bytes(self.bytes[0])..];
        if self.changes_items() {
            None
        } else {
            RunUpdate::take(self.bytes[0] & !TIMED, &mut control)
        }
    }

    /// Its writes or copied items, in order.
    #[must_use]
    pub fn writes(&self) -> Writes<'a> {
        Writes(&self.bytes[self.writes_at..])
    }
}

fn header_bytes(kind: u8) -> usize {
    HEADER_BYTES + if kind & TIMED == 0 { 0 } else { TIMES_BYTES }
}

/// The writes of a [`ArchiveRecord`].
#[derive(Clone, Debug)]
pub struct Writes<'a>(&'a [u8]);

impl<'a> Iterator for Writes<'a> {
    type Item = Write<'a>;

    fn next(&mut self) -> Option<Write<'a>> {
        let mut rest = self.0;
        let key_bytes = u16::from_le_bytes(take(&mut rest)?);
        let item_bytes = u32::from_le_bytes(take(&mut rest)?);
        let key = rest.split_off(..usize::from(key_bytes))?;
        let item = match item_bytes {
            DELETED => None,
            0 => return None,
            bytes => Some(rest.split_off(..bytes as usize)?),
        };
        self.0 = rest;
        Some(Write { key, item })
    }
}

/// Appends a record to a list of [`Records`]: its length in 4 bytes, then its bytes.
pub fn push_record(record: &[u8], to: &mut Vec<u8>) {
    to.extend_from_slice(&(record.len() as u32).to_le_bytes());
    to.extend_from_slice(record);
}

/// Reads a list that [`push_record`] wrote. An invalid record is yielded as None, and ends the list.
#[derive(Clone, Debug)]
pub struct Records<'a>(pub &'a [u8]);

impl<'a> Iterator for Records<'a> {
    type Item = Option<ArchiveRecord<'a>>;

    fn next(&mut self) -> Option<Option<ArchiveRecord<'a>>> {
        let mut rest = Some(std::mem::take(&mut self.0)).filter(|rest| !rest.is_empty())?;
        let bytes = take(&mut rest).and_then(|n| rest.split_off(..u32::from_le_bytes(n) as usize));
        Some(bytes.and_then(ArchiveRecord::parse).inspect(|_| self.0 = rest))
    }
}

pub(super) fn take<const N: usize>(bytes: &mut &[u8]) -> Option<[u8; N]> {
    bytes.split_off(..N)?.try_into().ok()
}

pub(crate) fn take_numbers<const N: usize>(bytes: &mut &[u8]) -> Option<[u64; N]> {
    let mut numbers = [0; N];
    for number in &mut numbers {
        *number = u64::from_le_bytes(take(bytes)?);
    }
    Some(numbers)
}

pub(crate) fn push_numbers(numbers: &[u64], to: &mut Vec<u8>) {
    numbers.iter().for_each(|number| to.extend_from_slice(&number.to_le_bytes()));
}
