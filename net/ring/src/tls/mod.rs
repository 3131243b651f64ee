//! Mutual TLS for peer links and clients: certificates decide who may connect, and all traffic is encrypted.
//!
//! ```text
//!   client, peer ══ TCP ══► Handshaker (control lane): accept or dial, check certificate ──► rejected
//!                             │
//!                             │ Arrival: descriptor, record keys, bytes that came early
//!                             ▼ mailbox, eventfd
//!   ring ◄── adopts the descriptor ── ShardTls (the shard's thread)
//!     │ ciphertext                      ▲ plaintext
//!     └──────────► Layer ── Records ────┴──► Shard, Links: as without TLS
//! ```
//!
//! A handshake costs hundreds of microseconds, and any unauthenticated party can start one. So handshakes run on
//! separate threads, in the seats of a [lobby](crate::lobby). Afterwards the connection belongs to the shard: its
//! descriptor is a fixed file of the ring, its keys are in the shard's `layer`, and a failure of the control lane
//! does not affect it. The shard and the links see only plaintext, so the simulator drives the same code.
//!
//! # Certificates
//! [`forebay_wire::tls`] implements certificates and records. The files are read at startup, and again on
//! [`NodeTls::reload`].
//!
//! # What it costs
//! rustls 0.23 gives each record a buffer of its own, received or sent: one allocation and one copy
//! for each, however many requests are in it. Nothing else is allocated once warm.
//!
//! | file | contents |
//! |---|---|
//! | `node` | a node's own certificates |
//! | `layer` | encryption between the ring and the state machine |
//! | `trust` | checks open connections again when the CAs change |
//! | `role_thread` | connects a router, MemDS or GAC thread to the handshaker |
//! | `handshaker` | accepts, dials and runs handshakes in the control lane |
//! | `accepted` | the server's side of a handshake |
//! | `https` | the port of the DynamoDB API, where clients present no certificate |
//! | `shared_port` | passes a port's connections to several threads in turn |
//! | `refusals` | counts and logs rejected connections |
//!
//! Not supported: revocation lists (replace the CA instead), per-table client permissions, and kernel TLS.

mod accepted;
mod expiries;
mod handshaker;
mod https;
mod layer;
mod node;
mod refusals;
mod role_thread;
mod shared_port;
#[cfg(test)]
mod tests;
mod trust;

pub use forebay_wire::tls::{
    ClientTls, NEEDS_GRANT, REGION_PREFIX, Role, TlsError, TlsFiles, TlsRefusal, TlsStream,
    certificates_in, describe, full_name, hosts, is_older, validities,
};
pub use https::{HTTPS_HANDSHAKES_MAX, HTTPS_MEMORY_BYTES, HttpsFiles};
pub use node::NodeTls;
pub use refusals::Refusals;

pub use handshaker::{
    Adopted, Arrival, Dial, HANDSHAKES_MAX, Handshaker, HandshakerPlan, Mailbox, Port, PortKind,
    Secured, handshake_threads,
};
pub use https::Https;
pub use layer::Layer;
pub use role_thread::{RoleTls, TlsPortError, WithTls};

use forebay_wire::tls::{RecordError, Records, ShakeError, begins_tls, shake};
