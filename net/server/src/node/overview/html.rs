//! Writes the page. Markup comes only from the literals of this file: [`Html`] escapes all other text.

use std::collections::BTreeMap;
use std::fmt::Display;
use std::net::SocketAddr;

use forebay_core::calendar::utc;
use forebay_core::plural::counted;
use forebay_core::size::{ByteSize, duration};
use forebay_net::client::availability::Counts;

use super::facts::{Cluster, Facts, NodeFacts, Risk};
use crate::admin_client::heat::Heat;
use crate::availability::percent;
use crate::availability::summary::{Availability, Bucket, Line};
use crate::jobs::{Jobs, STALLED_SECONDS, Usage, cells, error_line};

const STYLE: &str = include_str!("style.css");
const REFRESH_SECONDS: u32 = 15;
/// Incidents, groups, and each table's partitions.
const ROWS_MAX: usize = 10;

/// A document that is being written.
struct Html(String);

impl Html {
    fn begin(refresh_seconds: u32) -> Html {
        Html(format!(
            "<!DOCTYPE html>\n<html lang=en><meta charset=utf-8><title>Forebay</title>\
             <meta name=viewport content=\"width=device-width,initial-scale=1\">\
             <meta http-equiv=refresh content={refresh_seconds}><style>{STYLE}</style>\n"
        ))
    }

    fn markup(&mut self, markup: &'static str) -> &mut Html {
        self.0.push_str(markup);
        self
    }

    /// For content and for quoted attributes.
    fn text(&mut self, text: impl Display) -> &mut Html {
        for c in text.to_string().chars() {
            match c {
                '&' | '<' | '>' | '"' | '\'' => self.0.push_str(&format!("&#{};", u32::from(c))),
                c => self.0.push(c),
            }
        }
        self
    }

    fn element(&mut self, tag: &'static str, class: &'static str, text: impl Display) -> &mut Html {
        self.markup("<").markup(tag).markup(" class=\"").markup(class).markup("\">");
        self.text(text).markup("</").markup(tag).markup(">\n")
    }

    /// Each row has a class. Nothing at all without rows.
    fn table(
        &mut self,
        class: &'static str,
        head: &[&str],
        rows: Vec<(&'static str, Vec<String>)>,
    ) {
        if rows.is_empty() {
            return;
        }
        self.markup("<table class=\"").markup(class).markup("\"><tr>");
        head.iter().for_each(|title| _ = self.element("th", "", title));
        for (class, cells) in rows {
            self.markup("<tr>");
            cells.iter().for_each(|cell| _ = self.element("td", class, cell));
        }
        self.markup("</table>");
    }

    fn rest(&mut self, shown: usize, all: usize, what: &str) {
        if all > shown {
            self.element("p", "note", format!("{shown} of {all} {what}"));
        }
    }
}

/// While the first facts are gathered.
pub(super) fn loading() -> String {
    let mut html = Html::begin(2);
    html.element("h1", "", "Forebay").element("p", "note", "Waiting for the cluster's nodes …");
    html.0
}

pub(super) fn page(facts: &Facts) -> String {
    let mut html = Html::begin(REFRESH_SECONDS);
    html.element("h1", "", "Forebay");
    html.element("p", "note", format!("As node {} saw it at {}", facts.name, utc(facts.now)));
    facts.quorums.lines().for_each(|it| _ = html.element("p", "alarm", it));
    match &facts.cluster {
        Err(why) => _ = html.element("p", "alarm", why),
        Ok(cluster) => {
            cluster.warnings.iter().for_each(|it| _ = html.element("p", "alarm", it));
            let problems = &cluster.jobs.problems;
            problems.iter().take(ROWS_MAX).for_each(|it| _ = html.element("p", "alarm", it));
            html.rest(ROWS_MAX, problems.len(), "problems; see forebay jobs");
            match &cluster.availability {
                Ok(known) => availability(&mut html, known),
                Err(why) => {
                    _ = html.element(
                        "p",
                        "alarm",
                        format!("The availability history cannot be read: {why}. `forebay status` shows this node's alarms."),
                    )
                }
            }
            nodes(&mut html, &cluster.nodes);
            risks(&mut html, &cluster.groups_at_risk);
            latencies(&mut html, cluster);
            jobs(&mut html, &cluster.jobs);
            tables(&mut html, cluster);
        }
    }
    html.0
}

fn availability(html: &mut Html, all: &Availability) {
    for alarm in &all.alarms {
        html.element("p", "alarm", format!("Alarm since {}: {}", utc(alarm.since), alarm.message));
    }
    html.element("h2", "", "Availability in the last 24 hours");
    if all.service.is_empty() {
        html.element("p", "note", "Unknown: no canary or application has reported. Add a [canary] section to the nodes' configuration.");
        return;
    }
    type Select = fn(&Bucket) -> Counts;
    let strips: [(&str, Select); 4] = [
        ("clients' reads", |bucket| bucket.clients.counts.reads),
        ("clients' writes", |bucket| bucket.clients.counts.writes),
        ("shards' reads", |bucket| bucket.shards.counts.reads),
        ("shards' writes", |bucket| bucket.shards.counts.writes),
    ];
    html.markup("<div class=timeline>");
    for (name, select) in strips {
        html.element("span", "", name).markup("<div class=strip>");
        for bucket in &all.buckets {
            let counts = select(bucket);
            let class = match all.misses_goal(&counts) {
                None => "unknown",
                Some(false) => "good",
                Some(true) if counts.availability() >= Some(0.99) => "poor",
                Some(true) => "bad",
            };
            let title = format!("{}: {}", utc(bucket.start), percent(counts.availability()));
            html.markup("<i class=")
                .markup(class)
                .markup(" title=\"")
                .text(title)
                .markup("\"></i>");
        }
        html.markup("</div>");
    }
    html.markup("<span></span><div class=\"axis note\">").element("span", "", utc(all.since));
    html.markup("<span><i class=good></i> at least ").text(all.goal_percent).markup(
        " % <i class=poor></i> at least 99 % <i class=bad></i> less <i class=unknown></i> no data</span>",
    );
    html.element("span", "", "now").markup("</div></div>");
    let row = |line: &Line, prefix: &str| {
        let mut cells = line.cells();
        cells[0].insert_str(0, prefix);
        (if line.budget_left.is_some_and(|left| left < 0.0) { "warning" } else { "" }, cells)
    };
    let service = all.service.iter().map(|line| row(line, ""));
    let zones =
        all.zones.iter().filter(|line| line.view.is_client()).map(|line| row(line, "zone "));
    html.table("numbers", &[&[""], &Line::COLUMNS[..]].concat(), service.chain(zones).collect());
    let incidents = all.incidents.iter().rev().take(ROWS_MAX).map(|incident| {
        let length = duration(incident.until.saturating_sub(incident.since) as f64 + 1.0);
        ("", vec![utc(incident.since), length, incident.likely_cause.clone()])
    });
    html.table("", &["incident", "length", "likely cause"], incidents.collect());
    html.rest(ROWS_MAX, all.incidents.len(), "incidents; see forebay availability");
}

fn nodes(html: &mut Html, nodes: &[NodeFacts]) {
    let mut zones = BTreeMap::<_, Vec<_>>::new();
    nodes.iter().for_each(|facts| zones.entry(facts.node.zone).or_default().push(facts));
    html.element("h2", "", "Nodes").markup("<div class=zones>");
    for (zone, nodes) in zones {
        let title = zone.map_or_else(|| "standalone".to_owned(), |zone| format!("zone {zone}"));
        html.markup("<section>").element("h3", "", title);
        for NodeFacts { node, phase, leads, usage } in nodes {
            let class = if phase.as_deref() == Some("serving") { "good" } else { "bad" };
            let state = phase.as_ref().map_or_else(
                || "unreachable".to_owned(),
                |phase| {
                    format!(
                        "{phase}, {}, leads {}",
                        counted(node.shards.len(), "shard"),
                        counted(leads, "group")
                    )
                },
            );
            html.markup("<p>").element("i", class, "").element("b", "", &node.label);
            html.element("span", "note", state);
            usage.iter().for_each(|it| _ = html.element("span", "note", usage_line(it)));
            html.markup("</p>");
        }
        html.markup("</section>");
    }
    html.markup("</div>");
}

fn latencies(html: &mut Html, cluster: &Cluster) {
    if cluster.latencies.is_empty() {
        return;
    }
    let since = cluster.latencies_since.map_or_else(|| "the nodes started".to_owned(), utc);
    html.element("h2", "", format!("Latency since {since}"));
    let rows = cluster.latencies.iter().map(|(name, it)| {
        ("", vec![name.clone(), it.count().to_string(), it.percentile(50), it.percentile(99)])
    });
    html.table("numbers", &["", "count", "p50", "p99"], rows.collect());
}

fn usage_line(usage: &Usage) -> String {
    let mut line = format!("disk: {} used", ByteSize(usage.used_bytes));
    line.extend(usage.free_bytes.map(|it| format!(", {} free", ByteSize(it))));
    line.extend(usage.archive_lag_seconds.map(|it| format!("; archive lag {it} s")));
    line
}

/// The shard's address, with its node's host name.
fn shard_name(nodes: &[NodeFacts], at: SocketAddr) -> String {
    let node = nodes.iter().find(|it| it.node.shards.contains(&at));
    let host = node.and_then(|it| it.node.label.rsplit_once(':'));
    host.map_or_else(|| at.to_string(), |(host, _)| format!("{host}:{}", at.port()))
}

fn risks(html: &mut Html, risks: &[Risk]) {
    html.element("h2", "", "Groups at risk");
    if risks.is_empty() {
        html.element("p", "note", "None.");
    }
    let mut worst: Vec<&Risk> = risks.iter().collect();
    worst.sort_by_key(|risk| (risk.has_leader, risk.current_replicas));
    let row = |risk: &&Risk| {
        let unnamed = if risk.group == 0 { "(system)" } else { "?" };
        let table = risk.table.as_deref().unwrap_or(unnamed).to_owned();
        let (class, state) = match risk.has_leader {
            true => ("", "serves with too few replicas"),
            false => ("warning", "has no leader"),
        };
        (
            class,
            vec![
                risk.group.to_string(),
                table,
                risk.current_replicas.to_string(),
                state.to_owned(),
            ],
        )
    };
    let rows = worst.iter().take(ROWS_MAX).map(row).collect();
    html.table("", &["group", "table", "current replicas", "state"], rows);
    html.rest(ROWS_MAX, risks.len(), "groups; see forebay admin groups");
}

fn jobs(html: &mut Html, Jobs { jobs, omitted_jobs, .. }: &Jobs) {
    html.element("h2", "", "Background jobs");
    if jobs.is_empty() {
        html.element("p", "note", "No job is running.");
    }
    let shown = || jobs.iter().take(ROWS_MAX);
    let rows = shown()
        .map(|it| (if it.stalled_seconds >= STALLED_SECONDS { "warning" } else { "" }, cells(it)));
    html.table("", &Jobs::COLUMNS, rows.collect());
    shown().filter_map(error_line).for_each(|line| _ = html.element("p", "warning", line));
    html.rest(ROWS_MAX, jobs.len() + omitted_jobs, "jobs; see forebay jobs");
}

fn tables(html: &mut Html, cluster: &Cluster) {
    html.element("h2", "", "Partitions by heat, in the last second");
    if cluster.tables.is_empty() {
        html.element("p", "note", "No table.");
    }
    for Heat { table, capacity, partitions, .. } in &cluster.tables {
        html.markup("<h3>")
            .text(table)
            .element("span", "note", format!(" {capacity}"))
            .markup("</h3>");
        html.markup(
            "<table><tr><th>group<th>leader<th>load<th>read units<th>write units<th>throttled",
        )
        .markup(if cluster.shows_keys { "<th>hot keys" } else { "" });
        let loads = partitions.iter().map(|it| it.heat.work_halves());
        let most = loads.clone().max().unwrap_or(0).max(1);
        for (partition, load) in partitions.iter().zip(loads).take(ROWS_MAX) {
            let (heat, leader) =
                (&partition.heat, partition.leader.map(|at| shard_name(&cluster.nodes, at)));
            let throttled = heat.reads_throttled + heat.writes_throttled;
            let keys = heat.top_keys.iter().map(|(key, percent)| format!("{key} ({percent} %)"));
            html.markup("<tr>").element("td", "", heat.group);
            html.element("td", "", leader.as_deref().unwrap_or("none"));
            html.markup("<td><div class=bar style=\"width:")
                .text(load * 160 / most)
                .markup("px\"></div>");
            html.element("td", "", heat.read_half_units as f64 / 2.0).element(
                "td",
                "",
                heat.write_units,
            );
            html.element("td", if throttled > 0 { "warning" } else { "" }, throttled);
            if cluster.shows_keys {
                html.element("td", "key", keys.collect::<Vec<_>>().join(", "));
            }
        }
        html.markup("</table>");
        html.rest(ROWS_MAX, partitions.len(), "partitions; see forebay admin heat");
    }
    html.rest(cluster.tables.len(), cluster.table_count, "tables, the busiest ones");
}
