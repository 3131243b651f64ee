//! Errors in the bytes that a target sends.

use forebay_launcher::http::Malformed;

/// Bytes that are not the protocol. The connection is of no further use.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum ProtocolError {
    /// A reply of a kind that no request asks for, or no reply at all.
    #[error(
        "unexpected byte 0x{found:02x} at the start of a reply; check that the address and the \
         URL scheme match"
    )]
    ReplyKind {
        /// The byte.
        found: u8,
    },
    /// A length that is no number or beyond any reply.
    #[error("a reply's length is malformed or too large")]
    Length,
    /// More replies than requests.
    #[error("a reply without a request")]
    Unasked,
    /// The server ends the connection, or speaks HTTP/2 as it must not.
    #[error("HTTP/2: {what} (code {code})")]
    Http2 {
        /// What happened.
        what: &'static str,
        /// HTTP/2's error code, where there is one.
        code: u32,
    },
    /// TLS that cannot go on.
    #[error("TLS: {what}")]
    Tls {
        /// Why.
        what: &'static str,
    },
    /// A frame that fails its checks.
    #[error("a reply frame is corrupt: {what}")]
    Damaged {
        /// Which check.
        what: &'static str,
    },
}

impl From<Malformed> for ProtocolError {
    fn from(malformed: Malformed) -> ProtocolError {
        match malformed {
            Malformed::NotHttp(found) => ProtocolError::ReplyKind { found },
            Malformed::Head => ProtocolError::Damaged { what: "the head of an HTTP answer" },
            Malformed::Length => ProtocolError::Length,
        }
    }
}
