//! A node's data directories on several drives: finding them, mirroring the node's files, and replacing a drive.
//!
//! ```text
//!   /mnt/a/forebay   drives.toml  node.toml  cluster.json  definitions   shard-0  shard-2
//!   /mnt/b/forebay   drives.toml  node.toml  cluster.json  definitions   shard-1  shard-3
//! ```
//!
//! A drive is known by the id in its [layout](super::layout), not by its path or its position in the
//! configuration. Any one drive suffices to start the node: the highest generation has the current files.
//!
//! | a configured directory | result |
//! |---|---|
//! | has a drive of this node | used |
//! | has another node's data, or a second copy of a drive or of a shard | error |
//! | is empty, and no drive is missing | added; it gets shards when the node gains some |
//! | is empty, and a drive is missing | untouched, because it may be a mount point |
//! | has the marker of [`mark_replacement`] | gets empty shards in place of a missing drive's |
//! | is unreadable, or has a drive that was replaced | untouched |

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, mpsc};
use std::time::Duration;

use super::layout::{self, Layout, ShardEntry};
use super::reassign::BEFORE;
use super::{
    CLUSTER, DirectoryError, NODE, State, at, check_direct_io, lock, random_id, read_if_there,
    read_node, refuse_foreign_files, remove_if_there, replace_file, sync_directory,
};
use crate::notice;

/// The file with a cluster's table definitions.
pub const DEFINITIONS: &str = "definitions";
/// The file with the rights of certificates.
pub const RIGHTS: &str = "rights";
/// The files that every drive has, in the order in which they are written.
const MIRRORED: [&str; 4] = [DEFINITIONS, RIGHTS, CLUSTER, NODE];
/// The marker of [`mark_replacement`].
pub(super) const REPLACEMENT: &str = "replaces-failed-drive";
/// How long a change that one drive has stored waits for each of the others.
const SLOW_DRIVE: Duration = Duration::from_secs(5);

/// Makes the node's next start put empty shards into this directory, in place of a failed drive's.
///
/// # Errors
/// The directory cannot hold shards, or has other files.
pub fn mark_replacement(path: &Path) -> Result<(), DirectoryError> {
    check_direct_io(path)?;
    if Layout::read(path)?.is_none() {
        refuse_foreign_files(path, true)?;
    }
    File::create(path.join(REPLACEMENT)).map_err(at(path))?;
    sync_directory(path)
}

fn held<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().expect("no thread panics with it")
}

fn new_id() -> Result<String, DirectoryError> {
    Ok(format!("{:032x}", random_id().map_err(at(Path::new("/dev/urandom")))?))
}

fn folder(drive: &Path, shard: u16) -> PathBuf {
    drive.join(format!("shard-{shard}"))
}

fn conflict<T>(one: &Path, other: &Path, problem: &'static str) -> Result<T, DirectoryError> {
    Err(DirectoryError::DriveConflict { one: one.to_owned(), other: other.to_owned(), problem })
}

/// What every drive stores.
#[derive(Clone, Debug)]
struct Mirror {
    layout: Layout,
    files: BTreeMap<&'static str, Arc<[u8]>>,
}

/// A drive that was found at the start.
#[derive(Debug)]
pub(super) struct Drive {
    id: String,
    pub(super) path: PathBuf,
    /// None once the drive has failed, so that it can be unmounted.
    lock: Mutex<Option<File>>,
    /// What this process has stored there. It is locked during a write.
    stored: Mutex<Option<Mirror>>,
}

impl Drive {
    fn new(id: String, path: PathBuf, lock: File) -> Arc<Drive> {
        Arc::new(Drive { id, path, lock: Mutex::new(Some(lock)), stored: Mutex::new(None) })
    }

    pub(super) fn has_failed(&self) -> bool {
        held(&self.lock).is_none()
    }

    pub(super) fn fail(&self) {
        drop(held(&self.lock).take());
    }

    /// The layout comes last, so a drive has the files of its generation.
    fn store(&self, mirror: &Mirror) -> Result<(), DirectoryError> {
        let mut stored = held(&self.stored);
        if stored.as_ref().is_some_and(|it| it.layout.generation > mirror.layout.generation) {
            return Ok(());
        }
        // After an unmount, the path leads to another file system.
        if Layout::read(&self.path)?.is_none_or(|found| found.drive != self.id) {
            return Err(DirectoryError::FileMissing { path: self.path.join(layout::FILE) });
        }
        let before = stored.take();
        for name in MIRRORED {
            match mirror.files.get(name) {
                bytes if before.as_ref().is_some_and(|it| it.files.get(name) == bytes) => {}
                Some(bytes) => replace_file(&self.path, &format!("{name}.new"), name, bytes)?,
                None => remove_if_there(&self.path.join(name))?,
            }
        }
        Layout { drive: self.id.clone(), ..mirror.layout.clone() }.write(&self.path)?;
        *stored = Some(mirror.clone());
        Ok(())
    }
}

/// Locks and reads a directory. None if no node uses it.
fn examine(path: &Path) -> Result<Option<(File, Mirror)>, DirectoryError> {
    let exists = |name| path.join(name).try_exists().map_err(at(path));
    if !exists(layout::FILE)? && !exists(NODE)? {
        return Ok(None);
    }
    let (lock, node) = (lock(path)?, read_node(path)?);
    let layout = match Layout::read(path)? {
        Some(layout) => layout,
        // So far, this was the node's only directory.
        None => {
            let (drive, set) = (new_id()?, new_id()?);
            let count =
                node.as_ref().filter(|it| it.state == State::Ready).map_or(0, |it| it.shards);
            let shards = vec![
                ShardEntry { drive: drive.clone(), incarnation: 0, is_barred: false };
                count.into()
            ];
            let paths = BTreeMap::from([(drive.clone(), path.to_owned())]);
            Layout { drive, set, generation: 1, paths, shards }
        }
    };
    if node.is_none() && !layout.shards.is_empty() {
        return Err(DirectoryError::NodeFileMissing { path: path.to_owned() });
    }
    let mut files = BTreeMap::new();
    for name in MIRRORED {
        files.extend(read_if_there(&path.join(name))?.map(|bytes| (name, Arc::from(bytes))));
    }
    Ok(Some((lock, Mirror { layout, files })))
}

/// The data directories of a node with several drives.
#[derive(Debug)]
pub(super) struct Drives {
    /// In the configured order.
    pub(super) found: Vec<Arc<Drive>>,
    /// The directory with the current files.
    pub(super) newest: PathBuf,
    /// The directories that no node uses.
    unused: Vec<PathBuf>,
    /// All directories that the configuration lists.
    configured: Vec<PathBuf>,
    mirror: Mutex<Mirror>,
    /// The last generation that a drive has stored.
    saved: Mutex<u64>,
}

impl Drives {
    /// Whether these directories need this module.
    pub(super) fn are_several(paths: &[PathBuf]) -> bool {
        !matches!(paths, [only] if !only.join(layout::FILE).exists())
    }

    /// Finds and locks the node's drives, and changes nothing.
    pub(super) fn find(configured: &[PathBuf]) -> Result<Drives, DirectoryError> {
        let canonical = |path: &PathBuf| path.canonicalize().unwrap_or_else(|_| path.clone());
        let paths: Vec<PathBuf> = configured.iter().map(canonical).collect();
        let (mut used, mut unused, mut errors) = (Vec::new(), Vec::new(), Vec::new());
        for (index, path) in paths.iter().enumerate() {
            if let Some(other) =
                paths[..index].iter().find(|it| it.starts_with(path) || path.starts_with(it))
            {
                return conflict(other, path, "overlap");
            }
            match examine(path) {
                Ok(Some((lock, mirror))) => used.push((path, lock, mirror)),
                Ok(None) if path.is_dir() => unused.push(path.clone()),
                Ok(None) => errors.push(DirectoryError::NoDirectory { path: path.clone() }),
                Err(error @ (DirectoryError::InUse { .. } | DirectoryError::Newer { .. })) => {
                    return Err(error);
                }
                Err(error) => errors.push(error),
            }
        }
        let newest = used.iter().rev().max_by_key(|(_, _, mirror)| mirror.layout.generation);
        let (newest, mut mirror) = match newest {
            Some((path, _, mirror)) => ((*path).clone(), mirror.clone()),
            None => {
                let layout = Layout { set: new_id()?, ..Layout::default() };
                (paths[0].clone(), Mirror { layout, files: BTreeMap::new() })
            }
        };
        let layout = &mut mirror.layout;
        if layout.shards.is_empty() && !errors.is_empty() {
            return Err(errors.swap_remove(0));
        }
        errors.iter().for_each(|error| notice::say(format_args!("a drive is unusable: {error}")));
        let mut found: Vec<Arc<Drive>> = Vec::new();
        for (path, lock, Mirror { layout: own, .. }) in used {
            if own.set != layout.set {
                return conflict(&newest, path, "belong to different nodes");
            }
            if let Some(twin) = found.iter().find(|it| it.id == own.drive) {
                return conflict(&twin.path, path, "are copies of one drive");
            }
            if own.generation > 0 && !layout.paths.contains_key(&own.drive) {
                notice::say(format_args!(
                    "{} has a drive that was replaced; empty it to use it again",
                    path.display()
                ));
                continue;
            }
            for (shard, seen) in layout.shards.iter_mut().zip(&own.shards) {
                shard.incarnation = shard.incarnation.max(seen.incarnation);
            }
            layout.paths.insert(own.drive.clone(), path.clone());
            found.push(Drive::new(own.drive, path.clone(), lock));
        }
        follow_moves(layout, &found, &paths);
        check_one_node(&found, &newest)?;
        let (mirror, saved) = (Mutex::new(mirror), Mutex::new(0));
        Ok(Drives { found, newest, unused, configured: paths, mirror, saved })
    }

    /// Rejects a shard that was copied instead of moved. Deleting the original later would roll the shard back.
    pub(super) fn check_no_copies(&self, count: u16) -> Result<(), DirectoryError> {
        for shard in 0..count {
            let Some(own) = self.drive_of(shard).map(|it| folder(&it.path, shard)) else {
                continue;
            };
            let mut folders = self.found.iter().map(|it| folder(&it.path, shard));
            if let Some(copy) = folders.find(|it| *it != own && it.join("pages").exists()) {
                let problem =
                    "are copies of one shard, and the node last used the first: keep only one";
                return conflict(&own, &copy, problem);
            }
        }
        Ok(())
    }

    /// Fails unless every drive has the current files. One that missed a new node id would count as another node's.
    pub(super) fn store_on_all(&self) -> Result<(), DirectoryError> {
        let mirror = held(&self.mirror).clone();
        self.found.iter().try_for_each(|drive| drive.store(&mirror))
    }

    /// Adds the unused directories that cannot be a missing drive's mount point.
    pub(super) fn add_unused(&mut self) -> Result<(), DirectoryError> {
        let (layout, is_complete) = (self.layout(), self.missing().is_empty());
        self.unused.retain(|path| is_complete || path.join(REPLACEMENT).exists());
        for path in &self.unused {
            check_direct_io(path)?;
            refuse_foreign_files(path, !layout.shards.is_empty())?;
        }
        if !self.found.is_empty() && Layout::read(&self.newest)?.is_none() {
            layout.write(&self.newest)?;
        }
        for path in std::mem::take(&mut self.unused) {
            let (lock, id) = (lock(&path)?, new_id()?);
            Layout { drive: id.clone(), set: layout.set.clone(), ..Layout::default() }
                .write(&path)?;
            held(&self.mirror).layout.paths.insert(id.clone(), path.clone());
            self.found.push(Drive::new(id, path, lock));
        }
        follow_moves(
            &mut held(&self.mirror).layout,
            &self.found,
            &Vec::from_iter(layout.paths.into_values()),
        );
        self.change_unless_full(|_| {})
    }

    pub(super) fn layout(&self) -> Layout {
        held(&self.mirror).layout.clone()
    }

    /// The ids and last paths of the drives that were not found.
    pub(super) fn missing(&self) -> Vec<(String, PathBuf)> {
        let listed = self.layout().paths.into_iter();
        listed.filter(|(id, _)| self.found.iter().all(|drive| drive.id != *id)).collect()
    }

    pub(super) fn has_file(&self, name: &str) -> bool {
        held(&self.mirror).files.contains_key(name)
    }

    /// The shard's drive, unless that is missing.
    pub(super) fn drive_of(&self, shard: u16) -> Option<&Arc<Drive>> {
        let mirror = held(&self.mirror);
        let entry = mirror.layout.shards.get(usize::from(shard))?;
        self.found.iter().find(|drive| drive.id == entry.drive)
    }

    /// Where the shard's drive is, or was.
    pub(super) fn path_of(&self, shard: u16) -> PathBuf {
        let layout = &held(&self.mirror).layout;
        let path = layout.shards.get(usize::from(shard)).and_then(|it| layout.paths.get(&it.drive));
        path.unwrap_or(&self.newest).clone()
    }

    pub(super) fn is_barred(&self, shard: u16) -> bool {
        held(&self.mirror).layout.shards.get(usize::from(shard)).is_some_and(|it| it.is_barred)
    }

    /// Whether the shard's drive or folder is missing, or barred.
    pub(super) fn is_lost(&self, shard: u16) -> bool {
        self.is_barred(shard)
            || self
                .drive_of(shard)
                .is_none_or(|it| matches!(folder(&it.path, shard).try_exists(), Ok(false)))
    }

    /// Gives each of these new shards the drive that still has its folder, or else the one with the fewest shards.
    pub(super) fn assign(&self, new: Range<u16>) -> Result<(), DirectoryError> {
        self.change(|layout| {
            for shard in new {
                let best = self.found.iter().min_by_key(|it| {
                    let lower = layout.shards_on(&it.id).partition_point(|other| *other < shard);
                    (!folder(&it.path, shard).exists(), lower)
                });
                let drive = best.expect("an open node has a drive").id.clone();
                match layout.shards.get_mut(usize::from(shard)) {
                    Some(entry) => entry.drive = drive,
                    None => {
                        layout.shards.push(ShardEntry { drive, incarnation: 0, is_barred: false })
                    }
                }
            }
        })
    }

    /// Takes the removed shards, from `count` on, off missing drives, which would otherwise stay needed.
    pub(super) fn reassign_removed(&self, count: u16) {
        let mut mirror = held(&self.mirror);
        let removed = mirror.layout.shards.iter_mut().skip(count.into());
        let stranded = removed.filter(|entry| self.found.iter().all(|it| it.id != entry.drive));
        stranded
            .zip(self.found.iter().cycle())
            .for_each(|(entry, drive)| entry.drive.clone_from(&drive.id));
    }

    /// The drives with the marker of [`mark_replacement`], one after the other, each with the shards that it takes.
    pub(super) fn next_replacement(
        &self,
        count: u16,
    ) -> Result<Option<(&Drive, Vec<u16>)>, DirectoryError> {
        let Some(drive) = self.found.iter().find(|it| it.path.join(REPLACEMENT).exists()) else {
            return Ok(None);
        };
        let (layout, mut missing) = (self.layout(), self.missing());
        let mut shards = layout.shards_on(&drive.id);
        shards.retain(|shard| *shard < count && self.is_lost(*shard));
        if !shards.is_empty() || missing.iter().any(|(_, path)| *path == drive.path) {
            missing.retain(|(_, path)| *path == drive.path);
        } else if missing.iter().any(|(_, path)| !self.configured.contains(path)) {
            missing.retain(|(_, path)| !self.configured.contains(path));
        } else if let [(_, one), (_, other), ..] = &missing[..] {
            let problem = "are both missing: remove the drives that `replace-drive` is to give up from `data`";
            return conflict(one, other, problem);
        }
        shards.extend(missing.iter().flat_map(|(id, _)| layout.shards_on(id)));
        Ok(Some((drive, shards)))
    }

    /// Gives up lost shards, and has `create` make an empty one in each folder that it gets.
    pub(super) fn replace<E: From<DirectoryError>>(
        &self,
        drive: &Drive,
        shards: &[u16],
        mut create: impl FnMut(u16, &Path) -> Result<(), E>,
    ) -> Result<(), E> {
        let missing = self.missing();
        self.change(|layout| {
            for shard in shards {
                let entry = &mut layout.shards[usize::from(*shard)];
                (entry.drive, entry.incarnation) = (drive.id.clone(), entry.incarnation.max(1));
            }
            for (id, _) in missing {
                if layout.shards_on(&id).is_empty() {
                    layout.paths.remove(&id);
                }
            }
        })?;
        // An operator may have rescued some folders from the old drive.
        for shard in shards.iter().filter(|shard| self.is_lost(**shard)) {
            let path = folder(&drive.path, *shard);
            let unfinished = path.with_extension("new");
            for old in [&unfinished, &path].into_iter().filter(|it| it.exists()) {
                fs::remove_dir_all(old).map_err(at(old))?;
            }
            create(*shard, &unfinished)?;
            fs::rename(&unfinished, &path).map_err(at(&path))?;
            sync_directory(&drive.path)?;
            if self.is_barred(*shard) {
                self.change(|layout| layout.shards[usize::from(*shard)].is_barred = false)?;
            }
        }
        remove_if_there(&drive.path.join(REPLACEMENT))?;
        Ok(sync_directory(&drive.path)?)
    }

    /// Replaces or removes a mirrored file.
    pub(super) fn set_file(
        &self,
        name: &'static str,
        bytes: Option<&[u8]>,
    ) -> Result<(), DirectoryError> {
        assert!(MIRRORED.contains(&name), "{name} is mirrored");
        match bytes {
            Some(bytes) => held(&self.mirror).files.insert(name, bytes.into()),
            None => held(&self.mirror).files.remove(name),
        };
        self.change(|_| {})
    }

    /// Like [`Drives::change`], for a start: a node must start even if all its drives are full.
    pub(super) fn change_unless_full(
        &self,
        edit: impl FnOnce(&mut Layout),
    ) -> Result<(), DirectoryError> {
        match self.change(edit) {
            Err(DirectoryError::DiskFull { .. }) => Ok(()),
            result => result,
        }
    }

    /// Changes the layout, and stores it on every drive that works. Fails if no drive has stored it.
    pub(super) fn change(&self, edit: impl FnOnce(&mut Layout)) -> Result<(), DirectoryError> {
        let generation = {
            let layout = &mut held(&self.mirror).layout;
            edit(layout);
            layout.generation += 1;
            layout.generation
        };
        let mut saved = held(&self.saved);
        if *saved >= generation {
            // Another thread's write has included this change.
            return Ok(());
        }
        let (mirror, (done, results)) = (held(&self.mirror).clone(), mpsc::channel());
        // A drive that hangs blocks only its own thread, and gets no second one.
        for drive in self.found.iter().filter(|it| !it.has_failed() && it.stored.try_lock().is_ok())
        {
            let (drive, mirror, done) = (Arc::clone(drive), mirror.clone(), done.clone());
            let store = move || {
                let result = drive.store(&mirror);
                // The drive's lock must end with the node, not with this thread.
                drop(drive);
                let _ = done.send(result);
            };
            std::thread::Builder::new()
                .name("mirror".into())
                .spawn(store)
                .map_err(at(&self.newest))?;
        }
        drop(done);
        let mut error = at(&self.newest)(std::io::Error::other("no drive of this node responds"));
        for result in &results {
            match result {
                Ok(()) => {
                    while results.recv_timeout(SLOW_DRIVE).is_ok() {}
                    *saved = mirror.layout.generation;
                    return Ok(());
                }
                Err(_) if matches!(error, DirectoryError::DiskFull { .. }) => {}
                Err(failed) => error = failed,
            }
        }
        Err(error)
    }
}

/// Rejects drives from before and after a `forebay recover`, such as an original's and its clone's. They share their
/// `set`, and mirroring would overwrite one's node id.
fn check_one_node(found: &[Arc<Drive>], newest: &Path) -> Result<(), DirectoryError> {
    // An interrupted recovery may have given only some drives the new id.
    if found.iter().any(|it| it.path.join(BEFORE).exists()) {
        return Ok(());
    }
    let id =
        |path: &Path| Some(read_node(path).ok()?.filter(|it| it.state == State::Ready)?.node_id);
    let Some(own) = id(newest) else { return Ok(()) };
    match found.iter().find(|it| id(&it.path).is_some_and(|other| other != own)) {
        Some(other) => conflict(newest, &other.path, "belong to different nodes"),
        None => Ok(()),
    }
}

/// Records the shards whose folders an operator has moved to another drive, and forgets emptied drives that are no
/// longer configured.
fn follow_moves(layout: &mut Layout, found: &[Arc<Drive>], configured: &[PathBuf]) {
    let Layout { paths, shards, .. } = layout;
    let drive = |id: &String| found.iter().find(|it| it.id == *id);
    for (shard, entry) in (0..).zip(&mut *shards) {
        let has_it = |drive: &Drive| folder(&drive.path, shard).try_exists().ok();
        // If its drive is only unmounted, a folder elsewhere is an old copy.
        let has_left = match drive(&entry.drive) {
            Some(own) => has_it(own) == Some(false),
            None => paths.get(&entry.drive).is_none_or(|path| !configured.contains(path)),
        };
        if has_left && let Some(other) = found.iter().find(|it| has_it(it) == Some(true)) {
            entry.drive.clone_from(&other.id);
        }
    }
    paths.retain(|id, path| {
        drive(id).is_some() || configured.contains(path) || shards.iter().any(|it| it.drive == *id)
    });
}
