//! Keeps the [holds](Hold) of backups and exports, and decides whether a table may go (**Rule (accepted backups)**).

use forebay_client::availability::is_internal_table;
use forebay_core::ids::TableId;
use forebay_core::planted::{self, Bug};
use forebay_core::table::TableStatus;
use forebay_core::version::ClusterVersion;

use crate::cluster::SystemState;
use crate::cluster::archive::protocol::{Hold, HoldCommand};
use crate::cluster::items::{HOLDS_KEY, json_item};

/// New holds may fill so much of the item. The rest is for the times that secure them.
const ADDED_BYTES_MAX: usize = 256 << 10;

/// All holds, oldest first.
#[derive(Debug, Default)]
pub(crate) struct Holds {
    pub(crate) all: Vec<Hold>,
    /// They differ from the item. Before cluster version 16 there is no item.
    is_unstored: bool,
}

impl SystemState {
    /// Returns the holds that the command asks for.
    pub(crate) fn hold_command(&mut self, command: HoldCommand) -> Vec<Hold> {
        let mut all = self.archiving.holds.all.clone();
        let with_id = |all: &[Hold], id: Option<&String>| {
            Vec::from_iter(all.iter().filter(|it| id.is_none_or(|id| it.id == *id)).cloned())
        };
        let found = match command {
            HoldCommand::List(id) => with_id(&all, id.as_ref()),
            HoldCommand::Add(hold) => {
                let status = self.table(TableId(hold.table)).map(|it| it.status);
                if status == Some(TableStatus::Active) && all.iter().all(|it| it.id != hold.id) {
                    all.push(hold.clone());
                    if json_item(HOLDS_KEY, &all).is_none_or(|it| it.len() > ADDED_BYTES_MAX) {
                        all.pop();
                    }
                }
                with_id(&all, Some(&hold.id))
            }
            // Without the item, the next leader would not know the time, so it must not permit a deletion.
            HoldCommand::Secure { id: Some(_), .. }
                if self.context.check_version(ClusterVersion::GUARDED_DELETION).is_err() =>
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
        let holds = &mut self.archiving.holds;
        holds.is_unstored |= all != holds.all;
        holds.all = all;
        if holds.is_unstored
            && self.context.check_version(ClusterVersion::GUARDED_DELETION).is_ok()
            && let Some(item) = json_item(HOLDS_KEY, &holds.all)
        {
            self.context.store(HOLDS_KEY, item);
            holds.is_unstored = false;
        }
        found
    }

    /// Fails, with a reason for people, if deleting the active table would keep a job from its items. An archived
    /// table's partitions stay until the archive has their last writes, and those serve the job too.
    pub(crate) fn check_deletable(&self, id: TableId) -> Result<(), String> {
        let is_archived = self.settings(id).is_some_and(|it| it.is_archived())
            && self.table(id).is_some_and(|it| !is_internal_table(&it.name));
        if is_archived { Ok(()) } else { self.check_unneeded(id) }
    }

    /// The same for dropping the table's partitions at once. Stopping the archive ends all its jobs.
    pub(crate) fn check_unneeded(&self, id: TableId) -> Result<(), String> {
        let needs_table = |it: &&Hold| it.table == id.0 && it.secured_micros.is_none();
        let hold = self.archiving.holds.all.iter().find(needs_table);
        match hold.zip(self.table(id)) {
            Some((hold, table))
                if self.archiving.is_on() && !planted::has(Bug::DeleteUnderBackup) =>
            {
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
