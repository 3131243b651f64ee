//! The last phase of an election: the candidate collects the values that its promises revealed, and
//! accepts them under its own ballot. [`super::election`] explains which values it may take.

use super::effect::Effect;
use super::election::Candidacy;
use super::input::At;
use super::membership::MemberId;
use super::message::{BallotRefusal, Message, Offered, PromiseReport};
use super::offered::{discard, discard_handle, held_of};
use super::replica::{Replica, Role};
use crate::ids::{Ballot, Slot};
use crate::planted::{self, Bug};
use crate::time::Nanos;

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) struct Learning {
    pub(super) ballot: Ballot,
    pub(super) promises: Vec<(MemberId, PromiseReport)>,
    max_chosen: Slot,
    last: Slot,
    fetching: bool,
    pub(super) retry_at: Nanos,
    pub(super) give_up_at: Nanos,
}

/// Where a candidate gets the value for a slot.
enum Source {
    Own,
    Member {
        id: MemberId,
        last: Slot,
    },
    Nowhere,
    /// A value exists, but no promise reveals the origin of the entry before it.
    UnknownPredecessor,
}

impl Replica {
    /// Starts the learning phase, once enough members have promised.
    pub(super) fn learn(&mut self, max_chosen: Slot, at: At<'_>, effects: &mut Vec<Effect>) {
        let Role::Preparing(candidacy) = core::mem::replace(&mut self.role, Role::Following) else {
            unreachable!("only a candidate learns");
        };
        let Candidacy { ballot, promises, .. } = candidacy;
        assert!(self.acceptor.promised() == ballot && self.acceptor.promised_durable() >= ballot);
        let forgets = planted::has(Bug::ForgetPromisedValues);
        let ends = promises.iter().filter(|(id, _)| *id == self.id || !forgets);
        let ends = ends.flat_map(|(_, report)| &report.runs).filter(|run| !run.unknown);
        let last = ends.map(|run| run.last).max().unwrap_or_default();
        let last = last.max(max_chosen);
        self.acceptor.begin_stream(ballot, effects);
        self.known_chosen = self.known_chosen.max(max_chosen);
        self.role = Role::Learning(Learning {
            ballot,
            promises,
            max_chosen,
            last,
            fetching: false,
            retry_at: at.now,
            give_up_at: at.now + self.stretched(self.settings.give_up_nanos, at),
        });
    }

    /// Finds the member that has the value to propose for `slot`.
    fn source(&self, learning: &Learning, slot: Slot) -> Source {
        if slot <= learning.max_chosen {
            let holds = |report: &&(MemberId, PromiseReport)| {
                report.1.chosen >= slot && report.1.trimmed < slot && report.0 != self.id
            };
            let holder = learning.promises.iter().filter(holds).max_by_key(|(_, r)| r.chosen);
            return holder.map_or(Source::Nowhere, |(id, report)| Source::Member {
                id: *id,
                last: report.chosen.min(learning.max_chosen),
            });
        }
        let runs = learning.promises.iter().flat_map(|(id, report)| {
            let own = *id == self.id;
            report.runs.iter().map(move |run| (run, own, *id))
        });
        let here = runs.filter(|(run, _, _)| run.first <= slot && slot <= run.last && !run.unknown);
        let best = if planted::has(Bug::LowestBallotValue) {
            here.min_by_key(|(run, own, _)| (run.ballot, !*own))
        } else {
            // Entries of the same ballot have the same value, so prefer the local one.
            here.max_by_key(|(run, own, _)| (run.ballot, *own))
        };
        if let Some((run, _, _)) = best
            && !(slot == run.first && run.begins_lead)
            && !planted::has(Bug::JoinOtherLeads)
        {
            match self.origin_before(learning, slot) {
                // No other member is left that could know it.
                None if self.forced.is_some() => {}
                None => return Source::UnknownPredecessor,
                Some(origin) if origin != run.origin => return Source::Nowhere,
                Some(_) => {}
            }
        }
        match best {
            None => Source::Nowhere,
            Some((_, true, _)) => Source::Own,
            Some((run, false, id)) => {
                // Fetch only up to where a run with a higher ballot starts.
                let later = learning.promises.iter().flat_map(|(_, report)| &report.runs);
                let later = later.filter(|other| other.first > slot && other.ballot > run.ballot);
                let end = later.map(|other| Slot(other.first.0 - 1)).fold(run.last, Slot::min);
                Source::Member { id, last: end }
            }
        }
    }

    /// The origin of the entry before `slot`, which is held here or chosen.
    fn origin_before(&self, learning: &Learning, slot: Slot) -> Option<Ballot> {
        let before = Slot(slot.0 - 1);
        self.acceptor.origin(before).or_else(|| {
            let reports = learning.promises.iter().map(|(_, report)| report);
            let mut knowing = reports.filter(|report| report.chosen == before);
            knowing.find_map(|report| Some(report.chosen_origin).filter(|origin| origin.0 > 0))
        })
    }

    pub(super) fn settle_learning(&mut self, at: At<'_>, effects: &mut Vec<Effect>) {
        loop {
            let Role::Learning(learning) = &self.role else { return };
            let slot = self.acceptor.stream_slot().next();
            if slot > learning.last {
                if !self.may_campaign() {
                    // The learned entries undo this member's promotion, or propose its removal.
                    return self.back_off(at, effects);
                }
                return self.lead(at, effects);
            }
            match self.source(learning, slot) {
                Source::Own => self.acceptor.accept_own(),
                Source::UnknownPredecessor => return self.back_off(at, effects),
                Source::Nowhere if slot > learning.max_chosen => {
                    // Nothing is chosen in this slot or later. Either a member of every quorum
                    // knows that it holds nothing here, and only the tail after a corrupt range of
                    // this member's log remains. Or the held entry was proposed by a leader that
                    // had a different entry before it.
                    let end = Slot(slot.0 - 1);
                    self.acceptor.truncate(end, effects);
                    self.configurations.truncate(end);
                    if let Role::Learning(learning) = &mut self.role {
                        learning.last = end;
                    }
                }
                Source::Nowhere => {
                    // The missing entries are chosen, and exist only in checkpoints.
                    let trimmed = learning.promises.iter().map(|(id, r)| (r.trimmed, *id)).max();
                    if let Some((at_least, from)) = trimmed.filter(|(slot, _)| *slot > Slot(0)) {
                        effects.push(Effect::NeedsSnapshot { from, at_least });
                    }
                    return self.back_off(at, effects);
                }
                Source::Member { id, last } => {
                    let (ballot, give_up_at) = (learning.ballot, learning.give_up_at);
                    if at.now >= give_up_at {
                        return self.back_off(at, effects);
                    }
                    if learning.fetching && at.now < learning.retry_at {
                        return;
                    }
                    let last = last.min(Slot(slot.0 + self.settings.catch_up_slots - 1));
                    let message = Message::Fetch { ballot, first: slot, last };
                    effects.push(Effect::Send { to: id, message, last: Slot(0) });
                    let retry_at = at.now + self.stretched(self.settings.resend_nanos, at);
                    if let Role::Learning(learning) = &mut self.role {
                        (learning.fetching, learning.retry_at) = (true, retry_at);
                    }
                    return;
                }
            }
        }
    }

    pub(super) fn on_fetch(
        &mut self,
        from: MemberId,
        ballot: Ballot,
        first: Slot,
        last: Slot,
        effects: &mut Vec<Effect>,
    ) {
        if ballot != self.acceptor.promised() || self.owner.member != Some(from) {
            return self.refuse(from, ballot, BallotRefusal::Promised, effects);
        }
        let last = last.min(self.acceptor.journal().last());
        if first > last || first <= self.gone() {
            return;
        }
        let message = Message::Fetched { ballot, first };
        effects.push(Effect::Send { to: from, message, last });
    }

    pub(super) fn on_fetched(
        &mut self,
        from: MemberId,
        ballot: Ballot,
        first: Slot,
        entries: &[Offered<'_>],
        effects: &mut Vec<Effect>,
    ) {
        let mut slot = first;
        for offered in entries {
            // Accept only the entries that are needed next, and only from their designated source.
            let needed = match &self.role {
                Role::Learning(learning)
                    if learning.ballot == ballot
                        && slot == self.acceptor.stream_slot().next()
                        && slot <= learning.last =>
                {
                    matches!(self.source(learning, slot), Source::Member { id, .. } if id == from)
                }
                _ => false,
            };
            if needed {
                let held = held_of(offered, ballot);
                if let Some(replaced) = self.acceptor.accept(held) {
                    discard_handle(replaced.handle, effects);
                }
                self.accept_configuration(slot, offered);
                if let Role::Learning(learning) = &mut self.role {
                    learning.fetching = false;
                }
            } else {
                discard(core::slice::from_ref(offered), effects);
            }
            slot = slot.next();
        }
    }
}
