//! The handler for restore requests, which write items into a table that is being restored or rolled back, or compute
//! the digest of its items.

use forebay_core::expression::work::pass_steps;
use forebay_core::ids::TableId;
use forebay_core::message::{ArchivedRestoreRequest, ErrorCode, item_digest};
use forebay_core::planted::{self, Bug};
use forebay_dynamodb::restore::{LEASE_AHEAD_MILLIS_MAX, LOAD_ITEMS_MAX};
use forebay_storage::store::{Current, GroupOrdinal};

use super::Items;
use super::read::Consistency;
use super::write::{BatchProgress, check_unlocked};
use crate::partition::Blocked;
use crate::refusal::Refusal;
use crate::shard::Caller;
use crate::shard::groups::Groups;
use crate::shard::request::Requests;
use crate::shard::request::dispatch::{Outcome, Progress};

pub(in crate::shard) fn not_an_operator() -> Refusal {
    Refusal::constant(ErrorCode::AccessDenied, "a restore requires an operator's certificate")
}

/// What a rollback finds where it wants to write.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Found {
    /// The item of the rollback's mark.
    Expected,
    /// The item that it would write, perhaps from an earlier attempt.
    Target,
    /// What a client has written since.
    Other,
}

impl Items {
    /// Compares the current item of `self.key` for a rollback (**Rule (rollback)**). Also returns whether that item
    /// is still in flight. The caller must propose its write in the same turn.
    pub(super) fn compare_current(
        &mut self,
        groups: &mut Groups,
        group: GroupOrdinal,
        expected: &[u8; 16],
        target: Option<&[u8]>,
    ) -> Result<(Found, bool), Blocked> {
        groups.tables.check_is_open(group)?;
        groups.readable_key(group, self.key.as_bytes())?;
        check_unlocked(groups, group, self.key.as_bytes())?;
        self.old.clear();
        let (current, in_flight) =
            match groups.store.current_visible(group, self.key.as_bytes(), &mut self.old) {
                Current::Item { in_flight } => (Some(&self.old[..]), in_flight),
                Current::Absent { in_flight } => (None, in_flight),
                Current::Wait(page) => return Err(Blocked::Page(page)),
                Current::Damaged => return Err(Refusal::damaged().into()),
            };
        self.budget.charge(pass_steps(self.old.len()));
        let found = if current == target {
            Found::Target
        } else if item_digest(current) == *expected || planted::has(Bug::RollBackUnconditionally) {
            Found::Expected
        } else {
            Found::Other
        };
        Ok((found, in_flight))
    }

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
            | ArchivedRestoreRequest::Replace { batch, .. }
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
                self.batch_write(groups, caller, batch, &[], Some(progress.unwrap_or_else(new)))
            }
            ArchivedRestoreRequest::Replace { deadline_unix_millis, batch, expected } => {
                if expected.len() != batch.operations.len() {
                    return Err(Refusal::malformed());
                }
                let left_millis =
                    deadline_unix_millis.to_native().checked_sub(groups.unix_micros() / 1000);
                if left_millis.is_none_or(|left| left > LEASE_AHEAD_MILLIS_MAX) {
                    let words = "the rollback's lease has expired; if this persists, check the nodes' clocks";
                    return Err(Refusal::constant(ErrorCode::LeadershipLost, words));
                }
                let new = || Box::new(Progress::Writes(BatchProgress::new(batch.operations.len())));
                self.batch_write(
                    groups,
                    caller,
                    batch,
                    expected,
                    Some(progress.unwrap_or_else(new)),
                )
            }
        }
    }
}
