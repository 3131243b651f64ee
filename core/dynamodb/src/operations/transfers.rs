//! ExportTableToPointInTime and ImportTable, and the operations that describe and list them. A node does the work.

use std::sync::LazyLock;

use forebay_core::table::validate_table_name;
use forebay_policy::ACCOUNT;
use serde_json::{Value, json};

use super::create_table::{self, Create};
use super::names::{checked_table_name, name_in_arn};
use super::needs::{Asked, Asker, Need};
use super::{Context, Next, Operation, Parsed, archive_call};
use crate::backup::{BackupAction, BackupError, BackupFault};
use crate::error::{Error, Exception, Result, capitalized};
use crate::json::{Params, parse};
use crate::native::{NativeReply, unreadable};
use crate::transfer::Direction::{self, Export, Import};
use crate::transfer::{CANCELLED, Increment, Transfer, TransferAction, TransferRequest};

const INCREMENT: &str = "IncrementalExportSpecification";
const PAGE_MAX: i64 = 25;
/// Stands for all tables, so that only a key whose pattern is `*` has the right.
const ALL_TABLES: &str = "*";
/// The least length of ListImports' `NextToken`, which must be hexadecimal digits.
const TOKEN_DIGITS: usize = 112;
const PARAMETERS_BYTES_MAX: usize = 64 * 1024;

#[derive(Debug)]
struct TransferCall {
    direction: Direction,
    /// Or [`ALL_TABLES`].
    table: String,
    action: TransferAction,
    /// An import's table.
    new_table: Option<Create>,
}

pub(super) fn export(params: &mut Params<'_>) -> Parsed {
    let repeated = "ClientToken S3Bucket S3BucketOwner S3Prefix S3SseAlgorithm";
    let parameters = peek_all(params, repeated)?;
    let table = table_arn(params.require("TableArn"))?;
    let mut unix_millis = params.unix_millis("ExportTime")?;
    let (bucket, prefix) = location(params, "S3Prefix")?;
    params.sized_text("ClientToken", 1..=1024)?;
    let format = params.choice("ExportFormat", &["ION", "DYNAMODB_JSON"])?;
    let kind = params.choice("ExportType", &["FULL_EXPORT", "INCREMENTAL_EXPORT"])?;
    let encryption = params.choice("S3SseAlgorithm", &["AES256", "KMS"])?;
    let period = params.object(INCREMENT)?.map(|mut it| read_increment(&mut it)).transpose()?;
    params.check_constraints()?;
    if encryption == Some("KMS") {
        return Err(Error::unsupported("the S3SseAlgorithm KMS"));
    }
    for name in ["S3SseKmsKeyId", "FilterSpecification"] {
        if params.raw(name).is_some() {
            return Err(Error::unsupported(format_args!("the parameter {name}")));
        }
    }
    params.finish()?;
    let is_incremental = kind == Some("INCREMENTAL_EXPORT");
    if is_incremental != period.is_some() || is_incremental && unix_millis.is_some() {
        return Err(Error::validation(format!(
            "The ExportType INCREMENTAL_EXPORT and an {INCREMENT} require each other, and exclude ExportTime"
        )));
    }
    if let Some((increment, to)) = period {
        if to.is_some_and(|to| to <= increment.from_unix_millis) {
            return Err(Error::new(
                Exception::InvalidExportTime,
                "ExportFromTime must precede ExportToTime",
            ));
        }
        unix_millis = to;
    }
    let (is_ion, increment) = (format == Some("ION"), period.map(|it| it.0));
    let request = TransferRequest {
        bucket,
        prefix,
        unix_millis,
        parameters,
        is_ion,
        increment,
        ..Default::default()
    };
    let action = TransferAction::Begin { request: request.into(), table: Vec::new() };
    Ok(Box::new(TransferCall { direction: Export, table, action, new_table: None }))
}

/// Also returns `ExportToTime`.
fn read_increment(params: &mut Params<'_>) -> Result<(Increment, Option<u64>)> {
    let from = params.require("ExportFromTime").unix_millis("ExportFromTime")?;
    let view = params.choice("ExportViewType", &["NEW_IMAGE", "NEW_AND_OLD_IMAGES"])?;
    let increment = Increment {
        from_unix_millis: from.unwrap_or_default(),
        has_old_images: view != Some("NEW_IMAGE"),
    };
    Ok((increment, params.unix_millis("ExportToTime")?))
}

pub(super) fn import(params: &mut Params<'_>) -> Parsed {
    let repeated = "ClientToken S3BucketSource InputFormat InputFormatOptions InputCompressionType \
                    TableCreationParameters";
    let parameters = peek_all(params, repeated)?;
    params.sized_text("ClientToken", 1..=1024)?;
    let source = params.require("S3BucketSource").object("S3BucketSource")?;
    let source = source.map(|mut source| location(&mut source, "S3KeyPrefix")).transpose()?;
    params.require("InputFormat").choice("InputFormat", &["DYNAMODB_JSON", "ION", "CSV"])?;
    params.choice("InputCompressionType", &["GZIP", "ZSTD", "NONE"])?;
    if let Some(mut options) = params.object("InputFormatOptions")?
        && let Some(mut csv) = options.object("Csv")?
    {
        csv.choice("Delimiter", &[",", ";", ":", "|", "\t", " "])?;
        for name in csv.list("HeaderList", 1..=255)?.unwrap_or_default() {
            parse::<String>(name)?;
        }
    }
    let table = params.require("TableCreationParameters").object("TableCreationParameters")?;
    params.finish()?;
    let new_table = create_table::read(&mut table.expect("it is required"))?;
    let (table, (bucket, prefix)) = (new_table.resources()[0].clone(), source.unwrap_or_default());
    let request = TransferRequest { bucket, prefix, parameters, ..Default::default() };
    let action = TransferAction::Begin { request: request.into(), table: Vec::new() };
    Ok(Box::new(TransferCall { direction: Import, table, action, new_table: Some(new_table) }))
}

pub(super) fn describe(params: &mut Params<'_>, direction: Direction) -> Parsed {
    let parameter = format!("{direction:?}Arn");
    let arn = params.require(&parameter).sized_text(&parameter, 37..=1024)?.unwrap_or_default();
    params.finish()?;
    let parts = name_in_arn(&arn).and_then(|it| it.split_once(&format!("/{}/", direction.name())));
    let (table, id) = parts
        .filter(|(table, id)| [table, id].iter().all(|it| validate_table_name(it).is_ok()))
        .ok_or_else(|| Error::validation(format!("Invalid {direction:?} ARN: {arn}")))?;
    let (table, action) =
        (params.namespace.qualify(table), TransferAction::Describe(id.to_owned()));
    Ok(Box::new(TransferCall { direction, table, action, new_table: None }))
}

pub(super) fn list(params: &mut Params<'_>, direction: Direction) -> Parsed {
    let table = table_arn(params)?;
    let size = if direction == Export { "MaxResults" } else { "PageSize" };
    // One more shows whether another page follows.
    let limit =
        params.integer(size, 1..=PAGE_MAX)?.unwrap_or(PAGE_MAX).clamp(1, PAGE_MAX) as usize + 1;
    let token = params.text("NextToken")?;
    params.finish()?;
    let id = |token: &str| Some(format!("{}-{}", token.get(..14)?, token.get(14..22)?));
    let before = token.map(|it| id(&it).ok_or_else(|| Error::validation("Invalid NextToken")));
    let (prefix, before) = (params.namespace.to_string(), before.transpose()?);
    let action = TransferAction::List { prefix, before, limit };
    Ok(Box::new(TransferCall { direction, table, action, new_table: None }))
}

fn peek_all(params: &Params<'_>, names: &str) -> Result<Value> {
    let members = names.split(' ').filter_map(|name| Some((name, params.peek(name)?)));
    if members.clone().map(|(_, raw)| raw.get().len()).sum::<usize>() > PARAMETERS_BYTES_MAX {
        return Err(Error::validation("The request's parameters exceed 64 KiB"));
    }
    members.map(|(name, raw)| Ok((name, parse::<Value>(raw)?))).collect()
}

fn table_arn(params: &mut Params<'_>) -> Result<String> {
    let arn = params.text("TableArn")?;
    Ok(arn.map_or(ALL_TABLES.to_owned(), |arn| checked_table_name(params, "TableArn", &arn)))
}

/// The bucket and the prefix. Every allowed bucket counts as the cluster's own.
fn location(params: &mut Params<'_>, prefix: &str) -> Result<(String, String)> {
    let bucket = params.require("S3Bucket").sized_text("S3Bucket", 1..=255)?.unwrap_or_default();
    if params.sized_text("S3BucketOwner", 12..=12)?.is_some_and(|it| it != ACCOUNT) {
        params.check_constraints()?;
        return Err(Error::validation(format!(
            "Forebay cannot check that another account owns a bucket. Omit S3BucketOwner, or set it to {ACCOUNT}"
        )));
    }
    Ok((bucket.into(), params.sized_text(prefix, 0..=1024)?.unwrap_or_default().into()))
}

fn needs_version_15(
    TransferRequest { is_ion, increment, parameters, .. }: &TransferRequest,
) -> bool {
    *is_ion
        || increment.is_some()
        || parameters["InputFormat"] == "ION"
        || parameters["InputCompressionType"] == "ZSTD"
}

impl Operation for TransferCall {
    fn ask(&self, asker: &Asker<'_>) -> Asked {
        let part = match &self.action {
            TransferAction::Describe(id) => Some((self.direction.name(), id.as_str())),
            _ => None,
        };
        // An import needs the right to read all tables, but a policy names only the new one.
        asker.ask_for_tables(self, |need| Need { part, table: &self.table, ..need })
    }

    fn resources(&self) -> &[String] {
        std::slice::from_ref(&self.table)
    }

    fn copied_table(&self) -> Option<&String> {
        // An import's objects may be the export of any table.
        static ANY: LazyLock<String> = LazyLock::new(|| ALL_TABLES.to_owned());
        let table: &String = self.either(&self.table, LazyLock::force(&ANY));
        matches!(self.action, TransferAction::Begin { .. }).then_some(table)
    }

    fn start(&mut self, context: &Context) -> Result<Next> {
        if let TransferAction::Begin { request, table } = &mut self.action {
            request.table_arn =
                context.table_arn(&self.table[context.namespace.to_string().len()..]);
            if let Some(new_table) = &mut self.new_table {
                *table = new_table.definition(context)?;
            }
        }
        let table = if self.table == ALL_TABLES { "" } else { &self.table };
        let mut action = self.action.clone();
        if matches!(&action, TransferAction::Begin { request, .. } if needs_version_15(request)) {
            action = TransferAction::Gated(action.into());
        }
        Ok(archive_call::send(table, BackupAction::Transfer(self.direction, action)))
    }

    fn reply(&mut self, context: &Context, _: usize, reply: &NativeReply) -> Result<Next> {
        let transfers = match (archive_call::result(reply)?, &self.action) {
            (Ok(reply), _) => reply.transfers,
            (Err(error), TransferAction::List { .. }) if error.fault == BackupFault::NoArchive => {
                Vec::new()
            }
            (Err(mut error), _) => {
                error.message = self.message(&error, context);
                let own = self.exception(error.fault);
                let usual = archive_call::exception(error, Exception::Validation);
                return Err(Error { exception: own.unwrap_or(usual.exception), ..usual });
            }
        };
        let TransferAction::List { limit, .. } = self.action else {
            let member = self.either("ExportDescription", "ImportTableDescription");
            let description = self.description(transfers.first().ok_or_else(unreadable)?, context);
            return Ok(Next::json(&json!({ member: description })));
        };
        let members = self.either(
            "ExportArn ExportStatus ExportType",
            "ImportArn ImportStatus TableArn S3BucketSource InputFormat StartTime EndTime",
        );
        let summary = |transfer| -> Value {
            let all = self.description(transfer, context);
            members.split(' ').filter_map(|name| Some((name, all.get(name)?.clone()))).collect()
        };
        let member = self.either("ExportSummaries", "ImportSummaryList");
        let mut body =
            json!({ member: Vec::from_iter(transfers.iter().take(limit - 1).map(summary)) });
        if transfers.len() == limit {
            let digits = transfers[limit - 2].id.replace('-', "");
            body["NextToken"] = json!(format!("{digits:0<TOKEN_DIGITS$}"));
        }
        Ok(Next::json(&body))
    }
}

impl TransferCall {
    fn either<T>(&self, export: T, import: T) -> T {
        if self.direction == Export { export } else { import }
    }

    /// DynamoDB's sentence, where it has one.
    fn message(&self, error: &BackupError, context: &Context) -> String {
        match (error.fault, &self.action) {
            (BackupFault::NoBackup | BackupFault::NoArchive, TransferAction::Describe(id)) => {
                let arn =
                    format!("{}/{}/{id}", context.table_arn(&self.table), self.direction.name());
                self.either(
                    format!("Export not found: Export not found: {arn}"),
                    format!("Import not found: Import with arn: {arn} doesn't exist"),
                )
            }
            (BackupFault::InvalidTime, _) => {
                format!("Export Time is invalid. {}", capitalized(&error.message))
            }
            (BackupFault::TableExists, _) => format!("Table already exists: {}", self.table),
            _ => error.message.clone(),
        }
    }

    /// None if it is the same as for a backup.
    fn exception(&self, fault: BackupFault) -> Option<Exception> {
        Some(match fault {
            BackupFault::NoArchive if matches!(self.action, TransferAction::Begin { .. }) => {
                self.either(Exception::PointInTimeRecoveryUnavailable, Exception::Validation)
            }
            BackupFault::NoArchive | BackupFault::NoBackup => {
                self.either(Exception::ExportNotFound, Exception::ImportNotFound)
            }
            BackupFault::BackupInUse => {
                self.either(Exception::ExportConflict, Exception::ImportConflict)
            }
            BackupFault::InvalidTime => Exception::InvalidExportTime,
            BackupFault::TableExists => Exception::ResourceInUse,
            _ => return None,
        })
    }

    fn description(&self, transfer: &Transfer, context: &Context) -> Value {
        let Transfer { id, request, outcome, ended_unix_millis, .. } = transfer;
        let (code, message) = outcome.failure.clone().unzip();
        let status = match (ended_unix_millis, code.as_deref()) {
            (None, _) => "IN_PROGRESS",
            (_, None) => "COMPLETED",
            (_, Some(CANCELLED)) if self.direction == Import => "CANCELLED",
            (_, Some(_)) => "FAILED",
        };
        let seconds = |millis: u64| millis as f64 / 1e3;
        let table_arn = context.table_arn(&transfer.table);
        let arn = format!("{table_arn}/{}/{id}", self.direction.name());
        let common = json!({
            "TableArn": table_arn,
            "TableId": transfer.table_id(),
            "StartTime": seconds(transfer.begun_unix_millis),
            "EndTime": ended_unix_millis.map(seconds),
            "FailureCode": code,
            "FailureMessage": message,
        });
        let time = seconds(
            outcome.unix_millis.or(request.unix_millis).unwrap_or(transfer.begun_unix_millis),
        );
        let own = match self.direction {
            Export => json!({
                "ExportArn": arn,
                "ExportStatus": status,
                "ExportFormat": request.export_format(),
                "ExportType": request.export_type(),
                "ExportTime": request.increment.is_none().then_some(time),
                INCREMENT: request.increment.map(|it| json!({
                    "ExportFromTime": seconds(it.from_unix_millis),
                    "ExportToTime": time,
                    "ExportViewType": it.view(),
                })),
                "ExportManifest": (status == "COMPLETED").then(|| transfer.folder() + "/manifest-summary.json"),
                "ItemCount": outcome.items,
                "BilledSizeBytes": outcome.bytes,
            }),
            Import => json!({
                "ImportArn": arn,
                "ImportStatus": status,
                "ErrorCount": outcome.errors,
                "ImportedItemCount": outcome.items,
                "ProcessedItemCount": outcome.read_items,
                "ProcessedSizeBytes": outcome.bytes,
            }),
        };
        let members =
            [&request.parameters, &common, &own].into_iter().filter_map(Value::as_object).flatten();
        members.filter(|(_, value)| !value.is_null()).map(|(name, it)| (name, it.clone())).collect()
    }
}
