//! Converts between an [`Envelope`](super::Envelope) and the frames of the released binaries, which have none.
//!
//! Only the code that reads and writes frames calls this module. Handlers see envelopes.

mod forms;
mod phrases;

pub use forms::{
    ROUTER_PROTOCOL_VERSION, SHEDDABLE, STAMPED, TAGGED, TAKES_REFERENCES, is_plain_request,
    marks_of, read, split_consumed, unmarked, unsupported, write,
};
pub use phrases::{INDEX_THROTTLE, TABLES_LOADING, UNDECODABLE, cause_of, detail_of};
