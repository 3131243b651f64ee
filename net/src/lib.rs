//! Forebay's networking and servers: the io_uring event loop, peer links, shards, replication, and the node,
//! router, MemDS and GAC roles.
//!
//! A shard's logic is a [`machine::Machine`]: it takes events, returns effects, and makes no system calls. [`ring`]
//! drives it in production, and the simulator drives the same code.
#![deny(unsafe_code)]

pub use forebay_client as client;
pub use forebay_client::frame;

mod access_keys;
pub mod admin;
pub mod audit;
mod clients;
mod cluster;
pub mod definitions;
pub mod gac;
pub mod http_client;
mod journal;
pub mod lane;
mod large_buffers;
pub mod link;
pub mod locator;
pub mod machine;
pub mod memds;
pub mod metrics;
pub mod node;
pub mod operator;
mod partition;
pub mod recover;
mod refusal;
mod rejections;
pub mod replication;
pub mod rights;
pub mod ring;
pub mod role;
pub mod router;
pub mod shard;
pub mod shedding;
pub mod tls;
