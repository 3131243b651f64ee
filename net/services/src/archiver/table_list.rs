//! Keeps the archive's [`TableList`] ahead of its records (**Rule (definition)**).
//!
//! ```text
//!   read records ─► claim ─► store the list, if the tables have changed ─► upload the records
//! ```
//!
//! So the archive never has one table's part of a transaction without knowing of the other tables.

use std::collections::BTreeMap;

use forebay_archive::{Archive, Definition, Error, TableList};
use forebay_client::availability::is_internal_table;
use forebay_core::archive::{ArchiveCommand, Generation};
use forebay_core::table::{TableRecord, TableSettings, TableStatus};

use super::Shards;

/// One writer's view of the catalog.
#[derive(Default)]
pub(super) struct Lister {
    /// By id, at least as new as `generation`.
    tables: BTreeMap<u64, Definition>,
    generation: Generation,
    /// What this writer has stored last, if no other writer can have replaced it with an older list.
    stored: Option<TableList>,
}

/// Leaves out what changes often.
fn summary(Definition { record, settings }: Definition) -> Definition {
    let mut kept =
        TableSettings { archive_disabled: !settings.is_archived(), ..Default::default() };
    kept.history.deleted_unix_millis = settings.history.deleted_unix_millis;
    let status =
        if record.status == TableStatus::Deleting { record.status } else { TableStatus::Active };
    Definition {
        record: TableRecord { status, founded: true, capacity: None, ..record },
        settings: kept,
    }
}

impl Lister {
    /// Follows a claim whose response had this generation.
    pub(super) async fn update(
        &mut self,
        archive: &Archive,
        cluster: &Shards,
        (claim_number, generation): (u64, Generation),
    ) -> Result<(), Error> {
        if generation == self.generation && self.stored.is_some() {
            return Ok(());
        }
        let stored = self.stored.take();
        let is_unchanged = self.read(cluster, generation).await?;
        let list =
            TableList { tables: self.tables.values().cloned().collect(), is_outdated: false };
        if stored.as_ref() != Some(&list) {
            archive.folder(cluster.id()).put_table_list(claim_number, &list).await?;
        }
        // If the tables have changed since the claim, a later claim's list may be older than this one.
        self.stored = is_unchanged.then_some(list);
        Ok(())
    }

    /// Precedes an upload without a claim.
    pub(super) async fn mark_outdated(
        &mut self,
        archive: &Archive,
        cluster: &Shards,
    ) -> Result<(), Error> {
        let claim_number =
            archive.folder(cluster.id()).claims().await?.last().map_or(0, |it| it.number);
        self.stored = None;
        let list = archive.folder(cluster.id()).table_list().await?;
        let Some(list) = list.filter(|it| !it.is_outdated) else { return Ok(()) };
        archive
            .folder(cluster.id())
            .put_table_list(claim_number, &TableList { is_outdated: true, ..list })
            .await
    }

    /// Reads what has changed. Returns whether the catalog had this generation throughout.
    async fn read(&mut self, cluster: &Shards, generation: Generation) -> Result<bool, Error> {
        let (mut tables, mut after, mut is_unchanged) = (BTreeMap::new(), 0, true);
        loop {
            let page =
                cluster.ask(ArchiveCommand::Definitions { known: self.generation, after }).await;
            let page = page.map_err(|it| {
                Error::Unclaimed(format!("cannot list the tables: {}", it.message))
            })?;
            is_unchanged &= page.generation == Some(generation);
            let Some((last, _)) = page.definitions.last() else { break };
            after = *last;
            for (id, item) in page.definitions {
                let table = match item {
                    Some(item) => Definition::from_bytes(&item).map(summary),
                    None => self.tables.get(&id).cloned(),
                };
                tables.extend(
                    table.filter(|it| !is_internal_table(&it.record.name)).map(|it| (id, it)),
                );
            }
        }
        (self.tables, self.generation) = (tables, generation);
        Ok(is_unchanged)
    }
}
