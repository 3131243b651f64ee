//! The parameters that expressions replaced: `Expected`, `KeyConditions`, `QueryFilter`, `ScanFilter`,
//! `AttributeUpdates` and `AttributesToGet`. They compile to the same programs as expressions do.
//!
//! Each is read in two steps, so that violated constraints are reported before invalid values.

use std::borrow::Cow;
use std::collections::BTreeSet;

use forebay_core::expression::{
    Comparison, IN_CHOICES_MAX, Operand, Path, Projection, SetValue, UpdateExpression,
    UpdateOperand,
};
use forebay_core::item::{Value, ValueRef};
use forebay_core::limits::{EXPRESSION_NODES_MAX, EXPRESSION_VALUE_BYTES_MAX};

use crate::error::{Error, Result};
use crate::expression::{CompiledUpdate, Given, Node, check_bounds, compile_error};
use crate::json::{Params, Raw, decode_value, parse};

const OPERATORS: [&str; 13] = [
    "IN",
    "NULL",
    "BETWEEN",
    "LT",
    "NOT_CONTAINS",
    "EQ",
    "GT",
    "NOT_NULL",
    "NE",
    "LE",
    "BEGINS_WITH",
    "GE",
    "CONTAINS",
];
const KEY_OPERATORS: [&str; 7] = ["EQ", "LE", "LT", "GE", "GT", "BEGINS_WITH", "BETWEEN"];

/// Reads a map from attribute names to objects.
fn by_attribute<'a, T>(
    params: &mut Params<'a>,
    parameter: &str,
    read: impl Fn(Cow<'a, str>, &mut Params<'a>) -> Result<T>,
) -> Result<Option<Vec<T>>> {
    let Some(entries) = params.map(parameter)? else { return Ok(None) };
    if entries.len() > EXPRESSION_NODES_MAX {
        return Err(Error::invalid_parameter(format_args!(
            "{parameter} has more than {EXPRESSION_NODES_MAX} entries"
        )));
    }
    check_names(entries.iter().map(|(name, _)| name.len()))?;
    let entry = |(name, raw): (Cow<'a, str>, Raw<'a>)| {
        if raw.is_null() {
            return Err(Error::invalid_parameter(format_args!(
                "{parameter} is null for Attribute: {name}"
            )));
        }
        let (first, rest) = parameter.split_at(1);
        let mut object =
            params.nested(format_args!("{}{rest}.{name}.member", first.to_lowercase()), raw)?;
        let entry = read(name, &mut object)?;
        object.reject_unread().map(|()| entry)
    };
    entries.into_iter().map(entry).collect::<Result<_>>().map(Some)
}

/// Checks the names' lengths. Their sum has the bound of substituted names, which keeps a native request within a frame.
fn check_names(lengths: impl Iterator<Item = usize> + Clone) -> Result<()> {
    if lengths.clone().any(|bytes| bytes == 0) {
        return Err(Error::invalid_parameter("Empty attribute name"));
    }
    match lengths.sum::<usize>() > EXPRESSION_VALUE_BYTES_MAX {
        true => Err(Error::invalid_parameter("The attribute names exceed 2 MB")),
        false => Ok(()),
    }
}

/// Decodes the values of one parameter, up to the size that a compiled expression holds.
#[derive(Default)]
struct Values {
    total_bytes: usize,
}

impl Values {
    fn decode(&mut self, raw: Raw<'_>) -> Result<Value> {
        let encoded = decode_value(raw)?;
        self.total_bytes += encoded.len();
        if self.total_bytes > EXPRESSION_VALUE_BYTES_MAX {
            return Err(Error::invalid_parameter("The attribute values exceed 2 MB"));
        }
        Ok(ValueRef::trusted(&encoded).to_value())
    }
}

/// One entry of `Expected`, `KeyConditions`, `QueryFilter` or `ScanFilter`.
#[derive(Debug)]
pub(crate) struct Test<'a> {
    attribute: Cow<'a, str>,
    operator: Option<&'static str>,
    operands: Option<Vec<Raw<'a>>>,
    /// It is an entry of `Expected`.
    is_expectation: bool,
    /// Only in `Expected`.
    value: Option<Raw<'a>>,
    /// Only in `Expected`.
    exists: Option<bool>,
}

pub(crate) fn read_tests<'a>(
    params: &mut Params<'a>,
    parameter: &str,
) -> Result<Option<Vec<Test<'a>>>> {
    by_attribute(params, parameter, |attribute, test| {
        let is_expectation = parameter == "Expected";
        let (value, exists) = match is_expectation {
            true => (test.raw("Value"), test.get("Exists")?),
            false => {
                test.require("ComparisonOperator");
                (None, None)
            }
        };
        let operator = test.choice("ComparisonOperator", &OPERATORS)?;
        let operands = test.list("AttributeValueList", 0..=usize::MAX)?;
        Ok(Test { attribute, operator, operands, is_expectation, value, exists })
    })
}

/// Joins the tests with the `ConditionalOperator`; None if there are none.
pub(crate) fn condition(tests: Vec<Test<'_>>, joiner: Option<&str>) -> Result<Option<Node>> {
    if joiner.is_some() && tests.len() < 2 {
        return Err(nothing_to_join());
    }
    let mut values = Values::default();
    let nodes = tests.into_iter().map(|test| test.node(&mut values)).collect::<Result<Vec<_>>>()?;
    Ok(nodes.into_iter().reduce(if joiner == Some("OR") { Node::or } else { Node::and }))
}

pub(crate) fn nothing_to_join() -> Error {
    Error::validation(
        "ConditionalOperator can only be used when Filter or Expected has two or more elements",
    )
}

pub(crate) fn key_condition(tests: Vec<Test<'_>>) -> Result<Node> {
    if tests.iter().any(|test| test.operator.is_some_and(|it| !KEY_OPERATORS.contains(&it))) {
        return Err(Error::validation(
            "Attempted conditional constraint is not an indexable operation",
        ));
    }
    condition(tests, None)?
        .ok_or_else(|| Error::validation("Conditions can be of length 1 or 2 only"))
}

impl Test<'_> {
    fn node(self, values: &mut Values) -> Result<Node> {
        let invalid = |problem: &str| {
            Err(Error::invalid_parameter(format_args!(
                "{problem} for Attribute: {}",
                self.attribute
            )))
        };
        let (operator, operands) = match (self.operator, self.operands, self.value, self.exists) {
            (_, Some(_), Some(_), _) => {
                return invalid("Value and AttributeValueList cannot be used together");
            }
            (Some(_), _, _, Some(_)) => {
                return invalid("Exists and ComparisonOperator cannot be used together");
            }
            (Some(operator), None, None, None)
                if self.is_expectation && !operator.ends_with("NULL") =>
            {
                return invalid(&format!(
                    "Value or AttributeValueList must be used with ComparisonOperator: {operator}"
                ));
            }
            (Some(operator), operands, value, None) => {
                (operator, operands.unwrap_or_else(|| Vec::from_iter(value)))
            }
            (None, Some(_), ..) => {
                return invalid("AttributeValueList can only be used with a ComparisonOperator");
            }
            (None, None, None, Some(false)) => ("NULL", Vec::new()),
            (None, None, Some(_), Some(false)) => {
                return invalid("Value cannot be used when Exists is false");
            }
            (None, None, Some(value), _) => ("EQ", vec![value]),
            (None, None, None, Some(true)) => {
                return invalid("Value must be provided when Exists is true");
            }
            (None, None, None, None) => {
                return invalid("Value must be provided when Exists is null");
            }
        };
        let operands = operands.into_iter().map(|raw| values.decode(raw)).collect::<Result<_>>()?;
        comparison(Path::attribute(self.attribute), operator, operands)
    }
}

fn comparison(path: Path, operator: &str, mut operands: Vec<Value>) -> Result<Node> {
    let (counts, types): (_, &[&str]) = match operator {
        "NULL" | "NOT_NULL" => (0..=0, &[]),
        "EQ" | "NE" => (1..=1, &[]),
        "BEGINS_WITH" => (1..=1, &["S", "B"]),
        "CONTAINS" | "NOT_CONTAINS" => (1..=1, &["S", "N", "B", "BOOL", "NULL"]),
        "BETWEEN" => (2..=2, &["S", "N", "B"]),
        "IN" => (1..=usize::MAX, &["S", "N", "B"]),
        _ => (1..=1, &["S", "N", "B"]),
    };
    if !counts.contains(&operands.len()) {
        return Err(Error::invalid_parameter(format_args!(
            "Invalid number of argument(s) for the {operator} ComparisonOperator"
        )));
    }
    for found in operands.iter().map(Value::type_name) {
        if !types.is_empty() && !types.contains(&found) {
            return Err(Error::invalid_parameter(format_args!(
                "ComparisonOperator {operator} is not valid for {found} AttributeValue type"
            )));
        }
        if found != operands[0].type_name() {
            return Err(Error::invalid_parameter(
                "AttributeValues inside AttributeValueList must be of same type",
            ));
        }
    }
    if operator == "BETWEEN" && check_bounds(&operands[0], &operands[1]).is_err() {
        return Err(Error::validation(
            "The BETWEEN condition was provided a range where the lower bound is greater than the upper bound",
        ));
    }
    let attribute = Operand::Path(path.clone());
    let mut next = || Operand::Value(operands.remove(0));
    Ok(match operator {
        "NULL" => Node::Exists(path).negated(),
        "NOT_NULL" => Node::Exists(path),
        "EQ" => Node::Compare(attribute, Comparison::Equal, next()),
        "NE" => Node::Compare(attribute, Comparison::NotEqual, next()),
        "LT" => Node::Compare(attribute, Comparison::Less, next()),
        "LE" => Node::Compare(attribute, Comparison::LessOrEqual, next()),
        "GT" => Node::Compare(attribute, Comparison::Greater, next()),
        "GE" => Node::Compare(attribute, Comparison::GreaterOrEqual, next()),
        "BEGINS_WITH" => Node::BeginsWith(attribute, next()),
        "CONTAINS" => Node::Contains(attribute, next()),
        // Unlike `NOT contains(…)`, it is false for a missing attribute.
        "NOT_CONTAINS" => Node::Exists(path).and(Node::Contains(attribute, next()).negated()),
        "BETWEEN" => Node::Between(attribute, Box::new([next(), next()])),
        _ if operands.len() <= IN_CHOICES_MAX => {
            Node::In(attribute, operands.into_iter().map(Operand::Value).collect())
        }
        // Only the IN of an expression is limited to 100 values. A set holds any number as one operand.
        _ => Node::Contains(Operand::Value(set_of(operands)), attribute),
    })
}

/// The set of these strings, numbers or binaries, which have one type.
fn set_of(members: Vec<Value>) -> Value {
    let (mut strings, mut numbers, mut binaries) =
        (BTreeSet::new(), BTreeSet::new(), BTreeSet::new());
    for member in members {
        match member {
            Value::S(it) => strings.insert(it),
            Value::N(it) => numbers.insert(it),
            Value::B(it) => binaries.insert(it),
            _ => unreachable!("the types were checked"),
        };
    }
    match (strings.is_empty(), numbers.is_empty()) {
        (false, _) => Value::Ss(strings),
        (_, false) => Value::Ns(numbers),
        _ => Value::Bs(binaries),
    }
}

/// One entry of `AttributeUpdates`.
#[derive(Debug)]
pub(crate) struct Action<'a> {
    attribute: Cow<'a, str>,
    verb: &'static str,
    value: Option<Raw<'a>>,
}

pub(crate) fn read_actions<'a>(params: &mut Params<'a>) -> Result<Option<Vec<Action<'a>>>> {
    by_attribute(params, "AttributeUpdates", |attribute, action| {
        let verb = action.choice("Action", &["ADD", "PUT", "DELETE"])?.unwrap_or("PUT");
        Ok(Action { attribute, verb, value: action.raw("Value") })
    })
}

pub(crate) fn update(actions: Vec<Action<'_>>) -> Result<CompiledUpdate> {
    let (mut update, mut targets, mut values) =
        (UpdateExpression::new(), Vec::new(), Values::default());
    let mut given = Given::default();
    for Action { attribute, verb, value } in actions {
        let path = Path::attribute(&*attribute);
        targets.push(attribute.into_owned());
        let value = value.map(|raw| values.decode(raw)).transpose()?;
        if let ("ADD", Some(value)) = (verb, &value) {
            given.add(&path, value);
        }
        update = match (verb, value) {
            ("PUT", Some(value)) => {
                let value = value.into();
                given.set(&path, &value);
                update.set(path, value)
            }
            ("DELETE", None) => update.remove(path),
            ("DELETE", Some(set @ (Value::Ss(_) | Value::Ns(_) | Value::Bs(_)))) => {
                update.delete(path, set)
            }
            ("ADD", Some(list @ Value::L(_))) => {
                let current = UpdateOperand::if_not_exists(path.clone(), Value::L(Vec::new()));
                update.set(path, SetValue::list_append(current, list))
            }
            ("ADD", Some(value @ (Value::N(_) | Value::Ss(_) | Value::Ns(_) | Value::Bs(_)))) => {
                update.add(path, value)
            }
            (_, None) => {
                return Err(Error::invalid_parameter(
                    "Only DELETE action is allowed when no attribute value is specified",
                ));
            }
            (_, Some(value)) => {
                let with_value = if verb == "DELETE" { " with value" } else { "" };
                return Err(Error::invalid_parameter(format_args!(
                    "{verb} action{with_value} is not supported for the type {}",
                    value.type_name()
                )));
            }
        };
    }
    let update = update.compile().map_err(|error| compile_error("AttributeUpdates", &error))?;
    Ok(CompiledUpdate { update, targets, operands: Vec::new(), given })
}

/// Compiles `AttributesToGet`.
pub(crate) fn projection(names: Vec<Raw<'_>>, attributes: &mut Vec<String>) -> Result<Projection> {
    let mut names = names.into_iter().map(parse).collect::<Result<Vec<String>>>()?;
    check_names(names.iter().map(String::len))?;
    names.sort_unstable();
    if let Some(pair) = names.windows(2).find(|pair| pair[0] == pair[1]) {
        return Err(Error::invalid_parameter(format_args!(
            "Duplicate value in attribute name: {}",
            pair[0]
        )));
    }
    attributes.clone_from(&names);
    Projection::new(names).map_err(|error| compile_error("AttributesToGet", &error))
}
