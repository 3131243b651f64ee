//! Sweeps the partitions that are led here: expired items, an index's tombstones, a stream's old records.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::pin::pin;
use std::rc::Rc;
use std::time::Duration;

use forebay_archive::Throttle;
use forebay_core::changes::Config;
use forebay_core::message::{ChangeRequest, PartitionRequest};
use futures_util::future::{Either, join_all, select};
use futures_util::stream::FuturesUnordered;

use crate::PumpOptions;
use crate::global_tables::TtlChecks;
use crate::runtime::ClusterError;
use crate::runtime::client::{Client, Result};
use crate::runtime::cluster::Partition;
use crate::runtime::led::Led;

/// Sweeps at once.
const SCANS_MAX: usize = 4;
/// What the throttle counts for one slice of a sweep.
const SLICE_BYTES: u64 = 256 << 10;
/// Clocks are compared this often, while the node sweeps.
const CLOCK_INTERVAL: Duration = Duration::from_secs(10);

/// A partition's next slice to sweep.
#[derive(Clone, Default, PartialEq)]
struct Sweep {
    due: Duration,
    after: Vec<u8>,
    /// Those before it in this sweep.
    slices: u32,
}

/// See the module's docs.
pub(crate) struct Sweeps<'a> {
    client: &'a Client,
    led: &'a Led,
    ttl_checks: &'a TtlChecks,
    options: PumpOptions,
    throttle: Throttle,
    /// When the clocks were compared, and what most of them showed when `Runtime::elapsed` was zero.
    clock: Cell<Option<(Duration, i64)>>,
    /// By group.
    sweeps: RefCell<BTreeMap<u64, Sweep>>,
}

impl<'a> Sweeps<'a> {
    pub(crate) fn new(
        client: &'a Client,
        led: &'a Led,
        ttl_checks: &'a TtlChecks,
        options: PumpOptions,
    ) -> Sweeps<'a> {
        let throttle = Throttle::new(options.sweep_bytes_per_second);
        let (clock, sweeps) = Default::default();
        Sweeps { client, led, ttl_checks, options, throttle, clock, sweeps }
    }

    /// Never returns.
    pub(crate) async fn run(&self) {
        let (inbox, runtime) = (self.led.subscribe(), &*self.client.runtime);
        let (mut known, mut running) = (BTreeMap::new(), BTreeSet::new());
        let mut tasks = FuturesUnordered::new();
        loop {
            for group in inbox.take() {
                if let Ok(partition) = self.led.get(group) {
                    self.schedule(
                        known.insert(group, Rc::clone(&partition)).as_deref(),
                        &partition,
                    );
                } else {
                    known.remove(&group);
                    self.sweeps.borrow_mut().remove(&group);
                }
            }
            let mut due: Vec<_> =
                self.sweeps.borrow().iter().map(|(group, it)| (it.due, *group)).collect();
            due.retain(|(due, group)| *due <= runtime.elapsed() && !running.contains(group));
            due.sort_unstable();
            for (_, group) in due.into_iter().take(SCANS_MAX - running.len()) {
                running.insert(group);
                tasks.push(async move {
                    self.led.report(runtime, group, "sweep", self.sweep(group).await).await;
                    group
                });
            }
            let next = pin!(inbox.or_next(&mut tasks));
            if let Either::Left((Some(group), _)) =
                select(next, runtime.sleep(self.options.list_interval / 2)).await
            {
                running.remove(&group);
            }
        }
    }

    fn schedule(&self, before: Option<&Partition>, partition: &Partition) {
        let (mut sweeps, now) = (self.sweeps.borrow_mut(), self.client.runtime.elapsed());
        let oldest_before = match before.and_then(|it| it.status.as_ref()).map(|it| &it.config) {
            Some(Config::Index { oldest, .. }) => Some(*oldest),
            _ => None,
        };
        let first_sweep = match partition.status.as_ref().map(|status| &status.config) {
            Some(Config::Base(base)) if base.ttl_attribute.is_some() => {
                // A purge that is due later must not keep a new TTL waiting.
                if before.and_then(|it| it.base()).is_some_and(|it| it.ttl_attribute.is_none()) {
                    sweeps.remove(&partition.group);
                }
                Some(now)
            }
            Some(Config::Base(base)) => {
                base.regions.as_ref().map(|_| now + self.options.purge_pause)
            }
            Some(Config::Index { floor: 0, .. }) | None => None,
            // What a rebuild has left over is wrong, and must not wait.
            Some(Config::Index { oldest, .. }) if oldest_before.is_none_or(|it| it < *oldest) => {
                sweeps.remove(&partition.group);
                Some(now)
            }
            Some(_) => Some(now + self.options.purge_pause),
        };
        match first_sweep {
            Some(due) => {
                _ = sweeps.entry(partition.group).or_insert(Sweep { due, ..Sweep::default() })
            }
            None => _ = sweeps.remove(&partition.group),
        }
    }

    /// Sweeps one slice, so that large partitions take turns with small ones.
    async fn sweep(&self, group: u64) -> Result<()> {
        let (partition, runtime) = (self.led.get(group)?, &*self.client.runtime);
        let sweep = {
            let sweeps = &mut self.sweeps.borrow_mut();
            let sweep = sweeps.get_mut(&group).ok_or(ClusterError::Stale)?;
            // If it fails, the others come first.
            sweep.due = runtime.elapsed();
            sweep.clone()
        };
        let now_micros = self.common_time().await?;
        let request = PartitionRequest::Sweep {
            after: sweep.after.clone(),
            now_micros: self.ttl_checks.expiry_micros(&partition, runtime.elapsed(), now_micros),
        };
        let (reply, _) = self.client.ask(&partition, request).await?;
        let has_ttl = partition.base().is_some_and(|it| it.ttl_attribute.is_some());
        if has_ttl {
            *self
                .led
                .expired_items
                .borrow_mut()
                .entry(partition.table_name.clone())
                .or_default() += reply.count;
        }
        let pause = match has_ttl {
            true => self.options.ttl_pause * (sweep.slices / 8).clamp(1, 600),
            false => self.options.purge_pause,
        };
        // The last slice, which is all of a small partition, is mostly short.
        self.throttle
            .pay(runtime, if reply.next.is_some() { SLICE_BYTES } else { SLICE_BYTES / 8 })
            .await;
        let next = match reply.next {
            Some(after) => Sweep { due: runtime.elapsed(), after, slices: sweep.slices + 1 },
            None => Sweep { due: runtime.elapsed() + pause, ..Sweep::default() },
        };
        // A new configuration may have restarted the sweep.
        if let Some(known) = self.sweeps.borrow_mut().get_mut(&group).filter(|it| **it == sweep) {
            *known = next;
        }
        Ok(())
    }

    /// The median of the shards' clocks, so that one fast clock deletes nothing early (**Rule F6**).
    async fn common_time(&self) -> Result<u64> {
        let runtime = &*self.client.runtime;
        let known = self.clock.get().filter(|(at, _)| runtime.elapsed() < *at + CLOCK_INTERVAL);
        let (at, zero_micros) = match known {
            Some(known) => known,
            None => {
                let compare = |shard| async move {
                    let reply = self
                        .client
                        .call(shard, ChangeRequest::List { tables: vec![0] })
                        .await
                        .ok()?;
                    Some(reply.now_micros as i64 - runtime.elapsed().as_micros() as i64)
                };
                let clocks =
                    join_all(self.client.cluster.all_shards().into_iter().map(compare)).await;
                let mut clocks: Vec<i64> = clocks.into_iter().flatten().collect();
                clocks.sort_unstable();
                let median =
                    clocks.get(clocks.len().saturating_sub(1) / 2).ok_or(ClusterError::Stale)?;
                (runtime.elapsed(), *median)
            }
        };
        self.clock.set(Some((at, zero_micros)));
        Ok((runtime.elapsed().as_micros() as u64).saturating_add_signed(zero_micros))
    }
}
