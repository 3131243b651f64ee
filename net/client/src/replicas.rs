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
    /// It is in the client's region. The fields below `is_resynchronizing` describe only the others.
    pub is_local: bool,
    /// Its first copy is complete, and it is neither leaving nor resynchronizing.
    pub is_ready: bool,
    /// It is being removed, and sends its last writes.
    pub is_leaving: bool,
    /// It serves, but may lack writes until the others have copied their items to it again.
    pub is_resynchronizing: bool,
    /// Why it cannot be reached or created.
    pub problem: Option<String>,
    /// When it was last compared with the local replica.
    pub verified_at: Option<SystemTime>,
    /// The keys whose items differed then.
    pub differences: u64,
    /// The first of them, and its range.
    pub first_difference: Option<String>,
    /// That comparison covers the writes up to this time.
    pub verified_up_to: Option<SystemTime>,
    /// The keys that differed by later writes, which may have been on their way.
    pub pending_keys: u64,
    /// What it and the local replica had yet to send to each other then, or during a removal have now.
    pub backlog_bytes: u64,
    /// The parts of its definition that differ from the local one, such as `TTL` or `index by-city`.
    pub differing_settings: Vec<String>,
}

const POLL_INTERVAL: Duration = Duration::from_millis(100);

fn time(micros: u64) -> SystemTime {
    SystemTime::UNIX_EPOCH + Duration::from_micros(micros)
}

impl Table {
    /// Begins to create a replica in a region that the cluster is paired with. The table serves meanwhile.
    pub async fn add_replica(&self, region: &str) -> Result<(), ClientError> {
        self.change_replica(ReplicaAction::Add, region).await
    }

    /// Ends the replication with a region. That region keeps the table, which rejects writes until
    /// [`Table::release_replica`] is called there.
    ///
    /// It waits until the replica's writes have arrived elsewhere, however long that takes, also if a region is
    /// unreachable.
    pub async fn remove_replica(&self, region: &str) -> Result<(), ClientError> {
        self.begin_replica_removal(region).await?;
        while self.replicas().await?.iter().any(|it| it.region == region && it.is_leaving) {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        Ok(())
    }

    /// Like [`Table::remove_replica`], without the wait.
    pub async fn begin_replica_removal(&self, region: &str) -> Result<(), ClientError> {
        self.change_replica_with(ReplicaAction::Remove, region, ReplicaAction::NEVER_GIVE_UP).await
    }

    /// Like [`Table::begin_replica_removal`], for a region that is lost. If it is unreachable for 20 seconds, the writes
    /// that it has not sent are given up: see [`Table::replica_loss`].
    pub async fn begin_lost_replica_removal(&self, region: &str) -> Result<(), ClientError> {
        self.change_replica_with(ReplicaAction::Remove, region, ReplicaAction::GIVE_UP).await
    }

    /// Whether the replica in the client's region was removed, and rejects writes until [`Table::release_replica`].
    pub async fn awaits_release(&self) -> Result<bool, ClientError> {
        let replicas = self.settings().await?.1.feature_state.replicas;
        Ok(replicas.is_some_and(|it| it.regions.awaits_release()))
    }

    /// Makes the removed replica in the client's region an ordinary table, and waits until it takes writes.
    pub async fn release_replica(&self) -> Result<(), ClientError> {
        self.change_replica_with(ReplicaAction::Remove, "", ReplicaAction::RELEASE).await?;
        loop {
            let state = self.settings().await?.1.feature_state;
            if state.applied >= state.revision {
                return Ok(());
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// If the client's region has removed a replica without draining it: the time after which that replica's writes may
    /// be lost. It is the Unix epoch if none is known to have arrived.
    pub async fn replica_loss(&self, region: &str) -> Result<Option<SystemTime>, ClientError> {
        let replicas = self.settings().await?.1.feature_state.replicas;
        let Some(replicas) = replicas else { return Ok(None) };
        // A removal that a format before 13 has stored did not drain.
        let is_removed = replicas.regions.members.get(region).is_some_and(|it| it.is_removed);
        let undrained = is_removed.then_some(replicas.regions.floor_micros);
        Ok(replicas.safeguards.map_or(undrained, |it| it.losses.get(region).copied()).map(time))
    }

    /// Begins to give every replica the newest version of each of its items, unless one is resynchronizing.
    ///
    /// An old item that only some replicas have was either deleted or lost in the others. It stays a difference, unless
    /// you name a `trusted` region, whose items all replicas get, or `*`, which restores every such item.
    pub async fn repair_replicas(&self, trusted: Option<&str>) -> Result<(), ClientError> {
        self.change_replica(ReplicaAction::Repair, trusted.unwrap_or_default()).await
    }

    /// Replaces the other replicas' TTL, indexes, stream and capacity mode with the local ones, and has later changes
    /// in any region apply to all.
    pub async fn share_settings(&self) -> Result<(), ClientError> {
        self.change_replica(ReplicaAction::ShareDefinition, "").await
    }

    /// Begins to compare the table with a region's replica. [`ReplicaDescription::verified_at`] is None until that ends.
    /// If it is None already, the comparison under way continues instead.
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
            let (is_leaving, is_resynchronizing) =
                (replicas.is_leaving(member), replicas.is_resyncing(region));
            let coverage = peer.coverage.unwrap_or_default();
            ReplicaDescription {
                region: region.clone(),
                is_local: *region == replicas.regions.region,
                is_ready: replicas.is_filled(member) && !is_leaving && !is_resynchronizing,
                is_leaving,
                is_resynchronizing,
                problem: peer.refusal,
                verified_at: (peer.verified_micros > 0).then(|| time(peer.verified_micros)),
                differences: peer.differences,
                first_difference: peer.first_difference,
                verified_up_to: peer.coverage.map(|it| time(it.up_to_micros)),
                pending_keys: coverage.pending_keys,
                backlog_bytes: peer.observed.backlog_bytes.unwrap_or(coverage.backlog_bytes),
                differing_settings: peer.differing_parts,
            }
        });
        Ok(described.collect())
    }

    async fn change_replica(&self, action: ReplicaAction, region: &str) -> Result<(), ClientError> {
        self.change_replica_with(action, region, &[]).await
    }

    async fn change_replica_with(
        &self,
        action: ReplicaAction,
        region: &str,
        settings: &[u8],
    ) -> Result<(), ClientError> {
        let table =
            ConfigureTarget::Replica { action, region, table: self.settings().await?.0.id.0 };
        let request = ConfigureTableRequest { table, settings, enforce_capacity: false };
        self.client().call_system(&request, self.deadline()).await.map(drop)
    }
}
