//! Validates a transaction's actions, and evaluates them on the current items.

use rkyv::option::ArchivedOption;

use super::rows::Effect;
use crate::admission::Units;
use crate::expression::ExpressionError;
use crate::item::{ItemError, ItemRef};
use crate::key::{KeyBuf, KeyError};
use crate::message::ErrorCode;
use crate::message::transact::{ArchivedAction, ArchivedGet, ArchivedVerb, Cost, Failure, Reason};
use crate::table::KeySchema;

impl From<ItemError> for Failure {
    fn from(error: ItemError) -> Failure {
        Failure::new(ErrorCode::from(&error), error.to_string())
    }
}

impl From<KeyError> for Failure {
    fn from(error: KeyError) -> Failure {
        Failure::new(ErrorCode::InvalidKey, error.to_string())
    }
}

impl From<ExpressionError> for Failure {
    fn from(error: ExpressionError) -> Failure {
        match error {
            ExpressionError::Item(error) => error.into(),
            error => Failure::new(ErrorCode::InvalidExpression, error.to_string())
                .because((&error).into()),
        }
    }
}

/// A table's key schema and hash seed.
pub(super) type Keys<'a> = (&'a KeySchema, &'a [u8; 16]);

/// Validates the action, and returns its encoded key.
pub(super) fn action_key(action: &ArchivedAction, keys: Keys<'_>) -> Result<KeyBuf, Failure> {
    let ((schema, seed), mut key) = (keys, KeyBuf::new());
    action.condition.iter().try_for_each(|condition| condition.check())?;
    if let ArchivedVerb::Update(update) = &action.verb {
        let names = [Some(&schema.partition), schema.sort.as_ref()];
        update.check(&Vec::from_iter(names.into_iter().flatten().map(|it| it.name.as_str())))?;
    }
    match action.verb {
        ArchivedVerb::Put => {
            schema.extract_from_item(seed, ItemRef::validate_new(&action.item)?, &mut key)?;
        }
        _ => schema.extract_from_key(seed, ItemRef::validate(&action.item)?, &mut key)?,
    }
    Ok(key)
}

/// Validates the read, and returns its encoded key.
pub(super) fn get_key(get: &ArchivedGet, (schema, seed): Keys<'_>) -> Result<KeyBuf, Failure> {
    let mut key = KeyBuf::new();
    get.projection.iter().try_for_each(|projection| projection.check())?;
    schema.extract_from_key(seed, ItemRef::validate(&get.key)?, &mut key)?;
    Ok(key)
}

/// What an action would do.
#[derive(Clone, Debug)]
pub(super) struct Evaluated {
    /// None for a check; otherwise the new item, if there is one.
    write: Option<Option<Vec<u8>>>,
}

impl Evaluated {
    pub(super) fn effect(&self) -> Effect<'_> {
        self.write.as_ref().map_or(Effect::None, |item| Effect::Write(item.as_deref()))
    }

    pub(super) fn item(&self) -> Option<&[u8]> {
        self.write.as_ref()?.as_deref()
    }
}

fn size_of(item: Option<&[u8]>) -> usize {
    item.map_or(0, |item| ItemRef::trusted(item).size_bytes())
}

/// A transaction pays twice for each item.
pub(super) fn write_cost(position: u8, old: Option<&[u8]>, new: Option<&[u8]>) -> Cost {
    let bytes = size_of(new);
    Cost { position, halves: 2 * Units::write(size_of(old), bytes).halves, bytes: bytes as u64 }
}

/// Evaluates a valid action.
pub(super) fn action(action: &ArchivedAction, old: Option<&[u8]>) -> Result<Evaluated, Reason> {
    if let ArchivedOption::Some(condition) = &action.condition
        && !condition.evaluate(old.map(ItemRef::trusted)).map_err(invalid)?
    {
        return Err(failed(action, old));
    }
    verb(action, old)
}

fn invalid(error: ExpressionError) -> Reason {
    Reason::Invalid(error.into())
}

/// The reason for an action whose condition does not hold.
pub(super) fn failed(action: &ArchivedAction, old: Option<&[u8]>) -> Reason {
    Reason::ConditionFailed(old.filter(|_| action.return_old_on_failure).map(<[u8]>::to_vec))
}

/// Evaluates a valid action whose condition holds.
pub(super) fn verb(action: &ArchivedAction, old: Option<&[u8]>) -> Result<Evaluated, Reason> {
    let current = old.map(ItemRef::trusted);
    let write = match &action.verb {
        ArchivedVerb::Check => None,
        ArchivedVerb::Delete => Some(None),
        ArchivedVerb::Put => Some(Some(action.item.to_vec())),
        ArchivedVerb::Update(update) => {
            let mut new = Vec::new();
            let applied = update.apply_into(current, ItemRef::trusted(&action.item), &mut new);
            match applied.map_err(invalid)?.map(ItemRef::validate) {
                Some(Err(error)) => return Err(Reason::Invalid(error.into())),
                Some(Ok(_)) => Some(Some(new)),
                // The update only removes attributes, and the item does not exist.
                None => None,
            }
        }
    };
    Ok(Evaluated { write })
}

/// Projects the item of a valid read, unless the step has already read too much to succeed.
pub(super) fn get(
    (position, get): (u8, &ArchivedGet),
    mut item: Option<Vec<u8>>,
    read_bytes: &mut u64,
) -> Result<(Cost, Option<Vec<u8>>), Failure> {
    let bytes = size_of(item.as_deref());
    let cost = Cost { position, halves: 2 * Units::strong_read(bytes).halves, bytes: bytes as u64 };
    *read_bytes += cost.bytes;
    if let (Some(projection), Some(item)) = (get.projection.as_ref(), &mut item)
        && *read_bytes <= super::BYTES_MAX
    {
        let mut projected = Vec::new();
        projection.apply_into(ItemRef::trusted(item), &mut projected)?;
        *item = projected;
    }
    Ok((cost, item))
}
