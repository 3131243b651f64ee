//! Handlers for access keys, policies, roles and issuers, on the shard that leads the system group.

use forebay_dynamodb::auth::{AccessAnswer, AccessCommand};

use super::System;
use super::admin::accepted;
use crate::admin::{AdminAnswer, KeyCommand, KeyList};
use crate::cluster::Rejected;
use crate::cluster::security::access;
use crate::refusal::Refusal;
use crate::shard::Caller;
use crate::shard::groups::Groups;
use crate::shard::request::Requests;
use crate::shard::request::dispatch::Outcome;

impl System {
    /// Proposes the writes that no request has asked for. The running request's audit record must not bind to them.
    fn settle_access(&mut self, groups: &mut Groups, requests: &mut Requests) {
        let Some(lead) = self.leader_mut().filter(|it| !it.context.has_writes()) else { return };
        let request = lead.context.audit.request.take();
        access::settle(lead, groups.now);
        lead.credentials.repeat_revocations(&mut lead.context, &requests.policy, groups.now);
        self.propose_writes(groups, requests);
        self.leader_mut()
            .into_iter()
            .for_each(|lead| lead.context.audit.request.clone_from(&request));
    }

    /// Responds only with what is chosen, as [`System::key_command`] does.
    pub(super) fn access_command(
        &mut self,
        groups: &mut Groups,
        requests: &mut Requests,
        caller: Caller,
        command: AccessCommand,
    ) -> Result<Outcome, Refusal> {
        once_chosen!(self.serve(groups, requests));
        self.settle_access(groups, requests);
        let now = groups.now;
        let answer = access::run(once_chosen!(self.serve(groups, requests)), command, now);
        let answer = answer.map(|it| it.map_or(AdminAnswer::Accepted, AdminAnswer::Access));
        once_chosen!(self.serve(groups, requests));
        Ok(requests.answer_or_reject(caller, answer))
    }

    /// Responds only with what is chosen. The request runs again when it is, and then changes nothing.
    pub(super) fn key_command(
        &mut self,
        groups: &mut Groups,
        requests: &mut Requests,
        caller: Caller,
        command: KeyCommand,
    ) -> Result<Outcome, Refusal> {
        once_chosen!(self.serve(groups, requests));
        self.settle_access(groups, requests);
        let (now, policy) = (groups.now, requests.policy.clone());
        let lead = once_chosen!(self.serve(groups, requests));
        // A standalone node may send no reports. A change's audit record must not bind to this write.
        if matches!(command, KeyCommand::Fetch { .. }) {
            lead.credentials.settle_encryption(&mut lead.context, &lead.archiving, now);
        }
        let answer = match command {
            KeyCommand::Create(key) => {
                accepted(lead.credentials.create_key(&mut lead.context, &lead.archiving, *key, now))
            }
            KeyCommand::Revoke { id } => {
                lead.credentials.remember_revocation(&mut lead.context, &policy, &id, now);
                accepted(lead.credentials.revoke_key(&mut lead.context, &id, now))
            }
            KeyCommand::SetRetryIds { id, retry_ids } => {
                accepted(lead.credentials.set_retry_ids(&mut lead.context, &id, retry_ids, now))
            }
            KeyCommand::Used(ids) => {
                lead.key_uses.note(&mut lead.context, &lead.credentials, &ids, now);
                Ok(AdminAnswer::Accepted)
            }
            KeyCommand::LastUses => Ok(AdminAnswer::LastUses(lead.key_uses.all())),
            KeyCommand::List => Ok(AdminAnswer::KeyInfos(
                lead.credentials.keys().iter().map(|key| key.info.clone()).collect(),
            )),
            KeyCommand::Fetch { after: Some(after), .. } if lead.credentials.has_access_list() => {
                Ok(AdminAnswer::Access(AccessAnswer::Page(lead.credentials.page(after))))
            }
            KeyCommand::Fetch { after: Some(_), .. } => Err(Rejected::temporary(
                "the access keys await their migration, which needs their cluster key; see `forebay admin encryption`",
            )),
            KeyCommand::Fetch { revision: known, .. } => {
                let (credentials, revision) = (&lead.credentials, lead.credentials.revision());
                let has_secrets =
                    credentials.check_unwrapped().is_ok() && !credentials.access().lacks_secrets();
                let keys = (has_secrets && known != Some(revision))
                    .then(|| credentials.keys().into_iter().cloned().collect());
                Ok(AdminAnswer::Keys(KeyList { revision, age_millis: 0, keys }))
            }
        };
        once_chosen!(self.serve(groups, requests));
        Ok(requests.answer_or_reject(caller, answer))
    }
}
