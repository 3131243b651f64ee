//! System calls that std does not offer.
#![allow(unsafe_code)]

use std::ffi::CString;
use std::fs::File;
use std::io;
use std::mem::MaybeUninit;
use std::ops::Range;
use std::os::fd::{AsRawFd, FromRawFd};
use std::os::unix::ffi::OsStrExt;
use std::path::Path;

/// Allocates a range of the file on the device, and extends the file to its end if it is shorter.
pub(super) fn preallocate(file: &File, bytes: Range<u64>) -> io::Result<()> {
    let Err(error) = fallocate(file, 0, &bytes) else { return Ok(()) };
    match error.raw_os_error() {
        Some(libc::ENOSPC) if is_allocated(file, bytes.clone()) => Ok(()),
        // Some file systems and sandboxes cannot reserve space; the first write allocates it.
        Some(libc::EOPNOTSUPP | libc::ENOSYS) => {
            file.set_len(bytes.end.max(file.metadata()?.len()))
        }
        _ => Err(error),
    }
}

/// A file of zeros in memory. Only the blocks that are written take space.
pub(super) fn memory_file(bytes: u64) -> io::Result<File> {
    // SAFETY: the name ends in NUL.
    let descriptor = unsafe { libc::memfd_create(c"forebay".as_ptr(), libc::MFD_CLOEXEC) };
    if descriptor < 0 {
        return Err(io::Error::last_os_error());
    }
    // SAFETY: the descriptor is new, so nothing else owns it.
    let file = unsafe { File::from_raw_fd(descriptor) };
    file.set_len(bytes)?;
    Ok(file)
}

/// Returns a range of the file to the file system.
pub(super) fn punch(file: &File, bytes: Range<u64>) -> io::Result<()> {
    fallocate(file, libc::FALLOC_FL_PUNCH_HOLE | libc::FALLOC_FL_KEEP_SIZE, &bytes)
}

fn fallocate(file: &File, mode: i32, bytes: &Range<u64>) -> io::Result<()> {
    let end = libc::off_t::try_from(bytes.end).map_err(|_| io::ErrorKind::FileTooLarge)?;
    let offset = bytes.start as libc::off_t;
    // SAFETY: the descriptor is open as long as `file` is borrowed; no memory is passed.
    while unsafe { libc::fallocate(file.as_raw_fd(), mode, offset, end - offset) } != 0 {
        let error = io::Error::last_os_error();
        if error.kind() != io::ErrorKind::Interrupted {
            return Err(error);
        }
    }
    Ok(())
}

/// Asks the kernel to drop the file's clean pages from its cache.
pub(super) fn drop_cached_pages(file: &File) {
    // SAFETY: the descriptor is open as long as `file` is borrowed; no memory is passed.
    unsafe { libc::posix_fadvise(file.as_raw_fd(), 0, 0, libc::POSIX_FADV_DONTNEED) };
}

/// Whether the whole range is within the file and allocated; false if the file system cannot tell.
///
/// Recovery allocates again what the pages file gained after the last checkpoint. On a full disk XFS
/// rejects that with ENOSPC, although the file already has those blocks.
#[must_use]
pub fn is_allocated(file: &File, bytes: Range<u64>) -> bool {
    let mut at = bytes.start;
    while at < bytes.end {
        match next_extent(file, at..bytes.end) {
            Some(extent) if extent.contains(&at) => at = extent.end,
            _ => return false,
        }
    }
    file.metadata().is_ok_and(|metadata| metadata.len() >= bytes.end)
}

/// The first extent that overlaps the range. SEEK_HOLE would report unwritten extents as holes.
fn next_extent(file: &File, bytes: Range<u64>) -> Option<Range<u64>> {
    /// `struct fiemap` of linux/fiemap.h, followed by one `struct fiemap_extent`.
    #[derive(Default)]
    #[repr(C)]
    struct Fiemap {
        start: u64,
        length: u64,
        flags: u32,
        mapped_extents: u32,
        extent_count: u32,
        reserved: u32,
        extent_logical: u64,
        extent_physical: u64,
        extent_length: u64,
        extent_rest: [u64; 4],
    }
    const _: () = assert!(size_of::<Fiemap>() == 32 + 56);
    const FS_IOC_FIEMAP: libc::Ioctl = libc::_IOWR::<[u8; 32]>(b'f' as u32, 11);

    let (start, length) = (bytes.start, bytes.end - bytes.start);
    let mut map = Fiemap { start, length, extent_count: 1, ..Fiemap::default() };
    // SAFETY: the descriptor is open, and `map` has space for the one extent that it requests.
    let result = unsafe { libc::ioctl(file.as_raw_fd(), FS_IOC_FIEMAP, &raw mut map) };
    let extent = map.extent_logical..map.extent_logical + map.extent_length;
    (result == 0 && map.mapped_extents == 1).then_some(extent)
}

/// Whether `path` is on tmpfs or ramfs.
pub(super) fn is_memory_only(path: &Path) -> io::Result<bool> {
    const RAMFS_MAGIC: i64 = 0x8584_58f6;
    let magic = file_system(path)?.f_type;
    Ok(magic == libc::TMPFS_MAGIC || magic == RAMFS_MAGIC)
}

/// Bytes that this user can still write on the file system of `path`.
pub fn available_bytes(path: &Path) -> io::Result<u64> {
    Ok(available_and_size_bytes(&file_system(path)?).0)
}

/// The size of the file system of `path`, without the free blocks that it reserves. `df` computes its percentage so.
pub(super) fn size_bytes(path: &Path) -> io::Result<u64> {
    Ok(available_and_size_bytes(&file_system(path)?).1)
}

/// The counts are in fragments. `f_bsize` is only the preferred size of a transfer.
fn available_and_size_bytes(found: &libc::statfs) -> (u64, u64) {
    let bytes = |blocks: u64| blocks.saturating_mul(u64::try_from(found.f_frsize).unwrap_or(0));
    let reserved = found.f_bfree.saturating_sub(found.f_bavail);
    (bytes(found.f_bavail), bytes(found.f_blocks.saturating_sub(reserved)))
}

fn file_system(path: &Path) -> io::Result<libc::statfs> {
    let path = CString::new(path.as_os_str().as_bytes())?;
    let mut found = MaybeUninit::<libc::statfs>::uninit();
    // SAFETY: the path ends in NUL, and the result has room for one statfs.
    if unsafe { libc::statfs(path.as_ptr(), found.as_mut_ptr()) } != 0 {
        return Err(io::Error::last_os_error());
    }
    // SAFETY: statfs returned 0, so it has filled the structure.
    Ok(unsafe { found.assume_init() })
}

/// How many files it takes to fill the file system of `path`. A file on ext4 ends at 2³² blocks, usually 16 TiB.
pub fn files_to_fill(path: &Path) -> io::Result<u64> {
    let found = file_system(path)?;
    Ok(if found.f_type == libc::EXT4_SUPER_MAGIC { found.f_blocks.div_ceil(1 << 32) } else { 1 })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn space_is_counted_in_fragments_where_transfers_are_larger_as_on_virtiofs() {
        let mut found = file_system(Path::new("/")).unwrap();
        (found.f_bsize, found.f_frsize) = (1 << 20, 4096);
        (found.f_blocks, found.f_bfree, found.f_bavail) = (100, 30, 25);
        assert_eq!(available_and_size_bytes(&found), (25 * 4096, 95 * 4096));
    }
}
