//! Decides which one cluster a client uses.

use core::net::SocketAddr;
use std::collections::BTreeMap;

use super::Affiliation::{self, Anonymous, Cluster, Unjoined};
use super::{ClusterId, ClusterIdentity};
use crate::planted::{self, Bug};

/// Why a server must not be used. The message follows the server's address.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Mismatch {
    /// Try again later.
    #[error("has not joined the cluster yet")]
    Unjoined,
    /// Upgrade the server, or correct the address.
    #[error("runs a release older than 0.5.0; upgrade it if it belongs to this cluster")]
    Anonymous,
    /// Correct the address, or the configured id.
    #[error("belongs to another cluster: {found}, not {expected}")]
    OtherCluster {
        /// The server's.
        found: ClusterId,
        /// The client's.
        expected: ClusterId,
    },
    /// Try again later: this node has not joined a cluster yet.
    #[error("belongs to cluster {0}, which this server has not joined")]
    Unconfirmed(ClusterId),
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Expected {
    #[default]
    FirstMet,
    Configured(ClusterId),
    /// The cluster of the node in this process.
    Own,
}

/// The cluster that a client uses, against which it checks each new connection.
///
/// | guard | starts with | changes to |
/// |---|---|---|
/// | without an id | the first cluster that it meets | a successor; see also [`Guard::follow_configured`] |
/// | with an id | the first cluster that [matches](ClusterIdentity::matches) it | the same, among those |
/// | of a node | the node's cluster | no other |
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Guard {
    expected: Expected,
    current: Affiliation,
    generation: u64,
    /// What each server showed on its latest connection, unless it was unreachable since.
    servers: BTreeMap<SocketAddr, Affiliation>,
    successor: Option<ClusterIdentity>,
}

impl Guard {
    /// For a client or a separate role, with its configured id.
    #[must_use]
    pub fn new(id: Option<ClusterId>) -> Guard {
        Guard { expected: id.map_or(Expected::FirstMet, Expected::Configured), ..Guard::default() }
    }

    /// For a node's own roles. It admits no cluster before [`Guard::set_own`].
    #[must_use]
    pub fn of_node() -> Guard {
        Guard { expected: Expected::Own, ..Guard::default() }
    }

    /// Sets the node's cluster.
    pub fn set_own(&mut self, identity: ClusterIdentity) {
        self.current = Cluster(identity);
    }

    /// The cluster in use.
    #[must_use]
    pub fn current(&self) -> &Affiliation {
        &self.current
    }

    /// Counts the changes from one cluster to another. Connections, caches and writes belong to one generation.
    #[must_use]
    pub fn generation(&self) -> u64 {
        self.generation
    }

    /// The cluster that has replaced the node's own. The node must stop.
    #[must_use]
    pub fn superseded_by(&self) -> Option<&ClusterIdentity> {
        self.successor.as_ref()
    }

    /// Records `other` if it has replaced the node's cluster, and returns whether it has. Only a node's word
    /// counts, because a router may outlive the cluster that it names.
    pub fn supersede(&mut self, other: &ClusterIdentity) -> bool {
        let is_successor = self.current.id().is_some_and(|own| other.supersedes(own));
        if is_successor {
            self.successor = Some(other.clone());
        }
        is_successor
    }

    /// Checks what the server at `address` has shown, and learns from it.
    ///
    /// # Errors
    /// The caller must close the connection.
    pub fn check(&mut self, address: SocketAddr, shown: &Affiliation) -> Result<(), Mismatch> {
        if self.expected != Expected::Own {
            self.learn(shown);
        }
        match shown {
            Unjoined => self.servers.remove(&address),
            _ => self.servers.insert(address, shown.clone()),
        };
        self.judge(shown)
    }

    fn learn(&mut self, shown: &Affiliation) {
        let is_eligible = self.is_eligible(shown);
        match (&mut self.current, shown) {
            (Cluster(known), Cluster(other)) if known.id == other.id => {
                let lacks_lineage = known.predecessors.is_empty();
                if lacks_lineage {
                    (known.alias, known.predecessors) = (other.alias, other.predecessors.clone());
                }
            }
            (Cluster(known), Cluster(other)) if other.supersedes(known.id) => self.change(shown),
            (Unjoined, Cluster(_)) if is_eligible => self.current = shown.clone(),
            _ => {}
        }
    }

    fn is_eligible(&self, shown: &Affiliation) -> bool {
        match self.expected {
            Expected::FirstMet => true,
            Expected::Configured(id) => shown.identity().is_some_and(|it| it.matches(id)),
            Expected::Own => false,
        }
    }

    fn change(&mut self, to: &Affiliation) {
        self.current = to.clone();
        self.generation += 1;
        self.servers.clear();
    }

    /// Checks a server without learning from it.
    ///
    /// # Errors
    /// The server must not be used now.
    pub fn judge(&self, shown: &Affiliation) -> Result<(), Mismatch> {
        let configured = if let Expected::Configured(id) = self.expected { Some(id) } else { None };
        match (&self.current, shown) {
            (Cluster(known), Cluster(other)) if known.id == other.id => Ok(()),
            (Cluster(_), Cluster(_)) if planted::has(Bug::TrustAnyCluster) => Ok(()),
            (Unjoined, Unjoined) if configured.is_none() => Ok(()),
            (_, Unjoined) => Err(Mismatch::Unjoined),
            (_, Anonymous) => Err(Mismatch::Anonymous),
            (_, Cluster(other)) => Err(match self.current.id().or(configured) {
                Some(expected) => Mismatch::OtherCluster { found: other.id, expected },
                None => Mismatch::Unconfirmed(other.id),
            }),
        }
    }

    /// Records that no server responds at `address`.
    pub fn unreachable(&mut self, address: SocketAddr) {
        self.servers.remove(&address);
    }

    /// Why the server at `address` was rejected, if it belongs to another cluster.
    #[must_use]
    pub fn mismatch_at(&self, address: SocketAddr) -> Option<Mismatch> {
        self.judge(self.servers.get(&address)?).err()
    }

    /// For a client that reaches no server of its cluster: changes to another cluster if all `configured` names lead
    /// to it, each by one of its addresses. It never returns to a cluster that was replaced.
    pub fn follow_configured<'a>(
        &mut self,
        configured: impl IntoIterator<Item = &'a [SocketAddr]>,
    ) {
        let shown = |name: &[SocketAddr]| name.iter().find_map(|at| self.servers.get(at));
        let shown = Vec::from_iter(configured.into_iter().map(shown));
        let Some(other) = shown.iter().flatten().next().copied().cloned() else { return };
        let agrees = |it: &Option<&Affiliation>| it.is_some_and(|it| it.id() == other.id());
        let is_replaced =
            self.current.identity().zip(other.id()).is_some_and(|(own, id)| own.supersedes(id));
        let is_other = self.judge(&other).is_err();
        if shown.iter().all(agrees)
            && is_other
            && other.id().is_some()
            && self.is_eligible(&other)
            && !is_replaced
        {
            self.change(&other);
        }
    }
}
