//! Peer links: one TCP connection between this shard and each peer shard that it needs, used in both directions.
//!
//! ```text
//!   core::liveness ─ send_pair ──────────┐                             ┌─► Sink::pair
//!   core::paxos ──── send, send_entries ─┤  Outbox ═══ TCP ═══ Inbox ──┤
//!                                        │  (one of each               └─► Sink::group
//!   tick ► dial, handshake, keep-alive ──┘   per connection)      events ► Up, Down
//! ```
//!
//! [`Links`] holds all links of a shard. Like the shard, it is a state machine: it takes the shell's events,
//! returns [`Effects`](crate::machine::Effects), makes no system calls, and imports nothing from the ring, tokio or
//! glommio.
//!
//! # States of a link
//! ```text
//!              dial_at                opened                Welcome
//!     Waiting ─────────► Connecting ─────────► Greeting ───────────────► Established
//!        ▲  ▲                │ failed, too slow    │ refused, too slow        │ closed, silent,
//!        │  └────────────────┴─────────────────────┘                          │ broken frame,
//!        └────────────────────────────────────────────────────────────────────┘ replaced
//!     any of them ── an acceptable Hello arrives on an accepted connection ──► Established
//! ```
//!
//! Both sides dial, because the network may allow only one direction. Three rules make them settle on the same
//! single connection:
//!
//! 1. A shard dials only while it has no connection. A Hello that is *newer* than the one in use therefore shows
//!    that the sender lost that connection, and replaces it. Hellos are ordered by incarnation and dial number. A
//!    Welcome carries the acceptor's own dial number and makes the acceptor's earlier Hellos stale, so a delayed
//!    one is rejected (`superseded`). So is one of a later incarnation while the earlier one is still connected: it
//!    may come from a clone, and a dead process's connection soon closes or times out.
//! 2. While its own Hello is in flight, the shard with the lower peer number rejects the other's (`crossing`). The
//!    shard with the higher number abandons its own.
//! 3. A connection is established once the Welcome is sent or received. Later failures show as a closed connection
//!    or a timeout.
//!
//! An established connection first shows that it carries full-size packets (`probe`).
//!
//! A shard accepts every listed peer, but dials only those that it wants ([`Links::set_wanted`]). Control messages
//! reach the others through shard 0 (`relay`).
//!
//! # Guarantees
//! On one connection, messages arrive complete, validated, in order and at most once. When a connection is lost, so
//! are its queued messages. That meets the needs of [`forebay_core::paxos`], which tolerates more. Memory is
//! bounded: see [`LinkSettings`] and `outbox`.
//!
//! A frame's length is verified only by the checksum of the complete frame. With one flipped bit in the length,
//! megabytes of later messages can look like the rest of that frame, and none of them is delivered. A frame that
//! stays incomplete for too long therefore closes its connection, as silence does.
//!
//! A protocol violation closes only the connection that it came on. It is counted by reason
//! ([`LinkCounters::refusals`]), and a peer whose handshake fails is sent the reason.
//!
//! # The order of a turn
//! The shell first delivers all events: [`Links::received`] passes messages to the [`Sink`], which feeds liveness
//! and the replicas. Then it does the following:
//!
//! 1. Call [`Links::may_judge`], which says whether timeouts can be trusted in this turn. See [`PauseGuard`].
//! 2. If they can, call `Liveness::tick` and [`Links::tick`]. If not, set `Effects::run_again` and call only
//!    `Liveness::beat`, because a late shard is still alive.
//! 3. Send liveness's messages (`send_pair`) and call [`Links::take_waiting`]. Then tick the groups that had
//!    events, and send their messages (`send`, `send_entries`).
//! 4. Call [`Links::flush`], which sends at most one buffer per connection.
//! 5. Call [`Links::sleeps_until`] with the shell's wake-up time, which is no later than [`Links::next_due`].
//!
//! The sink must check one thing that a link cannot: that the group's configuration places a message's sending
//! member on the peer that sent it.
//!
//! TLS (the `tls` module) wraps a connection's bytes. The links see only the node id of the peer's certificate,
//! which is passed to [`Links::connected`]. Snapshots have no connection of their own: one part at a time is in
//! flight, and it queues behind earlier messages.

mod backlog;
mod certificates;
mod counters;
pub mod handshake;
mod outbox;
mod pause;
mod probe;
mod receive;
mod relay;
mod send;
mod settings;
#[cfg(test)]
mod tests;
mod timers;

use core::net::SocketAddr;
use std::collections::{BTreeSet, VecDeque};

use forebay_core::liveness::Peer;
use forebay_core::message::peer::{Expected, Identity, Standing};
use forebay_core::time::Nanos;
use forebay_core::version::ClusterVersion;

use crate::frame::Inbox;
use crate::machine::{CloseReason, ConnId};
use crate::rejections::RefusalDetails;
use backlog::Waiting;
use certificates::CertificatePolicy;
use outbox::Outbox;

pub use certificates::NOBODY;
pub use counters::{FRAME_ERROR_NAMES, LinkCounters, hello_refusal_names, link_refusal_names};
pub use pause::PauseGuard;
pub use receive::Sink;
pub use relay::is_backbone;
pub use settings::LinkSettings;

/// This bit marks the tokens of the links' dials, so that they differ from the shell's other tokens.
pub const LINK_TOKEN_BIT: u64 = 1 << 63;

/// A peer shard, as the system group lists it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PeerInfo {
    /// The identity that the peer's handshake must show.
    pub expected: Expected,
    /// The address of the peer's port for other shards.
    pub address: SocketAddr,
}

/// A change in a link's state. The shell may tick the groups that have a member on that peer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LinkEvent {
    /// The link is established.
    Up(Peer),
    /// The link is down, and its queued messages are lost.
    Down(Peer),
    /// The peer has seen a later incarnation of this shard, so this shard's data is stale.
    Outlived(Peer),
}

/// A link as operators see it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LinkStatus {
    /// When the current connection was established. None if the link is down.
    pub up_since: Option<Nanos>,
    /// The peer's newest incarnation in any handshake.
    pub incarnation: u64,
    /// The number of connections established so far.
    pub established: u64,
    /// The bytes that are queued or in flight.
    pub queued_bytes: usize,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Phase {
    /// The connection was accepted, and waits for the Hello.
    Stranger,
    /// The connection was dialed, and waits for the Welcome.
    Greeting,
    Established,
    /// The connection is being closed. `told` is set once the shell has been asked to close it.
    Closing {
        told: bool,
    },
}

#[derive(Debug)]
struct Conn {
    id: ConnId,
    phase: Phase,
    /// The peer that was dialed, or that sent the Hello.
    peer: Option<Peer>,
    /// Node id of the peer's certificate; None in plain text.
    certified: Option<[u8; 16]>,
    inbox: Inbox,
    waiting: Waiting,
    outbox: Outbox,
    /// Whether the connection is in [`Links::dirty`].
    queued: bool,
    /// The length field of the connection's first frame.
    head: [u8; 4],
    head_bytes: usize,
    opened_at: Nanos,
    heard_at: Nanos,
    /// When the current incomplete frame began to arrive.
    unfinished_since: Option<Nanos>,
    sent_at: Nanos,
    keep_alives: u64,
    /// Whether the connection began with a probe, and has received nothing but the peer's probe since.
    is_silent: bool,
    /// Whether the peer has yet to answer a later probe.
    awaits_probe: bool,
    /// Whether the peer's release supports `Probe` and `EarlyAck`.
    marks_early_acks: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Dialing {
    /// No dial is in progress. The next one starts at `until`, or at the next tick if that is None.
    Waiting {
        until: Option<Nanos>,
    },
    /// The backoff delay is not chosen yet. If `refused`, the rejection is not transient, and the delay is the
    /// maximum.
    Failed {
        refused: bool,
    },
    Connecting {
        token: u64,
        since: Nanos,
    },
    Greeting {
        conn: ConnId,
    },
}

#[derive(Debug)]
struct Link {
    peer: Peer,
    info: PeerInfo,
    established: Option<ConnId>,
    up_since: Nanos,
    dialing: Dialing,
    /// The `(incarnation, dial)` of the peer's newest accepted handshake.
    seen: (u64, u64),
    /// The newest protocol version that the peer offered in its last handshake.
    shown: Option<u16>,
    dials: u64,
    failures: u32,
    times_established: u64,
    silent_connections: probe::SilentConnections,
    /// Whether this shard's WAL position is withheld from the peer, because it would overwrite the position that the
    /// peer remembers.
    withholds_position: bool,
    /// Whether dialing the peer is suspended, even if the link is wanted.
    is_deferred: bool,
    /// The `(incarnation, sequence)` of the peer's last message with a relay header.
    relayed: (u64, u64),
}

/// All links of a shard.
#[derive(Debug)]
pub struct Links {
    me: Identity,
    settings: LinkSettings,
    /// One link for each peer, sorted by peer.
    links: Vec<Link>,
    /// The peers that this shard dials.
    wanted: BTreeSet<Peer>,
    /// The connections, indexed by slot. The shell's other connections leave holes.
    conns: Vec<Option<Box<Conn>>>,
    /// Connections to flush at the end of the turn.
    dirty: Vec<ConnId>,
    events: Vec<LinkEvent>,
    strangers: usize,
    guard: PauseGuard,
    /// The earliest time at which [`Links::tick`] has work.
    due: Nanos,
    claims: Vec<u32>,
    /// This shard's durable WAL position, if peers are sent it.
    standing: Option<Standing>,
    /// The sequence number of the last message that this shard sent with a relay header.
    sequence: u64,
    /// The number of group messages delivered in this turn.
    turn_messages: usize,
    /// Connections with a backlog of batches.
    behind: VecDeque<ConnId>,
    counters: LinkCounters,
    words: RefusalDetails,
    /// Nodes that were removed from the cluster.
    former: Vec<[u8; 16]>,
    /// Whether a peer has reported that this node was removed.
    is_former: bool,
    /// Whether all dialing is suspended. The shard still accepts links.
    is_held: bool,
    names: CertificatePolicy,
    probes: probe::ProbeTurns,
}

impl Links {
    /// The links of the shard `me`, without a peer yet.
    #[must_use]
    pub fn new(me: Identity, settings: LinkSettings) -> Links {
        Links {
            me,
            settings,
            links: Vec::new(),
            conns: Vec::new(),
            dirty: Vec::new(),
            events: Vec::new(),
            strangers: 0,
            guard: PauseGuard::new(&settings),
            due: Nanos(u64::MAX),
            probes: probe::ProbeTurns::default(),
            claims: Vec::new(),
            standing: None,
            wanted: BTreeSet::new(),
            sequence: 0,
            turn_messages: 0,
            behind: VecDeque::new(),
            counters: LinkCounters::default(),
            words: RefusalDetails::default(),
            former: Vec::new(),
            is_former: false,
            is_held: false,
            names: CertificatePolicy::default(),
        }
    }

    /// Sets the active cluster version, and disconnects peers whose handshake did not offer it.
    pub fn set_version(&mut self, version: ClusterVersion, now: Nanos) {
        if version <= self.me.version {
            return;
        }
        self.me.version = version;
        let is_old = |link: &Link| link.shown.is_some_and(|shown| shown < version.protocol());
        let old: Vec<usize> = (0..self.links.len()).filter(|at| is_old(&self.links[*at])).collect();
        old.into_iter().for_each(|place| self.cut(place, now));
    }

    /// Sets the list of nodes that were removed from the cluster.
    pub fn set_former(&mut self, former: Vec<[u8; 16]>) {
        self.former = former;
    }

    /// Whether a peer has reported, since the last call, that this node was removed from the cluster.
    pub fn take_former(&mut self) -> bool {
        std::mem::take(&mut self.is_former)
    }

    /// The newest version that the peer offered in its last Hello or Welcome.
    #[must_use]
    pub fn shown(&self, peer: Peer) -> Option<ClusterVersion> {
        let link = &self.links[self.place(peer).ok()?];
        link.shown.map(|shown| ClusterVersion(shown.into()))
    }

    /// Sets this shard's durable WAL position, which is sent ahead of all later group messages.
    pub fn set_standing(&mut self, standing: Standing) {
        self.standing = Some(standing);
    }

    /// Withholds this shard's WAL position from all peers, until [`Links::resume_position`].
    pub fn withhold_position(&mut self) {
        self.links.iter_mut().for_each(|link| link.withholds_position = true);
    }

    /// Sends the WAL position to the peer again.
    pub fn resume_position(&mut self, peer: Peer) {
        if let Some(link) = self.link(peer) {
            link.withholds_position = false;
        }
    }

    fn standing_for(&self, peer: Option<Peer>) -> Option<Standing> {
        let place = peer.and_then(|peer| self.place(peer).ok());
        self.standing.filter(|_| place.is_none_or(|place| !self.links[place].withholds_position))
    }

    /// Starts or stops dialing a peer. An open connection stays.
    pub fn set_wanted(&mut self, peer: Peer, is_wanted: bool, now: Nanos) {
        if !is_wanted {
            self.wanted.remove(&peer);
        } else if self.place(peer).is_ok() && self.wanted.insert(peer) {
            self.due = self.due.min(now);
        }
    }

    /// Suspends or resumes dialing a peer, unless it has had a link before.
    pub fn defer_first_dial(&mut self, peer: Peer, defers: bool, now: Nanos) {
        let Some(link) = self.link(peer) else { return };
        let defers = defers && link.times_established == 0;
        // The kernel keeps trying to connect, and a firewall may open meanwhile.
        if defers && matches!(link.dialing, Dialing::Connecting { .. }) {
            link.dialing = Dialing::Waiting { until: None };
        }
        if std::mem::replace(&mut link.is_deferred, defers) {
            self.due = self.due.min(now);
        }
    }

    /// Suspends or resumes all dialing.
    pub fn hold(&mut self, is_held: bool, now: Nanos) {
        if std::mem::replace(&mut self.is_held, is_held) {
            self.due = self.due.min(now);
        }
    }

    /// Whether dialing is suspended.
    #[must_use]
    pub fn is_held(&self) -> bool {
        self.is_held
    }

    /// Closes the link to a peer, and stops dialing it.
    pub fn disconnect(&mut self, peer: Peer, now: Nanos) {
        let Ok(place) = self.place(peer) else { return };
        self.wanted.remove(&peer);
        self.cut(place, now);
        let link = &mut self.links[place];
        (link.dialing, link.failures) = (Dialing::Waiting { until: None }, 0);
    }

    /// Rejects the peer's handshakes from before this incarnation.
    pub fn expect_incarnation(&mut self, peer: Peer, incarnation: u64) {
        if let Some(link) = self.link(peer) {
            link.seen = link.seen.max((incarnation, 0));
        }
    }

    /// Adds a wanted link to a peer shard, or updates the peer's address and identity.
    pub fn set_peer(&mut self, info: PeerInfo, now: Nanos) {
        let peer = Peer(info.expected.peer);
        if peer == Peer(self.me.peer) {
            return;
        }
        match self.place(peer) {
            Ok(place) => {
                let known = std::mem::replace(&mut self.links[place].info, info);
                if known.expected != info.expected {
                    self.cut(place, now);
                    // A different node has its own incarnation numbers.
                    self.links[place].seen = (0, 0);
                }
                let link = &mut self.links[place];
                if known.address != info.address
                    && !matches!(link.dialing, Dialing::Greeting { .. })
                {
                    (link.dialing, link.failures) = (Dialing::Waiting { until: None }, 0);
                    self.due = self.due.min(now);
                }
            }
            Err(place) => {
                let yields = self.me.peer > peer.0;
                let at = if yields { now + self.settings.yield_nanos } else { now };
                let link = Link {
                    peer,
                    info,
                    established: None,
                    up_since: now,
                    dialing: Dialing::Waiting { until: Some(at) },
                    seen: (0, 0),
                    shown: None,
                    dials: 0,
                    failures: 0,
                    times_established: 0,
                    silent_connections: Default::default(),
                    withholds_position: false,
                    is_deferred: false,
                    relayed: (0, 0),
                };
                self.links.insert(place, link);
                self.wanted.insert(peer);
                self.due = self.due.min(at);
            }
        }
    }

    /// Removes the link to a peer that has left the cluster.
    pub fn remove_peer(&mut self, peer: Peer, now: Nanos) {
        if let Ok(place) = self.place(peer) {
            self.disconnect(peer, now);
            self.links.remove(place);
        }
    }

    /// Closes the link's connections, whether established or in their handshake.
    fn cut(&mut self, place: usize, now: Nanos) {
        let link = &self.links[place];
        let greeting = match link.dialing {
            Dialing::Greeting { conn } => Some(conn),
            _ => None,
        };
        for conn in link.established.into_iter().chain(greeting) {
            self.end(conn, now);
        }
    }

    fn place(&self, peer: Peer) -> Result<usize, usize> {
        self.links.binary_search_by_key(&peer, |link| link.peer)
    }

    fn link(&mut self, peer: Peer) -> Option<&mut Link> {
        let place = self.place(peer).ok()?;
        Some(&mut self.links[place])
    }

    fn conn(&mut self, conn: ConnId) -> Option<&mut Conn> {
        let found = self.conns.get_mut(conn.slot as usize)?.as_deref_mut()?;
        (found.id == conn).then_some(found)
    }

    /// Whether this connection is a link's, and its events belong here.
    #[must_use]
    pub fn owns(&self, conn: ConnId) -> bool {
        let found = self.conns.get(conn.slot as usize).and_then(Option::as_deref);
        found.is_some_and(|found| found.id == conn)
    }

    /// Whether the link to `peer` is established.
    #[must_use]
    pub fn is_up(&self, peer: Peer) -> bool {
        self.place(peer).is_ok_and(|place| self.links[place].established.is_some())
    }

    /// The link to `peer`, if there is one.
    #[must_use]
    pub fn status(&self, peer: Peer) -> Option<LinkStatus> {
        let link = &self.links[self.place(peer).ok()?];
        let conn = link.established.and_then(|conn| self.conns[conn.slot as usize].as_deref());
        Some(LinkStatus {
            up_since: link.established.map(|_| link.up_since),
            incarnation: link.seen.0,
            established: link.times_established,
            queued_bytes: conn.map_or(0, |conn| conn.outbox.bytes()),
        })
    }

    /// How many wanted links are established, and how many there are.
    #[must_use]
    pub fn peers_up(&self) -> (u64, u64) {
        let up = self.wanted.iter().filter(|peer| self.is_up(**peer));
        (up.count() as u64, self.wanted.len() as u64)
    }

    /// The links' counters.
    #[must_use]
    pub fn counters(&self) -> &LinkCounters {
        &self.counters
    }

    /// The details of recently rejected messages and handshakes, for the log.
    pub fn words(&mut self) -> &mut RefusalDetails {
        &mut self.words
    }

    /// Links that came up or went down, in order.
    pub fn take_events(&mut self) -> std::vec::Drain<'_, LinkEvent> {
        self.events.drain(..)
    }

    /// Handles the end of a connection.
    pub fn closed(&mut self, conn: ConnId, _reason: CloseReason, now: Nanos) {
        if self.owns(conn) {
            self.end(conn, now);
            self.conns[conn.slot as usize] = None;
        }
    }
}
