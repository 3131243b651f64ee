//! The native request for one write, of a batch or by itself.

use forebay_core::derived::index::check_item;
use forebay_core::expression::Condition;
use forebay_core::item::ItemRef;
use forebay_core::limits::ITEM_BYTES_MAX;
use forebay_core::message::{DeleteRequest, ErrorCause, PutRequest, ReturnValues, UpdateRequest};
use forebay_core::table::{IndexKey, KeyType, TableRecord};

use super::key::{find_key_attribute, key_of_item, key_of_key};
use crate::error::{Error, Result};
use crate::expression::{Assigned, CompiledUpdate};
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

    /// Checks the size of what an update is given, which DynamoDB limits even if the item stays small.
    pub(super) fn check_given_size(&self) -> Result<()> {
        match &self.action {
            Action::Update(update) if update.given.bytes > ITEM_BYTES_MAX => {
                Err(Error::update_too_large())
            }
            _ => Ok(()),
        }
    }

    /// Checks the index keys that the request gives. Only the leader knows the item that an update results in.
    pub(super) fn check_index_keys(&self, indexes: &[IndexKey]) -> Result<()> {
        let check = |index: &IndexKey| match &self.action {
            Action::Put => {
                check_item(&index.name, &index.schema, ItemRef::trusted(&self.attributes))
                    .map_err(|(cause, message)| Error { cause, ..Error::validation(message) })
            }
            Action::Update(update) => check_assigned_keys(index, &update.given.assigned),
            Action::Delete => Ok(()),
        };
        // DynamoDB names the first index in alphabetical order.
        let errors = indexes.iter().filter_map(|it| Some((&it.name, check(it).err()?)));
        errors.min_by_key(|it| it.0).map_or(Ok(()), |it| Err(it.1))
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

fn check_assigned_keys(index: &IndexKey, assigned: &[Assigned]) -> Result<()> {
    for key in index.schema.keys() {
        let Some(value) = assigned.iter().find(|it| it.attribute == key.name) else { continue };
        let (expected, found) = (key.key_type.name(), value.type_name);
        if found != expected {
            return Err(Error::invalid_parameter(format_args!(
                "Type mismatch for Index Key {} Expected: {expected} Actual: {found} IndexName: {}",
                key.name, index.name
            )));
        }
        if value.is_empty {
            let message = format!(
                "One or more parameter values are not valid. The update expression attempted to update a secondary \
                 index key to a value that is not supported. The AttributeValue for a key attribute cannot contain an \
                 empty {} value.",
                if key.key_type == KeyType::B { "binary" } else { "string" }
            );
            return Err(Error { cause: ErrorCause::EmptyKey, ..Error::validation(message) });
        }
    }
    Ok(())
}
