//! What the tests of the real binary share: scratch directories, servers and clusters that end with their test, writers,
//! and clients. `forebay-launcher` runs the processes.
#![allow(unreachable_pub, reason = "it is a module of tests, never of a library")]

pub mod client;
pub mod front;
pub mod history;
pub mod http;
pub mod ledger;
pub mod minio;
pub mod nodes;
pub mod process;
pub mod regions;
pub mod servers;
pub mod steady;
pub mod writers;

use std::path::{Path, PathBuf};

pub use forebay_launcher::http::read_some;
pub use forebay_launcher::{disk, skip};
use forebay_launcher::{require_direct, require_io_uring};
use tempfile::TempDir;
use tokio::sync::Mutex;

/// Held by a test that saturates the cores or the disk. Two of them side by side would cost leaders their leases.
pub static SATURATING: Mutex<()> = Mutex::const_new(());

/// A scratch directory on the disk of the build, where a node can serve; None with a word about
/// what is missing.
pub fn scratch() -> Option<TempDir> {
    let dir = TempDir::new_in(env!("CARGO_TARGET_TMPDIR")).unwrap();
    (require_io_uring() && require_direct(dir.path())).then_some(dir)
}

/// A binary of a release, in the directory that `tools/released` has printed.
pub fn released(name: &str) -> PathBuf {
    let directory = std::env::var_os("FOREBAY_RELEASED");
    Path::new(&directory.expect("FOREBAY_RELEASED is set, as by tools/upgrade")).join(name)
}

/// The path as text.
pub fn text(path: &Path) -> &str {
    path.to_str().expect("scratch directories have plain names")
}
