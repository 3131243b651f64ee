//! The write scheduler: decides which writes go first when the shard cannot take all of them.
//!
//! ```text
//!                  owed work ─────────────────────────────────────► lane ─┐ first
//!   backfills, restores, sweeps ── slack, or a guaranteed minimum ─► lane ─┼─► pacer, flow control ─► log
//!   clients' writes ─► overload? ─► index lags? ─► brake's queue ──► lane ─┘ last
//!                         └─► throttle
//! ```
//!
//! The store's pacer and the followers' flow control set how much the shard writes, and tables get equal shares of that.
//! A write that finds no space waits in the [`Lane`] of its table and [`Class`].
//!
//! | module | job |
//! |---|---|
//! | [`stalls`] | queues writes, and resumes them in order |
//! | [`overload`] | decides when a table's writes wait longer than a target time |
//! | [`gate`] | lets only a few of that table's writes wait for page reads |
//! | [`expiry`] | refuses those that have waited too long |
//! | [`brakes`] | holds clients' writes while an index or a stream lags |
//! | [`elastic`] | limits background work to the slack, and a minimum |
//!
//! Followers' appends, the system group and trims do not pass through here.
//!
//! **Rule (refused writes).** A write is refused only before it has had any effect.

pub(super) mod brakes;
pub(super) mod elastic;
mod expiry;
pub(super) mod gate;
pub(super) mod overload;
pub(super) mod stalls;

use forebay_core::ids::GroupId;
use forebay_core::message::transact::{ArchivedStep, ArchivedTransactRequest};
use forebay_core::message::{
    ArchivedChangeRequest, ArchivedFeedRequest, ArchivedGlobalRequest, ArchivedPartitionRequest,
    Kind,
};
use forebay_storage::store::{BulkReader, Tenant};

use crate::shard::Caller;
use crate::shard::groups::Groups;
use crate::shard::request::dispatch::{message, table_named};

/// The kinds of writes, in the order in which a table's lanes are served.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(super) enum Class {
    /// Writes that follow from acknowledged ones: rows of indexes and streams, commits, aborts, cursors and the
    /// archive's bookkeeping records.
    Owed,
    /// Backfills, restores, imports and sweeps. While clients' writes wait, these get only their guaranteed minimum.
    Elastic,
    /// Clients' writes, and those of other regions.
    Client,
}

/// A queue of writes that wait for space.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(super) struct Lane {
    pub(super) tenant: Tenant,
    pub(super) class: Class,
}

impl Class {
    pub(super) fn of(kind: Kind, payload: &[u8]) -> Class {
        match kind {
            Kind::Put | Kind::Delete | Kind::Update | Kind::BatchWrite => Class::Client,
            Kind::Restore => Class::Elastic,
            Kind::Transact => match message(payload).map(|it: &ArchivedTransactRequest| &it.step) {
                Ok(ArchivedStep::Prepare(..)) => Class::Client,
                Ok(ArchivedStep::Decide(decide)) if !decide.actions.is_empty() => Class::Client,
                _ => Class::Owed,
            },
            Kind::Change => match message(payload) {
                Ok(ArchivedChangeRequest::Partition(_, request)) => Class::of_service(request),
                _ => Class::Owed,
            },
            _ => Class::Owed,
        }
    }

    /// The priority of this class's page reads.
    pub(super) fn reader(self) -> BulkReader {
        if self == Class::Owed { BulkReader::Owed } else { BulkReader::Other }
    }

    pub(super) fn of_service(request: &ArchivedPartitionRequest) -> Class {
        match request {
            ArchivedPartitionRequest::Fill { .. } | ArchivedPartitionRequest::Sweep { .. } => {
                Class::Elastic
            }
            ArchivedPartitionRequest::Global(it)
                if matches!(it.get(), ArchivedGlobalRequest::Replicate { .. }) =>
            {
                Class::Client
            }
            _ => Class::Owed,
        }
    }
}

impl Lane {
    #[inline]
    pub(super) fn of(groups: &Groups, caller: Caller, payload: &[u8]) -> Lane {
        // A service's request names a group, and a client's names a table.
        let tenant = match group_named(caller.kind, payload) {
            Some(id) => {
                groups.running(id).map_or_else(Tenant::default, |it| groups.store.groups.tenant(it))
            }
            None => groups.tables.tenant(table_named(caller, payload).unwrap_or(0)),
        };
        Lane { tenant, class: Class::of(caller.kind, payload) }
    }
}

/// The group that a service's request is for.
#[inline]
fn group_named(kind: Kind, payload: &[u8]) -> Option<GroupId> {
    let id = match kind {
        Kind::Change => match message(payload) {
            Ok(ArchivedChangeRequest::Partition(group, _)) => Some(group),
            _ => None,
        },
        Kind::Feed => match message(payload) {
            Ok(ArchivedFeedRequest::Command { group, .. }) => Some(group),
            _ => None,
        },
        _ => None,
    };
    id.map(|id| GroupId(id.to_native()))
}
