//! A backup plan amid the run's faults, with the production planner. With an odd seed two planners work at once, as
//! after a change of leader.
//!
//! ```text
//!   the plan ─► runs ─┬─► each backup equals the chosen history, and transfers across the tables sum up
//!                     ├─► a run keeps all its backups until its retention ends, and a complete one always exists
//!                     └─► the last one is restored into new tables, which a client scans
//! ```

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use forebay_archive::{Archive, Backup, Batch, PlanRun, Recipe, RunRecord};
use forebay_core::archive::{BackupPlan, PlanCommand, RunState};
use forebay_core::ids::GroupId;
use forebay_services::archiver::copy_backup;
use forebay_services::backup::plans::Planner;
use forebay_services::backup::{Result, of_archive};
use forebay_services::scheduler::Job;
use futures_util::future::try_join_all;

use super::chosen::Contents;
use super::restores::{Goal, Operator, PREFIX, Restored};
use super::{CLUSTER, Chosen, SECOND, batches, finish, rollbacks};
use crate::client::TABLE;
use crate::process::{START_MICROS, unix_micros};
use crate::transactions::{self, SECOND_TABLE};
use crate::world::World;

const PLAN: &str = "often";
const INTERVAL_SECONDS: u64 = 3;
const RETENTION_SECONDS: u64 = 7;
const PATIENCE: Duration = Duration::from_secs(6);
/// All planners know of a changed plan after this time.
const SPREAD_NANOS: u64 = 3 * SECOND;

/// What the operator remembers across kills, and what the world has checked.
#[derive(Debug, Default)]
pub(super) struct Planning {
    is_put: bool,
    /// When the operator had stopped the plan's runs and their expiry.
    stopped_at: Option<u64>,
    /// The id of the run that the operator restores.
    restored: Option<String>,
    /// When each checked run began, by its id, until it has expired.
    checked: BTreeMap<String, u64>,
    has_had_complete: bool,
}

impl Operator {
    /// As the node of the system group's leader does. Never ends.
    pub(super) async fn run_planner(self) {
        let copy = async |backup: Backup, recipe: Recipe, _: &Job| {
            copy_backup(&self.archive, &backup, &recipe, None).await.map_err(of_archive)
        };
        Planner::new(self.catalog(), PATIENCE).run(copy).await;
    }

    /// Takes the next step: puts the plan, stops it when the clients have stopped, and restores its last run.
    pub(super) async fn follow_plan(&self) -> Result<()> {
        let tables = [TABLE, SECOND_TABLE, rollbacks::TABLE].map(str::to_owned).into();
        let plan = BackupPlan {
            name: PLAN.to_owned(),
            tables,
            start_micros: START_MICROS,
            interval_seconds: INTERVAL_SECONDS,
            retention_seconds: RETENTION_SECONDS,
        };
        let (now, is_put, is_over, stopped_at, restored) = {
            let state = self.state.borrow();
            let Planning { is_put, stopped_at, restored, has_had_complete, .. } = &state.planning;
            (
                state.now,
                *is_put,
                state.now >= state.ends_at && *has_had_complete,
                *stopped_at,
                restored.clone(),
            )
        };
        if !is_put {
            self.cluster.plans(PlanCommand::Put(plan)).await?;
            self.state.borrow_mut().planning.is_put = true;
        } else if is_over && stopped_at.is_none() {
            let stopped = BackupPlan { start_micros: u64::MAX, retention_seconds: 1_000, ..plan };
            self.cluster.plans(PlanCommand::Put(stopped)).await?;
            let state = &mut *self.state.borrow_mut();
            state.planning.stopped_at = Some(state.now);
        } else if stopped_at.is_some_and(|it| now > it + SPREAD_NANOS) {
            let catalog = self.catalog();
            let run = catalog.run(restored.as_deref().unwrap_or(PLAN)).await?;
            self.state.borrow_mut().planning.restored = Some(run.summary.id.clone());
            let plan = catalog.plan_restore(&run, &self.cluster, PREFIX, &[]).await?;
            let restores = plan.tables.iter().map(async |table| {
                table.restore(&self.cluster, self.read(&table.found.source), |_, _| {}).await?;
                Result::Ok((table.found.source.name.clone(), self.scan(&table.name).await?))
            });
            let tables = try_join_all(restores).await?.into_iter().collect();
            self.report(Restored { goal: Goal::Plan, time_micros: plan.time_micros, tables });
        }
        Ok(())
    }
}

/// Compares a run's backups with the chosen history. `groups` has each table's groups, by the table's id.
fn check_items(
    archive: &Archive,
    run: &PlanRun,
    chosen: &Chosen,
    groups: &BTreeMap<u64, BTreeSet<GroupId>>,
) -> std::result::Result<(), String> {
    let mut items = Vec::new();
    for table in run.backed_up() {
        let unreadable = |error| format!("cannot restore table {}: {error}", table.name);
        let backup = finish(archive.backup(Some(CLUSTER), &table.backup)).map_err(unreadable)?;
        let replay = backup.replay(archive).map_err(unreadable)?;
        if table.name != rollbacks::TABLE {
            items.extend(finish(batches(&replay)).map_err(unreadable)?);
        }
        let founded =
            groups.get(&table.id).into_iter().flatten().copied().filter(|it| !chosen.is_child(*it));
        let expected = chosen.contents_at(&founded.collect(), run.summary.time_micros);
        let found = Contents { items: replay.totals().items, digest: replay.totals().digest };
        if found != expected {
            return Err(format!(
                "has {found:?} in table {}, and the chosen history {expected:?}",
                table.name
            ));
        }
    }
    if run.summary.state == RunState::Complete {
        transactions::check_restored_together(items.iter().flat_map(Batch::iter))
            .map_err(|it| format!("gives {it}"))?;
    }
    Ok(())
}

impl World {
    /// Checks the runs that have ended, and those that have expired (**Rule (run expiry)**).
    pub(super) fn check_plan_runs(&mut self) -> std::result::Result<(), String> {
        let archiving = self.archiving.as_mut().expect("it archives");
        // A forged item may be in a base.
        let is_due = self.options.plans
            && self.now.is_multiple_of(SECOND)
            && !self.agreement.expects_differences();
        let Some(state) = archiving.restoring.clone().filter(|_| is_due) else { return Ok(()) };
        let (archive, state) = (archiving.reader(self.now), &mut *state.borrow_mut());
        let (runs, planning) = (archive.backups_of(CLUSTER).runs(), &mut state.planning);
        let (mut listed, mut has_complete) =
            (finish(runs.list()).map_err(|it| it.to_string())?, false);
        listed.retain(|_, record| *record == RunRecord::Ended);
        for id in listed.keys() {
            let run =
                finish(runs.get(id)).map_err(|it| it.to_string())?.expect("it was just listed");
            has_complete |= run.summary.state == RunState::Complete;
            for table in run.backed_up() {
                if !finish(archive.backup(Some(CLUSTER), &table.backup))
                    .is_ok_and(|it| it.is_complete())
                {
                    return Err(format!("run {id} has lost its backup of table {}", table.name));
                }
            }
            if planning.checked.insert(id.clone(), run.summary.begun_micros).is_none() {
                check_items(&archive, &run, &archiving.chosen, &state.table_groups)
                    .map_err(|it| format!("run {id} {it}"))?;
                self.stats.plan_runs += 1;
                self.stats.reused_backups += run.summary.reused as u64;
                state.awaits_reuse &= run.summary.reused == 0;
            }
        }
        for (id, begun_micros) in planning.checked.extract_if(.., |id, _| !listed.contains_key(id))
        {
            if begun_micros + RETENTION_SECONDS * 1_000_000 > unix_micros(self.now + SECOND) {
                return Err(format!("run {id} has expired before the end of its retention"));
            }
            self.stats.expired_runs += 1;
        }
        if planning.has_had_complete && !has_complete {
            return Err("the plan's last complete run has expired".to_owned());
        }
        planning.has_had_complete = has_complete;
        Ok(())
    }
}
