//! Stores the [replicas](forebay_core::global::Replicas) of global tables, and creates those that other regions ask
//! for. In this module, a *replica* is one region's copy of a global table, not a member of a Paxos group.
//!
//! A [`Greeting`] is the message in which one region's replica describes itself to another.

use forebay_core::global::{Greeting, LOST_TABLE, ReplicaChange, Replicas, Safeguards};
use forebay_core::ids::TableId;
use forebay_core::table::{ExtendedSettings, FeatureState, TableRecord, TableSettings};

use crate::cluster::{Chosen, Context, Creations, Credentials, NewTable, NotStored, SystemState};

/// The longest time that handling a `Greeting`, in which another region describes its copy of a global table, waits for
/// its changes to be chosen. Meanwhile a later greeting can record its own arrival time as the time of the last
/// comparison of the two regions' table definitions. So the waiting greeting's arrival time can be earlier than that
/// recorded time, but by at most this duration. A larger difference shows that the clock was set back.
const GREETING_MICROS_MAX: u64 = 30_000_000;

/// Whether the change removes this region's replica of the global table, and the other regions already have all of that
/// replica's writes.
fn leaves_without_loss(old: &Replicas, change: &ReplicaChange, new: &Replicas) -> bool {
    let is_drained = matches!(change, ReplicaChange::Detach { region, lost_after_micros: None, .. } if *region == new.regions.region);
    !old.regions.is_detached()
        && new.regions.is_detached()
        && (is_drained && old.regions.is_leaving || new.is_filling())
}

/// Adjusts `state` after a change of a global table's replicas. `before` is the state before the change. If
/// `may_delete` is set, and this region's replica was removed without losing any write, marks the table for deletion.
fn settle_deletion(
    before: &FeatureState,
    change: &ReplicaChange,
    state: &mut FeatureState,
    may_delete: bool,
) {
    let Some((old, new)) = before.replicas.as_ref().zip(state.replicas.as_mut()) else { return };
    if may_delete && leaves_without_loss(old, change, new) {
        new.safeguards.get_or_insert_default().awaits_deletion = true;
    }
}

impl Credentials {
    /// Records that a paired region has contacted this cluster. The contact shows that the addresses which that region
    /// has stored lead to this cluster. So this cluster is the original, and not a clone that runs at other addresses.
    pub fn note_contact(&mut self, region: &str) {
        self.contacts.insert(region.to_owned());
    }

    /// The paired regions that have not contacted this cluster since this shard became the system group's leader.
    pub fn silent_regions(&self) -> impl Iterator<Item = &String> {
        self.pairings.peers.keys().filter(|it| !self.contacts.contains(*it))
    }
}

impl Creations {
    /// Begins to create this region's replica of another region's table. Clients cannot use it until it has all items.
    pub fn create_replica(
        &mut self,
        context: &mut Context,
        region: &str,
        (source, settings): (&TableRecord, TableSettings),
        greeting: &Greeting,
        partitions_min: u32,
        now_micros: u64,
    ) -> Result<(), NotStored> {
        // The new replica's revision, which is a timestamp, must be no earlier than the source table's. Otherwise, if
        // this node's clock is slow, writes in this region could get timestamps below the lowest that other regions
        // accept.
        let revision = now_micros.max(settings.feature_state.revision);
        let mut replicas = Replicas::joining(greeting, region, 0, revision).ok_or_else(|| {
            NotStored::ReplicaGone(format!(
                "{region} {LOST_TABLE} {}; remove the replica, and add it again",
                source.name
            ))
        })?;
        let repair = greeting.safeguards.as_ref().map_or(0, |it| it.repair);
        replicas.safeguards = Some(Safeguards { repair, ..Safeguards::default() });
        let is_operator_limit = settings.operator_limit(source.capacity).is_some();
        replicas.sharing = settings.feature_state.replicas.and_then(|it| it.sharing);
        let TableSettings { declared_capacity, infrequent_access, features, .. } = settings;
        let mut settings = TableSettings {
            declared_capacity,
            infrequent_access,
            features,
            extended: settings.extended.map(|it| ExtendedSettings { recovery_days: None, ..it }),
            ..TableSettings::default()
        };
        settings.note_limit(source.capacity, is_operator_limit);
        let (name, schema) = (source.name.clone(), source.schema.clone());
        let new = NewTable { name, schema, partitions: 0, created_unix_millis: now_micros / 1000 };
        let id = self.create_closed(context, new, source, settings, partitions_min)?;
        replicas.regions.table = id.0;
        replicas.regions.members.entry(region.to_owned()).and_modify(|it| it.table = Some(id.0));
        let state = &mut self.queue.back_mut().expect("it was just queued").settings.feature_state;
        (state.revision, state.replicas) = (revision, Some(replicas));
        Ok(())
    }
}

impl SystemState {
    /// Applies a change to the set of regions that hold a global table, or to the state of their replicas. The revision
    /// of the table's settings is not incremented. If it were, a user's concurrent update of the settings would fail
    /// with a conflict.
    pub fn change_replicas(
        &mut self,
        id: TableId,
        change: &ReplicaChange,
        now_micros: u64,
    ) -> Result<(), NotStored> {
        let deletes_removed = self.credentials.pairings.deletes_removed;
        // Check that the table may be deleted before applying the change, because the change clears the flag that the
        // table awaits its deletion.
        if deletes_removed && *change == (ReplicaChange::Dispose { deletes: true }) {
            self.archiving.check_deletable(&self.catalog, id).map_err(NotStored::Invalid)?;
        }
        let table = self.changeable(id)?;
        NotStored::check_not_home(&table.record.name)?;
        if table.settings.derived.is_some() {
            return Err(NotStored::derived(&table.record.name));
        }
        let (before, was_closed) =
            (table.settings.feature_state.clone(), table.settings.is_closed());
        if was_closed && matches!(change, ReplicaChange::Add { .. }) {
            return Err(NotStored::Busy);
        }
        table
            .settings
            .feature_state
            .change_replicas(id.0, change, now_micros)
            .map_err(NotStored::Invalid)?;
        let may_delete = deletes_removed && !table.settings.deletion_protection;
        let is_awaited = before.replicas.as_ref().is_some_and(Replicas::awaits_deletion);
        if may_delete && is_awaited && *change == (ReplicaChange::Dispose { deletes: true }) {
            let name = table.record.name.clone();
            tracing::info!("deleting table {name}, whose replica was removed");
            self.archiving.date_deletion(&mut self.catalog, id, now_micros / 1000);
            self.delete(id);
            return Ok(());
        }
        settle_deletion(&before, change, &mut table.settings.feature_state, may_delete);
        if table.settings.feature_state != before {
            let then = (was_closed && !table.settings.is_closed()).then_some(Chosen::Opened(id));
            let record = table.record.clone();
            self.write_table(&record, then);
        }
        Ok(())
    }

    /// Compares the table's definition with the one that another region has sent with its `Greeting`. Adopts the parts
    /// in which that definition is newer, and records which parts still differ.
    pub fn follow_definition(
        &mut self,
        id: TableId,
        (source, sent): (&TableRecord, &TableSettings),
        greeting: &Greeting,
        arrived_micros: u64,
    ) -> Result<(), NotStored> {
        let table = self.changeable(id)?;
        let (old, mut new) = (&table.settings, table.settings.clone());
        let replicas = old.feature_state.replicas.as_ref();
        if !replicas.is_some_and(|it| it.safeguards.is_some() && it.knows(greeting)) {
            return Ok(());
        }
        new.adopt_parts(sent, &table.record.schema);
        let is_adopted = !new.differing_parts(old).is_empty();
        if is_adopted {
            // Increment the revision, so that a user's concurrent update fails with a conflict instead of writing the
            // old definition back.
            new.revision += 1;
            new.prune_throughput();
            new.feature_state.follow(&old.features, &new.features, arrived_micros);
        }
        let is_enforced = |record: &TableRecord, settings: &TableSettings| {
            record.capacity.is_some() && record.capacity == settings.declared_capacity
        };
        if new.declared_capacity != old.declared_capacity {
            // **Rule (operator's limit).**
            let is_operator_limit = old.operator_limit(table.record.capacity).is_some();
            if !is_operator_limit && (is_enforced(source, sent) || is_enforced(&table.record, old))
            {
                table.record.capacity = new.declared_capacity.or(table.record.capacity);
            }
            new.note_limit(table.record.capacity, is_operator_limit);
        }
        let parts = new.differing_parts(sent);
        let peers = &mut new.feature_state.replicas.as_mut().expect("it knows the sender").peers;
        let mut peer = peers.get(&greeting.from).cloned().unwrap_or_default();
        // A `Greeting` carries another region's definition of the table. Its handler runs again whenever its
        // changes have been chosen. Two waiting greetings with different definitions could thus take turns
        // overwriting `differing_parts` forever. So only a greeting that arrived after `compared_micros` may update
        // that field. There is one exception. No greeting waits longer than `GREETING_MICROS_MAX`, so if
        // `compared_micros` is further ahead than that, the clock was set back, and the update is allowed.
        let age_micros = peer.compared_micros.checked_sub(arrived_micros);
        if peer.differing_parts != parts && age_micros.is_none_or(|it| it > GREETING_MICROS_MAX) {
            (peer.differing_parts, peer.compared_micros) = (parts, arrived_micros);
            peers.insert(greeting.from.clone(), peer);
        }
        if new != *old {
            table.settings = new;
            let record = table.record.clone();
            self.write_table(&record, is_adopted.then_some(Chosen::Capacity(id)));
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_removed_replica_that_is_kept_instead_of_deleted_rejects_writes_until_its_release() {
        let add = ReplicaChange::Add { own: "a".to_owned(), region: "b".to_owned() };
        for keep in [ReplicaChange::Dispose { deletes: false }, ReplicaChange::Release] {
            let mut state = FeatureState::default();
            let mut apply = |change: &ReplicaChange| {
                let before = state.clone();
                state.change_replicas(1, change, 1).unwrap();
                settle_deletion(&before, change, &mut state, true);
                (state.replicas.clone().unwrap(), state.revision)
            };
            let peer = Replicas::joining(&apply(&add).0.greeting(), "b", 2, 1).unwrap();
            let greet = ReplicaChange::Merge(Greeting { filled: [2].into(), ..peer.greeting() });
            apply(&greet);
            let copy = apply(&ReplicaChange::Drain("a".to_owned())).0.regions.copy;
            let waiting = apply(&ReplicaChange::Detach {
                copy,
                region: "a".to_owned(),
                lost_after_micros: None,
            });
            assert!(waiting.0.awaits_deletion() && waiting.0.regions.is_leaving);
            assert_eq!(apply(&greet), waiting);
            let kept = apply(&keep).0;
            assert!(!kept.awaits_deletion());
            assert_eq!(kept.regions.is_leaving, keep != ReplicaChange::Release);
        }
    }
}
