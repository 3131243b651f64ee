//! The binary as a process: run to its end, or serving until the test is over.

use std::fs;
use std::net::SocketAddr;
use std::ops::{Deref, DerefMut};
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::process::{Command, ExitStatus, Output, Stdio};
use std::sync::atomic::{AtomicU32, Ordering::Relaxed};
use std::time::{Duration, Instant};

use forebay_launcher::metrics::Metrics;
use forebay_launcher::{Process, free_run, port_run, procfs};

use super::{http, text};

/// Free adjacent loopback addresses, for nodes that must know each other's before they start, and restart on them.
pub fn free_addresses(count: u16) -> Vec<SocketAddr> {
    port_run(free_run(count).expect("free ports"), count).collect()
}

/// Made-up credentials, so that no process looks for real ones.
pub const AWS_KEY_ID: &str = "made-up-key";
pub const AWS_SECRET: &str = "made-up-secret";

/// The command to be tested.
pub fn command() -> Command {
    let mut command = Command::new(env!("CARGO_BIN_EXE_forebay"));
    command.env_remove("FOREBAY_NODE").env_remove("FOREBAY_CERTIFICATES");
    for (name, _) in
        std::env::vars_os().filter(|(name, _)| name.as_encoded_bytes().starts_with(b"AWS_"))
    {
        command.env_remove(name);
    }
    command.envs([("AWS_ACCESS_KEY_ID", AWS_KEY_ID), ("AWS_SECRET_ACCESS_KEY", AWS_SECRET)]);
    command
}

/// `forebay-bench`, which `cargo build --workspace` puts beside it; None with a word where it is missing.
pub fn bench() -> Option<Command> {
    let program = Path::new(env!("CARGO_BIN_EXE_forebay")).with_file_name("forebay-bench");
    if !program.is_file() {
        super::skip("no `forebay-bench`; cargo build --workspace makes it");
        return None;
    }
    Some(Command::new(program))
}

/// `forebay` as a user whom nobody gave any rights, under these limits; None with a word about what is
/// missing.
pub fn ordinary_user(limits: &str, data: &Path) -> Option<Command> {
    // Each is another one: what a user's processes lock counts together.
    static USERS: AtomicU32 = AtomicU32::new(0);
    let user = 100_000 + std::process::id() % 1_000_000 * 16 + USERS.fetch_add(1, Relaxed);
    let mut command = Command::new("setpriv");
    command.args([format!("--reuid={user}"), format!("--regid={user}")]).arg("--clear-groups");
    command.args(["--inh-caps=-all", "--bounding-set=-all", "bash", "-c"]);
    fs::set_permissions(data, fs::Permissions::from_mode(0o777)).unwrap();
    let program = env!("CARGO_BIN_EXE_forebay");
    let may =
        format!("{limits} && test -x {program} && touch {data:?}/touched && rm {data:?}/touched");
    let mut probe = Command::new("setpriv");
    if !probe.args(command.get_args()).arg(may).status().is_ok_and(|status| status.success()) {
        super::skip("no setpriv, no right to be another user, or that one may not come here");
        return None;
    }
    command.arg(format!("{limits} && exec {program} \"$@\"")).arg("bash");
    Some(command)
}

/// Runs it to its end.
pub fn forebay(args: &[&str]) -> Output {
    command().args(args).stdin(Stdio::null()).output().unwrap()
}

#[track_caller]
pub fn code(output: &Output) -> i32 {
    output.status.code().unwrap_or_else(|| panic!("{}: {}", output.status, stderr(output)))
}

pub fn stdout(output: &Output) -> String {
    String::from_utf8_lossy(&output.stdout).into_owned()
}

pub fn stderr(output: &Output) -> String {
    String::from_utf8_lossy(&output.stderr).into_owned()
}

/// It ends with this number, says these things on standard error, and nothing on standard output.
#[track_caller]
pub fn refused(args: &[&str], expected: i32, needles: &[&str]) {
    refused_with(forebay(args), expected, needles);
}

#[track_caller]
pub fn refused_with(output: Output, expected: i32, needles: &[&str]) {
    let message = stderr(&output);
    assert_eq!(code(&output), expected, "{message}");
    for needle in needles {
        assert!(message.contains(needle), "no '{needle}' in: {message}");
    }
    assert_eq!(stdout(&output), "", "results only on standard output");
}

/// A configuration file as small as a node accepts, so that checkpoints, merges and the log's ring
/// come round as often as possible.
pub fn smallest_config(file: &Path, data: &Path, shards: u16) {
    let text = format!(
        "data = {data:?}\nshards = {shards}\nnative = \"127.0.0.1:0\"\nhttp = \"127.0.0.1:0\"\n\
         memory = \"{}MiB\"\noverlay_bytes = \"8MiB\"\nlog_segment_bytes = \"16MiB\"\n\
         log_segments = 4\npin_cores = false\ncheckpoint_seconds = 1\n\
         checkpoint_log_fill_percent = 20\ncheckpoint_overlay_fill_percent = 30\n",
        32 * shards
    );
    fs::write(file, text).unwrap();
}

/// A serving node. Killed with its test.
pub struct Node {
    process: Process,
    /// From the start of the process until it served.
    pub started_in: Duration,
}

impl Deref for Node {
    type Target = Process;

    fn deref(&self) -> &Process {
        &self.process
    }
}

impl DerefMut for Node {
    fn deref_mut(&mut self) -> &mut Process {
        &mut self.process
    }
}

impl Node {
    /// `dev` with one node on `data` at any port.
    pub fn dev_command(data: &Path, more: &[&str]) -> Command {
        let mut command = command();
        command.arg("dev").arg("--data").arg(data).args(["--native", "127.0.0.1:0"]);
        command.args(["--nodes", "1", "--memory", "64MiB", "--log", "64MiB"]).args(more);
        // The API's MemDS server would show in the node's connections and requests.
        command.args(["--dynamodb", "off"]);
        if !more.contains(&"--http") {
            command.args(["--http", "127.0.0.1:0"]);
        }
        piped(&mut command);
        command
    }

    pub fn dev(data: &Path, more: &[&str]) -> Node {
        Node::spawn(Node::dev_command(data, more))
    }

    /// `node` with a configuration file.
    pub fn configured(file: &Path) -> Node {
        Node::spawn(Node::configured_command(command(), file))
    }

    /// The same of any program.
    pub fn configured_command(mut program: Command, file: &Path) -> Command {
        program.arg("node").arg("--config").arg(file);
        piped(&mut program);
        program
    }

    /// Waits until it serves.
    pub fn spawn(command: Command) -> Node {
        Node::try_spawn(command).unwrap_or_else(|(status, errors)| panic!("{status}: {errors}"))
    }

    /// The same, or how it ended and what it said.
    pub fn try_spawn(mut command: Command) -> Result<Node, (ExitStatus, String)> {
        let begun = Instant::now();
        let mut process = Process::start(&mut command).unwrap();
        if let Err(line) = process.wait_until_ready() {
            let (status, _, log) = process.end();
            return Err((status, format!("'{line}' {log}")));
        }
        Ok(Node { process, started_in: begun.elapsed() })
    }

    /// What `/status` says.
    pub fn status(&self) -> serde_json::Value {
        serde_json::from_str(&http::get(self.http(), "/status").body).unwrap()
    }

    /// The value of a metric with these labels (as written, such as `{shard="0"}`).
    pub fn metric(&self, name: &str) -> u64 {
        let metrics = self.metrics();
        metrics.series(name).unwrap_or_else(|| panic!("no {name} in {metrics:#?}")) as u64
    }

    pub fn metrics(&self) -> Metrics {
        Metrics::read(self.http()).unwrap()
    }

    /// Waits for the exit, and returns its status, the rest of standard output, and the log.
    pub fn end(self) -> (ExitStatus, String, String) {
        self.process.end()
    }

    /// SIGTERM, and a clean end.
    pub fn stop(self) -> String {
        self.signal("TERM");
        self.ended_well()
    }

    /// It ends cleanly, as it was told to; what it said.
    pub fn ended_well(self) -> String {
        let (status, rest, errors) = self.end();
        assert_eq!(status.code(), Some(0), "{errors}");
        assert!(!errors.contains("although the other nodes are not ready"), "{errors}");
        assert_eq!(rest, "", "one line on standard output");
        errors
    }
}

pub fn piped(command: &mut Command) {
    command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped());
}

/// Files of the data directory that hold data, for a look at what a test used.
pub fn log_path(data: &Path, shard: u16) -> PathBuf {
    data.join(format!("shard-{shard}/log"))
}

/// A field of shard 0's `superblock` or `marks`, as `forebay inspect` shows it; 0 if it is not shown. Both are stored
/// in two slots, and the higher value is the newer one.
pub fn inspect_field(data: &Path, subject: &str, field: &str) -> u64 {
    let shown = stdout(&forebay(&["inspect", subject, text(data)]));
    let values =
        shown.lines().filter_map(|it| it.trim().strip_prefix(field)?.split_whitespace().next());
    values.map(|value| value.parse::<u64>().unwrap()).max().unwrap_or(0)
}

/// CPU time that the process's threads have taken, in seconds. Exact, where ticks miss short turns.
pub fn cpu_seconds(pid: u32) -> f64 {
    procfs::cpu_nanos([pid], "") as f64 / 1e9
}
