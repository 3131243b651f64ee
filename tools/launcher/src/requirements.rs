//! What a test needs of its machine. Each `require_` function returns whether the test can run, and calls [`skip`]
//! if not.

use std::io::{self, Write as _};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::Path;
use std::process::Command;

use io_uring::IoUring;

/// Reports that the current test did not run.
///
/// # Panics
///
/// If the variable `CI` is set, so that no machine passes CI by skipping.
pub fn skip(why: &str) {
    assert!(std::env::var_os("CI").is_none(), "required under CI: {why}");
    let line = format!("SKIPPED {}: {why}\n", std::thread::current().name().unwrap_or("a test"));
    // libtest would hide what `eprintln!` prints in a test that passes.
    let _ = io::stderr().write_all(line.as_bytes());
}

fn require<T>(what: &str, probe: io::Result<T>) -> bool {
    probe.map_err(|error| skip(&format!("it needs {what}: {error}"))).is_ok()
}

/// Requires io_uring with the features that a shard's ring uses.
pub fn require_io_uring() -> bool {
    let ring = IoUring::builder().setup_single_issuer().setup_defer_taskrun().build(8);
    require::<IoUring>("io_uring", ring)
}

/// Requires direct I/O to a disk in `dir`.
pub fn require_direct(dir: &Path) -> bool {
    // Recent kernels accept O_DIRECT on tmpfs, but nodes do not.
    let kind = Command::new("stat").args(["-f", "-c", "%T"]).arg(dir).output();
    if kind.is_ok_and(|kind| kind.stdout == b"tmpfs\n") {
        skip(&format!("it needs O_DIRECT, and {} is on tmpfs", dir.display()));
        return false;
    }
    let (path, mut options) = (dir.join("direct-io-probe"), std::fs::File::options());
    let opened = options.write(true).create_new(true).custom_flags(libc::O_DIRECT).open(&path);
    let _ = std::fs::remove_file(&path);
    require("O_DIRECT", opened)
}

/// Requires a program in `PATH`.
pub fn require_program(name: &str) -> bool {
    let path = std::env::var_os("PATH").unwrap_or_default();
    let found = std::env::split_paths(&path).find(|dir| dir.join(name).is_file());
    require(name, found.ok_or_else(|| io::Error::other("not found in PATH")))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_skip_is_visible_and_fails_under_ci() {
        if let Ok(name) = std::env::var("FOREBAY_MISSING_PROGRAM") {
            assert!(require_program("sh") && !require_program(&name));
            return;
        }
        let mut test = Command::new(std::env::current_exe().unwrap());
        test.arg("a_skip_is_visible").env("FOREBAY_MISSING_PROGRAM", "no-such-program");
        let output = test.env_remove("CI").output().unwrap();
        assert!(output.status.success() && output.stderr.starts_with(b"SKIPPED"), "{output:?}");
        assert!(!test.env("CI", "true").output().unwrap().status.success());
    }
}
