//! The binary as a process: run to its end, or serving until the test is over.

use std::fs;
use std::io::{BufRead, BufReader, Read};
use std::net::SocketAddr;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::process::{Command, ExitStatus, Output, Stdio};
use std::sync::atomic::{AtomicU32, Ordering::Relaxed};
use std::sync::{Arc, Mutex};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use forebay_launcher::{OwnedChild, ReadyLine, free_run, port_run};

use super::{http, text};

/// How long a node may take to end after a signal.
const END: Duration = Duration::from_secs(30);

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
    child: OwnedChild,
    ready: ReadyLine,
    errors: Option<JoinHandle<String>>,
    said: Arc<Mutex<Vec<u8>>>,
    /// From the start of the process until it served.
    pub started_in: Duration,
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
        let mut child = command.spawn().unwrap();
        // Read all along, so that nothing of it is missing; it may go elsewhere.
        let pipe = child.stderr.take();
        let said = Arc::new(Mutex::new(Vec::new()));
        let heard = Arc::clone(&said);
        let errors = std::thread::spawn(move || {
            let lines = pipe.map(BufReader::new).into_iter().flat_map(|pipe| pipe.split(b'\n'));
            for line in lines.map_while(Result::ok) {
                heard.lock().unwrap().extend(line.into_iter().chain([b'\n']));
            }
            String::from_utf8_lossy(&heard.lock().unwrap()).into_owned()
        });
        let ready = match ReadyLine::read(child.stdout.as_mut().unwrap()) {
            Ok(ready) => ready,
            Err(line) => {
                let status = child.wait().unwrap();
                return Err((status, format!("'{line}' {}", errors.join().unwrap())));
            }
        };
        let child = OwnedChild(child);
        Ok(Node { child, ready, errors: Some(errors), said, started_in: begun.elapsed() })
    }

    pub fn pid(&self) -> u32 {
        self.child.0.id()
    }

    pub fn ready_line(&self) -> &str {
        self.ready.as_str()
    }

    /// The value of `name=` on the ready line.
    pub fn value(&self, name: &str) -> &str {
        self.ready.value(name).unwrap_or_else(|| panic!("no {name} in: {}", self.ready_line()))
    }

    /// Where shard 0 listens.
    pub fn native(&self) -> SocketAddr {
        self.value("native").parse().unwrap()
    }

    /// Where the operator's HTTP listens.
    pub fn http(&self) -> SocketAddr {
        self.value("http").parse().unwrap()
    }

    /// What it has written to standard error until now.
    pub fn said(&self) -> String {
        String::from_utf8_lossy(&self.said.lock().unwrap()).into_owned()
    }

    /// What `/status` says.
    pub fn status(&self) -> serde_json::Value {
        serde_json::from_str(&http::get(self.http(), "/status").body).unwrap()
    }

    /// The value of a metric with these labels (as written, such as `{shard="0"}`).
    pub fn metric(&self, name: &str) -> u64 {
        let text = http::get(self.http(), "/metrics").body;
        let mut lines = text.lines().filter_map(|line| line.strip_prefix(name)?.strip_prefix(' '));
        let value = lines.next().unwrap_or_else(|| panic!("no {name} in:\n{text}"));
        value.parse::<f64>().unwrap() as u64
    }

    pub fn signal(&self, name: &str) {
        forebay_launcher::signal(&self.child.0, name);
    }

    /// SIGKILL, without waiting.
    pub fn kill(&mut self) {
        self.child.0.kill().unwrap();
    }

    /// Waits for the end; how it ended, what else it printed on standard output, and its errors.
    pub fn end(mut self) -> (ExitStatus, String, String) {
        let deadline = Instant::now() + END;
        let status = loop {
            if let Some(status) = self.child.0.try_wait().unwrap() {
                break status;
            }
            assert!(Instant::now() < deadline, "it does not end");
            std::thread::sleep(Duration::from_millis(2));
        };
        let mut rest = String::new();
        self.child.0.stdout.take().unwrap().read_to_string(&mut rest).unwrap();
        let errors = self.errors.take().unwrap().join().unwrap();
        (status, rest, errors)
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

impl Drop for Node {
    fn drop(&mut self) {
        self.child.kill();
        if std::thread::panicking()
            && let Some(errors) = self.errors.take()
        {
            eprintln!("the node said: {}", errors.join().unwrap_or_default());
        }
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
    let threads = fs::read_dir(format!("/proc/{pid}/task")).unwrap();
    let nanos = threads.map(|thread| {
        let stat = fs::read_to_string(thread.unwrap().path().join("schedstat"));
        // One may have ended in between.
        let ran = stat.ok().and_then(|stat| stat.split(' ').next()?.parse::<u64>().ok());
        ran.unwrap_or(0)
    });
    nanos.sum::<u64>() as f64 / 1e9
}
