//! Which cluster a server belongs to, and whether a client may use it.
//!
//! **Rule (cluster).** An address is a hint, and a shared CA proves nothing about the cluster. Nothing is taken from a
//! server, or sent to it, before it has shown that it belongs to the expected cluster.
//!
//! ```text
//!   client ── first frame: DescribeNode ──► shard, router or MemDS server
//!   Guard  ◄─ Affiliation ────────────────  again, unasked, when it joins a cluster or finishes an upgrade
//! ```
//!
//! The check prevents accidents, such as a reused IP address. Certificates keep attackers out.

mod guard;
#[cfg(test)]
mod tests;

use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

pub use guard::{Guard, Mismatch};

/// A cluster's random id, written as 32 hexadecimal digits.
#[derive(
    Clone,
    Copy,
    PartialEq,
    Eq,
    PartialOrd,
    Ord,
    Hash,
    Serialize,
    Deserialize,
    rkyv::Archive,
    rkyv::Serialize,
    rkyv::Deserialize,
)]
#[serde(into = "String", try_from = "String")]
pub struct ClusterId(pub [u8; 16]);

/// The text is not a [`ClusterId`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("a cluster id has 32 hexadecimal digits")]
#[non_exhaustive]
pub struct InvalidClusterId;

impl FromStr for ClusterId {
    type Err = InvalidClusterId;

    /// Ignores surrounding white space, such as the line end of a file.
    fn from_str(text: &str) -> Result<ClusterId, InvalidClusterId> {
        let digits = Some(text.trim()).filter(|it| it.len() == 32 && !it.starts_with('+'));
        let number = digits.and_then(|it| u128::from_str_radix(it, 16).ok());
        number.map(|it| ClusterId(it.to_be_bytes())).ok_or(InvalidClusterId)
    }
}

impl TryFrom<String> for ClusterId {
    type Error = InvalidClusterId;

    fn try_from(text: String) -> Result<ClusterId, InvalidClusterId> {
        text.parse()
    }
}

impl From<ClusterId> for String {
    fn from(id: ClusterId) -> String {
        id.to_string()
    }
}

impl fmt::Display for ClusterId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:032x}", u128::from_be_bytes(self.0))
    }
}

impl fmt::Debug for ClusterId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

/// A cluster, or a standalone node, as its servers present it.
#[derive(
    Clone,
    Debug,
    PartialEq,
    Eq,
    Serialize,
    Deserialize,
    rkyv::Archive,
    rkyv::Serialize,
    rkyv::Deserialize,
)]
pub struct ClusterIdentity {
    /// Drawn when the cluster was created or recovered.
    pub id: ClusterId,
    /// The id in its founders' configuration. It is only a second name, because files can be used for two clusters.
    pub alias: Option<ClusterId>,
    /// The clusters that it has replaced.
    pub predecessors: Vec<ClusterId>,
    /// Always true. Release 0.5.0 would otherwise admit servers that do not identify their cluster.
    pub is_upgraded: bool,
}

impl ClusterIdentity {
    /// A cluster of which only the id is known.
    #[must_use]
    pub fn of(id: ClusterId) -> ClusterIdentity {
        ClusterIdentity { id, alias: None, predecessors: Vec::new(), is_upgraded: true }
    }

    /// Whether this cluster has replaced the other one.
    #[must_use]
    pub fn supersedes(&self, other: ClusterId) -> bool {
        self.predecessors.contains(&other)
    }

    /// Whether two separate recoveries have replaced one cluster with these two.
    #[must_use]
    pub fn rivals(&self, other: &ClusterIdentity) -> bool {
        let is_in_line =
            self.id == other.id || self.supersedes(other.id) || other.supersedes(self.id);
        !is_in_line && self.predecessors.iter().any(|id| other.supersedes(*id))
    }

    /// Whether a client that is configured with `id` may use this cluster.
    #[must_use]
    pub fn matches(&self, id: ClusterId) -> bool {
        self.id == id || self.alias == Some(id) || self.supersedes(id)
    }
}

/// What a server states about its cluster.
#[derive(
    Clone, Debug, Default, PartialEq, Eq, rkyv::Archive, rkyv::Serialize, rkyv::Deserialize,
)]
pub enum Affiliation {
    /// A node that is in no cluster yet, or a router or MemDS server that has reached none.
    #[default]
    Unjoined,
    /// Its release is older than 0.5.0, or it has reached only servers of such a release. No guard admits it.
    Anonymous,
    /// It belongs to this cluster.
    Cluster(ClusterIdentity),
}

impl Affiliation {
    /// The cluster, if it names one.
    #[must_use]
    pub fn identity(&self) -> Option<&ClusterIdentity> {
        if let Affiliation::Cluster(identity) = self { Some(identity) } else { None }
    }

    /// That cluster's id.
    #[must_use]
    pub fn id(&self) -> Option<ClusterId> {
        self.identity().map(|it| it.id)
    }
}
