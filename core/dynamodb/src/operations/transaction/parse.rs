//! The requests of TransactWriteItems, TransactGetItems and ExecuteTransaction.

use forebay_core::message::ReturnValues;
use forebay_core::message::transact::Get;
use forebay_core::transaction::{ACTIONS_MAX, HOME_TABLE};

use super::Transaction;
use super::home::Home;
use super::member::{Member, Size};
use super::round::Round;
use crate::auth::Right;
use crate::error::{Error, Result};
use crate::json::{Constraint, ObjectWriter, Params, Raw, decode_item};
use crate::operations::Parsed;
use crate::operations::capacity::Report;
use crate::operations::clauses::{Clause, Clauses, Containers, Source};
use crate::operations::collection_metrics::CollectionMetrics;
use crate::operations::names::table_name;
use crate::operations::statement::{self, Prepared};
use crate::operations::write_request::{Action, WriteRequest};

/// The members of `TransactWriteItem` and `TransactGetItem`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Verb {
    ConditionCheck,
    Put,
    Delete,
    Update,
    Get,
}

/// An element of `TransactItems`, as the request gives it.
#[derive(Debug)]
struct Element<'a> {
    verb: Verb,
    table_name: String,
    attributes: Option<Raw<'a>>,
    source: Source<'a>,
    return_old_on_failure: bool,
}

impl<'a> Element<'a> {
    fn read(outer: &mut Params<'a>, verb: Verb) -> Result<Option<Element<'a>>> {
        let Some(mut params) = outer.object(&format!("{verb:?}"))? else { return Ok(None) };
        let attributes = if verb == Verb::Put { "Item" } else { "Key" };
        let attributes = params.require(attributes).raw(attributes);
        let table_name = table_name(&mut params)?;
        let clauses: &[Clause] = match verb {
            Verb::Get => &[Clause::Projection],
            Verb::Put | Verb::Delete => &[Clause::Condition],
            Verb::Update => {
                params.require("UpdateExpression");
                &[Clause::Update, Clause::Condition]
            }
            Verb::ConditionCheck => {
                params.require("ConditionExpression");
                &[Clause::Condition]
            }
        };
        let source = Source::read_expressions(&mut params, clauses)?;
        let return_old_on_failure = verb != Verb::Get
            && params.choice("ReturnValuesOnConditionCheckFailure", &["ALL_OLD", "NONE"])?
                == Some("ALL_OLD");
        params.reject_unread()?;
        Ok(Some(Element { verb, table_name, attributes, source, return_old_on_failure }))
    }

    fn right(&self) -> Right {
        if matches!(self.verb, Verb::Get | Verb::ConditionCheck) {
            Right::Read
        } else {
            Right::Write
        }
    }

    fn compile(self, named: &mut Vec<(Containers, Vec<String>)>) -> Result<Member> {
        let Element { verb, attributes, source, return_old_on_failure, .. } = self;
        let Clauses {
            update,
            condition,
            projection,
            containers,
            condition_attributes,
            projection_attributes,
            ..
        } = source.compile()?;
        let key = decode_item(attributes.expect("its absence is a violated constraint"))?;
        named.push((
            containers,
            if verb == Verb::Get { projection_attributes } else { condition_attributes },
        ));
        let action = match verb {
            Verb::Get => return Ok(Member::Get(Get { key, projection })),
            Verb::ConditionCheck => {
                return Ok(Member::Check { key, condition, return_old_on_failure });
            }
            Verb::Put => Action::Put,
            Verb::Update => Action::Update(update.unwrap_or_default()),
            Verb::Delete => Action::Delete,
        };
        let write = WriteRequest::new(action, key);
        write.check_given_size()?;
        Ok(Member::Write(WriteRequest { condition, return_old_on_failure, ..write }))
    }
}

pub(in crate::operations) fn write_items(params: &mut Params<'_>) -> Parsed {
    let items =
        params.require("TransactItems").objects("TransactItems", 1..=ACTIONS_MAX, |item| {
            let verbs = [Verb::ConditionCheck, Verb::Put, Verb::Delete, Verb::Update].into_iter();
            verbs
                .filter_map(|verb| Element::read(item, verb).transpose())
                .collect::<Result<Vec<_>>>()
        })?;
    let report = Report::read(params)?;
    let metrics = CollectionMetrics::read(params)?;
    let token = token(params)?;
    let items = items.unwrap_or_default();
    if items.iter().any(Vec::is_empty) {
        let rule = "TransactWriteRequest should contain Delete or Put or Update or ConditionCheck";
        params.violates(Constraint::Other, "TransactItems", Some(&""), rule);
    }
    params.finish()?;
    if items.iter().any(|elements| elements.len() != 1) {
        return Err(Error::validation(
            "TransactItems can only contain one of Check, Put, Update or Delete",
        ));
    }
    let transaction = of_elements(items.into_iter().flatten().collect(), true, report)?;
    Ok(Box::new(Transaction { metrics, ..transaction }.with_token(token)))
}

pub(in crate::operations) fn get_items(params: &mut Params<'_>) -> Parsed {
    let items =
        params.require("TransactItems").objects("TransactItems", 1..=ACTIONS_MAX, |item| {
            Element::read(item.require("Get"), Verb::Get)
        })?;
    let report = Report::read(params)?;
    params.finish()?;
    Ok(Box::new(of_elements(items.into_iter().flatten().flatten().collect(), false, report)?))
}

pub(in crate::operations) fn execute(params: &mut Params<'_>) -> Parsed {
    let name = "TransactStatements";
    let sources = params.require(name).objects(name, 1..=ACTIONS_MAX, statement::Source::read)?;
    let token = token(params)?;
    let report = Report::read(params)?;
    params.finish()?;
    let parse = |(position, source): (usize, statement::Source<'_>)| {
        let parameters = source.encoded_parameters()?;
        source
            .parse_with(&parameters)
            .and_then(check_statement)
            .map_err(|error| in_statement(position, &error))
    };
    let statements = sources.into_iter().flatten().enumerate().map(parse);
    let statements = statements.collect::<Result<Vec<_>>>()?;
    let is_write = !statements[0].is_select();
    if statements.iter().any(|statement| statement.is_select() == is_write) {
        return Err(Error::validation("A transaction cannot mix reads and writes"));
    }
    let targets = statements.iter().map(|it| (it.table_name(), it.right()));
    let transaction = new(targets, is_write, report);
    Ok(Box::new(Transaction { statements, ..transaction }.with_token(token)))
}

impl Transaction {
    /// Also adds the home table, if the transaction needs it.
    fn with_token(mut self, token: Option<String>) -> Transaction {
        if self.is_write && (token.is_some() || self.table_names.len() > 1) {
            self.home = Some(Home::default());
            self.table_names.push(HOME_TABLE.to_owned());
        }
        Transaction { token, ..self }
    }
}

fn token(params: &mut Params<'_>) -> Result<Option<String>> {
    Ok(params.sized_text("ClientRequestToken", 1..=36)?.map(|it| params.namespace.qualify(&it)))
}

fn check_statement(prepared: Prepared) -> Result<Prepared> {
    if prepared.statement.returning != ReturnValues::None {
        return Err(Error::validation("RETURNING clause is not supported in ExecuteTransaction."));
    }
    if prepared.statement.index.is_some() {
        return Err(Error::validation("Reads on indices are not supported within transactions."));
    }
    Ok(prepared)
}

/// The request's error for that of one statement.
pub(super) fn in_statement(position: usize, error: &Error) -> Error {
    let message = format!("Validation failed in TransactStatements[{position}]: {}", error.message);
    Error::new(error.exception, message)
}

fn of_elements(elements: Vec<Element<'_>>, is_write: bool, report: Report) -> Result<Transaction> {
    let transaction = new(elements.iter().map(|it| (&it.table_name, it.right())), is_write, report);
    let (mut size, mut attributes) = (Size::default(), Vec::new());
    let members = elements.into_iter().map(|element| size.count(element.compile(&mut attributes)?));
    Ok(Transaction { members: members.collect::<Result<_>>()?, attributes, ..transaction })
}

/// A transaction with these tables and rights, by position.
fn new<'n>(
    targets: impl Iterator<Item = (&'n String, Right)>,
    is_write: bool,
    report: Report,
) -> Transaction {
    let mut table_names: Vec<String> = Vec::new();
    let mut place = |name: &String| {
        table_names.iter().position(|known| known == name).unwrap_or_else(|| {
            table_names.push(name.clone());
            table_names.len() - 1
        })
    };
    let targets = targets.map(|(name, right)| (place(name), right)).collect();
    Transaction {
        table_names,
        targets,
        is_write,
        statements: Vec::new(),
        members: Vec::new(),
        attributes: Vec::new(),
        addresses: Vec::new(),
        token: None,
        report,
        metrics: CollectionMetrics::default(),
        home: None,
        machine: None,
        round: Round::default(),
        afterwards: Vec::new(),
        body: ObjectWriter::new(),
    }
}
