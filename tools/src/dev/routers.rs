//! The routers of `dev`, with two MemDS and two GAC servers. The first router serves the DynamoDB
//! API. A standalone node gets one MemDS server and one router, for that API only.

use std::net::{Ipv4Addr, SocketAddr};
use std::time::Duration;

use forebay_net::node::Node;
use forebay_net::ring::RingError;
use forebay_net::tls::TlsFiles;
use forebay_router::gac::GacServer;
use forebay_router::memds::MemdsServer;
use forebay_router::role::{RoleConfig, RoleError};
use forebay_router::router::{DynamoDbConfig, DynamoDbEndpoint, RouterConfig, RouterServer};
use forebay_server::exit::Failure;
use forebay_server::node::lifecycle::Running;

use super::init::Link;

const MEMDS: usize = 2;
const GAC: usize = 2;

/// Which servers to start.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Plan {
    /// The number of routers; with 0, no MemDS or GAC server starts either.
    pub(crate) routers: u16,
    /// Where the first one listens; the next takes the next port, and port 0 any free ones.
    pub(crate) listen: SocketAddr,
    /// `--routers` was not given, so a router takes a free port if its default is in use.
    pub(crate) may_move: bool,
    /// The first node's certificate serves them all.
    pub(crate) tls: Option<TlsFiles>,
    /// The DynamoDB API of the first router.
    pub(crate) dynamodb: Option<DynamoDbConfig>,
    /// The router is there only for the DynamoDB API of a standalone node.
    pub(crate) is_standalone: bool,
}

struct WithRouters {
    nodes: Box<dyn Running>,
    memds: Vec<MemdsServer>,
    gac: Vec<GacServer>,
    routers: Vec<RouterServer>,
    is_standalone: bool,
    init: Link,
}

impl Plan {
    /// Starts the servers for nodes that are already running.
    pub(crate) fn add_to(
        self,
        nodes: Box<dyn Running>,
        init: Link,
    ) -> Result<Box<dyn Running>, Failure> {
        let (memds, gac, routers) = (Vec::new(), Vec::new(), Vec::new());
        let mut servers =
            WithRouters { nodes, memds, gac, routers, is_standalone: self.is_standalone, init };
        // A standalone node must still start where there is no room for more rings, as under a low `ulimit -l`.
        let is_optional =
            self.is_standalone && self.dynamodb.as_ref().is_some_and(|api| api.may_move);
        match servers.start(self) {
            Ok(()) => Ok(Box::new(servers)),
            Err(failure) if is_optional => {
                tracing::warn!("the DynamoDB API is not served: {}", failure.message);
                Ok(Box::new(servers))
            }
            Err(failure) => {
                let _ = Box::new(servers).stop();
                Err(failure)
            }
        }
    }
}

impl WithRouters {
    fn start(&mut self, plan: Plan) -> Result<(), Failure> {
        if plan.routers == 0 {
            return Ok(());
        }
        let listen = SocketAddr::from((Ipv4Addr::LOCALHOST, 0));
        let (nodes, tls) = (self.nodes.native_addrs(), plan.tls.clone());
        let config = RoleConfig { listen, http: None, nodes, tls, guard: Default::default() };
        let (memds, gac) = if plan.is_standalone { (1, 0) } else { (MEMDS, GAC) };
        for _ in 0..memds {
            self.memds.push(MemdsServer::start(config.clone())?);
        }
        for _ in 0..gac {
            self.gac.push(GacServer::start(config.clone())?);
        }
        let memds: Vec<SocketAddr> = self.memds.iter().map(MemdsServer::addr).collect();
        for number in 0..plan.routers {
            let mut listen = plan.listen;
            if listen.port() > 0 {
                listen.set_port(listen.port() + number);
            }
            let mut config = RouterConfig::new(listen, memds.clone());
            (config.zone, config.tls) = (Some(number), plan.tls.clone());
            config.dynamodb = plan.dynamodb.clone().filter(|_| number == 0);
            config.dev = Some(self.init.hooks.clone());
            let mut started = RouterServer::start(config.clone());
            if plan.may_move
                && matches!(&started, Err(RoleError::Ring(RingError::PortTaken { addr, .. })) if *addr == listen)
            {
                tracing::info!("port {} is in use, so a router takes a free port", listen.port());
                config.listen.set_port(0);
                started = RouterServer::start(config);
            }
            self.routers.push(started?);
        }
        Ok(())
    }
}

impl Running for WithRouters {
    fn router_addrs(&self) -> Vec<SocketAddr> {
        self.routers.iter().filter(|_| !self.is_standalone).map(RouterServer::addr).collect()
    }

    fn dynamodb_endpoint(&self) -> Option<DynamoDbEndpoint> {
        self.routers.first()?.dynamodb_endpoint()
    }

    fn is_dev(&self) -> bool {
        true
    }

    fn on_ready(&self) {
        super::suggest_commands(self);
    }

    fn nodes(&self) -> Vec<&Node> {
        self.nodes.nodes()
    }

    fn is_ready(&mut self) -> bool {
        self.nodes.is_ready() && self.routers.iter().all(RouterServer::is_ready)
    }

    fn step(&mut self) -> Result<(), Failure> {
        self.nodes.step()
    }

    fn reload(&mut self) -> Option<Result<(), Failure>> {
        let servers = self.routers.iter().filter_map(RouterServer::reload_certificates);
        let servers = servers.chain(self.memds.iter().filter_map(MemdsServer::reload_certificates));
        let servers = servers.chain(self.gac.iter().filter_map(GacServer::reload_certificates));
        let servers = servers.map(|reloaded| reloaded.map_err(Failure::from)).collect::<Vec<_>>();
        self.nodes.reload().into_iter().chain(servers).reduce(Result::and)
    }

    fn user_signal(&mut self, first: bool) -> Option<String> {
        self.nodes.user_signal(first)
    }

    fn leave(&mut self) -> Option<Duration> {
        self.nodes.leave()
    }

    fn failure(&mut self) -> Option<Failure> {
        let router = self.routers.iter_mut().find_map(RouterServer::failure);
        let memds = self.memds.iter_mut().find_map(MemdsServer::failure);
        let gac = self.gac.iter_mut().find_map(GacServer::failure);
        let server = memds.or(gac).map(Failure::from);
        self.nodes
            .failure()
            .or(router.map(Failure::from))
            .or(server)
            .or_else(|| self.init.failure.try_recv().ok())
    }

    /// Routers first: their requests in flight need the nodes.
    fn stop(self: Box<Self>) -> Result<(), Failure> {
        // Stop every server, even if an earlier one fails.
        let routers: Vec<_> = self.routers.into_iter().map(RouterServer::stop).collect();
        let nodes = self.nodes.stop();
        let memds: Vec<_> = self.memds.into_iter().map(MemdsServer::stop).collect();
        let gac: Vec<_> = self.gac.into_iter().map(GacServer::stop).collect();
        routers.into_iter().collect::<Result<(), _>>()?;
        memds.into_iter().chain(gac).collect::<Result<(), _>>()?;
        nodes
    }
}
