//! Stores the [replicas](forebay_core::global::Replicas) of global tables, and creates those that other regions ask for.

use forebay_core::global::{Greeting, ReplicaChange, Replicas};
use forebay_core::ids::TableId;
use forebay_core::table::{TableRecord, TableSettings};
use forebay_core::version::ClusterVersion;

use super::{Chosen, NewTable, NotStored, SystemState};

impl SystemState {
    /// The settings keep their revision, so that no user's update conflicts with the change.
    pub(crate) fn change_replicas(
        &mut self,
        id: TableId,
        change: &ReplicaChange,
        now_micros: u64,
    ) -> Result<(), NotStored> {
        self.check_version(ClusterVersion::GLOBAL_TABLES)?;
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
        if table.settings.feature_state != before {
            let then = (was_closed && !table.settings.is_closed()).then_some(Chosen::Opened(id));
            let record = table.record.clone();
            self.write_table(&record, then);
        }
        Ok(())
    }

    /// Begins to create this region's replica of another region's table. It is closed until it is filled.
    pub(crate) fn create_replica(
        &mut self,
        region: &str,
        (source, settings): (&TableRecord, TableSettings),
        greeting: &Greeting,
        partitions_min: u32,
        now_micros: u64,
    ) -> Result<(), NotStored> {
        self.check_version(ClusterVersion::GLOBAL_TABLES)?;
        // However slow the clock here is, no write may be older than the other regions' floors.
        let revision = now_micros.max(settings.feature_state.revision);
        let mut replicas = Replicas::joining(greeting, region, 0, revision).ok_or_else(|| {
            NotStored::Invalid(format!(
                "{region} has lost the table {}; remove the replica, and add it again",
                source.name
            ))
        })?;
        let TableSettings { declared_capacity, infrequent_access, features, .. } = settings;
        let settings = TableSettings {
            declared_capacity,
            infrequent_access,
            features,
            ..TableSettings::default()
        };
        let (name, schema) = (source.name.clone(), source.schema.clone());
        let new = NewTable { name, schema, partitions: 0, created_unix_millis: now_micros / 1000 };
        let id = self.create_closed(new, source, settings, partitions_min)?;
        replicas.regions.table = id.0;
        replicas.regions.members.entry(region.to_owned()).and_modify(|it| it.table = Some(id.0));
        let state =
            &mut self.creations.back_mut().expect("it was just queued").settings.feature_state;
        (state.revision, state.replicas) = (revision, Some(replicas));
        Ok(())
    }
}
