//! The consensus side of a partition split: when a leader may propose one, and which keys it then
//! stops serving.
//!
//! ```text
//!                   proposed           chosen      applied here           the next split
//!   lower half   ───────┬────────────────┬────────────┬──────────────────────┤ every reachable replica
//!   upper half   served │ fenced: no proposal and no strong read               has its own checkpoint
//!                                        └ the child group may serve it from here on
//! ```
//!
//! [`crate::split`] and the shell define the entry's content. Here it is only a slot, with the
//! first key that leaves the group. As soon as any member knows that the entry is chosen, the child
//! group may accept writes for the upper half on another shard. This leader may not know that yet,
//! or its disk may hang before it applies the entry. The fence therefore starts at the proposal. It
//! lasts as long as this leadership, because the group never gets the keys back. A later leader
//! needs no fence: it serves only after it has applied everything that it learned, so its state has
//! the right key range.
//!
//! **The entry restates the active configuration.** Every member knows that configuration's slot,
//! including log replicas and new members. So all members decide in the same way whether the split
//! has an effect: the entry must name that slot. A late or repeated split command names an older
//! one.
//!
//! **A reported checkpoint covers both halves.** Slots up to the split are trimmed only when two
//! storage replicas have durable roots of both halves. While the child's member on the same node
//! has no durable root, this member reports a checkpoint that ends before the split
//! ([`Replica::vouch`]).

use thiserror::Error;

use super::effect::{Effect, Handle};
use super::input::At;
use super::journal::Held;
use super::leader::NotProposed;
use super::membership::{Configuration, Member, MemberId, MemberRole};
use super::message::{ConfigurationAt, EntryKind, Offered, Payload};
use super::replica::{Replica, Role};
use crate::ids::Slot;
use crate::planted::{self, Bug};

/// The keys that a leader has stopped serving, because it proposed a split.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) struct Fence {
    slot: Slot,
    cut: Box<[u8]>,
}

/// The preconditions of a split that only the shell knows.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SplitTerms {
    /// The slot of the group's newest split, or of the split that created the group; 0 if there is
    /// none.
    pub divided_at: Slot,
    /// Every member must have passed this slot. It holds an earlier split that is about to be
    /// forgotten. Before cluster version 17 it may also be the split that created this group,
    /// because a node that has yet to pass that one would report the next child's member as lost.
    pub passed: Slot,
    /// Storage replicas that the cluster could give the group.
    pub storage_replicas: usize,
    /// A follower whose shard makes no progress. As for an unreachable one, no checkpoint is awaited.
    pub stalled: Option<MemberId>,
}

/// A split to be proposed.
#[derive(Clone, Copy, Debug)]
pub struct SplitEntry<'a> {
    /// The handle of the staged entry.
    pub handle: Handle,
    /// The entry's length.
    pub bytes: u32,
    /// The active configuration, as [`Replica::may_split`] returned it.
    pub members: &'a ConfigurationAt,
    /// The first encoded key that leaves the group.
    pub cut: &'a [u8],
}

/// Why a split was not proposed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Error)]
pub enum NotSplit {
    /// The leader cannot propose anything now.
    #[error(transparent)]
    NotProposed(#[from] NotProposed),
    /// The membership has changed since [`Replica::may_split`]: start over.
    #[error("the membership has changed meanwhile")]
    Changed,
    /// Wait for a replica to be replaced.
    #[error("the group has {found} storage replicas, and could have {wanted}")]
    MissesReplica {
        /// How many it has.
        found: usize,
        /// How many it could have.
        wanted: usize,
    },
    /// Request a checkpoint on that member, and wait for it.
    #[error(
        "member {id} has no checkpoint of its own since slot {since}: its newest is of slot \
         {checkpoint}"
    )]
    NotDurable {
        /// Which member.
        id: u64,
        /// The group's last split.
        since: Slot,
        /// The last slot that its checkpoint contains.
        checkpoint: Slot,
    },
    /// Wait until the learner is promoted or removed.
    #[error("member {id} is receiving a snapshot, to replace another member")]
    Moving {
        /// Which member.
        id: u64,
    },
    /// Wait for the member to catch up, or remove it.
    #[error("member {id} has yet to pass an earlier split at slot {slot}")]
    LeftBehind {
        /// Which member.
        id: u64,
        /// The earlier split's slot.
        slot: Slot,
    },
}

impl Replica {
    /// Records the configuration that this entry carries. A split restates the configuration that
    /// it was proposed for, and has no effect if another one is active.
    pub(super) fn accept_configuration(&mut self, slot: Slot, offered: &Offered<'_>) {
        let before = self.configurations.after(Slot(slot.0 - 1));
        let new = match offered.payload {
            Payload::Configuration(configuration) => Some(configuration),
            Payload::Split(members)
                if before == Some(members) || planted::has(Bug::SplitAnyMembers) =>
            {
                Some(&members.configuration)
            }
            _ => None,
        };
        self.configurations.accept(slot, new);
    }

    /// Whether this leader has proposed a split that it has not applied.
    #[must_use]
    pub fn is_dividing(&self) -> bool {
        let Role::Leading(leadership) = &self.role else { return false };
        leadership.fence.as_ref().is_some_and(|fence| fence.slot > self.applied)
    }

    /// The first key that this leader has given, or is about to give, to another group. From this
    /// key on, the leader proposes no write and answers no strong read, even one that started
    /// earlier.
    #[must_use]
    pub fn fence(&self) -> Option<&[u8]> {
        let Role::Leading(leadership) = &self.role else { return None };
        let fence = leadership.fence.as_ref().filter(|_| !planted::has(Bug::ForgetFence));
        fence.map(|fence| &*fence.cut)
    }

    /// Whether the encoded key is at or after the [fence](Replica::fence).
    #[must_use]
    pub fn is_fenced(&self, key: &[u8]) -> bool {
        self.fence().is_some_and(|cut| cut <= key)
    }

    /// Whether a membership change, a leader transfer or a split may start.
    pub(super) fn may_begin(&self) -> Result<(), NotProposed> {
        self.may_propose()?;
        if self.is_dividing() { Err(NotProposed::Dividing) } else { Ok(()) }
    }

    /// The configuration that a split would be proposed for at this moment.
    ///
    /// # Errors
    /// If the group cannot split now; see [`NotSplit`].
    pub fn may_split(&self, terms: SplitTerms, at: At<'_>) -> Result<ConfigurationAt, NotSplit> {
        self.may_begin()?;
        let Role::Leading(leadership) = &self.role else { unreachable!("just looked") };
        if !self.configurations.pending().is_empty() {
            return Err(NotProposed::Dividing.into());
        }
        let known = *self.configurations.active().expect("a leader has a configuration");
        let members = known.configuration.members();
        if let Some(learner) = members.iter().find(|m| known.configuration.is_learner(m.id)) {
            return Err(NotSplit::Moving { id: learner.id.0 });
        }
        let stores = |member: &&Member| member.role == MemberRole::Storage;
        let (found, wanted) = (members.iter().filter(stores).count(), terms.storage_replicas);
        if found < wanted {
            return Err(NotSplit::MissesReplica { found, wanted });
        }
        if planted::has(Bug::SplitAnyTime) {
            return Ok(known);
        }
        let since = terms.divided_at.max(Slot(1));
        for member in members {
            let id = member.id.0;
            let chosen = leadership.progress(member.id).map(|progress| progress.chosen);
            if chosen.unwrap_or_else(|| self.acceptor.chosen()) < terms.passed {
                return Err(NotSplit::LeftBehind { id, slot: terms.passed });
            }
            if terms.stalled != Some(member.id) && self.lacks_checkpoint(member, since, at) {
                let checkpoint = self.checkpoint_of(member.id);
                return Err(NotSplit::NotDurable { id, since, checkpoint });
            }
        }
        Ok(known)
    }

    /// The last slot in a member's checkpoint, as far as this leader knows.
    fn checkpoint_of(&self, member: MemberId) -> Slot {
        let Role::Leading(leadership) = &self.role else { return Slot(0) };
        let progress = leadership.progress(member);
        progress.map_or_else(|| self.vouched_checkpoint(), |progress| progress.checkpoint)
    }

    fn lacks_checkpoint(&self, member: &Member, since: Slot, at: At<'_>) -> bool {
        let answers = member.id == self.id || at.liveness.reaches(member.peer, at.now);
        member.role == MemberRole::Storage && answers && self.checkpoint_of(member.id) < since
    }

    /// The members for whose checkpoints a split waits: see [`NotSplit::NotDurable`].
    pub fn without_checkpoint(&self, since: Slot, at: At<'_>) -> impl Iterator<Item = MemberId> {
        let known = self.configurations.active();
        let members = known.into_iter().flat_map(|known| known.configuration.members());
        members
            .filter(move |member| self.lacks_checkpoint(member, since, at))
            .map(|member| member.id)
    }

    /// Proposes that the keys from a cut on leave the group. This member stops serving them
    /// immediately.
    ///
    /// # Errors
    /// Nothing was proposed, and the caller still owns the handle; see [`NotSplit`].
    pub fn split(
        &mut self,
        entry: SplitEntry<'_>,
        terms: SplitTerms,
        at: At<'_>,
        effects: &mut Vec<Effect>,
    ) -> Result<Slot, NotSplit> {
        let SplitEntry { handle, bytes, members, cut } = entry;
        if self.may_split(terms, at)? != *members {
            return Err(NotSplit::Changed);
        }
        let ballot = self.acceptor.stream();
        let kind = EntryKind::Split;
        self.acceptor.accept(Held { ballot, origin: ballot, handle, bytes, kind });
        let slot = self.acceptor.stream_slot();
        let restated: &Configuration = &members.configuration;
        self.configurations.accept(slot, Some(restated));
        let Role::Leading(leadership) = &mut self.role else { unreachable!("it may split") };
        leadership.unchosen_bytes += u64::from(bytes);
        leadership.fence = Some(Fence { slot, cut: cut.into() });
        self.step(super::Input::Tick, at, effects);
        Ok(slot)
    }

    /// Delays the first election of a child's member. The member on the parent leader's node runs
    /// immediately, and this one runs only if that fails. A competing election would end the first
    /// leadership, and leave the outcome of its first writes unknown.
    pub fn await_first_leader(&mut self, at: At<'_>) {
        let spread = self.spread(at, self.settings.election_spread_nanos);
        self.election_at = Some(at.now + self.hand_over_nanos(at) + spread);
    }

    /// Limits the checkpoint that this member reports to `upto`. Up to that slot, the shard has
    /// durable roots of this group and of every child that split off. A later checkpoint must not
    /// allow any log to be trimmed.
    pub fn vouch(&mut self, upto: Slot) {
        self.answer_due |= upto != self.vouched;
        self.vouched = upto;
    }

    /// The checkpoint slot that this member reports to others.
    pub(super) fn vouched_checkpoint(&self) -> Slot {
        self.checkpoint.min(self.vouched)
    }
}
