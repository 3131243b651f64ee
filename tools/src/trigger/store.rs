//! A trigger's rows in the state table and the failure table. Both have the key (`trigger`, `id`).
//!
//! | `trigger` | `id` | attributes in the state table |
//! |---|---|---|
//! | `TABLE/NAME` | `definition` | `stream`, `start`, `handler` |
//! | `TABLE/NAME/STREAM` | `shard/ID` | `parent`, `owner`, `checkpoint`, `done`; `first`, `added`, `seen`, `expired` |
//! | `TABLE/NAME/STREAM` | `worker/ID` | a process's `beat`, `lease` and `options` |
//!
//! Processes sort after shards, so a Query that sees a shard's owner also sees that owner's row, unless it was removed.
//! Every write may be repeated.

use std::time::{Duration, Instant};

use forebay_core::limits::TABLE_NAME_BYTES_MAX;
use forebay_server::console;
use serde_json::{Value, json};

use super::Args;
use super::leases::{ProcessRow, Rows, ShardRow};
use crate::api::endpoint::Endpoint;
use crate::api::stream::Listed;
use crate::api::{Result, elements, usage};

const SHARED_STATE: &str = "forebay-triggers";
const SHARED_FAILURES: &str = "forebay-trigger-failures";
const DEFINITION: &str = "definition";
const SHARD: &str = "shard/";
const PROCESS: &str = "worker/";

/// What all processes of a trigger agree on.
pub(super) struct Definition {
    /// The label of the stream that they read.
    pub(super) stream: String,
    /// Earlier records are skipped.
    pub(super) start_unix_seconds: u64,
    /// A hash of the URL.
    pub(super) handler: u64,
}

/// A row of the failure table.
pub(super) struct FailureRow<'a> {
    table: &'a str,
    pub(super) id: String,
    /// Its JSON. None for a gap.
    pub(super) record: Option<String>,
    /// The record lacks its images.
    pub(super) is_cut: bool,
}

pub(super) struct Store {
    pub(super) endpoint: Endpoint,
    /// `TABLE/NAME`.
    pub(super) id: String,
    /// The stream's label. The region in its ARN can differ between processes.
    pub(super) stream: String,
    state_table: String,
    pub(super) failure_table: String,
    /// Whether `--redeliver` has found rows of the trigger in [`SHARED_FAILURES`].
    has_shared_failures: bool,
}

/// The names of the state table and the failure table. Each source table has its own, because failed records hold its
/// items.
pub(super) fn own_tables(args: &Args) -> Result<[String; 2]> {
    let Args { table, state_table, failure_table, .. } = args;
    let [state, failures] = [(state_table, "state"), (failure_table, "failures")]
        .map(|(given, kind)| given.clone().unwrap_or_else(|| format!("{table}.trigger-{kind}")));
    if state.len().max(failures.len()) > TABLE_NAME_BYTES_MAX {
        return Err(usage("pass shorter names in --state-table and --failure-table"));
    }
    if [table, &state].contains(&&failures) || *table == state {
        return Err(usage("the table, --state-table and --failure-table must be three tables"));
    }
    Ok([state, failures])
}

/// DynamoDB's form of an object of strings and numbers. Null members are left out.
fn typed(plain: &Value) -> Value {
    let members = plain.as_object().into_iter().flatten().filter(|(_, it)| !it.is_null());
    members
        .map(|(name, it)| {
            (name, if it.is_string() { json!({ "S": it }) } else { json!({ "N": it.to_string() }) })
        })
        .collect()
}

fn text(row: &Value, name: &str) -> Option<String> {
    row[name]["S"].as_str().map(str::to_owned)
}

fn number(row: &Value, name: &str) -> Option<u64> {
    row[name]["N"].as_str()?.parse().ok()
}

fn shard_row(row: &Value) -> ShardRow {
    let [parent, owner, checkpoint, first] =
        ["parent", "owner", "checkpoint", "first"].map(|it| text(row, it));
    let [added_unix_seconds, seen_unix_seconds, expired_micros] =
        ["added", "seen", "expired"].map(|it| number(row, it).unwrap_or(0));
    ShardRow {
        parent,
        owner,
        done_unix_seconds: number(row, "done"),
        checkpoint,
        first,
        added_unix_seconds,
        seen_unix_seconds,
        expired_micros,
    }
}

/// A Query of all rows with this partition key.
fn query_of(trigger: &str) -> Value {
    json!({
        "KeyConditionExpression": "#trigger = :own",
        "ExpressionAttributeNames": { "#trigger": "trigger" },
        "ExpressionAttributeValues": { ":own": { "S": trigger } },
        "ConsistentRead": true,
    })
}

async fn ensure_table(endpoint: &Endpoint, name: &str, may_create: bool) -> Result<()> {
    let key = json!([{ "AttributeName": "trigger", "KeyType": "HASH" }, { "AttributeName": "id", "KeyType": "RANGE" }]);
    let types = ["trigger", "id"].map(|it| json!({ "AttributeName": it, "AttributeType": "S" }));
    let request = json!({ "TableName": name, "KeySchema": key, "AttributeDefinitions": types, "BillingMode": "PAY_PER_REQUEST" });
    let began = Instant::now();
    loop {
        match endpoint.describe(name).await? {
            Some(table) if table["KeySchema"] == key => return Ok(()),
            Some(_) => {
                return Err(usage(format!(
                    "table {name} does not have the key (trigger, id): name another table"
                )));
            }
            None if may_create => {}
            None => return Err(usage(format!("{} has no table {name}", endpoint.url))),
        }
        match endpoint.ask("CreateTable", &request).await {
            Ok(_) => console::note(&format!("created table {name}")),
            Err(error) if error.kind == "ResourceInUse" => {
                endpoint.pause(began, &error.message).await?
            }
            Err(error) => return Err(error.into()),
        }
    }
}

impl Store {
    /// Takes the result of [`own_tables`].
    pub(super) async fn open(
        endpoint: Endpoint,
        id: String,
        stream: String,
        [state_table, failure_table]: [String; 2],
        args: &Args,
    ) -> Result<Store> {
        let mut store =
            Store { endpoint, id, stream, state_table, failure_table, has_shared_failures: false };
        // Release 0.5.0 kept all triggers' rows in two shared tables. Its processes may still hold leases there.
        if args.state_table.is_none() && store.has_rows_in(SHARED_STATE).await? {
            SHARED_STATE.clone_into(&mut store.state_table);
        }
        store.has_shared_failures = args.redeliver
            && args.failure_table.is_none()
            && store.has_rows_in(SHARED_FAILURES).await?;
        ensure_table(&store.endpoint, &store.state_table, !args.redeliver).await?;
        let may_create = !args.redeliver || store.has_shared_failures;
        ensure_table(&store.endpoint, &store.failure_table, may_create).await?;
        Ok(store)
    }

    /// False also if the table does not exist, or is closed to this key.
    async fn has_rows_in(&self, table: &str) -> Result<bool> {
        let mut request = query_of(&self.id);
        (request["TableName"], request["Limit"]) = (json!(table), json!(1));
        match self.endpoint.ask("Query", &request).await {
            Err(error) if ["ResourceNotFound", "AccessDenied"].contains(&&*error.kind) => Ok(false),
            page => Ok(page?["Count"].as_u64() > Some(0)),
        }
    }

    fn stream_key(&self) -> String {
        format!("{}/{}", self.id, self.stream)
    }

    fn row(&self, id: &str, mut attributes: Value) -> Value {
        let is_of_stream = id.starts_with(SHARD) || id.starts_with(PROCESS);
        let trigger = if is_of_stream { &self.stream_key() } else { &self.id };
        (attributes["trigger"], attributes["id"]) = (json!(trigger), json!(id));
        typed(&attributes)
    }

    /// None if the request's condition has failed.
    async fn ask(&self, operation: &str, mut request: Value) -> Result<Option<Value>> {
        request["TableName"] = json!(self.state_table);
        match self.endpoint.ask(operation, &request).await {
            Err(error) if error.kind == "ConditionalCheckFailed" => Ok(None),
            Err(mut error) if error.kind == "ResourceNotFound" => {
                error.message = format!(
                    "table {} is gone; a restart begins without checkpoints",
                    self.state_table
                );
                Err(error.into())
            }
            response => Ok(Some(response?)),
        }
    }

    /// Keeps a row that exists.
    async fn insert(&self, id: &str, attributes: Value) -> Result<()> {
        let request = json!({ "Item": self.row(id, attributes), "ConditionExpression": "attribute_not_exists(id)" });
        self.ask("PutItem", request).await.map(drop)
    }

    /// Returns the new row, if the condition holds. `#name` stands for the attribute `name`.
    async fn update(
        &self,
        id: &str,
        [update, condition]: [&str; 2],
        values: Value,
    ) -> Result<Option<Value>> {
        let words = [update, condition].into_iter().flat_map(|it| it.split([' ', '(', ')']));
        let request = json!({
            "Key": self.row(id, json!({})),
            "UpdateExpression": update,
            "ConditionExpression": condition,
            "ExpressionAttributeNames": Value::from_iter(words.filter_map(|it| Some((it, it.strip_prefix('#')?)))),
            "ExpressionAttributeValues": typed(&values),
            "ReturnValues": "ALL_NEW",
        });
        Ok(self.ask("UpdateItem", request).await?.map(|it| it["Attributes"].clone()))
    }

    pub(super) async fn definition(&self) -> Result<Option<Definition>> {
        let request = json!({ "Key": self.row(DEFINITION, json!({})), "ConsistentRead": true });
        let row = &self.ask("GetItem", request).await?.unwrap_or_default()["Item"];
        let [start_unix_seconds, handler] =
            ["start", "handler"].map(|it| number(row, it).unwrap_or(0));
        Ok(text(row, "stream").map(|stream| Definition { stream, start_unix_seconds, handler }))
    }

    pub(super) async fn define(&self, start_unix_seconds: u64, handler: u64) -> Result<()> {
        self.insert(
            DEFINITION,
            json!({ "stream": self.stream, "start": start_unix_seconds, "handler": handler }),
        )
        .await
    }

    /// Moves the trigger on to another stream, unless another process has done so.
    pub(super) async fn advance(&self, stream: &str) -> Result<()> {
        let values = json!({ ":old": self.stream, ":new": stream });
        self.update(DEFINITION, ["SET #stream = :new REMOVE #start", "#stream = :old"], values)
            .await
            .map(drop)
    }

    pub(super) async fn rows(&self) -> Result<Rows> {
        let mut rows = Rows::default();
        let mut request = query_of(&self.stream_key());
        loop {
            let page = self.ask("Query", request.clone()).await?.unwrap_or_default();
            for row in elements(&page["Items"]) {
                let id = text(row, "id").unwrap_or_default();
                if let Some(id) = id.strip_prefix(SHARD) {
                    rows.shards.insert(id.to_owned(), shard_row(row));
                } else if let Some(id) = id.strip_prefix(PROCESS) {
                    let [beat, seconds, options] =
                        ["beat", "lease", "options"].map(|it| number(row, it).unwrap_or(0));
                    rows.processes.insert(
                        id.to_owned(),
                        ProcessRow {
                            beat,
                            options,
                            lease: Duration::from_secs(seconds.min(86_400)),
                        },
                    );
                }
            }
            if page["LastEvaluatedKey"].is_null() {
                return Ok(rows);
            }
            request["ExclusiveStartKey"] = page["LastEvaluatedKey"].clone();
        }
    }

    pub(super) async fn add_process(
        &self,
        own: &str,
        lease_seconds: u32,
        options: u64,
    ) -> Result<()> {
        self.insert(
            &[PROCESS, own].concat(),
            json!({ "beat": 0, "lease": lease_seconds, "options": options }),
        )
        .await
    }

    /// False if the process has been removed.
    pub(super) async fn beat(&self, own: &str) -> Result<bool> {
        let expressions = ["ADD #beat :one", "attribute_exists(id)"];
        Ok(self
            .update(&[PROCESS, own].concat(), expressions, json!({ ":one": 1 }))
            .await?
            .is_some())
    }

    /// Frees all its shards, unless it has counted beyond `beat`.
    pub(super) async fn remove_process(&self, id: &str, beat: u64) -> Result<bool> {
        let (key, values) =
            (self.row(&[PROCESS, id].concat(), json!({})), typed(&json!({ ":beat": beat })));
        let request = json!({ "Key": key, "ConditionExpression": "beat <= :beat", "ExpressionAttributeValues": values });
        Ok(self.ask("DeleteItem", request).await?.is_some())
    }

    pub(super) async fn add_shard(&self, shard: &Listed, is_done: bool) -> Result<()> {
        self.add_shard_after(shard, is_done, 0).await
    }

    /// See [`ShardRow::expired_micros`].
    pub(super) async fn add_shard_after(
        &self,
        shard: &Listed,
        is_done: bool,
        expired_micros: u64,
    ) -> Result<()> {
        let now = self.endpoint.unix_seconds();
        let row = json!({ "parent": shard.parent, "first": shard.first, "added": now, "seen": now, "expired": expired_micros, "done": is_done.then_some(now) });
        self.insert(&[SHARD, &shard.id].concat(), row).await
    }

    pub(super) async fn remove_shard(&self, id: &str) -> Result<()> {
        self.ask("DeleteItem", json!({ "Key": self.row(&[SHARD, id].concat(), json!({})) }))
            .await
            .map(drop)
    }

    /// Takes a shard, and returns its row. None if another process came first.
    pub(super) async fn claim(
        &self,
        id: &str,
        seen: &ShardRow,
        own: &str,
    ) -> Result<Option<ShardRow>> {
        let condition = "attribute_exists(id) AND attribute_not_exists(#done) \
                         AND (attribute_not_exists(#owner) OR #owner = :own OR #owner = :seen)";
        let values = json!({ ":own": own, ":seen": seen.owner.as_deref().unwrap_or(own) });
        let row =
            self.update(&[SHARD, id].concat(), ["SET #owner = :own", condition], values).await?;
        Ok(row.as_ref().map(shard_row))
    }

    /// Sets an attribute of a shard, or removes it for null. False if the shard is no longer this process's.
    pub(super) async fn set(&self, id: &str, own: &str, name: &str, value: Value) -> Result<bool> {
        let update = if value.is_null() {
            format!("REMOVE #{name}")
        } else {
            format!("SET #{name} = :value")
        };
        let values = json!({ ":own": own, ":value": value });
        Ok(self.update(&[SHARD, id].concat(), [&update, "#owner = :own"], values).await?.is_some())
    }

    /// Writes to the failure table.
    pub(super) async fn add_failure(&self, id: &str, mut attributes: Value) -> Result<()> {
        attributes["failed"] = json!(self.endpoint.unix_seconds());
        let request = json!({ "TableName": self.failure_table, "Item": self.row(id, attributes) });
        Ok(self.endpoint.ask("PutItem", &request).await.map(drop)?)
    }

    /// Visits the trigger's rows in the failure tables, oldest table first, and by ascending id.
    pub(super) async fn for_each_failure(
        &self,
        mut visit: impl AsyncFnMut(FailureRow<'_>) -> Result<()>,
    ) -> Result<()> {
        let shared = self.has_shared_failures.then_some(SHARED_FAILURES);
        for table in shared.into_iter().chain([&*self.failure_table]) {
            let mut request = query_of(&self.id);
            request["TableName"] = json!(table);
            loop {
                let page = self.endpoint.ask("Query", &request).await?;
                for row in elements(&page["Items"]) {
                    let [id, record, omitted] = ["id", "record", "omitted"].map(|it| text(row, it));
                    let (id, is_cut) = (id.unwrap_or_default(), omitted.is_some());
                    visit(FailureRow { table, id, record, is_cut }).await?;
                }
                if page["LastEvaluatedKey"].is_null() {
                    break;
                }
                request["ExclusiveStartKey"] = page["LastEvaluatedKey"].clone();
            }
        }
        Ok(())
    }

    pub(super) async fn remove_failure(&self, row: &FailureRow<'_>) -> Result<()> {
        let request = json!({ "TableName": row.table, "Key": self.row(&row.id, json!({})) });
        Ok(self.endpoint.ask("DeleteItem", &request).await.map(drop)?)
    }
}
