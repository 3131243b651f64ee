//! The native Rust client for Forebay.
//!
//! ```no_run
//! use forebay_client::{Client, ClientConfig, ClientError, Item, KeySchema, KeyType};
//!
//! # async fn example() -> Result<(), ClientError> {
//! let nodes = ["10.0.0.1:4700", "10.0.0.2:4700", "10.0.0.3:4700"];
//! let client = Client::connect(nodes, ClientConfig::default()).await?;
//! let schema = KeySchema::partition_only("user", KeyType::S);
//! let users = client.create_table("users", schema).send().await?;
//!
//! users.put(&Item::new().with("user", "ada").with("visits", 1)).send().await?;
//! let ada = users.get(&Item::new().with("user", "ada")).send().await?;
//! let visits = ada.as_ref().and_then(|ada| ada.get("visits")?.as_i64());
//! assert_eq!(visits, Some(1));
//! # Ok(())
//! # }
//! ```
//!
//! [`to_item`] and [`from_item`] convert your own structs to and from items. [`Client::transact_write`] and
//! [`Client::transact_get`] begin transactions. [`Regions`] fails over between the replicas of global tables.
//!
//! ```text
//!   Table ── hash of the key ──► partition ──► group, shard, epoch
//!                                                │
//!   Attempts ── Cluster: who leads the group? ◄──┘   again: not sent, not begun, or a read
//!                  │
//!               Endpoint (a shard's port on a node)
//!                  ├─ Connection ── Exchange ── socket      pipelined by correlation id
//!                  └─ Connection ── Exchange ── socket
//! ```
//!
//! A request goes directly to the shard that leads its partition's group. The client learns shard
//! ports from the nodes, partitions from the table's description, and leaders from redirects. It
//! caches each group's leader until it is redirected again or loses the connection (module
//! `cluster`). If a shard reports that the description is stale, the client fetches it again, once,
//! and resends the request.
//!
//! [`forebay_core::routing`] decides what is resent and what never is. [`ClientError`] documents
//! what each error means for a write: only `Unknown` leaves the outcome open.
//!
//! Everything is bounded: an operation's total time, redirects, requests in flight per connection,
//! connections per shard, cached descriptions and leaders, and the concurrent parts of a batch.
//! Dropping a future withdraws its request if it has not been sent. Dropping the last [`Client`]
//! and [`Table`] closes the connections.
//!
//! [`Client::report_availability`] reports the outcomes of operations to the cluster.
//!
//! With [`ClientConfig::tls`], every connection uses mutual TLS ([`crate::tls`]).
//!
//! The client does not track which nodes hold a group's replicas. An eventually consistent read
//! goes to the nodes in turn, and a node without a replica redirects it.

#![warn(missing_docs)]

mod addresses;
mod attempts;
#[doc(hidden)]
pub mod availability;
mod batch;
mod cluster;
mod config;
mod connection;
mod consumed;
mod deadline;
mod endpoint;
mod error;
mod exchange;
mod expression;
mod features;
mod index;
mod operator;
mod page;
mod read;
mod record;
mod regions;
mod replicas;
mod stream;
mod table;
mod transaction;
mod transport;
mod wire;
mod write;

use std::collections::HashMap;
use std::io;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, OnceLock, PoisonError};
use std::time::Duration;

use forebay_core::identity::Guard;
use forebay_core::item::{ItemRef, ValueRef};
use forebay_core::message::{
    ArchivedListTablesReply, ArchivedTableReply, ConfigureTableRequest, ConfigureTarget,
    CreateTableRequest, DeleteTableRequest, DescribeTableRequest, Envelope, Kind,
    ListTablesRequest, PageBudget, Report,
};
use forebay_core::table::{NODES_ATTRIBUTE, TableSettings, validate_table_name};
use tokio::task::JoinSet;

// What every application needs of it, so that one package to depend on is enough.
pub use forebay_core::derived::stream::Event as StreamEvent;
pub use forebay_core::expression::{
    Comparison, Condition, ConditionExpression, ExpressionError, Operand, Path, Projection,
    SetValue, UpdateExpression, UpdateOperand, ValueType,
};
pub use forebay_core::identity::{ClusterId, InvalidClusterId};
pub use forebay_core::item::{Item, Number, Value};
pub use forebay_core::message::{ErrorCause, ErrorCode};
pub use forebay_core::table::{
    IndexSchema, KeyAttribute, KeySchema, KeyType, Projected, StreamView, TableDescription,
};

#[doc(hidden)]
pub use forebay_wire::guard;
#[doc(inline)]
pub use forebay_wire::{frame, tls};

pub use addresses::IntoAddresses;
#[doc(inline)]
pub use availability::Reporter;
pub use batch::{BatchGet, BatchResult, BatchWrite};
pub use config::ClientConfig;
pub use consumed::{CapacityMeter, ConsumedCapacity};
pub use error::{ClientError, Lost, ProtocolError, UnknownCause};
pub use expression::{IntoCondition, IntoProjection, IntoUpdate, SortKey};
pub use features::IndexDescription;
pub use index::Index;
#[doc(hidden)]
pub use operator::ShardLink;
pub use page::{Items, Page, Pages, Query, Resume, Scan};
pub use read::{Get, ReadLag};
pub use record::{RecordError, from_item, to_item};
pub use regions::{Region, Regions};
pub use replicas::ReplicaDescription;
pub use stream::{Follower, StreamRecord, StreamStart};
pub use table::Table;
pub use tls::{ClientTls, TlsError, TlsFiles};
pub use transaction::{
    Action, CancellationReason, Committed, ConditionCheck, TransactGet, TransactWrite,
    TransactionError,
};
#[doc(hidden)]
pub use wire::Received;
pub use write::{Delete, Put, Update, UpdateReturn};

use crate::frame::SendBuf;
use attempts::Attempts;
use cluster::{Cluster, Place};
use consumed::Tally;
use deadline::{Deadline, back_off};
use guard::SharedGuard;
use table::Known;
use wire::{Call, Request, check_size, not_understood};

/// Descriptions kept for tables that nobody has a [`Table`] of at the moment.
const TABLES_CACHED_MAX: usize = 1024;
/// Names asked for at a time when all tables are listed.
const TABLES_PER_PAGE: u32 = 100;

/// A cluster, reached over its nodes' shards' ports. Clones share connections.
#[derive(Clone, Debug)]
pub struct Client {
    inner: Arc<Inner>,
    request_timeout: Duration,
    /// Of the table that it belongs to, if somebody asks what that consumes.
    tally: Option<Arc<Tally>>,
    /// In a transaction: the generation of the guard at its start.
    generation: Option<u64>,
}

#[derive(Debug)]
struct Inner {
    config: Arc<ClientConfig>,
    cluster: Arc<Cluster>,
    tables: Mutex<HashMap<String, Arc<Known>>>,
    /// Reads that any replica may answer go to the nodes in turn.
    turn: AtomicUsize,
    /// The operations that a [`Reporter`] has yet to collect; empty until there is one.
    counts: OnceLock<Mutex<availability::TableCounts>>,
}

impl Client {
    /// Connects to a cluster, by the addresses (`host:port`) of any shards of some of its nodes; see
    /// [`IntoAddresses`]. One that answers is enough: it is used at once, and the others as soon as
    /// they answer.
    ///
    /// The client keeps to the first cluster that it meets. It changes to a successor by `forebay recover --replace`,
    /// and to another cluster only if its own is unreachable and all addresses lead to that one.
    ///
    /// # Errors
    /// If no address answers as a node within the configured times.
    pub async fn connect(
        addrs: impl IntoAddresses,
        config: ClientConfig,
    ) -> Result<Client, ClientError> {
        Client::open(addrs, config, (SharedGuard::default(), true)).await
    }

    /// Like [`Client::connect`], but uses only the cluster with this id and its successors. `forebay admin id` prints
    /// the id.
    ///
    /// # Errors
    /// If no address answers as a node of that cluster within the configured times.
    pub async fn connect_to_cluster(
        id: ClusterId,
        addrs: impl IntoAddresses,
        config: ClientConfig,
    ) -> Result<Client, ClientError> {
        Client::open(addrs, config, (SharedGuard::new(Guard::new(Some(id))), true)).await
    }

    /// The id of the cluster in use. None if its servers have not shown one.
    #[must_use]
    pub fn cluster_id(&self) -> Option<ClusterId> {
        self.inner.cluster.guard.current().id()
    }

    /// For a process whose clients share a guard.
    #[doc(hidden)]
    pub async fn connect_guarded(
        addrs: impl IntoAddresses,
        config: ClientConfig,
        guard: SharedGuard,
    ) -> Result<Client, ClientError> {
        Client::open(addrs, config, (guard, false)).await
    }

    async fn open(
        addrs: impl IntoAddresses,
        config: ClientConfig,
        guard: (SharedGuard, bool),
    ) -> Result<Client, ClientError> {
        let config = Arc::new(config.bounded());
        let deadline = Deadline::after(config.request_timeout);
        let cluster = Cluster::new(addrs.into_addresses(), config.clone(), guard);
        cluster.resolve(deadline).await?;
        let inner = Inner {
            cluster,
            config,
            tables: Mutex::default(),
            turn: AtomicUsize::new(0),
            counts: OnceLock::new(),
        };
        let mut connecting = JoinSet::new();
        for endpoint in inner.cluster.given().iter().cloned() {
            connecting.spawn(async move {
                loop {
                    match endpoint.connection(deadline).await {
                        // A node that is starting accepts connections before it answers on them.
                        Err(error)
                            if matches!(
                                error.kind(),
                                io::ErrorKind::TimedOut | io::ErrorKind::NotConnected
                            ) && deadline.pause(back_off(1)).await => {}
                        connected => return (endpoint, connected.map(drop)),
                    }
                }
            });
        }
        let mut failed = None;
        while let Some(Ok((endpoint, connected))) = connecting.join_next().await {
            let error = match connected {
                // The node may have said why before it closed.
                Err(source) => match inner.cluster.hear(&endpoint) {
                    Some((code, cause, words)) => refused_hello(code, cause, words),
                    None => ClientError::Connect { addr: endpoint.addr().to_string(), source },
                },
                Ok(()) => match inner.cluster.hear(&endpoint) {
                    None if inner.cluster.node_count() > 0 => {
                        let request_timeout = inner.config.request_timeout;
                        return Ok(Client {
                            inner: Arc::new(inner),
                            request_timeout,
                            tally: None,
                            generation: None,
                        });
                    }
                    None => attempts::no_shard(0),
                    Some((code, cause, words)) => refused_hello(code, cause, words),
                },
            };
            failed = Some(error);
        }
        Err(failed.expect("there is at least one address"))
    }

    /// The same client, whose operations may each take so long where nothing else is said.
    #[must_use]
    pub fn with_request_timeout(&self, timeout: Duration) -> Client {
        Client { request_timeout: timeout, ..self.clone() }
    }

    /// Describes a new table; [`CreateTable::send`] creates it.
    pub fn create_table(&self, name: impl Into<String>, schema: KeySchema) -> CreateTable<'_> {
        CreateTable { client: self, name: name.into(), schema, partitions: 0 }
    }

    /// A table by name. Its description is read from the node the first time, and again when the
    /// node says that it changed.
    pub async fn table(&self, name: &str) -> Result<Table, ClientError> {
        let known = self.tables().get(name).cloned();
        let known = match known {
            Some(known) => known,
            None => self.know(self.describe_table(name).await?),
        };
        Ok(Table::new(self.clone(), known))
    }

    /// Reads a table's description from the node.
    pub async fn describe_table(&self, name: &str) -> Result<TableDescription, ClientError> {
        self.describe_table_by(name, self.deadline()).await
    }

    /// The names of all tables, in order.
    pub async fn list_tables(&self) -> Result<Vec<String>, ClientError> {
        let mut names: Vec<String> = Vec::new();
        loop {
            let after = names.last().map_or("", String::as_str);
            let (page, more) = self.list_tables_after(after, TABLES_PER_PAGE).await?;
            let progress = !page.is_empty();
            names.extend(page);
            if !more || !progress {
                return Ok(names);
            }
        }
    }

    /// At most `limit` names of tables (0: the node's own limit) after `start_after` in their
    /// order, and whether there are more.
    pub async fn list_tables_after(
        &self,
        start_after: &str,
        limit: u32,
    ) -> Result<(Vec<String>, bool), ClientError> {
        let request = ListTablesRequest { start_after, limit };
        let received = self.call_system(&request, self.deadline()).await?;
        let reply = received
            .message::<ArchivedListTablesReply>(Kind::ListTablesReply)
            .map_err(ClientError::Protocol)?;
        Ok((reply.names.iter().map(|name| name.as_str().to_owned()).collect(), reply.more))
    }

    /// Deletes a table with all its items, and waits until it is gone.
    pub async fn delete_table(&self, name: &str) -> Result<(), ClientError> {
        validate_table_name(name)?;
        self.tables().remove(name);
        let received = self.call_system(&DeleteTableRequest { name }, self.deadline()).await?;
        read_description(&received).map(drop).map_err(|error| not_understood(error, true))
    }

    fn deadline(&self) -> Deadline {
        Deadline::after(self.request_timeout)
    }

    fn tables(&self) -> std::sync::MutexGuard<'_, HashMap<String, Arc<Known>>> {
        self.inner.tables.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Remembers a description, as long as there is room for it.
    fn know(&self, description: TableDescription) -> Arc<Known> {
        let mut tables = self.tables();
        if let Some(known) = tables.get(&description.name) {
            known.replace(Arc::new(description));
            return known.clone();
        }
        if tables.len() >= TABLES_CACHED_MAX {
            tables.retain(|_, known| Arc::strong_count(known) > 1);
        }
        let known = Arc::new(Known::new(description));
        if tables.len() < TABLES_CACHED_MAX {
            tables.insert(known.name().to_owned(), known.clone());
        }
        known
    }

    async fn describe_table_by(
        &self,
        name: &str,
        deadline: Deadline,
    ) -> Result<TableDescription, ClientError> {
        validate_table_name(name)?;
        let received = self.call_system(&DescribeTableRequest { name }, deadline).await?;
        let description = read_description(&received).map_err(ClientError::Protocol)?;
        self.inner.cluster.add_addresses(read_nodes(&received).into_iter());
        Ok(description)
    }

    /// Sends a request to the leader of a group.
    async fn call(
        &self,
        place: Place,
        request: &impl Request,
        deadline: Deadline,
    ) -> Result<Received, ClientError> {
        self.attempt(place, request, true, deadline).await
    }

    /// Sends a read to the leader of a group, or, if it need not be consistent, to any replica.
    async fn read(
        &self,
        place: Place,
        request: &impl Request,
        consistent: bool,
        deadline: Deadline,
    ) -> Result<Received, ClientError> {
        self.attempt(place, request, consistent, deadline).await
    }

    /// Sends a request to the leader of the system group.
    async fn call_system(
        &self,
        request: &impl Request,
        deadline: Deadline,
    ) -> Result<Received, ClientError> {
        self.call(Place::SYSTEM, request, deadline).await
    }

    /// Sends a Query or Scan with a budget to the partition's leader.
    async fn call_with_budget<M: Request>(
        &self,
        budget: PageBudget,
        place: Place,
        request: &M,
        deadline: Deadline,
    ) -> Result<Received, ClientError> {
        let Inner { cluster, config, .. } = &*self.inner;
        let envelope = Envelope { budget: Some(budget), ..Envelope::EMPTY };
        let encode = |out: &mut SendBuf, correlation| {
            frame::append_with(out, correlation, &envelope, request)
        };
        let call = Call::new(&encode, M::KIND, true);
        Attempts::new(cluster, config, call, place, deadline).run().await
    }

    async fn attempt<M: Request>(
        &self,
        place: Place,
        request: &M,
        leads: bool,
        deadline: Deadline,
    ) -> Result<Received, ClientError> {
        check_size(request)?;
        let Inner { cluster, config, turn, .. } = &*self.inner;
        let tally = self.tally.as_deref().filter(|_| M::KIND.reports_consumed());
        let report = if tally.is_some() { Report::Table } else { Report::Nothing };
        let envelope = Envelope { report, ..Envelope::EMPTY };
        let encode = |out: &mut SendBuf, correlation| {
            frame::append_with(out, correlation, &envelope, request)
        };
        let call = Call::new(&encode, M::KIND, leads);
        let attempts =
            Attempts::new(cluster, config, call, place, deadline).within(self.generation);
        let attempts = match leads {
            true => attempts,
            false => attempts.begin_at(turn.fetch_add(1, Ordering::Relaxed)),
        };
        let received = attempts.run().await?;
        if let Some(tally) = tally {
            tally.add(M::KIND, received.consumed());
        }
        Ok(received)
    }
}

/// The error for a node whose first words were a refusal.
fn refused_hello(code: u16, cause: ErrorCause, words: String) -> ClientError {
    match ErrorCode::from_wire(code) {
        Some(code) => ClientError::refused_because(code, cause, words, None),
        None => ClientError::Protocol(ProtocolError::ErrorCode { code }),
    }
}

fn read_description(received: &Received) -> Result<TableDescription, ProtocolError> {
    let malformed = ProtocolError::Malformed { kind: Kind::TableReply as u16 };
    let reply = received.message::<ArchivedTableReply<'_>>(Kind::TableReply)?;
    let item = ItemRef::validate(reply.description.get()).map_err(|_| malformed)?;
    TableDescription::from_item(item).map_err(|_| malformed)
}

/// Where the cluster's nodes are, if the reply says so.
fn read_nodes(received: &Received) -> Vec<SocketAddr> {
    let reply = received.message::<ArchivedTableReply<'_>>(Kind::TableReply);
    let item = reply.ok().and_then(|reply| ItemRef::validate(reply.description.get()).ok());
    match item.and_then(|item| item.as_map().get(NODES_ATTRIBUTE)) {
        Some(ValueRef::L(list)) => list
            .iter()
            .filter_map(|value| match value {
                ValueRef::S(text) => text.parse().ok(),
                _ => None,
            })
            .collect(),
        _ => Vec::new(),
    }
}

/// A table to be created.
#[derive(Clone, Debug)]
#[must_use = "nothing happens until it is sent"]
pub struct CreateTable<'a> {
    client: &'a Client,
    name: String,
    schema: KeySchema,
    partitions: u32,
}

impl CreateTable<'_> {
    /// Partitions to begin with; one a shard if not said.
    pub fn partitions(mut self, partitions: u32) -> Self {
        self.partitions = partitions;
        self
    }

    /// Creates the table and waits until it serves.
    pub async fn send(self) -> Result<Table, ClientError> {
        validate_table_name(&self.name)?;
        self.schema.validate()?;
        let client = self.client;
        self.created(&client.call_system(&self.request(), client.deadline()).await?)
    }

    /// The same for a table with these settings. It does not wait for its indexes or its stream.
    #[doc(hidden)]
    pub async fn send_with(self, settings: &TableSettings) -> Result<Table, ClientError> {
        let request = ConfigureTableRequest {
            table: ConfigureTarget::New(self.request()),
            settings: &settings.add_to(forebay_core::item::Item::new()).to_bytes()?,
            enforce_capacity: false,
        };
        self.created(&self.client.call_system(&request, self.client.deadline()).await?)
    }

    fn request(&self) -> CreateTableRequest<'_> {
        let sort = self.schema.sort.as_ref();
        let letter = |key_type: KeyType| key_type.name().as_bytes()[0];
        CreateTableRequest {
            name: &self.name,
            partition_key: &self.schema.partition.name,
            partition_key_type: letter(self.schema.partition.key_type),
            sort_key: sort.map_or("", |sort| &sort.name),
            sort_key_type: sort.map_or(0, |sort| letter(sort.key_type)),
            partitions: self.partitions,
        }
    }

    fn created(&self, received: &Received) -> Result<Table, ClientError> {
        let description =
            read_description(received).map_err(|error| not_understood(error, true))?;
        Ok(Table::new(self.client.clone(), self.client.know(description)))
    }
}

#[cfg(test)]
mod tests;
