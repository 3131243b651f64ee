//! Sheets as people save them: in some encoding, with some separator, perhaps with a title above the header.
//!
//! The table's key finds the header: the first line that names its attributes, whatever stands between the
//! cells. What stands above it is left out, and named. What remains ambiguous ends with words that say what to write.

use std::collections::HashMap;
use std::hash::{DefaultHasher, Hash as _, Hasher as _};
use std::io::{Cursor, Read};

use encoding_rs::{Encoding, UTF_16BE, UTF_16LE};
use encoding_rs_io::DecodeReaderBytesBuilder;
use forebay_core::item::{Item, Number, Value};
use forebay_core::key::KeyBuf;
use forebay_core::table::{KeyAttribute, KeySchema};

use super::ending::Ending;
use super::{Kind, named};
use crate::data::json;
use crate::exit::{Exit, Failure};
use crate::transfer::import::key_of;

/// Where the header may be: within so many bytes and lines.
const HEADER_WITHIN_BYTES: u64 = 1 << 18;
const HEADER_WITHIN_ROWS: usize = 20;
const SEPARATORS: [u8; 4] = *b",;\t|";

/// Rows whose keys are compared with each other: some hundred megabytes of memory.
const KEYS_COMPARED_MAX: usize = 10_000_000;

/// What a person says about a sheet.
#[derive(Clone, Debug, Default)]
pub(in crate::transfer) struct Reading {
    /// If its beginning does not tell.
    pub(in crate::transfer) encoding: Option<&'static Encoding>,
    pub(in crate::transfer) types: Vec<(String, Kind)>,
    /// 1.234,5 instead of 1234.5.
    pub(in crate::transfer) decimal_comma: bool,
    /// Rows that begin behind it are no items.
    pub(in crate::transfer) last_line: Option<u64>,
}

pub(super) struct Column {
    name: String,
    kind: Kind,
    pub(super) is_key: bool,
    /// Nobody named its type, so it is text.
    is_untyped: bool,
    cells: u64,
    /// Cells without a type that are written as a number is.
    numbers: u64,
}

/// An open sheet, behind its header.
pub(in crate::transfer) struct Sheet {
    name: String,
    columns: Vec<Option<Column>>,
    rows: csv::Reader<Box<dyn Read>>,
    /// Lines end with CR and LF; without CR the reader is one line ahead when it has read a row.
    ends_with_cr: bool,
    decimal_comma: bool,
    last_line: Option<u64>,
    /// The last row that was read, and the line on which it begins.
    row: csv::ByteRecord,
    line: u64,
    /// Rows above the header that have anything in them.
    above: Vec<String>,
}

/// What a look at all rows has shown.
#[derive(Debug, Default, PartialEq, Eq)]
pub(in crate::transfer) struct Checked {
    /// Columns that are text, and have only numbers.
    pub(in crate::transfer) numbers: Vec<String>,
    /// Rows that are no items, with their lines.
    pub(in crate::transfer) left_out: Vec<String>,
}

/// Text in UTF-8, of whatever the input is in.
pub(in crate::transfer) fn decoded(
    mut input: impl Read + 'static,
    encoding: Option<&'static Encoding>,
) -> std::io::Result<Box<dyn Read>> {
    let mut start = Vec::new();
    input.by_ref().take(512).read_to_end(&mut start)?;
    // UTF-16 without its mark: every other byte of a header is 0.
    let zeros = |from: usize| {
        let count = start.iter().skip(from).step_by(2).filter(|byte| **byte == 0).count();
        !start.is_empty() && count * 3 > start.len()
    };
    let guessed = if zeros(1) {
        Some(UTF_16LE)
    } else if zeros(0) {
        Some(UTF_16BE)
    } else {
        None
    };
    let builder = DecodeReaderBytesBuilder::new()
        .encoding(encoding.or(guessed))
        .bom_sniffing(true)
        .strip_bom(true)
        // Bytes that are no UTF-8 are to be found with their line, not replaced.
        .utf8_passthru(true)
        .build(Cursor::new(start).chain(input));
    Ok(Box::new(builder))
}

impl Sheet {
    /// Finds the header; `name` is for messages.
    pub(in crate::transfer) fn open(
        mut text: Box<dyn Read>,
        name: String,
        schema: &KeySchema,
        reading: &Reading,
    ) -> Result<Sheet, Failure> {
        let refuse = |words: String| Failure::new(Exit::Usage, format!("{name}: {words}"));
        let mut start = Vec::new();
        text.by_ref()
            .take(HEADER_WITHIN_BYTES)
            .read_to_end(&mut start)
            .map_err(|error| refuse(error.to_string()))?;
        let keys: Vec<&KeyAttribute> =
            std::iter::once(&schema.partition).chain(&schema.sort).collect();
        let found = SEPARATORS.into_iter().find_map(|separator| {
            let mut rows = reader(separator, Box::new(Cursor::new(start.clone())));
            let rows = rows.byte_records().take(HEADER_WITHIN_ROWS).map_while(Result::ok);
            rows.enumerate().find_map(|(index, row)| {
                let cells: Option<Vec<String>> = row
                    .iter()
                    .map(|cell| Some(std::str::from_utf8(cell).ok()?.to_owned()))
                    .collect();
                let cells = cells?;
                let has = |key: &&KeyAttribute| cells.iter().any(|cell| is_key(cell, key));
                keys.iter().all(has).then_some((separator, index, cells))
            })
        });
        let Some((separator, above, header)) = found else {
            return Err(refuse(no_header(&start, &keys)));
        };
        // People who type CSV write ", ", and nobody means the space.
        let is_spaced = header.len() > 1 && header[1..].iter().all(|cell| cell.starts_with(' '));
        let columns = columns(&header, schema, reading).map_err(&refuse)?;
        let line_end = start.iter().position(|byte| *byte == b'\n');
        let ends_with_cr = line_end.is_some_and(|at| start[..at].ends_with(b"\r"));
        // The last line, too, has an end then, and the lines can be counted.
        let end: &[u8] = if ends_with_cr { b"\r\n" } else { b"\n" };
        let text = Cursor::new(start).chain(text).chain(end);
        let text: Box<dyn Read> = match is_spaced {
            true => Box::new(Unspaced::new(text, separator)),
            false => Box::new(text),
        };
        let mut sheet = Sheet {
            name,
            columns,
            rows: reader(separator, text),
            ends_with_cr,
            decimal_comma: reading.decimal_comma,
            last_line: reading.last_line,
            row: csv::ByteRecord::new(),
            line: 0,
            above: Vec::new(),
        };
        for _ in 0..above {
            sheet.read_row()?;
            // Excel's own word for the separator says nothing to people.
            if !is_empty(&sheet.row) && !sheet.row[0].starts_with(b"sep=") {
                sheet.above.push(sheet.named_row());
            }
        }
        sheet.read_row()?;
        Ok(sheet)
    }

    /// Reads a row, whatever is in it. False behind the last.
    fn read_row(&mut self) -> Result<bool, Failure> {
        match self.rows.read_byte_record(&mut self.row) {
            Ok(false) => return Ok(false),
            Ok(true) => {}
            Err(error) => {
                self.line = self.rows.position().line();
                return Err(self.refuse(&error.to_string()));
            }
        }
        let within = self.row.as_slice().iter().filter(|byte| **byte == b'\n').count() as u64;
        self.line = self.rows.position().line() - within - u64::from(!self.ends_with_cr);
        Ok(true)
    }

    /// The failure for the last row that was read.
    fn refuse(&self, words: &str) -> Failure {
        Failure::new(Exit::Usage, format!("{}, line {}: {words}", self.name, self.line))
    }

    fn named_row(&self) -> String {
        format!("line {} ({})", self.line, shown(&self.row))
    }

    /// The next row that has anything in it, with its line.
    pub(in crate::transfer) fn next(&mut self) -> Option<Result<(u64, Item), Failure>> {
        loop {
            match self.read_row() {
                Ok(false) => return None,
                Ok(true) if is_empty(&self.row) => continue,
                Ok(true) if self.last_line.is_some_and(|last| self.line > last) => return None,
                Ok(true) => {}
                Err(failure) => return Some(Err(failure)),
            }
            return Some(match item(&mut self.columns, &self.row, self.decimal_comma) {
                Ok(item) => Ok((self.line, item)),
                Err(words) => Err(self.refuse(&words)),
            });
        }
    }

    /// Reads all of it: whether every row is an item of the table, and every key another one.
    pub(in crate::transfer) fn check(
        mut self,
        schema: &KeySchema,
        may_repeat: bool,
    ) -> Result<Checked, Failure> {
        let mut lines: HashMap<u64, u64> = HashMap::new();
        let mut key = KeyBuf::new();
        let mut ending = Ending::of(&self.columns, self.decimal_comma);
        while let Some(row) = self.next() {
            ending.see(self.line, &self.row);
            let (line, item) = match row {
                Ok(row) => row,
                Err(failure) => return Err(self.explain(failure, ending)),
            };
            key_of(schema, &item, &mut key).map_err(|words| self.refuse(&words))?;
            if may_repeat || lines.len() == KEYS_COMPARED_MAX {
                continue;
            }
            let mut hasher = DefaultHasher::new();
            key.as_bytes().hash(&mut hasher);
            if let Some(first) = lines.insert(hasher.finish(), line) {
                return Err(self.refuse(&format!(
                    "the key is that of line {first}, so only one of them would stay: take columns as \
                     the key that tell rows apart, or say --keep-last"
                )));
            }
        }
        let mut left_out = std::mem::take(&mut self.above);
        if let Some(last) = self.last_line {
            let mut is_behind = self.line > last;
            while is_behind {
                if !is_empty(&self.row) {
                    left_out.push(self.named_row());
                }
                is_behind = self.read_row()?;
            }
        } else if let Some((first, text)) = ending.doubt() {
            let message = format!(
                "{}, line {first}: it looks like a total or a note, not like an item ({text}): say --last-line \
                 {} to leave it out, or --last-line {} to store it",
                self.name,
                first - 1,
                self.line
            );
            return Err(Failure::new(Exit::Usage, message));
        }
        let columns = self.columns.into_iter().flatten();
        let numbers = columns.filter(|column| {
            column.is_untyped && column.cells > 0 && column.numbers == column.cells
        });
        Ok(Checked { numbers: numbers.map(|column| column.name).collect(), left_out })
    }

    /// The failure of a row that is no item, with a hint where the items may have ended above it.
    fn explain(mut self, failure: Failure, mut ending: Ending) -> Failure {
        while let Ok(true) = self.read_row() {
            if !is_empty(&self.row) {
                ending.see(self.line, &self.row);
            }
        }
        match ending.doubt() {
            Some((first, _)) if self.last_line.is_none() => {
                let message = format!(
                    "{}; if totals or notes begin on line {first}, --last-line {} leaves them out",
                    failure.message,
                    first - 1
                );
                Failure::new(failure.exit, message)
            }
            _ => failure,
        }
    }
}

/// Whether nothing is in any cell, or only spaces.
fn is_empty(row: &csv::ByteRecord) -> bool {
    row.iter().all(|cell| std::str::from_utf8(cell).is_ok_and(|text| text.trim().is_empty()))
}

/// The cells that have anything, for messages.
pub(super) fn shown(row: &csv::ByteRecord) -> String {
    let cells = row.iter().map(|cell| String::from_utf8_lossy(cell).trim().to_owned());
    let cells: Vec<String> = cells.filter(|cell| !cell.is_empty()).collect();
    cells.join(", ").chars().take(60).collect()
}

/// A number as people write it, with its currency or without.
pub(super) fn amount(text: &str, decimal_comma: bool) -> Option<f64> {
    if text.contains(char::is_alphabetic) {
        return None;
    }
    let text = text.trim_matches(|c: char| !c.is_ascii_digit() && !"-.".contains(c));
    let (point, thousands) = if decimal_comma { (',', '.') } else { ('.', ',') };
    let text = text.replace([thousands, ' ', '\'', '\u{a0}', '\u{202f}'], "");
    text.replace(point, ".").parse().ok()
}

/// A sheet without the spaces behind its separators, but for those in quotes.
struct Unspaced<R> {
    text: R,
    separator: u8,
    is_quoted: bool,
    is_behind: bool,
}

impl<R: Read> Unspaced<R> {
    fn new(text: R, separator: u8) -> Unspaced<R> {
        Unspaced { text, separator, is_quoted: false, is_behind: false }
    }
}

impl<R: Read> Read for Unspaced<R> {
    fn read(&mut self, buffer: &mut [u8]) -> std::io::Result<usize> {
        loop {
            let bytes = self.text.read(buffer)?;
            let mut kept = 0;
            for at in 0..bytes {
                let byte = buffer[at];
                if byte == b' ' && self.is_behind {
                    continue;
                }
                self.is_quoted ^= byte == b'"';
                self.is_behind = byte == self.separator && !self.is_quoted;
                buffer[kept] = byte;
                kept += 1;
            }
            if kept > 0 || bytes == 0 {
                return Ok(kept);
            }
        }
    }
}

fn reader(separator: u8, text: Box<dyn Read>) -> csv::Reader<Box<dyn Read>> {
    csv::ReaderBuilder::new()
        .delimiter(separator)
        .has_headers(false)
        .flexible(true)
        .from_reader(text)
}

/// Whether the header's cell names this attribute of the key, in small letters or in capitals.
fn is_key(cell: &str, key: &KeyAttribute) -> bool {
    named(cell.trim()).0.to_lowercase() == key.name.to_lowercase()
}

fn no_header(start: &[u8], keys: &[&KeyAttribute]) -> String {
    let names: Vec<&str> = keys.iter().map(|key| &*key.name).collect();
    let text = String::from_utf8_lossy(start);
    let first = text.lines().map(str::trim).find(|line| !line.is_empty()).unwrap_or("nothing");
    let first: String = first.chars().take(100).collect();
    let hint = if start.starts_with(b"PK") {
        "; this is a workbook: save it as CSV"
    } else if std::str::from_utf8(&start[..start.len().saturating_sub(4)]).is_err() {
        "; it is not in UTF-8: --encoding windows-1252 is that of western Excel"
    } else {
        ""
    };
    format!(
        "no header: none of its first {HEADER_WITHIN_ROWS} lines names the table's key, {}; it begins \
         with: {first}{hint}",
        names.join(" and ")
    )
}

/// What the cells of each place are. A place without a name must stay empty.
fn columns(
    header: &[String],
    schema: &KeySchema,
    reading: &Reading,
) -> Result<Vec<Option<Column>>, String> {
    let mut columns: Vec<Option<Column>> = Vec::new();
    for cell in header {
        let (name, in_header) = named(cell.trim());
        if name.is_empty() {
            columns.push(None);
            continue;
        }
        let mut keys = std::iter::once(&schema.partition).chain(&schema.sort);
        // The exact name counts more, where the header has several.
        let is_exact = |key: &KeyAttribute| {
            key.name == name || !header.iter().any(|other| named(other.trim()).0 == key.name)
        };
        let key = keys.find(|key| is_key(cell, key) && is_exact(key));
        let name = key.map_or(name, |key| &key.name);
        let said = reading.types.iter().find(|(typed, _)| typed == name).map(|(_, kind)| *kind);
        let kind = match key {
            Some(key) => key.key_type.name().parse().ok(),
            None => said.or(in_header),
        };
        let same =
            |other: &Column| other.name == name && Some(other.kind) == kind.or(Some(Kind::S));
        if columns.iter().flatten().any(same) {
            return Err(format!("two columns are called {name}"));
        }
        columns.push(Some(Column {
            name: name.to_owned(),
            kind: kind.unwrap_or(Kind::S),
            is_key: key.is_some(),
            is_untyped: kind.is_none(),
            cells: 0,
            numbers: 0,
        }));
    }
    let mut unknown = reading
        .types
        .iter()
        .filter(|(name, _)| !columns.iter().flatten().any(|column| column.name == *name));
    match unknown.next() {
        Some((name, _)) => Err(format!("--types names {name}, and no column is called so")),
        None => Ok(columns),
    }
}

fn item(
    columns: &mut [Option<Column>],
    row: &csv::ByteRecord,
    decimal_comma: bool,
) -> Result<Item, String> {
    let mut item = Item::new();
    for (index, cell) in row.iter().enumerate() {
        let text = std::str::from_utf8(cell).map_err(|_| {
            "it is not in UTF-8: save the file as \"CSV UTF-8\", or name its encoding; --encoding \
             windows-1252 is that of western Excel"
                .to_owned()
        })?;
        let Some(column) = columns.get_mut(index).and_then(Option::as_mut) else {
            if text.trim().is_empty() {
                continue;
            }
            return Err(format!("cell {} ({text}) has no name in the header", index + 1));
        };
        let Column { name, kind, is_key, .. } = &*column;
        if text.is_empty() || *kind != Kind::S && text.trim().is_empty() {
            if *is_key {
                return Err(format!("{name}, of the key, is empty"));
            }
            continue;
        }
        let value = value(*kind, text, decimal_comma);
        let value = value.map_err(|words| format!("{name}: {words}"))?;
        if item.0.insert(name.clone(), value).is_some() {
            return Err(format!("{name} has two values"));
        }
        column.cells += 1;
        // Not 0123: that is a code of some kind.
        let is_number = |number: Number| number.to_string() == text;
        column.numbers += u64::from(text.parse().is_ok_and(is_number));
    }
    Ok(item)
}

fn value(kind: Kind, text: &str, decimal_comma: bool) -> Result<Value, String> {
    let trimmed = text.trim();
    match kind.0 {
        "S" => Ok(Value::S(text.to_owned())),
        "N" => number(trimmed, decimal_comma),
        "B" => json::bytes(trimmed).map(Value::B),
        "BOOL" if trimmed.eq_ignore_ascii_case("true") => Ok(Value::Bool(true)),
        "BOOL" if trimmed.eq_ignore_ascii_case("false") => Ok(Value::Bool(false)),
        "BOOL" => Err(format!("{trimmed} is neither true nor false")),
        "NULL" => Ok(Value::Null),
        kind => json::read_plain(kind, trimmed),
    }
}

/// A comma is a decimal point or stands between thousands, as the writer's country has it: never a guess.
fn number(text: &str, decimal_comma: bool) -> Result<Value, String> {
    let read = |text: &str| json::number(text).map(Value::N);
    if !decimal_comma {
        return read(text).map_err(|words| match text.contains(',') {
            true => format!(
                "{text} has a comma: write 1234.5 for numbers, or say --decimal-comma where it is the \
                 decimal point"
            ),
            false => words,
        });
    }
    let (whole, fraction) = text.split_once(',').map_or((text, None), |(a, b)| (a, Some(b)));
    let mut groups = whole.split('.').skip(1);
    if groups.any(|group| group.len() != 3) || fraction.is_some_and(|digits| digits.contains('.')) {
        return Err(format!("{text}: with --decimal-comma, points stand between thousands"));
    }
    let point = fraction.map_or_else(String::new, |digits| format!(".{digits}"));
    read(&(whole.replace('.', "") + &point))
}
