//! The cluster version: which messages nodes may send, and which formats they may write.
//!
//! A version becomes active once all nodes support it. Until then, no node sends or writes what that version added. A
//! binary runs only at [`ClusterVersion::OLDEST`] and later, but opens the stored data of every version.

use serde::{Deserialize, Serialize};

/// A version of the protocol and of the stored formats. A node list or directory without one has version 1.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(transparent)]
pub struct ClusterVersion(pub u32);

impl ClusterVersion {
    /// The format of a data directory that has neither joined a cluster nor served as a standalone node.
    pub const FIRST: ClusterVersion = ClusterVersion(1);
    /// The oldest version at which this binary takes part in a cluster: that of release 0.5.0.
    pub const OLDEST: ClusterVersion = ClusterVersion(17);
    /// The version that release 0.6 adds. `storage/README.md` lists its records.
    pub const V18: ClusterVersion = ClusterVersion(18);
    /// The newest version that this binary supports.
    pub const NEWEST: ClusterVersion = ClusterVersion::V18;

    /// Its number in a link's handshake.
    #[must_use]
    pub const fn protocol(self) -> u16 {
        self.0 as u16
    }

    /// Whether this is version 1.
    #[must_use]
    pub fn is_first(&self) -> bool {
        *self == ClusterVersion::FIRST
    }
}

impl Default for ClusterVersion {
    fn default() -> ClusterVersion {
        ClusterVersion::FIRST
    }
}

impl std::fmt::Display for ClusterVersion {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{}", self.0)
    }
}
