//! Adds, removes and describes the replicas of a global table.

use std::time::{Duration, SystemTime};

use forebay_core::message::{ConfigureTableRequest, ConfigureTarget, ReplicaAction};

use super::error::ClientError;
use super::table::Table;

/// A global table's replica, as the client's region knows it.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct ReplicaDescription {
    /// Where it is.
    pub region: String,
    /// It is in the client's region. The fields below `is_ready` describe only the others.
    pub is_local: bool,
    /// Its first copy is complete, so it serves clients.
    pub is_ready: bool,
    /// Why it cannot be reached or created.
    pub problem: Option<String>,
    /// When it was last compared with the local replica.
    pub verified_at: Option<SystemTime>,
    /// The keys whose items differed then.
    pub differences: u64,
    /// The first of them, and its range.
    pub first_difference: Option<String>,
}

impl Table {
    /// Begins to create a replica in a region that the cluster is paired with. The table serves meanwhile.
    pub async fn add_replica(&self, region: &str) -> Result<(), ClientError> {
        self.change_replica(ReplicaAction::Add, region).await
    }

    /// Ends the replication with a region, also with one that is lost. That region keeps an ordinary table.
    pub async fn remove_replica(&self, region: &str) -> Result<(), ClientError> {
        self.change_replica(ReplicaAction::Remove, region).await
    }

    /// Begins to compare the table with a region's replica. [`ReplicaDescription::verified_at`] is None until that ends.
    pub async fn verify_replica(&self, region: &str) -> Result<(), ClientError> {
        self.change_replica(ReplicaAction::Verify, region).await
    }

    /// Lists the replicas by region; none unless the table is global.
    pub async fn replicas(&self) -> Result<Vec<ReplicaDescription>, ClientError> {
        let replicas = self.settings().await?.1.feature_state.replicas;
        let Some(replicas) = replicas.filter(|it| it.regions.has_peers()) else {
            return Ok(Vec::new());
        };
        let members = replicas.regions.members.iter().filter(|(_, member)| !member.is_removed);
        let described = members.map(|(region, member)| {
            let peer = replicas.peers.get(region).cloned().unwrap_or_default();
            let verified_at = SystemTime::UNIX_EPOCH + Duration::from_micros(peer.verified_micros);
            ReplicaDescription {
                region: region.clone(),
                is_local: *region == replicas.regions.region,
                is_ready: replicas.is_filled(member),
                problem: peer.refusal,
                verified_at: (peer.verified_micros > 0).then_some(verified_at),
                differences: peer.differences,
                first_difference: peer.first_difference,
            }
        });
        Ok(described.collect())
    }

    async fn change_replica(&self, action: ReplicaAction, region: &str) -> Result<(), ClientError> {
        let table =
            ConfigureTarget::Replica { action, region, table: self.settings().await?.0.id.0 };
        let request = ConfigureTableRequest { table, settings: &[], enforce_capacity: false };
        self.client().call_system(&request, self.deadline()).await.map(drop)
    }
}
