//! A heartbeat's body, in JSON, and what a reader makes of a folder of them.

use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

use forebay_core::message::IDLE_MARGIN_MICROS;
use forebay_core::routing::KeyRange;
use serde::{Deserialize, Serialize};

use super::{Mark, RunId, json};
use crate::layout::Name;

/// A series has ended when so many of its heartbeats are missing.
const MISSED_MAX: u64 = 3;

/// A partition's claim that nothing has changed.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Idle {
    /// Its run.
    pub run: RunId,
    /// The run's last record, which the archive has.
    pub mark: Mark,
    /// Its keys.
    #[serde(with = "json::range")]
    pub range: KeyRange,
    /// No later write to these keys takes effect until this time.
    pub until_micros: u64,
    /// The [recovery that its run names](forebay_core::changes::feed::RunUpdate::recovered_micros).
    #[serde(default, skip_serializing_if = "json::is_zero")]
    pub recovered_micros: u64,
}

/// One pump's claims for all its idle partitions.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Heartbeat {
    /// When the next one is due.
    pub interval_micros: u64,
    /// By the table's id.
    pub tables: BTreeMap<u64, Vec<Idle>>,
}

/// The heartbeats in one folder.
#[derive(Debug, Default)]
pub struct Heartbeats {
    pub(crate) folder: String,
    /// The newest intact one of each series, newest first.
    pub(crate) newest: Vec<(Name, Rc<Heartbeat>)>,
    pub(crate) replaced: Vec<Name>,
    /// With their errors.
    pub(crate) corrupt: Vec<(Name, String)>,
}

impl Heartbeats {
    /// The tables that have claims.
    #[must_use]
    pub fn tables(&self) -> BTreeSet<u64> {
        self.newest.iter().flat_map(|(_, it)| it.tables.keys().copied()).collect()
    }

    /// The claims of one table's partitions.
    pub fn of(&self, table: u64) -> impl Iterator<Item = &Idle> {
        self.newest.iter().filter_map(move |(_, it)| it.tables.get(&table)).flatten()
    }

    /// The greatest age of a claim that a working pump keeps renewing.
    #[must_use]
    pub fn age_micros_max(&self) -> u64 {
        let interval_micros = self.newest.iter().map(|(_, it)| it.interval_micros).max();
        interval_micros.unwrap_or(0).saturating_mul(MISSED_MAX).saturating_add(IDLE_MARGIN_MICROS)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn golden_json_of_a_heartbeat() {
        let json = concat!(
            r#"{"interval_micros":1,"tables":{"2":[{"run":{"group":3,"incarnation":4},"#,
            r#""mark":{"position":5,"time_micros":6,"hash":7},"range":["",null],"until_micros":8}]}}"#
        );
        let heartbeat: Heartbeat = serde_json::from_str(json).unwrap();
        assert_eq!(heartbeat.tables[&2][0].range, KeyRange::ALL);
        assert_eq!(serde_json::to_string(&heartbeat).unwrap(), json);
    }
}
