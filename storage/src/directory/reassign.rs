//! Gives a data directory a new node identity, in place and reversibly, for `forebay recover`.
//!
//! ```text
//!   DIR/before-recover/            written completely before anything else changes
//!     plan.toml                      the new identities
//!     node.toml, cluster.json        the old files
//!     shard-0.superblocks …          the old superblocks
//!     drives.toml, shard-1.created …  the old layout, and the shards that replace lost ones
//!
//!   plan ─► each shard's checkpoint, under the new identity ─► cluster.json ─► node.toml
//! ```
//!
//! `node.toml` is replaced last. Until then only a [`Reassignment`] opens the directory, to finish the plan or
//! to undo it. The undo restores the superblocks, whose pages the plan has not touched
//! ([`crate::store::Salvage`]). The first normal start removes the undo files, because an undo would lose its
//! writes.

use std::fs::{self, File, OpenOptions};
use std::io::{self, Read};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::Mutex;

use forebay_core::ids::ShardId;
use forebay_core::version::ClusterVersion;
use serde::{Deserialize, Serialize};

use super::drives::Drives;
use super::layout::Layout;
use super::{
    DataDirectory, DirectoryError, Locked, NODE, NodeFile, ShardFiles, State, at, create_shard,
    direct, lock, parse_id, random_id, read_node, replace_file, sync_directory,
};
use crate::block::BlockBuf;

pub(super) const BEFORE: &str = "before-recover";
const BEFORE_NEW: &str = "before-recover.new";
const PLAN: &str = "plan.toml";
pub(super) const CLUSTER: &str = "cluster.json";

/// The part of a node's id that a reassignment keeps. It avoids the lower half, which identifies the WAL.
const ORIGIN_BITS: u128 = 0xffff_ffff_ffff << 64;

/// What all ids of one directory share, through any number of reassignments.
#[must_use]
pub fn origin_of(node_id: u128) -> u128 {
    node_id & ORIGIN_BITS
}

/// Who the directory is to be.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Plan {
    /// Its new id.
    pub node_id: u128,
    /// Of the cluster that it begins.
    pub cluster_id: u128,
}

#[derive(Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct PlanFile {
    node_id: String,
    cluster_id: String,
}

/// A locked directory that is made another node's, or could be.
#[derive(Debug)]
pub struct Reassignment {
    directory: DataDirectory,
    node: NodeFile,
    plan: Option<Plan>,
}

impl Reassignment {
    /// Opens a directory that is there, finished or not.
    ///
    /// # Errors
    /// See [`DirectoryError`]; nothing was changed.
    pub fn open(path: &Path) -> Result<Reassignment, DirectoryError> {
        Self::open_on(&[path.to_owned()])
    }

    /// The same with one directory for each drive. The shards of other drives count as [lost](Self::is_lost).
    ///
    /// # Errors
    /// See [`DirectoryError`]; nothing was changed.
    pub fn open_on(paths: &[PathBuf]) -> Result<Reassignment, DirectoryError> {
        let drives = Drives::are_several(paths).then(|| Drives::find(paths)).transpose()?;
        let path = drives.as_ref().map_or(&paths[0], |drives| &drives.newest);
        let path = path.canonicalize().map_err(at(path))?;
        let none = || DirectoryError::NoNode { path: path.clone() };
        if !path.join(NODE).exists() {
            return Err(none());
        }
        let lock = match drives.filter(|_| path.join(super::layout::FILE).exists()) {
            Some(drives) => Locked::Drives(drives),
            None => Locked::One(lock(&path)?),
        };
        let node = read_node(&path)?.filter(|node| node.state == State::Ready).ok_or_else(none)?;
        let (node_id, geometry) = node.identity(&path.join(NODE))?;
        // Nobody asks this one what it may hold.
        let mark = Mutex::new((ClusterVersion(node.format), None));
        let directory = DataDirectory { path, lock, node_id, geometry, created: false, mark };
        let plan = read_plan(plan_home(&directory))?;
        let opened = Reassignment { directory, node, plan };
        for shard in opened.directory.shards().filter(|shard| !opened.is_lost(*shard)) {
            opened.directory.check_shard(shard)?;
        }
        Ok(opened)
    }

    /// Whether the shard's drive, or its folder on one of several drives, is missing.
    #[must_use]
    pub fn is_lost(&self, shard: ShardId) -> bool {
        self.directory.drives().is_some_and(|drives| drives.is_lost(shard.0))
    }

    /// Whether the plan has put an empty shard in place of a lost one.
    #[must_use]
    pub fn is_replaced(&self, shard: ShardId) -> bool {
        self.saved(shard, "created").exists()
    }

    fn saved(&self, shard: ShardId, extension: &str) -> PathBuf {
        plan_home(&self.directory).join(BEFORE).join(format!("shard-{shard}.{extension}"))
    }

    /// Creates an empty shard on a remaining drive for each lost one, and has `format` prepare it.
    ///
    /// # Errors
    /// Call it again.
    pub fn replace_lost<E: From<DirectoryError>>(
        &self,
        format: impl Fn(ShardId, ShardFiles) -> Result<(), E>,
    ) -> Result<(), E> {
        let Some(drives) = self.directory.drives() else { return Ok(()) };
        let lost = self.directory.shards().filter(|shard| self.is_lost(*shard));
        for (shard, drive) in lost.zip(drives.found.iter().cycle()) {
            drives.replace(drive, &[shard.0], |_, path| {
                write_new(&self.saved(shard, "created"), &[])?;
                sync_directory(&plan_home(&self.directory).join(BEFORE))?;
                create_shard(path, self.directory.geometry.log_bytes(), &mut |_| {})?;
                format(shard, ShardFiles::open(path)?)
            })?;
        }
        Ok(())
    }

    /// Saves the superblocks that are not saved yet: a drive may have returned since an interrupted run.
    fn save_superblocks(&self, folder: &Path) -> Result<(), DirectoryError> {
        for shard in self.directory.shards() {
            let name = format!("shard-{shard}.superblocks");
            if !(self.is_lost(shard) || self.is_replaced(shard) || folder.join(&name).exists()) {
                let mut blocks = BlockBuf::zeroed(2);
                let read = self.pages(shard)?.read_exact_at(&mut blocks, 0);
                read.map_err(at(&self.directory.shard_path(shard)))?;
                replace_file(folder, "superblocks.new", &name, &blocks)?;
            }
        }
        Ok(())
    }

    /// The directory, as the node that it still is, or is by now.
    #[must_use]
    pub fn directory(&self) -> &DataDirectory {
        &self.directory
    }

    /// Whether it belongs to a cluster, if it says so: from version 2 on it does.
    #[must_use]
    pub fn is_clustered(&self) -> Option<bool> {
        let says = !ClusterVersion(self.node.format).is_first();
        says.then_some(self.node.cluster.is_some())
    }

    /// What an earlier call began, or finished.
    #[must_use]
    pub fn plan(&self) -> Option<Plan> {
        self.plan
    }

    /// Whether the plan was carried out to its end.
    #[must_use]
    pub fn is_finished(&self) -> bool {
        self.plan.is_some_and(|plan| plan.node_id == self.directory.node_id)
    }

    /// The file that says in which cluster the node is, if it has one.
    ///
    /// # Errors
    /// If it cannot be read.
    pub fn cluster_file(&self) -> Result<Option<Vec<u8>>, DirectoryError> {
        read_if_there(&self.directory.path.join(CLUSTER))
    }

    /// Writes down what there was, and who the directory is to be; or goes on with an earlier plan.
    ///
    /// # Errors
    /// The directory is as it was.
    pub fn begin(&mut self) -> Result<Plan, DirectoryError> {
        if let Some(plan) = self.plan {
            self.save_superblocks(&plan_home(&self.directory).join(BEFORE))?;
            return Ok(plan);
        }
        let path = &self.directory.path;
        let new = path.join(BEFORE_NEW);
        if new.exists() {
            fs::remove_dir_all(&new).map_err(at(&new))?;
        }
        fs::create_dir(&new).map_err(at(&new))?;
        let draw = || random_id().map_err(at(Path::new("/dev/urandom")));
        let node_id = self.directory.node_id & ORIGIN_BITS | draw()? & !ORIGIN_BITS;
        let plan = Plan { node_id, cluster_id: draw()? };
        let file = PlanFile {
            node_id: format!("{:032x}", plan.node_id),
            cluster_id: format!("{:032x}", plan.cluster_id),
        };
        let text = toml::to_string(&file).expect("plain fields serialize");
        write_new(&new.join(PLAN), text.as_bytes())?;
        for name in [NODE, CLUSTER] {
            if let Some(bytes) = read_if_there(&path.join(name))? {
                write_new(&new.join(name), &bytes)?;
            }
        }
        self.directory.drives().map_or(Ok(()), |drives| drives.layout().write(&new))?;
        self.save_superblocks(&new)?;
        sync_directory(&new)?;
        fs::rename(&new, path.join(BEFORE)).map_err(at(&new))?;
        sync_directory(path)?;
        self.plan = Some(plan);
        Ok(plan)
    }

    /// Every shard is the new node's: so is the directory from here on. `cluster` is what its file says of
    /// the cluster, if it is in one.
    ///
    /// # Errors
    /// Call it again.
    ///
    /// # Panics
    /// If nothing was begun.
    pub fn finish(mut self, cluster: Option<&[u8]>) -> Result<(), DirectoryError> {
        let plan = self.plan.expect("it was begun");
        if cluster.is_some() {
            self.directory.set_file(CLUSTER, cluster)?;
        }
        self.node.node_id = format!("{:032x}", plan.node_id);
        if cluster.is_some() {
            self.node.format = ClusterVersion::NEWEST.0;
            self.node.cluster = Some(format!("{:032x}", plan.cluster_id));
        }
        self.directory.write_node(&mut self.node)
    }

    /// Makes the directory what it was before [`Reassignment::begin`].
    ///
    /// # Errors
    /// [`DirectoryError::NoWayBack`] if nothing was begun, or the node has run since. After any other, call
    /// it again.
    pub fn go_back(self) -> Result<(), DirectoryError> {
        let path = plan_home(&self.directory);
        if self.plan.is_none() {
            return Err(DirectoryError::NoWayBack { path: path.clone() });
        }
        let before = path.join(BEFORE);
        let layout = Layout::read(&before)?;
        let was_there =
            |shard: &ShardId| layout.is_none() || self.saved(*shard, "superblocks").exists();
        let mut changed = self.directory.shards().filter(was_there);
        changed.try_for_each(|shard| self.directory.check_drive(shard))?;
        // First, or a start after an interrupted undo would take the plan as finished, and remove the undo files.
        let saved = before.join(NODE);
        let node = fs::read(&saved).map_err(at(&saved))?;
        self.directory.set_file(NODE, Some(&node))?;
        for shard in self.directory.shards().filter(|it| self.is_replaced(*it)) {
            if !self.is_lost(shard) {
                let folder = self.directory.shard_path(shard);
                // A folder that lacks some files would not open again.
                let unfinished = folder.with_extension("new");
                fs::rename(&folder, &unfinished).map_err(at(&folder))?;
                sync_directory(&self.directory.drive_path(shard))?;
                fs::remove_dir_all(&unfinished).map_err(at(&unfinished))?;
            }
            // Once the layout is restored, the shard's path leads to its original again.
            remove_if_there(&self.saved(shard, "created"))?;
            sync_directory(&before)?;
        }
        if let (Some(drives), Some(old)) = (self.directory.drives(), layout.clone()) {
            drives.change(|layout| {
                layout.shards = old.shards;
                old.paths
                    .into_iter()
                    .for_each(|(id, path)| _ = layout.paths.entry(id).or_insert(path));
            })?;
        }
        for shard in self.directory.shards().filter(was_there) {
            let saved = self.saved(shard, "superblocks");
            let mut blocks = BlockBuf::zeroed(2);
            File::open(&saved)
                .and_then(|mut file| file.read_exact(&mut blocks))
                .map_err(at(&saved))?;
            let pages = self.pages(shard)?;
            pages
                .write_all_at(&blocks, 0)
                .and_then(|()| pages.sync_all())
                .map_err(at(&self.directory.shard_path(shard)))?;
        }
        self.directory.set_file(CLUSTER, read_if_there(&before.join(CLUSTER))?.as_deref())?;
        forget(&self.directory)
    }

    fn pages(&self, shard: ShardId) -> Result<File, DirectoryError> {
        let path = self.directory.shard_path(shard).join("pages");
        let file = direct(OpenOptions::new().read(true).write(true), &path)?;
        match super::lock_within(&file, super::WRITES_ENDED).map_err(at(&path))? {
            true => Ok(file),
            false => Err(DirectoryError::InUse { path: self.directory.path.clone(), holder: None }),
        }
    }
}

/// The directory that has the plan, or would get it.
fn plan_home(directory: &DataDirectory) -> &PathBuf {
    let mut paths = directory.paths().into_iter();
    paths.find(|path| path.join(BEFORE).exists()).unwrap_or(&directory.path)
}

/// An ordinary opening: refused in the middle of a plan; after its end there is no way
/// back any more.
pub(super) fn check(directory: &DataDirectory) -> Result<(), DirectoryError> {
    let (path, node_id) = (plan_home(directory), directory.node_id);
    match read_plan(path)? {
        None => Ok(()),
        Some(plan) if plan.node_id == node_id => forget(directory),
        Some(_) => Err(DirectoryError::Unfinished { path: path.to_owned() }),
    }
}

/// Forgets the plan, first of all that there is one.
fn forget(directory: &DataDirectory) -> Result<(), DirectoryError> {
    directory.drives().map_or(Ok(()), Drives::store_on_all)?;
    let path = plan_home(directory);
    let (before, gone) = (path.join(BEFORE), path.join(BEFORE_NEW));
    if gone.exists() {
        fs::remove_dir_all(&gone).map_err(at(&gone))?;
    }
    fs::rename(&before, &gone).map_err(at(&before))?;
    sync_directory(path)?;
    fs::remove_dir_all(&gone).map_err(at(&gone))
}

fn read_plan(path: &Path) -> Result<Option<Plan>, DirectoryError> {
    let file = path.join(BEFORE).join(PLAN);
    let Some(bytes) = read_if_there(&file)? else { return Ok(None) };
    let text = String::from_utf8_lossy(&bytes);
    let plan: PlanFile = toml::from_str(&text)
        .map_err(|source| DirectoryError::NodeFile { path: file.clone(), source })?;
    let id = |digits: &str, field| {
        let bad = || DirectoryError::NodeFileField { path: file.clone(), field };
        parse_id(digits).ok_or_else(bad)
    };
    let node_id = id(&plan.node_id, "node_id")?;
    Ok(Some(Plan { node_id, cluster_id: id(&plan.cluster_id, "cluster_id")? }))
}

pub(super) fn read_if_there(path: &PathBuf) -> Result<Option<Vec<u8>>, DirectoryError> {
    match fs::read(path) {
        Ok(bytes) => Ok(Some(bytes)),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(error) => Err(at(path)(error)),
    }
}

pub(super) fn remove_if_there(path: &Path) -> Result<(), DirectoryError> {
    match fs::remove_file(path) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(at(path)(error)),
        _ => Ok(()),
    }
}

fn write_new(path: &Path, bytes: &[u8]) -> Result<(), DirectoryError> {
    let written = super::create_private(path).and_then(|mut file| {
        io::Write::write_all(&mut file, bytes)?;
        file.sync_all()
    });
    written.map_err(at(path))
}
