//! Forced recovery: an operator continues a group whose majority is lost for good.
//!
//! ```text
//!   {A B C}   A and B are lost and barred
//!      force C ─► all survivors promise ─► C learns their logs ─► C takes repairs ─► release: {C} ─► C serves
//! ```
//!
//! **Rule (forced recovery).** This is the one exception to the rules of membership, and it can lose chosen entries.
//! The caller guarantees that no survivor exchanges another message with a lost member.
//!
//! The forced member needs the promises of *all* survivors. It therefore needs only its own disk to choose an entry of
//! a configuration that has no surviving majority ("Flexible Paxos", OPODIS'16, section 4). It serves no client until
//! its release, which is one entry that removes all other members than the survivors.
//!
//! Nothing else of this is stored. After a crash the group has no quorum, as before, and the recovery starts again.

use super::effect::Effect;
use super::input::{At, Input};
use super::leader::NotProposed;
use super::membership::{Configuration, MemberId};
use super::message::{EntryKind, PromiseReport};
use super::replica::{Replica, Role};
use crate::ids::{Ballot, Slot};
use crate::planted::{self, Bug};

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) struct Forced {
    /// They include this member.
    pub(super) survivors: Vec<MemberId>,
    /// The ballot and the slot of the proposed release.
    release: Option<(Ballot, Slot)>,
}

impl Forced {
    pub(super) fn have_promised(&self, promises: &[(MemberId, PromiseReport)]) -> bool {
        planted::has(Bug::ForceWithoutSurvivors)
            || self.survivors.iter().all(|id| promises.iter().any(|(from, _)| from == id))
    }

    /// Whether the leader alone chooses this configuration's entries.
    pub(super) fn overrides(&self, configuration: &Configuration) -> bool {
        !configuration.has_quorum(|member| self.survivors.contains(&member.id))
    }
}

impl Replica {
    /// Starts an election among `survivors`, in a later [era](Ballot::era) than `seen` and all own ballots. It does
    /// nothing if the member is already forced with these survivors.
    pub fn force(
        &mut self,
        survivors: &[MemberId],
        seen: Ballot,
        at: At<'_>,
        effects: &mut Vec<Effect>,
    ) {
        if self.failed || self.removed || self.survivors() == Some(survivors) {
            return;
        }
        self.step_down(effects);
        self.highest_seen = seen.max(self.highest_seen).max(self.acceptor.promised()).next_era();
        self.forced = Some(Box::new(Forced { survivors: survivors.to_vec(), release: None }));
        (self.successor, self.attempts) = (true, 0);
        self.step(Input::Tick, at, effects);
    }

    /// Those of [`Replica::force`], until the release is chosen.
    #[must_use]
    pub fn survivors(&self) -> Option<&[MemberId]> {
        Some(&self.forced.as_ref()?.survivors)
    }

    /// Whether this forced member has applied the survivors' entries, and takes proposals.
    #[must_use]
    pub fn leads_by_force(&self) -> bool {
        self.forced.is_some() && matches!(&self.role, Role::Leading(it) if it.serving)
    }

    /// Proposes the survivors as the only members, unless it has done so. [`Effect::Leads`] follows.
    ///
    /// # Errors
    /// Nothing was proposed.
    pub fn release_forced(
        &mut self,
        at: At<'_>,
        effects: &mut Vec<Effect>,
    ) -> Result<(), NotProposed> {
        let (Some(forced), Some(known)) = (&self.forced, self.configurations.newest()) else {
            return Err(NotProposed::NotLeading);
        };
        let ballot = self.acceptor.promised();
        if forced.release.is_some_and(|(proposed, _)| proposed == ballot) {
            return Ok(());
        }
        self.may_begin()?;
        let members = known.configuration.of_survivors(&forced.survivors, self.id);
        let slot = self.propose_own(EntryKind::Configuration, Some(&members));
        self.forced.iter_mut().for_each(|it| it.release = Some((ballot, slot)));
        self.update_progress(&[]);
        self.step(Input::Tick, at, effects);
        Ok(())
    }

    /// Once the release is chosen, the leader starts like a newly elected one.
    pub(super) fn settle_release(&mut self) {
        if let Some((ballot, slot)) = self.forced.as_ref().and_then(|it| it.release)
            && let Role::Leading(leadership) = &mut self.role
            && leadership.ballot == ballot
            && self.acceptor.chosen() >= slot
        {
            (self.forced, leadership.serving, leadership.no_op) = (None, false, None);
        }
    }
}
