//! The sections `[router]`, `[memds]`, `[gac]` and `[canary]` of a node's file, which run those roles in the node's process, and
//! `[dynamodb]`, which its router serves.
//!
//! They list no peers. Each role listens at the node's address, by default at a fixed distance below the node's port,
//! and uses the node's certificate.

use std::net::SocketAddr;
use std::num::NonZeroUsize;
use std::time::Duration;

use forebay_core::limits::ROLE_THREADS_MAX;
use forebay_net::node::config::NodeConfig;
use forebay_net::node::plan::Auto;
use forebay_router::router::RouterConfig;
use serde::Deserialize;

use crate::address;
use crate::config::auto;
use crate::config::canary::{ApiUrl, Targets};
use crate::config::dynamodb::FileDynamoDb;
use crate::config::roles::{GAC_PORT, MEMDS_PORT, ROUTER_PORT};
use crate::names::Name;

/// The default port of a node, from which the defaults of the roles keep their distance.
const NODE_PORT: u16 = 4700;

/// The section `[router]`.
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct FileRouter {
    #[serde(default, deserialize_with = "address::read_some")]
    native: Option<SocketAddr>,
    #[serde(default, deserialize_with = "auto::read")]
    pub(super) threads: Option<Auto<u16>>,
    connections_max: Option<u32>,
    busy_poll_microseconds: Option<u32>,
}

/// The section `[memds]`.
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct FileMemds {
    #[serde(default, deserialize_with = "address::read_some")]
    native: Option<SocketAddr>,
    #[serde(default, deserialize_with = "auto::read")]
    pub(super) threads: Option<Auto<u16>>,
}

/// The section `[gac]`.
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct FileGac {
    #[serde(default, deserialize_with = "address::read_some")]
    native: Option<SocketAddr>,
    servers: Option<NonZeroUsize>,
}

/// The section `[canary]`.
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct FileCanary {
    probe: Option<bool>,
    #[serde(default)]
    routers: Vec<Name>,
    #[serde(default)]
    dynamodb: Vec<ApiUrl>,
}

/// The sections as the file has them.
#[derive(Debug)]
pub(crate) struct Sections {
    pub(crate) router: Option<FileRouter>,
    pub(crate) memds: Option<FileMemds>,
    pub(crate) gac: Option<FileGac>,
    pub(crate) dynamodb: Option<FileDynamoDb>,
    pub(crate) canary: Option<FileCanary>,
}

/// The roles that run in a node's process.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ColocatedConfig {
    /// Its list of MemDS servers is empty until the node runs.
    pub router: Option<RouterConfig>,
    /// Where the MemDS server listens.
    pub memds: Option<SocketAddr>,
    /// 0 without a MemDS server.
    pub(crate) memds_threads: u16,
    /// Where the GAC server listens.
    pub gac: Option<SocketAddr>,
    /// How many of the cluster's nodes have an active GAC server. None: this one is always active.
    pub gac_servers: Option<NonZeroUsize>,
    pub canary: Option<Targets>,
}

impl Sections {
    /// Fills in the defaults. `insecure` is the file's key of that name.
    pub(crate) fn resolve(
        self,
        node: &NodeConfig,
        insecure: bool,
    ) -> Result<ColocatedConfig, String> {
        let listen = |section: &str, named: Option<SocketAddr>, default_port: u16| {
            let at = named.or_else(|| below(node.native, NODE_PORT - default_port));
            let at = at.ok_or(format!(
                "[{section}] needs `native`: the node's port is too low for the default"
            ))?;
            if !at.ip().is_loopback() && node.tls.is_none() && !insecure {
                return Err(format!(
                    "[{section}] listens beyond loopback and needs certificates: make them with `forebay certs` \
                     and name them in a [tls] section, or set `insecure = true` above all sections"
                ));
            }
            Ok(at)
        };
        let memds_threads =
            self.memds.as_ref().map_or(Ok(0), |file| threads("[memds]", file.threads))?;
        let gac_servers = self.gac.as_ref().and_then(|file| file.servers);
        let memds = self.memds.map(|file| listen("memds", file.native, MEMDS_PORT)).transpose()?;
        let gac = self.gac.map(|file| listen("gac", file.native, GAC_PORT)).transpose()?;
        let canary = self.canary.map(|FileCanary { probe, routers, dynamodb }| Targets {
            probe: probe.unwrap_or(true),
            routers: routers.into_iter().map(|Name(name)| name).collect(),
            dynamodb,
        });
        let Some(file) = self.router else {
            if self.dynamodb.is_some() {
                return Err(
                    "[dynamodb] needs the sections [router] and [memds], which may be empty"
                        .to_owned(),
                );
            }
            return Ok(ColocatedConfig {
                router: None,
                memds,
                memds_threads,
                gac,
                gac_servers,
                canary,
            });
        };
        check_memds_for_router(node, memds)?;
        let mut router = RouterConfig::new(listen("router", file.native, ROUTER_PORT)?, Vec::new());
        router.threads = threads("[router]", file.threads)?;
        router.connections_max = file.connections_max.unwrap_or(router.connections_max);
        router.busy_poll = Duration::from_micros(file.busy_poll_microseconds.unwrap_or(0).into());
        router.zone = node.cluster.map(|place| place.az);
        router.tls.clone_from(&node.tls);
        router.dynamodb = self.dynamodb.map(|api| api.resolve(node.tls.as_ref())).transpose()?;
        Ok(ColocatedConfig { router: Some(router), memds, memds_threads, gac, gac_servers, canary })
    }
}

/// A role's configured threads: 1 by default, and until the plan has replaced `"auto"`.
pub(super) fn threads(role: &str, configured: Option<Auto<u16>>) -> Result<u16, String> {
    match configured.and_then(Auto::fixed).unwrap_or(1) {
        threads @ 1..=ROLE_THREADS_MAX => Ok(threads),
        _ => Err(format!("{role}: threads must be 1 to {ROLE_THREADS_MAX}, or \"auto\"")),
    }
}

/// The address so many ports below; any free port if the node takes any.
fn below(native: SocketAddr, distance: u16) -> Option<SocketAddr> {
    let port = match native.port() {
        0 => 0,
        port => port.checked_sub(distance).filter(|port| *port > 0)?,
    };
    Some(SocketAddr::new(native.ip(), port))
}

/// Routers derive the address of each node's MemDS server from that node's own.
fn check_memds_for_router(node: &NodeConfig, memds: Option<SocketAddr>) -> Result<(), String> {
    let memds = memds.ok_or("[router] needs a [memds] section, which may be empty")?;
    let has_ports = memds.port() > 0 && node.native.port() > 0;
    let is_same_host = memds.ip() == node.native.ip() || memds.ip().is_unspecified();
    match node.cluster.is_none() || (has_ports && is_same_host) {
        true => Ok(()),
        false => Err("[memds] must listen at the node's own IP address, and neither may use port 0: the routers \
                      of other nodes look for it there"
            .to_owned()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MEMBER: &str = "native = \"10.0.0.1:5700\"\ninsecure = true\n[cluster]\npeer = \"10.0.0.1:5800\"\naz = 2\n";

    fn parse(text: &str) -> Result<ColocatedConfig, String> {
        crate::config::parse(&format!("data = \"d\"\n{text}")).map(|file| file.colocated)
    }

    #[test]
    fn roles_run_only_with_their_sections_and_follow_the_nodes_address() {
        assert_eq!(parse(MEMBER).unwrap(), ColocatedConfig::default());
        let all = parse(&format!("{MEMBER}[router]\n[memds]\n[gac]\n")).unwrap();
        let (router, at) = (all.router.unwrap(), |port| SocketAddr::from(([10, 0, 0, 1], port)));
        assert_eq!((router.listen, router.zone), (at(5500), Some(2)));
        assert_eq!((all.memds, all.gac), (Some(at(5600)), Some(at(5650))));
        let any = parse("native = \"127.0.0.1:0\"\n[gac]").unwrap();
        assert_eq!(any.gac.unwrap().port(), 0);
    }

    #[test]
    fn sections_that_cannot_work_are_refused() {
        for (text, needle) in [
            ("[dynamodb]".to_owned(), "needs the sections [router]"),
            ("[router]".to_owned(), "needs a [memds] section"),
            ("[memds]\n[router]\nthreads = 0".to_owned(), "threads"),
            ("[memds]\nnodes = []".to_owned(), "line 3"),
            ("[memds]\n[router]\nnative = \"0.0.0.0:4500\"".to_owned(), "needs certificates"),
            ("native = \"127.0.0.1:80\"\n[memds]".to_owned(), "too low"),
            (format!("{MEMBER}[router]\n[memds]\nnative = \"127.0.0.1:4600\""), "own IP address"),
            (format!("{MEMBER}[router]\n[memds]\nnative = \"10.0.0.1:0\""), "port 0"),
        ] {
            let error = parse(&text).unwrap_err();
            assert!(error.contains(needle), "no '{needle}' in: {error}");
        }
    }
}
