//! The tree, the cache, the space map and the superblock together, against a model.

mod crash;
mod cut;
mod halve;
mod harness;
mod model;
mod packing;
mod pages;
mod read_ahead;
mod versions;
