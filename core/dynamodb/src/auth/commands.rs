//! The admin protocol's commands about the access list. All are idempotent.

use serde::{Deserialize, Serialize};

use super::{AccessKey, AccessPage, Entry, Grants, Issuer, Resource, Secret};

/// A command for the system group's leader.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum AccessCommand {
    /// Reads the changes that follow this revision, without their secrets.
    List(u64),
    /// Stores a new key together with its policies, so that the key is never without them.
    CreateKey(AccessKey, Grants),
    /// Creates a policy, or replaces its text.
    PutPolicy { name: String, text: String },
    /// Creates a role with this id, or changes the settings that are given.
    PutRole { id: String, name: String, trust: Option<String>, session_seconds_max: Option<u64> },
    /// Creates or replaces an issuer.
    PutIssuer(Issuer),
    /// Replaces an issuer's keys, if the issuer still has this source.
    RefreshIssuer(Issuer),
    /// Lists the issuers whose keys have a source.
    Sources,
    /// Changes the policies and tags of the key or role with this [entry name](Entry::name).
    Grant { to: String, add: Grants, detach: Vec<String>, untag: Vec<String> },
    /// Deletes the policy, role, issuer or resource policy with this [entry name](Entry::name).
    Delete(String),
    /// Offers a random key for sessions. The leader takes it if a role exists, and a rotation is due.
    OfferSessionKey(Secret),
    /// Stores an archived entry with the ids that it has, unless its name is in use.
    Restore(Entry),
    /// Reads a resource policy.
    GetResourcePolicy(Resource),
    /// Stores a resource policy. `expected` is the `ExpectedRevisionId`, and `is_new` says that the table is about to
    /// be created.
    PutResourcePolicy { resource: Resource, text: String, expected: Option<String>, is_new: bool },
    /// Deletes a resource policy, unless it has another revision.
    DeleteResourcePolicy { resource: Resource, revision_id: u64 },
}

/// The response to an [`AccessCommand`] that is not simply accepted or refused.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum AccessAnswer {
    /// A page of the list.
    Page(AccessPage),
    /// The response to [`AccessCommand::Sources`].
    Sources(Vec<Issuer>),
    /// A resource policy's text and revision, as they are after the command.
    ResourcePolicy(Option<(String, u64)>),
    /// The resource policy does not have the expected revision.
    OtherRevision,
    /// The resource policy's table does not exist.
    NoTable,
    /// The table that is about to be created exists.
    TableExists,
}

impl AccessCommand {
    /// The command's table, and its other names, for the audit log.
    #[must_use]
    pub fn summary(&self) -> (&str, String) {
        let streams = |it: &Resource| if it.is_stream { "streams" } else { "" }.to_owned();
        let detail = match self {
            Self::CreateKey(key, grants) => {
                format!("{} ({}): {} {grants}", key.info.name, key.info.id, key.info.rights)
            }
            Self::PutPolicy { name, .. } | Self::PutRole { name, .. } | Self::Delete(name) => {
                name.clone()
            }
            Self::PutIssuer(issuer) | Self::RefreshIssuer(issuer) => issuer.url.clone(),
            Self::Grant { to, add, detach, untag } => {
                format!(
                    "{to}: adds [{add}], detaches [{}], untags [{}]",
                    detach.join(","),
                    untag.join(",")
                )
            }
            Self::Restore(entry) => entry.name(),
            Self::GetResourcePolicy(resource)
            | Self::PutResourcePolicy { resource, .. }
            | Self::DeleteResourcePolicy { resource, .. } => {
                return (&resource.table, streams(resource));
            }
            Self::List(_) | Self::Sources | Self::OfferSessionKey(_) => String::new(),
        };
        ("", detail)
    }

    /// Whether the command changes nothing.
    #[must_use]
    pub fn is_read(&self) -> bool {
        matches!(self, Self::List(_) | Self::Sources | Self::GetResourcePolicy(_))
    }
}
