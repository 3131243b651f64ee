//! `transfers` against stores that it starts. The test under faults is `tools/tests/transactions.rs`.

use std::process::Command;

use crate::support::{bench, durable_dir, forebay, succeeds};

#[test]
fn transfers_are_verified_in_forebay_and_etcd_and_their_rates_are_compared() {
    let Some(_) = forebay() else { return };
    if Command::new("etcd").arg("--version").output().is_err() {
        eprintln!("SKIPPED: etcd is not installed; this test needs it");
        return;
    }
    let args = "transfers --target etcd3 --target forebay --banks 5 --clients 4 --duration 1";
    let text = succeeds(&bench(args, durable_dir().path()));
    assert_eq!(text.matches("every account is exact").count(), 2, "{text}");
    assert!(!text.contains(" 0 transfers") && text.contains("per second of etcd3"), "{text}");
}

#[test]
fn the_latency_of_transactions_is_compared_with_a_puts() {
    let Some(_) = forebay() else { return };
    let args = "transfers --target forebay --latency --duration 1";
    let text = succeeds(&bench(args, durable_dir().path()));
    assert!(
        text.contains("1.00 times a Put's median") && text.contains("two partitions"),
        "{text}"
    );
}
