//! Judges a table by its clients' writes and the operator's reports. Each write has a key of its own.

use std::collections::{BTreeMap, BTreeSet};

use forebay_net::recover::Source;
use forebay_recovery::Loss;

use crate::Stats;
use crate::indexes::compare::{Rows, name};

/// No node's wall clock is further from the clients'.
const SKEW_MICROS: u64 = 500_000;

#[derive(Default)]
pub(super) struct Ledger {
    /// By encoded key: when it was sent, and acknowledged.
    pub(super) writes: BTreeMap<Vec<u8>, (u64, u64)>,
    /// When the script last caused a fault.
    pub(super) fault_micros: u64,
    /// The archive had all ranges up to this time at the last audit.
    pub(super) archived_micros: Option<u64>,
    /// Each with the time of its report.
    losses: Vec<(Loss, u64)>,
    missing: BTreeSet<Vec<u8>>,
}

impl Ledger {
    /// Takes a report. Its range must have taken no write since the last fault.
    pub(super) fn report(&mut self, loss: &Loss, now_micros: u64) -> Result<(), String> {
        self.losses.push((loss.clone(), now_micros));
        if loss.seal.complete_micros < self.archived_micros {
            return Err(format!("despite the archive, {loss}"));
        }
        let mut later =
            self.writes.iter().filter(|(_, (sent, _))| *sent > self.fault_micros + SKEW_MICROS);
        match later.find(|(key, _)| loss.range.contains(key)) {
            Some((key, _)) => Err(format!("a quorum has written {}, and yet {loss}", name(key))),
            None => Ok(()),
        }
    }

    /// Only reported writes may be missing, and they stay so.
    pub(super) fn audit(&mut self, items: &Rows) -> Result<(), String> {
        if let Some(key) = self.missing.iter().find(|key| items.contains_key(*key)) {
            return Err(format!("the lost write {} is back", name(key)));
        }
        for (key, (sent, acknowledged)) in
            self.writes.iter().filter(|(key, _)| !items.contains_key(*key))
        {
            let covers = |(loss, reported): &(Loss, u64)| {
                loss.range.contains(key)
                    && sent < reported
                    && loss.seal.complete_micros < Some(acknowledged + SKEW_MICROS)
            };
            if !self.losses.iter().any(covers) {
                return Err(format!("no report covers the missing write {}", name(key)));
            }
            self.missing.insert(key.clone());
        }
        Ok(())
    }

    pub(super) fn count(&self, stats: &mut Stats) {
        stats.acknowledged_entries = self.writes.len() as u64;
        stats.recovered_ranges = self.losses.len() as u64;
        stats.refilled_ranges =
            self.losses.iter().filter(|it| it.0.seal.source == Source::Archive).count() as u64;
        stats.lost_writes = self.missing.len() as u64;
    }
}
