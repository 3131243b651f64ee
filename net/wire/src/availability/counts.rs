//! The outcomes of requests, and their counts.

use std::collections::BTreeMap;
use std::ops::{AddAssign, Index, IndexMut};
use std::sync::Mutex;

pub use forebay_core::admission::Operation;
use forebay_core::message::{ErrorCause, ErrorCode};
use serde::{Deserialize, Serialize};

/// The most tables that one process counts apart.
const TABLES_MAX: usize = 1024;
/// Stands for the tables beyond a limit. It is not a valid table name.
pub const OTHER_TABLES: &str = "(other)";

macro_rules! outcomes {
    ($(#[doc = $doc:literal] $variant:ident $name:literal,)*) => {
        /// How a request ended.
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        pub enum Outcome { $(#[doc = $doc] $variant,)* }

        impl Outcome {
            const ALL: &[Outcome] = &[$(Outcome::$variant,)*];

            /// Its name in reports.
            #[must_use]
            pub fn name(self) -> &'static str {
                match self { $(Outcome::$variant => $name,)* }
            }
        }
    };
}

outcomes! {
    /// The first try succeeded.
    Succeeded "succeeded",
    /// The first try failed, and a retry succeeded.
    Retried "retried",
    /// The caller's own error, such as a failed condition or an unknown table.
    Rejected "rejected",
    /// The table or its partition is at its capacity limit.
    Throttled "throttled",
    /// A server's queue or memory is full.
    Overloaded "overloaded",
    /// No response arrived in time.
    Timeout "timeout",
    /// The connection failed or broke.
    Unreachable "unreachable",
    /// No replica could serve the partition.
    NoLeader "no_leader",
    /// The disk has no free space.
    DiskFull "disk_full",
    /// A failed shard, corrupt data or an invalid response.
    ServerError "server_error",
    /// A canary read something other than what it had written.
    WrongData "wrong_data",
}

impl Outcome {
    /// Whether it counts against availability.
    #[must_use]
    pub fn is_failure(self) -> bool {
        use Outcome::{Rejected, Retried, Succeeded, Throttled};
        !matches!(self, Succeeded | Retried | Rejected | Throttled)
    }

    /// The outcome of an error response.
    #[must_use]
    pub fn of_cause(code: ErrorCode, cause: ErrorCause) -> Outcome {
        use ErrorCode::*;
        match code {
            MalformedMessage | UnsupportedVersion | UnknownKind | InvalidRequest | AccessDenied
            | UnknownTable | TableExists | TableNotActive | InvalidKey | InvalidItem
            | ItemTooLarge | InvalidExpression | ConditionFailed => Outcome::Rejected,
            Overloaded if cause == ErrorCause::Conflict => Outcome::Rejected,
            Overloaded if cause.is_throttle() => Outcome::Throttled,
            Overloaded => Outcome::Overloaded,
            WrongPartition | NotLeader | LeadershipLost | TooStale => Outcome::NoLeader,
            ShuttingDown => Outcome::Unreachable,
            DiskFull => Outcome::DiskFull,
            ShardFailed | Damaged => Outcome::ServerError,
        }
    }

    /// The outcome of a socket's error.
    #[must_use]
    pub fn of_io_error(error: &std::io::Error) -> Outcome {
        use std::io::ErrorKind::{TimedOut, WouldBlock};
        match error.kind() {
            TimedOut | WouldBlock => Outcome::Timeout,
            _ => Outcome::Unreachable,
        }
    }
}

/// Requests by outcome. They are stored by name, and a reader ignores names that it does not know.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(from = "BTreeMap<String, u64>", into = "BTreeMap<String, u64>")]
pub struct Counts([u64; Outcome::ALL.len()]);

impl Counts {
    fn each(&self) -> impl Iterator<Item = (Outcome, u64)> {
        Outcome::ALL.iter().copied().zip(self.0).filter(|(_, count)| *count > 0)
    }

    fn failures(&self) -> impl Iterator<Item = (Outcome, u64)> {
        self.each().filter(|(outcome, _)| outcome.is_failure())
    }

    /// The requests that count against availability.
    #[must_use]
    pub fn failed(&self) -> u64 {
        self.failures().fold(0, |sum, (_, count)| sum.saturating_add(count))
    }

    /// The requests that succeeded, at any try.
    #[must_use]
    pub fn served(&self) -> u64 {
        self[Outcome::Succeeded].saturating_add(self[Outcome::Retried])
    }

    /// The requests that were served or failed: all but the caller's errors and throttles.
    #[must_use]
    pub fn eligible(&self) -> u64 {
        self.served().saturating_add(self.failed())
    }

    /// The share of eligible requests that were served; None without any.
    #[must_use]
    pub fn availability(&self) -> Option<f64> {
        (self.eligible() > 0).then(|| self.served() as f64 / self.eligible() as f64)
    }

    /// The most frequent failure.
    #[must_use]
    pub fn main_failure(&self) -> Option<Outcome> {
        self.failures().max_by_key(|(_, count)| *count).map(|(outcome, _)| outcome)
    }

    /// The values of the label `outcome` in metrics, with their counts.
    #[must_use]
    pub fn for_metrics(&self) -> [(&'static str, u64); 4] {
        let named = |outcome: Outcome| (outcome.name(), self[outcome]);
        let (rejected, throttled) = (named(Outcome::Rejected), named(Outcome::Throttled));
        [("served", self.served()), ("failed", self.failed()), rejected, throttled]
    }

    /// What was added after `before`. A counter that went down was reset, and is new as a whole.
    fn since(&self, before: &Counts) -> Counts {
        match self.0.iter().zip(&before.0).any(|(now, before)| now < before) {
            true => *self,
            false => Counts(std::array::from_fn(|at| self.0[at] - before.0[at])),
        }
    }
}

impl Index<Outcome> for Counts {
    type Output = u64;
    #[inline]
    fn index(&self, outcome: Outcome) -> &u64 {
        &self.0[outcome as usize]
    }
}

impl IndexMut<Outcome> for Counts {
    #[inline]
    fn index_mut(&mut self, outcome: Outcome) -> &mut u64 {
        &mut self.0[outcome as usize]
    }
}

impl AddAssign for Counts {
    fn add_assign(&mut self, other: Counts) {
        self.0.iter_mut().zip(other.0).for_each(|(sum, count)| *sum = sum.saturating_add(count));
    }
}

impl From<BTreeMap<String, u64>> for Counts {
    fn from(named: BTreeMap<String, u64>) -> Counts {
        Counts(std::array::from_fn(|at| named.get(Outcome::ALL[at].name()).copied().unwrap_or(0)))
    }
}

impl From<Counts> for BTreeMap<String, u64> {
    fn from(counts: Counts) -> BTreeMap<String, u64> {
        counts.each().map(|(outcome, count)| (outcome.name().to_owned(), count)).collect()
    }
}

/// Reads and writes, each by outcome.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RequestCounts {
    /// Get, BatchGet, Query and Scan.
    pub reads: Counts,
    /// Put, Update, Delete and BatchWrite.
    pub writes: Counts,
}

impl RequestCounts {
    /// A single request.
    #[must_use]
    pub fn one(operation: Operation, outcome: Outcome) -> RequestCounts {
        let mut counts = RequestCounts::default();
        counts.count(operation, outcome);
        counts
    }

    /// Adds a request.
    #[inline]
    pub fn count(&mut self, operation: Operation, outcome: Outcome) {
        match operation {
            Operation::Read => self.reads[outcome] += 1,
            Operation::Write => self.writes[outcome] += 1,
        }
    }

    /// Reads and writes together.
    #[must_use]
    pub fn both(&self) -> Counts {
        let mut both = self.reads;
        both += self.writes;
        both
    }

    /// Whether it has no request at all.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        *self == RequestCounts::default()
    }

    /// What was added after `before`.
    #[must_use]
    pub fn since(&self, before: &RequestCounts) -> RequestCounts {
        let (reads, writes) = (self.reads.since(&before.reads), self.writes.since(&before.writes));
        RequestCounts { reads, writes }
    }
}

impl AddAssign for RequestCounts {
    fn add_assign(&mut self, other: RequestCounts) {
        self.reads += other.reads;
        self.writes += other.writes;
    }
}

/// Counts by table name, for a bounded number of tables.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct TableCounts(BTreeMap<String, RequestCounts>);

impl TableCounts {
    /// Adds to a table's counts. Only a table's first request allocates.
    pub fn add(&mut self, table: &str, counts: RequestCounts) {
        match self.0.get_mut(table) {
            Some(known) => *known += counts,
            None => {
                let table = if self.0.len() < TABLES_MAX { table } else { OTHER_TABLES };
                *self.0.entry(table.to_owned()).or_default() += counts;
            }
        }
    }

    /// The sum of several threads' counts. It may have as many tables as all of them.
    pub fn sum<'a>(threads: impl Iterator<Item = &'a Mutex<TableCounts>>) -> TableCounts {
        let mut sum = TableCounts::default();
        for (table, counts) in threads.flat_map(|thread| crate::lock(thread).0.clone()) {
            *sum.0.entry(table).or_default() += counts;
        }
        sum
    }

    /// Makes space for new tables, if there is none, by dropping those that no longer `exist`.
    pub fn make_space(&mut self, exist: impl Fn(&str) -> bool) {
        if self.0.len() >= TABLES_MAX {
            self.0.retain(|table, _| table == OTHER_TABLES || exist(table));
        }
    }

    /// Each table with its counts, by name.
    pub fn iter(&self) -> impl Iterator<Item = (&str, RequestCounts)> {
        self.0.iter().map(|(table, counts)| (table.as_str(), *counts))
    }

    /// The tables that have had requests after `before`, with those requests.
    pub fn since(&self, before: &TableCounts) -> impl Iterator<Item = (&str, RequestCounts)> {
        let new = self.iter().map(|(table, counts)| {
            (table, before.0.get(table).map_or(counts, |before| counts.since(before)))
        });
        new.filter(|(_, counts)| !counts.is_empty())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn overload_counts_against_availability_and_throttles_and_callers_errors_do_not() {
        let mut counts = Counts::default();
        counts[Outcome::of_cause(ErrorCode::Overloaded, ErrorCause::Throttled)] += 5;
        counts[Outcome::of_cause(ErrorCode::ConditionFailed, ErrorCause::Other)] += 5;
        assert_eq!(counts.availability(), None, "no eligible request: unknown, not 100 %");
        counts[Outcome::Succeeded] += 2;
        counts[Outcome::Retried] += 1;
        counts[Outcome::of_cause(ErrorCode::Overloaded, ErrorCause::Other)] += 1;
        assert_eq!(counts.availability(), Some(0.75));
    }

    #[test]
    fn tables_beyond_the_limit_are_counted_together_until_others_are_deleted() {
        let one = RequestCounts::one(Operation::Read, Outcome::Succeeded);
        let mut tables = TableCounts::default();
        (0..TABLES_MAX + 7).for_each(|number| tables.add(&format!("t{number}"), one));
        let (name, others) = tables.iter().next().unwrap();
        assert_eq!((name, others.reads.served()), (OTHER_TABLES, 7));
        let before = tables.clone();
        tables.make_space(|table| table == "t1");
        tables.add("new", one);
        assert_eq!(tables.since(&before).collect::<Vec<_>>(), [("new", one)]);
    }
}
