//! The grammar of an UPDATE's actions.
//!
//! ```text
//!   actions  = clause { clause }                    clause = SET path "=" assigned, … | REMOVE path
//!   assigned = ( set_add | set_delete ) "(" path "," value ")" | sum
//!   sum      = operand [ ( "+" | "-" ) operand ]
//!   operand  = path | value | ( list_append | if_not_exists ) "(" sum "," sum ")" | "(" sum ")"
//! ```

use forebay_core::expression::{Path, SetValue, UpdateExpression, UpdateOperand};
use forebay_core::item::Value;

use super::PARAMETER;
use super::lexer::Token;
use super::parser::{Parser, arguments, needs_path};
use crate::error::{Error, Result};
use crate::expression::{CompiledUpdate, attribute_of};

impl Parser<'_> {
    pub(super) fn actions(&mut self) -> Result<CompiledUpdate> {
        let (mut update, mut targets) = (UpdateExpression::new(), Vec::new());
        while let Some(clause) = ["SET", "REMOVE"].into_iter().find(|it| self.accept(it)) {
            loop {
                let path = self.path()?;
                targets.push(path.clone());
                update = match clause {
                    "SET" => self.assignment(update, path)?,
                    _ => update.remove(path),
                };
                if clause == "REMOVE" || !self.accept(",") {
                    break;
                }
            }
        }
        if targets.is_empty() {
            return Err(self.expected("SET or REMOVE"));
        }
        CompiledUpdate::new(PARAMETER, update, &targets, std::mem::take(&mut self.operands))
    }

    fn assignment(&mut self, update: UpdateExpression, target: Path) -> Result<UpdateExpression> {
        self.expect("=")?;
        let is_call = *self.peek(1) == Token::Symbol("(");
        match ["SET_ADD", "SET_DELETE"].into_iter().find(|it| is_call && self.accept(it)) {
            Some(name @ "SET_ADD") => Ok(update.add(target.clone(), self.members(name, &target)?)),
            Some(name) => Ok(update.delete(target.clone(), self.members(name, &target)?)),
            None => Ok(update.set(target, self.sum()?)),
        }
    }

    /// The set that `set_add` or `set_delete` applies to its target.
    fn members(&mut self, function: &str, target: &Path) -> Result<Value> {
        let name_at = self.position - 1;
        self.expect("(")?;
        let first_at = self.position;
        let given = self.list_until(")", |parser| simple(parser.sum()?))?;
        let (position, problem) = match &given[..] {
            [UpdateOperand::Path(path), second] if path == target => match second {
                UpdateOperand::Value(set @ (Value::Ss(_) | Value::Ns(_) | Value::Bs(_))) => {
                    return Ok(set.clone());
                }
                _ => (
                    first_at,
                    format!("The second argument to {function} must be a value with type SET"),
                ),
            },
            [_, _] => (
                name_at,
                format!("The first argument to {function} must equal the assignment value"),
            ),
            _ => (name_at, format!("{function} must have exactly two arguments")),
        };
        Err(self.error_at(position, problem))
    }

    fn sum(&mut self) -> Result<SetValue> {
        let mut value = self.summand()?;
        loop {
            let operators = ["+", "-", "*", "/", "%", "||"];
            let combine = match operators.into_iter().find(|it| self.accept(it)) {
                None => return Ok(value),
                Some("+") => SetValue::Sum,
                Some("-") => SetValue::Difference,
                Some(operator) => {
                    return Err(Error::validation(format!(
                        "SET cannot use the operator {operator}"
                    )));
                }
            };
            value = combine(simple(value)?, simple(self.summand()?)?);
        }
    }

    fn summand(&mut self) -> Result<SetValue> {
        if self.accept("(") {
            let value = self.nested(Parser::sum)?;
            return self.expect(")").map(|()| value);
        }
        let start = self.position;
        let Some(name) = self.accept_function() else {
            if !self.is_at_name() {
                return Ok(self.value()?.into());
            }
            let path = self.path()?;
            self.operands.push(attribute_of(&path).to_owned());
            return Ok(path.into());
        };
        let given = self.list_until(")", |parser| simple(parser.sum()?))?;
        match &*name {
            "list_append" => arguments(&name, given).map(|[a, b]| SetValue::ListAppend(a, b)),
            "if_not_exists" => match arguments(&name, given)? {
                [UpdateOperand::Path(path), otherwise] => {
                    Ok(UpdateOperand::if_not_exists(path, otherwise).into())
                }
                _ => Err(needs_path(&name)),
            },
            _ => Err(self.unrecognized(start, &name)),
        }
    }
}

fn simple(value: SetValue) -> Result<UpdateOperand> {
    match value {
        SetValue::Operand(operand) => Ok(operand),
        _ => Err(Error::validation(
            "The result of +, - or list_append cannot be an operand in an update expression",
        )),
    }
}
