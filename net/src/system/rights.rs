//! The [policy](crate::rights) of certificates: one item of the system group.

use std::sync::Arc;

use forebay_core::ids::TableId;
use forebay_core::key::KeyBuf;

use super::items::{RIGHTS_KEY, json_item};
use super::{SystemState, Write, system_key};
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
        let item = Some(
            item.ok_or("the rights of all certificates must fit into 384 KB; use fewer patterns")?,
        );
        let mut key = KeyBuf::new();
        system_key(RIGHTS_KEY, &mut key);
        self.writes.push_back(Write { key, item, table: TableId(0), then: None, shows: true });
        self.policy = Arc::new(policy);
        Ok(())
    }
}
