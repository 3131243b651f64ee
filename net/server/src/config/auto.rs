//! Replaces each `"auto"` of a node's file by the value that [`plan`] gives it on this machine.
//!
//! Memory, threads and pinning follow the machine at every start. The number of shards is planned only for a new data
//! directory: fewer would lose replicas, and more could not be taken back without a drain.

use std::path::Path;

use forebay_core::plural::counted;
use forebay_core::size::ByteSize;
use forebay_net::admin::ArchiveSettings;
use forebay_net::node::config::NodeConfig;
use forebay_net::node::hardware::Hardware;
use forebay_net::node::plan::{Auto, Limit, Plan, Settings, plan};
use forebay_storage::directory::DataDirectory;
use serde::de::{DeserializeOwned, Error as _};
use serde::{Deserialize, Deserializer};

use super::colocated::ColocatedConfig;
use super::ports;

/// For keys that take a value or `"auto"`.
pub(super) fn read<'de, D: Deserializer<'de>, T: DeserializeOwned>(
    from: D,
) -> Result<Option<Auto<T>>, D::Error> {
    let value = toml::Value::deserialize(from)?;
    if value.as_str() == Some("auto") {
        return Ok(Some(Auto::Planned));
    }
    match T::deserialize(value) {
        Ok(fixed) => Ok(Some(Auto::Fixed(fixed))),
        Err(error) => Err(D::Error::custom(format!("{}, or \"auto\"", error.message().trim_end()))),
    }
}

/// Which keys are `"auto"`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct AutoKeys {
    pub(super) shards: bool,
    pub(super) memory: bool,
    pub(super) router: bool,
    pub(super) memds: bool,
}

/// A node's plan, and the machine that it is for.
#[derive(Debug)]
pub struct Planned {
    pub hardware: Hardware,
    pub plan: Plan,
    /// See [`Planned::with_heap`].
    pub has_fast_heap: bool,
    keys: AutoKeys,
}

impl Planned {
    /// Plans for this machine and the node's data directory, and fills in the values of `keys`.
    pub fn here(keys: AutoKeys, node: &mut NodeConfig, colocated: &mut ColocatedConfig) -> Planned {
        let data_dirs = node.data_dirs();
        let directories: Vec<&Path> = data_dirs.iter().map(|it| it.as_path()).collect();
        // Opening the directory reports why it is unreadable.
        let existing = DataDirectory::shards_of_any(&data_dirs);
        let hardware = Hardware::here(&node.cores, &directories);
        Planned::on(hardware, existing, keys, node, colocated)
    }

    /// Chooses the heap of huge pages if it suits the node, and adds what that keeps to the plan's total.
    #[must_use]
    pub fn with_heap(mut self, archive: Option<&ArchiveSettings>) -> Planned {
        let kept_bytes =
            super::huge_pages::kept_bytes(&self.plan, archive, self.hardware.memory_bytes);
        self.plan.total_bytes += kept_bytes.unwrap_or(0);
        Planned { has_fast_heap: kept_bytes.is_some(), ..self }
    }

    fn on(
        hardware: Hardware,
        existing_shards: Option<u16>,
        keys: AutoKeys,
        node: &mut NodeConfig,
        colocated: &mut ColocatedConfig,
    ) -> Planned {
        fn setting<T>(is_auto: bool, value: T) -> Auto<T> {
            if is_auto { Auto::Planned } else { Auto::Fixed(value) }
        }
        let (taken, shards) = (ports::of_node(node, colocated), node.shards.or(existing_shards));
        let router_threads = colocated.router.as_ref().map_or(0, |router| router.threads);
        let settings = Settings {
            shards: setting(keys.shards && shards.is_none(), shards.unwrap_or(1).max(1)),
            memory_bytes: setting(keys.memory, node.memory_bytes),
            overlay_bytes: node.overlay_bytes,
            router_threads: setting(keys.router, router_threads),
            memds_threads: setting(keys.memds, colocated.memds_threads),
            shard_ports: ports::available(&taken, &ports::OF_SHARDS),
            router_ports: ports::available(&taken, &ports::OF_ROUTER),
        };
        let plan = plan(&hardware, &settings);
        if keys != AutoKeys::default() {
            node.shards.get_or_insert(plan.shards);
            node.memory_bytes = plan.memory_bytes;
            node.new_log_bytes_max = node.new_log_bytes_max.min(plan.wal_bytes_max);
            if node.pin_cores && node.cores.is_empty() {
                node.cores.clone_from(&plan.cpus);
            }
            colocated.router.iter_mut().for_each(|router| router.threads = plan.router_threads);
            colocated.memds_threads = plan.memds_threads;
        }
        Planned { hardware, plan, has_fast_heap: false, keys }
    }

    /// Rejects a machine that is too small for the node's shards.
    pub(super) fn check(&self) -> Result<(), String> {
        let (needed, there) = (self.plan.memory_bytes, self.hardware.memory_bytes);
        if !self.keys.memory || needed <= there {
            return Ok(());
        }
        Err(format!(
            "memory: for its {} the node needs at least {}, but this process may use {}: raise \
             its memory limit, or use a larger machine",
            counted(self.plan.shards, "shard"),
            ByteSize(needed),
            ByteSize(there)
        ))
    }

    /// The shards, the memory and the threads, in one line.
    pub fn summary(&self) -> String {
        let Plan { shards, memory_bytes, router_threads, memds_threads, .. } = self.plan;
        format!(
            "{} with {}, {}, {}",
            counted(shards, "shard"),
            ByteSize(memory_bytes),
            counted(router_threads, "router thread"),
            counted(memds_threads, "MemDS thread")
        )
    }

    /// What to change if the number of shards does not suit the machine.
    pub fn advice(&self) -> Option<String> {
        let Plan { shards, shards_advised: (advised, limit), .. } = self.plan;
        let cpus = self.hardware.quota_cpus.unwrap_or(self.hardware.cpus());
        let (shards_min, drives) = (self.hardware.shards_min(), self.hardware.drives.len().max(1));
        let remedy = match limit {
            _ if (drives..shards_min).contains(&shards.into()) => {
                return Some(format!(
                    "{} cannot fill the drives, because a file on ext4 ends at 16 TiB: use \
                     `shards = {shards_min}`, or XFS",
                    counted(shards, "shard")
                ));
            }
            _ if usize::from(shards) > cpus => {
                return Some(format!(
                    "{shards} shards share {}, which adds latency: give the node more CPUs, \
                     or in a cluster fewer shards (`forebay admin drain --keep-shards`)",
                    counted(cpus, "CPU")
                ));
            }
            _ if shards <= advised / 2 => {
                return Some(format!(
                    "with {}, cores stay unused: a new node, or one in a cluster, can have \
                     `shards = {advised}` here",
                    counted(shards, "shard")
                ));
            }
            _ if shards != advised => return None,
            Limit::Cores => return None,
            Limit::Memory => "more `memory`",
            Limit::Space => "more free space for their WALs",
            Limit::Ports => {
                "more free ports above `native` and `peer`, as with port 5000 for `peer`"
            }
        };
        Some(format!(
            "the cores suffice for more than {}, but more shards need {remedy}",
            counted(shards, "shard")
        ))
    }

    /// Logs what `"auto"` means at this start.
    pub(crate) fn log(&self) {
        if self.keys != AutoKeys::default() {
            tracing::info!("planned for this machine: {}", self.summary());
        }
        if let Some(advice) = self.advice().filter(|_| self.keys.shards) {
            tracing::warn!("{advice}");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::super::{NodeFile, parse};
    use super::*;

    const ALL: AutoKeys = AutoKeys { shards: true, memory: true, router: true, memds: true };
    const FILE: &str =
        "data = \"d\"\ninsecure = true\n[cluster]\npeer = \"0.0.0.0:4800\"\n[router]\n[memds]\n";

    fn on(hardware: Hardware, existing_shards: Option<u16>, keys: AutoKeys) -> NodeFile {
        let mut file = parse(FILE).unwrap();
        file.planned =
            Planned::on(hardware, existing_shards, keys, &mut file.node, &mut file.colocated);
        file
    }

    #[test]
    fn the_sample_uses_a_large_server_and_a_file_without_auto_keeps_its_meaning() {
        assert_eq!(parse(super::super::samples::NODE).unwrap().planned.keys, ALL);
        let NodeFile { node, colocated, planned, .. } = on(Hardware::typical(64, 2, 8), None, ALL);
        assert_eq!((node.shards, node.memory_bytes >> 30, node.cores.len()), (Some(32), 380, 96));
        assert_eq!((colocated.router.unwrap().threads, colocated.memds_threads), (49, 7));
        assert_eq!(planned.advice(), None);
        let old = on(Hardware::typical(64, 2, 1), None, AutoKeys::default());
        assert_eq!(NodeConfig { cluster: None, ..old.node }, NodeConfig::new("d".into()));
        assert_eq!((old.colocated.router.unwrap().threads, old.colocated.memds_threads), (1, 1));
    }

    #[test]
    fn an_existing_directory_keeps_its_shards_on_another_machine() {
        let larger = on(Hardware::typical(64, 2, 8), Some(8), ALL);
        assert_eq!(larger.node.shards, Some(8));
        assert!(larger.planned.advice().unwrap().contains("`shards = 32`"));
        let smaller = on(Hardware::typical(2, 1, 1), Some(32), ALL);
        assert_eq!((smaller.node.shards, smaller.node.validate()), (Some(32), Ok(())));
        assert!(smaller.planned.advice().unwrap().contains("32 shards share 4 CPUs"));
        let mut huge = Hardware::typical(2, 1, 1);
        huge.drives[0].shards_min = Some(2);
        assert!(on(huge, Some(1), ALL).planned.advice().unwrap().contains("16 TiB"));
        let tiny = Hardware { memory_bytes: 512 << 20, ..Hardware::typical(2, 1, 1) };
        let error = on(tiny, Some(32), ALL).planned.check().unwrap_err();
        assert!(error.contains("32 shards the node needs at least 1 GiB"), "{error}");
    }

    #[test]
    fn planned_ports_never_overlap_and_configured_ones_are_named() {
        let mut file = on(Hardware::typical(256, 2, 1), None, ALL);
        assert_eq!(file.node.shards, Some(100));
        assert!(file.planned.advice().unwrap().contains("port 5000"));
        assert_eq!(ports::overlap(&ports::of_node(&file.node, &file.colocated)), None);
        file.node.shards = Some(101);
        let error = ports::overlap(&ports::of_node(&file.node, &file.colocated)).unwrap();
        assert!(error.contains("port 4800 is configured for `peer`"), "{error}");
    }
}
