//! Splits a connection's bytes into requests. The work is linear in the input, however it is cut.

use std::io::Read;
use std::sync::LazyLock;

use flate2::read::{MultiGzDecoder, ZlibDecoder};
use memchr::memmem::Finder;

use super::{Framing, Head, Response, split};
use crate::error::Error;
use crate::json::{Document, Params, Style};

/// DynamoDB's limit. It applies before and after decompression.
pub const BODY_BYTES_MAX: usize = 16 * 1024 * 1024;
/// With this header, GetShardIterator and GetRecords wait until the stream has all earlier writes. DynamoDB lacks it.
pub const AWAIT_STREAM: &str = "x-forebay-await-stream";
/// Also bounds a chunk's size line and the trailers.
const HEAD_BYTES_MAX: usize = 16 * 1024;
/// An empty input buffer that grew beyond this is freed.
const KEEP_BYTES: usize = 32 * 1024;

// Building a finder takes longer than searching a head.
static HEAD_END: LazyLock<Finder<'static>> = LazyLock::new(|| Finder::new("\r\n\r\n"));
static LINE_END: LazyLock<Finder<'static>> = LazyLock::new(|| Finder::new("\r\n"));
static CREDENTIAL: LazyLock<Finder<'static>> = LazyLock::new(|| Finder::new("Credential="));

/// The methods that are served.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Method {
    /// An API call.
    Post,
    /// `GET` or `HEAD`: a health check.
    Get,
    /// A browser's preflight request.
    Options,
}

/// A complete request, with the headers that matter.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Request {
    /// The method.
    pub method: Method,
    /// `X-Amz-Target`, or empty.
    pub target: String,
    /// `Host`, or empty.
    pub host: String,
    /// The region in the signature's credential scope.
    pub region: Option<String>,
    /// The request line and the headers, as they were sent.
    pub head: Head,
    /// The body, decompressed.
    pub body: Vec<u8>,
    /// The body as it was sent, if that was compressed.
    pub compressed_body: Option<Vec<u8>>,
    /// How the response is to be sent.
    pub framing: Framing,
    /// The time of its arrival, which the router sets.
    pub unix_seconds: u64,
    /// The client's address, which the router sets if it knows it.
    pub source: Option<core::net::IpAddr>,
    /// Whether the request came over TLS, which the router sets.
    pub is_https: bool,
}

impl Request {
    /// An unsigned request for an operation such as `GetItem`, or for a complete target, for tests.
    #[must_use]
    pub fn unsigned(operation: &str, body: &[u8]) -> Request {
        let prefix = if operation.contains('.') { "" } else { "DynamoDB_20120810." };
        Request {
            method: Method::Post,
            target: format!("{prefix}{operation}"),
            host: String::new(),
            region: None,
            head: Head::default(),
            body: body.to_vec(),
            compressed_body: None,
            framing: Framing::default(),
            unix_seconds: 0,
            source: None,
            is_https: false,
        }
    }

    /// Fills in `body`, if it was sent compressed. The error is the response, which closes the connection.
    pub fn decompress(&mut self) -> Result<(), Response> {
        if let Some(packed) = &self.compressed_body {
            self.body = inflate(packed)?;
        }
        Ok(())
    }

    /// The path, without its query.
    #[must_use]
    pub fn path(&self) -> &[u8] {
        self.head.path()
    }

    /// Whether the request has a header of this name.
    #[must_use]
    pub fn has_header(&self, name: &str) -> bool {
        self.head.header(name).is_some()
    }

    /// The access key that the request names, unverified.
    #[must_use]
    pub fn key_id(&self) -> Option<String> {
        let in_header = self.head.header("Authorization").and_then(after_credential);
        in_header.or(self.head.parameter("X-Amz-Credential"))?.split('/').next().map(str::to_owned)
    }

    /// The body's `TableName`, unvalidated.
    #[must_use]
    pub fn table_name(&self) -> Option<String> {
        let document = Document::of_body(&self.body).ok()?;
        Params::new(document.root(), Style::of("")).ok()?.get("TableName").ok()?
    }

    /// The bytes that a signature covers.
    pub(crate) fn payload(&self) -> &[u8] {
        self.compressed_body.as_deref().unwrap_or(&self.body)
    }
}

/// What the input contains next.
#[derive(Debug, PartialEq, Eq)]
#[allow(clippy::large_enum_variant, reason = "a box would cost each request an allocation")]
pub enum Event {
    /// The client waits for [`CONTINUE`](super::CONTINUE) before it sends the body.
    Continue,
    /// A complete request.
    Request(Request),
    /// The input is invalid: send this and close the connection.
    Invalid(Response),
}

/// What is missing of a body.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Body {
    Bytes(usize),
    ChunkSize,
    Chunk(usize),
    ChunkEnd,
    /// Holds the bytes of trailers so far.
    Trailers(usize),
}

#[derive(Debug)]
struct Partial {
    request: Request,
    body: Body,
    is_compressed: bool,
    expects_continue: bool,
}

/// One connection's input.
#[derive(Debug, Default)]
pub struct Decoder {
    input: Vec<u8>,
    /// Bytes of `input` that were consumed.
    start: usize,
    /// Bytes after `start` that are known not to hold the end of the head or line.
    searched: usize,
    partial: Option<Partial>,
    keeps_compressed: bool,
}

impl Decoder {
    /// A decoder that leaves [`Request::decompress`] to its caller, because 16 KB can expand to 16 MB.
    #[must_use]
    pub fn without_decompression() -> Decoder {
        Decoder { keeps_compressed: true, ..Decoder::default() }
    }

    /// Appends received bytes.
    pub fn push(&mut self, bytes: &[u8]) {
        self.input.drain(..std::mem::take(&mut self.start));
        self.input.extend_from_slice(bytes);
    }

    /// The bytes that are held for requests that have not been returned yet.
    #[must_use]
    pub fn buffered_bytes(&self) -> usize {
        self.unread().len() + self.partial.as_ref().map_or(0, |partial| partial.request.body.len())
    }

    /// The request whose head has been decoded, and whose body is still arriving.
    #[must_use]
    pub fn unfinished(&self) -> Option<&Request> {
        self.partial.as_ref().map(|partial| &partial.request)
    }

    /// Whether no part of a request has arrived.
    #[must_use]
    pub fn is_idle(&self) -> bool {
        self.partial.is_none() && self.unread().is_empty()
    }

    /// The next event; None until more bytes arrive. After [`Event::Invalid`] the decoder must not be used.
    pub fn next_event(&mut self) -> Option<Event> {
        let event = self.advance().unwrap_or_else(|response| Some(Event::Invalid(response)));
        if self.unread().is_empty() && self.input.capacity() > KEEP_BYTES {
            (self.input, self.start) = (Vec::new(), 0);
        }
        event
    }

    fn advance(&mut self) -> Result<Option<Event>, Response> {
        if self.partial.is_none() {
            self.partial = self.head()?;
        }
        let Some(mut partial) = self.partial.take() else { return Ok(None) };
        if !self.body(&mut partial)? {
            let expects_continue = std::mem::take(&mut partial.expects_continue);
            self.partial = Some(partial);
            return Ok(expects_continue.then_some(Event::Continue));
        }
        if partial.is_compressed {
            partial.request.compressed_body = Some(std::mem::take(&mut partial.request.body));
        }
        if !self.keeps_compressed {
            partial.request.decompress()?;
        }
        Ok(Some(Event::Request(partial.request)))
    }

    fn unread(&self) -> &[u8] {
        &self.input[self.start..]
    }

    /// Consumes the input up to and including `end`, once that has arrived.
    fn until(&mut self, end: &Finder<'_>) -> Result<Option<&[u8]>, Response> {
        let window = &self.unread()[..self.unread().len().min(HEAD_BYTES_MAX)];
        let from = self.searched.saturating_sub(end.needle().len() - 1);
        let Some(found) = end.find(&window[from..]) else {
            self.searched = window.len();
            return match self.searched {
                HEAD_BYTES_MAX => Err(invalid(431, "The request's headers exceed 16 KB")),
                _ => Ok(None),
            };
        };
        let start = self.start;
        (self.start, self.searched) = (start + from + found + end.needle().len(), 0);
        Ok(Some(&self.input[start..self.start]))
    }

    fn head(&mut self) -> Result<Option<Partial>, Response> {
        // RFC 9112, 2.2: empty lines before a request are ignored.
        self.start += self.unread().iter().take_while(|byte| b"\r\n".contains(byte)).count();
        // A TLS handshake or a native frame would otherwise wait for the end of a head.
        if self.unread().first().is_some_and(|first| !first.is_ascii_uppercase()) {
            return Err(invalid(400, "This port serves the DynamoDB API over plain HTTP"));
        }
        self.until(&HEAD_END)?.map(parse_head).transpose()
    }

    /// Moves input into the body. True when the body is complete.
    fn body(&mut self, partial: &mut Partial) -> Result<bool, Response> {
        let bad_chunk = || invalid(400, "Malformed chunked encoding");
        let body = &mut partial.request.body;
        loop {
            partial.body = match partial.body {
                Body::Bytes(0) => return Ok(true),
                Body::Chunk(0) => Body::ChunkEnd,
                _ if self.unread().is_empty() => return Ok(false),
                Body::Bytes(missing) => Body::Bytes(missing - self.take(missing, body)),
                Body::Chunk(missing) => Body::Chunk(missing - self.take(missing, body)),
                state @ (Body::ChunkSize | Body::ChunkEnd | Body::Trailers(_)) => {
                    let Some(line) = self.until(&LINE_END)? else { return Ok(false) };
                    match (state, line) {
                        (Body::ChunkEnd, b"\r\n") => Body::ChunkSize,
                        (Body::Trailers(_), b"\r\n") => return Ok(true),
                        (Body::Trailers(bytes), _) if bytes < HEAD_BYTES_MAX => {
                            Body::Trailers(bytes + line.len())
                        }
                        (Body::ChunkSize, [first, ..]) if first.is_ascii_hexdigit() => {
                            match httparse::parse_chunk_size(line) {
                                Ok(httparse::Status::Complete((_, 0))) => Body::Trailers(0),
                                Ok(httparse::Status::Complete((_, bytes))) => {
                                    check_size(bytes.saturating_add(body.len() as u64))?;
                                    Body::Chunk(bytes as usize)
                                }
                                _ => return Err(bad_chunk()),
                            }
                        }
                        _ => return Err(bad_chunk()),
                    }
                }
            };
        }
    }

    fn take(&mut self, bytes_max: usize, body: &mut Vec<u8>) -> usize {
        let bytes = bytes_max.min(self.unread().len());
        body.extend_from_slice(&self.unread()[..bytes]);
        self.start += bytes;
        bytes
    }
}

fn parse_head(bytes: &[u8]) -> Result<Partial, Response> {
    let head = Head::parse(bytes).map_err(|error| match error {
        httparse::Error::TooManyHeaders => invalid(431, "Too many headers"),
        _ => invalid(400, "Malformed HTTP request"),
    })?;
    let method = match head.method() {
        b"POST" => Method::Post,
        b"GET" | b"HEAD" => Method::Get,
        b"OPTIONS" => Method::Options,
        _ => return Err(invalid(405, "The DynamoDB API takes POST requests")),
    };
    if method == Method::Post && head.parameters().any(|(name, _)| !is_amz(name)) {
        return Err(invalid(400, "An operation's parameters belong in the body, not in the URL"));
    }
    let header = |name: &str| {
        let mut values = head.values(name);
        match (values.next().map(str::from_utf8), values.next()) {
            (None, _) => Ok(None),
            (Some(Ok(value)), None) => Ok(Some(value.trim_ascii())),
            _ => Err(invalid(400, &format!("The header {name} is repeated or not UTF-8"))),
        }
    };
    let lists = |name: &str, token: &str| {
        let mut tokens = head.values(name).flat_map(|value| value.split(|byte| *byte == b','));
        tokens.any(|found| found.trim_ascii().eq_ignore_ascii_case(token.as_bytes()))
    };
    let body = match (header("Transfer-Encoding")?, header("Content-Length")?) {
        (None, None) => Body::Bytes(0),
        (None, Some(digits))
            if !digits.is_empty() && digits.bytes().all(|b| b.is_ascii_digit()) =>
        {
            let bytes = digits.parse().unwrap_or(u64::MAX);
            check_size(bytes)?;
            Body::Bytes(bytes as usize)
        }
        (Some(coding), None) if coding.eq_ignore_ascii_case("chunked") => Body::ChunkSize,
        _ => return Err(invalid(400, "Invalid Content-Length or Transfer-Encoding")),
    };
    let is_compressed = match header("Content-Encoding")?.map(str::to_ascii_lowercase).as_deref() {
        None | Some("identity") => false,
        Some("gzip" | "deflate") => true,
        Some(_) => return Err(invalid(415, "The Content-Encoding must be gzip or deflate")),
    };
    let is_http_1_1 = head.is_http_1_1();
    let framing = Framing {
        keep_alive: !lists("Connection", "close")
            && (is_http_1_1 || lists("Connection", "keep-alive")),
        accepts_gzip: lists("Accept-Encoding", "gzip"),
        omits_body: head.method() == b"HEAD",
    };
    // Presigning moves headers into the query. What is there is always signed, so it wins.
    let presigned_target =
        head.parameters().find(|(name, _)| name.eq_ignore_ascii_case("X-Amz-Target"));
    let target = presigned_target.map(|(_, value)| value).or(header("X-Amz-Target")?);
    let in_header =
        header("Authorization")?.and_then(|it| split(after_credential(it)?, b',').next());
    let credential = in_header.or(head.parameter("X-Amz-Credential"));
    // DynamoDB has no signatures of version 2, with which S3's clients still presign URLs.
    let has_old_signature = || {
        head.parameter("AWSAccessKeyId").is_some()
            || head.header("Authorization").is_some_and(|it| it.starts_with("AWS "))
    };
    let is_foreign = |credential: &str| credential.rsplit('/').nth(1) != Some("dynamodb");
    // An application would take the health check's text for the object that it has asked S3 for.
    if method == Method::Get && (credential.is_some_and(is_foreign) || has_old_signature()) {
        let advice = "This endpoint serves only DynamoDB; set AWS_ENDPOINT_URL_DYNAMODB instead of AWS_ENDPOINT_URL";
        return Err(invalid(404, advice));
    }
    let expects_continue = is_http_1_1 && lists("Expect", "100-continue");
    let request = Request {
        method,
        target: target.unwrap_or_default().to_owned(),
        host: header("Host")?.unwrap_or_default().to_owned(),
        region: credential.and_then(region).map(str::to_owned),
        head,
        body: Vec::new(),
        compressed_body: None,
        framing,
        unix_seconds: 0,
        source: None,
        is_https: false,
    };
    Ok(Partial { request, body, is_compressed, expects_continue })
}

fn is_amz(name: &str) -> bool {
    name.split_at_checked(5).is_some_and(|(prefix, _)| prefix.eq_ignore_ascii_case("X-Amz"))
}

/// What follows `Credential=` in an `Authorization` header.
fn after_credential(authorization: &str) -> Option<&str> {
    Some(&authorization[CREDENTIAL.find(authorization.as_bytes())? + CREDENTIAL.needle().len()..])
}

/// The region in `KEY/DATE/REGION/dynamodb/aws4_request`.
fn region(credential: &str) -> Option<&str> {
    let is_name = |region: &&str| region.bytes().all(|b| b.is_ascii_alphanumeric() || b == b'-');
    let mut slashes = memchr::memrchr_iter(b'/', credential.as_bytes());
    let end = slashes.nth(1)?;
    Some(&credential[slashes.next().map_or(0, |slash| slash + 1)..end]).filter(is_name)
}

fn inflate(packed: &[u8]) -> Result<Vec<u8>, Response> {
    let mut body = Vec::new();
    // No zlib stream begins with gzip's first byte.
    let decoder: &mut dyn Read = match packed {
        [0x1f, ..] => &mut MultiGzDecoder::new(packed),
        _ => &mut ZlibDecoder::new(packed),
    };
    let read = decoder.take(BODY_BYTES_MAX as u64 + 1).read_to_end(&mut body);
    read.map_err(|_| invalid(400, "The body is not valid gzip or deflate"))?;
    check_size(body.len() as u64).map(|()| body)
}

fn check_size(bytes: u64) -> Result<(), Response> {
    match bytes > BODY_BYTES_MAX as u64 {
        true => Err(invalid(413, "The request body exceeds 16 MB")),
        false => Ok(()),
    }
}

fn invalid(status: u16, message: &str) -> Response {
    Response { status, ..Error::validation(message).response() }
}
