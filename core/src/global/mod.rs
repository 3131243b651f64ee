//! *Global tables*: a table with a *replica* in each of several clusters, the *regions*. All replicas take writes.
//!
//! ```text
//!   write ─► versioned value ─► change queue ─► one cursor for each peer ─► pump ─► Replicate ─► the peer's partition
//! ```
//!
//! A replica stores a peer's value only if it [outranks](Versioned::outranks) its own, so every order and every
//! repetition of deliveries gives the same table. A replica sends its own writes only. Whenever the [`Members`] change,
//! every partition also copies all its values to every peer. That one rule fills a new replica, makes up for a dropped
//! [cursor](crate::changes::Cursor) (**Rule (full copy)**), and spreads the writes that a lost region had sent to only
//! one peer. A copy sends only the values that the peer lacks.
//!
//! The *watermark* is the time up to which all partitions of all replicas have delivered to all peers, while they agree
//! on the members. The *floor* follows it: replicas ignore values from before it, and purge such tombstones
//! (**Rule (region floor)**).
//!
//! | module | job |
//! |---|---|
//! | `value` | the format and the order of versioned values |
//! | `replicas` | what a region's system group knows of the table's replicas |
//! | `safeguards` | the removal of a replica, and its resynchronization after a loss |
//! | `definition` | carries TTL, indexes, stream and capacity mode between the regions |

mod definition;
mod replicas;
mod safeguards;
#[cfg(test)]
mod tests;
mod value;

pub use definition::Sharing;
pub use replicas::{
    Coverage, Greeting, Member, Members, Observed, PeerState, Regions, ReplicaChange, Replicas,
    check_region_name,
};
pub use safeguards::{Counters, Missing, Resync, Safeguards};
pub use value::{Content, Version, Versioned, item_of, stated_size};

/// In the refusal of a greeting by a region that has no table of the name. All releases use these words.
pub const LOST_TABLE: &str = "has lost the table";
/// The same if its table of the name is not the replica.
pub const OTHER_TABLE: &str = "has another table named";
