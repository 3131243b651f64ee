//! Parses HTTP/1.1 responses from a byte stream.

const HEADERS_MAX: usize = 64;
const HEAD_BYTES_MAX: usize = 64 * 1024;

/// Why the received bytes are not a valid HTTP response.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Malformed {
    /// The peer speaks another protocol. The value is the first byte that it sent.
    NotHttp(u8),
    /// An invalid status line or header.
    Head,
    /// The body's length is missing, invalid or too large, or the headers are too long.
    Length,
}

/// A complete response.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Response<'a> {
    /// The status code.
    pub status: u16,
    /// The body, without chunk framing.
    pub body: &'a [u8],
    /// The `Server` header.
    pub server: Option<&'a str>,
    /// Whether the server closes the connection after this response.
    pub is_last: bool,
}

/// Parses the first response in `bytes`. Returns the response and the number of bytes that it occupies, or None if it
/// is incomplete. A chunked body is assembled in `joined`.
pub fn split<'a>(
    bytes: &'a [u8],
    joined: &'a mut Vec<u8>,
    body_bytes_max: usize,
) -> Result<Option<(Response<'a>, usize)>, Malformed> {
    let mut headers = [httparse::EMPTY_HEADER; HEADERS_MAX];
    let mut response = httparse::Response::new(&mut headers);
    let head = match response.parse(bytes) {
        Ok(httparse::Status::Complete(head)) => head,
        Ok(httparse::Status::Partial) if bytes.len() < HEAD_BYTES_MAX => return Ok(None),
        Ok(httparse::Status::Partial) => return Err(Malformed::Length),
        Err(httparse::Error::Version | httparse::Error::Token) => {
            return Err(Malformed::NotHttp(bytes[0]));
        }
        Err(_) => return Err(Malformed::Head),
    };
    let header = |name: &str| {
        let found = response.headers.iter().find(|header| header.name.eq_ignore_ascii_case(name));
        found.and_then(|header| std::str::from_utf8(header.value).ok())
    };
    let status = response.code.expect("a complete answer has a status");
    let server = header("server");
    let is_last = header("connection").is_some_and(|value| value.eq_ignore_ascii_case("close"));
    let body = &bytes[head..];
    if header("transfer-encoding").is_some_and(|value| value.eq_ignore_ascii_case("chunked")) {
        let Some(used) = join_chunks(body, joined, body_bytes_max)? else { return Ok(None) };
        return Ok(Some((Response { status, body: joined, server, is_last }, head + used)));
    }
    let length = header("content-length").and_then(|value| value.trim().parse::<usize>().ok());
    let length = length.filter(|&length| length <= body_bytes_max).ok_or(Malformed::Length)?;
    match body.get(..length) {
        Some(body) => Ok(Some((Response { status, body, server, is_last }, head + length))),
        None => Ok(None),
    }
}

/// Copies the data of the HTTP chunks in `body` into `joined`. Returns the number of bytes of `body` that the chunks
/// occupy, including their framing. Returns None if the chunks have not arrived completely.
fn join_chunks(
    body: &[u8],
    joined: &mut Vec<u8>,
    bytes_max: usize,
) -> Result<Option<usize>, Malformed> {
    joined.clear();
    let mut used = 0;
    loop {
        let (line, length) = match httparse::parse_chunk_size(&body[used..]) {
            Ok(httparse::Status::Complete((line, length))) => (line, length),
            Ok(httparse::Status::Partial) => return Ok(None),
            Err(_) => return Err(Malformed::Length),
        };
        used += line;
        let length = usize::try_from(length)
            .ok()
            .filter(|length| *length <= bytes_max - joined.len())
            .ok_or(Malformed::Length)?;
        // A CRLF follows each chunk's data, and also the last, empty chunk. Trailers are not supported.
        let Some(chunk) = body.get(used..used + length + 2) else { return Ok(None) };
        if !chunk.ends_with(b"\r\n") {
            return Err(Malformed::Length);
        }
        joined.extend_from_slice(&chunk[..length]);
        used += length + 2;
        if length == 0 {
            return Ok(Some(used));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bodies_have_a_length_or_chunks() {
        let mut joined = Vec::new();
        let plain = b"HTTP/1.1 400 Bad\r\nServer: x/1\r\nContent-Length: 2\r\n\r\n{}rest";
        let (answer, used) = split(plain, &mut joined, 99).unwrap().unwrap();
        assert_eq!((answer.status, answer.body, answer.server), (400, &b"{}"[..], Some("x/1")));
        assert_eq!(used, plain.len() - 4);
        let chunked =
            b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n3\r\nabc\r\nA\r\n0123456789\r\n0\r\n\r\nX";
        for cut in 0..chunked.len() - 1 {
            assert_eq!(split(&chunked[..cut], &mut joined, 99), Ok(None), "at {cut}");
        }
        let (answer, used) = split(chunked, &mut joined, 99).unwrap().unwrap();
        assert_eq!((answer.body, used), (&b"abc0123456789"[..], chunked.len() - 1));
    }

    #[test]
    fn foreign_bytes_are_named_errors() {
        let mut joined = Vec::new();
        let mut error = |bytes: &[u8]| split(bytes, &mut joined, 99).unwrap_err();
        assert_eq!(error(b"+PONG\r\n"), Malformed::NotHttp(b'+'));
        assert_eq!(error(b"HTTP/1.1 200 OK\r\n\r\n"), Malformed::Length);
        let chunked = b"HTTP/1.1 200 OK\r\ntransfer-encoding: chunked\r\n\r\n";
        assert_eq!(error(&[&chunked[..], b"zz\r\n"].concat()), Malformed::Length);
        assert_eq!(error(&[&chunked[..], b"1\r\nabc"].concat()), Malformed::Length);
        assert_eq!(
            error(&[&chunked[..], b"1\r\na\r\nffffffffffffffff\r\n"].concat()),
            Malformed::Length
        );
    }
}
