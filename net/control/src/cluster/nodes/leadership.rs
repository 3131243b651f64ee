//! The cluster's settings for leaders: the lease duration, and the zones that are preferred for leaders.
//!
//! These settings are part of the node list ([`Topology`]), which a node writes to disk before its shards use it.
//! **Rule (lease changes)**: a node must store the longest lease duration before any of its shards grants a lease of
//! that duration. After a restart, the shards wait for the stored duration, so that every lease that they granted
//! before has expired.

use std::collections::{BTreeMap, BTreeSet};

use forebay_core::derived::{index_table_name, stream_table_name};
use forebay_core::liveness::{LEASE_NANOS_MAX, LivenessSettings};
use forebay_core::paxos::Az;
use forebay_core::time::Nanos;
use forebay_wire::availability::CANARY_TABLE;
use serde::{Deserialize, Serialize};

use crate::cluster::placement::LeadingZones;
use crate::cluster::{Catalog, Context, Placement, Topology};

const LEASE_MILLIS_MIN: u32 = (LivenessSettings::DEFAULT.lease_nanos / Nanos::PER_MILLI) as u32;
const LEASE_MILLIS_MAX: u32 = (LEASE_NANOS_MAX / Nanos::PER_MILLI) as u32;
/// The maximum number of tables that can have their own preferred zones for leaders. The limit exists because these
/// settings are part of the node list, which every node sends to its clients.
const TABLES_MAX: usize = 256;

/// The lease duration, and the *leading zones*: the zones in which groups should have their leaders. The derived
/// ordering compares `revision` first, so the greater of two `Leadership` values is the newer one.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(default)]
pub struct Leadership {
    /// The number of times that these settings have been changed.
    pub revision: u64,
    /// The duration of the leases that shards grant to leaders.
    pub lease_millis: u32,
    /// The longest lease duration that the cluster has ever had. A restarted shard waits this long, so that all leases
    /// that it granted before the restart have expired.
    pub longest_lease_millis: u32,
    /// The zones in which groups should have their leaders, the most preferred first. If the list is empty, leaders
    /// spread over all zones.
    pub zones: Vec<u16>,
    /// Overrides of `zones` for single tables, by table name.
    pub tables: BTreeMap<String, Vec<u16>>,
}

impl Default for Leadership {
    fn default() -> Leadership {
        Leadership {
            revision: 0,
            lease_millis: LEASE_MILLIS_MIN,
            longest_lease_millis: LEASE_MILLIS_MIN,
            zones: Vec::new(),
            tables: BTreeMap::new(),
        }
    }
}

/// An operator's change of the [`Leadership`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum LeadershipChange {
    /// Sets the lease duration, in milliseconds.
    Lease(u32),
    /// Sets the zones in which groups should have their leaders, the most preferred first.
    Zones(Vec<u16>),
    /// Sets the preferred zones for the leaders of the table with this name. With None, the table uses the cluster's
    /// setting again.
    TableZones(String, Option<Vec<u16>>),
}

impl Leadership {
    /// Whether the settings were never changed by an operator. The stored node list then omits them.
    #[must_use]
    pub fn is_default(&self) -> bool {
        self.revision == 0
    }

    /// The current lease duration and the longest one so far, in nanoseconds. Both are clamped to the valid range, in
    /// case the stored node list is corrupt.
    #[must_use]
    pub fn leases_nanos(&self) -> (u64, u64) {
        let nanos = |millis: u32| {
            u64::from(millis.clamp(LEASE_MILLIS_MIN, LEASE_MILLIS_MAX)) * Nanos::PER_MILLI
        };
        (nanos(self.lease_millis), nanos(self.longest_lease_millis.max(self.lease_millis)))
    }

    /// Whether the settings already have the value that `change` sets.
    #[must_use]
    pub fn has(&self, change: &LeadershipChange) -> bool {
        match change {
            LeadershipChange::Lease(millis) => self.lease_millis == *millis,
            LeadershipChange::Zones(zones) => self.zones == *zones,
            LeadershipChange::TableZones(name, zones) => self.tables.get(name) == zones.as_ref(),
        }
    }

    /// Merges two versions of the settings: the newer version wins, but `longest_lease_millis` is the maximum of both.
    pub(super) fn later(&self, other: &Leadership) -> Leadership {
        let longest_lease_millis = self.longest_lease_millis.max(other.longest_lease_millis);
        Leadership { longest_lease_millis, ..self.max(other).clone() }
    }

    /// Returns the preferred zones for leaders, with each table's override keyed by table id instead of by name. The
    /// derived tables that hold indexes and streams get the zones of their base table.
    fn resolve(&self, catalog: &Catalog) -> LeadingZones {
        let azs = |zones: &[u16]| Vec::from_iter(zones.iter().copied().map(Az));
        let has_zones = !self.zones.is_empty() || !self.tables.is_empty();
        let canary = catalog.named(CANARY_TABLE).filter(|_| has_zones).map(|it| it.id);
        let mut tables = BTreeMap::new();
        for (name, zones) in &self.tables {
            let settings = catalog.named(name).and_then(|it| catalog.settings(it.id));
            let indexes = settings.into_iter().flat_map(|it| it.feature_state.indexes.keys());
            let family = indexes.map(|index| index_table_name(name, index));
            let family = family.chain([stream_table_name(name), name.clone()]);
            tables.extend(family.filter_map(|it| Some((catalog.named(&it)?.id, azs(zones)))));
        }
        LeadingZones { cluster: azs(&self.zones), tables, canary }
    }
}

impl Topology {
    /// Returns the node list with `change` applied to its lease and zone settings. None if the settings already have
    /// that value.
    ///
    /// # Errors
    /// Returns a message for the operator if the change is invalid.
    pub fn with_leadership(&self, change: &LeadershipChange) -> Result<Option<Topology>, String> {
        if self.leadership.has(change) {
            return Ok(None);
        }
        let mut next = self.leadership.clone();
        match change {
            LeadershipChange::Lease(millis @ LEASE_MILLIS_MIN..=LEASE_MILLIS_MAX) => {
                next.lease_millis = *millis;
                next.longest_lease_millis = next.longest_lease_millis.max(*millis);
            }
            LeadershipChange::Lease(_) => {
                let seconds_max = LEASE_MILLIS_MAX / 1000;
                return Err(format!(
                    "the lease must be from {LEASE_MILLIS_MIN}ms to {seconds_max}s"
                ));
            }
            LeadershipChange::Zones(zones) => next.zones = self.checked_zones(zones)?,
            LeadershipChange::TableZones(name, Some(zones)) => {
                next.tables.insert(name.clone(), self.checked_zones(zones)?);
                if next.tables.len() > TABLES_MAX {
                    return Err(format!("at most {TABLES_MAX} tables can have zones of their own"));
                }
            }
            LeadershipChange::TableZones(name, None) => _ = next.tables.remove(name),
        }
        next.revision += 1;
        Ok(Some(Topology { leadership: next, ..self.clone() }))
    }

    fn checked_zones(&self, zones: &[u16]) -> Result<Vec<u16>, String> {
        let current = self.nodes.iter().filter(|node| !node.is_gone());
        let existing = BTreeSet::from_iter(current.map(|node| node.az));
        for (index, zone) in zones.iter().enumerate() {
            if zones[..index].contains(zone) {
                return Err(format!("zone {zone} is listed twice"));
            }
            if !existing.contains(zone) {
                let all = Vec::from_iter(existing.iter().map(u16::to_string)).join(", ");
                return Err(format!("no node is in zone {zone}; the cluster's zones are {all}"));
            }
        }
        Ok(zones.to_vec())
    }
}

impl Catalog {
    /// Checks that an operator may set preferred zones for the leaders of this table. The table must exist. It must not
    /// be an internal table that holds an index or a stream. Nor may it be the table of the *canary*, which is the
    /// cluster's availability probe.
    pub fn check_has_own_leaders(&self, name: &str) -> Result<(), String> {
        let table = self.named(name).ok_or_else(|| format!("there is no table {name}"))?;
        let is_derived = self.settings(table.id).is_some_and(|it| it.derived.is_some());
        match is_derived || name == CANARY_TABLE {
            true => Err(format!("{name} is an internal table; name a table of your own")),
            false => Ok(()),
        }
    }
}

/// Passes the preferred zones for leaders to placement. It is called after those zones or the set of tables have
/// changed.
pub(in crate::cluster) fn apply_zones(
    context: &Context,
    catalog: &Catalog,
    placement: &mut Placement,
) {
    if let Some(topology) = &context.topology {
        placement.set_leading_zones(topology.leadership.resolve(catalog));
    }
}
