//! Peer links: one TCP connection between this shard and each peer shard that it needs, used in both directions.
//!
//! ```text
//!   core::liveness ─ send_pair ──────────┐                             ┌─► Sink::pair
//!   core::paxos ──── send, send_entries ─┤  Outbox ═══ TCP ═══ Inbox ──┤
//!                                        │  (one of each               └─► Sink::group
//!   tick ► dial, handshake, keep-alive ──┘   per connection)      events ► Up, Down
//! ```
//!
//! [`Links`] holds all links of a shard. Like the shard, it is a state machine that is driven by the *shell*, the event
//! loop that does the I/O. It takes the shell's events, returns [`Effects`](crate::machine::Effects), makes no system
//! calls, and imports nothing from the ring, tokio or glommio.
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
//! Both shards of a link dial, because the network may allow connections in only one direction. The dialing shard sends
//! a Hello, and the accepting shard responds with a Welcome. Three rules make the two shards settle on the same single
//! connection:
//!
//! 1. A shard dials only while it has no connection. A Hello that is *newer* than the current connection's Hello
//!    therefore shows that its sender has lost that connection, and the new connection replaces the current one. Hellos
//!    are ordered by the sender's *incarnation* (its restart count), and then by its *dial number* (its count of dials
//!    to this peer). A Welcome carries the accepting shard's own dial number, which makes all Hellos that this shard
//!    has sent before stale. A stale Hello that arrives late is rejected (`superseded`). A Hello from a later
//!    incarnation is also rejected while the earlier incarnation is still connected, because that Hello may come from a
//!    clone of the node. If the earlier process is dead instead, its connection soon closes or times out.
//! 2. If both shards dial at once, the connection that the shard with the lower peer number has dialed wins. While its
//!    own Hello is in flight, that shard rejects the other shard's Hello (`crossing`). The shard with the higher number
//!    abandons its own Hello.
//! 3. A connection is established once the Welcome is sent or received. Later failures show as a closed connection or a
//!    timeout.
//!
//! Before an established connection carries other messages, both ends send a large probe message, which shows that the
//! network path carries full-size packets (see the `probe` module).
//!
//! A shard accepts connections from every known peer, but dials only the peers that are marked as wanted
//! ([`Links::set_wanted`]). Control messages for a peer without a link are relayed through shard 0 (see the `relay`
//! module).
//!
//! # Guarantees
//! On one connection, messages arrive complete, validated, in order and at most once. When a connection is lost, so are
//! its queued messages. These guarantees suffice for [`forebay_core::paxos`], which would also work with weaker ones.
//! Memory is bounded: see [`LinkSettings`] and `outbox`.
//!
//! A frame's length field is verified only by the checksum of the complete frame. With one flipped bit in the length,
//! megabytes of later messages can look like the rest of that frame, and none of them is delivered. A connection is
//! therefore closed if a frame stays incomplete for too long, just as it is closed if nothing arrives for too long.
//!
//! A protocol violation closes only the connection on which it occurred. Violations are counted by reason
//! ([`LinkCounters::refusals`]). If a peer's handshake is rejected, the peer is sent the reason.
//!
//! # The order of a turn
//! The shell first delivers all events: [`Links::received`] passes messages to the [`Sink`], which feeds liveness
//! and the replicas. Then it does the following:
//!
//! 1. Call [`Links::may_judge`], which says whether timeouts can be trusted in this turn. They cannot right after the
//!    process was paused, when every peer seems silent. See [`PauseGuard`].
//! 2. If timeouts can be trusted, call [`Links::tick`], and `Liveness::tick` of the failure detector (*liveness*).
//!    Otherwise set `Effects::run_again`, and call only `Liveness::beat`, so that the peers still get this shard's
//!    heartbeats.
//! 3. Send the failure detector's messages (`send_pair`), and call [`Links::take_waiting`] to deliver received messages
//!    that were deferred. Then tick the groups that had events, and send their messages (`send`, `send_entries`).
//! 4. Call [`Links::flush`], which sends at most one buffer per connection.
//! 5. Call [`Links::sleeps_until`] with the shell's wake-up time, which is no later than [`Links::next_due`].
//!
//! The `Sink`, which receives the messages, must make one check that a link cannot make, because links do not know the
//! groups' members. A Paxos message names a member as its sender. The `Sink` must check that the group's membership
//! places that member on the peer shard from which the message came.
//!
//! TLS (the `tls` module) wraps a connection's bytes. The links see only the node id of the peer's certificate, which
//! is passed to [`Links::connected`]. A snapshot transfer uses the link's ordinary connection. Only one part of a
//! snapshot is in flight at a time, and that part queues behind earlier messages.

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

/// The bit that is set in the token of every connection attempt that `Links` starts. It distinguishes these tokens from
/// those of the event loop's other connection attempts.
pub const LINK_TOKEN_BIT: u64 = 1 << 63;

/// A peer shard, as the system group lists it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PeerInfo {
    /// The identity that the peer's handshake must show.
    pub expected: Expected,
    /// The address at which the peer accepts links from other shards.
    pub address: SocketAddr,
}

/// A change in the state of the link to a peer. The shard may react by running the `tick` of each group that has a
/// member on that peer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LinkEvent {
    /// The link is established.
    Up(Peer),
    /// The link is down, and its queued messages are lost.
    Down(Peer),
    /// The peer has rejected this shard's handshake, because it has seen a higher incarnation (restart count) of this
    /// shard before. This shard is therefore running on an old copy of its data.
    Outlived(Peer),
}

/// A link as operators see it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LinkStatus {
    /// When the current connection was established. None if the link is down.
    pub up_since: Option<Nanos>,
    /// The highest incarnation (restart count) that the peer has shown in any handshake.
    pub incarnation: u64,
    /// The number of connections established so far.
    pub established: u64,
    /// The bytes that are queued or in flight.
    pub queued_bytes: usize,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Phase {
    /// This shard has accepted the connection, and waits for the peer's first handshake message, the Hello.
    Stranger,
    /// This shard has dialed the connection, and waits for the Welcome, the peer's response to its Hello.
    Greeting,
    Established,
    /// The connection is being closed. `told` is set once the event loop has been asked to close the socket.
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
    /// The node id in the peer's TLS certificate. None if the connection does not use TLS.
    certified: Option<[u8; 16]>,
    inbox: Inbox,
    waiting: Waiting,
    outbox: Outbox,
    /// Whether the connection is in [`Links::dirty`], the list of connections to flush at the end of this turn of the
    /// event loop.
    queued: bool,
    /// The length field of the connection's first frame. It is collected here so that an oversized handshake frame is
    /// rejected before its body arrives.
    head: [u8; 4],
    head_bytes: usize,
    opened_at: Nanos,
    heard_at: Nanos,
    /// When the current incomplete frame began to arrive.
    unfinished_since: Option<Nanos>,
    sent_at: Nanos,
    keep_alives: u64,
    /// Whether the connection is still being tested with full-size packets. For that test, each end sends a large
    /// `Probe` message after the handshake. The flag is true once this shard has queued its `Probe`, and until it
    /// receives any message other than the peer's `Probe`.
    is_silent: bool,
    /// Whether this shard has sent another `Probe` after the connection's initial one, and the peer has not responded
    /// to it yet.
    awaits_probe: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Dialing {
    /// No dial is in progress. The next one starts at `until`, or at the next tick if that is None.
    Waiting {
        until: Option<Nanos>,
    },
    /// The last dial has failed, and the delay before the next one is not chosen yet. `refused` means that the peer
    /// rejected the handshake for a reason that is not transient. The delay is then the maximum.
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
    /// The peer's incarnation (restart count) and dial number (its count of dials to this shard), from the newest
    /// handshake that this shard has accepted. Comparing this pair tells which of the peer's handshakes is newer.
    seen: (u64, u64),
    /// The newest protocol version that the peer offered in its last handshake.
    shown: Option<u16>,
    dials: u64,
    failures: u32,
    times_established: u64,
    silent_connections: probe::SilentConnections,
    /// Whether this shard withholds its durable WAL position from the peer. The peer remembers the last position that
    /// it was sent. After a restart, this shard compares that position with its own WAL, to detect that the WAL has
    /// lost its end. Sending the current position before that check would overwrite the remembered position.
    withholds_position: bool,
    /// Whether dialing the peer is suspended, even if the peer is in `Links::wanted`, the set of peers to dial.
    is_deferred: bool,
    /// The peer's incarnation (restart count) and sequence number, from its last message with a relay header. Such
    /// messages may travel through shard 0 instead of over a direct link, and so can arrive out of order. A message of
    /// the same incarnation without a higher sequence number has been overtaken, and is dropped.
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
    /// The links' connections, indexed by `ConnId::slot`. The slots of the shard's other connections, such as its
    /// clients', are None.
    conns: Vec<Option<Box<Conn>>>,
    /// The connections to flush at the end of this turn of the event loop.
    dirty: Vec<ConnId>,
    events: Vec<LinkEvent>,
    strangers: usize,
    guard: PauseGuard,
    /// The earliest time at which [`Links::tick`] has work.
    due: Nanos,
    claims: Vec<u32>,
    /// This shard's durable WAL position, which is sent to peers ahead of Paxos messages. The peers remember it, so
    /// that this shard can detect after a restart that its WAL has lost its end. With None, no position is sent.
    standing: Option<Standing>,
    /// The sequence number of the last message that this shard sent with a relay header. Such messages may travel
    /// through shard 0 (see the `relay` module), and so can arrive out of order. Receivers use the numbers to drop
    /// messages that were overtaken.
    sequence: u64,
    /// The number of messages for Paxos groups that were delivered in this turn of the event loop.
    turn_messages: usize,
    /// The connections with received batches of group messages that wait for a later turn of the event loop.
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
    /// Creates the links of the shard `me`. There are no peers at first.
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

    /// Raises the active cluster version to `version`, and disconnects the peers whose handshake offered only older
    /// versions.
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

    /// The newest cluster version that the peer offered in its last handshake message (a Hello or a Welcome). None if
    /// there has been no such message.
    #[must_use]
    pub fn shown(&self, peer: Peer) -> Option<ClusterVersion> {
        let link = &self.links[self.place(peer).ok()?];
        link.shown.map(|shown| ClusterVersion(shown.into()))
    }

    /// Sets this shard's durable WAL position, which is sent to peers ahead of all later group messages. The peers
    /// remember it, so that this shard can detect after a restart that its WAL has lost its end.
    pub fn set_standing(&mut self, standing: Standing) {
        self.standing = Some(standing);
    }

    /// Stops sending this shard's WAL position to any peer. The peers thus keep the position that they remember from
    /// before a restart, against which the shard checks its WAL. [`Links::resume_position`] resumes the sending for one
    /// peer at a time.
    pub fn withhold_position(&mut self) {
        self.links.iter_mut().for_each(|link| link.withholds_position = true);
    }

    /// Ends the effect of `withhold_position` for one peer: this shard's WAL position is sent to that peer again.
    pub fn resume_position(&mut self, peer: Peer) {
        if let Some(link) = self.link(peer) {
            link.withholds_position = false;
        }
    }

    fn standing_for(&self, peer: Option<Peer>) -> Option<Standing> {
        let place = peer.and_then(|peer| self.place(peer).ok());
        self.standing.filter(|_| place.is_none_or(|place| !self.links[place].withholds_position))
    }

    /// Sets whether this shard dials `peer`. An open connection to the peer stays open either way.
    pub fn set_wanted(&mut self, peer: Peer, is_wanted: bool, now: Nanos) {
        if !is_wanted {
            self.wanted.remove(&peer);
        } else if self.place(peer).is_ok() && self.wanted.insert(peer) {
            self.due = self.due.min(now);
        }
    }

    /// Suspends dialing `peer` if `defers` is true, and resumes it otherwise. Dialing is never suspended for a peer
    /// whose link has been established before.
    pub fn defer_first_dial(&mut self, peer: Peer, defers: bool, now: Nanos) {
        let Some(link) = self.link(peer) else { return };
        let defers = defers && link.times_established == 0;
        // Abandon a dial that is in progress. The kernel keeps trying to connect, so that dial could still succeed
        // during the suspension, for example when a firewall opens.
        if defers && matches!(link.dialing, Dialing::Connecting { .. }) {
            link.dialing = Dialing::Waiting { until: None };
        }
        if std::mem::replace(&mut link.is_deferred, defers) {
            self.due = self.due.min(now);
        }
    }

    /// Suspends all dialing if `is_held` is true, and resumes it otherwise.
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

    /// From now on, rejects any handshake in which `peer` shows an incarnation (restart count) lower than
    /// `incarnation`.
    pub fn expect_incarnation(&mut self, peer: Peer, incarnation: u64) {
        if let Some(link) = self.link(peer) {
            link.seen = link.seen.max((incarnation, 0));
        }
    }

    /// Adds a link to a peer shard, and marks the peer as one to dial. If the link already exists, updates the peer's
    /// address and expected identity.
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
                    // The peer is now a different node, whose incarnation numbers are unrelated to the previous node's.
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

    /// Closes the connections of the link at index `place` in `links`: the established connection, and a dialed one
    /// that is still in its handshake.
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

    /// Whether `conn` belongs to a peer link, so that its events must be passed to `Links`.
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

    /// Returns the status of the link to `peer`, whether it is up or down. None if `peer` is unknown.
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

    /// Returns two counts: the peers that this shard dials and whose link is established, and all peers that it dials.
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

    /// Returns the details of recently rejected messages and handshakes, from which the caller writes log messages for
    /// operators.
    pub fn words(&mut self) -> &mut RefusalDetails {
        &mut self.words
    }

    /// Removes and returns the pending changes of the links' states, in the order in which they occurred.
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
