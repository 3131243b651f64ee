//! Lists an import's objects, and downloads them piece by piece.

use std::pin::pin;
use std::time::Duration;

use forebay_archive::{Bucket, ObjectError, Runtime, timeout};
use forebay_core::text;
use forebay_dynamodb::backup::{BackupError, BackupFault};
use forebay_dynamodb::transfer::{Place, TransferRequest};
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use tokio::sync::mpsc::{Sender, channel};

use super::sort::Input;
use crate::backup::Result;
use crate::backup::transfer::buckets::of_bucket;
use crate::formats::export::{SUMMARY, TABLE};
use crate::scheduler::Job;

/// The list is in memory. An export has fewer files, whatever its size.
pub(in crate::backup::transfer) const OBJECTS_MAX: usize = 5_000_000;
/// A call must be answered in a few seconds.
const CALL_LISTING: Duration = Duration::from_secs(5);
/// A guess. A partition that turns out too small splits during the load.
const COMPRESSION_RATIO: u64 = 3;
const DOWNLOADS_MAX: usize = 4;
const MANIFEST_BYTES_MAX: u64 = 256 << 10;

/// A key and a size.
pub(super) type Object = (String, u64);

fn invalid(message: String) -> BackupError {
    BackupError::new(BackupFault::Invalid, message)
}

/// Adds the request's objects to `found`, and sorts them.
pub(super) async fn list(
    bucket: &Bucket,
    request: &TransferRequest,
    found: &mut Vec<Object>,
) -> Result<()> {
    let prefix = request.prefix.trim_start_matches('/');
    let mut listed = pin!(bucket.find(prefix).await.map_err(of_bucket)?);
    while let Some(object) = listed.try_next().await.map_err(of_bucket)? {
        if found.len() == OBJECTS_MAX {
            return Err(invalid(format!(
                "more than {OBJECTS_MAX} objects have the prefix '{prefix}'"
            )));
        }
        found.push(object);
    }
    found.sort();
    match found.is_empty() {
        true => Err(invalid(format!(
            "no object in the bucket {} has the prefix '{prefix}'",
            request.bucket
        ))),
        false => Ok(()),
    }
}

/// The expected size of an object's items.
pub(super) fn item_bytes(request: &TransferRequest, (key, bytes): &Object) -> u64 {
    let is_declared =
        request.parameters["InputCompressionType"].as_str().is_some_and(|it| it != "NONE");
    if is_declared || key.ends_with(".gz") || key.ends_with(".zst") {
        bytes * COMPRESSION_RATIO
    } else {
        *bytes
    }
}

/// The same for the objects that can be listed during a call.
pub(in crate::backup::transfer) async fn estimate(
    runtime: &dyn Runtime,
    bucket: &Bucket,
    request: &TransferRequest,
) -> Result<u64> {
    let mut found = Vec::new();
    timeout(runtime, CALL_LISTING, list(bucket, request, &mut found)).await.transpose()?;
    Ok(found.iter().map(|it| item_bytes(request, it)).sum())
}

/// Looks for one export at or below the request's prefix.
pub(in crate::backup::transfer) async fn inspect(
    runtime: &dyn Runtime,
    bucket: &Bucket,
    request: &TransferRequest,
) -> Result<Place> {
    let read =
        async |key: String| match bucket.download(runtime, &key, Some(0..MANIFEST_BYTES_MAX)).await
        {
            Err(ObjectError::NotFound) => Ok(None),
            read => text::decode(&read.map_err(of_bucket)?.0)
                .map(Some)
                .map_err(|error| invalid(format!("{key}: {error}"))),
        };
    let (mut found, own) = (Vec::new(), format!("{}/", request.prefix.trim_matches('/')));
    let is_listed = timeout(runtime, CALL_LISTING, list(bucket, request, &mut found))
        .await
        .transpose()?
        .is_some();
    let own = own.trim_start_matches('/');
    let folders = found
        .iter()
        .filter_map(|(key, _)| key.strip_suffix(SUMMARY))
        .filter(|it| it.starts_with(own));
    let is_of_export = |(key, _): &Object| key.contains("AWSDynamoDB/");
    let folder = match Vec::from_iter(folders)[..] {
        _ if !is_listed => Some(own),
        [only] => Some(only),
        [] => None,
        [first, ..] => {
            return Err(invalid(format!(
                "the prefix has several exports: name one, such as {first}"
            )));
        }
    };
    if let Some(folder) = folder
        && let Some(summary) = read(format!("{folder}{SUMMARY}")).await?
    {
        return Ok(Place::Export {
            folder: folder.to_owned(),
            summary,
            table: read(format!("{folder}{TABLE}")).await?,
        });
    }
    match found.first() {
        Some((key, _)) if *key == request.prefix && found.len() > 1 => {
            Err(invalid(format!("{key} is also the prefix of {}: move one of them", found[1].0)))
        }
        Some((key, _)) if !found.iter().any(is_of_export) => Ok(Place::Files(key.clone())),
        _ => Err(invalid(format!(
            "there is no {own}{SUMMARY}: name the folder of a complete export"
        ))),
    }
}

/// Sends each object's bytes, and downloads the next pieces meanwhile.
pub(super) async fn download(
    (runtime, bucket): (&dyn Runtime, &Bucket),
    objects: &[Object],
    piece_bytes: usize,
    job: &Job,
    inputs: Sender<Input>,
) -> Result<()> {
    let changed = |key: &str| {
        invalid(format!("the object {key} has changed, or is not there for every node"))
    };
    let pieces = objects
        .iter()
        .flat_map(|object| (0..object.1).step_by(piece_bytes).map(move |from| (object, from)));
    let downloads = stream::iter(pieces).map(|((key, size), from)| async move {
        let part =
            Some(from..(from + piece_bytes as u64).min(*size)).filter(|it| *it != (0..*size));
        match bucket.download(runtime, key, part).await {
            Ok((bytes, found, tag)) if found == *size => Ok((key, from, bytes, tag)),
            Ok(_) | Err(ObjectError::NotFound) => Err(changed(key)),
            Err(error) => Err(of_bucket(error)),
        }
    });
    let (mut downloads, mut current) =
        (pin!(downloads.buffered(DOWNLOADS_MAX)), (channel(1).0, None));
    while let Some((key, from, bytes, tag)) = downloads.try_next().await? {
        if from == 0 {
            let (sender, pieces) = channel(1);
            current = (sender, tag);
            if inputs.send(Input::Object(key.clone(), pieces)).await.is_err() {
                break;
            }
        } else if tag != current.1 {
            return Err(changed(key));
        }
        job.pay(bytes.len() as u64).await;
        // The parser may have given the object up.
        let _ = current.0.send(bytes).await;
    }
    Ok(())
}
