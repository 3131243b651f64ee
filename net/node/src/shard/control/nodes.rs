//! Stores and distributes the cluster's node list. [`crate::cluster`] decides which changes are
//! allowed.
//!
//! ```text
//!   Join, Forget, FinishUpgrade ─► the system group's leader ─► an item in the system group, chosen
//!                                                                   │
//!   shard 0 of every node ◄── digest of the list ── shard 0 ◄───────┘
//!     │  digests differ: lists are exchanged ─► merged ─► the node persists it ─► all its shards
//! ```
//!
//! The list is an item of the system group, under a key that no table can have. It also spreads by
//! gossip between the nodes' first shards, regardless of leadership: a new link starts with the
//! list's digest (its *mark*), and a node with a different digest sends its own list. A node that
//! was down therefore learns what changed.
//!
//! **The active cluster version** is part of the list. It rises once every listed node has shown
//! that it supports the next version. A node persists it before telling its shards, so a directory
//! that an older release would open never contains data that it cannot read.

use forebay_core::key::KeyBuf;
use forebay_core::liveness::Peer;
use forebay_core::message::ErrorCode;
use forebay_core::message::peer::MemberStep;
use forebay_core::space::Claim;
use forebay_core::time::Nanos;
use forebay_core::version::ClusterVersion;

use super::System;
use super::table_changes::Step;
use crate::admin::AdminAnswer;
use crate::cluster::{
    Joined, LeadershipChange, NODES_KEY, Rejected, SettingsChange, Topology, TopologyNode,
    nodes_item, system_key, with_newest_version, with_node,
};
use crate::shard::groups::Groups;
use crate::shard::request::Requests;

/// A node that has not stored a list for so long counts as unable to.
const STORE_NANOS_MAX: u64 = 5 * Nanos::PER_SECOND;

pub(in crate::shard) fn not_system_leader() -> Rejected {
    Rejected::temporary("this shard does not lead the system group")
}

/// Merges the node lists that reach this shard, for its node to store.
#[derive(Debug, Default)]
pub(in crate::shard) struct NodeList {
    /// A new or changed list that the node has yet to persist.
    pub(in crate::shard) unstored: Option<Joined>,
    /// All that was passed on for storing, and since when some of it has been missing from the shard's own list.
    passed_on: Option<(Nanos, Topology)>,
}

impl Groups {
    /// Sends the list's digest to the first shards among `to`, or among all linked peers.
    pub(super) fn send_list_digest(&mut self, to: Option<Vec<Peer>>) {
        if !self.me().is_first_shard() {
            return;
        }
        let Some(replication) = self.replication.as_deref_mut() else { return };
        let Some(known) = replication.topology() else { return };
        let (nodes, mark) = (known.nodes.len() as u64, known.mark());
        let to = to.unwrap_or_else(|| replication.linked().collect());
        for peer in to.into_iter().filter(|peer| peer.is_first_shard()) {
            let json = Vec::new();
            replication.mesh.send_member(peer, &MemberStep::Topology { nodes, mark, json });
        }
    }
}

impl System {
    /// Propagates a change of this shard's node list.
    pub(super) fn nodes_changed(&mut self, groups: &mut Groups) {
        let Some(replication) = groups.replication.as_deref() else { return };
        let Some(topology) = replication.topology() else { return };
        if let Some(lead) = self.lead_mut() {
            lead.set_nodes(topology.clone());
        }
        groups.send_list_digest(None);
    }

    /// The list that a change starts from: this shard's, merged with the system group's.
    pub(super) fn nodes_to_change(&self, groups: &Groups) -> Result<Topology, Rejected> {
        let known = groups.replication.as_deref().and_then(|replication| replication.topology());
        let known = known.ok_or("this node is in no cluster")?;
        if self.leader().is_none() {
            return Err(not_system_leader());
        }
        if self.writing_nodes.is_some() {
            return Err(Rejected::temporary(
                "another change to the node list is in progress; try again",
            ));
        }
        let written = self.nodes.as_ref().unwrap_or(known);
        known.merged(written).map_err(|error| error.to_string().into())
    }

    /// Proposes a new list, which takes effect when it is chosen.
    pub(super) fn write_nodes(
        &mut self,
        groups: &mut Groups,
        requests: &mut Requests,
        list: Topology,
    ) -> Result<(), Rejected> {
        let bytes = nodes_item(&list)?;
        let mut key = KeyBuf::default();
        system_key(NODES_KEY, &mut key);
        let stamped = self.leader().and_then(|lead| lead.context.audit.stamp(&key, &bytes));
        let bytes = stamped.unwrap_or(bytes);
        let group = self.group.ok_or_else(not_system_leader)?;
        match groups.claiming(Claim::Release, |groups| {
            groups.propose_row(group, key.as_bytes(), Some(&bytes))
        }) {
            Ok(Some(mark)) => {
                self.leader_mut().into_iter().for_each(|lead| lead.context.proposed(&key));
                self.writing_nodes = Some(list);
                requests.step_later(mark, Step::NodesWritten);
                Ok(())
            }
            Ok(None) => {
                Err(Rejected::temporary("there is no room for the write right now; try again"))
            }
            Err(refusal) if refusal.code == ErrorCode::NotLeader => Err(not_system_leader()),
            Err(refusal) => Err(refusal.message.into()),
        }
    }

    /// Applies the proposed list once it is chosen.
    pub(super) fn nodes_written(&mut self, node_list: &mut NodeList, groups: &Groups) {
        if let Some(list) = self.writing_nodes.take() {
            node_list.adopt(groups, &list);
            self.nodes = Some(list);
        }
    }

    /// See [`Shard::grow`](crate::shard::Shard::grow).
    pub(in crate::shard) fn grow(
        &mut self,
        groups: &mut Groups,
        requests: &mut Requests,
        node: TopologyNode,
        replaces: Option<[u8; 16]>,
    ) -> Result<(), Rejected> {
        let known = self.nodes_to_change(groups)?;
        let listed = known.place_of(&node.node_id).map(|place| &known.nodes[place]);
        if listed.is_some_and(|listed| listed.is_where(&node)) && !known.changes_zone(&node) {
            return self.name_node(groups, requests, &known, &node);
        }
        let list = with_node(&known, node, replaces)?;
        self.write_nodes(groups, requests, list)
    }

    /// See [`Shard::finish_upgrade`](crate::shard::Shard::finish_upgrade).
    pub(in crate::shard) fn finish_upgrade(
        &mut self,
        groups: &mut Groups,
        requests: &mut Requests,
    ) -> Result<(), Rejected> {
        let known = self.nodes_to_change(groups)?;
        let replication = groups.replication.as_deref().expect("it knows its cluster");
        let missed = |peer| replication.missed_nanos(peer, groups.now);
        let list = with_newest_version(&known, |place| replication.mesh.shown(place), missed);
        list?.map_or(Ok(()), |list| self.write_nodes(groups, requests, list))
    }

    /// See [`Shard::change_leadership`](crate::shard::Shard::change_leadership).
    pub(in crate::shard) fn change_leadership(
        &mut self,
        groups: &mut Groups,
        requests: &mut Requests,
        change: &LeadershipChange,
    ) -> Result<(), Rejected> {
        let known = self.nodes_to_change(groups)?;
        if let LeadershipChange::TableZones(name, Some(_)) = change {
            self.leader()
                .expect("it leads the system group")
                .catalog
                .check_has_own_leaders(name)?;
        }
        known
            .with_leadership(change)?
            .map_or(Ok(()), |list| self.write_nodes(groups, requests, list))
    }

    /// Proposes a change of the cluster settings.
    pub(in crate::shard) fn change_settings(
        &mut self,
        groups: &mut Groups,
        requests: &mut Requests,
        change: &SettingsChange,
    ) -> Result<(), Rejected> {
        let list = self.nodes_to_change(groups)?.with_settings(change)?;
        list.map_or(Ok(()), |list| self.write_nodes(groups, requests, list))
    }

    /// See [`Shard::strike_out`](crate::shard::Shard::strike_out).
    pub(in crate::shard) fn strike_out(
        &mut self,
        groups: &mut Groups,
        requests: &mut Requests,
        node_id: &[u8; 16],
    ) -> Result<(), Rejected> {
        let known = self.nodes_to_change(groups)?;
        let replication = groups.replication.as_deref().expect("it knows its cluster");
        let lead = self.leader().expect("it leads the system group");
        let reached = replication.reached(groups.now);
        let see = |peer| replication.see(peer, &reached, groups.now);
        let me = known.place_of(&groups.context.node_id);
        let list = lead.without_node(&known, node_id, me, see);
        list?.map_or(Ok(()), |list| self.write_nodes(groups, requests, list))
    }
}

impl NodeList {
    /// Validates a topology from `init` or `join`. The node then persists it, and passes it to
    /// every shard.
    pub(super) fn join(
        &mut self,
        groups: &Groups,
        joined: Joined,
    ) -> Result<AdminAnswer, Rejected> {
        let refused = |words: &str| Err(words.into());
        if !groups.is_clustered() {
            return refused(
                "this node is standalone; to use it in a cluster, add a [cluster] section to its \
                 configuration, and restart it",
            );
        }
        let known = groups.replication.as_deref().and_then(|replication| replication.topology());
        if let Some(known) = known {
            let [here, there] = [&**known, &joined.topology];
            if here.cluster_id == there.cluster_id && !joined.founded {
                self.adopt(groups, &joined.topology);
                return Ok(AdminAnswer::Accepted);
            }
            let [here, there] = [here, there].map(|list| u128::from_be_bytes(list.cluster_id));
            let words = format!("this node is in a cluster already: {here:032x}, not {there:032x}");
            return refused(&words);
        }
        if self.unstored.is_some() {
            return refused("this node is in a cluster already");
        }
        let belongs = groups.context.cluster.as_ref().and_then(|cluster| cluster.belongs_to);
        if let Some(own) = belongs.filter(|own| *own != joined.topology.cluster_id) {
            let [here, there] = [own, joined.topology.cluster_id].map(u128::from_be_bytes);
            return refused(&format!(
                "this node's data directory belongs to cluster {here:032x}, not {there:032x}; \
                 give the node an empty data directory"
            ));
        }
        let is_only = joined.founded && joined.topology.nodes.len() == 1;
        if groups.began_alone() && !is_only {
            return refused(
                "this node's data directory holds standalone data, which the other nodes do not \
                 have; create a cluster from this node alone (`forebay admin init`), or give it \
                 an empty data directory",
            );
        }
        let has_groups = groups.store.groups.list().next().is_some() && !groups.began_alone();
        if joined.founded && (belongs.is_some() || has_groups) {
            return refused(
                "this node's data directory holds data of another cluster; give the node an \
                 empty data directory",
            );
        }
        if joined.topology.version > ClusterVersion::NEWEST {
            return refused(
                "this node's release is older than the cluster's active version; upgrade the node",
            );
        }
        if joined.topology.version < ClusterVersion::OLDEST {
            return refused(
                "the cluster's active version is older than this node's release supports; finish \
                 the cluster's upgrade to release 0.5.0 first",
            );
        }
        if joined.topology.place_of(&groups.context.node_id).is_none() {
            return refused("this node's id is not in the cluster's node list; repeat the command");
        }
        self.unstored = Some(joined);
        Ok(AdminAnswer::Accepted)
    }

    /// Sends the list's digest on new links, and reacts if a peer reports that this node was
    /// removed.
    pub(super) fn handle_new_links(&mut self, groups: &mut Groups) {
        let Some(replication) = groups.replication.as_deref_mut() else { return };
        let greeted = replication.mesh.take_greeted();
        if replication.mesh.links.take_former()
            && let Some(known) = replication.topology()
            && let Some(place) = known.place_of(&groups.context.node_id)
            && let Ok(topology) = known.struck_out(place)
        {
            // The node persists its own removal, and exits.
            self.unstored = Some(Joined { topology, founded: false });
        }
        if !greeted.is_empty() {
            groups.send_list_digest(Some(greeted));
        }
    }

    /// Handles another node's digest or list.
    pub(super) fn handle_gossip(
        &mut self,
        groups: &mut Groups,
        from: Peer,
        told: (u64, u64),
        json: &[u8],
    ) {
        if !groups.me().is_first_shard() {
            return;
        }
        let Some(known) = groups.replication.as_deref().and_then(|r| r.topology()).cloned() else {
            return;
        };
        let (_, mark) = told;
        let list = |list: &Topology| MemberStep::Topology {
            nodes: list.nodes.len() as u64,
            mark: list.mark(),
            json: list.to_json(),
        };
        let answer = if json.is_empty() {
            (mark != known.mark()).then(|| list(&known))
        } else if let Ok(heard) = Topology::from_json(json) {
            self.adopt(groups, &heard);
            let all = known.merged(&heard).ok().filter(|all| *all != heard);
            all.map(|all| list(&all))
        } else {
            // Ignore a list that this release cannot read.
            None
        };
        if let (Some(answer), Some(replication)) = (answer, groups.replication.as_deref_mut()) {
            replication.mesh.send_member(from, &answer);
        }
    }

    /// The list that the node is storing, and since when. None if `known`, the shard's own list, has all of it.
    fn being_stored(&self, known: &Topology) -> Option<(Nanos, Topology)> {
        let (since, list) = self.passed_on.as_ref()?;
        Some((*since, known.merged(list).ok().filter(|all| all != known)?))
    }

    /// The list that the node has been unable to store. Commands need its addresses to find the other nodes.
    pub(super) fn overdue(&self, groups: &Groups) -> Option<Topology> {
        let (since, list) = self.being_stored(groups.replication.as_deref()?.topology()?)?;
        (groups.now.since(since) >= STORE_NANOS_MAX).then_some(list)
    }

    /// Merges another list. If that changes anything, the node persists the result and passes it
    /// to its shards.
    pub(super) fn adopt(&mut self, groups: &Groups, heard: &Topology) {
        let Some(known) = groups.replication.as_deref().and_then(|r| r.topology()) else { return };
        let before = self.unstored.as_ref().map_or(&**known, |joins| &joins.topology);
        match before.merged(heard) {
            Ok(all) if all == *before => {}
            Ok(topology) => {
                let earlier = self.being_stored(known);
                let both =
                    earlier.and_then(|(since, it)| Some((since, it.merged(&topology).ok()?)));
                self.passed_on = both.or_else(|| Some((groups.now, topology.clone())));
                self.unstored = Some(Joined { topology, founded: false });
            }
            Err(error) => tracing::warn!(
                "ignoring another node's node list, which contradicts this node's: {error}. \
                 Compare `forebay admin nodes` on both; a node that was restored from an older \
                 backup has the wrong list"
            ),
        }
    }
}
