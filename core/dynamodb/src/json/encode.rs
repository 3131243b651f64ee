//! Writes responses: objects member by member, and items directly from their encoding.

use std::fmt::Display;
use std::io::Write as _;

use base64::display::Base64Display;
use base64::prelude::BASE64_STANDARD;
use forebay_core::item::{Attributes, ItemRef, NumberRef, ValueRef};

const IN_MEMORY: &str = "writing to memory succeeds";

/// A JSON object under construction.
#[derive(Debug)]
pub(crate) struct ObjectWriter(Vec<u8>);

impl ObjectWriter {
    pub(crate) fn new() -> ObjectWriter {
        let mut out = Vec::with_capacity(256);
        out.push(b'{');
        ObjectWriter(out)
    }

    /// Begins a member; the caller appends its value.
    pub(crate) fn member(&mut self, name: &str) -> &mut Vec<u8> {
        if self.0.len() > 1 {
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
        write!(self.member(name), "{value}").expect(IN_MEMORY);
    }

    pub(crate) fn item(&mut self, name: &str, item: ItemRef<'_>) {
        write_item(item, self.member(name));
    }

    pub(crate) fn object(&mut self, name: &str, object: ObjectWriter) {
        self.member(name).append(&mut object.finish());
    }

    /// A list of which `write` appends each element.
    pub(crate) fn list<T>(
        &mut self,
        name: &str,
        elements: impl IntoIterator<Item = T>,
        write: impl FnMut(T, &mut Vec<u8>),
    ) {
        write_all(*b"[]", elements, self.member(name), write);
    }

    pub(crate) fn finish(mut self) -> Vec<u8> {
        self.0.push(b'}');
        self.0
    }
}

fn write_string(text: &str, out: &mut Vec<u8>) {
    serde_json::to_writer(out, text).expect(IN_MEMORY);
}

pub(crate) fn write_item(item: ItemRef<'_>, out: &mut Vec<u8>) {
    write_attributes(item.iter(), out);
}

fn write_attributes(attributes: Attributes<'_>, out: &mut Vec<u8>) {
    write_all(*b"{}", attributes, out, |(name, value), out| {
        write_string(name, out);
        out.push(b':');
        write_value(value, out);
    });
}

pub(crate) fn write_value(value: ValueRef<'_>, out: &mut Vec<u8>) {
    out.extend_from_slice(b"{\"");
    out.extend_from_slice(value.type_name().as_bytes());
    out.extend_from_slice(b"\":");
    match value {
        ValueRef::S(text) => write_string(text, out),
        ValueRef::N(number) => write_quoted(number, out),
        ValueRef::B(bytes) => write_binary(bytes, out),
        ValueRef::Bool(false) => out.extend_from_slice(b"false"),
        ValueRef::Bool(true) | ValueRef::Null => out.extend_from_slice(b"true"),
        ValueRef::M(map) => write_attributes(map.iter(), out),
        ValueRef::L(list) => write_all(*b"[]", list.iter(), out, write_value),
        ValueRef::Ss(set) => write_all(*b"[]", set.iter(), out, |member, out| {
            write_string(&String::from_utf8_lossy(member), out);
        }),
        ValueRef::Ns(set) => write_all(*b"[]", set.iter(), out, |member, out| {
            write_quoted(NumberRef::trusted(member), out);
        }),
        ValueRef::Bs(set) => write_all(*b"[]", set.iter(), out, write_binary),
    }
    out.push(b'}');
}

fn write_binary(bytes: &[u8], out: &mut Vec<u8>) {
    write_quoted(Base64Display::new(bytes, &BASE64_STANDARD), out);
}

/// For text that needs no escapes.
fn write_quoted(text: impl Display, out: &mut Vec<u8>) {
    write!(out, "\"{text}\"").expect(IN_MEMORY);
}

fn write_all<T>(
    [open, close]: [u8; 2],
    elements: impl IntoIterator<Item = T>,
    out: &mut Vec<u8>,
    mut write: impl FnMut(T, &mut Vec<u8>),
) {
    out.push(open);
    for (index, element) in elements.into_iter().enumerate() {
        if index > 0 {
            out.push(b',');
        }
        write(element, out);
    }
    out.push(close);
}
