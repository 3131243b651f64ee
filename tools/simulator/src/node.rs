//! A simulated node: the production shard with a simulated disk and clock.
//!
//! Its [`Shell`] does what the ring's does in production: deliver everything that is ready, call `turn` once, carry
//! out the effects. Like the node's process the node keeps the list of the cluster's nodes with its data.
//!
//! A node may have several shards. Each is a [`Node`] here, with files of its own; they start and end together, have one
//! clock and one place on the network, and write to each other. Every node has a [`Node`] for each shard number of
//! the run, but runs only the first [`Node::shards`] of them.
//!
//! A machine whose data are deleted starts again at the same addresses as another node: with another
//! id, in no cluster, until somebody takes it in.

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use forebay_core::ids::{GroupId, Lsn, ShardId, Slot};
use forebay_core::item::ItemRef;
use forebay_core::paxos::MemberId;
use forebay_core::table::TableDescription;
use forebay_core::time::Nanos;
use forebay_core::version::ClusterVersion;
use forebay_net::metrics::ShardMetrics;
use forebay_net::replication::{Topology, TopologyNode};
use forebay_net::shard::{
    Clock as ShardClock, ClusterContext, METRIC_NAMES, PEER_LISTENER, Shard, ShardContext,
    ShardMessage, Siblings,
};
use forebay_storage::block::{BLOCK_BYTES, BlockBuf, ShardFile};
use forebay_storage::log::LogConfig;
use forebay_storage::marks::Seen;
use forebay_storage::sim_disk::{SimDisk, SimRandom};
use forebay_storage::store::{self, INCARNATION_STEP_MAX, OpenError, Opened, StoreConfig};

use super::capacity::CAPS;
use super::clock::Clock;
use super::disk::Disk;
use super::identities::Site;
use super::plan::FIRST_FAULT_NANOS;
use super::shell::Shell;
use super::{Options, between, mixed};

const MILLI: u64 = Nanos::PER_MILLI;

/// Checkpoints are no further apart.
pub(super) const CHECKPOINT_NANOS: u64 = 10 * Nanos::PER_SECOND;
/// Replicas are compared no more often.
const COMPARE_NANOS: u64 = 2 * Nanos::PER_SECOND;
/// Of every log.
const SEGMENTS: u32 = 8;
/// Two superblocks, as in a new data directory.
const PAGES_BYTES: u64 = 64 * BLOCK_BYTES as u64;

/// How many nodes a run has, and the most shards of one.
#[derive(Clone, Copy, Debug)]
pub(super) struct Shape {
    pub(super) nodes: usize,
    pub(super) shards: usize,
}

impl Shape {
    /// The shards of a node, by their numbers among those of all nodes: the first ones of all come first.
    pub(super) fn of_node(self, node: usize) -> impl Iterator<Item = usize> + use<> {
        (node..self.nodes * self.shards).step_by(self.nodes)
    }
}

/// How the nodes of a run differ from those of others.
#[derive(Clone, Copy, Debug)]
pub(super) struct Variant {
    pub(super) shape: Shape,
    /// Of a log of [`SEGMENTS`]: a small one fills up within seconds and lets go of entries, so that
    /// who was away for longer needs a snapshot; a large one holds most of a run.
    pub(super) segment_bytes: u64,
    /// The fourth node shares the first one's zone.
    pub(super) shares_zone: bool,
    /// The nodes take turns in three zones.
    pub(super) has_three_zones: bool,
    /// The nodes have the setting `share_zones`. Otherwise they keep the default.
    pub(super) sets_share_zones: bool,
    /// See [`StoreConfig::marker_nanos`]: nearly every write's batch gets a marker, or few do.
    pub(super) marker_nanos: u64,
    /// Old entries are copied to the log's head, whether or not they might be trimmed.
    pub(super) keeps_old: bool,
    pub(super) moves_pages: bool,
    pub(super) packs: bool,
    /// The ids of writes are overwritten within a failover.
    pub(super) keeps_few_ids: bool,
    /// A node's clock stops while the node is paused.
    pub(super) clock_may_stop: bool,
    /// In runs with several drives: how long groups wait for an absent node.
    pub(super) rebuild_after_nanos: Option<u64>,
    /// A table has a limit; partitions that use their whole part may divide by themselves.
    pub(super) limited: Option<Limited>,
    /// Nodes are emptied, and room goes back to the file system.
    pub(super) moves: bool,
    pub(super) balances: bool,
    /// The stores have production's proportions, and no checker sees the entries.
    is_under_load: bool,
}

/// See [`Variant::limited`].
#[derive(Clone, Copy, Debug)]
pub(super) struct Limited {
    pub(super) splits_by_load: bool,
}

impl Variant {
    /// Draws one.
    pub(super) fn draw(shape: Shape, random: &mut SimRandom) -> Variant {
        let segment_bytes = match random.below(8) {
            0 => 384 << 10,
            1..3 => 1 << 20,
            _ => 2 << 20,
        };
        let marker_nanos = if random.chance(1, 2) { 5 * MILLI } else { 40 * MILLI };
        let keeps_old = random.chance(1, 8);
        let (shares_zone, limited) = (random.chance(1, 4), None);
        Variant {
            shape,
            segment_bytes,
            shares_zone,
            has_three_zones: false,
            sets_share_zones: false,
            marker_nanos,
            keeps_old,
            moves_pages: false,
            packs: false,
            keeps_few_ids: false,
            clock_may_stop: false,
            rebuild_after_nanos: None,
            limited,
            moves: false,
            balances: false,
            is_under_load: false,
        }
    }
}

/// The sizes of a simulated store: small enough to be opened many times.
fn store_config(shard: ShardId, node_id: u128, variant: Variant) -> StoreConfig {
    let log = LogConfig {
        segment_bytes: variant.segment_bytes,
        segments: SEGMENTS,
        record_bytes_max: 24 << 10,
        reserve_bytes: 1 << 20,
        batch_bytes_max: 32 << 10,
        ..LogConfig::standard(shard, node_id as u64)
    };
    debug_assert!(log.validate().is_ok());
    let small = StoreConfig {
        overlay_generation_bytes: 1 << 20,
        cache_bytes: 1 << 20,
        checkpoint_interval_nanos: CHECKPOINT_NANOS,
        checkpoint_rest_nanos: 4 * Nanos::PER_MILLI,
        marker_nanos: variant.marker_nanos,
        ..StoreConfig::new(log)
    };
    if variant.packs {
        return StoreConfig {
            pack_from_bytes: Some(1_500 + mixed(node_id as u64, 1) % 4_000),
            ..small
        };
    }
    if !variant.is_under_load {
        return small;
    }
    StoreConfig {
        log: LogConfig { segments: SEGMENTS, ..LogConfig::standard(shard, node_id as u64) },
        overlay_generation_bytes: 4 << 20,
        cache_bytes: 8 << 20,
        overlay_fill_percent: 75,
        marker_nanos: 5 * MILLI,
        ..small
    }
}

/// Clients reach a shard at this port and its number, peers at the other.
const NATIVE_PORT: u16 = 1000;
const PEER_PORT: u16 = NATIVE_PORT + SHARDS_MAX as u16;
/// The limit on a run's nodes times the shards of its largest node.
pub const SHARDS_MAX: usize = 4000;

/// A node that moves gets another host's address.
fn address(port: u16, number: usize, home: u8) -> SocketAddr {
    SocketAddr::from(([127, 0, home, 1], port + number as u16))
}

/// Which of its node's addresses it is.
pub(super) fn home_of(address: SocketAddr) -> u8 {
    match address.ip() {
        IpAddr::V4(ip) => ip.octets()[2],
        IpAddr::V6(_) => unreachable!("nodes have others"),
    }
}

/// The shard and its listener behind an address.
pub(super) fn listener_of(address: SocketAddr) -> (usize, usize) {
    match address.port() {
        port if port >= PEER_PORT => (usize::from(port - PEER_PORT), PEER_LISTENER),
        port => (usize::from(port - NATIVE_PORT), 0),
    }
}

/// The random id that is kept with a machine's data; of its first, second, … data.
fn node_id(node: usize, life: u32) -> u128 {
    0x5eed_0000_0000 + (u128::from(life) << 16) + node as u128
}

/// As the cluster's other nodes know it.
fn listed(node: usize, shards: usize, life: u32, home: u8, variant: Variant) -> TopologyNode {
    let numbers = || variant.shape.of_node(node).take(shards);
    let at = |port| numbers().map(|number| address(port, number, home)).collect();
    TopologyNode {
        node_id: node_id(node, life).to_be_bytes(),
        certified: None,
        az: zone(node, home, variant),
        native: at(NATIVE_PORT),
        peer: at(PEER_PORT),
        struck_out: None,
        first_az: None,
        location: Default::default(),
        resize: Default::default(),
        moves: 0,
    }
}

/// Every other home of a node is in another zone.
fn zone(node: usize, home: u8, variant: Variant) -> u16 {
    let wraps = variant.has_three_zones || (node == 3 && variant.shares_zone);
    let first = if wraps { node % 3 } else { node } as u16;
    first + 10 * u16::from(home % 2)
}

/// The run's first cluster; None for a node that stands alone.
pub(super) fn topology(
    options: &Options,
    variant: Variant,
    version: ClusterVersion,
) -> Option<Arc<Topology>> {
    let nodes = options.nodes;
    let node = |node| listed(node, options.shards_of(node), 0, 0, variant);
    let all = || Topology {
        cluster_id: [0x5e; 16],
        version,
        secured: false,
        leadership: Default::default(),
        settings: Default::default(),
        lineage: Default::default(),
        nodes: (0..nodes).map(node).collect(),
    };
    (nodes > 1).then(|| Arc::new(all()))
}

/// Why a node does not run.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Down {
    /// Its machine has no power.
    Power,
    /// Its process is dead.
    Process,
}

/// A node's data at some moment.
#[derive(Debug)]
pub(super) struct DataCopy {
    files: SimDisk,
    runs: bool,
    pub(super) life: u32,
    logs_lost: u64,
    topology: Option<Arc<Topology>>,
    /// How far its log was durable.
    pub(super) seen: Seen,
}

impl DataCopy {
    /// Whether it lists that node among the cluster's.
    pub(super) fn knows(&self, node_id: &[u8; 16]) -> bool {
        self.topology.as_ref().is_some_and(|known| known.place_of(node_id).is_some())
    }

    /// Whether the other nodes have remembered ever since how far its log was written.
    pub(super) fn is_observed(&self) -> bool {
        self.topology.as_ref().is_none_or(|known| !known.version.is_first())
    }
}

/// A node that has run for so long has written down that its cluster exists.
const FOUNDED_NANOS: u64 = 6 * Nanos::PER_SECOND;

/// A node, or one shard of it.
#[derive(Debug)]
pub(super) struct Node {
    pub(super) number: usize,
    /// Which of its node's shards it is.
    pub(super) part: ShardId,
    /// How many shards its node has.
    pub(super) shards: usize,
    /// What others of the node's shards have written to it.
    pub(super) inbox: Vec<ShardMessage>,
    pub(super) siblings: Siblings,
    pub(super) shard: Option<Shard>,
    pub(super) down: Option<Down>,
    pub(super) disk: Disk,
    pub(super) shell: Shell,
    /// Raised whenever its data are deleted.
    pub(super) life: u32,
    /// Raised whenever it moves.
    pub(super) home: u8,
    /// Replaces the id and the addresses that follow from its number.
    pub(super) site: Option<Site>,
    /// Its log has lost something that its members may have promised: they must end with its next start.
    pub(super) forgets: bool,
    /// Its data are those of an older copy: its members must end as soon as others have told it.
    pub(super) is_older: bool,
    /// An operator has given it up, so whatever it does with other such nodes goes unchecked.
    pub(super) is_lost: bool,
    /// Its disk has changed what it holds, by a fault.
    pub(super) is_damaged: bool,
    pub(super) metrics: Arc<ShardMetrics>,
    /// The process is stopped for so long in the middle of its next turn that serves clients.
    pub(super) stop_inside: u64,
    /// Clients' bytes have arrived since the last turn.
    pub(super) is_asked: bool,
    /// The shard's work at the end of its last turn.
    pub(super) work_steps: u64,
    /// What the shard reads in the middle of a turn.
    glance: Arc<AtomicU64>,
    is_clustered: bool,
    /// The cluster that it is in, as its data say.
    pub(super) topology: Option<Arc<Topology>>,
    variant: Variant,
    seed: u64,
    /// Of the store that it had before its present start.
    past: Past,
}

/// What earlier starts of a node have done.
#[derive(Clone, Debug, Default)]
struct Past {
    /// The latest one, in runs with several drives.
    incarnation: u64,
    /// Numbered on by the next start.
    checkpoints: u64,
    /// Of earlier data.
    checkpoints_deleted: u64,
    snapshots: u64,
    /// What of the log must be there.
    log: (Lsn, Lsn),
    /// How far its log was durable.
    standing: Seen,
    /// Logs that were lost, as its data say.
    logs_lost: u64,
    /// The members that it had when it ended.
    members: Vec<(GroupId, MemberId)>,
    /// One of them was in a checkpoint.
    has_checkpointed: bool,
}

impl Node {
    pub(super) fn new(
        number: usize,
        seed: u64,
        clock: Clock,
        topology: Option<Arc<Topology>>,
        variant: Variant,
        lies: bool,
    ) -> Node {
        let part = ShardId((number / variant.shape.nodes) as u16);
        let config = store_config(part, node_id(number % variant.shape.nodes, 0), variant);
        Node {
            number,
            part,
            shards: variant.shape.shards,
            inbox: Vec::new(),
            siblings: Siblings::default(),
            shard: None,
            down: Some(Down::Process),
            disk: Disk::new(config.log.capacity_bytes(), PAGES_BYTES, seed, lies),
            shell: Shell::new(clock),
            life: 0,
            home: 0,
            site: None,
            forgets: false,
            is_older: false,
            is_lost: false,
            is_damaged: false,
            metrics: Arc::new(ShardMetrics::new(part, METRIC_NAMES)),
            stop_inside: 0,
            is_asked: false,
            work_steps: 0,
            glance: Arc::default(),
            is_clustered: topology.is_some(),
            topology,
            variant,
            seed,
            past: Past::default(),
        }
    }

    /// Gives a node that has never run a larger store, on this device.
    #[cfg(test)]
    pub(super) fn prepare_for_load(&mut self, device: super::overload::Device) {
        let variant = Variant { limited: None, keeps_old: false, ..self.variant };
        self.variant = Variant { is_under_load: true, ..variant };
        self.disk.make_anew(self.store_config().log.capacity_bytes(), PAGES_BYTES);
        self.disk.device = Some(device);
    }

    /// Its node's place on the network, and in the cluster's first list.
    pub(super) fn place(&self) -> usize {
        self.number % self.variant.shape.nodes
    }

    /// Whether its clock stops in a pause. A lease by that clock then does not let it respond.
    pub(super) fn clock_may_stop(&self) -> bool {
        self.variant.clock_may_stop
    }

    /// Whether its node has a shard of this number.
    pub(super) fn exists(&self) -> bool {
        usize::from(self.part.0) < self.shards
    }

    /// Of its present data.
    pub(super) fn node_id(&self) -> [u8; 16] {
        self.id().to_be_bytes()
    }

    fn id(&self) -> u128 {
        self.site.as_ref().map_or(node_id(self.place(), self.life), |site| site.id)
    }

    pub(super) fn store_config(&self) -> StoreConfig {
        store_config(self.part, self.id(), self.variant)
    }

    /// As the cluster's other nodes know it.
    pub(super) fn listed(&self) -> TopologyNode {
        let mut entry = listed(self.place(), self.shards, self.life, self.home, self.variant);
        self.site.iter().for_each(|site| site.fill_in(&mut entry));
        entry
    }

    /// Stops the pages file's growth, and leaves Puts about `spare_bytes` of the free space inside it.
    pub(super) fn fill_disk(&mut self, spare_bytes: usize) {
        self.disk.set_full(true);
        if let Some(shard) = &mut self.shard {
            shard.occupy_free_space(spare_bytes);
            self.disk.occupied_blocks = shard.occupy_blocks(0, 1);
        }
    }

    /// Says how much room the disk has, as the thread does that watches a directory.
    pub(super) fn tell_room(&self) {
        self.metrics.disk_available_bytes.set(if self.disk.is_full { 1 } else { 1 << 40 });
    }

    /// Where it serves clients.
    pub(super) fn native(&self) -> SocketAddr {
        address(NATIVE_PORT, self.number, self.home)
    }

    /// Starts the process: recovery, then service.
    pub(super) fn start(&mut self, now: u64) -> Result<Option<String>, OpenError> {
        let (id, config) = (self.id(), self.store_config());
        self.shell.clock.resume(now);
        let local = self.shell.clock.local(now);
        let blocks = config.log.batch_bytes_max as usize / BLOCK_BYTES;
        let buffers = (0..config.log.buffers_wanted()).map(|_| BlockBuf::zeroed(blocks)).collect();
        let mut random = SimRandom::new(mixed(self.seed, 500 + u64::from(self.shell.incarnation)));
        let step = between(&mut random, 1, INCARNATION_STEP_MAX);
        let past = store::Past {
            incarnation: self.past.incarnation,
            is_driveless: self.disk.is_unmounted(),
        };
        if past.is_driveless {
            self.disk.make_anew(config.log.capacity_bytes(), PAGES_BYTES);
        }
        let Opened { mut store, warning } = store::open_after(
            config,
            (id, past),
            buffers,
            &mut self.disk,
            local,
            step,
            &mut |_| {},
        )?;
        if self.variant.rebuild_after_nanos.is_some() {
            self.past.incarnation = store.wal.incarnation();
        }
        if self.variant.keeps_few_ids {
            store.memtable.recent = forebay_core::retry::RecentWrites::new(0);
        }
        let context = ShardContext {
            shard: self.part,
            node_id: id.to_be_bytes(),
            ports: self.listed().native.iter().map(SocketAddr::port).collect(),
            random_seed: self.seed ^ (u64::from(self.shell.incarnation) << 32),
            unix_millis_at_zero: 1_700_000_000_000,
            metrics: Arc::clone(&self.metrics),
            cluster: self.is_clustered.then(|| self.cluster_context()),
        };
        let mut shard = Shard::new(context, store, local);
        if !self.variant.is_under_load {
            shard.watch_chosen();
            shard.set_compare_period(Some(COMPARE_NANOS));
        }
        self.site.iter().for_each(|site| site.prepare(&mut shard, local));
        shard.set_rebuild_after(self.variant.rebuild_after_nanos);
        if self.variant.sets_share_zones {
            shard.set_share_zones(true);
        }
        shard.set_clock_may_stop(self.variant.clock_may_stop);
        shard.set_siblings(self.siblings.clone());
        shard.set_balance(self.variant.balances);
        shard.hasten_balance(super::shard_moves::HASTE);
        if self.variant.moves {
            shard.give_back_after(super::moves::GIVE_BACK_NANOS);
        }
        if self.variant.moves_pages {
            shard.force_page_moves();
        }
        if self.variant.keeps_old {
            shard.keep_old();
        }
        if let Some(Limited { splits_by_load }) = self.variant.limited {
            shard.set_caps(CAPS);
            shard.set_split_by_load(splits_by_load);
        }
        if let Some(topology) = &self.topology {
            let topology = Arc::clone(topology);
            let founded_at = if self.variant.moves { FIRST_FAULT_NANOS } else { FOUNDED_NANOS };
            // A founder may end before it has written down that the cluster exists, but it is not emptied before.
            let bootstrap = self.life == 0 && now < founded_at;
            shard.deliver(ShardMessage::Topology { topology, bootstrap }, local);
        }
        for message in self.inbox.drain(..) {
            shard.deliver(message, local);
        }
        self.shard = Some(shard);
        (self.down, self.shell.runs) = (None, true);
        Ok(warning)
    }

    fn cluster_context(&self) -> ClusterContext {
        let glance = Arc::clone(&self.glance);
        let clock = move || Nanos(glance.load(Ordering::Relaxed));
        let TopologyNode { az, peer, .. } = self.listed();
        let (clock, belongs_to) = (ShardClock(Arc::new(clock)), None);
        ClusterContext { az, peer, clock, belongs_to }
    }

    /// The cluster has grown, or this node is one of it from now on: it is written down, and the shard
    /// is told.
    pub(super) fn learn(&mut self, topology: Topology, now: u64) {
        self.site.iter().for_each(|site| site.guard.with(|it| it.set_own(topology.identity())));
        let topology = Arc::new(topology);
        self.topology = Some(Arc::clone(&topology));
        let local = self.shell.clock.local(now);
        if let Some(shard) = self.shard.as_mut() {
            shard.deliver(ShardMessage::Topology { topology, bootstrap: false }, local);
        }
    }

    /// Gives back what has gone, before the turn that is due now. Whether there need be one: a turn that
    /// finds no news, nothing to send and no time come has no effect, and is left out.
    pub(super) fn has_reason_to_turn(&mut self, now: u64) -> bool {
        let Some(shard) = self.shard.as_mut() else { return false };
        self.shell.give_back(shard, now);
        let is_due = self.shell.wants_turn_at.is_some_and(|at| at <= now);
        std::mem::take(&mut self.shell.has_news) || is_due || shard.has_unsent()
    }

    /// What the shard sees if it looks at its clock in the turn that begins now; when the turn ends.
    pub(super) fn begin_turn(&mut self, now: u64) -> u64 {
        let stops = std::mem::take(&mut self.is_asked);
        let end = now + if stops { std::mem::take(&mut self.stop_inside) } else { 0 };
        self.glance.store(self.shell.clock.local(end).0, Ordering::Relaxed);
        end
    }

    /// Whether it leads a group.
    pub(super) fn serves(&self) -> bool {
        let replication = self.shard.as_ref().and_then(|shard| shard.replication());
        replication
            .is_some_and(|replication| replication.members.statuses().any(|status| status.serves))
    }

    /// The process is gone.
    pub(super) fn end(&mut self, how: Down) {
        self.past.checkpoints =
            self.shard.as_ref().map_or(self.past.checkpoints, checkpoint_number);
        self.past.snapshots = self.snapshots();
        self.past.log = self.log();
        if let Some(shard) = &self.shard {
            self.past.standing = shard.store().wal.position();
        }
        self.past.members = self.members();
        self.past.has_checkpointed = self.had_checkpointed_members();
        self.shard = None;
        self.down = Some(how);
        self.shell.end();
        self.inbox.clear();
        self.stop_inside = 0;
        match how {
            Down::Power => self.disk.cut_power(),
            Down::Process => self.disk.kill(),
        }
    }

    /// Its data are deleted while it does not run. Returns the members that were among them.
    pub(super) fn delete_data(&mut self) -> Vec<(GroupId, MemberId)> {
        assert!(self.shard.is_none(), "a process that runs keeps its files");
        self.life += 1;
        self.past.incarnation = 0;
        (self.is_damaged, self.forgets, self.is_older) = (false, false, false);
        self.topology = None;
        self.past.checkpoints_deleted += std::mem::take(&mut self.past.checkpoints);
        self.past.log = (Lsn(0), Lsn(0));
        self.past.logs_lost = 0;
        self.past.has_checkpointed = false;
        let config = self.store_config();
        self.disk.make_anew(config.log.capacity_bytes(), PAGES_BYTES);
        std::mem::take(&mut self.past.members)
    }

    /// Its drive fails while it does not run. Returns the members there.
    pub(super) fn lose_drive(&mut self) -> Vec<(GroupId, MemberId)> {
        self.disk.unmount();
        std::mem::take(&mut self.past.members)
    }

    /// While it does not run, its failed drive is mounted again, or an empty one.
    pub(super) fn regain_drive(&mut self, is_replaced: bool) {
        if self.disk.mount() && is_replaced {
            self.past.logs_lost = 0;
            self.disk.make_anew(self.store_config().log.capacity_bytes(), PAGES_BYTES);
        }
    }

    /// The keys that `forebay recover` would find in this shard's storage replicas, while it does not run.
    pub(super) fn salvaged_keys(&mut self) -> Vec<Vec<u8>> {
        let (config, id, disk) = (self.store_config(), self.id(), &mut self.disk);
        let salvage = store::Salvage::read(config, id, disk, &mut |_| {}).expect("it is intact");
        let groups = salvage.groups().filter(|it| it.log_only_after.is_none());
        groups.flat_map(|it| salvage.items(it.group, disk)).map(|(key, _)| key).collect()
    }

    /// Does what `forebay recover` does to a shard of a standalone node that does not run, and has this global table.
    pub(super) fn recover(&mut self, table: &str, now: u64) -> Result<(), OpenError> {
        let (config, old_id) = (self.store_config(), node_id(self.place(), self.life));
        let mut salvage = store::Salvage::read(config, old_id, &mut self.disk, &mut |_| {})?;
        for found in Vec::from_iter(salvage.groups()) {
            let item = ItemRef::validate(&found.payload);
            if item.is_ok_and(|it| TableDescription::from_item(it).is_ok_and(|it| it.name == table))
            {
                salvage.hold_writes(found.group)?;
            }
        }
        self.life += 1;
        let node_id = node_id(self.place(), self.life);
        let identity = store::NewIdentity {
            node_id,
            log_id: node_id as u64,
            peer: forebay_net::replication::peer_of(0, self.part),
            az: Default::default(),
            member: &|group| MemberId(mixed(node_id as u64, group.0) | 1),
        };
        salvage.refound(&identity, &mut self.disk, self.shell.clock.local(now))
    }

    /// Like [`Node::delete_data`], for a drained shard. Its node remembers the incarnation.
    pub(super) fn delete_shard(&mut self) -> Vec<(GroupId, MemberId)> {
        let ended = self.delete_data();
        self.past.incarnation = self.past.standing.incarnation;
        ended
    }

    /// The members that it has, or had when it ended.
    pub(super) fn members(&self) -> Vec<(GroupId, MemberId)> {
        let Some(shard) = &self.shard else { return self.past.members.clone() };
        let store = shard.store();
        store.groups.members().map(|(ordinal, id, _)| (store.groups.id(ordinal), id)).collect()
    }

    /// Whether its last checkpoint before it ended has members.
    pub(super) fn had_checkpointed_members(&self) -> bool {
        let Some(shard) = &self.shard else { return self.past.has_checkpointed };
        let store = shard.store();
        let mut members = store.groups.members();
        members.any(|(ordinal, _, _)| store.groups.stats(ordinal).checkpoint_slot > Slot(0))
    }

    /// The members that this start has cost it, because its log was damaged.
    pub(super) fn take_lost(&mut self) -> Option<Vec<(GroupId, MemberId)>> {
        let logs_lost =
            self.shard.as_ref().filter(|_| !self.disk.is_unmounted())?.store().repair.logs_lost();
        let before = std::mem::replace(&mut self.past.logs_lost, logs_lost);
        (logs_lost > before).then(|| std::mem::take(&mut self.past.members))
    }

    /// Its data as they are now: `runs` says that the whole machine is copied.
    pub(super) fn copy(&self, runs: bool, random: &mut SimRandom) -> DataCopy {
        let logs_lost =
            self.shard.as_ref().map_or(self.past.logs_lost, |s| s.store().repair.logs_lost());
        let (life, topology) = (self.life, self.topology.clone());
        let seen = match &self.shard {
            Some(shard) => shard.store().wal.position(),
            None => self.past.standing,
        };
        DataCopy { files: self.disk.copy(random), runs, life, logs_lost, topology, seen }
    }

    /// While it does not run, its data become those of the copy; not if what the copy has has ended since.
    pub(super) fn put_back(&mut self, copy: DataCopy) -> bool {
        let is_same = (copy.life, copy.logs_lost) == (self.life, self.past.logs_lost);
        if is_same {
            self.disk.put_back(copy.files, !copy.runs);
            self.topology = copy.topology;
            // With the log that had lost something.
            self.forgets = false;
        }
        is_same
    }

    /// While it does not run, its device loses the log from a place on that its marks vouch for; returns from
    /// where to where.
    pub(super) fn lose_log_end(&mut self, at: u64) -> Option<(Lsn, Lsn)> {
        let log = self.store_config().log;
        let first = self.past.log.0;
        let end = self.disk.marks(log.shard, log.log_id)?.durable_lsn;
        // What a checkpoint has replaced is not vouched for.
        self.disk.replayed_from(log.shard).filter(|from| *from < end)?;
        let bytes = end.0.checked_sub(first.0).filter(|bytes| *bytes > 0)?;
        let before = (u128::from(bytes - 1) * u128::from(at) / 1_000_000) as u64;
        let from = Lsn((first.0 + before) / BLOCK_BYTES as u64 * BLOCK_BYTES as u64);
        let from = from.max(first);
        // To where the ring comes round to what is still needed.
        let mut left = log.capacity_bytes() - (from.0 - first.0);
        let mut lsn = from;
        while left > 0 {
            let offset_bytes = log.offset_bytes(lsn);
            let bytes = left.min(log.capacity_bytes() - offset_bytes);
            self.disk.erase(ShardFile::Log, offset_bytes, bytes);
            (left, lsn) = (left - bytes, lsn.after(bytes));
        }
        // Without them no node could tell what it has lost.
        self.disk.keep_marks();
        self.forgets = true;
        Some((from, end))
    }

    /// Checkpoints so far, of all starts.
    pub(super) fn checkpoints(&self) -> u64 {
        let present = self.shard.as_ref().map_or(self.past.checkpoints, checkpoint_number);
        self.past.checkpoints_deleted + present
    }

    /// Snapshots that were installed so far, of all starts.
    pub(super) fn snapshots(&self) -> u64 {
        let present = self.shard.as_ref().map(|shard| shard.store().stats().snapshots_installed);
        self.past.snapshots + present.unwrap_or(0)
    }

    /// From where to where the log is durable and may not be lost.
    fn log(&self) -> (Lsn, Lsn) {
        let present = self.shard.as_ref().map(|shard| shard.store().stats());
        present.map_or(self.past.log, |stats| (stats.trim_lsn, stats.durable_lsn))
    }

    /// Where in the log's file a place of the part that may not be lost is, given in millionths of it.
    pub(super) fn log_offset(&self, at: u64) -> u64 {
        let (first, end) = self.log();
        let lsn = first.0 + (u128::from(end.0 - first.0) * u128::from(at) / 1_000_000) as u64;
        self.store_config().log.offset_bytes(Lsn(lsn))
    }
}

fn checkpoint_number(shard: &Shard) -> u64 {
    shard.store().stats().checkpoint_number
}
