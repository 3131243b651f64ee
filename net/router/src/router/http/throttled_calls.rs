//! Remembers the calls whose attempts this router has throttled, so that their retries need no lookup.
//!
//! Under overload, most requests are such retries. **Rule (lookup first)** allows a throttle only if no earlier attempt
//! has taken effect, so each throttle vouches for all attempts up to its own. The next attempt may then be throttled
//! like a first one. If it is admitted, its leader still looks for the id before it executes the write.
//!
//! Batches are never remembered. A delayed or duplicated attempt can take effect after a throttle, and an application
//! would send the batch's unprocessed items again under a new id.
//!
//! All threads share the memory, because an SDK retries on any of its connections. A call that was overwritten, or
//! throttled by another router, costs a lookup.

use std::sync::OnceLock;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;

use forebay_core::retry::Invocation;

use super::Http;
use crate::machine::ConnId;

/// They take 8 MiB from the first throttle on. At 100,000 throttles a second, nine in ten last for a second.
const SLOTS: usize = 1 << 20;

/// A direct-mapped cache of throttled attempts. A call's hash selects the slot, which holds 64 more of its bits.
#[derive(Debug, Default)]
pub(in crate::router) struct ThrottledCalls(OnceLock<Box<[AtomicU64]>>);

impl ThrottledCalls {
    /// Neither this attempt nor an earlier one has taken effect.
    pub(super) fn insert(&self, Invocation { hash, attempt }: Invocation) {
        let slots = self.0.get_or_init(|| (0..SLOTS).map(|_| AtomicU64::new(0)).collect());
        slots[hash as usize % SLOTS].store(fingerprint(hash, attempt), Relaxed);
    }

    /// Whether the attempt before this one was throttled. That is then forgotten, because this one may take effect.
    pub(super) fn take_previous(&self, Invocation { hash, attempt }: Invocation) -> bool {
        let Some(slots) = self.0.get().filter(|_| attempt > 1) else { return false };
        let previous = fingerprint(hash, attempt - 1);
        slots[hash as usize % SLOTS].compare_exchange(previous, 0, Relaxed, Relaxed).is_ok()
    }
}

fn fingerprint(hash: u128, attempt: u8) -> u64 {
    (hash >> 64) as u64 ^ u64::from(attempt)
}

impl Http {
    /// The connection's call submits a write. Returns whether the call's previous attempt was throttled.
    #[inline]
    pub(in crate::router) fn note_write(&mut self, conn: ConnId, invocation: Invocation) -> bool {
        let Some(begun) = self.get(conn).and_then(|it| it.begun.as_mut()) else { return false };
        begun.invocation = Some(invocation);
        self.throttled_calls.take_previous(invocation)
    }
}
