//! A Grafana dashboard. Each panel's description is the help text of its metric.

use serde_json::{Value, json};

use super::metrics::query;

/// The label filter for the dashboard's variables.
const CHOSEN: &str = "job=~\"$job\",instance=~\"$instance\"";

/// Columns of Grafana's grid.
const GRID: usize = 24;

/// What a line is called, and its query.
type Line = (&'static str, &'static str);

struct Panel {
    title: &'static str,
    unit: &'static str,
    lines: &'static [Line],
}

/// How many of the single numbers at the top are plain counts. For the others, 0 is healthy.
const COUNTED: usize = 2;
const NUMBERS: [Line; 6] = [
    ("Servers up", "sum(up@)"),
    ("Shards serving", "sum(forebay_shard_serving@)"),
    ("Groups without a leader", "max(<groups_leaderless>@)"),
    ("Groups at risk", "sum(<groups_at_risk>@)"),
    (
        "Shards with a full disk",
        "count(<puts_refused_since_boottime_nanoseconds>@ > 0) or vector(0)",
    ),
    ("Corrupt replicas", "sum(<damage_members>@) + sum(<damage_members_lost>@)"),
];

const PANELS: &[Panel] = &[
    Panel {
        title: "Availability as canaries see it",
        unit: "percentunit",
        lines: &[(
            "zone {{zone}}, {{operation}}",
            "sum by (zone, operation) (rate(forebay_canary_requests_total@{outcome=\"served\"}[5m])) / \
             sum by (zone, operation) (rate(forebay_canary_requests_total@{outcome=~\"served|failed\"}[5m]))",
        )],
    },
    Panel {
        title: "Failed requests by table, at routers",
        unit: "reqps",
        lines: &[(
            "{{table}}",
            "sum by (table) (rate(forebay_router_table_requests_total@{outcome=\"failed\"}[$__rate_interval])) > 0",
        )],
    },
    Panel {
        title: "Requests",
        unit: "reqps",
        lines: &[(
            "{{kind}}",
            "sum by (kind) (rate(forebay_shard_requests_total@[$__rate_interval])) > 0",
        )],
    },
    Panel {
        title: "Latency in the node, p99",
        unit: "s",
        lines: &[(
            "{{kind}}",
            "histogram_quantile(0.99, sum by (le, kind) \
             (rate(forebay_shard_request_duration_seconds_bucket@[$__rate_interval])))",
        )],
    },
    Panel {
        title: "Latency of the DynamoDB API, p99",
        unit: "s",
        lines: &[(
            "{{operation}}",
            "histogram_quantile(0.99, sum by (le, operation) \
             (rate(forebay_router_dynamodb_duration_seconds_bucket@[$__rate_interval])))",
        )],
    },
    Panel {
        title: "Waits on the shards by stage, p99",
        unit: "s",
        lines: &[(
            "{{stage}}",
            "histogram_quantile(0.99, sum by (le, stage) \
             (rate(forebay_shard_stage_duration_seconds_bucket@[$__rate_interval])))",
        )],
    },
    Panel {
        title: "Error responses",
        unit: "reqps",
        lines: &[(
            "{{code}}",
            "sum by (code) (rate(forebay_shard_replies_total@{code!=\"ok\"}[$__rate_interval])) > 0",
        )],
    },
    Panel {
        title: "Consumed capacity units",
        unit: "short",
        lines: &[
            ("reads", "sum(rate(<consumed_read_half_units>@[$__rate_interval])) / 2"),
            ("writes", "sum(rate(<consumed_write_units>@[$__rate_interval]))"),
            ("vector searches, MB", "sum(rate(<consumed_search_bytes>@[$__rate_interval])) / 1e6"),
        ],
    },
    Panel {
        title: "Throttled requests",
        unit: "reqps",
        lines: &[
            ("reads", "sum(rate(<reads_throttled>@[$__rate_interval]))"),
            ("writes", "sum(rate(<writes_throttled>@[$__rate_interval]))"),
        ],
    },
    Panel {
        title: "Client traffic",
        unit: "Bps",
        lines: &[
            ("received", "sum(rate(<received_bytes>@[$__rate_interval]))"),
            ("sent", "sum(rate(<sent_bytes>@[$__rate_interval]))"),
        ],
    },
    Panel {
        title: "Connections",
        unit: "short",
        lines: &[("{{instance}}", "sum by (instance) (<connections_open>@)")],
    },
    Panel {
        title: "Groups led",
        unit: "short",
        lines: &[("{{instance}}", "sum by (instance) (<groups_led>@)")],
    },
    Panel {
        title: "Elections won",
        unit: "cps",
        lines: &[("{{instance}}", "sum by (instance) (rate(<leads_won>@[$__rate_interval]))")],
    },
    Panel {
        title: "Replica lag, in log entries",
        unit: "short",
        lines: &[("{{instance}}", "max by (instance) (<member_lag_slots_max>@)")],
    },
    Panel {
        title: "Links to peers",
        unit: "short",
        lines: &[("{{instance}}", "sum by (instance) (<links_up>@)")],
    },
    Panel {
        title: "WAL writes",
        unit: "Bps",
        lines: &[(
            "{{instance}}",
            "sum by (instance) (rate(<log_written_bytes>@[$__rate_interval]))",
        )],
    },
    Panel {
        title: "WAL in use",
        unit: "percentunit",
        lines: &[(
            "{{instance}}",
            "1 - min by (instance) (<log_free_bytes>@ / <log_capacity_bytes>@)",
        )],
    },
    Panel {
        title: "Overlay (memtable) in use",
        unit: "percentunit",
        lines: &[(
            "{{instance}}",
            "max by (instance) ((<overlay_active_bytes>@ + <overlay_frozen_bytes>@) / <overlay_capacity_bytes>@)",
        )],
    },
    Panel {
        title: "Stalled writes",
        unit: "short",
        lines: &[(
            "{{instance}}",
            "sum by (instance) (rate(<writes_stalled_nanoseconds>@[$__rate_interval])) / 1e9",
        )],
    },
    Panel {
        title: "Page cache hit rate",
        unit: "percentunit",
        lines: &[(
            "{{instance}}",
            "sum by (instance) (rate(<cache_hits>@[$__rate_interval])) / sum by (instance) \
             (rate(<cache_hits>@[$__rate_interval]) + rate(<cache_misses>@[$__rate_interval]))",
        )],
    },
    Panel {
        title: "Size of the pages files",
        unit: "bytes",
        lines: &[("{{instance}}", "sum by (instance) (<pages_file_bytes>@)")],
    },
    Panel {
        title: "Duration of the last checkpoint",
        unit: "µs",
        lines: &[("{{instance}}", "max by (instance) (<checkpoint_duration_microseconds>@)")],
    },
    Panel {
        title: "Corruption found since the start",
        unit: "short",
        lines: &[("{{instance}}", "sum by (instance) (<damage_found>@)")],
    },
    Panel {
        title: "Requests at routers",
        unit: "reqps",
        lines: &[(
            "{{instance}}",
            "sum by (instance) (rate(forebay_router_requests_total@[$__rate_interval]))",
        )],
    },
    Panel {
        title: "Errors at routers",
        unit: "reqps",
        lines: &[(
            "{{code}}",
            "sum by (code) (rate(forebay_router_replies_total@{code!=\"ok\"}[$__rate_interval])) > 0",
        )],
    },
    Panel {
        title: "Route cache of routers",
        unit: "ops",
        lines: &[
            ("hits", "sum(rate(forebay_router_routes_known_total@[$__rate_interval]))"),
            ("misses", "sum(rate(forebay_router_routes_awaited_total@[$__rate_interval]))"),
            ("redirects", "sum(rate(forebay_router_redirects_total@[$__rate_interval]))"),
        ],
    },
    Panel {
        title: "Complete MemDS servers of each router",
        unit: "short",
        lines: &[("{{instance}}", "min by (instance) (forebay_router_memds_complete@)")],
    },
    Panel {
        title: "MemDS lookups",
        unit: "ops",
        lines: &[("{{instance}}", "rate(forebay_memds_lookups_total@[$__rate_interval])")],
    },
    Panel {
        title: "GAC grants",
        unit: "ops",
        lines: &[("{{instance}}", "rate(forebay_gac_grants_total@[$__rate_interval])")],
    },
    Panel {
        title: "Shards that have not reported",
        unit: "short",
        lines: &[
            ("MemDS {{instance}}", "forebay_memds_shards@ - forebay_memds_shards_whole@"),
            ("GAC {{instance}}", "forebay_gac_shards@ - forebay_gac_shards_whole@"),
        ],
    },
    Panel {
        title: "Tables whose indexes or stream lag",
        unit: "ms",
        lines: &[("{{table}}", "max by (table) (forebay_indexer_lag_milliseconds@) > 0")],
    },
    Panel {
        title: "Lag of other regions",
        unit: "ms",
        lines: &[(
            "{{table}} to {{region}}",
            "max by (table, region) (forebay_indexer_region_lag_milliseconds@) > 0",
        )],
    },
    Panel {
        title: "Archive lag",
        unit: "s",
        lines: &[("{{instance}}", "forebay_archive_lag_seconds@")],
    },
    Panel {
        title: "Archive backlog, of its budget",
        unit: "percent",
        lines: &[("{{instance}}", "forebay_archive_backlog_budget_percent@")],
    },
    Panel {
        title: "Archive uploads",
        unit: "Bps",
        lines: &[("{{instance}}", "rate(forebay_archive_uploaded_bytes_total@[$__rate_interval])")],
    },
    Panel {
        title: "Archive faults",
        unit: "short",
        lines: &[
            ("problems of nodes", "sum(forebay_archive_problems@)"),
            ("recent gaps", "max(forebay_archive_recent_gaps@)"),
            ("mismatches", "max(forebay_archive_mismatches@)"),
            ("corrupt objects", "max(forebay_archive_corrupt_objects@)"),
        ],
    },
    Panel {
        title: "Time until certificates expire",
        unit: "s",
        lines: &[("{{instance}}", "forebay_tls_certificate_ends_unix_seconds@ - time()")],
    },
];

/// The dashboard, to be imported.
pub(super) fn json() -> String {
    let source = || json!({"type": "prometheus", "uid": "${datasource}"});
    let mut panels = Vec::new();
    let mut add = |kind: &str,
                   title: &str,
                   unit: &str,
                   [x, y, w, h]: [usize; 4],
                   lines: &[Line]| {
        let queries: Vec<_> =
            lines.iter().map(|(name, text)| (name, query(text, CHOSEN))).collect();
        let targets = queries.iter().zip('A'..).map(|((name, (text, _)), id)| {
            json!({"datasource": source(), "expr": text, "legendFormat": name, "refId": id.to_string()})
        });
        panels.push(json!({
            "id": panels.len() + 1,
            "type": kind,
            "title": title,
            "description": queries.iter().find_map(|(_, (_, help))| *help).unwrap_or_default(),
            "datasource": source(),
            "fieldConfig": {"defaults": {"unit": unit}, "overrides": []},
            "gridPos": {"x": x, "y": y, "w": w, "h": h},
            "targets": targets.collect::<Vec<Value>>(),
        }));
    };
    let (width, height) = (GRID / NUMBERS.len(), 4);
    for (index, (title, text)) in NUMBERS.iter().enumerate() {
        add("stat", title, "short", [index * width, 0, width, height], &[("", text)]);
    }
    for (index, Panel { title, unit, lines }) in PANELS.iter().enumerate() {
        let place = [index % 3 * 8, height + index / 3 * 8, 8, 8];
        add("timeseries", title, unit, place, lines);
    }
    // Without its own steps a number is red from 80 on, whatever it counts.
    for (index, panel) in panels.iter_mut().take(NUMBERS.len()).enumerate() {
        let steps = match index < COUNTED {
            true => json!([{"color": "blue", "value": null}]),
            false => json!([{"color": "green", "value": null}, {"color": "red", "value": 1}]),
        };
        panel["fieldConfig"]["defaults"]["thresholds"] =
            json!({"mode": "absolute", "steps": steps});
    }
    let variable = |name: &str, text: &str| {
        json!({
            "name": name,
            "type": "query",
            "datasource": source(),
            "query": {"query": text, "refId": name},
            "refresh": 2,
            "includeAll": true,
            "multi": true,
            "current": {"text": "All", "value": "$__all"},
        })
    };
    let dashboard = json!({
        "title": "Forebay",
        "uid": "forebay",
        "tags": ["forebay"],
        "schemaVersion": 36,
        "editable": true,
        "refresh": "10s",
        "time": {"from": "now-1h", "to": "now"},
        "templating": {"list": [
            {"name": "datasource", "type": "datasource", "query": "prometheus"},
            variable("job", "label_values(forebay_build_info, job)"),
            variable("instance", "label_values(forebay_build_info{job=~\"$job\"}, instance)"),
        ]},
        "panels": panels,
    });
    serde_json::to_string_pretty(&dashboard).expect("plain data serializes") + "\n"
}
