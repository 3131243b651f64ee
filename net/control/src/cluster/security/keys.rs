//! The access keys of the DynamoDB API: one item of the system group.

use forebay_core::keyring::KeyId;
use forebay_core::time::Nanos;
use forebay_core::version::ClusterVersion;
use forebay_dynamodb::auth::{AccessKey, RetryIds};
use serde::{Deserialize, Serialize};

use crate::cluster::items::{ACCESS_KEYS_KEY, Known, access_keys_item};
use crate::cluster::security::encryption::NodeEncryption;
use crate::cluster::{Archiving, Context, Credentials, Rejected};

/// The content of the system group's item with the access keys.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct AccessKeys {
    /// A number that grows with every change. It follows the wall clock, so that a recreated cluster does not repeat a
    /// revision that routers still hold.
    pub revision: u64,
    /// The keys, in the order of their creation.
    pub keys: Vec<AccessKey>,
    /// The active cluster key. Since cluster version 13.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) cluster_key: Option<KeyId>,
    /// Whether all nodes' drives are encrypted. Routers receive this with the keys. Since cluster version 13.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub drives_encrypted: bool,
}

impl Credentials {
    /// The access keys, including changes that are not chosen yet.
    pub fn access_keys(&self) -> &AccessKeys {
        &self.access_keys
    }

    /// Encodes an item in which `keys` replace the `stored` ones. None if the stored keys are at least as new.
    pub fn restored_item(
        node: &NodeEncryption,
        stored: Option<Known>,
        revision: u64,
        keys: Vec<AccessKey>,
    ) -> Result<Option<Vec<u8>>, String> {
        let stored =
            if let Some(Known::AccessKeys(it)) = stored { it } else { AccessKeys::default() };
        if revision <= stored.revision {
            return Ok(None);
        }
        let cluster_key = stored.cluster_key.or(node.keys.ids().last().copied());
        let mut credentials = Credentials::default();
        credentials.node.clone_from(node);
        Ok(access_keys_item(
            &credentials
                .wrapped(&AccessKeys { revision, keys, cluster_key, ..stored }, cluster_key)?,
        ))
    }

    /// Removes a key, if it is stored.
    pub fn revoke_key(
        &mut self,
        context: &mut Context,
        id: &str,
        now: Nanos,
    ) -> Result<(), String> {
        let mut keys = self.access_keys.keys.clone();
        keys.retain(|key| key.info.id != id);
        let next = AccessKeys { keys, ..self.access_keys };
        if next == self.access_keys { Ok(()) } else { self.store_keys_item(context, next, now) }
    }

    /// Stores the `retry_ids` setting of an access key, unless it already has that value.
    pub fn set_retry_ids(
        &mut self,
        context: &mut Context,
        id: &str,
        retry_ids: RetryIds,
        now: Nanos,
    ) -> Result<(), Rejected> {
        context.require("this setting of access keys requires", ClusterVersion::RETRY_IDS)?;
        let mut next = self.access_keys.clone();
        let key = next.keys.iter_mut().find(|key| key.info.id == id);
        key.ok_or("there is no such key")?.info.retry_ids = retry_ids;
        if next != self.access_keys {
            self.store_keys_item(context, next, now)?;
        }
        Ok(())
    }

    /// Stores the item with a new revision.
    pub(crate) fn store_keys_item(
        &mut self,
        context: &mut Context,
        mut next: AccessKeys,
        now: Nanos,
    ) -> Result<(), String> {
        let unix_millis = context.unix_millis(now);
        next.revision = unix_millis.max(self.access_keys.revision + 1);
        let item = access_keys_item(&self.wrapped(&next, next.cluster_key)?)
            .ok_or("all access keys together must fit into 400 KB; revoke some first")?;
        context.store(ACCESS_KEYS_KEY, item);
        self.access_keys = next;
        Ok(())
    }

    /// Stores a key, unless exactly this one is stored already.
    pub fn create_key(
        &mut self,
        context: &mut Context,
        archiving: &Archiving,
        key: AccessKey,
        now: Nanos,
    ) -> Result<(), Rejected> {
        context.require("access keys require", ClusterVersion::ACCESS_KEYS)?;
        if key.info.retry_ids != RetryIds::Auto {
            context.require("this setting of access keys requires", ClusterVersion::RETRY_IDS)?;
        }
        key.validate()?;
        let mut keys = self.access_keys.keys.clone();
        match keys.iter().find(|it| it.info.id == key.info.id || it.info.name == key.info.name) {
            Some(stored) if *stored == key => return Ok(()),
            Some(stored) => {
                let name = &stored.info.name;
                return Err(format!(
                    "a key named {name} exists; revoke it, or choose another name"
                )
                .into());
            }
            None => keys.push(key),
        }
        self.check_new_secret(context, archiving)?;
        Ok(self.store_keys_item(context, AccessKeys { keys, ..self.access_keys }, now)?)
    }
}
