//! Verifies the SigV4 signatures of requests. A request is signed with an access key, or with the temporary credentials
//! of a session.

use std::collections::HashMap;
use std::sync::Arc;

use forebay_core::calendar;

use super::decision::{Caller, Origin, Principal};
use super::keys::is_key_id;
use super::signature::{SKEW_SECONDS_MAX, Signature};
use super::signing_key::SigningKey;
use super::{AccessKey, Change, Directory, Grants, Secret};
use crate::error::{Error, Exception, Result};
use crate::http::{Request, Response, split};
use crate::sts;

/// The most sessions (temporary credentials) that a verifier caches. For a session that is not cached, the verifier
/// must unseal the request's session token again, which verifies the token and recovers the session's secret.
const SESSIONS_MAX: usize = 4096;

/// Checks SigV4 signatures against the cluster's access keys and sessions.
#[derive(Default)]
pub struct Verifier {
    pub(super) directory: Directory,
    /// The cached sessions, by the access key id of their temporary credentials. Each value is the session token, and
    /// the credential that was unsealed from that token.
    sessions: HashMap<String, (String, Credential)>,
    /// See [`Verifier::take_used`].
    used: Vec<String>,
}

/// The secret of an access key or of a session, and the principal (the caller's identity) that owns the secret.
pub(super) struct Credential {
    secret: Secret,
    pub(super) principal: Arc<Principal>,
    /// The signing key for the credential scope of the last valid request. It is cached because deriving it takes four
    /// HMACs.
    signing_key: Option<Box<SigningKey>>,
    /// It has signed a valid request since the last [`Verifier::take_used`].
    is_used: bool,
}

impl std::fmt::Debug for Verifier {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.directory.fmt(f)
    }
}

/// The session token that a request carries.
pub(super) fn token(request: &Request) -> Option<&str> {
    const NAME: &str = "X-Amz-Security-Token";
    request.head.header(NAME).or_else(|| request.head.parameter(NAME))
}

impl Verifier {
    /// Creates a verifier that accepts exactly the access keys in `keys`. No policies are attached to those keys.
    #[must_use]
    pub fn new(keys: &[AccessKey]) -> Verifier {
        let mut verifier = Verifier::default();
        keys.iter().for_each(|key| verifier.directory.add_key(key, &Grants::default()));
        verifier
    }

    /// Applies changes of the cluster's access list, which holds the access keys, roles, policies and token issuers.
    /// Also empties the cache of sessions.
    pub fn apply(&mut self, changes: &[Change]) {
        self.directory.apply(changes.iter());
        self.sessions.clear();
    }

    /// The ids of the access keys that have signed a valid request since the last call.
    pub fn take_used(&mut self) -> Vec<String> {
        for id in &self.used {
            self.directory.keys.get_mut(id).into_iter().for_each(|key| key.signer.is_used = false);
        }
        std::mem::take(&mut self.used)
    }

    /// The number of access keys.
    #[must_use]
    pub fn key_count(&self) -> usize {
        self.directory.keys.len()
    }

    /// Verifies the signature of a DynamoDB API request, and returns the caller who signed the request. `Err` holds a
    /// finished HTTP response for the router to send. That response is a denial if the signature is invalid. If the
    /// request is a call of the Security Token Service (STS), this function executes the call, and `Err` holds its
    /// response.
    pub fn verify(
        &mut self,
        request: &Request,
        now_unix_seconds: u64,
    ) -> std::result::Result<Caller<'_>, Response> {
        let is_sts = sts::is_call(request);
        let signer =
            self.signer(request, if is_sts { "sts" } else { "dynamodb" }, now_unix_seconds);
        let signer = signer.map(|principal| Caller::new(principal, &self.directory.resources));
        if is_sts {
            let origin = Origin::of(request, now_unix_seconds);
            return Err(sts::respond(
                request,
                &self.directory,
                signer.map_err(Into::into),
                origin,
                false,
            ));
        }
        signer.map_err(|error| {
            let mut response = error.denial(None, &request.target, "");
            if let Some(denial) = &mut response.denial {
                denial.unverified_id = request.key_id().filter(|id| is_key_id(id));
            }
            response
        })
    }

    fn signer(
        &mut self,
        request: &Request,
        service: &str,
        now_unix_seconds: u64,
    ) -> Result<Arc<Principal>> {
        let signature = Signature::of(&request.head)?;
        let credential = match self.directory.keys.get_mut(signature.key_id) {
            Some(key) => &mut key.signer,
            None => self.session(signature.key_id, token(request), now_unix_seconds)?,
        };
        check_scope(&signature, service)?;
        credential.check(&signature, request, now_unix_seconds)?;
        let principal = Arc::clone(&credential.principal);
        if !std::mem::replace(&mut credential.is_used, true) && principal.session.is_none() {
            self.used.push(principal.id.clone());
        }
        Ok(principal)
    }

    fn session(
        &mut self,
        id: &str,
        token: Option<&str>,
        now_unix_seconds: u64,
    ) -> Result<&mut Credential> {
        let unknown = || {
            Error::new(
                Exception::UnrecognizedClient,
                "The security token included in the request is invalid.",
            )
        };
        let token = token.ok_or_else(unknown)?;
        if self.sessions.get(id).is_none_or(|it| it.0 != token) {
            let unsealed = self.directory.session_keys.as_ref().and_then(|it| it.unseal(token));
            let (claims, sealed) = unsealed.filter(|it| it.1.id == id).ok_or_else(unknown)?;
            let principal = self.directory.session(claims).ok_or_else(unknown)?;
            if self.sessions.len() >= SESSIONS_MAX {
                // The cache is full, so evict every second session. A `HashMap` iterates in random order, so a random
                // half is evicted.
                let mut keeps = false;
                self.sessions.retain(|_, _| {
                    keeps = !keeps;
                    keeps
                });
            }
            self.sessions
                .insert(sealed.id, (sealed.token, Credential::new(sealed.secret, principal)));
        }
        let (_, credential) =
            self.sessions.get_mut(id).expect("the session was just found or added");
        match credential
            .principal
            .session
            .as_ref()
            .is_some_and(|it| now_unix_seconds < it.0.expires)
        {
            true => Ok(credential),
            false => Err(Error::new(
                Exception::ExpiredToken,
                "The security token included in the request is expired",
            )),
        }
    }
}

impl Credential {
    pub(super) fn new(secret: Secret, principal: Principal) -> Credential {
        Credential { secret, principal: Arc::new(principal), signing_key: None, is_used: false }
    }

    fn check(
        &mut self,
        signature: &Signature<'_>,
        request: &Request,
        now_unix_seconds: u64,
    ) -> Result<()> {
        check_time(signature, now_unix_seconds)?;
        let is_valid = match &mut self.signing_key {
            Some(key) if key.scope == signature.scope => key.has_signed(signature, request),
            _ => {
                let mut key = SigningKey::new(&self.secret, signature.scope);
                let is_valid = key.has_signed(signature, request);
                if is_valid {
                    self.signing_key = Some(Box::new(key));
                }
                is_valid
            }
        };
        if !is_valid {
            return Err(invalid(
                "The request signature we calculated does not match the signature you provided. Check your AWS \
                 Secret Access Key and signing method. Consult the service documentation for details.",
            ));
        }
        Ok(())
    }
}

fn invalid(message: impl Into<String>) -> Error {
    Error::new(Exception::InvalidSignature, message)
}

/// Checks the date, service and terminator of the credential scope. Any region name is accepted, because the region in
/// a signature does not change how the cluster behaves.
fn check_scope(signature: &Signature<'_>, service: &str) -> Result<()> {
    let mut parts = split(signature.scope, b'/');
    if parts.next() != signature.timestamp.get(..8) {
        return Err(invalid(
            "Date in Credential scope does not match YYYYMMDD from ISO-8601 version of date from HTTP.",
        ));
    }
    if parts.nth(1) != Some(service) {
        return Err(invalid(format!(
            "Credential should be scoped to correct service: '{service}'."
        )));
    }
    match parts.next() {
        Some("aws4_request") => Ok(()),
        _ => Err(invalid("Credential should be scoped with a valid terminator: 'aws4_request'.")),
    }
}

fn check_time(signature: &Signature<'_>, now_unix_seconds: u64) -> Result<()> {
    let basic = |unix_seconds| calendar::utc(unix_seconds).replace(['-', ':'], "");
    let &Signature { timestamp, signed_unix_seconds, lifetime_seconds, .. } = signature;
    let earliest = now_unix_seconds.saturating_sub(lifetime_seconds);
    if signed_unix_seconds < earliest {
        let (earliest, now) = (basic(earliest), basic(now_unix_seconds));
        let lifetime = match lifetime_seconds % 60 {
            0 => format!("{} min.", lifetime_seconds / 60),
            _ => format!("{lifetime_seconds} sec."),
        };
        return Err(invalid(format!(
            "Signature expired: {timestamp} is now earlier than {earliest} ({now} - {lifetime})"
        )));
    }
    let latest = now_unix_seconds + SKEW_SECONDS_MAX;
    if signed_unix_seconds > latest {
        let (latest, now) = (basic(latest), basic(now_unix_seconds));
        return Err(invalid(format!(
            "Signature not yet current: {timestamp} is still later than {latest} ({now} + 15 min.)"
        )));
    }
    Ok(())
}
