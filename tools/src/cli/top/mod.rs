//! `top`: a live view of a cluster's shards, tables, latencies and throttling.
//!
//! The command polls every shard once a second. It draws 80 columns of text on the terminal's
//! alternate screen; `--once` prints the same text.

mod alarms;
mod keyboard;

use std::collections::BTreeMap;
use std::io::IsTerminal;
use std::net::SocketAddr;
use std::sync::mpsc::{Receiver, RecvTimeoutError};
use std::time::{Duration, Instant};

use forebay_core::admission::Capacity;
use forebay_core::overload::Bottleneck;
use forebay_core::size::ByteSize;
use forebay_net::admin::{AdminAnswer, AdminCommand, ShardLoad, SplitNote, TableLoad};
use forebay_server::admin_client::{all_shards, ask_all, resolve};
use forebay_server::console;
use forebay_server::exit::Failure;
use forebay_server::latencies::{self, Histogram, Loads};
use forebay_server::signals::listen_for_signals;

use crate::cli::admin::heat::searches_and_waits;
use crate::cli::connection::Connection;
use alarms::AlarmReader;
use keyboard::Keyboard;

const PERIOD: Duration = Duration::from_secs(1);
const KEY_POLL_INTERVAL: Duration = Duration::from_millis(50);
/// Shards and tables that are shown.
const ROWS_MAX: usize = 16;
/// The most split decisions to show.
const SPLITS_MAX: usize = 6;
/// As in the alert `ForebayRegionLag`.
const REGION_LAG_ALARM_MICROS: u64 = 10_000_000;
const COLUMNS: usize = 80;
const NAME_COLUMNS: usize = 20;

/// ECMA-48 escape sequences, and xterm's alternate screen.
const OTHER_SCREEN: &str = "\x1b[?1049h\x1b[?25l";
const OWN_SCREEN: &str = "\x1b[?25h\x1b[?1049l";
const HOME: &str = "\x1b[H";
const REST_CLEARED: &str = "\x1b[J";

const EXAMPLES: &str = "Examples:
  forebay top                              watch the local node's cluster; q quits
  forebay top --node 10.0.0.1:4700 --once  print one sample, for scripts

Requests are reads and writes of items. Their wait is the time that a shard holds them for the disk, other replicas
or its queue; clients also see the network and the processing. The latency table has the DynamoDB API at the nodes'
routers, and each stage on the shards for the requests that have waited there. Units are DynamoDB's: see
`forebay admin table --help`. `forebay admin heat` shows a table's partitions.";

/// Watch a cluster live: shards, tables, latencies and throttled requests
#[derive(Debug, clap::Args)]
#[command(after_help = EXAMPLES)]
pub(crate) struct Args {
    /// Print one sample and exit
    #[arg(long)]
    once: bool,
    #[command(flatten)]
    connection: Connection,
}

/// One poll of all shards.
struct Sample {
    at: Instant,
    shards: Vec<(SocketAddr, Option<ShardLoad>)>,
}

/// How a line is drawn.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Style {
    Plain,
    Head,
    /// Needs the operator's attention.
    Alarm,
}

/// Runs the command.
pub(crate) fn run(args: &Args) -> Result<(), Failure> {
    args.connection.use_operator_certificate()?;
    let node = resolve(args.connection.any_node())?;
    let (before, mut alarms) = (sample(node)?, AlarmReader::new(node)?);
    if args.once || !std::io::stdout().is_terminal() {
        std::thread::sleep(PERIOD);
        let lines = screen(&before, &sample(node)?, &mut alarms);
        console::print(&lines.iter().map(|(line, _)| format!("{line}\n")).collect::<String>());
        return Ok(());
    }
    let signals = listen_for_signals()?;
    console::print(OTHER_SCREEN);
    let watched = watch(node, before, alarms, &signals);
    console::print(OWN_SCREEN);
    watched
}

/// Redraws until the user quits.
fn watch(
    node: SocketAddr,
    mut before: Sample,
    mut alarms: AlarmReader,
    signals: &Receiver<&'static str>,
) -> Result<(), Failure> {
    let mut shown = vec![("polling the shards …".to_owned(), Style::Plain)];
    let keyboard = Keyboard::open();
    loop {
        console::print(&drawn(&shown));
        if is_quit_before(before.at + PERIOD, signals, keyboard.as_ref()) {
            return Ok(());
        }
        let now = sample(node)?;
        shown = screen(&before, &now, &mut alarms);
        before = now;
    }
}

/// Waits until the deadline, or for a signal or the key `q`.
fn is_quit_before(
    deadline: Instant,
    signals: &Receiver<&'static str>,
    keyboard: Option<&Keyboard>,
) -> bool {
    loop {
        let left = deadline.saturating_duration_since(Instant::now());
        if signals.recv_timeout(left.min(KEY_POLL_INTERVAL)) != Err(RecvTimeoutError::Timeout)
            || keyboard.is_some_and(|keys| keys.pressed().to_ascii_lowercase().contains(&b'q'))
        {
            return true;
        }
        if left <= KEY_POLL_INTERVAL {
            return false;
        }
    }
}

/// In place of what was there: each line over the old one, so that nothing flickers.
fn drawn(lines: &[(String, Style)]) -> String {
    let mut text = String::from(HOME);
    for (line, tone) in lines {
        let style = match tone {
            Style::Plain => "",
            Style::Head => "\x1b[1m",
            Style::Alarm => "\x1b[31m",
        };
        text.push_str(&format!("{style}{line}\x1b[0m\x1b[K\r\n"));
    }
    text + REST_CLEARED
}

/// Asks every shard of the cluster.
fn sample(node: SocketAddr) -> Result<Sample, Failure> {
    let shards = all_shards(node)?;
    let at = Instant::now();
    let load = |answer| match answer {
        Ok(AdminAnswer::Load(load)) => Some(load),
        _ => None,
    };
    let answers = ask_all(&shards, &AdminCommand::Load).into_iter().map(load);
    Ok(Sample { at, shards: shards.iter().copied().zip(answers).collect() })
}

fn screen(before: &Sample, now: &Sample, alarms: &mut AlarmReader) -> Vec<(String, Style)> {
    let alarms = alarms.lines().into_iter().map(|line| (line, Style::Alarm));
    alarms.chain(lines(before, now)).collect()
}

fn lines(before: &Sample, now: &Sample) -> Vec<(String, Style)> {
    let seconds = now.at.duration_since(before.at).as_secs_f64().max(0.001);
    let a_second = |count: u64| format!("{:.0}", count as f64 / seconds);
    let (mut shards, mut overloads, mut all) = (Vec::new(), Vec::new(), Histogram::default());
    let mut tables: BTreeMap<&str, TableLoad> = BTreeMap::new();
    for (at, load) in &now.shards {
        let Some(load) = load else {
            shards.push((format!("{at:<21} is unreachable"), Style::Alarm));
            continue;
        };
        let earlier = before.shards.iter().find(|(other, _)| other == at);
        let earlier = earlier.and_then(|(_, load)| load.as_ref());
        overloads.extend(earlier.and_then(|it| overload_line(*at, it, load, seconds)));
        let earlier = earlier.map(|it| &it.answered);
        let mut answered = Histogram::default();
        answered.add_between(earlier, &load.answered);
        all.add_between(earlier, &load.answered);
        let tone = if load.phase == "serving" { Style::Plain } else { Style::Alarm };
        let at = at.to_string();
        shards.push((
            format!(
                "{at:<21} {:<10} {:>5} {:>10} {:>9} {:>9} {:>8}",
                load.phase,
                load.leads,
                a_second(answered.count()),
                answered.percentile(50),
                answered.percentile(99),
                load.waiting,
            ),
            tone,
        ));
        load.tables.iter().for_each(|table| add(tables.entry(&table.name).or_default(), table));
    }
    let mut lines = vec![
        (
            format!(
                "{} shards, {} requests/s; wait in the shard: p50 {}, p99 {}",
                now.shards.len(),
                a_second(all.count()),
                all.percentile(50),
                all.percentile(99)
            ),
            Style::Plain,
        ),
        (String::new(), Style::Plain),
        (
            format!(
                "{:<21} {:<10} {:>5} {:>10} {:>9} {:>9} {:>8}",
                "shard", "", "leads", "requests/s", "wait p50", "wait p99", "waiting"
            ),
            Style::Head,
        ),
    ];
    lines.extend(cut(shards));
    lines.extend(cut(overloads));
    lines.extend(latency_lines(before, now, seconds));
    lines.push((String::new(), Style::Plain));
    let head = format!("{:<20} {:>10} {:>10} {:>10}", "table", "RCU/s", "WCU/s", "throttled");
    lines.push((head, Style::Head));
    let mut tables: Vec<TableLoad> = tables.into_values().collect();
    tables.sort_by_key(|table| std::cmp::Reverse(table.work_halves()));
    lines.extend(cut(tables.iter().map(table_lines).collect::<Vec<_>>()).into_iter().flatten());
    lines.extend(region_lines(now));
    lines.extend(split_lines(now));
    lines
}

/// The rate of a shard's refusals because of overload, with the resource that has caused most of them.
fn overload_line(
    at: SocketAddr,
    before: &ShardLoad,
    now: &ShardLoad,
    seconds: f64,
) -> Option<(String, Style)> {
    let counts = now
        .bottlenecks
        .iter()
        .zip(&before.bottlenecks)
        .map(|(now, before)| now.saturating_sub(*before));
    let (bottleneck, _) = Bottleneck::ALL
        .into_iter()
        .zip(counts.clone())
        .filter(|it| it.1 > 0)
        .max_by_key(|it| it.1)?;
    let rate = counts.sum::<u64>() as f64 / seconds;
    Some((format!("{at} refuses {rate:.0}/s, limited by {}", bottleneck.words()), Style::Alarm))
}

/// The latency of the API's operations, and of the shards' stages.
fn latency_lines(before: &Sample, now: &Sample, seconds: f64) -> Vec<(String, Style)> {
    let [before, now] = [before, now].map(|sample| {
        Loads::from_iter(sample.shards.iter().filter_map(|(at, load)| Some((*at, load.clone()?))))
    });
    let line = |name: &str, rate: &str, median: &str, tail: &str| {
        format!("{name:<38} {rate:>10} {median:>9} {tail:>9}")
    };
    let mut lines = Vec::from_iter(latencies::between(&before, &now).iter().map(|(name, it)| {
        let rate = format!("{:.0}", it.count() as f64 / seconds);
        (line(name, &rate, &it.percentile(50), &it.percentile(99)), Style::Plain)
    }));
    if !lines.is_empty() {
        let head = (line("latency", "count/s", "p50", "p99"), Style::Head);
        lines.splice(..0, [(String::new(), Style::Plain), head]);
    }
    lines
}

/// What global tables have yet to send to other regions, the longest lag first.
fn region_lines(now: &Sample) -> Vec<(String, Style)> {
    let mut links = BTreeMap::<(&str, &str), (u64, u64, u64)>::new();
    for peer in now.shards.iter().flat_map(|(_, load)| load).flat_map(|load| &load.peers) {
        let (lag, bytes, copies) = links.entry((&peer.table, &peer.region)).or_default();
        (*lag, *bytes, *copies) =
            (peer.lag_micros.max(*lag), *bytes + peer.backlog_bytes, *copies + peer.copies);
    }
    let mut links = Vec::from_iter(links);
    links.sort_by_key(|(_, load)| std::cmp::Reverse(*load));
    let line = |table: &str, region: &str, lag: &str, backlog: &str, copies: &str| {
        format!("{table:<20} {region:<20} {lag:>10} {backlog:>10} {copies:>14}")
    };
    let head = [
        (String::new(), Style::Plain),
        (line("global table", "to region", "lag", "backlog", "copies to make"), Style::Head),
    ];
    let mut lines = if links.is_empty() { Vec::new() } else { head.to_vec() };
    for ((table, region), (lag_micros, bytes, copies)) in cut(links) {
        let (lag, backlog) = (format!("{} ms", lag_micros / 1000), ByteSize(bytes).to_string());
        let style = if lag_micros > REGION_LAG_ALARM_MICROS { Style::Alarm } else { Style::Plain };
        let [table, region] = [table, region].map(|name| name_cell(name, style, &mut lines));
        lines.push((line(table, region, &lag, &backlog, &copies.to_string()), style));
    }
    lines
}

/// Split decisions for hot partitions, newest first.
fn split_lines(now: &Sample) -> Vec<(String, Style)> {
    let loads = now.shards.iter().filter_map(|(_, load)| load.as_ref());
    let mut splits: Vec<&SplitNote> = loads.flat_map(|load| &load.splits).collect();
    if splits.is_empty() {
        return Vec::new();
    }
    splits.sort_by_key(|note| note.seconds_ago);
    let head = "split decisions for hot partitions".to_owned();
    let mut lines = vec![(String::new(), Style::Plain), (head, Style::Head)];
    for note in splits.iter().take(SPLITS_MAX) {
        let table = Some(name_cell(&note.table, Style::Plain, &mut lines))
            .filter(|it| !it.is_empty())
            .unwrap_or("that table");
        let line = format!("{:>5} s ago, {table}: {}", note.seconds_ago, note.words);
        lines.extend(folded(&line).into_iter().map(|line| (line, Style::Plain)));
    }
    lines
}

/// A line that is too long goes on in a second one, behind its last colon that fits. What does not fit there is cut.
fn folded(line: &str) -> Vec<String> {
    let fit = |line: &str| line.chars().take(COLUMNS).collect::<String>();
    let first = fit(line);
    match first.rfind(": ").filter(|_| first.len() < line.len()) {
        Some(at) => vec![line[..=at].to_owned(), fit(&format!("{:12}{}", "", &line[at + 1..]))],
        None => vec![first],
    }
}

/// The first ones; the others are not there.
fn cut<T>(mut rows: Vec<T>) -> Vec<T> {
    rows.truncate(ROWS_MAX);
    rows
}

fn add(sum: &mut TableLoad, load: &TableLoad) {
    sum.name.clone_from(&load.name);
    if load.capacity != Capacity::Unmetered {
        sum.capacity = load.capacity;
    }
    sum.read_half_units += load.read_half_units;
    sum.write_units += load.write_units;
    sum.search_bytes += load.search_bytes;
    sum.waited += load.waited;
    sum.throttled.0 += load.throttled.0;
    sum.throttled.1 += load.throttled.1;
    if load.hottest.as_ref().map(|hottest| hottest.1)
        > sum.hottest.as_ref().map(|hottest| hottest.1)
    {
        sum.hottest.clone_from(&load.hottest);
    }
}

/// A name that is too long for its column gets lines of its own, because names may differ only at their ends.
fn name_cell<'a>(name: &'a str, style: Style, lines: &mut Vec<(String, Style)>) -> &'a str {
    let chars = Vec::from_iter(name.chars());
    if chars.len() <= NAME_COLUMNS {
        return name;
    }
    lines.extend(chars.chunks(COLUMNS).map(|part| (String::from_iter(part), style)));
    ""
}

/// A table in units, and why it is throttled, if it is.
fn table_lines(table: &TableLoad) -> Vec<(String, Style)> {
    let (by_table, by_partition) = table.throttled;
    let reads = table.read_half_units as f64 / 2.0;
    let throttled = by_table + by_partition;
    let (style, mut lines) = (if throttled > 0 { Style::Alarm } else { Style::Plain }, Vec::new());
    let name = name_cell(&table.name, style, &mut lines);
    let line = format!("{name:<20} {reads:>10} {:>10} {throttled:>10}", table.write_units);
    lines.push((line, style));
    let more = searches_and_waits(table.search_bytes, table.waited);
    lines.extend(more.map(|words| (format!("  {words}"), style)));
    if by_table > 0 {
        lines.push((format!("  the table's limit: {}", table.capacity), Style::Alarm));
    }
    if by_partition > 0 {
        let words = "  a partition is at its limit; see `forebay admin heat`".to_owned();
        lines.push((words, Style::Alarm));
    }
    if let Some((key, percent)) = table.hottest.as_ref().filter(|_| throttled > 0) {
        let key: String = key.chars().take(30).collect();
        lines.push((
            format!("  {percent} % of that partition's requests are for key {key}"),
            Style::Alarm,
        ));
    }
    lines
}

#[cfg(test)]
mod tests {
    use super::*;

    fn load(answered: &[u64], tables: Vec<TableLoad>) -> ShardLoad {
        let answered = answered.to_vec();
        ShardLoad {
            phase: "serving".to_owned(),
            leads: 3,
            api: [("BatchExecuteStatement".to_owned(), answered.clone())].into(),
            bottlenecks: vec![0, 2, answered.iter().sum()],
            answered,
            tables,
            splits: vec![SplitNote {
                seconds_ago: 12,
                table: "users".to_owned(),
                divided: true,
                words: "divided where its load halves: ".repeat(4),
                ..SplitNote::default()
            }],
            ..ShardLoad::default()
        }
    }

    #[test]
    fn two_indexes_of_a_table_do_not_look_alike() {
        for index in ["by-customer", "by-date"] {
            let name = forebay_core::derived::index_table_name("orders", index);
            assert!(table_lines(&TableLoad { name, ..TableLoad::default() })[0].0.contains(index));
        }
    }

    #[test]
    fn two_looks_make_a_picture_of_80_columns_that_says_why_a_table_is_throttled() {
        let at = |port| SocketAddr::from(([255, 255, 255, 255], port));
        let table = TableLoad {
            name: "x".repeat(255),
            capacity: Capacity::Provisioned { read_units: 1_000_000, write_units: 1_000_000 },
            read_half_units: 3,
            write_units: 7,
            search_bytes: 1_500_000,
            waited: 4,
            throttled: (5, 2),
            hottest: Some(("\"a long key that goes on and on and on\"".to_owned(), 90)),
        };
        let began = Instant::now();
        let before =
            Sample { at: began, shards: vec![(at(65535), Some(load(&[5, 5], Vec::new())))] };
        let now = Sample {
            at: began + 2 * PERIOD,
            shards: vec![
                (at(65535), Some(load(&[105, 5, 0, 20], vec![table.clone()]))),
                (at(1), Some(load(&[], vec![table]))),
                (at(2), None),
            ],
        };
        let lines = lines(&before, &now);
        let text = lines.iter().map(|(line, _)| format!("{line}\n")).collect::<String>();
        assert!(lines.iter().all(|(line, _)| line.chars().count() <= 80), "{text}");
        for words in [
            "3 shards, 60 requests/s; wait in the shard: p50 none, p99 8 us",
            "255.255.255.255:2     is unreachable",
            "255.255.255.255:65535 refuses 60/s, limited by a lagging index or stream",
            "API: BatchExecuteStatement                     60      none      8 us",
            "          3         14         14",
            "the table's limit: 1000000 read units",
            "  vector searches read 3.0 MB\n  8 requests waited for capacity",
            "a partition is at its limit",
            "\n   12 s ago, users: divided where its load halves",
            "halves:\n             divided where its load halves: divided where",
            "90 % of that partition's requests are for key \"a long key",
        ] {
            assert!(text.contains(words), "no {words:?} in\n{text}");
        }
    }
}
