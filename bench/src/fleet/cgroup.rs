//! Limits each server's memory, the kernel's cache included, with a cgroup of version 1 or 2.
//!
//! ```text
//!   this process's cgroup           its limits stay as they are, and still apply
//!   ├─ forebay-bench-PID-0, -1, …   one server each, with its child processes
//!   └─ forebay-bench-PID            version 2 only: this process, because a group with processes cannot limit others
//! ```

use std::path::{Path, PathBuf};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};
use std::{fs, io, process};

use crate::error::BenchError;

const ADVICE: &str = "With cgroup v2, start the command with `systemd-run --user --scope -p Delegate=yes` (as root, \
    without `--user`). With cgroup v1, run it as root";
/// How long killed processes may take to leave their group.
const EXIT_WAIT_MAX: Duration = Duration::from_secs(30);

/// Global, so that an interrupt can remove the groups.
static GROUPS: Mutex<Option<Groups>> = Mutex::new(None);

fn groups() -> MutexGuard<'static, Option<Groups>> {
    GROUPS.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Runs `work`, and limits each server that it spawns to `limit_mib`.
pub(crate) fn with_limit(
    limit_mib: u64,
    work: impl FnOnce() -> Result<(), BenchError>,
) -> Result<(), BenchError> {
    let open = |text: String| Groups::open("/sys/fs/cgroup".as_ref(), &text, limit_mib);
    *groups() = Some(fs::read_to_string("/proc/self/cgroup").and_then(open).map_err(refused)?);
    let ended = std::panic::catch_unwind(std::panic::AssertUnwindSafe(work));
    let has_killed = groups().as_ref().is_some_and(Groups::has_killed);
    remove_all();
    let ended = ended.unwrap_or_else(|panic| std::panic::resume_unwind(panic));
    if has_killed {
        return Err(BenchError::Usage(format!(
            "a server needed more than {limit_mib} MiB, and the kernel killed it; raise --memory-limit-mib{}",
            ended.err().map(|error| format!("\n{error}")).unwrap_or_default()
        )));
    }
    ended
}

/// The command that runs `words` in a new group; outside [`with_limit`], just `words`.
pub(super) fn confine(words: &[String]) -> Result<Vec<String>, BenchError> {
    let Some(groups) = &mut *groups() else { return Ok(words.to_vec()) };
    let members = groups.add().map_err(refused)?.join("cgroup.procs").display().to_string();
    let enter = ["sh", "-c", r#"echo $$ > "$0" && exec "$@""#, &members].map(str::to_owned);
    Ok([&enter, words].concat())
}

/// Ends what remains of the servers, and removes their groups.
pub(super) fn remove_all() {
    // The lock is held until the end, so that an interrupt does not exit halfway.
    let mut groups = groups();
    let Some(Groups { parent, own, servers, .. }) = groups.take() else { return };
    let began = Instant::now();
    for group in servers {
        while fs::remove_dir(&group).is_err() && began.elapsed() < EXIT_WAIT_MAX {
            for pid in read(&group, "cgroup.procs").lines().flat_map(str::parse) {
                forebay_launcher::signal_pid(pid, "KILL");
            }
            std::thread::sleep(Duration::from_millis(20));
        }
    }
    if let Some(own) = own {
        move_back(&parent, &own);
    }
}

/// Returns this process to the group in which it started, and removes its `own`.
fn move_back(parent: &Path, own: &Path) {
    let _ = fs::write(parent.join("cgroup.subtree_control"), "-memory");
    let _ = fs::write(parent.join("cgroup.procs"), process::id().to_string());
    let _ = fs::remove_dir(own);
}

fn refused(error: io::Error) -> BenchError {
    BenchError::Usage(format!("--memory-limit-mib cannot create a cgroup: {error}. {ADVICE}"))
}

/// Empty if the group has no such file.
fn read(group: &Path, file: &str) -> String {
    fs::read_to_string(group.join(file)).unwrap_or_default()
}

struct Groups {
    /// The group in which this process started.
    parent: PathBuf,
    /// The group to which it has moved.
    own: Option<PathBuf>,
    /// The files that limit memory and swap, with their values.
    limits: [(&'static str, u64); 2],
    servers: Vec<PathBuf>,
}

impl Groups {
    /// `membership` is the text of `/proc/self/cgroup`.
    fn open(root: &Path, membership: &str, limit_mib: u64) -> io::Result<Groups> {
        let find = |mark| membership.lines().find_map(|line| Some(line.split_once(mark)?.1));
        let (bytes, pid, servers) = (limit_mib << 20, process::id().to_string(), Vec::new());
        if let Some(path) = find(":memory:/") {
            let limits = [("memory.limit_in_bytes", bytes), ("memory.memsw.limit_in_bytes", bytes)];
            return Ok(Groups {
                parent: root.join("memory").join(path),
                own: None,
                limits,
                servers,
            });
        }
        let parent = root.join(find("0::/").ok_or(io::ErrorKind::Unsupported)?);
        if !read(&parent, "cgroup.controllers").contains("memory")
            || read(&parent, "cgroup.procs").trim() != pid
        {
            let problem = "has other processes, or no memory controller";
            return Err(io::Error::other(format!("{} {problem}", parent.display())));
        }
        let own = parent.join(format!("forebay-bench-{pid}"));
        fs::create_dir(&own)?;
        fs::write(own.join("cgroup.procs"), pid)
            .and_then(|()| fs::write(parent.join("cgroup.subtree_control"), "+memory"))
            .inspect_err(|_| move_back(&parent, &own))?;
        let limits = [("memory.max", bytes), ("memory.swap.max", 0)];
        Ok(Groups { parent, own: Some(own), limits, servers })
    }

    fn add(&mut self) -> io::Result<PathBuf> {
        let name = format!("forebay-bench-{}-{}", process::id(), self.servers.len());
        let group = self.parent.join(name);
        fs::create_dir(&group)?;
        self.servers.push(group.clone());
        let [memory, swap] = self.limits.map(|(file, it)| (group.join(file), it.to_string()));
        fs::write(memory.0, memory.1)?;
        // A kernel without swap accounting lacks the file.
        if swap.0.exists() {
            fs::write(swap.0, swap.1)?;
        }
        Ok(group)
    }

    fn has_killed(&self) -> bool {
        self.servers.iter().any(|group| {
            let events = read(group, "memory.events") + &read(group, "memory.oom_control");
            events.lines().filter_map(|it| it.strip_prefix("oom_kill ")).any(|count| count != "0")
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn version_1_limits_a_new_group_below_the_own_one_and_notices_a_kill() {
        let root = tempfile::tempdir().unwrap();
        let parent = root.path().join("memory/job");
        fs::create_dir_all(&parent).unwrap();
        let mut groups = Groups::open(root.path(), "5:cpu:/\n4:memory:/job\n0::/\n", 1).unwrap();
        let group = groups.add().unwrap();
        assert_eq!(read(&group, "memory.limit_in_bytes"), "1048576");
        assert_eq!(fs::read_dir(parent).unwrap().count(), 1);
        for kills in [0, 1] {
            fs::write(group.join("memory.oom_control"), format!("oom_kill {kills}\n")).unwrap();
            assert_eq!(groups.has_killed(), kills > 0);
        }
    }

    #[test]
    fn version_2_leaves_a_group_with_other_processes_untouched() {
        let (root, pid) = (tempfile::tempdir().unwrap(), process::id());
        let parent = root.path().join("job");
        fs::create_dir(&parent).unwrap();
        fs::write(parent.join("cgroup.controllers"), "cpu memory\n").unwrap();
        let open = |members: String| {
            fs::write(parent.join("cgroup.procs"), members).unwrap();
            Groups::open(root.path(), "0::/job\n", 1)
        };
        assert!(open(format!("1\n{pid}\n")).is_err());
        assert_eq!(fs::read_dir(&parent).unwrap().count(), 2);
        let group = open(format!("{pid}\n")).unwrap().add().unwrap();
        assert_eq!(read(&parent, "cgroup.subtree_control"), "+memory");
        assert_eq!(read(&group, "memory.max"), "1048576");
    }
}
