//! Tells a handler that fails on every record, as when its own database is down, from a few bad records. It does no I/O.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

/// The handler has an outage after records of so many items were given up, with no delivery between them.
const ITEMS_MAX: usize = 3;

/// What a process has given up since its last delivery.
#[derive(Debug, Default)]
pub(super) struct Outage {
    items: BTreeSet<u64>,
    began_at: Option<Instant>,
    /// When each shard last gave up a record during the outage.
    given_up_at: BTreeMap<String, Instant>,
}

impl Outage {
    pub(super) fn has_begun(&self) -> bool {
        self.began_at.is_some()
    }

    /// Decides whether a shard gives up a record of this item that has no attempts left. During an outage, it gives up
    /// one in each `interval`.
    pub(super) fn gives_up(
        &mut self,
        shard: &str,
        item: u64,
        interval: Duration,
        now: Instant,
    ) -> bool {
        let Some(began_at) = self.began_at else {
            self.items.insert(item);
            self.began_at = (self.items.len() == ITEMS_MAX).then_some(now);
            return true;
        };
        let last_at = self.given_up_at.entry(shard.to_owned()).or_insert(began_at);
        let is_due = now >= *last_at + interval;
        if is_due {
            *last_at = now;
        }
        is_due
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const HOUR: Duration = Duration::from_secs(3_600);

    #[test]
    fn after_three_items_each_shard_gives_up_one_record_in_each_interval() {
        let (mut outage, began) = (Outage::default(), Instant::now());
        let failures = (0..150_u32).map(|minute| (["a", "b"][minute as usize % 2], minute));
        let given_up = failures.filter(|(shard, minute)| {
            outage.gives_up(shard, (*minute).into(), HOUR, began + HOUR / 60 * *minute)
        });
        assert_eq!(Vec::from_iter(given_up.map(|it| it.1)), [0, 1, 2, 62, 63, 122, 123]);
    }

    #[test]
    fn many_bad_records_of_two_items_are_no_outage() {
        let mut outage = Outage::default();
        assert!((0..9).all(|it| outage.gives_up("a", it % 2, HOUR, Instant::now())));
        assert!(!outage.has_begun());
    }
}
