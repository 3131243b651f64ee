//! The key condition of a Query: checked for its form first, and for the key schema once the table is known.

use forebay_core::expression::{Comparison, Operand, Operator, SortKeyCondition, Step};
use forebay_core::item::Value;
use forebay_core::key::KeyPart;
use forebay_core::table::{KEY_PART_ATTRIBUTES_MAX, KeyAttribute};

use super::Node;
use crate::error::{Error, Result};
use crate::operations::check_key_bytes;

const ORDERED_TYPES: [&str; 3] = ["S", "N", "B"];

#[derive(Clone, Debug)]
enum Test {
    Compare(Comparison, Value),
    Between(Value, Value),
    BeginsWith(Value),
}

/// Tests, each of another attribute.
#[derive(Clone, Debug)]
pub(crate) struct KeyCondition(Vec<(String, Test)>);

impl KeyCondition {
    pub(crate) fn new(node: Node) -> Result<KeyCondition> {
        let (mut pending, mut tests) = (vec![node], Vec::<(String, Test)>::new());
        while let Some(node) = pending.pop() {
            if let Node::And(nodes) = node {
                pending.extend(*nodes);
                continue;
            }
            let (name, test) = test_of(node)?;
            if tests.iter().any(|(other, _)| *other == name) {
                return Err(Error::validation(
                    "Invalid KeyConditionExpression: KeyConditionExpressions must only contain one condition per key",
                ));
            }
            tests.push((name, test));
        }
        if tests.len() > 2 * KEY_PART_ATTRIBUTES_MAX {
            return Err(not_supported());
        }
        Ok(KeyCondition(tests))
    }

    /// The value that the condition requires of an attribute.
    pub(crate) fn equal_value(&self, attribute: &str) -> Option<&Value> {
        self.0.iter().find_map(|(name, test)| match test {
            Test::Compare(Comparison::Equal, value) if name == attribute => Some(value),
            _ => None,
        })
    }

    /// Fails if it has more tests than a key of single attributes allows.
    pub(crate) fn check_at_most_two(&self) -> Result<()> {
        match self.0.len() > 2 {
            true => Err(Error::validation("Conditions can be of length 1 or 2 only")),
            false => Ok(()),
        }
    }

    /// In key form: the values of all partition attributes and of the sort attributes before the last tested one, and
    /// the range of that one.
    pub(crate) fn bind(
        &self,
        partition: &[KeyAttribute],
        sort: &[KeyAttribute],
    ) -> Result<(Vec<Vec<u8>>, Option<SortKeyCondition>)> {
        let (conditions, keys) = (self.0.len(), partition.len() + sort.len());
        if conditions > keys.max(2) {
            return Err(Error::validation(format!(
                "The number of query conditions ({conditions}) exceeds the number of key attributes defined in the \
                 schema ({keys})"
            )));
        }
        let test = |key: &KeyAttribute| {
            let found = self.0.iter().find(|(name, _)| *name == key.name).map(|(_, test)| test);
            let missed = || format!("Query condition missed key schema element: {}", key.name);
            found.ok_or_else(|| Error::validation(missed()))
        };
        let mut equal = Vec::new();
        for key in partition {
            let Test::Compare(Comparison::Equal, value) = test(key)? else {
                return Err(not_supported());
            };
            equal.push(key_bytes(key, KeyPart::Partition, value)?);
        }
        let is_tested = |key: &KeyAttribute| self.0.iter().any(|(name, _)| *name == key.name);
        let tested = sort.iter().filter(|key| is_tested(key)).count();
        if partition.len() + tested < self.0.len() {
            // One test is of an attribute outside the key.
            return Err(sort.iter().find_map(|key| test(key).err()).unwrap_or_else(not_supported));
        }
        let Some(last) = sort.iter().rposition(is_tested) else { return Ok((equal, None)) };
        let (before, sort, mut lacking) = (&sort[..last], &sort[last], Vec::new());
        for key in before {
            match test(key) {
                Ok(Test::Compare(Comparison::Equal, value)) => {
                    equal.push(key_bytes(key, KeyPart::Sort, value)?)
                }
                _ => lacking.push(key.name.as_str()),
            }
        }
        if !lacking.is_empty() {
            return Err(Error::validation(format!(
                "RANGE key attributes {} must have equality conditions specified in the query because a condition is \
                 present on key attribute {}",
                lacking.join(", "),
                sort.name
            )));
        }
        let bytes = |value| key_bytes(sort, KeyPart::Sort, value);
        let range = match test(sort)? {
            Test::Compare(Comparison::Equal, value) => SortKeyCondition::Equal(bytes(value)?),
            Test::Compare(Comparison::Less, value) => SortKeyCondition::Less(bytes(value)?),
            Test::Compare(Comparison::LessOrEqual, value) => {
                SortKeyCondition::LessOrEqual(bytes(value)?)
            }
            Test::Compare(Comparison::Greater, value) => SortKeyCondition::Greater(bytes(value)?),
            Test::Compare(Comparison::GreaterOrEqual, value) => {
                SortKeyCondition::GreaterOrEqual(bytes(value)?)
            }
            Test::Compare(Comparison::NotEqual, _) => return Err(not_supported()),
            Test::Between(low, high) => SortKeyCondition::Between(bytes(low)?, bytes(high)?),
            Test::BeginsWith(prefix) => SortKeyCondition::BeginsWith(bytes(prefix)?),
        };
        Ok((equal, Some(range)))
    }
}

fn test_of(node: Node) -> Result<(String, Test)> {
    let invalid = |operator: &str| {
        Err(Error::validation(format!(
            "Invalid operator used in KeyConditionExpression: {operator}"
        )))
    };
    let (key, test) = match node {
        Node::Compare(_, Comparison::NotEqual, _) => return invalid("<>"),
        Node::Compare(value @ Operand::Value(_), how, key) => {
            (key, Test::Compare(mirrored(how), compared(value, how)?))
        }
        Node::Compare(key, how, value) => (key, Test::Compare(how, compared(value, how)?)),
        Node::Between(key, bounds) => {
            let [low, high] = *bounds;
            let bound = |bound| typed_constant(bound, Operator::Between, &ORDERED_TYPES);
            (key, Test::Between(bound(low)?, bound(high)?))
        }
        Node::BeginsWith(key, prefix) => {
            (key, Test::BeginsWith(typed_constant(prefix, Operator::BeginsWith, &["S", "B"])?))
        }
        Node::Not(node) if matches!(*node, Node::Exists(_)) => {
            return invalid("attribute_not_exists");
        }
        Node::Not(_) => return invalid("NOT"),
        Node::Or(_) => return invalid("OR"),
        Node::In(..) => return invalid("IN"),
        Node::Exists(_) => return invalid("attribute_exists"),
        Node::Type(..) => return invalid("attribute_type"),
        Node::Contains(..) => return invalid("contains"),
        Node::And(_) => unreachable!("the caller splits conjunctions"),
    };
    match &key {
        Operand::Path(path) if let [Step::Name(name)] = path.steps() => Ok((name.clone(), test)),
        Operand::Path(_) => Err(Error::validation(
            "KeyConditionExpressions cannot have conditions on nested attributes",
        )),
        Operand::Size(_) => invalid("size"),
        Operand::Value(_) => Err(Error::validation(
            "Invalid condition in KeyConditionExpression: No key attribute specified",
        )),
    }
}

fn constant(operand: Operand) -> Result<Value> {
    match operand {
        Operand::Value(value) => Ok(value),
        _ => Err(Error::validation(
            "Invalid condition in KeyConditionExpression: Multiple attribute names used in one condition",
        )),
    }
}

fn compared(operand: Operand, how: Comparison) -> Result<Value> {
    let operator = match how {
        Comparison::Equal | Comparison::NotEqual => return constant(operand),
        Comparison::Less => Operator::Less,
        Comparison::LessOrEqual => Operator::LessOrEqual,
        Comparison::Greater => Operator::Greater,
        Comparison::GreaterOrEqual => Operator::GreaterOrEqual,
    };
    typed_constant(operand, operator, &ORDERED_TYPES)
}

fn typed_constant(operand: Operand, operator: Operator, types: &[&str]) -> Result<Value> {
    match constant(operand)? {
        value if types.contains(&value.type_name()) => Ok(value),
        other => Err(Error::validation(format!(
            "Invalid KeyConditionExpression: Incorrect operand type for operator or function; operator or \
             function: {operator}, operand type: {}",
            other.type_name()
        ))),
    }
}

/// The comparison with its operands swapped.
pub(crate) fn mirrored(comparison: Comparison) -> Comparison {
    match comparison {
        Comparison::Less => Comparison::Greater,
        Comparison::LessOrEqual => Comparison::GreaterOrEqual,
        Comparison::Greater => Comparison::Less,
        Comparison::GreaterOrEqual => Comparison::LessOrEqual,
        symmetric => symmetric,
    }
}

pub(crate) fn key_bytes(key: &KeyAttribute, part: KeyPart, value: &Value) -> Result<Vec<u8>> {
    let bytes = match value {
        _ if value.type_name() != key.key_type.name() => {
            return Err(Error::invalid_parameter(
                "Condition parameter type does not match schema type",
            ));
        }
        Value::S(text) => text.as_bytes(),
        Value::N(number) => number.as_bytes(),
        Value::B(bytes) => bytes,
        _ => unreachable!("keys have no other types"),
    };
    check_key_bytes(key, part, bytes).map(|()| bytes.to_vec())
}

fn not_supported() -> Error {
    Error::validation("Query key condition not supported")
}
