//! A cluster's access keys, and the rights of its certificates. The keys are never written or accepted unencrypted,
//! because they grant access.

use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::error::Error;
use crate::folders::ClusterFolder;

impl ClusterFolder<'_> {
    /// The newest access keys of an archive that has no [access list](Self::access_list) yet.
    pub async fn access_keys<T: DeserializeOwned>(self) -> Result<Option<T>, Error> {
        self.store.requiring_encryption().last_revision(&self.path("access-keys")).await
    }

    /// The revision of the newest list; 0 if there is none.
    pub async fn access_keys_revision(self) -> Result<u64, Error> {
        Ok(self.store.names(&self.path("access-keys")).await?.pop().map_or(0, |it| it.micros))
    }

    /// Stores all access keys together with the policies, roles and issuers. Storing a revision again replaces its
    /// object. Any [older list](Self::access_keys) goes, because it may have revoked keys.
    pub async fn put_access_list(self, revision: u64, list: &impl Serialize) -> Result<(), Error> {
        let store = self.store.requiring_encryption();
        store.put_revision(&self.path("access-list"), revision, list).await?;
        store.clear(&self.path("access-keys")).await
    }

    /// The newest list of keys, policies, roles and issuers. If it is corrupt, an older one is not used.
    pub async fn access_list<T: DeserializeOwned>(self) -> Result<Option<T>, Error> {
        self.store.requiring_encryption().last_revision(&self.path("access-list")).await
    }

    /// Stores which certificates are restricted or revoked.
    pub async fn put_rights(self, revision: u64, rights: &impl Serialize) -> Result<(), Error> {
        self.store.put_revision(&self.path("rights"), revision, rights).await
    }

    /// The newest list of restricted and revoked certificates.
    pub async fn rights<T: DeserializeOwned>(self) -> Result<Option<T>, Error> {
        self.store.last_revision(&self.path("rights")).await
    }
}
