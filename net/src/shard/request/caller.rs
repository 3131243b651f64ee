//! [`Caller`]: the connection and request that a response belongs to, and the extra fields that the
//! response carries.

use forebay_core::admission::Units;
use forebay_core::message::Kind;
use forebay_core::time::Nanos;

use crate::machine::ConnId;

/// The recipient of a response.
#[derive(Clone, Copy, Debug)]
pub(in crate::shard) struct Caller {
    pub(in crate::shard) conn: ConnId,
    pub(in crate::shard) correlation: u64,
    pub(in crate::shard) kind: Kind,
    /// The table under which the response is counted; 0 for none.
    pub(super) table: u64,
    /// An [`Eventual`](forebay_core::message::Eventual) read, whose response reports how stale it
    /// may be.
    pub(in crate::shard) eventual: bool,
    pub(in crate::shard) trailer: Trailer,
    /// The capacity consumed so far, in half units.
    pub(super) consumed_halves: u32,
    pub(in crate::shard) arrived_at: Nanos,
}

/// What follows the archive in a reply.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::shard) enum Trailer {
    None,
    /// The capacity that was consumed.
    Consumed,
    /// The same, and a write's [`IndexUnits`](forebay_core::message::IndexUnits).
    IndexUnits,
    /// The item bytes that were read for a request with a [`PageBudget`](forebay_core::message::PageBudget).
    BytesRead,
}

impl Caller {
    #[inline]
    pub(in crate::shard) fn reports_consumed(self) -> bool {
        matches!(self.trailer, Trailer::Consumed | Trailer::IndexUnits)
    }

    /// A placeholder for control-plane steps, which have no client.
    pub(in crate::shard) fn internal() -> Caller {
        Caller {
            conn: ConnId { slot: u32::MAX, generation: u32::MAX },
            correlation: 0,
            kind: Kind::ErrorReply,
            table: 0,
            eventual: false,
            trailer: Trailer::None,
            consumed_halves: 0,
            arrived_at: Nanos(0),
        }
    }

    /// Sets the consumed capacity.
    #[inline]
    pub(in crate::shard) fn consumed(self, units: Units) -> Caller {
        Caller { consumed_halves: u32::try_from(units.halves).unwrap_or(u32::MAX), ..self }
    }
}
