//! The kinds of fault, and their descriptions.

use forebay_storage::block::ShardFile;

use super::super::roles;
use super::super::scenarios::Plot;
use super::super::splits::{Deed, Moment};
use super::Place;

/// One thing that goes wrong.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fault {
    /// Power is lost, and with it any part of what was not flushed; it returns at the end.
    PowerCut {
        /// Whose.
        node: usize,
    },
    /// The same of all nodes at once, after their disks have stood still for so long.
    Blackout {
        /// Nanoseconds from the beginning to the loss of power.
        stuck: u64,
    },
    /// The process is killed and started again at the end.
    Kill {
        /// Whose.
        place: Place,
    },
    /// All MemDS servers are killed, and start again at the end.
    KillMemds,
    /// The process handles nothing (SIGSTOP); time goes on.
    Pause {
        /// Whose.
        place: Place,
        /// It is stopped in the middle of a turn, between a read and its reply.
        inside: bool,
        /// Drawn to last beyond leases and deadlines.
        long: bool,
    },
    /// Nothing passes in this direction.
    Cut {
        /// Place of the sender.
        from: Place,
        /// Place of the receiver.
        to: Place,
    },
    /// Nothing passes between these two.
    CutBothWays {
        /// One place.
        a: usize,
        /// The other.
        b: usize,
    },
    /// Nothing passes to or from this node.
    Isolate {
        /// Which.
        node: usize,
    },
    /// Connections between these two break again and again.
    Flaky {
        /// One place.
        a: usize,
        /// The other.
        b: usize,
        /// One delivery in so many.
        one_in: usize,
    },
    /// One bit of what arrives next in this direction is wrong.
    Garble {
        /// Place of the sender.
        from: usize,
        /// The receiver, a node.
        to: usize,
    },
    /// Nothing passes between this node and the other ones; clients reach it.
    Sever {
        /// Which.
        node: usize,
    },
    /// Everything takes so much longer in this direction.
    SlowLink {
        /// Place of the sender.
        from: usize,
        /// Place of the receiver.
        to: usize,
        /// Added to each delivery.
        nanos: u64,
    },
    /// Every connection between these two breaks, with what is under way on it.
    Reset {
        /// One place.
        a: usize,
        /// The other.
        b: usize,
    },
    /// The clock runs at another rate.
    Drift {
        /// Whose.
        place: Place,
        /// Millionths faster.
        ppm: i64,
    },
    /// The clock of a server without data is later at once.
    JumpClock {
        /// Whose.
        place: Place,
        /// By how much.
        nanos: u64,
    },
    /// Clocks are corrected in opposite directions: this node's is slow, all others gain as much.
    Slew {
        /// Whose is slow.
        slow: usize,
        /// Millionths.
        ppm: i64,
    },
    /// Every disk operation takes so many times as long.
    SlowDisk {
        /// Whose.
        node: usize,
        /// How many times.
        times: u64,
    },
    /// No disk operation ends.
    StuckDisk {
        /// Whose.
        node: usize,
    },
    /// The pages file cannot grow.
    FullDisk {
        /// Whose.
        node: usize,
    },
    /// The next flush fails, and what it should have covered is doomed.
    FailFlush {
        /// Whose.
        node: usize,
    },
    /// The next write to this file fails; any part of it may be there.
    FailWrite {
        /// Whose.
        node: usize,
        /// Which file.
        file: ShardFile,
    },
    /// Sectors cannot be read until the end, or until they are written again.
    BadSectors {
        /// Whose.
        node: usize,
        /// Which file.
        file: ShardFile,
        /// Where, in millionths of the file.
        at: u64,
        /// How many blocks.
        blocks: u64,
    },
    /// It follows what the cluster does: see [`Plot`].
    Plot {
        /// Which.
        plot: Plot,
        /// Decides what is left open.
        roll: u64,
    },
    /// The node's data are deleted, as soon as the rules allow that, and it starts again with nothing.
    DeleteData {
        /// Whose.
        node: usize,
    },
    /// The end of the node's log is gone, as soon as the rules allow that, although its device had called it
    /// durable; the node starts again.
    LoseLogEnd {
        /// Whose.
        node: usize,
        /// From where, in millionths of what the node's marks vouch for.
        at: u64,
        /// All nodes lose power in that moment.
        everywhere: bool,
    },
    /// The node's data are copied now, and put in their own place some time later, as soon as the rules allow
    /// that.
    PutBack {
        /// Whose.
        node: usize,
        /// Its machine is copied as it runs, with its file system; otherwise the process is stopped, and the files
        /// that are put back are other ones.
        runs: bool,
    },
    /// An operator has every group's leader hand over.
    HandOver {
        /// Decides to whom.
        roll: u64,
    },
    /// Damage: one bit at rest changes.
    FlipBit {
        /// Whose.
        node: usize,
        /// Which file.
        file: ShardFile,
        /// Where, in millionths of the file.
        at: u64,
        /// Which bit of the byte.
        bit: u8,
    },
    /// Damage: the next write to the pages reports success and lands elsewhere.
    MisdirectWrite {
        /// Whose.
        node: usize,
        /// Where it lands, in millionths of the file.
        at: u64,
    },
    /// Damage: the next write to the pages reports success and lands nowhere.
    LoseWrite {
        /// Whose.
        node: usize,
    },
    /// An impatient script restarts one node after the other: see module `rolling_restart`.
    Restarts {
        /// Each comes back at another address.
        moves: bool,
        /// Decides what is left open.
        roll: u64,
    },
    /// An operator has a partition divided.
    Split {
        /// Where: see module `splits`.
        place: u64,
    },
    /// An operator has a node emptied.
    Drain {
        /// Which.
        node: usize,
        /// That is not taken back at the end.
        stands: bool,
    },
    /// Something that waits for a moment of a split or a move.
    Ambush {
        /// Which.
        moment: Moment,
        /// What is done then.
        deed: Deed,
        /// Decides what is left open.
        roll: u64,
    },
    /// A member's state has an item that nobody has written, and all checksums are right.
    Forge {
        /// On which node.
        node: usize,
    },
}

impl Fault {
    /// What it does, in words; a cluster of so many nodes.
    #[must_use]
    pub fn describe(&self, nodes: usize) -> String {
        let place = |place: Place| match place.checked_sub(nodes) {
            None => format!("node {place}"),
            Some(0) => "the clients".to_owned(),
            Some(behind) => roles::name(behind - 1),
        };
        let of = |file: ShardFile| match file {
            ShardFile::Log => "log",
            ShardFile::Pages => "pages",
            ShardFile::Marks => "marks",
        };
        match *self {
            Fault::PowerCut { node } => format!("node {node} loses power"),
            Fault::Blackout { stuck } => format!(
                "all disks stand still, and {:.1} ms later all nodes lose power",
                stuck as f64 / 1e6
            ),
            Fault::Sever { node } => format!("nothing passes between node {node} and other nodes"),
            Fault::Kill { place: at } => format!("{}'s process is killed", place(at)),
            Fault::KillMemds => "all MemDS servers are killed".to_owned(),
            Fault::Pause { place: at, inside: false, .. } => {
                format!("{} is stopped (SIGSTOP)", place(at))
            }
            Fault::Pause { place: at, inside: true, .. } => {
                format!("{} is stopped in the middle of its next turn (SIGSTOP)", place(at))
            }
            Fault::Cut { from, to } => {
                format!("nothing passes from {} to {}", place(from), place(to))
            }
            Fault::CutBothWays { a, b } => {
                format!("nothing passes between {} and {}", place(a), place(b))
            }
            Fault::Isolate { node } => format!("nothing passes to or from node {node}"),
            Fault::Flaky { a, b, one_in } => format!(
                "one delivery in {one_in} between {} and {} breaks its connection",
                place(a),
                place(b)
            ),
            Fault::Garble { from, to } => format!(
                "the next bytes from {} to {} arrive with a wrong bit",
                place(from),
                place(to)
            ),
            Fault::SlowLink { from, to, nanos } => format!(
                "everything from {} to {} takes {:.1} ms longer",
                place(from),
                place(to),
                nanos as f64 / 1e6
            ),
            Fault::Reset { a, b } => {
                format!("every connection between {} and {} breaks", place(a), place(b))
            }
            Fault::Drift { place: at, ppm } => {
                format!("{}'s clock gains {ppm} microseconds a second", place(at))
            }
            Fault::JumpClock { place: at, nanos } => {
                format!("{}'s clock jumps by {:.3} s", place(at), nanos as f64 / 1e9)
            }
            Fault::Slew { slow, ppm } => {
                format!(
                    "node {slow}'s clock loses {ppm} microseconds a second, all others gain them"
                )
            }
            Fault::SlowDisk { node, times } => {
                format!("node {node}'s disk is {times} times slower")
            }
            Fault::StuckDisk { node } => format!("no operation ends on node {node}'s disk"),
            Fault::FullDisk { node } => format!("node {node}'s disk is full"),
            Fault::FailFlush { node } => {
                format!("the next flush of node {node}'s pages fails with EIO")
            }
            Fault::FailWrite { node, file } => {
                format!("the next write to node {node}'s {} fails with EIO", of(file))
            }
            Fault::BadSectors { node, file, blocks, .. } => {
                format!("{blocks} blocks of node {node}'s {} cannot be read", of(file))
            }
            Fault::Plot { plot, .. } => format!("{plot:?}: {}", plot.describe()),
            Fault::DeleteData { node } => format!("node {node} is to lose its data"),
            Fault::LoseLogEnd { node, everywhere: false, .. } => {
                format!("node {node} is to lose the end of its log")
            }
            Fault::LoseLogEnd { node, everywhere: true, .. } => {
                format!("all nodes are to lose power, and node {node} the end of its log")
            }
            Fault::PutBack { node, runs: true } => {
                format!("node {node}'s machine is copied, and is to go back to that")
            }
            Fault::PutBack { node, runs: false } => {
                format!("node {node}'s directory is copied, and the copy is to be put back")
            }
            Fault::HandOver { .. } => "every leader is to hand over".to_owned(),
            Fault::FlipBit { node, file, bit, .. } => {
                format!("bit {bit} of a byte of node {node}'s {} changes at rest", of(file))
            }
            Fault::MisdirectWrite { node, .. } => {
                format!("the next write to node {node}'s pages lands elsewhere, and says nothing")
            }
            Fault::LoseWrite { node } => {
                format!("the next write to node {node}'s pages is lost, and says nothing")
            }
            Fault::Restarts { moves, .. } => {
                let where_to = if moves { ", at other addresses" } else { "" };
                format!("a script restarts one node after the other{where_to}")
            }
            Fault::Drain { node, .. } => format!("an operator wants node {node} emptied"),
            Fault::Split { .. } => "an operator wants a partition divided".to_owned(),
            Fault::Ambush { moment, deed, .. } => {
                let what = if moment >= Moment::Created { "member" } else { "split" };
                format!("when a {what} is {moment:?}: {deed:?}")
            }
            Fault::Forge { node } => {
                format!("a state on node {node} has an item that nobody has written")
            }
        }
    }
}

impl Fault {
    /// Whether a MemDS server that starts meanwhile may have to wait until it is over.
    pub(in super::super) fn disturbs_memds(&self, nodes: usize) -> bool {
        match *self {
            Fault::KillMemds | Fault::JumpClock { .. } | Fault::Split { .. } => false,
            Fault::Kill { place } => place < nodes,
            _ => true,
        }
    }
}
