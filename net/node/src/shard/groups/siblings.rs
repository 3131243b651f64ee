//! The directory of a node's partitions, by which a shard redirects a client to another shard of its node.
//!
//! Clients ask the shard with one number on every node. That number may be outdated, may stand for several
//! partitions, or may be wrong for a node of another size.
//!
//! The shards share the directory, but never wait for its lock while they serve: a writer tries again in its next
//! turn, and a reader sends the client to another node. Requests for a shard's own partitions do not touch it. An
//! entry is only a hint, because the named shard checks the key again (**Rule (the key decides)**).

use core::net::SocketAddr;
use std::collections::{BTreeMap, VecDeque};
use std::ops::Bound;
use std::sync::{Arc, PoisonError, RwLock};

use forebay_core::ids::{IdMap, TableId};
use forebay_core::message::ErrorCode;
use forebay_core::routing::{KeyRange, Separator};
use forebay_core::table::TableDescription;

use super::tables::Position;
use crate::refusal::{RETRY_NANOS, Refusal};

/// The most changes that a shard publishes in one turn.
const CHANGES_MAX: usize = 256;

/// Which shard of a node holds each partition. Clones share the directory.
#[derive(Clone, Debug, Default)]
pub struct Siblings(Arc<RwLock<IdMap<TableId, Listing>>>);

#[derive(Debug)]
struct Listing {
    description: Arc<TableDescription>,
    /// By first key. During a move, two shards hold the same partition.
    partitions: BTreeMap<Separator, Vec<(SocketAddr, Entry)>>,
}

/// A partition on one shard.
#[derive(Debug)]
pub(super) struct Entry {
    pub(super) range: KeyRange,
    /// Its epoch in the published table description.
    pub(super) described: u64,
}

#[derive(Debug)]
pub(super) enum Change {
    Set(Arc<TableDescription>, Entry),
    Remove(TableId, Separator),
}

/// One shard's access to the directory. Its entries go when this is dropped.
#[derive(Debug)]
pub(super) struct Publisher {
    pub(super) siblings: Siblings,
    /// Where the shard serves clients.
    pub(super) address: SocketAddr,
}

fn try_elsewhere() -> Refusal {
    let words = "another shard of this node holds the partition";
    Refusal::constant(ErrorCode::NotLeader, words).retry_after(RETRY_NANOS)
}

impl Publisher {
    /// Applies some of the changes, unless another shard holds the lock.
    pub(super) fn apply(&self, changes: &mut VecDeque<Change>) {
        let Ok(mut tables) = self.siblings.0.try_write() else { return };
        for change in changes.drain(..changes.len().min(CHANGES_MAX)) {
            let (id, first) = match &change {
                Change::Set(description, entry) => (description.id, entry.range.first().clone()),
                Change::Remove(id, first) => (*id, first.clone()),
            };
            let holders = tables.get_mut(&id).and_then(|it| it.partitions.remove(&first));
            let mut holders = holders.unwrap_or_default();
            holders.retain(|(address, _)| *address != self.address);
            if let Change::Set(description, entry) = change {
                tables.entry(id).or_insert(Listing { description, partitions: BTreeMap::new() });
                holders.push((self.address, entry));
            }
            let Some(listing) = tables.get_mut(&id) else { continue };
            if !holders.is_empty() {
                listing.partitions.insert(first, holders);
            } else if listing.partitions.is_empty() {
                tables.remove(&id);
            }
        }
    }

    /// The description of a table that has partitions on this node.
    pub(super) fn description(
        &self,
        id: TableId,
    ) -> Result<Option<Arc<TableDescription>>, Refusal> {
        let tables = self.siblings.0.try_read().map_err(|_| try_elsewhere())?;
        Ok(tables.get(&id).map(|listing| Arc::clone(&listing.description)))
    }

    /// The response to a request for a position that another shard of this node holds.
    pub(super) fn redirect(&self, id: TableId, at: Position<'_>, epoch: u64) -> Option<Refusal> {
        let Ok(tables) = self.siblings.0.try_read() else { return Some(try_elsewhere()) };
        let upto = match at {
            Position::At(key) => Bound::Included(key),
            Position::Before(key) => key.map_or(Bound::Unbounded, Bound::Excluded),
        };
        let mut before = tables.get(&id)?.partitions.range::<[u8], _>((Bound::Unbounded, upto));
        let mut others = before.next_back()?.1.iter().filter(|it| it.0 != self.address);
        let (address, entry) = others.find(|(_, entry)| at.is_before_end_of(&entry.range))?;
        // Release 3cbff81's client reads the description again only if no node redirects it.
        Some(match epoch != 0 && epoch < entry.described {
            true => Refusal::outdated(epoch, entry.described),
            false => Refusal { leader: Some(*address), ..try_elsewhere() },
        })
    }
}

impl Drop for Publisher {
    fn drop(&mut self) {
        self.siblings.0.write().unwrap_or_else(PoisonError::into_inner).retain(|_, listing| {
            listing.partitions.retain(|_, holders| {
                holders.retain(|(address, _)| *address != self.address);
                !holders.is_empty()
            });
            !listing.partitions.is_empty()
        });
    }
}
