//! The storage engine of a shard: write-ahead log (WAL), B-trees, page cache, overlay, checkpoints and
//! recovery.
//!
//! [`store`] joins the other modules, and is the place to start reading. The code is a state machine over
//! [`block`] operations: it emits reads, writes and flushes, and receives their completions. Only [`directory`]
//! and [`maintenance`] open files.
#![deny(unsafe_code)]

pub mod block;
pub mod cache;
pub mod directory;
pub mod log;
pub mod maintenance;
pub mod marks;
pub mod notice;
pub mod overlay;
pub mod portable;
mod prefetch;
pub mod sim_disk;
pub mod space;
pub mod store;
pub mod superblock;
pub mod testing;
pub mod tree;
