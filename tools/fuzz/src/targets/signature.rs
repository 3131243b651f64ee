//! SigV4 signatures of the DynamoDB API. Input: an HTTP request.

use forebay_dynamodb::auth::{AccessKey, KeyInfo, Rights, Verifier};
use forebay_dynamodb::http::{Decoder, Event};

/// When the seeds were signed: 2026-01-01T12:00:00Z.
const NOW_UNIX_SECONDS: u64 = 1_767_268_800;
const SECRET: &str = "0123456789012345678901234567890123456789";

/// No change to a signed request yields a valid one with another operation or body.
pub fn run(data: &[u8]) {
    let mut decoder = Decoder::default();
    decoder.push(data);
    let Some(Event::Request(request)) = decoder.next_event() else { return };
    let (id, name) = ("FBAKTESTTESTTESTTEST".to_owned(), String::new());
    let info = KeyInfo {
        id,
        name,
        created_unix_seconds: 0,
        rights: Rights::default(),
        retry_ids: Default::default(),
    };
    let mut verifier = Verifier::new(&[AccessKey { info, secret: SECRET.into() }]);
    match verifier.verify(&request, NOW_UNIX_SECONDS) {
        Ok(_) => {
            assert_eq!(request.target, "DynamoDB_20120810.ListTables");
            assert_eq!(request.body, b"{}");
        }
        Err(response) => {
            assert_eq!(response.status, 400);
            assert!(!seeds().contains(&data.to_vec()), "a seed is valid");
        }
    }
}

/// A signature in a header and one in a URL, both made by botocore.
#[must_use]
pub fn seeds() -> Vec<Vec<u8>> {
    let seeds = [
        "POST / HTTP/1.1\r\nHost: db:8000\r\nX-Amz-Target: DynamoDB_20120810.ListTables\r\n\
         X-Amz-Date: 20260101T120000Z\r\nAuthorization: AWS4-HMAC-SHA256 \
         Credential=FBAKTESTTESTTESTTEST/20260101/eu-west-1/dynamodb/aws4_request, \
         SignedHeaders=host;x-amz-date;x-amz-target, \
         Signature=08929b304a7601842cb56e9ae6063a9ad50ae1e353fc07b24b747786951e59cb\r\nContent-Length: 2\r\n\r\n{}",
        "POST /?X-Amz-Target=DynamoDB_20120810.ListTables&X-Amz-Algorithm=AWS4-HMAC-SHA256\
         &X-Amz-Credential=FBAKTESTTESTTESTTEST%2F20260101%2Feu-west-1%2Fdynamodb%2Faws4_request\
         &X-Amz-Date=20260101T120000Z&X-Amz-Expires=60&X-Amz-SignedHeaders=host\
         &X-Amz-Signature=cd8f355a086614dfa743d88dc68b3f4f7f765aa4ed5579d8a98fc5c165e4a3e3 HTTP/1.1\r\n\
         Host: db:8000\r\nContent-Length: 2\r\n\r\n{}",
    ];
    seeds.map(Vec::from).into()
}
