//! The pacer: how much of a checkpoint's [headroom](super::pacing) writes may have used by now.
//!
//! ```text
//!   allowed  1 ┤                 . · ˙      every tick adds  (1 − allowed) × tick / time left
//!              │           . · ˙
//!              │     . · ˙
//!   head start ┤ · ˙
//!              └──────── merge ──────┴ flush ┘
//! ```
//!
//! The time left comes from the measured merge rate: that of this checkpoint so far, starting from that of the
//! previous one. The allowance therefore grows evenly through a slow read, the flush and the superblock, during
//! which the merge makes no progress. An estimate that is too high costs nothing, because the allowance never lags
//! behind the progress itself.
//!
//! The head start absorbs bursts. It is what the previous checkpoint left unused, plus what idle time has added, so
//! saturated writes do not get a new burst with every checkpoint.

use forebay_core::time::Nanos;

/// The most that writes may run ahead of the pace: before the checkpoint has done anything, or by their priority. It
/// exceeds a sweep's batch, by which any tenant can overdraw.
pub(super) const HEAD_START: f64 = 0.25;
/// The merge should be done when this part of the room is used.
pub(super) const DONE_AT: f64 = 0.8;
/// Writes are released in groups, which share a log batch: each batch takes whole blocks and a flush.
const TICK_NANOS: u64 = Nanos::PER_MILLI;
/// Under a slow merge, a tick lasts for so many entries, or most batches would be padding.
const TICK_ENTRIES: f64 = 64.0;
/// A short merge keeps short ticks, or writes would wait for much of it.
const TICKS_MIN: f64 = 64.0;
const TICK_NANOS_MAX: u64 = 8 * Nanos::PER_MILLI;
/// The previous checkpoint's rate weighs as much as this part of the current one.
const PREVIOUS_WEIGHT: f64 = 0.1;
/// This part of the merge time is added to the time left, so that a slow flush finds room left.
const MARGIN: f64 = 0.05;

/// Releases a checkpoint's headroom over time. Amounts are parts of the room.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Pacer {
    allowed: f64,
    allowed_at_begin: f64,
    entries: f64,
    begun_at: Nanos,
    ticked_at: Nanos,
    /// When the last page was written, once it has been.
    merged_at: Option<Nanos>,
    previous: Measured,
    /// The previous checkpoint ended with writes waiting, and the store has had no turn since.
    is_saturated: bool,
    /// Writes belong to a trim or to a sweep's admitted batch, and are not paced.
    pub(super) is_within_batch: bool,
}

/// What the previous checkpoint took, and what it left.
#[derive(Clone, Copy, Debug, Default)]
struct Measured {
    /// 0 until a checkpoint has merged entries.
    nanos_per_entry: f64,
    /// From the last page to the durable superblock.
    flush_nanos: u64,
    total_nanos: u64,
    ended_at: Nanos,
    unused: f64,
}

impl Pacer {
    /// A checkpoint of `entries` begins, with `used` of its room already taken.
    pub(super) fn begin(&mut self, entries: usize, used: f64, now: Nanos) {
        let Measured { unused, ended_at, total_nanos, .. } = self.previous;
        let idle = now.since(ended_at) as f64 / total_nanos.max(1) as f64;
        self.allowed = used + (unused + idle).min(HEAD_START);
        self.allowed_at_begin = self.allowed;
        self.entries = entries as f64;
        (self.begun_at, self.ticked_at, self.merged_at) = (now, now, None);
    }

    /// How much of the room writes may have used.
    pub(super) fn allowed(&self) -> f64 {
        self.allowed
    }

    /// The same for a tenant of this [priority](super::shares).
    pub(super) fn allowed_with(&self, priority: f64) -> f64 {
        self.allowed + priority * (1.0 - self.allowed).clamp(0.0, HEAD_START)
    }

    /// When [`Pacer::tick`] is due.
    pub(super) fn next_tick(&self) -> Nanos {
        let entries = TICK_ENTRIES.min(self.entries / TICKS_MIN);
        let nanos = (entries * self.previous.nanos_per_entry) as u64;
        self.ticked_at + nanos.clamp(TICK_NANOS, TICK_NANOS_MAX)
    }

    /// Raises the allowance. `progress` is the merged and written part of the entries; None after the last page.
    pub(super) fn tick(&mut self, progress: Option<f64>, now: Nanos) {
        if progress.is_none() {
            self.merged_at.get_or_insert(now);
        }
        let progress = progress.unwrap_or(1.0);
        let passed = now.since(std::mem::replace(&mut self.ticked_at, now)) as f64;
        let by_time = self
            .nanos_left(progress, now)
            .map_or(0.0, |left| self.allowed + (1.0 - self.allowed) * passed / (left + passed));
        let by_progress = self.allowed_at_begin + (DONE_AT - self.allowed_at_begin) * progress;
        self.allowed = self.allowed.max(by_time).max(by_progress);
    }

    /// The estimated time until the checkpoint ends; None without a measured rate.
    fn nanos_left(&self, progress: f64, now: Nanos) -> Option<f64> {
        let Measured { nanos_per_entry, flush_nanos, .. } = self.previous;
        if let Some(merged_at) = self.merged_at {
            let flush_nanos = flush_nanos.max(now.since(merged_at));
            return Some(flush_nanos as f64 + MARGIN * merged_at.since(self.begun_at) as f64);
        }
        let expected = Some(nanos_per_entry * self.entries).filter(|nanos| *nanos > 0.0)?;
        let elapsed = now.since(self.begun_at) as f64;
        let merge_nanos = (elapsed + PREVIOUS_WEIGHT * expected) / (progress + PREVIOUS_WEIGHT);
        Some((1.0 - progress + MARGIN) * merge_nanos + flush_nanos as f64)
    }

    /// The checkpoint has ended, with `used` of its room taken.
    pub(super) fn end(&mut self, used: f64, now: Nanos) {
        let (previous, merged_at) = (&mut self.previous, self.merged_at.unwrap_or(now));
        if self.entries > 0.0 {
            previous.nanos_per_entry = merged_at.since(self.begun_at) as f64 / self.entries;
            previous.flush_nanos = now.since(merged_at);
            previous.total_nanos = now.since(self.begun_at);
        }
        previous.ended_at = now;
        previous.unused = (self.allowed - used).max(0.0);
        self.is_saturated = used > self.allowed;
    }

    /// Whether writes go on waiting between two checkpoints. Otherwise all that wait would enter in that one turn,
    /// and on a follower that is the leader's whole window.
    pub(super) fn is_saturated(&self) -> bool {
        self.is_saturated
    }

    /// The same, and ends that wait: the next checkpoint begins now.
    pub(super) fn take_saturated(&mut self) -> bool {
        std::mem::take(&mut self.is_saturated)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Runs a checkpoint whose room writes use up at once. `progress` says how far the merge is after so many
    /// milliseconds; a flush of 50 ms follows. Returns what each millisecond released, the head start first.
    fn saturate(pacer: &mut Pacer, now: &mut Nanos, progress: impl Fn(u64) -> f64) -> Vec<f64> {
        pacer.begin(1_000, 0.0, *now);
        let merge = (1..).map(progress).take_while(|progress| *progress < 1.0);
        let mut released = vec![pacer.allowed()];
        for progress in merge.map(Some).chain([None; 50]) {
            let before = pacer.allowed();
            *now = *now + TICK_NANOS;
            pacer.tick(progress, *now);
            released.push(pacer.allowed() - before);
        }
        pacer.end(pacer.allowed(), *now);
        released
    }

    fn steady(millis: u64) -> f64 {
        millis as f64 / 1_000.0
    }

    #[test]
    fn writes_are_released_evenly_through_a_stall_of_the_merge_and_through_the_flush() {
        let (mut pacer, mut now) = (Pacer::default(), Nanos(0));
        saturate(&mut pacer, &mut now, steady);
        let stalls = |millis: u64| steady(millis.min(400) + millis.saturating_sub(500));
        let released = saturate(&mut pacer, &mut now, stalls);
        assert_eq!(released[0], 0.0, "saturated writes get no head start");
        let total: f64 = released.iter().sum();
        assert!((0.9..1.0).contains(&total), "{total}");
        let mean = total / released.len() as f64;
        for (millis, part) in released.iter().enumerate().skip(1) {
            assert!((0.5 * mean..1.3 * mean).contains(part), "{} at {millis} ms", part / mean);
        }
    }

    #[test]
    fn a_merge_of_another_speed_neither_loses_room_nor_runs_out_of_it() {
        for speedup in [0.1, 10.0] {
            let (mut pacer, mut now) = (Pacer::default(), Nanos(0));
            saturate(&mut pacer, &mut now, steady);
            let released = saturate(&mut pacer, &mut now, |millis| speedup * steady(millis));
            let total: f64 = released.iter().sum();
            assert!((DONE_AT..1.0).contains(&total), "{total} at {speedup}");
            let mean = total / released.len() as f64;
            assert!(released[1..].iter().all(|part| *part > 0.1 * mean), "at {speedup}");
        }
    }

    #[test]
    fn a_merge_that_begins_with_a_slow_read_releases_writes_at_about_the_previous_rate() {
        let (mut pacer, mut now) = (Pacer::default(), Nanos(0));
        saturate(&mut pacer, &mut now, steady);
        let released = saturate(&mut pacer, &mut now, |millis| steady(millis.saturating_sub(50)));
        let early: f64 = released[..=50].iter().sum();
        assert!((0.03..0.05).contains(&early), "{early}");
    }

    #[test]
    fn idle_time_restores_the_head_start() {
        let (mut pacer, mut now) = (Pacer::default(), Nanos(0));
        saturate(&mut pacer, &mut now, steady);
        now = now + Nanos::PER_SECOND;
        assert_eq!(saturate(&mut pacer, &mut now, steady)[0], HEAD_START);
    }

    #[test]
    fn only_a_long_and_slow_merge_has_long_ticks() {
        let millis = [(4_096.0, 100e3), (100.0, 100e3), (1e6, 2e3), (1e6, 1e6)].map(
            |(entries, nanos_per_entry)| {
                let previous = Measured { nanos_per_entry, ..Measured::default() };
                Pacer { entries, previous, ..Pacer::default() }.next_tick().0 / Nanos::PER_MILLI
            },
        );
        assert_eq!(millis, [6, 1, 1, 8]);
    }
}
