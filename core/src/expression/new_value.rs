//! The value that an update gives to one target. Lists and sets are combined from their encodings while the new item
//! is written.

use core::cmp::Ordering;
use core::iter::from_fn;

use super::ExpressionError;
use super::error::Operator;
use crate::item::{
    Container, ContainerWriter, ItemError, ListRef, Number, SetRef, ValueRef, write_sorted_set,
};

pub(super) enum NewValue<'a> {
    Copy(ValueRef<'a>),
    Number(Number),
    Concatenation([ListRef<'a>; 2]),
    Union(Sets<'a>),
    Difference(Sets<'a>),
}

/// Two sets of one type.
#[derive(Clone, Copy)]
pub(super) struct Sets<'a> {
    tag: u8,
    current: SetRef<'a>,
    given: SetRef<'a>,
}

impl<'a> NewValue<'a> {
    pub(super) fn sum(
        operator: Operator,
        left: Number,
        right: Number,
    ) -> Result<Self, ExpressionError> {
        let sum = left.checked_add(&right);
        sum.map(NewValue::Number).map_err(|_| ExpressionError::NumberOverflow { operator })
    }

    pub(super) fn list_append(
        first: ValueRef<'a>,
        second: ValueRef<'a>,
    ) -> Result<Self, ExpressionError> {
        match (first, second) {
            (ValueRef::L(first), ValueRef::L(second)) => {
                Ok(NewValue::Concatenation([first, second]))
            }
            _ => Err(ExpressionError::OperandDataType),
        }
    }

    /// ADD to an existing value: a sum, or the union of two sets.
    pub(super) fn add(current: ValueRef<'a>, given: ValueRef<'a>) -> Result<Self, ExpressionError> {
        match (current, given) {
            (ValueRef::N(current), ValueRef::N(given)) => {
                NewValue::sum(Operator::Add, current.to_number(), given.to_number())
            }
            _ => Sets::new(current, given).map(NewValue::Union),
        }
    }

    /// DELETE from an existing set. None if no member stays, because there is no empty set.
    pub(super) fn delete(
        current: ValueRef<'a>,
        given: ValueRef<'a>,
    ) -> Result<Option<Self>, ExpressionError> {
        let sets = Sets::new(current, given)?;
        Ok(sets.difference().next().map(|_| NewValue::Difference(sets)))
    }

    /// Appends the value's encoding.
    pub(super) fn write(self, out: &mut Vec<u8>) -> Result<(), ItemError> {
        match self {
            NewValue::Copy(value) => value.encode(out),
            NewValue::Number(number) => ValueRef::N(number.as_ref()).encode(out),
            NewValue::Concatenation(lists) => {
                let writer = ContainerWriter::begin(Container::List, out);
                lists.iter().for_each(|it| out.extend_from_slice(it.iter_encoded().rest()));
                writer.finish(out)?;
            }
            NewValue::Union(sets) => write_sorted_set(sets.tag, sets.merged().map(|it| it.0), out)?,
            NewValue::Difference(sets) => write_sorted_set(sets.tag, sets.difference(), out)?,
        }
        Ok(())
    }
}

impl<'a> Sets<'a> {
    fn new(current: ValueRef<'a>, given: ValueRef<'a>) -> Result<Sets<'a>, ExpressionError> {
        let tag = current.raw().tag;
        match (current, given) {
            (ValueRef::Ss(current), ValueRef::Ss(given))
            | (ValueRef::Ns(current), ValueRef::Ns(given))
            | (ValueRef::Bs(current), ValueRef::Bs(given)) => Ok(Sets { tag, current, given }),
            _ => Err(ExpressionError::OperandDataType),
        }
    }

    /// The members of both sets in ascending order, each with whether the given set has it.
    fn merged(self) -> impl Iterator<Item = (&'a [u8], bool)> {
        let (mut current, mut given) =
            (self.current.iter().peekable(), self.given.iter().peekable());
        from_fn(move || {
            let order = match (current.peek(), given.peek()) {
                (Some(current), Some(given)) => current.cmp(given),
                (Some(_), None) => Ordering::Less,
                (None, _) => Ordering::Greater,
            };
            if order.is_eq() {
                current.next();
            }
            let is_given = order.is_ge();
            Some((if is_given { given.next() } else { current.next() }?, is_given))
        })
    }

    fn difference(self) -> impl Iterator<Item = &'a [u8]> {
        self.merged().filter(|(_, is_given)| !is_given).map(|(member, _)| member)
    }
}
