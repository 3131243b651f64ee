//! Turns facts into findings. Causes come before their effects, so the first finding names the node to look at.

use std::collections::BTreeMap;

use forebay_net::replication::{Cause, FileSettings};
use forebay_server::jobs::{STALLED_SECONDS, error_line};
use serde::Serialize;
use serde_json::Value;

use super::facts::{Facts, Node};
use crate::cli::generate::alerts;

/// A drive with a smaller part free is low, as in the alert `ForebayDiskLow`.
const FREE_PART_MIN: f64 = 0.1;
/// A node that has just started fulfils some alerts for a moment, which is why those wait before they fire.
const STARTING_SECONDS: f64 = 60.0;
/// Lines of the partitions without a quorum, with their summary.
const QUORUM_LINES_MAX: usize = 4;
/// The alerts whose cause `/status`, `jobs` or `admin moves` gives in more detail.
const DETAILED_ELSEWHERE: [&str; 17] = [
    "ForebayNotServing",
    "ForebayNoLeader",
    "ForebayDiskFull",
    "ForebayDriveFailed",
    "ForebayDiskHangs",
    "ForebayAtRisk",
    "ForebayStalled",
    "ForebaySlowNode",
    "ForebaySharedZone",
    "ForebayConnectionsMax",
    "ForebayNoGac",
    "ForebayUnreachableByRouters",
    "ForebayNoCluster",
    "ForebayJobStalled",
    "ForebayBackupFailing",
    "ForebayServiceRestarted",
    "ForebayClockWrong",
];

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Severity {
    Critical,
    Warning,
}

/// In the order of the screen.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Kind {
    Node,
    Link,
    Quorum,
    Clients,
    Disk,
    Redundancy,
    Clock,
    Job,
    Quota,
    Setting,
    /// A node could not be checked fully.
    Unchecked,
    #[serde(untagged)]
    Alert(&'static str),
}

#[derive(Debug, PartialEq, Eq, Serialize)]
pub(super) struct Finding {
    pub(super) severity: Severity,
    pub(super) kind: Kind,
    pub(super) text: String,
}

fn critical(kind: Kind, text: String) -> Finding {
    Finding { severity: Severity::Critical, kind, text }
}

fn warning(kind: Kind, text: String) -> Finding {
    Finding { severity: Severity::Warning, kind, text }
}

/// The worst comes first.
pub(super) fn of(facts: &Facts) -> Vec<Finding> {
    let mut all = Vec::from_iter((0..facts.nodes.len()).filter_map(|at| fault(facts, at)));
    all.extend(links(&facts.nodes));
    if !facts.quorums.is_empty() {
        let mut lines = Vec::from_iter(facts.quorums.lines());
        if lines.len() > QUORUM_LINES_MAX {
            lines.splice(QUORUM_LINES_MAX - 1.., ["  and more; `forebay admin routes` lists all"]);
        }
        all.push(critical(Kind::Quorum, lines.join("\n")));
    }
    all.extend(risk(&facts.nodes, !all.is_empty()));
    all.extend(facts.moves.warnings().into_iter().map(|text| warning(Kind::Redundancy, text)));
    for node in &facts.nodes {
        all.extend(reported_by(node));
        all.extend(measured_by(node, facts.unix_seconds));
    }
    all.extend(settings(&facts.nodes).into_iter().map(|text| warning(Kind::Setting, text)));
    if facts.is_leader_unread {
        let text = "Moves and quotas were not checked, because no leader of the system group has reported them.";
        all.push(warning(Kind::Unchecked, text.to_owned()));
    }
    let stalled = facts.jobs.jobs.iter().filter(|job| job.stalled_seconds >= STALLED_SECONDS);
    let jobs = stalled.map(|job| {
        error_line(job).unwrap_or_else(|| format!("{} {}: it is stalled", job.table, job.kind))
    });
    let jobs = jobs.chain(facts.jobs.problems.iter().cloned());
    all.extend(jobs.map(|text| warning(Kind::Job, format!("{text}. See `forebay jobs`."))));
    all.extend(facts.quotas.iter().filter_map(|it| {
        let state = match it.used_bytes.saturating_mul(100) / it.quota.bytes?.max(1) {
            _ if it.is_full => "full, so its tables refuse Puts and Updates".to_owned(),
            percent @ 90.. => format!("{percent} % full"),
            _ => return None,
        };
        let text = format!(
            "The quota {} is {state}. See or raise it with `forebay admin quota`.",
            it.quota.pattern
        );
        Some(warning(Kind::Quota, text))
    }));
    all.sort_by_key(|it| (it.severity, it.kind));
    // Several nodes report the same slow node, or the same alarm.
    let mut known = std::collections::HashSet::new();
    all.retain(|it| known.insert(it.text.clone()));
    all
}

fn rows(value: &Value) -> impl Iterator<Item = &Value> {
    value.as_array().into_iter().flatten()
}

fn text(value: &Value) -> &str {
    value.as_str().unwrap_or_default()
}

/// The outages whose cause is the node's own.
fn is_own_fault(outage: &Value) -> bool {
    ["drive_failed", "disk_hangs", "disk_full", "refused_by_peers"].contains(&text(&outage["why"]))
}

fn rejects(node: &Node, outage: &Value) -> String {
    format!("{} rejects {}: {}.", node.name, text(&outage["what"]), text(&outage["advice"]))
}

/// The one thing that is most wrong with a node.
fn fault(facts: &Facts, at: usize) -> Option<Finding> {
    let (node, name) = (&facts.nodes[at], &facts.nodes[at].name);
    let views = || facts.nodes.iter().filter_map(|it| *it.views.get(at)?);
    let stalls = views().filter_map(|it| it.stall).map(Cause::from_number);
    // A known fault of the disk sorts after an unexplained stall.
    let stall = stalls.filter(|cause| *cause != Cause::LargePackets).max();
    let state = &node.status["health"]["state"];
    let text = if let Some(outage) = rows(&node.status["refuses"]).find(|it| is_own_fault(it)) {
        rejects(node, outage)
    } else if let Some(cause) = stall {
        format!("{name} is stalled: {}. Check its drives, or drain it.", cause.words("this node"))
    } else if let Some(why) = &node.failure {
        if node.is_in_maintenance {
            return Some(warning(Kind::Node, format!("{name} is down for announced maintenance.")));
        }
        if views().any(|it| it.missed_millis == 0) {
            let text = format!(
                "{name} does not respond to this machine, but other nodes do not miss it yet: {why}."
            );
            return Some(warning(Kind::Node, text));
        }
        format!("{name} is down, or cut off: {why}.")
    } else if node.description.as_ref().is_some_and(|it| it.instance.is_stopping) {
        return Some(warning(Kind::Node, format!("{name} is stopping.")));
    } else if state.is_string() && state != "serving" {
        format!("{name} does not serve: {}. See its log.", text(&node.status["health"]["reason"]))
    } else {
        return None;
    };
    Some(critical(Kind::Node, text))
}

/// Broken links between running nodes. Both ends report a link, so the node with the most is named as their cause.
fn links(nodes: &[Node]) -> Vec<Finding> {
    let mut broken = BTreeMap::new();
    for (from, node) in nodes.iter().enumerate() {
        for (to, view) in node.views.iter().enumerate() {
            let Some(view) = view else { continue };
            let stall = view.stall.map(Cause::from_number);
            let loses_packets = stall == Some(Cause::LargePackets);
            let is_silent = view.missed_millis > 0 && stall.is_none();
            if to != from && nodes[to].failure.is_none() && (loses_packets || is_silent) {
                *broken.entry([from.min(to), from.max(to)]).or_insert(false) |= loses_packets;
            }
        }
    }
    let mut findings = Vec::new();
    while !broken.is_empty() {
        let count = |at: &usize| broken.keys().filter(|ends| ends.contains(at)).count();
        let worst = (0..nodes.len()).rev().max_by_key(count).expect("a link has nodes");
        let own = Vec::from_iter(broken.extract_if(.., |ends, _| ends.contains(&worst)));
        let others = match own[..] {
            [([a, b], _)] => nodes[a + b - worst].name.clone(),
            _ => format!("{} other nodes", own.len()),
        };
        let name = &nodes[worst].name;
        let text = match own.iter().any(|(_, loses_packets)| *loses_packets) {
            true => {
                format!("{name} loses large packets to or from {others}. Check the network's MTU.")
            }
            false => {
                format!("{name} runs, but is cut off from {others}. Check the network and its log.")
            }
        };
        findings.push(critical(Kind::Link, text));
    }
    findings
}

/// One line for all groups at risk. It quotes a leader's first reason, unless an earlier finding explains them.
fn risk(nodes: &[Node], is_explained: bool) -> Option<Finding> {
    let reason = nodes.iter().find_map(|it| it.status["health"]["at_risk"].as_str())?;
    let reason = match is_explained {
        true => String::new(),
        false => format!(" ({})", reason.split("; ").next()?),
    };
    let text = format!(
        "Some groups have fewer than three current replicas{reason}. `forebay admin groups` shows their progress."
    );
    Some(warning(Kind::Redundancy, text))
}

/// The files that differ from the cluster settings, or from each other while the cluster has none.
fn settings(nodes: &[Node]) -> Vec<String> {
    let described = || nodes.iter().filter_map(|it| Some((&it.name, it.description.as_ref()?)));
    let lists = described().filter_map(|(_, it)| it.topology.as_ref());
    let files = described().map(|(name, it)| (name.clone(), it.instance.file.clone()));
    match lists.map(|list| &list.settings).max().filter(|it| !it.is_empty()) {
        Some(cluster) => files
            .filter_map(|(name, file)| Some(format!("{name} {}.", file.difference(cluster)?)))
            .collect(),
        None => {
            let problem = FileSettings::first_values(&Vec::from_iter(files)).err();
            Vec::from_iter(problem.map(|it| format!("Each node follows its own file, and {it}")))
        }
    }
}

/// What a node's `/status` reports beside its own fault.
fn reported_by(node: &Node) -> Vec<Finding> {
    let (name, status, mut all) = (&node.name, &node.status, Vec::new());
    if let Some(why) = &node.http_failure {
        let text = format!(
            "{name} was not checked for alerts, because its HTTP port was not read ({why})."
        );
        all.push(warning(Kind::Unchecked, text));
    }
    // The partitions without a quorum are listed once for the cluster.
    let outages =
        rows(&status["refuses"]).filter(|it| !is_own_fault(it) && it["why"] != "no_quorum");
    all.extend(outages.map(|outage| warning(Kind::Node, rejects(node, outage))));
    let slow = rows(&status["unhealthy"]).filter(|it| it["condition"] == "slow");
    all.extend(slow.map(|it| {
        let advice = "is far slower than the others. Check its drives, or drain it.";
        warning(Kind::Node, format!("{} {advice}", text(&it["node"])))
    }));
    for alarm in rows(&status["roles"]).flat_map(|role| rows(&role["alarms"])) {
        let message = text(&alarm["message"]);
        let advice = "This alarm can outlast its cause by a minute. See `forebay availability`.";
        all.push(critical(Kind::Clients, format!("{message}. {advice}")));
    }
    let clocks = rows(&status["clock_problems"]);
    all.extend(clocks.map(|it| warning(Kind::Clock, format!("{name}: {}.", text(it)))));
    let damage = rows(&status["shards"]).map(|shard| &shard["damage"]);
    if damage.flat_map(|it| [&it["members"], &it["members_lost"]]).any(|it| it.as_u64() > Some(0)) {
        let advice = "A cluster repairs it; a standalone node needs `forebay recover`";
        all.push(warning(
            Kind::Disk,
            format!("{name} has corrupt data. Check its drives. {advice}."),
        ));
    }
    all
}

/// The alerts that a node's metrics fulfil now.
fn measured_by(node: &Node, unix_seconds: u64) -> Vec<Finding> {
    let samples = node.metrics.lines().filter(|line| !line.starts_with('#')).filter_map(|line| {
        let (series, value) = line.rsplit_once(' ')?;
        Some((series.split('{').next()?, value.parse::<f64>().ok()?))
    });
    let mut metrics = BTreeMap::<&str, Vec<f64>>::new();
    samples.for_each(|(name, value)| metrics.entry(name).or_default().push(value));
    let values = |name: &str| metrics.get(name).cloned().unwrap_or_default();
    let firing = alerts::firing(&values, unix_seconds);
    let is_starting =
        node.status["uptime_seconds"].as_f64().is_some_and(|it| it < STARTING_SECONDS);
    let firing = firing.filter(|alert| {
        !DETAILED_ELSEWHERE.contains(&alert.name) && (alert.lasts == "0m" || !is_starting)
    });
    let mut all = Vec::from_iter(firing.map(|alert| {
        let with_severity = if alert.is_urgent { critical } else { warning };
        with_severity(Kind::Alert(alert.name), format!("{} {}", node.name, alert.words))
    }));
    let [free, size] =
        ["available", "size"].map(|it| values(&format!("forebay_shard_disk_{it}_bytes")));
    let parts =
        free.iter().zip(size).filter(|(free, _)| **free > 0.0).map(|(free, size)| free / size);
    if let Some(part) = parts.reduce(f64::min).filter(|part| *part < FREE_PART_MIN) {
        let advice = "Delete items, or add disk space or nodes.";
        let text = format!("{} has a drive with {:.0} % free. {advice}", node.name, 100.0 * part);
        all.push(warning(Kind::Disk, text));
    }
    all
}
