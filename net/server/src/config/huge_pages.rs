//! Has glibc back this process's heap with huge pages.
//!
//! A shard's tables lie all over its heap, and translating their addresses by 4 KiB pages cost 4 %
//! of a Put and 5 % of a Get (100 B items, depth 16, alternated runs of one binary, Xeon virtual
//! machine). glibc asks the kernel for huge pages only if its environment says so before the
//! program starts, so the program starts itself once more with that said. The block arena and the
//! overlay's chunks ask for theirs directly and need none of this.
//!
//! With little memory configured it is the other way round: buffers of large requests are then most of the
//! heap, and huge pages that each hold a piece of one are never given back. Four clients that wrote items of
//! 400 KB took 124 MiB of a node with 32 MiB configured, and 69 MiB with mappings of their own for buffers.
//!
//! Nothing is lost where it does not work: with another C library, with huge pages forbidden, or
//! when the operator has set these tunables, which then stand.

use forebay_net::admin::ArchiveSettings;
use forebay_net::node::plan::{JobPlan, Plan};
use forebay_services::backup::location;

/// What glibc reads as it starts.
const VARIABLE: &str = "GLIBC_TUNABLES";
/// Marks the second exec. glibc hides the variable above from a binary with file capabilities,
/// which would otherwise exec itself forever.
const STARTED_AGAIN: &str = "FOREBAY_STARTED_AGAIN";
/// Huge pages, and a heap that grows by steps of many of them, as address space that costs nothing until it is
/// touched: with steps of 4 or 16 MiB twice as much of the process lay in 4 KiB pages. Buffers for one item or one
/// page of items are in the heap, so that the next request reuses them without page faults. Those of 2 MiB or more,
/// such as a batch's body, get mappings of their own, which go when they are freed.
const TUNABLES: &str = "glibc.malloc.hugetlb=1:glibc.malloc.mmap_threshold=2097152:\
                        glibc.malloc.top_pad=33554432";

/// The `top_pad` above. Each thread's heap keeps up to so much that was freed.
const KEPT_BYTES: u64 = 32 << 20;
/// The threads of the archive, the canary and the operator's HTTP server. Those that only watch hardly allocate.
const SERVICE_THREADS: usize = 10;

/// Less configured memory than this is little.
const LITTLE_BYTES: u64 = 128 << 20;
/// The same with an archive. Its jobs run on many threads.
const LITTLE_BYTES_WITH_ARCHIVE: u64 = 4 << 30;
/// What is larger gets a mapping of its own, which goes when it is freed.
const TUNABLES_LITTLE: &str = "glibc.malloc.mmap_threshold=262144";

/// Whether a node with so much configured memory needs a small heap rather than a fast one.
#[must_use]
pub fn is_little(memory_bytes: u64, has_archive: bool) -> bool {
    memory_bytes < if has_archive { LITTLE_BYTES_WITH_ARCHIVE } else { LITTLE_BYTES }
}

/// What the fast heap adds to a plan's total. None if the node needs the small heap, or has no memory for that.
pub(crate) fn kept_bytes(
    plan: &Plan,
    archive: Option<&ArchiveSettings>,
    machine_bytes: u64,
) -> Option<u64> {
    // A shard may have an indexer and a backfill, a router's loop has a worker, and a turn has up to three threads.
    let shards = usize::from(plan.shards);
    let threads = 3 * shards
        + 2 * usize::from(plan.router_threads)
        + usize::from(plan.memds_threads)
        + 3 * (JobPlan::turns(shards) + 1)
        + SERVICE_THREADS;
    let bytes = threads as u64 * KEPT_BYTES;
    // A directory takes a thread for each request in flight.
    let is_bounded = archive.is_none_or(|it| location(it).directory().is_none());
    let fits = plan.total_bytes.saturating_add(bytes) <= machine_bytes;
    (is_bounded && fits && !is_little(plan.memory_bytes, archive.is_some())).then_some(bytes)
}

/// The tunables to start again with; None if there is nothing to add, or it was tried.
fn wanted(present: Option<&str>, has_tried: bool, is_little: bool) -> Option<String> {
    if has_tried {
        return None;
    }
    let tunables = if is_little { TUNABLES_LITTLE } else { TUNABLES };
    match present {
        None | Some("") => Some(tunables.to_owned()),
        Some(set) if set.contains("glibc.malloc.") => None,
        Some(set) => Some(format!("{set}:{tunables}")),
    }
}

/// Starts the program again, in the same process, unless it already has its tunables. To be called
/// before there are threads or open files.
#[cfg(target_env = "gnu")]
pub fn prefer(is_little: bool) {
    use std::os::unix::process::CommandExt;

    let present = std::env::var_os(VARIABLE);
    let present = present.as_ref().map(|set| set.to_str().unwrap_or("glibc.malloc."));
    let has_tried = std::env::var_os(STARTED_AGAIN).is_some();
    // With 64 KiB pages a huge page has 512 MiB, which no plan allows the heap to keep.
    let is_little = is_little || forebay_storage::block::page_bytes() >= 64 << 10;
    let Some(tunables) = wanted(present, has_tried, is_little) else { return };
    let Ok(program) = std::env::current_exe() else { return };
    let mut arguments = std::env::args_os();
    let mut again = std::process::Command::new(program);
    if let Some(name) = arguments.next() {
        again.arg0(name);
    }
    // Returns only if it failed: then this process serves as it is.
    let _ = again.args(arguments).env(VARIABLE, tunables).env(STARTED_AGAIN, "1").exec();
}

/// Other C libraries have no such setting.
#[cfg(not(target_env = "gnu"))]
pub fn prefer(_is_little: bool) {}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_the_operator_set_stands() {
        let wanted = |present| wanted(present, false, false);
        assert_eq!(wanted(None).as_deref(), Some(TUNABLES));
        assert_eq!(wanted(Some("")).as_deref(), Some(TUNABLES));
        assert_eq!(wanted(Some("glibc.malloc.hugetlb=0")), None);
        assert_eq!(wanted(Some(TUNABLES)), None, "so that it starts again once");
        let both = wanted(Some("glibc.cpu.x86_shstk=off")).unwrap();
        assert_eq!(both, format!("glibc.cpu.x86_shstk=off:{TUNABLES}"));
    }

    #[test]
    fn little_memory_is_given_back() {
        assert!(is_little(32 << 20, false) && is_little(512 << 20, true));
        assert!(!is_little(512 << 20, false) && !is_little(4 << 30, true));
        assert_eq!(wanted(None, false, true).as_deref(), Some(TUNABLES_LITTLE));
        assert_eq!(
            wanted(Some(TUNABLES_LITTLE), false, true),
            None,
            "so that it starts again once"
        );
    }

    #[test]
    fn the_fast_heap_is_used_only_if_what_it_keeps_is_bounded_and_fits() {
        use forebay_net::node::hardware::Hardware;
        use forebay_net::node::plan::{Settings, plan};
        let kept_mib = |cores, mib: u64, url: Option<&str>| {
            let hardware = Hardware { memory_bytes: mib << 20, ..Hardware::typical(cores, 1, 1) };
            let archive = url.map(|it| crate::archive::default_settings(it.to_owned()));
            kept_bytes(&plan(&hardware, &Settings::PLANNED), archive.as_ref(), mib << 20)
                .map(|it| it >> 20)
        };
        assert!(TUNABLES.ends_with(&format!("top_pad={KEPT_BYTES}")));
        assert_eq!([597, 16 << 10].map(|mib| kept_mib(2, mib, None)), [None, Some(800)]);
        assert!(kept_mib(64, 256 << 10, Some("s3://bucket")).is_some());
        assert_eq!(kept_mib(64, 256 << 10, Some("/mnt/archive")), None);
    }

    #[test]
    fn a_variable_that_never_arrives_is_set_once() {
        assert_eq!(wanted(None, true, false), None);
        assert_eq!(wanted(Some(""), true, false), None);
    }
}
