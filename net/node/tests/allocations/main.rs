//! Warm paths allocate nothing. These tests are a program of their own, because they replace the allocator.

mod counting;
mod group;
mod ring;
mod router;
mod shard;
