//! The shard lane's clock: CLOCK_BOOTTIME, because leases must keep counting while the machine is
//! suspended. Read through the vDSO, without a system call.
#![allow(unsafe_code)]

use forebay_core::time::Nanos;

/// Now, on CLOCK_BOOTTIME, less any [skipped stalls](super::skip_stalls).
#[must_use]
pub fn now() -> Nanos {
    super::stalls::read(since_boot)
}

/// Now, on CLOCK_BOOTTIME.
pub fn since_boot() -> Nanos {
    let mut at = libc::timespec { tv_sec: 0, tv_nsec: 0 };
    // SAFETY: `at` is a valid timespec for the call to fill.
    let result = unsafe { libc::clock_gettime(libc::CLOCK_BOOTTIME, &mut at) };
    assert_eq!(result, 0, "CLOCK_BOOTTIME exists since Linux 2.6.39");
    Nanos(at.tv_sec as u64 * Nanos::PER_SECOND + at.tv_nsec as u64)
}

/// Whether the kernel reports that a time daemon has synchronized the system clock.
#[must_use]
pub fn is_synchronized() -> bool {
    // SAFETY: all zeros are a valid timex. With `modes` at 0, the call only fills it.
    let state = unsafe { libc::adjtimex(&mut std::mem::zeroed()) };
    ![-1, libc::TIME_ERROR].contains(&state)
}
