//! The part of `archive status` that shows what an object store charges for: stored bytes, transfers and requests.

use std::fmt;

use forebay_core::archive::Traffic;
use forebay_core::plural::counted;
use forebay_core::size::{ByteSize, duration};
use serde::Serialize;

const MONTH_DAYS: u64 = 30;
/// Before that, a node's counts are mostly those of its start.
const MEASURED_SECONDS_MIN: u64 = 600;

#[derive(Debug, Default, Serialize)]
pub(super) struct Cost {
    pub(super) log_bytes: u64,
    pub(super) snapshot_bytes: u64,
    /// Including the backups whose tables have expired.
    pub(super) backup_bytes: u64,
    /// This and the next need the cluster.
    pub(super) full_reads: Option<FullReads>,
    pub(super) month: Option<Month>,
}

/// Computed from the stored bytes.
#[derive(Debug, Serialize)]
pub(super) struct FullReads {
    period_days: u32,
    bytes_per_month_max: u64,
}

impl FullReads {
    pub(super) fn new(bytes: u64, period_days: u32) -> FullReads {
        FullReads {
            period_days,
            bytes_per_month_max: bytes * MONTH_DAYS / u64::from(period_days.max(1)),
        }
    }
}

/// What the nodes have counted since their starts, scaled to 30 days.
#[derive(Debug, Serialize)]
pub(super) struct Month {
    #[serde(flatten)]
    traffic: Traffic,
    nodes: usize,
    /// The shortest time in which a node has counted.
    measured_seconds: u64,
}

impl Month {
    /// Each node has its counts, and the seconds that they cover.
    pub(super) fn new(nodes: &[(Traffic, u64)]) -> Option<Month> {
        let sum = |count: fn(&Traffic) -> u64| {
            let rates =
                nodes.iter().map(|(it, seconds)| count(it) as f64 / *seconds.max(&1) as f64);
            (rates.sum::<f64>() * (MONTH_DAYS * 86_400) as f64).round() as u64
        };
        let traffic = Traffic {
            puts: sum(|it| it.puts),
            gets: sum(|it| it.gets),
            lists: sum(|it| it.lists),
            deletes: sum(|it| it.deletes),
            uploaded_bytes: sum(|it| it.uploaded_bytes),
            downloaded_bytes: sum(|it| it.downloaded_bytes),
        };
        Some(Month {
            traffic,
            nodes: nodes.len(),
            measured_seconds: nodes.iter().map(|it| it.1).min()?,
        })
    }
}

impl fmt::Display for Cost {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let parts = [self.log_bytes, self.snapshot_bytes, self.backup_bytes];
        let (total, [log, snapshots, backups]) =
            (ByteSize(parts.iter().sum()), parts.map(ByteSize));
        writeln!(f, "stored    {total}: log {log}, snapshots {snapshots}, backups {backups}")?;
        if let Some(FullReads { period_days, bytes_per_month_max }) = self.full_reads {
            let (period, bytes) = (counted(period_days, "day"), ByteSize(bytes_per_month_max));
            writeln!(f, "full read once in {period}, which downloads up to {bytes} a month")?;
        }
        let Some(Month { traffic, nodes, measured_seconds }) = self.month else { return Ok(()) };
        if measured_seconds < MEASURED_SECONDS_MIN {
            return writeln!(f, "a month   shown once all nodes have run for ten minutes");
        }
        let Traffic { puts, gets, lists, deletes, uploaded_bytes, downloaded_bytes } = traffic;
        let [up, down] = [uploaded_bytes, downloaded_bytes].map(ByteSize);
        write!(f, "a month   {up} up, {down} down; ")?;
        write!(f, "{puts} PUT, {gets} GET, {lists} LIST, {deletes} DELETE ")?;
        writeln!(
            f,
            "(scaled from {} on {})",
            duration(measured_seconds as f64),
            counted(nodes, "node")
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_nodes_counts_are_scaled_by_its_own_uptime() {
        let traffic = Traffic { gets: 10, ..Traffic::default() };
        let month = Month::new(&[(traffic, 86_400), (traffic, 60 * 86_400)]).unwrap();
        assert_eq!((month.traffic.gets, month.measured_seconds), (300 + 5, 86_400));
        assert_eq!(FullReads::new(900, 90).bytes_per_month_max, 300);
    }
}
