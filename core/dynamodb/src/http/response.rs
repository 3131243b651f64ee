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
pub struct CommonHeaders {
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
    /// For `x-amz-retry-after`, which makes SDKs wait at least so long before a retry; 0 for none.
    pub retry_after_millis: u32,
    /// For the audit log; it is not sent.
    pub denial: Option<Box<crate::auth::Denial>>,
}

impl Response {
    pub(crate) fn json(status: u16, body: Vec<u8>) -> Response {
        let content_type = "application/x-amz-json-1.0";
        Response { status, content_type, body, retry_after_millis: 0, denial: None }
    }

    /// The response to a health check of a router that serves.
    #[must_use]
    pub fn healthy() -> Response {
        Response::plain(200, "healthy: forebay")
    }

    /// One line of text.
    #[must_use]
    pub fn plain(status: u16, line: &str) -> Response {
        Response {
            content_type: "text/plain",
            ..Response::json(status, format!("{line}\n").into_bytes())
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

    /// The response to `OPTIONS`, by which a browser asks whether its page's origin is allowed. `dev` refuses any
    /// request from another origin in the same way.
    #[must_use]
    pub fn preflight(is_allowed: bool) -> Response {
        let message = "The origin is not allowed; see allowed_origins in [dynamodb], or `forebay dev --allow-origin`";
        match is_allowed {
            true => Response::json(200, Vec::new()),
            false => Response { status: 403, ..Error::validation(message).response() },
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
    pub fn encode(mut self, framing: Framing, common: CommonHeaders, mut write: impl FnMut(&[u8])) {
        let mut encoding = "";
        if framing.accepts_gzip && self.body.len() >= GZIP_BYTES_MIN {
            let mut packer = GzEncoder::new(Vec::new(), Compression::fast());
            let packed = packer.write_all(&self.body).and_then(|()| packer.finish());
            self.body = packed.expect("writing to memory succeeds");
            encoding = "Content-Encoding: gzip\r\n";
        }
        // `format!` would take several times as long.
        write(b"HTTP/1.1 ");
        write(&digits::<3>(self.status.into()));
        write(b" ");
        write(reason(self.status).as_bytes());
        write(b"\r\nServer: forebay\r\nContent-Type: ");
        write(self.content_type.as_bytes());
        write(b"\r\n");
        write(encoding.as_bytes());
        write(b"Content-Length: ");
        write(unpadded(&digits::<10>(self.body.len() as u64)));
        write(b"\r\nDate: ");
        write(&date(common.unix_seconds));
        write(b"\r\n");
        write(common.cors_headers.unwrap_or_default().as_bytes());
        write(if framing.keep_alive { b"Connection: keep-alive" } else { b"Connection: close" });
        write(b"\r\nx-amzn-RequestId: ");
        let hex = |byte: u8| [byte >> 4, byte & 15].map(|it| b"0123456789ABCDEF"[usize::from(it)]);
        write(common.request_id.to_be_bytes().map(hex).as_flattened());
        if self.retry_after_millis > 0 {
            write(b"\r\nx-amz-retry-after: ");
            write(unpadded(&digits::<10>(self.retry_after_millis.into())));
        }
        write(b"\r\nx-amz-crc32: ");
        write(unpadded(&digits::<10>(crc32fast::hash(&self.body).into())));
        write(b"\r\n\r\n");
        if !framing.omits_body {
            write(&self.body);
        }
    }
}

/// The last `N` decimal digits.
fn digits<const N: usize>(mut number: u64) -> [u8; N] {
    let mut digits = [b'0'; N];
    for digit in digits.iter_mut().rev() {
        *digit += (number % 10) as u8;
        number /= 10;
    }
    digits
}

fn unpadded(digits: &[u8]) -> &[u8] {
    &digits[digits.iter().position(|digit| *digit != b'0').unwrap_or(digits.len() - 1)..]
}

/// As in RFC 9110, 5.6.7.
fn date(seconds: u64) -> [u8; 29] {
    let days = seconds / 86_400;
    let (year, month, day) = civil_from_days(days);
    let mut text = *b"Thu, 01 Jan 1970 00:00:00 GMT";
    let mut set = |at: usize, part: &[u8]| text[at..at + part.len()].copy_from_slice(part);
    set(0, &b"ThuFriSatSunMonTueWed"[3 * (days % 7) as usize..][..3]);
    set(5, &digits::<2>(day));
    set(8, &b"JanFebMarAprMayJunJulAugSepOctNovDec"[3 * (month - 1) as usize..][..3]);
    set(12, &digits::<4>(year));
    set(17, &digits::<2>(seconds / 3600 % 24));
    set(20, &digits::<2>(seconds / 60 % 60));
    set(23, &digits::<2>(seconds % 60));
    text
}

fn reason(status: u16) -> &'static str {
    match status {
        200 => "OK",
        403 => "Forbidden",
        404 => "Not Found",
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
