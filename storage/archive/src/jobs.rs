//! The records of jobs that outlive a node: exports, imports and rollbacks. Their contents are opaque here.

use std::collections::BTreeMap;

use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::archive::Archive;
use crate::error::Error;
use crate::layout::ClusterId;
use crate::objects::ObjectError;
use crate::store::{CheckedStore, REQUESTS_MAX};

/// One cluster's jobs of one kind. A late write of a job's previous runner cannot undo its end.
pub struct JobRecords {
    store: CheckedStore,
    stem: String,
}

impl JobRecords {
    /// `kind` is `export`, `import` or `rollback`.
    #[must_use]
    pub fn new(archive: &Archive, cluster: ClusterId, kind: &str) -> JobRecords {
        JobRecords { store: archive.store.clone(), stem: format!("{cluster}/{kind}") }
    }

    fn path(&self, id: &str, has_ended: bool) -> String {
        format!("{}s/{id}.{}", self.stem, if has_ended { "ended" } else { "begun" })
    }

    fn steps_folder(&self, id: &str) -> String {
        format!("{}-steps/{id}", self.stem)
    }

    /// The ids, each with whether its job has ended.
    pub async fn list(&self) -> Result<BTreeMap<String, bool>, Error> {
        let mut ids = BTreeMap::new();
        for entry in self.store.list(&format!("{}s", self.stem)).await? {
            if let Some((id, state @ ("begun" | "ended"))) = entry.name.rsplit_once('.') {
                *ids.entry(id.to_owned()).or_default() |= state == "ended";
            }
        }
        Ok(ids)
    }

    /// A job's last record.
    pub async fn get<T: DeserializeOwned>(&self, id: &str) -> Result<Option<T>, Error> {
        match self.store.find(&self.path(id, true)).await? {
            None => self.store.find(&self.path(id, false)).await,
            ended => Ok(ended),
        }
    }

    /// The same for a listing. An unreadable record is logged and left out, so that it does not hide the others.
    pub async fn get_listed<T: DeserializeOwned>(&self, id: &str) -> Result<Option<T>, Error> {
        match self.get(id).await {
            Err(
                error @ (Error::Corrupt { .. }
                | Error::Key { .. }
                | Error::Store { source: ObjectError::Cold(_), .. }),
            ) => {
                tracing::warn!(%error, "leaving an unreadable job record out of a listing");
                Ok(None)
            }
            found => found,
        }
    }

    /// Whether the job has begun and not ended. It reads the records, because a listing may lack one.
    pub async fn is_unfinished(&self, id: &str) -> Result<bool, Error> {
        let exists = async |has_ended| self.store.exists(&self.path(id, has_ended)).await;
        Ok(exists(false).await? && !exists(true).await?)
    }

    /// Stores a job's first record, or replaces it.
    pub async fn begin(&self, id: &str, record: &impl Serialize) -> Result<(), Error> {
        self.store.put_shared(&self.path(id, false), record).await
    }

    /// Stores its last record, and deletes its steps.
    pub async fn end(&self, id: &str, record: &impl Serialize) -> Result<(), Error> {
        self.store.put_shared(&self.path(id, true), record).await?;
        self.store.clear(&self.steps_folder(id)).await
    }

    /// Deletes a job that has ended.
    pub async fn delete(&self, id: &str) -> Result<(), Error> {
        self.store.clear(&self.steps_folder(id)).await?;
        self.store.delete(&self.path(id, false)).await?;
        self.store.delete(&self.path(id, true)).await
    }

    /// Records a step that need not be repeated.
    pub async fn add_step(&self, id: &str, name: &str, step: &impl Serialize) -> Result<(), Error> {
        self.store.put_json(&format!("{}/{name}", self.steps_folder(id)), step).await
    }

    /// A job's steps, in the order of their names.
    pub async fn steps<T: DeserializeOwned>(&self, id: &str) -> Result<Vec<T>, Error> {
        let folder = self.steps_folder(id);
        let steps = stream::iter(self.store.list(&folder).await?)
            .map(async |entry| self.store.get_json(&format!("{folder}/{}", entry.name)).await);
        steps.buffered(REQUESTS_MAX).try_collect().await
    }
}
