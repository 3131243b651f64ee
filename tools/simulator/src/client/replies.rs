//! How a client handles and checks responses.

use std::net::{IpAddr, Ipv4Addr};

use forebay_core::ids::GroupId;
use forebay_core::item::ItemRef;
use forebay_core::message::{
    ArchivedAdminReply, ArchivedBatchGetReply, ArchivedBatchWriteReply, ArchivedErrorReply,
    ArchivedGetReply, ArchivedLagging, ArchivedNotLeaderReply, ArchivedPageReply,
    ArchivedTableReply, ArchivedWriteReply, EVENTUAL_VERSION, ErrorCause, ErrorCode, GetReply,
    Kind, Lag,
};
use forebay_core::routing::{Event, NodeRefusal};
use forebay_core::table::{TableDescription, TableStatus};
use forebay_net::frame::{Frame, SIGN_OF_LIFE};

use super::super::history::{Call, Outcome};
use super::super::items::{entry_name, register_name, value_of};
use super::super::node::listener_of;
use super::super::staleness::{Answer, Read};
use super::super::workload::{Part, Target, Workload};
use super::{AUDIT_NANOS, Client, GUIDED_NANOS, Operation, Request, is_strange};

/// Wishes are in microseconds; 0 is none.
fn refusal(code: ErrorCode, wish_micros: u64, leader: Option<usize>) -> NodeRefusal<usize> {
    let retry_after_nanos = (wish_micros > 0).then(|| wish_micros.saturating_mul(1_000));
    NodeRefusal { code, retry_after_nanos, leader }
}

impl Client {
    /// Bytes from a node.
    pub(in super::super) fn received(
        &mut self,
        node: usize,
        bytes: &[u8],
        now: u64,
        work: &mut Workload,
    ) {
        let mut inbox = std::mem::take(&mut self.links[node].inbox);
        let result = inbox.receive_opened(bytes, |frame, envelope| {
            self.reply(node, (*frame, envelope.cause()), now, work)
        });
        let link = &mut self.links[node];
        link.inbox = inbox;
        link.silent_since = (!link.asked.is_empty()).then_some(now);
        if let Err(error) = result {
            work.broken(Err(format!("node {node} sent a broken frame: {error}")));
        }
    }

    fn reply(
        &mut self,
        node: usize,
        (frame, cause): (Frame<'_>, ErrorCause),
        now: u64,
        work: &mut Workload,
    ) {
        let link = &mut self.links[node];
        if link.wire().is_none() {
            return; // Given up while these bytes were looked at.
        }
        if frame.correlation == SIGN_OF_LIFE {
            return; // A shard's keepalive, while it stalls this connection's writes.
        }
        let place = link.asked.iter().position(|asked| asked.correlation == frame.correlation);
        let Some(asked) = place.and_then(|place| link.asked.remove(place)) else {
            let late = link.late.iter().position(|late| *late == frame.correlation);
            return match late {
                Some(late) => drop(link.late.swap_remove(late)),
                None => {
                    let error =
                        format!("a reply to request {}, which is not open", frame.correlation);
                    work.broken(Err(error));
                }
            };
        };
        let Some(kind) = Kind::from_wire(frame.kind) else {
            return work.broken(Err(format!("a reply of the unknown kind {}", frame.kind)));
        };
        if let Err(error) = self.understand(node, kind, (frame, cause), asked, now, work) {
            work.broken(Err(error));
        }
    }

    fn understand(
        &mut self,
        node: usize,
        kind: Kind,
        (frame, cause): (Frame<'_>, ErrorCause),
        mut asked: Operation,
        now: u64,
        work: &mut Workload,
    ) -> Result<(), String> {
        let broken = || format!("a {kind:?} that is none");
        match kind {
            Kind::ErrorReply => {
                let error = frame.message::<ArchivedErrorReply<'_>>().ok_or_else(broken)?;
                let code = ErrorCode::from_wire(error.code.to_native()).ok_or_else(broken)?;
                if let (ErrorCode::ConditionFailed, Request::One(part)) = (code, &asked.request) {
                    let name = part.name();
                    let item = error.item.as_ref();
                    let found = item.map(|item| value_of(item.get(), &name)).transpose()?;
                    work.ended(*part, Outcome::Found(found), asked.began, now);
                    return Ok(());
                }
                if error.message.is_empty() {
                    return Err(format!("a refusal without words: {code:?}"));
                }
                if let Request::Spend(_) = asked.request {
                    work.spending.refused(cause);
                }
                let refusal = refusal(code, error.retry_after_micros.to_native(), None);
                self.refused(node, refusal, asked, now, work);
                return Ok(());
            }
            Kind::NotLeaderReply => {
                let reply = frame.message::<ArchivedNotLeaderReply>().ok_or_else(broken)?;
                let leader = reply.leader(IpAddr::V4(Ipv4Addr::LOCALHOST));
                if self.is_routed && leader.is_some() {
                    return Err("a router names a shard".to_owned());
                }
                let leader = leader.map(|leader| listener_of(leader).0);
                let wish = reply.retry_after_micros.to_native();
                self.refused(node, refusal(ErrorCode::NotLeader, wish, leader), asked, now, work);
                return Ok(());
            }
            _ => {}
        }
        if let Some(attempt) = &mut asked.attempt {
            attempt.answered(&node, &mut self.known(asked.group, now));
        }
        let began = asked.began;
        let last = match (kind, &asked.request) {
            (Kind::WriteReply, Request::One(_)) => Some(&mut self.last_write),
            (Kind::GetReply, Request::Get { .. }) => Some(&mut self.last_read),
            _ => None,
        };
        last.into_iter().for_each(|last| *last = began.max(*last));
        match (kind, asked.request) {
            (Kind::GetReply, Request::Eventual { target, age_max }) => {
                let reply = frame.message::<ArchivedLagging<GetReply<'_>>>();
                let reply = reply.filter(|_| frame.message_version == EVENTUAL_VERSION);
                let reply = reply.ok_or_else(broken)?;
                let item = reply.reply.item.as_ref().map(|item| item.get());
                let read = match target {
                    Target::Register(key) => {
                        let name = register_name(key);
                        let found = item.map(|item| value_of(item, &name)).transpose()?;
                        Read::Register { key, found }
                    }
                    Target::Entry(entry) => {
                        let name = entry_name(entry);
                        let found = item.map(|item| value_of(item, &name)).transpose()?;
                        Read::Entry { entry, found: found.is_some() }
                    }
                };
                let age_millis = Lag::from(&reply.lag).age_millis;
                // It may answer an earlier sending.
                let (asked_at, answered_at) = (began, now);
                let host = self.hosts[node];
                let answer = Answer { host, asked_at, answered_at, age_millis, read };
                work.operations.eventual += 1;
                work.auditing -= usize::from(asked.attempt.is_none());
                work.staleness.answered(answer, age_max)?;
            }
            (Kind::TableReply, Request::Table) => {
                let reply = frame.message::<ArchivedTableReply<'_>>().ok_or_else(broken)?;
                let item = ItemRef::validate(reply.description.get()).map_err(|e| e.to_string())?;
                let table = TableDescription::from_item(item).map_err(|e| e.to_string())?;
                if table.status == TableStatus::Active {
                    if work.table.is_none() {
                        work.made_table(table.clone());
                    }
                    (self.described, self.describe_at) = (Some(table), None);
                }
            }
            (Kind::WriteReply, Request::One(part)) => {
                let reply = frame.message::<ArchivedWriteReply<'_>>().ok_or_else(broken)?;
                let exchanged = match part {
                    Part::Register(name) => {
                        matches!(work.history.call(name), Call::Exchange(_))
                    }
                    _ => false,
                };
                let name = part.name();
                let old = reply.attributes.as_ref();
                let old = old.map(|item| value_of(item.get(), &name)).transpose()?;
                let outcome = if exchanged { Outcome::Found(old) } else { Outcome::Done };
                work.ended(part, outcome, began, now);
            }
            (Kind::GetReply, Request::Get { part, audits, .. }) => {
                let reply = frame.message::<ArchivedGetReply<'_>>().ok_or_else(broken)?;
                let name = part.name();
                let item = reply.item.as_ref();
                let found = item.map(|item| value_of(item.get(), &name)).transpose()?;
                work.ended(part, Outcome::Found(found), began, now);
                work.auditing -= usize::from(audits);
            }
            (Kind::BatchWriteReply, Request::Many(parts)) => {
                let reply = frame.message::<ArchivedBatchWriteReply>().ok_or_else(broken)?;
                if reply.outcomes.len() != parts.len() {
                    return Err("a BatchWriteReply for another number of writes".into());
                }
                for (part, code) in parts.into_iter().zip(reply.outcomes.iter()) {
                    let outcome = match code.to_native() {
                        0 => Outcome::Done,
                        code => match ErrorCode::from_wire(code) {
                            Some(code) if is_strange(code) => {
                                self.describe_at.get_or_insert(now);
                                Outcome::NoEffect
                            }
                            Some(code) if code.had_no_effect() => Outcome::NoEffect,
                            _ => Outcome::Unknown,
                        },
                    };
                    work.ended(part, outcome, began, now);
                }
            }
            (Kind::BatchGetReply, Request::Many(parts)) => {
                let reply = frame.message::<ArchivedBatchGetReply<'_>>().ok_or_else(broken)?;
                let mut rest: &[u8] = reply.items.get();
                for part in parts {
                    let (length, after) = rest.split_first_chunk::<4>().ok_or_else(broken)?;
                    let length = u32::from_le_bytes(*length);
                    let bytes = if length == u32::MAX { 0 } else { length as usize };
                    let (item, after) = after.split_at_checked(bytes).ok_or_else(broken)?;
                    rest = after;
                    let outcome = match length {
                        u32::MAX => Outcome::NoEffect,
                        0 => Outcome::Found(None),
                        _ => Outcome::Found(Some(value_of(item, &part.name())?)),
                    };
                    work.ended(part, outcome, began, now);
                }
            }
            (Kind::TableReply, Request::Passing) => {
                let reply = frame.message::<ArchivedTableReply<'_>>().ok_or_else(broken)?;
                let item = ItemRef::validate(reply.description.get()).map_err(|e| e.to_string())?;
                let table = TableDescription::from_item(item).map_err(|e| e.to_string())?;
                work.passing.heard(table);
            }
            (Kind::WriteReply, Request::Passing) => {}
            (Kind::TableReply, Request::Limited) => {
                let reply = frame.message::<ArchivedTableReply<'_>>().ok_or_else(broken)?;
                let item = ItemRef::validate(reply.description.get()).map_err(|e| e.to_string())?;
                let table = TableDescription::from_item(item).map_err(|e| e.to_string())?;
                work.spending.heard(table);
            }
            (Kind::AdminReply, Request::Limited) => {
                let reply = frame.message::<ArchivedAdminReply<'_>>().ok_or_else(broken)?;
                work.spending.limited(reply, now)?;
            }
            (Kind::WriteReply | Kind::GetReply, Request::Spend(operation)) => {
                work.spending.answered(operation, now)?;
            }
            (Kind::PageReply, Request::Page) => {
                let reply = frame.message::<ArchivedPageReply<'_>>().ok_or_else(broken)?;
                self.take_page(reply, now, work)?;
            }
            (kind, request) => return Err(format!("a {kind:?} in answer to {request:?}")),
        }
        Ok(())
    }

    /// The node has no answer.
    fn refused(
        &mut self,
        node: usize,
        refusal: NodeRefusal<usize>,
        asked: Operation,
        now: u64,
        work: &mut Workload,
    ) {
        let code = refusal.code;
        *work.refusals.entry(code.name()).or_default() += 1;
        work.operations.too_stale += u64::from(code == ErrorCode::TooStale);
        self.audit_at = now + AUDIT_NANOS;
        if asked.attempt.is_none() {
            // A replica that has no state has nothing to be compared.
            work.operations.refused += 1;
            work.auditing -= 1;
            return;
        }
        let of_system = asked.group == GroupId::SYSTEM;
        let asks_for_table = of_system && matches!(asked.request, Request::Table);
        if of_system && !asks_for_table && code == ErrorCode::UnknownTable {
            work.passing.is_gone();
        }
        self.failed(node, Event::Refused(refusal), asked, now, work);
        // Until then there may be several who know of none.
        if asks_for_table && code == ErrorCode::UnknownTable && now < GUIDED_NANOS {
            self.leaders.remove(&GroupId::SYSTEM);
        }
    }
}
