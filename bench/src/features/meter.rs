//! Reads a server's CPU time by kind of thread, and its disk writes and page faults.

use std::time::{Duration, Instant};

use forebay_launcher::{poll, procfs};
use serde::Serialize;

use crate::sys;

/// What some work has cost. Times are CPU time.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize)]
pub(super) struct Cost {
    /// All threads of the server.
    pub(super) server_micros: f64,
    pub(super) router_micros: f64,
    pub(super) shard_micros: f64,
    /// A command or the Rust client. An SDK's time is not Forebay's, and is not counted.
    pub(super) client_micros: f64,
    pub(super) written_bytes: f64,
    pub(super) page_faults: f64,
}

impl Cost {
    pub(super) fn total_micros(&self) -> f64 {
        self.server_micros + self.client_micros
    }

    pub(super) fn per(self, units: f64) -> Cost {
        self.zip(self, |value, _| value / units)
    }

    fn zip(self, other: Cost, with: impl Fn(f64, f64) -> f64) -> Cost {
        Cost {
            server_micros: with(self.server_micros, other.server_micros),
            router_micros: with(self.router_micros, other.router_micros),
            shard_micros: with(self.shard_micros, other.shard_micros),
            client_micros: with(self.client_micros, other.client_micros),
            written_bytes: with(self.written_bytes, other.written_bytes),
            page_faults: with(self.page_faults, other.page_faults),
        }
    }
}

/// The server's counters at one moment.
#[derive(Clone, Copy)]
pub(super) struct Reading(Instant, Cost);

pub(super) struct Meter {
    pid: u32,
    /// What the idle server costs in a second.
    idle: Cost,
}

impl Meter {
    /// A meter that subtracts nothing until [`Meter::calibrate`].
    pub(super) fn new(pid: u32) -> Meter {
        Meter { pid, idle: Cost::default() }
    }

    pub(super) fn read(&self) -> Reading {
        let micros = |prefixes: [&str; 2]| {
            prefixes.iter().map(|it| procfs::cpu_nanos([self.pid], it)).sum::<u64>() as f64 / 1e3
        };
        let cost = Cost {
            server_micros: self.cpu().as_secs_f64() * 1e6,
            router_micros: micros(["router", "bodies"]),
            shard_micros: micros(["shard", "iou-"]),
            client_micros: 0.0,
            written_bytes: sys::written_bytes(self.pid).unwrap_or(0) as f64,
            page_faults: sys::page_faults(self.pid).unwrap_or(0) as f64,
        };
        Reading(Instant::now(), cost)
    }

    /// The server's CPU time so far. It is much cheaper than [`Meter::read`].
    pub(super) fn cpu(&self) -> Duration {
        Duration::from_micros(sys::process_cpu_micros(self.pid).unwrap_or(0))
    }

    /// The cost since `before`, less that of an idle server.
    pub(super) fn since(&self, Reading(began, before): Reading) -> Cost {
        let Reading(now, after) = self.read();
        let seconds = (now - began).as_secs_f64();
        let used = after.zip(before, |after, before| after - before);
        used.zip(self.idle, |used, idle| (used - idle * seconds).max(0.0))
    }

    /// Measures the idle server. The quietest of five windows counts, because a start or a new table leaves work behind.
    pub(super) fn calibrate(&mut self, window: Duration) {
        self.idle = Cost::default();
        let rate = |_| {
            let before = self.read();
            std::thread::sleep(window);
            self.since(before).per(before.0.elapsed().as_secs_f64())
        };
        let quietest = (0..5).map(rate).min_by(|a, b| a.server_micros.total_cmp(&b.server_micros));
        self.idle = quietest.unwrap_or_default();
    }

    /// Waits until background work has ended: the server uses little more than when it is idle.
    pub(super) fn wait_until_quiet(&self) {
        const LOOK: Duration = Duration::from_millis(200);
        let quiet_micros = (self.idle.server_micros / 2.0 + 20_000.0) * LOOK.as_secs_f64();
        poll(Duration::from_secs(60), Duration::ZERO, || {
            let before = self.read();
            std::thread::sleep(LOOK);
            (self.since(before).server_micros < quiet_micros).then_some(())
        });
    }
}
