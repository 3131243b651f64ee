//! Finds the cause of a released binary's error. Its replies have no field for the cause, so a phrase in the message
//! carries it. Released binaries match the same phrases, which therefore never change.
//!
//! `forebay_client::Error::Refused` has no field for a cause either, so its methods match the phrases too.

use crate::admission::{Cause, OVERLOAD_THROTTLE, Operation};
use crate::global::{LOST_TABLE, OTHER_TABLE};
use crate::message::{ErrorCause, ErrorCode, ErrorDetail, ExceededLimit};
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
        _ if exceeded_limit(message).is_some() => ErrorCause::Throttled,
        _ if has(ErrorCode::InvalidRequest, "speaks TLS") => ErrorCause::TlsRequired,
        _ if has(ErrorCode::InvalidRequest, LOST_TABLE) => ErrorCause::ReplicaGone,
        _ if has(ErrorCode::TableExists, OTHER_TABLE) => ErrorCause::ReplicaGone,
        _ if has(ErrorCode::InvalidExpression, "an incorrect data type") => ErrorCause::OperandType,
        _ => ErrorCause::Other,
    }
}

/// The cause of such an error, and what a throttle blames.
#[must_use]
pub fn detail_of(code: u16, message: &str) -> ErrorDetail<&str> {
    let index = message.strip_prefix(INDEX_THROTTLE).and_then(|rest| rest.split(' ').next());
    ErrorDetail {
        cause: cause_of(code, message),
        limit: exceeded_limit(message),
        index,
        overload: None,
    }
}

/// A throttle's message starts with DynamoDB's name for the limit.
fn exceeded_limit(message: &str) -> Option<ExceededLimit> {
    let limits = [Cause::KeyRange, Cause::Provisioned]
        .map(|scope| [Operation::Read, Operation::Write].map(|it| ExceededLimit::new(scope, it)));
    let limit = limits.as_flattened().iter().find(|it| message.starts_with(it.name()))?;
    let is_on_demand_max =
        message.split(';').next().is_some_and(|it| it.ends_with(Cause::ON_DEMAND_MAX));
    Some(ExceededLimit { is_on_demand_max, ..*limit })
}
