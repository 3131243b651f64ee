//! Responses and their bytes.

use std::io::Write as _;

use flate2::Compression;
use flate2::write::GzEncoder;
use forebay_core::calendar::civil_from_days;

use crate::error::{Error, Exception};

/// The interim response to `Expect: 100-continue`.
pub const CONTINUE: &[u8] = b"HTTP/1.1 100 Continue\r\n\r\n";

/// Smaller bodies are not worth compressing.
const GZIP_BYTES_MIN: usize = 4 * 1024;

/// What a request says about its response. The default closes the connection.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Framing {
    /// The connection stays open.
    pub keep_alive: bool,
    /// The body may be compressed.
    pub accepts_gzip: bool,
    /// The request was `HEAD`.
    pub omits_body: bool,
}

/// What the router adds to a response's headers.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Stamp {
    /// For `x-amzn-RequestId`.
    pub request_id: u128,
    /// For `Date`, by which SDKs correct their clocks.
    pub unix_seconds: u64,
    /// See [`cors_headers`](super::cors_headers).
    pub cors_headers: Option<String>,
}

/// A response.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Response {
    /// The HTTP status.
    pub status: u16,
    /// The `Content-Type`.
    pub content_type: &'static str,
    /// The body, uncompressed.
    pub body: Vec<u8>,
    /// For the audit log; it is not sent.
    pub denial: Option<Box<crate::auth::Denial>>,
}

impl Response {
    pub(crate) fn json(status: u16, body: Vec<u8>) -> Response {
        Response { status, content_type: "application/x-amz-json-1.0", body, denial: None }
    }

    /// The response to a health check of a router that serves.
    #[must_use]
    pub fn healthy() -> Response {
        Response {
            status: 200,
            content_type: "text/plain",
            body: b"healthy: forebay\n".to_vec(),
            denial: None,
        }
    }

    /// What DynamoDB Local responds instead, and its test harnesses wait for.
    #[must_use]
    pub fn unsigned() -> Response {
        Error::new(Exception::MissingAuthenticationToken, "Request is missing Authentication Token")
            .response()
    }

    /// Status 503: the request had no effect, and SDKs retry it.
    #[must_use]
    pub fn unavailable(message: &str) -> Response {
        Error::new(Exception::ServiceUnavailable, message).response()
    }

    /// The response to `OPTIONS`, by which a browser asks whether its page's origin is allowed.
    #[must_use]
    pub fn preflight(is_allowed: bool) -> Response {
        let message = "The origin is not allowed; see allowed_origins in [dynamodb], or `forebay dev --allow-origin`";
        match is_allowed {
            true => Response::json(200, Vec::new()),
            false => Response { status: 405, ..Error::validation(message).response() },
        }
    }

    /// Status 408: the request did not arrive completely.
    #[must_use]
    pub fn incomplete() -> Response {
        Response { status: 408, ..Error::validation("The request is incomplete").response() }
    }

    /// Status 400: the request came as plain HTTP to a port with TLS.
    #[must_use]
    pub fn https_required() -> Response {
        Error::validation("This port serves HTTPS; use an https:// endpoint URL").response()
    }

    /// Passes the response's bytes to `write`, in order.
    pub fn encode(mut self, framing: Framing, stamp: Stamp, mut write: impl FnMut(&[u8])) {
        let (request_id, date, cors) =
            (stamp.request_id, date(stamp.unix_seconds), stamp.cors_headers.unwrap_or_default());
        let mut encoding = "";
        if framing.accepts_gzip && self.body.len() >= GZIP_BYTES_MIN {
            let mut packer = GzEncoder::new(Vec::new(), Compression::fast());
            let packed = packer.write_all(&self.body).and_then(|()| packer.finish());
            self.body = packed.expect("writing to memory succeeds");
            encoding = "Content-Encoding: gzip\r\n";
        }
        let head = format!(
            "HTTP/1.1 {} {}\r\nServer: forebay\r\nContent-Type: {}\r\n{encoding}Content-Length: {}\r\n\
             Date: {date}\r\n{cors}Connection: {}\r\nx-amzn-RequestId: {request_id:032X}\r\nx-amz-crc32: {}\r\n\r\n",
            self.status,
            reason(self.status),
            self.content_type,
            self.body.len(),
            if framing.keep_alive { "keep-alive" } else { "close" },
            crc32fast::hash(&self.body),
        );
        write(head.as_bytes());
        if !framing.omits_body {
            write(&self.body);
        }
    }
}

/// As in RFC 9110, 5.6.7.
fn date(seconds: u64) -> String {
    let days = seconds / 86_400;
    let (year, month, day) = civil_from_days(days);
    let weekday = &"ThuFriSatSunMonTueWed"[3 * (days % 7) as usize..][..3];
    let month = &"JanFebMarAprMayJunJulAugSepOctNovDec"[3 * (month - 1) as usize..][..3];
    let (hour, minute, second) = (seconds / 3600 % 24, seconds / 60 % 60, seconds % 60);
    format!("{weekday}, {day:02} {month} {year} {hour:02}:{minute:02}:{second:02} GMT")
}

fn reason(status: u16) -> &'static str {
    match status {
        200 => "OK",
        405 => "Method Not Allowed",
        408 => "Request Timeout",
        413 => "Content Too Large",
        415 => "Unsupported Media Type",
        431 => "Request Header Fields Too Large",
        500 => "Internal Server Error",
        503 => "Service Unavailable",
        _ => "Bad Request",
    }
}
