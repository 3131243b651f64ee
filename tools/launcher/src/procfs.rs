//! What `/proc` shows about a process's threads and memory.

use std::fs;

/// The name of each thread, with the text of one of its files, such as `status`. Skips threads that exit meanwhile.
pub fn threads(pid: u32, file: &str) -> impl Iterator<Item = (String, String)> {
    let threads = fs::read_dir(format!("/proc/{pid}/task")).into_iter().flatten().flatten();
    threads.filter_map(move |thread| {
        let read = |file| fs::read_to_string(thread.path().join(file)).ok();
        Some((read("comm")?.trim_end().to_owned(), read(file)?))
    })
}

/// The exact CPU time of the processes' living threads whose names begin with `prefix`.
pub fn cpu_nanos(pids: impl IntoIterator<Item = u32>, prefix: &str) -> u64 {
    let all = pids.into_iter().flat_map(|pid| threads(pid, "schedstat"));
    let named = all.filter(|(name, _)| name.starts_with(prefix));
    named.filter_map(|(_, stat)| stat.split(' ').next()?.parse::<u64>().ok()).sum()
}

/// A size in `/proc/PID/status`, such as `VmHWM`, the peak of resident memory.
pub fn memory_bytes(pid: u32, field: &str) -> Option<u64> {
    let status = fs::read_to_string(format!("/proc/{pid}/status")).ok()?;
    let line = status.lines().find_map(|line| line.strip_prefix(field)?.strip_prefix(':'))?;
    Some(line.split_whitespace().next()?.parse::<u64>().ok()? * 1024)
}
