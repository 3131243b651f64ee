//! Counts the requests and bytes by which an object store charges.

use std::sync::{Arc, Mutex, PoisonError};

use forebay_core::archive::Traffic;

/// Clones share their counts, also across threads.
#[derive(Clone, Debug, Default)]
pub struct TrafficCounter(Arc<Mutex<Traffic>>);

impl TrafficCounter {
    /// The counts so far.
    #[must_use]
    pub fn get(&self) -> Traffic {
        *self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn count(&self, change: impl FnOnce(&mut Traffic)) {
        change(&mut self.0.lock().unwrap_or_else(PoisonError::into_inner));
    }
}
