//! How a router tells a shard which requests it may refuse under overload.
//!
//! A router greets a shard with a protocol version of its own, and then marks such requests in their correlation ids. A
//! shard of an earlier release ignores both, so neither needs a cluster version.

use forebay_core::message::{ArchivedDescribeNodeRequest, DescribeNodeRequest, Message as _};

use crate::frame::{self, Frame, SIGN_OF_LIFE};
use crate::machine::SendBuf;

/// The bit in a router's correlation id that marks a request of the DynamoDB API, whose SDKs retry a throttle. A batch's
/// first request does not have it, so that every batch makes progress. Native clients' requests do not have it either.
pub const SHEDDABLE: u64 = 1 << 31;

/// Above that of [a client's greeting](forebay_client::guard::append_request), which it implies.
const GREETING_VERSION: u16 = 3;

/// Appends the first frame of a router's connection.
pub fn append_greeting(out: &mut SendBuf) {
    frame::append(out, SIGN_OF_LIFE, &DescribeNodeRequest { protocol_version: GREETING_VERSION });
}

/// Appends a greeting whose payload begins with so many zeros, a multiple of 16. Every release ignores them, because an
/// archive is read from its end.
pub fn append_padded_greeting(out: &mut SendBuf, padding_bytes: usize) {
    let start = frame::begin(out);
    out.resize(out.len() + padding_bytes, 0);
    frame::archive(out, &DescribeNodeRequest { protocol_version: GREETING_VERSION });
    let (kind, version) = (DescribeNodeRequest::KIND as u16, DescribeNodeRequest::VERSION);
    frame::seal(out, start, kind, version, SIGN_OF_LIFE);
}

/// Whether a connection's first frame is a router's.
pub(crate) fn is_greeting(frame: &Frame<'_>) -> bool {
    let request = frame.message::<ArchivedDescribeNodeRequest>();
    request.is_some_and(|it| it.protocol_version == GREETING_VERSION)
}
