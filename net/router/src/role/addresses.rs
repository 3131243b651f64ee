//! The servers that a role starts from. They change while it runs, as nodes join and host names move.

use std::net::SocketAddr;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Mutex, PoisonError};

/// A list that a role's threads follow.
#[derive(Debug, Default)]
pub struct AddressList {
    addrs: Mutex<Vec<SocketAddr>>,
    /// Counts changes, so that a thread takes the lock only after one.
    version: AtomicU64,
}

impl AddressList {
    pub(crate) fn get(&self) -> Vec<SocketAddr> {
        self.addrs.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    /// Replaces the list. Each thread notices that in its next turn.
    pub fn set(&self, addrs: Vec<SocketAddr>) {
        *self.addrs.lock().unwrap_or_else(PoisonError::into_inner) = addrs;
        self.version.fetch_add(1, Ordering::Release);
    }

    /// The list, if it was set since the version `seen`, which this updates.
    pub(crate) fn changed(&self, seen: &mut u64) -> Option<Vec<SocketAddr>> {
        let version = self.version.load(Ordering::Acquire);
        (std::mem::replace(seen, version) != version).then(|| self.get())
    }
}
