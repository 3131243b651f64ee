//! The command lines of other projects' stores, with the durable settings that their documentation recommends.

use std::net::SocketAddr;
use std::path::Path;

use crate::responds;

/// A store that Forebay is compared with.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Peer {
    Redis,
    Valkey,
    Memcached,
    Dynoxide,
    Etcd,
}

impl Peer {
    /// Its program in `PATH`.
    pub fn program(self) -> &'static str {
        match self {
            Peer::Redis => "redis-server",
            Peer::Valkey => "valkey-server",
            Peer::Memcached => "memcached",
            Peer::Dynoxide => "dynoxide",
            Peer::Etcd => "etcd",
        }
    }

    /// The scheme of its URLs in `forebay-bench`.
    pub fn scheme(self) -> &'static str {
        match self {
            Peer::Redis | Peer::Valkey => "redis",
            Peer::Dynoxide => "dynamodb+http",
            Peer::Memcached | Peer::Etcd => self.program(),
        }
    }

    /// The program and arguments of the server at `place`, with its data in `dir`. Each of the `servers` has a
    /// loopback address for clients, and one for the other servers. Only etcd forms a cluster.
    pub fn command_line(
        self,
        servers: &[[SocketAddr; 2]],
        place: usize,
        dir: &Path,
    ) -> Vec<String> {
        let [clients, peers] = servers[place];
        let port = clients.port();
        // The space after `--save` gives it an empty argument.
        let line = match self {
            Peer::Redis | Peer::Valkey => format!(
                "--bind 127.0.0.1 --port {port} --dir DIR --appendonly yes --appendfsync always --save "
            ),
            // It needs `--user` as root, and otherwise ignores it.
            Peer::Memcached => format!(
                "--listen=127.0.0.1 --port={port} --udp-port=0 --memory-limit=1024 --user=nobody"
            ),
            Peer::Dynoxide => format!("--port {port} --db-path DIR/items.db"),
            Peer::Etcd => {
                let all = servers.iter().zip(1..).map(|([_, at], n)| format!("n{n}=http://{at}"));
                // It keeps every version of a key until a compaction, which would exceed the default quota of 2 GB.
                format!(
                    "--name=n{} --data-dir DIR/data --listen-client-urls=http://{clients} \
                     --advertise-client-urls=http://{clients} --listen-peer-urls=http://{peers} \
                     --initial-advertise-peer-urls=http://{peers} --initial-cluster={} \
                     --initial-cluster-state=new --quota-backend-bytes=8589934592 --logger=zap \
                     --log-level=warn",
                    place + 1,
                    Vec::from_iter(all).join(",")
                )
            }
        };
        let words = [self.program()].into_iter().chain(line.split(' '));
        words.map(|word| word.replace("DIR", &dir.to_string_lossy())).collect()
    }

    /// Whether it serves clients at this address. An etcd server does once its cluster has a leader.
    pub fn serves(self, at: SocketAddr) -> bool {
        match self {
            Peer::Redis | Peer::Valkey => responds(at, b"PING\r\n", b"+PONG"),
            Peer::Memcached => responds(at, b"version\r\n", b"VERSION "),
            Peer::Dynoxide => responds(at, b"GET / HTTP/1.0\r\n\r\n", b"HTTP/"),
            Peer::Etcd => responds(at, b"GET /health HTTP/1.0\r\n\r\n", b"HTTP/1.0 200"),
        }
    }
}
