//! A router, a MemDS server, a GAC server and a canary in a node's process, on threads off the shards' cores.
//!
//! ```text
//!   MemDS, GAC ── ask their own node ──► the cluster's list of nodes ──► every shard
//!   router ◄── the same list: a MemDS server at each node's address
//! ```
//!
//! Discovery needs no message of its own. The router expects each node's MemDS port at the same distance from that
//! node's client port as it is here, and uses two of the servers that show the node's own cluster. So a node that is
//! down or runs no MemDS server is skipped.

use std::net::SocketAddr;
use std::num::NonZeroUsize;
use std::sync::Arc;
use std::time::Duration;

use forebay_net::metrics::ShardMetrics;
use forebay_net::node::config::NodeConfig;
use forebay_net::node::{Node, log_span};
use forebay_net::replication::{FileSettings, Setting, Topology};
use forebay_net::tls::NodeTls;
use forebay_router::gac::GacServer;
use forebay_router::memds::MemdsServer;
use forebay_router::role::RoleConfig;
use forebay_router::router::{DynamoDbEndpoint, RouterConfig, RouterServer};

use crate::address::{local, shifted};
use crate::config::canary::Targets;
use crate::config::colocated::ColocatedConfig;
use crate::exit::Failure;
use crate::identity;
use crate::node::canary::{Canary, CanaryConfig, Host, Port};
use crate::node::lifecycle::Running;

/// The canary's spool, in the data directory.
const SPOOL: &str = "canary.json";

/// A node with its roles.
struct Colocated {
    node: Box<dyn Running>,
    node_config: NodeConfig,
    /// Until the roles have started.
    pending: Option<ColocatedConfig>,
    roles: Roles,
}

#[derive(Default)]
struct Roles {
    router: Option<RouterServer>,
    memds: Option<MemdsServer>,
    gac: Option<GacServer>,
    /// See [`ColocatedConfig::gac_servers`].
    gac_servers: Option<NonZeroUsize>,
    canary: Option<Canary>,
    /// The MemDS servers that the router was given last.
    memds_addrs: Vec<SocketAddr>,
    /// The certificates of each role.
    tls: Vec<Arc<NodeTls>>,
}

/// Adds the roles to a node that has just started.
///
/// They start when the node has recovered. Before that its MemDS server could learn nothing, and would keep other
/// routers from choosing one that can answer.
pub(crate) fn add_roles(
    node: Box<dyn Running>,
    node_config: NodeConfig,
    config: ColocatedConfig,
) -> Box<dyn Running> {
    if config == ColocatedConfig::default() {
        return node;
    }
    Box::new(Colocated { node, node_config, pending: Some(config), roles: Roles::default() })
}

impl Colocated {
    fn start_roles(&mut self, config: ColocatedConfig) -> Result<(), Failure> {
        let Colocated { node, node_config, roles, .. } = self;
        let native = node.native_addrs()[0];
        let node_id = node.nodes()[0].directory().node_id().to_be_bytes();
        roles.start(native, node_id, node_config, config.clone())?;
        if let Some(router) = &roles.router {
            node.metrics()
                .iter()
                .for_each(|it| _ = it.access_revisions.set(router.access_revisions()));
        }
        if let Some(targets) = config.canary {
            let host = roles.host(native, node_config, config.router.as_ref(), node.metrics());
            let config = canary_config(native, node_config, targets, host);
            roles.canary = Some(Canary::start(config, log_span(native))?);
        }
        let sources = [
            roles.router.as_ref().map(RouterServer::source),
            roles.memds.as_ref().map(MemdsServer::source),
            roles.gac.as_ref().map(GacServer::source),
            roles.canary.as_ref().map(Canary::source),
        ];
        let sources: Vec<_> = sources.into_iter().flatten().collect();
        roles.tls = sources.iter().filter_map(|source| source.tls()).collect();
        node.nodes()[0].show_roles(sources);
        Ok(())
    }
}

impl Roles {
    fn start(
        &mut self,
        native: SocketAddr,
        node_id: [u8; 16],
        node: &NodeConfig,
        config: ColocatedConfig,
    ) -> Result<(), Failure> {
        let server = |listen| RoleConfig {
            listen,
            http: None,
            nodes: vec![local(native)],
            tls: node.tls.clone(),
            guard: identity::guard(),
        };
        self.memds = config
            .memds
            .map(|at| MemdsServer::start_threads(server(at), config.memds_threads))
            .transpose()?;
        self.gac_servers = config.gac_servers;
        self.gac = config.gac.map(|at| GacServer::start(server(at))).transpose()?;
        self.memds_addrs = self.memds.iter().map(|memds| local(memds.addr())).collect();
        let router = config.router.map(|router| RouterConfig {
            memds: self.memds_addrs.clone(),
            guard: identity::guard(),
            own_node: Some(node_id),
            ..router
        });
        self.router = router.map(RouterServer::start).transpose()?;
        Ok(())
    }

    /// What the canary is to know of this process. It expects other nodes' routers as the router expects their MemDS
    /// servers, unless this one's address cannot be typical.
    fn host(
        &self,
        native: SocketAddr,
        node: &NodeConfig,
        config: Option<&RouterConfig>,
        shards: Vec<Arc<ShardMetrics>>,
    ) -> Host {
        let (Some(router), Some(config)) = (&self.router, config) else {
            return Host { shards, router: None, api: None };
        };
        let port = |configured: SocketAddr, bound: SocketAddr| {
            let is_same_host = bound.ip() == native.ip() || bound.ip().is_unspecified();
            match node.cluster.is_some() && configured.port() > 0 && is_same_host {
                true => {
                    Port::Shared { distance: i32::from(bound.port()) - i32::from(native.port()) }
                }
                false => Port::Private(local(bound)),
            }
        };
        let api = config.dynamodb.as_ref().zip(router.dynamodb_endpoint()).filter(|(api, _)| {
            // Another certificate names a host that only `dynamodb` in [canary] can tell.
            let own = node.tls.as_ref().map(|tls| &tls.certificate);
            api.https.as_ref().is_none_or(|https| Some(&https.certificate) == own)
        });
        Host {
            shards,
            router: Some((port(config.listen, router.addr()), router.source())),
            api: api.map(|(api, bound)| (port(api.listen, bound.addr), bound.is_https)),
        }
    }

    /// Gives the router the MemDS servers of the cluster's current nodes.
    fn discover(&mut self, node: &Node, topology: &Topology) {
        let (Some(router), Some(memds), Some(own)) =
            (&self.router, &self.memds, node.topology_node())
        else {
            return;
        };
        let distance = i32::from(memds.addr().port()) - i32::from(node.native_addrs()[0].port());
        let mut addrs = vec![local(memds.addr())];
        addrs.extend(memds_of_others(topology, own.node_id, distance));
        if addrs != self.memds_addrs {
            router.set_memds(addrs.clone());
            self.memds_addrs = addrs;
        }
    }

    /// Puts the GAC server on standby unless this node is among the first few that are up.
    fn choose_gac(&self, node: &Node, topology: &Topology) {
        if let (Some(gac), Some(own)) = (&self.gac, node.topology_node()) {
            let setting = topology.settings.number(Setting::GAC_SERVERS);
            let Some(servers) =
                setting.map_or(self.gac_servers, |it| NonZeroUsize::new(it as usize))
            else {
                return gac.set_standby(false);
            };
            let down = node.metrics()[0].nodes_down();
            let nodes =
                topology.nodes.iter().filter(|it| !it.is_gone() && !down.contains(&it.node_id));
            let order = across_zones(nodes.map(|node| (node.az, node.node_id)));
            gac.set_standby(!order.take(servers.get()).any(|id| id == own.node_id));
        }
    }

    fn each(&mut self) -> impl Iterator<Item = &mut dyn Running> {
        let router = self.router.iter_mut().map(|router| router as &mut dyn Running);
        let memds = self.memds.iter_mut().map(|memds| memds as &mut dyn Running);
        router.chain(memds).chain(self.gac.iter_mut().map(|gac| gac as &mut dyn Running))
    }
}

/// The first node of each zone, then the second of each, and so on.
fn across_zones<T>(nodes: impl Iterator<Item = (u16, T)>) -> impl Iterator<Item = T> {
    let mut counts = std::collections::BTreeMap::new();
    let rank = |(zone, node)| (*counts.entry(zone).and_modify(|n| *n += 1).or_insert(0), node);
    let mut ranked: Vec<(usize, T)> = nodes.map(rank).collect();
    ranked.sort_by_key(|(rank, _)| *rank);
    ranked.into_iter().map(|(_, node)| node)
}

fn canary_config(
    native: SocketAddr,
    node: &NodeConfig,
    targets: Targets,
    host: Host,
) -> CanaryConfig {
    CanaryConfig {
        targets,
        nodes: vec![local(native).to_string()],
        zone: node.cluster.map(|place| place.az),
        spool: node.data_dir.join(SPOOL),
        authority: node.tls.as_ref().map(|tls| tls.authority.clone()),
        access_key: None,
        host: Some(host),
    }
}

/// Where the other nodes' MemDS servers listen, if each does so at this distance from its node's first port.
fn memds_of_others(
    topology: &Topology,
    own_id: [u8; 16],
    distance: i32,
) -> impl Iterator<Item = SocketAddr> {
    let others = topology.nodes.iter().filter(move |node| node.node_id != own_id);
    others.filter_map(move |node| shifted(*node.native.first()?, distance))
}

impl Running for Colocated {
    fn router_addrs(&self) -> Vec<SocketAddr> {
        self.roles.router.iter().map(RouterServer::addr).collect()
    }

    fn dynamodb_endpoint(&self) -> Option<DynamoDbEndpoint> {
        self.roles.router.as_ref()?.dynamodb_endpoint()
    }

    /// The DynamoDB API may have a certificate of its own.
    fn role_certificate_ends_at(&self) -> Option<u64> {
        let ends_at = self.roles.router.as_ref()?.role_certificate_ends_at();
        ends_at.filter(|_| ends_at != self.node.nodes()[0].certificate_ends_at())
    }

    fn nodes(&self) -> Vec<&Node> {
        self.node.nodes()
    }

    fn topology(&self) -> Option<&Topology> {
        self.node.topology()
    }

    fn report_file(&mut self, file: FileSettings) {
        self.node.report_file(file);
    }

    /// The roles only have to listen: they are ready after `admin init`, which waits for the node.
    fn is_ready(&mut self) -> bool {
        self.pending.is_none() && self.node.is_ready()
    }

    fn step(&mut self) -> Result<(), Failure> {
        self.node.step()?;
        if let Some(config) = self.pending.take_if(|_| self.node.is_ready()) {
            self.start_roles(config)?;
        }
        let topology = self.node.topology();
        let accepts_plain_text =
            self.node_config.accept_plain_text && !topology.is_some_and(|list| list.secured);
        self.roles.tls.iter().for_each(|tls| tls.accept_plain_text(accepts_plain_text));
        if let Some(topology) = topology {
            self.roles.discover(self.node.nodes()[0], topology);
            self.roles.choose_gac(self.node.nodes()[0], topology);
        }
        Ok(())
    }

    fn reload(&mut self) -> Option<Result<(), Failure>> {
        Some(
            self.node
                .reload()?
                .and_then(|()| self.roles.each().filter_map(|role| role.reload()).collect()),
        )
    }

    fn drain(&self) -> Duration {
        self.roles.router.as_ref().map_or(Duration::ZERO, RouterServer::drain)
    }

    fn leave(&mut self) -> Option<Duration> {
        self.node.leave()
    }

    fn failure(&mut self) -> Option<Failure> {
        self.node.failure().or_else(|| self.roles.each().find_map(|role| role.failure()))
    }

    /// The node last: the router's requests in flight need it.
    fn stop(self: Box<Self>) -> Result<(), Failure> {
        let Roles { router, memds, gac, canary, .. } = self.roles;
        canary.into_iter().for_each(Canary::stop);
        let router = router.map_or(Ok(()), RouterServer::stop);
        let memds = memds.map_or(Ok(()), MemdsServer::stop);
        let gac = gac.map_or(Ok(()), GacServer::stop);
        self.node.stop()?;
        router?;
        Ok(memds.and(gac)?)
    }
}

#[cfg(test)]
mod tests {
    #[test]
    fn every_zone_gets_a_gac_server_before_any_gets_two() {
        let nodes = [1, 1, 1, 2, 2, 3].into_iter().zip('a'..);
        assert_eq!(super::across_zones(nodes).collect::<String>(), "adfbec");
    }
}
