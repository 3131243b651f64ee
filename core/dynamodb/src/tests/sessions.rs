//! Web identities, and the sessions that they get.

use base64::prelude::{BASE64_URL_SAFE_NO_PAD as BASE64, Engine as _};
use ring::signature::{Ed25519KeyPair, KeyPair as _};

use super::policies::{attached, change, document, policy};
use super::*;
use crate::auth::{Change, Entry, Issuer, Role, Secret, SessionKeys, Signer, Verifier};
use crate::http::{Decoder, Event};

const NOW: u64 = 1_767_268_800;
const ISSUER: &str = "https://id.example/realm";

fn pair(seed: u8) -> Ed25519KeyPair {
    Ed25519KeyPair::from_seed_unchecked(&[seed; 32]).unwrap()
}

fn issuer(seeds: &[u8]) -> Entry {
    let key = |seed: &u8| json!({ "kty": "OKP", "crv": "Ed25519", "kid": seed.to_string(), "x": BASE64.encode(pair(*seed).public_key()) });
    let keys = json!({ "keys": Vec::from_iter(seeds.iter().map(key)) }).to_string();
    Entry::Issuer(Issuer { id: 1, url: ISSUER.to_owned(), keys, source: None })
}

fn role(id: &str) -> Entry {
    let trust = document(json!({
        "Effect": "Allow", "Action": "sts:AssumeRoleWithWebIdentity",
        "Principal": { "Federated": "arn:aws:iam::000000000000:oidc-provider/id.example/realm" },
        "Condition": { "StringEquals": { "id.example/realm:aud": "shop", "id.example/realm:sub": ["a", "b"] } },
    }));
    Entry::Role(
        Role { id: id.to_owned(), name: "shop".to_owned(), trust, session_seconds_max: 3600 },
        attached(),
    )
}

fn session_keys(cluster: &str, rotated_unix_seconds: u64, secrets: &[&str]) -> Entry {
    let secrets = secrets.iter().map(|it| Secret::from(*it)).collect();
    Entry::SessionKeys(SessionKeys { cluster: cluster.to_owned(), rotated_unix_seconds, secrets })
}

fn router() -> Verifier {
    let own = json!({ "ForAllValues:StringEquals": { "dynamodb:LeadingKeys": "${id.example/realm:sub}" } });
    let allow =
        policy(json!({ "Effect": "Allow", "Action": "*", "Resource": "*", "Condition": own }));
    let mut verifier = Verifier::default();
    verifier.apply(
        &[allow, role("ONE"), issuer(&[1]), session_keys("c", 0, &["first"])]
            .map(|it| change(0, it)),
    );
    verifier
}

fn unsigned(header: Value, claims: &Value) -> String {
    let claims =
        merged(json!({ "iss": ISSUER, "sub": "a", "aud": "shop", "exp": NOW + 60 }), claims);
    [header, claims].map(|it| BASE64.encode(it.to_string())).join(".")
}

/// A token that the key of `seed` has signed, in the name of the key `id`.
fn token(id: u8, seed: u8, claims: Value) -> String {
    signed(seed, unsigned(json!({ "alg": "EdDSA", "kid": id.to_string() }), &claims))
}

fn signed(seed: u8, message: String) -> String {
    format!("{message}.{}", BASE64.encode(pair(seed).sign(message.as_bytes())))
}

fn member(xml: &str, name: &str) -> String {
    xml.split_once(&format!("<{name}>"))
        .unwrap_or_else(|| panic!("{xml}"))
        .1
        .split('<')
        .next()
        .unwrap()
        .to_owned()
}

/// The session's id, secret and token, or the error's code.
fn assume(router: &mut Verifier, token: &str, more: &str) -> Result<[String; 3], String> {
    let body = format!(
        "Action=AssumeRoleWithWebIdentity&RoleArn=arn%3Aaws%3Aiam%3A%3A1%3Arole%2Fshop&RoleSessionName=s1&WebIdentityToken={token}{more}"
    );
    let request = Request { target: String::new(), ..Request::unsigned("", body.as_bytes()) };
    let response = router.verify(&request, NOW).unwrap_err();
    let xml = String::from_utf8(response.body).unwrap();
    match response.status {
        200 => Ok(["AccessKeyId", "SecretAccessKey", "SessionToken"].map(|it| member(&xml, it))),
        _ => Err(member(&xml, "Code")),
    }
}

/// What a PutItem of the partition key `a` sends, or its error.
fn put(
    router: &mut Verifier,
    [id, secret, token]: &[String; 3],
    now: u64,
) -> Result<NativeRequest, String> {
    let (secret, body) = (
        &Secret::from(secret.as_str()),
        json!({ "TableName": "things", "Item": key(1) }).to_string(),
    );
    let signer = Signer {
        key_id: id,
        secret,
        session_token: Some(token),
        region: "r",
        host: "db",
        path: "/",
    };
    let headers = signer
        .headers("DynamoDB_20120810.PutItem", &body, now)
        .into_iter()
        .map(|(name, value)| format!("{name}: {value}\r\n"));
    let mut decoder = Decoder::default();
    let head = format!(
        "POST / HTTP/1.1\r\n{}user-agent: Boto3/1\r\namz-sdk-invocation-id: call\r\n",
        String::from_iter(headers)
    );
    decoder.push(format!("{head}content-length: {}\r\n\r\n{body}", body.len()).as_bytes());
    let Some(Event::Request(request)) = decoder.next_event() else {
        panic!("the request is invalid")
    };
    let caller = router.verify(&request, now);
    let script =
        Script::of_call(caller.and_then(|it| Call::signed(request, Options::default(), it)));
    if matches!(script.step, Step::Respond(_)) {
        Err(script.error().1)
    } else {
        Ok(script.sent().clone())
    }
}

#[test]
fn forged_expired_unsigned_and_misdirected_tokens_get_no_session() {
    let (valid, invalid) = (token(1, 1, json!({})), "InvalidIdentityToken");
    let signature = valid.rsplit('.').next().unwrap();
    let symmetric = unsigned(json!({ "alg": "HS256", "kid": "1" }), &json!({}));
    let mac = ring::hmac::sign(
        &ring::hmac::Key::new(ring::hmac::HMAC_SHA256, pair(1).public_key().as_ref()),
        symmetric.as_bytes(),
    );
    for (token, expected) in [
        (token(1, 2, json!({})), invalid),
        (
            format!(
                "{}.{signature}",
                unsigned(json!({ "alg": "EdDSA", "kid": "1" }), &json!({ "sub": "b" }))
            ),
            invalid,
        ),
        (format!("{}.", unsigned(json!({ "alg": "none", "kid": "1" }), &json!({}))), invalid),
        (format!("{symmetric}.{}", BASE64.encode(mac)), invalid),
        (token(1, 1, json!({ "exp": NOW })), "ExpiredTokenException"),
        (token(1, 1, json!({ "exp": null })), invalid),
        (token(1, 1, json!({ "nbf": NOW + 120 })), invalid),
        (token(1, 1, json!({ "iat": NOW + 3600 })), invalid),
        (
            signed(1, unsigned(json!({ "alg": "EdDSA", "crit": ["x"], "x": 1 }), &json!({}))),
            invalid,
        ),
        (token(1, 1, json!({ "azp": "other" })), "AccessDenied"),
        (token(1, 1, json!({ "https://aws.amazon.com/tags/principal_tags/t": 1 })), invalid),
        (token(1, 1, json!({ "https://aws.amazon.com/tags": { "principal_tag": {} } })), invalid),
        (token(1, 1, json!({ "iss": "https://id.example/other" })), invalid),
        (token(1, 1, json!({ "iss": "https://id.example/REALM" })), invalid),
        (token(1, 1, json!({ "aud": "other" })), "AccessDenied"),
        (token(1, 1, json!({ "sub": "c" })), "AccessDenied"),
        (
            token(
                1,
                1,
                json!({ "https://aws.amazon.com/tags": { "principal_tags": { "tenant": ["b"] } } }),
            ),
            "AccessDenied",
        ),
    ] {
        assert_eq!(assume(&mut router(), &token, "").unwrap_err(), expected, "{token}");
    }
    assert!(assume(&mut router(), &token(1, 1, json!({ "aud": ["other", "shop"] })), "").is_ok());
    let authorized = token(1, 1, json!({ "aud": "other", "azp": "shop", "iat": NOW + 30 }));
    assert!(assume(&mut router(), &authorized, "&PolicyArns=").is_ok());
    for more in
        ["&DurationSeconds=3601", "&DurationSeconds=899", "&ProviderId=x", "&Policy=", "&Policy"]
    {
        assert_eq!(assume(&mut router(), &valid, more).unwrap_err(), "ValidationError");
    }
}

#[test]
fn a_flat_claim_replaces_the_roles_tag() {
    let Entry::Role(mut tagging, grants) = role("ONE") else { unreachable!() };
    tagging.trust.text = tagging.trust.text.replace("sts:AssumeRoleWithWebIdentity", "sts:*");
    let own = json!({ "StringEquals": { "dynamodb:LeadingKeys": "${aws:PrincipalTag/tenant}" } });
    let allow = json!({ "Effect": "Allow", "Action": "*", "Resource": "*", "Condition": own });
    let mut router = router();
    router.apply(&[Entry::Role(tagging, grants), policy(allow)].map(|it| change(0, it)));
    for tenant in ["a", "b"] {
        let claims = json!({ "https://aws.amazon.com/tags/principal_tags/tenant": tenant });
        let session = assume(&mut router, &token(1, 1, claims), "").unwrap();
        assert_eq!(put(&mut router, &session, NOW).is_ok(), tenant == "a");
    }
}

#[test]
fn a_key_set_that_could_verify_no_token_is_rejected() {
    let [short, long] = [66, 256].map(|bytes| BASE64.encode(vec![0x81; bytes]));
    for (key, is_usable) in [
        (json!({ "kty": "EC", "crv": "P-521", "x": short, "y": short }), false),
        (json!({ "kty": "RSA", "n": short, "e": "AQAB" }), false),
        (json!({ "kty": "RSA", "n": long, "e": "AQAB" }), true),
    ] {
        let parsed = crate::auth::IssuerKeys::parse(&json!({ "keys": [key] }).to_string());
        assert_eq!(parsed.is_ok(), is_usable, "{key}");
    }
}

#[test]
fn a_rotated_issuer_key_replaces_its_predecessor() {
    let mut router = router();
    for (keys, accepted) in
        [(&[1][..], [true, false]), (&[1, 2], [true, true]), (&[2], [false, true])]
    {
        router.apply(&[change(0, issuer(keys))]);
        assert_eq!(
            [1, 2].map(|it| assume(&mut router, &token(it, it, json!({})), "").is_ok()),
            accepted
        );
    }
}

#[test]
fn a_session_works_on_every_router_within_its_policies_until_it_expires() {
    let session = |subject: &str, more| {
        assume(&mut router(), &token(1, 1, json!({ "sub": subject })), more).unwrap()
    };
    let (own, other, mut router) = (session("a", ""), session("b", ""), router());
    assert!(put(&mut router, &own, NOW + 3599).is_ok());
    assert_eq!(put(&mut router, &own, NOW + 3600).unwrap_err(), "ExpiredTokenException");
    assert_eq!(put(&mut router, &other, NOW).unwrap_err(), "AccessDeniedException");
    let reads =
        r#"&Policy={"Statement":{"Effect":"Allow","Action":"dynamodb:GetItem","Resource":"*"}}"#;
    assert_eq!(put(&mut router, &session("a", reads), NOW).unwrap_err(), "AccessDeniedException");
    let [id, secret, token] = other;
    let (claims, seal) = (own[2].split_once('.').unwrap().0, token.split_once('.').unwrap().1);
    for forged in [own[2].clone(), format!("{claims}.{seal}"), claims.to_owned()] {
        assert_eq!(
            put(&mut router, &[id.clone(), secret.clone(), forged], NOW).unwrap_err(),
            "UnrecognizedClientException"
        );
    }
    assert_eq!(
        put(&mut router, &[own[0].clone(), secret, own[2].clone()], NOW).unwrap_err(),
        "InvalidSignatureException"
    );
}

#[test]
fn a_session_ends_with_its_role_its_issuer_its_cluster_and_the_second_rotation() {
    let session = assume(&mut router(), &token(1, 1, json!({})), "").unwrap();
    let deletion = |entry| Change { entry: None, ..change(0, entry) };
    let Entry::Issuer(added_again) = issuer(&[1]) else { unreachable!() };
    for (change, lasts) in [
        (change(0, session_keys("c", NOW, &["second", "first"])), true),
        (change(0, session_keys("c", NOW, &["third", "second"])), false),
        (change(0, session_keys("copy", 0, &["first"])), false),
        (change(0, role("TWO")), false),
        (deletion(role("ONE")), false),
        (deletion(issuer(&[1])), false),
        (change(0, issuer(&[2])), true),
        (change(0, Entry::Issuer(Issuer { id: 2, ..added_again })), false),
    ] {
        let mut router = router();
        assert!(put(&mut router, &session, NOW).is_ok());
        router.apply(std::slice::from_ref(&change));
        assert_eq!(put(&mut router, &session, NOW).is_ok(), lasts, "{change:?}");
    }
    let mut rotated = router();
    rotated.apply(&[change(0, session_keys("c", NOW, &["second", "first"]))]);
    let session = assume(&mut rotated, &token(1, 1, json!({})), "").unwrap();
    assert!(
        put(&mut router(), &session, NOW).is_ok(),
        "a router that lacks the new key accepts the session"
    );
}

#[test]
fn a_retry_is_recognised_across_a_refresh_but_not_across_subjects() {
    let mut router = router();
    router
        .apply(&[change(0, policy(json!({ "Effect": "Allow", "Action": "*", "Resource": "*" })))]);
    let [first, refreshed, other] =
        [("a", ""), ("a", "&RoleSessionName=s2"), ("b", "")].map(|(subject, more)| {
            let session =
                assume(&mut router, &token(1, 1, json!({ "sub": subject })), more).unwrap();
            (put(&mut router, &session, NOW).unwrap().invocation.unwrap(), session)
        });
    assert!(first.1 != refreshed.1 && first.0 == refreshed.0 && first.0 != other.0);
}
