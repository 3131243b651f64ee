//! RocksDB through the C API of a shared library, which is loaded at run time, so that no build needs C++.
#![allow(unsafe_code)]

use std::ffi::{CStr, CString, c_char, c_void};
use std::os::unix::ffi::OsStrExt as _;
use std::path::Path;

use forebay_peers::Fault;

type Handle = *mut c_void;
/// Where a function stores its error message.
type Message = *mut *const c_char;
type Get = unsafe extern "C" fn(Handle, Handle, *const u8, usize, *mut usize, Message) -> *mut u8;
type Release = unsafe extern "C" fn(Handle);
type Create = unsafe extern "C" fn() -> Handle;
type SetFlag = unsafe extern "C" fn(Handle, u8);
type Parse = unsafe extern "C" fn(Handle, *const c_char, Handle, Message);
type Open = unsafe extern "C" fn(Handle, *const c_char, Message) -> Handle;

/// A key with its new value; None deletes the key.
pub(super) type Change = (Vec<u8>, Option<Vec<u8>>);

/// An open database. The library and a few small option objects stay in memory until the process exits.
pub(super) struct Database {
    handle: Handle,
    /// Without and with `sync`.
    write_options: [Handle; 2],
    read_options: Handle,
    wait_options: Handle,
    get: Get,
    free: Release,
    batch_create: Create,
    batch_put: unsafe extern "C" fn(Handle, *const u8, usize, *const u8, usize),
    batch_delete: unsafe extern "C" fn(Handle, *const u8, usize),
    batch_destroy: Release,
    write: unsafe extern "C" fn(Handle, Handle, Handle, Message),
    wait: unsafe extern "C" fn(Handle, Handle, Message),
    close: Release,
}

// SAFETY: RocksDB allows concurrent calls on a database, and only reads the options.
unsafe impl Sync for Database {}

// SAFETY: the caller passes an open library, and the function's pointer type as `F`.
unsafe fn function<F>(library: Handle, name: &CStr) -> Result<F, Fault> {
    // SAFETY: the caller's promise.
    let address = unsafe { libc::dlsym(library, name.as_ptr()) };
    match address.is_null() {
        true => Err(format!("the library lacks {name:?}; use RocksDB 9 or later").into()),
        false => Ok(unsafe { std::mem::transmute_copy(&address) }),
    }
}

fn checked<T>(call: impl FnOnce(Message) -> T) -> Result<T, Fault> {
    let mut message = std::ptr::null();
    let result = call(&raw mut message);
    match message.is_null() {
        true => Ok(result),
        // SAFETY: the call has stored a C string.
        false => Err(unsafe { CStr::from_ptr(message) }.to_string_lossy().into()),
    }
}

impl Database {
    /// `options` is an option string of RocksDB.
    pub(super) fn open(library: &Path, dir: &Path, options: &str) -> Result<Database, Fault> {
        let [path, dir] = [library, dir].map(|path| CString::new(path.as_os_str().as_bytes()));
        let (path, dir, text) = (path?, dir?, CString::new(options)?);
        // SAFETY: the user vouches for the library. The types are those of `rocksdb/c.h`.
        unsafe {
            let library = libc::dlopen(path.as_ptr(), libc::RTLD_NOW);
            if library.is_null() {
                return Err(CStr::from_ptr(libc::dlerror()).to_string_lossy().into());
            }
            let create = |name: &CStr| function::<Create>(library, name).map(|create| create());
            let writes = |sync| -> Result<Handle, Fault> {
                let options = create(c"rocksdb_writeoptions_create")?;
                function::<SetFlag>(library, c"rocksdb_writeoptions_set_sync")?(options, sync);
                Ok(options)
            };
            let (base, options) =
                (create(c"rocksdb_options_create")?, create(c"rocksdb_options_create")?);
            let parse: Parse = function(library, c"rocksdb_get_options_from_string")?;
            checked(|message| parse(base, text.as_ptr(), options, message))?;
            let open: Open = function(library, c"rocksdb_open")?;
            Ok(Database {
                write_options: [writes(0)?, writes(1)?],
                read_options: create(c"rocksdb_readoptions_create")?,
                wait_options: create(c"rocksdb_wait_for_compact_options_create")?,
                get: function(library, c"rocksdb_get")?,
                free: function(library, c"rocksdb_free")?,
                batch_create: function(library, c"rocksdb_writebatch_create")?,
                batch_put: function(library, c"rocksdb_writebatch_put")?,
                batch_delete: function(library, c"rocksdb_writebatch_delete")?,
                batch_destroy: function(library, c"rocksdb_writebatch_destroy")?,
                write: function(library, c"rocksdb_write")?,
                wait: function(library, c"rocksdb_wait_for_compact")?,
                close: function(library, c"rocksdb_close")?,
                handle: checked(|message| open(options, dir.as_ptr(), message))?,
            })
        }
    }

    pub(super) fn get(&self, key: &[u8]) -> Result<Option<Vec<u8>>, Fault> {
        let (handle, options, mut length) = (self.handle, self.read_options, 0);
        // SAFETY: the database is open. A value that is not null has `length` bytes, and the caller frees it.
        unsafe {
            let found = checked(|message| {
                (self.get)(handle, options, key.as_ptr(), key.len(), &raw mut length, message)
            })?;
            let value =
                (!found.is_null()).then(|| std::slice::from_raw_parts(found, length).to_vec());
            (self.free)(found.cast());
            Ok(value)
        }
    }

    /// Applies the changes atomically, in their order.
    pub(super) fn write(&self, changes: &[Change], sync: bool) -> Result<(), Fault> {
        let options = self.write_options[usize::from(sync)];
        // SAFETY: the database is open, the lengths are the slices', and the batch copies them.
        unsafe {
            let batch = (self.batch_create)();
            for (key, value) in changes {
                match value {
                    Some(it) => {
                        (self.batch_put)(batch, key.as_ptr(), key.len(), it.as_ptr(), it.len())
                    }
                    None => (self.batch_delete)(batch, key.as_ptr(), key.len()),
                }
            }
            let written = checked(|message| (self.write)(self.handle, options, batch, message));
            (self.batch_destroy)(batch);
            written
        }
    }

    /// Waits for the flushes and compactions that are due.
    pub(super) fn settle(&self) -> Result<(), Fault> {
        // SAFETY: the database is open.
        checked(|message| unsafe { (self.wait)(self.handle, self.wait_options, message) })
    }
}

impl Drop for Database {
    fn drop(&mut self) {
        // SAFETY: the database is open, and has no other user.
        unsafe { (self.close)(self.handle) }
    }
}
