//! Compares rows with another region's by the sums of their digests, so that equal rows do not cross the link.

use forebay_core::digest::Digest;
use forebay_core::global::Versioned;
use forebay_core::message::GlobalRequest;

use super::{Remotes, global};
use crate::runtime::client::{Client, Result, Rows, Walk};

/// The rows that share a sum in the first comparison.
const RANGE_ROWS: usize = 64;
/// A peer that needs more slices for the keys of one slice here has other rows.
const SLICES_MAX: usize = 6;

impl Remotes {
    /// The peer's sum for each of the adjacent ranges that begin at `first` and have these last keys. None if the peer
    /// has far more rows there.
    /// During a split a row may count twice, which only makes its range seem to differ.
    pub(super) async fn sums(
        &self,
        (remote, peer): (&Client, u64),
        first: &[u8],
        ends: &[Vec<u8>],
    ) -> Result<Option<Vec<Digest>>> {
        let (mut sums, mut next) =
            (vec![Digest::EMPTY; ends.len()], Some(Walk::starting_at(first)));
        let mut slices = 0..SLICES_MAX;
        while let Some(walk) = next.filter(|it| Some(&it.first_unread()) <= ends.last()) {
            if slices.next().is_none() {
                return Ok(None);
            }
            let request = |after| global(GlobalRequest::Sums { after, ends: ends.to_vec() });
            let reply;
            (reply, _, next) = remote.walk(peer, walk, request).await?;
            for (sum, bytes) in sums.iter_mut().zip(reply.records) {
                *sum += Digest(bytes.try_into().map_or(1, u128::from_le_bytes));
            }
        }
        Ok(Some(sums))
    }

    /// The rows of a slice without those that the peer has.
    pub(super) async fn lacking(&self, peer: (&Client, u64), rows: Rows) -> Result<Rows> {
        let first = rows.first().map(|it| it.0.clone()).unwrap_or_default();
        lacking(rows, async |ends| self.sums(peer, &first, &ends).await).await
    }
}

fn sum_of(rows: &[(Vec<u8>, Vec<u8>)]) -> Digest {
    rows.iter().map(|(key, value)| Digest::of(key, &Versioned::of(value).hashed(key))).sum()
}

/// Compares ranges of rows. A range in which the peer has some rows, but not the same, is then compared row by row.
async fn lacking(
    rows: Rows,
    sums: impl AsyncFn(Vec<Vec<u8>>) -> Result<Option<Vec<Digest>>>,
) -> Result<Rows> {
    let (mut ranges, mut is_refined) = (Vec::from_iter(rows.chunks(RANGE_ROWS)), false);
    loop {
        let ends = ranges.iter().map(|it| it[it.len() - 1].0.clone()).collect();
        let Some(theirs) = sums(ends).await? else { return Ok(rows) };
        let (mut finer, mut differing) = (Vec::new(), Vec::new());
        for (range, sum) in ranges.iter().zip(theirs) {
            let differs = sum != sum_of(range);
            finer.extend(range.chunks(if differs && sum != Digest::EMPTY {
                1
            } else {
                RANGE_ROWS
            }));
            differing.extend(differs.then_some(*range));
        }
        if is_refined || finer.len() == ranges.len() {
            return Ok(differing.concat());
        }
        (ranges, is_refined) = (finer, true);
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use futures_util::FutureExt;

    use super::*;

    #[test]
    fn a_copy_sends_only_the_rows_that_the_peer_lacks_or_has_in_another_version() {
        let own = Rows::from_iter((0..=255).map(|key| (vec![key], vec![1, key])));
        let sent_to = |theirs: &Rows| {
            let compared = Cell::new(0);
            let sums = async |ends: Vec<Vec<u8>>| {
                compared.update(|it| it + ends.len());
                let mut rest = &theirs[..];
                let sum =
                    |end| sum_of(rest.split_off(..rest.partition_point(|it| it.0 <= end)).unwrap());
                Ok(Some(ends.into_iter().map(sum).collect()))
            };
            (lacking(own.clone(), sums).now_or_never().unwrap().unwrap(), compared.get())
        };
        assert_eq!(sent_to(&own), (Vec::new(), 4));
        assert_eq!(sent_to(&Vec::new()), (own.clone(), 4));
        let mut other = own.clone();
        other[70].1.push(0);
        other.remove(64);
        assert_eq!(sent_to(&other), (vec![own[64].clone(), own[70].clone()], 4 + 3 + 64));
        let without_sums = lacking(own.clone(), async |_| Ok(None));
        assert_eq!(without_sums.now_or_never().unwrap(), Ok(own));
    }
}
