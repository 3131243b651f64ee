//! `archive verify`: verifies tables now: on this machine, or a large one on the nodes.

use std::collections::BTreeSet;
use std::time::Duration;

use forebay_archive::{Archive, BackupFilter, Error, Owner, TableKey, Verification};
use forebay_core::calendar::utc;
use forebay_core::plural::counted;
use forebay_core::size::ByteSize;
use forebay_server::console;
use forebay_server::exit::{Exit, Failure};
use forebay_services::archiver::{
    Coordinator, VerifyOptions, backlog, describe_backlog, verify_with,
};
use forebay_services::scheduler::{Budget, JobKind, JobSpec};
use serde::Serialize;

use super::{Reading, Source, name_of, verdict};

const PROGRESS_INTERVAL: Duration = Duration::from_secs(5);
/// How often a verification on the nodes continues after it has lost a temporary object.
const REPEATS_MAX: usize = 8;

/// A verification's result, as `verify` and `status` print it.
#[derive(Debug, Serialize)]
pub(super) struct Verified {
    pub(super) finished_unix_micros: u64,
    /// None if no time is restorable.
    pub(super) rebuilt_unix_micros: Option<u64>,
    items: u64,
    pub(super) partitions: u64,
    pub(super) compared_partitions: u64,
    mismatches: Vec<String>,
    problems: Vec<String>,
    /// What could not be read, and so is not verified.
    pub(super) unread: Vec<String>,
}

impl From<Verification> for Verified {
    fn from(it: Verification) -> Verified {
        Verified {
            finished_unix_micros: it.finished_micros,
            rebuilt_unix_micros: it.time_micros,
            items: it.totals.items,
            partitions: it.partitions,
            compared_partitions: it.compared_partitions,
            mismatches: it.mismatches.iter().map(ToString::to_string).collect(),
            problems: it.problems,
            unread: it.unread,
        }
    }
}

#[derive(Serialize)]
struct Entry {
    name: String,
    id: String,
    cluster: String,
    /// The records that the partitions held for the archive when the verification began. Needs the cluster.
    backlog_bytes: Option<u64>,
    /// That lacks the partitions whose leaders have not responded.
    is_backlog_partial: bool,
    #[serde(flatten)]
    verified: Verified,
}

/// A backup that no table's verification has covered.
#[derive(Serialize)]
struct BackupEntry {
    id: String,
    cluster: String,
    /// Unless its manifest is unreadable.
    table: Option<String>,
    problem: Option<String>,
    unread: Option<String>,
}

pub(super) async fn run(source: Source, how: &Reading) -> Result<(), Failure> {
    let archive = source.open()?;
    // Without the cluster, the command writes nothing.
    let options = VerifyOptions {
        reads_everything: true,
        read_since_micros: None,
        stores_result: source.live.is_some(),
        snapshots: None,
    };
    let (mut entries, mut failed) = (Vec::new(), 0);
    let tables = source.tables_or_none(&archive, how.table.as_deref()).await?;
    let mut covered = BTreeSet::new();
    for found in tables {
        let (name, (key, definition)) = (name_of(&found), found);
        let table = definition.as_ref().ok().map(|it| it.name());
        let filter = BackupFilter { table, table_id: Some(key.id), ..BackupFilter::default() };
        let ids = archive.backups_of(key.cluster).candidates(filter).await?;
        covered.extend(ids.into_iter().map(|id| (key, id)));
        let exists = definition.as_ref().is_ok_and(|it| it.deleted_micros.is_none());
        let backlog = match &source.live {
            Some(live) => Some(backlog(&live.shards, &**archive.runtime(), key.id).await),
            None => None,
        };
        let mut coordinator = None;
        if let Some(live) = source.live.as_ref().filter(|it| it.has_workers)
            && archive.view(key).await?.verification_bytes(true) > archive.limits.range_bytes
        {
            let spec = JobSpec::new(
                JobKind::VerifyArchive,
                &name,
                Budget::Node { bytes_per_second: u64::MAX },
            );
            // An operator waits, so the tasks get the highest rate.
            coordinator = Some(Coordinator::new(
                live.shards.clone(),
                JobSpec { deadline: Some(Duration::ZERO), ..spec },
            ));
        }
        let work = coordinator
            .as_ref()
            .map(|it| it.work(&archive, key.cluster, Owner::Command(archive.runtime().random())));
        let verify = async {
            let mut repeats = 0..REPEATS_MAX;
            loop {
                match verify_with(&archive, key, options, work.as_ref()).await {
                    Err(why @ (Error::Repeating { .. } | Error::Behind { .. }))
                        if work.is_some() && repeats.next().is_some() =>
                    {
                        console::note(&why.to_string())
                    }
                    result => return result,
                }
            }
        };
        let mut verification = tokio::select! {
            verification = verify => verification?,
            () = show_progress(&archive, &name, coordinator.as_ref()) => unreachable!("it never ends"),
        };
        verification.problems.extend(definition.err().map(|error| error.to_string()));
        failed += usize::from(!verification.is_ok());
        let entry = Entry {
            name,
            id: format!("{:016x}", key.id),
            cluster: key.cluster.to_string(),
            backlog_bytes: backlog.map(|it| it.0),
            is_backlog_partial: exists && backlog.is_some_and(|it| it.1),
            verified: verification.into(),
        };
        if !how.json {
            console::print(&render(&entry));
        }
        entries.push(entry);
    }
    let backups = verify_other_backups(&source, &archive, how, &covered).await?;
    if entries.is_empty() && backups.is_empty() {
        // It fails if the user has named a table or an archive.
        source.tables(&archive, how.table.as_deref()).await?;
        if !how.json {
            console::print("the archive has no table yet\n");
        }
    }
    if how.json {
        console::print_json(&serde_json::json!({ "tables": entries, "backups": backups }));
    }
    verdict(failed)?;
    if let Some(problem) = backups.iter().find_map(|it| it.problem.as_ref()) {
        return Err(Failure::new(Exit::Damage, format!("a backup is not restorable: {problem}")));
    }
    let of_backups = backups.iter().flat_map(|it| &it.unread);
    match entries.iter().flat_map(|it| &it.verified.unread).chain(of_backups).next() {
        Some(first) => {
            Err(Failure::new(Exit::Usage, format!("not everything is verified: {first}")))
        }
        None => Ok(()),
    }
}

/// Reads the backups that have outlived their tables' folders or that the catalog lacks, and reports the unreadable manifests.
async fn verify_other_backups(
    source: &Source,
    archive: &Archive,
    how: &Reading,
    verified: &BTreeSet<(TableKey, String)>,
) -> Result<Vec<BackupEntry>, Failure> {
    let mut entries = Vec::new();
    // Only a cluster keeps the catalog complete.
    let filter = BackupFilter {
        table: how.table.as_deref(),
        is_thorough: source.live.is_none(),
        ..BackupFilter::default()
    };
    for cluster in source.folders(archive).await? {
        for (id, manifest) in archive.backups_of(cluster).manifests(filter).await? {
            let table = manifest.as_ref().ok().map(|it| it.table.name().to_owned());
            let result = match manifest {
                // An unreadable manifest may be that of the table's backup.
                Ok(_) if how.table.is_some() && how.table != table => continue,
                Ok(it) if verified.contains(&(it.table.key, id.clone())) || !it.is_complete() => {
                    continue;
                }
                Ok(backup) => backup.verify(archive).await,
                Err(error) => Err(error),
            };
            let (verdict, problem, unread) = match result {
                Ok(()) => ("ok".to_owned(), None, None),
                Err(error @ (Error::Missing { .. } | Error::Corrupt { .. })) => {
                    (format!("FAILED; {error}"), Some(error.to_string()), None)
                }
                Err(error) if error.is_transient() => return Err(error.into()),
                Err(error) => (format!("NOT VERIFIED; {error}"), None, Some(error.to_string())),
            };
            if !how.json {
                let of_table = table.as_ref().map_or(String::new(), |it| format!(" of {it}"));
                console::print(&format!("backup {id}{of_table}: {verdict}\n"));
            }
            entries.push(BackupEntry { id, cluster: cluster.to_string(), table, problem, unread });
        }
    }
    Ok(entries)
}

async fn show_progress(archive: &Archive, name: &str, coordinator: Option<&Coordinator>) {
    let before = archive.store.read_bytes();
    loop {
        tokio::time::sleep(PROGRESS_INTERVAL).await;
        console::note(&match coordinator {
            Some(it) => format!("verifying {name} on the nodes: {:.0} %", it.share_done() * 100.0),
            None => {
                format!("verifying {name}: {} read", ByteSize(archive.store.read_bytes() - before))
            }
        });
    }
}

fn render(Entry { name, backlog_bytes, is_backlog_partial, verified, .. }: &Entry) -> String {
    let Verified {
        rebuilt_unix_micros,
        items,
        partitions,
        compared_partitions,
        mismatches,
        problems,
        unread,
        ..
    } = verified;
    let verdict = match (mismatches.is_empty() && problems.is_empty(), unread.is_empty()) {
        (false, _) => "FAILED",
        (true, false) => "PARTLY VERIFIED",
        (true, true) => "ok",
    };
    let rebuilt = rebuilt_unix_micros.map_or("no time is restorable".to_owned(), |micros| {
        format!(
            "{} at {}; {compared_partitions} of {} had a live digest to compare",
            counted(items, "item"),
            utc(micros / 1_000_000),
            counted(partitions, "partition")
        )
    });
    let backlog = backlog_bytes.map_or(String::new(), |it| {
        format!(" (backlog: {})", describe_backlog(it, *is_backlog_partial))
    });
    format!(
        "{name}: {verdict}; {rebuilt}; later writes are not verified{backlog}\n{}{}",
        findings(name, mismatches, problems),
        unread_lines(name, unread)
    )
}

pub(super) fn unread_lines(name: &str, unread: &[String]) -> String {
    unread.iter().map(|it| format!("UNREAD    table {name}: {it}\n")).collect()
}

/// One line each.
pub(super) fn findings(name: &str, mismatches: &[String], problems: &[String]) -> String {
    let mismatches =
        mismatches.iter().map(|mismatch| format!("MISMATCH  table {name}: {mismatch}\n"));
    mismatches
        .chain(problems.iter().map(|problem| format!("CORRUPT   table {name}: {problem}\n")))
        .collect()
}
