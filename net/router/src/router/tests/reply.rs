//! A router's reply, as the world's native client has received it.

use forebay_core::message::{ArchivedErrorReply, ErrorCode, Kind};

use super::super::*;

#[derive(Clone, Debug)]
pub(super) struct Reply {
    pub(super) kind: u16,
    pub(super) payload: SendBuf,
    pub(super) consumed: Option<forebay_core::admission::Units>,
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
