//! HTTP framing of the DynamoDB API. Input: the size of the pieces in which bytes arrive (1 byte), then the bytes.

use forebay_dynamodb::http::{BODY_BYTES_MAX, Decoder, Event};

/// Requests and errors are the same however the input is cut.
pub fn run(data: &[u8]) {
    let Some((piece_bytes, input)) = data.split_first() else { return };
    assert_eq!(events(input, usize::from(*piece_bytes) + 1), events(input, usize::MAX));
}

fn events(input: &[u8], piece_bytes: usize) -> Vec<Event> {
    let (mut decoder, mut events) = (Decoder::default(), Vec::new());
    for piece in input.chunks(piece_bytes) {
        decoder.push(piece);
        while let Some(event) = decoder.next_event() {
            match &event {
                // Only this depends on when the body arrives.
                Event::Continue => continue,
                Event::Request(request) => assert!(request.body.len() <= BODY_BYTES_MAX),
                Event::Invalid(response) => assert!((400..500).contains(&response.status)),
            }
            events.push(event);
            if let Some(Event::Invalid(_)) = events.last() {
                return events;
            }
        }
        assert!(decoder.buffered_bytes() <= input.len());
    }
    events
}

/// Each kind of body, and pipelined requests.
#[must_use]
pub fn seeds() -> Vec<Vec<u8>> {
    let seeds: [&[u8]; 4] = [
        b"\x00POST / HTTP/1.1\r\nX-Amz-Target: T\r\nAuthorization: A Credential=k/d/r/s/t, S\r\nContent-Length: 2\r\n\r\n{}",
        b"\x02POST / HTTP/1.1\r\nExpect: 100-continue\r\nTransfer-Encoding: chunked\r\n\r\n1;a\r\n{\r\n1\r\n}\r\n0\r\nA: b\r\n\r\n",
        b"\x07POST / HTTP/1.1\r\nContent-Encoding: gzip\r\nContent-Length: 22\r\n\r\n\
          \x1f\x8b\x08\0\0\0\0\0\0\x03\xab\xae\x05\0\x43\xbf\xa6\xa3\x02\0\0\0",
        b"\x10GET / HTTP/1.1\r\nAccept-Encoding: br, gzip\r\n\r\n\r\nHEAD / HTTP/1.0\r\nConnection: keep-alive\r\n\r\n",
    ];
    seeds.map(<[u8]>::to_vec).into()
}
