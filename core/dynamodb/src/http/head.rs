//! A request's head, read in place: method, path, query parameters and headers.

use std::borrow::Cow;

use percent_encoding::percent_decode_str;

pub(crate) const HEADERS_MAX: usize = 100;

#[derive(Debug)]
pub(crate) struct Head<'h, 'b> {
    parsed: httparse::Request<'h, 'b>,
    path: &'b str,
    /// Names and values, percent-decoded.
    query: Vec<[Cow<'b, str>; 2]>,
}

impl<'h, 'b> Head<'h, 'b> {
    /// `bytes` must be exactly one head.
    pub(crate) fn parse(
        bytes: &'b [u8],
        headers: &'h mut [httparse::Header<'b>; HEADERS_MAX],
    ) -> Result<Head<'h, 'b>, httparse::Error> {
        let mut parsed = httparse::Request::new(headers);
        if parsed.parse(bytes)? != httparse::Status::Complete(bytes.len()) {
            return Err(httparse::Error::NewLine);
        }
        let target = parsed.path.unwrap_or_default();
        let (path, query) = target.split_once('?').unwrap_or((target, ""));
        let decode = |pair: &'b str| {
            let (name, value) = pair.split_once('=').unwrap_or((pair, ""));
            [name, value].map(|text| percent_decode_str(text).decode_utf8_lossy())
        };
        let query = query.split('&').filter(|pair| !pair.is_empty()).map(decode).collect();
        Ok(Head { parsed, path, query })
    }

    pub(crate) fn method(&self) -> &'b str {
        self.parsed.method.unwrap_or_default()
    }

    pub(crate) fn is_http_1_1(&self) -> bool {
        self.parsed.version == Some(1)
    }

    /// As it was sent, without the query.
    pub(crate) fn path(&self) -> &'b str {
        self.path
    }

    pub(crate) fn parameters(&self) -> impl Iterator<Item = (&str, &str)> {
        self.query.iter().map(|[name, value]| (&**name, &**value))
    }

    /// The first query parameter of this name.
    pub(crate) fn parameter(&self, name: &str) -> Option<&str> {
        self.parameters().find(|(found, _)| *found == name).map(|(_, value)| value)
    }

    /// The values of all headers of this name.
    pub(crate) fn values(&self, name: &str) -> impl Iterator<Item = &'b [u8]> {
        let found = self.parsed.headers.iter();
        found
            .filter(move |header| header.name.eq_ignore_ascii_case(name))
            .map(|header| header.value)
    }

    /// The first header of this name, if it is UTF-8.
    pub(crate) fn header(&self, name: &str) -> Option<&'b str> {
        str::from_utf8(self.values(name).next()?).ok().map(str::trim)
    }
}
