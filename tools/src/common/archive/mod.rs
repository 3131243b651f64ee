//! Connects the [archive library](forebay_archive) to the real world, for nodes and commands alike.
//!
//! | module | job |
//! |---|---|
//! | `location` | where an archive is, and its credentials |
//! | this one | [`open`], which adds tokio's timers, [`archived_cluster`] and [`block_on`] |

mod location;

use std::net::SocketAddr;
use std::path::Path;
use std::rc::Rc;
use std::sync::LazyLock;
use std::time::{Duration, Instant, SystemTime};

use forebay_archive::{
    Archive, Bucket, ClusterId, Error, LocalBoxFuture, ObjectError, Runtime, Scratch,
};
use forebay_net::replication::ArchiveSettings;
use forebay_services::archiver::Shards;

pub(crate) use location::{ArchiveArgs, absolute_url, credentials, default_settings, location};

use crate::common::exit::{Exit, Failure};
use crate::common::transport::Nodes;

/// Opens the store without sending a request. With `create`, a missing directory is created.
pub(crate) fn bucket(
    settings: &ArchiveSettings,
    credentials_file: Option<&Path>,
    create: bool,
) -> Result<Bucket, Failure> {
    let location = location(settings);
    if create && location.directory().is_some() {
        return Ok(Bucket::create(&location)?);
    }
    let variables =
        credentials(credentials_file).map_err(|problem| Failure::new(Exit::Usage, problem))?;
    Ok(Bucket::open_with(&location, variables)?)
}

/// The archive in `bucket`. Use it on one thread, inside [`block_on`].
pub(crate) fn open(bucket: Bucket) -> Archive {
    Archive::new(Rc::new(bucket), runtime())
}

/// The cluster `id`, for work on the partitions that `shards` lead.
pub(crate) fn archived_cluster(id: ClusterId, shards: Vec<SocketAddr>) -> Shards {
    Shards::new(id, Rc::new(Nodes::around(shards)), runtime())
}

/// The clocks and timers of the thread that runs [`block_on`].
pub(crate) fn runtime() -> Rc<dyn Runtime> {
    // A node's threads compare their times in its scheduler.
    static STARTED: LazyLock<Instant> = LazyLock::new(Instant::now);
    Rc::new(Tokio { started: *STARTED })
}

/// Runs `work`, and the tasks that it passes to `spawn_local`, on this thread.
pub(crate) fn block_on<T>(work: impl Future<Output = Result<T, Failure>>) -> Result<T, Failure> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    let runtime = runtime
        .map_err(|error| Failure::new(Exit::Other, format!("cannot start a runtime: {error}")))?;
    let result = tokio::task::LocalSet::new().block_on(&runtime, work);
    // An abandoned request may hang in a dead mount or connection.
    runtime.shutdown_background();
    result
}

struct Tokio {
    started: Instant,
}

impl Runtime for Tokio {
    fn now_micros(&self) -> u64 {
        SystemTime::UNIX_EPOCH.elapsed().map_or(0, |since| since.as_micros() as u64)
    }

    fn elapsed(&self) -> Duration {
        self.started.elapsed()
    }

    fn sleep(&self, duration: Duration) -> LocalBoxFuture<'_, ()> {
        Box::pin(tokio::time::sleep(duration))
    }

    fn random(&self) -> u64 {
        rand::random()
    }

    fn scratch(&self) -> std::io::Result<Box<dyn Scratch>> {
        Ok(Box::new(scratch_file()?))
    }
}

/// A large file without a name. `/tmp` is often in memory, which it would exhaust.
pub(crate) fn scratch_file() -> std::io::Result<std::fs::File> {
    let on_disk = std::env::var_os("TMPDIR").is_none().then(|| tempfile::tempfile_in("/var/tmp"));
    on_disk.and_then(Result::ok).map_or_else(tempfile::tempfile, Ok)
}

impl From<ObjectError> for Failure {
    fn from(error: ObjectError) -> Failure {
        Failure::new(exit_of(&error), error.to_string())
    }
}

fn exit_of(error: &ObjectError) -> Exit {
    match error {
        ObjectError::NotFound => Exit::Damage,
        ObjectError::Denied(_) | ObjectError::Configuration(_) => Exit::Usage,
        ObjectError::Unavailable(_) => Exit::Unreachable,
    }
}

impl From<Error> for Failure {
    fn from(error: Error) -> Failure {
        let exit = match &error {
            Error::Store { source, .. } => exit_of(source),
            Error::Missing { .. }
            | Error::Corrupt { .. }
            | Error::CutShort { .. }
            | Error::LostRecords { .. }
            | Error::Conflict { .. } => Exit::Damage,
            Error::Key { .. } => Exit::Usage,
            Error::Newer { .. } => Exit::Newer,
            _ => Exit::Other,
        };
        Failure::new(exit, error.to_string())
    }
}
