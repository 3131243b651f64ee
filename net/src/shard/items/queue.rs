//! Handlers for [requests about change queues and derived tables](ChangeRequest).

use std::ops::Bound;

use forebay_core::changes::{Config, Place, TRIM_ROWS_MAX};
use forebay_core::derived::{self, Row};
use forebay_core::feed::rows::queue_key;
use forebay_core::ids::{GroupId, TableId};
use forebay_core::key::KeyRef;
use forebay_core::message::{
    ChangeReply, ChangeRequest, GlobalRequest, PartitionQueue, PartitionRequest,
};
use forebay_core::planted::{self, Flaw};
use forebay_core::space::Claim;
use forebay_core::table::{from_json, to_json};
use forebay_core::time::Nanos;
use forebay_core::version::ClusterVersion;
use forebay_storage::store::{Current, GroupOrdinal, RangeEnd, Read, Visit};

use super::feed::{NotLogged, STALLED, require_version, unfit};
use super::{Items, lists};
use crate::shard::Caller;
use crate::shard::admission::cost::{RequestCost, Target};
use crate::shard::groups::Groups;
use crate::shard::groups::feeds::Unread;
use crate::shard::groups::tables::Position;
use crate::shard::request::Requests;
use crate::shard::request::dispatch::Outcome;
use crate::shard::request::refusal::Refusal;
use crate::shard::request::waiting::{Request, Then, Wait};

/// Bytes of records or rows in one response, about. More would make the turn long for clients.
pub(super) const READ_BYTES_MAX: usize = 256 << 10;
/// The same for a pump on a full disk. A batch is stored twice until all of it is delivered, so the unfinished batches
/// of a few partitions could hold the whole reserve.
const FULL_READ_BYTES_MAX: usize = 4 << 10;
/// Rows that one request reads or writes.
pub(super) const ROWS_MAX: usize = 512;
/// Trims that one request logs.
const TRIMS_MAX: usize = 16;
/// How long a watch waits.
const WATCH_NANOS: u64 = Nanos::PER_SECOND / 2;

type Rows = Vec<(Vec<u8>, Vec<u8>)>;

impl Items {
    /// Handles every request but those for the catalog.
    pub(in crate::shard) fn change(
        &mut self,
        groups: &mut Groups,
        requests: &mut Requests,
        caller: Caller,
        request: ChangeRequest,
    ) -> Result<Outcome, Refusal> {
        let mut reply = ChangeReply { now_micros: groups.unix_micros(), ..ChangeReply::default() };
        match request {
            ChangeRequest::Catalog(_) => unreachable!("the control plane handles it"),
            ChangeRequest::List { tables } => {
                let region = requests.connections.region(caller.conn);
                reply.partitions = lists::queues(groups, &tables, None, region)?.0;
            }
            ChangeRequest::ListFrom { tables, from } => {
                let region = requests.connections.region(caller.conn);
                let (page, next) = lists::queues(groups, &tables, Some(from), region)?;
                (reply.partitions, reply.count) = (page, next.unwrap_or(0));
            }
            ChangeRequest::Watch => {
                reply.partitions = lists::stirred(groups);
                let has_time =
                    groups.now.since(caller.arrived_at) < WATCH_NANOS && !groups.stopping;
                if reply.partitions.is_empty() && has_time {
                    return Ok(Outcome::Wait(Wait::Queues, None));
                }
            }
            ChangeRequest::Partition(group, request) => {
                let group = groups
                    .running(GroupId(group))
                    .filter(|it| groups.tables.table_of(*it).is_some());
                let group = group.ok_or_else(Refusal::not_here)?;
                // These report what entries in flight may have caused.
                let is_durable = match &request {
                    PartitionRequest::Global(it) => matches!(**it, GlobalRequest::Replicate { .. }),
                    it => matches!(
                        it,
                        PartitionRequest::Apply { .. } | PartitionRequest::Configure(_)
                    ),
                };
                match self.serve(groups, caller, group, request, &mut reply) {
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
            }
        }
        requests.connections.reply(caller.conn, caller.correlation, &reply);
        requests.answered(caller);
        Ok(Outcome::Done)
    }

    fn serve(
        &mut self,
        groups: &mut Groups,
        caller: Caller,
        group: GroupOrdinal,
        request: PartitionRequest,
        reply: &mut ChangeReply,
    ) -> Result<(), NotLogged> {
        if !groups.leads(group) {
            return Err(groups.not_leader(group).into());
        }
        require_version(groups, ClusterVersion::INDEXES, "a change queue")?;
        if !groups.load_queue(group)? {
            return Err(STALLED);
        }
        let logged = match request {
            PartitionRequest::Configure(json) => {
                let config: Config = from_json(json.as_bytes()).ok_or_else(Refusal::malformed)?;
                let kind = match config {
                    Config::Base(_) => None,
                    Config::Index { .. } => Some(derived::Kind::Index),
                    Config::Stream { .. } => Some(derived::Kind::Stream),
                };
                if kind != groups.tables.name_of(group).and_then(derived::kind_of) {
                    return Err(unfit("the configuration is for another kind of table"));
                }
                if config.regions().is_some() {
                    require_version(groups, ClusterVersion::GLOBAL_TABLES, "a global table")?;
                }
                groups.configure(group, &config)?
            }
            _ if groups.queue(group).is_none() => {
                return Err(unfit("the partition has no configuration"));
            }
            PartitionRequest::Tick => {
                groups.log_queued(group, |queue, now, to| queue.tick(now, to))?
            }
            PartitionRequest::Backfilled { revision, up_to } => {
                let backfill =
                    groups.queue(group).and_then(|queue| queue.state().backfill.as_ref());
                if backfill.is_none_or(|it| it.revision != revision) {
                    return Ok(());
                }
                groups.log_queued(group, |queue, now, to| queue.backfilled(up_to, now, to))?
            }
            PartitionRequest::Read { delivered } => {
                return read(groups, group, delivered, &mut reply.records);
            }
            PartitionRequest::Slice { after } => {
                reply.version = version(groups, group)?;
                reply.next = slice(groups, group, &after, |key, value| {
                    reply.rows.push((key.into(), value.into()))
                })?;
                return Ok(());
            }
            PartitionRequest::Fetch { keys } => {
                reply.version = version(groups, group)?;
                return fetch(groups, group, keys, &mut reply.rows);
            }
            PartitionRequest::Apply { rows } => {
                let floor = match groups.queue(group).expect("it runs").config() {
                    Config::Base(_) => return Err(unfit("only a derived table takes rows")),
                    Config::Index { floor, .. } => *floor,
                    Config::Stream { .. } => 0,
                };
                return store_rows(groups, group, &rows, false, &mut reply.count, |groups, row| {
                    self.apply_row(groups, caller, group, row, floor)
                });
            }
            PartitionRequest::Global(request) => {
                return self.serve_global(groups, caller, group, *request, reply);
            }
            PartitionRequest::Sweep { after, now_micros } => {
                return sweep(groups, group, after, now_micros, reply);
            }
        };
        logged.map(drop).ok_or(STALLED)
    }

    fn apply_row(
        &mut self,
        groups: &mut Groups,
        caller: Caller,
        group: GroupOrdinal,
        (key, value): (&[u8], &[u8]),
        floor: u64,
    ) -> Result<(), NotLogged> {
        let row = Row::parse(value).ok_or_else(Refusal::malformed)?;
        let table = check_key(groups, group, key)?;
        // **Rule F9.** The tombstone that would outrank such a row may be gone.
        if row.version < floor && !planted::has(Flaw::IgnoreFloor) {
            return Ok(());
        }
        self.old.clear();
        match groups.store.current(group, key, &mut self.old) {
            Current::Wait(page) => return Err(Unread::Wait(page).into()),
            Current::Damaged => return Err(Unread::Damaged.into()),
            Current::Item { .. } | Current::Absent { .. } => {}
        }
        let old = Row::parse(&self.old);
        if old.is_some_and(|old| old.version >= row.version) && !planted::has(Flaw::IgnoreVersions)
        {
            return Ok(());
        }
        let old_bytes = old.map_or(0, |old| old.payload.len());
        self.key.set_encoded(key);
        self.throttle_located(
            groups,
            caller,
            &RequestCost::put(Target { table, group }, row.payload),
        )?;
        let claim = Claim::of_row(groups.tables.get(table.0)?.derived, row);
        groups.claiming(claim, |groups| groups.propose(group, key, Some(value)))?.ok_or(STALLED)?;
        self.metering.wrote(group, old_bytes, row.payload.len());
        Ok(())
    }
}

/// Counts the first rows that `store` has stored or found outdated. Fails only if there is none, or if `awaits_pages`
/// and a page is missing. The request then runs again from its first row, because a change of leaders may drop rows.
pub(super) fn store_rows(
    groups: &mut Groups,
    group: GroupOrdinal,
    rows: &Rows,
    awaits_pages: bool,
    count: &mut u64,
    mut store: impl FnMut(&mut Groups, (&[u8], &[u8])) -> Result<(), NotLogged>,
) -> Result<(), NotLogged> {
    let rows = &rows[..rows.len().min(ROWS_MAX)];
    for (at, (key, value)) in rows.iter().enumerate() {
        let Err(reason) = store(groups, (key, value)) else {
            *count += 1;
            continue;
        };
        let lacks_page = matches!(reason, NotLogged::Later(Outcome::Fetch(..)));
        if lacks_page {
            prefetch(groups, group, rows[at + 1..].iter().map(|(key, _)| &key[..]));
        }
        return if at == 0 || lacks_page && awaits_pages { Err(reason) } else { Ok(()) };
    }
    Ok(())
}

/// Checks that the group serves the key now. Returns its table.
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

/// Starts to read the pages that the next request will need.
fn prefetch<'a>(groups: &mut Groups, group: GroupOrdinal, keys: impl Iterator<Item = &'a [u8]>) {
    for key in keys.take(32) {
        if check_key(groups, group, key).is_ok()
            && let Read::Wait(page) = groups.store.get(group, key)
        {
            groups.store.fetch(page);
        }
    }
}

/// How long a disabled stream outlasts a full disk while another replica is absent: longer than a reboot.
const PATIENCE_NANOS: u64 = 600 * forebay_core::time::Nanos::PER_SECOND;

pub(super) fn describe(groups: &Groups, group: GroupOrdinal) -> Option<PartitionQueue> {
    let (table, range) = (groups.tables.table_of(group)?, groups.unfenced_range(group)?);
    let status = groups.queue(group).map(|queue| {
        let mut status = queue.status(groups.unix_micros());
        // A prepared transaction may still commit.
        status.final_position.take_if(|_| groups.locks(group).is_some_and(|it| it.count() > 0));
        // This deletes disabled streams, which one full replica must not do while writes go on.
        status.is_disk_full = groups.is_disk_full(group)
            && groups
                .cluster()
                .is_none_or(|it| it.lacks_space(&groups.store, group, PATIENCE_NANOS, groups.now));
        to_json(&status)
    });
    Some(PartitionQueue {
        table: table.0,
        table_name: groups.tables.name_of(group)?.to_owned(),
        group: groups.store.groups.id(group).0,
        first: range.first().as_bytes().to_vec(),
        end: range.end().map(|end| end.as_bytes().to_vec()),
        status,
        is_heir: groups.is_heir(group),
    })
}

/// Closes a stream shard that is over, and trims while at least `rows_min` are delivered. What the store does not take
/// now is logged next time.
pub(super) fn tidy(groups: &mut Groups, group: GroupOrdinal, rows_min: u64) {
    let epoch = groups.epoch(group);
    if groups.queue(group).is_some_and(|queue| queue.is_shard_over(epoch)) {
        let _ = groups
            .log_queued(group, |queue, now, to| queue.configure(queue.config(), epoch, now, to));
    }
    if let Some((queue, _)) = groups.queue_mut(group) {
        queue.drop_cursors(1);
    }
    for _ in 0..TRIMS_MAX {
        let Some(queue) = groups.queue(group) else { return };
        let (trimmed, delivered) = (queue.state().trimmed, queue.trimmable());
        if delivered < trimmed.position + rows_min {
            if rows_min == 1 && queue.has_unlogged_progress() {
                let _ = groups.log_queued(group, |queue, now, to| queue.trim(trimmed, now, to));
            }
            return;
        }
        let position = delivered.min(trimmed.position + TRIM_ROWS_MAX);
        // `forebay recover` can leave positions without a row.
        let place = match groups.place_at(group, position) {
            Ok(place) => Place { position, ..place.unwrap_or(trimmed) },
            Err(Unread::Wait(page)) => {
                groups.store.fetch(page);
                return;
            }
            Err(Unread::Damaged) => return,
        };
        if !matches!(
            groups.log_queued(group, |queue, now, to| queue.trim(place, now, to)),
            Ok(Some(_))
        ) {
            return;
        }
    }
}

fn read(
    groups: &mut Groups,
    group: GroupOrdinal,
    acknowledged: Option<(u64, u64)>,
    records: &mut Vec<Vec<u8>>,
) -> Result<(), NotLogged> {
    let mut delivered = groups.queue(group).expect("it runs").delivered();
    if let Some((position, time_micros)) =
        acknowledged.filter(|(position, _)| *position > delivered.position)
    {
        // **Rule F5.** After `forebay recover`, a position can belong to another record.
        let place = groups.place_at(group, position)?;
        delivered = place
            .filter(|it| (it.position, it.time_micros) == (position, time_micros))
            .unwrap_or(delivered);
    }
    let bytes_max = if groups.lacks_space(group, 0) { FULL_READ_BYTES_MAX } else { READ_BYTES_MAX };
    let (mut bytes, mut next_micros) = (0, groups.unix_micros());
    let end = groups.store.queued(group, delivered.position + 1, false, &mut |record| {
        next_micros = next_micros.min(record.place().time_micros);
        bytes += record.bytes().len();
        records.push(record.bytes().to_vec());
        if bytes < bytes_max && records.len() < ROWS_MAX { Visit::Continue } else { Visit::Stop }
    });
    if planted::has(Flaw::DeliverInFlight) && end == RangeEnd::Exhausted {
        let position = delivered.position + 1 + records.len() as u64;
        let (key, mut record) = (queue_key(groups.store.groups.id(group), position), Vec::new());
        if let Current::Item { .. } = groups.store.current(group, &key, &mut record) {
            records.push(record);
        }
    }
    if records.is_empty() {
        crate::shard::groups::feeds::read(end)?;
    }
    let (queue, is_watched) = groups.queue_mut(group).expect("it runs");
    queue.note_delivered(delivered, next_micros);
    *is_watched |= records.is_empty();
    // On a full disk, the next deliveries need the space of these records.
    let is_urgent = queue.state().trimmed.position < queue.due().min(queue.trimmable())
        && groups.is_disk_full(group);
    groups.queues.has_news = true;
    tidy(groups, group, if is_urgent { 1 } else { TRIM_ROWS_MAX });
    Ok(())
}

/// See [`ChangeReply::version`].
pub(super) fn version(groups: &mut Groups, group: GroupOrdinal) -> Result<u64, NotLogged> {
    groups.readable(group)?;
    let place = groups.place_at(group, u64::MAX)?;
    Ok(place.ok_or_else(|| unfit("the configuration is not applied yet"))?.time_micros)
}

/// Visits the next applied rows. Returns the last key, unless the partition ends there.
pub(super) fn slice(
    groups: &mut Groups,
    group: GroupOrdinal,
    after: &[u8],
    mut visit: impl FnMut(&[u8], &[u8]),
) -> Result<Option<Vec<u8>>, Unread> {
    let (mut last, mut rows, mut bytes) = (Vec::new(), 0, 0);
    let end = groups.store.range(
        group,
        Bound::Excluded(after),
        Bound::Unbounded,
        false,
        &mut |key, value| {
            visit(key, value);
            key.clone_into(&mut last);
            (rows, bytes) = (rows + 1, bytes + key.len() + value.len());
            if bytes < READ_BYTES_MAX && rows < ROWS_MAX { Visit::Continue } else { Visit::Stop }
        },
    );
    match end {
        RangeEnd::Exhausted => Ok(None),
        RangeEnd::Wait(page) if rows == 0 => Err(Unread::Wait(page)),
        RangeEnd::Damaged if rows == 0 => Err(Unread::Damaged),
        _ => Ok(Some(last)),
    }
}

fn fetch(
    groups: &mut Groups,
    group: GroupOrdinal,
    keys: Vec<Vec<u8>>,
    rows: &mut Rows,
) -> Result<(), NotLogged> {
    let mut bytes = 0;
    for (at, key) in keys.iter().enumerate().take(ROWS_MAX) {
        let found =
            check_key(groups, group, key).map_err(NotLogged::from).and_then(|_| {
                match groups.store.get(group, key) {
                    Read::Item(value) => Ok(value.to_vec()),
                    Read::Absent => Ok(Vec::new()),
                    Read::Wait(page) => Err(Unread::Wait(page).into()),
                    Read::Damaged => Err(Unread::Damaged.into()),
                }
            });
        match found {
            Ok(value) if bytes < READ_BYTES_MAX => {
                bytes += value.len();
                rows.push((key.clone(), value));
            }
            Ok(_) => break,
            Err(reason) => {
                prefetch(groups, group, keys[at + 1..].iter().map(Vec::as_slice));
                return if at == 0 { Err(reason) } else { Ok(()) };
            }
        }
    }
    Ok(())
}

fn sweep(
    groups: &mut Groups,
    group: GroupOrdinal,
    mut after: Vec<u8>,
    now_micros: u64,
    reply: &mut ChangeReply,
) -> Result<(), NotLogged> {
    let config = groups.queue(group).expect("it runs").config().clone();
    let own_micros = if planted::has(Flaw::ExpireByStampTime) {
        groups.unix_micros()
    } else {
        groups.expiry_micros()
    };
    let (now_micros, mut expired) = (now_micros.min(own_micros), Vec::new());
    reply.next = slice(groups, group, &after, |key, value| {
        expired.extend(config.is_expired(value, now_micros).then(|| key.to_vec()));
    })?;
    for key in expired {
        // **Rule F4.** A write in flight may have renewed it. **Rule F16.** So may a transaction.
        let is_locked = groups.locks(group).is_some_and(|locks| locks.is_locked(&key));
        let is_in_flight =
            groups.store.is_in_flight(group, &key) && !planted::has(Flaw::ExpireStale);
        if !is_locked && !is_in_flight {
            if !matches!(groups.expire(group, &key), Ok(Some(_))) {
                reply.next = Some(after);
                break;
            }
            reply.count += 1;
        }
        after = key;
    }
    Ok(())
}
