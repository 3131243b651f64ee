//! Finds [`ReplicaDetails::chosen_micros`]. Forcing a replica makes its unchosen entries look like chosen ones, so the
//! shard notes the time before that, and the seal stores it. After a restart between the two, the time is unknown.

use std::collections::BTreeMap;

use forebay_core::ids::GroupId;
use forebay_storage::store::GroupOrdinal;

use super::reports;
use crate::partition::Blocked;
use crate::recover::{RecoverStep, ReplicaDetails};
use crate::shard::groups::Groups;

/// Each replica's chosen and [current](ReplicaDetails::current_micros) time before it was last forced.
#[derive(Debug, Default)]
pub(super) struct ChosenTimes(BTreeMap<GroupId, (u64, u64)>);

impl ChosenTimes {
    /// Precedes each step.
    pub(super) fn prepare(
        &mut self,
        groups: &mut Groups,
        step: &RecoverStep,
    ) -> Result<(), Blocked> {
        if let RecoverStep::Force { replica: id, .. } = step
            && let Some(group) = reports::find(groups, *id)
            && !is_forced(groups, group)
        {
            let details = self.inspect(groups, group)?;
            self.0.insert(id.group, (details.chosen_micros, details.current_micros));
        }
        Ok(())
    }

    pub(super) fn inspect(
        &self,
        groups: &mut Groups,
        group: GroupOrdinal,
    ) -> Result<ReplicaDetails, Blocked> {
        let details = reports::inspect(groups, group)?;
        let (stored, replica) =
            (&groups.store.groups, groups.cluster().and_then(|it| it.replica(group)));
        if is_forced(groups, group) {
            let (chosen_micros, current_micros) =
                self.0.get(&stored.id(group)).copied().unwrap_or_default();
            return Ok(ReplicaDetails { chosen_micros, current_micros, ..details });
        }
        let era = replica.map_or(0, |it| it.figures().promised.era());
        let mut chosen_micros = stored_micros(&details, era);
        // A forced leader's heartbeats prove nothing either.
        let current_micros = if is_sealed(&details, era) { details.current_micros } else { 0 };
        // A forced parent's log may just have created it.
        let origin = stored
            .lineage(group)
            .and_then(|it| it.origin())
            .filter(|it| it.slot == stored.applied_slot(group));
        if let Some(parent) = origin.and_then(|it| groups.running(it.parent)) {
            match self.inspect(groups, parent) {
                Err(Blocked::Page(page)) => return Err(Blocked::Page(page)),
                // The parent's corrupt page does not make the child unusable.
                parent => {
                    chosen_micros = chosen_micros.min(parent.map_or(0, |it| it.chosen_micros))
                }
            }
        }
        Ok(ReplicaDetails { chosen_micros, current_micros, ..details })
    }
}

/// Whether the replica may have applied entries that were never chosen.
fn is_forced(groups: &Groups, group: GroupOrdinal) -> bool {
    let replica = groups.cluster().and_then(|it| it.replica(group));
    replica.is_some_and(|it| it.survivors().is_some()) || groups.store.groups.has_unchosen(group)
}

/// Whether no recovery has begun since the replica's last seal.
fn is_sealed(details: &ReplicaDetails, era: u64) -> bool {
    era <= details.seal.map_or(0, |it| it.era)
}

/// The time that follows from a replica's rows and the era of its promise.
fn stored_micros(details: &ReplicaDetails, era: u64) -> u64 {
    let logged_micros = details.feed_micros.max(details.queue_micros);
    if is_sealed(details, era) && details.seal.is_none_or(|it| logged_micros >= it.floor_micros) {
        return logged_micros;
    }
    details.seal.filter(|it| !it.is_estimate).and_then(|it| it.complete_micros).unwrap_or(0)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::recover::{Seal, Source};

    #[test]
    fn records_that_a_forced_replica_has_applied_prove_nothing_after_a_restart() {
        let time = |feed_micros, seal, era| {
            stored_micros(&ReplicaDetails { feed_micros, seal, ..Default::default() }, era)
        };
        let seal = Some(Seal {
            source: Source::Replica,
            complete_micros: Some(100),
            is_estimate: false,
            floor_micros: 200,
            era: 1,
            supersedes: true,
        });
        assert_eq!(time(100, None, 0), 100, "never forced");
        assert_eq!(time(180, None, 1), 0, "forced");
        assert_eq!(time(180, seal, 1), 100, "sealed");
        assert_eq!(time(250, seal, 1), 250, "released, and written to");
        assert_eq!(time(280, seal, 2), 100, "forced again");
    }
}
