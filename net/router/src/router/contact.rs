//! Stops a router from serving applications while it is cut off from its cluster.
//!
//! A shard that is cut off refuses applications itself, also through a router. But a router of the DynamoDB API decides
//! by its own copy of the access keys, and would search for another replica until each request's deadline. So it refuses
//! them at once if for [`CUT_OFF_NANOS`] neither of these has happened:
//!
//! * The system group's leader has confirmed its access keys, through MemDS.
//! * A shard has reported that it is in contact with the cluster. The router asks only while its keys grow old, so a
//!   router without MemDS, and a majority without the system group, keep serving with their last list.

use forebay_core::message::{ArchivedErrorReply, ErrorCode, Kind};
use forebay_core::routing::State;
use forebay_core::time::Nanos;

use super::Router;
use super::upstreams::At;
use crate::admin::{AdminAnswer, AdminCommand};
use crate::frame::Frame;
use crate::rights::{CUT_OFF_NANOS, RightsCommand};

/// The correlation id of a request for a shard's report. No other request has it.
pub(super) const CONTACT: u64 = 3;
/// The age of the access keys from which the router asks shards. Those of a healthy router are younger.
const ASK_NANOS: u64 = 4 * Nanos::PER_SECOND;
const ROUND_NANOS: u64 = Nanos::PER_SECOND;
const SHARDS_PER_ROUND: usize = 16;
pub(super) const CUT_OFF: &str = "The router refuses applications, because it has reached neither the system group's \
    leader nor most nodes for 10 s; if the other nodes are down, an operator can run `forebay admin serve-alone`";

#[derive(Debug, Default)]
pub(super) struct Contact {
    /// The end of the longest time that a shard has reported.
    serves_until: Nanos,
    /// The shard that has reported it. Each round asks it again.
    witness: Option<At>,
    round_at: Nanos,
    /// The position among the known shards at which the next round begins.
    next: usize,
    /// When the first of the current rounds began.
    asks_since: Option<Nanos>,
    pub(super) is_cut_off: bool,
}

impl Router {
    pub(super) fn follow_contact(&mut self) {
        let (now, contact, upstreams) = (self.now, &mut self.contact, &mut self.upstreams);
        let age_nanos = self.http.access.as_ref().and_then(|it| it.age_nanos(now)).unwrap_or(0);
        // A router without routes has no shard to ask, and serves nothing before it has one.
        let count = if age_nanos < ASK_NANOS { 0 } else { upstreams.shards().count() };
        contact.asks_since = (count > 0).then(|| contact.asks_since.unwrap_or(now));
        let has_asked = contact.asks_since.is_some_and(|it| now.since(it) >= 2 * ROUND_NANOS);
        let is_cut_off = has_asked && age_nanos >= CUT_OFF_NANOS && now >= contact.serves_until;
        self.context.metrics.cut_off.set(is_cut_off.into());
        contact.is_cut_off = is_cut_off;
        if count == 0 || now < contact.round_at {
            return;
        }
        contact.round_at = now + ROUND_NANOS;
        let mut shards = Vec::from_iter(upstreams.shards());
        shards.rotate_left(contact.next % count);
        // One witness is enough while its report lasts.
        let is_vouched = contact.serves_until.since(now) > CUT_OFF_NANOS - ASK_NANOS;
        shards.truncate(if is_vouched { 0 } else { SHARDS_PER_ROUND });
        contact.next += shards.len();
        let command = AdminCommand::Rights(RightsCommand::Report);
        for at in shards.into_iter().chain(contact.witness) {
            upstreams.wake(at, now);
            if upstreams.state(at, now) == State::Ready {
                upstreams.append(at, now, |out| command.append_to(out, CONTACT));
            }
        }
    }

    pub(super) fn contact_reported(&mut self, shard: At, frame: &Frame<'_>) {
        let nanos = match AdminAnswer::in_frame(frame) {
            Some(AdminAnswer::Enforcement(it)) => it.serves_millis.saturating_mul(Nanos::PER_MILLI),
            // A shard of release 0.5.0 rejects the command. An upgrade must not stop its routers.
            _ if is_unsupported(frame) => CUT_OFF_NANOS,
            _ => 0,
        };
        let until = self.now + nanos.min(CUT_OFF_NANOS);
        if nanos > 0 && until > self.contact.serves_until {
            let contact = &mut self.contact;
            (contact.serves_until, contact.witness, contact.is_cut_off) =
                (until, Some(shard), false);
        }
    }
}

fn is_unsupported(frame: &Frame<'_>) -> bool {
    let is_invalid = |it: &ArchivedErrorReply<'_>| it.code == ErrorCode::InvalidRequest as u16;
    frame.kind == Kind::ErrorReply as u16 && frame.message().is_some_and(is_invalid)
}
