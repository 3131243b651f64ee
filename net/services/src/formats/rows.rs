//! Splits CSV text into rows and cells.
//!
//! The `csv` crate accepts any input: an unclosed quote silently takes the following rows into one cell. This
//! parser reports it, and counts lines for every kind of line end.

use std::mem::take;

use forebay_dynamodb::backup::BackupError;

use super::RECORD_BYTES_MAX;
use super::text::{Lines, Text, invalid};

/// The separators that are detected anywhere, in order of preference.
pub const SEPARATORS: [u8; 4] = *b",;\t|";

/// The memory that a cell keeps for the next row. Long cells in many columns must not add up.
const KEPT_CELL_BYTES_MAX: usize = 1 << 10;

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
    /// An ASCII character.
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
        let mut row = Row::default();
        Ok(self.read_row(&mut row)?.then_some(row))
    }

    /// The same into an earlier row, whose memory is reused. Returns false at the end.
    pub fn read_row(&mut self, row: &mut Row) -> Result<bool, BackupError> {
        while let Some(byte) = self.peek()? {
            // An empty line, or the LF of a CR LF.
            if matches!(byte, b'\r' | b'\n') {
                self.consumed += 1;
                self.lines.count(byte);
                continue;
            }
            self.row(row)?;
            if !row.is_blank() {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Reads up to CR or LF.
    fn row(&mut self, row: &mut Row) -> Result<(), BackupError> {
        *row = Row { line: self.lines.current, cells: take(&mut row.cells), ..Row::default() };
        let (mut column, mut state, mut row_bytes) = (0, State::CellStart, 0);
        let (mut previous, mut quote_line) = (0, 0);
        let mut cell = emptied_cell(&mut row.cells, column);
        while let Some(byte) = self.peek()? {
            self.lines.count(byte);
            let (rest, mut bytes) = (&self.buffer[self.consumed..], 1);
            // Copies this byte and all that follow it in the same state. No line ends among those.
            let mut copy_until = |end: u8| {
                let found = memchr::memchr3(end, b'\r', b'\n', &rest.as_bytes()[1..]);
                bytes = found.map_or(rest.len(), |at| at + 1);
                cell.push_str(&rest[..bytes]);
            };
            state = match (state, byte) {
                (State::Quoted, b'"') => State::Quote,
                (State::Quoted, b'\r' | b'\n') => {
                    cell.push(byte.into());
                    State::Quoted
                }
                (State::Quoted, _) | (State::Quote, b'"') => {
                    copy_until(b'"');
                    State::Quoted
                }
                (_, b'\r' | b'\n') => {
                    self.consumed += 1;
                    break;
                }
                _ if byte == self.separator => {
                    column += 1;
                    cell = emptied_cell(&mut row.cells, column);
                    State::CellStart
                }
                (State::CellStart, b' ') if self.skips_spaces && column > 0 => {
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
                    copy_until(self.separator);
                    State::Unquoted
                }
                (State::CellStart | State::Unquoted, _) => {
                    copy_until(self.separator);
                    State::Unquoted
                }
            };
            previous = byte;
            self.consumed += bytes;
            row_bytes += bytes;
            if row_bytes > RECORD_BYTES_MAX {
                let message = "the row does not end: a closing quote or the line ends are missing";
                return Err(invalid(&self.text.name, row.line, message));
            }
        }
        if state == State::Quoted {
            row.error = Some(format!("the quote that opens on line {quote_line} is never closed"));
        }
        row.cells.truncate(column + 1);
        Ok(())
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

/// The cell of a column, which is at most the first that the row lacks.
fn emptied_cell(cells: &mut Vec<String>, column: usize) -> &mut String {
    if column == cells.len() {
        cells.push(String::new());
    }
    let cell = &mut cells[column];
    cell.clear();
    cell.shrink_to(KEPT_CELL_BYTES_MAX);
    cell
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_reused_row_has_the_same_cells_and_line_wherever_a_chunk_of_the_text_ends() {
        let rest = "é,\"a\"\"é\r\nb\" , c\r\n\r\nshort\rx,,é";
        for shift in 0..=rest.len() {
            let padding = "p".repeat((1 << 16) - 1 - shift);
            let file = std::io::Cursor::new(format!("{padding}\n{rest}"));
            let text = Text::new(String::new(), Box::new(file), None).unwrap();
            let (mut rows, mut row, mut found) =
                (Rows::new(text, b','), Row::default(), Vec::new());
            while rows.read_row(&mut row).unwrap() {
                assert_eq!(row.error, None);
                found.push(format!("{}:{}", row.line, row.cells.join("|")));
            }
            assert_eq!(found[1..], ["2:é|a\"é\r\nb|c", "5:short", "6:x||é"], "{shift}");
            let (before, after) = rest.split_at(rest.floor_char_boundary(shift));
            assert_eq!(Lines::FIRST.after(before).after(after).current, 5);
        }
    }
}
