//! The access keys of the DynamoDB API: one item of the system group.

use forebay_core::ids::TableId;
use forebay_core::key::KeyBuf;
use forebay_core::keyring::KeyId;
use forebay_core::time::Nanos;
use forebay_core::version::ClusterVersion;
use forebay_dynamodb::auth::AccessKey;
use serde::{Deserialize, Serialize};

use super::items::{ACCESS_KEYS_KEY, access_keys_item};
use super::{SystemState, Write, system_key};

/// The item's content.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct AccessKeys {
    /// Grows with every change. It follows the wall clock, so that a recreated cluster does not repeat
    /// one that routers still hold.
    pub(crate) revision: u64,
    /// In the order of their creation.
    pub(crate) keys: Vec<AccessKey>,
    /// The active cluster key. Since cluster version 13, like the next.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) cluster_key: Option<KeyId>,
    /// All nodes' drives are encrypted. Routers receive this with the keys.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(crate) drives_encrypted: bool,
}

impl SystemState {
    pub(crate) fn access_keys(&self) -> &AccessKeys {
        &self.access_keys
    }

    /// Stores a key, unless exactly this one is stored already.
    ///
    /// # Errors
    /// Nothing was begun, for this reason, for people.
    pub(crate) fn create_key(&mut self, key: AccessKey, now: Nanos) -> Result<(), String> {
        let (active, required) = (self.version, ClusterVersion::ACCESS_KEYS);
        // A standalone node has marked its directory with the newest version.
        if self.topology.is_some() && active < required {
            return Err(format!(
                "access keys require cluster version {required} (active: {active}); run `forebay admin finish-upgrade`"
            ));
        }
        key.validate()?;
        let mut keys = self.access_keys.keys.clone();
        match keys.iter().find(|it| it.info.id == key.info.id || it.info.name == key.info.name) {
            Some(stored) if *stored == key => return Ok(()),
            Some(stored) => {
                let name = &stored.info.name;
                return Err(format!(
                    "a key named {name} exists; revoke it, or choose another name"
                ));
            }
            None => keys.push(key),
        }
        self.check_new_secret()?;
        self.store_keys(keys, now)
    }

    /// Removes a key, if it is stored.
    ///
    /// # Errors
    /// Nothing was begun, for this reason, for people.
    pub(crate) fn revoke_key(&mut self, id: &str, now: Nanos) -> Result<(), String> {
        let mut keys = self.access_keys.keys.clone();
        keys.retain(|key| key.info.id != id);
        if keys == self.access_keys.keys { Ok(()) } else { self.store_keys(keys, now) }
    }

    fn store_keys(&mut self, keys: Vec<AccessKey>, now: Nanos) -> Result<(), String> {
        self.store_keys_item(AccessKeys { keys, ..self.access_keys }, now)
    }

    /// Stores the item with a new revision.
    pub(super) fn store_keys_item(
        &mut self,
        mut next: AccessKeys,
        now: Nanos,
    ) -> Result<(), String> {
        let unix_millis = self.unix_millis_at_zero + now.0 / Nanos::PER_MILLI;
        next.revision = unix_millis.max(self.access_keys.revision + 1);
        let item = access_keys_item(&self.wrapped(&next, next.cluster_key)?)
            .ok_or("all access keys together must fit into 400 KB; revoke some first")?;
        let mut key = KeyBuf::new();
        system_key(ACCESS_KEYS_KEY, &mut key);
        let item = Some(item);
        self.writes.push_back(Write { key, item, table: TableId(0), then: None, shows: true });
        self.access_keys = next;
        Ok(())
    }
}
