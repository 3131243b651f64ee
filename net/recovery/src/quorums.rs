//! Decides from the surviving replicas whether a group has a quorum, and which replica continues it otherwise.

use std::collections::BTreeMap;

use forebay_control::recover::{Activity, ReplicaId, ReplicaReport, is_unreleased};
use forebay_core::ids::{Ballot, GroupId, Slot};
use forebay_core::paxos::{ConfigurationAt, Member, MemberRole};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Quorum {
    /// It has a leader, or has lost no member.
    Live,
    /// It has lost a member, and is about to elect a leader or to lose it.
    Electing,
    Lost,
}

/// A group's surviving replicas. There is at least one.
#[derive(Clone, Debug)]
pub(crate) struct Group {
    pub(crate) replicas: Vec<ReplicaReport>,
    pub(crate) quorum: Quorum,
}

pub(crate) type Groups = BTreeMap<GroupId, Group>;

pub(crate) fn takes_part(replica: &ReplicaReport) -> bool {
    matches!(replica.activity, Activity::Serving | Activity::Voting | Activity::Forced)
}

/// Whether a recovery has created the replica, and not released it.
pub(crate) fn is_new(replica: &ReplicaReport) -> bool {
    replica
        .configurations
        .first()
        .is_some_and(|it| is_unreleased(&it.configuration, replica.id.member))
}

/// Whether the replica has a state, other than a founder's that never got an entry.
pub(crate) fn has_state(replica: &ReplicaReport) -> bool {
    replica.applied.is_some() && replica.last > Slot(0)
}

pub(crate) fn judge(replicas: impl IntoIterator<Item = ReplicaReport>) -> Groups {
    let mut groups = Groups::new();
    for replica in replicas {
        let empty = Group { replicas: Vec::new(), quorum: Quorum::Lost };
        groups.entry(replica.id.group).or_insert(empty).replicas.push(replica);
    }
    let quorums = Vec::from_iter(groups.values().map(|it| it.judge(&groups)));
    groups.values_mut().zip(quorums).for_each(|(group, quorum)| group.quorum = quorum);
    groups
}

impl Group {
    /// The replica that knows the latest split, and of those the latest members.
    pub(crate) fn newest(&self) -> &ReplicaReport {
        let order = |it: &&ReplicaReport| (it.epoch, it.configurations.first().map(|at| at.slot));
        self.replicas.iter().max_by_key(order).expect("there is a replica")
    }

    /// The newest configuration that a survivor knows to be chosen.
    pub(crate) fn configuration(&self) -> Option<&ConfigurationAt> {
        let known = self.replicas.iter().filter_map(|it| Some((it, it.configurations.first()?)));
        known.max_by_key(|(it, at)| (it.promised.era(), at.slot)).map(|(_, at)| at)
    }

    pub(crate) fn with(&self, activity: Activity) -> Option<&ReplicaReport> {
        self.replicas.iter().find(|it| it.activity == activity)
    }

    fn judge(&self, all: &Groups) -> Quorum {
        let leader = self.with(Activity::Serving);
        let Some(active) = self
            .configuration()
            .filter(|_| leader.is_some() || self.with(Activity::Forced).is_none())
        else {
            return Quorum::Lost;
        };
        let parent = self.replicas.iter().find_map(|it| all.get(&it.parent?));
        let find = |member: &Member| {
            let own = self.replicas.iter().filter(|it| it.id.member == member.id);
            // A replica of the parent that has yet to apply the split will create the member.
            let unborn = parent.into_iter().flat_map(|it| &it.replicas);
            let unborn = unborn
                .filter(|it| it.id.peer == member.peer && it.range.overlaps(&self.newest().range));
            own.chain(unborn).find(|it| takes_part(it))
        };
        if let Some(leader) = leader {
            // A lease outlasts the followers' drives for a moment.
            let can_write = leader
                .configurations
                .iter()
                .all(|at| at.configuration.has_quorum(|it| find(it).is_some()));
            return if can_write { Quorum::Live } else { Quorum::Electing };
        }
        let known = self.replicas.iter().flat_map(|it| &it.configurations);
        let mut voters =
            known.filter(|it| it.slot >= active.slot).flat_map(|it| it.configuration.voters());
        let can_lead = |it: &Member| {
            it.role == MemberRole::Storage && find(it).is_some_and(|it| it.applied.is_some())
        };
        if !voters.clone().any(can_lead)
            || !active.configuration.has_quorum(|it| find(it).is_some())
        {
            Quorum::Lost
        } else if voters
            .all(|voter| self.replicas.iter().any(|it| it.id.member == voter.id && takes_part(it)))
        {
            Quorum::Live
        } else {
            Quorum::Electing
        }
    }

    /// Whether its logs may hold an unchosen split, while a replica of the real child survives. Both children would
    /// have the same id, so the group must not be forced.
    pub(crate) fn may_split_twice(&self, all: &Groups) -> bool {
        let own = self.newest();
        let is_child = |it: &ReplicaReport| {
            it.table == own.table
                && it.epoch > own.epoch
                && !is_new(it)
                && it.range.overlaps(&own.range)
        };
        self.replicas.iter().any(|it| it.configurations.len() > 1)
            && all.values().any(|it| is_child(it.newest()))
    }

    /// The replica to force, and all whose logs it can join with its own. None if a [donor](Group::donor) has more.
    pub(crate) fn candidate(&self) -> Option<(ReplicaId, Vec<ReplicaId>)> {
        let is_unreleased = |id| self.replicas.iter().any(|it| it.id == id && is_new(it));
        self.voters().filter(|(id, _)| is_unreleased(*id) || self.donor(true).is_none())
    }

    /// The replica whose items a new group must copy, because its log reaches further than any that forcing would
    /// collect (**Rule (whole disk)**). It has lost its vote, for example.
    pub(crate) fn donor(&self, may_force: bool) -> Option<&ReplicaReport> {
        let old = self.replicas.iter().filter(|it| !is_new(it));
        let old = old.filter(|it| it.activity != Activity::Contradicted);
        // A forced replica's log is no longer comparable, and the run that has forced it found no donor.
        if old.clone().any(|it| it.activity == Activity::Forced) {
            return None;
        }
        let joined = self.voters().filter(|_| may_force).map_or(Vec::new(), |it| it.1);
        let end = |it: &ReplicaReport| it.log_end.unwrap_or((Ballot(0), it.last));
        let applied = old.clone().filter_map(|it| it.applied).max();
        let rivals = old
            .filter(|it| (has_state(it) || joined.contains(&it.id)) && Some(end(it).1) >= applied);
        // A deposed leader's log may be longer than its successor's, so the origins come first.
        let knows_origins = rivals.clone().all(|it| end(it).0 > Ballot(0));
        let best = rivals.max_by_key(|it| {
            (knows_origins.then(|| end(it).0), end(it).1, joined.contains(&it.id), it.applied)
        });
        best.filter(|it| !joined.contains(&it.id))
    }

    /// The voter with the newest state, and all whose logs it can join with its own.
    fn voters(&self) -> Option<(ReplicaId, Vec<ReplicaId>)> {
        let lists = |at: &ConfigurationAt, it: &ReplicaReport| {
            at.configuration.find(it.id.member).is_some()
        };
        let active = || {
            let active = self.replicas.iter().filter(|it| takes_part(it));
            active.filter(|it| !it.configurations.is_empty())
        };
        let able = active().filter(|it| {
            has_state(it)
                && it.applied >= Some(it.trimmed)
                && it.configurations.iter().all(|at| lists(at, it))
        });
        let best = able.max_by_key(|it| (it.applied, it.activity == Activity::Forced, it.last))?;
        let joins = |other: &&ReplicaReport| {
            let mut later =
                other.configurations.iter().filter(|at| at.slot > best.configurations[0].slot);
            is_new(other) == is_new(best)
                && other.trimmed <= best.last
                && best.trimmed <= other.last
                && later.all(|at| lists(at, best))
        };
        Some((best.id, active().filter(joins).map(|it| it.id).collect()))
    }
}
