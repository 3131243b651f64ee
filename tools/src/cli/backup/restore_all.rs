//! `restore --all`: brings back every table of a lost cluster, or of a backup plan's run, at one time.

use std::cell::{Cell, RefCell};

use forebay_archive::{Archive, ClusterId};
use forebay_core::plural::counted;
use forebay_core::table::validate_table_name;
use forebay_dynamodb::backup::BackupFault;
use forebay_server::console;
use forebay_server::exit::{Exit, Failure};
use forebay_services::backup::restore::{
    Delegated, Plan, Planned, Reader, Selection, Step, delegate,
};
use forebay_services::backup::{Access, Catalog, SystemClient, time};
use futures_util::{StreamExt as _, stream};

use super::moment::{Moment, reading_progress};
use super::restore::note_ttl;
use super::{Server, print};
use crate::cli::connection::Connection;
use crate::cli::progress::Progress;

/// Each holds a replay's memory.
const TABLES_AT_ONCE: usize = 4;
/// Of each cluster, where the user must choose one.
const NAMES_SHOWN: usize = 3;

pub(super) async fn run(
    skipped: &[String],
    prefix: &str,
    skips_keys: bool,
    is_here: bool,
    moment: &Moment,
    connection: &Connection,
) -> Result<(), Failure> {
    let target = connection.connect_as_operator().await?;
    let (access, catalog) = moment.open(connection).await?;
    let (archive, own) = (catalog.archive.clone(), target.archive_state().await?.archive);
    let (cluster, plan) = match &moment.run {
        Some(wanted) => {
            let run = catalog.run(wanted).await?;
            console::note(&format!(
                "using run {} of the backup plan {}",
                run.summary.id, run.summary.plan
            ));
            (run.summary.cluster, catalog.plan_restore(&run, &target, prefix, skipped).await?)
        }
        None => {
            let cluster = lost_cluster(&archive, &target, moment.cluster_id).await?;
            let selection = Selection {
                cluster,
                when: moment.when(),
                skipped: skipped.to_vec(),
                prefix: String::new(),
            };
            let mut progress = None;
            let show = move |done, total| {
                progress
                    .get_or_insert_with(|| Progress::new("reading the tables' times", total))
                    .update(done, 0);
            };
            (cluster, selection.plan(&archive, &target, show).await?)
        }
    };
    for Planned { name, .. } in &plan.tables {
        validate_table_name(name)
            .map_err(|why| Failure::new(Exit::Usage, format!("{name}: {why}")))?;
    }
    // A cluster that restores its own run still has its keys, or has revoked them.
    let is_own = catalog.own.is_some() || own.is_some_and(|it| it.cluster_id == cluster.0);
    let skips_keys = skips_keys || !prefix.is_empty() || moment.run.is_some() && is_own;
    let keys = if skips_keys {
        Ok(None)
    } else {
        super::access_keys::Archived::read(&archive, cluster).await
    };
    let rights = if skips_keys { Ok(None) } else { archive.folder(cluster).rights().await };
    let (keys, rights) = keys.and_then(|keys| Ok((keys, rights?))).map_err(|error| {
        let Failure { exit, message, .. } = Failure::from(error);
        Failure::new(exit, format!("{message}; to restore only the tables, add --skip-keys"))
    })?;
    // **Rule (fail closed).** A policy ends with its table, and the restored keys would get past its Deny.
    let has_lost_policy =
        |name: &&String| keys.as_ref().is_some_and(|it| it.has_lost_policy(name, plan.time_micros));
    if let Some(name) = plan.deleted_later.iter().find(has_lost_policy) {
        let message = format!(
            "table {name} was deleted after that time, and the archive lacks the resource policy that it may have had; \
             leave it out with --skip {name}, then restore it alone and put its policy back"
        );
        return Err(Failure::new(Exit::Usage, message));
    }
    let what = format!(
        "{} of cluster {cluster} at {}",
        counted(plan.tables.len(), "table"),
        time(plan.time_micros)
    );
    let advice =
        if prefix.is_empty() { "; keep applications stopped until all are complete" } else { "" };
    let verb = if plan.is_resumed { "resuming the restore of" } else { "restoring" };
    console::note(&format!("{verb} {what}{advice}"));
    // Marks prove a run's time, whatever the clocks showed.
    for Planned { name, found, .. } in plan.tables.iter().filter(|_| moment.run.is_none()) {
        if plan.ahead_micros == Some(found.source.time_micros) {
            console::note(&format!(
                "table {name} gets the time {} instead, because a wrong clock has put its timestamps ahead",
                time(found.source.time_micros)
            ));
            continue;
        }
        match archive.table_folder(found.source.key).check_time_of_day(plan.time_micros).await {
            Err(forebay_archive::Error::Skipped(period))
                if moment.is_default() && !plan.is_resumed =>
            {
                let message = format!(
                    "table {name} would lack writes since {}, which a wrong clock has stamped; leave it out with \
                     --skip {name} and restore it alone, or accept that with --time latest",
                    time(period.from_micros)
                );
                return Err(Failure::new(Exit::Usage, message));
            }
            Err(forebay_archive::Error::Skipped(period)) => console::note(&format!(
                "table {name} will lack writes since {}, which a wrong clock has stamped later, or have later writes if \
                 the clock had fallen. For an exact state, leave it out with --skip and restore it alone",
                time(period.from_micros)
            )),
            checked => checked?,
        }
    }
    // No table may open before its clients are restricted.
    if let Some(rights) = rights {
        super::access_keys::restore_rights(rights, &target).await?;
    }
    if let Some(keys) = &keys {
        keys.restore_policies(
            &Vec::from_iter(plan.tables.iter().map(|it| it.name.as_str())),
            &target,
        )
        .await?;
    }
    restore(&plan, &access, &target, is_here).await?;

    console::note(&format!("{what} restored and verified; later writes are not restored"));
    for (name, why) in &plan.left_out {
        console::note(&format!("table {name} is left out: {why}"));
    }
    if !plan.left_out.is_empty() {
        console::note(&format!(
            "to restore such a table to its own latest time, run `forebay restore TABLE --to TABLE --archive {} \
             --cluster-id {cluster}`",
            access.settings.url
        ));
    }
    for name in &plan.deleted_later {
        console::note(&format!(
            "table {name} was deleted after that time; delete it again unless you need it"
        ));
    }
    for caveat in &plan.caveats {
        console::note(&format!("transactions across tables may be incomplete: {caveat}"));
    }
    if plan.caveats.is_empty() && moment.run.is_some() {
        console::note("every transaction between these tables is whole or absent");
    } else if plan.caveats.is_empty() {
        console::note(
            "no table is missing for that time, and every transaction is whole or absent",
        );
    }
    plan.tables.iter().for_each(|it| note_ttl(&it.found.table.definition, &it.name));
    match keys {
        Some(keys) => keys.restore_callers(&target).await?,
        None if skips_keys => {}
        None => console::note(
            "access keys are not archived without a cluster key: create them again with `forebay admin keys create`, \
             and likewise any policies and roles",
        ),
    }
    if moment.run.is_some() {
        return Ok(());
    }
    let backups = Server::Here(Box::new(Catalog { archive, own: None, only: Some(cluster) }))
        .list("")
        .await?;
    if backups.is_empty() {
        console::note(&format!(
            "cluster {cluster} has no backups; `forebay backup list --archive {}` also lists those from before a fork",
            access.settings.url
        ));
        return Ok(());
    }
    console::note(&format!(
        "the lost cluster's backups stay in its archive; restore one with `forebay restore TABLE --to NEW --backup ID \
         --archive {}`",
        access.settings.url
    ));
    print(&backups)
}

/// The wanted cluster, or else the archive's only one apart from the target.
async fn lost_cluster(
    archive: &Archive,
    target: &SystemClient,
    wanted: Option<ClusterId>,
) -> Result<ClusterId, Failure> {
    let own = target.archive_state().await?.archive.map(|it| ClusterId(it.cluster_id));
    let mut clusters = Vec::new();
    for cluster in archive.clusters().await? {
        let is_meant = wanted.map_or(Some(cluster) != own, |wanted| wanted == cluster);
        if is_meant && !archive.folder(cluster).table_keys().await?.is_empty() {
            clusters.push(cluster);
        }
    }
    let mut message = match clusters[..] {
        [only] => return Ok(only),
        [] => {
            let which = wanted.map_or("another cluster".to_owned(), |it| format!("cluster {it}"));
            format!("the archive has no table of {which}; name the lost cluster's with --archive")
        }
        _ => "the archive has several clusters; choose one:".to_owned(),
    };
    for cluster in clusters {
        let mut tables = match archive.tables(Some(cluster)).await {
            Err(forebay_archive::Error::Key { source, .. }) => {
                message += &format!("\n  --cluster-id {cluster}  {source}");
                continue;
            }
            tables => tables?,
        };
        tables.retain(|it| it.deleted_micros.is_none());
        let (mut names, mut latest_micros) = (Vec::new(), None);
        for table in tables.iter().take(NAMES_SHOWN) {
            names.push(table.name());
            latest_micros = latest_micros.max(archive.timeline(table.key).await?.latest_micros());
        }
        let until = latest_micros
            .map(|it| format!(" such as {}, archived until {}", names.join(", "), time(it)));
        message += &format!(
            "\n  --cluster-id {cluster}  {}{}",
            counted(tables.len(), "table"),
            until.unwrap_or_default()
        );
    }
    Err(Failure::new(Exit::Usage, message))
}

/// One table's corrupt objects do not keep the others from being restored.
async fn restore(
    plan: &Plan,
    access: &Access,
    target: &SystemClient,
    is_here: bool,
) -> Result<(), Failure> {
    let total = plan.tables.len() as u64;
    let progress = RefCell::new(Progress::new("restoring tables", total));
    let (done, loaded) = (Cell::new(0), Cell::new(0));
    let restore_one = async |table: &Planned| {
        let counted = Cell::new(0);
        let show = |step, items| {
            if step == Step::Loading {
                loaded.update(|all| all + items - counted.replace(items));
            }
            progress.borrow_mut().update(done.get(), loaded.get());
        };
        let reader = Reader::open(access, table.found.source.clone(), reading_progress());
        let source = (&table.found.source, Some(&table.found));
        let (note, mut tenths) = (|line: &str| progress.borrow().note(line), 0);
        let show_share = |permille: u64| {
            if std::mem::replace(&mut tenths, permille / 100) < permille / 100 {
                note(&format!("{}: {} %, on the nodes", table.name, permille / 10));
            }
        };
        let restored = async {
            if !is_here
                && let Delegated::Restored(items) =
                    delegate(target, access, &table.name, source, show_share, note).await?
            {
                return Ok(Some(items.map_or("all".to_owned(), |it| it.to_string())));
            }
            table.restore(target, reader, show).await.map(|items| items.map(|it| it.to_string()))
        };
        (table.name.clone(), restored.await)
    };
    let mut results = stream::iter(&plan.tables).map(restore_one).buffer_unordered(TABLES_AT_ONCE);
    let mut failure = None;
    while let Some((name, result)) = results.next().await {
        let outcome = match &result {
            Ok(Some(items)) => format!("{} restored and verified", counted(items, "item")),
            Ok(None) => "restored before".to_owned(),
            Err(error) => error.message.clone(),
        };
        progress.borrow().note(&format!("{name}: {outcome}"));
        done.update(|done| done + u64::from(result.is_ok()));
        if let Err(error) = result
            && failure.insert(error).fault != BackupFault::Corrupt
        {
            break;
        }
    }
    let Some(mut error) = failure else { return Ok(()) };
    error.message = format!(
        "restored only {} of {}. Repeat the command to resume; --skip TABLE leaves one out",
        done.get(),
        counted(total, "table")
    );
    Err(error.into())
}
