//! JSON of formats 15 to 17 that the stored directories lack, or whose fields no command shows. Never change these texts.

use forebay_core::archive::{ArchiveSettings, Hold};
use forebay_dynamodb::auth::Entry;
use forebay_net::admin::Pairings;
use forebay_net::recover::Seal;
use forebay_net::replication::Topology;
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

/// A field that `T` ignores, or writes differently, fails the comparison.
fn assert_round_trip<T: Serialize + DeserializeOwned>(stored: &Value) {
    let read: T = serde_json::from_str(&stored.to_string()).expect("it is read");
    assert_eq!(json!(read), *stored);
}

#[test]
fn the_seal_of_a_recovered_partition_keeps_its_fields() {
    for (source, micros) in [("replica", Some(5)), ("archive", Some(6)), ("empty", None)] {
        assert_round_trip::<Seal>(&json!({
            "source": source, "complete_micros": micros, "is_estimate": true, "floor_micros": 7, "era": 2,
        }));
    }
}

#[test]
fn a_node_list_keeps_its_lineage_and_host_names() {
    let id = |byte: u8| [byte; 16];
    assert_round_trip::<Topology>(&json!({
        "cluster_id": id(1),
        "version": 15,
        "lineage": {"alias": "02".repeat(16), "predecessors": ["03".repeat(16)], "former": ["old:4700"]},
        "nodes": [{
            "node_id": id(4),
            "az": 1,
            "native": ["127.0.0.2:4700"],
            "peer": ["127.0.0.2:4800"],
            "location": {"serial": 2, "host": "db1", "is_certified": true, "previous": "127.0.0.1:4700"},
        }],
    }));
}

#[test]
fn a_node_list_keeps_its_leases_and_leading_zones() {
    assert_round_trip::<Topology>(&json!({
        "cluster_id": ([1; 16]),
        "version": 17,
        "leadership": {
            "revision": 3, "lease_millis": 800, "longest_lease_millis": 900, "zones": [2, 1], "tables": {"orders": [3]},
        },
        "nodes": [],
    }));
}

#[test]
fn a_node_list_keeps_its_cluster_settings() {
    assert_round_trip::<Topology>(&json!({
        "cluster_id": ([1; 16]),
        "version": 18,
        "settings": {"revision": 2, "values": {"archive.allowed_buckets": ["/a"], "balance": false, "shard_units": 7}},
        "nodes": [],
    }));
}

#[test]
fn the_access_list_keeps_the_source_of_an_issuers_keys_and_the_policy_of_a_future_stream() {
    assert_round_trip::<Entry>(&json!({"issuer": {
        "id": 4, "url": "https://id.example.com", "keys": "{}",
        "source": {"url": "https://id.example.com/keys", "authority": "PEM"},
    }}));
    assert_round_trip::<Entry>(&json!({"resource": {
        "resource": {"table": "orders", "is_stream": true}, "owner": {"awaited": 5},
        "document": {"text": "{}", "has_deny": false}, "revision_id": 6,
    }}));
}

#[test]
fn a_seal_keeps_that_it_supersedes_archived_runs() {
    assert_round_trip::<Seal>(&json!({
        "source": "replica", "complete_micros": 5, "is_estimate": true, "floor_micros": 7, "era": 2, "supersedes": true,
    }));
}

#[test]
fn a_pairing_keeps_the_other_regions_id_nodes_and_certificates() {
    assert_round_trip::<Pairings>(&json!({
        "name": "eu",
        "deletes_removed": true,
        "peers": {"us": {
            "nodes": ["us1:4700"],
            "tls": null,
            "cluster_id": "01".repeat(16),
            "current_nodes": ["us2:4700"],
            "issued": {"authority": "CA", "certificate": "PEM"},
        }},
    }));
}

#[test]
fn holds_keep_their_jobs_and_times() {
    assert_round_trip::<Vec<Hold>>(&json!([
        {"table": 1, "id": "a", "holder": {"backup": "monday"}},
        {"table": 2, "id": "b", "holder": "export", "secured_micros": 3},
    ]));
}

#[test]
fn the_archives_settings_keep_the_period_of_the_full_read() {
    assert_round_trip::<ArchiveSettings>(&json!({
        "url": "/a", "endpoint": null, "region": null, "path_style": null, "instance_credentials": false,
        "interval_millis": 1, "retention_days": 2, "backlog_bytes": 3, "copy_bytes_per_second": 4,
        "verify_seconds": 5, "verify_bytes_per_second": 6, "full_read_days": 30,
    }));
}
