//! The identities of a router thread's clients: which requests get a [tag](crate::rights), which connections are
//! revoked, and which denials go to the audit log.
//!
//! The shards check the rights. The thread polls the policy from the shard that it has used last, only to leave out
//! unrestricted clients' tags, and to close connections. While its copy is not fresh, it tags all their requests. A
//! shard that is cut off refuses the poll, so that it can tell operators and nodes from applications.

use std::sync::Arc;

use forebay_core::message::{
    AdminRequest, ArchivedAdminReply, ErrorCode, ErrorReply, Kind, Report,
};
use forebay_core::time::Nanos;
use forebay_dynamodb::auth::Denial;

use super::requests::{Caller, Origin};
use super::upstreams::At;
use super::{Router, api, batch};
use crate::admin::{AdminAnswer, AdminCommand};
use crate::audit::{ANONYMOUS, AuditCommand, Queue, Record, Sender, Verdict};
use crate::frame::Frame;
use crate::machine::ConnId;
use crate::rights::{self, Limit, Policy, REVOKED, RightsCommand};

/// The correlation id of a poll. No request has it.
pub(super) const POLL: u64 = 1;
const POLL_NANOS: u64 = 250 * Nanos::PER_MILLI;
/// How long a shard's response counts.
const FRESH_NANOS: u64 = 3 * POLL_NANOS;
/// An unrestricted client's request is tagged this often, so that the shards know that its certificate is in use.
const IN_USE_NANOS: u64 = 60 * Nanos::PER_SECOND;
const REPORT_NANOS: u64 = Nanos::PER_SECOND;

#[derive(Debug)]
struct Client {
    conn: ConnId,
    sender: Sender,
    tag: Option<Arc<str>>,
    is_revocable: bool,
    is_limited: bool,
    is_always_served: bool,
    tag_at: Nanos,
}

/// The identity behind each client connection.
#[derive(Debug, Default)]
pub(super) struct Senders {
    /// By slot.
    clients: Vec<Option<Client>>,
    policy: Policy,
    fresh_until: Nanos,
    /// The shard for the next poll.
    pub(super) shard: Option<At>,
    poll_at: Nanos,
    denials: Queue,
    report_at: Nanos,
}

impl Senders {
    #[inline]
    fn client(&mut self, conn: ConnId) -> Option<&mut Client> {
        self.clients.get_mut(conn.slot as usize)?.as_mut().filter(|it| it.conn == conn)
    }

    pub(super) fn forget_policy(&mut self) {
        *self = Senders { clients: std::mem::take(&mut self.clients), ..Senders::default() };
    }

    pub(super) fn closed(&mut self, conn: ConnId) {
        self.clients.get_mut(conn.slot as usize).map(Option::take);
    }

    #[inline]
    pub(super) fn tag(&mut self, caller: &Caller, now: Nanos) -> Option<Arc<str>> {
        let is_fresh = now < self.fresh_until;
        let client = self.client(caller.conn)?;
        let is_checked = client.is_limited
            || client.is_revocable && (!is_fresh || now >= client.tag_at)
            || client.is_always_served && !is_fresh;
        if is_checked {
            client.tag_at = now + IN_USE_NANOS;
        }
        client.tag.as_ref().filter(|_| is_checked || is_audited(caller.kind)).cloned()
    }

    pub(super) fn is_application(&mut self, conn: ConnId) -> bool {
        self.client(conn).is_none_or(|it| !it.is_always_served)
    }

    /// The address of a connection's client.
    pub(super) fn source(&mut self, conn: ConnId) -> Option<std::net::IpAddr> {
        Some(self.client(conn)?.sender.source?.ip())
    }

    /// Names the access key or session of an HTTP connection's next call, if that is audited.
    pub(super) fn sign(&mut self, conn: ConnId, key: Option<&str>) {
        let Some(client) = self.client(conn) else { return };
        client.tag = key.map(|key| rights::tag(&of_key(Some(key), client)).into());
    }

    pub(super) fn deny(&mut self, conn: ConnId, denial: &Denial) {
        let Some(client) = self.client(conn) else { return };
        let sender = match &denial.unverified_id {
            Some(id) => Sender::new(format!("unverified.{id}"), client.sender.source),
            None => of_key(denial.key.as_deref(), client),
        };
        self.record(
            Record { sender, ..Record::new(&denial.action, &denial.table, "") },
            &denial.reason,
        );
    }

    fn record(&mut self, record: Record, reason: &str) {
        let unix_millis = api::unix_micros() / 1000;
        self.denials.push(Record { unix_millis, ..record }.refused(Verdict::Denied, reason));
    }
}

fn of_key(key: Option<&str>, client: &Client) -> Sender {
    // Only a session's name, `ROLE/SESSION`, has a slash.
    let identity =
        |name: &str| format!("{}.{name}", if name.contains('/') { "role" } else { "key" });
    Sender::new(key.map_or(ANONYMOUS.to_owned(), identity), client.sender.source)
}

pub(super) fn is_audited(kind: Kind) -> bool {
    matches!(kind, Kind::CreateTable | Kind::DeleteTable | Kind::ConfigureTable | Kind::Admin)
}

impl Router {
    pub(super) fn add_sender(&mut self, conn: ConnId, sender: Sender) {
        let (slot, clients) = (conn.slot as usize, &mut self.senders.clients);
        clients.resize_with(clients.len().max(slot + 1), || None);
        let (tag, is_revocable) =
            (Some(rights::tag(&sender).into()), rights::is_revocable(&sender.identity));
        clients[slot] = Some(Client {
            conn,
            is_always_served: rights::is_always_served(&sender.identity),
            sender,
            tag,
            is_revocable,
            is_limited: false,
            tag_at: Nanos(0),
        });
        self.apply_policy(slot);
    }

    fn apply_policy(&mut self, slot: usize) {
        let Some(client) = &mut self.senders.clients[slot] else { return };
        let limit = self.senders.policy.limit(&client.sender.identity);
        client.is_limited = limit.is_some() || client.sender.needs_grant;
        if limit == Some(&Limit::Revoked) {
            let (code, sender) = (ErrorCode::AccessDenied as u16, client.sender.clone());
            self.clients.refuse(
                client.conn,
                &ErrorReply { code, retry_after_micros: 0, message: REVOKED, item: None },
            );
            self.senders.record(Record { sender, ..Record::new("Connect", "", "") }, REVOKED);
        }
    }

    pub(super) fn poll_policy(&mut self) {
        let (now, senders) = (self.now, &mut self.senders);
        if now >= senders.poll_at
            && senders.clients.iter().flatten().any(|it| it.is_revocable)
            && let Some(shard) = senders.shard.take()
        {
            senders.poll_at = now + POLL_NANOS;
            let command = AdminCommand::Rights(RightsCommand::Poll(senders.policy.revision));
            self.upstreams.append(shard, now, |out| command.append_to(out, POLL));
        }
    }

    /// An error changes nothing.
    pub(super) fn policy_polled(&mut self, shard: At, frame: &Frame<'_>) {
        let is_answer = frame.kind == Kind::AdminReply as u16;
        let reply = frame.message::<ArchivedAdminReply<'_>>().filter(|_| is_answer);
        match reply.and_then(|it| AdminAnswer::from_json(&it.answer).ok()) {
            Some(AdminAnswer::Rights(policy)) if policy.revision > self.senders.policy.revision => {
                self.senders.policy = policy;
                (0..self.senders.clients.len()).for_each(|slot| self.apply_policy(slot));
            }
            Some(AdminAnswer::Accepted | AdminAnswer::Rights(_)) => {}
            _ => return,
        }
        self.senders.fresh_until = self.now + FRESH_NANOS;
        self.senders.shard.get_or_insert(shard);
    }

    pub(super) fn report_denials(&mut self) {
        if self.senders.denials.is_empty() || self.now < self.senders.report_at {
            return;
        }
        self.senders.report_at = self.now + REPORT_NANOS;
        let denials = self.senders.denials.take();
        self.report_to_system(&AdminCommand::Audit(AuditCommand::Report(denials)));
    }

    /// Sends a command to the system group's leader, and ignores the response.
    pub(super) fn report_to_system(&mut self, command: &AdminCommand) {
        let caller = Caller {
            origin: Origin::Detached,
            conn: ConnId { slot: u32::MAX, generation: 0 },
            correlation: 0,
            kind: Kind::Admin,
            version: 1,
            table: 0,
            asked_at: self.now,
            report: Report::Nothing,
            budget: None,
            is_sheddable: false,
        };
        self.context.metrics.asked(caller.kind);
        self.submit(caller, &batch::payload_of(&AdminRequest { command: &command.to_json() }));
    }
}
