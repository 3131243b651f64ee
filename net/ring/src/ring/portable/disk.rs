//! The portable driver's disk threads: one per file for changes, and one for all reads, so that no read waits for a flush.
//!
//! A thread executes all operations that are queued, and then one fdatasync for those that must be durable.
//!
//! The kernel reports a failed writeback to only one fdatasync, and then treats the lost pages as clean. So only one
//! thread flushes a file, and after a failure every later flush of that file fails too.
//!
//! The threads are not joined. They keep the files locked until their last operation has ended, as a ring does.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, ErrorKind, Write as _};
use std::sync::Arc;
use std::sync::mpsc::{Receiver, Sender, channel};

use forebay_storage::block::{DiskDone, DiskError, DiskOp, Durability, ShardFile};
use forebay_storage::directory::execute;

/// The event loop's end. The store bounds its operations in flight, and with them the queues.
pub(super) struct Disk {
    /// By the file that the thread changes; None is the reader.
    queues: BTreeMap<Option<ShardFile>, Sender<DiskOp>>,
    done: Receiver<DiskDone>,
    in_flight: usize,
}

impl Disk {
    /// Starts the threads, which signal `event` after each completion.
    pub(super) fn start(files: Vec<(ShardFile, File)>, event: &Arc<File>) -> io::Result<Disk> {
        Disk::start_with(files, event, File::sync_data)
    }

    fn start_with(
        files: Vec<(ShardFile, File)>,
        event: &Arc<File>,
        flush: fn(&File) -> io::Result<()>,
    ) -> io::Result<Disk> {
        let (completions, done) = channel();
        let files = Arc::new(BTreeMap::from_iter(files));
        let worker = Worker { files, completions, event: Arc::clone(event), flush };
        let reader = (!worker.files.is_empty()).then_some(None);
        let mut queues = BTreeMap::new();
        for changes in worker.files.keys().copied().map(Some).chain(reader) {
            let ((queue, ops), worker) = (channel(), worker.clone());
            let thread = std::thread::Builder::new().name("portable-disk".into());
            thread.spawn(move || worker.run(&ops))?;
            queues.insert(changes, queue);
        }
        Ok(Disk { queues, done, in_flight: 0 })
    }

    pub(super) fn submit(&mut self, op: DiskOp) {
        let changes = Some(op.file());
        assert!(self.queues.contains_key(&changes), "the driver was made without this file");
        let queue = &self.queues[&changes.filter(|_| !matches!(op, DiskOp::Read { .. }))];
        queue.send(op).expect("a disk thread runs as long as its queue is open");
        self.in_flight += 1;
    }

    pub(super) fn take_done(&mut self) -> Option<DiskDone> {
        let done = self.done.try_recv().ok()?;
        self.in_flight -= 1;
        Some(done)
    }

    pub(super) fn is_busy(&self) -> bool {
        self.in_flight > 0
    }
}

#[derive(Clone)]
struct Worker {
    files: Arc<BTreeMap<ShardFile, File>>,
    completions: Sender<DiskDone>,
    event: Arc<File>,
    flush: fn(&File) -> io::Result<()>,
}

impl Worker {
    fn run(&self, ops: &Receiver<DiskOp>) {
        let (mut batch, mut unflushed, mut flushed) = (Vec::new(), Vec::new(), Ok(()));
        while let Ok(first) = ops.recv() {
            batch.extend(std::iter::once(first).chain(ops.try_iter()));
            for mut op in batch.drain(..) {
                let needs_flush = match &mut op {
                    DiskOp::Flush { .. } => {
                        unflushed.push(op);
                        continue;
                    }
                    DiskOp::Write { durability, .. } => {
                        std::mem::replace(durability, Durability::Volatile) == Durability::Durable
                    }
                    DiskOp::Read { .. } | DiskOp::Grow { .. } | DiskOp::Punch { .. } => false,
                };
                match execute(&self.files[&op.file()], &mut op) {
                    Ok(()) if needs_flush => unflushed.push(op),
                    result => self.complete(op, result.map_err(disk_error)),
                }
            }
            if let (Some(op), Ok(())) = (unflushed.first(), flushed) {
                flushed = (self.flush)(&self.files[&op.file()]).map_err(disk_error);
            }
            unflushed.drain(..).for_each(|op| self.complete(op, flushed));
        }
    }

    fn complete(&self, op: DiskOp, result: Result<(), DiskError>) {
        // The event loop may have ended.
        let _ = self.completions.send(op.finish(result));
        let _ = (&*self.event).write_all(&1u64.to_ne_bytes());
    }
}

/// A transfer that makes no progress gets the same errno as in the ring.
fn disk_error(error: io::Error) -> DiskError {
    let errno = match error.kind() {
        ErrorKind::UnexpectedEof => libc::ENODATA,
        ErrorKind::WriteZero => libc::ENOSPC,
        _ => error.raw_os_error().unwrap_or(libc::EIO),
    };
    DiskError { errno }
}

#[cfg(test)]
mod tests {
    use std::sync::Barrier;
    use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
    use std::time::Duration;

    use forebay_storage::block::{BLOCK_BYTES, BlockBuf, OpId};

    use super::*;

    const LOG: ShardFile = ShardFile::Log;

    fn start(file: File, flush: fn(&File) -> io::Result<()>) -> Disk {
        let event = Arc::new(crate::ring::system::eventfd().unwrap());
        Disk::start_with(vec![(LOG, file)], &event, flush).unwrap()
    }

    fn write(op: u64) -> DiskOp {
        let (op, buf, durability) = (OpId(op), BlockBuf::zeroed(1), Durability::Durable);
        DiskOp::Write { op, file: LOG, offset_bytes: 0, buf, bytes: BLOCK_BYTES, durability }
    }

    fn next(disk: &Disk) -> (u64, Result<(), i32>) {
        let done = disk.done.recv_timeout(Duration::from_secs(60)).unwrap();
        (done.op.0, done.result.map_err(|error| error.errno))
    }

    #[test]
    fn a_slow_flush_delays_durable_writes_but_no_read_and_later_writes_share_the_next() {
        static FLUSH: Barrier = Barrier::new(2);
        let mut disk = start(tempfile::tempfile().unwrap(), |_| {
            FLUSH.wait();
            FLUSH.wait();
            Ok(())
        });
        disk.submit(write(1));
        FLUSH.wait();
        disk.submit(write(2));
        disk.submit(write(3));
        disk.submit(DiskOp::Read {
            op: OpId(4),
            file: LOG,
            offset_bytes: 0,
            buf: BlockBuf::zeroed(1),
        });
        assert_eq!(next(&disk), (4, Ok(())));
        FLUSH.wait();
        assert_eq!(next(&disk), (1, Ok(())));
        FLUSH.wait();
        assert!(disk.take_done().is_none(), "the first flush began before these writes");
        FLUSH.wait();
        assert_eq!([next(&disk), next(&disk)], [(2, Ok(())), (3, Ok(()))]);
    }

    #[test]
    fn nothing_is_durable_after_a_failed_flush() {
        static FAILED: AtomicBool = AtomicBool::new(false);
        let mut disk = start(tempfile::tempfile().unwrap(), |_| match FAILED.swap(true, Relaxed) {
            false => Err(io::Error::from_raw_os_error(libc::EIO)),
            true => Ok(()),
        });
        for op in [write(1), write(1), DiskOp::Flush { op: OpId(1), file: LOG }] {
            disk.submit(op);
            assert_eq!(next(&disk), (1, Err(libc::EIO)));
        }
    }

    #[test]
    fn a_successful_flush_does_not_hide_a_failed_write() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let mut read_only = start(File::open(file.path()).unwrap(), |_| Ok(()));
        read_only.submit(write(1));
        assert_eq!(next(&read_only), (1, Err(libc::EBADF)));
    }
}
