//! What a canary probes.

use std::fmt;
use std::str::FromStr;

use rustls::pki_types::ServerName;
use serde::Deserialize;

/// The section `[canary]`, or the same options of `forebay canary`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Targets {
    /// False: the canary only reports its node's counts, and shows the alarms of the others.
    pub probe: bool,
    /// Routers besides those in the nodes' processes.
    pub routers: Vec<String>,
    /// DynamoDB endpoints besides those of these routers.
    pub dynamodb: Vec<ApiUrl>,
}

/// `http://HOST:PORT` or `https://HOST:PORT`.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
#[serde(try_from = "String")]
pub struct ApiUrl {
    pub(crate) authority: String,
    pub(crate) is_https: bool,
}

impl ApiUrl {
    pub(crate) fn host(&self) -> Option<ServerName<'static>> {
        let (host, port) = self.authority.rsplit_once(':')?;
        port.parse::<u16>().ok()?;
        ServerName::try_from(host.trim_matches(['[', ']']).to_owned()).ok()
    }
}

impl FromStr for ApiUrl {
    type Err = String;
    fn from_str(text: &str) -> Result<ApiUrl, String> {
        let parts = text.trim_end_matches('/').split_once("://");
        let parts = parts.filter(|(scheme, _)| ["http", "https"].contains(scheme));
        let url = parts.map(|(scheme, rest)| ApiUrl {
            authority: rest.to_owned(),
            is_https: scheme == "https",
        });
        url.filter(|url| url.host().is_some())
            .ok_or_else(|| format!("'{text}' is not an endpoint such as https://10.0.0.1:8000"))
    }
}

impl TryFrom<String> for ApiUrl {
    type Error = String;
    fn try_from(text: String) -> Result<ApiUrl, String> {
        text.parse()
    }
}

impl fmt::Display for ApiUrl {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}://{}", if self.is_https { "https" } else { "http" }, self.authority)
    }
}
