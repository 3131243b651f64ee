//! Judges a table by its clients' writes and the operator's reports. Each of these writes has a key of its own; the
//! [model](super::model) also has the others.

use std::collections::{BTreeMap, BTreeSet};

use forebay_archive::{Gap, GapCause};
use forebay_net::recover::Source;
use forebay_recovery::Loss;

use crate::Stats;
use crate::indexes::compare::{Rows, name};

/// No node's wall clock is further from the clients'.
pub(super) const SKEW_MICROS: u64 = 500_000;

#[derive(Default)]
pub(super) struct Ledger {
    /// By encoded key: when it was sent, and acknowledged.
    pub(super) writes: BTreeMap<Vec<u8>, (u64, u64)>,
    /// When the script last caused a fault.
    pub(super) fault_micros: u64,
    /// The first and the last time of each period from a loss until the end of a recovery that reported it.
    outages: Vec<(u64, u64)>,
    /// How many of `losses` were reported during outages that have ended.
    ended_losses: usize,
    /// Counts those that the model has accepted.
    pub(super) restores: u64,
    /// The archive had all ranges up to this time at the last audit.
    pub(super) archived_micros: Option<u64>,
    /// Each with the time of its report.
    losses: Vec<(Loss, u64)>,
    missing: BTreeSet<Vec<u8>>,
    /// The keys on the disks that were last put back.
    on_disks: BTreeSet<Vec<u8>>,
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

    /// Ends an outage. Its reports are found by their order, because the operator's clock differs from the script's.
    pub(super) fn end_outage(&mut self, from_micros: u64, until_micros: u64) {
        if std::mem::replace(&mut self.ended_losses, self.losses.len()) < self.losses.len() {
            self.outages.push((from_micros, until_micros));
        }
    }

    /// Takes the keys that a salvage finds in all nodes' snapshots, the first of which was taken at `first_micros`.
    pub(super) fn note_disks(
        &mut self,
        keys: Vec<Vec<u8>>,
        first_micros: u64,
    ) -> Result<(), String> {
        self.on_disks = BTreeSet::from_iter(keys);
        let earlier = self.writes.iter().filter(|(_, (_, at))| at + SKEW_MICROS < first_micros);
        let mut keys = earlier.map(|(key, _)| key).filter(|key| !self.missing.contains(*key));
        match keys.find(|key| !self.on_disks.contains(*key)) {
            Some(key) => Err(format!("no snapshot's salvage has the write {}", name(key))),
            None => Ok(()),
        }
    }

    /// Only reported writes that no disk had may be missing, and they stay so.
    pub(super) fn audit(&mut self, items: &Rows) -> Result<(), String> {
        if let Some(key) = self.missing.iter().find(|key| items.contains_key(*key)) {
            return Err(format!("the lost write {} is back", name(key)));
        }
        for (key, (sent, acknowledged)) in
            self.writes.iter().filter(|(key, _)| !items.contains_key(*key))
        {
            if self.on_disks.contains(key) && !self.missing.contains(key) {
                return Err(format!("the recovery has lost {}, which was on a disk", name(key)));
            }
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

    /// Whether a recovery up to this timestamp may have lost a write that was sent and has ended at these times.
    pub(super) fn may_have_lost(&self, key: &[u8], (sent, ended): (u64, u64), micros: u64) -> bool {
        self.losses.iter().any(|(Loss { range, seal, .. }, reported)| {
            range.contains(key)
                && sent < *reported
                && seal.floor_micros <= micros
                && seal.complete_micros < Some(ended.saturating_add(SKEW_MICROS))
        })
    }

    /// Whether the gap meets an outage after which a recovery has reported a loss.
    pub(super) fn explains(&self, gap: &Gap) -> bool {
        gap.cause != GapCause::Ambiguous
            && self.outages.iter().any(|&(from, until)| {
                gap.from_micros <= until + SKEW_MICROS
                    && gap.until_micros.is_some_and(|it| it + SKEW_MICROS >= from)
            })
    }

    pub(super) fn count(&self, stats: &mut Stats) {
        stats.acknowledged_entries = self.writes.len() as u64;
        stats.recovered_ranges = self.losses.len() as u64;
        stats.refilled_ranges =
            self.losses.iter().filter(|it| it.0.seal.source == Source::Archive).count() as u64;
        stats.restores += self.restores;
        stats.lost_writes = self.missing.len() as u64;
    }
}
