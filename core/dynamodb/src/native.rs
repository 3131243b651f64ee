//! Native requests and replies, as a router forwards them, and the exception for each native error.

use forebay_core::admission::{Cause, Units};
use forebay_core::item::{ItemRef, Span};
use forebay_core::message::transact::{self, TransactReply};
use forebay_core::message::{
    ArchivedErrorReply, ArchivedGetReply, ArchivedLagging, ArchivedPageReply, EVENTUAL_VERSION,
    ErrorCause, ErrorCode, ErrorDetail, ExceededLimit, GetReply, Kind, Message, OwnedEnvelope,
    PageBudget, Report,
};
use forebay_core::retry::Invocation;
use forebay_core::routing::BoundaryQuery;
use forebay_core::table::from_json;
use forebay_core::transaction::Response;
use rkyv::api::high::{HighSerializer, HighValidator};
use rkyv::bytecheck::CheckBytes;
use rkyv::rancor::Failure;
use rkyv::ser::allocator::ArenaHandle;
use rkyv::util::AlignedVec;
use rkyv::{Portable, Serialize};
use serde::de::DeserializeOwned;
use serde_json::json;

use crate::error::{Error, Exception, Result, capitalized};
use crate::json::write_stored_item;

/// A native request, before the router adds its own fields to the envelope.
#[derive(Clone, Debug)]
pub struct NativeRequest {
    /// The kind.
    pub kind: Kind,
    /// The message version.
    pub version: u16,
    /// The payload.
    pub payload: AlignedVec,
    /// See [`Envelope::report`](forebay_core::message::Envelope::report).
    pub report: Report,
    /// See [`Envelope::budget`](forebay_core::message::Envelope::budget).
    pub budget: Option<PageBudget>,
    /// The attempt of the call that sends it, if the call writes and its client has named it.
    pub invocation: Option<Invocation>,
}

impl NativeRequest {
    pub(crate) fn new<M>(message: &M) -> NativeRequest
    where
        M: Message + for<'a> Serialize<HighSerializer<AlignedVec, ArenaHandle<'a>, Failure>>,
    {
        NativeRequest::with_preamble(&[], message)
    }

    /// A lookup that the router serves itself. The payload of its [`Kind::LookupReply`] is the query's result.
    pub(crate) fn boundaries(query: BoundaryQuery<'_>) -> NativeRequest {
        let mut payload = AlignedVec::new();
        payload.extend_from_slice(&query.to_bytes());
        NativeRequest::of_payload(Kind::Lookup, 1, payload)
    }

    /// A Query or Scan whose reply [`NativeReply::read_page`] reads.
    pub(crate) fn with_budget<M>(budget: PageBudget, probe: &[u8], message: &M) -> NativeRequest
    where
        M: Message + for<'a> Serialize<HighSerializer<AlignedVec, ArenaHandle<'a>, Failure>>,
    {
        NativeRequest { budget: Some(budget), ..NativeRequest::with_preamble(probe, message) }
    }

    fn with_preamble<M>(preamble: &[u8], message: &M) -> NativeRequest
    where
        M: Message + for<'a> Serialize<HighSerializer<AlignedVec, ArenaHandle<'a>, Failure>>,
    {
        let mut payload = AlignedVec::with_capacity(256);
        payload.extend_from_slice(preamble);
        let payload =
            rkyv::api::high::to_bytes_in(message, payload).expect("memory takes any archive");
        NativeRequest::of_payload(M::KIND, M::VERSION, payload)
    }

    fn of_payload(kind: Kind, version: u16, payload: AlignedVec) -> NativeRequest {
        NativeRequest {
            kind,
            version,
            payload,
            report: Report::Nothing,
            budget: None,
            invocation: None,
        }
    }

    /// Asks for the consumed capacity only if it is wanted: for that a write must read the old item.
    pub(crate) fn metered(mut self, is_wanted: bool) -> NativeRequest {
        if is_wanted {
            self.report = Report::Table;
        }
        self
    }
}

/// The frame that answers a [`NativeRequest`].
#[derive(Clone, Debug)]
pub struct NativeReply {
    /// The kind's number.
    pub kind: u16,
    /// The message version.
    pub version: u16,
    /// The payload.
    pub payload: AlignedVec,
    /// The envelope.
    pub envelope: OwnedEnvelope,
}

impl NativeReply {
    /// The error code, if this is an error that this binary knows.
    #[must_use]
    pub fn error_code(&self) -> Option<ErrorCode> {
        ErrorCode::from_wire(self.error_reply()?.code.to_native())
    }

    fn error_reply(&self) -> Option<&ArchivedErrorReply<'_>> {
        (self.kind == Kind::ErrorReply as u16).then(|| access(&self.payload).ok())?
    }

    /// The reply of the expected kind and the consumed capacity, or the exception. `table_arn` names the resource
    /// of a throttle.
    pub(crate) fn read<T>(
        &self,
        kind: Kind,
        table_arn: impl FnOnce() -> String,
    ) -> Result<(&T, Units)>
    where
        T: Portable + for<'c> CheckBytes<HighValidator<'c, Failure>>,
    {
        self.expect(kind, table_arn)?;
        Ok((access(&self.payload)?, self.envelope.get().consumed.unwrap_or_default()))
    }

    /// Like [`NativeReply::read`], for a Get. The reply states its lag if the router has limited the read's staleness.
    pub(crate) fn read_get(
        &self,
        table_arn: impl FnOnce() -> String,
    ) -> Result<(&ArchivedGetReply<'_>, Units)> {
        if self.version != EVENTUAL_VERSION {
            return self.read(Kind::GetReply, table_arn);
        }
        let (lagging, consumed) =
            self.read::<ArchivedLagging<GetReply<'_>>>(Kind::GetReply, table_arn)?;
        Ok((&lagging.reply, consumed))
    }

    /// What the write or the step that this reply acknowledges cost its table's indexes, if it asked.
    pub(crate) fn index_units<T: DeserializeOwned>(&self) -> Result<Vec<T>> {
        self.envelope.get().index_units.map_or(Some(Vec::new()), from_json).ok_or_else(unreadable)
    }

    /// The page and the item bytes that were read for it, or the exception.
    pub(crate) fn read_page(
        &self,
        table_arn: impl FnOnce() -> String,
    ) -> Result<(&ArchivedPageReply<'_>, u64)> {
        self.expect(Kind::PageReply, table_arn)?;
        Ok((access(&self.payload)?, self.envelope.get().bytes_read.ok_or_else(unreadable)?))
    }

    pub(crate) fn expect(&self, kind: Kind, table_arn: impl FnOnce() -> String) -> Result<()> {
        if self.kind == kind as u16 { Ok(()) } else { Err(self.exception(table_arn)) }
    }

    pub(crate) fn exception(&self, table_arn: impl FnOnce() -> String) -> Error {
        let item = self.error_reply().and_then(|reply| reply.item.as_ref());
        exception(&self.failure(), item.map(|item| item.get()), table_arn)
    }

    /// The response to a step of a transaction.
    pub(crate) fn read_step(&self) -> Response {
        let is_step =
            (self.kind, self.version) == (TransactReply::KIND as u16, TransactReply::VERSION);
        match is_step.then(|| rkyv::from_bytes::<_, Failure>(&self.payload)) {
            Some(Ok(TransactReply::Rejected(failure))) => {
                Ok(TransactReply::Rejected(transact::Failure { detail: self.detail(), ..failure }))
            }
            Some(Ok(reply)) => Ok(reply),
            _ => Err(self.failure()),
        }
    }

    fn detail(&self) -> ErrorDetail {
        self.envelope.get().error.unwrap_or_default().owned()
    }

    /// The error in a reply that is not the expected one.
    fn failure(&self) -> transact::Failure {
        match self.error_reply() {
            Some(reply) => transact::Failure {
                code: reply.code.to_native(),
                message: reply.message.get().to_owned(),
                retry_after_micros: reply.retry_after_micros.to_native(),
                detail: self.detail(),
            },
            None => transact::Failure::new(ErrorCode::MalformedMessage, unreadable().message),
        }
    }
}

/// The exception for a native error. `item` is the current item after a failed condition.
pub(crate) fn exception(
    failure: &transact::Failure,
    item: Option<&[u8]>,
    table_arn: impl FnOnce() -> String,
) -> Error {
    let Some(code) = ErrorCode::from_wire(failure.code) else { return unreadable() };
    let (cause, message) = (failure.detail.cause, failure.message.as_str());
    let retry_after_millis = u32::try_from(failure.retry_after_micros.div_ceil(1_000)).unwrap_or(0);
    let exception = match code {
        ErrorCode::UnknownTable => return Error::not_found(),
        ErrorCode::ConditionFailed => return condition_failed(item),
        ErrorCode::ItemTooLarge => return Error::update_too_large(),
        _ if cause == ErrorCause::TooDeep => {
            return Error::validation("Nesting Levels have exceeded supported limits");
        }
        ErrorCode::Overloaded if cause == ErrorCause::Conflict => return conflict(),
        ErrorCode::Overloaded if let Some(limit) = failure.detail.limit => {
            return Error {
                cause,
                retry_after_millis,
                ..throttled(limit, &failure.detail, message, &table_arn())
            };
        }
        ErrorCode::InvalidRequest
        | ErrorCode::InvalidKey
        | ErrorCode::InvalidItem
        | ErrorCode::InvalidExpression => Exception::Validation,
        ErrorCode::AccessDenied => Exception::AccessDenied,
        ErrorCode::TableExists | ErrorCode::TableNotActive => Exception::ResourceInUse,
        ErrorCode::WrongPartition
        | ErrorCode::NotLeader
        | ErrorCode::TooStale
        | ErrorCode::Overloaded
        | ErrorCode::DiskFull
        | ErrorCode::ShuttingDown => Exception::ServiceUnavailable,
        ErrorCode::LeadershipLost
        | ErrorCode::ShardFailed
        | ErrorCode::Damaged
        | ErrorCode::MalformedMessage
        | ErrorCode::UnsupportedVersion
        | ErrorCode::UnknownKind => Exception::InternalServerError,
    };
    Error { cause, retry_after_millis, ..Error::new(exception, capitalized(message)) }
}

pub(crate) fn access<T>(archive: &[u8]) -> Result<&T>
where
    T: Portable + for<'c> CheckBytes<HighValidator<'c, Failure>>,
{
    rkyv::access::<T, Failure>(archive).map_err(|_| unreadable())
}

/// The size that an item from a node states.
pub(crate) fn item_size(bytes: &[u8]) -> Result<usize> {
    Span::of_item(bytes).map(|(_, size)| size).ok_or_else(unreadable)
}

/// The item from a node, if it has attributes.
pub(crate) fn unless_empty(item: Option<&[u8]>) -> Result<Option<&[u8]>> {
    Ok(if item.map_or(Ok(0), item_size)? == 0 { None } else { item })
}

/// Validates an item from a node. An item that is only passed on needs no validation: see [`write_stored_item`].
pub(crate) fn item(bytes: &[u8]) -> Result<ItemRef<'_>> {
    ItemRef::validate(bytes).map_err(|_| unreadable())
}

pub(crate) fn unreadable() -> Error {
    Error::new(Exception::InternalServerError, "The router cannot read a storage node's reply")
}

pub(crate) fn conflict() -> Error {
    let message = "Transaction is ongoing for the item";
    Error { cause: ErrorCause::Conflict, ..Error::new(Exception::TransactionConflict, message) }
}

pub(crate) fn condition_failed(current: Option<&[u8]>) -> Error {
    let mut error = Error::new(Exception::ConditionalCheckFailed, "The conditional request failed");
    let written =
        current.map(|it| write_stored_item(it, &mut error.member.insert(("Item", Vec::new())).1));
    written.and_then(Result::err).unwrap_or(error)
}

fn throttled(limit: ExceededLimit, detail: &ErrorDetail, native_message: &str, arn: &str) -> Error {
    let index = detail.index.as_deref();
    let arn = index.map_or_else(|| arn.to_owned(), |name| format!("{arn}/index/{name}"));
    let mut reason =
        limit.name().replace("Table", if arn.contains("/index/") { "Index" } else { "Table" });
    let overloaded;
    let (exception, member, message) = if limit.is_on_demand_max {
        reason = reason.replace("Provisioned", "MaxOnDemand");
        let message =
            "Throughput exceeds the maximum OnDemandThroughput configured on table or index";
        (Exception::Throttling, "throttlingReasons", message)
    } else if limit.scope == Cause::Quota {
        // Only the shard knows the quota's name.
        (Exception::Throttling, "throttlingReasons", native_message)
    } else if detail.cause == ErrorCause::Shed {
        let bottleneck =
            detail.overload.map(|it| [" It is limited by ", it.bottleneck.words(), "."].concat());
        overloaded = format!(
            "Throughput exceeds the current capacity of your table or index. The shard that serves the key is \
             overloaded; write more slowly, or add nodes.{}",
            bottleneck.unwrap_or_default()
        );
        (Exception::Throttling, "throttlingReasons", overloaded.as_str())
    } else if index.is_some() {
        let message = "The level of configured provisioned throughput for one or more global secondary indexes of \
                       the table was exceeded. Consider increasing your provisioning level for the \
                       under-provisioned global secondary indexes with the UpdateTable API";
        (Exception::ProvisionedThroughputExceeded, "ThrottlingReasons", message)
    } else if limit.scope == Cause::KeyRange {
        let message = "Throughput exceeds the current capacity of one partition of your table or index. Check for \
                       a hot key.";
        (Exception::ProvisionedThroughputExceeded, "ThrottlingReasons", message)
    } else {
        let message = "The level of configured provisioned throughput for the table was exceeded. Consider \
                       increasing your provisioning level with the UpdateTable API.";
        (Exception::ProvisionedThroughputExceeded, "ThrottlingReasons", message)
    };
    let reasons = json!([{ "reason": reason, "resource": arn }]).to_string();
    Error { member: Some((member, reasons.into_bytes())), ..Error::new(exception, message) }
}
