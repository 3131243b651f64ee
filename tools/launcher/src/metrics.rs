//! Reads a node's metrics from its operator HTTP endpoint.

use std::collections::BTreeMap;
use std::net::SocketAddr;

use crate::http;

/// A server's metrics could not be read.
#[derive(Debug, thiserror::Error)]
#[error("cannot read the metrics of {address}: {source}")]
pub struct ScrapeError {
    address: SocketAddr,
    source: std::io::Error,
}

/// All samples of one server at one moment.
#[derive(Clone, Debug, Default)]
pub struct Metrics {
    /// By name and labels.
    samples: BTreeMap<String, f64>,
}

impl Metrics {
    /// Scrapes the server whose operator HTTP is at `address`.
    pub fn read(address: SocketAddr) -> Result<Metrics, ScrapeError> {
        let body =
            http::get(address, "/metrics").map_err(|source| ScrapeError { address, source })?;
        Ok(Metrics::parse(&String::from_utf8_lossy(&body)))
    }

    /// Scrapes several servers, in order.
    pub fn read_all(
        addresses: impl IntoIterator<Item = SocketAddr>,
    ) -> Result<Vec<Metrics>, ScrapeError> {
        addresses.into_iter().map(Metrics::read).collect()
    }

    fn parse(text: &str) -> Metrics {
        let samples = text.lines().filter(|line| !line.starts_with('#')).filter_map(|line| {
            let (series, value) = line.rsplit_once(' ')?;
            Some((series.to_owned(), value.parse().ok()?))
        });
        Metrics { samples: samples.collect() }
    }

    /// The sample with exactly this name and these labels, such as `forebay_shard_members{shard="0"}`.
    pub fn series(&self, series: &str) -> Option<f64> {
        self.samples.get(series).copied()
    }

    /// The sum of `forebay_shard_NAME` over its labels; 0 if the node does not have it.
    pub fn shard(&self, name: &str) -> f64 {
        self.of(&format!("shard_{name}"))
    }

    /// The sum of `forebay_NAME` over its labels: what routers and MemDS servers count; 0 if there is none.
    pub fn of(&self, name: &str) -> f64 {
        let name = format!("forebay_{name}");
        let named = self.samples.iter().filter(|(it, _)| it.split('{').next() == Some(&name));
        named.fold(0.0, |sum, (_, value)| sum + value)
    }

    /// How much `forebay_shard_NAME` grew from `before` to here.
    pub fn grown(&self, before: &Metrics, name: &str) -> f64 {
        self.shard(name) - before.shard(name)
    }
}

/// The sum of `forebay_shard_NAME` over the nodes.
pub fn total(nodes: &[Metrics], name: &str) -> f64 {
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
        assert_eq!(after.series("forebay_shard_x_total{shard=\"1\"}"), Some(10.0));
        assert_eq!(after.grown(&before, "x_total"), 12.0);
        assert_eq!(after.shard("unheard_of"), 0.0);
    }
}
