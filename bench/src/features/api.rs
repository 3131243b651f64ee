//! A small client of the DynamoDB API, which sends an SDK's headers and has one request on each connection.

use std::io::Write as _;
use std::net::{SocketAddr, TcpStream};
use std::time::Duration;

use forebay_launcher::{http, poll};
use memchr::memmem;
use serde_json::{Value, json};

use crate::error::BenchError;

/// The longest wait for a response, or for a state.
const PATIENCE: Duration = Duration::from_secs(600);
const RESPONSE_BYTES_MAX: usize = 32 << 20;
const ATTEMPTS_MAX: u32 = 200;
/// The errors of a busy machine, after which a request is repeated.
const TRANSIENT: [&str; 6] =
    ["Throttl", "Throughput", "Internal", "Unavailable", "LimitExceeded", "TransactionConflict"];
const STREAMS: [&str; 3] = ["DescribeStream", "GetShardIterator", "GetRecords"];

pub(super) struct Api {
    pub(super) address: SocketAddr,
    connections: Vec<TcpStream>,
}

impl Api {
    pub(super) fn new(address: SocketAddr) -> Api {
        Api { address, connections: Vec::new() }
    }

    /// Sends all bodies at once, and returns their responses in any order.
    pub(super) fn wave(
        &mut self,
        operation: &str,
        mut bodies: Vec<String>,
    ) -> Result<Vec<Vec<u8>>, BenchError> {
        let io = |source| BenchError::Io { what: "calling the DynamoDB API", source };
        while self.connections.len() < bodies.len() {
            self.connections.push(http::connect(self.address, PATIENCE).map_err(io)?);
        }
        let (mut responses, mut attempts) = (Vec::new(), 0);
        while !bodies.is_empty() {
            attempts += 1;
            for (connection, body) in self.connections.iter_mut().zip(&bodies) {
                connection.write_all(request(operation, body).as_bytes()).map_err(io)?;
            }
            for (connection, body) in self.connections.iter_mut().zip(std::mem::take(&mut bodies)) {
                let (status, response, _) =
                    http::read_response(connection, RESPONSE_BYTES_MAX).map_err(io)?;
                let has = |text: &str| memmem::find(&response, text.as_bytes()).is_some();
                let is_partial = has(r#""UnprocessedItems":{""#) || has(r#""UnprocessedKeys":{""#);
                if status == 200 && !is_partial {
                    responses.push(response);
                } else if attempts < ATTEMPTS_MAX && (is_partial || TRANSIENT.into_iter().any(has))
                {
                    bodies.push(body);
                } else {
                    let words = format!("{operation}: {:.400}", String::from_utf8_lossy(&response));
                    return Err(BenchError::Refused { what: "a request", words });
                }
            }
            if !bodies.is_empty() {
                std::thread::sleep(Duration::from_millis(100));
            }
        }
        Ok(responses)
    }

    pub(super) fn call(&mut self, operation: &str, body: Value) -> Result<Value, BenchError> {
        let response = self.wave(operation, vec![body.to_string()])?.remove(0);
        let unreadable = |error| format!("{operation}: {error}");
        serde_json::from_slice(&response)
            .map_err(|error| BenchError::Refused { what: "a request", words: unreadable(error) })
    }

    /// Repeats a call until its response satisfies `is_done`.
    pub(super) fn until(
        &mut self,
        operation: &str,
        body: Value,
        is_done: impl Fn(&Value) -> bool,
    ) -> Result<Value, BenchError> {
        let done = poll(PATIENCE, Duration::from_millis(25), || {
            self.call(operation, body.clone()).map(|it| is_done(&it).then_some(it)).transpose()
        });
        let words = format!("{operation} of {body}");
        done.ok_or(BenchError::NotInTime { what: "waiting for background work", words })?
    }

    /// Waits until the table and its indexes are active, and returns its description.
    pub(super) fn active(&mut self, table: &str) -> Result<Value, BenchError> {
        let is_active = |it: &Value| {
            let text = it.to_string();
            !["CREATING", "UPDATING", "DELETING"].iter().any(|state| text.contains(state))
        };
        Ok(self.until("DescribeTable", json!({"TableName": table}), is_active)?["Table"].take())
    }

    pub(super) fn create(&mut self, definition: Value) -> Result<Value, BenchError> {
        let name = definition["TableName"].as_str().unwrap_or_default().to_owned();
        self.call("CreateTable", definition)?;
        self.active(&name)
    }

    /// Writes items in batches of 25, four at a time.
    pub(super) fn load(
        &mut self,
        table: &str,
        items: impl Iterator<Item = String>,
    ) -> Result<(), BenchError> {
        let mut puts =
            items.map(|item| format!(r#"{{"PutRequest":{{"Item":{item}}}}}"#)).peekable();
        while puts.peek().is_some() {
            let some = Vec::from_iter(puts.by_ref().take(100));
            let batch =
                |it: &[String]| format!(r#"{{"RequestItems":{{"{table}":[{}]}}}}"#, it.join(","));
            self.wave("BatchWriteItem", some.chunks(25).map(batch).collect())?;
        }
        Ok(())
    }

    pub(super) fn scan(&mut self, table: &str) -> Result<(), BenchError> {
        let mut request = json!({"TableName": table});
        loop {
            match self.call("Scan", request.clone())?["LastEvaluatedKey"].take() {
                Value::Null => return Ok(()),
                last => request["ExclusiveStartKey"] = last,
            }
        }
    }
}

fn request(operation: &str, body: &str) -> String {
    let service = if STREAMS.contains(&operation) { "DynamoDBStreams" } else { "DynamoDB" };
    let (id, signature) = (rand::random_range(0..u128::MAX), 0);
    format!(
        "POST / HTTP/1.1\r\nHost: localhost\r\nX-Amz-Target: {service}_20120810.{operation}\r\n\
         Content-Type: application/x-amz-json-1.0\r\namz-sdk-invocation-id: {id:036x}\r\n\
         amz-sdk-request: attempt=1\r\nAuthorization: AWS4-HMAC-SHA256 \
         Credential=madeup/20270101/us-east-1/dynamodb/aws4_request, SignedHeaders=host, \
         Signature={signature:064}\r\nContent-Length: {}\r\n\r\n{body}",
        body.len()
    )
}
