//! Failure detection and lease support between pairs of shards, shared by all their groups.
//!
//! ```text
//!     P (leads 10,000 groups)                         S (member of the same groups)
//!     │ Heartbeat{sent_at = 100, claims}                │
//!     ├────────────────────────────────────────────────►│ supports P until 103 + LEASE (S's clock)
//!     │                       Ack{echo = 100, epoch 7}  │
//!     │◄────────────────────────────────────────────────┤
//!     │ S supports P under epoch 7                      │  … silence …
//!     │ until 100 + LEASE − drift margin (P's clock)    │  now ≥ until: epoch 7 has ended for good
//! ```
//!
//! A *support* is a lease in the sense of Gray and Cheriton ("Leases: An Efficient Fault-Tolerant
//! Mechanism for Distributed File Cache Consistency", SOSP'89, section 2). S promises not to help
//! any candidate take over P's groups for a certain duration. P counts that duration from the
//! moment at which it *sent* the heartbeat. The clocks therefore need not agree on the time of day;
//! only their rates must be within [`DRIFT_PER_MILLE_MAX`].
//!
//! The clock is CLOCK_BOOTTIME, which keeps running during suspend, and which NTP slews. A
//! hypervisor may stop a guest's clock with the guest, which would then resume and rely on support that has expired.
//! So such a node relies only on [acknowledged heartbeats](crate::paxos::Replica::confirmed_at).
//!
//! The supporter gives each support an *epoch*: `(incarnation of S, count)`. An epoch that has
//! ended never returns. An expiry increments the count, and a restart increments the incarnation of
//! S's WAL. A group's lease ([`crate::paxos`]) depends on specific epochs, so a leader that was
//! paused cannot mistake a new support for its old one.
//!
//! Gray failures (DynamoDB, USENIX ATC'22, section 6.2): one broken link makes S believe that P is
//! dead, while all other shards hear it. So when its support for P expires, S asks the other
//! members of the groups that P leads. [`Liveness::suspects`] is true for a group only if a quorum of its members does not hear
//! P, and no member hears P claim a live quorum of the group.
//!
//! A closed or refused connection ends no support. A firewall or a proxy can cause both while P
//! still serves reads, and nothing bounds the time until P notices. Only an expiry, a relinquished
//! ballot or P's next incarnation proves that P has stopped, so the lease bounds every failover.
//!
//! **Rule (dropped peers).** Heartbeats with a peer end when no group needs them, and may start
//! again. Its support still lasts until it expires, and its epoch and incarnation are kept.
//!
//! **Rule (lease changes).** Shards may use different lease durations while an operator changes the cluster's. So each
//! acknowledgement carries the duration that it grants, a shorter duration ends no earlier support, and a restarted shard
//! waits for the longest duration that it may ever have granted.
//!
//! An idle shard sends heartbeats less often, as long as all its peers support it. Leases and their expiry stay the
//! same, so a dead shard is detected no later. But a shorter stall lets a lease lapse.
//!
//! Invariants, asserted where the state changes:
//! * an epoch that was sent to a peer never decreases;
//! * `granted.until` ends before the supporter's `until`, if the drift is within the bound.
//!
//! This module does not detect links that are merely *slow*.

mod suspicion;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::ops::Range;

use serde::{Deserialize, Serialize};

use crate::ids::ShardId;
use crate::planted::{self, Bug};
use crate::time::Nanos;

/// The cluster-wide id of one shard of one node, assigned by the system group. Liveness is tracked
/// per shard.
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
)]
pub struct Peer(pub u32);

impl Peer {
    /// The shard's number on its node.
    #[must_use]
    pub fn shard(self) -> ShardId {
        ShardId((self.0 % SHARDS_PER_NODE) as u16)
    }

    /// Shard 0 of the same node.
    #[must_use]
    pub fn first_shard(self) -> Peer {
        Peer(self.0 - self.0 % SHARDS_PER_NODE)
    }

    /// Whether this is shard 0, which represents its node.
    #[must_use]
    pub fn is_first_shard(self) -> bool {
        self.0.is_multiple_of(SHARDS_PER_NODE)
    }
}

/// Peer ids per node. A node's shards have consecutive ids that start at a multiple of this.
pub const SHARDS_PER_NODE: u32 = 256;

/// The most that a clock may gain or lose against true time. A time daemon may slew it by 10 %:
/// Linux refuses more (`ADJ_TICK` of adjtimex(2)), and chrony uses up to 8.3 % by default
/// (`maxslewrate`). On top come 0.5 per mille of frequency adjustment, the same for adjtime(3), and
/// the quartz's own drift.
pub const DRIFT_PER_MILLE_MAX: u64 = 102;

/// Lease and heartbeat durations.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct LivenessSettings {
    /// How long one heartbeat extends the support, on the supporter's clock.
    pub lease_nanos: u64,
    /// Time between two heartbeats.
    pub heartbeat_nanos: u64,
}

impl LivenessSettings {
    /// A dead leader is detected within 400 ms, which leaves as much for the election. Two
    /// consecutive heartbeats may be lost.
    pub const DEFAULT: LivenessSettings = LivenessSettings {
        lease_nanos: 400 * Nanos::PER_MILLI,
        heartbeat_nanos: 100 * Nanos::PER_MILLI,
    };

    /// How long the supported shard may rely on a support, from the moment at which it sent the
    /// heartbeat. This assumes the slowest possible clock on its side, and the fastest on the
    /// supporter's.
    #[must_use]
    pub const fn usable_nanos(&self) -> u64 {
        usable_nanos(self.lease_nanos)
    }

    /// Time between two heartbeats of an idle shard.
    const fn idle_heartbeat_nanos(&self) -> u64 {
        self.heartbeat_nanos / 5 * 8
    }

    /// How long a restarted supporter waits. By then all its earlier supports have expired, and on
    /// the supported shards' clocks they expired even earlier.
    #[must_use]
    pub const fn restart_wait_nanos(&self) -> u64 {
        self.lease_nanos
    }
}

/// [`LivenessSettings::usable_nanos`] for a lease of this duration.
#[must_use]
pub const fn usable_nanos(lease_nanos: u64) -> u64 {
    lease_nanos / (1000 + DRIFT_PER_MILLE_MAX) * (1000 - DRIFT_PER_MILLE_MAX)
}

/// The longest lease that a cluster may have. A dead leader's groups serve nothing for as long.
pub const LEASE_NANOS_MAX: u64 = 10 * Nanos::PER_SECOND;

const _: () = {
    let settings = LivenessSettings::DEFAULT;
    assert!(settings.usable_nanos() > 3 * settings.heartbeat_nanos);
    assert!(settings.usable_nanos() > 2 * settings.idle_heartbeat_nanos());
    assert!(settings.usable_nanos() < settings.lease_nanos);
};

/// Identifies one uninterrupted period of support. The supporter assigns epochs in increasing
/// order.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Epoch {
    /// The supporter's incarnation.
    pub incarnation: u64,
    /// How many times the support has expired in this incarnation.
    pub count: u32,
}

/// Liveness messages between two shards. They may be lost, delayed or duplicated.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum PairMessage {
    /// Announces that the sender is alive, and requests support. Sent every
    /// [`LivenessSettings::heartbeat_nanos`], or less often by an idle shard.
    Heartbeat {
        /// The incarnation of the sender's WAL, which every recovery increments.
        incarnation: u64,
        /// The send time, on the sender's clock.
        sent_at: Nanos,
        /// The shards whose support the sender held at that time.
        claims: Vec<Peer>,
    },
    /// The response to a heartbeat.
    Ack {
        /// The heartbeat's incarnation.
        incarnation: u64,
        /// The heartbeat's `sent_at`.
        echo: Nanos,
        /// The epoch under which the heartbeat's sender is supported.
        epoch: Epoch,
        /// How long that support lasts from the heartbeat's arrival, on the supporter's clock.
        lease_nanos: u64,
    },
    /// Asks whether the receiver hears `about`, which the sender does not. Repeated with every
    /// heartbeat while that lasts.
    Ask {
        /// The silent shard.
        about: Peer,
    },
    /// The response to [`PairMessage::Ask`].
    Answer {
        /// The shard in question.
        about: Peer,
        /// Whether the responding shard supports it.
        hears: bool,
        /// The `claims` of its last heartbeat.
        claims: Vec<Peer>,
    },
}

/// An action for the shell.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum PairEffect {
    /// Send a message.
    Send {
        /// The recipient.
        to: Peer,
        /// The message.
        message: PairMessage,
    },
    /// The liveness of `peer` changed: it was heard, was lost, restarted, or has a new epoch. Tick
    /// the groups that have a member there.
    Changed {
        /// The shard whose liveness changed.
        peer: Peer,
    },
    /// `peer` is still lost, and other shards were asked about it or have responded. Tick only the
    /// groups that it leads, as far as this shard knows. This effect repeats with every heartbeat
    /// while the peer is lost.
    Doubted {
        /// The lost shard.
        peer: Peer,
    },
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
struct Link {
    peer: Peer,
    // The support that this shard gives to the peer.
    heard_incarnation: u64,
    count: u32,
    supported_until: Option<Nanos>,
    /// A peer that was never heard counts as missing from one lease duration after it was added.
    missed_from: Nanos,
    claims: Vec<Peer>,
    // The support that this shard holds from the peer.
    granted: Option<(Epoch, Nanos)>,
    /// The send time of the newest heartbeat that the peer has acknowledged under that epoch.
    answered_at: Nanos,
    // What other shards report about the peer while this shard does not hear it.
    lost_at: Option<Nanos>,
    ask_at: Nanos,
    answers: Vec<suspicion::Answered>,
}

/// One shard's heartbeats and lease support for each of its peers.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Liveness {
    me: Peer,
    incarnation: u64,
    settings: LivenessSettings,
    /// The time of this start, if an earlier one may have given support.
    restarted_at: Option<Nanos>,
    promises_from: Nanos,
    round_trip_nanos: u64,
    links: Vec<Link>,
    /// Peers without heartbeats.
    dropped: BTreeMap<Peer, Link>,
    heartbeat_at: Nanos,
    is_idle: bool,
    /// The time of the last heartbeat, if the longer interval of an idle shard follows it.
    idle_pause_from: Option<Nanos>,
    /// Before this time, no peer is lost or asked about.
    judge_at: Nanos,
}

impl Liveness {
    /// The liveness state of a shard that starts at `now`. `incarnation` must be higher than at
    /// every earlier start. `first` means that there was no earlier start, so no support can be
    /// outstanding.
    #[must_use]
    pub fn new(
        me: Peer,
        incarnation: u64,
        settings: LivenessSettings,
        first: bool,
        now: Nanos,
    ) -> Liveness {
        let promises_from = if first { now } else { now + settings.restart_wait_nanos() };
        Liveness {
            me,
            incarnation,
            settings,
            restarted_at: (!first).then_some(now),
            promises_from,
            round_trip_nanos: 0,
            links: Vec::new(),
            dropped: BTreeMap::new(),
            heartbeat_at: now,
            is_idle: false,
            idle_pause_from: None,
            judge_at: Nanos(u64::MAX),
        }
    }

    /// This shard.
    #[must_use]
    pub fn me(&self) -> Peer {
        self.me
    }

    /// This shard's incarnation.
    #[must_use]
    pub fn incarnation(&self) -> u64 {
        self.incarnation
    }

    /// The lease and heartbeat durations.
    #[must_use]
    pub fn settings(&self) -> &LivenessSettings {
        &self.settings
    }

    /// Sets the duration that this shard grants from now on. `longest_nanos` is the longest that it has granted in
    /// any start, this duration included. The caller has stored that durably, and passes it again after a restart,
    /// before any message arrives (**Rule (lease changes)**).
    pub fn set_lease(&mut self, lease_nanos: u64, longest_nanos: u64) {
        assert!(lease_nanos <= longest_nanos, "a longer lease is stored before it is granted");
        self.settings.lease_nanos = lease_nanos;
        if let Some(at) = self.restarted_at.filter(|_| !planted::has(Bug::ForgetLongestLease)) {
            self.promises_from = self.promises_from.max(at + longest_nanos);
        }
    }

    /// The round trip to the farthest peer; 0 within a data centre. Timeouts that wait for peers add it.
    #[inline]
    #[must_use]
    pub fn round_trip_nanos(&self) -> u64 {
        self.round_trip_nanos
    }

    /// Sets the result of [`Liveness::round_trip_nanos`], which the shell measures.
    pub fn set_round_trip(&mut self, nanos: u64) {
        self.round_trip_nanos = nanos;
    }

    /// Sets whether the shard is idle, which lets it send heartbeats less often.
    pub fn set_idle(&mut self, is_idle: bool) {
        self.is_idle = is_idle;
        if !is_idle {
            self.end_idle_pause();
        }
    }

    /// The time from the last heartbeat to the next, if that is the longer interval of an idle shard.
    #[inline]
    #[must_use]
    pub fn idle_pause(&self) -> Option<Range<Nanos>> {
        Some(self.idle_pause_from?..self.heartbeat_at)
    }

    /// Sends the next heartbeat after the normal interval. Call it when the last one may have been lost.
    pub fn end_idle_pause(&mut self) {
        if let Some(from) = self.idle_pause_from.take() {
            self.heartbeat_at = from + self.settings.heartbeat_nanos;
        }
    }

    /// Starts exchanging heartbeats with `peer`. Call this for every shard that shares a group with
    /// this one.
    pub fn add_peer(&mut self, peer: Peer, now: Nanos) {
        if peer == self.me {
            return;
        }
        if let Err(place) = self.links.binary_search_by_key(&peer, |link| link.peer) {
            let missed_from = now + self.settings.lease_nanos;
            let known = self.dropped.remove(&peer).unwrap_or_default();
            self.links.insert(place, Link { peer, missed_from, ..known });
            self.judge_at = self.judge_at.min(missed_from);
            self.end_idle_pause();
        }
    }

    /// Stops exchanging heartbeats with `peer`. This is safe at any time (**Rule (dropped peers)**).
    pub fn remove_peer(&mut self, peer: Peer) {
        let Ok(place) = self.links.binary_search_by_key(&peer, |link| link.peer) else { return };
        let (claims, answers, lost_at) = Default::default();
        let link = Link { claims, answers, lost_at, ..self.links.remove(place) };
        if !planted::has(Bug::ForgetDroppedPeer) {
            self.dropped.insert(peer, link);
        }
    }

    /// How long `peer` has been missing, counted from the expiry of its last heartbeat. For a peer
    /// that was never heard, counted from when a first heartbeat would have expired. 0 while it is
    /// heard.
    #[must_use]
    pub fn missed_nanos(&self, peer: Peer, now: Nanos) -> u64 {
        self.link(peer).map_or(0, |link| now.since(link.missed_from))
    }

    /// The shards with which this one exchanges heartbeats.
    pub fn peers(&self) -> impl Iterator<Item = Peer> + '_ {
        self.links.iter().map(|link| link.peer)
    }

    /// Whether heartbeats are exchanged with `peer`.
    #[must_use]
    pub fn knows(&self, peer: Peer) -> bool {
        self.link(peer).is_some()
    }

    fn link(&self, peer: Peer) -> Option<&Link> {
        let place = self.links.binary_search_by_key(&peer, |link| link.peer).ok()?;
        Some(&self.links[place])
    }

    fn link_or_dropped(&self, peer: Peer) -> Option<&Link> {
        self.link(peer).or_else(|| self.dropped.get(&peer))
    }

    fn link_mut(&mut self, peer: Peer) -> Option<&mut Link> {
        let place = self.links.binary_search_by_key(&peer, |link| link.peer).ok()?;
        Some(&mut self.links[place])
    }

    /// The epoch under which this shard supports `peer`, if it does.
    #[must_use]
    pub fn supports(&self, peer: Peer, now: Nanos) -> Option<Epoch> {
        let link = self.link_or_dropped(peer)?;
        (now < link.supported_until?)
            .then_some(Epoch { incarnation: self.incarnation, count: link.count })
    }

    /// The newest incarnation of `peer` that this shard has heard from.
    #[must_use]
    pub fn heard_incarnation(&self, peer: Peer) -> u64 {
        self.link_or_dropped(peer).map_or(0, |link| link.heard_incarnation)
    }

    /// The support that this shard holds from `peer`: its epoch, and its expiry on this shard's
    /// clock.
    #[must_use]
    pub fn granted(&self, peer: Peer) -> Option<(Epoch, Nanos)> {
        self.link_or_dropped(peer)?.granted
    }

    /// For the newest heartbeat that `peer` has acknowledged: the peer's incarnation, and the send
    /// time on this shard's clock.
    #[must_use]
    pub fn answered(&self, peer: Peer) -> Option<(u64, Nanos)> {
        let link = self.link_or_dropped(peer)?;
        Some((link.granted?.0.incarnation, link.answered_at))
    }

    /// How long this shard may rely on an acknowledgement that grants `lease_nanos`.
    fn usable_of(&self, lease_nanos: u64) -> u64 {
        if planted::has(Bug::TrustClocks) {
            return lease_nanos / 1000 * 980;
        }
        let is_own = planted::has(Bug::AssumeOwnLease);
        usable_nanos(if is_own { self.settings.lease_nanos } else { lease_nanos })
    }

    /// Whether `peer` has responded recently, so that sending to it is worthwhile.
    #[must_use]
    pub fn reaches(&self, peer: Peer, now: Nanos) -> bool {
        self.granted(peer).is_some_and(|(_, until)| now < until)
    }

    /// The shards that `peer` could reach, according to its last heartbeat; empty while it is not
    /// heard.
    #[must_use]
    pub fn reached_by(&self, peer: Peer, now: Nanos) -> &[Peer] {
        let heard = self.supports(peer, now).and_then(|_| self.link(peer));
        heard.map_or(&[], |link| &link.claims)
    }

    /// The time from which a restarted shard may promise to a new leader. All support from before
    /// the restart has expired by then.
    #[must_use]
    pub fn promises_from(&self) -> Nanos {
        self.promises_from
    }

    /// Handles another shard's handshake. Everything from that shard now belongs to this
    /// incarnation, even before its first heartbeat. Support for earlier incarnations ends.
    pub fn greeted(&mut self, from: Peer, incarnation: u64, effects: &mut Vec<PairEffect>) {
        let link = match self.links.binary_search_by_key(&from, |link| link.peer) {
            Ok(place) => &mut self.links[place],
            Err(_) => self.dropped.entry(from).or_default(),
        };
        if incarnation > link.heard_incarnation {
            link.heard_incarnation = incarnation;
            link.count += 1;
            effects.push(PairEffect::Changed { peer: from });
        }
    }

    /// Handles a message from another shard. Messages from shards that share no group with this one
    /// are ignored.
    pub fn receive(
        &mut self,
        from: Peer,
        message: &PairMessage,
        now: Nanos,
        effects: &mut Vec<PairEffect>,
    ) {
        if self.link(from).is_none() {
            return;
        }
        match message {
            PairMessage::Heartbeat { incarnation, sent_at, claims } => {
                self.heartbeat(from, *incarnation, *sent_at, claims, now, effects);
            }
            // Any other acknowledgement is for an earlier incarnation, or (from a faulty peer) for a future heartbeat.
            PairMessage::Ack { incarnation, echo, epoch, lease_nanos } => {
                if *incarnation == self.incarnation && *echo <= now {
                    self.ack(from, *echo, *epoch, *lease_nanos, now, effects);
                }
            }
            PairMessage::Ask { about } => {
                let hears = self.supports(*about, now).is_some();
                let claims = self.link(*about).map_or(Vec::new(), |link| link.claims.clone());
                let message = PairMessage::Answer { about: *about, hears, claims };
                effects.push(PairEffect::Send { to: from, message });
            }
            PairMessage::Answer { about, hears, claims } => {
                self.answer(from, *about, *hears, claims, now, effects);
            }
        }
    }

    fn heartbeat(
        &mut self,
        from: Peer,
        incarnation: u64,
        sent_at: Nanos,
        claims: &[Peer],
        now: Nanos,
        effects: &mut Vec<PairEffect>,
    ) {
        let (lease_nanos, my_incarnation) = (self.settings.lease_nanos, self.incarnation);
        let returns = planted::has(Bug::EndedEpochReturns);
        let link = self.link_mut(from).expect("the caller looked");
        if incarnation < link.heard_incarnation {
            // The message is from an earlier incarnation.
            return;
        }
        let restarted = incarnation > link.heard_incarnation;
        let lapsed = link.supported_until.is_none_or(|until| now >= until);
        if (restarted || lapsed) && !returns {
            link.count += 1;
        }
        link.heard_incarnation = incarnation;
        let until = match planted::has(Bug::ShortenGrantedLease) {
            true => now + lease_nanos,
            false => link.supported_until.unwrap_or(now).max(now + lease_nanos),
        };
        link.supported_until = Some(until);
        link.missed_from = until;
        link.claims.clear();
        link.claims.extend_from_slice(claims);
        link.lost_at = None;
        link.answers.clear();
        let epoch = Epoch { incarnation: my_incarnation, count: link.count };
        let message = PairMessage::Ack { incarnation, echo: sent_at, epoch, lease_nanos };
        effects.push(PairEffect::Send { to: from, message });
        if restarted || lapsed {
            effects.push(PairEffect::Changed { peer: from });
        }
    }

    fn ack(
        &mut self,
        from: Peer,
        echo: Nanos,
        epoch: Epoch,
        lease_nanos: u64,
        now: Nanos,
        effects: &mut Vec<PairEffect>,
    ) {
        let until = echo + self.usable_of(lease_nanos.min(LEASE_NANOS_MAX));
        let link = self.link_mut(from).expect("the caller looked");
        let changed = match &mut link.granted {
            Some((held, held_until)) if *held == epoch => {
                let was_over = now >= *held_until;
                *held_until = until.max(*held_until);
                link.answered_at = link.answered_at.max(echo);
                was_over
            }
            Some((held, _)) if *held > epoch => false,
            granted => {
                *granted = Some((epoch, until));
                link.answered_at = echo;
                true
            }
        };
        if changed {
            effects.push(PairEffect::Changed { peer: from });
        }
    }

    /// [`Liveness::tick_asking`] for a shard that shares a group with all its peers at once.
    pub fn tick(&mut self, now: Nanos, effects: &mut Vec<PairEffect>) {
        let peers: Vec<Peer> = self.peers().collect();
        self.tick_asking(now, |_| peers.clone(), effects);
    }

    /// Sends the heartbeats that are due, and asks about each silent peer the shards that
    /// `followers_of` returns for it. After a pause, drain the sockets before calling this, or all
    /// peers will appear silent.
    pub fn tick_asking(
        &mut self,
        now: Nanos,
        followers_of: impl Fn(Peer) -> Vec<Peer>,
        effects: &mut Vec<PairEffect>,
    ) {
        if now >= self.next_due() {
            self.notice_lost(now, followers_of, effects);
        }
        self.beat(now, effects);
    }

    /// Sends the heartbeats that are due, without judging any peer, so the sockets need not be
    /// drained first. An overloaded shard must keep sending heartbeats, or its leases expire and
    /// its load grows further.
    pub fn beat(&mut self, now: Nanos, effects: &mut Vec<PairEffect>) {
        if now < self.heartbeat_at {
            return;
        }
        self.idle_pause_from = self.may_pause(now).then_some(now);
        self.heartbeat_at = match self.idle_pause_from {
            Some(_) => now + self.settings.idle_heartbeat_nanos(),
            None => now + self.settings.heartbeat_nanos,
        };
        let heartbeat = self.heartbeat_message(now);
        effects.extend(self.peers().map(|to| PairEffect::Send { to, message: heartbeat.clone() }));
    }

    /// Whether the longer interval may follow a heartbeat that is sent now. Without the acknowledgement of that
    /// heartbeat, every support must still outlast the interval and the shortest round trip.
    fn may_pause(&self, now: Nanos) -> bool {
        let needed_until = now + self.settings.idle_heartbeat_nanos() + self.round_trip_nanos;
        let lasts = |link: &Link| link.granted.is_some_and(|(_, until)| needed_until < until);
        self.is_idle && !self.links.is_empty() && self.links.iter().all(lasts)
    }

    /// A heartbeat that is sent now. An extra one spares a new peer the wait for the next round.
    #[must_use]
    pub fn heartbeat_message(&self, now: Nanos) -> PairMessage {
        let live = self.links.iter().filter(|link| link.granted.is_some_and(|(_, t)| now < t));
        let claims = live.map(|link| link.peer).collect();
        PairMessage::Heartbeat { incarnation: self.incarnation, sent_at: now, claims }
    }

    /// When [`Liveness::tick`] is next due; never, if there are no peers.
    #[must_use]
    pub fn next_due(&self) -> Nanos {
        if self.links.is_empty() {
            return Nanos(u64::MAX);
        }
        self.heartbeat_at.min(self.judge_at)
    }
}
