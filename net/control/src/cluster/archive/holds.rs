//! Keeps the [holds](Hold) of backups and exports, and decides whether a table may be deleted
//! (**Rule (accepted backups)**).

use forebay_client::availability::is_internal_table;
use forebay_core::ids::TableId;
use forebay_core::planted::{self, Bug};
use forebay_core::table::TableStatus;
use forebay_core::version::ClusterVersion;

use crate::cluster::archive::protocol::{Hold, HoldCommand};
use crate::cluster::items::{HOLDS_KEY, json_item};
use crate::cluster::{Archiving, Catalog, Context};

/// The size up to which new holds may fill the item. The rest is reserved for their `secured_micros`.
const ADDED_BYTES_MAX: usize = 256 << 10;

/// All holds, oldest first. A hold keeps a table from being deleted while a backup or an export needs it.
#[derive(Debug, Default)]
pub(crate) struct Holds {
    pub(crate) all: Vec<Hold>,
    /// Whether the holds differ from the stored item. Before cluster version 16 there is no item.
    is_unstored: bool,
}

impl Archiving {
    /// Executes a command about holds, and returns the holds that it lists or adds.
    pub fn hold_command(
        &mut self,
        context: &mut Context,
        catalog: &Catalog,
        command: HoldCommand,
    ) -> Vec<Hold> {
        let mut all = self.holds.all.clone();
        let with_id = |all: &[Hold], id: Option<&String>| {
            Vec::from_iter(all.iter().filter(|it| id.is_none_or(|id| it.id == *id)).cloned())
        };
        let found = match command {
            HoldCommand::List(id) => with_id(&all, id.as_ref()),
            HoldCommand::Add(hold) => {
                let status = catalog.table(TableId(hold.table)).map(|it| it.status);
                if status == Some(TableStatus::Active) && all.iter().all(|it| it.id != hold.id) {
                    all.push(hold.clone());
                    if json_item(HOLDS_KEY, &all).is_none_or(|it| it.len() > ADDED_BYTES_MAX) {
                        all.pop();
                    }
                }
                with_id(&all, Some(&hold.id))
            }
            // Before this version holds are not stored, so the next leader would not know that one is secured. It must
            // therefore stay unsecured, and keep blocking the table's deletion.
            HoldCommand::Secure { id: Some(_), .. }
                if context.check_version(ClusterVersion::GUARDED_DELETION).is_err() =>
            {
                Vec::new()
            }
            HoldCommand::Secure { table, id, time_micros } => {
                let is_meant =
                    |it: &&mut Hold| it.table == table && id.as_ref().is_none_or(|id| it.id == *id);
                for hold in all.iter_mut().filter(is_meant) {
                    hold.secured_micros.get_or_insert(time_micros);
                }
                Vec::new()
            }
            HoldCommand::Release(id) => {
                all.retain(|it| it.id != id);
                Vec::new()
            }
        };
        let holds = &mut self.holds;
        holds.is_unstored |= all != holds.all;
        holds.all = all;
        if holds.is_unstored
            && context.check_version(ClusterVersion::GUARDED_DELETION).is_ok()
            && let Some(item) = json_item(HOLDS_KEY, &holds.all)
        {
            context.store(HOLDS_KEY, item);
            holds.is_unstored = false;
        }
        found
    }

    /// Fails, with a message for the user, if deleting the active table would delete items that a job needs. An
    /// archived table's partitions stay until the archive has their last writes, and they serve the job too.
    pub fn check_deletable(&self, catalog: &Catalog, id: TableId) -> Result<(), String> {
        let is_archived = catalog.settings(id).is_some_and(|it| it.is_archived())
            && catalog.table(id).is_some_and(|it| !is_internal_table(&it.name));
        if is_archived { Ok(()) } else { self.check_unneeded(catalog, id) }
    }

    /// Fails if a job needs the table's partitions. Stopping the archive ends all its jobs.
    pub fn check_unneeded(&self, catalog: &Catalog, id: TableId) -> Result<(), String> {
        let needs_table = |it: &&Hold| it.table == id.0 && it.secured_micros.is_none();
        let hold = self.holds.all.iter().find(needs_table);
        match hold.zip(catalog.table(id)) {
            Some((hold, table)) if self.is_on() && !planted::has(Bug::DeleteUnderBackup) => {
                Err(format!(
                    "{hold} still needs the table's items; wait for it, or cancel it with `forebay jobs cancel {} {} \
                     {} --yes`",
                    table.name,
                    hold.holder.kind(),
                    hold.id
                ))
            }
            _ => Ok(()),
        }
    }
}
