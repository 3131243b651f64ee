//! The responses of the operator HTTP server, for a node and for the servers without shards: a router, a MemDS server
//! or a GAC (global admission control) server.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::sync::Arc;

use forebay_core::admission::Capacity;
use forebay_wire::availability::{RequestCounts, TableCounts};
use http_body_util::Full;
use hyper::body::Bytes;
use hyper::{Response, StatusCode};
use serde::Serialize;

use super::conditions::{UnhealthyNode, unhealthy_nodes};
use super::outages::Outage;
use super::server::{ControlCounters, Readiness, json};
use super::status::{Health, NodeStatus};
use super::{ControlSource, boottime_nanos, exposition};
use crate::admin::TableHeat;
use crate::metrics::Usage;
use crate::tls::NodeTls;

/// One sample of a metric of a router, a MemDS server or a GAC server: a value with its labels.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Labelled {
    /// Names and values of the labels.
    pub labels: Vec<(&'static str, String)>,
    /// The current value for these labels.
    pub value: u64,
}

impl Labelled {
    /// Converts `counts` into one sample for each operation (read or write) and outcome. Counts of zero are included. A
    /// monitoring system computes a rate from the difference between two samples, so it would miss the first failure if
    /// no zero came before it.
    #[must_use]
    pub fn of_requests(labels: &[(&'static str, &str)], counts: &RequestCounts) -> Vec<Labelled> {
        let mut values = Vec::new();
        for (operation, counts) in [("read", counts.reads), ("write", counts.writes)] {
            for (outcome, value) in counts.for_metrics() {
                let labels = [labels, &[("operation", operation), ("outcome", outcome)]].concat();
                let labels = labels.into_iter().map(|(name, text)| (name, text.to_owned()));
                values.push(Labelled { labels: labels.collect(), value });
            }
        }
        values
    }
}

/// A metric family of `/metrics`: one name, with a value for each set of labels.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Family {
    /// The metric's name without its prefixes. The full name begins with `forebay_` and the kind of server, such as
    /// `router`. The name ends in the metric's unit.
    pub name: &'static str,
    /// The help text, one sentence.
    pub help: &'static str,
    /// Whether the metric is a counter, whose name gets the suffix `_total`.
    pub is_counter: bool,
    /// One value for each set of labels.
    pub values: Vec<Labelled>,
}

impl Family {
    /// The metric families of each table's usage.
    pub(super) fn of_usage(usage: &BTreeMap<(String, &'static str), Usage>) -> [Family; 3] {
        let family = |name, help, is_counter, value: fn(&Usage) -> Option<u64>| {
            let values = usage.iter().filter_map(|((table, part), usage)| {
                let labels = vec![("table", table.clone()), ("part", (*part).to_owned())];
                Some(Labelled { labels, value: value(usage)? })
            });
            Family { name, help, is_counter, values: values.collect() }
        };
        [
            family(
                "table_consumed_read_half_units",
                "Capacity used by reads of a table, its indexes or its stream, in half units",
                true,
                |it| Some(it.read_half_units),
            ),
            family(
                "table_consumed_write_units",
                "Capacity used by writes to a table, its indexes or its stream, in units",
                true,
                |it| Some(it.write_units),
            ),
            family(
                "table_stored_bytes",
                "Bytes of keys and items in the partitions that the node leads, as of their last checkpoints",
                false,
                |it| it.stored_bytes,
            ),
        ]
    }

    /// The metric family that counts a server's responses for each table.
    pub fn of_tables(tables: &TableCounts) -> Family {
        let values = |(table, counts)| Labelled::of_requests(&[("table", table)], &counts);
        Family {
            name: "table_requests",
            help: "Responses to reads and writes, without redirects",
            is_counter: true,
            values: tables.iter().flat_map(values).collect(),
        }
    }
}

/// The interface through which the operator HTTP server reads the data of a *role*: a server without shards, such as a
/// router or a MemDS server. All methods run on the operator HTTP server's threads.
pub trait RoleSource: std::fmt::Debug + Send + Sync + 'static {
    /// The role's name, one word. The names of its metrics begin with it.
    fn role(&self) -> &'static str;
    /// Whether the role can serve, for `/health`.
    fn health(&self) -> Health;
    /// The role's status as a JSON object, for `/status`.
    fn status(&self) -> serde_json::Value;
    /// The role's metrics, for `/metrics`.
    fn metrics(&self) -> Vec<Family>;
    /// A router's counts of responses, by table.
    fn table_counts(&self) -> TableCounts {
        TableCounts::default()
    }
    /// A router's latency histograms for the operations of the DynamoDB API, from all its threads.
    fn api_latencies(&self) -> Vec<crate::metrics::ApiLatency> {
        Vec::new()
    }
    /// The role's certificates, if it uses TLS.
    fn tls(&self) -> Option<Arc<NodeTls>> {
        None
    }
    /// The earliest expiry time among the role's certificates, in seconds since 1970.
    fn certificate_ends_at(&self) -> Option<u64> {
        self.tls()?.ends_at()
    }
}

/// Builds the responses of the operator HTTP server, either for a node or for a server without shards (a router, a
/// MemDS server or a GAC server).
pub(super) trait Pages: Send + Sync + 'static {
    fn role(&self) -> &'static str;
    fn health(&self) -> Response<Full<Bytes>>;
    fn ready(&self, _replicas: Option<&Readiness>) -> Response<Full<Bytes>> {
        self.health()
    }
    fn status(&self) -> Response<Full<Bytes>>;
    /// The response of `/heat`, which shows the load by table and partition. None for a server that has no tables.
    fn heat(&self, _shows_keys: bool) -> Option<Response<Full<Bytes>>> {
        None
    }
    fn metrics(&self, control: &Arc<ControlCounters>) -> Result<String, std::fmt::Error>;
}

/// The body of `/health`.
#[derive(Serialize)]
struct Answer {
    #[serde(flatten)]
    health: Health,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    refuses: Vec<Outage>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    unhealthy: Vec<UnhealthyNode>,
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    roles: BTreeMap<&'static str, Health>,
}

/// The body of a node's `/status`.
#[derive(Serialize)]
struct StatusWithRoles {
    #[serde(flatten)]
    node: NodeStatus,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    roles: Vec<serde_json::Value>,
}

/// Builds the response of `/health`. `node` is None in a process without shards, such as a separate router.
fn health(mut health: Health, node: Option<&dyn ControlSource>) -> Response<Full<Bytes>> {
    let (refuses, shards, roles) =
        node.map(|it| (it.outages(), it.metrics(), it.roles())).unwrap_or_default();
    let unhealthy = unhealthy_nodes(shards.iter().map(Arc::as_ref), boottime_nanos());
    let roles: BTreeMap<_, _> = roles.iter().map(|role| (role.role(), role.health())).collect();
    // If the node's own router cannot route yet, the node is reported as not ready, so that a load balancer sends it no
    // clients. The health of the node's MemDS and GAC servers is ignored here. The loss of another node can make those
    // servers unready on all nodes at once, and the load balancer would then drop every node.
    if let Some(router) = roles.get("router").filter(|router| health.ready && !router.ready) {
        health = Health { at_risk: health.at_risk, ..router.clone() };
    }
    let code = if health.ready { StatusCode::OK } else { StatusCode::SERVICE_UNAVAILABLE };
    json(code, &Answer { health, refuses, unhealthy, roles })
}

/// The pages of a node.
pub(super) struct OfNode(pub(super) Arc<dyn ControlSource>);

impl Pages for OfNode {
    fn role(&self) -> &'static str {
        "node"
    }

    fn health(&self) -> Response<Full<Bytes>> {
        health(self.0.health(), Some(&*self.0))
    }

    fn ready(&self, replicas: Option<&Readiness>) -> Response<Full<Bytes>> {
        let mut own = self.0.health();
        let starting = || Err("the node is starting".to_owned());
        if own.ready
            && let Err(reason) = replicas.map_or_else(starting, |check| check())
        {
            (own.ready, own.state, own.reason) = (false, "catching_up".to_owned(), Some(reason));
        }
        health(own, Some(&*self.0))
    }

    fn status(&self) -> Response<Full<Bytes>> {
        let roles = self.0.roles().iter().map(|role| role.status()).collect();
        json(StatusCode::OK, &StatusWithRoles { node: self.0.status(), roles })
    }

    fn heat(&self, shows_keys: bool) -> Option<Response<Full<Bytes>>> {
        let mut tables: BTreeMap<String, TableHeat> = BTreeMap::new();
        for heat in self.0.metrics().iter().flat_map(|metrics| metrics.heat()) {
            // Merge the shards' reports for each table. One shard may already know the table's capacity limit, while
            // another still reports the table as `Unmetered` (without a limit). So a known limit takes precedence.
            match tables.entry(heat.table.clone()) {
                Entry::Vacant(place) => _ = place.insert(heat),
                Entry::Occupied(mut known) => {
                    let known = known.get_mut();
                    if known.capacity == Capacity::Unmetered {
                        known.capacity = heat.capacity;
                    }
                    known.partitions.extend(heat.partitions);
                    known.splits.extend(heat.splits);
                }
            }
        }
        let mut tables: Vec<TableHeat> = tables.into_values().collect();
        tables.iter_mut().filter(|_| !shows_keys).for_each(TableHeat::hide_keys);
        Some(json(StatusCode::OK, &tables))
    }

    fn metrics(&self, control: &Arc<ControlCounters>) -> Result<String, std::fmt::Error> {
        exposition::encode(self.0.metrics(), self.0.tls(), self.0.roles(), control)
    }
}

/// The operator HTTP pages of a server without shards: a router, a MemDS server or a GAC server.
pub(super) struct OfRole(pub(super) Arc<dyn RoleSource>);

impl Pages for OfRole {
    fn role(&self) -> &'static str {
        self.0.role()
    }

    fn health(&self) -> Response<Full<Bytes>> {
        health(self.0.health(), None)
    }

    fn status(&self) -> Response<Full<Bytes>> {
        json(StatusCode::OK, &self.0.status())
    }

    fn metrics(&self, control: &Arc<ControlCounters>) -> Result<String, std::fmt::Error> {
        exposition::encode(Vec::new(), None, vec![Arc::clone(&self.0)], control)
    }
}
