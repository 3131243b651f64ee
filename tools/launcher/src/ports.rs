//! Loopback ports for servers whose addresses must be known before they start, or must survive a
//! restart.
//!
//! The kernel assigns the ports in `ip_local_port_range` to outgoing connections, so a port that is
//! free there can be taken before the server binds it. This module uses ports outside that range.
//! Each process locks them in blocks, so that parallel tests and benchmarks never get the same port.

use std::io;
use std::net::{Ipv4Addr, Shutdown, SocketAddr, TcpListener, TcpStream};
use std::ops::{Range, RangeInclusive};
use std::os::fd::OwnedFd;
use std::os::linux::net::SocketAddrExt as _;
use std::os::unix::net as unix;
use std::sync::{Mutex, PoisonError};

/// Lower ports belong to well-known services.
const PORTS: Range<u16> = 10_000..65_500;
/// How many ports a process locks at a time.
const BLOCK_PORTS: u16 = 50;
/// The kernel's default for `ip_local_port_range`.
const EPHEMERAL_DEFAULT: RangeInclusive<u16> = 32_768..=60_999;

/// A loopback address that is free now, and that no earlier call has returned.
pub fn free_address() -> io::Result<SocketAddr> {
    free_run(1)
}

/// `count` addresses with adjacent ports, as a node's shards have.
pub fn port_run(first: SocketAddr, count: u16) -> impl Iterator<Item = SocketAddr> {
    (0..count).map(move |at| SocketAddr::new(first.ip(), first.port() + at))
}

/// Like [`free_address`], the first of `count` adjacent ports.
pub fn free_run(count: u16) -> io::Result<SocketAddr> {
    static BLOCK: Mutex<Range<u16>> = Mutex::new(0..0);
    assert!((1..=BLOCK_PORTS).contains(&count), "{count} ports do not fit a block");
    let mut block = BLOCK.lock().unwrap_or_else(PoisonError::into_inner);
    loop {
        while block.len() >= count.into() {
            let first = SocketAddr::from((Ipv4Addr::LOCALHOST, block.start));
            block.start += count;
            if port_run(first, count).all(is_free) {
                return Ok(first);
            }
        }
        *block =
            blocks(&ephemeral_ports()).into_iter().find(lock).ok_or(io::ErrorKind::AddrInUse)?;
    }
}

fn is_free(address: SocketAddr) -> bool {
    TcpListener::bind(address).map(stop_listening).is_ok()
}

/// Frees the port at once and wakes threads in `accept`. Closing would not while the descriptor has a copy, as it
/// has in a child that another thread is starting.
pub(crate) fn stop_listening(listener: TcpListener) {
    let _ = TcpStream::from(OwnedFd::from(listener)).shutdown(Shutdown::Read);
}

/// Tries to lock `block` until this process exits. The lock is the name of an abstract socket, which
/// belongs to the network namespace, as ports do.
fn lock(block: &Range<u16>) -> bool {
    unix::SocketAddr::from_abstract_name(format!("forebay-test-ports-{}", block.start))
        .and_then(|name| unix::UnixDatagram::bind_addr(&name))
        .map(std::mem::forget)
        .is_ok()
}

/// All blocks, in order of preference. Blocks that overlap `ephemeral` come last, for systems whose
/// ephemeral range covers nearly all ports.
fn blocks(ephemeral: &RangeInclusive<u16>) -> Vec<Range<u16>> {
    let firsts = PORTS.step_by(BLOCK_PORTS.into());
    let mut blocks: Vec<_> = firsts.map(|first| first..first + BLOCK_PORTS).collect();
    blocks.sort_by_key(|block| block.start <= *ephemeral.end() && block.end > *ephemeral.start());
    blocks
}

fn ephemeral_ports() -> RangeInclusive<u16> {
    let text = std::fs::read_to_string("/proc/sys/net/ipv4/ip_local_port_range");
    parse_range(&text.unwrap_or_default()).unwrap_or(EPHEMERAL_DEFAULT)
}

fn parse_range(text: &str) -> Option<RangeInclusive<u16>> {
    let mut ports = text.split_whitespace().map(str::parse);
    Some(ports.next()?.ok()?..=ports.next()?.ok()?)
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn no_port_is_returned_twice_and_its_block_is_locked() {
        let runs = (1..=15).flat_map(|count| port_run(free_run(count).unwrap(), count));
        let ports: BTreeSet<u16> = runs.map(|address| address.port()).collect();
        assert_eq!(ports.len(), 120);
        for port in ports {
            let first = port - port % BLOCK_PORTS;
            assert!(!lock(&(first..first + BLOCK_PORTS)), "{port}");
        }
    }

    #[test]
    fn ephemeral_ports_are_the_last_resort() {
        assert_eq!(parse_range("32768\t60999\n"), Some(EPHEMERAL_DEFAULT));
        assert_eq!(parse_range("5 x"), None);
        let ports = blocks(&EPHEMERAL_DEFAULT).into_iter().flatten();
        let preferred = ports.take_while(|port| *port != 32_750);
        assert!(preferred.eq((10_000..32_750).chain(61_000..65_500)));
        assert_eq!(blocks(&(1024..=65_535))[0], 10_000..10_050);
    }
}
