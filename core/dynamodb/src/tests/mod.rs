//! Calls with scripted replies.

mod access_list;
mod empty_partitions;
mod expressions;
mod faults;
mod indexed_writes;
mod indexes;
mod item_rules;
mod local_reads;
mod management;
mod partiql;
mod policies;
mod policy_tags;
mod read_ahead;
mod replies;
mod sessions;
mod streams;
mod table_arns;
mod throughput;
mod transactions;
mod validation;
mod vectors;
mod wording;

use std::sync::Arc;

use forebay_core::admission::{Cause, Operation};
use forebay_core::derived::{self, kind_of};
use forebay_core::ids::TableId;
use forebay_core::message::{
    Envelope, ErrorCause, ErrorCode, ErrorDetail, ErrorReply, ExceededLimit, Message,
};
use forebay_core::table::{Derived, KeySchema, KeyType, TableRecord, TableStatus};
use rkyv::api::high::HighSerializer;
use rkyv::rancor::Failure;
use rkyv::ser::allocator::ArenaHandle;
use rkyv::util::AlignedVec;
use serde_json::{Value, json};

use crate::http::{Request, Response};
use crate::{Call, Completion, NativeReply, NativeRequest, Options, Step, Task};

/// Partition key `pk`, a string; sort key `sk`, a number.
fn table(id: u64) -> TableRecord {
    TableRecord {
        id: TableId(id),
        name: "things".to_owned(),
        schema: KeySchema::partition_only("pk", KeyType::S).with_sort("sk", KeyType::N),
        hash_seed: [1; 16],
        status: TableStatus::Active,
        created_unix_millis: 0,
        founded: true,
        capacity: None,
    }
}

fn key(sort: u32) -> Value {
    json!({ "pk": { "S": "a" }, "sk": { "N": sort.to_string() } })
}

/// `base` with the members of `more`.
fn merged(mut base: Value, more: &Value) -> Value {
    base.as_object_mut().unwrap().extend(more.as_object().unwrap().clone());
    base
}

fn reply<M>(message: &M) -> NativeReply
where
    M: Message + for<'a> rkyv::Serialize<HighSerializer<AlignedVec, ArenaHandle<'a>, Failure>>,
{
    let NativeRequest { kind, version, payload, .. } = NativeRequest::new(message);
    NativeReply { kind: kind as u16, version, envelope: (&Envelope::EMPTY).into(), payload }
}

fn with_detail(reply: NativeReply, detail: ErrorDetail<&str>) -> NativeReply {
    NativeReply { envelope: (&Envelope::of_error(detail)).into(), ..reply }
}

/// The detail of a write that exceeds its table's capacity.
fn write_throttle() -> ErrorDetail<&'static str> {
    ErrorDetail::throttled(ExceededLimit::new(Cause::Provisioned, Operation::Write))
}

fn overloaded(detail: ErrorDetail<&str>) -> NativeReply {
    with_detail(error(ErrorCode::Overloaded, "try again"), detail)
}

fn with_bytes_read(page: NativeReply, bytes: u64) -> NativeReply {
    NativeReply {
        envelope: (&Envelope { bytes_read: Some(bytes), ..Envelope::EMPTY }).into(),
        ..page
    }
}

fn error(code: ErrorCode, message: &str) -> NativeReply {
    reply(&ErrorReply { code: code as u16, retry_after_micros: 0, message, item: None })
}

/// A call, and its last step. Names resolve by themselves.
struct Script {
    call: Option<Call>,
    step: Step,
    /// What a cached lookup finds, and a fresh one.
    tables: [Option<TableRecord>; 2],
    /// What a lookup of an index finds.
    derived: Option<(TableRecord, Derived)>,
}

impl Script {
    fn new(operation: &str, body: &Value) -> Script {
        Script::with_tables(
            operation,
            body.to_string().as_bytes(),
            [Some(table(1)), Some(table(1))],
        )
    }

    fn with_tables(operation: &str, body: &[u8], tables: [Option<TableRecord>; 2]) -> Script {
        Script::begin(Call::new(Request::unsigned(operation, body), Options::default()), tables)
    }

    fn of_call(call: Result<Call, Response>) -> Script {
        Script::begin(call, [Some(table(1)), Some(table(1))])
    }

    fn begin(call: Result<Call, Response>, tables: [Option<TableRecord>; 2]) -> Script {
        let (step, call) = match call {
            Ok(mut call) => (call.begin(), Some(call)),
            Err(response) => (Step::Respond(response), None),
        };
        let mut script = Script { call, step, tables, derived: None };
        script.resolve();
        script
    }

    fn resolve(&mut self) {
        while let Step::Submit(tasks) = &self.step
            && let [Task::Resolve { is_fresh, .. }, ..] = tasks[..]
        {
            for (index, task) in tasks.clone().iter().enumerate() {
                let is_index = matches!(task, Task::Resolve { name, .. } if kind_of(name) == Some(derived::Kind::Index));
                let found = match is_index {
                    true => self
                        .derived
                        .clone()
                        .map(|(table, it)| Completion::Derived(Arc::new(table), Arc::new(it))),
                    false => self.tables[usize::from(is_fresh)]
                        .clone()
                        .map(Arc::new)
                        .map(Completion::Table),
                };
                let found =
                    found.unwrap_or_else(|| Completion::Reply(error(ErrorCode::UnknownTable, "")));
                self.step = self.call.as_mut().unwrap().complete(index, found);
            }
        }
    }

    fn complete(&mut self, index: usize, completion: Completion) -> &mut Script {
        self.step = self.call.as_mut().unwrap().complete(index, completion);
        self.resolve();
        self
    }

    fn reply(&mut self, index: usize, reply: NativeReply) -> &mut Script {
        self.complete(index, Completion::Reply(reply))
    }

    /// The requests of the last step.
    #[track_caller]
    fn all_sent(&self) -> Vec<NativeRequest> {
        let Step::Submit(tasks) = &self.step else { panic!("{:?}", self.step) };
        let request =
            |task: &Task| if let Task::Send(it) = task { it.clone() } else { panic!("{task:?}") };
        tasks.iter().map(request).collect()
    }

    /// The only request of the last step.
    #[track_caller]
    fn sent(&self) -> &NativeRequest {
        match &self.step {
            Step::Submit(tasks) if let [Task::Send(request)] = &tasks[..] => request,
            Step::Respond(response) => panic!("{}", String::from_utf8_lossy(&response.body)),
            other => panic!("{other:?}"),
        }
    }

    #[track_caller]
    fn response(&self) -> (u16, Value) {
        let Step::Respond(response) = &self.step else { panic!("{:?}", self.step) };
        (response.status, serde_json::from_slice(&response.body).unwrap())
    }

    /// The error's status, short type and message.
    #[track_caller]
    fn error(&self) -> (u16, String, String) {
        let (status, body) = self.response();
        let (_, name) = body["__type"].as_str().unwrap().split_once('#').unwrap();
        let message = body["message"].as_str().or(body["Message"].as_str()).unwrap();
        (status, name.to_owned(), message.to_owned())
    }

    #[track_caller]
    fn assert_invalid(&self, words: &str) {
        assert!(matches!(self.step, Step::Respond(_)), "accepted instead of: {words}");
        let (status, name, message) = self.error();
        assert_eq!((status, &*name), (400, "ValidationException"), "{message}");
        assert!(message.contains(words), "found:    {message}\nexpected: {words}");
    }
}
