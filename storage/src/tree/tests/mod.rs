//! The tree, the cache, the space map and the superblock together, against a model.

mod appends;
mod cost;
mod crash;
mod cut;
mod dead_entries;
mod halve;
mod harness;
mod model;
mod packed;
mod packing;
mod pages;
mod patches;
mod read_ahead;
mod subtrees;
mod versions;
