//! [`Archive`]: an object store with the settings of its readers. It finds tables and backups, and replays them.

use std::cell::RefCell;
use std::rc::Rc;

use crate::format::{Heartbeats, Keys};
use crate::layout::ClusterId;
use crate::objects::Objects;
use crate::objects::retries::Retries;
use crate::remembered::Remembered;
use crate::runtime::Runtime;
use crate::sort::Sorter;
use crate::store::{CheckedStore, Guard, Meter};

/// Sizes that bound a replay's memory.
#[derive(Clone, Copy, Debug)]
pub struct Limits {
    /// Records that are sorted in memory before they spill to a temporary file.
    pub sort_bytes: usize,
    /// A snapshot's chunks, and the batches of a replay, end with the item that reaches this size.
    pub chunk_bytes: usize,
    /// About the most that one task reads of a snapshot, and of the log.
    pub range_bytes: u64,
    /// With more ranges than this, the log reaches them in two steps.
    pub bins_max: usize,
}

impl Limits {
    /// A table up to this size is not cut into ranges.
    #[must_use]
    pub fn small_bytes(&self) -> u64 {
        self.range_bytes.div_ceil(16)
    }
}

impl Default for Limits {
    fn default() -> Limits {
        Limits { sort_bytes: 64 << 20, chunk_bytes: 4 << 20, range_bytes: 256 << 20, bins_max: 512 }
    }
}

/// An archive, with the tables of any number of clusters. Clones are cheap.
#[derive(Clone)]
pub struct Archive {
    /// Its objects.
    pub store: CheckedStore,
    /// Its limits.
    pub limits: Limits,
    /// The heartbeats that were read last. All tables share them, so each is downloaded only once.
    pub(crate) last_heartbeats: Rc<RefCell<Rc<Heartbeats>>>,
    /// See [`Archive::remembering`].
    pub(crate) remembered: Rc<Remembered>,
    /// See [`Archive::adopted_by`].
    pub(crate) adopter: Option<ClusterId>,
    /// See [`Archive::choosing`].
    pub(crate) history_choice: Option<crate::HistoryChoice>,
}

impl Archive {
    /// The archive in `objects`.
    pub fn new(objects: Rc<dyn Objects>, runtime: Rc<dyn Runtime>) -> Archive {
        Archive {
            store: CheckedStore::new(objects, runtime),
            limits: Limits::default(),
            last_heartbeats: Rc::default(),
            remembered: Rc::default(),
            adopter: None,
            history_choice: None,
        }
    }

    /// Its clocks and timers.
    pub fn runtime(&self) -> &Rc<dyn Runtime> {
        &self.store.runtime
    }

    /// The same archive, whose objects these keys encrypt and decrypt.
    #[must_use]
    pub fn with_keys(mut self, keys: Keys) -> Archive {
        self.store.keys = Rc::new(keys);
        Archive { last_heartbeats: Rc::default(), ..self }
    }

    /// The same archive with other limits.
    #[must_use]
    pub fn with_limits(self, limits: Limits) -> Archive {
        Archive { limits, ..self }
    }

    /// The same archive, whose timelines have a gap if they lack a time that their cluster remembers.
    #[must_use]
    pub fn remembering(self, times: Remembered) -> Archive {
        Archive { remembered: Rc::new(times), ..self }
    }

    /// The same archive, in whose other folders this cluster's pins hold too.
    #[must_use]
    pub fn adopted_by(&self, cluster: ClusterId) -> Archive {
        Archive { adopter: Some(cluster), ..self.clone() }
    }

    pub(crate) fn sorter(&self) -> Sorter {
        Sorter::new(Rc::clone(self.runtime()), self.limits.sort_bytes)
    }

    /// The same archive, which repeats a failed request for half a minute.
    #[must_use]
    pub fn patient(&self) -> Archive {
        let mut archive = self.clone();
        if !self.store.retries.repeats_denials {
            archive.store.retries = Retries::PATIENT;
        }
        archive
    }

    /// A [patient](Archive::patient) archive that also repeats denied requests, for jobs that a denial would end.
    #[must_use]
    pub fn persistent(&self) -> Archive {
        let mut archive = self.patient();
        archive.store.retries.repeats_denials = true;
        archive
    }

    /// The same archive, read and written at the meter's rate. It counts its downloads anew.
    #[must_use]
    pub fn metered(mut self, meter: Rc<dyn Meter>) -> Archive {
        (self.store.meter, self.store.read_bytes) = (Some(meter), Rc::default());
        self
    }

    /// The same archive, which asks `guard` before it stores records, definitions or backups, or lets anything expire.
    #[must_use]
    pub fn guarded(mut self, guard: Rc<dyn Guard>) -> Archive {
        self.store.guard = Some(guard);
        self
    }
}
