//! `admin drain` and `admin moves`: move all replicas off a running node, and show moves in
//! progress.
//!
//! ```text
//!   CLI ──► Drain ─► the system group's leader     rejects the drain, or records it
//!       ◄── Moves ── every second, until the node has no replica
//! ```
//!
//! The cluster carries out a recorded drain whether or not the command keeps running. Repeating the
//! command resumes the progress display.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::time::{Duration, Instant};

use forebay_core::plural::counted;
use forebay_core::size::{ByteSize, duration};
use forebay_net::admin::{AdminAnswer, AdminCommand, DrainStatus, MovesStatus};
use forebay_net::replication::{Topology, TopologyNode};
use forebay_server::admin_client::{Cluster, ask_all, describe, resolve, unexpected};
use forebay_server::console;
use forebay_server::exit::{Exit, Failure};

use super::cluster_changes::{find, list_of};
use crate::cli::connection::Connection;

const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// How long rebuilds must stay blocked before the command fails. Elections and repairs block them for seconds.
const BLOCKED_MAX: Duration = Duration::from_secs(20);

fn moves(cluster: &Cluster) -> Result<MovesStatus, Failure> {
    match cluster.ask(&AdminCommand::Moves)? {
        (_, AdminAnswer::Moves(moves)) => Ok(moves),
        (leader, _) => Err(unexpected(leader)),
    }
}

/// A sentence on whether the cluster of this node can rebuild its lost replicas, for commands that leave some.
pub(super) fn rebuild_outlook(name: &str) -> String {
    let moves = cluster_of(name).and_then(|(cluster, _)| moves(&cluster));
    match moves.ok().and_then(|it| it.rebuilds_blocked_by) {
        Some(why) => format!("Lost replicas cannot be rebuilt now: {why}."),
        None => "The cluster rebuilds lost replicas where it has nodes and disk space for them; see `forebay admin \
                 groups` and `forebay admin moves`."
            .to_owned(),
    }
}

/// The cluster of the node that a command is about, found through that node or through another.
pub(super) fn cluster_around(
    name: &str,
    connection: &Connection,
) -> Result<(Cluster, Topology), Failure> {
    let contact = connection.node_about(name);
    cluster_of(contact).map_err(|failure| {
        let hint = "; if that node is down, name another one with --node HOST:PORT";
        let hint = if contact == name && failure.exit == Exit::Unreachable { hint } else { "" };
        Failure { message: format!("{}{hint}", failure.message), ..failure }
    })
}

/// The cluster that a node is in.
fn cluster_of(name: &str) -> Result<(Cluster, Topology), Failure> {
    let address = resolve(name)?;
    let known = describe(address)?;
    let list = list_of(address, &known)?.clone();
    Ok((Cluster::around(address, Some(&list)), list))
}

/// Starts a drain and shows its progress, or cancels it.
pub(super) fn drain(
    name: &str,
    connection: &Connection,
    keeps: Option<u16>,
    cancel: bool,
) -> Result<(), Failure> {
    let (cluster, list) = cluster_around(name, connection)?;
    let node_id = find(&list, name)?;
    if let Some(keeps) = keeps {
        return drain_shards(&cluster, name, node_id, keeps);
    }
    if cancel && entry(&cluster, name, node_id)?.1.resize.keeps.is_some() {
        set_kept_shards(&cluster, name, node_id, None)?;
    }
    let command = AdminCommand::Drain { node_id, cancel };
    cluster.submit(&command)?;
    if cancel {
        console::print(&format!(
            "the drain of {name} is cancelled; moves that have already started will finish\n"
        ));
        return Ok(());
    }
    let place = list.place_of(&node_id);
    let mut progress = Progress::default();
    loop {
        let moves = moves(&cluster)?;
        let Some(drain) =
            moves.drains.iter().find(|it| Some(it.place) == place && it.keeps_shards.is_none())
        else {
            let list = describe(cluster.leader()?)?.topology;
            let is_listed =
                |list: Topology| list.nodes.iter().any(|it| it.node_id == node_id && !it.is_gone());
            let message = match list.is_some_and(is_listed) {
                true => format!("the drain of {name} was cancelled by another command"),
                false => format!("{name} was removed from the cluster during the drain"),
            };
            return Err(Failure::new(Exit::Other, message));
        };
        if drain.members == 0 && drain.groups_rebuilding == 0 {
            moves.warnings().iter().for_each(|warning| console::note(warning));
            console::print(&format!(
                "{name} is drained: stop it and remove it with `forebay admin forget`, or return \
                 it to service with `forebay admin drain --cancel`\n"
            ));
            return Ok(());
        }
        let obstacle = moves.rebuilds_blocked_by.as_deref();
        if progress.is_stuck(drain, Instant::now()) {
            let message = format!(
                "{name} holds no replicas now, but {} cannot be rebuilt, for lack of a quorum or a destination{}. Keep \
                 the node's data until `forebay admin groups` shows three running replicas for every group, and run \
                 this command again",
                counted(drain.groups_rebuilding, "group"),
                obstacle.map(|why| format!(": {why}")).unwrap_or_default(),
            );
            return Err(Failure::new(Exit::Other, message));
        }
        if let Some(words) = progress.words(drain, obstacle, Instant::now()) {
            console::note(&words);
        }
        std::thread::sleep(POLL_INTERVAL);
    }
}

/// The node's place and entry in the list of the system group's leader.
fn entry(cluster: &Cluster, name: &str, id: [u8; 16]) -> Result<(usize, TopologyNode), Failure> {
    let nodes = match cluster.ask(&AdminCommand::Describe)? {
        (_, AdminAnswer::Node(known)) => known.topology.into_iter().flat_map(|list| list.nodes),
        (leader, _) => return Err(unexpected(leader)),
    };
    let found = nodes.enumerate().find(|(_, node)| node.node_id == id && !node.is_gone());
    found.ok_or_else(|| Failure::new(Exit::Other, format!("{name} was removed from the cluster")))
}

/// Starts or cancels the drain of some shards, and waits until the cluster has recorded that.
fn set_kept_shards(
    cluster: &Cluster,
    name: &str,
    node_id: [u8; 16],
    keeps: Option<u16>,
) -> Result<(), Failure> {
    while entry(cluster, name, node_id)?.1.resize.keeps != keeps {
        cluster.submit(&AdminCommand::DrainShards { node_id, keeps })?;
        std::thread::sleep(POLL_INTERVAL / 10);
    }
    Ok(())
}

/// Drains the node's shards from number `keeps` on, and shows the progress.
fn drain_shards(cluster: &Cluster, name: &str, id: [u8; 16], keeps: u16) -> Result<(), Failure> {
    set_kept_shards(cluster, name, id, Some(keeps))?;
    let (mut progress, mut empty_polls) = (Progress::default(), 0);
    loop {
        let (place, node) = entry(cluster, name, id)?;
        if node.kept_shards() != keeps {
            let message = format!("the drain of {name} was changed by another command");
            return Err(Failure::new(Exit::Other, message));
        }
        // At its start, the node checks the new count against its own list.
        let own = describe(node.native[0]).ok().and_then(|own| own.topology);
        let allows = |list: Topology| list.check_resize(place, keeps.into()).is_ok();
        if (node.resize.is_drained || node.resize.keeps.is_none()) && own.is_some_and(allows) {
            console::print(&format!(
                "{name} has replicas only on its first {}: restart it with `shards = \
                 {keeps}`, or use all shards again with `forebay admin drain --cancel`\n",
                counted(keeps, "shard")
            ));
            return Ok(());
        }
        let drains = moves(cluster)?.drains;
        if let Some(drain) = drains.iter().find(|it| it.place == place && it.keeps_shards.is_some())
        {
            if let Some(words) = progress.words(drain, None, Instant::now()) {
                console::note(&words);
            }
            empty_polls = if drain.members == 0 { empty_polls + 1 } else { 0 };
            if empty_polls == 3 {
                console::note(&format!(
                    "waiting until {name} is up, and every group has three replicas; see `forebay \
                     admin groups`"
                ));
            }
        }
        std::thread::sleep(POLL_INTERVAL);
    }
}

/// Adds each transfer's progress, as reported by the receiving shard if it responds.
fn add_transfer_progress(moves: &mut MovesStatus) {
    let shards: BTreeSet<SocketAddr> =
        moves.moves.iter().filter_map(|one| one.to.parse().ok()).collect();
    let shards = Vec::from_iter(shards);
    for (shard, answer) in shards.iter().zip(ask_all(&shards, &AdminCommand::Groups)) {
        let Ok(AdminAnswer::Groups(groups)) = answer else { continue };
        for one in moves.moves.iter_mut().filter(|one| one.to == shard.to_string()) {
            let member = groups.iter().find(|member| member.group == one.group);
            one.copy = member.and_then(|member| member.copy.clone());
        }
    }
}

/// Estimates the rate of a drain.
#[derive(Debug, Default)]
struct Progress {
    /// When the bytes were known first, how many there were, and in how many members.
    begun: Option<(Instant, u64, u64)>,
    said: String,
    /// Since when the node has been empty, and no remaining rebuild could proceed.
    blocked_since: Option<Instant>,
}

impl Progress {
    /// Whether only blocked rebuilds have remained for [`BLOCKED_MAX`].
    fn is_stuck(&mut self, drain: &DrainStatus, now: Instant) -> bool {
        let is_blocked = drain.members == 0 && drain.are_rebuilds_blocked;
        self.blocked_since = is_blocked.then(|| self.blocked_since.unwrap_or(now));
        self.blocked_since.is_some_and(|since| now - since >= BLOCKED_MAX)
    }

    /// The progress line, if it has changed. `obstacle` is the reason why rebuilds are blocked.
    fn words(
        &mut self,
        drain: &DrainStatus,
        obstacle: Option<&str>,
        now: Instant,
    ) -> Option<String> {
        let DrainStatus { node, members, bytes, groups_rebuilding, refused, .. } = drain;
        let mut words =
            format!("{node} has {} left, {}", counted(members, "replica"), ByteSize(*bytes));
        // A new leader of the system group learns the sizes within seconds.
        if self.begun.is_none_or(|(_, most, _)| most < *bytes) {
            self.begun = Some((now, *bytes, *members));
        }
        let (at, most, all_members) = self.begun.expect("just set");
        let seconds = now.duration_since(at).as_secs_f64();
        let rate = (most - bytes) as f64 / seconds.max(1.0);
        // Nearly empty replicas move first and distort the rate, so wait until half an average one
        // has moved.
        let is_measured = most - bytes >= most / (2 * all_members.max(1));
        if is_measured && rate >= 1.0 && *bytes > 0 && refused.is_none() {
            let left = duration(*bytes as f64 / rate);
            words.push_str(&format!("; {}/s, about {left} remaining", ByteSize(rate as u64)));
        }
        if *groups_rebuilding > 0 {
            let groups = counted(groups_rebuilding, "group");
            let rebuilds = format!("waits for a replica of {groups} to return or be rebuilt");
            words = match members {
                0 => format!("{node} has no replicas left, but the drain {rebuilds}"),
                _ => format!("{words}; the drain also {rebuilds}"),
            };
            words.extend(obstacle.map(|why| format!("; rebuilds are blocked: {why}")));
        }
        if let Some(refused) = refused {
            words.push_str(&format!("; some cannot move: {refused}"));
        }
        (self.said != words).then(|| self.said.clone_from(&words)).map(|()| words)
    }
}

/// Runs `admin moves`.
pub(super) fn show(name: &str, json: bool) -> Result<(), Failure> {
    let (cluster, _) = cluster_of(name)?;
    let mut moves = moves(&cluster)?;
    add_transfer_progress(&mut moves);
    if json {
        console::print_json(&moves);
        return Ok(());
    }
    let mut text = String::new();
    crate::cli::status::render_moves(&mut text, &moves);
    console::print(text.trim_start());
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_drain_gives_up_only_on_rebuilds_that_stay_blocked() {
        let (begun, mut progress) = (Instant::now(), Progress::default());
        let polls = [
            (0, 1, true),
            (30, 0, true),
            (49, 0, false),
            (50, 0, true),
            (69, 0, true),
            (70, 0, true),
        ];
        let stuck = polls.map(|(seconds, members, are_rebuilds_blocked)| {
            let drain = DrainStatus { members, are_rebuilds_blocked, ..DrainStatus::default() };
            progress.is_stuck(&drain, begun + Duration::from_secs(seconds))
        });
        assert_eq!(stuck, [false, false, false, false, false, true]);
    }

    #[test]
    fn what_is_left_is_said_with_rate_and_time_once() {
        let (begun, mut progress) = (Instant::now(), Progress::default());
        let node = "10.0.0.1:4700".to_owned();
        let drain = |members, bytes| DrainStatus {
            node: node.clone(),
            members,
            bytes,
            ..DrainStatus::default()
        };
        let mut words = |drain: DrainStatus, seconds| {
            progress
                .words(&drain, Some("no space"), begun + Duration::from_secs(seconds))
                .unwrap_or_default()
        };
        // Nobody has told yet what the members weigh.
        assert!(words(drain(9, 0), 0).ends_with("has 9 replicas left, 0 B"));
        assert!(!words(drain(9, 100 << 20), 5).contains("/s"));
        assert!(!words(drain(8, (100 << 20) - 130), 6).contains("remaining"), "130 B are no rate");
        let said = words(drain(4, 50 << 20), 15);
        assert!(said.contains("5 MiB/s") && said.contains("10"), "{said}");
        assert_eq!(words(drain(4, 50 << 20), 15), "");
        let refused = DrainStatus { refused: Some("no room".to_owned()), ..drain(1, 1) };
        assert!(words(refused, 20).ends_with("1 B; some cannot move: no room"));
        let rebuilding = DrainStatus { groups_rebuilding: 8, ..drain(0, 0) };
        assert_eq!(
            words(rebuilding, 25),
            "10.0.0.1:4700 has no replicas left, but the drain waits for a replica of 8 groups to \
             return or be rebuilt; rebuilds are blocked: no space"
        );
    }
}
