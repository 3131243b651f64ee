//! The orders of verifications, and their stored findings.

use forebay_core::changes::QueueStatus;
use forebay_core::changes::check::{CheckRequest, Findings, Order, Pass};
use forebay_core::message::PartitionRequest;
use forebay_core::table::{from_json, to_json};

use super::sweeps::Partition;

/// The stored findings, and the number of orders that the pump sees.
fn check(partition: &mut Partition, request: CheckRequest) -> (Option<Findings>, usize) {
    let reply = partition.ask(PartitionRequest::Check(to_json(&request)));
    let status: QueueStatus =
        from_json(reply.partitions[0].status.as_ref().unwrap().as_bytes()).unwrap();
    (reply.records.first().and_then(|json| from_json(json)), status.checks.unwrap().len())
}

#[test]
fn findings_survive_a_restart_and_answer_only_their_own_pass_and_range() {
    let (partition, pass) =
        (&mut Partition::with_items(1, 0), Pass { target: 7, revision: 1, follows: 2 });
    let order = |pass| {
        let (table, table_name, target_name, is_region, up_to_micros) = Default::default();
        CheckRequest::Order(Order { pass, table, table_name, target_name, is_region, up_to_micros })
    };
    let half = Findings { pass, next: Some(vec![128]), differences: 3, ..Findings::default() };
    let complete = Findings { next: None, ..half.clone() };
    assert_eq!(check(partition, CheckRequest::Store(half.clone())), (None, 0), "it has no order");
    assert_eq!(check(partition, order(pass)), (None, 1));
    let of_other_range = Findings { end: Some(vec![9]), ..complete.clone() };
    assert_eq!(check(partition, CheckRequest::Store(of_other_range)), (None, 1));
    check(partition, CheckRequest::Store(half.clone()));
    partition.restart();
    assert_eq!(check(partition, order(pass)), (Some(half), 1));
    assert_eq!(check(partition, CheckRequest::Store(complete.clone())).1, 0);
    partition.restart();
    assert_eq!(check(partition, order(pass)), (Some(complete), 0));
    assert_eq!(check(partition, order(Pass { follows: 3, ..pass })), (None, 1));
}
