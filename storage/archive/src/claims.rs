//! The objects that keep a second history out of a cluster's folder (**Rule (fork)**).
//!
//! A disk snapshot looks like its original. So before uploading, a node logs a claim in the system group and stores it
//! in the folder, and a cluster that finds an unknown claim forks. After 30 s without a system leader, nodes upload
//! without new claims.

use forebay_core::archive::Claim;

use crate::error::Error;
use crate::folders::ClusterFolder;

impl ClusterFolder<'_> {
    /// The claims to a cluster's folder, in order.
    pub async fn claims(self) -> Result<Vec<Claim>, Error> {
        let entries = self.store.list(&self.path("claims")).await?;
        Ok(entries.iter().filter_map(|it| Claim::parse(&it.name)).collect())
    }

    /// Adds a claim.
    pub async fn put_claim(self, name: Claim) -> Result<(), Error> {
        self.store.put(&format!("{}/claims/{name}", self.cluster), &[]).await.map(drop)
    }

    /// Deletes claims.
    pub async fn delete_claims(self, names: &[Claim]) -> Result<(), Error> {
        let paths = names.iter().map(|name| format!("{}/claims/{name}", self.cluster));
        self.store.delete_all(paths.collect()).await
    }
}
