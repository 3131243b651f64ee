//! Records requests in the [audit log](crate::audit), and reads it. [`describe`] decides which requests are changes.
//!
//! An audit record is stored in one of two ways. If the request changes an item of the system group, the log entry that
//! makes the change also stores the record. The shard sends all other records to the system group's leader in batches.
//! The shard repeats a batch until the batch is chosen, so a batch can be stored twice if the leader changes.

mod describe;

use std::ops::Bound;

use forebay_core::liveness::Peer;
use forebay_core::message::{ArchivedChangeRequest, ErrorCode, Kind};
use forebay_core::time::Nanos;
use forebay_storage::store::{RangeEnd, Visit};

use super::system_group::no_space_for_records;
use super::{Control, System};
use crate::admin::{AdminAnswer, Recorded, Rejected};
use crate::audit::{AuditCommand, Log, Queue, Record, Sender, Verdict};
use crate::cluster::{self, Known, audit_key};
use crate::refusal::Refusal;
use crate::shard::groups::Groups;
use crate::shard::message::ShardMessage;
use crate::shard::request::Requests;
use crate::shard::request::dispatch::{Outcome, Progress, message};
use crate::shard::{Caller, Shard};
use describe::describe;

const REPEAT_NANOS: u64 = 100 * Nanos::PER_MILLI;
const PAGE_RECORDS: usize = 128;

/// A shard's audit records that the system group has not stored yet.
#[derive(Debug, Default)]
pub(in crate::shard) struct Recorder {
    pub(in crate::shard) is_on: bool,
    /// The Unix time in milliseconds at which the shard's monotonic clock read zero. The value is updated when the wall
    /// clock is corrected.
    pub(in crate::shard) unix_millis_at_zero: u64,
    /// One queue of outgoing records for each of the two audit logs ([`Log`]): accepted requests, and denied or failed
    /// ones.
    outboxes: [Outbox; 2],
    last_id: u64,
    /// The record of the request whose handler is running.
    pub(super) running: Option<Record>,
    /// The error that the running handler has put in its response. None if the handler has not failed.
    pub(super) failure: Option<Rejected>,
}

#[derive(Debug, Default)]
struct Outbox {
    queue: Queue,
    /// The batch that was sent to the system group's leader and is not confirmed yet, with the batch's id.
    sent: Option<(u64, Vec<Record>)>,
    repeat_at: Nanos,
}

impl Recorder {
    /// Whether the request may change something that the audit log records.
    #[inline]
    pub(in crate::shard) fn watches(&self, kind: Kind, payload: &[u8]) -> bool {
        self.is_on
            && match kind {
                Kind::CreateTable | Kind::DeleteTable | Kind::ConfigureTable | Kind::Admin => true,
                Kind::Change => matches!(message(payload), Ok(ArchivedChangeRequest::Catalog(_))),
                _ => false,
            }
    }

    pub(super) fn note_answer(&mut self, answer: &AdminAnswer) {
        self.failure = match answer {
            AdminAnswer::Backup(Err(error)) => Some(error.message.clone().into()),
            _ => None,
        };
    }

    pub(super) fn confirm(&mut self, id: u64) {
        for outbox in &mut self.outboxes {
            outbox.sent.take_if(|sent| sent.0 == id);
        }
    }
}

impl Requests {
    /// Queues the record of a request that is being handled.
    pub(in crate::shard) fn record(&mut self, record: Record) {
        let recorder = &mut self.recorder;
        if recorder.is_on {
            let unix_millis = recorder.unix_millis_at_zero + self.now.0 / Nanos::PER_MILLI;
            recorder.outboxes[record.log() as usize].queue.push(Record { unix_millis, ..record });
        }
    }
}

/// Whether clients retry a request by themselves after this error.
fn is_repeated(code: ErrorCode) -> bool {
    use ErrorCode::{NotLeader, Overloaded, ShuttingDown, WrongPartition};
    matches!(code, NotLeader | Overloaded | ShuttingDown | WrongPartition)
}

impl Shard {
    /// Runs a request's handler once, and makes an audit record if the request is one that the audit log records.
    pub(in crate::shard) fn run_audited(
        &mut self,
        caller: Caller,
        payload: &[u8],
        sender: Sender,
    ) -> Result<Outcome, Refusal> {
        let outcome = match describe(caller.kind, payload, &sender, &self.control, &self.groups) {
            Some((recorded, record)) => {
                let unix_millis = self.groups.unix_micros() / 1000;
                let record = Record { sender: sender.clone(), unix_millis, ..record };
                self.run_change(caller, payload, recorded, record)
            }
            None => self.call_handler(caller, payload, None),
        };
        // If the request has to wait, save the sender's identity with it. The audit record needs that identity, and the
        // connection may close during the wait.
        Ok(match outcome.or_else(Outcome::wait_if_temporary)? {
            Outcome::Wait(wait, _) => {
                Outcome::Wait(wait, Some(Box::new(Progress::Audited(sender))))
            }
            outcome => outcome,
        })
    }

    fn run_change(
        &mut self,
        caller: Caller,
        payload: &[u8],
        recorded: Recorded,
        record: Record,
    ) -> Result<Outcome, Refusal> {
        self.control.system.propose_writes(&mut self.groups, &mut self.requests);
        let lead = self.control.system.leader_mut().filter(|_| recorded != Recorded::Always);
        if let Some(lead) = lead {
            if lead.context.has_writes() {
                return Err(no_space_for_records());
            }
            lead.context.audit.request = Some(record.clone());
        }
        (self.requests.recorder.running, self.requests.recorder.failure) = (Some(record), None);
        let outcome = self.call_handler(caller, payload, None);
        if let Some(lead) = self.control.system.leader_mut() {
            lead.context.bind_request();
            lead.context.audit.request = None;
        }
        let requests = &mut self.requests;
        let record = requests.recorder.running.take().expect("handlers only read it");
        match (&outcome, requests.recorder.failure.take()) {
            (Err(refusal), _) if refusal.code == ErrorCode::AccessDenied => {
                requests.record_denial(caller, record, refusal);
                requests.send_refusal(caller, refusal);
                return Ok(Outcome::Done);
            }
            _ if recorded == Recorded::Routine => {}
            (Err(refusal), _) if !is_repeated(refusal.code) => {
                requests.record(record.refused(Verdict::Failed, &refusal.message));
            }
            (_, Some(Rejected { message, is_temporary: false })) => {
                requests.record(record.refused(Verdict::Failed, &message));
            }
            (Ok(Outcome::Done), None) if recorded == Recorded::Always => requests.record(record),
            _ => {}
        }
        outcome
    }
}

impl System {
    /// Returns the shard that leads the system group, which stores audit records and the access policy. On a standalone
    /// node, that is shard 0. None if the leader is unknown, or if this shard is stopping or has failed.
    pub(super) fn auditing_leader(&self, groups: &Groups) -> Option<Peer> {
        match groups.cluster() {
            _ if groups.stopping || groups.store.failure().is_some() => None,
            Some(_) => self.leading_shard(groups),
            None => (!groups.is_clustered()).then_some(Peer(0)),
        }
    }

    /// Adds a shard's batch of records to the audit log. Returns whether the batch is chosen.
    pub(super) fn take_records(
        &mut self,
        groups: &Groups,
        (from, id): (Peer, u64),
        records: Vec<Record>,
        now: Nanos,
    ) -> bool {
        // Any client can cause audit records by sending requests that are denied. On a full disk, a batch with such
        // records is not stored yet, so that it does not use the space that is reserved for deletions.
        let must_wait = records.iter().any(|it| it.log() == Log::Refusals)
            && self.group.is_some_and(|group| groups.replica(group).lacks_space(0));
        let lead = self.leader_mut().filter(|_| !must_wait);
        lead.is_some_and(|it| it.context.file_batch(from, id, records, now))
            && self.is_chosen(groups)
    }

    pub(super) fn audit_command(
        &mut self,
        groups: &mut Groups,
        requests: &mut Requests,
        caller: Caller,
        command: AuditCommand,
    ) -> Result<Outcome, Refusal> {
        let records = match command {
            AuditCommand::Read { log, after } => {
                return self.read_records(groups, requests, caller, log, after);
            }
            AuditCommand::Report(records) => records,
        };
        for mut record in records {
            record.bound();
            record.outcome = Verdict::Denied;
            record.sender.router = Some(requests.connections.identity(caller.conn).to_owned());
            requests.recorder.outboxes[Log::Refusals as usize].queue.push(record);
        }
        Ok(requests.answer_admin(caller, &AdminAnswer::Accepted))
    }

    fn read_records(
        &mut self,
        groups: &mut Groups,
        requests: &mut Requests,
        caller: Caller,
        log: Log,
        after: u64,
    ) -> Result<Outcome, Refusal> {
        once_chosen!(self.serve(groups, requests));
        let (group, mut records) = (self.group.expect("this shard leads it"), Vec::new());
        let [newest, known] = [u64::MAX, after].map(|sequence| audit_key(log, sequence));
        let (from, to) = (Bound::Included(newest.as_bytes()), Bound::Excluded(known.as_bytes()));
        let end = groups.store.range(group, from, to, true, &mut |key, item| {
            if let Some(Known::Audit(record)) = cluster::read(key, item) {
                records.push(record);
            }
            if records.len() < PAGE_RECORDS { Visit::Continue } else { Visit::Stop }
        });
        match end {
            RangeEnd::Wait(page) if records.is_empty() => Ok(Outcome::Fetch(page, None)),
            RangeEnd::Damaged if records.is_empty() => Err(Refusal::constant(
                ErrorCode::Damaged,
                "the audit log is corrupt on this node; wait for its repair, or read it with --archive",
            )),
            _ => Ok(requests.answer_admin(caller, &AdminAnswer::Audit(records))),
        }
    }
}

impl Control {
    /// Sends the batches that are due. Returns when to run again.
    pub(in crate::shard) fn send_records(
        &mut self,
        groups: &mut Groups,
        requests: &mut Requests,
        now: Nanos,
    ) -> Option<Nanos> {
        let mut wake_at = None;
        for log in Log::ALL {
            let Recorder { outboxes, last_id, .. } = &mut requests.recorder;
            let outbox = &mut outboxes[log as usize];
            if outbox.sent.is_none() && outbox.queue.is_empty() {
                continue;
            }
            let leader = self.system.auditing_leader(groups)?;
            wake_at = Some(now + REPEAT_NANOS);
            if outbox.sent.is_some() && now < outbox.repeat_at {
                continue;
            }
            // Batch ids are derived from the wall clock, so that they differ from the ids that this shard used before a
            // restart.
            *last_id = groups.unix_micros().max(*last_id + 1);
            let (id, records) =
                outbox.sent.get_or_insert_with(|| (*last_id, outbox.queue.take())).clone();
            outbox.repeat_at = now + REPEAT_NANOS;
            let message = ShardMessage::Audit { id, records, from: groups.me() };
            self.post(groups, requests, leader, message, now);
        }
        wake_at
    }
}
