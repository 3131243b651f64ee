//! What all services share.
//!
//! | module | job |
//! |---|---|
//! | `cluster` | the transport, which a node, a command or the simulator provides |
//! | `message` | requests and responses, and their frames |
//! | `error` | why a request failed |
//! | `client` | finds the leaders of partitions, and sends rows and keys to them |
//! | `routing` | its timeouts, redirects and retry delays |
//! | `led` | the partitions that the node leads, and notifications of their changes |
//! | `supervisor` | restarts the services that fail |
//! | `scheduler` | gives turns and budgets to background jobs |
//! | `catalog` | the tables that have features, as the coordinator last read them |

pub(crate) mod catalog;
pub(crate) mod client;
pub(crate) mod cluster;
mod error;
pub(crate) mod led;
mod message;
mod routing;
pub mod scheduler;
pub mod supervisor;
#[cfg(test)]
pub(crate) mod tests;

pub(crate) use error::Class;
pub use error::{CallError, ClusterError};
pub use message::{Reply, Request};
