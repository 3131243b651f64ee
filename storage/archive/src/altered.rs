//! Checks before a restore with cluster keys.
//!
//! Readers bypass corrupt objects where they can. Altering one must not silently give a restore an earlier time,
//! earlier settings, or an earlier table of the same name.

use std::collections::BTreeSet;

use crate::archive::Archive;
use crate::definition::ArchivedTable;
use crate::error::Error;
use crate::findings::Finding;
use crate::folders::TableFolder;
use crate::layout::{ClusterId, Folder};
use crate::timeline::Timeline;

impl Archive {
    /// Fails if a corrupt object hides the table's newest definition, or the wanted time, or else the latest one.
    pub async fn check_unaltered(
        &self,
        timeline: &Timeline,
        wanted_micros: Option<u64>,
    ) -> Result<(), Error> {
        if self.store.keys.keyring.is_empty() {
            return Ok(());
        }
        self.table_folder(timeline.table)
            .check_definition("put it back, or delete it to use an earlier definition")
            .await?;
        let (wanted_micros, windows) = (wanted_micros.unwrap_or(u64::MAX), timeline.windows());
        let until_micros =
            windows.iter().rfind(|it| it.from_micros <= wanted_micros).map(|it| it.until_micros);
        let is_hidden = until_micros.map_or(windows.is_empty(), |it| it < wanted_micros);
        let unindexed = timeline.index.corrupt.iter().map(|(name, error)| (name.micros, error));
        let found = timeline.findings.iter().filter_map(|finding| match finding {
            Finding::Break { at, error, .. } => {
                Some((at.after.time_micros.saturating_add(1), error))
            }
            _ => None,
        });
        match unindexed.chain(found).find(|(micros, _)| is_hidden && Some(*micros) > until_micros) {
            Some((_, cause)) => Err(Error::CutShort { cause: cause.clone(), until_micros }),
            None => Ok(()),
        }
    }

    /// Fails if [`Archive::tables_named`] has left a table out of `listed` for a corrupt definition: it may have this name.
    /// With an `id`, only that table counts.
    pub async fn check_listed(
        &self,
        cluster: Option<ClusterId>,
        listed: &[ArchivedTable],
        (name, id): (&str, Option<u64>),
    ) -> Result<(), Error> {
        if self.store.keys.keyring.is_empty() {
            return Ok(());
        }
        let listed: BTreeSet<_> = listed.iter().map(|it| it.key).collect();
        for cluster in self.clusters_or(cluster).await? {
            for key in self.folder(cluster).table_keys_named(Some(name)).await? {
                if !listed.contains(&key) && id.is_none_or(|id| id == key.id) {
                    self.table_folder(key)
                        .check_definition("put it back, or name another table with --table-id")
                        .await?;
                }
            }
        }
        Ok(())
    }
}

impl TableFolder<'_> {
    async fn check_definition(self, advice: &str) -> Result<(), Error> {
        let newest = self.store.names(&self.key.folder(Folder::Definitions)).await?.pop();
        let Some(name) = newest else { return Ok(()) };
        match self.store.get(&self.key.path(Folder::Definitions, name)).await {
            Ok(_) | Err(Error::Missing { .. }) => Ok(()),
            Err(error @ Error::Corrupt { .. }) => {
                Err(Error::CutShort { cause: format!("{error}; {advice}"), until_micros: None })
            }
            Err(error) => Err(error),
        }
    }
}
