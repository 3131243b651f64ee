//! One thread's view of its server's guard.

use forebay_core::identity::Affiliation;
use forebay_wire::guard::SharedGuard;

/// How the cluster in use has changed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Change {
    /// More is known about the same cluster.
    Updated,
    /// It is another cluster. The thread must drop its caches, requests and connections.
    Replaced,
}

/// The cluster that a thread's state belongs to. Any thread may change the guard, so each polls it in every turn.
#[derive(Debug, Default)]
pub(crate) struct Watch {
    pub(crate) guard: SharedGuard,
    pub(crate) affiliation: Affiliation,
    pub(crate) generation: u64,
    revision: Option<u64>,
}

impl Watch {
    pub(crate) fn new(guard: SharedGuard) -> Watch {
        Watch { guard, ..Watch::default() }
    }

    /// The change since the last call.
    #[inline]
    pub(crate) fn poll(&mut self) -> Option<Change> {
        let revision = self.guard.revision();
        if self.revision.replace(revision) == Some(revision) {
            return None;
        }
        let before = self.generation;
        (self.affiliation, self.generation) =
            self.guard.with(|it| (it.current().clone(), it.generation()));
        if self.generation == before {
            return Some(Change::Updated);
        }
        let id = self.affiliation.id().map_or("one without an id".to_owned(), String::from);
        tracing::warn!("the cluster was replaced by {id}");
        Some(Change::Replaced)
    }
}
