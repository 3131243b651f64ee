//! Replica comparison: a leader periodically checks that its group's storage replicas have the same content.
//!
//! ```text
//!   leader, group after group                           the other storage replicas
//!     slot = the last one proposed
//!     ├─► own store: request_digest   ── Ask{slot} ───────►  store: request_digest
//!     │        a checkpoint later                                 a checkpoint later
//!     └─► digest ─┐                   ◄─ Tells{slot, digest} ──┘
//!                 ├─ all equal ────────► recorded
//!                 ├─ one against two ──► Differs ─► its state is replaced, like a corrupt one
//!                 └─ one against one ──► logged, and repeated until a third responds
//! ```
//!
//! Replicas compare the digest of their entire content at one slot ([`forebay_core::digest`]). A store computes
//! it during its next regular checkpoint, for any slot that it has not passed. So a comparison costs two
//! messages per member and no I/O, and takes as long as the slowest checkpoint. It trusts the item digests in
//! the leaves, and does not read the items.
//!
//! **Rate.** Each group is compared at most once per [`CompareSettings::period_nanos`]. A shard starts
//! [`BEGUN_MAX`] comparisons a second and runs [`ROUNDS_MAX`] at a time, at most.
//!
//! **Verdict.** The digest of a majority of the storage replicas counts. A member with another digest is logged
//! on both sides, and gets a new state ([`super::repair`]). It keeps voting meanwhile, and a leader transfers
//! leadership first. Its log may be the cause, so it trims that as soon as it may. Without a majority, the
//! leader logs the difference and repeats the comparison soon.
//!
//! A verdict applies only to the state that produced the digest. A member that has restarted or has a new state
//! ignores it.

use forebay_core::digest::Digest;
use forebay_core::ids::Slot;
use forebay_core::liveness::Peer;
use forebay_core::message::peer::{DigestMessage, DigestStep, Route};
use forebay_core::paxos::{MemberId, MemberRole};
use forebay_core::time::Nanos;
use forebay_storage::store::{CHECKPOINT_INTERVAL_NANOS, DigestAt, GroupOrdinal, Store};

use super::Event;
use super::member::Members;
use crate::admin::ComparisonStatus;
use crate::link::Links;

/// Between two searches for groups that are due.
const LOOK_NANOS: u64 = Nanos::PER_SECOND;
/// Members looked at in one look.
const LOOKED_AT_MAX: usize = 1024;
/// Comparisons begun in one look.
const BEGUN_MAX: usize = 16;
/// Comparisons under way.
const ROUNDS_MAX: usize = 64;
/// Between two requests to a member that has not responded.
const ASK_AGAIN_NANOS: u64 = 5 * Nanos::PER_SECOND;
/// The timeout for a digest. It covers the rest of one checkpoint, the default interval, and the next checkpoint.
const ROUND_NANOS_MAX: u64 = CHECKPOINT_INTERVAL_NANOS + 60 * Nanos::PER_SECOND;
/// From a comparison that came to nothing, or was not decided, to the next of the group.
const AGAIN_NANOS: u64 = 10 * Nanos::PER_SECOND;

/// The pace of comparisons.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct CompareSettings {
    /// Between two of one group, at least. None: there are none.
    pub period_nanos: Option<u64>,
}

impl CompareSettings {
    /// At most once a minute.
    pub const DEFAULT: CompareSettings =
        CompareSettings { period_nanos: Some(60 * Nanos::PER_SECOND) };
}

/// What the last comparison of a group came to, as its leader knows it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Comparison {
    /// When it ended.
    pub at: Nanos,
    /// The content was that right after this slot.
    pub slot: Slot,
    /// Storage replicas that told their digest.
    pub members: usize,
    /// Those of them that are wrong, and get another state.
    pub wrong: usize,
    /// The digests differ, and none has a majority.
    pub undecided: bool,
}

impl Comparison {
    /// For operators, at `now`.
    #[must_use]
    pub fn status(&self, now: Nanos) -> ComparisonStatus {
        let result = match self {
            Comparison { undecided: true, .. } => "undecided",
            Comparison { wrong: 0, .. } => "same",
            _ => "replaced",
        };
        ComparisonStatus {
            seconds_ago: now.since(self.at) / Nanos::PER_SECOND,
            slot: self.slot.0,
            members: self.members as u64,
            result: result.to_owned(),
        }
    }
}

/// Members of one group whose contents differ at a slot.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Difference {
    /// The contents are those right after this slot.
    pub slot: Slot,
    /// Whose state will be replaced: this shard's own member's where it says so of itself.
    pub wrong: Vec<Peer>,
    /// Each member's digest.
    pub told: Vec<(Peer, Digest)>,
}

/// What is remembered of a member for comparisons.
#[derive(Debug, Default)]
pub(super) struct Compared {
    /// Of a leader.
    pub(super) last: Option<Comparison>,
    /// A leader does not compare before.
    due: Nanos,
    /// Of any member: who asked last, for which slot.
    asked: Option<(Slot, Route, Peer)>,
    /// What its present state has told.
    told: Option<(Slot, Digest)>,
    /// Slots up to here in its log were those of a state that was wrong.
    pub(super) distrusted: Slot,
}

impl Compared {
    /// The member has another state.
    pub(super) fn forget_told(&mut self) {
        self.told = None;
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Told {
    Nothing,
    CannotTell,
    Digest(Digest),
}

/// A comparison under way.
#[derive(Debug)]
struct Round {
    group: GroupOrdinal,
    slot: Slot,
    again_at: Nanos,
    until: Nanos,
    /// This member first.
    members: Vec<(MemberId, Peer, Told)>,
}

/// The comparisons that this shard runs or responds to.
#[derive(Debug)]
pub struct Comparisons {
    settings: CompareSettings,
    rounds: Vec<Round>,
    look_at: Nanos,
    /// Where the next look begins.
    next: usize,
    digests: Vec<DigestAt>,
    /// A digest has arrived since the rounds were checked.
    has_news: bool,
    ended: u64,
    different: u64,
}

impl Comparisons {
    pub(super) fn new(settings: CompareSettings) -> Comparisons {
        Comparisons {
            settings,
            rounds: Vec::new(),
            look_at: Nanos(0),
            next: 0,
            digests: Vec::new(),
            has_news: false,
            ended: 0,
            different: 0,
        }
    }

    /// Sets how often replicas are compared.
    pub fn set_settings(&mut self, settings: CompareSettings) {
        self.settings = settings;
    }

    /// The numbers of completed comparisons, and of those that found a difference.
    pub fn compared(&self) -> (u64, u64) {
        (self.ended, self.different)
    }

    pub(super) fn next_due(&self) -> Option<Nanos> {
        self.settings.period_nanos.map(|_| self.look_at)
    }

    /// The group leaves this shard.
    pub(super) fn forget(&mut self, group: GroupOrdinal) {
        self.rounds.retain(|round| round.group != group);
        self.digests.retain(|at| at.group != group);
    }

    /// A peer said something about the content of a group.
    pub(super) fn receive(
        &mut self,
        members: &mut Members,
        store: &mut Store,
        (group, from, route): (GroupOrdinal, Peer, Route),
        slot: Slot,
        message: DigestMessage,
    ) {
        let member = members.find(group).expect("it was found");
        let told = match message {
            DigestMessage::Ask => {
                // A member that is rebuilt asks too, again and again, and waits for the checkpoint. Two of them
                // would take the store's one slot from each other for ever.
                let is_rebuilt = member.replica.follows() != Some(route.from);
                if let Some(pending) = store.groups.pending_digest(group).filter(|_| is_rebuilt) {
                    store.checkpointer.want();
                    if pending != slot {
                        return;
                    }
                }
                let back = Route { group: route.group, from: route.to, to: route.from };
                member.compared.asked = Some((slot, back, from));
                // Reuse the earlier digest only if the checkpoint has passed the slot, so it cannot be recomputed.
                let has_passed = store.groups.stats(group).checkpoint_slot > slot;
                return match member.compared.told {
                    Some((known, digest)) if known == slot && has_passed => {
                        self.digests.push(DigestAt { group, slot, digest: Some(digest) });
                    }
                    _ => store.request_digest(group, slot),
                };
            }
            DigestMessage::Differs(others) => {
                return accept_verdict(members, store, group, slot, (from, others));
            }
            DigestMessage::Tells(digest) => Told::Digest(digest),
            DigestMessage::CannotTell => Told::CannotTell,
        };
        self.note(group, slot, route.from, told);
    }

    fn note(&mut self, group: GroupOrdinal, slot: Slot, member: MemberId, told: Told) {
        let mut rounds = self.rounds.iter_mut();
        let Some(round) = rounds.find(|round| (round.group, round.slot) == (group, slot)) else {
            return;
        };
        if let Some((_, _, known)) = round.members.iter_mut().find(|(id, _, _)| *id == member) {
            *known = told;
            self.has_news = true;
        }
    }

    /// What the store has to tell, and what time has brought.
    pub(super) fn turn(
        &mut self,
        members: &mut Members,
        store: &mut Store,
        links: &mut Links,
        now: Nanos,
    ) {
        store.reports.take_digests(&mut self.digests);
        for DigestAt { group, slot, digest } in std::mem::take(&mut self.digests) {
            let Some(member) = members.find(group) else { continue };
            let (id, told) = (member.id, digest.map_or(Told::CannotTell, Told::Digest));
            member.compared.told = digest.map(|digest| (slot, digest)).or(member.compared.told);
            if let Some((asked, route, peer)) = member.compared.asked
                && asked == slot
            {
                let message = digest.map_or(DigestMessage::CannotTell, DigestMessage::Tells);
                links.send_large(peer, &DigestStep::new(route, slot, message));
            }
            self.note(group, slot, id, told);
        }
        let Some(period) = self.settings.period_nanos else { return };
        if now < self.look_at && !std::mem::take(&mut self.has_news) {
            return;
        }
        let mut at = 0;
        while at < self.rounds.len() {
            if self.goes_on(members, store, links, at, now) {
                at += 1;
            } else {
                let round = self.rounds.swap_remove(at);
                self.end(members, store, links, &round, period, now);
            }
        }
        if now >= self.look_at {
            self.look_at = now + LOOK_NANOS;
            self.begin_rounds(members, store, links, now, AGAIN_NANOS.min(period));
        }
    }

    /// Begins comparisons of groups whose time has come.
    fn begin_rounds(
        &mut self,
        members: &mut Members,
        store: &mut Store,
        links: &mut Links,
        now: Nanos,
        again_nanos: u64,
    ) {
        let (count, mut begun) = (members.list.len(), 0);
        for _ in 0..count.min(LOOKED_AT_MAX) {
            if begun == BEGUN_MAX || self.rounds.len() == ROUNDS_MAX {
                return;
            }
            let group = GroupOrdinal((self.next % count) as u32);
            self.next = (self.next + 1) % count;
            let Some(member) = members.find(group) else { continue };
            if !member.serves || now < member.compared.due {
                continue;
            }
            // Unless a round begins, and ends at another time.
            member.compared.due = now + again_nanos;
            let slot = member.replica.figures().last_slot;
            let me = (member.id, members.liveness.me(), Told::Nothing);
            let sources = members.sources(group).into_iter();
            let others = sources.filter_map(|id| Some((id, members.route_to(group, id)?.1)));
            let others = others.filter(|(_, peer)| members.liveness.reaches(*peer, now));
            let others = others.map(|(id, peer)| (id, peer, Told::Nothing));
            let round = Round {
                group,
                slot,
                again_at: now,
                until: now + ROUND_NANOS_MAX,
                members: std::iter::once(me).chain(others).collect(),
            };
            if round.members.len() < 2 {
                continue;
            }
            // One at a time: a store keeps one slot of a group in mind.
            let until = round.until;
            members.find(group).expect("just there").compared.due = until;
            self.rounds.push(round);
            let last = self.rounds.len() - 1;
            self.goes_on(members, store, links, last, now);
            begun += 1;
        }
    }

    /// Repeats the request to members that have not responded. Returns false if the round is over.
    fn goes_on(
        &mut self,
        members: &mut Members,
        store: &mut Store,
        links: &mut Links,
        at: usize,
        now: Nanos,
    ) -> bool {
        let Round { group, slot, again_at, until, members: asked } = &mut self.rounds[at];
        let leads = members.find(*group).filter(|member| member.serves);
        let known = leads.and_then(|member| member.replica.configuration().copied());
        let Some(known) = known.filter(|_| now < *until) else { return false };
        let me = members.liveness.me();
        let waits = |(id, peer, told): &(MemberId, Peer, Told)| {
            // Another member may have taken its place meanwhile.
            let is_listed = known.configuration.find(*id).is_some();
            let reached = *peer == me || members.liveness.reaches(*peer, now);
            *told == Told::Nothing && is_listed && reached
        };
        if !asked.iter().any(waits) {
            return false;
        }
        if now >= *again_at {
            *again_at = now + ASK_AGAIN_NANOS;
            for (id, peer, _) in asked.iter().filter(|asked| waits(asked)) {
                if *peer == me {
                    store.request_digest(*group, *slot);
                } else if let Some((route, peer)) = members.route_to(*group, *id) {
                    links.send_large(peer, &DigestStep::new(route, *slot, DigestMessage::Ask));
                }
            }
        }
        true
    }

    /// Judges the digests that have arrived.
    fn end(
        &mut self,
        members: &mut Members,
        store: &mut Store,
        links: &mut Links,
        round: &Round,
        period: u64,
        now: Nanos,
    ) {
        let Round { group, slot, members: asked, .. } = round;
        let told = asked.iter().filter_map(|(id, peer, told)| match told {
            Told::Digest(digest) => Some((*id, *peer, *digest)),
            Told::Nothing | Told::CannotTell => None,
        });
        let told: Vec<(MemberId, Peer, Digest)> = told.collect();
        let again_at = now + AGAIN_NANOS.min(period);
        let Some(member) = members.find(*group) else { return };
        member.compared.due = again_at;
        if !member.serves || told.len() < 2 {
            // Too few members responded with a digest.
            return;
        }
        let known = member.replica.configuration();
        let replicas = known.into_iter().flat_map(|known| known.configuration.members());
        let replicas = replicas.filter(|member| member.role == MemberRole::Storage).count();
        let right = majority(&told, replicas);
        let is_wrong = |of: &&(MemberId, Peer, Digest)| right.is_some_and(|right| of.2 != right);
        let wrong: Vec<(MemberId, Peer, Digest)> = told.iter().filter(is_wrong).copied().collect();
        let undecided = right.is_none() && told.iter().any(|of| of.2 != told[0].2);
        member.compared.last = Some(Comparison {
            at: now,
            slot: *slot,
            members: told.len(),
            wrong: wrong.len(),
            undecided,
        });
        member.compared.due = if undecided { again_at } else { now + period };
        self.ended += 1;
        if wrong.is_empty() && !undecided {
            return;
        }
        self.different += 1;
        let difference = Difference {
            slot: *slot,
            wrong: wrong.iter().map(|(_, peer, _)| *peer).collect(),
            told: told.iter().map(|(_, peer, digest)| (*peer, *digest)).collect(),
        };
        members.events.push(Event::Differs(*group, difference));
        let Some(right) = right else { return };
        let me = members.liveness.me();
        for (id, peer, _) in wrong {
            if peer == me {
                distrust(members, store, *group);
            } else if let Some((route, peer)) = members.route_to(*group, id) {
                let message = DigestMessage::Differs(right);
                links.send_large(peer, &DigestStep::new(route, *slot, message));
            }
        }
    }
}

/// The digest that more than half of the group's storage replicas have told.
fn majority(told: &[(MemberId, Peer, Digest)], replicas: usize) -> Option<Digest> {
    let count = |digest: Digest| told.iter().filter(|(_, _, other)| *other == digest).count();
    let mut digests = told.iter().map(|(_, _, digest)| *digest);
    digests.find(|digest| 2 * count(*digest) > replicas.max(told.len()))
}

/// A leader says that others agree on another content than this member told of its state.
fn accept_verdict(
    members: &mut Members,
    store: &mut Store,
    group: GroupOrdinal,
    slot: Slot,
    (from, others): (Peer, Digest),
) {
    let me = members.liveness.me();
    let Some(member) = members.find(group) else { return };
    let told = member.compared.told.filter(|(at, digest)| *at == slot && *digest != others);
    let Some((_, own)) = told else { return };
    let told = vec![(me, own), (from, others)];
    if distrust(members, store, group) {
        let difference = Difference { slot, wrong: vec![me], told };
        members.events.push(Event::Differs(group, difference));
    }
}

/// The member's state is wrong, and what its log had until now may be.
fn distrust(members: &mut Members, store: &mut Store, group: GroupOrdinal) -> bool {
    let Some(member) = members.find(group) else { return false };
    member.compared.told = None;
    member.compared.distrusted = member.replica.figures().last_slot;
    store.found_different(group)
}
