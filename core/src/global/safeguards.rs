//! Keeps a global table complete when a replica leaves (**Rule (region drain)**) or loses values (**Rule (resync)**).
//!
//! ```text
//!   leave:   requested ─► the replica rejects writes ─► those that stay have its writes ─► detached ─► released
//!   resync:  a loss ─► the floor falls to 0 ─► all replicas copy to each other ─► the floor rises ─► pruning ─► ready
//! ```
//!
//! A region that was put back from a copy looks intact to itself. So each replica keeps a counter for each peer, and
//! raises it when its items have changed and the peer has confirmed the current value. A peer that remembers a higher
//! value proves a rollback, whatever the clocks say.
//!
//! None of this is in the [`Members`](super::Members), which must stay equal to those of a region at cluster version 12.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use super::{Greeting, Member, Replicas};
use crate::planted::{self, Bug};

/// The drains and resyncs of a global table. Replicas are named by the ids of their tables.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Safeguards {
    /// The replicas that are being removed. Peers merge it.
    pub leaving: BTreeSet<u64>,
    /// Those of them that this region gives up if they stay unreachable.
    pub forced: BTreeSet<u64>,
    /// By each region that was given up: the time up to which its writes are known to have arrived, or 0.
    pub losses: BTreeMap<String, u64>,
    /// This replica's, while it may lack values.
    pub resync: Option<Resync>,
    /// The revision of the last repair that an operator has requested. Peers merge it.
    pub repair: u64,
    /// That operator's choice.
    pub missing: Missing,
    /// By peer.
    pub counters: BTreeMap<u64, Counters>,
    /// This replica was removed without a loss, and its table is deleted once the others know that.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub awaits_deletion: bool,
}

/// What a repair does with an old item that only some replicas have. The others have either lost it, or purged the
/// tombstone of its delete, and nothing that they store tells which.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Missing {
    /// It stays a difference.
    #[default]
    Report,
    /// All replicas get it.
    Restore,
    /// All replicas get it if this region has it, and otherwise delete it.
    Trust(String),
}

/// A resynchronization under way.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Resync {
    /// The copies began after every partition had lowered its floor, so none of their values is ignored.
    pub is_copying: bool,
    /// The replica may have items whose tombstones its peers have purged.
    pub prunes: bool,
}

/// The counters that reveal a rollback of one of two replicas.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Counters {
    /// This replica's.
    pub own: u64,
    /// The highest that the peer has sent.
    pub seen: u64,
}

impl Greeting {
    /// Whether the sender may lack values.
    #[must_use]
    pub fn is_resyncing(&self) -> bool {
        self.safeguards.as_ref().is_some_and(|it| it.resync.is_some())
    }

    /// The sender's counters for the replica with this table.
    #[must_use]
    pub fn counters(&self, table: u64) -> Option<Counters> {
        Some(self.safeguards.as_ref()?.counters.get(&table).copied().unwrap_or_default())
    }
}

impl Replicas {
    /// Whether this replica is being removed.
    #[must_use]
    pub fn is_leaving(&self, member: &Member) -> bool {
        let both = self.safeguards.as_ref().zip(member.table);
        both.is_some_and(|(it, table)| it.leaving.contains(&table))
    }

    /// Whether any replica is being removed.
    #[must_use]
    pub fn has_removal(&self) -> bool {
        self.safeguards.as_ref().is_some_and(|it| !it.leaving.is_empty())
    }

    /// See [`Safeguards::awaits_deletion`].
    #[must_use]
    pub fn awaits_deletion(&self) -> bool {
        self.safeguards.as_ref().is_some_and(|it| it.awaits_deletion)
    }

    /// See [`Safeguards::resync`].
    #[must_use]
    pub fn resync(&self) -> Option<Resync> {
        self.safeguards.as_ref()?.resync
    }

    /// Whether the replica in `region` may lack values, as far as this region knows.
    #[must_use]
    pub fn is_resyncing(&self, region: &str) -> bool {
        match region == self.regions.region {
            true => self.resync().is_some(),
            false => self.peers.get(region).is_some_and(|it| it.observed.is_resyncing),
        }
    }

    /// The tables that must have the writes of the replica in `region` before it goes: all that stay, since any one of
    /// them may be about to leave too. If none stays, all others. None while only unfilled replicas would stay.
    #[must_use]
    pub fn drain_targets(&self, region: &str) -> Option<Vec<u64>> {
        let members = self.regions.members.iter();
        let others = members.filter(|(name, it)| *name != region && !it.is_removed);
        let (leaving, staying): (Vec<&Member>, _) =
            others.map(|(_, it)| it).partition(|it| self.is_leaving(it));
        let targets = if staying.is_empty() { leaving } else { staying };
        let is_safe =
            targets.iter().any(|it| self.is_filled(it)) || planted::has(Bug::LeaveUnfilledBehind);
        is_safe.then(|| targets.iter().filter_map(|it| it.table).collect())
    }

    pub(super) fn begin_removal(&mut self, region: &str, is_forced: bool) {
        let Some(member) = self.regions.members.get_mut(region) else { return };
        // A replica opens only after all others know its table.
        match self.safeguards.as_mut().zip(member.table) {
            Some((safeguards, table)) => {
                safeguards.leaving.insert(table);
                safeguards.forced.extend(is_forced.then_some(table));
            }
            None => member.is_removed = true,
        }
    }

    /// Has all replicas copied to each other again. After a rollback, peers may have seen the next count already.
    pub(super) fn request_copies(&mut self, at_least: u64) {
        if let Some(own) = self.regions.members.get_mut(&self.regions.region) {
            own.resyncs = at_least.max(own.resyncs + 1);
        }
    }

    /// Begins a resynchronization in which this replica takes values of any age.
    pub(super) fn begin_refill(&mut self, prunes: bool, revision: u64) {
        self.regions.floor_micros = 0;
        self.begin_resync(prunes, revision);
    }

    fn begin_resync(&mut self, prunes: bool, revision: u64) {
        self.request_copies(revision);
        self.peers.values_mut().for_each(|it| it.verified_micros = 0);
        if let Some(Safeguards { resync, .. }) = &mut self.safeguards {
            let prunes = prunes || resync.is_some_and(|it| it.prunes);
            *resync = Some(Resync { is_copying: false, prunes });
        }
    }

    pub(super) fn advance_resync(&mut self) {
        let Some(Safeguards { resync, .. }) = &mut self.safeguards else { return };
        if let Some(lowered) = resync.take().filter(|it| !it.is_copying) {
            *resync = Some(Resync { is_copying: true, ..lowered });
            self.request_copies(0);
        }
    }

    /// Does nothing during a resynchronization, which needs the peers' floors to tell deleted items from lost ones.
    pub(super) fn begin_repair(&mut self, missing: &Missing, revision: u64) {
        let is_busy = self.regions.members.keys().any(|it| self.is_resyncing(it));
        let is_due = self.regions.has_peers() && !is_busy;
        if let Some(safeguards) = self.safeguards.as_ref().filter(|_| is_due) {
            self.join_repair(revision.max(safeguards.repair + 1), missing, revision);
        }
    }

    /// Begins this replica's part of a repair, unless it has done so.
    fn join_repair(&mut self, repair: u64, missing: &Missing, revision: u64) {
        let Some(own) = self.safeguards.as_mut().filter(|it| it.repair < repair) else { return };
        (own.repair, own.missing) = (repair, missing.clone());
        match missing {
            Missing::Trust(region) if self.regions.peers().any(|(it, _)| it == region) => {
                self.begin_refill(true, revision)
            }
            Missing::Restore => self.begin_refill(false, revision),
            _ if planted::has(Bug::RepairRevives) => self.begin_refill(false, revision),
            Missing::Report | Missing::Trust(_) => self.begin_resync(false, revision),
        }
    }

    pub(super) fn merge_safeguards(&mut self, greeting: &Greeting, revision: u64) {
        let table = self.regions.table;
        let (Some(own), Some(its), Some(sent)) =
            (&mut self.safeguards, &greeting.safeguards, greeting.counters(table))
        else {
            return;
        };
        own.leaving.extend(&its.leaving);
        let counters = own.counters.entry(greeting.table).or_default();
        let is_rolled_back = sent.seen > counters.own && !planted::has(Bug::IgnoreRegionRollback);
        *counters =
            Counters { own: counters.own.max(sent.seen), seen: counters.seen.max(sent.own) };
        if is_rolled_back {
            self.begin_refill(true, revision);
        }
        self.join_repair(its.repair, &its.missing, revision);
    }

    /// Derives what follows from a change, and forgets the replicas that are gone.
    pub(super) fn settle_safeguards(&mut self) {
        let (is_filling, regions) = (self.is_filling(), &mut self.regions);
        let Some(safeguards) = &mut self.safeguards else { return };
        // It has no writes of its own, or nowhere to send them.
        if safeguards.leaving.contains(&regions.table) && (is_filling || !regions.has_peers()) {
            // Its last peer has gone before it learned of this removal.
            if regions.is_leaving && !is_filling && !regions.is_detached() {
                safeguards.losses.insert(regions.region.clone(), regions.floor_micros);
            }
            regions.members.entry(regions.region.clone()).and_modify(|it| it.is_removed = true);
        }
        let takes_part = |table: &u64| {
            regions.has_peers() && *table == regions.table || regions.region_of(*table).is_some()
        };
        safeguards.leaving.retain(takes_part);
        safeguards.forced.retain(takes_part);
        safeguards.counters.retain(|table, _| takes_part(table));
        safeguards.losses.retain(|it, _| regions.members.get(it).is_some_and(|it| it.is_removed));
        safeguards.resync.take_if(|_| !regions.has_peers());
        regions.resync = safeguards.resync;
        // The only complete replica keeps serving until another one can.
        self.regions.is_leaving = safeguards.leaving.contains(&regions.table)
            && self.drain_targets(&self.regions.region).is_some();
    }
}
