//! Token buckets for the requests that shards throttle, so that most of the excess never reaches a shard.
//!
//! A request that is sent takes a token, and one that a shard accepts earns some. An overloaded shard's refusal says
//! how many, as its [rate](forebay_core::overload::Overload::rate_percent). Any other throttle means two, as in the
//! adaptive throttling of Beyer et al., "Site Reliability Engineering", chapter 21. The router answers a request
//! without a token with the shard's last error. A bucket ends soon after the shard's last throttle, so the shard
//! remains the authority: no capacity stays unused, and no limit is exceeded.
//!
//! Buckets apply only to [sheddable](forebay_core::message::Envelope::is_sheddable) requests, because native clients
//! obey the shard's retry delays.

use forebay_core::ids::{GroupId, IdMap};
use forebay_core::message::{ErrorCause, Kind, PageBudget};
use forebay_core::time::Nanos;

use super::refusal::RouterRefusal;
use super::requests::Request;
use super::upstreams::At;

/// The tokens of a new bucket, so that a short burst of throttles changes nothing.
const FIRST_TOKENS: f64 = 100.0;
/// The most tokens that a bucket saves, so that it soon acts again after a calm period.
const TOKENS_MAX: f64 = 4_096.0;
/// The time from a shard's last throttle to the end of the bucket.
const BUCKET_NANOS: u64 = 500 * Nanos::PER_MILLI;

/// The requests that share a bucket.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
enum Key {
    /// A partition's writes (true) or reads, which exceed a capacity.
    Partition(GroupId, bool),
    /// A table's writes to an overloaded shard.
    Shard(u64, Option<At>),
    /// All writes of a table; see [`Throttles::refuses_most`].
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
        [self.table, self.shard, Some(self.partition)].into_iter().flatten()
    }
}

#[derive(Debug)]
struct Bucket {
    tokens: f64,
    tokens_per_accepted: f64,
    throttled_at: Nanos,
    refusal: RouterRefusal,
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

    /// Whether most of the table's writes are throttled, so that one whose key is not known yet would be too. One hot
    /// key can cause that, so only a thread with a backlog of its own should ask.
    pub(super) fn refuses_most(&self, table: u64) -> bool {
        self.buckets.get(&Key::Table(table)).is_some_and(|it| it.tokens < 1.0)
    }

    /// Takes a request's tokens, or returns its error.
    pub(super) fn admit(&mut self, keys: Keys) -> Result<(), RouterRefusal> {
        for key in keys.all() {
            match self.buckets.get_mut(&key) {
                Some(bucket) if bucket.tokens >= 1.0 => bucket.tokens -= 1.0,
                // The table's bucket counts every write that was read, and refuses none of them.
                Some(bucket) if Some(key) != keys.table => return Err(bucket.refusal.clone()),
                _ => {}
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

    pub(super) fn throttled(&mut self, keys: Keys, refusal: &RouterRefusal, throttled_at: Nanos) {
        let shard = keys.shard.filter(|_| refusal.detail.cause == ErrorCause::Shed);
        let rate = refusal.detail.overload.map_or(2.0, |it| f64::from(it.rate_percent) / 100.0);
        let table = keys.table.map(|key| (key, rate.max(2.0)));
        for (key, tokens_per_accepted) in
            table.into_iter().chain([(shard.unwrap_or(keys.partition), rate)])
        {
            let tokens = self.buckets.get(&key).map_or(FIRST_TOKENS, |it| it.tokens);
            let refusal = refusal.clone();
            self.buckets.insert(key, Bucket { tokens, tokens_per_accepted, throttled_at, refusal });
        }
    }

    /// The router's periodic check. Removes the buckets whose shards have stopped throttling. The others get a token,
    /// with which a request probes a shard that accepts nothing.
    pub(super) fn tick(&mut self, now: Nanos) {
        self.buckets.retain(|_, it| now.since(it.throttled_at) < BUCKET_NANOS);
        self.buckets.values_mut().for_each(|it| it.tokens = TOKENS_MAX.min(it.tokens + 1.0));
    }
}

#[cfg(test)]
mod tests {
    use forebay_core::message::ErrorCode;
    use forebay_core::overload::{Bottleneck, Overload};

    use super::*;
    use crate::router::LOOK_NANOS;

    const TABLE: u64 = 7;

    fn write_to(group: u64, shard: At) -> Keys {
        let (shard, table) = (Some(Key::Shard(TABLE, Some(shard))), Some(Key::Table(TABLE)));
        Keys { partition: Key::Partition(GroupId(group), true), shard, table }
    }

    fn shed(rate_percent: Option<u16>) -> RouterRefusal {
        let mut refusal = RouterRefusal::shed();
        refusal.detail.overload =
            rate_percent.map(|rate_percent| Overload { bottleneck: Bottleneck::Cpu, rate_percent });
        refusal
    }

    /// Offers ten writes a millisecond for a second, to a shard that accepts `limit` of them. Returns how many were
    /// sent, and accepted.
    fn offer(
        throttles: &mut Throttles,
        refusal: &RouterRefusal,
        second: u64,
        limit: u64,
    ) -> (u64, u64) {
        let (keys, mut sent, mut accepted) = (write_to(1, 1), 0, 0);
        for step in 0..10_000 {
            let now = Nanos(second * Nanos::PER_SECOND + step * 100_000);
            if now.0.is_multiple_of(LOOK_NANOS) {
                throttles.tick(now);
            }
            if throttles.admit(keys).is_err() {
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
        let capacity = RouterRefusal::constant(ErrorCode::Overloaded, "");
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
    fn a_bucket_begins_with_a_burst_gets_a_probe_at_each_check_and_saves_only_so_much() {
        let (mut throttles, keys) = (Throttles::default(), write_to(1, 1));
        let drain = |it: &mut Throttles| (0..9_999).take_while(|_| it.admit(keys).is_ok()).count();
        throttles.throttled(keys, &shed(None), Nanos(0));
        assert_eq!(drain(&mut throttles), 100);
        throttles.tick(Nanos(LOOK_NANOS));
        assert_eq!(drain(&mut throttles), 1);
        (0..10_000).for_each(|_| throttles.accepted(keys));
        assert_eq!(drain(&mut throttles), 4_096);
    }

    #[test]
    fn an_overload_holds_the_tables_writes_to_one_shard_and_a_capacity_those_to_one_partition() {
        let now = Nanos(Nanos::PER_SECOND);
        let capacity = RouterRefusal::constant(ErrorCode::Overloaded, "");
        for (refusal, expected) in
            [(shed(Some(100)), [false, false, true]), (capacity, [false, true, true])]
        {
            let mut throttles = Throttles::default();
            throttles.throttled(write_to(1, 1), &refusal, now);
            assert!(!throttles.refuses_most(TABLE));
            while throttles.admit(write_to(1, 1)).is_ok() {}
            assert!(throttles.refuses_most(TABLE));
            let writes = [write_to(1, 1), write_to(2, 1), write_to(3, 2)];
            assert_eq!(writes.map(|it| throttles.admit(it).is_ok()), expected);
        }
    }
}
