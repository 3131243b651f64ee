//! The keys that transactions use, their items, and the writes that clients make.
//!
//! An item names the operation that wrote it (`v`). After an update it also names the writer of the version that the
//! update was computed from (`from`; 0 for none). An absent account has the balance 0, so all sums are 0.

use std::ops::Range;

use forebay_core::expression::{UpdateExpression, UpdateOperand};
use forebay_core::item::{ItemRef, Value, ValueRef};
use forebay_core::message::transact::{Action, Verb};

use super::super::items::{self, PK};
use super::graph::Id;

const PREFIX: &str = "transacted-";
/// Accounts in the main table, whose restores must have their sum.
pub(super) const ACCOUNTS: Range<usize> = 0..4;
/// They always have the same one of two values, so their items repeat and name no writer (**Rule (validated reads)**).
pub(super) const FLAGS: Range<usize> = 4..7;
/// Accounts in both tables.
pub(super) const SPREAD_ACCOUNTS: Range<usize> = 7..11;
/// Keys in both tables without an invariant, for all kinds of writes.
pub(super) const CELLS: Range<usize> = 11..15;
pub(super) const COUNT: usize = CELLS.end;

pub(super) fn name(key: usize) -> String {
    format!("{PREFIX}{key}")
}

/// The key with this name, if it is one of these.
pub(crate) fn number(name: &[u8]) -> Option<usize> {
    std::str::from_utf8(name.strip_prefix(PREFIX.as_bytes())?).ok()?.parse().ok()
}

/// 0 for the main table, 1 for the second.
pub(super) fn table(key: usize) -> usize {
    usize::from(key >= FLAGS.end && key % 2 == 1)
}

pub(super) fn key_item(key: usize) -> Vec<u8> {
    items::key_item(&mut Vec::new(), &name(key)).to_vec()
}

/// What a write does.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Change {
    Put,
    /// Of a flag.
    Set(bool),
    /// Adds to the balance.
    Add(i64),
    Delete,
    Check,
}

/// An action of a transaction, or a plain write.
#[derive(Clone, Copy, Debug)]
pub(super) struct Write {
    pub(super) key: usize,
    pub(super) change: Change,
    /// The condition: the item has this writer, or is absent.
    pub(super) expects: Option<Option<Id>>,
}

impl Write {
    /// Whether it leaves a version that tells its operation.
    pub(super) fn is_traceable(&self) -> bool {
        !matches!(self.change, Change::Set(_) | Change::Check)
    }

    pub(super) fn action(&self, id: Id) -> Action {
        let item = |value| items::item(&mut Vec::new(), &name(self.key), value).to_vec();
        let (item, verb) = match self.change {
            Change::Put => (item(id as u64), Verb::Put),
            // Values with a short padding.
            Change::Set(is_set) => (item(10 + u64::from(is_set)), Verb::Put),
            Change::Add(amount) => {
                let update = UpdateExpression::new()
                    .set("from", UpdateOperand::if_not_exists("v", Value::from(0)))
                    .set("v", Value::from(id as u64))
                    .add("balance", amount);
                (key_item(self.key), Verb::Update(update.compile().expect("it is small")))
            }
            Change::Delete => (key_item(self.key), Verb::Delete),
            Change::Check => (key_item(self.key), Verb::Check),
        };
        let condition = self.expects.map(|writer| items::is(writer.map(|id| id as u64)));
        Action { item, verb, condition, return_old_on_failure: false }
    }
}

/// An item's content.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Content {
    /// Of a flag, its value.
    pub(super) writer: Id,
    /// What its update has read.
    pub(super) from: Option<Option<Id>>,
    balance: i64,
}

impl Content {
    /// # Panics
    /// Unless it is an item of this key.
    pub(super) fn of(key: usize, item: &[u8]) -> Content {
        let item = ItemRef::validate(item).expect("the item is intact");
        assert_eq!(item.get(PK), Some(ValueRef::S(&name(key))));
        let number = |name| match item.get(name) {
            Some(ValueRef::N(number)) => number.to_number().to_i64(),
            _ => None,
        };
        Content {
            writer: number("v").expect("every write sets it") as Id,
            from: number("from").map(|id| (id != 0).then_some(id as Id)),
            balance: number("balance").unwrap_or(0),
        }
    }
}

/// Checks the contents of a whole set of keys at one instant.
pub(super) fn check_invariant(set: &Range<usize>, all: &[Option<Content>]) -> Result<(), String> {
    let balances = Vec::from_iter(all.iter().map(|it| it.map_or(0, |it| it.balance)));
    if *set == FLAGS && all.iter().any(|it| *it != all[0]) {
        Err(format!("flags that differ: {all:?}"))
    } else if *set != CELLS && balances.iter().sum::<i64>() != 0 {
        Err(format!("the balances {balances:?}, whose sum is not 0"))
    } else {
        Ok(())
    }
}
