//! What a bucket sends, to a server on loopback.

use std::io::{BufRead, BufReader, Write};
use std::net::TcpListener;

use crate::{Bucket, Location, Objects, RenewableKey};

fn variables(key_id: &str, more: &[(&str, &str)]) -> Vec<(String, String)> {
    let key = [("AWS_ACCESS_KEY_ID", key_id), ("AWS_SECRET_ACCESS_KEY", "made-up")];
    key.iter().chain(more).map(|(name, value)| (name.to_string(), value.to_string())).collect()
}

/// The headers of the upload of an empty object.
fn put(server: &TcpListener, bucket: &Bucket) -> String {
    let server = server.try_clone().unwrap();
    let served = std::thread::spawn(move || {
        let (mut socket, _) = server.accept().unwrap();
        let lines = BufReader::new(&socket).lines().map(Result::unwrap);
        let headers: String = lines.take_while(|line| !line.is_empty()).collect();
        let response =
            "HTTP/1.1 200 OK\r\nETag: 1\r\nContent-Length: 0\r\nConnection: close\r\n\r\n";
        socket.write_all(response.as_bytes()).unwrap();
        headers
    });
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    runtime.block_on(bucket.put("a", Vec::new())).unwrap();
    served.join().unwrap()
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
