//! Writes the objects of responses, member by member.

use std::fmt::Display;
use std::io::Write as _;

use forebay_core::item::ItemRef;

use super::encode_item::{write_item, write_stored_item, write_string};
use crate::error::Result;

/// Enough for a response without items.
const SMALL_BYTES: usize = 256;

/// A JSON object under construction.
#[derive(Debug)]
pub(crate) struct ObjectWriter(Vec<u8>);

impl ObjectWriter {
    pub(crate) fn new() -> ObjectWriter {
        let mut out = Vec::with_capacity(SMALL_BYTES);
        out.push(b'{');
        ObjectWriter(out)
    }

    /// Begins a member; the caller appends its value.
    pub(crate) fn member(&mut self, name: &str) -> &mut Vec<u8> {
        if self.0.last() != Some(&b'{') {
            self.0.push(b',');
        }
        write_string(name, &mut self.0);
        self.0.push(b':');
        &mut self.0
    }

    pub(crate) fn string(&mut self, name: &str, value: &str) {
        write_string(value, self.member(name));
    }

    /// A member whose value displays as JSON: a number, a Boolean, a `serde_json::Value`.
    pub(crate) fn literal(&mut self, name: &str, value: impl Display) {
        write!(self.member(name), "{value}").expect("writing to memory succeeds");
    }

    pub(crate) fn item(&mut self, name: &str, item: ItemRef<'_>) {
        write_item(item, self.member(name));
    }

    /// See [`write_stored_item`].
    pub(crate) fn stored_item(&mut self, name: &str, item: &[u8]) -> Result<()> {
        self.reserve(item.len());
        write_stored_item(item, self.member(name))
    }

    /// A list of such items.
    pub(crate) fn stored_items<'i>(
        &mut self,
        name: &str,
        items: impl Iterator<Item = &'i [u8]>,
    ) -> Result<()> {
        let mut written = Ok(());
        self.list(name, items, |item, out| {
            if written.is_ok() {
                written = write_stored_item(item, out);
            }
        });
        written
    }

    /// Makes room for items whose encodings have so many bytes.
    pub(crate) fn reserve(&mut self, encoded_bytes: usize) {
        reserve_for_items(encoded_bytes, &mut self.0);
    }

    /// Continues inside a member that is an object, until [`ObjectWriter::end_object`].
    pub(crate) fn begin_object(mut self, name: &str) -> ObjectWriter {
        self.member(name).push(b'{');
        self
    }

    pub(crate) fn end_object(self) -> ObjectWriter {
        ObjectWriter(self.finish())
    }

    pub(crate) fn object(&mut self, name: &str, object: ObjectWriter) {
        self.member(name).append(&mut object.finish());
    }

    /// A list of which `write` appends each element.
    pub(crate) fn list<T>(
        &mut self,
        name: &str,
        elements: impl IntoIterator<Item = T>,
        mut write: impl FnMut(T, &mut Vec<u8>),
    ) {
        let out = self.member(name);
        out.push(b'[');
        for (index, element) in elements.into_iter().enumerate() {
            if index > 0 {
                out.push(b',');
            }
            write(element, out);
        }
        out.push(b']');
    }

    pub(crate) fn finish(mut self) -> Vec<u8> {
        self.0.push(b'}');
        self.0
    }
}

/// A response that begins with the list `Items`, so that each item is written in its final place.
#[derive(Debug, Default)]
pub(crate) struct ItemList(Vec<u8>);

impl ItemList {
    const START: &[u8] = b"{\"Items\":[";

    /// Makes room for items whose encodings have so many bytes.
    pub(crate) fn reserve(&mut self, encoded_bytes: usize) {
        reserve_for_items(encoded_bytes, &mut self.0);
    }

    /// Begins an element; the caller appends it.
    pub(crate) fn element(&mut self) -> &mut Vec<u8> {
        match self.0.is_empty() {
            true => self.0.extend_from_slice(ItemList::START),
            false => self.0.push(b','),
        }
        &mut self.0
    }

    /// Ends the list. The response's other members follow it.
    pub(crate) fn finish(mut self) -> ObjectWriter {
        if self.0.is_empty() {
            self.0.extend_from_slice(ItemList::START);
        }
        self.0.push(b']');
        ObjectWriter(self.0)
    }
}

/// Half as much again leaves space for the Base64 of binary values, and for the punctuation of most items.
fn reserve_for_items(encoded_bytes: usize, out: &mut Vec<u8>) {
    out.reserve(encoded_bytes * 3 / 2 + SMALL_BYTES / 2);
}
