//! Builds an encoded item from the cells of a CSV row. The caller's rules decide which value a cell has.

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use forebay_core::item::{ItemError, ItemRef, ItemWriter, Number, ValueRef};

/// The value of a cell.
#[derive(Debug)]
pub enum Cell<'c> {
    /// A text, a Boolean or null.
    Borrowed(ValueRef<'c>),
    Number(Number),
    Binary(Vec<u8>),
    /// The encoding of a valid value.
    Encoded(Vec<u8>),
}

impl<'c> Cell<'c> {
    pub fn text(text: &'c str) -> Cell<'c> {
        Cell::Borrowed(ValueRef::S(text))
    }

    pub fn value(&self) -> ValueRef<'_> {
        match self {
            Cell::Borrowed(value) => *value,
            Cell::Number(number) => ValueRef::N(number.as_ref()),
            Cell::Binary(bytes) => ValueRef::B(bytes),
            Cell::Encoded(encoded) => ValueRef::trusted(encoded),
        }
    }
}

/// Parses a number's text.
pub fn number(text: &str) -> Result<Number, String> {
    text.parse().map_err(|error| format!("{text}: {error}"))
}

/// Parses a binary value's text.
pub fn bytes(text: &str) -> Result<Vec<u8>, String> {
    BASE64_STANDARD.decode(text).map_err(|error| format!("{text} is not base64: {error}"))
}

/// Encodes the rows of one file.
#[derive(Debug)]
pub struct RowEncoder {
    /// Each column's name and index, in the order of an item's attributes.
    columns: Vec<(String, usize)>,
    item: Vec<u8>,
}

impl RowEncoder {
    /// `columns` has the index and the name of each column that is an attribute. Several may share a name.
    pub fn new<'n>(columns: impl Iterator<Item = (usize, &'n str)>) -> RowEncoder {
        let mut columns = Vec::from_iter(columns.map(|(index, name)| (name.to_owned(), index)));
        columns.sort();
        RowEncoder { columns, item: Vec::new() }
    }

    /// `parse` gets a column's index and its cell, and returns None for an absent attribute.
    pub fn encode<'c>(
        &mut self,
        cells: &'c [String],
        mut parse: impl FnMut(usize, &'c str) -> Result<Option<Cell<'c>>, String>,
    ) -> Result<ItemRef<'_>, String> {
        self.item.clear();
        let mut writer = ItemWriter::new(&mut self.item);
        for (name, index) in &self.columns {
            let Some(text) = cells.get(*index) else { continue };
            let Some(cell) = parse(*index, text).map_err(|error| format!("{name}: {error}"))?
            else {
                continue;
            };
            writer.push(name, cell.value()).map_err(|error| match error {
                ItemError::NameOrder { .. } => format!("{name} has two values"),
                _ => format!("invalid item: {error}"),
            })?;
        }
        writer.finish().map(ItemRef::trusted).map_err(|error| format!("invalid item: {error}"))
    }
}
