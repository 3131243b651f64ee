//! The production workload's table: items of 1 KB with ten attributes, and a global index whose key every Put changes.

use std::time::Duration;

use forebay_launcher::metrics::Metrics;

use super::observe::poll;
use crate::error::BenchError;
use crate::fleet::cluster::Cluster;

/// The arguments of `forebay` that create the table.
pub(crate) const CREATE_TABLE: &str = "tables create usertable --key id:S --partitions 3";
/// The length of each attribute but the key.
pub(crate) const VALUE_BYTES: u64 = 105;
/// With the key and the attributes' names.
pub(crate) const ITEM_BYTES: f64 = 1020.0;
/// The attribute of an order that `put-cost` indexes. It is random, so every Put changes it.
pub(crate) const ORDER_INDEX_KEY: &str = "customerId";
/// A node whose WAL gets fewer bytes of entries in a second is not delivering to the index.
const QUIET_BYTES: f64 = 16_384.0;
const QUIET_WAIT_MAX: Duration = Duration::from_secs(180);

/// The arguments of `forebay` that create the index `by-fieldN` on the attribute `fieldN`. Items have fields 1 to 8.
pub(crate) fn create_index(field: u32) -> String {
    create_index_on(&format!("field{field}"))
}

/// The same for any attribute that is a string.
pub(crate) fn create_index_on(attribute: &str) -> String {
    format!("index create usertable by-{attribute} --key {attribute}:S")
}

/// Waits until the first node, which has a replica of every partition, hardly writes, and its router has the
/// access key. Returns its metrics.
pub(crate) fn quiet(cluster: &Cluster) -> Result<Metrics, BenchError> {
    let node = cluster.https()[0];
    poll("waiting for the cluster to settle", QUIET_WAIT_MAX, Duration::ZERO, || {
        let before = Metrics::read(node)?;
        std::thread::sleep(Duration::from_secs(1));
        let after = Metrics::read(node)?;
        let is_quiet = after.grown(&before, "log_entry_bytes_total") < QUIET_BYTES
            && after.of("router_access_keys") > 0.0;
        let words = "the nodes still write without a load, or the router has no access key";
        Ok(is_quiet.then_some(after).ok_or(words.to_owned()))
    })
}

/// Describes one of the cluster's background jobs, if any runs.
pub(crate) fn running_job(cluster: &Cluster) -> Result<Option<String>, BenchError> {
    let listed =
        cluster.with_certificates(&format!("jobs --node {} --json", cluster.natives()[0]))?;
    let listed: serde_json::Value = serde_json::from_str(&listed).unwrap_or_default();
    Ok(listed["jobs"].get(0).map(|job| format!("a job still runs: {job}")))
}
