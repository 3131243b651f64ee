//! Handlers for access keys, on the shard that leads the system group.

use super::System;
use super::admin::accepted;
use crate::admin::{AdminAnswer, KeyCommand, KeyList};
use crate::refusal::Refusal;
use crate::shard::Caller;
use crate::shard::groups::Groups;
use crate::shard::request::Requests;
use crate::shard::request::dispatch::Outcome;

impl System {
    /// Responds only with what is chosen. The request runs again when it is, and then changes nothing.
    pub(super) fn key_command(
        &mut self,
        groups: &mut Groups,
        requests: &mut Requests,
        caller: Caller,
        command: KeyCommand,
    ) -> Result<Outcome, Refusal> {
        let now = groups.now;
        let lead = once_chosen!(self.serve(groups, requests));
        // A standalone node may send no reports. A change's audit record must not bind to this write.
        if matches!(command, KeyCommand::Fetch { .. }) {
            lead.credentials.settle_encryption(&mut lead.context, &lead.archiving, now);
        }
        let stored = lead.credentials.access_keys();
        let answer = match command {
            KeyCommand::Create(key) => {
                accepted(lead.credentials.create_key(&mut lead.context, &lead.archiving, *key, now))
            }
            KeyCommand::Revoke { id } => {
                accepted(lead.credentials.revoke_key(&mut lead.context, &id, now))
            }
            KeyCommand::SetRetryIds { id, retry_ids } => {
                accepted(lead.credentials.set_retry_ids(&mut lead.context, &id, retry_ids, now))
            }
            KeyCommand::List => {
                Ok(AdminAnswer::KeyInfos(stored.keys.iter().map(|key| key.info.clone()).collect()))
            }
            KeyCommand::Fetch { revision } => {
                Ok(AdminAnswer::Keys(match lead.credentials.check_unwrapped() {
                    Ok(()) => KeyList {
                        drives_encrypted: stored.drives_encrypted,
                        ..KeyList::since(revision, stored.revision, &stored.keys)
                    },
                    Err(_) => KeyList::without_secrets(revision, stored.revision, &stored.keys),
                }))
            }
        };
        once_chosen!(self.serve(groups, requests));
        Ok(requests.answer_or_reject(caller, answer))
    }
}
