//! Handlers for a pump's [requests about change feeds](FeedRequest).

use forebay_core::changes::feed::{Base, Feed, FeedStatus, StopReason, push_record};
use forebay_core::changes::rows;
use forebay_core::clock::FUTURE_MICROS_MAX;
use forebay_core::ids::GroupId;
use forebay_core::message::{ErrorCode, FeedCommand, FeedReply, FeedRequest, PartitionFeed};
use forebay_core::paxos::MemberRole;
use forebay_core::planted::{self, Bug};
use forebay_core::time::Nanos;
use forebay_core::version::ClusterVersion;
use forebay_storage::store::{Current, GroupOrdinal, RangeEnd, Visit};

use super::lists;
use super::read::Consistency;
use crate::partition::{Blocked, Mark};
use crate::refusal::Refusal;
use crate::shard::Caller;
use crate::shard::groups::Groups;
use crate::shard::request::Requests;
use crate::shard::request::dispatch::Outcome;
use crate::shard::request::waiting::{Request, Then, Wait};

/// Bytes of records in one response, about. More would make the turn long for clients.
const READ_BYTES_MAX: usize = 256 << 10;
/// How long a copy waits for its time. Pumps give up after 2 s.
const COPY_WAIT_NANOS: u64 = Nanos::PER_SECOND / 4;

/// Why a command was not proposed.
pub(super) enum NotLogged {
    Later(Outcome),
    Refused(Refusal),
}

impl From<Refusal> for NotLogged {
    fn from(refusal: Refusal) -> NotLogged {
        NotLogged::Refused(refusal)
    }
}

impl From<Blocked> for NotLogged {
    fn from(blocked: Blocked) -> NotLogged {
        Outcome::after(blocked, None).map_or_else(NotLogged::Refused, NotLogged::Later)
    }
}

impl From<RangeEnd> for NotLogged {
    fn from(end: RangeEnd) -> NotLogged {
        Blocked::from(end).into()
    }
}

pub(super) const STALLED: NotLogged = NotLogged::Later(Outcome::Wait(Wait::Space, None));

pub(in crate::shard) fn handle(
    groups: &mut Groups,
    requests: &mut Requests,
    caller: Caller,
    request: FeedRequest,
) -> Result<Outcome, Refusal> {
    check_certificate(requests, caller)?;
    let mut reply = FeedReply { now_micros: groups.expiry_micros(), ..FeedReply::default() };
    match request {
        FeedRequest::List => reply.partitions = lists::feeds(groups, None)?.0,
        FeedRequest::ListFrom { from } => {
            let (page, next) = lists::feeds(groups, Some(from))?;
            reply.partitions = page;
            reply.records.extend(next.into_iter().flat_map(u64::to_le_bytes));
        }
        FeedRequest::Survey { scope, from } => {
            super::survey::page(groups, scope, from, &mut reply)?
        }
        FeedRequest::Read { group, position, bytes_max } => {
            let group = partition(groups, group)?;
            groups.readable_as(group, Consistency::Within { millis: 0 })?;
            let bytes_max = READ_BYTES_MAX.min(bytes_max as usize);
            match read(groups, group, position, bytes_max, &mut reply.records) {
                RangeEnd::Wait(page) if reply.records.is_empty() => {
                    return Ok(Outcome::Fetch(page, None));
                }
                RangeEnd::Damaged if reply.records.is_empty() => return Err(Refusal::damaged()),
                _ => {}
            }
        }
        FeedRequest::Command { group, incarnation, command } => {
            let group = partition(groups, group)?;
            let records = &mut reply.records;
            let mark = match run_command(groups, caller, group, incarnation, command, records) {
                Ok(mark) => mark,
                Err(NotLogged::Later(outcome)) => return Ok(outcome),
                Err(NotLogged::Refused(refusal)) => return Err(refusal),
            };
            reply.now_micros = groups.unix_micros();
            reply.partitions.extend(describe(groups, group));
            // A command that proposed nothing would otherwise wait for the group's next entry.
            if groups.is_ahead(mark) {
                let then = Then::Feed(Box::new(reply));
                return Ok(Outcome::Answer(mark, Request { caller, then }));
            }
        }
    }
    requests.connections.reply(caller.conn, caller.correlation, &reply);
    requests.answered(caller);
    Ok(Outcome::Done)
}

pub(in crate::shard) fn check_certificate(
    requests: &Requests,
    caller: Caller,
) -> Result<(), Refusal> {
    if requests.connections.is_node(caller.conn) || requests.connections.takes_commands(caller.conn)
    {
        return Ok(());
    }
    let words = "change feeds need a node's or an operator's certificate";
    Err(Refusal::constant(ErrorCode::AccessDenied, words))
}

/// The group, if it is a table's partition with a running member here.
fn partition(groups: &Groups, group: u64) -> Result<GroupOrdinal, Refusal> {
    let group =
        groups.running(GroupId(group)).filter(|group| groups.tables.table_of(*group).is_some());
    group.ok_or_else(|| {
        Refusal::constant(ErrorCode::UnknownTable, "this shard has no replica of the partition")
    })
}

pub(super) fn describe(groups: &Groups, group: GroupOrdinal) -> Option<PartitionFeed> {
    let replication = groups.replication.as_deref()?;
    let others = replication
        .members_of(group)
        .filter(|it| it.role == MemberRole::Storage && it.peer != groups.me());
    Some(PartitionFeed {
        table: groups.tables.table_of(group)?.0,
        table_name: groups.tables.name_of(group)?.to_owned(),
        group: groups.store.groups.id(group).0,
        replicas: others.filter_map(|member| replication.topology()?.native(member.peer)).collect(),
        feed: groups.partition(group).and_then(|led| led.changes.feed.status()),
    })
}

fn read(
    groups: &mut Groups,
    group: GroupOrdinal,
    mut position: u64,
    bytes_max: usize,
    to: &mut Vec<u8>,
) -> RangeEnd {
    let end = groups.store.change_log(group).records(position, &mut |record| {
        if record.position() != position {
            return Visit::Stop;
        }
        push_record(record.bytes(), to);
        position += 1;
        if to.len() < bytes_max { Visit::Continue } else { Visit::Stop }
    });
    if planted::has(Bug::ExportInFlight) && end == RangeEnd::Exhausted {
        let (id, mut record) = (groups.store.groups.id(group), Vec::new());
        while let Current::Item { .. } =
            groups.store.current(group, &rows::feed_key(id, position), &mut record)
        {
            push_record(&std::mem::take(&mut record), to);
            position += 1;
        }
    }
    end
}

pub(super) fn unfit(words: &'static str) -> NotLogged {
    Refusal::constant(ErrorCode::ConditionFailed, words).into()
}

/// Proposes the command's record. `records` gets those of an unlogged base.
fn run_command(
    groups: &mut Groups,
    caller: Caller,
    group: GroupOrdinal,
    incarnation: u64,
    command: FeedCommand,
    records: &mut Vec<u8>,
) -> Result<Mark, NotLogged> {
    if !groups.leads(group) {
        return Err(groups.not_leader(group).into());
    }
    if matches!(command, FeedCommand::ReadBase { .. })
        && groups.cluster().is_some_and(|it| it.version() < ClusterVersion::V18)
    {
        return Err(unfit("an unlogged base requires cluster version 18"));
    }
    let may_wait = groups.now.since(caller.arrived_at) < COPY_WAIT_NANOS && !groups.stopping;
    let (partition, log) = &mut groups.load(group)?;
    let status = partition.changes.feed.status();
    let own = status.as_ref().filter(|status| status.state.incarnation == incarnation);
    Ok(match (command, own) {
        (FeedCommand::Begin { budget_bytes }, None)
            if status.as_ref().is_none_or(FeedStatus::is_finished) =>
        {
            let begin = |feed: &Feed, range| {
                feed.begin(range, incarnation, budget_bytes).expect("it is finished")
            };
            partition.log_run(log, 0, [], begin)?
        }
        // A repetition of the request that began the run.
        (FeedCommand::Begin { .. }, Some(own)) if own.state.is_running() => log.last_mark(),
        (FeedCommand::Begin { .. }, _) => return Err(unfit("the feed's last run is not finished")),
        (_, None) => return Err(unfit("the feed has another incarnation")),
        (FeedCommand::Advance { position }, Some(_)) => partition.advance_archive(log, position)?,
        (FeedCommand::Stop { discard }, Some(_)) => {
            partition.stop_run(log, StopReason::Requested, discard)?
        }
        (_, Some(own)) if !own.state.is_running() => return Err(unfit("the feed has stopped")),
        (FeedCommand::Tick, Some(_)) => {
            let digest = log.store.checkpoint_digest(group).map_err(Blocked::Page)?;
            // A proposed split narrows the record's range, but not the checkpoint.
            let digest = digest.filter(|_| !log.replica().is_splitting());
            partition.log_run(log, 0, [], |feed, range| feed.tick(range, digest))?
        }
        (FeedCommand::Raise { time_micros }, Some(_)) => {
            if time_micros > log.unix_micros + FUTURE_MICROS_MAX {
                return Err(Refusal::malformed().into());
            }
            partition.log_run(log, time_micros, [], |feed, range| feed.tick(range, None))?
        }
        (
            FeedCommand::Copy | FeedCommand::ReadBase { .. } | FeedCommand::CompleteBase { .. },
            Some(own),
        ) => match &own.state.base {
            Base::Copying(_) if !partition.may_copy_base(log.now) => {
                // The wait paces the pump, which asks again after a reply without progress.
                if may_wait {
                    return Err(NotLogged::Later(Outcome::Wait(Wait::Locks, None)));
                }
                log.last_mark()
            }
            Base::Copying(_) if log.replica().is_splitting() => {
                return Err(Refusal::at_fence(group).into());
            }
            Base::Copying(after) => {
                if let Some(begin) = partition.unapplied_begin(log) {
                    return Err(NotLogged::Later(Outcome::Wait(Wait::Chosen(begin), None)));
                }
                match command {
                    FeedCommand::ReadBase { hash } => {
                        partition.read_unlogged_base(log, own, hash, records)?;
                        log.last_mark()
                    }
                    FeedCommand::CompleteBase { hash } => {
                        partition.complete_unlogged_base(log, own, hash)?
                    }
                    _ => partition.copy_base(log, after)?,
                }
            }
            Base::Complete => log.last_mark(),
        },
    })
}
