//! Handlers for restore commands and backup calls, on the shard that leads the system group.
//!
//! Routers and shards never call the object store. This shard relays each backup call to a node's worker thread:
//!
//! ```text
//!   router ── call ──► Relay ── response to a poll ──► worker ──► object store
//!          ◄─ result ──      ◄─ Respond ─────────────
//! ```

use std::collections::VecDeque;

use forebay_core::admission::Caps;
use forebay_core::ids::TableId;
use forebay_core::item::ItemRef;
use forebay_core::message::ErrorCode;
use forebay_core::table::{SETTINGS_BYTES_MAX, TableRecord, TableSettings};
use forebay_core::time::Nanos;
use forebay_core::version::ClusterVersion;
use forebay_dynamodb::backup::{BackupAction, BackupCall, BackupError, BackupFault, BackupResult};
use forebay_dynamodb::transfer::TransferAction;

use super::table_settings::{definition_of, partitions_for};
use super::tables::check_name_is_free;
use super::{Control, System};
use crate::admin::{AdminAnswer, RestoreCommand, RestoreState};
use crate::audit::{Record, Verdict};
use crate::cluster::PARTITIONS_MAX;
use crate::cluster::{NewTable, NotStored, QuotaSpace, RESTORES_MAX};
use crate::refusal::Refusal;
use crate::shard::Caller;
use crate::shard::groups::Groups;
use crate::shard::request::Requests;
use crate::shard::request::dispatch::Outcome;

const POLL_NANOS: u64 = Nanos::PER_SECOND;
/// How long a router's backup call waits here for a worker's result. It is shorter than the router's own timeout.
const CALL_NANOS: u64 = 9 * Nanos::PER_SECOND;
const CALLS_MAX: usize = 256;
/// The maximum size of a restore job as the system group stores it. The limit can be small, because a job holds little
/// more than the key of the last loaded item.
const JOB_BYTES_MAX: usize = 32 * 1024;

/// A router's call that has no result yet.
#[derive(Debug)]
struct Pending {
    id: u64,
    caller: Caller,
    /// The call itself. None once it has been handed to a worker.
    call: Option<BackupCall>,
    starts_archive: bool,
    /// The audit record to store if the call fails.
    record: Option<Record>,
}

/// Passes backup calls from routers to the archive's workers, which poll for them. `calls` and `polls` are both in
/// order of arrival.
#[derive(Debug, Default)]
pub(in crate::shard) struct Relay {
    calls: VecDeque<Pending>,
    polls: VecDeque<Caller>,
    last_id: u64,
    /// The archiver's long poll for table deletions, with the ids of the deleted tables that the archiver already
    /// knows. None if no such poll is waiting.
    pub(super) deletion_watch: Option<(Caller, Vec<u64>)>,
    /// Whether the process starts an archive when a backup call first needs one, as `forebay dev` does. The call then
    /// waits for the archive instead of failing.
    pub(in crate::shard) archives_on_demand: bool,
}

impl Relay {
    pub(in crate::shard) fn awaits_archive(&self) -> bool {
        self.calls.iter().any(|pending| pending.starts_archive)
    }

    /// Hands calls to polling workers, and times out old calls and polls. Returns when to run again.
    pub(in crate::shard) fn run(
        &mut self,
        system: &System,
        groups: &Groups,
        requests: &mut Requests,
        now: Nanos,
    ) -> Option<Nanos> {
        let watch_at = self.end_deletion_watch(system, requests, now);
        let Relay { calls, polls, .. } = self;
        if calls.is_empty() && polls.is_empty() {
            return watch_at;
        }
        let mut answer_poll = |poll: Caller, call| {
            // The response lists the unfinished restore jobs only as a hint, and assigns none to the worker. To take a
            // job, a worker writes its own lease into the stored job.
            let lead = system.leader().into_iter();
            let jobs = lead.flat_map(|lead| {
                lead.catalog.restoring_tables().filter_map(|id| lead.catalog.job(id))
            });
            let state = RestoreState {
                unix_millis: groups.unix_micros() / 1000,
                jobs: jobs.collect(),
                definition: None,
                call,
            };
            requests.answer_admin(poll, &AdminAnswer::Restore(Box::new(state)));
        };
        for pending in calls.iter_mut().filter(|pending| pending.call.is_some()) {
            // The newest poll is the least likely to come from a dead node.
            let Some(poll) = polls.pop_back() else { break };
            answer_poll(poll, pending.call.take().map(|call| (pending.id, call)));
        }
        let is_due = |poll: &mut Caller| groups.stopping || now >= poll.arrived_at + POLL_NANOS;
        while let Some(poll) = polls.pop_front_if(is_due) {
            answer_poll(poll, None);
        }
        // If this shard is stopping or no longer leads the system group, all waiting calls fail at once.
        let has_ended = groups.stopping || system.leader().is_none();
        let is_late = |it: &mut Pending| has_ended || now >= it.caller.arrived_at + CALL_NANOS;
        while let Some(late) = calls.pop_front_if(is_late) {
            // A call that no worker has taken had no effect, so it gets `Overloaded`. A call that a worker has taken
            // may still take effect, so it gets `LeadershipLost`, which means that the outcome is unknown.
            let code =
                if late.call.is_some() { ErrorCode::Overloaded } else { ErrorCode::LeadershipLost };
            let words = "the archive's worker did not respond; see `forebay archive status`";
            if let Some(record) = late.record.filter(|_| late.call.is_some()) {
                requests.record(record.refused(Verdict::Failed, words));
            }
            requests.refuse(late.caller, &Refusal::constant(code, words));
        }
        let poll_at = polls.front().map(|poll| poll.arrived_at + POLL_NANOS);
        poll_at
            .into_iter()
            .chain(watch_at)
            .chain(calls.front().map(|it| it.caller.arrived_at + CALL_NANOS))
            .min()
    }

    pub(super) fn backup_call(
        &mut self,
        system: &mut System,
        groups: &mut Groups,
        requests: &mut Requests,
        caller: Caller,
        mut call: BackupCall,
    ) -> Result<Outcome, Refusal> {
        if let BackupAction::Transfer(direction, TransferAction::Gated(action)) = call.action {
            call.action = BackupAction::Transfer(direction, *action);
        }
        if matches!(call.action, BackupAction::Rollback(_))
            && groups.cluster().is_some_and(|it| it.version() < ClusterVersion::V18)
        {
            let words =
                "a rollback requires cluster version 18; run `forebay admin finish-upgrade`";
            let error = BackupError::new(BackupFault::Invalid, words);
            return Ok(requests.answer_admin(caller, &AdminAnswer::Backup(Err(error))));
        }
        let may_start = self.archives_on_demand && call.action.wants_archive();
        let (lead, _) = system.serve(groups, requests)?;
        let starts_archive = may_start && lead.archiving.archive().is_none();
        if !starts_archive && !lead.archiving.archive().is_some_and(|archive| archive.is_on) {
            return Ok(requests.answer_admin(caller, &AdminAnswer::Backup(no_archive())));
        }
        if self.calls.len() >= CALLS_MAX {
            return Err(Refusal::constant(
                ErrorCode::Overloaded,
                "too many backup calls are waiting",
            ));
        }
        // Call ids are derived from the wall clock, so they differ from the ids that an earlier leader used. A worker's
        // late result for one of that leader's calls therefore matches no call of this leader.
        let id = (self.last_id + 1).max(groups.unix_millis(caller) << 16);
        self.last_id = id;
        let record = requests.recorder.running.clone();
        self.calls.push_back(Pending { id, caller, call: Some(call), starts_archive, record });
        Ok(Outcome::Done)
    }
}

impl Control {
    /// Executes a restore command. The response shows only state that is chosen. A request that writes runs a second
    /// time once its write is chosen. The second execution changes nothing, and sends the response.
    pub(super) fn restore_command(
        &mut self,
        groups: &mut Groups,
        requests: &mut Requests,
        caps: &Caps,
        caller: Caller,
        command: RestoreCommand,
    ) -> Result<Outcome, Refusal> {
        let now_micros = groups.unix_micros();
        let lead = once_chosen!(self.system.serve(groups, requests));
        let (mut definition, lists_all) = (None, command == RestoreCommand::List);
        let table = match command {
            RestoreCommand::Create { table, bytes } => {
                let id = self.create_closed(groups, requests, caps, &table, bytes)?;
                return Ok(self.await_description(groups, requests, caller, id));
            }
            RestoreCommand::Describe { table } => {
                let description = lead.catalog.describe(&lead.context, TableId(table));
                let description = description.ok_or(NotStored::UnknownTable)?;
                requests.reply_description(groups, caller, &description);
                return Ok(Outcome::Done);
            }
            RestoreCommand::List => None,
            RestoreCommand::Poll => {
                self.relay.polls.push_back(caller);
                return Ok(Outcome::Done);
            }
            RestoreCommand::Read { name } => {
                let table = lead.catalog.named(&name).map(|table| table.id);
                definition = table.map(|table| definition_of(lead, table));
                table
            }
            RestoreCommand::Store { table, revision, job } => {
                if job.as_ref().is_some_and(|job| job.len() > JOB_BYTES_MAX) {
                    return Err(Refusal::constant(
                        ErrorCode::InvalidRequest,
                        "the job is too large",
                    ));
                }
                lead.store_job(TableId(table), revision, job, now_micros);
                Some(TableId(table))
            }
            RestoreCommand::Respond { id, result } => {
                let at = self.relay.calls.iter().position(|call| call.id == id);
                if let Some(call) = at.and_then(|at| self.relay.calls.remove(at)) {
                    if let (Some(record), Err(error)) = (call.record, &result) {
                        requests.record(record.refused(Verdict::Failed, &error.message));
                    }
                    requests.answer_admin(call.caller, &AdminAnswer::Backup(result));
                }
                None
            }
        };
        let lead = once_chosen!(self.system.serve(groups, requests));
        let jobs = match lists_all {
            true => lead.catalog.restoring_tables().filter_map(|id| lead.catalog.job(id)).collect(),
            false => table.and_then(|table| lead.catalog.job(table)).into_iter().collect(),
        };
        let state =
            RestoreState { unix_millis: groups.unix_micros() / 1000, jobs, definition, call: None };
        Ok(requests.answer_admin(caller, &AdminAnswer::Restore(Box::new(state))))
    }

    fn create_closed(
        &mut self,
        groups: &mut Groups,
        requests: &mut Requests,
        caps: &Caps,
        table: &[u8],
        bytes: u64,
    ) -> Result<TableId, Refusal> {
        let invalid = |words| Err(Refusal::constant(ErrorCode::InvalidRequest, words));
        let item = ItemRef::validate(table)?;
        let (source, mut settings) =
            (TableRecord::from_item(item)?, TableSettings::from_item(item)?);
        if table.len() > SETTINGS_BYTES_MAX + JOB_BYTES_MAX || !settings.is_restoring() {
            return invalid("the settings are too large, or have no restore job");
        }
        // Compute how many partitions the restored data needs if each begins at half of the size limit, as it would
        // after a split.
        let for_size = self.size_splits.bytes_max.map_or(0, |max| bytes.div_ceil(max / 2 + 1));
        let (created_unix_millis, now) = (groups.unix_micros() / 1000, groups.now);
        let (lead, _) = self.system.serve(groups, requests)?;
        check_name_is_free(lead, &source.name, None, created_unix_millis)?;
        let reserved_bytes = QuotaSpace::of(lead)
            .check_restore(&source.name, bytes, &settings.features.indexes, now)
            .map_err(Refusal::over_quota)?;
        if lead.catalog.restoring_tables().count() >= RESTORES_MAX {
            return invalid("50 restores are unfinished; finish them, or delete their tables");
        }
        let max = PARTITIONS_MAX;
        let counted = settings.extended.as_mut().map(|it| it.count_partitions(caps, max.into()));
        // The table's warm throughput may need more partitions than the cluster allows. An import fails in that case. A
        // restore must still succeed, so it ignores the error.
        if settings.restore.as_ref().is_some_and(|it| it.is_import()) {
            counted.transpose().map_err(NotStored::Invalid)?;
        }
        let for_size = for_size.min(max.into()) as u32;
        let partitions_min = partitions_for(source.capacity, caps)?.max(for_size);
        let (name, schema) = (source.name.clone(), source.schema.clone());
        let new = NewTable { name, schema, partitions: 0, created_unix_millis };
        let id = lead.creations.create_closed(
            &mut lead.context,
            new,
            &source,
            settings,
            partitions_min,
        )?;
        QuotaSpace::of(lead).reserve(&source.name, id, reserved_bytes);
        Ok(id)
    }
}

fn no_archive() -> BackupResult {
    let words = "this cluster has no archive; add an [archive] section to the nodes' configuration, or start \
                 `forebay dev` with --archive";
    Err(BackupError::new(BackupFault::NoArchive, words))
}
