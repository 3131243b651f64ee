//! One shard's share of a table's capacity: a token bucket whose rate GAC servers set.
//!
//! A grant has a fraction of the table's capacity, and a rate at which burst capacity moves to or
//! from the shard. The shard uses the first two servers in the table's rendezvous order, and takes
//! the smaller of their grants.
//!
//! Without grants a shard has a fixed share, by the partitions that it leads. The last grant only
//! bridges a short gap: it reflects the demand of one second, in which all clients may have waited
//! at another shard.
//!
//! "Smaller" is measured over time. Two servers grant the same change a moment apart, so taking the
//! minimum at each instant would lose capacity with every change. The shard therefore remembers
//! what one server granted beyond the actual refill, up to a quarter of a grant, and uses it once
//! the other server has granted it too.

use super::Grant;
use super::bucket::{Bucket, UNIT, during};
use super::grants::{MOVED_MILLIS_MAX, MOVED_MILLIS_MIN};
use super::reservations::{BucketState, Reservations, wait_nanos};
use crate::time::Nanos;

/// All of a table's capacity.
pub(super) const WHOLE: u64 = 1 << 32;
/// Servers whose grants are kept for a table; two of them count.
const SERVERS_MAX: usize = 4;
/// A grant expires after this long. Three new ones normally arrive in that time.
pub(super) const GRANT_NANOS: u64 = 350 * Nanos::PER_MILLI;
/// How long the last granted part is kept: a server waits up to a second for a silent shard before it grants again.
const BRIDGE_NANOS: u64 = 1_500 * Nanos::PER_MILLI;
/// The interval at which demand is measured.
const SLOT_NANOS: u64 = 100 * Nanos::PER_MILLI;
/// Bounds on a retry delay without a reservation. Clients must not spin, nor wait for a rate that the next grant raises.
const RETRY_NANOS_MIN: u64 = 50 * Nanos::PER_MILLI;
const RETRY_NANOS_MAX: u64 = 250 * Nanos::PER_MILLI;
/// Demand is a moving average over about this many intervals.
const SLOTS_SMOOTHED: i64 = 10;
/// Throttled requests count as debt, up to the refill of this period. It is shorter than the time
/// in which debts are evened out, so no shard has to give up more than it receives.
const LINE_MILLIS_MAX: i64 = 250;
const _: () = assert!((LINE_MILLIS_MAX as i128) < MOVED_MILLIS_MIN);

#[derive(Clone, Copy, Debug)]
struct ServerGrant {
    server: u64,
    part: u64,
    moved: i64,
    until: Nanos,
    /// What the server granted beyond the actual refill, as a rate over a grant's lifetime.
    ahead: i64,
}

/// A table's token bucket on one shard, and the grants that set its rate.
#[derive(Debug)]
pub(super) struct Share {
    table: u64,
    /// Of the whole table, in thousandths of a unit a second.
    limit: i64,
    /// The seconds of unused capacity that the bucket saves.
    depth_seconds: i64,
    bucket: Bucket,
    reservations: Reservations,
    /// Tokens outside the bucket, which no grant moves or caps.
    allowance: i64,
    part: u64,
    /// The part without grants.
    fixed_part: u64,
    /// When the fixed part applies again, unless another grant arrives.
    granted_until: Nanos,
    told: [Option<ServerGrant>; SERVERS_MAX],
    /// Up to when `ahead` is counted.
    counted_at: Nanos,
    /// When a grant or the bridge ends.
    expires_at: Nanos,
    slot_at: Nanos,
    spent: i64,
    /// The average demand per second.
    wanted: i64,
}

impl Share {
    /// Starts with one second's worth of tokens.
    pub(super) fn new(table: u64, limit: i64, depth_seconds: i64, part: u64, now: Nanos) -> Share {
        let mut share = Share {
            table,
            limit,
            depth_seconds,
            bucket: Bucket::new(0, 1, now),
            reservations: Reservations::default(),
            allowance: 0,
            part,
            fixed_part: part,
            granted_until: now,
            told: [None; SERVERS_MAX],
            counted_at: now,
            expires_at: Nanos(u64::MAX),
            slot_at: now,
            spent: 0,
            wanted: 0,
        };
        share.bucket.take(-during(share.rate_of(part), 1));
        share.apply(now);
        share
    }

    /// Adds one second of the whole table's capacity, once.
    pub(super) fn add_allowance(&mut self) {
        self.allowance = during(self.limit, 1);
    }

    /// Sets the allowance to so many seconds of a part of the table's capacity. Only the first call can raise it.
    pub(super) fn set_initial_burst(&mut self, part: u64, seconds: i64, is_first: bool) {
        let amount = during(self.rate_of(part), seconds);
        self.allowance = if is_first { amount } else { self.allowance.min(amount) };
    }

    fn rate_of(&self, part: u64) -> i64 {
        (i128::from(self.limit) * i128::from(part) / i128::from(WHOLE)) as i64
    }

    /// Sets the table's limit, and this shard's part of it without grants.
    pub(super) fn configure(&mut self, limit: i64, fixed_part: u64, now: Nanos) {
        let is_lowered = limit < self.limit;
        (self.limit, self.fixed_part) = (limit, fixed_part);
        self.apply(now);
        if is_lowered {
            self.bucket.cap(self.depth_of(self.part));
        }
    }

    /// Applies a server's grant.
    pub(super) fn apply_grant(&mut self, server: u64, grant: &Grant, now: Nanos) {
        let (part, until) = (grant.part.min(WHOLE), now + GRANT_NANOS);
        self.count_ahead(now);
        self.granted_until = now + BRIDGE_NANOS;
        let own = self.told.iter().position(|told| told.is_some_and(|told| told.server == server));
        let ahead = own.and_then(|place| self.told[place]).map_or(0, |before| before.ahead);
        // The places are in rendezvous order, so all shards keep the same servers however many there are.
        let place = own.unwrap_or(SERVERS_MAX - 1);
        self.told[place] = Some(ServerGrant { server, part, moved: grant.moved, until, ahead });
        self.apply(now);
    }

    /// Updates each grant's `ahead` for the elapsed time.
    fn count_ahead(&mut self, now: Nanos) {
        let nanos = now.since(std::mem::replace(&mut self.counted_at, now)).min(GRANT_NANOS);
        let most = i128::from(self.rate_of(self.part) / 4);
        self.told = self.told.map(|told| {
            let told = told?;
            let more = i128::from(self.granted(&told)) - i128::from(self.bucket.rate());
            let ahead = i128::from(told.ahead) + more * i128::from(nanos) / i128::from(GRANT_NANOS);
            Some(ServerGrant { ahead: ahead.clamp(-most, most) as i64, ..told })
        });
    }

    /// The rate that a server grants.
    fn granted(&self, told: &ServerGrant) -> i64 {
        self.rate_of(told.part).saturating_add(told.moved)
    }

    /// Expires old grants, and sets the bucket's rate and depth from the remaining ones.
    fn apply(&mut self, now: Nanos) {
        self.bucket.refill(now);
        self.count_ahead(now);
        for place in &mut self.told {
            *place = place.filter(|told| told.until > now);
        }
        let table = self.table;
        self.told.sort_unstable_by_key(|told| told.map_or(u64::MAX, |t| rank(table, t.server)));
        let told = self.told;
        let counted = || told.iter().flatten().take(2);
        let is_granted = now < self.granted_until;
        match counted().map(|told| told.part).min() {
            Some(part) => self.part = part,
            None if is_granted => {}
            None => self.part = self.fixed_part,
        }
        let ends = told.iter().flatten().map(|told| told.until);
        self.expires_at =
            ends.min().unwrap_or(if is_granted { self.granted_until } else { Nanos(u64::MAX) });
        let rate = self.rate_of(self.part);
        let granted = counted().map(|told| self.granted(told).saturating_add(told.ahead)).min();
        self.bucket.set_rate(granted.unwrap_or(rate), self.depth_of(self.part));
        // Savings above the depth stay only while a server moves them to other shards.
        let kept = |told: &ServerGrant| {
            let leaving =
                during(told.moved.min(0).saturating_neg(), MOVED_MILLIS_MAX as i64 / 1000);
            self.depth_of(told.part).saturating_add(leaving)
        };
        let fixed = (!is_granted).then(|| self.depth_of(self.part));
        if let Some(level_max) = counted().map(kept).max().or(fixed) {
            self.bucket.cap(level_max);
        }
    }

    /// The burst capacity of a shard with this share.
    fn depth_of(&self, part: u64) -> i64 {
        during(self.rate_of(part), self.depth_seconds).max(UNIT)
    }

    #[inline]
    pub(super) fn refill(&mut self, now: Nanos) {
        if now >= self.expires_at {
            self.apply(now);
        }
        self.bucket.refill(now);
        if now.since(self.slot_at) >= SLOT_NANOS {
            self.end_slots(now);
        }
    }

    #[cold]
    fn end_slots(&mut self, now: Nanos) {
        let slots = now.since(self.slot_at) / SLOT_NANOS;
        self.slot_at = self.slot_at + slots * SLOT_NANOS;
        self.reservations.advance(now);
        let waiting = self.reservations.waiting();
        for _ in 0..slots.min(20 * SLOTS_SMOOTHED as u64) {
            let spent = std::mem::take(&mut self.spent) * (Nanos::PER_SECOND / SLOT_NANOS) as i64;
            self.wanted += (spent + waiting - self.wanted) / SLOTS_SMOOTHED;
        }
    }

    /// Checks whether a request may pass. If not, returns its retry delay in nanoseconds.
    #[inline]
    pub(super) fn check(&mut self, request_hash: u32, cost: i64, now: Nanos) -> Result<(), u64> {
        self.refill(now);
        let drawn = cost.saturating_sub(self.bucket.level()).clamp(0, self.allowance);
        self.allowance -= drawn;
        self.bucket.take(-drawn);
        let state = BucketState { level: self.bucket.level(), rate: self.bucket.rate() };
        self.reservations.check(request_hash, cost, state, now).map_err(|nanos| {
            match self.rate_of(self.part) {
                // The whole refill is moving to other shards. Even after that, the shard's own share
                // has to repay its debt.
                rate if state.rate <= 0 && rate > 0 => {
                    nanos.max(wait_nanos(cost - state.level, rate))
                }
                _ => nanos,
            }
        })
    }

    /// Like [`Share::check`], but without reservations: any request passes while the debt is below `credit`.
    pub(super) fn check_credit(&mut self, credit: i64, cost: i64, now: Nanos) -> Result<(), u64> {
        let excess = -self.level_at(now).saturating_add(credit);
        if excess < 0 {
            return Ok(());
        }
        // A throttled request is demand too.
        self.spent = self.spent.saturating_add(cost);
        let at_own_rate = wait_nanos(excess, self.bucket.rate().max(1));
        let at_whole_rate = wait_nanos(excess, self.limit.max(1));
        Err(at_own_rate.clamp(RETRY_NANOS_MIN, RETRY_NANOS_MAX).max(at_whole_rate))
    }

    /// The tokens in the bucket; negative for a debt.
    pub(super) fn level_at(&mut self, now: Nanos) -> i64 {
        self.refill(now);
        self.bucket.level()
    }

    pub(super) fn take(&mut self, request_hash: u32, cost: i64) {
        self.reservations.redeem(request_hash);
        self.settle(cost);
    }

    /// Takes `cost` if it is available and nothing is reserved. The caller has already refilled
    /// the bucket.
    #[inline]
    pub(super) fn take_if_free(&mut self, cost: i64) -> bool {
        let is_free = self.reservations.is_free(cost, self.bucket.level());
        if is_free {
            self.settle(cost);
        }
        is_free
    }

    #[inline]
    pub(super) fn settle(&mut self, cost: i64) {
        self.bucket.take(cost);
        self.spent = self.spent.saturating_add(cost);
    }

    /// Like [`Share::settle`], but forgives what would raise the debt above a second of the whole limit.
    pub(super) fn settle_bounded(&mut self, cost: i64, now: Nanos) {
        let credit = self.level_at(now).saturating_add(during(self.limit, 1));
        self.settle(cost.min(credit.max(0)));
    }

    /// Adds a request's final cost to the averages.
    #[inline]
    pub(super) fn record_cost(&mut self, cost: i64) {
        self.reservations.record_cost(cost);
    }

    /// Returns the demand per second, including throttled requests, and the burst capacity
    /// (negative for a debt), in thousandths of a unit.
    pub(super) fn report(&mut self, now: Nanos) -> (u64, i64) {
        self.refill(now);
        // Units reserved for due requests must not move to other shards.
        let (level, owed) = (self.bucket.level(), self.reservations.owed());
        let line_max = during(self.rate_of(self.part), 1) / 1000 * LINE_MILLIS_MAX;
        let line = (self.reservations.waiting() - owed).min(line_max);
        let saved = (level - owed.min(level.max(0))).saturating_sub(line);
        ((self.wanted.max(0) / (UNIT / 1000)) as u64, saved / (UNIT / 1000))
    }
}

/// A server's rank in a table's rendezvous order. All shards compute the same order, and a server
/// that joins or leaves does not affect other servers' tables.
fn rank(table: u64, server: u64) -> u64 {
    let mixed = (table ^ server.rotate_left(32)).wrapping_mul(0x9e37_79b9_7f4a_7c15);
    let mixed = (mixed ^ (mixed >> 32)).wrapping_mul(0xd6e8_feb8_6659_fd93);
    mixed ^ (mixed >> 32)
}
