//! Finds out whether the network between this router and the nodes loses large packets, as with a wrong MTU.
//!
//! ```text
//!   first thread ─┬─ small connection ── a greeting ─────────────► ◄─ its response      │ for each of up to
//!                 └─ large connection ── 9 KB of greetings ──────► ◄─ over 9 KB of them │ seven other nodes
//! ```
//!
//! A node *loses large packets* if a large probe stays unanswered while several later small ones are answered. A node
//! that is down, paused or overloaded treats both alike, and so never counts. Shards of every release answer greetings
//! before any throttle, and send a turn's responses together, so a large probe tests both directions.
//!
//! The probes have connections of their own, because a lost packet blocks all that follow it. Only one thread probes,
//! and only while a load balancer checks the router. It sends one large probe a second, and one to each of its nodes
//! while any is overdue.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use forebay_core::liveness::{Peer, SHARDS_PER_NODE};
use forebay_core::message::{ArchivedIdentityReply, IdentityReply, Message as _};
use forebay_core::routing::PartitionRecord;
use forebay_core::time::Nanos;
use forebay_wire::guard::append_router_request;

use crate::frame::{Inbox, SIGN_OF_LIFE};
use crate::machine::{ConnId, Effects, SendBuf};

const NODES_MAX: usize = 7;
const ROUND_NANOS: u64 = Nanos::PER_SECOND;
/// The pause before each small probe, while a large one is unanswered.
const SMALL_NANOS: u64 = 300 * Nanos::PER_MILLI;
/// A large probe is lost once so many later small ones are answered. TCP has resent it twice by then.
const SMALL_TO_LOSE: u32 = 5;
/// A node that answers no small probe for so long gives its place to another.
const SILENT_NANOS: u64 = 3 * Nanos::PER_SECOND;
/// The greetings of a large probe, and the padding of its first. Each direction then fills a jumbo frame of 9,000 bytes.
const GREETINGS: u32 = 96;
const PADDING_BYTES: usize = 4608;
/// The low half of a connection attempt's token. No upstream has this index.
const TOKEN: u64 = u32::MAX as u64;

/// A shard of each node, by the node's place in the cluster.
type Nodes = BTreeMap<u32, (Peer, SocketAddr)>;

/// What a router's threads share.
#[derive(Debug, Default)]
pub(super) struct Findings {
    /// From the routes of all threads.
    nodes: Mutex<Nodes>,
    are_broken: AtomicBool,
}

impl Findings {
    /// Whether the paths to most other nodes, and to at least two, lose large packets.
    #[inline]
    pub(super) fn are_broken(&self) -> bool {
        self.are_broken.load(Relaxed)
    }

    fn nodes(&self) -> MutexGuard<'_, Nodes> {
        self.nodes.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// One connection to a node.
#[derive(Debug, Default)]
struct Line {
    /// While it connects.
    token: Option<u64>,
    conn: Option<ConnId>,
    inbox: Inbox,
    is_sending: bool,
    /// The responses that its probe still lacks.
    awaited: u32,
    /// When it last dialed or sent.
    asked_at: Nanos,
}

impl Line {
    fn is_idle(&self) -> bool {
        self.conn.is_some() && self.awaited == 0 && !self.is_sending
    }

    fn is_closed(&self) -> bool {
        self.conn.is_none() && self.token.is_none()
    }

    fn dial(&mut self, to: SocketAddr, dials: &mut u32, now: Nanos, fx: &mut Effects) {
        *dials = dials.wrapping_add(1);
        let token = u64::from(*dials) << 32 | TOKEN;
        (self.token, self.asked_at) = (Some(token), now);
        fx.connect.push((token, to));
    }

    fn send(&mut self, greetings: u32, padding_bytes: usize, now: Nanos, fx: &mut Effects) {
        let mut out = SendBuf::new();
        append_router_request(&mut out, padding_bytes);
        (1..greetings).for_each(|_| append_router_request(&mut out, 0));
        fx.send.push((self.conn.expect("it is idle"), out));
        (self.awaited, self.is_sending, self.asked_at) = (greetings, true, now);
    }

    fn close(&mut self, closing: &mut Vec<ConnId>) {
        closing.extend(std::mem::take(self).conn);
    }
}

/// A node that is being probed.
#[derive(Debug)]
struct Target {
    place: u32,
    address: SocketAddr,
    small: Line,
    large: Line,
    /// It has answered a small probe.
    is_reached: bool,
    wants_large: bool,
    /// The small probes that were sent and answered after the unanswered large one.
    overtaken: u32,
    /// Until a large probe is answered. A TLS handshake for the next one may be lost too.
    loses_large: bool,
}

impl Target {
    fn is_overdue(&self) -> bool {
        self.loses_large || self.large.awaited > 0 || self.large.token.is_some()
    }

    fn is_silent(&self, now: Nanos) -> bool {
        let Line { token, awaited, asked_at, .. } = self.small;
        self.small.is_closed()
            || (token.is_some() || awaited > 0) && now.since(asked_at) >= SILENT_NANOS
    }

    fn small_due_at(&self) -> Option<Nanos> {
        let after = self.small.asked_at.max(self.large.asked_at);
        match self.is_reached {
            _ if !self.small.is_idle() => None,
            true => self.is_overdue().then_some(after + SMALL_NANOS),
            false => Some(after),
        }
    }

    fn close(&mut self, closing: &mut Vec<ConnId>) {
        self.small.close(closing);
        self.large.close(closing);
    }
}

/// A router thread's part in the probes.
#[derive(Debug, Default)]
pub(super) struct Paths {
    pub(super) findings: Arc<Findings>,
    /// This thread sends the probes.
    pub(super) probes: bool,
    /// The node in whose process the router runs. Packets to it take no network.
    pub(super) own_node: Option<[u8; 16]>,
    own_place: Option<u32>,
    /// What this thread has added to the findings.
    known: Nodes,
    targets: Vec<Target>,
    /// The next target is the first node from this place on.
    next_place: Option<u32>,
    rounds: usize,
    round_at: Nanos,
    dials: u32,
    closing: Vec<ConnId>,
}

impl Paths {
    /// Takes the nodes of a new route.
    pub(super) fn learn(&mut self, record: &PartitionRecord) {
        for (member, address) in
            record.members.configuration.members().iter().zip(&record.addresses)
        {
            let Some(address) = *address else { continue };
            let (place, shard) = (member.peer.0 / SHARDS_PER_NODE, (member.peer, address));
            // The lowest shard stands for its node, so that this settles.
            let stays = |known: &(Peer, SocketAddr)| {
                *known == shard || known.0.0 < member.peer.0 && known.1.ip() == address.ip()
            };
            if !self.known.get(&place).is_some_and(stays) {
                self.known.insert(place, shard);
                self.findings.nodes().insert(place, shard);
            }
        }
    }

    /// Forgets the nodes of a cluster that was replaced.
    pub(super) fn forget_cluster(&mut self) {
        self.findings.nodes().clear();
        (self.known, self.own_place) = Default::default();
        self.drop_targets(|_| true);
    }

    fn drop_targets(&mut self, ends: impl Fn(&Target) -> bool) {
        self.targets.extract_if(.., |it| ends(it)).for_each(|mut it| it.close(&mut self.closing));
    }

    fn line(&mut self, is_it: impl Fn(&Line) -> bool) -> Option<&mut Line> {
        self.targets.iter_mut().flat_map(|it| [&mut it.small, &mut it.large]).find(|it| is_it(it))
    }

    pub(super) fn owns_token(token: u64) -> bool {
        token & TOKEN == TOKEN
    }

    #[inline]
    pub(super) fn owns(&self, conn: ConnId) -> bool {
        self.targets.iter().any(|it| it.small.conn == Some(conn) || it.large.conn == Some(conn))
    }

    /// Ends a connection attempt. None: it has failed.
    pub(super) fn dialed(&mut self, token: u64, conn: Option<ConnId>) {
        match self.line(|it| it.token == Some(token)) {
            Some(line) => (line.token, line.conn) = (None, conn),
            None => self.closing.extend(conn),
        }
        // The next round dials again.
        self.targets
            .iter_mut()
            .for_each(|it| it.wants_large &= !it.large.is_closed() || conn.is_some());
    }

    pub(super) fn sent(&mut self, conn: ConnId) {
        self.line(|it| it.conn == Some(conn)).into_iter().for_each(|it| it.is_sending = false);
    }

    pub(super) fn closed(&mut self, conn: ConnId) {
        self.line(|it| it.conn == Some(conn)).into_iter().for_each(|it| *it = Line::default());
    }

    pub(super) fn received(&mut self, conn: ConnId, bytes: &[u8]) {
        let has_it = |it: &&mut Target| [it.small.conn, it.large.conn].contains(&Some(conn));
        let Some(target) = self.targets.iter_mut().find(has_it) else { return };
        let is_small = target.small.conn == Some(conn);
        let line = if is_small { &mut target.small } else { &mut target.large };
        let (was_awaited, mut node_id) = (line.awaited > 0, None);
        let received = line.inbox.receive(bytes, |frame| {
            if frame.correlation == SIGN_OF_LIFE {
                line.awaited = line.awaited.saturating_sub(1);
            }
            if is_small && frame.message_version == IdentityReply::VERSION {
                node_id = frame.message::<ArchivedIdentityReply>().map(|it| it.node.node_id);
            }
        });
        if received.is_err() {
            return line.close(&mut self.closing);
        }
        if node_id.is_some() && node_id == self.own_node {
            self.own_place = Some(target.place);
            return target.close(&mut self.closing);
        }
        if !was_awaited || line.awaited > 0 {
            return;
        }
        if !is_small {
            target.loses_large = false;
        } else if !std::mem::replace(&mut target.is_reached, true) {
            target.wants_large = true;
        } else if target.large.awaited > 0 && target.small.asked_at > target.large.asked_at {
            target.overtaken += 1;
            if target.overtaken >= SMALL_TO_LOSE {
                // TCP's backoff would hide a repair for minutes.
                target.large.close(&mut self.closing);
                target.loses_large = true;
            }
        }
    }

    /// Sends the probes that are due, if a load balancer `is_checking` the router. Returns when to run again.
    pub(super) fn run(
        &mut self,
        is_checking: bool,
        now: Nanos,
        random: u64,
        fx: &mut Effects,
    ) -> Option<Nanos> {
        if !is_checking {
            self.drop_targets(|_| true);
        } else if now >= self.round_at {
            self.begin_round(now, random, fx);
        }
        for target in &mut self.targets {
            if target.wants_large && target.large.is_closed() {
                target.large.dial(target.address, &mut self.dials, now, fx);
            } else if target.wants_large && target.large.is_idle() {
                (target.wants_large, target.overtaken) = (false, 0);
                target.large.send(GREETINGS, PADDING_BYTES, now, fx);
            }
            if target.small_due_at().is_some_and(|at| now >= at) {
                target.small.send(1, 0, now, fx);
            }
        }
        fx.close.append(&mut self.closing);
        self.judge();
        let small_at = self.targets.iter().filter_map(Target::small_due_at);
        small_at.chain(is_checking.then_some(self.round_at)).min()
    }

    fn begin_round(&mut self, now: Nanos, random: u64, fx: &mut Effects) {
        (self.round_at, self.rounds) = (now + ROUND_NANOS, self.rounds + 1);
        self.drop_targets(|it| it.is_silent(now));
        let is_alarmed = self.targets.iter().any(Target::is_overdue);
        let reached = self.targets.iter().filter(|it| it.is_reached).count();
        for (index, target) in self.targets.iter_mut().filter(|it| it.is_reached).enumerate() {
            target.wants_large = is_alarmed || index == self.rounds % reached;
        }
        self.add_targets(now, random, fx);
    }

    /// Takes consecutive nodes, which are usually in different zones.
    fn add_targets(&mut self, now: Nanos, random: u64, fx: &mut Effects) {
        let nodes = self.findings.nodes();
        let Some(last) = nodes.keys().next_back() else { return };
        let first = *self.next_place.get_or_insert((random % (u64::from(*last) + 1)) as u32);
        for (&place, &(_, address)) in nodes.range(first..).chain(nodes.range(..first)) {
            let is_new =
                self.own_place != Some(place) && self.targets.iter().all(|it| it.place != place);
            if is_new && self.targets.len() < NODES_MAX {
                let (mut small, large) = <(Line, Line)>::default();
                small.dial(address, &mut self.dials, now, fx);
                let (is_reached, wants_large, overtaken, loses_large) = Default::default();
                self.targets.push(Target {
                    place,
                    address,
                    small,
                    large,
                    is_reached,
                    wants_large,
                    overtaken,
                    loses_large,
                });
                self.next_place = Some(place + 1);
            }
        }
    }

    /// The number of probed nodes that lose large packets.
    pub(super) fn losing(&self) -> usize {
        self.targets.iter().filter(|it| it.loses_large).count()
    }

    fn judge(&self) {
        let (losing, reached) =
            (self.losing(), self.targets.iter().filter(|it| it.is_reached).count());
        // With one such node, it is not known which side is at fault.
        let are_broken = losing >= 2 && 2 * losing > reached;
        if are_broken == self.findings.are_broken() {
            return;
        }
        self.findings.are_broken.store(are_broken, Relaxed);
        match are_broken {
            true => tracing::warn!(
                "this router loses large packets to or from {losing} of {reached} probed nodes, while small ones pass; \
                 it fails its health check. Check the MTU of this machine and its network"
            ),
            false => tracing::info!("this router no longer finds that it loses large packets"),
        }
    }
}
