//! Decides when the floor of an index rises to its watermark, so that its tombstones can be purged
//! (**Rule (index floor)**).
//!
//! A rise costs an entry in every partition of the index, and in every idle one of its table. So it comes the sooner the
//! more tombstones wait, and never for a table that has not changed.

use std::time::Duration;

use forebay_core::changes::{Config, Consumer};

use crate::runtime::cluster::{Partition, cover_all};

/// The interval between two rises while one tombstone waits for each of those partitions.
const INTERVAL_MICROS: u64 = 20_000_000;
const INTERVAL_MICROS_MIN: u64 = 1_000_000;

/// What the coordinator does for one index.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Plan {
    pub(super) floor: u64,
    /// The idle groups of the base table that hold the watermark back.
    pub(super) ticks: Vec<u64>,
    /// How long until the next rise is due, unless the floor has passed all changes.
    pub(super) pause: Option<Duration>,
}

pub(super) fn plan(
    consumer: Consumer,
    bases: &[&Partition],
    index: &[&Partition],
    (now_micros, interval_max): (u64, Duration),
) -> Plan {
    let (mut floor, mut tombstones) = (0, 0);
    for status in index.iter().flat_map(|it| &it.status) {
        if let Config::Index { floor: own, .. } = status.config {
            (floor, tombstones) = (own.max(floor), tombstones + status.tombstones.unwrap_or(0));
        }
    }
    if bases.iter().flat_map(|it| &it.status).all(|it| it.changed_micros < floor) {
        return Plan { floor, ..Plan::default() };
    }
    let interval_micros =
        (INTERVAL_MICROS * (bases.len() + index.len()) as u64).checked_div(tombstones);
    let interval_micros = interval_micros
        .unwrap_or(u64::MAX)
        .max(INTERVAL_MICROS_MIN)
        .min(interval_max.as_micros() as u64);
    let due_micros = floor + interval_micros;

    // A backfill's rows are not in the log, and so hold the watermark at 0.
    let progress = |it: &Partition| {
        Some(it.status.as_ref().filter(|it| it.state.backfill.is_none())?.consumer(consumer))
    };
    let watermark =
        bases.iter().map(|it| progress(it).map_or(0, |it| it.delivered.time_micros)).min();
    // **Rule (coverage).**
    let watermark = watermark.filter(|_| cover_all(bases.iter().copied()));
    let holds_back = |it: &Partition| {
        progress(it).is_some_and(|it| it.lag.bytes == 0 && it.delivered.time_micros < due_micros)
    };
    Plan {
        floor: watermark.filter(|it| *it >= due_micros).unwrap_or(floor),
        ticks: bases
            .iter()
            .filter(|it| due_micros <= now_micros && holds_back(it))
            .map(|it| it.group)
            .collect(),
        pause: Some(Duration::from_micros(due_micros.saturating_sub(now_micros)).min(interval_max)),
    }
}
