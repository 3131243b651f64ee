//! What a Query or Scan of a secondary index adds to a [page](super::page): the index's rules, its keys, and the
//! barrier before a strongly consistent read.

use std::collections::BTreeSet;
use std::sync::Arc;

use forebay_core::changes::Consumer;
use forebay_core::expression::Projection;
use forebay_core::item::ItemRef;
use forebay_core::table::{Derived, Index, KeySchema, Projected, TableRecord};
use forebay_core::time::Nanos;

use super::clauses::Clauses;
use super::key::{index_key_error, key_attributes, key_mismatch, key_of_part};
use super::page_request::PageRequest;
use super::table_description::Table;
use super::{Context, Next};
use crate::error::{Error, Exception, Result};
use crate::native::{NativeRequest, unreadable};

const LOOKUP_POLL_NANOS: u64 = 20 * Nanos::PER_MILLI;
const LOOKUP_POLLS_MAX: u32 = 100;

/// An index as MemDS describes it. The description may be stale.
#[derive(Clone, Debug)]
pub(crate) struct IndexTable {
    /// The derived table that holds it.
    pub(crate) record: Arc<TableRecord>,
    pub(crate) derived: Arc<Derived>,
}

/// An index of the table that a call has resolved.
#[derive(Clone, Copy, Debug)]
pub(super) struct IndexRead<'a> {
    pub(super) index: &'a Index,
    pub(super) table_id: u64,
    derived: &'a Derived,
    base: &'a TableRecord,
}

impl<'a> IndexRead<'a> {
    /// None if the call names no index, or MemDS knows none of this table.
    pub(super) fn of(context: &'a Context) -> Option<IndexRead<'a>> {
        IndexRead::of_any(context).filter(|it| !it.index.is_vector())
    }

    /// The same for a vector index.
    pub(super) fn of_vectors(context: &'a Context) -> Option<IndexRead<'a>> {
        IndexRead::of_any(context).filter(|it| it.index.is_vector())
    }

    fn of_any(context: &'a Context) -> Option<IndexRead<'a>> {
        let (IndexTable { record, derived }, base) = (context.index.as_ref()?, &context.tables[0]);
        let index = derived.index.as_ref().filter(|_| derived.table == base.id.0)?;
        Some(IndexRead { index, table_id: record.id.0, derived, base })
    }

    pub(super) fn is_ready(self) -> bool {
        self.derived.is_ready
    }

    /// Whether the system group's `table` has this very index.
    pub(super) fn is_in(self, table: &Table) -> bool {
        let state = table.settings.feature_state.indexes.get(&self.index.name);
        table.record.id == self.base.id
            && state.is_some_and(|state| state.created == self.derived.created)
    }

    /// The table's and the index's key attributes.
    fn key_names(self) -> BTreeSet<&'a str> {
        self.base
            .schema
            .keys()
            .chain(self.index.schema.keys())
            .map(|key| key.name.as_str())
            .collect()
    }

    pub(super) fn projects(self, name: &str) -> bool {
        self.index.projects(&self.base.schema, name)
    }

    /// Those of `names` that the index does not project, as messages list them. None if there are none.
    fn lacking(self, names: &[String]) -> Option<String> {
        let names = names.iter().map(String::as_str).filter(|it| !self.projects(it));
        Some(Vec::from_iter(BTreeSet::from_iter(names)).join(", ")).filter(|it| !it.is_empty())
    }

    /// What a local index projects of its rows, which are whole items. None if that is everything.
    pub(super) fn local_entry(self) -> Result<Option<Projection>> {
        if !self.index.is_local || self.index.projected == Projected::All {
            return Ok(None);
        }
        let mut names = self.key_names();
        if let Projected::Include(included) = &self.index.projected {
            names.extend(included.iter().map(String::as_str));
        }
        Projection::new(names).map(Some).map_err(|_| unreadable())
    }

    /// Fails if a request selects more than a global index projects.
    pub(super) fn check_selection(self, select: Option<&str>, clauses: &Clauses) -> Result<()> {
        let Index { name, projected, is_local, .. } = self.index;
        if *is_local || *projected == Projected::All {
            return Ok(());
        }
        if select == Some("ALL_ATTRIBUTES") {
            return Err(Error::invalid_parameter(format_args!(
                "Select type ALL_ATTRIBUTES is not supported for global secondary index {name} because its \
                 projection type is not ALL"
            )));
        }
        let Some(lacking) = self.lacking(&clauses.projection_attributes) else { return Ok(()) };
        Err(Error::invalid_parameter(format_args!(
            "Global secondary index {name} does not project [{lacking}]"
        )))
    }

    /// Fails if a Query filters on what the index does not project. A Scan sees such attributes as absent.
    pub(super) fn check_filter(self, attributes: &[String]) -> Result<()> {
        let Some(lacking) = self.lacking(attributes) else { return Ok(()) };
        Err(Error::invalid_parameter(format_args!(
            "Secondary index {} does not project one or more filter attributes: [{lacking}]",
            self.index.name
        )))
    }

    /// An `ExclusiveStartKey` as the encoded key of its row.
    pub(super) fn start_key(self, attributes: &[u8]) -> Result<Vec<u8>> {
        let (seed, item) = (&self.base.hash_seed, ItemRef::trusted(attributes));
        if item.len() != self.key_names().len() {
            return Err(key_mismatch());
        }
        let item_key = key_of_part(&self.base.schema, seed, item)?;
        for key in self.index.schema.keys() {
            key_of_part(&KeySchema { partition: key.clone(), sort: None }, seed, item)?;
        }
        self.index.row_key(seed, item_key.as_bytes(), item).map_err(index_key_error)
    }

    /// The `LastEvaluatedKey` of a row.
    pub(super) fn last_key(self, row: ItemRef<'_>) -> Result<Vec<u8>> {
        key_attributes(self.base.schema.keys().chain(self.index.schema.keys()), row)
            .ok_or_else(unreadable)
    }

    /// The request that returns once one partition of the table has delivered its writes to the index: that of a
    /// query's partition key if the index is local, and otherwise that of `hash_first`.
    pub(super) fn barrier(
        self,
        partition_key: Option<&[u8]>,
        hash_first: u64,
        resume: Option<&[u8]>,
    ) -> NativeRequest {
        let consumer = if self.index.is_local {
            Consumer::LocalIndexes
        } else {
            Consumer::Index(self.table_id)
        };
        let request = PageRequest::barrier(self.base.id.0, consumer, resume);
        match partition_key.filter(|_| self.index.is_local) {
            Some(partition_key) => request.query(partition_key, None, false),
            // A row's hash differs from its item's if the partition key is long, so no segment narrows this.
            None => request.scan(hash_first, u64::MAX),
        }
    }
}

/// Fails unless the system group's `table` has an index of this name that serves reads.
pub(super) fn check_readable(
    table: &Table,
    name: &str,
    operation: &str,
    is_statement: bool,
) -> Result<()> {
    let Some(index) = table.settings.features.index(name) else {
        let problem = "The table does not have the specified index";
        return Err(Error::validation(match is_statement {
            true => problem.to_owned(),
            false => format!("{problem}: {name}"),
        }));
    };
    if index.is_vector() {
        return Err(Error::validation(format!(
            "{operation} operation not supported on this index type; use SearchVectors for {name}"
        )));
    }
    let kind = if index.is_local { "local" } else { "global" };
    match table.is_ready(index) {
        true => Ok(()),
        false => Err(Error::validation(format!(
            "Cannot read from backfilling {kind} secondary index: {name}"
        ))),
    }
}

/// Has the call look up an index again that is ready, but that MemDS does not know yet.
pub(super) fn await_route(name: &str, lookups: &mut u32) -> Result<Next> {
    *lookups += 1;
    match *lookups < LOOKUP_POLLS_MAX {
        true => Ok(Next::StartAfter { nanos: LOOKUP_POLL_NANOS }),
        false => Err(Error::new(
            Exception::ServiceUnavailable,
            format!("The router has no route to the index {name} yet"),
        )),
    }
}
