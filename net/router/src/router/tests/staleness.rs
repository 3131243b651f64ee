//! Which replica serves an eventually consistent read of the DynamoDB API.

use std::collections::BTreeSet;

use forebay_core::admission::Units;
use forebay_core::message::{
    ArchivedEventual, EVENTUAL_VERSION, Envelope, ErrorCode, GetReply, GetRequest, Kind, Lag,
    Lagging, PageReply, QueryRequest, Report, ScanRequest,
};

use super::http::post;
use super::reply::say;
use super::world::{MILLI, World};
use crate::frame::{self, Frame, SendBuf};

/// The node in the router's zone.
const NEAR: usize = 2;

const READS: [(&str, &str); 5] = [
    ("GetItem", r#"{"TableName":"users","Key":{"k":{"S":"a"}}}"#),
    ("GetItem", r#"{"TableName":"users","Key":{"k":{"S":"a"}},"ReturnConsumedCapacity":"TOTAL"}"#),
    ("BatchGetItem", r#"{"RequestItems":{"users":{"Keys":[{"k":{"S":"a"}}]}}}"#),
    (
        "Query",
        r#"{"TableName":"users","KeyConditionExpression":"k = :k","ExpressionAttributeValues":{":k":{"S":"a"}}}"#,
    ),
    ("Scan", r#"{"TableName":"users"}"#),
];

/// The replicas of an empty table, as far as reads with a limit on staleness concern them.
#[derive(Default)]
pub(super) struct Replicas {
    stale: BTreeSet<usize>,
    /// Only the stale replicas still have the table.
    pub(super) is_table_deleted: bool,
    /// A MemDS server that has missed that deletion too.
    pub(super) stale_memds: Option<usize>,
    /// How long the MemDS servers take to respond.
    pub(super) memds_nanos: u64,
    /// The node of each read with a limit.
    asked: Vec<usize>,
}

impl Replicas {
    /// Responds to a read with a limit, or to a Put for the deleted table. Returns false for any other request.
    pub(super) fn serve(
        &mut self,
        node: usize,
        frame: &Frame<'_>,
        envelope: &Envelope<'_>,
        out: &mut SendBuf,
    ) -> bool {
        let (kind, correlation) = (Kind::from_wire(frame.kind), frame.correlation);
        if self.is_table_deleted && kind == Some(Kind::Put) {
            let has_table = self.stale.contains(&node);
            let code = if has_table { ErrorCode::NotLeader } else { ErrorCode::UnknownTable };
            say(out, correlation, code);
            return true;
        }
        let limit = match kind {
            _ if frame.message_version != EVENTUAL_VERSION => return false,
            Some(Kind::Get) => frame
                .message::<ArchivedEventual<GetRequest<'_>>>()
                .map(|it| it.staleness_max_millis),
            Some(Kind::Query) => frame
                .message::<ArchivedEventual<QueryRequest<'_>>>()
                .map(|it| it.staleness_max_millis),
            _ => frame
                .message::<ArchivedEventual<ScanRequest<'_>>>()
                .map(|it| it.staleness_max_millis),
        };
        assert_eq!(limit.unwrap(), 1_000);
        self.asked.push(node);
        let absent = Lagging { reply: GetReply { item: None }, lag: Lag::NONE };
        match kind {
            _ if self.stale.contains(&node) => say(out, correlation, ErrorCode::TooStale),
            _ if self.is_table_deleted => say(out, correlation, ErrorCode::UnknownTable),
            Some(Kind::Get) if envelope.report == Report::Table => {
                let envelope = Envelope { consumed: Some(Units::ZERO), ..Envelope::EMPTY };
                frame::append_with(out, correlation, &envelope, &absent)
            }
            Some(Kind::Get) => frame::append(out, correlation, &absent),
            _ => {
                let page = PageReply {
                    items: &[],
                    count: 0,
                    scanned_count: 0,
                    resume: None,
                    next_hash: None,
                };
                let envelope = Envelope { bytes_read: Some(0), ..Envelope::EMPTY };
                frame::append_with(out, correlation, &envelope, &page);
            }
        }
        true
    }
}

fn world() -> World {
    let mut world = World::new(1, 3, 1, None);
    world.router.limit_staleness(1_000);
    world
}

/// Sends one of [`READS`], and returns the nodes that got it with a limit, and how many milliseconds it took.
fn read(world: &mut World, (operation, body): (&str, &str)) -> (Vec<usize>, u64) {
    let (conn, began) = (world.connect_http(), world.now);
    world.send_http(conn, post(operation, body));
    let mut statuses = Vec::new();
    while statuses.is_empty() {
        world.run_for(MILLI);
        statuses = world.take_statuses(conn);
    }
    assert_eq!(statuses, [200], "{operation}");
    (std::mem::take(&mut world.replicas.asked), world.now.since(began) / MILLI)
}

#[test]
fn reads_stay_in_the_zone_unless_its_replica_has_been_stale_in_the_last_second() {
    let mut world = world();
    let leader = world.partitions[0].leader;
    for request in READS {
        assert_eq!(read(&mut world, request).0, [NEAR]);
        world.replicas.stale.insert(NEAR);
        assert_eq!(read(&mut world, request).0, [NEAR, leader]);
        world.replicas.stale.clear();
        let asked = BTreeSet::from_iter((0..4).flat_map(|_| read(&mut world, request).0));
        assert_eq!(asked, BTreeSet::from([0, 1]), "the other two share the reads");
        world.run_for(1_000 * MILLI);
    }
    assert_eq!(
        (world.metrics().stale_replicas_skipped.get(), world.metrics().stale_reads.get()),
        (5, 0)
    );
}

#[test]
fn any_replica_serves_a_read_that_finds_no_fresh_one_in_300_ms() {
    let mut world = world();
    world.replicas.stale.extend(0..3);
    let (asked, millis) = read(&mut world, READS[0]);
    assert_eq!(BTreeSet::from_iter(asked), world.replicas.stale);
    assert!((300..400).contains(&millis), "{millis} ms");
    assert_eq!(world.metrics().stale_reads.get(), 1);
}

#[test]
fn a_replica_that_has_missed_its_tables_deletion_serves_no_read() {
    for request @ (operation, body) in READS {
        let mut world = world();
        read(&mut world, request);
        world.replicas.stale.insert(NEAR);
        world.replicas.is_table_deleted = true;
        let conn = world.connect_http();
        world.send_http(conn, post(operation, body));
        world.run_for(1_000 * MILLI);
        assert_eq!(world.take_statuses(conn), [400], "{operation}");
    }
}

#[test]
fn a_read_waits_for_a_slow_memds_before_it_falls_back_on_a_stale_replica() {
    for (is_table_deleted, status, stale_reads) in [(true, 400, 0), (false, 200, 1)] {
        let mut world = world();
        read(&mut world, READS[0]);
        world.replicas.stale.extend(0..3);
        world.replicas.is_table_deleted = is_table_deleted;
        world.replicas.memds_nanos = 450 * MILLI;
        let conn = world.connect_http();
        world.send_http(conn, post(READS[0].0, READS[0].1));
        world.run_for(3_000 * MILLI);
        assert_eq!(world.take_statuses(conn), [status]);
        assert_eq!(world.metrics().stale_reads.get(), stale_reads);
    }
}

#[test]
fn the_cached_name_serves_a_stale_read_if_no_memds_server_responds() {
    for (is_down, millis_max) in [(true, 450), (false, 1_450)] {
        let mut world = world();
        read(&mut world, READS[0]);
        world.replicas.stale.extend(0..3);
        match is_down {
            true => (0..2).for_each(|server| world.stop_memds(server)),
            false => world.replicas.memds_nanos = 60_000 * MILLI,
        }
        let (_, millis) = read(&mut world, READS[0]);
        assert!(millis < millis_max, "{millis} ms");
        assert_eq!(world.metrics().stale_reads.get(), 1);
    }
}

#[test]
fn a_memds_server_that_has_missed_a_tables_deletion_does_not_outweigh_another() {
    for server in 0..2 {
        let mut world = world();
        read(&mut world, READS[0]);
        world.replicas.stale.extend(0..3);
        (world.replicas.is_table_deleted, world.replicas.stale_memds) = (true, Some(server));
        let conn = world.connect_http();
        world.send_http(conn, post(READS[0].0, READS[0].1));
        // The read waits until its deadline, because this server never catches up.
        world.run_for(30_000 * MILLI);
        assert_eq!(world.metrics().stale_reads.get(), 0);
        let statuses = world.take_statuses(conn);
        assert!(matches!(statuses[..], [400..=599]), "{statuses:?}");
    }
}

#[test]
fn a_replica_that_has_missed_its_tables_deletion_does_not_keep_a_write_waiting() {
    let mut world = world();
    read(&mut world, READS[0]);
    world.replicas.stale.insert(NEAR);
    world.replicas.is_table_deleted = true;
    world.put(1, "a");
    world.run_for(200 * MILLI);
    assert_eq!(world.replies[&1].code(), Some(ErrorCode::UnknownTable));
}

#[test]
fn strong_reads_and_native_reads_get_no_limit() {
    let mut world = world();
    let strong = r#"{"TableName":"users","Key":{"k":{"S":"a"}},"ConsistentRead":true}"#;
    assert_eq!(read(&mut world, ("GetItem", strong)).0, [0; 0]);
    super::get(&mut world, 1, "a", false);
    world.run_until_answered([1]);
    assert_eq!(world.replicas.asked, [0; 0]);
}

forebay_core::catches! {
    FallBackUnchecked => a_read_waits_for_a_slow_memds_before_it_falls_back_on_a_stale_replica,
}
