//! Reads of a secondary index, which are a [`Query`] or a [`Scan`] of its [derived table](forebay_core::derived).

use std::sync::Arc;

use forebay_core::derived::index_table_name;
use forebay_core::item::Value;
use forebay_core::message::ErrorCode;

use super::error::ClientError;
use super::features::{IndexDescription, invalid};
use super::page::{Query, Scan};
use super::table::{Known, Route, Table};

/// A secondary index to read from.
///
/// Reads of a local index are strongly consistent by default, and return complete items. Reads of a global index are
/// eventually consistent by default. With `consistent(true)`, each page first waits for every partition of the table
/// to deliver its earlier writes.
#[derive(Clone, Debug)]
pub struct Index {
    table: Table,
    description: IndexDescription,
    pub(super) rows: Table,
    /// Tells `rows` from the table of a later index with the same name.
    rows_id: u64,
}

impl Table {
    /// Opens an index that is ready. Keep the handle: opening it takes two requests to the system group.
    pub async fn index(&self, name: &str) -> Result<Index, ClientError> {
        // In this order, an index that is replaced in between causes an error and never a wrong result.
        let rows = self.derived(&index_table_name(self.name(), name)).await;
        let description = self.describe_index(name).await?;
        if description.is_vector() {
            return Err(invalid(format!(
                "index {name} is a vector index; use SearchVectors of the DynamoDB API"
            )));
        }
        if !description.is_ready {
            let percent = description.backfill_percent;
            let message = format!("index {name} is still backfilling ({percent} %)");
            return Err(ClientError::refused(ErrorCode::TableNotActive, message));
        }
        let rows = rows?;
        Ok(Index { table: self.clone(), description, rows_id: rows.route().id(), rows })
    }

    /// Opens one of this table's derived tables, bypassing the client's cache.
    pub(super) async fn derived(&self, name: &str) -> Result<Table, ClientError> {
        let known = Known::new(self.client().describe_table(name).await?);
        Ok(Table::new(self.client().clone(), Arc::new(known)))
    }
}

impl Index {
    /// The index as it was when it was opened.
    #[must_use]
    pub fn description(&self) -> &IndexDescription {
        &self.description
    }

    /// Reads the items with one value of the index's partition key, in the order of its sort key. For a key of
    /// several attributes, pass the first value here and the others to [`Query::and_key`].
    pub fn query(&self, partition_key: impl Into<Value>) -> Query<'_> {
        self.table.query(partition_key).of_index(self)
    }

    /// Reads all items of the index.
    pub fn scan(&self) -> Scan<'_> {
        self.table.scan().of_index(self)
    }

    /// Fails if the route leads to a later index with the same name.
    pub(super) fn check(&self, route: &Route) -> Result<(), ClientError> {
        let replaced = || format!("index {} was replaced; open it again", self.description.name);
        if route.id() == self.rows_id { Ok(()) } else { Err(invalid(replaced())) }
    }
}
