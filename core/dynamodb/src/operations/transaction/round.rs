//! One round of a transaction: its steps leave together, and their responses are passed on together.

use std::collections::BTreeMap;

use forebay_core::message::transact::{Step, TransactReply, TransactRequest};
use forebay_core::message::{HasCause, IndexUnits, Report};
use forebay_core::time::Nanos;
use forebay_core::transaction::Response;

use crate::native::{NativeReply, NativeRequest};
use crate::operations::Next;

#[derive(Debug, Default)]
pub(super) struct Round {
    /// The requests, during the pause before they are sent.
    unsent: Vec<NativeRequest>,
    /// For each step: its table, and its response once that has arrived.
    steps: Vec<(u64, Option<Response>)>,
    /// The table that last throttled a step, in any round.
    pub(super) throttled_table: Option<u64>,
    /// The tables whose indexes' units the response reports.
    pub(super) metered_tables: Vec<u64>,
    /// By position, from each action's latest evaluation.
    pub(super) index_units: BTreeMap<u8, Vec<IndexUnits>>,
}

impl Round {
    pub(super) fn begin(&mut self, pause_micros: u64, requests: Vec<TransactRequest>) -> Next {
        self.steps = requests.iter().map(|request| (request.table, None)).collect();
        let encode = |request: &TransactRequest| {
            let mut native = NativeRequest::new(request);
            let evaluates = matches!(request.step, Step::Prepare(..) | Step::Decide(_));
            if evaluates && self.metered_tables.contains(&request.table) {
                native.report = Report::Indexes;
            }
            native
        };
        let requests = requests.iter().map(encode).collect();
        if pause_micros == 0 {
            return Next::Send(requests);
        }
        self.unsent = requests;
        Next::StartAfter { nanos: pause_micros * Nanos::PER_MICRO }
    }

    /// Sends the requests, if the round has paused.
    pub(super) fn resume(&mut self) -> Option<Next> {
        (!self.unsent.is_empty()).then(|| Next::Send(std::mem::take(&mut self.unsent)))
    }

    /// Returns all responses, if this was the last.
    pub(super) fn reply(&mut self, step: usize, reply: &NativeReply) -> Option<Vec<Response>> {
        let units = reply.index_units::<(u8, Vec<IndexUnits>)>();
        self.index_units.extend(units.unwrap_or_default());
        let ((table, slot), response) = (&mut self.steps[step], reply.read_step());
        if let Err(failure) | Ok(TransactReply::Rejected(failure)) = &response
            && failure.cause().is_throttle()
        {
            self.throttled_table = Some(*table);
        }
        *slot = Some(response);
        let is_complete = self.steps.iter().all(|(_, response)| response.is_some());
        is_complete.then(|| self.steps.drain(..).filter_map(|(_, response)| response).collect())
    }
}
