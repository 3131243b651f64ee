//! Starts a cluster of `forebay node` processes, each with its own directory and zone.
//!
//! ```text
//!   DIR/n1/forebay.toml, DIR/n1/data     node 1: process, client's port, operator HTTP
//!   DIR/n2 …, DIR/n3 …                   each may be killed, started again, stopped, continued
//! ```

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use forebay_launcher::cluster::{self, Plan};
use forebay_launcher::disk::{FileSystem, SmallDisk};
use forebay_launcher::metrics::Metrics;
use forebay_launcher::relay::Relay;
use forebay_launcher::{Process, procfs};

use super::forebay::{certificates_part, forebay, has_small_wal};
use super::ports::attempts;
use super::process::OwnedDir;
use super::spawn::{Output, Spawned, shown, spawn};
use super::{Member, Place, url};
use crate::error::BenchError;
use crate::protocols::TargetUrl;

/// Of the smallest cluster that outlives one member.
const NODES: usize = 3;
/// For each node, in MiB: what one that stands alone gets is divided.
const MEMORY_MIB: u64 = 512 / NODES as u64;

/// What a cluster is made of.
#[derive(Clone, Debug)]
pub(crate) struct Layout {
    /// So many nodes.
    pub(crate) nodes: usize,
    /// So many of them, the last ones, run outside the cluster until `forebay admin join`.
    pub(crate) spares: usize,
    /// Of each node.
    pub(crate) shards: u16,
    /// Each node runs a router, a MemDS server and a GAC server, and the first serves the DynamoDB API here.
    pub(crate) api: Option<SocketAddr>,
    /// Links and clients speak TLS, with certificates made for the occasion.
    pub(crate) tls: bool,
    /// The cluster has an archive, in its directory.
    pub(crate) archived: bool,
    /// With `archived`: the nodes may export to this bucket, which is a directory beside the archive.
    pub(crate) bucket: Option<&'static str>,
    /// Of each node.
    pub(crate) memory_mib: u64,
    /// Further lines of each node's configuration, before its sections.
    pub(crate) lines: String,
    /// Links run through a relay that can break them. Not with `tls`.
    pub(crate) relayed: bool,
    /// Each node has a disk of its own of so many bytes, which may be filled and frozen.
    pub(crate) disk_bytes: Option<u64>,
}

impl Default for Layout {
    fn default() -> Layout {
        Layout {
            nodes: NODES,
            spares: 0,
            shards: 1,
            api: None,
            tls: false,
            archived: false,
            bucket: None,
            memory_mib: MEMORY_MIB,
            lines: String::new(),
            relayed: false,
            disk_bytes: None,
        }
    }
}

/// A process that may be ended and started again, at the same addresses.
#[derive(Debug)]
pub(super) struct Node {
    pub(super) native: SocketAddr,
    pub(super) http: SocketAddr,
    /// Its directory.
    pub(super) own: PathBuf,
    pub(super) words: Vec<String>,
    // In this order: the process ends before its disk goes.
    pub(super) process: Option<Process>,
    disk: Option<SmallDisk>,
}

impl Node {
    /// `forebay node` with this configuration, in its directory. It does not run yet.
    pub(super) fn configured(
        program: &str,
        own: PathBuf,
        [native, http]: [SocketAddr; 2],
        text: &str,
    ) -> Result<Node, BenchError> {
        let config = own.join("forebay.toml");
        std::fs::create_dir_all(&own)
            .and_then(|()| std::fs::write(&config, text))
            .map_err(|source| BenchError::File { path: config.clone(), source })?;
        let words = [program, "node", "--config", &config.display().to_string()];
        Ok(Node::of(own, [native, http], words.map(str::to_owned).into()))
    }

    /// What these words start, in this directory. It does not run yet.
    pub(super) fn of(own: PathBuf, [native, http]: [SocketAddr; 2], words: Vec<String>) -> Node {
        Node { native, http, own, words, process: None, disk: None }
    }

    /// Starts it, and waits until it serves. Its command line.
    pub(super) fn run(&mut self, name: &str, place: &Place) -> Result<String, BenchError> {
        let starting = self.begin(name, place)?;
        self.serves(starting)
    }

    /// Starts it.
    pub(super) fn begin(&self, name: &str, place: &Place) -> Result<Spawned, BenchError> {
        spawn(name, &self.words, place, &self.own, Output::Pipe)
    }

    /// Stops it with SIGTERM, and waits until it has exited.
    pub(super) fn end(&mut self, name: &str) -> Result<(), BenchError> {
        let Some(process) = &self.process else { return Ok(()) };
        if !process.terminate(name)? {
            let words = format!("{name}: {}", process.log_tail());
            return Err(BenchError::NotInTime { what: "waiting for a node to exit", words });
        }
        self.process = None;
        Ok(())
    }

    /// Waits until it serves after [`Node::begin`]. Its command line.
    pub(super) fn serves(&mut self, mut spawned: Spawned) -> Result<String, BenchError> {
        spawned.wait_until_ready()?;
        self.process = Some(spawned.process);
        Ok(spawned.command)
    }
}

/// A plan whose nodes take turns in so many zones, which count from 1.
pub(super) fn plan(dir: &Path, shape: cluster::Shape, zones: usize) -> Result<Plan, BenchError> {
    let mut plan = Plan::new(dir, shape)
        .map_err(|source| BenchError::Io { what: "looking for free ports", source })?;
    plan.zones.iter_mut().for_each(|zone| *zone = *zone % zones as u16 + 1);
    Ok(plan)
}

/// The processes and directories of a running cluster.
#[derive(Debug)]
pub(crate) struct Cluster {
    name: String,
    program: String,
    place: Place,
    commands: Vec<String>,
    /// Where they are, if nodes and clients speak TLS.
    certificates: Option<PathBuf>,
    // In this order: the processes end before their directory goes.
    nodes: Vec<Node>,
    plan: Plan,
    dir: OwnedDir,
}

impl Cluster {
    /// Starts the nodes and forms a cluster of them. Returns when it has a leader.
    pub(crate) fn start_of(
        name: &str,
        place: &Place,
        shape: &Layout,
    ) -> Result<Cluster, BenchError> {
        attempts(|| {
            let program = forebay(name, place)?;
            let dir = OwnedDir::create(&place.data_dir, name)?;
            let (name, place) = (name.to_owned(), place.clone());
            let Layout { tls, relayed, mut lines, .. } = shape.clone();
            if has_small_wal() && !lines.contains("log_segments") {
                lines += "log_segments = 4\n";
            }
            let has_roles = shape.api.is_some();
            let (shards, memory_mib) = (vec![shape.shards; shape.nodes], Some(shape.memory_mib));
            let mut sections = String::new();
            if shape.archived {
                let create = |name| {
                    let path = dir.path().join(name);
                    let made = std::fs::create_dir(&path).and_then(|()| path.canonicalize());
                    made.map_err(|source| BenchError::File { path, source })
                };
                // The hourly verification would fall into a round of another store.
                sections =
                    format!("[archive]\nurl = {:?}\nverify_seconds = 86400\n", create("archive")?);
                if let Some(bucket) = shape.bucket {
                    sections += &format!("allowed_buckets = [{:?}]\n", create(bucket)?);
                }
            }
            let of_nodes =
                cluster::Shape { shards, memory_mib, tls, relayed, has_roles, lines, sections };
            let plan = plan(dir.path(), of_nodes, shape.nodes)?;
            let certificates = tls.then(|| plan.certificates());
            let (commands, nodes) = (Vec::new(), Vec::new());
            let mut cluster =
                Cluster { name, program, place, commands, certificates, nodes, plan, dir };
            if let Some(directory) = &cluster.certificates {
                let names = (1..=shape.nodes).map(|number| format!("n{number}"));
                let words = ["certs".to_owned(), directory.display().to_string()];
                let host = shape.api.map(|api| format!("--host={}", api.ip()));
                let words: Vec<String> = words.into_iter().chain(names).chain(host).collect();
                cluster.forebay(&words)?;
                cluster.commands.push(typed(&words));
            }
            (0..shape.nodes).try_for_each(|node| cluster.add(node, shape))?;
            let words = cluster.plan.init_words(shape.nodes - shape.spares);
            cluster.forebay(&words)?;
            cluster.commands.push(typed(&words));
            Ok(cluster)
        })
    }

    fn add(&mut self, at: usize, shape: &Layout) -> Result<(), BenchError> {
        let name = format!("n{}", at + 1);
        let own = self.dir.path().join(&name);
        std::fs::create_dir(&own)
            .map_err(|source| BenchError::File { path: own.clone(), source })?;
        let create = |bytes| SmallDisk::create(FileSystem::Ext4, &own.join("disk.image"), bytes);
        let disk = shape.disk_bytes.map(create).transpose().map_err(BenchError::NoSmallDisk)?;
        let data = disk.as_ref().map_or(&*own, SmallDisk::path).join("data");
        let api =
            shape.api.filter(|_| at == 0).map(|api| format!("[dynamodb]\nlisten = \"{api}\"\n"));
        let text = self.plan.config(at, &data, &name, &api.unwrap_or_default());
        let (native, http) = (self.plan.natives[at], self.plan.https[at]);
        let node = Node::configured(&self.program, own, [native, http], &text)?;
        self.nodes.push(Node { disk, ..node });
        let command = self.run(at)?;
        self.commands.push(command);
        Ok(())
    }

    /// Starts the process of a node that has none, and waits until it serves. Its command line.
    pub(crate) fn run(&mut self, node: usize) -> Result<String, BenchError> {
        self.nodes[node].run(&self.name, &self.place)
    }

    /// Ends a node with SIGKILL.
    pub(crate) fn kill(&mut self, node: usize) {
        self.nodes[node].process = None;
    }

    /// Ends a node as operators do, with SIGTERM, and waits until it has ended.
    pub(crate) fn end(&mut self, node: usize) -> Result<(), BenchError> {
        self.nodes[node].end(&format!("node {} of {}", node + 1, self.name))
    }

    /// The node's own disk, if it has one.
    pub(crate) fn disk(&self, node: usize) -> Option<&SmallDisk> {
        self.nodes[node].disk.as_ref()
    }

    /// Stops a node with SIGSTOP.
    pub(crate) fn pause(&self, node: usize) {
        self.nodes[node].process.iter().for_each(|it| it.signal("STOP"));
    }

    /// Lets a stopped node go on.
    pub(crate) fn resume(&self, node: usize) {
        self.nodes[node].process.iter().for_each(|it| it.signal("CONT"));
    }

    /// Where the nodes serve clients, in order.
    pub(crate) fn natives(&self) -> Vec<SocketAddr> {
        self.plan.natives.clone()
    }

    /// The nodes' operator HTTP, in order.
    pub(crate) fn https(&self) -> Vec<SocketAddr> {
        self.plan.https.clone()
    }

    /// The metrics of every node, in order.
    pub(crate) fn metrics(&self) -> Result<Vec<Metrics>, BenchError> {
        Ok(Metrics::read_all(self.https())?)
    }

    /// The metrics of the nodes that respond.
    pub(crate) fn available_metrics(&self) -> Vec<Metrics> {
        self.https().into_iter().filter_map(|at| Metrics::read(at).ok()).collect()
    }

    /// Of its processes.
    pub(crate) fn pids(&self) -> impl Iterator<Item = u32> {
        self.nodes.iter().filter_map(|node| node.process.as_ref()).map(Process::pid)
    }

    /// Each node's own directory, in order. The archive is in none of them.
    pub(crate) fn node_dirs(&self) -> impl Iterator<Item = PathBuf> {
        self.nodes.iter().map(|node| node.own.clone())
    }

    /// CPU time of all its processes, in microseconds.
    pub(crate) fn cpu_micros(&self) -> u64 {
        self.pids().filter_map(crate::sys::process_cpu_micros).sum()
    }

    /// What its processes have had written to disks; None where the kernel does not count.
    pub(crate) fn written_bytes(&self) -> Option<u64> {
        self.pids().map(crate::sys::written_bytes).sum()
    }

    /// The largest memory that its processes ever had in use, together.
    pub(crate) fn resident_peak_bytes(&self) -> u64 {
        self.pids().filter_map(|pid| procfs::memory_bytes(pid, "VmHWM")).sum()
    }

    /// Leaves the nodes' data and messages where they are, for whoever looks for a fault in them; where that is.
    pub(crate) fn keep(&self) -> &Path {
        self.dir.keep();
        self.dir.path()
    }

    /// Where its nodes have their directories; it goes with the cluster.
    pub(crate) fn dir(&self) -> &Path {
        self.dir.path()
    }

    /// How it was started, as one would type it.
    pub(crate) fn commands(&self) -> &[String] {
        &self.commands
    }

    /// What the links run through, if they do.
    pub(crate) fn relay(&self) -> Option<&Relay> {
        self.plan.shape.relayed.then(|| self.plan.relay())
    }

    /// Where the certificates are, if nodes and clients speak TLS.
    pub(crate) fn certificates(&self) -> Option<&Path> {
        self.certificates.as_deref()
    }

    /// What `forebay admin` with these words prints, shown certificates where nodes want them; it must
    /// succeed.
    pub(crate) fn admin<const N: usize>(&self, words: [&str; N]) -> Result<String, BenchError> {
        self.forebay(&self.plan.admin_words(&words))
    }

    /// What a client command of `forebay`, such as `tables list`, prints for this cluster; it must succeed.
    pub(crate) fn client(&self, command: &str) -> Result<String, BenchError> {
        self.with_certificates(&format!("{command} --node {}", self.plan.natives[0]))
    }

    /// What `forebay` prints for a command that names a node itself; it must succeed.
    pub(crate) fn with_certificates(&self, command: &str) -> Result<String, BenchError> {
        let certificates =
            self.certificates().map(|dir| format!("--certificates={}", dir.display()));
        self.forebay(&Vec::from_iter(command.split(' ').map(str::to_owned).chain(certificates)))
    }

    /// Creates an access key with all rights, and returns its id and secret.
    pub(crate) fn create_key(&self) -> Result<[String; 2], BenchError> {
        let node = format!("--node={}", self.plan.natives[0]);
        let words =
            ["keys", "create", "bench", "--read=*", "--write=*", "--admin=*", "--json", &node];
        let json: serde_json::Value = serde_json::from_str(&self.admin(words)?).unwrap_or_default();
        Ok(["AccessKeyId", "SecretAccessKey"]
            .map(|it| json[it].as_str().unwrap_or_default().to_owned()))
    }

    /// What `forebay` with these words prints; it must succeed.
    pub(crate) fn forebay(&self, words: &[String]) -> Result<String, BenchError> {
        output_of(&self.name, &self.program, words)
    }

    /// Where load generators find its nodes.
    pub(crate) fn url(&self) -> Result<TargetUrl, BenchError> {
        let (scheme, part) = match &self.certificates {
            Some(directory) => ("forebay+tls", certificates_part(directory)?),
            None => ("forebay", String::new()),
        };
        let natives: Vec<String> = self.natives().iter().map(SocketAddr::to_string).collect();
        Ok(url(&format!("{scheme}://{}{part}", natives.join(","))))
    }

    fn into_member(self) -> Result<Member, BenchError> {
        let url = self.url()?;
        let processes = self.nodes.into_iter().filter_map(|node| node.process);
        Ok(Member {
            name: self.name,
            url,
            http: None,
            command: self.commands.join("\n    "),
            processes: processes.collect(),
            dir: Some(self.dir),
        })
    }
}

pub(super) fn start_forebay3(name: &str, place: &Place, tls: bool) -> Result<Member, BenchError> {
    Cluster::start_of(name, place, &Layout { tls, ..Layout::default() })?.into_member()
}

/// What the `forebay` binary `program` prints for these words; it must succeed. `name` is for errors.
pub(super) fn output_of(
    name: &str,
    program: &str,
    words: &[impl ToString],
) -> Result<String, BenchError> {
    let words: Vec<String> = words.iter().map(ToString::to_string).collect();
    let failed = |said: String| BenchError::DoesNotStart {
        name: name.to_owned(),
        words: said,
        command: typed(&words),
    };
    let mut command = Command::new(program);
    command.args(&words).stdin(Stdio::null());
    // Some wait for a minute, and are to end with this process.
    crate::sys::prepare_child(&mut command, None);
    let ran = command.output();
    let ran = ran.map_err(|error| failed(error.to_string()))?;
    match ran.status.success() {
        true => Ok(String::from_utf8_lossy(&ran.stdout).into_owned()),
        false => Err(failed(String::from_utf8_lossy(&ran.stderr).into_owned())),
    }
}

/// A command as one would type it.
fn typed(words: &[String]) -> String {
    format!("forebay {}", shown(words, None))
}
