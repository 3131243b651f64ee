//! Keeps the [backup plans](BackupPlan), and keeps their tables in the archive. The archive's services carry them out.

use forebay_core::archive::{BackupPlan, PlanCommand};
use forebay_core::table::{TableStatus, validate_table_name};
use forebay_core::version::ClusterVersion;
use forebay_dynamodb::auth::check_pattern;
use forebay_dynamodb::backup::plan_covers;
use forebay_wire::availability::is_internal_table;

use crate::cluster::items::{PLANS_KEY, json_item};
use crate::cluster::{Archiving, Catalog, Context};

/// All plans are in one item, and in each response that lists them.
const PLANS_BYTES_MAX: usize = 32 << 10;

impl Archiving {
    /// Executes a command, and returns all plans. The error is a message for the operator.
    pub fn plan_command(
        &mut self,
        context: &mut Context,
        catalog: &Catalog,
        command: PlanCommand,
    ) -> Result<Vec<BackupPlan>, String> {
        let mut plans = self.plans.clone();
        match command {
            PlanCommand::List => {}
            PlanCommand::Delete(name) => plans.retain(|it| it.name != name),
            PlanCommand::Put(plan) => {
                check(context, catalog, &plan)?;
                match plans.binary_search_by(|it| it.name.cmp(&plan.name)) {
                    Ok(at) => plans[at] = plan,
                    Err(at) => plans.insert(at, plan),
                }
            }
        }
        if plans != self.plans {
            let item = json_item(PLANS_KEY, &plans).filter(|it| it.len() <= PLANS_BYTES_MAX);
            context
                .store(PLANS_KEY, item.ok_or("the plans exceed 32 KiB; name tables by patterns")?);
            self.plans.clone_from(&plans);
        }
        Ok(plans)
    }

    /// Fails if a plan backs up the table of this name, which must then stay in the archive.
    pub fn check_excludable(&self, table: &str) -> Result<(), String> {
        match self.plans.iter().find(|plan| plan_covers(plan, table)) {
            Some(plan) if !is_internal_table(table) => Err(format!(
                "table {table} must stay in the archive, because the backup plan {} names it",
                plan.name
            )),
            _ => Ok(()),
        }
    }
}

fn check(context: &Context, catalog: &Catalog, plan: &BackupPlan) -> Result<(), String> {
    if context.topology.as_ref().is_some_and(|it| it.version < ClusterVersion::V18) {
        return Err(
            "backup plans require cluster version 18; run `forebay admin finish-upgrade`".into()
        );
    }
    // Commands take a plan's name where they take a run's id, which begins with a digit.
    if validate_table_name(&plan.name).is_err() || !plan.name.starts_with(char::is_alphabetic) {
        let rule = "a plan's name begins with a letter, and has 3 to 255 letters, digits, underscores, hyphens and periods";
        return Err(rule.to_owned());
    }
    if plan.tables.is_empty() || plan.interval_seconds == 0 || plan.retention_seconds == 0 {
        return Err(
            "a plan needs tables, and an interval and a retention of at least a second".into()
        );
    }
    plan.tables
        .iter()
        .try_for_each(|it| check_pattern(it).map_err(|why| format!("{it}: {why}")))?;
    let tables = catalog.names().values().filter_map(|id| catalog.get(*id));
    let excluded = tables
        .filter(|it| it.settings.archive_disabled && it.record.status != TableStatus::Deleting);
    match excluded
        .map(|it| &it.record.name)
        .find(|it| plan_covers(plan, it) && !is_internal_table(it))
    {
        Some(name) => Err(format!(
            "table {name} is excluded from the archive; run `forebay archive include {name}`, or use other patterns"
        )),
        None => Ok(()),
    }
}
