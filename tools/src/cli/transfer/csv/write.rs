//! Turns items into the rows of a CSV file.

use std::collections::{BTreeSet, HashMap};

use forebay_core::item::{Item, Value};
use forebay_core::table::KeySchema;

use super::super::key_attributes;
use super::cell::{self, Kind};
use super::escape::{begins_blank, escape, is_convertible};
use super::header::{self, key_kind, name_and_kind};
use super::rows::needs_quotes;
use super::totals::is_total_label;
use super::{SEPARATORS, WriteOptions, implies_decimal_point};

/// Excel saves longer numbers rounded, as 1.23457E+11.
const SPREADSHEET_NUMBER_CHARS_MAX: usize = 11;

/// An attribute, with its type if the header names types. An attribute of several types has several columns.
type Column = (String, Option<Kind>);

/// The columns of a file. Every item must be added before the first row is formatted.
pub(in crate::cli::transfer) struct Layout<'a> {
    schema: &'a KeySchema,
    options: WriteOptions,
    separator: u8,
    header: Vec<String>,
    positions: HashMap<Column, usize>,
    lossy: BTreeSet<String>,
}

impl<'a> Layout<'a> {
    pub(in crate::cli::transfer) fn new(
        schema: &'a KeySchema,
        mut options: WriteOptions,
    ) -> Layout<'a> {
        options.bom |= options.spreadsheet;
        let mut layout = Layout {
            schema,
            options,
            separator: options.separator.unwrap_or(b','),
            header: Vec::new(),
            positions: HashMap::new(),
            lossy: BTreeSet::new(),
        };
        for key in key_attributes(schema) {
            layout.add_column(&key.name, key_kind(key));
        }
        layout
    }

    pub(in crate::cli::transfer) fn add(&mut self, item: &Item) {
        for (name, value) in &item.0 {
            let is_text = matches!(value, Value::S(text) if !text.is_empty());
            if self.options.no_types && !is_text && !self.is_key(name) {
                self.lossy.insert(name.clone());
            }
            self.add_column(name, if self.options.no_types { Kind::S } else { Kind::of(value) });
        }
    }

    /// The attributes that `import` would read back differently.
    pub(in crate::cli::transfer) fn lossy_attributes(self) -> Vec<String> {
        self.lossy.into_iter().collect()
    }

    pub(in crate::cli::transfer) fn header(&self) -> String {
        // The quote shows `import` an unusual separator, and that the file is not JSON.
        let quotes_first = self.header.len() > 1 && !SEPARATORS.contains(&self.separator)
            || self.header[0].starts_with(['{', '[']);
        let line = self.line(&self.header, |index| index == 0 && quotes_first);
        if self.options.bom { format!("\u{feff}{line}") } else { line }
    }

    pub(in crate::cli::transfer) fn row(&self, item: &Item, is_last: bool) -> String {
        let mut cells = vec![String::new(); self.header.len()];
        for (name, value) in &item.0 {
            let kind = (!self.options.no_types).then(|| Kind::of(value));
            cells[self.positions[&(name.clone(), kind)]] = self.cell(name, value, kind);
        }
        // Quotes around every cell tell `import` that the row is an item.
        let looks_like_footer =
            || cells.iter().any(|cell| cell.trim().is_empty()) || is_total_label(&cells[0]);
        let quotes_all = is_last && looks_like_footer()
            || header::is_repeated(&cells, &self.header, self.schema);
        self.line(&cells, |_| quotes_all)
    }

    fn add_column(&mut self, name: &str, kind: Kind) {
        let column = (name.to_owned(), (!self.options.no_types).then_some(kind));
        if !self.positions.contains_key(&column) {
            // A name such as `a:N` needs a type, or `import` would take its end for one.
            let needs_type = name_and_kind(name).1.is_some() || name.ends_with(char::is_whitespace);
            let cell = match !self.options.no_types || needs_type {
                true => format!("{name}:{kind}"),
                false => name.to_owned(),
            };
            self.positions.insert(column, self.header.len());
            self.header.push(escape(cell, begins_blank(name)));
        }
    }

    fn is_key(&self, name: &str) -> bool {
        key_attributes(self.schema).any(|key| key.name == name)
    }

    fn cell(&self, name: &str, value: &Value, kind: Option<Kind>) -> String {
        let mut text = cell::format(value, kind);
        // No reader takes 1.2340 for 1234.
        if matches!(value, Value::N(_))
            && cell::may_group_thousands(&text)
            && !implies_decimal_point(self.separator, self.header.len())
            && (kind.is_some() || self.is_key(name))
        {
            text.push('0');
        }
        let is_needed = match value {
            Value::N(_)
                if self.options.spreadsheet && text.len() > SPREADSHEET_NUMBER_CHARS_MAX =>
            {
                true
            }
            // An empty cell is an absent attribute.
            Value::S(_) | Value::B(_) if text.is_empty() => kind.is_some(),
            Value::S(_) | Value::B(_) => {
                text.chars().all(|c| c.is_whitespace() || c == '\x1a')
                    || self.options.spreadsheet && is_convertible(&text)
                    || kind.is_none() && cell::console_container(&text).is_some()
            }
            _ => return text,
        };
        escape(text, is_needed)
    }

    fn line(&self, cells: &[String], quotes: impl Fn(usize) -> bool) -> String {
        let mut line = String::new();
        for (index, cell) in cells.iter().enumerate() {
            if index > 0 {
                line.push(self.separator.into());
            }
            match quotes(index) || needs_quotes(cell, self.separator) {
                true => line += &format!("\"{}\"", cell.replace('"', "\"\"")),
                false => line += cell,
            }
        }
        line + "\n"
    }
}
