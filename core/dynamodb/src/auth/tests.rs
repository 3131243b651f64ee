//! The valid signatures here were made by botocore.

use super::*;
use crate::http::{Decoder, Event, Request, Response};
use crate::{Call, Options};

/// 2026-01-01T12:00:00Z
const SIGNED_AT: u64 = 1_767_268_800;
const SIGNED: &str = "POST / HTTP/1.1\r\nHost: db:8000\r\nX-Amz-Target: DynamoDB_20120810.ListTables\r\n\
    X-Amz-Date: 20260101T120000Z\r\nAuthorization: AWS4-HMAC-SHA256 \
    Credential=FBAKTESTTESTTESTTEST/20260101/eu-west-1/dynamodb/aws4_request, \
    SignedHeaders=host;x-amz-date;x-amz-target, \
    Signature=08929b304a7601842cb56e9ae6063a9ad50ae1e353fc07b24b747786951e59cb\r\nContent-Length: 2\r\n\r\n{}";
const PRESIGNED: &str = "POST /?X-Amz-Target=DynamoDB_20120810.ListTables&X-Amz-Algorithm=AWS4-HMAC-SHA256\
    &X-Amz-Credential=FBAKTESTTESTTESTTEST%2F20260101%2Feu-west-1%2Fdynamodb%2Faws4_request\
    &X-Amz-Date=20260101T120000Z&X-Amz-Expires=60&X-Amz-SignedHeaders=host\
    &X-Amz-Signature=cd8f355a086614dfa743d88dc68b3f4f7f765aa4ed5579d8a98fc5c165e4a3e3 HTTP/1.1\r\n\
    Host: db:8000\r\nContent-Length: 2\r\n\r\n{}";
const SECRET: &str = "0123456789012345678901234567890123456789";

fn key(rights: Rights) -> AccessKey {
    let (id, name) = ("FBAKTESTTESTTESTTEST".to_owned(), "app".to_owned());
    AccessKey {
        info: KeyInfo { id, name, created_unix_seconds: 0, rights, retry_ids: Default::default() },
        secret: SECRET.into(),
    }
}

fn decode(bytes: &[u8]) -> Request {
    let mut decoder = Decoder::default();
    decoder.push(bytes);
    match decoder.next_event() {
        Some(Event::Request(request)) => request,
        other => panic!("{other:?}"),
    }
}

fn body(response: Response) -> String {
    assert_eq!(response.status, 400);
    String::from_utf8(response.body).unwrap()
}

fn verify(verifier: &mut Verifier, bytes: impl AsRef<[u8]>, now: u64) -> Result<(), String> {
    verifier.verify(&decode(bytes.as_ref()), now).map(drop).map_err(body)
}

fn with_signature(text: &str, digits: &str) -> String {
    text.replace("08929b304a7601842cb56e9ae6063a9ad50ae1e353fc07b24b747786951e59cb", digits)
}

#[test]
fn signatures_of_an_sdk_are_valid() {
    let mut verifier = Verifier::new(&[key(Rights::default())]);
    let odd = SIGNED
        .replace("POST / HTTP/1.1", "POST /a%20b/ HTTP/1.1\r\nX-NOTE:   a   b \r\nVia: a proxy")
        .replace("x-amz-target,", "x-amz-target;x-note,");
    let odd =
        with_signature(&odd, "87cd9a7c8da578f5264a715742df66fb10b49a13baa253d022f95464062ba214");
    let gzip =
        SIGNED.replace("Length: 2\r\n\r\n{}", "Length: 22\r\nContent-Encoding: gzip\r\n\r\n");
    let gzip =
        with_signature(&gzip, "4854c2bee6020001be91d3de07ac1ec2be28c19dbd26bfea829718409c16cf0d");
    let packed = b"\x1f\x8b\x08\0\0\0\0\0\0\x03\xab\xae\x05\0\x43\xbf\xa6\xa3\x02\0\0\0";
    let gzip = [gzip.as_bytes(), packed].concat();
    for same in [odd.replace("a   b", "a\tb"), SIGNED.replace("59cb", "59CB").replace(", ", ",")] {
        assert_eq!(verify(&mut verifier, same, SIGNED_AT), Ok(()));
    }
    for bytes in [SIGNED.as_bytes(), PRESIGNED.as_bytes(), odd.as_bytes(), &gzip] {
        assert_eq!(verify(&mut verifier, bytes, SIGNED_AT), Ok(()));
        let Request { target, region, .. } = decode(bytes);
        assert_eq!(
            (&*target, region.as_deref()),
            ("DynamoDB_20120810.ListTables", Some("eu-west-1"))
        );
    }
}

#[test]
fn a_request_is_valid_whatever_it_shares_with_the_one_before() {
    let key = key(Rights::default());
    let mut verifier = Verifier::new(std::slice::from_ref(&key));
    let long_host = "h".repeat(2_000);
    for (host, operation, body, later_seconds) in [
        ("db", "GetItem", "{}", 0),
        ("db", "GetItem", "{ }", 0),
        ("db", "PutItem", "{ }", 0),
        ("db", "PutItem", "{ }", 1),
        (&long_host, "PutItem", "{ }", 1),
        ("db", "PutItem", "{}", 1),
        ("db", "PutItem", "{}", 0),
        ("db", "PutItem", "{}", 86_400),
    ] {
        let now = SIGNED_AT + later_seconds;
        let request = signed_request(host, operation, body, (&key.info.id, &key.secret), now);
        assert_eq!(verify(&mut verifier, &request, now), Ok(()), "{request}");
    }
}

#[test]
fn each_fault_gets_dynamodbs_error() {
    let mut verifier = Verifier::new(&[key(Rights::default())]);
    // The signing key is cached from here on.
    verify(&mut verifier, SIGNED, SIGNED_AT).unwrap();
    let mismatch = "InvalidSignatureException\",\"message\":\"The request signature we calculated";
    for (request, from, to, expected) in [
        (SIGNED, "Authorization", "Authorisation", "MissingAuthenticationTokenException"),
        (SIGNED, "FBAKTEST", "AKIATEST", "UnrecognizedClientException"),
        (SIGNED, "{}", "[]", mismatch),
        (SIGNED, "ListTables", "DeleteTable", mismatch),
        (SIGNED, "db:8000", "db:8001", mismatch),
        (SIGNED, "T120000Z", "T120001Z", mismatch),
        (SIGNED, "eu-west-1", "eu-west-2", mismatch),
        (SIGNED, "POST /", "POST /?X-Amz-Target=DynamoDB_20120810.DeleteTable", mismatch),
        (SIGNED, "59cb", "59c", mismatch),
        (SIGNED, "59cb", "59cr", mismatch),
        (SIGNED, "/dynamodb/", "/s3/", "scoped to correct service"),
        (SIGNED, "/20260101/", "/20260102/", "Date in Credential scope"),
        (SIGNED, "aws4_request", "aws5_request", "valid terminator"),
        (SIGNED, ";x-amz-target", "", "'x-amz-target' must be a 'SignedHeader'"),
        (SIGNED, "host;", "", "'host' must be a 'SignedHeader'"),
        (SIGNED, "AWS4-HMAC-SHA256", "Basic", "IncompleteSignatureException"),
        (SIGNED, "Signature=", "Signatur=", "requires 'Signature' parameter"),
        (SIGNED, "/eu-west-1", "", "exactly 5 slash-delimited"),
        (SIGNED, "T120000Z", "T250000Z", "ISO-8601"),
        (PRESIGNED, "{}", "[]", mismatch),
        (PRESIGNED, "ListTables", "DeleteTable", mismatch),
        (PRESIGNED, "Expires=60", "Expires=61", mismatch),
        (PRESIGNED, "Expires=60", "Expires=604801", "at most 604800"),
        (PRESIGNED, "Host:", "Authorization: x\r\nHost:", "Found both"),
    ] {
        let error = verify(&mut verifier, request.replace(from, to), SIGNED_AT).unwrap_err();
        assert!(error.contains(expected) && !error.contains(SECRET), "{to}: {error}");
    }
    let other = AccessKey { secret: "9".repeat(40).as_str().into(), ..key(Rights::default()) };
    assert!(
        verify(&mut Verifier::new(&[other]), SIGNED, SIGNED_AT).unwrap_err().contains(mismatch)
    );
}

#[test]
fn a_signature_is_valid_for_fifteen_minutes_either_way_and_a_presigned_one_until_it_expires() {
    let mut verifier = Verifier::new(&[key(Rights::default())]);
    let mut at =
        |request, seconds| verify(&mut verifier, request, SIGNED_AT.strict_add_signed(seconds));
    assert_eq!([at(SIGNED, 900), at(SIGNED, -900), at(PRESIGNED, 60)], [Ok(()), Ok(()), Ok(())]);
    let expired = "Signature expired: 20260101T120000Z is now earlier than 20260101T120001Z \
                   (20260101T121501Z - 15 min.)";
    assert!(at(SIGNED, 901).unwrap_err().contains(expired));
    assert!(at(SIGNED, -901).unwrap_err().contains("Signature not yet current"));
    assert!(at(PRESIGNED, 61).unwrap_err().contains("Signature expired"));
}

#[test]
fn each_operation_needs_its_right_for_each_of_its_tables() {
    let item = r#"{"k":{"S":"a"}}"#;
    let (name, arn) = (
        r#""TableName":"shop""#,
        r#""ResourceArn":"arn:aws:dynamodb:us-east-1:000000000000:table/shop""#,
    );
    let create = r#""KeySchema":[{"AttributeName":"k","KeyType":"HASH"}],"BillingMode":"PAY_PER_REQUEST",
        "AttributeDefinitions":[{"AttributeName":"k","AttributeType":"S"}]"#;
    let query = r#""KeyConditionExpression":"k=:k","ExpressionAttributeValues":{":k":{"S":"a"}}"#;
    let batch = |each: &str| format!(r#""RequestItems":{{"free":{each},"shop":{each}}}"#);
    let statement = |text: &str| format!(r#""Statement":"{text}""#);
    let recovery = r#""PointInTimeRecoverySpecification":{"PointInTimeRecoveryEnabled":true}"#;
    let backup = |table| {
        format!(
            r#""BackupArn":"arn:aws:dynamodb:us-east-1:000000000000:table/{table}/backup/1234""#
        )
    };
    let latest = |source, target| {
        format!(
            r#""SourceTableName":"{source}","TargetTableName":"{target}","UseLatestRestorableTime":true"#
        )
    };
    // Whether read, write and admin suffice.
    let [read, write, admin, any] = [[1, 0, 0], [0, 1, 0], [0, 0, 1], [1, 1, 1]];
    for (operation, members, suffices) in [
        ("GetItem", format!(r#"{name},"Key":{item}"#), read),
        (
            "Scan",
            r#""TableName":"arn:aws:dynamodb:us-east-1:000000000000:table/shop""#.to_owned(),
            read,
        ),
        ("Query", format!("{name},{query}"), read),
        ("BatchGetItem", batch(&format!(r#"{{"Keys":[{item}]}}"#)), read),
        ("PutItem", format!(r#"{name},"Item":{item}"#), write),
        ("UpdateItem", format!(r#"{name},"Key":{item}"#), write),
        ("DeleteItem", format!(r#"{name},"Key":{item}"#), write),
        ("BatchWriteItem", batch(&format!(r#"[{{"PutRequest":{{"Item":{item}}}}}]"#)), write),
        ("ExecuteStatement", statement("SELECT * FROM shop.abc"), read),
        ("ExecuteStatement", statement("INSERT INTO shop VALUE {}"), write),
        ("ExecuteStatement", statement("UPDATE shop REMOVE a"), write),
        ("ExecuteStatement", statement("DELETE FROM shop"), write),
        ("CreateTable", format!("{name},{create}"), admin),
        ("UpdateTable", format!(r#"{name},"DeletionProtectionEnabled":false"#), admin),
        ("DeleteTable", name.to_owned(), admin),
        ("TagResource", format!(r#"{arn},"Tags":[{{"Key":"a","Value":"b"}}]"#), admin),
        ("UntagResource", format!(r#"{arn},"TagKeys":["a"]"#), admin),
        ("UpdateContinuousBackups", format!("{name},{recovery}"), admin),
        ("CreateBackup", format!(r#"{name},"BackupName":"monday""#), admin),
        ("DeleteBackup", backup("shop"), admin),
        ("DescribeBackup", backup("shop"), any),
        ("ListBackups", name.to_owned(), any),
        ("RestoreTableFromBackup", format!(r#"{},"TargetTableName":"free""#, backup("shop")), read),
        (
            "RestoreTableFromBackup",
            format!(r#"{},"TargetTableName":"shop""#, backup("free")),
            admin,
        ),
        ("RestoreTableToPointInTime", latest("shop", "free"), read),
        ("RestoreTableToPointInTime", latest("free", "shop"), admin),
        ("DescribeTable", name.to_owned(), any),
        ("DescribeTimeToLive", name.to_owned(), any),
        ("DescribeContinuousBackups", name.to_owned(), any),
        ("ListTagsOfResource", arn.to_owned(), any),
    ] {
        for granted in 0..4 {
            let [read, write, admin] = [0, 1, 2].map(|right| {
                let shop = (right == granted).then(|| "sh*".to_owned());
                shop.into_iter().chain(["free".to_owned()]).collect()
            });
            let request = Request::unsigned(operation, format!("{{{members}}}").as_bytes());
            let call =
                Call::signed(request, Options::default(), &key(Rights { read, write, admin }).info);
            let denied = format!(
                "user/app is not authorized to perform: dynamodb:{operation} on resource: \
                                  arn:aws:dynamodb:us-east-1:000000000000:table/shop"
            );
            match (call.map_err(body), suffices.get(granted)) {
                (Ok(_), Some(1)) => {}
                (Err(error), None | Some(0)) if error.contains(&denied) => {}
                (other, _) => panic!("{operation} with right {granted}: {other:?}"),
            }
        }
    }
}

#[test]
fn a_star_stands_for_any_characters_and_the_rest_must_be_equal() {
    for (pattern, matching, others) in [
        ("shop", &["shop"][..], &["shops", "Shop", "a.shop"][..]),
        ("*", &["a"], &[]),
        ("shop-*", &["shop-", "shop-a-b"], &["shop", "a-shop-a"]),
        ("ab*ba", &["abba", "ab-ba"], &["aba"]),
        ("*a*b**c", &["abc", "xaxbxcxc"], &["bac", "abcx"]),
    ] {
        let rights = Rights { read: vec![pattern.to_owned()], ..Rights::default() };
        assert!(matching.iter().all(|name| rights.allow(Right::Read, name)), "{pattern}");
        assert!(!others.iter().any(|name| rights.allow(Right::Read, name)), "{pattern}");
    }
}

#[test]
fn two_patterns_overlap_exactly_if_some_name_matches_both() {
    let words = |letters: &'static str, length_max| {
        let longer = move |words: &Vec<String>| {
            Some(
                words
                    .iter()
                    .flat_map(|it| letters.chars().map(move |last| format!("{it}{last}")))
                    .collect(),
            )
        };
        let by_length = std::iter::successors(Some(vec![String::new()]), longer);
        Vec::from_iter(by_length.skip(1).take(length_max).flatten())
    };
    let (patterns, names) = (words("ab*", 3), words("ab", 6));
    for (one, other) in patterns.iter().flat_map(|one| patterns.iter().map(move |it| (one, it))) {
        let is_shared =
            names.iter().any(|it| pattern_matches(one, it) && pattern_matches(other, it));
        assert_eq!(patterns_overlap(one, other), is_shared, "{one} and {other}");
    }
}

#[test]
fn generated_keys_are_valid_and_debug_output_has_no_secret() {
    let mut state = 1;
    let random_byte = || forebay_core::random::next(&mut state) as u8;
    let key = AccessKey::generate("app".to_owned(), Rights::default(), 0, random_byte);
    assert_eq!(key.validate(), Ok(()));
    let shown = format!("{key:?} {:?}", Verifier::new(std::slice::from_ref(&key)));
    assert!(shown.contains(&key.info.id) && !shown.contains(key.secret.expose()), "{shown}");
}

#[test]
fn golden_json_of_a_stored_key() {
    let golden = r#"{"info":{"id":"FBAKTESTTESTTESTTEST","name":"app","created_unix_seconds":0,"rights":{"read":["a*"],"write":[],"admin":[]}},"secret":"0123456789012345678901234567890123456789"}"#;
    let key = key(Rights { read: vec!["a*".to_owned()], ..Rights::default() });
    assert_eq!(serde_json::to_string(&key).unwrap(), golden);
}

#[test]
fn the_denial_of_a_revoked_key_has_its_id_but_never_a_misplaced_secret() {
    let recorded = |text: &str| {
        let response = Verifier::new(&[]).verify(&decode(text.as_bytes()), SIGNED_AT).unwrap_err();
        response.denial.map(|it| (it.key, it.unverified_id)).unwrap()
    };
    assert_eq!(recorded(SIGNED), (None, Some("FBAKTESTTESTTESTTEST".to_owned())));
    assert_eq!(recorded(&SIGNED.replace("FBAKTESTTESTTESTTEST", SECRET)), (None, None));
}
