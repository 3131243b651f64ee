//! Replies: those that the world's shards send, and a router's as the native client has received it.

use forebay_core::admission::Units;
use forebay_core::message::{
    ArchivedErrorReply, Envelope, ErrorCode, ErrorReply, Kind, Message, Report,
};

use super::super::*;
use crate::frame::{self, Frame, FrameSerializer};

#[derive(Clone, Debug)]
pub(super) struct Reply {
    pub(super) kind: u16,
    pub(super) payload: SendBuf,
    pub(super) consumed: Option<Units>,
}

impl Reply {
    /// The named error, if it is one.
    pub(super) fn code(&self) -> Option<ErrorCode> {
        let is_error = self.kind == Kind::ErrorReply as u16;
        is_error.then(|| ErrorCode::from_wire(self.error().code.to_native()).unwrap())
    }

    pub(super) fn error(&self) -> &ArchivedErrorReply<'_> {
        keys::message(&self.payload).unwrap()
    }
}

/// Answers a batch; each of its items costs half a unit.
pub(super) fn say_consumed<M>(
    out: &mut SendBuf,
    (asked, envelope): (&Frame<'_>, &Envelope<'_>),
    reply: &M,
    items: usize,
) where
    M: Message + for<'a> rkyv::Serialize<FrameSerializer<'a>>,
{
    let consumed = (envelope.report == Report::Table).then_some(Units { halves: items as u64 });
    frame::append_with(out, asked.correlation, &Envelope { consumed, ..Envelope::EMPTY }, reply);
}

pub(super) fn say(out: &mut SendBuf, correlation: u64, code: ErrorCode) {
    let message = "said by a shard";
    let reply = ErrorReply { code: code as u16, retry_after_micros: 0, message, item: None };
    frame::append(out, correlation, &reply);
}
