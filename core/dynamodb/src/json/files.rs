//! Items in JSON files and on the command line, converted from their text to the item encoding in one step.
//!
//! A request's errors have DynamoDB's wording. The errors here are for the author of a file, and name the attribute.

use std::borrow::Cow;

use forebay_core::item::{Container, ContainerWriter, ItemError, Number, ValueRef};
use forebay_core::limits::{ENCODED_ITEM_BYTES_MAX, ITEM_BYTES_MAX, NESTING_DEPTH_MAX};

use super::decode::append_value;
use super::{Document, Raw, is_too_large};

/// How a JSON text writes attribute values.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ItemSyntax {
    /// `"ada"` and `1.5`. It has no binaries and no sets.
    Plain,
    /// `{"S":"ada"}` and `{"N":"1.5"}`.
    DynamoDb,
    /// The same, or with the types of AWS Data Pipeline's exports, such as `s`, `nS` and `nULLValue`.
    DynamoDbOrPipeline,
}

/// A well-formed JSON value, with an index of its parts.
#[derive(Debug)]
pub struct JsonText<'t>(Document<'t>);

impl<'t> JsonText<'t> {
    /// Indexes a text that holds one value.
    ///
    /// # Errors
    /// The syntax error, with its position.
    pub fn new(text: &'t str) -> Result<JsonText<'t>, String> {
        Document::new(text).map(JsonText).map_err(|error| error.message)
    }

    /// Indexes the first value of a text, and returns the offset after it. None if it is invalid or incomplete.
    #[must_use]
    pub fn first_of(text: &'t str) -> Option<(JsonText<'t>, usize)> {
        Document::first_of(text).map(|(document, end)| (JsonText(document), end))
    }

    /// The outermost value.
    #[must_use]
    pub fn root(&self) -> JsonValue<'_> {
        JsonValue(self.0.root())
    }
}

/// A part of a [`JsonText`].
#[derive(Clone, Copy, Debug)]
pub struct JsonValue<'a>(Raw<'a>);

impl<'a> JsonValue<'a> {
    /// Whether it begins with `{`.
    #[must_use]
    pub fn is_object(self) -> bool {
        self.0.first() == b'{'
    }

    /// Whether it begins with `[`.
    #[must_use]
    pub fn is_array(self) -> bool {
        self.0.first() == b'['
    }

    /// Its slice of the text. An object or an array is scanned again for this.
    #[must_use]
    pub fn text(self) -> &'a str {
        self.0.get()
    }

    /// Splits an object into its members.
    ///
    /// # Errors
    /// If it is no object, or repeats a name, because one value would be lost.
    pub fn object(self) -> Result<JsonObject<'a>, String> {
        if !self.is_object() {
            return Err("expected an object, such as {\"id\":\"a\"}".to_owned());
        }
        let (mut contents, mut members) = (self.0.contents(), Vec::with_capacity(16));
        while let Some((name, value)) = contents.next_member() {
            members.push((string(name)?, JsonValue(value)));
        }
        // Most names differ in their first byte, which takes no call to compare.
        members.sort_unstable_by(|(a, _), (b, _)| {
            a.as_bytes().first().cmp(&b.as_bytes().first()).then_with(|| a.cmp(b))
        });
        match members.windows(2).find(|pair| pair[0].0 == pair[1].0) {
            Some(pair) => Err(format!("the name {} appears twice", pair[0].0)),
            None => Ok(JsonObject { members, json_bytes: self.0.json_bytes_hint() }),
        }
    }

    /// The encoding of an attribute value.
    ///
    /// # Errors
    /// Why the value is invalid.
    pub fn to_value_bytes(self, syntax: ItemSyntax) -> Result<Vec<u8>, String> {
        let mut out = Vec::with_capacity(self.0.json_bytes_hint().min(ITEM_BYTES_MAX));
        self.append(syntax, NESTING_DEPTH_MAX, &mut out).map(|()| out)
    }

    /// `levels` is the number of plain maps and lists that may still be opened.
    fn append(self, syntax: ItemSyntax, levels: usize, out: &mut Vec<u8>) -> Result<(), String> {
        if syntax != ItemSyntax::Plain {
            let appended = append_value(self.0, syntax == ItemSyntax::DynamoDbOrPipeline, out);
            return appended.map_err(|error| match is_too_large(&error) {
                true => too_large(),
                false => format!("invalid DynamoDB JSON: {}", error.message),
            });
        }
        match self.0.first() {
            b'{' | b'[' if levels == 0 => return Err(ItemError::TooDeep.to_string()),
            b'{' => self.object()?.append(syntax, levels - 1, out)?,
            b'[' => {
                let writer = ContainerWriter::begin(Container::List, out);
                for element in self.0.contents() {
                    JsonValue(element).append(syntax, levels - 1, out)?;
                }
                writer.finish(out).map_err(invalid_item)?;
            }
            b'"' => match string(self.0)? {
                text if text.len() > ENCODED_ITEM_BYTES_MAX => return Err(too_large()),
                text => ValueRef::S(&text).encode(out),
            },
            first @ (b't' | b'f') => ValueRef::Bool(first == b't').encode(out),
            b'n' => ValueRef::Null.encode(out),
            // A number never passes through a float, so it keeps all 38 digits.
            _ => match self.text().parse::<Number>() {
                Ok(number) => ValueRef::N(number.as_ref()).encode(out),
                Err(error) => return Err(format!("{}: {error}", self.text())),
            },
        }
        if out.len() > ENCODED_ITEM_BYTES_MAX { Err(too_large()) } else { Ok(()) }
    }
}

/// The members of an object, sorted by their distinct names.
#[derive(Debug)]
pub struct JsonObject<'a> {
    members: Vec<(Cow<'a, str>, JsonValue<'a>)>,
    json_bytes: usize,
}

impl<'a> JsonObject<'a> {
    /// A member by its name.
    #[must_use]
    pub fn get(&self, name: &str) -> Option<JsonValue<'a>> {
        self.members.iter().find(|(own, _)| own == name).map(|(_, value)| *value)
    }

    /// Its members, in ascending order of name.
    pub fn iter(&self) -> impl ExactSizeIterator<Item = (&str, JsonValue<'a>)> {
        self.members.iter().map(|(name, value)| (&**name, *value))
    }

    /// The syntax of an item, or None if the object lacks the partition key. A key is a scalar, so only DynamoDB JSON
    /// writes it as an object.
    #[must_use]
    pub fn syntax(&self, partition_key: &str) -> Option<ItemSyntax> {
        let key = self.get(partition_key)?;
        if !key.is_object() {
            return Some(ItemSyntax::Plain);
        }
        let mut members = key.0.contents();
        let is_typed = members.next_member()?.1.first() != b'{' && members.next_member().is_none();
        is_typed.then_some(ItemSyntax::DynamoDbOrPipeline)
    }

    /// The encoding of the item whose attributes are these members.
    ///
    /// # Errors
    /// Why the item is invalid.
    pub fn to_item_bytes(&self, syntax: ItemSyntax) -> Result<Vec<u8>, String> {
        let mut out = Vec::with_capacity(self.json_bytes.min(ITEM_BYTES_MAX));
        self.append(syntax, NESTING_DEPTH_MAX, &mut out)?;
        let ValueRef::M(map) = ValueRef::trusted(&out) else { unreachable!("written as a map") };
        map.to_item_bytes().map_err(invalid_item)
    }

    fn append(&self, syntax: ItemSyntax, levels: usize, out: &mut Vec<u8>) -> Result<(), String> {
        let mut writer = ContainerWriter::begin(Container::Map, out);
        for (name, value) in &self.members {
            writer.push_name(name, out).map_err(invalid_item)?;
            value.append(syntax, levels, out).map_err(|error| format!("{name}: {error}"))?;
        }
        writer.finish(out).map_err(invalid_item)
    }
}

/// It fails for an escape that is half of a surrogate pair.
#[inline]
fn string(raw: Raw<'_>) -> Result<Cow<'_, str>, String> {
    raw.string().map_err(|error| error.message)
}

fn invalid_item(error: ItemError) -> String {
    format!("invalid item: {error}")
}

fn too_large() -> String {
    format!("invalid item: the item has more than the {ITEM_BYTES_MAX} bytes that are allowed")
}

#[cfg(test)]
mod tests {
    use forebay_core::item::{Item, ItemRef, Value};

    use super::*;

    fn item(syntax: ItemSyntax, text: &str) -> Result<Item, String> {
        let bytes = JsonText::new(text)?.root().object()?.to_item_bytes(syntax)?;
        Ok(ItemRef::validate_new(&bytes).expect("a converted item is valid").into())
    }

    #[test]
    fn every_syntax_gives_the_same_item() {
        let list = Value::L(vec![Value::Null, Value::Bool(false), "é\n".into()]);
        let expected =
            Item::new().with("n", 15_u64).with("a", Value::M([("l".into(), list)].into()));
        let plain = r#"{"n":1.5e1,"\u0061":{"l":[null,false,"é\n"]}}"#;
        let typed =
            r#"{"n":{"N":"15"},"a":{"M":{"l":{"L":[{"NULL":true},{"BOOL":false},{"S":"é\n"}]}}}}"#;
        let pipeline = r#"{"n":{"n":"15"},"a":{"m":{"l":{"l":[{"nULLValue":true},{"bOOL":false},{"s":"é\n"}]}}}}"#;
        for (syntax, text) in [
            (ItemSyntax::Plain, plain),
            (ItemSyntax::DynamoDb, typed),
            (ItemSyntax::DynamoDbOrPipeline, typed),
            (ItemSyntax::DynamoDbOrPipeline, pipeline),
        ] {
            assert_eq!(item(syntax, text).as_ref(), Ok(&expected), "{text}");
        }
        let error = item(ItemSyntax::DynamoDb, pipeline).unwrap_err();
        assert!(error.starts_with("a: invalid DynamoDB JSON"), "{error}");
    }

    #[test]
    fn every_syntax_has_the_limits_of_an_item() {
        for (syntax, [open, close], [before, after]) in [
            (ItemSyntax::Plain, ["[", "]"], ["\"", "\""]),
            (ItemSyntax::DynamoDb, ["{\"L\":[", "]}"], ["{\"S\":\"", "\"}"]),
        ] {
            let read = |levels, bytes| {
                let (open, close, text) =
                    (open.repeat(levels), close.repeat(levels), "x".repeat(bytes));
                item(syntax, &format!("{{\"a\":{open}{before}{text}{after}{close}}}")).map(drop)
            };
            assert_eq!([read(NESTING_DEPTH_MAX, 1), read(0, ITEM_BYTES_MAX - 1)], [Ok(()), Ok(())]);
            assert!(
                read(NESTING_DEPTH_MAX + 1, 1).unwrap_err().contains("exceeded supported limits")
            );
            // The last length does not fit the encoding's 24 bits.
            for bytes in [ITEM_BYTES_MAX, 1 << 24] {
                assert!(read(0, bytes).unwrap_err().contains("invalid item: the item has"));
            }
        }
    }

    #[test]
    fn the_first_value_of_a_text_is_found_only_once_it_is_complete() {
        let (first, text) = (r#"{"a":["}"]}"#, "{\"a\":[\"}\"]}\n{\"b\":");
        for length in 0..=text.len() {
            let end = JsonText::first_of(&text[..length]).map(|(_, end)| end);
            assert_eq!(end, (length >= first.len()).then_some(first.len()));
        }
    }
}
