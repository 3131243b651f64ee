//! What the DynamoDB API of `forebay dev` has for test suites: `POST /reset`, and a log of requests.

use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Acquire};

use forebay_dynamodb::http::{Framing, Method, Request, Response};

use super::Http;
use crate::machine::ConnId;

/// How much of a request's body its log line shows.
const LOGGED_BYTES_MAX: usize = 1024;

/// The part of `forebay dev` that its DynamoDB API needs.
#[derive(Clone)]
pub struct DevHooks {
    /// Successful requests are logged too.
    pub logs_all: bool,
    /// False until the tables of `--init` are complete.
    pub is_initialized: Arc<AtomicBool>,
    /// Resets all tables, and blocks meanwhile.
    pub reset: Arc<dyn Fn() -> Result<(), String> + Send + Sync>,
}

impl fmt::Debug for DevHooks {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("DevHooks")
    }
}

impl PartialEq for DevHooks {
    fn eq(&self, other: &DevHooks) -> bool {
        Arc::ptr_eq(&self.reset, &other.reset)
    }
}

impl Eq for DevHooks {}

/// What the log may show of a connection's current request. Its buffers serve all requests of the connection.
#[derive(Debug, Default)]
pub(super) struct Excerpt {
    /// Empty unless the request is a call of the API.
    target: String,
    body: Vec<u8>,
    is_truncated: bool,
}

impl Http {
    pub(super) fn is_initializing(&self) -> bool {
        self.dev.as_ref().is_some_and(|it| !it.is_initialized.load(Acquire))
    }

    pub(super) fn is_reset(&self, request: &Request) -> bool {
        self.dev.is_some() && request.target.is_empty() && request.path() == b"/reset"
    }

    /// Resets the tables on the worker thread, and removes the injected faults.
    pub(super) fn reset(&mut self, conn: ConnId, method: Method, framing: Framing) {
        let reset = Arc::clone(&self.dev.as_ref().expect("only `dev` has the path").reset);
        if method == Method::Post {
            self.faults = Some(Default::default());
        }
        self.await_worker(conn, 0);
        let job = move |_: &mut super::worker::State| match method {
            Method::Post => reset()
                .map_or_else(|it| Response::plain(500, &it), |()| Response::plain(200, "reset")),
            _ => Response::plain(405, "use POST"),
        };
        self.offload(0, job, move |router, response, fx| {
            router.respond(conn, response, framing, fx)
        });
    }

    pub(super) fn note_request(&mut self, conn: ConnId, request: &Request) {
        if self.dev.is_some()
            && let Some(connection) = self.get(conn)
        {
            let Excerpt { target, body, is_truncated } = &mut connection.excerpt;
            target.clone_from(&request.target);
            body.clear();
            body.extend_from_slice(&request.body[..request.body.len().min(LOGGED_BYTES_MAX)]);
            *is_truncated = body.len() < request.body.len();
        }
    }

    pub(super) fn log_response(&mut self, conn: ConnId, response: &Response) {
        let Some(logs_all) = self.dev.as_ref().map(|it| it.logs_all) else { return };
        let Some(connection) = self.get(conn) else { return };
        // A request without a target is a health check, or a call of STS, whose body has secrets.
        if (logs_all || response.status != 200) && !connection.excerpt.target.is_empty() {
            let table = connection.call().and_then(|(call, _)| call.table_name());
            let table = table.map(|name| format!(" of table {name}")).unwrap_or_default();
            let Excerpt { target, body, is_truncated } = &connection.excerpt;
            let line = format!(
                "{}{table} {}; request: {}{}",
                target.rsplit('.').next().unwrap_or_default(),
                outcome(response),
                String::from_utf8_lossy(body),
                if *is_truncated { "…" } else { "" }
            );
            tracing::info!("{}", line.replace(char::is_control, " "));
        }
        connection.excerpt.target.clear();
    }
}

fn outcome(response: &Response) -> String {
    if response.status == 200 {
        return "succeeded".to_owned();
    }
    let error: serde_json::Value = serde_json::from_slice(&response.body).unwrap_or_default();
    let kind = error["__type"].as_str().and_then(|it| it.rsplit('#').next()).unwrap_or_default();
    let message = error["message"].as_str().or(error["Message"].as_str()).unwrap_or_default();
    format!("failed with {kind}: {message}")
}
