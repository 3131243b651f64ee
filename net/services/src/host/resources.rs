//! The memory and the temporary files of a process's jobs. A node limits both; a command keeps the defaults.

use std::fs::File;
use std::io::{self, Read, Seek, SeekFrom, Write};
use std::path::{Path, PathBuf};
use std::sync::OnceLock;
use std::sync::atomic::{AtomicU64, Ordering};

use forebay_archive::{Limits, Scratch, SlicedFile};
use forebay_core::size::ByteSize;
use rustix::fs::{Access, StatVfs, statvfs};

const TMPFS_MAGIC: rustix::fs::FsWord = 0x0102_1994;
/// Temporary files leave this much of a drive free for the shards, or a tenth of a small drive.
const KEPT_BYTES_MAX: u64 = 4 << 30;
/// A file looks at its drive's free space whenever it has grown by this much.
const LOOK_BYTES: u64 = 16 << 20;

static RESOURCES: OnceLock<Resources> = OnceLock::new();
/// The size of all temporary files.
static USED_BYTES: AtomicU64 = AtomicU64::new(0);

/// What the jobs of a process may use.
#[derive(Clone, Debug)]
pub struct Resources {
    /// See [`Limits::sort_bytes`].
    pub sort_bytes: usize,
    /// None for the default [directory](Resources::directory).
    pub scratch_dir: Option<PathBuf>,
    /// A node's data directories. A command has none.
    pub data_dirs: Vec<PathBuf>,
    /// For all temporary files together.
    pub scratch_bytes: u64,
}

impl Resources {
    fn current() -> Resources {
        let sort_bytes = Limits::default().sort_bytes;
        RESOURCES.get().cloned().unwrap_or(Resources {
            sort_bytes,
            scratch_dir: None,
            data_dirs: Vec::new(),
            scratch_bytes: u64::MAX,
        })
    }

    /// Where the next temporary file goes. It holds items, so a node puts it on a data drive, which is as protected as
    /// they are. For a command, `/tmp` comes last, because it is often in memory.
    fn directory(&self) -> Result<PathBuf, String> {
        let named = || std::env::var_os("TMPDIR").filter(|it| !it.is_empty()).map(PathBuf::from);
        let usual = || {
            rustix::fs::access("/var/tmp", Access::WRITE_OK).map_or("/tmp", |()| "/var/tmp").into()
        };
        if self.scratch_dir.is_some() || self.data_dirs.is_empty() {
            return Ok(self.scratch_dir.clone().or_else(named).unwrap_or_else(usual));
        }
        // Without that file, the directory may be the mount point of an absent drive.
        let is_usable = |it: &&PathBuf| {
            it.join("node.toml").exists() && rustix::fs::access(*it, Access::WRITE_OK).is_ok()
        };
        let usable = self.data_dirs.iter().filter(is_usable);
        let emptiest = usable.max_by_key(|it| statvfs(*it).map_or(0, |it| free_bytes(&it)));
        emptiest.cloned().ok_or_else(|| "no data drive can take a temporary file".to_owned())
    }

    /// Creates a file. Returns the free space above a tenth of its file system, or None if that is in memory.
    pub fn check(&self) -> Result<Option<u64>, String> {
        let found =
            rustix::fs::fstatfs(create(&self.directory()?)?).map_err(|error| error.to_string())?;
        let spare_bytes =
            found.f_bavail.saturating_sub(found.f_blocks / 10) * found.f_frsize as u64;
        Ok((found.f_type != TMPFS_MAGIC).then_some(spare_bytes))
    }
}

fn create(directory: &Path) -> Result<File, String> {
    tempfile::tempfile_in(directory).map_err(|error| {
        format!(
            "cannot create a temporary file in {} ({}); make it writable, or name another directory in a node's \
             `scratch` or a command's TMPDIR",
            directory.display(),
            error.kind()
        )
    })
}

fn free_bytes(drive: &StatVfs) -> u64 {
    drive.f_bavail * drive.f_frsize
}

/// Limits the jobs of this process. Only the first call counts.
pub fn limit(resources: Resources) {
    let _ = RESOURCES.set(resources);
}

/// For each archive that this process opens.
#[must_use]
pub fn limits() -> Limits {
    Limits { sort_bytes: Resources::current().sort_bytes, ..Limits::default() }
}

pub(super) fn scratch() -> io::Result<Box<dyn Scratch>> {
    let resources = Resources::current();
    let directory = resources.directory().map_err(io::Error::other)?;
    let (file, drive) = (create(&directory).map_err(io::Error::other)?, statvfs(&directory)?);
    let is_shared = resources.data_dirs.contains(&directory);
    let kept_bytes = KEPT_BYTES_MAX.min(drive.f_blocks / 10 * drive.f_frsize);
    Ok(Box::new(Counted {
        file: file.into(),
        bytes: 0,
        used_bytes: &USED_BYTES,
        bytes_max: resources.scratch_bytes,
        data_drive: is_shared.then_some((directory, kept_bytes)),
    }))
}

pub(super) fn spare_scratch_bytes() -> u64 {
    let resources = Resources::current();
    let unused_bytes = resources.scratch_bytes.saturating_sub(USED_BYTES.load(Ordering::Relaxed));
    resources.check().ok().flatten().unwrap_or(0).min(unused_bytes)
}

/// A temporary file whose size counts towards a limit.
struct Counted<'a> {
    file: SlicedFile,
    bytes: u64,
    used_bytes: &'a AtomicU64,
    bytes_max: u64,
    /// The data directory that it is in, and the bytes that it must leave free there.
    data_drive: Option<(PathBuf, u64)>,
}

impl Write for Counted<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let growth = (self.file.stream_position()? + bytes.len() as u64).saturating_sub(self.bytes);
        if let Some((directory, kept_bytes)) = &self.data_drive
            && (self.bytes + growth) / LOOK_BYTES > self.bytes / LOOK_BYTES
            && free_bytes(&statvfs(directory)?) < *kept_bytes
        {
            return Err(io::Error::other(format!(
                "the drive of {} is nearly full; add space, or set the node's `scratch`",
                directory.display()
            )));
        }
        if self.used_bytes.fetch_add(growth, Ordering::Relaxed) + growth > self.bytes_max {
            self.used_bytes.fetch_sub(growth, Ordering::Relaxed);
            let limit = ByteSize(self.bytes_max);
            return Err(io::Error::other(format!(
                "the node's jobs need more than {limit}; raise its `scratch_bytes`"
            )));
        }
        self.bytes += growth;
        self.file.write(bytes)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.file.flush()
    }
}

impl Read for Counted<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        self.file.read(buffer)
    }
}

impl Seek for Counted<'_> {
    fn seek(&mut self, position: SeekFrom) -> io::Result<u64> {
        self.file.seek(position)
    }
}

impl Drop for Counted<'_> {
    fn drop(&mut self) {
        self.used_bytes.fetch_sub(self.bytes, Ordering::Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn temporary_files_share_one_limit_and_free_their_part() {
        let used_bytes = &AtomicU64::new(0);
        let open = || Counted {
            file: tempfile::tempfile().unwrap().into(),
            bytes: 0,
            used_bytes,
            bytes_max: 100,
            data_drive: None,
        };
        let (mut first, mut second) = (open(), open());
        for _ in 0..2 {
            first.rewind().and_then(|()| first.write_all(&[1; 60])).unwrap();
        }
        assert!(second.write_all(&[2; 41]).unwrap_err().to_string().contains("scratch_bytes"));
        drop(first);
        second.write_all(&[2; 100]).unwrap();
    }

    #[test]
    fn a_nodes_temporary_files_go_only_to_a_mounted_data_drive() {
        let drives = [(); 2].map(|()| tempfile::tempdir().unwrap());
        let data_dirs = Vec::from_iter(drives.iter().map(|it| it.path().to_owned()));
        let node = Resources { data_dirs, ..Resources::current() };
        assert!(node.directory().is_err());
        File::create(node.data_dirs[0].join("node.toml")).unwrap();
        assert_eq!(node.directory().as_ref(), Ok(&node.data_dirs[0]));
    }

    #[test]
    fn a_temporary_file_stops_growing_on_a_nearly_full_data_drive() {
        let mut file = Counted {
            file: tempfile::tempfile().unwrap().into(),
            bytes: 0,
            used_bytes: &AtomicU64::new(0),
            bytes_max: u64::MAX,
            data_drive: Some((std::env::temp_dir(), u64::MAX)),
        };
        let error = file.write_all(&vec![0; LOOK_BYTES as usize]).unwrap_err();
        assert!(error.to_string().contains("nearly full"), "{error}");
    }
}
