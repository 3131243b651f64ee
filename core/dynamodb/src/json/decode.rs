//! From DynamoDB's typed JSON to the item encoding, in one pass.

use std::fmt;

use base64::prelude::{BASE64_STANDARD, Engine as _};
use forebay_core::item::{Container, ContainerWriter, ItemError, Number, NumberError, ValueRef};
use forebay_core::limits::{ENCODED_ITEM_BYTES_MAX, ITEM_BYTES_MAX, NESTING_DEPTH_MAX};
use serde::de::{self, DeserializeSeed, Deserializer, IgnoredAny, MapAccess, SeqAccess};

use super::Raw;
use super::params::Text;
use crate::error::{Error, Result, capitalized};

/// Set members that a message about duplicates quotes.
const QUOTED_MEMBERS_MAX: usize = 32;

/// The encoding of an item or key.
pub(crate) fn decode_item(raw: Raw<'_>) -> Result<Vec<u8>> {
    // The item is decoded as a map, which does not count as a level of nesting.
    let map = decode(raw, Part::Container(Container::Map), NESTING_DEPTH_MAX + 1)?;
    let ValueRef::M(attributes) = ValueRef::trusted(&map) else { unreachable!("decoded as a map") };
    Ok(attributes.to_item_bytes()?)
}

/// The encoding of one attribute value.
pub(crate) fn decode_value(raw: Raw<'_>) -> Result<Vec<u8>> {
    let value = decode(raw, Part::Typed, NESTING_DEPTH_MAX)?;
    if ValueRef::trusted(&value).size_bytes() > ITEM_BYTES_MAX {
        return Err(too_large());
    }
    Ok(value)
}

fn decode(raw: Raw<'_>, part: Part, levels: usize) -> Result<Vec<u8>> {
    let mut output = Output {
        bytes: Vec::with_capacity(raw.get().len().min(4096)),
        binary: Vec::new(),
        error: None,
    };
    let mut reader = serde_json::Deserializer::from_str(raw.get());
    match (Decoder { output: &mut output, part, levels }).deserialize(&mut reader) {
        Ok(true) => Ok(output.bytes),
        Ok(false) => Err(Error::serialization("Expected an object of attributes, found null")),
        Err(error) => Err(output.error.unwrap_or_else(|| Error::serialization(error))),
    }
}

struct Output {
    bytes: Vec<u8>,
    /// The buffer for each binary value.
    binary: Vec<u8>,
    /// Why decoding stopped, unless the JSON had a wrong type.
    error: Option<Error>,
}

impl Output {
    /// Carries an error past serde, whose own errors are only text.
    fn check<T, E: de::Error>(
        &mut self,
        result: std::result::Result<T, impl Into<Error>>,
    ) -> std::result::Result<T, E> {
        result.map_err(|error| {
            self.error = Some(error.into());
            E::custom("invalid")
        })
    }

    fn push_binary(&mut self, text: &str) -> Result<()> {
        let mut buffer = std::mem::take(&mut self.binary);
        self.push_scalar(ValueRef::B(binary(text, &mut buffer)?))?;
        self.binary = buffer;
        Ok(())
    }

    fn push_scalar(&mut self, value: ValueRef<'_>) -> Result<()> {
        if self.bytes.len() + value.size_bytes() > ENCODED_ITEM_BYTES_MAX {
            return Err(too_large());
        }
        value.encode(&mut self.bytes);
        Ok(())
    }
}

/// What the next JSON value must be.
#[derive(Clone, Copy)]
enum Part {
    /// An object such as `{"S": "text"}`.
    Typed,
    /// What follows `M`, `L`, `SS`, `NS` or `BS`.
    Container(Container),
}

/// Appends one value. Its result is false for null, which appends nothing.
struct Decoder<'o> {
    output: &'o mut Output,
    part: Part,
    /// Maps and lists that may still be opened.
    levels: usize,
}

impl<'a> DeserializeSeed<'a> for Decoder<'_> {
    type Value = bool;

    fn deserialize<D: Deserializer<'a>>(self, reader: D) -> std::result::Result<bool, D::Error> {
        reader.deserialize_any(self)
    }
}

impl<'a> de::Visitor<'a> for Decoder<'_> {
    type Value = bool;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self.part {
            Part::Typed => "an AttributeValue",
            Part::Container(Container::Map) => "an object",
            Part::Container(_) => "a list",
        })
    }

    fn visit_unit<E: de::Error>(self) -> std::result::Result<bool, E> {
        match self.part {
            Part::Typed => self.output.check(Err(no_type())),
            Part::Container(_) => Ok(false),
        }
    }

    fn visit_map<A: MapAccess<'a>>(mut self, mut map: A) -> std::result::Result<bool, A::Error> {
        match self.part {
            Part::Typed => return self.typed(map),
            Part::Container(Container::Map) => {}
            Part::Container(_) => return Err(de::Error::invalid_type(de::Unexpected::Map, &self)),
        }
        let mut writer = self.open(Container::Map)?;
        while let Some(Text(name)) = map.next_key()? {
            let pushed = writer.push_name(&name, &mut self.output.bytes);
            self.output.check(pushed)?;
            map.next_value_seed(self.child(Part::Typed))?;
        }
        self.close(writer)
    }

    fn visit_seq<A: SeqAccess<'a>>(mut self, mut list: A) -> std::result::Result<bool, A::Error> {
        match self.part {
            Part::Container(Container::List) => {}
            Part::Typed | Part::Container(Container::Map) => {
                return Err(de::Error::invalid_type(de::Unexpected::Seq, &self));
            }
            Part::Container(set) => return self.set(set, list),
        }
        let writer = self.open(Container::List)?;
        while list.next_element_seed(self.child(Part::Typed))?.is_some() {}
        self.close(writer)
    }
}

impl Decoder<'_> {
    fn child(&mut self, part: Part) -> Decoder<'_> {
        Decoder { output: self.output, part, levels: self.levels }
    }

    fn open<E: de::Error>(
        &mut self,
        container: Container,
    ) -> std::result::Result<ContainerWriter, E> {
        self.levels = self.output.check(self.levels.checked_sub(1).ok_or(ItemError::TooDeep))?;
        if self.output.bytes.len() > ENCODED_ITEM_BYTES_MAX {
            return self.output.check(Err(too_large()));
        }
        Ok(ContainerWriter::begin(container, &mut self.output.bytes))
    }

    fn close<E: de::Error>(self, writer: ContainerWriter) -> std::result::Result<bool, E> {
        let finished = writer.finish(&mut self.output.bytes);
        self.output.check(finished).map(|()| true)
    }

    fn typed<'a, A: MapAccess<'a>>(mut self, mut map: A) -> std::result::Result<bool, A::Error> {
        let mut has_type = false;
        while let Some(Text(name)) = map.next_key()? {
            let mut container = |it| map.next_value_seed(self.child(Part::Container(it)));
            let is_set = match &*name {
                "M" => container(Container::Map)?,
                "L" => container(Container::List)?,
                "SS" => container(Container::StringSet)?,
                "NS" => container(Container::NumberSet)?,
                "BS" => container(Container::BinarySet)?,
                name => self.scalar(name, &mut map)?,
            };
            if is_set && std::mem::replace(&mut has_type, true) {
                return self.output.check(Err(Error::validation(
                    "Supplied AttributeValue has more than one datatypes set, must contain exactly one of the \
                     supported datatypes",
                )));
            }
        }
        self.output.check(has_type.then_some(true).ok_or_else(no_type))
    }

    fn scalar<'a, A: MapAccess<'a>>(
        &mut self,
        name: &str,
        map: &mut A,
    ) -> std::result::Result<bool, A::Error> {
        let output = &mut *self.output;
        let pushed = match name {
            "S" | "N" | "B" => map.next_value::<Option<Text<'a>>>()?.map(|Text(text)| match name {
                "S" => output.push_scalar(ValueRef::S(&text)),
                "N" => output.push_scalar(ValueRef::N(number(&text)?.as_ref())),
                _ => output.push_binary(&text),
            }),
            "BOOL" | "NULL" => map.next_value::<Option<bool>>()?.map(|value| match name {
                "BOOL" => output.push_scalar(ValueRef::Bool(value)),
                _ if value => output.push_scalar(ValueRef::Null),
                _ => Err(Error::invalid_parameter(
                    "Null attribute value types must have the value of true",
                )),
            }),
            _ => map.next_value::<IgnoredAny>().map(|_| None)?,
        };
        output.check(pushed.transpose()).map(|pushed| pushed.is_some())
    }

    fn set<'a, A: SeqAccess<'a>>(
        self,
        set: Container,
        mut list: A,
    ) -> std::result::Result<bool, A::Error> {
        let output = self.output;
        let mut writer = ContainerWriter::begin(set, &mut output.bytes);
        let mut quoted = Vec::new();
        while let Some(Text(text)) = list.next_element()? {
            let mut push = |member: &[u8]| Ok(writer.push_member(member, &mut output.bytes)?);
            let pushed: Result<()> = match set {
                Container::StringSet => push(text.as_bytes()),
                Container::NumberSet => number(&text).and_then(|number| push(number.as_bytes())),
                _ => binary(&text, &mut output.binary).and_then(push),
            };
            output.check(pushed)?;
            if quoted.len() < QUOTED_MEMBERS_MAX {
                quoted.push(text);
            }
        }
        let finished = writer.finish(&mut output.bytes).map_err(|error| {
            // Spelling and spacing are DynamoDB's.
            Error::invalid_parameter(match (error, set) {
                (ItemError::EmptySet, Container::StringSet) => {
                    "An string set  may not be empty".into()
                }
                (ItemError::EmptySet, Container::NumberSet) => {
                    "An number set  may not be empty".into()
                }
                (ItemError::EmptySet, _) => "Binary sets should not be empty".into(),
                (ItemError::MemberOrder { .. }, Container::BinarySet) => {
                    format!(
                        "Input collection [{}]of type BS contains duplicates.",
                        quoted.join(", ")
                    )
                }
                (ItemError::MemberOrder { .. }, _) => {
                    format!("Input collection [{}] contains duplicates.", quoted.join(", "))
                }
                _ => return error.into(),
            })
        });
        output.check(finished).map(|()| true)
    }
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
        Error::validation(match error {
            NumberError::TooManyDigits => {
                "Attempting to store more than 38 significant digits in a Number".into()
            }
            NumberError::Overflow => {
                "Number overflow. Attempting to store a number with magnitude larger than supported range".into()
            }
            NumberError::Underflow => {
                "Number underflow. Attempting to store a number with magnitude smaller than supported range".into()
            }
            _ => format!("The parameter cannot be converted to a numeric value: {text}"),
        })
    })
}

pub(super) fn binary<'b>(text: &str, buffer: &'b mut Vec<u8>) -> Result<&'b [u8]> {
    buffer.clear();
    BASE64_STANDARD
        .decode_vec(text, buffer)
        .map_err(|error| Error::serialization(format_args!("Invalid base64: {error}")))?;
    Ok(buffer)
}

fn no_type() -> Error {
    Error::validation(
        "Supplied AttributeValue is empty, must contain exactly one of the supported datatypes",
    )
}

fn too_large() -> Error {
    Error::validation("Item size has exceeded the maximum allowed size")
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
            ItemError::EmptyName => Error::invalid_parameter("Empty attribute name"),
            error => Error::invalid_parameter(capitalized(error)),
        }
    }
}
