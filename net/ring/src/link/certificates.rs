//! Which peers must present a certificate: all, none, or, while a cluster enables TLS, those that have one.
//!
//! | this node's configuration | connections | the handshake declares |
//! |---|---|---|
//! | no certificates | plaintext | that neither side has a certificate |
//! | certificates | TLS | that both sides presented one |
//! | certificates, and plaintext allowed | either | whichever is true of the connection |
//!
//! While a cluster enables TLS, a plaintext link closes once the peer's certificate is in the list of nodes. Both
//! sides then have one, and reconnect with TLS.

use forebay_core::liveness::Peer;
use forebay_core::message::peer::{Authentication, Hello, Identity};
use forebay_core::time::Nanos;

use super::Links;
use crate::machine::ConnId;

/// The node id for a certificate whose name matches no node of the cluster. Real ids are random.
pub const NOBODY: [u8; 16] = [0; 16];

/// Which peers must present a certificate.
#[derive(Debug, Default)]
pub(super) struct CertificatePolicy {
    accepts_plain_text: bool,
    /// Nodes whose certificates are not listed yet.
    unnamed: Vec<[u8; 16]>,
}

impl Links {
    /// Requires certificates from peers on new connections.
    pub fn demand_certificates(&mut self) {
        self.me.authentication = Authentication::Certificate;
    }

    /// Also accepts peers without a certificate.
    pub fn accept_plain_text(&mut self) {
        assert!(self.me.authentication == Authentication::Certificate, "others speak nothing else");
        self.names.accepts_plain_text = true;
    }

    /// Sets the list of nodes that have not presented a certificate yet.
    pub fn set_unnamed(&mut self, unnamed: Vec<[u8; 16]>, now: Nanos) {
        self.names.unnamed = unnamed;
        if self.names.accepts_plain_text {
            let Links { names, links, .. } = &*self;
            let is_named = |at: &usize| !names.unnamed.contains(&links[*at].info.expected.node_id);
            let named: Vec<usize> = (0..links.len()).filter(is_named).collect();
            self.cut_plain(&named, now);
        }
    }

    /// Closes all plaintext connections, and accepts no new ones.
    pub fn end_plain_text(&mut self, now: Nanos) {
        if std::mem::take(&mut self.names.accepts_plain_text) {
            let all: Vec<usize> = (0..self.links.len()).collect();
            self.cut_plain(&all, now);
        }
    }

    fn cut_plain(&mut self, places: &[usize], now: Nanos) {
        for place in places {
            if self.is_plain(self.links[*place].peer) {
                self.cut(*place, now);
            }
        }
    }

    /// Whether the link to `peer` is established without TLS.
    #[must_use]
    pub fn is_plain(&self, peer: Peer) -> bool {
        let conn = self.place(peer).ok().and_then(|place| self.links[place].established);
        let found = conn.and_then(|conn| self.conns[conn.slot as usize].as_deref());
        found.is_some_and(|found| found.certified.is_none())
    }

    /// The identity that this shard declares on a connection.
    pub(super) fn me_on(&mut self, conn: ConnId) -> Identity {
        let is_plain = self.conn(conn).is_some_and(|found| found.certified.is_none());
        let mut me = self.me;
        if is_plain && self.names.accepts_plain_text {
            me.authentication = Authentication::Dev;
        }
        me
    }

    /// The node id that the peer's certificate proves. A certificate with an unlisted name is accepted for a node
    /// that has no listed name yet, because that node needed no proof at all before.
    pub(super) fn certified_on(&mut self, conn: ConnId, hello: &Hello) -> Option<[u8; 16]> {
        let certified = self.conn(conn)?.certified?;
        let is_first = certified == NOBODY && self.names.unnamed.contains(&hello.node_id);
        Some(if is_first { hello.node_id } else { certified })
    }
}
