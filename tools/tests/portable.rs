//! `dev` where io_uring or O_DIRECT is missing, and `dev --ephemeral`.

use std::fs;
use std::net::{TcpListener, TcpStream};
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::Duration;

use forebay_launcher::wait_for;
use forebay_net::ring::testing::{require_direct, require_io_uring, skip};
use forebay_storage::directory::{DirectoryError, check_direct_io};
use tempfile::TempDir;

use crate::support::disk::SmallDisk;
use crate::support::process::{Node, piped};

const FOREBAY: &str = env!("CARGO_BIN_EXE_forebay");
const WITHOUT_IO_URING: [&str; 2] =
    ["python3", concat!(env!("CARGO_MANIFEST_DIR"), "/sdk/without_io_uring.py")];
const PORTABLE: [&str; 2] = ["env", "FOREBAY_DRIVER=portable"];
const RING: [&str; 2] = ["env", "FOREBAY_DRIVER=io_uring"];
const DEV: &str = "dev --native 127.0.0.1:0 --no-pin";

/// Runs `forebay` through a wrapper, in a working directory that is also its TMPDIR.
#[derive(Clone, Copy)]
struct Place<'a> {
    wrapper: &'a [&'a str],
    dir: &'a Path,
}

impl Place<'_> {
    fn command(self, line: &str) -> Command {
        let mut command = Command::new("env");
        command.args(self.wrapper).arg(FOREBAY).args(line.split_whitespace()).stdin(Stdio::null());
        command.current_dir(self.dir).env("TMPDIR", self.dir).env_remove("FOREBAY_DRIVER");
        command
    }

    /// Returns standard output, or standard error if the expected exit code is not 0.
    fn run(self, line: &str, code: i32) -> String {
        let output = self.command(line).output().unwrap();
        assert_eq!(output.status.code(), Some(code), "{line}: {output:?}");
        String::from_utf8(if code == 0 { output.stdout } else { output.stderr }).unwrap()
    }

    fn dev(self, options: &str) -> Dev {
        let mut command = self.command(&format!("{DEV} --http 127.0.0.1:0 {options}"));
        piped(&mut command);
        Dev(Node::spawn(command))
    }

    /// Checks that the table has the items of all earlier rounds, and adds this round's. `at` has the options that
    /// reach the server.
    fn round(self, round: usize, at: &str) {
        let item = |number| {
            format!("{{\"id\":\"{number:04}\",\"text\":\"{}\"}}\n", "x".repeat(number * 50))
        };
        let items = |from: usize, to: usize| (from * 100..to * 100).map(item).collect::<String>();
        if round == 0 {
            self.run(&format!("tables create items --key id:S {at}"), 0);
        }
        let found = self.run(&format!("scan items {at}"), 0);
        let mut found: Vec<&str> = found.split_inclusive('\n').collect();
        found.sort_unstable();
        assert!(found.concat() == items(0, round), "round {round} found {} items", found.len());
        fs::write(self.dir.join("items.json"), items(round, round + 1)).unwrap();
        self.run(&format!("import items items.json {at}"), 0);
    }
}

/// Dropping it sends SIGKILL.
struct Dev(Node);

impl Dev {
    fn first(&self, field: &str) -> &str {
        self.0.value(field).split(',').next().unwrap()
    }

    fn at(&self, field: &str) -> String {
        format!("--node {}", self.0.value(field))
    }

    fn assert_portable(&self, reason: &str) {
        wait_for("the driver in the log", || self.0.said().contains("portable driver"));
        let log = self.0.said();
        assert!(log.matches("portable driver").count() == 1 && log.contains(reason), "{log}");
    }

    fn stop(self, name: &str) {
        self.0.signal(name);
        assert!(self.0.wait().unwrap().success(), "{}", self.0.said());
    }
}

fn scratch() -> TempDir {
    TempDir::new_in(env!("CARGO_TARGET_TMPDIR")).unwrap()
}

#[test]
fn without_io_uring_dev_keeps_its_items_through_a_kill_and_node_refuses() {
    if !Command::new("python3").arg("-V").output().is_ok_and(|it| it.status.success()) {
        return skip("python3 is not installed");
    }
    let dir = scratch();
    let place = Place { wrapper: &WITHOUT_IO_URING, dir: dir.path() };
    for round in 0..2 {
        let dev = place.dev("--data data --tls --shards 2");
        dev.assert_portable("io_uring is forbidden");
        place.round(round, &format!("{} --certificates data/certificates", dev.at("router")));
    }
    place.run("inspect log data/node-1", 0);
    fs::write(dir.path().join("node.toml"), "data = 'other'\nnative = '127.0.0.1:0'").unwrap();
    for (driver, line) in [(PORTABLE, "node --config node.toml"), (RING, DEV)] {
        let wrapper = &[driver, WITHOUT_IO_URING].concat();
        assert!(Place { wrapper, ..place }.run(line, 10).contains("seccomp"));
    }
}

#[test]
fn a_directory_moves_between_the_drivers_after_kills_and_checkpoints() {
    let dir = scratch();
    if !require_io_uring() || !require_direct(dir.path()) {
        return;
    }
    for round in 0..5 {
        let is_portable = round % 2 == 0;
        let place = Place { wrapper: if is_portable { &PORTABLE } else { &[] }, dir: dir.path() };
        let dev = place.dev("--nodes 1 --routers 0");
        place.round(round, &dev.at("native"));
        let status = place.run(&format!("status --http {}", dev.first("http")), 0);
        assert_eq!(status.contains("(portable, "), is_portable, "{status}");
        if round >= 2 {
            dev.stop("TERM");
        }
    }
}

#[test]
fn on_tmpfs_dev_keeps_its_items_through_a_kill_and_node_refuses() {
    let in_memory = |dir: &TempDir| {
        matches!(check_direct_io(dir.path()), Err(DirectoryError::MemoryOnly { .. }))
    };
    // A container's /dev/shm has 64 MiB by default.
    let has_space = |dir: &TempDir| fs::write(dir.path().join("probe"), vec![0; 128 << 20]).is_ok();
    let Some(dir) = TempDir::new_in("/dev/shm").ok().filter(in_memory).filter(has_space) else {
        return skip("no tmpfs with 128 MiB at /dev/shm");
    };
    fs::remove_file(dir.path().join("probe")).unwrap();
    let place = Place { wrapper: &[], dir: dir.path() };
    for round in 0..2 {
        let dev = place.dev("--nodes 1");
        dev.assert_portable("in memory");
        place.round(round, &dev.at("native"));
    }
    if require_io_uring() {
        let config = "data = 'forebay-data'\nnative = '127.0.0.1:0'\nmemory = '64MiB'";
        fs::write(dir.path().join("node.toml"), config).unwrap();
        assert!(place.run("node --config node.toml", 11).contains("tmpfs"));
        assert!(Place { wrapper: &RING, ..place }.run(DEV, 11).contains("ext4"));
    }
}

#[test]
fn dev_starts_with_little_or_no_lockable_memory() {
    let dir = scratch();
    if !require_io_uring() || !require_direct(dir.path()) {
        return;
    }
    // Root is exempt from the limit, except in a user namespace.
    if !Command::new("unshare").args(["-r", "true"]).output().is_ok_and(|it| it.status.success()) {
        return skip("`unshare` cannot create a user namespace");
    }
    // The second limit fits the small ring that `dev` tries first, so `dev` switches later.
    for (round, limit) in ["--memlock=0", "--memlock=65536"].into_iter().enumerate() {
        let place = Place { wrapper: &["unshare", "-r", "prlimit", limit], dir: dir.path() };
        let dev = place.dev("--nodes 1");
        dev.assert_portable("`ulimit -l`");
        place.round(round, &dev.at("native"));
    }
}

#[test]
fn dev_outlasts_more_connections_than_it_has_files() {
    let dir = scratch();
    let wrapper = &["sh", "-c", r#"ulimit -n 128 && exec "$0" "$@""#];
    let place = Place { wrapper, dir: dir.path() };
    let dev = place.dev("--nodes 1");
    dev.assert_portable("because");
    let connect = |_| TcpStream::connect(dev.first("native")).unwrap();
    let mut crowd: Vec<TcpStream> = (0..150).map(connect).collect();
    let mut farewell = Vec::new();
    crowd[149].set_read_timeout(Some(Duration::from_secs(60))).unwrap();
    std::io::copy(&mut crowd[149], &mut farewell).unwrap();
    assert!(String::from_utf8_lossy(&farewell).contains("no more connections"));
    for mut stream in crowd {
        // The server has released the connection when its FIN arrives.
        stream.shutdown(std::net::Shutdown::Write).unwrap();
        std::io::copy(&mut stream, &mut std::io::sink()).unwrap();
    }
    place.round(0, &dev.at("native"));
}

#[test]
fn ephemeral_servers_run_side_by_side_and_leave_nothing_however_they_end() {
    let dir = scratch();
    let place = Place { wrapper: &[], dir: dir.path() };
    let directories = || fs::read_dir(dir.path()).unwrap().count();
    let servers = [(); 3].map(|()| place.dev("--ephemeral --nodes 1"));
    for dev in &servers {
        place.run(&format!("tables create items --key id:S {}", dev.at("native")), 0);
    }
    let [interrupted, terminated, killed] = servers;
    assert_eq!(directories(), 3);
    interrupted.stop("INT");
    assert_eq!(directories(), 2);
    terminated.stop("TERM");
    assert_eq!(directories(), 1);
    drop(killed);
    wait_for("the removal", || directories() == 0);

    let taken = TcpListener::bind("127.0.0.1:0").unwrap();
    place.run(&format!("{DEV} --ephemeral --http {}", taken.local_addr().unwrap()), 13);
    assert!(place.run(&format!("{DEV} --ephemeral --data data"), 2).contains("--data"));
    assert_eq!(directories(), 0);
}

#[test]
fn on_a_small_disk_dev_names_the_way_to_another() {
    let dir = scratch();
    let Some(disk) = SmallDisk::new(&dir.path().join("image"), 32 << 20) else { return };
    let place = Place { wrapper: &PORTABLE, dir: disk.path() };
    for (option, remedy) in [("--ephemeral", "with TMPDIR"), ("", "with --data")] {
        let error = place.run(&format!("{DEV} --http off {option}"), 15);
        assert!(error.contains("at least 64 MiB") && error.contains(remedy), "{error}");
    }
}

#[test]
fn an_empty_tmpdir_does_not_mean_the_working_directory() {
    let dir = scratch();
    let dev = Place { wrapper: &["TMPDIR="], dir: dir.path() }.dev("--ephemeral --nodes 1");
    assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 0);
    dev.stop("TERM");
}
