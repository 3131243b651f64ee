//! The operations. Each module parses and validates its requests, and holds the state machines that run them.

mod absent_features;
mod archive_call;
mod backups;
mod batch;
mod batch_get;
mod batch_statements;
mod batch_write;
mod billing;
mod capacity;
mod clauses;
mod collection_metrics;
mod continuous_backups;
mod create_table;
mod encryption;
mod execute_statement;
mod index_definition;
mod index_read;
mod item;
pub(crate) mod key;
mod names;
mod needs;
mod own_replica;
mod page;
mod page_request;
mod policy_document;
mod replicas;
mod resource_policy;
mod restore;
mod search_vectors;
mod statement;
mod stream_barrier;
mod stream_describe;
mod stream_expiry;
mod stream_iterator;
mod stream_list;
mod stream_names;
mod stream_records;
mod stream_table;
mod table;
mod table_description;
mod table_reader;
mod tags;
mod throughput;
mod time_to_live;
mod transaction;
mod transfers;
mod update_table;
mod vector_definition;
mod write_request;

use std::fmt::Debug;
use std::sync::Arc;

use forebay_core::ids::TableId;
use forebay_core::message::transact::Address;
use forebay_core::routing::Separator;
use forebay_core::table::{IndexKey, TableRecord};
use forebay_core::time::Nanos;

use crate::auth::{Principal, Right};
use crate::backup::BackupAction;
use crate::call::{Options, Placement};
use crate::error::{Error, Exception, Result};
use crate::http::Request;
use crate::json::{Document, NamedArn, Params, Style, check_value_types};
use crate::namespace::Namespace;
use crate::native::{NativeReply, NativeRequest};
use crate::transfer::Direction::{Export, Import};
pub(crate) use archive_call::archive_request;
pub use create_table::table_from_json;
pub(crate) use index_read::IndexTable;
pub(crate) use key::check_key_bytes;
pub(crate) use names::{is_internal, name_in_arn};
use needs::Asked;
pub(crate) use needs::{Asker, Objection};
pub(crate) use own_replica::check_foreign_arn;
pub(crate) use stream_barrier::await_stream;
pub(crate) use table_description::{describe_request, table_id};
pub(crate) use tags::described_tags;
pub(crate) use transaction::cancelled;

/// What an operation knows besides its parameters.
#[derive(Debug)]
pub(crate) struct Context {
    pub(crate) options: Options,
    pub(crate) namespace: Namespace,
    /// The region that the request was signed for.
    pub(crate) region: Option<String>,
    /// The ARNs by which it names tables.
    pub(crate) arns: Vec<NamedArn>,
    pub(crate) host: String,
    /// None if the router verifies no signatures.
    pub(crate) principal: Option<Arc<Principal>>,
    /// When the request arrived, in microseconds since 1970.
    pub(crate) now_micros: u64,
    /// The monotonic clock at the latest completion.
    pub(crate) monotonic: Nanos,
    /// The records of [`Operation::table_names`], in that order.
    pub(crate) tables: Vec<Arc<TableRecord>>,
    /// The table of [`Operation::index_table_name`], if it was found.
    pub(crate) index: Option<IndexTable>,
    /// Of those tables that have indexes.
    pub(crate) index_keys: Vec<(TableId, Arc<[IndexKey]>)>,
    /// The id of the last table whose tags the caller's policies have read.
    pub(crate) tagged_table_id: Option<u64>,
}

impl Context {
    /// The indexes of one of [`Context::tables`]. They may be stale, so the leader checks their keys too.
    fn indexes_of(&self, table: &TableRecord) -> &[IndexKey] {
        self.index_keys.iter().find(|(id, _)| *id == table.id).map_or(&[], |(_, keys)| keys)
    }
}

/// What an operation does next.
#[derive(Debug)]
pub(crate) enum Next {
    Send(Vec<NativeRequest>),
    /// Ask the archive about this table. The call builds the request, because that depends on the policies' decision.
    Archive(String, Box<BackupAction>),
    /// [`Operation::table_names`] has changed: look them up, uncached, and call [`Operation::start`] again.
    Resolve,
    /// Call [`Operation::located`] for these keys.
    Locate(Vec<Address>),
    /// Call [`Operation::partition_found`] for this group.
    FindPartition {
        table: u64,
        group: u64,
    },
    /// Replies are outstanding.
    Wait,
    /// Call [`Operation::start`] again after a pause. An operation on an index gets fresh records first.
    StartAfter {
        nanos: u64,
    },
    /// The body of the response.
    Done(Vec<u8>),
}

impl Next {
    fn send(request: NativeRequest) -> Next {
        Next::Send(vec![request])
    }

    fn json(body: &serde_json::Value) -> Next {
        Next::Done(body.to_string().into_bytes())
    }
}

/// A valid request on its way to a response.
pub(crate) trait Operation: Debug + Send {
    /// The tables whose items it reads or writes. Operations on tables send the name to the system group instead.
    fn table_names(&self) -> &[String] {
        &[]
    }

    /// The derived table of the index that it reads.
    fn index_table_name(&self) -> Option<&String> {
        None
    }

    /// The tables for which the caller needs a right.
    fn resources(&self) -> &[String] {
        self.table_names()
    }

    /// The table of each member of a batch or a transaction. A batch starts with one request for each.
    fn member_tables(&self) -> Vec<&String> {
        Vec::new()
    }

    /// A table whose items end up in another one. The caller needs the right to read it.
    fn copied_table(&self) -> Option<&String> {
        None
    }

    /// The right that the caller needs, if that depends on more than the operation's name, for which it is `listed`.
    fn right(&self, listed: Option<Right>) -> Option<Right> {
        listed
    }

    /// The tables with their rights, given the operation's [right](Operation::right).
    fn needed_rights(&self, right: Right) -> Vec<(Right, &String)> {
        let own = self.resources().iter().map(|table| (right, table));
        own.chain(self.copied_table().map(|table| (Right::Read, table))).collect()
    }

    /// Asks the caller's policies for everything that the operation does. It is called after [`Operation::start`]. The
    /// default names no keys or attributes, so an operation on items then counts as reaching all of them.
    fn ask(&self, asker: &Asker<'_>) -> Asked {
        asker.ask_for_tables(self, |need| need)
    }

    /// The stream that the operation reads, with its table's name.
    fn stream(&self) -> Option<(&str, crate::auth::StreamId<'_>)> {
        None
    }

    /// Handles [`Objection::Statements`]: fails, or goes on without the statements that have an error.
    fn deny(&mut self, errors: Vec<Option<Error>>) -> Result<()> {
        Err(cancelled(errors))
    }

    /// Fails, or goes on without the table at this index of [`Operation::table_names`] and removes it there.
    fn lookup_failed(&mut self, _index: usize, error: Error) -> Result<()> {
        Err(error)
    }

    /// Checks the request against the tables' schemas, and begins from the start.
    fn start(&mut self, context: &Context) -> Result<Next>;

    /// Takes the reply to the request with this index in the last [`Next::Send`]. It may return
    /// [`Exception::ResourceNotFound`] only if nothing was written, because the call may then start again.
    fn reply(&mut self, context: &Context, index: usize, reply: &NativeReply) -> Result<Next>;

    /// Takes the result of a [`Next::Locate`].
    fn located(&mut self, _context: &Context, _placement: Placement) -> Result<Next> {
        unreachable!("only transactions locate their keys")
    }

    /// The group of the partition whose stream shard it reads.
    fn stream_group(&self) -> Option<u64> {
        None
    }

    /// Takes the result of a [`Next::FindPartition`].
    fn partition_found(&mut self, _context: &Context, _first: Option<Separator>) -> Next {
        unreachable!("only the barrier of a stream looks for a partition")
    }

    /// See [`Call::must_finish`](crate::Call::must_finish).
    fn must_finish(&self) -> bool {
        false
    }

    /// See [`Call::take_afterwards`](crate::Call::take_afterwards).
    fn take_afterwards(&mut self) -> Vec<NativeRequest> {
        Vec::new()
    }
}

type Parsed = Result<Box<dyn Operation>>;

type Parser = fn(&mut Params<'_>) -> Parsed;

fn streams_operation(target: &str) -> Option<(Parser, Option<Right>)> {
    Some(match target.strip_prefix("DynamoDBStreams_20120810.")? {
        "ListStreams" => (stream_list::parse, None),
        "DescribeStream" => (stream_describe::parse, Some(Right::Describe)),
        "GetShardIterator" => (stream_iterator::parse, Some(Right::Read)),
        "GetRecords" => (stream_records::parse, Some(Right::Read)),
        _ => return None,
    })
}

/// A valid request.
pub(crate) struct Valid {
    pub(crate) operation: Box<dyn Operation>,
    /// The right that it needs, unless it names no table.
    pub(crate) right: Option<Right>,
    pub(crate) arns: Vec<NamedArn>,
    /// The names of unknown members.
    pub(crate) ignored: Vec<String>,
}

/// Parses a request of the operation that its `X-Amz-Target` names.
pub(crate) fn parse(request: &Request, options: Options, namespace: Namespace) -> Result<Valid> {
    let target = request.target.as_str();
    let (parse, right): (Parser, _) =
        match target.strip_prefix("DynamoDB_20120810.").unwrap_or_default() {
            "GetItem" => (item::get, Some(Right::Read)),
            "PutItem" => (item::put, Some(Right::Write)),
            "UpdateItem" => (item::update, Some(Right::Write)),
            "DeleteItem" => (item::delete, Some(Right::Write)),
            "Query" => (page::query, Some(Right::Read)),
            "Scan" => (page::scan, Some(Right::Read)),
            "SearchVectors" => (search_vectors::parse, Some(Right::Read)),
            "BatchGetItem" => (batch_get::parse, Some(Right::Read)),
            "BatchWriteItem" => (batch_write::parse, Some(Right::Write)),
            "ExecuteStatement" => (execute_statement::parse, Some(Right::Write)),
            "BatchExecuteStatement" => (batch_statements::parse, Some(Right::Write)),
            "TransactGetItems" => (transaction::get_items, Some(Right::Read)),
            "TransactWriteItems" => (transaction::write_items, Some(Right::Write)),
            "ExecuteTransaction" => (transaction::execute, Some(Right::Write)),
            "CreateTable" if options.is_like_local => {
                (create_table::parse_like_local, Some(Right::Admin))
            }
            "CreateTable" => (create_table::parse, Some(Right::Admin)),
            "UpdateTable" => (update_table::parse, Some(Right::Admin)),
            "DescribeTable" => (table::describe, Some(Right::Describe)),
            "DeleteTable" => (table::delete, Some(Right::Admin)),
            "ListTables" => (table::list, None),
            "DescribeTimeToLive" => (time_to_live::describe, Some(Right::Describe)),
            "UpdateTimeToLive" => (time_to_live::update, Some(Right::Admin)),
            "DescribeContinuousBackups" => (continuous_backups::describe, Some(Right::Describe)),
            "UpdateContinuousBackups" => (continuous_backups::update, Some(Right::Admin)),
            "CreateBackup" => (backups::create, Some(Right::Admin)),
            "DescribeBackup" => (backups::describe, Some(Right::Describe)),
            "ListBackups" => (backups::list, Some(Right::Describe)),
            "DeleteBackup" => (backups::delete, Some(Right::Admin)),
            "RestoreTableToPointInTime" => (restore::to_point_in_time, Some(Right::Admin)),
            "RestoreTableFromBackup" => (restore::from_backup, Some(Right::Admin)),
            "ExportTableToPointInTime" => (transfers::export, Some(Right::Admin)),
            "DescribeExport" => (|it| transfers::describe(it, Export), Some(Right::Describe)),
            "ListExports" => (|it| transfers::list(it, Export), Some(Right::Describe)),
            "ImportTable" => (transfers::import, Some(Right::Admin)),
            // A failure's message can quote an item.
            "DescribeImport" => (|it| transfers::describe(it, Import), Some(Right::Read)),
            "ListImports" => (|it| transfers::list(it, Import), Some(Right::Describe)),
            "DescribeLimits" => (table::describe_limits, None),
            "DescribeEndpoints" => (table::describe_endpoints, None),
            "TagResource" => (tags::tag, Some(Right::Admin)),
            "UntagResource" => (tags::untag, Some(Right::Admin)),
            "ListTagsOfResource" => (tags::list, Some(Right::Describe)),
            "GetResourcePolicy" => (resource_policy::get, Some(Right::Describe)),
            "DeleteResourcePolicy" => (resource_policy::delete, Some(Right::Admin)),
            "PutResourcePolicy" => (resource_policy::put, Some(Right::Admin)),
            "DescribeContributorInsights" => {
                (absent_features::describe_insights, Some(Right::Describe))
            }
            "UpdateContributorInsights" => (absent_features::update_insights, Some(Right::Admin)),
            "ListContributorInsights" => (absent_features::list_insights, None),
            "DescribeKinesisStreamingDestination" => {
                (absent_features::describe_kinesis, Some(Right::Describe))
            }
            "ListGlobalTables" => (absent_features::list_legacy_global, None),
            "DescribeGlobalTable" | "DescribeGlobalTableSettings" => {
                (absent_features::describe_legacy_global, None)
            }
            _ if let Some(found) = streams_operation(target) => found,
            _ => {
                let message = match target.rsplit_once('.') {
                    Some((_, name)) => format!("Forebay does not support the operation {name}"),
                    None => "The header X-Amz-Target must name an operation".to_owned(),
                };
                return Err(Error::new(Exception::UnknownOperation, message));
            }
        };
    let document = Document::of_body(&request.body)?;
    let style = Style::of(target.strip_prefix("DynamoDB_20120810.").unwrap_or_default());
    let mut params = Params::new(document.root(), style)?;
    params.namespace = namespace;
    params.region = request.region.as_deref();
    let operation = parse(&mut params).map_err(|error| params.worded(error));
    let may_be_mistyped = match &operation {
        Err(error) => error.exception != Exception::Serialization,
        // It would report the fault as one statement's.
        Ok(_) => target.ends_with(".BatchExecuteStatement"),
    };
    if may_be_mistyped {
        check_value_types(document.root())?;
    }
    let (operation, (arns, ignored)) = (operation?, params.into_notes());
    let right = operation.right(right);
    Ok(Valid {
        operation: own_replica::check(operation, right, arns.first()),
        right,
        arns,
        ignored,
    })
}
