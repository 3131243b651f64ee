//! The [policy](crate::rights) of certificates: one item of the system group.

use std::sync::Arc;

use crate::cluster::SystemState;
use crate::cluster::items::{RIGHTS_KEY, json_item};
use crate::rights::Policy;

/// It leaves space in the item for an audit record.
const POLICY_BYTES_MAX: usize = 384 * 1024;

impl SystemState {
    /// It may not be chosen yet.
    pub(crate) fn policy(&self) -> &Arc<Policy> {
        &self.policy
    }

    /// # Errors
    /// Nothing was begun, for this reason, for people.
    pub(crate) fn store_policy(&mut self, policy: Policy) -> Result<(), String> {
        let item = json_item(RIGHTS_KEY, &policy).filter(|it| it.len() <= POLICY_BYTES_MAX);
        let item =
            item.ok_or("the rights of all certificates must fit into 384 KB; use fewer patterns")?;
        self.context.store(RIGHTS_KEY, item);
        self.policy = Arc::new(policy);
        Ok(())
    }
}
