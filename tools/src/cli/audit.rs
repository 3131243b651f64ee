//! `audit`: prints the audit log, from a cluster or from its archive.

use std::collections::BTreeMap;

use forebay_archive::{Archive, ClusterId};
use forebay_core::calendar::utc;
use forebay_net::audit::{Log, Record};
use forebay_net::client::availability::unix_seconds;
use forebay_server::admin_client::audit;
use forebay_server::archive::{access, block_on};
use forebay_server::availability::printable;
use forebay_server::console;
use forebay_server::exit::{Exit, Failure};
use futures_util::{StreamExt, stream};

use super::progress::Progress;
use crate::cli::connection::Connection;
use crate::common::{ArchiveArgs, parse_seconds};

const EXAMPLES: &str = "Examples:
  forebay audit --since 7d --certificates certificates    needs operator.pem in that directory
  forebay audit --table orders                            who created, changed or deleted it
  forebay audit --json | jq 'select(.outcome == \"denied\")'
  forebay audit --archive s3://bucket/prefix              without a cluster, and further back";

/// Objects that are read at a time.
const READS_MAX: usize = 16;

/// Show the audit log: changes and denied requests, with their identities
#[derive(Debug, clap::Args)]
#[command(after_help = EXAMPLES)]
pub(crate) struct Args {
    /// Only this period, such as 90min, 6h or 30d
    #[arg(long, value_name = "TIME", value_parser = |text: &str| parse_seconds(text, 36_500 * 86_400))]
    since: Option<u32>,
    /// Only the records about this table
    #[arg(long)]
    table: Option<String>,
    /// Print one JSON object a line
    #[arg(long)]
    json: bool,
    #[command(flatten)]
    archive: ArchiveArgs,
    #[command(flatten)]
    connection: Connection,
}

#[derive(serde::Serialize)]
struct Line {
    /// The archive's folder.
    #[serde(skip_serializing_if = "Option::is_none")]
    cluster: Option<ClusterId>,
    #[serde(flatten)]
    record: Record,
}

/// Runs the command.
pub(crate) fn run(args: &Args) -> Result<(), Failure> {
    let since = args.since.map_or(0, |it| unix_seconds().saturating_sub(it.into()) * 1000);
    let (mut lines, mut last) = (Vec::new(), BTreeMap::new());
    let mut add = |cluster: Option<ClusterId>, record: Record| {
        let (log, sequence) = (record.log(), record.sequence);
        let last = last.entry((cluster, log)).or_insert(0);
        if sequence <= *last {
            return;
        }
        let expected = std::mem::replace(last, sequence) + 1;
        if sequence > expected && record.unix_millis >= since {
            let place = cluster
                .map_or("the cluster; try --archive".to_owned(), |it| format!("the folder {it}"));
            console::note(&format!(
                "the {} {expected} to {} are not in {place}",
                log.name(),
                sequence - 1
            ));
        }
        if record.unix_millis >= since && args.table.as_ref().is_none_or(|it| *it == record.table) {
            lines.push(Line { cluster, record });
        }
    };
    let read = block_on(async {
        match args.archive.settings() {
            Some(settings) => {
                read_archive(&access(settings, args.archive.keys()?).open()?, &mut add).await
            }
            None => read_cluster(&args.connection, &mut add).await,
        }
    });
    lines.sort_by_key(|it| (it.cluster, it.record.unix_millis));
    for lines in lines.chunk_by(|a, b| a.cluster == b.cluster) {
        let json = |it| serde_json::to_string(it).expect("plain data serializes") + "\n";
        console::print(&if args.json { lines.iter().map(json).collect() } else { render(lines) });
    }
    if lines.is_empty() && read.is_ok() {
        console::note("no records");
    }
    read
}

async fn read_cluster(
    connection: &Connection,
    add: &mut impl FnMut(Option<ClusterId>, Record),
) -> Result<(), Failure> {
    let cluster = connection.connect_as_operator().await?;
    for log in Log::ALL {
        audit::read(&cluster, log, 0, usize::MAX).await?.into_iter().for_each(|it| add(None, it));
    }
    Ok(())
}

/// A corrupt object does not hide the others.
async fn read_archive(
    archive: &Archive,
    add: &mut impl FnMut(Option<ClusterId>, Record),
) -> Result<(), Failure> {
    let mut objects = Vec::new();
    for cluster in archive.clusters().await? {
        for log in Log::ALL.map(Log::name) {
            let names = archive.folder(cluster).audit_objects(log).await?;
            objects.extend(names.into_iter().map(|(_, name)| (cluster, log, name)));
        }
    }
    let mut progress = Progress::new("reading the audit log", objects.len() as u64);
    let reads = stream::iter(&objects)
        .map(|(cluster, log, name)| archive.folder(*cluster).audit_records(log, *name));
    let (mut reads, mut result, mut count) = (reads.buffered(READS_MAX), Ok(()), 0);
    for (done, (cluster, ..)) in (1..).zip(&objects) {
        match reads.next().await.expect("each object has a result").map_err(Failure::from) {
            Ok(records) => {
                count += records.len() as u64;
                records.into_iter().for_each(|it| add(Some(*cluster), it));
            }
            Err(failure) if failure.exit == Exit::Unreachable => return Err(failure),
            Err(failure) => result = result.and(Err(failure)),
        }
        progress.update(done, count);
    }
    result
}

fn render(lines: &[Line]) -> String {
    let mut rows = vec![
        ["time", "identity", "source", "outcome", "action", "table", "detail"].map(str::to_owned),
    ];
    for Line { record, .. } in lines {
        let times =
            if record.count > 1 { format!("{} times", record.count) } else { String::new() };
        let notes = [times.as_str(), &record.detail, &record.reason];
        rows.push([
            utc(record.unix_millis / 1000),
            record.sender.identity.clone(),
            record.sender.source.map_or("-".to_owned(), |it| it.to_string()),
            format!("{:?}", record.outcome).to_lowercase(),
            record.action.clone(),
            if record.table.is_empty() { "-".to_owned() } else { record.table.clone() },
            Vec::from_iter(notes.into_iter().filter(|it| !it.is_empty())).join("; "),
        ]);
    }
    // One long name must not widen every line.
    let widths: [usize; 7] =
        std::array::from_fn(|at| rows.iter().fold(0, |max, row| row[at].len().clamp(max, 32)));
    let mut text = lines[0].cluster.map(|it| format!("folder {it}\n")).unwrap_or_default();
    for row in rows {
        let cells = row.iter().zip(widths).map(|(cell, width)| format!("{cell:width$}"));
        text = text + Vec::from_iter(cells).join("  ").trim_end() + "\n";
    }
    printable(&text)
}
