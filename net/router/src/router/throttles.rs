//! Token buckets for the requests that shards throttle, so that most of the excess never reaches a shard.
//!
//! A request that is sent takes a token, and one that a shard accepts earns some. An overloaded shard's refusal says
//! how many, as its [rate](Overload::rate_percent). Any other throttle means two, as in the adaptive throttling of
//! Beyer et al., "Site Reliability Engineering", chapter 21. The router answers a request without a token with the
//! shard's last error. A bucket ends soon after the shard's last throttle, so the shard remains the authority: no
//! capacity stays unused, and no limit is exceeded.
//!
//! Buckets apply only to [sheddable](forebay_core::message::Envelope::is_sheddable) requests, because native clients
//! obey the shard's retry delays.

use forebay_core::ids::{GroupId, IdMap};
use forebay_core::message::{ErrorCause, Kind, PageBudget};
use forebay_core::overload::Overload;
use forebay_core::time::Nanos;

use super::refusal::Refusal;
use super::requests::Request;
use super::upstreams::At;

/// The tokens of a new bucket, so that a short burst of throttles changes nothing.
const FIRST_TOKENS: f64 = 100.0;
const TOKENS_MAX: f64 = 4_096.0;
/// The requests that probe a shard that accepts nothing.
const PROBES_PER_SECOND: f64 = 20.0;
/// The time from a shard's last throttle to the end of the bucket.
const BUCKET_NANOS: u64 = 500 * Nanos::PER_MILLI;

/// The requests that share a bucket.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
enum Key {
    /// A partition's writes (true) or reads, which exceed a capacity.
    Partition(GroupId, bool),
    /// A table's writes to an overloaded shard.
    Shard(u64, Option<At>),
    /// All writes of a table; see [`Throttles::refusal_for_table`].
    Table(u64),
}

/// The buckets that one request may need a token of.
#[derive(Clone, Copy, Debug)]
pub(super) struct Keys {
    partition: Key,
    shard: Option<Key>,
    table: Option<Key>,
}

impl Keys {
    /// None if the request is exempt. The rest of a page is, because its start was admitted.
    pub(super) fn of(request: &Request) -> Option<Keys> {
        let caller = Some(request.caller).filter(|it| it.is_sheddable)?;
        let begins_page = matches!(caller.kind, Kind::Query | Kind::Scan)
            && caller.budget.is_none_or(|it| it == PageBudget::default());
        let (route, is_write) = (request.route.as_ref()?, caller.writes_item());
        (is_write || begins_page || caller.kind == Kind::Get).then(|| Keys {
            partition: Key::Partition(route.record().group, is_write),
            shard: is_write.then(|| Key::Shard(request.table, route.leader())),
            table: is_write.then_some(Key::Table(request.table)),
        })
    }

    fn all(self) -> impl Iterator<Item = Key> {
        [Some(self.partition), self.shard, self.table].into_iter().flatten()
    }
}

#[derive(Debug)]
struct Bucket {
    tokens: f64,
    tokens_per_accepted: f64,
    refilled_at: Nanos,
    throttled_at: Nanos,
    refusal: Refusal,
}

impl Bucket {
    fn has_token(&mut self, now: Nanos) -> bool {
        let nanos = now.since(std::mem::replace(&mut self.refilled_at, now));
        self.tokens += PROBES_PER_SECOND * nanos as f64 / Nanos::PER_SECOND as f64;
        self.tokens >= 1.0
    }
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

    /// Whether a shard has throttled one of the table's writes lately.
    pub(super) fn is_throttling(&self, table: u64) -> bool {
        self.buckets.contains_key(&Key::Table(table))
    }

    /// The error for a write whose key is not known yet, while most of the table's writes are throttled. It takes no
    /// token. One hot key can empty this bucket, so only a thread with a backlog of its own should ask.
    pub(super) fn refusal_for_table(&mut self, table: u64, now: Nanos) -> Option<&Refusal> {
        let bucket = self.buckets.get_mut(&Key::Table(table))?;
        (!bucket.has_token(now)).then_some(&bucket.refusal)
    }

    /// Takes a request's tokens, or returns its error.
    pub(super) fn admit(&mut self, keys: Keys, now: Nanos) -> Result<(), Refusal> {
        // The table's bucket counts every write that was read, and refuses none of them.
        for key in [keys.table, keys.shard, Some(keys.partition)].into_iter().flatten() {
            let Some(bucket) = self.buckets.get_mut(&key) else { continue };
            if bucket.has_token(now) {
                bucket.tokens -= 1.0;
            } else if Some(key) != keys.table {
                return Err(bucket.refusal.clone());
            }
        }
        Ok(())
    }

    pub(super) fn accepted(&mut self, keys: Keys) {
        for key in keys.all() {
            self.buckets
                .entry(key)
                .and_modify(|it| it.tokens = TOKENS_MAX.min(it.tokens + it.tokens_per_accepted));
        }
    }

    pub(super) fn throttled(&mut self, keys: Keys, refusal: &Refusal, now: Nanos) {
        let shard = keys.shard.filter(|_| refusal.detail.cause == ErrorCause::Shed);
        let rate = |it: Overload| f64::from(it.rate_percent) / 100.0;
        let tokens_per_accepted = refusal.detail.overload.map_or(2.0, rate);
        let own = (shard.unwrap_or(keys.partition), tokens_per_accepted);
        let table = keys.table.map(|key| (key, tokens_per_accepted.max(2.0)));
        for (key, tokens_per_accepted) in table.into_iter().chain([own]) {
            let known = self.buckets.get(&key).map(|it| (it.tokens, it.refilled_at));
            let ((tokens, refilled_at), refusal) =
                (known.unwrap_or((FIRST_TOKENS, now)), refusal.clone());
            let bucket =
                Bucket { tokens, tokens_per_accepted, refilled_at, throttled_at: now, refusal };
            self.buckets.insert(key, bucket);
        }
    }

    /// Removes the buckets whose shards have stopped throttling.
    pub(super) fn expire(&mut self, now: Nanos) {
        self.buckets.retain(|_, it| now.since(it.throttled_at) < BUCKET_NANOS);
    }
}

#[cfg(test)]
mod tests {
    use forebay_core::message::ErrorCode;
    use forebay_core::overload::Bottleneck;

    use super::*;

    const TABLE: u64 = 7;

    fn write_to(group: u64, shard: At) -> Keys {
        let (shard, table) = (Some(Key::Shard(TABLE, Some(shard))), Some(Key::Table(TABLE)));
        Keys { partition: Key::Partition(GroupId(group), true), shard, table }
    }

    fn shed(rate_percent: Option<u16>) -> Refusal {
        let mut refusal = Refusal::shed();
        refusal.detail.overload =
            rate_percent.map(|rate_percent| Overload { bottleneck: Bottleneck::Cpu, rate_percent });
        refusal
    }

    /// Offers ten writes a millisecond for a second, to a shard that accepts `limit` of them. Returns how many were
    /// sent, and accepted.
    fn offer(throttles: &mut Throttles, refusal: &Refusal, second: u64, limit: u64) -> (u64, u64) {
        let (keys, mut sent, mut accepted) = (write_to(1, 1), 0, 0);
        for step in 0..10_000 {
            let now = Nanos(second * Nanos::PER_SECOND + step * 100_000);
            throttles.expire(now);
            if throttles.admit(keys, now).is_err() {
                continue;
            }
            sent += 1;
            if accepted < (step + 1) * limit / 10_000 {
                accepted += 1;
                throttles.accepted(keys);
            } else {
                throttles.throttled(keys, refusal, now);
            }
        }
        (sent, accepted)
    }

    #[test]
    fn a_shard_gets_the_rate_that_it_names_or_twice_its_limit_and_everything_once_it_recovers() {
        let capacity = Refusal::constant(ErrorCode::Overloaded, "");
        for (refusal, rate) in [
            (capacity, 2_000),
            (shed(None), 2_000),
            (shed(Some(300)), 3_000),
            (shed(Some(150)), 1_500),
        ] {
            let mut throttles = Throttles::default();
            for second in 0..10 {
                let (sent, accepted) = offer(&mut throttles, &refusal, second, 1_000);
                assert!(accepted >= 950 && sent.abs_diff(rate) < 200, "{accepted} of {sent}");
            }
            assert!(offer(&mut throttles, &refusal, 10, 0).0 < 200);
            offer(&mut throttles, &refusal, 11, 10_000);
            assert_eq!(offer(&mut throttles, &refusal, 12, 10_000), (10_000, 10_000));
            assert!(throttles.is_empty());
        }
    }

    #[test]
    fn an_overload_holds_the_tables_writes_to_one_shard_and_a_capacity_those_to_one_partition() {
        let now = Nanos(Nanos::PER_SECOND);
        let capacity = Refusal::constant(ErrorCode::Overloaded, "");
        for (refusal, expected) in
            [(shed(Some(100)), [false, false, true]), (capacity, [false, true, true])]
        {
            let mut throttles = Throttles::default();
            throttles.throttled(write_to(1, 1), &refusal, now);
            assert_eq!(throttles.refusal_for_table(TABLE, now), None);
            while throttles.admit(write_to(1, 1), now).is_ok() {}
            assert_eq!(throttles.refusal_for_table(TABLE, now), Some(&refusal));
            let writes = [write_to(1, 1), write_to(2, 1), write_to(3, 2)];
            assert_eq!(writes.map(|it| throttles.admit(it, now).is_ok()), expected);
        }
    }
}
