//! Opens a request's bucket with the archive's endpoint and credentials, if the operator has allowed that place.

use forebay_archive::{Bucket, Location, ObjectError};
use forebay_dynamodb::backup::{BackupError, BackupFault};
use forebay_dynamodb::transfer::{Direction, TransferRequest};

use crate::backup::{Access, Result, location};

/// The places that a node may use.
#[derive(Clone)]
pub(crate) struct Buckets {
    /// The archive.
    pub(crate) access: Access,
    /// Its `allowed_buckets`.
    pub(crate) allowed: Vec<String>,
}

/// [`open`] for a task, which another node may be able to run.
pub(super) fn open_for_task(
    buckets: &Buckets,
    direction: Direction,
    request: &TransferRequest,
) -> Result<Bucket> {
    open(buckets, direction, request)
        .map_err(|error| BackupError { fault: BackupFault::Unavailable, ..error })
}

pub(super) fn open(
    Buckets { access, allowed }: &Buckets,
    direction: Direction,
    request: &TransferRequest,
) -> Result<Bucket> {
    let keys = match direction {
        Direction::Export => format!("{}/AWSDynamoDB/", request.prefix.trim_end_matches('/')),
        Direction::Import => request.prefix.clone(),
    };
    let invalid = |why: &str| {
        let message = format!("cannot use s3://{}/{}: {why}", request.bucket, request.prefix);
        BackupError::new(BackupFault::Invalid, message)
    };
    let url =
        bucket_url(allowed, &access.settings.url, &request.bucket, keys.trim_start_matches('/'));
    let location = Location { url: url.map_err(invalid)?, ..location(&access.settings) };
    let mut variables = access.variables.clone();
    if let Some(algorithm) = request.parameters["S3SseAlgorithm"].as_str() {
        if location.directory().is_some() {
            return Err(invalid("it is a directory, which has no S3SseAlgorithm"));
        }
        variables.push(("AWS_SERVER_SIDE_ENCRYPTION".to_owned(), algorithm.to_owned()));
    }
    let opened = Bucket::open_renewable(&location, variables, &access.s3_key);
    opened.map_err(|error| invalid(&error.to_string().replace("the archive ", "")))
}

/// The URL of the bucket, if all keys that begin with `keys` are allowed in it.
fn bucket_url(
    allowed: &[String],
    archive: &str,
    bucket: &str,
    keys: &str,
) -> std::result::Result<String, &'static str> {
    let is_relative = keys.split('/').any(|part| matches!(part, "." | ".."));
    if is_relative || keys.contains("//") || bucket.contains('/') {
        return Err("the bucket's name has a slash, or a part of the prefix is empty, `.` or `..`");
    }
    let root = |allowed: &String| match allowed.strip_prefix("s3://") {
        Some(place) => format!("{bucket}/{keys}")
            .starts_with(&format!("{place}/"))
            .then(|| format!("s3://{bucket}")),
        None => allowed.ends_with(&format!("/{bucket}")).then(|| allowed.clone()),
    };
    let url = allowed.iter().find_map(root).ok_or(
        "it is not allowed; add it to archive.allowed_buckets with `forebay admin settings`, to that key in a standalone \
         node's file, or to `forebay dev --allow-bucket`",
    )?;
    // A link or `..` gives a directory a second path.
    let resolved = |url: &str| match std::fs::canonicalize(url) {
        Ok(path) => format!("{}/", path.display()),
        Err(_) => format!("{url}/"),
    };
    let (used, archive) = (resolved(&url) + keys, resolved(archive));
    match used.starts_with(&archive) || archive.starts_with(&used) {
        true => Err("it overlaps the cluster's archive; use another prefix"),
        false => Ok(url),
    }
}

pub(super) fn of_bucket(error: ObjectError) -> BackupError {
    let is_transient = matches!(error, ObjectError::Unavailable(_));
    let fault = if is_transient { BackupFault::Unavailable } else { BackupFault::Invalid };
    BackupError::new(fault, error.to_string())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_archive_is_recognized_under_another_path() {
        let directory = tempfile::tempdir().unwrap();
        let path = |name: &str| format!("{}/{name}", directory.path().display());
        std::fs::create_dir_all(path("real/archive")).unwrap();
        std::os::unix::fs::symlink(path("real"), path("link")).unwrap();
        let url = |keys: &str| bucket_url(&[path("link")], &path("real/archive"), "link", keys);
        assert!(url("files/").is_ok() && url("archive/").is_err());
    }

    #[test]
    fn only_keys_below_an_allowed_place_and_outside_the_archive_are_used() {
        let allowed = ["s3://shared/team", "s3://own", "/mnt/files"].map(str::to_owned);
        let url = |bucket, keys| bucket_url(&allowed, "s3://own/archive", bucket, keys).ok();
        assert_eq!(url("shared", "team/a").unwrap(), "s3://shared");
        assert_eq!(url("own", "archives/").unwrap(), "s3://own");
        assert_eq!(url("files", "").unwrap(), "/mnt/files");
        for (bucket, keys) in [
            ("shared", "team"),
            ("shared", "team/../other/"),
            ("shared/team", ""),
            ("owner", ""),
            ("own", "arch"),
            ("own", "archive/a"),
            ("iles", ""),
            ("files", "../"),
        ] {
            assert_eq!(url(bucket, keys), None, "{bucket} {keys}");
        }
    }
}
