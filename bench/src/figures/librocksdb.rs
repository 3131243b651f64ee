//! RocksDB through the C API of a shared library, which is loaded at run time, so that no build needs C++.
#![allow(unsafe_code)]

use std::ffi::{CStr, CString, c_char, c_void};
use std::os::unix::ffi::OsStrExt as _;
use std::path::Path;

use forebay_peers::Fault;

type Handle = *mut c_void;
/// Where a function stores its error message.
type Message = *mut *const c_char;
type Put = unsafe extern "C" fn(Handle, Handle, *const u8, usize, *const u8, usize, Message);
type Create = unsafe extern "C" fn() -> Handle;
type SetFlag = unsafe extern "C" fn(Handle, u8);
type Parse = unsafe extern "C" fn(Handle, *const c_char, Handle, Message);
type Open = unsafe extern "C" fn(Handle, *const c_char, Message) -> Handle;

/// An open database. The library and a few small option objects stay in memory until the process exits.
pub(super) struct Database {
    handle: Handle,
    /// Without and with `sync`.
    write_options: [Handle; 2],
    wait_options: Handle,
    put: Put,
    wait: unsafe extern "C" fn(Handle, Handle, Message),
    close: unsafe extern "C" fn(Handle),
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
            let with_flag = |object: &CStr, setter: &CStr, value: u8| -> Result<Handle, Fault> {
                let object = create(object)?;
                function::<SetFlag>(library, setter)?(object, value);
                Ok(object)
            };
            let writes = |sync| {
                with_flag(c"rocksdb_writeoptions_create", c"rocksdb_writeoptions_set_sync", sync)
            };
            let (base, options) =
                (create(c"rocksdb_options_create")?, create(c"rocksdb_options_create")?);
            let parse: Parse = function(library, c"rocksdb_get_options_from_string")?;
            checked(|message| parse(base, text.as_ptr(), options, message))?;
            let open: Open = function(library, c"rocksdb_open")?;
            Ok(Database {
                write_options: [writes(0)?, writes(1)?],
                wait_options: with_flag(
                    c"rocksdb_wait_for_compact_options_create",
                    c"rocksdb_wait_for_compact_options_set_flush",
                    1,
                )?,
                put: function(library, c"rocksdb_put")?,
                wait: function(library, c"rocksdb_wait_for_compact")?,
                close: function(library, c"rocksdb_close")?,
                handle: checked(|message| open(options, dir.as_ptr(), message))?,
            })
        }
    }

    pub(super) fn put(&self, key: &[u8], value: &[u8], sync: bool) -> Result<(), Fault> {
        let (handle, options) = (self.handle, self.write_options[usize::from(sync)]);
        // SAFETY: the database is open, and the lengths are the slices'.
        checked(|message| unsafe {
            (self.put)(
                handle,
                options,
                key.as_ptr(),
                key.len(),
                value.as_ptr(),
                value.len(),
                message,
            )
        })
    }

    /// Flushes the memtables, and waits for the compactions that are due.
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
