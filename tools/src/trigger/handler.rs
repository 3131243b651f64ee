//! Invokes the handler, and tells a handler that is down from one that a record has crashed.

use std::path::PathBuf;
use std::time::{Duration, Instant};

use forebay_server::console;
use reqwest::header::HeaderMap;
use reqwest::{Client, Url};
use tokio::sync::Semaphore;

use super::queue::{EVENT_BYTES_MAX, Pending};
use super::response::{Fault, fault_in};
use super::{Args, Result, headers, usage};
use crate::api::endpoint::{cause, client};

/// Of Lambda's runtime interface emulator, which crashes on a second invocation at once.
const EMULATOR_PATH: &str = "/2015-03-31/functions/function/invocations";
/// The longest that a Lambda function may run.
const TIMEOUT_SECONDS: u32 = 15 * 60;
/// The emulator goes on when its client hangs up, so the trigger waits for longer than that.
const EMULATOR_TIMEOUT_SECONDS_MIN: u32 = TIMEOUT_SECONDS + 60;
const CONCURRENCY: u16 = 64;

pub(super) type Invoked = std::result::Result<(), (Fault, Problem)>;

/// Why an invocation has failed, for people.
#[derive(Default)]
pub(super) struct Problem {
    pub(super) summary: String,
    /// The start of the response's body. It may quote items, so it goes to the failure table, and never to the log.
    body: Option<String>,
}

impl From<String> for Problem {
    fn from(summary: String) -> Problem {
        Problem { summary, body: None }
    }
}

impl Problem {
    pub(super) fn with_body(&self) -> String {
        let Problem { summary, body } = self;
        body.as_ref().map_or_else(|| summary.clone(), |body| format!("{summary}: {body}"))
    }
}

/// What a shard remembers of invocations without a response.
#[derive(Default)]
pub(super) struct Doubt {
    needs_probe: bool,
    /// When the last invocation began, if it was one.
    since: Option<Instant>,
    /// How long they and the pauses after them have taken.
    silence: Duration,
    /// Their undelivered records. They keep the silence, so that the batch's halves do not wait again.
    records: usize,
}

impl Doubt {
    pub(super) fn note_delivered(&mut self, count: usize) {
        self.records = self.records.saturating_sub(count);
        if self.records == 0 {
            *self = Doubt::default();
        }
    }
}

pub(super) struct Handler {
    client: Client,
    url: Url,
    is_emulator: bool,
    headers: HeaderMap,
    header_file: Option<PathBuf>,
    timeout: Duration,
    outage_max: Duration,
    /// One for each invocation under way.
    pub(super) permits: Semaphore,
}

pub(super) fn parse_url(text: &str) -> std::result::Result<Url, &'static str> {
    let url = Url::parse(text).ok().filter(|it| matches!(it.scheme(), "http" | "https"));
    url.ok_or("expected a URL such as http://127.0.0.1:9000/orders")
}

impl Handler {
    pub(super) fn new(args: &Args) -> Result<Handler> {
        let is_emulator = args.url.path().trim_end_matches('/').ends_with(EMULATOR_PATH);
        let (concurrency, timeout_seconds) = match is_emulator {
            true => (1, args.timeout.max(EMULATOR_TIMEOUT_SECONDS_MIN)),
            false => (args.concurrency.unwrap_or(CONCURRENCY), args.timeout),
        };
        if is_emulator && (args.concurrency > Some(1) || args.parallelization_factor > 1) {
            console::note(
                "warning: --url has the path of Lambda's emulator, which gets only one invocation at a time",
            );
        }
        if args.timeout < TIMEOUT_SECONDS && is_emulator {
            console::note(
                "warning: --timeout cannot end an invocation of Lambda's emulator; set its AWS_LAMBDA_FUNCTION_TIMEOUT",
            );
        }
        args.header_file.as_deref().map(headers::read).transpose().map_err(usage)?;
        Ok(Handler {
            client: client(std::env::var("AWS_CA_BUNDLE").ok().filter(|it| !it.is_empty()))?,
            url: args.url.clone(),
            is_emulator,
            headers: args.header.iter().cloned().collect(),
            header_file: args.header_file.clone(),
            timeout: Duration::from_secs(timeout_seconds.into()),
            outage_max: Duration::from_secs(args.outage.into()),
            permits: Semaphore::new(concurrency.into()),
        })
    }

    /// Waits for the emulator's running invocation, with which a restarted trigger would otherwise overlap.
    pub(super) async fn close(&self) {
        if self.is_emulator {
            drop(self.permits.acquire().await);
        }
    }

    /// A proxy reports a handler that is down like one that a record has crashed. So the batch is blamed only if the
    /// handler has just responded to an empty event, or after `--outage`, because that event may crash it too.
    pub(super) async fn invoke(&self, batch: &[Pending], doubt: &mut Doubt) -> Invoked {
        let began = Instant::now();
        doubt.silence += doubt.since.take().map_or(Duration::ZERO, |it| began - it);
        let mut blames = doubt.silence >= self.outage_max;
        if doubt.needs_probe && !blames {
            match self.post(&[]).await {
                Err((Fault::Unavailable, _)) => {}
                // Lambda sends no empty events, so a handler that crashes on one must get the batch without one.
                Err((Fault::NoResponse, _)) => doubt.needs_probe = false,
                _ => blames = true,
            }
        }
        let mut invoked = self.post(batch).await;
        match &mut invoked {
            Err((Fault::Unavailable, _)) => {}
            Err((fault @ Fault::NoResponse, _)) => {
                (doubt.needs_probe, doubt.since) = (true, Some(began));
                doubt.records = doubt.records.max(batch.len());
                if blames {
                    *fault = Fault::Batch;
                }
            }
            _ => doubt.needs_probe = false,
        }
        invoked
    }

    pub(super) async fn post(&self, batch: &[Pending]) -> Invoked {
        // The file is read every time, so that a secret can be rotated without a restart.
        let secrets = self.header_file.as_deref().map(headers::read).transpose();
        let secrets = secrets.map_err(|problem| (Fault::Unavailable, Problem::from(problem)))?;
        let records = Vec::from_iter(batch.iter().map(|it| &*it.json)).join(",");
        let request = self
            .client
            .post(self.url.clone())
            .timeout(self.timeout)
            .header("content-type", "application/json")
            .headers(self.headers.clone())
            .headers(secrets.unwrap_or_default());
        let failed = |it: reqwest::Error| {
            (
                if it.is_connect() { Fault::Unavailable } else { Fault::NoResponse },
                Problem::from(cause(&it.without_url())),
            )
        };
        let mut response =
            request.body(format!(r#"{{"Records":[{records}]}}"#)).send().await.map_err(failed)?;
        let mut body = Vec::new();
        while let Some(chunk) = response.chunk().await.map_err(failed)? {
            body.extend_from_slice(&chunk);
            if body.len() > EVENT_BYTES_MAX {
                return Err((Fault::Batch, "the response exceeds 6 MB".to_owned().into()));
            }
        }
        let (status, body) = (response.status().as_u16(), String::from_utf8_lossy(&body));
        let is_error = response.headers().contains_key("x-amz-function-error");
        let fault = is_error.then_some(Fault::Batch).or_else(|| fault_in(status, &body, batch));
        fault.map_or(Ok(()), |it| {
            let doubt =
                if status < 300 && it == Fault::Batch { ", but not a plain success" } else { "" };
            let body = Some(format!("{body:.500}").replace(char::is_control, " "));
            Err((it, Problem { summary: format!("status {status}{doubt}"), body }))
        })
    }
}
