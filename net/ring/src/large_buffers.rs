//! Each thread's pool of large send buffers.
//!
//! The allocator returns a large freed buffer to the kernel, so the next page of a Scan would fault in every 4 KiB
//! again. Connections must not keep such buffers, because there may be thousands of them. The pool is thread-local, so
//! that a state machine and the TLS layer around it share one limit.

use std::cell::RefCell;

use crate::machine::SendBuf;

/// The allocator reuses smaller buffers well.
const BYTES_MIN: usize = 128 << 10;
/// The capacity that one thread keeps.
const POOL_BYTES_MAX: usize = 8 << 20;
/// A buffer is not used for less than this part of it, because a slow client may hold it for long.
const USED_PART_MIN: usize = 8;

thread_local! {
    /// Empty buffers, the least recently used first.
    static POOL: RefCell<Vec<SendBuf>> = const { RefCell::new(Vec::new()) };
}

/// Moves `buf` into a pooled buffer if it would have to grow for a payload of so many bytes, and one fits.
#[inline]
pub fn prepare(buf: &mut SendBuf, payload_bytes: usize) {
    // Headers and TLS records add less than this.
    let needed = buf.len() + payload_bytes + payload_bytes / 64;
    if needed > buf.capacity().max(BYTES_MIN)
        && let Some(mut pooled) = take(needed)
    {
        pooled.extend_from_slice(buf);
        recycle(std::mem::replace(buf, pooled));
    }
}

fn take(bytes: usize) -> Option<SendBuf> {
    let fits = |it: &SendBuf| (bytes..=USED_PART_MIN * bytes).contains(&it.capacity());
    POOL.with_borrow_mut(|pool| pool.iter().rposition(fits).map(|at| pool.remove(at)))
}

/// Takes a buffer that its owner does not keep.
pub fn recycle(mut buf: SendBuf) {
    if buf.capacity() > BYTES_MIN && buf.capacity() <= POOL_BYTES_MAX / 2 {
        buf.clear();
        POOL.with_borrow_mut(|pool| {
            pool.push(buf);
            while pool.iter().map(SendBuf::capacity).sum::<usize>() > POOL_BYTES_MAX {
                pool.remove(0);
            }
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_pool_is_bounded_and_a_reused_buffer_has_only_its_new_owners_bytes() {
        for _ in 0..100 {
            let mut used = SendBuf::with_capacity(2 << 20);
            used.extend_from_slice(b"old");
            recycle(used);
        }
        let capacity_for = |bytes| {
            let mut buf = SendBuf::new();
            buf.extend_from_slice(b"new");
            prepare(&mut buf, bytes);
            assert_eq!(&buf[..], b"new");
            buf.capacity()
        };
        assert!(capacity_for(BYTES_MIN) < BYTES_MIN, "a far larger buffer was taken");
        assert_eq!((0..100).filter(|_| capacity_for(1 << 20) == 2 << 20).count(), 4);
    }
}
