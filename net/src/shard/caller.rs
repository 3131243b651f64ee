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
    pub(super) trailer: Trailer,
    /// What was consumed, in halves of a unit, as far as it is known yet.
    pub(super) consumed_halves: u32,
    pub(super) asked_at: Nanos,
}

/// What follows the archive in a reply.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Trailer {
    None,
    /// The capacity that was consumed.
    Consumed,
    /// The item bytes that were read for a request with a [`PageBudget`](forebay_core::message::PageBudget).
    BytesRead,
}

impl Caller {
    #[inline]
    pub(super) fn says_consumed(self) -> bool {
        self.trailer == Trailer::Consumed
    }

    /// For steps that no client waits for.
    pub(super) fn nobody() -> Caller {
        Caller {
            conn: ConnId { slot: u32::MAX, generation: u32::MAX },
            correlation: 0,
            kind: Kind::ErrorReply,
            eventual: false,
            trailer: Trailer::None,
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
