//! The valid changes to the list of nodes: adding a node, removing one, and activating the next cluster version.
//!
//! Each function returns the new list, None if nothing needs to change, or an error message for the operator.

pub(super) mod drains;
pub(super) mod leadership;
pub(super) mod lineage;
pub(super) mod location;
pub(super) mod maintenance;
pub(super) mod names;
pub(super) mod resize;
pub(super) mod settings;
pub(super) mod topology;
pub(super) mod zones;

use forebay_core::liveness::Peer;
use forebay_core::plural::counted;
use forebay_core::time::Nanos;
use forebay_core::version::ClusterVersion;

use crate::cluster::{
    Catalog, Creations, DEAD_AFTER_NANOS, Placement, Rejected, Seen, SystemState, Topology,
    TopologyNode,
};

/// A node's name in messages for operators.
pub fn name_of(place: usize, node: &TopologyNode) -> String {
    let at = if node.is_gone() { "a node".to_owned() } else { node.name() };
    format!("{at} (index {place}, node {:032x})", u128::from_be_bytes(node.node_id))
}

/// Returns the node list with `node` added, or with its addresses updated if it is already listed. `replaces` is the id
/// of a node that has lost its data, and that the new node replaces.
pub fn with_node(
    known: &Topology,
    node: TopologyNode,
    replaces: Option<[u8; 16]>,
) -> Result<Topology, String> {
    let list = if known.place_of(&node.node_id).is_none() {
        let replaces = replaces.and_then(|node_id| known.place_of(&node_id));
        known.joined(node, replaces)
    } else {
        known.moved(&node)
    };
    list.map_err(|error| error.to_string())
}

/// Returns the node list with this binary's newest cluster version active, or None if that version is active already.
/// Fails unless every node supports the version; the error has advice for each node that does not. `shown` returns the
/// newest version that the node with a given index is known to support. `missed` returns how long a shard has been
/// unresponsive, in nanoseconds, or 0 if the shard is reachable.
pub fn with_newest_version(
    known: &Topology,
    shown: impl Fn(usize) -> Option<ClusterVersion>,
    missed: impl Fn(Peer) -> u64,
) -> Result<Option<Topology>, String> {
    let newest = ClusterVersion::NEWEST;
    if known.version >= newest {
        return Ok(None);
    }
    let mut lines = String::new();
    for (place, node) in known.nodes.iter().enumerate().filter(|(_, node)| !node.is_gone()) {
        let shown = shown(place);
        if shown.is_some_and(|shown| shown >= newest) {
            continue;
        }
        let is_reachable = known.peers_of(place).all(|peer| missed(peer) == 0);
        let words = match shown {
            Some(shown) if is_reachable => format!(
                "runs an older release, which supports only version {shown}: restart it with the new binary"
            ),
            Some(shown) => format!(
                "is down, and last supported only version {shown}: start it with the new binary, or remove it \
                 with `forebay admin forget` if it is permanently lost"
            ),
            None => "has not connected since this leader started: start it with the new binary, or remove it with \
                `forebay admin forget` if it is permanently lost"
                .to_owned(),
        };
        lines.push_str(&format!("\n  {} {words}", name_of(place, node)));
    }
    if !lines.is_empty() {
        let version = known.version;
        return Err(format!(
            "cluster version {newest} cannot be activated (active: {version}), because not every node has shown \
             that it supports it:{lines}"
        ));
    }
    Ok(Some(Topology { version: newest, ..known.clone() }))
}

impl Placement {
    /// Fails if any group has, or may have, a member on the node.
    fn check_members(
        &self,
        catalog: &Catalog,
        creations: &Creations,
        place: usize,
    ) -> Result<(), Rejected> {
        let held = self
            .groups
            .held_by(place)
            .filter(|(group, _)| !creations.is_being_deleted(catalog, *group));
        let (mut reported, mut unreported) = (0, 0);
        for (_, is_reported) in held {
            *(if is_reported { &mut reported } else { &mut unreported }) += 1;
        }
        match (reported, unreported) {
            (0, 0) => Ok(()),
            (0, _) => Err(Rejected::temporary(format!(
                "may hold members: the leaders of {} have not reported their members yet; try again",
                counted(unreported, "group")
            ))),
            _ => Err(format!(
                "holds members of at least {}. They are replaced automatically if another node can take them: \
                 check `forebay admin moves`, add a node with `forebay admin join` if there are fewer than three \
                 others, and repeat this command. `forebay admin drain` replaces them without waiting for \
                 rebuild_after_seconds. A group without a quorum cannot replace members: run `forebay admin recover`",
                counted(reported, "group")
            ).into()),
        }
    }
}

impl SystemState {
    /// Returns the node list without a node that is permanently lost, or None if the node was already removed. Fails if
    /// the node is still running or holds a member. `me` is the index of the node that leads the system group.
    pub fn without_node<'a>(
        &self,
        known: &Topology,
        node_id: &[u8; 16],
        me: Option<usize>,
        see: impl Fn(Peer) -> Seen<'a>,
    ) -> Result<Option<Topology>, Rejected> {
        let place = known.place_of(node_id).ok_or("the cluster has no such node")?;
        let node = &known.nodes[place];
        if node.is_gone() {
            return Ok(None);
        }
        let name = name_of(place, node);
        let checked = check_silence(known, place, me, see)
            .and_then(|()| self.placement.check_members(&self.catalog, &self.creations, place));
        checked.map_err(|it| Rejected { message: format!("{name} {}", it.message), ..it })?;
        known.struck_out(place).map(Some).map_err(|error| error.to_string().into())
    }
}

/// Fails if there is evidence that the node with the index `place`, which is to be removed, still runs: another node
/// reaches it, or the system group's leader has reached it recently.
fn check_silence<'a>(
    known: &Topology,
    place: usize,
    me: Option<usize>,
    see: impl Fn(Peer) -> Seen<'a>,
) -> Result<(), Rejected> {
    let running = |evidence: &str| {
        Err(format!(
            "is still running: {evidence}; stop it first, and wait a moment if you just have"
        )
        .into())
    };
    if me == Some(place) {
        return running("it leads the system group");
    }
    let shards = known.peers_of(place);
    let missed = shards.clone().map(|peer| see(peer).missed_nanos).min().unwrap_or(u64::MAX);
    if missed == 0 {
        return running("the leader of the system group reaches it");
    }
    for (other, node) in known.nodes.iter().enumerate().filter(|(other, _)| *other != place) {
        let reaches_node = |from: Peer| {
            let reaches = see(from).reaches;
            shards.clone().any(|peer| reaches.contains(&peer))
        };
        if known.peers_of(other).any(reaches_node) {
            return running(&format!("{} reaches it", name_of(other, node)));
        }
    }
    if missed < DEAD_AFTER_NANOS {
        let (seconds, least) = (missed / Nanos::PER_SECOND, DEAD_AFTER_NANOS / Nanos::PER_SECOND);
        return Err(Rejected::temporary(format!(
            "was last reached {seconds} s ago, and may be restarting: it must be unreachable for {least} s; try again"
        )));
    }
    Ok(())
}
