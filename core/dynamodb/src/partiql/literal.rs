//! The grammar of values.
//!
//! ```text
//!   value = "?" | 'text' | [ "+" | "-" ] number | TRUE | FALSE | NULL
//!         | "[" value, … "]" | "{" 'text' ":" value, … "}" | "<<" value, … ">>"
//! ```

use std::collections::BTreeSet;

use forebay_core::item::{Map, Number, Value};

use super::lexer::{Token, has_huge_exponent};
use super::parser::{Parser, parameter_count_mismatch};
use crate::error::{Error, Result};
use crate::expression::shown;
use crate::json::number;

/// What messages call the place of an attribute's value, or of an operand.
const ROOT: &str = "root";

impl Parser<'_> {
    pub(super) fn value(&mut self) -> Result<Value> {
        self.value_under(ROOT)
    }

    /// The VALUE of an INSERT.
    pub(super) fn item(&mut self) -> Result<Value> {
        if self.accept("{") { self.map(None) } else { self.value() }
    }

    /// `place` is the value's path, for messages.
    fn value_under(&mut self, place: &str) -> Result<Value> {
        if self.accept("[") {
            let mut places = (0..).map(|index| format!("{place}[{index}]"));
            let element =
                |parser: &mut Self| parser.value_under(&places.next().unwrap_or_default());
            self.list_until("]", element).map(Value::L)
        } else if self.accept("{") {
            self.map(Some(place))
        } else if self.accept("<<") {
            self.set(place)
        } else {
            self.scalar(place)?.ok_or_else(|| match self.peek(0) {
                Token::Word(word) if place == ROOT => self.unsupported(word, place),
                Token::Name(name) if place == ROOT => self.unsupported(name, place),
                _ => self.unsupported(self.kind(), place),
            })
        }
    }

    /// What DynamoDB calls the next token, for which [`Parser::scalar`] has no value.
    fn kind(&self) -> &'static str {
        match self.peek(1) {
            _ if self.is_at("MISSING") => "Missing",
            Token::Symbol("." | "[") => "Path",
            _ => "Id",
        }
    }

    fn unsupported(&self, what: &str, place: &str) -> Error {
        self.error_at(
            self.position,
            format_args!("Unsupported data type: {what} under key {place}"),
        )
    }

    /// None if a name or MISSING comes next.
    fn scalar(&mut self, place: &str) -> Result<Option<Value>> {
        let sign = ["+", "-"].into_iter().find(|sign| self.accept(sign));
        let value = match self.peek(0) {
            Token::Number(digits) => Value::N(literal_number(sign.unwrap_or(""), digits, place)?),
            _ if sign.is_some() => return Err(self.expected("a number")),
            Token::Text(text) => Value::S(text.clone()),
            Token::Symbol("?") => self.parameters.next().ok_or_else(parameter_count_mismatch)?,
            _ if self.is_at("TRUE") => Value::Bool(true),
            _ if self.is_at("FALSE") => Value::Bool(false),
            _ if self.is_at("NULL") => Value::Null,
            _ if self.is_at("MISSING") => return Ok(None),
            _ => return self.misplaced().map_or(Ok(None), Err),
        };
        self.advance();
        Ok(Some(value))
    }

    /// After its brace. An item has no `place`.
    fn map(&mut self, place: Option<&str>) -> Result<Value> {
        let mut map = Map::new();
        self.list_until("}", |parser| {
            let name = parser.map_key(place.unwrap_or(ROOT))?;
            parser.expect(":")?;
            // A name can be a large parameter, and each element below it copies the path.
            let path = place.map_or(ROOT.to_owned(), |it| format!("{it:.200}.{name:.200}"));
            let value = parser.value_under(&path)?;
            match map.insert(name.clone(), value) {
                Some(_) => Err(Error::validation(format!("A map repeats the name {name}"))),
                None => Ok(()),
            }
        })?;
        Ok(Value::M(map))
    }

    fn map_key(&mut self, place: &str) -> Result<String> {
        let start = self.position;
        let found = match self.scalar(place)? {
            Some(Value::S(name)) => return Ok(name),
            Some(Value::N(_)) => "INT",
            Some(other) => other.type_name(),
            None => self.kind(),
        };
        let problem = "Tuple keys must be of type String. Actual type:";
        Err(self.error_at(start, format_args!("{problem} {found} under {place}")))
    }

    /// After its opening brackets.
    fn set(&mut self, place: &str) -> Result<Value> {
        let first = self.position;
        let members = self.list_until(">>", |parser| {
            let start = parser.position;
            match parser.scalar(place)? {
                Some(member @ (Value::S(_) | Value::N(_) | Value::B(_))) => Ok(member),
                None if start > first => Err(parser.unsupported(parser.kind(), place)),
                _ => Err(parser.error_at(
                    start,
                    "Unsupported data type in Bag. DynamoDB only supports either numbers or strings in bags",
                )),
            }
        })?;
        set(&members)
    }
}

/// The error for a parameter with this JSON, given its error as an attribute value. DynamoDB's PartiQL reads numbers
/// with 32-bit exponents, so it words the errors of those at that limit differently.
pub(crate) fn parameter_error(json: &str, error: Error) -> Error {
    const NO_NUMBER: &str = "The parameter cannot be converted to a numeric value";
    let Some(text) =
        json.split('"').find(|it| number(it).is_err_and(|its| its.message == error.message))
    else {
        return error;
    };
    match text.split_once(['e', 'E']) {
        _ if text.is_empty() => Error::validation(NO_NUMBER),
        _ if has_huge_exponent(text) => Error::validation(format!("{NO_NUMBER}: {text}")),
        // Its magnitude wraps around.
        Some((_, exponent)) if exponent.parse() == Ok(i32::MAX) => {
            number("1e-999").err().unwrap_or(error)
        }
        _ => error,
    }
}

fn literal_number(sign: &str, digits: &str, place: &str) -> Result<Number> {
    let under = |problem: &str| Error::validation(format!("{problem} under {place}"));
    match number(&format!("{sign}{digits}")).map_err(|error| under(&error.message))? {
        zero if zero == Number::ZERO && sign == "-" && digits.contains('.') => {
            Err(under("Negative zero is not a number; write 0"))
        }
        number => Ok(number),
    }
}

fn set(members: &[Value]) -> Result<Value> {
    let mut set = match members.first() {
        None => return Err(Error::validation("Empty bags are not supported")),
        Some(Value::N(_)) => Value::Ns(BTreeSet::new()),
        Some(Value::B(_)) => Value::Bs(BTreeSet::new()),
        Some(_) => Value::Ss(BTreeSet::new()),
    };
    for member in members {
        let is_new = match (&mut set, member.clone()) {
            (Value::Ss(set), Value::S(text)) => set.insert(text),
            (Value::Ns(set), Value::N(number)) => set.insert(number),
            (Value::Bs(set), Value::B(bytes)) => set.insert(bytes),
            _ => {
                return Err(Error::validation(
                    "The members of a set must be all strings, all numbers or all binaries",
                ));
            }
        };
        if !is_new {
            let members = Vec::from_iter(members.iter().filter_map(shown)).join(", ");
            return Err(Error::invalid_parameter(format_args!(
                "Input collection [{members}] contains duplicates."
            )));
        }
    }
    Ok(set)
}
