//! Handlers for access keys, on the shard that leads the system group.

use forebay_core::message::ErrorCode;

use super::Control;
use super::admin::accepted;
use crate::refusal::Refusal;
use crate::replication::{AdminAnswer, KeyCommand, KeyList, SECRETS_DENIED};
use crate::shard::Caller;
use crate::shard::groups::Groups;
use crate::shard::request::Requests;
use crate::shard::request::dispatch::Outcome;
use crate::shard::request::waiting::Wait;

impl Control {
    /// Responds only with what is chosen. The request runs again when it is, and then changes nothing.
    pub(super) fn key_command(
        &mut self,
        groups: &mut Groups,
        requests: &mut Requests,
        caller: Caller,
        command: KeyCommand,
    ) -> Result<Outcome, Refusal> {
        if matches!(command, KeyCommand::Fetch { .. }) && !requests.connections.is_node(caller.conn)
        {
            return Err(Refusal::constant(ErrorCode::AccessDenied, SECRETS_DENIED));
        }
        let (lead, behind) = self.leads_system(groups, requests)?;
        if let Some(behind) = behind {
            return Ok(Outcome::Wait(Wait::Chosen(behind), None));
        }
        // A standalone node may send no reports. A change's audit record must not bind to this write.
        if matches!(command, KeyCommand::Fetch { .. }) {
            lead.settle_encryption(groups.now);
        }
        let stored = lead.credentials.access_keys();
        let answer = match command {
            KeyCommand::Create(key) => accepted(lead.create_key(*key, groups.now)),
            KeyCommand::Revoke { id } => {
                accepted(lead.credentials.revoke_key(&mut lead.context, &id, groups.now))
            }
            KeyCommand::List => {
                AdminAnswer::KeyInfos(stored.keys.iter().map(|key| key.info.clone()).collect())
            }
            KeyCommand::Fetch { revision } => match lead.credentials.check_unwrapped() {
                Ok(()) => AdminAnswer::Keys(KeyList {
                    drives_encrypted: stored.drives_encrypted,
                    ..KeyList::since(revision, stored.revision, &stored.keys)
                }),
                Err(_) => AdminAnswer::Keys(KeyList::without_secrets(
                    revision,
                    stored.revision,
                    &stored.keys,
                )),
            },
        };
        Ok(match self.leads_system(groups, requests)? {
            (_, Some(behind)) => Outcome::Wait(Wait::Chosen(behind), None),
            (_, None) => requests.answer_admin(caller, &answer),
        })
    }
}
