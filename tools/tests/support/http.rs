//! The least of an HTTP client: one request, one answer.

use std::io::{Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::time::Duration;

use serde_json::Value;

/// What came back.
pub struct Answer {
    pub code: u16,
    pub body: String,
}

/// Asks, and expects an answer.
pub fn get(at: SocketAddr, path: &str) -> Answer {
    try_get(at, path).unwrap_or_else(|| panic!("no answer from http://{at}{path}"))
}

/// Asks; None if the connection was closed or refused without an answer.
pub fn try_get(at: SocketAddr, path: &str) -> Option<Answer> {
    exchange(at, &format!("GET {path} HTTP/1.1\r\nhost: {at}\r\nconnection: close\r\n\r\n"))
}

/// Calls an operation of the DynamoDB API; None unless it succeeds.
pub fn dynamodb(at: SocketAddr, operation: &str, body: &Value) -> Option<Value> {
    let body = body.to_string();
    let request = format!(
        "POST / HTTP/1.1\r\nhost: {at}\r\nconnection: close\r\ncontent-type: application/x-amz-json-1.0\r\n\
         x-amz-target: DynamoDB_20120810.{operation}\r\ncontent-length: {}\r\n\r\n{body}",
        body.len()
    );
    let answer = exchange(at, &request).filter(|answer| answer.code == 200)?;
    Some(serde_json::from_str(&answer.body).unwrap_or_default())
}

fn exchange(at: SocketAddr, request: &str) -> Option<Answer> {
    let mut stream = TcpStream::connect(at).ok()?;
    stream.set_read_timeout(Some(Duration::from_secs(20))).unwrap();
    stream.write_all(request.as_bytes()).ok()?;
    let mut text = String::new();
    stream.read_to_string(&mut text).ok()?;
    let (head, body) = text.split_once("\r\n\r\n")?;
    let code = head.split_whitespace().nth(1)?.parse().ok()?;
    Some(Answer { code, body: body.to_owned() })
}

/// What a node's `/health` says: its code, and why something is refused.
pub fn health(at: SocketAddr) -> (u16, Vec<String>) {
    let answer = get(at, "/health");
    let body: serde_json::Value = serde_json::from_str(&answer.body).unwrap();
    let refuses = body["refuses"].as_array().cloned().unwrap_or_default();
    (answer.code, refuses.iter().map(|one| one["why"].as_str().unwrap().to_owned()).collect())
}
