//! `admin nodes`: the cluster's nodes, and their reachability as one node sees it.

use std::net::SocketAddr;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use forebay_core::calendar::utc;
use forebay_core::plural::counted;
use forebay_core::size::{ByteSize, duration};
use forebay_core::version::ClusterVersion;
use forebay_net::admin::{AdminAnswer, AdminCommand, GroupDescription, NodeDescription, NodeSeen};
use forebay_net::replication::{Cause, Topology, TopologyNode};
use forebay_server::admin_client::ask_all;
use forebay_server::console;
use forebay_server::exit::Failure;
use serde::Serialize;

use super::groups::Cluster;

/// A line of the list, and an object of its JSON.
#[derive(Debug, PartialEq, Eq, Serialize)]
struct Line {
    /// The node's permanent index. A shard's number is 256 times this, plus its number on the node.
    place: usize,
    node_id: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    host: Option<String>,
    native: Vec<SocketAddr>,
    peer: Vec<SocketAddr>,
    az: u16,
    /// `member`, `struck_out` (removed), or `replaced` (it lost its data and rejoined as a new
    /// node).
    state: &'static str,
    /// Its last address, if it was removed.
    struck_out: Option<SocketAddr>,
    /// The newest version that its binary supported at the last contact.
    version: Option<ClusterVersion>,
    /// The version and commit of its binary. None if it is unreachable, or runs release 0.5.0.
    release: Option<String>,
    /// How long the queried node has not heard from it; 0 while it is reachable.
    unreachable_millis: u64,
    /// Why it is stalled, if it is.
    #[serde(skip_serializing_if = "Option::is_none")]
    stall: Option<String>,
    /// Its replicas and leaderships; None if it is unreachable.
    roles: Option<Roles>,
    /// What is left of its announced maintenance.
    #[serde(skip_serializing_if = "Option::is_none")]
    maintenance_seconds_left: Option<u64>,
    /// The count that `drain --keep-shards` prepares, until the node restarts with it.
    #[serde(skip_serializing_if = "Option::is_none")]
    keeps_shards: Option<u16>,
    /// Its other shards are empty.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    shards_drained: bool,
}

/// What a node does for the cluster's groups.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize)]
struct Roles {
    /// Members that keep log and state.
    storage_members: u64,
    /// Members that keep the recent log only.
    log_members: u64,
    /// Of its replicas' items, before compression.
    bytes: Option<u64>,
    /// Groups that it leads.
    leads: u64,
    /// It leads the system group: it decides where members go.
    leads_system_group: bool,
}

fn add(one: Option<u64>, other: Option<u64>) -> Option<u64> {
    one.into_iter().chain(other).reduce(|one, other| one + other)
}

impl Roles {
    fn of(groups: &[GroupDescription]) -> Roles {
        let mut roles = Roles::default();
        for group in groups {
            match group.keeps.as_str() {
                "log" => roles.log_members += 1,
                _ => roles.storage_members += 1,
            }
            roles.bytes = add(roles.bytes, group.bytes);
            let leads = group.role == "leading";
            roles.leads += u64::from(leads);
            roles.leads_system_group |= leads && group.group == 0;
        }
        roles
    }

    fn plus(self, other: Roles) -> Roles {
        Roles {
            storage_members: self.storage_members + other.storage_members,
            log_members: self.log_members + other.log_members,
            bytes: add(self.bytes, other.bytes),
            leads: self.leads + other.leads,
            leads_system_group: self.leads_system_group || other.leads_system_group,
        }
    }
}

impl std::fmt::Display for Roles {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let Roles { storage_members, log_members, leads, leads_system_group, .. } = self;
        write!(f, "leads {}", counted(leads, "group"))?;
        if *leads_system_group {
            f.write_str(", including the system group")?;
        }
        write!(f, "; holds {}", counted(storage_members + log_members, "replica"))?;
        match log_members {
            0 => Ok(()),
            logs => write!(f, ", {logs} of them log replicas"),
        }
    }
}

/// Each reachable node's replicas and leaderships, by node index.
fn roles(known: &NodeDescription, list: &Topology) -> Vec<Option<Roles>> {
    let is_reachable =
        |place: usize| known.seen.get(place).is_none_or(|seen| seen.missed_millis == 0);
    let nodes = list.nodes.iter().enumerate().filter(|(place, _)| is_reachable(*place));
    let shards = nodes.flat_map(|(place, node)| node.native.iter().map(move |at| (place, *at)));
    let (places, addresses): (Vec<usize>, Vec<SocketAddr>) = shards.unzip();
    let mut roles = vec![None; list.nodes.len()];
    for (place, answer) in places.into_iter().zip(ask_all(&addresses, &AdminCommand::Groups)) {
        if let Ok(AdminAnswer::Groups(groups)) = answer {
            let before: Roles = roles[place].unwrap_or_default();
            roles[place] = Some(before.plus(Roles::of(&groups)));
        }
    }
    roles
}

/// Adds the release of each node that has responded.
fn add_releases(lines: &mut [Line]) {
    let mut running = Vec::from_iter(lines.iter_mut().filter(|it| it.roles.is_some()));
    let addresses = Vec::from_iter(running.iter().map(|it| it.native[0]));
    for (line, answer) in running.iter_mut().zip(ask_all(&addresses, &AdminCommand::Describe)) {
        if let Ok(AdminAnswer::Node(node)) = answer {
            line.release = Some(node.instance.release).filter(|it| !it.is_empty());
        }
    }
}

fn line(place: usize, node: &TopologyNode, seen: Option<&NodeSeen>) -> Line {
    let seen = seen.copied().unwrap_or_default();
    let state = match (node.is_gone(), node.struck_out) {
        (false, _) => "member",
        (true, Some(_)) => "struck_out",
        (true, None) => "replaced",
    };
    Line {
        place,
        node_id: format!("{:032x}", u128::from_be_bytes(node.node_id)),
        host: node.location.host.clone(),
        native: node.native.clone(),
        peer: node.peer.clone(),
        az: node.az,
        state,
        struck_out: node.struck_out,
        version: seen.shown,
        release: None,
        unreachable_millis: seen.missed_millis,
        stall: seen.stall.map(|number| Cause::from_number(number).words("this node")),
        roles: None,
        maintenance_seconds_left: None,
        keeps_shards: node.resize.keeps.filter(|_| !node.is_gone()),
        shards_drained: node.resize.is_drained && !node.is_gone(),
    }
}

fn lines(known: &NodeDescription, list: &Topology) -> Vec<Line> {
    let places = list.nodes.iter().enumerate().filter(|(place, _)| !list.is_echo(*place));
    places.map(|(place, node)| line(place, node, known.seen.get(place))).collect()
}

/// Includes the time, which an operator can look up in the logs.
fn unreachable(millis: u64) -> String {
    let since = SystemTime::now() - Duration::from_millis(millis);
    let since = since.duration_since(UNIX_EPOCH).map_or(0, |since| since.as_secs());
    format!("unreachable for {}, since {}", duration(millis as f64 / 1e3), utc(since))
}

fn table(lines: &[Line], active: ClusterVersion) -> String {
    // The column exists only if a node has a name.
    let width = lines.iter().flat_map(|line| &line.host).map(|host| host.len().max(4) + 1).max();
    let host = |text: &str| width.map_or_else(String::new, |width| format!("{text:<width$}"));
    let release_width =
        lines.iter().flat_map(|it| &it.release).map(String::len).fold("release".len(), usize::max);
    let mut text = format!(
        "{:<5} {:<22} {:<4} {:<7} {:<release_width$} {:<10} {:<32} {}{}\n",
        "index",
        "address",
        "az",
        "version",
        "release",
        "bytes",
        "node",
        host("host"),
        "state"
    );
    for line in lines {
        let at = line.native.first().or(line.struck_out.as_ref());
        let at = at.map_or_else(|| "-".to_owned(), ToString::to_string);
        let version = line.version.map_or_else(|| "?".to_owned(), |version| version.to_string());
        let running =
            line.stall.as_ref().map_or_else(|| "up".to_owned(), |why| format!("stalled ({why})"));
        let state = match (line.state, line.unreachable_millis) {
            ("member", millis) if millis == 0 || line.stall.is_some() => match &line.roles {
                Some(roles) => format!("{running}; {roles}"),
                None => running,
            },
            ("member", millis) => unreachable(millis),
            ("struck_out", _) => "removed".to_owned(),
            _ => "lost its data, and rejoined as a new node".to_owned(),
        };
        let state = match line.maintenance_seconds_left {
            Some(left) => format!("in maintenance for {} more; {state}", duration(left as f64)),
            None => state,
        };
        let state = match (line.keeps_shards, line.shards_drained) {
            (Some(keeps), true) => format!("{state}; ready to restart with `shards = {keeps}`"),
            (Some(keeps), false) => {
                format!("{state}; draining all but {}", counted(keeps, "shard"))
            }
            (None, _) => state,
        };
        let Line { place, az, node_id, .. } = line;
        let host = host(line.host.as_deref().unwrap_or("-"));
        let release = line.release.as_deref().unwrap_or("?");
        let bytes = line
            .roles
            .and_then(|it| it.bytes)
            .map_or("?".to_owned(), |it| ByteSize(it).to_string());
        text.push_str(&format!(
            "{place:<5} {at:<22} {az:<4} {version:<7} {release:<release_width$} {bytes:<10} {node_id} {host}{state}\n"
        ));
    }
    let newest = lines.iter().filter(|line| line.state == "member").map(|line| line.version).min();
    text.push_str(&format!("cluster version {active} is active"));
    if let Some(Some(newest)) = newest.filter(|newest| *newest > Some(active)) {
        text.push_str(&format!(
            "; every node supports version {newest}: `forebay admin finish-upgrade` activates it"
        ));
    }
    text.push('\n');
    text
}

/// Shows every node of the cluster that the one at `name` is in.
pub(super) fn show(name: &str, json: bool) -> Result<(), Failure> {
    let Cluster { known, topology: list } = Cluster::of(name)?;
    let mut lines = lines(&known, &list);
    let roles = roles(&known, &list);
    let maintenance = forebay_server::admin_client::moves(&known).unwrap_or_default().maintenance;
    for line in &mut lines {
        line.roles = roles[line.place];
        let announced = maintenance.iter().find(|node| node.place == line.place);
        line.maintenance_seconds_left = announced.map(|node| node.seconds_left);
    }
    add_releases(&mut lines);
    console::print_listing(json, &lines, || table(&lines, list.version));
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_list_says_who_is_missed_who_is_gone_and_what_can_be_done() {
        let node = |n: u8| TopologyNode {
            node_id: [n; 16],
            az: n.into(),
            certified: None,
            native: vec![SocketAddr::from(([10, 0, 0, n], 4700))],
            peer: vec![SocketAddr::from(([10, 0, 0, n], 4600))],
            struck_out: None,
            first_az: None,
            location: Default::default(),
            resize: Default::default(),
            moves: 0,
        };
        let mut nodes = vec![node(1), node(2), node(3)];
        (nodes[0].resize.keeps, nodes[2].resize.keeps) = (Some(1), Some(2));
        nodes[2].resize.is_drained = true;
        let version = ClusterVersion(ClusterVersion::NEWEST.0 - 1);
        let list = Topology {
            cluster_id: [9; 16],
            version,
            secured: false,
            leadership: Default::default(),
            settings: Default::default(),
            lineage: Default::default(),
            nodes,
        }
        .struck_out(1)
        .unwrap();
        let shown = Some(ClusterVersion::NEWEST);
        let seen =
            [0, 0, 2_340].map(|missed_millis| NodeSeen { shown, missed_millis, stall: None });
        let pairs = list.nodes.iter().zip(&seen).enumerate();
        let mut lines: Vec<Line> =
            pairs.map(|(place, (node, seen))| line(place, node, Some(seen))).collect();
        let roles = Roles {
            storage_members: 2,
            log_members: 1,
            bytes: Some(3 << 30),
            leads: 2,
            leads_system_group: true,
        };
        (lines[0].roles, lines[0].release) = (Some(roles), Some("0.6.0 (abc)".to_owned()));
        lines[2].maintenance_seconds_left = Some(90);
        let text = table(&lines, list.version);
        let leads = "up; leads 2 groups, including the system group; holds 3 replicas, 1 of them log replicas";
        for words in [
            "10.0.0.2:4700",
            "0.6.0 (abc) 3 GiB ",
            "removed",
            "in maintenance for 1 min 30 s more; unreachable for 2.3 s, since 20",
            "finish-upgrade",
            "draining all but 1 shard",
            "ready to restart with `shards = 2`",
            leads,
        ] {
            assert!(text.contains(words), "no {words} in {text}");
        }
        assert!(!table(&lines, ClusterVersion::NEWEST).contains("finish-upgrade"));
        let hung = NodeSeen { stall: Some(Cause::HungDisk.number()), ..seen[0] };
        let text = table(&[line(0, &list.nodes[0], Some(&hung))], list.version);
        assert!(text.contains("stalled (") && text.contains("its disk hangs"), "{text}");
    }
}
