//! Updates: SET, REMOVE, ADD and DELETE, applied to an encoded item in one pass.
//!
//! Actions are sorted by their target path, as attributes are by name, so applying them is a merge:
//!
//! ```text
//!   item before   a ----------> b ---------> d -----------> e
//!   actions            b = 5          c = 1    d[2].x = 7
//!   item after    a (copied)    b (new)      c (new)   d (spliced)   e (copied)
//! ```
//!
//! Untouched attributes are copied as encoded bytes, and a new value for a whole attribute is written
//! straight from its operand. Inside a map or list, the bytes between two targets are copied as one run.
//!
//! Semantics (DynamoDB's):
//! * Every read sees the item before the update, and list indices mean positions before it: removed
//!   elements leave only at the end, and a SET beyond the end appends, in the order of the indices.
//! * Targets may not overlap, so the order of actions has no meaning.
//! * The parent of a target must exist and be a map or list. Removing what is not there does nothing.
//! * An item that does not exist is made from its key, unless the update only removes. Operands can
//!   read that key.

use core::ops::Range;

use rkyv::{Archive, Deserialize, Serialize};

use super::error::Operator;
use super::new_value::NewValue;
use super::path::{ArchivedPath, Path, StepRef, check_targets};
use super::projection::{group_end, project_into};
use super::source::{Source, WALKS_MAX};
use super::values::Values;
use super::work::{Work, pass_steps};
use super::{ExpressionError, OPERANDS_MAX, ValueType};
use crate::item::size::size_of_encoded;
use crate::item::{
    Container, ContainerWriter, Item, ItemError, ItemRef, ItemWriter, Number, RawValue, ValueRef,
};
use crate::limits::{self, NESTING_DEPTH_MAX};

/// A compiled update, to be sent; see [`super::UpdateExpression`] for how to make one, and
/// [`ArchivedUpdate`] for how to apply it.
///
/// The archive's root (rkyv: little-endian; a table is a relative pointer, i32, and a count, u32):
///
/// | offset | bytes | field |
/// |--------|-------|-------|
/// | 0 | 8 | actions, 16 bytes each: target path (8), verb (u8), 0 (u8), two indices (u16), 0 (u16) |
/// | 8 | 8 | operands of SET, 4 bytes each: kind (u8), 0 (u8), index (u16) |
/// | 16 | 8 | paths |
/// | 24 | 8 | bytes of all values, in the item encoding |
/// | 32 | 8 | where each value ends in those bytes, u32 each |
#[derive(Clone, Debug, PartialEq, Eq, Archive, Serialize, Deserialize)]
#[rkyv(derive(Debug))]
pub struct Update {
    /// Ascending by target.
    pub(super) actions: Vec<Action>,
    pub(super) operands: Vec<OperandNode>,
    pub(super) paths: Vec<Path>,
    pub(super) values: Values,
}

const _: () = assert!(size_of::<ArchivedUpdate>() == 40);
const _: () = assert!(size_of::<ArchivedAction>() == 16 && size_of::<ArchivedOperandNode>() == 4);

/// One action.
#[derive(Clone, Debug, PartialEq, Eq, Archive, Serialize, Deserialize)]
#[rkyv(derive(Debug))]
pub(super) struct Action {
    pub(super) target: Path,
    pub(super) verb: Verb,
}

/// What happens to the target. SET takes indices of operands, ADD and DELETE of values.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Archive, Serialize, Deserialize)]
#[rkyv(derive(Debug))]
pub(super) enum Verb {
    Set { operand: u16 },
    SetSum { left: u16, right: u16 },
    SetDifference { left: u16, right: u16 },
    SetListAppend { first: u16, second: u16 },
    Remove,
    Add { value: u16 },
    Delete { value: u16 },
}

/// An operand of SET, used by one verb. What stands behind an if_not_exists is the operand right
/// before it, so a chain of them is a run in the table, and the verb names its last one.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Archive, Serialize, Deserialize)]
#[rkyv(derive(Debug))]
pub(super) enum OperandNode {
    Path(u16),
    Value(u16),
    IfNotExists(u16),
}

impl ArchivedUpdate {
    /// Appends the encoding of the updated item to `out` and returns it. `old` is the item before,
    /// None if there is none; `key` is an item of the key attributes, the base of a new one.
    ///
    /// None means that there still is no item: the update only removes, and there was none. After an
    /// error, `out` is as it was. Call it on updates that passed [`ArchivedUpdate::check`].
    pub fn apply_into<'b>(
        &self,
        old: Option<ItemRef<'_>>,
        key: ItemRef<'_>,
        out: &'b mut Vec<u8>,
    ) -> Result<Option<&'b [u8]>, ExpressionError> {
        if old.is_none() && !self.creates() {
            return Ok(None);
        }
        let start = out.len();
        if let Err(error) = self.write(old, key, out) {
            out.truncate(start);
            return Err(error);
        }
        Ok(Some(&out[start..]))
    }

    /// [`ArchivedUpdate::apply_into`], as an owned item.
    pub fn apply(
        &self,
        old: Option<ItemRef<'_>>,
        key: ItemRef<'_>,
    ) -> Result<Option<Item>, ExpressionError> {
        let mut out = Vec::new();
        let updated = self.apply_into(old, key, &mut out)?;
        Ok(updated.map(|bytes| Item::from(ItemRef::trusted(bytes))))
    }

    /// Appends the attributes that this update changes, as they stand in `item`: for UPDATED_OLD
    /// the item before, for UPDATED_NEW the one after. Nested targets come inside their parents.
    pub fn updated_into<'b>(
        &self,
        item: ItemRef<'_>,
        out: &'b mut Vec<u8>,
    ) -> Result<&'b [u8], ExpressionError> {
        project_into(item, &|index| self.target(index), out)
    }

    /// [`ArchivedUpdate::updated_into`], as an owned item.
    pub fn updated(&self, item: ItemRef<'_>) -> Result<Item, ExpressionError> {
        let mut out = Vec::new();
        Ok(Item::from(ItemRef::trusted(self.updated_into(item, &mut out)?)))
    }

    /// The cost of applying it.
    #[must_use]
    pub fn work(&self) -> Work {
        // Values are searched, copied, measured and validated.
        const VALUE_PASSES: usize = 4;
        let lookups = self.actions.len() + self.paths.len();
        Work {
            fixed_steps: lookups + VALUE_PASSES * pass_steps(self.values.total_bytes()),
            passes: VALUE_PASSES + lookups.min(WALKS_MAX),
        }
    }

    /// Whether the update makes an item where there is none. Without actions it does, too.
    fn creates(&self) -> bool {
        let removes = |verb: &ArchivedVerb| {
            matches!(verb, ArchivedVerb::Remove | ArchivedVerb::Delete { .. })
        };
        self.actions.is_empty() || self.actions.iter().any(|action| !removes(&action.verb))
    }

    fn write(
        &self,
        old: Option<ItemRef<'_>>,
        key: ItemRef<'_>,
        out: &mut Vec<u8>,
    ) -> Result<(), ExpressionError> {
        let mut writer = ItemWriter::new(out);
        let base = old.unwrap_or(key);
        let source = Source::new(base);
        let mut before = base.iter_encoded().peekable();
        let mut first = 0;
        while let Some(target) = self.target(first) {
            while let Some((name, value)) = before.next_if(|(name, _)| *name < target.name()) {
                writer.push_encoded(name, value)?;
            }
            let current = before.next_if(|(name, _)| *name == target.name());
            let current = current.map(|(_, value)| ValueRef::trusted(value));
            let end = group_end(&|index| self.target(index), first, 0);
            if current.is_none() && target.len() > 1 {
                self.check_ignored(old, first..end)?;
            } else {
                self.write_attribute(&mut writer, &source, current, first..end)?;
            }
            first = end;
        }
        for (name, value) in before {
            writer.push_encoded(name, value)?;
        }
        writer.finish()?;
        Ok(())
    }

    /// Writes the attribute that all actions of `group` change.
    fn write_attribute(
        &self,
        writer: &mut ItemWriter<'_>,
        old: &Source<'_>,
        current: Option<ValueRef<'_>>,
        group: Range<usize>,
    ) -> Result<(), ExpressionError> {
        let action = &self.actions[group.start];
        let name = action.target.name();
        if let Some(current) = current.filter(|_| action.target.len() > 1) {
            return push_attribute(writer, name, Some(current), |out| {
                self.splice(current, old, group, 1, out)
            });
        }
        let Some(value) = self.new_value(action, old)? else { return Ok(()) };
        push_attribute(writer, name, current, |out| Ok(value.write(out)?))
    }

    /// Nested targets of an attribute that is not there are invalid, except that there is nothing
    /// wrong with removing from an item that does not exist.
    fn check_ignored(
        &self,
        old: Option<ItemRef<'_>>,
        group: Range<usize>,
    ) -> Result<(), ExpressionError> {
        let removes = |index: usize| {
            let verb = &self.actions[index].verb;
            matches!(verb, ArchivedVerb::Remove | ArchivedVerb::Delete { .. })
        };
        if old.is_none() && group.into_iter().all(removes) {
            return Ok(());
        }
        Err(ExpressionError::InvalidPath)
    }

    /// Appends `value`, which stands at `depth`, as the actions of `group` change it inside. Recursion is bounded by the
    /// length of a checked path.
    fn splice(
        &self,
        value: ValueRef<'_>,
        old: &Source<'_>,
        group: Range<usize>,
        depth: usize,
        out: &mut Vec<u8>,
    ) -> Result<(), ExpressionError> {
        let mut first = group.start;
        let groups = core::iter::from_fn(|| {
            let step = self.target(first).filter(|_| first < group.end)?.step(depth)?;
            let end = group_end(&|index| self.target(index), first, depth).min(group.end);
            Some((step, core::mem::replace(&mut first, end)..end))
        });
        // Appends one entry or element after `begin`, or nothing if it is removed.
        let write =
            |current: Option<&[u8]>, group: Range<usize>, out: &mut Vec<u8>, begin: Begin<'_>| {
                let action = &self.actions[group.start];
                if action.target.len() > depth + 1 {
                    let current = ValueRef::trusted(current.ok_or(ExpressionError::InvalidPath)?);
                    begin(out)?;
                    return self.splice(current, old, group, depth + 1, out);
                }
                let Some(value) = self.new_value(action, old)? else { return Ok(()) };
                begin(out)?;
                let start = out.len();
                value.write(out)?;
                Ok(old.count_nested(size_of_encoded(&out[start..]))?)
            };
        let (writer, rest) = match value {
            ValueRef::M(map) => {
                let mut writer = ContainerWriter::begin(Container::Map, out);
                let mut entries = map.iter_encoded();
                for (step, group) in groups {
                    let StepRef::Name(name) = step else {
                        return Err(ExpressionError::InvalidPath);
                    };
                    let (before, current) = entries.take_through(name);
                    out.extend_from_slice(before);
                    write(current, group, out, &mut |out| writer.push_name(name, out))?;
                }
                (writer, entries.rest())
            }
            ValueRef::L(list) => {
                let writer = ContainerWriter::begin(Container::List, out);
                let (mut elements, mut passed) = (list.iter_encoded(), 0);
                for (step, group) in groups {
                    let StepRef::Index(index) = step else {
                        return Err(ExpressionError::InvalidPath);
                    };
                    out.extend_from_slice(elements.take_encoded(index as usize - passed));
                    passed = index as usize + 1;
                    // Beyond the end there is no element, so a value that is set there is appended.
                    write(elements.next(), group, out, &mut |_| Ok(()))?;
                }
                (writer, elements.rest())
            }
            _ => return Err(ExpressionError::InvalidPath),
        };
        out.extend_from_slice(rest);
        Ok(writer.finish(out)?)
    }

    /// What an action makes of its target. None if the target does not exist afterwards.
    fn new_value<'a, 'i: 'a>(
        &'a self,
        action: &'a ArchivedAction,
        old: &Source<'i>,
    ) -> Result<Option<NewValue<'a>>, ExpressionError> {
        let operand = |index: &rkyv::rend::u16_le| self.operand(index.to_native(), old);
        Ok(Some(match &action.verb {
            ArchivedVerb::Set { operand: value } => NewValue::Copy(operand(value)?),
            ArchivedVerb::SetSum { left, right } => {
                NewValue::sum(Operator::Plus, number(operand(left)?)?, number(operand(right)?)?)?
            }
            ArchivedVerb::SetDifference { left, right } => {
                let (left, right) = (number(operand(left)?)?, number(operand(right)?)?);
                NewValue::sum(Operator::Minus, left, right.negated())?
            }
            ArchivedVerb::SetListAppend { first, second } => {
                NewValue::list_append(operand(first)?, operand(second)?)?
            }
            ArchivedVerb::Remove => return Ok(None),
            ArchivedVerb::Add { value } => {
                let value = self.values.get(value.to_native())?;
                match old.resolve(&action.target) {
                    None => NewValue::Copy(value),
                    Some(current) => NewValue::add(current, value)?,
                }
            }
            ArchivedVerb::Delete { value } => {
                let value = self.values.get(value.to_native())?;
                let current = old.resolve(&action.target);
                return current.map_or(Ok(None), |current| NewValue::delete(current, value));
            }
        }))
    }

    /// What an operand of SET stands for, before the update.
    fn operand<'a, 'i: 'a>(
        &'a self,
        index: u16,
        old: &Source<'i>,
    ) -> Result<ValueRef<'a>, ExpressionError> {
        let mut index = usize::from(index);
        loop {
            match self.operand_node(index)? {
                ArchivedOperandNode::Value(value) => return self.values.get(value.to_native()),
                ArchivedOperandNode::Path(path) => {
                    let value = old.resolve(self.path(path.to_native())?);
                    return value.ok_or(ExpressionError::MissingAttribute);
                }
                ArchivedOperandNode::IfNotExists(path) => {
                    if let Some(value) = old.resolve(self.path(path.to_native())?) {
                        return Ok(value);
                    }
                    index =
                        index.checked_sub(1).ok_or(ExpressionError::MisplacedOperand { index })?;
                }
            }
        }
    }

    fn target(&self, index: usize) -> Option<&ArchivedPath> {
        self.actions.get(index).map(|action| &action.target)
    }

    fn operand_node(&self, index: usize) -> Result<&ArchivedOperandNode, ExpressionError> {
        let count = self.operands.len();
        self.operands.get(index).ok_or(ExpressionError::BadIndex { index, count })
    }

    fn path(&self, index: u16) -> Result<&ArchivedPath, ExpressionError> {
        let (index, count) = (usize::from(index), self.paths.len());
        self.paths.get(index).ok_or(ExpressionError::BadIndex { index, count })
    }
}

/// Appends what precedes a value in its container.
type Begin<'a> = &'a mut dyn FnMut(&mut Vec<u8>) -> Result<(), ItemError>;

/// Appends an attribute whose value `write` appends, and checks its depth. An attribute that was stored when one more
/// level was allowed may stay as deep as it is.
fn push_attribute(
    writer: &mut ItemWriter<'_>,
    name: &str,
    current: Option<ValueRef<'_>>,
    write: impl FnOnce(&mut Vec<u8>) -> Result<(), ExpressionError>,
) -> Result<(), ExpressionError> {
    writer.push_with(name, |out| {
        let start = out.len();
        write(out)?;
        let new = RawValue::new(&out[start..]).measure();
        let is_too_deep = new.nesting > NESTING_DEPTH_MAX
            && current.is_none_or(|it| new.nesting > it.raw().measure().nesting);
        if is_too_deep { Err(ItemError::TooDeep.into()) } else { Ok(new.size) }
    })
}

fn number(value: ValueRef<'_>) -> Result<Number, ExpressionError> {
    match value {
        ValueRef::N(number) => Ok(number.to_number()),
        _ => Err(ExpressionError::OperandDataType),
    }
}

impl ArchivedUpdate {
    /// Checks the whole update: sizes, order and overlap of targets, indices, values, operand types
    /// that can be judged without an item, and that no key attribute is a target. Once, when the
    /// frame arrives.
    pub fn check(&self, key_attributes: &[&str]) -> Result<(), ExpressionError> {
        let (found, max) = (self.actions.len(), limits::EXPRESSION_NODES_MAX);
        if found > max {
            return Err(ExpressionError::TooManyNodes { found, max });
        }
        for found in [self.operands.len(), self.paths.len()] {
            if found > OPERANDS_MAX {
                return Err(ExpressionError::TooManyOperands { found, max: OPERANDS_MAX });
            }
        }
        self.values.check()?;
        for path in self.paths.iter() {
            path.check()?;
        }
        for operand in self.operands.iter() {
            match operand {
                ArchivedOperandNode::Path(path) | ArchivedOperandNode::IfNotExists(path) => {
                    self.path(path.to_native())?;
                }
                ArchivedOperandNode::Value(value) => {
                    self.value(value.to_native())?;
                }
            }
        }
        check_targets(self.actions.iter().map(|action| &action.target))?;
        let mut used = 0;
        for action in self.actions.iter() {
            let name = action.target.name();
            if key_attributes.contains(&name) {
                return Err(ExpressionError::KeyAttribute { name: name.to_owned() });
            }
            self.check_verb(&action.verb, &mut used)?;
        }
        if used < self.operands.len() {
            return Err(ExpressionError::MisplacedOperand { index: used });
        }
        Ok(())
    }

    /// `used` counts the operands of the verbs so far.
    fn check_verb(&self, verb: &ArchivedVerb, used: &mut usize) -> Result<(), ExpressionError> {
        let is_number = |found| found == ValueType::N;
        let is_list = |found| found == ValueType::L;
        match verb {
            ArchivedVerb::Set { operand } => self.check_chain(operand.to_native(), used),
            ArchivedVerb::SetSum { left, right } => {
                self.check_operand(Operator::Plus, left.to_native(), used, is_number)?;
                self.check_operand(Operator::Plus, right.to_native(), used, is_number)
            }
            ArchivedVerb::SetDifference { left, right } => {
                self.check_operand(Operator::Minus, left.to_native(), used, is_number)?;
                self.check_operand(Operator::Minus, right.to_native(), used, is_number)
            }
            ArchivedVerb::SetListAppend { first, second } => {
                self.check_operand(Operator::ListAppend, first.to_native(), used, is_list)?;
                self.check_operand(Operator::ListAppend, second.to_native(), used, is_list)
            }
            ArchivedVerb::Remove => Ok(()),
            ArchivedVerb::Add { value } => {
                self.check_value(Operator::Add, value.to_native(), |t| {
                    t == ValueType::N || t.is_set()
                })
            }
            ArchivedVerb::Delete { value } => {
                self.check_value(Operator::Delete, value.to_native(), ValueType::is_set)
            }
        }
    }

    /// Checks an operand, and its type if it is a value of the expression.
    fn check_operand(
        &self,
        operator: Operator,
        last: u16,
        used: &mut usize,
        accepts: impl Fn(ValueType) -> bool,
    ) -> Result<(), ExpressionError> {
        self.check_chain(last, used)?;
        match self.operand_node(last.into())? {
            ArchivedOperandNode::Value(value) => {
                self.check_value(operator, value.to_native(), accepts)
            }
            ArchivedOperandNode::Path(_) | ArchivedOperandNode::IfNotExists(_) => Ok(()),
        }
    }

    /// Checks that the operands from the first unused one to `last` are a single chain.
    fn check_chain(&self, last: u16, used: &mut usize) -> Result<(), ExpressionError> {
        let (first, last) = (*used, usize::from(last));
        self.operand_node(last)?;
        for index in first..=last.max(first) {
            let link = matches!(self.operand_node(index)?, ArchivedOperandNode::IfNotExists(_));
            if last < first || link != (index > first) {
                return Err(ExpressionError::MisplacedOperand { index });
            }
        }
        *used = last + 1;
        Ok(())
    }

    fn check_value(
        &self,
        operator: Operator,
        index: u16,
        accepts: impl Fn(ValueType) -> bool,
    ) -> Result<(), ExpressionError> {
        let operand = self.value(index)?;
        if !accepts(operand) {
            return Err(ExpressionError::IncorrectOperandType { operator, operand });
        }
        Ok(())
    }

    fn value(&self, index: u16) -> Result<ValueType, ExpressionError> {
        Ok(ValueType::of(&self.values.get(index)?))
    }
}
