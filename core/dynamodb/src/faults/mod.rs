//! Fault injection for `dev`, with which applications test their error handling.
//!
//! ```text
//!   POST /faults ─► rules ─► each valid call is matched against them ─► its Injection ─► the call acts on that
//! ```
//!
//! Each rule has a random number generator of its own, which only matching calls advance. So a seed repeats its faults
//! whatever other tables and operations are used meanwhile.

mod injection;

use forebay_core::random;
use forebay_core::time::Nanos;
use serde::{Deserialize, Serialize};

use crate::auth::Right;
use crate::call::{Call, Options};
use crate::error::{Error, Exception, Result};
use crate::http::{Method, Request, Response};
use crate::namespace::Namespace;
use crate::operations::{self, Context, Operation, is_internal, name_in_arn};
pub(crate) use injection::Injection;

const RULES_MAX: usize = 1_000;
const LATENCY_MILLIS_MAX: u64 = 600_000;
const BATCHES: [&str; 3] = ["BatchGetItem", "BatchWriteItem", "BatchExecuteStatement"];
const TRANSACTIONS: [&str; 3] = ["TransactGetItems", "TransactWriteItems", "ExecuteTransaction"];
const WRITES: [&str; 4] = ["PutItem", "UpdateItem", "DeleteItem", "ExecuteStatement"];

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
enum Fault {
    Throttle,
    Unprocessed,
    Conflict,
    ErrorBefore,
    ErrorAfter,
    Latency,
}

impl Fault {
    /// Whether DynamoDB has this fault for the operation.
    fn suits(self, operation: &str) -> bool {
        match self {
            Fault::Unprocessed => BATCHES.contains(&operation),
            Fault::Conflict => TRANSACTIONS.contains(&operation) || WRITES.contains(&operation),
            _ => true,
        }
    }
}

#[derive(Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct Rule {
    fault: Fault,
    #[serde(skip_serializing_if = "Option::is_none")]
    table: Option<String>,
    /// None matches the operations on items and stream records.
    #[serde(skip_serializing_if = "Option::is_none")]
    operation: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    probability: Option<f64>,
    /// The rule ends after so many faults.
    #[serde(skip_serializing_if = "Option::is_none")]
    times: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    milliseconds: Option<u64>,
    /// The faults so far.
    #[serde(default)]
    injected: u64,
    #[serde(skip)]
    random: u64,
}

/// A call, as rules see it.
pub(crate) struct Subject<'c> {
    /// Such as `PutItem`.
    pub(crate) name: &'c str,
    pub(crate) right: Option<Right>,
    pub(crate) operation: &'c dyn Operation,
    pub(crate) context: &'c Context,
}

/// The rules in force.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Faults {
    seed: u64,
    rules: Vec<Rule>,
}

impl Faults {
    /// Responds to a request for `/faults`: POST replaces the rules, and GET shows them. None for any other request.
    pub fn serve(&mut self, request: &Request) -> Option<Response> {
        if request.head.path() != b"/faults" {
            return None;
        }
        if request.method == Method::Post {
            match Faults::parse(&request.body) {
                Ok(faults) => *self = faults,
                Err(error) => return Some(error.response()),
            }
        }
        let body = serde_json::to_vec(self).expect("rules are JSON");
        Some(Response { content_type: "application/json", ..Response::json(200, body) })
    }

    pub(crate) fn parse(json: &[u8]) -> Result<Faults> {
        let mut faults: Faults = serde_json::from_slice(json)
            .map_err(|error| Error::validation(format!("Invalid faults: {error}")))?;
        if faults.rules.len() > RULES_MAX {
            return Err(Error::validation(format!("There may be at most {RULES_MAX} rules")));
        }
        let mut seed = faults.seed;
        for (rule, number) in faults.rules.iter_mut().zip(1..) {
            if let Some(problem) = rule.problem() {
                return Err(Error::validation(format!("Invalid rule {number}: {problem}")));
            }
            (rule.injected, rule.random) = (0, random::next(&mut seed));
        }
        Ok(faults)
    }

    /// Decides the faults of a call that has not begun. Latencies add up, and of the other rules the first one wins.
    pub fn inject(&mut self, call: &mut Call) {
        if self.rules.is_empty() {
            return;
        }
        let (subject, mut injection) = (call.subject(), Injection::default());
        for rule in &mut self.rules {
            if injection.has_fault() && rule.fault != Fault::Latency {
                continue;
            }
            let Some(tables) = rule.matching_tables(&subject) else { continue };
            if rule.fires() {
                injection.delay_nanos += rule.milliseconds.unwrap_or(0) * Nanos::PER_MILLI;
                injection.add(rule.fault, &subject, tables, random::next(&mut rule.random));
            }
        }
        if injection.has_fault() || injection.delay_nanos > 0 {
            call.injection = Some(Box::new(injection));
        }
    }
}

impl Rule {
    fn problem(&self) -> Option<&'static str> {
        Some(match self.operation.as_deref() {
            Some(name) if !is_operation(name) => "operation must be a name such as PutItem",
            Some(name) if !self.fault.suits(name) => {
                "DynamoDB does not have this fault for this operation"
            }
            _ if self.probability.is_some_and(|it| !(0.0..=1.0).contains(&it)) => {
                "probability must be from 0 to 1"
            }
            _ if self.milliseconds.is_some() != (self.fault == Fault::Latency) => {
                "latency needs milliseconds, and no other fault takes them"
            }
            _ if self.milliseconds > Some(LATENCY_MILLIS_MAX) => {
                "the longest latency is ten minutes"
            }
            _ => return None,
        })
    }

    /// The call's tables that the rule is for. None if the rule does not match the call.
    fn matching_tables(&self, call: &Subject<'_>) -> Option<Vec<String>> {
        let is_meant = match &self.operation {
            Some(name) => name == call.name,
            None => {
                matches!(call.right, Some(Right::Read | Right::Write))
                    && call.name != "DescribeImport"
            }
        };
        let is_possible = match self.fault {
            // DynamoDB processes at least one item, so an application's loop always ends.
            Fault::Unprocessed => call.operation.member_tables().len() > 1,
            Fault::Conflict => {
                TRANSACTIONS.contains(&call.name) || call.right == Some(Right::Write)
            }
            _ => true,
        };
        if !(is_meant && is_possible && self.fault.suits(call.name)) {
            return None;
        }
        let wanted = self.table.as_deref().map(|it| name_in_arn(it).unwrap_or(it));
        let wanted = wanted.map(|it| call.context.namespace.qualify(it));
        let mut tables = call.operation.resources().to_vec();
        tables.retain(|name| !is_internal(name) && wanted.as_ref().is_none_or(|it| it == name));
        (wanted.is_none() || !tables.is_empty()).then_some(tables)
    }

    fn fires(&mut self) -> bool {
        let drawn = (random::next(&mut self.random) >> 11) as f64 / (1_u64 << 53) as f64;
        let fires = drawn < self.probability.unwrap_or(1.0)
            && self.times.is_none_or(|it| self.injected < it);
        self.injected += u64::from(fires);
        fires
    }
}

fn is_operation(name: &str) -> bool {
    ["DynamoDB", "DynamoDBStreams"].iter().any(|service| {
        let target = format!("{service}_20120810.{name}");
        let request = Request { target, ..Request::unsigned("", b"{}") };
        let parsed = operations::parse(&request, Options::default(), Namespace::default());
        !parsed.is_err_and(|error| error.exception == Exception::UnknownOperation)
    })
}
