//! Verifies the tokens (JWT) of an OIDC issuer against its public keys.

use std::collections::BTreeMap;

use base64::prelude::{BASE64_URL_SAFE_NO_PAD, Engine as _};
use jsonwebtoken::jwk::{AlgorithmParameters, Jwk, PublicKeyUse};
use jsonwebtoken::{DecodingKey, Validation};
use serde::Deserialize;
use serde_json::Value;

use super::Fault;
use crate::auth::{Directory, Issuer};

/// How far an issuer's clock may be ahead of the router's.
const SKEW_SECONDS_MAX: f64 = 60.0;
/// The limits on a JWK set, which are AWS's number of keys and a generous size for them.
const KEYS_MAX: usize = 100;
const KEYS_BYTES_MAX: usize = 256 * 1024;

/// An issuer's public keys, each with its `kid`.
#[derive(Default)]
pub struct IssuerKeys(Vec<(Option<String>, DecodingKey)>);

impl std::fmt::Debug for IssuerKeys {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_list().entries(self.0.iter().map(|it| &it.0)).finish()
    }
}

impl IssuerKeys {
    /// Parses a JWK set, and skips the keys that are not public keys for signatures.
    ///
    /// # Errors
    /// The text is no JWK set, is too large, or has no such key.
    pub fn parse(text: &str) -> Result<IssuerKeys, String> {
        #[derive(Deserialize)]
        struct Set {
            keys: Vec<Value>,
        }
        let set: Set = serde_json::from_str(text)
            .map_err(|_| "expected a JWK set, which has a list `keys`")?;
        if set.keys.len() > KEYS_MAX || text.len() > KEYS_BYTES_MAX {
            return Err(format!(
                "a JWK set has at most {KEYS_MAX} keys and {KEYS_BYTES_MAX} bytes"
            ));
        }
        let usable = |key: Value| {
            let key: Jwk = serde_json::from_value(key).ok()?;
            // A JWK set is public, so a symmetric key in it would let any reader sign tokens.
            let is_public = !matches!(key.algorithm, AlgorithmParameters::OctetKey(_));
            let signs = matches!(key.common.public_key_use, None | Some(PublicKeyUse::Signature));
            let decoding = DecodingKey::from_jwk(&key).ok().filter(|_| is_public && signs)?;
            Some((key.common.key_id, decoding))
        };
        let keys: Vec<_> = set.keys.into_iter().filter_map(usable).collect();
        match keys.is_empty() {
            true => Err("the JWK set has no public key for signatures".to_owned()),
            false => Ok(IssuerKeys(keys)),
        }
    }

    /// Tries one key, so that a token costs at most one verification.
    fn have_signed(&self, token: &str) -> bool {
        let Ok(header) = jsonwebtoken::decode_header(token) else { return false };
        let key = match &self.0[..] {
            [(id, only)] if id.is_none() || header.kid.is_none() => Some(only),
            all => all.iter().find(|it| it.0.is_some() && it.0 == header.kid).map(|it| &it.1),
        };
        // The library rejects an algorithm of another family than the key's. The claims are checked here, by the
        // router's clock.
        let mut validation = Validation::new(header.alg);
        (validation.validate_exp, validation.validate_aud) = (false, false);
        validation.required_spec_claims.clear();
        key.is_some_and(|key| jsonwebtoken::decode::<Value>(token, key, &validation).is_ok())
    }
}

/// The claims of a token that Forebay uses.
#[derive(Deserialize)]
pub(super) struct Identity {
    pub(super) iss: String,
    pub(super) sub: String,
    aud: Value,
    exp: f64,
    nbf: Option<f64>,
    #[serde(rename = "https://aws.amazon.com/tags", default)]
    tags: Tags,
}

#[derive(Default, Deserialize)]
struct Tags {
    #[serde(default)]
    principal_tags: BTreeMap<String, [String; 1]>,
}

impl Identity {
    /// Verifies a token. Without a directory, its signature is not checked.
    pub(super) fn of(
        token: &str,
        directory: Option<&Directory>,
        unix_seconds: u64,
    ) -> Result<Identity, Fault> {
        let invalid = |message: &str| Fault::new(400, "InvalidIdentityToken", message);
        let payload = token.split('.').nth(1).and_then(|it| BASE64_URL_SAFE_NO_PAD.decode(it).ok());
        let identity = payload.and_then(|it| serde_json::from_slice::<Identity>(&it).ok());
        let identity = identity
            .ok_or_else(|| invalid("The token is no JWT with the claims iss, sub, aud and exp"))?;
        if let Some(directory) = directory {
            let issuer = directory.issuers.get(&Issuer::name_of(&identity.iss));
            let issuer = issuer.filter(|(_, url, _)| {
                url.trim_end_matches('/') == identity.iss.trim_end_matches('/')
            });
            let (.., keys) = issuer
                .ok_or_else(|| invalid("No OpenIDConnect provider found for the token's issuer"))?;
            if !keys.have_signed(token) {
                return Err(invalid("The token's signature does not match a key of its issuer"));
            }
        }
        match unix_seconds as f64 {
            now if now >= identity.exp => {
                Err(Fault::new(400, "ExpiredTokenException", "Token expired"))
            }
            now if identity.nbf.is_some_and(|it| it > now + SKEW_SECONDS_MAX) => {
                Err(invalid("The token is not valid yet"))
            }
            _ => Ok(identity),
        }
    }

    pub(super) fn audiences(&self) -> impl Iterator<Item = &str> {
        let all = self.aud.as_array().map_or(std::slice::from_ref(&self.aud), Vec::as_slice);
        all.iter().filter_map(Value::as_str)
    }

    pub(super) fn tags(&self) -> Vec<(String, String)> {
        self.tags.principal_tags.iter().map(|(key, [value])| (key.clone(), value.clone())).collect()
    }
}
