//! A PostgreSQL primary, alone or with two standbys, of which one must have flushed each commit.

use std::fs::{self, File};
use std::io::Write as _;
use std::os::unix::fs::{OpenOptionsExt as _, chown};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use forebay_launcher::Process;
use forebay_launcher::process::{START_MAX, none_has_died};

use super::Place;
use super::ports::free_address;
use super::process::OwnedDir;
use super::spawn::{Output, shown, spawn};
use crate::error::BenchError;
use crate::sys;

const NAMES: [&str; 3] = ["primary", "standby1", "standby2"];
/// PostgreSQL refuses to run as root.
const NOBODY: u32 = 65_534;
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// A vacuum or a standby can be far behind after a long round.
const WAIT_MAX: Duration = Duration::from_secs(3_600);

/// Autovacuum starts at once, so that it runs in the round that has made it necessary. Checkpoints are rare,
/// because each makes the WAL repeat full pages, and their timer also runs during the other stores' rounds.
/// With the default sample, an automatic ANALYZE's process takes about 50 MB, and can exceed a small memory limit.
/// No plan of the workload needs statistics.
const SETTINGS: &str = "\
listen_addresses = '127.0.0.1'
unix_socket_directories = ''
dynamic_shared_memory_type = mmap
ssl = on
wal_compression = on
checkpoint_timeout = 30min
min_wal_size = 4GB
max_wal_size = 4GB
random_page_cost = 1.1
autovacuum_naptime = 1s
autovacuum_vacuum_cost_delay = 0
default_statistics_target = 10
log_checkpoints = on
";

/// The running servers.
pub(crate) struct Postgres {
    programs: PathBuf,
    /// In the order of [`NAMES`], each with its port.
    servers: Vec<(Process, u16)>,
    dir: OwnedDir,
    /// What it adds to `postgresql.conf`.
    pub(crate) settings: String,
}

impl Postgres {
    /// `programs` has `initdb`, `postgres`, `psql` and `pgbench`. `tls` are the files of a certificate and its key.
    pub(crate) fn start(
        programs: &Path,
        place: &Place,
        (servers, buffers_mib, connections): (usize, u64, u32),
        tls: &[PathBuf; 2],
    ) -> Result<Postgres, BenchError> {
        // A standby refuses a limit below the 100 with which initdb has run.
        let connections = connections + 100;
        let quorum = if servers > 1 { "ANY 1 (standby1, standby2)" } else { "" };
        let mut cluster = Postgres {
            programs: programs.to_owned(),
            servers: Vec::new(),
            dir: OwnedDir::create(&place.data_dir, "postgres")?,
            settings: format!(
                "{SETTINGS}shared_buffers = {buffers_mib}MB\nmaintenance_work_mem = {}MB\n\
                 max_connections = {connections}\nsynchronous_standby_names = '{quorum}'\n",
                buffers_mib / 2
            ),
        };
        cluster.create_directories(&NAMES[1..servers], tls)?;
        for name in &NAMES[..servers] {
            if let Some((_, primary)) = cluster.servers.first() {
                cluster
                    .sql(&format!("select pg_create_physical_replication_slot('{name}', true)"))?;
                let primary = cluster.address(*primary).replace('\'', "''");
                let settings = format!(
                    "primary_conninfo = '{primary} application_name={name}'\nprimary_slot_name = {name}\n"
                );
                cluster.append(&format!("{name}/postgresql.conf"), &settings)?;
                cluster.append(&format!("{name}/standby.signal"), "")?;
            }
            let (port, data) = (free_address()?.port(), cluster.path(name));
            let words = cluster.as_owner(&["postgres", "-D", &data, "-p", &port.to_string()]);
            let spawned = spawn("postgres", &words, place, data.as_ref(), Output::Log)?;
            cluster.servers.push((spawned.process, port));
            cluster.wait_until(port, "true", START_MAX)?;
        }
        let has_quorum = format!(
            "count(*) + 1 = {servers} from pg_stat_replication where sync_state = 'quorum'"
        );
        cluster.wait_until(cluster.servers[0].1, &has_quorum, START_MAX)?;
        // LZ4 costs less CPU than the default method, but not every build has it.
        if cluster.sql("alter system set wal_compression = lz4").is_ok() {
            cluster.sql("select pg_reload_conf()")?;
            cluster.settings = cluster.settings.replace("compression = on", "compression = lz4");
        }
        Ok(cluster)
    }

    fn create_directories(&self, standbys: &[&str], tls: &[PathBuf; 2]) -> Result<(), BenchError> {
        chown(self.dir.path(), owner(), owner()).map_err(of_file(self.dir.path()))?;
        // Otherwise any local user could run programs as the servers' owner.
        let password = format!("{:x}", rand::random::<u128>());
        self.append("password", &password)?;
        self.append("passfile", &format!("*:*:*:*:{password}\n"))?;
        let (primary, password) = (self.path(NAMES[0]), self.path("password"));
        let mut words = self.as_owner(&["initdb", &primary, "--pwfile", &password]);
        let options = "--username=bench --auth=scram-sha-256 --locale=C --data-checksums --no-sync";
        words.extend(options.split(' ').map(str::to_owned));
        run(&words, None)?;
        self.append("primary/postgresql.conf", &self.settings)?;
        for (from, to) in tls.iter().zip(["primary/server.crt", "primary/server.key"]) {
            self.append(to, &fs::read_to_string(from).map_err(of_file(from))?)?;
        }
        for standby in standbys {
            run(&["cp", "-a", &primary, &self.path(standby)].map(str::to_owned), None)?;
        }
        Ok(())
    }

    /// The absolute path of a file in the cluster's directory.
    pub(crate) fn path(&self, name: &str) -> String {
        let path = self.dir.path().join(name);
        std::path::absolute(&path).unwrap_or(path).display().to_string()
    }

    /// Appends to such a file, which only the servers' owner may read.
    pub(crate) fn append(&self, name: &str, text: &str) -> Result<(), BenchError> {
        let path = self.dir.path().join(name);
        let file = File::options().create(true).append(true).mode(0o600).open(&path);
        let written = file.and_then(|mut file| file.write_all(text.as_bytes()));
        written.and_then(|()| chown(&path, owner(), owner())).map_err(of_file(&path))
    }

    fn command(&self, words: &[&str]) -> Vec<String> {
        let program = self.programs.join(words[0]).display().to_string();
        [program].into_iter().chain(words[1..].iter().map(|it| (*it).to_owned())).collect()
    }

    fn as_owner(&self, words: &[&str]) -> Vec<String> {
        let prefix = owner().map(|id| {
            format!("setpriv --reuid={id} --regid={id} --clear-groups --reset-env --pdeathsig=QUIT")
        });
        let prefix = prefix.iter().flat_map(|it| it.split(' ')).map(str::to_owned);
        prefix.chain(self.command(words)).collect()
    }

    fn address(&self, port: u16) -> String {
        let passfile = self.path("passfile");
        format!(
            "hostaddr=127.0.0.1 port={port} user=bench dbname=postgres sslmode=require passfile='{passfile}'"
        )
    }

    /// Runs a statement on the primary, and returns its rows.
    pub(crate) fn sql(&self, statement: &str) -> Result<String, BenchError> {
        self.sql_at(self.servers[0].1, statement)
    }

    fn sql_at(&self, port: u16, statement: &str) -> Result<String, BenchError> {
        run(&self.command(&["psql", "-XAtwc", statement, &self.address(port)]), None)
    }

    /// Runs pgbench against the primary, and returns its output.
    pub(crate) fn pgbench(
        &self,
        options: &[String],
        core: Option<usize>,
    ) -> Result<String, BenchError> {
        run(
            &[&self.command(&["pgbench"]), options, &[self.address(self.servers[0].1)]].concat(),
            core,
        )
    }

    fn wait_until(&self, port: u16, condition: &str, limit: Duration) -> Result<(), BenchError> {
        let began = Instant::now();
        loop {
            match self.sql_at(port, &format!("select {condition}")) {
                Ok(rows) if rows == "t" => return Ok(()),
                last if began.elapsed() > limit => {
                    let source = std::io::Error::other(format!("`{condition}` is still {}", last?));
                    return Err(BenchError::Io { what: "waiting for PostgreSQL", source });
                }
                _ => none_has_died()?,
            }
            std::thread::sleep(POLL_INTERVAL.max(began.elapsed() / 20));
        }
    }

    /// Waits for autovacuum, and until the standbys have replayed the changes so far.
    pub(crate) fn wait_until_idle(&self) -> Result<(), BenchError> {
        let is_idle = "count(*) = 0 from pg_stat_activity where backend_type = 'autovacuum worker'";
        self.wait_until(self.servers[0].1, is_idle, WAIT_MAX)?;
        let end = self.sql("select pg_current_wal_lsn()")?;
        self.servers[1..].iter().try_for_each(|(_, port)| {
            self.wait_until(*port, &format!("pg_last_wal_replay_lsn() >= '{end}'"), WAIT_MAX)
        })?;
        // Otherwise the kernel would write these pages during another store's round. They stay in its cache.
        let database = self.sql("select oid from pg_database where datname = 'postgres'")?;
        let directories = NAMES.map(|name| self.path(&format!("{name}/base/{database}")));
        let files = directories.iter().flat_map(fs::read_dir).flatten().flatten();
        // The catalog's many files have shorter names.
        for file in files
            .filter(|it| it.file_name().as_encoded_bytes().get(4).is_some_and(u8::is_ascii_digit))
        {
            let _ = File::open(file.path()).and_then(|it| it.sync_data());
        }
        Ok(())
    }

    /// The checkpoints that the primary has completed.
    pub(crate) fn checkpoints(&self) -> usize {
        self.servers[0].0.said().matches("checkpoint complete").count()
    }

    /// The CPU microseconds, and the bytes read and written, of all processes that the servers have had.
    pub(crate) fn counters(&self) -> [u64; 3] {
        let all = || {
            let parents = self.servers.iter().map(|(process, _)| process.pid());
            Vec::from_iter(parents.flat_map(|pid| sys::children(pid).into_iter().chain([pid])))
        };
        loop {
            let pids = all();
            let sums = [sys::cpu_micros_with_reaped, sys::read_bytes, sys::written_bytes]
                .map(|counter| pids.iter().copied().filter_map(counter).sum());
            // The counters of a child that has ended meanwhile have moved to its parent.
            if pids == all() {
                return sums;
            }
        }
    }
}

impl Drop for Postgres {
    /// After SIGKILL, a server's children would still write to the directory that is being removed.
    fn drop(&mut self) {
        for (process, _) in self.servers.iter().rev() {
            process.signal("QUIT");
            process.wait();
        }
    }
}

/// The user and group of the servers, unless they are this process's.
fn owner() -> Option<u32> {
    rustix::process::geteuid().is_root().then_some(NOBODY)
}

fn of_file(path: &Path) -> impl Fn(std::io::Error) -> BenchError + '_ {
    |source| BenchError::File { path: path.to_owned(), source }
}

/// Runs a program to its end, and returns its output.
fn run(words: &[String], core: Option<usize>) -> Result<String, BenchError> {
    let mut command = Command::new(&words[0]);
    command.args(&words[1..]).stdin(Stdio::null()).env("LC_ALL", "C").env_remove("PGPASSWORD");
    sys::prepare_child(&mut command, core);
    let output = command.output().map_err(of_file(words[0].as_ref()))?;
    if output.status.success() {
        return Ok(String::from_utf8_lossy(&output.stdout).trim().to_owned());
    }
    // pgbench repeats an error for each connection.
    let errors =
        String::from_iter(String::from_utf8_lossy(&output.stderr).split_inclusive('\n').take(8));
    let message = format!("{errors}  {}", shown(words, core));
    Err(BenchError::Io { what: "PostgreSQL", source: std::io::Error::other(message) })
}
