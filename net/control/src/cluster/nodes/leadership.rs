//! The cluster's settings for leaders: the lease duration, and the zones that are preferred for leaders.
//!
//! They are part of the [`Topology`], which a node stores before its shards use it. So a node has stored the longest
//! lease before any of its shards grants it (**Rule (lease changes)**).

use std::collections::{BTreeMap, BTreeSet};

use forebay_client::availability::CANARY_TABLE;
use forebay_core::derived::{index_table_name, stream_table_name};
use forebay_core::liveness::{LEASE_NANOS_MAX, LivenessSettings};
use forebay_core::paxos::Az;
use forebay_core::time::Nanos;
use forebay_core::version::ClusterVersion;
use serde::{Deserialize, Serialize};

use crate::cluster::placement::LeadingZones;
use crate::cluster::{Catalog, Context, Placement, Topology};

const LEASE_MILLIS_MIN: u32 = (LivenessSettings::DEFAULT.lease_nanos / Nanos::PER_MILLI) as u32;
const LEASE_MILLIS_MAX: u32 = (LEASE_NANOS_MAX / Nanos::PER_MILLI) as u32;
/// The most tables with their own leading zones. The limit exists because every node sends the list to its clients.
const TABLES_MAX: usize = 256;

/// The lease duration and the leading zones. Of two values, the one that compares greater is the newer.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(default)]
pub struct Leadership {
    /// The number of changes so far.
    pub revision: u64,
    /// The duration of the leases that shards grant to leaders.
    pub lease_millis: u32,
    /// The longest lease that the cluster has ever had. A restarted shard waits this long for its earlier grants to
    /// end.
    pub longest_lease_millis: u32,
    /// The zones that should lead, the preferred one first. Without any, leaders spread over all zones.
    pub zones: Vec<u16>,
    /// The zones of the tables that do not follow the cluster's, by table name.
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
    /// Sets the lease, in milliseconds.
    Lease(u32),
    /// Sets the cluster's leading zones.
    Zones(Vec<u16>),
    /// Sets the leading zones of the table with this name. With None, the table follows the cluster's again.
    TableZones(String, Option<Vec<u16>>),
}

impl Leadership {
    /// Whether no operator has changed anything. Such settings are not stored, so older releases can read the list.
    #[must_use]
    pub fn is_default(&self) -> bool {
        self.revision == 0
    }

    /// The lease, and the longest one so far, in nanoseconds. A value from a corrupt list is clamped.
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

    /// The later of two versions.
    pub(super) fn later(&self, other: &Leadership) -> Leadership {
        let longest_lease_millis = self.longest_lease_millis.max(other.longest_lease_millis);
        Leadership { longest_lease_millis, ..self.max(other).clone() }
    }

    /// Resolves the leading zones from table names to table ids. Indexes and streams get their base table's zones.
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
    /// The node list after the change. None if the settings already have that value.
    ///
    /// # Errors
    /// Returns a message for the operator if the change is invalid.
    pub fn with_leadership(&self, change: &LeadershipChange) -> Result<Option<Topology>, String> {
        if self.leadership.has(change) {
            return Ok(None);
        }
        if self.version < ClusterVersion::LEADERSHIP {
            return Err(format!(
                "the lease and leading zones require cluster version {} (active: {}); run `forebay admin finish-upgrade`",
                ClusterVersion::LEADERSHIP,
                self.version
            ));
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
    /// Checks that an operator may give the table with this name zones of its own.
    pub fn check_has_own_leaders(&self, name: &str) -> Result<(), String> {
        let table = self.named(name).ok_or_else(|| format!("there is no table {name}"))?;
        let is_derived = self.settings(table.id).is_some_and(|it| it.derived.is_some());
        match is_derived || name == CANARY_TABLE {
            true => Err(format!("{name} is an internal table; name a table of your own")),
            false => Ok(()),
        }
    }
}

/// Passes the leading zones to placement, after they or the tables have changed.
pub(in crate::cluster) fn apply_zones(
    context: &Context,
    catalog: &Catalog,
    placement: &mut Placement,
) {
    if let Some(topology) = &context.topology {
        placement.set_leading_zones(topology.leadership.resolve(catalog));
    }
}
