//! Finds a CSV file's separator and header, and gives each column its name and type.
//!
//! The header is the first row that names the table's key, in any case. Rows above it are titles.

use forebay_core::table::{KeyAttribute, KeySchema};
use forebay_server::exit::{Exit, Failure};

use super::super::input::Input;
use super::super::key_attributes;
use super::cell::Kind;
use super::escape::unescape;
use super::rows::{Row, Rows, needs_quotes};
use super::{ReadOptions, SEPARATORS};

const TITLE_ROWS_MAX: usize = 20;
/// Separators that also occur in titles and names, and so are tried last and only on the first line.
const RARE_SEPARATORS: [u8; 4] = *b":~^!";

pub(super) struct Column {
    pub(super) name: String,
    /// None is text, for want of a type.
    pub(super) kind: Option<Kind>,
    pub(super) is_key: bool,
    pub(super) is_typed_in_header: bool,
}

/// A header, and the reader of the rows below it.
pub(super) struct Header {
    pub(super) titles: Vec<Row>,
    pub(super) row: Row,
    pub(super) rows: Rows,
    /// The row was converted by [`of_older_console`].
    is_of_older_console: bool,
}

impl Header {
    pub(super) fn find(
        input: &Input,
        schema: &KeySchema,
        separator: Option<u8>,
    ) -> Result<Header, Failure> {
        let mut start = String::new();
        input.open()?.read(&mut start, |_| 1)?;
        let mut failure = None;
        let mut search = |separator| {
            Header::search(input, schema, separator).unwrap_or_else(|cause| {
                failure.get_or_insert(cause);
                None
            })
        };
        let is_first_line = |header: &Header| header.row.line == 1;
        let has_common_separator = |header: &Header| {
            let mut bytes = header.row.cells.iter().flat_map(|cell| cell.bytes());
            bytes.any(|byte| SEPARATORS.contains(&byte))
        };
        let found = match separator {
            Some(separator) => search(separator),
            None => after_quoted_cell(&start)
                .and_then(&mut search)
                .filter(is_first_line)
                .or_else(|| {
                    SEPARATORS.into_iter().filter_map(&mut search).min_by_key(|it| it.row.line)
                })
                .or_else(|| {
                    let mut found = RARE_SEPARATORS.into_iter().filter_map(&mut search);
                    found.find(|it| is_first_line(it) && !has_common_separator(it))
                }),
        };
        found.ok_or_else(|| failure.unwrap_or_else(|| no_header(input, schema, &start)))
    }

    /// The header of `--columns`. The separator is the first that gives the first row a cell for each column.
    pub(super) fn given(
        input: &Input,
        schema: &KeySchema,
        options: &ReadOptions,
    ) -> Result<Header, Failure> {
        let cells = options.columns.clone();
        if let Some(key) = key_attributes(schema).find(|key| !names(&cells, &key.name)) {
            return Err(Failure::new(
                Exit::Usage,
                format!("--columns lacks the table's key {}", key.name),
            ));
        }
        let fits = |separator: &u8| {
            let row = input.open().ok().and_then(|it| Rows::new(it, *separator).next_row().ok()?);
            row.is_some_and(|it| it.cells.len() == cells.len())
        };
        let separator =
            options.separator.or_else(|| SEPARATORS.into_iter().find(fits)).unwrap_or(b',');
        let row = Row { line: 1, cells, quoted_cells: 0, spaced_cells: 0, error: None };
        Ok(Header {
            titles: Vec::new(),
            row,
            rows: Rows::new(input.open()?, separator),
            is_of_older_console: false,
        })
    }

    fn search(input: &Input, schema: &KeySchema, separator: u8) -> Result<Option<Header>, Failure> {
        let (mut rows, mut titles) = (Rows::new(input.open()?, separator), Vec::new());
        while titles.len() < TITLE_ROWS_MAX
            && let Some(mut row) = rows.next_row()?
        {
            let converted = of_older_console(&row.cells, schema);
            let is_of_older_console = converted.is_some();
            row.cells = converted.unwrap_or(row.cells);
            if row.error.is_none() && names_key(&row.cells, schema) {
                rows.skips_spaces = row.spaced_cells > 0 && row.spaced_cells == row.cells.len() - 1;
                return Ok(Some(Header { titles, row, rows, is_of_older_console }));
            }
            titles.push(row);
        }
        Ok(None)
    }

    /// Whether the file quotes every cell, as the DynamoDB console does. `export` quotes only the first one
    /// without need.
    pub(super) fn quotes_everything(&self) -> bool {
        let mut cells = self.row.cells.iter().skip(usize::from(self.row.cells.len() > 1));
        self.row.is_all_quoted() && cells.any(|cell| !needs_quotes(cell, self.rows.separator))
    }

    /// The columns; None for a cell without a name.
    pub(super) fn columns(
        &self,
        schema: &KeySchema,
        options: &ReadOptions,
    ) -> Result<Vec<Option<Column>>, String> {
        let cells: Vec<_> = self.row.cells.iter().map(|cell| name_and_kind(cell)).collect();
        // Case is ignored only where no column has the exact name.
        let matches = |name: &str, wanted: &str| match cells.iter().any(|(it, _)| *it == wanted) {
            true => name == wanted,
            false => is_same_name(name, wanted),
        };
        let is_unknown = |wanted: &String| !cells.iter().any(|(name, _)| matches(name, wanted));
        if let Some((name, _)) = options.types.iter().find(|(name, _)| is_unknown(name)) {
            return Err(format!("--types names {name}, but the header has no such column"));
        }
        let mut columns: Vec<Option<Column>> = Vec::new();
        for &(name, in_header) in &cells {
            let key = key_attributes(schema).find(|key| matches(name, &key.name));
            let in_option = options.types.iter().find(|(it, _)| matches(name, it)).map(|it| it.1);
            let of_key = key.map(key_kind);
            if let (Some(of_key), Some(kind)) = (of_key, in_option)
                && of_key != kind
            {
                return Err(format!("--types says {name}:{kind}, but the table's key is {of_key}"));
            }
            let column = Column {
                name: key.map_or(name, |key| &key.name).to_owned(),
                kind: of_key.or(in_option).or(in_header),
                is_key: key.is_some(),
                is_typed_in_header: in_header.is_some() && !self.is_of_older_console,
            };
            let identity = |it: &Column| (it.name.clone(), it.kind.unwrap_or(Kind::S));
            let mut same_name = columns.iter().flatten().filter(|it| it.name == column.name);
            if same_name.any(|other| identity(other) == identity(&column)) {
                return Err(format!("two columns are called {name}"));
            }
            columns.push((!name.is_empty()).then_some(column));
        }
        Ok(columns)
    }
}

pub(super) fn key_kind(key: &KeyAttribute) -> Kind {
    Kind::named(key.key_type.name()).expect("a key type is a column type")
}

/// Splits a header cell such as `total:N`.
pub(super) fn name_and_kind(cell: &str) -> (&str, Option<Kind>) {
    let cell = cell.trim();
    let cell = unescape(cell).unwrap_or(cell);
    match cell.rsplit_once(':').map(|(name, kind)| (name, Kind::named(kind))) {
        Some((name, Some(kind))) => (name, Some(kind)),
        _ => (cell, None),
    }
}

/// Converts a header of the older DynamoDB console, in which every cell is like `total (N)`. In any other header, such a
/// cell is a plain name.
fn of_older_console(cells: &[String], schema: &KeySchema) -> Option<Vec<String>> {
    let convert = |cell: &String| {
        let (name, kind) = cell.trim().strip_suffix(')')?.rsplit_once(" (")?;
        Some(format!("{name}:{}", Kind::named(kind)?))
    };
    let converted: Vec<String> = cells.iter().map(convert).collect::<Option<_>>()?;
    (names_key(&converted, schema) && !names_key(cells, schema)).then_some(converted)
}

/// Whether a row is another header, as in concatenated files: it names the key and one more column, if there is one.
pub(super) fn is_repeated(cells: &[String], header: &[String], schema: &KeySchema) -> bool {
    // The second file's byte-order mark precedes the quotes of its first cell.
    if let Some(first) = cells[0].strip_prefix('\u{feff}') {
        let first = first.trim_start_matches('\u{feff}').trim_matches('"').to_owned();
        return is_repeated(&[&[first], &cells[1..]].concat(), header, schema);
    }
    let converted = of_older_console(cells, schema);
    let cells = converted.as_deref().unwrap_or(cells);
    let is_named = |column: &&String| names(cells, name_and_kind(column).0);
    let columns = || header.iter().filter(|cell| !cell.trim().is_empty());
    names_key(cells, schema) && columns().filter(is_named).count() >= columns().count().min(2)
}

fn names_key(cells: &[String], schema: &KeySchema) -> bool {
    key_attributes(schema).all(|key| names(cells, &key.name))
}

fn names(cells: &[String], name: &str) -> bool {
    cells.iter().any(|cell| is_same_name(name_and_kind(cell).0, name))
}

fn is_same_name(a: &str, b: &str) -> bool {
    // Every cell of every row is compared with the key's name.
    if a.is_ascii() && b.is_ascii() {
        return a.eq_ignore_ascii_case(b);
    }
    a.chars().flat_map(char::to_lowercase).eq(b.chars().flat_map(char::to_lowercase))
}

/// The character after a quoted first cell, which can only be the separator.
fn after_quoted_cell(start: &str) -> Option<u8> {
    let mut rest = start.strip_prefix('"')?;
    loop {
        rest = rest.split_once('"')?.1;
        match rest.strip_prefix('"') {
            Some(more) => rest = more,
            None => return rest.bytes().next().filter(u8::is_ascii_punctuation),
        }
    }
}

fn no_header(input: &Input, schema: &KeySchema, start: &str) -> Failure {
    let is_comment =
        |line: &&str| line.is_empty() || line.starts_with('#') || line.starts_with("//");
    if start
        .lines()
        .map(str::trim)
        .find(|line| !is_comment(line))
        .is_some_and(|it| it.starts_with('{'))
    {
        let advice =
            "it looks like JSON, which has no comments; remove the lines before the first item";
        return Failure::new(Exit::Usage, format!("{}: {advice}", input.name));
    }
    let names: Vec<&str> = key_attributes(schema).map(|key| &*key.name).collect();
    let first = start.split(['\r', '\n']).map(str::trim).find(|line| !line.is_empty());
    let message = format!(
        "{}: no header: none of its first {TITLE_ROWS_MAX} lines names the table's key, {}; it begins with: {:.100}; for a \
         file without a header, name its columns with --columns",
        input.name,
        names.join(" and "),
        first.unwrap_or("nothing"),
    );
    Failure::new(Exit::Usage, message)
}
