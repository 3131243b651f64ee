//! Whether this process uses the portable driver, which needs neither io_uring nor O_DIRECT.
//!
//! The choice holds for the whole process, like its causes: the kernel, a seccomp profile, a resource limit. Of the
//! servers, only `forebay dev` calls [`allow`] and [`use_page_cache`].

use std::fmt::Display;
use std::sync::atomic::{AtomicBool, Ordering::SeqCst};

static ALLOWED: AtomicBool = AtomicBool::new(false);
static USED: AtomicBool = AtomicBool::new(false);
static PAGE_CACHE: AtomicBool = AtomicBool::new(false);

/// Lets [`fall_back`] succeed.
pub fn allow() {
    ALLOWED.store(true, SeqCst);
}

/// Whether [`allow`] was called.
#[must_use]
pub fn is_allowed() -> bool {
    ALLOWED.load(SeqCst)
}

/// Selects the portable driver for all event loops and verifiers that start from now on, and logs the first reason.
/// Returns false if that is not allowed.
pub fn fall_back(reason: impl Display) -> bool {
    if is_allowed() && !USED.swap(true, SeqCst) {
        tracing::warn!(
            "using the portable driver, because {reason}: it is slow with many connections, so do not \
             benchmark it; writes are as durable as the file system"
        );
    }
    is_used()
}

/// Whether [`fall_back`] has succeeded.
#[must_use]
pub fn is_used() -> bool {
    USED.load(SeqCst)
}

/// Opens shards' files without O_DIRECT, on any file system. Call it before any is open: the kernel does not keep
/// concurrent direct and cached access coherent.
pub fn use_page_cache() {
    PAGE_CACHE.store(true, SeqCst);
}

pub(crate) fn uses_page_cache() -> bool {
    PAGE_CACHE.load(SeqCst)
}

/// The flags with which to open a shard's file.
pub(crate) fn open_flags() -> i32 {
    if uses_page_cache() { 0 } else { libc::O_DIRECT }
}
