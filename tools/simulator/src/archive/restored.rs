//! A restored table must itself be restorable to every later time, and to no time before it was complete.
//!
//! ```text
//!   restored-backup ─► its backup is deleted ─► writes, splits ─┬─► deleted
//!                                                               └─► restored-again ─► writes, splits
//! ```
//!
//! The archive of every restored table is compared with the chosen history, as that of the main table is.

use std::collections::{BTreeMap, BTreeSet};

use forebay_archive::{Runtime, TableKey, timeout};
use forebay_core::ids::GroupId;
use forebay_core::item::ItemRef;
use forebay_core::message::{DeleteRequest, DeleteTableRequest, PutRequest, ReturnValues};
use forebay_core::table::TableDescription;
use forebay_dynamodb::backup::{BackupAction, BackupCall, BackupFault, RestorePoint};
use forebay_dynamodb::restore::RestoreCommand;
use forebay_net::admin::AdminCommand;
use forebay_services::archiver::{VerifyOptions, verify};
use forebay_services::backup::Result;
use forebay_services::backup::restore::Occupant;
use forebay_services::{Reply, Request, Transport};

use super::restores::{FROM_BACKUP, Goal, Operator, PAUSE, restore_action};
use super::{Archiving, CLUSTER, RESTORES, SECOND, UNLIMITED_BYTES, finish};
use crate::client::TABLE;
use crate::items;
use crate::process::unix_micros;
use crate::world::World;

const AGAIN: &str = "restored-again";
/// The operator's steps that write to the second table, and the writes in each step.
const WRITING_STEPS: u64 = 8;
const WRITES: usize = 4;
/// The writes go to the ledger's first entries, so most of them replace or delete a restored item.
const WRITTEN_KEYS: u64 = 40;
/// One step in so many splits a partition.
const SPLITS_ONE_IN: u64 = 5;
/// More than any node's wall clock is behind the world's time.
const SKEW_NANOS: u64 = 2 * SECOND;

/// What the operator and the world know about the restored tables.
#[derive(Debug, Default)]
pub(super) struct RestoredTables {
    /// Each table's name and groups, by its id.
    pub(super) tables: BTreeMap<u64, (String, BTreeSet<GroupId>)>,
    /// The world's last time at which the operator saw each table closed.
    closed_at: BTreeMap<&'static str, u64>,
    is_backup_deleted: bool,
    writing_steps: u64,
    /// The world's time by which the operator had ended all restores and writes.
    quiet_at: Option<u64>,
    /// The archive of every table has reached that time, and is verified.
    pub(super) are_verified: bool,
}

impl Operator {
    /// Takes the next step with the table that was restored from the backup, or with the restore of that table.
    pub(super) async fn restore_again(&self) -> Result<()> {
        let backup = self.state.borrow().backup.clone();
        let Some((backup, _)) = backup else { return Ok(()) };
        // The first table must stay as it was restored until a client has read it.
        if self.state.borrow().open.contains_key(&Goal::Backup) {
            return self.occupant(FROM_BACKUP).await.map(drop);
        }
        if !self.state.borrow().restored.is_backup_deleted {
            let delete = BackupCall::new(TABLE, BackupAction::Delete(backup));
            match self.catalog().serve(delete).await {
                Err(error) if error.fault != BackupFault::NoBackup => return Err(error),
                _ => self.state.borrow_mut().restored.is_backup_deleted = true,
            }
        }
        match self.occupant(AGAIN).await? {
            Occupant::None => {
                self.write(FROM_BACKUP).await?;
                self.split_sometimes(FROM_BACKUP).await?;
                let restore = restore_action(RestorePoint::Latest, AGAIN);
                self.catalog().serve(BackupCall::new(FROM_BACKUP, restore)).await?;
            }
            Occupant::Unfinished(_) => self.split_sometimes(AGAIN).await?,
            Occupant::Restored(_) => {
                self.write(AGAIN).await?;
                self.split_sometimes(AGAIN).await?;
                if self.cluster.definition(FROM_BACKUP).await?.is_some() {
                    self.host.offer(&DeleteTableRequest { name: FROM_BACKUP }).await;
                    return Ok(());
                }
                let state = &mut *self.state.borrow_mut();
                state.restored.writing_steps += 1;
                if state.restored.writing_steps >= WRITING_STEPS {
                    state.open.remove(&Goal::Again);
                }
            }
            Occupant::Other => {}
        }
        Ok(())
    }

    /// Also notes the time if the table is closed.
    async fn occupant(&self, name: &'static str) -> Result<Occupant> {
        let asked_at = self.state.borrow().now;
        let occupant = self.cluster.occupant(name).await?;
        if let Occupant::Unfinished(_) = occupant {
            self.state.borrow_mut().restored.closed_at.insert(name, asked_at);
        }
        Ok(occupant)
    }

    /// The outcomes do not matter, because the chosen history has the writes that took effect.
    async fn write(&self, name: &str) -> Result<()> {
        let Some(definition) = self.cluster.definition(name).await? else { return Ok(()) };
        let (table, host, bytes) = (definition.record.id.0, &self.host, &mut Vec::new());
        let (epoch, return_values, return_old_on_failure) = (0, ReturnValues::None, false);
        for _ in 0..WRITES {
            let name = items::entry_name((host.random() % WRITTEN_KEYS) as usize);
            let condition = None;
            if host.random().is_multiple_of(3) {
                let key = items::key_item(bytes, &name);
                let delete = DeleteRequest {
                    table,
                    epoch,
                    key,
                    condition,
                    return_values,
                    return_old_on_failure,
                };
                host.offer(&delete).await;
            } else {
                let item = items::item(bytes, &name, host.random() >> 32);
                let put = PutRequest {
                    table,
                    epoch,
                    item,
                    condition,
                    return_values,
                    return_old_on_failure,
                };
                host.offer(&put).await;
            }
        }
        Ok(())
    }

    /// Offers the commands to every shard, of which only the right one acts.
    pub(super) async fn split_sometimes(&self, name: &str) -> Result<()> {
        let host = &*self.host;
        let definition = self.cluster.definition(name).await?;
        let Some(definition) = definition.filter(|_| host.random().is_multiple_of(SPLITS_ONE_IN))
        else {
            return Ok(());
        };
        let send = async |shard, command: &AdminCommand| {
            timeout(host, PAUSE, host.request(shard, Request::Admin(&command.to_json()))).await
        };
        let describe = RestoreCommand::Describe { table: definition.record.id.0 };
        let describe = AdminCommand::Restore(Box::new(describe));
        for shard in host.all_shards() {
            let Some(Ok(Reply::Table(item))) = send(shard, &describe).await else { continue };
            let table = TableDescription::from_item(ItemRef::trusted(&item)).expect("it is valid");
            let partition = table.partition_of(host.random());
            let split =
                AdminCommand::Split { group: partition.group.0, epoch: partition.epoch, cut: None };
            for shard in host.all_shards() {
                send(shard, &split).await;
            }
            break;
        }
        Ok(())
    }
}

impl World {
    /// Restores each restored table to some times, and verifies it once the archive has its last write.
    pub(super) fn check_restored_archives(&mut self) -> std::result::Result<(), String> {
        let Some(archiving) = &mut self.archiving else { return Ok(()) };
        let Some(restoring) = archiving.restoring.clone() else { return Ok(()) };
        let restoring = &mut *restoring.borrow_mut();
        let restored = &mut restoring.restored;
        // A forged item may be in a base, or in a restored table.
        restored.are_verified |= self.agreement.expects_differences();
        if restored.are_verified {
            return Ok(());
        }
        archiving.check_exchanges(&mut self.stats)?;
        if restoring.open.is_empty() {
            restored.quiet_at.get_or_insert(self.now);
        }
        let mut are_verified = restored.quiet_at.is_some();
        for &id in restored.tables.keys() {
            let checked = archiving.check_restored_archive(restored, id, self.now);
            let (restores, is_verified) = checked
                .map_err(|problem| format!("in table {}, {problem}", restored.tables[&id].0))?;
            self.stats.restores_of_restored += restores;
            are_verified &= is_verified;
        }
        restored.are_verified = are_verified;
        Ok(())
    }
}

impl Archiving {
    /// Returns the number of times that were restorable, and whether the table needs no further check.
    fn check_restored_archive(
        &mut self,
        restored: &RestoredTables,
        id: u64,
        now: u64,
    ) -> std::result::Result<(u64, bool), String> {
        let (name, groups) = &restored.tables[&id];
        let (archive, key) = (self.reader(now), TableKey { cluster: CLUSTER, id });
        let timeline = finish(archive.timeline(key)).map_err(|error| error.to_string())?;
        let closed_at = restored.closed_at.get(name.as_str()).copied().unwrap_or(0);
        let closed_micros = unix_micros(closed_at.saturating_sub(SKEW_NANOS));
        if let Some(early) = timeline.earliest_micros().filter(|it| *it < closed_micros) {
            return Err(format!("{early} is restorable, but the table was closed then"));
        }
        if self.budget_bytes == UNLIMITED_BYTES && !timeline.gaps().is_empty() {
            return Err(format!("the archive has the gaps {:?}", timeline.gaps()));
        }
        let founded = groups.iter().copied().filter(|it| !self.chosen.is_child(*it)).collect();
        let restores =
            self.check_restores((&archive, &timeline), (&founded, false), RESTORES.0, now)?;

        // The first table is deleted, so its archive ends earlier.
        let has_all = |at| name == FROM_BACKUP || timeline.latest_micros() >= Some(unix_micros(at));
        let is_complete = restored.quiet_at.is_some_and(has_all);
        let (mut mismatches, mut problems) = (timeline.mismatches(), timeline.problems());
        if is_complete {
            let options = VerifyOptions { reads_everything: true, ..VerifyOptions::default() };
            let verified = finish(verify(&archive, key, options)).map_err(|it| it.to_string())?;
            (mismatches, problems) = (verified.mismatches, verified.problems);
        }
        super::check_findings(&mismatches, &problems).map(|()| (restores, is_complete))
    }
}
