//! Handles for the folder of one cluster and of one table. The module of each kind of object adds its methods.

use futures_util::stream::{self, LocalBoxStream};
use futures_util::{StreamExt, TryStreamExt};

use crate::archive::Archive;
use crate::error::Error;
use crate::layout::{ClusterId, Folder, HOUR_MICROS, Name, TableKey};
use crate::store::CheckedStore;

impl Archive {
    /// A cluster's folder.
    pub fn folder(&self, cluster: ClusterId) -> ClusterFolder<'_> {
        ClusterFolder { store: &self.store, cluster }
    }

    /// A table's folder.
    pub fn table_folder(&self, key: TableKey) -> TableFolder<'_> {
        TableFolder { archive: self, store: &self.store, key }
    }
}

/// The objects that a cluster's tables share, such as claims, requests, pins, access keys and audit logs.
#[derive(Clone, Copy)]
pub struct ClusterFolder<'a> {
    pub(crate) store: &'a CheckedStore,
    pub(crate) cluster: ClusterId,
}

impl ClusterFolder<'_> {
    pub(crate) fn path(self, name: &str) -> String {
        format!("{}/{name}", self.cluster)
    }
}

/// One table's segments, and the records about them: findings, verifications and skipped periods.
#[derive(Clone, Copy)]
pub struct TableFolder<'a> {
    pub(crate) archive: &'a Archive,
    pub(crate) store: &'a CheckedStore,
    pub(crate) key: TableKey,
}

/// The names and sizes of objects, oldest first.
type Listing<'a> = LocalBoxStream<'a, Result<(Name, u64), Error>>;

impl<'a> TableFolder<'a> {
    /// The names and sizes of the table's segments from a time on, oldest first. They include every record from that
    /// time on. Each hour is listed when the stream reaches it.
    pub(crate) async fn segments(self, from_micros: u64) -> Result<Listing<'a>, Error> {
        self.hourly(Folder::Log, from_micros).await
    }

    /// Lists the segments or the outlines from a time on. Both are stored in one folder for each hour.
    pub(crate) async fn hourly(
        self,
        folder: Folder,
        from_micros: u64,
    ) -> Result<Listing<'a>, Error> {
        let hours = self.store.list(&self.key.folder(folder)).await?.into_iter();
        let hours = hours.filter_map(|entry| entry.name.parse::<u64>().ok());
        let list = move |hour| async move {
            let entries =
                self.store.list(&self.key.path(folder, format!("{hour:07}"))).await?.into_iter();
            let named = entries.filter_map(|entry| Some((Name::parse(&entry.name)?, entry.bytes)));
            let wanted = named.filter(move |(name, _)| name.micros >= from_micros);
            Ok::<_, Error>(stream::iter(wanted.map(Ok)))
        };
        let hours = hours.filter(move |hour| *hour >= from_micros / HOUR_MICROS);
        Ok(stream::iter(hours).then(list).try_flatten().boxed_local())
    }
}
