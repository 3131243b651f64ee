//! The audit log's records and commands, and the queue in which records wait for the system group.
//!
//! ```text
//!   a change that the system group logs ─► in the same entry ──────────────► system group ─► archive
//!   any other change, a denial, a failure ─► Queue of a shard or router ──►
//! ```

use serde::{Deserialize, Serialize};

pub use crate::machine::{ANONYMOUS, Sender};
/// The sender's name in a placeholder record. When a queue of audit records is full, it drops new records, and only
/// counts them in a placeholder record.
const OMITTED: &str = "omitted";
/// The most bytes in each text field of a record. The longest table name is within this limit.
const TEXT_BYTES_MAX: usize = 512;
/// The most distinct records of denied or failed requests that one `Queue` holds.
pub(crate) const REFUSALS_MAX: usize = 16;
/// The most distinct records of accepted requests that one `Queue` holds.
const CHANGES_MAX: usize = 128;

/// One of the two audit logs. The logs are separate so that a flood of denied requests cannot displace the records of
/// changes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Log {
    /// Requests that were accepted.
    Changes,
    /// Requests that were denied, or have failed.
    Refusals,
}

impl Log {
    /// Both logs.
    pub const ALL: [Log; 2] = [Log::Changes, Log::Refusals];

    /// The log's name, as it appears in storage keys and file paths.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Log::Changes => "changes",
            Log::Refusals => "refusals",
        }
    }
}

/// The outcome of a request.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Verdict {
    /// The request was accepted: its change has been written to the system group's log, or has been started.
    #[default]
    Accepted,
    /// The request was denied, because its sender lacks the required right.
    Denied,
    /// The request was rejected for another reason.
    Failed,
}

/// One event in the audit log. The system group and the archive store this JSON.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Record {
    /// The record's position in its log. Positions start at 1, and have no gaps.
    pub sequence: u64,
    /// The time of the request, by the clock of the server that handled it.
    pub unix_millis: u64,
    /// The sender of the request.
    #[serde(flatten)]
    pub sender: Sender,
    /// The operation's name, such as `DeleteTable`.
    pub action: String,
    /// The name of the table that the request concerns. Empty if the request concerns no table.
    pub table: String,
    /// Further details of the request, such as names and settings. The text never contains an item, an item's key or a
    /// secret.
    pub detail: String,
    /// Whether the request was accepted, was denied or has failed.
    pub outcome: Verdict,
    /// Why the request was denied, or has failed.
    pub reason: String,
    /// The number of requests that the record stands for. Repeated requests are merged into one record.
    pub count: u64,
}

/// Truncates text and replaces its control characters. Some of the text comes from clients' requests, and operators
/// display it in terminals.
fn bounded(text: &str) -> String {
    text[..text.floor_char_boundary(TEXT_BYTES_MAX)].replace(char::is_control, "?")
}

impl Record {
    /// Encodes records for the system group's leader.
    #[must_use]
    pub fn list_to_json(records: &[Record]) -> Vec<u8> {
        serde_json::to_vec(records).expect("plain data serializes")
    }

    /// Parses the result of [`Record::list_to_json`].
    pub fn list_from_json(json: &[u8]) -> serde_json::Result<Vec<Record>> {
        serde_json::from_slice(json)
    }

    /// Creates the record of one accepted request. The caller still has to fill in the sender and the time.
    pub fn new(action: &str, table: &str, detail: &str) -> Record {
        let [action, table, detail] = [action, table, detail].map(bounded);
        Record { action, table, detail, count: 1, ..Record::default() }
    }

    /// Marks the record as that of a denied or failed request.
    pub fn refused(self, outcome: Verdict, reason: &str) -> Record {
        Record { outcome, reason: bounded(reason), ..self }
    }

    /// Truncates the record's text fields and replaces their control characters. Call this function on every record
    /// that comes from another process.
    pub fn bound(&mut self) {
        let Record { sender, action, table, detail, reason, .. } = self;
        for text in [&mut sender.identity, action, table, detail, reason] {
            *text = bounded(text);
        }
    }

    /// The log that the record belongs in.
    #[must_use]
    pub fn log(&self) -> Log {
        if self.outcome == Verdict::Accepted { Log::Changes } else { Log::Refusals }
    }

    fn repeats(&self, other: &Record) -> bool {
        let host = |it: &Record| it.sender.source.map(|source| source.ip());
        (&self.sender.identity, host(self), self.outcome)
            == (&other.sender.identity, host(other), other.outcome)
            && [&self.action, &self.table, &self.detail]
                == [&other.action, &other.table, &other.detail]
    }
}

/// The records of one audit log that have yet to be sent to the system group. A repeated record only raises the count
/// of the first one. When the queue is full, further distinct records are dropped, and only their number is kept.
#[derive(Debug, Default)]
pub struct Queue(Vec<Record>);

impl Queue {
    /// Queues a record. If a queued record has the same sender, outcome, action, table and detail, that record's count
    /// is raised instead.
    pub fn push(&mut self, mut record: Record) {
        let max = if record.log() == Log::Changes { CHANGES_MAX } else { REFUSALS_MAX };
        if self.0.len() >= max && !self.0.iter().any(|it| it.repeats(&record)) {
            let Record { unix_millis, outcome, count, .. } = record;
            let sender = Sender::new(OMITTED, None);
            record = Record { unix_millis, outcome, count, sender, ..Record::default() };
        }
        match self.0.iter_mut().find(|it| it.repeats(&record)) {
            Some(first) => first.count = first.count.saturating_add(record.count),
            None => self.0.push(record),
        }
    }

    /// Whether no record waits.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Removes all records from the queue, and returns them.
    pub fn take(&mut self) -> Vec<Record> {
        std::mem::take(&mut self.0)
    }
}

/// A command about the audit log. No command changes or removes a record.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum AuditCommand {
    /// Reads one page of records, oldest first. An empty page marks the end of the log. Only the shard that leads the
    /// system group serves this command.
    Read {
        /// The log to read.
        log: Log,
        /// The sequence number after which the page starts.
        after: u64,
    },
    /// Adds the records of requests that a router has denied to the audit log. The sender must have a node's
    /// certificate.
    Report(Vec<Record>),
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn golden_json_of_a_record() {
        let sender = Sender::new("key.app", "10.0.0.9:51".parse().ok());
        let record =
            Record { sequence: 7, unix_millis: 9, sender, ..Record::new("Get", "a\nb", "") };
        let record = record.refused(Verdict::Denied, "no");
        let json = r#"{"sequence":7,"unix_millis":9,"identity":"key.app","source":"10.0.0.9:51","router":null,"action":"Get","table":"a?b","detail":"","outcome":"denied","reason":"no","count":1}"#;
        assert_eq!(serde_json::to_string(&record).unwrap(), json);
        assert_eq!(serde_json::from_str::<Record>(json).unwrap(), record);
    }

    #[test]
    fn a_queue_is_bounded_and_counts_every_request() {
        let mut queue = Queue::default();
        for table in (0..1000).map(|number| (number % 100).to_string()) {
            queue.push(Record::new("Get", &table, "").refused(Verdict::Denied, ""));
        }
        let counts = Vec::from_iter(queue.take().iter().map(|it| it.count));
        assert_eq!(counts, [&[10; REFUSALS_MAX][..], &[840]].concat());
    }
}
