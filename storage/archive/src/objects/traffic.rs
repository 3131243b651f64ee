//! Counts the requests and bytes by which an object store charges.

use std::sync::{Arc, Mutex, PoisonError};

use forebay_core::archive::Traffic;

use super::Waits;

/// Clones share their counts, also across threads.
#[derive(Clone, Debug, Default)]
pub struct TrafficCounter {
    counts: Arc<Mutex<Traffic>>,
    waits: Waits,
}

impl TrafficCounter {
    /// A counter whose requests appear in `waits` while they are in flight.
    #[must_use]
    pub fn watching(waits: Waits) -> TrafficCounter {
        TrafficCounter { counts: Arc::default(), waits }
    }

    /// The requests in flight.
    #[must_use]
    pub fn waits(&self) -> &Waits {
        &self.waits
    }

    /// The counts so far.
    #[must_use]
    pub fn get(&self) -> Traffic {
        *self.counts.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn count(&self, change: impl FnOnce(&mut Traffic)) {
        change(&mut self.counts.lock().unwrap_or_else(PoisonError::into_inner));
    }
}
