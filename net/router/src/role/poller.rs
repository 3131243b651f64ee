//! What MemDS and GAC servers share: each has one thread that polls every shard, so both have the same
//! configuration and report their health in the same way.

use std::net::SocketAddr;
use std::sync::{Arc, LazyLock, Mutex};

use forebay_wire::guard::SharedGuard;
use serde_json::json;

use super::{
    AddressList, Role, RoleError, RoleMachine, RoleServer, ServerInfo, ServerPlan, ThreadPlan,
};
use crate::frame;
use crate::lane::Wakeup;
use crate::machine::SendBuf;
use crate::metrics::Sample;
use crate::operator::status::Health;
use crate::operator::{Family, Labelled, RoleSource};
use crate::ring::RingConfig;
use crate::role::sources::ShardReport;
use crate::tls::{NodeTls, TlsFiles};

/// The configuration of a MemDS or GAC server.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RoleConfig {
    /// Where the server listens.
    pub listen: SocketAddr,
    /// The operator port, for health, metrics and status. None: no such port.
    pub http: Option<SocketAddr>,
    /// The client ports of some of the cluster's nodes. The server discovers the other nodes from them.
    pub nodes: Vec<SocketAddr>,
    /// A node certificate, for TLS with nodes and routers. None: plaintext.
    pub tls: Option<TlsFiles>,
    /// Decides which cluster the server uses.
    pub guard: SharedGuard,
}

/// The metrics of a MemDS or GAC server, and the readiness that they imply.
pub trait RoleMetrics: std::fmt::Debug + Send + Sync + 'static {
    /// The role's name in configuration files.
    const ROLE: &'static str;

    /// All values.
    fn samples(&self) -> Vec<Sample>;

    /// Whether the server has the reports that it needs.
    fn is_ready(&self) -> bool;

    /// Whether the server leaves the work to others.
    fn is_standby(&self) -> bool {
        false
    }

    /// The health reason of a server that is not ready, when no particular shard is the cause.
    fn lacks(&self) -> &'static str;
}

/// The [`Role`] of a MemDS or GAC server.
#[derive(Debug)]
pub struct Poller<M> {
    info: ServerInfo,
    nodes: Arc<AddressList>,
    metrics: Arc<M>,
    report: Arc<Mutex<Vec<ShardReport>>>,
}

/// Of each thread. The first has one to every shard of the cluster.
const CONNECTIONS_MAX: u32 = 16_384;

static FAREWELL: LazyLock<SendBuf> = LazyLock::new(|| {
    frame::farewell(
        "this server takes no more connections: raise the limit of open files, or start another server",
    )
});

impl<M: RoleMetrics> RoleServer<Poller<M>> {
    /// Runs a thread for each of the `machines`, which write `metrics` and `report`.
    pub(crate) fn run(
        config: RoleConfig,
        machines: Vec<impl RoleMachine + Send + 'static>,
        metrics: Arc<M>,
        report: Arc<Mutex<Vec<ShardReport>>>,
        list: Arc<AddressList>,
    ) -> Result<Self, RoleError> {
        let RoleConfig { listen, http, nodes, tls, .. } = config;
        if nodes.is_empty() {
            return Err(RoleError::NoNodes);
        }
        let mut threads = Vec::new();
        for (number, machine) in machines.into_iter().enumerate() {
            threads.push(ThreadPlan {
                name: if number == 0 {
                    M::ROLE.to_owned()
                } else {
                    format!("{}-{number}", M::ROLE)
                },
                listen,
                ring: RingConfig {
                    farewell: &FAREWELL,
                    connections_max: CONNECTIONS_MAX,
                    ..RingConfig::default()
                },
                wakeup: Wakeup::new().map_err(RoleError::Thread)?,
                machine: Box::new(|_| machine),
            });
        }
        let plan =
            ServerPlan { shares_port: threads.len() > 1, threads, tls, http, handshaker: None };
        RoleServer::launch(plan, |info| Poller { info, nodes: list, metrics, report })
    }

    /// The configured nodes, for a thread that resolves their names.
    #[must_use]
    pub fn configured(&self) -> Arc<AddressList> {
        Arc::clone(&self.role().nodes)
    }

    /// The server's metrics.
    #[must_use]
    pub fn metrics(&self) -> &Arc<M> {
        &self.role().metrics
    }
}

impl<M> Poller<M> {
    fn shards(&self) -> Vec<ShardReport> {
        self.report.lock().map(|shards| shards.clone()).unwrap_or_default()
    }
}

impl<M: RoleMetrics> Role for Poller<M> {
    fn is_ready(&self) -> bool {
        self.metrics.is_ready()
    }
}

impl<M: RoleMetrics> RoleSource for Poller<M> {
    fn role(&self) -> &'static str {
        M::ROLE
    }

    fn health(&self) -> Health {
        let ready = self.metrics.is_ready();
        let shards = self.shards();
        let missing = shards.iter().filter(|shard| !shard.is_whole).map(|shard| {
            let why = shard.trouble.as_deref().unwrap_or("has not reported its partitions yet");
            format!("{} {why}", shard.native)
        });
        let missing: Vec<String> = missing.collect();
        let reason = match (ready, missing.is_empty()) {
            (true, true) => None,
            (false, true) => Some(self.metrics.lacks().to_owned()),
            (true, false) => Some(format!("complete without some shards: {}", missing.join("; "))),
            (false, false) => Some(missing.join("; ")),
        };
        let state = match ready {
            _ if self.metrics.is_standby() => "standby",
            true => "serving",
            false => "filling",
        };
        let state = state.to_owned();
        Health { ready, state, reason, at_risk: None }
    }

    fn status(&self) -> serde_json::Value {
        let mut status = json!({
            "role": self.role(),
            "version": env!("CARGO_PKG_VERSION"),
            "uptime_seconds": self.info.started.elapsed().as_secs_f64(),
            "native": self.info.addrs[0].to_string(),
            "health": self.health(),
            "shards": self.shards(),
        });
        let counted = self.metrics.samples().into_iter();
        let counted = counted.map(|sample| (sample.name.to_owned(), json!(sample.value)));
        status["counted"] = counted.collect::<serde_json::Map<_, _>>().into();
        status
    }

    fn tls(&self) -> Option<Arc<NodeTls>> {
        self.info.tls.clone()
    }

    fn metrics(&self) -> Vec<Family> {
        let family = |sample: Sample| {
            let values = vec![Labelled { labels: Vec::new(), value: sample.value }];
            Family { name: sample.name, help: sample.help, is_counter: sample.is_counter, values }
        };
        self.metrics.samples().into_iter().map(family).collect()
    }
}

/// Counters and gauges of a role, each with its help text.
macro_rules! role_metrics {
    ($(#[$doc:meta])* $metrics:ident { $($kind:ident $name:ident: $help:literal,)* }) => {
        $(#[$doc])*
        #[derive(Debug, Default)]
        pub struct $metrics {
            $(#[doc = $help] pub $name: $kind,)*
        }

        impl $metrics {
            /// All values.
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
pub(crate) use role_metrics;
