//! [`Archive`]: the handle through which every other module reads and writes checked objects.

use std::cell::{Cell, RefCell};
use std::rc::Rc;

use futures_util::future::LocalBoxFuture;
use futures_util::stream::{self, LocalBoxStream};
use futures_util::{StreamExt, TryStreamExt};
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::error::Error;
use crate::format::{FormatError, Heartbeats, Keys, json};
use crate::layout::{ClusterId, Folder, HOUR_MICROS, Name, TableKey};
use crate::objects::retries::Retries;
use crate::objects::{Entry, ObjectError, Objects};
use crate::remembered::Remembered;
use crate::runtime::Runtime;
use crate::sort::Sorter;

/// Requests that one task has in flight, to hide the store's latency.
pub(crate) const REQUESTS_MAX: usize = 8;
/// The same for deletions, which hold no memory.
pub(crate) const DELETIONS_MAX: usize = 64;
/// A request costs about as much as transferring this many bytes.
pub(crate) const REQUEST_COST_BYTES: u64 = 16 << 10;
/// Versions that [`Archive::prune`] keeps, so that a corrupt one has a substitute.
const VERSIONS_KEPT: usize = 3;

/// The folders whose objects say something about the live cluster. All other objects follow from these.
const GUARDED: &[&str] = &[
    "/audit/",
    "/access-keys/",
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
    "/pins/",
];

/// What a [guarded](Archive::guarded) archive asks before it writes (**Rule (fork)**).
pub trait Guard {
    /// Succeeds if no other history had written to the folder by some moment during the call, and no history that
    /// lacks what the caller has read from the cluster can do so later.
    fn admit(&self) -> LocalBoxFuture<'_, Result<(), Error>>;
}

/// What paces a [metered](Archive::metered) archive.
pub trait Meter {
    /// Waits until the rate allows for so many uncompressed bytes. `read_bytes` is [`Archive::read_bytes`].
    fn pay(&self, bytes: u64, read_bytes: u64) -> LocalBoxFuture<'_, ()>;
}

/// Sizes that bound a replay's memory.
#[derive(Clone, Copy, Debug)]
pub struct Limits {
    /// Records that are sorted in memory before they spill to a temporary file.
    pub sort_bytes: usize,
    /// A snapshot's chunks, and the batches of a replay, end with the item that reaches this size.
    pub chunk_bytes: usize,
    /// About the most that one task reads of a snapshot, and of the log.
    pub range_bytes: u64,
    /// With more ranges than this, the log reaches them in two steps.
    pub bins_max: usize,
}

impl Limits {
    /// A table up to this size is not cut into ranges.
    #[must_use]
    pub fn small_bytes(&self) -> u64 {
        self.range_bytes.div_ceil(16)
    }
}

impl Default for Limits {
    fn default() -> Limits {
        Limits { sort_bytes: 64 << 20, chunk_bytes: 4 << 20, range_bytes: 256 << 20, bins_max: 512 }
    }
}

/// An archive, with the tables of any number of clusters. Clones are cheap.
#[derive(Clone)]
pub struct Archive {
    objects: Rc<dyn Objects>,
    /// Its clocks and timers.
    pub runtime: Rc<dyn Runtime>,
    /// Its limits.
    pub limits: Limits,
    retries: Retries,
    meter: Option<Rc<dyn Meter>>,
    /// All tables share them, so each is downloaded once.
    pub(crate) last_heartbeats: Rc<RefCell<Rc<Heartbeats>>>,
    read_bytes: Rc<Cell<u64>>,
    guard: Option<Rc<dyn Guard>>,
    pub(crate) keys: Rc<Keys>,
    /// Releases before cluster version 15 must reject what it writes.
    needs_ranges: bool,
    /// See [`Archive::remembering`].
    pub(crate) remembered: Rc<Remembered>,
    /// See [`Archive::adopted_by`].
    pub(crate) adopter: Option<ClusterId>,
    /// See [`Archive::choosing`].
    pub(crate) history_choice: Option<crate::HistoryChoice>,
}

impl Archive {
    /// The archive in `objects`.
    pub fn new(objects: Rc<dyn Objects>, runtime: Rc<dyn Runtime>) -> Archive {
        let (limits, read_bytes) = (Limits::default(), Rc::default());
        Archive {
            objects,
            runtime,
            limits,
            retries: Retries::BRIEF,
            meter: None,
            last_heartbeats: Rc::default(),
            read_bytes,
            guard: None,
            keys: Rc::default(),
            needs_ranges: false,
            remembered: Rc::default(),
            adopter: None,
            history_choice: None,
        }
    }

    /// The same archive, whose objects these keys encrypt and decrypt.
    #[must_use]
    pub fn with_keys(self, keys: Keys) -> Archive {
        Archive { keys: Rc::new(keys), last_heartbeats: Rc::default(), ..self }
    }

    /// The same archive with other limits.
    #[must_use]
    pub fn with_limits(self, limits: Limits) -> Archive {
        Archive { limits, ..self }
    }

    /// The same archive, whose timelines have a gap if they lack a time that their cluster remembers.
    #[must_use]
    pub fn remembering(self, times: Remembered) -> Archive {
        Archive { remembered: Rc::new(times), ..self }
    }

    /// The same archive, in whose other folders this cluster's pins hold too.
    #[must_use]
    pub fn adopted_by(&self, cluster: ClusterId) -> Archive {
        Archive { adopter: Some(cluster), ..self.clone() }
    }

    pub(crate) fn needing_ranges(&self, needs_ranges: bool) -> Archive {
        Archive { needs_ranges, ..self.clone() }
    }

    pub(crate) fn sorter(&self) -> Sorter {
        Sorter::new(Rc::clone(&self.runtime), self.limits.sort_bytes)
    }

    /// The same archive, which repeats a failed request for half a minute.
    #[must_use]
    pub fn patient(&self) -> Archive {
        if self.retries.repeats_denials {
            self.clone()
        } else {
            Archive { retries: Retries::PATIENT, ..self.clone() }
        }
    }

    /// The same for a job that a denial would end. It also repeats a denied request.
    #[must_use]
    pub fn persistent(&self) -> Archive {
        let mut retries = Retries::PATIENT;
        retries.repeats_denials = true;
        Archive { retries, ..self.clone() }
    }

    /// The same archive, read and written at the meter's rate. It counts its downloads anew.
    #[must_use]
    pub fn metered(self, meter: Rc<dyn Meter>) -> Archive {
        Archive { meter: Some(meter), read_bytes: Rc::default(), ..self }
    }

    /// The same archive, which asks `guard` before it stores records, definitions or backups, or lets anything expire.
    #[must_use]
    pub fn guarded(self, guard: Rc<dyn Guard>) -> Archive {
        Archive { guard: Some(guard), ..self }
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

    /// Returns the object's size.
    pub(crate) async fn put(&self, path: &str, body: &[u8]) -> Result<u64, Error> {
        self.pay(body.len()).await;
        self.admit(path).await?;
        let object = self
            .keys
            .seal_as(path, body, self.needs_ranges)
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

    /// The same for a name that two coordinators may both write. Either's value will do, and a reader may rely on it
    /// already, so it is never deleted.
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

    /// [`Archive::put_verified`] for an object that every attempt at a task writes alike. If it `may_exist`,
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

    pub(crate) async fn delete(&self, path: &str) -> Result<(), Error> {
        self.request(path, || self.objects.delete(path)).await
    }

    pub(crate) async fn delete_all(&self, paths: Vec<String>) -> Result<(), Error> {
        let deletions = stream::iter(&paths).map(|path| self.delete(path));
        deletions.buffered(REQUESTS_MAX).try_collect().await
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
            deletions.buffer_unordered(DELETIONS_MAX).try_collect::<()>().await?;
        }
        Ok(())
    }

    /// Sorted by name.
    pub(crate) async fn list(&self, folder: &str) -> Result<Vec<Entry>, Error> {
        let mut entries = self.request(folder, || self.objects.list(folder)).await?;
        entries.sort();
        Ok(entries)
    }

    /// Oldest first, without files that are not the archive's.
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

    /// Deletes old versions.
    pub(crate) async fn prune(&self, folder: &str) -> Result<(), Error> {
        let names = self.names(folder).await?;
        let old = names.iter().rev().skip(VERSIONS_KEPT);
        self.delete_all(old.map(|name| format!("{folder}/{name}")).collect()).await
    }

    /// The names and sizes of the table's segments from a time on, oldest first. They include every record from that
    /// time on. Each hour is listed when the stream reaches it.
    pub(crate) async fn segments(
        &self,
        table: TableKey,
        from_micros: u64,
    ) -> Result<LocalBoxStream<'_, Result<(Name, u64), Error>>, Error> {
        self.hourly(table, Folder::Log, from_micros).await
    }

    /// The same for segments or outlines.
    pub(crate) async fn hourly(
        &self,
        table: TableKey,
        folder: Folder,
        from_micros: u64,
    ) -> Result<LocalBoxStream<'_, Result<(Name, u64), Error>>, Error> {
        let hours = self.list(&table.folder(folder)).await?.into_iter();
        let hours = hours.filter_map(|entry| entry.name.parse::<u64>().ok());
        let list = move |hour| async move {
            let entries = self.list(&table.path(folder, format!("{hour:07}"))).await?.into_iter();
            let named = entries.filter_map(|entry| Some((Name::parse(&entry.name)?, entry.bytes)));
            let wanted = named.filter(move |(name, _)| name.micros >= from_micros);
            Ok::<_, Error>(stream::iter(wanted.map(Ok)))
        };
        let hours = hours.filter(move |hour| *hour >= from_micros / HOUR_MICROS);
        Ok(stream::iter(hours).then(list).try_flatten().boxed_local())
    }
}
