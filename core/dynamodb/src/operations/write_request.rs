//! The native request for one write, of a batch or by itself.

use forebay_core::derived::index::check_item;
use forebay_core::expression::Condition;
use forebay_core::item::ItemRef;
use forebay_core::message::{DeleteRequest, PutRequest, ReturnValues, UpdateRequest};
use forebay_core::table::{IndexKey, TableRecord};

use super::key::{find_key_attribute, key_of_item, key_of_key};
use crate::error::{Error, Result};
use crate::expression::CompiledUpdate;
use crate::native::NativeRequest;

/// What a write does.
#[derive(Debug)]
pub(super) enum Action {
    Put,
    Update(CompiledUpdate),
    Delete,
}

#[derive(Debug)]
pub(super) struct WriteRequest {
    pub(super) action: Action,
    /// The item of a put; otherwise the key.
    pub(super) attributes: Vec<u8>,
    pub(super) condition: Option<Condition>,
    pub(super) return_values: ReturnValues,
    pub(super) return_old_on_failure: bool,
}

impl WriteRequest {
    /// A write without a condition that returns nothing.
    pub(super) fn new(action: Action, attributes: Vec<u8>) -> WriteRequest {
        WriteRequest {
            action,
            attributes,
            condition: None,
            return_values: ReturnValues::None,
            return_old_on_failure: false,
        }
    }

    /// Checks the write against the table's schema.
    pub(super) fn check(&self, table: &TableRecord) -> Result<()> {
        let key_of = if matches!(self.action, Action::Put) { key_of_item } else { key_of_key };
        key_of(table, &self.attributes)?;
        if let Action::Update(update) = &self.action
            && let Some(name) = find_key_attribute(&table.schema, &update.targets)
        {
            return Err(Error::invalid_parameter(format_args!(
                "Cannot update attribute {name}. This attribute is part of the key"
            )));
        }
        Ok(())
    }

    /// Checks the index keys of a put. Only the leader knows the item that an update results in.
    pub(super) fn check_index_keys(&self, indexes: &[IndexKey]) -> Result<()> {
        if !matches!(self.action, Action::Put) {
            return Ok(());
        }
        let check =
            |it: &IndexKey| check_item(&it.name, &it.schema, ItemRef::trusted(&self.attributes));
        let invalid = |(cause, message)| Error { cause, ..Error::validation(message) };
        indexes.iter().try_for_each(check).map_err(invalid)
    }

    pub(super) fn to_native(&self, table: &TableRecord) -> NativeRequest {
        let WriteRequest { return_values, return_old_on_failure, .. } = *self;
        let (table, epoch, condition) = (table.id.0, 0, self.condition.clone());
        match (&self.action, &self.attributes) {
            (Action::Put, item) => NativeRequest::new(&PutRequest {
                table,
                epoch,
                item,
                condition,
                return_values,
                return_old_on_failure,
            }),
            (Action::Update(compiled), key) => NativeRequest::new(&UpdateRequest {
                table,
                epoch,
                key,
                update: compiled.update.clone(),
                condition,
                return_values,
                return_old_on_failure,
            }),
            (Action::Delete, key) => NativeRequest::new(&DeleteRequest {
                table,
                epoch,
                key,
                condition,
                return_values,
                return_old_on_failure,
            }),
        }
    }
}
