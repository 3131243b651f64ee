//! The stateless roles: [`router`], [`memds`] and [`gac`]. They share the server shell in [`role`].

mod access_keys;
pub mod gac;
pub mod memds;
pub mod role;
pub mod router;

use forebay_net::{admin, audit, clients, frame, metrics, operator, rights};
use forebay_ring::{lane, large_buffers, machine, ring, tls};
