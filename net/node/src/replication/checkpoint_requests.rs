//! Asks a group's replicas for checkpoints that a split or a full WAL waits for.

use forebay_core::ids::Slot;
use forebay_core::message::peer::{SLOT_MAX, SnapshotAsk};
use forebay_core::paxos::{At, MemberId, MemberRole};
use forebay_core::time::Nanos;
use forebay_storage::store::{GroupOrdinal, Store};

use super::member::Members;
use crate::link::Links;

/// Between two requests for a checkpoint. The first may have met one that began too early.
const AGAIN_NANOS: u64 = 5 * Nanos::PER_SECOND;

/// When replicas were last asked.
#[derive(Debug, Default)]
pub(super) struct CheckpointRequests {
    for_splits: Vec<(GroupOrdinal, Nanos)>,
    for_wal: Option<Nanos>,
}

impl CheckpointRequests {
    /// Has the group's replicas write the checkpoints that a split waits for.
    pub(super) fn send_for_split(
        &mut self,
        members: &Members,
        links: &mut Links,
        store: &mut Store,
        group: GroupOrdinal,
        since: Slot,
        now: Nanos,
    ) {
        self.for_splits.retain(|(_, at)| now < *at + AGAIN_NANOS);
        if self.for_splits.iter().any(|(known, _)| *known == group) {
            return;
        }
        self.for_splits.push((group, now));
        let (member, at) = (members.get(group), At { now, liveness: &members.liveness, random: 0 });
        for id in member.replica.without_checkpoint(since, at) {
            match id == member.id {
                true => store.checkpointer.want(),
                false => request(members, links, group, id),
            }
        }
    }

    /// Has other replicas write checkpoints for the groups whose entries fill this shard's WAL. An entry leaves only
    /// when two checkpoints contain it, and a shard with a larger WAL or fewer writes might wait for its timer.
    pub(super) fn send_for_wal(
        &mut self,
        members: &Members,
        links: &mut Links,
        store: &Store,
        now: Nanos,
    ) {
        if !store.compactor.is_any_history_full(&store.groups)
            || self.for_wal.is_some_and(|at| now < at + AGAIN_NANOS)
        {
            return;
        }
        self.for_wal = Some(now);
        for group in (0..members.list.len() as u32).map(GroupOrdinal) {
            let Some(member) = members.list[group.0 as usize].as_deref() else { continue };
            let known = member.replica.configuration().filter(|_| !store.may_keep(group));
            for other in known.iter().flat_map(|known| known.configuration.members()) {
                if other.id != member.id && other.role == MemberRole::Storage {
                    request(members, links, group, other.id);
                }
            }
        }
    }
}

fn request(members: &Members, links: &mut Links, group: GroupOrdinal, id: MemberId) {
    let Some((route, peer)) = members.route_to(group, id) else { return };
    // No checkpoint has this slot: so a new one begins there, and no transfer.
    let ask = SnapshotAsk {
        group: route.group.0,
        from: route.from.0,
        to: route.to.0,
        transfer: 0,
        at_least: SLOT_MAX,
        part: 0,
        after: &[],
    };
    links.send_large(peer, &ask);
}
