//! Drives single-member groups without a shard, for engine benchmarks, tests and fuzz targets.
//!
//! It makes the same calls as a replica (stage, propose, persist, choose, trim), so it uses the production
//! write path. One member needs no election, and a durable entry is chosen. It logs no leader's no-op, so a
//! replica takes over only what a checkpoint contains.

use forebay_core::ids::{Ballot, Slot};
use forebay_core::liveness::Peer;
use forebay_core::paxos::{Az, Configuration, EntryKind, MemberId, MemberRole, PersistId};

use super::{
    AcceptedEntry, GroupDescriptor, GroupOrdinal, Groups, MemberDescriptor, Refused, Store, Ticket,
};

/// Of the members that are made here.
const MEMBER: MemberId = MemberId(u64::MAX);

/// Creates a group of one member. It takes writes at once.
///
/// # Errors
/// Returns [`Refused`] if the store rejects the request; nothing has changed then.
pub fn create(
    store: &mut Store,
    descriptor: GroupDescriptor<'_>,
) -> Result<(GroupOrdinal, Ticket), Refused> {
    store.groups.set_standalone();
    let configuration = Configuration::bootstrap(&[(MEMBER, Peer(0), Az(0))], 1);
    store.create_member(MemberDescriptor {
        group: descriptor.id,
        member: MEMBER,
        role: MemberRole::Storage,
        configuration: Some(configuration.expect("it keeps state")),
        payload: descriptor.payload,
    })
}

/// Begins a put, or a delete. It is done when [`Groups::applied_slot`] has reached its slot.
///
/// # Errors
/// Returns [`Refused`] if the store rejects the request; nothing has changed then.
pub fn write(
    store: &mut Store,
    group: GroupOrdinal,
    key: &[u8],
    item: Option<&[u8]>,
) -> Result<Slot, Refused> {
    let handle = store.stage(group, key, item)?;
    let member = store.groups.member(group);
    let (slot, ballot) = (member.last().next(), member.promised.max(Ballot(1)));
    store.memtable.propose(handle, slot);
    let entry =
        AcceptedEntry { kind: EntryKind::Data, handle, configuration: None, origin: ballot };
    store.persist_entries(group, PersistId(slot.0), ballot, (slot, slot), |_| entry);
    Ok(slot)
}

/// Chooses what is durable, and trims what checkpoints have: after [`Store::disk_done`]. What the store
/// reports of other groups is left for their replicas.
pub fn advance(store: &mut Store) {
    let (persisted, checkpointed) = store.reports.extract(|group| leads(&store.groups, group));
    for (group, persisted) in persisted {
        if !store.groups.get(group).dropped {
            store.choose(group, Slot(persisted.0));
        }
    }
    for (group, slot) in checkpointed {
        if !store.groups.get(group).dropped && slot > store.groups.trimmed_slot(group) {
            store.groups.trim(group, slot);
        }
    }
    store.reports.forget_applied(|group| leads(&store.groups, group));
}

/// Chooses what recovery has found: after [`super::open`].
pub fn resume(store: &mut Store) {
    let groups: Vec<_> = store.groups.members().filter(|(_, id, _)| *id == MEMBER).collect();
    for (group, ..) in groups {
        store.groups.set_standalone();
        store.choose(group, store.groups.member(group).last());
        store.reports.note_checkpointed(group, store.groups.get(group).checkpoint_slot);
    }
    advance(store);
}

fn leads(groups: &Groups, group: GroupOrdinal) -> bool {
    groups.member(group).id == MEMBER
}
