//! Formats the status of a router, a MemDS server, a GAC server or a canary.

use std::fmt::Write;

use forebay_core::calendar::utc;
use forebay_core::size::duration;
use forebay_net::client::availability::{Outcome, RequestCounts};
use forebay_server::availability::printable;
use serde::Deserialize as _;
use serde_json::Value;

use super::table::block;

/// Of a role in a process of its own; None if the status is a node's.
pub(super) fn render(status: &Value) -> Option<String> {
    status.get("role")?;
    let uptime = duration(status["uptime_seconds"].as_f64().unwrap_or_default());
    let mut text = format!("version   {}, up {uptime}\n", plain(&status["version"]));
    role(&mut text, status);
    Some(text)
}

/// Of the roles in a node's process.
pub(super) fn render_colocated(node_status: &Value) -> String {
    let mut text = String::new();
    for status in rows(&node_status["roles"]) {
        text.push('\n');
        role(&mut text, status);
    }
    text
}

/// The alarms of a canary, in its own process or in a node's.
pub(super) fn render_alarms(status: &Value) -> String {
    let alarms = rows(&status["roles"]).chain([status]).flat_map(|role| rows(&role["alarms"]));
    let line = |alarm: &Value| {
        let since = utc(alarm["since"].as_u64().unwrap_or_default());
        printable(&format!("ALARM     {}, since {since}\n", plain(&alarm["message"])))
    };
    alarms.map(line).collect()
}

fn role(text: &mut String, status: &Value) {
    let (health, name) = (&status["health"], plain(&status["role"]));
    let reason = health["reason"].as_str().map(|reason| format!(": {reason}"));
    let _ = writeln!(text, "{name:<9} {}{}", plain(&health["state"]), reason.unwrap_or_default());
    for problem in rows(&status["clock_problems"]) {
        let _ = writeln!(text, "CLOCK     {}", plain(problem));
    }
    let mut line = |title: &str, value: &Value| {
        if !value.is_null() {
            let _ = writeln!(text, "  {title:<13} {}", plain(value));
        }
    };
    line("address", &status["native"]);
    line("DynamoDB API", &status["dynamodb"]);
    line("location", &status["url"]);
    line("lag, seconds", &status["lag_seconds"]);
    line("zone", &status["zone"]);
    line("MemDS servers", &status["memds"]);
    for counter in ["tables", "partitions", "lookups", "grants"] {
        line(counter, &status["counted"][counter]);
    }
    threads(text, status);
    probes(text, status);
    shards(text, status, name == "memds");
}

fn threads(text: &mut String, status: &Value) {
    let columns = [
        ("address", "native"),
        ("clients", "connections_open"),
        ("in flight", "requests_under_way"),
        ("MemDS complete", "memds_complete"),
        ("routes", "routes"),
        ("route hits", "routes_known"),
        ("misses", "routes_awaited"),
        ("redirects", "redirects"),
    ];
    let row = |thread: &Value| columns.iter().map(|(_, key)| plain(&thread[*key])).collect();
    let header = columns.map(|(title, _)| title);
    block(text, "router threads", &header, rows(&status["threads"]).map(row).collect());
}

fn probes(text: &mut String, status: &Value) {
    let row = |(endpoint, counts): (&String, &Value)| {
        let counts = RequestCounts::deserialize(counts).unwrap_or_default().both();
        let numbers = [counts.eligible(), counts[Outcome::Retried], counts.failed()];
        [endpoint.clone()].into_iter().chain(numbers.map(|number| number.to_string())).collect()
    };
    let rows = status["probes"].as_object().into_iter().flatten().map(row).collect();
    block(text, "the canary's requests", &["endpoint", "requests", "retried", "failed"], rows);
}

/// The shards that a MemDS or GAC server polls. Only MemDS knows what they lead.
fn shards(text: &mut String, status: &Value, has_partitions: bool) {
    let header = &["shard", "state", "partitions led"][..2 + usize::from(has_partitions)];
    let row = |shard: &Value| {
        let state = if shard["is_whole"] == true { "up to date" } else { "has not reported yet" };
        let state = shard["trouble"].as_str().unwrap_or(state).to_owned();
        [plain(&shard["native"]), state, plain(&shard["partitions"])][..header.len()].to_vec()
    };
    let title = format!("shards as {} sees them", if has_partitions { "MemDS" } else { "GAC" });
    block(text, &title, header, rows(&status["shards"]).map(row).collect());
}

fn rows(list: &Value) -> impl Iterator<Item = &Value> {
    list.as_array().into_iter().flatten()
}

fn plain(value: &Value) -> String {
    match value {
        Value::String(text) => text.clone(),
        Value::Array(values) => values.iter().map(plain).collect::<Vec<_>>().join(", "),
        Value::Null => "-".to_owned(),
        value => value.to_string(),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_servers_status_is_a_summary_and_a_table() {
        let status = json!({
            "role": "memds",
            "version": "0.1.0",
            "uptime_seconds": 12.345_678,
            "native": "10.0.0.1:4600",
            "health": { "ready": false, "state": "filling", "reason": "10.0.0.3:4700 cannot be reached" },
            "shards": [
                { "native": "10.0.0.1:4700", "partitions": 4, "is_whole": true },
                { "native": "10.0.0.3:4700", "partitions": 0, "is_whole": false, "trouble": "cannot be reached" },
            ],
            "counted": { "tables": 2, "lookup_frames": 7 },
        });
        let expected = "memds     filling: 10.0.0.3:4700 cannot be reached
  address       10.0.0.1:4600
  tables        2

shards as MemDS sees them
          shard              state  partitions led
  10.0.0.1:4700         up to date               4
  10.0.0.3:4700  cannot be reached               0
";
        assert_eq!(render(&status).unwrap().split_once('\n').unwrap().1, expected);
        assert_eq!(render_colocated(&json!({ "roles": [status] })), format!("\n{expected}"));
        assert_eq!(render(&json!({ "node_id": "1" })), None);
    }
}
