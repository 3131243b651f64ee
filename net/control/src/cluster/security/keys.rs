//! The access keys of the DynamoDB API, which are entries of the [access list](super::access).

use forebay_core::keyring::KeyId;
use forebay_core::time::Nanos;
use forebay_dynamodb::auth::{AccessKey, Entry, Grants, RetryIds};
use serde::{Deserialize, Serialize};

use crate::cluster::items::{ACCESS_KEYS_KEY, Known, access_keys_item};
use crate::cluster::security::encryption::NodeEncryption;
use crate::cluster::{Archiving, Context, Credentials, Rejected};

/// The content of the system group's item with the access keys.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct AccessKeys {
    /// A number that grows with every change, by which routers notice that their copy of the keys is outdated. It
    /// follows the wall clock, so that a recreated cluster does not repeat a revision that routers still hold.
    pub revision: u64,
    /// The keys of a format before 17 that have not moved to the access list yet.
    pub keys: Vec<AccessKey>,
    /// The id of the active cluster key, which encrypts the stored secrets. None if no key is active.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) cluster_key: Option<KeyId>,
    /// Whether all nodes' drives are encrypted. Routers receive this with the keys.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub drives_encrypted: bool,
}

impl Credentials {
    /// The content of the system group's item `/keys`, including changes that are not chosen yet.
    pub fn access_keys(&self) -> &AccessKeys {
        &self.access_keys
    }

    /// Encodes the system group's item `/keys` for a restore. The result is the existing item `stored`, with its access
    /// keys and revision replaced by `keys` and `revision`. None if the stored revision is at least as new.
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

    /// Removes the access key with this id. Does nothing if there is no such key.
    pub fn revoke_key(
        &mut self,
        context: &mut Context,
        id: &str,
        now: Nanos,
    ) -> Result<(), String> {
        self.set_entry(context, format!("key/{id}"), None, now)?;
        let mut keys = self.access_keys.keys.clone();
        keys.retain(|key| key.info.id != id);
        let next = AccessKeys { keys, ..self.access_keys };
        if next == self.access_keys { Ok(()) } else { self.store_keys_item(context, next, now) }
    }

    /// Sets whether routers recognise an AWS SDK's retries of a request, so that the request takes effect only once. An
    /// SDK sends the same invocation id with each attempt. The setting applies to requests with the access key `id`.
    /// Writes nothing if the key already has that setting.
    pub fn set_retry_ids(
        &mut self,
        context: &mut Context,
        id: &str,
        retry_ids: RetryIds,
        now: Nanos,
    ) -> Result<(), Rejected> {
        self.move_keys(context, now)?;
        let Some(Entry::Key(mut key, grants)) = self.access.get(&format!("key/{id}")).cloned()
        else {
            return Err("there is no such key".into());
        };
        key.info.retry_ids = retry_ids;
        Ok(self.put(context, Entry::Key(key, grants), now)?)
    }

    /// Stores `next` as the system group's item `/keys`, with a new revision.
    pub(crate) fn store_keys_item(
        &mut self,
        context: &mut Context,
        mut next: AccessKeys,
        now: Nanos,
    ) -> Result<(), String> {
        next.revision = self.next_revision(context, now);
        let item = access_keys_item(&self.wrapped(&next, next.cluster_key)?)
            .ok_or("all access keys together must fit into 400 KB; revoke some first")?;
        context.store(ACCESS_KEYS_KEY, item);
        self.access_keys = next;
        Ok(())
    }

    /// Stores a new access key without policies or tags. Does nothing if an identical key is already stored. Fails if a
    /// different key has the same id or name.
    pub fn create_key(
        &mut self,
        context: &mut Context,
        archiving: &Archiving,
        key: AccessKey,
        now: Nanos,
    ) -> Result<(), Rejected> {
        self.create_key_with(context, archiving, key, Grants::default(), now)
    }

    /// Stores a new access key with the policies and tags in `grants`. Does nothing if an identical key is already
    /// stored. Fails if a different key has the same id or name.
    pub(super) fn create_key_with(
        &mut self,
        context: &mut Context,
        archiving: &Archiving,
        key: AccessKey,
        grants: Grants,
        now: Nanos,
    ) -> Result<(), Rejected> {
        key.validate()?;
        self.check_grants(&grants)?;
        let all = self.access_keys.keys.iter().chain(self.access.keys().map(|it| it.0));
        let is_same = |it: &&AccessKey| it.info.id == key.info.id || it.info.name == key.info.name;
        let stored = { all }.find(is_same);
        match stored {
            Some(stored) if *stored == key => return Ok(()),
            Some(stored) => {
                let name = &stored.info.name;
                return Err(format!(
                    "a key named {name} exists; revoke it, or choose another name"
                )
                .into());
            }
            None => self.check_new_secret(archiving)?,
        }
        Ok(self.put(context, Entry::Key(key, grants), now)?)
    }
}
