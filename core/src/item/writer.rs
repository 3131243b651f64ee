//! Writes an item attribute by attribute into a reused buffer, without building the owned form.

use super::error::ItemError;
use super::format::{HEADER_BYTES, SIZE_AT, TOTAL_AT, VERSION, write_u24};
use super::size::size_of_encoded;
use super::view::{MapRef, ValueRef, split_entry};
use crate::limits::{ATTRIBUTE_NAME_BYTES_MAX, ITEM_BYTES_MAX};

/// An item under construction at the end of a buffer. Names must come in ascending order. Values
/// are valid on their own, so they are valid as attributes, too: what [`ItemWriter::finish`]
/// returns passes [`ItemRef::validate`](super::ItemRef::validate).
///
/// ```
/// use forebay_core::item::{ItemRef, ItemWriter, Number, ValueRef};
/// let mut buffer = Vec::new();
/// let mut writer = ItemWriter::new(&mut buffer);
/// writer.push("count", ValueRef::N(Number::from(3).as_ref())).unwrap();
/// writer.push("id", ValueRef::S("a")).unwrap();
/// let bytes = writer.finish().unwrap();
/// assert_eq!(ItemRef::validate(bytes).unwrap().get("id"), Some(ValueRef::S("a")));
/// ```
#[derive(Debug)]
pub struct ItemWriter<'b> {
    out: &'b mut Vec<u8>,
    start: usize,
    size: usize,
    /// Where the previous name lies.
    name: core::ops::Range<usize>,
}

impl<'b> ItemWriter<'b> {
    /// Begins an item after what `out` holds.
    #[must_use]
    pub fn new(out: &'b mut Vec<u8>) -> ItemWriter<'b> {
        let start = out.len();
        out.push(VERSION);
        out.extend_from_slice(&[0; HEADER_BYTES - 1]);
        ItemWriter { out, start, size: 0, name: 0..0 }
    }

    /// Appends an attribute.
    pub fn push(&mut self, name: &str, value: ValueRef<'_>) -> Result<(), ItemError> {
        self.check_name(name)?;
        self.count(name.len() + value.size_bytes())?;
        self.write_name(name);
        value.encode(self.out);
        Ok(())
    }

    /// Appends an attribute whose value is encoded and valid, as `get_encoded` gives it.
    pub fn push_encoded(&mut self, name: &str, encoded: &[u8]) -> Result<(), ItemError> {
        self.check_name(name)?;
        self.count(name.len() + size_of_encoded(encoded))?;
        self.write_name(name);
        self.out.extend_from_slice(encoded);
        Ok(())
    }

    /// Appends an attribute whose value `write` appends to the buffer. `write` returns the value's size. After an
    /// error, the item cannot be finished.
    pub(crate) fn push_with<E: From<ItemError>>(
        &mut self,
        name: &str,
        write: impl FnOnce(&mut Vec<u8>) -> Result<usize, E>,
    ) -> Result<(), E> {
        self.check_name(name)?;
        self.write_name(name);
        let value_size = write(self.out)?;
        Ok(self.count(name.len() + value_size)?)
    }

    #[inline]
    fn count(&mut self, bytes: usize) -> Result<(), ItemError> {
        let (size, limit) = (self.size + bytes, ITEM_BYTES_MAX);
        if size > limit {
            return Err(ItemError::TooLarge { size, limit });
        }
        self.size = size;
        Ok(())
    }

    #[inline]
    fn check_name(&self, name: &str) -> Result<(), ItemError> {
        if name.is_empty() {
            return Err(ItemError::EmptyName);
        }
        if name.len() > ATTRIBUTE_NAME_BYTES_MAX {
            return Err(ItemError::NameTooLong { bytes: name.len() });
        }
        if name.as_bytes() <= &self.out[self.name.clone()] {
            return Err(ItemError::NameOrder { offset: self.out.len() - self.start });
        }
        Ok(())
    }

    #[inline]
    fn write_name(&mut self, name: &str) {
        self.out.extend_from_slice(&(name.len() as u16).to_le_bytes());
        let start = self.out.len();
        self.out.extend_from_slice(name.as_bytes());
        self.name = start..self.out.len();
    }

    /// Completes the header and returns the item's bytes, which stay at the end of the buffer.
    pub fn finish(self) -> Result<&'b [u8], ItemError> {
        let total = self.out.len() - self.start;
        write_u24(self.out, self.start + TOTAL_AT, total);
        write_u24(self.out, self.start + SIZE_AT, self.size);
        Ok(&self.out[self.start..])
    }
}

impl MapRef<'_> {
    /// Encodes the item whose attributes are this map's entries. Both have the same layout, so that takes one copy.
    pub fn to_item_bytes(&self) -> Result<Vec<u8>, ItemError> {
        const { assert!(ATTRIBUTE_NAME_BYTES_MAX >= u16::MAX as usize, "a map's names all fit") };
        let (mut size, mut entries) = (0, self.entries);
        while !entries.is_empty() {
            let (name, value, rest) = split_entry(entries);
            size += name.len() + size_of_encoded(value);
            entries = rest;
        }
        if size > ITEM_BYTES_MAX {
            return Err(ItemError::TooLarge { size, limit: ITEM_BYTES_MAX });
        }
        let mut item = Vec::with_capacity(HEADER_BYTES + self.entries.len());
        let writer = ItemWriter { size, ..ItemWriter::new(&mut item) };
        writer.out.extend_from_slice(self.entries);
        writer.finish()?;
        Ok(item)
    }
}
