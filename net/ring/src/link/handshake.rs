//! The link handshake (Hello, then Welcome or a rejection), and the opening and closing of connections.

use forebay_core::liveness::Peer;
use forebay_core::message::peer::{Hello, HelloRefusal, HelloRefused, Welcome};
use forebay_core::planted::{self, Bug};
use forebay_core::time::Nanos;

use super::{Conn, Dialing, LinkEvent, Links, Outbox, Phase};
use crate::frame::Inbox;
use crate::machine::ConnId;

/// The name under which the log reports that a peer rejected this shard.
pub const REFUSED_BY_PEER: &str = "refused_by_peer";

/// Describes the identity that a Hello claims.
fn words_of(hello: &Hello) -> String {
    let [cluster, node] = [hello.cluster_id, hello.node_id].map(u128::from_be_bytes);
    let Hello { from, to, az, protocol_oldest, protocol_newest, .. } = hello;
    format!(
        "shard {from} of node {node:032x} in cluster {cluster:032x}, AZ {az}, versions \
         {protocol_oldest} to {protocol_newest}, to shard {to}"
    )
}

impl Links {
    /// A connection is open: accepted on the peers' listener (`token` is None), or dialed for
    /// `token`, which has [`super::LINK_TOKEN_BIT`]. `certified` is the node id in the peer's
    /// certificate, where there is one.
    pub fn connected(
        &mut self,
        conn: ConnId,
        token: Option<u64>,
        certified: Option<[u8; 16]>,
        now: Nanos,
    ) {
        let slot = conn.slot as usize;
        if self.conns.len() <= slot {
            self.conns.resize_with(slot + 1, || None);
        }
        assert!(self.conns[slot].is_none(), "the shell reuses a slot only after it was closed");
        self.conns[slot] = Some(Box::new(Conn {
            id: conn,
            phase: Phase::Stranger,
            peer: None,
            certified,
            inbox: Inbox::default(),
            waiting: super::Waiting::default(),
            outbox: Outbox::default(),
            queued: false,
            head: [0; 4],
            head_bytes: 0,
            opened_at: now,
            heard_at: now,
            unfinished_since: None,
            sent_at: now,
            keep_alives: 0,
            is_silent: false,
            awaits_probe: false,
        }));
        self.due = self.due.min(now + self.settings.hello_nanos_max);
        match token {
            Some(token) => self.dialed(conn, token, now),
            None => self.accepted(now),
        }
    }

    fn accepted(&mut self, now: Nanos) {
        self.strangers += 1;
        if self.strangers <= self.settings.strangers_max {
            return;
        }
        let strangers = self.conns.iter().flatten().filter(|conn| conn.phase == Phase::Stranger);
        if let Some(oldest) = strangers.min_by_key(|conn| conn.opened_at).map(|conn| conn.id) {
            self.counters.strangers_evicted += 1;
            self.end(oldest, now);
        }
    }

    /// A dial has connected: sends the Hello.
    fn dialed(&mut self, conn: ConnId, token: u64, now: Nanos) {
        let found = self.conn(conn).expect("it was just made");
        found.phase = Phase::Greeting;
        let Some(link) = self.dialed_with(token) else {
            // The dial was abandoned in the meantime.
            return self.end(conn, now);
        };
        link.dialing = Dialing::Greeting { conn };
        let (peer, dial, expected) = (link.peer, link.dials, link.info.expected);
        let hello = self.me_on(conn).hello(&expected, dial);
        let settings = self.settings;
        let found = self.conn(conn).expect("it was just made");
        found.peer = Some(peer);
        found.outbox.push_urgent(&hello, &settings);
        self.mark(conn);
    }

    /// A dial did not open a connection.
    pub fn connect_failed(&mut self, token: u64, now: Nanos) {
        if let Some(link) = self.dialed_with(token) {
            link.dialing = Dialing::Failed { refused: false };
            self.counters.dials_failed += 1;
            self.due = self.due.min(now);
        }
    }

    /// Handles the Hello on an accepted connection.
    pub(super) fn greeted(&mut self, conn: ConnId, hello: &Hello, now: Nanos) {
        let protocol = match self.judge_greeting(conn, hello) {
            Ok(protocol) => protocol,
            Err(reason) => {
                let greeter = || {
                    format!("rejected the handshake of {}; {}", words_of(hello), reason.advice())
                };
                self.words.note(reason.name(), greeter);
                return self.refuse(conn, reason, now);
            }
        };
        let peer = Peer(hello.from);
        let place = self.place(peer).expect("the greeting was judged");
        let link = &mut self.links[place];
        link.seen = (hello.incarnation, hello.dial);
        let old = link.established;
        let own = match link.dialing {
            Dialing::Greeting { conn } => Some(conn),
            _ => None,
        };
        self.counters.replaced += u64::from(old.is_some());
        for conn in old.into_iter().chain(own) {
            self.end(conn, now);
        }
        let link = &mut self.links[place];
        link.dialing = Dialing::Waiting { until: None };
        let (expected, dials) = (link.info.expected, link.dials);
        let welcome = Welcome { hello: self.me_on(conn).hello(&expected, dials), protocol };
        let settings = self.settings;
        self.strangers -= 1;
        let found = self.conn(conn).expect("it greeted");
        found.peer = Some(peer);
        found.outbox.push_urgent(&welcome, &settings);
        self.mark(conn);
        self.establish(conn, hello, now);
    }

    /// Records the peer's newest version, even if the handshake failed because of the version.
    fn note_versions(&mut self, hello: &Hello, judged: &Result<u16, HelloRefusal>) {
        use HelloRefusal::{VersionTooNew, VersionTooOld};
        if matches!(judged, Ok(_) | Err(VersionTooOld | VersionTooNew))
            && let Some(link) = self.link(Peer(hello.from))
            && link.info.expected.node_id == hello.node_id
        {
            link.shown = Some(hello.protocol_newest);
        }
    }

    /// Validates a Hello, and returns the protocol version that both sides support.
    fn judge_greeting(&mut self, conn: ConnId, hello: &Hello) -> Result<u16, HelloRefusal> {
        if hello.cluster_id == self.me.cluster_id && self.former.contains(&hello.node_id) {
            return Err(HelloRefusal::StruckOut);
        }
        let (me, certified) = (self.me_on(conn), self.certified_on(conn, hello));
        let link = self.place(Peer(hello.from)).ok().map(|place| &self.links[place]);
        let expected = link.map(|link| &link.info.expected);
        let judged = me.judge(hello, expected, certified.as_ref());
        self.note_versions(hello, &judged);
        let protocol = judged?;
        let place = self.place(Peer(hello.from)).expect("a stranger's greeting was refused");
        let link = &self.links[place];
        if hello.incarnation < link.seen.0 {
            return Err(HelloRefusal::OldIncarnation);
        }
        let is_twin = link.established.is_some() && hello.incarnation > link.seen.0;
        if (hello.incarnation, hello.dial) <= link.seen
            || is_twin && !planted::has(Bug::DialAsClone)
        {
            return Err(HelloRefusal::Superseded);
        }
        let greets = matches!(link.dialing, Dialing::Greeting { .. });
        if greets && self.me.peer < hello.from {
            return Err(HelloRefusal::Crossing);
        }
        Ok(protocol)
    }

    /// Handles the Welcome in response to this shard's Hello.
    pub(super) fn welcomed(&mut self, conn: ConnId, peer: Peer, welcome: &Welcome, now: Nanos) {
        let hello = &welcome.hello;
        let (me, certified) = (self.me_on(conn), self.certified_on(conn, hello));
        let Some(link) = self.link(peer) else { return self.end(conn, now) };
        let expected = link.info.expected;
        let seen = link.seen;
        let judged = if hello.from != peer.0 {
            Err(HelloRefusal::WrongShard)
        } else {
            me.judge(hello, Some(&expected), certified.as_ref())
        };
        self.note_versions(hello, &judged);
        let relic = hello.incarnation < seen.0;
        let reason = judged.err().or(relic.then_some(HelloRefusal::OldIncarnation));
        if let Some(reason) = reason {
            self.counters.refused[reason.index()] += 1;
            let who = || {
                format!(
                    "rejected the handshake response of {}; {}",
                    words_of(hello),
                    reason.advice()
                )
            };
            self.words.note(reason.name(), who);
            self.dial_failed(peer, !reason.is_ordinary(), now);
            self.tell(conn, reason);
            return self.end_after(conn, true, now);
        }
        let link = self.link(peer).expect("it was just there");
        link.seen = link.seen.max((hello.incarnation, hello.dial));
        link.dialing = Dialing::Waiting { until: None };
        self.establish(conn, hello, now);
    }

    /// Handles a peer's rejection of this shard's Hello or Welcome. A rejected Welcome matters if connections open
    /// in only one direction, because the acceptor has no other way to learn the reason.
    pub(super) fn refused(&mut self, conn: ConnId, peer: Peer, reason: HelloRefusal, now: Nanos) {
        self.counters.refused_by_peers[reason.index()] += 1;
        if reason == HelloRefusal::OldIncarnation {
            self.events.push(LinkEvent::Outlived(peer));
        }
        if !reason.is_ordinary() {
            self.words.note(REFUSED_BY_PEER, || {
                let (name, advice) = (reason.name(), reason.advice());
                format!("shard {} rejects this shard's handshake: {name}; {advice}", peer.0)
            });
        }
        self.is_former |= reason == HelloRefusal::StruckOut;
        self.dial_failed(peer, !reason.is_ordinary(), now);
        self.end(conn, now);
    }

    fn dial_failed(&mut self, peer: Peer, refused: bool, now: Nanos) {
        if let Some(link) = self.link(peer) {
            let was_dialed = matches!(link.dialing, Dialing::Greeting { .. });
            link.dialing = Dialing::Failed { refused };
            self.counters.dials_failed += u64::from(was_dialed);
            self.due = self.due.min(now);
        }
    }

    fn establish(&mut self, conn: ConnId, peer_hello: &Hello, now: Nanos) {
        let peer = Peer(peer_hello.from);
        self.begin_probe(conn);
        let found = self.conn(conn).expect("it was greeted");
        found.phase = Phase::Established;
        let link = self.link(peer).expect("it was greeted");
        assert!(link.established.is_none(), "one connection per peer");
        link.established = Some(conn);
        link.up_since = now;
        link.times_established += 1;
        let again = link.times_established > 1;
        self.counters.established += 1;
        self.counters.reconnects += u64::from(again);
        self.events.push(LinkEvent::Up(peer));
        let settings = &self.settings;
        self.due = self.due.min(now + settings.keep_alive_nanos.min(settings.silent_nanos_max));
    }

    /// Rejects a Hello: sends the reason, and closes the connection.
    fn refuse(&mut self, conn: ConnId, reason: HelloRefusal, now: Nanos) {
        self.counters.refused[reason.index()] += 1;
        self.tell(conn, reason);
        self.end(conn, now);
    }

    fn tell(&mut self, conn: ConnId, reason: HelloRefusal) {
        let settings = self.settings;
        if let Some(found) = self.conn(conn) {
            found.outbox.push_urgent(&HelloRefused::of(reason), &settings);
        }
    }

    /// Closes a connection after a protocol violation, which the caller has counted.
    pub(super) fn misbehaved(&mut self, conn: ConnId, now: Nanos) {
        let Some(found) = self.conn(conn) else { return };
        match (found.phase, found.peer) {
            (Phase::Stranger, _) => self.refuse(conn, HelloRefusal::Malformed, now),
            (Phase::Greeting, Some(peer)) => {
                self.dial_failed(peer, true, now);
                self.end(conn, now);
            }
            _ => self.end(conn, now),
        }
    }

    /// Closes a connection. A rejection that is queued for an unidentified peer is sent first.
    pub(super) fn end(&mut self, conn: ConnId, now: Nanos) {
        let is_stranger = self.conn(conn).is_some_and(|found| found.phase == Phase::Stranger);
        self.end_after(conn, is_stranger, now);
    }

    /// Closes a connection. If `is_told`, its urgent messages are sent first.
    fn end_after(&mut self, conn: ConnId, is_told: bool, now: Nanos) {
        let stable_nanos = self.settings.stable_nanos;
        let Some(found) = self.conn(conn) else { return };
        let (phase, peer, is_silent) = (found.phase, found.peer, found.is_silent);
        let awaits_probe = std::mem::take(&mut found.awaits_probe);
        if matches!(phase, Phase::Closing { .. }) {
            return;
        }
        found.phase = Phase::Closing { told: false };
        found.inbox = Inbox::default();
        found.waiting.clear();
        let lost = found.outbox.drop_all(is_told);
        self.counters.dropped_lost += lost;
        self.mark(conn);
        if phase == Phase::Stranger {
            self.strangers -= 1;
        }
        let Some(link) = peer.and_then(|peer| self.link(peer)) else { return };
        let peer = link.peer;
        if link.established == Some(conn) {
            link.established = None;
            if is_silent {
                link.silent_connections.add(link.up_since, now);
            }
            if now.since(link.up_since) >= stable_nanos {
                link.failures = 0;
            }
            if matches!(link.dialing, Dialing::Waiting { .. }) {
                link.dialing = Dialing::Failed { refused: false };
            }
            self.events.push(LinkEvent::Down(peer));
        } else if link.dialing == (Dialing::Greeting { conn }) {
            link.dialing = Dialing::Failed { refused: false };
            self.counters.dials_failed += 1;
        }
        if awaits_probe {
            self.probe_all();
        }
        self.due = self.due.min(now);
    }
}
