//! The shard's time of day: feeds its [`WallClock`] with the system clock and the other nodes', and reports wrong ones.

use forebay_core::clock::{LastRun, PROBE_NANOS, SKEW_MICROS_MAX, WallClock};
use forebay_core::liveness::Peer;
use forebay_core::message::peer::ClockStep;
use forebay_core::time::Nanos;

use super::Groups;
use crate::cluster::{TopologyNode, node_of};
use crate::metrics::Gauge;
use crate::replication::Replication;
use crate::shard::ShardContext;

/// Timestamps wait for the first reading, so it is requested more often.
const FIRST_PROBE_NANOS: u64 = 20 * Nanos::PER_MILLI;

/// A shard's wall clock, and the timers that check it.
#[derive(Debug, Default)]
pub(in crate::shard) struct Timekeeping {
    /// None until the shell has supplied the system clock.
    wall: Option<WallClock>,
    /// With the id of this boot, until the shard knows which nodes vote.
    last_run: Option<(LastRun, String)>,
    probe_at: Nanos,
    /// When the timestamps of all logs are next compared with the clock.
    walk_at: Nanos,
    /// How far the shard's clock is behind the machine's. Only `dev` skips time.
    pub(in crate::shard) skipped_millis: u64,
}

/// The nodes that may have a vote, including removed ones.
fn voters(cluster: Option<&Replication>) -> &[TopologyNode] {
    let topology = cluster.and_then(Replication::topology);
    topology.map_or(&[], |it| &it.nodes)
}

impl Timekeeping {
    /// The wall clock counts on the machine's clock, so that skipped time is no jump.
    fn machine_time(&self, now: Nanos) -> Nanos {
        now + self.skipped_millis * Nanos::PER_MILLI
    }

    /// Whether the time is unconfirmed, or has jumped and may jump back.
    pub(in crate::shard) fn is_doubtful(&self) -> bool {
        let is_doubtful = |it: &WallClock| {
            it.steady_zero_millis() == 0 || it.is_from_last_boot() || it.jump_millis() != 0
        };
        self.last_run.is_some() || self.wall.as_ref().is_some_and(is_doubtful)
    }

    /// **Rule (checked clock).** Whether timestamps and expiry have to wait for a first reading.
    pub(super) fn awaits_reading(&self, cluster: Option<&Replication>, now: Nanos) -> bool {
        self.wall.as_ref().is_some_and(|it| !it.has_compared(self.machine_time(now)))
            && !voters(cluster).is_empty()
            && cluster.is_some_and(|it| it.linked_elsewhere().next().is_some())
    }

    pub(in crate::shard) fn awaits_synchronized(&self) -> bool {
        self.wall.as_ref().is_some_and(WallClock::awaits_synchronized)
    }

    /// See [`WallClock::jump_millis`].
    pub(in crate::shard) fn jump_millis(&self) -> i64 {
        self.wall.as_ref().map_or(0, WallClock::jump_millis)
    }

    pub(in crate::shard) fn recall(&mut self, last: LastRun, boot: String) {
        self.last_run = Some((last, boot));
    }

    /// Sends the probes that are due. It needs no timer, because heartbeats are more frequent.
    #[inline]
    pub(in crate::shard) fn probe(&mut self, cluster: &mut Replication, now: Nanos) {
        // An idle shard probes only in a heartbeat's turn, so that both share a packet.
        if cluster.idle_pause().is_some_and(|pause| pause.start < now) {
            return;
        }
        let now = self.machine_time(now);
        let Some(wall) = self.wall.as_ref().filter(|_| now >= self.probe_at) else {
            return;
        };
        let is_first = !wall.has_compared(now);
        self.probe_at = now + if is_first { FIRST_PROBE_NANOS } else { PROBE_NANOS };
        if !voters(Some(cluster)).is_empty() {
            cluster.probe_clocks(is_first, now);
        }
    }

    fn update(&mut self, context: &mut ShardContext, cluster: Option<&Replication>, now: Nanos) {
        let nodes = voters(cluster).iter().filter(|it| !it.is_gone()).count().max(1);
        let knows_nodes =
            context.cluster.is_none() || cluster.is_some_and(|it| it.topology().is_some());
        let now = self.machine_time(now);
        let Some(wall) = &mut self.wall else { return };
        if let Some((last, boot)) = self.last_run.take_if(|_| knows_nodes) {
            wall.recall(&last, &boot, now);
        }
        wall.update(nodes, now);
        context.unix_millis_at_zero = wall.stamp_zero_millis() + self.skipped_millis;
    }
}

impl Groups {
    /// The time for timestamps, in microseconds since 1970.
    pub(in crate::shard) fn unix_micros(&self) -> u64 {
        self.context.unix_millis_at_zero * 1_000 + self.now.0 / Nanos::PER_MICRO
    }

    /// The time by which items, records and receipts expire. It is earlier after a jump of the clocks.
    pub(in crate::shard) fn expiry_micros(&self) -> u64 {
        self.unix_micros().saturating_sub(self.clock.jump_millis().unsigned_abs() * 1_000)
    }

    /// The same, unless it may still be one wrong clock's.
    pub(in crate::shard) fn confirmed_expiry_micros(&self) -> Option<u64> {
        (!self.clock.awaits_reading(self.cluster(), self.now)).then(|| self.expiry_micros())
    }

    /// Lets data expire by the time to which the clocks have jumped.
    pub(in crate::shard) fn accept_time(&mut self) {
        if self.clock.jump_millis() != 0 {
            self.clock.wall.iter_mut().for_each(WallClock::accept);
            self.clock.update(&mut self.context, self.replication.as_deref(), self.now);
            self.report_clock();
        }
    }

    pub(in crate::shard) fn set_system_clock(&mut self, zero_millis: u64) {
        self.clock.wall.get_or_insert_with(|| WallClock::new(zero_millis)).set_system(zero_millis);
        self.clock.update(&mut self.context, self.replication.as_deref(), self.now);
        self.report_clock();
    }

    pub(in crate::shard) fn clock_step(&mut self, from: Peer, step: ClockStep) {
        // Until this shard counts the other nodes' votes, its time must not pass for a confirmed one.
        if voters(self.cluster()).is_empty() {
            return;
        }
        self.clock.update(&mut self.context, self.replication.as_deref(), self.now);
        let now = self.clock.machine_time(self.now);
        let Some(wall) = &mut self.clock.wall else { return };
        match wall.receive(node_of(from), step, now).zip(self.cluster_mut()) {
            Some((response, cluster)) => cluster.mesh.send_clock(from, response),
            None => {
                self.clock.update(&mut self.context, self.replication.as_deref(), self.now);
                self.cluster_mut().into_iter().for_each(|it| it.mesh.share_clock(from, step));
            }
        }
    }

    fn report_clock(&mut self) {
        let (Some(wall), metrics) = (&self.clock.wall, &self.context.metrics) else { return };
        // Sets a gauge. Returns its seconds if its condition has just begun.
        let begins = |gauge: &Gauge, millis: i64| {
            let is_new = gauge.get() == 0 && millis != 0;
            gauge.set(millis.unsigned_abs().saturating_mul(Nanos::PER_MILLI));
            is_new.then_some(millis as f64 / 1e3)
        };
        if self.clock.last_run.is_none() {
            metrics.clock_from_last_boot.set(wall.is_from_last_boot().into());
            metrics.clock_boot_time_microseconds.set(wall.steady_zero_millis() * 1_000);
        }
        let is_first = self.context.shard.0 == 0;
        if let Some(seconds) = begins(&metrics.clock_error_nanoseconds, wall.error_millis())
            && is_first
        {
            tracing::warn!(
                "this node's clock is {seconds:+.1} s from the cluster's time, which the node uses instead; fix its \
                 time synchronization"
            );
        }
        if let Some(seconds) = begins(&metrics.clock_jump_nanoseconds, wall.jump_millis())
            && is_first
        {
            match wall.awaits_synchronized() {
                true => tracing::info!(
                    "data expires by the time of the last shutdown until the kernel reports a synchronized clock, or \
                     until `forebay admin accept-time`"
                ),
                false => tracing::warn!(
                    "the clock has jumped by {seconds:+.1} s; data expires by the earlier time. Correct the clock, or \
                     run `forebay admin accept-time` if the new time is right"
                ),
            }
        }
        if self.now < self.clock.walk_at {
            return;
        }
        self.clock.walk_at = self.now + self.walk_pause_nanos();
        let logs = self.partitions.iter(&self.store).map(|(_, it)| &it.changes);
        let times =
            logs.map(|it| it.feed.time_micros().max(it.queue().map_or(0, |it| it.next_time(0))));
        let newest_micros = times.max().unwrap_or(0);
        let ahead_micros = newest_micros.saturating_sub(self.unix_micros());
        let ahead_millis = if ahead_micros > SKEW_MICROS_MAX { ahead_micros / 1_000 } else { 0 };
        if let Some(seconds) = begins(&metrics.timestamps_ahead_nanoseconds, ahead_millis as i64) {
            tracing::warn!(
                "shard {}: a wrong clock has left timestamps {seconds:.0} s in the future. Backups are complete, but \
                 until then the affected tables cannot be restored to a time of day; see `forebay archive status`",
                self.context.shard
            );
        }
    }
}
