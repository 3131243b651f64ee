//! What a bucket sends, to a server on loopback.

use std::io::{BufRead, BufReader, Write};
use std::net::TcpListener;

use crate::{Bucket, Location, ObjectError, Objects, RenewableKey};

fn variables(key_id: &str, more: &[(&str, &str)]) -> Vec<(String, String)> {
    let key = [("AWS_ACCESS_KEY_ID", key_id), ("AWS_SECRET_ACCESS_KEY", "made-up")];
    key.iter().chain(more).map(|(name, value)| (name.to_string(), value.to_string())).collect()
}

/// The headers of the upload of an empty object.
fn put(server: &TcpListener, bucket: &Bucket) -> String {
    let (result, headers) = put_answered(server, bucket, "200 OK", "");
    result.map(|()| headers).unwrap()
}

/// The same with the upload's result, if the server sends this response.
fn put_answered(
    server: &TcpListener,
    bucket: &Bucket,
    status: &str,
    body: &str,
) -> (Result<(), ObjectError>, String) {
    let response = format!(
        "HTTP/1.1 {status}\r\nETag: 1\r\nContent-Length: {}\r\nConnection: close\r\n\r\n{body}",
        body.len()
    );
    let server = server.try_clone().unwrap();
    let served = std::thread::spawn(move || {
        let (mut socket, _) = server.accept().unwrap();
        let lines = BufReader::new(&socket).lines().map(Result::unwrap);
        let headers: String = lines.take_while(|line| !line.is_empty()).collect();
        socket.write_all(response.as_bytes()).unwrap();
        headers
    });
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    (runtime.block_on(bucket.put("a", Vec::new())), served.join().unwrap())
}

#[test]
fn an_upload_has_a_checksum_and_the_newest_key() {
    let server = TcpListener::bind("127.0.0.1:0").unwrap();
    let endpoint = Some(format!("http://{}", server.local_addr().unwrap()));
    let (location, key) =
        (Location { endpoint, ..Location::new("s3://bucket") }, RenewableKey::default());
    key.renew(&variables("first", &[]));
    let bucket = Bucket::open_renewable(&location, variables("first", &[]), &key).unwrap();
    let sent = put(&server, &bucket);
    assert!(
        sent.contains("Credential=first/") && sent.contains("x-amz-checksum-sha256: 47DEQ"),
        "{sent}"
    );
    key.renew(&variables("second", &[("AWS_SESSION_TOKEN", "token")]));
    let sent = put(&server, &bucket);
    assert!(
        sent.contains("Credential=second/") && sent.contains("security-token: token"),
        "{sent}"
    );

    let plain = variables("first", &[("AWS_REQUEST_CHECKSUM_CALCULATION", "when_required")]);
    assert!(!put(&server, &Bucket::open_with(&location, plain).unwrap()).contains("checksum"));
}

#[test]
fn a_bucket_in_another_region_is_no_outage() {
    let server = TcpListener::bind("127.0.0.1:0").unwrap();
    let endpoint = Some(format!("http://{}", server.local_addr().unwrap()));
    let location = Location { endpoint, ..Location::new("s3://bucket") };
    let bucket = Bucket::open_with(&location, variables("first", &[])).unwrap();
    for (status, code, is_outage) in [
        ("301 Moved Permanently", "PermanentRedirect", false),
        ("400 Bad Request", "AuthorizationHeaderMalformed", false),
        ("400 Bad Request", "ExpiredToken", true),
    ] {
        let body = format!("<Error><Code>{code}</Code></Error>");
        let error = put_answered(&server, &bucket, status, &body).0.unwrap_err();
        assert_eq!(matches!(error, ObjectError::Unavailable(_)), is_outage, "{error}");
    }
}
