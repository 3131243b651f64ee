//! The [`Policy`]: which certificates are restricted or revoked. The shards enforce the policy, also for clients that
//! connect through a router.
//!
//! Shard 0 of each node polls the system group's leader for the policy, and forwards it to the node's other shards. The
//! other shards also poll, less often, in case shard 0 fails. The node saves the policy in the file `rights`, for its
//! next start. Routers get the policy by polling a shard.
//!
//! A router connects to the shards with a node's certificate, so a shard cannot see which client sent a forwarded
//! request. The router therefore *tags* a request with its client's identity, if the request is audited or the client
//! may be restricted. The [`Tag`](forebay_core::message::Tag) travels in the request's envelope.
//!
//! **Rule (no right until granted).** A certificate with the mark [`NEEDS_GRANT`](forebay_wire::tls::NEEDS_GRANT) has
//! only the rights that the policy gives its name. A router repeats the mark in its tags.

use std::collections::BTreeMap;

use forebay_core::message::Tag;
use forebay_core::time::Nanos;
use forebay_dynamodb::auth::{KeyInfo, Rights, check_pattern};
use forebay_wire::tls::{REGION_PREFIX, Role};
use serde::{Deserialize, Serialize};

use crate::audit::Sender;

/// The error for a revoked certificate.
pub const REVOKED: &str = "the certificate is revoked; ask an operator for one with another name";
/// The name of the client certificate with which operators use tables.
pub const OPERATORS_CLIENT: &str = "client.client";
/// A server refuses applications once it has reached neither the system group's leader nor most nodes for this long.
pub const CUT_OFF_NANOS: u64 = 10 * Nanos::PER_SECOND;
/// The last word of the tag of a client whose certificate needs a grant.
const TAG_MARK: &str = " needs-grant";
/// The number of revoked access keys that a policy remembers.
const REVOKED_KEYS_MAX: usize = 1024;
/// The maximum length of a certificate name, which is that of a DNS name.
const NAME_BYTES_MAX: usize = 253;

/// An operator's restriction or revocation of all certificates that carry a given name.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Limit {
    /// The certificates have only these rights.
    Restricted(Rights),
    /// The certificates cannot connect.
    Revoked,
}

impl std::fmt::Display for Limit {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Limit::Restricted(rights) if *rights == Rights::default() => f.write_str("no rights"),
            Limit::Restricted(rights) => write!(f, "{rights}"),
            Limit::Revoked => f.write_str("revoked"),
        }
    }
}

/// The restrictions and revocations of certificates. The system group, the archive and every node store this JSON.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Policy {
    /// The policy's version number, which grows with every change. It is at least the wall-clock time of the change, in
    /// Unix milliseconds. The policy of a recreated cluster thus has a higher revision than the previous cluster's
    /// policy. That matters to routers that have cached the previous policy, because they accept only a higher
    /// revision.
    pub revision: u64,
    /// The limits by certificate name, such as `client.shop`. Any other certificate has no rights if it needs a
    /// grant, and otherwise all rights of its role.
    pub certificates: BTreeMap<String, Limit>,
    /// The id and creation time of the access keys that were revoked last, oldest revocation first. Every node stores the
    /// policy, so these revocations outlast a recovery of the system group from an outdated replica or archive.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub revoked_keys: Vec<(String, u64)>,
}

impl Policy {
    /// Returns the restriction or revocation of the certificates with the name `identity`. None if they have neither.
    pub fn limit(&self, identity: &str) -> Option<&Limit> {
        self.certificates.get(identity)
    }

    /// Encodes the policy as JSON, the form in which it is sent to other nodes and saved in the data directory.
    #[must_use]
    pub fn to_json(&self) -> Vec<u8> {
        serde_json::to_vec(self).expect("plain data serializes")
    }

    /// Parses the result of [`Policy::to_json`].
    pub fn from_json(json: &[u8]) -> serde_json::Result<Policy> {
        serde_json::from_slice(json)
    }

    /// Returns a copy of the policy in which the certificate `name` has the given `limit`, or no limit for None. The
    /// result is `Ok(None)` if the name already has that limit. `unix_millis` is the current time, for the new
    /// revision.
    pub fn with(
        &self,
        name: &str,
        limit: Option<Limit>,
        unix_millis: u64,
    ) -> Result<Option<Policy>, String> {
        check_name(name)?;
        match (self.limit(name), &limit) {
            (old, new) if old == new.as_ref() => return Ok(None),
            (Some(Limit::Revoked), _) => {
                return Err(format!(
                    "{name} is revoked permanently; issue a certificate with another name"
                ));
            }
            (_, Some(Limit::Restricted(_))) if !name.starts_with(Role::Client.prefix()) => {
                return Err("only a client's certificate can have rights by table".to_owned());
            }
            (_, Some(Limit::Restricted(Rights { read, write, admin }))) => {
                read.iter().chain(write).chain(admin).try_for_each(|it| check_pattern(it))?;
            }
            _ => {}
        }
        let mut certificates = self.certificates.clone();
        match limit {
            Some(limit) => certificates.insert(name.to_owned(), limit),
            None => certificates.remove(name),
        };
        Ok(Some(Policy { certificates, ..self.next(unix_millis) }))
    }

    /// Returns a copy of the policy that remembers the revocation of `key`. None if this one does.
    #[must_use]
    pub fn with_revoked_key(&self, key: &KeyInfo, unix_millis: u64) -> Option<Policy> {
        let (mut next, key) = (self.next(unix_millis), (key.id.clone(), key.created_unix_seconds));
        if next.revoked_keys.contains(&key) {
            return None;
        }
        next.revoked_keys.push(key);
        next.revoked_keys.drain(..next.revoked_keys.len().saturating_sub(REVOKED_KEYS_MAX));
        Some(next)
    }

    fn next(&self, unix_millis: u64) -> Policy {
        Policy { revision: unix_millis.max(self.revision + 1), ..self.clone() }
    }
}

/// Whether the identity is an operator's or a node's, which even a cut-off server serves.
pub fn is_always_served(identity: &str) -> bool {
    identity == OPERATORS_CLIENT
        || [Role::Operator, Role::Node].iter().any(|role| identity.starts_with(role.prefix()))
}

/// Whether a policy can restrict or revoke this identity. That is true of the name of a client, an operator or a
/// region, but not of a node.
pub fn is_revocable(identity: &str) -> bool {
    [Role::Client.prefix(), Role::Operator.prefix(), REGION_PREFIX]
        .iter()
        .any(|prefix| identity.strip_prefix(prefix).is_some_and(|name| !name.is_empty()))
}

/// Checks that the certificates with this name can be restricted or revoked.
///
/// # Errors
/// The name is a node's, or is malformed. The message tells the operator what to do instead.
pub fn check_name(name: &str) -> Result<(), &'static str> {
    if name.starts_with(Role::Node.prefix()) {
        return Err("a node's certificate cannot be restricted or revoked; rotate the CA instead");
    }
    let is_valid = name.bytes().all(|it| it.is_ascii_alphanumeric() || b"-._".contains(&it));
    match is_valid && is_revocable(name) && name.len() <= NAME_BYTES_MAX {
        true => Ok(()),
        false => Err(
            "expected client.NAME, operator.NAME or region.NAME, as in `forebay certs DIR --list`",
        ),
    }
}

/// An admin command that reads or changes the certificate policy. Each command is idempotent.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum RightsCommand {
    /// Replaces the restriction or revocation of all certificates that carry the given name. Only the shard that leads
    /// the system group accepts this command.
    Set {
        /// The name in the certificates.
        name: String,
        /// The new restriction or revocation. None removes the name from the policy.
        limit: Option<Limit>,
    },
    /// Reads the policy. Only the shard that leads the system group accepts this command.
    List,
    /// Reads the shard's local copy of the policy. The field is the revision that the sender already has. If the
    /// shard's copy is not newer, the response is only `Accepted`. Every shard accepts this command.
    Poll(u64),
    /// Reads the shard's [`Enforcement`]. Every shard accepts this command.
    Report,
    /// With true, lets a shard that is cut off serve applications until it reaches its cluster again, or restarts. Every
    /// shard accepts this command.
    ServeAlone(bool),
}

/// The response to [`RightsCommand::Report`].
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Enforcement {
    /// For how long the shard serves applications without further contact with its cluster. 0 if it is cut off.
    pub serves_millis: u64,
    /// The revision of the access keys that the router in the node's process uses. None if it has none.
    pub access_revision: Option<u64>,
    /// The client certificates that have used the shard with all rights during the last day, although the policy grants
    /// them none. Each has the seconds since its last use.
    pub unrestricted: BTreeMap<String, u64>,
}

/// Returns the text with which a router tags the requests that it forwards for `sender`: the sender's identity, a
/// space, its source address if known, and a mark if its certificate needs a grant.
#[must_use]
pub fn tag(sender: &Sender) -> String {
    let source = sender.source.map(|it| it.to_string()).unwrap_or_default();
    format!("{} {source}{}", sender.identity, if sender.needs_grant { TAG_MARK } else { "" })
}

/// Whether the certificate of a tag's client needs a grant.
#[must_use]
pub fn has_mark(tag: Tag<'_>) -> bool {
    tag.source().ends_with(TAG_MARK)
}

/// The address of a tag's client.
#[must_use]
pub fn source(tag: Tag<'_>) -> Option<std::net::SocketAddr> {
    tag.source().split(' ').next()?.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_tag_has_the_identity_and_the_source() {
        assert_eq!(tag(&Sender::new("key.a", "1.2.3.4:5".parse().ok())), "key.a 1.2.3.4:5");
        assert_eq!(tag(&Sender::new("key.a", None)), "key.a ");
        for address in [None, "[::1]:5".parse().ok()] {
            let marked = tag(&Sender { needs_grant: true, ..Sender::new("client.a", address) });
            assert_eq!((has_mark(Tag(&marked)), source(Tag(&marked))), (true, address));
        }
    }

    #[test]
    fn a_policy_has_fixed_json_and_rejects_invalid_changes() {
        let reads = |it: &str| {
            Some(Limit::Restricted(Rights { read: vec![it.to_owned()], ..Rights::default() }))
        };
        let policy = Policy::default().with("client.a", reads("a*"), 9).unwrap().unwrap();
        let policy = policy.with("client.b", Some(Limit::Revoked), 0).unwrap().unwrap();
        let json = r#"{"revision":10,"certificates":{"client.a":{"restricted":{"read":["a*"],"write":[],"admin":[]}},"client.b":"revoked"}}"#;
        assert_eq!(policy.to_json(), json.as_bytes());
        assert_eq!(policy.with("client.b", Some(Limit::Revoked), 0), Ok(None));
        for (name, limit, words) in [
            ("client.b", None, "permanently"),
            ("operator.a", reads("*"), "only a client"),
            ("node.a", Some(Limit::Revoked), "rotate the CA"),
            ("shop", Some(Limit::Revoked), "client.NAME"),
            ("client.a", reads("a b"), "a pattern"),
        ] {
            assert!(policy.with(name, limit, 0).unwrap_err().contains(words), "{name}");
        }
    }
}
