//! `availability`: sums the history that canaries, applications and servers have written.

use std::fmt::Write as _;

use forebay_core::calendar::utc;
use forebay_core::size::duration;
use forebay_net::client::availability::{History, RETENTION_SECONDS, Report, unix_seconds};
use forebay_server::availability::printable;
use forebay_server::availability::summary::{Availability, Bucket, GOAL_PERCENT, Line, Summary};
use forebay_server::console;
use forebay_server::exit::Failure;

use super::data::{failed, finish};
use super::progress::Progress;
use super::status::block;
use crate::cli::connection::Connection;
use crate::common::parse_seconds;

/// The most characters of the timeline.
const TIMELINE_COLUMNS: usize = 73;

const EXAMPLES: &str = "Examples:
  forebay availability                          the last 24 hours
  forebay availability --since 30d              the month's error budget
  forebay availability --table orders --since 1h
  forebay availability --json | jq .incidents

Availability is the share of requests that succeed. The caller's own errors and throttles at a capacity limit do not
count. The data come from canaries ([canary] in a node's configuration, or `forebay canary`), from the nodes that run
one, and from applications that call Client::report_availability.";

/// Show availability as clients and servers saw it, the error budget, and incidents
#[derive(Debug, clap::Args)]
#[command(after_help = EXAMPLES)]
pub(crate) struct Args {
    /// Only the requests for this table
    #[arg(long)]
    table: Option<String>,
    /// The period, such as 90min, 6h or 30d
    #[arg(long, value_name = "TIME", default_value = "24h", value_parser = period)]
    since: u32,
    /// The goal from which the error budget follows, in percent
    #[arg(long, value_name = "PERCENT", default_value_t = GOAL_PERCENT, value_parser = goal)]
    goal: f64,
    /// Print JSON, with every bucket and outcome
    #[arg(long)]
    json: bool,
    #[command(flatten)]
    connection: Connection,
}

fn period(text: &str) -> Result<u32, String> {
    parse_seconds(text, RETENTION_SECONDS as u32)
}

fn goal(text: &str) -> Result<f64, String> {
    let percent = text.trim_end_matches('%').parse().ok().filter(|it| (50.0..100.0).contains(it));
    percent.ok_or_else(|| "expected a percentage from 50 to below 100, such as 99.99".to_owned())
}

/// Runs the command.
pub(crate) fn run(args: &Args) -> Result<(), Failure> {
    let mut summary = Summary::new(unix_seconds(), args.since.into(), args.table.clone());
    finish(async {
        let history = History::new(&args.connection.connect().await?);
        let (since, mut reports) = (summary.since(), 0);
        let mut progress = Progress::new("reading the history", args.since.into());
        let each = |report: Report| {
            summary.add(&report);
            reports += 1;
            progress.update(report.start.saturating_sub(since).min(args.since.into()), reports);
        };
        history.read(since, each).await.map_err(|error| {
            let Failure { exit, message, .. } = failed(error);
            let advice =
                "`forebay status` shows a canary's alarms while the cluster is unavailable";
            Failure::new(exit, format!("cannot read the history: {message}; {advice}"))
        })
    })?;
    let all = summary.finish(args.goal);
    console::print_listing(args.json, &all, || printable(&render(&all)));
    if all.service.is_empty() && all.global_tables.is_empty() {
        let of =
            args.table.as_ref().map_or_else(String::new, |table| format!(" for table {table}"));
        console::note(&format!(
            "no requests{of} were reported in this period; `forebay availability --help` says who reports"
        ));
    }
    Ok(())
}

fn render(all: &Availability) -> String {
    let mut text =
        format!("{} to {}, goal {} %\n", utc(all.since), utc(all.until), all.goal_percent);
    for alarm in &all.alarms {
        let _ = writeln!(text, "ALARM     {}, since {}", alarm.message, utc(alarm.since));
    }
    text += &timeline(all);
    let global = format!("global tables, in any region, against {} %", all.global_goal_percent);
    let sections = [
        ("service", "", &all.service),
        ("by table", "table", &all.tables),
        ("by zone of the client or server", "zone", &all.zones),
        ("by endpoint", "endpoint", &all.endpoints),
        (&global, "table", &all.global_tables),
    ];
    for (title, name, lines) in sections {
        let header = [&[name], &Line::COLUMNS[..]].concat();
        block(&mut text, title, &header, lines.iter().map(Line::cells).collect());
    }
    text += if all.incidents.is_empty() { "\nno incidents\n" } else { "\nincidents\n" };
    for incident in &all.incidents {
        let length = duration(incident.until.saturating_sub(incident.since) as f64 + 1.0);
        let _ = writeln!(text, "  {} for {length}: {}", utc(incident.since), incident.likely_cause);
        let failed = incident.failed.iter().map(|(view, count)| format!("{} {count}", view.name()));
        let _ = match failed.collect::<Vec<_>>().join(", ") {
            none if none.is_empty() => writeln!(text, "    every retry succeeded"),
            failed => writeln!(text, "    failed requests: {failed}"),
        };
        if !incident.tables.is_empty() {
            let _ = writeln!(
                text,
                "    tables: {}",
                Vec::from_iter(incident.tables.clone()).join(", ")
            );
        }
    }
    text
}

/// The clients' view, with the worst of several buckets in each character.
fn timeline(all: &Availability) -> String {
    let misses_goal = |bucket: &Bucket| {
        let counts = &bucket.clients.counts;
        all.misses_goal(&counts.reads).max(all.misses_goal(&counts.writes))
    };
    let mark = |buckets: &[Bucket]| match buckets.iter().map(misses_goal).collect::<Vec<_>>() {
        all if all.contains(&Some(true)) => '!',
        all if all.contains(&None) => '?',
        _ => '=',
    };
    let buckets = all.buckets.chunks(all.buckets.len().div_ceil(TIMELINE_COLUMNS));
    let count = |wanted| all.buckets.iter().filter(|bucket| misses_goal(bucket) == wanted).count();
    format!(
        "\nfive-minute buckets as clients saw them: {} met the goal (=), {} missed it (!), {} unknown (?)\n  {}\n",
        count(Some(false)),
        count(Some(true)),
        count(None),
        buckets.map(mark).collect::<String>()
    )
}
