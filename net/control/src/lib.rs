//! The control plane: the system group's state and decisions, the admin protocol, and operator HTTP.
//!
//! This crate does not depend on the shard's code. The shard that leads the system group passes events to the state
//! machine in [`cluster`]. The state machine returns writes for the system group's log, and orders for other shards,
//! such as to create or drop a group. The leading shard carries them out, with the code in `shard/control` of the crate
//! `forebay-net`.
//!
//! | module | contents |
//! |---|---|
//! | [`cluster`] | the decisions of the system group's leader: tables, nodes, replica placement and access keys |
//! | [`admin`], [`recover`] | operators' commands to a node, and the responses |
//! | [`audit`], [`rights`] | the audit log's records, and what the holder of each certificate may do |
//! | [`quotas`] | the messages about quotas |
//! | [`operator`], [`metrics`], [`condition`] | the operator HTTP server, and the metrics and health that it shows |
//! | [`locator`] | finds the nodes of a cluster after their addresses have changed |
//!
//! The crate is compiled with optimisation for size, not for speed. The few functions that run for each request, such
//! as a counter's update, are therefore `#[inline]`, so that they are compiled with their callers' optimisation level.
//! JSON is encoded and decoded through non-generic functions, such as [`admin::AdminCommand::from_json`], which are
//! compiled only here. If another crate called serde's generic functions itself, it would compile that code again.

use forebay_ring::{link, machine, rejections, ring, tls};
use forebay_wire::frame;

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
pub mod quotas;
pub mod recover;
pub mod rights;
