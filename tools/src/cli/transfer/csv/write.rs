//! Turns encoded items into the rows of a CSV file.

use std::collections::{BTreeSet, HashMap};
use std::mem::take;

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use forebay_core::item::{ItemRef, ValueRef};
use forebay_core::table::KeySchema;
use forebay_dynamodb::{is_plain_value, write_plain_value, write_value};

use super::super::key_attributes;
use super::cell;
use super::escape::{begins_blank, escape, is_convertible};
use super::header::{self, name_and_kind};
use super::rows::{needs_quotes, write_quoted};
use super::totals::is_total_label;
use super::{SEPARATORS, WriteOptions, implies_decimal_point};

/// Excel saves longer numbers rounded, as 1.23457E+11.
const SPREADSHEET_NUMBER_CHARS_MAX: usize = 11;
const KEPT_CELL_BYTES_MAX: usize = 4096;
/// The type of a column whose cells are DynamoDB JSON.
const DYNAMODB: &str = "DYNAMODB";

/// A column's type, if the header names types.
type ColumnType = Option<&'static str>;

/// The columns of a file. Every item must be added before the header is written.
pub(in crate::cli::transfer) struct Layout {
    schema: KeySchema,
    options: WriteOptions,
    separator: u8,
    header: Vec<String>,
    /// An attribute has a column for each of its types.
    positions: HashMap<String, Vec<(ColumnType, usize)>>,
    lossy: BTreeSet<String>,
    /// The cells of the last row, whose memory the next row reuses.
    cells: Vec<String>,
}

impl Layout {
    pub(in crate::cli::transfer) fn new(schema: &KeySchema, mut options: WriteOptions) -> Layout {
        options.bom |= options.spreadsheet;
        let mut layout = Layout {
            schema: schema.clone(),
            options,
            separator: options.separator.unwrap_or(b','),
            header: Vec::new(),
            positions: HashMap::new(),
            lossy: BTreeSet::new(),
            cells: Vec::new(),
        };
        for key in key_attributes(schema) {
            layout.add_column(&key.name, key.key_type.name());
        }
        layout
    }

    pub(in crate::cli::transfer) fn add(&mut self, item: ItemRef<'_>) {
        for (name, value) in item.iter() {
            let is_text = matches!(value, ValueRef::S(text) if !text.is_empty());
            if self.options.no_types && !is_text && !self.is_key(name) && !self.lossy.contains(name)
            {
                self.lossy.insert(name.to_owned());
            }
            self.add_column(name, self.column_type(value).unwrap_or("S"));
        }
    }

    /// The attributes that `import` would read back differently.
    pub(in crate::cli::transfer) fn lossy_attributes(self) -> Vec<String> {
        self.lossy.into_iter().collect()
    }

    pub(in crate::cli::transfer) fn write_header(&self, out: &mut Vec<u8>) {
        if self.options.bom {
            out.extend_from_slice("\u{feff}".as_bytes());
        }
        // The quote shows `import` an unusual separator, and that the file is not JSON.
        let quotes_first = self.header.len() > 1 && !SEPARATORS.contains(&self.separator)
            || self.header[0].starts_with(['{', '[']);
        self.write_line(&self.header, |index| index == 0 && quotes_first, out);
    }

    pub(in crate::cli::transfer) fn write_row(
        &mut self,
        item: ItemRef<'_>,
        is_last: bool,
        out: &mut Vec<u8>,
    ) {
        let mut cells = take(&mut self.cells);
        cells.resize(self.header.len(), String::new());
        for (name, value) in item.iter() {
            let kind = self.column_type(value);
            let cell = &mut cells[self.position(name, kind).expect("the item was added")];
            *cell = self.cell(name, value, kind, take(cell));
        }
        // Quotes around every cell tell `import` that the row is an item.
        let looks_like_footer =
            || cells.iter().any(|cell| cell.trim().is_empty()) || is_total_label(&cells[0]);
        let quotes_all = is_last && looks_like_footer()
            || header::is_repeated(&cells, &self.header, &self.schema);
        self.write_line(&cells, |_| quotes_all, out);
        for cell in &mut cells {
            cell.clear();
            // Otherwise each of many sparse columns would keep the memory of its longest cell.
            cell.shrink_to(KEPT_CELL_BYTES_MAX);
        }
        self.cells = cells;
    }

    /// The type of a column that keeps the value intact.
    fn column_type(&self, value: ValueRef<'_>) -> ColumnType {
        (!self.options.no_types).then(|| match value {
            ValueRef::M(_) | ValueRef::L(_) if !is_plain_value(value) => DYNAMODB,
            _ => value.type_name(),
        })
    }

    fn position(&self, name: &str, kind: ColumnType) -> Option<usize> {
        self.positions.get(name)?.iter().find(|it| it.0 == kind).map(|it| it.1)
    }

    fn add_column(&mut self, name: &str, type_name: &'static str) {
        let kind = (!self.options.no_types).then_some(type_name);
        if self.position(name, kind).is_none() {
            // A name such as `a:N` needs a type, or `import` would take its end for one.
            let needs_type = name_and_kind(name).1.is_some() || name.ends_with(char::is_whitespace);
            let cell = match !self.options.no_types || needs_type {
                true => format!("{name}:{type_name}"),
                false => name.to_owned(),
            };
            self.positions.entry(name.to_owned()).or_default().push((kind, self.header.len()));
            self.header.push(escape(cell, begins_blank(name)));
        }
    }

    fn is_key(&self, name: &str) -> bool {
        key_attributes(&self.schema).any(|key| key.name == name)
    }

    /// Builds the cell in `text`, which is empty.
    fn cell(&self, name: &str, value: ValueRef<'_>, kind: ColumnType, mut text: String) -> String {
        match value {
            ValueRef::S(it) => text.push_str(it),
            ValueRef::B(bytes) => BASE64_STANDARD.encode_string(bytes, &mut text),
            ValueRef::Null if kind.is_none() => {}
            _ => {
                let mut json = text.into_bytes();
                let write = if kind == Some(DYNAMODB) { write_value } else { write_plain_value };
                write(value, &mut json);
                text = String::from_utf8(json).expect("JSON is UTF-8");
            }
        }
        // No reader takes 1.2340 for 1234.
        if matches!(value, ValueRef::N(_))
            && !implies_decimal_point(self.separator, self.header.len())
            && cell::may_group_thousands(&text)
            && (kind.is_some() || self.is_key(name))
        {
            text.push('0');
        }
        let is_needed = match value {
            ValueRef::N(_)
                if self.options.spreadsheet && text.len() > SPREADSHEET_NUMBER_CHARS_MAX =>
            {
                true
            }
            // An empty cell is an absent attribute.
            ValueRef::S(_) | ValueRef::B(_) if text.is_empty() => kind.is_some(),
            ValueRef::S(_) | ValueRef::B(_) => {
                text.chars().all(|c| c.is_whitespace() || c == '\x1a')
                    || self.options.spreadsheet && is_convertible(&text)
                    || kind.is_none() && cell::console_container(&text).is_some()
            }
            _ => return text,
        };
        escape(text, is_needed)
    }

    fn write_line(&self, cells: &[String], quotes: impl Fn(usize) -> bool, out: &mut Vec<u8>) {
        for (index, cell) in cells.iter().enumerate() {
            if index > 0 {
                out.push(self.separator);
            }
            match quotes(index) || needs_quotes(cell, self.separator) {
                true => write_quoted(cell, out),
                false => out.extend_from_slice(cell.as_bytes()),
            }
        }
        out.push(b'\n');
    }
}
