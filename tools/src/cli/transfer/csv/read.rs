//! Turns the rows of a CSV file into items. Whatever is ambiguous is an error that names the line and the remedy.

use forebay_core::item::{ItemRef, ValueRef};
use forebay_core::plural::counted;
use forebay_core::table::KeySchema;
use forebay_server::exit::Failure;
use forebay_services::formats::cells::{Cell, RowEncoder};

use super::super::Sink;
use super::super::input::Input;
use super::cell::{self, Kind};
use super::escape::unescape;
use super::header::{self, Column, Header};
use super::rows::{Row, Rows};
use super::totals::Totals;
use super::{ReadOptions, implies_decimal_point};

/// Skipped rows that a note lists, and rows after an error that can still be totals or notes.
const FOOTER_ROWS_MAX: usize = 20;

/// Passes every item to the sink, and returns notes for the user.
pub(in crate::cli::transfer) fn read(
    input: &Input,
    schema: &KeySchema,
    options: &ReadOptions,
    sink: &mut Sink<'_>,
) -> Result<Vec<String>, Failure> {
    let header = match options.columns.is_empty() {
        true => Header::find(input, schema, options.separator)?,
        false => Header::given(input, schema, options)?,
    };
    let columns =
        header.columns(schema, options).map_err(|it| input.invalid(header.row.line, it))?;
    let quotes_everything = header.quotes_everything();
    let Header { titles, row: header, mut rows, .. } = header;
    let decimal_point =
        options.decimal_point || implies_decimal_point(rows.separator, columns.len());
    let options = &ReadOptions { decimal_point, ..options.clone() };
    let mut totals = Totals::of(&columns, options.decimal_comma);
    let guesses = vec![Guess::default(); columns.len()];
    let named = columns.iter().enumerate().filter_map(|(at, it)| Some((at, &*it.as_ref()?.name)));
    let mut encoder = RowEncoder::new(named);
    let mut parser = Parser { columns, guesses, options, quotes_everything, console_line: None };
    // `sep=;` is a directive to Excel, not a title.
    let mut skipped: Vec<Row> =
        titles.into_iter().filter(|row| !row.cells[0].starts_with("sep=")).collect();
    let (mut row, mut last_line, mut footer_rows) = (Row::default(), 0, 0);
    while rows.read_row(&mut row)? {
        if options.last_line.is_some_and(|last| row.line > last) {
            footer_rows += 1;
            skipped.extend((footer_rows <= FOOTER_ROWS_MAX).then(|| std::mem::take(&mut row)));
            continue;
        }
        // `export` quotes every cell of an item that could be mistaken for a header or a total.
        let is_item = row.is_all_quoted() && !quotes_everything;
        if !is_item && header::is_repeated(&row.cells, &header.cells, schema) {
            let message = match last_line == 0 && !options.columns.is_empty() {
                true => "the file has a header: omit --columns",
                false => "this is another header: import concatenated files one at a time",
            };
            return Err(input.invalid(row.line, message));
        }
        totals.see(&row, is_item);
        last_line = row.line;
        match parser.item(&row, &mut encoder) {
            Ok(item) => sink(row.line, item)?,
            Err(message) if options.last_line.is_some() => {
                return Err(input.invalid(row.line, message));
            }
            Err(message) => {
                return Err(input.invalid(row.line, message + &footer_hint(rows, totals, row.line)));
            }
        }
    }
    if let (None, Some((first, excerpt))) = (options.last_line, totals.doubt()) {
        let message = format!(
            "this looks like a total or a note ({excerpt}): add --last-line {} to leave it out, or --last-line \
             {last_line} to store it",
            first - 1
        );
        return Err(input.invalid(first, message));
    }
    let mut notes = parser.finish().map_err(|(line, message)| input.invalid(line, message))?;
    if !skipped.is_empty() {
        let mut listed: Vec<String> =
            skipped.iter().map(|row| format!("line {} ({})", row.line, row.excerpt())).collect();
        let unlisted = footer_rows.saturating_sub(FOOTER_ROWS_MAX);
        listed.extend((unlisted > 0).then(|| format!("and {unlisted} more")));
        notes.push(format!("left out: {}", listed.join(", ")));
    }
    Ok(notes)
}

/// Advice for an invalid row, if it belongs to totals or notes at the end of the file.
fn footer_hint(mut rows: Rows, mut totals: Totals, line: u64) -> String {
    for _ in 0..FOOTER_ROWS_MAX {
        match rows.next_row() {
            Ok(Some(row)) => totals.see(&row, false),
            Ok(None) => match totals.doubt() {
                Some((first, _)) if first <= line => {
                    let last = first - 1;
                    return format!(
                        "; if totals or notes begin on line {first}, --last-line {last} leaves them out"
                    );
                }
                _ => break,
            },
            Err(_) => break,
        }
    }
    String::new()
}

/// What the cells of a column without a type look like.
#[derive(Clone, Copy, Default)]
struct Guess {
    /// The type that all cells other than text share, or `AUTO`.
    kind: Option<Kind>,
    has_text: bool,
    /// Cells that look like another type were stored as text.
    has_lookalikes: bool,
    /// Cells in DynamoDB JSON were stored as text.
    has_wrappers: bool,
}

impl Guess {
    /// The type to suggest. A column of text that happens to contain a number gets none.
    fn suggestion(self) -> Option<Kind> {
        match self.has_text {
            true => self.has_wrappers.then_some(Kind::AUTO),
            false => self.kind.filter(|_| self.has_lookalikes),
        }
    }
}

struct Parser<'a> {
    columns: Vec<Option<Column>>,
    guesses: Vec<Guess>,
    options: &'a ReadOptions,
    quotes_everything: bool,
    /// The first line with a map, list or set in the notation of the DynamoDB console.
    console_line: Option<u64>,
}

impl Parser<'_> {
    fn item<'e>(&mut self, row: &Row, encoder: &'e mut RowEncoder) -> Result<ItemRef<'e>, String> {
        if let Some(error) = &row.error {
            return Err(error.clone());
        }
        let expected = self.columns.iter().rposition(Option::is_some).map_or(0, |last| last + 1);
        if row.cells.len() < expected && !self.options.allow_short_rows {
            return Err(format!(
                "the row has {}, but the header has {expected}: complete it, or add \
                 --allow-short-rows if only its last cells are missing",
                counted(row.cells.len(), "cell")
            ));
        }
        for (index, cell) in row.cells.iter().enumerate() {
            if !matches!(self.columns.get(index), Some(Some(_))) && !cell.trim().is_empty() {
                return Err(format!(
                    "cell {} ({:.60}) has no name in the header: name its column, or remove it",
                    index + 1,
                    cell.trim()
                ));
            }
        }
        // The encoder takes the cells in the order of their names, but the user reads from the left.
        let mut errors = Vec::new();
        let item = encoder.encode(&row.cells, |index, cell| {
            let value = self.value(index, cell, row.line);
            let Column { name, is_key, .. } = self.columns[index].as_ref().expect("it has a name");
            let error = match value {
                Ok(None | Some(Cell::Borrowed(ValueRef::Null))) if *is_key => {
                    format!("the key attribute {name} is empty")
                }
                Ok(value) => return Ok(value),
                Err(cause) => format!("{name}: {cause}"),
            };
            errors.push((index, error));
            Ok(None)
        });
        errors.into_iter().min().map_or(item, |(_, leftmost)| Err(leftmost))
    }

    /// The value of a cell in a named column; None if the cell is empty.
    fn value<'c>(
        &mut self,
        index: usize,
        cell: &'c str,
        line: u64,
    ) -> Result<Option<Cell<'c>>, String> {
        let column = self.columns[index].as_ref().expect("the column has a name");
        let parse = |text, kind| cell::parse(text, kind, column.is_typed_in_header, self.options);
        let guess = &mut self.guesses[index];
        match (unescape(cell), column.kind) {
            (Some(text), None | Some(Kind::AUTO)) => {
                guess.has_text = true;
                return Ok(Some(Cell::text(text)));
            }
            (Some(text), Some(kind)) => return parse(text, kind).map(Some),
            (None, _) if cell.is_empty() => return Ok(None),
            (None, Some(kind)) if kind != Kind::S && cell.trim().is_empty() => return Ok(None),
            (None, Some(kind)) => return parse(cell, kind).map(Some),
            // In a column of text, only maps, lists and sets still matter for a suggestion.
            (None, None) if guess.has_text && !cell.starts_with(['{', '[']) => {
                return Ok(Some(Cell::text(cell)));
            }
            (None, None) => {}
        }
        let (kind, encoded) = Kind::guess(cell);
        if kind == Kind::S {
            guess.has_text = true;
            return Ok(Some(Cell::text(cell)));
        }
        guess.kind = Some(match guess.kind {
            None | Some(Kind::NULL) => kind,
            Some(earlier) if kind == earlier || kind == Kind::NULL => earlier,
            Some(_) => Kind::AUTO,
        });
        let container = encoded.filter(|_| !kind.is_set());
        if container.is_some() || kind.is_set() && self.quotes_everything {
            self.console_line.get_or_insert(line);
        }
        if container.is_some() && self.quotes_everything {
            return Ok(container.map(Cell::Encoded));
        }
        guess.has_lookalikes = true;
        guess.has_wrappers |= container.is_some();
        Ok(Some(Cell::text(cell)))
    }

    /// Returns notes, or the line that shows the file to be the console's while types are undecided.
    fn finish(self) -> Result<Vec<String>, (u64, String)> {
        let suggestions = self.columns.iter().zip(&self.guesses).filter_map(|(column, guess)| {
            Some(format!("{}:{}", column.as_ref()?.name, guess.suggestion()?))
        });
        let types = shell_word(suggestions.collect::<Vec<_>>().join(","));
        let mut notes = Vec::new();
        match self.console_line {
            _ if types.is_empty() => {}
            Some(line) => {
                let message = format!(
                    "this looks like CSV from the DynamoDB console, which writes the text 1 and the number 1 \
                     alike: add --types {types}, with the type S for columns that are text"
                );
                return Err((line, message));
            }
            None => notes.push(format!(
                "columns without a type are stored as text; to convert those that look otherwise, add --types \
                 {types}"
            )),
        }
        Ok(notes)
    }
}

/// Quotes a text for pasting into a shell.
fn shell_word(text: String) -> String {
    match text.chars().all(|c| c.is_alphanumeric() || "_-.:,".contains(c)) {
        true => text,
        false => format!("'{}'", text.replace('\'', "'\\''")),
    }
}
