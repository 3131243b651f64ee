//! Opens a real archive on any thread, and runs long work on it in a thread of its own.

use std::rc::Rc;

use forebay_archive::{
    Archive, Bucket, HistoryChoice, Keys, Location, ObjectError, Objects, RenewableKey,
    TrafficCounter,
};
use forebay_core::archive::ArchiveSettings;
use forebay_dynamodb::backup::{BackupError, BackupFault};
use tokio::sync::oneshot;

use super::Result;
use super::detached::Detached;
use crate::host::{block_on, limits, runtime};
use crate::scheduler::Job;

/// What any thread needs to open an archive.
#[derive(Clone)]
pub struct Access {
    /// As the cluster stores them.
    pub settings: ArchiveSettings,
    /// The `AWS_*` variables, with the key.
    pub variables: Vec<(String, String)>,
    /// A node's current key, which replaces that one.
    pub s3_key: RenewableKey,
    /// See [`Bucket::requiring`].
    pub marker: Option<String>,
    /// The cluster keys.
    pub keys: Keys,
    /// See [`Archive::choosing`].
    pub history: Option<HistoryChoice>,
    /// Counts the requests of all threads.
    pub traffic: TrafficCounter,
}

impl Access {
    /// Opens the store without sending a request.
    pub fn bucket(&self) -> std::result::Result<Bucket, ObjectError> {
        let bucket = Bucket::open_renewable(
            &location(&self.settings),
            self.variables.clone(),
            &self.s3_key,
        )?;
        Ok(bucket.requiring(self.marker.as_deref()).counting(self.traffic.clone()))
    }

    /// The archive, for use on this thread.
    pub fn open(&self) -> Result<Archive> {
        let unavailable =
            |error: ObjectError| BackupError::new(BackupFault::Unavailable, error.to_string());
        let bucket = Rc::new(self.bucket().map_err(unavailable)?);
        Ok(self.archive_in(bucket))
    }

    fn archive_in(&self, objects: Rc<dyn Objects>) -> Archive {
        let archive = Archive::new(objects, runtime()).with_limits(limits());
        archive.with_keys(self.keys.clone()).choosing(self.history)
    }
}

/// [`on_thread`] for a scheduled job, which pays for what the work reads from the archive and writes to it.
pub(super) fn on_job_thread<T: Send + 'static, W>(
    access: &Access,
    job: &Job,
    work: W,
) -> impl Future<Output = Result<T>> + use<T, W>
where
    W: AsyncFnOnce(Archive, Job) -> Result<T> + Send + 'static,
{
    let job = job.for_thread();
    on_thread(access, async move |archive: Archive| {
        let job = job(archive.runtime());
        work(archive.metered(Rc::new(job.clone())), job).await
    })
}

/// Starts `work` on a thread of its own, because a replay sorts for a long time without yielding. Dropping the
/// returned future cancels the work.
pub fn on_thread<T: Send + 'static, W>(
    access: &Access,
    work: W,
) -> impl Future<Output = Result<T>> + use<T, W>
where
    W: AsyncFnOnce(Archive) -> Result<T> + Send + 'static,
{
    let (access, (mut sender, receiver)) = (access.clone(), oneshot::channel());
    // If the thread or its runtime cannot start, the sender is dropped.
    let _ = std::thread::Builder::new().name("archive-job".to_owned()).spawn(move || {
        crate::host::lower_priority();
        block_on(async {
            tokio::select! {
                result = async { work(open_detached(&access)?).await } => drop(sender.send(result)),
                () = sender.closed() => {}
            }
        })
    });
    let failed = |_| {
        Err(BackupError::new(
            BackupFault::Unavailable,
            "the job's thread did not start, or panicked",
        ))
    };
    async move { receiver.await.unwrap_or_else(failed) }
}

fn open_detached(access: &Access) -> Result<Archive> {
    let unavailable = |error: String| BackupError::new(BackupFault::Unavailable, error);
    let bucket = access.bucket().map_err(|it| unavailable(it.to_string()))?;
    let objects = Detached::start(bucket)
        .map_err(|it| unavailable(format!("cannot start a thread: {it}")))?;
    Ok(access.archive_in(Rc::new(objects)))
}

/// Where the archive with these settings is.
pub fn location(settings: &ArchiveSettings) -> Location {
    let ArchiveSettings { url, endpoint, region, path_style, instance_credentials, .. } =
        settings.clone();
    Location { url, endpoint, region, path_style, instance_credentials }
}
