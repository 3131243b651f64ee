//! Registers disk buffers with a ring, within the user's limit on locked memory (`ulimit -l`).

use std::sync::Once;

use forebay_core::ids::ShardId;
use forebay_core::size::ByteSize;
use forebay_storage::block::BlockBuf;
use forebay_storage::log::LogConfig;

use super::config::NodeConfig;
use crate::ring::{self, Ring, RingError};

/// The part of what this user may lock that one shard's buffers take: rings and executors of all shards need
/// theirs, also of those that start later.
const BUFFERS_SHARE: u64 = 8;
/// A buffer inside a huge page is charged as the whole page.
const HUGE_PAGE_BYTES: u64 = 2 << 20;

/// How many of its log's buffers a shard is to register.
pub(super) fn buffers_wanted(config: &NodeConfig, log: &LogConfig) -> usize {
    let allowed = config.registered_bytes / u64::from(log.batch_bytes_max);
    log.buffers_wanted().min(allowed as usize)
}

/// The limit under which each of so many shards registers all that it is to.
#[must_use]
pub fn limit_wanted_bytes(config: &NodeConfig, shards: u64) -> u64 {
    let log =
        LogConfig { in_flight_max: config.batches_in_flight, ..LogConfig::standard(ShardId(0), 0) };
    let each = u64::from(log.batch_bytes_max).max(HUGE_PAGE_BYTES);
    buffers_wanted(config, &log) as u64 * each * shards.max(BUFFERS_SHARE)
}

/// Registers as many buffers as this user may lock. The others do the same work, and cost it a page walk for each
/// operation.
pub(super) fn register(ring: &Ring, pool: &mut [BlockBuf]) -> Result<(), RingError> {
    let all = pool.len();
    let each = pool.first().map_or(0, |buf| buf.len() as u64).max(HUGE_PAGE_BYTES);
    let lockable = ring::lockable_bytes();
    let mut count = lockable.map_or(all, |bytes| all.min((bytes / BUFFERS_SHARE / each) as usize));
    while count > 0 {
        match ring.register_buffers(&mut pool[..count]) {
            Ok(()) => break,
            Err(RingError::MemlockTooSmall { .. } | RingError::MemoryShort { .. }) => count /= 2,
            Err(error) => return Err(error),
        }
    }
    if count < all {
        static SAID: Once = Once::new();
        let limit = lockable.map_or("memory is low".to_owned(), |bytes| {
            format!("this user may lock only {}, of which the rings need a part", ByteSize(bytes))
        });
        SAID.call_once(|| {
            tracing::warn!(
                "only {count} of {all} disk buffers are registered, so disk I/O uses slightly more CPU: {limit}; \
                 raise `ulimit -l` (LimitMEMLOCK= in systemd)"
            );
        });
    }
    Ok(())
}
