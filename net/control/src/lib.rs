//! The control plane: the system group's state and decisions, the admin protocol, and operator HTTP.
//!
//! This crate does not depend on the shard's code. The shard that leads the system group passes events to the state
//! machine in [`cluster`], and carries out the resulting writes and orders. The shard's side of this is in the crate
//! `forebay-net`, in `shard/control`.
//!
//! | module | contents |
//! |---|---|
//! | [`cluster`] | tables, nodes, placement and keys, as the system group's leader decides them |
//! | [`admin`], [`recover`] | operators' commands to a node, and the responses |
//! | [`audit`], [`rights`] | the audit log's records, and the rights of certificates |
//! | [`operator`], [`metrics`], [`condition`] | `/health`, `/metrics` and `/status`, and the values that shards publish for them |
//! | [`locator`] | finds the nodes of a cluster after their addresses have changed |
//!
//! The crate is optimised for size. The few functions that run for each request, such as a counter's update, are
//! therefore `#[inline]`, so that they are compiled with their callers' optimisation level. JSON codecs are non-generic
//! functions, such as [`admin::AdminCommand::from_json`], because a crate that called serde itself would compile the
//! codecs again.

use forebay_client::frame;
use forebay_ring::{link, machine, rejections, ring, tls};

pub mod admin;
pub mod audit;
pub mod change_order;
pub mod cluster;
pub mod condition;
pub mod definitions;
pub mod http_client;
pub mod locator;
pub mod metrics;
pub mod operator;
pub mod recover;
pub mod rights;
