//! An allocator that counts: tests of warm paths look at what they allocate.
#![allow(unsafe_code)]

use std::alloc::{GlobalAlloc, Layout, System};
use std::cell::Cell;

thread_local! {
    static WATCHED: Cell<bool> = const { Cell::new(false) };
    static BYTES: Cell<usize> = const { Cell::new(0) };
    static ALLOCATIONS: Cell<u64> = const { Cell::new(0) };
}

struct Counting;

fn count(bytes: usize) {
    // A thread that is ending has no counter any more.
    let _ = WATCHED.try_with(|watched| {
        if watched.get() {
            BYTES.set(BYTES.get() + bytes);
            ALLOCATIONS.set(ALLOCATIONS.get() + 1);
        }
    });
}

// SAFETY: everything is System's; counting touches no memory of the allocator.
unsafe impl GlobalAlloc for Counting {
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        count(layout.size());
        // SAFETY: the caller's promise, passed on.
        unsafe { System.alloc(layout) }
    }
    unsafe fn realloc(&self, ptr: *mut u8, layout: Layout, size: usize) -> *mut u8 {
        count(size);
        // SAFETY: the caller's promise, passed on.
        unsafe { System.realloc(ptr, layout, size) }
    }
    unsafe fn dealloc(&self, ptr: *mut u8, layout: Layout) {
        // SAFETY: the caller's promise, passed on.
        unsafe { System.dealloc(ptr, layout) }
    }
}

#[global_allocator]
static ALLOCATOR: Counting = Counting;

/// A call whose allocations count; a profiler may look for its name.
#[inline(never)]
pub(crate) fn watched<R>(call: impl FnOnce() -> R) -> R {
    WATCHED.set(true);
    let result = call();
    WATCHED.set(false);
    result
}

/// Those of this thread in watched calls, so far.
pub(crate) fn allocations() -> u64 {
    ALLOCATIONS.get()
}

/// Their total size.
pub(crate) fn allocated_bytes() -> usize {
    BYTES.get()
}
