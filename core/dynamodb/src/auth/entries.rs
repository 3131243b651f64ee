//! The entries of the [access list](super::AccessList). The system group and the archive store this JSON.

use std::collections::BTreeMap;

use forebay_core::keyring::is_wrapped;
use serde::{Deserialize, Serialize};

use super::{AccessKey, Secret};

/// The longest session.
pub const SESSION_SECONDS_MAX: u64 = 12 * 3600;

/// Something that routers need to decide on requests.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Entry {
    /// An access key.
    Key(AccessKey, Grants),
    /// A policy that keys and roles can have.
    Policy(NamedPolicy),
    /// A role.
    Role(Role, Grants),
    /// An OIDC issuer.
    Issuer(Issuer),
    /// The policy of a table, or of its streams.
    Resource(ResourcePolicy),
    /// The keys that seal sessions.
    SessionKeys(SessionKeys),
    /// The tags of a table.
    Tags(TableTags),
}

/// A copy of a table's tags, for `aws:ResourceTag`. It follows the table's settings, and is never archived.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TableTags {
    /// The table's name.
    pub table: String,
    /// The table's id. Another table with the same name has other tags.
    pub id: u64,
    /// The values, by key.
    pub tags: BTreeMap<String, String>,
    /// Set if the table is deleted, and only its streams are left. `table` then is a name that no table can have.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub deleted: Option<Box<DeletedStreams>>,
}

/// The streams of a deleted table, which stay under its last policy and tags.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DeletedStreams {
    /// The name that the table had.
    pub table: String,
    /// The streams' labels.
    pub labels: Vec<String>,
    /// The streams' resource policy.
    pub policy: Option<Document>,
}

/// What an operator has attached to a key or a role.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Grants {
    /// The names of policies. An attached policy cannot be deleted, so no other can take its name.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub policies: Vec<String>,
    /// The values of `aws:PrincipalTag`.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub tags: BTreeMap<String, String>,
}

/// As in `policies a,b; tags c=d`.
impl std::fmt::Display for Grants {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let tags = Vec::from_iter(self.tags.iter().map(|(key, value)| format!("{key}={value}")));
        let parts = [("policies", &self.policies), ("tags", &tags)]
            .into_iter()
            .filter(|it| !it.1.is_empty());
        f.write_str(
            &Vec::from_iter(parts.map(|(kind, all)| format!("{kind} {}", all.join(","))))
                .join("; "),
        )
    }
}

/// An identity policy.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NamedPolicy {
    /// The revision at which the policy was created. A session binds its `PolicyArns` to this id.
    pub id: u64,
    /// The operator's name for the policy.
    pub name: String,
    /// The policy's text.
    pub document: Document,
}

/// A policy's text, and what the system group found in it when it was stored.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Document {
    /// The JSON, as its author wrote it.
    pub text: String,
    /// Whether a statement denies something.
    pub has_deny: bool,
    /// The id of each `user/NAME` and `role/NAME` among the principals. A later holder of a name has another id.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub principals: BTreeMap<String, String>,
}

/// A role, which sessions assume.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Role {
    /// A random id, which sessions and policies bind to.
    pub id: String,
    /// The operator's name for the role.
    pub name: String,
    /// Who may assume the role.
    pub trust: Document,
    /// The longest session that a caller may ask for.
    pub session_seconds_max: u64,
}

/// An OIDC issuer, whose tokens can be exchanged for sessions.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Issuer {
    /// A number that the system group's leader assigns. Sessions name it, so an issuer that is deleted and added again
    /// does not revive them.
    pub id: u64,
    /// The claim `iss` of its tokens.
    pub url: String,
    /// Its public keys, as a JWK set.
    pub keys: String,
    /// Where the keys are refreshed from. None if they came from a file.
    pub source: Option<KeySource>,
}

/// The HTTPS URL of an issuer's JWK set.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct KeySource {
    /// The URL.
    pub url: String,
    /// The CA certificates to trust for the URL, in PEM. None for the system's.
    pub authority: Option<String>,
}

/// The policy of a table and its indexes, or of all its streams.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ResourcePolicy {
    /// What the policy is attached to.
    pub resource: Resource,
    /// The table that has the policy. Another table with the same name does not inherit it.
    pub owner: Owner,
    /// The policy's text.
    pub document: Document,
    /// The `RevisionId` of the API.
    pub revision_id: u64,
}

/// A table, or all its streams.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Resource {
    /// The table's name.
    pub table: String,
    /// Whether the table's streams are meant.
    pub is_stream: bool,
}

impl ResourcePolicy {
    /// The attribute, beside the settings of a new table, with the revision of the policy that its creator has stored.
    pub const REVISION_ATTRIBUTE: &str = "policy_revision";
}

/// The table that a [`ResourcePolicy`] belongs to.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Owner {
    /// The table with this id.
    Table(u64),
    /// The table that is created under the name before this Unix time in milliseconds. A policy is stored before its
    /// table, so that the table is never without it.
    Awaited(u64),
}

/// The keys that seal sessions. They are never archived or restored.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SessionKeys {
    /// The cluster's id, which every token names.
    pub cluster: String,
    /// When the newest key was stored.
    pub rotated_unix_seconds: u64,
    /// The newest key, and then its predecessor.
    pub secrets: Vec<Secret>,
}

impl Resource {
    /// The name of the resource's entry.
    #[must_use]
    pub fn entry_name(&self) -> String {
        format!("table/{}{}", self.table, if self.is_stream { "/stream" } else { "" })
    }
}

impl Issuer {
    /// How policies name the issuer with this URL.
    #[must_use]
    pub fn name_of(url: &str) -> String {
        url.strip_prefix("https://").unwrap_or(url).trim_end_matches('/').to_lowercase()
    }
}

impl Entry {
    /// The name of the entry with the [`SessionKeys`].
    pub const SESSION_KEYS: &str = "sessions";

    /// How the names of [`TableTags`] begin.
    pub const TAGS: &str = "tags/";

    /// The entry's name in the list: its kind, a slash, and a key's id or another entry's name.
    #[must_use]
    pub fn name(&self) -> String {
        match self {
            Entry::Key(key, _) => format!("key/{}", key.info.id),
            Entry::Policy(policy) => format!("policy/{}", policy.name),
            Entry::Role(role, _) => format!("role/{}", role.name),
            Entry::Issuer(issuer) => format!("issuer/{}", Issuer::name_of(&issuer.url)),
            Entry::Resource(policy) => policy.resource.entry_name(),
            Entry::SessionKeys(_) => Entry::SESSION_KEYS.to_owned(),
            Entry::Tags(tags) => format!("{}{}", Entry::TAGS, tags.table),
        }
    }

    /// What is attached to a key or a role.
    #[must_use]
    pub fn grants(&self) -> Option<&Grants> {
        if let Entry::Key(_, grants) | Entry::Role(_, grants) = self { Some(grants) } else { None }
    }

    /// The entry's secrets.
    #[must_use]
    pub fn secrets(&self) -> &[Secret] {
        match self {
            Entry::Key(key, _) => std::slice::from_ref(&key.secret),
            Entry::SessionKeys(keys) => &keys.secrets,
            _ => &[],
        }
    }

    /// The entry's secrets, and the owner that they are wrapped for.
    pub fn secrets_mut(&mut self) -> (&str, &mut [Secret]) {
        match self {
            Entry::Key(key, _) => (&key.info.id, std::slice::from_mut(&mut key.secret)),
            Entry::SessionKeys(keys) => (Entry::SESSION_KEYS, &mut keys.secrets),
            _ => ("", &mut []),
        }
    }

    /// Whether a secret is still wrapped, because the system group's leader lacks the cluster key.
    #[must_use]
    pub fn lacks_secret(&self) -> bool {
        self.secrets().iter().any(|it| is_wrapped(it.expose()))
    }
}
