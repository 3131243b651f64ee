//! Finds attribute values of the wrong JSON type, anywhere in a request. DynamoDB reports them before any other fault,
//! whereas the operations decode values last, and stop at the first invalid one.

use std::borrow::Cow;

use super::decode::binary;
use super::{Raw, parse};
use crate::error::Result;

/// Bounds the recursion. A deeper value is invalid for its depth.
const DEPTH_MAX: usize = 128;

/// Fails with the `SerializationException` for the first such value.
pub(crate) fn check_value_types(body: Raw<'_>) -> Result<()> {
    Shape::Parameters.check(body, DEPTH_MAX)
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

impl Shape {
    fn check(self, raw: Raw<'_>, depth: usize) -> Result<()> {
        let Some(depth) = depth.checked_sub(1).filter(|_| !raw.is_null()) else { return Ok(()) };
        let each = |element: Shape| raw.list()?.try_for_each(|it| element.check(it, depth));
        let mut members = match self {
            Shape::Any => return Ok(()),
            Shape::Flag => return parse::<bool>(raw).map(drop),
            Shape::Text => return parse::<Cow<'_, str>>(raw).map(drop),
            Shape::Binary => return binary(raw, &mut Vec::new()).map(drop),
            Shape::List(element) => return each(*element),
            Shape::Parameters if raw.first() == b'[' => return each(self),
            Shape::Value => raw.element()?,
            Shape::Parameters | Shape::Map(_) => raw.object()?,
        };
        while let Some((name, value)) = members.next_member() {
            let shape = match self {
                Shape::Map(member) => *member,
                Shape::Value => value_member(&name.string()?),
                _ => parameter(&name.string()?),
            };
            shape.check(value, depth)?;
        }
        Ok(())
    }
}
