//! Carries a global table's definition between its regions (**Rule (definition)**).
//!
//! The definition has *parts*: the capacity mode, the TTL, the stream, and each index. The last change of each part
//! wins, as for items. Every greeting comes with its sender's settings, so only the parts' versions need storing.
//! Provisioned units are regional; they travel only with a new index or a change of the mode.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use crate::admission::Capacity;
use crate::planted::{self, Bug};
use crate::table::{Index, KeySchema, TableSettings};

const CAPACITY: &str = "capacity mode";
const TTL: &str = "TTL";
const STREAM: &str = "stream";
/// The index's name follows.
const INDEX: &str = "index ";
/// Dropped indexes whose versions are kept. A region that has missed more drops brings the oldest index back.
const DROPPED_MAX: usize = 64;

/// A time in microseconds since 1970, and the id of the table that made the change.
type Version = (u64, u64);

/// The versions of a shared definition. The default is that of a table that has shared it since it became global.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Sharing {
    /// The opt-in that made one region's definition that of all. No part is older.
    since: Version,
    /// The parts that have changed since.
    parts: BTreeMap<String, Version>,
}

impl Sharing {
    fn version(&self, part: &str) -> Version {
        self.parts.get(part).map_or(self.since, |it| self.since.max(*it))
    }

    /// A change outranks all that its region has seen, whatever the clocks say.
    fn next(&self, table: u64, now_micros: u64) -> Version {
        let latest = self.parts.values().fold(self.since, |a, b| a.max(*b));
        (now_micros.max(latest.0.saturating_add(1)), table)
    }

    /// Makes this table's definition that of all regions. It may be repeated.
    pub(super) fn opt_in(&mut self, table: u64, now_micros: u64) {
        if self.since.1 != table || !self.parts.is_empty() {
            *self = Sharing { since: self.next(table, now_micros), parts: BTreeMap::new() };
        }
    }
}

fn provisioned(settings: &TableSettings) -> Option<Capacity> {
    settings.declared_capacity.filter(|it| matches!(it, Capacity::Provisioned { .. }))
}

impl TableSettings {
    /// The parts of the definition in which two replicas differ, named for people.
    #[must_use]
    pub fn differing_parts(&self, other: &TableSettings) -> Vec<String> {
        let (own, its) = (&self.features, &other.features);
        let parts = [
            (CAPACITY, provisioned(self).is_some() != provisioned(other).is_some()),
            (TTL, own.ttl_attribute != its.ttl_attribute),
            (STREAM, own.stream_view != its.stream_view),
        ];
        let bare = |index: &Index| Index { declared_capacity: None, ..index.clone() };
        let names: BTreeSet<_> =
            own.indexes.iter().chain(&its.indexes).map(|it| &it.name).collect();
        let indexes =
            names.into_iter().filter(|it| own.index(it).map(bare) != its.index(it).map(bare));
        let parts = parts.into_iter().filter(|it| it.1).map(|it| it.0.to_owned());
        parts.chain(indexes.map(|name| format!("{INDEX}{name}"))).collect()
    }

    fn sharing(&self) -> Option<&Sharing> {
        self.feature_state.replicas.as_ref()?.sharing.as_ref()
    }

    fn set_sharing(&mut self, mut sharing: Sharing) {
        let is_dropped = |part: &str| {
            part.strip_prefix(INDEX).is_some_and(|it| self.features.index(it).is_none())
        };
        let dropped = sharing.parts.iter().filter(|(part, _)| is_dropped(part));
        let mut dropped: Vec<Version> = dropped.map(|(_, version)| *version).collect();
        dropped.sort_unstable();
        let forgotten = dropped.iter().nth_back(DROPPED_MAX).copied();
        sharing
            .parts
            .retain(|part, it| *it > sharing.since && (!is_dropped(part) || Some(*it) > forgotten));
        if let Some(replicas) = &mut self.feature_state.replicas {
            replicas.sharing = Some(sharing);
        }
    }

    /// Gives new versions to the parts that a user of the table with this id has changed since `old`.
    pub fn version_parts(&mut self, old: &TableSettings, table: u64, now_micros: u64) {
        let Some(mut sharing) = self.sharing().cloned() else { return };
        let version = sharing.next(table, now_micros);
        let mut changed = self.differing_parts(old);
        if planted::has(Bug::KeepTtlRegional) {
            changed.retain(|part| part != TTL);
        }
        sharing.parts.extend(changed.into_iter().map(|part| (part, version)));
        self.set_sharing(sharing);
    }

    /// Takes over a peer's newer parts. An index that breaks a limit together with those here stays a difference.
    pub fn adopt_parts(&mut self, peer: &TableSettings, schema: &KeySchema) {
        let Some(its) = peer.sharing() else { return };
        // A replica from before cluster version 13 keeps its own definition until an operator opts in.
        let opted_in = || (its.since != Version::default()).then(Sharing::default);
        let Some(mut own) = self.sharing().cloned().or_else(opted_in) else { return };
        let mut newer = self.differing_parts(peer);
        newer.retain(|part| its.version(part) > own.version(part));
        // These go first, to make space for the new ones.
        self.features.indexes.retain(|it| !newer.contains(&format!("{INDEX}{}", it.name)));
        let mut rejected = Vec::new();
        for part in &newer {
            let before = self.features.clone();
            self.copy_part(part, peer);
            if self.features.validate(schema).is_err() {
                self.features = before;
                rejected.push(part);
            }
        }
        for (part, version) in its.parts.iter().filter(|(part, _)| !rejected.contains(part)) {
            own.parts.insert(part.clone(), own.version(part).max(*version));
        }
        own.since = own.since.max(its.since);
        self.set_sharing(own);
    }

    fn copy_part(&mut self, part: &str, peer: &TableSettings) {
        // A global index has units exactly if its table has.
        let with_units = |index: &Index, table: Option<Capacity>| {
            let sent = peer.features.index(&index.name).and_then(|it| it.declared_capacity);
            let declared_capacity =
                table.filter(|_| index.is_global()).map(|it| sent.unwrap_or(it));
            Index { declared_capacity, ..index.clone() }
        };
        match part {
            CAPACITY => {
                self.declared_capacity = peer.declared_capacity;
                for index in &mut self.features.indexes {
                    *index = with_units(index, provisioned(peer));
                }
            }
            TTL => self.features.ttl_attribute.clone_from(&peer.features.ttl_attribute),
            STREAM => self.features.stream_view = peer.features.stream_view,
            _ => {
                let index = part.strip_prefix(INDEX).and_then(|it| peer.features.index(it));
                let index = index.map(|it| with_units(it, provisioned(self)));
                self.features.indexes.extend(index);
            }
        }
    }
}
