//! A GAC server's metrics. Its thread writes them, and any thread may read them.

use crate::metrics::{Counter, Gauge, Sample};
use crate::role::{RoleMetrics, role_metrics};

role_metrics! {
    /// Everything that a GAC server counts.
    GacMetrics {
        Counter looks: "Rounds in which the tables' capacity was distributed",
        Counter grants: "Capacity grants sent to shards",
        Counter reports: "Demand reports received from shards",
        Counter answers_refused: "Responses from shards that were invalid, or came from another cluster",
        Counter requests_refused: "Incoming connections, all of which are rejected",
        Counter connections_lost: "Connections to shards that closed or failed to open",
        Gauge complete: "Whether the server has every shard's demand, or is on standby",
        Gauge standby: "Whether the server polls no shard, because enough other nodes run one",
        Gauge tables: "Tables that have a limit",
        Gauge shards: "Shards of the cluster",
        Gauge shards_whole: "Shards that have reported",
    }
}

impl RoleMetrics for GacMetrics {
    const ROLE: &'static str = "gac";

    fn samples(&self) -> Vec<Sample> {
        GacMetrics::samples(self)
    }

    fn is_ready(&self) -> bool {
        self.complete.get() > 0
    }

    fn is_standby(&self) -> bool {
        self.standby.get() > 0
    }

    fn lacks(&self) -> &'static str {
        "no shard has reported yet"
    }
}
