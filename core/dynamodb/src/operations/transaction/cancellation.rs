//! `TransactionCanceledException`, with a reason for each member.

use forebay_core::message::ErrorCause;
use forebay_core::message::transact::Reason;

use crate::error::{Error, Exception, Result};
use crate::json::ObjectWriter;
use crate::native;

/// The exception for these errors, by position.
pub(crate) fn error(reasons: Vec<Option<Error>>) -> Error {
    let code = |reason: &Option<Error>| reason.as_ref().map_or("None".to_owned(), Error::code);
    let codes: Vec<String> = reasons.iter().map(code).collect();
    let json = |reason: &Option<Error>| match reason {
        Some(error) => error.to_member_error().finish(),
        None => {
            let mut none = ObjectWriter::new();
            none.string("Code", "None");
            none.finish()
        }
    };
    let list = reasons.iter().map(json).collect::<Vec<_>>().join(&b',');
    Error {
        // Clients parse this list, so it is never cut.
        message: format!(
            "Transaction cancelled, please refer cancellation reasons for specific reasons [{}]",
            codes.join(", ")
        ),
        member: Some(("CancellationReasons", [b"[", &list[..], b"]"].concat())),
        ..Error::new(Exception::TransactionCanceled, "")
    }
}

pub(super) fn of_reason(reason: Reason) -> Error {
    match reason {
        Reason::ConditionFailed(item) => native::condition_failed(item.as_deref()),
        Reason::Conflict | Reason::OwnToken => native::conflict(),
        Reason::Invalid(failure) => native::exception(&failure, None, String::new),
    }
}

/// The results of the members' checks against their tables. Any failure cancels the transaction.
pub(super) fn unless_invalid<T>(checked: impl Iterator<Item = Result<T>>) -> Result<Vec<T>> {
    let (mut values, mut reasons) = (Vec::new(), Vec::new());
    for result in checked {
        match result.map(|value| values.push(value)) {
            // As in DynamoDB, an empty key fails the request instead of cancelling it.
            Err(error) if error.cause == ErrorCause::EmptyKey => return Err(error),
            result => reasons.push(result.err()),
        }
    }
    if values.len() == reasons.len() { Ok(values) } else { Err(error(reasons)) }
}
