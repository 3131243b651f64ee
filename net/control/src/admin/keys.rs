//! The commands about access keys, and the list of keys that servers before cluster version 17 poll.

use std::collections::BTreeSet;

use forebay_core::message::{ArchivedAdminReply, Kind};
use forebay_dynamodb::auth::{AccessKey, AccessList};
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
    /// Changes whether the SDKs' invocation ids identify a key's retried writes. Since cluster version 17.
    SetRetryIds {
        /// The key's id.
        id: String,
        /// The new setting.
        retry_ids: forebay_dynamodb::auth::RetryIds,
    },
    /// Lists the keys without their secrets.
    List,
    /// Returns the keys with their secrets. Requires a node's certificate. MemDS servers also serve this command.
    Fetch {
        /// The revision of the key list that the caller already has.
        revision: Option<u64>,
        /// Asks for the changes of the access list that follow this revision instead. An older server ignores it.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        after: Option<u64>,
    },
}

/// The error message for a [`KeyCommand::Fetch`] without a node's certificate.
pub const SECRETS_DENIED: &str = "secret keys are sent only to a node's certificate";

/// The response to [`KeyCommand::Fetch`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct KeyList {
    /// The revision of the list of keys.
    pub revision: u64,
    /// How long ago the system group's leader confirmed this revision.
    pub age_millis: u64,
    /// The keys. None if the caller has this revision, or if the leader cannot unwrap the secrets.
    pub keys: Option<Vec<AccessKey>>,
    /// A revision and the ids of its keys, from a leader that cannot unwrap the secrets. A key of an earlier revision
    /// that is missing here was revoked.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub remaining: Option<(u64, BTreeSet<String>)>,
    /// Whether the drives of all nodes are encrypted. The flag changes only with the revision.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub drives_encrypted: bool,
}

impl KeyList {
    /// The current list, for a caller that has the revision `known`.
    pub fn since(known: Option<u64>, revision: u64, keys: &[AccessKey]) -> KeyList {
        KeyList {
            revision,
            age_millis: 0,
            keys: (known != Some(revision)).then(|| keys.to_vec()),
            remaining: None,
            drives_encrypted: false,
        }
    }

    /// Like [`KeyList::since`], for keys whose secrets are wrapped.
    pub fn without_secrets(known: Option<u64>, revision: u64, keys: &[AccessKey]) -> KeyList {
        let ids = keys.iter().map(|key| key.info.id.clone());
        let remaining = (known != Some(revision)).then(|| (revision, ids.collect()));
        KeyList { remaining, ..KeyList::since(Some(revision), revision, keys) }
    }

    /// The keys of an access list that a caller without policies may have. `revision` changes with the list.
    pub fn undeniable(known: Option<u64>, revision: u64, list: &AccessList) -> KeyList {
        let keys = if known == Some(revision) { Vec::new() } else { list.undeniable_keys() };
        match list.lacks_secrets() {
            true => KeyList::without_secrets(known, revision, &keys),
            false => KeyList::since(known, revision, &keys),
        }
    }
}

impl AdminAnswer {
    /// Decodes a response. None if the frame is anything else, such as an error.
    pub fn in_frame(frame: &Frame<'_>) -> Option<AdminAnswer> {
        let is_answer = frame.kind == Kind::AdminReply as u16;
        let reply = frame.message::<ArchivedAdminReply<'_>>().filter(|_| is_answer)?;
        AdminAnswer::from_json(&reply.answer).ok()
    }
}
