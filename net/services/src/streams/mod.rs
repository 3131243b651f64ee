//! Streams: what the pump writes to a stream table.
//!
//! | module | job |
//! |---|---|
//! | `rows` | the rows that a partition's records give |
//! | `orphans` | closes the stream shards that `forebay recover` has left open |

pub(crate) mod orphans;
pub(crate) mod rows;
