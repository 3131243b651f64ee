//! Helpers for all tests of the tool: running the binary, and servers that stop on drop. `stores`
//! starts third-party stores, and `tap` observes the traffic between a coordinator and a worker.

pub(crate) mod stores;
pub(crate) mod tap;

use std::path::{Path, PathBuf};
use std::process::{Command, Output, Stdio};

use forebay_core::testing::or_soak;
pub(crate) use forebay_launcher::{OwnedChild, Process, signal, skip, wait_for};
use forebay_launcher::{procfs, require_direct, require_io_uring};

/// The tool.
pub(crate) fn program() -> &'static Path {
    Path::new(env!("CARGO_BIN_EXE_forebay-bench"))
}

/// The `forebay` binary. None, after a skip, if nodes cannot run here or it was not built.
pub(crate) fn forebay() -> Option<PathBuf> {
    let forebay = program().with_file_name("forebay");
    if !forebay.is_file() {
        skip("no `forebay` beside the tool; cargo build --workspace makes it");
        return None;
    }
    can_store().then_some(forebay)
}

/// Whether the tool can run, and write to a disk directly; skips if not.
pub(crate) fn can_store() -> bool {
    require_io_uring() && require_direct(durable_dir().path())
}

/// Waits until a run with Gets, which reports into this directory, has measured its first second.
#[track_caller]
pub(crate) fn wait_until_measured(report: &Path) {
    wait_for("the first interval", || report.join("get.hlog").exists());
}

/// Waits until a generator thread of the process has slept often, which it does only once its load has begun.
#[track_caller]
pub(crate) fn wait_until_generating(pid: u32) {
    let is_busy = |status: &str| {
        let sleeps = status.lines().find_map(|it| it.strip_prefix("voluntary_ctxt_switches:"));
        sleeps.is_some_and(|count| count.trim().parse::<u64>().unwrap() > 50)
    };
    wait_for("load", || thread_status(pid, "generator-0").is_some_and(|it| is_busy(&it)));
}

/// The kernel's status of the process's thread with this name, if it has one.
pub(crate) fn thread_status(pid: u32, name: &str) -> Option<String> {
    procfs::threads(pid, "status").find_map(|(own, status)| (own == name).then_some(status))
}

/// A directory on the disk that the build is on: the temporary one may be in memory, where nothing is
/// durable.
pub(crate) fn durable_dir() -> tempfile::TempDir {
    tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).unwrap()
}

/// The tool with the words of `args` in `dir`, to be started.
pub(crate) fn tool(args: &str, dir: &Path) -> Command {
    let mut command = Command::new(program());
    command.args(args.split_whitespace()).current_dir(dir).env("FOREBAY_BENCH_SMALL_WAL", "1");
    command
}

/// Runs the tool with the words of `args` in `dir`.
pub(crate) fn bench(args: &str, dir: &Path) -> Output {
    tool(args, dir).output().unwrap()
}

/// What it printed; it must have succeeded.
#[track_caller]
pub(crate) fn succeeds(output: &Output) -> String {
    assert!(output.status.success(), "{:?}\n{}", output.status, said(output));
    String::from_utf8_lossy(&output.stdout).into_owned()
}

/// What it said in its errors; it must have failed with `code`.
#[track_caller]
pub(crate) fn fails(output: &Output, code: i32) -> String {
    assert_eq!(output.status.code(), Some(code), "{}", said(output));
    String::from_utf8_lossy(&output.stderr).into_owned()
}

/// Both outputs, for messages.
pub(crate) fn said(output: &Output) -> String {
    let [out, err] = [&output.stdout, &output.stderr].map(|text| String::from_utf8_lossy(text));
    format!("{out}\n{err}")
}

/// The number that follows each occurrence of `label`, and the word after it.
pub(crate) fn numbers_after<'a>(text: &'a str, label: &str) -> Vec<(f64, &'a str)> {
    let number = |rest: &'a str| {
        let mut words = rest.split_whitespace();
        Some((words.next()?.parse().ok()?, words.next()?))
    };
    text.split(label).skip(1).filter_map(number).collect()
}

/// The `report.json` in `dir`.
pub(crate) fn report(dir: &Path) -> serde_json::Value {
    serde_json::from_slice(&std::fs::read(dir.join("report.json")).unwrap()).unwrap()
}

/// Starts a server of this project, and waits for its ready line.
pub(crate) fn serve(command: &mut Command) -> Process {
    let mut server = Process::start(command.stdout(Stdio::piped()).stderr(Stdio::piped())).unwrap();
    server.wait_until_ready().unwrap();
    server
}

/// A standalone `forebay dev` with this driver and further options, in `dir`. None after a skip.
pub(crate) fn dev(driver: &str, options: &str, dir: &Path) -> Option<Process> {
    let line =
        format!("dev --nodes 1 --data data --native 127.0.0.1:0 --http 127.0.0.1:0 {options}");
    let mut command = Command::new(forebay()?);
    Some(serve(
        command.args(line.split_whitespace()).env("FOREBAY_DRIVER", driver).current_dir(dir),
    ))
}

/// A floor server that only echoes. None after a skip.
pub(crate) fn floor() -> Option<Process> {
    let args = "floor --mode echo --listen 127.0.0.1:0";
    require_io_uring().then(|| serve(&mut tool(args, Path::new("."))))
}

/// The pace of a run whose speed does not matter. A closed loop keeps all cores busy, so only the soak has one.
pub(crate) fn pace() -> &'static str {
    or_soak("--rate 200", "")
}

/// A scenario with what only some stores can do, written into `dir`.
pub(crate) fn conditions_and_queries(dir: &Path) {
    let text = "records = 1000\nsort_digits = 1\nvalues = 40\nitems = [1, 5]\nconnections = 4\n\
                [mix]\nget = 40\nput = 20\nconditional_put = 20\nquery = 20\n";
    std::fs::write(dir.join("conditions.toml"), text).unwrap();
}

/// A report of [`conditions_and_queries`] in which everything succeeded.
#[track_caller]
pub(crate) fn conditions_and_queries_succeeded(json: &serde_json::Value) {
    assert_eq!(json["errors"], 0, "{json}");
    assert_eq!(json["reads_that_found_nothing"], 0);
    for kind in ["get", "put", "conditional_put", "query"] {
        assert!(json["ops"][kind]["count"].as_u64().unwrap() > 0, "{kind}: {json}");
    }
}

/// Records that are loaded, and runs of a second on them that must find every one.
pub(crate) struct Hits<'a> {
    pub(crate) records: u64,
    pub(crate) value_bytes: u64,
    /// Connections and the like.
    pub(crate) shape: &'a str,
    pub(crate) workloads: &'a [&'a str],
    /// What every run must say.
    pub(crate) says: &'a [&'a str],
}

impl Hits<'_> {
    /// Loads and runs with `bench`, which puts the store in TARGET's place, in `dir`; what the runs
    /// said.
    #[track_caller]
    pub(crate) fn are_reported(&self, bench: impl Fn(&str) -> Output, dir: &Path) -> String {
        let Hits { records, value_bytes, shape, .. } = self;
        let data = format!("--target TARGET --records {records} --value-bytes {value_bytes}");
        let loaded = succeeds(&bench(&format!("load {data}")));
        assert!(loaded.contains(&format!("loaded {records} records")), "{loaded}");
        let mut all = String::new();
        for workload in self.workloads {
            let text = succeeds(&bench(&format!(
                "run {data} --workload {workload} {shape} --duration 1 --warmup 0 \
                 --report {workload}"
            )));
            for words in self.says {
                assert!(text.contains(words), "{words} in\n{text}");
            }
            let json = report(&dir.join(workload));
            assert_eq!(json["errors"], 0, "{workload}: {json}");
            assert_eq!(json["reads_that_found_nothing"], 0, "{workload}");
            assert!(json["achieved_ops_s"].as_f64().unwrap() > 0.0, "{workload}");
            all.push_str(&text);
        }
        all
    }
}
