//! The operators, the decision, and what the parser rejects.

use serde_json::{Value, json};

use super::*;

const TABLE: &str = "table/GameScores";

/// Keys with their values. The only value `*!` stands for [`Values::Unbounded`].
struct Given<'a>(&'a [(&'a str, &'a [&'a str])]);

impl Facts for Given<'_> {
    fn get(&self, key: &Key) -> Values<'_> {
        match self.0.iter().find(|it| Key::parse(it.0).unwrap() == *key).map(|it| it.1) {
            None => Values::Absent,
            Some(["*!"]) => Values::Unbounded,
            Some([one]) => Some(*one).into(),
            Some(all) => Values::Many(all),
        }
    }
}

fn parse(kind: Kind, statements: Value) -> Result<Policy, Invalid> {
    Policy::parse(&json!({ "Version": "2012-10-17", "Statement": statements }).to_string(), kind)
}

fn effect(policy: &Policy, action: Action, resource: &str, facts: &[(&str, &[&str])]) -> Effect {
    policy.effect(&Question { who: Who::Signer("ID"), action, resource, facts: &Given(facts) })
}

/// Whether the condition holds in an Allow, and in a Deny.
fn holds(operator: &str, operand: Value, values: &[&str]) -> [bool; 2] {
    ["Allow", "Deny"].map(|kind| {
        let condition = json!({ operator: { "dynamodb:LeadingKeys": operand } });
        let statement =
            json!({ "Effect": kind, "Action": "*", "Resource": "*", "Condition": condition });
        let facts = [("dynamodb:LeadingKeys", values), ("aws:PrincipalTag/t", &["a*"])];
        effect(&parse(Kind::Identity, statement).unwrap(), Action::GetItem, TABLE, &facts)
            != Effect::Silent
    })
}

#[test]
fn each_operator_accepts_and_rejects() {
    for (operator, operand, yes, no) in [
        ("StringEquals", json!(["x", "a*"]), "a*", "ab"),
        ("StringNotEquals", json!(["x", "a"]), "A", "a"),
        ("StringEqualsIgnoreCase", json!("Äb"), "äB", "ab"),
        ("StringNotEqualsIgnoreCase", json!("a"), "b", "A"),
        ("StringLike", json!("a*b?c*d"), "abbäcdd", "abcd"),
        ("StringLike", json!("${aws:PrincipalTag/T}#*"), "a*#1", "ab#1"),
        ("StringLike", json!("${*}${?}${$}"), "*?$", "ab$"),
        ("StringEquals", json!("${aws:username, 'nobody'}"), "nobody", ""),
        ("StringEquals", json!(["x${aws:username}", "y"]), "y", "x"),
        ("StringNotLike", json!("a*"), "ba", "a"),
        ("ArnLike", json!("arn:*:s3:::x"), "arn:a:s3:::x", "arn:a:s3:::y"),
        ("NumericEquals", json!(10), "1e1", "11"),
        ("NumericNotEquals", json!("10"), "11", "10.0"),
        (
            "NumericLessThan",
            json!("10000000000000000000000001"),
            "1e25",
            "10000000000000000000000001",
        ),
        ("NumericLessThanEquals", json!(-1), "-1", "0"),
        ("NumericGreaterThan", json!(2), "10", "2"),
        ("NumericGreaterThanEquals", json!(2), "2", "1.9"),
        ("DateEquals", json!("2026-01-01T13:00+01:00"), "1767268800", "2026-01-01"),
        ("DateLessThan", json!("2026-01-01T00:00:00.5Z"), "2026-01-01", "2026-01-01T00:00:01Z"),
        (
            "DateGreaterThan",
            json!(1_767_268_800),
            "2026-01-01T11:30:00-01:00",
            "2026-01-01T12:00:00Z",
        ),
        ("Bool", json!(true), "true", "false"),
        ("BinaryEquals", json!("AQI="), "AQI=", "AQM="),
        ("IpAddress", json!(["10.0.0.0/9", "::1"]), "::ffff:10.127.0.1", "10.128.0.0"),
        ("IpAddress", json!("2001:db8::/32"), "2001:db8::5", "32.1.13.184"),
        ("NotIpAddress", json!("0.0.0.0/0"), "::1", "1.2.3.4"),
    ] {
        for name in
            [operator.to_owned(), format!("{operator}IfExists"), format!("ForAnyValue:{operator}")]
        {
            assert_eq!(holds(&name, operand.clone(), &[yes]), [true; 2], "{name} {yes}");
            assert_eq!(holds(&name, operand.clone(), &[no]), [false; 2], "{name} {no}");
        }
    }
}

#[test]
fn absent_several_and_unbounded_values() {
    for (operator, absent, mixed) in [
        ("StringEquals", false, [false, true]),
        ("StringNotEquals", true, [false, true]),
        ("StringEqualsIfExists", true, [false, true]),
        ("ForAllValues:StringEquals", true, [false; 2]),
        ("ForAllValues:StringNotEquals", true, [false; 2]),
        ("ForAnyValue:StringEquals", false, [true; 2]),
        ("ForAnyValue:StringNotEquals", false, [true; 2]),
        ("ForAnyValue:StringEqualsIfExists", true, [true; 2]),
        ("Null", true, [false; 2]),
    ] {
        assert_eq!(holds(operator, json!("true"), &[]), [absent; 2], "{operator}");
        assert_eq!(holds(operator, json!("true"), &["true", "b"]), mixed, "{operator}");
        assert_eq!(holds(operator, json!("true"), &["*!"]), [false, true], "{operator}");
    }
}

#[test]
fn a_deny_wins_and_arns_match_in_any_partition_and_region() {
    let policy = parse(
        Kind::Identity,
        json!([
            { "Effect": "Allow", "NotAction": "dynamodb:delete*", "Resource": "arn:aws-cn:dynamodb:x:*:table/Game*" },
            { "Effect": "Deny", "Action": "dynamodb:Query", "NotResource": "arn:aws:dynamodb:*:*:table/*/index/${aws:username}" },
            { "Effect": "Allow", "Action": "*", "Resource": "arn:aws:iam::*" },
            { "Effect": "Deny", "Action": "*", "Resource": "*",
              "Condition": { "StringEquals": { "aws:PrincipalArn": "arn:aws:iam::000000000000:user/eve" } } },
        ]),
    );
    let (policy, name) = (policy.unwrap(), [("aws:username", &["ann"][..])]);
    for (action, resource, expected) in [
        (Action::GetItem, TABLE, Effect::Allow),
        (Action::GetItem, "table/gamescores", Effect::Silent),
        (Action::DeleteItem, TABLE, Effect::Silent),
        (Action::Query, TABLE, Effect::Deny),
        (Action::Query, "table/GameScores/index/ann", Effect::Allow),
        (Action::AssumeRole, "role/a", Effect::Allow),
    ] {
        assert_eq!(effect(&policy, action, resource, &name), expected, "{action} {resource}");
    }
    let eve = [("aws:PrincipalArn", &["arn:aws:iam::000000000000:user/eve"][..])];
    assert_eq!(effect(&policy, Action::GetItem, TABLE, &eve), Effect::Deny);
}

#[test]
fn principals_match_by_id() {
    let ann = json!({ "AWS": "arn:aws:iam::000000000000:user/staff/ann" });
    for (kind, element, principal, [own, other]) in [
        ("Allow", "Principal", &ann, [Effect::Allow, Effect::Silent]),
        ("Deny", "NotPrincipal", &ann, [Effect::Silent, Effect::Deny]),
        ("Allow", "Principal", &json!("*"), [Effect::Allow; 2]),
        ("Allow", "Principal", &json!({ "AWS": "000000000000" }), [Effect::Delegated; 2]),
        (
            "Deny",
            "Principal",
            &json!({ "AWS": "arn:aws:iam::000000000000:root" }),
            [Effect::Deny; 2],
        ),
    ] {
        let statement =
            json!({ "Effect": kind, element: principal, "Action": "*", "Resource": "*" });
        let mut policy = parse(Kind::Resource, statement).unwrap();
        for (id, expected) in [("ID", own), ("EARLIER", other)] {
            policy.bind(|name| (name == "user/ann").then(|| id.to_owned()));
            assert_eq!(effect(&policy, Action::GetItem, TABLE, &[]), expected, "{principal} {id}");
        }
    }
}

#[test]
fn a_web_identity_needs_a_statement_that_names_its_audience_and_subject() {
    let trust = |principal: Value, condition: Value| {
        parse(
            Kind::Trust,
            json!({ "Effect": "Allow", "Action": "sts:*", "Principal": principal, "Condition": condition }),
        )
    };
    let issuer = || json!({ "Federated": "arn:aws:iam::000000000000:oidc-provider/id.example/a" });
    let both = |operator: &str, subject| json!({ operator: { "id.example/a:aud": "x", "id.example/a:sub": subject } });
    for condition in [
        json!({ "StringEquals": { "id.example/a:aud": "x" } }),
        both("StringLike", "*"),
        both("StringNotEquals", "s"),
        both("StringEqualsIfExists", "s"),
    ] {
        assert!(trust(issuer(), condition).unwrap_err().problem.contains("must name"));
    }
    let facts = Given(&[("id.example/a:aud", &["x"]), ("id.example/a:sub", &["s1"])]);
    let (who, action) = (Who::WebIdentity("id.example/a"), Action::AssumeRoleWithWebIdentity);
    let question = Question { who, action, resource: "role/a", facts: &facts };
    assert_eq!(trust(issuer(), both("StringLike", "s*")).unwrap().effect(&question), Effect::Allow);
    assert_eq!(trust(json!("*"), json!({})).unwrap().effect(&question), Effect::Silent);
}

#[test]
fn whatever_would_not_be_evaluated_is_rejected_at_its_position() {
    let valid = "{\"Version\": \"2012-10-17\", \"Statement\": {\n\"Effect\": \"Deny\",\n\"Action\": \"dynamodb:Scan\",\n\
        \"Resource\": \"arn:aws:dynamodb:*:*:table/a\",\n\"Condition\": {\"Bool\": {\"aws:SecureTransport\": false}}}}";
    assert!(Policy::parse(valid, Kind::Identity).is_ok());
    for (old, new, expected) in [
        ("Deny", "deny", "line 2, column 11: Effect must be"),
        ("\"Deny\",", "\"Deny\", \"Effect\": \"Allow\",", "line 2, column 19: Effect is repeated"),
        ("Scan", "Scna", "line 3, column 11: dynamodb:Scna matches no action"),
        ("dynamodb:Scan", "dynamo:Scan", "line 3, column 11: dynamo:Scan is no action"),
        ("\"dynamodb:Scan\"", "[]", "line 3, column 11: the list is empty"),
        ("table/a", "a", "line 4, column 13: the last part"),
        (
            "table/a",
            "table/${dynamodb:LeadingKeys}",
            "line 4, column 13: dynamodb:LeadingKeys cannot be",
        ),
        ("Condition", "Conditions", "line 5, column 1: Conditions is no element"),
        ("Condition", "Principal", "line 5, column 1: Principal is no element"),
        ("Bool", "NullIfExists", "line 5, column 15: NullIfExists is no condition operator"),
        ("SecureTransport", "SourceVpc", "line 5, column 24: Forebay does not evaluate"),
        (
            "SecureTransport",
            "RequestedRegion",
            "line 5, column 24: aws:RequestedRegion restricts nothing",
        ),
        ("false", "\"no\"", "line 5, column 47: expected true or false"),
        ("false", "nope", "line 5, column 48: invalid JSON"),
    ] {
        let error =
            Policy::parse(&valid.replace(old, new), Kind::Identity).unwrap_err().to_string();
        assert!(error.starts_with(expected), "{error}");
    }
    let unversioned = valid.replace("2012", "2008").replace("table/a", "table/${aws:username}");
    assert!(Policy::parse(&unversioned, Kind::Identity).is_err());
}

#[test]
fn warnings_and_explanations_name_the_statement() {
    let policy = parse(
        Kind::Identity,
        json!([
            { "Effect": "Allow", "Action": "s3:*", "Resource": "*", "Condition": { "Bool": { "s3:x": true } } },
            { "Sid": "Own", "Effect": "Allow", "Action": ["dynamodb:Scan", "dynamodb:Query", "dynamodb:DeleteTable"], "Resource": "*",
              "Condition": { "ForAllValues:StringEquals": { "dynamodb:LeadingKeys": "${aws:username}" } } },
        ]),
    );
    let policy = policy.unwrap();
    let warnings = policy.warnings();
    assert_eq!(warnings.len(), 3);
    assert!(
        warnings[1].starts_with("statement 2 (Own): dynamodb:LeadingKeys cannot confine Scan;")
    );
    let facts = Given(&[("aws:username", &["ann"]), ("dynamodb:LeadingKeys", &["bob"])]);
    let question =
        Question { who: Who::Signer(""), action: Action::Query, resource: TABLE, facts: &facts };
    let expected = r#"statement 2 (Own) fails on ForAllValues:StringEquals dynamodb:LeadingKeys ["ann"]; the request has "bob""#;
    assert_eq!(policy.explain(&question), [expected]);
}

#[test]
fn a_value_has_at_most_64_parts() {
    let like = |value: String| {
        let condition = json!({ "StringLike": { "dynamodb:Attributes": value } });
        json!({ "Effect": "Allow", "Action": "*", "Resource": "*", "Condition": condition })
    };
    let on = |path: String| {
        let arn = format!("arn:aws:dynamodb:*:*:table/{path}");
        json!({ "Effect": "Allow", "Action": "*", "Resource": arn })
    };
    for statement in [like, on] {
        assert!(parse(Kind::Identity, statement("a?".repeat(32))).is_ok());
        let invalid = parse(Kind::Identity, statement("a?".repeat(32) + "*")).unwrap_err();
        assert!(invalid.to_string().contains("at most 64 wildcards"), "{invalid}");
    }
}

#[test]
fn an_explanation_names_the_variable_that_has_no_value() {
    let condition =
        json!({ "StringEquals": { "dynamodb:LeadingKeys": "${aws:PrincipalTag/Tenant}" } });
    let statement =
        json!({ "Effect": "Allow", "Action": "*", "Resource": "*", "Condition": condition });
    let question =
        Question { who: Who::Signer(""), action: Action::Query, resource: TABLE, facts: &() };
    let lines = parse(Kind::Identity, statement).unwrap().explain(&question);
    assert!(lines[0].contains("${aws:PrincipalTag/Tenant has no value}"), "{lines:?}");
}

#[test]
fn the_error_for_a_key_without_its_prefix_suggests_the_full_name() {
    assert!(Key::parse("LeadingKeys").unwrap_err().ends_with("; write dynamodb:LeadingKeys"));
    assert!(Key::parse("PrincipalTag/a").unwrap_err().ends_with("; write aws:PrincipalTag/a"));
    assert!(Key::parse("Colour").unwrap_err().ends_with("the condition key Colour"));
}

#[test]
fn a_policy_requires_the_tags_of_its_variables_without_defaults() {
    let values =
        ["${aws:PrincipalTag/Tenant}", "${aws:PrincipalTag/shop, 'none'}", "${aws:username}"];
    let statement = json!({
        "Effect": "Allow", "Action": "*", "Resource": "arn:aws:dynamodb:*:*:table/${aws:PrincipalTag/team}",
        "Condition": { "StringEquals": { "dynamodb:LeadingKeys": values } },
    });
    let policy = parse(Kind::Identity, statement).unwrap();
    assert_eq!(Vec::from_iter(policy.required_tags()), ["team", "tenant"]);
}

#[test]
fn a_value_that_does_not_parse_counts_against_the_request() {
    for (operator, operand) in [
        ("NotIpAddress", "10.0.0.0/8"),
        ("IpAddress", "10.0.0.0/8"),
        ("ArnNotLike", "arn:aws:s3:::*"),
        ("ForAnyValue:NumericNotEquals", "1"),
        ("ForAllValues:DateNotEquals", "2026-01-01"),
        ("Bool", "false"),
    ] {
        assert_eq!(holds(operator, json!(operand), &["x"]), [false, true], "{operator}");
    }
}

#[test]
fn an_operator_without_a_set_prefix_allows_no_key_with_several_values() {
    assert_eq!(holds("StringEquals", json!(["a", "b"]), &["a", "b"]), [false, true]);
    assert_eq!(holds("StringEquals", json!(["a", "b"]), &["a", "a"]), [true; 2]);
}

#[test]
fn a_mistyped_or_foreign_arn_is_rejected_and_counts_against_the_request_once_stored() {
    // Whether a stored Deny spares other tables, because the ARN's table is plain to see.
    for (arn, spares_others) in [
        ("arn:aws:dynamodb:us-east-1:table/Game*", false),
        ("arn:aws:dynamodb:table/Game*", false),
        ("arn:dynamodb:us-east-1:000000000000:table/Game*", false),
        ("arn:aws:dynamdb:*:*:table/GameScores", false),
        ("arn:aws:dynamdb:*:*:*", false),
        ("arn:dynamodb:us-east-1:000000000000:*", false),
        ("arn:aws:*:*:*:tabel/GameScores", false),
        ("arn:aws:*:*:*:table/ GameScores", false),
        ("arn:aws:dynamodb:*:*:table/", false),
        ("arn:aws:dynamodb:*:*:table/GameScores/", false),
        ("arn:aws:dynamodb:*:*:table/Game Scores", false),
        ("arn:aws:dynamodb:123456789012:*", false),
        ("arn:aws:dynamodb:*:*:table/GameScores ", true),
        ("arn:aws:dynamodb:*:123456789012:table/GameScores", true),
    ] {
        let stored = |kind: &str, element: &str, resource| {
            let text = json!({ "Statement": { "Effect": kind, "Action": "*", element: [arn] } });
            assert!(Policy::parse(&text.to_string(), Kind::Identity).is_err(), "{arn}");
            let policy = Policy::stored(&text.to_string(), Kind::Identity).unwrap();
            effect(&policy, Action::GetItem, resource, &[])
        };
        for element in ["Resource", "NotResource"] {
            assert_eq!(stored("Allow", element, TABLE), Effect::Silent, "{arn} {element}");
            assert_eq!(stored("Deny", element, TABLE), Effect::Deny, "{arn} {element}");
        }
        assert_eq!(stored("Deny", "Resource", "table/a") == Effect::Silent, spares_others, "{arn}");
    }
    let valid = [
        "arn:aws:*:*:*:role/a",
        "arn:aws:dynamodb:*",
        "arn:aws:dynamodb:eu-west-1:*",
        "arn:aws:s3:::a b/*",
    ];
    parse(Kind::Identity, json!({ "Effect": "Deny", "Action": "*", "Resource": valid })).unwrap();
}

#[test]
fn a_principal_of_another_account_is_rejected_and_gains_nothing_once_stored() {
    let ann = "arn:aws:iam::123456789012:user/ann";
    let by_condition = |operator: &str| json!({ "Principal": "*", "Condition": { operator: { "aws:PrincipalArn": ann } } });
    for (kind, mut statement, expected) in [
        ("Allow", json!({ "Principal": { "AWS": ann } }), Effect::Silent),
        ("Allow", json!({ "Principal": { "AWS": "123456789012" } }), Effect::Silent),
        ("Allow", by_condition("ArnEquals"), Effect::Silent),
        ("Deny", json!({ "Principal": { "AWS": ann } }), Effect::Deny),
        ("Deny", json!({ "NotPrincipal": { "AWS": ann } }), Effect::Deny),
        ("Deny", by_condition("StringEquals"), Effect::Deny),
        ("Deny", by_condition("ArnNotEquals"), Effect::Deny),
    ] {
        for (name, value) in [("Effect", kind), ("Action", "*"), ("Resource", "*")] {
            statement[name] = json!(value);
        }
        let text = json!({ "Statement": statement }).to_string();
        let problem = Policy::parse(&text, Kind::Resource).unwrap_err().problem;
        assert!(problem.contains("another account"), "{problem}");
        let mut policy = Policy::stored(&text, Kind::Resource).unwrap();
        policy.bind(|_| Some("ID".to_owned()));
        let facts = [("aws:PrincipalArn", &["arn:aws:iam::000000000000:user/ann"][..])];
        assert_eq!(effect(&policy, Action::GetItem, TABLE, &facts), expected, "{text}");
    }
}

#[test]
fn an_issuer_may_end_in_a_slash_and_needs_no_dot() {
    for written in ["sts.example.net/1234/", "keycloak:8443/realms/shop"] {
        let [audience, subject] = ["aud", "sub"].map(|it| format!("{written}:{it}"));
        let statement = json!({
            "Effect": "Allow", "Action": "sts:*", "Condition": { "StringEquals": { audience: "x", subject: "x" } },
            "Principal": { "Federated": format!("arn:aws:iam::000000000000:oidc-provider/{written}") },
        });
        let name = written.trim_end_matches('/');
        let [audience, subject] = ["aud", "sub"].map(|it| format!("{name}:{it}"));
        let facts = Given(&[(&audience, &["x"]), (&subject, &["x"])]);
        let (who, action) = (Who::WebIdentity(name), Action::AssumeRoleWithWebIdentity);
        let question = Question { who, action, resource: "role/a", facts: &facts };
        assert_eq!(parse(Kind::Trust, statement).unwrap().effect(&question), Effect::Allow);
    }
    assert!(["saml:sub", "https://a.b:sub"].iter().all(|it| Key::parse(it).is_err()));
}
