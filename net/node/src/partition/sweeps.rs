//! A partition's [sweeper](forebay_core::sweep): shows it each write, and notifies the pump when a sweep is due.

use std::collections::BTreeSet;

use forebay_core::changes::rows::Compound;
use forebay_core::changes::{Cause, Config};
use forebay_core::derived::Row;
use forebay_core::entry::Write;
use forebay_core::ids::IdMap;
use forebay_core::sweep::{Due, Horizon, Sweeper, Urgency};
use forebay_core::time::Nanos;
use forebay_storage::store::{Current, GroupOrdinal};

use super::{ItemWrite, Log, Mark, Partition, ReplicaView};

/// While a shard's sweepers use less memory, each may have an eighth of it. Beyond that, they get equal shares.
const MEMORY_BYTES: usize = 32 << 20;
/// The delay between a change and the partition's next check.
const SOON_NANOS: u64 = 100 * Nanos::PER_MILLI;
/// The longest interval between checks, which bounds how late an idle stream shard closes.
const IDLE_NANOS_MAX: u64 = 60 * Nanos::PER_SECOND;
/// The interval at which a notification is repeated, in case it was lost.
const REPEAT_NANOS: u64 = 5 * Nanos::PER_SECOND;
/// The new tombstones that one write looks at. The floor rises in steps, and the next writes catch up with each.
const NEW_TOMBSTONES_MAX: usize = 8;

/// A partition's sweeper, for one term.
#[derive(Debug)]
pub(crate) struct LedSweeper {
    pub(crate) sweeper: Sweeper,
    /// Until its first slice: the last write that it was not shown.
    pub(crate) starts_after: Option<Mark>,
    pub(crate) notify_at: Nanos,
    /// Its part of [`SweepTimers::used_bytes`].
    counted_bytes: usize,
}

/// When each partition of a shard checks its sweeper, and how much memory the sweepers use.
#[derive(Debug, Default)]
pub(crate) struct SweepTimers {
    sweepers: usize,
    used_bytes: usize,
    check_at: IdMap<GroupOrdinal, Nanos>,
    /// The same in order of time.
    checks: BTreeSet<(Nanos, GroupOrdinal)>,
    /// The wall clock's offset with which those times were computed.
    zero_micros: u64,
}

impl SweepTimers {
    fn check_by(&mut self, group: GroupOrdinal, at: Nanos) {
        let known = self.check_at.entry(group).or_insert(Nanos(u64::MAX));
        if at < *known {
            self.checks.remove(&(std::mem::replace(known, at), group));
            self.checks.insert((at, group));
        }
    }

    /// Notes that the partition's sweep may have become due.
    pub(crate) fn check_soon(&mut self, group: GroupOrdinal, now: Nanos) {
        self.check_by(group, now + SOON_NANOS);
    }

    #[inline]
    pub(crate) fn next_at(&self) -> Option<Nanos> {
        self.checks.first().map(|(at, _)| *at)
    }

    /// Takes the next partition whose check is due. After a step of the wall clock, all are checked soon.
    pub(crate) fn pop_due(&mut self, now: Nanos, expiry_micros: u64) -> Option<GroupOrdinal> {
        let zero_micros = expiry_micros.saturating_sub(now.0 / Nanos::PER_MICRO);
        if zero_micros.abs_diff(self.zero_micros) > 1_000_000 {
            self.zero_micros = zero_micros;
            self.checks.clone().into_iter().for_each(|(_, group)| self.check_soon(group, now));
        }
        self.next_at().filter(|at| *at <= now)?;
        let (_, group) = self.checks.pop_first()?;
        self.check_at.remove(&group);
        Some(group)
    }

    /// Takes the partition's sweeper, and stops counting its memory.
    pub(crate) fn release(&mut self, partition: &mut Partition) -> Option<Box<LedSweeper>> {
        let led = partition.sweeper.take()?;
        (self.sweepers, self.used_bytes) = (self.sweepers - 1, self.used_bytes - led.counted_bytes);
        Some(led)
    }
}

impl Partition {
    /// Creates, replaces or drops the sweeper, as the configuration requires.
    pub(crate) fn update_sweeper(&mut self, log: &mut Log<'_>) -> Option<&mut LedSweeper> {
        let mut known = log.agenda.sweeps.release(self);
        let config = self.changes.queue().filter(|_| log.replica().leads())?.config();
        let mut led = match known.take_if(|it| it.sweeper.follows(config, log.expiry_micros)) {
            Some(known) => known,
            None => Box::new(LedSweeper {
                sweeper: Sweeper::new(config, 0, log.now)?,
                starts_after: Some(log.last_mark()),
                notify_at: log.now,
                counted_bytes: 0,
            }),
        };
        let all = &mut log.agenda.sweeps;
        led.counted_bytes = led.sweeper.used_bytes();
        (all.sweepers, all.used_bytes) = (all.sweepers + 1, all.used_bytes + led.counted_bytes);
        let shares = if all.used_bytes < MEMORY_BYTES { 8 } else { 3 * all.sweepers };
        led.sweeper.memory_bytes = MEMORY_BYTES / shares;
        Some(self.sweeper.insert(led))
    }

    /// Shows the sweeper the write that was proposed last.
    #[inline]
    pub(super) fn note_for_sweeps(
        &mut self,
        log: &mut Log<'_>,
        write: Write<'_>,
        record: Option<Compound<'_>>,
    ) {
        if self.sweeper.is_none() || self.update_sweeper(log).is_none() {
            return;
        }
        // In a global table, a delete stores a tombstone.
        let tombstone = || if let Compound::Queue(it) = record? { it.write()?.item } else { None };
        let Some(value) = write.item.or_else(tombstone) else { return };
        let due = Due::of(self.queue().config(), write.key, value, log.expiry_micros);
        if let Some(led) = self.sweeper.as_mut().filter(|_| due != Due::NEVER) {
            let slot = log.replication.last_slot(log.group);
            led.sweeper.note_write(
                (write.key, (write.key.len() + value.len()) as u64),
                due,
                slot,
                log.store.groups.applied_slot(log.group),
                log.now,
            );
            log.agenda.sweeps.check_soon(log.group, log.now);
        }
    }

    /// Purges the expired tombstones that cost no page of their own, after a write of `key` to an index: those that no
    /// checkpoint has frozen yet, and in a busy index those in the leaf that the write rewrites anyway. The purges
    /// are logged, so replicas have the same rows at every slot. What cannot be purged now is left to the sweeper,
    /// which also learns by how much the row's payload has grown.
    pub(crate) fn purge_beside(&mut self, log: &mut Log<'_>, key: &[u8], grown_bytes: i64) {
        let Config::Index { floor, .. } = *self.queue().config() else { return };
        let Some(led) = &mut self.sweeper else { return };
        led.sweeper.note_resized(key, grown_bytes);
        if log.replica().is_splitting() {
            return;
        }
        // **Rule (index floor).**
        let expired_version = |value: &[u8]| {
            let row = Row::parse(value)?;
            (row.payload.is_empty() && row.version < floor).then_some(row.version)
        };
        let new = std::iter::from_fn(|| led.sweeper.take_expired(floor)).take(NEW_TOMBSTONES_MAX);
        let mut keys = Vec::from_iter(
            new.filter(|key| log.store.memtable.is_unfrozen(log.group, key, &log.store.groups)),
        );
        if led.sweeper.is_busy(log.now) {
            let is_expired = |value: &[u8]| expired_version(value).is_some();
            keys.extend(log.store.pages.keys_near(log.group, key, &log.store.groups, is_expired));
        }
        for key in keys {
            // **Rule (renewed items).** The key may have been written since it had the tombstone.
            let mut value = Vec::new();
            if log.store.current(log.group, &key, &mut value)
                == (Current::Item { in_flight: false })
                && let Some(version) = expired_version(&value)
            {
                let purged = self.propose(log, ItemWrite::new(&key, None, Cause::Expiry));
                let (Ok(_), Some(led)) = (purged, &mut self.sweeper) else { return };
                led.sweeper.note_purged_by_write(version, &key);
            }
        }
    }

    /// None unless the partition needs a sweep now.
    pub(crate) fn sweep_urgency(
        &self,
        replica: ReplicaView<'_>,
        expiry_micros: u64,
    ) -> Option<Urgency> {
        let horizon = Horizon::of(self.changes.queue()?.config(), expiry_micros);
        let urgency = self.sweeper.as_ref()?.sweeper.urgency(horizon, replica.now);
        urgency.filter(|_| !replica.tables.is_retired(replica.group))
    }

    /// Notifies the pump if a sweep is due, closes an old stream shard, and sets the timer again.
    pub(crate) fn on_sweep_timer(&mut self, log: &mut Log<'_>) {
        self.update_sweeper(log);
        let Some(queue) = self.changes.queue().filter(|_| log.replica().leads()) else { return };
        let horizon = Horizon::of(queue.config(), log.expiry_micros);
        if queue.is_shard_over(log.replica().epoch(), log.unix_micros) {
            self.tidy(log, true);
        }
        let is_due = self.sweep_urgency(log.replica(), log.expiry_micros).is_some();
        let nanos = match &mut self.sweeper {
            None => IDLE_NANOS_MAX,
            Some(led) if !is_due => led.sweeper.idle_nanos(horizon, log.now),
            Some(led) => {
                if led.notify_at <= log.now {
                    led.notify_at = log.now + REPEAT_NANOS;
                    log.agenda.report_status(log.group);
                }
                REPEAT_NANOS
            }
        };
        // Rounded, so that one turn checks many partitions.
        let at = (log.now.0 + nanos.clamp(1, IDLE_NANOS_MAX)).next_multiple_of(SOON_NANOS);
        log.agenda.sweeps.check_by(log.group, Nanos(at));
    }
}
