//! A cluster's addresses, configuration files and set-up commands.
//!
//! ```text
//!   Shape ─► Plan ─► forebay certs … ─► forebay node --config …, for each node ─► forebay admin init …
//! ```
//!
//! The caller turns the commands into [`crate::Process`]es: a benchmark pins them to cores,
//! and a game day starts them in namespaces. A node is known by its *place*, its index in the plan.
//!
//! The plan itself writes only keys that every release knows, because a node may run any of them.

use std::io;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};

use crate::ports::free_run;
use crate::relay::Relay;

/// The roles that [`Shape::has_roles`] adds, in the order of their ports.
const ROLES: [&str; 3] = ["router", "memds", "gac"];

/// Shards per node in tests and game days: `FOREBAY_SHARDS`, or else two. The error is a message for the user.
pub fn shards_per_node() -> Result<u16, String> {
    let Some(text) = std::env::var_os("FOREBAY_SHARDS") else { return Ok(2) };
    match text.to_str().map(str::parse) {
        Some(Ok(shards @ 1..=16)) => Ok(shards),
        _ => Err(format!("FOREBAY_SHARDS is {text:?}; expected a number from 1 to 16")),
    }
}

/// What a cluster is made of.
#[derive(Clone, Debug, Default)]
pub struct Shape {
    /// For each node, the number of its shards.
    pub shards: Vec<u16>,
    /// Of each node. None: 32 MiB for each shard, and at least 64 MiB.
    pub memory_mib: Option<u64>,
    /// Links and clients use TLS.
    pub tls: bool,
    /// Links run through a [`Relay`]. Not with `tls`.
    pub relayed: bool,
    /// Each node runs a router, a MemDS server and a GAC server, on the ports after its shards'.
    pub has_roles: bool,
    /// Further lines of each node's configuration, above its sections.
    pub lines: String,
    /// Further sections of each node's configuration.
    pub sections: String,
}

/// What a node accepts from clients and peers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Speaks {
    /// No TLS.
    PlainText,
    /// TLS, and plain text as well.
    Both,
    /// Only TLS.
    Tls,
}

/// The layout of a cluster that a test or a benchmark starts. The vectors are indexed by place, and a change shows in a node's next [`Plan::config`].
#[derive(Debug)]
pub struct Plan {
    /// What it was made from.
    pub shape: Shape,
    /// Where shard 0 listens for clients.
    pub natives: Vec<SocketAddr>,
    /// Where shard 0 listens for peers.
    pub peers: Vec<SocketAddr>,
    /// Where the operator's HTTP listens.
    pub https: Vec<SocketAddr>,
    /// At first each node has its own.
    pub zones: Vec<u16>,
    /// At first as in the shape.
    pub speak: Vec<Speaks>,
    /// Operators and clients show certificates.
    pub shows_certificates: bool,
    certificates: PathBuf,
    /// With the address that each node advertises.
    relay: Option<(Relay, Vec<SocketAddr>)>,
}

impl Plan {
    /// Reserves loopback ports, and starts the relay. Certificates go below `dir`.
    pub fn new(dir: &Path, shape: Shape) -> io::Result<Plan> {
        let reserve = |ports: &dyn Fn(u16) -> u16| -> io::Result<Vec<_>> {
            shape.shards.iter().map(|shards| free_run(ports(*shards))).collect()
        };
        let roles = if shape.has_roles { ROLES.len() as u16 } else { 0 };
        let peers = reserve(&|shards| shards)?;
        Ok(Plan {
            natives: reserve(&|shards| shards + roles)?,
            https: reserve(&|_| 1)?,
            zones: (0..peers.len() as u16).collect(),
            speak: vec![if shape.tls { Speaks::Tls } else { Speaks::PlainText }; peers.len()],
            shows_certificates: shape.tls,
            certificates: dir.join("certificates"),
            relay: shape.relayed.then(|| Relay::of_peers(&peers, &shape.shards)).transpose()?,
            peers,
            shape,
        })
    }

    /// The configuration of a node with this data directory and certificate name. `more` continues the `[cluster]`
    /// section, and may add others. Unless the node's own lines say otherwise, a lost node is rebuilt without a delay,
    /// and load splits no partition.
    pub fn config(&self, place: usize, data: &Path, name: &str, more: &str) -> String {
        let Shape { lines, sections, .. } = &self.shape;
        let (native, shards) = (self.natives[place], self.shape.shards[place]);
        let memory_mib = self.shape.memory_mib.unwrap_or(32 * u64::from(shards.max(2)));
        let security = match self.speak[place] {
            Speaks::PlainText => "insecure = true\n".to_owned(),
            Speaks::Both => tls_section(&self.certificates, name) + "plain_text = true\n",
            Speaks::Tls => tls_section(&self.certificates, name),
        };
        let unless_set = |key: &str, value: &str| {
            let is_set = [lines.as_str(), more, sections].iter().any(|it| it.contains(key));
            if is_set { String::new() } else { format!("{key} = {value}\n") }
        };
        let (splits, delay) =
            (unless_set("split_by_load", "false"), unless_set("rebuild_after_seconds", "0"));
        let mut text = format!(
            "data = {data:?}\nshards = {shards}\nnative = \"{native}\"\nhttp = \"{}\"\n\
             memory = \"{memory_mib}MiB\"\npin_cores = false\n{splits}{lines}{security}\
             [cluster]\npeer = \"{}\"\naz = {}\n{delay}",
            self.https[place], self.peers[place], self.zones[place]
        );
        if let Some((_, advertised)) = &self.relay {
            text += &format!("advertise = \"{}\"\n", advertised[place]);
        }
        text += more;
        if self.shape.has_roles {
            for (role, port) in ROLES.into_iter().zip(native.port() + shards..) {
                text += &format!("[{role}]\nnative = \"{}:{port}\"\n", native.ip());
            }
        }
        text + sections
    }

    /// The arguments of `forebay` for an `admin` command, with certificates if the nodes require them.
    pub fn admin_words(&self, words: &[&str]) -> Vec<String> {
        let mut all = vec!["admin".to_owned()];
        if self.shows_certificates {
            all.extend(["--certificates".to_owned(), self.certificates.display().to_string()]);
        }
        all.extend(words.iter().map(|word| (*word).to_owned()));
        all
    }

    /// The arguments of `forebay` that make a cluster of the first `count` nodes.
    pub fn init_words(&self, count: usize) -> Vec<String> {
        let natives = self.natives.iter().take(count).map(SocketAddr::to_string);
        self.admin_words(&["init"]).into_iter().chain(natives).collect()
    }

    /// The directory for `forebay certs`.
    pub fn certificates(&self) -> PathBuf {
        self.certificates.clone()
    }

    /// The relay between the nodes, whose parties are their places.
    ///
    /// # Panics
    ///
    /// Unless the shape is `relayed`.
    pub fn relay(&self) -> &Relay {
        &self.relay.as_ref().expect("the shape has a relay").0
    }
}

/// The `[tls]` section for the certificate that `forebay certs` has made for `name`.
pub fn tls_section(directory: &Path, name: &str) -> String {
    let files = [&format!("{name}.pem"), &format!("{name}.key"), "authority.pem"];
    let [certificate, key, authority] = files.map(|file| directory.join(file));
    format!("[tls]\ncertificate = {certificate:?}\nkey = {key:?}\nauthority = {authority:?}\n")
}

/// The configuration of a MemDS server for these nodes, or of a router for these MemDS servers.
pub fn role_config(role: &str, upstream: &[SocketAddr], [native, http]: [SocketAddr; 2]) -> String {
    let key = if role == "memds" { "nodes" } else { "memds" };
    let upstream = Vec::from_iter(upstream.iter().map(SocketAddr::to_string));
    format!("role = {role:?}\n{key} = {upstream:?}\nnative = \"{native}\"\nhttp = \"{http}\"\n")
}

/// The file that `forebay generate cluster` has written into `folder`, changed to run there, beside other nodes.
pub fn generated_config(folder: &Path, data: &Path) -> io::Result<String> {
    let text = std::fs::read_to_string(folder.join("forebay.toml"))?;
    Ok(format!("pin_cores = false\n{text}")
        .replace("/etc/forebay", &folder.to_string_lossy())
        .replace("/var/lib/forebay", &data.to_string_lossy())
        .replace("threads = \"auto\"", "threads = 1"))
}
