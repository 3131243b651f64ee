//! The harness that tests and benchmarks share to start Forebay, break it, and check what it has kept.
//!
//! | part | job |
//! |---|---|
//! | [`cluster`] | a cluster's addresses, configuration files and set-up commands |
//! | [`relay`] | TCP links that hold, drop or delay bytes |
//! | [`ledger`] | what each key may hold, given the responses to its writes |
//! | [`http`] | a blocking HTTP client |
//! | [`skip`] | tests that this machine cannot run |
//!
//! The `forebay` binary contains none of it.

mod child;
pub mod cluster;
pub mod ledger;
mod ports;
mod ready;
pub mod relay;
mod requirements;

pub use child::{OwnedChild, signal};
pub use forebay_net::http_client as http;
pub use ports::{free_address, free_run, port_run};
pub use ready::{ReadyLine, responds};
pub use requirements::{require_direct, require_io_uring, require_program, skip};
