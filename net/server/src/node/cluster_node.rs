//! Runs a node that belongs to a cluster, and keeps the cluster's node list in DATA/cluster.json.
//!
//! The node writes that file at `forebay admin init` or `join`, and whenever the list changes.
//! node.toml also records the cluster; it is written before the shards learn of the version
//! ([`Node::set_topology`]).
//!
//! A node that starts at its old addresses with an empty directory rejoins as a new node
//! (`Rejoin`).

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::mpsc::Receiver;
use std::thread::JoinHandle;
use std::time::Duration;

use forebay_core::identity::ClusterId;
use forebay_core::plural::counted;
use forebay_core::version::ClusterVersion;
use forebay_net::locator::Setup;
use forebay_net::node::Node;
use forebay_net::node::config::NodeConfig;
use forebay_net::replication::{FileSettings, Joined, Lineage, Setting, Topology, TopologyNode};
use forebay_storage::directory::{DataDirectory, DirectoryError, Progress, Request};
use serde::{Deserialize, Serialize};

use crate::admin_client::{accept_plain_text, use_node_certificate};
use crate::exit::{Exit, Failure};
use crate::node::clock_source;
use crate::node::lifecycle::Running;
use crate::node::locate::{self, Update};
use crate::node::rejoin::Rejoin;
use crate::node::split_brain;
use crate::node::succession::{self, Notifier};
use crate::superseded::{self, Superseded};

const FILE: &str = "cluster.json";

/// The contents of DATA/cluster.json.
#[derive(Clone, Debug, Serialize, Deserialize)]
struct StoredTopology {
    topology: Topology,
    /// Whether this node's replica of the system group exists, if the node is one of its founders.
    bootstrapped: bool,
    /// `forebay recover` created the cluster from this directory, and the node has not run since,
    /// so its addresses may have changed.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    recovered: bool,
    /// See [`Setup::is_direct`].
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    is_direct: bool,
    /// The client addresses of the cluster that this node was recovered from.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    former: Vec<SocketAddr>,
}

impl StoredTopology {
    /// After a recovery, replaces the only node's entry with its current addresses.
    fn update_own_entry(&mut self, now: &TopologyNode) {
        let Some(own) = self.topology.nodes.first_mut().filter(|_| self.recovered) else { return };
        let stored = own.native.iter().chain(&now.peer).map(SocketAddr::ip);
        let elsewhere = { stored }.find(|ip| !ip.is_unspecified());
        let elsewhere = elsewhere.unwrap_or(std::net::Ipv4Addr::LOCALHOST.into());
        let reached = |at: &SocketAddr| match at.ip().is_unspecified() {
            true => SocketAddr::new(elsewhere, at.port()),
            false => *at,
        };
        *own = TopologyNode {
            native: now.native.iter().map(reached).collect(),
            peer: now.peer.iter().map(reached).collect(),
            ..now.clone()
        };
        self.recovered = false;
    }
}

/// A running node of a cluster.
pub struct ClusterNode {
    node: Node,
    data: PathBuf,
    node_id: u128,
    stored: Option<StoredTopology>,
    /// Looks for nodes that lost their data.
    rejoin: Option<Rejoin>,
    notifier: Option<Notifier>,
    /// All its data directories.
    directories: Vec<PathBuf>,
    locator: Option<Receiver<Result<Update, Failure>>>,
    accepts_copy: bool,
    /// How long the start waits for peers' newer lists.
    start_wait: Duration,
    /// Begins when the shards have recovered, and then runs as `checking`.
    second_check: Option<split_brain::Check>,
    checking: Option<JoinHandle<Result<(), Failure>>>,
    /// The longest that the node keeps serving after a stop signal.
    stop_wait: Duration,
    /// None in `dev`, where a pause stops the clocks of all nodes alike.
    clock_source: Option<clock_source::Watch>,
    /// The cluster settings in its file, and what the log has last said about them.
    file: Arc<FileSettings>,
    difference: Option<String>,
}

/// See [`split_brain`]. It precedes [`open_directory`], after which a recovery cannot be undone. [`start`] reports
/// unreadable files.
pub(crate) fn check_split_brain(config: &NodeConfig) -> Result<(), Failure> {
    check_superseded(config)?;
    if config.cluster.is_some()
        && let Some((path, node_id, shards)) = DataDirectory::peek(&config.data_dirs())
        && let Ok(Some(StoredTopology { topology, former, recovered, .. })) = read(&path)
        && config.tls.iter().try_for_each(use_node_certificate).is_ok()
    {
        accept_plain_text(config.accept_plain_text && !topology.secured);
        let wait = if recovered { split_brain::LONG_WAIT } else { split_brain::SHORT_WAIT };
        split_brain::Check::new(config, (node_id, shards), topology, &former)
            .run(wait, recovered)?;
    }
    Ok(())
}

/// Opens or creates a node's directory. If the node is in a cluster, and its node list allows that,
/// the directory gets the configured number of shards.
pub(crate) fn open_directory(
    config: &NodeConfig,
    progress: &mut dyn FnMut(Progress),
) -> Result<DataDirectory, Failure> {
    let (paths, request) = (config.data_dirs(), config.directory_request());
    let mismatch = match DataDirectory::open_or_create_on(&paths, &request, progress) {
        Err(error @ DirectoryError::Geometry { field: "shards", .. })
            if config.cluster.is_some() =>
        {
            error
        }
        opened => return Ok(opened?),
    };
    let request = Request { shards: None, ..request };
    let directory = DataDirectory::open_or_create_on(&paths, &request, progress)?;
    let stored = read(directory.path())?.filter(|stored| !stored.recovered);
    let Some((stored, count)) = stored.zip(config.shards) else { return Err(mismatch.into()) };
    stored.check(directory.path(), directory.node_id(), directory.cluster())?;
    let topology = stored.topology;
    let place = topology.place_of(&directory.node_id().to_be_bytes()).expect("just checked");
    let allowed = topology.check_resize(place, count.into());
    allowed.map_err(|error| Failure::new(Exit::Usage, error.to_string()))?;
    tracing::info!("changing from {} to {}", directory.geometry().shards, counted(count, "shard"));
    Ok(directory.resize((count, topology.nodes[place].peer.len() as u16), progress)?)
}

/// For `check`: the change of the shard count that is pending, if any. It takes no lock.
///
/// # Errors
/// `open_directory` would reject the configured count.
pub fn pending_resize(config: &NodeConfig) -> Result<Option<String>, Failure> {
    let Some((path, node_id, found)) = DataDirectory::peek(&config.data_dirs()) else {
        return Ok(None);
    };
    let count = config.shards.unwrap_or(found);
    let stored = read(&path)?.filter(|stored| config.cluster.is_some() && !stored.recovered);
    let listed =
        stored.and_then(|it| Some((it.topology.place_of(&node_id.to_be_bytes())?, it.topology)));
    if count == found {
        let keeps = listed.and_then(|(place, topology)| topology.nodes[place].resize.keeps);
        return Ok(keeps.filter(|keeps| *keeps < count).map(|keeps| {
            format!("only {keeps} of {count} get replicas: after the drain, set `shards = {keeps}`")
        }));
    }
    let Some((place, topology)) = listed else {
        let (asked, found) = (count.into(), found.into());
        return Err(DirectoryError::Geometry { path, field: "shards", asked, found }.into());
    };
    let allowed = topology.check_resize(place, count.into());
    allowed.map_err(|error| Failure::new(Exit::Usage, error.to_string()))?;
    Ok(Some(format!("the next start changes from {found} to {count}")))
}

/// Starts the node, and passes it the stored node list, if there is one.
pub(crate) fn start(
    mut config: NodeConfig,
    directory: DataDirectory,
) -> Result<Box<dyn Running>, Failure> {
    let (mut clock_source, belongs_to) =
        (clock_source::Watch::new(Path::new("/")), directory.cluster());
    config.clock_may_stop = clock_source.may_stop();
    let mut member = listen(config, directory)?;
    member.clock_source = Some(clock_source);
    if let Err(failure) = member.apply_topology() {
        let _ = member.node.stop();
        return Err(failure);
    }
    match (&member.stored, belongs_to) {
        (Some(_), _) => {}
        (None, Some(id)) => tracing::info!(
            "this node belongs to cluster {id:032x}, but {} is missing: waiting for the cluster \
             to send the node list; if that takes more than a few seconds, run `forebay admin \
             join`",
            member.data.join(FILE).display()
        ),
        (None, None) => tracing::info!(
            "this node is not in a cluster yet: create one with `forebay admin init HOST:PORT …` \
             when all nodes are running, or add this node to one with `forebay admin join`. A \
             node that has lost its data rejoins automatically if its addresses, zone and certificate \
             are unchanged, and otherwise with `forebay admin join`"
        ),
    }
    Ok(Box::new(member))
}

/// Starts the node's shards, which dial no peer until they have a node list.
pub fn listen(config: NodeConfig, directory: DataDirectory) -> Result<ClusterNode, Failure> {
    let is_migrated = outdated_version(&config.data_dir).is_some();
    let mut stored = read(&config.data_dir)?;
    let (node_id, belongs_to) = (directory.node_id(), directory.cluster());
    if let Some(stored) = &stored {
        stored.check(&config.data_dir, node_id, belongs_to)?;
        stored.check_security(&config)?;
        let identity = stored.topology.identity();
        if let Some(id) = config.cluster_id.filter(|id| !identity.matches(*id)) {
            tracing::warn!(
                "[cluster] has id = \"{id}\", but this node is in cluster {}: correct that here and in the clients",
                identity.id
            );
        }
    }
    let node = Node::start(&config, directory)?;
    if let Some(files) = &config.tls {
        use_node_certificate(files)?;
        accept_plain_text(config.accept_plain_text);
    }
    if let (Some(stored), Some(now)) = (&stored, node.topology_node())
        && let Some(name) = &now.certified
        && let Err(error) = stored.topology.named(&now.node_id, name)
    {
        tracing::warn!("the other nodes reject this node's certificate: {error}");
    }
    let is_recovered = stored.as_ref().is_some_and(|stored| stored.recovered);
    if let (Some(stored), Some(now)) = (&mut stored, node.topology_node()) {
        stored.update_own_entry(&now);
    }
    let stop_wait = Duration::from_secs(config.stop_wait_seconds.into());
    let own = (node_id, node.directory().geometry().shards);
    let second_check = stored
        .as_ref()
        .map(|it| split_brain::Check::new(&config, own, it.topology.clone(), &it.former));
    let directories = config.data_dirs();
    let (data, rejoin, checking) = (config.data_dir, None, None);
    let member = ClusterNode {
        node,
        data,
        node_id,
        stored,
        rejoin,
        second_check,
        checking,
        stop_wait,
        clock_source: None,
        file: Arc::new(config.file_settings),
        difference: None,
        directories,
        notifier: None,
        locator: None,
        accepts_copy: config.accept_copy,
        start_wait: locate::START_WAIT,
    };
    if is_recovered || is_migrated {
        member.write()?;
    }
    Ok(member)
}

/// The id of the cluster in this directory's cluster.json, if there is one.
pub fn cluster_of(data: &Path) -> Result<Option<u128>, Failure> {
    Ok(read(data)?.map(|stored| u128::from_be_bytes(stored.topology.cluster_id)))
}

/// Fails if a recovery has stopped the node. It takes no lock.
pub fn check_superseded(config: &NodeConfig) -> Result<(), Failure> {
    let directories = config.data_dirs();
    let stored = DataDirectory::peek(&directories).and_then(|(path, ..)| read(&path).ok()?);
    stored.map_or(Ok(()), |it| superseded::check(&directories, ClusterId(it.topology.cluster_id)))
}

/// The lineage in this directory's cluster.json, if there is one.
pub fn lineage_of(data: &Path) -> Result<Option<Lineage>, Failure> {
    Ok(read(data)?.map(|stored| stored.topology.lineage))
}

/// Fails if the node's stored list has a version at which this binary cannot run. It takes no lock.
///
/// A start would migrate the list and the directory. That needs the operator's consent, because in a rolling upgrade
/// it would cut the node off from the others, and leave no rollback.
pub fn check_version(config: &NodeConfig) -> Result<(), Failure> {
    let directory = DataDirectory::peek(&config.data_dirs()).filter(|_| config.cluster.is_some());
    let Some(version) = directory.and_then(|(path, ..)| outdated_version(&path)) else {
        return Ok(());
    };
    // An upgrade is the wrong advice for a node that must stay stopped.
    check_superseded(config)?;
    let message = format!(
        "this node last ran at cluster version {version}, and this release needs version {}; nothing was changed. \
         For a rolling upgrade, first upgrade all nodes to release 0.5.0, and run `forebay admin finish-upgrade`. \
         Or stop all nodes, and start each once with `forebay node --offline-upgrade`, which cannot be rolled back. \
         If the other nodes run at version {0} already, start only this node with that flag",
        ClusterVersion::OLDEST
    );
    Err(Failure::new(Exit::Usage, message))
}

/// The version of the stored list, if [`read`] raises it.
fn outdated_version(data: &Path) -> Option<ClusterVersion> {
    Some(read_unmigrated(data).ok()??.topology.version).filter(|it| *it < ClusterVersion::OLDEST)
}

fn read(data: &Path) -> Result<Option<StoredTopology>, Failure> {
    Ok(read_unmigrated(data)?.map(|it| StoredTopology { topology: it.topology.migrated(), ..it }))
}

fn read_unmigrated(data: &Path) -> Result<Option<StoredTopology>, Failure> {
    let path = data.join(FILE);
    let bad =
        |problem: String| Failure::new(Exit::Damage, format!("{}: {problem}", path.display()));
    match std::fs::read(&path) {
        Ok(bytes) => serde_json::from_slice(&bytes).map(Some).map_err(|e| bad(e.to_string())),
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(None),
        Err(error) => Err(bad(error.to_string())),
    }
}

impl StoredTopology {
    /// Checks that the file belongs to this directory, and that the node has not been removed.
    fn check(&self, data: &Path, node_id: u128, belongs_to: Option<u128>) -> Result<(), Failure> {
        let cluster = u128::from_be_bytes(self.topology.cluster_id);
        if let Some(found) = belongs_to.filter(|found| *found != cluster) {
            let (path, asked) = (data.to_owned(), cluster);
            return Err(DirectoryError::OtherCluster { path, found, asked }.into());
        }
        let file = data.join(FILE);
        let Some(place) = self.topology.place_of(&node_id.to_be_bytes()) else {
            let message = format!(
                "{} describes cluster {cluster:032x}, which has no node with this directory's id, \
                 {node_id:032x}: the file belongs to another directory. Restore the original \
                 file, or remove this one, and the node's own cluster will send the node list",
                file.display()
            );
            return Err(Failure::new(Exit::Usage, message));
        };
        if self.topology.nodes[place].is_gone() && !self.recovered {
            let message = format!(
                "node {node_id:032x} is no longer in cluster {cluster:032x}: it was removed with \
                 `forebay admin forget` or `recover`, or it rejoined as a new node after losing its data. The \
                 data in {} is obsolete. Empty that directory (and this node's other drives), start \
                 the node, and add it as a new one: `forebay admin join THIS-NODE --node ANOTHER-NODE`. \
                 `forebay dev` adds it by itself",
                data.display()
            );
            return Err(Failure::new(Exit::Usage, message));
        }
        Ok(())
    }

    /// Rejects a configuration without TLS once the cluster has disabled plain text.
    fn check_security(&self, config: &NodeConfig) -> Result<(), Failure> {
        if self.topology.secured && config.tls.is_none() {
            let message = "this node's cluster has disabled plain text, but the configuration has `insecure \
                 = true`: remove that, and name the node's certificate in a [tls] section \
                 (`forebay certs` creates one)";
            return Err(Failure::new(Exit::Usage, message));
        }
        if config.accept_plain_text {
            match self.topology.secured {
                true => tracing::info!(
                    "this node's cluster has disabled plain text: you can remove `plain_text = \
                     true` from the configuration"
                ),
                false => tracing::warn!(
                    "this node also accepts clients and peers without certificates (`plain_text = \
                     true`), until you run `forebay admin end-plain-text`"
                ),
            }
        }
        Ok(())
    }
}

impl ClusterNode {
    /// Stores and applies a list that has the present addresses of all nodes, which run in this process.
    pub fn adopt(&mut self, joined: Joined) -> Result<(), Failure> {
        // The check would contact the former addresses, which other processes may have now.
        self.second_check = None;
        self.start_wait = Duration::ZERO;
        self.store(joined).and_then(|()| self.apply_topology())
    }

    /// Fails afterwards if the list has removed this node.
    fn store(&mut self, Joined { topology, founded }: Joined) -> Result<(), Failure> {
        // A node that joins founds nothing.
        let bootstrapped = self.stored.as_ref().map_or(!founded, |stored| stored.bootstrapped);
        let is_direct = self.stored.as_ref().is_some_and(|stored| stored.is_direct);
        let former = self.stored.take().map_or(Vec::new(), |stored| stored.former);
        let stored = StoredTopology { topology, bootstrapped, recovered: false, is_direct, former };
        let stored = self.stored.insert(stored);
        let checked = stored.check(&self.data, self.node_id, None);
        self.write().and(checked)
    }

    fn apply_topology(&mut self) -> Result<(), Failure> {
        if let Some(StoredTopology { topology, bootstrapped, is_direct, .. }) = &self.stored {
            if topology.secured {
                accept_plain_text(false);
            }
            if self.locator.is_none() {
                let setup = Setup { accepts_copy: self.accepts_copy, is_direct: *is_direct };
                self.locator =
                    Some(locate::start(&mut self.node, topology, setup, self.start_wait));
            }
            self.node.set_topology(&Arc::new(topology.clone()), !bootstrapped)?;
            if self.notifier.is_none() {
                self.notifier = Notifier::start(topology, self.node_id.to_be_bytes());
            }
            let (directory, place) =
                (self.node.directory(), topology.place_of(&self.node_id.to_be_bytes()));
            let listed = place.map(|place| topology.nodes[place].peer.len());
            if listed == Some(directory.geometry().shards.into())
                && let Err(error) = directory.delete_surplus_shards()
            {
                tracing::warn!("cannot delete the files of a removed shard: {error}");
            }
        }
        self.log_difference();
        Ok(())
    }

    fn log_difference(&mut self) {
        let difference = self.topology().and_then(|list| self.file.difference(&list.settings));
        if let Some(words) = difference.as_ref().filter(|_| difference != self.difference) {
            tracing::warn!("this node {words}");
        }
        self.difference = difference;
    }

    /// Merges a node list that a shard has received into the stored one.
    fn merge(&self, received: Topology) -> Result<Topology, Failure> {
        let Some(stored) = &self.stored else { return Ok(received) };
        let merged = stored.topology.merged(&received);
        merged.map_err(|error| {
            Failure::new(Exit::Other, format!("cannot merge the node list: {error}"))
        })
    }

    fn write(&self) -> Result<(), Failure> {
        let bytes = serde_json::to_vec_pretty(&self.stored).expect("plain data serializes");
        Ok(self.node.directory().set_file(FILE, Some(&bytes))?)
    }
}

/// What has changed, for the log.
fn changes(before: Option<&Topology>, after: &Topology) -> Vec<String> {
    let (id, nodes) = (u128::from_be_bytes(after.cluster_id), after.nodes.len());
    let Some(before) = before else {
        return vec![format!("joined cluster {id:032x} of {nodes} nodes")];
    };
    let mut lines = Vec::new();
    for (place, node) in after.nodes.iter().enumerate() {
        let was_there = before.nodes.get(place).is_some_and(|node| !node.is_gone());
        let address = node.name();
        if was_there && node.struck_out.is_some() {
            lines.push(format!("the node at {address}, at index {place}, was removed"));
        }
        let stays = was_there && !node.is_gone();
        if stays && !node.begins_where(&before.nodes[place]) {
            let (name, now) = (before.nodes[place].name(), node.native[0]);
            lines.push(format!("the node at {name}, at index {place}, has moved to {now}"));
        }
        if stays && node.peer.len() != before.nodes[place].peer.len() {
            lines.push(format!(
                "the node at {address} has {} now",
                counted(node.peer.len(), "shard")
            ));
        }
        if place >= before.nodes.len() && !node.is_gone() {
            lines.push(format!("the node at {address} joined cluster {id:032x}, at index {place}"));
        }
    }
    for (place, node) in after.nodes.iter().enumerate() {
        let before = before.nodes.get(place).filter(|before| before.certified.is_none());
        if before.is_some()
            && let Some(name) = &node.certified
        {
            lines.push(format!(
                "the node at index {place} has presented the certificate node.{name}"
            ));
        }
    }
    for setting in Setting::ALL {
        let [old, new] = [before, after].map(|list| list.settings.values.get(setting.name));
        if let Some((_, new)) = old.zip(new).filter(|(old, new)| old != new) {
            lines.push(format!(
                "the cluster setting {} is now {}",
                setting.name,
                setting.show(new)
            ));
        }
    }
    if after.secured && !before.secured {
        lines.push(
            "plain text is disabled: connections without a certificate are now rejected".to_owned(),
        );
    }
    if after.version > before.version {
        let version = after.version;
        lines.push(format!(
            "version {version} is active in cluster {id:032x}: older binaries are now rejected"
        ));
    }
    lines
}

impl Running for ClusterNode {
    fn nodes(&self) -> Vec<&Node> {
        vec![&self.node]
    }

    fn topology(&self) -> Option<&Topology> {
        self.stored.as_ref().map(|stored| &stored.topology)
    }

    fn step(&mut self) -> Result<(), Failure> {
        if self.clock_source.as_mut().is_some_and(|it| it.is_due() && it.may_stop()) {
            self.node.distrust_clock();
        }
        if self.second_check.is_some()
            && self.is_ready()
            && let Some(check) = self.second_check.take()
        {
            self.checking = split_brain::spawn(move || check.run(split_brain::LONG_WAIT, false));
        }
        if let Some(thread) = self.checking.take_if(|it| it.is_finished()) {
            thread.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))?;
        }
        let mut update = self.locator.as_ref().and_then(|it| it.try_recv().ok()).transpose()?;
        // The shards must not dial the addresses in a list that displaces this node.
        if update.as_ref().is_some_and(|it| it.is_held) {
            self.node.hold(true);
        }
        let located = update.as_mut().and_then(|it| it.list.take());
        let located = located.map(|topology| Joined { topology, founded: false });
        if let Some(Joined { topology, founded }) = located.or_else(|| self.node.take_joined()) {
            let topology = self.merge(topology)?;
            let changes = changes(self.stored.as_ref().map(|stored| &stored.topology), &topology);
            self.store(Joined { topology, founded })?;
            for line in changes {
                tracing::info!("{line}");
            }
            self.apply_topology()?;
        }
        if let (Some(Update { is_direct, is_held, .. }), Some(stored)) = (update, &mut self.stored)
        {
            if std::mem::replace(&mut stored.is_direct, is_direct) != is_direct {
                self.write()?;
            }
            self.node.hold(is_held);
        }
        if self.stored.is_some() && self.rejoin.is_none() {
            let own = self.node.native_addrs().first().copied();
            self.rejoin = own.map(Rejoin::start);
        }
        let has_member = self.node.metrics().iter().any(|shard| shard.members.get() > 0);
        if let Some(stored) = &mut self.stored
            && has_member
            && !stored.bootstrapped
        {
            stored.bootstrapped = true;
            self.write()?;
        }
        Ok(())
    }

    fn reload(&mut self) -> Option<Result<(), Failure>> {
        Some(self.node.reload_certificates()?.map_err(Failure::from))
    }

    fn report_file(&mut self, file: FileSettings) {
        self.file = Arc::new(file);
        self.node.report_file(&self.file);
        self.log_difference();
    }

    fn leave(&mut self) -> Option<Duration> {
        self.stored.as_ref()?;
        self.node.leave();
        Some(self.stop_wait).filter(|wait| !wait.is_zero())
    }

    fn failure(&mut self) -> Option<Failure> {
        let replaced =
            self.node.guard().with(|it| Some((it.current().id()?, it.superseded_by()?.id)));
        let replaced =
            replaced.map(|(cluster, by)| Superseded { cluster, by }.record(&self.directories));
        self.node.failure().map(Failure::from).or(replaced)
    }

    fn stop(self: Box<Self>) -> Result<(), Failure> {
        let successor = self.node.guard().with(|it| it.superseded_by().cloned());
        let stopped = self.node.stop();
        if let Some((successor, stored)) = successor.zip(self.stored) {
            // The new cluster does not know the nodes that have joined or moved since the recovered directory's time.
            succession::notify(&successor, &Lineage::replacing(&stored.topology).former)?;
        }
        Ok(stopped?)
    }
}
