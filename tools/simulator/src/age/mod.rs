//! An old cluster costs what a new one does. A real shard and the real services run against an archive in memory.

mod rig;
mod tests;
