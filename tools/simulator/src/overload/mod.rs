//! Tests of latency and goodput under overload and background work, in simulated time.
//!
//! ```text
//!   clients ─ HTTP ─► router ─► three nodes, their indexers ─► one device of bounded throughput
//! ```
//!
//! The table has a global index, and is several times larger than the nodes' memory. Turns take no time, so the device
//! is the only limit. `--nocapture` prints the measurements.

mod bench;
mod clients;
mod device;
mod tests;

pub(crate) use device::Device;
