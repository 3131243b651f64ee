//! Further table settings: on-demand maxima, warm throughput, the stream's retention, the recovery period, and the KMS
//! key that `dev` describes.
//!
//! They are one JSON attribute of the [settings](TableSettings). Released clients omit it when they rewrite those, so
//! the system group keeps the stored one unless a request has its own.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::TableSettings;
use crate::admission::{Capacity, Caps};
use crate::derived::stream::{RETENTION_MICROS, RETENTION_MICROS_MIN};

/// The largest on-demand maximum or warm throughput, in units a second.
pub const THROUGHPUT_UNITS_MAX: u64 = 1_000_000;

/// The settings of a table that are stored apart from the others.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ExtendedSettings {
    /// The table's own. An index's derived table has that of its index.
    pub table: Throughput,
    /// Of global indexes, by name.
    pub indexes: BTreeMap<String, Throughput>,
    /// The ARN for `SSEDescription`, or empty. Nothing is encrypted with it.
    pub kms_key: String,
    /// How long the table's streams keep a record; None is 24 hours.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub stream_retention_seconds: Option<u64>,
    /// The table's recovery period; 0 is the cluster's. In a request, None keeps the stored one.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub recovery_days: Option<u32>,
}

/// Of a table or global index. Each pair has read and write units a second; 0 is not set.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Throughput {
    /// The limit while the enforced capacity is on demand.
    pub on_demand_max: [u64; 2],
    /// The traffic for which partitions split in advance.
    pub warm: [u64; 2],
    /// The equal partitions that this takes. The system group's leader computes it.
    pub warm_partitions: u64,
}

impl ExtendedSettings {
    fn throughputs(&mut self) -> impl Iterator<Item = &mut Throughput> {
        self.indexes.values_mut().chain([&mut self.table])
    }

    /// Sets each [`Throughput::warm_partitions`]. The error is a message for the user.
    pub fn count_partitions(&mut self, caps: &Caps, partitions_max: u64) -> Result<(), String> {
        for Throughput { on_demand_max, warm, warm_partitions } in self.throughputs() {
            if on_demand_max.iter().chain(&*warm).any(|units| *units > THROUGHPUT_UNITS_MAX) {
                return Err(format!("a throughput has at most {THROUGHPUT_UNITS_MAX} units"));
            }
            let [read_units, write_units] = *warm;
            *warm_partitions =
                Capacity::Provisioned { read_units, write_units }.partitions_needed(caps);
            if *warm_partitions > partitions_max {
                return Err(format!(
                    "this warm throughput needs {warm_partitions} partitions; the limit is {partitions_max}"
                ));
            }
        }
        Ok(())
    }
}

impl TableSettings {
    /// How long the table's streams keep a record.
    #[must_use]
    pub fn stream_retention_micros(&self) -> u64 {
        let seconds = self.extended.as_ref().and_then(|it| it.stream_retention_seconds);
        seconds
            .unwrap_or(u64::MAX)
            .saturating_mul(1_000_000)
            .clamp(RETENTION_MICROS_MIN, RETENTION_MICROS)
    }

    /// The table's own recovery period. It can only shorten the archive's retention.
    #[must_use]
    pub fn recovery_days(&self) -> Option<u32> {
        self.extended.as_ref()?.recovery_days.filter(|days| *days > 0)
    }

    /// Changes it.
    pub fn set_recovery_days(&mut self, days: Option<u32>) {
        if self.recovery_days() != days {
            self.extended.get_or_insert_default().recovery_days = Some(days.unwrap_or(0));
        }
    }

    /// The throughput settings of an index, or of the table itself.
    #[must_use]
    pub fn throughput(&self, index: Option<&str>) -> Throughput {
        let Some(extended) = &self.extended else { return Throughput::default() };
        index.map_or(extended.table, |name| extended.indexes.get(name).copied().unwrap_or_default())
    }

    /// Changes them.
    pub fn set_throughput(&mut self, index: Option<&str>, throughput: Throughput) {
        if self.throughput(index) == throughput {
            return;
        }
        let extended = self.extended.get_or_insert_default();
        match index {
            Some(name) => _ = extended.indexes.insert(name.to_owned(), throughput),
            None => extended.table = throughput,
        }
    }

    /// Sets [`ExtendedSettings::kms_key`], in the same way.
    pub fn set_kms_key(&mut self, arn: String) {
        if self.extended.is_some() || !arn.is_empty() {
            self.extended.get_or_insert_default().kms_key = arn;
        }
    }

    /// Drops the throughput of indexes that are gone, and the on-demand maxima of a provisioned table.
    pub fn prune_throughput(&mut self) {
        let Some(extended) = &mut self.extended else { return };
        extended.indexes.retain(|name, _| self.features.index(name).is_some_and(|it| !it.is_local));
        if matches!(self.declared_capacity, Some(Capacity::Provisioned { .. })) {
            extended.throughputs().for_each(|it| it.on_demand_max = [0; 2]);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::table::to_json;

    #[test]
    fn the_stored_form_is_fixed() {
        let table = Throughput { on_demand_max: [0, 7], warm: [3001, 1], warm_partitions: 0 };
        let mut extended = ExtendedSettings { table, ..ExtendedSettings::default() };
        assert!(extended.count_partitions(&Caps::default(), 1).is_err());
        assert_eq!(extended.count_partitions(&Caps::default(), 2), Ok(()));
        let golden = r#"{"table":{"on_demand_max":[0,7],"warm":[3001,1],"warm_partitions":2},"indexes":{},"kms_key":""}"#;
        assert_eq!(to_json(&extended), golden);
    }
}
