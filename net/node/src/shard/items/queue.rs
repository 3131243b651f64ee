//! Handlers for [requests about change queues and derived tables](ChangeRequest). A *change queue* is the part of a
//! partition's change log that indexes, the stream and other regions read. A *derived table* is the internal table that
//! stores an index or a stream.

use forebay_core::changes::{Config, Consumer};
use forebay_core::derived;
use forebay_core::ids::{GroupId, TableId};
use forebay_core::key::KeyRef;
use forebay_core::message::{
    ArchivedGlobalRequest, ArchivedPartitionRequest, ChangeReply, ChangeRequest, PartitionQueue,
};
use forebay_core::table::{from_json, to_json};
use forebay_storage::store::{GroupOrdinal, LongReads, Read};
use forebay_storage::tree::PageRef;
use rkyv::Archived;

use super::feed::{NotLogged, unfit};
use super::rows::{Batch, StoredRows};
use super::sweep::{slice, sweep};
use super::{Items, deliver, lists};
use crate::partition::{Blocked, Partition};
use crate::refusal::Refusal;
use crate::shard::Caller;
use crate::shard::groups::Groups;
use crate::shard::groups::tables::Position;
use crate::shard::request::Requests;
use crate::shard::request::dispatch::{Outcome, Progress};
use crate::shard::request::waiting::{Request, Then, Wait};
use crate::shard::scheduler::Class;

/// The approximate maximum size of the records or rows in one response. A larger response would make the turn so long
/// that it delays clients' requests.
pub(super) const READ_BYTES_MAX: usize = 256 << 10;
/// The most rows that one request reads or writes.
pub(super) const ROWS_MAX: usize = 512;
/// The most keys whose pages are prefetched at once.
const PREFETCHED_MAX: usize = 64;

type Rows = Vec<(Vec<u8>, Vec<u8>)>;

impl Items {
    /// Handles a `ChangeRequest`, except the variants `Catalog` and `Partition`, which have their own handlers.
    pub(in crate::shard) fn change(
        &mut self,
        groups: &mut Groups,
        requests: &mut Requests,
        caller: Caller,
        request: ChangeRequest,
    ) -> Result<Outcome, Refusal> {
        let mut reply = new_reply(groups);
        match request {
            ChangeRequest::Catalog(_) | ChangeRequest::Partition(..) => {
                unreachable!("it has another handler")
            }
            ChangeRequest::List { tables } => {
                let region = requests.connections.region(caller.conn);
                reply.partitions = lists::queues(groups, &tables, None, region)?.0;
            }
            ChangeRequest::ListFrom { tables, from } => {
                let region = requests.connections.region(caller.conn);
                let (page, next) = lists::queues(groups, &tables, Some(from), region)?;
                (reply.partitions, reply.count) = (page, next.unwrap_or(0));
            }
            ChangeRequest::Watch => return Err(Refusal::malformed()),
            ChangeRequest::Follow(cursor) => {
                let page = deliver::follow(groups, cursor, &mut reply);
                if page.cursor == cursor && deliver::may_wait(groups, caller) {
                    return Ok(Outcome::Wait(Wait::Queues, None));
                }
                reply.records.push(to_json(&page).into_bytes());
            }
            ChangeRequest::ChangedTables(cursor) => {
                reply.records.push(to_json(&deliver::changed_tables(groups, cursor)).into_bytes());
            }
            ChangeRequest::Read(reads) => {
                if let Some(page) = deliver::read_all(groups, caller, &reads, &mut reply) {
                    return Ok(Outcome::Fetch(page, None));
                }
            }
        }
        Ok(respond(requests, caller, &reply))
    }

    pub(in crate::shard) fn change_partition(
        &mut self,
        groups: &mut Groups,
        requests: &mut Requests,
        caller: Caller,
        (id, request): (GroupId, &ArchivedPartitionRequest),
        progress: Option<Box<Progress>>,
    ) -> Result<Outcome, Refusal> {
        use ArchivedPartitionRequest::{Apply, Configure, Fill, Global, Sweep};
        let mut reply = new_reply(groups);
        let group = groups.running(id).filter(|it| groups.tables.table_of(*it).is_some());
        let group = group.ok_or_else(Refusal::not_here)?;
        let is_apply = matches!(request, Apply { .. } | Fill { .. });
        // `Sums` asks for the digests of some key ranges, to compare them with another region's. Its response omits the
        // queue's status, because the response travels to that region, and the status would be most of its size.
        let is_sums =
            matches!(request, Global(it) if matches!(it.get(), ArchivedGlobalRequest::Sums { .. }));
        // The responses to the following requests depend on entries that may not be chosen yet. Each such response
        // waits until those entries are chosen.
        let is_durable = match request {
            Global(it) => matches!(it.get(), ArchivedGlobalRequest::Replicate { .. }),
            it => is_apply || matches!(it, Sweep { .. } | Configure(_)),
        };
        let stored = match progress.as_deref() {
            Some(Progress::Rows(stored)) => Some(*stored),
            _ => None,
        };
        let served = self.serve(groups, caller, group, (request, stored), &mut reply);
        groups.store.checkpointer.set_within_batch(false);
        match served {
            Ok(()) if is_apply || is_sums => reply.partitions.extend(locate(groups, group)),
            Ok(()) => reply.partitions.extend(describe(groups, group)),
            Err(NotLogged::Later(outcome)) => return Ok(outcome),
            Err(NotLogged::Refused(refusal)) => return Err(refusal),
        }
        let mark = groups.last_mark(group);
        if is_durable && groups.is_ahead(mark) {
            return Ok(Outcome::Answer(
                mark,
                Request { caller, then: Then::Change(Box::new(reply)) },
            ));
        }
        Ok(respond(requests, caller, &reply))
    }

    fn serve(
        &mut self,
        groups: &mut Groups,
        caller: Caller,
        group: GroupOrdinal,
        (request, stored): (&ArchivedPartitionRequest, Option<StoredRows>),
        reply: &mut ChangeReply,
    ) -> Result<(), NotLogged> {
        if !groups.leads(group) {
            return Err(groups.not_leader(group).into());
        }
        groups.load_queue(group)?;
        let logged = match request {
            ArchivedPartitionRequest::Configure(json) => {
                let config: Config = from_json(json.as_bytes()).ok_or_else(Refusal::malformed)?;
                let kind = match config {
                    Config::Base(_) => None,
                    Config::Index { .. } => Some(derived::Kind::Index),
                    Config::Stream { .. } => Some(derived::Kind::Stream),
                };
                if kind != groups.tables.name_of(group).and_then(derived::kind_of) {
                    return Err(unfit("the configuration is for another kind of table"));
                }
                // **Rule (kept streams).** A prepared transaction may still write to a deleted table.
                if groups.replica(group).tables.is_retired(group)
                    && groups.loaded(group).0.locks.open_since_micros().is_some()
                {
                    return Err(unfit("the deleted table still has locks"));
                }
                groups.agenda.sweeps.check_soon(group, groups.now);
                groups.agenda.report_status(group);
                let targets = super::check::targets(groups, group);
                let (partition, log) = &mut groups.loaded(group);
                let logged = partition.configure(log, &config);
                super::check::forget_removed(groups, group, targets);
                logged
            }
            _ if groups.queue(group).is_none() => {
                return Err(unfit("the partition has no configuration"));
            }
            ArchivedPartitionRequest::Check(json) => {
                return super::check::serve(groups, group, json, reply);
            }
            // **Rule (free space).** The disk's reserve is kept for entries that lead to free space. A tick is a record
            // that only logs the time. On a full disk, no tick is logged while a consumer lags, because the tick's row
            // could not be trimmed until that consumer has caught up.
            ArchivedPartitionRequest::Tick
                if groups.replica(group).lacks_space(0)
                    && groups.queue(group).is_some_and(|it| it.behind().next().is_some()) =>
            {
                return Ok(());
            }
            ArchivedPartitionRequest::Tick => {
                let (partition, log) = &mut groups.loaded(group);
                partition.log_control(log, |queue, now, to| queue.tick(now, to))
            }
            ArchivedPartitionRequest::Backfilled { revision, up_to } => {
                let backfill =
                    groups.queue(group).and_then(|queue| queue.state().backfill.as_ref());
                if backfill.is_none_or(|it| it.revision != *revision) {
                    return Ok(());
                }
                let up_to = up_to.as_ref().map(|key| key.to_vec());
                let (partition, log) = &mut groups.loaded(group);
                partition.log_control(log, |queue, now, to| queue.backfilled(up_to, now, to))
            }
            ArchivedPartitionRequest::Read { delivered } => {
                deliver::acknowledge(groups, group, Consumer::All, place_of(delivered))?;
                return deliver::read(groups, group, Consumer::All, &mut reply.records).map(drop);
            }
            ArchivedPartitionRequest::Slice { after } => {
                reply.version = version(groups, group)?;
                // Tells the indexer that it may send the rows as `Fill`.
                reply.count = 1;
                reply.next = slice(groups, caller, group, after, |key, value| {
                    reply.rows.push((key.into(), value.into()))
                })?;
                return Ok(());
            }
            ArchivedPartitionRequest::Fetch { keys } => {
                reply.version = version(groups, group)?;
                return fetch(groups, group, keys, &mut reply.rows);
            }
            ArchivedPartitionRequest::Apply { rows } | ArchivedPartitionRequest::Fill { rows } => {
                let floor = match groups.queue(group).expect("it runs").config() {
                    Config::Base(_) => return Err(unfit("only a derived table takes rows")),
                    Config::Index { floor, .. } => *floor,
                    Config::Stream { .. } => 0,
                };
                let class = Class::of_service(request);
                return Batch { caller, group, class, rows, stored }.store(
                    groups,
                    reply,
                    |groups, row| {
                        self.apply_row(groups, caller, group, row, (floor, class == Class::Elastic))
                    },
                );
            }
            ArchivedPartitionRequest::Global(request) => {
                return self.serve_global(groups, caller, group, (request.get(), stored), reply);
            }
            ArchivedPartitionRequest::Sweep { now_micros, .. } => {
                return sweep(groups, caller, group, now_micros.to_native(), reply);
            }
        };
        Ok(logged.map(drop)?)
    }
}

fn new_reply(groups: &mut Groups) -> ChangeReply {
    let generation = groups.watch.next_serial(groups.now);
    ChangeReply { now_micros: groups.unix_micros(), generation, ..ChangeReply::default() }
}

fn respond(requests: &mut Requests, caller: Caller, reply: &ChangeReply) -> Outcome {
    requests.connections.reply(caller.conn, caller.correlation, reply);
    requests.answered(caller);
    Outcome::Done
}

/// Converts the serialized form of a consumer's acknowledgement into the position and the timestamp of the last
/// delivered record. None if nothing is acknowledged.
pub(super) fn place_of(delivered: &Archived<Option<(u64, u64)>>) -> Option<(u64, u64)> {
    delivered.as_ref().map(|it| (it.0.to_native(), it.1.to_native()))
}

/// Checks that `key` belongs to the group's partition, and that this shard may serve it now as the leader. Returns the
/// id of the partition's table.
pub(super) fn check_key(
    groups: &mut Groups,
    group: GroupOrdinal,
    key: &[u8],
) -> Result<TableId, Refusal> {
    KeyRef::validate(key)?;
    let table = groups.tables.table_of(group).ok_or_else(Refusal::not_here)?;
    if groups.tables.get(table.0)?.partition_at(&groups.store, Position::At(key), 0)?.0 != group {
        return Err(Refusal::not_here());
    }
    groups.readable_key(group, key).map(|()| table)
}

/// Starts to read the uncached pages that the first `PREFETCHED_MAX` of these keys need. Returns the last of those
/// pages, or None if no page is missing.
pub(super) fn prefetch<'a>(
    groups: &mut Groups,
    group: GroupOrdinal,
    keys: impl Iterator<Item = &'a [u8]>,
) -> Option<PageRef> {
    let mut last = None;
    for key in keys.take(PREFETCHED_MAX) {
        if check_key(groups, group, key).is_ok()
            && let Some(page) = groups.store.page_to_fetch(group, key)
        {
            LongReads(&mut groups.store).fetch_in_bulk(page);
            last = Some(page);
        }
    }
    last
}

/// How long a partition with a full disk waits for an absent replica before it reports itself as full. The replica may
/// return with free space, so the wait is longer than a reboot takes. A premature report would be costly: it makes the
/// index coordinator delete disabled streams.
const PATIENCE_NANOS: u64 = 600 * forebay_core::time::Nanos::PER_SECOND;

pub(super) fn describe(groups: &Groups, group: GroupOrdinal) -> Option<PartitionQueue> {
    let status = groups.partition(group).zip(groups.queue(group)).map(|(partition, queue)| {
        let mut status = queue.status(groups.unix_micros());
        status.sweep = partition.sweep_urgency(groups.replica(group), groups.expiry_micros());
        status.checks = super::check::orders(groups, group);
        status.tombstones = groups.watch.tombstones(group, queue.config());
        let stats = groups.store.groups.stats(group);
        status.size = Some((stats.items, stats.bytes));
        // `final_position` is set while this region's replica of a global table is being removed. It promises that this
        // region makes no write after that position in the change queue. Omit it from the status while the partition
        // has locks, because a prepared transaction may still commit.
        status.final_position.take_if(|_| partition.locks.count() > 0);
        // `is_disk_full` makes the index coordinator delete disabled streams to free space. So it is set only if full
        // disks stop the group's writes, and not if one replica is full while a majority still has space.
        status.is_disk_full = groups.replica(group).is_disk_full()
            && groups
                .cluster()
                .is_none_or(|it| it.lacks_space(&groups.store, group, PATIENCE_NANOS, groups.now));
        to_json(&status)
    });
    Some(PartitionQueue { status, ..locate(groups, group)? })
}

/// Describes the partition, without its queue's status.
fn locate(groups: &Groups, group: GroupOrdinal) -> Option<PartitionQueue> {
    let (table, range) = (groups.tables.table_of(group)?, groups.replica(group).unfenced_range()?);
    Some(PartitionQueue {
        table: table.0,
        table_name: groups.tables.name_of(group)?.to_owned(),
        group: groups.store.groups.id(group).0,
        first: range.first().as_bytes().to_vec(),
        end: range.end().map(|end| end.as_bytes().to_vec()),
        status: None,
        is_heir: groups.partition(group).is_some_and(Partition::is_heir),
    })
}

/// Returns the version for rows that are read from the partition now: the timestamp of the change queue's last applied
/// record. Every change that such rows lack has a later timestamp. See [`ChangeReply::version`].
pub(super) fn version(groups: &mut Groups, group: GroupOrdinal) -> Result<u64, NotLogged> {
    groups.readable(group)?;
    let place = groups.store.change_log(group).place_at(u64::MAX)?;
    Ok(place.ok_or_else(|| unfit("the configuration is not applied yet"))?.time_micros)
}

fn fetch(
    groups: &mut Groups,
    group: GroupOrdinal,
    keys: &[Archived<Vec<u8>>],
    rows: &mut Rows,
) -> Result<(), NotLogged> {
    let mut bytes = 0;
    for (at, key) in keys.iter().enumerate().take(ROWS_MAX) {
        let found =
            check_key(groups, group, key).map_err(NotLogged::from).and_then(|_| {
                match groups.store.get(group, key, &mut Vec::new()) {
                    Read::Item(value) => Ok(value.to_vec()),
                    Read::Absent => Ok(Vec::new()),
                    Read::Wait(page) => Err(Blocked::Page(page).into()),
                    Read::Damaged => Err(Blocked::damaged().into()),
                }
            });
        match found {
            Ok(value) if bytes < READ_BYTES_MAX => {
                bytes += value.len();
                rows.push((key.to_vec(), value));
            }
            Ok(_) => break,
            Err(reason) => {
                prefetch(groups, group, keys[at + 1..].iter().map(|key| &key[..]));
                return if at == 0 { Err(reason) } else { Ok(()) };
            }
        }
    }
    Ok(())
}
