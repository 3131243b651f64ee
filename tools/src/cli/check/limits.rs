//! The limits of open files and locked memory: those of the systemd unit if it is installed, and otherwise the shell's.

use std::path::Path;
use std::process::Command;

use forebay_core::size::ByteSize;
use forebay_net::node::config::NodeConfig;
use forebay_net::node::memlock;
use forebay_net::ring;

use super::{Found, good, improve};

/// About how many file descriptors a shard needs besides its connections.
const FILES_BESIDE: u64 = 300;
/// What the package's units set. Advice must not lower it.
const UNIT_FILES: u64 = 1 << 20;

/// None stands for no limit.
pub(super) struct Limits<'a> {
    /// Whose they are, for people.
    owner: &'a str,
    files: Option<u64>,
    lockable_bytes: Option<u64>,
}

/// The number after `name` at the start of a line.
fn number(text: &str, name: &str) -> Option<u64> {
    text.lines().find_map(|line| line.strip_prefix(name))?.split_whitespace().next()?.parse().ok()
}

impl<'a> Limits<'a> {
    pub(super) fn of(unit: &'a str, root: &Path) -> Limits<'a> {
        if root.join("run/systemd/system").exists()
            && let Ok(shown) = Command::new("systemctl").args(["show", unit]).output()
            && let Some(limits) = Limits::of_unit(unit, &String::from_utf8_lossy(&shown.stdout))
        {
            return limits;
        }
        let own = std::fs::read_to_string(root.join("proc/self/limits")).unwrap_or_default();
        let files = number(&own, "Max open files");
        Limits { owner: "this shell", files, lockable_bytes: ring::lockable_bytes() }
    }

    fn of_unit(owner: &'a str, shown: &str) -> Option<Limits<'a>> {
        let [files, lockable_bytes] = ["LimitNOFILE=", "LimitMEMLOCK="].map(|it| number(shown, it));
        shown.contains("LoadState=loaded").then_some(Limits { owner, files, lockable_bytes })
    }

    pub(super) fn locked_memory(&self, config: &NodeConfig, shards: u64) -> Found {
        let (owner, wanted) = (self.owner, memlock::limit_wanted_bytes(config, shards));
        match self.lockable_bytes {
            Some(bytes) if bytes < wanted => improve(format!(
                "{owner} may lock {} of the {} that rings and disk buffers need, which slows writes \
                 slightly: raise `ulimit -l`, or set LimitMEMLOCK=infinity in systemd",
                ByteSize(bytes),
                ByteSize(wanted)
            )),
            _ => good(format!("enough for all disk buffers in {owner}")),
        }
    }

    pub(super) fn open_files(&self, connections: u64, threads: u64) -> Found {
        let (owner, wanted) = (self.owner, (connections + FILES_BESIDE).saturating_mul(threads));
        match self.files {
            Some(files) if files < wanted => improve(format!(
                "{files} in {owner}, too few for the configured {connections} connections per thread: run \
                 `ulimit -n {wanted}`, or set LimitNOFILE={} in systemd",
                wanted.max(UNIT_FILES)
            )),
            _ => good(format!("enough for {connections} connections per thread in {owner}")),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::super::Verdict;
    use super::*;

    #[test]
    fn low_limits_say_what_to_set_and_the_units_suffice() {
        let unit = include_str!("../../../package/forebay.service");
        assert!(Limits::of_unit("unit", "LoadState=not-found\nLimitNOFILE=1").is_none());
        let unit = Limits::of_unit("unit", &format!("LoadState=loaded\n{unit}")).unwrap();
        let config = NodeConfig::new("data".into());
        assert_eq!(unit.files, Some(UNIT_FILES));
        assert_eq!(
            [unit.open_files(4096, 64).0, unit.locked_memory(&config, 64).0],
            [Verdict::Good; 2]
        );

        let files = number("Max open files    1024    524288    files", "Max open files");
        let low = Limits { owner: "shell", files, lockable_bytes: Some(8 << 20) };
        assert!(low.open_files(4096, 2).1.contains("ulimit -n 8792`, or set LimitNOFILE=1048576"));
        assert!(low.locked_memory(&config, 1).1.contains("8 MiB of the 128 MiB"));
    }
}
