//! Work that follows a write: indexes, streams, TTL and vectors. The floor is the same write without it.

use serde_json::{Value, json};

use super::inputs::{
    definitions, floats, index, key, number, order, orders, string, table, with, word,
};
use super::lab::{KEYS, Lab, feature};
use super::reads::{GET, QUERY};
use crate::error::BenchError;

const INDEXED: [&str; 5] = ["g0", "g1", "g2", "g3", "g4"];
const DIMENSIONS: u64 = 768;

pub(super) fn measure(lab: &mut Lab, items: u64) -> Result<(), BenchError> {
    writes(lab)?;
    stream(lab)?;
    for count in [items / 10, items] {
        whole_table(lab, count)?;
    }
    vectors(lab, items / 10)
}

fn writes(lab: &mut Lab) -> Result<(), BenchError> {
    let global = |keys: &[&str], projection| {
        let indexes = keys.iter().map(|key| index(&[key], projection));
        json!({"GlobalSecondaryIndexes": Value::from_iter(indexes)})
    };
    let local = json!({"LocalSecondaryIndexes": [index(&["id", "g0"], "ALL")]});
    let stream = json!({"StreamEnabled": true, "StreamViewType": "NEW_AND_OLD_IMAGES"});
    let tables = [
        ("plain", 0, json!({})),
        ("global-index", 1, global(&INDEXED[..1], "ALL")),
        ("five-global-indexes", 5, global(&INDEXED, "ALL")),
        ("keys-only-index", 1, global(&INDEXED[..1], "KEYS_ONLY")),
        ("local-index", 1, local),
        ("stream", 0, json!({"StreamSpecification": stream})),
    ];
    for (name, indexed, more) in &tables {
        lab.api.create(with(table(name, &["id", "sk"], &INDEXED[..*indexed]), more.clone()))?;
    }
    lab.calibrate();
    let key = |id: &str| with(key(id), json!({"sk": string("a")}));
    let item = |id: &str| {
        with(with(order(0), key(id)), Value::from_iter(INDEXED.map(|it| (it, string(id)))))
    };
    for (name, ..) in &tables {
        let row = feature(format!("Put a new order, {name}")).floor("Put a new order, plain");
        lab.requests(
            row.with_background(),
            "PutItem",
            json!({"TableName": name, "Item": item("@U")}),
        )?;
    }
    for name in ["plain", "keys-only-index", "stream"] {
        let large = |at: u64| with(item(&at.to_string()), json!({"v": string(word(at, 10_000))}));
        lab.api.load(name, (0..KEYS).map(|at| large(at).to_string()))?;
        let update = json!({
            "TableName": name,
            "Key": key("@K"),
            "UpdateExpression": "ADD n :one",
            "ExpressionAttributeValues": {":one": number(1)},
        });
        let row = feature(format!("Update a counter in 11 KB, {name}"));
        lab.requests(
            row.floor("Update a counter in 11 KB, plain").with_background(),
            "UpdateItem",
            update,
        )?;
    }
    Ok(())
}

fn stream(lab: &mut Lab) -> Result<(), BenchError> {
    let arn = lab.api.active("stream")?["LatestStreamArn"].take();
    let mut described = lab.api.call("DescribeStream", json!({"StreamArn": arn}))?;
    let shard = described["StreamDescription"]["Shards"][0]["ShardId"].take();
    let mut iterator = |kind| {
        let request = json!({"StreamArn": arn, "ShardId": shard, "ShardIteratorType": kind});
        lab.api.call("GetShardIterator", request)
    };
    let (first, latest) = (iterator("TRIM_HORIZON")?, iterator("LATEST")?);
    let count = |page: &Value| page["Records"].as_array().map_or(0, Vec::len) as u64;
    let records = count(&lab.api.until("GetRecords", first.clone(), |page| count(page) > 0)?);
    lab.requests(feature("GetRecords").items(records).floor(QUERY), "GetRecords", first)?;
    lab.requests(feature("GetRecords, empty").floor(GET), "GetRecords", latest)
}

fn whole_table(lab: &mut Lab, count: u64) -> Result<(), BenchError> {
    let name = format!("orders-{count}");
    let of_table = |more| with(json!({"TableName": name}), more);
    lab.api.create(table(&name, &["id"], &[]))?;
    // An expiry more than five years ago is ignored.
    let expired = std::time::UNIX_EPOCH.elapsed().unwrap_or_default().as_secs() - 60;
    let more = |at| with(key(at), json!({"g": string(word(at, 12)), "t": number(expired)}));
    let loading = format!("BatchWriteItem before an index, {count} orders");
    lab.api_job(feature(&loading).items(count), |api| api.load(&name, orders(count, more)))?;
    lab.api_job(feature(format!("Backfill, {count} orders")).items(count).floor(&loading), |api| {
        let updates = json!([{"Create": index(&["g"], "ALL")}]);
        let create = json!({"AttributeDefinitions": definitions(&["g"]), "GlobalSecondaryIndexUpdates": updates});
        api.call("UpdateTable", of_table(create))?;
        api.active(&name).map(drop)
    })?;
    let delete = json!({"GlobalSecondaryIndexUpdates": [{"Delete": {"IndexName": "by-g"}}]});
    lab.api.call("UpdateTable", of_table(delete))?;
    lab.api.active(&name)?;
    lab.meter.wait_until_quiet();
    lab.api_job(feature(format!("TTL, {count} orders")).items(count).floor(&loading), |api| {
        let ttl = json!({"TimeToLiveSpecification": {"Enabled": true, "AttributeName": "t"}});
        api.call("UpdateTimeToLive", of_table(ttl))?;
        let first = of_table(json!({"Limit": 1, "Select": "COUNT"}));
        api.until("Scan", first, |page| page["Count"] == 0).map(drop)
    })
}

fn vectors(lab: &mut Lab, most: u64) -> Result<(), BenchError> {
    let index = json!({
        "IndexName": "similar",
        "VectorAttribute": {"AttributeName": "v"},
        "Dimensions": DIMENSIONS,
        "DistanceFunction": "COSINE",
        "Projection": {"ProjectionType": "KEYS_ONLY"},
    });
    lab.api.create(with(table("documents", &["id"], &[]), json!({"VectorIndexes": [index]})))?;
    let vector = floats(most, DIMENSIONS);
    let search = json!({"TableName": "documents", "IndexName": "similar", "TopK": 10, "SearchVector": vector});
    for numbers in [0..most / 10, most / 10..most] {
        let count = numbers.end;
        let row = feature(format!("Store vectors, up to {count}")).items(count - numbers.start);
        let item = |at| with(key(at), json!({"v": {"L": floats(at, DIMENSIONS)}})).to_string();
        lab.api_job(row.floor("Put a list of 1,024 numbers"), |api| {
            api.load("documents", numbers.map(item))
        })?;
        let name = |count| format!("SearchVectors among {count}");
        let row = feature(name(count)).items(count).floor(name(most / 10));
        lab.requests(row, "SearchVectors", search.clone())?;
    }
    Ok(())
}
