//! Groups a transaction's keys by partition. A *part* is a set of positions, as bits.
//!
//! The grouping is a guess. A leader that does not hold all keys of a part names those that it holds, and the
//! coordinator divides the part.

use std::collections::{BTreeMap, BTreeSet};

use super::ACTIONS_MAX;
use crate::message::ErrorCode;
use crate::message::transact::{Address, Cost, Failure};

/// An action or a read, with its place.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Located<T> {
    /// Its table and encoded key.
    pub address: Address,
    /// Equal for keys of a table that are likely in one partition. A wrong guess costs only time.
    pub partition: u64,
    /// The action or the read.
    pub operation: T,
}

pub(super) type Part = u128;

const _: () = assert!(ACTIONS_MAX < Part::BITS as usize);

pub(super) fn positions(part: Part) -> impl Iterator<Item = u8> {
    (0..ACTIONS_MAX as u8).filter(move |position| part >> position & 1 == 1)
}

/// The address of the part's first key.
pub(super) fn address<T>(all: &[Located<T>], part: Part) -> &Address {
    &all[part.trailing_zeros() as usize].address
}

pub(super) fn operations<T: Clone>(all: &[Located<T>], part: Part) -> Vec<(u8, T)> {
    positions(part).map(|at| (at, all[usize::from(at)].operation.clone())).collect()
}

pub(super) fn check<T>(all: &[Located<T>]) -> Result<(), Failure> {
    let words = if !(1..=ACTIONS_MAX).contains(&all.len()) {
        format!("the transaction has {} items; it must have 1 to {ACTIONS_MAX}", all.len())
    } else if all.iter().map(|it| &it.address).collect::<BTreeSet<_>>().len() < all.len() {
        "Transaction request cannot include multiple operations on one item".to_owned()
    } else {
        return Ok(());
    };
    Err(Failure::new(ErrorCode::InvalidRequest, words))
}

/// The first part has position 0.
pub(super) fn guess<T>(all: &[Located<T>]) -> Vec<Part> {
    let mut parts = BTreeMap::<_, Part>::new();
    for (position, located) in all.iter().enumerate() {
        *parts.entry((located.address.table, located.partition)).or_default() |= 1 << position;
    }
    let mut parts: Vec<Part> = parts.into_values().collect();
    parts.sort_unstable_by_key(|part| part.trailing_zeros());
    parts
}

/// The parts to send after a leader has said that it holds only `held`. The other keys go one by one, which needs no
/// further guess.
pub(super) fn divide(part: Part, held: Part) -> impl Iterator<Item = Part> {
    let held = Some(part & held).filter(|held| ![0, part].contains(held));
    positions(part & !held.unwrap_or(0)).map(|position| 1 << position).chain(held)
}

/// Whether the same transaction may succeed in a moment. Throttles are the client's to retry.
pub(super) fn is_transient(failure: &Failure) -> bool {
    use ErrorCode::{LeadershipLost, NotLeader, ShardFailed, ShuttingDown, WrongPartition};
    let codes = [LeadershipLost, NotLeader, ShardFailed, ShuttingDown, WrongPartition];
    codes.into_iter().any(|code| failure.is(code))
}

/// The failure in a response that the round did not expect.
pub(super) fn failure_of(response: super::Response) -> Failure {
    match response {
        Err(failure) | Ok(crate::message::transact::TransactReply::Rejected(failure)) => failure,
        Ok(_) => Failure::new(ErrorCode::MalformedMessage, "the reply does not fit the step"),
    }
}

pub(super) fn total_bytes<'a>(costs: impl IntoIterator<Item = &'a Cost>) -> u64 {
    costs.into_iter().fold(0, |total, cost| total.saturating_add(cost.bytes))
}

/// The error for items that exceed [`BYTES_MAX`](super::BYTES_MAX) together.
pub(super) fn too_large() -> Failure {
    Failure::new(ErrorCode::InvalidRequest, "Transaction request cannot be larger than 4 MB")
}
