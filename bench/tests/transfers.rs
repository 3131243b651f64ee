//! `transfers` against stores that it starts. The test under faults is `tools/tests/transactions.rs`.

use forebay_launcher::metrics::Metrics;
use forebay_launcher::require_program;

use crate::support::{bench, dev, durable_dir, forebay, numbers_after, succeeds};

#[test]
#[cfg_attr(quick, ignore = "slow")]
fn transfers_are_verified_in_forebay_and_etcd_and_their_rates_are_compared() {
    let Some(_) = forebay() else { return };
    if !require_program("etcd") {
        return;
    }
    let args = "transfers --target etcd3 --target forebay --banks 5 --clients 4 --duration 1";
    let text = succeeds(&bench(args, durable_dir().path()));
    assert_eq!(text.matches("every account is exact").count(), 2, "{text}");
    assert!(!text.contains(" 0 transfers") && text.contains("per second of etcd3"), "{text}");
}

#[test]
fn the_latency_of_transactions_is_compared_with_a_puts() {
    let dir = durable_dir();
    let Some(node) = dev("io_uring", "", dir.path()) else { return };
    let args = format!("transfers --target forebay://{} --latency --duration 1", node.native());
    let text = succeeds(&bench(&args, dir.path()));
    let micros = |(value, unit): (f64, &str)| match unit {
        "s," => value * 1e6,
        "ms," => value * 1e3,
        _ => value,
    };
    let medians: Vec<f64> = numbers_after(&text, "p50").into_iter().map(micros).collect();
    let ratios = numbers_after(&text, ";");
    assert_eq!((medians.len(), ratios.len()), (3, 3), "{text}");
    for (median, (ratio, _)) in medians.iter().zip(ratios) {
        // The printed medians have three digits.
        assert!((median / medians[0] - ratio).abs() <= 0.01 + ratio * 0.011, "{text}");
    }
    let served = Metrics::read(node.http())
        .unwrap()
        .series("forebay_shard_transaction_partitions{shard=\"0\"}");
    assert_eq!(served, Some(2.0), "partitions that have served transactions");
}
