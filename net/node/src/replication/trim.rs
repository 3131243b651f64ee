//! Decides when a member's entries leave the WAL; see "Trimming" in the [parent module](super).

use forebay_core::ids::Slot;
use forebay_core::paxos::{Input, MemberRole};
use forebay_core::planted::{self, Bug};
use forebay_core::time::Nanos;
use forebay_storage::store::{GroupOrdinal, Store};

use super::member::Members;

/// What stays of the entries that may go.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Keep {
    /// The newest, on followers too: any of them may lead next, and have a slower one to bring up to date.
    Recent,
    /// What a follower is known to lack.
    Lacked,
    Nothing,
}

/// When members are looked at for what may go.
#[derive(Debug, Default)]
pub(super) struct Trimming {
    /// More may go than at the last look.
    pub(super) is_due: bool,
    /// [`Store::history_level`] after it.
    level: u64,
    /// How far the WAL had advanced then.
    wal_level: u64,
}

impl Members {
    /// Lets go of entries that two checkpoints have: of old ones, and of others as far as they take too much of the
    /// log. Not only after checkpoints: until the next one the log may be too full for this member's entries.
    pub(super) fn trim_if_due(&mut self, store: &mut Store, now: Nanos) {
        let wal_level = store.compactor.wal_level(&store.wal);
        self.trimming.is_due |=
            std::mem::replace(&mut self.trimming.wal_level, wal_level) < wal_level;
        if !std::mem::take(&mut self.trimming.is_due)
            && store.history_level() <= self.trimming.level
        {
            return;
        }
        for keep in [Keep::Recent, Keep::Lacked, Keep::Nothing] {
            for ordinal in (0..self.list.len() as u32).map(GroupOrdinal) {
                if let Some(slot) = self.trim_slot(store, ordinal, keep, now) {
                    store.groups.trim(ordinal, slot);
                    self.step(store, ordinal, Input::Trimmed { slot }, now);
                }
            }
        }
        self.trimming.level = store.history_level();
    }

    /// Up to where entries go, if any do.
    fn trim_slot(
        &self,
        store: &Store,
        ordinal: GroupOrdinal,
        keep: Keep,
        now: Nanos,
    ) -> Option<Slot> {
        let member = self.list[ordinal.0 as usize].as_deref()?;
        if (keep != Keep::Recent && store.may_keep(ordinal))
            || store.receiver.is_committing(ordinal)
        {
            return None;
        }
        let figures = member.replica.figures();
        let own = match member.role {
            MemberRole::Storage => member.checkpoint,
            MemberRole::Log => figures.chosen_slot,
        };
        let may_trim = if planted::has(Bug::TrimByOwnCheckpoint) { own } else { member.may_trim };
        let mut slot =
            may_trim.min(own).min(store.receiver.trim_limit(ordinal, &store.groups).unwrap_or(own));
        // A group of one has no follower to keep entries for.
        if keep != Keep::Nothing && !member.replica.is_sole() {
            let mut spare = self.needed_after(ordinal, now);
            if keep == Keep::Recent {
                let is_behind = self.may_any_lack(ordinal, slot, now);
                spare = spare.min(store.old_slots(ordinal, is_behind).unwrap_or_default());
            }
            slot = slot.min(spare.max(member.compared.distrusted));
        }
        (slot > figures.trimmed_slot).then_some(slot)
    }

    /// Whether another member may lack `slot`. A leader knows its followers' logs, and a follower only which are away.
    fn may_any_lack(&self, ordinal: GroupOrdinal, slot: Slot, now: Nanos) -> bool {
        let member = self.get(ordinal);
        let Some(known) = member.replica.configuration() else { return true };
        let mut others = known.configuration.members().iter().filter(|other| other.id != member.id);
        others.any(|other| match member.replica.progress_of(other.id).filter(|_| member.serves) {
            Some(progress) => !progress.answered || progress.durable < slot,
            None => self.liveness.missed_nanos(other.peer, now) > 0,
        })
    }
}
