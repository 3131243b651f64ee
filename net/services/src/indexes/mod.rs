//! The *indexer*: keeps [derived tables](forebay_core::derived) in step with their base tables, and deletes what has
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
//! | `orphans` | closes the stream shards that `forebay recover` has left open |
//! | `rows` | the rows that a change or an item gives |
//! | `pump` | on every node: delivers, backfills and sweeps the partitions that it leads |
//! | `coordinator` | on the system leader's node: configures partitions, and reports progress |
//! | `verify` | compares an index with its table while both change |

pub(crate) mod coordinator;
mod orphans;
pub(crate) mod pump;
mod rows;
mod verify;
