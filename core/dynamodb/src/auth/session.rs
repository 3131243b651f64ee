//! Sessions, which store nothing: the token holds the claims, and the secret is derived from them.
//!
//! ```text
//!   token  = base64url(claims) "." base64url(HMAC(key, "token" claims))
//!   id     = "FBSK" and 16 characters of HMAC(key, "id" claims)
//!   secret = 40 characters of HMAC(key, "secret" claims)
//! ```
//!
//! A token's holder can read the claims, which are the holder's own, but cannot change them.

use std::collections::BTreeMap;

use base64::prelude::{BASE64_URL_SAFE_NO_PAD, Engine as _};
use forebay_core::keyring::to_hex;
use forebay_policy::ACCOUNT;
use ring::hmac;
use serde::{Deserialize, Serialize};

use super::{Role, Secret, SessionKeys};

/// A new key seals sessions only after this time, by which all routers have received it.
const WARM_UP_SECONDS: u64 = 60;

/// What a token says about its session.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Claims {
    pub(crate) cluster: String,
    pub(crate) role: String,
    pub(crate) role_id: String,
    /// The `RoleSessionName`.
    pub(crate) name: String,
    pub(crate) source: Source,
    /// Unix seconds.
    pub(crate) issued: u64,
    pub(crate) expires: u64,
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub(crate) tags: BTreeMap<String, String>,
    /// The inline session policy.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) policy: Option<String>,
    /// The names and ids of the stored policies that serve as session policies.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(crate) policy_ids: Vec<(String, u64)>,
}

/// The access key or web identity that began a session, or the first session of a chain.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Source {
    /// The access key with this id.
    Key(String),
    Web {
        issuer: String,
        issuer_id: u64,
        subject: String,
        audience: String,
    },
}

/// The credentials of a session.
pub(crate) struct Sealed {
    pub(crate) id: String,
    pub(crate) secret: Secret,
    pub(crate) token: String,
}

impl Claims {
    pub(crate) fn new(role: &Role, name: &str, source: Source) -> Claims {
        Claims {
            cluster: String::new(),
            role: role.name.clone(),
            role_id: role.id.clone(),
            name: name.to_owned(),
            source,
            issued: 0,
            expires: 0,
            tags: BTreeMap::new(),
            policy: None,
            policy_ids: Vec::new(),
        }
    }

    pub(crate) fn caller_arn(&self) -> String {
        format!("arn:aws:sts::{ACCOUNT}:assumed-role/{}/{}", self.role, self.name)
    }
}

fn mac_key(key: &Secret) -> hmac::Key {
    hmac::Key::new(hmac::HMAC_SHA256, key.expose().as_bytes())
}

fn credentials(key: &Secret, claims: &[u8]) -> Sealed {
    let key = mac_key(key);
    let derive = |purpose: &str| hmac::sign(&key, &[purpose.as_bytes(), claims].concat());
    let [id, secret, seal] = ["id", "secret", "token"].map(derive);
    Sealed {
        id: format!("FBSK{}", to_hex(&id.as_ref()[..8]).to_uppercase()),
        secret: to_hex(&secret.as_ref()[..20]).as_str().into(),
        token: format!(
            "{}.{}",
            BASE64_URL_SAFE_NO_PAD.encode(claims),
            BASE64_URL_SAFE_NO_PAD.encode(seal)
        ),
    }
}

impl SessionKeys {
    pub(crate) fn seal(&self, claims: &Claims) -> Option<Sealed> {
        let is_warm = claims.issued >= self.rotated_unix_seconds + WARM_UP_SECONDS;
        let key = if is_warm { self.secrets.first() } else { self.secrets.last() }?;
        let claims = Claims { cluster: self.cluster.clone(), ..claims.clone() };
        Some(credentials(key, &serde_json::to_vec(&claims).expect("plain data serializes")))
    }

    /// None unless one of the keys has sealed the token for this cluster.
    pub(crate) fn unseal(&self, token: &str) -> Option<(Claims, Sealed)> {
        let (json, seal) = token.split_once('.')?;
        let (json, seal) =
            (BASE64_URL_SAFE_NO_PAD.decode(json).ok()?, BASE64_URL_SAFE_NO_PAD.decode(seal).ok()?);
        let sealed = [b"token", &json[..]].concat();
        // `verify` compares in constant time.
        let has_sealed = |key: &&Secret| hmac::verify(&mac_key(key), &sealed, &seal).is_ok();
        let key = self.secrets.iter().find(has_sealed)?;
        let claims =
            serde_json::from_slice::<Claims>(&json).ok().filter(|it| it.cluster == self.cluster)?;
        Some((claims, credentials(key, &json)))
    }
}
