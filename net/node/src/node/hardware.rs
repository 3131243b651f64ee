//! Reads what this process may use of its machine: CPUs, memory and drives. [`super::plan`] divides that.

use std::collections::BTreeMap;
use std::fs;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;

use crate::ring::{Memory, cores_allowed};

/// A physical core.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Core {
    /// The kernel's numbers of its hyperthreads, as far as the process may use them. Not empty.
    pub cpus: Vec<usize>,
    /// Its NUMA node.
    pub numa_node: usize,
}

/// The drive of one data directory. None: the kernel does not tell.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Drive {
    /// The NUMA node that it is attached to.
    pub numa_node: Option<usize>,
    /// Its free space.
    pub free_bytes: Option<u64>,
    /// With fewer shards, their pages files end before the drive is full.
    pub shards_min: Option<u64>,
}

/// The CPUs, memory and drives that this process may use.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Hardware {
    /// The cores in the affinity mask.
    pub cores: Vec<Core>,
    /// The cgroup's CPU quota in whole CPUs, if it is less than the mask allows.
    pub quota_cpus: Option<usize>,
    /// The machine's memory, or the cgroup's limit.
    pub memory_bytes: u64,
    /// One for each data directory.
    pub drives: Vec<Drive>,
}

/// What is assumed if /proc is not mounted.
const UNKNOWN_MEMORY_BYTES: u64 = 1 << 30;

impl Hardware {
    /// This machine, with the drives of these directories, which need not exist yet. If `cpus` is not empty, only
    /// those count.
    #[must_use]
    pub fn here(cpus: &[usize], directories: &[&Path]) -> Hardware {
        let (sys, allowed) = (Path::new("/sys"), cores_allowed());
        let cpus = if cpus.is_empty() { &allowed } else { cpus };
        // The standard library reads the quotas of both versions of cgroups.
        let quota = std::thread::available_parallelism().ok().map(usize::from);
        Hardware {
            cores: cores(sys, cpus),
            quota_cpus: quota.filter(|quota| *quota < cpus.len()),
            memory_bytes: Memory::unthrottled_bytes().unwrap_or(UNKNOWN_MEMORY_BYTES),
            drives: directories.iter().map(|path| drive(sys, path).unwrap_or_default()).collect(),
        }
    }

    /// A typical server, for estimates and tests: two hyperthreads and 8 GiB per core, and drives of 4 TiB that are
    /// divided evenly among the NUMA nodes.
    #[must_use]
    pub fn typical(cores: usize, numa_nodes: usize, drives: usize) -> Hardware {
        let core = |n| Core { cpus: vec![n, cores + n], numa_node: n * numa_nodes / cores };
        let drive = |n| Drive {
            numa_node: Some(n * numa_nodes / drives),
            free_bytes: Some(4 << 40),
            shards_min: None,
        };
        Hardware {
            cores: (0..cores).map(core).collect(),
            quota_cpus: None,
            memory_bytes: (cores as u64) << 33,
            drives: (0..drives).map(drive).collect(),
        }
    }

    /// The number of hyperthreads.
    #[must_use]
    pub fn cpus(&self) -> usize {
        self.cores.iter().map(|core| core.cpus.len()).sum()
    }

    /// The fewest shards that can fill all drives, which they take in turn.
    #[must_use]
    pub fn shards_min(&self) -> usize {
        let per_drive = self.drives.iter().filter_map(|drive| drive.shards_min).fold(1, u64::max);
        per_drive as usize * self.drives.len().max(1)
    }

    /// The cores of each NUMA node.
    #[must_use]
    pub fn numa_nodes(&self) -> BTreeMap<usize, Vec<&Core>> {
        let mut nodes = BTreeMap::<_, Vec<_>>::new();
        self.cores.iter().for_each(|core| nodes.entry(core.numa_node).or_default().push(core));
        nodes
    }
}

/// The number that a file starts with. None also for -1, the kernel's "unknown".
fn first_number(path: &Path) -> Option<usize> {
    fs::read_to_string(path).ok()?.split(|c: char| !c.is_ascii_digit()).next()?.parse().ok()
}

fn cores(sys: &Path, cpus: &[usize]) -> Vec<Core> {
    let mut cores = BTreeMap::new();
    for &cpu in cpus {
        let folder = sys.join(format!("devices/system/cpu/cpu{cpu}"));
        let first = first_number(&folder.join("topology/thread_siblings_list")).unwrap_or(cpu);
        let numa_node = fs::read_dir(folder)
            .into_iter()
            .flatten()
            .find_map(|entry| entry.ok()?.file_name().to_str()?.strip_prefix("node")?.parse().ok())
            .unwrap_or(0);
        cores.entry(first).or_insert(Core { cpus: Vec::new(), numa_node }).cpus.push(cpu);
    }
    cores.into_values().collect()
}

fn drive(sys: &Path, directory: &Path) -> Option<Drive> {
    let absolute = std::path::absolute(directory).ok()?;
    let existing = absolute.ancestors().find(|above| above.is_dir())?;
    let device = fs::metadata(existing).ok()?.dev();
    let name = format!("dev/block/{}:{}", libc::major(device), libc::minor(device));
    Some(Drive {
        numa_node: numa_node_of(&sys.join(name)),
        free_bytes: forebay_storage::directory::available_bytes(existing).ok(),
        shards_min: forebay_storage::directory::files_to_fill(existing).ok(),
    })
}

/// A drive's folder lies below that of its controller, which has the NUMA node. A device on several drives or
/// controllers has one only if they agree.
fn numa_node_of(device: &Path) -> Option<usize> {
    let mut device = device.canonicalize().ok()?;
    if device.join("partition").exists() {
        device.pop();
    }
    let entries = |of: &Path| fs::read_dir(of).into_iter().flatten().flatten().map(|it| it.path());
    // dm-crypt, LVM and md list their drives. With multipath, an NVMe subsystem links to its controllers.
    let mut below = Vec::from_iter(entries(&device.join("slaves")));
    if let Some(subsystem) =
        device.parent().filter(|it| it.parent().is_some_and(|it| it.ends_with("nvme-subsystem")))
    {
        below.extend(entries(subsystem).filter(|it| it.is_symlink() && it.join("cntlid").exists()));
    }
    let mut nodes = below.iter().map(|it| numa_node_of(it));
    match nodes.next() {
        Some(first) => first.filter(|_| nodes.all(|it| it == first)),
        None => device.ancestors().find_map(|above| first_number(&above.join("numa_node"))),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hyperthreads_and_numa_nodes_come_from_sysfs() {
        let root = tempfile::tempdir().unwrap();
        let write = |name: &str, text: &str| {
            let path = root.path().join(name);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, text).unwrap();
        };
        for (cpu, siblings, node) in [(0, "0,8\n", 0), (8, "0,8\n", 0), (11, "10-11\n", 1)] {
            write(&format!("devices/system/cpu/cpu{cpu}/topology/thread_siblings_list"), siblings);
            write(&format!("devices/system/cpu/cpu{cpu}/node{node}"), "");
        }
        let expected = [(vec![0, 8], 0), (vec![11], 1), (vec![20], 0)];
        let expected = expected.map(|(cpus, numa_node)| Core { cpus, numa_node });
        assert_eq!(cores(root.path(), &[0, 8, 11, 20]), expected);

        write("pci/nvme0/nvme0n1/size", "");
        for (text, expected) in [("1\n", Some(1)), ("-1\n", None)] {
            write("pci/numa_node", text);
            assert_eq!(numa_node_of(&root.path().join("pci/nvme0/nvme0n1")), expected);
        }

        for (name, text) in [
            ("pci/numa_node", "1"),
            ("far/numa_node", "0"),
            ("pci/nvme0/cntlid", ""),
            ("md0/p1/partition", ""),
        ] {
            write(name, text);
        }
        write("nvme-subsystem/0/nvme0n1/size", "");
        for (link, target, device, expected) in [
            ("nvme-subsystem/0/nvme0", "pci/nvme0", "nvme-subsystem/0/nvme0n1", Some(1)),
            ("dm-0/slaves/a", "nvme-subsystem/0/nvme0n1", "dm-0", Some(1)),
            ("md0/slaves/a", "dm-0", "md0/p1", Some(1)),
            ("md0/slaves/b", "far", "md0", None),
        ] {
            let [link, target, device] = [link, target, device].map(|it| root.path().join(it));
            fs::create_dir_all(link.parent().unwrap()).unwrap();
            std::os::unix::fs::symlink(target, link).unwrap();
            assert_eq!(numa_node_of(&device), expected, "{device:?}");
        }
    }
}
