//! Chooses a server thread's event loop. The choice costs one branch per run, and none per operation.

use std::net::SocketAddr;
use std::sync::Arc;

use forebay_storage::portable;

use super::portable::Portable;
use super::{Ring, RingConfig, RingCounters, RingError};
use crate::machine::Machine;

/// An event loop of either kind. The methods are those of [`Ring`].
pub enum Driver {
    Ring(Box<Ring>),
    Portable(Box<Portable>),
}

impl Driver {
    /// A ring, unless this process [uses the portable driver](portable), or may and gets no ring.
    pub fn new(config: RingConfig) -> Result<Driver, RingError> {
        if !portable::is_allowed() {
            return Driver::ring(config);
        }
        if !portable::is_used() {
            // All processes of a user share the memlock limit, so no earlier check can tell that this ring fits.
            match Driver::ring(config.try_clone().map_err(|e| RingError::system("dup", e))?) {
                Err(error) if error.obstacle().is_some_and(portable::fall_back) => {}
                made => return made,
            }
        }
        Driver::portable(config)
    }

    pub(super) fn ring(config: RingConfig) -> Result<Driver, RingError> {
        Ok(Driver::Ring(Box::new(Ring::new(config)?)))
    }

    pub(super) fn portable(config: RingConfig) -> Result<Driver, RingError> {
        Ok(Driver::Portable(Box::new(Portable::new(config)?)))
    }

    pub fn run(&mut self, machine: &mut impl Machine) -> Result<(), RingError> {
        match self {
            Driver::Ring(ring) => ring.run(machine),
            Driver::Portable(portable) => portable.run(machine),
        }
    }

    pub fn connections_max(&self) -> u32 {
        match self {
            Driver::Ring(ring) => ring.connections_max(),
            Driver::Portable(portable) => portable.sockets.connections_max,
        }
    }

    pub fn local_addr(&self, listener: usize) -> Result<SocketAddr, RingError> {
        match self {
            Driver::Ring(ring) => ring.local_addr(listener),
            Driver::Portable(portable) => portable.sockets.local_addr(listener),
        }
    }

    pub fn counters(&self) -> Arc<RingCounters> {
        match self {
            Driver::Ring(ring) => ring.counters(),
            Driver::Portable(portable) => Arc::clone(&portable.counters),
        }
    }
}
