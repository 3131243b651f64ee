//! Reads a node's metrics from its operator HTTP endpoint.

use std::collections::BTreeMap;
use std::net::SocketAddr;

use forebay_launcher::http;

use crate::error::BenchError;

/// All samples at one moment, summed over shards.
#[derive(Clone, Debug, Default)]
pub(crate) struct Metrics {
    samples: BTreeMap<String, f64>,
}

impl Metrics {
    /// Asks the node whose operator HTTP is at `address`.
    pub(crate) fn read(address: SocketAddr) -> Result<Metrics, BenchError> {
        let body = http::get(address, "/metrics")
            .map_err(|source| BenchError::Metrics { address, source })?;
        Ok(Metrics::parse(&String::from_utf8_lossy(&body)))
    }

    fn parse(text: &str) -> Metrics {
        let mut samples = BTreeMap::new();
        for line in text.lines().filter(|line| !line.starts_with('#')) {
            let Some((series, value)) = line.rsplit_once(' ') else { continue };
            let Ok(value) = value.parse::<f64>() else { continue };
            // Of several shards, and of several kinds: the sum.
            let name = series.split('{').next().unwrap_or(series);
            *samples.entry(name.to_owned()).or_insert(0.0) += value;
        }
        Metrics { samples }
    }

    /// The sum of `forebay_shard_NAME` over its labels; 0 if the node does not have it.
    pub(crate) fn shard(&self, name: &str) -> f64 {
        self.of(&format!("shard_{name}"))
    }

    /// The sum of `forebay_NAME` over its labels: what routers and MemDS servers count; 0 if there is none.
    pub(crate) fn of(&self, name: &str) -> f64 {
        self.samples.get(&format!("forebay_{name}")).copied().unwrap_or(0.0)
    }

    /// How much `forebay_shard_NAME` grew from `before` to here.
    pub(crate) fn grown(&self, before: &Metrics, name: &str) -> f64 {
        self.shard(name) - before.shard(name)
    }
}

/// The sum of `forebay_shard_NAME` over the nodes.
pub(crate) fn total(nodes: &[Metrics], name: &str) -> f64 {
    nodes.iter().map(|node| node.shard(name)).sum()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn samples_are_summed_over_shards_and_growth_is_a_difference() {
        let before = Metrics::parse("# TYPE x counter\nforebay_shard_x_total{shard=\"0\"} 5\n");
        let after = Metrics::parse(
            "forebay_shard_x_total{shard=\"0\"} 7\nforebay_shard_x_total{shard=\"1\"} 1e1\nbroken",
        );
        assert_eq!(after.shard("x_total"), 17.0);
        assert_eq!(after.grown(&before, "x_total"), 12.0);
        assert_eq!(after.shard("unheard_of"), 0.0);
    }
}
