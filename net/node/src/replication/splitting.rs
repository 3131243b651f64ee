//! Proposes splits, and starts the child groups' replicas.
//!
//! ```text
//!   split(order) ─► may it be now? ─► entry staged, proposed ─► the upper half is fenced
//!                                                                    │ chosen, applied: on every member
//!   the child's replicas ◄── the store has made its members ◄────────┘
//!      └► the one beside the parent's leader stands for election at once, and the others wait for it
//! ```
//!
//! A late or repeated order finds another epoch, or a split point outside the range, and has no effect.
//!
//! **Rule (one at a time).** A split waits until the group's replicas have checkpoints of their own. The
//! leader asks those without one to write it now. It does not wait for an unreachable or a stalled follower.
//! If a log replica stands in for that follower, the group needs its third storage replica first, so the leader's
//! report asks for the rebuild at once (**Rule (no wait for a minority)**).

use forebay_core::changes;
use forebay_core::changes::feed::ParentRun;
use forebay_core::ids::Slot;
use forebay_core::paxos::{At, NotSplit, Replica, Settings, SplitEntry, SplitTerms};
use forebay_core::routing::{KeyRange, Separator};
use forebay_core::split::{Lineage, Split};
use forebay_core::time::Nanos;
use forebay_core::transaction;
use forebay_storage::store::{Divided, GroupOrdinal, Refused, Store};
use thiserror::Error;

use super::Event;
use super::member::{Member, Members};
use crate::condition::Condition;

/// Where to divide a partition, and what its group was founded with.
#[derive(Clone, Debug)]
pub struct SplitOrder {
    /// Keys from here on leave the group.
    pub cut: Separator,
    /// The keys that it held at first: where it was never divided, it holds them still.
    pub founded: KeyRange,
    /// In which epoch that was.
    pub epoch: u64,
    /// Storage replicas that the cluster could give it.
    pub storage_replicas: usize,
    /// What the child takes over, if the partition's feed runs.
    pub feed: Option<ParentRun>,
    /// And if it has a change queue.
    pub queue: Option<changes::Inheritance>,
    /// And if it has served transactions.
    pub transactions: Option<transaction::Inheritance>,
    /// The partition's [last recovery](changes::feed::RunUpdate::recovered_micros).
    pub recovered_micros: u64,
    /// Only check whether it could be split now.
    pub is_dry_run: bool,
}

/// Why a partition was not split. No split was proposed.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub enum NotDivided {
    /// Ask the shard that leads it.
    #[error("this shard has no such partition")]
    NotHere,
    /// Inside a partition key, choose the place right behind a key.
    #[error("a split point inside a partition key must directly follow an item's key")]
    BehindNoKey,
    /// It has one item, or no two between which there is a place.
    #[error("the partition has no split point between two of its items")]
    NoMiddle,
    /// The member here gets the state of another one.
    #[error("this node cannot read a page that it needs to find the partition's middle")]
    Damaged,
    /// Choose a place between two of its keys.
    #[error("the partition has no keys on one side of the cut")]
    Outside,
    /// Paxos allows no split now.
    #[error(transparent)]
    NotNow(#[from] NotSplit),
    /// The store has rejected the entry.
    #[error(transparent)]
    Refused(#[from] Refused),
}

impl Members {
    pub(super) fn split(
        &mut self,
        store: &mut Store,
        group: GroupOrdinal,
        order: SplitOrder,
        now: Nanos,
    ) -> Result<Slot, NotDivided> {
        let SplitOrder {
            cut,
            founded,
            epoch,
            storage_replicas,
            feed,
            queue,
            transactions,
            recovered_micros,
            is_dry_run,
        } = order;
        let (own, known) = (self.get(group).id, self.get(group).replica.configuration());
        let mut members = known.iter().flat_map(|it| it.configuration.members());
        let stalled = members
            .find(|it| {
                it.id != own && matches!(self.condition(it.peer, now), Condition::Stalled(_))
            })
            .map(|it| it.id);
        let Members { liveness, list, effects, .. } = self;
        let member = list[group.0 as usize].as_deref_mut().expect(super::member::A_MEMBER);
        let lineage = store.groups.lineage(group);
        let forgets = lineage.and_then(Lineage::forgets_next);
        let mut terms = SplitTerms {
            divided_at: lineage.map_or(Slot(0), |lineage| lineage.divided_at()),
            passed: forgets.unwrap_or_default(),
            storage_replicas,
            stalled,
        };
        let (range, epoch) = match lineage {
            Some(lineage) => (lineage.range().clone(), lineage.epoch()),
            None => (founded, epoch),
        };
        let at = At { now, liveness, random: 0 };
        let (members, keeps_splits) = match member.replica.may_split(terms, at) {
            // A full lineage forgets splits that the member has missed. The member never creates those children, so
            // their leaders find it lost when its shard returns, and replace it.
            Err(NotSplit::LeftBehind { .. }) => {
                terms.passed = Slot(0);
                let keeps_splits = lineage.is_some_and(Lineage::can_keep_splits);
                (member.replica.may_split(terms, at)?, keeps_splits)
            }
            allowed => (allowed?, false),
        };
        let split = Split::new(epoch, range, members, cut)
            .ok_or(NotDivided::Outside)?
            .with_feed(feed)
            .with_queue(queue)
            .with_transactions(transactions)
            .with_recovery(recovered_micros)
            .keeping_splits(keeps_splits);
        // In one of 2^60 cases the ids are taken, and another epoch's are not.
        split.child(member.group).ok_or(NotDivided::Outside)?;
        if is_dry_run {
            return Ok(Slot(0));
        }
        let bytes = split.to_bytes();
        let handle = store.stage_split(group, &bytes)?;
        let (bytes, cut) = (bytes.len() as u32, split.cut().as_bytes());
        let entry = SplitEntry { handle, bytes, members: &members, cut };
        let begun = member.replica.split(entry, terms, at, effects);
        if begun.is_err() {
            store.discard(handle);
        }
        self.carry_out(store, group);
        Ok(begun?)
    }

    /// Reports that a split waits for one of the group's members, which ends the delay before that member's rebuild.
    pub(super) fn report_waiting_split(&mut self, group: GroupOrdinal) {
        let Some(member) = self.find(group) else { return };
        member.watched.split_waits_in = member.replica.configuration().map(|it| it.slot);
        self.queue_report(group);
    }

    /// Members that the store has made because others passed a split get their replicas.
    pub(super) fn take_divided(&mut self, store: &mut Store, now: Nanos) {
        let mut divided = Vec::new();
        store.reports.take_splits(&mut divided);
        for Divided { parent, child, .. } in divided {
            self.events.push(Event::Divided(parent, child));
            let made =
                child.and_then(|child| store.groups.members().find(|(group, ..)| *group == child));
            let Some((child, id, role)) = made else { continue };
            let recovered = store.recovered(child);
            let may_trim = recovered.trimmed;
            // As after a restart: an earlier life of this shard may have passed the split, too
            // (**Rule (never founded)**).
            let mut replica = Replica::recover(id, Settings::DEFAULT, recovered);
            let follows = |parent: &mut Member| {
                parent.replica.leader().is_some_and(|leader| leader != parent.id)
            };
            if self.find(parent).is_some_and(follows) {
                replica.await_first_leader(At { now, liveness: &self.liveness, random: id.0 });
            }
            self.insert(store.groups.id(child), child, role, replica, may_trim);
            self.vouch(store, parent);
            if self.find(parent).is_some_and(|parent| parent.serves) {
                self.command(store, child, now, Replica::stand);
            }
        }
    }
}
