//! BatchExecuteStatement. Each statement is a native request of its own, and succeeds or fails by itself.

use std::collections::BTreeMap;

use super::capacity::{Consumed, Report};
use super::key::{check_distinct, key_of_batch_item};
use super::needs::{Asked, Asker};
use super::statement::{ItemAction, Prepared, Source};
use super::{Context, Next, Operation, Parsed};
use crate::auth::Right;
use crate::error::{Error, Exception, Result};
use crate::json::{ObjectWriter, Params};
use crate::native::NativeReply;
use crate::partiql::Verb;

const STATEMENTS_MAX: usize = 25;

/// What became of a statement.
#[derive(Debug)]
enum Outcome {
    /// It is invalid or denied, or its lookup failed. The response names no table.
    Rejected(Error),
    Failed {
        table_name: String,
        error: Error,
    },
    Succeeded {
        table_name: String,
        row: Option<Vec<u8>>,
        consumed: Consumed,
    },
}

/// A statement that has no outcome yet.
#[derive(Debug)]
struct Pending {
    /// Its place in the batch.
    place: usize,
    prepared: Prepared,
    consistent: bool,
}

#[derive(Debug)]
struct BatchStatements {
    table_names: Vec<String>,
    /// None if no statement is valid.
    right: Option<Right>,
    report: Report,
    pending: Vec<Pending>,
    /// The actions of the pending statements, while their requests are outstanding.
    sent: Vec<ItemAction>,
    outstanding: usize,
    /// The tables were looked up without the cache, so a missing table or a key that does not fit is final.
    is_fresh: bool,
    /// By place.
    outcomes: BTreeMap<usize, Outcome>,
}

pub(super) fn parse(params: &mut Params<'_>) -> Parsed {
    let members =
        params.require("Statements").objects("Statements", 1..=STATEMENTS_MAX, |member| {
            Ok((Source::read(member)?, member.get("ConsistentRead")?))
        })?;
    let report = Report::read(params)?;
    params.finish()?;
    let (mut pending, mut outcomes) = (Vec::new(), BTreeMap::new());
    for (place, (source, consistent)) in members.into_iter().flatten().enumerate() {
        let consistent = consistent == Some(true);
        match source.parse().and_then(Prepared::outside_transaction) {
            Ok(prepared) => pending.push(Pending { place, prepared, consistent }),
            Err(error) => _ = outcomes.insert(place, Outcome::Rejected(error)),
        }
    }
    let right = pending.first().map(|it| it.prepared.right());
    if pending.iter().any(|it| Some(it.prepared.right()) != right) {
        return Err(Error::validation("A batch cannot mix reads and writes"));
    }
    let mut table_names: Vec<_> =
        pending.iter().map(|it| it.prepared.table_name().clone()).collect();
    table_names.sort_unstable();
    table_names.dedup();
    let (sent, outstanding, is_fresh) = (Vec::new(), 0, false);
    Ok(Box::new(BatchStatements {
        table_names,
        right,
        report,
        pending,
        sent,
        outstanding,
        is_fresh,
        outcomes,
    }))
}

impl Operation for BatchStatements {
    fn ask(&self, asker: &Asker<'_>) -> Asked {
        let mut results = self.pending.iter().map(|Pending { prepared, .. }| {
            let place = self.table_names.binary_search(prepared.table_name()).ok();
            prepared.ask(asker, place.and_then(|it| asker.table(it)), self.report)
        });
        // An invalid batch fails as a whole, with an error that a denied caller must not get.
        if asker.is_valid { Asker::each_statement(results) } else { results.try_for_each(|it| it) }
    }

    fn deny(&mut self, errors: Vec<Option<Error>>) -> Result<()> {
        let denied = self.pending.iter().zip(errors);
        self.outcomes
            .extend(denied.filter_map(|(it, error)| Some((it.place, Outcome::Rejected(error?)))));
        self.pending.retain(|it| !self.outcomes.contains_key(&it.place));
        Ok(())
    }

    fn table_names(&self) -> &[String] {
        &self.table_names
    }

    fn member_tables(&self) -> Vec<&String> {
        self.pending.iter().map(|it| it.prepared.table_name()).collect()
    }

    fn right(&self, _: Option<Right>) -> Option<Right> {
        self.right
    }

    fn lookup_failed(&mut self, index: usize, error: Error) -> Result<()> {
        let name = self.table_names.remove(index);
        for pending in self.pending.extract_if(.., |it| *it.prepared.table_name() == name) {
            self.outcomes.insert(pending.place, Outcome::Rejected(error.clone()));
        }
        Ok(())
    }

    fn start(&mut self, context: &Context) -> Result<Next> {
        let (mut keys, mut requests) = (Vec::new(), Vec::new());
        self.sent.clear();
        for Pending { place, prepared, consistent } in &self.pending {
            let index = self.table_names.binary_search(prepared.table_name());
            let table = &context.tables[index.expect("a pending statement's table was found")];
            match prepared.item_action(table).and_then(batch_action) {
                Ok(action) => {
                    keys.push((table.id, key_of_batch_item(table, action.attributes())?));
                    let request = action.to_native(table, *consistent);
                    requests.push(self.report.meter(request, context.indexes_of(table)));
                    self.sent.push(action);
                }
                Err(error) if self.is_fresh => {
                    self.outcomes.insert(*place, Outcome::Rejected(error));
                }
                Err(_) => {
                    self.is_fresh = true;
                    return Ok(Next::Resolve);
                }
            }
        }
        self.pending.retain(|it| !self.outcomes.contains_key(&it.place));
        check_distinct(keys)?;
        self.outstanding = requests.len();
        Ok(if requests.is_empty() { self.respond() } else { Next::Send(requests) })
    }

    fn reply(&mut self, context: &Context, index: usize, reply: &NativeReply) -> Result<Next> {
        let Pending { place, prepared, .. } = &self.pending[index];
        let table_name = prepared.table_name().clone();
        let outcome = match prepared.result(&self.sent[index], context, reply) {
            Ok((row, consumed)) => Some(Outcome::Succeeded { table_name, row, consumed }),
            // The table may exist again with another id.
            Err(error) if error.exception == Exception::ResourceNotFound && !self.is_fresh => None,
            // DynamoDB finds what is wrong with an INSERT before it runs.
            Err(error)
                if error.exception == Exception::Validation
                    && !matches!(prepared.statement.verb, Verb::Update(_)) =>
            {
                Some(Outcome::Rejected(error))
            }
            Err(error) => Some(Outcome::Failed { table_name, error }),
        };
        self.outcomes.extend(outcome.map(|outcome| (*place, outcome)));
        self.outstanding -= 1;
        if self.outstanding > 0 {
            return Ok(Next::Wait);
        }
        self.pending.retain(|it| !self.outcomes.contains_key(&it.place));
        self.is_fresh = true;
        Ok(if self.pending.is_empty() { self.respond() } else { Next::Resolve })
    }
}

impl BatchStatements {
    fn respond(&self) -> Next {
        let mut body = ObjectWriter::new();
        body.list("Responses", self.outcomes.values(), |it, out| out.append(&mut it.to_json()));
        let mut by_table: BTreeMap<_, Consumed> = BTreeMap::new();
        for outcome in self.outcomes.values() {
            if let Outcome::Succeeded { table_name, consumed, .. } = outcome {
                by_table.entry(table_name.clone()).or_default().add(consumed);
            }
        }
        let (names, units): (Vec<_>, Vec<_>) = by_table.into_iter().unzip();
        if !names.is_empty() {
            self.report.write_all(&mut body, &names, &units);
        }
        Next::Done(body.finish())
    }
}

impl Outcome {
    fn to_json(&self) -> Vec<u8> {
        let mut response = ObjectWriter::new();
        if let Outcome::Failed { table_name, .. } | Outcome::Succeeded { table_name, .. } = self {
            response.string("TableName", table_name);
        }
        match self {
            Outcome::Rejected(error) | Outcome::Failed { error, .. } => {
                response.object("Error", error.to_member_error());
            }
            Outcome::Succeeded { row: Some(row), .. } => {
                response.member("Item").extend_from_slice(row);
            }
            Outcome::Succeeded { row: None, .. } => {}
        }
        response.finish()
    }
}

/// The WHERE clause of a SELECT in a batch is the key and nothing else.
fn batch_action(action: Option<ItemAction>) -> Result<ItemAction> {
    let action = action.filter(|it| !matches!(it, ItemAction::Get(read) if read.filter.is_some()));
    action.ok_or_else(|| Error::validation(
        "Select statements within BatchExecuteStatement must specify the primary key in the where clause.",
    ))
}
