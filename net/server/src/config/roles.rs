//! The configuration of a router, a MemDS server or a GAC server in a process of its own. A key of
//! another role is an error.

use std::net::{Ipv4Addr, SocketAddr};
use std::path::Path;
use std::time::Duration;

use forebay_core::identity::{ClusterId, Guard};
use forebay_net::client::guard::SharedGuard;
use forebay_net::node::hardware::Hardware;
use forebay_net::node::plan::{Auto, threads_alone};
use forebay_net::tls::TlsFiles;
use forebay_router::role::RoleConfig;
use forebay_router::router::RouterConfig;
use serde::Deserialize;

use crate::address;
use crate::config::dynamodb::FileDynamoDb;
use crate::config::{FileTls, HttpAt, about, auto, colocated, ports, text_of};
use crate::exit::Failure;
use crate::logging::Format;
use crate::names::{Name, resolve_any};

/// A router's default port. Its default HTTP port is ten lower.
pub const ROUTER_PORT: u16 = 4500;
pub(crate) const MEMDS_PORT: u16 = 4600;
pub(crate) const GAC_PORT: u16 = 4650;

/// A server that stores no data.
#[derive(Debug)]
#[allow(clippy::large_enum_variant, reason = "a process reads one configuration")]
pub enum Role {
    /// A router.
    Router(RouterConfig),
    /// A MemDS server, with so many threads.
    Memds(RoleConfig, u16),
    /// A GAC server.
    Gac(RoleConfig),
}

/// The only key that is read to tell roles apart.
#[derive(Deserialize)]
struct Head {
    role: Option<String>,
}

#[derive(Clone, Copy, Debug, Deserialize)]
#[serde(try_from = "String")]
struct Address(SocketAddr);

impl TryFrom<String> for Address {
    type Error = String;
    fn try_from(text: String) -> Result<Address, String> {
        address::parse(&text).map(Address)
    }
}

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
struct RouterFile {
    #[serde(rename = "role")]
    _role: String,
    cluster_id: Option<ClusterId>,
    memds: Vec<Name>,
    native: Option<Address>,
    http: Option<HttpAt>,
    #[serde(default, deserialize_with = "auto::read")]
    threads: Option<Auto<u16>>,
    az: Option<u16>,
    connections_max: Option<u32>,
    busy_poll_microseconds: Option<u32>,
    forget_routes_milliseconds: Option<u32>,
    #[serde(default)]
    insecure: bool,
    #[serde(default)]
    log_format: Format,
    tls: Option<FileTls>,
    dynamodb: Option<FileDynamoDb>,
}

/// A MemDS server's, or a GAC server's.
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
struct ServerFile {
    #[serde(rename = "role")]
    _role: String,
    cluster_id: Option<ClusterId>,
    nodes: Vec<Name>,
    #[serde(default, deserialize_with = "auto::read")]
    threads: Option<Auto<u16>>,
    native: Option<Address>,
    http: Option<HttpAt>,
    #[serde(default)]
    insecure: bool,
    #[serde(default)]
    log_format: Format,
    tls: Option<FileTls>,
}

/// Reads a file; None if it is a node's.
pub fn read(path: &Path) -> Result<Option<(Role, Format)>, Failure> {
    parse(&text_of(path)?).map_err(|problem| about(path, &problem))
}

/// The servers that a role's file names, as they are written.
pub(crate) fn read_names(path: &Path) -> Result<Vec<String>, Failure> {
    #[derive(Deserialize)]
    struct Names {
        #[serde(alias = "memds")]
        nodes: Vec<String>,
    }
    let names: Names = file_of("role", &text_of(path)?).map_err(|problem| about(path, &problem))?;
    Ok(names.nodes)
}

pub(crate) fn parse(text: &str) -> Result<Option<(Role, Format)>, String> {
    // An unparsable file counts as a node's, whose parser gives better errors.
    let role = toml::from_str::<Head>(text).ok().and_then(|head| head.role);
    match role.as_deref() {
        Some("router") => router(text).map(Some),
        Some("memds") => {
            let (config, configured, format) = server("MemDS server", MEMDS_PORT, text)?;
            Ok(Some((Role::Memds(config, threads("MemDS", configured, u16::MAX)?), format)))
        }
        Some("gac") => {
            let (config, None, format) = server("GAC server", GAC_PORT, text)? else {
                return Err("a GAC server has one thread: remove `threads`".to_owned());
            };
            Ok(Some((Role::Gac(config), format)))
        }
        _ => Ok(None),
    }
}

fn threads(role: &str, configured: Option<Auto<u16>>, ports: u16) -> Result<u16, String> {
    match configured {
        Some(Auto::Planned) => Ok(threads_alone(&Hardware::here(&[], &[]), ports)),
        _ => colocated::threads(role, configured),
    }
}

fn file_of<'a, T: Deserialize<'a>>(role: &str, text: &'a str) -> Result<T, String> {
    toml::from_str(text)
        .map_err(|error| format!("invalid {role} configuration: {}", error.to_string().trim_end()))
}

fn router(text: &str) -> Result<(Role, Format), String> {
    let file: RouterFile = file_of("router", text)?;
    let listen = file.native.map_or(local(ROUTER_PORT), |Address(at)| at);
    let tls = certificates("router", listen, file.insecure, file.tls)?;
    let memds = resolve_any(file.memds)?;
    if memds.is_empty() {
        return Err("memds = []: list the MemDS servers, at least two for redundancy".to_owned());
    }
    let mut config = RouterConfig::new(listen, memds);
    config.http = file.http.map_or(Some(local(ROUTER_PORT - 10)), |HttpAt(at)| at);
    config.dynamodb = file.dynamodb.map(|api| api.resolve(tls.as_ref())).transpose()?;
    config.tls = tls;
    let ports = ports::available(&ports::of_router(&config), &ports::OF_ROUTER);
    config.threads = threads("router", file.threads, ports)?;
    config.zone = file.az;
    config.guard = SharedGuard::new(Guard::new(file.cluster_id));
    config.connections_max = file.connections_max.unwrap_or(config.connections_max);
    config.busy_poll = Duration::from_micros(file.busy_poll_microseconds.unwrap_or(0).into());
    let forget = file.forget_routes_milliseconds;
    config.forget_routes = forget.map(|millis| Duration::from_millis(millis.into()));
    Ok((Role::Router(config), file.log_format))
}

fn server(
    role: &str,
    port: u16,
    text: &str,
) -> Result<(RoleConfig, Option<Auto<u16>>, Format), String> {
    let file: ServerFile = file_of(role, text)?;
    let listen = file.native.map_or(local(port), |Address(at)| at);
    let tls = certificates(role, listen, file.insecure, file.tls)?;
    if file.nodes.is_empty() {
        return Err("nodes = []: list some nodes of the cluster; the server discovers the others"
            .to_owned());
    }
    let nodes = resolve_any(file.nodes)?;
    let http = file.http.map_or(Some(local(port - 10)), |HttpAt(at)| at);
    let guard = SharedGuard::new(Guard::new(file.cluster_id));
    Ok((RoleConfig { listen, http, nodes, tls, guard }, file.threads, file.log_format))
}

fn local(port: u16) -> SocketAddr {
    SocketAddr::from((Ipv4Addr::LOCALHOST, port))
}

/// Prevents exposing a server without TLS by accident.
fn certificates(
    role: &str,
    at: SocketAddr,
    insecure: bool,
    tls: Option<FileTls>,
) -> Result<Option<TlsFiles>, String> {
    match tls {
        Some(_) if insecure => Err("insecure = true and a [tls] section: choose one".to_owned()),
        Some(FileTls { plain_text: true, .. }) => Err(format!(
            "plain_text = true is not supported here: a {role} with certificates always uses \
                 TLS"
        )),
        Some(FileTls { certificate, key, authority, .. }) => {
            Ok(Some(TlsFiles { certificate, key, authority }))
        }
        None if at.ip().is_loopback() || insecure => Ok(None),
        None => Err(format!(
            "a {role} that listens beyond loopback needs certificates: create them with `forebay \
             certs` and name them in a [tls] section, or, on a private network, set `insecure = \
             true`"
        )),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn refused(text: &str) -> String {
        parse(text).unwrap_err()
    }

    #[test]
    fn each_role_has_its_own_settings_and_refuses_the_others() {
        assert!(parse("data = \"d\"").unwrap().is_none());
        assert!(parse("role = \"node\"\ndata = \"d\"").unwrap().is_none());
        let text = "role = \"router\"\nmemds = [\"10.0.0.1:4600\", \"localhost:4601\"]\naz = 2\n";
        let Some((Role::Router(config), _)) = parse(text).unwrap() else { panic!("a router") };
        assert_eq!((config.listen, config.memds.len()), (local(4500), 2));
        assert_eq!((config.http, config.zone), (Some(local(4490)), Some(2)));
        let text = "role = \"memds\"\nnodes = [\"10.0.0.1:4700\"]\n";
        let Some((Role::Memds(config, 1), _)) = parse(text).unwrap() else {
            panic!("a MemDS server")
        };
        assert_eq!((config.listen, config.http), (local(4600), Some(local(4590))));
        let text = "role = \"gac\"\nnodes = [\"10.0.0.1:4700\"]\n";
        let Some((Role::Gac(config), _)) = parse(text).unwrap() else { panic!("a GAC server") };
        assert_eq!((config.listen, config.http), (local(4650), Some(local(4640))));
        for (text, needles) in [
            ("role = \"router\"\ndata = \"d\"\nmemds = []", ["data", "line 2"]),
            ("role = \"router\"", ["router", "memds"]),
            ("role = \"router\"\nmemds = []", ["memds", "two"]),
            ("role = \"memds\"\nnodes = []", ["nodes", "discovers"]),
            ("role = \"memds\"\nmemds = []", ["MemDS", "line 2"]),
            ("role = \"gac\"\naz = 2", ["GAC", "line 2"]),
            ("role = \"gac\"\nnodes = [\"10.0.0.1:1\"]\nthreads = 2", ["GAC", "threads"]),
            ("role = \"router\"\nmemds = [\"nowhere\"]", ["line 2", "HOST:PORT"]),
        ] {
            let error = refused(text);
            assert!(needles.iter().all(|needle| error.contains(needle)), "{error}");
        }
    }

    #[test]
    fn plain_text_is_never_an_accident() {
        let tls = "[tls]\ncertificate = \"a\"\nkey = \"b\"\nauthority = \"c\"\n";
        for role in [
            "role = \"router\"\nmemds = [\"10.0.0.1:1\"]\n",
            "role = \"memds\"\nnodes = [\"10.0.0.1:1\"]\n",
            "role = \"gac\"\nnodes = [\"10.0.0.1:1\"]\n",
        ] {
            let outside = format!("{role}native = \"0.0.0.0:4500\"\n");
            assert!(refused(&outside).contains("insecure = true"));
            assert!(parse(&format!("{outside}insecure = true\n")).is_ok());
            assert!(refused(&format!("{outside}insecure = true\n{tls}")).contains("choose one"));
            assert!(refused(&format!("{outside}{tls}plain_text = true\n")).contains("plain_text"));
            let tls = match parse(&format!("{outside}{tls}")).unwrap().unwrap().0 {
                Role::Router(config) => config.tls,
                Role::Memds(config, _) | Role::Gac(config) => config.tls,
            };
            assert_eq!(tls.unwrap().certificate, Path::new("a"));
        }
    }
}
