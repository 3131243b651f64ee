//! Reads an encoding that has not been validated, for a caller that visits every part once anyway.
//!
//! No length leads outside its container, so no input causes a panic. The caller checks text and numbers as it converts
//! them, and bounds the depth. The order of names and members and the stated size are not checked.

use super::format::{
    HEAD_BYTES, HEADER_BYTES, MEMBER_LENGTH_BYTES, NAME_LENGTH_BYTES, SIZE_AT, TAG_B, TAG_BS,
    TAG_FALSE, TAG_L, TAG_M, TAG_N, TAG_NS, TAG_NULL, TAG_S, TAG_SS, TAG_TRUE, TOTAL_AT, VERSION,
    read_u24,
};
use super::view::ValueRef;

/// A part of an encoding. It knows the bytes that follow it, so that a short text can be read as one block.
#[derive(Clone, Copy, Debug)]
pub struct Span<'a> {
    /// From the part's start to the end of the encoding.
    onwards: &'a [u8],
    length: usize,
}

/// The type of a value.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[allow(missing_docs, reason = "the types of `ValueRef`")]
#[repr(u8)]
pub enum Tag {
    S = TAG_S,
    N = TAG_N,
    B = TAG_B,
    False = TAG_FALSE,
    True = TAG_TRUE,
    Null = TAG_NULL,
    M = TAG_M,
    L = TAG_L,
    Ss = TAG_SS,
    Ns = TAG_NS,
    Bs = TAG_BS,
}

impl Tag {
    #[inline(always)]
    fn of(byte: u8) -> Option<Tag> {
        Some(match byte {
            TAG_S => Tag::S,
            TAG_N => Tag::N,
            TAG_B => Tag::B,
            TAG_FALSE => Tag::False,
            TAG_TRUE => Tag::True,
            TAG_NULL => Tag::Null,
            TAG_M => Tag::M,
            TAG_L => Tag::L,
            TAG_SS => Tag::Ss,
            TAG_NS => Tag::Ns,
            TAG_BS => Tag::Bs,
            _ => return None,
        })
    }
}

/// The methods that take a part off the front return None if the encoding is malformed.
impl<'a> Span<'a> {
    /// All of these bytes.
    #[inline]
    #[must_use]
    pub fn new(bytes: &'a [u8]) -> Span<'a> {
        Span { onwards: bytes, length: bytes.len() }
    }

    /// An item's entries, and the size that it states. None if its header is wrong.
    #[inline]
    #[must_use]
    pub fn of_item(bytes: &'a [u8]) -> Option<(Span<'a>, usize)> {
        let (header, entries) = bytes.split_first_chunk::<HEADER_BYTES>()?;
        let is_right = header[0] == VERSION && read_u24(header, TOTAL_AT) == bytes.len();
        is_right.then(|| (Span::new(entries), read_u24(header, SIZE_AT)))
    }

    /// A valid value's type and payload.
    #[must_use]
    pub fn of_value(value: ValueRef<'a>) -> (Tag, Span<'a>) {
        let raw = value.raw();
        (Tag::of(raw.tag).expect("every type has a tag"), Span::new(raw.payload))
    }

    /// Its bytes.
    #[inline(always)]
    #[must_use]
    pub fn bytes(self) -> &'a [u8] {
        &self.onwards[..self.length]
    }

    /// The number of its bytes.
    #[inline(always)]
    #[must_use]
    pub fn len(self) -> usize {
        self.length
    }

    /// Whether it has no bytes.
    #[inline(always)]
    #[must_use]
    pub fn is_empty(self) -> bool {
        self.length == 0
    }

    /// Its bytes and those after them. None if it is longer than the block, or the encoding ends within that.
    #[inline(always)]
    #[must_use]
    pub fn in_block<const BYTES: usize>(self) -> Option<&'a [u8; BYTES]> {
        self.onwards.first_chunk().filter(|_| self.length <= BYTES)
    }

    /// Takes the name of a map's or an item's next entry.
    #[inline(always)]
    pub fn take_name(&mut self) -> Option<Span<'a>> {
        let length = u16::from_le_bytes(*self.onwards.first_chunk()?);
        self.take(NAME_LENGTH_BYTES, length.into())
    }

    /// Takes a value. Returns its type and its payload.
    #[inline(always)]
    pub fn take_value(&mut self) -> Option<(Tag, Span<'a>)> {
        let head = u32::from_le_bytes(*self.onwards.first_chunk()?);
        let payload = self.take(HEAD_BYTES, (head >> 8) as usize)?;
        Some((Tag::of(head as u8)?, payload))
    }

    /// Takes a set's next member.
    #[inline(always)]
    pub fn take_member(&mut self) -> Option<Span<'a>> {
        let length = read_u24(self.onwards.first_chunk::<MEMBER_LENGTH_BYTES>()?, 0);
        self.take(MEMBER_LENGTH_BYTES, length)
    }

    #[inline(always)]
    fn take(&mut self, skipped: usize, length: usize) -> Option<Span<'a>> {
        let onwards = self.onwards.get(skipped..)?;
        let left = self.length.checked_sub(skipped + length)?;
        *self = Span { onwards: onwards.get(length..)?, length: left };
        Some(Span { onwards, length })
    }
}
