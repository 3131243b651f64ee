//! Runs a router, a MemDS server or a GAC server in a process of its own.

use std::net::SocketAddr;

use forebay_router::gac::GacServer;
use forebay_router::memds::MemdsServer;
use forebay_router::role::{RoleError, RoleServer};
use forebay_router::router::{DynamoDbEndpoint, RouterServer};

use crate::config::edits::LoadedFile;
use crate::config::roles::Role;
use crate::exit::{Exit, Failure};
use crate::names::Resolver;
use crate::node::lifecycle::{Running, run_role};

impl Role {
    /// Runs it until a signal or a failure, and keeps resolving the `names` in its configuration.
    pub(crate) fn run(self, names: Vec<String>, file: LoadedFile) -> Result<(), Failure> {
        let mut resolver = None;
        run_role(Some(file), || {
            let (list, server): (_, Box<dyn Running>) = match self {
                Role::Router(config) => {
                    RouterServer::start(config).map(|it| (it.configured(), Box::new(it) as _))?
                }
                Role::Memds(config, threads) => MemdsServer::start_threads(config, threads)
                    .map(|it| (it.configured(), Box::new(it) as _))?,
                Role::Gac(config) => {
                    GacServer::start(config).map(|it| (it.configured(), Box::new(it) as _))?
                }
            };
            resolver = Some(Resolver::notifying(names, move |addresses| list.set(addresses)));
            Ok(server)
        })
    }
}

impl From<RoleError> for Failure {
    fn from(error: RoleError) -> Failure {
        match error {
            RoleError::Ring(error) => error.into(),
            RoleError::Control(error) => error.into(),
            RoleError::Tls(error) => (*error).into(),
            RoleError::Threads | RoleError::NoMemds | RoleError::NoNodes => {
                Failure::new(Exit::Usage, error.to_string())
            }
            error => Failure::new(Exit::Other, error.to_string()),
        }
    }
}

impl<R: forebay_router::role::Role> Running for RoleServer<R> {
    fn native_addrs(&self) -> Vec<SocketAddr> {
        vec![self.addr()]
    }

    fn http_addrs(&self) -> Vec<SocketAddr> {
        self.http_addr().into_iter().collect()
    }

    fn role_certificate_ends_at(&self) -> Option<u64> {
        self.source().certificate_ends_at()
    }

    fn is_ready(&mut self) -> bool {
        RoleServer::is_ready(self)
    }

    fn reload(&mut self) -> Option<Result<(), Failure>> {
        Some(self.reload_certificates()?.map_err(Failure::from))
    }

    fn drain(&self) -> std::time::Duration {
        RoleServer::drain(self)
    }

    fn failure(&mut self) -> Option<Failure> {
        RoleServer::failure(self).map(Failure::from)
    }

    fn stop(self: Box<Self>) -> Result<(), Failure> {
        Ok(RoleServer::stop(*self)?)
    }

    fn dynamodb_endpoint(&self) -> Option<DynamoDbEndpoint> {
        RoleServer::dynamodb_endpoint(self)
    }
}
