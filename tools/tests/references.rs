//! Generates the manual's references from the binary's own output, and fails if a page differs.
//!
//! `FOREBAY_UPDATE_PAGES=1` rewrites the pages instead.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::Path;

use crate::monitoring::{all_metrics, generated};
use crate::support::process::{code, forebay, stderr, stdout};
use crate::support::scratch;

const UPDATE: &str =
    "FOREBAY_UPDATE_PAGES=1 cargo test -p forebay-tools --test end_to_end references::";

#[test]
fn the_page_of_commands_is_current() {
    let mut page =
        "# Commands\n\nThis is the output of `-h` for every `forebay` command.\n".to_owned();
    describe_command(&[], &mut page);
    assert!(page.contains("## forebay admin keys create\n"), "subcommands are missing");
    assert_current("commands.md", &page);
}

#[test]
fn the_page_of_settings_is_current() {
    let mut page = "# Configuration\n\n\
        `forebay node --config FILE` reads a TOML file. These are the samples of `forebay node \
        --print-sample-config [ROLE]`. A value is the key's default, unless it is an example (a path, a URL, an id, \
        the `peer` address) or its description names another default. [Sizing](../operate/sizing.md#what-auto-means) \
        explains `\"auto\"`. A role or feature is off unless the file has its section.\n\n## Node\n"
        .to_owned();
    page += &describe_settings(&output(&["node", "--print-sample-config"]));
    for (role, title) in [("router", "router"), ("memds", "MemDS server"), ("gac", "GAC server")] {
        let sample = output(&["node", "--print-sample-config", role]);
        page += &format!("\n## Separate {title}\n\n```toml\n{sample}```\n");
    }
    assert_current("configuration.md", &page);
}

#[test]
fn the_page_of_metrics_is_current() {
    let Some(dir) = scratch() else { return };
    let mut page = "# Metrics and alerts\n\n\
        Servers have these metrics at `/metrics` on their [HTTP port](../operate/monitor.md), and the \
        [alerts](#alerts) use them. Most metrics of a shard also have the label `shard`, and those of a router \
        `thread`. [Triggers](../guides/triggers.md) have their own metrics.\n"
        .to_owned();
    page += &describe_metrics(&all_metrics(dir.path()));
    page += &describe_alerts(&generated(&["alerts"]));
    assert_current("metrics.md", &page);
}

fn assert_current(name: &str, page: &str) {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("docs/reference").join(name);
    let page = format!("<!-- Generated; do not edit. {UPDATE} -->\n{page}");
    if std::env::var_os("FOREBAY_UPDATE_PAGES").is_some() {
        return fs::write(path, page).unwrap();
    }
    let stored = fs::read_to_string(path).unwrap();
    let difference = stored.lines().zip(page.lines()).find(|(old, new)| old != new);
    assert!(stored == page, "{name} is outdated; run `{UPDATE}`\n{difference:#?}");
}

fn output(arguments: &[&str]) -> String {
    let output = forebay(arguments);
    assert_eq!(code(&output), 0, "{}", stderr(&output));
    stdout(&output)
}

fn describe_command(words: &[&str], page: &mut String) {
    let help = output(&[words, &["-h"]].concat());
    // Only test builds have `--plant`, and the global options are listed once.
    let is_omitted = |line: &str| {
        let is_global = line.starts_with("-h, --help") || line.starts_with("--expect-cluster ");
        line.starts_with("--plant ") || (is_global && !words.is_empty())
    };
    // Beside long options, a description has a line of its own.
    let omitted = help.lines().scan(false, |is_described_next, line| {
        let is_option = is_omitted(line.trim_start());
        let is_bare = !line.trim().contains("  ");
        Some(std::mem::replace(is_described_next, is_option && is_bare) || is_option)
    });
    let lines: Vec<_> =
        help.lines().zip(omitted).filter(|it| !it.1).map(|it| it.0.trim_end()).collect();
    let text = (lines.join("\n") + "\n\n").replace("Options:\n\n", "");
    let title = [&["forebay"], words].concat().join(" ");
    *page += &format!("\n## {title}\n\n```text\n{}\n```\n", text.trim_end());
    let listed = help.lines().skip_while(|line| *line != "Commands:").skip(1);
    // A heading is indented less than its commands.
    let entries = listed.take_while(|line| !line.is_empty()).filter(|line| line.starts_with("  "));
    for name in entries.filter_map(|line| line.split_whitespace().next()) {
        if name != "help" {
            describe_command(&[words, &[name]].concat(), page);
        }
    }
}

/// Makes a table of each section. A comment describes the section or the keys that follow it.
fn describe_settings(sample: &str) -> String {
    const HEAD: &str = "\n| setting | description |\n|---|---|\n";
    let is_key = |line: &&str| line.split(' ').nth(1) == Some("=");
    let mut lines = sample.lines().map(|line| line.trim_start_matches("# ")).peekable();
    let (mut text, mut comment) = (HEAD.to_owned(), Vec::new());
    while let Some(line) = lines.next() {
        if line.starts_with('[') && !line.contains(' ') {
            text += &format!("\n### `{line}`\n\n{}\n{HEAD}", comment.join(" "));
        } else if is_key(&line) {
            text += &format!("| `{line}`");
            while let Some(key) = lines.next_if(is_key) {
                text += &format!("<br>`{key}`");
            }
            text += &format!(" | {} |\n", comment.join(" ").replace('$', "\\$"));
        } else if !line.is_empty() {
            comment.push(line);
            continue;
        }
        comment.clear();
    }
    text
}

/// Makes a table for each component, in the order of the scrape, because some descriptions refer to the previous one.
fn describe_metrics(scraped: &str) -> String {
    let (mut seen, mut components) = (BTreeSet::new(), BTreeMap::<&str, String>::new());
    for family in scraped.split("# HELP ").skip(1) {
        let mut lines = family.lines();
        let (name, help) = lines.next().unwrap().split_once(' ').unwrap();
        let kind = lines.next().unwrap().rsplit(' ').next().unwrap();
        if !seen.insert(name) {
            continue;
        }
        let suffix = match kind {
            "counter" => "_total",
            "info" => "_info",
            _ => "",
        };
        let labels = labels(name, lines.find(|line| line.starts_with(name)));
        *components.entry(name.split('_').nth(1).unwrap()).or_default() +=
            &format!("| `{name}{suffix}` | {kind} | {labels} | {help} |\n");
    }
    let mut text = String::new();
    for (component, rows) in components {
        text += &format!(
            "\n## `{component}`\n\n| metric | type | labels | meaning |\n|---|---|---|---|\n{rows}"
        );
    }
    text
}

/// A scrape shows a family's labels only in its samples, so those that may have none yet are listed here.
fn labels(name: &str, sample: Option<&str>) -> String {
    let listed = match name.trim_start_matches("forebay_") {
        "canary_alarm" => Some("view, zone, endpoint, table"),
        "canary_requests" => Some("zone, endpoint, operation, outcome"),
        "canary_retried" => Some("zone, endpoint"),
        "canary_probed_unix_seconds" => Some("zone"),
        "canary_application_requests" | "shard_table_requests" => Some("table, operation, outcome"),
        name if name.starts_with("shard_table_") => Some("table, part"),
        "indexer_lag_milliseconds" | "indexer_backlog_bytes" => Some("table"),
        "indexer_delivered_changes" | "indexer_expired_items" => Some("table"),
        "indexer_region_certificate_ends_unix_seconds" => Some("region"),
        "indexer_backfill_percent" | "indexer_differences" | "indexer_verified_unix_seconds" => {
            Some("table, index")
        }
        name if name.starts_with("indexer_region_") => Some("table, region"),
        "tls_client_certificate_ends_unix_seconds" => Some("name"),
        "tls_unrestricted_certificate_idle_seconds" => Some("name"),
        _ => None,
    };
    if let Some(listed) = listed {
        return listed.to_owned();
    }
    let sample = sample.unwrap_or_else(|| panic!("{name} has no sample: list its labels here"));
    let pairs = sample.split(['{', ',']).filter_map(|pair| pair.split_once("=\""));
    let names =
        pairs.map(|(name, _)| name).filter(|name| !["shard", "thread", "le"].contains(name));
    names.collect::<Vec<_>>().join(", ")
}

fn describe_alerts(rules: &str) -> String {
    let mut text = "\n## Alerts\n\n`forebay generate alerts` writes these rules.\n".to_owned();
    for rule in rules.split("- alert: ").skip(1) {
        let field = |key| rule.lines().find_map(|line| line.trim().strip_prefix(key)).unwrap();
        let quoted = |key| serde_json::from_str::<String>(field(key)).unwrap();
        let mut summary = quoted("summary: ")
            .replace("{{ $labels.instance }}", "A server")
            .replace("{{ $labels.view }}", "clients or servers");
        while let Some((before, optional)) = summary.split_once("{{ with ") {
            summary = format!("{before}{}", optional.split_once("{{ end }}").unwrap().1);
        }
        text += &format!(
            "\n### {}\n\n{summary}\n\n```text\nseverity: {}, for: {}\n{}\n```\n",
            rule.lines().next().unwrap(),
            field("severity: "),
            field("for: "),
            quoted("expr: "),
        );
    }
    text
}
