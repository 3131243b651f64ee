//! Changes and distributes the [policy](crate::rights) of certificates, and closes revoked connections.

use std::sync::Arc;

use forebay_core::ids::ShardId;
use forebay_core::message::{ErrorCode, ErrorReply};
use forebay_core::time::Nanos;

use super::Control;
use super::admin::accepted;
use crate::admin::AdminAnswer;
use crate::audit::{Record, Verdict};
use crate::machine::ConnId;
use crate::refusal::Refusal;
use crate::replication::peer_of;
use crate::rights::{Limit, Policy, REVOKED, RightsCommand};
use crate::shard::groups::Groups;
use crate::shard::request::Requests;
use crate::shard::request::dispatch::Outcome;
use crate::shard::{Caller, Mail, ShardMessage};
/// The leader pushes each change, so the first shard's polls only replace a lost message.
const POLL_NANOS: u64 = 500 * Nanos::PER_MILLI;
/// The other shards poll too, because they keep serving after shard 0 has failed.
const FALLBACK_POLL_NANOS: u64 = 5 * Nanos::PER_SECOND;

impl Control {
    /// Responds only with what is chosen. The request runs again when it is, and then changes nothing.
    pub(super) fn rights_command(
        &mut self,
        groups: &mut Groups,
        requests: &mut Requests,
        caller: Caller,
        command: RightsCommand,
    ) -> Result<Outcome, Refusal> {
        if !matches!(command, RightsCommand::Poll(_)) {
            once_chosen!(self.system.serve(groups, requests));
            self.follow_policy(groups, requests, groups.now);
        }
        let answer = match command {
            RightsCommand::Poll(known) if known >= requests.policy.revision => {
                AdminAnswer::Accepted
            }
            RightsCommand::Poll(_) | RightsCommand::List => {
                AdminAnswer::Rights(Policy::clone(&requests.policy))
            }
            RightsCommand::Set { name, .. }
                if name == requests.connections.identity(caller.conn) =>
            {
                let words = "this command uses that certificate; use another operator's (`forebay certs --operator`)";
                return Ok(requests.answer_or_reject(caller, Err(words.into())));
            }
            RightsCommand::Set { name, limit } => {
                let (lead, _) = self.system.serve(groups, requests)?;
                // After `forebay recover`, the node's copy may be newer than the system group's.
                let next = requests.policy.with(&name, limit, groups.unix_millis(caller));
                let begun = next.and_then(|next| {
                    next.map_or(Ok(()), |it| lead.credentials.store_policy(&mut lead.context, it))
                });
                once_chosen!(self.system.serve(groups, requests));
                return Ok(requests.answer_or_reject(caller, accepted(begun)));
            }
        };
        Ok(requests.answer_admin(caller, &answer))
    }

    /// Takes the chosen policy from the system group, here or on its leader. Heartbeats provide the turns.
    pub(in crate::shard) fn follow_policy(
        &mut self,
        groups: &mut Groups,
        requests: &mut Requests,
        now: Nanos,
    ) {
        let revision = requests.policy.revision;
        if let Some(policy) = self.system.leader().map(|lead| &lead.credentials.policy) {
            if policy.revision > revision && self.system.is_chosen(groups) {
                let policy = Arc::clone(policy);
                self.adopt_policy(groups, requests, &policy);
                self.push_policy(groups, requests, &policy, now);
            }
        } else if self.settings.certified.is_some()
            && now >= self.ask_policy_at
            && let Some(leader) = self.system.auditing_leader(groups)
        {
            let pause_nanos = match groups.context.shard {
                ShardId(0) => POLL_NANOS,
                _ => FALLBACK_POLL_NANOS,
            };
            self.ask_policy_at = now + pause_nanos;
            let message = ShardMessage::AskPolicy { revision, from: groups.me() };
            self.post(groups, requests, leader, message, now);
        }
    }

    /// Sends the policy to the first shard of every other node.
    fn push_policy(
        &mut self,
        groups: &mut Groups,
        requests: &mut Requests,
        policy: &Arc<Policy>,
        now: Nanos,
    ) {
        let list = groups.cluster().and_then(|it| it.topology());
        let nodes = list.iter().flat_map(|list| list.nodes.iter().enumerate());
        let shards = nodes.filter(|(_, node)| !node.is_gone()).map(|it| peer_of(it.0, ShardId(0)));
        for to in Vec::from_iter(shards.filter(|it| *it != groups.me())) {
            self.post(groups, requests, to, ShardMessage::Policy(Arc::clone(policy)), now);
        }
    }

    pub(super) fn adopt_policy(
        &mut self,
        groups: &Groups,
        requests: &mut Requests,
        policy: &Arc<Policy>,
    ) {
        if policy.revision <= requests.policy.revision {
            return;
        }
        // Shards would contend for a shared reference count.
        requests.policy = Arc::new(Policy::clone(policy));
        for slot in 0..requests.connections.slots() {
            requests.apply_policy(requests.connections.at(slot));
        }
        if groups.context.shard == ShardId(0) {
            let mail =
                |to| Mail { to: ShardId(to), message: ShardMessage::Policy(Arc::clone(policy)) };
            self.outbox.extend((1..groups.context.ports.len() as u16).map(mail));
        }
    }
}

impl Requests {
    /// Restricts, frees or closes a connection.
    pub(in crate::shard) fn apply_policy(&mut self, conn: ConnId) {
        let limit = self.policy.limit(self.connections.identity(conn));
        self.connections.set_limited(conn, limit.is_some());
        if limit == Some(&Limit::Revoked) {
            let sender = self.connections.sender(conn, None);
            self.record(
                Record { sender, ..Record::new("Connect", "", "") }
                    .refused(Verdict::Denied, REVOKED),
            );
            let code = ErrorCode::AccessDenied as u16;
            self.connections.refuse(
                conn,
                &ErrorReply { code, retry_after_micros: 0, message: REVOKED, item: None },
            );
        }
    }
}
