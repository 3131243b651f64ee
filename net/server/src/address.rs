//! Parses and resolves addresses such as `127.0.0.1:4700` and `db-1:4700`, and lists of them.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, TcpStream, ToSocketAddrs, UdpSocket};
use std::time::{Duration, Instant};

use forebay_core::message::ErrorCause;
use serde::{Deserialize, Deserializer, de};

use crate::exit::{Exit, Failure};

/// How long a starting server waits for DNS.
const NAMES_WAIT: Duration = Duration::from_secs(60);
/// How long one of a name's several addresses may take to accept a connection.
const PROBE_WAIT: Duration = Duration::from_secs(1);
/// The words of the error for a well-formed host name. Serde passes a configuration's errors on only as text.
const UNRESOLVED: &str = "the host name does not resolve";

/// Repeats `attempt` while it fails because a name does not resolve. After `NAMES_WAIT`, the exit code lets a service
/// manager restart the server.
pub fn await_names<T>(attempt: impl Fn() -> Result<T, Failure>) -> Result<T, Failure> {
    let mut since = None;
    loop {
        let failure = match attempt() {
            Err(failure) => failure,
            result => return result,
        };
        let cause = failure.message.lines().find(|line| line.contains(UNRESOLVED));
        let Some(cause) = cause else { return Err(failure) };
        if since.is_none() {
            super::console::note(&format!("waiting up to {NAMES_WAIT:?} for DNS: {cause}"));
        }
        if since.get_or_insert_with(Instant::now).elapsed() > NAMES_WAIT {
            return Err(Failure { exit: Exit::Other, cause: ErrorCause::Unresolved, ..failure });
        }
        std::thread::sleep(Duration::from_millis(500));
    }
}

/// Resolves HOST:PORT to its first address, for a listener.
pub fn parse(text: &str) -> Result<SocketAddr, String> {
    all(text).map(|found| found[0])
}

/// Resolves HOST:PORT to connect to it. Of several addresses, it takes the first that accepts a connection.
pub fn reachable(text: &str) -> Result<SocketAddr, String> {
    all(text).map(|found| choose(found, None))
}

/// The first of these addresses that accepts a connection, or else the first. `in_use` goes first if it is among them,
/// and loopback addresses last, because they mean nothing to other machines.
pub(crate) fn choose(mut found: Vec<SocketAddr>, in_use: Option<SocketAddr>) -> SocketAddr {
    found.sort_by_key(|at| (Some(*at) != in_use, at.ip().is_loopback()));
    let accepts = |at: &&SocketAddr| TcpStream::connect_timeout(at, PROBE_WAIT).is_ok();
    match &found[..] {
        [only] => *only,
        several => *several.iter().find(accepts).unwrap_or(&several[0]),
    }
}

/// The addresses of HOST:PORT, at least one. Those of IPv4 go first.
pub fn all(text: &str) -> Result<Vec<SocketAddr>, String> {
    if let Ok(address) = text.parse() {
        return Ok(vec![address]);
    }
    let expected = |why: String| {
        format!(
            "'{text}' is not a valid address: {why}; write HOST:PORT, such as 127.0.0.1:4700 or \
             localhost:4700"
        )
    };
    if text.contains("://") {
        return Err(expected("it is a URL".to_owned()));
    }
    let found = text.to_socket_addrs().map_err(|error| match host_name(text) {
        Some(_) => expected(format!("{UNRESOLVED} ({error})")),
        None => expected(error.to_string()),
    })?;
    let mut found = Vec::from_iter(found);
    found.sort_by_key(SocketAddr::is_ipv6);
    found.dedup();
    match found.is_empty() {
        true => Err(expected("the host name has no IP address".to_owned())),
        false => Ok(found),
    }
}

/// The host of HOST:PORT in lower case, unless it is an IP address.
pub fn host_name(text: &str) -> Option<String> {
    let (host, port) = text.rsplit_once(':')?;
    let is_name = host.bytes().all(|it| it.is_ascii_alphanumeric() || b"-._".contains(&it))
        && host.bytes().any(|it| it.is_ascii_alphabetic());
    (is_name && port.parse::<u16>().is_ok()).then(|| host.to_ascii_lowercase())
}

/// Whether the host name means loopback on every machine.
pub fn is_localhost(host: &str) -> bool {
    host.split('.').any(|label| ["localhost", "ip6-localhost", "ip6-loopback"].contains(&label))
}

/// Applies `resolve` to each name and its index in parallel, because each may take the resolver's whole timeout.
pub fn resolve_each<T: Send>(
    names: &[String],
    resolve: impl Fn(usize, &str) -> Result<T, String> + Sync,
) -> Vec<Option<T>> {
    std::thread::scope(|scope| {
        let resolve = &resolve;
        let names = names.iter().enumerate();
        let threads =
            Vec::from_iter(names.map(|(at, name)| scope.spawn(move || resolve(at, name))));
        threads.into_iter().map(|thread| thread.join().ok()?.ok()).collect()
    })
}

/// Whether this machine has the IP address. Connecting a UDP socket sends nothing, and fails for a foreign source
/// address even with `ip_nonlocal_bind`.
pub(crate) fn is_local(ip: IpAddr) -> bool {
    UdpSocket::bind((ip, 0)).and_then(|socket| socket.connect(socket.local_addr()?)).is_ok()
}

/// Where this machine reaches an address from the list of the node at `node`. A loopback address in that list means
/// the node's machine.
pub fn listed_by(node: SocketAddr, mut listed: SocketAddr) -> SocketAddr {
    if listed.ip().is_loopback() && !is_local(node.ip()) {
        listed.set_ip(node.ip());
    }
    listed
}

/// The IP address from which this machine would connect to `peer`.
pub(crate) fn source_towards(peer: SocketAddr) -> Option<IpAddr> {
    let any: IpAddr =
        if peer.is_ipv4() { Ipv4Addr::UNSPECIFIED.into() } else { Ipv6Addr::UNSPECIFIED.into() };
    let socket = UdpSocket::bind((any, 0)).ok()?;
    socket.connect(peer).and_then(|()| socket.local_addr()).ok().map(|at| at.ip())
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
    use std::net::TcpListener;

    use super::*;

    #[test]
    fn of_several_addresses_one_that_accepts_is_chosen_and_kept() {
        let listeners = ["127.0.0.1:0", "127.0.0.2:0"].map(|it| TcpListener::bind(it).unwrap());
        let [a, b] = listeners.each_ref().map(|it| it.local_addr().unwrap());
        // No server can listen on port 0.
        let closed = SocketAddr::new(a.ip(), 0);
        assert_eq!(choose(vec![closed, a, b], None), a);
        assert_eq!(choose(vec![closed, a, b], Some(b)), b);
        assert_eq!(choose(vec![closed, a], Some(closed)), a);
        assert_eq!(choose(vec![a], Some(b)), a);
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
