//! RestoreTableToPointInTime and RestoreTableFromBackup. Both operations respond as soon as the new table exists. The
//! table stays closed to clients until the restore is complete.

use forebay_core::admission::Capacity;
use forebay_core::table::TableStatus;
use forebay_policy::Action;
use serde_json::json;

use super::create_table::Declared;
use super::encryption::Encryption;
use super::index_definition::read_choice;
use super::names::{backup_arn, checked_table_name, optional_table_name};
use super::needs::{Asked, Asker, Keys, Need};
use super::table_description::{Table, describe_request};
use super::vector_definition::{VectorDefinition, read_list};
use super::{Context, Next, Operation, Parsed, archive_call};
use crate::auth::Right;
use crate::backup::{BackupAction, IndexChoice, RestorePoint};
use crate::error::{Error, Exception, Result};
use crate::index_choice::{ChosenIndex, key_names};
use crate::json::Params;
use crate::native::NativeReply;

#[derive(Debug)]
struct Restore {
    source: String,
    point: RestorePoint,
    target: Target,
    is_created: bool,
}

/// The table that a restore creates: its name, and the settings that override those of the source table.
#[derive(Debug)]
struct Target {
    name: String,
    capacity: Option<Capacity>,
    global_indexes: IndexChoice,
    local_indexes: IndexChoice,
    vector_indexes: IndexChoice,
    on_demand_max: [Option<u64>; 2],
    encryption: Option<Encryption>,
}

pub(super) fn to_point_in_time(params: &mut Params<'_>) -> Parsed {
    let arn = params.text("SourceTableArn")?;
    let by_arn = arn.map(|arn| checked_table_name(params, "SourceTableArn", &arn));
    let by_name = optional_table_name(params, "SourceTableName")?;
    let is_latest = params.get("UseLatestRestorableTime")?.unwrap_or(false);
    let unix_millis = params.unix_millis("RestoreDateTime")?;
    let target = read_target(params)?;
    let Some(source) = by_arn.xor(by_name) else {
        return Err(Error::validation(
            "Exactly one of SourceTableArn and SourceTableName must be specified",
        ));
    };
    let point = match (is_latest, unix_millis) {
        (true, None) => RestorePoint::Latest,
        (false, Some(unix_millis)) => RestorePoint::UnixMillis(unix_millis),
        _ => {
            return Err(Error::validation(
                "Exactly one of RestoreDateTime and UseLatestRestorableTime must be specified",
            ));
        }
    };
    Ok(Box::new(Restore { source, point, target, is_created: false }))
}

pub(super) fn from_backup(params: &mut Params<'_>) -> Parsed {
    let (source, id) = backup_arn(params.require("BackupArn"), "BackupArn")?.unwrap_or_default();
    let target = read_target(params)?;
    let point = RestorePoint::Backup(id);
    Ok(Box::new(Restore { source, point, target, is_created: false }))
}

/// Reads the parameters that both restore operations share.
fn read_target(params: &mut Params<'_>) -> Result<Target> {
    let name = optional_table_name(params.require("TargetTableName"), "TargetTableName")?;
    let declared = Declared::read_overrides(params)?;
    params.check_constraints()?;
    let global_indexes = read_choice(params, "GlobalSecondaryIndexOverride", false)?;
    let local_indexes = read_choice(params, "LocalSecondaryIndexOverride", true)?;
    let vector_indexes = read_vector_choice(params)?;
    params.reject_unread()?;
    let capacity = declared.has_billing().then(|| declared.capacity(false)).transpose()?;
    Ok(Target {
        name: name.unwrap_or_default(),
        capacity,
        global_indexes,
        local_indexes,
        vector_indexes,
        on_demand_max: declared.limits.maxima(None, capacity.unwrap_or(Capacity::OnDemand))?,
        encryption: declared.encryption,
    })
}

fn read_vector_choice(params: &mut Params<'_>) -> Result<IndexChoice> {
    let Some(list) = read_list(params, "VectorIndexOverride")? else {
        return Ok(IndexChoice::default());
    };
    params.check_constraints()?;
    let chosen = |it: VectorDefinition| {
        let any_types = it.search_schema.iter().map(|(name, _)| (name.clone(), "S")).collect();
        let (keys, projected) = (key_names(&it.schema(&any_types)?), it.projected()?);
        let (provisioned, on_demand_max, warm) = Default::default();
        Ok(ChosenIndex { name: it.name, keys, projected, provisioned, on_demand_max, warm })
    };
    list.into_iter().map(chosen).collect::<Result<_>>().map(IndexChoice::Only)
}

impl Operation for Restore {
    fn ask(&self, asker: &Asker<'_>) -> Asked {
        use Action::{BatchWriteItem, DeleteItem, GetItem, PutItem, Query, Scan, UpdateItem};
        let all_items = |action, right, table| Need {
            keys: Keys::All,
            returns_all: true,
            ..Need::new(action, right, table)
        };
        // As in DynamoDB, the new table needs the actions on items instead of the restore's own.
        for action in [Scan, Query, GetItem, PutItem, UpdateItem, DeleteItem, BatchWriteItem] {
            asker.ask(&all_items(action, Right::Admin, &self.target.name))?;
        }
        asker.heed_denies(&Need::new(asker.action(), Right::Admin, &self.target.name))?;
        let part = match &self.point {
            RestorePoint::Backup(id) => Some(("backup", id.as_str())),
            _ => None,
        };
        asker.ask(&Need { part, ..all_items(asker.action(), Right::Read, &self.source) })
    }

    fn resources(&self) -> &[String] {
        std::slice::from_ref(&self.target.name)
    }

    fn copied_table(&self) -> Option<&String> {
        Some(&self.source)
    }

    fn start(&mut self, context: &Context) -> Result<Next> {
        let action = BackupAction::Restore {
            point: self.point.clone(),
            target: self.target.name.clone(),
            capacity: self.target.capacity,
            global_indexes: self.target.global_indexes.clone(),
            local_indexes: self.target.local_indexes.clone(),
            vector_indexes: self.target.vector_indexes.clone(),
            on_demand_max: self.target.on_demand_max,
            kms_key: self.target.encryption.as_ref().map(|it| it.key_arn(context)).transpose()?,
            enforce_capacity: context.options.enforce_capacity,
        };
        Ok(archive_call::send(&self.source, action))
    }

    fn reply(&mut self, context: &Context, _: usize, reply: &NativeReply) -> Result<Next> {
        if std::mem::replace(&mut self.is_created, true) {
            let mut table = Table::from_reply(reply, &self.target.name)?;
            if self.target.on_demand_max.iter().flatten().any(|units| *units > 0) {
                table.check_extended()?;
            }
            // The restore of a small table may be complete already, while some routers do not serve the table yet. A
            // client that saw the status ACTIVE could then fail at such a router. Only DescribeTable checks that the
            // routers serve the table, so this response always reports CREATING.
            table.record.status = TableStatus::Creating;
            return Ok(Next::json(&json!({ "TableDescription": table.to_json(context) })));
        }
        let no_archive = match self.point {
            RestorePoint::Backup(_) => Exception::BackupNotFound,
            _ => Exception::PointInTimeRecoveryUnavailable,
        };
        archive_call::result(reply)?.map_err(|error| archive_call::exception(error, no_archive))?;
        Ok(describe_request(&self.target.name))
    }
}
