//! [`CheckedStore`]: the layer through which every other module reads and writes objects.

use std::cell::Cell;
use std::rc::Rc;

use futures_util::future::LocalBoxFuture;
use futures_util::{StreamExt, TryStreamExt, stream};
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::error::Error;
use crate::format::{FormatError, Keys, Needs, json};
use crate::layout::Name;
use crate::objects::retries::Retries;
use crate::objects::{DELETIONS_MAX, Entry, ObjectError, Objects, PAGE_ENTRIES};
use crate::runtime::Runtime;

/// Requests that one task has in flight, to hide the store's latency.
pub(crate) const REQUESTS_MAX: usize = 8;
/// A request costs about as much as transferring this many bytes.
pub(crate) const REQUEST_COST_BYTES: u64 = 16 << 10;
/// Versions that [`CheckedStore::prune`] keeps, so that a corrupt one has a substitute.
const VERSIONS_KEPT: usize = 3;

/// The folders whose objects describe the live cluster, so that a write needs the [`Guard`]. All others are derived.
const GUARDED: &[&str] = &[
    "/audit/",
    "/access-keys/",
    "/access-list/",
    "/rights/",
    "/exports/",
    "/export-steps/",
    "/imports/",
    "/import-steps/",
    "/log/",
    "/heartbeats/",
    "/definitions/",
    "/expired/",
    "/skipped/",
    "/recoveries/",
    "/backups/",
    "/backup-runs/",
    "/rollbacks/",
    "/pins/",
];

/// The check that a [guarded](crate::Archive::guarded) archive makes before each write (**Rule (fork)**).
pub trait Guard {
    /// Succeeds if no other history had written to the folder by some moment during the call, and no history that
    /// lacks what the caller has read from the cluster can do so later.
    fn admit(&self) -> LocalBoxFuture<'_, Result<(), Error>>;
}

/// The rate limiter of a [metered](crate::Archive::metered) archive.
pub trait Meter {
    /// Waits until the rate allows for so many uncompressed bytes. `read_bytes` is [`CheckedStore::read_bytes`].
    fn pay(&self, bytes: u64, read_bytes: u64) -> LocalBoxFuture<'_, ()>;
}

/// Adds checksums, encryption, retries and pacing to an object store. It does not know what the objects mean.
#[derive(Clone)]
pub struct CheckedStore {
    objects: Rc<dyn Objects>,
    /// Its clocks and timers.
    pub runtime: Rc<dyn Runtime>,
    pub(crate) retries: Retries,
    pub(crate) meter: Option<Rc<dyn Meter>>,
    pub(crate) read_bytes: Rc<Cell<u64>>,
    pub(crate) guard: Option<Rc<dyn Guard>>,
    pub(crate) keys: Rc<Keys>,
    /// What the readers of the objects that it writes must know.
    needs: Needs,
}

impl CheckedStore {
    pub(crate) fn new(objects: Rc<dyn Objects>, runtime: Rc<dyn Runtime>) -> CheckedStore {
        let (retries, (meter, read_bytes, guard, keys)) = (Retries::BRIEF, Default::default());
        CheckedStore {
            objects,
            runtime,
            retries,
            meter,
            read_bytes,
            guard,
            keys,
            needs: Needs::Nothing,
        }
    }

    pub(crate) fn needing(&self, needs: Needs) -> CheckedStore {
        CheckedStore { needs, ..self.clone() }
    }

    /// Bytes that this handle and its clones have downloaded, to show progress.
    #[must_use]
    pub fn read_bytes(&self) -> u64 {
        self.read_bytes.get()
    }

    /// Writes, reads, lists and deletes one small object.
    pub async fn probe(&self) -> Result<(), Error> {
        let name = self.name_at(self.runtime.now_micros());
        let path = format!("probes/{name}");
        self.put_verified(&path, b"probe").await?;
        let is_listed = self.names("probes").await?.contains(&name);
        self.delete(&path).await?;
        if is_listed { Ok(()) } else { Err(Error::Missing { path }) }
    }

    /// A new name for an object of this time.
    pub fn name_at(&self, micros: u64) -> Name {
        Name { micros, random: self.runtime.random() }
    }

    pub(crate) async fn admit(&self, path: &str) -> Result<(), Error> {
        match &self.guard {
            Some(guard) if GUARDED.iter().any(|folder| path.contains(folder)) => {
                guard.admit().await
            }
            _ => Ok(()),
        }
    }

    async fn pay(&self, bytes: usize) {
        if let Some(meter) = &self.meter {
            meter.pay(REQUEST_COST_BYTES.max(bytes as u64), self.read_bytes()).await;
        }
    }

    async fn request<'a, T>(
        &self,
        path: &str,
        send: impl Fn() -> LocalBoxFuture<'a, Result<T, ObjectError>>,
    ) -> Result<T, Error> {
        self.retries.run(&*self.runtime, send).await.map_err(|source| match source {
            ObjectError::NotFound => Error::Missing { path: path.to_owned() },
            source => Error::Store { path: path.to_owned(), source },
        })
    }

    /// Encodes and uploads an object. Returns its stored size.
    pub(crate) async fn put(&self, path: &str, body: &[u8]) -> Result<u64, Error> {
        self.pay(body.len()).await;
        self.admit(path).await?;
        let object = self
            .keys
            .seal_as(path, body, self.needs)
            .map_err(|source| Error::Key { path: path.to_owned(), source })?;
        self.request(path, || self.objects.put(path, object.clone())).await?;
        Ok(object.len() as u64)
    }

    /// Uploads, downloads and compares. Returns the object's size.
    pub async fn put_verified(&self, path: &str, body: &[u8]) -> Result<u64, Error> {
        let bytes = self.put(path, body).await?;
        let error = match self.get(path).await {
            Ok(stored) if stored == body => return Ok(bytes),
            Ok(_) => Error::malformed(path),
            Err(error @ Error::Corrupt { .. }) => error,
            Err(error) => return Err(error),
        };
        // Nothing relies on the object yet. If it stays, verification reports it.
        let _ = self.delete(path).await;
        Err(error)
    }

    pub(crate) async fn get(&self, path: &str) -> Result<Vec<u8>, Error> {
        self.open(path, self.download(path).await?).await
    }

    pub(crate) async fn download(&self, path: &str) -> Result<Vec<u8>, Error> {
        let object = self.request(path, || self.objects.get(path)).await?;
        self.read_bytes.set(self.read_bytes.get() + object.len() as u64);
        Ok(object)
    }

    /// The body of a downloaded object.
    pub(crate) async fn open(&self, path: &str, object: Vec<u8>) -> Result<Vec<u8>, Error> {
        let body = self.keys.unseal(path, &object).map_err(|source| match source {
            FormatError::Version(version) => Error::Newer { path: path.to_owned(), version },
            FormatError::Key(source) => Error::Key { path: path.to_owned(), source },
            source => Error::Corrupt { path: path.to_owned(), source },
        })?;
        drop(object);
        self.pay(body.len()).await;
        Ok(body)
    }

    pub(crate) async fn put_json(&self, path: &str, value: &impl Serialize) -> Result<(), Error> {
        self.put_verified(path, &json::encode(value)).await.map(drop)
    }

    /// Stores JSON under a name that two coordinators may both write. Either value is valid, and a reader may
    /// already rely on it, so a failed check does not delete the object.
    pub(crate) async fn put_shared(&self, path: &str, value: &impl Serialize) -> Result<(), Error> {
        self.put_kept(path, &json::encode(value)).await.map(drop)
    }

    /// Uploads and downloads, and never deletes. Returns the object's size, and whether it has this body.
    async fn put_kept(&self, path: &str, body: &[u8]) -> Result<(u64, bool), Error> {
        let attempt = async || Ok((self.put(path, body).await?, self.get(path).await? == body));
        match attempt().await {
            Err(Error::Corrupt { .. }) => attempt().await,
            result => result,
        }
    }

    /// [`CheckedStore::put_verified`] for an object that every attempt at a task writes alike. If it `may_exist`,
    /// a snapshot may rely on it, so it is replaced only if it is unreadable.
    pub(crate) async fn put_repeatable(
        &self,
        path: &str,
        body: &[u8],
        may_exist: bool,
    ) -> Result<u64, Error> {
        let compare = async {
            let object = self.download(path).await?;
            Ok((object.len() as u64, self.open(path, object).await? == body))
        };
        let found = if may_exist { Some(compare.await) } else { None };
        let (bytes, is_same) = match found {
            None | Some(Err(Error::Corrupt { .. } | Error::Missing { .. })) => {
                self.put_kept(path, body).await?
            }
            Some(found) => found?,
        };
        if is_same { Ok(bytes) } else { Err(Error::malformed(path)) }
    }

    pub(crate) async fn get_json<T: DeserializeOwned>(&self, path: &str) -> Result<T, Error> {
        json::decode(path, &self.get(path).await?)
    }

    /// Reads a JSON object that need not exist.
    pub(crate) async fn find<T: DeserializeOwned>(&self, path: &str) -> Result<Option<T>, Error> {
        match self.get_json(path).await {
            Err(Error::Missing { .. }) => Ok(None),
            found => found.map(Some),
        }
    }

    pub(crate) async fn exists(&self, path: &str) -> Result<bool, Error> {
        match self.download(path).await {
            Err(Error::Missing { .. }) => Ok(false),
            found => found.map(|_| true),
        }
    }

    pub(crate) async fn delete(&self, path: &str) -> Result<(), Error> {
        self.request(path, || self.objects.delete(path)).await
    }

    pub(crate) fn deletions_max(&self) -> usize {
        self.objects.deletions_max()
    }

    pub(crate) async fn delete_all(&self, paths: Vec<String>) -> Result<(), Error> {
        let deletions = stream::iter(&paths).map(|path| self.delete(path));
        deletions.buffered(REQUESTS_MAX.min(self.deletions_max())).try_collect().await
    }

    /// Deletes the objects directly in `folder`.
    pub(crate) async fn clear(&self, folder: &str) -> Result<(), Error> {
        let entries = self.list(folder).await?;
        self.delete_all(entries.iter().map(|it| format!("{folder}/{}", it.name)).collect()).await
    }

    /// Deletes everything below `folder`, from the top down.
    pub(crate) async fn clear_tree(&self, folder: &str) -> Result<(), Error> {
        self.clear_trees(vec![folder.to_owned()]).await
    }

    pub(crate) async fn clear_trees(&self, mut folders: Vec<String>) -> Result<(), Error> {
        let first = folders.first().cloned();
        while !folders.is_empty() {
            let next = folders.split_off(folders.len().saturating_sub(DELETIONS_MAX));
            let listed =
                futures_util::future::try_join_all(next.iter().map(|it| self.list(it))).await?;
            let mut objects = Vec::new();
            for (parent, entries) in next.iter().zip(listed) {
                if entries.is_empty() && Some(parent) != first.as_ref() {
                    // An object that was cut to nothing looks like a folder.
                    let _ = self.objects.delete(parent).await;
                }
                for Entry { name, bytes } in entries {
                    if bytes == 0 { &mut folders } else { &mut objects }
                        .push(format!("{parent}/{name}"));
                }
            }
            if objects.len() > DELETIONS_MAX && self.objects.delete_in_bulk(&objects).await {
                continue;
            }
            let deletions = stream::iter(&objects).map(|path| self.delete(path));
            deletions.buffer_unordered(self.deletions_max()).try_collect::<()>().await?;
        }
        Ok(())
    }

    /// The folder's entries, sorted by name.
    pub(crate) async fn list(&self, folder: &str) -> Result<Vec<Entry>, Error> {
        let mut entries = self.request(folder, || self.objects.list(folder)).await?;
        entries.sort();
        Ok(entries)
    }

    /// See [`Objects::holds_object`].
    pub(crate) async fn holds_object(&self, folder: &str) -> Result<bool, Error> {
        self.request(folder, || self.objects.holds_object(folder)).await
    }

    /// Those of the subfolders that hold an object. `parent` is empty, or ends with a slash.
    pub(crate) async fn holding_objects<T: std::fmt::Display>(
        &self,
        parent: &str,
        subfolders: impl IntoIterator<Item = T>,
    ) -> Result<Vec<T>, Error> {
        let check = async |name: T| {
            Ok::<_, Error>(self.holds_object(&format!("{parent}{name}")).await?.then_some(name))
        };
        let checked = stream::iter(subfolders).map(check).buffered(REQUESTS_MAX);
        Ok(checked.try_collect::<Vec<_>>().await?.into_iter().flatten().collect())
    }

    /// The sorted names after `after` that begin with `prefix`, in a folder without subfolders. The listing may end once
    /// it has `count_min`.
    pub(crate) async fn list_range(
        &self,
        folder: &str,
        (prefix, after): (&str, &str),
        count_min: usize,
    ) -> Result<Vec<String>, Error> {
        let mut names: Vec<String> = Vec::new();
        loop {
            let after = names.last().map_or(after.max(prefix), String::as_str);
            let mut page = self.request(folder, || self.objects.list_page(folder, after)).await?;
            page.sort();
            let is_last = page.len() < PAGE_ENTRIES
                || page.last().is_some_and(|it| !it.name.starts_with(prefix));
            names.extend(page.into_iter().map(|it| it.name).filter(|it| it.starts_with(prefix)));
            if is_last || names.len() >= count_min {
                return Ok(names);
            }
        }
    }

    /// The names in a folder, oldest first, without files that are not the archive's.
    pub(crate) async fn names(&self, folder: &str) -> Result<Vec<Name>, Error> {
        Ok(self.list(folder).await?.iter().filter_map(|it| Name::parse(&it.name)).collect())
    }

    /// Adds a version to a folder in which the newest counts, even if another node's clock is ahead.
    pub(crate) async fn put_version(
        &self,
        folder: &str,
        value: &impl Serialize,
    ) -> Result<(), Error> {
        let least = self.names(folder).await?.last().map_or(0, |it| it.micros.saturating_add(1));
        let name = self.name_at(self.runtime.now_micros().max(least));
        self.put_json(&format!("{folder}/{name}"), value).await
    }

    /// The newest intact version; an error if there are versions, but none is intact.
    pub(crate) async fn newest<T: DeserializeOwned>(
        &self,
        folder: &str,
    ) -> Result<Option<T>, Error> {
        let mut result = Ok(None);
        for name in self.names(folder).await?.iter().rev() {
            match self.get_json(&format!("{folder}/{name}")).await {
                Err(error @ (Error::Corrupt { .. } | Error::Missing { .. })) => result = Err(error),
                found => return found.map(Some),
            }
        }
        result
    }

    /// Deletes all but the newest versions in a folder.
    pub(crate) async fn prune(&self, folder: &str) -> Result<(), Error> {
        let names = self.names(folder).await?;
        let old = names.iter().rev().skip(VERSIONS_KEPT);
        self.delete_all(old.map(|name| format!("{folder}/{name}")).collect()).await
    }

    pub(crate) async fn put_revision(
        &self,
        folder: &str,
        revision: u64,
        value: &impl Serialize,
    ) -> Result<(), Error> {
        let name = Name { micros: revision, random: 0 };
        self.put_json(&format!("{folder}/{name}"), value).await?;
        self.prune(folder).await
    }

    pub(crate) async fn last_revision<T: DeserializeOwned>(
        &self,
        folder: &str,
    ) -> Result<Option<T>, Error> {
        let Some(name) = self.names(folder).await?.pop() else { return Ok(None) };
        self.get_json(&format!("{folder}/{name}")).await.map(Some)
    }

    pub(crate) fn requiring_encryption(&self) -> CheckedStore {
        let mut keys = (*self.keys).clone();
        keys.keyring.requires_encryption = true;
        CheckedStore { keys: Rc::new(keys), ..self.clone() }
    }
}
