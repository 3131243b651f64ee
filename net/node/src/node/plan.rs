//! Divides a machine among a node's threads. [`plan`] is a pure function of the hardware and the configuration.
//!
//! | part | share |
//! |---|---|
//! | services: indexes, archive, GAC, handshakes, operator HTTP | one core in 16 |
//! | shards | half of the other cores with a router, else all; as many on each drive |
//! | router and MemDS | a thread for each hyperthread of the rest, one in eight for MemDS |
//!
//! A GetItem costs the router more than the shard, and a PutItem costs its three shards more than the router, so the
//! halves suit a mixed load. A shard gets a whole core, because a busy sibling would slow all its partitions. The other
//! threads share the remaining cores, so that the scheduler can give an idle part's share to a busy one.

use forebay_core::limits::ROLE_THREADS_MAX;

use super::config::{CONSTANT_BYTES_PER_SHARD, MEMORY_BYTES_PER_SHARD_MIN, SHARDS_MAX};
use super::hardware::{Core, Hardware};
use crate::tls::handshake_threads;

const CORES_PER_SERVICE_CORE: usize = 16;
const THREADS_PER_MEMDS_THREAD: usize = 8;
/// The least memory for which a new node gets a further shard.
const SHARD_BYTES: u64 = 256 << 20;
/// The memory that is left for each thread of the router and MemDS.
pub const THREAD_BYTES: u64 = 32 << 20;
/// New WALs take at most this part of a drive's free space, unless they have the smallest default size.
const WAL_PART: u64 = 10;
const WAL_BYTES_MIN: u64 = 256 << 20;

/// A setting that may be `"auto"`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Auto<T> {
    /// The plan decides.
    Planned,
    /// The operator has decided.
    Fixed(T),
}

impl<T> Auto<T> {
    /// The operator's value.
    pub fn fixed(self) -> Option<T> {
        match self {
            Auto::Planned => None,
            Auto::Fixed(value) => Some(value),
        }
    }
}

/// What the configuration and the data directory have decided.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Settings {
    /// Fixed for an existing data directory. Not 0.
    pub shards: Auto<u16>,
    /// For the overlays and page caches of all shards.
    pub memory_bytes: Auto<u64>,
    /// Each shard's overlay, if it is configured.
    pub overlay_bytes: Option<u64>,
    /// 0 without a router.
    pub router_threads: Auto<u16>,
    /// 0 without a MemDS server.
    pub memds_threads: Auto<u16>,
    /// How many shards have ports.
    pub shard_ports: u16,
    /// How many router threads have ports.
    pub router_ports: u16,
}

impl Settings {
    /// A new node with a router, where the plan decides everything.
    pub const PLANNED: Settings = Settings {
        shards: Auto::Planned,
        memory_bytes: Auto::Planned,
        overlay_bytes: None,
        router_threads: Auto::Planned,
        memds_threads: Auto::Planned,
        shard_ports: SHARDS_MAX,
        router_ports: ROLE_THREADS_MAX,
    };

    /// The least memory that a shard can run with.
    fn shard_bytes_min(&self) -> u64 {
        let for_overlay = self.overlay_bytes.unwrap_or(0).div_ceil(3).saturating_mul(4);
        for_overlay.max(MEMORY_BYTES_PER_SHARD_MIN)
    }
}

/// What keeps a node from having more shards.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Limit {
    /// The cores or the CPU quota.
    Cores,
    /// The memory.
    Memory,
    /// The free space for WALs.
    Space,
    /// Another listener's port.
    Ports,
}

/// The assignment of a machine's resources to a node's threads.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Plan {
    /// The number of shards.
    pub shards: u16,
    /// The number that a new node would get, and why not more.
    pub shards_advised: (u16, Limit),
    /// For all shards. It exceeds the machine's if the fixed settings need that.
    pub memory_bytes: u64,
    /// For the whole process: with the shards' buffers, the router, MemDS and the [`JobPlan`].
    pub total_bytes: u64,
    /// The largest WAL for a new shard.
    pub wal_bytes_max: u64,
    /// The router's event loops.
    pub router_threads: u16,
    /// The MemDS server's event loops.
    pub memds_threads: u16,
    /// For the TLS handshakes of the shards, and for those of the router.
    pub handshake_threads: [usize; 2],
    /// Cores for which no event loop is planned.
    pub service_cores: usize,
    /// A CPU for each shard, then those of all other threads. Empty if nothing can be pinned.
    pub cpus: Vec<usize>,
}

/// The memory of a node's background jobs, in addition to its `memory`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct JobPlan {
    /// The sort buffer of each turn on the archive. With its transfers, a turn holds up to four times as much.
    pub sort_bytes: u64,
    /// For the backfills of each shard.
    pub backfill_bytes: u64,
    /// All together.
    pub bytes: u64,
}

impl JobPlan {
    /// The archive's work gets a sixth of `memory` and backfills an eighth, within fixed bounds.
    #[must_use]
    pub fn new(memory_bytes: u64, shards: u16) -> JobPlan {
        // The scheduler keeps one more turn for other kinds of jobs, and archiving new writes counts as another.
        let buffers = 4 * (JobPlan::turns(shards.into()) as u64 + 2);
        let sort_bytes = (memory_bytes / 6 / buffers).clamp(8 << 20, 64 << 20);
        let backfill_bytes = (memory_bytes / 8 / u64::from(shards.max(1))).min(64 << 20);
        JobPlan {
            sort_bytes,
            backfill_bytes,
            bytes: buffers * sort_bytes + u64::from(shards) * backfill_bytes,
        }
    }

    /// The jobs of one kind that work on the archive at once.
    #[must_use]
    pub fn turns(shards: usize) -> usize {
        (shards / 4).clamp(2, 8)
    }
}

/// Divides the hardware among the threads that the settings ask for.
#[must_use]
pub fn plan(hardware: &Hardware, settings: &Settings) -> Plan {
    let cpus = hardware.quota_cpus.unwrap_or(hardware.cpus()).max(1);
    let cores = hardware.cores.len().clamp(1, cpus);
    let service_cores = cores.div_ceil(CORES_PER_SERVICE_CORE);
    let loop_cores = cores - service_cores;
    let router_cores = match settings.router_threads {
        Auto::Planned => loop_cores / 2,
        Auto::Fixed(threads) => (usize::from(threads) * cores).div_ceil(cpus),
    };
    let shards_advised = advise_shards(hardware, settings, loop_cores, router_cores);
    let shards = settings.shards.fixed().unwrap_or(shards_advised.0);

    // With more shards than cores, as after a move to a smaller machine, the router still needs its share.
    let front_cores = match usize::from(shards) {
        shards if shards >= cores => router_cores,
        shards => loop_cores.saturating_sub(shards),
    };
    let threads = (front_cores * cpus / cores).min(threads_in(hardware.memory_bytes / 8));
    let for_memds = threads / THREADS_PER_MEMDS_THREAD;
    let router_max = ROLE_THREADS_MAX.min(settings.router_ports);
    let router_threads =
        settings.router_threads.fixed().unwrap_or(within(threads - for_memds, router_max));
    let for_memds = usize::from(router_threads) / (THREADS_PER_MEMDS_THREAD - 1);
    let memds_threads =
        settings.memds_threads.fixed().unwrap_or(within(for_memds, ROLE_THREADS_MAX));

    let beside_bytes = u64::from(shards) * CONSTANT_BYTES_PER_SHARD
        + (u64::from(router_threads) + u64::from(memds_threads)) * THREAD_BYTES;
    let memory_bytes = usable_bytes(hardware).saturating_sub(beside_bytes);
    // On a small machine, the jobs need more than the last quarter.
    let others_bytes = beside_bytes + JobPlan::new(memory_bytes, shards).bytes;
    let memory_bytes =
        memory_bytes.min(hardware.memory_bytes.saturating_sub(others_bytes)) >> 20 << 20;
    let memory_bytes = memory_bytes.max(settings.shard_bytes_min().saturating_mul(shards.into()));
    let memory_bytes = settings.memory_bytes.fixed().unwrap_or(memory_bytes);
    let shards_per_drive = usize::from(shards).div_ceil(hardware.drives.len().max(1));
    Plan {
        shards,
        shards_advised,
        memory_bytes,
        total_bytes: memory_bytes
            .saturating_add(beside_bytes + JobPlan::new(memory_bytes, shards).bytes),
        wal_bytes_max: wal_bytes_per_drive(hardware) / shards_per_drive as u64,
        router_threads,
        memds_threads,
        handshake_threads: [shards, router_threads].map(|loops| handshake_threads(loops.into())),
        service_cores,
        cpus: pin(hardware, shards.into()),
    }
}

/// The threads of a router or a MemDS server that has the machine to itself.
#[must_use]
pub fn threads_alone(hardware: &Hardware, ports: u16) -> u16 {
    let cpus = hardware.quota_cpus.unwrap_or(hardware.cpus());
    let threads = (cpus - cpus / CORES_PER_SERVICE_CORE).min(threads_in(hardware.memory_bytes / 2));
    within(threads, ROLE_THREADS_MAX.min(ports))
}

fn within(count: usize, max: u16) -> u16 {
    count.min(max.into()).max(1) as u16
}

fn threads_in(memory_bytes: u64) -> usize {
    (memory_bytes / THREAD_BYTES) as usize
}

/// A quarter is left for the kernel, socket buffers and services.
fn usable_bytes(hardware: &Hardware) -> u64 {
    hardware.memory_bytes / 4 * 3
}

fn wal_bytes_per_drive(hardware: &Hardware) -> u64 {
    let free_bytes = hardware.drives.iter().filter_map(|drive| drive.free_bytes).min();
    free_bytes.unwrap_or(u64::MAX) / WAL_PART
}

fn advise_shards(
    hardware: &Hardware,
    settings: &Settings,
    loop_cores: usize,
    router_cores: usize,
) -> (u16, Limit) {
    let drives = hardware.drives.len().max(1);
    let own_cores = loop_cores.saturating_sub(router_cores);
    // To reach a multiple of the drives, shards may take up to a quarter of the router's cores.
    let by_cores = own_cores.next_multiple_of(drives).min(own_cores + router_cores / 4);
    let by_cores = by_cores.max(hardware.shards_min());
    let shard_bytes = SHARD_BYTES.max(settings.shard_bytes_min());
    let by_memory = match settings.memory_bytes {
        Auto::Planned => {
            usable_bytes(hardware) / shard_bytes.saturating_add(CONSTANT_BYTES_PER_SHARD)
        }
        Auto::Fixed(bytes) => bytes / shard_bytes,
    };
    let by_space = (wal_bytes_per_drive(hardware) / WAL_BYTES_MIN) as usize * drives;
    let (most, limit) = (by_cores, Limit::Cores)
        .min((by_memory as usize, Limit::Memory))
        .min((by_space, Limit::Space))
        .min((settings.shard_ports.into(), Limit::Ports));
    // A drive without a shard would stay empty.
    (within((most.min(SHARDS_MAX.into()) / drives).max(1) * drives, SHARDS_MAX), limit)
}

/// See [`Plan::cpus`].
fn pin(hardware: &Hardware, shards: usize) -> Vec<usize> {
    // Under a quota the cores are shared with other cgroups, which would all choose the same.
    if hardware.quota_cpus.is_some() || shards >= hardware.cpus() {
        return Vec::new();
    }
    if shards >= hardware.cores.len() {
        let nth = |nth| hardware.cores.iter().filter_map(move |core| core.cpus.get(nth));
        return (0..hardware.cpus()).flat_map(nth).copied().collect();
    }
    // A shard first touches its memory on its own core, so each NUMA node gets its share of the shards.
    let mut ranked: Vec<(usize, &Core)> = Vec::new();
    for cores in hardware.numa_nodes().into_values() {
        let rank = |nth: usize| nth * hardware.cores.len() / cores.len();
        ranked.extend(cores.iter().enumerate().map(|(nth, core)| (rank(nth), *core)));
    }
    ranked.sort_by_key(|(rank, _)| *rank);
    let mut chosen: Vec<&Core> = ranked.into_iter().map(|(_, core)| core).collect();
    let mut spare: Vec<usize> = chosen.drain(shards..).flat_map(|core| core.cpus.clone()).collect();
    spare.sort_unstable();
    // The shards take the drives in turn.
    let near_drive = |shard: usize| {
        let node = hardware.drives[shard.checked_rem(hardware.drives.len())?].numa_node?;
        Some(chosen.remove(chosen.iter().position(|core| core.numa_node == node)?))
    };
    let near: Vec<Option<&Core>> = (0..shards).map(near_drive).collect();
    let cores = near.into_iter().map(|core| core.unwrap_or_else(|| chosen.remove(0)));
    cores.map(|core| core.cpus[0]).chain(spare).collect()
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;
    use crate::node::config::NodeConfig;

    fn counts(hardware: &Hardware, settings: Settings) -> [u16; 3] {
        let plan = plan(hardware, &settings);
        [plan.shards, plan.router_threads, plan.memds_threads]
    }

    #[test]
    fn the_examples_of_the_sizing_page_hold() {
        for (cores, drives, expected) in
            [(2, 1, [1, 1, 1]), (8, 1, [4, 6, 1]), (16, 2, [8, 13, 1]), (64, 8, [32, 49, 7])]
        {
            assert_eq!(counts(&Hardware::typical(cores, 1, drives), Settings::PLANNED), expected);
        }
        let [router_threads, memds_threads] = [Auto::Fixed(0); 2];
        let alone = Settings { router_threads, memds_threads, ..Settings::PLANNED };
        assert_eq!(counts(&Hardware::typical(64, 2, 8), alone), [56, 0, 0]);
    }

    #[test]
    fn a_shard_has_a_whole_core_near_its_drive_unless_that_unbalances_the_memory() {
        let mut hardware = Hardware::typical(64, 2, 8);
        let cpus = plan(&hardware, &Settings::PLANNED).cpus;
        assert_eq!(cpus.len(), 32 + 64);
        for (shard, cpu) in cpus[..32].iter().enumerate() {
            assert_eq!(Some(hardware.cores[*cpu].numa_node), hardware.drives[shard % 8].numa_node);
            assert!(!cpus.contains(&(cpu + 64)));
        }
        hardware.drives.iter_mut().for_each(|drive| drive.numa_node = Some(0));
        let cpus = plan(&hardware, &Settings::PLANNED).cpus;
        assert_eq!(cpus[..32].iter().filter(|cpu| **cpu < 32).count(), 16);
    }

    #[test]
    fn the_scarcest_resource_limits_the_shards() {
        let large = || Hardware::typical(256, 4, 1);
        let settings = Settings { shard_ports: 100, ..Settings::PLANNED };
        assert_eq!(plan(&large(), &settings).shards_advised, (100, Limit::Ports));
        let quota = plan(&Hardware { quota_cpus: Some(4), ..large() }, &settings);
        assert_eq!((quota.shards, quota.router_threads, quota.cpus.len()), (2, 1, 0));
        let small = plan(&Hardware { memory_bytes: 1 << 30, ..large() }, &settings);
        assert_eq!((small.shards_advised, small.router_threads), ((2, Limit::Memory), 4));
        let mut full = large();
        full.drives[0].free_bytes = Some(10 << 30);
        let full = plan(&full, &settings);
        assert_eq!((full.shards_advised, full.wal_bytes_max), ((4, Limit::Space), 256 << 20));
    }

    #[test]
    fn a_drive_gets_the_shards_whose_files_can_fill_it() {
        let mut hardware = Hardware::typical(4, 1, 2);
        assert_eq!(plan(&hardware, &Settings::PLANNED).shards, 2);
        hardware.drives[1].shards_min = Some(2);
        assert_eq!(plan(&hardware, &Settings::PLANNED).shards, 4);
    }

    #[test]
    fn the_jobs_fit_beside_the_planned_memory() {
        for (cores, mib) in [2, 8, 64]
            .into_iter()
            .flat_map(|it| [400, 597, 1024, 4096, 1 << 19].map(|mib| (it, mib)))
        {
            let hardware = Hardware { memory_bytes: mib << 20, ..Hardware::typical(cores, 1, 1) };
            assert!(
                plan(&hardware, &Settings::PLANNED).total_bytes <= hardware.memory_bytes,
                "{cores} {mib}"
            );
        }
    }

    #[test]
    fn any_directory_gets_a_valid_plan_on_any_machine() {
        for (cores, memory_gib) in (0..70).chain([512]).flat_map(|cores| [(cores, 8), (cores, 900)])
        {
            let typical = Hardware::typical(cores, 1 + cores % 3, cores % 9);
            let hardware = Hardware { memory_bytes: memory_gib << 30, ..typical };
            for shards in [Auto::Planned, Auto::Fixed(1), Auto::Fixed(7), Auto::Fixed(48)] {
                let plan = plan(&hardware, &Settings { shards, ..Settings::PLANNED });
                assert_eq!(shards.fixed().unwrap_or(plan.shards), plan.shards);
                let Plan { shards, memory_bytes, cpus, .. } = plan;
                let config = NodeConfig::new("data".into());
                NodeConfig { shards: Some(shards), memory_bytes, ..config }.budget(shards).unwrap();
                let used_bytes = memory_bytes + u64::from(shards) * CONSTANT_BYTES_PER_SHARD;
                assert!(used_bytes <= usable_bytes(&hardware));
                assert!(cpus.is_empty() || cpus.len() > shards.into());
                assert_eq!(cpus.iter().collect::<BTreeSet<_>>().len(), cpus.len());
            }
        }
    }
}
