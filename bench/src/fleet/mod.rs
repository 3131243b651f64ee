//! Starts the stores under test, pins them to a core, and stops them when this tool exits.
//!
//! ```text
//!   "redis,forebay,floor" ─► Store ─► Member { process, directory, url } ─► ready ─► measured
//!                                        └── paused while another is measured; killed by its pid
//! ```
//!
//! Each member runs with all its threads on one core, as under `taskset -c CORE PROGRAM`, and
//! prints its command line so that a reader can start it by hand. A member that is not being
//! measured is paused (SIGSTOP), so that its background work does not slow another down.

pub(crate) mod cgroup;
pub(crate) mod client;
pub(crate) mod cluster;
mod forebay;
pub(crate) mod front;
pub(crate) mod ports;
pub(crate) mod postgres;
pub(crate) mod process;
pub(crate) mod site;
mod spawn;

use std::fmt;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::str::FromStr;

use forebay_launcher::Process;
use forebay_launcher::metrics::Metrics;
use forebay_launcher::peers::Peer;
use forebay_net::ring::cores_allowed;

use crate::error::BenchError;
use crate::protocols::TargetUrl;
use crate::sys;
pub(crate) use forebay::{forebay, has_small_wal, sibling_binary};
use ports::{attempts, free_address};
use process::OwnedDir;
use spawn::{Output, Spawned, spawn};

/// What can stand in `--targets`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Store {
    /// `redis-server` from PATH, durable.
    Redis,
    /// `valkey-server` from PATH, durable.
    Valkey,
    /// `dynoxide` from PATH, with its data on disk.
    Dynoxide,
    /// Three `etcd` from PATH, one cluster.
    Etcd3,
    /// `memcached` from PATH.
    Memcached,
    /// The `forebay` beside this program.
    Forebay,
    /// The same, speaking TLS.
    ForebayTls,
    /// Three of them, one cluster.
    Forebay3,
    /// The same, whose nodes and clients speak TLS.
    Forebay3Tls,
    /// The DynamoDB API of `forebay dev`, with three replicas.
    ForebayApi,
    /// The floor under the workload.
    Floor,
    /// `floor --mode echo` of this program.
    FloorEcho,
    /// `floor --mode log` of this program.
    FloorLog,
    /// One that runs already.
    Running(TargetUrl),
    /// One of this project's, run by another `forebay`.
    Other(Box<Store>, PathBuf),
}

impl Store {
    /// Whether it is `forebay` that serves, started here.
    pub(crate) fn is_forebay(&self) -> bool {
        use Store::{Forebay, Forebay3, Forebay3Tls, ForebayApi, ForebayTls};
        matches!(self, Forebay | ForebayTls | Forebay3 | Forebay3Tls | ForebayApi)
    }
}

/// A parser of paths of other `forebay` programs, for clap.
pub(crate) fn program(text: &str) -> Result<PathBuf, String> {
    match std::fs::canonicalize(text) {
        Ok(path) if path.is_file() => Ok(path),
        Ok(_) => Err("expected the path of a `forebay` binary, not a directory".to_owned()),
        Err(error) => Err(format!("no `forebay` binary at this path: {error}")),
    }
}

/// The stores that have a name in `--targets`.
const NAMED: [(&str, Store); 13] = [
    ("redis", Store::Redis),
    ("valkey", Store::Valkey),
    ("etcd3", Store::Etcd3),
    ("memcached", Store::Memcached),
    ("dynoxide", Store::Dynoxide),
    ("forebay", Store::Forebay),
    ("forebay-api", Store::ForebayApi),
    ("forebay-tls", Store::ForebayTls),
    ("forebay3", Store::Forebay3),
    ("forebay3-tls", Store::Forebay3Tls),
    ("floor", Store::Floor),
    ("floor-echo", Store::FloorEcho),
    ("floor-log", Store::FloorLog),
];

impl FromStr for Store {
    type Err = String;

    fn from_str(text: &str) -> Result<Store, String> {
        if text.contains("://") {
            return text.parse().map(Store::Running);
        }
        let found = NAMED.into_iter().find_map(|(name, store)| (name == text).then_some(store));
        let names = NAMED.map(|(name, _)| name).join(", ");
        found.ok_or(format!("expected {names}, or the URL of a running store"))
    }
}

impl fmt::Display for Store {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Store::Running(url) => url.fmt(f),
            Store::Other(store, _) => write!(f, "{store}-other"),
            _ => f.write_str(NAMED.iter().find(|(_, it)| it == self).expect("it has a name").0),
        }
    }
}

/// Where and how members run.
#[derive(Clone, Debug)]
pub(crate) struct Place {
    /// Their directories are made below it.
    pub(crate) data_dir: PathBuf,
    /// The core that all threads of a member run on.
    pub(crate) core: Option<usize>,
    /// Further options of `forebay dev`.
    pub(crate) forebay: Vec<String>,
    /// Another `forebay` than the one beside this program.
    pub(crate) program: Option<PathBuf>,
    /// The data directory of `forebay dev`, if it is to outlive the member.
    pub(crate) kept_data: Option<PathBuf>,
}

impl Place {
    /// Below this directory, on this core.
    pub(crate) fn at(data_dir: &Path, core: Option<usize>) -> Place {
        Place {
            data_dir: data_dir.to_owned(),
            core,
            forebay: Vec::new(),
            program: None,
            kept_data: None,
        }
    }

    /// The same place, for another `forebay`.
    pub(crate) fn of_program(&self, program: &Path) -> Place {
        Place { program: Some(program.to_owned()), ..self.clone() }
    }

    /// The same place, with `options` for `forebay dev`.
    pub(crate) fn with<const N: usize>(&self, options: [&str; N]) -> Place {
        let mut place = self.clone();
        place.forebay.extend(options.map(str::to_owned));
        place
    }

    /// The same place, with no core of its own.
    pub(crate) fn unpinned(&self) -> Place {
        Place { core: None, ..self.clone() }
    }
}

/// Which cores the two sides get: those asked for, else the first two, else none.
pub(crate) fn share_cores(
    server: Option<usize>,
    client: Option<usize>,
) -> (Option<usize>, Option<usize>) {
    match cores_allowed().as_slice() {
        [first, second, ..] => (server.or(Some(*first)), client.or(Some(*second))),
        _ => (server, client),
    }
}

/// A store to measure.
#[derive(Debug)]
pub(crate) struct Member {
    /// Its name in tables.
    pub(crate) name: String,
    /// Where it serves.
    pub(crate) url: TargetUrl,
    /// Operator HTTP, of a forebay.
    pub(crate) http: Option<SocketAddr>,
    /// How it was started, as one would type it.
    pub(crate) command: String,
    // In this order: the processes end before their directory goes.
    processes: Vec<Process>,
    dir: Option<OwnedDir>,
}

impl Member {
    /// Starts `store` and waits until it serves; `name` is for tables.
    pub(crate) fn start(store: &Store, name: &str, place: &Place) -> Result<Member, BenchError> {
        if let Store::Running(url) = store
            && let Some(found) = url.resolve().ok().and_then(crate::environment::store::find)
            && let Some(warning) = found.process.warning()
        {
            println!("WARNING: {name}: {warning}");
        }
        match store {
            Store::Redis => start_peer(name, place, Peer::Redis, 1),
            Store::Valkey => start_peer(name, place, Peer::Valkey, 1),
            Store::Dynoxide => start_peer(name, place, Peer::Dynoxide, 1),
            Store::ForebayApi => forebay::start_api(name, place),
            Store::Etcd3 => start_peer(name, place, Peer::Etcd, 3),
            Store::Memcached => start_peer(name, place, Peer::Memcached, 1),
            Store::Forebay => forebay::start_dev(name, place, false),
            Store::ForebayTls => forebay::start_dev(name, place, true),
            Store::Forebay3 => cluster::start_forebay3(name, place, false),
            Store::Forebay3Tls => cluster::start_forebay3(name, place, true),
            Store::FloorEcho => forebay::start_floor(name, place, "echo"),
            Store::Floor | Store::FloorLog => forebay::start_floor(name, place, "log"),
            Store::Other(store, program) => Member::start(store, name, &place.of_program(program)),
            Store::Running(url) => Ok(Member {
                name: name.to_owned(),
                url: url.clone(),
                http: None,
                command: format!("{url} (was running)"),
                processes: Vec::new(),
                dir: None,
            }),
        }
    }

    fn of(url: TargetUrl, servers: Vec<Spawned>, dir: OwnedDir) -> Member {
        Member {
            name: servers[0].name.clone(),
            url,
            http: None,
            command: Vec::from_iter(servers.iter().map(|it| &*it.command)).join("\n    "),
            processes: servers.into_iter().map(|it| it.process).collect(),
            dir: Some(dir),
        }
    }

    /// An HTTP server with nothing behind it, which serves `page`.
    pub(crate) fn page_server(page: &[u8], place: &Place) -> Result<Member, BenchError> {
        forebay::start_page_server(page, place)
    }

    /// Where a standalone forebay that this tool started serves clients.
    pub(crate) fn native(&self) -> SocketAddr {
        let url = self.url.to_string();
        url.trim_start_matches("forebay://").parse().expect("its URL is one address")
    }

    /// A value in the ready line of a forebay that this tool started.
    pub(crate) fn announced(&self, name: &str) -> &str {
        self.processes[0].value(name)
    }

    /// Stops it with SIGTERM, and waits until it has exited.
    pub(crate) fn terminate(self) -> Result<(), BenchError> {
        for process in &self.processes {
            if !process.terminate(&self.name)? {
                let words = process.log_tail();
                return Err(BenchError::NotInTime { what: "waiting for a store to exit", words });
            }
        }
        Ok(())
    }

    /// Its processes, if this tool started them.
    pub(crate) fn pids(&self) -> impl Iterator<Item = u32> {
        self.processes.iter().map(Process::pid)
    }

    /// CPU time of all its processes, in microseconds; None if this tool did not start it.
    pub(crate) fn cpu_micros(&self) -> Option<u64> {
        match self.processes.is_empty() {
            true => None,
            false => self.pids().map(sys::process_cpu_micros).sum(),
        }
    }

    /// Its directory, if this tool made it.
    pub(crate) fn dir(&self) -> Option<&Path> {
        self.dir.as_ref().map(OwnedDir::path)
    }

    /// Stands still.
    pub(crate) fn pause(&self) {
        self.processes.iter().for_each(|it| it.signal("STOP"));
    }

    /// Goes on.
    pub(crate) fn resume(&self) {
        self.processes.iter().for_each(|it| it.signal("CONT"));
    }

    /// Its counters. Only a forebay that this tool started has them.
    pub(crate) fn metrics(&self) -> Result<Metrics, BenchError> {
        Ok(Metrics::read(self.http.expect("a started forebay has an operator HTTP"))?)
    }
}

/// Starts so many servers of another project's store, and waits until all serve.
fn start_peer(name: &str, place: &Place, peer: Peer, count: usize) -> Result<Member, BenchError> {
    attempts(|| {
        let dir = OwnedDir::create(&place.data_dir, name)?;
        let addresses = (0..count).map(|_| Ok([free_address()?, free_address()?]));
        let addresses = addresses.collect::<Result<Vec<_>, BenchError>>()?;
        let mut servers = Vec::new();
        for at in 0..count {
            let own = dir.path().join(format!("n{}", at + 1));
            std::fs::create_dir(&own)
                .map_err(|source| BenchError::File { path: own.clone(), source })?;
            let words = peer.command_line(&addresses, at, &own);
            servers.push(spawn(name, &words, place, &own, Output::Log)?);
        }
        for (server, [clients, _]) in servers.iter().zip(&addresses) {
            if !server.process.wait_until_serving(|| peer.serves(*clients)) {
                return Err(server.failure());
            }
        }
        let clients = Vec::from_iter(addresses.iter().map(|[clients, _]| clients.to_string()));
        Ok(Member::of(url(&format!("{}://{}", peer.scheme(), clients.join(","))), servers, dir))
    })
}

fn url(text: &str) -> TargetUrl {
    text.parse().expect("an address makes a URL")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_target_is_a_name_or_a_url() {
        assert_eq!("redis".parse(), Ok(Store::Redis));
        assert!(matches!("redis://h:1".parse(), Ok(Store::Running(_))));
        assert!("rediss".parse::<Store>().unwrap_err().contains("floor-log"));
    }

    #[test]
    fn another_program_is_a_file() {
        let own = std::env::current_exe().unwrap();
        assert_eq!(program(own.to_str().unwrap()), own.canonicalize().map_err(|_| String::new()));
        assert!(program("/").unwrap_err().contains("directory"));
        assert!(program("no/such/forebay").unwrap_err().contains("no `forebay` binary"));
    }
}
