//! Reserved rows: the rows of a group's B-tree that are not items, such as change records and transaction locks. Each
//! kind of row has its own key range, called a *tree* here. This module defines the keys, and the rows that each change
//! record writes.
//!
//! | offset | bytes | field |
//! |---|---|---|
//! | 0 | 10 | zero: no item has a partition key of length 0 |
//! | 10 | 8 | the group, big-endian |
//! | 18 | 1 | the tree: 1 the feed's state, 2 the feed's own records, 3 the queue's configuration, 4 its state, 5 the queue; 6 to 8 [transactions](TransactionRow) |
//! | 19 | 8 | the position in the tree, big-endian; 0 in a tree of one row, except for [`retired_key`], [`seal_key`], `sweep_key` and `check_key` |
//!
//! Reserved keys sort before every item, and each tree is a contiguous key range, ordered by position. Reserved rows
//! are in the same B-tree as the group's items. So checkpoints, snapshots, rebuilds, scrubbing and replica comparison
//! cover both at the same slot (**Rule (atomic records)**). Reserved rows count for the content digest, but not for a
//! partition's item count or size. A split never divides them: the parent keeps its reserved rows, and the child starts
//! with none.

use super::feed::ArchiveRecord;
use crate::changes::{self, Body};
use crate::entry::{Entry, Write};
use crate::ids::GroupId;
use crate::key::KEY_HEADER_BYTES;
use crate::planted::{self, Bug};
use crate::trim::Trim;

const STATE: u8 = 1;
const FEED: u8 = 2;
const CONFIG: u8 = 3;
const QUEUE_STATE: u8 = 4;
const QUEUE: u8 = 5;
const FLOOR: u8 = 6;
const ATTEMPTS: u8 = 7;
const RECEIPTS: u8 = 8;
const GROUP_END: usize = KEY_HEADER_BYTES + 8;

/// The key of a reserved row, or a bound of a range of such keys.
pub type RowKey = [u8; GROUP_END + 1 + 8];

/// A bound above all reserved keys, and at or below every item's key.
pub const ITEMS_FIRST: [u8; KEY_HEADER_BYTES] = [0, 0, 0, 0, 0, 0, 0, 0, 0, 1];

/// Whether the key is a reserved row's.
#[inline]
#[must_use]
pub fn is_reserved(key: &[u8]) -> bool {
    key.len() == size_of::<RowKey>() && key.starts_with(&[0; KEY_HEADER_BYTES])
}

fn key(group: GroupId, tree: u8, position: u64) -> RowKey {
    let mut key = RowKey::default();
    key[KEY_HEADER_BYTES..GROUP_END].copy_from_slice(&group.0.to_be_bytes());
    key[GROUP_END] = tree;
    key[GROUP_END + 1..].copy_from_slice(&position.to_be_bytes());
    key
}

/// The bounds of a group's reserved keys: the first inclusive, the second exclusive.
#[must_use]
pub fn bounds(group: GroupId) -> (RowKey, RowKey) {
    (key(group, 0, 0), key(group, u8::MAX, u64::MAX))
}

/// The key of the [state](super::feed::RunState) of the group's change feed, which the archive reads.
#[must_use]
pub fn state_key(group: GroupId) -> RowKey {
    key(group, STATE, 0)
}

/// The key of the row whose presence marks a partition of a deleted table as closed to clients. The key comes directly
/// after the key of the change feed's state. Since cluster version 13.
#[must_use]
pub fn retired_key(group: GroupId) -> RowKey {
    key(group, STATE, 1)
}

/// The key of the row that describes a partition's last forced recovery. The key is in the same key range as the change
/// feed's state. Since cluster version 15.
#[must_use]
pub fn seal_key(group: GroupId) -> RowKey {
    key(group, STATE, 2)
}

/// The key of the feed's record at `position`.
#[must_use]
pub fn feed_key(group: GroupId, position: u64) -> RowKey {
    key(group, FEED, position)
}

/// The placeholder that `forebay recover` stores in place of the change queue's configuration. While a partition has
/// this placeholder, its writes wait for the real configuration.
pub const CONFIG_AWAITED: &[u8] = b"null";

/// The key of the queue's [`Config`](changes::Config).
#[must_use]
pub fn config_key(group: GroupId) -> RowKey {
    key(group, CONFIG, 0)
}

/// The key of the row that holds the [sweep's](crate::sweep) cursor, which is the encoded key that the scan for expired
/// rows has reached. It follows the key of the queue's configuration. Since cluster version 14.
#[must_use]
pub fn sweep_key(group: GroupId) -> RowKey {
    key(group, CONFIG, 1)
}

/// The key of the queue's [`State`](changes::State).
#[must_use]
pub fn queue_state_key(group: GroupId) -> RowKey {
    key(group, QUEUE_STATE, 0)
}

/// The key of the row with the [`Findings`](changes::check::Findings) of a verification, which compares this partition
/// with an index or with another region. `target` is the id of the index's table, or of the other region's table. Since
/// cluster version 14.
#[must_use]
pub fn check_key(group: GroupId, target: u64) -> RowKey {
    key(group, CONFIG, (1 << 63) | target)
}

/// The key of the queue's record at `position`.
#[must_use]
pub fn queue_key(group: GroupId, position: u64) -> RowKey {
    key(group, QUEUE, position)
}

/// A reserved row that [transactions](crate::transaction) use. An ordinary put or delete entry writes the row.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum TransactionRow {
    /// The row with the partition's *floor*, which is a time. The partition commits no transaction attempt that began
    /// at or before its floor.
    Floor,
    /// The row of a transaction attempt: a lock, or an unfinished commit. The field is the row's position among the
    /// partition's attempt rows.
    Attempt(u64),
    /// The receipt that proves the commit of the transaction with this request token.
    Receipt(u64),
}

impl TransactionRow {
    /// The row's key in this group.
    #[must_use]
    pub fn key(self, group: GroupId) -> RowKey {
        match self {
            TransactionRow::Floor => key(group, FLOOR, 0),
            TransactionRow::Attempt(position) => key(group, ATTEMPTS, position),
            TransactionRow::Receipt(token) => key(group, RECEIPTS, token),
        }
    }
}

/// The transaction row with this key. None for any other key.
#[inline]
#[must_use]
pub fn transaction_row(key: &[u8]) -> Option<TransactionRow> {
    let position = u64::from_be_bytes(*key.last_chunk().filter(|_| is_reserved(key))?);
    match key[GROUP_END] {
        FLOOR => Some(TransactionRow::Floor),
        ATTEMPTS => Some(TransactionRow::Attempt(position)),
        RECEIPTS => Some(TransactionRow::Receipt(position)),
        _ => None,
    }
}

/// The key range of the reserved rows that a new leader loads into its [`Locks`](crate::transaction::Locks).
#[must_use]
pub fn lock_bounds(group: GroupId) -> (RowKey, RowKey) {
    (key(group, FLOOR, 0), key(group, RECEIPTS, 0))
}

/// The payload of an entry that writes several rows.
#[derive(Clone, Copy, Debug)]
pub enum Compound<'a> {
    /// A record of the archive's feed.
    Feed(ArchiveRecord<'a>),
    /// A record of the change queue.
    Queue(changes::Record<'a>),
}

impl<'a> Compound<'a> {
    /// Reconstructs a compound log entry from the first row that the entry has written. That row's value is the entry's
    /// record, and its key tells whether the record belongs to the change queue or the change feed.
    #[inline]
    #[must_use]
    pub fn entry_of(key: &[u8], record: &'a [u8]) -> Entry<'a> {
        match key[GROUP_END] {
            QUEUE => Entry::Queued(changes::Record::trusted(record)),
            _ => Entry::Compound(ArchiveRecord::trusted(record)),
        }
    }

    /// The entry's compound payload. None if the entry writes at most one row.
    #[must_use]
    pub fn of(entry: Entry<'a>) -> Option<Compound<'a>> {
        match entry {
            Entry::Compound(record) => Some(Compound::Feed(record)),
            Entry::Queued(record) => Some(Compound::Queue(record)),
            _ => None,
        }
    }

    /// The encoded record.
    #[must_use]
    pub fn bytes(self) -> &'a [u8] {
        match self {
            Compound::Feed(record) => record.bytes(),
            Compound::Queue(record) => record.bytes(),
        }
    }

    /// Visits every row that the entry writes. The first row holds the record itself.
    ///
    /// **Rule (atomic records).** A record and its writes must be applied together. So all code that applies a compound
    /// entry gets the rows from this function: normal operation, crash recovery and catch-up.
    ///
    /// # Errors
    /// Stops at the first error that `visit` returns, and returns it.
    #[inline]
    pub fn for_each<E>(
        self,
        group: GroupId,
        mut visit: impl FnMut(Write<'_>) -> Result<(), E>,
    ) -> Result<(), E> {
        let record = match self {
            Compound::Feed(record) => return for_each(group, record, visit),
            Compound::Queue(record) => record,
        };
        visit(Write {
            key: &queue_key(group, record.place().position),
            item: Some(record.bytes()),
        })?;
        match record.body() {
            Body::Change(change) => match change.archived {
                Some(archived) if archived.position() != record.shared_position() => {
                    for_each(group, archived, visit)
                }
                _ => visit(change.write),
            },
            Body::Control(changes::Control {
                trim: (after, last),
                keeps_earlier,
                state,
                config,
                ..
            }) => {
                visit(Write { key: &queue_state_key(group), item: Some(state) })?;
                if !config.is_empty() {
                    visit(Write { key: &config_key(group), item: Some(config) })?;
                }
                let (first, end) = (queue_key(group, after + 1), queue_key(group, last + 1));
                let trim =
                    if keeps_earlier { Trim::between(&first, &end) } else { Trim::before(&end) };
                visit_trim(trim.filter(|_| after < last), visit)
            }
        }
    }
}

/// Visits every row that a feed's record writes: see [`Compound::for_each`].
///
/// # Errors
/// Stops at the first error that `visit` returns, and returns it.
#[inline]
pub fn for_each<E>(
    group: GroupId,
    record: ArchiveRecord<'_>,
    mut visit: impl FnMut(Write<'_>) -> Result<(), E>,
) -> Result<(), E> {
    visit(Write { key: &feed_key(group, record.position()), item: Some(record.bytes()) })?;
    let Some(control) = record.control() else { return record.writes().try_for_each(visit) };
    let state = control.state;
    if !planted::has(Bug::ForgetFeedState) {
        visit(Write { key: &state_key(group), item: Some(&state.to_bytes()) })?;
    }
    let end = feed_key(group, state.trimmed + 1);
    visit_trim(Trim::before(&end).filter(|_| control.trimmed_rows > 0), visit)
}

/// Visits the trimming of a change log as one range deletion. Releases before cluster version 14 instead delete the few
/// trimmed rows one by one. The effect is the same, because no row exists before those rows.
fn visit_trim<E>(
    trim: Option<Trim<'_>>,
    visit: impl FnOnce(Write<'_>) -> Result<(), E>,
) -> Result<(), E> {
    trim.map_or(Ok(()), |trim| visit(Write { key: &trim.key(), item: None }))
}
