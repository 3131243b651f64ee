//! The table of groups: what each group's leader has reported last, and the counts that follow from the reports.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Index;

use forebay_core::ids::{GroupId, ShardId, Slot, TableId};
use forebay_core::liveness::Peer;
use forebay_core::message::peer::GroupReport;
use forebay_core::paxos::{Member, MemberId, MemberRole};
use forebay_core::time::Nanos;

use super::{Group, Health, MEMBERS_WANTED, Spare, node_of, peer_of};

/// The groups that placement tracks. All fields after `groups` are indexes of it, so a group's report changes only in
/// `record`, and its spare is added or removed only in `set_spare`.
#[derive(Debug, Default)]
pub struct GroupTable {
    groups: BTreeMap<GroupId, Group>,
    /// Groups in which fewer than three members have the data. Rebalancing waits until this set is empty.
    lacking: BTreeSet<GroupId>,
    /// Groups whose leaders have not reported yet.
    unreported: BTreeSet<GroupId>,
    /// The number of members on each shard, including members that are still being created.
    load: BTreeMap<Peer, u32>,
    /// Pairs of different shard numbers, the lower one first. A shard number is a shard's index within its node. A pair
    /// is listed if some group has had members on shards with both numbers at the same time. The liveness check needs
    /// only the links between shards that can share a group. So it skips two shards unless their numbers are equal, or
    /// form a listed pair.
    shard_pairs: BTreeSet<(ShardId, ShardId)>,
    /// Groups that have a *spare*: a new member that is being created, and that the group has not added yet.
    with_spare: BTreeSet<GroupId>,
    /// The number of groups that each shard leads, according to the reports.
    leads: BTreeMap<Peer, u32>,
}

/// Adjusts a shard's count of members.
fn add(load: &mut BTreeMap<Peer, u32>, peer: Peer, by: i32) {
    let members = load.entry(peer).or_default();
    *members = members.checked_add_signed(by).expect("every member was counted");
}

/// Adds `by` to the count in `load` of each shard that holds a member of the group. A new member that the group has not
/// added yet (its *spare*) is not counted.
fn count(load: &mut BTreeMap<Peer, u32>, group: &Group, by: i32) {
    group.holders().for_each(|peer| add(load, peer, by));
}

impl Index<&GroupId> for GroupTable {
    type Output = Group;

    fn index(&self, id: &GroupId) -> &Group {
        &self.groups[id]
    }
}

impl GroupTable {
    /// Adds a group whose members are on the shards `peers`. Returns false if the table already has the group.
    pub(super) fn insert(
        &mut self,
        group: GroupId,
        shard: ShardId,
        peers: impl Iterator<Item = Peer>,
    ) -> bool {
        let Entry::Vacant(place) = self.groups.entry(group) else { return false };
        let (peers, report, spare, leaves) = (peers.collect(), None, None, None);
        let new = Group { shard, table: None, peers, report, spare, leaves, retry_at: Nanos(0) };
        count(&mut self.load, place.insert(new), 1);
        self.unreported.insert(group);
        true
    }

    /// The caller must have removed the group's spare.
    pub(super) fn remove(&mut self, group: GroupId) {
        if let Some(known) = self.groups.remove(&group) {
            count(&mut self.load, &known, -1);
            let led = known.report.map(|(leader, _)| leader);
            led.into_iter().for_each(|leader| self.uncount_leader(leader));
        }
        self.lacking.remove(&group);
        self.unreported.remove(&group);
    }

    /// Returns whether the group's spare has changed.
    pub(super) fn set_spare(&mut self, id: GroupId, spare: Option<Spare>) -> bool {
        let Some(group) = self.groups.get_mut(&id).filter(|group| group.spare != spare) else {
            return false;
        };
        for (spare, by) in [(group.spare, -1), (spare, 1)] {
            if let Some(spare) = spare {
                add(&mut self.load, spare.peer, by);
            }
        }
        group.spare = spare;
        if spare.is_some() {
            self.with_spare.insert(id)
        } else {
            self.with_spare.remove(&id)
        };
        true
    }

    /// Stores a report from the leader on `from`. Returns false if the group is unknown or has a newer report.
    pub(super) fn record(&mut self, from: Peer, report: GroupReport) -> bool {
        let Some(group) = self.groups.get_mut(&report.group) else { return false };
        let order = |report: &GroupReport| (report.ballot, report.at.slot);
        if let Some((_, known)) = &group.report
            && known.ballot.era() >= report.ballot.era()
            && (order(known) > order(&report) || known.at.slot > report.at.slot)
        {
            return false;
        }
        count(&mut self.load, group, -1);
        let before = group.report.replace((from, report)).map(|(leader, _)| leader);
        count(&mut self.load, group, 1);
        for one in group.holders().map(Peer::shard) {
            let higher = group.holders().map(Peer::shard).filter(|other| one < *other);
            self.shard_pairs.extend(higher.map(|other| (one, other)));
        }
        group.retry_at = Nanos(0);
        self.unreported.remove(&report.group);
        *self.leads.entry(from).or_default() += 1;
        if let Some(leader) = before {
            self.uncount_leader(leader);
        }
        let members = report.at.configuration.members().iter();
        let storage = members.filter(|member| member.role == MemberRole::Storage).count();
        if storage < MEMBERS_WANTED {
            self.lacking.insert(report.group);
        } else {
            self.lacking.remove(&report.group);
        }
        true
    }

    fn uncount_leader(&mut self, leader: Peer) {
        let leads = self.leads.get_mut(&leader).expect("every lead was counted");
        *leads -= 1;
        if *leads == 0 {
            self.leads.remove(&leader);
        }
    }

    /// Records which table the group belongs to, so that the table's preferred zones for leaders apply to the group.
    pub(crate) fn set_table(&mut self, group: GroupId, table: TableId) {
        self.groups.entry(group).and_modify(|it| it.table = Some(table));
    }

    /// Frees the memory of up to `count` groups. Returns whether more remain.
    pub(super) fn free_some(&mut self, count: usize) -> bool {
        (0..count).for_each(|_| _ = self.groups.pop_last());
        !self.groups.is_empty()
    }

    pub(super) fn get(&self, id: &GroupId) -> Option<&Group> {
        self.groups.get(id)
    }

    pub(super) fn get_mut(&mut self, id: &GroupId) -> Option<&mut Group> {
        self.groups.get_mut(id)
    }

    pub(super) fn ids_from(&self, first: GroupId) -> impl Iterator<Item = GroupId> {
        self.groups.range(first..).map(|(id, _)| *id)
    }

    /// The groups in which fewer than three members have the data, according to their reports.
    pub(super) fn lacking(&self) -> &BTreeSet<GroupId> {
        &self.lacking
    }

    pub(super) fn spare_count(&self) -> usize {
        self.with_spare.len()
    }

    /// The number of groups that the shard leads.
    pub(super) fn led_by(&self, peer: Peer) -> u32 {
        self.leads.get(&peer).copied().unwrap_or(0)
    }

    /// Whether shards with these two numbers can share a group: see `shard_pairs`.
    pub(super) fn may_share_group(&self, one: ShardId, other: ShardId) -> bool {
        one == other || self.shard_pairs.contains(&(one.min(other), one.max(other)))
    }

    /// The newest report about the group.
    #[must_use]
    pub fn report(&self, group: GroupId) -> Option<&GroupReport> {
        self.groups.get(&group)?.report.as_ref().map(|(_, report)| report)
    }

    /// The group's leader, according to the latest report.
    #[must_use]
    pub fn leader(&self, group: GroupId) -> Option<Peer> {
        self.groups.get(&group)?.report.as_ref().map(|(leader, _)| *leader)
    }

    /// The groups that have, or may have, a member on the node with the index `place`. The flag is true if the group is
    /// known to have a member on that node, including one that is still being created. The flag is false if the group
    /// only may have one, because the group's leader has not reported yet or is changing the membership.
    pub(crate) fn held_by(&self, place: usize) -> impl Iterator<Item = (GroupId, bool)> {
        let held = move |(id, group): (&GroupId, &Group)| {
            let here = |peer: Peer| node_of(peer) == place;
            let has_spare = group.spare.is_some_and(|spare| here(spare.peer));
            let Some((_, report)) = &group.report else { return Some((*id, false)) };
            let has_member = report.at.configuration.members().iter().any(|m| here(m.peer));
            match has_member || has_spare {
                true => Some((*id, true)),
                false => report.marks.is_changing().then_some((*id, false)),
            }
        };
        self.groups.iter().filter_map(held)
    }

    /// The new members that are being created, and that their groups have not added yet, each with its group's id.
    pub fn spares(&self) -> impl Iterator<Item = (GroupId, &Spare)> {
        self.with_spare.iter().filter_map(|id| Some((*id, self.groups.get(id)?.spare.as_ref()?)))
    }

    /// Whether a shard may delete its `member`, to which no leader sends entries any more. The shard may do so if the
    /// group is deleted. Otherwise the group must no longer list the member, and three of its members must have the
    /// data again. **Rule (trimming).** A removed replica's files stay until then. In addition, the membership that the
    /// system group has stored must be up to date, because an outdated one could cause the group's members to be
    /// created again. `written` is the slot of that stored membership in the group's log.
    #[must_use]
    pub fn may_drop(&self, group: GroupId, member: MemberId, written: Slot) -> bool {
        let Some(known) = self.groups.get(&group) else { return true };
        let Some((_, report)) = &known.report else { return false };
        let members = report.at.configuration.members();
        let storage = members.iter().filter(|member| member.role == MemberRole::Storage);
        storage.count() >= MEMBERS_WANTED
            && !report.marks.is_incomplete()
            && written >= report.at.slot
            && members.iter().all(|listed| listed.id != member)
            && known.spare.is_none_or(|spare| spare.member != member)
    }

    pub(super) fn members_on(&self, peer: Peer) -> u32 {
        self.load.get(&peer).copied().unwrap_or(0)
    }

    /// The number of members that the node with the index `place` has on its shards whose numbers are `number` or
    /// higher. Members that are still being created count too.
    pub(super) fn members_from(&self, place: usize, number: u16) -> u32 {
        let shards = peer_of(place, ShardId(number))..peer_of(place + 1, ShardId(0));
        self.load.range(shards).map(|(_, members)| members).sum()
    }

    /// The groups for which a drain waits, because the drained node's files may still be one of their three copies of
    /// the data. If the draining node is down, or its disk is full or hangs, its members are removed before their
    /// replacements have the data. Nothing records which groups had a member on that node. So the result has every
    /// group in which fewer than three members have the data. A member whose shard is down or stalled does not count,
    /// because it may never return (**Rule (evidence)**).
    pub fn rebuilding(&self, health: &Health) -> impl Iterator<Item = GroupId> {
        let is_rebuilding = move |group: &Group| {
            // A group that has not reported to this leader of the system group may lack a replica too.
            let Some((_, report)) = &group.report else { return true };
            let has_copy =
                |it: &&Member| it.role == MemberRole::Storage && health.is_working(it.peer);
            report.at.configuration.members().iter().filter(has_copy).count() < MEMBERS_WANTED
        };
        // While all shards with members work, the result needs no pass over all groups.
        let all_work =
            self.load.iter().all(|(peer, members)| *members == 0 || health.is_working(*peer));
        let ids = match all_work {
            true => Vec::from_iter(self.lacking.union(&self.unreported).copied()),
            false => Vec::from_iter(self.groups.keys().copied()),
        };
        ids.into_iter().filter(move |id| self.groups.get(id).is_some_and(is_rebuilding))
    }
}
