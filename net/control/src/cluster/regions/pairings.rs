//! The admin commands about regions, and their responses.

use std::collections::BTreeMap;
use std::fmt;

use forebay_core::identity::ClusterId;
use serde::{Deserialize, Serialize};

/// Each can be repeated. The response has the [`Pairings`] afterwards.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum RegionCommand {
    /// Give the cluster this name.
    Name(String),
    /// Pair the cluster with this region, or replace the pairing.
    Add(String, Pairing),
    /// End the pairing with this region.
    Remove(String),
    /// Set [`Pairings::deletes_removed`].
    DeleteRemoved(bool),
    /// Change nothing.
    List,
    /// The same, and the only one whose response has the private keys. Only for a node's certificate.
    Fetch,
    /// From the system leader's node: replace the pairing `old` with `new`, unless an operator has changed it meanwhile.
    /// Since cluster version 16, like the next.
    Update {
        /// The other region.
        region: String,
        /// As it was fetched.
        old: Box<Pairing>,
        /// With what the node has learned.
        new: Box<Pairing>,
    },
    /// From the region with this name. The response has only its [`Pairing::issued`].
    Issued(String),
}

/// A cluster's name, and the regions that it replicates with.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Pairings {
    /// None until an operator names it.
    pub name: Option<String>,
    /// By their names.
    pub peers: BTreeMap<String, Pairing>,
    /// The table of a replica that is removed from this region is deleted. Since cluster version 15.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub deletes_removed: bool,
}

/// How to reach another region.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Pairing {
    /// The client addresses of some of its nodes, as HOST:PORT. They name the others.
    pub nodes: Vec<String>,
    /// None for plain text.
    pub tls: Option<RegionTls>,
    /// The cluster that was at those addresses when the regions were paired.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cluster_id: Option<ClusterId>,
    /// Its nodes at the last contact, as HOST:PORT. Since cluster version 16, like the next.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub current_nodes: Vec<String>,
    /// What that region should use to connect to this one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub issued: Option<Issued>,
}

/// The public files that a cluster offers to another region, in PEM.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Issued {
    /// The CAs that the cluster trusts.
    pub authority: String,
    /// That region's newest certificate, if the cluster's servers have it.
    pub certificate: Option<String>,
}

/// What another region has issued for this one, in PEM.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RegionTls {
    /// That region's CA.
    pub authority: String,
    /// This region's certificate there.
    pub certificate: String,
    /// Its private key.
    pub key: String,
    /// When the certificate expires, in seconds since 1970.
    pub ends_unix_seconds: Option<u64>,
}

impl fmt::Debug for RegionTls {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("RegionTls").finish_non_exhaustive()
    }
}

/// What a partition has yet to send to another region.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct PeerLoad {
    /// Its table's name.
    pub table: String,
    /// The recipient.
    pub region: String,
    /// How long the oldest write has waited.
    pub lag_micros: u64,
    /// Of the writes that wait.
    pub backlog_bytes: u64,
    /// 1 if all its items have to be copied.
    pub copies: u64,
}
