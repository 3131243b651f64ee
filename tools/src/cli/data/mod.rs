//! The data commands: `get`, `put`, `delete`, `query`, `scan`, `tables`, `replicas`, and those in [`features`].
//!
//! Keys are command-line arguments, parsed according to the table's schema. Items are [`json`], one
//! per line. The commands use the same client as applications, [`forebay_net::client`].

mod features;
pub(crate) mod json;
pub(crate) mod replicas;
pub(crate) mod retry;
mod tables;
pub(crate) mod transient;

use std::io::{self, BufReader, BufWriter, IsTerminal as _, Write as _};
use std::net::SocketAddr;
use std::path::Path;
use std::sync::Once;

use forebay_core::item::{Item, ItemRef, Value};
use forebay_core::key::{KeyBuf, KeyError, KeyPart};
use forebay_core::message::ErrorCause;
use forebay_core::plural::counted;
use forebay_core::routing::Separator;
use forebay_core::table::{KeyAttribute, KeySchema, KeyType, TableDescription};
use forebay_dynamodb::{ItemSyntax, JsonText};
use forebay_net::client::{
    CapacityMeter, Client, ClientConfig, ClientError, Index, Pages, SortKey, Table,
};
use forebay_net::tls::ClientTls;
use forebay_server::admin_client::transport::{Identity, Nodes};
use forebay_server::exit::{Exit, Failure};
use forebay_server::{console, identity};
use forebay_services::backup::SystemClient;
use forebay_services::formats::cells;
use serde_json::value::RawValue;
use tokio::runtime::Runtime;

use crate::cli::connection::Connection;
use json::Form;
use retry::Retries;

pub(crate) use features::{IndexArgs, TailArgs, TtlArgs, index, tail, ttl};
pub(crate) use forebay_server::exit::of_file;
pub(crate) use tables::{Args as TablesArgs, attribute, run as tables, show};

/// The option that selects the JSON notation.
#[derive(Clone, Copy, Debug, clap::Args)]
pub(crate) struct Notation {
    /// Use DynamoDB JSON, which preserves every type: {"id":{"S":"a"}}
    #[arg(long)]
    dynamodb: bool,
}

/// The option that reports consumed capacity.
#[derive(Clone, Copy, Debug, clap::Args)]
struct Metering {
    /// Report the capacity units that the command consumed, by DynamoDB's rules
    #[arg(long)]
    consumed_capacity: bool,
}

/// The options that `query` and `scan` share.
#[derive(Debug, clap::Args)]
struct ListArgs {
    /// Read this secondary index instead of the table
    #[arg(long, value_name = "NAME")]
    index: Option<String>,
    /// Print at most this many items
    #[arg(long, value_name = "N")]
    limit: Option<u64>,
    #[command(flatten)]
    metering: Metering,
    #[command(flatten)]
    written: Notation,
    /// Use plain JSON for items with binaries or sets too, when the output is a file or a pipe
    #[arg(long, conflicts_with = "dynamodb")]
    plain: bool,
    #[command(flatten)]
    connection: Connection,
}

const GET_EXAMPLES: &str = "Examples:
  forebay get users ada                        by partition key
  forebay get visits ada 7                     by partition key and sort key
  forebay get users ada | jq .city             the output is one line of JSON
  forebay get users ada --consumed-capacity    also report the read units";

/// Print the item with a given key
#[derive(Debug, clap::Args)]
#[command(after_help = GET_EXAMPLES)]
pub(crate) struct GetArgs {
    /// The table
    table: String,
    /// The partition key, and the sort key if the table has one; binary values in base64
    #[arg(required = true, num_args = 1..=2, allow_negative_numbers = true)]
    key: Vec<String>,
    #[command(flatten)]
    metering: Metering,
    #[command(flatten)]
    written: Notation,
    #[command(flatten)]
    connection: Connection,
}

const PUT_EXAMPLES: &str = "Examples:
  forebay put users '{\"name\":\"ada\",\"city\":\"London\"}'
  forebay scan users --dynamodb | forebay put copies    items from standard input, one at a time

Items are plain JSON or DynamoDB JSON. `forebay import` is faster, and checks all items before it stores one.";

/// Store items, replacing any that have the same key
#[derive(Debug, clap::Args)]
#[command(after_help = PUT_EXAMPLES)]
pub(crate) struct PutArgs {
    /// The table
    table: String,
    /// An item in JSON [default: items from standard input]
    item: Option<String>,
    #[command(flatten)]
    metering: Metering,
    #[command(flatten)]
    written: Notation,
    #[command(flatten)]
    connection: Connection,
}

const DELETE_EXAMPLES: &str = "Examples:
  forebay delete users ada                 prints the deleted item
  forebay delete visits ada 7";

/// Delete the item with a given key, and print it
#[derive(Debug, clap::Args)]
#[command(after_help = DELETE_EXAMPLES)]
pub(crate) struct DeleteArgs {
    #[command(flatten)]
    get: GetArgs,
}

const QUERY_EXAMPLES: &str = "Examples:
  forebay query visits ada                 all items with the partition key ada
  forebay query visits ada --from 10 --to 30 --descending --limit 5
  forebay query logs db-1 --prefix 2026-12
  forebay query users London --index by-city";

/// Print the items with a given partition key, in sort key order
#[derive(Debug, clap::Args)]
#[command(after_help = QUERY_EXAMPLES)]
pub(crate) struct QueryArgs {
    /// The table
    table: String,
    /// The partition key
    #[arg(allow_negative_numbers = true)]
    key: String,
    /// The values of the index's next key attributes; the range then applies to the one that follows
    #[arg(allow_negative_numbers = true, requires = "index", value_name = "KEY")]
    more_keys: Vec<String>,
    /// The lowest sort key, inclusive
    #[arg(long, value_name = "SORT-KEY", allow_negative_numbers = true)]
    from: Option<String>,
    /// The highest sort key, inclusive
    #[arg(long, value_name = "SORT-KEY", allow_negative_numbers = true)]
    to: Option<String>,
    /// Only sort keys with this prefix
    #[arg(long, value_name = "TEXT", conflicts_with_all = ["from", "to"])]
    prefix: Option<String>,
    /// Print the highest sort key first
    #[arg(long)]
    descending: bool,
    #[command(flatten)]
    list: ListArgs,
}

const SCAN_EXAMPLES: &str = "Examples:
  forebay scan users --limit 10                 print ten items
  forebay scan users --dynamodb > users.json    save all items with their types";

/// Print all items of a table, in hash order
#[derive(Debug, clap::Args)]
#[command(after_help = SCAN_EXAMPLES)]
pub(crate) struct ScanArgs {
    /// The table
    table: String,
    #[command(flatten)]
    list: ListArgs,
}

impl Notation {
    fn form(self) -> Form {
        if self.dynamodb { Form::DynamoDb } else { Form::Plain }
    }

    /// Formats an item. The first item that loses a type on its way to a file or pipe causes a warning.
    fn line(self, item: &Item) -> String {
        static WARNING: Once = Once::new();
        if !self.dynamodb
            && !WARNING.is_completed()
            && let Some((name, _)) = item.0.iter().find(|(_, value)| !json::is_plain(value))
            && !io::stdout().is_terminal()
        {
            WARNING.call_once(|| {
                console::note(&format!(
                    "{name}: plain JSON turns binaries into text and sets into lists; --dynamodb keeps them"
                ));
            });
        }
        json::write(self.form(), item) + "\n"
    }
}

impl ListArgs {
    /// Formats an item. A file or a pipe may lead to `put` or `import`, so there an item keeps its types.
    fn line(&self, item: &Item, is_terminal: bool) -> String {
        static NOTE: Once = Once::new();
        let mut form = self.written.form();
        if !(self.written.dynamodb || self.plain || is_terminal)
            && item.0.iter().any(|(_, value)| !json::is_plain(value))
        {
            let note = "items with binaries or sets are in DynamoDB JSON; --dynamodb or --plain gives all items one form";
            NOTE.call_once(|| console::note(note));
            form = Form::DynamoDb;
        }
        json::write(form, item) + "\n"
    }

    async fn open_index(&self, table: &Table) -> Result<Option<Index>, Failure> {
        let Some(name) = &self.index else { return Ok(None) };
        table.index(name).await.map(Some).map_err(failed)
    }

    /// Keeps a short listing from reading, and paying for, a full page. 0 is no limit.
    fn page_limit(&self) -> u32 {
        self.limit.and_then(|limit| limit.try_into().ok()).unwrap_or(0)
    }
}

impl Connection {
    pub(crate) async fn connect(&self) -> Result<Client, Failure> {
        self.connect_with(self.certificates().map(ClientTls::in_directory).transpose()?).await
    }

    /// With TLS, this takes `operator.pem` from the directory.
    pub(crate) async fn connect_as_operator(&self) -> Result<SystemClient, Failure> {
        let tls = self.certificates().map(ClientTls::operator_in_directory).transpose()?;
        // A wrong address or certificate fails here, as in the other commands.
        self.connect_with(tls.clone()).await?;
        let nodes =
            Nodes::named(self.nodes().map(str::to_owned).collect(), Identity::Operator(tls));
        match nodes.refresh().await {
            Err(failure) if failure.exit != Exit::Unreachable => {
                Err(Failure { exit: Exit::Usage, ..failure })
            }
            // The client waits through an election.
            _ => Ok(nodes.into_system_client()),
        }
    }

    async fn connect_with(&self, tls: Option<ClientTls>) -> Result<Client, Failure> {
        let config = client_config(tls);
        let nodes: Vec<&str> = self.nodes().collect();
        identity::connect(nodes, config).await.map_err(failed)
    }
}

impl Metering {
    /// Runs a command on the table, and reports the consumed capacity even if the command fails.
    async fn on(
        self,
        client: &Client,
        table: &str,
        command: impl AsyncFnOnce(Table) -> Result<(), Failure>,
    ) -> Result<(), Failure> {
        let table = client.table(table).await.map_err(failed)?;
        if !self.consumed_capacity {
            return command(table).await;
        }
        let meter = CapacityMeter::new();
        let done = command(table.metered(&meter)).await;
        for consumed in meter.by_table() {
            let more = if consumed.is_complete {
                ""
            } else {
                " (or more: a node does not report its share)"
            };
            console::note(&format!(
                "consumed {} read units and {} write units of table {}{more}",
                consumed.read_capacity_units, consumed.write_capacity_units, consumed.table_name
            ));
        }
        done
    }
}

/// Converts a client error to a message and an exit code.
pub(crate) fn failed(error: ClientError) -> Failure {
    let exit = match &error {
        // The node's own advice is a URL for forebay-bench.
        _ if error.refusal_cause() == Some(ErrorCause::TlsRequired) => {
            let message = "this port requires TLS: add --certificates DIR, where DIR has the client.pem \
                 from `forebay certs`";
            return Failure::new(Exit::Other, message);
        }
        ClientError::Connect { .. } => Exit::Unreachable,
        ClientError::InvalidKey(_) | ClientError::InvalidItem(_) | ClientError::InvalidTable(_) => {
            Exit::Usage
        }
        _ => Exit::Other,
    };
    Failure::new(exit, error.to_string())
}

/// Runs a command to its end.
pub(crate) fn finish<T>(command: impl Future<Output = Result<T, Failure>>) -> Result<T, Failure> {
    runtime()?.block_on(command)
}

pub(crate) fn runtime() -> Result<Runtime, Failure> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    runtime.map_err(|error| Failure::new(Exit::Other, format!("cannot start a runtime: {error}")))
}

pub(crate) fn get(args: &GetArgs) -> Result<(), Failure> {
    finish(async {
        let client = args.connection.connect().await?;
        let get = async |table: Table| {
            let key = key_of(&table, &args.key)?;
            let found = Retries::on_throttle().run(async || table.get(&key).send().await).await?;
            let item = found.ok_or_else(|| absent(args))?;
            console::print(&args.written.line(&item));
            Ok(())
        };
        args.metering.on(&client, &args.table, get).await
    })
}

fn absent(args: &GetArgs) -> Failure {
    let hint = args.key.iter().find_map(|word| json_hint(word)).unwrap_or_default();
    let message =
        format!("table {} has no item with the key {}{hint}", args.table, args.key.join(" "));
    Failure::new(Exit::Other, message)
}

/// A hint for a key that was written as JSON.
fn json_hint(word: &str) -> Option<String> {
    let mut value: serde_json::Value = serde_json::from_str(word).ok()?;
    // {"name":"ada"}, or {"name":{"S":"ada"}}.
    while let serde_json::Value::Object(map) = value {
        value = map.into_iter().next()?.1;
    }
    let bare = match value {
        serde_json::Value::String(text) => text,
        serde_json::Value::Number(number) => number.to_string(),
        _ => return None,
    };
    (bare != word).then(|| format!("; give the key as a plain value, not as JSON: write {bare}"))
}

pub(crate) fn delete(DeleteArgs { get: args }: &DeleteArgs) -> Result<(), Failure> {
    finish(async {
        let client = args.connection.connect().await?;
        let delete = async |table: Table| {
            let key = key_of(&table, &args.key)?;
            let delete = async || table.delete(&key).return_old().send().await;
            let removed = Retries::on_throttle().run(delete).await?;
            let item = removed.ok_or_else(|| absent(args))?;
            console::print(&args.written.line(&item));
            Ok(())
        };
        args.metering.on(&client, &args.table, delete).await
    })
}

pub(crate) fn put(args: &PutArgs) -> Result<(), Failure> {
    finish(async {
        let client = args.connection.connect().await?;
        args.metering.on(&client, &args.table, async |table| put_all(args, table).await).await
    })
}

async fn put_all(args: &PutArgs, table: Table) -> Result<(), Failure> {
    let (schema, mut retries) = (table.description().schema.clone(), Retries::on_throttle());
    let mut put = async |json: serde_json::Result<Box<RawValue>>| {
        let json = json.map_err(|error| format!("the item is not valid JSON: {error}"));
        let item = json.and_then(|json| parse_item(&json, args.written, &schema));
        let item = item.map_err(|message| Failure::new(Exit::Usage, message))?;
        retries.run(async || table.put(&item).send().await.map(drop)).await
    };
    if let Some(text) = &args.item {
        return put(serde_json::from_str(text)).await;
    }
    let input = serde_json::Deserializer::from_reader(BufReader::new(io::stdin().lock()));
    let mut stored = 0u64;
    for json in input.into_iter() {
        put(json).await.map_err(|failure| {
            let message = format!(
                "item {}: {}; stored {} before it",
                stored + 1,
                failure.message,
                counted(stored, "item")
            );
            Failure::new(failure.exit, message)
        })?;
        stored += 1;
    }
    console::note(&format!("{} stored in {}", counted(stored, "item"), args.table));
    Ok(())
}

fn parse_item(json: &RawValue, written: Notation, schema: &KeySchema) -> Result<Item, String> {
    let text = JsonText::new(json.get())?;
    let object = text.root().object()?;
    let syntax = match written.form() {
        Form::Plain => object.syntax(&schema.partition.name).unwrap_or(ItemSyntax::Plain),
        Form::DynamoDb => ItemSyntax::DynamoDbOrPipeline,
    };
    let bytes = object.to_item_bytes(syntax)?;
    let item = ItemRef::trusted(&bytes);
    check_key(schema, item, &mut KeyBuf::new()).map(|()| item.into())
}

pub(crate) fn query(args: &QueryArgs) -> Result<(), Failure> {
    finish(async {
        let client = args.list.connection.connect().await?;
        let query = async |table: Table| {
            let (index, description) = (args.list.open_index(&table).await?, table.description());
            let schema = index.as_ref().map(|it| it.description().key.clone());
            let schema = schema.unwrap_or_else(|| description.schema.clone().into());
            let (keys, given) = (Vec::from_iter(schema.keys()), 1 + args.more_keys.len());
            if !(schema.partition.len()..=keys.len()).contains(&given) {
                let names = Vec::from_iter(schema.partition.iter().map(show)).join(", ");
                let words = format!(
                    "give a value for each of {names}, and at most one for each sort attribute"
                );
                return Err(Failure::new(Exit::Usage, words));
            }
            let key = value_of(keys[0], &args.key)?;
            let mut query = match &index {
                Some(index) => index.query(key),
                None => table.query(key),
            };
            for (key, word) in keys[1..].iter().zip(&args.more_keys) {
                query = query.and_key(value_of(key, word)?);
            }
            if let Some(range) = sort_keys(args, keys.get(given).copied())? {
                query = query.sort_key(range);
            }
            if args.descending {
                query = query.descending();
            }
            print_all(query.limit(args.list.page_limit()).pages(), &args.list).await
        };
        args.list.metering.on(&client, &args.table, query).await
    })
}

/// The requested range of sort keys.
fn sort_keys(args: &QueryArgs, sort: Option<&KeyAttribute>) -> Result<Option<SortKey>, Failure> {
    if args.from.is_none() && args.to.is_none() && args.prefix.is_none() {
        return Ok(None);
    }
    let Some(sort) = sort else {
        let (kind, name) =
            args.list.index.as_ref().map_or(("table", &args.table), |it| ("index", it));
        return Err(Failure::new(Exit::Usage, format!("{kind} {name} has no sort key")));
    };
    let value = |text: &String| value_of(sort, text);
    Ok(match (&args.from, &args.to, &args.prefix) {
        (Some(from), Some(to), _) => Some(SortKey::between(value(from)?, value(to)?)),
        (Some(from), None, _) => Some(SortKey::greater_or_equal(value(from)?)),
        (None, Some(to), _) => Some(SortKey::less_or_equal(value(to)?)),
        (None, None, Some(prefix)) => Some(SortKey::begins_with(value(prefix)?)),
        (None, None, None) => None,
    })
}

pub(crate) fn scan(args: &ScanArgs) -> Result<(), Failure> {
    finish(async {
        let client = args.list.connection.connect().await?;
        let scan = async |table: Table| {
            let index = args.list.open_index(&table).await?;
            let scan = index.as_ref().map_or_else(|| table.scan(), Index::scan);
            print_all(scan.limit(args.list.page_limit()).pages(), &args.list).await
        };
        args.list.metering.on(&client, &args.table, scan).await
    })
}

/// Prints one item per line, until the last page or until the pipe closes.
async fn print_all(mut pages: Pages<'_>, args: &ListArgs) -> Result<(), Failure> {
    let (mut out, mut retries) = (BufWriter::new(io::stdout().lock()), Retries::on_throttle());
    let (mut left, is_terminal) = (args.limit.unwrap_or(u64::MAX), io::stdout().is_terminal());
    while left > 0
        && let Some(page) = retries.run(async || pages.next().await).await?
    {
        let mut items = page.items.iter().take(left.try_into().unwrap_or(usize::MAX));
        let written =
            items.try_for_each(|item| out.write_all(args.line(item, is_terminal).as_bytes()));
        match written.and_then(|()| out.flush()) {
            // `| head` has what it wanted.
            Err(error) if error.kind() == io::ErrorKind::BrokenPipe => break,
            written => written.map_err(of_file(Path::new("standard output")))?,
        }
        left = left.saturating_sub(page.items.len() as u64);
    }
    Ok(())
}

/// Checks that an item has a valid key for this schema, and leaves the encoded key in `key`.
pub(crate) fn check_key(
    schema: &KeySchema,
    item: ItemRef<'_>,
    key: &mut KeyBuf,
) -> Result<(), String> {
    let Err(error) = schema.extract_from_item(&[0; 16], item, key) else {
        return Ok(());
    };
    let name = |part| match (part, &schema.sort) {
        (KeyPart::Sort, Some(sort)) => &sort.name,
        _ => &schema.partition.name,
    };
    Err(match error {
        KeyError::Missing { part } => {
            missing_key(part, name(part), item.iter_encoded().map(|it| it.0))
        }
        KeyError::WrongType { part, .. }
        | KeyError::Empty { part }
        | KeyError::TooLong { part, .. } => format!("invalid key: {}: {error}", name(part)),
        _ => format!("invalid key: {error}"),
    })
}

/// The message for an item that lacks a key attribute; the names that it has reveal a misspelling.
pub(crate) fn missing_key<'n>(
    part: KeyPart,
    name: &str,
    found: impl Iterator<Item = &'n str>,
) -> String {
    let found: Vec<&str> = found.take(10).collect();
    format!("invalid key: the {part} attribute {name} is missing among {found:?}")
}

/// The key that these words name.
fn key_of(table: &Table, words: &[String]) -> Result<Item, Failure> {
    key_in(table.name(), &table.description().schema, words)
}

fn key_in(table: &str, schema: &KeySchema, words: &[String]) -> Result<Item, Failure> {
    let attributes: Vec<&KeyAttribute> =
        std::iter::once(&schema.partition).chain(&schema.sort).collect();
    if attributes.len() != words.len() {
        let shown: Vec<String> = attributes.iter().map(|one| show(one)).collect();
        let hint = words.iter().find_map(|word| json_hint(word)).unwrap_or_default();
        let message = format!("the key of table {table} is {}{hint}", shown.join(" and "));
        return Err(Failure::new(Exit::Usage, message));
    }
    attributes.into_iter().zip(words).try_fold(Item::new(), |key, (attribute, word)| {
        Ok(key.with(attribute.name.as_str(), value_of(attribute, word)?))
    })
}

/// A command waits longer for a silent node than an application does: repeated batches would stall a starved cluster.
/// A read that is resent at half of its timeout still avoids that node.
fn client_config(tls: Option<ClientTls>) -> ClientConfig {
    ClientConfig { tls, silence_max: std::time::Duration::from_secs(3), ..ClientConfig::default() }
}

/// Fetches a table's description from the node at `address`.
pub(crate) fn description_of(
    address: SocketAddr,
    table: &str,
    tls: Option<ClientTls>,
) -> Result<TableDescription, Failure> {
    let mut found = None;
    finish(async {
        let config = client_config(tls);
        let client = identity::connect([address.to_string()], config).await.map_err(failed)?;
        found = Some(client.describe_table(table).await.map_err(failed)?);
        Ok(())
    })?;
    Ok(found.expect("it ended well"))
}

/// The split point for these arguments: before all items of a partition key, or right after the
/// item with a full key.
pub(crate) fn cut_at(table: &TableDescription, words: &[String]) -> Result<Separator, Failure> {
    let usage = |words: String| Failure::new(Exit::Usage, words);
    let KeySchema { partition, sort } = table.schema.clone();
    let schema = KeySchema { partition, sort: sort.filter(|_| words.len() > 1) };
    let key = key_in(&table.name, &schema, words)?.to_bytes();
    let (key, mut encoded) = (key.map_err(|error| usage(error.to_string()))?, KeyBuf::new());
    schema
        .extract_from_key(&table.hash_seed, ItemRef::trusted(&key), &mut encoded)
        .map_err(|error| usage(error.to_string()))?;
    if schema.sort.is_none() {
        return Ok(Separator::before_hash(encoded.as_key().hash()));
    }
    let longest = "cannot split after a sort key of 1,024 bytes: name another item";
    Separator::behind_key(encoded.as_key()).ok_or_else(|| usage(longest.to_owned()))
}

/// A partition key's value, as an encoded key has it.
pub(crate) fn partition_key_of(
    table: &forebay_core::table::TableRecord,
    word: &str,
) -> Result<Vec<u8>, Failure> {
    let usage = |words: String| Failure::new(Exit::Usage, format!("--key {word}: {words}"));
    let schema = KeySchema { partition: table.schema.partition.clone(), sort: None };
    let key = key_in(&table.name, &schema, &[word.to_owned()])?.to_bytes();
    let (key, mut encoded) = (key.map_err(|error| usage(error.to_string()))?, KeyBuf::new());
    schema
        .extract_from_key(&table.hash_seed, ItemRef::trusted(&key), &mut encoded)
        .map_err(|error| usage(error.to_string()))?;
    Ok(encoded.as_key().partition_key().to_vec())
}

fn value_of(attribute: &KeyAttribute, word: &str) -> Result<Value, Failure> {
    let value = match attribute.key_type {
        KeyType::S => Ok(Value::S(word.to_owned())),
        KeyType::N => cells::number(word).map(Value::N),
        KeyType::B => cells::bytes(word).map(Value::B),
    };
    value.map_err(|words| {
        let hint = json_hint(word).unwrap_or_default();
        Failure::new(Exit::Usage, format!("{}: {words}{hint}", show(attribute)))
    })
}
