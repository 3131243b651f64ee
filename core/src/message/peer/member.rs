//! The messages that create, change and drop members. They pass between the system group's leader,
//! each group's leader, and the shards that hold members.
//!
//! ```text
//!   system group's leader        group's leader            shard of the new member
//!     │ Watch ───────────────────────►│                         │
//!     │◄───────────────────── Report ─┤  {A B C}, C unreached   │
//!     │ Noted ───────────────────────►│                         │
//!     │ Create{d} ──────────────────────────────────────────────► │ an empty log replica
//!     │◄─────────────────────────────────────────── Created{d} ── │
//!     │ Remove{C} ───────────────────►│ {A B}                   │
//!     │ Add{d} ──────────────────────►│ {A B d} ── its log ─────► │
//!     │ Promote{d} ──────────────────►│ a snapshot, its log ────► │
//!     │                               │ {A B D}                 │
//! ```
//!
//! **After a split.** Each shard with a member of either half reports that partition until the
//! system group's leader has recorded it:
//!
//! ```text
//!   shard with a member ─ Partition ─► system group's leader: an item, chosen
//!                       ◄─ Recorded ─┘
//! ```
//!
//! **Moving a live member.** The old member is removed only after the new one has its state, so the
//! group always has three storage replicas:
//!
//! ```text
//!     │ Create{d} ──────────────────────────────────────────────► │
//!     │ Learn{d} ────────────────────►│ {A B C} d ─ its log ──► │   no vote yet
//!     │ Promote{d} ──────────────────►│ {A B C D}               │
//!     │ HandOver{B}, if A leads ─────►│                         │
//!     │ Remove{A} ───────────────────►│ {B C D}                 │
//! ```
//!
//! Every step may be lost, duplicated or late. The sender repeats a step until a report shows its
//! result, and the receiver performs it only once. A command to a group's leader names the slot of
//! the configuration that it was planned for, and is ignored under any other.
//!
//! A group that was created by a split may list a member that does not exist yet, because its shard
//! has not yet passed the split in the parent's log. So Absent proves nothing about such a member
//! until the shard has been asked with Unborn:
//!
//! ```text
//!   child's leader ── an entry ──► shard: no such member      has an ancestor's member here passed the split?
//!                  ◄── Absent ────                            yes, or there is none: it will never be there
//!                  ── Unborn ────►                            no: it will be
//!                  ◄── Absent{split} ── only if it never will
//! ```
//!
//! | field | used by |
//! |---|---|
//! | `group` | all except Watch and Topology |
//! | `member` | Create, Created, Occupied, Add, Learn, Remove, Promote, Demote, SetAz, Holds, Drop, Absent, Unborn |
//! | `slot` | commands to a leader: the expected configuration; Noted, Holds: a configuration's slot; Topology: nodes; others: a split's slot |
//! | `ballot` | Report, Noted; Watch: the system group's ballot; Topology: the list's mark, 0 from 3cbff81; Unborn: an epoch |
//! | `peer` | Add, Learn, HandOver; Unsettled: the asking shard |
//! | `az` | Add, Learn, SetAz |
//! | `marks` | Report, Noted: bits 0 to 6 unreachable and bits 8 to 14 lost members, by index; bit 16 a change is in progress; bit 17 a storage replica is incomplete |
//! | `body` | Create: a payload; Report: a configuration; Topology: JSON, or nothing; Unborn, Unsettled: the other half |
//!
//! Unborn's body continues with the table's id and the child's first key. Partition uses only its body, a bare
//! [`PartitionRecord`]. Recorded has the epoch in `ballot`. DiskFull has the claim in `ballot`, or `u64::MAX`, and the
//! longest extent in `slot`, or 0. Stalled has the fault in `az`, and the duration in `member`. Loads has the disk's
//! free space in `ballot`, its size or 0 in `member`, the drive in `az`, and the [loads](super::load) in its body.
//!
//! Unused fields are zero, and receivers ignore them.

use rkyv::with::InlineAsBox;
use rkyv::{Archive, Serialize};

use super::error::PeerError;
use super::group::SLOT_MAX;
use super::load::{self, GroupLoad};
use super::marks::Marks;
use super::table::DESCRIPTION_BYTES_MAX;
use crate::ids::{Ballot, GroupId, Slot, TableId};
use crate::liveness::Peer;
use crate::paxos::{Az, ConfigurationAt, MemberId};
use crate::routing::{PartitionRecord, Separator};
use crate::space::Claim;
use crate::split::Origin;

/// What a group's leader says of its members.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct GroupReport {
    /// The group.
    pub group: GroupId,
    /// Under which the sender leads.
    pub ballot: Ballot,
    /// The members, by the newest configuration that is chosen.
    pub at: ConfigurationAt,
    /// What the leader knows of each member.
    pub marks: Marks,
}

/// Why a disk stalls its shard. The numbers are the wire's.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum DiskFault {
    /// It has no space for the entries of the shard's leaders.
    Full = 1,
    /// It does not complete an operation.
    Hung = 2,
}

/// A report or an order about a group's members.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum MemberStep {
    /// "I lead the system group: report to me."
    Watch {
        /// Under which.
        ballot: Ballot,
    },
    /// What a group's leader knows of its members.
    Report(GroupReport),
    /// The report was taken in.
    Noted {
        /// Of which group.
        group: GroupId,
        /// The report's.
        ballot: Ballot,
        /// The report's.
        slot: Slot,
        /// The report's.
        marks: Marks,
    },
    /// Create an empty log replica, which will be added to the group.
    Create {
        /// Of which group.
        group: GroupId,
        /// Fresh and random.
        member: MemberId,
        /// What the shard keeps with the group.
        payload: Vec<u8>,
    },
    /// It exists durably.
    Created {
        /// Of which group.
        group: GroupId,
        /// Which.
        member: MemberId,
    },
    /// The shard still has an earlier member of the group, which it must keep for the moment.
    Occupied {
        /// Of which group.
        group: GroupId,
        /// The one that it has.
        member: MemberId,
    },
    /// Add this log replica to your group.
    Add {
        /// To which group.
        group: GroupId,
        /// Of the configuration that this was planned with.
        slot: Slot,
        /// Which.
        member: MemberId,
        /// The shard that holds it.
        peer: Peer,
        /// Where its node stands.
        az: Az,
    },
    /// Remove this member from your group, if you do not hear it either, or three others have the state.
    Remove {
        /// From which group.
        group: GroupId,
        /// Of the configuration that this was planned with.
        slot: Slot,
        /// Which.
        member: MemberId,
    },
    /// Make this log replica a storage replica: let it have a snapshot, and promote it when it has
    /// caught up.
    Promote {
        /// In which group.
        group: GroupId,
        /// Of the configuration that this was planned with.
        slot: Slot,
        /// Which.
        member: MemberId,
    },
    /// This shard has a member that belongs to no group that it hears of. May it go?
    Holds {
        /// Of which group.
        group: GroupId,
        /// Which.
        member: MemberId,
        /// Of the newest configuration that it knows to be chosen.
        slot: Slot,
    },
    /// Nobody needs that member any more.
    Drop {
        /// Of which group.
        group: GroupId,
        /// Which.
        member: MemberId,
    },
    /// You wrote to a member that this shard does not have.
    Absent {
        /// Of which group.
        group: GroupId,
        /// Which.
        member: MemberId,
        /// It will not have it by passing the split at this slot either; 0: nobody asked.
        split: Slot,
    },
    /// The nodes of the cluster as the sender knows them.
    Topology {
        /// How many they are. They are never fewer: places are not used again.
        nodes: u64,
        /// Another one for every other list; 0 from a program that goes by length alone.
        mark: u64,
        /// All of them; empty if the receiver shall ask for them.
        json: Vec<u8>,
    },
    /// That member of a child, which your shard does not have: unless you may have it yet by passing the split,
    /// say Absent once more.
    Unborn {
        /// The child.
        group: GroupId,
        /// Which.
        member: MemberId,
        /// How the child began.
        origin: Origin,
        /// The child's table and first key, by which a shard finds an earlier ancestor.
        start: Option<(TableId, Separator)>,
    },
    /// This shard keeps the group's log for a split, and has no member of the child: have two of the child's storage
    /// replicas durable roots of their own?
    Unsettled {
        /// The group.
        group: GroupId,
        /// Of the split.
        slot: Slot,
        /// What left it there.
        child: GroupId,
        /// To whom the answer goes.
        caller: Peer,
    },
    /// They have.
    Settled {
        /// The group that was divided.
        group: GroupId,
        /// Of the split.
        slot: Slot,
    },
    /// Let the member on that shard lead your group: it leads less than you do.
    HandOver {
        /// Which group.
        group: GroupId,
        /// Of the configuration that this was planned with.
        slot: Slot,
        /// The shard.
        to: Peer,
    },
    /// What this shard's member of a divided group knows of its partition.
    Partition(Box<PartitionRecord>),
    /// The system group has written the partition down, and describes its table so.
    Recorded {
        /// Its group.
        group: GroupId,
        /// Of what is written down.
        epoch: u64,
    },
    /// The sender's drive has failed, so it takes no members. It repeats this while that lasts.
    NoDrive,
    /// The sender cannot follow its leaders. It repeats this while that lasts.
    Stalled {
        /// The cause.
        fault: DiskFault,
        /// The duration so far.
        nanos: u64,
    },
    /// A router cannot connect to the receiver.
    RouterFails {
        /// Its random id, in the field `member`.
        router: u64,
    },
    /// Routers cannot connect to the sender, which repeats this while that lasts. Since the same version.
    Unreachable {
        /// How many, in the field `az`.
        routers: u16,
    },
    /// The sender's disk is full. It repeats this while that lasts.
    DiskFull {
        /// It has no space for this claim, or a lower one. None: small entries still fit into its file.
        rejected: Option<Claim>,
        /// Its free space is so fragmented that it takes no puts of more blocks.
        run_blocks_max: Option<u16>,
    },
    /// Add this log replica to your group, without a vote: it is to take another member's place.
    Learn {
        /// To which group.
        group: GroupId,
        /// Of the configuration that this was planned with.
        slot: Slot,
        /// Which.
        member: MemberId,
        /// The shard that holds it.
        peer: Peer,
        /// Where its node stands.
        az: Az,
    },
    /// What some of the groups weigh that this shard leads.
    Loads {
        /// On the disk of the sender; None: it does not know.
        room_bytes: Option<u64>,
        /// The size of that disk. None if the sender does not know it.
        drive_bytes: Option<u64>,
        /// The lowest number among the node's shards on that disk.
        drive: u16,
        /// Some groups.
        loads: Vec<GroupLoad>,
    },
    /// The node of this member of your group stands in another AZ now.
    SetAz {
        /// Of which group.
        group: GroupId,
        /// Of the configuration that this was planned with.
        slot: Slot,
        /// Which.
        member: MemberId,
        /// Where.
        az: Az,
    },
    /// Make a learner of this storage replica, whose node is in maintenance.
    Demote {
        /// In which group.
        group: GroupId,
        /// Of the configuration that this was planned with.
        slot: Slot,
        /// Which.
        member: MemberId,
    },
}

/// The layout on the wire.
#[derive(Debug, Archive, Serialize)]
pub struct MemberFrame<'a> {
    step: u8,
    az: u16,
    marks: u32,
    peer: u32,
    group: u64,
    member: u64,
    slot: u64,
    ballot: u64,
    #[rkyv(with = InlineAsBox)]
    body: &'a [u8],
}

impl MemberStep {
    /// Its bytes are `scratch`'s as long as the frame is.
    #[must_use]
    pub fn frame<'a>(&'a self, scratch: &'a mut Vec<u8>) -> MemberFrame<'a> {
        let mut frame = MemberFrame {
            step: 0,
            az: 0,
            marks: 0,
            peer: 0,
            group: 0,
            member: 0,
            slot: 0,
            ballot: 0,
            body: &[],
        };
        let mut of = |step, group: &GroupId, member: &MemberId| {
            (frame.step, frame.group, frame.member) = (step, group.0, member.0);
        };
        match self {
            MemberStep::Watch { ballot } => (frame.step, frame.ballot) = (1, ballot.0),
            MemberStep::Report(report) => {
                of(2, &report.group, &MemberId(0));
                scratch.clear();
                report.at.encode(scratch);
                frame.body = scratch;
                (frame.ballot, frame.marks) = (report.ballot.0, report.marks.0);
            }
            MemberStep::Noted { group, ballot, slot, marks } => {
                of(3, group, &MemberId(0));
                (frame.ballot, frame.slot, frame.marks) = (ballot.0, slot.0, marks.0);
            }
            MemberStep::Create { group, member, payload } => {
                of(4, group, member);
                frame.body = payload;
            }
            MemberStep::Created { group, member } => of(5, group, member),
            MemberStep::Occupied { group, member } => of(6, group, member),
            MemberStep::Add { group, slot, member, peer, az } => {
                of(7, group, member);
                (frame.slot, frame.peer, frame.az) = (slot.0, peer.0, az.0);
            }
            MemberStep::Remove { group, slot, member } => {
                of(8, group, member);
                frame.slot = slot.0;
            }
            MemberStep::Promote { group, slot, member } => {
                of(9, group, member);
                frame.slot = slot.0;
            }
            MemberStep::Demote { group, slot, member } => {
                of(23, group, member);
                frame.slot = slot.0;
            }
            MemberStep::Holds { group, member, slot } => {
                of(10, group, member);
                frame.slot = slot.0;
            }
            MemberStep::Drop { group, member } => of(11, group, member),
            MemberStep::Absent { group, member, split } => {
                of(12, group, member);
                frame.slot = split.0;
            }
            MemberStep::Topology { nodes, mark, json } => {
                (frame.step, frame.slot, frame.ballot) = (13, *nodes, *mark);
                frame.body = json;
            }
            MemberStep::Unborn { group, member, origin, start } => {
                of(14, group, member);
                (frame.slot, frame.ballot) = (origin.slot.0, origin.epoch);
                group_bytes(origin.parent, scratch);
                if let Some((table, first)) = start {
                    scratch.extend_from_slice(&table.0.to_le_bytes());
                    scratch.extend_from_slice(first.as_bytes());
                }
                frame.body = scratch;
            }
            MemberStep::Unsettled { group, slot, child, caller } => {
                of(15, group, &MemberId(0));
                (frame.slot, frame.peer) = (slot.0, caller.0);
                frame.body = group_bytes(*child, scratch);
            }
            MemberStep::Settled { group, slot } => {
                of(16, group, &MemberId(0));
                frame.slot = slot.0;
            }
            MemberStep::HandOver { group, slot, to } => {
                of(17, group, &MemberId(0));
                (frame.slot, frame.peer) = (slot.0, to.0);
            }
            MemberStep::Partition(record) => {
                *scratch = record.to_bare_bytes();
                (frame.step, frame.body) = (18, scratch);
            }
            MemberStep::Recorded { group, epoch } => {
                of(19, group, &MemberId(0));
                frame.ballot = *epoch;
            }
            MemberStep::NoDrive => frame.step = 30,
            MemberStep::Stalled { fault, nanos } => {
                (frame.step, frame.az, frame.member) = (31, *fault as u16, *nanos);
            }
            MemberStep::RouterFails { router } => (frame.step, frame.member) = (40, *router),
            MemberStep::Unreachable { routers } => (frame.step, frame.az) = (41, *routers),
            MemberStep::DiskFull { rejected, run_blocks_max } => {
                frame.slot = run_blocks_max.map_or(0, u64::from);
                (frame.step, frame.ballot) = (24, rejected.map_or(u64::MAX, |it| it as u64));
            }
            MemberStep::Learn { group, slot, member, peer, az } => {
                of(20, group, member);
                (frame.slot, frame.peer, frame.az) = (slot.0, peer.0, az.0);
            }
            MemberStep::Loads { room_bytes, drive_bytes, drive, loads } => {
                (frame.az, frame.member) = (*drive, drive_bytes.unwrap_or(0));
                load::encode(loads, scratch);
                (frame.step, frame.ballot, frame.body) =
                    (21, room_bytes.unwrap_or(UNKNOWN), scratch);
            }
            MemberStep::SetAz { group, slot, member, az } => {
                of(22, group, member);
                (frame.slot, frame.az) = (slot.0, az.0);
            }
        }
        frame
    }
}

/// Room that nobody knows.
const UNKNOWN: u64 = u64::MAX;

fn group_bytes(group: GroupId, scratch: &mut Vec<u8>) -> &[u8] {
    scratch.clear();
    scratch.extend_from_slice(&group.0.to_le_bytes());
    scratch
}

impl ArchivedMemberFrame<'_> {
    /// The other group of a split.
    fn other_group(&self) -> Result<GroupId, PeerError> {
        let (body, expected): (&[u8], _) = (&self.body, 8);
        let none = PeerError::EntryBytes { expected, found: body.len() };
        Ok(GroupId(u64::from_le_bytes(body.try_into().map_err(|_| none)?)))
    }

    /// The body of [`MemberStep::Unborn`], if it has the child's start.
    fn parent_and_start(&self) -> Option<(GroupId, (TableId, Separator))> {
        let (parent, rest) = self.body.split_first_chunk()?;
        let (table, first) = rest.split_first_chunk()?;
        let start = (TableId(u64::from_le_bytes(*table)), Separator::from_bytes(first)?);
        Some((GroupId(u64::from_le_bytes(*parent)), start))
    }

    /// What it says. A payload and a topology are only bounded yet.
    ///
    /// # Errors
    /// If it is no step, or a number or a configuration in it is none.
    pub fn to_step(&self) -> Result<MemberStep, PeerError> {
        let (count, max) = (self.body.len(), DESCRIPTION_BYTES_MAX);
        if count > max {
            return Err(PeerError::TooMany { what: "bytes of a member's step", count, max });
        }
        let slot = self.slot.to_native();
        if slot > SLOT_MAX {
            return Err(PeerError::Slot { what: "slot of a member's step", slot });
        }
        let (group, member) = (GroupId(self.group.to_native()), MemberId(self.member.to_native()));
        let (slot, ballot) = (Slot(slot), Ballot(self.ballot.to_native()));
        let marks = Marks(self.marks.to_native());
        Ok(match self.step {
            1 => MemberStep::Watch { ballot },
            2 => {
                let at = ConfigurationAt::decode(&self.body).filter(|at| at.slot.0 <= SLOT_MAX);
                let at = at.ok_or(PeerError::Configuration { bytes: count })?;
                MemberStep::Report(GroupReport { group, ballot, at, marks })
            }
            3 => MemberStep::Noted { group, ballot, slot, marks },
            4 => MemberStep::Create { group, member, payload: self.body.to_vec() },
            5 => MemberStep::Created { group, member },
            6 => MemberStep::Occupied { group, member },
            7 => {
                let (peer, az) = (Peer(self.peer.to_native()), Az(self.az.to_native()));
                MemberStep::Add { group, slot, member, peer, az }
            }
            8 => MemberStep::Remove { group, slot, member },
            9 => MemberStep::Promote { group, slot, member },
            10 => MemberStep::Holds { group, member, slot },
            11 => MemberStep::Drop { group, member },
            12 => MemberStep::Absent { group, member, split: slot },
            13 => {
                let (nodes, mark) = (slot.0, ballot.0);
                MemberStep::Topology { nodes, mark, json: self.body.to_vec() }
            }
            14 => {
                let (parent, start) = match self.parent_and_start() {
                    Some((parent, start)) => (parent, Some(start)),
                    None => (self.other_group()?, None),
                };
                let origin = Origin { parent, slot, epoch: ballot.0 };
                MemberStep::Unborn { group, member, origin, start }
            }
            15 => {
                let (child, caller) = (self.other_group()?, Peer(self.peer.to_native()));
                MemberStep::Unsettled { group, slot, child, caller }
            }
            16 => MemberStep::Settled { group, slot },
            17 => MemberStep::HandOver { group, slot, to: Peer(self.peer.to_native()) },
            18 => {
                let record = PartitionRecord::from_bare_bytes(&self.body);
                let record = record.filter(|record| record.members.slot.0 <= SLOT_MAX);
                MemberStep::Partition(Box::new(
                    record.ok_or(PeerError::Partition { bytes: count })?,
                ))
            }
            19 => MemberStep::Recorded { group, epoch: ballot.0 },
            30 => MemberStep::NoDrive,
            31 => {
                let is_full = self.az.to_native() == DiskFault::Full as u16;
                let fault = if is_full { DiskFault::Full } else { DiskFault::Hung };
                MemberStep::Stalled { fault, nanos: member.0 }
            }
            40 => MemberStep::RouterFails { router: member.0 },
            41 => MemberStep::Unreachable { routers: self.az.to_native() },
            24 => {
                let rejected = Claim::REJECTABLE.into_iter().find(|it| *it as u64 == ballot.0);
                let run_blocks_max = u16::try_from(self.slot.to_native()).ok().filter(|it| *it > 0);
                MemberStep::DiskFull { rejected, run_blocks_max }
            }
            20 => {
                let (peer, az) = (Peer(self.peer.to_native()), Az(self.az.to_native()));
                MemberStep::Learn { group, slot, member, peer, az }
            }
            21 => {
                let room_bytes = Some(ballot.0).filter(|room| *room != UNKNOWN);
                let drive = self.az.to_native();
                let drive_bytes = Some(member.0).filter(|bytes| *bytes > 0);
                MemberStep::Loads {
                    room_bytes,
                    drive_bytes,
                    drive,
                    loads: load::decode(&self.body)?,
                }
            }
            22 => MemberStep::SetAz { group, slot, member, az: Az(self.az.to_native()) },
            23 => MemberStep::Demote { group, slot, member },
            number => {
                let number = u16::from(number);
                return Err(PeerError::Number { what: "step of a member", number });
            }
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ids::TableId;
    use crate::message::peer::{PeerFrame, PeerKind, decode};
    use crate::paxos::Configuration;
    use crate::routing::KeyRange;

    fn configuration() -> ConfigurationAt {
        let members = [(MemberId(7), Peer(5), Az(6)), (MemberId(8), Peer(9), Az(1))];
        let configuration = Configuration::bootstrap(&members, 3).unwrap();
        ConfigurationAt { slot: Slot(12), configuration }
    }

    fn partition() -> PartitionRecord {
        PartitionRecord {
            table: TableId(1),
            range: KeyRange::of_hashes(1 << 40, u64::MAX),
            epoch: 2,
            group: GroupId(3),
            ballot: Ballot(0),
            members: configuration(),
            addresses: Vec::new(),
        }
    }

    fn all() -> Vec<MemberStep> {
        let (group, member, slot) = (GroupId(3), MemberId(4), Slot(5));
        let mut marks = Marks::default();
        marks.set_unreached(1);
        marks.set_lost(0);
        marks.set_changing();
        vec![
            MemberStep::Watch { ballot: Ballot(6) },
            MemberStep::Report(GroupReport {
                group,
                ballot: Ballot(6),
                at: configuration(),
                marks,
            }),
            MemberStep::Noted { group, ballot: Ballot(6), slot, marks },
            MemberStep::Create { group, member, payload: b"payload".to_vec() },
            MemberStep::Created { group, member },
            MemberStep::Occupied { group, member },
            MemberStep::Add { group, slot, member, peer: Peer(256), az: Az(2) },
            MemberStep::Remove { group, slot, member },
            MemberStep::Promote { group, slot, member },
            MemberStep::Holds { group, member, slot },
            MemberStep::Drop { group, member },
            MemberStep::Absent { group, member, split: Slot(0) },
            MemberStep::Absent { group, member, split: slot },
            MemberStep::Topology { nodes: 4, mark: 5, json: b"{}".to_vec() },
            MemberStep::Unborn {
                group,
                member,
                origin: Origin { parent: GroupId(8), slot, epoch: 9 },
                start: None,
            },
            MemberStep::Unborn {
                group,
                member,
                origin: Origin { parent: GroupId(8), slot, epoch: 9 },
                start: Some((TableId(3), Separator::before_hash(4))),
            },
            MemberStep::Unsettled { group, slot, child: GroupId(8), caller: Peer(7) },
            MemberStep::Settled { group, slot },
            MemberStep::HandOver { group, slot, to: Peer(7) },
            MemberStep::Partition(Box::new(partition())),
            MemberStep::Recorded { group, epoch: u64::MAX },
            MemberStep::DiskFull { rejected: Some(Claim::Deletion), run_blocks_max: None },
            MemberStep::DiskFull { rejected: None, run_blocks_max: Some(7) },
            MemberStep::NoDrive,
            MemberStep::Stalled { fault: DiskFault::Full, nanos: 3 },
            MemberStep::Stalled { fault: DiskFault::Hung, nanos: u64::MAX },
            MemberStep::RouterFails { router: u64::MAX },
            MemberStep::Unreachable { routers: 2 },
            MemberStep::Learn { group, slot, member, peer: Peer(256), az: Az(2) },
            MemberStep::SetAz { group, slot, member, az: Az(2) },
            MemberStep::Demote { group, slot, member },
            MemberStep::Loads { room_bytes: None, drive_bytes: None, drive: 0, loads: Vec::new() },
            MemberStep::Loads {
                room_bytes: Some(1 << 40),
                drive_bytes: Some(1 << 41),
                drive: 3,
                loads: vec![GroupLoad { group, bytes: 5, units: 6 }, GroupLoad::default()],
            },
        ]
    }

    fn bytes_of(step: &MemberStep) -> rkyv::util::AlignedVec {
        let mut scratch = Vec::new();
        rkyv::to_bytes::<rkyv::rancor::Failure>(&step.frame(&mut scratch)).unwrap()
    }

    #[test]
    fn every_step_arrives_as_it_was_sent() {
        for step in all() {
            let bytes = bytes_of(&step);
            let kind = PeerKind::MemberStep;
            let frame = decode(kind as u16, kind.version(), &bytes).unwrap();
            let PeerFrame::Member(found) = frame else { panic!("{frame:?}") };
            assert_eq!(found, step);
        }
    }

    #[test]
    fn golden_bytes_of_a_list_of_nodes() {
        let step = MemberStep::Topology { nodes: 4, mark: 0, json: b"{}".to_vec() };
        let hex: String = bytes_of(&step).iter().map(|byte| format!("{byte:02x}")).collect();
        let golden = concat!(
            "7b7d000000000000", // the list
            "0d000000",         // step, az
            "00000000",         // marks
            "00000000",         // peer
            "00000000",
            "0000000000000000", // group
            "0000000000000000", // member
            "0400000000000000", // slot: nodes
            "0000000000000000", // ballot: the list's mark
            "c8ffffff02000000", // body: 56 back, and its length
        );
        assert_eq!(hex, golden);
    }

    #[test]
    fn marks_are_kept_apart() {
        let mut marks = Marks::default();
        marks.set_unreached(2);
        marks.set_lost(6);
        assert!(marks.is_unreached(2) && marks.is_lost(6) && !marks.is_changing());
        assert!(!marks.is_unreached(6) && !marks.is_lost(2));
    }

    #[test]
    fn what_is_no_step_is_refused() {
        let mut scratch = Vec::new();
        let good = MemberStep::Watch { ballot: Ballot(1) };
        let broken = |change: fn(&mut MemberFrame<'_>), scratch: &mut Vec<u8>| {
            let mut frame = good.frame(scratch);
            change(&mut frame);
            let bytes = rkyv::to_bytes::<rkyv::rancor::Failure>(&frame).unwrap();
            let kind = PeerKind::MemberStep;
            decode(kind as u16, kind.version(), &bytes).map(drop).unwrap_err()
        };
        let number = PeerError::Number { what: "step of a member", number: 99 };
        assert_eq!(broken(|frame| frame.step = 99, &mut scratch), number);
        let slot = broken(|frame| frame.slot = SLOT_MAX + 1, &mut scratch);
        assert!(matches!(slot, PeerError::Slot { .. }), "{slot}");
        let none = PeerError::Configuration { bytes: 0 };
        assert_eq!(broken(|frame| frame.step = 2, &mut scratch), none);
        let no_group = PeerError::EntryBytes { expected: 8, found: 0 };
        assert_eq!(broken(|frame| frame.step = 14, &mut scratch), no_group);
        let none = PeerError::Partition { bytes: 0 };
        assert_eq!(broken(|frame| frame.step = 18, &mut scratch), none);
    }
}
