//! Keeps the [holds](Hold) of backups and exports, and decides whether a table may be deleted. A *hold* records that an
//! unfinished backup or export uses a table. A table must not be deleted if such a job would lose items that it needs
//! (**Rule (accepted backups)**).

use forebay_core::ids::TableId;
use forebay_core::planted::{self, Bug};
use forebay_core::table::TableStatus;
use forebay_wire::availability::is_internal_table;

use crate::cluster::archive::protocol::{Hold, HoldCommand};
use crate::cluster::items::{HOLDS_KEY, json_item};
use crate::cluster::{Archiving, Catalog, Context};

/// The size up to which new holds may fill the system group's item that stores all holds. (A *hold* keeps a table from
/// being deleted while a backup or an export needs it.) The rest of the item's maximum size stays free, because the
/// existing holds grow later, when their field `secured_micros` is set.
const ADDED_BYTES_MAX: usize = 256 << 10;

/// All holds, oldest first. A hold keeps a table from being deleted while a backup or an export needs it.
#[derive(Debug, Default)]
pub(crate) struct Holds {
    pub(crate) all: Vec<Hold>,
}

impl Archiving {
    /// Executes a command that lists, adds, secures or releases holds. A *hold* keeps a table from being deleted while
    /// a backup or an export needs it. To *secure* a hold is to record that the archive has all the writes that the job
    /// needs, so that the table may be deleted. Returns the holds that the command lists or adds.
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
        if all != self.holds.all
            && let Some(item) = json_item(HOLDS_KEY, &all)
        {
            context.store(HOLDS_KEY, item);
        }
        self.holds.all = all;
        found
    }

    /// Fails, with a message for the user, if deleting the active table would delete items that a backup or an export
    /// needs. A table whose writes are continuously archived can always be deleted. The partitions of such a table stay
    /// until the archive has their last writes, so the backup or export can read everything from the archive.
    pub fn check_deletable(&self, catalog: &Catalog, id: TableId) -> Result<(), String> {
        let is_archived = catalog.settings(id).is_some_and(|it| it.is_archived())
            && catalog.table(id).is_some_and(|it| !is_internal_table(&it.name));
        if is_archived { Ok(()) } else { self.check_unneeded(catalog, id) }
    }

    /// Fails if an unfinished backup or export still needs the table's partitions. Always succeeds while archiving is
    /// off, because stopping the archive ends all backups and exports.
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
