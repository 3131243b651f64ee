//! Reports that a shard publishes for the operator HTTP server: which shards are unhealthy, which groups are at risk,
//! and whether the shard can shut down safely.

use std::collections::BTreeMap;
use std::sync::PoisonError;

use super::ShardMetrics;
use crate::condition::Condition;

/// A report that some shard is slow, stalled (running, but unable to follow its leaders) or unreachable. The report
/// gives the view of the shard that publishes it, which may be a different shard.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ConditionNote {
    /// The name of the unhealthy shard's node.
    pub node: String,
    /// The unhealthy shard's number on its node.
    pub shard: u16,
    /// The shard's health.
    pub condition: Condition,
    /// When the condition began, by CLOCK_BOOTTIME.
    pub since_boottime_nanoseconds: u64,
}

/// A set of groups that one shard leads, and that could not survive the loss of another member. All groups in one note
/// are at risk for the same reason.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RiskNote {
    /// The number of groups that are at risk for this reason.
    pub groups: u64,
    /// The ids of some of the groups at risk.
    pub named: Vec<u64>,
    /// The reason, in words for operators.
    pub reason: String,
    /// When the risk began, by CLOCK_BOOTTIME.
    pub since_boottime_nanoseconds: u64,
}

/// Whether a shard can shut down without making a group unavailable.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum LeaveNote {
    /// No shutdown was requested, or the shard's peers have not responded yet.
    #[default]
    Unknown,
    /// Some groups would become unavailable without this shard. The text describes those groups for operators.
    Kept(String),
    /// The shard's groups can continue without it.
    Free,
}

impl ShardMetrics {
    /// Publishes why groups that this shard leads could not survive the loss of another member. Never blocks: the
    /// update is skipped while a reader holds the lock.
    pub fn publish_risks(&self, risks: Vec<RiskNote>) {
        if let Ok(mut held) = self.risks.try_lock() {
            *held = risks;
        }
    }

    /// Returns the shard's last published notes on the groups that could not survive the loss of another member.
    #[must_use]
    pub fn risks(&self) -> Vec<RiskNote> {
        self.risks.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    /// Publishes the ids of the nodes that are down. Never blocks.
    pub fn publish_nodes_down(&self, nodes: Vec<[u8; 16]>) {
        if let Ok(mut held) = self.nodes_down.try_lock() {
            *held = nodes;
        }
    }

    /// The nodes that are down, as last published. Only shard 0 publishes them.
    #[must_use]
    pub fn nodes_down(&self) -> Vec<[u8; 16]> {
        self.nodes_down.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    /// Publishes whether the shard can shut down without making a group unavailable. Never blocks: the update is
    /// skipped while a reader holds the lock. The shard soon publishes again.
    pub fn publish_leave(&self, note: LeaveNote) {
        if let Ok(mut held) = self.leave.try_lock() {
            *held = note;
        }
    }

    /// Whether the shard can shut down, as last published.
    #[must_use]
    pub fn leave(&self) -> LeaveNote {
        self.leave.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    /// Publishes [`Enforcement::unrestricted`](crate::rights::Enforcement::unrestricted). Never blocks.
    pub fn publish_unrestricted(&self, certificates: BTreeMap<String, u64>) {
        if let Ok(mut held) = self.unrestricted.try_lock() {
            *held = certificates;
        }
    }

    /// The client certificates that are in use with all rights, as last published.
    #[must_use]
    pub fn unrestricted(&self) -> BTreeMap<String, u64> {
        self.unrestricted.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    /// Publishes the unhealthy shards, which may include this one. Never blocks.
    pub fn publish_conditions(&self, conditions: Vec<ConditionNote>) {
        if let Ok(mut held) = self.conditions.try_lock() {
            *held = conditions;
        }
    }

    /// The unhealthy shards, as last published.
    #[must_use]
    pub fn conditions(&self) -> Vec<ConditionNote> {
        self.conditions.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }
}
