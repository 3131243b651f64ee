//! One pass over a JSON text checks its syntax, and notes where each value lies. All else reads those notes.
//!
//! ```text
//!   text    {"a":[1,2],"b":"c"}
//!   nodes   {  "a"  [  1  2  "b"  "c"      in the text's order; a container's node leads to the one after its contents
//! ```
//!
//! The pass does not recurse, and takes 8 bytes for each value and name. serde_json and jiter need several times its
//! instructions for the same notes. serde_json still reads whatever is rare: escapes, numbers and syntax errors.

use std::borrow::Cow;
use std::fmt;

use serde::de::IgnoredAny;
use serde_json::value::RawValue;

use crate::error::{Error, Result};

/// Marks the end of a string that has escapes.
const HAS_ESCAPES: u32 = 1 << 31;
const NO_PARENT: u32 = u32::MAX;

#[derive(Clone, Copy, Debug)]
struct Node {
    /// The offset of its first byte, which tells its type.
    start: u32,
    /// Of a scalar, the offset after it. Of a container, the next node after its contents; while it is open, its parent.
    link: u32,
}

/// A well-formed JSON text.
#[derive(Debug)]
pub(crate) struct Document<'t> {
    text: &'t str,
    nodes: Vec<Node>,
    /// The most objects and lists that lie inside each other.
    depth: usize,
}

impl<'t> Document<'t> {
    pub(crate) fn of_body(body: &'t [u8]) -> Result<Document<'t>> {
        let text = str::from_utf8(body);
        Document::new(text.map_err(|_| Error::serialization("The body is not UTF-8"))?)
    }

    pub(crate) fn new(text: &'t str) -> Result<Document<'t>> {
        if text.len() >= HAS_ESCAPES as usize {
            return Err(Error::serialization("The JSON is longer than 2 GiB"));
        }
        let nodes = Vec::with_capacity((16 + text.len() / 6).min(1 << 13));
        let mut scanner = Scanner { text: text.as_bytes(), at: 0, nodes };
        match scanner.scan().filter(|_| scanner.peek().is_none()) {
            Some(depth) => Ok(Document { text, nodes: scanner.nodes, depth }),
            None => Err(match serde_json::from_str::<IgnoredAny>(text) {
                Err(error) => Error::serialization(error),
                Ok(_) => Error::serialization("The body is not JSON"),
            }),
        }
    }

    /// The first value of a text that may go on, and the offset after it. None if it is invalid or incomplete.
    pub(super) fn first_of(text: &'t str) -> Option<(Document<'t>, usize)> {
        let bytes = &text.as_bytes()[..text.len().min(HAS_ESCAPES as usize - 1)];
        let mut scanner = Scanner { text: bytes, at: 0, nodes: Vec::with_capacity(256) };
        let depth = scanner.scan()?;
        Some((Document { text: &text[..scanner.at], nodes: scanner.nodes, depth }, scanner.at))
    }

    pub(crate) fn root(&self) -> Raw<'_> {
        Raw { document: self, index: 0 }
    }

    pub(super) fn depth(&self) -> usize {
        self.depth
    }
}

/// Its methods return None for a syntax error.
struct Scanner<'t> {
    text: &'t [u8],
    at: usize,
    nodes: Vec<Node>,
}

impl Scanner<'_> {
    /// Reads one value, and returns its depth.
    fn scan(&mut self) -> Option<usize> {
        let (mut open, mut depth, mut depth_max) = (NO_PARENT, 0, 0);
        loop {
            match self.peek()? {
                b'"' => self.string()?,
                first @ (b'{' | b'[') => {
                    self.nodes.push(Node { start: self.at as u32, link: open });
                    open = self.nodes.len() as u32 - 1;
                    depth += 1;
                    depth_max = depth_max.max(depth);
                    self.at += 1;
                    if self.peek()? != closer(first) {
                        self.begin_entry(first)?;
                        continue;
                    }
                }
                _ => self.literal()?,
            }
            // A value has ended, or a container is empty.
            loop {
                if open == NO_PARENT {
                    return Some(depth_max);
                }
                let (next, count) = (self.peek()?, self.nodes.len() as u32);
                let node = &mut self.nodes[open as usize];
                let first = self.text[node.start as usize];
                self.at += 1;
                if next == b',' {
                    self.begin_entry(first)?;
                    break;
                }
                if next != closer(first) {
                    return None;
                }
                open = std::mem::replace(&mut node.link, count);
                depth -= 1;
            }
        }
    }

    /// Skips white space.
    #[inline(always)]
    fn peek(&mut self) -> Option<u8> {
        loop {
            let byte = *self.text.get(self.at)?;
            if byte > b' ' || !matches!(byte, b' ' | b'\n' | b'\r' | b'\t') {
                return Some(byte);
            }
            self.at += 1;
        }
    }

    /// Reads what precedes a value in the container that begins with `first`.
    #[inline(always)]
    fn begin_entry(&mut self, first: u8) -> Option<()> {
        if first == b'{' {
            (self.peek()? == b'"').then_some(())?;
            self.string()?;
            (self.peek()? == b':').then_some(())?;
            self.at += 1;
        }
        Some(())
    }

    #[inline(always)]
    fn string(&mut self) -> Option<()> {
        let (start, mut at, mut mark) = (self.at as u32, self.at + 1, 0);
        loop {
            at = skip_plain(self.text, at);
            match *self.text.get(at)? {
                b'"' => break,
                b'\\' => (at, mark) = (at + escape_bytes(&self.text[at..])?, HAS_ESCAPES),
                0..b' ' => return None,
                _ => at += 1,
            }
        }
        self.at = at + 1;
        self.nodes.push(Node { start, link: self.at as u32 | mark });
        Some(())
    }

    /// A number, `true`, `false` or `null`.
    #[inline(always)]
    fn literal(&mut self) -> Option<()> {
        let start = self.at as u32;
        self.at += literal_bytes(&self.text[self.at..])?;
        self.nodes.push(Node { start, link: self.at as u32 });
        Some(())
    }
}

/// In ASCII, `}` and `]` come two after `{` and `[`.
fn closer(first: u8) -> u8 {
    first + 2
}

/// Advances to a quote, a backslash or a control character, or into the text's last 7 bytes. It tests 8 bytes at once.
#[inline(always)]
pub(super) fn skip_plain(text: &[u8], mut at: usize) -> usize {
    while let Some(chunk) = text.get(at..).and_then(<[u8]>::first_chunk) {
        let found = mark_escaped(u64::from_le_bytes(*chunk));
        if found != 0 {
            return at + found.trailing_zeros() as usize / 8;
        }
        at += 8;
    }
    at
}

/// The high bit of the word's first quote, backslash or control character, and of no byte before it.
#[inline(always)]
pub(super) fn mark_escaped(word: u64) -> u64 {
    const ONES: u64 = u64::MAX / 255;
    // A subtraction sets the high bit of the first ASCII byte that is below the limit, and of no ASCII byte before.
    let below = |word: u64, limit: u8| word.wrapping_sub(ONES * u64::from(limit));
    let equal = |byte: u8| below(word ^ (ONES * u64::from(byte)), 1);
    (equal(b'"') | equal(b'\\') | below(word, b' ')) & !word & (ONES << 7)
}

fn escape_bytes(text: &[u8]) -> Option<usize> {
    match text.get(1)? {
        b'u' => text.get(2..6)?.iter().all(u8::is_ascii_hexdigit).then_some(6),
        byte => br#""\/bfnrt"#.contains(byte).then_some(2),
    }
}

fn literal_bytes(text: &[u8]) -> Option<usize> {
    let is_part = |byte: &&u8| byte.is_ascii_alphanumeric() || matches!(byte, b'+' | b'-' | b'.');
    let word = &text[..text.iter().take_while(is_part).count()];
    let is_valid = matches!(word, b"true" | b"false" | b"null")
        || serde_json::from_slice::<IgnoredAny>(word).is_ok();
    is_valid.then_some(word.len())
}

/// A value of a [`Document`] that has not been interpreted yet.
#[derive(Clone, Copy)]
pub(crate) struct Raw<'a> {
    pub(super) document: &'a Document<'a>,
    index: u32,
}

impl fmt::Debug for Raw<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.get())
    }
}

impl<'a> Raw<'a> {
    #[inline]
    fn node(self) -> Node {
        self.document.nodes[self.index as usize]
    }

    /// The first byte, which tells the type.
    #[inline]
    pub(super) fn first(self) -> u8 {
        self.document.text.as_bytes()[self.node().start as usize]
    }

    #[inline]
    pub(crate) fn is_null(self) -> bool {
        self.first() == b'n'
    }

    /// Its JSON. An object or a list is scanned again for this.
    pub(crate) fn get(self) -> &'a str {
        let (Node { start, link }, text) = (self.node(), self.document.text);
        if !matches!(self.first(), b'{' | b'[') {
            return &text[start as usize..(link & !HAS_ESCAPES) as usize];
        }
        let mut values = serde_json::Deserializer::from_str(&text[start as usize..]).into_iter();
        values.next().and_then(|it| it.ok()).map_or("null", |it: &RawValue| it.get())
    }

    /// At least the length of its JSON.
    pub(super) fn json_bytes_hint(self) -> usize {
        let (Document { text, nodes, .. }, Node { start, link }) = (self.document, self.node());
        let after = if matches!(self.first(), b'{' | b'[') { link } else { self.index + 1 };
        nodes.get(after as usize).map_or(text.len(), |it| it.start as usize) - start as usize
    }

    /// The contents of a value that is a string. They are borrowed unless they have escapes.
    #[inline]
    pub(super) fn string(self) -> Result<Cow<'a, str>> {
        match self.plain_string() {
            Some(text) => Ok(Cow::Borrowed(text)),
            None => serde_json::from_str(self.get()).map(Cow::Owned).map_err(Error::serialization),
        }
    }

    /// The same; None if they have escapes.
    #[inline]
    pub(super) fn plain_string(self) -> Option<&'a str> {
        let Node { start, link } = self.node();
        // With `HAS_ESCAPES`, the end lies beyond the text.
        self.document.text.get(start as usize + 1..link as usize - 1)
    }

    /// The contents of a value that is a container. An object's names and values alternate.
    #[inline]
    pub(super) fn contents(self) -> Contents<'a> {
        Contents { next: Raw { index: self.index + 1, ..self }, end: self.node().link }
    }
}

/// See [`Raw::contents`].
#[derive(Clone)]
pub(super) struct Contents<'a> {
    next: Raw<'a>,
    end: u32,
}

impl<'a> Contents<'a> {
    /// An object's next name and value.
    #[inline]
    pub(super) fn next_member(&mut self) -> Option<(Raw<'a>, Raw<'a>)> {
        let name = (self.next.index < self.end).then_some(self.next)?;
        self.next.index += 1;
        Some((name, self.next()?))
    }
}

impl<'a> Iterator for Contents<'a> {
    type Item = Raw<'a>;

    #[inline]
    fn next(&mut self) -> Option<Raw<'a>> {
        let raw = (self.next.index < self.end).then_some(self.next)?;
        let is_container = matches!(raw.first(), b'{' | b'[');
        self.next.index = if is_container { raw.node().link } else { raw.index + 1 };
        Some(raw)
    }
}

#[cfg(test)]
mod tests {
    use serde_json::Value;

    use super::*;

    fn rebuilt(raw: Raw<'_>) -> Option<Value> {
        Some(match raw.first() {
            b'"' => raw.string().ok()?.into(),
            b'[' => raw.contents().map(rebuilt).collect::<Option<_>>()?,
            b'{' => {
                let (mut contents, mut object) = (raw.contents(), serde_json::Map::new());
                while let Some((name, value)) = contents.next_member() {
                    object.insert(name.string().ok()?.into_owned(), rebuilt(value)?);
                }
                assert_eq!(serde_json::from_str(raw.get()).ok().as_ref(), Some(&object));
                object.into()
            }
            _ => serde_json::from_str(raw.get()).ok()?,
        })
    }

    #[test]
    fn the_scanner_agrees_with_serde_json_after_any_edit_of_one_byte() {
        let text = r#" {"a":[1,-2.5e+3,true,null,[],{}], "é long name":{"\u00e9\n\"":"0123456789\\"},"":"z"}"#;
        for at in 0..text.len() {
            let (before, after) = text.as_bytes().split_at(at);
            let mut edits = vec![before.to_vec(), [before, &after[1..]].concat()];
            for byte in 0..128 {
                edits.extend([after, &after[1..]].map(|rest| [before, &[byte], rest].concat()));
            }
            for edit in edits.iter().filter_map(|it| str::from_utf8(it).ok()) {
                let document = Document::new(edit).ok();
                let is_valid = serde_json::from_str::<IgnoredAny>(edit).is_ok();
                assert_eq!(document.is_some(), is_valid, "{edit}");
                let value = document.and_then(|it| rebuilt(it.root()));
                assert_eq!(value, serde_json::from_str(edit).ok(), "{edit}");
            }
        }
    }

    #[test]
    fn a_million_nested_lists_do_not_overflow_the_stack() {
        let text = "[".repeat(1_000_000) + &"]".repeat(1_000_000);
        let document = Document::new(&text).unwrap();
        assert_eq!((document.depth(), document.root().get().len()), (1_000_000, text.len()));
    }
}
