//! Objects that other programs write or read: their keys are used as they are, and they may be of any size.

use std::future::ready;
use std::ops::Range;

use futures_util::{Stream, StreamExt as _, TryStreamExt as _, stream};
use object_store::path::Path;
use object_store::{GetOptions, ObjectStore as _, ObjectStoreExt as _, PutPayload};

use super::{Bucket, ObjectError, failure, is_absent};
use crate::objects::retries::Retries;
use crate::runtime::Runtime;

/// It rejects `..`, so no key leaves a directory.
fn parse(key: &str) -> Result<Path, ObjectError> {
    Path::parse(key).map_err(|error| ObjectError::Configuration(error.to_string()))
}

impl Bucket {
    /// The keys and sizes of the objects whose keys begin with `prefix`, in any order, without empty ones.
    pub async fn find(
        &self,
        prefix: &str,
    ) -> Result<impl Stream<Item = Result<(String, u64), ObjectError>>, ObjectError> {
        let (folder, name) = prefix.rsplit_once('/').unwrap_or(("", prefix));
        let (mut objects, mut folders) = (Vec::new(), vec![parse(folder)?]);
        if let Some(root) = &self.directory {
            return Ok(super::walk::files(root, folders[0].as_ref(), name).left_stream());
        }
        if !name.is_empty() {
            let listed = self.store.list_with_delimiter(folders.first()).await.map_err(failure)?;
            (objects, folders) = (listed.objects, listed.common_prefixes);
            objects.retain(|it| it.location.as_ref().starts_with(prefix));
            folders.retain(|it| it.as_ref().starts_with(prefix));
        }
        let below = stream::iter(folders).flat_map(|folder| self.store.list(Some(&folder)));
        let all = stream::iter(objects).map(Ok).chain(below).try_filter(|it| ready(it.size > 0));
        Ok(all.map_ok(|it| (it.location.into(), it.size)).map_err(failure).right_stream())
    }

    /// Reads an object or a part of it, through a short outage. Also returns the object's size and ETag.
    pub async fn download(
        &self,
        runtime: &dyn Runtime,
        key: &str,
        part: Option<Range<u64>>,
    ) -> Result<(Vec<u8>, u64, Option<String>), ObjectError> {
        let (path, options) =
            (parse(key)?, GetOptions { range: part.map(Into::into), ..Default::default() });
        let get = || async {
            let found = match self.store.get_opts(&path, options.clone()).await {
                Err(error) if is_absent(&error) => return Err(ObjectError::NotFound),
                found => found.map_err(failure)?,
            };
            let (size, tag) = (found.meta.size, found.meta.e_tag.clone());
            Ok((found.bytes().await.map_err(failure)?.into(), size, tag))
        };
        Retries::PATIENT.run(runtime, get).await
    }

    /// Stores an object, through a short outage.
    pub async fn upload(
        &self,
        runtime: &dyn Runtime,
        key: &str,
        bytes: Vec<u8>,
    ) -> Result<(), ObjectError> {
        let (path, payload) = (parse(key)?, PutPayload::from(bytes));
        Retries::PATIENT.run(runtime, || self.store(&path, payload.clone())).await
    }

    /// Deletes an object if it exists, through a short outage.
    pub async fn remove(&self, runtime: &dyn Runtime, key: &str) -> Result<(), ObjectError> {
        let path = parse(key)?;
        let delete = || async {
            match self.store.delete(&path).await {
                Err(error) if is_absent(&error) => Ok(()),
                deleted => deleted.map_err(failure),
            }
        };
        Retries::PATIENT.run(runtime, delete).await
    }
}
