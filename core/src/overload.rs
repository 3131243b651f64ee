//! What shards and routers share about overload: the resources that can limit writes, and the formula for a rate.

/// A resource that can limit a shard's writes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Bottleneck {
    /// The checkpoint, which frees space in memory and in the WAL.
    Checkpoint,
    /// The slowest follower, or the WALs that a write needs for its quorum.
    Follower,
    /// The deliveries to one of the table's indexes, or to its stream.
    Index,
    /// The disk reads for the items that writes replace.
    PageReads,
    /// The shard's core.
    Cpu,
}

impl Bottleneck {
    /// All bottlenecks, in the order of their numbers on the wire.
    pub const ALL: [Bottleneck; 5] = {
        use Bottleneck::*;
        [Checkpoint, Follower, Index, PageReads, Cpu]
    };
    /// Their labels in metrics, in the same order.
    pub const NAMES: [&str; 5] = ["checkpoint", "follower", "index", "page_reads", "cpu"];

    /// What an operator reads after "limited by".
    #[must_use]
    pub fn words(self) -> &'static str {
        match self {
            Bottleneck::Checkpoint => "its checkpoint",
            Bottleneck::Follower => "a follower or its WAL",
            Bottleneck::Index => "a lagging index or stream",
            Bottleneck::PageReads => "page reads",
            Bottleneck::Cpu => "its CPU",
        }
    }
}

/// What an overloaded shard tells a router beside a refusal.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct Overload {
    /// The resource that holds the table's writes.
    pub bottleneck: Bottleneck,
    /// The rate at which the shard wants the table's writes, as a percentage of the rate at which it completes them.
    /// Each router thread applies it to its own completed writes, so that no thread needs to know of the others.
    pub rate_percent: u16,
}

/// The rate at which work may enter a backlog, as a multiple of the rate at which work leaves it.
///
/// ```text
///     2 ┤·.
///     1 ┤   ˙ · .
///   0.5 ┤         ˙ ·______
///       └───────1───────2──► backlog / target
/// ```
///
/// The backlog therefore settles at its target, and writes never stop while it drains.
#[must_use]
pub fn rate_factor(backlog: u64, target: u64) -> f64 {
    (2.0 - backlog as f64 / target as f64).max(0.5)
}
