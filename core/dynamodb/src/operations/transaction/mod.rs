//! TransactWriteItems, TransactGetItems and ExecuteTransaction: the driver of core's [`Coordinator`] and [`Reader`].
//!
//! ```text
//!   check the members ─► find the home table ─► locate the keys ─► rounds ─► collection metrics ─► respond
//!                        (a token, or several tables)              (writes)
//! ```
//!
//! | module | job |
//! |---|---|
//! | `parse` | the three requests |
//! | `member` | one action or read: its checks and its native form |
//! | `home` | creates the home table |
//! | `round` | sends a round's steps and collects their responses |
//! | `cancellation` | `TransactionCanceledException` |

mod cancellation;
mod home;
mod member;
mod parse;
mod round;

use forebay_core::admission::Units;
use forebay_core::message::transact::{Address, Cost, Failure, Reason};
use forebay_core::message::{ErrorCause, HasCause};
use forebay_core::table::TableStatus;
use forebay_core::time::Nanos;
use forebay_core::transaction::{
    self, Coordinator, Located, Outcome, ReadOutcome, Reader, Request, Response,
};

use super::capacity::{Consumed, Report};
use super::clauses::Containers;
use super::collection_metrics::CollectionMetrics;
use super::needs::{Asked, Asker};
use super::statement::Prepared;
use super::{Context, Next, Operation};
use crate::auth::Right;
use crate::call::Placement;
use crate::error::{Error, Exception, Result};
use crate::json::ObjectWriter;
use crate::native::{self, NativeReply, NativeRequest};
pub(crate) use cancellation::error as cancelled;
use home::Home;
use member::{Member, Size};
pub(super) use parse::{execute, get_items, write_items};
use round::Round;

/// After this long, a coordinator repeats no step.
const TIMEOUT_MICROS: u64 = 10_000_000;

#[derive(Debug)]
enum Machine {
    /// With the time at which it began.
    Write(Box<Coordinator>, Nanos),
    Read(Reader),
}

#[derive(Debug)]
struct Transaction {
    /// The members' tables, each once, and then the home table if the transaction needs it.
    table_names: Vec<String>,
    /// For each member: its table's place in `table_names`, and the right that it needs.
    targets: Vec<(usize, Right)>,
    is_write: bool,
    /// Of an ExecuteTransaction. They become members once the tables' schemas are known.
    statements: Vec<Prepared>,
    members: Vec<Member>,
    /// For each member, unless they are statements: its containers, and the attributes of its condition or projection.
    attributes: Vec<(Containers, Vec<String>)>,
    addresses: Vec<Address>,
    token: Option<String>,
    report: Report,
    metrics: CollectionMetrics,
    home: Option<Home>,
    machine: Option<Machine>,
    round: Round,
    afterwards: Vec<NativeRequest>,
    /// The response so far.
    body: ObjectWriter,
}

impl Operation for Transaction {
    fn ask(&self, asker: &Asker<'_>) -> Asked {
        let mut results = self.targets.iter().enumerate().map(|(position, (place, _))| {
            let table = asker.table(*place);
            if let Some(statement) = self.statements.get(position) {
                return statement.ask(asker, table, self.report);
            }
            let need = self.members[position].need(&self.table_names[*place], table);
            asker.ask(&need.naming(&self.attributes[position].1).reporting(self.report))
        });
        match self.statements.is_empty() {
            true => results.try_for_each(|it| it),
            false => Asker::each_statement(results),
        }
    }

    fn table_names(&self) -> &[String] {
        &self.table_names
    }

    fn needed_rights(&self, _: Right) -> Vec<(Right, &String)> {
        self.targets.iter().map(|(table, right)| (*right, &self.table_names[*table])).collect()
    }

    fn member_tables(&self) -> Vec<&String> {
        self.targets.iter().map(|(table, _)| &self.table_names[*table]).collect()
    }

    fn lookup_failed(&mut self, index: usize, error: Error) -> Result<()> {
        match error.exception {
            Exception::ResourceNotFound if index == self.table_count() => Ok(()),
            Exception::ResourceNotFound if !self.statements.is_empty() => {
                let reason = |(table, _): &(usize, _)| (*table == index).then(|| error.clone());
                Err(cancellation::error(self.targets.iter().map(reason).collect()))
            }
            _ => Err(error),
        }
    }

    fn start(&mut self, context: &Context) -> Result<Next> {
        if let Some(next) = self.round.resume() {
            return Ok(next);
        }
        self.check(context)?;
        let record = context.tables.get(self.table_count());
        if let Some(home) = &mut self.home
            && let Some(next) = home.prepare(record.map(AsRef::as_ref))?
        {
            return Ok(next);
        }
        Ok(Next::Locate(self.addresses.clone()))
    }

    fn located(&mut self, context: &Context, placement: Placement) -> Result<Next> {
        let Placement { partitions, unix_micros, random } = placement;
        let invalid = |failure: Failure| Error::validation(failure.message);
        if !self.is_write {
            let gets = self.locate(&partitions, Member::to_get);
            let (reader, next) = Reader::new(gets).map_err(invalid)?;
            self.machine = Some(Machine::Read(reader));
            return self.follow(context, next, Transaction::read);
        }
        if self.report.is_wanted() {
            self.round.metered_tables = context.index_keys.iter().map(|(id, _)| id.0).collect();
        }
        let request = Request {
            actions: self.locate(&partitions, Member::to_action),
            token: self.token.as_deref(),
            home_table: context.tables.get(self.table_count()).map(|home| home.id.0),
            now_micros: unix_micros,
            random,
            timeout_micros: TIMEOUT_MICROS,
        };
        let reports = 2 * self.report as u8 + u8::from(self.metrics.is_wanted);
        let principal = context.principal.as_ref();
        let (coordinator, next) = Coordinator::claiming_as(
            principal.map(|it| &*it.retry_scope),
            request,
            &self.table_names[0],
            if context.options.compares_reports { reports } else { 0 },
        )
        .map_err(invalid)?;
        self.machine = Some(Machine::Write(Box::new(coordinator), context.monotonic));
        self.follow(context, next, Transaction::written)
    }

    fn reply(&mut self, context: &Context, index: usize, reply: &NativeReply) -> Result<Next> {
        if self.metrics.is_measuring() {
            self.metrics.reply(index, reply);
            return Ok(self.measure(context));
        }
        if let (None, Some(home)) = (&self.machine, &mut self.home) {
            return home.created(reply);
        }
        match self.round.reply(index, reply) {
            Some(responses) => self.advance(context, responses),
            None => Ok(self.round.resume().unwrap_or(Next::Wait)),
        }
    }

    fn must_finish(&self) -> bool {
        matches!(self.machine, Some(Machine::Write(..)))
    }

    fn take_afterwards(&mut self) -> Vec<NativeRequest> {
        std::mem::take(&mut self.afterwards)
    }
}

impl Transaction {
    /// Without the home table.
    fn table_count(&self) -> usize {
        self.table_names.len() - usize::from(self.home.is_some())
    }

    /// Checks the members against their tables' schemas, and encodes their keys.
    fn check(&mut self, context: &Context) -> Result<()> {
        let tables = || self.targets.iter().map(|(table, _)| &*context.tables[*table]);
        if !self.statements.is_empty() {
            let actions =
                self.statements.iter().zip(tables()).map(|(it, table)| it.item_action(table));
            let (actions, mut size) = (cancellation::unless_invalid(actions)?, Size::default());
            let member = |(position, (statement, action))| {
                let member = Member::of_statement(statement, action);
                size.count(member.map_err(|error| parse::in_statement(position, &error))?)
            };
            let statements = self.statements.iter().zip(actions).enumerate();
            self.members = statements.map(member).collect::<Result<_>>()?;
        }
        let address = |(member, table): (&Member, _)| member.address(context, table);
        self.addresses =
            cancellation::unless_invalid(self.members.iter().zip(tables()).map(address))?;
        let checked = self.attributes.iter().zip(tables()).map(|(it, table)| match self.is_write {
            true => it.0.check(table),
            false => it.0.check_read(context, table),
        });
        cancellation::unless_invalid(checked).map(drop)
    }

    /// Keys without a cached route count as one partition. If that is wrong, their steps fill the cache.
    fn locate<T>(&self, partitions: &[Option<u64>], native: fn(&Member) -> T) -> Vec<Located<T>> {
        let located = |((member, address), partition): ((_, &Address), &Option<u64>)| Located {
            address: address.clone(),
            partition: partition.unwrap_or(u64::MAX),
            operation: native(member),
        };
        self.members.iter().zip(&self.addresses).zip(partitions).map(located).collect()
    }

    fn advance(&mut self, context: &Context, responses: Vec<Response>) -> Result<Next> {
        match self.machine.as_mut().expect("it has sent the round") {
            Machine::Read(reader) => {
                let next = reader.advance(responses);
                self.follow(context, next, Transaction::read)
            }
            Machine::Write(coordinator, began_at) => {
                let elapsed_micros = context.monotonic.since(*began_at) / Nanos::PER_MICRO;
                let next = coordinator.advance(responses, elapsed_micros);
                self.follow(context, next, Transaction::written)
            }
        }
    }

    fn follow<T>(
        &mut self,
        context: &Context,
        next: transaction::Next<T>,
        finish: fn(&mut Transaction, &Context, T) -> Result<Next>,
    ) -> Result<Next> {
        match next {
            transaction::Next::Round { pause_micros, requests } => {
                Ok(self.round.begin(pause_micros, requests))
            }
            transaction::Next::Done { outcome, afterwards } => {
                self.machine = None;
                self.afterwards.extend(afterwards.iter().map(NativeRequest::new));
                finish(self, context, outcome)
            }
        }
    }

    fn read(&mut self, context: &Context, outcome: ReadOutcome) -> Result<Next> {
        let items = match outcome {
            ReadOutcome::Items(items) => items,
            ReadOutcome::Cancelled(reasons) => return Err(self.cancelled(reasons)),
            ReadOutcome::Failed(failure) => return Err(self.failed(context, &failure)),
        };
        let response = |(member, (_, item)): (&Member, &(Cost, Option<Vec<u8>>))| {
            member.item_response(item.as_deref().map(native::item).transpose()?)
        };
        let responses = self.members.iter().zip(&items).map(response);
        let responses = responses.collect::<Result<Vec<_>>>()?;
        self.body.list("Responses", responses, |mut json, out| out.append(&mut json));
        self.report_units(
            context,
            "ReadCapacityUnits",
            items.iter().map(|(cost, _)| units(cost)).collect(),
        );
        Ok(self.measure(context))
    }

    fn written(&mut self, context: &Context, outcome: Outcome) -> Result<Next> {
        let (exception, message) = match outcome {
            Outcome::Committed { is_replay, costs } => {
                return Ok(self.committed(context, is_replay, &costs));
            }
            Outcome::Cancelled(reasons) => return Err(self.cancelled(reasons)),
            Outcome::Failed(failure) => return Err(self.failed(context, &failure)),
            Outcome::InProgress => (
                Exception::TransactionInProgress,
                "Transaction from previous request is still in progress".to_owned(),
            ),
            Outcome::Mismatch => (
                Exception::IdempotentParameterMismatch,
                "Specified idempotent token was used with different request parameters within the \
                 idempotency window"
                    .to_owned(),
            ),
            Outcome::Unknown(Failure { message, .. }) => (
                Exception::InternalServerError,
                format!(
                    "The transaction's outcome is unknown. Send it again with the same ClientRequestToken. \
                     Cause: {message}"
                ),
            ),
        };
        Err(Error::new(exception, message))
    }

    fn committed(&mut self, context: &Context, is_replay: bool, costs: &[Cost]) -> Next {
        if !self.statements.is_empty() {
            self.body.literal("Responses", "[]");
        }
        if is_replay {
            self.round.index_units.clear();
            let units = self.members.iter().map(Member::replay_units).enumerate();
            self.report_units(context, "ReadCapacityUnits", units.collect());
        } else {
            self.report_units(context, "WriteCapacityUnits", costs.iter().map(units).collect());
        }
        for (member, (table, _)) in self.members.iter().zip(&self.targets) {
            if let Member::Write(write) = member {
                self.metrics.add(context, *table, &write.attributes);
            }
        }
        self.measure(context)
    }

    /// Adds up the members' units, given by position, for each table.
    fn report_units(&mut self, context: &Context, kind: &str, units: Vec<(usize, Units)>) {
        let mut sums = vec![Consumed::default(); self.table_count()];
        for (position, units) in units {
            let Some((table, _)) = self.targets.get(position) else { continue };
            let indexes = self.round.index_units.remove(&(position as u8));
            sums[*table].add(&Consumed::new(units, indexes.unwrap_or_default()));
        }
        let names = self.given_names(context);
        self.report.write_for_transaction(&mut self.body, &names, &sums, kind);
    }

    fn given_names(&self, context: &Context) -> Vec<String> {
        self.table_names.iter().map(|it| context.as_given(it).to_owned()).collect()
    }

    /// Responds, once the sizes of item collections are known.
    fn measure(&mut self, context: &Context) -> Next {
        self.metrics.next(context).unwrap_or_else(|| {
            let mut body = std::mem::replace(&mut self.body, ObjectWriter::new());
            self.metrics.write_all(&mut body, &self.given_names(context));
            Next::Done(body.finish())
        })
    }

    fn cancelled(&self, reasons: Vec<Option<Reason>>) -> Error {
        let error = |(position, reason): (usize, Option<Reason>)| {
            let error = cancellation::of_reason(reason?);
            Some(match self.statements.get(position) {
                Some(statement) => statement.failure(error),
                None => error,
            })
        };
        cancellation::error(reasons.into_iter().enumerate().map(error).collect())
    }

    fn failed(&self, context: &Context, failure: &Failure) -> Error {
        // Its partitions may be lost or dropped, which must not read as if the client's table were.
        let home = context.tables.get(self.table_count());
        if home.is_some_and(|it| it.status == TableStatus::Deleting)
            || failure.cause() == ErrorCause::HomeDraining
        {
            return Error::new(Exception::ServiceUnavailable, transaction::HOME_IS_DRAINING);
        }
        let table =
            context.tables.iter().position(|it| Some(it.id.0) == self.round.throttled_table);
        let table_arn = || context.table_arn(&self.table_names[table.unwrap_or(0)]);
        match native::exception(failure, None, table_arn) {
            // A whole step has waited too long. The transactional operations lack this exception.
            error if error.exception == Exception::TransactionConflict => {
                Error { exception: Exception::ServiceUnavailable, ..error }
            }
            error => error,
        }
    }
}

fn units(cost: &Cost) -> (usize, Units) {
    (cost.position.into(), Units { halves: cost.halves })
}
