//! Finds the cause of a peer's error. The released replies have no field for it, so a phrase in the message carries
//! it. Released binaries match the same phrases, which therefore never change.

use super::transact::Failure;
use super::{ArchivedErrorReply, ErrorCause, ErrorCode, HasCause};
use crate::admission::{Cause, OVERLOAD_THROTTLE};
use crate::global::{LOST_TABLE, OTHER_TABLE};
use crate::transaction::{CONFLICT, HOME_IS_DRAINING};

/// The message of [`ErrorCause::Undecodable`].
pub const UNDECODABLE: &str = "the payload is not a valid message";
/// The message of [`ErrorCause::TablesLoading`].
pub const TABLES_LOADING: &str = "tables are being loaded";
/// How the message begins if a lagging global index throttles a write. The index's name follows.
pub const INDEX_THROTTLE: &str = "TableWriteProvisionedThroughputExceeded: the global index ";

/// The cause of an error that a peer has sent with this code and message.
#[must_use]
pub fn cause_of(code: u16, message: &str) -> ErrorCause {
    let has = |wanted: ErrorCode, phrase| code == wanted as u16 && message.contains(phrase);
    match message {
        CONFLICT => ErrorCause::Conflict,
        OVERLOAD_THROTTLE => ErrorCause::Shed,
        TABLES_LOADING => ErrorCause::TablesLoading,
        HOME_IS_DRAINING => ErrorCause::HomeDraining,
        UNDECODABLE => ErrorCause::Undecodable,
        _ if throttle_name(message).is_some() => ErrorCause::Throttled,
        _ if has(ErrorCode::InvalidRequest, "speaks TLS") => ErrorCause::TlsRequired,
        _ if has(ErrorCode::InvalidRequest, LOST_TABLE) => ErrorCause::ReplicaGone,
        _ if has(ErrorCode::TableExists, OTHER_TABLE) => ErrorCause::ReplicaGone,
        _ if has(ErrorCode::InvalidExpression, "an incorrect data type") => ErrorCause::OperandType,
        _ => ErrorCause::Other,
    }
}

impl HasCause for ArchivedErrorReply<'_> {
    fn cause(&self) -> ErrorCause {
        cause_of(self.code.to_native(), &self.message)
    }
}

impl HasCause for Failure {
    fn cause(&self) -> ErrorCause {
        cause_of(self.code, &self.message)
    }
}

/// DynamoDB's name for a throttle, with which its message starts.
#[must_use]
pub fn throttle_name(message: &str) -> Option<&'static str> {
    Cause::NAMES.as_flattened().iter().copied().find(|name| message.starts_with(name))
}

/// The global index that a throttle blames.
#[must_use]
pub fn lagging_index(message: &str) -> Option<&str> {
    message.strip_prefix(INDEX_THROTTLE)?.split(' ').next()
}

/// Whether a throttle blames the maximum of an on-demand table.
#[must_use]
pub fn is_on_demand_max(message: &str) -> bool {
    message.split(';').next().is_some_and(|limit| limit.ends_with(Cause::ON_DEMAND_MAX))
}
