//! One standalone shard and one process of services, without delays or faults, on a clock that can skip days.

use std::cell::{Cell, RefCell};
use std::net::SocketAddr;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use forebay_archive::{
    ClusterId, Entry, LocalBoxFuture, MemoryObjects, ObjectError, Objects, PAGE_ENTRIES,
};
use forebay_core::ids::{GroupId, ShardId};
use forebay_core::time::Nanos;
use forebay_net::machine::{ConnId, Effects, Machine};
use forebay_net::metrics::ShardMetrics;
use forebay_net::shard::{METRIC_NAMES, Shard, ShardContext};
use forebay_services::{CallError, Reply, Request, Transport};
use forebay_storage::block::{BLOCK_BYTES, BlockBuf, DiskDone, DiskOp};
use forebay_storage::log::LogConfig;
use forebay_storage::sim_disk::SimDisk;
use forebay_storage::store::{self, BlockingDisk, StoreConfig};

use crate::process::{Host, Process, START_MICROS};

/// A standalone node's id is also its cluster's.
pub(super) const CLUSTER: ClusterId = ClusterId([7; 16]);
const CONNECTION: ConnId = ConnId { slot: 0, generation: 1 };

pub(super) fn address() -> SocketAddr {
    ([127, 0, 0, 1], 4700).into()
}

/// What the test and the rig tell each other.
#[derive(Default)]
pub(super) struct Desk {
    /// The clock jumps to this time once nothing is under way.
    pub(super) skip_to: Duration,
    /// The size of the system group's items, and the number of the shard's groups, at the last jump.
    pub(super) system_bytes: u64,
    pub(super) groups: u64,
    has_ended: bool,
}

impl Transport for Host<Desk> {
    fn own_shards(&self) -> Vec<SocketAddr> {
        vec![address()]
    }

    fn all_shards(&self) -> Vec<SocketAddr> {
        vec![address()]
    }

    fn call<'a>(
        &'a self,
        shard: SocketAddr,
        request: Request<'a>,
    ) -> LocalBoxFuture<'a, Result<Reply, CallError>> {
        Box::pin(self.request(shard, request))
    }
}

/// An object store that counts requests as S3 does, with one for each page of a listing.
#[derive(Default)]
pub(super) struct Counted {
    pub(super) objects: MemoryObjects,
    pub(super) requests: Cell<u64>,
}

type Response<'a, T> = LocalBoxFuture<'a, Result<T, ObjectError>>;

impl Counted {
    fn request(&self) -> &MemoryObjects {
        self.requests.update(|it| it + 1);
        &self.objects
    }
}

impl Objects for Counted {
    fn put<'a>(&'a self, path: &'a str, bytes: Vec<u8>) -> Response<'a, ()> {
        self.request().put(path, bytes)
    }

    fn get<'a>(&'a self, path: &'a str) -> Response<'a, Vec<u8>> {
        self.request().get(path)
    }

    fn list<'a>(&'a self, folder: &'a str) -> Response<'a, Vec<Entry>> {
        Box::pin(async move {
            let entries = self.request().list(folder).await?;
            self.requests.update(|it| it + (entries.len().saturating_sub(1) / PAGE_ENTRIES) as u64);
            Ok(entries)
        })
    }

    fn list_page<'a>(&'a self, folder: &'a str, after: &'a str) -> Response<'a, Vec<Entry>> {
        Box::pin(async move {
            Ok(self
                .request()
                .list_page(folder, after)
                .await?
                .into_iter()
                .take(PAGE_ENTRIES)
                .collect())
        })
    }

    fn delete<'a>(&'a self, path: &'a str) -> Response<'a, ()> {
        self.request().delete(path)
    }
}

struct Disk(SimDisk);

impl BlockingDisk for Disk {
    fn carry_out(&mut self, op: DiskOp) -> DiskDone {
        self.0.submit(op);
        self.0.complete_next().expect("it was just submitted")
    }
}

fn open() -> (Shard, Disk) {
    let (shard, batch_bytes_max) = (ShardId(0), 16 << 10);
    let log = LogConfig {
        shard,
        log_id: 1,
        segment_bytes: 512 << 10,
        segments: 4,
        record_bytes_max: 128 << 10,
        reserve_bytes: 16 << 10,
        batch_bytes_max,
        in_flight_max: 2,
    };
    let mut disk = Disk(SimDisk::new(log.capacity_bytes(), 2 * BLOCK_BYTES as u64));
    let buffers = (0..log.buffers_wanted())
        .map(|_| BlockBuf::zeroed(batch_bytes_max as usize / BLOCK_BYTES))
        .collect();
    let config = StoreConfig {
        log,
        overlay_generation_bytes: 2 << 20,
        cache_bytes: 1 << 20,
        checkpoint_interval_nanos: 60 * Nanos::PER_SECOND,
        overlay_fill_percent: 50,
        log_fill_percent: 50,
        checkpoints_off: false,
        log_has_reach: true,
        merge_slice_micros: 200,
        checkpoint_rest_nanos: 0,
        marker_nanos: Nanos::PER_MILLI,
        pack_from_bytes: None,
    };
    let opened = store::open(
        config,
        u128::from_be_bytes(CLUSTER.0),
        buffers,
        &mut disk,
        Nanos(0),
        1,
        &mut |_| {},
    );
    let context = ShardContext {
        shard,
        node_id: CLUSTER.0,
        ports: vec![address().port()],
        random_seed: 1,
        unix_millis_at_zero: START_MICROS / 1000,
        metrics: Arc::new(ShardMetrics::new(shard, METRIC_NAMES)),
        cluster: None,
    };
    (Shard::new(context, opened.unwrap().store, Nanos(0)), disk)
}

/// Delivers what one machine has sent to the other. Returns whether there was anything.
fn deliver(
    from: (&mut dyn Machine, &mut Effects),
    to: (&mut dyn Machine, &mut Effects),
    now: Nanos,
) -> bool {
    let Some((conn, bytes)) = from.1.send.pop() else { return false };
    to.0.received(conn, &bytes, now, to.1);
    from.0.sent(conn, bytes, now);
    true
}

/// Runs the test as the process's only task. It fails if an hour passes without a jump.
pub(super) fn run(test: impl AsyncFnOnce(Rc<Host<Desk>>) + 'static) {
    let ((mut shard, mut disk), desk) = (open(), Rc::<RefCell<Desk>>::default());
    let host = Rc::new(Host::new(0, Rc::clone(&desk), 1, Nanos(0), START_MICROS));
    let task = |host: Rc<Host<Desk>>| async move {
        test(Rc::clone(&host)).await;
        host.shared.borrow_mut().has_ended = true;
        std::future::pending().await
    };
    let mut process = Process::new(Rc::clone(&host), vec![Box::pin(task(host))]);
    let (mut now, mut of_shard, mut of_process) =
        (Nanos(1), Effects::default(), Effects::default());
    while !desk.borrow().has_ended {
        process.turn(now, &mut of_process);
        let dialed = of_process.connect.pop();
        if let Some((token, _)) = dialed {
            shard.connected(CONNECTION, 0, None, now);
            process.connected(CONNECTION, 0, Some(token), now);
        }
        let mut is_busy = dialed.is_some()
            | deliver((&mut process, &mut of_process), (&mut shard, &mut of_shard), now);
        shard.turn(now, &mut of_shard);
        is_busy |= deliver((&mut shard, &mut of_shard), (&mut process, &mut of_process), now)
            | !of_shard.disk.is_empty();
        of_shard.disk.drain(..).for_each(|op| shard.disk_done(disk.carry_out(op), now));
        is_busy |=
            std::mem::take(&mut of_shard.run_again) | std::mem::take(&mut of_process.run_again);
        let wake_at = of_shard.wake_at.take().into_iter().chain(of_process.wake_at.take()).min();
        let mut desk = desk.borrow_mut();
        let skip_to = Nanos(desk.skip_to.as_nanos() as u64);
        assert!(now < skip_to + 3600 * Nanos::PER_SECOND, "the test is stuck");
        now = now + Nanos::PER_MICRO;
        if !is_busy && now < skip_to {
            let groups = &shard.store().groups;
            desk.system_bytes = groups.stats(groups.ordinal(GroupId::SYSTEM).unwrap()).bytes;
            (desk.groups, now) = (groups.list().count() as u64, skip_to);
        } else if !is_busy {
            now = now.max(wake_at.unwrap_or(now + Nanos::PER_SECOND));
        }
    }
}
