//! A router thread's metrics. That thread writes them, and any thread may read them.

use std::sync::atomic::AtomicU64;
use std::sync::{Arc, Mutex};

use forebay_core::message::{ErrorCode, Kind};
use forebay_wire::availability::TableCounts;

use super::http::latency::OPERATIONS;
use crate::metrics::{ApiLatency, Counter, Gauge, LatencyHistogram, Sample};
use forebay_control::metrics::METRIC_NAMES;

macro_rules! values {
    ($($kind:ident $name:ident: $help:literal,)*) => {
        /// Everything that one thread counts.
        #[derive(Debug)]
        pub struct RouterMetrics {
            /// By kind, in the order of the shards' metrics.
            pub requests: Vec<Counter>,
            /// By code, likewise; 0 is success.
            pub replies: Vec<Counter>,
            /// Responses to requests for items. The thread adds to them with `try_lock`.
            pub tables: Mutex<TableCounts>,
            /// The revision of the thread's access keys; `u64::MAX` without any.
            pub(super) access_revision: Arc<AtomicU64>,
            /// The latency of the DynamoDB API, by operation.
            pub(super) api: [Arc<LatencyHistogram>; OPERATIONS.len()],
            $(#[doc = $help] pub $name: $kind,)*
        }

        impl Default for RouterMetrics {
            fn default() -> RouterMetrics {
                let counters = |names: &[&str]| names.iter().map(|_| Counter::default()).collect();
                RouterMetrics {
                    requests: counters(METRIC_NAMES.requests),
                    replies: counters(METRIC_NAMES.replies),
                    tables: Mutex::default(),
                    access_revision: Arc::new(u64::MAX.into()),
                    api: Default::default(),
                    $($name: $kind::default(),)*
                }
            }
        }

        impl RouterMetrics {
            /// All values without labels.
            #[must_use]
            pub fn samples(&self) -> Vec<Sample> {
                vec![$(Sample {
                    name: stringify!($name),
                    help: $help,
                    is_counter: stringify!($kind) == "Counter",
                    value: self.$name.get(),
                },)*]
            }
        }
    };
}

values! {
    Counter lookups: "Lookups sent to MemDS, counted once per server",
    Counter lookup_frames: "Frames of lookups sent to MemDS",
    Counter lookup_answers: "Lookup results received from MemDS",
    Counter lookups_lost: "Lookups whose MemDS server disconnected before it responded",
    Counter routes_known: "Route cache hits",
    Counter routes_awaited: "Route cache misses, which waited for MemDS",
    Counter routes_learned: "New or changed routes received from MemDS",
    Counter records_refused: "Invalid responses from MemDS",
    Counter redirects: "Requests that a shard redirected",
    Counter throttled: "Requests that the router throttled itself, because their partition or table was throttling, or their table held most connections",
    Counter interrupted: "Requests whose connection to a shard closed",
    Counter writes_retried: "Writes of the DynamoDB API whose outcome the router had to look up, because a shard failed or did not respond",
    Counter retries_undecided: "Retried writes that got status 500, because no leader could tell whether an attempt took effect",
    Counter stale_replicas_skipped: "Times that a replica was too stale for an eventually consistent read of the DynamoDB API",
    Counter stale_reads: "Eventually consistent reads of the DynamoDB API that a replica of any age served, because no fresh one was found in 300 ms",
    Counter batches_divided: "Batches that were split across partitions",
    Counter foreign_connections: "Connections that were closed because the server belongs to another cluster",
    Counter connections_lost: "Connections to shards and MemDS servers that closed or failed to open",
    Counter connections_refused: "Client connections that were rejected at the limit",
    Counter answer_nanoseconds: "Total time from the arrival of requests to their responses",
    Counter dynamodb_responses: "Responses of the DynamoDB API",
    Counter dynamodb_client_errors: "Responses of the DynamoDB API with a status from 400 to 499",
    Counter dynamodb_server_errors: "Responses of the DynamoDB API with status 500 or 503",
    Counter dynamodb_calls_shed: "Calls of the DynamoDB API that were refused because they had waited too long for this overloaded router",
    Gauge access_keys: "Access keys that the DynamoDB API accepts",
    Gauge cut_off: "1 while the router refuses applications, because it reaches neither the system group's leader nor most nodes",
    Gauge access_keys_age_seconds: "Time since the system group last confirmed the access keys, or since the start",
    Gauge lookups_waiting: "Lookups queued for the next frame",
    Gauge turn_recent_max_microseconds: "Longest turn of the event loop in the last one to two minutes",
    Gauge nodes_losing_large_packets: "Probed nodes that answer small packets from this router, but no large ones; only the first thread probes",
    Gauge routes: "Routes in the cache",
    Gauge connections_open: "Clients' connections",
    Gauge connections_paused: "Client connections that are paused for backpressure",
    Gauge connections_outward: "Connections to shards and MemDS servers",
    Gauge requests_under_way: "Requests in flight",
    Gauge memds_complete: "MemDS servers that are connected and complete",
    Gauge memds_wanted: "MemDS servers that each lookup is meant for: two, or the only one",
    Gauge has_been_ready: "Whether a MemDS server has been complete since the start",
}

impl RouterMetrics {
    pub(super) fn api_latencies(&self) -> impl Iterator<Item = ApiLatency> {
        OPERATIONS.into_iter().zip(self.api.clone())
    }

    pub(super) fn asked(&self, kind: Kind) {
        let index = (kind as u16 as usize).wrapping_sub(1);
        self.requests[index.min(self.requests.len() - 1)].add(1);
    }

    pub(super) fn answered(&self) {
        self.replies[0].add(1);
    }

    pub(super) fn refused(&self, code: ErrorCode) {
        let at = ErrorCode::ALL.iter().position(|other| *other == code);
        self.replies[1 + at.expect("every code is listed")].add(1);
    }
}
