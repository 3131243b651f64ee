//! Has the nodes export to a bucket or import from one, with the calls of the DynamoDB API, and waits for the outcome.

use std::path::Path;
use std::time::{Duration, Instant};

use forebay_core::admission::Capacity;
use forebay_core::digest::Digest;
use forebay_core::ids::TableId;
use forebay_core::plural::counted;
use forebay_core::table::{
    KeySchema, TableRecord, TableSettings, TableStatus, validate_table_name,
};
use forebay_dynamodb::backup::{BackupAction, BackupCall, BackupReply};
use forebay_dynamodb::transfer::{Direction, Place, Transfer, TransferAction, TransferRequest};
use forebay_net::admin::{AdminAnswer, AdminCommand};
use forebay_server::admin_client::transport::ask_leader;
use forebay_server::console;
use forebay_server::exit::{Exit, Failure};
use forebay_services::backup::{SystemClient, time};
use forebay_services::formats::export::{ARN_PREFIX, ION, JSON, SUMMARY, Summary, TABLE};
use forebay_services::host::runtime;
use serde_json::json;

use super::definition::{Definition, Described};
use super::import::delete;
use super::settings;
use crate::cli::backup::unexpected;
use crate::cli::connection::Connection;

const POLL_INTERVAL: Duration = Duration::from_millis(500);
const LINE_INTERVAL: Duration = Duration::from_secs(15);
/// A search for unfinished transfers covers so many of a table's newest ones.
const LISTED_MAX: usize = 25;

/// The calls about one table's backups and transfers.
pub(crate) struct Calls<'a> {
    pub(crate) cluster: SystemClient,
    table: &'a str,
}

impl Calls<'_> {
    pub(crate) async fn connect<'a>(
        connection: &Connection,
        table: &'a str,
    ) -> Result<Calls<'a>, Failure> {
        validate_table_name(table).map_err(|error| Failure::new(Exit::Usage, error.to_string()))?;
        Ok(Calls { cluster: connection.connect_as_operator().await?, table })
    }

    pub(crate) async fn call(&self, action: BackupAction) -> Result<BackupReply, Failure> {
        let call = Box::new(BackupCall::of_operator(self.table, action));
        match ask_leader(&self.cluster, &AdminCommand::Backup(call)).await? {
            AdminAnswer::Backup(result) => Ok(result?),
            _ => Err(unexpected()),
        }
    }

    pub(crate) async fn transfer(
        &self,
        direction: Direction,
        action: TransferAction,
    ) -> Result<BackupReply, Failure> {
        self.call(BackupAction::Transfer(direction, TransferAction::Gated(action.into()))).await
    }

    pub(crate) async fn unfinished(&self, direction: Direction) -> Result<Vec<Transfer>, Failure> {
        let list = TransferAction::List { prefix: String::new(), before: None, limit: LISTED_MAX };
        let mut transfers = self.transfer(direction, list).await?.transfers;
        transfers.retain(|it| it.ended_unix_millis.is_none());
        Ok(transfers)
    }

    /// Begins the transfer, or finds the one that a killed command has begun, and waits for its end.
    async fn run(
        &self,
        direction: Direction,
        mut request: TransferRequest,
        definition: Vec<u8>,
    ) -> Result<Transfer, Failure> {
        let (table, name) = (self.table, direction.name());
        request.table_arn = format!("{ARN_PREFIX}{table}");
        // A call is sent again after a lost response. The token also tells imports with other definitions apart.
        let stem = format!("{}-", Digest::of(&[], &definition));
        request.parameters["ClientToken"] = json!(format!("{stem}{:016x}", runtime().random()));
        // An earlier export of the present would lack the latest writes.
        let is_repeatable = direction == Direction::Import
            || request.unix_millis.is_some()
            || request.backup.is_some();
        let is_same = |it: &Transfer| {
            is_repeatable
                && it.request.parameters["ClientToken"]
                    .as_str()
                    .is_some_and(|it| it.starts_with(&stem))
                && TransferRequest { parameters: request.parameters.clone(), ..it.request.clone() }
                    == request
        };
        let begun = match self.unfinished(direction).await {
            // Without an archive, the next call makes `dev` start one, or fails likewise.
            Err(failure) if failure.exit == Exit::Usage => None,
            listed => listed?.into_iter().find(is_same),
        };
        let id = match begun {
            Some(begun) => {
                console::note(&format!(
                    "joining the {name} that began at {}",
                    time(begun.begun_unix_millis * 1000)
                ));
                begun.id
            }
            None => {
                let begin = TransferAction::Begin { request: request.into(), table: definition };
                self.transfer(direction, begin).await?.transfers.pop().ok_or_else(unexpected)?.id
            }
        };
        console::note(&format!(
            "the nodes run {name} {id}, also if this command ends; `forebay jobs cancel {table} {name} {id}` ends it"
        ));
        self.wait(direction, &id).await
    }

    /// Returns the transfer when it has ended.
    pub(crate) async fn wait(&self, direction: Direction, id: &str) -> Result<Transfer, Failure> {
        let mut shown_at = Instant::now();
        loop {
            let described = self.transfer(direction, TransferAction::Describe(id.to_owned())).await;
            let error = match described.and_then(|mut it| it.transfers.pop().ok_or_else(unexpected))
            {
                Ok(it) if it.ended_unix_millis.is_some() => return Ok(it),
                Ok(it) => it.outcome.failure.map(|(_, why)| why),
                Err(failure) if failure.exit == Exit::Unreachable => Some(failure.message),
                Err(failure) => return Err(failure),
            };
            if shown_at.elapsed() >= LINE_INTERVAL {
                shown_at = Instant::now();
                let state = error.unwrap_or_else(|| "`forebay jobs` shows its progress".to_owned());
                console::note(&format!("waiting for the {}: {state}", direction.name()));
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }
}

/// None unless the path is `s3://BUCKET/PREFIX`.
pub(super) fn request_for(path: &Path) -> Option<TransferRequest> {
    let place = path.to_str()?.strip_prefix("s3://")?;
    let (bucket, prefix) = place.split_once('/').unwrap_or((place, ""));
    Some(TransferRequest {
        bucket: bucket.to_owned(),
        prefix: prefix.to_owned(),
        ..Default::default()
    })
}

pub(super) async fn export(
    connection: &Connection,
    table: &str,
    mut request: TransferRequest,
) -> Result<(), Failure> {
    request.parameters = json!({ "S3Bucket": request.bucket, "S3Prefix": request.prefix });
    let export = Calls::connect(connection, table)
        .await?
        .run(Direction::Export, request, Vec::new())
        .await?;
    if let Some((_, why)) = &export.outcome.failure {
        return Err(Failure::new(Exit::Other, format!("the export failed: {why}")));
    }
    let moment = time(export.outcome.unix_millis.unwrap_or_default() * 1000);
    console::note(&format!("{} of {table}, as of {moment}", counted(export.outcome.items, "item")));
    console::print(&format!("s3://{}/{}\n", export.request.bucket, export.folder()));
    Ok(())
}

pub(super) async fn import(
    connection: &Connection,
    table: &str,
    mut request: TransferRequest,
    key: Option<KeySchema>,
    with_settings: bool,
) -> Result<(), Failure> {
    let calls = Calls::connect(connection, table).await?;
    let inspected =
        calls.transfer(Direction::Import, TransferAction::Inspect(request.clone().into())).await?;
    let exported = complete(&mut request, *inspected.place.ok_or_else(unexpected)?)?;
    let schema = key.or(exported.as_ref().map(|it| it.schema.clone())).ok_or_else(|| {
        Failure::new(
            Exit::Usage,
            format!("there is no {TABLE}: name the new table's key, such as --key id:S"),
        )
    })?;
    let capacity = exported.as_ref().map(|it| it.capacity).unwrap_or_default();
    let plain = Definition::new(schema.clone(), capacity, TableSettings::default());
    let mut definition = exported.filter(|_| with_settings).unwrap_or(plain);
    settings::fit(&mut definition, table, &schema, 0);
    if let Some(attribute) = definition.settings.features.ttl_attribute.take() {
        definition
            .omissions
            .push(format!("the TTL; `forebay ttl {table} {attribute}` turns it on"));
    }
    let record = TableRecord {
        id: TableId(1),
        name: table.to_owned(),
        schema,
        hash_seed: [0; 16],
        status: TableStatus::Creating,
        created_unix_millis: 0,
        founded: false,
        capacity: Some(capacity).filter(|it| *it != Capacity::Unmetered),
    };
    let item = definition.settings.add_to(record.to_item()).to_bytes();
    let item = item.map_err(|error| Failure::new(Exit::Usage, format!("{TABLE}: {error}")))?;
    let Transfer { outcome, record, .. } = calls.run(Direction::Import, request, item).await?;
    let duplicates = (outcome.read_items > outcome.items).then(|| {
        format!(
            "{} the key of another; download the files to use --keep-last, or use ImportTable, which keeps any one",
            match outcome.read_items - outcome.items {
                1 => "1 item has".to_owned(),
                count => format!("{count} items have"),
            }
        )
    });
    if let Some(why) = outcome.failure.map(|it| it.1).or(duplicates) {
        // ImportTable keeps an incomplete table, as in DynamoDB. This command leaves none, whatever its source.
        let mut message = format!("the import failed: {why}");
        if let Some(created) = forebay_archive::Definition::from_bytes(&record) {
            message += &match connection.connect().await {
                Ok(client) if delete(&client, table, created.record.id).await => {
                    format!("; the new table {table} was deleted again")
                }
                _ => format!("; if the new table {table} still exists, delete it"),
            };
        }
        return Err(Failure::new(Exit::Other, message));
    }
    console::note(&format!("{} stored in {table}", counted(outcome.items, "item")));
    settings::note("restored the settings", &settings::names(&definition.settings));
    definition.omissions.iter().for_each(|it| console::note(&format!("not restored: {it}")));
    Ok(())
}

/// Adds what the place says about its format, and returns an exported table's definition.
fn complete(request: &mut TransferRequest, place: Place) -> Result<Option<Definition>, Failure> {
    let (format, definition) = match place {
        Place::Files(first) => {
            let name = first.to_ascii_lowercase();
            let extension = name.rsplit('.').find(|it| !["gz", "zst"].contains(it));
            let format = match extension {
                Some("csv") => "CSV",
                Some("ion") => ION,
                Some("tsv") => {
                    return Err(Failure::new(
                        Exit::Usage,
                        "download a TSV file, or use ImportTable with its Delimiter",
                    ));
                }
                _ => JSON,
            };
            (format.to_owned(), None)
        }
        Place::Export { folder, summary, table } => {
            let invalid = |name: &str, why: String| {
                Failure::new(Exit::Usage, format!("{folder}{name}: {why}"))
            };
            let summary: Summary =
                serde_json::from_str(&summary).map_err(|it| invalid(SUMMARY, it.to_string()))?;
            summary.check_importable().map_err(|why| invalid("", why.to_owned()))?;
            if summary.is_incremental() {
                let why = "it is an incremental export: download it with the folder data beside it, and import that copy";
                return Err(invalid("", why.to_owned()));
            }
            let described = table.map(|it| serde_json::from_str::<Described>(&it)).transpose();
            let described = described.map_err(|it| invalid(TABLE, it.to_string()))?;
            (request.prefix, request.exported_items) =
                (format!("{folder}data/"), Some(summary.item_count));
            (summary.output_format, described.and_then(Described::definition))
        }
    };
    let source = json!({ "S3Bucket": request.bucket, "S3KeyPrefix": request.prefix });
    request.parameters = json!({ "InputFormat": format, "S3BucketSource": source });
    Ok(definition)
}
