//! Fair queuing on a saturated shard: equal shares for its tables, and for the partitions of each
//! table.
//!
//! ```text
//!   request ─┬─ the turn has budget left ─► handled
//!            └─ the budget is spent ──────► partition's queue ─► later turns: deficit round robin over tables
//! ```
//!
//! Without this, the table with the most requests in flight would take most of an overloaded shard,
//! and all others would wait behind it. Requests are not inspected at all while a turn can handle
//! everything that arrives, or while only one table is in use.
//!
//! Each partition's requests stay in order. The queued requests are limited in number and bytes. At
//! that limit, the shard rejects requests for tables that hold more than their share of the queue.

use std::collections::VecDeque;

use forebay_core::ids::TableId;
use forebay_storage::store::GroupOrdinal;

use super::cost::Target;

/// One turn's budget, in half read units; a 1 KB write costs six. It allows over a hundred writes,
/// which is enough to fill a WAL block well.
const TURN_HALVES: u64 = 1_024;
/// Each table's budget per round.
const ROUND_HALVES: i64 = 64;

/// The queued requests of one table.
#[derive(Debug)]
struct TableQueue {
    table: TableId,
    /// The budget left in this round. Negative after a large request.
    left: i64,
    requests: usize,
    /// The number of queued requests for each partition. The first partition is served next.
    partitions: VecDeque<(GroupOrdinal, usize)>,
}

/// The order in which a saturated shard serves its waiting requests.
#[derive(Debug, Default)]
pub(in crate::shard) struct FairQueue {
    /// More than one table was used during the last second.
    is_shared: bool,
    /// The shard's total of served units at the start of this turn.
    began_halves: u64,
    /// Queued requests handled in this turn. They count because some take time but consume no
    /// units.
    handled: u64,
    /// The first table is served next.
    queues: VecDeque<TableQueue>,
}

impl FairQueue {
    /// Whether a request that arrives now has to be queued.
    #[inline]
    pub(in crate::shard) fn is_saturated(&self, served_halves: u64) -> bool {
        !self.queues.is_empty() || self.is_full(served_halves)
    }

    /// Resets the budget at the end of a turn. Returns whether requests are still queued.
    pub(in crate::shard) fn end_turn(&mut self, served_halves: u64) -> bool {
        (self.began_halves, self.handled) = (served_halves, 0);
        !self.queues.is_empty()
    }

    pub(super) fn set_shared(&mut self, is_shared: bool) {
        self.is_shared = is_shared;
    }

    #[inline]
    fn is_full(&self, served_halves: u64) -> bool {
        self.is_shared && served_halves - self.began_halves + self.handled >= TURN_HALVES
    }

    /// Counts a newly queued request. The request itself is in the waiting table.
    pub(in crate::shard) fn push(&mut self, Target { table, group }: Target) {
        let at = self.queues.iter().position(|queue| queue.table == table).unwrap_or_else(|| {
            let partitions = VecDeque::new();
            self.queues.push_back(TableQueue {
                table,
                left: ROUND_HALVES,
                requests: 0,
                partitions,
            });
            self.queues.len() - 1
        });
        self.queues[at].requests += 1;
        let partitions = &mut self.queues[at].partitions;
        match partitions.iter_mut().find(|(known, _)| *known == group) {
            Some((_, waiting)) => *waiting += 1,
            None => partitions.push_back((group, 1)),
        }
    }

    /// The total of queued requests. There is at most one queue per table in use, so the sum is
    /// cheap.
    fn requests(&self) -> usize {
        self.queues.iter().map(|queue| queue.requests).sum()
    }

    /// Whether a table has at least the average number of queued requests.
    pub(in crate::shard) fn holds_its_share(&self, table: TableId) -> bool {
        let here = self.queues.iter().find(|queue| queue.table == table);
        here.is_some_and(|queue| queue.requests * self.queues.len() >= self.requests())
    }

    /// The partition to serve next, if the turn has budget left. The caller reports the cost with
    /// [`FairQueue::charge`].
    pub(in crate::shard) fn next(&mut self, served_halves: u64) -> Option<Target> {
        if self.is_full(served_halves) {
            return None;
        }
        while self.queues.front()?.left <= 0 {
            self.queues[0].left += ROUND_HALVES;
            self.queues.rotate_left(1);
        }
        let queue = &mut self.queues[0];
        let table = queue.table;
        let (group, waiting) = queue.partitions.pop_front().expect("a line has requests");
        queue.requests -= 1;
        if waiting > 1 {
            queue.partitions.push_back((group, waiting - 1));
        } else if queue.partitions.is_empty() {
            self.queues.pop_front();
        }
        Some(Target { table, group })
    }

    /// Counts a later slice of a request against its table's share.
    pub(in crate::shard) fn charge_slice(&mut self, table: TableId, halves: u64) {
        if let Some(queue) = self.queues.iter_mut().find(|queue| queue.table == table) {
            queue.left -= halves as i64;
        }
    }

    pub(in crate::shard) fn charge(&mut self, table: TableId, halves: u64) {
        self.handled += 1;
        if let Some(queue) = self.queues.front_mut().filter(|queue| queue.table == table) {
            queue.left -= halves.max(1) as i64;
        }
    }
}
