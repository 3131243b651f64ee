//! A server's process: its start, its ready line, its log, its signals and its exit.
//!
//! *Invariant*: a child is reaped only when its [`Process`] is dropped, after it has left the registry. So a signal
//! never goes to a reused pid.

use std::fs::{self, File};
use std::io::{self, BufRead as _, BufReader, Read as _};
use std::net::SocketAddr;
use std::os::unix::process::ExitStatusExt as _;
use std::path::{Path, PathBuf};
use std::process::{Command, ExitStatus, Stdio};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, mpsc};
use std::thread::{self, JoinHandle};
use std::time::Duration;

use rustix::process::{Pid, WaitId, WaitIdOptions, waitid};

use crate::{OwnedChild, ReadyLine, disk, poll, signal_pid};

/// How long a server may take to serve. Prewriting a large WAL on a slow disk takes minutes.
pub const START_MAX: Duration = Duration::from_secs(300);
/// A node that receives SIGTERM waits up to a minute for the other nodes.
const EXIT_MAX: Duration = Duration::from_secs(90);
const POLL_PAUSE: Duration = Duration::from_millis(2);
/// The lines of a log that an error shows.
const TAIL_LINES: usize = 5;

/// What [`end_all`] cleans up.
pub(crate) struct Registry {
    /// The pid, name and log of each process that has a log file.
    children: Vec<(u32, String, PathBuf)>,
    pub(crate) mounts: Vec<PathBuf>,
}

pub(crate) fn registry() -> MutexGuard<'static, Registry> {
    static REGISTRY: Mutex<Registry> =
        Mutex::new(Registry { children: Vec::new(), mounts: Vec::new() });
    // A panic elsewhere must not keep a process alive.
    REGISTRY.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Kills all processes of [`Process::start_logged`], and removes all mounts. Returns whether any process ran.
///
/// The caller must exit afterwards: other threads now block when they start or drop a process.
pub fn end_all() -> bool {
    let registry = std::mem::ManuallyDrop::new(registry());
    // A process that writes to a frozen file system cannot be killed.
    registry.mounts.iter().for_each(|at| disk::thaw(at));
    registry.children.iter().for_each(|(pid, ..)| signal_pid(*pid, "KILL"));
    registry.mounts.iter().for_each(|at| disk::unmount(at));
    !registry.children.is_empty()
}

/// A process that has exited although it should run, or has exited with an error.
#[derive(Debug, thiserror::Error)]
#[error("{name} died ({}); the end of its log:\n{log_tail}", describe(*status))]
pub struct Death {
    name: String,
    status: ExitStatus,
    log_tail: String,
}

/// Fails if a process of [`Process::start_logged`] has exited.
pub fn none_has_died() -> Result<(), Death> {
    for (pid, name, log) in &registry().children {
        if let Some(status) = exit_status(*pid) {
            return Err(Death { name: name.clone(), status, log_tail: tail(&read_lossy(log)) });
        }
    }
    Ok(())
}

/// Does not reap the child.
fn exit_status(pid: u32) -> Option<ExitStatus> {
    let options = WaitIdOptions::EXITED | WaitIdOptions::NOHANG | WaitIdOptions::NOWAIT;
    let exit = waitid(WaitId::Pid(Pid::from_raw(pid as i32)?), options).expect("it is a child")?;
    exit.exit_status().map(|code| code << 8).or(exit.terminating_signal()).map(ExitStatus::from_raw)
}

fn describe(status: ExitStatus) -> String {
    match status.signal() {
        Some(signal) => format!("killed by signal {signal}"),
        None => format!("exit code {}", status.code().unwrap_or_default()),
    }
}

fn read_lossy(path: &Path) -> String {
    String::from_utf8_lossy(&fs::read(path).unwrap_or_default()).into_owned()
}

fn tail(log: &str) -> String {
    match &Vec::from_iter(log.lines())[..] {
        [] => "its log is empty".to_owned(),
        lines => lines[lines.len().saturating_sub(TAIL_LINES)..].join("\n"),
    }
}

#[derive(Debug)]
enum Log {
    File(PathBuf),
    /// The text so far, and the thread that reads the pipe.
    Pipe(Arc<Mutex<String>>, Option<JoinHandle<()>>),
}

/// A running program. Dropping it kills the program, and a panic also prints what its pipe has logged.
#[derive(Debug)]
pub struct Process {
    child: OwnedChild,
    log: Log,
    ready: Option<ReadyLine>,
}

impl Process {
    /// Starts the command. Its log is its standard error if that is a pipe, and otherwise stays empty.
    pub fn start(command: &mut Command) -> io::Result<Process> {
        let mut child = OwnedChild(command.spawn()?);
        let text = Arc::new(Mutex::new(String::new()));
        let reader = child.0.stderr.take().map(|pipe| {
            let text = Arc::clone(&text);
            thread::spawn(move || {
                for line in BufReader::new(pipe).split(b'\n').map_while(Result::ok) {
                    text.lock().unwrap().extend([&String::from_utf8_lossy(&line), "\n"]);
                }
            })
        });
        Ok(Process { child, log: Log::Pipe(text, reader), ready: None })
    }

    /// Starts the command with its output in a new file, and registers it for [`end_all`] and [`none_has_died`].
    /// With `prints_ready`, standard output is a pipe instead.
    pub fn start_logged(
        name: &str,
        command: &mut Command,
        log: &Path,
        prints_ready: bool,
    ) -> io::Result<Process> {
        let file = File::create(log).map_err(|it| io::Error::other(format!("{log:?}: {it}")))?;
        let stdout = if prints_ready { Stdio::piped() } else { file.try_clone()?.into() };
        let mut registry = registry();
        let child = OwnedChild(command.stdin(Stdio::null()).stdout(stdout).stderr(file).spawn()?);
        registry.children.push((child.0.id(), name.to_owned(), log.to_owned()));
        Ok(Process { child, log: Log::File(log.to_owned()), ready: None })
    }

    /// Waits for the next ready line on standard output, which must be a pipe. The error is what came instead.
    pub fn wait_until_ready(&mut self) -> Result<ReadyLine, String> {
        let mut stdout = self.child.0.stdout.take().expect("standard output is a pipe");
        let (sender, receiver) = mpsc::channel();
        thread::spawn(move || drop(sender.send((ReadyLine::read(&mut stdout), stdout))));
        let (line, stdout) = receiver.recv_timeout(START_MAX).map_err(|it| it.to_string())?;
        self.child.0.stdout = Some(stdout);
        Ok(self.ready.insert(line?).clone())
    }

    /// Polls a server that prints no ready line. Returns false if it exits or times out instead.
    pub fn wait_until_serving(&self, serves: impl Fn() -> bool) -> bool {
        // The exit is checked after the response, which can come from another process that holds the port.
        let check = || match (serves(), self.exit_status()) {
            (false, None) => None,
            (_, exit) => Some(exit.is_none()),
        };
        poll(START_MAX, 10 * POLL_PAUSE, check).unwrap_or(false)
    }

    /// The latest ready line, with its newline.
    pub fn ready_line(&self) -> &str {
        self.ready.as_ref().map_or("", ReadyLine::as_str)
    }

    /// The value of `name=` in the ready line. Panics if there is none.
    pub fn value(&self, name: &str) -> &str {
        let value = self.ready.as_ref().and_then(|line| line.value(name));
        value.unwrap_or_else(|| panic!("no {name} in: {}", self.ready_line()))
    }

    /// Where shard 0 listens for clients.
    pub fn native(&self) -> SocketAddr {
        self.value("native").parse().expect("one address")
    }

    /// Where the operator's HTTP listens.
    pub fn http(&self) -> SocketAddr {
        self.value("http").parse().expect("one address")
    }

    /// The process id.
    pub fn pid(&self) -> u32 {
        self.child.0.id()
    }

    /// The log so far.
    pub fn said(&self) -> String {
        match &self.log {
            Log::File(path) => read_lossy(path),
            Log::Pipe(text, _) => text.lock().unwrap().clone(),
        }
    }

    /// For errors: the exit status, if there is one, and the last lines of the log.
    pub fn log_tail(&self) -> String {
        let status = self.exit_status().map(|status| describe(status) + "; ");
        status.unwrap_or_default() + &tail(&self.said())
    }

    /// Sends the signal with this name, such as `TERM` or `STOP`.
    pub fn signal(&self, name: &str) {
        signal_pid(self.pid(), name);
    }

    /// Sends SIGKILL, without waiting for the exit.
    pub fn kill(&mut self) {
        self.signal("KILL");
    }

    /// None while it runs.
    pub fn exit_status(&self) -> Option<ExitStatus> {
        exit_status(self.pid())
    }

    /// Waits for the exit. None after a timeout.
    pub fn wait(&self) -> Option<ExitStatus> {
        poll(EXIT_MAX, POLL_PAUSE, || self.exit_status())
    }

    /// Sends SIGTERM, and requires exit code 0. Returns false after a timeout.
    pub fn terminate(&self, name: &str) -> Result<bool, Death> {
        self.signal("TERM");
        match self.wait() {
            Some(status) if !status.success() => {
                Err(Death { name: name.to_owned(), status, log_tail: tail(&self.said()) })
            }
            status => Ok(status.is_some()),
        }
    }

    /// Waits for the exit, and returns its status, the rest of standard output, and the log. Panics after a timeout.
    pub fn end(mut self) -> (ExitStatus, String, String) {
        let status = self.wait().expect("the process exits");
        let mut rest = String::new();
        if let Some(mut stdout) = self.child.0.stdout.take() {
            stdout.read_to_string(&mut rest).expect("its output is text");
        }
        self.finish_log();
        (status, rest, self.said())
    }

    /// Reads the pipe to its end. Returns false if there is no pipe left to read.
    fn finish_log(&mut self) -> bool {
        let Log::Pipe(_, reader) = &mut self.log else { return false };
        reader.take().is_some_and(|reader| reader.join().is_ok())
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        registry().children.retain(|(pid, ..)| *pid != self.pid());
        self.child.kill();
        if thread::panicking() && self.finish_log() {
            eprintln!("the log of process {}: {}", self.pid(), self.said());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn shell(script: &str, dir: &Path) -> Process {
        let mut command = Command::new("sh");
        Process::start_logged("sh", command.args(["-c", script]), &dir.join("log"), false).unwrap()
    }

    #[test]
    fn a_panic_of_its_owner_kills_even_a_paused_process() {
        let (dir, mut pid) = (tempfile::tempdir().unwrap(), 0);
        let panicked = std::panic::catch_unwind(std::panic::AssertUnwindSafe(|| {
            let process = shell("exec sleep 1000", dir.path());
            process.signal("STOP");
            pid = process.pid();
            panic!("the owner fails");
        }));
        assert!(panicked.is_err() && pid > 0 && !Path::new(&format!("/proc/{pid}")).exists());
        assert!(registry().children.iter().all(|child| child.0 != pid));
    }

    #[test]
    fn an_exited_process_shows_its_status_and_both_outputs_even_if_another_server_responds() {
        let dir = tempfile::tempdir().unwrap();
        let process = shell("echo out; echo error >&2; exit 7", dir.path());
        assert_eq!(process.wait().unwrap().code(), Some(7));
        assert!(!process.wait_until_serving(|| true));
        assert_eq!(process.log_tail(), "exit code 7; out\nerror");
    }
}
