//! What a bucket sends, to a server on loopback.

use std::io::{BufRead, BufReader, Read, Write};
use std::net::TcpListener;
use std::rc::Rc;

use crate::{Bucket, Location, ObjectError, Objects, RenewableKey};

fn variables(key_id: &str, more: &[(&str, &str)]) -> Vec<(String, String)> {
    let key = [("AWS_ACCESS_KEY_ID", key_id), ("AWS_SECRET_ACCESS_KEY", "made-up")];
    key.iter().chain(more).map(|(name, value)| (name.to_string(), value.to_string())).collect()
}

/// The headers of the upload of an empty object.
fn put(server: &TcpListener, bucket: &Bucket) -> String {
    let (result, headers) = answered(server, bucket.put("a", Vec::new()), "200 OK", "");
    result.map(|()| headers).unwrap()
}

/// A request's result and headers, if the server sends this response.
fn answered<T>(
    server: &TcpListener,
    request: impl Future<Output = T>,
    status: &str,
    body: &str,
) -> (T, String) {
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
    (runtime.block_on(request), served.join().unwrap())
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
        let error = answered(&server, bucket.put("a", Vec::new()), status, &body).0.unwrap_err();
        assert_eq!(matches!(error, ObjectError::Unavailable(_)), is_outage, "{error}");
    }
}

#[test]
fn a_folder_is_deleted_in_bulk_or_else_object_by_object() {
    for (status, expected) in [("200 OK", 2), ("405 Method Not Allowed", 102)] {
        let server = TcpListener::bind("127.0.0.1:0").unwrap();
        let endpoint = Some(format!("http://{}", server.local_addr().unwrap()));
        let (sender, requests) = std::sync::mpsc::channel();
        std::thread::spawn(move || {
            for mut socket in server.incoming().flatten().take(expected) {
                let mut reader = BufReader::new(&socket);
                let head = Vec::from_iter(
                    reader.by_ref().lines().map(Result::unwrap).take_while(|it| !it.is_empty()),
                );
                let length =
                    head.iter().find_map(|it| it.strip_prefix("content-length: ")?.parse().ok());
                let sent = std::io::read_to_string(reader.take(length.unwrap_or(0))).unwrap();
                let object = |it| {
                    format!(
                        "<Contents><Key>p/w/{it}</Key><Size>1</Size><LastModified>2026-01-01T00:00:00Z</LastModified></Contents>"
                    )
                };
                let (status, body) = match &head[0][..3] {
                    "GET" => ("200 OK", String::from_iter((0..100).map(object))),
                    "POS" => (status, "<Deleted><Key>p/w/0</Key></Deleted>".to_owned()),
                    _ => ("200 OK", String::new()),
                };
                sender.send(sent).unwrap();
                write!(
                    socket,
                    "HTTP/1.1 {status}\r\nConnection: close\r\n\r\n<Result>{body}</Result>"
                )
                .ok();
            }
        });
        let location = Location { endpoint, ..Location::new("s3://bucket/p") };
        let bucket = Bucket::open_with(&location, variables("first", &[])).unwrap();
        let archive = crate::Archive::new(Rc::new(bucket), Rc::new(super::Frozen::default()));
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        runtime.block_on(archive.store.clear_tree("w")).unwrap();
        let sent = Vec::from_iter(requests.try_iter());
        assert_eq!((sent.len(), sent[1].matches("<Key>p/w/").count()), (expected, 100));
    }
}

#[test]
fn a_404_means_a_missing_object_only_if_the_store_says_so() {
    let server = TcpListener::bind("127.0.0.1:0").unwrap();
    let endpoint = Some(format!("http://{}", server.local_addr().unwrap()));
    let location = Location { endpoint, ..Location::new("s3://bucket") };
    let bucket = Bucket::open_with(&location, variables("first", &[])).unwrap();
    for (body, is_missing) in [
        ("<Error><Code>NoSuchKey</Code></Error>", true),
        ("404 page not found", false),
        ("", false),
    ] {
        let read = answered(&server, bucket.get("a"), "404 Not Found", body).0.unwrap_err();
        assert_eq!(matches!(read, ObjectError::NotFound), is_missing, "{read}");
        assert_eq!(matches!(read, ObjectError::Unavailable(_)), !is_missing, "{read}");
        let deleted = answered(&server, bucket.delete("a"), "404 Not Found", body).0;
        assert_eq!(deleted.is_ok(), is_missing, "{body}");
    }
}

#[test]
fn a_proxys_page_with_status_200_is_neither_an_empty_listing_nor_a_deletion() {
    let server = TcpListener::bind("127.0.0.1:0").unwrap();
    let endpoint = Some(format!("http://{}", server.local_addr().unwrap()));
    let location = Location { endpoint, ..Location::new("s3://bucket") };
    let bucket = Bucket::open_with(&location, variables("first", &[])).unwrap();
    let (head, page) = ("200 OK\r\nContent-Type: text/html", "<html><p>Back soon</p></html>");
    let listed = answered(&server, bucket.list("a"), head, page).0;
    assert!(matches!(listed, Err(ObjectError::Unavailable(_))), "{listed:?}");
    let deleted = answered(&server, bucket.delete("a"), head, page).0.unwrap_err();
    assert!(deleted.to_string().contains("web page"), "{deleted}");
    let from_store = format!("{head}\r\nx-amz-request-id: 1");
    assert_eq!(answered(&server, bucket.get("a"), &from_store, page).0.unwrap(), page.as_bytes());
    let from_moto = format!("{head}\r\nx-amzn-requestid: 1");
    assert_eq!(answered(&server, bucket.get("a"), &from_moto, page).0.unwrap(), page.as_bytes());
}

#[test]
fn an_empty_variable_counts_as_unset() {
    let server = TcpListener::bind("127.0.0.1:0").unwrap();
    let endpoint = Some(format!("http://{}", server.local_addr().unwrap()));
    let location = Location { endpoint, ..Location::new("s3://bucket") };
    let error = Bucket::open_with(&location, variables("", &[])).unwrap_err();
    assert!(error.to_string().contains("set AWS_ACCESS_KEY_ID"), "{error}");
    let (set, key) = (variables("first", &[("AWS_SESSION_TOKEN", "")]), RenewableKey::default());
    key.renew(&set);
    for key in [key, RenewableKey::default()] {
        let sent = put(&server, &Bucket::open_renewable(&location, set.clone(), &key).unwrap());
        assert!(!sent.contains("security-token"), "{sent}");
    }
}
