//! A token bucket for each partition that throttles this router thread, so that most of the excess never reaches a shard.
//!
//! Each request that the partition accepts adds two tokens, and each one that is sent takes one. The shard therefore still
//! sees about twice what it can accept, and remains the authority: no capacity stays unused, and no limit is exceeded.
//! The router answers the other requests with the shard's last throttling error.
//!
//! This is the adaptive throttling of Beyer et al., "Site Reliability Engineering", chapter 21. It applies only to
//! [sheddable](forebay_core::message::Envelope::is_sheddable) requests, because native clients obey the shard's retry
//! delays.

use forebay_core::ids::{GroupId, IdMap};
use forebay_core::message::{Kind, PageBudget};
use forebay_core::time::Nanos;

use super::refusal::Refusal;
use super::requests::Request;

const TOKENS_PER_ACCEPTED: f64 = 2.0;
/// A new bucket has so many, so that a short burst of throttles changes nothing.
const FIRST_TOKENS: f64 = 100.0;
const TOKENS_MAX: f64 = 4_096.0;
/// Requests that probe a partition that accepts nothing.
const PROBES_PER_SECOND: f64 = 20.0;
/// A bucket is removed so long after the partition's last throttle.
const BUCKET_NANOS: u64 = 500 * Nanos::PER_MILLI;

/// A partition, and whether the bucket is for its writes.
pub(super) type Key = (GroupId, bool);

/// The bucket that a request needs a token of. The rest of a page needs none, because its start was admitted.
pub(super) fn key_of(request: &Request) -> Option<Key> {
    let caller = Some(request.caller).filter(|it| it.is_sheddable)?;
    let is_write = match caller.kind {
        Kind::Put | Kind::Delete | Kind::Update => true,
        Kind::Get => false,
        Kind::Query | Kind::Scan if caller.budget.is_none_or(|it| it == PageBudget::default()) => {
            false
        }
        _ => return None,
    };
    Some((request.route.as_ref()?.record().group, is_write))
}

#[derive(Debug)]
struct Bucket {
    tokens: f64,
    refilled_at: Nanos,
    throttled_at: Nanos,
    refusal: Refusal,
}

/// One thread's buckets.
#[derive(Debug, Default)]
pub(super) struct Throttles {
    buckets: IdMap<Key, Bucket>,
}

impl Throttles {
    #[inline]
    pub(super) fn is_empty(&self) -> bool {
        self.buckets.is_empty()
    }

    pub(super) fn has_bucket(&self, key: Key) -> bool {
        self.buckets.contains_key(&key)
    }

    /// Takes a token for a request, or returns its error.
    pub(super) fn admit(&mut self, key: Key, now: Nanos) -> Result<(), Refusal> {
        let Some(bucket) = self.buckets.get_mut(&key) else { return Ok(()) };
        let nanos = now.since(std::mem::replace(&mut bucket.refilled_at, now));
        bucket.tokens += PROBES_PER_SECOND * nanos as f64 / Nanos::PER_SECOND as f64;
        if bucket.tokens < 1.0 {
            return Err(bucket.refusal.clone());
        }
        bucket.tokens -= 1.0;
        Ok(())
    }

    pub(super) fn accepted(&mut self, key: Key) {
        if let Some(bucket) = self.buckets.get_mut(&key) {
            bucket.tokens = TOKENS_MAX.min(bucket.tokens + TOKENS_PER_ACCEPTED);
        }
    }

    pub(super) fn throttled(&mut self, key: Key, refusal: Refusal, now: Nanos) {
        let known = self.buckets.get(&key);
        let (tokens, refilled_at) =
            known.map_or((FIRST_TOKENS, now), |it| (it.tokens, it.refilled_at));
        self.buckets.insert(key, Bucket { tokens, refilled_at, throttled_at: now, refusal });
    }

    /// Removes the buckets of the partitions that have stopped throttling.
    pub(super) fn expire(&mut self, now: Nanos) {
        self.buckets.retain(|_, it| now.since(it.throttled_at) < BUCKET_NANOS);
    }
}

#[cfg(test)]
mod tests {
    use forebay_core::message::ErrorCode;

    use super::*;

    /// Offers ten requests a millisecond for a second, to a shard that accepts `limit` of them. Returns how many were
    /// sent, and accepted.
    fn offer(throttles: &mut Throttles, second: u64, limit: u64) -> (u64, u64) {
        let (key, mut sent, mut accepted) = ((GroupId(1), true), 0, 0);
        for step in 0..10_000 {
            let now = Nanos(second * Nanos::PER_SECOND + step * 100_000);
            throttles.expire(now);
            if throttles.admit(key, now).is_err() {
                continue;
            }
            sent += 1;
            if accepted < (step + 1) * limit / 10_000 {
                accepted += 1;
                throttles.accepted(key);
            } else {
                throttles.throttled(key, Refusal::constant(ErrorCode::Overloaded, ""), now);
            }
        }
        (sent, accepted)
    }

    #[test]
    fn a_shard_gets_about_twice_its_limit_and_everything_once_the_limit_is_lifted() {
        let mut throttles = Throttles::default();
        let seconds = Vec::from_iter((0..10).map(|second| offer(&mut throttles, second, 1_000)));
        for (sent, accepted) in seconds {
            assert!(accepted >= 950 && (1_800..2_200).contains(&sent), "{accepted} of {sent}");
        }
        assert!(offer(&mut throttles, 10, 0).0 < 200);
        offer(&mut throttles, 11, 10_000);
        assert_eq!(offer(&mut throttles, 12, 10_000), (10_000, 10_000));
        assert!(throttles.is_empty());
    }
}
