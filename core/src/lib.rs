//! Words and decisions of Forebay.
//!
//! Everything here is a pure function or a state machine: no I/O, no clock, no randomness, no
//! thread. Time and random numbers are arguments, so that the same code runs under the ring and
//! under the simulator.
#![forbid(unsafe_code)]

pub mod admission;
pub mod calendar;
pub mod digest;
pub mod entry;
pub mod expression;
pub mod ids;
pub mod item;
pub mod key;
pub mod limits;
pub mod liveness;
pub mod message;
pub mod paxos;
pub mod planted;
pub mod random;
pub mod routing;
pub mod size;
pub mod split;
pub mod table;
pub mod text;
pub mod time;
pub mod version;
