//! Verifies signatures against a list of access keys.

use std::collections::HashMap;

use forebay_core::calendar;
use hmac::{Hmac, KeyInit as _, Mac as _};
use sha2::Sha256;

use super::keys::is_key_id;
use super::signature::{ALGORITHM, SKEW_SECONDS_MAX, Signature};
use super::{AccessKey, KeyInfo, Secret};
use crate::error::{Error, Exception, Result};
use crate::http::{Request, Response, split};

/// Checks SigV4 signatures against the cluster's access keys.
#[derive(Default)]
pub struct Verifier {
    by_id: HashMap<String, Entry>,
}

struct Entry {
    key: AccessKey,
    /// The scope of the last valid request, and its signing key: deriving one takes four HMACs.
    derived: Option<(String, Hmac<Sha256>)>,
}

impl std::fmt::Debug for Verifier {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_set().entries(self.by_id.keys()).finish()
    }
}

impl Verifier {
    /// A verifier that accepts exactly these keys.
    #[must_use]
    pub fn new(keys: &[AccessKey]) -> Verifier {
        let entry =
            |key: &AccessKey| (key.info.id.clone(), Entry { key: key.clone(), derived: None });
        Verifier { by_id: keys.iter().map(entry).collect() }
    }

    /// Returns the key that signed the request. The error is the HTTP response for a request without a valid signature.
    pub fn verify(
        &mut self,
        request: &Request,
        now_unix_seconds: u64,
    ) -> std::result::Result<&KeyInfo, Response> {
        self.signer(request, now_unix_seconds).map_err(|error| {
            let mut response = error.denial(None, &request.target, "");
            if let Some(denial) = &mut response.denial {
                denial.unverified_id = request.key_id().filter(|id| is_key_id(id));
            }
            response
        })
    }

    fn signer(&mut self, request: &Request, now_unix_seconds: u64) -> Result<&KeyInfo> {
        let signature = Signature::of(&request.head)?;
        let entry = self.by_id.get_mut(signature.key_id).ok_or_else(|| {
            let message = "The security token included in the request is invalid.";
            Error::new(Exception::UnrecognizedClient, message)
        })?;
        check_scope(&signature)?;
        check_time(&signature, now_unix_seconds)?;
        let cached = entry.derived.as_ref().filter(|(scope, _)| scope == signature.scope);
        let signing_key = match cached {
            Some((_, signing_key)) => signing_key.clone(),
            None => derive(&entry.key.secret, signature.scope),
        };
        let mut mac = signing_key.clone();
        for line in [ALGORITHM, signature.timestamp, signature.scope] {
            mac.update(line.as_bytes());
            mac.update(b"\n");
        }
        mac.update(&signature.request_hash(&request.head, request.payload()));
        // `verify_slice` compares in constant time.
        if signature.mac.is_none_or(|claimed| mac.verify_slice(&claimed).is_err()) {
            return Err(invalid(
                "The request signature we calculated does not match the signature you provided. Check your AWS \
                 Secret Access Key and signing method. Consult the service documentation for details.",
            ));
        }
        if cached.is_none() {
            entry.derived = Some((signature.scope.to_owned(), signing_key));
        }
        Ok(&entry.key.info)
    }
}

fn invalid(message: impl Into<String>) -> Error {
    Error::new(Exception::InvalidSignature, message)
}

/// Checks the date, service and terminator of the credential scope. Any region is accepted, because a cluster is the
/// same in all of them.
fn check_scope(signature: &Signature<'_>) -> Result<()> {
    let mut parts = split(signature.scope, b'/');
    if parts.next() != signature.timestamp.get(..8) {
        return Err(invalid(
            "Date in Credential scope does not match YYYYMMDD from ISO-8601 version of date from HTTP.",
        ));
    }
    if parts.nth(1) != Some("dynamodb") {
        return Err(invalid("Credential should be scoped to correct service: 'dynamodb'."));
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

pub(super) fn derive(secret: &Secret, scope: &str) -> Hmac<Sha256> {
    let keyed = |key: &[u8]| Hmac::<Sha256>::new_from_slice(key).expect("any length is a key");
    let first = keyed(format!("AWS4{}", secret.expose()).as_bytes());
    scope.split('/').fold(first, |mac, part| keyed(&mac.chain_update(part).finalize().into_bytes()))
}
