//! Reads and writes one table's items. They stay JSON text, unless they are compared.

use std::cell::Cell;
use std::collections::BTreeMap;
use std::fmt;
use std::time::Instant;

use forebay_core::item::{ItemRef, ItemWriter};
use forebay_dynamodb::{item_from_json, item_to_json};
use forebay_server::console;
use forebay_server::exit::{Exit, Failure};
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use serde::Deserialize;
use serde_json::value::RawValue;
use serde_json::{Value, json};

use super::{Result, elements};
use crate::api::endpoint::{Endpoint, Rejection, Sent};

const WRITES_MAX: usize = 25;
/// A request may have 16 MB as sent.
const WRITE_BYTES_MAX: usize = 8 << 20;
const READS_MAX: usize = 100;
/// For each page.
const BATCHES_IN_FLIGHT: usize = 4;

/// Encoded items, which are equal if their values are, by their keys in canonical JSON.
pub(super) type Items = BTreeMap<String, Vec<u8>>;

/// A table at the source's or the target's endpoint.
pub(super) struct Table<'a> {
    pub(super) endpoint: &'a Endpoint,
    pub(super) name: String,
    /// From DescribeTable, when the command began.
    pub(super) description: Value,
    /// Sorted.
    key_names: Vec<String>,
    /// Consumed so far.
    pub(super) read_units: Cell<f64>,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(super) struct Page {
    pub(super) items: Vec<Box<RawValue>>,
    pub(super) last_evaluated_key: Option<Value>,
    #[serde(default)]
    consumed_capacity: Value,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
struct BatchResponse {
    responses: Option<BTreeMap<String, Vec<Box<RawValue>>>>,
    unprocessed_items: BTreeMap<String, Vec<Value>>,
    unprocessed_keys: BTreeMap<String, Value>,
    consumed_capacity: Value,
}

impl BatchResponse {
    /// The items of BatchGetItem. A response with neither of its two members does not show that the others are absent.
    fn found(&self) -> std::result::Result<impl Iterator<Item = &RawValue>, &'static str> {
        if self.responses.is_none() && self.unprocessed_keys.is_empty() {
            return Err("BatchGetItem has returned no Responses");
        }
        Ok(self.responses.iter().flat_map(BTreeMap::values).flatten().map(Box::as_ref))
    }
}

pub(super) fn put(item: &str) -> String {
    format!(r#"{{"PutRequest":{{"Item":{item}}}}}"#)
}

pub(super) fn delete(key: &str) -> String {
    format!(r#"{{"DeleteRequest":{{"Key":{key}}}}}"#)
}

fn identity(description: &Value) -> String {
    ["TableName", "TableId", "CreationDateTime"].map(|it| description[it].to_string()).join(" ")
}

impl fmt::Display for Table<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "table {} at {}", self.name, self.endpoint.url)
    }
}

impl<'a> Table<'a> {
    /// Waits while the table is being created or deleted.
    pub(super) async fn find(endpoint: &'a Endpoint, name: &str) -> Result<Option<Table<'a>>> {
        let Some(description) = endpoint.describe(name).await? else { return Ok(None) };
        let keys = elements(&description["KeySchema"]);
        let mut key_names =
            Vec::from_iter(keys.filter_map(|key| Some(key["AttributeName"].as_str()?.to_owned())));
        key_names.sort();
        let (name, read_units) = (name.to_owned(), Cell::new(0.0));
        Ok(Some(Table { endpoint, name, description, key_names, read_units }))
    }

    /// Tells the table from any other, also from a later one of its name.
    pub(super) fn identity(&self) -> String {
        identity(&self.description)
    }

    /// Its present description. Fails if the name is now another table's.
    pub(super) async fn describe_again(&self) -> Result<Value> {
        let now =
            self.endpoint.describe(&self.name).await?.filter(|it| identity(it) == self.identity());
        now.ok_or_else(|| {
            Failure::new(
                Exit::Damage,
                format!("{self} was deleted during the copy, so do not switch"),
            )
        })
    }

    /// The ARN shows the account and the region that the credentials have reached.
    pub(super) fn note_arn(&self, role: &str) {
        console::note(&format!(
            "{role}: {}",
            self.description["TableArn"].as_str().unwrap_or(&self.name)
        ));
    }

    /// An operation that takes `TableName`.
    pub(super) async fn ask(&self, operation: &str, mut body: Value) -> Result<Value> {
        body["TableName"] = json!(self.name);
        Ok(self.endpoint.ask(operation, &body).await?)
    }

    /// The key and the encoding of an item, or of a key.
    pub(super) fn decode(&self, json: &RawValue) -> Result<(String, Vec<u8>)> {
        let invalid = |why: String| {
            let message = format!("{self} has an invalid item ({why}): {:.200}", json.get());
            Failure::new(Exit::Other, message)
        };
        let (item, mut key) = (item_from_json(json).map_err(invalid)?, Vec::new());
        let mut writer = ItemWriter::new(&mut key);
        for name in &self.key_names {
            let value = ItemRef::trusted(&item).get_encoded(name);
            let value = value.ok_or_else(|| invalid(format!("it lacks {name}")))?;
            writer.push_encoded(name, value).map_err(|it| invalid(it.to_string()))?;
        }
        writer.finish().map_err(|it| invalid(it.to_string()))?;
        Ok((item_to_json(ItemRef::trusted(&key)), item))
    }

    /// A strongly consistent page.
    pub(super) async fn scan(&self, mut request: Value) -> Result<Page> {
        request["TableName"] = json!(self.name);
        request["ConsistentRead"] = json!(true);
        request["ReturnConsumedCapacity"] = json!("TOTAL");
        let text = self.endpoint.call("Scan", &request.to_string()).await?;
        let page: Page = self.endpoint.parse(&text)?;
        self.count(&page.consumed_capacity, text.len().div_ceil(4096));
        Ok(page)
    }

    /// The first page of a scan that has items, if there is one.
    pub(super) async fn first_items(&self, mut request: Value) -> Result<Vec<Box<RawValue>>> {
        loop {
            let page = self.scan(request.clone()).await?;
            match page.last_evaluated_key {
                Some(key) if page.items.is_empty() => request["ExclusiveStartKey"] = key,
                _ => return Ok(page.items),
            }
        }
    }

    /// Emulators may report nothing.
    fn count(&self, consumed: &Value, estimated_units: usize) {
        let units = consumed["CapacityUnits"].as_f64().unwrap_or(estimated_units as f64);
        self.read_units.update(|sum| sum + units);
    }

    /// Reads the items of distinct keys with strong consistency, and passes each batch's keys and items to `visit`.
    pub(super) async fn get(
        &self,
        keys: &[String],
        visit: impl AsyncFn(&[String], Items) -> Result<()>,
    ) -> Result<()> {
        let batches = stream::iter(keys.chunks(READS_MAX));
        let visits =
            batches.map(async |keys| visit(keys, self.get_batch(keys.to_vec()).await?).await);
        visits.buffer_unordered(BATCHES_IN_FLIGHT).try_collect().await
    }

    pub(super) async fn get_batch(&self, mut keys: Vec<String>) -> Result<Items> {
        let (mut items, mut since) = (Items::new(), Instant::now());
        while !keys.is_empty() {
            let request = format!(r#"{{"ConsistentRead":true,"Keys":[{}]}}"#, keys.join(","));
            let response = self.batch("BatchGetItem", &request, "TOTAL").await?;
            self.count(&response.consumed_capacity[0], keys.len());
            // The copy deletes the items that the source does not return.
            let found = response.found().map_err(|it| self.endpoint.malformed(it))?;
            for item in found {
                items.extend([self.decode(item)?]);
            }
            let left = response.unprocessed_keys.values().flat_map(|it| elements(&it["Keys"]));
            self.keep_unprocessed(&mut keys, left, &mut since).await?;
        }
        Ok(items)
    }

    /// Applies [`put`]s and [`delete`]s of distinct keys, in any order.
    pub(super) async fn write(&self, writes: &[String]) -> Result<()> {
        let largest_bytes = writes.iter().map(String::len).max().unwrap_or(1);
        let batches =
            stream::iter(writes.chunks((WRITE_BYTES_MAX / largest_bytes).clamp(1, WRITES_MAX)));
        let written = batches.map(|writes| self.write_batch(writes.to_vec()));
        written.buffer_unordered(BATCHES_IN_FLIGHT).try_collect().await
    }

    async fn write_batch(&self, mut writes: Vec<String>) -> Result<()> {
        let mut since = Instant::now();
        while !writes.is_empty() {
            let request = format!("[{}]", writes.join(","));
            let response = match self.batch("BatchWriteItem", &request, "NONE").await {
                Err(error) if error.kind == "Validation" => {
                    return self.write_singly(&writes, error).await;
                }
                response => response?,
            };
            let left = response.unprocessed_items.values().flatten();
            self.keep_unprocessed(&mut writes, left, &mut since).await?;
        }
        Ok(())
    }

    /// Finds the item for which a batch was rejected, and names it.
    async fn write_singly(&self, writes: &[String], mut error: Rejection) -> Result<()> {
        if let [write] = writes {
            let request: BTreeMap<&str, BTreeMap<&str, &RawValue>> = self.endpoint.parse(write)?;
            for item in request.values().flat_map(BTreeMap::values) {
                error.message += &format!("; the item's key is {}", self.decode(item)?.0);
            }
            return Err(error.into());
        }
        for write in writes {
            Box::pin(self.write_batch(vec![write.clone()])).await?;
        }
        Ok(())
    }

    async fn batch(&self, operation: &str, request: &str, units: &str) -> Sent<BatchResponse> {
        let name = json!(self.name);
        let body = format!(
            r#"{{"ReturnConsumedCapacity":"{units}","RequestItems":{{{name}:{request}}}}}"#
        );
        self.endpoint.parse(&self.endpoint.call(operation, &body).await?)
    }

    /// Replaces `sent` with what is `left`, and pauses if that is anything.
    async fn keep_unprocessed(
        &self,
        sent: &mut Vec<String>,
        left: impl Iterator<Item = &Value>,
        progressed_at: &mut Instant,
    ) -> Result<()> {
        let before = std::mem::replace(sent, left.map(Value::to_string).collect());
        if sent.len() < before.len() {
            *progressed_at = Instant::now();
        }
        if !sent.is_empty() {
            self.endpoint.pause(*progressed_at, &format!("{self} is throttled")).await?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_response_of_batch_get_item_shows_that_items_are_absent() {
        let count = |json: &str| {
            let response: BatchResponse = serde_json::from_str(json).unwrap();
            response.found().map(Iterator::count).ok()
        };
        assert_eq!(count(r#"{"Responses":{"t":[{}]}}"#), Some(1));
        assert_eq!(count(r#"{"Responses":{"t":[]},"UnprocessedKeys":{}}"#), Some(0));
        assert_eq!([count("{}"), count(r#"{"message":"bad gateway"}"#)], [None; 2]);
    }
}
