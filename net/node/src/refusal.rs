//! [`Refusal`]: the error with which a handler rejects a request.

use core::net::SocketAddr;
use std::borrow::Cow;

use forebay_core::admission::OVERLOAD_THROTTLE;
use forebay_core::expression::ExpressionError;
use forebay_core::item::ItemError;
use forebay_core::key::KeyError;
use forebay_core::message::{ErrorCause, ErrorCode, ErrorDetail, ErrorReply, UNDECODABLE};
use forebay_core::overload::Overload;
use forebay_core::table::TableError;
use forebay_core::time::Nanos;
use forebay_core::transaction::CONFLICT;
use forebay_storage::store::{GroupOrdinal, Refused};
use forebay_wire::availability::Outcome;

/// The message of a node that has not joined a cluster yet.
const NO_CLUSTER: &str = "this node is in no cluster yet; create one with `forebay admin init`, or add the node to an \
     existing cluster with `forebay admin join`";
/// The message of a group that has permanently lost its quorum.
const QUORUM_LOST: &str = "this group has lost most of its members and their data, so acknowledged writes may be \
     missing; it is unavailable until a node with its data returns, or an operator runs `forebay admin recover`";

/// The message for a key whose partition has no replica on this shard.
const NOT_HERE: &str = "this shard does not hold the key's partition; describe the table again";
/// Longest message of an error reply.
const MESSAGE_BYTES_MAX: usize = 512;
/// The retry delay while a group has no leader.
pub(crate) const RETRY_NANOS: u64 = 20 * Nanos::PER_MILLI;

/// An error code with its cause and a human-readable message.
#[derive(Debug)]
pub(crate) struct Refusal {
    pub(crate) code: ErrorCode,
    pub(crate) detail: ErrorDetail,
    pub(crate) message: Cow<'static, str>,
    pub(crate) retry_after_micros: u64,
    /// The current item, when a failed condition was asked to return it.
    pub(crate) item: Option<Box<[u8]>>,
    /// With [`ErrorCode::NotLeader`]: where the leader serves clients, if that is known.
    pub(crate) leader: Option<SocketAddr>,
    /// This replica is about to become the leader, so the request can wait instead of failing.
    pub(crate) is_temporary: bool,
    /// This group is moving the key to its child in a split. The request can wait at the group's
    /// fence, without blocking other requests.
    pub(crate) fence: Option<GroupOrdinal>,
}

impl Refusal {
    pub(crate) fn constant(code: ErrorCode, message: &'static str) -> Refusal {
        Refusal {
            code,
            detail: ErrorDetail::default(),
            message: Cow::Borrowed(message),
            retry_after_micros: 0,
            item: None,
            leader: None,
            is_temporary: false,
            fence: None,
        }
    }

    pub(crate) fn new(code: ErrorCode, mut message: String) -> Refusal {
        // A message can quote the request, so its length must be limited.
        message.truncate(message.floor_char_boundary(MESSAGE_BYTES_MAX));
        Refusal { message: Cow::Owned(message), ..Refusal::constant(code, "") }
    }

    pub(crate) fn because(self, cause: ErrorCause) -> Refusal {
        Refusal { detail: cause.into(), ..self }
    }

    pub(crate) fn throttled(message: String, detail: ErrorDetail) -> Refusal {
        Refusal { detail, ..Refusal::new(ErrorCode::Overloaded, message) }
    }

    pub(crate) fn shed(overload: Option<Overload>) -> Refusal {
        Refusal {
            detail: ErrorDetail { overload, ..ErrorDetail::SHED },
            ..Refusal::constant(ErrorCode::Overloaded, OVERLOAD_THROTTLE)
        }
    }

    /// A quota of bytes or tables is used up. No client retries this code.
    pub(crate) fn over_quota(message: String) -> Refusal {
        Refusal::new(ErrorCode::InvalidRequest, message).because(ErrorCause::QuotaExceeded)
    }

    pub(crate) fn conflict() -> Refusal {
        Refusal::constant(ErrorCode::Overloaded, CONFLICT).because(ErrorCause::Conflict)
    }

    pub(crate) fn no_cluster() -> Refusal {
        Refusal::constant(ErrorCode::NotLeader, NO_CLUSTER).because(ErrorCause::Leaderless)
    }

    pub(crate) fn quorum_lost() -> Refusal {
        let refusal = Refusal::constant(ErrorCode::NotLeader, QUORUM_LOST);
        refusal.because(ErrorCause::Leaderless).retry_after(RETRY_NANOS)
    }

    /// The key is behind a split's fence. If the request cannot wait there, the client retries.
    pub(crate) fn at_fence(group: GroupOrdinal) -> Refusal {
        let words = "the key's partition is being split";
        let refusal = Refusal::constant(ErrorCode::NotLeader, words).retry_after(RETRY_NANOS);
        Refusal { fence: Some(group), ..refusal }
    }

    /// The group's leader waits for a round of heartbeats. The request waits for it as at a fence.
    #[cold]
    pub(crate) fn unconfirmed(group: GroupOrdinal) -> Refusal {
        Refusal { fence: Some(group), ..Refusal::not_leader(None) }
    }

    pub(crate) fn damaged() -> Refusal {
        Refusal::constant(
            ErrorCode::Damaged,
            "the item's page fails its checksum on this node's disk; it is not served",
        )
    }

    /// Redirects to the leader if its address is known. Otherwise the client retries.
    pub(crate) fn not_leader(leader: Option<SocketAddr>) -> Refusal {
        let words = "this member does not lead the group";
        let refusal = Refusal { leader, ..Refusal::constant(ErrorCode::NotLeader, words) };
        if leader.is_none() { refusal.retry_after(RETRY_NANOS) } else { refusal }
    }

    /// The partition is on other shards.
    pub(crate) fn not_here() -> Refusal {
        Refusal::constant(ErrorCode::WrongPartition, NOT_HERE).because(ErrorCause::NotHere)
    }

    /// The request uses an outdated table description, and a newer one is available.
    pub(crate) fn outdated(epoch: u64, now: u64) -> Refusal {
        let words = format!(
            "the request has epoch {epoch}, but the partition has epoch {now}; describe the \
             table again"
        );
        Refusal::new(ErrorCode::WrongPartition, words).retry_after(Nanos::PER_MICRO)
    }

    /// Whether this is only a redirect to another shard.
    pub(crate) fn is_redirect(&self) -> bool {
        self.is_leader_redirect() || self.detail.cause == ErrorCause::NotHere
    }

    /// Whether this is only a redirect to the leader. Other `NotLeader` errors have a message that
    /// the client must see.
    pub(crate) fn is_leader_redirect(&self) -> bool {
        self.code == ErrorCode::NotLeader && self.detail.cause != ErrorCause::Leaderless
    }

    /// How the request counts for its table's availability; None if the client goes on to another shard.
    pub(crate) fn outcome(&self) -> Option<Outcome> {
        use ErrorCode::{ShuttingDown, TooStale, WrongPartition};
        let goes_on = matches!(self.code, WrongPartition | TooStale | ShuttingDown);
        let outcome = Outcome::of_cause(self.code, self.detail.cause);
        (!goes_on && !self.is_leader_redirect()).then_some(outcome)
    }

    /// Sets the retry delay.
    pub(crate) fn retry_after(mut self, nanos: u64) -> Refusal {
        self.retry_after_micros = nanos / Nanos::PER_MICRO;
        self
    }

    pub(crate) fn leadership_lost() -> Refusal {
        Refusal::constant(
            ErrorCode::LeadershipLost,
            "this replica lost leadership before the write was chosen; its outcome is not known",
        )
    }

    pub(crate) fn malformed() -> Refusal {
        Refusal::constant(ErrorCode::MalformedMessage, UNDECODABLE).because(ErrorCause::Undecodable)
    }

    pub(crate) fn failed() -> Refusal {
        Refusal::constant(
            ErrorCode::ShardFailed,
            "a disk write failed on this shard, which serves no requests until it has recovered",
        )
    }

    /// A failed shard's error for a request that it has not started. In a cluster, `NotLeader`
    /// sends clients of every version to the member that leads, or soon will, whereas `ShardFailed`
    /// would leave a write's outcome unknown.
    pub(crate) fn not_started(is_clustered: bool) -> Refusal {
        if !is_clustered {
            return Refusal::failed();
        }
        Refusal::constant(
            ErrorCode::NotLeader,
            "a disk write failed on this shard; another replica is taking over as leader",
        )
        .retry_after(RETRY_NANOS)
    }

    pub(crate) fn reply(&self) -> ErrorReply<'_> {
        ErrorReply {
            code: self.code as u16,
            retry_after_micros: self.retry_after_micros,
            message: &self.message,
            item: self.item.as_deref(),
        }
    }
}

impl From<Refused> for Refusal {
    fn from(refused: Refused) -> Refusal {
        let code = match refused {
            Refused::Overloaded => ErrorCode::Overloaded,
            Refused::DiskFull { .. } => ErrorCode::DiskFull,
            Refused::TooLarge { .. } => ErrorCode::ItemTooLarge,
            Refused::Failed => ErrorCode::ShardFailed,
            Refused::Closing => ErrorCode::ShuttingDown,
        };
        let refusal = Refusal::new(code, refused.to_string());
        if matches!(refused, Refused::Overloaded) {
            refusal.retry_after(5 * Nanos::PER_MILLI)
        } else {
            refusal
        }
    }
}

impl From<ItemError> for Refusal {
    fn from(error: ItemError) -> Refusal {
        let cause = match error {
            ItemError::TooDeep => ErrorCause::TooDeep,
            ItemError::TooLarge { .. } => ErrorCause::TooLarge,
            _ => ErrorCause::Other,
        };
        Refusal::new(ErrorCode::from(&error), error.to_string()).because(cause)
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
            // The expression is valid, but the item that it produces is not.
            ExpressionError::Item(error) => error.into(),
            error => Refusal::new(ErrorCode::InvalidExpression, error.to_string())
                .because((&error).into()),
        }
    }
}
