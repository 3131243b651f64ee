//! Stores the [policy](crate::rights) that says what the holder of each certificate may do. The policy is one item of
//! the system group.

use std::sync::Arc;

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
}
