//! Splits CSV text into rows and cells.
//!
//! The `csv` crate accepts any input: an unclosed quote silently takes the following rows into one cell. This
//! parser reports it, and counts lines for every kind of line end.

use forebay_dynamodb::backup::BackupError;

use super::RECORD_BYTES_MAX;
use super::text::{Lines, Text, invalid};

/// The separators that are detected anywhere, in order of preference.
pub const SEPARATORS: [u8; 4] = *b",;\t|";

#[derive(Debug, Default)]
pub struct Row {
    /// The line on which the row begins.
    pub line: u64,
    pub cells: Vec<String>,
    pub quoted_cells: usize,
    /// Cells after the first that began with a space.
    pub spaced_cells: usize,
    /// Why the row's quoting is invalid.
    pub error: Option<String>,
}

impl Row {
    pub fn is_blank(&self) -> bool {
        // DOS ended files with Ctrl-Z.
        let is_blank = |c: char| c.is_whitespace() || c == '\x1a';
        self.error.is_none() && self.cells.iter().all(|cell| cell.chars().all(is_blank))
    }

    pub fn is_all_quoted(&self) -> bool {
        self.quoted_cells == self.cells.len()
    }

    /// The beginning of the row, for messages.
    pub fn excerpt(&self) -> String {
        let cells = self.cells.iter().map(|cell| cell.trim()).filter(|cell| !cell.is_empty());
        cells.collect::<Vec<_>>().join(", ").chars().take(60).collect()
    }
}

/// Whether a cell must be quoted. Every common separator counts, so that detection cannot choose a wrong one.
pub fn needs_quotes(cell: &str, separator: u8) -> bool {
    cell.bytes().any(|it| it == separator || SEPARATORS.contains(&it) || b"\"\r\n".contains(&it))
}

/// Appends a cell between quotes, and doubles the quotes in it.
pub fn write_quoted(cell: &str, out: &mut Vec<u8>) {
    // JSON has a quote every few bytes, so a search for each one would cost more than this loop.
    let start = out.len();
    out.resize(start + 2 * cell.len() + 2, b'"');
    let (quoted, mut end) = (&mut out[start..], 1);
    for byte in cell.bytes() {
        quoted[end] = byte;
        end += 1 + usize::from(byte == b'"');
    }
    out.truncate(start + end + 1);
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum State {
    CellStart,
    Unquoted,
    Quoted,
    /// After a quote in a quoted cell: the cell's end, or the first half of `""`.
    Quote,
    Closed,
}

pub struct Rows {
    text: Text,
    buffer: String,
    consumed: usize,
    lines: Lines,
    pub separator: u8,
    /// Whether spaces after a separator are padding, as in `a, b`.
    pub skips_spaces: bool,
}

impl Rows {
    pub fn new(text: Text, separator: u8) -> Rows {
        let (buffer, lines) = (String::new(), Lines::FIRST);
        Rows { text, buffer, consumed: 0, lines, separator, skips_spaces: true }
    }

    /// The next row that is not blank.
    pub fn next_row(&mut self) -> Result<Option<Row>, BackupError> {
        while self.peek()?.is_some() {
            let row = self.row()?;
            if !row.is_blank() {
                return Ok(Some(row));
            }
        }
        Ok(None)
    }

    /// Reads up to CR or LF. The LF of a CR LF then is a blank row.
    fn row(&mut self) -> Result<Row, BackupError> {
        let mut row = Row { line: self.lines.current, ..Row::default() };
        let (mut cell, mut state, mut row_bytes) = (Vec::new(), State::CellStart, 0);
        let (mut previous, mut quote_line) = (0, 0);
        let text = |cell| String::from_utf8(cell).expect("UTF-8 is split at ASCII characters");
        while let Some(byte) = self.peek()? {
            self.consumed += 1;
            self.lines.count(byte);
            row_bytes += 1;
            if row_bytes > RECORD_BYTES_MAX {
                let message = "the row does not end: a closing quote or the line ends are missing";
                return Err(invalid(&self.text.name, row.line, message));
            }
            state = match (state, byte) {
                (State::Quoted, b'"') => State::Quote,
                (State::Quoted, _) | (State::Quote, b'"') => {
                    cell.push(byte);
                    State::Quoted
                }
                (_, b'\r' | b'\n') => break,
                _ if byte == self.separator => {
                    row.cells.push(text(std::mem::take(&mut cell)));
                    State::CellStart
                }
                (State::CellStart, b' ') if self.skips_spaces && !row.cells.is_empty() => {
                    row.spaced_cells += usize::from(previous == self.separator);
                    State::CellStart
                }
                (State::CellStart, b'"') => {
                    row.quoted_cells += 1;
                    quote_line = self.lines.current;
                    State::Quoted
                }
                (State::Quote | State::Closed, b' ') => State::Closed,
                (State::Quote | State::Closed, _) => {
                    row.error.get_or_insert(format!(
                        "the quoted cell that begins on line {quote_line} has text after its closing quote \
                         on line {}: a quote is missing, or one inside the cell is not doubled",
                        self.lines.current
                    ));
                    cell.push(byte);
                    State::Unquoted
                }
                (State::CellStart | State::Unquoted, _) => {
                    cell.push(byte);
                    State::Unquoted
                }
            };
            previous = byte;
        }
        if state == State::Quoted {
            row.error = Some(format!("the quote that opens on line {quote_line} is never closed"));
        }
        row.cells.push(text(cell));
        Ok(row)
    }

    fn peek(&mut self) -> Result<Option<u8>, BackupError> {
        if self.consumed == self.buffer.len() {
            self.buffer.clear();
            self.consumed = 0;
            self.text.read(&mut self.buffer, |_| self.lines.current)?;
        }
        Ok(self.buffer.as_bytes().get(self.consumed).copied())
    }
}
