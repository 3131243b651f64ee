//! A MemDS server's metrics. Its threads write them, and any thread may read them.

use crate::metrics::{Counter, Gauge, Sample};
use crate::role::{RoleMetrics, role_metrics};

role_metrics! {
    /// Everything that a MemDS server counts.
    MemdsMetrics {
        Counter lookups: "Lookups served",
        Counter lookup_frames: "Frames of lookups received",
        Counter requests_refused: "Frames rejected as malformed or unsupported",
        Counter lists_taken: "List updates received from shards",
        Counter lists_again: "Lists that were fetched again because their count or digest did not match",
        Counter answers_refused: "Responses from shards that were invalid, or came from another cluster",
        Counter records_refused: "Invalid records received from shards",
        Counter connections_lost: "Connections to shards that closed or failed to open",
        Gauge complete: "Whether the server has all tables and the partitions of all shards",
        Gauge partitions: "Partitions in the directory",
        Gauge tables: "Tables in the directory",
        Gauge shards: "Shards of the cluster",
        Gauge shards_whole: "Shards that have reported all partitions that they lead",
        Gauge connections_open: "Clients' connections",
        Gauge connections_paused: "Client connections that are paused for backpressure",
    }
}

impl RoleMetrics for MemdsMetrics {
    const ROLE: &'static str = "memds";

    fn samples(&self) -> Vec<Sample> {
        MemdsMetrics::samples(self)
    }

    fn is_ready(&self) -> bool {
        self.complete.get() > 0
    }

    fn lacks(&self) -> &'static str {
        "the list of tables has not arrived from any shard yet"
    }
}
