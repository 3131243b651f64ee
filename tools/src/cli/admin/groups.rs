//! `admin groups` and `admin move-leader`: show each group's replicas, and transfer leadership.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::{Duration, Instant};

use forebay_core::liveness::{Peer, SHARDS_PER_NODE};
use forebay_net::admin::{AdminAnswer, AdminCommand, GroupDescription, NodeDescription};
use forebay_net::replication::Topology;
use forebay_server::admin_client::{ask, ask_all, describe, resolve, unexpected};
use forebay_server::console;
use forebay_server::exit::{Exit, Failure};

/// How long `move-leader` waits for the new leader, and how often it repeats its command.
const TRANSFER_TIMEOUT: Duration = Duration::from_secs(10);
const TRANSFER_RETRY: Duration = Duration::from_secs(1);

type Found = BTreeMap<u64, Vec<(SocketAddr, GroupDescription)>>;
/// The shards that did not respond, each with the error.
type Silent = BTreeMap<SocketAddr, String>;

/// A cluster as one of its nodes knows it.
pub(super) struct Cluster {
    pub(super) known: NodeDescription,
    pub(super) topology: Topology,
}

impl Cluster {
    /// Asks the node that is called `name`.
    pub(super) fn of(name: &str) -> Result<Cluster, Failure> {
        let address = resolve(name)?;
        let known = describe(address)?;
        let Some(topology) = known.topology.clone() else {
            let message = format!(
                "{address} is not in a cluster yet: create one with `forebay admin init`, or add \
                 this node to one with `forebay admin join`"
            );
            return Err(Failure::new(Exit::Usage, message));
        };
        Ok(Cluster { known, topology })
    }

    /// The replicas that each reachable shard reports, and an error message for each other shard.
    pub(super) fn groups(&self) -> Result<(Found, Silent), Failure> {
        let shards: Vec<SocketAddr> =
            self.topology.nodes.iter().flat_map(|node| node.native.iter().copied()).collect();
        let (mut found, mut silent) = (Found::new(), Silent::new());
        for (shard, answer) in shards.iter().zip(ask_all(&shards, &AdminCommand::Groups)) {
            match answer {
                Ok(AdminAnswer::Groups(groups)) => {
                    for group in groups {
                        found.entry(group.group).or_default().push((*shard, group));
                    }
                }
                Ok(_) => return Err(unexpected(*shard)),
                Err(failure) => _ = silent.insert(*shard, failure.message),
            }
        }
        Ok((found, silent))
    }

    /// How long the queried node has not heard from this shard's node.
    fn missed_millis(&self, shard: u32) -> u64 {
        let place = (shard / SHARDS_PER_NODE) as usize;
        self.known.seen.get(place).map_or(0, |seen| seen.missed_millis)
    }
}

/// Shows every group of the cluster that the node called `name` is in.
pub(super) fn show(name: &str, json: bool) -> Result<(), Failure> {
    let cluster = Cluster::of(name)?;
    let (found, silent) = cluster.groups()?;
    if json {
        let all: Vec<_> = found.into_values().flatten().collect();
        console::print_json(&all);
    } else {
        console::print(&table(&found, &silent, &cluster));
    }
    for message in silent.values() {
        console::note(message);
    }
    Ok(())
}

/// One line per replica, including unreachable ones.
fn table(found: &Found, silent: &Silent, cluster: &Cluster) -> String {
    let topology = &cluster.topology;
    let az_of = |shard: &SocketAddr| {
        let node = topology.nodes.iter().find(|node| node.native.contains(shard));
        node.map_or_else(String::new, |node| node.az.to_string())
    };
    let mut text = format!(
        "{:<20} {:<16} {:<22} {:<4} {:<8} {:<11} {:<6} {:>12} {:>8} {:>12}  {}\n",
        "group",
        "table",
        "shard",
        "az",
        "kind",
        "role",
        "lease",
        "chosen",
        "lag",
        "trimmed",
        "replicas compared"
    );
    for (id, members) in found {
        let chosen = members.iter().map(|(_, member)| member.chosen_slot).max().unwrap_or(0);
        let name = members.iter().find_map(|(_, member)| member.table.as_deref());
        let name = if *id == 0 { "(system)" } else { name.unwrap_or("?") };
        for (shard, member) in members {
            let known =
                if member.keeps == "log" { member.chosen_slot } else { member.applied_slot };
            let lag = match member.snapshot_bytes {
                // Of a snapshot.
                Some((bytes, total)) => format!("{} %", bytes * 100 / total.max(1)),
                None if member.damaged => "corrupt".to_owned(),
                None if member.needs_snapshot => "snapshot".to_owned(),
                None => chosen.saturating_sub(known).to_string(),
            };
            let pending_changes = pending_changes(member, topology);
            text.push_str(&format!(
                "{id:<20} {name:<16} {:<22} {:<4} {:<8} {:<11} {:<6} {:>12} {lag:>8} {:>12}  {}\n",
                topology.name_at(*shard),
                az_of(shard),
                member.keeps,
                member.role,
                if member.lease { "held" } else { "-" },
                member.chosen_slot,
                member.trimmed_slot,
                member.compared.as_ref().map_or_else(|| "-".to_owned(), ToString::to_string),
            ));
            text.push_str(&pending_changes);
        }
        for (shard, az, keeps) in unreachable_members(members, topology) {
            let at = topology.name(Peer(shard)).unwrap_or_else(|| format!("shard {shard}"));
            let responds = topology.native(Peer(shard)).is_some_and(|it| !silent.contains_key(&it));
            let (role, since) = match cluster.missed_millis(shard) {
                _ if responds => ("missing", "its node runs, but this replica does not".to_owned()),
                0 => ("unreachable", "no response".to_owned()),
                millis => {
                    let time = forebay_core::size::duration(millis as f64 / 1e3);
                    ("unreachable", format!("no response for {time}"))
                }
            };
            text.push_str(&format!(
                "{id:<20} {name:<16} {at:<22} {az:<4} {keeps:<8} {:<11} {:<6} {:>12} {:>8} {:>12}  {since}\n",
                role, "-", "?", "?", "?"
            ));
        }
    }
    text
}

/// The replicas in the group's newest configuration that did not respond: shard, AZ and kind.
fn unreachable_members<'a>(
    members: &'a [(SocketAddr, GroupDescription)],
    topology: &'a Topology,
) -> impl Iterator<Item = (u32, u16, &'a str)> {
    // Prefer the leader's view, then that of the most advanced replica.
    let newest = members.iter().max_by_key(|(_, member)| (member.lease, member.chosen_slot));
    let listed = newest.into_iter().flat_map(|(_, member)| &member.members);
    let answered = |shard: u32| {
        let at = topology.native(Peer(shard));
        members.iter().any(|(answers, _)| Some(*answers) == at)
    };
    let silent = listed.filter(move |(shard, _, _)| !answered(*shard));
    silent.map(|(shard, az, keeps)| (*shard, *az, keeps.as_str()))
}

/// Notes on a replica's rebuild, and on membership changes in progress.
fn pending_changes(member: &GroupDescription, topology: &Topology) -> String {
    let mut words = String::new();
    if member.forsaken {
        words.push_str(
            "  most replicas have lost their data, so the group has stopped: acknowledged writes \
             may be missing;\n  start any node that still has its data, or run `forebay admin recover`\n",
        );
    }
    if let Some(copy) = &member.copy {
        words.push_str(&format!("  incomplete: {copy}\n"));
    }
    if member.changing && member.role == "leading" {
        words.push_str("  a membership change is in progress\n");
    }
    if let Some(spare) = member.spare {
        let at = topology.name(Peer(spare)).unwrap_or_else(|| format!("shard {spare}"));
        words.push_str(&format!("  {at} is about to receive a replica\n"));
    }
    words
}

/// Resolves `name`, which is a shard number or an address on a node that has one of `members`.
fn find_shard(name: &str, members: &[u32], topology: &Topology) -> Result<u32, Failure> {
    if let Ok(number) = name.parse() {
        return Ok(number);
    }
    let address = resolve(name)?;
    let place = topology.nodes.iter().position(|node| node.native.contains(&address));
    let Some(place) = place else {
        let message =
            format!("no node of the cluster listens at {address}; see `forebay admin nodes`");
        return Err(Failure::new(Exit::Usage, message));
    };
    let on_node = |shard: &&u32| (**shard / SHARDS_PER_NODE) as usize == place;
    let exact = members.iter().find(|shard| topology.native(Peer(**shard)) == Some(address));
    exact.or_else(|| members.iter().find(on_node)).copied().ok_or_else(|| {
        let at = |shard: &u32| topology.native(Peer(*shard)).map(|at| at.to_string());
        let others: Vec<String> = members.iter().filter_map(at).collect();
        let message = format!(
            "{address} has no replica of the group; its replicas are at {}",
            others.join(", ")
        );
        Failure::new(Exit::Usage, message)
    })
}

/// Transfers the leadership of `group` to the replica at `to`.
pub(super) fn move_leader(name: &str, group: u64, to: &str) -> Result<(), Failure> {
    let cluster = Cluster::of(name)?;
    let topology = &cluster.topology;
    let (found, silent) = cluster.groups()?;
    let Some(members) = found.get(&group) else {
        let unsure = if silent.is_empty() { "" } else { " on the reachable nodes" };
        let message =
            format!("there is no group {group}{unsure}; see `forebay admin groups --node {name}`");
        return Err(Failure::new(Exit::Usage, message));
    };
    let leader = members.iter().find(|(_, member)| member.role == "leading");
    let Some((leader, description)) = leader else {
        let message = format!(
            "group {group} has no leader at the moment; try again, or see `forebay admin groups \
             {name}`"
        );
        return Err(Failure::new(Exit::Other, message));
    };
    let listed: Vec<u32> = description.members.iter().map(|(shard, _, _)| *shard).collect();
    let to = find_shard(to, &listed, topology)?;
    if topology.native(Peer(to)) == Some(*leader) {
        console::print(&format!("group {group}: shard {to} at {leader} is already the leader\n"));
        return Ok(());
    }
    match ask(*leader, &AdminCommand::MoveLeader { group, to })? {
        AdminAnswer::Accepted => {
            let at = topology.native(Peer(to)).map_or_else(String::new, |at| format!(" at {at}"));
            console::print(&format!("group {group}: transferring leadership to shard {to}{at}\n"));
            await_transfer(name, group, *leader, to, topology)
        }
        AdminAnswer::Refused(words) => {
            let message = format!(
                "{leader} rejected the transfer: {words}; `forebay admin groups --node {name}` shows the \
                 group's storage replicas and their lag"
            );
            Err(Failure::new(Exit::Usage, message))
        }
        _ => Err(unexpected(*leader)),
    }
}

/// Waits until shard `to` leads the group. A leader gives up a transfer that its successor cannot complete in time, as
/// just after a restart, so the command is repeated.
fn await_transfer(
    name: &str,
    group: u64,
    mut leader: SocketAddr,
    to: u32,
    topology: &Topology,
) -> Result<(), Failure> {
    let successor = topology.native(Peer(to)).ok_or_else(|| unexpected(leader))?;
    let (started, mut asked) = (Instant::now(), Instant::now());
    while started.elapsed() < TRANSFER_TIMEOUT {
        if let Ok(AdminAnswer::Groups(groups)) = ask(successor, &AdminCommand::Groups)
            && let Some(member) = groups.iter().find(|member| member.group == group)
        {
            if member.lease {
                return Ok(());
            }
            leader = member.leader.and_then(|it| topology.native(Peer(it))).unwrap_or(leader);
        }
        if asked.elapsed() >= TRANSFER_RETRY {
            // It is rejected while the last transfer is still in progress.
            let _ = ask(leader, &AdminCommand::MoveLeader { group, to });
            asked = Instant::now();
        }
        std::thread::sleep(Duration::from_millis(20));
    }
    let message = format!(
        "{successor} has not become the leader of group {group} within {} s; check its replica's \
         lag with `forebay admin groups --node {name}`, and try again",
        TRANSFER_TIMEOUT.as_secs()
    );
    Err(Failure::new(Exit::Other, message))
}

#[cfg(test)]
mod tests {
    use forebay_core::version::ClusterVersion;
    use forebay_net::admin::NodeSeen;
    use forebay_net::replication::TopologyNode;

    use super::*;

    fn at(n: u8, port: u16) -> SocketAddr {
        SocketAddr::from(([10, 0, 0, n], port))
    }

    /// Three nodes of two shards, of which the third is not heard.
    fn cluster() -> Cluster {
        let node = |n: u8| TopologyNode {
            node_id: [n; 16],
            az: n.into(),
            certified: None,
            native: vec![at(n, 4700), at(n, 4701)],
            peer: vec![at(n, 4800), at(n, 4801)],
            struck_out: None,
            first_az: None,
            location: Default::default(),
            resize: Default::default(),
            moves: 0,
        };
        let nodes = vec![node(1), node(2), node(3)];
        let topology = Topology {
            cluster_id: [9; 16],
            version: ClusterVersion::NEWEST,
            secured: false,
            leadership: Default::default(),
            settings: Default::default(),
            lineage: Default::default(),
            nodes,
        };
        let missed = |missed_millis| NodeSeen { missed_millis, ..NodeSeen::default() };
        let known = NodeDescription {
            node_id: [1; 16],
            clustered: true,
            az: 1,
            certified: None,
            native_ports: vec![4700, 4701],
            peer: Vec::new(),
            topology: Some(topology.clone()),
            system_leader: Some(0),
            missed: vec![512, 513],
            knows: ClusterVersion::NEWEST,
            seen: vec![missed(0), missed(0), missed(75_000)],
            instance: Default::default(),
            began_alone: false,
            expects: None,
            cluster_keys: Vec::new(),
        };
        Cluster { known, topology }
    }

    fn member(role: &str) -> GroupDescription {
        let listed =
            |shard: u32| (shard, (shard / SHARDS_PER_NODE) as u16 + 1, "storage".to_owned());
        GroupDescription {
            group: 7,
            bytes: Default::default(),
            table: Some("shop".to_owned()),
            member: 1,
            keeps: "storage".to_owned(),
            role: role.to_owned(),
            changing: false,
            spare: None,
            lease: role == "leading",
            leader: Some(1),
            members: vec![listed(1), listed(256), listed(513)],
            learners: None,
            unreached: Vec::new(),
            ballot: 3,
            last_slot: 10,
            chosen_slot: 10,
            applied_slot: 10,
            trimmed_slot: 2,
            needs_snapshot: false,
            damaged: false,
            forsaken: false,
            snapshot_bytes: None,
            copy: None,
            compared: None,
        }
    }

    #[test]
    fn an_absent_member_is_shown_as_unreachable_only_if_its_shard_does_not_respond() {
        let members = vec![(at(1, 4701), member("leading")), (at(2, 4700), member("following"))];
        let found = BTreeMap::from([(7, members)]);
        let running = table(&found, &Silent::new(), &cluster());
        assert!(running.contains(" missing ") && !running.contains("no response"), "{running}");
        let text = table(&found, &Silent::from([(at(3, 4701), String::new())]), &cluster());
        let lines: Vec<&str> = text.lines().collect();
        assert_eq!(lines.len(), 4, "{text}");
        let words: Vec<&str> = lines[3].split_whitespace().collect();
        assert_eq!(words[..6], ["7", "shop", "10.0.0.3:4701", "3", "storage", "unreachable"]);
        assert!(lines[3].ends_with("no response for 1 min 15 s"), "{text}");
    }

    #[test]
    fn a_shard_is_found_by_its_number_its_address_and_its_nodes() {
        let (members, list) = ([1, 256, 513], cluster().topology);
        let find =
            |name: &str| find_shard(name, &members, &list).map_err(|failure| failure.message);
        assert_eq!(find("256"), Ok(256));
        assert_eq!(find("10.0.0.3:4701"), Ok(513));
        assert_eq!(find("10.0.0.3:4700"), Ok(513), "its node has one");
        let none = find_shard("10.0.0.2:4700", &[1], &list).unwrap_err().message;
        assert!(none.contains("10.0.0.1:4701"), "{none}");
        assert!(find("10.0.0.9:4700").unwrap_err().contains("admin nodes"));
    }
}
