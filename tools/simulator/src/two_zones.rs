//! Checks that an acknowledged write is durable in two zones.
//!
//! **Rule (two zones).** A leader acknowledges a write as soon as a quorum has it. So the rule holds exactly while the
//! voters of no single zone are a quorum. The check runs after every turn of a leader, and thus also finds a membership
//! under which no client happened to write.
//!
//! The rule binds a group from its first membership whose quorums all span two zones, until a recovery. It does not
//! bind a cluster with `share_zones` or with fewer than three zones, or a group on a node that has changed its zone.

use forebay_core::ids::{GroupId, IdMap, Slot};
use forebay_core::paxos::{Configuration, Member};

use super::moves::place_of;
use super::node::Node;

/// Each group's newest membership.
#[derive(Debug, Default)]
pub(super) struct TwoZones(IdMap<GroupId, Seen>);

#[derive(Clone, Copy, Debug)]
struct Seen {
    /// Each recovery begins a new era.
    era: u64,
    slot: Slot,
    configuration: Configuration,
}

fn spans_zones(configuration: &Configuration) -> bool {
    let voters = || configuration.voters();
    voters().all(|one| 2 * voters().filter(|it| it.az == one.az).count() <= voters().count())
}

impl TwoZones {
    /// Records the memberships of the groups that the node leads, and describes one that breaks the rule.
    pub(super) fn observe(&mut self, node: &Node) -> Option<String> {
        let replication = node.shard.as_ref()?.replication()?;
        let topology = replication.topology()?;
        let mut led = replication.members.statuses().filter_map(|it| replication.lead(it.ordinal));
        led.find_map(|(group, ballot, at)| {
            let (era, slot) = (ballot.era(), at.slot);
            // A recovery can replace the system group with a new one, which has other members but may reuse its era.
            let is_same_group = |old: &Seen| {
                let mut members = at.configuration.members().iter();
                old.era != era || members.any(|it| old.configuration.find(it.id).is_some())
            };
            let old = self.0.get(&group).copied().filter(is_same_group);
            if old.is_some_and(|old| (old.era, old.slot) >= (era, slot)) {
                return None;
            }
            self.0.insert(group, Seen { era, slot, configuration: at.configuration });
            // The leader can learn of a node's new zone from the membership, before its node list has it.
            let has_kept_zone = |member: &Member| {
                let listed = topology.nodes.get(place_of(member.peer));
                listed.is_none_or(|it| it.first_az.is_none() && it.az == member.az.0)
            };
            let is_bound = old.is_some_and(|old| spans_zones(&old.configuration) && old.era == era)
                && topology.azs() >= 3
                && at.configuration.members().iter().all(has_kept_zone);
            (is_bound && !spans_zones(&at.configuration))
                .then(|| format!("group {group} can acknowledge a write in one zone: {at:?}"))
        })
    }
}
