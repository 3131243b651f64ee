//! Entries that a follower receives: staged at once, or buffered until the store admits them.
//!
//! ```text
//!   Accept 12..=40 ─► staged 12..=31 ─► replica          the store admits no more
//!                     32..=40 ┐
//!   Accept 41..=60 ───────────┴─► buffered in order ─► staged as the checkpoint frees space
//!          └─ its chosen slot ─► replica, at once: applying frees space too
//! ```
//!
//! A follower admits entries at the pace of its own checkpoint. If it dropped the excess, the leader would have
//! to read those entries from its WAL and resend them, and the follower would fall further behind. The buffer
//! holds twice the flow-control window ([`super::flow`]). Tables within their share get a quarter more, for
//! their leaders' credit. Beyond that, messages are dropped. The link itself never waits.
//!
//! A member with buffered entries reports no gap to its leader. Entries after a gap are dropped, because the replica
//! would reject them. They would fill the buffer and use up the checkpoint's pace, and so cause the next gap.
//!
//! The slowest shard always has buffered entries. They would take all the space that its checkpoint frees, and the
//! partitions that it leads would stand still. So its leaders go first whenever they have had less than a third.

use std::collections::VecDeque;
use std::ops::Range;

use forebay_core::admission::Units;
use forebay_core::entry;
use forebay_core::ids::{Ballot, GroupId, Slot};
use forebay_core::liveness::Peer;
use forebay_core::message::peer::Entry;
use forebay_core::paxos::{
    Configuration, EntryKind, Handle, Input, MemberId, Message, Offered, Payload,
};
use forebay_core::space::Claim;
use forebay_core::split::Split;
use forebay_core::time::Nanos;
use forebay_storage::store::{GroupOrdinal, Refused, Store};

use super::Proposal;
use super::followers::GROUPS_AT_ONCE;
use super::member::{A_MEMBER, Members, emptied};

/// With three replicas, a shard takes so many bytes as a follower for each that it writes as a leader.
const FOLLOWED_PER_LED: i64 = 2;
/// The most that leaders or followers can save, which bounds the wait of the other side.
const SURPLUS_BYTES_MAX: i64 = 256 << 10;

/// A buffered Accept.
#[derive(Debug)]
pub(super) struct Late {
    from: MemberId,
    peer: Peer,
    /// The sender's incarnation.
    incarnation: u64,
    message: Message,
    entries: VecDeque<(Slot, EntryKind, Ballot, Range<usize>)>,
    bytes: Vec<u8>,
}

/// The result of staging a message's entries.
struct Staged {
    /// So many were handed to the replica.
    taken: usize,
    /// There was no room for the next one.
    is_full: bool,
}

/// The buffer accounting of all members.
#[derive(Debug, Default)]
pub(super) struct Arrivals {
    /// Those with entries that wait.
    late: VecDeque<GroupOrdinal>,
    late_bytes: usize,
    /// Approximate write units of the entries staged since the last call.
    taken_in: Units,
    /// What followers have staged beyond their share; negative if the leaders are ahead.
    surplus_bytes: i64,
}

impl Arrivals {
    fn count_staged(&mut self, bytes: usize, units: Units) {
        self.taken_in += units;
        self.surplus_bytes = (self.surplus_bytes + bytes as i64).min(SURPLUS_BYTES_MAX);
    }
}

fn ballot_of(message: &Message) -> Option<Ballot> {
    match message {
        Message::Accept { ballot, .. } | Message::Chosen { ballot, .. } => Some(*ballot),
        _ => None,
    }
}

/// Whether the message is an Accept that does not continue the slots up to `last`.
fn leaves_gap(message: &Message, last: Slot) -> bool {
    matches!(message, Message::Accept { first, .. } if *first > last.next())
}

/// The rest of an Accept, of which so many entries were taken.
fn after(message: &Message, taken: usize) -> Message {
    let mut rest = message.clone();
    if let Message::Accept { first, .. } = &mut rest {
        *first = Slot(first.0 + taken as u64);
    }
    rest
}

impl Members {
    /// The write units of the entries that followers here have staged since the last call.
    pub fn taken_in(&mut self) -> Units {
        std::mem::take(&mut self.arrivals.taken_in)
    }

    /// Whether the leaders' stalled writes should get the store's space before the buffered entries do.
    #[must_use]
    pub fn do_leaders_go_first(&self) -> bool {
        !self.arrivals.late.is_empty() && self.arrivals.surplus_bytes > 0
    }

    /// Counts what the leaders have written by going first. Tables that are not paced thus use up nobody's turn.
    pub fn count_gone_first(&mut self, bytes: u64) {
        let surplus_bytes = self.arrivals.surplus_bytes - FOLLOWED_PER_LED * bytes as i64;
        self.arrivals.surplus_bytes = surplus_bytes.max(-SURPLUS_BYTES_MAX);
    }

    /// Passes a message and its entries to the replica, behind any buffered entries of the same ballot.
    pub(super) fn hand_in<'a>(
        &mut self,
        store: &mut Store,
        ordinal: GroupOrdinal,
        (from, peer): (MemberId, Peer),
        message: &Message,
        entries: impl ExactSizeIterator<Item = Entry<'a>> + Clone,
        now: Nanos,
    ) {
        let member = self.find(ordinal).expect(A_MEMBER);
        let waits = member.late.back().and_then(|late| ballot_of(&late.message));
        let (Some(waits), Some(ballot)) = (waits, ballot_of(message)) else {
            return self.stage_or_keep(store, ordinal, (from, peer), message, entries, now);
        };
        if ballot != waits {
            if ballot > waits {
                // The buffered entries are from an earlier leader.
                self.forget_late(ordinal);
            }
            return self.stage_or_keep(store, ordinal, (from, peer), message, entries, now);
        }
        let held = member.replica.taken_upto(ballot);
        let (chosen, last, trim, ask) = match *message {
            Message::Accept { chosen, trim, .. } => (chosen, held, trim, false),
            Message::Chosen { chosen, last, trim, ask, .. } => (chosen, last.min(held), trim, ask),
            _ => unreachable!("it has a ballot"),
        };
        let buffered = member.late.back().and_then(|late| late.entries.back()).map(|it| it.0);
        if entries.len() > 0 && !leaves_gap(message, held.max(buffered.unwrap_or(held))) {
            self.keep(store, ordinal, (from, peer), message, entries);
        }
        let told = Message::Chosen { ballot, chosen, last, trim, ask };
        self.step(store, ordinal, Input::Message { from, peer, message: &told, entries: &[] }, now);
    }

    /// Stages the entries that the store admits, and buffers the rest.
    fn stage_or_keep<'a>(
        &mut self,
        store: &mut Store,
        ordinal: GroupOrdinal,
        from: (MemberId, Peer),
        message: &Message,
        entries: impl ExactSizeIterator<Item = Entry<'a>> + Clone,
        now: Nanos,
    ) {
        // The replica reports a gap without any entry. Only the replica can judge a new leader's first message.
        let held = ballot_of(message).map(|it| self.get(ordinal).replica.taken_upto(it));
        let has_gap = held.is_some_and(|it| it > Slot(0) && leaves_gap(message, it));
        let entries = entries.take(if has_gap { 0 } else { usize::MAX });
        let staged = self.stage(store, ordinal, from, message, entries.clone(), now);
        if let (true, Message::Accept { .. }) = (staged.is_full, message) {
            let rest = after(message, staged.taken);
            self.keep(store, ordinal, from, &rest, entries.skip(staged.taken));
        }
    }

    /// Stages the entries that the store admits, and passes them to the replica.
    fn stage<'a>(
        &mut self,
        store: &mut Store,
        ordinal: GroupOrdinal,
        (from, peer): (MemberId, Peer),
        message: &Message,
        entries: impl ExactSizeIterator<Item = Entry<'a>> + Clone,
        now: Nanos,
    ) -> Staged {
        let member = self.find(ordinal).expect(A_MEMBER);
        let configurations: Vec<Configuration> =
            entries.clone().filter_map(|entry| entry.configuration()).collect();
        let mut configurations = configurations.iter();
        let splits: Vec<Split> = entries.clone().filter_map(|entry| entry.split()).collect();
        let mut splits = splits.iter();
        let count = entries.len();
        // Skip duplicates: after a link stall, the same entries arrive many times.
        let known = match *message {
            Message::Accept { ballot, first, .. } => {
                (member.replica.taken_upto(ballot).0 + 1).saturating_sub(first.0)
            }
            _ => 0,
        };
        let last_held = member.replica.figures().last_slot;
        let is_catalog = member.group == GroupId::SYSTEM;
        let outer =
            store.memtable.set_claim(if is_catalog { Claim::Release } else { Claim::Replication });
        let mut offered = emptied(std::mem::take(&mut self.offered));
        let mut is_full = false;
        for (index, arrived) in entries.enumerate() {
            let payload = match arrived.kind {
                EntryKind::Data => Payload::Data,
                EntryKind::Configuration => {
                    Payload::Configuration(configurations.next().expect("counted"))
                }
                EntryKind::Split => Payload::Split(splits.next().expect("counted").members()),
                EntryKind::NoOp | EntryKind::Unknown => Payload::NoOp,
            };
            let mut handle = Handle::NONE;
            if arrived.kind.is_staged() && index as u64 >= known {
                let mut stage = |store: &mut Store| {
                    let decoded = entry::LoggedEntry::from_message(arrived.kind, arrived.bytes)?;
                    let proposal = match decoded.entry {
                        entry::Entry::Split(split) => {
                            return Some(store.stage_split(ordinal, split));
                        }
                        entry::Entry::Write(write) => Proposal::Write(write),
                        entry::Entry::Compound(record) => Proposal::Record(record),
                        entry::Entry::Queued(record) => Proposal::Queued(record),
                        _ => return None,
                    };
                    let units = Units::write(0, proposal.item_bytes().unwrap_or(0));
                    Some(
                        proposal
                            .stage(store, ordinal, decoded.retry_record)
                            .inspect(|_| self.arrivals.count_staged(arrived.bytes.len(), units)),
                    )
                };
                let is_replacement = arrived.slot <= last_held;
                let staged =
                    if is_replacement { store.stage_replacement(stage) } else { stage(store) };
                let Some(staged) = staged else { break };
                match staged {
                    Ok(staged) => handle = staged,
                    Err(refused) => {
                        let is_disk_full = matches!(refused, Refused::DiskFull { .. });
                        self.conditions.has_refused_entry |= is_disk_full;
                        is_full = is_disk_full || refused == Refused::Overloaded;
                        break;
                    }
                }
            }
            let (bytes, origin) = (arrived.bytes.len() as u32, arrived.origin);
            offered.push(Offered { handle, bytes, payload, origin });
        }
        store.memtable.set_claim(outer);
        let taken = offered.len();
        // With no entry taken, the response would report a gap, and the leader would resend everything.
        if taken > 0 || count == 0 {
            let input = Input::Message { from, peer, message, entries: &offered };
            self.step(store, ordinal, input, now);
        }
        self.offered = emptied(offered);
        Staged { taken, is_full }
    }

    /// Buffers an Accept behind the earlier ones.
    fn keep<'a>(
        &mut self,
        store: &Store,
        ordinal: GroupOrdinal,
        (from, peer): (MemberId, Peer),
        message: &Message,
        entries: impl Iterator<Item = Entry<'a>> + Clone,
    ) {
        let wanted: usize = entries.clone().map(|entry| entry.bytes.len()).sum();
        let is_within_share =
            store.checkpointer.shares.is_within_share(store.groups.tenant(ordinal));
        if (self.arrivals.late_bytes + wanted) as u64 > self.flow.buffer_bytes(is_within_share) {
            return;
        }
        let mut late = Late {
            from,
            peer,
            incarnation: self.liveness.heard_incarnation(peer),
            message: message.clone(),
            entries: VecDeque::new(),
            bytes: Vec::with_capacity(wanted),
        };
        for entry in entries {
            let begin = late.bytes.len();
            late.bytes.extend_from_slice(entry.bytes);
            late.entries.push_back((entry.slot, entry.kind, entry.origin, begin..late.bytes.len()));
        }
        self.arrivals.late_bytes += wanted;
        let member = self.find(ordinal).expect(A_MEMBER);
        member.late.push_back(late);
        if member.late.len() == 1 {
            self.arrivals.late.push_back(ordinal);
        }
    }

    /// Stages buffered entries as far as the store admits them. Members take turns.
    pub(super) fn take_late(&mut self, store: &mut Store, now: Nanos) {
        let mut first_served = None;
        for _ in 0..self.arrivals.late.len().min(GROUPS_AT_ONCE) {
            let Some(ordinal) = self.arrivals.late.pop_front() else { return };
            while let Some(member) = self.find(ordinal)
                && let Some(mut late) = member.late.pop_front()
            {
                // The sender has restarted. The replica would take this for a message from the new incarnation,
                // which is not the leader, and would follow it forever.
                if self.liveness.heard_incarnation(late.peer) > late.incarnation {
                    self.arrivals.late_bytes -= late.bytes.len();
                    continue;
                }
                let entries = late.entries.iter().map(|(slot, kind, origin, at)| Entry {
                    slot: *slot,
                    kind: *kind,
                    origin: *origin,
                    bytes: &late.bytes[at.clone()],
                });
                let from = (late.from, late.peer);
                let staged = self.stage(store, ordinal, from, &late.message, entries, now);
                first_served = first_served.or((staged.taken > 0).then_some(ordinal));
                if staged.is_full
                    && let Some(member) = self.find(ordinal)
                    // On a full disk, an earlier leader's entries would wait forever.
                    && ballot_of(&late.message) >= Some(member.replica.figures().promised)
                {
                    late.message = after(&late.message, staged.taken);
                    late.entries.drain(..staged.taken);
                    member.late.push_front(late);
                    self.arrivals.late.push_back(ordinal);
                    break;
                }
                self.arrivals.late_bytes -= late.bytes.len();
            }
        }
        // A full round keeps the order. A member whose buffer never empties would then get all the space for good, and
        // an overloaded table would starve its own index.
        let late = &mut self.arrivals.late;
        if let Some(at) = first_served.and_then(|served| late.iter().rposition(|it| *it == served))
        {
            late.remove(at);
            late.extend(first_served);
        }
    }

    /// Discards the member's buffered entries.
    pub(super) fn forget_late(&mut self, ordinal: GroupOrdinal) {
        if let Some(member) = self.find(ordinal) {
            let late = std::mem::take(&mut member.late);
            let bytes: usize = late.iter().map(|late| late.bytes.len()).sum();
            self.arrivals.late_bytes -= bytes;
            self.arrivals.late.retain(|other| *other != ordinal);
        }
    }
}
