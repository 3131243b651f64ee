//! Handles absent members, whose shards are silent but may return. A new *log replica*, which is a member with the
//! recent log but without the data, takes over the absent member's vote at once. The group then has three working
//! voters again. The group's data is copied to that log replica only after the *rebuild delay*, so a short absence
//! causes no copy.
//!
//! ```text
//!   {A B C} ─ C is silent ─► Create d ─► Demote C ─► Add d ─► {A B d} c
//!
//!   {A B d} c ─┬─ C returns, also during d's copy ───► Promote c ─► Remove d ─► {A B C}
//!              └─ the delay ends, or B is in doubt ──► Promote d ─► Remove c ─► {A B D}
//! ```
//!
//! The log replica `d` is the absent member's *stand-in*: it votes, but gets the data only when the group stops
//! waiting. `Demote` takes C's vote away, which the diagram shows as `c` outside the braces. B is *in doubt* if it is
//! unhealthy too, for example unreachable.
//!
//! The absent member stays in the group's membership as a learner (a member without a vote), so the membership itself
//! says which member the group waits for. A split or a replica move needs three members with the data. So a group skips
//! the delay if it is waiting to split, or if one of its voters must move off a node that is being drained. If no delay
//! is configured, groups wait only for members in announced maintenance. A group never waits for a member that the
//! member's shard reports as gone, for example after a drive failure.

use std::collections::{BTreeMap, BTreeSet};

use forebay_core::ids::GroupId;
use forebay_core::liveness::Peer;
use forebay_core::message::peer::{GroupReport, MemberStep};
use forebay_core::paxos::{Configuration, Member, MemberId, MemberRole};
use forebay_core::planted::{self, Bug};
use forebay_core::time::Nanos;

use super::{MEMBERS_WANTED, Next, PROMOTE_RETRY_NANOS, Placement, RETRY_NANOS, node_of};

/// How long placement assumes that a shard has no drive, after the shard has last reported that with
/// [`MemberStep::NoDrive`].
const DRIVELESS_NANOS: u64 = 2 * Nanos::PER_SECOND;

/// How long a second replica of a group must be silent before the group stops waiting for its absent member, and begins
/// the rebuild. A shorter silence may be only a pause, and a rebuild that has begun is not stopped.
const DOUBT_NANOS: u64 = 2 * Nanos::PER_SECOND;

/// The absent members whose replacement is delayed.
#[derive(Debug, Default)]
pub struct Absences {
    /// How long a group waits for an absent member before it copies the data to a replacement, counted from the start
    /// of the absence. None if there is no delay.
    pub rebuild_after_nanos: Option<u64>,
    /// The rebuild delays that the next step must start. Each has the group, the log replica that votes in place of the
    /// absent member, and the absent member's shard.
    untimed: Vec<(GroupId, MemberId, Peer)>,
    /// For each group that waits for an absent member: the log replica that votes in that member's place, and the end
    /// of the rebuild delay.
    delays: BTreeMap<GroupId, (MemberId, Nanos)>,
    /// The end time of each rebuild delay that is still running, with its group.
    timers: BTreeSet<(Nanos, GroupId)>,
    /// For each group that waits for an absent member and has a second unhealthy replica: the time since which that
    /// replica has been unhealthy. A replica is unhealthy if, for example, it is unreachable, or its disk is full or
    /// hangs.
    doubts: BTreeMap<GroupId, Nanos>,
    /// The time of the current call of `Placement::step`.
    now: Nanos,
    /// For each shard that has reported having no drive: the start and the end of the period in which placement assumes
    /// that it has none.
    driveless: BTreeMap<Peer, (Nanos, Nanos)>,
}

impl Absences {
    /// Starts and ends rebuild delays, during which groups wait for their absent members. A delay includes the time for
    /// which the absent member's shard was already unreachable. So a change of the system group's leader does not
    /// restart the delay. Returns the groups whose delays have ended.
    pub(super) fn advance(
        &mut self,
        now: Nanos,
        missed_nanos: impl Fn(Peer) -> u64,
    ) -> Vec<GroupId> {
        self.now = now;
        self.driveless.retain(|_, (_, until)| now < *until);
        for (group, stand_in, absent) in std::mem::take(&mut self.untimed) {
            let delay_nanos = self.rebuild_after_nanos.unwrap_or(0);
            let end = now + delay_nanos.saturating_sub(missed_nanos(absent));
            self.forget(group);
            self.delays.insert(group, (stand_in, end));
            self.timers.insert((end, group));
        }
        let ended = self.timers.extract_if(..=(now, GroupId(u64::MAX)), |_| true);
        ended.map(|(_, group)| group).collect()
    }

    pub fn note_driveless(&mut self, peer: Peer, now: Nanos) {
        self.driveless.entry(peer).or_insert((now, now)).1 = now + DRIVELESS_NANOS;
    }

    /// How long the shard has been without a drive; 0 if it has one.
    pub(super) fn driveless_nanos(&self, peer: Peer) -> u64 {
        self.driveless.get(&peer).map_or(0, |(since, _)| self.now.since(*since))
    }

    /// Whether the shard has recently reported that it has no drive. Such a shard responds, but can hold no member.
    pub(super) fn is_driveless(&self, peer: Peer) -> bool {
        self.driveless.contains_key(&peer)
    }

    pub(super) fn forget(&mut self, group: GroupId) {
        self.doubts.remove(&group);
        if let Some((_, end)) = self.delays.remove(&group) {
            self.timers.remove(&(end, group));
        }
    }

    /// Whether the group's rebuild delay has ended. `stand_in` is the log replica that votes in place of the member on
    /// the shard `absent`. The first call for a new `stand_in` starts the delay.
    fn is_overdue(&mut self, group: GroupId, stand_in: MemberId, absent: Peer) -> bool {
        let Some((_, end)) = self.delays.get(&group).filter(|(id, _)| *id == stand_in) else {
            self.untimed.push((group, stand_in, absent));
            return false;
        };
        !self.timers.contains(&(*end, group))
    }
}

fn storage_replicas(configuration: &Configuration) -> Vec<Member> {
    let members = configuration.members().iter();
    members.filter(|member| member.role == MemberRole::Storage).copied().collect()
}

/// Whether the leader cannot reach some member that `is_meant` selects.
pub(super) fn misses(report: &GroupReport, is_meant: impl Fn(&Member) -> bool) -> bool {
    let mut members = report.at.configuration.members().iter().enumerate();
    members.any(|(place, member)| is_meant(member) && report.marks.is_unreached(place))
}

impl Placement {
    /// Changes how long a shard may be silent before its members are replaced, and before their data is copied. The
    /// rebuild delays that are running get the new length too.
    pub fn set_delays(&mut self, replace_after_nanos: u64, rebuild_after_nanos: Option<u64>) {
        self.health.dead_after_nanos = replace_after_nanos;
        let Absences { rebuild_after_nanos: delay, timers, delays, .. } = &mut self.absences;
        let [old, new] = [std::mem::replace(delay, rebuild_after_nanos), rebuild_after_nanos]
            .map(|it| it.unwrap_or(0));
        if old == new {
            return;
        }
        for (end, group) in std::mem::take(timers) {
            let end = Nanos((end.0 + new).saturating_sub(old));
            timers.insert((end, group));
            delays.entry(group).and_modify(|delay| delay.1 = end);
        }
    }

    /// Whether groups wait for this shard to return when it is silent, instead of rebuilding its members elsewhere at
    /// once.
    fn may_return(&self, peer: Peer) -> bool {
        let has_delay = self.absences.rebuild_after_nanos.is_some();
        let stays = self.balance.layout.is_kept(peer) && !self.balance.layout.drains(node_of(peer));
        self.maintenance.covers(peer, &self.balance.layout) || (has_delay && stays)
    }

    /// Whether a member that is about to lose its vote stays in the group without a vote (is *demoted* to a learner),
    /// instead of being removed. A member is demoted if its shard may return with the data, and the group has exactly
    /// three members, all with the data.
    pub(super) fn is_to_be_demoted(&self, report: &GroupReport, member: &Member) -> bool {
        let configuration = &report.at.configuration;
        let mut places = configuration.members().iter().enumerate();
        let is_lost = places.any(|(at, other)| other.id == member.id && report.marks.is_lost(at));
        self.may_return(member.peer)
            && !is_lost
            && configuration.members().len() == MEMBERS_WANTED
            && storage_replicas(configuration).len() == MEMBERS_WANTED
    }

    /// Whether the member is a learner (a member without a vote) whose return the group waits for. Such a member is not
    /// removed for being silent.
    pub(super) fn is_awaited(&self, configuration: &Configuration, member: &Member) -> bool {
        self.may_return(member.peer) && self.would_complete(configuration, member)
    }

    /// Whether the member is a learner (a member without a vote) whose promotion would give the group its third voter
    /// with the data. The member's node and zone must also satisfy the placement rules.
    fn would_complete(&self, configuration: &Configuration, member: &Member) -> bool {
        configuration.is_learner(member.id) && !self.health.is_gone(member.peer) && {
            let storage = storage_replicas(configuration);
            storage.len() == MEMBERS_WANTED - 1
                && self.health.fits_beside(member.peer, &storage, self.balance.layout.zone_rule())
                && !self.balance.layout.would_be_third_in_zone(configuration, member)
        }
    }

    /// Returns the next action for a group that waits for an absent member. Such a group has a full set of `voters`,
    /// but one of them is a log replica, which has no data. That log replica votes in place of the absent member, which
    /// stays in the group without a vote. Returns None if the group has no such log replica, or if the wait is over and
    /// the log replica should get the data.
    pub(super) fn next_after_demotion(&mut self, id: GroupId, voters: &[Member]) -> Option<Next> {
        let (leader, report) = self.groups[&id].report?;
        let (slot, configuration) = (report.at.slot, &report.at.configuration);
        let Some(stand_in) = voters.iter().find(|member| member.role == MemberRole::Log) else {
            self.absences.forget(id);
            return None;
        };
        if storage_replicas(configuration).len() >= MEMBERS_WANTED {
            let order = MemberStep::Remove { group: id, slot, member: stand_in.id };
            return Some(Next::Order(leader, order, RETRY_NANOS));
        }
        let mut members = configuration.members().iter();
        let demoted = members.find(|member| self.would_complete(configuration, member))?;
        let peer = demoted.peer;
        if self.balance.layout.drains(node_of(peer))
            || self.balance.disks.is_full(peer) && !self.health.is_stalled(peer)
        {
            return None;
        }
        self.set_spare(id, None);
        if self.health.is_working(peer) && !misses(&report, |member| member.id == demoted.id) {
            // The absent member has returned, so give it its vote back. Most returning members only need to catch up
            // from the log. So send the order directly, instead of returning `Next::Promote`, which would wait until
            // the shard rebuilds no other replica.
            let order = MemberStep::Promote { group: id, slot, member: demoted.id };
            return Some(Next::Order(leader, order, PROMOTE_RETRY_NANOS));
        }
        // **Rule (absence).** The group waits for its absent member only while its other two replicas with the data are
        // healthy. Otherwise only one healthy copy is left, and the rebuild begins after `DOUBT_NANOS`.
        let is_storage = |it: &Member| it.role == MemberRole::Storage;
        let is_unfit = |it: &Member| {
            self.health.is_stalled(it.peer)
                || self.health.is_stalled(peer) && self.balance.disks.is_full(it.peer)
        };
        let is_in_doubt = report.marks.is_incomplete()
            || misses(&report, is_storage)
            || voters.iter().any(|it| is_storage(it) && is_unfit(it));
        let is_drained = |it: &Member| {
            self.balance.layout.drains(node_of(it.peer)) || !self.balance.layout.is_kept(it.peer)
        };
        let waits = self.maintenance.covers(peer, &self.balance.layout)
            || (self.may_return(peer)
                && !voters.iter().any(is_drained)
                && !report.marks.split_waits()
                && !self.absences.is_overdue(id, stand_in.id, peer));
        if !waits || planted::has(Bug::RebuildAtOnce) {
            return None;
        }
        if !is_in_doubt {
            self.absences.doubts.remove(&id);
            return Some(Next::Nothing);
        }
        let now = self.absences.now;
        let since = *self.absences.doubts.entry(id).or_insert(now);
        (now.since(since) < DOUBT_NANOS).then_some(Next::Wait)
    }
}
