//! Reserved rows: the rows of a group's B-tree that are not items, such as change records and transaction locks. This
//! module defines their keys, and the rows that each change record writes. Change records are in two sequences: the
//! *feed*, which the archive reads, and the *queue*, which indexes, the stream and other regions read. Each kind of
//! reserved row has its own key range, called a *tree* here. A key has this layout:
//!
//! | offset | bytes | field |
//! |---|---|---|
//! | 0 | 10 | zero: no item has a partition key of length 0 |
//! | 10 | 8 | the group, big-endian |
//! | 18 | 1 | the tree: 1 the feed's state, 2 the feed's own records, 3 the queue's configuration, 4 its state, 5 the queue; 6 to 8 [transactions](TransactionRow) |
//! | 19 | 8 | the position in the tree, big-endian; 0 in a tree of one row, except for [`retired_key`], [`seal_key`], `sweep_key` and `check_key` |
//!
//! Reserved keys sort before every item, and each tree is a contiguous key range, ordered by position. A change record
//! must never be stored without its write, nor the write without its record (**Rule (atomic records)**). Reserved rows
//! are therefore in the same B-tree as the group's items, so that checkpoints, snapshots, rebuilds, scrubbing and
//! replica comparison see both at the same log slot. Reserved rows count for the content digest, the hash by which
//! replicas are compared. They do not count for a partition's item count or size. A split never divides the reserved
//! rows: the parent keeps them all, and the child starts with none.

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

/// The key of the row with the [state](super::feed::RunState) of the group's change feed. The change feed is the part
/// of the change log that the archive reads.
#[must_use]
pub fn state_key(group: GroupId) -> RowKey {
    key(group, STATE, 0)
}

/// The key of the row whose presence marks a partition of a deleted table as closed to clients. The key comes directly
/// after the key of the change feed's state.
#[must_use]
pub fn retired_key(group: GroupId) -> RowKey {
    key(group, STATE, 1)
}

/// The key of the row that describes a partition's last forced recovery. In a forced recovery, an operator lets the
/// surviving replicas continue after the group has lost its quorum. The key is in the same key range as that of
/// `state_key`.
#[must_use]
pub fn seal_key(group: GroupId) -> RowKey {
    key(group, STATE, 2)
}

/// The key of the record at `position` in the change feed, which is the part of the change log that the archive reads.
#[must_use]
pub fn feed_key(group: GroupId, position: u64) -> RowKey {
    key(group, FEED, position)
}

/// The placeholder that `forebay recover` stores in place of the change queue's configuration, which lists the table's
/// indexes, stream and regions. While a partition has this placeholder, its writes wait for the real configuration.
pub const CONFIG_AWAITED: &[u8] = b"null";

/// The key of the row with the change queue's [`Config`](changes::Config), which says which indexes, stream and regions
/// consume the partition's changes.
#[must_use]
pub fn config_key(group: GroupId) -> RowKey {
    key(group, CONFIG, 0)
}

/// The key of the row that holds the [sweep's](crate::sweep) cursor. The sweep is the background scan for expired rows,
/// and its cursor is the encoded key that the scan has reached. This row's key directly follows that of `config_key`.
#[must_use]
pub fn sweep_key(group: GroupId) -> RowKey {
    key(group, CONFIG, 1)
}

/// The key of the row with the change queue's [`State`](changes::State), which holds the cursors of indexes, the stream
/// and other regions.
#[must_use]
pub fn queue_state_key(group: GroupId) -> RowKey {
    key(group, QUEUE_STATE, 0)
}

/// The key of the row with the [`Findings`](changes::check::Findings) of a verification, which compares this partition
/// with an index or with another region. `target` is the id of the index's table, or of the other region's table.
#[must_use]
pub fn check_key(group: GroupId, target: u64) -> RowKey {
    key(group, CONFIG, (1 << 63) | target)
}

/// The key of the record at `position` in the change queue, which is the part of the change log that indexes, the
/// stream and other regions read.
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
    /// A row of a transaction attempt, which is one try to commit a transaction. The row holds a lock, or records a
    /// commit that is not finished yet. The field is the row's position among the partition's attempt rows.
    Attempt(u64),
    /// The row with a *receipt*, which proves that a transaction has committed. The field is the transaction's request
    /// token, as a number.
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

/// The payload of a *compound* log entry, which is an entry that writes several rows atomically. The payload is a
/// change record. Applying it stores the record itself, and the items or other rows that the record describes.
#[derive(Clone, Copy, Debug)]
pub enum Compound<'a> {
    /// A record of the change feed, which only the archive reads.
    Feed(ArchiveRecord<'a>),
    /// A record of the change queue, which indexes, the stream and other regions read. The record can also contain the
    /// archive's record of the same write.
    Queue(changes::Record<'a>),
}

impl<'a> Compound<'a> {
    /// Reconstructs a log entry that holds a change record from the first row that the entry has written. That row's
    /// value is the record. The row's key tells whether the record belongs to the change feed (for the archive) or to
    /// the change queue (for all other consumers).
    #[inline]
    #[must_use]
    pub fn entry_of(key: &[u8], record: &'a [u8]) -> Entry<'a> {
        match key[GROUP_END] {
            QUEUE => Entry::Queued(changes::Record::trusted(record)),
            _ => Entry::Compound(ArchiveRecord::trusted(record)),
        }
    }

    /// The change record that `entry` holds. None for any other kind of entry, which writes at most one row.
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

/// Visits every row that a record of the change feed, the archive's part of the change log, writes. The first row holds
/// the record itself. See [`Compound::for_each`].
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

/// Passes the deletion of a change log's old records to `visit`, as one delete whose key encodes the whole range. Does
/// nothing if `trim` is None. Releases before cluster version 14 apply the same record by deleting its few rows one by
/// one. A range that begins at the start of the change log has the same effect, because all earlier rows have been
/// deleted already.
fn visit_trim<E>(
    trim: Option<Trim<'_>>,
    visit: impl FnOnce(Write<'_>) -> Result<(), E>,
) -> Result<(), E> {
    trim.map_or(Ok(()), |trim| visit(Write { key: &trim.key(), item: None }))
}
