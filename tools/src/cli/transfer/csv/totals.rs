//! Detects totals and notes below the last item of a CSV file.
//!
//! The detection is a guess, so the reader only reports the row and lets the user decide. A later row that looks
//! like an item clears the suspicion.

use super::header::Column;
use super::rows::Row;

/// Rows that are needed to recognize a sum, or a column that is always filled.
const ENOUGH: u64 = 3;

/// Labels of totals. In other languages a total is recognized by its sum.
const TOTALS: [&str; 24] = [
    "total",
    "totals",
    "grand total",
    "subtotal",
    "sum",
    "average",
    "summe",
    "gesamt",
    "gesamtsumme",
    "insgesamt",
    "zwischensumme",
    "mittelwert",
    "total général",
    "somme",
    "moyenne",
    "totale",
    "somma",
    "suma",
    "soma",
    "totaal",
    "razem",
    "итого",
    "合計",
    "总计",
];

/// Statistics of one column.
#[derive(Clone, Copy, Debug)]
struct Above {
    is_key: bool,
    cells: u64,
    amounts: u64,
    sum: f64,
}

/// Examines the rows of a file in order.
#[derive(Debug)]
pub(super) struct Totals {
    /// None for columns without a name.
    above: Vec<Option<Above>>,
    decimal_comma: bool,
    /// Only `export` types every column, and its rows can be sparse.
    is_export: bool,
    rows: u64,
    doubt: Option<(u64, String)>,
}

impl Totals {
    pub(super) fn of(columns: &[Option<Column>], decimal_comma: bool) -> Totals {
        let above =
            |column: &Column| Above { is_key: column.is_key, cells: 0, amounts: 0, sum: 0.0 };
        let above = columns.iter().map(|column| column.as_ref().map(above)).collect();
        let is_export = columns.iter().flatten().all(|column| column.is_typed_in_header);
        Totals { above, decimal_comma, is_export, rows: 0, doubt: None }
    }

    /// Examines the next row. `is_item` says that the row is marked as an item.
    pub(super) fn see(&mut self, row: &Row, is_item: bool) {
        let cells: Vec<&str> = row.cells.iter().map(|cell| cell.trim()).collect();
        if !is_item && self.is_odd(&cells) {
            // Notes below a total are reported with it.
            self.doubt.get_or_insert_with(|| (row.line, row.excerpt()));
            return;
        }
        if is_item || cells.iter().filter(|cell| !cell.is_empty()).count() > 1 {
            self.doubt = None;
        }
        self.rows += 1;
        for (above, cell) in self.above.iter_mut().zip(&cells) {
            let Some(above) = above else { continue };
            above.cells += u64::from(!cell.is_empty());
            if let Some(amount) = amount(cell, self.decimal_comma) {
                above.amounts += 1;
                above.sum += amount;
            }
        }
    }

    /// The line and an excerpt of the first row after which no row looks like an item.
    pub(super) fn doubt(self) -> Option<(u64, String)> {
        self.doubt
    }

    /// Whether a row looks like a total or a note.
    fn is_odd(&self, cells: &[&str]) -> bool {
        let cell = |at: usize| cells.get(at).copied().unwrap_or_default();
        let columns = || {
            let named = self.above.iter().enumerate();
            named.filter_map(move |(at, above)| Some((above.as_ref()?, cell(at))))
        };
        if columns().any(|(above, cell)| above.is_key && cell.is_empty()) {
            return true;
        }
        let mut filled = cells.iter().copied().filter(|cell| !cell.is_empty());
        let label = filled.next().unwrap_or_default();
        let others: Vec<&str> = filled.collect();
        let is_amount = |cell: &&str| amount(cell, self.decimal_comma).is_some();
        if is_total_label(label) && !others.is_empty() {
            return others.iter().all(is_amount);
        }
        if self.is_export {
            return false;
        }
        // What every row above has, and this one has not.
        let lacks = |above: &Above, cell: &str| above.cells == self.rows && cell.is_empty();
        let is_sum = |above: &Above, cell: &str| {
            let near = |amount: f64| (amount - above.sum).abs() <= above.sum.abs() * 1e-9;
            !above.is_key
                && above.amounts >= ENOUGH
                && amount(cell, self.decimal_comma).is_some_and(near)
        };
        let is_total = columns().any(|(above, cell)| lacks(above, cell))
            && columns().any(|(above, cell)| is_sum(above, cell));
        let is_note = others.is_empty()
            && self.rows >= ENOUGH
            && columns().count() > 2
            && columns().all(|(above, _)| above.cells == self.rows);
        is_total || is_note
    }
}

pub(super) fn is_total_label(cell: &str) -> bool {
    TOTALS.contains(&&*cell.trim().trim_end_matches([':', ' ']).to_lowercase())
}

/// A number as people write it, with or without a currency.
fn amount(text: &str, decimal_comma: bool) -> Option<f64> {
    if text.contains(char::is_alphabetic) {
        return None;
    }
    let text = text.trim_matches(|c: char| !c.is_ascii_digit() && !"-.".contains(c));
    let (point, thousands) = if decimal_comma { (',', '.') } else { ('.', ',') };
    // Most numbers have no separators, and need no copy.
    if !decimal_comma && let Ok(amount) = text.parse() {
        return Some(amount);
    }
    let text = text.replace([thousands, ' ', '\'', '\u{a0}', '\u{202f}'], "");
    text.replace(point, ".").parse().ok()
}
