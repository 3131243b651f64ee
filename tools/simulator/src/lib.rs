//! Deterministic simulation: the production state machines on a simulated disk, network and clock,
//! on one thread, from one seed.
//!
//! ```text
//!   seed ─► plan of faults ─► World ─► nodes (forebay_net's shard over forebay_storage's store)
//!                               │       clients (real frames)
//!                               └─► checkers: an answer that no order explains, a lost write,
//!                                   replicas that differ, a cluster that does not recover
//! ```
//!
//! The models are FoundationDB's simulator (Zhou et al., "FoundationDB: A Distributed Unbundled Transactional Key
//! Value Store", SIGMOD 2021, section 4) and TigerBeetle's VOPR. All kinds of faults occur together, far more often
//! than in production, and every failure is reproducible, because the seed alone determines the run. A run
//! simulates one minute: clients work on a few hot keys and a ledger while faults come and go. Then all faults end,
//! and clients must succeed again within seconds. Finally, every key is read once more.
//!
//! | file | contents |
//! |---|---|
//! | `plan`, `faults` | the faults of a run, generated in advance, and their injection |
//! | `scenarios` | faults that wait for the critical moment of a rule |
//! | `splits` | partition splits, and faults during them |
//! | `moves` | node drains, and faults during them |
//! | `shard_moves` | nodes that change their shard counts, and moves between shards |
//! | `rebuilds` | replica rebuilds that outlast the WALs, and faults during them |
//! | `drives` | drives that fail, return or are replaced; reboots |
//! | `losses` | quorums that are lost for good, and their recovery |
//! | `far_zones` | zones up to 200 ms apart, with changes of the lease and the leading zones |
//! | `sick_node` | every operation on tables, nodes and keys, during every fault of one node |
//! | `identities` | two clusters that swap addresses, clones, and replaced clusters that return |
//! | `world`, `connections`, `queue` | the event loop |
//! | `checks` | when each check runs |
//! | `shell` | drives a state machine, in place of the ring |
//! | `node`, `disk`, `clock` | a production shard on simulated hardware |
//! | `roles` | routers, MemDS and GAC servers |
//! | `archive` | pumps, an object store, and restores |
//! | `indexes` | secondary indexes and a stream, their pumps, and their checks; global tables |
//! | `transactions` | clients of transactions, recovery, and their checks |
//! | `process` | runs the async code of those three |
//! | `retries` | an SDK that retries its calls through the routers, and their checks |
//! | `capacity` | checks a table's capacity limit |
//! | `network` | connections that delay, fragment or drop bytes |
//! | `client`, `workload`, `items` | requests, in real frames and with the real clients' routing |
//! | `history`, `linearizability` | each key's responses, and the linearizability checker |
//! | `ledger` | checks that acknowledged writes survive |
//! | `at_most_once` | checks that no write takes effect twice |
//! | `staleness` | checks the reported age of eventually consistent reads |
//! | `membership` | data loss, rejoining nodes, and the return to three replicas |
//! | `upgrade` | a cluster of version 1 whose upgrade is finished during the run |
//! | `agreement` | checks that replicas have the same entries and content |
//! | `repair` | checks that corruption is repaired, and that lost members never return |
//! | `leases` | checks for one leaseholder at a time, and no needless elections |
//! | `outage` | one node's death and return, at any cluster size |
//! | `overload` | tests of latency and goodput with devices and cores of bounded throughput |
//! | `heavy` | bursts of expensive requests, in turns that take time |
//! | `disk_faults` | one disk at a time hangs, is slow or is full, and writes must continue |
//! | `rolling_restart` | restarts one node after another, sometimes at new addresses |
//! | `minimise`, `trace` | shrink and explain a failing run |
//!
//! The properties, and their checkers:
//!
//! | property | checked at | by |
//! |---|---|---|
//! | strong reads and conditional writes are linearizable, key by key | in the end, all answers | `linearizability` |
//! | an acknowledged write stays; a refused one never shows | each answer, and every key read in the end | `ledger` |
//! | a write has one effect at most, even if it is resent | each entry that is applied | `at_most_once` |
//! | an SDK's call is one linearizable operation, however often it is retried, but for counted exceptions | runs with `--retries`, in the end | `retries` |
//! | an item is intact, and belongs to its key | each answer | `items` |
//! | a range read has what was there at its beginning once, in order | each page, and its end | `client::ranges` |
//! | an eventual read holds what was acknowledged before its reported age, within 100 ms; older than asked for, it is refused | in the end, all answers | `staleness` |
//! | an eventual read of the DynamoDB API is at most a second old, unless its router counts it as stale | runs with `--retries`, in the end | `retries` |
//! | two members never hold different chosen entries in one slot | each entry that is applied, after restarts too | `agreement` |
//! | replicas at the same slot have the same content digest | each checkpoint | `agreement` |
//! | a member takes back no checkpoint, unless it gives up its state | each checkpoint | `agreement` |
//! | a rebuild arrives at its source's digest at the first attempt | five times a second | `checks` |
//! | replicas that are the same are never said to differ, nor logs to contradict each other | five times a second | `checks` |
//! | a state that was forged is found and replaced: all replicas are the same in the end | once | `membership` |
//! | no two members hold a lease for a group at one moment | each new leader, and five times a second | `leases` |
//! | no two members serve one key at one moment; in the end each key has one partition | the same, and at each step of a split | `splits` |
//! | no strong read is answered without the lease | each turn that was stopped in its middle | `leases` |
//! | a disk without corruption holds the pages that its checkpoints name, and its log what they contain | each page read; each start | `world` |
//! | one broken link changes no leader while others hear it | runs with `--gray` | `leases` |
//! | while one disk hangs, is slow or is full, each partition takes a write every 4 s | runs with `--disks`, five times a second | `disk_faults` |
//! | deletes, disabling a stream, dropping an index and DeleteTable each free full disks | runs with `--full-disks` | `indexes::full_disks` |
//! | while nodes are restarted one after the other, the same | runs with `--restarts`, five times a second | `disk_faults` |
//! | reads and writes succeed within 5 s of the last fault's end; through routers as well | once | `checks`, `roles` |
//! | a router makes two lookups per key, cached or not | each turn of a router | `roles` |
//! | an error has a code and a message, and a router's names no shard | each answer | `client::replies` |
//! | a table uses its limit, 1 % more, a request a router, and what it had saved, at most | each answer | `capacity` |
//! | a MemDS server is complete 5 s after its start | five times a second | `roles` |
//! | every group then has three storage replicas with the same checkpoint, and nobody keeps members that no group lists, within 40 s of the last write | once | `membership` |
//! | 15 s (more with many groups) after the last fault, and after every later discovery of corruption, each group has three storage replicas, no state is damaged or lost, and all damaged pages are replaced | from then on; once more after a restart of the damaged node | `repair` |
//! | a member whose log or data were lost never sends a message again | five times a second | `repair` |
//! | every node ends with the newest cluster version active, also where the cluster began with the first | once, with the former | `upgrade` |
//! | a restore equals the chosen history at its time; the reference replica finds no difference | runs with `--archive`, every 4 s | `archive` |
//! | a restored backup has every acknowledged key; transactions are whole across tables that are restored together | runs with `--restores` | `archive` |
//! | each run of a backup plan equals the chosen history, and keeps its backups for its retention; a rollback replaces exactly the items of its mark | runs with `--plans` | `archive` |
//! | a base has the last chosen item of each key; no full disk keeps a feed's cursor from moving | the same | `archive` |
//! | the archive has no gap unless a budget was exceeded, keeps its retention period, and reaches the last write | the same | `archive` |
//! | after a rollback or a clone, a restore has its own client's writes and no others; a deleted table's has all | runs with `--forks`, three times a second | `archive::forks` |
//! | after a region's rollback, recovery or clone, all regions have exactly the items that the clients expect | runs with `--forks --regions`, after each | `indexes::regions::rollbacks` |
//! | an index becomes ready and equals its table's projection; its verification never finds a difference | runs with `--indexes`, in the end | `indexes` |
//! | a stream has each chosen change once, in order along its shards' lineage, with the right old image | the same | `indexes` |
//! | transactions and plain requests have one serial order; each is whole or absent, and takes effect once | runs with `--transactions`, in the end | `transactions` |
//! | a transactional read and a restore have the accounts' sum; no lock outlasts the last fault by 5 s | the same, each answer and five times a second | `transactions` |
//! | the surviving regions end with each key's highest value; no deleted item returns; tombstones go; verification raises no alarm; a removed region's writes and all changes of the definition arrive | runs with `--regions`, each entry that is applied, and in the end | `indexes::regions` |
//! | a write is only in the cluster that its client addressed; a clone displaces no reachable node; a replaced cluster stops | runs with `--identities`, each entry that is applied, and in the end | `identities` |
//! | a recovery touches only ranges without a quorum, and loses only what it reports; the index then equals the table, and every restore equals the model or lies in a loss's gap, whatever the lost nodes upload | runs with `--losses`, after each | `losses` |
//! | each operation on tables, nodes and keys ends within 30 s while one node is down or stalled; with a spare node, groups return to three replicas meanwhile | runs with `--sick-node` | `sick_node` |
//! | after the faults, all leaders reach the leading zone, and no election follows | runs with `--far-zones`, five times a second | `far_zones` |
//! | a node starts again whatever happened to it; time goes on | always | `world` |
//!
//! `forebay simulate --seeds 1000` runs seeds on one thread, `--jobs 2` on two; a seed of a minute
//! has at least five faults (twelve on average), a checkpoint of every node every ten seconds or sooner,
//! and more than a hundred client operations a simulated second.
//! `cargo test -p forebay-simulator catches:: -- --nocapture` plants bugs and prints what the checkers find.
//!
//! What limits its speed, measured (`perf record`; `valgrind --tool=cachegrind` with 32 KiB and 1 MiB of
//! cache): code more than data. A turn of a shard runs through seven hundred cache lines of instructions
//! that the first level has lost since the last one, a thousand turns a simulated second. Of the time the
//! simulated disk takes 15 %, checkpoints 8, recoveries 6, checksums 6, the allocator 7 (others were no
//! faster). Optimising for size (`opt-level = "s"`) costs a quarter of the speed, level 2 nothing. The
//! worlds work in a few megabytes: where the neighbours of a shared machine keep those out of its
//! last-level cache (145 ns a read, not 16), the same seeds take half as long again.
//!
//! What is not simulated: the ring and the kernel (tests of the ring and kills of real processes
//! cover those), and the maintenance lane.

#[cfg(test)]
mod age;
mod agreement;
mod archive;
mod at_most_once;
mod capacity;
mod checks;
mod client;
mod clock;
mod connections;
mod disk;
mod disk_faults;
mod drives;
mod far_zones;
mod faults;
mod heavy;
mod history;
mod identities;
mod indexes;
mod items;
mod leases;
mod ledger;
mod linearizability;
mod losses;
mod membership;
mod minimise;
mod moves;
mod network;
mod node;
mod outage;
#[cfg(test)]
mod overload;
mod plan;
mod process;
mod queue;
mod rebuilds;
mod repair;
mod retries;
mod roles;
mod rolling_restart;
mod scenarios;
mod schedule;
mod shard_moves;
mod shell;
mod sick_node;
mod splits;
mod staleness;
mod trace;
mod transactions;
mod two_zones;
mod upgrade;
mod workload;
mod world;

use std::cell::RefCell;
use std::panic::{self, AssertUnwindSafe};
use std::sync::Once;

use forebay_storage::notice;
use forebay_storage::sim_disk::SimRandom;

pub use forebay_core::planted::Bug;
#[cfg(feature = "planted-bugs")]
use forebay_core::planted::plant;
pub use indexes::regions::Replicated;
pub use minimise::{Minimised, minimise};
pub use node::SHARDS_MAX;
pub use plan::{FAULTS_PER_MINUTE_MIN, Fault, NANOS_MIN, Plan, Planned};
pub use retries::Retries;
pub use scenarios::Plot;
pub use sick_node::{Case, NodeFault, OPERATION_NANOS_MAX, Operation};
pub use splits::{Deed, Moment};
pub use transactions::Transactions;
pub use workload::Operations;
use world::World;

/// Builds without the feature have no bugs to plant.
#[cfg(not(feature = "planted-bugs"))]
fn plant(_: Option<Bug>) {}

/// One run.
#[derive(Clone, Debug)]
pub struct Options {
    /// Decides everything.
    pub seed: u64,
    /// Nodes of the cluster.
    pub nodes: usize,
    /// The most shards that a node has.
    pub shards: usize,
    /// How many shards the nodes start with, repeated over the nodes. Empty: `shards` each.
    pub shard_counts: Vec<usize>,
    /// Of the clients' table, when it is created.
    pub partitions: u32,
    /// How long the clients work.
    pub nanos: u64,
    /// The faults of the plan to keep, by number; None: all of them.
    pub keep: Option<Vec<usize>>,
    /// Damage one node's disk, too, in some runs.
    pub damage: bool,
    /// Nothing goes wrong but one link at a time, and no leader may change.
    pub gray: bool,
    /// One node dies and returns, and no living leader may change.
    pub outage: bool,
    /// With `gray`: no link breaks, but turns take time, and a client sends expensive requests.
    pub heavy: bool,
    /// Nothing goes wrong but one node's disk at a time, and clients write on.
    pub disks: bool,
    /// The disks fill up, and a user frees them. With odd seeds, nodes crash meanwhile.
    pub full_disks: bool,
    /// The indexers stand still for four seconds halfway through the run.
    pub backlogs: bool,
    /// Stores move pages all the time.
    pub page_moves: bool,
    /// Replicas pack their items almost from the first on. Each node does so from another size, so its dictionaries differ.
    pub packing: bool,
    /// Nothing happens but that nodes are restarted one after the other, and clients write on.
    pub restarts: bool,
    /// Nothing goes wrong but in the middle of splits.
    pub splits: bool,
    /// Nodes are emptied, and things go wrong in the middle of that. It takes four.
    pub moves: bool,
    /// With `moves`, also on three nodes: nodes change their shard counts, and groups are rebalanced.
    pub shard_moves: bool,
    /// Replicas are rebuilt slowly from short logs, and things go wrong in the middle of that.
    pub rebuilds: bool,
    /// Drives fail, nodes reboot, and groups wait for absent nodes. It adds to the faults of the plan.
    pub drives: bool,
    /// Whole clusters are copied and put back under one archive, or with `regions`, as regions of a global table.
    pub forks: bool,
    /// Groups lose their quorums for good, and are recovered.
    pub losses: bool,
    /// One node has one lasting fault, and every operation must end meanwhile. The run has a length of its own.
    pub sick_node: bool,
    /// Three zones are up to 200 ms apart, and the lease and the leading zones change during faults of the nodes.
    pub far_zones: bool,
    /// Clusters take over each other's addresses, a node is cloned, or a replaced cluster returns. The run has a size and
    /// a length of its own.
    pub identities: bool,
    /// Routers, MemDS and GAC servers stand beside the nodes, and go wrong as well.
    pub routers: bool,
    /// An SDK retries its calls, and routers lose responses. It needs `routers`, and adds to the faults of the plan.
    pub retries: bool,
    /// Pumps archive the tables, and restores are checked. It combines with every kind of run.
    pub archive: bool,
    /// With `archive`: a backup, and all tables at one time, are restored into the running cluster.
    pub restores: bool,
    /// With `restores`, and instead of its restores: a backup plan runs, and a table is rolled back beside a writer.
    pub plans: bool,
    /// Wall clocks step, and backups are checked. It needs `archive`.
    pub clocks: bool,
    /// A paused node's clock stops.
    pub stopping_clocks: bool,
    /// The clients pause for long, so that heartbeats vouch for the table. It needs `archive`.
    pub idle: bool,
    /// The table gets indexes and a stream, which are checked. It combines with every kind of run.
    pub indexes: bool,
    /// Further clients run transactions, which are checked. It combines with every kind of run.
    pub transactions: bool,
    /// Two more regions share a global table with the cluster. It combines with every kind of run.
    pub regions: bool,
    /// For tests of the checkers.
    pub planted: Option<Bug>,
    /// Say what happened.
    pub trace: bool,
}

impl Options {
    /// A run of sixty seconds.
    #[must_use]
    pub fn new(seed: u64, nodes: usize) -> Options {
        Options {
            seed,
            nodes,
            shards: 1,
            shard_counts: Vec::new(),
            partitions: 2,
            nanos: 60_000_000_000,
            keep: None,
            damage: false,
            gray: false,
            outage: false,
            heavy: false,
            disks: false,
            full_disks: false,
            backlogs: false,
            page_moves: false,
            packing: false,
            restarts: false,
            splits: false,
            moves: false,
            shard_moves: false,
            rebuilds: false,
            drives: false,
            forks: false,
            losses: false,
            sick_node: false,
            far_zones: false,
            identities: false,
            routers: false,
            retries: false,
            archive: false,
            restores: false,
            plans: false,
            clocks: false,
            stopping_clocks: false,
            idle: false,
            indexes: false,
            transactions: false,
            regions: false,
            planted: None,
            trace: false,
        }
    }

    /// Whether clients' answers go unchecked, so that only the reference replica can find the planted bug.
    fn trusts_answers(&self) -> bool {
        self.planted == Some(Bug::MergeLosesItem)
    }

    /// How many shards a node starts with.
    fn shards_of(&self, node: usize) -> usize {
        self.shard_counts.iter().copied().cycle().nth(node).unwrap_or(self.shards)
    }

    /// The time by which the clients' table must exist.
    fn setup_nanos_max(&self) -> u64 {
        if self.far_zones { far_zones::SETUP_NANOS } else { checks::SETUP_NANOS_MAX }
    }

    /// The capacity limit of a table, in the runs that have one. Its checker needs nodes that do not restart.
    fn limited(&self) -> Option<node::Limited> {
        roles::limits(self.seed).filter(|_| self.routers && !self.retries)
    }

    fn has_indexers(&self) -> bool {
        self.indexes || self.regions || self.full_disks
    }

    /// The plan that the run follows.
    #[must_use]
    pub fn plan(&self) -> Plan {
        if self.far_zones && self.limited().is_some() {
            Plan { faults: Vec::new() }
        } else if self.far_zones {
            Plan::draw_far_zones(self)
        } else if self.retries {
            Options { retries: false, ..self.clone() }.plan().with_retries(self)
        } else if self.heavy || self.forks || self.identities || self.losses || self.sick_node {
            Plan { faults: Vec::new() }
        } else if self.outage {
            Plan::draw_outage(self.seed, self.nodes, self.nanos)
        } else if self.gray {
            Plan::draw_gray(self.seed, self.nodes, self.nanos)
        } else if self.disks {
            Plan::draw_disks(self.seed, self.nodes, self.nanos)
        } else if self.full_disks {
            Plan::draw_crashes(self.seed, self.nodes, self.nanos)
        } else if self.restarts {
            Plan::draw_restarts(self.seed, self.nodes, self.nanos)
        } else if self.splits {
            Plan::draw_splits(self.seed, self.nanos)
        } else if self.moves {
            Plan::draw_moves(self.seed, self.nodes, self.nanos)
        } else if self.rebuilds {
            Plan::draw_rebuilds(self.seed, self.nodes, self.nanos)
        } else if self.routers {
            Plan::draw_routers(self.seed, self.nodes, self.nanos)
        } else {
            Plan::draw(self.seed, self.nodes, self.nanos, self.damage)
        }
    }
}

/// What kind of thing must not be. A smaller run must fail in the same way to count.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FailureKind {
    /// An assertion of the code itself.
    Panic,
    /// An answer that is wrong on its face, or a write of the ledger that is gone.
    Answer,
    /// Answers that no order of the operations explains.
    Linearizability,
    /// An eventual read that was older than it said, or than it was asked to be.
    Staleness,
    /// A write that has an effect twice.
    Repeated,
    /// Replicas that differ, or a node that takes back what it had.
    Agreement,
    /// Two members of a group hold its lease at one moment.
    Lease,
    /// A leader changed although every member heard it, by itself or through another.
    Election,
    /// Clients do not succeed although nothing is wrong any more.
    Liveness,
    /// A node that does not start, or stops.
    Start,
    /// A disk without damage does not hold what its node believes to be there.
    Disk,
    /// A router that does not ask MemDS for each key.
    Work,
    /// A restore that is wrong or missing, or a reference replica that differs.
    Archive,
    /// An index or a stream that differs from its table.
    Index,
    /// Transactions that no serial order explains, or one that is not whole or takes effect twice.
    Transaction,
    /// Replicas of a global table that differ, lose a write, or raise a false alarm.
    Regions,
    /// A write or a request in another cluster than the addressed one, or a clone that harms its original.
    Identity,
    /// Far more log entries than the load explains, as from a retry without a pause.
    Flood,
    /// Time does not go on.
    Standstill,
}

/// The first thing that must not be.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Failure {
    /// Its kind.
    pub kind: FailureKind,
    /// When, in nanoseconds of the run.
    pub at_nanos: u64,
    /// In words.
    pub message: String,
}

/// A run in numbers.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Stats {
    /// Time that passed in it.
    pub simulated_nanos: u64,
    /// Events handled.
    pub events: u64,
    /// Turns of all nodes.
    pub turns: u64,
    /// Faults that began.
    pub faults: u64,
    /// Nodes' processes that ended.
    pub crashes: u64,
    /// Processes of routers, MemDS and GAC servers that were killed.
    pub roles_killed: u64,
    /// Keys that routers were asked for.
    pub keys_routed: u64,
    /// Units that were used of a table with a limit.
    pub limited_units: u64,
    /// Requests that were refused because of a table's limit.
    pub throttled: u64,
    /// Partitions that were divided because of their load.
    pub hot_splits: u64,
    /// Checkpoints of all nodes.
    pub checkpoints: u64,
    /// Digests of the same slot that two nodes had.
    pub digests_compared: u64,
    /// Slots that a second node, or a second start of one, had the same entry in.
    pub entries_compared: u64,
    /// Changes of the lease or the leading zones that the system group's leader accepted.
    pub leadership_changes: u64,
    /// Changes of groups' members that a leader told of.
    pub changes: u64,
    /// Snapshots that were installed.
    pub snapshots: u64,
    /// Packed items that were decoded since each shard's last start.
    pub items_decoded: u64,
    /// Stored copies of dictionaries in which a bit was flipped.
    pub dictionary_copies_corrupted: u64,
    /// Nodes whose data were deleted.
    pub deletions: u64,
    /// Nodes that began again with nothing, because their disk was damaged.
    pub given_up: u64,
    /// Nodes that were taken into the cluster after that.
    pub taken_in: u64,
    /// Faults that changed what a disk holds.
    pub damages: u64,
    /// States that were forged.
    pub forged: u64,
    /// Comparisons of replicas by the product, of nodes that ran at one time.
    pub comparisons: u64,
    /// Damaged pages, and states that others contradicted, that were found while the nodes of the end ran.
    pub pages_damaged: u64,
    /// Logs that a node gave up, and with it its members.
    pub logs_lost: u64,
    /// Ends of logs that a device lost.
    pub log_ends_lost: u64,
    /// Data that were put back from an older copy.
    pub put_back: u64,
    /// Nodes that were told to stop, and did when others could do without them.
    pub restarts: u64,
    /// Connections of routers, MemDS and GAC servers that reached another cluster.
    pub foreign_connections: u64,
    /// Nodes that stopped because they found a twin or a successor.
    pub nodes_stopped: u64,
    /// Hand-overs that an operator began.
    pub hand_overs: u64,
    /// Partitions that were divided.
    pub splits: u64,
    /// Members that have moved while they lived.
    pub moves: u64,
    /// Members that moved to another shard of their node.
    pub shard_moves: u64,
    /// Restarts with another shard count.
    pub resizes: u64,
    /// Copies that ended although the member's log was trimmed past their first slot meanwhile.
    pub long_rebuilds: u64,
    /// Drives that failed.
    pub drives_failed: u64,
    /// Those that never returned.
    pub drives_replaced: u64,
    /// Key ranges of the clients' table that a recovery has continued.
    pub recovered_ranges: u64,
    /// Those that it has filled from the archive.
    pub refilled_ranges: u64,
    /// Acknowledged writes that they have lost, all within the reported times.
    pub lost_writes: u64,
    /// Operations on tables, nodes and keys that ended while a node was sick.
    pub operations_ended: u64,
    /// The time of the longest.
    pub operation_nanos_max: u64,
    /// Restores that equalled the chosen history.
    pub restores: u64,
    /// Periods for which heartbeats have vouched that a partition was idle.
    pub idle_periods: u64,
    /// Tables that were restored into the cluster, and read back.
    pub restored_tables: u64,
    /// Restores of those tables, from their own archives, that equalled the chosen history.
    pub restores_of_restored: u64,
    /// Runs of a backup plan that equalled the chosen history.
    pub plan_runs: u64,
    /// The backups that those runs have reused.
    pub reused_backups: u64,
    /// Those runs that have expired.
    pub expired_runs: u64,
    /// Rollbacks that equalled the chosen history.
    pub rollbacks: u64,
    /// The items that they have left alone, because a client had written them.
    pub items_left_alone: u64,
    /// The unlogged bases that pumps have begun to read.
    pub unlogged_bases_begun: u64,
    /// Those that they have completed.
    pub unlogged_bases: u64,
    /// Restores of backups whose objects only a pin has kept from expiring.
    pub pinned_restores: u64,
    /// The most gaps that the archive had at one time.
    pub archive_gaps: u64,
    /// Partitions that the last verification compared with their reference replicas.
    pub references_compared: u64,
    /// Backups that had every write acknowledged before their request.
    pub backups: u64,
    /// Rows of indexes that equalled their table's projection.
    pub index_rows: u64,
    /// Records of a stream that equalled the chosen history.
    pub stream_records: u64,
    /// The shards that held them.
    pub stream_shards: u64,
    /// Those of the records that were trimmed, none of them early or without a stub.
    pub trimmed_records: u64,
    /// Items that a TTL deleted, none of them early.
    pub expired_items: u64,
    /// Strongly consistent reads of a local index that had every acknowledged write.
    pub strong_index_reads: u64,
    /// Forged rows of an index that verification counted, and a rebuild removed.
    pub forged_rows: u64,
    /// Times that a user has freed full disks.
    pub disks_freed: u64,
    /// What the clients of transactions did.
    pub transactions: Transactions,
    /// What the SDK did.
    pub retries: Retries,
    /// What the regions of a global table did.
    pub regions: Replicated,
    /// Times that a member began to lead and serve.
    pub elections: u64,
    /// Leads without their lease, as seen five times a second.
    pub lapsed: u64,
    /// What clients did.
    pub operations: Operations,
    /// Writes of the ledger that were acknowledged.
    pub acknowledged_entries: u64,
    /// Answers to eventual reads that were compared with what had been acknowledged.
    pub ages_checked: u64,
    /// Bytes that arrived.
    pub network_bytes: u64,
    /// Registers whose history has too many explanations to look at.
    pub undecided_keys: u64,
}

/// What became of a run.
#[derive(Clone, Debug)]
pub struct Outcome {
    /// In numbers.
    pub stats: Stats,
    /// What must not be, if anything.
    pub failure: Option<Failure>,
    /// What happened, if that was asked for.
    pub trace: Vec<String>,
}

thread_local! {
    /// Where the thread's last panic came from, while a run is under way on it.
    static PANIC: RefCell<Option<String>> = const { RefCell::new(None) };
    static RUNNING: RefCell<bool> = const { RefCell::new(false) };
}

/// Panics of a run are results: they are kept, not printed.
fn catch_panics() {
    static ONCE: Once = Once::new();
    ONCE.call_once(|| {
        let before = panic::take_hook();
        panic::set_hook(Box::new(move |info| {
            if RUNNING.with(|running| *running.borrow()) {
                PANIC.with(|last| *last.borrow_mut() = Some(info.to_string()));
            } else {
                before(info);
            }
        }));
    });
}

/// Runs one seed. The same options give the same outcome.
///
/// # Panics
/// If the run is shorter than [`NANOS_MIN`], or has no shards or more than [`SHARDS_MAX`].
#[must_use]
pub fn run(options: &Options) -> Outcome {
    assert!(options.nodes > 0 && options.shards > 0 && options.nanos >= NANOS_MIN);
    assert!(options.nodes * options.shards <= SHARDS_MAX);
    assert!(options.shard_counts.iter().all(|count| (1..=options.shards).contains(count)));
    catch_panics();
    RUNNING.with(|running| *running.borrow_mut() = true);
    notice::overheard();
    plant(options.planted);
    let mut worlds =
        if options.regions { indexes::regions::worlds(options) } else { vec![World::new(options)] };
    let caught = panic::catch_unwind(AssertUnwindSafe(|| match options.forks {
        true if options.regions => indexes::regions::rollbacks::run(options, &mut worlds),
        true => archive::forks::run(options, &mut worlds),
        false if options.identities => identities::run(options, &mut worlds),
        false if options.losses => losses::run(options, &mut worlds[0]),
        false if options.sick_node => sick_node::run(options, &mut worlds[0]),
        false => World::run_all(&mut worlds),
    }));
    plant(None);
    notice::printed_again();
    RUNNING.with(|running| *running.borrow_mut() = false);
    if caught.is_err() {
        let message = PANIC.with(|last| last.borrow_mut().take()).unwrap_or_default();
        worlds[0].fail(FailureKind::Panic, message);
    }
    let mut outcome = Outcome { stats: worlds[0].stats, failure: None, trace: Vec::new() };
    for (region, mut world) in worlds.into_iter().enumerate() {
        let named = |text| if region > 0 { format!("region-{region}: {text}") } else { text };
        let failure = world.failure.take().map(|it| Failure { message: named(it.message), ..it });
        outcome.failure = outcome.failure.or(failure);
        outcome.trace.extend(world.trace.take().into_iter().map(named));
    }
    outcome
}

/// A number from `least` to `most`.
fn between(random: &mut SimRandom, least: u64, most: u64) -> u64 {
    debug_assert!(least <= most);
    least + random.bits() % (most - least + 1)
}

/// The seed of one part of a run, so that parts draw independently.
fn mixed(seed: u64, part: u64) -> u64 {
    SimRandom::new(seed ^ part.wrapping_mul(0x9e37_79b9_7f4a_7c15)).bits()
}
