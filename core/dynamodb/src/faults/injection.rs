//! What happens to one call. Its errors are made by the code that makes the real ones.

use forebay_core::admission::{self, Cause};
use forebay_core::message::{Envelope, ErrorCode, ErrorDetail, ErrorReply, ExceededLimit};
use forebay_core::random;

use super::{Fault, Subject, TRANSACTIONS};
use crate::auth::Right;
use crate::call::Task;
use crate::error::{Error, Exception};
use crate::native::{self, NativeReply, NativeRequest};
use crate::operations::cancelled;

/// The faults of one call.
#[derive(Debug, Default)]
pub(crate) struct Injection {
    /// The call begins after so long.
    pub(crate) delay_nanos: u64,
    /// The call fails with this before it has any effect.
    pub(crate) before: Option<Error>,
    /// This replaces its response.
    pub(crate) after: Option<Error>,
    pub(crate) unprocessed: Option<Unprocessed>,
}

/// Leaves some members of a batch unprocessed.
#[derive(Debug)]
pub(crate) struct Unprocessed {
    tables: Vec<String>,
    seed: u64,
    /// What those members get in place of a shard's reply.
    pub(crate) reply: NativeReply,
}

impl Injection {
    /// Whether it has any besides latency.
    pub(super) fn has_fault(&self) -> bool {
        self.before.is_some() || self.after.is_some() || self.unprocessed.is_some()
    }

    /// Adds a fault for these tables of the call.
    pub(super) fn add(&mut self, fault: Fault, call: &Subject<'_>, tables: Vec<String>, seed: u64) {
        let internal = |when| {
            let message = format!("Internal server error, injected {when} the request's effect");
            Some(Error::new(Exception::InternalServerError, message))
        };
        match fault {
            Fault::Throttle => self.before = Some(throttle(call, tables.first())),
            Fault::Conflict => self.before = Some(conflict(call, &tables, seed)),
            Fault::ErrorBefore => self.before = internal("before"),
            Fault::ErrorAfter => self.after = internal("after"),
            Fault::Unprocessed => {
                self.unprocessed = Some(Unprocessed { tables, seed, reply: shards_throttle(call) })
            }
            Fault::Latency => {}
        }
    }
}

impl Unprocessed {
    /// Replaces the requests of half of the matching members with pauses. `members` has each task's table.
    pub(crate) fn withhold(&self, tasks: &mut [Task], members: &[&String]) {
        if tasks.len() != members.len() || !tasks.iter().all(|it| matches!(it, Task::Send(_))) {
            return;
        }
        let places = shuffled_places(members, &self.tables, self.seed);
        for place in &places[..places.len().div_ceil(2)] {
            tasks[*place] = Task::Sleep(0);
        }
    }
}

/// The places of the members that belong to one of these tables.
fn shuffled_places(members: &[&String], tables: &[String], mut seed: u64) -> Vec<usize> {
    let mut places = Vec::from_iter((0..members.len()).filter(|it| tables.contains(members[*it])));
    for last in 1..places.len() {
        places.swap(last, (random::next(&mut seed) % (last as u64 + 1)) as usize);
    }
    places
}

fn shards_throttle(call: &Subject<'_>) -> NativeReply {
    let limit = ExceededLimit::new(
        Cause::Provisioned,
        match call.right {
            Some(Right::Write) => admission::Operation::Write,
            _ => admission::Operation::Read,
        },
    );
    let reply = ErrorReply {
        code: ErrorCode::Overloaded as u16,
        retry_after_micros: 0,
        message: limit.name(),
        item: None,
    };
    let frame = NativeRequest::new(&reply);
    let envelope = (&Envelope::of_error(ErrorDetail::throttled(limit))).into();
    NativeReply {
        kind: frame.kind as u16,
        version: frame.version,
        payload: frame.payload,
        envelope,
    }
}

fn throttle(call: &Subject<'_>, table: Option<&String>) -> Error {
    let uses_units = matches!(call.right, Some(Right::Read | Right::Write))
        && !matches!(call.name, "SearchVectors" | "GetShardIterator" | "DescribeImport");
    match table {
        _ if call.name == "GetRecords" => Error::new(Exception::LimitExceeded, "Rate exceeded"),
        Some(table) if uses_units => {
            shards_throttle(call).exception(|| call.context.table_arn(table))
        }
        _ => Error::new(Exception::Throttling, "Rate of requests exceeds the allowed throughput"),
    }
}

fn conflict(call: &Subject<'_>, tables: &[String], seed: u64) -> Error {
    if !TRANSACTIONS.contains(&call.name) {
        return native::conflict();
    }
    let members = call.operation.member_tables();
    let blamed = shuffled_places(&members, tables, seed).pop();
    cancelled((0..members.len()).map(|it| (Some(it) == blamed).then(native::conflict)).collect())
}
