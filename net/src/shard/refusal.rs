//! Why a request is not done, on its way to the error reply.

use core::net::SocketAddr;
use std::borrow::Cow;

use forebay_core::admission::Cause;
use forebay_core::expression::ExpressionError;
use forebay_core::item::ItemError;
use forebay_core::key::KeyError;
use forebay_core::message::{ErrorCode, ErrorReply};
use forebay_core::table::TableError;
use forebay_core::time::Nanos;
use forebay_storage::store::GroupOrdinal;

/// Of a node that waits for its cluster.
pub(super) const NO_CLUSTER: &str = "this node is in no cluster yet: begin one with `forebay admin init`, or add the \
    node to another with `forebay admin join`";
/// Of a group that stops for good.
pub(super) const FORSAKEN: &str = "this group has lost most of its members with their data, and nobody can know \
    any more what was acknowledged; it stops until a node with its data comes back, or an operator calls \
    `forebay recover`";

/// Of a key whose partition has no member here.
const NOT_HERE: &str = "this shard does not hold the key's partition; describe the table again";
/// Longest message of an error reply.
const MESSAGE_BYTES_MAX: usize = 512;
/// A shard that nobody leads is asked again after this.
pub(super) const RETRY_NANOS: u64 = 20 * Nanos::PER_MILLI;

/// A named error with its words for a person.
#[derive(Debug)]
pub(super) struct Refusal {
    pub(super) code: ErrorCode,
    pub(super) message: Cow<'static, str>,
    pub(super) retry_after_micros: u64,
    /// The current item, when a failed condition was asked to return it.
    pub(super) item: Option<Vec<u8>>,
    /// With [`ErrorCode::NotLeader`]: where the leader serves clients, if that is known.
    pub(super) leader: Option<SocketAddr>,
    /// The member here is about to serve: what was asked may wait for that.
    pub(super) passes: bool,
    /// This group gives the key to another one at the moment: what was asked waits beside all others.
    pub(super) fence: Option<GroupOrdinal>,
}

impl Refusal {
    pub(super) fn constant(code: ErrorCode, message: &'static str) -> Refusal {
        Refusal {
            code,
            message: Cow::Borrowed(message),
            retry_after_micros: 0,
            item: None,
            leader: None,
            passes: false,
            fence: None,
        }
    }

    pub(super) fn new(code: ErrorCode, mut message: String) -> Refusal {
        // Words may quote the request; a reply is never larger for that.
        message.truncate(message.floor_char_boundary(MESSAGE_BYTES_MAX));
        Refusal { message: Cow::Owned(message), ..Refusal::constant(code, "") }
    }

    /// The key changes groups. Who cannot wait for that comes back.
    pub(super) fn at_fence(group: GroupOrdinal) -> Refusal {
        let words = "the key's partition divides at this moment";
        let refusal = Refusal::constant(ErrorCode::NotLeader, words).retry_after(RETRY_NANOS);
        Refusal { fence: Some(group), ..refusal }
    }

    /// The partition is on other shards.
    pub(super) fn not_here() -> Refusal {
        Refusal::constant(ErrorCode::WrongPartition, NOT_HERE)
    }

    /// The request goes by an old description of the table, and there is a newer one.
    pub(super) fn outdated(epoch: u64, now: u64) -> Refusal {
        let words = format!("the partition has epoch {now} by now, {epoch} in the request");
        Refusal::new(ErrorCode::WrongPartition, words).retry_after(Nanos::PER_MICRO)
    }

    /// Whether it says no more than that another shard serves the key.
    pub(super) fn is_elsewhere(&self) -> bool {
        self.is_about_leader() || self.message == NOT_HERE
    }

    /// Whether it says no more than that another member leads, and which. Some that do not lead have a reason to
    /// name.
    pub(super) fn is_about_leader(&self) -> bool {
        self.code == ErrorCode::NotLeader && ![NO_CLUSTER, FORSAKEN].contains(&&*self.message)
    }

    /// Whether it is because of a table's limit, or a partition's.
    pub(super) fn is_throttle(&self) -> bool {
        self.code == ErrorCode::Overloaded && Cause::named_in(&self.message).is_some()
    }

    /// Worth trying again after `nanos`.
    pub(super) fn retry_after(mut self, nanos: u64) -> Refusal {
        self.retry_after_micros = nanos / Nanos::PER_MICRO;
        self
    }

    pub(super) fn lost() -> Refusal {
        Refusal::constant(
            ErrorCode::LeadershipLost,
            "this member stopped leading before the write was chosen; its outcome is not known",
        )
    }

    pub(super) fn malformed() -> Refusal {
        Refusal::constant(ErrorCode::MalformedMessage, "the payload is not a valid message")
    }

    pub(super) fn failed() -> Refusal {
        Refusal::constant(
            ErrorCode::ShardFailed,
            "this shard met a failed write and serves nothing until it has recovered",
        )
    }

    /// As [`Refusal::failed`], on a node of a cluster, for what was not begun: another member leads, or is
    /// about to. That sends clients there, whatever their version, where the code of a failed shard leaves
    /// a write's outcome open.
    pub(super) fn failed_elsewhere() -> Refusal {
        Refusal::constant(
            ErrorCode::NotLeader,
            "this shard met a failed write; another member of the group leads",
        )
        .retry_after(RETRY_NANOS)
    }

    pub(super) fn reply(&self) -> ErrorReply<'_> {
        ErrorReply {
            code: self.code as u16,
            retry_after_micros: self.retry_after_micros,
            message: &self.message,
            item: self.item.as_deref(),
        }
    }
}

impl From<ItemError> for Refusal {
    fn from(error: ItemError) -> Refusal {
        Refusal::new(ErrorCode::from(&error), error.to_string())
    }
}

impl From<KeyError> for Refusal {
    fn from(error: KeyError) -> Refusal {
        Refusal::new(ErrorCode::InvalidKey, error.to_string())
    }
}

impl From<TableError> for Refusal {
    fn from(error: TableError) -> Refusal {
        Refusal::new(ErrorCode::InvalidRequest, error.to_string())
    }
}

impl From<ExpressionError> for Refusal {
    fn from(error: ExpressionError) -> Refusal {
        match error {
            // The expression is fine; what it makes of the item is not.
            ExpressionError::Item(error) => error.into(),
            error => Refusal::new(ErrorCode::InvalidExpression, error.to_string()),
        }
    }
}
