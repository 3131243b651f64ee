//! The scheduler: decides which requests go first when the shard cannot take all of them, and which writes it refuses.
//!
//! ```text
//!                    checkpoint, followers, index lag, started writes, the turn's work
//!                                                     │ each has space until its backlog reaches its target
//!   arrival ─► can it finish in time? ─► lane ─► by class, then by virtual time ─► handler
//!                     └─► throttle, with the bottleneck and a rate for the router
//! ```
//!
//! A request runs at once if the resources that it needs have spare capacity. Otherwise it waits in a [`Lane`], the
//! queue for its table and [`Class`]. A resource has spare capacity again when its backlog shrinks, so writes proceed
//! at the rate of the slowest resource.
//!
//! | module | job |
//! |---|---|
//! | [`controller`] | the state machine that orders and refuses |
//! | [`run`] | connects it to the shard |
//! | [`elastic`] | limits background work to the slack, and a minimum |
//!
//! The scheduler does not handle the entries that followers append, the system group's writes, or trims of change logs.
//!
//! **Rule (refused writes).** A write is refused only before it has had any effect.

pub(super) mod controller;
pub(super) mod elastic;
pub(super) mod run;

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

/// The classes of requests. The scheduler keeps a separate queue (lane) for each class and table.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(super) enum Class {
    /// Writes that the shard owes because of writes that it has already acknowledged: rows of indexes and streams,
    /// commits, aborts, cursors and the archive's bookkeeping records.
    Owed,
    /// Background writes: backfills, restores, imports and sweeps of expired rows. While clients' writes wait, this
    /// class gets only a guaranteed minimum rate.
    Elastic,
    /// Clients' writes, and those of other regions.
    Client,
    /// Reads.
    Read,
    /// Reads that wait until a router has read the earlier responses on its connection. The number is that connection's
    /// slot.
    Replies(u32),
}

/// Identifies one of the scheduler's queues, which holds the waiting requests of one class for one tenant. A *tenant*
/// is a table together with its indexes and streams.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(super) struct Lane {
    pub(super) tenant: Tenant,
    pub(super) class: Class,
}

impl Class {
    pub(super) fn of(kind: Kind, payload: &[u8]) -> Class {
        match kind {
            Kind::Put | Kind::Delete | Kind::Update | Kind::BatchWrite => Class::Client,
            Kind::Get | Kind::BatchGet | Kind::Query | Kind::Scan => Class::Read,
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

    /// The class's priority: lanes with a lower rank are served first. Background (`Elastic`) work can safely rank
    /// before clients' requests, because it is limited separately, to the shard's spare capacity plus a guaranteed
    /// minimum.
    fn rank(self) -> usize {
        match self {
            Class::Owed => 0,
            Class::Elastic => 1,
            Class::Client | Class::Read | Class::Replies(_) => 2,
        }
    }

    fn is_for_clients(self) -> bool {
        !matches!(self, Class::Owed | Class::Elastic)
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

    /// The lane in which reads of this lane's table wait while the caller's connection has a backlog of responses.
    pub(super) fn of_replies(self, caller: Caller) -> Lane {
        Lane { class: Class::Replies(caller.conn.slot), ..self }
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
