//! The nodes of a `dev` cluster, which run in one process, each with its own directory and zone.
//!
//! ```text
//!   DATA/cluster.toml      the cluster's id, and whether its system group exists
//!   DATA/node-1 …          data directories like those of `forebay node`
//! ```
//!
//! If the cluster grew from a standalone node, DATA itself is the first node's directory.
//!
//! They are ordinary nodes. But their peer ports are free loopback ports, so this process updates the node list at
//! every start.
//!
//! SIGUSR1 stops a node to simulate a failure, and SIGUSR2 restarts it. The third node stops first,
//! then the second, because the first three hold the oldest groups.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::thread::JoinHandle;

use forebay_core::plural::counted;
use forebay_core::version::ClusterVersion;
use forebay_net::metrics::ShardPhase;
use forebay_net::node::Node;
use forebay_net::node::config::{ClusterPlace, NodeConfig};
use forebay_net::replication::{Joined, Topology};
use forebay_net::tls::TlsFiles;
use forebay_server::dev_cluster_file::{ClusterFile, FILE_NEW, bad_file, read, write};
use forebay_server::exit::{Exit, Failure};
use forebay_server::node::cluster_node::{self, ClusterNode};
use forebay_server::node::lifecycle::Running;
use forebay_storage::directory::DataDirectory;

use crate::common::new_cluster_id;

/// The most nodes in one process.
pub(crate) const NODES_MAX: u32 = 16;

/// The first nodes, which initially hold the system group and each table's first partition.
const FOUNDERS: usize = 3;

/// What a directory holds.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Found {
    /// No data.
    Nothing,
    /// A standalone node.
    One,
    /// A `dev` cluster.
    Several {
        /// How many nodes.
        nodes: u32,
        /// Of each node, if the directory says.
        shards: Option<u16>,
        /// The first one's directory is the common one.
        began_alone: bool,
    },
}

/// Entries that an otherwise empty directory may have, from an interrupted creation or from its
/// owner.
const HARMLESS: [&str; 7] = [
    "forebay.lock",
    "node.toml.new",
    "disk.toml",
    "disk.toml.new",
    "lost+found",
    "certificates",
    FILE_NEW,
];

/// Looks at what is in `data`.
pub(crate) fn find(data: &Path) -> Result<Found, Failure> {
    if let Some(file) = read(data)? {
        let ClusterFile { nodes, shards, began_alone, .. } = file;
        // A later start may have added shards.
        let directories = (0..nodes).map(|place| directory(data, place, began_alone));
        let counts = directories.filter_map(|path| DataDirectory::shards_of_any(&[path]));
        return Ok(Found::Several { nodes, shards: counts.max().or(shards), began_alone });
    }
    // A node without its node.toml is still a node. Opening it fails with advice.
    if data.join("node.toml").exists() || data.join("shard-0").exists() {
        return Ok(Found::One);
    }
    let Ok(entries) = std::fs::read_dir(data) else { return Ok(Found::Nothing) };
    for entry in entries.flatten() {
        let name = entry.file_name().to_string_lossy().into_owned();
        if !HARMLESS.contains(&name.as_str()) && !name.starts_with("node-") {
            let message = format!(
                "{} is not a data directory and is not empty (it has {name}); name an empty one \
                 with --data",
                data.display()
            );
            return Err(Failure::new(Exit::Usage, message));
        }
    }
    Ok(Found::Nothing)
}

/// Checks that `--nodes` matches the existing cluster.
pub(crate) fn same(data: &Path, nodes: u32, asked: u32) -> Result<u32, Failure> {
    match nodes == asked {
        true => Ok(nodes),
        false => {
            let message = format!(
                "--nodes {asked}: {} has {}, and that number is fixed; omit --nodes, \
                 or use another --data",
                data.display(),
                counted(nodes, "node")
            );
            Err(Failure::new(Exit::Usage, message))
        }
    }
}

fn directory(data: &Path, place: u32, began_alone: bool) -> PathBuf {
    match place == 0 && began_alone {
        true => data.to_owned(),
        false => data.join(format!("node-{}", place + 1)),
    }
}

/// Derives each node's configuration: an equal share of the memory, and consecutive ports.
pub(crate) fn configs(config: &NodeConfig, nodes: u32, began_alone: bool) -> Vec<NodeConfig> {
    let shards = config.shards.unwrap_or(NodeConfig::NEW_DIRECTORY.shards);
    let plus = |address: SocketAddr, step: u32| {
        let port = match address.port() {
            0 => 0,
            first => u16::try_from(u32::from(first) + step).unwrap_or(u16::MAX),
        };
        SocketAddr::new(address.ip(), port)
    };
    let of = |place: u32| NodeConfig {
        data_dir: directory(&config.data_dir, place, began_alone),
        native: plus(config.native, place * u32::from(shards)),
        http: config.http.map(|http| plus(http, place)),
        memory_bytes: config.memory_bytes / u64::from(nodes),
        tls: config.tls.as_ref().map(|_| {
            let certificates = super::certificates(&config.data_dir);
            TlsFiles::in_directory(&certificates, &format!("node-{}", place + 1))
        }),
        // A simulated failure shows its rebuilds at once.
        rebuild_after_seconds: 0,
        // The nodes share the cores.
        pin_cores: false,
        cluster: Some(ClusterPlace {
            advertise: None,
            az: place as u16,
            peer: SocketAddr::from(([127, 0, 0, 1], 0)),
        }),
        ..config.clone()
    };
    (0..nodes).map(of).collect()
}

/// Rejects a node that `forebay recover` has moved into a new cluster: it would serve independently
/// of the others.
pub(crate) fn refuse_recovered(data: &Path, configs: &[NodeConfig]) -> Result<(), Failure> {
    let own = read(data)?.map(|file| file.cluster_id);
    let recovered = |config: &&NodeConfig| {
        let id = cluster_node::cluster_of(&config.data_dir).ok().flatten();
        id.is_some_and(|id| Some(format!("{id:032x}")) != own)
    };
    let Some(config) = configs.iter().find(recovered) else { return Ok(()) };
    let shown = config.data_dir.display();
    if own.is_none() && config.data_dir != data {
        return Err(bad_file(
            data,
            &format!("it is missing, although {shown} belongs to a cluster"),
        ));
    }
    let message = format!(
        "`forebay recover` moved {shown} into a new cluster; run it with `forebay node`, or use \
         `forebay recover --undo {shown}` if it has not run since"
    );
    Err(Failure::new(Exit::Usage, message))
}

/// Whether a node runs.
enum State {
    Running(Box<ClusterNode>),
    /// It was told to stop.
    Stopping(JoinHandle<Result<(), Failure>>),
    Stopped,
}

/// A node, and what it takes to start it again.
struct DevNode {
    config: NodeConfig,
    state: State,
}

impl DevNode {
    fn node(&self) -> Option<&ClusterNode> {
        match &self.state {
            State::Running(node) => Some(node),
            _ => None,
        }
    }

    fn node_mut(&mut self) -> Option<&mut ClusterNode> {
        match &mut self.state {
            State::Running(node) => Some(node),
            _ => None,
        }
    }

    /// Begins to stop the node, if it runs.
    fn stop(&mut self) {
        self.state = match std::mem::replace(&mut self.state, State::Stopped) {
            State::Running(node) => State::Stopping(std::thread::spawn(move || node.stop())),
            other => other,
        };
    }

    fn start(&mut self, directory: DataDirectory) -> Result<(), Failure> {
        let node = cluster_node::listen(self.config.clone(), directory)?;
        // Clients expect it at the same address after a restart.
        if let [native] = node.native_addrs()[..] {
            self.config.native.set_port(native.port());
        }
        self.state = State::Running(Box::new(node));
        Ok(())
    }
}

/// The nodes of a cluster in this process.
struct Cluster {
    nodes: Vec<DevNode>,
    data: PathBuf,
    file: ClusterFile,
    cluster_id: [u8; 16],
}

impl Cluster {
    /// Gives the running nodes a list with their present addresses.
    fn distribute_topology(&mut self) -> Result<(), Failure> {
        let entries = Vec::from_iter(self.nodes().into_iter().filter_map(Node::topology_node));
        let mut stored = self.nodes.iter().filter_map(|it| it.node()?.topology());
        let first = stored.next().cloned().unwrap_or_else(|| Topology {
            cluster_id: self.cluster_id,
            version: ClusterVersion::NEWEST,
            secured: false,
            leadership: Default::default(),
            settings: Default::default(),
            lineage: Default::default(),
            nodes: self.file.migrate(&entries),
        });
        let merged = stored.try_fold(first, |all, list| all.merged(list));
        let merged = merged.map_err(|error| bad_file(&self.data, &error.to_string()))?;
        // All nodes run this binary.
        let merged = Topology { version: ClusterVersion::NEWEST, ..merged };
        let topology = entries.into_iter().fold(merged, Topology::restarted);
        let joined = Joined { topology, founded: !self.file.bootstrapped };
        self.nodes
            .iter_mut()
            .filter_map(DevNode::node_mut)
            .try_for_each(|it| it.adopt(joined.clone()))
    }

    /// Stops the last of the first three nodes that run, or of all.
    fn stop_one(&mut self) -> String {
        let last = |nodes: &[DevNode]| nodes.iter().rposition(|dev_node| dev_node.node().is_some());
        let first = &self.nodes[..self.nodes.len().min(FOUNDERS)];
        let Some(place) = last(first).or_else(|| last(&self.nodes)) else {
            return "no node is running".to_owned();
        };
        self.nodes[place].stop();
        let name = place + 1;
        format!(
            "stopping node {name}; SIGUSR2 starts it again, and `forebay admin groups` shows the \
             effect"
        )
    }

    /// Starts the first node that was lost.
    fn restart_one(&mut self) -> String {
        let Some(place) = self.nodes.iter().position(|dev_node| dev_node.node().is_none()) else {
            return "all nodes are running".to_owned();
        };
        let name = place + 1;
        if matches!(self.nodes[place].state, State::Stopping(_)) {
            return format!("node {name} is still stopping; send the signal again in a moment");
        }
        let NodeConfig { data_dir, .. } = &self.nodes[place].config;
        let request = self.nodes[place].config.directory_request();
        let started = DataDirectory::open_or_create(data_dir, &request, &mut |_| {})
            .map_err(Failure::from)
            .and_then(|directory| self.nodes[place].start(directory))
            .and_then(|()| self.distribute_topology());
        match started {
            Ok(()) => format!("restarting node {name}"),
            Err(failure) => {
                self.nodes[place].stop();
                format!("node {name} failed to start: {}", failure.message)
            }
        }
    }
}

/// Starts the nodes, and gives them the node list.
pub(crate) fn start(
    data: &Path,
    opened: Vec<(NodeConfig, DataDirectory)>,
) -> Result<Box<dyn Running>, Failure> {
    let shards = opened.first().map_or(1, |(_, directory)| directory.geometry().shards);
    let began_alone = opened.first().is_some_and(|(config, _)| config.data_dir == data);
    let file = read_or_create(data, opened.len() as u32, shards, began_alone)?;
    if opened.iter().any(|(config, _)| config.tls.is_some()) {
        super::make_certificates(data, opened.len() as u32)?;
    }
    let digits = u128::from_str_radix(&file.cluster_id, 16);
    let cluster_id = digits.map_err(|error| bad_file(data, &error.to_string()))?.to_be_bytes();
    let mut nodes = Vec::with_capacity(opened.len());
    for (config, directory) in opened {
        nodes.push_mut(DevNode { config, state: State::Stopped }).start(directory)?;
    }
    let mut cluster = Cluster { nodes, data: data.to_owned(), file, cluster_id };
    cluster.distribute_topology()?;
    Ok(Box::new(cluster))
}

fn read_or_create(
    data: &Path,
    nodes: u32,
    shards: u16,
    began_alone: bool,
) -> Result<ClusterFile, Failure> {
    if let Some(file) = read(data)? {
        same(data, file.nodes, nodes)?;
        return Ok(file);
    }
    let id = new_cluster_id()?;
    let cluster_id = format!("{:032x}", u128::from_be_bytes(id));
    let (shards, places) = (Some(shards), Vec::new());
    // A formerly standalone node already has a system group.
    let bootstrapped = began_alone;
    let file = ClusterFile { cluster_id, nodes, shards, bootstrapped, began_alone, places };
    write(data, &file)?;
    Ok(file)
}

impl Running for Cluster {
    fn nodes(&self) -> Vec<&Node> {
        self.nodes.iter().filter_map(DevNode::node).flat_map(Running::nodes).collect()
    }

    fn is_ready(&mut self) -> bool {
        let metrics = self.metrics();
        let serving = metrics.iter().all(|shard| shard.phase() == ShardPhase::Serving);
        let led = metrics.iter().any(|shard| shard.groups_led.get() > 0);
        if serving && led && !self.file.bootstrapped {
            self.file.bootstrapped = true;
            // If this fails, the next start repeats the bootstrap, which is harmless.
            if let Err(failure) = write(&self.data, &self.file) {
                tracing::warn!("{}", failure.message);
            }
        }
        serving && led
    }

    fn step(&mut self) -> Result<(), Failure> {
        for dev_node in &mut self.nodes {
            if matches!(&dev_node.state, State::Stopping(thread) if thread.is_finished())
                && let State::Stopping(thread) =
                    std::mem::replace(&mut dev_node.state, State::Stopped)
            {
                thread.join().expect("stopping a node does not panic")?;
            }
        }
        self.nodes.iter_mut().filter_map(DevNode::node_mut).try_for_each(Running::step)
    }

    fn reload(&mut self) -> Option<Result<(), Failure>> {
        let reloaded = self.nodes().into_iter().filter_map(Node::reload_certificates);
        reloaded.reduce(Result::and).map(|all| all.map_err(Failure::from))
    }

    fn user_signal(&mut self, first: bool) -> Option<String> {
        Some(if first { self.stop_one() } else { self.restart_one() })
    }

    fn failure(&mut self) -> Option<Failure> {
        let mut nodes = self.nodes.iter_mut().filter_map(DevNode::node_mut);
        nodes.find_map(Running::failure)
    }

    fn stop(self: Box<Self>) -> Result<(), Failure> {
        // In parallel, so that each node can transfer leadership while others still run.
        let stop = |dev_node: DevNode| match dev_node.state {
            State::Running(node) => Some(std::thread::spawn(move || node.stop())),
            State::Stopping(thread) => Some(thread),
            State::Stopped => None,
        };
        let stopping: Vec<_> = self.nodes.into_iter().filter_map(stop).collect();
        let mut first = Ok(());
        for thread in stopping {
            let ended = thread.join().expect("stopping a node does not panic");
            first = first.and(ended);
        }
        first
    }
}

#[cfg(test)]
mod tests {
    use forebay_net::replication::TopologyNode;

    use super::*;

    #[test]
    fn every_node_has_a_directory_a_zone_and_ports_of_its_own() {
        let config = NodeConfig { shards: Some(2), ..NodeConfig::new("data".into()) };
        let configs = configs(&config, 3, false);
        let ports: Vec<u16> = configs.iter().map(|config| config.native.port()).collect();
        assert_eq!(ports, [4700, 4702, 4704]);
        let azs: Vec<u16> = configs.iter().map(|config| config.cluster.unwrap().az).collect();
        assert_eq!(azs, [0, 1, 2]);
        assert_eq!(configs[2].data_dir, Path::new("data/node-3"));
        assert_eq!(configs[1].memory_bytes, config.memory_bytes / 3);
    }

    #[test]
    fn a_node_whose_data_are_gone_is_another_one_in_another_place() {
        let data = tempfile::tempdir().unwrap();
        let mut file = read_or_create(data.path(), 3, 1, false).unwrap();
        let at = |port: u16| vec![SocketAddr::from(([127, 0, 0, 1], port))];
        let node = |n: u8| TopologyNode {
            node_id: [n; 16],
            az: u16::from(n % 7),
            certified: None,
            native: at(1000 + u16::from(n)),
            peer: at(2000 + u16::from(n)),
            struck_out: None,
            first_az: None,
            location: Default::default(),
            resize: Default::default(),
            moves: 0,
        };
        file.places = [1, 2, 3].map(|n| format!("{:032x}", u128::from_be_bytes([n; 16]))).into();
        let start = |nodes, present: [u8; 3]| {
            let (cluster_id, version, secured, lineage, leadership, settings) = Default::default();
            let list =
                Topology { cluster_id, version, secured, lineage, leadership, settings, nodes };
            let next = present.map(node).into_iter().fold(list.clone(), Topology::restarted);
            assert_eq!(list.merged(&next).unwrap(), next, "no stored list undoes the change");
            next.nodes
        };
        let migrated = start(file.migrate(&[1, 9, 3].map(node)), [1, 9, 3]);
        let later = start(migrated, [1, 9, 10]);
        let listed = Vec::from_iter(later.iter().map(|it| (it.node_id[0], it.is_gone())));
        assert_eq!(listed, [(1, false), (2, true), (3, true), (9, false), (10, false)]);
    }

    #[test]
    fn a_cluster_keeps_its_id_and_its_number_of_nodes() {
        let data = tempfile::tempdir().unwrap();
        let first = read_or_create(data.path(), 3, 2, false).unwrap();
        assert!(!first.bootstrapped);
        assert_eq!(read_or_create(data.path(), 3, 2, false).unwrap().cluster_id, first.cluster_id);
        let found = Found::Several { nodes: 3, shards: Some(2), began_alone: false };
        assert_eq!(find(data.path()).unwrap(), found);
        let failure = read_or_create(data.path(), 5, 2, false).unwrap_err();
        assert!(failure.message.contains("has 3 nodes"), "{}", failure.message);
        std::fs::write(data.path().join("cluster.toml"), "nonsense").unwrap();
        assert!(read_or_create(data.path(), 3, 2, false).is_err());
    }

    #[test]
    fn a_directory_is_known_by_what_is_in_it() {
        let data = tempfile::tempdir().unwrap();
        assert_eq!(find(&data.path().join("absent")).unwrap(), Found::Nothing);
        std::fs::write(data.path().join("disk.toml"), "").unwrap();
        std::fs::create_dir(data.path().join("node-1")).unwrap();
        assert_eq!(find(data.path()).unwrap(), Found::Nothing, "a creation was cut short");
        std::fs::write(data.path().join("node.toml"), "").unwrap();
        assert_eq!(find(data.path()).unwrap(), Found::One);
        std::fs::create_dir(data.path().join("shard-0")).unwrap();
        std::fs::remove_file(data.path().join("node.toml")).unwrap();
        assert_eq!(find(data.path()).unwrap(), Found::One, "it lost a file");
        let foreign = tempfile::tempdir().unwrap();
        std::fs::write(foreign.path().join("letter.txt"), "dear").unwrap();
        assert!(find(foreign.path()).unwrap_err().message.contains("letter.txt"));
    }
}
