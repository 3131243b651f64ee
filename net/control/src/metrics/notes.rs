//! What a shard publishes about its peers, and about the groups that depend on them.

use std::sync::PoisonError;

use super::ShardMetrics;
use crate::condition::Condition;

/// A shard that is not current, as the publishing shard sees it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ConditionNote {
    /// Its node's name.
    pub node: String,
    /// Its number on that node.
    pub shard: u16,
    /// The verdict.
    pub condition: Condition,
    /// Since when, by CLOCK_BOOTTIME.
    pub since_boottime_nanoseconds: u64,
}

/// Groups led by a shard that could not outlive the loss of another member, for one reason.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RiskNote {
    /// How many.
    pub groups: u64,
    /// Some of them.
    pub named: Vec<u64>,
    /// Why, for people.
    pub reason: String,
    /// Since when, by CLOCK_BOOTTIME.
    pub since_boottime_nanoseconds: u64,
}

/// Whether a shard whose node is about to stop can go.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum LeaveNote {
    /// It was not told to, or has not heard from the others yet.
    #[default]
    Unknown,
    /// Groups would stop; which, for people.
    Kept(String),
    /// Others go on without it.
    Free,
}

impl ShardMetrics {
    /// Publishes why groups that are led here could not outlive another loss. Never blocks: when a reader
    /// holds the list at this moment, it is published with the next look.
    pub fn publish_risks(&self, risks: Vec<RiskNote>) {
        if let Ok(mut held) = self.risks.try_lock() {
            *held = risks;
        }
    }

    /// The risks as last published.
    #[must_use]
    pub fn risks(&self) -> Vec<RiskNote> {
        self.risks.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    /// Publishes the ids of the nodes that are down. Never blocks, like the others.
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

    /// Publishes whether the shard can go. Never blocks, like the others: it is said again soon.
    pub fn publish_leave(&self, note: LeaveNote) {
        if let Ok(mut held) = self.leave.try_lock() {
            *held = note;
        }
    }

    /// Whether the shard can go, as last published.
    #[must_use]
    pub fn leave(&self) -> LeaveNote {
        self.leave.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    /// Publishes the shards that are not current, which may include this one. Never blocks, like the others.
    pub fn publish_conditions(&self, conditions: Vec<ConditionNote>) {
        if let Ok(mut held) = self.conditions.try_lock() {
            *held = conditions;
        }
    }

    /// The shards that are not current, as last published.
    #[must_use]
    pub fn conditions(&self) -> Vec<ConditionNote> {
        self.conditions.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }
}
