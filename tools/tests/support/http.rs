//! Requests to the operator port and the DynamoDB API.

use std::net::SocketAddr;

use forebay_launcher::http::Connection;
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
    exchange(at, "GET", path, "", "")
}

/// Calls an operation of the DynamoDB API; None unless it succeeds.
pub fn dynamodb(at: SocketAddr, operation: &str, body: &Value) -> Option<Value> {
    let headers = format!(
        "content-type: application/x-amz-json-1.0\r\nx-amz-target: DynamoDB_20120810.{operation}\r\n"
    );
    let answer = exchange(at, "POST", "/", &headers, &body.to_string())
        .filter(|answer| answer.code == 200)?;
    Some(serde_json::from_str(&answer.body).unwrap_or_default())
}

fn exchange(at: SocketAddr, method: &str, path: &str, headers: &str, body: &str) -> Option<Answer> {
    let (code, body) = Connection::open(at).ok()?.request(method, path, headers, body).ok()?;
    Some(Answer { code, body: String::from_utf8(body).ok()? })
}

/// What a node's `/health` says: its code, and why something is refused.
pub fn health(at: SocketAddr) -> (u16, Vec<String>) {
    let answer = get(at, "/health");
    let body: serde_json::Value = serde_json::from_str(&answer.body).unwrap();
    let refuses = body["refuses"].as_array().cloned().unwrap_or_default();
    (answer.code, refuses.iter().map(|one| one["why"].as_str().unwrap().to_owned()).collect())
}
