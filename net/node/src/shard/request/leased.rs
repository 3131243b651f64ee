//! The responses that rest on a lease, and what replaces them if the second lease check fails.
//!
//! A response rests on a lease if its request has checked one in the same turn. The acknowledgement of a logged write
//! never does: its entry is chosen in a later turn than the one that proposed it.

use forebay_core::message::{ArchivedErrorReply, ErrorCode, Kind, NotLeaderReply};
use forebay_core::routing;

use super::Requests;
use super::dispatch::Outcome;
use super::waiting::Wait;
use crate::frame::{self, Frame};
use crate::machine::ConnId;
use crate::refusal::Refusal;
use crate::shard::Caller;

/// A request that has checked a lease in this turn.
#[derive(Clone, Copy, Debug)]
pub(super) struct Leased {
    conn: ConnId,
    correlation: u64,
    kind: Kind,
}

fn writes_one_item(kind: Kind) -> bool {
    matches!(kind, Kind::Put | Kind::Delete | Kind::Update)
}

/// Whether a response says nothing about the group's state. An unknown outcome must also never become a redirect.
fn needs_no_lease(frame: &Frame<'_>) -> bool {
    use ErrorCode::{DiskFull, LeadershipLost, NotLeader, Overloaded, ShardFailed, ShuttingDown};
    if frame.kind != Kind::ErrorReply as u16 {
        return frame.kind == Kind::NotLeaderReply as u16;
    }
    let code = frame.message::<ArchivedErrorReply<'_>>().map(|it| it.code.to_native());
    matches!(
        code.and_then(ErrorCode::from_wire),
        Some(NotLeader | LeadershipLost | ShardFailed | ShuttingDown | Overloaded | DiskFull)
    )
}

impl Requests {
    /// Records that a handler has checked a lease before this outcome.
    #[inline]
    pub(super) fn note_leased(&mut self, caller: Caller, outcome: &Result<Outcome, Refusal>) {
        let Caller { conn, correlation, kind, .. } = caller;
        // Such a write keeps nothing that it has read. It may be a retry that awaits its first attempt's entry.
        if writes_one_item(kind) && matches!(outcome, Ok(Outcome::Wait(Wait::Chosen(_), None))) {
            return;
        }
        self.leased.push(Leased { conn, correlation, kind });
    }

    /// Ends the turn's record of lease checks. Unless the leases still `stand`, the responses that rest on them are
    /// replaced by errors.
    #[inline]
    pub(in crate::shard) fn settle_leased(&mut self, stand: bool) {
        if !stand {
            self.replace_leased();
        }
        self.leased.clear();
    }

    #[cold]
    fn replace_leased(&mut self) {
        let redirect = NotLeaderReply::unknown(Refusal::not_leader(None).retry_after_micros);
        let unknown = Refusal::constant(
            ErrorCode::LeadershipLost,
            "this replica's lease expired during the request; its outcome is not known",
        );
        self.leased.sort_unstable_by_key(|it| (it.conn.slot, it.conn.generation, it.correlation));
        for requests in self.leased.chunk_by(|a, b| a.conn == b.conn) {
            self.connections.replace_unsent(requests[0].conn, |response, out| {
                let found =
                    requests.binary_search_by_key(&response.correlation, |it| it.correlation);
                let Some(at) = found.ok().filter(|_| !needs_no_lease(response)) else { return };
                let Leased { correlation, kind, .. } = requests[at];
                // Other requests may have had an effect in an earlier turn, or before their response was made.
                match writes_one_item(kind) || !routing::Request::new(kind, true).writes {
                    true => frame::append(out, correlation, &redirect),
                    false => frame::append_error(
                        out,
                        correlation,
                        (&unknown.reply(), unknown.detail.borrowed()),
                    ),
                }
            });
        }
    }
}
