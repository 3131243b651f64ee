//! Connects [backups and restores](forebay_services::backup) to real archives and threads.

use std::rc::Rc;

use forebay_archive::{Archive, Bucket, Keys, ObjectError, RenewableKey};
use forebay_dynamodb::backup::{BackupError, BackupFault};
use forebay_net::replication::ArchiveSettings;
use forebay_services::backup::{Reader, Result, Source};
use forebay_services::scheduler::Job;
use tokio::sync::oneshot;

use crate::common::archive::{block_on, credentials, location, open};
use crate::common::exit::{Exit, Failure};

/// What any thread needs to open an archive.
#[derive(Clone)]
pub(crate) struct Access {
    pub(crate) settings: ArchiveSettings,
    /// The `AWS_*` variables, with the key.
    pub(crate) variables: Vec<(String, String)>,
    /// A node's current key, which replaces that one.
    pub(crate) s3_key: RenewableKey,
    /// See [`Bucket::requiring`].
    pub(crate) marker: Option<String>,
    pub(crate) keys: Keys,
}

impl Access {
    /// With the AWS key in the environment.
    pub(crate) fn new(settings: ArchiveSettings, keys: Keys) -> Access {
        Access {
            settings,
            variables: credentials(None).unwrap_or_default(),
            s3_key: RenewableKey::default(),
            marker: None,
            keys,
        }
    }

    pub(crate) fn bucket(&self) -> std::result::Result<Bucket, ObjectError> {
        let bucket = Bucket::open_renewable(
            &location(&self.settings),
            self.variables.clone(),
            &self.s3_key,
        )?;
        Ok(bucket.requiring(self.marker.as_deref()))
    }

    pub(crate) fn open(&self) -> Result<Archive> {
        let unavailable =
            |error: ObjectError| BackupError::new(BackupFault::Unavailable, error.to_string());
        Ok(open(self.bucket().map_err(unavailable)?).with_keys(self.keys.clone()))
    }

    /// Replays `source` on a thread of its own. See [`Reader::prepare`].
    pub(crate) async fn read(
        &self,
        source: Source,
        show: impl FnMut(u64) + Send + 'static,
    ) -> Result<Reader> {
        Reader::prepare(|feeder| {
            on_thread(self, async move |archive| feeder.run(archive, source, show).await)
        })
        .await
    }
}

impl From<BackupError> for Failure {
    fn from(error: BackupError) -> Failure {
        let exit = match error.fault {
            BackupFault::Corrupt => Exit::Damage,
            BackupFault::DiskFull => Exit::DiskFull,
            BackupFault::Unavailable => Exit::Unreachable,
            BackupFault::TableInUse | BackupFault::BackupInUse => Exit::Other,
            _ => Exit::Usage,
        };
        Failure::new(exit, error.message)
    }
}

/// [`on_thread`] for a scheduled job, which pays for what the work reads from the archive and writes to it.
pub(crate) fn on_job_thread<
    T: Send + 'static,
    W: AsyncFnOnce(Archive, Job) -> Result<T> + Send + 'static,
>(
    access: &Access,
    job: &Job,
    work: W,
) -> impl Future<Output = Result<T>> + use<T, W> {
    let job = job.for_thread();
    on_thread(access, async move |archive: Archive| {
        let job = job(&archive.runtime);
        work(archive.metered(Rc::new(job.clone())), job).await
    })
}

/// Starts `work` on a thread of its own, because a replay sorts for a long time without yielding. Dropping the
/// returned future cancels the work.
pub(crate) fn on_thread<
    T: Send + 'static,
    W: AsyncFnOnce(Archive) -> Result<T> + Send + 'static,
>(
    access: &Access,
    work: W,
) -> impl Future<Output = Result<T>> + use<T, W> {
    let (access, (mut sender, receiver)) = (access.clone(), oneshot::channel());
    // If the thread or its runtime cannot start, the sender is dropped.
    let _ = std::thread::Builder::new().name("archive-job".to_owned()).spawn(move || {
        block_on(async {
            tokio::select! {
                result = async { work(access.open()?).await } => drop(sender.send(result)),
                () = sender.closed() => {}
            }
            Ok(())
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
