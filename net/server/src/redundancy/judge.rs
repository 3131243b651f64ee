//! Decides from a [`Census`] whether nodes can stop, and whether a node is ready.

use std::collections::{BTreeMap, BTreeSet};

use forebay_net::admin::GroupDescription;
use forebay_net::replication::MEMBERS_WANTED;

use super::{Census, leader, place_of};

const STORAGE: &str = "storage";
const NO_LEADER: &str = "no reachable leader";
const REBUILDING: &str = "is being rebuilt";

/// What is said of some groups: its beginning in the singular and in the plural, and the rest.
type Reason = ([&'static str; 2], String);

fn have(what: impl Into<String>) -> Reason {
    (["has", "have"], what.into())
}

/// The reasons for a "no".
#[derive(Debug, Default)]
pub struct Objections {
    /// Each reason with the number of its groups, and the first of them. One node affects thousands.
    of_groups: BTreeMap<Reason, (usize, String)>,
    /// Why the census may lack whole groups.
    gap: Option<String>,
}

impl Objections {
    pub(crate) fn is_empty(&self) -> bool {
        self.of_groups.is_empty() && self.gap.is_none()
    }

    /// One for each reason.
    pub fn lines(&self) -> Vec<String> {
        let line = |(([one, many], rest), (count, first)): (&Reason, &(usize, String))| match count
        {
            1 => format!("1 group, {first}, {one} {rest}"),
            _ => format!("{count} groups, including {first}, {many} {rest}"),
        };
        self.of_groups.iter().map(line).chain(self.gap.clone()).collect()
    }
}

type Replicas = [(u32, GroupDescription)];

fn lists(replica: &GroupDescription, is_meant: impl Fn(usize) -> bool) -> bool {
    replica.members.iter().any(|(shard, ..)| is_meant(place_of(*shard)))
}

fn storage_count(replica: &GroupDescription) -> usize {
    replica.members.iter().filter(|(.., keeps)| keeps == STORAGE).count()
}

fn is_learner(leader: &GroupDescription, shard: u32) -> bool {
    leader.learners.as_ref().is_some_and(|learners| learners.contains(&shard))
}

fn is_rebuilding(replica: &GroupDescription) -> bool {
    replica.damaged || replica.needs_snapshot || replica.copy.is_some()
}

/// The members on a node that the group relies on. The target of a move is not one of them yet.
fn needed_on(replica: &GroupDescription, place: usize) -> impl Iterator<Item = (u32, &str)> {
    let is_complete = storage_count(replica) >= MEMBERS_WANTED;
    let members = replica.members.iter().map(|(shard, _, keeps)| (*shard, keeps.as_str()));
    members.filter(move |it| place_of(it.0) == place && (it.1 == STORAGE || !is_complete))
}

impl Census<'_> {
    /// Why the nodes in these places must neither stop nor lose their data.
    pub fn against_stopping(&self, places: &BTreeSet<usize>) -> Objections {
        let stops = |place| places.contains(&place);
        let objections = self.object(|replicas| {
            replicas.iter().find(|(shard, it)| stops(place_of(*shard)) || lists(it, stops))?;
            self.loss_without(replicas, places)
        });
        Objections { gap: self.gap(!self.silent.is_disjoint(places)), ..objections }
    }

    fn loss_without(&self, replicas: &Replicas, places: &BTreeSet<usize>) -> Option<Reason> {
        let Some(led @ (_, leader)) = leader(replicas) else { return Some(have(NO_LEADER)) };
        if leader.changing {
            return Some((["is changing its", "are changing their"], "members".to_owned()));
        }
        let (mut voters, mut votes, mut copies, mut causes) = (0, 0, 0, Vec::new());
        for (shard, _, keeps) in leader.members.iter().filter(|it| !is_learner(leader, it.0)) {
            voters += 1;
            if places.contains(&place_of(*shard)) {
                continue;
            }
            let fault = self.fault(replicas, led, (*shard, keeps));
            let is_storage = keeps == STORAGE;
            votes += usize::from(fault.is_none());
            copies += usize::from(fault.is_none() && is_storage);
            let cause = fault.or((!is_storage).then_some("has only the log"));
            causes.extend(
                cause.map(|it| format!("; the replica on {} {it}", self.name(place_of(*shard)))),
            );
        }
        causes.sort();
        let lost = match copies {
            0 => "last full copy",
            _ if votes <= voters / 2 => "quorum",
            _ => return None,
        };
        Some((["would lose its", "would lose their"], format!("{lost}{}", causes.concat())))
    }

    /// The objections to a node's readiness that a census of that node alone shows.
    pub(crate) fn rebuilds_on(&self, place: usize) -> Objections {
        self.object(|replicas| {
            let is_needed = |shard, it| needed_on(it, place).any(|(other, _)| other == shard);
            replicas.iter().find(|(shard, it)| is_rebuilding(it) && is_needed(*shard, it))?;
            Some(have(format!("a replica on this node that {REBUILDING}")))
        })
    }

    /// Why the node in this place is not ready. A node that `was_empty` at its start may have replaced another, whose
    /// replicas can be rebuilt on any node, so it waits for all groups.
    pub(crate) fn against_readiness(&self, place: usize, was_empty: bool) -> Objections {
        let can_heal = self.list.nodes.iter().filter(|it| !it.is_gone()).count() >= MEMBERS_WANTED;
        let objections = self.object(|replicas| {
            let Some(led @ (_, leader)) = leader(replicas) else {
                let matters = |at| at == place || (was_empty && self.is_gone(at));
                let is_stuck = |it: &GroupDescription| {
                    lists(it, matters) || (was_empty && storage_count(it) < MEMBERS_WANTED)
                };
                return replicas.iter().any(|(_, it)| is_stuck(it)).then(|| have(NO_LEADER));
            };
            // While a demoted replica is absent, its stand-in gets no data.
            let awaits_return = leader.members.len() > MEMBERS_WANTED
                && leader.members.iter().any(|(shard, _, keeps)| {
                    keeps != STORAGE
                        && self.silent.contains(&place_of(*shard))
                        && is_learner(leader, *shard)
                });
            let fault = needed_on(leader, place).find_map(|(shard, keeps)| {
                let is_final = keeps == STORAGE || awaits_return;
                self.fault(replicas, led, (shard, keeps)).or((!is_final).then_some(REBUILDING))
            });
            if let Some(fault) = fault {
                return Some(have(format!("a replica on this node that {fault}")));
            }
            let has_vacancy =
                leader.members.len() < MEMBERS_WANTED || lists(leader, |at| self.is_gone(at));
            let waits = match was_empty {
                true => has_vacancy || (storage_count(leader) < MEMBERS_WANTED && !awaits_return),
                // A rolling restart must not wait for a replica that the node cannot get.
                false => {
                    has_vacancy && !lists(leader, |at| at == place) && !self.are_rebuilds_blocked
                }
            };
            (waits && can_heal).then(|| have("lost a replica that is not rebuilt yet"))
        });
        let own = self
            .silent
            .contains(&place)
            .then(|| "a shard of this node does not respond".to_owned());
        Objections { gap: own.or_else(|| self.gap(was_empty)), ..objections }
    }

    fn object(&self, reason: impl Fn(&Replicas) -> Option<Reason>) -> Objections {
        let mut objections = Objections::default();
        for (id, replicas) in &self.groups {
            let Some(reason) = reason(replicas) else { continue };
            let name = || match replicas.iter().find_map(|(_, it)| it.table.as_ref()) {
                Some(table) => format!("{id} of table {table}"),
                None if *id == 0 => "the system group".to_owned(),
                None => id.to_string(),
            };
            objections.of_groups.entry(reason).or_insert_with(|| (0, name())).0 += 1;
        }
        objections
    }

    /// Several silent nodes can hold all that is left of a group.
    fn gap(&self, needs_all_groups: bool) -> Option<String> {
        if needs_all_groups && self.silent.len() > 1 {
            let names = Vec::from_iter(self.silent.iter().map(|it| self.name(*it))).join(", ");
            return Some(format!(
                "{names} do not respond, and may hold groups that no other node has; start or remove them"
            ));
        }
        (!self.groups.contains_key(&0))
            .then(|| "no replica of the system group responds".to_owned())
    }

    /// What is wrong with a member that the leader lists.
    fn fault(
        &self,
        replicas: &Replicas,
        (leader_shard, leader): &(u32, GroupDescription),
        (shard, keeps): (u32, &str),
    ) -> Option<&'static str> {
        let Some((_, replica)) = replicas.iter().find(|(at, _)| *at == shard) else {
            let is_silent = self.silent.contains(&place_of(shard));
            return Some(if is_silent { "does not respond" } else { "is missing" });
        };
        let slot = if keeps == STORAGE { replica.applied_slot } else { replica.chosen_slot };
        let wanted = self.earlier.get(&leader.group).copied().unwrap_or(leader.chosen_slot);
        let is_in_touch = shard == *leader_shard
            || (replica.leader == Some(*leader_shard) && !leader.unreached.contains(&shard));
        match replica.role.as_str() {
            "stopped" | "removed" => Some("is missing"),
            "joining" | "filling" => Some(REBUILDING),
            _ if is_rebuilding(replica) || replica.keeps != keeps => Some(REBUILDING),
            _ if !is_in_touch => Some("has no contact with its leader"),
            _ => (slot < wanted).then_some("is catching up"),
        }
    }

    fn is_gone(&self, place: usize) -> bool {
        self.list.nodes.get(place).is_some_and(|node| node.is_gone())
    }

    fn name(&self, place: usize) -> String {
        let node = self.list.nodes.get(place).filter(|node| !node.is_gone());
        node.map_or_else(|| format!("the node at index {place}"), |node| node.name())
    }
}
