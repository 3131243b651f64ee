//! Injected faults. `tools/sdk/test_dev.py` checks their effects on real tables.

use super::*;
use crate::Faults;

fn faults(seed: u64, rules: Value) -> Faults {
    Faults::parse(json!({ "seed": seed, "rules": rules }).to_string().as_bytes()).unwrap()
}

fn begin(faults: &mut Faults, operation: &str, body: &Value) -> Script {
    let request = Request::unsigned(operation, body.to_string().as_bytes());
    let mut call = Call::new(request, Options::default()).unwrap();
    faults.inject(&mut call);
    Script::of_call(Ok(call))
}

fn fails(faults: &mut Faults, operation: &str, table: &str) -> bool {
    matches!(
        begin(faults, operation, &json!({ "TableName": table, "Key": key(1) })).step,
        Step::Respond(_)
    )
}

#[test]
fn a_seed_repeats_its_faults_whatever_other_calls_come_between() {
    let failures = |seed, others| {
        let rule = json!({ "fault": "throttle", "table": "things", "operation": "GetItem", "probability": 0.25 });
        let faults = &mut faults(seed, json!([rule]));
        Vec::from_iter((0..400).filter(|_| {
            for _ in 0..others {
                assert!(
                    !fails(faults, "GetItem", "others") && !fails(faults, "DeleteItem", "things")
                );
            }
            fails(faults, "GetItem", "things")
        }))
    };
    assert!((70..130).contains(&failures(1, 0).len()));
    assert_eq!(failures(1, 0), failures(1, 2));
    assert_ne!(failures(1, 0), failures(2, 0));
}

#[test]
fn a_rule_without_an_operation_spares_table_operations_and_ends_after_its_times() {
    let faults = &mut faults(0, json!([{ "fault": "error-before", "times": 2 }]));
    let failed =
        ["DescribeTable", "GetItem", "DeleteItem", "GetItem"].map(|it| fails(faults, it, "things"));
    assert_eq!(failed, [false, true, true, false]);
}

#[test]
fn latencies_add_up_and_precede_the_first_other_fault() {
    let latency = json!({ "fault": "latency", "milliseconds": 20 });
    let faults =
        &mut faults(0, json!([latency, { "fault": "conflict" }, { "fault": "throttle" }, latency]));
    for (operation, expected) in
        [("DeleteItem", "TransactionConflict"), ("GetItem", "ProvisionedThroughputExceeded")]
    {
        let mut script = begin(faults, operation, &json!({ "TableName": "things", "Key": key(1) }));
        assert!(
            matches!(&script.step, Step::Submit(it) if matches!(it[..], [Task::Sleep(40_000_000)]))
        );
        assert_eq!(script.complete(0, Completion::Slept).error().1, format!("{expected}Exception"));
    }
}

#[test]
fn a_conflict_cancels_a_transaction_at_a_member_of_the_rules_table() {
    let faults = &mut faults(0, json!([{ "fault": "conflict", "table": "second" }]));
    let members = ["first", "second", "third"]
        .map(|it| json!({ "Delete": { "TableName": it, "Key": key(1) } }));
    let (_, _, message) =
        begin(faults, "TransactWriteItems", &json!({ "TransactItems": members })).error();
    assert!(message.ends_with("[None, TransactionConflict, None]"), "{message}");
}

#[test]
fn a_rule_that_could_never_work_is_rejected() {
    for (rule, words) in [
        (json!({ "fault": "slow" }), "error-after"),
        (json!({ "fault": "throttle", "tabel": "a" }), "unknown field"),
        (json!({ "fault": "throttle", "operation": "put_item" }), "such as PutItem"),
        (json!({ "fault": "unprocessed", "operation": "GetRecords" }), "does not have"),
        (json!({ "fault": "throttle", "probability": 50 }), "from 0 to 1"),
        (json!({ "fault": "latency" }), "needs milliseconds"),
        (json!({ "fault": "latency", "milliseconds": u64::MAX }), "ten minutes"),
    ] {
        let error = Faults::parse(json!({ "rules": [rule] }).to_string().as_bytes()).unwrap_err();
        assert!(error.message.contains(words), "{}", error.message);
    }
}

#[test]
fn a_rule_may_name_its_table_by_arn() {
    let arn = "arn:aws:dynamodb:us-east-1:000000000000:table/things";
    let faults = &mut faults(0, json!([{ "fault": "error-before", "table": arn }]));
    assert!(fails(faults, "GetItem", "things") && !fails(faults, "GetItem", "others"));
}
