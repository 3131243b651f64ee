//! The stateless roles: [`router`], [`memds`] and [`gac`]. They share the server shell in [`role`].

mod access_keys;
pub mod gac;
pub mod memds;
pub mod role;
pub mod router;

use forebay_control::{admin, audit, metrics, operator, rights};
use forebay_ring::{clients, lane, large_buffers, machine, ring, tls};
use forebay_wire::frame;
