//! [`Agenda`]: the timers and notifications that partitions leave for their shard.

use std::collections::{BTreeSet, VecDeque};

use forebay_core::overload::Bottleneck;
use forebay_core::time::Nanos;
use forebay_storage::store::GroupOrdinal;

use super::holds::Holds;
use super::news::FeedNews;
use super::sweeps::SweepTimers;
use super::write::Buffers;

/// The state that all partitions of a shard share.
#[derive(Debug, Default)]
pub(crate) struct Agenda {
    /// When each change log is [tidied](super::Partition::tidy) next, in that order.
    pub(crate) untidy: VecDeque<(Nanos, GroupOrdinal)>,
    /// By then, those timers have trimmed all rows that were delivered so far.
    pub(crate) trims_due_by: Nanos,
    /// The start of the last checkpoint for which those timers ran early.
    pub(crate) tidied_for: Nanos,
    pub(crate) sweeps: SweepTimers,
    /// The partitions whose status the services get at once.
    pub(crate) unreported: BTreeSet<GroupOrdinal>,
    /// A request that waits for a change log may be able to continue.
    pub(crate) has_news: bool,
    pub(crate) feed_news: FeedNews,
    pub(crate) holds: Holds,
    /// The resource that has just stalled a write, and the write's group. None if the write waits for its group or its
    /// key instead.
    pub(crate) bottleneck: Option<(Bottleneck, GroupOrdinal)>,
    pub(super) buffers: Buffers,
}

impl Agenda {
    /// Sends the services the partition's status, or tells them that it has left.
    pub(crate) fn report_status(&mut self, group: GroupOrdinal) {
        self.unreported.insert(group);
        self.has_news = true;
    }
}
