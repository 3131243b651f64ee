//! Encodes a map, list or set in place, while a parser supplies its parts in any order.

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
/// for name in ["b", "a"] {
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
    /// For each map entry or set member: the bytes that it sorts by, and where it begins.
    parts: Vec<(Range<usize>, usize)>,
}

impl ContainerWriter {
    /// Begins a container. The elements of a list are simply appended to `out`.
    #[must_use]
    pub fn begin(container: Container, out: &mut Vec<u8>) -> ContainerWriter {
        let start = out.len();
        push_head(out, container as u8, 0);
        let parts = Vec::with_capacity(if container == Container::List { 0 } else { 16 });
        ContainerWriter { container, start, parts }
    }

    /// Begins a map entry; the caller appends its value.
    pub fn push_name(&mut self, name: &str, out: &mut Vec<u8>) -> Result<(), ItemError> {
        let length = match u16::try_from(name.len()) {
            Ok(0) => return Err(ItemError::EmptyName),
            Ok(length) => length,
            Err(_) => return Err(ItemError::NameTooLong { bytes: name.len() }),
        };
        let start = out.len();
        out.extend_from_slice(&length.to_le_bytes());
        out.extend_from_slice(name.as_bytes());
        self.parts.push((out.len() - name.len()..out.len(), start));
        Ok(())
    }

    /// Appends a set member: UTF-8, the bytes of a [`Number`](super::Number), or binary data.
    pub fn push_member(&mut self, member: &[u8], out: &mut Vec<u8>) -> Result<(), ItemError> {
        check_length(out.len() - self.start + member.len())?;
        let start = out.len();
        push_u24(out, member.len());
        out.extend_from_slice(member);
        self.parts.push((start + MEMBER_LENGTH_BYTES..out.len(), start));
        Ok(())
    }

    /// Sorts the parts into canonical order and completes the head. Duplicates are errors.
    pub fn finish(self, out: &mut [u8]) -> Result<(), ItemError> {
        let payload = self.start + HEAD_BYTES;
        check_length(out.len() - payload)?;
        write_u24(out, self.start + 1, out.len() - payload);
        if self.parts.is_empty() && !matches!(self.container, Container::Map | Container::List) {
            return Err(ItemError::EmptySet);
        }
        if self.parts.is_sorted_by(|a, b| out[a.0.clone()] < out[b.0.clone()]) {
            return Ok(());
        }
        let ends = self.parts.iter().skip(1).map(|(_, start)| *start).chain([out.len()]);
        let part = |((key, start), end): (&(Range<usize>, usize), usize)| {
            (&out[key.clone()], &out[*start..end])
        };
        let mut parts: Vec<(&[u8], &[u8])> = self.parts.iter().zip(ends).map(part).collect();
        parts.sort_unstable_by_key(|(key, _)| *key);
        if parts.windows(2).any(|pair| pair[0].0 == pair[1].0) {
            return Err(match self.container {
                Container::Map => ItemError::NameOrder { offset: self.start },
                _ => ItemError::MemberOrder { offset: self.start },
            });
        }
        let mut sorted = Vec::with_capacity(out.len() - payload);
        parts.iter().for_each(|(_, bytes)| sorted.extend_from_slice(bytes));
        out[payload..].copy_from_slice(&sorted);
        Ok(())
    }
}

fn check_length(size: usize) -> Result<(), ItemError> {
    let limit = ENCODED_ITEM_BYTES_MAX;
    if size > limit { Err(ItemError::TooLarge { size, limit }) } else { Ok(()) }
}
