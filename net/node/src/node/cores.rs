//! Which cores a node's threads are pinned to.

use std::sync::LazyLock;

use forebay_core::plural::counted;

use super::config::NodeConfig;
use crate::ring::cores_allowed;

/// Why nothing is pinned.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Unpinned {
    /// The configuration says so.
    #[error("pin_cores is off")]
    Off,
    /// The other lanes would have none.
    #[error(
        "{} for {}, and the other threads need one more",
        counted(cores, "core"),
        counted(shards, "shard")
    )]
    TooFew {
        /// Cores that the node may use.
        cores: usize,
        /// Its shards.
        shards: usize,
    },
    /// The cores are shared with whatever else has a quota, and all would take the lowest.
    #[error("the process has a CPU quota, and `cores` reserves none for this node")]
    Quota,
}

/// A core for each shard and, last, one for the other lanes.
///
/// # Errors
/// Nothing is to be pinned.
pub fn plan(config: &NodeConfig, shards: usize) -> Result<Vec<usize>, Unpinned> {
    // The standard library reads the quotas of both versions of cgroups. It would take a confined thread's mask for one.
    static QUOTA: LazyLock<usize> =
        LazyLock::new(|| std::thread::available_parallelism().map_or(usize::MAX, usize::from));
    plan_among(config, shards, &cores_allowed(), *QUOTA)
}

/// The node's cores that no shard is pinned to; None if nothing is pinned.
#[must_use]
pub fn spare(config: &NodeConfig, shards: usize) -> Option<Vec<usize>> {
    plan(config, shards).ok()?;
    let own = if config.cores.is_empty() { cores_allowed() } else { config.cores.clone() };
    Some(own[shards..].to_vec())
}

fn plan_among(
    config: &NodeConfig,
    shards: usize,
    allowed: &[usize],
    quota_cores: usize,
) -> Result<Vec<usize>, Unpinned> {
    let cores = match &config.cores[..] {
        _ if !config.pin_cores => return Err(Unpinned::Off),
        [] if quota_cores < allowed.len() => return Err(Unpinned::Quota),
        [] => allowed,
        named => named,
    };
    cores
        .get(..=shards)
        .map(<[usize]>::to_vec)
        .ok_or(Unpinned::TooFew { cores: cores.len(), shards })
}

/// What is wrong with the cores that a configuration names.
pub(super) fn problem(named: &[usize], shards: usize) -> Option<String> {
    let allowed = cores_allowed();
    for (index, core) in named.iter().enumerate() {
        if !allowed.contains(core) {
            return Some(format!("this process may not run on core {core}, only on {allowed:?}"));
        }
        if named[..index].contains(core) {
            return Some(format!("core {core} is named twice"));
        }
    }
    (1..=shards)
        .contains(&named.len())
        .then(|| Unpinned::TooFew { cores: named.len(), shards }.to_string())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn named_cores_are_taken_and_under_a_quota_no_others() {
        let (mut config, allowed) = (NodeConfig::new("data".into()), [2, 3, 4, 5]);
        assert_eq!(plan_among(&config, 2, &allowed, 4), Ok(vec![2, 3, 4]));
        assert_eq!(
            plan_among(&config, 4, &allowed, 4),
            Err(Unpinned::TooFew { cores: 4, shards: 4 })
        );
        assert_eq!(plan_among(&config, 1, &allowed, 3), Err(Unpinned::Quota));
        config.cores = vec![5, 4];
        assert_eq!(plan_among(&config, 1, &allowed, 3), Ok(vec![5, 4]));
        config.pin_cores = false;
        assert_eq!(plan_among(&config, 1, &allowed, 4), Err(Unpinned::Off));
    }

    #[test]
    fn cores_that_are_not_there_twice_or_too_few_are_named() {
        let own = cores_allowed()[0];
        assert_eq!(problem(&[], 1), None);
        assert!(problem(&[own, 100_000], 1).unwrap().contains("core 100000"));
        assert!(problem(&[own, own], 1).unwrap().contains("twice"));
        assert!(problem(&[own], 1).unwrap().contains("one more"));
    }
}
