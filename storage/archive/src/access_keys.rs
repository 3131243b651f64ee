//! A cluster's access keys, and the rights of its certificates. The keys are never written or accepted unencrypted,
//! because they grant access.

use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::archive::Archive;
use crate::error::Error;
use crate::layout::{ClusterId, Name};

impl Archive {
    /// Stores the complete list. Storing a revision again replaces its object.
    pub async fn put_access_keys(
        &self,
        cluster: ClusterId,
        revision: u64,
        keys: &impl Serialize,
    ) -> Result<(), Error> {
        self.requiring_encryption()
            .put_revision(&format!("{cluster}/access-keys"), revision, keys)
            .await
    }

    /// The newest list. An older one may have revoked keys, so it does not stand in for a corrupt one.
    pub async fn access_keys<T: DeserializeOwned>(
        &self,
        cluster: ClusterId,
    ) -> Result<Option<T>, Error> {
        self.requiring_encryption().last_revision(&format!("{cluster}/access-keys")).await
    }

    /// The revision of the newest list; 0 if there is none.
    pub async fn access_keys_revision(&self, cluster: ClusterId) -> Result<u64, Error> {
        Ok(self.names(&format!("{cluster}/access-keys")).await?.pop().map_or(0, |it| it.micros))
    }

    /// Stores which certificates are restricted or revoked.
    pub async fn put_rights(
        &self,
        cluster: ClusterId,
        revision: u64,
        rights: &impl Serialize,
    ) -> Result<(), Error> {
        self.put_revision(&format!("{cluster}/rights"), revision, rights).await
    }

    /// Their newest revision.
    pub async fn rights<T: DeserializeOwned>(
        &self,
        cluster: ClusterId,
    ) -> Result<Option<T>, Error> {
        self.last_revision(&format!("{cluster}/rights")).await
    }

    async fn put_revision(
        &self,
        folder: &str,
        revision: u64,
        value: &impl Serialize,
    ) -> Result<(), Error> {
        let name = Name { micros: revision, random: 0 };
        self.put_json(&format!("{folder}/{name}"), value).await?;
        self.prune(folder).await
    }

    async fn last_revision<T: DeserializeOwned>(&self, folder: &str) -> Result<Option<T>, Error> {
        let Some(name) = self.names(folder).await?.pop() else { return Ok(None) };
        self.get_json(&format!("{folder}/{name}")).await.map(Some)
    }

    fn requiring_encryption(&self) -> Archive {
        let mut keys = (*self.keys).clone();
        keys.keyring.requires_encryption = true;
        self.clone().with_keys(keys)
    }
}
