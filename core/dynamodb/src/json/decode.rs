//! From DynamoDB's typed JSON to the item encoding.

use std::borrow::Cow;
use std::collections::BTreeMap;

use base64::prelude::{BASE64_STANDARD, Engine as _};
use forebay_core::item::{Container, ContainerWriter, ItemError, Number, NumberError, ValueRef};
use forebay_core::limits::{ENCODED_ITEM_BYTES_MAX, NESTING_DEPTH_MAX, OPERAND_NESTING_DEPTH_MAX};
use forebay_core::message::ErrorCause;

use super::{Raw, parse};
use crate::error::{Error, Result, capitalized};

/// Set members that a message about duplicates quotes.
const QUOTED_MEMBERS_MAX: usize = 32;
const TOO_LARGE: &str = "Item size has exceeded the maximum allowed size";

/// The encoding of an item or key.
pub(crate) fn decode_item(raw: Raw<'_>) -> Result<Vec<u8>> {
    // The item is decoded as a map, which does not count as a level of nesting.
    let mut decoder = Decoder::new(raw);
    decoder.map(raw, NESTING_DEPTH_MAX + 1)?;
    let ValueRef::M(map) = ValueRef::trusted(&decoder.out) else {
        unreachable!("decoded as a map")
    };
    Ok(map.to_item_bytes()?)
}

/// The encoding of one attribute value. It may be larger than an item.
pub(crate) fn decode_value(raw: Raw<'_>) -> Result<Vec<u8>> {
    let mut decoder = Decoder::new(raw);
    decoder.value(raw, NESTING_DEPTH_MAX).map(|()| decoder.out)
}

/// The same for a value of an expression.
pub(crate) fn decode_operand(raw: Raw<'_>) -> Result<Vec<u8>> {
    let mut decoder = Decoder::new(raw);
    decoder.value(raw, OPERAND_NESTING_DEPTH_MAX).map(|()| decoder.out)
}

/// Appends the encoding of an attribute value in a file.
pub(super) fn append_value(raw: Raw<'_>, has_pipeline_types: bool, to: &mut Vec<u8>) -> Result<()> {
    let (out, binary, entries) = (std::mem::take(to), Vec::new(), Vec::new());
    let mut decoder = Decoder { out, binary, entries, has_pipeline_types };
    let appended = decoder.value(raw, NESTING_DEPTH_MAX);
    *to = decoder.out;
    appended
}

/// Whether decoding failed for an item's size.
pub(crate) fn is_too_large(error: &Error) -> bool {
    error.cause == ErrorCause::TooLarge
}

struct Decoder<'a> {
    out: Vec<u8>,
    /// The buffer for each binary value.
    binary: Vec<u8>,
    /// The entries of the open maps, each map's sorted by name.
    entries: Vec<Entry<'a>>,
    /// Whether types may be written as in AWS Data Pipeline's exports.
    has_pipeline_types: bool,
}

struct Entry<'a> {
    /// The name's first bytes, which decide most comparisons.
    prefix: u32,
    name: Cow<'a, str>,
    value: Raw<'a>,
}

/// In its methods, `levels` is the number of maps and lists that may still be opened.
impl<'a> Decoder<'a> {
    fn new(raw: Raw<'_>) -> Decoder<'a> {
        let out = Vec::with_capacity(raw.json_bytes_hint().min(ENCODED_ITEM_BYTES_MAX));
        Decoder { out, binary: Vec::new(), entries: Vec::new(), has_pipeline_types: false }
    }

    /// Appends the value of an object such as `{"S": "text"}`.
    fn value(&mut self, raw: Raw<'a>, levels: usize) -> Result<()> {
        if raw.is_null() {
            return Err(no_type());
        }
        let (mut members, start) = (raw.element()?, self.out.len());
        while let Some((name, value)) = members.next_member() {
            if value.is_null() {
                continue;
            }
            let end = self.out.len();
            match name.plain_string() {
                Some(name) => self.typed(name, value, levels)?,
                None => self.typed(&name.string()?, value, levels)?,
            }
            if start < end && end < self.out.len() {
                return Err(Error::validation(
                    "Supplied AttributeValue has more than one datatypes set, must contain exactly one of the \
                     supported datatypes",
                ));
            }
        }
        match self.out.len() {
            length if length == start => Err(no_type()),
            ..=ENCODED_ITEM_BYTES_MAX => Ok(()),
            _ => Err(too_large()),
        }
    }

    /// Appends nothing for a name that is no type.
    fn typed(&mut self, name: &str, raw: Raw<'a>, levels: usize) -> Result<()> {
        match name {
            "S" => push(ValueRef::S(&parse::<Cow<'_, str>>(raw)?), &mut self.out),
            "N" => push(ValueRef::N(number(&parse::<Cow<'_, str>>(raw)?)?.as_ref()), &mut self.out),
            "B" => push(ValueRef::B(binary(raw, &mut self.binary)?), &mut self.out),
            "BOOL" => push(ValueRef::Bool(parse(raw)?), &mut self.out),
            "NULL" if parse(raw)? => push(ValueRef::Null, &mut self.out),
            "NULL" => Err(Error::invalid_parameter(
                "Null attribute value types must have the value of true",
            )),
            "M" => self.map(raw, levels),
            "L" => self.list(raw, levels),
            "SS" => self.set(raw, Container::StringSet),
            "NS" => self.set(raw, Container::NumberSet),
            "BS" => self.set(raw, Container::BinarySet),
            _ if self.has_pipeline_types => self.pipeline_typed(name, raw, levels),
            _ => Ok(()),
        }
    }

    /// The same for a name such as `s`, `nS` or `nULLValue`.
    #[cold]
    fn pipeline_typed(&mut self, name: &str, raw: Raw<'a>, levels: usize) -> Result<()> {
        let usual = name.trim_end_matches("Value").to_ascii_uppercase();
        if usual == name { Ok(()) } else { self.typed(&usual, raw, levels) }
    }

    fn map(&mut self, raw: Raw<'a>, levels: usize) -> Result<()> {
        let (mut members, first) = (raw.object()?, self.entries.len());
        let levels = levels.checked_sub(1).ok_or(ItemError::TooDeep)?;
        self.entries.reserve(20);
        while let Some((name, value)) = members.next_member() {
            // Each entry's encoding takes several bytes, so no more fit.
            if self.entries.len() > ENCODED_ITEM_BYTES_MAX / 8 {
                return Err(too_large());
            }
            let name = name.string()?;
            let byte = |at| name.as_bytes().get(at).copied().unwrap_or(0);
            self.entries.push(Entry {
                prefix: u32::from_be_bytes([0, 1, 2, 3].map(byte)),
                name,
                value,
            });
        }
        self.entries[first..]
            .sort_unstable_by(|a, b| a.prefix.cmp(&b.prefix).then_with(|| a.name.cmp(&b.name)));
        let mut writer = ContainerWriter::begin(Container::Map, &mut self.out);
        for index in first..self.entries.len() {
            let Entry { ref name, value, .. } = self.entries[index];
            writer.push_name(name, &mut self.out)?;
            self.value(value, levels)?;
        }
        self.entries.truncate(first);
        Ok(writer.finish(&mut self.out)?)
    }

    fn list(&mut self, raw: Raw<'a>, levels: usize) -> Result<()> {
        let mut elements = raw.list()?;
        let levels = levels.checked_sub(1).ok_or(ItemError::TooDeep)?;
        let writer = ContainerWriter::begin(Container::List, &mut self.out);
        elements.try_for_each(|element| self.value(element, levels))?;
        Ok(writer.finish(&mut self.out)?)
    }

    fn set(&mut self, raw: Raw<'_>, set: Container) -> Result<()> {
        let Decoder { out, binary: buffer, .. } = self;
        let mut writer = ContainerWriter::begin(set, out);
        for member in raw.list()? {
            if member.is_null() {
                return Err(Error::invalid_parameter("A set may not have null as a member"));
            }
            let text = || parse::<Cow<'_, str>>(member);
            match set {
                Container::StringSet => writer.push_member(text()?.as_bytes(), out),
                Container::NumberSet => writer.push_member(number(&text()?)?.as_bytes(), out),
                _ => writer.push_member(binary(member, buffer)?, out),
            }?;
        }
        // Spelling and spacing are DynamoDB's.
        writer.finish(out).map_err(|error| {
            Error::invalid_parameter(match (error, set) {
                (ItemError::EmptySet, Container::StringSet) => {
                    "An string set  may not be empty".into()
                }
                (ItemError::EmptySet, Container::NumberSet) => {
                    "An number set  may not be empty".into()
                }
                (ItemError::EmptySet, _) => "Binary sets should not be empty".into(),
                (ItemError::MemberOrder { .. }, Container::StringSet) => {
                    format!(
                        "Input collection [{}] contains duplicates.",
                        shown(raw, set).join(", ")
                    )
                }
                (ItemError::MemberOrder { .. }, Container::BinarySet) => {
                    format!(
                        "Input collection [{}]of type BS contains duplicates.",
                        shown(raw, set).join(",")
                    )
                }
                (ItemError::MemberOrder { .. }, _) => {
                    "Input collection contains duplicates.".into()
                }
                _ => return error.into(),
            })
        })
    }
}

/// The members of a set with duplicates as DynamoDB shows them: sorted up to the first repeated one, and then as given.
fn shown(raw: Raw<'_>, set: Container) -> Vec<String> {
    let (mut sorted, mut rest) = (BTreeMap::new(), Vec::new());
    for member in raw.contents().take(QUOTED_MEMBERS_MAX) {
        let text = member.string().unwrap_or_default();
        let bytes = match set {
            Container::BinarySet => BASE64_STANDARD.decode(&*text).unwrap_or_default(),
            _ => text.as_bytes().to_vec(),
        };
        let quoted = format!("\"{text:.256}\"");
        match rest.is_empty() && !sorted.contains_key(&bytes) {
            true => _ = sorted.insert(bytes, quoted),
            false => rest.push(quoted),
        }
    }
    sorted.into_values().chain(rest).collect()
}

#[inline(always)]
fn push(value: ValueRef<'_>, out: &mut Vec<u8>) -> Result<()> {
    let bytes = match value {
        ValueRef::S(text) => text.len(),
        ValueRef::B(bytes) => bytes.len(),
        _ => 0,
    };
    if bytes > ENCODED_ITEM_BYTES_MAX {
        return Err(too_large());
    }
    value.encode(out);
    Ok(())
}

pub(crate) fn number(text: &str) -> Result<Number> {
    // DynamoDB checks the exponent of zero too.
    let check_zero = |number: Number| {
        if number == Number::ZERO
            && let Some((_, exponent)) = text.split_once(['e', 'E'])
        {
            format!("1e{exponent}").parse::<Number>()?;
        }
        Ok(number)
    };
    text.parse().and_then(check_zero).map_err(|error| {
        let exponent = text.split_once(['e', 'E']).map_or("0", |it| it.1);
        Error::validation(match error {
            _ if exponent.parse::<i64>().is_err() => not_numeric(text),
            NumberError::TooManyDigits => {
                "Attempting to store more than 38 significant digits in a Number".into()
            }
            NumberError::Overflow => {
                "Number overflow. Attempting to store a number with magnitude larger than supported range".into()
            }
            NumberError::Underflow => {
                "Number underflow. Attempting to store a number with magnitude smaller than supported range".into()
            }
            _ => not_numeric(text),
        })
    })
}

fn not_numeric(text: &str) -> String {
    format!("The parameter cannot be converted to a numeric value: {text}")
}

pub(super) fn binary<'b>(raw: Raw<'_>, buffer: &'b mut Vec<u8>) -> Result<&'b [u8]> {
    buffer.clear();
    BASE64_STANDARD
        .decode_vec(&*raw.base64()?, buffer)
        .map_err(|error| Error::serialization(format_args!("Invalid base64: {error}")))?;
    Ok(buffer)
}

fn no_type() -> Error {
    Error::validation(
        "Supplied AttributeValue is empty, must contain exactly one of the supported datatypes",
    )
}

fn too_large() -> Error {
    Error { cause: ErrorCause::TooLarge, ..Error::validation(TOO_LARGE) }
}

impl From<ItemError> for Error {
    fn from(error: ItemError) -> Error {
        match error {
            ItemError::TooLarge { .. } => too_large(),
            ItemError::TooDeep => Error::validation(
                "Nesting Levels have exceeded supported limits: Attributes in the item have nested levels \
                 beyond supported limit",
            ),
            ItemError::NameOrder { .. } => {
                Error::serialization("Duplicate key in a map of attributes")
            }
            ItemError::EmptyName => Error::validation("Empty attribute name"),
            ItemError::NameTooLong { .. } => Error::invalid_parameter(
                "Attribute name is too large, must be less than 65536 bytes",
            ),
            error => Error::invalid_parameter(capitalized(error)),
        }
    }
}
