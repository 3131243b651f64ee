//! A client of the DynamoDB API and its streams, for `copy` and `trigger`.
//!
//! | module | job |
//! |---|---|
//! | `credentials` | keys and regions, as the AWS CLI finds them |
//! | [`endpoint`] | signed requests with retries |
//! | [`stream`] | a stream's shards and records |

mod credentials;
pub(crate) mod endpoint;
pub(crate) mod stream;

use forebay_server::exit::{Exit, Failure};
use serde_json::Value;

pub(crate) type Result<T> = std::result::Result<T, Failure>;

pub(crate) fn usage(message: impl Into<String>) -> Failure {
    Failure::new(Exit::Usage, message)
}

/// The elements of a list that may be absent.
pub(crate) fn elements(list: &Value) -> impl Iterator<Item = &Value> {
    list.as_array().into_iter().flatten()
}
