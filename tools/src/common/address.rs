//! Parses addresses such as `127.0.0.1:4700` and `db-1:4700`, and lists of them.

use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr, TcpStream, ToSocketAddrs};
use std::time::{Duration, Instant};

use serde::{Deserialize, Deserializer, de};

use super::exit::{Exit, Failure};

use crate::common::{admin_client, identity};

/// In the error for a well-formed host name. Parsers pass errors on as text.
pub(crate) const UNRESOLVED: &str = "the host name does not resolve";
/// How long a starting server waits for DNS.
const NAMES_WAIT: Duration = Duration::from_secs(60);

/// Repeats `attempt` while it fails because a name does not resolve. After [`NAMES_WAIT`], the exit code lets a service
/// manager restart the server.
pub(crate) fn await_names<T>(attempt: impl Fn() -> Result<T, Failure>) -> Result<T, Failure> {
    let mut since = None;
    loop {
        let message = match attempt() {
            Err(failure) if failure.message.contains(UNRESOLVED) => failure.message,
            result => return result,
        };
        if since.is_none() {
            let cause = message.lines().find(|line| line.contains(UNRESOLVED)).unwrap_or_default();
            super::console::note(&format!("waiting up to {NAMES_WAIT:?} for DNS: {cause}"));
        }
        if since.get_or_insert_with(Instant::now).elapsed() > NAMES_WAIT {
            return Err(Failure::new(Exit::Other, message));
        }
        std::thread::sleep(Duration::from_millis(500));
    }
}

/// Resolves HOST:PORT. Prefers IPv4, as clients do.
pub(crate) fn parse(text: &str) -> Result<SocketAddr, String> {
    if let Ok(address) = text.parse() {
        return Ok(address);
    }
    let expected = |why: String| {
        format!(
            "'{text}' is not a valid address: {why}; write HOST:PORT, such as 127.0.0.1:4700 or \
             localhost:4700"
        )
    };
    let found = text.to_socket_addrs().map_err(|error| match host_name(text) {
        Some(_) => expected(format!("{UNRESOLVED} ({error})")),
        None => expected(error.to_string()),
    })?;
    let found: Vec<SocketAddr> = found.collect();
    let first = found.iter().find(|address| address.is_ipv4()).or(found.first());
    first.copied().ok_or_else(|| expected("the host name has no IP address".to_owned()))
}

/// The host of HOST:PORT in lower case, unless it is an IP address.
pub(crate) fn host_name(text: &str) -> Option<String> {
    let (host, port) = text.rsplit_once(':')?;
    let is_name = host.bytes().all(|it| it.is_ascii_alphanumeric() || b"-._".contains(&it))
        && host.bytes().any(|it| it.is_ascii_alphabetic());
    (is_name && port.parse::<u16>().is_ok()).then(|| host.to_ascii_lowercase())
}

/// Resolves the names in parallel, because each may take the resolver's whole timeout.
pub(crate) fn resolve_all(names: &[String]) -> Vec<Option<SocketAddr>> {
    std::thread::scope(|scope| {
        let threads = Vec::from_iter(names.iter().map(|name| scope.spawn(|| parse(name).ok())));
        threads.into_iter().map(|thread| thread.join().ok().flatten()).collect()
    })
}

/// The nodes that a command connects to when it is given none.
pub(crate) fn default_nodes() -> String {
    let nodes = std::env::var("FOREBAY_NODE").ok().filter(|nodes| !nodes.trim().is_empty());
    nodes.unwrap_or_else(|| "127.0.0.1:4700".to_owned())
}

/// The addresses in a comma-separated list, such as that of the ready line.
pub(crate) fn list(nodes: &str) -> impl Iterator<Item = &str> + Clone {
    nodes.split(',').map(str::trim).filter(|node| !node.is_empty())
}

/// The first address of a list that accepts connections, and has the cluster whose id was given; or else the last.
pub(crate) fn first_reachable(nodes: &str) -> &str {
    let all: Vec<&str> = list(nodes).collect();
    let Some((last, others)) = all.split_last() else { return nodes };
    let is_reachable = |node: &&&str| {
        parse(node).is_ok_and(|at| {
            TcpStream::connect_timeout(&at, Duration::from_secs(1)).is_ok()
                && (identity::given().is_none() || admin_client::identify(at).is_ok())
        })
    };
    others.iter().find(is_reachable).unwrap_or(last)
}

/// Where this machine reaches a listener of its own.
pub(crate) fn local(at: SocketAddr) -> SocketAddr {
    match at {
        _ if !at.ip().is_unspecified() => at,
        SocketAddr::V4(_) => (Ipv4Addr::LOCALHOST, at.port()).into(),
        SocketAddr::V6(_) => (Ipv6Addr::LOCALHOST, at.port()).into(),
    }
}

/// The address so many ports higher.
pub(crate) fn shifted(at: SocketAddr, distance: i32) -> Option<SocketAddr> {
    Some(SocketAddr::new(at.ip(), u16::try_from(i32::from(at.port()) + distance).ok()?))
}

/// The positional argument of commands that can ask any node.
#[derive(Debug, clap::Args)]
pub(crate) struct AnyNode {
    /// Any nodes of the cluster [default: $FOREBAY_NODE, or 127.0.0.1:4700]
    #[arg(value_name = "HOST:PORT,…")]
    node: Option<String>,
}

impl AnyNode {
    /// The node to ask.
    pub(crate) fn choose(&self) -> String {
        first_reachable(&self.node.clone().unwrap_or_else(default_nodes)).to_owned()
    }
}

/// The positional arguments `[HOST:PORT] TABLE`. Clap's `allow_missing_positional` would reject an option between them.
#[derive(Debug, clap::Args)]
pub(crate) struct NodeAndTable {
    #[command(flatten)]
    first: AnyNode,
    /// The table's name
    table: Option<String>,
}

impl NodeAndTable {
    /// A single argument is the table.
    pub(crate) fn split(&self) -> Result<(AnyNode, &str), Failure> {
        match (&self.first.node, &self.table) {
            (node, Some(table)) => Ok((AnyNode { node: node.clone() }, table)),
            (Some(table), None) if !table.contains(':') => Ok((AnyNode { node: None }, table)),
            _ => Err(Failure::new(Exit::Usage, "the table's name is missing; see --help")),
        }
    }
}

/// For fields of configurations.
pub(crate) fn read<'de, D: Deserializer<'de>>(from: D) -> Result<SocketAddr, D::Error> {
    parse(&String::deserialize(from)?).map_err(de::Error::custom)
}

/// The same for fields that may be absent.
pub(crate) fn read_some<'de, D: Deserializer<'de>>(
    from: D,
) -> Result<Option<SocketAddr>, D::Error> {
    read(from).map(Some)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_node_before_a_table_is_optional_and_options_may_stand_anywhere() {
        #[derive(clap::Parser)]
        struct Line {
            #[command(flatten)]
            both: NodeAndTable,
            #[arg(long)]
            json: bool,
        }
        let split = |line: &str| {
            let line = <Line as clap::Parser>::parse_from(line.split(' '));
            line.both.split().ok().map(|(any, table)| (any.node, table.to_owned()))
        };
        for line in ["x a:1 shop --json", "x a:1 --json shop", "x --json a:1 shop"] {
            assert_eq!(split(line), Some((Some("a:1".to_owned()), "shop".to_owned())));
        }
        assert_eq!(split("x shop --json"), Some((None, "shop".to_owned())));
        assert_eq!((split("x a:1"), split("x")), (None, None));
    }

    #[test]
    fn names_and_numbers_are_addresses() {
        let local: SocketAddr = "127.0.0.1:4700".parse().unwrap();
        assert_eq!(parse("127.0.0.1:4700"), Ok(local));
        assert_eq!(parse("localhost:4700"), Ok(local));
        assert_eq!(parse("[::1]:4700").unwrap().port(), 4700);
        for bad in ["4700", "localhost", "127.0.0.1", "", "localhost:port"] {
            assert!(parse(bad).unwrap_err().contains("HOST:PORT"), "{bad}");
        }
    }
}
