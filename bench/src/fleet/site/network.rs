//! A network namespace for each node, joined by a bridge in this process's own namespace.
//!
//! ```text
//!   clients 10.0.0.254 ── bridge ─┬─ n1 ══ eth0 10.0.0.1
//!                                 └─ n2 ══ eth0 10.0.0.2 …
//! ```
//!
//! Faults drop packets silently, so that peers find out only by their timeouts.

use std::net::{Ipv4Addr, SocketAddr, TcpListener};
use std::path::Path;

use super::{Mount, mount_on_file, system};
use crate::error::BenchError;

/// No interface has this address.
const NOWHERE: &str = "02:00:00:00:00:00";

/// Creates the bridge.
pub(super) fn create_bridge() -> Result<(), BenchError> {
    let commands = [
        "link set lo up",
        "link add name bridge up type bridge",
        "address add 10.0.0.254/24 dev bridge",
    ];
    commands.into_iter().try_for_each(ip)
}

fn ip(command: &str) -> Result<(), BenchError> {
    system("ip", command.split(' '))
}

/// One node's namespace and its cable to the bridge.
#[derive(Debug)]
pub(super) struct Port {
    number: u8,
    /// The last byte of its IP address.
    host: u8,
    namespace: Mount,
}

impl Port {
    /// Creates the namespace of node `number`, which counts from 1, as a file in `dir`.
    pub(super) fn create(number: u8, dir: &Path) -> Result<Port, BenchError> {
        let namespace = mount_on_file(dir.join("net"), |at| {
            system("unshare", [&*format!("--net={}", at.display()), "true"])
        })?;
        let port = Port { number, host: number, namespace };
        let own = std::process::id();
        port.ip(&format!("link add name eth0 type veth peer name n{number} netns {own}"))?;
        port.ip(&format!("address add {}/24 dev eth0", port.address()))?;
        port.ip("link set eth0 up")?;
        port.ip("link set lo up")?;
        ip(&format!("link set n{number} master bridge up"))?;
        Ok(port)
    }

    pub(super) fn address(&self) -> Ipv4Addr {
        Ipv4Addr::new(10, 0, 0, self.host)
    }

    /// Replaces the last byte of its IP address. The node and the clients forget their neighbours' hardware addresses.
    pub(super) fn set_address(&mut self, host: u8) -> Result<(), BenchError> {
        self.host = host;
        self.ip("-4 address flush dev eth0")?;
        self.ip(&format!("address add {}/24 dev eth0", self.address()))?;
        self.ip("neighbour flush all")?;
        ip("neighbour flush all")
    }

    /// The option of `nsenter` for this namespace.
    pub(super) fn nsenter_option(&self) -> String {
        format!("--net={}", self.namespace.path().display())
    }

    fn ip(&self, command: &str) -> Result<(), BenchError> {
        system("nsenter", [&*self.nsenter_option(), "ip"].into_iter().chain(command.split(' ')))
    }

    /// Listens at another node's address inside this namespace, so that this node's connections to it come here.
    pub(super) fn intercept(&self, address: SocketAddr) -> Result<TcpListener, BenchError> {
        let listen = || {
            crate::sys::enter_network(&std::fs::File::open(self.namespace.path())?)?;
            // Otherwise this node would claim the address on the bridge too.
            std::fs::write("/proc/sys/net/ipv4/conf/all/arp_ignore", "1")?;
            TcpListener::bind(address)
        };
        self.ip(&format!("address replace {}/32 dev lo", address.ip()))?;
        let listener =
            std::thread::scope(|scope| scope.spawn(listen).join().expect("it does not panic"));
        listener
            .map_err(|source| BenchError::Io { what: "listening in a node's namespace", source })
    }

    /// Lets the bridge forward or drop all packets from and to this node.
    pub(super) fn set_forwarding(&self, forwards: bool) -> Result<(), BenchError> {
        let state = if forwards { 3 } else { 0 };
        // Not with `ip link set`, whose notification makes the bridge enable the port again.
        system("bridge", format!("link set dev n{} state {state}", self.number).split(' '))
    }

    /// Drops the packets from these addresses that are longer than `bytes`.
    pub(super) fn drop_above(&self, bytes: u32, senders: &[Ipv4Addr]) -> Result<(), BenchError> {
        let senders = Vec::from_iter(senders.iter().map(Ipv4Addr::to_string)).join(", ");
        let rules = format!(
            "add table ip fault; add chain ip fault input {{ type filter hook input priority 0; }}; \
             add rule ip fault input ip saddr {{ {senders} }} meta length > {bytes} drop"
        );
        system("nsenter", [&*self.nsenter_option(), "nft", &rules])
    }

    /// Drops this node's packets to `peer`, or delivers them again.
    pub(super) fn set_cut(&self, peer: &Port, is_cut: bool) -> Result<(), BenchError> {
        let peer = peer.address();
        self.ip(&match is_cut {
            true => format!("neighbour replace {peer} lladdr {NOWHERE} dev eth0 nud permanent"),
            false => format!("neighbour delete {peer} dev eth0"),
        })
    }
}
