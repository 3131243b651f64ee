//! A cluster's access keys. They are never written or accepted unencrypted, because they grant access.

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
        let (folder, name) =
            (format!("{cluster}/access-keys"), Name { micros: revision, random: 0 });
        self.requiring_encryption().put_json(&format!("{folder}/{name}"), keys).await?;
        self.prune(&folder).await
    }

    /// The newest list. An older one may have revoked keys, so it does not stand in for a corrupt one.
    pub async fn access_keys<T: DeserializeOwned>(
        &self,
        cluster: ClusterId,
    ) -> Result<Option<T>, Error> {
        let folder = format!("{cluster}/access-keys");
        let Some(name) = self.names(&folder).await?.pop() else { return Ok(None) };
        self.requiring_encryption().get_json(&format!("{folder}/{name}")).await.map(Some)
    }

    fn requiring_encryption(&self) -> Archive {
        let mut keys = (*self.keys).clone();
        keys.keyring.requires_encryption = true;
        self.clone().with_keys(keys)
    }
}
