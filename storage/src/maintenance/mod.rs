//! The maintenance lane: bulk work on extents that do not change, on glommio executors, away from
//! the shard cores.
//!
//! ```text
//!   shard lane                                       maintenance lane
//!   Verifier::submit ──bounded queue──> thread with a LocalExecutor ── O_DIRECT reads ──> file
//!   Verifier::poll   <──bounded queue── reports, and wake() rings the shard's eventfd
//! ```
//!
//! Each kind of work has its own thread and executor, so it may block while it waits for jobs. The queues are
//! std's bounded channels, because glommio's are unsound when cloned. The lane never writes to a shard's files.
//! A mismatch that it reports counts as corruption only after the shard confirms that the bytes were still
//! pinned.
//!
//! With the [portable driver](crate::portable), the thread uses blocking reads instead of an executor.
//!
//! [`verify`] checks sealed WAL segments, which [`KeptSegments`] chooses.

mod kept;
mod priority;
pub mod verify;

pub use kept::KeptSegments;
pub use verify::{Verifier, VerifierConfig, VerifierError, VerifyJob, VerifyOutcome, VerifyReport};
