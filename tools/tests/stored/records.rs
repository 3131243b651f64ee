//! JSON of format 15 that `forebay dev` and a standalone node never write. Never change these texts.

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
