//! `admin join`, `admin finish-upgrade`, `admin end-plain-text` and `admin forget`: changes that the system
//! group's leader records in the node list.
//!
//! ```text
//!   CLI ──► Describe ─► the named node               find the system group's leader
//!       ──► Describe ─► the leader                   check that its binary supports the command
//!       ──► FinishUpgrade, Forget, … ─► the leader   records the change, and notifies all nodes
//!       ◄── Describe ── until the leader's node list shows the change
//! ```
//!
//! Every step is idempotent.

use std::net::SocketAddr;
use std::time::{Duration, Instant};

use forebay_core::version::ClusterVersion;
use forebay_net::admin::{AdminAnswer, AdminCommand, NodeDescription};
use forebay_net::replication::Topology;
use forebay_server::admin_client::{
    accept_plain_text, describe, describe_all, has_certificate, join, resolve, try_ask, unexpected,
};
use forebay_server::exit::{Exit, Failure};
use forebay_server::{address, console};

use super::settings;

/// How long the cluster may take to record a change.
const CHANGE_TIMEOUT: Duration = Duration::from_secs(15);
/// How long reachable nodes may take to apply it.
const FOLLOW_MAX: Duration = Duration::from_secs(60);
/// The same for a node that is cut off from the system group's leader.
const CUT_OFF_FOLLOW_MAX: Duration = Duration::from_secs(5);
/// A change that reaches all nodes sooner shows no progress.
const PROGRESS_AFTER: Duration = Duration::from_secs(1);
const POLL_INTERVAL: Duration = Duration::from_millis(50);

pub(super) fn list_of(address: SocketAddr, node: &NodeDescription) -> Result<&Topology, Failure> {
    let none = || {
        let message = format!(
            "{address} is not in a cluster: name a node that is, or create a cluster with \
             `forebay admin init`"
        );
        Failure::new(Exit::Usage, message)
    };
    node.topology.as_ref().ok_or_else(none)
}

/// The error for an upgrade whose leader would not activate this binary's newest version.
fn old_leader(leader: SocketAddr) -> Failure {
    let message = format!(
        "{leader} leads the system group, and runs an older binary; nothing was changed. Upgrade the nodes that \
         `forebay admin nodes` shows with a version below {}, and repeat this command",
        ClusterVersion::NEWEST
    );
    Failure::new(Exit::Usage, message)
}

/// Sends the command to the leader until its node list satisfies `is_done`. Returns that list, and
/// whether this call changed anything.
pub(super) fn request_change(
    cluster: SocketAddr,
    command: &AdminCommand,
    is_done: impl Fn(&Topology) -> bool,
) -> Result<(Topology, bool), Failure> {
    let until = Instant::now() + CHANGE_TIMEOUT;
    let (mut said, mut begun) = (format!("{cluster} knows no leader of the system group"), false);
    loop {
        let known = describe(cluster)?;
        list_of(cluster, &known)?;
        match join::leader_address(cluster, &known).map(|leader| (leader, describe(leader))) {
            Some((leader, Ok(found))) => {
                let list = list_of(leader, &found)?;
                if is_done(list) {
                    return Ok((list.clone(), begun));
                }
                if matches!(command, AdminCommand::FinishUpgrade)
                    && found.knows < ClusterVersion::NEWEST
                {
                    return Err(old_leader(leader));
                }
                match try_ask(leader, command) {
                    Ok(AdminAnswer::Accepted) => {
                        begun = true;
                        said = format!("{leader} has not recorded the change yet");
                    }
                    Ok(_) => return Err(unexpected(leader)),
                    Err(rejection) if rejection.is_temporary => said = rejection.failure.message,
                    Err(rejection) => return Err(rejection.failure),
                }
            }
            Some((_, Err(failure))) => {
                said = format!("{}; if that node has moved, name its new address", failure.message);
            }
            None => {}
        }
        if Instant::now() > until {
            let message = format!(
                "the change is not complete: {said}; check `forebay admin nodes`, and repeat \
                     this command"
            );
            return Err(Failure::new(Exit::Other, message));
        }
        std::thread::sleep(POLL_INTERVAL);
    }
}

/// Activates the newest version, takes the first cluster settings from the nodes' files, and waits until the reachable
/// nodes have recorded both.
pub(super) fn finish_upgrade(name: &str) -> Result<(), Failure> {
    let newest = ClusterVersion::NEWEST;
    let cluster = resolve(name)?;
    let known = describe(cluster)?;
    let before = Some(list_of(cluster, &known)?).filter(|list| list.settings.is_empty());
    let first = before
        .map(|list| settings::first_values(&settings::files_of_majority(list)?))
        .transpose()?;
    let is_active = |list: &Topology| list.version >= newest;
    let (list, begun) = request_change(cluster, &AdminCommand::FinishUpgrade, is_active)?;
    let list = first.map_or(Ok(list), |first| settings::record(cluster, &first))?;
    let is_done = |it: &Topology| is_active(it) && it.settings.revision >= list.settings.revision;
    let (id, version) = (u128::from_be_bytes(list.cluster_id), list.version);
    let (follow, nodes) = follow(&list, is_done, &format!("version {version} is active"))?;
    let already = if begun { "" } else { " already" };
    console::print(&format!(
        "version {version} is{already} active in cluster {id:032x}, on {follow} of {nodes} nodes; \
         older binaries are rejected\n"
    ));
    Ok(())
}

/// Disables plain text, and waits until the reachable nodes have recorded that.
pub(super) fn end_plain_text(name: &str) -> Result<(), Failure> {
    if !has_certificate() {
        let message = "this command needs an operator certificate, as all later admin commands will: use \
             `forebay admin end-plain-text --certificates DIR …`, where DIR has the operator.pem \
             from `forebay certs`";
        return Err(Failure::new(Exit::Usage, message));
    }
    // The leader may have no certificate yet. Its rejection then lists the nodes without one.
    accept_plain_text(true);
    let cluster = resolve(name)?;
    let is_done = |list: &Topology| list.secured;
    let (list, begun) = request_change(cluster, &AdminCommand::EndPlainText, is_done)?;
    let id = u128::from_be_bytes(list.cluster_id);
    let (follow, nodes) = follow(&list, is_done, "plain text is disabled")?;
    let already = if begun { "" } else { " already" };
    console::print(&format!(
        "plain text is{already} disabled in cluster {id:032x}, on {follow} of {nodes} nodes; \
         connections without a certificate are rejected\n"
    ));
    Ok(())
}

/// Waits until the reachable nodes have recorded the change. Returns their number, and that of all
/// nodes.
pub(super) fn follow(
    list: &Topology,
    is_done: impl Fn(&Topology) -> bool,
    what: &str,
) -> Result<(usize, usize), Failure> {
    let nodes: Vec<SocketAddr> =
        list.nodes.iter().filter_map(|node| node.native.first().copied()).collect();
    let (began, mut shown) = (Instant::now(), usize::MAX);
    let (follow, silent) = loop {
        let (mut follow, mut behind, mut silent) = (0, Vec::new(), Vec::new());
        for (node, found) in nodes.iter().zip(describe_all(&nodes)) {
            match found {
                Ok(found) if found.instance.is_list_unstored => {
                    silent.push(format!("{node} cannot write to its disk; see `forebay health`"));
                }
                Ok(found) if found.topology.as_ref().is_some_and(&is_done) => follow += 1,
                Ok(found)
                    if found.reached_leader().is_none() && began.elapsed() > CUT_OFF_FOLLOW_MAX =>
                {
                    silent.push(format!("{node} is cut off from the system group's leader"));
                }
                Ok(_) => behind.push(node.to_string()),
                Err(failure) => silent.push(failure.message),
            }
        }
        if shown != follow && (behind.is_empty() || began.elapsed() > PROGRESS_AFTER) {
            console::note(&format!("{what} on {follow} of {} nodes", nodes.len()));
            shown = follow;
        }
        if behind.is_empty() {
            break (follow, silent);
        }
        if began.elapsed() > FOLLOW_MAX {
            let message = format!(
                "{what}, but {} not recorded that yet: check the logs there",
                behind.join(", ") + if behind.len() == 1 { " has" } else { " have" }
            );
            return Err(Failure::new(Exit::Other, message));
        }
        std::thread::sleep(POLL_INTERVAL);
    };
    for message in silent {
        console::note(&format!("{message}; the node will learn of the change when it returns"));
    }
    Ok((follow, nodes.len()))
}

/// Finds a node by its id, its host name, or its current or last address.
pub(super) fn find(list: &Topology, name: &str) -> Result<[u8; 16], Failure> {
    if name.len() == 32
        && let Ok(id) = u128::from_str_radix(name, 16)
    {
        return Ok(id.to_be_bytes());
    }
    let named = list
        .nodes
        .iter()
        .filter(|node| node.location.host.is_some() && node.name().eq_ignore_ascii_case(name));
    if let Some(node) = named.min_by_key(|node| node.is_gone()) {
        return Ok(node.node_id);
    }
    let by_id = "use the node's id, which `forebay admin nodes` shows";
    let addresses = address::all(name).map_err(|problem| {
        Failure::new(Exit::Usage, format!("{problem}; if its host name no longer exists, {by_id}"))
    })?;
    let is_named = |at| addresses.contains(at);
    let listens = list.nodes.iter().find(|node| node.native.iter().chain(&node.peer).any(is_named));
    let listened = || list.nodes.iter().find(|node| node.struck_out.iter().any(is_named));
    listens.or_else(listened).map(|node| node.node_id).ok_or_else(|| {
        let message = format!("no node of the cluster listens at {}; {by_id}", addresses[0]);
        Failure::new(Exit::Usage, message)
    })
}

/// Adds a node to the cluster, or corrects its address.
pub(super) fn join(name: &str, cluster: &str, replace: Option<&str>) -> Result<(), Failure> {
    let (node, cluster) = (resolve(name)?, resolve(cluster)?);
    super::encryption::check_joining(cluster, node)?;
    let before = describe(cluster)?.topology;
    let mut replaces = None;
    // The address of a replaced node is no longer listed when the command is repeated.
    if let (Some(old), Some(list)) = (replace, &before)
        && list.place_of(&describe(node)?.node_id).is_none()
    {
        let unknown = || {
            Failure::new(
                Exit::Usage,
                format!("the cluster has no node {old}; see `forebay admin nodes`"),
            )
        };
        replaces = Some(list.member(&find(list, old)?).ok_or_else(unknown)?.node_id);
    }
    let (list, place) = join::join(cluster, node, address::host_name(name).as_deref(), replaces)?;
    let (id, az) = (u128::from_be_bytes(list.cluster_id), list.nodes[place].az);
    for old in before.iter().flat_map(|it| &it.nodes) {
        if !old.is_gone() && list.member(&old.node_id).is_none() {
            console::note(&format!(
                "the lost node {} is replaced. {}",
                old.name(),
                super::drain::rebuild_outlook(&cluster.to_string())
            ));
        }
    }
    console::print(&format!("{name} is in cluster {id:032x}, at index {place}, AZ {az}\n"));
    Ok(())
}

/// Removes a node from the cluster.
pub(super) fn forget(node: &str, cluster: &str) -> Result<(), Failure> {
    let cluster = resolve(cluster)?;
    let known = describe(cluster)?;
    let node_id = find(list_of(cluster, &known)?, node)?;
    let is_gone =
        |list: &Topology| list.place_of(&node_id).is_some_and(|place| list.nodes[place].is_gone());
    let (list, begun) = request_change(cluster, &AdminCommand::Forget { node_id }, is_gone)?;
    let place = list.place_of(&node_id).expect("it is gone from there");
    let already = if begun { "" } else { " already" };
    console::print(&format!(
        "node {:032x}, at index {place}, is{already} removed; the cluster rejects it if it \
         returns\n",
        u128::from_be_bytes(node_id)
    ));
    Ok(())
}
