//! Names what differs between the two tables: items, and parts of their definitions.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};

use forebay_core::item::{Item, ItemRef};
use forebay_server::console;
use serde_json::{Value, json};

use super::apply::Pair;
use super::table::Table;
use super::{Result, definition, elements};

/// How the items of these distinct keys differ now, by key.
pub(super) async fn of_items(pair: &Pair<'_>, keys: &[String]) -> Result<BTreeMap<String, String>> {
    let found = RefCell::new(BTreeMap::new());
    let compare = pair.source.get(keys, async |keys, sources| {
        let targets = pair.target.get_batch(keys.to_vec()).await?;
        for key in keys {
            let how = match (sources.get(key), targets.get(key)) {
                (Some(_), None) => "is missing in the target".to_owned(),
                (None, Some(item)) if !pair.is_expired(item) => "is only in the target".to_owned(),
                (Some(source), Some(target)) if source != target => {
                    let [Item(source), Item(target)] =
                        [source, target].map(|it| ItemRef::trusted(it).into());
                    format!("in the attributes {:?}", Vec::from_iter(differing(&source, &target)))
                }
                _ => continue,
            };
            found.borrow_mut().insert(key.clone(), how);
        }
        Ok(())
    });
    compare.await?;
    Ok(found.into_inner())
}

fn differing<'a, T: PartialEq>(
    left: &'a BTreeMap<String, T>,
    right: &'a BTreeMap<String, T>,
) -> BTreeSet<&'a String> {
    left.keys().chain(right.keys()).filter(|it| left.get(*it) != right.get(*it)).collect()
}

/// Prints each part in which the definitions differ now.
pub(super) async fn print_definitions(source: &Table<'_>, target: &Table<'_>) -> Result<()> {
    let (from, to) = (parts(source).await?, parts(target).await?);
    for name in differing(&from, &to) {
        let [from, to] =
            [&from, &to].map(|it| it.get(name).map_or("absent".to_owned(), Value::to_string));
        console::print(&format!(
            "definition: {name} is {from} in the source, and {to} in the target\n"
        ));
    }
    console::note(
        "not compared: resource policies, auto scaling, Kinesis destinations and the stream's consumers",
    );
    Ok(())
}

/// A table's settings, by name. Those that are off are absent.
async fn parts(table: &Table<'_>) -> Result<BTreeMap<String, Value>> {
    let now = table.describe_again().await?;
    let mut whole = definition::creation(&now);
    whole["Tags"] = json!(definition::tags(table).await?);
    whole["TimeToLive"] = json!(definition::ttl_attribute(table).await?);
    whole["StreamViewType"] = json!(definition::stream_view(&now));
    whole["DeletionProtectionEnabled"] = now["DeletionProtectionEnabled"].clone();
    whole["KMSMasterKeyArn"] = now["SSEDescription"]["KMSMasterKeyArn"].clone();
    whole["Replicas"] = elements(&now["Replicas"]).map(|it| it["RegionName"].clone()).collect();
    for rate in ["ReadUnitsPerSecond", "WriteUnitsPerSecond"] {
        whole[format!("WarmThroughput {rate}")] = now["WarmThroughput"][rate].clone();
    }
    match table.endpoint.ask("DescribeContinuousBackups", &json!({ "TableName": table.name })).await
    {
        Ok(backups) => {
            let recovery =
                &backups["ContinuousBackupsDescription"]["PointInTimeRecoveryDescription"];
            whole["PointInTimeRecovery"] =
                json!(recovery["PointInTimeRecoveryStatus"] == "ENABLED");
            whole["RecoveryPeriodInDays"] = recovery["RecoveryPeriodInDays"].clone();
        }
        Err(error) => {
            console::note(&format!("not compared: point-in-time recovery ({})", error.message))
        }
    }
    sort_sets(&mut whole);
    let mut parts = BTreeMap::new();
    for (member, value) in whole.as_object().into_iter().flatten() {
        let name_of = |it: &Value| {
            ["IndexName", "AttributeName", "Key"].iter().find_map(|name| it.get(name).cloned())
        };
        if name_of(&value[0]).is_some() {
            parts.extend(
                elements(value)
                    .filter_map(|it| Some((format!("{member} {}", name_of(it)?), it.clone()))),
            );
        } else if ![json!(null), json!(false), json!([]), json!("STANDARD")].contains(value) {
            parts.insert(member.clone(), value.clone());
        }
    }
    Ok(parts)
}

/// Only a key's attributes have an order.
fn sort_sets(value: &mut Value) {
    match value {
        Value::Array(list) => {
            list.iter_mut().for_each(sort_sets);
            list.sort_by_key(Value::to_string);
        }
        Value::Object(members) => {
            members
                .iter_mut()
                .filter(|(name, _)| *name != "KeySchema")
                .for_each(|(_, it)| sort_sets(it));
        }
        _ => {}
    }
}
