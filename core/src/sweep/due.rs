//! When a row expires.

use crate::changes::{Config, TTL_AGE_SECONDS_MAX};
use crate::derived::Row;
use crate::derived::stream::{self, Entry, OPEN_VERSION, STORED_MICROS, STUB_MICROS};
use crate::global::{Versioned, item_of};
use crate::item::{ItemRef, ValueRef};

const MICROS_PER_SECOND: u64 = 1_000_000;

/// How long a stream's expired records wait for later ones, so that one trim deletes many.
pub(super) fn delay_micros(config: &Config) -> u64 {
    let Config::Stream { retention_micros, .. } = config else { return 0 };
    (retention_micros / 8).min(300 * MICROS_PER_SECOND)
}

/// How far the time and the floor have come.
#[derive(Clone, Copy, Debug)]
pub struct Horizon {
    /// At 0, which pauses a TTL, no item expires.
    pub now_micros: u64,
    /// No delivery below this version is accepted any more (**Rule (index floor)**).
    pub floor: u64,
}

impl Horizon {
    /// Of a partition with this configuration.
    #[must_use]
    pub fn of(config: &Config, now_micros: u64) -> Horizon {
        let floor = match config {
            Config::Index { floor, .. } => *floor,
            _ => {
                config.regions().filter(|it| it.has_peers()).map_or(u64::MAX, |it| it.floor_micros)
            }
        };
        Horizon { now_micros, floor }
    }
}

/// When a row, or the first of several, expires.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Due {
    /// At this time.
    pub time_micros: u64,
    /// Or when the floor exceeds this version of a tombstone.
    pub version: u64,
}

impl Default for Due {
    fn default() -> Due {
        Due::NEVER
    }
}

impl Due {
    /// Of a row that stays.
    pub const NEVER: Due = Due::at(u64::MAX);
    pub(super) const UNREAD: Due = Due::at(0);

    /// Of a row that expires at this time.
    #[must_use]
    pub const fn at(time_micros: u64) -> Due {
        Due { time_micros, version: u64::MAX }
    }

    /// Of a partition's row. `now_micros` only decides which TTLs are too old to count.
    #[must_use]
    pub fn of(config: &Config, key: &[u8], value: &[u8], now_micros: u64) -> Due {
        let tombstone = |version| Due { version, ..Due::NEVER };
        match (config, Row::parse(value)) {
            (Config::Base(base), _) => match item_of(value) {
                None => tombstone(Versioned::of(value).written_micros()),
                Some(item) => {
                    let oldest =
                        (now_micros / MICROS_PER_SECOND).saturating_sub(TTL_AGE_SECONDS_MAX);
                    let seconds =
                        base.ttl_attribute.as_ref().and_then(|name| ttl_seconds(item, name));
                    let seconds = seconds.filter(|it| *it >= oldest.max(1));
                    seconds.map_or(Due::NEVER, |it| Due::at(it.saturating_mul(MICROS_PER_SECOND)))
                }
            },
            (Config::Index { .. }, Some(row)) if row.payload.is_empty() => tombstone(row.version),
            (Config::Index { oldest, .. }, Some(row)) if row.version < *oldest => Due::at(0),
            (Config::Stream { retention_micros, .. }, Some(row)) if row.version != OPEN_VERSION => {
                let micros = match stream::entry_of(key, value) {
                    None => STORED_MICROS,
                    Some(Entry::Record(record)) if !record.is_stub() => {
                        retention_micros.saturating_add(delay_micros(config))
                    }
                    Some(_) => STUB_MICROS,
                };
                Due::at(row.version.saturating_add(micros))
            }
            _ => Due::NEVER,
        }
    }

    /// The size of the row's key if the row is a tombstone, and otherwise 0.
    #[must_use]
    pub fn dead_bytes(self, key: &[u8]) -> u64 {
        if self.version == u64::MAX { 0 } else { key.len() as u64 }
    }

    /// Of the rows of both.
    #[must_use]
    pub fn min(self, other: Due) -> Due {
        Due {
            time_micros: self.time_micros.min(other.time_micros),
            version: self.version.min(other.version),
        }
    }

    /// Whether it has expired.
    #[must_use]
    pub fn is_past(self, horizon: Horizon) -> bool {
        self.time_micros <= horizon.now_micros || self.version < horizon.floor
    }
}

/// The item's TTL in seconds since 1970, rounded up. A negative one is 0, and a huge one the maximum.
#[must_use]
pub fn ttl_seconds(item: &[u8], attribute: &str) -> Option<u64> {
    let ValueRef::N(number) = ItemRef::trusted(item).get(attribute)? else { return None };
    number
        .to_number()
        .to_u64()
        .or_else(|| Some(number.to_string().parse::<f64>().ok()?.ceil() as u64))
}
