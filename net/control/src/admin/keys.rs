//! The admin commands that manage access keys, and `KeyList`. Before cluster version 17, routers and MemDS servers poll
//! for that list to keep their copy of the access keys current.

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
    /// Returns the keys with their secrets. Requires a node's certificate. MemDS servers also serve this command.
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

/// The response to [`KeyCommand::Fetch`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct KeyList {
    /// The revision of the list of keys.
    pub revision: u64,
    /// How long ago the system group's leader last confirmed that `revision` is the current revision, in milliseconds.
    pub age_millis: u64,
    /// The access keys. None if the caller already has this revision, or if the leader cannot decrypt the keys'
    /// secrets.
    pub keys: Option<Vec<AccessKey>>,
    /// A revision, and the ids of all access keys that exist at that revision. A leader sends this instead of `keys` if
    /// it cannot decrypt the secrets. The caller can then still detect revocations: a key that it has from an earlier
    /// revision was revoked if its id is not in the set.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub remaining: Option<(u64, BTreeSet<String>)>,
    /// Whether the drives of all nodes are encrypted. The flag changes only when `revision` changes too.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub drives_encrypted: bool,
}

impl KeyList {
    /// Builds the response for a caller that already has the revision `known`. The response omits the keys if `known`
    /// is the current `revision`.
    pub fn since(known: Option<u64>, revision: u64, keys: &[AccessKey]) -> KeyList {
        KeyList {
            revision,
            age_millis: 0,
            keys: (known != Some(revision)).then(|| keys.to_vec()),
            remaining: None,
            drives_encrypted: false,
        }
    }

    /// Like [`KeyList::since`], but for a server that cannot decrypt the keys' secrets. The response lists only the
    /// keys' ids, in `remaining`.
    pub fn without_secrets(known: Option<u64>, revision: u64, keys: &[AccessKey]) -> KeyList {
        let ids = keys.iter().map(|key| key.info.id.clone());
        let remaining = (known != Some(revision)).then(|| (revision, ids.collect()));
        KeyList { remaining, ..KeyList::since(Some(revision), revision, keys) }
    }

    /// Builds the response for a server of an older release, which does not evaluate policies. Such a server would
    /// ignore a policy's denials, so the response has only those access keys of `list` to which no policy could deny
    /// anything. `known` is the revision that the server already has. `revision` must change whenever `list` changes.
    pub fn undeniable(known: Option<u64>, revision: u64, list: &AccessList) -> KeyList {
        let keys = if known == Some(revision) { Vec::new() } else { list.undeniable_keys() };
        match list.lacks_secrets() {
            true => KeyList::without_secrets(known, revision, &keys),
            false => KeyList::since(known, revision, &keys),
        }
    }
}

impl AdminAnswer {
    /// Decodes the admin response in `frame`. None if the frame holds anything else, such as an error.
    pub fn in_frame(frame: &Frame<'_>) -> Option<AdminAnswer> {
        let is_answer = frame.kind == Kind::AdminReply as u16;
        let reply = frame.message::<ArchivedAdminReply<'_>>().filter(|_| is_answer)?;
        AdminAnswer::from_json(&reply.answer).ok()
    }
}
