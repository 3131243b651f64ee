//! Clusters of real processes: nodes that are started together, made one cluster by the operator's own
//! commands, killed, started again, and asked what they know.
//!
//! ```text
//!   Layout::of(3).secured().start(dir)        DIR/node-0.toml, DIR/data-0        node 0
//!        │                                    DIR/node-1.toml, DIR/data-1        node 1   …
//!        ▼                                    DIR/certificates                   if secured
//!   Nodes ── init ──► one cluster ── kill, restart, signal ──► members, leader, wait_until_whole
//! ```
//!
//! A node is known by its *place*: its number here, and the place in the cluster that it was made with.

use std::collections::BTreeMap;
use std::io::{Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::ops::{Deref, DerefMut};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use forebay_core::message::{ArchivedAdminReply, ArchivedErrorReply, Kind};
use forebay_core::testing::or_soak;
use forebay_core::version::ClusterVersion;
use forebay_launcher::cluster::{Plan, Shape, shards_per_node};
pub use forebay_launcher::cluster::{Speaks, tls_section};
use forebay_launcher::poll;
pub use forebay_launcher::{PATIENCE, wait_for};
use forebay_net::admin::{AdminAnswer, AdminCommand};
use forebay_net::client::{Client, ClientConfig};
use forebay_net::frame::Inbox;
use forebay_net::machine::SendBuf;
use forebay_net::tls::ClientTls;

use super::process::{Node, code, command, forebay, free_addresses, stderr, stdout};
use super::text;

/// The shortest time between two polls.
const PAUSE: Duration = Duration::from_millis(20);

/// The members of each group that answer: the place of the node, and what its shard says.
pub type Members = BTreeMap<u64, Vec<(usize, serde_json::Value)>>;

/// How nodes are set up.
#[derive(Clone, Debug, Default)]
pub struct Layout {
    shape: Shape,
    waits: bool,
    balances: bool,
    first_shards: Option<Vec<u16>>,
    drives: Vec<Vec<PathBuf>>,
    program: Program,
    errors: Option<fn(usize) -> Stdio>,
}

/// What a node runs, or an operator: another `forebay` than the one under test, where there is a path.
pub type Program = Option<PathBuf>;

fn run(program: &Program) -> Command {
    program.as_ref().map_or_else(command, Command::new)
}

impl Layout {
    /// So many nodes, each in an AZ of its own, that speak plain text. Each has two shards, or `FOREBAY_SHARDS`.
    pub fn of(count: usize) -> Layout {
        Layout::with_shards(&vec![shards_per_node().unwrap(); count])
    }

    /// The same, of nodes with so many shards each.
    pub fn with_shards(shards: &[u16]) -> Layout {
        Layout { shape: Shape { shards: shards.to_vec(), ..Shape::default() }, ..Layout::default() }
    }

    /// The nodes start with fewer shards, and keep the ports for the others.
    pub fn starting_with(mut self, shards: &[u16]) -> Layout {
        self.first_shards = Some(shards.to_vec());
        self
    }

    /// Nodes and clients speak TLS.
    pub fn secured(mut self) -> Layout {
        self.shape.tls = true;
        self
    }

    /// Each node runs a router, a MemDS server and a GAC server, at the ports after its shards'.
    pub fn with_roles(mut self) -> Layout {
        self.shape.has_roles = true;
        self
    }

    /// Links run through a relay, which can break them.
    pub fn relayed(mut self) -> Layout {
        self.shape.relayed = true;
        self
    }

    /// A node that is told to stop waits until the others can do without it, as it does for everybody who does not
    /// say otherwise. Without this it goes at once, because most tests end nodes in any order.
    pub fn waits_at_stop(mut self) -> Layout {
        self.waits = true;
        self
    }

    /// Members and leads are spread over the nodes without being asked, as they are for everybody who does not say
    /// otherwise. Without this they stay where they are, because most tests look for them there.
    pub fn balances(mut self) -> Layout {
        self.balances = true;
        self
    }

    /// The first nodes have these data directories instead of one each.
    pub fn drives(mut self, drives: Vec<Vec<PathBuf>>) -> Layout {
        self.drives = drives;
        self
    }

    /// Further lines of every node's configuration, above its sections.
    pub fn lines(mut self, lines: &str) -> Layout {
        self.shape.lines.push_str(lines);
        self
    }

    /// Further sections of every node's configuration.
    pub fn sections(mut self, sections: &str) -> Layout {
        self.shape.sections.push_str(sections);
        self
    }

    /// Nodes and operator begin with this program.
    pub fn program(mut self, program: &Path) -> Layout {
        self.program = Some(program.to_owned());
        self
    }

    /// Where each node's standard error goes, by its place. What it says there is not known.
    pub fn errors(mut self, errors: fn(usize) -> Stdio) -> Layout {
        self.errors = Some(errors);
        self
    }

    /// Running, and in no cluster yet.
    pub fn start(self, dir: &Path) -> Nodes {
        let mut nodes = self.prepare(dir);
        (0..nodes.running.len()).for_each(|place| nodes.restart(place));
        nodes
    }

    /// Chooses the addresses and makes the certificates, but starts no node.
    pub fn prepare(mut self, dir: &Path) -> Nodes {
        // A shard writes its whole WAL at its first start, and reads it at every other. It also touches all of its page
        // cache, which is the memory that the overlay leaves. The soak, and a test that chooses its WAL, keep
        // the default overlay.
        if !self.shape.lines.contains("log_segments") {
            self.shape.lines.push_str("log_segments = 4\n");
            if or_soak(self.program.is_none(), false) {
                self.shape.lines.push_str("overlay_bytes = \"24MiB\"\n");
            }
        }
        let mut plan = Plan::new(dir, self.shape.clone()).expect("free ports");
        if let Some(shards) = self.first_shards.take() {
            plan.shape.shards = shards;
        }
        let names: Vec<String> = (0..plan.natives.len()).map(certificate_name).collect();
        if self.shape.tls {
            make_certificates(
                &plan.certificates(),
                &Vec::from_iter(names.iter().map(String::as_str)),
            );
        }
        Nodes {
            dir: dir.to_owned(),
            running: names.iter().map(|_| None).collect(),
            plan,
            programs: vec![self.program.clone(); names.len()],
            own_sections: vec![String::new(); names.len()],
            arguments: Vec::new(),
            operator: self.program.clone(),
            layout: self,
        }
    }
}

/// The name in a node's certificate: `a` for the first.
pub fn certificate_name(place: usize) -> String {
    char::from(b'a' + u8::try_from(place).expect("few nodes")).to_string()
}

/// `forebay certs`.
pub fn make_certificates(directory: &Path, names: &[&str]) {
    let mut args = vec!["certs", text(directory), "--host", "127.0.0.1"];
    args.extend(names);
    let output = forebay(&args);
    assert_eq!(code(&output), 0, "{}", stderr(&output));
}

/// A client that shows the certificate in this directory.
pub fn client_secured(certificates: &Path) -> ClientConfig {
    let tls = ClientTls::in_directory(certificates).expect("`forebay certs` made them");
    ClientConfig { tls: Some(tls), ..ClientConfig::default() }
}

/// These settings, for a client that waits for a slow node.
pub fn patient(config: ClientConfig) -> ClientConfig {
    ClientConfig {
        request_timeout: PATIENCE,
        connect_timeout: PATIENCE,
        silence_max: PATIENCE,
        ..config
    }
}

/// Nodes, each in a process of its own. They end with their test. Their addresses and settings are in the [`Plan`].
pub struct Nodes {
    dir: PathBuf,
    layout: Layout,
    running: Vec<Option<Node>>,
    plan: Plan,
    /// What each node is started with.
    pub programs: Vec<Program>,
    /// Further sections of each node's configuration, for its next start.
    pub own_sections: Vec<String>,
    /// Further arguments for those that are started from here on.
    pub arguments: Vec<&'static str>,
    /// What gives the operator's commands.
    pub operator: Program,
}

impl Deref for Nodes {
    type Target = Plan;

    fn deref(&self) -> &Plan {
        &self.plan
    }
}

impl DerefMut for Nodes {
    fn deref_mut(&mut self) -> &mut Plan {
        &mut self.plan
    }
}

impl Nodes {
    /// So many plain ones, running, and in no cluster yet.
    pub fn start(dir: &Path, count: usize) -> Nodes {
        Layout::of(count).start(dir)
    }

    /// Where a node listens for the others.
    pub fn peer(&self, place: usize) -> SocketAddr {
        self.peers[place]
    }

    /// The node that has a shard at this client address.
    pub fn place_of(&self, at: SocketAddr) -> Option<usize> {
        let mut nodes = self.natives.iter().zip(&self.shape.shards);
        nodes.position(|(first, shards)| (first.port()..first.port() + shards).contains(&at.port()))
    }

    /// The node's data directory.
    pub fn data_dir(&self, place: usize) -> PathBuf {
        self.dir.join(format!("data-{place}"))
    }

    /// The format of the node's data directory.
    pub fn format(&self, place: usize) -> ClusterVersion {
        let file = std::fs::read_to_string(self.data_dir(place).join("node.toml")).unwrap();
        let file: toml::Table = file.parse().unwrap();
        file["format"].clone().try_into().expect("a number")
    }

    /// Starts a node that does not run, with the certificate of this name.
    pub fn start_as(&mut self, place: usize, name: &str) {
        let started = self.try_start_as(place, name);
        started.unwrap_or_else(|(status, errors)| panic!("{status}: {errors}"));
    }

    /// The same, or how it ended and what it said.
    pub fn try_start_as(
        &mut self,
        place: usize,
        name: &str,
    ) -> Result<(), (std::process::ExitStatus, String)> {
        assert!(self.running[place].is_none(), "node {place} runs");
        let mut more = String::new();
        let lines = [
            (self.layout.waits, "stop_wait_seconds", "0"),
            (self.layout.balances, "balance", "false"),
        ];
        for (is_on, key, off) in lines {
            if !is_on {
                more.push_str(&format!("{key} = {off}\n"));
            }
        }
        more.push_str(&self.own_sections[place]);
        let file = self.dir.join(format!("node-{place}.toml"));
        let mut config = self.config(place, &self.data_dir(place), name, &more);
        if let Some(drives) = self.layout.drives.get(place) {
            config =
                config.replacen(&format!("{:?}", self.data_dir(place)), &format!("{drives:?}"), 1);
        }
        std::fs::write(&file, config).unwrap();
        let mut command = Node::configured_command(run(&self.programs[place]), &file);
        command.args(&self.arguments);
        if let Some(errors) = self.layout.errors {
            command.stderr(errors(place));
        }
        self.running[place] = Some(Node::try_spawn(command)?);
        Ok(())
    }

    /// Starts a node that does not run, as it was.
    pub fn restart(&mut self, place: usize) {
        self.start_as(place, &certificate_name(place));
    }

    /// Starts a node that does not run at other addresses than before.
    pub fn restart_elsewhere(&mut self, place: usize) {
        let shards = self.shape.shards[place];
        [self.natives[place], self.peers[place]] = [(); 2].map(|()| free_addresses(shards)[0]);
        self.restart(place);
    }

    /// SIGKILL, and waits for the end.
    pub fn kill(&mut self, place: usize) {
        drop(self.take(place));
    }

    /// SIGTERM, which must end it well.
    pub fn end(&mut self, place: usize) {
        self.take(place).stop();
    }

    /// Starts a node that is to end by itself: the number of its end, and what it said.
    pub fn start_to_end(&mut self, place: usize) -> (i32, String) {
        assert!(self.running[place].is_none(), "node {place} runs");
        let file = self.dir.join(format!("node-{place}.toml"));
        let command = Node::configured_command(command(), &file);
        let (status, said) = match Node::try_spawn(command) {
            Ok(node) => {
                let (status, _, said) = node.end();
                (status, said)
            }
            Err(ended) => ended,
        };
        (status.code().expect("it ends by itself"), said)
    }

    /// The node's process, to be ended in another way.
    pub fn take(&mut self, place: usize) -> Node {
        self.running[place].take().expect("it runs")
    }

    /// SIGTERM to all that run, which must end well; what each of them said.
    pub fn stop(self) -> Vec<(usize, String)> {
        self.running.iter().flatten().for_each(|node| node.signal("TERM"));
        let running = self.running.into_iter().enumerate();
        running.filter_map(|(place, node)| Some((place, node?.ended_well()))).collect()
    }

    /// Whether the node's process runs.
    pub fn runs(&self, place: usize) -> bool {
        self.running.get(place).is_some_and(Option::is_some)
    }

    /// A node that runs.
    pub fn node(&self, place: usize) -> &Node {
        self.running[place].as_ref().expect("it runs")
    }

    /// `forebay admin` with these words, and certificates where they are needed.
    pub fn admin(&self, words: &[&str]) -> std::process::Output {
        run(&self.operator).args(self.admin_words(words)).stdin(Stdio::null()).output().unwrap()
    }

    /// Makes a cluster of the first so many.
    pub fn init(&self, count: usize) {
        let output = run(&self.operator).args(self.init_words(count)).output().unwrap();
        assert_eq!(code(&output), 0, "{}", stderr(&output));
        assert!(stdout(&output).contains(&format!("of {count} nodes")), "{}", stdout(&output));
    }

    fn client_config(&self) -> ClientConfig {
        match self.shows_certificates {
            true => client_secured(&self.certificates()),
            false => ClientConfig::default(),
        }
    }

    /// A client of the nodes at these places.
    pub async fn connect_to(&self, places: std::ops::Range<usize>) -> Client {
        let config = self.client_config();
        Client::connect(&self.natives[places], config).await.expect("a node answers")
    }

    /// A client of them all that gives up nobody who is merely slow.
    pub async fn connect_patiently(&self) -> Client {
        let config = patient(self.client_config());
        Client::connect(&self.natives[..], config).await.expect("a node answers")
    }

    /// A client of them all.
    pub async fn connect(&self) -> Client {
        self.connect_to(0..self.natives.len()).await
    }

    /// Every member that answers, as a node that runs finds them.
    pub fn members(&self) -> Members {
        let up = self.running.iter().position(Option::is_some).expect("one runs");
        let (asked, native) = (Instant::now(), self.natives[up].to_string());
        let output = loop {
            let output = self.admin(&["groups", "--node", &native, "--json"]);
            if code(&output) == 0 {
                break output;
            }
            // A shard that has forgotten something begins again.
            assert!(asked.elapsed() < PATIENCE, "{}", stderr(&output));
            std::thread::sleep(PAUSE);
        };
        let found: Vec<(SocketAddr, serde_json::Value)> =
            serde_json::from_str(&stdout(&output)).unwrap();
        let mut groups = Members::new();
        for (at, member) in found {
            let place = self.place_of(at).expect("it is ours");
            groups.entry(member["group"].as_u64().unwrap()).or_default().push((place, member));
        }
        groups
    }

    /// Looks until `check` finds what it looks for in the members of all groups.
    pub fn wait_for<T>(&self, what: &str, mut check: impl FnMut(&Members) -> Option<T>) -> T {
        let mut groups = Members::new();
        let found = poll(PATIENCE, PAUSE, || {
            groups = self.members();
            check(&groups)
        });
        found.unwrap_or_else(|| panic!("not {what}: {groups:#?}"))
    }

    /// Waits until `is_so` of every group, as its leader describes it; how long that took.
    pub fn wait_until(&self, what: &str, is_so: impl Fn(&serde_json::Value) -> bool) -> Duration {
        let begun = Instant::now();
        self.wait_for(what, |groups| {
            let so = |members: &Vec<(usize, serde_json::Value)>| {
                members.iter().any(|(_, member)| member["lease"] == true && is_so(member))
            };
            groups.values().all(so).then(|| begun.elapsed())
        })
    }

    /// Waits until every group has three members that run and say so themselves (one of a new table
    /// may not have begun yet), of which so many keep the state.
    pub fn wait_until_whole(&self, storage: usize) -> Duration {
        let begun = Instant::now();
        let whole = |found: &Vec<(usize, serde_json::Value)>| {
            let leader = found.iter().find(|(_, member)| member["lease"] == true);
            let members = leader.map(|(_, leader)| members_of(leader)).unwrap_or_default();
            let kept = members.iter().filter(|(_, keeps)| keeps == "storage").count();
            let is_here = |at: usize| self.runs(at) && found.iter().any(|(place, _)| *place == at);
            members.len() == 3 && kept >= storage && members.iter().all(|(at, _)| is_here(*at))
        };
        self.wait_for("whole", |groups| groups.values().all(whole).then(|| begun.elapsed()))
    }

    /// Waits until three members of every group have applied the same slot.
    pub fn wait_until_equal(&self) {
        self.wait_for("equal", |groups| {
            let slots = |members: &[(usize, serde_json::Value)]| -> Vec<u64> {
                let slots = members.iter().map(|(_, member)| member["applied_slot"].as_u64());
                slots.map(Option::unwrap).collect()
            };
            let equal = |slots: Vec<u64>| slots.len() == 3 && slots.iter().all(|s| *s == slots[0]);
            groups.values().all(|members| equal(slots(members))).then_some(())
        });
    }

    /// Who leads the first group of `table`, and its ballot.
    pub fn lead(&self, table: &str) -> (usize, u64) {
        self.wait_for("led", |groups| {
            let mut all = groups.values().flatten();
            let leads = all.find(|(_, member)| member["table"] == table && leads(member));
            leads.map(|(place, member)| (*place, member["ballot"].as_u64().unwrap()))
        })
    }

    /// How often a member has become leader of any group, over all nodes that run.
    pub fn elections(&self) -> u64 {
        let running = (0..self.running.len()).filter(|place| self.runs(*place));
        running.map(|place| metric(self, place, "leads_won_total")).sum()
    }

    /// A node that leads some group of `table`, and serves.
    pub fn leader(&self, table: &str) -> usize {
        self.lead(table).0
    }
}

/// An operator's command, as any program may send it.
pub fn ask(at: SocketAddr, command: &AdminCommand) -> AdminAnswer {
    let stream = TcpStream::connect(at).expect("the node listens");
    ask_on(stream, command).expect("it is no error")
}

/// The same on an open connection; the error is the server's message.
pub fn ask_on(
    mut stream: impl Read + Write,
    command: &AdminCommand,
) -> Result<AdminAnswer, String> {
    let mut out = SendBuf::new();
    command.append_to(&mut out, 1);
    stream.write_all(&out).expect("it is sent");
    let (mut inbox, mut bytes, mut answer) = (Inbox::default(), vec![0; 64 * 1024], None);
    while answer.is_none() {
        let read = super::read_some(&mut stream, &mut bytes).expect("it is answered");
        assert!(read > 0, "the server closed the connection");
        let received = inbox.receive(&bytes[..read], |frame| {
            answer = Some(if frame.kind == Kind::AdminReply as u16 {
                let reply = frame.message::<ArchivedAdminReply<'_>>().expect("an archive");
                Ok(serde_json::from_slice(&reply.answer).expect("an answer"))
            } else {
                let error = frame.message::<ArchivedErrorReply<'_>>();
                let error = error.filter(|_| frame.kind == Kind::ErrorReply as u16);
                Err(error.map_or("another shard leads", |error| error.message.get()).to_owned())
            });
        });
        received.expect("whole frames");
    }
    answer.expect("the loop ended")
}

/// Whether this member leads, and serves.
pub fn leads(member: &serde_json::Value) -> bool {
    member["role"] == "leading" && member["lease"] == true
}

/// A metric of a node, summed over its shards.
pub fn metric(nodes: &Nodes, place: usize, name: &str) -> u64 {
    let series = |shard| format!("forebay_shard_{name}{{shard=\"{shard}\"}}");
    (0..nodes.shape.shards[place]).map(|shard| nodes.node(place).metric(&series(shard))).sum()
}

/// Waits until a checkpoint of a node's shard 0 has all applied writes of a partition with at least `items` items.
pub fn wait_for_checkpoint(nodes: &Nodes, place: usize, items: u64) {
    wait_for("in a checkpoint", || {
        let status = nodes.node(place).status();
        status["shards"][0]["partitions"].as_array().unwrap().iter().any(|partition| {
            partition["items"].as_u64() >= Some(items)
                && partition["checkpoint_slot"] == partition["applied_slot"]
        })
    });
}

/// The members of a group by its leader: the places of their nodes in the cluster, and what they keep.
pub fn members_of(leader: &serde_json::Value) -> Vec<(usize, String)> {
    let members = leader["members"].as_array().unwrap().iter();
    let member = |member: &serde_json::Value| {
        (member[0].as_u64().unwrap() as usize / 256, member[2].as_str().unwrap().to_owned())
    };
    members.map(member).collect()
}
