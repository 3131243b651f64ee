//! [`Claim`]: the order in which a full disk rejects entries.
//!
//! **Rule (free space).** What frees space always has space. Every replica keeps a reserve for each claim above the
//! lowest, and an entry leaves the reserves of all higher claims untouched. So a chain that frees space (a delete, its
//! replication, its index's tombstone, the trim of its record) never waits behind what only takes space.

use crate::changes::Body;
use crate::changes::feed::{Event, RunUpdate, Stop};
use crate::changes::rows::{Compound, TransactionRow, transaction_row};
use crate::derived::{self, Row, stream};
use crate::entry::Write;
use crate::planted::{self, Bug};

/// How much of a disk's reserve an entry may use. The numbers are the wire's.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum Claim {
    /// None of it: puts, locks, new tables, and copies.
    #[default]
    Growth = 0,
    /// A row of an index or a stream, whose record can be trimmed afterwards.
    Delivery = 1,
    /// A delete or an expiry whose old image enters a change queue.
    Deletion = 2,
    /// The rest of something that was accepted: an index's tombstone, or a feed's tick.
    Completion = 3,
    /// Any entry at a follower, because the deletes behind it in the log wait for it.
    Replication = 4,
    /// The write of a locked item, on every replica. It may use the space that locks have reserved.
    Commit = 5,
    /// All of it: plain deletes, trims, dropped replicas, and changes of the catalog. It waits, and is never rejected.
    Release = 6,
}

impl Claim {
    /// The claims for which a leader rejects requests, ascending.
    pub const REJECTABLE: [Claim; 6] = [
        Claim::Growth,
        Claim::Delivery,
        Claim::Deletion,
        Claim::Completion,
        Claim::Replication,
        Claim::Commit,
    ];

    /// Of a put or a delete without a record.
    #[inline]
    #[must_use]
    pub fn of_write(Write { key, item }: Write<'_>) -> Claim {
        // **Rule (commit space).** A floor is what lets recovery remove locks.
        match item.is_none() || transaction_row(key) == Some(TransactionRow::Floor) {
            true => Claim::Release,
            false => Claim::Growth,
        }
    }

    /// Of a record and its rows (**Rule (trim space)**).
    #[must_use]
    pub fn of_record(record: Compound<'_>) -> Claim {
        match record {
            Compound::Feed(record) if record.writes().any(|it| it.item.is_some()) => Claim::Growth,
            Compound::Feed(record) => match record.control() {
                // A delete's record is small, but it stays while the object store is down. So do ticks.
                None => Claim::Completion,
                Some(_) if planted::has(Bug::RejectCursorWhenFull) => Claim::Growth,
                Some(RunUpdate { event: Event::Tick(_), trimmed_rows: 0, state, .. })
                    if matches!(state.stop, Stop::Running(_)) =>
                {
                    // Uploads and backups wait for ticks, so no table's old images may starve them.
                    Claim::Completion
                }
                Some(_) => Claim::Release,
            },
            Compound::Queue(record) => match record.body() {
                Body::Change(change) if change.new_image().is_some() => Claim::Growth,
                Body::Change(_) => Claim::Deletion,
                Body::Control(_) => Claim::Release,
            },
        }
    }

    /// Of a derived table's row.
    #[must_use]
    pub fn of_row(kind: Option<derived::Kind>, row: Row<'_>) -> Claim {
        let is_key_only = || {
            let entry = stream::Entry::parse(row.payload);
            matches!(entry, Some(stream::Entry::Record(it)) if it.old.or(it.new).is_none())
        };
        match kind {
            Some(derived::Kind::Index) if row.payload.is_empty() => Claim::Completion,
            // Deletes must not starve the deliveries that free their old images.
            Some(derived::Kind::Stream) if is_key_only() => Claim::Deletion,
            _ => Claim::Delivery,
        }
    }
}
