//! [`Caller`]: the connection and request that a response belongs to, and what the shard keeps of the
//! request's envelope.

use forebay_core::admission::Units;
use forebay_core::message::{Kind, PageBudget, Report};
use forebay_core::time::Nanos;

use crate::machine::ConnId;
use crate::metrics::Stage;

/// The recipient of a response.
#[derive(Clone, Copy, Debug)]
pub(in crate::shard) struct Caller {
    pub(in crate::shard) conn: ConnId,
    pub(in crate::shard) correlation: u64,
    pub(in crate::shard) kind: Kind,
    /// The table under which the response is counted; 0 for none.
    pub(in crate::shard) table: u64,
    pub(in crate::shard) mode: Mode,
    pub(in crate::shard) report: Report,
    pub(in crate::shard) budget: Option<PageBudget>,
    /// A router has sent it as [sheddable](forebay_core::message::Envelope::is_sheddable).
    pub(in crate::shard) may_be_shed: bool,
    /// The [controller](crate::shard::scheduler::controller) counts the write until its response.
    pub(in crate::shard) is_timed: bool,
    /// The request's wait at its router.
    pub(super) queued_millis: u16,
    /// The request has waited, and the copy of its payload begins with its stamp. A stamp is too large for this struct.
    pub(super) has_saved_stamp: bool,
    /// The capacity consumed so far, in half units.
    pub(super) consumed_halves: u32,
    pub(in crate::shard) arrived_at: Nanos,
    /// The time so far in each [`Stage`].
    pub(super) waited: [Micros; Stage::ALL.len()],
}

/// Microseconds with 11 significant bits, below a 5-bit shift. The request path copies a [`Caller`] often, so it is
/// kept small.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Micros(u16);

impl Micros {
    const BITS: u32 = 11;

    /// Rounds down, and saturates at 71 minutes.
    #[inline]
    fn new(micros: u64) -> Micros {
        let micros = u32::try_from(micros).unwrap_or(u32::MAX);
        let shift = (u32::BITS - micros.leading_zeros()).saturating_sub(Micros::BITS);
        Micros((shift << Micros::BITS | micros >> shift) as u16)
    }

    #[inline]
    fn get(self) -> u64 {
        u64::from(self.0 % (1 << Micros::BITS)) << (self.0 >> Micros::BITS)
    }
}

/// What sets a request apart from others of its kind.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::shard) enum Mode {
    Plain,
    /// An [`Eventual`](forebay_core::message::Eventual) read, whose response reports how stale it may be.
    Eventual,
    /// A write with a [`Stamp`](forebay_core::retry::Stamp).
    Stamped,
    /// A write whose stamp names no term. It is only looked up, so it passes no throttle and no queue.
    Lookup,
}

impl Caller {
    #[inline]
    pub(in crate::shard) fn is_eventual(self) -> bool {
        self.mode == Mode::Eventual
    }

    /// When the request began to wait, at its router or here.
    #[inline]
    pub(in crate::shard) fn queued_since(self) -> Nanos {
        Nanos(self.arrived_at.0.saturating_sub(u64::from(self.queued_millis) * Nanos::PER_MILLI))
    }

    #[inline]
    pub(in crate::shard) fn is_stamped(self) -> bool {
        matches!(self.mode, Mode::Stamped | Mode::Lookup)
    }

    #[inline]
    pub(in crate::shard) fn reports_consumed(self) -> bool {
        self.report != Report::Nothing
    }

    /// A placeholder for control-plane steps, which have no client.
    pub(in crate::shard) fn internal() -> Caller {
        Caller {
            conn: ConnId { slot: u32::MAX, generation: u32::MAX },
            correlation: 0,
            kind: Kind::ErrorReply,
            table: 0,
            mode: Mode::Plain,
            report: Report::Nothing,
            budget: None,
            may_be_shed: false,
            is_timed: false,
            queued_millis: 0,
            has_saved_stamp: false,
            consumed_halves: 0,
            arrived_at: Nanos(0),
            waited: Default::default(),
        }
    }

    /// Ends a wait. The shard's clock stands still while a request runs, so this wait is all of the request's time that
    /// no earlier wait has had.
    #[inline]
    pub(in crate::shard) fn end_wait(&mut self, stage: Stage, now: Nanos) {
        let total_micros = now.since(self.arrived_at) / Nanos::PER_MICRO;
        let own = self.waited[stage as usize].get();
        let others = self.waited.iter().map(|it| it.get()).sum::<u64>() - own;
        self.waited[stage as usize] = Micros::new(total_micros.saturating_sub(others));
    }

    #[inline]
    pub(super) fn has_waited(self) -> bool {
        self.waited != [Micros(0); _]
    }

    #[inline]
    pub(in crate::shard) fn waited_nanos(self, stage: Stage) -> u64 {
        self.waited[stage as usize].get() * Nanos::PER_MICRO
    }

    /// Each stage in which the request has waited, with that time in nanoseconds.
    pub(in crate::shard) fn waits(self) -> impl Iterator<Item = (Stage, u64)> {
        let all = Stage::ALL.into_iter().zip(self.waited).filter(|(_, micros)| micros.0 > 0);
        all.map(|(stage, micros)| (stage, micros.get() * Nanos::PER_MICRO))
    }

    /// Sets the consumed capacity.
    #[inline]
    pub(in crate::shard) fn consumed(self, units: Units) -> Caller {
        Caller { consumed_halves: u32::try_from(units.halves).unwrap_or(u32::MAX), ..self }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn repeated_waits_add_up_by_stage_to_within_a_thousandth_of_the_total() {
        let (mut caller, mut now) = (Caller::internal(), Nanos(0));
        let waits = [(Stage::PageRead, 90), (Stage::PageRead, 110)].into_iter();
        let waits = waits.chain([(Stage::Pacer, 100); 30_000]).chain([(Stage::Quorum, 40_000)]);
        for (stage, micros) in waits {
            now = now + micros * Nanos::PER_MICRO;
            caller.end_wait(stage, now);
        }
        let expected = [(Stage::Pacer, 3_000_000), (Stage::PageRead, 200), (Stage::Quorum, 40_000)];
        assert_eq!(caller.waits().count(), expected.len());
        for ((stage, nanos), (expected, micros)) in caller.waits().zip(expected) {
            let error = nanos.abs_diff(micros * Nanos::PER_MICRO);
            assert!(stage == expected && error < now.0 / 1_000, "{stage:?}: {nanos}");
        }
    }
}
