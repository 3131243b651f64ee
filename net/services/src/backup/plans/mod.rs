//! Carries out the cluster's [backup plans](BackupPlan), on the node that leads the system group.
//!
//! ```text
//!   system group ── plans, and the time by which items expire ──► Planner ─┬─► a run for each plan that is due
//!   archive ─────── the runs so far ────────────────────────────►          ├─► expiry
//!                                                                          └─► problems ─► `forebay jobs`, an alert
//! ```
//!
//! | module | job |
//! |---|---|
//! | `schedule` | decides what is due, what expires, and what is a problem |
//! | `run` | makes one run |
//! | `lookup` | finds runs for the commands, and plans a run's restore |
//!
//! The planner keeps nothing durable, and two may work at once. It is the only deleter of a live cluster's runs
//! (**Rule (run expiry)**): an operator's command only records the intent.

mod lookup;
mod run;
mod schedule;

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::time::Duration;

use forebay_archive::{Backup, ClusterId, Recipe, RunRecord};
use forebay_core::archive::{BackupPlan, PlanCommand, RunState, RunSummary};
use forebay_dynamodb::backup::BackupFault;
use futures_util::future::join3;
use futures_util::{StreamExt as _, stream};
use tokio::sync::Mutex;

use super::{Catalog, Result, SystemClient, of_archive};
use crate::scheduler::{Job, JobSet};

const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// How often the runs are listed: with plans, and without any.
const LIST_INTERVALS: [Duration; 2] = [Duration::from_secs(300), Duration::from_secs(3_600)];
/// The name under which errors of listing and expiry are kept. No plan has it.
const UPKEEP: &str = "";
/// The failed attempts after which a run may give up a table.
const FAILURES_MAX: u32 = 12;

/// What the system group has last said.
#[derive(Clone, Default)]
struct Orders {
    plans: Vec<BackupPlan>,
    /// The time by which items expire.
    now_micros: u64,
    /// The cluster's folder in the archive, and those that it has adopted.
    folders: Vec<ClusterId>,
}

/// The service that makes and deletes the runs of backup plans.
pub struct Planner {
    catalog: Catalog,
    cluster: SystemClient,
    id: ClusterId,
    /// How long a run waits for its slowest table. After that it is repeated, and then goes without that table.
    patience: Duration,
    orders: RefCell<Orders>,
    /// The runs that have no intent to delete them. It is locked during a listing.
    runs: Mutex<Vec<RunSummary>>,
    /// When they were listed. None if they have changed since.
    listed_at: Cell<Option<Duration>>,
    /// Some runs have such an intent.
    has_expired: Cell<bool>,
    /// The error of a run's record that cannot be read.
    unreadable: RefCell<Option<String>>,
    /// The last error of each plan, by its name.
    errors: RefCell<BTreeMap<String, String>>,
    /// The missed and partial runs.
    lacks: RefCell<Vec<String>>,
    /// The plans that are making a run, by name.
    due: JobSet<String>,
}

impl Planner {
    /// It does nothing until [`Planner::run`] is polled. The catalog must have a cluster.
    #[must_use]
    pub fn new(catalog: Catalog, patience: Duration) -> Planner {
        let (cluster, id) = catalog.own.clone().expect("only a cluster has plans");
        let (orders, runs, listed_at, has_expired, unreadable, errors, lacks) = Default::default();
        Planner {
            catalog,
            cluster,
            id,
            patience,
            orders,
            runs,
            listed_at,
            has_expired,
            unreadable,
            errors,
            lacks,
            due: JobSet::default(),
        }
    }

    /// What an operator has to fix.
    #[must_use]
    pub fn problems(&self) -> Vec<String> {
        let describe = |(plan, error): (&String, &String)| match plan.as_str() {
            UPKEEP => format!("backup plans: {error}"),
            plan => format!("backup plan {plan}: its run is failing: {error}"),
        };
        let mut all = self.lacks.borrow().clone();
        all.extend(self.errors.borrow().iter().map(describe));
        all.extend(self.unreadable.borrow().clone());
        all
    }

    /// Has the runs listed again, because a command has changed them.
    pub fn note_change(&self) {
        self.listed_at.set(None);
    }

    /// Never returns, and may be dropped at any time. `copy` completes a backup that is small enough for one node.
    pub async fn run(&self, copy: impl AsyncFn(Backup, Recipe, &Job) -> Result<Backup>) {
        let (due, upkeep) = (&self.due, JobSet::default());
        let watch = async {
            loop {
                // A system group that does not respond has alerts of its own.
                if let Ok(true) = self.read_orders().await {
                    let orders = self.orders.borrow().clone();
                    let runs = self.runs.lock().await.clone();
                    let Orders { plans, now_micros, .. } = &orders;
                    let now = self.cluster.runtime().elapsed();
                    let is_old = |at| now > at + LIST_INTERVALS[usize::from(plans.is_empty())];
                    let expires = !schedule::expired(plans, &runs, *now_micros).is_empty();
                    if self.listed_at.get().is_none_or(is_old) || self.has_expired.get() || expires
                    {
                        upkeep.start(());
                    }
                    let unfinished = runs.iter().filter(|it| it.state == RunState::Running);
                    unfinished.for_each(|run| due.start(run.plan.clone()));
                    for plan in
                        plans.iter().filter(|it| schedule::due(it, &runs, *now_micros).is_some())
                    {
                        due.start(plan.name.clone());
                    }
                    let lack = |plan: &BackupPlan| {
                        let why = schedule::problem(plan, &runs, *now_micros)?;
                        Some(format!("backup plan {}: {why}", plan.name))
                    };
                    if self.listed_at.get().is_some() {
                        self.lacks.replace(plans.iter().filter_map(lack).collect());
                    }
                }
                self.cluster.runtime().sleep(POLL_INTERVAL).await;
            }
        };
        let advance = async |plan: String| {
            self.repeat(&plan, async |failures| self.advance(&plan, failures, &copy).await).await
        };
        let expire = async |()| self.repeat(UPKEEP, async |_| self.expire().await).await;
        let _: ((), (), ()) = join3(watch, due.run(&advance), upkeep.run(&expire)).await;
    }

    /// Repeats `step` until it succeeds, and shows its error meanwhile. `step` gets the number of its failures.
    async fn repeat(&self, plan: &str, step: impl AsyncFn(u32) -> Result<()>) {
        let (mut pause, mut failures) = (POLL_INTERVAL / 2, 0);
        while let Err(error) = Box::pin(step(failures)).await {
            if self.errors.borrow_mut().insert(plan.to_owned(), error.message.clone()).is_none() {
                tracing::warn!(
                    plan,
                    "a step of a backup plan has failed, and will be retried: {error}"
                );
            }
            self.cluster.runtime().sleep(pause).await;
            (pause, failures) = ((2 * pause).min(self.patience / 2), failures + 1);
        }
        self.errors.borrow_mut().remove(plan);
    }

    /// False while the leader cannot vouch for its clock.
    async fn read_orders(&self) -> Result<bool> {
        let state = self.cluster.plans(PlanCommand::List).await?;
        let Some(now_micros) = state.expiry_micros else { return Ok(false) };
        let ancestors = state.archive.into_iter().flat_map(|it| it.ancestors);
        let adopted = ancestors.filter(|it| it.is_adopted).map(|it| ClusterId(it.cluster_id));
        self.orders.replace(Orders {
            plans: state.plans,
            now_micros,
            folders: adopted.chain([self.id]).collect(),
        });
        Ok(true)
    }

    /// Lists the runs, and reads those that are new or had not ended.
    async fn list_runs(&self) -> Result<Vec<RunSummary>> {
        let (mut known, folders) = (self.runs.lock().await, self.orders.borrow().folders.clone());
        let ended = known.iter().filter(|it| it.state != RunState::Running);
        let ended = BTreeMap::from_iter(ended.map(|it| ((it.cluster, it.id.clone()), it.clone())));
        let (mut all, mut has_expired, mut unreadable) = (Vec::new(), false, None);
        for folder in folders {
            let runs = self.catalog.archive.backups_of(folder).runs();
            let mut unread = Vec::new();
            for (id, record) in runs.list().await.map_err(of_archive)? {
                match (record, ended.get(&(folder, id.clone()))) {
                    (RunRecord::Expired, _) => has_expired = true,
                    (_, Some(run)) => all.push(run.clone()),
                    _ => unread.push(id),
                }
            }
            let read = |id: String| async move { (runs.get(&id).await.map_err(of_archive), id) };
            let mut read = stream::iter(unread).map(read).buffered(lookup::READS_MAX);
            while let Some((run, id)) = read.next().await {
                match run {
                    Ok(run) => all.extend(run.map(|it| it.summary)),
                    Err(error) if error.fault == BackupFault::Unavailable => return Err(error),
                    Err(error) => {
                        let advice =
                            format!("repair it, or run `forebay backup delete --run {id}`");
                        unreadable = Some(format!(
                            "no run of a backup plan can be deleted: {error}; {advice}"
                        ));
                    }
                }
            }
        }
        // A run that a fork has interrupted is never completed.
        for run in
            all.iter_mut().filter(|it| it.cluster != self.id && it.state == RunState::Running)
        {
            run.state = RunState::Partial;
        }
        // An operator has deleted an unfinished run. Its copies must stop before its backups are deleted.
        for run in known.iter().filter(|it| it.state == RunState::Running) {
            if all.iter().all(|it| it.id != run.id) && unreadable.is_none() {
                self.due.cancel(&run.plan);
                self.errors.borrow_mut().remove(&run.plan);
            }
        }
        known.clone_from(&all);
        self.listed_at.set(Some(self.cluster.runtime().elapsed()));
        self.has_expired.set(has_expired);
        self.unreadable.replace(unreadable);
        Ok(all)
    }

    /// Records the intent for each run whose retention has ended, and deletes the runs that have one.
    async fn expire(&self) -> Result<()> {
        let (runs, archive) = (self.list_runs().await?, &self.catalog.archive);
        let Orders { plans, now_micros, folders } = self.orders.borrow().clone();
        let mut is_postponed = self.unreadable.borrow().is_some();
        for run in schedule::expired(&plans, &runs, now_micros) {
            match self.catalog.expire_run(run, RunSummary::last_complete(&runs, &run.plan)).await {
                Ok(()) => self.has_expired.set(true),
                Err(error) if error.fault == BackupFault::BackupInUse => is_postponed = true,
                Err(error) => return Err(error),
            }
        }
        if self.has_expired.get() && self.unreadable.borrow().is_none() {
            for folder in folders {
                archive.backups_of(folder).runs().delete_expired().await.map_err(of_archive)?;
            }
            self.list_runs().await?;
        }
        if is_postponed {
            self.cluster.runtime().sleep(self.patience / 10).await;
        }
        Ok(())
    }

    /// Completes the plan's unfinished run, or else makes a new one if that is due.
    async fn advance(
        &self,
        name: &str,
        failures: u32,
        copy: &impl AsyncFn(Backup, Recipe, &Job) -> Result<Backup>,
    ) -> Result<()> {
        let mut runs = self.list_runs().await?;
        runs.retain(|it| it.plan == name);
        let Orders { plans, now_micros, .. } = self.orders.borrow().clone();
        let plan = plans.iter().find(|it| it.name == name);
        let id = match runs.iter().find(|it| it.state == RunState::Running) {
            Some(unfinished) => unfinished.id.clone(),
            None => match plan.and_then(|it| Some((it, schedule::due(it, &runs, now_micros)?))) {
                Some((plan, partial_runs)) => {
                    // A new leader has not counted its predecessors' failures.
                    let waited = plan
                        .due_micros(now_micros)
                        .map(|it| Duration::from_micros(now_micros - it));
                    let has_failed = failures > 0 || waited > Some(2 * self.patience);
                    self.begin(plan, &runs, has_failed && partial_runs == 0).await?
                }
                None => return Ok(()),
            },
        };
        self.list_runs().await?;
        // One table whose copy keeps failing must not cost the other tables their next run.
        let is_next_due = plan.is_none_or(|it| schedule::due(it, &runs, now_micros).is_some());
        self.finish(&id, failures >= FAILURES_MAX && is_next_due, copy).await?;
        self.list_runs().await.map(drop)
    }
}
