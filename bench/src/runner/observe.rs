//! Queries the nodes for each group's leader and replica progress, as an operator would.

use std::net::SocketAddr;
use std::time::{Duration, Instant};

use forebay_launcher::metrics::total;
use serde::Deserialize;

use crate::error::BenchError;
use crate::fleet::cluster::Cluster;

/// How long many new groups may take to elect leaders, and how often their metrics are read meanwhile.
pub(crate) const ELECTIONS_MAX: Duration = Duration::from_secs(600);
const METRICS_PAUSE: Duration = Duration::from_millis(100);
/// Between two polls of a group's members.
const PAUSE: Duration = Duration::from_millis(20);
/// Shards of a node that have numbers in the cluster.
const SHARDS_PER_NODE: usize = 256;

/// What is looked at of a member, in `forebay admin groups --json`.
#[derive(Clone, Debug, Deserialize)]
pub(crate) struct Seen {
    group: u64,
    pub(crate) role: String,
    pub(crate) lease: bool,
    pub(crate) chosen_slot: u64,
    pub(crate) applied_slot: u64,
    #[serde(default)]
    pub(crate) needs_snapshot: bool,
    /// The last slot that it holds.
    #[serde(default)]
    pub(crate) last_slot: u64,
    /// Of the configuration that it knows: shard, zone, and what the member keeps.
    #[serde(default)]
    pub(crate) members: Vec<(usize, u16, String)>,
    /// Which shard is to get a member, if that is known here.
    #[serde(default)]
    pub(crate) spare: Option<usize>,
    /// Of a snapshot that arrives: bytes, and of how many.
    #[serde(default)]
    pub(crate) snapshot_bytes: Option<(u64, u64)>,
}

/// The node of a shard, by its number in the cluster.
pub(crate) fn node_of(shard: usize) -> usize {
    shard / SHARDS_PER_NODE
}

/// The members of `group` that answer, by their nodes.
pub(crate) fn members(cluster: &Cluster, group: u64) -> Result<Vec<(usize, Seen)>, BenchError> {
    let natives = cluster.natives();
    let mut failed = None;
    for native in &natives {
        match cluster.admin(["groups", "--node", &native.to_string(), "--json"]) {
            Ok(text) => return Ok(parse(&text, &natives, group)),
            // It may be the one that is away.
            Err(error) => failed = Some(error),
        }
    }
    Err(failed.expect("a cluster has nodes"))
}

fn parse(text: &str, natives: &[SocketAddr], group: u64) -> Vec<(usize, Seen)> {
    let found: Vec<(SocketAddr, Seen)> = serde_json::from_str(text).unwrap_or_default();
    let of_group = found.into_iter().filter(|(_, seen)| seen.group == group);
    let by_node = of_group.filter_map(|(at, seen)| {
        let node = natives.iter().position(|native| *native == at)?;
        Some((node, seen))
    });
    by_node.collect()
}

/// Repeats `check` until it returns a value. Its inner error describes the state for a timeout's message.
/// It blocks, so a load that runs meanwhile needs the runner's client threads.
pub(crate) fn poll<T>(
    what: &'static str,
    patience: Duration,
    pause: Duration,
    mut check: impl FnMut() -> Result<Result<T, String>, BenchError>,
) -> Result<T, BenchError> {
    let began = Instant::now();
    loop {
        match check()? {
            Ok(found) => return Ok(found),
            Err(words) if began.elapsed() > patience => {
                return Err(BenchError::NotInTime { what, words });
            }
            Err(_) => std::thread::sleep(pause),
        }
    }
}

/// Polls the group's members until `check` returns a value.
pub(super) fn until<T>(
    cluster: &Cluster,
    group: u64,
    patience: Duration,
    what: &'static str,
    mut check: impl FnMut(&[(usize, Seen)]) -> Option<T>,
) -> Result<T, BenchError> {
    poll(what, patience, PAUSE, || {
        let seen = members(cluster, group)?;
        Ok(check(&seen).ok_or_else(|| in_words(&seen)))
    })
}

/// The members' states, for progress and error messages.
pub(crate) fn in_words(seen: &[(usize, Seen)]) -> String {
    let one = |(node, seen): &(usize, Seen)| {
        let Seen { role, lease, chosen_slot, applied_slot, snapshot_bytes, .. } = seen;
        let lease = if *lease { " with a lease" } else { "" };
        let copy = snapshot_bytes.map_or_else(String::new, |(bytes, total)| {
            format!(", and {bytes} of {total} bytes of a snapshot")
        });
        format!(
            "node {} is {role}{lease} and has applied slot {applied_slot} of {chosen_slot}{copy}",
            node + 1
        )
    };
    match seen {
        [] => "no member responds".to_owned(),
        seen => seen.iter().map(one).collect::<Vec<_>>().join("; "),
    }
}

/// The node whose member leads and serves.
pub(crate) fn leader(
    cluster: &Cluster,
    group: u64,
    patience: Duration,
) -> Result<usize, BenchError> {
    until(cluster, group, patience, "finding a leader", |seen| {
        let leads = seen.iter().find(|(_, seen)| seen.role == "leading" && seen.lease);
        leads.map(|(node, _)| *node)
    })
}

/// Requests a leader transfer to the member on `node`.
pub(crate) fn hand_over(cluster: &Cluster, group: u64, node: usize) -> Result<(), BenchError> {
    let asked = cluster.natives()[0].to_string();
    let to = (node * SHARDS_PER_NODE).to_string();
    let group = group.to_string();
    cluster.admin(["move-leader", "--node", &asked, "--group", &group, "--to", &to]).map(drop)
}

/// Repeats the leader transfer until the member on `node` leads.
pub(crate) fn make_leader(
    cluster: &Cluster,
    group: u64,
    node: usize,
    patience: Duration,
) -> Result<(), BenchError> {
    poll("transferring leadership", patience, PAUSE, || {
        let leads = leader(cluster, group, patience)?;
        if leads == node {
            return Ok(Ok(()));
        }
        let error = hand_over(cluster, group, node).err();
        Ok(Err(error.map_or(format!("node {} leads", leads + 1), |it| it.to_string())))
    })
}

/// Waits until so many groups have leaders with leases.
pub(crate) fn until_led(cluster: &Cluster, wanted: u32) -> Result<(), BenchError> {
    poll("waiting for leaders", ELECTIONS_MAX, METRICS_PAUSE, || {
        let led = total(&cluster.metrics()?, "groups_leased");
        let words = format!("{led} of {wanted} groups have a leader");
        Ok(if led >= f64::from(wanted) { Ok(()) } else { Err(words) })
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn members_of_one_group_are_found_by_their_nodes() {
        let text = r#"[["127.0.0.1:2", {"group": 7, "role": "leading", "lease": true, "extra": 1,
            "chosen_slot": 9, "applied_slot": 8}],
            ["127.0.0.1:9", {"group": 7, "role": "following", "lease": false, "chosen_slot": 9,
            "applied_slot": 8}],
            ["127.0.0.1:1", {"group": 0, "role": "following", "lease": false, "chosen_slot": 9,
            "applied_slot": 8}]]"#;
        let natives = ["127.0.0.1:1", "127.0.0.1:2"].map(|at| at.parse().unwrap());
        let found = parse(text, &natives, 7);
        assert_eq!(found.len(), 1);
        assert_eq!((found[0].0, found[0].1.applied_slot), (1, 8));
        assert_eq!(in_words(&found), "node 2 is leading with a lease and has applied slot 8 of 9");
        assert!(parse("nonsense", &natives, 7).is_empty());
    }
}
