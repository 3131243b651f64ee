//! The submission and completion queues, and the io_uring_enter call that serves both.
//!
//! Linked pairs never straddle two submissions: the kernel ends a chain at the end of a submission,
//! and a flush must not start before its write has ended.
#![allow(unsafe_code)]

use std::collections::VecDeque;
use std::io;

use io_uring::types::{SubmitArgs, Timespec};
use io_uring::{CompletionQueue, EnterFlags, SubmissionQueue, Submitter, cqueue, squeue};

use super::counters::{self, RingCounters};
use super::error::RingError;

/// From Linux 6.13 on, one system call runs at most 20 deferred completions. With fewer than this, it has run all.
const DEFERRED_BATCH_MIN: usize = 16;
/// Further system calls that collect the rest for one turn.
const DEFERRED_CALLS_MAX: usize = 24;

/// Entries that found the submission queue full even after a submission. Almost always empty.
pub(super) type SubmissionOverflow = VecDeque<(squeue::Entry, Option<squeue::Entry>)>;

/// The queues, borrowed from the ring for one run.
pub(super) struct Queues<'a> {
    submitter: Submitter<'a>,
    submissions: SubmissionQueue<'a>,
    completions: CompletionQueue<'a>,
    backlog: &'a mut SubmissionOverflow,
    counters: &'a RingCounters,
    /// See [`Effects::wants_backlog`](crate::machine::Effects::wants_backlog).
    pub(super) collects_backlog: bool,
}

impl<'a> Queues<'a> {
    pub(super) fn new(
        (submitter, submissions, completions): (
            Submitter<'a>,
            SubmissionQueue<'a>,
            CompletionQueue<'a>,
        ),
        backlog: &'a mut SubmissionOverflow,
        counters: &'a RingCounters,
    ) -> Queues<'a> {
        let mut queues = Queues {
            submitter,
            submissions,
            completions,
            backlog,
            counters,
            collects_backlog: false,
        };
        // Saves a file-table lookup per system call. A failure only loses that optimization.
        let _ = queues.submitter.register_ring_fd();
        queues
    }

    /// Queues one operation. Every pointer in `entry` must belong to memory that its operation in
    /// the slab owns (or that lives as long as the ring).
    pub(super) fn push(&mut self, entry: squeue::Entry) {
        self.push_chain(entry, None);
    }

    /// Queues an operation and the one linked behind it (`first` carries IO_LINK).
    pub(super) fn push_linked(&mut self, first: squeue::Entry, second: squeue::Entry) {
        self.push_chain(first, Some(second));
    }

    fn push_chain(&mut self, first: squeue::Entry, second: Option<squeue::Entry>) {
        counters::add(&self.counters.submissions, 1 + u64::from(second.is_some()));
        if !self.backlog.is_empty() || !self.has_room(second.is_some()) {
            self.backlog.push_back((first, second));
            return;
        }
        self.write(&first, second.as_ref());
    }

    fn has_room(&mut self, pair: bool) -> bool {
        let need = 1 + usize::from(pair);
        if self.submissions.capacity() - self.submissions.len() >= need {
            return true;
        }
        self.submissions.sync();
        counters::add(&self.counters.enters, 1);
        // After EBUSY or EAGAIN the entries stay queued, and the next enter retries.
        let _ = self.submitter.submit();
        self.submissions.sync();
        self.submissions.capacity() - self.submissions.len() >= need
    }

    fn write(&mut self, first: &squeue::Entry, second: Option<&squeue::Entry>) {
        // SAFETY: by the contract of `push`, the operation owns the memory its entry points to
        // until its completion; the room was checked.
        unsafe {
            self.submissions.push(first).expect("room was checked");
            if let Some(second) = second {
                self.submissions.push(second).expect("room was checked");
            }
        }
    }

    fn drain_backlog(&mut self) {
        while let Some((first, second)) = self.backlog.front().cloned() {
            if !self.has_room(second.is_some()) {
                return;
            }
            self.write(&first, second.as_ref());
            self.backlog.pop_front();
        }
    }

    /// Whether the kernel has completions or deferred work for us, seen without a system call.
    pub(super) fn has_events(&mut self) -> bool {
        self.completions.sync();
        !self.completions.is_empty() || self.submissions.taskrun() || self.submissions.cq_overflow()
    }

    /// Whether completions are waiting in memory.
    pub(super) fn has_completions(&mut self) -> bool {
        self.completions.sync();
        !self.completions.is_empty()
    }

    /// Whether anything is waiting to be submitted.
    pub(super) fn has_submissions(&self) -> bool {
        !self.submissions.is_empty() || !self.backlog.is_empty()
    }

    /// Submits everything queued, runs the kernel's deferred work, and waits until `want`
    /// completions are there or `wait_nanos` have passed.
    ///
    /// The kernel hands over deferred completions in small batches, oldest first. Left there, a backlog would be
    /// invisible to the machine, and the responses on its few important connections would wait behind all of it.
    pub(super) fn enter(&mut self, want: u32, wait_nanos: Option<u64>) -> Result<(), RingError> {
        self.enter_once(want, wait_nanos)?;
        for _ in 0..if self.collects_backlog { DEFERRED_CALLS_MAX } else { 0 } {
            if self.completions.len() < DEFERRED_BATCH_MIN || !self.submissions.taskrun() {
                break;
            }
            self.enter_once(0, None)?;
        }
        Ok(())
    }

    fn enter_once(&mut self, want: u32, wait_nanos: Option<u64>) -> Result<(), RingError> {
        self.drain_backlog();
        self.submissions.sync();
        counters::add(&self.counters.enters, 1);
        // Entries are left over only when the kernel refused them; do not sleep on those.
        let want = if self.backlog.is_empty() { want } else { 0 };
        let timeout = wait_nanos
            .map(|n| Timespec::new().sec(n / 1_000_000_000).nsec((n % 1_000_000_000) as u32));
        let mut args = SubmitArgs::new();
        if let Some(timeout) = &timeout {
            args = args.timespec(timeout);
        }
        let flags = EnterFlags::GETEVENTS | EnterFlags::EXT_ARG;
        let to_submit = self.submissions.len() as u32;
        // SAFETY: `args` is the argument that EXT_ARG calls for, and lives across the call.
        let result = unsafe { self.submitter.enter(to_submit, want, flags.bits(), Some(&args)) };
        self.submissions.sync();
        self.completions.sync();
        match result {
            Ok(_) => Ok(()),
            Err(e) => match e.raw_os_error() {
                // A timeout, a signal, a full completion queue or a brief lack of memory. In each case the loop
                // enters again.
                Some(libc::ETIME | libc::EINTR | libc::EBUSY | libc::EAGAIN) => Ok(()),
                _ => Err(RingError::system("io_uring_enter", e)),
            },
        }
    }

    /// The next completion already in memory.
    pub(super) fn next(&mut self) -> Option<cqueue::Entry> {
        self.completions.next()
    }

    /// Makes newly posted completions visible.
    pub(super) fn sync_completions(&mut self) {
        self.completions.sync();
    }
}

impl Drop for Queues<'_> {
    fn drop(&mut self) {
        self.submissions.sync();
        self.completions.sync();
        let _ = self.submitter.unregister_ring_fd();
    }
}

/// Translates a failed setup into what is missing.
pub(super) fn setup_error(e: io::Error, submissions: u32, completions: u32) -> RingError {
    match e.raw_os_error() {
        Some(libc::ENOSYS) => RingError::NotAvailable,
        Some(libc::EPERM | libc::EACCES) => RingError::Forbidden,
        Some(libc::EINVAL) => RingError::KernelTooOld { release: super::system::kernel_release() },
        // An entry is 64 bytes, a completion 16.
        Some(libc::ENOMEM) => {
            super::system::no_memory(u64::from(submissions) * 64 + u64::from(completions) * 16)
        }
        _ => RingError::system("io_uring_setup", e),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_wait_collects_hundreds_of_deferred_completions() {
        use std::io::Write as _;
        use std::os::fd::AsRawFd as _;

        let mut builder = io_uring::IoUring::builder();
        builder.setup_single_issuer().setup_defer_taskrun().setup_taskrun_flag();
        let Ok(mut uring) = builder.build(256) else {
            return forebay_storage::testing::skip("this test needs io_uring");
        };
        let (mut backlog, counters) = (SubmissionOverflow::new(), RingCounters::default());
        let mut queues = Queues::new(uring.split(), &mut backlog, &counters);
        queues.collects_backlog = true;
        let (reader, mut writer) = io::pipe().unwrap();
        let fd = io_uring::types::Fd(reader.as_raw_fd());
        (0..200).for_each(|_| queues.push(io_uring::opcode::PollAdd::new(fd, 1).build()));
        queues.enter(0, None).unwrap();
        writer.write_all(&[0]).unwrap();
        queues.enter(1, None).unwrap();
        assert_eq!(std::iter::from_fn(|| queues.next()).count(), 200);
    }

    #[test]
    fn each_refusal_of_io_uring_names_its_remedy() {
        for (errno, remedy) in [
            (libc::ENOSYS, "CONFIG_IO_URING"),
            (libc::EPERM, "io_uring_disabled"),
            (libc::EINVAL, "6.1"),
        ] {
            let said = setup_error(io::Error::from_raw_os_error(errno), 8, 16).to_string();
            assert!(said.contains(remedy), "{said}");
        }
    }
}
