//! Handlers for a pump's [requests about change feeds](FeedRequest).

use std::ops::Bound;

use forebay_core::changes::feed::{Base, Feed, FeedStatus, StopReason, push_record};
use forebay_core::changes::rows;
use forebay_core::clock::FUTURE_MICROS_MAX;
use forebay_core::entry::Write;
use forebay_core::ids::GroupId;
use forebay_core::message::{ErrorCode, FeedCommand, FeedReply, FeedRequest, PartitionFeed};
use forebay_core::paxos::MemberRole;
use forebay_core::planted::{self, Bug};
use forebay_core::time::Nanos;
use forebay_core::version::ClusterVersion;
use forebay_storage::store::{Current, GroupOrdinal, RangeEnd, Visit};

use super::lists;
use super::read::{Consistency, damaged};
use crate::shard::Caller;
use crate::shard::groups::feeds::Unread;
use crate::shard::groups::{Groups, Mark};
use crate::shard::request::Requests;
use crate::shard::request::dispatch::Outcome;
use crate::shard::request::refusal::Refusal;
use crate::shard::request::waiting::{Request, Then, Wait};

/// Bytes of records in one response, about. More would make the turn long for clients.
const READ_BYTES_MAX: usize = 256 << 10;
/// Bytes of items in one slice of a base.
const COPY_BYTES_MAX: usize = 64 << 10;
/// Records that one advance of the cursor logs, at most.
const TRIM_RECORDS_MAX: usize = 16;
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

impl From<Unread> for NotLogged {
    fn from(unread: Unread) -> NotLogged {
        match unread {
            Unread::Wait(page) => NotLogged::Later(Outcome::Fetch(page, None)),
            Unread::Damaged => NotLogged::Refused(damaged()),
        }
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
        FeedRequest::Survey { scope, from } => super::survey::page(groups, scope, from, &mut reply),
        FeedRequest::Read { group, position, bytes_max } => {
            let group = partition(groups, group)?;
            groups.readable_as(group, Consistency::Within { millis: 0 })?;
            let bytes_max = READ_BYTES_MAX.min(bytes_max as usize);
            match read(groups, group, position, bytes_max, &mut reply.records) {
                RangeEnd::Wait(page) if reply.records.is_empty() => {
                    return Ok(Outcome::Fetch(page, None));
                }
                RangeEnd::Damaged if reply.records.is_empty() => return Err(damaged()),
                _ => {}
            }
        }
        FeedRequest::Command { group, incarnation, command } => {
            let group = partition(groups, group)?;
            let mark = match log(groups, caller, group, incarnation, command) {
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

pub(super) fn require_version(
    groups: &Groups,
    required: ClusterVersion,
    what: &str,
) -> Result<(), Refusal> {
    let active = groups.cluster().map(|it| it.version()).filter(|it| *it < required);
    let Some(active) = active else { return Ok(()) };
    let words = format!(
        "{what} requires cluster version {required} (active: {active}); run `forebay admin finish-upgrade`"
    );
    Err(Refusal::new(ErrorCode::InvalidRequest, words))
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
        feed: groups.led(group).and_then(|led| led.feed.status()),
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

/// Proposes the command's record.
fn log(
    groups: &mut Groups,
    caller: Caller,
    group: GroupOrdinal,
    incarnation: u64,
    command: FeedCommand,
) -> Result<Mark, NotLogged> {
    if !groups.leads(group) {
        return Err(groups.not_leader(group).into());
    }
    require_version(groups, ClusterVersion::FEEDS, "archiving")?;
    if !groups.load_feed(group)? {
        return Err(STALLED);
    }
    let status = groups.led(group).and_then(|led| led.feed.status());
    let own = status.as_ref().filter(|status| status.state.incarnation == incarnation);
    let mark = match (command, own) {
        (FeedCommand::Begin { budget_bytes }, None)
            if status.as_ref().is_none_or(FeedStatus::is_finished) =>
        {
            let begin = |feed: &Feed, range| {
                feed.begin(range, incarnation, budget_bytes).expect("it is finished")
            };
            groups.log_control(group, [], begin)?
        }
        // A repetition of the request that began the run.
        (FeedCommand::Begin { .. }, Some(own)) if own.state.is_running() => {
            Some(groups.last_mark(group))
        }
        (FeedCommand::Begin { .. }, _) => return Err(unfit("the feed's last run is not finished")),
        (_, None) => return Err(unfit("the feed has another incarnation")),
        (FeedCommand::Advance { position }, Some(_)) => advance(groups, group, position)?,
        (FeedCommand::Stop { discard }, Some(_)) => {
            groups.log_control(group, [], |feed, range| {
                feed.stop(range, StopReason::Requested, discard)
            })?
        }
        (_, Some(own)) if !own.state.is_running() => return Err(unfit("the feed has stopped")),
        (FeedCommand::Tick, Some(_)) => {
            let digest = groups.store.checkpoint_digest(group).map_err(Unread::Wait)?;
            // A proposed split narrows the record's range, but not the checkpoint.
            let digest = digest.filter(|_| !groups.is_splitting(group));
            groups.log_control(group, [], |feed, range| feed.tick(range, digest))?
        }
        (FeedCommand::Raise { time_micros }, Some(_)) => {
            if time_micros > groups.unix_micros() + FUTURE_MICROS_MAX {
                return Err(Refusal::malformed().into());
            }
            groups.log_control_at(group, time_micros, [], |feed, range| feed.tick(range, None))?
        }
        (FeedCommand::Copy, Some(own)) => match &own.state.base {
            Base::Copying(_) if !groups.may_copy_base(group) => {
                // The wait paces the pump, which asks again after a reply without progress.
                if groups.now.since(caller.arrived_at) < COPY_WAIT_NANOS && !groups.stopping {
                    return Err(NotLogged::Later(Outcome::Wait(Wait::Locks, None)));
                }
                Some(groups.last_mark(group))
            }
            Base::Copying(after) => copy(groups, group, after)?,
            Base::Complete => Some(groups.last_mark(group)),
        },
    };
    mark.ok_or(STALLED)
}

/// Proposes the cursor's move, and as many trims as the store takes now.
fn advance(
    groups: &mut Groups,
    group: GroupOrdinal,
    cursor: u64,
) -> Result<Option<Mark>, NotLogged> {
    let mut last = None;
    for _ in 0..TRIM_RECORDS_MAX {
        match trim(groups, group, cursor) {
            Ok(Some(mark)) => last = Some(mark),
            Err(reason) if last.is_none() => return Err(reason),
            Ok(None) | Err(_) => break,
        }
        if !groups.led(group).and_then(|led| led.feed.status()).is_some_and(|it| it.is_trim_due()) {
            break;
        }
    }
    groups.trim_delivered(group);
    Ok(last.or(Some(groups.last_mark(group))))
}

/// None if the record would change nothing.
fn trim(groups: &mut Groups, group: GroupOrdinal, cursor: u64) -> Result<Option<Mark>, NotLogged> {
    let trimmed = groups.end_of_feed_trim(group, cursor)?;
    let state = groups.led(group).and_then(|led| led.feed.status()).expect("a run has begun").state;
    if trimmed.position == state.trimmed && cursor <= state.cursor {
        return Ok(None);
    }
    let bytes = trimmed.offset_bytes.saturating_sub(state.trimmed_bytes);
    let mark = groups.propose_trim(bytes, |groups| {
        groups.log_control(group, [], |feed, range| feed.advance(range, cursor, trimmed))
    })?;
    mark.map(Some).ok_or(STALLED)
}

/// Proposes the next slice of the base.
fn copy(groups: &mut Groups, group: GroupOrdinal, after: &[u8]) -> Result<Option<Mark>, NotLogged> {
    if groups.is_splitting(group) {
        return Err(Refusal::at_fence(group).into());
    }
    // Until then, writes without records may be in flight.
    let begun =
        Mark::Slot(group, groups.led(group).expect("it is loaded").begun_slot, groups.term(group));
    if groups.is_ahead(begun) {
        return Err(NotLogged::Later(Outcome::Wait(Wait::Chosen(begun), None)));
    }
    let bytes_max = COPY_BYTES_MAX.min(groups.store.entry_bytes_max() / 4);
    let (mut items, mut bytes) = (Vec::new(), 0);
    let end = groups.store.range(
        group,
        Bound::Excluded(after),
        Bound::Unbounded,
        false,
        &mut |key, item| {
            bytes += key.len() + item.len();
            if bytes > bytes_max && !items.is_empty() {
                return Visit::Stop;
            }
            items.push((key.to_vec(), item.to_vec()));
            Visit::Continue
        },
    );
    let base = match (end, items.last()) {
        (RangeEnd::Exhausted, _) => Base::Complete,
        (_, Some((last, _))) => Base::Copying(last.clone()),
        (RangeEnd::Wait(page), None) => return Err(Unread::Wait(page).into()),
        (_, None) => return Err(Unread::Damaged.into()),
    };
    // **Rule (base copy).** A write in flight precedes this record, and has a newer item than the applied one.
    items.retain(|(key, _)| planted::has(Bug::CopyStale) || !groups.store.is_in_flight(group, key));
    let items = items.iter().map(|(key, item)| Write { key, item: Some(item) });
    Ok(groups.log_control(group, items, |feed, range| feed.copy(range, base))?)
}
