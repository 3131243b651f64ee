//! The orders of verifications, and their stored findings.

use forebay_core::changes::check::{CheckRequest, Findings, Order, Pass};
use forebay_core::changes::{Config, IndexTarget, QueueStatus};
use forebay_core::message::PartitionRequest;
use forebay_core::table::{Index, KeySchema, KeyType, Projected, from_json, to_json};

use super::sweeps::Partition;

/// The stored findings, and the number of orders that the pump sees.
fn check(partition: &mut Partition, request: CheckRequest) -> (Option<Findings>, usize) {
    let reply = partition.ask(PartitionRequest::Check(to_json(&request)));
    let status: QueueStatus =
        from_json(reply.partitions[0].status.as_ref().unwrap().as_bytes()).unwrap();
    (reply.records.first().and_then(|json| from_json(json)), status.checks.unwrap().len())
}

fn order(pass: Pass) -> CheckRequest {
    let (table, table_name, target_name, is_region, up_to_micros) = Default::default();
    CheckRequest::Order(Order { pass, table, table_name, target_name, is_region, up_to_micros })
}

#[test]
fn a_deleted_index_leaves_no_order_and_no_findings() {
    let partition = &mut Partition::with_items(1, 0);
    let status = partition.ask(PartitionRequest::Tick).partitions.remove(0).status.unwrap();
    let mut base =
        from_json::<QueueStatus>(status.as_bytes()).unwrap().config.base().unwrap().clone();
    let target = |&table: &u64| {
        let (name, schema) = (table.to_string(), KeySchema::partition_only("a", KeyType::S).into());
        let index = Index {
            name,
            schema,
            projected: Projected::All,
            is_local: false,
            declared_capacity: None,
        };
        IndexTarget { index, table, backfill: 0 }
    };
    let mut configure = |partition: &mut Partition, tables: &[u64]| {
        (base.revision, base.indexes) = (base.revision + 1, tables.iter().map(target).collect());
        partition.ask(PartitionRequest::Configure(to_json(&Config::Base(base.clone().into()))));
    };
    configure(partition, &[7, 8]);
    let [deleted, kept] = [7, 8].map(|target| {
        let pass = Pass { target, ..Pass::default() };
        let findings = Findings { pass, next: Some(vec![128]), ..Findings::default() };
        check(partition, order(pass));
        check(partition, CheckRequest::Store(findings)).0.unwrap()
    });
    configure(partition, &[8]);
    assert_eq!(check(partition, CheckRequest::Read(deleted.pass)), (None, 1));
    assert_eq!(check(partition, CheckRequest::Read(kept.pass)), (Some(kept), 1));
}

#[test]
fn findings_survive_a_restart_and_answer_only_their_own_pass_and_range() {
    let (partition, pass) =
        (&mut Partition::with_items(1, 0), Pass { target: 7, revision: 1, follows: 2 });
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
