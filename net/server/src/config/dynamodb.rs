//! The section `[dynamodb]` of a configuration file.

use std::net::{Ipv4Addr, SocketAddr};
use std::path::PathBuf;
use std::time::Duration;

use forebay_net::tls::{HttpsFiles, TlsFiles};
use forebay_router::router::{DynamoDbConfig, STALENESS_MAX_MILLIS};
use serde::Deserialize;

use crate::address;

/// DynamoDB Local's port.
pub const DYNAMODB_PORT: u16 = 8000;

/// `[dynamodb]` as it is written, before validation.
#[derive(Clone, Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct FileDynamoDb {
    #[serde(default, deserialize_with = "address::read_some")]
    listen: Option<SocketAddr>,
    certificate: Option<PathBuf>,
    key: Option<PathBuf>,
    #[serde(default)]
    plain_text: bool,
    enforce_capacity: Option<bool>,
    staleness_max_millis: Option<u32>,
    drain_seconds: Option<u16>,
    #[serde(default)]
    allowed_origins: Vec<String>,
}

impl FileDynamoDb {
    /// `tls` is the file's section `[tls]`, whose certificate is the default.
    pub(crate) fn resolve(self, tls: Option<&TlsFiles>) -> Result<DynamoDbConfig, String> {
        let listen = self.listen.unwrap_or((Ipv4Addr::LOCALHOST, DYNAMODB_PORT).into());
        let https = match (self.certificate, self.key, tls) {
            (None, None, _) if self.plain_text => None,
            _ if self.plain_text => {
                return Err(
                    "[dynamodb] has a certificate and plain_text = true: choose one".to_owned()
                );
            }
            (Some(certificate), Some(key), _) => Some(HttpsFiles { certificate, key }),
            (None, None, Some(tls)) => {
                Some(HttpsFiles { certificate: tls.certificate.clone(), key: tls.key.clone() })
            }
            (None, None, None) if listen.ip().is_loopback() => None,
            (None, None, None) => {
                return Err(format!(
                    "[dynamodb] listens on {listen} without TLS: set certificate and key there, or plain_text = true \
                     behind a proxy that terminates TLS"
                ));
            }
            _ => return Err("[dynamodb] needs both certificate and key, or neither".to_owned()),
        };
        let enforce_capacity = self.enforce_capacity.unwrap_or(true);
        let allowed_origins =
            self.allowed_origins.iter().map(|it| it.parse()).collect::<Result<_, _>>()?;
        Ok(DynamoDbConfig {
            listen,
            may_move: false,
            enforce_capacity,
            staleness_max_millis: Some(self.staleness_max_millis.unwrap_or(STALENESS_MAX_MILLIS)),
            is_dev: false,
            is_like_local: false,
            separates_tables: false,
            starts_archive: false,
            policy: None,
            allowed_origins,
            https,
            drain: self.drain_seconds.map(|it| Duration::from_secs(it.into())),
        })
    }
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use super::*;

    #[test]
    fn the_api_always_verifies_signatures_and_is_never_plain_http_by_accident() {
        let node = TlsFiles::in_directory(Path::new(""), "node");
        let certificate = |text: &str, tls| {
            let config = toml::from_str::<FileDynamoDb>(text).unwrap().resolve(tls)?;
            assert!(!config.is_dev && config.enforce_capacity);
            Ok::<_, String>(config.https.map(|files| files.certificate))
        };
        let (outside, own) = ("listen = \"0.0.0.0:8000\"\n", "certificate = \"a\"\nkey = \"b\"\n");
        assert_eq!(certificate("", None), Ok(None));
        assert_eq!(certificate(outside, Some(&node)), Ok(Some("node.pem".into())));
        assert_eq!(certificate(own, Some(&node)), Ok(Some("a".into())));
        assert_eq!(certificate(&format!("{outside}plain_text = true"), Some(&node)), Ok(None));
        for (text, words) in [
            (outside, "without TLS"),
            ("key = \"b\"", "both"),
            (&format!("{own}plain_text = true"), "choose one"),
        ] {
            assert!(certificate(text, None).unwrap_err().contains(words), "{text}");
        }
    }
}
