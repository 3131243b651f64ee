//! Changes and distributes the [policy](crate::rights) of certificates, and closes revoked connections.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use forebay_core::ids::ShardId;
use forebay_core::message::{ErrorCode, ErrorReply};
use forebay_core::time::Nanos;
use forebay_wire::tls::Role;

use super::Control;
use super::admin::accepted;
use crate::admin::AdminAnswer;
use crate::audit::{Record, Verdict};
use crate::machine::ConnId;
use crate::refusal::Refusal;
use crate::replication::peer_of;
use crate::rights::{Enforcement, Limit, Policy, REVOKED, RightsCommand};
use crate::shard::groups::Groups;
use crate::shard::request::Requests;
use crate::shard::request::dispatch::Outcome;
use crate::shard::{Caller, Mail, ShardMessage};

/// The leader pushes each change, so the first shard's polls only replace a lost message.
const POLL_NANOS: u64 = 500 * Nanos::PER_MILLI;
/// The other shards poll too, because they keep serving after shard 0 has failed.
const FALLBACK_POLL_NANOS: u64 = 5 * Nanos::PER_SECOND;
/// How often the metric of unrestricted certificates is updated.
const PUBLISH_NANOS: u64 = 10 * Nanos::PER_SECOND;
/// An unrestricted certificate counts as in use for this long after its last use.
const IN_USE_NANOS: u64 = 86_400 * Nanos::PER_SECOND;
/// Bounds that metric's series.
const UNRESTRICTED_MAX: usize = 256;

impl Control {
    /// Responds only with what is chosen. The request runs again when it is, and then changes nothing.
    pub(super) fn rights_command(
        &mut self,
        groups: &mut Groups,
        requests: &mut Requests,
        caller: Caller,
        command: RightsCommand,
    ) -> Result<Outcome, Refusal> {
        if matches!(command, RightsCommand::List | RightsCommand::Set { .. }) {
            once_chosen!(self.system.serve(groups, requests));
            self.follow_policy(groups, requests, groups.now);
        }
        let (is_router, now) = (requests.connections.is_router(caller.conn), groups.now);
        self.follow_contact(groups);
        let answer = match command {
            // A router without a fresh policy names the client of every request, which this shard then needs to know.
            RightsCommand::Poll(_)
                if is_router && now >= self.contact.serves_until
                    || requests.distrusts_router(groups, caller.conn) =>
            {
                let words = "this shard checks the client of each request itself";
                return Ok(requests.answer_or_reject(caller, Err(words.into())));
            }
            RightsCommand::Report => {
                let threads = requests.metrics.access_revisions.get().into_iter().flatten();
                let oldest = threads.map(|it| it.load(Ordering::Relaxed)).min();
                AdminAnswer::Enforcement(Enforcement {
                    serves_millis: self.contact.serves_millis(now),
                    access_revision: oldest.filter(|it| *it != u64::MAX),
                    unrestricted: if is_router { BTreeMap::new() } else { requests.in_use() },
                })
            }
            RightsCommand::ServeAlone(is_allowed) => {
                let allowed = self.serve_alone(groups, is_allowed);
                return Ok(requests.answer_or_reject(caller, accepted(allowed)));
            }
            RightsCommand::Poll(known) if known >= requests.policy.revision => {
                // A command waits for this shard to confirm a revocation, so the leader's message may have been lost.
                self.is_policy_awaited |= !is_router;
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
        self.follow_contact(groups);
        if self.settings.certified.is_some() && now >= self.publish_unrestricted_at {
            self.publish_unrestricted_at = now + PUBLISH_NANOS;
            let in_use = requests.in_use();
            requests.metrics.publish_unrestricted(in_use);
        }
        let (revision, seeks_leader) = (requests.policy.revision, self.contact.seeks_leader());
        let is_urgent = seeks_leader || self.is_policy_awaited;
        if is_urgent {
            self.ask_policy_at = self.ask_policy_at.min(now + POLL_NANOS);
        }
        if let Some(policy) = self.system.leader().map(|lead| &lead.credentials.policy) {
            if policy.revision > revision && self.system.is_chosen(groups) {
                let policy = Arc::clone(policy);
                self.adopt_policy(groups, requests, &policy);
                self.push_policy(groups, requests, &policy, now);
            }
        } else if (self.settings.certified.is_some() || is_urgent)
            && now >= self.ask_policy_at
            && let Some(leader) = self.system.auditing_leader(groups)
        {
            let pause_nanos = match groups.context.shard {
                ShardId(0) => POLL_NANOS,
                _ => FALLBACK_POLL_NANOS,
            };
            (self.ask_policy_at, self.is_policy_awaited) = (now + pause_nanos, false);
            let message = ShardMessage::AskPolicy { revision, seeks_leader, from: groups.me() };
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
        self.note_if_unrestricted(conn);
    }

    fn note_if_unrestricted(&mut self, conn: ConnId) {
        let identity = self.connections.identity(conn);
        if identity.starts_with(Role::Client.prefix())
            && !self.connections.needs_grant(conn)
            && self.policy.limit(identity).is_none()
        {
            let identity = identity.to_owned();
            self.note_unrestricted(&identity);
        }
    }

    /// Records a use of a client certificate that has all rights, because it has neither the mark nor a grant.
    pub(in crate::shard) fn note_unrestricted(&mut self, identity: &str) {
        if let Some(seen_at) = self.unrestricted.get_mut(identity) {
            *seen_at = self.now;
        } else if self.unrestricted.len() < UNRESTRICTED_MAX {
            self.unrestricted.insert(identity.to_owned(), self.now);
        }
    }

    /// See [`Enforcement::unrestricted`]. An open connection counts as a use.
    fn in_use(&mut self) -> BTreeMap<String, u64> {
        for slot in 0..self.connections.slots() {
            self.note_if_unrestricted(self.connections.at(slot));
        }
        let (now, policy) = (self.now, &self.policy);
        self.unrestricted
            .retain(|name, at| now.since(*at) < IN_USE_NANOS && policy.limit(name).is_none());
        let idle =
            |(name, at): (&String, &Nanos)| (name.clone(), now.since(*at) / Nanos::PER_SECOND);
        self.unrestricted.iter().map(idle).collect()
    }
}
