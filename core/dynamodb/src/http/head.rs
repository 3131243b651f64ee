//! A request's head, parsed once: method, path, query parameters and headers.

use std::mem::MaybeUninit;
use std::ops::Range;

use percent_encoding::percent_decode_str;

pub(crate) const HEADERS_MAX: usize = 100;

/// The request line and the headers. The ranges are parts of `bytes`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Head {
    bytes: Vec<u8>,
    method: Range<usize>,
    path: Range<usize>,
    is_http_1_1: bool,
    /// Names and values.
    headers: Vec<[Range<usize>; 2]>,
    /// A bit for the length of each header's name, modulo 64. Most lookups of absent headers end here.
    name_lengths: u64,
    /// Names and values, percent-decoded.
    query: Vec<[String; 2]>,
}

impl Head {
    /// `input` must be exactly one head.
    pub(crate) fn parse(input: &[u8]) -> Result<Head, httparse::Error> {
        let mut headers = [const { MaybeUninit::uninit() }; HEADERS_MAX];
        let mut parsed = httparse::Request::new(&mut []);
        if parsed.parse_with_uninit_headers(input, &mut headers)?
            != httparse::Status::Complete(input.len())
        {
            return Err(httparse::Error::NewLine);
        }
        // An empty part need not point into the input.
        let range = |part: &[u8]| {
            let start =
                if part.is_empty() { 0 } else { part.as_ptr().addr() - input.as_ptr().addr() };
            start..start + part.len()
        };
        let target = parsed.path.unwrap_or_default();
        let (path, query) = match target.split_once('?') {
            Some((path, query)) => (path, decode_query(query)),
            None => (target, Vec::new()),
        };
        let headers = parsed.headers.iter().map(|it| [range(it.name.as_bytes()), range(it.value)]);
        // Only empty lines precede the method, which httparse may return as a constant.
        let start = input.len() - input.trim_ascii_start().len();
        let method = start..start + parsed.method.map_or(0, str::len);
        let (path, is_http_1_1) = (range(path.as_bytes()), parsed.version == Some(1));
        Ok(Head {
            bytes: input.to_vec(),
            method,
            path,
            is_http_1_1,
            headers: headers.collect(),
            name_lengths: parsed.headers.iter().fold(0, |bits, it| bits | length_bit(it.name)),
            query,
        })
    }

    pub(crate) fn method(&self) -> &[u8] {
        &self.bytes[self.method.clone()]
    }

    pub(crate) fn is_http_1_1(&self) -> bool {
        self.is_http_1_1
    }

    /// As it was sent, without the query.
    pub(crate) fn path(&self) -> &[u8] {
        &self.bytes[self.path.clone()]
    }

    pub(crate) fn parameters(&self) -> impl Iterator<Item = (&str, &str)> {
        self.query.iter().map(|[name, value]| (&**name, &**value))
    }

    /// The first query parameter of this name.
    pub(crate) fn parameter(&self, name: &str) -> Option<&str> {
        self.parameters().find(|(found, _)| *found == name).map(|(_, value)| value)
    }

    /// The values of all headers of this name.
    pub(crate) fn values<'h>(&'h self, name: &str) -> impl Iterator<Item = &'h [u8]> {
        // Most clients spell a name as the caller does, and that comparison is faster.
        let is_name = move |found: &[u8]| {
            found == name.as_bytes() || found.eq_ignore_ascii_case(name.as_bytes())
        };
        let is_named = move |[found, _]: &&[Range<usize>; 2]| {
            found.end - found.start == name.len() && is_name(&self.bytes[found.clone()])
        };
        let may_exist = self.name_lengths & length_bit(name) != 0;
        let headers = if may_exist { &self.headers[..] } else { &[] };
        headers.iter().filter(is_named).map(|[_, value]| &self.bytes[value.clone()])
    }

    /// The first header of this name, if it is UTF-8.
    pub(crate) fn header(&self, name: &str) -> Option<&str> {
        str::from_utf8(self.values(name).next()?).ok().map(str::trim_ascii)
    }
}

fn length_bit(name: &str) -> u64 {
    1 << (name.len() % 64)
}

fn decode_query(query: &str) -> Vec<[String; 2]> {
    let decode = |pair: &str| {
        let (name, value) = pair.split_once('=').unwrap_or((pair, ""));
        [name, value].map(|text| percent_decode_str(text).decode_utf8_lossy().into_owned())
    };
    query.split('&').filter(|pair| !pair.is_empty()).map(decode).collect()
}

/// [`str::split`] at an ASCII byte, with vector instructions.
pub(crate) fn split(text: &str, separator: u8) -> impl Iterator<Item = &str> {
    split_at(text, memchr::memchr_iter(separator, text.as_bytes()))
}

/// The parts between the ASCII bytes at these ascending offsets.
pub(crate) fn split_at(
    text: &str,
    separators: impl Iterator<Item = usize>,
) -> impl Iterator<Item = &str> {
    let mut start = 0;
    let ends = separators.chain([text.len()]);
    ends.map(move |end| &text[std::mem::replace(&mut start, end + 1)..end])
}
