//! What tests require of the machine. Each check calls [`skip`] if it fails.

use std::path::Path;

pub use forebay_storage::testing::skip;

use super::{Ring, RingConfig, RingError, open_direct};

/// Whether a ring can be made here.
pub fn require_io_uring() -> bool {
    let tiny = RingConfig {
        connections_max: 1,
        receive_buffers: 1,
        receive_buffer_bytes: 64,
        ..RingConfig::default()
    };
    require("io_uring", Ring::new(tiny).map(drop))
}

/// Whether files in `dir` can be opened for direct I/O.
pub fn require_direct(dir: &Path) -> bool {
    let path = dir.join("direct-io-probe");
    let opened = open_direct(&path, true).map(drop);
    let _ = std::fs::remove_file(&path);
    require("O_DIRECT", opened)
}

fn require(what: &str, made: Result<(), RingError>) -> bool {
    let Err(error) = made else { return true };
    skip(error.obstacle().unwrap_or_else(|| format!("this test needs {what}: {error}")));
    false
}
