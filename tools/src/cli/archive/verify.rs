//! `archive verify`: verifies tables now: on this machine, or a large one on the nodes.

use std::time::Duration;

use forebay_archive::{Archive, Error, Owner, Verification};
use forebay_core::calendar::utc;
use forebay_core::size::ByteSize;
use forebay_server::console;
use forebay_server::exit::Failure;
use forebay_services::archiver::{
    Coordinator, VerifyOptions, backlog, describe_backlog, verify_with,
};
use forebay_services::scheduler::{Budget, JobKind, JobSpec};
use serde::Serialize;

use super::{Reading, Source, name_of, print_json, verdict};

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

pub(super) async fn run(source: Source, how: &Reading) -> Result<(), Failure> {
    let archive = source.open()?;
    // Without the cluster, the command writes nothing.
    let options = VerifyOptions {
        reads_everything: true,
        stores_result: source.live.is_some(),
        snapshots: None,
    };
    let (mut entries, mut failed) = (Vec::new(), 0);
    for found in source.tables(&archive, how.table.as_deref()).await? {
        let (name, (key, definition)) = (name_of(&found), found);
        let exists = definition.as_ref().is_ok_and(|it| it.deleted_micros.is_none());
        let backlog = match &source.live {
            Some(live) => Some(backlog(&live.shards, &*archive.runtime, key.id).await),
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
            .map(|it| it.work(&archive, key.cluster, Owner::Command(archive.runtime.random())));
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
    if how.json {
        print_json(&serde_json::json!({ "tables": entries }));
    } else if entries.is_empty() {
        console::print("the archive has no table yet\n");
    }
    verdict(failed)
}

async fn show_progress(archive: &Archive, name: &str, coordinator: Option<&Coordinator>) {
    let before = archive.read_bytes();
    loop {
        tokio::time::sleep(PROGRESS_INTERVAL).await;
        console::note(&match coordinator {
            Some(it) => format!("verifying {name} on the nodes: {:.0} %", it.share_done() * 100.0),
            None => format!("verifying {name}: {} read", ByteSize(archive.read_bytes() - before)),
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
        ..
    } = verified;
    let verdict = if mismatches.is_empty() && problems.is_empty() { "ok" } else { "FAILED" };
    let rebuilt = rebuilt_unix_micros.map_or("no time is restorable".to_owned(), |micros| {
        format!(
            "{items} item(s) at {}; {compared_partitions} of {partitions} partition(s) had a live digest to compare",
            utc(micros / 1_000_000)
        )
    });
    let backlog = backlog_bytes.map_or(String::new(), |it| {
        format!(" (backlog: {})", describe_backlog(it, *is_backlog_partial))
    });
    format!(
        "{name}: {verdict}; {rebuilt}; later writes are not verified{backlog}\n{}",
        findings(name, mismatches, problems)
    )
}

/// One line each.
pub(super) fn findings(name: &str, mismatches: &[String], problems: &[String]) -> String {
    let mismatches =
        mismatches.iter().map(|mismatch| format!("MISMATCH  table {name}: {mismatch}\n"));
    mismatches
        .chain(problems.iter().map(|problem| format!("CORRUPT   table {name}: {problem}\n")))
        .collect()
}
