//! CSV, as spreadsheets and the DynamoDB console write and read it.
//!
//! A column is an attribute, and an empty cell is an absent one. The table's key, the header (`total:N`) or
//! `--types total:N` gives a column its type; other columns are text.
//!
//! | module | job |
//! |---|---|
//! | `header` | finds the header and the separator; the columns and their types |
//! | `cell` | converts between cells and values |
//! | `escape` | keeps a spreadsheet from evaluating a text |
//! | `totals` | detects totals and notes below the items |
//! | `read`, `write` | rows to items, and items to rows |

mod cell;
mod escape;
mod header;
mod read;
mod totals;
mod write;

use forebay_services::formats::rows::{self, SEPARATORS};

use cell::Kind;

pub(super) use read::read;
pub(super) use write::Layout;

// Options of `import`. A doc comment would replace the command's description.
#[derive(Clone, Debug, Default, PartialEq, Eq, clap::Args)]
pub(super) struct ReadOptions {
    /// CSV: the types of columns that are not text: N, B, BOOL, NULL, M, L, SS, NS, BS, or AUTO for each cell
    /// by its appearance
    #[arg(long, value_name = "NAME:TYPE,…", value_delimiter = ',', value_parser = typed_name)]
    types: Vec<(String, Kind)>,
    /// CSV: the names of the columns, for a file without a header
    #[arg(long, value_name = "NAME,…", value_delimiter = ',')]
    columns: Vec<String>,
    /// CSV: the character between cells, or `tab` [default: detected]
    #[arg(long, value_name = "CHARACTER", value_parser = separator)]
    separator: Option<u8>,
    /// CSV: numbers are written 1.234,5
    #[arg(long)]
    decimal_comma: bool,
    /// CSV: 1.234 is a fraction, even if the separator is no comma
    #[arg(long, conflicts_with = "decimal_comma")]
    decimal_point: bool,
    /// CSV: read 007 and +441234 in number columns as 7 and 441234
    #[arg(long)]
    drop_leading_zeros: bool,
    /// CSV: a row with too few cells lacks its last columns
    #[arg(long)]
    allow_short_rows: bool,
    /// CSV: skip the totals or notes that begin below this line
    #[arg(long, value_name = "LINE")]
    last_line: Option<u64>,
}

// Options of `export`.
#[derive(Clone, Copy, Debug, Default, clap::Args)]
pub(super) struct WriteOptions {
    /// CSV: write total instead of total:N in the header; `import` then reads every value but the key as text
    #[arg(long, conflicts_with = "spreadsheet")]
    pub(super) no_types: bool,
    /// CSV: the character between cells, or `tab` [default: a comma, or a tab in .tsv]
    #[arg(long, value_name = "CHARACTER", value_parser = separator)]
    pub(super) separator: Option<u8>,
    /// CSV: begin with a byte-order mark, without which Excel misreads ä and é
    #[arg(long)]
    pub(super) bom: bool,
    /// CSV: --bom, and escape what a spreadsheet would convert or round, such as 01234
    #[arg(long)]
    pub(super) spreadsheet: bool,
}

/// Whether a point in a number can only be the decimal mark. Where 1.234 means 1234, the comma is the decimal mark, so
/// spreadsheets put another character between cells.
fn implies_decimal_point(separator: u8, columns: usize) -> bool {
    separator == b',' && columns > 1
}

fn typed_name(text: &str) -> Result<(String, Kind), String> {
    let typed = text.trim().rsplit_once(':').filter(|(name, _)| !name.is_empty());
    typed
        .and_then(|(name, kind)| Some((name.to_owned(), Kind::named(&kind.to_ascii_uppercase())?)))
        .ok_or_else(|| {
            format!("write NAME:TYPE, such as total:N; types are {}", Kind::NAMES.join(", "))
        })
}

fn separator(text: &str) -> Result<u8, String> {
    match text.as_bytes() {
        b"tab" | b"\\t" => Ok(b'\t'),
        [one] if one.is_ascii_punctuation() && *one != b'"' || *one == b'\t' => Ok(*one),
        _ => Err("write one character, such as ';', or tab".to_owned()),
    }
}
