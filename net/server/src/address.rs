//! Parses addresses such as `127.0.0.1:4700` and `db-1:4700`, and lists of them.

use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr, ToSocketAddrs};
use std::time::{Duration, Instant};

use serde::{Deserialize, Deserializer, de};

use crate::exit::{Exit, Failure};

/// In the error for a well-formed host name. Parsers pass errors on as text.
pub const UNRESOLVED: &str = "the host name does not resolve";
/// How long a starting server waits for DNS.
const NAMES_WAIT: Duration = Duration::from_secs(60);

/// Repeats `attempt` while it fails because a name does not resolve. After `NAMES_WAIT`, the exit code lets a service
/// manager restart the server.
pub fn await_names<T>(attempt: impl Fn() -> Result<T, Failure>) -> Result<T, Failure> {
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
pub fn parse(text: &str) -> Result<SocketAddr, String> {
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
pub fn host_name(text: &str) -> Option<String> {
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

/// The addresses in a comma-separated list, such as that of the ready line.
pub fn list(nodes: &str) -> impl Iterator<Item = &str> + Clone {
    nodes.split(',').map(str::trim).filter(|node| !node.is_empty())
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
