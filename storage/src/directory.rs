//! The data directory: its layout, its lock, and its crash-safe creation.
//!
//! ```text
//!   DIR/
//!     forebay.lock        held (flock) by the one process that uses the directory
//!     node.toml           identity, format version, shards, log geometry, state
//!     disk.toml           written by `forebay probe-disk`; not needed
//!     rights              the restricted and revoked certificates, if any; recreated if missing
//!     definitions         a cluster's table definitions, for `forebay recover`; recreated if missing
//!     clock               the last time of day that the node trusted; recreated if missing
//!     shard-0/log         preallocated and prewritten ring of segments; never changes its size
//!     shard-0/pages       superblocks, trees, space map; grows in steps
//!     shard-0/marks       how far the log was durable, recorded outside it; recreated if missing
//!     shard-1/…
//!     before-recover/     while there is a way back from `forebay recover`
//! ```
//!
//! # node.toml
//!
//! | field | type | meaning |
//! |---|---|---|
//! | `format` | integer | 1 to 6, a [`ClusterVersion`]; a larger one is newer than this program |
//! | `node_id` | string | 32 hexadecimal digits, random; binds every log and page to this directory |
//! | `state` | string | `creating` until all shards exist, then `ready` for ever |
//! | `shards` | integer | a node of a cluster can change it (module `resize`) |
//! | `log_segment_bytes` | integer | fixed when created |
//! | `log_segments` | integer | fixed when created |
//! | `cluster` | string | from format 2 on: 32 hexadecimal digits, the cluster that the directory belongs to; absent if it belongs to none |
//! | `checksum` | integer | CRC-32 of the values above, each followed by a newline; from format 2 on `cluster` counts as a value that may be empty |
//!
//! A new directory has format 1, which binaries of commit 3cbff81 can open. It gets a later format
//! ([`DataDirectory::set_mark`]) before the node writes anything that they do not support: when the node turns
//! out to be standalone, or learns that a later cluster version is active.
//!
//! # Creation survives a crash at any point
//! `node.toml` is written first with `state = "creating"`, and replaced with `ready` last, each time by a flush
//! and a rename. A directory in `creating` has never served, so its shards are created again. A file missing
//! from a `ready` directory is data loss, and nothing is created in its place.
//!
//! The log is prewritten with zeros, not only preallocated: a first write to an allocated but
//! unwritten extent changes file-system metadata, and then a flush waits for the journal. After
//! this, the hot path only overwrites.
//!
//! # Locks end after the last write
//! A killed process may leave writes in flight, because io_uring does not wait for them at exit. A write that
//! landed after the next process had recovered could overwrite acknowledged data. So the shards' files are
//! locked too. The kernel drops such a lock with the last reference to the file, and the ring holds a reference
//! until its last operation ends. A start waits briefly for both kinds of lock.
//!
//! *Invariants*: a [`DataDirectory`] holds the lock as long as it lives; a file that it opens is locked, and has
//! O_DIRECT unless the process [uses the page cache](portable::use_page_cache);
//! nothing here overwrites a file of a `ready` directory.
//!
//! A node may have one such directory on each of several drives, each with some of the shards (module `drives`).

mod drives;
mod error;
mod files;
mod layout;
mod presence;
mod reassign;
mod resize;
mod several;
mod sys;
#[cfg(test)]
mod tests;

use std::fs::{self, File, OpenOptions, TryLockError};
use std::io::{self, Read, Write};
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::sync::{Mutex, MutexGuard};
use std::time::{Duration, Instant};

use forebay_core::ids::ShardId;
use forebay_core::version::ClusterVersion;
use serde::{Deserialize, Serialize};

use crate::block::{BLOCK_BYTES, BlockBuf};
use crate::log::LogConfig;
use crate::portable;
pub use drives::{DEFINITIONS, RIGHTS, mark_replacement};
pub use error::DirectoryError;
pub use files::{ShardFiles, execute};
pub use layout::drive_of_shard;
pub use presence::Presence;
use reassign::{CLUSTER, read_if_there, remove_if_there};
pub use reassign::{Plan, Reassignment, origin_of};
use sys::preallocate;
pub use sys::{available_bytes, files_to_fill, is_allocated};

/// The newest format that this program reads and writes.
pub const FORMAT: u32 = ClusterVersion::NEWEST.0;
/// Bytes written at a time when a log is prewritten.
const PREWRITE_BYTES: usize = 1 << 20;
/// Length of a new pages file: room for the superblocks, so that they read as zeros.
pub const PAGES_BYTES_INITIAL: u64 = 1 << 20;

/// For a process that was just killed to let go of the directory.
const OWNER_GONE: Duration = Duration::from_secs(2);
/// For a killed process's last writes to end: no other process can hold these locks once the
/// directory's own is ours, and a device may stall for a while.
const WRITES_ENDED: Duration = Duration::from_secs(10);
/// Between two tries to lock.
const LOCK_RETRY: Duration = Duration::from_millis(5);

const LOCK: &str = "forebay.lock";
const NODE: &str = "node.toml";
const NODE_NEW: &str = "node.toml.new";
/// What may stand in a directory that is not yet a data directory.
const HARMLESS: [&str; 8] = [
    layout::FILE,
    layout::FILE_NEW,
    drives::REPLACEMENT,
    LOCK,
    NODE_NEW,
    "disk.toml",
    "disk.toml.new",
    "lost+found",
];

const _: () = assert!(PREWRITE_BYTES.is_multiple_of(BLOCK_BYTES));
const _: () = assert!(PAGES_BYTES_INITIAL.is_multiple_of(BLOCK_BYTES as u64));

/// What a directory is created with, and keeps.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Geometry {
    /// Shards of the node.
    pub shards: u16,
    /// Bytes of one log segment; a multiple of [`BLOCK_BYTES`].
    pub log_segment_bytes: u64,
    /// Segments of one shard's log.
    pub log_segments: u32,
}

impl Geometry {
    /// Bytes of one shard's log file.
    #[must_use]
    pub fn log_bytes(&self) -> u64 {
        self.log_segment_bytes * u64::from(self.log_segments)
    }
}

/// What the caller asks for. A None takes what the directory has, or the default for a new one.
#[derive(Clone, Copy, Debug)]
pub struct Request {
    /// For a new directory.
    pub defaults: Geometry,
    /// Refuse a directory with another number of shards.
    pub shards: Option<u16>,
    /// Refuse a directory with another segment size.
    pub log_segment_bytes: Option<u64>,
    /// Refuse a directory with another number of segments.
    pub log_segments: Option<u32>,
    /// The log that the caller will open: a geometry that breaks its limits is refused. What the
    /// geometry says, and whose log it is, does not count.
    pub log: LogConfig,
}

/// Something long is going on.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Progress {
    /// Bytes prewritten so far, over all shards.
    pub done_bytes: u64,
    /// Bytes to prewrite.
    pub total_bytes: u64,
}

#[derive(Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct NodeFile {
    format: u32,
    node_id: String,
    state: State,
    shards: u16,
    log_segment_bytes: u64,
    log_segments: u32,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    cluster: Option<String>,
    checksum: u32,
}

impl NodeFile {
    /// What `checksum` must be. A flipped digit of the identity would make every log and page look
    /// foreign, and a flipped state would make the shards look never used.
    fn expected_checksum(&self) -> u32 {
        let NodeFile { format, node_id, shards, log_segment_bytes, log_segments, .. } = self;
        let state = match self.state {
            State::Creating => "creating",
            State::Ready => "ready",
        };
        let mut text = format!(
            "{format}\n{node_id}\n{state}\n{shards}\n{log_segment_bytes}\n{log_segments}\n"
        );
        if *format > ClusterVersion::FIRST.0 {
            text.push_str(self.cluster.as_deref().unwrap_or_default());
            text.push('\n');
        }
        crc32fast::hash(text.as_bytes())
    }

    /// The node's id, and what its directory was created with; or which field of the file at `path` cannot be
    /// right.
    fn identity(&self, path: &Path) -> Result<(u128, Geometry), DirectoryError> {
        let bad = |field| DirectoryError::NodeFileField { path: path.to_owned(), field };
        let node_id = parse_id(&self.node_id).ok_or_else(|| bad("node_id"))?;
        let NodeFile { shards, log_segment_bytes, log_segments, .. } = *self;
        let geometry = Geometry { shards, log_segment_bytes, log_segments };
        match plausible(&geometry) {
            true => Ok((node_id, geometry)),
            false => Err(bad("log_segment_bytes")),
        }
    }
}

/// Read before the rest, because a newer format may have fields unknown here.
#[derive(Debug, Deserialize)]
struct FormatOnly {
    format: u32,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
enum State {
    Creating,
    Ready,
}

/// The locks end with their descriptors.
#[derive(Debug)]
#[allow(clippy::large_enum_variant, reason = "a node has one")]
enum Locked {
    One(File),
    Drives(drives::Drives),
}

/// A locked data directory whose shards exist.
#[derive(Debug)]
pub struct DataDirectory {
    path: PathBuf,
    lock: Locked,
    node_id: u128,
    geometry: Geometry,
    created: bool,
    /// What node.toml says: what may lie in it, and which cluster it belongs to.
    mark: Mutex<(ClusterVersion, Option<u128>)>,
}

fn parse_id(digits: &str) -> Option<u128> {
    u128::from_str_radix(digits, 16).ok().filter(|_| digits.len() == 32)
}

impl DataDirectory {
    /// Opens the directory, or creates it and its shards. `progress` is called during creation.
    pub fn open_or_create(
        path: &Path,
        request: &Request,
        progress: &mut dyn FnMut(Progress),
    ) -> Result<DataDirectory, DirectoryError> {
        Self::open_or_create_on(&[path.to_owned()], request, progress)
    }

    fn open_or_create_one(
        path: &Path,
        request: &Request,
        progress: &mut dyn FnMut(Progress),
    ) -> Result<DataDirectory, DirectoryError> {
        fs::create_dir_all(path).map_err(at(path))?;
        let path = path.canonicalize().map_err(at(path))?;
        let lock = Locked::One(lock(&path)?);
        if let Some(node) = read_node(&path)?
            && node.state == State::Ready
        {
            return Self::open_ready(path, lock, &node, request, progress);
        }
        Self::create(path, lock, request, progress)
    }

    /// How many shards the node has whose directory this is, if it is one.
    ///
    /// # Errors
    /// What says so cannot be read.
    pub fn shards_of(path: &Path) -> Result<Option<u16>, DirectoryError> {
        Ok(read_node(path)?.map(|node| node.shards))
    }

    fn open_ready(
        path: PathBuf,
        lock: Locked,
        node: &NodeFile,
        request: &Request,
        progress: &mut dyn FnMut(Progress),
    ) -> Result<DataDirectory, DirectoryError> {
        let file = path.join(NODE);
        let bad = |field| DirectoryError::NodeFileField { path: file.clone(), field };
        let (node_id, geometry) = node.identity(&file)?;
        let version = ClusterVersion(node.format);
        let cluster = match &node.cluster {
            Some(_) if version.is_first() => return Err(bad("cluster")),
            Some(digits) => Some(parse_id(digits).ok_or_else(|| bad("cluster"))?),
            None => None,
        };
        let asked = [
            ("shards", u64::from(geometry.shards), request.shards.map(u64::from)),
            ("log_segment_bytes", geometry.log_segment_bytes, request.log_segment_bytes),
            ("log_segments", u64::from(geometry.log_segments), request.log_segments.map(u64::from)),
        ];
        for (field, found, asked) in asked {
            if let Some(asked) = asked.filter(|&asked| asked != found) {
                return Err(DirectoryError::Geometry { path, field, asked, found });
            }
        }
        let mark = Mutex::new((version, cluster));
        let directory = DataDirectory { path, lock, node_id, geometry, created: false, mark };
        check_direct_io(&directory.path)?;
        if !directory.survives_drive_failure() {
            directory.shards().try_for_each(|shard| directory.check_shard(shard))?;
        }
        check_limits(&directory.path, &geometry, request)?;
        reassign::check(&directory)?;
        directory.drives().map_or(Ok(()), |drives| drives.check_no_copies(geometry.shards))?;
        directory.replace_drives(progress)?;
        Ok(directory)
    }

    fn create(
        path: PathBuf,
        lock: Locked,
        request: &Request,
        progress: &mut dyn FnMut(Progress),
    ) -> Result<DataDirectory, DirectoryError> {
        let geometry = Geometry {
            shards: request.shards.unwrap_or(request.defaults.shards),
            log_segment_bytes: request
                .log_segment_bytes
                .unwrap_or(request.defaults.log_segment_bytes),
            log_segments: request.log_segments.unwrap_or(request.defaults.log_segments),
        };
        check_limits(&path, &geometry, request)?;
        assert!(plausible(&geometry), "the configuration was validated: {geometry:?}");
        if !path.join(NODE).exists() {
            refuse_foreign_files(&path, false)?;
        }
        check_direct_io(&path)?;
        let node_id = random_id().map_err(at(Path::new("/dev/urandom")))?;
        let mut node = NodeFile {
            format: ClusterVersion::FIRST.0,
            node_id: format!("{node_id:032x}"),
            state: State::Creating,
            shards: geometry.shards,
            log_segment_bytes: geometry.log_segment_bytes,
            log_segments: geometry.log_segments,
            cluster: None,
            checksum: 0,
        };
        let mark = Mutex::new((ClusterVersion::FIRST, None));
        let directory = DataDirectory { path, lock, node_id, geometry, created: true, mark };
        directory.write_node(&mut node)?;
        directory.drives().map_or(Ok(()), |drives| drives.assign(0..geometry.shards))?;
        directory.create_shards(progress).inspect_err(|_| {
            // Give the space back: a full disk is the likely reason, and nothing here ever served.
            for shard in directory.shards() {
                let _ = fs::remove_dir_all(directory.shard_path(shard));
            }
        })?;
        directory.shards().try_for_each(|shard| sync_directory(&directory.drive_path(shard)))?;
        node.state = State::Ready;
        directory.write_node(&mut node)?;
        Ok(directory)
    }

    fn create_shards(&self, progress: &mut dyn FnMut(Progress)) -> Result<(), DirectoryError> {
        let log_bytes = self.geometry.log_bytes();
        let total_bytes = log_bytes * u64::from(self.geometry.shards);
        for (index, shard) in (0u64..).zip(self.shards()) {
            let before_bytes = log_bytes * index;
            create_shard(&self.shard_path(shard), log_bytes, &mut |written_bytes| {
                progress(Progress { done_bytes: before_bytes + written_bytes, total_bytes });
            })?;
        }
        Ok(())
    }

    fn check_shard(&self, shard: ShardId) -> Result<(), DirectoryError> {
        self.check_drive(shard)?;
        for name in ["log", "pages"] {
            let path = self.shard_path(shard).join(name);
            let found_bytes = match fs::metadata(&path) {
                Ok(metadata) => metadata.len(),
                Err(error) if error.kind() == io::ErrorKind::NotFound => {
                    return Err(DirectoryError::FileMissing { path });
                }
                Err(source) => return Err(DirectoryError::Io { path, source }),
            };
            let expected_bytes = self.geometry.log_bytes();
            if name == "log" && found_bytes != expected_bytes {
                return Err(DirectoryError::LogLength { path, expected_bytes, found_bytes });
            }
        }
        Ok(())
    }

    /// What may lie in it: programs that do not know this version refuse it.
    #[must_use]
    pub fn version(&self) -> ClusterVersion {
        self.mark().0
    }

    /// The cluster that it belongs to, if it says so: from version 2 on it does.
    #[must_use]
    pub fn cluster(&self) -> Option<u128> {
        self.mark().1
    }

    fn mark(&self) -> MutexGuard<'_, (ClusterVersion, Option<u128>)> {
        self.mark.lock().expect("nobody panics with it")
    }

    /// Whether a node may use it that is in a cluster, or standalone. A directory of version 1
    /// does not say: its shards' stores do. One that belongs to no cluster may begin one.
    ///
    /// # Errors
    /// It belongs to a cluster, and the node is standalone. Nothing was changed.
    pub fn check_use(&self, is_clustered: bool) -> Result<(), DirectoryError> {
        let cluster = self.cluster();
        match cluster {
            Some(_) if !is_clustered => {
                Err(DirectoryError::OfCluster { path: self.path.clone(), cluster })
            }
            _ => Ok(()),
        }
    }

    /// Whether the node has written down that it is one of a cluster: also in version 1, which has no mark.
    #[must_use]
    pub fn is_listed(&self) -> bool {
        self.cluster().is_some()
            || self
                .drives()
                .map_or_else(|| self.path.join(CLUSTER).exists(), |it| it.has_file(CLUSTER))
    }

    /// Writes down that the directory may hold what this version knows, and which cluster it belongs to.
    /// It must be called before anything of the version is written there. Version 1 has no mark.
    ///
    /// # Errors
    /// It belongs elsewhere, or could not be written; then the old mark stands.
    pub fn set_mark(
        &self,
        version: ClusterVersion,
        cluster: Option<u128>,
    ) -> Result<(), DirectoryError> {
        self.check_use(cluster.is_some())?;
        // Held while it is written: shards may ask for the same at once.
        let mut mark = self.mark();
        let (known, own) = *mark;
        if let (Some(found), Some(asked)) = (own, cluster)
            && found != asked
        {
            return Err(DirectoryError::OtherCluster { path: self.path.clone(), found, asked });
        }
        let version = version.max(known);
        if version.is_first() || (version, cluster) == (known, own) {
            return Ok(());
        }
        self.write_ready(version, cluster)?;
        *mark = (version, cluster);
        Ok(())
    }

    fn write_ready(
        &self,
        version: ClusterVersion,
        cluster: Option<u128>,
    ) -> Result<(), DirectoryError> {
        let mut node = NodeFile {
            format: version.0,
            node_id: format!("{:032x}", self.node_id),
            state: State::Ready,
            shards: self.geometry.shards,
            log_segment_bytes: self.geometry.log_segment_bytes,
            log_segments: self.geometry.log_segments,
            cluster: cluster.map(|cluster| format!("{cluster:032x}")),
            checksum: 0,
        };
        self.write_node(&mut node)
    }

    fn write_node(&self, node: &mut NodeFile) -> Result<(), DirectoryError> {
        self.set_file(NODE, Some(node_text(node).as_bytes()))
    }

    /// Its canonical path. Of several drives, the one that had the node's current files at the start.
    #[must_use]
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Random, fixed when the directory was created.
    #[must_use]
    pub fn node_id(&self) -> u128 {
        self.node_id
    }

    /// What the shards' logs are bound to. The shard's number is bound beside it.
    #[must_use]
    pub fn log_id(&self) -> u64 {
        self.node_id as u64
    }

    /// What the directory was created with.
    #[must_use]
    pub fn geometry(&self) -> Geometry {
        self.geometry
    }

    /// Whether this opening created it, so that there is nothing to recover.
    #[must_use]
    pub fn was_created(&self) -> bool {
        self.created
    }

    /// All shards, in order.
    pub fn shards(&self) -> impl Iterator<Item = ShardId> + use<> {
        (0..self.geometry.shards).map(ShardId)
    }

    /// Where a shard's files are.
    #[must_use]
    pub fn shard_path(&self, shard: ShardId) -> PathBuf {
        self.drive_path(shard).join(format!("shard-{shard}"))
    }

    /// Opens and locks a shard's files for its ring.
    pub fn open_shard(&self, shard: ShardId) -> Result<ShardFiles, DirectoryError> {
        assert!(shard.0 < self.geometry.shards, "shard {shard} of {}", self.geometry.shards);
        self.check_shard(shard)?;
        ShardFiles::open(&self.shard_path(shard))
    }
}

/// Creates `DIR/shard-N` with a log of `log_bytes`, prewritten with zeros, and a pages file that
/// reads as zeros; flushes all of it. What an interrupted creation left there is overwritten.
/// `progress` gets the bytes written so far.
pub fn create_shard(
    shard_path: &Path,
    log_bytes: u64,
    progress: &mut dyn FnMut(u64),
) -> Result<(), DirectoryError> {
    assert!(log_bytes > 0 && log_bytes.is_multiple_of(BLOCK_BYTES as u64));
    fs::create_dir_all(shard_path).map_err(at(shard_path))?;
    create_prewritten(&shard_path.join("log"), log_bytes, progress)?;

    let pages_path = shard_path.join("pages");
    let mut options = OpenOptions::new();
    let pages = direct(options.write(true).create(true).truncate(true), &pages_path)?;
    preallocate(&pages, 0..PAGES_BYTES_INITIAL)
        .map_err(|source| full_or_io(&pages_path, PAGES_BYTES_INITIAL, source))?;
    pages.sync_all().map_err(|source| full_or_io(&pages_path, PAGES_BYTES_INITIAL, source))?;
    sync_directory(shard_path)
}

/// Creates a file of `bytes` bytes, reserves its space, writes zeros over all of it and flushes it.
/// Returns it open for reading and writing with O_DIRECT.
pub fn create_prewritten(
    path: &Path,
    bytes: u64,
    progress: &mut dyn FnMut(u64),
) -> Result<File, DirectoryError> {
    assert!(bytes > 0 && bytes.is_multiple_of(BLOCK_BYTES as u64));
    let mut options = OpenOptions::new();
    let file = direct(options.read(true).write(true).create(true).truncate(true), path)?;
    preallocate(&file, 0..bytes).map_err(|source| full_or_io(path, bytes, source))?;
    let zeros = BlockBuf::zeroed(PREWRITE_BYTES / BLOCK_BYTES);
    let mut written_bytes = 0;
    while written_bytes < bytes {
        let chunk_bytes = (bytes - written_bytes).min(PREWRITE_BYTES as u64);
        file.write_all_at(&zeros[..chunk_bytes as usize], written_bytes)
            .map_err(|source| full_or_io(path, bytes, source))?;
        written_bytes += chunk_bytes;
        progress(written_bytes);
    }
    file.sync_all().map_err(|source| full_or_io(path, bytes, source))?;
    Ok(file)
}

/// Fails if `path`'s file system cannot do what an acknowledged write relies on.
pub fn check_direct_io(path: &Path) -> Result<(), DirectoryError> {
    if portable::uses_page_cache() {
        return Ok(());
    }
    if sys::is_memory_only(path).map_err(at(path))? {
        // Recent kernels accept O_DIRECT on tmpfs, so opening a file would not tell.
        return Err(DirectoryError::MemoryOnly { path: path.to_owned() });
    }
    let probe = path.join(format!(".forebay-direct-{}", std::process::id()));
    let opened = direct(OpenOptions::new().write(true).create(true).truncate(true), &probe);
    let _ = fs::remove_file(&probe);
    match opened {
        // A full XFS rejects even an empty file, and a node must still start.
        Err(DirectoryError::DiskFull { .. }) if path.join(LOCK).exists() => {
            direct(OpenOptions::new().read(true), &path.join(LOCK)).map(drop)
        }
        opened => opened.map(drop),
    }
}

/// Why a data directory at `path`, which need not exist yet, would have to use the page cache.
#[must_use]
pub fn direct_io_obstacle(path: &Path) -> Option<String> {
    let absolute = std::path::absolute(path).ok()?;
    let problem = match check_direct_io(absolute.ancestors().find(|above| above.is_dir())?) {
        Err(DirectoryError::MemoryOnly { .. }) => "in memory, which a reboot erases",
        Err(DirectoryError::NoDirectIo { .. }) => "without O_DIRECT",
        // Opening the directory reports any other error.
        _ => return None,
    };
    Some(format!("{} is on a file system {problem}", path.display()))
}

/// Refuses a log that the caller could not open.
fn check_limits(path: &Path, geometry: &Geometry, request: &Request) -> Result<(), DirectoryError> {
    let (segment_bytes, segments) = (geometry.log_segment_bytes, geometry.log_segments);
    let log = LogConfig { segment_bytes, segments, ..request.log };
    log.validate().map_err(|source| DirectoryError::LogLimits { path: path.to_owned(), source })
}

/// Whether the values can be those of any directory.
fn plausible(geometry: &Geometry) -> bool {
    geometry.shards > 0
        && geometry.log_segments > 0
        && geometry.log_segment_bytes > 0
        && geometry.log_segment_bytes.is_multiple_of(BLOCK_BYTES as u64)
        && geometry
            .log_segment_bytes
            .checked_mul(u64::from(geometry.log_segments))
            .and_then(|bytes| bytes.checked_mul(u64::from(geometry.shards)))
            .is_some_and(|bytes| bytes < i64::MAX as u64)
}

fn lock(path: &Path) -> Result<File, DirectoryError> {
    let file = path.join(LOCK);
    let lock = OpenOptions::new()
        .read(true)
        .write(true)
        .create(true)
        .truncate(false)
        .open(&file)
        .map_err(at(&file))?;
    if !lock_within(&lock, OWNER_GONE).map_err(at(&file))? {
        let mut text = String::new();
        let _ = (&lock).take(32).read_to_string(&mut text);
        let holder = text.trim().parse().ok();
        return Err(DirectoryError::InUse { path: path.to_owned(), holder });
    }
    // Only for the other process's error message; a stale number harms nobody, and a full disk may reject it.
    let _ = lock.set_len(0).and_then(|()| write!(&lock, "{}", std::process::id()));
    Ok(lock)
}

/// Whether the file could be locked in this time.
fn lock_within(file: &File, patience: Duration) -> io::Result<bool> {
    let deadline = Instant::now() + patience;
    loop {
        match file.try_lock() {
            Ok(()) => return Ok(true),
            Err(TryLockError::WouldBlock) if Instant::now() >= deadline => return Ok(false),
            Err(TryLockError::WouldBlock) => std::thread::sleep(LOCK_RETRY),
            Err(TryLockError::Error(source)) => return Err(source),
        }
    }
}

fn read_node(path: &Path) -> Result<Option<NodeFile>, DirectoryError> {
    let file = path.join(NODE);
    let text = match fs::read(&file) {
        // Bytes that are no text become a mark that the parser refuses, with line and column.
        Ok(bytes) => String::from_utf8_lossy(&bytes).into_owned(),
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        Err(source) => return Err(DirectoryError::Io { path: file, source }),
    };
    let unreadable = |source| DirectoryError::NodeFile { path: file.clone(), source };
    let FormatOnly { format } = toml::from_str(&text).map_err(unreadable)?;
    if format > FORMAT {
        return Err(DirectoryError::Newer { path: path.to_owned(), found: format, known: FORMAT });
    }
    let node: NodeFile = toml::from_str(&text).map_err(unreadable)?;
    if node.checksum != node.expected_checksum() {
        return Err(DirectoryError::NodeFileField { path: file, field: "checksum" });
    }
    Ok(Some(node))
}

fn node_text(node: &mut NodeFile) -> String {
    node.checksum = node.expected_checksum();
    let text = toml::to_string(node).expect("plain fields serialize");
    format!("# Written by forebay. Do not edit.\n{text}")
}

/// Replaces `path/name` with `bytes` so that a crash leaves the old content or the new, whole.
pub fn replace_file(
    path: &Path,
    temporary: &str,
    name: &str,
    bytes: &[u8],
) -> Result<(), DirectoryError> {
    let new = path.join(temporary);
    let mut file = create_private(&new).map_err(at(&new))?;
    let needed_bytes = bytes.len() as u64;
    file.write_all(bytes)
        .and_then(|()| file.sync_all())
        .map_err(|source| full_or_io(&new, needed_bytes, source))?;
    fs::rename(&new, path.join(name)).map_err(at(&new))?;
    sync_directory(path)
}

/// A further drive of an existing node may come with folders of its shards.
fn refuse_foreign_files(path: &Path, allows_shards: bool) -> Result<(), DirectoryError> {
    if !allows_shards && path.join("shard-0/log").exists() {
        return Err(DirectoryError::NodeFileMissing { path: path.to_owned() });
    }
    for entry in fs::read_dir(path).map_err(at(path))? {
        let name = entry.map_err(at(path))?.file_name();
        // An empty folder of a shard may be a mount point.
        let is_blank = || {
            fs::read_dir(path.join(&name)).is_ok_and(|mut all| {
                all.all(|it| it.is_ok_and(|it| it.file_name() == "lost+found"))
            })
        };
        let number =
            name.to_str().and_then(|name| name.strip_prefix("shard-")?.parse::<u16>().ok());
        if number.is_some() && (allows_shards || is_blank()) {
            continue;
        }
        if !HARMLESS.iter().any(|harmless| name == *harmless) {
            let example = name.to_string_lossy().into_owned();
            return Err(DirectoryError::NotADataDirectory { path: path.to_owned(), example });
        }
    }
    Ok(())
}

/// Data files hold items and secrets, so other users get no access, whatever the umask.
const FILE_MODE: u32 = 0o660;

fn create_private(path: &Path) -> std::io::Result<File> {
    OpenOptions::new().write(true).create(true).truncate(true).mode(FILE_MODE).open(path)
}

fn direct(options: &mut OpenOptions, path: &Path) -> Result<File, DirectoryError> {
    options.mode(FILE_MODE).custom_flags(portable::open_flags()).open(path).map_err(|source| {
        match source.raw_os_error() {
            Some(libc::EINVAL) => DirectoryError::NoDirectIo { path: path.to_owned() },
            Some(libc::ENOSPC) => full_or_io(path, 0, source),
            _ => DirectoryError::Io { path: path.to_owned(), source },
        }
    })
}

fn sync_directory(path: &Path) -> Result<(), DirectoryError> {
    match File::open(path).and_then(|directory| directory.sync_all()) {
        // Some shared folders of virtual machines cannot flush a directory.
        Err(error) if error.raw_os_error() == Some(libc::EINVAL) && portable::uses_page_cache() => {
            Ok(())
        }
        synced => synced.map_err(at(path)),
    }
}

fn random_id() -> io::Result<u128> {
    let mut bytes = [0; 16];
    File::open("/dev/urandom")?.read_exact(&mut bytes)?;
    Ok(u128::from_le_bytes(bytes))
}

fn at(path: &Path) -> impl Fn(io::Error) -> DirectoryError + use<> {
    let path = path.to_owned();
    move |source| full_or_io(&path, 0, source)
}

fn full_or_io(path: &Path, needed_bytes: u64, source: io::Error) -> DirectoryError {
    let path = path.to_owned();
    match source.raw_os_error() {
        Some(libc::ENOSPC | libc::EDQUOT) => DirectoryError::DiskFull { path, needed_bytes },
        _ => DirectoryError::Io { path, source },
    }
}
