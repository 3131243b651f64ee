//! The oracle: every write takes effect only in the cluster that its client addressed, and an acknowledged one stays
//! there. No router, MemDS or GAC server sends another cluster more than the identity check.

use std::collections::{BTreeSet, HashMap};
use std::net::SocketAddr;

use forebay_core::ids::GroupId;
use forebay_core::key::KeyRef;
use forebay_net::client::guard;
use forebay_net::frame::Inbox;
use forebay_storage::store::ChosenEntry;

use super::site::{CLIENT, PROCESSES};
use super::{SEPARATE, SERVERS};
use crate::agreement::Agreement;
use crate::network::WireId;

/// In a healthy cluster, every replica has a write on disk this long after it was acknowledged.
const REPLICATED_NANOS: u64 = 200_000_000;

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum Cluster {
    #[default]
    First,
    Second,
}

/// Each has a key of its own: its index.
struct Write {
    server: usize,
    addressed: Cluster,
    stored_in: Option<Cluster>,
    acknowledged_at: Option<u64>,
}

/// What a server's client and the script tell each other.
#[derive(Default)]
pub(super) struct Client {
    /// The server's cluster. Separate roles change to a successor with their first write there.
    pub(super) cluster: Cluster,
    /// Its last acknowledged key, and its last error.
    pub(super) acknowledged: Option<usize>,
    pub(super) error: String,
    pub(super) must_scan: bool,
    /// Admin commands to send.
    pub(super) commands: Vec<(SocketAddr, Vec<u8>)>,
}

/// What the clients have written, and what the clusters have chosen.
#[derive(Default)]
pub(crate) struct Oracle {
    pub(super) now: u64,
    pub(super) table: Option<u64>,
    pub(super) clients: [Client; SERVERS],
    writes: Vec<Write>,
    /// When the second cluster's data left the first, and whether it replaces the first.
    forked_at: u64,
    is_replaced: bool,
    agreements: [Agreement; 2],
    /// Connections from a role to another cluster.
    pub(super) foreign: HashMap<WireId, Inbox>,
    pub(super) violations: Vec<String>,
    /// Reported only at the end, so that a misplaced write comes first.
    pub(super) foreign_request: Option<String>,
}

impl Oracle {
    pub(super) fn fork(&mut self, now: u64, replaces: bool) {
        (self.forked_at, self.is_replaced) = (now, replaces);
    }

    pub(super) fn next_key(&self) -> usize {
        self.writes.len()
    }

    /// Returns the key of a new write.
    pub(super) fn begin_write(&mut self, server: usize) -> usize {
        let addressed = self.clients[server].cluster;
        self.writes.push(Write { server, addressed, stored_in: None, acknowledged_at: None });
        self.writes.len() - 1
    }

    /// A server's shard holds an entry to be chosen.
    pub(crate) fn applied(&mut self, server: usize, entry: &ChosenEntry) {
        let cluster = self.clients[server].cluster;
        if let Err(message) = self.agreements[cluster as usize].applied(server, entry) {
            self.violations.push(message);
        }
        if !entry.stores || entry.group == GroupId::SYSTEM {
            return;
        }
        let text = String::from_utf8_lossy(KeyRef::trusted(&entry.key).partition_key());
        let key: usize = text.parse().expect("only the clients write");
        let Write { server, addressed, stored_in, .. } = &mut self.writes[key];
        let follows = *server == SEPARATE && self.is_replaced && cluster == Cluster::Second;
        if cluster != *addressed && !follows {
            self.violations.push(format!(
                "write {key} of server {server} is in the wrong cluster: {cluster:?}, not {addressed:?}"
            ));
        } else if *stored_in.get_or_insert(cluster) != cluster {
            self.violations.push(format!("write {key} of server {server} is in both clusters"));
        }
    }

    pub(super) fn acknowledge(&mut self, key: usize) {
        let write = &mut self.writes[key];
        let client = &mut self.clients[write.server];
        (write.acknowledged_at, client.acknowledged) = (Some(self.now), Some(key));
        match write.stored_in {
            Some(cluster) => client.cluster = cluster,
            None => self.violations.push(format!("the acknowledged write {key} is in no cluster")),
        }
    }

    pub(super) fn acknowledgements(&self) -> u64 {
        self.writes.iter().filter(|it| it.acknowledged_at.is_some()).count() as u64
    }

    /// Judges the items of a Scan that began at `begun`.
    pub(super) fn scanned(&mut self, server: usize, begun: u64, items: &BTreeSet<Vec<u8>>) {
        let cluster = self.clients[server].cluster;
        let is_due = |write: &Write| {
            write.acknowledged_at.is_some_and(|at| {
                at + REPLICATED_NANOS < self.forked_at
                    || at < begun && write.stored_in == Some(cluster)
            })
        };
        let mut due = (0..self.writes.len()).filter(|key| is_due(&self.writes[*key]));
        if let Some(key) = due.find(|key| !items.contains(&super::client::item(*key))) {
            self.violations.push(format!("cluster {cluster:?} lacks the acknowledged write {key}"));
        }
        self.clients[server].must_scan = false;
    }

    /// Bytes arrive at server `to` on a connection that a role has opened.
    pub(crate) fn requested(&mut self, role: usize, to: usize, wire: WireId, bytes: &[u8]) {
        let (from, process) = (role / PROCESSES.len(), role % PROCESSES.len());
        let is_own = self.clients[from].cluster == self.clients[to].cluster;
        if is_own || process == CLIENT || (from == SEPARATE && self.is_replaced) {
            return;
        }
        let received = self.foreign.entry(wire).or_default().receive(bytes, |frame| {
            if !guard::is_request(&frame) {
                self.foreign_request.get_or_insert(format!(
                    "the {} of server {from} has sent a request of kind {} to another cluster's server {to}",
                    PROCESSES[process], frame.kind
                ));
            }
        });
        received.expect("these runs corrupt no bytes");
    }
}
