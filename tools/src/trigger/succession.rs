//! What follows a stream that was disabled, has expired, or was deleted with its table.

use std::rc::Rc;
use std::time::Instant;

use forebay_server::console;
use forebay_server::exit::{Exit, Failure};
use serde_json::json;

use super::{Args, Result, Trigger, latest_stream, session};
use crate::api::endpoint::Endpoint;
use crate::api::stream::{POLL_INTERVAL, stream_labels};

const WAIT_SECONDS: u32 = 60;

/// Delivers the current stream, and then stores the table's next one. False at a signal, or if there is no other.
pub(super) async fn deliver_stream(
    trigger: &Rc<Trigger>,
    should_stop: &impl Fn() -> bool,
) -> Result<bool> {
    let Trigger { args, store, report, .. } = &**trigger;
    let is_gone = async || trigger.stream().list().await.is_err_and(|error| error.is_gap());
    let is_delivered = match is_gone().await {
        true => store.rows().await?.is_delivered(),
        false => match session::run(trigger, should_stop).await {
            Ok(()) if should_stop() => return Ok(false),
            Ok(()) => true,
            Err(failure) if failure.exit != Exit::Unreachable && is_gone().await => false,
            Err(failure) => return Err(failure),
        },
    };
    report.stats().reached.clear();
    if !is_delivered {
        trigger
            .report_gap(
                &store.stream,
                "this stream is gone, and its last records may be undelivered",
            )
            .await?;
    }
    // A successor that was deleted too has left a stream, and needs no wait.
    let next = match listed_successor(trigger).await? {
        Some(next) => next,
        None => match await_table(&store.endpoint, args, should_stop).await? {
            Some(latest) if latest == store.stream => {
                console::note("the stream is disabled, and has no more records");
                return Ok(false);
            }
            Some(latest) => listed_successor(trigger).await?.unwrap_or(latest),
            None => return Ok(false),
        },
    };
    if is_delivered {
        trigger
            .report_gap(
                &store.stream,
                "this stream has ended; changes before the next one may be missing",
            )
            .await?;
    }
    store.advance(&next).await.map(|()| true)
}

/// The label of the oldest stream after the current one.
async fn listed_successor(trigger: &Trigger) -> Result<Option<String>> {
    let Trigger { args, store, .. } = trigger;
    match stream_labels(&store.endpoint, &args.table).await {
        Err(error) if error.is_gap() => Ok(None),
        labels => Ok(labels?.into_iter().filter(|it| *it > store.stream).min()),
    }
}

/// The ARN of a stream that a table of this name has left, unless the table exists and has its own.
pub(super) async fn stream_of_deleted(endpoint: &Endpoint, table: &str) -> Result<Option<String>> {
    if endpoint.describe(table).await?.is_some_and(|it| latest_stream(&it, table).is_ok()) {
        return Ok(None);
    }
    match endpoint.ask("ListStreams", &json!({ "TableName": table })).await {
        Err(error) if error.is_gap() => Ok(None),
        page => Ok(page?["Streams"][0]["StreamArn"].as_str().map(str::to_owned)),
    }
}

/// The label of the table's latest stream, once the table exists and has one. None at a signal.
pub(super) async fn await_table(
    endpoint: &Endpoint,
    args: &Args,
    should_stop: &impl Fn() -> bool,
) -> Result<Option<String>> {
    let (table, seconds, began) =
        (&args.table, args.wait_for_table.unwrap_or(WAIT_SECONDS), Instant::now());
    let mut notice = Some(format!("waiting up to {seconds} s for table {table} and its stream"));
    while !should_stop() {
        let described = endpoint.describe(table).await?.unwrap_or_default();
        if let Ok((_, label)) = latest_stream(&described, table) {
            return Ok(Some(label));
        }
        if began.elapsed().as_secs() >= seconds.into() {
            let message =
                format!("table {table} or its stream is still missing after --wait-for-table");
            return Err(Failure::new(Exit::Other, message));
        }
        if let Some(notice) = notice.take() {
            console::note(&notice);
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    Ok(None)
}
