//! The few raw system calls around a ring: limits, eventfd, ppoll, kernel release, core pinning, listeners.
#![allow(unsafe_code)]

use std::fs::File;
use std::io;
use std::net::{SocketAddr, TcpListener};
use std::os::fd::{FromRawFd, OwnedFd, RawFd};
use std::sync::OnceLock;
use std::time::{Duration, Instant};

use socket2::{Domain, Protocol, Socket, Type};

use super::error::RingError;
use super::memory::Memory;

/// The affinity mask before [`confine_process`].
static UNCONFINED: OnceLock<Vec<usize>> = OnceLock::new();

/// The cores this process may run on.
#[must_use]
pub fn cores_allowed() -> Vec<usize> {
    if let Some(cores) = UNCONFINED.get() {
        return cores.clone();
    }
    let cores = core_affinity::get_core_ids().unwrap_or_default();
    cores.into_iter().map(|core| core.id).collect()
}

/// Pins the calling thread to `core`, which must be in the process's affinity mask.
pub fn pin_to_core(core: usize) -> Result<(), RingError> {
    let allowed = cores_allowed();
    if !allowed.contains(&core)
        || !core_affinity::set_for_current(core_affinity::CoreId { id: core })
    {
        return Err(RingError::CoreNotAllowed { core, allowed });
    }
    Ok(())
}

/// Restricts the calling thread, and the threads that it starts afterwards, to these cores.
pub fn confine_to_cores(cores: &[usize]) -> Result<(), RingError> {
    confine_thread(0, cores)
}

/// Restricts all present and future threads to these cores. [`pin_to_core`] can still move one to any other.
pub fn confine_process(cores: &[usize]) -> Result<(), RingError> {
    let _ = UNCONFINED.set(cores_allowed());
    for thread in std::fs::read_dir("/proc/self/task").into_iter().flatten().flatten() {
        if let Ok(id) = thread.file_name().to_string_lossy().parse() {
            // It may have ended.
            let _ = confine_thread(id, cores);
        }
    }
    confine_to_cores(cores)
}

fn confine_thread(id: libc::pid_t, cores: &[usize]) -> Result<(), RingError> {
    // SAFETY: all zeros are an empty set, `CPU_SET` checks its index, and the kernel reads only the size given.
    let result = unsafe {
        let mut set: libc::cpu_set_t = std::mem::zeroed();
        for core in cores {
            libc::CPU_SET(*core, &mut set);
        }
        libc::sched_setaffinity(id, size_of::<libc::cpu_set_t>(), &raw const set)
    };
    match result {
        0 => Ok(()),
        _ => Err(RingError::system("sched_setaffinity", io::Error::last_os_error())),
    }
}

/// A blocking eventfd as a file. Blocking, because the ring's reads must wait instead of failing
/// with EAGAIN.
pub(super) fn eventfd() -> Result<File, RingError> {
    // SAFETY: plain system call; the result is checked before it is owned.
    let fd = unsafe { libc::eventfd(0, libc::EFD_CLOEXEC) };
    if fd < 0 {
        return Err(RingError::system("eventfd", io::Error::last_os_error()));
    }
    // SAFETY: a fresh descriptor that nobody else owns.
    Ok(File::from(unsafe { OwnedFd::from_raw_fd(fd) }))
}

/// Clears O_NONBLOCK: the ring reads the descriptor and must wait instead of failing with EAGAIN.
pub(super) fn make_blocking(fd: RawFd) -> Result<(), RingError> {
    // SAFETY: fcntl with integer arguments; a bad descriptor is an error, not a hazard.
    let result = unsafe {
        let flags = libc::fcntl(fd, libc::F_GETFL);
        if flags < 0 { flags } else { libc::fcntl(fd, libc::F_SETFL, flags & !libc::O_NONBLOCK) }
    };
    if result < 0 {
        return Err(RingError::system("fcntl on the wake-up eventfd", io::Error::last_os_error()));
    }
    Ok(())
}

/// A second descriptor for the same open file.
pub(super) fn duplicate(fd: RawFd) -> Result<File, RingError> {
    // SAFETY: fcntl with integer arguments; a bad descriptor is an error, not a hazard.
    let fd = unsafe { libc::fcntl(fd, libc::F_DUPFD_CLOEXEC, 0) };
    if fd < 0 {
        return Err(RingError::system("dup", io::Error::last_os_error()));
    }
    // SAFETY: a fresh descriptor that nothing else owns.
    Ok(unsafe { File::from_raw_fd(fd) })
}

/// Waits for a ready descriptor, a signal or the timeout, and returns whether a descriptor is ready.
pub(super) fn poll(set: &mut [libc::pollfd], wait_nanos: Option<u64>) -> Result<bool, RingError> {
    let timeout = wait_nanos.map(Duration::from_nanos).map(|wait| libc::timespec {
        tv_sec: wait.as_secs() as libc::time_t,
        tv_nsec: wait.subsec_nanos().into(),
    });
    let timeout = timeout.as_ref().map_or(std::ptr::null(), std::ptr::from_ref);
    // SAFETY: the set has this length, and the timeout is null or lives across the call.
    let ready = unsafe {
        libc::ppoll(set.as_mut_ptr(), set.len() as libc::nfds_t, timeout, std::ptr::null())
    };
    if ready >= 0 {
        return Ok(ready > 0);
    }
    let error = io::Error::last_os_error();
    match error.raw_os_error() {
        Some(libc::EINTR | libc::ENOMEM) => Ok(false),
        _ => Err(RingError::system("ppoll", error)),
    }
}

/// `uname -r`.
pub(super) fn kernel_release() -> String {
    let release = std::fs::read_to_string("/proc/sys/kernel/osrelease");
    release.map_or_else(|_| "unknown".into(), |text| text.trim().to_owned())
}

/// Less than this, and the kernel may well have no memory for a ring.
const MEMORY_SHORT_BYTES: u64 = 64 << 20;
/// Capability that lifts the memlock limit.
const CAP_IPC_LOCK: u32 = 14;

/// Why the kernel refused `needed_bytes` for a ring with ENOMEM: it says so of the memlock limit, and of
/// memory.
pub(super) fn no_memory(needed_bytes: u64) -> RingError {
    let available_bytes = Memory::look().map_or(u64::MAX, |memory| memory.available_bytes);
    judge_no_memory(needed_bytes, lockable_bytes(), available_bytes)
}

/// What all processes of this user may lock together; None without a limit.
#[must_use]
pub fn lockable_bytes() -> Option<u64> {
    let limit_bytes = limits(libc::RLIMIT_MEMLOCK).rlim_cur;
    let status = std::fs::read_to_string("/proc/self/status").unwrap_or_default();
    let is_exempt = may_lock(&status) && !is_in_user_namespace();
    (limit_bytes != libc::RLIM_INFINITY && !is_exempt).then_some(limit_bytes)
}

/// In a user namespace, as in a rootless container, capabilities lift no resource limit.
fn is_in_user_namespace() -> bool {
    let map = std::fs::read_to_string("/proc/self/uid_map");
    map.is_ok_and(|map| map.split_whitespace().ne(["0", "0", "4294967295"]))
}

fn judge_no_memory(needed_bytes: u64, limit_bytes: Option<u64>, available_bytes: u64) -> RingError {
    match limit_bytes {
        Some(limit_bytes)
            if available_bytes >= MEMORY_SHORT_BYTES || needed_bytes > limit_bytes =>
        {
            RingError::MemlockTooSmall { needed_bytes, limit_bytes }
        }
        _ => RingError::MemoryShort { needed_bytes, available_bytes },
    }
}

fn may_lock(status: &str) -> bool {
    let mask = status.lines().find_map(|line| line.strip_prefix("CapEff:"));
    mask.and_then(|mask| u64::from_str_radix(mask.trim(), 16).ok())
        .is_some_and(|mask| mask >> CAP_IPC_LOCK & 1 == 1)
}

fn limits(resource: libc::__rlimit_resource_t) -> libc::rlimit {
    let mut limit = libc::rlimit { rlim_cur: 0, rlim_max: 0 };
    // SAFETY: `limit` is valid for the call to fill.
    unsafe { libc::getrlimit(resource, &mut limit) };
    limit
}

/// A ring's file table may be as large as RLIMIT_NOFILE: raises the soft limit towards the hard one, as far
/// as `wanted`, and returns how much of that there is.
pub(crate) fn open_files(wanted: u64) -> u64 {
    let mut limit = limits(libc::RLIMIT_NOFILE);
    if limit.rlim_cur < wanted.min(limit.rlim_max) {
        limit.rlim_cur = wanted.min(limit.rlim_max);
        // SAFETY: `limit` is a valid rlimit. A refusal shows in what is read next.
        unsafe { libc::setrlimit(libc::RLIMIT_NOFILE, &limit) };
    }
    limits(libc::RLIMIT_NOFILE).rlim_cur.min(wanted)
}

/// A listening socket whose connections inherit its options for low latency. A restart on the same port can meet
/// EADDRINUSE while the old process's ring is torn down, so that is retried for `retry`.
pub fn listen(addr: SocketAddr, backlog: i32, retry: Duration) -> Result<TcpListener, RingError> {
    let started = Instant::now();
    loop {
        match try_listen(addr, backlog) {
            Ok(listener) => return Ok(listener),
            Err(e) if e.kind() == io::ErrorKind::AddrInUse => {
                if started.elapsed() >= retry {
                    let waited_ms = started.elapsed().as_millis() as u64;
                    return Err(RingError::PortTaken { addr, waited_ms });
                }
                std::thread::sleep(Duration::from_millis(20));
            }
            Err(source) => return Err(RingError::Listen { addr, source }),
        }
    }
}

/// Checks that a listener could have this address.
///
/// # Errors
/// The address is taken, or not this machine's.
pub fn check_port(addr: SocketAddr) -> Result<(), RingError> {
    listen(addr, 0, super::RingConfig::default().bind_retry).map(drop)
}

/// Makes the kernel send small messages at once, and hold few bytes that it cannot send yet. A backlog then stays in the
/// process, where heartbeats overtake it. In the kernel's queue of several MiB, they would outwait a lease on a slow link.
pub(crate) fn set_low_latency(socket: &Socket) -> io::Result<()> {
    const UNSENT_BYTES_MAX: u32 = 128 * 1024;
    // A sandbox's network stack may lack this option.
    let _ = socket.set_tcp_notsent_lowat(UNSENT_BYTES_MAX);
    socket.set_tcp_nodelay(true)
}

fn try_listen(addr: SocketAddr, backlog: i32) -> io::Result<TcpListener> {
    let socket = Socket::new(Domain::for_address(addr), Type::STREAM, Some(Protocol::TCP))?;
    socket.set_reuse_address(true)?;
    set_low_latency(&socket)?;
    socket.bind(&addr.into())?;
    socket.listen(backlog)?;
    Ok(socket.into())
}

/// A socket for a connection outward.
pub(super) fn outward_socket(addr: SocketAddr) -> io::Result<Socket> {
    let socket = Socket::new(Domain::for_address(addr), Type::STREAM, Some(Protocol::TCP))?;
    set_low_latency(&socket)?;
    Ok(socket)
}

/// Whether a path lies in memory only (tmpfs, ramfs).
pub(super) fn is_memory_file_system(path: &std::path::Path) -> bool {
    use std::os::unix::ffi::OsStrExt;
    const RAMFS_MAGIC: i64 = 0x8584_58f6;
    let Ok(path) = std::ffi::CString::new(path.as_os_str().as_bytes()) else { return false };
    // SAFETY: an all-zero statfs is a valid value for the call to fill, and the path is a C string.
    let kind = unsafe {
        let mut stat: libc::statfs = std::mem::zeroed();
        if libc::statfs(path.as_ptr(), &mut stat) != 0 {
            return false;
        }
        stat.f_type
    };
    kind == libc::TMPFS_MAGIC || kind == RAMFS_MAGIC
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn short_memory_is_not_blamed_on_the_memlock_limit() {
        let judge = |limit, available| judge_no_memory(1 << 20, limit, available).to_string();
        assert!(judge(Some(8 << 20), 1 << 30).contains("ulimit -l"));
        assert!(judge(Some(1 << 16), 1 << 20).contains("ulimit -l"));
        for said in [judge(Some(8 << 20), 1 << 20), judge(None, 1 << 30)] {
            assert!(said.contains("memory") && !said.contains("memlock"), "{said}");
        }
    }

    #[test]
    fn the_lock_capability_lifts_the_limit() {
        assert!(may_lock("Name:\tx\nCapEff:\t000001ffffffffff\n"));
        assert!(!may_lock("Name:\tx\nCapEff:\t0000000000000000\n"));
    }
}
