//! The CPU time of turns, and the cores on which threads run.
//!
//! A turn's effects leave when its time has passed, and its thread handles no event until then. The costs are fitted to
//! profiles of three nodes on a two-core Xeon, with items of 1 KB and one global index:
//!
//! | µs | router | shards | indexer | MemDS |
//! |---|---:|---:|---:|---:|
//! | PutItem at the peak | 111 | 793 | 39 | 26 |
//! | uncached GetItem | 35 | 30 | | 4 |
//!
//! Of the shards' time, 43 % goes to pages, 15 % to the kernel's block path, and 13 % to the WAL and replication. A
//! simulated table is so small that a checkpoint merges many writes into each page, so its Put costs a third of that.

use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::sync::Arc;

use forebay_net::machine::Effects;
use forebay_net::metrics::{Counter, ShardMetrics};
use forebay_net::shard::METRIC_NAMES;
use forebay_router::router::RouterMetrics;
use forebay_storage::block::{DiskOp, ShardFile};

/// The size of a handshake's flight, whose cost is the handshaker's and not the event loop's.
const FLIGHT_BYTES: usize = 1;
const TURN_NANOS: u64 = 5_000;
const RECEIVE_NANOS: u64 = 2_000;
const SEND_NANOS: u64 = 4_000;
const NETWORK_BYTE_NANOS: u64 = 1;
const DISK_OPERATION_NANOS: u64 = 5_000;
/// The merge builds each page that is written, and a checksum covers each one that is read.
const PAGE_WRITE_BYTE_NANOS: u64 = 4;
const PAGE_READ_BYTE_NANOS: u64 = 1;
const WAL_BYTE_NANOS: u64 = 5;
/// What a shard spends on every request, and in addition on one that it does not refuse.
const SHARD_REQUEST_NANOS: u64 = 5_000;
const SHARD_SUCCESS_NANOS: u64 = 12_000;
/// What a router spends on the head of every request and on its response.
const HTTP_NANOS: u64 = 6_000;
/// The signature and the conversion of a Put, and of any other request.
const ROUTER_PUT_NANOS: u64 = 50_000;
const ROUTER_OTHER_NANOS: u64 = 18_000;
const INDEXER_BYTE_NANOS: u64 = 32;

/// The CPU time that later turns of other threads have taken from a thread's turn. Its next turn makes up for that.
pub(super) type Debt = Rc<Cell<u64>>;

/// Cores that some threads share evenly. Clones are the same cores.
#[derive(Clone, Debug)]
pub(super) struct Cores {
    count: usize,
    /// The running turns, in the order of their ends.
    turns: Rc<RefCell<Vec<(u64, Debt)>>>,
}

impl Cores {
    pub(super) fn new(count: usize) -> Cores {
        Cores { count, turns: Rc::default() }
    }

    /// Runs a thread for `nanos`, and returns when it is done.
    pub(super) fn run(&self, nanos: u64, debt: &Debt, now: u64) -> u64 {
        let mut turns = self.turns.borrow_mut();
        turns.retain(|(end, _)| *end > now);
        let speed = |threads: usize| (self.count as f64 / threads as f64).min(1.0);
        let (mut left, mut at, mut others) = (nanos + debt.take(), now, &turns[..]);
        while left > 0 && others.len() >= self.count {
            let (before, beside) = (speed(others.len()), speed(others.len() + 1));
            let span = (others[0].0 - at).min((left as f64 / beside).ceil() as u64);
            let taken = (span as f64 * (before - beside)) as u64;
            others.iter().for_each(|(_, debt)| debt.set(debt.get() + taken));
            left = left.saturating_sub((span as f64 * beside).ceil() as u64);
            (at, others) = (at + span, &others[1..]);
        }
        let end = at + left;
        let place = turns.partition_point(|(other, _)| *other <= end);
        turns.insert(place, (end, Rc::clone(debt)));
        end
    }
}

/// The source of a thread's costs beyond its I/O.
#[derive(Debug)]
pub(super) enum Work {
    Shard(Arc<ShardMetrics>),
    Router(Arc<RouterMetrics>),
    /// An indexer whose rows take so many times longer than its other work suggests.
    Indexer(u64),
    /// The machine adds up its own nanoseconds.
    Counted(Rc<Cell<u64>>),
    /// MemDS and GAC servers.
    Messages,
}

impl Work {
    /// The cost of all work since the thread's start.
    fn total_nanos(&self, received_bytes: u64) -> u64 {
        let sum = |counters: &[Counter]| counters.iter().map(Counter::get).sum::<u64>();
        match self {
            Work::Shard(metrics) => {
                sum(&metrics.requests) * SHARD_REQUEST_NANOS
                    + metrics.replies[0].get() * SHARD_SUCCESS_NANOS
            }
            Work::Router(metrics) => {
                let put = METRIC_NAMES.requests.iter().position(|name| *name == "put");
                let puts = metrics.requests[put.expect("Puts are counted")].get();
                metrics.dynamodb_responses.get() * HTTP_NANOS
                    + puts * ROUTER_PUT_NANOS
                    + (sum(&metrics.requests) - puts) * ROUTER_OTHER_NANOS
            }
            Work::Indexer(factor) => received_bytes * INDEXER_BYTE_NANOS * factor,
            Work::Counted(nanos) => nanos.get(),
            Work::Messages => 0,
        }
    }
}

/// The CPU time of one event loop.
#[derive(Debug)]
pub(crate) struct Thread {
    cores: Cores,
    debt: Debt,
    work: Work,
    /// How many times slower the thread is than on the measured machine.
    slowdown: u64,
    receives: u64,
    received_bytes: u64,
    /// The cost of the receives and the work up to the last turn.
    charged_nanos: u64,
    /// The CPU time so far.
    pub(super) busy_nanos: u64,
}

impl Thread {
    pub(super) fn new(work: Work, cores: Cores, slowdown: u64) -> Thread {
        let charged_nanos = work.total_nanos(0);
        Thread {
            cores,
            debt: Debt::default(),
            work,
            slowdown,
            receives: 0,
            received_bytes: 0,
            charged_nanos,
            busy_nanos: 0,
        }
    }

    pub(crate) fn received(&mut self, bytes: usize) {
        self.receives += u64::from(bytes > FLIGHT_BYTES);
        self.received_bytes += bytes as u64;
    }

    /// Charges the turn that has begun at `now` and produced these effects. Returns when it ends.
    pub(crate) fn charge_turn(&mut self, fx: &Effects, now: u64) -> u64 {
        let total_nanos = self.receives * RECEIVE_NANOS
            + self.received_bytes * NETWORK_BYTE_NANOS
            + self.work.total_nanos(self.received_bytes);
        let work_nanos = total_nanos - std::mem::replace(&mut self.charged_nanos, total_nanos);
        let sends = fx
            .send
            .iter()
            .filter(|(_, buf)| buf.len() > FLIGHT_BYTES)
            .map(|(_, buf)| SEND_NANOS + buf.len() as u64 * NETWORK_BYTE_NANOS);
        let io_nanos: u64 = sends.chain(fx.disk.iter().map(disk_nanos)).sum();
        let nanos = (TURN_NANOS + work_nanos + io_nanos) * self.slowdown;
        self.busy_nanos += nanos;
        self.cores.run(nanos, &self.debt, now)
    }
}

fn disk_nanos(op: &DiskOp) -> u64 {
    let (bytes, byte_nanos) = match op {
        DiskOp::Read { buf, .. } => (buf.len(), PAGE_READ_BYTE_NANOS),
        DiskOp::Write { bytes, .. } if op.file() == ShardFile::Log => (*bytes, WAL_BYTE_NANOS),
        DiskOp::Write { bytes, .. } => (*bytes, PAGE_WRITE_BYTE_NANOS),
        DiskOp::Flush { .. } | DiskOp::Grow { .. } | DiskOp::Punch { .. } => (0, 0),
    };
    DISK_OPERATION_NANOS + bytes as u64 * byte_nanos
}

#[test]
fn threads_that_share_a_core_together_get_all_of_its_time_and_no_more() {
    let (core, [long, short]) = (Cores::new(1), <[Debt; 2]>::default());
    assert_eq!(core.run(1_000, &long, 0), 1_000);
    assert_eq!(core.run(100, &short, 0), 200);
    assert_eq!(core.run(1_000, &long, 1_000), 2_100);
}
