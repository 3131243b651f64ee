//! What the operations of PartiQL share: reading a statement from a request, and turning it into an action on one
//! item.
//!
//! ```text
//!   Source::read ─► Source::parse ─► Prepared ─► (the table's lookup) ─► Prepared::item_action ─► ItemAction
//! ```

use std::borrow::Cow;

use forebay_core::expression::{ArchivedCondition, Condition, Path, Projection};
use forebay_core::item::{ItemRef, ValueRef};
use forebay_core::limits::EXPRESSION_VALUE_BYTES_MAX;
use forebay_core::message::{ArchivedWriteReply, GetRequest, Kind};
use forebay_core::table::TableRecord;
use rkyv::rancor::Failure;

use super::Context;
use super::capacity::{Consumed, Report};
use super::key::key_of_key;
use super::names::{checked_table_name, is_table_name};
use super::needs::{Asked, Asker, Keys, Need};
use super::write_request::{Action, WriteRequest};
use crate::auth::Right;
use crate::error::{Error, Exception, Result};
use crate::expression::Node;
use crate::json::{Params, Raw, decode_value, write_stored_item};
use crate::namespace::Namespace;
use crate::native::{self, NativeReply, NativeRequest, unreadable};
use crate::partiql::{self, Columns, Fingerprint, STATEMENT_LENGTH_MAX, Statement, Verb};

/// `Statement`, `Parameters` and `ReturnValuesOnConditionCheckFailure`, as a request gives them.
#[derive(Debug)]
pub(super) struct Source<'a> {
    text: Cow<'a, str>,
    parameters: Vec<Raw<'a>>,
    namespace: Namespace,
    return_old_on_failure: bool,
}

impl<'a> Source<'a> {
    pub(super) fn read(params: &mut Params<'a>) -> Result<Source<'a>> {
        let text = params.require("Statement").sized_text("Statement", 1..=STATEMENT_LENGTH_MAX)?;
        let parameters = params.list("Parameters", 1..=usize::MAX)?.unwrap_or_default();
        let on_failure =
            params.choice("ReturnValuesOnConditionCheckFailure", &["ALL_OLD", "NONE"])?;
        let return_old_on_failure = on_failure == Some("ALL_OLD");
        Ok(Source {
            text: text.unwrap_or_default(),
            parameters,
            namespace: params.namespace,
            return_old_on_failure,
        })
    }

    /// Call it after [`Params::finish`], which bounds the statement's length.
    pub(super) fn parse(self) -> Result<Prepared> {
        let encoded = self.encoded_parameters()?;
        self.parse_with(&encoded)
    }

    pub(super) fn encoded_parameters(&self) -> Result<Vec<Vec<u8>>> {
        let mut total_bytes = 0;
        let decode = |raw: &Raw<'_>| {
            let value = decode_value(*raw).map_err(|it| partiql::parameter_error(raw.get(), it))?;
            total_bytes += value.len();
            match total_bytes > EXPRESSION_VALUE_BYTES_MAX {
                true => Err(Error::validation("The parameters of the statement exceed 2 MB")),
                false => Ok(value),
            }
        };
        self.parameters.iter().map(decode).collect()
    }

    pub(super) fn parse_with(self, encoded: &[Vec<u8>]) -> Result<Prepared> {
        let Source { text, namespace, return_old_on_failure, .. } = self;
        let values = encoded.iter().map(|value| ValueRef::trusted(value).to_value()).collect();
        let mut statement = partiql::parse(&text, values)?;
        // An ARN is no name here.
        if !is_table_name(&statement.table) {
            return Err(Error::validation(
                "Table name should be within the length [3, 255] and only contain 'a-z', 'A-Z', '0-9', '-', '_', '.'.",
            ));
        }
        // A bad name fails only its own statement, so its violations are kept apart from the request's.
        let names = Params::empty(crate::json::Style::of("ExecuteStatement"));
        statement.table =
            namespace.qualify(&checked_table_name(&names, "TableName", &statement.table));
        statement.index = statement.index.map(|it| checked_table_name(&names, "IndexName", &it));
        names.check_constraints()?;
        let fingerprint = Fingerprint::new(&text, encoded);
        // DynamoDB does not return the item that an INSERT duplicates.
        let return_old_on_failure =
            return_old_on_failure && !matches!(statement.verb, Verb::Insert(_));
        Ok(Prepared { statement, fingerprint, return_old_on_failure })
    }
}

/// A statement that is valid as far as that is known without its table.
#[derive(Debug)]
pub(super) struct Prepared {
    pub(super) statement: Statement,
    pub(super) fingerprint: Fingerprint,
    pub(super) return_old_on_failure: bool,
}

/// What a statement does with one item. Keys are encoded attributes, checked against the schema.
#[derive(Debug)]
pub(super) enum ItemAction {
    Get(ItemRead),
    Write(WriteRequest),
    /// The condition check of a transaction.
    Check {
        key: Vec<u8>,
        condition: Condition,
    },
}

impl Prepared {
    pub(super) fn table_name(&self) -> &String {
        &self.statement.table
    }

    pub(super) fn is_select(&self) -> bool {
        matches!(self.statement.verb, Verb::Select { .. })
    }

    /// Whether it is EXISTS, the condition check of a write transaction.
    pub(super) fn is_check(&self) -> bool {
        matches!(self.statement.verb, Verb::Exists)
    }

    pub(super) fn invalid_check() -> Error {
        Error::validation("EXISTS() must contain a single item read with additional condition")
    }

    pub(super) fn right(&self) -> Right {
        if self.is_select() || self.is_check() { Right::Read } else { Right::Write }
    }

    /// Whether the statement is a SELECT that names its columns.
    pub(super) fn has_columns(&self) -> bool {
        matches!(&self.statement.verb, Verb::Select { columns, .. } if columns.projection.is_some())
    }

    /// The top-level attributes of the WHERE clause and the columns.
    pub(super) fn attributes(&self) -> Vec<String> {
        let mut attributes =
            self.statement.condition.as_ref().map(Node::attributes).unwrap_or_default();
        if let Verb::Select { columns, .. } = &self.statement.verb {
            attributes.extend(columns.attributes());
        }
        attributes
    }

    /// The statement's action on its table or index, without any keys or attributes.
    pub(super) fn need(&self, report: Report) -> Need<'_> {
        let action = match self.statement.verb {
            Verb::Select { .. } => forebay_policy::Action::PartiQLSelect,
            Verb::Insert(_) => forebay_policy::Action::PartiQLInsert,
            Verb::Update(_) => forebay_policy::Action::PartiQLUpdate,
            Verb::Delete => forebay_policy::Action::PartiQLDelete,
            Verb::Exists => forebay_policy::Action::ConditionCheckItem,
        };
        let part = self.statement.index.as_deref().map(|name| ("index", name));
        Need { part, ..Need::new(action, self.right(), self.table_name()).reporting(report) }
    }

    /// Asks for a statement that runs only if it names one item.
    pub(super) fn ask(
        &self,
        asker: &Asker<'_>,
        table: Option<&TableRecord>,
        report: Report,
    ) -> Asked {
        let (attributes, action) =
            (self.attributes(), table.and_then(|it| self.item_action(it).ok()?));
        let need = self.need(report).naming(&attributes);
        asker.ask(&match &action {
            Some(ItemAction::Get(read)) => Need {
                is_full_scan: Some(false),
                ..need.item(table, &read.key).projecting(self.has_columns())
            },
            Some(ItemAction::Write(write)) => need.writing(table, write),
            Some(ItemAction::Check { key, .. }) => need
                .item(table, key)
                .returning(self.statement.returning, self.return_old_on_failure),
            None if self.is_select() => {
                Need { keys: Keys::Pending, ..need.projecting(self.has_columns()) }
            }
            None => Need {
                keys: Keys::Pending,
                ..need.returning(self.statement.returning, self.return_old_on_failure)
            },
        })
    }

    /// None for a SELECT or EXISTS that does not name one item of the table by its key, and for an EXISTS that has
    /// only the key.
    pub(super) fn item_action(&self, table: &TableRecord) -> Result<Option<ItemAction>> {
        let Statement { index, verb, condition, returning, .. } = &self.statement;
        let exists = || Node::Exists(Path::attribute(&table.schema.partition.name));
        let key = match index {
            Some(_) => None,
            None => partiql::item_key(condition.as_ref(), &table.schema)?,
        };
        let (action, attributes, condition) = match (verb, key) {
            (Verb::Select { .. } | Verb::Exists, None) => return Ok(None),
            (Verb::Select { columns, order }, Some((key, filter))) => {
                partiql::check_order(order, |name| {
                    table.schema.keys().any(|key| key.name == name)
                })?;
                key_of_key(table, &key)?;
                let (columns, filter) =
                    (columns.clone(), filter.map(partiql::compile).transpose()?);
                return Ok(Some(ItemAction::Get(ItemRead { key, columns, filter })));
            }
            (Verb::Exists, Some((key, rest))) => {
                key_of_key(table, &key)?;
                let Some(rest) = rest else { return Ok(None) };
                let condition = partiql::compile(exists().and(rest))?;
                return Ok(Some(ItemAction::Check { key, condition }));
            }
            (Verb::Insert(item), _) => (Action::Put, item.clone(), Some(exists().negated())),
            (Verb::Update(_) | Verb::Delete, None) => {
                return Err(Error::validation(
                    "Where clause does not contain a mandatory equality on all key attributes",
                ));
            }
            (Verb::Update(update), Some((key, rest))) => {
                let condition = rest.into_iter().fold(exists(), Node::and);
                (Action::Update(update.clone()), key, Some(condition))
            }
            // Deleting an absent item succeeds whatever the condition is.
            (Verb::Delete, Some((key, rest))) => {
                (Action::Delete, key, rest.map(|rest| exists().negated().or(rest)))
            }
        };
        let request = WriteRequest {
            condition: condition.map(partiql::compile).transpose()?,
            return_values: *returning,
            return_old_on_failure: self.return_old_on_failure,
            ..WriteRequest::new(action, attributes)
        };
        request.check(table)?;
        Ok(Some(ItemAction::Write(request)))
    }

    /// The statement's exception for that of its action: the failed condition of an INSERT is a duplicate.
    pub(super) fn failure(&self, error: Error) -> Error {
        match (&self.statement.verb, error.exception) {
            (Verb::Insert(_), Exception::ConditionalCheckFailed) => {
                Error::new(Exception::DuplicateItem, "Duplicate primary key exists in table")
            }
            _ => error,
        }
    }

    /// Fails for a statement that only a transaction may contain.
    pub(super) fn outside_transaction(self) -> Result<Prepared> {
        match self.statement.verb {
            Verb::Exists => Err(Error::validation(
                "EXISTS is allowed only among the writes of an ExecuteTransaction",
            )),
            _ => Ok(self),
        }
    }

    /// The JSON of the item that the reply to [`ItemAction::to_native`] returns, and the consumed capacity.
    pub(super) fn result(
        &self,
        action: &ItemAction,
        context: &Context,
        reply: &NativeReply,
    ) -> Result<(Option<Vec<u8>>, Consumed)> {
        let table_arn = || context.table_arn(self.table_name());
        if let ItemAction::Get(read) = action {
            let (reply, consumed) = reply.read_get(table_arn)?;
            let row = reply.item.as_ref().map(|item| read.row(native::item(item)?));
            return Ok((row.transpose()?.flatten(), consumed.into()));
        }
        let written = reply.read::<ArchivedWriteReply<'_>>(Kind::WriteReply, table_arn);
        let (written, units) = written.map_err(|error| self.failure(error))?;
        let mut row = None;
        if let Some(attributes) = native::unless_empty(written.attributes.as_deref())? {
            write_stored_item(attributes, row.insert(Vec::new()))?;
        }
        Ok((row, Consumed::new(units, reply.index_units()?)))
    }
}

impl ItemAction {
    /// The request for the action by itself.
    ///
    /// # Panics
    /// For a condition check, which [`Prepared::outside_transaction`] rejects.
    pub(super) fn to_native(&self, table: &TableRecord, consistent: bool) -> NativeRequest {
        match self {
            ItemAction::Get(read) => {
                let (table, projection) = (table.id.0, read.projection());
                let get = GetRequest { table, epoch: 0, key: &read.key, projection, consistent };
                NativeRequest::new(&get)
            }
            ItemAction::Write(request) => request.to_native(table),
            ItemAction::Check { .. } => unreachable!("only a transaction has condition checks"),
        }
    }

    /// Encoded attributes that contain the key.
    pub(super) fn attributes(&self) -> &[u8] {
        match self {
            ItemAction::Get(ItemRead { key, .. }) | ItemAction::Check { key, .. } => key,
            ItemAction::Write(request) => &request.attributes,
        }
    }
}

/// A SELECT of one item.
#[derive(Debug)]
pub(super) struct ItemRead {
    pub(super) key: Vec<u8>,
    columns: Columns,
    /// The rest of the WHERE clause. A native Get has no filter, so the router applies it.
    pub(super) filter: Option<Condition>,
}

impl ItemRead {
    pub(super) fn has_filter(&self) -> bool {
        self.filter.is_some()
    }

    /// The projection to read the item with.
    pub(super) fn projection(&self) -> Option<Projection> {
        self.columns.projection.clone().filter(|_| self.filter.is_none())
    }

    /// The JSON that the statement returns for the item that was read, unless the filter rejects it.
    pub(super) fn row(&self, item: ItemRef<'_>) -> Result<Option<Vec<u8>>> {
        if let Some(filter) = &self.filter {
            let archive = rkyv::to_bytes::<Failure>(filter).expect("memory takes any archive");
            let filter = native::access::<ArchivedCondition>(&archive)?;
            if !filter.evaluate(Some(item)).map_err(|_| unreadable())? {
                return Ok(None);
            }
        }
        let mut row = Vec::new();
        self.columns.write(item.bytes(), &mut row)?;
        Ok(Some(row))
    }
}
