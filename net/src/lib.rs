//! A node: its [shards](shard), their partitions and [`replication`], and the control plane. [`node`] starts them.
#![deny(unsafe_code)]

pub use forebay_client as client;
pub use forebay_client::frame;
pub use forebay_ring::{lane, link, machine, ring, tls};
use forebay_ring::{large_buffers, rejections};

pub mod admin;
pub mod audit;
mod change_order;
pub mod clients;
mod cluster;
pub mod definitions;
pub mod http_client;
pub mod locator;
pub mod metrics;
pub mod node;
pub mod operator;
mod partition;
pub mod recover;
mod refusal;
pub mod replication;
pub mod rights;
pub mod shard;
pub mod shedding;
