//! Gives the target the source's definition: keys, indexes, capacity and tags first, and the rest at the end.

use std::time::Instant;

use forebay_server::console;
use serde_json::{Value, json};

use super::table::Table;
use super::{Args, Result, elements, scan, usage};
use crate::api::endpoint::Endpoint;

const PROTECTION: &str = "DeletionProtectionEnabled";
const INDEX_LISTS: [&str; 3] = ["GlobalSecondaryIndexes", "LocalSecondaryIndexes", "VectorIndexes"];
const INDEX_MEMBERS: [&str; 7] = [
    "IndexName",
    "KeySchema",
    "Projection",
    "VectorAttribute",
    "SearchSchema",
    "Dimensions",
    "DistanceFunction",
];
/// What a new on-demand table of DynamoDB serves.
const ON_DEMAND_READ_UNITS: f64 = 12_000.0;

pub(super) async fn create<'a>(
    source: &Table<'_>,
    to: &'a Endpoint,
    name: &str,
) -> Result<Table<'a>> {
    let mut request = creation(&source.description);
    request["TableName"] = json!(name);
    let tags = tags(source).await?;
    if !tags.is_empty() {
        request["Tags"] = json!(tags);
    }
    match to.ask("CreateTable", &request).await {
        // The request may have been repeated after a lost response.
        Err(error) if error.kind == "ResourceInUse" => {}
        created => drop(created?),
    }
    console::note(&format!("created table {name} at {}", to.url));
    for member in ["SSEDescription", "Replicas"] {
        if source.description.get(member).is_some_and(|it| *it != json!([])) {
            console::note(&format!("not copied: the source's {member}"));
        }
    }
    // DynamoDB's descriptions are eventually consistent.
    let began = Instant::now();
    loop {
        if let Some(table) = Table::find(to, name).await? {
            table.note_arn("target");
            return Ok(table);
        }
        to.pause(began, "the new table is not visible yet").await?;
    }
}

fn pick(from: &Value, members: &[&str]) -> Value {
    members.iter().filter_map(|name| Some((*name, from.get(name)?.clone()))).collect()
}

fn is_provisioned(table: &Value) -> bool {
    table["BillingModeSummary"]["BillingMode"] != "PAY_PER_REQUEST"
        && table["ProvisionedThroughput"]["ReadCapacityUnits"].as_u64() > Some(0)
}

/// CreateTable's parameters for a table's description.
pub(super) fn creation(table: &Value) -> Value {
    let with_capacity = |of: &Value, members: &[&str]| {
        let mut request = pick(of, members);
        let (member, names) = match is_provisioned(table) {
            true => ("ProvisionedThroughput", ["ReadCapacityUnits", "WriteCapacityUnits"]),
            false => ("OnDemandThroughput", ["MaxReadRequestUnits", "MaxWriteRequestUnits"]),
        };
        for name in names.into_iter().filter(|name| of[member][name].as_u64() > Some(0)) {
            request[member][name] = of[member][name].clone();
        }
        request
    };
    let mut request = with_capacity(table, &["AttributeDefinitions", "KeySchema"]);
    request["BillingMode"] =
        json!(if is_provisioned(table) { "PROVISIONED" } else { "PAY_PER_REQUEST" });
    for list in INDEX_LISTS.into_iter().filter(|list| !table[list][0].is_null()) {
        let index = |index| with_capacity(index, &INDEX_MEMBERS);
        request[list] = elements(&table[list]).map(index).collect();
    }
    if let Some(class) = table["TableClassSummary"].get("TableClass") {
        request["TableClass"] = class.clone();
    }
    request
}

pub(super) async fn tags(table: &Table<'_>) -> Result<Vec<Value>> {
    let (mut tags, mut request) =
        (Vec::new(), json!({ "ResourceArn": table.description["TableArn"] }));
    loop {
        let page = match table.endpoint.ask("ListTagsOfResource", &request).await {
            Err(error) if matches!(&*error.kind, "AccessDenied" | "UnknownOperation") => {
                console::note(&format!(
                    "neither copied nor compared: the tags ({})",
                    error.message
                ));
                return Ok(tags);
            }
            page => page?,
        };
        // Only AWS may set these.
        let is_own = |tag: &&Value| tag["Key"].as_str().is_some_and(|key| !key.starts_with("aws:"));
        tags.extend(elements(&page["Tags"]).filter(is_own).cloned());
        let Some(token) = page["NextToken"].as_str() else { return Ok(tags) };
        request["NextToken"] = json!(token);
    }
}

/// Fails unless a new copy may write to the target.
pub(super) async fn check_target(
    source: &Table<'_>,
    target: &Table<'_>,
    args: &Args,
) -> Result<()> {
    let (from, to) = (&source.description, &target.description);
    let problem = if source.identity() == target.identity() {
        "is the source itself: name another endpoint, or --to-table"
    } else if key(from) != key(to) {
        "has another key than the source: delete it, or name another with --to-table"
    } else if !args.overwrite && !target.first_items(json!({ "Limit": 1 })).await?.is_empty() {
        "has items: check the order of --from and --to; then name another with --to-table, or add --overwrite to replace and delete them"
    } else if ttl_attribute(target).await?.is_some() {
        "has TTL enabled, which would delete items during the copy: disable it first"
    } else {
        note_missing_indexes(from, to);
        return check_protection(source, target, args).await;
    };
    Err(usage(format!("{target} {problem}")))
}

/// Fails if making the tables equal would delete most of a protected target.
pub(super) async fn check_protection(
    source: &Table<'_>,
    target: &Table<'_>,
    args: &Args,
) -> Result<()> {
    if target.description[PROTECTION] == true
        && !args.delete_protected
        && scan::prunes_most(source, target).await?
    {
        return Err(usage(format!(
            "{target} has deletion protection, and the source lacks most of its items: check the order of --from and \
             --to, or add --delete-protected to delete them"
        )));
    }
    Ok(())
}

fn note_missing_indexes(from: &Value, to: &Value) {
    for list in INDEX_LISTS {
        for name in elements(&from[list]).map(|index| &index["IndexName"]) {
            if elements(&to[list]).all(|index| index["IndexName"] != *name) {
                console::note(&format!("the existing target lacks the index {name}"));
            }
        }
    }
}

/// The definitions of the key's attributes.
fn key(table: &Value) -> Vec<&Value> {
    let definition = |key: &Value| {
        elements(&table["AttributeDefinitions"])
            .find(|it| it["AttributeName"] == key["AttributeName"])
    };
    elements(&table["KeySchema"]).filter_map(definition).collect()
}

/// The table's read units per second.
pub(super) fn read_capacity(table: &Value) -> f64 {
    let units = [
        &table["ProvisionedThroughput"]["ReadCapacityUnits"],
        &table["OnDemandThroughput"]["MaxReadRequestUnits"],
        &table["WarmThroughput"]["ReadUnitsPerSecond"],
    ];
    let mut units =
        units.into_iter().skip((!is_provisioned(table)).into()).filter_map(Value::as_f64);
    units.find(|units| *units > 0.0).unwrap_or(ON_DEMAND_READ_UNITS)
}

/// None unless the table's stream is enabled.
pub(super) fn stream_view(table: &Value) -> Option<String> {
    let stream = &table["StreamSpecification"];
    stream["StreamViewType"].as_str().filter(|_| stream["StreamEnabled"] == true).map(str::to_owned)
}

/// Enables the stream if necessary.
pub(super) async fn stream_arn(table: &Table<'_>) -> Result<String> {
    let mut now = table.describe_again().await?;
    if stream_view(&now).is_none() {
        now = enable_stream(table, "NEW_IMAGE").await?;
    }
    Ok(now["LatestStreamArn"].as_str().unwrap_or_default().to_owned())
}

/// Returns the table's description.
async fn enable_stream(table: &Table<'_>, view: &str) -> Result<Value> {
    let stream = json!({ "StreamEnabled": true, "StreamViewType": view });
    table.ask("UpdateTable", json!({ "StreamSpecification": stream })).await?;
    console::note(&format!("enabled a stream of {view} on {table}"));
    await_active(table, |it| stream_view(it).is_some()).await
}

async fn await_active(table: &Table<'_>, is_done: fn(&Value) -> bool) -> Result<Value> {
    let began = Instant::now();
    loop {
        let now = table.describe_again().await?;
        if now["TableStatus"] == "ACTIVE" && is_done(&now) {
            return Ok(now);
        }
        table
            .endpoint
            .pause(began, &format!("{table} or one of its indexes is not ACTIVE"))
            .await?;
    }
}

pub(super) async fn ttl_attribute(table: &Table<'_>) -> Result<Option<String>> {
    let ttl = &table.ask("DescribeTimeToLive", json!({})).await?["TimeToLiveDescription"];
    let is_on = matches!(ttl["TimeToLiveStatus"].as_str(), Some("ENABLED" | "ENABLING"));
    Ok(ttl["AttributeName"].as_str().filter(|_| is_on).map(str::to_owned))
}

/// Turns on what would have disturbed the copy, or repeated it to the stream's consumers. It may be repeated.
pub(super) async fn finish(
    source: &Table<'_>,
    target: &Table<'_>,
    view: Option<&str>,
) -> Result<()> {
    let has_indexes = |it: &Value| {
        INDEX_LISTS
            .iter()
            .flat_map(|list| elements(&it[list]))
            .all(|index| index["IndexStatus"] != "CREATING")
    };
    let now = await_active(target, has_indexes).await?;
    let is_protected = source.describe_again().await?[PROTECTION] == true;
    if let Some(view) = view.filter(|_| stream_view(&now).is_none()) {
        enable_stream(target, view).await?;
    }
    if is_protected && now[PROTECTION] != true {
        target.ask("UpdateTable", json!({ PROTECTION: true })).await?;
        console::note(&format!("enabled deletion protection on {target}"));
    }
    if let (Some(name), None) = (ttl_attribute(source).await?, ttl_attribute(target).await?) {
        enable_ttl(target, &name).await?;
    }
    Ok(())
}

/// DynamoDB rejects a second change of TTL within an hour. That must not delay a switch, because items only expire later.
async fn enable_ttl(table: &Table<'_>, name: &str) -> Result<()> {
    let ttl = json!({ "Enabled": true, "AttributeName": name });
    let request = json!({ "TableName": table.name, "TimeToLiveSpecification": ttl });
    match table.endpoint.ask("UpdateTimeToLive", &request).await {
        Ok(_) => console::note(&format!("enabled TTL by {name} on {table}")),
        Err(error) if error.kind == "Validation" => console::note(&format!(
            "warning: TTL is not enabled on {table} ({}); DynamoDB allows one change an hour, so enable it by {name} \
             yourself later",
            error.message
        )),
        Err(error) => return Err(error.into()),
    }
    Ok(())
}
