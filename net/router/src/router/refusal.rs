//! The error with which a router rejects a request.

use std::borrow::Cow;

use forebay_core::admission::OVERLOAD_THROTTLE;
use forebay_core::expression::ExpressionError;
use forebay_core::item::ItemError;
use forebay_core::key::KeyError;
use forebay_core::message::{ErrorCause, ErrorCode, ErrorDetail, ErrorReply, UNDECODABLE};
use forebay_core::time::Nanos;

/// Longest message of an error reply.
const MESSAGE_BYTES_MAX: usize = 512;

/// A named error with its words for a person. Where a shard would say the same, the words are the same.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct RouterRefusal {
    pub(super) code: ErrorCode,
    pub(super) detail: ErrorDetail,
    message: Cow<'static, str>,
    retry_after_micros: u64,
}

impl RouterRefusal {
    pub(super) fn constant(code: ErrorCode, message: &'static str) -> RouterRefusal {
        RouterRefusal {
            code,
            detail: ErrorDetail::default(),
            message: Cow::Borrowed(message),
            retry_after_micros: 0,
        }
    }

    pub(super) fn new(code: ErrorCode, mut message: String) -> RouterRefusal {
        // Words may quote the request; a reply is never larger for that.
        message.truncate(message.floor_char_boundary(MESSAGE_BYTES_MAX));
        RouterRefusal {
            code,
            detail: ErrorDetail::default(),
            message: Cow::Owned(message),
            retry_after_micros: 0,
        }
    }

    /// Worth trying again after `nanos`.
    pub(super) fn retry_after(mut self, nanos: u64) -> RouterRefusal {
        self.retry_after_micros = nanos / Nanos::PER_MICRO;
        self
    }

    /// What a shard has said.
    pub(super) fn told(
        code: ErrorCode,
        message: &str,
        retry_after_micros: u64,
        detail: ErrorDetail<&str>,
    ) -> RouterRefusal {
        RouterRefusal {
            retry_after_micros,
            detail: detail.owned(),
            ..RouterRefusal::new(code, message.to_owned())
        }
    }

    pub(super) fn malformed() -> RouterRefusal {
        RouterRefusal {
            detail: ErrorCause::Undecodable.into(),
            ..RouterRefusal::constant(ErrorCode::MalformedMessage, UNDECODABLE)
        }
    }

    pub(super) fn shed() -> RouterRefusal {
        RouterRefusal {
            detail: ErrorDetail::SHED,
            ..RouterRefusal::constant(ErrorCode::Overloaded, OVERLOAD_THROTTLE)
        }
    }

    pub(super) fn reply(&self) -> ErrorReply<'_> {
        ErrorReply {
            code: self.code as u16,
            retry_after_micros: self.retry_after_micros,
            message: &self.message,
            item: None,
        }
    }
}

impl From<ItemError> for RouterRefusal {
    fn from(error: ItemError) -> RouterRefusal {
        RouterRefusal::new(ErrorCode::from(&error), error.to_string())
    }
}

impl From<KeyError> for RouterRefusal {
    fn from(error: KeyError) -> RouterRefusal {
        RouterRefusal::new(ErrorCode::InvalidKey, error.to_string())
    }
}

impl From<ExpressionError> for RouterRefusal {
    fn from(error: ExpressionError) -> RouterRefusal {
        RouterRefusal {
            detail: ErrorCause::from(&error).into(),
            ..RouterRefusal::new(ErrorCode::InvalidExpression, error.to_string())
        }
    }
}
