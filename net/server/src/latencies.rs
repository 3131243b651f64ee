//! A cluster's latencies between two polls of its shards, for `forebay top` and the overview.

use std::collections::BTreeMap;
use std::net::SocketAddr;

use forebay_net::admin::ShardLoad;
use forebay_net::metrics::Stage;

/// The responses of one poll, by shard.
pub type Loads = BTreeMap<SocketAddr, ShardLoad>;

/// Counts by powers of two, as in [`ShardLoad::answered`].
#[derive(Clone, Debug, Default)]
pub struct Histogram(Vec<u64>);

impl Histogram {
    /// Adds what a shard has counted between two polls.
    pub fn add_between(&mut self, before: Option<&Vec<u64>>, now: &[u64]) {
        self.0.resize(self.0.len().max(now.len()), 0);
        for (at, (sum, count)) in self.0.iter_mut().zip(now).enumerate() {
            *sum += count.saturating_sub(before.and_then(|it| it.get(at)).copied().unwrap_or(0));
        }
    }

    pub fn count(&self) -> u64 {
        self.0.iter().sum()
    }

    /// The upper bound of the bucket that holds this percentile.
    pub fn percentile(&self, percent: u64) -> String {
        let (all, mut sum) = (self.count(), 0);
        let is_reached = |count: &u64| {
            sum += count;
            all > 0 && sum * 100 >= all * percent
        };
        match self
            .0
            .iter()
            .position(is_reached)
            .map(|at| (at, 1.024 * (1_u64 << at.min(40)) as f64))
        {
            None => "-".to_owned(),
            // A shard reads its clock once per turn, so a response within the turn has no measured time.
            Some((0, _)) => "none".to_owned(),
            Some((_, micros @ ..1000.0)) => format!("{micros:.0} us"),
            Some((_, micros @ ..1_000_000.0)) => format!("{:.1} ms", micros / 1e3),
            Some((_, micros)) => format!("{:.1} s", micros / 1e6),
        }
    }
}

/// The API's operations, and then the shards' stages, each with its label. Those without a request are left out.
pub fn between(before: &Loads, now: &Loads) -> Vec<(String, Histogram)> {
    let sum = |select: fn(&ShardLoad) -> &BTreeMap<String, Vec<u64>>| {
        let mut sums = BTreeMap::<&str, Histogram>::new();
        for (shard, load) in now {
            for (name, counts) in select(load) {
                let earlier = before.get(shard).and_then(|it| select(it).get(name));
                sums.entry(name).or_default().add_between(earlier, counts);
            }
        }
        Vec::from_iter(sums.into_iter().filter(|(_, it)| it.count() > 0))
    };
    let (api, mut stages) = (sum(|load| &load.api), sum(|load| &load.stages));
    stages.sort_by_key(|(name, _)| Stage::ALL.iter().take_while(|it| it.name() != *name).count());
    let api = api.into_iter().map(|(name, it)| (format!("API: {name}"), it));
    api.chain(stages.into_iter().map(|(name, it)| (format!("shard: {name}"), it))).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_latencies_between_two_polls_are_summed_over_shards_and_ordered_as_a_write_passes() {
        let load = |stages: &[(&str, &[u64])]| ShardLoad {
            stages: stages.iter().map(|(name, it)| ((*name).to_owned(), it.to_vec())).collect(),
            ..ShardLoad::default()
        };
        let [a, b] = [1, 2].map(|port| SocketAddr::from(([127, 0, 0, 1], port)));
        let before = Loads::from([(a, load(&[("wal", &[0, 900]), ("pacer", &[0, 5])]))]);
        let mut first = load(&[("wal", &[0, 960]), ("pacer", &[0, 5]), ("queue", &[0, 1])]);
        first.api.insert("PutItem".to_owned(), vec![0, 0, 7]);
        let second = load(&[("wal", &[0, 0, 0, 40]), ("page_read", &[0, 2])]);
        let rows = between(&before, &Loads::from([(a, first), (b, second)]));
        let text = |(name, it): &(String, Histogram)| {
            format!("{name}, {}, {}, {}", it.count(), it.percentile(50), it.percentile(99))
        };
        let expected = [
            "API: PutItem, 7, 4 us, 4 us",
            "shard: queue, 1, 2 us, 2 us",
            "shard: page_read, 2, 2 us, 2 us",
            "shard: wal, 100, 2 us, 8 us",
        ];
        assert_eq!(Vec::from_iter(rows.iter().map(text)), expected);
    }
}
