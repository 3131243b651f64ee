//! A full shard is shared fairly: between its tables, and between the partitions of each.
//!
//! ```text
//!   arrives ─┬─ the turn has room ─────────► handled
//!            └─ it is full ─► partition's line ─► next turns: each table some units, in rounds
//! ```
//!
//! Otherwise whoever has most requests on their way would get most of a shard that is asked for more than it can do,
//! and everybody else would wait behind them. While a turn can handle all that has arrived, and while only one
//! table is used, no request is looked at for this.
//!
//! Lines keep the order of a partition's requests. Their number and bytes are bounded: then tables are refused that
//! have more than their part of the places.

use std::collections::VecDeque;

use forebay_core::ids::TableId;
use forebay_storage::store::GroupOrdinal;

use super::asked::Part;

/// What one turn handles before requests wait for their table's part, in halves of a read unit; a write of 1 KB is
/// six. Some hundred writes still fill a block of the log well.
const TURN_HALVES: u64 = 1_024;
/// What a table gets in each round.
const ROUND_HALVES: i64 = 64;

/// A table's requests that wait.
#[derive(Debug)]
struct Line {
    table: TableId,
    /// What it may still use in this round; below zero after something large.
    left: i64,
    requests: usize,
    /// How many wait for each partition; the first one is next.
    partitions: VecDeque<(GroupOrdinal, usize)>,
}

/// See the module's docs.
#[derive(Debug, Default)]
pub(super) struct Fair {
    /// More than one table was used during the last second.
    is_shared: bool,
    /// What the shard had served when this turn began.
    began_halves: u64,
    /// Requests of lines that this turn has handled: some cost nothing, but time.
    handled: u64,
    /// The first one is next.
    lines: VecDeque<Line>,
}

impl Fair {
    /// Whether a request that arrives at this moment has to wait for its share.
    #[inline]
    pub(super) fn is_crowded(&self, served_halves: u64) -> bool {
        !self.lines.is_empty() || self.is_full(served_halves)
    }

    /// A turn ends. Whether requests wait for the next one.
    pub(super) fn end_round(&mut self, served_halves: u64) -> bool {
        (self.began_halves, self.handled) = (served_halves, 0);
        !self.lines.is_empty()
    }

    pub(super) fn set_shared(&mut self, is_shared: bool) {
        self.is_shared = is_shared;
    }

    #[inline]
    fn is_full(&self, served_halves: u64) -> bool {
        self.is_shared && served_halves - self.began_halves + self.handled >= TURN_HALVES
    }

    /// One more request waits for its share.
    pub(super) fn push(&mut self, Part { table, group }: Part) {
        let at = self.lines.iter().position(|line| line.table == table).unwrap_or_else(|| {
            let partitions = VecDeque::new();
            self.lines.push_back(Line { table, left: ROUND_HALVES, requests: 0, partitions });
            self.lines.len() - 1
        });
        self.lines[at].requests += 1;
        let partitions = &mut self.lines[at].partitions;
        match partitions.iter_mut().find(|(known, _)| *known == group) {
            Some((_, waiting)) => *waiting += 1,
            None => partitions.push_back((group, 1)),
        }
    }

    /// Of all lines: there are no more of them than tables in use.
    fn requests(&self) -> usize {
        self.lines.iter().map(|line| line.requests).sum()
    }

    /// Whether a table has more requests here than others have on the average.
    pub(super) fn has_its_part(&self, table: TableId) -> bool {
        let here = self.lines.iter().find(|line| line.table == table);
        here.is_some_and(|line| line.requests * self.lines.len() >= self.requests())
    }

    /// The partition whose turn it is, if this turn of the shard has room. Say what it came to by [`Fair::had`].
    pub(super) fn next(&mut self, served_halves: u64) -> Option<Part> {
        if self.is_full(served_halves) {
            return None;
        }
        while self.lines.front()?.left <= 0 {
            self.lines[0].left += ROUND_HALVES;
            self.lines.rotate_left(1);
        }
        let line = &mut self.lines[0];
        let table = line.table;
        let (group, waiting) = line.partitions.pop_front().expect("a line has requests");
        line.requests -= 1;
        if waiting > 1 {
            line.partitions.push_back((group, waiting - 1));
        } else if line.partitions.is_empty() {
            self.lines.pop_front();
        }
        Some(Part { table, group })
    }

    pub(super) fn had(&mut self, table: TableId, halves: u64) {
        self.handled += 1;
        if let Some(line) = self.lines.front_mut().filter(|line| line.table == table) {
            line.left -= halves.max(1) as i64;
        }
    }
}
