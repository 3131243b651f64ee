//! System calls that std does not offer.
#![allow(unsafe_code)]

use std::ffi::CString;
use std::fs::File;
use std::io;
use std::mem::MaybeUninit;
use std::os::fd::AsRawFd;
use std::os::unix::ffi::OsStrExt;
use std::path::Path;

/// Reserves the file's first `bytes` bytes on the device, and makes it at least that long.
pub(super) fn fallocate(file: &File, bytes: u64) -> io::Result<()> {
    let length = libc::off_t::try_from(bytes).map_err(|_| io::ErrorKind::FileTooLarge)?;
    loop {
        // SAFETY: the descriptor is open as long as `file` is borrowed; no memory is passed.
        if unsafe { libc::fallocate(file.as_raw_fd(), 0, 0, length) } == 0 {
            return Ok(());
        }
        let error = io::Error::last_os_error();
        match error.raw_os_error() {
            Some(libc::EINTR) => {}
            // Some file systems cannot reserve; the prewriting that follows allocates all the same.
            Some(libc::EOPNOTSUPP) => return file.set_len(bytes.max(file.metadata()?.len())),
            _ => return Err(error),
        }
    }
}

/// Whether `path` is on tmpfs or ramfs.
pub(super) fn is_memory_only(path: &Path) -> io::Result<bool> {
    const RAMFS_MAGIC: i64 = 0x8584_58f6;
    let magic = file_system(path)?.f_type;
    Ok(magic == libc::TMPFS_MAGIC || magic == RAMFS_MAGIC)
}

/// Bytes that this user can still write on the file system of `path`.
pub(super) fn available_bytes(path: &Path) -> io::Result<u64> {
    let found = file_system(path)?;
    Ok(found.f_bavail.saturating_mul(u64::try_from(found.f_bsize).unwrap_or(0)))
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
