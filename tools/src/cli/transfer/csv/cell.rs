//! Converts between cells and values.
//!
//! | type | cell |
//! |---|---|
//! | `S`, `N` | the text or the digits |
//! | `B` | base64 |
//! | `BOOL` | `true` or `false`, in any case |
//! | `NULL` | anything but an empty cell |
//! | `M`, `L` | plain JSON, or as the console writes them: `{"city":{"S":"Rome"}}` |
//! | `SS`, `NS`, `BS` | a JSON array, or as the console writes them: `{"a","b"}` |
//! | `DYNAMODB` | any value in DynamoDB JSON: `{"L":[{"B":"AAE="}]}` |
//! | `AUTO` | whichever of these the cell looks like |

use std::collections::BTreeSet;
use std::fmt;

use forebay_core::item::{Number, Value};

use super::ReadOptions;
use crate::cli::data::json::{self, Form};

/// Digits after a plus sign from which a cell is taken for a telephone number.
const PHONE_DIGITS_MIN: usize = 6;

/// The type of a column.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) struct Kind(&'static str);

impl Kind {
    pub(super) const NAMES: [&str; 12] =
        ["S", "N", "B", "BOOL", "NULL", "M", "L", "SS", "NS", "BS", "DYNAMODB", "AUTO"];
    pub(super) const S: Kind = Kind("S");
    pub(super) const NULL: Kind = Kind("NULL");
    pub(super) const AUTO: Kind = Kind("AUTO");

    pub(super) fn named(name: &str) -> Option<Kind> {
        Kind::NAMES.into_iter().find(|it| *it == name).map(Kind)
    }

    pub(super) fn is_set(self) -> bool {
        matches!(self.0, "SS" | "NS" | "BS")
    }

    /// The type that a cell looks like. `01234` and `1.10` are text, because a number would lose a digit.
    pub(super) fn guess(cell: &str) -> Kind {
        let is_set = |kind| cell.starts_with('{') && set(kind, cell).is_ok();
        match cell {
            "true" | "false" => Kind("BOOL"),
            "null" => Kind::NULL,
            "{}" => Kind("M"),
            "[]" => Kind("L"),
            _ if cell.parse().is_ok_and(|number: Number| number.to_string() == cell) => Kind("N"),
            _ if is_set("SS") => Kind("SS"),
            _ if is_set("NS") => Kind("NS"),
            _ => console_container(cell).map_or(Kind::S, |value| Kind(value.type_name())),
        }
    }
}

impl fmt::Display for Kind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.0)
    }
}

/// The value of a cell. `is_export` says that the header has the type, so maps and lists are plain JSON.
pub(super) fn parse(
    cell: &str,
    kind: Kind,
    is_export: bool,
    options: &ReadOptions,
) -> Result<Value, String> {
    let text = cell.trim();
    match kind.0 {
        "S" => Ok(Value::S(cell.to_owned())),
        "B" => json::bytes(text).map(Value::B),
        "AUTO" => parse(cell, Kind::guess(cell), false, options),
        "NULL" => Ok(Value::Null),
        _ if text == "null" => Ok(Value::Null),
        "N" => number(text, options).map(Value::N),
        "BOOL" if text.eq_ignore_ascii_case("true") => Ok(Value::Bool(true)),
        "BOOL" if text.eq_ignore_ascii_case("false") => Ok(Value::Bool(false)),
        "BOOL" => Err(format!("{text} is neither true nor false")),
        "DYNAMODB" => json::read_value(Form::DynamoDb, text),
        "M" | "L" => {
            let console = if is_export { None } else { console_container(text) };
            let value = console.map_or_else(|| json::read_value(Form::Plain, text), Ok)?;
            let is_kind = value.type_name() == kind.0;
            is_kind.then_some(value).ok_or_else(|| format!("{text} is not of the type {kind}"))
        }
        kind => set(kind, text),
    }
}

/// A map or list whose members are in DynamoDB JSON. An empty one is no evidence of that, and gives None.
pub(super) fn console_container(cell: &str) -> Option<Value> {
    let kind = match cell.as_bytes().first()? {
        b'{' => "M",
        b'[' => "L",
        _ => return None,
    };
    let typed = format!("{{\"{kind}\":{cell}}}");
    let has_members = cell.contains('"') && json::members(&typed).is_ok_and(|it| it.len() == 1);
    has_members.then(|| json::read_value(Form::DynamoDb, &typed).ok()).flatten()
}

fn set(kind: &str, text: &str) -> Result<Value, String> {
    fn collect<T: Ord>(
        members: &[Value],
        member: impl Fn(&Value) -> Option<T>,
    ) -> Option<BTreeSet<T>> {
        members.iter().map(member).collect::<Option<BTreeSet<T>>>().filter(|set| !set.is_empty())
    }

    let braced = text.strip_prefix('{').and_then(|text| text.strip_suffix('}'));
    let array = braced.map_or_else(|| text.to_owned(), |members| format!("[{members}]"));
    let string = |value: &Value| if let Value::S(it) = value { Some(it.clone()) } else { None };
    let number = |value: &Value| if let Value::N(it) = value { Some(*it) } else { None };
    let set = match (kind, json::read_value(Form::Plain, &array)?) {
        ("SS", Value::L(members)) => collect(&members, string).map(Value::Ss),
        ("NS", Value::L(members)) => collect(&members, number).map(Value::Ns),
        ("BS", Value::L(members)) => {
            collect(&members, |member| json::bytes(&string(member)?).ok()).map(Value::Bs)
        }
        _ => None,
    };
    set.ok_or_else(|| format!("{text} is not a set of the type {kind} with at least one member"))
}

fn number(text: &str, options: &ReadOptions) -> Result<Number, String> {
    let number = match options.decimal_comma {
        true => json::number(&with_decimal_point(text)?)?,
        // A comma is a decimal mark in some countries and separates thousands in others.
        false if text.contains(',') => {
            return Err(format!(
                "{text} has a comma: write 1234.5, or add --decimal-comma if it is the decimal mark"
            ));
        }
        false if !options.decimal_point && may_group_thousands(text) => {
            return Err(format!(
                "{text} is ambiguous in a file without commas between its cells: add --decimal-comma if it means \
                 {}, or --decimal-point if it is a fraction",
                text.replace('.', "")
            ));
        }
        false => json::number(text)?,
    };
    let is_code = match text.as_bytes() {
        [b'0', b'0'..=b'9', ..] => true,
        [b'+', digits @ ..] => {
            digits.len() >= PHONE_DIGITS_MIN && digits.iter().all(u8::is_ascii_digit)
        }
        _ => false,
    };
    if is_code && !options.drop_leading_zeros {
        return Err(format!(
            "{text} would become {number}: give the column the type S, or add --drop-leading-zeros"
        ));
    }
    Ok(number)
}

/// Whether a number is like 15.000, whose point may stand between thousands.
pub(super) fn may_group_thousands(text: &str) -> bool {
    matches!(
        text.trim_start_matches(['+', '-']).split_once('.'),
        Some((whole, group)) if (1..=3).contains(&whole.len())
            && !whole.starts_with('0')
            && group.len() == 3
            && whole.bytes().chain(group.bytes()).all(|it| it.is_ascii_digit())
    )
}

/// Turns 1.234,5 into 1234.5.
fn with_decimal_point(text: &str) -> Result<String, String> {
    let (whole, fraction) = text.split_once(',').map_or((text, None), |(a, b)| (a, Some(b)));
    let is_grouped = whole.split('.').skip(1).all(|group| group.len() == 3)
        && !whole.trim_start_matches(['+', '-']).starts_with("0.");
    if !is_grouped || fraction.is_some_and(|digits| digits.contains('.')) {
        return Err(format!("{text}: with --decimal-comma, points stand between thousands"));
    }
    Ok(whole.replace('.', "") + &fraction.map_or_else(String::new, |digits| format!(".{digits}")))
}
