//! Tests of the shard metrics.

use super::*;

const NAMES: MetricNames = MetricNames {
    requests: &["put", "get"],
    replies: &["ok", "not_found"],
    refusals: &["checksum"],
};

#[test]
fn every_sample_has_a_unique_name_and_a_help_sentence() {
    let samples = ShardMetrics::new(ShardId(0), NAMES).samples();
    let mut names: Vec<_> = samples.iter().map(|s| s.name).collect();
    names.sort_unstable();
    names.dedup();
    assert_eq!(names.len(), samples.len());
    for sample in samples {
        assert!(sample.help.ends_with('.'), "{}: {}", sample.name, sample.help);
    }
}

#[test]
fn a_reply_counts_its_code_and_its_latency() {
    let metrics = ShardMetrics::new(ShardId(3), NAMES);
    metrics.replied(1, 0, 1500);
    assert_eq!(metrics.replies[0].get(), 1);
    assert_eq!(metrics.latency[1].snapshot().len(), 1);
    assert_eq!(metrics.latency[0].snapshot().len(), 0);
}

#[test]
fn publishing_never_blocks_while_a_reader_holds_the_list() {
    let metrics = ShardMetrics::new(ShardId(0), NAMES);
    let held = metrics.partitions.lock().unwrap();
    assert!(metrics.publish_partitions(Vec::new()).is_err());
    drop(held);
    assert!(metrics.publish_partitions(Vec::new()).is_ok());
}

#[test]
fn the_phase_survives_its_number() {
    let metrics = ShardMetrics::new(ShardId(0), NAMES);
    for phase in [
        ShardPhase::Starting,
        ShardPhase::Recovering,
        ShardPhase::Serving,
        ShardPhase::Stopping,
        ShardPhase::Failed,
    ] {
        metrics.set_phase(phase);
        assert_eq!(metrics.phase(), phase);
    }
}
