//! Reads a partition in slices, and deletes the rows that have expired. The partition's
//! [sweeper](forebay_core::sweep) chooses the slices.
//!
//! A slice that misses the cache requests the pages of the next few slices, and starts again when they have arrived.
//! So it proposes nothing before it has read everything.

use std::ops::Bound;

use forebay_core::changes::Cause;
use forebay_core::changes::Config;
use forebay_core::changes::rows::sweep_key;
use forebay_core::derived::Row;
use forebay_core::derived::stream::{self, Entry, Record};
use forebay_core::entry::Write;
use forebay_core::key::KeyRef;
use forebay_core::message::{ChangeReply, ErrorCode};
use forebay_core::planted::{self, Bug};
use forebay_core::space::Claim;
use forebay_core::sweep::{Deferral, Due, Horizon, LARGE_PARTITION_BYTES, Sweeper, Swept};
use forebay_core::time::Nanos;
use forebay_core::trim::{TRIM_BYTES_MAX, Trim};
use forebay_storage::store::{Current, GroupOrdinal, LongReads, RangeEnd, Read, Visit};

use super::feed::{NotLogged, STALLED};
use super::queue::{READ_BYTES_MAX, ROWS_MAX, check_key, prefetch};
use crate::partition::{Blocked, ItemWrite, LedSweeper, completed};
use crate::refusal::Refusal;
use crate::replication::Proposal;
use crate::shard::Caller;
use crate::shard::groups::Groups;
use crate::shard::request::dispatch::Outcome;
use crate::shard::request::waiting::Wait;

/// How long a slice waits for pages before it ends early.
const PAGE_WAIT_NANOS: u64 = 200 * Nanos::PER_MILLI;

/// Visits the next applied rows. Returns the last key, unless the partition ends there.
pub(super) fn slice(
    groups: &mut Groups,
    caller: Caller,
    group: GroupOrdinal,
    after: &[u8],
    mut visit: impl FnMut(&[u8], &[u8]),
) -> Result<Option<Vec<u8>>, Blocked> {
    slice_up_to(groups, caller, group, (after, None), |key, value| {
        visit(key, value);
        Visit::Continue
    })
}

/// Like [`slice()`], up to and including the key `end`, which it returns if no row is left.
pub(super) fn slice_up_to(
    groups: &mut Groups,
    caller: Caller,
    group: GroupOrdinal,
    (after, end): (&[u8], Option<&[u8]>),
    mut visit: impl FnMut(&[u8], &[u8]) -> Visit,
) -> Result<Option<Vec<u8>>, Blocked> {
    let (mut last, mut rows, mut bytes) = (after.to_vec(), 0, 0);
    let to = end.map_or(Bound::Unbounded, Bound::Included);
    let ended = groups.store.range(group, Bound::Excluded(after), to, false, &mut |key, value| {
        let next = visit(key, value);
        key.clone_into(&mut last);
        (rows, bytes) = (rows + 1, bytes + key.len() + value.len());
        if bytes < READ_BYTES_MAX && rows < ROWS_MAX { next } else { Visit::Stop }
    });
    // In a small or busy cache, the next pages could displace those that were read.
    let may_wait = groups.now.since(caller.arrived_at) < PAGE_WAIT_NANOS
        && bytes < LongReads(&mut groups.store).read_ahead_bytes();
    match ended {
        RangeEnd::Exhausted => Ok(end.map(<[u8]>::to_vec)),
        // Not before the first row, which is all that a sweep reads of a stream shard.
        RangeEnd::Wait(page) if may_wait && rows > 0 => Err(Blocked::Page(
            LongReads(&mut groups.store).read_ahead(group, &last).unwrap_or(page),
        )),
        RangeEnd::Wait(page) if rows == 0 => Err(Blocked::Page(page)),
        RangeEnd::Damaged if rows == 0 => Err(Blocked::damaged()),
        _ => Ok(Some(last)),
    }
}

/// Takes the next step of the group's sweep.
pub(super) fn sweep(
    groups: &mut Groups,
    caller: Caller,
    group: GroupOrdinal,
    now_micros: u64,
    reply: &mut ChangeReply,
) -> Result<(), NotLogged> {
    if groups.replica(group).is_splitting() {
        return Err(Refusal::at_fence(group).into());
    }
    let config = groups.queue(group).expect("it runs").config().clone();
    let own_micros = if planted::has(Bug::ExpireByStampTime) {
        groups.unix_micros()
    } else {
        groups.expiry_micros()
    };
    let horizon = Horizon::of(&config, now_micros.min(own_micros));
    let (partition, log) = &mut groups.loaded(group);
    if partition.update_sweeper(log).is_none() {
        return Ok(());
    }
    groups.agenda.sweeps.check_soon(group, groups.now);
    Step { groups, caller, group, config, horizon, own_micros, reply }.run()
}

/// One request of a sweep.
struct Step<'a> {
    groups: &'a mut Groups,
    caller: Caller,
    group: GroupOrdinal,
    config: Config,
    horizon: Horizon,
    own_micros: u64,
    reply: &'a mut ChangeReply,
}

/// A row that a slice has found expired.
struct Expired {
    key: Vec<u8>,
    due: Due,
    bytes: u64,
    /// Of the rows before it that stay.
    kept_bytes: u64,
}

impl Step<'_> {
    fn led(&mut self) -> &mut LedSweeper {
        self.groups.loaded(self.group).0.sweeper.as_mut().expect("the request has made it")
    }

    fn sweeper(&mut self) -> &mut Sweeper {
        &mut self.led().sweeper
    }

    fn run(mut self) -> Result<(), NotLogged> {
        let (group, horizon, now) = (self.group, self.horizon, self.groups.now);
        let cursor_key = sweep_key(self.groups.store.groups.id(group));
        if let Some(mark) = self.led().starts_after {
            if self.groups.is_ahead(mark) {
                return Err(NotLogged::Later(Outcome::Wait(Wait::Chosen(mark), None)));
            }
            let cursor = match self.groups.store.get(group, &cursor_key, &mut Vec::new()) {
                Read::Item(cursor) => cursor.to_vec(),
                Read::Wait(page) => return Err(Blocked::Page(page).into()),
                Read::Absent | Read::Damaged => Vec::new(),
            };
            self.sweeper().resume(cursor);
            self.led().starts_after = None;
        }
        self.led().notify_at = now;
        let keys: Vec<_> =
            self.sweeper().purgeable(horizon).take(ROWS_MAX).map(<[u8]>::to_vec).collect();
        if !keys.is_empty() {
            self.purge(&keys)?;
            self.reply.next = Some(self.sweeper().cursor().to_vec());
        } else if let Some((after, end)) = self.sweeper().next_slice(horizon, now) {
            let applied = self.groups.store.groups.applied_slot(group);
            let swept = self.sweep_slice(after, end.as_deref())?;
            self.reply.version += swept.kept_bytes + swept.deleted_bytes;
            self.reply.next.clone_from(&swept.last);
            self.sweeper().note_swept(swept, applied, now);
        }
        if let Some(cursor) = self.sweeper().cursor_to_store().map(<[u8]>::to_vec)
            && let Ok(Some(_)) = self
                .groups
                .claiming(Claim::Release, |it| it.propose_row(group, &cursor_key, Some(&cursor)))
        {
            self.sweeper().note_cursor_stored();
        }
        Ok(())
    }

    /// Deletes an expired row, unless something may be about to renew it.
    fn delete(&mut self, key: &[u8]) -> Result<bool, NotLogged> {
        // **Rule (renewed items).** A write in flight may have renewed it. **Rule (committed writes).** So may a
        // transaction.
        if self.groups.partition(self.group).is_some_and(|it| it.locks.is_locked(key))
            || self.groups.store.is_in_flight(self.group, key) && !planted::has(Bug::ExpireStale)
        {
            return Ok(false);
        }
        // Deletes free space, so on a full disk they do not yield.
        if !(self.groups.admits_elastic(key.len())
            || self.groups.is_overdue(self.caller)
            || self.groups.replica(self.group).is_disk_full())
        {
            return Err(STALLED);
        }
        self.groups.propose(self.group, ItemWrite::new(key, None, Cause::Expiry))?;
        self.groups.store.checkpointer.set_within_batch(true);
        Ok(true)
    }

    /// Purges the first of the tombstones that the sweeper remembers.
    fn purge(&mut self, keys: &[Vec<u8>]) -> Result<(), NotLogged> {
        self.groups.readable(self.group)?;
        for (at, key) in keys.iter().enumerate() {
            match self.purge_key(key) {
                Ok(stays) => self.sweeper().note_purged(stays),
                Err(reason) => {
                    let rest = keys[at..].iter().map(Vec::as_slice);
                    prefetch(self.groups, self.group, rest);
                    return if at == 0 { Err(reason) } else { Ok(()) };
                }
            }
        }
        Ok(())
    }

    /// Returns whether a slice has to look at the key later.
    fn purge_key(&mut self, key: &[u8]) -> Result<bool, NotLogged> {
        // A split may have taken it.
        if check_key(self.groups, self.group, key).is_err() {
            return Ok(true);
        }
        let mut value = Vec::new();
        match self.groups.store.current(self.group, key, &mut value) {
            Current::Wait(page) => Err(Blocked::Page(page).into()),
            Current::Damaged => Ok(true),
            Current::Absent { .. } => Ok(false),
            Current::Item { .. } => {
                self.reply.version += (key.len() + value.len()) as u64;
                let due = Due::of(&self.config, key, &value, self.own_micros);
                Ok(due.version < self.horizon.floor && !self.delete(key)?)
            }
        }
    }

    fn sweep_slice(&mut self, after: Vec<u8>, end: Option<&[u8]>) -> Result<Swept, NotLogged> {
        let (mut swept, mut expired, mut record) = (Swept::default(), Vec::new(), None);
        let is_large = self.groups.store.groups.stats(self.group).bytes >= LARGE_PARTITION_BYTES;
        let (defers, mut kept) = (is_large && self.config.base().is_some(), Vec::new());
        swept.last =
            slice_up_to(self.groups, self.caller, self.group, (&after, end), |key, value| {
                let due = Due::of(&self.config, key, value, self.own_micros);
                let bytes = (key.len() + value.len()) as u64;
                if let Config::Stream { retention_micros, .. } = self.config
                    && let Some(Entry::Record(it)) = stream::entry_of(key, value)
                    && !it.is_stub()
                {
                    let cutoff_micros = self.horizon.now_micros.saturating_sub(retention_micros);
                    record = Some((key.to_vec(), due, it.time_micros..cutoff_micros));
                    self.reply.version += bytes;
                    return Visit::Stop;
                }
                if due.is_past(self.horizon) {
                    expired.push(Expired {
                        key: key.to_vec(),
                        due,
                        bytes,
                        kept_bytes: swept.kept_bytes,
                    });
                } else {
                    (swept.due, swept.kept_bytes) = (swept.due.min(due), swept.kept_bytes + bytes);
                    swept.dead_bytes += due.dead_bytes(key);
                    kept.extend(defers.then_some((due.time_micros, bytes)));
                }
                Visit::Continue
            })?;
        (swept.after, swept.deferral) = (after, Deferral::of(kept, self.own_micros));
        match (record, expired.last()) {
            (None, _) => {}
            // The next slice has the stream shard.
            (Some(_), Some(row)) => swept.last = Some(row.key.clone()),
            (Some((key, due, times)), None) => {
                let shard = KeyRef::trusted(&key).partition_prefix();
                let (last, due) = match times.is_empty() {
                    true => (entry_key(shard, u64::MAX), due),
                    false => self.trim_shard(shard, times.start, times.end)?,
                };
                (swept.last, swept.due) = (Some(last), swept.due.min(due));
            }
        }
        for (at, row) in expired.iter().enumerate() {
            match self.delete(&row.key) {
                Ok(true) => {
                    swept.deleted_bytes += row.bytes;
                    self.reply.count +=
                        u64::from(self.config.base().is_some() && row.due.version == u64::MAX);
                }
                Ok(false) => swept.due = swept.due.min(row.due),
                Err(reason) if at == 0 => return Err(reason),
                Err(_) => {
                    let done = &expired[at - 1];
                    (swept.last, swept.kept_bytes) = (Some(done.key.clone()), done.kept_bytes);
                    break;
                }
            }
        }
        Ok(swept)
    }

    /// Deletes a stream shard's first records, from the one at `first_micros` on and before `cutoff_micros`. The last of
    /// them becomes a stub (**Rule (stream checkpoints)**). Returns its key, and when it is due.
    fn trim_shard(
        &mut self,
        shard: &[u8],
        first_micros: u64,
        mut cutoff_micros: u64,
    ) -> Result<(Vec<u8>, Due), NotLogged> {
        let (group, first) = (self.group, entry_key(shard, first_micros));
        let (end, bytes) = loop {
            let end = entry_key(shard, cutoff_micros);
            match LongReads(&mut self.groups.store)
                .bytes_between(group, &first, &end)
                .map_err(Blocked::Page)?
            {
                bytes if bytes <= TRIM_BYTES_MAX => break (end, bytes),
                _ => cutoff_micros = first_micros.midpoint(cutoff_micros + 1),
            }
        };
        let (mut stub, mut has_older) = (None, false);
        let (from, to) = (Bound::Included(shard), Bound::Excluded(&end[..]));
        completed(self.groups.store.range(group, from, to, true, &mut |key, value| {
            has_older = stub.is_some();
            stub = stub.or_else(|| stub_of(key, value));
            if has_older { Visit::Stop } else { Visit::Continue }
        }))?;
        if has_older && !self.groups.store.checkpointer.may_trim() {
            let words = "earlier trims are waiting for a checkpoint";
            return Err(Refusal::constant(ErrorCode::Overloaded, words).into());
        }
        let (kept, due) = self.store_stub(shard, stub)?;
        if let Some(key) = Trim::before(&kept).filter(|_| has_older).map(Trim::key)
            && !self.groups.store.is_in_flight(group, &key)
        {
            let entry = Proposal::Write(Write { key: &key, item: None });
            let trimmed = self.groups.loaded(group).1.trimming(bytes, |log| log.append(entry));
            trimmed.map_err(|blocked| self.groups.on_blocked(group, blocked, None))?;
        }
        Ok((kept, due))
    }

    /// Precedes the deletion of older records, because any later entry may be lost with this leader.
    fn store_stub(
        &mut self,
        shard: &[u8],
        stub: Option<Record<'_>>,
    ) -> Result<(Vec<u8>, Due), NotLogged> {
        let stub = stub.ok_or_else(Refusal::malformed)?;
        let kept = entry_key(shard, stub.time_micros);
        let row =
            Row { version: stub.time_micros, payload: &Entry::Record(stub).to_bytes() }.to_bytes();
        if !planted::has(Bug::TrimWithoutStub) {
            let propose = |it: &mut Groups| it.propose_row(self.group, &kept, Some(&row));
            self.groups.claiming(Claim::Release, propose)?.ok_or(STALLED)?;
        }
        self.groups.store.checkpointer.set_within_batch(true);
        let due = Due::of(&self.config, &kept, &row, self.own_micros);
        Ok((kept, due))
    }
}

/// The stub that would replace this row, if it is a stream's record.
fn stub_of(key: &[u8], value: &[u8]) -> Option<Record<'static>> {
    if let Entry::Record(it) = stream::entry_of(key, value)? { Some(it.stub()) } else { None }
}

/// The key of an entry, from the common prefix of its stream shard's keys.
fn entry_key(shard: &[u8], time_micros: u64) -> Vec<u8> {
    [shard, &time_micros.to_be_bytes()].concat()
}
