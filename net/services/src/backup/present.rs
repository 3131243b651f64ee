//! How a state in the archive relates to the present: the state with all acknowledged writes, and what another lacks.

use std::time::Duration;

use forebay_archive::{Archive, ArchivedTable};

use super::{Catalog, Found, Result, Source, of_archive, time};
use crate::archiver::{backlog, describe_backlog, mark, wait_marked};

/// **Rule (completeness).** What is said of a backup without marks, instead of "verified".
pub const UNMARKED: &str = "an older release cut the backup by its clock, so it lacks earlier writes if any node's clock \
                            had been ahead; take a new one after the upgrade";

impl Source {
    /// Whether it is a backup that no marks prove complete.
    pub async fn is_unmarked(&self, archive: &Archive) -> Result<bool> {
        let Some(id) = &self.backup else { return Ok(false) };
        Ok(archive
            .backup(Some(self.key.cluster), id)
            .await
            .map_err(of_archive)?
            .marked_micros
            .is_none())
    }
}

impl Catalog {
    /// Waits until the archive has every acknowledged write of a [live](Catalog::live) table, and returns that state.
    pub async fn find_present(&self, table: ArchivedTable, patience: Duration) -> Result<Found> {
        let (cluster, id) = self.own.as_ref().expect("the table is live");
        let marked = mark(&cluster.shards(*id), cluster.runtime(), table.key.id, patience).await;
        let reached = wait_marked(&self.archive, table.key, marked.map_err(of_archive)?, patience);
        let (timeline, time_micros) = reached.await.map_err(of_archive)?;
        let source =
            Source { name: table.name().to_owned(), key: table.key, time_micros, backup: None };
        self.check_current(&source, false).await?;
        self.found(source, table, &timeline).await
    }

    /// Says what a table's latest restorable state lacks.
    pub async fn describe_backlog(&self, source: &Source) -> Result<String> {
        let mut text = format!("writes after {} are not included", time(source.time_micros));
        let timeline = self.archive.timeline(source.key).await.map_err(of_archive)?;
        if let Some(newest) = timeline.newest_record_micros().filter(|it| *it > source.time_micros)
        {
            text += &format!("; only some partitions are archived up to {}", time(newest));
        }
        if let Some((cluster, id)) = self.own.as_ref().filter(|(_, id)| *id == source.key.cluster)
            && self.live(&source.name).await?.is_some_and(|it| it.key == source.key)
        {
            let (bytes, is_partial) =
                backlog(&cluster.shards(*id), cluster.runtime(), source.key.id).await;
            text += &format!(
                "; the table's backlog in the cluster is {}",
                describe_backlog(bytes, is_partial)
            );
        }
        Ok(text)
    }
}
