//! The grammar of WHERE clauses.
//!
//! ```text
//!   condition = and { OR and }                and = not { AND not }               not = NOT not | predicate
//!   predicate = term [ comparator term | IS [ NOT ] ( MISSING | NULL | type )
//!                    | [ NOT ] BETWEEN term AND term | [ NOT ] IN ( "[" term, … "]" | "(" term, … ")" ) ]
//!   term      = path | value | function "(" term, … ")" | "(" condition ")"
//! ```

use forebay_core::expression::{Comparison, Operand, Path, ValueType};
use forebay_core::item::Value;

use super::lexer::Token;
use super::malformed;
use super::parser::{Parser, arguments, needs_path};
use crate::error::{Error, Result};
use crate::expression::{Node, check_bounds};

/// Bounds the depth of the tree. It is DynamoDB's limit for expressions.
const OPERATORS_MAX: usize = 300;
const COMPARISONS: [(&str, Comparison); 7] = [
    ("=", Comparison::Equal),
    ("<>", Comparison::NotEqual),
    ("!=", Comparison::NotEqual),
    ("<", Comparison::Less),
    ("<=", Comparison::LessOrEqual),
    (">", Comparison::Greater),
    (">=", Comparison::GreaterOrEqual),
];
const TYPES: [(&str, ValueType); 9] = [
    ("NULL", ValueType::Null),
    ("BOOLEAN", ValueType::Bool),
    ("BOOL", ValueType::Bool),
    ("BLOB", ValueType::B),
    ("STRING", ValueType::S),
    ("NUMERIC", ValueType::N),
    ("STRUCT", ValueType::M),
    ("TUPLE", ValueType::M),
    ("LIST", ValueType::L),
];

/// Parentheses and function calls can be either.
enum Term {
    Operand(Operand),
    Condition(Node),
}

impl Term {
    fn condition(self) -> Result<Node> {
        match self {
            Term::Condition(node) => Ok(node),
            Term::Operand(_) => {
                Err(Error::validation("WHERE needs a condition, not a value or a path"))
            }
        }
    }

    fn operand(self) -> Result<Operand> {
        match self {
            Term::Operand(operand) => Ok(operand),
            Term::Condition(_) => {
                Err(Error::validation("A condition can be compared only with TRUE or FALSE"))
            }
        }
    }
}

impl Parser<'_> {
    pub(super) fn where_clause(&mut self) -> Result<Option<Node>> {
        self.accept("WHERE").then(|| self.disjunction()?.condition()).transpose()
    }

    /// Fails if the statement ends after an infix operator.
    fn check_right_side(&self) -> Result<()> {
        match self.peek(0) {
            Token::End => Err(malformed("Missing right-hand side expression of infix operator")),
            _ => Ok(()),
        }
    }

    fn accept_operator(&mut self, keyword: &str) -> Result<bool> {
        let is_next = self.accept(keyword);
        if is_next && keyword != "NOT" {
            self.check_right_side()?;
        }
        self.operators += usize::from(is_next);
        match self.operators > OPERATORS_MAX {
            true => Err(Error::validation(format!(
                "The statement contains more than {OPERATORS_MAX} logical operators"
            ))),
            false => Ok(is_next),
        }
    }

    fn disjunction(&mut self) -> Result<Term> {
        let mut term = self.conjunction()?;
        while self.accept_operator("OR")? {
            term = Term::Condition(term.condition()?.or(self.conjunction()?.condition()?));
        }
        Ok(term)
    }

    fn conjunction(&mut self) -> Result<Term> {
        let mut term = self.negation()?;
        while self.accept_operator("AND")? {
            term = Term::Condition(term.condition()?.and(self.negation()?.condition()?));
        }
        Ok(term)
    }

    fn negation(&mut self) -> Result<Term> {
        if self.accept_operator("NOT")? {
            return Ok(Term::Condition(self.nested(Parser::negation)?.condition()?.negated()));
        }
        let left = self.term()?;
        self.predicate(left)
    }

    fn predicate(&mut self, left: Term) -> Result<Term> {
        if let Some((_, how)) = COMPARISONS.into_iter().find(|(symbol, _)| self.accept(symbol)) {
            self.check_right_side()?;
            return compare(left, how, self.term()?).map(Term::Condition);
        }
        let is_type_test = self.accept("IS");
        let is_negated = self.accept("NOT");
        let node = if is_type_test {
            self.type_test(left.operand()?)?
        } else if self.accept("BETWEEN") {
            self.between(left.operand()?)?
        } else if self.accept("IN") {
            self.choices(left.operand()?)?
        } else if is_negated {
            return Err(self.expected("BETWEEN or IN"));
        } else {
            let others = ["LIKE", "+", "-", "*", "/", "%", "||"];
            return match others.into_iter().find(|it| self.is_at(it)) {
                Some(operator) => Err(Error::validation(format!(
                    "A condition cannot use the operator {operator}"
                ))),
                None => Ok(left),
            };
        };
        Ok(Term::Condition(if is_negated { node.negated() } else { node }))
    }

    fn type_test(&mut self, operand: Operand) -> Result<Node> {
        if self.accept("MISSING") {
            return Ok(Node::Exists(path_of("IS MISSING", operand)?).negated());
        }
        match TYPES.into_iter().find(|(name, _)| self.accept(name)) {
            Some((_, is)) => Ok(Node::Type(operand, is)),
            None => Err(malformed("Expected type name")),
        }
    }

    fn between(&mut self, operand: Operand) -> Result<Node> {
        let low = self.operand()?;
        self.expect("AND")?;
        let high = self.operand()?;
        if let (Operand::Value(low), Operand::Value(high)) = (&low, &high) {
            check_bounds(low, high).map_err(Error::validation)?;
        }
        Ok(Node::Between(operand, Box::new([low, high])))
    }

    fn choices(&mut self, operand: Operand) -> Result<Node> {
        let close = if self.accept("(") { ")" } else { self.expect("[").map(|()| "]")? };
        Ok(Node::In(operand, self.list_until(close, Parser::operand)?))
    }

    fn operand(&mut self) -> Result<Operand> {
        self.term()?.operand()
    }

    fn term(&mut self) -> Result<Term> {
        let start = self.position;
        if self.accept("(") {
            let term = self.nested(Parser::disjunction)?;
            self.expect(")").map(|()| term)
        } else if let Some(name) = self.accept_function() {
            function(&name, self.list_until(")", Parser::operand)?)?
                .ok_or_else(|| self.unrecognized(start, &name))
        } else if self.is_at_name() {
            Ok(Term::Operand(Operand::Path(self.path()?)))
        } else {
            Ok(Term::Operand(Operand::Value(self.value()?)))
        }
    }
}

fn compare(left: Term, how: Comparison, right: Term) -> Result<Node> {
    match (left, right) {
        (Term::Condition(node), Term::Operand(Operand::Value(Value::Bool(truth))))
            if matches!(how, Comparison::Equal | Comparison::NotEqual) =>
        {
            Ok(if truth == (how == Comparison::Equal) { node } else { node.negated() })
        }
        (left, right) => Ok(Node::Compare(left.operand()?, how, right.operand()?)),
    }
}

/// None if there is no such function.
fn function(name: &str, given: Vec<Operand>) -> Result<Option<Term>> {
    let path = |given| arguments(name, given).and_then(|[operand]| path_of(name, operand));
    Ok(Some(Term::Condition(match name {
        "size" => return Ok(Some(Term::Operand(Operand::Size(path(given)?)))),
        "attribute_exists" => Node::Exists(path(given)?),
        "attribute_not_exists" => Node::Exists(path(given)?).negated(),
        "begins_with" => arguments(name, given).map(|[a, b]| Node::BeginsWith(a, b))?,
        "contains" => arguments(name, given).map(|[a, b]| Node::Contains(a, b))?,
        "attribute_type" => match arguments(name, given)? {
            [operand, Operand::Value(Value::S(is))] if let Some(is) = ValueType::named(&is) => {
                Node::Type(operand, is)
            }
            _ => {
                return Err(Error::validation(
                    "Invalid attribute type name found; valid types: { B,NULL,SS,BOOL,L,BS,N,NS,S,M }",
                ));
            }
        },
        _ => return Ok(None),
    })))
}

fn path_of(function: &str, operand: Operand) -> Result<Path> {
    if let Operand::Path(path) = operand { Ok(path) } else { Err(needs_path(function)) }
}
