//! Signs requests, for the canary and `forebay copy`.

use forebay_core::calendar;
use hmac::Mac as _;
use percent_encoding::percent_encode;

use super::Secret;
use super::signature::{ALGORITHM, RESERVED_IN_PATHS, hex_sha256};
use super::verifier::derive;

/// A key, and the endpoint for which it signs.
#[derive(Clone, Copy)]
pub struct Signer<'a> {
    /// The key's id.
    pub key_id: &'a str,
    /// Its secret.
    pub secret: &'a Secret,
    /// Only a temporary key has one.
    pub session_token: Option<&'a str>,
    /// The endpoint's region.
    pub region: &'a str,
    /// Its host, with the port if the URL has one.
    pub host: &'a str,
    /// Its path, as it is sent.
    pub path: &'a str,
}

impl Signer<'_> {
    /// The headers of a POST with this `X-Amz-Target`, except for its length.
    #[must_use]
    pub fn headers(
        &self,
        target: &str,
        body: &str,
        now_unix_seconds: u64,
    ) -> Vec<(&'static str, String)> {
        let timestamp = calendar::utc(now_unix_seconds).replace(['-', ':'], "");
        let scope = format!("{}/{}/dynamodb/aws4_request", &timestamp[..8], self.region);
        let mut headers = vec![
            ("content-type", "application/x-amz-json-1.0".to_owned()),
            ("host", self.host.to_owned()),
            ("x-amz-date", timestamp.clone()),
        ];
        headers.extend(self.session_token.map(|token| ("x-amz-security-token", token.to_owned())));
        headers.push(("x-amz-target", target.to_owned()));
        let names = Vec::from_iter(headers.iter().map(|(name, _)| *name)).join(";");
        let hash = |text: &str| String::from_iter(hex_sha256(text.as_bytes()).map(char::from));
        let path = percent_encode(self.path.as_bytes(), RESERVED_IN_PATHS);
        let canonical =
            format!("POST\n{path}\n\n{}\n{names}\n{}", lines(&headers, "\n"), hash(body));
        let signed = format!("{ALGORITHM}\n{timestamp}\n{scope}\n{}", hash(&canonical));
        let mac = derive(self.secret, &scope).chain_update(signed).finalize().into_bytes();
        let mac: String = mac.iter().map(|byte| format!("{byte:02x}")).collect();
        let fields =
            format!("Credential={}/{scope}, SignedHeaders={names}, Signature={mac}", self.key_id);
        headers.push(("authorization", format!("{ALGORITHM} {fields}")));
        headers
    }
}

fn lines(headers: &[(&str, String)], end: &str) -> String {
    headers.iter().map(|(name, value)| format!("{name}:{value}{end}")).collect()
}

/// The HTTP request of an operation such as `GetItem`, signed with the key of this id.
#[must_use]
pub fn signed_request(
    host: &str,
    operation: &str,
    body: &str,
    (key_id, secret): (&str, &Secret),
    now_unix_seconds: u64,
) -> String {
    let signer =
        Signer { key_id, secret, session_token: None, region: "us-east-1", host, path: "/" };
    let headers = signer.headers(&format!("DynamoDB_20120810.{operation}"), body, now_unix_seconds);
    format!(
        "POST / HTTP/1.1\r\n{}content-length:{}\r\n\r\n{body}",
        lines(&headers, "\r\n"),
        body.len()
    )
}
