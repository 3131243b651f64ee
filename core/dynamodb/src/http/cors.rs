//! Cross-origin resource sharing: lets pages from the origins that the operator has named call the API.

use std::str::FromStr;

use super::{Method, Request};

/// An allowed origin, such as `https://app.example.com`, or `*` for all.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Origin(String);

impl FromStr for Origin {
    type Err = String;

    fn from_str(text: &str) -> Result<Origin, String> {
        let is_part = |part: &str| {
            !part.is_empty()
                && part.bytes().all(|it| it.is_ascii_alphanumeric() || b"-_.:[]".contains(&it))
        };
        match text == "*"
            || text.split_once("://").is_some_and(|(scheme, host)| is_part(scheme) && is_part(host))
        {
            true => Ok(Origin(text.to_ascii_lowercase())),
            false => Err(format!(
                "{text} is not an origin: write it like http://localhost:3000, without a path"
            )),
        }
    }
}

/// The header lines for the request's response. None unless the request is from an allowed origin.
#[must_use]
pub fn cors_headers(request: &Request, allowed: &[Origin]) -> Option<String> {
    if allowed.is_empty() {
        return None;
    }
    let head = &request.head;
    let sender = head.header("Origin")?;
    let Origin(origin) = allowed.iter().find(|Origin(it)| it == "*" || it == sender)?;
    let rest = match request.method {
        Method::Options => format!(
            "Access-Control-Allow-Methods: POST\r\nAccess-Control-Allow-Headers: {}\r\nAccess-Control-Max-Age: 3600",
            head.header("Access-Control-Request-Headers").unwrap_or_default()
        ),
        // Not the checksum: it covers the compressed body, which a page never sees.
        _ => "Access-Control-Expose-Headers: Date, x-amzn-RequestId".to_owned(),
    };
    Some(format!("Access-Control-Allow-Origin: {origin}\r\nVary: Origin\r\n{rest}\r\n"))
}
