//! Tests of latency and goodput under overload and background work, in simulated time.
//!
//! ```text
//!   applications ─ HTTP or HTTPS ─► routers ─► three nodes, their indexers ─► devices of bounded throughput
//! ```
//!
//! | file | contents |
//! |---|---|
//! | `scenario` | a scenario as data, its run and its report |
//! | `limits` | scenarios in which a device, a shard's CPU, a follower or an index is the limit |
//! | `door` | scenarios of a router's connections and CPU time |
//! | `tests` | a backfill and a table's own limit, with free CPU time |
//! | `quotas` | tables that share a quota of units |
//! | `bench` | the cluster and its operator |
//! | `cpu`, `device`, `https` | the costs of turns, disk operations and handshakes |
//! | `load`, `clients` | what applications ask for, and how their SDK sends it |
//!
//! `--nocapture` prints the measurements. `FOREBAY_OVERLOAD_SEED` selects another seed.

mod bench;
mod clients;
mod cpu;
mod device;
mod door;
mod https;
mod limits;
mod load;
mod quotas;
mod scenario;
mod tests;

pub(crate) use cpu::Thread;
pub(crate) use device::Device;
