//! Handlers for the requests that read and write items.
//!
//! | module | requests |
//! |---|---|
//! | [`mod@write`] | Put, Delete, Update, BatchWrite |
//! | [`retry`] | writes that a router or an SDK has sent again |
//! | [`read`] | Get, BatchGet |
//! | [`coalesce`] | Gets that arrive together |
//! | [`query`] | Query, Scan |
//! | [`feed`] | a pump's requests about change feeds |
//! | [`survey`] | the feeds that have changed, and those that are idle |
//! | [`queue`] | requests about change queues and derived tables |
//! | [`sweep`] | slices of a partition, and the deletion of expired rows |
//! | [`check`] | orders and findings of verifications |
//! | [`deliver`] | following the queues, and reading their records |
//! | [`lists`] | the pages of both kinds of lists |
//! | [`restore`] | loads a restored table, and writes for a rollback |
//! | [`transact`] | the steps of transactions |
//!
//! Each handler finds the key's group, does what it can without waiting, and returns the rest as an
//! [`Outcome`](crate::shard::request::dispatch::Outcome).

#![expect(clippy::result_large_err, reason = "boxing `NotLogged` would allocate for every wait")]

mod check;
mod coalesce;
pub(super) mod deliver;
pub(super) mod feed;
mod global;
mod lists;
pub(super) mod query;
pub(super) mod queue;
pub(super) mod read;
pub(super) mod restore;
mod retry;
pub(super) mod rows;
mod slices;
pub(super) mod survey;
mod sweep;
pub(super) mod transact;
pub(super) mod write;

use forebay_core::expression::work::Evaluation;
use forebay_core::key::KeyBuf;
use forebay_core::retry::{RecentWrites, Stamp};
use forebay_core::time::Nanos;
use forebay_core::transaction::Slices;

use crate::shard::admission::metering::Metering;
use crate::shard::request::dispatch::Progress;
use coalesce::CoalescedGets;
use query::PageBuilder;
use slices::TurnBudget;

/// The handlers' state. The buffers are reused, so a warm shard allocates none.
#[derive(Debug)]
pub(super) struct Items {
    pub(super) metering: Metering,
    pub(super) coalesced: CoalescedGets,
    /// The encoded key of the current request.
    pub(super) key: KeyBuf,
    /// The current request's stamp, if its caller [has one](crate::shard::Caller::is_stamped).
    pub(super) stamp: Stamp,
    /// The retry record of the current write.
    retry_record: Vec<u8>,
    /// The SDKs' retries that have arrived, whose earlier attempts are refused. They have a ring of their own, so that a
    /// throttled table's retries do not overwrite the ids of chosen writes.
    retries: RecentWrites,
    /// The item that a write has read.
    pub(super) old: Vec<u8>,
    /// The result of an update or a projection, or a batch's items.
    pub(super) scratch: Vec<u8>,
    /// The packed item that was read last.
    pub(super) decoded: Vec<u8>,
    /// Builders for the next Query or Scan.
    pub(super) pages: Vec<PageBuilder>,
    pub(super) budget: TurnBudget,
    /// How far the current write's condition has been evaluated.
    evaluation: Evaluation,
    /// The same for the current step of a transaction.
    slices: Slices,
    extents: transact::Extents,
}

impl Items {
    pub(super) fn new(now: Nanos) -> Items {
        let (coalesced, old, scratch, pages, budget, evaluation, slices, extents) =
            Default::default();
        let (metering, key) = (Metering::new(now), KeyBuf::with_room_for_any_key());
        let (stamp, retry_record) = Default::default();
        Items {
            metering,
            coalesced,
            key,
            stamp,
            retry_record,
            retries: RecentWrites::new(retry::RETRIES_BYTES),
            old,
            scratch,
            decoded: Vec::new(),
            pages,
            budget,
            evaluation,
            slices,
            extents,
        }
    }

    /// Starts a run of a request; see [`TurnBudget::begin_request`].
    #[inline]
    pub(super) fn begin_request(&mut self, validated_bytes: usize, progress: Option<&Progress>) {
        self.budget.begin_request(validated_bytes);
        self.evaluation = match progress {
            Some(Progress::Condition(evaluation, _)) => *evaluation,
            _ => Evaluation::default(),
        };
    }
}
