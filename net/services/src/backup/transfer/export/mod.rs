//! Coordinates an export: a state in the archive, in the [form](crate::formats::export) of `forebay export`.
//!
//! ```text
//!   fix the time ─► pin the state ─► divide it into key ranges ─► a task writes each range's files ─► manifests
//! ```
//!
//! A file's name determines its contents, so a task that runs twice, or under a deposed leader, does no harm.

mod files;

use std::collections::BTreeSet;
use std::future::ready;
use std::time::Duration;

use forebay_archive::{Archive, Bucket, ObjectError, Objects as _, Recipe, Runtime, Totals};
use forebay_core::digest::Digest;
use forebay_core::plural::counted;
use forebay_dynamodb::backup::{BackupError, BackupFault};
use forebay_dynamodb::transfer::{Direction, Outcome, Transfer};
use futures_util::TryStreamExt as _;
use serde::{Deserialize, Serialize};
use serde_json::json;

use super::buckets::{self, of_bucket};
use super::import::OBJECTS_MAX;
use super::records::Transfers;
use super::{Attempt, Buckets};
use crate::backup::access::on_job_thread;
use crate::backup::tasks::Task;
use crate::backup::{Result, Source, of_archive, of_job, time};
use crate::formats::definition::Definition;
use crate::formats::export::{DataFile, Summary, manifests};
use crate::scheduler::JobKind;
pub(crate) use files::ExportTask;
use files::{Files, STARTED, Written, count};

/// The text in one file of a small table. A resumed export must cut its files alike.
const SMALL_FILE_BYTES: u64 = 64 << 20;
/// How much larger than its items a table's text can be, but for tables of numbers such as 1e-130.
const TEXT_FACTOR: u64 = 8;

/// Fixes the state. Only `source` is read, but release 0.5.0 requires the other members.
#[derive(Serialize, Deserialize)]
struct Step {
    source: Source,
    number: usize,
    last_key: Vec<u8>,
    outcome: Outcome,
}

/// The state that the export writes under every leader.
pub(super) async fn fixed_source(all: &Transfers, export: &Transfer) -> Result<Source> {
    if let Some(first) =
        all.records.steps::<Step>(&export.id).await.map_err(of_archive)?.into_iter().next()
    {
        all.release(export).await;
        return Ok(first.source);
    }
    let source = all.source(export).await?;
    let outcome = Outcome { unix_millis: Some(source.time_micros / 1000), ..Outcome::default() };
    let (name, step) = (
        format!("{:020}-0000000", source.time_micros),
        Step { source, number: 0, last_key: Vec::new(), outcome },
    );
    all.records.add_step(&export.id, &name, &step).await.map_err(of_archive)?;
    all.release(export).await;
    Ok(step.source)
}

/// Ends the export, unless it returns an error that may pass.
pub(super) async fn run(attempt: &Attempt<'_>) -> Result<()> {
    let (all, mut export) = (attempt.all, attempt.transfer.clone());
    if export.outcome.failure.is_none() {
        export = match all.cluster.unless_reported(Box::pin(write(attempt)).await).await {
            Ok(outcome) => match all.get(&export.id).await? {
                cancelled if cancelled.outcome.failure.is_some() => cancelled,
                _ => return all.end(Transfer { outcome, ..export }).await,
            },
            Err(error)
                if matches!(error.fault, BackupFault::Unavailable | BackupFault::DiskFull) =>
            {
                return Err(error);
            }
            Err(error) => all.fail(export, &format!("{:?}", error.fault), &error.message).await?,
        };
    }
    abandon(all, attempt.buckets, export).await
}

/// Deletes the files of an export that has [failed](Transfers::fail), and ends it.
pub(super) async fn abandon(
    all: &Transfers,
    buckets: &Buckets,
    mut export: Transfer,
) -> Result<()> {
    if export.ended_unix_millis.is_some() {
        return Ok(());
    }
    let delete = async {
        let (bucket, runtime) =
            (buckets::open(buckets, Direction::Export, &export.request)?, all.cluster.runtime());
        delete_staging_files(&bucket, &export).await;
        for prefix in [export.folder() + "/manifest-", export.folder() + "/", data_prefix(&export)]
        {
            delete_except(runtime, &bucket, &prefix, &[]).await.map_err(of_bucket)?;
        }
        bucket.remove(runtime, &format!("{}/{STARTED}", export.folder())).await.map_err(of_bucket)
    };
    let (deleted, prefix): (Result<()>, _) = (delete.await, data_prefix(&export));
    if let (Err(_), Some((_, why))) = (deleted, &mut export.outcome.failure) {
        *why += &format!("; any files with the prefix {prefix} could not be deleted");
    }
    // A success that was stored meanwhile has no files any more.
    all.store_end(export).await
}

/// As in DynamoDB, the incremental exports of a prefix share one folder.
fn data_prefix(export: &Transfer) -> String {
    match export.request.increment {
        Some(_) => format!("{}data/{}-", export.folder().trim_end_matches(&export.id), export.id),
        None => export.folder() + "/data/",
    }
}

/// A killed task leaves them in a directory.
async fn delete_staging_files(bucket: &Bucket, export: &Transfer) {
    let (bucket, own, prefix) = (bucket.clone(), export.folder(), data_prefix(export));
    let delete = move || {
        bucket.delete_staging_files(&own, Duration::ZERO);
        // Other exports may be writing to the folder of increments.
        if let Some((data, _)) = prefix.rsplit_once('/') {
            bucket.delete_staging_files(data, Duration::from_secs(86_400));
        }
    };
    let _ = tokio::task::spawn_blocking(delete).await;
}

async fn delete_except(
    runtime: &dyn Runtime,
    bucket: &Bucket,
    prefix: &str,
    kept: &[DataFile],
) -> std::result::Result<(), ObjectError> {
    let kept = BTreeSet::from_iter(kept.iter().map(|file| &file.key));
    let others = bucket.find(prefix).await?.try_filter(|(key, _)| ready(!kept.contains(key)));
    others
        .try_for_each_concurrent(bucket.deletions_max(), |(key, _)| async move {
            bucket.remove(runtime, &key).await
        })
        .await
}

async fn write(attempt: &Attempt<'_>) -> Result<Outcome> {
    let (export, runtime) = (attempt.transfer, attempt.all.cluster.runtime());
    let bucket = buckets::open(attempt.buckets, Direction::Export, &export.request)?;
    bucket
        .upload(runtime, &format!("{}/{STARTED}", export.folder()), Vec::new())
        .await
        .map_err(of_bucket)?;
    let source = fixed_source(attempt.all, export).await?;
    attempt.progress.send_modify(|it| it.unix_millis = Some(source.time_micros / 1000));
    let written = write_data(attempt, &source).await?;
    let bytes = written.iter().map(|it| it.text_bytes).sum();
    let files = Vec::from_iter(written.into_iter().flat_map(|it| it.files));
    // A run that had to begin again may have cut other ranges. A bucket may permit only uploads, and the shared
    // folder of increments is read only by their manifests.
    if export.request.increment.is_none()
        && let Err(error @ ObjectError::Unavailable(_)) =
            delete_except(runtime, &bucket, &data_prefix(export), &files).await
    {
        return Err(of_bucket(error));
    }
    delete_staging_files(&bucket, export).await;
    let archived = source.table(&attempt.work.archive).await?.definition;
    let capacity = archived.record.capacity.unwrap_or_default();
    let definition = Definition::new(archived.record.schema, capacity, archived.settings);
    let summary = summary(export, &files, bytes, [runtime.now_micros(), source.time_micros]);
    for (name, text) in manifests(&export.table, &definition, &files, &summary) {
        bucket
            .upload(runtime, &format!("{}/{name}", export.folder()), text.into())
            .await
            .map_err(of_bucket)?;
    }
    let items = files.iter().map(|file| file.item_count).sum();
    Ok(Outcome { items, bytes, unix_millis: Some(source.time_micros / 1000), ..Outcome::default() })
}

async fn write_data(attempt: &Attempt<'_>, source: &Source) -> Result<Vec<Written>> {
    let Attempt { transfer: export, work, .. } = *attempt;
    let files = Files {
        cluster: attempt.all.cluster_id,
        export: export.clone(),
        time_micros: source.time_micros,
        stem: format!("{}{:020}", data_prefix(export), source.time_micros),
        file_bytes: SMALL_FILE_BYTES,
        needs_one: true,
    };
    let recipes = pinned(attempt, source).await?;
    let (bytes, limits) = (recipes[0].estimated_bytes(), work.archive.limits);
    if recipes.len() == 1 && bytes <= limits.small_bytes() {
        return write_here(attempt, files, source.clone()).await;
    }
    let file_bytes = ready(Ok(file_bytes(bytes, limits.sort_bytes)));
    let file_bytes: u64 = work.remember("file-bytes", file_bytes).await.map_err(of_job)?;
    let mut states = work.divide(&recipes, 0.0..0.3).await.map_err(of_job)?.into_iter();
    let (parts, mut earlier) = (states.next().unwrap_or_default(), states.flatten());
    let tasks = Vec::from_iter(parts.into_iter().enumerate().map(|(at, part)| {
        let cut =
            Digest::of(format!("{:?}", part.keys()).as_bytes(), &file_bytes.to_be_bytes()).0 as u64;
        let stem = format!("{}-{at:07}-{cut:016x}", files.stem);
        let files = Files { stem, file_bytes, needs_one: at == 0, ..files.clone() };
        Task::Export(ExportTask { files, part, earlier: earlier.next() }.into())
    }));
    let show = |it: Written| count(&attempt.progress, &it.files, it.text_bytes);
    let written = work.map_shown(&tasks, 0.3..1.0, show).await.map_err(of_job)?;
    let read = written.iter().fold(Totals::default(), |sum, it| sum + it.snapshot_totals);
    recipes[0].check_snapshot(read).map_err(of_archive)?;
    Ok(written)
}

/// The text in one file, which is built in memory. The files must also be few enough for an import.
fn file_bytes(table_bytes: u64, sort_bytes: usize) -> u64 {
    (table_bytes / (OBJECTS_MAX as u64 / 2) * TEXT_FACTOR).max(sort_bytes as u64 / 2)
}

/// The exported state, and that at the beginning of an increment.
async fn pinned(
    Attempt { transfer, work, .. }: &Attempt<'_>,
    source: &Source,
) -> Result<Vec<Recipe>> {
    let Some(increment) = transfer.request.increment else {
        return Ok(vec![source.pinned(work).await?]);
    };
    let (from_micros, mut recipes) =
        (source.time_micros.min(increment.from_unix_millis * 1000), Vec::new());
    for (name, micros) in [("to", source.time_micros), ("from", from_micros)] {
        let find =
            async { work.archive.timeline(source.key).await?.recipe_since(from_micros, micros) };
        recipes.push(work.pinned(name, find).await.map_err(of_job)?);
    }
    Ok(recipes)
}

async fn write_here(attempt: &Attempt<'_>, files: Files, source: Source) -> Result<Vec<Written>> {
    let Attempt { all, buckets, transfer, .. } = *attempt;
    let job = all.cluster.job(JobKind::Export, &transfer.table, &transfer.id);
    let (own, progress) = (buckets.clone(), attempt.progress.clone());
    let write = async move |archive: Archive, _| {
        let replay = source.replay(&archive.persistent(), |_| {}).await?;
        let items = replay.items(None).await.map_err(of_job)?;
        let written = files.write(&archive, &own, items, None, progress).await?;
        let (found, total) =
            (written.files.iter().map(|it| it.item_count).sum::<u64>(), replay.totals().items);
        let message =
            format!("the files have {}, but the archive has {total}", counted(found, "item"));
        if found == total {
            Ok(vec![written])
        } else {
            Err(BackupError::new(BackupFault::Corrupt, message))
        }
    };
    attempt
        .without_stall(job.step(async { on_job_thread(&buckets.access, &job, write).await }))
        .await
}

fn summary(
    export: &Transfer,
    files: &[DataFile],
    bytes: u64,
    [now_micros, time_micros]: [u64; 2],
) -> serde_json::Value {
    let Transfer { id, request, begun_unix_millis, .. } = export;
    let times = [begun_unix_millis * 1000, now_micros, time_micros].map(time);
    let mut summary =
        json!(Summary::new(request.table_arn.clone(), &(export.folder() + "/"), files, times));
    summary["exportArn"] = json!(format!("{}/export/{id}", request.table_arn));
    summary["s3Bucket"] = json!(request.bucket);
    summary["s3Prefix"] = request.parameters["S3Prefix"].clone();
    summary["tableId"] = json!(export.table_id());
    summary["s3SseAlgorithm"] = request.parameters["S3SseAlgorithm"].clone();
    summary["s3SseKmsKeyId"] = json!(null);
    summary["billedSizeBytes"] = json!(bytes);
    summary["outputFormat"] = json!(request.export_format());
    summary["exportType"] = json!(request.export_type());
    if let Some(increment) = request.increment {
        summary["version"] = json!("2023-08-01");
        summary["exportFromTime"] = json!(time(increment.from_unix_millis * 1000));
        summary["exportToTime"] =
            json!(summary.as_object_mut().and_then(|it| it.remove("exportTime")));
        summary["outputView"] = json!(increment.view());
    }
    summary
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_stored_result_of_a_task_keeps_its_fields() {
        let stored = r#"{"files":[{"dataFileS3Key":"out/AWSDynamoDB/01767225617419-7db4efa0/data/00001767225621209473-0000000-b9c8c4cdcee565a0-0000001.json.gz","itemCount":42,"md5Checksum":"tTtnJCFXGBzq9whkEm8xlg=="}],"snapshot_totals":{"bytes":18010440,"digest":"d30c631bd50453b00464372f83a77396","items":180},"text_bytes":18009330}"#;
        let read: files::Written = serde_json::from_str(stored).unwrap();
        assert_eq!(serde_json::json!(read), stored.parse::<serde_json::Value>().unwrap());
    }

    #[test]
    fn a_stored_step_is_read() {
        let golden = r#"{"source":{"name":"orders","key":{"cluster":"01010101010101010101010101010101","id":7},"time_micros":5,"backup":null},"number":1,"file":{"itemCount":3,"md5Checksum":"m","dataFileS3Key":"k"},"last_key":[1,2],"outcome":{"items":3,"read_items":0,"errors":0,"bytes":9,"unix_millis":4,"failure":null}}"#;
        let step: Step = serde_json::from_str(golden).unwrap();
        let optional = r#""file":{"itemCount":3,"md5Checksum":"m","dataFileS3Key":"k"},"#;
        assert_eq!(serde_json::to_string(&step).unwrap(), golden.replace(optional, ""));
    }

    #[test]
    fn an_import_takes_the_files_of_a_hundred_terabytes_from_the_smallest_nodes() {
        let (table_bytes, limits) = (100 << 40, forebay_archive::Limits::default());
        let full_files = table_bytes * TEXT_FACTOR / file_bytes(table_bytes, 8 << 20);
        assert!(full_files + 2 * table_bytes / limits.range_bytes < OBJECTS_MAX as u64);
    }
}
