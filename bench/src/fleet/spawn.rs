//! Starts a store's process on its core and in its cgroup, and turns a failed start into an error.

use std::path::Path;
use std::process::Command;

use forebay_launcher::{Process, ReadyLine};
use forebay_net::ring::cores_allowed;

use super::Place;
use crate::error::BenchError;

/// Where a program's stdout goes; stderr always goes to the log.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Output {
    /// To this tool, which reads the ready line.
    Pipe,
    /// To the log too: some programs print there why they exit.
    Log,
}

/// A program that runs.
#[derive(Debug)]
pub(super) struct Spawned {
    pub(super) name: String,
    pub(super) process: Process,
    /// As one would type it.
    pub(super) command: String,
}

impl Spawned {
    pub(super) fn wait_until_ready(&mut self) -> Result<ReadyLine, BenchError> {
        self.process.wait_until_ready().map_err(|_| self.failure())
    }

    /// The error for a program that has exited or never served.
    pub(super) fn failure(&self) -> BenchError {
        let (name, command) = (self.name.clone(), self.command.clone());
        BenchError::DoesNotStart { name, words: self.process.log_tail(), command }
    }
}

/// Starts `words` in `place`, with a log in `dir`.
pub(super) fn spawn(
    name: &str,
    words: &[String],
    place: &Place,
    dir: &Path,
    output: Output,
) -> Result<Spawned, BenchError> {
    if let Some(core) = place.core
        && !cores_allowed().contains(&core)
    {
        let allowed = cores_allowed();
        return Err(BenchError::Usage(format!(
            "--server-core {core}: this process may use only cores {allowed:?}"
        )));
    }
    let (name, command) = (name.to_owned(), shown(words, place.core));
    let words = super::cgroup::confine(words)?;
    let (mut program, log) = (Command::new(&words[0]), dir.join("log-of-this-run"));
    // `forebay dev` must fail instead of falling back to its portable driver.
    program.args(&words[1..]).env("FOREBAY_DRIVER", "io_uring");
    crate::sys::prepare_child(&mut program, place.core);
    match Process::start_logged(&name, &mut program, &log, output == Output::Pipe) {
        Ok(process) => Ok(Spawned { name, process, command }),
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => {
            let (program, remedy) = (words[0].clone(), remedy(&words[0]));
            Err(BenchError::NotInstalled { name, program, remedy })
        }
        Err(error) => Err(BenchError::DoesNotStart { name, words: error.to_string(), command }),
    }
}

/// How to get a program that is not there.
fn remedy(program: &str) -> &'static str {
    match program {
        "etcd" => "install it (Debian, Ubuntu: apt-get install etcd-server) or leave it out",
        "haproxy" => "install it (Debian, Ubuntu: apt-get install haproxy)",
        "valkey-server" => "install it (conda-forge: valkey-server) or leave it out",
        "dynoxide" => "install it (cargo install dynoxide-rs) or leave it out",
        "memcached" => "install it (Debian, Ubuntu: apt-get install memcached) or leave it out",
        _ => "install it (Debian, Ubuntu: apt-get install redis-server) or leave it out",
    }
}

/// As one would type it. Directories of the machine are not a reader's business: programs show
/// their names, data directories their last part.
pub(super) fn shown(words: &[String], core: Option<usize>) -> String {
    let pinned = core.map(|core| format!("taskset -c {core} "));
    let words = words.iter().map(|word| match word.as_str() {
        "" => "''".to_owned(),
        path if path.contains('/') && path.contains(".forebay-bench-") => match Path::new(path) {
            file if file.extension().is_some() => format!("DIR/{}", name_of(file)),
            _ => "DIR".to_owned(),
        },
        path if path.starts_with('/') => name_of(Path::new(path)),
        word => word.to_owned(),
    });
    pinned.unwrap_or_default() + &words.collect::<Vec<_>>().join(" ")
}

fn name_of(path: &Path) -> String {
    path.file_name().unwrap_or_default().to_string_lossy().into_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn commands_are_shown_as_typed_without_directories_of_the_machine() {
        let words = ["/a/b/forebay", "dev", "--data", "/x/.forebay-bench-1-0-f/data", "--save", ""];
        let words = words.map(str::to_owned);
        assert_eq!(shown(&words, Some(0)), "taskset -c 0 forebay dev --data DIR --save ''");
        assert_eq!(shown(&words[..2], None), "forebay dev");
        let words = ["/a/b/forebay", "--config", "/x/.forebay-bench-1-0-f/n1/forebay.toml"];
        assert_eq!(shown(&words.map(str::to_owned), None), "forebay --config DIR/forebay.toml");
    }

    #[test]
    fn a_program_that_is_not_there_says_how_to_get_it() {
        let dir = tempfile::tempdir().unwrap();
        let place = Place::at(dir.path(), None);
        // A path, because an unreadable directory in PATH would change the error.
        let words = [dir.path().join("no-such-program").display().to_string()];
        let error = spawn("redis", &words, &place, dir.path(), Output::Log).unwrap_err();
        assert!(error.to_string().contains("apt-get install redis-server"), "{error}");
    }
}
