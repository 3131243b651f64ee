//! The admin commands about regions, and their responses.

use std::collections::BTreeMap;
use std::fmt;

use forebay_core::identity::ClusterId;
use serde::{Deserialize, Serialize};

/// An admin command that reads or changes the cluster's region name, or its pairings with other regions. Each command
/// is idempotent, and the response has the resulting [`Pairings`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum RegionCommand {
    /// Sets the cluster's region name.
    Name(String),
    /// Pairs the cluster with this region, or replaces the pairing.
    Add(String, Pairing),
    /// Ends the pairing with this region.
    Remove(String),
    /// Sets [`Pairings::deletes_removed`]: whether this region deletes its table when it is removed from a global
    /// table.
    DeleteRemoved(bool),
    /// Returns the pairings without their private keys.
    List,
    /// Returns the pairings with their private keys. The sender must authenticate with a node's certificate.
    Fetch,
    /// Replaces the pairing `old` with `new`, unless an operator has changed the pairing meanwhile. The node that leads
    /// the system group sends this command.
    Update {
        /// The other region.
        region: String,
        /// The pairing as the node fetched it.
        old: Box<Pairing>,
        /// The pairing, updated with what the node has learned since.
        new: Box<Pairing>,
    },
    /// Returns only the certificates that this cluster offers to the region with this name ([`Pairing::issued`]). A
    /// paired region sends this command with its own name, to fetch its newest certificates.
    Issued(String),
}

/// A cluster's name, and the regions that it replicates with.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Pairings {
    /// The cluster's region name. None until an operator sets it.
    pub name: Option<String>,
    /// The pairings, by region name.
    pub peers: BTreeMap<String, Pairing>,
    /// Whether this region deletes its local table when the region is removed from that global table's replicas.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub deletes_removed: bool,
}

/// How to reach another region.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Pairing {
    /// The HOST:PORT of some of the other region's nodes. The rest of its nodes are discovered through these.
    pub nodes: Vec<String>,
    /// The certificates for the connection. None for plain text.
    pub tls: Option<RegionTls>,
    /// The id of the cluster that responded at the addresses in `nodes` when the regions were paired.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cluster_id: Option<ClusterId>,
    /// The HOST:PORT of the other region's nodes, as learned at the last contact with that region.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub current_nodes: Vec<String>,
    /// The certificates that the other region should use to connect to this one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub issued: Option<Issued>,
}

/// The certificates that this cluster offers to a paired region, which needs them to connect to this cluster. They are
/// in PEM, and contain no private key.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Issued {
    /// The CAs that the cluster trusts.
    pub authority: String,
    /// The other region's newest certificate, if the cluster's servers have it.
    pub certificate: Option<String>,
}

/// The TLS credentials with which this region connects to another region. The other region has issued them. All are in
/// PEM.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RegionTls {
    /// The other region's CA.
    pub authority: String,
    /// This region's certificate, signed by that CA.
    pub certificate: String,
    /// The certificate's private key.
    pub key: String,
    /// When the certificate expires, in seconds since 1970.
    pub ends_unix_seconds: Option<u64>,
}

impl fmt::Debug for RegionTls {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("RegionTls").finish_non_exhaustive()
    }
}

/// The backlog that a partition has yet to send to another region.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct PeerLoad {
    /// The table's name.
    pub table: String,
    /// The receiving region.
    pub region: String,
    /// How long the oldest write in the backlog has waited.
    pub lag_micros: u64,
    /// The size of the writes that have yet to be sent.
    pub backlog_bytes: u64,
    /// 1 if the other region needs a full copy of the partition's items, otherwise 0.
    pub copies: u64,
}
