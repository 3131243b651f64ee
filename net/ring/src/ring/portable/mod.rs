//! The portable driver: an event loop for `forebay dev` that needs neither io_uring nor O_DIRECT.
//!
//! ```text
//!   ppoll ─► accept, recv, send ─► events ─► Machine::turn ─► effects ─► send, connect, close
//!     ▲                                                          │
//!     └──── eventfd ◄── disk threads: pread, pwrite, fdatasync ◄─┘
//! ```
//!
//! A machine gets the same events as from the ring. The loop blocks only in ppoll, so a slow disk delays no
//! heartbeat. It reads the clock after each system call that yields an event, because an event must precede its `now`.
//!
//! It is built to be small: each turn polls every socket, and machines are trait objects, so it compiles once.

mod disk;
mod sockets;

use std::fs::File;
use std::io::Read as _;
use std::os::fd::AsRawFd;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use forebay_core::time::Nanos;

use super::counters::add;
use super::stalls::Pace;
use super::{RingConfig, RingCounters, RingError, StopHandle, now, pin_to_core, system};
use crate::machine::{Effects, Machine};
use disk::Disk;
use sockets::Sockets;

/// The event loop.
pub struct Portable {
    pub(super) sockets: Sockets,
    disk: Disk,
    /// The disk threads signal its eventfd too.
    pub(super) stop: StopHandle,
    wakeup: Option<File>,
    pub(super) counters: Arc<RingCounters>,
    polled: PollSet,
    busy_poll_nanos: u64,
    stop_linger_nanos: u64,
}

/// What a polled descriptor belongs to.
#[derive(Clone, Copy)]
enum Source {
    StopOrDisk,
    Wakeup,
    Listener(usize),
    Connecting(std::os::fd::RawFd),
    Connection(usize),
}

/// The arguments and results of one ppoll.
#[derive(Default)]
struct PollSet {
    descriptors: Vec<libc::pollfd>,
    sources: Vec<Source>,
    until: Option<Nanos>,
}

impl PollSet {
    fn watch(&mut self, source: Source, descriptor: &impl AsRawFd, events: i16) {
        self.descriptors.push(libc::pollfd { fd: descriptor.as_raw_fd(), events, revents: 0 });
        self.sources.push(source);
    }

    fn wake_at(&mut self, at: Nanos) {
        self.until = Some(self.until.map_or(at, |until| until.min(at)));
    }
}

impl Portable {
    pub(super) fn new(mut config: RingConfig) -> Result<Portable, RingError> {
        let counters = Arc::new(RingCounters::default());
        let sockets = Sockets::new(&mut config, Arc::clone(&counters))?;
        let stop = StopHandle { asked: Arc::default(), event: Arc::new(system::eventfd()?) };
        // Before pinning, so that the disk threads do not inherit the core.
        let disk = Disk::start(config.files, &stop.event)
            .map_err(|e| RingError::system("starting a disk thread", e))?;
        config.core.map_or(Ok(()), pin_to_core)?;
        Ok(Portable {
            sockets,
            disk,
            stop,
            wakeup: config.wakeup.map(system::duplicate).transpose()?,
            counters,
            polled: PollSet::default(),
            busy_poll_nanos: config.busy_poll.as_nanos() as u64,
            stop_linger_nanos: config.stop_linger.as_nanos() as u64,
        })
    }

    /// As [`Ring::run`](super::Ring::run).
    pub(super) fn run(&mut self, machine: &mut dyn Machine) -> Result<(), RingError> {
        let mut fx = Effects::default();
        let mut pace = Pace::new();
        loop {
            let begun = pace.begin_turn();
            self.deliver(machine, &mut fx)?;
            machine.turn(now(), &mut fx);
            fx.disk.drain(..).for_each(|op| self.disk.submit(op));
            self.sockets.carry_out(&mut fx);

            let ended = now();
            self.counters.turned(begun, ended + pace.held_nanos());
            add(&self.counters.turns_run_again, fx.run_again.into());
            if fx.stop || self.stop.asked.swap(false, Ordering::AcqRel) {
                break;
            }
            let wake_at = std::mem::take(&mut fx.run_again).then_some(ended).or(fx.wake_at.take());
            self.wait(pace.sleep(wake_at))?;
        }
        drop(pace);
        let deadline = now() + self.stop_linger_nanos;
        while (self.disk.is_busy() || self.sockets.is_sending()) && now() < deadline {
            self.wait(Some(deadline))?;
            self.deliver(machine, &mut Effects::default())?;
        }
        Ok(())
    }

    /// Sleeps until a descriptor is ready or a deadline has passed.
    fn wait(&mut self, until: Option<Nanos>) -> Result<(), RingError> {
        let set = &mut self.polled;
        set.until = until;
        set.watch(Source::StopOrDisk, &*self.stop.event, libc::POLLIN);
        if let Some(wakeup) = &self.wakeup {
            set.watch(Source::Wakeup, wakeup, libc::POLLIN);
        }
        self.sockets.watch(set);
        let spin_until = super::since_boot() + self.busy_poll_nanos;
        loop {
            let now = now();
            let left = set.until.map(|until| until.since(now));
            let spins = super::since_boot() < spin_until && left != Some(0);
            add(&self.counters.enters, 1);
            if system::poll(&mut set.descriptors, if spins { Some(0) } else { left })? || !spins {
                return Ok(());
            }
        }
    }

    /// Delivers all pending events to the machine, and empties the poll set.
    fn deliver(&mut self, machine: &mut dyn Machine, fx: &mut Effects) -> Result<(), RingError> {
        // The eventfd is readable and has no other reader, so this does not block.
        let reset = |mut event: &File| drop(event.read_exact(&mut [0; 8]));
        self.sockets.deliver_outcomes(machine);
        let polled = self.polled.descriptors.drain(..).zip(self.polled.sources.drain(..));
        for (_, source) in polled.filter(|(descriptor, _)| descriptor.revents != 0) {
            match source {
                Source::StopOrDisk => reset(&self.stop.event),
                Source::Wakeup => {
                    self.wakeup.iter().for_each(reset);
                    add(&self.counters.wakeups, 1);
                    machine.woken(now());
                }
                Source::Listener(listener) => self.sockets.accept(listener, machine)?,
                Source::Connecting(descriptor) => self.sockets.finish_connect(descriptor, machine),
                Source::Connection(slot) => self.sockets.transfer(slot, machine, fx),
            }
        }
        while let Some(done) = self.disk.take_done() {
            add(&self.counters.disk_operations, 1);
            add(&self.counters.disk_errors, done.result.is_err().into());
            machine.disk_done(done, now());
        }
        Ok(())
    }
}
