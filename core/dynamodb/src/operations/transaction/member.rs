//! One action or read of a transaction.

use forebay_core::admission::Units;
use forebay_core::expression::Condition;
use forebay_core::item::ItemRef;
use forebay_core::limits::FRAME_BYTES_MAX;
use forebay_core::message::ReturnValues;
use forebay_core::message::transact::{self, Address, Get, Verb};
use forebay_core::table::TableRecord;
use forebay_core::transaction::BYTES_MAX;
use rkyv::rancor::Failure;

use crate::auth::Right;
use crate::error::{Error, Result};
use crate::json::ObjectWriter;
use crate::operations::Context;
use crate::operations::key::{key_of_batch_item, key_of_key};
use crate::operations::needs::Need;
use crate::operations::statement::{ItemAction, ItemRead, Prepared};
use crate::operations::write_request::{Action, WriteRequest};

/// All members may go into one step, which must fit in a frame together with the participants' keys.
const ENCODED_BYTES_MAX: usize = FRAME_BYTES_MAX - (1 << 20);

#[derive(Debug)]
pub(super) enum Member {
    Get(Get),
    Select(ItemRead),
    Write(WriteRequest),
    Check { key: Vec<u8>, condition: Option<Condition>, return_old_on_failure: bool },
}

impl Member {
    /// `action` is the result of [`Prepared::item_action`].
    pub(super) fn of_statement(statement: &Prepared, action: Option<ItemAction>) -> Result<Member> {
        let return_old_on_failure = statement.return_old_on_failure;
        match action {
            Some(ItemAction::Get(read)) if !read.has_filter() => Ok(Member::Select(read)),
            Some(ItemAction::Write(write)) => Ok(Member::Write(write)),
            Some(ItemAction::Check { key, condition }) => {
                Ok(Member::Check { key, condition: Some(condition), return_old_on_failure })
            }
            None if statement.is_check() => Err(Prepared::invalid_check()),
            _ => Err(Error::validation(
                "Select statements within ExecuteTransaction must specify the primary key in the where clause.",
            )),
        }
    }

    /// The item of a put; otherwise the key.
    fn attributes(&self) -> &[u8] {
        match self {
            Member::Get(Get { key, .. })
            | Member::Select(ItemRead { key, .. })
            | Member::Check { key, .. } => key,
            Member::Write(write) => &write.attributes,
        }
    }

    /// What the member asks of policies, without the attributes of its condition or projection.
    pub(super) fn need<'a>(&'a self, name: &'a str, table: Option<&TableRecord>) -> Need<'a> {
        use forebay_policy::Action::{
            ConditionCheckItem, DeleteItem, GetItem, PutItem, UpdateItem,
        };
        let read = |action| Need::new(action, Right::Read, name).item(table, self.attributes());
        match self {
            Member::Get(get) => read(GetItem).projecting(get.projection.is_some()),
            Member::Check { return_old_on_failure, .. } => {
                read(ConditionCheckItem).returning(ReturnValues::None, *return_old_on_failure)
            }
            Member::Write(write) => {
                let action = match write.action {
                    Action::Put => PutItem,
                    Action::Update(_) => UpdateItem,
                    Action::Delete => DeleteItem,
                };
                Need::new(action, Right::Write, name).writing(table, write)
            }
            Member::Select(_) => unreachable!("a statement asks for itself"),
        }
    }

    fn size_bytes(&self) -> usize {
        ItemRef::trusted(self.attributes()).size_bytes()
    }

    /// Checks the member against its table's schema.
    pub(super) fn address(&self, context: &Context, table: &TableRecord) -> Result<Address> {
        let key = match self {
            Member::Write(write) => {
                write.check(table)?;
                write.check_index_keys(context.indexes_of(table))?;
                key_of_batch_item(table, &write.attributes)?
            }
            _ => key_of_key(table, self.attributes())?,
        };
        Ok(Address { table: table.id.0, key: key.as_bytes().to_vec() })
    }

    pub(super) fn to_get(&self) -> Get {
        match self {
            Member::Get(get) => get.clone(),
            Member::Select(read) => Get { key: read.key.clone(), projection: read.projection() },
            _ => unreachable!("a transaction either reads or writes"),
        }
    }

    pub(super) fn to_action(&self) -> transact::Action {
        let (verb, condition, return_old_on_failure) = match self {
            Member::Write(WriteRequest { action, condition, return_old_on_failure, .. }) => {
                let verb = match action {
                    Action::Put => Verb::Put,
                    Action::Update(compiled) => Verb::Update(compiled.update.clone()),
                    Action::Delete => Verb::Delete,
                };
                (verb, condition, *return_old_on_failure)
            }
            Member::Check { condition, return_old_on_failure, .. } => {
                (Verb::Check, condition, *return_old_on_failure)
            }
            _ => unreachable!("a transaction either reads or writes"),
        };
        let (item, condition) = (self.attributes().to_vec(), condition.clone());
        transact::Action { item, verb, condition, return_old_on_failure }
    }

    /// The JSON of the `ItemResponse` for what a read has found.
    pub(super) fn item_response(&self, item: Option<ItemRef<'_>>) -> Result<Vec<u8>> {
        let mut response = ObjectWriter::new();
        match (self, item) {
            (Member::Select(read), Some(item)) => {
                read.row(item)?.into_iter().for_each(|row| response.member("Item").extend(row));
            }
            (_, Some(item)) if !item.is_empty() => response.item("Item", item),
            _ => {}
        }
        Ok(response.finish())
    }

    /// A replay counts as a transactional read of what the request contains.
    pub(super) fn replay_units(&self) -> Units {
        Units { halves: 2 * Units::strong_read(self.size_bytes()).halves }
    }
}

/// The size of the members so far. Only the leaders know the size of updated items, so they check again.
#[derive(Debug, Default)]
pub(super) struct Size {
    item_bytes: usize,
    /// An expression holds a copy of a value for each use, so this can be far more than the request.
    encoded_bytes: usize,
}

impl Size {
    /// Returns the member, unless it makes the transaction too large.
    pub(super) fn count(&mut self, member: Member) -> Result<Member> {
        let encoded = match member {
            Member::Get(_) | Member::Select(_) => rkyv::to_bytes::<Failure>(&member.to_get()),
            _ => rkyv::to_bytes::<Failure>(&member.to_action()),
        };
        self.encoded_bytes += encoded.expect("memory takes any archive").len();
        self.item_bytes += member.size_bytes();
        match self.item_bytes as u64 > BYTES_MAX || self.encoded_bytes > ENCODED_BYTES_MAX {
            true => Err(Error::validation("Transaction request cannot be larger than 4 MB")),
            false => Ok(member),
        }
    }
}
