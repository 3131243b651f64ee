//! `archive status`: what the archive holds of each table, and what the cluster adds to that.

use std::fmt::Write;
use std::time::Duration;

use forebay_archive::{Archive, ClusterId, GapCause, Owner, TableKey};
use forebay_core::archive::FULL_READ_DAYS;
use forebay_core::calendar::utc;
use forebay_core::changes::feed::{Base, FeedStatus};
use forebay_core::clock::SKEW_MICROS_MAX;
use forebay_core::ids::TableId;
use forebay_core::message::PartitionFeed;
use forebay_core::plural::counted;
use forebay_core::size::{ByteSize, duration};
use forebay_core::table::TableStatus;
use forebay_net::admin::ArchiveCommand;
use forebay_net::client::availability::{is_internal_table, unix_seconds};
use forebay_server::console;
use forebay_server::exit::Failure;
use forebay_services::archiver::describe_backlog;
use serde::Serialize;

use super::clean::unexplained;
use super::cost::{Cost, FullReads, Month};
use super::verify::{Verified, findings, unread_lines};
use super::{FoundTable, Live, Reading, Source, name_of, verdict};
use crate::cli::status::block;

/// Nodes report every second, and a new leader of the system group starts without reports.
const REPORT_WAIT: Duration = Duration::from_millis(1500);

#[derive(Debug, Default, Serialize)]
struct Status {
    url: String,
    /// This and the next three need the cluster.
    is_on: Option<bool>,
    retention_days: Option<u32>,
    nodes: Vec<Node>,
    forks: Vec<Fork>,
    tables: Vec<Table>,
    pins: Vec<Pin>,
    /// The ids of the backups that have objects, but neither a manifest nor a record of their deletion.
    unexplained_backups: Vec<String>,
    cost: Option<Cost>,
    /// Why the archive could not be read.
    error: Option<String>,
}

#[derive(Debug, Serialize)]
struct Pin {
    /// Its name, or its id if the table is in another folder.
    table: String,
    job: String,
    from_unix_micros: u64,
    created_unix_micros: Option<u64>,
}

/// A folder that the cluster has left.
#[derive(Debug, Serialize)]
struct Fork {
    cluster: String,
    shared_until_unix_micros: u64,
    forked_unix_micros: u64,
    is_adopted: bool,
}

#[derive(Debug, Serialize)]
struct Node {
    address: String,
    problems: Vec<String>,
}

#[derive(Debug, Default, Serialize)]
struct Table {
    name: String,
    id: String,
    cluster: String,
    /// `archived`, `copying`, `gap`, `excluded`, `stopped` or `deleted`.
    state: &'static str,
    windows: Vec<Window>,
    gaps: Vec<Gap>,
    /// The times that a wrong clock has made its timestamps skip.
    skipped: Vec<Window>,
    lag_seconds: Option<f64>,
    /// Its last restorable time is in the future, so its lag is unknown.
    is_ahead: bool,
    /// Needs the cluster.
    backlog_bytes: Option<u64>,
    /// That lacks the partitions whose leaders have not responded.
    is_backlog_partial: bool,
    log_bytes: u64,
    snapshot_bytes: u64,
    backup_bytes: u64,
    verification: Option<Verified>,
    mismatches: Vec<String>,
    problems: Vec<String>,
}

#[derive(Debug, Serialize)]
struct Window {
    from_unix_micros: u64,
    until_unix_micros: u64,
}

#[derive(Debug, Serialize)]
struct Gap {
    from_unix_micros: u64,
    until_unix_micros: Option<u64>,
    cause: GapCause,
}

pub(super) async fn run(source: Source, how: &Reading) -> Result<(), Failure> {
    let mut status = Status { url: source.settings.url.clone(), ..Status::default() };
    if let Some(live) = &source.live {
        status.is_on = Some(live.archive.is_on);
        status.retention_days = Some(live.archive.settings.retention_days);
        status.nodes = nodes(live).await?;
        status.forks.extend(live.archive.ancestors.iter().map(|it| Fork {
            cluster: ClusterId(it.cluster_id).to_string(),
            shared_until_unix_micros: it.shared_micros,
            forked_unix_micros: it.forked_micros,
            is_adopted: it.is_adopted,
        }));
    }
    // The nodes' problems matter most when the archive cannot be read.
    let read = async {
        status.tables = tables(&source, how.table.as_deref()).await?;
        status.cost = Some(cost(&source, &mut status.tables, how.table.as_deref()).await?);
        status.pins = pins(&source, &status.tables).await?;
        status.pins.retain(|pin| how.table.as_ref().is_none_or(|it| *it == pin.table));
        if how.table.is_none() {
            status
                .unexplained_backups
                .extend(unexplained(&source).await?.into_iter().map(|it| it.1));
        }
        Ok::<_, Failure>(())
    }
    .await;
    status.error = read.as_ref().err().map(|failure| failure.message.clone());
    console::print_listing(how.json, &status, || render(&status, unix_seconds()));
    read?;
    verdict(
        status
            .tables
            .iter()
            .filter(|it| !it.mismatches.is_empty() || !it.problems.is_empty())
            .count(),
    )
}

/// Also fills in the sizes of the tables' backups.
async fn cost(source: &Source, tables: &mut [Table], name: Option<&str>) -> Result<Cost, Failure> {
    let (archive, mut cost, mut read_bytes) = (source.open()?, Cost::default(), 0);
    for folder in source.folders(&archive).await? {
        let backups = archive.backups_of(folder).stored_bytes(name).await?;
        cost.backup_bytes += backups.values().sum::<u64>();
        for table in tables.iter_mut().filter(|it| it.cluster == folder.to_string()) {
            let id = u64::from_str_radix(&table.id, 16).unwrap_or_default();
            table.backup_bytes = backups.get(&id).copied().unwrap_or(0);
            cost.log_bytes += table.log_bytes;
            cost.snapshot_bytes += table.snapshot_bytes;
            read_bytes += table.log_bytes + table.snapshot_bytes + table.backup_bytes;
        }
    }
    if let Some(live) = source.live.as_ref().filter(|it| it.archive.is_on) {
        cost.full_reads = Some(FullReads::new(
            read_bytes,
            live.archive.settings.full_read_days.unwrap_or(FULL_READ_DAYS),
        ));
        let reports = live.ask(ArchiveCommand::Describe)?.reports;
        cost.month = Month::new(&Vec::from_iter(reports.iter().filter_map(|it| it.traffic)))
            .filter(|_| name.is_none());
    }
    Ok(cost)
}

async fn pins(source: &Source, tables: &[Table]) -> Result<Vec<Pin>, Failure> {
    let (archive, mut pins) = (source.open()?, Vec::new());
    let folders = match &source.live {
        Some(live) => live
            .archive
            .ancestors
            .iter()
            .map(|it| ClusterId(it.cluster_id))
            .chain([live.shards.id()])
            .collect(),
        None => archive.clusters().await?,
    };
    let name = |id: u64| {
        let id = format!("{id:016x}");
        tables.iter().find(|it| it.id == id).map_or(id, |it| it.name.clone())
    };
    for folder in folders {
        pins.extend(archive.folder(folder).pin_statuses().await?.into_iter().map(|pin| Pin {
            table: name(pin.table),
            job: match pin.owner {
                Owner::Restore(table) => format!("the restore to table {}", name(table)),
                Owner::Rollback(_) => "a rollback".to_owned(),
                Owner::Backup(id) => format!("backup {id}"),
                Owner::Export(id) | Owner::Import(id) => format!("transfer {id}"),
                Owner::Verification(_) | Owner::Expiry(_) | Owner::Command(_) => {
                    "a verification".to_owned()
                }
            },
            from_unix_micros: pin.from_micros,
            created_unix_micros: pin.created_micros,
        }));
    }
    Ok(pins)
}

async fn nodes(live: &Live) -> Result<Vec<Node>, Failure> {
    let listed: Vec<_> = match &live.node.topology {
        Some(topology) => {
            let nodes = topology.nodes.iter().filter(|node| !node.is_gone());
            nodes.filter_map(|node| Some((node.node_id, *node.native.first()?))).collect()
        }
        None => vec![(live.node.node_id, live.address)],
    };
    let mut reports = live.ask(ArchiveCommand::Describe)?.reports;
    if reports.len() < listed.len() {
        tokio::time::sleep(REPORT_WAIT).await;
        reports = live.ask(ArchiveCommand::Describe)?.reports;
    }
    let node = |(node_id, address): ([u8; 16], std::net::SocketAddr)| {
        let report = reports.iter().find(|report| report.node_id == node_id);
        let silent = || vec!["it has not reported; see `forebay admin nodes`".to_owned()];
        Node {
            address: address.to_string(),
            problems: report.map_or_else(silent, |it| it.problems.clone()),
        }
    };
    Ok(listed.into_iter().map(node).collect())
}

async fn tables(source: &Source, name: Option<&str>) -> Result<Vec<Table>, Failure> {
    let archive = source.open()?;
    let mut partitions = match &source.live {
        Some(live) => live.partitions().await,
        None => Vec::new(),
    };
    partitions.retain(|partition| match name {
        Some(name) => name == partition.table_name,
        None => !is_internal_table(&partition.table_name),
    });
    let found = match partitions.is_empty() {
        true => source.tables(&archive, name).await?,
        false => source.tables_or_none(&archive, name).await?,
    };
    let mut tables = Vec::new();
    for found in &found {
        tables.push((found.0, stored(&archive, found).await?));
    }
    if let Some(live) = &source.live {
        // Those of which the archive has nothing yet.
        for partition in &partitions {
            let key = TableKey { cluster: live.shards.id(), id: partition.table };
            if tables.iter().all(|(known, _)| *known != key) {
                tables.push((key, Table::new(key, partition.table_name.clone())));
            }
        }
        let covered = live.shards.covered_tables(&partitions).await;
        let deleting = live.ask(ArchiveCommand::Describe)?.deleting;
        for (key, table) in &mut tables {
            add_live(table, live, key.id, &partitions).await;
            table.is_backlog_partial = !covered.contains(&key.id)
                && (table.state != "deleted" || deleting.contains(&key.id));
        }
    }
    let mut tables: Vec<Table> = tables.into_iter().map(|(_, table)| table).collect();
    tables.sort_by(|a, b| a.name.cmp(&b.name));
    for table in
        tables.iter_mut().filter(|table| ["deleted", "excluded", "stopped"].contains(&table.state))
    {
        table.lag_seconds = None;
        table.gaps.retain(|gap| gap.until_unix_micros.is_some());
    }
    Ok(tables)
}

impl Table {
    fn new(key: TableKey, name: String) -> Table {
        let (id, cluster) = (format!("{:016x}", key.id), key.cluster.to_string());
        Table { name, id, cluster, state: "copying", ..Table::default() }
    }
}

/// What the archive alone says.
async fn stored(archive: &Archive, found: &FoundTable) -> Result<Table, Failure> {
    let table = Table::new(found.0, name_of(found));
    let archived = match &found.1 {
        Ok(archived) => archived,
        Err(error) => {
            return Ok(Table { state: "gap", problems: vec![error.to_string()], ..table });
        }
    };
    let status = archive.status(archived).await?;
    let state = match status.gaps.last() {
        _ if status.deleted_micros.is_some()
            || archived.definition.record.status == TableStatus::Deleting =>
        {
            "deleted"
        }
        _ if status.archive_disabled => "excluded",
        _ if status.windows.is_empty() => "copying",
        Some(gap) if gap.until_micros.is_none() => "gap",
        _ => "archived",
    };
    let window = |it: &forebay_archive::Window| Window {
        from_unix_micros: it.from_micros,
        until_unix_micros: it.until_micros,
    };
    let gaps = status.gaps.iter();
    let future_micros = archive.runtime().now_micros() + SKEW_MICROS_MAX;
    let is_ahead = status.windows.last().is_some_and(|it| it.until_micros > future_micros);
    Ok(Table {
        state,
        windows: status.windows.iter().map(window).collect(),
        skipped: archive.table_folder(found.0).skipped().await?.iter().map(window).collect(),
        gaps: gaps
            .map(|it| Gap {
                from_unix_micros: it.from_micros,
                until_unix_micros: it.until_micros,
                cause: it.cause,
            })
            .collect(),
        is_ahead,
        lag_seconds: status.lag_micros.filter(|_| !is_ahead).map(|micros| micros as f64 / 1e6),
        log_bytes: status.log_bytes,
        snapshot_bytes: status.snapshot_bytes,
        verification: status.verification.map(Verified::from),
        mismatches: status.mismatches.iter().map(ToString::to_string).collect(),
        problems: status.problems,
        ..table
    })
}

/// The cluster knows of changes that have not reached the archive.
async fn add_live(table: &mut Table, live: &Live, id: u64, partitions: &[PartitionFeed]) {
    let feeds = || partitions.iter().filter(|it| it.table == id).filter_map(|it| it.feed.as_ref());
    table.backlog_bytes = Some(feeds().map(FeedStatus::backlog_bytes).sum());
    table.state = match live.shards.table(&table.name, TableId(id)).await {
        _ if !table.problems.is_empty() && table.name == table.id => table.state,
        Ok(None) => "deleted",
        Ok(Some(definition)) if definition.record.status == TableStatus::Deleting => "deleted",
        Ok(Some(definition)) if definition.settings.archive_disabled => "excluded",
        _ if !live.archive.is_on => "stopped",
        _ if feeds().any(|feed| !feed.state.is_running()) => "gap",
        _ if table.state != "archived" && feeds().any(|feed| feed.state.base != Base::Complete) => {
            "copying"
        }
        _ => table.state,
    };
}

fn time(micros: u64) -> String {
    utc(micros / 1_000_000)
}

fn render(status: &Status, now_seconds: u64) -> String {
    let mut text = format!("archive   {}", status.url);
    match (status.is_on, status.retention_days) {
        (Some(false), _) => text += ", STOPPED",
        (_, Some(days)) => _ = write!(text, ", with a retention of {}", counted(days, "day")),
        _ => {}
    }
    text.push('\n');
    text.extend(status.cost.iter().map(Cost::to_string));
    for node in &status.nodes {
        node.problems
            .iter()
            .for_each(|problem| _ = writeln!(text, "PROBLEM   node {}: {problem}", node.address));
    }
    for Fork { cluster, shared_until_unix_micros, forked_unix_micros, is_adopted } in &status.forks
    {
        let fate =
            if *is_adopted { "which expires" } else { "which stays until `forebay archive adopt`" };
        let (shared, forked) = (time(*shared_until_unix_micros), time(*forked_unix_micros));
        let _ = writeln!(
            text,
            "FORK      at {forked}; the times until {shared} are in the folder {cluster}, {fate}"
        );
    }
    let mut clusters: Vec<&str> =
        status.tables.iter().map(|table| table.cluster.as_str()).collect();
    clusters.sort_unstable();
    clusters.dedup();
    for cluster in clusters {
        let tables = || status.tables.iter().filter(|table| table.cluster == cluster);
        let header = [
            "table",
            "state",
            "restorable from",
            "until",
            "gaps",
            "lag",
            "backlog",
            "stored",
            "verified",
        ];
        let rows = tables().map(|table| row(table, now_seconds)).collect();
        block(&mut text, &format!("cluster {cluster}"), &header, rows);
        for Table { name, gaps, skipped, mismatches, problems, is_ahead, verification, .. } in
            tables()
        {
            if *is_ahead {
                let _ = writeln!(
                    text,
                    "AHEAD     table {name}: its timestamps are in the future; the nodes' forebay_archive_lag_seconds has its lag"
                );
            }
            for Gap { from_unix_micros, until_unix_micros, cause } in gaps {
                let (from, until) =
                    (time(*from_unix_micros), until_unix_micros.map_or("now".to_owned(), time));
                let _ = writeln!(text, "GAP       table {name}, {from} to {until}: {cause}");
            }
            for period in skipped {
                let (from, until) = (time(period.from_unix_micros), time(period.until_unix_micros));
                let _ =
                    writeln!(text, "SKIPPED   table {name}, {from} to {until}: a clock was ahead");
            }
            text += &findings(name, mismatches, problems);
            text.extend(verification.iter().map(|it| unread_lines(name, &it.unread)));
        }
    }
    for Pin { table, job, from_unix_micros, .. } in &status.pins {
        let _ = writeln!(
            text,
            "PIN       table {table}, from {}: kept for {job}",
            time(*from_unix_micros)
        );
    }
    for id in &status.unexplained_backups {
        let _ = writeln!(
            text,
            "UNEXPLAINED backup {id} has objects but no manifest; put it back, or run `forebay archive clean {id} --yes`"
        );
    }
    if status.tables.is_empty() && status.error.is_none() {
        text += "no tables\n";
    }
    text
}

fn row(table: &Table, now_seconds: u64) -> Vec<String> {
    let verified = table.verification.as_ref().map(|it| {
        let age = duration(now_seconds.saturating_sub(it.finished_unix_micros / 1_000_000) as f64);
        let until = it.rebuilt_unix_micros.map_or("-".to_owned(), time);
        format!("{age} ago, up to {until}, {}/{} compared", it.compared_partitions, it.partitions)
    });
    let (first, last) = (table.windows.first(), table.windows.last());
    let until_micros = last.map(|window| window.until_unix_micros);
    let cells = [
        Some(table.name.clone()),
        Some(table.state.to_owned()),
        // The first whole second, if there is one.
        first
            .zip(until_micros)
            .map(|(window, until)| time((window.from_unix_micros + 999_999).min(until))),
        until_micros.map(time),
        Some(table.gaps.len().to_string()),
        table.lag_seconds.map(duration).or(table.is_ahead.then(|| "unknown".to_owned())),
        table.backlog_bytes.map(|bytes| describe_backlog(bytes, table.is_backlog_partial)),
        Some(ByteSize(table.log_bytes + table.snapshot_bytes).to_string()),
        verified,
    ];
    cells.into_iter().map(|cell| cell.unwrap_or_else(|| "-".to_owned())).collect()
}
