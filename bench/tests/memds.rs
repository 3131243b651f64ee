//! `memds`, whose synthetic shards must keep up with the servers' protocol.

use forebay_launcher::require_io_uring;

use crate::support::{bench, succeeds};

#[test]
fn a_memds_server_loads_all_synthetic_routes_and_serves_lookups() {
    if !require_io_uring() {
        return;
    }
    let args = "memds --partitions 1000 --tables 2 --shards 2 --connections 1 --duration 1";
    let text = succeeds(&bench(args, &std::env::temp_dir()));
    // With the system group.
    assert!(text.contains("(1001 known)") && text.contains("alone, us"), "{text}");
}
