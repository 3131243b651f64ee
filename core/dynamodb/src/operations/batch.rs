//! What BatchGetItem and BatchWriteItem share. Each item is a native request of its own, so that it is routed,
//! throttled and charged by itself, as in DynamoDB.

use super::capacity::Consumed;
use super::names::batch_table_names;
use crate::error::{Error, Exception, Result};
use crate::json::{Params, Raw};

/// The tables of a batch.
#[derive(Debug, Default)]
pub(super) struct Tables {
    /// The keys of `RequestItems`: names or ARNs. The response uses the same.
    pub(super) keys: Vec<String>,
    pub(super) names: Vec<String>,
}

/// Reads `RequestItems`: the tables, and what is asked of each.
pub(super) fn request_items<'a>(params: &mut Params<'a>) -> Result<(Tables, Vec<Raw<'a>>)> {
    let items = params.require("RequestItems").peek("RequestItems");
    let Some((items, entries)) = items.zip(params.map("RequestItems")?) else {
        return Ok(Default::default());
    };
    params.check_length("RequestItems", &"{}", entries.len(), 1..=usize::MAX);
    let (keys, requests): (Vec<String>, _) =
        entries.into_iter().map(|(key, raw)| (key.into_owned(), raw)).unzip();
    Ok((Tables { names: batch_table_names(params, &keys, items), keys }, requests))
}

/// The results of a batch's native requests.
#[derive(Debug, Default)]
pub(super) struct Tally {
    outstanding: usize,
    has_success: bool,
    /// An error that fails the whole batch.
    fatal: Option<Error>,
    /// Why the first unprocessed item was not processed.
    rejection: Option<Error>,
    /// By table.
    pub(super) consumed: Vec<Consumed>,
}

impl Tally {
    pub(super) fn new(tables: usize, requests: usize) -> Tally {
        Tally {
            outstanding: requests,
            consumed: vec![Consumed::default(); tables],
            ..Tally::default()
        }
    }

    pub(super) fn succeeded(&mut self, table: usize, consumed: impl Into<Consumed>) {
        self.outstanding -= 1;
        self.has_success = true;
        self.consumed[table].add(&consumed.into());
    }

    /// "Unprocessed" promises that an item had no effect, so an unknown outcome fails the batch.
    pub(super) fn failed(&mut self, error: Error) {
        self.outstanding -= 1;
        match error.exception {
            Exception::ProvisionedThroughputExceeded
            | Exception::Throttling
            | Exception::ServiceUnavailable
            | Exception::ResourceNotFound => {
                self.rejection.get_or_insert(error);
            }
            // A locked item stays unprocessed, even if it is the only one: batches lack this exception.
            Exception::TransactionConflict => {}
            Exception::InternalServerError => self.fatal = Some(error),
            _ => _ = self.fatal.get_or_insert(error),
        }
    }

    /// Once a write has taken effect, only an unknown outcome fails the batch. Other failed writes are unprocessed.
    pub(super) fn defer_refusal(&mut self) {
        self.fatal.take_if(|it| self.has_success && it.exception != Exception::InternalServerError);
    }

    /// Whether all replies have arrived. A batch of which nothing was processed is an error.
    pub(super) fn is_complete(&mut self) -> Result<bool> {
        if self.outstanding > 0 {
            return Ok(false);
        }
        let rejection = self.rejection.take().filter(|_| !self.has_success);
        self.fatal.take().or(rejection).map_or(Ok(true), Err)
    }
}
