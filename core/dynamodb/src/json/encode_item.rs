//! From the item encoding to DynamoDB's typed JSON, in one pass.
//!
//! A shard validates an item before it stores it, and checksums protect the item from there on. So the router does not
//! validate it again. The pass checks only what it must read anyway: lengths, tags, depth, UTF-8 and digits. Whatever
//! the bytes are, the result is well-formed JSON or an error.
//!
//! json-escape-simd is quicker for text with many escapes, but it reads beyond the end of a string.

use base64::prelude::{BASE64_STANDARD, Engine as _};
use forebay_core::item::{ItemRef, NumberRef, Span, Tag, ValueRef};
use forebay_core::limits::STORED_NESTING_DEPTH_MAX;

use super::document::{mark_escaped, skip_plain};
use crate::error::Result;
use crate::native::unreadable;

/// Text is checked, and short text is copied, in blocks of this size.
const BLOCK_BYTES: usize = 16;
pub(super) const IS_VALID: &str = "the encoding was validated";

/// Appends an item from a shard's reply. After an error, `out` ends with garbage.
pub(crate) fn write_stored_item(item: &[u8], out: &mut Vec<u8>) -> Result<()> {
    let written =
        Span::of_item(item).and_then(|(it, _)| entries(it, STORED_NESTING_DEPTH_MAX, out));
    written.ok_or_else(unreadable)
}

/// Appends an item as DynamoDB JSON.
pub fn write_item(item: ItemRef<'_>, out: &mut Vec<u8>) {
    write_stored_item(item.bytes(), out).expect(IS_VALID);
}

/// Appends a value as DynamoDB JSON, such as `{"N":"1"}`.
pub fn write_value(it: ValueRef<'_>, out: &mut Vec<u8>) {
    let (tag, payload) = Span::of_value(it);
    value(tag, payload, usize::MAX, out).expect(IS_VALID);
    out.pop();
}

pub(super) fn write_string(it: &str, out: &mut Vec<u8>) {
    out.push(b'"');
    text(Span::new(it.as_bytes()), out).expect("a string is UTF-8");
    out.push(b'"');
}

// The functions below return None for a malformed encoding. `levels` is the number of maps and lists that may still be
// opened. Each value is followed by a comma, and its container overwrites the last one.

fn entries(mut entries: Span<'_>, levels: usize, out: &mut Vec<u8>) -> Option<()> {
    out.push(b'{');
    while !entries.is_empty() {
        out.push(b'"');
        text(entries.take_name()?, out)?;
        out.extend_from_slice(b"\":");
        let (tag, payload) = entries.take_value()?;
        value(tag, payload, levels, out)?;
    }
    close(b'}', out);
    Some(())
}

fn elements(mut elements: Span<'_>, levels: usize, out: &mut Vec<u8>) -> Option<()> {
    out.push(b'[');
    while !elements.is_empty() {
        let (tag, payload) = elements.take_value()?;
        value(tag, payload, levels, out)?;
    }
    close(b']', out);
    Some(())
}

#[inline(always)]
fn value(tag: Tag, payload: Span<'_>, levels: usize, out: &mut Vec<u8>) -> Option<()> {
    match tag {
        Tag::S => {
            out.extend_from_slice(br#"{"S":""#);
            text(payload, out)?;
            out.extend_from_slice(br#""},"#);
        }
        Tag::N => {
            out.extend_from_slice(br#"{"N":""#);
            number(payload, out)?;
            out.extend_from_slice(br#""},"#);
        }
        Tag::B => {
            out.extend_from_slice(br#"{"B":""#);
            binary(payload, out)?;
            out.extend_from_slice(br#""},"#);
        }
        Tag::False => out.extend_from_slice(br#"{"BOOL":false},"#),
        Tag::True => out.extend_from_slice(br#"{"BOOL":true},"#),
        Tag::Null => out.extend_from_slice(br#"{"NULL":true},"#),
        Tag::M => {
            out.extend_from_slice(br#"{"M":"#);
            entries(payload, levels.checked_sub(1)?, out)?;
            out.extend_from_slice(b"},");
        }
        Tag::L => {
            out.extend_from_slice(br#"{"L":"#);
            elements(payload, levels.checked_sub(1)?, out)?;
            out.extend_from_slice(b"},");
        }
        Tag::Ss => set(br#"{"SS":["#, payload, text, out)?,
        Tag::Ns => set(br#"{"NS":["#, payload, number, out)?,
        Tag::Bs => set(br#"{"BS":["#, payload, binary, out)?,
    }
    Some(())
}

#[inline(never)]
fn set(
    start: &[u8; 7],
    mut members: Span<'_>,
    write: impl Fn(Span<'_>, &mut Vec<u8>) -> Option<()>,
    out: &mut Vec<u8>,
) -> Option<()> {
    out.extend_from_slice(start);
    while !members.is_empty() {
        out.push(b'"');
        write(members.take_member()?, out)?;
        out.extend_from_slice(b"\",");
    }
    close(b']', out);
    out.extend_from_slice(b"},");
    Some(())
}

#[inline(always)]
pub(super) fn close(bracket: u8, out: &mut Vec<u8>) {
    match out.last_mut() {
        Some(last @ b',') => *last = bracket,
        _ => out.push(bracket),
    }
}

#[inline(always)]
pub(super) fn number(number: Span<'_>, out: &mut Vec<u8>) -> Option<()> {
    NumberRef::write_text(number.bytes(), out)
}

pub(super) fn binary(binary: Span<'_>, out: &mut Vec<u8>) -> Option<()> {
    let start = out.len();
    out.resize(start + binary.len().div_ceil(3) * 4, 0);
    BASE64_STANDARD.encode_slice(binary.bytes(), &mut out[start..]).ok().map(drop)
}

/// Appends a string's contents. A short one is copied together with the bytes after it, which are then cut off: that
/// takes neither a call nor a branch on its length.
#[inline(always)]
pub(super) fn text(text: Span<'_>, out: &mut Vec<u8>) -> Option<()> {
    if let Some(block) = text.in_block::<BLOCK_BYTES>() {
        // The index of a word's first byte that needs an escape or is not ASCII, or 8.
        let plain_bytes = |word: [u8; 8]| {
            let word = u64::from_le_bytes(word);
            (mark_escaped(word) | word & 0x8080_8080_8080_8080).trailing_zeros() as usize / 8
        };
        let words = block.as_chunks().0;
        let first = plain_bytes(words[0]);
        if first >= text.len() || first == 8 && 8 + plain_bytes(words[1]) >= text.len() {
            let end = out.len() + text.len();
            out.extend_from_slice(block);
            out.truncate(end);
            return Some(());
        }
    }
    any_text(text.bytes(), out)
}

fn any_text(text: &[u8], out: &mut Vec<u8>) -> Option<()> {
    if has_any(text, |byte| is_escaped(byte) | !byte.is_ascii()) {
        str::from_utf8(text).ok()?;
        if has_any(text, is_escaped) {
            escape(text, out);
            return Some(());
        }
    }
    out.extend_from_slice(text);
    Some(())
}

#[inline(always)]
fn is_escaped(byte: u8) -> bool {
    (byte < b' ') | (byte == b'"') | (byte == b'\\')
}

/// Each block compiles to a few vector instructions. The last one overlaps its predecessor.
#[inline(always)]
fn has_any(text: &[u8], test: impl Fn(u8) -> bool) -> bool {
    let Some(last) = text.last_chunk::<BLOCK_BYTES>() else {
        return text.iter().any(|it| test(*it));
    };
    let mark = |byte: u8| u8::from(test(byte)).wrapping_neg();
    let mut found = last.map(mark);
    for block in text.as_chunks::<BLOCK_BYTES>().0 {
        found.iter_mut().zip(block).for_each(|(found, byte)| *found |= mark(*byte));
    }
    found.iter().fold(0, |any, it| any | it) != 0
}

#[inline(never)]
fn escape(text: &[u8], out: &mut Vec<u8>) {
    let (mut start, mut at) = (0, skip_plain(text, 0));
    while let Some(&byte) = text.get(at) {
        if is_escaped(byte) {
            out.extend_from_slice(&text[start..at]);
            escape_byte(byte, out);
            start = at + 1;
        }
        at = skip_plain(text, at + 1);
    }
    out.extend_from_slice(&text[start..]);
}

#[inline(always)]
fn escape_byte(byte: u8, out: &mut Vec<u8>) {
    let letter = match byte {
        b'"' | b'\\' => byte,
        0x08 => b'b',
        0x0c => b'f',
        b'\n' => b'n',
        b'\r' => b'r',
        b'\t' => b't',
        _ => {
            let [high, low] = [byte >> 4, byte & 15].map(|it| b"0123456789abcdef"[usize::from(it)]);
            return out.extend_from_slice(&[b'\\', b'u', b'0', b'0', high, low]);
        }
    };
    out.extend_from_slice(&[b'\\', letter]);
}

#[cfg(test)]
mod tests {
    use forebay_core::item::{Item, Value};
    use serde_json::json;

    use super::super::{Document, decode_item};
    use super::*;

    fn written(item: &[u8]) -> Option<Vec<u8>> {
        let mut out = Vec::new();
        write_stored_item(item, &mut out).ok().map(|()| out)
    }

    fn every_type() -> (serde_json::Value, Vec<u8>) {
        let json = json!({
            "b": { "B": "AAEC/w==" }, "bs": { "BS": ["", "AQ=="] }, "empty": { "S": "" },
            "l": { "L": [{ "L": [] }, { "M": {} }, { "BOOL": true }, { "BOOL": false }, { "NULL": true }] },
            "m": { "M": { "é\"": { "S": "a comma at the end," }, "n": { "N": "-0.00123" } } },
            "ns": { "NS": ["-10.5", "0", "1200"] }, "ss": { "SS": ["", ",", "a\n"] },
        });
        let encoded = decode_item(Document::new(&json.to_string()).unwrap().root()).unwrap();
        (json, encoded)
    }

    #[test]
    fn values_of_every_type_are_written_as_they_were_given() {
        let (json, encoded) = every_type();
        assert_eq!(serde_json::from_slice(&written(&encoded).unwrap()).ok(), Some(json));
    }

    #[test]
    fn any_character_at_any_place_is_written_as_serde_writes_it() {
        for character in ('\0'..='\u{80}').chain(['€']) {
            for (before, after) in (0..35).flat_map(|it| [(it, 0), (it, 3), (it, 20)]) {
                let text = format!("{}{character}{}", "a".repeat(before), "b".repeat(after));
                // Other bytes follow the first text, and none the second.
                let item = Item::new().with("a", &*text).with("b", &*text).to_bytes().unwrap();
                let expected = json!({ "a": { "S": text }, "b": { "S": text } }).to_string();
                assert_eq!(written(&item), Some(expected.into_bytes()), "{text:?}");
            }
        }
    }

    #[test]
    fn an_item_with_any_byte_changed_becomes_json_or_an_error() {
        let (_, item) = every_type();
        for at in 0..item.len() {
            assert_eq!(written(&item[..at]), None, "cut at {at}");
            for byte in 0..=u8::MAX {
                let changed = [&item[..at], &[byte], &item[at + 1..]].concat();
                let Some(json) = written(&changed) else {
                    assert!(ItemRef::validate(&changed).is_err(), "{byte} at {at}");
                    continue;
                };
                let json = serde_json::from_slice::<serde_json::Value>(&json);
                assert!(json.is_ok(), "{byte} at {at}: {json:?}");
            }
        }
    }

    #[test]
    fn an_item_that_is_deeper_than_any_stored_one_is_an_error() {
        for (depth, is_written) in [(32, true), (33, false)] {
            let (value, mut item) =
                ((0..depth).fold(Value::Null, |it, _| Value::L(vec![it])), Vec::new());
            Item::new().with("a", value).encode(&mut item);
            assert_eq!(written(&item).is_some(), is_written);
        }
    }
}
