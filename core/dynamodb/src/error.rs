//! DynamoDB's exceptions: type, HTTP status and message.

use std::fmt::Display;

use forebay_core::message::ErrorCause;

use crate::auth::Denial;
use crate::http::Response;
use crate::json::ObjectWriter;

/// The length in bytes to which error messages are truncated. A message can quote the request, and so could otherwise
/// be very long.
const MESSAGE_BYTES_MAX: usize = 2048;

pub(crate) type Result<T> = std::result::Result<T, Error>;

/// The exception types that this API returns.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Exception {
    Serialization,
    UnknownOperation,
    Validation,
    MissingAuthenticationToken,
    IncompleteSignature,
    UnrecognizedClient,
    InvalidSignature,
    ExpiredToken,
    AccessDenied,
    ConditionalCheckFailed,
    DuplicateItem,
    TransactionCanceled,
    TransactionConflict,
    TransactionInProgress,
    IdempotentParameterMismatch,
    LimitExceeded,
    ProvisionedThroughputExceeded,
    Throttling,
    ResourceInUse,
    ResourceNotFound,
    TableNotFound,
    TableAlreadyExists,
    TableInUse,
    BackupNotFound,
    BackupInUse,
    ContinuousBackupsUnavailable,
    PointInTimeRecoveryUnavailable,
    InvalidRestoreTime,
    InvalidExportTime,
    ExportNotFound,
    ExportConflict,
    ImportNotFound,
    ImportConflict,
    PolicyNotFound,
    GlobalTableNotFound,
    ExpiredIterator,
    TrimmedDataAccess,
    /// The outcome of a write is unknown, or the server itself has failed.
    InternalServerError,
    /// The request had no effect, and a retry may succeed.
    ServiceUnavailable,
}

impl Exception {
    fn type_name(self) -> String {
        let service = "com.amazonaws.dynamodb.v20120810";
        let (namespace, suffix) = match self {
            Self::Serialization
            | Self::UnknownOperation
            | Self::MissingAuthenticationToken
            | Self::IncompleteSignature
            | Self::UnrecognizedClient
            | Self::InvalidSignature
            | Self::ExpiredToken
            | Self::AccessDenied => ("com.amazon.coral.service", "Exception"),
            Self::Throttling => ("com.amazon.coral.availability", "Exception"),
            Self::Validation => ("com.amazon.coral.validate", "Exception"),
            Self::InternalServerError | Self::ServiceUnavailable => (service, ""),
            _ => (service, "Exception"),
        };
        format!("{namespace}#{self:?}{suffix}")
    }

    fn status(self) -> u16 {
        match self {
            Self::InternalServerError => 500,
            Self::ServiceUnavailable => 503,
            _ => 400,
        }
    }
}

/// An exception with its message, from which the error response is built.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Error {
    pub(crate) exception: Exception,
    pub(crate) cause: ErrorCause,
    pub(crate) message: String,
    /// An additional JSON member of the response: its name and its encoded value.
    pub(crate) member: Option<(&'static str, Vec<u8>)>,
    /// The minimum time for which the client's SDK should wait before it retries, or 0 for no such hint. See
    /// [`Response::retry_after_millis`].
    pub(crate) retry_after_millis: u32,
}

impl Error {
    pub(crate) fn new(exception: Exception, message: impl Into<String>) -> Error {
        let mut message = message.into();
        message.truncate(message.floor_char_boundary(MESSAGE_BYTES_MAX));
        Error { exception, cause: ErrorCause::Other, message, member: None, retry_after_millis: 0 }
    }

    pub(crate) fn validation(message: impl Into<String>) -> Error {
        Error::new(Exception::Validation, message)
    }

    pub(crate) fn invalid_parameter(detail: impl Display) -> Error {
        Error::validation(format!("One or more parameter values were invalid: {detail}"))
    }

    pub(crate) fn serialization(message: impl Display) -> Error {
        Error::new(Exception::Serialization, message.to_string())
    }

    /// The error for a DynamoDB feature that Forebay lacks.
    pub(crate) fn unsupported(what: impl Display) -> Error {
        Error::validation(format!("Forebay does not support {what}"))
    }

    pub(crate) fn update_too_large() -> Error {
        Error::validation("Item size to update has exceeded the maximum allowed size")
    }

    pub(crate) fn not_found() -> Error {
        Error::new(Exception::ResourceNotFound, "Requested resource not found")
    }

    /// The value of the `Code` field that reports this error for a single request within a batch or a transaction.
    pub(crate) fn code(&self) -> String {
        match self.exception {
            Exception::Validation | Exception::Serialization => "ValidationError".to_owned(),
            // `ThrottlingError` is the DynamoDB code which says that this part of the batch or transaction had no
            // effect, and may be retried.
            Exception::Throttling | Exception::ServiceUnavailable => "ThrottlingError".to_owned(),
            other => format!("{other:?}"),
        }
    }

    /// Encodes the error as the JSON object that reports the failure of a single request within a batch or a
    /// transaction: a `BatchStatementError` or a `CancellationReason`.
    pub(crate) fn to_member_error(&self) -> ObjectWriter {
        let mut object = ObjectWriter::new();
        object.string("Code", &self.code());
        object.string("Message", &self.message);
        if let Some(("Item", item)) = &self.member {
            object.member("Item").extend_from_slice(item);
        }
        object
    }

    /// Builds the error response for a denied request, and attaches the details of the denial: the access key's name
    /// (`key`), the operation and the table. `target` is the request's `X-Amz-Target` header, which names the
    /// operation.
    pub(crate) fn denial(&self, key: Option<&str>, target: &str, table: &str) -> Response {
        let action = target.rsplit('.').next().unwrap_or_default().to_owned();
        let (key, table) = (key.map(str::to_owned), table.to_owned());
        let denial = Denial { key, unverified_id: None, action, table, reason: self.code() };
        Response { denial: Some(Box::new(denial)), ..self.response() }
    }

    pub(crate) fn response(&self) -> Response {
        let mut body = ObjectWriter::new();
        body.string("__type", &self.exception.type_name());
        // For these exceptions, DynamoDB names the JSON field `Message` instead of `message`.
        let is_capital = matches!(
            self.exception,
            Exception::Serialization
                | Exception::AccessDenied
                | Exception::TransactionCanceled
                | Exception::TransactionInProgress
                | Exception::IdempotentParameterMismatch
        );
        body.string(if is_capital { "Message" } else { "message" }, &self.message);
        if let Some((name, json)) = &self.member {
            body.member(name).extend_from_slice(json);
        }
        let response = Response::json(self.exception.status(), body.finish());
        Response { retry_after_millis: self.retry_after_millis, ..response }
    }
}

/// Capitalises the first letter of an error message from the core crate. That crate's messages have DynamoDB's wording,
/// but begin in lower case.
pub(crate) fn capitalized(message: impl Display) -> String {
    let mut message = message.to_string();
    if let Some(first) = message.get_mut(..1) {
        first.make_ascii_uppercase();
    }
    message
}
