//! Requests for partitions whose first leaders have not published their routes yet.

use forebay_core::message::{
    ArchivedBatchWriteReply, BatchOperation, BatchWriteRequest, ErrorCode,
};
use forebay_core::table::TableStatus;

use super::world::{MILLI, TABLE, World, item};
use crate::router::keys;

/// A new table of four partitions, of which MemDS has one.
fn just_created() -> World {
    let mut world = World::new(1, 3, 4, None);
    world.memds.iter_mut().for_each(|memds| memds.records.truncate(1));
    world
}

#[test]
fn writes_to_a_new_table_wait_for_its_routes_at_a_bounded_cost_to_memds() {
    let mut world = just_created();
    (1..=500).for_each(|id| world.put(id, &format!("user-{id}")));
    let items: Vec<Vec<u8>> =
        (501..=525).map(|id| item(&format!("user-{id}"), id).to_bytes().unwrap()).collect();
    let operations = items.iter().map(|bytes| BatchOperation { delete: false, bytes }).collect();
    world.ask(501, &BatchWriteRequest { table: TABLE, epoch: 0, operations });
    world.run_for(20 * MILLI);
    let before = world.memds[0].questions;
    world.run_for(500 * MILLI);
    assert!(world.memds[0].questions - before <= 404, "{}", world.memds[0].questions - before);
    world.memds[1].records.clone_from(&world.partitions);
    world.run_for(50 * MILLI);
    assert!((1..=501).all(|id| world.replies[&id].code().is_none()));
    let batch = keys::message::<ArchivedBatchWriteReply>(&world.replies[&501].payload).unwrap();
    assert!(batch.outcomes.iter().all(|code| *code == 0));
    assert!((1..=525).all(|id| world.written[&id] == 1));
}

#[test]
fn a_missing_route_is_a_missing_table_only_if_the_table_is_being_deleted() {
    for (status, code) in [
        (TableStatus::Active, ErrorCode::Overloaded),
        (TableStatus::Deleting, ErrorCode::UnknownTable),
    ] {
        let mut world = just_created();
        world.table.status = status;
        world.memds.iter_mut().for_each(|memds| memds.records.clear());
        world.put(1, "first");
        world.run_until_answered([1]);
        assert_eq!(world.replies[&1].code(), Some(code));
    }
}
