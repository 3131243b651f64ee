//! Large jobs, which all nodes share.
//!
//! ```text
//!   coordinator ─► a stage of tasks ─► Crew: any node runs any task ─► results ─► the next stage ─► …
//! ```
//!
//! A coordinator is ordinary code that keeps nothing but a folder in the archive. A stage's name is the hash of its
//! tasks, so a coordinator that starts again, on any node, finds the results and repeats only the unfinished tasks. Two
//! coordinators may run at once, and so may two attempts at a task.
//!
//! | module | job |
//! |---|---|
//! | `divide` | chooses a table's key ranges, and coordinates the regrouping of its log |
//! | `regroup` | the tasks that move each write to its range, and [`Part`], which reads one range |
//! | `repair` | has a lost temporary object made again |
//! | `shuffle` | moves an import's items to their ranges |
//! | `tasks` | all tasks that need only the archive |

mod divide;
mod regroup;
mod repair;
mod shuffle;
pub(crate) mod tasks;
mod watch;
mod write;

use std::cell::Cell;
use std::collections::BTreeSet;
use std::ops::Range;
use std::rc::Rc;

use futures_util::future::LocalBoxFuture;
use futures_util::stream::{self, LocalBoxStream};
use futures_util::{StreamExt, TryStreamExt};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::Xxh3;

use crate::archive::Archive;
use crate::error::Error;
use crate::folders::ClusterFolder;
use crate::format::json;
use crate::layout::ClusterId;
use crate::owner::Owner;
use crate::replay::Recipe;
use crate::transfers::{Downloads, Uploads};
pub use regroup::{Part, StageCache};
pub use shuffle::{Shuffle, Shuffled, ShuffledRange};
pub use tasks::ArchiveTask;

/// Tasks in one object.
const PAGE_TASKS: usize = 8;

/// Numbered tasks in the archive.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Stage {
    /// Where they are.
    pub folder: String,
    /// How many.
    pub count: u32,
}

/// The nodes that run tasks.
pub trait Crew {
    /// Ends when the `wanted` tasks have results. The stage is the part `span` of its job, which goes from 0 to 1.
    fn run<'a>(
        &'a self,
        stage: &'a Stage,
        wanted: Vec<u32>,
        span: Range<f64>,
    ) -> LocalBoxFuture<'a, Result<(), Error>>;
}

/// Cuts a span of progress in two.
pub(crate) fn split(span: &Range<f64>, share: f64) -> [Range<f64>; 2] {
    let middle = span.start + (span.end - span.start) * share;
    [span.start..middle, middle..span.end]
}

/// A coordinator's access to its folder and its crew.
pub struct Work {
    /// It repeats failed and denied requests for half a minute.
    pub archive: Archive,
    cluster: ClusterId,
    owner: Owner,
    folder: String,
    crew: Rc<dyn Crew>,
    is_used: Cell<bool>,
}

impl Work {
    /// It sends no request yet. `cluster` is the crew's.
    pub fn new(archive: &Archive, cluster: ClusterId, owner: Owner, crew: Rc<dyn Crew>) -> Work {
        let (archive, folder) = (archive.persistent(), owner.folder(cluster) + "/steps");
        Work { archive, cluster, owner, folder, crew, is_used: Cell::new(false) }
    }

    /// The value that an earlier run has stored under this name, or else a new one.
    pub async fn remember<T: Serialize + DeserializeOwned>(
        &self,
        name: &str,
        compute: impl Future<Output = Result<T, Error>>,
    ) -> Result<T, Error> {
        self.remember_at(format!("{}/{name}.json", self.folder), Box::pin(compute)).await
    }

    async fn remember_at<T: Serialize + DeserializeOwned>(
        &self,
        path: String,
        compute: LocalBoxFuture<'_, Result<T, Error>>,
    ) -> Result<T, Error> {
        self.is_used.set(true);
        match self.archive.store.get_json(&path).await {
            Err(Error::Missing { .. } | Error::Corrupt { .. }) => {}
            known => return known,
        }
        let value = compute.await?;
        self.archive.store.put(&path, &json::encode(&value)).await.map(|_| value)
    }

    /// Remembers a recipe. In the cluster's own and adopted folders, its objects do not expire until [`Work::clear`].
    pub async fn pinned(
        &self,
        name: &str,
        find: impl Future<Output = Result<Recipe, Error>>,
    ) -> Result<Recipe, Error> {
        let pin = async {
            let recipe = find.await?;
            if !recipe.starts.is_empty() {
                self.archive.pin(self.cluster, &self.owner, &recipe).await?;
            }
            Ok(recipe)
        };
        self.remember_at(
            format!("{}/recipes/{name}", self.owner.folder(self.cluster)),
            Box::pin(pin),
        )
        .await
    }

    /// Deletes the job's recipes, so that its next run plans again and can avoid a corrupt snapshot.
    pub async fn forget_recipes(&self) -> Result<(), Error> {
        self.archive.store.clear(&(self.owner.folder(self.cluster) + "/recipes")).await
    }

    /// Stores the tasks, unless an earlier run has.
    pub async fn stage(&self, tasks: &[impl Serialize]) -> Result<Stage, Error> {
        let mut hash = Box::new(Xxh3::new());
        tasks.iter().for_each(|task| hash.update(&json::encode(task)));
        let folder = format!("{}/{:032x}", self.folder, hash.digest128());
        self.is_used.set(true);
        let stored = self.numbers(&format!("{folder}/tasks")).await?;
        let mut uploads = Uploads::new(&self.archive, false);
        for (number, page) in
            (0..).zip(tasks.chunks(PAGE_TASKS)).filter(|it| !stored.contains(&it.0))
        {
            uploads.put(format!("{folder}/tasks/{number}"), json::encode(&page)).await?;
        }
        uploads.finish().await.map(|_| Stage { folder, count: tasks.len() as u32 })
    }

    async fn has_tasks(&self, stage: &Stage) -> Result<bool, Error> {
        let pages = self.numbers(&format!("{}/tasks", stage.folder)).await?;
        Ok(pages.len() * PAGE_TASKS >= stage.count as usize)
    }

    async fn numbers(&self, folder: &str) -> Result<BTreeSet<u32>, Error> {
        let entries = self.archive.store.list(folder).await?;
        Ok(entries.iter().filter_map(|it| it.name.parse().ok()).collect())
    }

    /// Has the crew run the tasks that have no results. For `span`, see [`Crew::run`].
    pub async fn run(&self, stage: &Stage, span: Range<f64>) -> Result<(), Error> {
        self.archive.folder(self.cluster).admit_work().await?;
        let done = self.numbers(&format!("{}/results", stage.folder)).await?;
        let mut wanted = Vec::from_iter((0..stage.count).filter(|it| !done.contains(it)));
        // Tasks that run at once are far apart, so that they load different partitions.
        wanted.sort_unstable_by_key(|it| it.reverse_bits());
        self.checked(self.crew.run(stage, wanted, span).await).await
    }

    /// The results of a stage that has run, in order.
    pub fn results<'a, R: DeserializeOwned + 'a>(
        &'a self,
        stage: &'a Stage,
    ) -> LocalBoxStream<'a, Result<R, Error>> {
        let paths = (0..stage.count).map(|number| ((), result_path(&stage.folder, number), 0));
        let next = move |mut rest: Downloads<'a, ()>| async move {
            let Some(((), path, body)) = rest.next().await? else { return Ok(None) };
            let result = body.and_then(|it| json::decode(&path, &it));
            Ok(Some((self.checked(result).await?, rest)))
        };
        stream::try_unfold(Downloads::of(&self.archive, paths), next).boxed_local()
    }

    /// Stores the tasks, has them run, and returns their results in order.
    pub async fn map<R: DeserializeOwned>(
        &self,
        tasks: &[impl Serialize],
        span: Range<f64>,
    ) -> Result<Vec<R>, Error> {
        if tasks.is_empty() {
            return Ok(Vec::new());
        }
        let stage = self.stage(tasks).await?;
        self.run(&stage, span).await?;
        self.results(&stage).try_collect().await
    }

    /// Releases the pins and deletes the folder, if this run has used it. Maintenance deletes what is left.
    pub async fn clear(&self) -> Result<(), Error> {
        match self.is_used.take() {
            true => self.archive.folder(self.cluster).end_work(&self.owner).await,
            false => Ok(()),
        }
    }

    /// Forgets all progress, but keeps the recipes and their pins.
    pub async fn restart(&self) -> Result<(), Error> {
        self.archive.store.clear_tree(&self.folder).await
    }
}

fn result_path(folder: &str, number: u32) -> String {
    format!("{folder}/results/{number}")
}

impl Archive {
    /// Reads a task of the stage in `folder`; None if it has a result.
    pub async fn task<T: DeserializeOwned>(
        &self,
        folder: &str,
        number: u32,
    ) -> Result<Option<T>, Error> {
        let (page, at) = (number as usize / PAGE_TASKS, number as usize % PAGE_TASKS);
        let (path, result) = (format!("{folder}/tasks/{page}"), result_path(folder, number));
        let page = self.store.get_json::<Vec<T>>(&path);
        match futures_util::future::join(self.store.get(&result), page).await {
            (Ok(_), _) => Ok(None),
            (_, page) => page?.into_iter().nth(at).map(Some).ok_or_else(|| Error::malformed(&path)),
        }
    }

    /// Stores the result of a task of the stage in `folder`.
    pub async fn put_result(
        &self,
        folder: &str,
        number: u32,
        result: &serde_json::Value,
    ) -> Result<(), Error> {
        self.store.put(&result_path(folder, number), &json::encode(result)).await.map(drop)
    }
}

impl ClusterFolder<'_> {
    /// The jobs that have a work folder or a pin.
    pub async fn owners(self) -> Result<BTreeSet<Owner>, Error> {
        let listed = self.store.list(&self.path("work")).await?.into_iter().map(|it| it.name);
        let folders = self.store.holding_objects(&self.path("work/"), listed).await?;
        let pins = self.pins().await?.into_iter().filter_map(|(_, pin)| Some(pin?.owner));
        Ok(folders.iter().filter_map(|it| Owner::parse(it)).chain(pins).collect())
    }

    /// A copy of the cluster must neither join nor end its original's jobs (**Rule (fork)**).
    async fn admit_work(self) -> Result<(), Error> {
        self.store.admit(&self.path("pins/")).await
    }

    /// Deletes a job's recipes, then their pins, and then the rest of its folder.
    pub async fn end_work(self, owner: &Owner) -> Result<(), Error> {
        self.admit_work().await?;
        self.store.clear(&(owner.folder(self.cluster) + "/recipes")).await?;
        self.unpin(owner).await?;
        self.store.clear_tree(&owner.folder(self.cluster)).await
    }
}
