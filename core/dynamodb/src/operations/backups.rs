//! CreateBackup, DescribeBackup, DeleteBackup and ListBackups.

use serde_json::{Value, json};

use super::names::{backup_arn, checked_table_name, optional_name, table_name};
use super::needs::{Asked, Asker, Need};
use super::table_description::{INDEX_LISTS, Table};
use super::{Context, Next, Operation, Parsed, archive_call};
use crate::auth::Right;
use crate::backup::{BackupAction, BackupDefect, BackupError, BackupFault, BackupInfo};
use crate::error::{Error, Exception, Result};
use crate::json::Params;
use crate::native::{NativeReply, unreadable};

const LIST_BACKUPS_MAX: i64 = 100;
/// Stands for all tables, so that only a key whose pattern is `*` has the right.
const ALL_TABLES: &str = "*";

/// An operation on one backup.
#[derive(Debug)]
struct OneBackup {
    table: String,
    action: BackupAction,
}

pub(super) fn create(params: &mut Params<'_>) -> Parsed {
    let table = table_name(params)?;
    let name = optional_name(params.require("BackupName"), "BackupName")?.unwrap_or_default();
    params.finish()?;
    Ok(Box::new(OneBackup { table, action: BackupAction::Create(name) }))
}

pub(super) fn describe(params: &mut Params<'_>) -> Parsed {
    by_arn(params, BackupAction::Describe)
}

pub(super) fn delete(params: &mut Params<'_>) -> Parsed {
    by_arn(params, BackupAction::Delete)
}

fn by_arn(params: &mut Params<'_>, action: fn(String) -> BackupAction) -> Parsed {
    let (table, id) = backup_arn(params.require("BackupArn"), "BackupArn")?.unwrap_or_default();
    params.finish()?;
    Ok(Box::new(OneBackup { table, action: action(id) }))
}

impl Operation for OneBackup {
    fn ask(&self, asker: &Asker<'_>) -> Asked {
        let part = match &self.action {
            BackupAction::Describe(id) | BackupAction::Delete(id) => Some(("backup", id.as_str())),
            _ => None,
        };
        asker.ask_for_tables(self, |need| Need { part, ..need })
    }

    fn resources(&self) -> &[String] {
        std::slice::from_ref(&self.table)
    }

    fn start(&mut self, _: &Context) -> Result<Next> {
        Ok(archive_call::send(&self.table, self.action.clone()))
    }

    fn reply(&mut self, context: &Context, _: usize, reply: &NativeReply) -> Result<Next> {
        let creates = matches!(self.action, BackupAction::Create(_));
        let result = archive_call::result(reply)?;
        let found = result.map_err(|error| match &self.action {
            BackupAction::Describe(id) | BackupAction::Delete(id) => {
                archive_call::about_backup(error, &context.backup_arn(&self.table, id))
            }
            _ => archive_call::exception(error, Exception::ContinuousBackupsUnavailable),
        })?;
        let backup = found.backups.first().ok_or_else(unreadable)?;
        let (mut details, source) = to_json(backup, context)?;
        if creates {
            return Ok(Next::json(&json!({ "BackupDetails": details })));
        }
        if matches!(self.action, BackupAction::Delete(_)) {
            details["BackupStatus"] = json!("DELETED");
        }
        Ok(Next::json(&json!({ "BackupDescription": {
            "BackupDetails": details,
            "SourceTableDetails": source,
            "SourceTableFeatureDetails": feature_details(backup, context)?,
        } })))
    }
}

/// The `BackupDetails` and the `SourceTableDetails`.
fn to_json(backup: &BackupInfo, context: &Context) -> Result<(Value, Value)> {
    let table = Table::from_item(&backup.table)?;
    let described = table.to_json(context);
    let totals = backup.totals.or(backup.pinned_bytes.map(|bytes| (0, bytes)));
    let (items, bytes) = totals.unwrap_or_default();
    // DynamoDB has only these three states.
    let status = match (backup.defect, totals) {
        (Some(BackupDefect::Failed), _) => "DELETED",
        (None, Some(_)) => "AVAILABLE",
        _ => "CREATING",
    };
    let details = json!({
        "BackupArn": context.backup_arn(&table.record.name, &backup.id),
        "BackupName": backup.name,
        "BackupSizeBytes": bytes,
        "BackupStatus": status,
        "BackupType": "USER",
        "BackupCreationDateTime": backup.unix_millis as f64 / 1e3,
    });
    let throughput = &described["ProvisionedThroughput"];
    let mut source = json!({
        "BillingMode": table.billing_mode(),
        "ItemCount": items,
        "ProvisionedThroughput": {
            "ReadCapacityUnits": throughput["ReadCapacityUnits"],
            "WriteCapacityUnits": throughput["WriteCapacityUnits"],
        },
        "TableCreationDateTime": described["CreationDateTime"],
        "TableSizeBytes": bytes,
    });
    copy(
        &described,
        &["KeySchema", "OnDemandThroughput", "TableArn", "TableId", "TableName"],
        &mut source,
    );
    Ok((details, source))
}

/// The `SourceTableFeatureDetails`.
fn feature_details(backup: &BackupInfo, context: &Context) -> Result<Value> {
    let table = Table::from_item(&backup.table)?;
    let (described, mut details) = (table.to_json(context), json!({}));
    let info = |index: &Value| {
        let mut info = json!({});
        copy(index, &["IndexName", "KeySchema", "Projection", "OnDemandThroughput"], &mut info);
        copy(
            index,
            &["VectorAttribute", "SearchSchema", "Dimensions", "DistanceFunction"],
            &mut info,
        );
        if let Some(units) = index.get("ProvisionedThroughput") {
            copy(
                units,
                &["ReadCapacityUnits", "WriteCapacityUnits"],
                &mut info["ProvisionedThroughput"],
            );
        }
        info
    };
    for kind in INDEX_LISTS {
        if let Some(indexes) = described[kind].as_array() {
            details[kind] = indexes.iter().map(info).collect();
        }
    }
    copy(&described, &["SSEDescription"], &mut details);
    if let Some(stream) = described.get("StreamSpecification") {
        details["StreamDescription"] = stream.clone();
    }
    if let Some(name) = &table.settings.features.ttl_attribute {
        details["TimeToLiveDescription"] =
            json!({ "AttributeName": name, "TimeToLiveStatus": "ENABLED" });
    }
    Ok(details)
}

fn copy(from: &Value, members: &[&str], to: &mut Value) {
    members
        .iter()
        .filter(|member| !from[member].is_null())
        .for_each(|member| to[member] = from[member].clone());
}

#[derive(Debug)]
struct List {
    /// Or [`ALL_TABLES`].
    table: String,
    action: BackupAction,
    limit: usize,
}

pub(super) fn list(params: &mut Params<'_>) -> Parsed {
    let table = params.text("TableName")?;
    let table = table.map(|given| checked_table_name(params, "TableName", &given));
    let limit = params.integer("Limit", 1..=LIST_BACKUPS_MAX)?.unwrap_or(LIST_BACKUPS_MAX) as usize;
    let lower = params.unix_millis("TimeRangeLowerBound")?.unwrap_or(0);
    let upper = params.unix_millis("TimeRangeUpperBound")?.unwrap_or(u64::MAX);
    let (_, after) = backup_arn(params, "ExclusiveStartBackupArn")?.unwrap_or_default();
    let kind = params.choice("BackupType", &["USER", "SYSTEM", "AWS_BACKUP", "ALL"])?;
    params.finish()?;
    if lower > upper {
        return Err(Error::validation("TimeRangeLowerBound must not be after TimeRangeUpperBound"));
    }
    // All backups are of the type USER. One more than the limit shows whether another page follows.
    let wanted = if matches!(kind, None | Some("USER" | "ALL")) { limit + 1 } else { 0 };
    Ok(Box::new(List {
        table: table.unwrap_or_else(|| ALL_TABLES.to_owned()),
        action: BackupAction::List {
            prefix: params.namespace.to_string(),
            after,
            created: lower..upper,
            limit: wanted,
        },
        limit,
    }))
}

impl Operation for List {
    fn ask(&self, asker: &Asker<'_>) -> Asked {
        let on_table = Need::new(asker.action(), Right::Describe, &self.table);
        asker.heed_denies(&on_table)?;
        asker.ask(&Need { part: Some(("backup", "*")), ..on_table })
    }

    fn resources(&self) -> &[String] {
        std::slice::from_ref(&self.table)
    }

    fn start(&mut self, _: &Context) -> Result<Next> {
        let table = if self.table == ALL_TABLES { "" } else { &self.table };
        Ok(archive_call::send(table, self.action.clone()))
    }

    fn reply(&mut self, context: &Context, _: usize, reply: &NativeReply) -> Result<Next> {
        let backups = match archive_call::result(reply)? {
            Ok(found) => found.backups,
            Err(BackupError { fault: BackupFault::NoArchive, .. }) => Vec::new(),
            Err(error) => return Err(archive_call::exception(error, Exception::Validation)),
        };
        let summary = |backup| {
            let (mut summary, source) = to_json(backup, context)?;
            copy(&source, &["TableArn", "TableId", "TableName"], &mut summary);
            Ok(summary)
        };
        let summaries = backups.iter().take(self.limit).map(summary).collect::<Result<Vec<_>>>()?;
        let mut body = json!({ "BackupSummaries": summaries });
        if backups.len() > self.limit {
            body["LastEvaluatedBackupArn"] = summaries[self.limit - 1]["BackupArn"].clone();
        }
        Ok(Next::json(&body))
    }
}
