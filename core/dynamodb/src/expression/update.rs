//! The grammar of update expressions.
//!
//! ```text
//!   update  = clause { clause }                       each kind of clause at most once
//!   clause  = SET path "=" value, … | REMOVE path, … | ADD path :value, … | DELETE path :value, …
//!   value   = "(" value ")" | operand [ ( "+" | "-" ) operand ]
//!   operand = path | :value | if_not_exists "(" path "," operand ")" | list_append "(" operand "," operand ")"
//!           | "(" operand ")"
//! ```

use forebay_core::expression::{Path, SetValue, Step, Update, UpdateExpression, UpdateOperand};
use forebay_core::item::Value;
use forebay_core::item::size::value_size_bytes;

use super::lexer::Class;
use super::parser::Parser;
use super::tree::{attribute_of, in_written_order};
use super::{Placeholders, compile_error};
use crate::error::Result;

const PARAMETER: &str = "UpdateExpression";

/// An update, and the top-level attributes that it changes.
#[derive(Clone, Debug)]
pub(crate) struct CompiledUpdate {
    pub(crate) update: Update,
    pub(crate) targets: Vec<String>,
    /// The top-level attributes whose values it reads.
    pub(crate) operands: Vec<String>,
    /// Empty for PartiQL, whose updates DynamoDB checks only by their results.
    pub(crate) given: Given,
}

/// What the request gives an update's SET and ADD actions.
#[derive(Clone, Debug, Default)]
pub(crate) struct Given {
    /// The size of the names in their targets, and of each value at each use.
    pub(crate) bytes: usize,
    pub(crate) assigned: Vec<Assigned>,
}

/// A top-level attribute that an update sets to a given value.
#[derive(Clone, Debug)]
pub(crate) struct Assigned {
    pub(crate) attribute: String,
    pub(crate) type_name: &'static str,
    /// It is an empty string or binary.
    pub(crate) is_empty: bool,
}

impl Given {
    pub(crate) fn set(&mut self, target: &Path, value: &SetValue) {
        fn bytes(operand: &UpdateOperand) -> usize {
            match operand {
                UpdateOperand::Path(_) => 0,
                UpdateOperand::Value(value) => value_size_bytes(value),
                UpdateOperand::IfNotExists(_, otherwise) => bytes(otherwise),
            }
        }
        self.bytes += name_bytes(target);
        self.bytes += match value {
            SetValue::Operand(operand) => bytes(operand),
            SetValue::Sum(a, b) | SetValue::Difference(a, b) | SetValue::ListAppend(a, b) => {
                bytes(a) + bytes(b)
            }
        };
        if let ([Step::Name(name)], SetValue::Operand(UpdateOperand::Value(value))) =
            (target.steps(), value)
        {
            let (type_name, is_empty) = (value.type_name(), value_size_bytes(value) == 0);
            self.assigned.push(Assigned { attribute: name.clone(), type_name, is_empty });
        }
    }

    pub(crate) fn add(&mut self, target: &Path, value: &Value) {
        self.bytes += name_bytes(target) + value_size_bytes(value);
    }
}

fn name_bytes(path: &Path) -> usize {
    path.steps().iter().map(|step| if let Step::Name(name) = step { name.len() } else { 0 }).sum()
}

impl CompiledUpdate {
    /// The top-level attributes that the update changes or reads.
    pub(crate) fn attributes(&self) -> impl Iterator<Item = &String> {
        self.targets.iter().chain(&self.operands)
    }

    /// `targets` are the paths of the actions, in the order in which `parameter` has them.
    pub(crate) fn new(
        parameter: &str,
        update: UpdateExpression,
        targets: &[Path],
        operands: Vec<String>,
    ) -> Result<CompiledUpdate> {
        let update = update
            .compile()
            .map_err(|error| compile_error(parameter, &in_written_order(error, targets)))?;
        let targets = targets.iter().map(|path| attribute_of(path).to_owned()).collect();
        Ok(CompiledUpdate { update, targets, operands, given: Given::default() })
    }
}

impl Default for CompiledUpdate {
    /// The update without actions, which only creates the item.
    fn default() -> CompiledUpdate {
        let update = UpdateExpression::new().compile().expect("an update may be empty");
        CompiledUpdate {
            update,
            targets: Vec::new(),
            operands: Vec::new(),
            given: Given::default(),
        }
    }
}

pub(crate) fn parse_update(
    text: &str,
    placeholders: &mut Placeholders<'_>,
) -> Result<CompiledUpdate> {
    let mut given = Given::default();
    let (update, targets) = Parser::run(PARAMETER, text, placeholders, |it| it.update(&mut given))?;
    let operands = std::mem::take(&mut placeholders.operands);
    Ok(CompiledUpdate { given, ..CompiledUpdate::new(PARAMETER, update, &targets, operands)? })
}

impl Parser<'_, '_> {
    fn update(&mut self, given: &mut Given) -> Result<(UpdateExpression, Vec<Path>)> {
        let (mut update, mut targets, mut clauses) =
            (UpdateExpression::new(), Vec::new(), Vec::new());
        while clauses.is_empty() || self.peek(0).class != Class::End {
            let clause = ["SET", "REMOVE", "ADD", "DELETE"].into_iter().find(|it| self.accept(it));
            let clause = clause.ok_or_else(|| self.syntax_error())?;
            if clauses.contains(&clause) {
                self.defer(format_args!(
                    "The \"{clause}\" section can only be used once in an update expression;"
                ));
            }
            clauses.push(clause);
            loop {
                let path = self.path()?;
                targets.push(path.clone());
                update = match clause {
                    "SET" => {
                        let value = self.expect("=").and_then(|()| self.set_value())?;
                        given.set(&path, &value);
                        update.set(path, value)
                    }
                    "REMOVE" => update.remove(path),
                    "ADD" => {
                        let value = self.value()?;
                        given.add(&path, &value);
                        update.add(path, value)
                    }
                    _ => update.delete(path, self.value()?),
                };
                if !self.accept(",") {
                    break;
                }
            }
        }
        Ok((update, targets))
    }

    fn set_value(&mut self) -> Result<SetValue> {
        if self.after_parentheses(0).is_some_and(|after| !matches!(after, "+" | "-")) {
            return self.parenthesized(Parser::set_value);
        }
        let left = self.set_operand()?;
        let combine = if self.accept_operator("+") {
            SetValue::Sum
        } else if self.accept_operator("-") {
            SetValue::Difference
        } else {
            return Ok(left);
        };
        let right = self.set_operand()?;
        Ok(combine(self.simple(left), self.simple(right)))
    }

    fn set_operand(&mut self) -> Result<SetValue> {
        if self.peek(0).text == "(" {
            return self.parenthesized(Parser::set_operand);
        }
        if self.peek(0).class == Class::ValuePlaceholder {
            return self.value().map(SetValue::from);
        }
        if !self.is_at_function() {
            let path = self.path()?;
            self.placeholders.operands.push(attribute_of(&path).to_owned());
            return Ok(path.into());
        }
        let (name, arguments) = self.function(Parser::set_operand)?;
        if !super::parser::UPDATE_FUNCTIONS.contains(&name) {
            self.defer(format_args!(
                "The function is not allowed in an update expression; function: {name}"
            ));
        }
        let arguments = self.arguments(name, arguments).map(|pair| pair.map(|it| self.simple(it)));
        Ok(match (name, arguments) {
            ("list_append", Some([first, second])) => SetValue::ListAppend(first, second),
            (_, Some([UpdateOperand::Path(path), otherwise])) => {
                UpdateOperand::if_not_exists(path, otherwise).into()
            }
            _ => {
                self.defer_needs_path(name);
                Value::Null.into()
            }
        })
    }

    /// DynamoDB allows `list_append` only as the whole value of a SET action.
    fn simple(&mut self, value: SetValue) -> UpdateOperand {
        let SetValue::Operand(operand) = value else {
            self.defer_misplaced("list_append");
            return Value::Null.into();
        };
        operand
    }
}
