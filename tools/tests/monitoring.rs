//! What `forebay generate` writes for Prometheus and Grafana, against real ones: a node's metrics, promtool, and
//! a Prometheus that scrapes the node. Debian's package prometheus has both programs.

use std::collections::BTreeSet;
use std::fs;
use std::net::SocketAddr;
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use forebay_launcher::Process;

use crate::support::nodes::{make_certificates, tls_section, wait_for};
use crate::support::process::{
    Node, code, command, forebay, free_addresses, smallest_config, stderr, stdout,
};
use crate::support::{http, scratch, skip, text};

pub(crate) fn generated(what: &[&str]) -> String {
    let output = forebay(&[&["generate"], what].concat());
    assert_eq!(code(&output), 0, "{}", stderr(&output));
    stdout(&output)
}

/// Whether Debian's package is installed.
fn has(program: &str) -> bool {
    let found = Command::new(program).arg("--version").output().is_ok();
    if !found {
        skip(format!("no {program}; Debian: prometheus"));
    }
    found
}

/// Every name of a metric in a text.
fn names(text: &str) -> BTreeSet<String> {
    let is_part = |c: char| c.is_ascii_alphanumeric() || c == '_';
    let words = text.split(|c| !is_part(c)).filter(|word| word.starts_with("forebay_"));
    words.map(str::to_owned).collect()
}

/// The dashboard's queries, for all jobs and instances.
fn queries() -> Vec<String> {
    let dashboard: serde_json::Value = serde_json::from_str(&generated(&["dashboard"])).unwrap();
    let panels = dashboard["panels"].as_array().unwrap();
    let targets = panels.iter().flat_map(|panel| panel["targets"].as_array().unwrap());
    let queries = targets.map(|target| {
        let text = target["expr"].as_str().unwrap();
        text.replace("$__rate_interval", "1m").replace("$job", ".*").replace("$instance", ".*")
    });
    queries.collect()
}

/// A node with TLS and all roles, because then it has all metrics, that has answered a request.
fn node(dir: &Path) -> Node {
    let (file, certificates) = (dir.join("forebay.toml"), dir.join("certificates"));
    make_certificates(&certificates, &["a"]);
    smallest_config(&file, &dir.join("data"), 1);
    let sections = tls_section(&certificates, "a")
        + "[router]\n[memds]\n[gac]\n[canary]\n[dynamodb]\nlisten = \"127.0.0.1:0\"\n";
    let archive = format!("[archive]\nurl = {:?}\n", dir.join("archive"));
    fs::write(&file, fs::read_to_string(&file).unwrap() + &sections + &archive).unwrap();
    let node = Node::configured(&file);
    wait_for("archiving", || node.said().contains("archiving to"));
    let mut tables = command();
    tables.args(["tables", "--node", &node.native().to_string(), "--certificates"]);
    let output = tables.arg(certificates).output().unwrap();
    assert_eq!(code(&output), 0, "{}", stderr(&output));
    wait_for("probed", || {
        let metrics = http::get(node.http(), "/metrics").body;
        let names = ["router_table_requests_total", "router_dynamodb_duration_seconds_bucket"];
        names.iter().all(|name| metrics.contains(name))
    });
    node
}

/// The metrics of a node whose indexer runs, which it does only once a table has features.
fn metrics_with_indexer(data: &Path) -> String {
    let mut dev = command();
    dev.arg("dev").arg("--data").arg(data).args(["--nodes", "1", "--memory", "64MiB"]);
    dev.args(["--native", "127.0.0.1:0", "--http", "127.0.0.1:0", "--dynamodb", "127.0.0.1:0"]);
    dev.stdout(Stdio::piped()).stderr(Stdio::piped());
    let node = Node::spawn(dev);
    let at = node.value("dynamodb").trim_start_matches("http://").parse().unwrap();
    let table = serde_json::json!({
        "TableName": "shop",
        "KeySchema": [{"AttributeName": "id", "KeyType": "HASH"}],
        "AttributeDefinitions": [{"AttributeName": "id", "AttributeType": "S"}],
        "BillingMode": "PAY_PER_REQUEST",
        "StreamSpecification": {"StreamEnabled": true, "StreamViewType": "KEYS_ONLY"},
    });
    let metrics = || http::get(node.http(), "/metrics").body;
    assert!(!metrics().contains("forebay_indexer"));
    wait_for("created", || http::dynamodb(at, "CreateTable", &table).is_some());
    wait_for("indexing", || metrics().contains("forebay_indexer_lag_milliseconds{table=\"shop\"}"));
    let text = metrics();
    node.stop();
    text
}

/// Scrapes of two nodes, which together have every family of metrics.
pub(crate) fn all_metrics(dir: &Path) -> String {
    let node = node(dir);
    let of_indexer = metrics_with_indexer(&dir.join("indexed"));
    let text = http::get(node.http(), "/metrics").body + &of_indexer;
    node.stop();
    text
}

#[test]
fn every_metric_that_is_asked_for_is_there() {
    let Some(dir) = scratch() else { return };
    let there = names(&all_metrics(dir.path()));
    let mut asked = names(&(queries().join("\n") + &generated(&["alerts"])));
    // tools/sdk/test_trigger.py checks these.
    asked.retain(|name| !name.starts_with("forebay_trigger_"));
    // The job's rules are in a file of this name.
    assert!(asked.len() > 30, "{asked:?}");
    // A family without values, such as that of applications' reports, appears only by its name without `_total`.
    let is_empty_family = |name: &String| there.contains(name.trim_end_matches("_total"));
    let missing: Vec<_> = asked.difference(&there).filter(|name| !is_empty_family(name)).collect();
    assert!(missing.is_empty(), "{missing:?}");
}

/// For each alert a series that calls somebody after its time, and not before it rises.
const CASES: &[(&str, &str, &str)] = &[
    ("ForebayClientsFail", "forebay_canary_alarm{zone=\"1\"}", "0x30 1x30"),
    (
        "ForebayFastBurn",
        "forebay_canary_requests_total{zone=\"1\",outcome=\"failed\"}",
        "0x30 0+10x30",
    ),
    (
        "ForebaySlowBurn",
        "forebay_canary_requests_total{zone=\"1\",outcome=\"failed\"}",
        "0x30 0+1x90",
    ),
    ("ForebayCanarySilent", "forebay_canary_probed_unix_seconds{zone=\"1\"}", "0+60x30 _x30"),
    ("ForebayDown", "up{job=\"forebay\",instance=\"a\"}", "1x30 0x30"),
    ("ForebayNotServing", "forebay_shard_serving{instance=\"a\"}", "1x30 0x30"),
    ("ForebayNoLeader", "forebay_shard_groups_leaderless{instance=\"a\"}", "0x30 2x30"),
    (
        "ForebayDiskFull",
        "forebay_shard_puts_refused_since_boottime_nanoseconds{instance=\"a\"}",
        "0x30 9x30",
    ),
    ("ForebayDiskLow", "forebay_shard_disk_available_bytes{instance=\"a\"}", "0x10 110x19 90x30"),
    ("ForebayDiskFilling", "forebay_shard_disk_available_bytes{instance=\"a\"}", "400x30 400-1x90"),
    (
        "ForebayDriveFailed",
        "forebay_shard_drive_failed_since_boottime_nanoseconds{instance=\"a\"}",
        "0x30 9x30",
    ),
    (
        "ForebayDiskHangs",
        "forebay_shard_disk_hung_since_boottime_nanoseconds{instance=\"a\"}",
        "0x30 9x30",
    ),
    ("ForebayAtRisk", "forebay_shard_groups_at_risk{instance=\"a\"}", "0x30 3x30"),
    ("ForebayStalled", "forebay_shard_shards_stalled{instance=\"a\"}", "0x30 1x30"),
    ("ForebaySlowNode", "forebay_shard_shards_slow{instance=\"a\"}", "0x30 1x30"),
    ("ForebaySharedZone", "forebay_shard_groups_in_one_zone{instance=\"a\"}", "0x30 3x30"),
    (
        "ForebayConnectionsMax",
        "forebay_shard_connections_refused_since_boottime_nanoseconds{instance=\"a\"}",
        "0x30 9x30",
    ),
    (
        "ForebayNoGac",
        "forebay_shard_gac_lost_since_boottime_nanoseconds{instance=\"a\"}",
        "0x30 9x30",
    ),
    (
        "ForebayUnreachableByRouters",
        "forebay_shard_unreachable_since_boottime_nanoseconds{instance=\"a\"}",
        "0x30 9x30",
    ),
    ("ForebayOverloaded", "forebay_shard_writes_shed_total{instance=\"a\"}", "0x30 0+100x30"),
    (
        "ForebayWritesWait",
        "forebay_shard_writes_stalled_nanoseconds_total{instance=\"a\"}",
        "0x30 0+300000000000x30",
    ),
    ("ForebayReplicasDiffer", "forebay_shard_groups_undecided{instance=\"a\"}", "0x30 1x30"),
    ("ForebayMemberStopped", "forebay_shard_members_contradicted{instance=\"a\"}", "0x30 1x30"),
    ("ForebayDamage", "forebay_shard_damage_pages_found_total{instance=\"a\"}", "0x30 1x30"),
    ("ForebayHeldBack", "forebay_shard_members_held_back{instance=\"a\"}", "0x30 1x30"),
    (
        "ForebayNoCluster",
        "forebay_shard_clusterless_since_boottime_nanoseconds{instance=\"a\"}",
        "0x30 9x90",
    ),
    ("ForebayRouterWithoutMemds", "forebay_router_memds_complete{instance=\"a\"}", "2x30 0x30"),
    ("ForebayRouterOneMemds", "forebay_router_memds_complete{instance=\"a\"}", "2x30 1x30"),
    ("ForebayMemdsIncomplete", "forebay_memds_complete{instance=\"a\"}", "1x30 0x30"),
    ("ForebayGacIncomplete", "forebay_gac_complete{instance=\"a\"}", "1x30 0x30"),
    (
        "ForebayAccessKeysStale",
        "forebay_router_access_keys_age_seconds{instance=\"a\"}",
        "0x30 60x30",
    ),
    ("ForebayArchiveFailing", "forebay_archive_problems{instance=\"a\"}", "0x30 1x30"),
    ("ForebayArchiveLag", "forebay_archive_lag_seconds{instance=\"a\"}", "12x30 60+60x30"),
    (
        "ForebayArchiveBacklog",
        "forebay_archive_backlog_budget_percent{instance=\"a\"}",
        "1x30 2+2x30",
    ),
    ("ForebayArchiveGap", "forebay_archive_gaps_total{instance=\"a\"}", "0x30 1x30"),
    ("ForebayArchiveMismatch", "forebay_archive_mismatches{instance=\"a\"}", "0x30 1x30"),
    (
        "ForebayArchiveUnverified",
        "forebay_archive_verification_overdue_seconds{instance=\"a\"}",
        "0x30 90000x30",
    ),
    ("ForebayBackupFailing", "forebay_archive_backup_problems{instance=\"a\"}", "0x30 1x30"),
    ("ForebayArchivePinned", "forebay_archive_pin_age_seconds{instance=\"a\"}", "0x30 180000x30"),
    ("ForebayArchiveCorrupt", "forebay_archive_corrupt_objects{instance=\"a\"}", "0x30 1x30"),
    ("ForebayJobStalled", "forebay_shard_job_stalled_seconds{instance=\"a\"}", "5x30 700x30"),
    ("ForebayServiceRestarted", "forebay_shard_services_restarted{instance=\"a\"}", "0x30 1x30"),
    ("ForebayIndexerFailing", "forebay_indexer_problems{instance=\"a\"}", "0x30 1x30"),
    ("ForebayIndexLag", "forebay_indexer_lag_milliseconds{instance=\"a\"}", "5x30 60000x30"),
    ("ForebayTriggerStuck", "forebay_trigger_stuck_lanes{instance=\"a\"}", "0x30 1x30"),
    ("ForebayTriggerLag", "forebay_trigger_lag_seconds{instance=\"a\"}", "1x30 600x30"),
    (
        "ForebayClockWrong",
        "forebay_shard_clock_error_nanoseconds{instance=\"a\"}",
        "0x30 5000000000x30",
    ),
    (
        "ForebayClockJumped",
        "forebay_shard_clock_jump_nanoseconds{instance=\"a\"}",
        "0x30 5000000000x30",
    ),
    (
        "ForebayTimestampsAhead",
        "forebay_shard_timestamps_ahead_nanoseconds{instance=\"a\"}",
        "0x30 5000000000x30",
    ),
    (
        "ForebayOldLock",
        "forebay_shard_transaction_oldest_lock_nanoseconds{instance=\"a\"}",
        "1200000000x30 60000000000x30",
    ),
    ("ForebayIndexDiffers", "forebay_indexer_differences{instance=\"a\"}", "0x30 1x30"),
    (
        "ForebayRegionLag",
        "forebay_indexer_region_lag_milliseconds{instance=\"a\"}",
        "60x30 60000x30",
    ),
    ("ForebayRegionUnreachable", "forebay_indexer_region_problems{instance=\"a\"}", "0x30 1x30"),
    ("ForebayRegionDiffers", "forebay_indexer_region_differences{instance=\"a\"}", "0x30 1x30"),
    (
        "ForebayHttpsCertificateEnds",
        "forebay_router_https_certificate_ends_unix_seconds{instance=\"a\"}",
        "9000000x30 1000x90",
    ),
    (
        "ForebayAuthorityEnds",
        "forebay_tls_authority_ends_unix_seconds{instance=\"a\"}",
        "9000000x30 1000x90",
    ),
    (
        "ForebayClientCertificateEnds",
        "forebay_tls_client_certificate_ends_unix_seconds{instance=\"a\"}",
        "9000000x30 1000x90",
    ),
    (
        "ForebayUnrestrictedCertificate",
        "forebay_tls_unrestricted_certificate_idle_seconds{instance=\"a\",name=\"client.client\"}",
        "9000x30 0x90",
    ),
    (
        "ForebayRegionCertificateEnds",
        "forebay_indexer_region_certificate_ends_unix_seconds{instance=\"a\"}",
        "9000000x30 1000x90",
    ),
    (
        "ForebayCertificateEnds",
        "forebay_tls_certificate_ends_unix_seconds{instance=\"a\"}",
        "9000000x30 1000x90",
    ),
];

#[test]
#[cfg_attr(quick, ignore = "slow")]
fn each_alert_calls_when_it_should_and_not_before() {
    let Some(dir) = scratch() else { return };
    let rules = generated(&["alerts"]);
    let named = rules.lines().filter_map(|line| line.trim().strip_prefix("- alert: "));
    assert_eq!(
        named.collect::<Vec<_>>(),
        CASES.iter().map(|(name, _, _)| *name).collect::<Vec<_>>(),
        "an alert without a test"
    );
    if !has("promtool") {
        return;
    }
    // promtool evaluates every rule in every case, so each case gets only its own rule.
    let (head, alerts) = rules.split_once("      - alert: ").unwrap();
    for (&(name, series, values), alert) in CASES.iter().zip(alerts.split("      - alert: ")) {
        fs::write(dir.path().join("rules.yml"), format!("{head}      - alert: {alert}")).unwrap();
        let mut tests = "rule_files: [rules.yml]\nevaluation_interval: 1m\ntests:\n".to_owned();
        // Some alerts combine two series.
        let beside = match name {
            "ForebayDamage" => {
                "\n      - series: 'forebay_shard_damage_log_ranges_total{instance=\"a\"}'\n        values: '0x60'"
            }
            "ForebayFastBurn" | "ForebaySlowBurn" => {
                "\n      - series: 'forebay_canary_requests_total{zone=\"1\",outcome=\"served\"}'\n        values: '0+1000x120'"
            }
            "ForebayDiskLow" | "ForebayDiskFilling" => {
                "\n      - series: 'forebay_shard_disk_size_bytes{instance=\"a\"}'\n        values: '1000x120'"
            }
            "ForebayRouterOneMemds" => {
                "\n      - series: 'forebay_router_memds_wanted{instance=\"a\"}'\n        values: '2x60'"
            }
            _ => "",
        };
        let called = format!("count(ALERTS{{alertname=\"{name}\",alertstate=\"firing\"}})");
        tests += &format!(
            "  - interval: 1m\n    input_series:\n      - series: '{series}'\n        values: '{values}'{beside}\n    \
             promql_expr_test:\n      - expr: '{called}'\n        eval_time: 29m\n        exp_samples: []\n      \
             - expr: '{called}'\n        eval_time: {}m\n        exp_samples: [{{labels: '{{}}', value: 1}}]\n",
            if values.ends_with("x90") { 110 } else { 50 }
        );
        promtool_test(dir.path(), &tests);
    }
}

#[test]
fn corruption_found_at_a_start_alerts_for_an_hour() {
    let Some(dir) = scratch() else { return };
    if !has("promtool") {
        return;
    }
    fs::write(dir.path().join("rules.yml"), generated(&["alerts"])).unwrap();
    let mut tests = "rule_files: [rules.yml]\nevaluation_interval: 1m\ntests:\n".to_owned();
    // The process starts again at minute 100: after a long outage, and at once with the same count as before.
    for (ranges, pages, requests) in [
        ("0x9 _x90 1x100", "0x9 _x90 0x100", "1+1x9 _x90 1+1x100"),
        ("1x200", "0x200", "1+1x99 1+1x100"),
    ] {
        tests += "  - interval: 1m\n    input_series:\n";
        for (name, values) in [
            ("shard_damage_log_ranges", ranges),
            ("shard_damage_pages_found", pages),
            ("control_requests", requests),
        ] {
            tests += &format!(
                "      - series: 'forebay_{name}_total{{instance=\"a\"}}'\n        values: '{values}'\n"
            );
        }
        tests += "    promql_expr_test:\n";
        for (minute, samples) in [(90, ""), (105, "{labels: '{}', value: 1}"), (170, "")] {
            tests += &format!(
                "      - expr: 'count(ALERTS{{alertname=\"ForebayDamage\"}})'\n        eval_time: {minute}m\n        \
                 exp_samples: [{samples}]\n"
            );
        }
    }
    promtool_test(dir.path(), &tests);
}

#[test]
fn a_table_burns_its_budget_by_failures_and_not_by_throttles() {
    let Some(dir) = scratch() else { return };
    if !has("promtool") {
        return;
    }
    fs::write(dir.path().join("rules.yml"), generated(&["alerts"])).unwrap();
    let mut tests = "rule_files: [rules.yml]\nevaluation_interval: 1m\ntests:\n".to_owned();
    for metric in ["router_table", "canary_application"] {
        tests += "  - interval: 1m\n    input_series:\n";
        // One table fails 1 % for an hour, one fails 0.005 %, and one is throttled.
        for (table, outcome, values) in [
            ("shop", "served", "0+99000x120"),
            ("shop", "failed", "0+1000x60 60000x60"),
            ("logs", "served", "0+100000x120"),
            ("logs", "failed", "0+5x120"),
            ("logs", "throttled", "0+100000x120"),
        ] {
            tests += &format!(
                "      - series: 'forebay_{metric}_requests_total{{table=\"{table}\",outcome=\"{outcome}\"}}'\n        \
                 values: '{values}'\n"
            );
        }
        tests += "    alert_rule_test:\n      - eval_time: 30m\n        alertname: ForebayFastBurn\n        exp_alerts:\n          \
                  - exp_labels: {severity: critical, table: shop}\n            exp_annotations:\n              \
                  summary: Failures of table shop have used 2 % of the month's error budget in an hour. \
                  `forebay availability` shows the cause.\n      \
                  - {eval_time: 70m, alertname: ForebayFastBurn, exp_alerts: []}\n";
    }
    promtool_test(dir.path(), &tests);
}

fn promtool_test(dir: &Path, tests: &str) {
    let path = dir.join("tests.yml");
    fs::write(&path, tests).unwrap();
    let output = Command::new("promtool").args(["test", "rules"]).arg(&path).output().unwrap();
    assert!(output.status.success(), "{}{}", stdout(&output), stderr(&output));
}

/// A Prometheus, killed with its test.
struct Prometheus {
    process: Process,
    at: SocketAddr,
}

impl Prometheus {
    fn start(dir: &Path, config: &Path) -> Prometheus {
        let at = free_addresses(1)[0];
        let mut command = Command::new("prometheus");
        command.arg(format!("--config.file={}", text(config)));
        command.arg(format!("--storage.tsdb.path={}", text(&dir.join("tsdb"))));
        command.arg(format!("--web.listen-address={at}"));
        let log = dir.join("prometheus.log");
        let process = Process::start_logged("Prometheus", &mut command, &log, false).unwrap();
        Prometheus { process, at }
    }

    /// How many lines the query gives; an error as text.
    fn ask(&self, query: &str) -> Result<usize, String> {
        let encoded: String = query.bytes().map(|byte| format!("%{byte:02X}")).collect();
        let answer = http::try_get(self.at, &format!("/api/v1/query?query={encoded}"));
        let answer = answer.ok_or("no answer")?;
        let value: serde_json::Value =
            serde_json::from_str(&answer.body).map_err(|_| answer.body.clone())?;
        match value["data"]["result"].as_array() {
            Some(lines) if value["status"] == "success" => Ok(lines.len()),
            _ => Err(answer.body.clone()),
        }
    }
}

#[test]
fn a_prometheus_scrapes_a_node_and_answers_every_query_of_the_dashboard() {
    let Some(dir) = scratch() else { return };
    if !has("prometheus") {
        return;
    }
    let node = node(dir.path());
    let config = generated(&["prometheus", &node.http().to_string()]).replace("15s", "1s");
    let path = dir.path().join("prometheus.yml");
    fs::write(&path, config).unwrap();
    fs::write(dir.path().join("forebay-alerts.yml"), generated(&["alerts"])).unwrap();
    let prometheus = Prometheus::start(dir.path(), &path);
    let log = || prometheus.process.said();
    let deadline = Instant::now() + Duration::from_secs(60);
    // Rates take two scrapes.
    while prometheus.ask("rate(forebay_shard_received_bytes_total[1m])") != Ok(1) {
        assert!(Instant::now() < deadline, "nothing was scraped: {}", log());
        std::thread::sleep(Duration::from_millis(100));
    }
    for query in queries() {
        let lines = prometheus.ask(&query).unwrap_or_else(|error| panic!("{query}: {error}"));
        // Those that compare may have nothing to show.
        assert!(lines > 0 || query.ends_with("> 0"), "{query} shows nothing");
    }
    drop(prometheus);
    node.stop();
}
