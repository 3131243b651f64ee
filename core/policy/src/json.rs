//! JSON values that know their positions in the policy's text.

use std::fmt;

use serde::Deserialize;
use serde::de::{Deserializer, MapAccess, Visitor};
use serde_json::value::RawValue;

/// Why a policy is rejected, and where.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Invalid {
    /// The line, from 1.
    pub line: usize,
    /// The column, from 1.
    pub column: usize,
    /// What is wrong there.
    pub problem: String,
}

impl fmt::Display for Invalid {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "line {}, column {}: {}", self.line, self.column, self.problem)
    }
}

impl std::error::Error for Invalid {}

/// A value, and the document that it is a slice of.
#[derive(Clone, Copy)]
pub(crate) struct Json<'a> {
    document: &'a str,
    text: &'a str,
}

/// An object's member: its name, where that name is, and its value.
pub(crate) type Member<'a> = (String, Json<'a>, Json<'a>);

/// An object's members, with the repeated ones that a map would hide.
struct Members<'a>(Vec<(&'a RawValue, &'a RawValue)>);

impl<'de> Deserialize<'de> for Members<'de> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_map(Members(Vec::new()))
    }
}

impl<'de> Visitor<'de> for Members<'de> {
    type Value = Members<'de>;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("an object")
    }

    fn visit_map<A: MapAccess<'de>>(mut self, mut map: A) -> Result<Self, A::Error> {
        while let Some(member) = map.next_entry()? {
            self.0.push(member);
        }
        Ok(self)
    }
}

impl<'a> Json<'a> {
    pub(crate) fn parse(document: &'a str) -> Result<Json<'a>, Invalid> {
        match serde_json::from_str::<&RawValue>(document) {
            Ok(raw) => Ok(Json { document, text: raw.get() }),
            Err(error) => {
                let text = error.to_string();
                let problem =
                    format!("invalid JSON: {}", text.split(" at line ").next().unwrap_or(""));
                Err(Invalid { line: error.line().max(1), column: error.column().max(1), problem })
            }
        }
    }

    pub(crate) fn invalid(self, problem: impl Into<String>) -> Invalid {
        let before = &self.document[..self.text.as_ptr().addr() - self.document.as_ptr().addr()];
        let column = before.chars().rev().take_while(|it| *it != '\n').count() + 1;
        Invalid { line: before.matches('\n').count() + 1, column, problem: problem.into() }
    }

    fn part(self, raw: &'a RawValue) -> Json<'a> {
        Json { text: raw.get(), ..self }
    }

    pub(crate) fn members(self) -> Result<Vec<Member<'a>>, Invalid> {
        let Members(raw) =
            serde_json::from_str(self.text).map_err(|_| self.invalid("expected an object"))?;
        let mut members: Vec<Member<'a>> = Vec::new();
        for (at, value) in raw {
            let (at, value) = (self.part(at), self.part(value));
            let name = at.string()?;
            if members.iter().any(|(other, ..)| *other == name) {
                return Err(at.invalid(format!("{name} is repeated")));
            }
            members.push((name, at, value));
        }
        Ok(members)
    }

    /// The elements of a list. Any other value stands for the list of only itself.
    pub(crate) fn elements(self) -> Result<Vec<Json<'a>>, Invalid> {
        match serde_json::from_str::<Vec<&RawValue>>(self.text) {
            Ok(all) if all.is_empty() => Err(self.invalid("the list is empty")),
            Ok(all) => Ok(all.into_iter().map(|it| self.part(it)).collect()),
            Err(_) => Ok(vec![self]),
        }
    }

    pub(crate) fn string(self) -> Result<String, Invalid> {
        serde_json::from_str(self.text).map_err(|_| self.invalid("expected a string"))
    }

    /// A string, or the text of a number or a boolean.
    pub(crate) fn scalar(self) -> Result<String, Invalid> {
        match self.text.as_bytes().first() {
            Some(b't' | b'f' | b'-' | b'0'..=b'9') => Ok(self.text.to_owned()),
            _ => self.string(),
        }
    }
}
