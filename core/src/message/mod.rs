//! The wire messages of the native protocol: rkyv archives that are read in place.
//!
//! A message travels in a frame (`forebay-net`'s `frame` module defines that format), whose header
//! gives the message's [`Kind`] and version. rkyv layouts cannot evolve, so never edit a struct
//! here: add a new version of its kind beside the old one. What is not specific to one kind, such
//! as a budget or an error's cause, belongs in the frame's [`Envelope`].
//!
//! ```text
//!   client ── PutRequest ──►  shard port of the partition's leader
//!          ◄─ WriteReply or ErrorReply ──
//!                            a shard whose member does not lead the partition's group
//!          ◄─ NotLeaderReply ── names the leader, or says that none is known
//! ```
//!
//! [`peer`] has the messages between shards, which have their own kinds. Routers look up routes on
//! MemDS servers with a [`LookupRequest`]. MemDS servers ask shards which groups they lead with a
//! [`RoutesRequest`]. GAC servers grant capacity to shards with a [`GrantsRequest`].
//!
//! Senders borrow what they send: a `&[u8]` is archived without an intermediate copy. Receivers
//! validate the bytes, and then use the `Archived…` types on them.

mod budget;
mod change;
mod consumed;
mod delivery;
mod envelope;
mod error;
mod eventual;
mod feed;
mod grants;
mod lists;
mod lookup;
pub mod peer;
mod reply;
mod request;
mod restore;
mod routes;
mod settings;
mod survey;
pub mod transact;

pub use budget::{PageBudget, PageContent};
pub use change::{
    ArchivedCatalogRequest, ArchivedChangeReply, ArchivedChangeRequest, ArchivedGlobalRequest,
    ArchivedPartitionRequest, CatalogRequest, ChangeReply, ChangeRequest, GlobalRequest,
    PartitionQueue, PartitionRequest,
};
pub use consumed::{IndexUnits, StepIndexUnits};
pub use delivery::{JournalCursor, JournalPage, LogRead, ReadOutcome};
pub use envelope::{Envelope, OwnedEnvelope, Report, Tag};
pub use error::{
    ArchivedErrorReply, ArchivedNotLeaderReply, ErrorCause, ErrorCode, ErrorDetail, ErrorReply,
    ExceededLimit, HasCause, NotLeaderReply, TABLES_LOADING, UNDECODABLE,
};
pub use eventual::{
    ArchivedEventual, ArchivedLag, ArchivedLagging, EVENTUAL_VERSION, Eventual, Lag, Lagging,
    append_with_staleness_max,
};
pub use feed::{
    ArchivedFeedReply, ArchivedFeedRequest, FeedCommand, FeedReply, FeedRequest, PartitionFeed,
};
pub use grants::{
    ArchivedGrantsReply, ArchivedGrantsRequest, GrantEntry, GrantsReply, GrantsRequest, ReportEntry,
};
pub use lists::{list_feeds, list_queues};
pub use lookup::{
    AnswerState, ArchivedLookupReply, ArchivedLookupRequest, ArchivedQuestion, ArchivedRouteAnswer,
    LookupReply, LookupRequest, Question, RouteAnswer,
};
pub use reply::{
    AdminReply, ArchivedAdminReply, ArchivedBatchGetReply, ArchivedBatchWriteReply,
    ArchivedDescribeNodeReply, ArchivedGetReply, ArchivedIdentityReply, ArchivedListTablesReply,
    ArchivedPageReply, ArchivedShardAddress, ArchivedTableReply, ArchivedWriteReply, BatchGetReply,
    BatchWriteReply, DescribeNodeReply, GetReply, IdentityReply, ListTablesReply, PageReply,
    ShardAddress, TableReply, WriteReply,
};
pub use request::{
    AdminRequest, ArchivedAdminRequest, ArchivedBatchGetRequest, ArchivedBatchOperation,
    ArchivedBatchWriteRequest, ArchivedCreateTableRequest, ArchivedDeleteRequest,
    ArchivedDeleteTableRequest, ArchivedDescribeNodeRequest, ArchivedDescribeTableRequest,
    ArchivedGetRequest, ArchivedListTablesRequest, ArchivedPutRequest, ArchivedQueryRequest,
    ArchivedReturnValues, ArchivedScanRequest, ArchivedUpdateRequest, BatchGetRequest,
    BatchOperation, BatchWriteRequest, CreateTableRequest, DeleteRequest, DeleteTableRequest,
    DescribeNodeRequest, DescribeTableRequest, GetRequest, ListTablesRequest, PutRequest,
    QueryRequest, ReturnValues, ScanRequest, UpdateRequest,
};
pub use restore::{ArchivedRestoreRequest, RestoreRequest, item_digest};
pub use routes::{
    ArchivedRouteChange, ArchivedRoutesReply, ArchivedRoutesRequest, ArchivedShardPlace,
    RouteChange, RoutesReply, RoutesRequest, ShardPlace, entry_digest,
};
pub use settings::{
    ArchivedConfigureTableRequest, ArchivedConfigureTarget, ArchivedDescribeSettingsRequest,
    ArchivedReplicaAction, ArchivedSettingsReply, ConfigureTableRequest, ConfigureTarget,
    DescribeSettingsRequest, ReplicaAction, SettingsReply,
};
pub use survey::{IDLE_MARGIN_MICROS, Standing, Survey, SurveyScope, survey_feeds};

use transact::{TransactReply, TransactRequest};

crate::listed_enum! {
    /// What a frame carries. The numbers are the wire's; they are never reused.
    #[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
    #[repr(u16)]
    pub enum Kind {
        /// [`PutRequest`]
        Put = 1,
        /// [`GetRequest`]
        Get = 2,
        /// [`DeleteRequest`]
        Delete = 3,
        /// [`UpdateRequest`]
        Update = 4,
        /// [`QueryRequest`]
        Query = 5,
        /// [`ScanRequest`]
        Scan = 6,
        /// [`BatchGetRequest`]
        BatchGet = 7,
        /// [`BatchWriteRequest`]
        BatchWrite = 8,
        /// [`CreateTableRequest`]
        CreateTable = 9,
        /// [`DescribeTableRequest`]
        DescribeTable = 10,
        /// [`ListTablesRequest`]
        ListTables = 11,
        /// [`DeleteTableRequest`]
        DeleteTable = 12,
        /// [`DescribeNodeRequest`]
        DescribeNode = 13,
        /// [`AdminRequest`]
        Admin = 14,
        /// [`LookupRequest`]
        Lookup = 15,
        /// [`RoutesRequest`]
        Routes = 16,
        /// [`GrantsRequest`]
        Grants = 17,
        /// [`DescribeSettingsRequest`]
        DescribeSettings = 18,
        /// [`ConfigureTableRequest`]
        ConfigureTable = 19,
        /// [`FeedRequest`]
        Feed = 20,
        /// [`RestoreRequest`]
        Restore = 21,
        /// [`ChangeRequest`]
        Change = 22,
        /// [`transact::TransactRequest`]
        Transact = 23,
        /// [`WriteReply`]
        WriteReply = 0x8001,
        /// [`GetReply`]
        GetReply = 0x8002,
        /// [`PageReply`]
        PageReply = 0x8005,
        /// [`BatchGetReply`]
        BatchGetReply = 0x8007,
        /// [`BatchWriteReply`]
        BatchWriteReply = 0x8008,
        /// [`TableReply`]
        TableReply = 0x8009,
        /// [`ListTablesReply`]
        ListTablesReply = 0x800b,
        /// [`DescribeNodeReply`]
        DescribeNodeReply = 0x800d,
        /// [`AdminReply`]
        AdminReply = 0x800e,
        /// [`LookupReply`]
        LookupReply = 0x800f,
        /// [`RoutesReply`]
        RoutesReply = 0x8010,
        /// [`GrantsReply`]
        GrantsReply = 0x8011,
        /// [`SettingsReply`]
        SettingsReply = 0x8012,
        /// [`FeedReply`]
        FeedReply = 0x8014,
        /// [`ChangeReply`]
        ChangeReply = 0x8016,
        /// [`transact::TransactReply`]
        TransactReply = 0x8017,
        /// [`NotLeaderReply`]
        NotLeaderReply = 0xfffe,
        /// [`ErrorReply`]
        ErrorReply = 0xffff,
    }
}

impl Kind {
    /// The kind with this number, if there is one.
    #[must_use]
    pub fn from_wire(number: u16) -> Option<Kind> {
        Kind::ALL.into_iter().find(|kind| *kind as u16 == number)
    }

    /// Whether a client may send it to a shard.
    #[must_use]
    pub fn is_request(self) -> bool {
        Kind::is_request_number(self as u16)
    }

    #[inline]
    fn is_request_number(number: u16) -> bool {
        number < 0x8000
    }

    /// Whether it is a request whose reply can report the [consumed capacity](Report::Table).
    #[inline]
    #[must_use]
    pub fn reports_consumed(self) -> bool {
        matches!(self, Kind::Put | Kind::Delete | Kind::Update | Kind::BatchWrite) || self.is_read()
    }

    /// Whether this binary reads a request of this kind in the layout with this version.
    #[inline]
    #[must_use]
    pub fn has_layout(self, version: u16) -> bool {
        version == version_of(self) || version == EVENTUAL_VERSION && self.is_read()
    }

    /// The error message of a `receiver` for a request whose version or envelope does not suit this kind.
    #[must_use]
    pub fn unsupported(self, version: u16, receiver: &str) -> String {
        match self.has_layout(version) {
            true => format!("this {receiver} does not accept {self:?} with this envelope"),
            false => format!("{self:?} version {version} is not supported by this {receiver}"),
        }
    }

    #[inline]
    fn is_read(self) -> bool {
        matches!(self, Kind::Get | Kind::BatchGet | Kind::Query | Kind::Scan)
    }

    /// Whether it is a request about tables, which the system group's leader answers.
    #[must_use]
    pub fn is_about_tables(self) -> bool {
        matches!(
            self,
            Kind::CreateTable
                | Kind::DescribeTable
                | Kind::ListTables
                | Kind::DeleteTable
                | Kind::DescribeSettings
                | Kind::ConfigureTable
        )
    }
}

/// A message with its kind and the version of its layout.
pub trait Message {
    /// What the frame header says.
    const KIND: Kind;
    /// The layout's version.
    const VERSION: u16;
}

macro_rules! messages {
    ($($name:ident $(<$life:lifetime>)? => $kind:ident v $version:literal;)*) => {
        $(impl $(<$life>)? Message for $name $(<$life>)? {
            const KIND: Kind = Kind::$kind;
            const VERSION: u16 = $version;
        })*
    };
}

/// Second versions, which wrap the first.
macro_rules! wrapped {
    ($($outer:ident of $inner:ident => $kind:ident;)*) => {
        $(impl<'a> Message for $outer<$inner<'a>> {
            const KIND: Kind = Kind::$kind;
            const VERSION: u16 = EVENTUAL_VERSION;
        })*
    };
}

messages! {
    PutRequest<'a> => Put v 1;
    GetRequest<'a> => Get v 1;
    DeleteRequest<'a> => Delete v 1;
    UpdateRequest<'a> => Update v 1;
    QueryRequest<'a> => Query v 1;
    ScanRequest<'a> => Scan v 1;
    BatchGetRequest<'a> => BatchGet v 1;
    BatchWriteRequest<'a> => BatchWrite v 1;
    CreateTableRequest<'a> => CreateTable v 1;
    DescribeTableRequest<'a> => DescribeTable v 1;
    ListTablesRequest<'a> => ListTables v 1;
    DeleteTableRequest<'a> => DeleteTable v 1;
    DescribeNodeRequest => DescribeNode v 1;
    AdminRequest<'a> => Admin v 1;
    LookupRequest<'a> => Lookup v 1;
    RoutesRequest => Routes v 1;
    GrantsRequest => Grants v 1;
    DescribeSettingsRequest<'a> => DescribeSettings v 1;
    ConfigureTableRequest<'a> => ConfigureTable v 1;
    FeedRequest => Feed v 1;
    RestoreRequest<'a> => Restore v 1;
    WriteReply<'a> => WriteReply v 1;
    GetReply<'a> => GetReply v 1;
    PageReply<'a> => PageReply v 1;
    BatchGetReply<'a> => BatchGetReply v 1;
    BatchWriteReply => BatchWriteReply v 1;
    TableReply<'a> => TableReply v 1;
    ListTablesReply => ListTablesReply v 1;
    DescribeNodeReply => DescribeNodeReply v 1;
    IdentityReply => DescribeNodeReply v 2;
    AdminReply<'a> => AdminReply v 1;
    LookupReply<'a> => LookupReply v 1;
    RoutesReply<'a> => RoutesReply v 1;
    GrantsReply => GrantsReply v 1;
    SettingsReply<'a> => SettingsReply v 1;
    FeedReply => FeedReply v 1;
    ChangeRequest => Change v 1;
    ChangeReply => ChangeReply v 1;
    TransactRequest => Transact v 1;
    TransactReply => TransactReply v 1;
    NotLeaderReply => NotLeaderReply v 1;
    ErrorReply<'a> => ErrorReply v 1;
}

wrapped! {
    Eventual of GetRequest => Get;
    Eventual of QueryRequest => Query;
    Eventual of ScanRequest => Scan;
    Eventual of BatchGetRequest => BatchGet;
    Lagging of GetReply => GetReply;
    Lagging of PageReply => PageReply;
    Lagging of BatchGetReply => BatchGetReply;
}

/// The version of a kind's plain layout.
#[must_use]
pub fn version_of(_kind: Kind) -> u16 {
    1
}
