//! The JSON types of `/status`, which `forebay status` reads.
//!
//! All shard statistics come from [`ShardMetrics`]. Readers ignore unknown fields, so newer and older binaries can
//! query each other.

use serde::{Deserialize, Serialize};

use super::conditions::UnhealthyNode;
use super::outages::Outage;
use crate::admin::CopyStatus;
use crate::admin::MovesStatus;
use crate::link::{hello_refusal_names, link_refusal_names};
use crate::metrics::{Counter, LatencyHistogram, RiskNote, ShardMetrics, ShardPhase};
pub use crate::metrics::{PartitionStatus, ZonesStatus};

/// Whether a server can serve requests, as `/health` reports it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Health {
    /// Whether the server can serve requests. A node is ready when all its shards serve.
    pub ready: bool,
    /// The server's state, in one word. For a node, the word is `failed` if any shard has failed. Otherwise it is the
    /// lifecycle phase of the first shard that is not serving, such as `recovering`, or `serving` if all shards serve.
    pub state: String,
    /// Why the server is not ready, if it is not.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub reason: Option<String>,
    /// Why some groups that this node leads lack a replica, or could not survive the loss of another replica. Such
    /// groups still serve. None if no group is at risk.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub at_risk: Option<String>,
}

impl Health {
    /// Computes a node's health from the lifecycle phases of its shards, such as recovering, serving or failed.
    #[must_use]
    pub fn of_shards<'a>(shards: impl Iterator<Item = &'a ShardMetrics>) -> Health {
        let (mut state, mut risks) = (None, Vec::new());
        for metrics in shards {
            risks.extend(metrics.risks().iter().map(|risk| {
                let subject = if risk.groups == 1 { "group is" } else { "groups are" };
                format!("{} {subject} at risk: {}", risk.groups, risk.reason)
            }));
            let phase = metrics.phase();
            if phase == ShardPhase::Serving {
                continue;
            }
            let shard = metrics.shard();
            let worst = state.get_or_insert((phase, shard));
            // A failed shard takes precedence. Otherwise the first shard that is not serving is reported.
            if phase == ShardPhase::Failed && worst.0 != ShardPhase::Failed {
                *worst = (phase, shard);
            }
        }
        let at_risk = (!risks.is_empty()).then(|| risks.join("; "));
        match state {
            None => Health {
                ready: true,
                state: ShardPhase::Serving.name().into(),
                reason: None,
                at_risk,
            },
            Some((phase, shard)) => Health {
                ready: false,
                state: phase.name().into(),
                reason: Some(format!("shard {shard} is {}", phase.name())),
                at_risk,
            },
        }
    }
}

/// The body of a node's `/status`.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct NodeStatus {
    /// The data directory's random identity, 32 hexadecimal digits.
    pub node_id: String,
    /// The `HOST:PORT` under which the cluster lists the node.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub name: Option<String>,
    /// The binary's version.
    pub version: String,
    /// Seconds since the process started its operator HTTP server.
    pub uptime_seconds: f64,
    /// The node's data directory.
    pub data_dir: String,
    /// How the node makes its disk writes durable: `dsync` (each write carries `RWF_DSYNC`), `linked_fdatasync` (each
    /// write is linked to an `fdatasync` in io_uring), or `portable` if `forebay dev` runs without io_uring.
    pub durable_mode: String,
    /// Whether the shards' threads are pinned to cores.
    pub pinned: bool,
    /// The node's health, as in `/health`.
    pub health: Health,
    /// The node's current outages: which requests it rejects, and why.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub refuses: Vec<Outage>,
    /// The nodes that this node finds slow, stalled or unreachable, which may include itself.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub unhealthy: Vec<UnhealthyNode>,
    /// Problems with the node's wall clock, in words for operators.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub clock_problems: Vec<String>,
    /// The round-trip times to the cluster's availability zones, and the duration of the leader lease. Absent on a
    /// standalone node.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub zones: Option<ZonesStatus>,
    /// The status of each shard, in order.
    pub shards: Vec<ShardStatus>,
}

/// The status of one shard.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct ShardStatus {
    /// The shard's number on its node.
    pub shard: u16,
    /// The shard's client address.
    pub native: String,
    /// The lifecycle phase, such as `recovering` or `serving`.
    pub phase: String,
    /// The partitions that have a replica on the shard.
    pub partitions: Vec<PartitionStatus>,
    /// The shard's numbers of connections, and of replies and reads that are waiting.
    pub queues: QueueStatus,
    /// The positions and counters of the WAL.
    pub log: LogStatus,
    /// The size and hit counts of the page cache.
    pub cache: CacheStatus,
    /// The memory used by writes that no checkpoint contains yet.
    pub overlay: OverlayStatus,
    /// The last checkpoint.
    pub checkpoint: CheckpointStatus,
    /// The progress of the shard's last or current recovery, which replays the WAL at startup.
    pub recovery: RecoveryStatus,
    /// The counters of io_uring and the event loop.
    pub ring: RingStatus,
    /// Corruption found on the shard's disk.
    #[serde(default)]
    pub damage: DamageStatus,
    /// Statistics of the shard's replicas and of its links to other shards. Absent on a standalone node.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub replication: Option<ReplicationStatus>,
    /// Requests by kind. Kinds that have not occurred are omitted.
    pub requests: Vec<RequestStatus>,
    /// Replies by code. Codes that have not occurred are omitted.
    pub replies: Vec<CountStatus>,
    /// Rejected frames by reason. Reasons that have not occurred are omitted.
    pub refusals: Vec<CountStatus>,
}

/// A shard's numbers of connections, and of replies and reads that are waiting.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct QueueStatus {
    pub connections_open: u64,
    pub connections_paused: u64,
    pub pending_replies: u64,
    pub waiting_reads: u64,
    pub waiting_page_reads: u64,
}

/// A shard's WAL.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct LogStatus {
    pub durable_lsn: u64,
    pub next_lsn: u64,
    pub oldest_lsn: u64,
    pub capacity_bytes: u64,
    pub free_bytes: u64,
    pub written_bytes: u64,
    pub batches: u64,
    pub batches_in_flight: u64,
    pub entries: u64,
}

/// A shard's page cache.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct CacheStatus {
    pub used_bytes: u64,
    pub capacity_bytes: u64,
    pub hits: u64,
    pub misses: u64,
    pub evictions: u64,
}

/// Statistics of a shard's overlay: the in-memory table (memtable) of writes that are not yet in the B-tree.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct OverlayStatus {
    pub active_bytes: u64,
    pub frozen_bytes: u64,
    pub capacity_bytes: u64,
}

/// A shard's checkpoints.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct CheckpointStatus {
    /// The number of the last finished checkpoint.
    pub number: u64,
    /// Seconds since the last checkpoint finished. Absent before the first one.
    pub age_seconds: Option<f64>,
    /// The duration of the last checkpoint.
    pub duration_milliseconds: f64,
    /// Pages written by all checkpoints.
    pub written_pages: u64,
    /// The size of the file that holds the shard's B-tree pages.
    pub pages_file_bytes: u64,
    /// The number of unused blocks in the file that holds the shard's B-tree pages.
    pub pages_free_blocks: u64,
}

/// The progress of a shard's recovery, in which the shard replays its WAL at startup.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct RecoveryStatus {
    /// The bytes of the WAL that the recovery has read so far.
    pub replayed_bytes: u64,
    /// The total bytes of the WAL that the recovery must read.
    pub total_bytes: u64,
    /// The number of log entries that the recovery has applied.
    pub applied_entries: u64,
    /// The duration of the recovery, once it has finished.
    pub duration_milliseconds: f64,
}

/// The counters of a shard's io_uring and event loop.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct RingStatus {
    pub enters: u64,
    pub submissions: u64,
    pub completions: u64,
    pub buffer_shortages: u64,
    pub turns: u64,
    pub turn_max_microseconds: u64,
}

/// The corruption that a shard has found, and its repair.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct DamageStatus {
    /// How often a block read from disk has failed verification, for example by a wrong checksum. A corrupt block is
    /// counted again each time that it is read.
    pub found: u64,
    /// The number of corrupt pages found in the data of the shard's replicas.
    pub pages_found: u64,
    /// Corrupt pages that were repaired from another replica.
    pub pages_repaired: u64,
    /// The number of the shard's replicas whose data is corrupt and waits to be replaced.
    pub members: u64,
    /// The number of corrupt ranges in the WAL whose contents were still needed.
    pub log_ranges: u64,
    /// The number of the shard's replicas that were lost when the shard lost its WAL, and that wait to be replaced.
    pub members_lost: u64,
}

/// Statistics of a shard's replicas (its members of Paxos groups), and of its links to other shards.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct ReplicationStatus {
    pub members: u64,
    pub groups_led: u64,
    pub groups_leased: u64,
    pub members_following: u64,
    pub members_without_leader: u64,
    pub members_log_only: u64,
    pub members_awaiting_snapshot: u64,
    /// The first few snapshot transfers that this shard receives: the running transfer, then the transfers that wait.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub copies: Vec<CopyStatus>,
    /// The groups that this shard leads and that lack a replica or could not survive the loss of another, with one
    /// entry for each reason.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub at_risk: Vec<RiskStatus>,
    #[serde(default)]
    pub groups_in_one_zone: u64,
    /// The status of the moves of replicas between shards. None unless this shard leads the system group.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub moves: Option<MovesStatus>,
    pub member_lag_slots_max: u64,
    pub leads_won: u64,
    pub leads_lost: u64,
    pub messages_misdirected: u64,
    #[serde(default)]
    pub messages_false_sender: u64,
    #[serde(default)]
    pub messages_stale_ballot: u64,
    #[serde(default)]
    pub messages_stale_epoch: u64,
    #[serde(default)]
    pub protocol_errors: u64,
    pub links_up: u64,
    pub link_peers: u64,
    pub link_reconnects: u64,
    pub link_sent_messages: u64,
    pub link_received_messages: u64,
    pub link_sent_bytes: u64,
    pub link_received_bytes: u64,
    pub link_sent_batches: u64,
    pub link_dropped_messages: u64,
    /// Rejected messages on the peer port, by reason. Reasons that have not occurred are omitted.
    pub link_refusals: Vec<CountStatus>,
    /// This shard's handshakes that peers have rejected, by reason. Reasons that have not occurred are omitted.
    #[serde(default)]
    pub refused_by_peers: Vec<CountStatus>,
}

impl ReplicationStatus {
    fn of_metrics(m: &ShardMetrics, now_boottime_nanos: u64) -> Option<ReplicationStatus> {
        if m.link_peers.get() == 0 && m.members.get() == 0 {
            return None;
        }
        let occurred = |names: &mut dyn Iterator<Item = &'static str>, counters: &[Counter]| {
            let counts = names.zip(counters).map(|(name, counter)| (name, counter.get()));
            let counts = counts.filter(|&(_, count)| count > 0);
            counts.map(|(name, count)| CountStatus { name: name.into(), count }).collect()
        };
        Some(ReplicationStatus {
            members: m.members.get(),
            groups_led: m.groups_led.get(),
            groups_leased: m.groups_leased.get(),
            members_following: m.members_following.get(),
            members_without_leader: m.members_without_leader.get(),
            members_log_only: m.members_log_only.get(),
            members_awaiting_snapshot: m.members_awaiting_snapshot.get(),
            copies: m.copies(),
            at_risk: m
                .risks()
                .iter()
                .map(|risk| RiskStatus::of(risk, now_boottime_nanos))
                .collect(),
            groups_in_one_zone: m.groups_in_one_zone.get(),
            moves: m.moves(),
            member_lag_slots_max: m.member_lag_slots_max.get(),
            leads_won: m.leads_won.get(),
            leads_lost: m.leads_lost.get(),
            messages_misdirected: m.messages_misdirected.get(),
            messages_false_sender: m.messages_false_sender.get(),
            messages_stale_ballot: m.messages_stale_ballot.get(),
            messages_stale_epoch: m.messages_stale_epoch.get(),
            protocol_errors: m.protocol_errors.get(),
            links_up: m.links_up.get(),
            link_peers: m.link_peers.get(),
            link_reconnects: m.link_reconnects.get(),
            link_sent_messages: m.link_sent_messages.get(),
            link_received_messages: m.link_received_messages.get(),
            link_sent_bytes: m.link_sent_bytes.get(),
            link_received_bytes: m.link_received_bytes.get(),
            link_sent_batches: m.link_sent_batches.get(),
            link_dropped_messages: m.link_dropped_messages.get(),
            link_refusals: occurred(&mut link_refusal_names(), &m.link_refusals),
            refused_by_peers: occurred(&mut hello_refusal_names(), &m.refused_by_peers),
        })
    }
}

/// The groups that are *at risk* for one reason. A group is at risk if it lacks a replica, or could not survive the
/// loss of another replica.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct RiskStatus {
    /// The number of groups that are at risk for this reason.
    pub groups: u64,
    /// The ids of some of the groups at risk.
    pub named: Vec<u64>,
    /// The reason, in words for operators.
    pub reason: String,
    /// How long the risk has lasted.
    pub seconds: f64,
}

impl RiskStatus {
    fn of(risk: &RiskNote, now_boottime_nanos: u64) -> RiskStatus {
        let nanos = now_boottime_nanos.saturating_sub(risk.since_boottime_nanoseconds);
        RiskStatus {
            groups: risk.groups,
            named: risk.named.clone(),
            reason: risk.reason.clone(),
            seconds: nanos as f64 / 1e9,
        }
    }
}

/// The count and the latencies of one kind of request.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct RequestStatus {
    /// The request kind, such as `put`.
    pub kind: String,
    /// The number of requests received.
    pub count: u64,
    /// The median latency in microseconds, as the shard measures it.
    pub p50_microseconds: f64,
    /// The 99th percentile of the latency, in microseconds.
    pub p99_microseconds: f64,
    /// The 99.9th percentile of the latency, in microseconds.
    pub p999_microseconds: f64,
    /// The maximum latency.
    pub max_microseconds: f64,
}

/// A name and how often it occurred.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct CountStatus {
    /// The reply code, or the reason for a rejection.
    pub name: String,
    /// The number of occurrences.
    pub count: u64,
}

impl ShardStatus {
    /// Builds a shard's status from its metrics `m`. `native` is the shard's client address. `now_boottime_nanos` is
    /// the current time on the shards' clock, CLOCK_BOOTTIME.
    #[must_use]
    pub fn of_metrics(native: String, m: &ShardMetrics, now_boottime_nanos: u64) -> ShardStatus {
        let names = m.names();
        let finished = m.checkpoint_finished_boottime_nanoseconds.get();
        let age_nanos = (finished > 0).then(|| now_boottime_nanos.saturating_sub(finished));
        let counts = |names: &[&str], counters: &[crate::metrics::Counter]| {
            let all = names.iter().zip(counters).map(|(name, c)| (name, c.get()));
            let some = all.filter(|&(_, count)| count > 0);
            some.map(|(name, count)| CountStatus { name: (*name).into(), count }).collect()
        };
        let requests = names.requests.iter().enumerate();
        ShardStatus {
            shard: m.shard().0,
            native,
            phase: m.phase().name().into(),
            partitions: m.partitions(),
            queues: QueueStatus {
                connections_open: m.connections_open.get(),
                connections_paused: m.connections_paused.get(),
                pending_replies: m.pending_replies.get(),
                waiting_reads: m.waiting_reads.get(),
                waiting_page_reads: m.waiting_page_reads.get(),
            },
            log: LogStatus {
                durable_lsn: m.log_durable_lsn.get(),
                next_lsn: m.log_next_lsn.get(),
                oldest_lsn: m.log_oldest_lsn.get(),
                capacity_bytes: m.log_capacity_bytes.get(),
                free_bytes: m.log_free_bytes.get(),
                written_bytes: m.log_written_bytes.get(),
                batches: m.log_batches.get(),
                batches_in_flight: m.log_batches_in_flight.get(),
                entries: m.log_entries.get(),
            },
            cache: CacheStatus {
                used_bytes: m.cache_used_bytes.get(),
                capacity_bytes: m.cache_capacity_bytes.get(),
                hits: m.cache_hits.get(),
                misses: m.cache_misses.get(),
                evictions: m.cache_evictions.get(),
            },
            overlay: OverlayStatus {
                active_bytes: m.overlay_active_bytes.get(),
                frozen_bytes: m.overlay_frozen_bytes.get(),
                capacity_bytes: m.overlay_capacity_bytes.get(),
            },
            checkpoint: CheckpointStatus {
                number: m.checkpoint_number.get(),
                age_seconds: age_nanos.map(|nanos| nanos as f64 / 1e9),
                duration_milliseconds: m.checkpoint_duration_microseconds.get() as f64 / 1e3,
                written_pages: m.checkpoint_written_pages.get(),
                pages_file_bytes: m.pages_file_bytes.get(),
                pages_free_blocks: m.pages_free_blocks.get(),
            },
            recovery: RecoveryStatus {
                replayed_bytes: m.recovery_replayed_bytes.get(),
                total_bytes: m.recovery_total_bytes.get(),
                applied_entries: m.recovery_applied_entries.get(),
                duration_milliseconds: m.recovery_duration_microseconds.get() as f64 / 1e3,
            },
            ring: RingStatus {
                enters: m.ring_enters.get(),
                submissions: m.ring_submissions.get(),
                completions: m.ring_completions.get(),
                buffer_shortages: m.ring_buffer_shortages.get(),
                turns: m.turns.get(),
                turn_max_microseconds: m.turn_max_microseconds.get(),
            },
            damage: DamageStatus {
                found: m.damage_found.get() + m.maintenance_damage_found.get(),
                pages_found: m.damage_pages_found.get(),
                pages_repaired: m.damage_pages_repaired.get(),
                members: m.damage_members.get(),
                log_ranges: m.damage_log_ranges.get(),
                members_lost: m.damage_members_lost.get(),
            },
            replication: ReplicationStatus::of_metrics(m, now_boottime_nanos),
            requests: requests
                .filter(|(kind, _)| m.requests[*kind].get() > 0)
                .map(|(kind, name)| {
                    RequestStatus::of_latency(name, m.requests[kind].get(), &m.latency[kind])
                })
                .collect(),
            replies: counts(names.replies, &m.replies),
            refusals: counts(names.refusals, &m.refusals),
        }
    }
}

impl RequestStatus {
    fn of_latency(kind: &str, count: u64, latency: &LatencyHistogram) -> RequestStatus {
        let snapshot = latency.snapshot();
        let micros = |quantile| snapshot.value_at_quantile(quantile) as f64 / 1e3;
        RequestStatus {
            kind: kind.into(),
            count,
            p50_microseconds: micros(0.5),
            p99_microseconds: micros(0.99),
            p999_microseconds: micros(0.999),
            max_microseconds: latency.max_nanos() as f64 / 1e3,
        }
    }
}

#[cfg(test)]
mod tests {
    use forebay_core::ids::ShardId;

    use super::*;
    use crate::metrics::MetricNames;

    const NAMES: MetricNames = MetricNames {
        requests: &["put", "get"],
        replies: &["ok", "not_found"],
        refusals: &["checksum"],
    };

    #[test]
    fn a_node_is_ready_only_when_every_shard_serves() {
        let shards = [ShardMetrics::new(ShardId(0), NAMES), ShardMetrics::new(ShardId(1), NAMES)];
        shards[0].set_phase(ShardPhase::Serving);
        shards[1].set_phase(ShardPhase::Recovering);
        let health = Health::of_shards(shards.iter());
        assert!(!health.ready);
        assert_eq!(health.reason.as_deref(), Some("shard 1 is recovering"));
        shards[1].set_phase(ShardPhase::Serving);
        assert!(Health::of_shards(shards.iter()).ready);
    }

    #[test]
    fn a_failed_shard_outweighs_a_recovering_one() {
        let shards = [ShardMetrics::new(ShardId(0), NAMES), ShardMetrics::new(ShardId(1), NAMES)];
        shards[0].set_phase(ShardPhase::Recovering);
        shards[1].set_phase(ShardPhase::Failed);
        assert_eq!(Health::of_shards(shards.iter()).state, "failed");
    }

    #[test]
    fn status_survives_json_and_leaves_out_what_never_occurred() {
        let metrics = ShardMetrics::new(ShardId(2), NAMES);
        metrics.requests[0].add(5);
        metrics.replied(0, 0, 20_000);
        metrics.checkpoint_finished_boottime_nanoseconds.set(1_000_000_000);
        let status = ShardStatus::of_metrics("127.0.0.1:1".into(), &metrics, 3_000_000_000);
        let json = serde_json::to_string(&status).unwrap();
        let back: ShardStatus = serde_json::from_str(&json).unwrap();
        assert_eq!(back.checkpoint.age_seconds, Some(2.0));
        assert_eq!(back.requests.len(), 1);
        assert_eq!(back.requests[0].count, 5);
        assert!((back.requests[0].p50_microseconds - 20.0).abs() < 0.4);
        assert!(back.refusals.is_empty());
    }
}
