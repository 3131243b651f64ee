//! A device of bounded throughput, which serves one operation after the other.

use std::cell::Cell;
use std::rc::Rc;

use forebay_storage::block::{DiskOp, Durability};

const BYTES_PER_MICRO: u64 = 320;
/// What any operation occupies the device for, besides its bytes.
const OPERATION_NANOS: u64 = 10_000;
/// Latencies during which the device serves other operations.
const READ_NANOS: u64 = 70_000;
const FLUSH_NANOS: u64 = 150_000;

/// Clones are the same device.
#[derive(Clone, Debug)]
pub(crate) struct Device {
    busy_until: Rc<Cell<u64>>,
    slowdown: u64,
}

impl Device {
    /// A device whose throughput is so many times lower than the measured disk's.
    pub(super) fn new(slowdown: u64) -> Device {
        Device { busy_until: Rc::default(), slowdown }
    }

    /// Queues an operation, and returns when it ends.
    pub(crate) fn submit(&self, op: &DiskOp, now: u64) -> u64 {
        match op {
            DiskOp::Read { buf, .. } => self.transfer(buf.len(), now) + READ_NANOS,
            DiskOp::Write { bytes, durability: Durability::Volatile, .. } => {
                self.transfer(*bytes, now)
            }
            DiskOp::Write { bytes, .. } => self.transfer(*bytes, now) + FLUSH_NANOS,
            DiskOp::Flush { .. } | DiskOp::Grow { .. } | DiskOp::Punch { .. } => {
                self.transfer(0, now) + FLUSH_NANOS
            }
        }
    }

    fn transfer(&self, bytes: usize, now: u64) -> u64 {
        let nanos = (OPERATION_NANOS + bytes as u64 * 1_000 / BYTES_PER_MICRO) * self.slowdown;
        self.busy_until.set(self.busy_until.get().max(now) + nanos);
        self.busy_until.get()
    }
}

/// By fio, such a write takes 0.17, 1.3 and 7.8 ms on a virtual disk.
#[test]
fn a_flushed_write_beside_page_writes_takes_about_as_long_as_on_the_measured_disk() {
    let micros = [0, 4, 16].map(|page_writes| {
        let device = Device::new(1);
        (0..page_writes).for_each(|_| _ = device.transfer(128 << 10, 0));
        (device.transfer(4 << 10, 0) + FLUSH_NANOS) / 1_000
    });
    assert_eq!(micros, [172, 1_851, 6_886]);
}
