//! The io_uring event loop, the links between shards, and TLS. Nothing here knows a shard or a router.
//!
//! A server's logic is a [`machine::Machine`]: it takes events, returns effects, and makes no system calls. [`ring`]
//! drives it in production, and the simulator drives the same code.

pub mod accept;
pub mod clients;
pub mod lane;
pub mod large_buffers;
pub mod link;
pub mod lobby;
pub mod log_span;
pub mod machine;
pub mod rejections;
pub mod ring;
pub mod tls;

use forebay_wire::frame;
