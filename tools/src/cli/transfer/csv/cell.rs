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

use std::borrow::Cow;
use std::fmt;

use forebay_core::item::{Container, ContainerWriter, Number, ValueRef};
use forebay_dynamodb::{ItemSyntax, JsonText};
use forebay_services::formats::cells::{self, Cell};
use forebay_services::formats::without_position;

use super::ReadOptions;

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

    /// The type that a cell looks like. `01234` and `1.10` are text, because a number would lose a digit. A set, or a
    /// map or list with members, is recognized by converting it, so its encoding is returned too.
    pub(super) fn guess(cell: &str) -> (Kind, Option<Vec<u8>>) {
        let braced = |kind| cell.starts_with('{').then(|| set(kind, cell).ok()).flatten();
        if let Some(value) =
            console_container(cell).or_else(|| braced("SS")).or_else(|| braced("NS"))
        {
            return (Kind(ValueRef::trusted(&value).type_name()), Some(value));
        }
        let kind = match cell {
            "true" | "false" => Kind("BOOL"),
            "null" => Kind::NULL,
            "{}" => Kind("M"),
            "[]" => Kind("L"),
            _ if cell.parse().is_ok_and(|number: Number| number.to_string() == cell) => Kind("N"),
            _ => Kind::S,
        };
        (kind, None)
    }
}

impl fmt::Display for Kind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.0)
    }
}

/// The value of a cell. `is_export` says that the header has the type, so maps and lists are plain JSON.
pub(super) fn parse<'c>(
    cell: &'c str,
    kind: Kind,
    is_export: bool,
    options: &ReadOptions,
) -> Result<Cell<'c>, String> {
    let text = cell.trim();
    match kind.0 {
        "S" => Ok(Cell::text(cell)),
        "B" => cells::bytes(text).map(Cell::Binary),
        "AUTO" => match Kind::guess(cell) {
            (_, Some(value)) => Ok(Cell::Encoded(value)),
            (kind, None) => parse(cell, kind, false, options),
        },
        "NULL" => Ok(Cell::Borrowed(ValueRef::Null)),
        _ if text == "null" => Ok(Cell::Borrowed(ValueRef::Null)),
        "N" => number(text, options).map(Cell::Number),
        "BOOL" if text.eq_ignore_ascii_case("true") => Ok(Cell::Borrowed(ValueRef::Bool(true))),
        "BOOL" if text.eq_ignore_ascii_case("false") => Ok(Cell::Borrowed(ValueRef::Bool(false))),
        "BOOL" => Err(format!("{text} is neither true nor false")),
        "DYNAMODB" => json_value(ItemSyntax::DynamoDbOrPipeline, text).map(Cell::Encoded),
        "M" | "L" => {
            let console = if is_export { None } else { console_container(text) };
            let value = console.map_or_else(|| json_value(ItemSyntax::Plain, text), Ok)?;
            let is_kind = ValueRef::trusted(&value).type_name() == kind.0;
            is_kind
                .then_some(Cell::Encoded(value))
                .ok_or_else(|| format!("{text} is not of the type {kind}"))
        }
        kind => set(kind, text).map(Cell::Encoded),
    }
}

fn json_value(syntax: ItemSyntax, text: &str) -> Result<Vec<u8>, String> {
    let text = JsonText::new(text)
        .map_err(|error| format!("invalid JSON: {}", without_position(error)))?;
    text.root().to_value_bytes(syntax)
}

/// The encoding of a map or list whose members are in DynamoDB JSON. An empty one is no evidence of that, and gives
/// None.
pub(super) fn console_container(cell: &str) -> Option<Vec<u8>> {
    let kind = match cell.as_bytes().first()? {
        b'{' => "M",
        b'[' => "L",
        _ => return None,
    };
    let typed = cell.contains('"').then(|| format!("{{\"{kind}\":{cell}}}"))?;
    // Unlike `new`, this does not look for the cause of an error.
    let (text, length) = JsonText::first_of(&typed)?;
    let is_one_value = length == typed.len() && text.root().object().ok()?.iter().len() == 1;
    is_one_value.then(|| text.root().to_value_bytes(ItemSyntax::DynamoDbOrPipeline).ok()).flatten()
}

/// The encoding of a set. Repeated members count once.
fn set(kind: &str, text: &str) -> Result<Vec<u8>, String> {
    let braced = text.strip_prefix('{').and_then(|text| text.strip_suffix('}'));
    let array = braced.map_or(Cow::Borrowed(text), |members| format!("[{members}]").into());
    let list = json_value(ItemSyntax::Plain, &array)?;
    let wrong = || format!("{text} is not a set of the type {kind} with at least one member");
    let ValueRef::L(list) = ValueRef::trusted(&list) else { return Err(wrong()) };
    let members = list.iter().map(|value| match (kind, value) {
        ("SS", ValueRef::S(text)) => Some(Cow::Borrowed(text.as_bytes())),
        ("NS", ValueRef::N(number)) => Some(Cow::Borrowed(number.as_bytes())),
        ("BS", ValueRef::S(text)) => cells::bytes(text).ok().map(Cow::Owned),
        _ => None,
    });
    let mut members: Vec<_> = members.collect::<Option<_>>().ok_or_else(wrong)?;
    members.sort_unstable();
    members.dedup();
    let container = match kind {
        "SS" => Container::StringSet,
        "NS" => Container::NumberSet,
        _ => Container::BinarySet,
    };
    let mut out = Vec::new();
    let mut writer = ContainerWriter::begin(container, &mut out);
    let pushed = members.iter().try_for_each(|member| writer.push_member(member, &mut out));
    pushed.and_then(|()| writer.finish(&mut out)).map(|()| out).map_err(|_| wrong())
}

fn number(text: &str, options: &ReadOptions) -> Result<Number, String> {
    let number = match options.decimal_comma {
        true => cells::number(&with_decimal_point(text)?)?,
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
        false => cells::number(text)?,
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
