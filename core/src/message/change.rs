//! Requests about [change queues](crate::changes) and [derived tables](crate::derived), from pumps and the coordinator.
//! They need a node's or an operator's certificate, and every one may be repeated.

use rkyv::{Archive, Deserialize, Serialize};

use super::{JournalCursor, LogRead};

/// The reply is a [`ChangeReply`].
#[derive(Clone, Debug, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub enum ChangeRequest {
    /// To the system group's leader.
    Catalog(CatalogRequest),
    /// Lists the partitions that the shard leads: of these tables, or with none, all that have a queue.
    /// It fails if they do not fit in a frame.
    List {
        /// Table ids, ascending.
        tables: Vec<u64>,
    },
    /// Rejected. Earlier releases sent it, and only to their own node. It keeps the others' encoding.
    Watch,
    /// To the leader of this group.
    Partition(u64, PartitionRequest),
    /// One page of a [`ChangeRequest::List`]; see [`list_queues`](super::list_queues).
    ListFrom {
        /// Table ids, ascending.
        tables: Vec<u64>,
        /// The lowest group id of the page.
        from: u64,
    },
    /// Waits a moment for changes of the queues that the shard leads, and lists those whose status has changed. Its
    /// [page](super::JournalPage) names the groups with new records, and those that have left. A pump sends it only to
    /// its own node, at any cluster version.
    Follow(JournalCursor),
    /// Reads the same journal without waiting. The page names the tables.
    ChangedTables(JournalCursor),
    /// Acknowledges records, and reads the next applied ones (**Rule (applied records)**) into
    /// [`ChangeReply::records`]. The first of [`ChangeReply::definitions`] has the [outcomes](super::ReadOutcome) of
    /// the first of these, in JSON. A pump sends it only to its own node.
    Read(Vec<LogRead>),
}

/// See [`ChangeRequest::Catalog`].
#[derive(Clone, Debug, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub enum CatalogRequest {
    /// Reads [`ChangeReply::definitions`]: the active, open tables that have or had features, and the active derived
    /// tables. They reflect only chosen entries.
    Read {
        /// If this is the current [`ChangeReply::generation`], the reply has no definitions. 0 never is.
        known: u64,
        /// The page starts after this table id.
        after: u64,
    },
    /// Stores what [`FeatureState::report`](crate::table::FeatureState::report) makes of it.
    Report {
        /// The base table's id.
        table: u64,
        /// A [`Progress`](crate::table::Progress), in JSON.
        progress: String,
    },
    /// See [`FeatureState::rebuild`](crate::table::FeatureState::rebuild).
    Rebuild {
        /// The base table's id.
        table: u64,
        /// The index's name; None for all.
        index: Option<String>,
    },
    /// Sets [`ChangeReply::count`] to 1 until the table's deletion is complete. For table 0, [`ChangeReply::records`]
    /// names the paired regions that have not greeted this leader.
    Exists {
        /// Its id.
        table: u64,
    },
    /// Changes a table's replicas.
    ChangeReplicas {
        /// The table's id.
        table: u64,
        /// A [`ReplicaChange`](crate::global::ReplicaChange), in JSON.
        change: String,
    },
    /// From another region: merges its greeting into the table of this name, or creates that table if the greeting asks
    /// for it. The first of [`ChangeReply::definitions`] is the greeting in response.
    Greet {
        /// The recipient's region.
        to: String,
        /// The sender's table, as in [`ChangeReply::definitions`].
        definition: Vec<u8>,
    },
    /// Like [`CatalogRequest::Read`] for the tables that have changed, and waits a moment for one. Its
    /// [page](super::JournalPage) names those that are gone. The coordinator sends it only to its own node.
    Follow(JournalCursor),
}

/// See [`ChangeRequest::Partition`].
#[derive(Clone, Debug, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub enum PartitionRequest {
    /// Logs a [`Config`](crate::changes::Config), in JSON, if it is news.
    Configure(String),
    /// Like [`ChangeRequest::Read`], for all consumers of one partition together.
    Read {
        /// The position and the timestamp up to which the derived tables now have the records.
        delivered: Option<(u64, u64)>,
    },
    /// Logs the time, so that the watermark moves.
    Tick,
    /// Reads the next applied rows, as of [`ChangeReply::version`].
    Slice {
        /// The slice starts after this key.
        after: Vec<u8>,
    },
    /// Reads the applied rows with the first of these keys, as of [`ChangeReply::version`]. An absent one is empty.
    Fetch {
        /// Encoded keys.
        keys: Vec<Vec<u8>>,
    },
    /// Logs how far a backfill is.
    Backfilled {
        /// The backfill's. The request does nothing if another is under way.
        revision: u64,
        /// None: to the end.
        up_to: Option<Vec<u8>>,
    },
    /// Stores the first of these rows in a derived table, in order, each unless a newer one is there.
    Apply {
        /// Encoded keys and [rows](crate::derived::Row).
        rows: Vec<(Vec<u8>, Vec<u8>)>,
    },
    /// Takes the next step of the partition's [sweep](crate::sweep). [`ChangeReply::version`] has the bytes that it has
    /// read. Only the leader's own node sends it.
    Sweep {
        /// Unused: the leader keeps the cursor.
        after: Vec<u8>,
        /// The time by most nodes' clocks. The leader takes its own if that is earlier (**Rule (checked clock)**).
        now_micros: u64,
    },
    /// Of a global table. The box keeps the other requests' encoding.
    Global(Box<GlobalRequest>),
    /// A [`CheckRequest`](crate::changes::check::CheckRequest), in JSON.
    Check(String),
    /// Like [`PartitionRequest::Apply`], for a backfill's rows, which yield to other writes.
    Fill {
        /// Encoded keys and [rows](crate::derived::Row).
        rows: Vec<(Vec<u8>, Vec<u8>)>,
    },
}

/// See [`PartitionRequest::Global`].
#[derive(Clone, Debug, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub enum GlobalRequest {
    /// Reads this region's own writes from the next applied records into [`ChangeReply::rows`], for a peer. The last
    /// record's position is [`ChangeReply::count`], 0 if there is none, and its timestamp [`ChangeReply::version`].
    Ship {
        /// The id of the peer's table.
        peer: u64,
        /// The position and the timestamp up to which the peer now has the records.
        delivered: Option<(u64, u64)>,
        /// The records up to this position are on their way.
        after: u64,
    },
    /// Notes how far a [copy](crate::global::Regions::copy) is.
    Copied {
        /// The id of the peer's table.
        peer: u64,
        /// The request does nothing if another copy is under way.
        copy: u64,
        /// None: to the end.
        up_to: Option<Vec<u8>>,
    },
    /// From another region: like [`PartitionRequest::Apply`], with [versioned values](crate::global::Versioned).
    Replicate {
        /// The id of the sender's table.
        peer: u64,
        /// Encoded keys and values.
        rows: Vec<(Vec<u8>, Vec<u8>)>,
    },
    /// Like [`PartitionRequest::Slice`], with a 128-bit hash in place of each item. [`ChangeReply::count`] is the bytes
    /// that were read.
    Hashes {
        /// The slice starts after this key.
        after: Vec<u8>,
    },
    /// Reads a slice like [`GlobalRequest::Hashes`], but returns only the sum of the rows' digests for each of some
    /// adjacent key ranges, in [`ChangeReply::records`].
    Sums {
        /// The slice starts after this key.
        after: Vec<u8>,
        /// Each range's last key, ascending.
        ends: Vec<Vec<u8>>,
    },
}

/// The reply to every [`ChangeRequest`].
#[derive(Clone, Debug, Default, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub struct ChangeReply {
    /// The shard's wall clock, in microseconds since 1970.
    pub now_micros: u64,
    /// Of a catalog read: items with a table's record and settings, by ascending id, up to about 1 MB.
    pub definitions: Vec<Vec<u8>>,
    /// Of a catalog read: the last id, if another page follows.
    pub last_table: Option<u64>,
    /// Of a catalog read: it changes with the definitions, and with the leader. Otherwise it rises with each response.
    pub generation: u64,
    /// The listed partitions, or the one that was addressed.
    pub partitions: Vec<PartitionQueue>,
    /// Of a read: [records](crate::changes::Record).
    pub records: Vec<Vec<u8>>,
    /// Of a slice or a fetch: keys and values.
    pub rows: Vec<(Vec<u8>, Vec<u8>)>,
    /// Of a slice or a fetch: the timestamp of the queue's last applied record. Every change that the rows lack is
    /// newer (**Rule (repeated delivery)**). Of an apply: the retry delay in microseconds, if a throttle has ended it.
    pub version: u64,
    /// Of a slice or a sweep: the key after which the next one starts; None at the partition's end.
    pub next: Option<Vec<u8>>,
    /// The rows that an apply has dealt with, or the items that a sweep has expired. See also [`CatalogRequest::Exists`].
    /// Of a list: where the next page starts, or 0. Of a slice: 1 if the cluster takes [`PartitionRequest::Fill`].
    pub count: u64,
}

impl ChangeReply {
    /// Reads a frame's payload. This is not generic, because a crate that is optimised for size would compile rkyv's
    /// deserializer into a loop over each byte.
    #[must_use]
    pub fn decode(payload: &[u8]) -> Option<ChangeReply> {
        rkyv::from_bytes::<_, rkyv::rancor::Failure>(payload).ok()
    }
}

/// A partition, as its leader reports it.
#[derive(Clone, Debug, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub struct PartitionQueue {
    /// Its table's id.
    pub table: u64,
    /// Its table's name.
    pub table_name: String,
    /// Its group.
    pub group: u64,
    /// Its first key.
    pub first: Vec<u8>,
    /// The first key after it.
    pub end: Option<Vec<u8>>,
    /// A [`QueueStatus`](crate::changes::QueueStatus) in JSON; None if it has no configuration, and in response
    /// to [`PartitionRequest::Apply`].
    pub status: Option<String>,
    /// It is a split's child that waits for its configuration. Any other partition without one is new to the
    /// coordinator, or has lost it to `forebay recover` (**Rule (recovered runs)**).
    pub is_heir: bool,
}
