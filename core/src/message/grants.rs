//! The messages between GAC (global admission control) servers and shards; see
//! [`crate::admission`].
//!
//! ```text
//!   GAC server ── GrantsRequest: the capacity granted to the shard ──► shard
//!              ◄─ GrantsReply: the shard's demand ───────────────────       immediately
//! ```
//!
//! Both lists come in pages. A last entry for table 0 marks that: in a request it has the page's number, and in a
//! reply it says that another page follows.

use rkyv::{Archive, Serialize};

use super::routes::{ArchivedShardPlace, ShardPlace};
use crate::admission::{Grant, Operation, Report};

/// Tell a shard its grants, and ask for its reports.
#[derive(Clone, Debug, PartialEq, Eq, Archive, Serialize)]
pub struct GrantsRequest {
    /// Random id of the server since its start.
    pub server: u64,
    /// The number of the list of nodes that it has; 0: none.
    pub nodes: u64,
    /// None, if the server does not know what every shard wants.
    pub grants: Vec<GrantEntry>,
    /// Numbers of shards that have no room for what partitions saved.
    pub crowded: Vec<u32>,
}

/// A [`Grant`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Archive, Serialize)]
pub struct GrantEntry {
    table: u64,
    part: u64,
    moved: i64,
    writes: bool,
}

/// What a shard's clients want.
#[derive(Clone, Debug, PartialEq, Eq, Archive, Serialize)]
pub struct GrantsReply {
    /// The cluster's random id; zeros on a node that stands alone.
    pub cluster: [u8; 16],
    /// The number of the list of nodes: a later one has a higher one.
    pub nodes: u64,
    /// The number of this shard ([`Peer`](crate::liveness::Peer)).
    pub peer: u32,
    /// Of every table that has a limit.
    pub reports: Vec<ReportEntry>,
    /// Every shard of the cluster, if the caller has another list of nodes.
    pub shards: Vec<ShardPlace>,
    /// Whether this one has room for what partitions saved.
    pub has_room: bool,
}

/// A [`Report`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Archive, Serialize)]
pub struct ReportEntry {
    table: u64,
    wanted: u64,
    saved: i64,
    writes: bool,
}

fn operation(writes: bool) -> Operation {
    if writes { Operation::Write } else { Operation::Read }
}

impl From<&Grant> for GrantEntry {
    fn from(grant: &Grant) -> GrantEntry {
        let Grant { table, operation, part, moved } = *grant;
        GrantEntry { table, part, moved, writes: operation == Operation::Write }
    }
}

impl GrantsRequest {
    /// Tables in a page. Each has up to two entries.
    pub const PAGE_TABLES: usize = 512;
}

impl GrantEntry {
    /// Asks for the page with this number, from 0.
    #[must_use]
    pub fn page(number: u16) -> GrantEntry {
        GrantEntry { table: 0, part: number.into(), moved: 0, writes: false }
    }
}

impl ReportEntry {
    /// Says that another page follows.
    pub const MORE: ReportEntry = ReportEntry { table: 0, wanted: 0, saved: 0, writes: false };
}

impl ArchivedGrantsRequest {
    /// The positions of the shard's tables whose reports are wanted.
    #[must_use]
    pub fn tables(&self) -> std::ops::Range<usize> {
        let Some(mark) = self.grants.last().filter(|it| it.table == 0) else {
            return 0..usize::MAX;
        };
        let first = usize::from(mark.part.to_native() as u16) * GrantsRequest::PAGE_TABLES;
        first..first + GrantsRequest::PAGE_TABLES
    }
}

impl ArchivedGrantEntry {
    /// The grant.
    #[must_use]
    pub fn to_grant(&self) -> Grant {
        Grant {
            table: self.table.to_native(),
            operation: operation(self.writes),
            part: self.part.to_native(),
            moved: self.moved.to_native(),
        }
    }
}

impl From<&Report> for ReportEntry {
    fn from(report: &Report) -> ReportEntry {
        let Report { table, operation, wanted, saved } = *report;
        ReportEntry { table, wanted, saved, writes: operation == Operation::Write }
    }
}

impl ArchivedReportEntry {
    /// The report.
    #[must_use]
    pub fn to_report(&self) -> Report {
        Report {
            table: self.table.to_native(),
            operation: operation(self.writes),
            wanted: self.wanted.to_native(),
            saved: self.saved.to_native(),
        }
    }
}

const _: () =
    assert!(size_of::<ArchivedGrantEntry>() == 32 && size_of::<ArchivedReportEntry>() == 32);
const _: () = assert!(size_of::<ArchivedShardPlace>() == 24);

#[cfg(test)]
mod tests {
    use rkyv::rancor::Failure;

    use super::*;

    fn hex(bytes: &[u8]) -> String {
        bytes.iter().map(|byte| format!("{byte:02x}")).collect()
    }

    #[test]
    fn golden_bytes_of_grants_and_reports() {
        let grant = Grant { table: 7, operation: Operation::Write, part: 1 << 31, moved: -2 };
        let request =
            GrantsRequest { server: 9, nodes: 3, grants: vec![(&grant).into()], crowded: vec![5] };
        let bytes = rkyv::to_bytes::<Failure>(&request).unwrap();
        let golden = [
            "0700000000000000", // table
            "0000008000000000", // part
            "feffffffffffffff", // moved
            "0100000000000000", // writes, padding
            "05000000",         // crowded
            "00000000",         // padding
            "0900000000000000", // server
            "0300000000000000", // nodes
            "c8ffffff",         // grants: 56 back
            "01000000",         // how many
            "e0ffffff",         // crowded: 32 back
            "01000000",         // how many
        ];
        assert_eq!(hex(&bytes), golden.concat());
        let read = rkyv::access::<ArchivedGrantsRequest, Failure>(&bytes).unwrap();
        assert_eq!(read.grants[0].to_grant(), grant);
        let report = Report { table: 7, operation: Operation::Read, wanted: 5, saved: -1 };
        let (cluster, reports) = ([0xcc; 16], vec![(&report).into()]);
        let shards = Vec::new();
        let reply = GrantsReply { cluster, nodes: 3, peer: 256, reports, shards, has_room: true };
        let bytes = rkyv::to_bytes::<Failure>(&reply).unwrap();
        let golden = [
            "0700000000000000",                 // table
            "0500000000000000",                 // wanted
            "ffffffffffffffff",                 // saved
            "0000000000000000",                 // reads, padding
            "cccccccccccccccccccccccccccccccc", // cluster
            "0300000000000000",                 // nodes
            "00010000",                         // this shard
            "c4ffffff",                         // reports: 60 back
            "01000000",                         // how many
            "dcffffff",                         // shards: none, nowhere
            "00000000",                         // none
            "01000000",                         // has_room, padding
        ];
        assert_eq!(hex(&bytes), golden.concat());
        let read = rkyv::access::<ArchivedGrantsReply, Failure>(&bytes).unwrap();
        assert_eq!(read.reports[0].to_report(), report);
    }
}
