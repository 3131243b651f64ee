//! Reads a JSON value as the type that a request needs there, as loosely as DynamoDB does, and with its messages.

use std::borrow::Cow;

use super::Raw;
use super::document::Contents;
use crate::error::{Error, Result};

/// A type of the API's parameters.
pub(crate) trait FromJson<'a>: Sized {
    fn from_json(raw: Raw<'a>) -> Result<Self>;
}

pub(crate) fn parse<'a, T: FromJson<'a>>(raw: Raw<'a>) -> Result<T> {
    T::from_json(raw)
}

impl<'a> FromJson<'a> for Cow<'a, str> {
    #[inline]
    fn from_json(raw: Raw<'a>) -> Result<Self> {
        if raw.first() == b'"' { raw.string() } else { Err(raw.mismatch("String")) }
    }
}

impl FromJson<'_> for String {
    fn from_json(raw: Raw<'_>) -> Result<String> {
        Cow::from_json(raw).map(Cow::into_owned)
    }
}

impl FromJson<'_> for bool {
    fn from_json(raw: Raw<'_>) -> Result<bool> {
        match raw.first() {
            b't' => Ok(true),
            b'f' => Ok(false),
            b'"' => (raw.string()?.to_ascii_lowercase().parse())
                .map_err(|_| Error::serialization("Unexpected token received from parser")),
            _ => Err(raw.mismatch("Boolean")),
        }
    }
}

/// A fraction is dropped, and a number beyond 64 bits becomes the nearest that fits.
impl FromJson<'_> for i64 {
    fn from_json(raw: Raw<'_>) -> Result<i64> {
        let exact = raw.is_number().then(|| raw.get().parse().ok()).flatten();
        exact.map_or_else(|| raw.float("Integer").map(|it| it as i64), Ok)
    }
}

/// A timestamp in seconds.
impl FromJson<'_> for f64 {
    fn from_json(raw: Raw<'_>) -> Result<f64> {
        raw.float("Date")
    }
}

impl<'a, T: FromJson<'a>> FromJson<'a> for Vec<T> {
    fn from_json(raw: Raw<'a>) -> Result<Vec<T>> {
        raw.list()?.map(parse).collect()
    }
}

impl FromJson<'_> for serde_json::Value {
    fn from_json(raw: Raw<'_>) -> Result<Self> {
        serde_json::from_str(raw.get()).map_err(Error::serialization)
    }
}

impl<'a> Raw<'a> {
    fn is_number(self) -> bool {
        matches!(self.first(), b'-' | b'0'..=b'9')
    }

    fn float(self, wanted: &str) -> Result<f64> {
        self.get().parse().map_err(|_| self.mismatch(wanted))
    }

    #[inline]
    pub(super) fn list(self) -> Result<Contents<'a>> {
        if self.first() == b'[' { Ok(self.contents()) } else { Err(self.misplaced("field type")) }
    }

    /// An object that is the value of a named member.
    #[inline]
    pub(super) fn object(self) -> Result<Contents<'a>> {
        if self.first() == b'{' { Ok(self.contents()) } else { Err(self.misplaced("field type")) }
    }

    /// An object that is an element of a list or a map.
    #[inline]
    pub(super) fn element(self) -> Result<Contents<'a>> {
        match self.first() {
            b'{' => Ok(self.contents()),
            _ => Err(self.misplaced("value type in payload")),
        }
    }

    /// The text of a binary value.
    pub(super) fn base64(self) -> Result<Cow<'a, str>> {
        match self.first() {
            b'"' => self.string(),
            b'{' | b'[' => Err(self.mismatch("")),
            _ => Err(Error::serialization("only base-64-encoded strings are convertible to bytes")),
        }
    }

    /// The error for a value that should be a scalar of the type `wanted`.
    #[cold]
    fn mismatch(self, wanted: &str) -> Error {
        let found = match self.first() {
            b'{' | b'[' => return self.misplaced(""),
            b'"' => "STRING",
            b't' => "TRUE",
            b'f' => "FALSE",
            b'n' => "NULL",
            _ if self.get().contains(['.', 'e', 'E']) => "DECIMAL",
            _ => "NUMBER",
        };
        Error::serialization(format_args!("{found}_VALUE cannot be converted to {wanted}"))
    }

    #[cold]
    fn misplaced(self, scalar: &str) -> Error {
        match self.first() {
            b'{' => Error::serialization("Start of structure or map found where not expected"),
            b'[' => Error::serialization("Start of list found where not expected"),
            _ => Error::serialization(format_args!("Unexpected {scalar}")),
        }
    }
}
