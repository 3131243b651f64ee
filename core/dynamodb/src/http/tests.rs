//! Framing: every way to cut valid input, and each kind of invalid input.

use std::io::Write as _;

use flate2::Compression;
use flate2::write::GzEncoder;

use super::*;

fn events(pieces: &[&[u8]]) -> Vec<Event> {
    let (mut decoder, mut events) = (Decoder::default(), Vec::new());
    for piece in pieces {
        decoder.push(piece);
        while let Some(event) = decoder.next_event() {
            events.push(event);
            if let Some(Event::Invalid(_)) = events.last() {
                return events;
            }
        }
    }
    events
}

fn gzip(body: &[u8]) -> Vec<u8> {
    let mut packer = GzEncoder::new(Vec::new(), Compression::fast());
    packer.write_all(body).unwrap();
    let packed = packer.finish().unwrap();
    let head = format!(
        "POST / HTTP/1.1\r\nContent-Encoding: gzip\r\nContent-Length: {}\r\n\r\n",
        packed.len()
    );
    [head.into_bytes(), packed].concat()
}

#[test]
fn pipelined_requests_are_the_same_wherever_the_input_is_cut() {
    let input = [
        &b"POST / HTTP/1.1\r\nx-amz-target: T\r\nHost: h:1\r\nContent-Length: 3\r\nAuthorization: \
           AWS4-HMAC-SHA256 Credential=a/b/20260101/eu-west-1/dynamodb/aws4_request, Signature=0\r\n\r\none"[..],
        b"\r\nPOST / HTTP/1.1\r\nTransfer-Encoding: chunked\r\n\r\n1;x=y\r\nt\r\n2\r\nwo\r\n0\r\nA: b\r\n\r\n",
        &gzip(b"three"),
        b"HEAD / HTTP/1.0\r\n\r\n",
    ]
    .concat();
    let whole = events(&[&input]);
    let requests = whole.iter().map(|event| match event {
        Event::Request(request) => request,
        other => panic!("{other:?}"),
    });
    let requests: Vec<&Request> = requests.collect();
    assert!(requests.iter().map(|it| &it.body[..]).eq([&b"one"[..], b"two", b"three", b""]));
    assert!(requests.iter().map(|it| it.framing.keep_alive).eq([true, true, true, false]));
    let Request { target, host, region, .. } = requests[0];
    assert_eq!((&**target, &**host, region.as_deref()), ("T", "h:1", Some("eu-west-1")));
    assert_eq!((requests[3].method, requests[3].framing.omits_body), (Method::Get, true));
    for cut in 0..input.len() {
        assert_eq!(events(&[&input[..cut], &input[cut..]]), whole, "cut at {cut}");
    }
    assert_eq!(events(&input.chunks(1).collect::<Vec<_>>()), whole);
}

#[test]
fn continue_is_sent_once_and_only_while_the_body_is_missing() {
    let head = b"POST / HTTP/1.1\r\nExpect: 100-continue\r\nContent-Length: 2\r\n\r\n";
    assert!(matches!(events(&[head, b"{", b"}"])[..], [Event::Continue, Event::Request(_)]));
    assert!(matches!(events(&[&[&head[..], b"{}"].concat()])[..], [Event::Request(_)]));
}

#[test]
fn invalid_input_gets_its_status() {
    let post = |rest: &str| format!("POST / HTTP/1.1\r\n{rest}").into_bytes();
    let chunked = |rest: &str| post(&format!("Transfer-Encoding: chunked\r\n\r\n{rest}"));
    for (input, status) in [
        (b"\x16\x03\x01".to_vec(), 400),
        (b"POST\r\n\r\n".to_vec(), 400),
        (b"PUT / HTTP/1.1\r\n\r\n".to_vec(), 405),
        (post(&"a".repeat(20_000)), 431),
        (post(&format!("{}\r\n", "a: b\r\n".repeat(101))), 431),
        (post("Content-Length: +1\r\n\r\n"), 400),
        (post("Content-Length: 1\r\nContent-Length: 2\r\n\r\n"), 400),
        (post("Content-Length: 1\r\nTransfer-Encoding: chunked\r\n\r\n"), 400),
        (post("Content-Length: 16777217\r\nExpect: 100-continue\r\n\r\n"), 413),
        (post("Content-Length: 99999999999999999999999\r\n\r\n"), 413),
        (post("Content-Encoding: br\r\n\r\n"), 415),
        (post("Content-Encoding: gzip\r\nContent-Length: 2\r\n\r\n{}"), 400),
        (chunked("\r\n"), 400),
        (chunked("1\r\nab\r\n"), 400),
        (chunked("1\r\na\r\nffffffffffffffff\r\n"), 413),
        (chunked(&format!("0\r\n{}", "a: b\r\n".repeat(5000))), 400),
        (gzip(&vec![b' '; BODY_BYTES_MAX + 1]), 413),
    ] {
        let shown = String::from_utf8_lossy(&input[..input.len().min(90)]);
        let found = events(&[&input]);
        assert!(
            matches!(&found[..], [Event::Invalid(it)] if it.status == status),
            "{shown}: {found:?}"
        );
    }
}

#[test]
fn a_response_has_its_length_date_checksum_and_request_id() {
    let mut bytes = Vec::new();
    let framing = Framing { keep_alive: true, accepts_gzip: true, omits_body: false };
    let common = CommonHeaders { request_id: 0xab, unix_seconds: 784_111_777, cors_headers: None };
    Response::json(200, b"{}".to_vec())
        .encode(framing, common, |part| bytes.extend_from_slice(part));
    let golden = "HTTP/1.1 200 OK\r\nServer: forebay\r\nContent-Type: application/x-amz-json-1.0\r\n\
                  Content-Length: 2\r\nDate: Sun, 06 Nov 1994 08:49:37 GMT\r\nConnection: keep-alive\r\n\
                  x-amzn-RequestId: 000000000000000000000000000000AB\r\nx-amz-crc32: 2745614147\r\n\r\n{}";
    assert_eq!(String::from_utf8(bytes).unwrap(), golden);
    let mut empty = String::new();
    let write = |part: &[u8]| empty.push_str(str::from_utf8(part).unwrap());
    Response::preflight(true).encode(Framing::default(), CommonHeaders::default(), write);
    for line in ["Length: 0\r\n", "Connection: close\r\n", "crc32: 0\r\n"] {
        assert!(empty.contains(line), "{empty}");
    }
}

#[test]
fn a_head_keeps_empty_and_repeated_headers() {
    let head = Head::parse(b"POST /p?a=%20 HTTP/1.1\r\nA:\r\nb: 1\r\na:  x \r\n\r\n").unwrap();
    assert_eq!([head.method(), head.path()], [&b"POST"[..], b"/p"]);
    assert!(head.values("a").eq([&b""[..], b"x"]));
    assert_eq!([head.header("B"), head.parameter("a")], [Some("1"), Some(" ")]);
    for text in ["", ";", "a", ";é;;b;"] {
        assert!(split(text, b';').eq(text.split(';')), "{text}");
    }
}

#[test]
fn only_a_named_origin_gets_cors_headers() {
    let headers = |origin: &str, allowed: &[&str]| {
        let head = format!(
            "OPTIONS / HTTP/1.1\r\nOrigin: {origin}\r\nAccess-Control-Request-Headers: a,b\r\n\r\n"
        );
        let Some(Event::Request(request)) = events(&[head.as_bytes()]).pop() else {
            panic!("{head}")
        };
        cors_headers(&request, &Vec::from_iter(allowed.iter().map(|it| it.parse().unwrap())))
    };
    let found = headers("http://a:1", &["http://b", "http://A:1"]).unwrap();
    assert!(
        found.contains("Origin: http://a:1\r\n") && found.contains("Headers: a,b\r\n"),
        "{found}"
    );
    assert!(headers("http://a:1", &["*"]).unwrap().contains("Origin: *\r\n"));
    assert_eq!([headers("http://a:12", &["http://a:1"]), headers("http://a", &[])], [None, None]);
    assert!(["a", "http://a/", "http://*.a"].iter().all(|it| it.parse::<Origin>().is_err()));
}

#[test]
fn a_read_that_is_signed_for_another_service_gets_404_and_no_health_check_does() {
    let status = |start: &str, authorization: &str| {
        let mut decoder = Decoder::default();
        decoder
            .push(format!("{start} HTTP/1.1\r\nAuthorization: {authorization}\r\n\r\n").as_bytes());
        match decoder.next_event() {
            Some(Event::Invalid(response)) => response.status,
            Some(Event::Request(_)) => 200,
            other => panic!("{other:?}"),
        }
    };
    let signed = |service| {
        format!(
            "AWS4-HMAC-SHA256 Credential=KEY/20260101/us-east-1/{service}/aws4_request, Signature=0"
        )
    };
    for (start, authorization, expected) in [
        ("GET /shop/prices.csv", signed("s3"), 404),
        ("HEAD /", signed("s3"), 404),
        (
            "GET /shop/a?X-Amz-Credential=KEY%2F20260101%2Fus-east-1%2Fs3%2Faws4_request",
            String::new(),
            404,
        ),
        ("GET /shop/a?AWSAccessKeyId=KEY&Signature=0", String::new(), 404),
        ("GET /shop/a", "AWS KEY:0".to_owned(), 404),
        ("GET /", signed("dynamodb"), 200),
        ("GET /any/path", "Basic YTpi".to_owned(), 200),
    ] {
        assert_eq!(status(start, &authorization), expected, "{start}");
    }
}
