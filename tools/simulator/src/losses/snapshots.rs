//! All machines are put back from snapshots of different times, and every disk is intact.
//!
//! ```text
//!   snapshot ─► writes, splits ─► snapshot ─► … ─► all lose power ─► all are put back ─► recover ─► audit
//! ```
//!
//! **Rule (whole disk).** A salvage reads each snapshot. Together they must have every write that was acknowledged
//! before the first one. After the online recovery, the table must have every acknowledged write that any of them has.

use super::{Script, Task};
use crate::process::unix_micros;
use crate::{FailureKind, Options};

impl Options {
    /// Whether the run's quorums are lost to snapshots. Such a run has no archive that could supply the writes.
    pub(crate) fn puts_all_back(&self) -> bool {
        self.losses && self.seed % 8 == 7
    }
}

impl Script<'_> {
    pub(super) fn put_all_back_and_recover(&mut self) -> Option<()> {
        let (mut places, mut copies) = (self.survivors(), Vec::new());
        let mut first_micros = None;
        while !places.is_empty() {
            // Meanwhile the other nodes hear of writes that the previous snapshot lacks.
            self.pass(500, 1_500)?;
            if self.random.chance(1, 3) {
                let group = self.pick_group();
                self.split(group);
                self.pass(0, 100)?;
            }
            let place = places.swap_remove(self.random.below(places.len()));
            self.say(format!("a snapshot of node {place} is taken"));
            first_micros.get_or_insert(unix_micros(self.world.now));
            for number in self.world.beside(place) {
                copies.push((number, self.world.nodes[number].copy(true, &mut self.random)));
            }
        }
        self.survivors().into_iter().for_each(|place| self.stop(place));
        let mut stored = Vec::new();
        for (number, copy) in copies {
            let node = &mut self.world.nodes[number];
            assert!(node.put_back(copy), "no WAL was lost since the snapshot");
            stored.extend(node.salvaged_keys());
        }
        let verdict = self.desk.borrow_mut().ledger.note_disks(stored, first_micros?);
        if let Err(violation) = verdict {
            self.world.fail(FailureKind::Answer, violation);
            return None;
        }
        self.world.stats.put_back += self.survivors().len() as u64;
        self.world.agreement = Default::default();
        self.note_fault();
        self.survivors().into_iter().for_each(|place| self.start(place));
        // The nodes reveal each other's rollbacks, and restart.
        self.pass(4_000, 6_000)?;
        if self.random.chance(1, 2) {
            self.cut_power(&self.survivors())?;
            self.pass(2_000, 3_000)?;
        }
        self.perform(Task::Recover)
    }
}
