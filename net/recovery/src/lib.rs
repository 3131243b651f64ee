//! Quorum recovery (`forebay admin recover`): continues key ranges without a quorum, while all others keep serving.
//!
//! ```text
//!   check ─► plan ─► bar ─► survey ─► force ─┬─ the survivor has the range ──────────┬─► seal ─► release
//!                             ▲         │    └─ or: a new group, filled from the    ─┘
//!                             └─────────┘       archive or from a replica's state
//! ```
//!
//! A *forced* replica collects the other survivors' logs, and takes repairs, but serves no client. Its log may hold a
//! split, so another survey follows. The *seal* ends the partition's change log, which its consumers may know further.
//! The archive then gets a record of the recovery, so that its readers ignore what lost members still upload.
//! Only the *release* gives the group a quorum again. So the recovery stores no plan: after an interruption, the next
//! run finds the same ranges. The system group goes first, and learns what the shards hold before its release.
//!
//! **Rule (forced recovery).** Nothing is forced while anything lost responds or anything else is silent, nor before
//! every survivor has durably barred what is lost and its leases have expired.
//!
//! **Rule (whole disk).** A recovery uses a replica's WAL as well as its checkpoint, also if the replica has lost its
//! vote. If such a replica's log reaches furthest, it applies that log alone, and a new group copies its items.
//!
//! | module | job |
//! |---|---|
//! | `nodes` | checks, bars and calls the shards |
//! | `quorums`, `ranges` | which groups have no quorum; which keys no group serves |
//! | `view` | repeats surveys until they agree |
//! | `reconcile` | updates an older catalog from the shards |
//! | `origin` | chooses between a survivor and the archive |
//! | `claims` | keeps a copy of a cluster out of the original's archive folder |
//! | `leader` | the steps on a forced replica |
//! | `run` | their order |
//! | `report`, `unserved` | what operators see |
//!
//! The command and the simulator both run this code, each with its own [`Transport`] and [`Runtime`].

mod claims;
mod leader;
mod nodes;
mod origin;
mod quorums;
mod ranges;
mod reconcile;
mod report;
mod run;
#[cfg(test)]
mod tests;
mod unserved;
mod view;

use std::collections::BTreeSet;
use std::rc::Rc;

use forebay_archive::{Archive, Runtime};
use forebay_control::cluster::Topology;
use forebay_core::archive::ArchiveSettings;
use forebay_services::Transport;
pub use report::{Event, Loss, Report, Transaction};
pub use run::Recovery;
pub use unserved::{Unserved, unserved};

/// Opens the cluster's archive. None leaves it out of the recovery.
pub type OpenArchive = dyn Fn(&ArchiveSettings) -> Result<Option<Archive>>;

/// What a recovery runs on.
pub struct Host {
    /// It only has to implement [`Transport::call`].
    pub transport: Rc<dyn Transport>,
    /// Clocks and random numbers.
    pub runtime: Rc<dyn Runtime>,
    /// It is called when the archive is first needed.
    pub open_archive: Box<OpenArchive>,
    /// Receives the progress.
    pub observe: Box<dyn Fn(Event<'_>)>,
}

/// What the operator states.
#[derive(Clone, Debug)]
pub struct Request {
    /// The node list of any survivor.
    pub topology: Topology,
    /// The ids of the lost nodes.
    pub nodes: BTreeSet<[u8; 16]>,
    /// The lost drives of other nodes, by their data directories.
    pub drives: BTreeSet<([u8; 16], String)>,
    /// A range with neither a survivor nor an archive may start empty.
    pub may_start_empty: bool,
    /// The archive, in case that it was set up while all survivors were away.
    pub archive: Option<ArchiveSettings>,
}

/// Why a recovery has stopped. It can always be repeated.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The cluster is not as the operator has stated.
    #[error("{0}")]
    Refused(String),
    /// A shard does not respond, or has rejected a step.
    #[error("{0}")]
    Shard(String),
    /// The archive cannot be opened or read.
    #[error("cannot read the archive: {0}")]
    Archive(String),
    /// The cluster has changed since the last survey.
    #[error("the cluster's groups keep changing; check `forebay admin groups`")]
    Changed,
    /// A step has not ended in time.
    #[error("{0}")]
    Stuck(String),
    /// This replica has a corrupt page.
    #[error("a replica of group {} is corrupt", .0.group)]
    Corrupt(forebay_control::recover::ReplicaId),
}

impl From<forebay_archive::Error> for Error {
    fn from(error: forebay_archive::Error) -> Error {
        Error::Archive(error.to_string())
    }
}

/// The result of this crate's functions.
pub type Result<T> = std::result::Result<T, Error>;
