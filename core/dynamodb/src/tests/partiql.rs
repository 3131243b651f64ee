//! PartiQL: which native requests a statement becomes, and what is rejected.

use forebay_core::expression::SortKeyCondition;
use forebay_core::item::Item;
use forebay_core::message::{ArchivedQueryRequest, GetReply, Kind, WriteReply};

use super::replies::totals;
use super::*;
use crate::native::access;

fn execute(statement: &str, more: &Value) -> Script {
    Script::new("ExecuteStatement", &merged(json!({ "Statement": statement }), more))
}

fn batch(statements: &[&str]) -> Value {
    let members = statements.iter().map(|statement| json!({ "Statement": statement }));
    json!({ "Statements": members.collect::<Value>() })
}

fn number(value: i32) -> Vec<u8> {
    forebay_core::item::Number::from(i64::from(value)).as_bytes().to_vec()
}

/// The partition key and the sort key's range of each Query, while all are empty.
fn queries(clauses: &str) -> Vec<(String, Option<SortKeyCondition>)> {
    let mut script = execute(&format!("SELECT * FROM things WHERE {clauses}"), &json!({}));
    let mut found = Vec::new();
    while !matches!(&script.step, Step::Respond(response) if response.status == 200) {
        for (index, request) in script.all_sent().iter().enumerate() {
            assert_eq!(request.kind, Kind::Query, "{clauses}");
            let query = access::<ArchivedQueryRequest<'_>>(&request.payload).unwrap();
            let sort_key = rkyv::deserialize::<_, Failure>(&query.sort_key).unwrap();
            found.push((String::from_utf8(query.partition_key.to_vec()).unwrap(), sort_key));
            script.reply(index, totals(0, 0, None, None));
        }
    }
    found
}

#[test]
fn a_write_is_the_same_native_request_as_its_expressions() {
    let (one, list) = (json!({ "N": "1" }), json!({ "L": [{ "NULL": true }, { "S": "it's" }] }));
    let item =
        json!({ "m": { "M": { "l": list } }, "t": { "BOOL": true }, "n": { "NS": ["-5", "100"] } });
    let values = json!({ ":1": one, ":l": list, ":s": { "SS": ["x"] } });
    for (statement, operation, body) in [
        (
            "insert into things value {'pk': 'a', 'sk': 1, 'm': {'l': [NULL, 'it''s']}, 't': true, 'n': <<1e2, -5.>>};",
            "PutItem",
            json!({ "Item": merged(key(1), &item), "ConditionExpression": "attribute_not_exists(pk)" }),
        ),
        (
            "UPDATE \"things\" SET a = a -1, b['c'][2] = list_append(l, [null, 'it''s']) -- a comment
             SET s = set_add(s, <<'x'>>), t = SET_DELETE(t, <<'x'>>) REMOVE \"r\" /* another */
             WHERE 1 = sk AND (a IS NOT MISSING OR size(l) != 1) AND pk = 'a' RETURNING MODIFIED NEW *",
            "UpdateItem",
            json!({
                "Key": key(1),
                "UpdateExpression": "SET a = a - :1, b.c[2] = list_append(l, :l) ADD s :s DELETE t :s REMOVE r",
                "ConditionExpression": "attribute_exists(pk) AND (attribute_exists(a) OR size(l) <> :1)",
                "ExpressionAttributeValues": values,
                "ReturnValues": "UPDATED_NEW",
            }),
        ),
        (
            "FROM things WHERE pk = 'a' AND sk = 1 REMOVE a",
            "UpdateItem",
            json!({ "Key": key(1), "UpdateExpression": "REMOVE a", "ConditionExpression": "attribute_exists(pk)" }),
        ),
        (
            "DELETE FROM things WHERE pk = 'a' AND sk = 1 AND a NOT IN [1] RETURNING ALL OLD *",
            "DeleteItem",
            json!({
                "Key": key(1),
                "ConditionExpression": "attribute_not_exists(pk) OR NOT a IN (:1)",
                "ExpressionAttributeValues": { ":1": one },
                "ReturnValues": "ALL_OLD",
            }),
        ),
    ] {
        let expected = Script::new(operation, &merged(json!({ "TableName": "things" }), &body));
        let found = execute(statement, &json!({}));
        assert_eq!(found.sent().payload[..], expected.sent().payload[..], "{statement}");
    }
}

#[test]
fn a_parameter_is_a_value_whatever_it_contains() {
    let text = "a' OR pk <> '?";
    let parameters = json!({ "Parameters": [{ "S": text }, { "N": "1" }] });
    let found = execute("DELETE FROM things /* ? */ WHERE pk = ? AND sk = ?", &parameters);
    let key = merged(key(1), &json!({ "pk": { "S": text } }));
    let expected = Script::new("DeleteItem", &json!({ "TableName": "things", "Key": key }));
    assert_eq!(found.sent().payload[..], expected.sent().payload[..]);
    execute("SELECT ? FROM ?", &parameters).assert_invalid("Expected a name, found ?");
    execute("SELECT * FROM things WHERE a = ? AND b = '?'", &parameters)
        .assert_invalid("Number of parameters");
}

#[test]
fn a_select_reads_only_the_keys_that_its_condition_allows() {
    use SortKeyCondition::{Between, Equal, Greater, Less};
    let (a, b) = (|sort| ("a".to_owned(), sort), |sort| ("b".to_owned(), sort));
    for (clauses, expected) in [
        ("pk = 'a' AND (x = 1 OR sk = 2)", vec![a(None)]),
        ("pk IN ['b', 'a', 'b']", vec![a(None), b(None)]),
        ("pk = 'a' OR 'b' = pk ORDER BY pk DESC", vec![b(None), a(None)]),
        ("pk = 'a' AND pk = 'b'", vec![]),
        ("pk = 'a' AND 3 < sk", vec![a(Some(Greater(number(3))))]),
        ("sk <= 9 AND pk = 'a' AND sk > 2", vec![a(Some(Between(number(2), number(9))))]),
        (
            "pk = 'a' AND (sk < -1 OR sk IN (10, 2)) ORDER BY sk DESC",
            vec![a(Some(Equal(number(10)))), a(Some(Equal(number(2)))), a(Some(Less(number(-1))))],
        ),
        (
            "pk = 'a' AND (sk > 2 OR sk = 2 OR sk < 2)",
            vec![a(Some(Less(number(2)))), a(Some(Equal(number(2)))), a(Some(Greater(number(2))))],
        ),
        ("pk = 'a' AND (sk <= 2 OR sk >= 2)", vec![a(None)]),
        // Overlapping ranges would return an item twice.
        ("pk = 'a' AND (sk < 5 OR sk = 2)", vec![a(None)]),
        ("pk = 'a' OR pk = 'a' AND sk = 2", vec![a(None)]),
    ] {
        assert_eq!(queries(clauses), expected, "{clauses}");
    }
    for (clauses, kind) in [
        ("pk = 'a' AND sk = 1 AND x > 2", Kind::Get),
        ("pk = 'a' OR x = 1", Kind::Scan),
        ("NOT pk = 'a'", Kind::Scan),
        ("pk > 'a' AND sk = 1", Kind::Scan),
        ("pk IN ['a', x]", Kind::Scan),
    ] {
        let statement = format!("SELECT * FROM things WHERE {clauses}");
        assert_eq!(execute(&statement, &json!({})).sent().kind, kind, "{clauses}");
    }
}

#[test]
fn a_select_of_one_item_filters_it_and_flattens_its_columns() {
    let list = vec![1.into(), 2.into()];
    let item = Item::new().with("l", forebay_core::item::Value::L(list)).with("x", 1);
    let found = reply(&GetReply { item: Some(&item.to_bytes().unwrap()) });
    for (x, items) in [(1, json!([{ "l[1]": { "N": "2" } }])), (2, json!([]))] {
        let statement = format!("SELECT l[1], l.a, y FROM things WHERE pk='a' AND sk=1 AND x={x}");
        let (_, body) = execute(&statement, &json!({})).reply(0, found.clone()).response();
        assert_eq!(body, json!({ "Items": items }));
    }
}

#[test]
fn a_token_is_checked_against_its_statement() {
    use base64::prelude::{BASE64_STANDARD, Engine as _};
    let statement = "SELECT * FROM things WHERE pk IN ['a', ?]";
    let with = |second: &str, token: Option<&[u8]>| {
        let token = token.map(|token| BASE64_STANDARD.encode(token));
        execute(statement, &json!({ "Parameters": [{ "S": second }], "NextToken": token }))
    };
    let (_, body) = with("b", None).reply(0, totals(0, 1 << 20, None, None)).response();
    let token = BASE64_STANDARD.decode(body["NextToken"].as_str().unwrap()).unwrap();
    let (_, body) = with("b", Some(&token)).reply(0, totals(0, 0, None, None)).response();
    assert_eq!(body, json!({ "Items": [] }));
    with("c", Some(&token)).assert_invalid("belongs to another");
    let foreign = Item::new().with("pk", "z").with("sk", 1).to_bytes().unwrap();
    with("b", Some(&[&token[..], &foreign].concat())).assert_invalid("outside query boundaries");
    for forged in [token[..8].to_vec(), [&token[..8], &[2]].concat(), [&token[..], b"?"].concat()] {
        with("b", Some(&forged)).assert_invalid("NextToken is malformed");
    }
}

#[test]
fn invalid_statements_are_rejected_with_their_causes() {
    let one = "WHERE pk = 'a' AND sk = 1";
    let select = |clauses: &str| format!("SELECT * FROM things WHERE {clauses}");
    let update = |actions: &str| format!("UPDATE things {actions} {one}");
    let keys = (0..=100).map(|n| format!("pk = '{n}'")).collect::<Vec<_>>().join(" OR ");
    let hidden = derived::index_table_name("things", "by-age");
    for (statement, words) in [
        ("SELEC 1".to_owned(), "can't be processed: Expected data manipulation"),
        (format!("SELECT * FROM things t {one}"), "Aliasing is not supported"),
        (select("x = 1 y"), "Unexpected token after expression"),
        (select("x = ?"), "Number of parameters"),
        (format!("SELECT * FROM \"{hidden}\""), "not name an internal table"),
        ("SELECT a.b, b FROM things".to_owned(), "Duplicate identifiers in select clause: b"),
        ("SELECT * FROM things ORDER BY sk".to_owned(), "needs a WHERE clause"),
        (select("x = 1 LIMIT 1"), "the clause LIMIT"),
        (select("x = 'open"), "wasn't well formed"),
        (select("x = 1e3000000000"), "wasn't well formed"),
        (select(""), "Unexpected term"),
        (select("x = 1 OR"), "Missing right-hand side"),
        (select("x = IN"), "Unexpected operator"),
        (select("x = -0.0"), "Negative zero"),
        (select("x = 'é' AND\n 'é' = upper(x)"), "Unrecognized function: upper at 2:8:5"),
        (select("x = {'m': [1, y]}"), "Unsupported data type: Id under key root.m[1] at 1:42:1"),
        (select("x = {1: 2}"), "must be of type String. Actual type: INT under root at 1:33:1"),
        (select("x = <<1, 1.0>>"), "Input collection [1, 1] contains duplicates"),
        ("SELECT a.b, c, a FROM things".to_owned(), "path one: [a], path two: [a, b]"),
        (format!("SELECT * FROM \"{}\"", policies::THINGS), "Table name should be"),
        (update("REMOVE a, b"), "Unexpected token after expression"),
        ("INSERT INTO things VALUE {'m': {'n': 1e999}}".to_owned(), "supported range under root.n"),
        ("INSERT INTO things.abc VALUE {}".to_owned(), "only contain a single table name"),
        (select("x"), "needs a condition"),
        (select("x < true"), "Incorrect operand type"),
        (select("x = <<1, 'a'>>"), "must be all strings"),
        (select("x = 1e999"), "Number overflow"),
        (select("pk = 1"), "data type in table's schema: Key pk"),
        (select("x = 1 ORDER BY sk"), "names the partition keys"),
        (select("pk = 'a' AND sk = 1 ORDER BY x"), "only key attributes, not x"),
        (select("pk IN ['a', 'b'] ORDER BY sk"), "Must have hash key in ORDER BY"),
        (select(&keys), "too many partition keys"),
        (select(&"(".repeat(8000)), "levels of nesting"),
        (select(&"NOT ".repeat(2000)), "levels of nesting"),
        (select(&format!("x = {}", "[".repeat(8000))), "levels of nesting"),
        (select(&"size(".repeat(1500)), "levels of nesting"),
        (select(&"a=1 OR ".repeat(1000)), "more than 300 logical operators"),
        (select(&" ".repeat(8192)), "length less than or equal to 8192"),
        (update("SET sk = 2"), "Cannot update attribute sk"),
        (update("SET a = a * 2"), "SET cannot use the operator *"),
        (update("SET a = set_add(b, <<1>>)"), "first argument to SET_ADD"),
        (update("SET a = set_add(a, 1)"), "second argument to SET_ADD"),
        (update("SET a = 1 REMOVE a.b"), "Two document paths overlap"),
        (update("REMOVE a[-1]"), "allowable range; index: [-1]"),
        ("DELETE FROM things WHERE pk = 'a' OR sk = 1".to_owned(), "mandatory equality"),
        ("DELETE FROM things".to_owned(), "mandatory equality"),
        (format!("DELETE FROM things.abc {one}"), "not supported on an index"),
        (format!("DELETE FROM things {one} RETURNING ALL NEW *"), "Only RETURNING ALL OLD *"),
        ("INSERT INTO things VALUE {'pk': 'a'}".to_owned(), "Missing the key sk"),
        ("INSERT INTO things VALUE {'a': 1, 'a': 2}".to_owned(), "repeats the name a"),
        (format!("EXISTS(SELECT * FROM things {one})"), "only among the writes"),
    ] {
        execute(&statement, &json!({})).assert_invalid(words);
    }
}

#[test]
fn an_insert_ignores_spare_parameters() {
    let parameters = json!({ "Parameters": [{ "S": "a" }, { "S": "spare" }] });
    let insert = execute("INSERT INTO things VALUE {'pk': ?, 'sk': 1}", &parameters);
    assert_eq!(insert.sent().kind, Kind::Put);
}

#[test]
fn a_parameter_whose_exponent_exceeds_32_bits_is_no_number() {
    for (number, words) in [("1e3000000000", "numeric value: 1e3000000000"), ("1e300", "overflow")]
    {
        let parameters = json!({ "Parameters": [{ "L": [{ "N": "1" }, { "N": number }] }] });
        execute("SELECT * FROM things WHERE a = ?", &parameters).assert_invalid(words);
    }
}

#[test]
fn a_select_that_reaches_its_inclusive_bound_has_no_token() {
    for (clauses, has_token) in [
        ("sk <= 5", false),
        ("sk BETWEEN 5 AND 9 ORDER BY sk DESC", false),
        ("sk BETWEEN 5 AND 9", true),
        ("sk <= 6", true),
        ("(sk <= 5 OR sk = 7)", true),
    ] {
        let statement = format!("SELECT * FROM things WHERE pk = 'a' AND {clauses}");
        let mut script = execute(&statement, &json!({ "Limit": 1 }));
        let (_, body) = script.reply(0, local_reads::stopped_at(5)).response();
        assert_eq!(body.get("NextToken").is_some(), has_token, "{clauses}");
    }
}

#[test]
fn a_statement_without_its_right_fails_alone_in_a_batch() {
    let directory = policies::directory([crate::auth::Entry::Key(
        policies::app(&["things"]),
        Default::default(),
    )]);
    let select = |table| format!("SELECT * FROM {table} WHERE pk = 'a' AND sk = 1");
    let begin = |body| policies::begin(&directory, "BatchExecuteStatement", &body, Some(table(1)));
    let mut script = begin(batch(&[&select("others"), &select("things")]));
    assert_eq!(script.sent().kind, Kind::Get);
    let (_, body) = script.reply(0, reply(&GetReply { item: None })).response();
    assert_eq!(body["Responses"][0]["Error"]["Code"], "AccessDenied");
    assert_eq!(body["Responses"][1], json!({ "TableName": "things" }));
    let delete = batch(&["DELETE FROM things WHERE pk = 'a' AND sk = 1"]);
    assert!(policies::denial(&directory, "BatchExecuteStatement", &delete).is_some());
}

#[test]
fn a_batch_names_the_table_of_an_update_that_its_leader_rejects() {
    let body = batch(&["UPDATE things SET n = n + 1 WHERE pk = 'a' AND sk = 1"]);
    let mut script = Script::new("BatchExecuteStatement", &body);
    let (_, body) = script.reply(0, error(ErrorCode::InvalidExpression, "no n")).response();
    assert_eq!(body["Responses"][0]["TableName"], "things");
}

#[test]
fn a_batch_reports_each_statement_and_sends_no_write_twice() {
    let insert = |sort: u32| format!("INSERT INTO things VALUE {{'pk': 'a', 'sk': {sort}}}");
    let body = batch(&[&insert(1), "DELETE FROM things", &insert(2), "?", &insert(3), &insert(4)]);
    let mut script = Script::new("BatchExecuteStatement", &body);
    script.reply(3, error(ErrorCode::Overloaded, "full"));
    script.reply(0, error(ErrorCode::ConditionFailed, ""));
    script.reply(2, error(ErrorCode::LeadershipLost, ""));
    let (status, body) = script.reply(1, reply(&WriteReply { attributes: None })).response();
    let codes = body["Responses"].as_array().unwrap().iter().map(|it| it["Error"]["Code"].clone());
    let invalid = "ValidationError";
    let expected =
        json!(["DuplicateItem", invalid, null, invalid, "InternalServerError", "ThrottlingError"]);
    assert_eq!((status, codes.collect::<Value>()), (200, expected));

    // The cached table was deleted and created again.
    let body = batch(&[&insert(1), &insert(2)]).to_string();
    let tables = [Some(table(1)), Some(table(2))];
    let mut script = Script::with_tables("BatchExecuteStatement", body.as_bytes(), tables);
    script.reply(0, reply(&WriteReply { attributes: None }));
    assert_eq!(script.reply(1, error(ErrorCode::UnknownTable, "")).sent().kind, Kind::Put);
    let (_, body) = script.reply(0, error(ErrorCode::UnknownTable, "")).response();
    assert_eq!(body["Responses"][1]["Error"]["Code"], "ResourceNotFound");

    Script::new("BatchExecuteStatement", &batch(&[&insert(1), &insert(1)]))
        .assert_invalid("contains duplicates");
    Script::new("BatchExecuteStatement", &batch(&["SELECT * FROM things", &insert(1)]))
        .assert_invalid("cannot mix reads and writes");
}
