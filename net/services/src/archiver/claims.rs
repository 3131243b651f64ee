//! Claims the cluster's folder before each upload, and forks if another history has claimed it (**Rule (fork)**).
//!
//! ```text
//!   read from the cluster ─► log a claim ─► store it ─► list the claims ─┬─ all are known ─► upload
//!                                                                        └─ one is not ────► fork
//! ```
//!
//! Whatever a history writes after a copy was taken, it uploads under a claim that the copy does not know. Both store
//! their claims before they list, so at least one sees the other's, and the store needs no conditional writes.

use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::time::Duration;

use forebay_archive::{Archive, Error, Guard, LocalBoxFuture};
use forebay_core::archive::{ArchiveCommand, Claim, Claims, Generation};
use forebay_core::planted::{self, Bug};
use tokio::sync::Mutex;

use super::Shards;
use super::table_list::Lister;

/// After the system group has been unavailable for so long, uploads go on without new claims.
const OUTAGE_MAX: Duration = Duration::from_secs(30);
const RETRY_PAUSE: Duration = Duration::from_millis(100);
/// A listing is not atomic, so the newest claims stay. Older ones are deleted when there are as many.
const CLAIMS_KEPT: usize = 8;

/// The same archive, which writes only while the cluster's history owns its folder.
#[must_use]
pub fn claiming(archive: Archive, cluster: Rc<Shards>) -> Archive {
    let (begun, last, own, failing_since) = Default::default();
    archive.clone().guarded(Rc::new(Claimant {
        archive,
        cluster,
        begun,
        last,
        own,
        failing_since,
        generation: Cell::default(),
        lister: Mutex::default(),
    }))
}

struct Claimant {
    archive: Archive,
    cluster: Rc<Shards>,
    /// Counts the rounds.
    begun: Cell<u64>,
    /// The last finished round, and its error. It is locked during a round.
    last: Mutex<(u64, Option<String>)>,
    /// The cluster's claims at the last round that succeeded.
    own: RefCell<Option<Claims>>,
    failing_since: Cell<Option<Duration>>,
    /// The last claim's number and the catalog's generation, in the last response.
    generation: Cell<Option<(u64, Generation)>>,
    lister: Mutex<Lister>,
}

/// Why a round ended early.
enum Stopped {
    /// The system group has not answered.
    Unanswered(String),
    Failed(Error),
}

impl From<Error> for Stopped {
    fn from(error: Error) -> Stopped {
        Stopped::Failed(error)
    }
}

fn forked() -> Error {
    Error::Unclaimed(
        "another history has written to it, so the cluster moves to a new folder".into(),
    )
}

impl Guard for Claimant {
    fn admit(&self) -> LocalBoxFuture<'_, Result<(), Error>> {
        Box::pin(async move {
            let earlier = self.begun.get();
            let mut last = self.last.lock().await;
            // Callers that waited together share one round.
            if last.0 > earlier || last.0 > 0 && last.1.is_none() && planted::has(Bug::ClaimOnce) {
                return last.1.clone().map_or(Ok(()), |error| Err(Error::Unclaimed(error)));
            }
            self.begun.set(self.begun.get() + 1);
            let result = self.round().await;
            let words = |error: &Error| match error {
                Error::Unclaimed(words) => words.clone(),
                error => error.to_string(),
            };
            *last = (self.begun.get(), result.as_ref().err().map(words));
            result
        })
    }
}

impl Claimant {
    /// Waits out a change of the system group's leader.
    async fn round(&self) -> Result<(), Error> {
        let runtime = self.archive.runtime();
        loop {
            let own = self.own.borrow().clone();
            let reason = match self.claim(own.as_ref()).await {
                Ok(own) => {
                    self.own.replace(Some(own));
                    return Ok(());
                }
                Err(Stopped::Failed(error)) => return Err(error),
                Err(Stopped::Unanswered(reason)) => reason,
            };
            let since = self.failing_since.get().unwrap_or(runtime.elapsed());
            self.failing_since.set(Some(since));
            match own {
                _ if runtime.elapsed() - since < OUTAGE_MAX => runtime.sleep(RETRY_PAUSE).await,
                // The archive matters most when a cluster is falling apart. Later claims of the same term are the peers'.
                Some(own)
                    if own.foreign(&self.list().await?).all(|it| it.token == own.last.token) =>
                {
                    return self
                        .lister
                        .lock()
                        .await
                        .mark_outdated(&self.archive, &self.cluster)
                        .await;
                }
                _ => {
                    return Err(Error::Unclaimed(format!(
                        "the system group is unavailable: {reason}"
                    )));
                }
            }
        }
    }

    async fn claim(&self, own: Option<&Claims>) -> Result<Claims, Stopped> {
        let checked = match own {
            Some(own) => own.checked,
            // A copy that looks first leaves no claim behind, which would drive the original out too.
            None => self.check(self.ask(ArchiveCommand::Describe).await?).await?.checked,
        };
        let id = self.cluster.id();
        let own = self.ask(ArchiveCommand::Claim { cluster_id: id.0, checked }).await?;
        let generation = self.generation.get();
        self.archive.folder(id).put_claim(own.last).await?;
        let own = self.check(own).await?;
        if let Some(generation) = generation {
            self.lister.lock().await.update(&self.archive, &self.cluster, generation).await?;
        }
        Ok(own)
    }

    /// Succeeds if the folder has only this history's claims, and returns them as checked.
    async fn check(&self, mut own: Claims) -> Result<Claims, Stopped> {
        let (id, listed) = (self.cluster.id(), self.list().await?);
        // Copies of a running virtual machine share a token, and give one number to two claims.
        if listed.windows(2).any(|it| (it[0].number, it[0].token) == (it[1].number, it[1].token)) {
            self.ask(ArchiveCommand::Fork { cluster_id: id.0 }).await?;
            return Err(forked().into());
        }
        if own.foreign(&listed).next().is_some() {
            // Other nodes may have made them meanwhile.
            own = self.ask(ArchiveCommand::Describe).await?;
        }
        if let Some(foreign) =
            own.foreign(&listed).max().filter(|_| !planted::has(Bug::IgnoreForeignClaim))
        {
            // After a long pause of this process, the listing may be older than all remembered terms.
            if own.foreign(&self.list().await?).any(|it| it == foreign) {
                self.ask(ArchiveCommand::Fork { cluster_id: id.0 }).await?;
            }
            return Err(Error::Unclaimed("it has an unknown claim".into()).into());
        }
        if listed.len() >= 2 * CLAIMS_KEPT {
            let old = &listed[..listed.len() - CLAIMS_KEPT];
            // The next round tries again.
            let _ = self.archive.folder(id).delete_claims(old).await;
        }
        own.checked = listed.last().copied().unwrap_or_default();
        Ok(own)
    }

    async fn list(&self) -> Result<Vec<Claim>, Error> {
        self.archive.folder(self.cluster.id()).claims().await
    }

    /// The cluster's claims after a command.
    async fn ask(&self, command: ArchiveCommand) -> Result<Claims, Stopped> {
        let state =
            self.cluster.ask(command).await.map_err(|it| Stopped::Unanswered(it.message))?;
        self.failing_since.set(None);
        self.generation.set(state.claims.as_ref().map(|it| it.last.number).zip(state.generation));
        let is_own = state.archive.is_some_and(|archive| archive.cluster_id == self.cluster.id().0);
        Ok(state.claims.filter(|_| is_own).ok_or_else(forked)?)
    }
}
