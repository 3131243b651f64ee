//! TransactWriteItems, TransactGetItems and ExecuteTransaction, and plain writes that meet a lock.

use forebay_core::item::Item;
use forebay_core::message::transact::{
    self, Address, Commitment, Cost, Reason, Step as Native, TransactReply, TransactRequest,
};
use forebay_core::message::{Kind, WriteReply};
use forebay_core::time::Nanos;
use forebay_core::transaction::HOME_TABLE;

use super::*;
use crate::Placement;
use crate::auth::{Caller, Entry, Grants, KeyInfo, Rights};

const WRITE: &str = "TransactWriteItems";

fn put(sort: u32) -> Value {
    json!({ "Put": { "TableName": "things", "Item": key(sort) } })
}

fn check(table: &str, sort: u32) -> Value {
    let condition = "attribute_exists(pk)";
    json!({ "ConditionCheck": { "TableName": table, "Key": key(sort), "ConditionExpression": condition } })
}

fn get(sort: u32) -> Value {
    json!({ "Get": { "TableName": "things", "Key": key(sort) } })
}

fn items(items: &[Value]) -> Value {
    json!({ "TransactItems": items, "ReturnConsumedCapacity": "TOTAL" })
}

fn statements(texts: &[&str]) -> Value {
    json!({ "TransactStatements": Vec::from_iter(texts.iter().map(|it| json!({ "Statement": it }))) })
}

fn cost(position: u8, halves: u64) -> Cost {
    Cost { position, halves, bytes: 1 }
}

fn stored() -> Vec<u8> {
    Item::new().with("pk", "a").with("n", 1_u64).to_bytes().unwrap()
}

impl Script {
    /// A call whose keys are cached in these partitions, at its first round.
    fn located(operation: &str, body: &Value, partitions: &[u64]) -> Script {
        let mut script = Script::new(operation, body);
        script.locate(partitions);
        script
    }

    #[track_caller]
    fn locate(&mut self, partitions: &[u64]) -> &mut Script {
        let step = &self.step;
        assert!(
            matches!(step, Step::Submit(it) if matches!(it[..], [Task::Locate(_)])),
            "{step:?}"
        );
        let partitions = partitions.iter().copied().map(Some).collect();
        self.complete(0, Completion::Located(Placement { partitions, unix_micros: 77, random: 5 }))
    }

    #[track_caller]
    fn sent_step(&self) -> TransactRequest {
        rkyv::from_bytes::<_, Failure>(&self.sent().payload).unwrap()
    }

    /// Answers the Decide that was sent. An earlier attempt has committed if `is_replay`.
    #[track_caller]
    fn commit(&mut self, is_replay: bool, costs: Vec<Cost>) -> &mut Script {
        let TransactRequest { table, key, step: Native::Decide(decide) } = self.sent_step() else {
            panic!("{:?}", self.sent_step())
        };
        let (mut attempt, participants) = (decide.identity.attempt, decide.participants);
        attempt.id += u64::from(is_replay);
        let keeper = (!participants.is_empty()).then_some(Address { table, key });
        let commitment = Commitment { attempt, commit_micros: 99, participants, keeper, costs };
        self.reply(0, reply(&TransactReply::Committed(commitment)))
    }

    #[track_caller]
    fn reasons(&self) -> Value {
        assert_eq!(self.error().1, "TransactionCanceledException", "{}", self.error().2);
        self.response().1["CancellationReasons"].clone()
    }
}

/// A receipt is found by its request's digest. If a release computed another one, a retry through a router of that release
/// would take effect a second time.
#[test]
fn golden_digests_of_requests() {
    let update = json!({ "Update": {
        "TableName": "things", "Key": key(3), "UpdateExpression": "SET a.b = if_not_exists(c, :n) ADD d :n REMOVE e[0]",
        "ConditionExpression": "size(f) < :n OR NOT begins_with(g, :s)",
        "ExpressionAttributeValues": { ":n": { "N": "1" }, ":s": { "S": "x" } },
    } });
    let statement = "UPDATE things SET n = n + 1 WHERE pk = 'a' AND sk = 1 AND m IN [1, 2]";
    let scripts = [
        Script::located(WRITE, &items(&[put(1), check("things", 2), update]), &[3, 3, 3]),
        Script::located("ExecuteTransaction", &statements(&[statement]), &[3]),
    ];
    let digests = scripts.map(|script| match script.sent_step().step {
        Native::Decide(decide) => decide.digest,
        step => panic!("{step:?}"),
    });
    assert_eq!(digests, [15_936_413_811_648_215_381, 236_294_206_086_542_852]);
}

#[test]
fn in_dev_a_token_is_bound_to_the_reports_that_its_request_asks_for() {
    let digest = |more: Value| {
        let body = merged(items(&[put(1)]), &more).to_string();
        let options = Options { compares_reports: true, ..Options::default() };
        let mut script =
            Script::of_call(Call::new(Request::unsigned(WRITE, body.as_bytes()), options));
        let Native::Decide(decide) = script.locate(&[3]).sent_step().step else { panic!() };
        decide.digest
    };
    let total = digest(json!({}));
    assert_eq!(total, digest(json!({ "ReturnItemCollectionMetrics": "NONE" })));
    assert_ne!(total, digest(json!({ "ReturnItemCollectionMetrics": "SIZE" })));
    assert_ne!(total, digest(json!({ "ReturnConsumedCapacity": "INDEXES" })));
}

#[test]
fn a_transaction_within_one_partition_is_one_request_and_a_replay_reports_read_units() {
    for (is_replay, kind, units) in
        [(false, "WriteCapacityUnits", 6.0), (true, "ReadCapacityUnits", 4.0)]
    {
        let mut script = Script::located(WRITE, &items(&[put(1), check("things", 2)]), &[3, 3]);
        let costs = if is_replay { Vec::new() } else { vec![cost(0, 8), cost(1, 4)] };
        let expected = json!([{ "TableName": "things", "CapacityUnits": units, kind: units }]);
        assert_eq!(
            script.commit(is_replay, costs).response(),
            (200, json!({ "ConsumedCapacity": expected }))
        );
    }
}

#[test]
fn the_first_transaction_over_two_tables_creates_the_home_table_and_waits_for_it() {
    let body = items(&[put(1), check("others", 1)]).to_string();
    let mut call =
        Call::new(Request::unsigned(WRITE, body.as_bytes()), Options::default()).unwrap();
    let step = call.begin();
    let mut script = Script { call: Some(call), step, tables: [None, None], derived: None };
    let advance = |script: &mut Script, index, completion| {
        script.step = script.call.as_mut().unwrap().complete(index, completion);
    };
    let resolve = |script: &mut Script, status: Option<TableStatus>| {
        let Step::Submit(tasks) = &script.step else { panic!("{:?}", script.step) };
        assert!(matches!(&tasks[2], Task::Resolve { name, .. } if name == HOME_TABLE));
        advance(script, 0, Completion::Table(Arc::new(table(1))));
        advance(script, 1, Completion::Table(Arc::new(table(2))));
        let home =
            status.map(|status| Completion::Table(Arc::new(TableRecord { status, ..table(9) })));
        advance(script, 2, home.unwrap_or(Completion::Reply(error(ErrorCode::UnknownTable, ""))));
    };
    resolve(&mut script, None);
    assert_eq!(script.sent().kind, Kind::CreateTable);
    advance(&mut script, 0, Completion::Reply(error(ErrorCode::TableExists, "")));
    for status in [None, Some(TableStatus::Creating)] {
        resolve(&mut script, status);
        assert!(matches!(&script.step, Step::Submit(it) if matches!(it[..], [Task::Sleep(_)])));
        advance(&mut script, 0, Completion::Slept);
    }
    resolve(&mut script, Some(TableStatus::Active));
    let prepared = |cost| reply(&TransactReply::Prepared { time_micros: 80, costs: vec![cost] });
    script.locate(&[3, 3]).reply(1, prepared(cost(1, 4))).reply(0, prepared(cost(0, 8)));
    assert_eq!(script.sent_step().table, 9);
    script.commit(false, Vec::new()).reply(0, reply(&TransactReply::Done));
    assert!(script.call.as_ref().unwrap().must_finish());
    let consumed = &script.reply(1, reply(&TransactReply::Done)).response().1["ConsumedCapacity"];
    assert_eq!(
        (&consumed[0]["CapacityUnits"], &consumed[1]["CapacityUnits"]),
        (&json!(4.0), &json!(2.0))
    );
    assert_eq!(script.call.unwrap().take_afterwards().len(), 1, "the home's Release");
}

#[test]
fn a_cancellation_has_a_reason_for_each_position() {
    let mut script = Script::located(WRITE, &items(&[1, 2, 3, 4].map(put)), &[3; 4]);
    let invalid = transact::Failure::new(ErrorCode::InvalidExpression, "an operand is wrong");
    let reasons =
        [Reason::ConditionFailed(Some(stored())), Reason::Conflict, Reason::Invalid(invalid)];
    script.reply(0, reply(&TransactReply::Cancelled((1..).zip(reasons).collect())));
    let item = json!({ "pk": { "S": "a" }, "n": { "N": "1" } });
    let expected = json!([
        { "Code": "None" },
        { "Code": "ConditionalCheckFailed", "Message": "The conditional request failed", "Item": item },
        { "Code": "TransactionConflict", "Message": "Transaction is ongoing for the item" },
        { "Code": "ValidationError", "Message": "An operand is wrong" },
    ]);
    assert_eq!(script.reasons(), expected);
    let codes = "[None, ConditionalCheckFailed, TransactionConflict, ValidationError]";
    assert!(script.error().2.ends_with(codes));
}

#[test]
fn each_ending_has_its_exception() {
    let failure = transact::Failure::new(ErrorCode::Overloaded, "wait");
    let rejected = |detail| with_detail(reply(&TransactReply::Rejected(failure.clone())), detail);
    for (answer, status, name) in [
        (reply(&TransactReply::Mismatch), 400, "IdempotentParameterMismatchException"),
        (
            reply(&TransactReply::Cancelled(vec![(0, Reason::OwnToken)])),
            400,
            "TransactionInProgressException",
        ),
        (rejected(write_throttle()), 400, "ProvisionedThroughputExceededException"),
        (rejected(ErrorCause::Conflict.into()), 503, "ServiceUnavailable"),
    ] {
        let mut script = Script::located(WRITE, &items(&[put(1)]), &[3]);
        script.reply(0, answer.clone());
        if name == "IdempotentParameterMismatchException" {
            script.locate(&[3]).reply(0, answer);
        }
        assert_eq!((script.error().0, &*script.error().1), (status, name));
    }
}

#[test]
fn a_lost_decision_is_resolved_with_pauses_and_is_a_500_after_the_timeout() {
    let mut script = Script::located(WRITE, &items(&[put(1)]), &[3]);
    let lost = || error(ErrorCode::LeadershipLost, "lost");
    script.reply(0, lost()).reply(0, lost()).complete(0, Completion::Slept);
    assert!(matches!(script.sent_step().step, Native::Resolve { .. }));
    script.call.as_mut().unwrap().set_clock(Nanos(11 * Nanos::PER_SECOND));
    // This error would otherwise start the call again.
    let (status, _, message) = script.reply(0, error(ErrorCode::UnknownTable, "")).error();
    assert!(status == 500 && message.contains("the same ClientRequestToken"), "{message}");
}

#[test]
fn a_transaction_starts_again_with_a_table_that_was_created_again() {
    let body = items(&[put(1)]).to_string();
    let mut script = Script::with_tables(WRITE, body.as_bytes(), [Some(table(1)), Some(table(2))]);
    let unknown = || error(ErrorCode::UnknownTable, "");
    assert_eq!(
        script.locate(&[3]).reply(0, unknown()).reply(0, unknown()).locate(&[4]).sent_step().table,
        2
    );
    assert_eq!(script.commit(false, Vec::new()).response().0, 200);
}

#[test]
fn reads_are_returned_by_position() {
    let found = vec![(cost(0, 4), None), (cost(1, 4), Some(stored()))];
    let found = || reply(&TransactReply::Items { slot: 1, items: found.clone() });
    let mut gets = Script::located("TransactGetItems", &items(&[get(1), get(2)]), &[3, 3]);
    assert!(!gets.call.as_ref().unwrap().must_finish());
    let (_, body) = gets.reply(0, found()).response();
    assert_eq!(
        body["Responses"],
        json!([{}, { "Item": { "pk": { "S": "a" }, "n": { "N": "1" } } }])
    );
    assert_eq!(body["ConsumedCapacity"][0]["ReadCapacityUnits"], 4.0);
    let [first, second] =
        [1, 2].map(|sk| format!("SELECT n FROM things WHERE pk = 'a' AND sk = {sk}"));
    let mut selects =
        Script::located("ExecuteTransaction", &statements(&[&first, &second]), &[3, 3]);
    let expected = json!({ "Responses": [{}, { "Item": { "n": { "N": "1" } } }] });
    assert_eq!(selects.reply(0, found()).response().1, expected);
}

#[test]
fn invalid_requests_are_rejected_before_anything_is_sent() {
    let with = |more: Value| json!({ "Put": merged(put(1)["Put"].clone(), &more) });
    let large = |sort| {
        with(json!({ "Item": merged(key(sort), &json!({ "a": { "S": "x".repeat(390_000) } })) }))
    };
    // Each expression holds 40 copies of its value.
    let inflated = with(json!({
        "ConditionExpression": vec!["a = :v"; 40].join(" OR "),
        "ExpressionAttributeValues": { ":v": { "S": "x".repeat(50_000) } },
    }));
    let update = json!({ "Update": { "TableName": "things", "Key": key(1) } });
    let empty = with(json!({ "Item": merged(key(1), &json!({ "pk": { "S": "" } })) }));
    for (body, words) in [
        (items(&[Value::Null]), "should contain Delete or Put"),
        (
            items(&[]),
            "Value at 'TransactItems' failed to satisfy constraint: Member must have length greater than or equal to 1",
        ),
        (items(&Vec::from_iter((0..101).map(put))), "length less than or equal to 100"),
        (items(&[merged(put(1), &check("things", 2))]), "can only contain one of"),
        (items(&[json!({})]), "should contain Delete or Put"),
        (items(&[update]), "'transactItems.1.member.update.updateExpression' failed"),
        (items(&[with(json!({ "Expected": {} }))]), "does not support the parameter Expected"),
        (items(&[check(HOME_TABLE, 1)]), "not name the internal table"),
        (items(&[empty]), "cannot contain an empty string"),
        (
            merged(items(&[put(1)]), &json!({ "ClientRequestToken": "x".repeat(37) })),
            "less than or equal to 36",
        ),
        (items(&Vec::from_iter((0..11).map(large))), "larger than 4 MB"),
        (items(&vec![inflated; 10]), "larger than 4 MB"),
    ] {
        Script::new(WRITE, &body).assert_invalid(words);
    }
    Script::located(WRITE, &items(&[put(1), check("things", 1)]), &[3, 3])
        .assert_invalid("multiple operations on one item");
    let keyless = Script::new(WRITE, &items(&[put(2), with(json!({ "Item": {} }))]));
    assert_eq!(keyless.reasons()[1]["Code"], "ValidationError");
}

#[test]
fn statements_fail_with_their_positions() {
    let delete = "DELETE FROM things WHERE pk = 'a' AND sk = 1";
    let select = "SELECT * FROM things WHERE pk = 'a' AND sk = 2";
    for (texts, words) in [
        ([delete, select], "cannot mix reads and writes"),
        (
            [delete, &format!("{delete} RETURNING ALL OLD *")],
            "Statements[1]: RETURNING clause is not",
        ),
        (
            [select, "SELECT * FROM things WHERE pk = 'a'"],
            "Statements[1]: Select statements within",
        ),
        ([&format!("{select} AND n = 1"), select], "Statements[0]: Select statements within"),
        (["SELECT * FROM things.abc", select], "Statements[0]: Reads on indices"),
        (
            [delete, "EXISTS(SELECT * FROM things WHERE pk = 'b' AND sk = 1)"],
            "Statements[1]: EXISTS() must contain",
        ),
        ([delete, "EXISTS(SELECT * FROM things)"], "Statements[1]: EXISTS() must contain"),
    ] {
        Script::new("ExecuteTransaction", &statements(&texts)).assert_invalid(words);
    }
    let keyless = Script::new(
        "ExecuteTransaction",
        &statements(&[delete, "DELETE FROM things WHERE pk = 'b'"]),
    );
    assert_eq!(keyless.reasons()[1]["Code"], "ValidationError");
    let body = statements(&[delete, "INSERT INTO things VALUE {'pk': 'a', 'sk': 2}"]);
    let failed = (0..2).map(|position| (position, Reason::ConditionFailed(None))).collect();
    let mut script = Script::located("ExecuteTransaction", &body, &[3, 3]);
    script.reply(0, reply(&TransactReply::Cancelled(failed)));
    assert!(script.error().2.ends_with("[ConditionalCheckFailed, DuplicateItem]"));
    let missing =
        Script::with_tables("ExecuteTransaction", body.to_string().as_bytes(), [None, None]);
    assert_eq!(missing.reasons()[0]["Code"], "ResourceNotFound");
}

#[test]
fn a_check_needs_the_right_to_read_and_a_write_the_right_to_write() {
    let rights =
        Rights { read: vec!["others".into()], write: vec!["things".into()], admin: Vec::new() };
    let key = KeyInfo {
        id: String::new(),
        name: String::new(),
        created_unix_seconds: 0,
        rights,
        retry_ids: Default::default(),
    };
    let is_allowed = |operation, body: Value| {
        let request = Request::unsigned(operation, body.to_string().as_bytes());
        let denial = Call::signed(request, Options::default(), &key).err();
        denial
            .inspect(|it| assert!(String::from_utf8_lossy(&it.body).contains("AccessDenied")))
            .is_none()
    };
    assert!(is_allowed(WRITE, items(&[put(1), check("others", 1)])));
    assert!(!is_allowed(WRITE, items(&[put(1), check("things", 2)])));
    assert!(!is_allowed("TransactGetItems", items(&[get(1)])));
    let [exists, delete] =
        ["EXISTS(SELECT * FROM others WHERE pk = 'a')", "DELETE FROM others WHERE pk = 'a'"];
    assert!(is_allowed(
        "ExecuteTransaction",
        statements(&[exists, "DELETE FROM things WHERE pk = 'a'"])
    ));
    assert!(!is_allowed("ExecuteTransaction", statements(&[exists, delete])));
}

#[test]
fn a_plain_write_to_a_locked_item_is_a_conflict_and_stays_unprocessed_in_a_batch() {
    let locked = || overloaded(ErrorCause::Conflict.into());
    let (status, name, _) = Script::new("PutItem", &put(1)["Put"]).reply(0, locked()).error();
    assert_eq!((status, &*name), (400, "TransactionConflictException"));
    let puts = [1, 2].map(|sort| json!({ "PutRequest": { "Item": key(sort) } }));
    for (second, left) in
        [(locked(), &puts[..]), (reply(&WriteReply { attributes: None }), &puts[..1])]
    {
        let mut batch =
            Script::new("BatchWriteItem", &json!({ "RequestItems": { "things": puts } }));
        let (_, body) = batch.reply(0, locked()).reply(1, second).response();
        assert_eq!(body, json!({ "UnprocessedItems": { "things": left } }));
    }
}

#[test]
fn a_transaction_reaches_a_home_table_that_is_being_replaced() {
    let body = items(&[put(1), check("others", 1)]).to_string();
    let mut call =
        Call::new(Request::unsigned(WRITE, body.as_bytes()), Options::default()).unwrap();
    let mut step = call.begin();
    let home = TableRecord { status: TableStatus::Deleting, ..table(9) };
    for (index, record) in [table(1), table(2), home].into_iter().enumerate() {
        step = call.complete(index, Completion::Table(Arc::new(record)));
    }
    let mut script = Script { call: Some(call), step, tables: [None, None], derived: None };
    let prepared = || reply(&TransactReply::Prepared { time_micros: 80, costs: Vec::new() });
    script.locate(&[3, 3]).reply(1, prepared()).reply(0, prepared());
    assert_eq!(script.sent_step().table, 9);
    let dropped = TransactReply::Rejected(transact::Failure::new(ErrorCode::UnknownTable, ""));
    let done = || reply(&TransactReply::Done);
    assert_eq!(
        script.reply(0, reply(&dropped)).reply(1, done()).reply(0, done()).response().0,
        503
    );
}

#[test]
fn a_token_is_claimed_for_its_principal() {
    let mut key = policies::app(&[]);
    key.info.rights.write.push("*".to_owned());
    let listed = policies::directory([Entry::Key(key.clone(), Grants::default())]);
    let body = merged(items(&[put(1)]), &json!({ "ClientRequestToken": "a" })).to_string();
    let claim = |caller: Caller<'_>| {
        let call =
            Call::signed(Request::unsigned(WRITE, body.as_bytes()), Options::default(), caller);
        Script::of_call(call).locate(&[1]).sent_step().step
    };
    assert!(matches!(claim(listed.key("app").unwrap()), Native::ClaimAs { .. }));
}
