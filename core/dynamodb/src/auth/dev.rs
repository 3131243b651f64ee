//! The callers of `forebay dev`, which verifies no signature. With `--policy`, every key and session has that policy.
//! The tables' own policies bind all callers.

use std::sync::Arc;

use forebay_policy::Policy;

use super::decision::{Caller, Principal};
use super::{Directory, Grants, KeyInfo, RetryIds, Rights, SessionKeys, Verifier};
use crate::http::Request;

/// The access key id that the policy does not bind, with which a test suite creates its tables.
const UNBOUND_KEY_ID: &str = "admin";
const POLICY_NAME: &str = "--policy";

impl Directory {
    /// A directory without keys or roles, whose sessions anyone can seal.
    pub(crate) fn of_dev() -> Directory {
        let keys = SessionKeys {
            cluster: "dev".to_owned(),
            rotated_unix_seconds: 0,
            secrets: vec!["dev".into()],
        };
        let mut directory = Directory::default();
        directory.session_keys = Some(keys);
        directory
    }
}

impl Caller<'static> {
    /// A key with this name, whose only permissions are those of the policy. Explanations call the policy `label`.
    #[must_use]
    pub fn with_policy(name: &str, label: &str, policy: &Arc<Policy>) -> Caller<'static> {
        Caller::owned(principal(name, None, Some((label, policy))), None)
    }
}

impl<'a> Caller<'a> {
    /// Whether any policy can bear on the request. Most have none, and save the work of making a caller.
    pub(crate) fn is_needed_in_dev(request: &Request, stored: &Verifier) -> bool {
        !stored.directory.resources.policies.is_empty()
            || super::verifier::token(request).is_some()
            || request.target.ends_with(".PutResourcePolicy")
    }

    /// The sender of a request, as the request names it. If `stored` has a key or role of that name, a table's policy
    /// takes the sender for it.
    pub(crate) fn of_dev(
        request: &Request,
        policy: Option<&Arc<Policy>>,
        stored: &'a Verifier,
    ) -> Caller<'a> {
        let (id, token) = (request.key_id().unwrap_or_default(), super::verifier::token(request));
        let mut principal = principal(&id, token, policy.map(|it| (POLICY_NAME, it)));
        let namesake = match &principal.session {
            Some(session) => stored.directory.role(&session.0.role),
            None => stored.directory.key(&id),
        };
        if let Some(namesake) = namesake {
            principal.id.clone_from(&namesake.principal.id);
        }
        Caller::owned(principal, Some(&stored.directory.resources))
    }
}

fn principal(id: &str, token: Option<&str>, policy: Option<(&str, &Arc<Policy>)>) -> Principal {
    let (mut directory, mut grants) = (Directory::of_dev(), Grants::default());
    let mut rights = Rights::default();
    match policy.filter(|_| id != UNBOUND_KEY_ID) {
        Some((label, policy)) => {
            directory.add_policy(label, 0, Arc::clone(policy));
            grants.policies.push(label.to_owned());
        }
        None => [rights.read, rights.write, rights.admin] = [(); 3].map(|()| vec!["*".to_owned()]),
    }
    let session = token.and_then(|it| directory.session_keys.as_ref()?.unseal(it));
    let (id, name, retry_ids) = (id.to_owned(), id.to_owned(), RetryIds::Auto);
    match session {
        Some((claims, _)) => {
            Principal { rights, ..directory.role_session(claims, &grants, retry_ids) }
        }
        None => directory
            .user(&KeyInfo { id, name, created_unix_seconds: 0, rights, retry_ids }, &grants),
    }
}
