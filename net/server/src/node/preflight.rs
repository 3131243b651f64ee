//! Checks io_uring, ports and memory before a node creates or allocates anything.

use forebay_core::size::ByteSize;
use forebay_net::node::config::{CONSTANT_BYTES_PER_SHARD, NodeConfig};
use forebay_net::node::plan::JobPlan;
use forebay_net::ring::{self, Memory};
use forebay_services::host::Resources;

use crate::exit::{Exit, Failure};

/// Everything that the nodes of this process need.
pub(crate) fn check(configs: &[NodeConfig]) -> Result<(), Failure> {
    // `dev` has checked already, and can do without.
    if !forebay_storage::portable::is_allowed() {
        ring::check()?;
    }
    configs.iter().try_for_each(check_ports)?;
    for config in configs.iter().filter(|it| it.scratch_dir.is_some()) {
        job_resources(config).check().map_err(|problem| Failure::new(Exit::Usage, problem))?;
    }
    if let Some(warning) = memory(configs)? {
        tracing::warn!("{warning}");
    }
    Ok(())
}

/// What the node's background jobs may use.
pub fn job_resources(config: &NodeConfig) -> Resources {
    let shards = config.shards.unwrap_or(NodeConfig::NEW_DIRECTORY.shards);
    Resources {
        sort_bytes: JobPlan::new(config.memory_bytes, shards).sort_bytes as usize,
        scratch_dir: config.scratch_dir.clone(),
        data_dirs: config.data_dirs(),
        scratch_bytes: config.scratch_bytes,
    }
}

/// Finds a taken port before a new directory's log is written. An existing directory is opened first: if another
/// process has it, that is the better explanation.
fn check_ports(config: &NodeConfig) -> Result<(), Failure> {
    if config.data_dirs().iter().any(|path| path.join("node.toml").exists()) {
        return Ok(());
    }
    config.validate()?;
    let shards = 0..config.shards.unwrap_or(NodeConfig::NEW_DIRECTORY.shards);
    let of_shard =
        |shard| [Some(config.native_addr(shard)), config.cluster.map(|it| it.peer_addr(shard))];
    let addrs = shards.flat_map(of_shard).chain([config.http]).flatten();
    Ok(addrs.filter(|addr| addr.port() != 0).try_for_each(ring::check_port)?)
}

/// Checks the configured memory, and returns a warning if it may run short.
pub fn memory(configs: &[NodeConfig]) -> Result<Option<String>, Failure> {
    let Some(memory) = Memory::look() else { return Ok(None) };
    let shards = |config: &NodeConfig| config.shards.unwrap_or(NodeConfig::NEW_DIRECTORY.shards);
    let asked_bytes = configs.iter().fold(0, |sum: u64, one| sum.saturating_add(one.memory_bytes));
    let beside_bytes = configs.iter().map(|one| u64::from(shards(one)) * CONSTANT_BYTES_PER_SHARD);
    judge_memory(asked_bytes, beside_bytes.sum(), memory)
}

/// More than the total is an error. More than is available is a warning, because other processes
/// may free some.
fn judge_memory(
    asked_bytes: u64,
    beside_bytes: u64,
    memory: Memory,
) -> Result<Option<String>, Failure> {
    let asked = ByteSize(asked_bytes);
    let total = ByteSize(memory.total_bytes);
    let whose = if memory.is_grouped { "this container or service" } else { "this machine" };
    if asked_bytes > memory.total_bytes {
        let message = format!(
            "the configured memory is {asked}, but {whose} has {total}: lower --memory, or \
             `memory` in the configuration, and leave some for the system"
        );
        return Err(Failure::new(Exit::Usage, message));
    }
    let needed = ByteSize(asked_bytes.saturating_add(beside_bytes));
    Ok((needed.0 > memory.available_bytes).then(|| {
        let available = ByteSize(memory.available_bytes);
        format!(
            "this process will use up to {needed} of memory, but {whose} has {available} \
             available, so the kernel may kill it: stop other processes, or configure less memory"
        )
    }))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn more_memory_than_there_is_is_refused_by_name() {
        let memory = Memory { total_bytes: 8 << 30, available_bytes: 6 << 30, is_grouped: false };
        assert_eq!(judge_memory(5 << 30, 1 << 30, memory).unwrap(), None);
        let warning = judge_memory(6 << 30, 1 << 30, memory).unwrap().unwrap();
        assert!(warning.contains("7 GiB") && warning.contains("6 GiB available"), "{warning}");
        let refused = judge_memory(9 << 30, 0, memory).unwrap_err();
        assert_eq!(refused.exit, Exit::Usage);
        for needle in ["9 GiB", "this machine has 8 GiB", "--memory"] {
            assert!(refused.message.contains(needle), "{}", refused.message);
        }
        let bounded = Memory { is_grouped: true, ..memory };
        assert!(judge_memory(u64::MAX, 1, bounded).unwrap_err().message.contains("container"));
    }
}
