//! Finds attribute values of the wrong JSON type, anywhere in a request. DynamoDB reports them before any other fault,
//! whereas the operations decode values last, and stop at the first invalid one.

use std::fmt;

use serde::de::{
    self, Deserialize, DeserializeSeed, Deserializer, IgnoredAny, MapAccess, SeqAccess, Unexpected,
};

use super::decode::binary;
use super::params::Text;
use crate::error::{Error, Result};

/// Fails with the `SerializationException` for the first such value.
pub(crate) fn check_value_types(body: &[u8]) -> Result<()> {
    match Shape::Parameters.deserialize(&mut serde_json::Deserializer::from_slice(body)) {
        // Too deep a value is another kind of error.
        Err(error) if error.is_data() => Err(Error::serialization(error)),
        _ => Ok(()),
    }
}

/// What a JSON value must be, unless it is null.
#[derive(Clone, Copy)]
enum Shape {
    /// An object of parameters, or a list of such objects.
    Parameters,
    Value,
    Map(&'static Shape),
    List(&'static Shape),
    Text,
    Binary,
    Flag,
    Any,
}

fn parameter(name: &str) -> Shape {
    match name {
        "Item" | "Key" | "ExclusiveStartKey" | "ExpressionAttributeValues" => {
            Shape::Map(&Shape::Value)
        }
        "Keys" => Shape::List(&Shape::Map(&Shape::Value)),
        "Value" => Shape::Value,
        "AttributeValueList" | "Parameters" => Shape::List(&Shape::Value),
        "ExpressionAttributeNames" => Shape::Map(&Shape::Text),
        "AttributesToGet" => Shape::List(&Shape::Text),
        "RequestItems" | "AttributeUpdates" | "Expected" | "KeyConditions" | "QueryFilter"
        | "ScanFilter" => Shape::Map(&Shape::Parameters),
        "TransactItems" | "TransactStatements" | "Statements" | "PutRequest" | "DeleteRequest"
        | "Get" | "Put" | "Update" | "Delete" | "ConditionCheck" => Shape::Parameters,
        _ => Shape::Any,
    }
}

fn value_member(name: &str) -> Shape {
    match name {
        "S" | "N" => Shape::Text,
        "B" => Shape::Binary,
        "BOOL" | "NULL" => Shape::Flag,
        "SS" | "NS" => Shape::List(&Shape::Text),
        "BS" => Shape::List(&Shape::Binary),
        "L" => Shape::List(&Shape::Value),
        "M" => Shape::Map(&Shape::Value),
        _ => Shape::Any,
    }
}

impl<'a> DeserializeSeed<'a> for Shape {
    type Value = ();

    fn deserialize<D: Deserializer<'a>>(self, reader: D) -> std::result::Result<(), D::Error> {
        match self {
            Shape::Any => IgnoredAny::deserialize(reader).map(drop),
            Shape::Flag => Option::<bool>::deserialize(reader).map(drop),
            Shape::Text => Option::<Text<'a>>::deserialize(reader).map(drop),
            Shape::Binary => Option::<Text<'a>>::deserialize(reader)?.map_or(Ok(()), |text| {
                binary(&text.0, &mut Vec::new())
                    .map(drop)
                    .map_err(|error| de::Error::custom(error.message))
            }),
            _ => reader.deserialize_any(self),
        }
    }
}

impl<'a> de::Visitor<'a> for Shape {
    type Value = ();

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Shape::Value => "an AttributeValue",
            Shape::List(_) => "a list",
            _ => "an object",
        })
    }

    fn visit_unit<E: de::Error>(self) -> std::result::Result<(), E> {
        Ok(())
    }

    fn visit_map<A: MapAccess<'a>>(self, mut map: A) -> std::result::Result<(), A::Error> {
        if let Shape::List(_) = self {
            return Err(de::Error::invalid_type(Unexpected::Map, &self));
        }
        while let Some(Text(name)) = map.next_key()? {
            map.next_value_seed(match self {
                Shape::Map(member) => *member,
                Shape::Value => value_member(&name),
                _ => parameter(&name),
            })?;
        }
        Ok(())
    }

    fn visit_seq<A: SeqAccess<'a>>(self, mut list: A) -> std::result::Result<(), A::Error> {
        let element = match self {
            Shape::List(element) => *element,
            Shape::Parameters => self,
            _ => return Err(de::Error::invalid_type(Unexpected::Seq, &self)),
        };
        while list.next_element_seed(element)?.is_some() {}
        Ok(())
    }
}
