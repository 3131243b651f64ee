//! The syntax tree of a condition, which both the parser and the legacy parameters produce.

use std::cmp::Ordering;

use base64::prelude::{BASE64_STANDARD, Engine as _};
use forebay_core::expression::{
    Comparison, Condition, ConditionExpression, ExpressionError, Operand, Operator, Path, Step,
    ValueType,
};
use forebay_core::item::Value;

use crate::error::{Error, Result, capitalized};

/// A condition with its placeholders substituted. The parser's limits bound its depth.
#[derive(Clone, Debug)]
pub(crate) enum Node {
    And(Box<[Node; 2]>),
    Or(Box<[Node; 2]>),
    Not(Box<Node>),
    Compare(Operand, Comparison, Operand),
    Between(Operand, Box<[Operand; 2]>),
    In(Operand, Vec<Operand>),
    Exists(Path),
    Type(Operand, ValueType),
    BeginsWith(Operand, Operand),
    Contains(Operand, Operand),
}

impl Node {
    pub(crate) fn and(self, other: Node) -> Node {
        Node::And(Box::new([self, other]))
    }

    pub(crate) fn or(self, other: Node) -> Node {
        Node::Or(Box::new([self, other]))
    }

    pub(crate) fn negated(self) -> Node {
        Node::Not(Box::new(self))
    }

    /// Compiles the condition, and appends the top-level attributes that it reads to `attributes`.
    pub(crate) fn compile(
        self,
        parameter: &str,
        attributes: &mut Vec<String>,
    ) -> Result<Condition> {
        self.lower(attributes).compile().map_err(|error| compile_error(parameter, &error))
    }

    /// The top-level attributes that the condition reads.
    pub(crate) fn attributes(&self) -> Vec<String> {
        let mut attributes = Vec::new();
        self.clone().lower(&mut attributes);
        attributes
    }

    fn lower(self, attributes: &mut Vec<String>) -> ConditionExpression {
        match self {
            Node::And(nodes) => {
                let [left, right] = nodes.map(|node| node.lower(attributes));
                left.and(right)
            }
            Node::Or(nodes) => {
                let [left, right] = nodes.map(|node| node.lower(attributes));
                left.or(right)
            }
            Node::Not(node) => node.lower(attributes).not(),
            predicate => predicate.lower_predicate(attributes),
        }
    }

    /// Apart from [`Node::lower`], whose stack frame should be small.
    #[inline(never)]
    fn lower_predicate(self, attributes: &mut Vec<String>) -> ConditionExpression {
        let mut read = |operand: Operand| {
            if let Operand::Path(path) | Operand::Size(path) = &operand {
                attributes.push(attribute_of(path).to_owned());
            }
            operand
        };
        match self {
            Node::Compare(left, how, right) => {
                ConditionExpression::compare(read(left), how, read(right))
            }
            Node::Between(operand, bounds) => {
                let [low, high] = bounds.map(&mut read);
                ConditionExpression::between(read(operand), low, high)
            }
            Node::In(operand, choices) => {
                ConditionExpression::is_in(read(operand), choices.into_iter().map(read))
            }
            Node::Exists(path) => {
                attributes.push(attribute_of(&path).to_owned());
                ConditionExpression::exists(path)
            }
            Node::Type(operand, is) => ConditionExpression::attribute_type(read(operand), is),
            Node::BeginsWith(operand, prefix) => {
                ConditionExpression::begins_with(read(operand), read(prefix))
            }
            Node::Contains(operand, part) => {
                ConditionExpression::contains(read(operand), read(part))
            }
            Node::And(_) | Node::Or(_) | Node::Not(_) => unreachable!("the caller lowers these"),
        }
    }
}

/// The top-level attribute that a path begins with.
pub(crate) fn attribute_of(path: &Path) -> &str {
    match path.steps().first() {
        Some(Step::Name(name)) => name,
        _ => unreachable!("a path is built from an attribute"),
    }
}

/// Checks the constant bounds of a BETWEEN. The error is DynamoDB's message.
pub(crate) fn check_bounds(low: &Value, high: &Value) -> std::result::Result<(), String> {
    let order = match (low, high) {
        (Value::S(low), Value::S(high)) => Some(low.cmp(high)),
        (Value::N(low), Value::N(high)) => Some(low.cmp(high)),
        (Value::B(low), Value::B(high)) => Some(low.cmp(high)),
        _ => None,
    };
    let rule = match (order, shown(low), shown(high)) {
        (Some(Ordering::Greater), ..) => "upper bound to be greater than or equal to lower bound",
        (None, Some(_), Some(_)) => "same data type for lower and upper bounds",
        // The builder rejects types that have no order.
        _ => return Ok(()),
    };
    let [low, high] = [low, high].map(|bound| {
        format!("AttributeValue: {{{}:{}}}", bound.type_name(), shown(bound).unwrap_or_default())
    });
    Err(format!(
        "The BETWEEN operator requires {rule}; lower bound operand: {low}, upper bound operand: {high}"
    ))
}

pub(crate) fn shown(value: &Value) -> Option<String> {
    match value {
        Value::S(text) => Some(text.clone()),
        Value::N(number) => Some(number.to_string()),
        Value::B(bytes) => Some(BASE64_STANDARD.encode(bytes)),
        _ => None,
    }
}

/// Makes an error about two of `paths` name them in the expression's order. The builder sorts them.
pub(super) fn in_written_order(mut error: ExpressionError, paths: &[Path]) -> ExpressionError {
    if let ExpressionError::PathsOverlap { first, second }
    | ExpressionError::PathsConflict { first, second } = &mut error
    {
        let earlier = paths.iter().map(shown_path).find(|path| path == first || path == second);
        if earlier.as_ref() == Some(second) {
            std::mem::swap(first, second);
        }
    }
    error
}

/// As messages print it: `[a, b, [0]]`.
pub(crate) fn shown_path(path: &Path) -> String {
    let step = |step: &Step| match step {
        Step::Name(name) => name.clone(),
        Step::Index(index) => format!("[{index}]"),
    };
    format!("[{}]", path.steps().iter().map(step).collect::<Vec<_>>().join(", "))
}

/// The exception for what the core crate's builder rejects.
pub(crate) fn compile_error(parameter: &str, error: &ExpressionError) -> Error {
    let problem = match error {
        ExpressionError::IncorrectOperandType {
            operator: operator @ (Operator::Add | Operator::Delete),
            operand,
        } => {
            let operand = match operand {
                ValueType::S => "STRING",
                ValueType::N => "NUMBER",
                ValueType::B => "Binary",
                ValueType::Bool => "BOOL",
                ValueType::Null => "NULL",
                ValueType::M => "MAP",
                _ => "LIST",
            };
            format!(
                "Incorrect operand type for operator or function; operator: {operator}, operand type: {operand}, \
                 typeSet: ALLOWED_FOR_{operator}_OPERAND"
            )
        }
        ExpressionError::PathTooDeep { found, .. } => {
            format!("The document path has too many nesting levels; nesting levels: {found}")
        }
        ExpressionError::OperandsNotDistinct { operator, operand } => format!(
            "The first operand must be distinct from the remaining operands for this operator or function; \
             operator: {operator}, first operand: {operand}"
        ),
        error => capitalized(error),
    };
    match parameter {
        "" => Error::validation(problem),
        _ => Error::validation(format!("Invalid {parameter}: {problem}")),
    }
}
