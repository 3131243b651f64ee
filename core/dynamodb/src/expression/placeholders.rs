//! `ExpressionAttributeNames` and `ExpressionAttributeValues`, and which of them the expressions have used.

use std::borrow::Cow;

use forebay_core::item::{Value, ValueRef};
use forebay_core::limits::{ATTRIBUTE_NAME_BYTES_MAX, EXPRESSION_VALUE_BYTES_MAX};

use super::lexer::is_word_byte;
use crate::error::{Error, Exception, Result};
use crate::json::{Members, Raw, decode_operand, parse};

const NAMES: &str = "ExpressionAttributeNames";
const VALUES: &str = "ExpressionAttributeValues";
const KEY_BYTES_MAX: usize = 255;

#[derive(Debug)]
struct Entry<'a, T> {
    key: Cow<'a, str>,
    value: T,
    is_used: bool,
}

/// The placeholders of one request, sorted by key.
#[derive(Debug, Default)]
pub(crate) struct Placeholders<'a> {
    names: Vec<Entry<'a, String>>,
    /// In the item encoding.
    values: Vec<Entry<'a, Vec<u8>>>,
    /// Every use counts, so that a short expression cannot multiply a large value.
    substituted_bytes: usize,
    /// The top-level attributes of the nested paths in the expressions so far.
    pub(crate) containers: Vec<String>,
    /// The top-level attributes that an update expression has read so far.
    pub(super) operands: Vec<String>,
    /// Messages have the wording of DynamoDB's older framework.
    pub(crate) is_older: bool,
}

impl<'a> Placeholders<'a> {
    /// Validates both parameters.
    pub(crate) fn new(
        names: Option<Members<'a>>,
        values: Option<Members<'a>>,
        has_expressions: bool,
    ) -> Result<Placeholders<'a>> {
        let name = |raw| match parse::<String>(raw)? {
            name if name.is_empty() => Err(Error::validation("Empty attribute name")),
            name if name.len() > ATTRIBUTE_NAME_BYTES_MAX => {
                Err(Error::validation("Attribute name is too long"))
            }
            name => Ok(name),
        };
        Ok(Placeholders {
            names: entries(NAMES, '#', names, has_expressions, name)?,
            values: entries(VALUES, ':', values, has_expressions, decode_operand)?,
            substituted_bytes: 0,
            containers: Vec::new(),
            operands: Vec::new(),
            is_older: false,
        })
    }

    /// The error is a message for the expression that uses the placeholder.
    pub(super) fn name(&mut self, key: &str) -> std::result::Result<String, String> {
        let name = find(&mut self.names, key).ok_or_else(|| {
            format!("An expression attribute name used in the document path is not defined; attribute name: {key}")
        })?;
        charge(&mut self.substituted_bytes, name.len())?;
        Ok(name.clone())
    }

    /// The error is a message for the expression that uses the placeholder.
    pub(super) fn value(&mut self, key: &str) -> std::result::Result<Value, String> {
        let value = find(&mut self.values, key).ok_or_else(|| {
            format!("An expression attribute value used in expression is not defined; attribute value: {key}")
        })?;
        charge(&mut self.substituted_bytes, value.len())?;
        Ok(ValueRef::trusted(value).to_value())
    }

    /// Fails if a placeholder was not used.
    pub(crate) fn finish(self) -> Result<()> {
        check_used(NAMES, &self.names)?;
        check_used(VALUES, &self.values)
    }
}

fn entries<'a, T>(
    parameter: &str,
    sigil: char,
    members: Option<Members<'a>>,
    has_expressions: bool,
    decode: impl Fn(Raw<'a>) -> Result<T>,
) -> Result<Vec<Entry<'a, T>>> {
    let Some(members) = members else { return Ok(Vec::new()) };
    let invalid = |problem: &str| Error::validation(format!("{parameter} {problem}"));
    if !has_expressions {
        return Err(invalid("can only be specified when using expressions"));
    }
    if members.is_empty() {
        return Err(invalid("must not be empty"));
    }
    let entry = |(key, raw): (Cow<'a, str>, Raw<'a>)| {
        if key.len() > KEY_BYTES_MAX {
            let size = key.len();
            return Err(invalid(&format!(
                "contains invalid key: The expression attribute map contains a key that is too long; size of key: {size}"
            )));
        }
        let word = key.strip_prefix(sigil).filter(|word| !word.is_empty());
        if !word.is_some_and(|word| word.as_bytes().iter().all(is_word_byte)) {
            return Err(invalid(&format!("contains invalid key: Syntax error; key: \"{key}\"")));
        }
        match decode(raw) {
            Ok(value) => Ok(Entry { key, value, is_used: false }),
            Err(Error { exception: Exception::Validation, message, .. })
                if parameter == NAMES || raw.is_too_deep() =>
            {
                Err(invalid(&format!("contains invalid value: {message} for key {key}")))
            }
            Err(error) => Err(error),
        }
    };
    members.into_iter().map(entry).collect()
}

fn find<'e, T>(entries: &'e mut [Entry<'_, T>], key: &str) -> Option<&'e T> {
    let index = entries.binary_search_by(|entry| (*entry.key).cmp(key)).ok()?;
    entries[index].is_used = true;
    Some(&entries[index].value)
}

fn charge(total_bytes: &mut usize, bytes: usize) -> std::result::Result<(), String> {
    *total_bytes += bytes;
    match *total_bytes > EXPRESSION_VALUE_BYTES_MAX {
        true => Err("The substituted names and values exceed 2 MB".to_owned()),
        false => Ok(()),
    }
}

fn check_used<T>(parameter: &str, entries: &[Entry<'_, T>]) -> Result<()> {
    let unused: Vec<&str> =
        entries.iter().filter(|entry| !entry.is_used).map(|entry| &*entry.key).collect();
    if unused.is_empty() {
        return Ok(());
    }
    let keys = unused.join(", ");
    Err(Error::validation(format!(
        "Value provided in {parameter} unused in expressions: keys: {{{keys}}}"
    )))
}
