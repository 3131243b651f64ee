//! Finds the groups led here that lack a replica or would not survive the loss of another, for operators.
//!
//! A group survives any single loss while a quorum plus one of its members are healthy (reachable, with a WAL
//! that advances and has what was chosen a second ago), and two of those have the state. Once
//! the cluster has had three nodes, a group with fewer than three complete replicas is at risk too.
//!
//! Risks are grouped by cause and shard, because one dead node affects thousands of groups. A risk is reported
//! after [`NEWS_NANOS`], which hides elections and short device stalls.

use forebay_core::ids::{GroupId, Slot};
use forebay_core::liveness::Peer;
use forebay_core::paxos::{Member as ConfiguredMember, MemberRole};
use forebay_core::time::Nanos;

use super::member::{Member, Members};
use crate::cluster::{MEMBERS_WANTED, Topology};
use crate::condition::Cause;

/// A shorter risk is not reported.
const NEWS_NANOS: u64 = 2 * Nanos::PER_SECOND;
/// Groups named for each cause.
const NAMED_MAX: usize = 8;

/// A member that lacks an entry so long after it was chosen is catching up.
const LAG_NANOS: u64 = Nanos::PER_SECOND;

/// A group's chosen slot of at least [`LAG_NANOS`] ago.
#[derive(Debug, Default)]
pub(super) struct ChosenEarlier {
    slot: Slot,
    next: (Slot, Nanos),
}

impl ChosenEarlier {
    fn note(&mut self, chosen: Slot, now: Nanos) {
        if now.since(self.next.1) >= LAG_NANOS {
            self.slot = std::mem::replace(&mut self.next, (chosen, now)).0;
        }
    }
}

/// Groups that are at risk for one cause.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Risk {
    /// What is wrong.
    pub cause: Cause,
    /// With the members on this shard.
    pub peer: Option<Peer>,
    /// The first time that it was seen without a break.
    pub since: Nanos,
    /// How many groups.
    pub groups: u64,
    /// Some of them.
    pub named: Vec<GroupId>,
}

/// The risks of the last check.
#[derive(Debug, Default)]
pub(super) struct Risks {
    list: Vec<Risk>,
    /// The groups with a reported risk. A group may have several.
    pub(super) groups: u64,
    /// The groups with a quorum in one zone, where zones restrict placement.
    pub(super) groups_in_one_zone: u64,
}

/// A cause, with the shard of the member that it is about.
type Finding = (Cause, Option<Peer>);

/// The complete replicas that a group needs to survive the loss of one.
const SURVIVING_COPIES: usize = 2;

impl Risks {
    pub(super) fn update<'a>(
        &'a mut self,
        members: &mut Members,
        topology: Option<&Topology>,
        now: Nanos,
    ) -> impl Iterator<Item = &'a Risk> + use<'a> {
        for member in members.list.iter_mut().flatten() {
            member.chosen_earlier.note(member.replica.figures().chosen_slot, now);
        }
        let expects_three = topology.is_some_and(Topology::has_had_three_nodes);
        let copies_min = if expects_three { MEMBERS_WANTED } else { SURVIVING_COPIES };
        let has_zones = topology.is_some_and(Topology::has_had_three_zones);
        // A member that returns and catches up has been a risk all along.
        let since = |peer| self.list.iter().find(|it| it.peer == peer).map_or(now, |it| it.since);
        let (mut found, mut groups, mut groups_in_one_zone) = (Vec::new(), 0, 0);
        for member in members.list.iter().filter_map(|member| member.as_deref()) {
            let known = member.replica.configuration().filter(|_| member.serves);
            let Some(configuration) = known.map(|known| &known.configuration) else { continue };
            let is_replicated = configuration.votes() > 1;
            groups_in_one_zone +=
                u64::from(has_zones && is_replicated && configuration.has_quorum_in_one_zone());
            // A cluster that has always been small does not expect a group of one to survive a loss.
            if is_replicated || expects_three {
                let causes = causes_of(members, member, None, copies_min, now);
                groups += u64::from(causes.iter().any(|it| now.since(since(it.1)) >= NEWS_NANOS));
                add_group(&mut found, member, causes, now);
            }
        }
        found.iter_mut().for_each(|risk| risk.since = since(risk.peer));
        *self = Risks { list: found, groups, groups_in_one_zone };
        self.list.iter().filter(move |risk| now.since(risk.since) >= NEWS_NANOS)
    }
}

/// Returns whether the group has no healthy majority with a complete replica without the member on `gone`, and adds
/// the causes to `found`.
pub(super) fn find_risks(
    members: &Members,
    member: &Member,
    gone: Peer,
    now: Nanos,
    found: &mut Vec<Risk>,
) -> bool {
    let causes = causes_of(members, member, Some(gone), 1, now);
    let is_at_risk = !causes.is_empty();
    add_group(found, member, causes, now);
    is_at_risk
}

/// What is wrong with the group's members. Empty if it has `copies_min` healthy, complete replicas, and a healthy
/// majority without the member on `gone`, or without any one member.
fn causes_of(
    members: &Members,
    member: &Member,
    gone: Option<Peer>,
    copies_min: usize,
    now: Nanos,
) -> Vec<Finding> {
    let Some(known) = member.replica.configuration() else { return Vec::new() };
    let (voters, figures) = (known.configuration.voters(), member.replica.figures());
    let (mut well, mut keep_state, mut causes) = (0, 0, Vec::new());
    for other in voters.filter(|other| gone != Some(other.peer)) {
        let cause = problem_of(members, member, other, figures.trimmed_slot, now);
        let is_complete = other.role == MemberRole::Storage && !member.is_incomplete(other);
        if cause.is_none() {
            well += 1;
            keep_state += usize::from(is_complete);
        }
        // A member that keeps the log only is on its way to more.
        let cause = cause.or((!is_complete).then_some(Cause::Copying));
        causes.extend(cause.map(|cause| (cause, Some(other.peer))));
    }
    let more = usize::from(gone.is_none());
    if well >= known.configuration.quorum() + more && keep_state >= copies_min {
        return Vec::new();
    }
    if causes.is_empty() {
        causes.push((Cause::Few, None));
    }
    causes
}

/// Counts the member's group in the risk of each cause.
fn add_group(found: &mut Vec<Risk>, member: &Member, causes: Vec<Finding>, now: Nanos) {
    for (cause, peer) in causes {
        let same = |risk: &&mut Risk| (risk.cause, risk.peer) == (cause, peer);
        let risk = match found.iter_mut().find(same) {
            Some(risk) => risk,
            None => {
                found.push(Risk { cause, peer, since: now, groups: 0, named: Vec::new() });
                found.last_mut().expect("just added")
            }
        };
        risk.groups += 1;
        if risk.named.len() < NAMED_MAX {
            risk.named.push(member.group);
        }
    }
}

/// What is wrong with another member of a group that is led here.
pub(super) fn problem_of(
    members: &Members,
    leader: &Member,
    other: &ConfiguredMember,
    trimmed: Slot,
    now: Nanos,
) -> Option<Cause> {
    if other.id == leader.id {
        return None;
    }
    let cause = members.condition(other.peer, now).cause();
    if matches!(cause, Some(Cause::Away | Cause::LargePackets | Cause::HungDisk)) {
        return cause;
    }
    // In an idle group, its last progress still looks current.
    if leader.watched.is_missing(other.id, now) {
        return Some(Cause::Missing);
    }
    let progress = leader.replica.progress_of(other.id)?;
    let lags = progress.durable < leader.chosen_earlier.slot;
    match cause {
        // A full disk still takes deletes.
        Some(Cause::FullDisk) if lags => cause,
        _ if !progress.answered => Some(Cause::Behind),
        _ if progress.durable < trimmed => Some(Cause::Copying),
        Some(Cause::Stuck | Cause::Slow) => cause,
        _ => (lags || members.flow.is_far_behind(other.peer)).then_some(Cause::Behind),
    }
}
