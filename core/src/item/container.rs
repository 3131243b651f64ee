//! Encodes a map, list or set in place, while a parser supplies its parts.

use core::ops::Range;

use super::error::ItemError;
use super::format::{
    HEAD_BYTES, MEMBER_LENGTH_BYTES, TAG_BS, TAG_L, TAG_M, TAG_NS, TAG_SS, push_head, push_u24,
    write_u24,
};
use crate::limits::ENCODED_ITEM_BYTES_MAX;

/// The value types that hold other values.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
pub enum Container {
    /// `M`
    Map = TAG_M,
    /// `L`
    List = TAG_L,
    /// `SS`
    StringSet = TAG_SS,
    /// `NS`
    NumberSet = TAG_NS,
    /// `BS`
    BinarySet = TAG_BS,
}

/// A container under construction at the end of a buffer. Every method takes that same buffer, so that the
/// caller can append nested values in between. The caller bounds the nesting depth.
///
/// ```
/// use forebay_core::item::{Container, ContainerWriter, ValueRef};
/// let mut out = Vec::new();
/// let mut map = ContainerWriter::begin(Container::Map, &mut out);
/// for name in ["a", "b"] {
///     map.push_name(name, &mut out).unwrap();
///     ValueRef::Null.encode(&mut out);
/// }
/// map.finish(&mut out).unwrap();
/// assert!(ValueRef::validate_new(&out).is_ok());
/// ```
#[derive(Debug)]
pub struct ContainerWriter {
    container: Container,
    start: usize,
    /// Where a map's latest name lies.
    name: Range<usize>,
    /// Where a set's members lie, each with its length.
    members: Vec<Range<usize>>,
}

impl ContainerWriter {
    /// Begins a container. The elements of a list are simply appended to `out`.
    #[inline]
    #[must_use]
    pub fn begin(container: Container, out: &mut Vec<u8>) -> ContainerWriter {
        let start = out.len();
        push_head(out, container as u8, 0);
        ContainerWriter { container, start, name: 0..0, members: Vec::new() }
    }

    /// Begins a map entry; the caller appends its value. Names must come in ascending order.
    #[inline]
    pub fn push_name(&mut self, name: &str, out: &mut Vec<u8>) -> Result<(), ItemError> {
        let length = match u16::try_from(name.len()) {
            Ok(0) => return Err(ItemError::EmptyName),
            Ok(length) => length,
            Err(_) => return Err(ItemError::NameTooLong { bytes: name.len() }),
        };
        // Most names differ in their first byte, which takes no call to compare.
        let (name, previous) = (name.as_bytes(), &out[self.name.clone()]);
        if name.first() <= previous.first() && name <= previous {
            return Err(ItemError::NameOrder { offset: out.len() });
        }
        out.extend_from_slice(&length.to_le_bytes());
        out.extend_from_slice(name);
        self.name = out.len() - name.len()..out.len();
        Ok(())
    }

    /// Appends a set member, in any order: UTF-8, the bytes of a [`Number`](super::Number), or binary data.
    pub fn push_member(&mut self, member: &[u8], out: &mut Vec<u8>) -> Result<(), ItemError> {
        check_length(out.len() - self.start + member.len())?;
        let start = out.len();
        push_u24(out, member.len());
        out.extend_from_slice(member);
        self.members.push(start..out.len());
        Ok(())
    }

    /// Sorts a set into canonical order and completes the head. Duplicates are errors.
    #[inline]
    pub fn finish(mut self, out: &mut [u8]) -> Result<(), ItemError> {
        complete_head(self.start, out)?;
        match self.container {
            Container::Map | Container::List => Ok(()),
            _ => self.sort_members(out),
        }
    }

    fn sort_members(&mut self, out: &mut [u8]) -> Result<(), ItemError> {
        let payload = self.start + HEAD_BYTES;
        if self.members.is_empty() {
            return Err(ItemError::EmptySet);
        }
        let member = |it: &Range<usize>| &out[it.start + MEMBER_LENGTH_BYTES..it.end];
        self.members.sort_unstable_by_key(member);
        if self.members.windows(2).any(|pair| member(&pair[0]) == member(&pair[1])) {
            return Err(ItemError::MemberOrder { offset: self.start });
        }
        let mut sorted = Vec::with_capacity(out.len() - payload);
        self.members.drain(..).for_each(|it| sorted.extend_from_slice(&out[it]));
        out[payload..].copy_from_slice(&sorted);
        Ok(())
    }
}

/// Appends a set whose members come in ascending order.
pub(crate) fn write_sorted_set<'m>(
    tag: u8,
    members: impl Iterator<Item = &'m [u8]>,
    out: &mut Vec<u8>,
) -> Result<(), ItemError> {
    let start = out.len();
    push_head(out, tag, 0);
    for member in members {
        push_u24(out, member.len());
        out.extend_from_slice(member);
    }
    complete_head(start, out)
}

/// Sets the length of the value that fills `out` from `start` on.
#[inline]
fn complete_head(start: usize, out: &mut [u8]) -> Result<(), ItemError> {
    let length = out.len() - start - HEAD_BYTES;
    check_length(length).map(|()| write_u24(out, start + 1, length))
}

#[inline]
fn check_length(size: usize) -> Result<(), ItemError> {
    let limit = ENCODED_ITEM_BYTES_MAX;
    if size > limit { Err(ItemError::TooLarge { size, limit }) } else { Ok(()) }
}
