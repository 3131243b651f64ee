//! Discovers the nodes and their shards, and finds or creates the table, with the native client.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::AtomicU32;
use std::time::{Duration, Instant};

use forebay_core::item::{ItemRef, ValueRef};
use forebay_core::message::{
    ArchivedDescribeNodeReply, ArchivedErrorReply, ArchivedNotLeaderReply, ArchivedTableReply,
    DescribeNodeRequest, DescribeTableRequest, ErrorCode, Kind,
};
use forebay_core::table::{KeySchema, KeyType, NODES_ATTRIBUTE, TableDescription, TableStatus};
use forebay_net::client::{Client, ClientConfig, ClientError, ClientTls, ShardLink};
use forebay_net::frame::{self, PROTOCOL_VERSION};

use super::super::{Setup, TargetUrl};
use super::{Forebay, ID, PARTS, Route, SORT, code_name};
use crate::error::BenchError;

/// How long a new table may take to serve, a first leader's election included.
const TABLE_READY: Duration = Duration::from_secs(30);
/// Between two polls of its status.
const TABLE_POLL: Duration = Duration::from_millis(20);

/// A node, as far as it is known.
struct Node {
    id: [u8; 16],
    /// Where each shard serves. Of a node that does not answer, only what the command line says, which
    /// is taken for its shard 0.
    shards: BTreeMap<u16, SocketAddr>,
}

/// Finds or creates the table on the nodes at `url`. It blocks, so it must not run in an async task.
pub(super) fn setup(
    url: &TargetUrl,
    setup: &Setup<'_>,
    tls: Option<&ClientTls>,
) -> Result<Forebay, BenchError> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    let runtime = runtime.map_err(|source| BenchError::Io { what: "starting a client", source })?;
    let config = ClientConfig {
        tls: tls.cloned(),
        connections_per_shard: 1,
        request_timeout: setup.timeout,
        connect_timeout: setup.timeout,
        silence_max: setup.timeout,
        ..ClientConfig::default()
    };
    runtime.block_on(discover(url, setup, &Arc::new(config)))
}

async fn discover(
    url: &TargetUrl,
    setup: &Setup<'_>,
    config: &Arc<ClientConfig>,
) -> Result<Forebay, BenchError> {
    let Setup { table, sort_digits, consistent, .. } = *setup;
    let (mut nodes, silent) = find_nodes(url, config).await?;
    let seeds = Vec::from_iter(nodes.iter().filter_map(|it| it.shards.get(&0)).copied());
    let (table, others) = find_or_create(&seeds, config, table, &schema(sort_digits)).await?;
    // Of a cluster, the command line need not name every node.
    for address in others {
        let known = nodes.iter().any(|node| node.shards.values().any(|at| *at == address));
        if !known && let Ok(node) = describe_node(url, address, config).await {
            let twice = nodes.iter().any(|other| other.id == node.id);
            nodes.extend((!twice).then_some(node));
        }
    }

    // The same shards of every node, in the same order, so that a replica's address is so many places
    // further on.
    let mut numbers: Vec<u16> = Vec::new();
    let mut places = Vec::new();
    for partition in &table.partitions {
        let number = partition.shard.0;
        let place = numbers.iter().position(|known| *known == number).unwrap_or_else(|| {
            numbers.push(number);
            numbers.len() - 1
        });
        places.extend((0..PARTS).map(|_| AtomicU32::new(place as u32)));
    }
    // In a cluster, a member may move to any shard. Where a node lacks a number, another shard redirects.
    let counts =
        || nodes.iter().filter(|node| node.id != SILENT).map(|node| node.shards.len() as u16);
    let common = counts().min().unwrap_or(1).max(1);
    for further in 0..counts().max().unwrap_or(1) {
        if nodes.len() > 1 && !numbers.contains(&further) {
            numbers.push(further);
        }
    }
    let mut addresses: Vec<SocketAddr> = Vec::new();
    for node in &nodes {
        for number in &numbers {
            let fallback = node.shards.values().next().filter(|_| node.id == SILENT);
            let address = node
                .shards
                .get(number)
                .or(node.shards.get(&(number % common)))
                .or(fallback)
                .copied();
            addresses.push(address.ok_or_else(|| BenchError::Refused {
                what: "the table's placement",
                words: format!("no shard {number} on this node"),
            })?);
        }
    }
    let mut facts = vec![
        ("protocol".to_owned(), PROTOCOL_VERSION.to_string()),
        ("shards".to_owned(), nodes[0].shards.len().to_string()),
        ("partitions".to_owned(), table.partitions.len().to_string()),
        ("reads".to_owned(), if consistent { "consistent" } else { "eventual" }.to_owned()),
        ("durability".to_owned(), "every acknowledged write is on the device".to_owned()),
    ];
    if nodes.len() > 1 {
        let silent = if silent > 0 { format!(" ({silent} did not answer)") } else { String::new() };
        facts.push(("nodes".to_owned(), format!("{}{silent}", nodes.len())));
    }
    let route = Route {
        table: table.id.0,
        hash_seed: table.hash_seed,
        partitions: table.partitions.iter().map(|partition| partition.hash_last).collect(),
        sort_digits,
        consistent,
        is_replicated: nodes.len() > 1,
    };
    Ok(Forebay { addresses, nodes: nodes.len(), leading: places, facts, route })
}

/// In place of the identity of a node that does not answer.
const SILENT: [u8; 16] = [0; 16];

/// The nodes at `url`, each once, those that answer first; and how many did not.
async fn find_nodes(
    url: &TargetUrl,
    config: &Arc<ClientConfig>,
) -> Result<(Vec<Node>, usize), BenchError> {
    let mut nodes: Vec<Node> = Vec::new();
    let mut silent: Vec<Node> = Vec::new();
    let mut failed = None;
    let addresses = url.resolve_all()?;
    for &address in &addresses {
        match describe_node(url, address, config).await {
            Ok(node) if nodes.iter().any(|known| known.id == node.id) => {}
            Ok(node) => nodes.push(node),
            Err(error) if addresses.len() == 1 => return Err(error),
            Err(error) => {
                failed = Some(error);
                silent.push(Node { id: SILENT, shards: BTreeMap::from([(0, address)]) });
            }
        }
    }
    // What does not answer as a node may be another address of one that does.
    silent.retain(|one| {
        let mut known = nodes.iter().flat_map(|node| node.shards.values());
        !known.any(|address| *address == one.shards[&0])
    });
    let count = silent.len();
    match failed {
        Some(error) if nodes.is_empty() => Err(error),
        _ => {
            nodes.extend(silent);
            Ok((nodes, count))
        }
    }
}

async fn describe_node(
    url: &TargetUrl,
    address: SocketAddr,
    config: &Arc<ClientConfig>,
) -> Result<Node, BenchError> {
    let link = ShardLink::new(address, Arc::clone(config));
    let request = DescribeNodeRequest { protocol_version: PROTOCOL_VERSION };
    let sent = link.send(Kind::DescribeNode, &|out, id| frame::append(out, id, &request)).await;
    let unreachable = |error| match error {
        ClientError::Connect { source, .. } => BenchError::unreachable(url, address, source),
        error => BenchError::unreachable(url, address, std::io::Error::other(error)),
    };
    let received = sent.map_err(unreachable)?;
    if let Ok(error) = received.message::<ArchivedErrorReply<'_>>(Kind::ErrorReply) {
        let words = format!("{}: {}", code_name(error), &*error.message);
        return Err(BenchError::Refused { what: "to describe itself", words });
    }
    let reply = received.message::<ArchivedDescribeNodeReply>(Kind::DescribeNodeReply);
    let reply = reply.map_err(ClientError::Protocol).map_err(unreachable)?;
    let at = |port: u16| SocketAddr::new(address.ip(), port);
    let shards = reply.shards.iter().map(|it| (it.shard.to_native(), at(it.port.into())));
    Ok(Node { id: reply.node_id, shards: shards.collect() })
}

/// The key of a table whose records' last digits are their sort key.
fn schema(sort_digits: usize) -> KeySchema {
    let schema = KeySchema::partition_only(ID, KeyType::S);
    if sort_digits == 0 { schema } else { schema.with_sort(SORT, KeyType::S) }
}

/// The active table, and the addresses of its cluster's nodes.
async fn find_or_create(
    seeds: &[SocketAddr],
    config: &Arc<ClientConfig>,
    name: &str,
    schema: &KeySchema,
) -> Result<(TableDescription, Vec<SocketAddr>), BenchError> {
    let refused = |words| BenchError::Refused { what: "to serve the table", words };
    let client = Client::connect(seeds, ClientConfig::clone(config)).await;
    let client = client.map_err(|it| refused(it.to_string()))?.with_request_timeout(TABLE_READY);
    let began = Instant::now();
    while began.elapsed() < TABLE_READY {
        let mut table = client.describe_table(name).await;
        if table.as_ref().is_err_and(|error| error.code() == Some(ErrorCode::UnknownTable)) {
            let created = client.create_table(name, schema.clone()).send().await;
            table = created.map(|table| TableDescription::clone(&table.description()));
        }
        match table {
            Ok(table) if table.schema != *schema => {
                let sort = schema.sort.as_ref().map_or("no sort key", |_| "sort key `n` (S)");
                return Err(BenchError::Usage(format!(
                    "the key of table {name} is not `{ID}` (S) with {sort}: choose another --table"
                )));
            }
            Ok(table) if table.status == TableStatus::Active => {
                for seed in seeds {
                    if let Some(nodes) = list_nodes(*seed, config, name).await {
                        return Ok((table, nodes));
                    }
                }
            }
            Err(error) if !is_transient(&error) => return Err(refused(error.to_string())),
            _ => {}
        }
        tokio::time::sleep(TABLE_POLL).await;
    }
    Err(refused(format!("{name} is not active after {} s", TABLE_READY.as_secs())))
}

/// Another client may be creating the same table, and a connection may break while a leader changes.
fn is_transient(error: &ClientError) -> bool {
    matches!(error, ClientError::Unknown { .. } | ClientError::Lost(_))
        || matches!(error.code(), Some(ErrorCode::TableExists | ErrorCode::TableNotActive))
}

/// The nodes' addresses, which the system group's leader adds to a table's description, and which [`Client`] does not
/// expose. None if `seed` neither leads that group nor knows its leader.
async fn list_nodes(
    seed: SocketAddr,
    config: &Arc<ClientConfig>,
    name: &str,
) -> Option<Vec<SocketAddr>> {
    let describe = async |at| {
        let (link, request) =
            (ShardLink::new(at, Arc::clone(config)), DescribeTableRequest { name });
        link.send(Kind::DescribeTable, &|out, id| frame::append(out, id, &request)).await.ok()
    };
    let mut received = describe(seed).await?;
    if let Ok(redirect) = received.message::<ArchivedNotLeaderReply>(Kind::NotLeaderReply) {
        received = describe(redirect.leader(seed.ip())?).await?;
    }
    let reply = received.message::<ArchivedTableReply<'_>>(Kind::TableReply).ok()?;
    let item = ItemRef::validate(&reply.description).ok()?;
    let Some(ValueRef::L(list)) = item.as_map().get(NODES_ATTRIBUTE) else {
        return Some(Vec::new());
    };
    let addresses = list.iter().filter_map(|value| match value {
        ValueRef::S(text) => text.parse().ok(),
        _ => None,
    });
    Some(addresses.collect())
}
