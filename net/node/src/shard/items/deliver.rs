//! Handlers that let the pump and the index coordinator poll this shard for changed partitions, and read the records of
//! their change queues. A *change queue* is the part of a partition's change log that indexes, the stream and other
//! regions read.

use forebay_core::changes::Consumer;
use forebay_core::changes::rows::queue_key;
use forebay_core::ids::GroupId;
use forebay_core::message::{ChangeReply, JournalCursor, JournalPage, LogRead, ReadOutcome};
use forebay_core::planted::{self, Bug};
use forebay_core::table::to_json;
use forebay_core::time::Nanos;
use forebay_storage::store::{Current, GroupOrdinal, RangeEnd, Visit};
use forebay_storage::tree::PageRef;

use super::feed::{NotLogged, unfit};
use super::lists::{PAGE_BYTES, push_queue};
use super::queue::{READ_BYTES_MAX, ROWS_MAX, describe};
use crate::partition::{Partition, completed};
use crate::refusal::Refusal;
use crate::shard::Caller;
use crate::shard::groups::Groups;
use crate::shard::groups::watch::News;
use crate::shard::request::dispatch::Outcome;

/// While a partition's disks are full, a read of its change queue stops once it has this many bytes of records. A
/// consumer, such as an index, stores its rows before the records can be trimmed, so both take space for a while. Those
/// rows use the disk's reserve of free space, which a few partitions with large reads could use up.
const FULL_READ_BYTES_MAX: usize = 4 << 10;
/// Once a response has reached this size, the records of no further partition are added to it.
const RESPONSE_BYTES: usize = 2 * READ_BYTES_MAX;
/// The response size below which a read of change records waits for uncached B-tree pages, instead of returning the
/// records that it has. Without this wait, a backlog that must be read from disk would be delivered in small batches.
const COLD_BYTES_MIN: usize = 64 << 10;
/// How long a response that is already large enough still waits for uncached pages. The partitions of a response
/// share one round of deliveries, so one whose read stops early would fall behind the others.
const COLD_WAIT_NANOS: u64 = 20 * Nanos::PER_MILLI;
/// The bytes that each journal entry or partition adds to the counted size of a response, on top of its contents.
/// Entries without contents thus count too, which bounds the work of one turn.
const ENTRY_BYTES: usize = 128;
/// How long a service's long poll waits for a change.
const FOLLOW_NANOS: u64 = Nanos::PER_SECOND / 2;

/// Whether a service's request that has found no change, or needs an uncached page, may keep waiting. It may until
/// `FOLLOW_NANOS` after its arrival, unless the shard is stopping.
pub(in crate::shard) fn may_wait(groups: &Groups, caller: Caller) -> bool {
    groups.now.since(caller.arrived_at) < FOLLOW_NANOS && !groups.stopping
}

/// Reads a page of the journal that lists the changed queues, from `cursor` on. `visit` is called for each entry, with
/// the entry's group, or with None if the group has left this shard. `visit` returns the number of bytes that it has
/// added to the response.
fn read_journal(
    groups: &mut Groups,
    cursor: JournalCursor,
    mut visit: impl FnMut(&Groups, News, Option<GroupOrdinal>, &mut JournalPage) -> usize,
) -> JournalPage {
    groups.update_journal();
    let (mut page, mut bytes) = (JournalPage { cursor, ..JournalPage::default() }, 0);
    while !page.has_more
        && let Some(news) = groups.watch.journal.next(&mut page.cursor)
    {
        let (News::Status(id) | News::Records(id)) = news;
        let group = groups.running(GroupId(id)).filter(|it| groups.is_followed(*it));
        bytes += ENTRY_BYTES + visit(groups, news, group, &mut page);
        page.has_more = bytes >= PAGE_BYTES;
    }
    page
}

/// Reads the queue statuses that have changed after `cursor`, for
/// [`ChangeRequest::Follow`](forebay_core::message::ChangeRequest::Follow).
pub(super) fn follow(
    groups: &mut Groups,
    cursor: JournalCursor,
    reply: &mut ChangeReply,
) -> JournalPage {
    read_journal(groups, cursor, |groups, news, group, page| {
        match (news, group.filter(|it| !groups.partition(*it).is_some_and(Partition::is_heir))) {
            (News::Status(_), Some(group)) => {
                return push_queue(groups, group, &mut reply.partitions);
            }
            (News::Status(id), None) => page.removed.push(id),
            (News::Records(id), _) => page.changed.push(id),
        }
        0
    })
}

/// Lists the tables whose queues have changed after `cursor`, for
/// [`ChangeRequest::ChangedTables`](forebay_core::message::ChangeRequest::ChangedTables).
pub(super) fn changed_tables(groups: &mut Groups, cursor: JournalCursor) -> JournalPage {
    let mut page = read_journal(groups, cursor, |groups, _, group, page| {
        page.changed.extend(group.and_then(|it| groups.tables.table_of(it)).map(|it| it.0));
        0
    });
    page.changed.sort_unstable();
    page.changed.dedup();
    page
}

/// Reads the records for a [`ChangeRequest::Read`](forebay_core::message::ChangeRequest::Read) into `reply`. Returns
/// None if the response can be sent. If the response is still too small and more records are on an uncached B-tree
/// page, returns that page, and the request should wait for it.
pub(super) fn read_all(
    groups: &mut Groups,
    caller: Caller,
    reads: &[LogRead],
    reply: &mut ChangeReply,
) -> Option<PageRef> {
    let (mut outcomes, mut bytes, mut missing) = (Vec::new(), 0, None);
    for wanted in reads {
        if bytes >= RESPONSE_BYTES {
            break;
        }
        let (records, partitions) = (reply.records.len(), reply.partitions.len());
        let end = match read_one(groups, wanted, reply) {
            Ok(end) => Ok(end),
            Err(NotLogged::Later(Outcome::Fetch(page, _))) => Ok(RangeEnd::Wait(page)),
            Err(NotLogged::Later(_)) => Ok(RangeEnd::Stopped),
            Err(NotLogged::Refused(refusal)) => Err(refusal),
        };
        let record_bytes = reply.records[records..].iter().map(Vec::len).sum::<usize>();
        if let Ok(RangeEnd::Wait(page)) = end {
            groups.store.fetch(page);
            missing = Some(page);
        }
        outcomes.push(match end {
            Ok(RangeEnd::Exhausted) => ReadOutcome::All(reply.records.len() - records),
            Ok(_) => ReadOutcome::Part(reply.records.len() - records),
            Err(refusal) => ReadOutcome::Failed(refusal.code as u16, refusal.message.to_string()),
        });
        let statuses =
            reply.partitions[partitions..].iter().flat_map(|it| &it.status).map(String::len);
        bytes += ENTRY_BYTES + record_bytes + statuses.sum::<usize>();
    }
    reply.definitions.push(to_json(&outcomes).into_bytes());
    let is_small = reply.records.is_empty()
        || bytes < COLD_BYTES_MIN
        || groups.now.since(caller.arrived_at) < COLD_WAIT_NANOS;
    missing.filter(|_| is_small && may_wait(groups, caller))
}

fn read_one(
    groups: &mut Groups,
    wanted: &LogRead,
    reply: &mut ChangeReply,
) -> Result<RangeEnd, NotLogged> {
    let group = groups.running(GroupId(wanted.group)).filter(|it| groups.is_followed(*it));
    let group = group.filter(|it| groups.leads(*it)).ok_or_else(Refusal::not_here)?;
    let queue = groups.queue(group).ok_or_else(|| unfit("the partition has no configuration"))?;
    if queue.config().base().is_some_and(|it| it.revision != wanted.revision) {
        reply.partitions.push(describe(groups, group).ok_or_else(Refusal::not_here)?);
    }
    let before = queue_position(groups, group, wanted.consumer);
    acknowledge(groups, group, wanted.consumer, wanted.delivered)?;
    update_brake(groups, group, wanted, before);
    let (partition, log) = groups.loaded(group);
    // If the consumer has all changes, return no records. Some records may still follow its cursor, but they only store
    // the cursors' positions. Delivering them would never end: the consumer's acknowledgement would move its cursor,
    // and the leader would log the moved cursor in yet another record.
    if partition.queue().behind().all(|it| it != wanted.consumer) {
        partition.is_watched = true;
        // The pump still reads with the one cursor that all indexes and the stream shared before cluster version 14.
        // Report the queue's status, from which the pump learns that these consumers now have separate cursors.
        if wanted.consumer == Consumer::All && partition.queue().behind().next().is_some() {
            log.agenda.report_status(group);
        }
        return Ok(RangeEnd::Exhausted);
    }
    read(groups, group, wanted.consumer, &mut reply.records)
}

fn queue_position(groups: &Groups, group: GroupOrdinal, consumer: Consumer) -> u64 {
    groups.queue(group).and_then(|it| it.cursor(consumer)).map_or(0, |it| it.position)
}

/// Updates the *brake*, which limits clients' writes to a partition while its index or stream lags. It is called after
/// an acknowledgement, and `before` is the cursor's earlier position.
fn update_brake(groups: &mut Groups, group: GroupOrdinal, read: &LogRead, before: u64) {
    let records = queue_position(groups, group, read.consumer) - before;
    let (now_micros, queue) = (groups.unix_micros(), groups.loaded(group).0.queue());
    if records > 0 {
        queue.update_brake(read.consumer, records, read.was_impeded, now_micros);
    }
}

/// Moves the consumer's cursor in a configured queue to `delivered`, the position and the timestamp of the last
/// delivered record. Does nothing for None.
pub(super) fn acknowledge(
    groups: &mut Groups,
    group: GroupOrdinal,
    consumer: Consumer,
    delivered: Option<(u64, u64)>,
) -> Result<(), NotLogged> {
    let Some(delivered) = delivered else { return Ok(()) };
    let awaits_start = |groups: &Groups| {
        groups.queue(group).is_some_and(|it| !it.is_settled() && it.config().base().is_some())
    };
    let was_waiting = awaits_start(groups);
    let (partition, log) = &mut groups.loaded(group);
    partition.acknowledge(log, consumer, delivered)?;
    groups.watch.touched.insert(group);
    // The record that logged the queue's configuration has now been delivered. Report the new status, because backfills
    // and copies to other regions wait for that.
    if was_waiting && !awaits_start(groups) {
        groups.agenda.report_status(group);
    }
    Ok(())
}

/// Copies the change queue's records after the consumer's cursor into `records`. The queue must be loaded and
/// configured. **Rule (applied records).** Only applied records are copied, never those that are still in flight.
pub(super) fn read(
    groups: &mut Groups,
    group: GroupOrdinal,
    consumer: Consumer,
    records: &mut Vec<Vec<u8>>,
) -> Result<RangeEnd, NotLogged> {
    let cursor = groups.queue(group).and_then(|queue| queue.cursor(consumer));
    let Some(cursor) = cursor else { return Ok(RangeEnd::Exhausted) };
    let bytes_max =
        if groups.replica(group).lacks_space(0) { FULL_READ_BYTES_MAX } else { READ_BYTES_MAX };
    let (mut count, mut bytes) = (0, 0);
    let end = groups.store.change_log(group).queued(cursor.position + 1, false, &mut |record| {
        records.push(record.bytes().to_vec());
        (count, bytes) = (count + 1, bytes + record.bytes().len());
        if bytes < bytes_max && count < ROWS_MAX { Visit::Continue } else { Visit::Stop }
    });
    if planted::has(Bug::DeliverInFlight) && end == RangeEnd::Exhausted {
        let position = cursor.position + 1 + count as u64;
        let (key, mut record) = (queue_key(groups.store.groups.id(group), position), Vec::new());
        if let Current::Item { .. } = groups.store.current(group, &key, &mut record) {
            records.push(record);
            count += 1;
        }
    }
    if count == 0 {
        completed(end)?;
        groups.loaded(group).0.is_watched = true;
    }
    Ok(end)
}
