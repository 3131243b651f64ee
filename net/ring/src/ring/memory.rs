//! The memory available to this process: the machine's, or the cgroup's limit if that is lower.

use std::fs;
use std::path::Path;

/// Where the control groups are.
const GROUPS: &str = "/sys/fs/cgroup";

/// Memory that this process may use.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Memory {
    /// All of it.
    pub total_bytes: u64,
    /// What could be taken now without swapping.
    pub available_bytes: u64,
    /// A control group bounds it, not the machine.
    pub is_grouped: bool,
}

impl Memory {
    /// As the kernel says; None if it does not.
    #[must_use]
    pub fn look() -> Option<Memory> {
        Memory::below("memory.max")
    }

    /// The most that the process can use without being killed or throttled (systemd's `MemoryHigh=`).
    #[must_use]
    pub fn unthrottled_bytes() -> Option<u64> {
        Some(Memory::look()?.total_bytes.min(Memory::below("memory.high")?.total_bytes))
    }

    fn below(limit: &str) -> Option<Memory> {
        let machine = machine(&fs::read_to_string("/proc/meminfo").ok()?)?;
        let groups = fs::read_to_string("/proc/self/cgroup").unwrap_or_default();
        Some(bounded(machine, &groups, Path::new(GROUPS), limit))
    }
}

fn machine(meminfo: &str) -> Option<Memory> {
    let bytes = |name: &str| {
        let line = meminfo.lines().find_map(|line| line.strip_prefix(name))?;
        Some(line.split_whitespace().next()?.parse::<u64>().ok()? * 1024)
    };
    let (total_bytes, available_bytes) = (bytes("MemTotal:")?, bytes("MemAvailable:")?);
    Some(Memory { total_bytes, available_bytes, is_grouped: false })
}

/// Every group from this process's up to the root has a bound of its own.
fn bounded(mut memory: Memory, groups: &str, root: &Path, limit: &str) -> Memory {
    for line in groups.lines() {
        // The unified hierarchy, or version 1's of memory.
        let (path, max, used) = match line.splitn(3, ':').collect::<Vec<_>>()[..] {
            [_, "", path] => (root.join(path.trim_start_matches('/')), limit, "memory.current"),
            [_, "memory", path] => (
                root.join("memory").join(path.trim_start_matches('/')),
                "memory.limit_in_bytes",
                "memory.usage_in_bytes",
            ),
            _ => continue,
        };
        for group in path.ancestors().take_while(|group| group.starts_with(root)) {
            let read = |name| fs::read_to_string(group.join(name)).ok()?.trim().parse::<u64>().ok();
            // Without a bound, the file says "max", or a number beyond any machine.
            let Some(max_bytes) = read(max) else { continue };
            if max_bytes < memory.total_bytes {
                memory.total_bytes = max_bytes;
                memory.is_grouped = true;
            }
            let used_bytes = read(used).unwrap_or(0).saturating_sub(page_cache_bytes(group));
            let left = max_bytes.saturating_sub(used_bytes);
            memory.available_bytes = memory.available_bytes.min(left);
        }
    }
    memory
}

/// What the kernel reclaims from a group before it kills a process. Version 1 prefixes the sums over the group's subtree.
fn page_cache_bytes(group: &Path) -> u64 {
    let stat = fs::read_to_string(group.join("memory.stat")).unwrap_or_default();
    let bytes = |name: &str| {
        stat.lines().find_map(|line| line.strip_prefix(name)?.trim().parse::<u64>().ok())
    };
    let lists = ["active_file", "inactive_file"].into_iter();
    lists.filter_map(|list| bytes(&format!("total_{list}")).or_else(|| bytes(list))).sum()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_smallest_bound_counts() {
        let meminfo = "MemTotal:       16384 kB\nMemFree: 1 kB\nMemAvailable:    8192 kB\n";
        let machine = machine(meminfo).unwrap();
        assert_eq!((machine.total_bytes, machine.available_bytes), (16 << 20, 8 << 20));
        let root = tempfile::tempdir().unwrap();
        let service = root.path().join("system/forebay");
        fs::create_dir_all(&service).unwrap();
        assert_eq!(bounded(machine, "0::/system/forebay\n", root.path(), "memory.max"), machine);
        fs::write(service.join("memory.max"), "max\n").unwrap();
        fs::write(root.path().join("system/memory.max"), "4194304\n").unwrap();
        fs::write(root.path().join("system/memory.current"), "1048576\n").unwrap();
        let found = bounded(machine, "1:cpu:/x\n0::/system/forebay\n", root.path(), "memory.max");
        let expected = Memory { total_bytes: 4 << 20, available_bytes: 3 << 20, is_grouped: true };
        assert_eq!(found, expected);
        // The kernel reclaims a group's page cache before it kills, but not its files in memory.
        let stat = "file 1048576\nshmem 262144\ninactive_file 524288\nactive_file 262144\n";
        fs::write(root.path().join("system/memory.stat"), stat).unwrap();
        let found = bounded(machine, "0::/system/forebay\n", root.path(), "memory.max");
        assert_eq!(found.available_bytes, (4 << 20) - 262_144);
    }
}
