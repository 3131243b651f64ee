//! The steps of maintenance that need no cluster: updating a table's index, and deleting leftover objects.

use crate::archive::Archive;
use crate::definition::ArchivedTable;
use crate::error::Error;
use crate::layout::{ClusterId, Folder};
use crate::requests::Request;
use crate::status::TableStatus;

impl Archive {
    /// Stores the table's current index, and requests new bases for its broken runs. `report` gets its status even if
    /// the store accepts no writes.
    pub async fn update_index(
        &self,
        table: &ArchivedTable,
        report: impl FnOnce(TableStatus),
    ) -> Result<(), Error> {
        let key = table.key;
        self.prune(&key.folder(Folder::Definitions)).await?;

        let stored = self.stored_index(key).await?;
        let mut index = stored.clone();
        let timeline = self.refreshed_timeline(key, &mut index).await?;
        let status = self.status_of(table, &timeline).await?;
        report(status);
        if index != stored {
            self.put_version(&key.folder(Folder::Indexes), &index).await?;
            self.prune(&key.folder(Folder::Indexes)).await?;
        }
        self.request_bases(&timeline).await
    }

    /// Deletes what interrupted backups have left, and indexes that were written while their table expired.
    pub async fn delete_leftovers(&self, cluster: ClusterId) -> Result<(), Error> {
        for request in self.requests(cluster).await? {
            if let Request::Temporary { until_micros, .. } = request
                && until_micros < self.runtime.now_micros()
            {
                self.delete(&request.path(cluster)).await?;
            }
        }
        for table in self.table_keys(cluster).await? {
            let is_empty =
                async |folder| Ok::<_, Error>(self.list(&table.folder(folder)).await?.is_empty());
            if is_empty(Folder::Definitions).await? && is_empty(Folder::Log).await? {
                self.forget(table).await?;
            }
        }
        self.delete_orphaned_backups(cluster).await
    }
}
