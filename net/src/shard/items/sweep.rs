//! Reads a partition in slices, and deletes the rows that have expired.

use std::ops::Bound;

use forebay_core::message::ChangeReply;
use forebay_core::planted::{self, Flaw};
use forebay_storage::store::{GroupOrdinal, RangeEnd, Visit};

use super::feed::NotLogged;
use super::queue::{READ_BYTES_MAX, ROWS_MAX};
use crate::shard::groups::Groups;
use crate::shard::groups::feeds::Unread;

/// Visits the next applied rows. Returns the last key, unless the partition ends there.
pub(super) fn slice(
    groups: &mut Groups,
    group: GroupOrdinal,
    after: &[u8],
    mut visit: impl FnMut(&[u8], &[u8]),
) -> Result<Option<Vec<u8>>, Unread> {
    let (mut last, mut rows, mut bytes) = (Vec::new(), 0, 0);
    let end = groups.store.range(
        group,
        Bound::Excluded(after),
        Bound::Unbounded,
        false,
        &mut |key, value| {
            visit(key, value);
            key.clone_into(&mut last);
            (rows, bytes) = (rows + 1, bytes + key.len() + value.len());
            if bytes < READ_BYTES_MAX && rows < ROWS_MAX { Visit::Continue } else { Visit::Stop }
        },
    );
    match end {
        RangeEnd::Exhausted => Ok(None),
        RangeEnd::Wait(page) if rows == 0 => Err(Unread::Wait(page)),
        RangeEnd::Damaged if rows == 0 => Err(Unread::Damaged),
        _ => Ok(Some(last)),
    }
}

pub(super) fn sweep(
    groups: &mut Groups,
    group: GroupOrdinal,
    mut after: Vec<u8>,
    now_micros: u64,
    reply: &mut ChangeReply,
) -> Result<(), NotLogged> {
    let config = groups.queue(group).expect("it runs").config().clone();
    let own_micros = if planted::has(Flaw::ExpireByStampTime) {
        groups.unix_micros()
    } else {
        groups.expiry_micros()
    };
    let (now_micros, mut expired) = (now_micros.min(own_micros), Vec::new());
    reply.next = slice(groups, group, &after, |key, value| {
        expired.extend(config.is_expired(value, now_micros).then(|| key.to_vec()));
    })?;
    for key in expired {
        // **Rule F4.** A write in flight may have renewed it. **Rule F16.** So may a transaction.
        let is_locked = groups.locks(group).is_some_and(|locks| locks.is_locked(&key));
        let is_in_flight =
            groups.store.is_in_flight(group, &key) && !planted::has(Flaw::ExpireStale);
        if !is_locked && !is_in_flight {
            if !matches!(groups.expire(group, &key), Ok(Some(_))) {
                reply.next = Some(after);
                break;
            }
            reply.count += 1;
        }
        after = key;
    }
    Ok(())
}
