//! Child processes that do not outlive their owner, signals, and system tools.

use std::ffi::OsStr;
use std::os::unix::process::CommandExt as _;
use std::process::{Child, Command, Stdio};

use rustix::process::{Pid, Signal, kill_process};

/// A child process that is killed and reaped on drop, also during a panic.
#[derive(Debug)]
pub struct OwnedChild(pub Child);

impl OwnedChild {
    /// Sends SIGKILL and waits for the process to exit.
    pub fn kill(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

impl Drop for OwnedChild {
    fn drop(&mut self) {
        self.kill();
    }
}

/// Sends `child` the signal with this name, such as `TERM` or `STOP`.
pub fn signal(child: &Child, name: &str) {
    signal_pid(child.id(), name);
}

/// The same by pid. Nothing happens if the process has exited.
pub fn signal_pid(pid: u32, name: &str) {
    let signal = match name {
        "CONT" => Signal::CONT,
        "HUP" => Signal::HUP,
        "INT" => Signal::INT,
        "KILL" => Signal::KILL,
        "QUIT" => Signal::QUIT,
        "STOP" => Signal::STOP,
        "TERM" => Signal::TERM,
        "USR1" => Signal::USR1,
        "USR2" => Signal::USR2,
        _ => panic!("add the signal {name} to this list"),
    };
    let _ = Pid::from_raw(pid as i32).map(|pid| kill_process(pid, signal));
}

/// Runs a system tool, such as `mount`, to its end. The error has the tool's name and its message.
pub fn run_tool(
    program: &str,
    words: impl IntoIterator<Item = impl AsRef<OsStr>>,
) -> Result<(), String> {
    // In a process group of its own, Ctrl-C does not end it halfway.
    let output = Command::new(program).args(words).stdin(Stdio::null()).process_group(0).output();
    let message = match output {
        Ok(output) if output.status.success() => return Ok(()),
        Ok(output) => String::from_utf8_lossy(&output.stderr).trim().to_owned(),
        Err(error) => error.to_string(),
    };
    Err(format!("{program}: {message}"))
}
