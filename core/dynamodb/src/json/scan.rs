//! A fast reader for the JSON that SDKs send. It finds the ends of strings with vector instructions.
//!
//! It gives up on line breaks, on numbers with a sign or a fraction, and on every fault. The caller then reads the text
//! again with `serde_json`, which therefore decides alone what is invalid, and words every error.

use std::borrow::Cow;
use std::fmt;

use serde::de::{self, DeserializeSeed, Deserializer, MapAccess, SeqAccess, Visitor};

use super::{Members, Raw};

/// Bounds the recursion. It suffices for the deepest valid item in a batch.
const LEVELS_MAX: usize = 80;

/// The scanner leaves the text to `serde_json`.
#[derive(Debug)]
pub(super) struct Unusual;

type Result<T> = std::result::Result<T, Unusual>;

/// The members of an object, in the order of the text.
pub(super) fn members(json: &str, count_max: usize) -> Result<Members<'_>> {
    // One pass without branches, so that no string has to be searched for control characters.
    require(json.bytes().fold(u8::MAX, u8::min) >= b' ')?;
    let (mut scanner, mut members) = (Scanner::new(Raw(json)), Vec::new());
    scanner.open(b'{')?;
    while scanner.has_entry(b'}')? {
        require(members.len() < count_max)?;
        let name = scanner.string()?;
        scanner.expect(b':')?;
        members.push((name, scanner.raw()?));
    }
    require(scanner.peek().is_err()).map(|()| members)
}

/// The elements of a list.
pub(super) fn elements(list: Raw<'_>, count_max: usize) -> Result<Vec<Raw<'_>>> {
    let (mut scanner, mut elements) = (Scanner::new(list), Vec::new());
    scanner.open(b'[')?;
    while scanner.has_entry(b']')? {
        require(elements.len() < count_max)?;
        elements.push(scanner.raw()?);
    }
    Ok(elements)
}

#[inline(always)]
fn require(holds: bool) -> Result<()> {
    if holds { Ok(()) } else { Err(Unusual) }
}

/// A position in a text whose strings have no control characters. As a [`Deserializer`], it needs a visitor that reads
/// each object and list to its end, and bounds their depth.
pub(super) struct Scanner<'a> {
    json: &'a str,
    at: usize,
    /// An object or a list has just begun, so no comma precedes the next entry.
    is_first: bool,
}

impl<'a> Scanner<'a> {
    pub(super) fn new(raw: Raw<'a>) -> Scanner<'a> {
        Scanner { json: raw.get(), at: 0, is_first: false }
    }

    #[inline(always)]
    fn rest(&self) -> &'a [u8] {
        &self.json.as_bytes()[self.at..]
    }

    /// Skips spaces, and returns the next byte.
    #[inline(always)]
    fn peek(&mut self) -> Result<u8> {
        loop {
            match self.json.as_bytes().get(self.at) {
                Some(b' ') => self.at += 1,
                Some(byte) => return Ok(*byte),
                None => return Err(Unusual),
            }
        }
    }

    #[inline(always)]
    fn expect(&mut self, byte: u8) -> Result<()> {
        require(self.peek()? == byte).map(|()| self.at += 1)
    }

    fn word(&mut self, word: &[u8]) -> Result<()> {
        require(self.rest().starts_with(word)).map(|()| self.at += word.len())
    }

    #[inline(always)]
    fn open(&mut self, bracket: u8) -> Result<()> {
        self.is_first = true;
        self.expect(bracket)
    }

    /// Moves to the next entry of an object or a list, or past its closing bracket.
    #[inline(always)]
    fn has_entry(&mut self, bracket: u8) -> Result<bool> {
        let is_first = std::mem::take(&mut self.is_first);
        match self.peek()? {
            byte if byte == bracket => self.expect(bracket).map(|()| false),
            _ if is_first => Ok(true),
            _ => self.expect(b',').map(|()| true),
        }
    }

    fn raw(&mut self) -> Result<Raw<'a>> {
        self.peek()?;
        let start = self.at;
        self.skip_value(LEVELS_MAX)?;
        Ok(Raw(&self.json[start..self.at]))
    }

    #[inline(always)]
    fn skip_value(&mut self, levels: usize) -> Result<()> {
        match self.peek()? {
            b'"' => self.skip_string(),
            b'{' => self.skip_entries(*b"{}", levels),
            b'[' => self.skip_entries(*b"[]", levels),
            b't' => self.word(b"true"),
            b'f' => self.word(b"false"),
            b'n' => self.word(b"null"),
            b'1'..=b'9' => {
                self.at += self.rest().iter().take_while(|it| it.is_ascii_digit()).count();
                Ok(())
            }
            _ => self.expect(b'0'),
        }
    }

    fn skip_entries(&mut self, [opening, closing]: [u8; 2], levels: usize) -> Result<()> {
        require(levels > 0)?;
        self.open(opening)?;
        while self.has_entry(closing)? {
            if opening == b'{' {
                self.skip_string()?;
                self.expect(b':')?;
            }
            self.skip_value(levels - 1)?;
        }
        Ok(())
    }

    #[inline(always)]
    fn skip_string(&mut self) -> Result<()> {
        self.expect(b'"')?;
        loop {
            let rest = self.rest();
            let plain_bytes = plain_bytes(rest)?;
            self.at += plain_bytes + 1;
            if rest[plain_bytes] == b'"' {
                return Ok(());
            }
            self.at += match *self.rest() {
                [b'"' | b'\\' | b'/' | b'b' | b'f' | b'n' | b'r' | b't', ..] => 1,
                [b'u', a, b, c, d, ..] if [a, b, c, d].iter().all(u8::is_ascii_hexdigit) => 5,
                _ => return Err(Unusual),
            };
        }
    }

    #[inline(always)]
    fn string(&mut self) -> Result<Cow<'a, str>> {
        self.expect(b'"')?;
        let (start, rest) = (self.at, self.rest());
        let plain_bytes = plain_bytes(rest)?;
        if rest[plain_bytes] != b'"' {
            return self.unescape(start - 1).map(Cow::Owned);
        }
        self.at += plain_bytes + 1;
        Ok(Cow::Borrowed(&self.json[start..start + plain_bytes]))
    }

    /// Reads the string whose opening quote is at `start`.
    #[inline(never)]
    fn unescape(&mut self, start: usize) -> Result<String> {
        let mut values = serde_json::Deserializer::from_str(&self.json[start..]).into_iter();
        let text = values.next().and_then(|it| it.ok()).ok_or(Unusual)?;
        self.at = start + values.byte_offset();
        Ok(text)
    }
}

/// The bytes before the next quote or escape.
#[inline(always)]
fn plain_bytes(text: &[u8]) -> Result<usize> {
    // Escapes come in runs, and most names of types have one letter.
    match text {
        [b'"' | b'\\', ..] => Ok(0),
        [_, b'"' | b'\\', ..] => Ok(1),
        _ => memchr::memchr2(b'"', b'\\', text).ok_or(Unusual),
    }
}

impl<'a> Deserializer<'a> for &mut Scanner<'a> {
    type Error = Unusual;

    #[inline]
    fn deserialize_any<V: Visitor<'a>>(self, visitor: V) -> Result<V::Value> {
        match self.peek()? {
            b'{' => self.open(b'{').and_then(|()| visitor.visit_map(self)),
            b'[' => self.open(b'[').and_then(|()| visitor.visit_seq(self)),
            b't' => self.word(b"true").and_then(|()| visitor.visit_bool(true)),
            b'f' => self.word(b"false").and_then(|()| visitor.visit_bool(false)),
            _ => Err(Unusual),
        }
    }

    #[inline(always)]
    fn deserialize_str<V: Visitor<'a>>(self, visitor: V) -> Result<V::Value> {
        match self.string()? {
            Cow::Borrowed(text) => visitor.visit_borrowed_str(text),
            Cow::Owned(text) => visitor.visit_string(text),
        }
    }

    /// Null is unusual.
    #[inline(always)]
    fn deserialize_option<V: Visitor<'a>>(self, visitor: V) -> Result<V::Value> {
        visitor.visit_some(self)
    }

    #[inline(always)]
    fn deserialize_newtype_struct<V: Visitor<'a>>(self, _: &str, visitor: V) -> Result<V::Value> {
        visitor.visit_newtype_struct(self)
    }

    fn deserialize_ignored_any<V: Visitor<'a>>(self, _: V) -> Result<V::Value> {
        Err(Unusual)
    }

    serde::forward_to_deserialize_any! {
        <V: Visitor<'a>>
        bool i8 i16 i32 i64 u8 u16 u32 u64 f32 f64 char string bytes byte_buf unit unit_struct seq tuple
        tuple_struct map struct enum identifier
    }
}

impl<'a> MapAccess<'a> for Scanner<'a> {
    type Error = Unusual;

    #[inline(always)]
    fn next_key_seed<S: DeserializeSeed<'a>>(&mut self, seed: S) -> Result<Option<S::Value>> {
        if self.has_entry(b'}')? { seed.deserialize(self).map(Some) } else { Ok(None) }
    }

    #[inline(always)]
    fn next_value_seed<S: DeserializeSeed<'a>>(&mut self, seed: S) -> Result<S::Value> {
        self.expect(b':')?;
        seed.deserialize(self)
    }
}

impl<'a> SeqAccess<'a> for Scanner<'a> {
    type Error = Unusual;

    #[inline]
    fn next_element_seed<S: DeserializeSeed<'a>>(&mut self, seed: S) -> Result<Option<S::Value>> {
        if self.has_entry(b']')? { seed.deserialize(self).map(Some) } else { Ok(None) }
    }
}

impl fmt::Display for Unusual {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("unusual JSON")
    }
}

impl std::error::Error for Unusual {}

impl de::Error for Unusual {
    fn custom<T: fmt::Display>(_: T) -> Unusual {
        Unusual
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use forebay_core::item::Container;

    use super::super::decode::{Part, decode_from};
    use super::*;

    const BODY: &str = r#" {"Item": {"é": {"S": "a\"\\\/\n\u00e9\ud83d\ude00 text"},"k\t":{"N":"1"}, "m":{"M":{"e":{"M":{}},"l":{"L":[{"L":[]}, {"BOOL":false},{"NULL":true},{"S":""}]}}},"s":{"SS":["b","a"]},"b":{"B":"AA=="}} , "L\u0069st":[0, 120,null,true,[],{},"x"]} "#;

    /// Compares all that the scanner reads of a text with `serde_json`. Returns how many values that were.
    fn compare(json: &str) -> usize {
        let Ok(members) = members(json, 9) else { return 0 };
        let expected: BTreeMap<Cow<'_, str>, Raw<'_>> = serde_json::from_str(json).expect(json);
        assert_eq!(BTreeMap::from_iter(members), expected, "{json}");
        let mut count = 1;
        for raw in expected.into_values() {
            if let Ok(elements) = elements(raw, 9) {
                assert_eq!(elements, serde_json::from_str::<Vec<Raw<'_>>>(raw.get()).expect(json));
                count += 1;
            }
            let part = Part::Container(Container::Map);
            if let Ok(item) = decode_from(&mut Scanner::new(raw), 0, part, 9) {
                let reader = &mut serde_json::Deserializer::from_str(raw.get());
                assert_eq!(item, decode_from(reader, 0, part, 9).expect(json), "{json}");
                count += 1;
            }
        }
        count
    }

    #[test]
    fn whatever_the_scanner_reads_of_a_mutated_body_serde_json_reads_alike() {
        assert_eq!(compare(BODY), 3);
        let ascii = (0..128_u8).map(|it| char::from(it).to_string());
        let pieces =
            Vec::from_iter(ascii.chain(["", "é", "null", r#""S":null,"#].map(String::from)));
        for (at, old) in BODY.char_indices() {
            let (before, after) = BODY.split_at(at);
            compare(before);
            for piece in &pieces {
                compare(&[before, piece, after].concat());
                compare(&[before, piece, &after[old.len_utf8()..]].concat());
            }
            for (skipped, _) in after.char_indices() {
                compare(&[before, &after[skipped..]].concat());
            }
        }
    }

    #[test]
    fn the_scanner_gives_up_on_deep_nesting_and_on_too_many_entries() {
        assert!(elements(Raw(&["[", "]"].map(|it| it.repeat(100_000)).concat()), 9).is_err());
        assert_eq!([1, 2].map(|max| members(BODY, max).is_ok()), [false, true]);
        assert_eq!([1, 2].map(|max| elements(Raw("[1,2]"), max).is_ok()), [false, true]);
    }
}
