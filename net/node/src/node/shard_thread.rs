//! One shard's thread: it creates the ring, recovers the store, and then runs the shard.

use std::collections::VecDeque;
use std::hash::{BuildHasher, Hasher, RandomState};
use std::net::SocketAddr;
use std::os::fd::AsRawFd;
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::mpsc;
use std::sync::{Arc, LazyLock, Once};
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use forebay_core::ids::ShardId;
use forebay_core::time::Nanos;
use forebay_storage::block::{BLOCK_BYTES, BlockBuf, DiskDone};
use forebay_storage::directory::{DataDirectory, Geometry, ShardFiles};
use forebay_storage::log::LogConfig;
use forebay_storage::maintenance::{Verifier, VerifierConfig};
use forebay_storage::store::{self, INCARNATION_STEP_MAX, StoreConfig, StoreFailure};
use forebay_wire::guard::SharedGuard;

use super::config::{DurableMode, NodeConfig};
use super::io_watch::InFlight;
use super::maintenance::{Maintenance, VERIFY_BYTES_PER_SECOND, VERIFY_JOBS};
use super::shard_tls::ShardTls;
use super::standalone::{self, Unopened};
use super::{Incoming, NodeError, Outgoing, log_span};
use super::{driveless, memlock, rights_file};
use crate::admin::Instance;
use crate::frame;
use crate::lane::{Receiver, Waker, Wakeup};
use crate::machine::{CloseReason, ConnId, Effects, Machine, SendBuf};
use crate::metrics::{ShardMetrics, ShardPhase};
use crate::operator::boottime_nanos;
use crate::replication::Joined;
use crate::replication::state_transfer::CopyBudget;
use crate::ring::{self, Driver, RingConfig, since_boot, skipped_nanos};
use crate::shard::{Clock, ClusterContext, Mail, PEER_LISTENER, Shard, ShardContext, ShardMessage};
use crate::tls::{Arrival, Dial, NodeTls};

/// An idle WAL gets its marker after this long.
const MARKER_NANOS: u64 = 5 * Nanos::PER_MILLI;

/// Everything that a shard's thread needs to start.
pub(super) struct ShardPlan {
    pub(super) shard: ShardId,
    pub(super) config: NodeConfig,
    pub(super) shards: usize,
    pub(super) log_path: PathBuf,
    pub(super) files: ShardFiles,
    /// The files are in memory.
    pub(super) is_driveless: bool,
    pub(super) copy_budget: CopyBudget,
    pub(super) node_id: u128,
    pub(super) log_id: u64,
    /// See [`StoreConfig::log_has_reach`].
    pub(super) log_has_reach: bool,
    pub(super) geometry: Geometry,
    pub(super) directory: Arc<DataDirectory>,
    pub(super) unopened: Arc<Unopened>,
    pub(super) guard: SharedGuard,
    pub(super) policy: Arc<crate::rights::Policy>,
    pub(super) siblings: crate::shard::Siblings,
    pub(super) core: Option<usize>,
    pub(super) listen: Vec<SocketAddr>,
    pub(super) outgoing: Outgoing,
    pub(super) incoming: Incoming,
    pub(super) wakers: Vec<Waker>,
    pub(super) stop: Arc<AtomicBool>,
    pub(super) metrics: Arc<ShardMetrics>,
    pub(super) hello: Option<mpsc::Sender<Hello>>,
    pub(super) ports_known: mpsc::Receiver<Ports>,
    pub(super) joined: mpsc::Sender<Joined>,
    /// With TLS, the handshaker owns the ports, and passes connections to the shard through this.
    pub(super) tls: Option<Secure>,
    /// The node's name in its certificate, where it has one.
    pub(super) certified: Option<String>,
}

impl ShardPlan {
    fn store_config(&self) -> StoreConfig {
        let config =
            store_config(&self.config, &self.geometry, self.shard, self.shards, self.log_id);
        let config = StoreConfig { log_has_reach: self.log_has_reach, ..config };
        if self.is_driveless { driveless::store_config(config) } else { config }
    }

    /// Closes the files, which ends their locks, and opens them or their substitutes.
    fn reopen_files(mut self) -> Result<ShardPlan, NodeError> {
        drop(self.files);
        (self.files, self.is_driveless) =
            driveless::open_files(&self.directory, self.shard, &self.metrics)?;
        Ok(self)
    }
}

/// A shard's queues to and from the handshaker, and the addresses of its TLS ports.
pub(super) struct Secure {
    pub(super) tls: Arc<NodeTls>,
    pub(super) arrivals: Receiver<Arrival>,
    pub(super) dials: tokio::sync::mpsc::Sender<Dial>,
    pub(super) native: SocketAddr,
    pub(super) peer: Option<SocketAddr>,
}

/// Where all shards of the node listen.
#[derive(Clone, Debug)]
pub(super) struct Ports {
    pub(super) native: Vec<u16>,
    /// Empty on a standalone node.
    pub(super) peer: Vec<SocketAddr>,
}

/// A shard's startup report to the node: where it listens.
pub(super) struct Hello {
    pub(super) shard: ShardId,
    pub(super) native: SocketAddr,
    pub(super) peer: Option<SocketAddr>,
}

/// Ends the process when the thread unwinds.
struct AbortOnPanic;

impl Drop for AbortOnPanic {
    fn drop(&mut self) {
        if std::thread::panicking() {
            std::process::abort();
        }
    }
}

static FAREWELL: LazyLock<SendBuf> = LazyLock::new(|| {
    frame::farewell(
        "this node takes no more connections: close some, or raise connections_max and the limit of open files",
    )
});

/// Runs a shard until it is stopped or fails. If the shard turns out to have lost data (`StoreFailure::Forgotten`),
/// this thread reopens it under a new identity, because there may be no supervisor to restart the node. It also
/// reopens a shard whose drive has failed ([`driveless`]).
pub(super) fn run(mut plan: ShardPlan, wakeup: Wakeup) -> Result<(), NodeError> {
    let _abort = AbortOnPanic;
    // Start the verifier before the ring pins this thread, so that its thread does not inherit the affinity.
    let waker = plan.wakers[usize::from(plan.shard.0)].clone();
    let config = VerifierConfig {
        path: plan.log_path.clone(),
        log: plan.store_config().log,
        bytes_per_second: VERIFY_BYTES_PER_SECOND,
        queue_jobs: VERIFY_JOBS,
    };
    let verifier =
        (!plan.is_driveless).then(|| Verifier::start(config, move || waker.wake())).transpose()?;
    let rights_file = (plan.shard == ShardId(0) && plan.certified.is_some())
        .then(|| rights_file::Writer::start(&plan.directory, plan.policy.revision))
        .transpose()?;
    let ring = make_ring(&plan, &wakeup)?;
    let (native, peer) = match &plan.tls {
        Some(secure) => (secure.native, secure.peer),
        None => {
            let peer = (plan.listen.len() > PEER_LISTENER).then(|| ring.local_addr(PEER_LISTENER));
            (ring.local_addr(0)?, peer.transpose()?)
        }
    };
    if plan.tls.is_none() {
        plan.listen = std::iter::once(native).chain(peer).collect();
    }
    // The channels close only if the node failed to start.
    if let Some(hello) = plan.hello.take() {
        let _ = hello.send(Hello { shard: plan.shard, native, peer });
    }
    let Ok(ports) = plan.ports_known.recv() else { return Ok(()) };
    let _span = log_span(SocketAddr::new(native.ip(), ports.native[0])).entered();
    let _shard_span = tracing::error_span!("shard", shard = plan.shard.0).entered();
    let connections_max = plan.config.connections_max;
    if ring.connections_max() < connections_max {
        static SAID: Once = Once::new();
        // The limit is the same for all shards, so warn once per process.
        SAID.call_once(|| {
            tracing::warn!(
                "each shard accepts only {} connections instead of {connections_max}: the limit of open files is \
                 too low; raise `ulimit -n` (LimitNOFILE= in systemd)",
                ring.connections_max(),
            );
        });
    }
    let (mut plan, mut ring, shard) = open_or_do_without(plan, ring, &ports, &wakeup)?;
    let Some(shard) = shard else { return Ok(()) };
    let mut machine = Hosted {
        doubts_clock_jumps: plan.config.doubts_clock_jumps,
        directory: Arc::clone(&plan.directory),
        shard,
        tls: plan.tls.take().map(|Secure { tls, arrivals, dials, .. }| {
            Box::new(ShardTls::new(tls, usize::from(plan.shard.0), arrivals, dials))
        }),
        wakeup,
        outgoing: std::mem::take(&mut plan.outgoing),
        incoming: std::mem::take(&mut plan.incoming),
        wakers: plan.wakers.clone(),
        unsent: VecDeque::new(),
        stop: Arc::clone(&plan.stop),
        counters: ring.counters(),
        metrics: Arc::clone(&plan.metrics),
        in_flight: InFlight::default(),
        maintenance: verifier.map(Maintenance::new),
        joined: plan.joined.clone(),
        rights_file,
    };
    loop {
        // The verifier's open file would keep a failed drive from being unmounted.
        machine.maintenance.take_if(|_| plan.is_driveless);
        machine.shard.set_drive_state(driveless::describe(&plan.directory, plan.shard));
        ring.run(&mut machine)?;
        let store = machine.shard.store();
        let is_rolled_back = matches!(store.failure(), Some(StoreFailure::Forgotten { .. }));
        if !is_rolled_back && !driveless::is_due(store, &plan.metrics, &plan.directory) {
            break;
        }
        driveless::pass_incarnation(&plan, store)?;
        if plan.stop.load(Ordering::Acquire) {
            return Ok(());
        }
        let topology = machine.shard.replication().and_then(|known| known.topology().cloned());
        let hold = ShardMessage::Hold(machine.shard.is_held());
        let Instance { is_stopping, file, .. } = machine.shard.describe().instance;
        plan.policy = Arc::clone(machine.shard.policy());
        // Drop the old shard and ring first: that closes the connections, frees the memory, and ends the last
        // writes.
        drop(machine.shard);
        drop(ring);
        machine.in_flight.clear(&plan.metrics.disk_io);
        plan = plan.reopen_files()?;
        ring = make_ring(&plan, &machine.wakeup)?;
        let shard;
        (plan, ring, shard) = open_or_do_without(plan, ring, &ports, &machine.wakeup)?;
        let Some(shard) = shard else { return Ok(()) };
        machine.shard = shard;
        machine.shard.deliver(hold, Nanos(boottime_nanos()));
        machine.shard.deliver(ShardMessage::File(Arc::new(file)), Nanos(boottime_nanos()));
        if let Some(topology) = topology {
            let told = ShardMessage::Topology { topology, bootstrap: false };
            machine.shard.deliver(told, Nanos(boottime_nanos()));
        }
        if is_stopping {
            machine.shard.deliver(ShardMessage::Leave, Nanos(boottime_nanos()));
        }
        machine.begin_again(ring.counters());
    }
    if let Some(source) = machine.shard.unreadable().cloned() {
        return Err(NodeError::Unreadable { shard: plan.shard, source });
    }
    match machine.shard.store().failure() {
        None => Ok(()),
        Some(reason) => {
            Err(NodeError::ShardFailed { shard: plan.shard, reason: reason.to_string() })
        }
    }
}

/// One connection can fill all receive buffers before it is paused, so a node with little memory gets fewer.
fn receive_buffers(memory_bytes: u64) -> u16 {
    let usual = RingConfig::default().receive_buffers;
    if memory_bytes < 128 << 20 { usual / 8 } else { usual }
}

fn make_ring(plan: &ShardPlan, wakeup: &Wakeup) -> Result<Driver, NodeError> {
    let config = &plan.config;
    Ok(Driver::new(RingConfig {
        core: plan.core,
        listen: plan.listen.clone(),
        connections_max: config.connections_max,
        receive_buffers: receive_buffers(config.memory_bytes),
        farewell: &FAREWELL,
        files: plan.files.for_ring().map_err(NodeError::Thread)?,
        durable: match config.durable_mode {
            DurableMode::Dsync => ring::DurableMode::Dsync,
            DurableMode::LinkedFdatasync => ring::DurableMode::LinkedFdatasync,
        },
        wakeup: Some(wakeup.as_raw_fd()),
        busy_poll: Duration::from_micros(config.busy_poll_microseconds.into()),
        ..RingConfig::default()
    })?)
}

/// Opens the shard, without its drive if that is unreadable and the node has others.
fn open_or_do_without(
    mut plan: ShardPlan,
    mut ring: Driver,
    ports: &Ports,
    wakeup: &Wakeup,
) -> Result<(ShardPlan, Driver, Option<Shard>), NodeError> {
    let mut opened = open_shard(&mut plan, ports, &ring);
    if let Err(NodeError::Open { source, .. }) = &opened
        && source.blames_drive()
        && plan.directory.survives_drive_failure()
    {
        driveless::give_up(&plan.metrics, source);
        drop(ring);
        plan = plan.reopen_files()?;
        ring = make_ring(&plan, wakeup)?;
        opened = open_shard(&mut plan, ports, &ring);
    }
    Ok((plan, ring, opened?))
}

/// Recovers the shard's store, and builds the shard on it. None if the node is stopped first.
fn open_shard(
    plan: &mut ShardPlan,
    ports: &Ports,
    ring: &Driver,
) -> Result<Option<Shard>, NodeError> {
    plan.metrics.set_phase(ShardPhase::Recovering);
    let store_config = plan.store_config();
    let config = &plan.config;
    let mut buffers: Vec<BlockBuf> = (0..store_config.log.buffers_wanted())
        .map(|_| BlockBuf::zeroed(store_config.log.batch_bytes_max as usize / BLOCK_BYTES))
        .collect();
    let registered = memlock::buffers_wanted(config, &store_config.log);
    if let Driver::Ring(ring) = ring
        && !plan.is_driveless
    {
        memlock::register(ring, &mut buffers[..registered])?;
    }
    let started = Instant::now();
    let metrics = Arc::clone(&plan.metrics);
    let incarnation = plan.directory.last_incarnation(plan.shard);
    let opened = store::open_after(
        store_config,
        (plan.node_id, store::Past { incarnation, is_driveless: plan.is_driveless }),
        buffers,
        &mut plan.files,
        Nanos(boottime_nanos()),
        1 + random_seed() % INCARNATION_STEP_MAX,
        &mut |progress| {
            metrics.recovery_replayed_bytes.set(progress.done_bytes);
            metrics.recovery_total_bytes.set(progress.total_bytes);
            metrics.recovery_applied_entries.set(progress.entries);
        },
    )
    .map_err(|source| NodeError::Open { shard: plan.shard, source })?;
    let mut store = opened.store;
    plan.directory.note_incarnation(plan.shard, store.wal.incarnation())?;
    if !standalone::settle(plan, &mut store)? {
        return Ok(None);
    }
    let config = &plan.config;
    if !config.starts_light {
        store.pages.populate_memory();
    }
    if config.accept_copy {
        store.marks.accept_files();
    }
    plan.metrics.recovery_duration_microseconds.set(started.elapsed().as_micros() as u64);
    if let Some(warning) = opened.warning {
        tracing::warn!("shard {}: {warning}", plan.shard);
    }

    let context = ShardContext {
        shard: plan.shard,
        node_id: plan.node_id.to_be_bytes(),
        ports: ports.native.clone(),
        random_seed: random_seed(),
        unix_millis_at_zero: unix_millis_at_zero(),
        metrics: Arc::clone(&plan.metrics),
        cluster: config.cluster.map(|cluster| ClusterContext {
            az: cluster.az,
            peer: ports.peer.clone(),
            clock: Clock(Arc::new(|| Nanos(boottime_nanos()))),
            belongs_to: plan.directory.cluster().map(u128::to_be_bytes),
        }),
    };
    let mut shard = Shard::new(context, store, Nanos(boottime_nanos()));
    shard.set_snapshot_bytes_per_second(config.snapshot_bytes_per_second);
    let scrub = (config.scrub_seconds > 0).then(|| u64::from(config.scrub_seconds));
    shard.set_scrub_period(scrub.map(|seconds| seconds * Nanos::PER_SECOND));
    let compare = (config.compare_seconds > 0).then(|| u64::from(config.compare_seconds));
    shard.set_compare_period(compare.map(|seconds| seconds * Nanos::PER_SECOND));
    shard.set_split_bytes(Some(config.split_bytes).filter(|bytes| *bytes > 0));
    shard.set_split_by_load(config.split_by_load);
    shard.set_write_queue_nanos(u64::from(config.write_queue_millis) * Nanos::PER_MILLI);
    shard.set_archives_on_demand(config.archives_on_demand);
    shard.set_start_allowance(config.has_start_allowance);
    shard.set_hash_seed(config.hash_seed);
    shard.set_caps(config.caps);
    shard.set_replace_after(u64::from(config.replace_after_seconds) * Nanos::PER_SECOND);
    let rebuild_after_nanos = u64::from(config.rebuild_after_seconds) * Nanos::PER_SECOND;
    shard.set_rebuild_after((rebuild_after_nanos > 0).then_some(rebuild_after_nanos));
    shard.set_copy_budget(plan.copy_budget.clone());
    shard.give_back_after(forebay_storage::store::UNUSED_NANOS);
    shard.set_balance(config.balance);
    shard.set_share_zones(config.share_zones);
    shard.set_encryption(config.encryption.clone());
    shard.set_clock_may_stop(config.clock_may_stop);
    if config.doubts_clock_jumps
        && let Some(last) = plan.log_path.ancestors().nth(2).and_then(super::clock_file::read)
    {
        shard.recall_clock(last, super::clock_file::boot_id());
        shard.set_wall_clock(unix_millis_at_zero());
    }
    shard.enable_audit();
    shard.set_guard(plan.guard.clone(), config.cluster_id);
    shard.deliver(ShardMessage::Policy(Arc::clone(&plan.policy)), Nanos(boottime_nanos()));
    let mut file = config.file_settings.clone();
    file.values.extend(config.cluster_settings());
    shard.deliver(ShardMessage::File(Arc::new(file)), Nanos(boottime_nanos()));
    shard.set_siblings(plan.siblings.clone());
    let drive = plan.directory.drive_path(plan.shard);
    let first = plan.directory.shards().find(|it| plan.directory.drive_path(*it) == drive);
    shard.set_drive(first.unwrap_or(plan.shard).0);
    static PROCESS: std::sync::LazyLock<u64> = std::sync::LazyLock::new(random_seed);
    let hosts = config.tls.as_ref().and_then(|tls| crate::tls::hosts(&tls.certificate).ok());
    shard.set_instance(*PROCESS, hosts.unwrap_or_default());
    if let Some(name) = &plan.certified {
        shard.certify(name.clone());
        if config.accept_plain_text {
            shard.accept_plain_text();
        }
    }
    match shard.unreadable().cloned() {
        Some(source) => Err(NodeError::Unreadable { shard: plan.shard, source }),
        None => Ok(Some(shard)),
    }
}

/// The configuration of a shard's store.
pub(super) fn store_config(
    config: &NodeConfig,
    geometry: &Geometry,
    shard: ShardId,
    shards: usize,
    log_id: u64,
) -> StoreConfig {
    let budget = config.budget(shards as u16).expect("the configuration is valid");
    let mut log = LogConfig::standard(shard, log_id);
    log.segment_bytes = geometry.log_segment_bytes;
    log.segments = geometry.log_segments;
    log.in_flight_max = config.batches_in_flight;
    StoreConfig {
        log,
        overlay_generation_bytes: (budget.overlay_bytes / 2) as usize,
        cache_bytes: budget.cache_bytes as usize,
        checkpoint_interval_nanos: u64::from(config.checkpoint.interval_seconds)
            * Nanos::PER_SECOND,
        checkpoints_off: !config.checkpoint.enabled,
        log_has_reach: false,
        overlay_fill_percent: config.checkpoint.overlay_fill_percent,
        log_fill_percent: config.checkpoint.log_fill_percent,
        merge_slice_micros: config.checkpoint.slice_microseconds,
        checkpoint_rest_nanos: u64::from(config.checkpoint.rest_microseconds) * Nanos::PER_MICRO,
        marker_nanos: MARKER_NANOS,
        pack_from_bytes: config.compress.then_some(forebay_storage::store::PACK_FROM_BYTES),
    }
}

/// A random seed from the operating system, by way of std's hash keys, so that no two nodes generate the same ids.
fn random_seed() -> u64 {
    RandomState::new().build_hasher().finish()
}

/// The wall clock when the machine's monotonic clock was zero.
fn unix_millis_at_zero() -> u64 {
    let unix_nanos =
        SystemTime::now().duration_since(UNIX_EPOCH).map_or(0, |since| since.as_nanos() as u64);
    // Tests give a process a wrong clock, which they must not do to the machine.
    static OFFSET_MILLIS: std::sync::LazyLock<i64> = std::sync::LazyLock::new(|| {
        let offset = std::env::var("FOREBAY_CLOCK_OFFSET_MILLIS");
        offset.ok().and_then(|it| it.parse().ok()).unwrap_or(0)
    });
    (unix_nanos.saturating_sub(since_boot().0) / Nanos::PER_MILLI)
        .saturating_add_signed(*OFFSET_MILLIS)
}

/// The shard with its queues to the other shards.
struct Hosted {
    shard: Shard,
    doubts_clock_jumps: bool,
    /// With TLS, all connections go through this.
    tls: Option<Box<ShardTls>>,
    wakeup: Wakeup,
    outgoing: Outgoing,
    incoming: Incoming,
    wakers: Vec<Waker>,
    /// Messages to other shards that did not fit in their queue.
    unsent: VecDeque<Mail>,
    stop: Arc<AtomicBool>,
    counters: Arc<ring::RingCounters>,
    metrics: Arc<ShardMetrics>,
    in_flight: InFlight,
    maintenance: Option<Maintenance>,
    /// On shard 0, with TLS.
    rights_file: Option<rights_file::Writer>,
    directory: Arc<DataDirectory>,
    joined: mpsc::Sender<Joined>,
}

impl Hosted {
    /// Resets the per-ring state after the shard was reopened.
    fn begin_again(&mut self, counters: Arc<ring::RingCounters>) {
        self.counters = counters;
        if let Some(tls) = &mut self.tls {
            tls.begin_again();
        }
    }

    fn receive_messages(&mut self, now: Nanos) {
        for queue in &mut self.incoming {
            while let Ok(message) = queue.try_recv() {
                self.shard.deliver(message, now);
            }
        }
    }

    fn send_messages(&mut self, fx: &mut Effects) {
        self.unsent.extend(self.shard.take_messages());
        while let Some(Mail { to, message }) = self.unsent.pop_front() {
            let index = usize::from(to.0);
            let queue = self.outgoing[index].as_mut().expect("no shard writes to itself");
            match queue.try_send(message) {
                Ok(()) => self.wakers[index].wake(),
                Err(full) => {
                    self.unsent.push_front(Mail { to, message: full.0 });
                    fx.run_again = true;
                    break;
                }
            }
        }
    }
}

impl Machine for Hosted {
    fn connected(&mut self, conn: ConnId, listener: usize, token: Option<u64>, now: Nanos) {
        match (&mut self.tls, token) {
            (Some(tls), Some(token)) => tls.connected(&mut self.shard, conn, token, now),
            _ => self.shard.connected(conn, listener, token, now),
        }
    }

    fn connect_failed(&mut self, token: u64, errno: i32, now: Nanos) {
        match &mut self.tls {
            None => self.shard.connect_failed(token, errno, now),
            Some(tls) => tls.refused(&mut self.shard, token, errno, now),
        }
    }

    fn received(&mut self, conn: ConnId, bytes: &[u8], now: Nanos, fx: &mut Effects) {
        self.shard.set_skipped(skipped_nanos());
        match &mut self.tls {
            None => self.shard.received(conn, bytes, now, fx),
            Some(tls) => tls.received(&mut self.shard, conn, bytes, now, fx),
        }
    }

    fn sent(&mut self, conn: ConnId, buf: SendBuf, now: Nanos) {
        match &mut self.tls {
            None => self.shard.sent(conn, buf, now),
            Some(tls) => tls.sent(&mut self.shard, conn, buf, now),
        }
    }

    fn closed(&mut self, conn: ConnId, reason: CloseReason, now: Nanos) {
        match &mut self.tls {
            None => self.shard.closed(conn, reason, now),
            Some(tls) => tls.closed(&mut self.shard, conn, reason, now),
        }
    }

    fn disk_done(&mut self, done: DiskDone, now: Nanos) {
        self.in_flight.end(done.op, &self.metrics.disk_io);
        self.shard.disk_done(done, now);
    }

    fn woken(&mut self, now: Nanos) {
        self.shard.woken(now);
    }

    fn turn(&mut self, now: Nanos, fx: &mut Effects) {
        self.shard.set_skipped(skipped_nanos());
        // Arm before draining the queues, so that any later sender signals the eventfd.
        self.wakeup.arm();
        self.receive_messages(now);
        if self.stop.load(Ordering::Acquire) {
            self.shard.stop();
        }
        if let Some(tls) = &mut self.tls {
            tls.before_turn(&mut self.shard, now, fx);
        }
        self.shard.turn(now, fx);
        if let Some(tls) = &mut self.tls {
            tls.after_turn(&mut self.shard, now, fx);
        }
        self.send_messages(fx);
        if let Some(file) = &mut self.rights_file {
            file.follow(self.shard.policy());
        }
        fx.stop |= driveless::is_due(self.shard.store(), &self.metrics, &self.directory);
        driveless::bar_if_asked(&mut self.shard, self.metrics.shard(), &self.directory);
        if let Some(joined) = self.shard.take_joined() {
            // The receiver is gone only while the node stops.
            let _ = self.joined.send(joined);
        }
        if self.shard.published_at(now) {
            self.shard.set_wall_clock(unix_millis_at_zero());
            if !self.doubts_clock_jumps
                || self.shard.awaits_synchronized_clock() && ring::is_synchronized()
            {
                self.shard.accept_time();
            }
            publish(&self.counters, &self.metrics);
            if let Some(tls) = &mut self.tls {
                tls.observe(&self.shard, &self.metrics, now);
            }
            if let Some(maintenance) = &mut self.maintenance {
                maintenance.step(&mut self.shard, &self.metrics, now);
            }
        }
        self.in_flight.begin(&fx.disk, now, &self.metrics.disk_io);
    }
}

/// Copies the ring's counters to where the control lane reads them.
fn publish(counters: &ring::RingCounters, metrics: &ShardMetrics) {
    let get = |counter: &AtomicU64| counter.load(Ordering::Relaxed);
    metrics.ring_enters.set_total(get(&counters.enters));
    metrics.ring_submissions.set_total(get(&counters.submissions));
    metrics.ring_completions.set_total(get(&counters.completions));
    metrics.ring_buffer_shortages.set_total(get(&counters.receive_no_buffers));
    metrics.connections_refused.set_total(get(&counters.refused));
    metrics.turns.set_total(get(&counters.turns));
    metrics.turn_recent_max_microseconds.set(counters.recent_turn_micros_max());
    metrics.turn_max_microseconds.set(get(&counters.turn_nanos_max) / Nanos::PER_MICRO);
}
