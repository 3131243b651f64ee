//! The lines of `check` that show the machine, and how the node divides it.

use forebay_core::plural::counted;
use forebay_core::size::ByteSize;
use forebay_net::node::config::NodeConfig;
use forebay_net::node::cores::{self, Unpinned};
use forebay_server::config::auto::Planned;
use forebay_server::node::preflight::job_resources;

use super::{Found, bad, good, improve};

pub(super) fn points(config: &NodeConfig, planned: &Planned) -> [(&'static str, Found); 6] {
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
        ("total memory", total_memory(planned)),
        ("scratch", scratch(config)),
        ("services", good(services)),
        ("cores", pinning),
    ]
}

fn total_memory(Planned { hardware, plan, .. }: &Planned) -> Found {
    let total = format!("{} with the router and the background jobs", ByteSize(plan.total_bytes));
    match plan.total_bytes <= hardware.memory_bytes {
        true => good(total),
        false => improve(format!(
            "{total}, but the process may use {}: lower `memory`",
            ByteSize(hardware.memory_bytes)
        )),
    }
}

fn scratch(config: &NodeConfig) -> Found {
    let resources = job_resources(config);
    let place = format!(
        "jobs sort in up to {} in {}",
        ByteSize(config.scratch_bytes),
        resources.directory().display()
    );
    match resources.check() {
        Ok(Some(free)) => good(format!("{place}, which has {} to spare", ByteSize(free))),
        Ok(None) => {
            improve(format!("{place}, which is in memory: set `scratch` to a directory on a drive"))
        }
        Err(problem) if config.scratch_dir.is_some() => bad(problem),
        Err(problem) => improve(problem),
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
