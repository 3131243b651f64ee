//! The formats of a group's [reserved rows](crate::changes::rows) for transactions.
//!
//! | tree | position | value |
//! |---|---|---|
//! | floor | 0 | the floor (8). The row exists from the partition's first transaction on. |
//! | attempts | 7 bytes of the attempt's id, and the action's position | head, key, effect (1), and the new item if any |
//! | attempts | the same 7 bytes, and 255 | head, and the address of each participant: an *unfinished commit* |
//! | receipts | the token | attempt, digest of the actions (8), commit time (8) |
//! | receipts | the token, inverted | attempt, hash of the table's name (8), latest commit time (8), home's address: a *claim* |
//! | receipts | a principal's name for the token, inverted | the same, and the name of the request's receipt (8); since cluster version 17 |
//!
//! A head is the attempt, the token (8), the prepare time (8) and the home's address. An attempt is its start (8) and
//! its id (8). An address is a table (8) and a key. A key is its length (4) and its bytes. The effect is 0 for a check, 1
//! for a delete and 2 for a put. Integers are little-endian.

use crate::changes::feed::{push_numbers, take_numbers};
use crate::changes::rows::TransactionRow;
use crate::changes::{push_part, take_part};
use crate::message::transact::{Address, Attempt, Claim, Identity};

/// Stands for an action's position in the row of an unfinished commit.
pub(super) const UNFINISHED: u8 = u8::MAX;

/// The part of the attempt's id that its rows' keys have.
pub(super) fn number(attempt: Attempt) -> u64 {
    attempt.id << 8
}

/// What a commit does to a locked key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Effect<'a> {
    None,
    /// The new item, or None for a delete.
    Write(Option<&'a [u8]>),
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Body<'a> {
    Lock(&'a [u8], Effect<'a>),
    Unfinished(Vec<Address>),
}

/// A row of the attempts' tree.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct AttemptRow<'a> {
    pub(super) identity: Identity,
    pub(super) prepared_micros: u64,
    pub(super) body: Body<'a>,
}

fn push_address(address: &Address, to: &mut Vec<u8>) {
    push_numbers(&[address.table], to);
    push_part(&address.key, to);
}

fn take_address(bytes: &mut &[u8]) -> Option<Address> {
    let [table] = take_numbers(bytes)?;
    Some(Address { table, key: take_part(bytes)?.to_vec() })
}

impl<'a> AttemptRow<'a> {
    pub(super) fn to_bytes(&self) -> Vec<u8> {
        let (Identity { attempt, token, home }, mut bytes) = (&self.identity, Vec::new());
        push_numbers(&[attempt.start_micros, attempt.id, *token, self.prepared_micros], &mut bytes);
        push_address(home, &mut bytes);
        match &self.body {
            Body::Unfinished(all) => all.iter().for_each(|it| push_address(it, &mut bytes)),
            Body::Lock(key, effect) => {
                push_part(key, &mut bytes);
                match effect {
                    Effect::None => bytes.push(0),
                    Effect::Write(item) => {
                        bytes.push(1 + u8::from(item.is_some()));
                        bytes.extend_from_slice(item.unwrap_or_default());
                    }
                }
            }
        }
        bytes
    }

    /// `position` is the last byte of the row's key.
    pub(super) fn parse(position: u8, mut bytes: &'a [u8]) -> Option<AttemptRow<'a>> {
        let [start_micros, id, token, prepared_micros] = take_numbers(&mut bytes)?;
        let (attempt, home) = (Attempt { start_micros, id }, take_address(&mut bytes)?);
        let body = if position == UNFINISHED {
            let next = || (!bytes.is_empty()).then(|| take_address(&mut bytes));
            Body::Unfinished(std::iter::from_fn(next).collect::<Option<_>>()?)
        } else {
            let key = take_part(&mut bytes)?;
            match bytes {
                [0] => Body::Lock(key, Effect::None),
                [1] => Body::Lock(key, Effect::Write(None)),
                [2, item @ ..] if !item.is_empty() => Body::Lock(key, Effect::Write(Some(item))),
                _ => return None,
            }
        };
        Some(AttemptRow { identity: Identity { attempt, token, home }, prepared_micros, body })
    }
}

/// The key that a row of the attempts' tree locks, if any.
#[must_use]
pub fn locked_key<'a>(row_key: &[u8], row: &'a [u8]) -> Option<&'a [u8]> {
    match AttemptRow::parse(*row_key.last()?, row)?.body {
        Body::Lock(key, _) => Some(key),
        Body::Unfinished(_) => None,
    }
}

/// The proof that an attempt has committed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Receipt {
    pub(super) attempt: Attempt,
    pub(super) digest: u64,
    pub(super) commit_micros: u64,
}

impl Receipt {
    pub(super) fn to_bytes(self) -> Vec<u8> {
        let (Receipt { attempt, digest, commit_micros }, mut bytes) = (self, Vec::new());
        push_numbers(&[attempt.start_micros, attempt.id, digest, commit_micros], &mut bytes);
        bytes
    }

    pub(super) fn parse(mut bytes: &[u8]) -> Option<Receipt> {
        let [start_micros, id, digest, commit_micros] = take_numbers(&mut bytes)?;
        let attempt = Attempt { start_micros, id };
        bytes.is_empty().then_some(Receipt { attempt, digest, commit_micros })
    }
}

/// A stored [`Claim`]. It is among the receipts, and expires as they do.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct ClaimRow {
    pub(super) claim: Claim,
    /// Its attempts commit before this time, if at all.
    pub(super) commit_micros_max: u64,
}

impl ClaimRow {
    /// A partition of the home table can also have the token's receipt.
    pub(super) fn position(name: u64) -> TransactionRow {
        TransactionRow::Receipt(!name)
    }

    /// The value of the claim with this name.
    pub(super) fn to_bytes(&self, name: u64) -> Vec<u8> {
        let Claim { identity: Identity { attempt, token, home }, name_hash } = &self.claim;
        let mut bytes = Vec::new();
        push_numbers(
            &[attempt.start_micros, attempt.id, *name_hash, self.commit_micros_max],
            &mut bytes,
        );
        push_address(home, &mut bytes);
        if *token != name {
            push_numbers(&[*token], &mut bytes);
        }
        bytes
    }

    pub(super) fn parse(name: u64, mut bytes: &[u8]) -> Option<ClaimRow> {
        let [start_micros, id, name_hash, commit_micros_max] = take_numbers(&mut bytes)?;
        let (attempt, home) = (Attempt { start_micros, id }, take_address(&mut bytes)?);
        let [token] = if bytes.is_empty() { [name] } else { take_numbers(&mut bytes)? };
        let claim = Claim { identity: Identity { attempt, token, home }, name_hash };
        bytes.is_empty().then_some(ClaimRow { claim, commit_micros_max })
    }

    pub(super) fn is_expired(&self, now_micros: u64, lifetime_micros: u64) -> bool {
        now_micros >= self.commit_micros_max.saturating_add(lifetime_micros)
    }
}

/// What the child of a split takes over from a parent that has served transactions.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct Inheritance {
    /// The parent's floor.
    pub floor_micros: u64,
    /// The parent's clock at the split. No receipt that it has for the child's keys is later.
    pub split_micros: u64,
}

impl Inheritance {
    pub(crate) fn encode(&self, to: &mut Vec<u8>) {
        push_numbers(&[self.floor_micros, self.split_micros], to);
    }

    pub(crate) fn take(bytes: &mut &[u8]) -> Option<Inheritance> {
        let [floor_micros, split_micros] = take_numbers(bytes)?;
        Some(Inheritance { floor_micros, split_micros })
    }
}
