//! DescribeContinuousBackups and UpdateContinuousBackups. Point-in-time recovery is on for a table if the cluster has
//! an archive and the table has not opted out. The archive that `dev` starts for one table has all tables, but the others
//! are described as before.

use serde_json::{Value, json};

use forebay_core::plural::counted;
use forebay_core::time::Nanos;

use super::names::table_name;
use super::table_description::{Table, describe_request};
use super::update_table::{Change, modify};
use super::{Context, Next, Operation, Parsed, archive_call};
use crate::backup::{BackupAction, BackupError, BackupFault, BackupReply};
use crate::error::{Error, Exception, Result};
use crate::json::Params;
use crate::native::NativeReply;

/// DynamoDB's longest recovery period.
const RECOVERY_DAYS_MAX: u32 = 35;
/// How often and how many times a request that enables recovery checks whether the table has a restorable time.
const WINDOW_POLL_NANOS: u64 = 100 * Nanos::PER_MILLI;
const WINDOW_POLLS_MAX: u32 = 80;

/// `PointInTimeRecoverySpecification`.
#[derive(Clone, Copy, Debug)]
struct Specification {
    is_enabled: bool,
    /// None for the cluster's period.
    days: Option<u32>,
}

impl Change for Specification {
    fn apply(&self, table: &mut Table) -> Result<bool> {
        table.settings.archive_disabled = !self.is_enabled;
        if self.is_enabled {
            table.settings.history.is_recovery_unrequested = false;
            table.settings.set_recovery_days(self.days);
        }
        Ok(false)
    }
}

#[derive(Debug)]
enum Stage {
    AskingArchive,
    Modifying(Box<dyn Operation>),
    /// With the checks so far.
    AwaitingWindow(u32),
    Describing,
}

#[derive(Debug)]
struct ContinuousBackups {
    name: String,
    wanted: Option<Specification>,
    stage: Stage,
    /// None if the cluster has no archive.
    archive: Option<BackupReply>,
}

pub(super) fn describe(params: &mut Params<'_>) -> Parsed {
    begin(table_name(params)?, None, params)
}

pub(super) fn update(params: &mut Params<'_>) -> Parsed {
    const SPECIFICATION: &str = "PointInTimeRecoverySpecification";
    const ENABLED: &str = "PointInTimeRecoveryEnabled";
    let (name, mut wanted) = (table_name(params)?, None);
    if let Some(mut given) = params.require(SPECIFICATION).object(SPECIFICATION)? {
        let is_enabled = given.require(ENABLED).get(ENABLED)?.unwrap_or_default();
        let days = given.integer("RecoveryPeriodInDays", 1..=RECOVERY_DAYS_MAX.into())?;
        given.reject_unread()?;
        wanted = Some(Specification { is_enabled, days: days.map(|it| it as u32) });
    }
    let operation = begin(name, wanted, params)?;
    if wanted.is_some_and(|it| !it.is_enabled && it.days.is_some()) {
        return Err(Error::validation(
            "Invalid Request: Cannot specify RecoveryPeriodInDays when disabling point-in-time recovery.",
        ));
    }
    Ok(operation)
}

fn begin(name: String, wanted: Option<Specification>, params: &Params<'_>) -> Parsed {
    params.finish()?;
    Ok(Box::new(ContinuousBackups { name, wanted, stage: Stage::AskingArchive, archive: None }))
}

impl Operation for ContinuousBackups {
    fn resources(&self) -> &[String] {
        std::slice::from_ref(&self.name)
    }

    fn start(&mut self, context: &Context) -> Result<Next> {
        let enables = context.options.starts_archive && self.wanted.is_some_and(|it| it.is_enabled);
        let action = if enables { BackupAction::Enable } else { BackupAction::Window };
        Ok(archive_call::send(&self.name, action))
    }

    fn reply(&mut self, context: &Context, _: usize, reply: &NativeReply) -> Result<Next> {
        self.advance(context, reply).map_err(|error| match error.exception {
            Exception::ResourceNotFound => {
                Error::new(Exception::TableNotFound, format!("Table not found: {}", self.name))
            }
            Exception::ResourceInUse => {
                Error::new(Exception::ContinuousBackupsUnavailable, error.message)
            }
            _ => error,
        })
    }
}

impl ContinuousBackups {
    fn lacks_window(&self) -> bool {
        self.wanted.is_some_and(|it| it.is_enabled)
            && self.archive.as_ref().is_some_and(|it| it.window.is_none())
    }

    fn advance(&mut self, context: &Context, reply: &NativeReply) -> Result<Next> {
        match &mut self.stage {
            Stage::AskingArchive => {
                let enables = self.wanted.is_some_and(|wanted| wanted.is_enabled);
                self.archive = match archive_call::result(reply)? {
                    Err(BackupError { fault: BackupFault::NoArchive, .. }) if !enables => None,
                    result => Some(result.map_err(|error| {
                        archive_call::exception(error, Exception::ContinuousBackupsUnavailable)
                    })?),
                };
                if let Some((wanted, archive)) = self.wanted.as_mut().zip(self.archive.as_ref()) {
                    let days = recovery_days(archive);
                    if wanted.days > Some(days) {
                        return Err(Error::validation(format!(
                            "RecoveryPeriodInDays exceeds this cluster's retention of {}; raise \
                             retention_days in [archive]",
                            counted(days, "day")
                        )));
                    }
                    wanted.days.take_if(|it| *it == days);
                    let mut modify = modify(self.name.clone(), *wanted)?;
                    let next = modify.start(context);
                    self.stage = Stage::Modifying(modify);
                    return next;
                }
            }
            Stage::Modifying(modify) => match modify.reply(context, 0, reply)? {
                Next::Done(_) if self.lacks_window() => {
                    self.stage = Stage::AwaitingWindow(0);
                    return self.start(context);
                }
                Next::Done(_) => {}
                next => return Ok(next),
            },
            // Recovery is enabled, so a failed check is no error.
            &mut Stage::AwaitingWindow(polls) => {
                if let Ok(Ok(archive)) = archive_call::result(reply) {
                    self.archive = Some(archive);
                    if self.lacks_window() && polls < WINDOW_POLLS_MAX {
                        self.stage = Stage::AwaitingWindow(polls + 1);
                        return Ok(Next::StartAfter { nanos: WINDOW_POLL_NANOS });
                    }
                }
            }
            Stage::Describing => {
                let table = Table::from_reply(reply, &self.name)?;
                let description = self.description(&table, context);
                return Ok(Next::json(&json!({ "ContinuousBackupsDescription": description })));
            }
        }
        self.stage = Stage::Describing;
        Ok(describe_request(&self.name))
    }

    fn description(&self, table: &Table, context: &Context) -> Value {
        let settings = &table.settings;
        let status = |is_enabled| if is_enabled { "ENABLED" } else { "DISABLED" };
        let archive = self
            .archive
            .as_ref()
            .filter(|_| settings.is_archived() && !table.hides_recovery(context));
        let mut recovery = json!({ "PointInTimeRecoveryStatus": status(archive.is_some()) });
        if let Some(archive) = archive {
            let own = settings.recovery_days();
            recovery["RecoveryPeriodInDays"] =
                json!(recovery_days(archive).min(own.unwrap_or(u32::MAX)));
            if let Some((earliest, latest)) = archive.window {
                let own_seconds = own.map_or(u64::MAX, |days| u64::from(days) * 86_400);
                let earliest = (context.now_micros / 1_000_000)
                    .saturating_sub(own_seconds)
                    .max(earliest)
                    .min(latest);
                recovery["EarliestRestorableDateTime"] = json!(earliest);
                recovery["LatestRestorableDateTime"] = json!(latest);
            }
        }
        json!({
            "ContinuousBackupsStatus": status(self.archive.is_some()),
            "PointInTimeRecoveryDescription": recovery,
        })
    }
}

impl Table {
    /// Whether `dev` describes the table's recovery as disabled, because no request has enabled it.
    pub(super) fn hides_recovery(&self, context: &Context) -> bool {
        context.options.starts_archive && self.settings.history.is_recovery_unrequested
    }
}

fn recovery_days(archive: &BackupReply) -> u32 {
    archive.retention_days.min(RECOVERY_DAYS_MAX)
}
