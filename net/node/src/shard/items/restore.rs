//! The handler for restore requests, which either write items into a table that is being restored, or compute the
//! digest of its items.

use forebay_core::ids::TableId;
use forebay_core::message::{ArchivedRestoreRequest, ErrorCode};
use forebay_dynamodb::restore::{LEASE_AHEAD_MILLIS_MAX, LOAD_ITEMS_MAX};

use super::Items;
use super::read::Consistency;
use super::write::BatchProgress;
use crate::refusal::Refusal;
use crate::shard::Caller;
use crate::shard::groups::Groups;
use crate::shard::request::Requests;
use crate::shard::request::dispatch::{Outcome, Progress};

pub(in crate::shard) fn not_an_operator() -> Refusal {
    Refusal::constant(ErrorCode::AccessDenied, "a restore requires an operator's certificate")
}

impl Items {
    pub(in crate::shard) fn restore(
        &mut self,
        groups: &mut Groups,
        requests: &mut Requests,
        caller: Caller,
        request: &ArchivedRestoreRequest<'_>,
        progress: Option<Box<Progress>>,
    ) -> Result<Outcome, Refusal> {
        if !requests.connections.takes_commands(caller.conn) {
            return Err(not_an_operator());
        }
        match request {
            ArchivedRestoreRequest::Digest(scan) => {
                let progress = progress.or_else(|| Some(self.digest_page()));
                self.scan(groups, requests, caller, scan, Consistency::Strong, progress)
            }
            ArchivedRestoreRequest::Load { batch, .. }
                if batch.operations.len() > LOAD_ITEMS_MAX =>
            {
                Err(Refusal::constant(ErrorCode::InvalidRequest, "the load has too many items"))
            }
            ArchivedRestoreRequest::Load { deadline_unix_millis, batch } => {
                // Check that the restore job's lease has not expired. A request that had to wait runs this code again,
                // so the check precedes every proposal.
                let left_millis =
                    deadline_unix_millis.to_native().checked_sub(groups.unix_micros() / 1000);
                let is_closed = groups.tables.closed.contains(&TableId(batch.table.to_native()));
                if left_millis.is_none_or(|left| left > LEASE_AHEAD_MILLIS_MAX && !is_closed) {
                    let words = "the restore's lease has expired; if this persists, check the nodes' clocks";
                    return Err(Refusal::constant(ErrorCode::ConditionFailed, words));
                }
                let new = || Box::new(Progress::Writes(BatchProgress::new(batch.operations.len())));
                self.batch_write(groups, caller, batch, Some(progress.unwrap_or_else(new)))
            }
        }
    }
}
