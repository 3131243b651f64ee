//! A node: its [shards](shard), their partitions and [`replication`]. [`node`] starts them.
//!
//! The control plane's decisions are in [`forebay_control`], and `shard/control` carries them out.
#![deny(unsafe_code)]

pub use forebay_client as client;
pub use forebay_control::{
    admin, audit, definitions, http_client, locator, metrics, operator, quotas, recover, rights,
};
use forebay_control::{change_order, cluster, condition};
use forebay_ring::{clients, rejections};
pub use forebay_ring::{lane, link, machine, ring, tls};
pub use forebay_wire::frame;

pub mod node;
mod partition;
mod refusal;
pub mod replication;
pub mod shard;
