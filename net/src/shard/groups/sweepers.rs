//! The [sweepers](forebay_core::sweep) of the partitions that this shard leads: shows them each write, and notifies the
//! pump when one is due.

use std::collections::BTreeSet;

use forebay_core::entry::Write;
use forebay_core::ids::{GroupId, IdMap};
use forebay_core::sweep::{Due, Horizon, Sweeper, Urgency};
use forebay_core::time::Nanos;
use forebay_storage::store::GroupOrdinal;

use super::{Groups, Mark, Term};

/// While a shard's sweepers use less memory, each may have an eighth of it. Beyond that, they get equal shares.
const MEMORY_BYTES: usize = 32 << 20;
/// A partition is checked so long after a change.
const SOON_NANOS: u64 = 100 * Nanos::PER_MILLI;
/// And after so long in any case, which bounds how late an idle stream shard closes.
const IDLE_NANOS_MAX: u64 = 60 * Nanos::PER_SECOND;
/// Checks in one turn.
const CHECKS_MAX: usize = 64;
/// A notification is repeated after so long, in case it was lost.
const REPEAT_NANOS: u64 = 5 * Nanos::PER_SECOND;

/// A partition's sweeper, for one term.
#[derive(Debug)]
pub(in crate::shard) struct LedSweeper {
    owner: (GroupId, Term),
    pub(in crate::shard) sweeper: Sweeper,
    /// Until its first slice: the last write that it was not shown.
    pub(in crate::shard) starts_after: Option<Mark>,
    pub(in crate::shard) notify_at: Nanos,
    /// Its part of [`Sweepers::used_bytes`].
    counted_bytes: usize,
}

/// See the module's docs.
#[derive(Debug, Default)]
pub(in crate::shard) struct Sweepers {
    pub(in crate::shard) led: IdMap<GroupOrdinal, Box<LedSweeper>>,
    used_bytes: usize,
    /// When each partition is checked next, and the same in order of time.
    check_at: IdMap<GroupOrdinal, Nanos>,
    checks: BTreeSet<(Nanos, GroupOrdinal)>,
    /// The wall clock's offset with which those times were computed.
    zero_micros: u64,
}

impl Sweepers {
    fn check_by(&mut self, group: GroupOrdinal, at: Nanos) {
        let known = self.check_at.entry(group).or_insert(Nanos(u64::MAX));
        if at < *known {
            self.checks.remove(&(std::mem::replace(known, at), group));
            self.checks.insert((at, group));
        }
    }
}

impl Groups {
    /// Makes, replaces or drops the group's sweeper, as its term and configuration require. Returns whether it has one.
    pub(in crate::shard) fn update_sweeper(&mut self, group: GroupOrdinal) -> bool {
        let known = self.sweepers.led.remove(&group);
        self.sweepers.used_bytes -= known.as_ref().map_or(0, |it| it.counted_bytes);
        let Some(mut led) = self.current_sweeper(group, known) else { return false };
        led.counted_bytes = led.sweeper.used_bytes();
        let all = &mut self.sweepers;
        all.used_bytes += led.counted_bytes;
        let shares = if all.used_bytes < MEMORY_BYTES { 8 } else { 2 * (all.led.len() + 1) };
        led.sweeper.memory_bytes = MEMORY_BYTES / shares;
        all.led.insert(group, led);
        true
    }

    fn current_sweeper(
        &self,
        group: GroupOrdinal,
        known: Option<Box<LedSweeper>>,
    ) -> Option<Box<LedSweeper>> {
        let config = self.leads(group).then(|| self.queue(group))??.config();
        let owner = (self.store.groups.id(group), self.term(group));
        if let Some(mut known) = known
            && known.owner == owner
            && known.sweeper.follows(config, self.expiry_micros())
        {
            return Some(known);
        }
        let sweeper = Sweeper::new(config, 0, self.now)?;
        let starts_after = Some(self.last_mark(group));
        Some(Box::new(LedSweeper {
            owner,
            sweeper,
            starts_after,
            notify_at: self.now,
            counted_bytes: 0,
        }))
    }

    /// Notes that the group's sweep may have become due.
    pub(in crate::shard) fn check_sweep_soon(&mut self, group: GroupOrdinal) {
        self.sweepers.check_by(group, self.now + SOON_NANOS);
    }

    /// Shows the group's sweeper a write that was just proposed.
    #[inline]
    pub(super) fn note_for_sweeps(&mut self, Write { key, item }: Write<'_>, mark: Mark) {
        let Mark::Slot(group, slot, _) = mark else { return };
        if !self.sweepers.led.contains_key(&group) || !self.update_sweeper(group) {
            return;
        }
        let mut tombstone = Vec::new();
        if item.is_none() && self.queue(group).is_some_and(|it| it.config().regions().is_some()) {
            // It is in flight, so this needs no page.
            self.store.current(group, key, &mut tombstone);
        }
        let value = item.unwrap_or(&tombstone);
        let Some(queue) = self.queue(group).filter(|_| !value.is_empty()) else { return };
        let due = Due::of(queue.config(), key, value, self.expiry_micros());
        if let Some(led) = self.sweepers.led.get_mut(&group).filter(|_| due != Due::NEVER) {
            led.sweeper.note_write(key, due, slot, self.store.groups.applied_slot(group));
            self.check_sweep_soon(group);
        }
    }

    /// None unless the group needs a sweep now.
    pub(in crate::shard) fn sweep_urgency(&self, group: GroupOrdinal) -> Option<Urgency> {
        let led = self.sweepers.led.get(&group)?;
        let urgency = led
            .sweeper
            .urgency(Horizon::of(self.queue(group)?.config(), self.expiry_micros()), self.now);
        urgency.filter(|_| !self.tables.is_retired(group))
    }

    /// Notifies the pump of the sweeps that are due, and closes old stream shards. Returns when to check again.
    #[inline]
    pub(in crate::shard) fn check_sweeps(&mut self) -> Option<Nanos> {
        self.sweepers.checks.first()?;
        let zero_micros = self.expiry_micros().saturating_sub(self.now.0 / Nanos::PER_MICRO);
        if zero_micros.abs_diff(self.sweepers.zero_micros) > 1_000_000 {
            self.sweepers.zero_micros = zero_micros;
            self.sweepers
                .checks
                .clone()
                .into_iter()
                .for_each(|(_, group)| self.check_sweep_soon(group));
        }
        for _ in 0..CHECKS_MAX {
            let &(at, group) = self.sweepers.checks.first()?;
            if at > self.now {
                break;
            }
            self.sweepers.checks.pop_first();
            self.sweepers.check_at.remove(&group);
            if let Some(nanos) = self.check_sweep(group) {
                // Rounded, so that one turn checks many partitions.
                let at = (self.now.0 + nanos.clamp(1, IDLE_NANOS_MAX)).next_multiple_of(SOON_NANOS);
                self.sweepers.check_by(group, Nanos(at));
            }
        }
        self.sweepers.checks.first().map(|(at, _)| *at)
    }

    /// Returns the time until the next check, if the group needs one.
    fn check_sweep(&mut self, group: GroupOrdinal) -> Option<u64> {
        self.update_sweeper(group);
        let queue = self.leads(group).then(|| self.queue(group))??;
        let horizon = Horizon::of(queue.config(), self.expiry_micros());
        if queue.is_shard_over(self.epoch(group), self.unix_micros()) {
            self.tidy_log(group);
        }
        let is_due = self.sweep_urgency(group).is_some();
        let Some(led) = self.sweepers.led.get_mut(&group) else { return Some(IDLE_NANOS_MAX) };
        if !is_due {
            return Some(led.sweeper.idle_nanos(horizon, self.now));
        }
        if led.notify_at <= self.now {
            led.notify_at = self.now + REPEAT_NANOS;
            self.queues.stirred.insert(group);
            self.queues.has_news = true;
        }
        Some(REPEAT_NANOS)
    }
}
