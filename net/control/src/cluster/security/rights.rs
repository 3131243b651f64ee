//! Stores the [policy](crate::rights) that says what the holder of each certificate may do. The policy is one item of
//! the system group.

use std::sync::Arc;

use forebay_core::time::Nanos;
use forebay_dynamodb::auth::Entry;

use crate::cluster::items::{RIGHTS_KEY, json_item};
use crate::cluster::{Context, Credentials};
use crate::rights::Policy;

/// The maximum size of the policy. The rest of the item's size limit is reserved for the audit record of the change,
/// which is stored in the same item.
const POLICY_BYTES_MAX: usize = 384 * 1024;

impl Credentials {
    /// Replaces the policy, and queues its write. Fails if the policy is too large.
    pub fn store_policy(&mut self, context: &mut Context, policy: Policy) -> Result<(), String> {
        let item = json_item(RIGHTS_KEY, &policy).filter(|it| it.len() <= POLICY_BYTES_MAX);
        let item =
            item.ok_or("the rights of all certificates must fit into 384 KB; use fewer patterns")?;
        context.store(RIGHTS_KEY, item);
        self.policy = Arc::new(policy);
        Ok(())
    }

    /// The newer of the stored policy and the node's `copy`. After a recovery, the copy may be newer.
    fn newest_policy(&self, copy: &Arc<Policy>) -> Arc<Policy> {
        Arc::clone(if copy.revision > self.policy.revision { copy } else { &self.policy })
    }

    /// Records in the policy that the access key `id` is about to be revoked. `copy` is the node's policy.
    pub fn remember_revocation(
        &mut self,
        context: &mut Context,
        copy: &Arc<Policy>,
        id: &str,
        now: Nanos,
    ) {
        let Some(Entry::Key(key, _)) = self.access.get(&format!("key/{id}")) else { return };
        let newest = self.newest_policy(copy);
        let Some(policy) = newest.with_revoked_key(&key.info, context.unix_millis(now)) else {
            return;
        };
        // A full policy must not prevent the revocation.
        let _ = self.store_policy(context, policy);
    }

    /// Revokes the access keys that a recovery has brought back. `copy` is the node's policy.
    pub fn repeat_revocations(&mut self, context: &mut Context, copy: &Arc<Policy>, now: Nanos) {
        for (id, created) in &self.newest_policy(copy).revoked_keys {
            // A key that was imported again has the same id, but another time.
            let stored = self.access.get(&format!("key/{id}"));
            if matches!(stored, Some(Entry::Key(key, _)) if key.info.created_unix_seconds == *created)
            {
                // The next request tries again.
                let _ = self.revoke_key(context, id, now);
            }
        }
    }
}
