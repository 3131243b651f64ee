//! The archive's copy of a cluster's audit logs. The records are opaque here, and never expire.

use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::archive::Archive;
use crate::error::Error;
use crate::layout::{ClusterId, Name};

fn folder(cluster: ClusterId, log: &str) -> String {
    format!("{cluster}/audit/{log}")
}

impl Archive {
    /// The log's objects, oldest first, each with its last sequence number. Two writers' objects can overlap.
    pub async fn audit_objects(
        &self,
        cluster: ClusterId,
        log: &str,
    ) -> Result<Vec<(u64, Name)>, Error> {
        let names = self.names(&folder(cluster, log)).await?;
        Ok(names.into_iter().map(|name| (name.micros, name)).collect())
    }

    /// The records of one object.
    pub async fn audit_records<R: DeserializeOwned>(
        &self,
        cluster: ClusterId,
        log: &str,
        name: Name,
    ) -> Result<Vec<R>, Error> {
        self.get_json(&format!("{}/{name}", folder(cluster, log))).await
    }

    /// Stores records, of which the last has this sequence number.
    pub async fn put_audit_records(
        &self,
        cluster: ClusterId,
        log: &str,
        last: u64,
        records: &[impl Serialize],
    ) -> Result<(), Error> {
        self.put_json(&format!("{}/{}", folder(cluster, log), self.name_at(last)), &records).await
    }
}
