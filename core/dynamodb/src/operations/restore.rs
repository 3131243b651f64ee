//! RestoreTableToPointInTime and RestoreTableFromBackup. Both operations respond as soon as the new table exists. The
//! table stays closed to clients until the restore is complete.

use forebay_core::admission::Capacity;
use forebay_core::calendar::utc;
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
use crate::backup::{BackupAction, BackupError, BackupFault, IndexChoice, RestorePoint};
use crate::error::{Error, Exception, Result, capitalized};
use crate::index_choice::{ChosenIndex, key_names};
use crate::json::Params;
use crate::native::NativeReply;

#[derive(Debug)]
struct Restore {
    source: String,
    point: RestorePoint,
    target: Target,
    stage: Stage,
}

/// What the next reply is about.
#[derive(Debug)]
enum Stage {
    /// The source's settings, in `dev`.
    Checking,
    Creating,
    /// The new table.
    Describing,
    /// The table that has the target's name, for the error's message.
    Occupied,
    /// The source's restorable times, for the message of this error.
    OutsideWindow(Error),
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
        (true, Some(_)) => {
            return Err(Error::validation(
                "Invalid Request: Both RestoreDateTime and UseLatestRestorableTime cannot be set for point-in-time \
                 restore request. Please specify either RestoreDateTime time or UseLatestRestorableTime",
            ));
        }
        (false, None) => {
            return Err(Error::validation(
                "Invalid Request: Either one of RestoreDateTime or UseLatestRestorableTime must be specified, but not \
                 both",
            ));
        }
    };
    Ok(Box::new(Restore { source, point, target, stage: Stage::Checking }))
}

pub(super) fn from_backup(params: &mut Params<'_>) -> Parsed {
    let (source, id) = backup_arn(params.require("BackupArn"), "BackupArn")?.unwrap_or_default();
    let target = read_target(params)?;
    let point = RestorePoint::Backup(id);
    Ok(Box::new(Restore { source, point, target, stage: Stage::Creating }))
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
        if matches!(self.stage, Stage::Checking) && context.options.starts_archive {
            return Ok(describe_request(&self.source));
        }
        self.stage = Stage::Creating;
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
        let name = &self.target.name;
        match std::mem::replace(&mut self.stage, Stage::Describing) {
            // The archive also has deleted tables, so a source that is not found is no error yet.
            Stage::Checking => match Table::from_reply(reply, &self.source) {
                Ok(source) if source.hides_recovery(context) => Err(Error::new(
                    Exception::PointInTimeRecoveryUnavailable,
                    format!("Point in time recovery is not enabled for table '{}'", self.source),
                )),
                _ => self.start(context),
            },
            Stage::Creating => match archive_call::result(reply)? {
                Ok(_) => Ok(describe_request(name)),
                Err(error) => self.explain(context, error),
            },
            Stage::Describing => {
                let mut table = Table::from_reply(reply, name)?;
                // The restore of a small table may be complete already, while some routers do not serve the table
                // yet. A client that saw the status ACTIVE could then fail at such a router. Only DescribeTable checks
                // that the routers serve the table, so this response always reports CREATING.
                table.record.status = TableStatus::Creating;
                Ok(Next::json(&json!({ "TableDescription": table.to_json(context) })))
            }
            Stage::Occupied => Err(occupied(context, name, Table::from_reply(reply, name).ok())),
            Stage::OutsideWindow(error) => {
                let window = archive_call::result(reply).ok().and_then(|it| it.ok()?.window);
                let (RestorePoint::UnixMillis(millis), Some((earliest, latest))) =
                    (&self.point, window)
                else {
                    return Err(error);
                };
                // A wrong clock or a fork can rule out a time within the window. The node's message explains that.
                if (earliest * 1000..=latest * 1000).contains(millis) {
                    return Err(error);
                }
                let fraction = if millis % 1000 == 0 {
                    "Z".to_owned()
                } else {
                    format!(".{:03}Z", millis % 1000)
                };
                let message = format!(
                    "RestoreDateTime '{}' must be within EarliestRestorableDateTime '{}' and LatestRestorableDateTime \
                     '{}' for table '{}'",
                    utc(millis / 1000).replace('Z', &fraction),
                    utc(earliest),
                    utc(latest),
                    self.source
                );
                Err(Error::new(error.exception, message))
            }
        }
    }
}

impl Restore {
    /// Fails in DynamoDB's words, or asks for what these need.
    fn explain(&mut self, context: &Context, mut error: BackupError) -> Result<Next> {
        let (source, detail) = (&self.source, capitalized(&error.message));
        error.message = match (error.fault, &self.point) {
            (BackupFault::TableExists, _) => {
                self.stage = Stage::Occupied;
                return Ok(describe_request(&self.target.name));
            }
            (_, RestorePoint::Backup(id)) => {
                return Err(archive_call::about_backup(error, &context.backup_arn(source, id)));
            }
            (BackupFault::InvalidTime, _) => {
                self.stage =
                    Stage::OutsideWindow(Error::new(Exception::InvalidRestoreTime, detail));
                return Ok(archive_call::send(source, BackupAction::Window));
            }
            (BackupFault::NoTable, _) => format!("Table not found: {source}. {detail}"),
            (BackupFault::NotArchived | BackupFault::NoArchive, _) => {
                format!("Point in time recovery is not enabled for table '{source}'. {detail}")
            }
            _ => detail,
        };
        Err(archive_call::exception(error, Exception::PointInTimeRecoveryUnavailable))
    }
}

/// The error for a target whose name belongs to `table`.
fn occupied(context: &Context, name: &str, table: Option<Table>) -> Error {
    let Some(table) = table.filter(|it| it.record.status != TableStatus::Active) else {
        return Error::new(Exception::TableAlreadyExists, format!("Table already exists: {name}"));
    };
    let restore = table.settings.restore.filter(|it| !it.is_import());
    let message =
        match restore.and_then(|it| Some(context.backup_arn(&it.source_table, &it.backup?))) {
            _ if table.record.status != TableStatus::Creating => {
                format!("Table is being deleted: {name}")
            }
            Some(arn) => format!("Table: {name} is already being restored from backup: {arn}"),
            None => format!("Table is in the process of being created: {name}"),
        };
    Error::new(Exception::TableInUse, message)
}
