//! Whom a reply goes to, and what it says beside the answer.

use forebay_core::admission::Units;
use forebay_core::message::Kind;
use forebay_core::time::Nanos;

use crate::machine::ConnId;

/// Whom a reply goes to.
#[derive(Clone, Copy, Debug)]
pub(super) struct Caller {
    pub(super) conn: ConnId,
    pub(super) correlation: u64,
    pub(super) kind: Kind,
    /// An [`Eventual`](forebay_core::message::Eventual) read, whose answer says how old it may be.
    pub(super) eventual: bool,
    /// Its answer says what was consumed: this, in halves of a unit, as far as it is known yet.
    pub(super) says_consumed: bool,
    pub(super) consumed_halves: u32,
    pub(super) asked_at: Nanos,
}

impl Caller {
    /// For steps that no client waits for.
    pub(super) fn nobody() -> Caller {
        Caller {
            conn: ConnId { slot: u32::MAX, generation: u32::MAX },
            correlation: 0,
            kind: Kind::ErrorReply,
            eventual: false,
            says_consumed: false,
            consumed_halves: 0,
            asked_at: Nanos(0),
        }
    }

    /// With what was consumed for it.
    #[inline]
    pub(super) fn consumed(self, units: Units) -> Caller {
        Caller { consumed_halves: u32::try_from(units.halves).unwrap_or(u32::MAX), ..self }
    }
}
