//! TLS between real certificates: records torn anywhere, connections refused by name, and a shard's
//! layer between a ring and a machine that know nothing of it.

mod accepted;
mod authority;
mod files;
mod handshake;
mod https;
mod layer;
mod records;
