//! `features`, whose requests and commands must keep up with the product.

use crate::support::{bench, durable_dir, forebay, succeeds};

#[test]
#[cfg_attr(quick, ignore = "slow")]
fn every_feature_is_measured_and_every_floor_is_a_row() {
    let Some(_forebay) = forebay() else { return };
    let dir = durable_dir();
    let page = succeeds(&bench("features --items 300 --round 1 --report report", dir.path()));
    assert!(page.contains("× Scan, 300 items"), "{page}");
    let json = std::fs::read(dir.path().join("report/features.json")).unwrap();
    let json: serde_json::Value = serde_json::from_slice(&json).unwrap();
    let rows = json["rows"].as_array().unwrap();
    let named = |name: &serde_json::Value| rows.iter().filter(|it| it["name"] == *name).count();
    for row in rows {
        assert_eq!(named(&row["name"]), 1, "{row}");
        assert!(row["floor"].is_null() || named(&row["floor"]) == 1, "{row}");
    }
    let micros = |name: &str, of: &str| {
        rows.iter().find(|it| it["name"] == name).unwrap()[of].as_f64().unwrap()
    };
    for threads in ["router_micros", "shard_micros"] {
        assert!(micros("Put a set of 10,000 numbers", threads) > 0.0, "{threads}");
    }
    for name in ["client: get an order", "export to CSV, 300 items"] {
        assert!(micros(name, "client_micros") > 0.0, "{name}");
    }
}
