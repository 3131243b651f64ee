//! Verifies the tokens (JWT) of an OIDC issuer against its public keys.

use std::collections::BTreeMap;

use base64::prelude::{BASE64_URL_SAFE_NO_PAD, Engine as _};
use jsonwebtoken::jwk::{AlgorithmParameters, EllipticCurve, Jwk, PublicKeyUse};
use jsonwebtoken::{DecodingKey, Validation};
use serde::Deserialize;
use serde::de::{DeserializeOwned, IgnoredAny};
use serde_json::Value;

use super::Fault;
use crate::auth::{Directory, Issuer};

/// How far an issuer's clock may be ahead of the router's.
const SKEW_SECONDS_MAX: f64 = 60.0;
/// The limits on a JWK set, which are AWS's number of keys and a generous size for them.
const KEYS_MAX: usize = 100;
const KEYS_BYTES_MAX: usize = 256 * 1024;
/// The signatures that `ring` verifies.
const SIGNATURES: &str = "RSA of 2,048 to 8,192 bits, P-256, P-384 or Ed25519";
/// The names of the claims with session tags begin with this.
const TAGS_CLAIM: &str = "https://aws.amazon.com/tags";

/// An issuer's public keys, each with its `kid`.
#[derive(Default)]
pub struct IssuerKeys(Vec<(Option<String>, DecodingKey)>);

impl std::fmt::Debug for IssuerKeys {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_list().entries(self.0.iter().map(|it| &it.0)).finish()
    }
}

impl IssuerKeys {
    /// Parses a JWK set, and skips the keys that are not public keys for signatures that Forebay verifies.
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
            let verifies = match &key.algorithm {
                // A JWK set is public, so a symmetric key in it would let any reader sign tokens.
                AlgorithmParameters::OctetKey(_) => false,
                AlgorithmParameters::EllipticCurve(it) => it.curve != EllipticCurve::P521,
                AlgorithmParameters::RSA(it) => (256..=1024).contains(&(it.n.len() * 3 / 4)),
                AlgorithmParameters::OctetKeyPair(_) => true,
            };
            let signs = matches!(key.common.public_key_use, None | Some(PublicKeyUse::Signature));
            let decoding = DecodingKey::from_jwk(&key).ok().filter(|_| verifies && signs)?;
            Some((key.common.key_id, decoding))
        };
        let keys: Vec<_> = set.keys.into_iter().filter_map(usable).collect();
        match keys.is_empty() {
            true => Err(format!("the JWK set has no public key for signatures by {SIGNATURES}")),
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
    azp: Option<String>,
    exp: f64,
    nbf: Option<f64>,
    iat: Option<f64>,
    #[serde(rename = "https://aws.amazon.com/tags", default)]
    tags: Tags,
    #[serde(flatten)]
    others: BTreeMap<String, Value>,
}

#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct Tags {
    principal_tags: BTreeMap<String, [String; 1]>,
    #[serde(rename = "transitive_tag_keys")]
    _transitive: IgnoredAny,
}

fn invalid(message: &str) -> Fault {
    Fault::new(400, "InvalidIdentityToken", message)
}

/// The token's header or its claims.
fn part<T: DeserializeOwned>(token: &str, position: usize) -> Option<T> {
    serde_json::from_slice(&BASE64_URL_SAFE_NO_PAD.decode(token.split('.').nth(position)?).ok()?)
        .ok()
}

impl Identity {
    /// Verifies a token. Without a directory, its signature is not checked.
    pub(super) fn of(
        token: &str,
        directory: Option<&Directory>,
        unix_seconds: u64,
    ) -> Result<Identity, Fault> {
        let identity = part::<Identity>(token, 1).ok_or_else(|| {
            invalid("The token is no JWT with the claims iss, sub, aud and exp, or a claim is malformed")
        })?;
        // RFC 7515 forbids accepting a token with a critical extension that is not understood.
        if part::<Value>(token, 0).is_some_and(|header| header.get("crit").is_some()) {
            return Err(invalid("Forebay supports no extension in the token's header crit"));
        }
        if let Some(directory) = directory {
            let issuer = directory.issuers.get(&Issuer::name_of(&identity.iss));
            let issuer = issuer.filter(|(_, url, _)| {
                url.trim_end_matches('/') == identity.iss.trim_end_matches('/')
            });
            let (.., keys) = issuer
                .ok_or_else(|| invalid("No OpenIDConnect provider found for the token's issuer"))?;
            if !keys.have_signed(token) {
                return Err(invalid(&format!(
                    "The token's signature does not match a key of its issuer. Forebay verifies {SIGNATURES}"
                )));
            }
        }
        match unix_seconds as f64 {
            now if now >= identity.exp => {
                Err(Fault::new(400, "ExpiredTokenException", "Token expired"))
            }
            now if [identity.nbf, identity.iat]
                .iter()
                .flatten()
                .any(|it| *it > now + SKEW_SECONDS_MAX) =>
            {
                Err(invalid("The token is not valid yet"))
            }
            _ => Ok(identity),
        }
    }

    /// As on AWS, the authorized party replaces the audiences.
    pub(super) fn audiences(&self) -> impl Iterator<Item = &str> {
        let all = self.aud.as_array().map_or(std::slice::from_ref(&self.aud), Vec::as_slice);
        let all = all.iter().filter_map(Value::as_str).filter(|_| self.azp.is_none());
        self.azp.as_deref().into_iter().chain(all)
    }

    /// The session's tags, from the nested claim, and from the flat claims that Entra sends. An ignored tag would leave
    /// the session with the role's.
    pub(super) fn tags(&self) -> Result<Vec<(String, String)>, Fault> {
        let nested = self.tags.principal_tags.iter();
        let mut tags = Vec::from_iter(nested.map(|(key, [value])| (key.clone(), value.clone())));
        for (name, value) in &self.others {
            let Some(rest) = name.strip_prefix(TAGS_CLAIM) else { continue };
            match (rest.strip_prefix("/principal_tags/"), value) {
                (Some(key), Value::String(value)) => tags.push((key.to_owned(), value.clone())),
                _ if rest == "/transitive_tag_keys" => {}
                _ => {
                    return Err(invalid(&format!(
                        "The claim {name:.256} is no tag with one string"
                    )));
                }
            }
        }
        Ok(tags)
    }
}
