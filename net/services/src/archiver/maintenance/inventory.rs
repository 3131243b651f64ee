//! Keeps the entries by which readers find one table's folders and backups, and reports the chunks and pins that no
//! backup explains.

use forebay_archive::Error;

use super::Maintenance;

/// An inventory lists all backups. It skips a round for each so many, so its requests a minute do not grow with them.
pub(crate) const BACKUPS_PER_ROUND: usize = 500;
/// Lost entries of tables return after so many rounds.
const NAME_ROUNDS: usize = 60;

/// What one inventory keeps for the next.
#[derive(Default)]
pub(super) struct Inventory {
    round: usize,
    backups_due_round: usize,
    /// The ids and names that were stored last.
    tables: Vec<(u64, String)>,
}

impl Maintenance {
    pub(super) async fn take_inventory(&self, last: &mut Inventory) -> Result<(), Error> {
        let (archive, cluster) = (&self.archive, self.cluster.id());
        last.round += 1;
        let tables = Vec::from_iter(
            self.known.borrow().iter().map(|(id, it)| (*id, it.table.name().to_owned())),
        );
        if tables != last.tables || last.round.is_multiple_of(NAME_ROUNDS) {
            archive.folder(cluster).update_table_names(&tables).await?;
            last.tables = tables;
        }
        if last.round < last.backups_due_round {
            return Ok(());
        }
        self.note_unexplained().await?;
        let mut backups = 0;
        for folder in [&cluster].into_iter().chain(&self.adopted) {
            backups += archive.backups_of(*folder).update_catalog().await?;
        }
        last.backups_due_round = last.round + 1 + backups / BACKUPS_PER_ROUND;
        Ok(())
    }

    /// **Rule (deletion intent).** Logs each backup once.
    async fn note_unexplained(&self) -> Result<(), Error> {
        let ids = self.archive.backups_of(self.cluster.id()).unexplained().await?;
        for id in ids.iter().filter(|id| !self.unexplained.borrow().contains(id)) {
            tracing::warn!(
                "the archive has objects of backup {id}, but no manifest; they stay until you put the manifest back, \
                 or delete them with `forebay archive clean {id} --yes`"
            );
        }
        self.unexplained.replace(ids);
        Ok(())
    }
}
