//! How far a partition of a [global table](crate::global) has come with each peer.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::Place;
use crate::global::Regions;

/// By the id of the peer's table, which no other replica ever has (**Rule (cursors)**).
pub type Cursors = BTreeMap<u64, Cursor>;

/// What one other region has received from a partition.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Cursor {
    /// The last record that the peer has. None: the backlog grew too large, and only the next copy makes up for it.
    pub delivered: Option<Place>,
    /// See [`Regions::copy`].
    pub copy: u64,
    /// That copy goes on after this key; None when it is complete.
    pub copy_after: Option<Vec<u8>>,
}

impl Cursor {
    /// The time up to which the peer has all that it needs from the partition; None while it may lack anything.
    #[must_use]
    pub fn watermark_micros(&self) -> Option<u64> {
        self.delivered.filter(|_| self.copy_after.is_none()).map(|place| place.time_micros)
    }
}

/// The cursors for a configuration that follows the record at `head`. A new copy covers all earlier records.
pub(super) fn follow(cursors: &Cursors, regions: Option<&Regions>, head: Place) -> Cursors {
    let Some(regions) = regions else { return Cursors::new() };
    let cursor = |table: u64| match cursors.get(&table) {
        Some(known) if known.copy == regions.copy => known.clone(),
        known => Cursor {
            delivered: known.and_then(|it| it.delivered).or(Some(head)),
            copy: regions.copy,
            copy_after: Some(Vec::new()),
        },
    };
    regions.peers().filter_map(|(_, peer)| peer.table).map(|table| (table, cursor(table))).collect()
}
