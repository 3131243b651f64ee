//! A shard's metrics, which other threads read without synchronizing with the shard. The readers are mainly the threads
//! of the HTTP server for operators (the *control lane*).
//!
//! ```text
//!   shard ────── load + store ───────► ShardMetrics ◄────── load ─────── control lane
//!           (the only writer)            (an Arc)          (any number of readers)
//! ```
//!
//! One thread writes each value, so an update is a plain load and store, without an atomic read-modify-write
//! instruction or a contended cache line. A reader does not get a consistent snapshot of several values, and no reader
//! needs one. The `shard_metrics!` table in this file defines each value's field, kind, help text and name, so the
//! metrics and their documentation cannot differ.
//!
//! *Invariant*: each value has one writer. The writer is the shard's thread, except for the values about the disk's
//! free space and about hung disk operations, which the threads that watch the disk write. The few exceptions that have
//! several writers must be updated with `add_shared` or `set_part`. With any other method, a second writer would lose
//! updates, but could not corrupt memory.

mod disk_io;
mod histogram;
mod names;
mod notes;
mod partition;
mod phase;
mod refusal_log;
mod tables;
mod timings;
mod usage;
mod zones;

use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::{Acquire, Relaxed, Release};
use std::sync::{Arc, Mutex, PoisonError, TryLockError};

pub use disk_io::{DiskIo, DiskTask};
use forebay_core::ids::ShardId;
use forebay_core::message::peer::HelloRefusal;
use forebay_core::overload::Bottleneck;
use forebay_wire::availability::TableCounts;
pub use histogram::{LatencyHistogram, LatencySum};
pub use names::METRIC_NAMES;
pub use notes::{ConditionNote, LeaveNote, RiskNote};
pub use partition::PartitionStatus;
pub use phase::ShardPhase;
pub use refusal_log::{Line, ShardsLog};
pub use tables::{TableCounter, table_of};
pub use timings::{ApiLatency, Stage, Timings};
pub use timings::{SlowLog, Slowest};
pub use usage::{TableUsage, Usage};
pub use zones::ZonesStatus;

use crate::admin::CopyStatus;
use crate::admin::{MovesStatus, TableHeat};
use crate::definitions::Definitions;
use crate::link::handshake::REFUSED_BY_PEER;
use crate::link::{hello_refusal_names, link_refusal_names};
use crate::rejections::RefusalDetails;

/// A number that only grows. Only one thread may write it, unless all writers use `add_shared`.
#[derive(Debug, Default)]
pub struct Counter(AtomicU64);

impl Counter {
    /// Adds `n`. Only the owning shard calls this.
    #[inline]
    pub fn add(&self, n: u64) {
        self.0.store(self.0.load(Relaxed).wrapping_add(n), Relaxed);
    }

    /// Adds `n` to a counter that has several writers.
    pub fn add_shared(&self, n: u64) {
        self.0.fetch_add(n, Relaxed);
    }

    /// Sets the counter to a total that another part of the shard keeps.
    #[inline]
    pub fn set_total(&self, total: u64) {
        self.0.store(total, Relaxed);
    }

    /// The count so far.
    #[inline]
    #[must_use]
    pub fn get(&self) -> u64 {
        self.0.load(Relaxed)
    }
}

/// A number that goes up and down. Only one thread may write it, unless all writers use `set_part`.
///
/// `set` is a release store and `get` an acquire load. So a reader that sees a value, such as the shard's phase, also
/// sees what the writer set before it. On x86 that ordering costs nothing.
#[derive(Debug, Default)]
pub struct Gauge(AtomicU64);

impl Gauge {
    /// Replaces the value. Only the owning shard calls this.
    #[inline]
    pub fn set(&self, value: u64) {
        self.0.store(value, Release);
    }

    /// Updates a gauge that is the sum of several writers' contributions. `part` holds this writer's previous
    /// contribution, and `value` replaces it.
    #[inline]
    pub fn set_part(&self, part: &mut u64, value: u64) {
        if *part != value {
            self.0.fetch_add(value.wrapping_sub(std::mem::replace(part, value)), Relaxed);
        }
    }

    /// Raises the value to `value` if that is more.
    #[inline]
    pub fn raise_to(&self, value: u64) {
        if value > self.0.load(Relaxed) {
            self.0.store(value, Relaxed);
        }
    }

    /// The current value.
    #[inline]
    #[must_use]
    pub fn get(&self) -> u64 {
        self.0.load(Acquire)
    }
}

/// The label values of a shard's labelled metrics, whose counters are stored in arrays in the same order. The caller
/// takes the names from the protocol's message definitions, so that this module does not depend on those definitions.
#[derive(Clone, Copy, Debug)]
pub struct MetricNames {
    /// Request kinds, in the order of their indices: `put`, `get`, …
    pub requests: &'static [&'static str],
    /// Reply codes, in the order of their indices; `ok` is one of them.
    pub replies: &'static [&'static str],
    /// The reasons for which a client's frame is rejected before it is handled as a request, in the order of their
    /// indices.
    pub refusals: &'static [&'static str],
}

/// One unlabelled value for `/metrics`.
#[derive(Clone, Copy, Debug)]
pub struct Sample {
    /// The metric's name without its prefix. The name ends in the unit.
    pub name: &'static str,
    /// The help text, one sentence.
    pub help: &'static str,
    /// Whether the metric is a counter, whose name gets the suffix `_total`.
    pub is_counter: bool,
    /// The current value.
    pub value: u64,
}

macro_rules! shard_metrics {
    ($( #[doc = $help:literal] $kind:ident $field:ident; )*) => {
        /// All metrics of one shard. The shard writes them, and the threads of the operator's HTTP port read them.
        #[derive(Debug)]
        pub struct ShardMetrics {
            shard: ShardId,
            names: MetricNames,
            phase: Gauge,
            /// The number of requests received, for each request kind, in the order of `MetricNames::requests`.
            pub requests: Box<[Counter]>,
            /// The number of replies sent, for each reply code, in the order of `MetricNames::replies`.
            pub replies: Box<[Counter]>,
            /// The number of clients' frames that were rejected before they were handled as requests, for each reason,
            /// in the order of `MetricNames::refusals`.
            pub refusals: Box<[Counter]>,
            /// The number of writes refused because of overload, for each [`Bottleneck`] (the resource that was
            /// exhausted).
            pub bottlenecks: [Counter; Bottleneck::ALL.len()],
            /// The time from a request's arrival until its reply is passed to the connection, by the index of the
            /// request kind.
            pub latency: Box<[LatencyHistogram]>,
            /// The latency histograms of requests for items, one for each stage in which a request can wait, such as a
            /// page read.
            pub timings: Timings,
            /// The oldest disk operation in flight.
            pub disk_io: DiskIo,
            /// The number of messages rejected on the peer port, for each reason, in the order of
            /// [`link_refusal_names`](crate::link::link_refusal_names).
            pub link_refusals: Box<[Counter]>,
            /// The number of this shard's handshakes that peers have rejected, for each reason, in the order of
            /// [`hello_refusal_names`](crate::link::hello_refusal_names).
            pub refused_by_peers: Box<[Counter]>,
            /// Counts of the responses to item requests, by table. Responses that redirect the client to another shard
            /// are not counted. The shard updates the counts with `try_lock`, so it never blocks.
            pub tables: Mutex<TableCounts>,
            /// The consumed units and stored bytes of each table, which the shard updates in the same way.
            pub usage: Mutex<TableUsage>,
            refusal_details: Mutex<RefusalDetails>,
            partitions: Mutex<Vec<PartitionStatus>>,
            risks: Mutex<Vec<RiskNote>>,
            nodes_down: Mutex<Vec<[u8; 16]>>,
            conditions: Mutex<Vec<ConditionNote>>,
            zones: Mutex<Option<ZonesStatus>>,
            heat: Mutex<Vec<TableHeat>>,
            jobs_json: Mutex<String>,
            /// The address of the HTTP port on which the node serves these metrics. It is unset at first, because that
            /// port opens after the shards have started.
            pub http_addr: std::sync::OnceLock<std::net::SocketAddr>,
            /// The revision of the access keys on each thread of the router in this node's process. `u64::MAX` stands
            /// for a thread without keys.
            pub access_revisions: std::sync::OnceLock<Vec<Arc<std::sync::atomic::AtomicU64>>>,
            unrestricted: Mutex<std::collections::BTreeMap<String, u64>>,
            definitions: Mutex<Arc<Definitions>>,
            leave: Mutex<LeaveNote>,
            moves: Mutex<Option<MovesStatus>>,
            copies: Mutex<Vec<CopyStatus>>,
            $( #[doc = $help] pub $field: $kind, )*
        }

        impl ShardMetrics {
            /// New metrics with all values zero, in phase [`ShardPhase::Starting`].
            #[must_use]
            pub fn new(shard: ShardId, names: MetricNames) -> ShardMetrics {
                ShardMetrics {
                    shard,
                    names,
                    phase: Gauge::default(),
                    requests: names.requests.iter().map(|_| Counter::default()).collect(),
                    replies: names.replies.iter().map(|_| Counter::default()).collect(),
                    refusals: names.refusals.iter().map(|_| Counter::default()).collect(),
                    bottlenecks: Default::default(),
                    latency: names.requests.iter().map(|_| Default::default()).collect(),
                    timings: Timings::default(),
                    disk_io: DiskIo::default(),
                    link_refusals: link_refusal_names().map(|_| Counter::default()).collect(),
                    refused_by_peers: hello_refusal_names().map(|_| Counter::default()).collect(),
                    tables: Mutex::default(),
                    usage: Mutex::default(),
                    refusal_details: Mutex::default(),
                    partitions: Mutex::new(Vec::new()),
                    risks: Mutex::new(Vec::new()),
                    nodes_down: Mutex::default(),
                    conditions: Mutex::default(),
                    zones: Mutex::default(),
                    heat: Mutex::default(),
                    jobs_json: Mutex::default(),
                    http_addr: Default::default(),
                    access_revisions: Default::default(),
                    unrestricted: Mutex::default(),
                    definitions: Mutex::default(),
                    leave: Mutex::default(),
                    moves: Mutex::default(),
                    copies: Mutex::default(),
                    $( $field: $kind::default(), )*
                }
            }

            /// Every unlabelled value, always in the same order.
            #[must_use]
            pub fn samples(&self) -> Vec<Sample> {
                vec![$( Sample {
                    name: stringify!($field),
                    help: $help.trim_ascii(),
                    is_counter: is_counter(stringify!($kind)),
                    value: self.$field.get(),
                }, )*]
            }
        }
    };
}

fn is_counter(kind: &str) -> bool {
    kind == "Counter"
}

shard_metrics! {
    /// Bytes received from clients.
    Counter received_bytes;
    /// Bytes sent to clients.
    Counter sent_bytes;
    /// Connections accepted since the start.
    Counter connections_accepted;
    /// Connections refused because the limit was reached.
    Counter connections_refused;
    /// Event loop turns in which a lease expired after a read, so that the read's response was replaced by an error.
    Counter turns_beyond_lease;
    /// Connections open now.
    Gauge connections_open;
    /// Connections that are paused because their clients do not read their responses.
    Gauge connections_paused;
    /// Members of replicated groups on this shard.
    Gauge members;
    /// Replicated groups that this shard leads and serves.
    Gauge groups_led;
    /// Groups that this shard leads with a valid lease, and that therefore serve strongly consistent reads.
    Gauge groups_leased;
    /// Members that follow a leader.
    Gauge members_following;
    /// Members that have no known leader.
    Gauge members_without_leader;
    /// Log replicas: members that keep a log but no data.
    Gauge members_log_only;
    /// Groups led here that have fewer than three current replicas, or cannot survive the loss of another member.
    Gauge groups_at_risk;
    /// Groups led here whose acknowledged writes may be in one zone only, in a cluster that has had three zones.
    Gauge groups_in_one_zone;
    /// Shards, possibly including this one, that this shard finds far slower than the others.
    Gauge shards_slow;
    /// Shards, possibly including this one, that this shard sees running but unable to follow their leaders.
    Gauge shards_stalled;
    /// 1 while the shard refuses applications, because it reaches neither the system group's leader nor most nodes.
    Gauge cut_off;
    /// Members that wait for a snapshot, because their peers have trimmed the entries that they need.
    Gauge members_awaiting_snapshot;
    /// The largest number of chosen but unapplied entries of any member.
    Gauge member_lag_slots_max;
    /// Splits of partitions led here.
    Counter partitions_divided;
    /// Partitions that this shard leads, and that are too large but cannot be split at the moment.
    Gauge partitions_undivided;
    /// Times that a member here became leader.
    Counter leads_won;
    /// Times that a member here stopped leading.
    Counter leads_lost;
    /// Messages for a group or member that this shard does not hold, or whose sending member is not on that peer.
    Counter messages_misdirected;
    /// Messages whose sending member is not on the peer that sent them.
    Counter messages_false_sender;
    /// Messages with a ballot below the promised one.
    Counter messages_stale_ballot;
    /// Liveness messages from an earlier incarnation or an expired epoch.
    Counter messages_stale_epoch;
    /// Messages that violate the replication protocol.
    Counter protocol_errors;
    /// Comparisons of the replicas of groups led here.
    Counter digests_compared;
    /// Comparisons that found replicas to differ.
    Counter digests_different;
    /// Groups led here whose replicas differ, with no way to tell which is correct.
    Gauge groups_undecided;
    /// Whether this shard leads the system group of a cluster that has, or had, an archive.
    Gauge archive_configured;
    /// Whether a request is waiting for `forebay dev` to start an archive on demand.
    Gauge archive_wanted;
    /// Whether this shard leads the system group, and session keys or OIDC issuers' keys need periodic renewal.
    Gauge access_upkeep_wanted;
    /// On the system group's leader: the tables that have or had indexes, a stream or TTL, and their derived tables.
    Gauge feature_tables;
    /// On the system group's leader: the regions that the cluster is paired with.
    Gauge paired_regions;
    /// Partitions led here that have a change queue.
    Gauge change_queues;
    /// On shard 0: the node's background jobs.
    Gauge jobs;
    /// On shard 0: the node's background jobs whose rate limit was raised because they have fallen behind.
    Gauge jobs_behind;
    /// On shard 0: the longest time for which one of the node's jobs has made no progress.
    Gauge job_stalled_seconds;
    /// On shard 0: the background services that have failed within the last hour.
    Gauge services_restarted;
    /// Partitions led here that have served transactions.
    Gauge transaction_partitions;
    /// Keys that transactions have locked in the partitions led here.
    Gauge transaction_locks;
    /// The age of the oldest transaction lock in the partitions led here; 0 without locks.
    Gauge transaction_oldest_lock_nanoseconds;
    /// Transaction steps and plain writes that were rejected because of a conflict with another transaction.
    Counter transaction_conflicts;
    /// How far the node's clock is from the cluster's time, which the shard uses instead; 0 if within a second.
    Gauge clock_error_nanoseconds;
    /// How far the cluster's time has jumped; 0 without a jump, and once a jump is undone or accepted.
    Gauge clock_jump_nanoseconds;
    /// The machine's boot time since 1970, ignoring a recent clock jump; 0 until the shard has checked its clock.
    Gauge clock_boot_time_microseconds;
    /// 1 while data expires by the time of the shutdown before a reboot, because no clock is synchronized.
    Gauge clock_from_last_boot;
    /// How far the timestamps of a partition that this shard leads are in the future; 0 up to two seconds.
    Gauge timestamps_ahead_nanoseconds;
    /// Members that have stopped because their log contradicts their leader's.
    Gauge members_contradicted;
    /// Members that stay inactive until peers have confirmed that this node's data is current.
    Gauge members_held_back;
    /// Groups with a member here that have no known leader able to serve strongly consistent requests.
    Gauge groups_leaderless;
    /// Since when a group has had no leader, on CLOCK_BOOTTIME; 0 if all have one.
    Gauge leaderless_since_boottime_nanoseconds;
    /// Since when the node has waited to join a cluster, on CLOCK_BOOTTIME; 0 once it has joined.
    Gauge clusterless_since_boottime_nanoseconds;
    /// When a peer last rejected this shard's handshake for a non-transient reason, on CLOCK_BOOTTIME.
    Gauge refused_by_peers_boottime_nanoseconds;
    /// Since when writes are rejected because the disk is full, on CLOCK_BOOTTIME; otherwise 0.
    Gauge puts_refused_since_boottime_nanoseconds;
    /// Since when connections are rejected because of the limit, on CLOCK_BOOTTIME; otherwise 0.
    Gauge connections_refused_since_boottime_nanoseconds;
    /// Since when no GAC server polls, on CLOCK_BOOTTIME; 0 if one does, none ever did, or no table has a limit.
    Gauge gac_lost_since_boottime_nanoseconds;
    /// Since when several routers cannot connect to the shard, on CLOCK_BOOTTIME; 0 while they can.
    Gauge unreachable_since_boottime_nanoseconds;
    /// WAL records that were still needed, and were rewritten at the WAL's head.
    Counter log_copied_records;
    /// Bytes that WAL compaction has written, which `log_written_bytes` includes.
    Counter log_compaction_written_bytes;
    /// Bytes that WAL compaction has read.
    Counter log_compaction_read_bytes;
    /// Peers to which a link is up.
    Gauge links_up;
    /// Peers to which this shard needs a link.
    Gauge link_peers;
    /// Peer links that completed their handshake.
    Counter links_established;
    /// Peer links that were established again after the first time.
    Counter link_reconnects;
    /// Links that were replaced by a newer connection from the same peer.
    Counter links_replaced;
    /// Connection attempts to peers.
    Counter link_dials;
    /// Connection attempts to peers that failed.
    Counter link_dials_failed;
    /// Peer connections whose handshake timed out.
    Counter link_greetings_timed_out;
    /// Connections without a handshake that were closed to admit newer ones.
    Counter link_strangers_evicted;
    /// Ranges of log entries that were sent only in part, because the queue to a peer was full.
    Counter link_ranges_cut;
    /// Links that timed out because nothing was received.
    Counter links_silent;
    /// Liveness and group messages sent to peers.
    Counter link_sent_messages;
    /// Liveness and group messages received from peers.
    Counter link_received_messages;
    /// Bytes sent to peers.
    Counter link_sent_bytes;
    /// Bytes received on peer connections, including unidentified ones.
    Counter link_received_bytes;
    /// Batches sent to peers.
    Counter link_sent_batches;
    /// Messages to peers that were dropped because the link was down or its queue was full.
    Counter link_dropped_messages;
    /// Replies that wait for log entries to be chosen and applied.
    Gauge pending_replies;
    /// Page reads in flight.
    Gauge waiting_page_reads;
    /// Reads waiting for a page.
    Gauge waiting_reads;
    /// Bytes appended to the WAL, including block padding.
    Counter log_written_bytes;
    /// Bytes of log entries, without padding.
    Counter log_entry_bytes;
    /// Batches appended to the WAL.
    Counter log_batches;
    /// Entries appended to the WAL.
    Counter log_entries;
    /// Batches written and not yet durable.
    Gauge log_batches_in_flight;
    /// Position up to which the WAL is durable.
    Gauge log_durable_lsn;
    /// WAL position of the next batch.
    Gauge log_next_lsn;
    /// Oldest WAL position that is still needed.
    Gauge log_oldest_lsn;
    /// Bytes that can still be appended to the WAL before a checkpoint must free space.
    Gauge log_free_bytes;
    /// Size of the WAL file.
    Gauge log_capacity_bytes;
    /// Pages found in the cache.
    Counter cache_hits;
    /// Pages that had to be read.
    Counter cache_misses;
    /// Pages evicted from the cache.
    Counter cache_evictions;
    /// Bytes of cached pages.
    Gauge cache_used_bytes;
    /// Bytes that the cache may use.
    Gauge cache_capacity_bytes;
    /// Bytes in the overlay generation that takes new writes.
    Gauge overlay_active_bytes;
    /// Bytes in the overlay generation that is being merged.
    Gauge overlay_frozen_bytes;
    /// Bytes that the overlay's two generations may use together.
    Gauge overlay_capacity_bytes;
    /// Capacity used by reads, in half units, as DynamoDB counts them.
    Counter consumed_read_half_units;
    /// Capacity used by writes, in units.
    Counter consumed_write_units;
    /// Bytes read by vector searches.
    Counter consumed_search_bytes;
    /// Result pages of vector searches that were delayed by their partition's limit on bytes searched.
    Counter searches_delayed;
    /// Reads throttled by their table's capacity.
    Counter reads_throttled;
    /// Writes throttled by their table's capacity.
    Counter writes_throttled;
    /// Writes that this shard refused because it was overloaded.
    Counter writes_shed;
    /// Retried writes that got the response of an earlier attempt, and were not executed again.
    Counter retries_recognised;
    /// Clients' writes that had to wait for free space in the WAL or in memory, or for a lagging index.
    Counter writes_stalled;
    /// Total time that stalled writes waited.
    Counter writes_stalled_nanoseconds;
    /// Writes that are stalled now.
    Gauge waiting_writes;
    /// Number of the last finished checkpoint.
    Gauge checkpoint_number;
    /// When the last checkpoint finished, in nanoseconds of CLOCK_BOOTTIME; 0 before the first.
    Gauge checkpoint_finished_boottime_nanoseconds;
    /// Duration of the last checkpoint.
    Gauge checkpoint_duration_microseconds;
    /// Pages written by checkpoints.
    Counter checkpoint_written_pages;
    /// Bytes written by checkpoints.
    Counter checkpoint_written_bytes;
    /// Bytes written as B-tree leaf pages that hold items.
    Counter pages_leaf_written_bytes;
    /// Bytes written as interior pages.
    Counter pages_interior_written_bytes;
    /// Bytes written as B-tree leaves that hold change logs or other internal rows, instead of items.
    Counter pages_change_log_written_bytes;
    /// Bytes written as extents of large items and rows.
    Counter pages_extent_written_bytes;
    /// Bytes read as B-tree leaf pages that hold items, excluding the scrubber's reads.
    Counter pages_leaf_read_bytes;
    /// Bytes read as B-tree interior pages, excluding the scrubber's reads.
    Counter pages_interior_read_bytes;
    /// Bytes read as B-tree leaves that hold change logs or other internal rows, excluding the scrubber's reads.
    Counter pages_change_log_read_bytes;
    /// Bytes read as extents of large items and rows, excluding the scrubber's reads.
    Counter pages_extent_read_bytes;
    /// Size of the pages file.
    Gauge pages_file_bytes;
    /// Bytes of the pages that the current B-trees use, excluding freed pages that await reuse.
    Gauge pages_live_bytes;
    /// Bytes of the items of deleted tables and moved replicas whose pages have yet to be freed.
    Gauge pages_dropped_bytes;
    /// Unused blocks in the pages file.
    Gauge pages_free_blocks;
    /// Bytes of the pages file that were released to the file system.
    Gauge pages_returned_bytes;
    /// Bytes of pages that were moved so that their space can be released.
    Counter pages_moved_bytes;
    /// Free bytes on the shard's drive, which it shares with the other shards there; 0 if unknown.
    Gauge disk_available_bytes;
    /// Size of the file system on the shard's drive, without its reserved blocks; 0 if unknown.
    Gauge disk_size_bytes;
    /// Since when the shard has run without its drive; 0 if it has one.
    Gauge drive_failed_since_boottime_nanoseconds;
    /// When the oldest disk operation began, if it has been in flight for over 10 s; otherwise 0.
    Gauge disk_hung_since_boottime_nanoseconds;
    /// WAL bytes replayed by recovery so far.
    Gauge recovery_replayed_bytes;
    /// WAL bytes that recovery has to replay.
    Gauge recovery_total_bytes;
    /// Entries applied by recovery.
    Gauge recovery_applied_entries;
    /// Duration of the last recovery.
    Gauge recovery_duration_microseconds;
    /// Page reads that failed or returned a corrupt page, plus the corrupt pages that the scrubber found.
    Counter damage_found;
    /// Corrupt pages of replicas, each confirmed by a second read.
    Counter damage_pages_found;
    /// Corrupt pages that were repaired from another replica.
    Counter damage_pages_repaired;
    /// Replicas with corrupt data that are not repaired yet.
    Gauge damage_members;
    /// Corrupt ranges of the WAL that were still needed, since the start.
    Counter damage_log_ranges;
    /// Members that were lost with a corrupt WAL, and are not replaced yet.
    Gauge damage_members_lost;
    /// Pages that the scrubber has read from disk and found intact.
    Counter scrub_pages;
    /// Corrupt pages that the scrubber found, each confirmed by a second read.
    Counter scrub_damaged_pages;
    /// Complete passes of the scrubber over all trees.
    Counter scrub_passes;
    /// When the scrubber last completed a pass, on CLOCK_BOOTTIME; 0 before the first.
    Gauge scrub_passed_boottime_nanoseconds;
    /// Snapshots installed on members here.
    Counter snapshots_installed;
    /// Incoming snapshots that were abandoned.
    Counter snapshots_given_up;
    /// Bytes of keys and items that this shard has read to send snapshots to members on other shards.
    Counter snapshot_served_bytes;
    /// Bytes of keys and items received for the current snapshot; 0 without one.
    Gauge snapshot_arrived_bytes;
    /// System calls that entered the shard's io_uring.
    Counter ring_enters;
    /// Operations submitted to the shard's io_uring.
    Counter ring_submissions;
    /// Completions taken from the shard's io_uring.
    Counter ring_completions;
    /// Times that a multishot receive ran out of buffers.
    Counter ring_buffer_shortages;
    /// Turns of the event loop.
    Counter turns;
    /// Longest turn of the event loop.
    Gauge turn_max_microseconds;
    /// Longest turn of the event loop in the last one to two minutes.
    Gauge turn_recent_max_microseconds;
    /// Sealed WAL segments that background verification has found intact.
    Counter maintenance_verified_segments;
    /// Sealed WAL segments that background verification has found corrupt.
    Counter maintenance_damage_found;
    /// WAL bytes that background verification has checked.
    Counter maintenance_verified_bytes;
}

impl ShardMetrics {
    /// The shard's number on its node.
    #[must_use]
    pub fn shard(&self) -> ShardId {
        self.shard
    }

    /// The label names for the indices of `requests`, `replies` and `refusals`.
    #[must_use]
    pub fn names(&self) -> MetricNames {
        self.names
    }

    /// Counts one reply, and records its request's latency. `request` is the index of the request kind, and `code` is
    /// the index of the reply code.
    #[inline]
    pub fn replied(&self, request: usize, code: usize, latency_nanos: u64) {
        self.replies[code].add(1);
        self.latency[request].record(latency_nanos);
    }

    /// Publishes the shard's lifecycle phase.
    pub fn set_phase(&self, phase: ShardPhase) {
        self.phase.set(phase as u64);
    }

    /// The shard's lifecycle phase.
    #[must_use]
    pub fn phase(&self) -> ShardPhase {
        ShardPhase::from_index(self.phase.get())
    }

    /// Publishes the shard's partitions for `/status`, and returns the previous list so that its memory can be reused.
    /// Never blocks: while a reader holds the lock, the argument is returned as the error, and the shard tries again
    /// later. The shard calls this after a checkpoint or once a second, not for each request.
    pub fn publish_partitions(
        &self,
        partitions: Vec<PartitionStatus>,
    ) -> Result<Vec<PartitionStatus>, Vec<PartitionStatus>> {
        match self.partitions.try_lock() {
            Ok(mut held) => Ok(std::mem::replace(&mut *held, partitions)),
            Err(TryLockError::Poisoned(poisoned)) => {
                Ok(std::mem::replace(&mut *poisoned.into_inner(), partitions))
            }
            Err(TryLockError::WouldBlock) => Err(partitions),
        }
    }

    /// Returns counts of rejections, each with a name. The peer messages that this shard has rejected are counted under
    /// the name of the reason. One further count is the total of this shard's handshakes that peers have rejected,
    /// leaving out the reasons that occur in normal operation.
    pub fn refused(&self) -> impl Iterator<Item = (&'static str, u64)> + '_ {
        let links = link_refusal_names().zip(self.link_refusals.iter().map(Counter::get));
        let by_peers = self.refused_by_peers_for().map(|(_, count)| count).sum();
        let false_senders = self.messages_false_sender.get();
        links.chain([
            ("misdirected", self.messages_misdirected.get().saturating_sub(false_senders)),
            ("false_sender", false_senders),
            ("stale_ballot", self.messages_stale_ballot.get()),
            ("stale_epoch", self.messages_stale_epoch.get()),
            ("protocol_error", self.protocol_errors.get()),
            (REFUSED_BY_PEER, by_peers),
        ])
    }

    /// The counts of this shard's handshakes that peers have rejected, by reason. Reasons that occur in normal
    /// operation, such as two shards dialing each other at once, are left out.
    pub fn refused_by_peers_for(&self) -> impl Iterator<Item = (HelloRefusal, u64)> + '_ {
        let all = HelloRefusal::ALL.iter().zip(&self.refused_by_peers);
        let all = all.filter(|(reason, _)| !reason.is_ordinary());
        all.map(|(reason, counter)| (*reason, counter.get()))
    }

    /// Publishes the texts in `words`, each of which describes a recent rejected peer message, for the log. The texts
    /// are moved out of `words`. Never blocks: while a reader holds the lock, the texts stay in `words` for the next
    /// call.
    pub fn publish_refusals(&self, words: &mut RefusalDetails) {
        if !words.is_empty()
            && let Ok(mut held) = self.refusal_details.try_lock()
        {
            held.append(words);
        }
    }

    pub(crate) fn take_refusal_details(&self, name: &str) -> Option<String> {
        self.refusal_details.lock().unwrap_or_else(PoisonError::into_inner).take(name)
    }

    /// Stores the status of the node's background jobs, in JSON, so that the shard can return it to an admin command.
    /// The call can block, so it must not be made on a shard's thread.
    pub fn publish_jobs(&self, json: String) {
        *self.jobs_json.lock().unwrap_or_else(PoisonError::into_inner) = json;
    }

    /// The status of the node's background jobs, in JSON. None while another thread holds the lock to update it.
    pub fn published_jobs(&self) -> Option<String> {
        self.jobs_json.try_lock().ok().map(|json| json.clone())
    }

    /// Stores the node's copy of the table definitions, so that the shard can return it to a recovery command. The call
    /// can block, so it must not be made on a shard's thread.
    pub fn publish_definitions(&self, definitions: Definitions) {
        *self.definitions.lock().unwrap_or_else(PoisonError::into_inner) = Arc::new(definitions);
    }

    /// The node's copy of the table definitions. None while another thread holds the lock to update it.
    pub fn published_definitions(&self) -> Option<Arc<Definitions>> {
        self.definitions.try_lock().ok().map(|it| Arc::clone(&it))
    }

    /// Publishes the tables' traffic in the last second. Never blocks: skips the update while a reader holds the lock.
    pub fn publish_heat(&self, heat: Vec<TableHeat>) {
        if let Ok(mut held) = self.heat.try_lock() {
            *held = heat;
        }
    }

    /// The tables' traffic, as last published.
    #[must_use]
    pub fn heat(&self) -> Vec<TableHeat> {
        self.heat.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    /// Publishes the status of replica moves. `moves` is None unless this shard leads the system group. Never blocks:
    /// skips the update while a reader holds the lock.
    pub fn publish_moves(&self, moves: Option<MovesStatus>) {
        if let Ok(mut held) = self.moves.try_lock() {
            *held = moves;
        }
    }

    /// The status of the replica moves between shards, as last published. None unless this shard led the system group
    /// at that time.
    #[must_use]
    pub fn moves(&self) -> Option<MovesStatus> {
        self.moves.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    /// Publishes the snapshot transfers that this shard receives or waits for. Never blocks.
    pub fn publish_copies(&self, copies: Vec<CopyStatus>) {
        if let Ok(mut held) = self.copies.try_lock() {
            *held = copies;
        }
    }

    /// The snapshot transfers, as last published.
    #[must_use]
    pub fn copies(&self) -> Vec<CopyStatus> {
        self.copies.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    /// The partitions as last published.
    #[must_use]
    pub fn partitions(&self) -> Vec<PartitionStatus> {
        self.partitions.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }
}

#[cfg(test)]
mod tests;
