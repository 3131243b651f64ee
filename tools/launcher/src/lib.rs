//! The harness that tests and benchmarks share to start Forebay, break it, and check what it has kept.
//!
//! | part | job |
//! |---|---|
//! | [`process`] | starts, waits for, signals and ends a server, and keeps its log |
//! | [`cluster`] | a cluster's addresses, configuration files and set-up commands |
//! | [`peers`] | the command lines of other projects' stores |
//! | [`metrics`], [`procfs`] | what a server counts, and what the kernel counts for it |
//! | [`disk`] | small file systems that fill up, freeze or fail |
//! | [`relay`] | TCP links that hold, drop or delay bytes |
//! | [`ledger`] | what each key may hold, given the responses to its writes |
//! | [`http`] | a blocking HTTP client |
//! | [`skip`] | tests that this machine cannot run |
//!
//! The `forebay` binary contains none of it.

mod child;
pub mod cluster;
pub mod disk;
pub mod ledger;
pub mod metrics;
pub mod peers;
mod ports;
pub mod process;
pub mod procfs;
mod ready;
pub mod relay;
mod requirements;
mod wait;

pub use child::{OwnedChild, run_tool, signal, signal_pid};
pub use forebay_net::http_client as http;
pub use ports::{free_address, free_run, port_run};
pub use process::Process;
pub use ready::{ReadyLine, responds};
pub use requirements::{require_direct, require_io_uring, require_program, skip};
pub use wait::{PATIENCE, poll, wait_for};
