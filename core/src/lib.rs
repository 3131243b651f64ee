//! Forebay's shared types and decision logic: items, keys, messages, Multi-Paxos, routing and
//! admission control.
//!
//! Everything here is a pure function or a state machine, without I/O, clocks, randomness or
//! threads. Time and random numbers are arguments, so the same code runs in the server and in the
//! simulator.
#![forbid(unsafe_code)]

pub mod admission;
pub mod archive;
pub mod calendar;
pub mod changes;
pub mod clock;
pub mod derived;
pub mod digest;
pub mod entry;
pub mod expression;
pub mod global;
pub mod identity;
pub mod ids;
pub mod item;
pub mod key;
pub mod keyring;
pub mod limits;
mod listed_enum;
pub mod liveness;
pub mod message;
pub mod overload;
pub mod paxos;
pub mod planted;
pub mod plural;
pub mod random;
pub mod retry;
pub mod routing;
pub mod size;
pub mod space;
pub mod split;
pub mod sweep;
pub mod table;
#[cfg(any(test, feature = "planted-bugs"))]
pub mod testing;
pub mod text;
pub mod time;
pub mod transaction;
pub mod trim;
pub mod vector;
pub mod version;
