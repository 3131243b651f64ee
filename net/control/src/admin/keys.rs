//! The admin commands that manage access keys.

use forebay_core::message::{ArchivedAdminReply, Kind};
use forebay_dynamodb::auth::AccessKey;
use serde::{Deserialize, Serialize};

use super::AdminAnswer;
use crate::frame::Frame;

/// A command about the access keys of the DynamoDB API. All of these commands are idempotent.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum KeyCommand {
    /// Stores a new key.
    Create(Box<AccessKey>),
    /// Removes a key.
    Revoke {
        /// The key's id.
        id: String,
    },
    /// Sets whether routers recognise retries of the writes that are signed with one access key. Routers recognise a
    /// retry by the invocation id, which an AWS SDK repeats in every attempt of a request.
    SetRetryIds {
        /// The key's id.
        id: String,
        /// The new setting.
        retry_ids: forebay_dynamodb::auth::RetryIds,
    },
    /// Lists the keys without their secrets.
    List,
    /// Reports the ids of keys that have just signed requests. Only routers send it.
    Used(Vec<String>),
    /// Lists the keys' last uses.
    LastUses,
    /// Returns the keys with their secrets. Requires a node's certificate. MemDS servers serve it with `after`.
    Fetch {
        /// The revision of the key list that the caller already has.
        revision: Option<u64>,
        /// If set, requests the changes after this revision of the access list (all access keys, roles, policies and
        /// issuers), instead of the key list.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        after: Option<u64>,
    },
}

/// The error message for a [`KeyCommand::Fetch`] without a node's certificate.
pub const SECRETS_DENIED: &str = "secret keys are sent only to a node's certificate";

/// The response to a [`KeyCommand::Fetch`] without `after`, with which a canary finds its own key.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct KeyList {
    /// The revision of the list of keys.
    pub revision: u64,
    /// Always 0. The canaries of release 0.5.0 require the field.
    pub age_millis: u64,
    /// None if the caller already has this revision, or if the leader cannot decrypt the keys' secrets.
    pub keys: Option<Vec<AccessKey>>,
}

impl AdminAnswer {
    /// Decodes the admin response in `frame`. None if the frame holds anything else, such as an error.
    pub fn in_frame(frame: &Frame<'_>) -> Option<AdminAnswer> {
        let is_answer = frame.kind == Kind::AdminReply as u16;
        let reply = frame.message::<ArchivedAdminReply<'_>>().filter(|_| is_answer)?;
        AdminAnswer::from_json(&reply.answer).ok()
    }
}
