//! The archive's copy of a cluster's audit logs. The records are opaque here, and never expire.

use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::error::Error;
use crate::folders::ClusterFolder;
use crate::layout::Name;

impl ClusterFolder<'_> {
    /// The log's objects, oldest first, each with its last sequence number. Two writers' objects can overlap.
    pub async fn audit_objects(self, log: &str) -> Result<Vec<(u64, Name)>, Error> {
        let names = self.store.names(&self.path(&format!("audit/{log}"))).await?;
        Ok(names.into_iter().map(|name| (name.micros, name)).collect())
    }

    /// The records of one object.
    pub async fn audit_records<R: DeserializeOwned>(
        self,
        log: &str,
        name: Name,
    ) -> Result<Vec<R>, Error> {
        self.store.get_json(&self.path(&format!("audit/{log}/{name}"))).await
    }

    /// Stores records, of which the last has this sequence number.
    pub async fn put_audit_records(
        self,
        log: &str,
        last: u64,
        records: &[impl Serialize],
    ) -> Result<(), Error> {
        let path = self.path(&format!("audit/{log}/{}", self.store.name_at(last)));
        self.store.put_json(&path, &records).await
    }
}
