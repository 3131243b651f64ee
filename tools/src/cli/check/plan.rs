//! The lines of `check` that show the machine, and how the node divides it.

use forebay_core::plural::counted;
use forebay_core::size::ByteSize;
use forebay_net::node::config::NodeConfig;
use forebay_net::node::cores::{self, Unpinned};
use forebay_net::node::plan::THREAD_BYTES;
use forebay_router::router::RouterConfig;
use forebay_server::config::auto::Planned;
use forebay_server::node::preflight::job_resources;

use super::{Found, bad, good, improve};

pub(super) fn points(
    config: &NodeConfig,
    router: Option<&RouterConfig>,
    planned: &Planned,
) -> [(&'static str, Found); 6] {
    let Planned { hardware, plan, .. } = planned;
    let quota =
        hardware.quota_cpus.map_or_else(String::new, |cpus| format!(" (a quota of {cpus})"));
    let machine = format!(
        "{}, {}{quota}, {}, {}, {}",
        counted(hardware.cores.len(), "core"),
        counted(hardware.cpus(), "CPU"),
        counted(hardware.numa_nodes().len(), "NUMA node"),
        ByteSize(hardware.memory_bytes),
        counted(hardware.drives.len(), "drive")
    );
    let summary = match planned.advice() {
        Some(advice) => improve(format!("{}; {advice}", planned.summary())),
        None => good(planned.summary()),
    };
    let [of_shards, of_router] = plan.handshake_threads;
    let services = format!(
        "allow {}; with TLS, {} for the shards and {of_router} for the router",
        counted(plan.service_cores, "core"),
        counted(of_shards, "handshake thread")
    );
    let pinning = pinning(config, plan.shards.into());
    [
        ("machine", good(machine)),
        ("plan", summary),
        ("total memory", total_memory(plan.total_bytes, router, hardware.memory_bytes)),
        ("scratch", scratch(config)),
        ("services", good(services)),
        ("cores", pinning),
    ]
}

/// The memory of a router that has its own process.
pub(super) fn router_memory(router: &RouterConfig, machine_bytes: u64) -> Found {
    total_memory(u64::from(router.threads) * THREAD_BYTES, Some(router), machine_bytes)
}

fn total_memory(planned_bytes: u64, router: Option<&RouterConfig>, machine_bytes: u64) -> Found {
    let clients_bytes = router.map_or(0, RouterConfig::clients_bytes_max);
    let (total, machine) = (ByteSize(planned_bytes + clients_bytes), ByteSize(machine_bytes));
    let words = match router {
        Some(_) => format!(
            "{total} in all, of which {} only while clients fill the router's queues",
            ByteSize(clients_bytes)
        ),
        None => format!("{total} with the background jobs"),
    };
    match planned_bytes + clients_bytes <= machine_bytes {
        true => good(words),
        false if router.is_none() => {
            improve(format!("{words}, but the process may use {machine}: lower `memory`"))
        }
        false => improve(format!(
            "{words}, but the process may use {machine}: lower a node's `memory`, or the router's `threads`"
        )),
    }
}

fn scratch(config: &NodeConfig) -> Found {
    let limit = format!("jobs sort in up to {}", ByteSize(config.scratch_bytes));
    let Some(directory) = &config.scratch_dir else {
        return good(format!("{limit} on the data drives"));
    };
    let place = format!("{limit} in {}", directory.display());
    match job_resources(config).check() {
        Ok(Some(free)) => good(format!("{place}, which has {} to spare", ByteSize(free))),
        Ok(None) => {
            improve(format!("{place}, which is in memory: set `scratch` to a directory on a drive"))
        }
        Err(problem) => bad(problem),
    }
}

fn pinning(config: &NodeConfig, shards: usize) -> Found {
    match cores::plan(config, shards) {
        Ok(cpus) => {
            let spare = cores::spare(config, shards).unwrap_or_default();
            good(format!("shards on {}, other threads on {}", list(&cpus[..shards]), list(&spare)))
        }
        Err(Unpinned::Off) => good(Unpinned::Off.to_string()),
        Err(why) => {
            improve(format!("{why}: nothing is pinned, so other processes can affect latency"))
        }
    }
}

/// As `taskset -c` takes them: `0-3,8`.
fn list(cpus: &[usize]) -> String {
    let run = |run: &[usize]| match run {
        [first, .., last] => format!("{first}-{last}"),
        _ => run[0].to_string(),
    };
    cpus.chunk_by(|cpu, next| cpu + 1 == *next).map(run).collect::<Vec<_>>().join(",")
}

#[cfg(test)]
mod tests {
    use super::super::Verdict;
    use super::*;

    #[test]
    fn the_total_memory_includes_the_full_queues_of_every_router_thread() {
        let router = RouterConfig {
            threads: 2,
            ..RouterConfig::new(([127, 0, 0, 1], 0).into(), Vec::new())
        };
        let (verdict, words) = total_memory(256 << 20, Some(&router), 1 << 30);
        assert_eq!(
            words,
            "768 MiB in all, of which 512 MiB only while clients fill the router's queues"
        );
        assert_eq!(verdict, Verdict::Good);
        assert_eq!(total_memory(640 << 20, Some(&router), 1 << 30).0, Verdict::Improve);
    }
}
