//! Keeps [derived tables](forebay_core::derived) in step with their base tables, and deletes what has
//! expired. Indexes, streams and TTL share its pump and its coordinator.
//!
//! ```text
//!   system group ─ features ─► Coordinator ─ Configure ─► partitions ─ records ─► Pump ─ Apply ─► derived tables
//!          ▲                      │   ▲                       │                    └─ Sweep: TTL, tombstones, retention
//!          └────── progress ──────┘   └──────── List ─────────┘
//! ```
//!
//! | module | job |
//! |---|---|
//! | `backfill` | copies the existing items into a new index |
//! | `rows` | the rows that a change or an item gives |
//! | `pump` | on every node: delivers, backfills and sweeps the partitions that it leads |
//! | `delivery` | its deliveries: one lane for each consumer of each table |
//! | `coordinator` | on the system leader's node: configures partitions, and reports progress |
//! | `verifications` | on the system leader's node: begins the verifications that are due, and reports them |
//! | `floors` | when it raises the floor of an index, below which tombstones are purged |
//! | `verify` | compares an index with its table while both change |

mod backfill;
pub(crate) mod coordinator;
mod delivery;
mod floors;
pub(crate) mod pump;
mod rows;
#[cfg(test)]
mod tests;
mod verifications;
mod verify;
