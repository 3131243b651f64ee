//! A cluster in three zones whose nodes can lose power: each has a network namespace ([`network`]) and a drive that
//! forgets unflushed writes ([`drive`]).
//!
//! Everything lives in namespaces that end with their processes, so no interface, mount or loop device remains, even
//! after SIGKILL. This process has its own network and mount namespaces ([`isolate`]). Each node mounts its drive in
//! a further mount namespace, which the kernel unmounts when the node ends.

mod cache;
mod drive;
mod generated;
mod network;
mod sickness;

use std::fs;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;

use forebay_launcher::cluster::{Plan, Shape, shards_per_node};
use forebay_launcher::disk::Mount;
use forebay_launcher::metrics::Metrics;
use forebay_launcher::relay::Relay;
use forebay_launcher::{Process, http, port_run, run_tool};
use forebay_net::admin::GroupDescription;
use forebay_net::client::ClientConfig;
use rand::Rng;

use super::Place;
use super::cluster::{Node, output_of, plan};
use super::process::OwnedDir;
use super::spawn::{Output, spawn};
use crate::error::BenchError;
use crate::sys;
use drive::Drive;
use generated::Generated;
use network::Port;
pub(crate) use sickness::Sickness;

pub(crate) const ZONES: usize = 3;
/// The archive's interval in a site that [has losses](Region::has_losses).
pub(crate) const LOSSES_ARCHIVE_INTERVAL: Duration = Duration::from_secs(3);
const NATIVE_PORT: u16 = 4700;
const PEER_PORT: u16 = 4800;
const HTTP_PORT: u16 = 4690;
const ROUTER_PORT: u16 = 4500;
const DYNAMODB_PORT: u16 = 8000;
/// Flushes hang for this long before a power-off, so that it finds unflushed writes.
const LAST_FLUSH: Duration = Duration::from_millis(30);

/// Small and frequent, so that minutes of light traffic include checkpoints, splits, rebuilds and comparisons.
const SETTINGS: &str = "log_segments = 4\nsplit_bytes = \"4MiB\"\n\
    checkpoint_seconds = 2\ncompare_seconds = 1\n";
/// Mounts `$1` on `$2`, creates the data directory there, and runs the remaining words.
const BOOT_SCRIPT: &str =
    r#"mount -n -t ext4 -o loop "$1" "$2" && mkdir -p "$2/data" && shift 2 && exec "$@""#;

/// Moves this process into network and mount namespaces of its own. Call it before any other thread starts.
pub(crate) fn isolate() -> Result<(), BenchError> {
    sys::unshare_network_and_mounts()
        .map_err(|error| BenchError::NoSite { words: format!("unshare: {error}") })?;
    system("mount", ["--make-rslave", "/"])?;
    network::create_bridge()
}

fn data_directory(drive: &Drive) -> PathBuf {
    drive.path().with_file_name("disk").join("data")
}

fn system<'a>(program: &str, words: impl IntoIterator<Item = &'a str>) -> Result<(), BenchError> {
    run_tool(program, words).map_err(|words| BenchError::NoSite { words })
}

/// Owns what `mount` mounts on the new empty file `at`.
fn mount_on_file(
    at: PathBuf,
    mount: impl FnOnce(&Path) -> Result<(), BenchError>,
) -> Result<Mount, BenchError> {
    fs::write(&at, "").map_err(|source| BenchError::File { path: at.clone(), source })?;
    Mount::new(at, mount)
}

/// One node and its hardware.
#[derive(Debug)]
struct Server {
    // In this order: the process ends before its drive goes.
    node: Node,
    drives: Vec<Drive>,
    port: Port,
    dir: PathBuf,
    program: String,
    boots: u32,
}

/// What the nodes have detected, over all their restarts.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Findings {
    /// Checksum mismatches in pages or WALs.
    pub(crate) corruptions: u64,
    /// Comparisons of a group's replicas, and those that found a difference.
    pub(crate) comparisons: u64,
    pub(crate) differences: u64,
}

/// What distinguishes several sites of one process.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Region {
    /// The nodes of the sites before it.
    pub(crate) nodes_before: usize,
    /// By how much its nodes' wall clocks are wrong.
    pub(crate) clock_offset_millis: i64,
    /// Its files come from `forebay generate cluster`. Only one site at a time can have them.
    pub(crate) is_generated: bool,
    /// Each node has two drives with one shard each, and a zone of its own.
    pub(crate) has_losses: bool,
    /// None: an absent node's replicas are rebuilt as soon as they are replaced.
    pub(crate) rebuild_after_seconds: Option<u64>,
    /// Its nodes have the setting `share_zones`.
    pub(crate) shares_zones: bool,
}

/// A running cluster whose nodes can lose power. Nodes are numbered from 0, and node `n` is in zone `n % ZONES`.
#[derive(Debug)]
pub(crate) struct Site {
    /// The binary for operators' commands.
    program: String,
    plan: Plan,
    region: Region,
    generated: Option<Generated>,
    has_routers: bool,
    /// The archive's directory, which stands for an object store and never loses power.
    archive: Option<String>,
    /// Of the processes that have ended.
    findings: Findings,
    /// The node that has a [`Sickness`].
    sick: Option<usize>,
    // In this order: the servers end before their directory goes.
    servers: Vec<Server>,
    dir: OwnedDir,
}

impl Site {
    /// Starts a cluster of `first`, or else of the binary beside this one. Needs [`isolate`].
    pub(crate) fn start(
        data_dir: &Path,
        nodes: usize,
        first: Option<&Path>,
        region: Region,
    ) -> Result<Site, BenchError> {
        let program = super::forebay::forebay("forebay", &Place::at(data_dir, None))?;
        let first = first.map_or_else(|| program.clone(), |path| path.display().to_string());
        let sample = output_of("forebay", &first, &["node", "--print-sample-config"])?;
        let dir = OwnedDir::create(data_dir, "gameday")?;
        let archive = std::path::absolute(dir.path().join("archive"))
            .and_then(|path| fs::create_dir(&path).map(|()| path.display().to_string()))
            .map_err(|source| BenchError::File { path: dir.path().to_owned(), source })?;
        let (shards, zones) = match region.has_losses {
            true => (vec![2; nodes], nodes),
            false => (vec![shards_per_node().map_err(BenchError::Usage)?; nodes], ZONES),
        };
        let generate = || Generated::create(&program, dir.path(), &shards, &archive);
        let generated = region.is_generated.then(generate).transpose()?;
        let shape = Shape { shards, lines: SETTINGS.to_owned(), ..Shape::default() };
        let mut site = Site {
            plan: plan(dir.path(), shape, zones)?,
            program,
            region,
            generated,
            has_routers: sample.contains("\n[router]"),
            archive: sample.contains("\n# [archive]").then_some(archive),
            findings: Findings::default(),
            sick: None,
            servers: Vec::new(),
            dir,
        };
        for node in 0..nodes {
            let server = site.build_server(node, &first)?;
            site.servers.push(server);
        }
        site.publish_addresses()?;
        site.boot(&Vec::from_iter(0..nodes))?;
        // On a busy machine, the command can time out. A repetition continues where it stopped.
        let init = || site.run(&first, &format!("admin init {}", site.names().join(" ")));
        init().or_else(|_| init()).or_else(|_| init())?;
        Ok(site)
    }

    fn build_server(&mut self, node: usize, program: &str) -> Result<Server, BenchError> {
        let dir = self.dir.path().join(format!("n{}", node + 1));
        let failed = |source| BenchError::File { path: dir.clone(), source };
        fs::create_dir_all(dir.join("disk")).map_err(failed)?;
        let dir = fs::canonicalize(&dir).map_err(failed)?;
        let mut drives = vec![Drive::create(&dir)?];
        if self.region.has_losses {
            fs::create_dir_all(dir.join("second/disk"))
                .map_err(|source| BenchError::File { path: dir.clone(), source })?;
            drives.push(Drive::create(&dir.join("second"))?);
        }
        let port = Port::create((self.region.nodes_before + node + 1) as u8, &dir)?;
        let [native, http, peer] =
            [NATIVE_PORT, HTTP_PORT, PEER_PORT].map(|at| (port.address(), at).into());
        let plan = &mut self.plan;
        (plan.natives[node], plan.https[node], plan.peers[node]) = (native, http, peer);
        let sharing = if self.region.shares_zones { "share_zones = true\n" } else { "" };
        let delay = format!(
            "rebuild_after_seconds = {}\n{sharing}",
            self.region.rebuild_after_seconds.unwrap_or(0)
        );
        let roles = if self.has_routers { "[router]\n[memds]\n[gac]\n" } else { "" };
        let seconds = if self.region.has_losses { LOSSES_ARCHIVE_INTERVAL.as_secs() } else { 1 };
        let section = |url| format!("[archive]\nurl = {url:?}\ninterval_seconds = {seconds}\n");
        let archive = self.archive.as_ref().map(section).unwrap_or_default();
        let mut text = match &self.generated {
            Some(files) => files.config(node, &dir.join("disk/data"), &delay)?,
            None => {
                plan.config(node, &dir.join("disk/data"), "", &format!("{delay}{roles}{archive}"))
            }
        };
        if let all @ [first, _] = &Vec::from_iter(drives.iter().map(data_directory))[..] {
            text = text.replace(&format!("{first:?}"), &format!("{all:?}"));
        }
        let node = Node::configured(program, dir.clone(), [native, http], &text)?;
        Ok(Server { node, drives, port, dir, program: program.to_owned(), boots: 0 })
    }

    /// Starts these nodes together, and waits until they serve.
    pub(crate) fn boot(&mut self, nodes: &[usize]) -> Result<(), BenchError> {
        let mut starting = Vec::new();
        for &node in nodes {
            let server = &mut self.servers[node];
            for drive in &server.drives {
                drive.wait_until_released()?;
                drive.disk().power_on();
            }
            server.port.set_forwarding(true)?;
            server.boots += 1;
            // The directory of the log.
            let own = server.dir.join(format!("boot-{}", server.boots));
            fs::create_dir(&own)
                .map_err(|source| BenchError::File { path: own.clone(), source })?;
            let config = server.dir.join("forebay.toml").display().to_string();
            let paths = |it: &Drive| {
                [it.path(), &it.path().with_file_name("disk")]
                    .map(|path| path.display().to_string())
            };
            let paths = Vec::from_iter(server.drives.iter().map(paths));
            let offset = format!("FOREBAY_CLOCK_OFFSET_MILLIS={}", self.region.clock_offset_millis);
            let enter =
                ["env", &offset, "nsenter", &server.port.nsenter_option(), "unshare", "--mount"];
            let mount = Vec::from_iter(
                paths.iter().flat_map(|[drive, disk]| ["sh", "-c", BOOT_SCRIPT, "sh", drive, disk]),
            );
            let words = [&enter[..], &mount, &[&server.program, "node", "--config", &config]];
            server.node.words = words.concat().into_iter().map(str::to_owned).collect();
            server.node.own = own;
            let name = format!("node {}", node + 1);
            starting.push((node, server.node.begin(&name, &Place::at(&server.dir, None))?));
        }
        starting.into_iter().try_for_each(|(node, it)| self.servers[node].node.serves(it).map(drop))
    }

    /// Cuts the power of these nodes at the same moment. Returns the bytes that their drives have lost.
    pub(crate) fn power_off(
        &mut self,
        nodes: &[usize],
        rng: &mut impl Rng,
    ) -> Result<u64, BenchError> {
        self.findings = self.findings_with(nodes)?;
        let servers = || nodes.iter().map(|&node| &self.servers[node]);
        let drives = || servers().flat_map(|server| &server.drives);
        let stalled: Vec<_> = drives().map(Drive::stall_flushes).collect();
        std::thread::sleep(LAST_FLUSH);
        // The cables go before the processes, because a machine without power closes no connection.
        servers().try_for_each(|server| server.port.set_forwarding(false))?;
        servers().flat_map(|server| &server.node.process).for_each(|it| it.signal("KILL"));
        let lost_bytes: Result<u64, _> = drives().map(|it| it.disk().power_off(rng)).sum();
        drop(stalled);
        nodes.iter().for_each(|&node| self.servers[node].node.process = None);
        lost_bytes.map_err(|source| BenchError::Io { what: "writing a disk image", source })
    }

    /// Lets all reads and writes of a drive fail. Returns its data directory.
    pub(crate) fn break_drive(&self, node: usize, drive: usize) -> PathBuf {
        let drive = &self.servers[node].drives[drive];
        drive.disk().is_broken = true;
        data_directory(drive)
    }

    /// Chooses the binary for a node's next start: `program`, or else the one beside this binary.
    pub(crate) fn install(&mut self, node: usize, program: Option<&Path>) {
        let program = program.map_or(self.program.clone(), |path| path.display().to_string());
        self.servers[node].program = program;
    }

    /// Stops a node with SIGTERM, and starts it again.
    pub(crate) fn restart(&mut self, node: usize) -> Result<(), BenchError> {
        self.findings = self.findings_with(&[node])?;
        self.servers[node].node.end(&format!("node {}", node + 1))?;
        self.boot(&[node])
    }

    /// Stops a node with SIGTERM, and starts it with an empty drive.
    pub(crate) fn replace_volume(&mut self, node: usize) -> Result<(), BenchError> {
        self.findings = self.findings_with(&[node])?;
        self.servers[node].node.end(&format!("node {}", node + 1))?;
        self.servers[node].drives.iter().try_for_each(Drive::erase)?;
        self.boot(&[node])
    }

    /// Succeeds if the node's `/ready` does.
    pub(crate) fn check_ready(&self, node: usize) -> std::io::Result<()> {
        http::get(self.servers[node].node.http, "/ready").map(drop)
    }

    /// Gives every node an unused IP address, or with `swaps` the next node's. All must be off. Their names follow.
    pub(crate) fn change_addresses(&mut self, swaps: bool) -> Result<(), BenchError> {
        let mut hosts = Vec::from_iter(self.servers.iter().map(|it| it.port.address().octets()[3]));
        match swaps {
            true => hosts.rotate_left(1),
            false => hosts.iter_mut().for_each(|host| *host = (*host + 32) % 224),
        }
        for ((server, native), host) in
            self.servers.iter_mut().zip(&mut self.plan.natives).zip(hosts)
        {
            server.port.set_address(host)?;
            for at in [native, &mut server.node.native, &mut server.node.http] {
                at.set_ip(server.port.address().into());
            }
        }
        self.publish_addresses()
    }

    fn publish_addresses(&self) -> Result<(), BenchError> {
        let addresses = self.servers.iter().map(|server| server.port.address());
        self.generated.as_ref().map_or(Ok(()), |files| files.set_hosts(addresses))
    }

    /// Cuts or repairs all links between two sets of nodes. Clients still reach all nodes.
    pub(crate) fn set_cut(&self, sides: [&[usize]; 2], is_cut: bool) -> Result<(), BenchError> {
        for one in sides[0].iter().map(|&node| &self.servers[node].port) {
            for other in sides[1].iter().map(|&node| &self.servers[node].port) {
                one.set_cut(other, is_cut)?;
                other.set_cut(one, is_cut)?;
            }
        }
        Ok(())
    }

    /// Sends this site's connections to another one through a relay, in which they are these parties.
    pub(crate) fn route(
        &self,
        to: &Site,
        relay: &mut Relay,
        parties: [usize; 2],
    ) -> Result<(), BenchError> {
        for target in to.shards() {
            for server in &self.servers {
                let relayed = relay.forward(server.port.intercept(target)?, target, parties);
                relayed.map_err(|source| BenchError::Io { what: "starting a relay", source })?;
            }
        }
        Ok(())
    }

    /// What `forebay` prints for these words, with the site's first healthy node in place of `NODE`.
    pub(crate) fn forebay(&self, words: &str) -> Result<String, BenchError> {
        let is_healthy =
            |node: &usize| self.servers[*node].node.process.is_some() && self.sick != Some(*node);
        let first = (0..self.servers.len()).find(is_healthy).unwrap_or(0);
        self.run(&self.program, &words.replace("NODE", &self.names()[first]))
    }

    fn run(&self, program: &str, words: &str) -> Result<String, BenchError> {
        let mut words = Vec::from_iter(words.split(' ').map(str::to_owned));
        words.extend(
            self.generated.iter().map(|it| format!("--certificates={}", it.certificates())),
        );
        output_of("forebay", program, &words)
    }

    /// With certificates, if the nodes require them.
    pub(crate) fn client_config(&self) -> Result<ClientConfig, BenchError> {
        let tls = self.generated.as_ref().map(Generated::client_tls).transpose()?;
        Ok(ClientConfig { tls, ..ClientConfig::default() })
    }

    /// The nodes' `HOST:PORT`, with host names if they have any.
    pub(crate) fn names(&self) -> Vec<String> {
        self.names_at(NATIVE_PORT)
    }

    fn names_at(&self, port: u16) -> Vec<String> {
        let name = |(node, server): (usize, &Server)| match self.generated {
            Some(_) => format!("{}:{port}", generated::host(node)),
            None => format!("{}:{port}", server.port.address()),
        };
        self.servers.iter().enumerate().map(name).collect()
    }

    /// From here on, all drives acknowledge flushes without performing them.
    pub(crate) fn ignore_flushes(&self) -> Result<(), BenchError> {
        // At the same moment, so that the images are a state in which the cluster could have lost power.
        let drives = || self.servers.iter().flat_map(|server| &server.drives);
        let _stalled: Vec<_> = drives().map(Drive::stall_flushes).collect();
        let ignored = drives().try_for_each(|it| it.disk().ignore_flushes());
        ignored.map_err(|source| BenchError::Io { what: "writing a disk image", source })
    }

    /// Where the nodes serve clients.
    pub(crate) fn natives(&self) -> Vec<SocketAddr> {
        self.plan.natives.clone()
    }

    /// Where all shards serve clients.
    pub(crate) fn shards(&self) -> impl Iterator<Item = SocketAddr> {
        let nodes = self.plan.natives.iter().zip(&self.plan.shape.shards);
        nodes.flat_map(|(first, shards)| port_run(*first, *shards))
    }

    /// Where the nodes' routers serve clients. None if the first binary has no routers in its nodes.
    pub(crate) fn routers(&self) -> Option<Vec<String>> {
        self.has_routers.then(|| self.names_at(ROUTER_PORT))
    }

    /// Where the nodes of a generated site serve the DynamoDB API, and the file with the CA of their certificates.
    pub(crate) fn api(&self) -> Option<(Vec<String>, String)> {
        let authority = format!("{}/authority.pem", self.generated.as_ref()?.certificates());
        Some((self.names_at(DYNAMODB_PORT), authority))
    }

    /// What `forebay status` prints about a node. It needs none of the node's shards.
    pub(crate) fn status(&self, node: usize) -> Result<String, BenchError> {
        self.run(&self.program, &format!("status --http {}", self.servers[node].node.http))
    }

    /// The first line of `forebay health`, with all nodes named as in `operator.env`. If no node responds, it is the
    /// command's error.
    pub(crate) fn health(&self) -> Result<String, BenchError> {
        let mut command = Command::new(&self.program);
        command.args(["health", "--node", &self.names().join(",")]).stdin(Stdio::null());
        command
            .args(self.generated.iter().map(|it| format!("--certificates={}", it.certificates())));
        sys::prepare_child(&mut command, None);
        let ran = command.output();
        let ran =
            ran.map_err(|source| BenchError::Io { what: "running `forebay health`", source })?;
        let text = [ran.stdout, ran.stderr].concat();
        Ok(String::from_utf8_lossy(&text).lines().next().unwrap_or_default().to_owned())
    }

    /// Starts another program beside the clients, with a new directory for its log. Its words may name `input`, a file
    /// there with this name and text.
    pub(crate) fn spawn(&self, words: &[&str], input: (&str, &str)) -> Result<Process, BenchError> {
        let (name, text) = input;
        let dir = self.dir.path().join(name).with_extension("");
        fs::create_dir(&dir)
            .and_then(|()| fs::write(dir.join(name), text))
            .map_err(|source| BenchError::File { path: dir.clone(), source })?;
        let path = dir.join(name).display().to_string();
        let words =
            Vec::from_iter(words.iter().map(|it| if *it == name { &path } else { *it }.to_owned()));
        Ok(spawn(name, &words, &Place::at(&dir, None), &dir, Output::Log)?.process)
    }

    /// The replicas of all groups, as `forebay admin groups` lists them.
    pub(crate) fn replicas(&self) -> Result<Vec<GroupDescription>, BenchError> {
        let json = self.forebay("admin groups --node NODE --json")?;
        let replicas: Vec<(SocketAddr, GroupDescription)> = serde_json::from_str(&json)
            .map_err(|error| BenchError::Io { what: "reading the groups", source: error.into() })?;
        Ok(replicas.into_iter().map(|(_, replica)| replica).collect())
    }

    /// Whether the cluster has an archive: the first binary may be too old for one.
    pub(crate) fn has_archive(&self) -> bool {
        self.archive.is_some()
    }

    /// The JSON of `forebay archive COMMAND TABLE`, which reads the archive without the cluster.
    pub(crate) fn read_archive(&self, command: &str, table: &str) -> Result<String, BenchError> {
        let url = self.archive.as_deref().expect("the cluster has an archive");
        let key = self
            .generated
            .as_ref()
            .map(|it| format!("--cluster-key={}/cluster-key", it.certificates()));
        let mut words = vec!["archive", command, table, "--archive", url, "--json"];
        words.extend(key.as_deref());
        output_of("forebay", &self.program, &words)
    }

    /// What all nodes have detected. They must be running.
    pub(crate) fn findings(&self) -> Result<Findings, BenchError> {
        self.findings_with(&Vec::from_iter(0..self.servers.len()))
    }

    fn findings_with(&self, running: &[usize]) -> Result<Findings, BenchError> {
        let mut findings = self.findings;
        for &node in running {
            let metrics = Metrics::read(self.servers[node].node.http)?;
            findings.corruptions += metrics.shard("damage_found_total") as u64;
            findings.comparisons += metrics.shard("digests_compared_total") as u64;
            findings.differences += metrics.shard("digests_different_total") as u64;
        }
        Ok(findings)
    }

    /// Keeps the disk images and logs, and returns their directory.
    pub(crate) fn keep(&self) -> &Path {
        self.dir.keep();
        self.dir.path()
    }
}
