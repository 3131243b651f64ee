//! The connections of a MemDS or GAC server to every shard of its cluster: discovery, polling, backoff, and each
//! shard's error state. MemDS polls for routes, and GAC for demand.
//!
//! ```text
//!   Idle ──► Connecting ──► Open: the identity check, then a poll for each list, which waits up to a second
//!    ▲            └── fails ──┴──► Resting ──┐
//!    └───────────────── pause over ───────────┘
//! ```

use std::net::SocketAddr;
use std::sync::Arc;

use forebay_core::identity::{Affiliation, Mismatch};
use forebay_core::liveness::Peer;
use forebay_core::message::{ArchivedErrorReply, ArchivedShardPlace, ErrorCode};
use forebay_core::routing::pause_nanos;
use forebay_core::time::Nanos;
use forebay_wire::guard::{self, Pass, SharedGuard};

use crate::frame::{Frame, FrameError, Inbox};
use crate::machine::{ConnId, Effects, SendBuf};
use crate::role::{AddressList, Change, Watch};

/// The index of a source.
pub(crate) type At = u32;

/// The timeout for connecting.
const CONNECT_NANOS_MAX: u64 = 2 * Nanos::PER_SECOND;
/// The timeout for a poll. A shard responds within a second, even without changes.
const SILENCE_NANOS: u64 = 3 * Nanos::PER_SECOND;
/// A shard that is silent for this long is not waited for. With the default lease, it leads no group by then.
const MISSING_NANOS: u64 = 3 * Nanos::PER_SECOND;
/// After this silence, another cluster at all configured addresses replaces the known one.
const REPLACED_NANOS: u64 = MISSING_NANOS + 2 * Nanos::PER_SECOND;
/// The first and the longest reconnect delay. It doubles after each failure.
const REST_NANOS: (u64, u64) = (20 * Nanos::PER_MILLI, Nanos::PER_SECOND);
/// The cluster id that a standalone node reports.
const ALONE: [u8; 16] = [0; 16];
/// The number of polls that can be in flight to one shard. A poll's index is its correlation id.
const QUESTIONS: usize = 3;
/// The index of the identity check, which precedes them.
const IDENTITY: usize = QUESTIONS;

/// A shard's state, as the operator port shows it.
#[derive(Clone, Debug, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub struct ShardReport {
    /// Where it serves clients.
    pub native: String,
    /// The number of partitions that it reports as their leader.
    pub partitions: u64,
    /// It has reported all of them.
    pub is_whole: bool,
    /// What is wrong with it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub trouble: Option<String>,
}

/// What is wrong with a shard.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum Trouble {
    /// Start it, or look at the network.
    #[error("cannot be reached")]
    Unreachable,
    /// It accepts connections, but does not respond.
    #[error("does not respond")]
    Silent,
    /// It is shutting down, or cannot serve.
    #[error("refuses: {0}")]
    Refuses(String),
    /// It is in another cluster, or in none.
    #[error(transparent)]
    Mismatch(#[from] Mismatch),
    /// The address does not belong to a node.
    #[error("does not respond like a node")]
    Nonsense,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Phase {
    Idle,
    Connecting { since: Nanos },
    Open,
    Resting { until: Nanos },
}

/// One kind of poll: when it was sent, if it is in flight, and when the next may be sent.
#[derive(Clone, Copy, Debug, Default)]
struct Question {
    asked_at: Option<Nanos>,
    ask_at: Nanos,
    /// The next one is due without a pause, because the response to this one may be outdated.
    is_hastened: bool,
}

/// The connection to one shard.
#[derive(Debug)]
pub(crate) struct Source {
    pub(crate) address: SocketAddr,
    /// Which shard that is, once it is known.
    pub(crate) peer: Option<Peer>,
    is_wanted: bool,
    /// A configured address that is not in the list of nodes. See [`Sources::search`].
    is_spare: bool,
    /// When it last responded, or was discovered.
    pub(crate) heard_at: Nanos,
    pub(crate) trouble: Option<Trouble>,
    phase: Phase,
    conn: Option<ConnId>,
    /// Polls are sent only with it.
    pass: Option<Pass>,
    /// Numbers the connection attempts, so that a stale result is ignored.
    attempt: u32,
    failures: u32,
    inbox: Inbox,
    questions: [Question; QUESTIONS + 1],
    sending: bool,
}

/// The connections to all shards.
#[derive(Debug)]
pub(crate) struct Sources {
    all: Vec<Source>,
    by_conn: Vec<Option<(ConnId, At)>>,
    closing: Vec<ConnId>,
    /// The configured addresses.
    given: Vec<SocketAddr>,
    /// Replaces them, and its last seen version.
    pub(crate) updates: Arc<AddressList>,
    updates_seen: u64,
    pub(crate) watch: Watch,
    /// The cluster id in the responses to polls, and the number of its list of nodes.
    cluster: Option<[u8; 16]>,
    nodes: u64,
    /// When a shard of that cluster last answered.
    cluster_heard_at: Nanos,
    random: u64,
}

impl Sources {
    /// Starts with only the configured addresses.
    pub(crate) fn new(given: Vec<SocketAddr>, seed: u64, now: Nanos) -> Sources {
        let mut sources = Sources {
            all: Vec::new(),
            by_conn: Vec::new(),
            closing: Vec::new(),
            given: Vec::new(),
            updates: Arc::default(),
            updates_seen: 0,
            watch: Watch::default(),
            cluster: None,
            nodes: 0,
            cluster_heard_at: now,
            random: seed,
        };
        sources.want(given.iter().map(|address| (None, *address)), now);
        Sources { given, ..sources }
    }

    /// The number of the cluster's list of nodes; 0 while none is known.
    pub(crate) fn nodes(&self) -> u64 {
        self.nodes
    }

    pub(crate) fn set_guard(&mut self, guard: SharedGuard) {
        self.watch = Watch::new(guard);
    }

    /// Handles a shard's response to the identity check.
    pub(crate) fn identified(
        &mut self,
        at: At,
        frame: &Frame<'_>,
        now: Nanos,
    ) -> Result<(), Trouble> {
        let source = &mut self.all[at as usize];
        source.questions[IDENTITY] = Question { ask_at: now + REST_NANOS.1, ..Question::default() };
        let shown = match guard::affiliation_in(frame) {
            // A keepalive.
            None if source.pass.is_some() => return Ok(()),
            Some(Affiliation::Unjoined) => {
                source.trouble = Some(Mismatch::Unjoined.into());
                return Ok(());
            }
            shown => shown.unwrap_or(Affiliation::Anonymous),
        };
        if let Some(identity) = shown.identity() {
            self.watch.guard.with(|it| it.supersede(identity));
        }
        source.pass = Some(self.watch.guard.admit(source.address, shown)?);
        Ok(())
    }

    /// Closes the connections that the guard no longer admits. Call it in each turn, before [`Sources::step`].
    pub(crate) fn follow_guard(&mut self, now: Nanos) -> Option<Change> {
        let change = self.watch.poll()?;
        for at in 0..self.all.len() as At {
            let source = &mut self.all[at as usize];
            if source.pass.as_mut().is_some_and(|pass| !pass.is_valid(&self.watch.guard)) {
                self.end(at, Trouble::Unreachable, now, 0);
            }
        }
        if change == Change::Replaced {
            (self.cluster, self.nodes, self.cluster_heard_at) = (None, 0, now);
        }
        Some(change)
    }

    fn draw(&mut self) -> u64 {
        self.random = self.random.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695);
        self.random
    }

    /// Takes the cluster's id and list of shards from a response. Returns the shards if the list is new.
    pub(crate) fn learn(
        &mut self,
        at: At,
        cluster: [u8; 16],
        nodes: u64,
        shards: &[ArchivedShardPlace],
        now: Nanos,
    ) -> Result<Option<Vec<(Peer, SocketAddr)>>, Trouble> {
        self.all[at as usize].pass.as_ref().ok_or(Trouble::Nonsense)?;
        if self.cluster.replace(cluster) != Some(cluster) {
            self.nodes = 0;
        }
        self.cluster_heard_at = now;
        if nodes <= self.nodes || shards.is_empty() {
            return Ok(None);
        }
        self.nodes = nodes;
        let reached = self.get(at).address.ip();
        let shards: Vec<_> = shards.iter().map(|shard| shard.at(reached)).collect();
        self.want(shards.iter().map(|(peer, address)| (Some(*peer), *address)), now);
        Ok(Some(shards))
    }

    /// Forgets the list of shards, and then polls only the configured addresses, or with `is_suspended` nothing.
    pub(crate) fn reset(&mut self, is_suspended: bool, now: Nanos) {
        let given = if is_suspended { Vec::new() } else { self.given.clone() };
        self.nodes = 0;
        // The end of a connection during the standby says nothing about its shard.
        self.all.iter_mut().for_each(|source| source.trouble = None);
        self.want(given.into_iter().map(|address| (None, address)), now);
    }

    /// Replaces the set of shards to poll.
    fn want(&mut self, places: impl Iterator<Item = (Option<Peer>, SocketAddr)>, now: Nanos) {
        self.all.iter_mut().for_each(|source| source.is_wanted = false);
        for (peer, address) in places {
            self.add(peer, address, false, now);
        }
    }

    /// Falls back to the configured addresses while no listed shard is reachable. A node that is in no cluster may have
    /// answered first, so its list does not count.
    fn search(&mut self, now: Nanos) {
        let is_open = |source: &&Source| source.pass.is_some();
        if self.cluster != Some(ALONE)
            && self.wanted().filter(is_open).any(|source| !source.is_spare)
        {
            let spares = self.all.iter_mut().filter(|source| source.is_spare);
            spares.for_each(|spare| spare.is_wanted = false);
        } else {
            for place in 0..self.given.len() {
                self.add(None, self.given[place], true, now);
            }
        }
    }

    fn add(&mut self, peer: Option<Peer>, address: SocketAddr, is_spare: bool, now: Nanos) {
        if let Some(known) = self.all.iter_mut().find(|source| source.address == address) {
            if !std::mem::replace(&mut known.is_wanted, true) {
                (known.heard_at, known.is_spare) = (now, is_spare);
            }
            known.is_spare &= is_spare;
            known.peer = peer.or(known.peer);
            return;
        }
        self.all.push(Source {
            address,
            peer,
            is_wanted: true,
            is_spare,
            heard_at: now,
            trouble: None,
            phase: Phase::Idle,
            conn: None,
            pass: None,
            attempt: 0,
            failures: 0,
            inbox: Inbox::default(),
            questions: [Question::default(); QUESTIONS + 1],
            sending: false,
        });
    }

    /// The shards to poll.
    pub(crate) fn wanted(&self) -> impl Iterator<Item = &Source> {
        self.all.iter().filter(|source| source.is_wanted)
    }

    /// The source that owns a connection. None for a client's connection.
    pub(crate) fn of(&self, conn: ConnId) -> Option<At> {
        let (known, at) = (*self.by_conn.get(conn.slot as usize)?)?;
        (known == conn).then_some(at)
    }

    pub(crate) fn get(&mut self, at: At) -> &mut Source {
        &mut self.all[at as usize]
    }

    pub(crate) fn connected(&mut self, token: u64, conn: ConnId) {
        let (at, attempt) = (token as u32, (token >> 32) as u32);
        let source = &mut self.all[at as usize];
        if source.attempt != attempt || !matches!(source.phase, Phase::Connecting { .. }) {
            return self.closing.push(conn);
        }
        (source.conn, source.phase, source.sending) = (Some(conn), Phase::Open, false);
        source.questions = [Question::default(); QUESTIONS + 1];
        let slot = conn.slot as usize;
        if self.by_conn.len() <= slot {
            self.by_conn.resize(slot + 1, None);
        }
        self.by_conn[slot] = Some((conn, at));
    }

    pub(crate) fn connect_failed(&mut self, token: u64, now: Nanos) -> bool {
        let random = self.draw();
        let (at, attempt) = (token as u32, (token >> 32) as u32);
        let source = &self.all[at as usize];
        let fails = source.attempt == attempt && matches!(source.phase, Phase::Connecting { .. });
        if fails {
            self.watch.guard.with(|it| it.unreachable(source.address));
            self.end(at, Trouble::Unreachable, now, random);
        }
        fails
    }

    /// Closes a source's connection, and starts its backoff.
    fn end(&mut self, at: At, trouble: Trouble, now: Nanos, random: u64) {
        let source = &mut self.all[at as usize];
        source.trouble = Some(trouble);
        source.failures = source.failures.saturating_add(1);
        let nanos = pause_nanos(REST_NANOS.0, REST_NANOS.1, source.failures, random);
        source.phase = Phase::Resting { until: now + nanos };
        (source.inbox, source.pass) = (Inbox::default(), None);
        if let Some(conn) = source.conn.take() {
            self.by_conn[conn.slot as usize] = None;
            self.closing.push(conn);
        }
    }

    /// Handles a connection that the other side or the network closed.
    pub(crate) fn closed(&mut self, at: At, now: Nanos) {
        let random = self.draw();
        let trouble = self.all[at as usize].trouble.clone().unwrap_or(Trouble::Unreachable);
        self.end(at, trouble, now, random);
        // The connection is already closed.
        self.closing.pop();
    }

    pub(crate) fn take_inbox(&mut self, at: At) -> Inbox {
        std::mem::take(&mut self.all[at as usize].inbox)
    }

    /// Returns the inbox after its responses were handled. If one was invalid, closes the connection and returns
    /// false.
    #[must_use]
    pub(crate) fn restore_inbox(
        &mut self,
        at: At,
        inbox: Inbox,
        received: Result<(), FrameError>,
        heard: Result<(), Trouble>,
        now: Nanos,
    ) -> bool {
        self.all[at as usize].inbox = inbox;
        let Err(trouble) = received.map_err(|_| Trouble::Nonsense).and(heard) else { return true };
        self.say(at, &trouble);
        let random = self.draw();
        self.end(at, trouble, now, random);
        false
    }

    /// Logs a problem that needs an operator, once.
    fn say(&self, at: At, trouble: &Trouble) {
        let source = &self.all[at as usize];
        if source.trouble.as_ref() != Some(trouble) {
            tracing::warn!("{} {trouble}", source.address);
        }
    }

    /// Records a response, which allows the next poll at once.
    pub(crate) fn answered(&mut self, at: At, number: usize, by: Peer, now: Nanos) {
        let source = self.get(at);
        (source.peer, source.trouble) = (Some(by), None);
        source.answered(number, now, 0);
    }

    /// Handles a rejected poll. It is retried after the shard's retry delay, clamped to `pause_nanos`.
    pub(crate) fn refused(
        &mut self,
        at: At,
        number: usize,
        error: &ArchivedErrorReply<'_>,
        pause_nanos: (u64, u64),
        now: Nanos,
    ) {
        let code = ErrorCode::from_wire(error.code.to_native());
        let wanted = error.retry_after_micros.to_native().saturating_mul(Nanos::PER_MICRO);
        let pause_nanos = wanted.clamp(pause_nanos.0, pause_nanos.1);
        let trouble = Trouble::Refuses(error.message.get().to_owned());
        // A shutdown needs no operator.
        if code != Some(ErrorCode::ShuttingDown) {
            self.say(at, &trouble);
        }
        let source = self.get(at);
        source.trouble = Some(trouble);
        source.answered(number, now, pause_nanos);
    }

    pub(crate) fn sent(&mut self, at: At) {
        self.all[at as usize].sending = false;
    }

    /// Connects, polls and times out as due. `question` appends the poll with the given index if the shard should
    /// get it, and returns whether it did.
    pub(crate) fn step(
        &mut self,
        now: Nanos,
        fx: &mut Effects,
        question: impl Fn(&Source, usize, &mut SendBuf) -> bool,
    ) {
        let random = self.draw();
        if let Some(given) = self.updates.changed(&mut self.updates_seen) {
            self.given = given;
            // A standalone node's list has only the address at which it was reached.
            if self.nodes == 0 || self.cluster == Some(ALONE) {
                let is_suspended = self.wanted().next().is_none();
                self.reset(is_suspended, now);
            }
        }
        if now.since(self.cluster_heard_at) >= REPLACED_NANOS {
            self.watch.guard.with(|it| it.follow_configured(self.given.chunks(1)));
        }
        if self.nodes > 0 {
            self.search(now);
        }
        for at in 0..self.all.len() as At {
            let source = &mut self.all[at as usize];
            match source.phase {
                Phase::Resting { until } if now >= until => source.phase = Phase::Idle,
                Phase::Connecting { since } if now.since(since) >= CONNECT_NANOS_MAX => {
                    self.end(at, Trouble::Unreachable, now, random);
                }
                Phase::Open if !source.is_wanted => {
                    self.end(at, Trouble::Unreachable, now, random);
                }
                Phase::Open if source.is_silent(now) => self.end(at, Trouble::Silent, now, random),
                _ => {}
            }
            let source = &mut self.all[at as usize];
            if source.phase == Phase::Idle && source.is_wanted {
                source.attempt = source.attempt.wrapping_add(1);
                source.phase = Phase::Connecting { since: now };
                fx.connect.push((u64::from(source.attempt) << 32 | u64::from(at), source.address));
            }
            source.ask(now, fx, &question);
        }
        fx.close.append(&mut self.closing);
    }
}

impl Source {
    /// Whether the shard has been silent for so long that its reports are not waited for.
    pub(crate) fn is_missing(&self, now: Nanos) -> bool {
        now.since(self.heard_at) >= MISSING_NANOS
    }

    fn is_silent(&self, now: Nanos) -> bool {
        let asked = self.questions.iter().filter_map(|question| question.asked_at);
        asked.min().is_some_and(|since| now.since(since) >= SILENCE_NANOS)
    }

    fn ask(
        &mut self,
        now: Nanos,
        fx: &mut Effects,
        question: impl Fn(&Source, usize, &mut SendBuf) -> bool,
    ) {
        let Some(conn) = self.conn.filter(|_| self.phase == Phase::Open && !self.sending) else {
            return;
        };
        let mut out = SendBuf::new();
        let numbers = if self.pass.is_some() { 0..QUESTIONS } else { IDENTITY..IDENTITY + 1 };
        for number in numbers {
            let Question { asked_at, ask_at, is_hastened } = self.questions[number];
            if asked_at.is_some() || (now < ask_at && !is_hastened) {
                continue;
            }
            if number == IDENTITY {
                guard::append_request(&mut out);
            }
            if number == IDENTITY || question(self, number, &mut out) {
                self.questions[number] = Question { asked_at: Some(now), ..Question::default() };
            }
        }
        if !out.is_empty() {
            fx.send.push((conn, out));
            self.sending = true;
        }
    }

    /// When this poll was sent, if it is in flight.
    pub(crate) fn asked_at(&self, number: usize) -> Option<Nanos> {
        self.questions[number].asked_at
    }

    /// Makes the next poll of this kind skip its pause.
    pub(crate) fn hasten(&mut self, number: usize) {
        self.questions[number].is_hastened = true;
    }

    /// Records a response, and allows the next poll after `pause_nanos`.
    pub(crate) fn answered(&mut self, number: usize, now: Nanos, pause_nanos: u64) {
        let question = &mut self.questions[number];
        (question.asked_at, question.ask_at) = (None, now + pause_nanos);
        (self.heard_at, self.failures) = (now, 0);
    }
}

#[cfg(test)]
mod tests {
    use forebay_core::message::ShardPlace;
    use rkyv::rancor::Failure;

    use super::*;

    #[test]
    fn a_node_without_a_cluster_does_not_hide_the_other_addresses() {
        let [spare, member] = [4700, 4701].map(|port| SocketAddr::from(([127, 0, 0, 1], port)));
        let mut sources = Sources::new(vec![spare, member], 1, Nanos(0));
        let shown =
            forebay_core::identity::ClusterIdentity::of(forebay_core::identity::ClusterId([7; 16]));
        let mut answer = |at: At, cluster, address| {
            sources.get(at).pass =
                sources.watch.guard.admit(address, Affiliation::Cluster(shown.clone())).ok();
            let bytes = rkyv::to_bytes::<Failure>(&ShardPlace::new(Peer(0), address)).unwrap();
            let place = rkyv::access::<ArchivedShardPlace, Failure>(&bytes).unwrap();
            sources.learn(at, cluster, 1, std::slice::from_ref(place), Nanos(0)).unwrap();
            sources.search(Nanos(0));
            Vec::from_iter(sources.wanted().map(|source| source.address))
        };
        assert_eq!(answer(0, ALONE, spare), [spare, member]);
        assert_eq!(answer(1, [7; 16], member), [member]);
    }
}
