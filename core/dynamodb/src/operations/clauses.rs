//! A request's conditions, update and projection, whether given as expressions or as legacy parameters.

use std::borrow::Cow;

use forebay_core::expression::{Condition, Projection};
use forebay_core::table::TableRecord;

use super::Context;
use super::key::find_key_attribute;
use crate::error::{Error, Result};
use crate::expression::{
    CompiledUpdate, KeyCondition, Placeholders, parse_condition, parse_projection, parse_update,
};
use crate::json::{Members, Params, Raw};
use crate::legacy::{self, Action, Test};

/// A clause that an operation has.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Clause {
    Key,
    Update,
    Condition,
    QueryFilter,
    ScanFilter,
    Projection,
}

impl Clause {
    /// Its expression parameter and its legacy parameter.
    fn parameters(self) -> (&'static str, &'static str) {
        match self {
            Clause::Key => ("KeyConditionExpression", "KeyConditions"),
            Clause::Update => ("UpdateExpression", "AttributeUpdates"),
            Clause::Condition => ("ConditionExpression", "Expected"),
            Clause::QueryFilter => ("FilterExpression", "QueryFilter"),
            Clause::ScanFilter => ("FilterExpression", "ScanFilter"),
            Clause::Projection => ("ProjectionExpression", "AttributesToGet"),
        }
    }
}

#[derive(Debug)]
enum Legacy<'a> {
    Key(Vec<Test<'a>>),
    Update(Vec<Action<'a>>),
    Tests(Vec<Test<'a>>),
    Projection(Vec<Raw<'a>>),
}

/// The clauses as the request gives them.
#[derive(Debug, Default)]
pub(super) struct Source<'a> {
    expressions: Vec<(Clause, Cow<'a, str>)>,
    legacy: Vec<(&'static str, Legacy<'a>)>,
    joiner: Option<&'static str>,
    names: Option<Members<'a>>,
    values: Option<Members<'a>>,
    /// Messages have the wording of DynamoDB's older framework.
    is_older: bool,
}

/// The clauses, compiled.
#[derive(Debug, Default)]
pub(super) struct Clauses {
    pub(super) key: Option<KeyCondition>,
    pub(super) update: Option<CompiledUpdate>,
    /// The condition of a write or the filter of a read.
    pub(super) condition: Option<Condition>,
    /// The top-level attributes that it reads.
    pub(super) condition_attributes: Vec<String>,
    pub(super) projection: Option<Projection>,
    /// The top-level attributes that it names.
    pub(super) projection_attributes: Vec<String>,
    /// The clauses are legacy parameters.
    pub(super) is_legacy: bool,
    pub(super) containers: Containers,
}

/// The top-level attributes that the expressions use as maps or lists.
#[derive(Debug, Default)]
pub(super) struct Containers(Vec<String>);

impl Containers {
    /// Fails if one is a key attribute of the table.
    pub(super) fn check(&self, table: &TableRecord) -> Result<()> {
        find_key_attribute(&table.schema, &self.0)
            .map_or(Ok(()), |name| Err(not_scalar("Key", name)))
    }

    /// The same for a read, which may not lead into an index's key either.
    pub(super) fn check_read(&self, context: &Context, table: &TableRecord) -> Result<()> {
        self.check(table)?;
        let keys = || context.indexes_of(table).iter().flat_map(|it| it.schema.keys());
        let found = self.0.iter().find(|name| keys().any(|key| key.name == **name));
        found.map_or(Ok(()), |name| Err(not_scalar("IndexKey", name)))
    }
}

fn not_scalar(kind: &str, name: &str) -> Error {
    Error::validation(format!(
        "Key attributes must be scalars; list random access '[]' and map lookup '.' are not allowed: {kind}: {name}"
    ))
}

impl<'a> Source<'a> {
    /// For the members of a transaction, which have no legacy parameters.
    pub(super) fn read_expressions(
        params: &mut Params<'a>,
        clauses: &'static [Clause],
    ) -> Result<Source<'a>> {
        let (names, is_older) = (params.map("ExpressionAttributeNames")?, !params.style().is_newer);
        let mut source = Source { names, is_older, ..Source::default() };
        if clauses != [Clause::Projection] {
            source.values = params.map("ExpressionAttributeValues")?;
        }
        for &clause in clauses {
            let (expression, _) = clause.parameters();
            source.expressions.extend(params.text(expression)?.map(|text| (clause, text)));
        }
        Ok(source)
    }

    pub(super) fn read(params: &mut Params<'a>, clauses: &'static [Clause]) -> Result<Source<'a>> {
        let mut source = Source::read_expressions(params, clauses)?;
        if clauses != [Clause::Projection] {
            source.joiner = params.choice("ConditionalOperator", &["OR", "AND"])?;
        }
        for &clause in clauses {
            let (_, parameter) = clause.parameters();
            let legacy = match clause {
                Clause::Key => legacy::read_tests(params, parameter)?.map(Legacy::Key),
                Clause::Update => legacy::read_actions(params)?.map(Legacy::Update),
                Clause::Projection => {
                    params.list(parameter, 1..=usize::MAX)?.map(Legacy::Projection)
                }
                _ => legacy::read_tests(params, parameter)?.map(Legacy::Tests),
            };
            source.legacy.extend(legacy.map(|legacy| (parameter, legacy)));
        }
        Ok(source)
    }

    pub(super) fn compile(self) -> Result<Clauses> {
        check_not_mixed([&self])?;
        let mut clauses = Clauses { is_legacy: self.expressions.is_empty(), ..Clauses::default() };
        let mut placeholders = Placeholders::new(self.names, self.values, !clauses.is_legacy)?;
        placeholders.is_older = self.is_older;
        for (clause, text) in &self.expressions {
            let (parameter, _) = clause.parameters();
            match clause {
                Clause::Update => clauses.update = Some(parse_update(text, &mut placeholders)?),
                Clause::Projection => {
                    clauses.projection = Some(parse_projection(
                        text,
                        &mut placeholders,
                        &mut clauses.projection_attributes,
                    )?)
                }
                Clause::Key => {
                    clauses.key = Some(KeyCondition::new(parse_condition(
                        parameter,
                        text,
                        &mut placeholders,
                    )?)?);
                }
                _ => {
                    let node = parse_condition(parameter, text, &mut placeholders)?;
                    clauses.condition =
                        Some(node.compile(parameter, &mut clauses.condition_attributes)?);
                }
            }
        }
        clauses.containers = Containers(std::mem::take(&mut placeholders.containers));
        placeholders.finish()?;
        let mut joiner = self.joiner;
        for (parameter, legacy) in self.legacy {
            match legacy {
                Legacy::Key(tests) => {
                    clauses.key = Some(KeyCondition::new(legacy::key_condition(tests)?)?)
                }
                Legacy::Update(actions) => clauses.update = Some(legacy::update(actions)?),
                Legacy::Projection(names) => {
                    clauses.projection =
                        Some(legacy::projection(names, &mut clauses.projection_attributes)?)
                }
                Legacy::Tests(tests) => {
                    let node = legacy::condition(tests, joiner.take())?;
                    let attributes = &mut clauses.condition_attributes;
                    clauses.condition =
                        node.map(|node| node.compile(parameter, attributes)).transpose()?;
                }
            }
        }
        match joiner {
            Some(_) => Err(legacy::nothing_to_join()),
            None => Ok(clauses),
        }
    }

    /// The legacy parameters that exclude expressions.
    fn legacy_parameters(&self) -> impl Iterator<Item = &'static str> {
        // KeyConditions is older than its expression, and may stand beside the other ones.
        let has_key_expression = self.expressions.iter().any(|(clause, _)| *clause == Clause::Key);
        let legacy = self
            .legacy
            .iter()
            .filter(move |(_, it)| has_key_expression || !matches!(it, Legacy::Key(_)));
        legacy.map(|(parameter, _)| *parameter).chain(self.joiner.map(|_| "ConditionalOperator"))
    }
}

/// Fails if a request has both expressions and legacy parameters, even in different tables of a batch.
pub(super) fn check_not_mixed<'s, 'a: 's>(
    sources: impl IntoIterator<Item = &'s Source<'a>> + Clone,
) -> Result<()> {
    let mut legacy: Vec<&str> =
        sources.clone().into_iter().flat_map(Source::legacy_parameters).collect();
    if legacy.is_empty() {
        return Ok(());
    }
    let expressions = sources.into_iter().flat_map(|source| &source.expressions);
    let mut expressions: Vec<&str> = expressions.map(|(it, _)| it.parameters().0).collect();
    if expressions.is_empty() {
        return Ok(());
    }
    legacy.dedup();
    expressions.dedup();
    Err(Error::validation(format!(
        "Can not use both expression and non-expression parameters in the same request: Non-expression \
         parameters: {{{}}} Expression parameters: {{{}}}",
        legacy.join(", "),
        expressions.join(", ")
    )))
}
